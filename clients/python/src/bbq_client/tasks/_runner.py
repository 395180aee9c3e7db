"""The handler that turns a message into an attempt of a task, and a failure into a retry or a dead letter.

Invariants:
- A message only selects among the declared tasks. It never causes an import.
- The server counts the attempts, so a crash uses one like any other failure.
- The hook runs before the dead letter is made. A crash between them repeats the hook, and does not skip it.
"""

from __future__ import annotations

import asyncio
import contextvars
import math
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress

from .. import _log
from .._failures import Snooze
from ..delivery import Delivery
from ..errors import BbqError
from ..message import seconds
from ._context import JobContext, TaskCrashed, TaskTimeout
from ._definition import POLL_INTERVAL, Definition, Failure
from ._django import with_fresh_connections

# Seconds after its due time for which a message of an unknown kind waits for a newer worker.
UNKNOWN_KIND_WAIT = 86_400
# Its snooze is a tenth of the time that it has waited, within these bounds in seconds.
SNOOZE_MIN, SNOOZE_MAX = 5, 300
# Seconds after which a job becomes a dead letter although its hook has not returned.
HOOK_TIMEOUT = 60.0


class Runner:
    """Handles the messages of one queue. A subclass decides where the task runs."""

    def __init__(self, tasks: Mapping[str, Definition]) -> None:
        self._tasks = tasks
        # The unknown kinds that were logged in the current minute.
        self._logged: set[str] = set()
        self._logged_minute = 0.0

    def handle(self, delivery: Delivery) -> bytes | None:
        if (task := self._tasks.get(delivery.kind)) is None:
            raise self._unknown_kind(delivery)
        return self._attempt(task, delivery)

    def _attempt(self, task: Definition, delivery: Delivery) -> bytes | None:
        raise NotImplementedError

    def _unknown_kind(self, delivery: Delivery) -> Exception:
        message = delivery._wire.message
        due_at = max(
            delivery.published_at.timestamp() + max(seconds(message.delay), 0), message.deliver_at.seconds
        )
        waited, problem = time.time() - due_at, f"this worker has no task {delivery.kind!r}"
        if waited > UNKNOWN_KIND_WAIT:
            return LookupError(f"{problem}; import its module in the worker")
        if (minute := time.monotonic() // 60) != self._logged_minute:
            self._logged, self._logged_minute = set(), minute
        if delivery.kind not in self._logged:
            self._logged.add(delivery.kind)
            _log.warning(
                "%s: %s; its jobs wait up to a day for a worker that has it", delivery.queue, problem
            )
        return Snooze(min(max(waited / 10, SNOOZE_MIN), SNOOZE_MAX))


def exhausted(task: Definition, delivery: Delivery) -> Failure | None:
    """The failure of a job whose last attempt has ended without its worker making a dead letter."""
    if task.attempts is None or delivery.attempt <= task.attempts:
        return None
    return Failure.of(TaskCrashed(f"attempt {task.attempts}, the last, ended with a crash or a lost lease"))


def timed_out(task: Definition) -> Failure:
    return Failure.of(TaskTimeout(f"task {task.name} exceeded its timeout of {task.time_limit:g} s"))


def fail(
    task: Definition, delivery: Delivery, failure: Failure, run_hook: Callable[[], object]
) -> BaseException:
    """Nacks the message as the task's options say. Returns the exception for the worker to log."""
    error, nack = failure
    if nack.snooze:
        return Snooze(nack.delay or 0)
    # A process that the task has forked also gets here, if it raises.
    if delivery.is_lost or delivery.is_cancelled or delivery._bridge.process.is_inherited:
        return error
    is_dead = nack.dead_letter or delivery.attempt >= (task.attempts or math.inf)
    if task.on_failure is not None and (is_dead or delivery.last_attempt):
        # A circuit breaker could repeat the queue's last attempt, but not after the hook has called it final.
        is_dead = True
        run_hook()
    # The session keeps trying to send a nack that has not been answered in time.
    with suppress(BbqError):
        if not is_dead:
            delay = task.retry_delay(delivery.attempt) if nack.delay is None else nack.delay
            delivery.nack(delay=delay, reason=nack.reason)
        elif not delivery.is_lost:
            delivery.dead_letter(nack.reason)
    return error


class ThreadRunner(Runner):
    """Runs each task in the worker's thread that took its message.

    A thread cannot be killed. At a timeout, a watchdog fails the attempt, and the thread keeps its slot.
    """

    def __init__(self, tasks: Mapping[str, Definition]) -> None:
        super().__init__(tasks)
        # The attempt whose function is running, by the id of its job, or else the sequence.
        self._running: dict[str | int, JobContext] = {}
        # Whoever removes an attempt from here settles it: its own thread, or the watchdog.
        self._deadlines: dict[JobContext, tuple[float, Definition, Delivery]] = {}
        self._closed = threading.Event()
        threading.Thread(target=self._watch, name="bbq-timeouts", daemon=True).start()

    def close(self) -> None:
        self._closed.set()

    def _attempt(self, task: Definition, delivery: Delivery) -> bytes | None:
        job = JobContext(delivery, delivery, task.attempts)
        self._deadlines[job] = time.monotonic() + task.time_limit, task, delivery
        outcome = exhausted(task, delivery) or self._run_alone(task, job)
        if self._deadlines.pop(job, None) is None:
            # The watchdog is failing this attempt. Returning before it is done would ack the message.
            while not delivery.is_lost:
                time.sleep(POLL_INTERVAL)
            return None
        if isinstance(outcome, Failure):
            raise self._fail(task, delivery, job, outcome)
        return outcome

    def _run_alone(self, task: Definition, job: JobContext) -> bytes | None | Failure:
        """Waits for an earlier attempt that still runs, or one hanging job would take every thread."""
        key = job.id or job.sequence
        while self._running.setdefault(key, job) is not job:
            time.sleep(POLL_INTERVAL)
            if job.is_cancelled:
                return Failure.of(asyncio.CancelledError())
        try:
            return with_fresh_connections(task.run, job)
        finally:
            del self._running[key]

    def _fail(self, task: Definition, delivery: Delivery, job: JobContext, failure: Failure) -> BaseException:
        def run_hook() -> None:
            call = with_fresh_connections, task.run_hook, job, failure.error
            thread = threading.Thread(target=contextvars.copy_context().run, args=call, daemon=True)
            thread.start()
            thread.join(HOOK_TIMEOUT)
            if thread.is_alive():
                _log.warning(
                    "%s: on_failure of %s still runs after %g s", job.queue, job._label, HOOK_TIMEOUT
                )

        return fail(task, delivery, failure, run_hook)

    def _watch(self) -> None:
        while not self._closed.wait(POLL_INTERVAL):
            now = time.monotonic()
            for job, (deadline, task, delivery) in self._deadlines.copy().items():
                if now >= deadline and self._deadlines.pop(job, None) is not None:
                    job._is_timed_out = True
                    # In its own thread, because the hook may be slow.
                    threading.Thread(target=self._time_out, args=(task, delivery, job), daemon=True).start()

    def _time_out(self, task: Definition, delivery: Delivery, job: JobContext) -> None:
        try:
            error = self._fail(task, delivery, job, timed_out(task))
            line = "%s: %s failed at attempt %d: %s; only --processes can stop a task that blocks"
            _log.warning(line, job.queue, job._label, job.attempt, error)
        finally:
            # The worker now treats the slot like that of a lost lease, and stops if all its slots are stuck.
            delivery._delivery.is_lost = True
