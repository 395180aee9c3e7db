"""Keeps an outage from using up a task's `attempts` in a queue that has a circuit breaker.

The server protects only the queue's last attempt; see "Limits of the queue" in docs/reference/tasks.md.
"""

from __future__ import annotations

import math
import threading
import time

from ..delivery import Delivery

# Bounds the memory of a guard. A forgotten job only gets a further attempt.
REPEATED_JOBS_MAX = 10_000


class OutageGuard:
    """Repeats a task's last attempt until the job is evidently at fault, or for `max_open` seconds."""

    def __init__(self, attempts: int, max_open: float) -> None:
        self._attempts, self._max_open = attempts, max_open
        self._lock = threading.Lock()
        # The latest start of an attempt that succeeded. A job can finish after an outage has begun.
        self._succeeded_at = -math.inf
        # When a job's last attempt first failed in this worker, and when most recently, by sequence number.
        self._repeated: dict[int, tuple[float, float]] = {}

    def record_success(self, job: Delivery, started_at: float) -> None:
        with self._lock:
            self._repeated.pop(job.sequence, None)
            self._succeeded_at = max(self._succeeded_at, started_at)

    def is_final(self, job: Delivery) -> bool:
        """Records the failure of a last attempt. Returns whether the job is to become a dead letter."""
        with self._lock:
            now = time.monotonic()
            first, latest = self._repeated.pop(job.sequence, (now, now))
            # The server counts no failure while the circuit is open, so only a higher number shows one that counted.
            is_at_fault = job.attempt > self._attempts and self._succeeded_at > latest
            if is_at_fault or now - first >= self._max_open:
                return True
            if len(self._repeated) >= REPEATED_JOBS_MAX:
                self._repeated.clear()
            self._repeated[job.sequence] = first, now
            return False
