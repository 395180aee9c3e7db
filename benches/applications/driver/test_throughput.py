"""When a worker's clock stops, and which runs fail. Time is simulated."""

import unittest
from math import inf
from unittest import mock

import throughput
from processes import Failure

#: When the first handler starts. The worker is told to start at 100.
FIRST = 101
STARTS = [FIRST + job / 100 for job in range(3000)]


class Simulation:
    """The clock, the producer and the worker of a run whose jobs start and are acked at given times."""

    def __init__(self, starts, acks):
        self.starts, self.acks = starts, acks
        self.now = 100
        self.counts = 0

    def time(self):
        return self.now

    def sleep(self, seconds):
        self.now += seconds

    def ask(self, command, _queue, **_):
        self.counts += command == "count"
        return {"jobs": sum(at > self.now for at in self.acks)}

    def times(self, _queue):
        return [at if at <= self.now else 0 for at in self.starts], []

    def failure(self, what):
        return Failure(what)

    def drain(self):
        with mock.patch.object(throughput, "time", self):
            return throughput.drain(self, self, "jobs", len(self.starts), concurrency=8)[0]


class DrainTest(unittest.TestCase):
    def test_the_clock_runs_from_the_first_handler_to_the_last_ack_and_needs_few_counts(self):
        simulation = Simulation(STARTS, acks=STARTS)
        self.assertAlmostEqual(simulation.drain().seconds, 30, delta=throughput.POLL_MIN_S)
        self.assertLess(simulation.counts, 40)

    def test_acks_that_come_in_late_batches_make_the_run_longer(self):
        acks = [FIRST + 4 * ((at - FIRST) // 4 + 1) for at in STARTS]
        seconds = Simulation(STARTS, acks).drain().seconds
        self.assertGreaterEqual(seconds, 32)
        self.assertLess(seconds, 33)

    def test_acks_that_come_before_their_handlers_do_not_make_it_shorter(self):
        acks = [at - 0.5 for at in STARTS]
        self.assertAlmostEqual(Simulation(STARTS, acks).drain().seconds, STARTS[-1] - FIRST)

    def test_a_job_without_an_ack_fails_the_run(self):
        with self.assertRaisesRegex(Failure, "left 1 of 3000 jobs"):
            Simulation(STARTS, acks=[*STARTS[1:], inf]).drain()

    def test_a_job_that_vanishes_fails_the_run(self):
        with self.assertRaisesRegex(Failure, "never handled 1 of 3000 jobs"):
            Simulation([*STARTS[1:], inf], acks=STARTS).drain()
