"""Jobs of 1 ms, 100 ms and 10 s on four BBQ workers with default settings: does a job wait while a slot is free?

A job waits from the confirmation of its publish until its handler starts. A worker's slots are free from its call
of `work`, except while they run a handler. `Waits` has the two ways to compare these periods.

Each mix has its own queue and its own four workers, one in each of four processes. A mix is over when all its jobs
have started, so the next one runs while the 10 s jobs of the earlier ones still sleep.
"""

import contextlib
import math
import random
import time
from collections import deque
from dataclasses import dataclass

from processes import Failure

WORKERS = 4
#: The clients' default concurrency.
SLOTS = 8
GOAL_MS = 100
FAST, MEDIUM, SLOW = 1, 100, 10_000
#: All jobs of a mix start well within this time after its last step.
MIX_MAX_S = 40


@dataclass(frozen=True)
class Step:
    #: Seconds after the mix began.
    at: float
    #: The durations in milliseconds of the jobs to publish.
    publish: tuple[int, ...] = ()
    #: The number of workers that start afterwards.
    join: int = 0


@dataclass(frozen=True)
class Waits:
    """The longest time for which one job waited, in milliseconds, under each of two conditions."""

    #: One slot stayed free, if each handler takes the slot that has been free longest. The goal applies to this.
    slot_free_ms: float
    #: One worker never had all slots taken. That includes a worker that keeps starting fast jobs, but lacks the CPU
    #: time to run SLOTS of them at once.
    worker_not_full_ms: float


def jobs(*groups):
    return tuple(duration for count, duration in groups for _ in range(count))


def shuffled(durations):
    return tuple(random.Random(1).sample(durations, len(durations)))


def steady_stream():
    stream = shuffled(jobs((900, FAST), (80, MEDIUM), (20, SLOW)))
    return [Step(0, join=WORKERS)] + [
        Step(0.2 + first / 700, stream[first : first + 10]) for first in range(0, 1000, 10)
    ]


# The first mix waits 10 s for slots, and the others run meanwhile.
MIXES = {
    "more 10 s jobs than slots, between 1 ms and 100 ms jobs": [
        Step(0, jobs((2000, FAST), (40, SLOW), (40, MEDIUM), (500, FAST)), join=WORKERS)
    ],
    "5,000 jobs of 1 ms, then enough 10 s jobs to fill a worker, then more of 1 ms": [
        Step(0, jobs((5000, FAST), (SLOTS + 4, SLOW), (500, FAST)), join=WORKERS)
    ],
    "one worker goes from 1 ms jobs to 10 s jobs, and three join late": [
        Step(0, jobs((2000, FAST), (3 * SLOTS, SLOW), (20, MEDIUM), (500, FAST)), join=1),
        Step(1.0, join=1),
        Step(1.3, join=2),
    ],
    "a backlog of all three kinds in random order": [
        Step(0, shuffled(jobs((3000, FAST), (100, MEDIUM), (16, SLOW))), join=WORKERS)
    ],
    "a stream of 700 jobs a second of all three kinds": steady_stream(),
}


class Mix:
    """Performs a mix's steps when it is created."""

    def __init__(self, queue, steps, producer, workers):
        self.queue = queue
        self.published = []
        #: When each worker started.
        self.joined = {}
        durations = [duration for step in steps for duration in step.publish]
        # An empty fill creates the queue.
        producer.ask("fill", queue, first=0, end=0)
        began = time.monotonic()
        for step in steps:
            time.sleep(max(began + step.at - time.monotonic(), 0))
            if step.publish:
                first = len(self.published)
                confirmed = producer.ask("fill", queue, first=first, end=first + len(step.publish))["at"]
                self.published += [confirmed] * len(step.publish)
            for worker in workers[len(self.joined) :][: step.join]:
                self.joined[worker] = worker.ask("work", queue, jobs=len(durations), durations_ms=durations)[
                    "at"
                ]

    def finish(self):
        """Waits until every job has started, and returns the `Waits`."""
        deadline = time.monotonic() + MIX_MAX_S
        while True:
            time.sleep(0.25)
            times = {worker: worker.times(self.queue) for worker in self.joined}
            runs = [sum(map(bool, starts)) for starts in zip(*(starts for starts, _ in times.values()))]
            if max(runs) > 1:
                raise Failure(f"{sum(count > 1 for count in runs)} jobs started in more than one worker")
            if all(runs):
                break
            if time.monotonic() > deadline:
                raise Failure(f"{runs.count(0)} of {len(runs)} jobs did not start in {MIX_MAX_S} s")
        waits, free, not_full = [], [], []
        for worker, (starts, ends) in times.items():
            waits += [(published, start) for published, start in zip(self.published, starts) if start]
            handlers = [(start, end or math.inf) for start, end in zip(starts, ends) if start]
            free += free_periods(self.joined[worker], handlers, SLOTS)
            not_full += not_full_periods(self.joined[worker], handlers, SLOTS)
        return Waits(1000 * longest_overlap(waits, free), 1000 * longest_overlap(waits, not_full))


def measure(start_program):
    """Runs all mixes, and returns each one's `Waits`."""
    with contextlib.ExitStack() as programs:
        producer = programs.enter_context(start_program("producer"))
        workers = [programs.enter_context(start_program(f"worker{number}")) for number in range(WORKERS)]
        for worker in workers:
            worker.wait_until_connected()
        # A process's first jobs would measure how long it takes to load and compile the worker's code.
        Mix("warm-up", [Step(0, jobs((2000, FAST)), join=WORKERS)], producer, workers).finish()
        (long_name, long_steps), *others = MIXES.items()
        long_mix = Mix("long", long_steps, producer, workers)
        # Let its fast jobs pass before the next mix competes for the CPU.
        time.sleep(0.7)
        results = {
            name: Mix(f"mix{number}", steps, producer, workers).finish()
            for number, (name, steps) in enumerate(others)
        }
        return {long_name: long_mix.finish(), **results}


def changes(handlers):
    """The times at which the number of running handlers changed, and by how much. A handler is (start, end)."""
    return sorted([(start, 1) for start, _ in handlers] + [(end, -1) for _, end in handlers])


def free_periods(joined, handlers, slots):
    """The periods (start, end) in which each slot of a worker was free."""
    periods, free_since = [], deque([joined] * slots)
    for at, change in changes(handlers):
        if change < 0:
            free_since.append(at)
        elif free_since:
            periods.append((free_since.popleft(), at))
        else:
            raise Failure(f"a worker ran more than {slots} handlers at once")
    return periods + [(since, math.inf) for since in free_since]


def not_full_periods(joined, handlers, slots):
    """The periods (start, end) in which a worker ran fewer than `slots` handlers."""
    periods, running, since = [], 0, joined
    for at, change in changes(handlers):
        running += change
        if (running, change) == (slots, 1):
            periods.append((since, at))
        elif (running, change) == (slots - 1, -1):
            since = at
    return [*periods, (since, math.inf)]


def longest_overlap(waits, free):
    """The longest time that one period of `waits` and one of `free` have in common."""
    events = sorted([(*period, 0) for period in waits] + [(*period, 1) for period in free])
    # For each of the two lists, the latest end of the periods that have started.
    latest_end = [-math.inf, -math.inf]
    longest = 0
    for start, end, side in events:
        longest = max(longest, min(end, latest_end[1 - side]) - start)
        latest_end[side] = max(latest_end[side], end)
    return longest
