"""The arithmetic behind the result of a mix."""

import random
import unittest
from math import inf

from mixed import free_periods, longest_overlap, not_full_periods


class MixedTest(unittest.TestCase):
    def test_a_slot_is_free_from_joining_until_all_are_taken_and_after_a_handler_ends(self):
        handlers = [(2, 5), (3, 9), (7, 8)]
        self.assertEqual(free_periods(1, handlers, slots=2), [(1, 2), (1, 3), (5, 7), (8, inf), (9, inf)])
        self.assertEqual(not_full_periods(1, handlers, slots=2), [(1, 3), (5, 7), (8, inf)])

    def test_a_worker_that_runs_one_job_after_another_uses_both_slots_but_is_never_full(self):
        handlers = [(at, at + 1) for at in range(10)]
        self.assertEqual(longest_overlap([(0, 9)], free_periods(0, handlers, slots=2)), 1)
        self.assertEqual(longest_overlap([(0, 9)], not_full_periods(0, handlers, slots=2)), 9)

    def test_a_job_that_waits_behind_slow_jobs_counts_only_once_another_worker_is_there(self):
        full = free_periods(0, [(0, inf), (0, inf)], slots=2)
        late = free_periods(4, [], slots=2)
        self.assertEqual(longest_overlap([(1, 10)], full), 0)
        self.assertEqual(longest_overlap([(1, 10)], full + late), 6)

    def test_the_longest_overlap_is_that_of_the_best_pair(self):
        chance = random.Random(1)
        for _ in range(200):
            waits, free = ([(chance.randrange(50), chance.randrange(50)) for _ in range(4)] for _ in range(2))
            pairs = [min(wait[1], slot[1]) - max(wait[0], slot[0]) for wait in waits for slot in free]
            self.assertEqual(longest_overlap(waits, free), max(0, *pairs))
