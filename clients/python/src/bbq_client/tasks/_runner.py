"""The handler that turns a message into an attempt of a task, and a failure into a retry or a dead letter.

Invariants:
- A message only selects among the declared tasks. It never causes an import.
- The server counts the attempts, so a crash uses one like any other failure.
- A job that this worker cannot start yet is snoozed. That is no attempt, and has no record.
- The hook runs before the dead letter is made. A crash between them repeats the hook, and does not skip it.
"""

from __future__ import annotations

import contextvars
import logging
import math
import sys
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import NamedTuple

from .. import _attempts, proto
from .._failures import Snooze, Unhandled
from .._log import Log
from .._waiting import Caller
from ..delivery import Delivery
from ..errors import BbqError, fatal_error
from ..message import seconds
from ._context import IncompatibleCall, JobContext, TaskCrashed
from ._definition import POLL_INTERVAL, Definition, Failure
from ._django import with_fresh_connections

# Seconds after its due time for which a job waits for a worker that has its task, and can take its arguments.
DEPLOY_WAIT = 3600
# Its snooze is a tenth of the time that it has waited, within these bounds in seconds.
SNOOZE_MIN, SNOOZE_MAX = 5, 300
# Seconds after which a job becomes a dead letter although its hook has not returned.
HOOK_TIMEOUT = 60.0
# Seconds after its timeout for which a job keeps its lease while its task does not return.
STOP_TIMEOUT = 30.0
# Seconds for which a job is snoozed while an earlier attempt of it still runs in this worker.
PREDECESSOR_SNOOZE = 1
# Seconds between two lines about the waiting jobs of one kind.
LOG_INTERVAL = 60


class Runner:
    """Handles the messages of one queue, whose `delay` is `queue_delay`. A subclass decides where the task runs."""

    def __init__(self, tasks: Mapping[str, Definition], queue_delay: float, log: Log) -> None:
        self._tasks, self._queue_delay, self._log = tasks, queue_delay, log
        # When each kind of waiting job was logged.
        self._logged_at: dict[str, float] = {}
        self._log_lock = threading.Lock()

    def handle(self, delivery: Delivery) -> bytes | None:
        delivery._delivery._success_level = logging.INFO
        if (task := self._tasks.get(delivery.kind)) is None:
            problem = f"this worker has no task {delivery.kind!r}"
            self._wait_for_deploy(delivery, problem, reason=problem)
            raise LookupError(f"{problem}; import its module in the worker")
        started_at = time.monotonic()
        result = self._attempt(task, delivery)
        if (guard := task.guard_in(delivery.queue)) is not None and not delivery.is_lost:
            guard.record_success(delivery, started_at)
        return result

    def _attempt(self, task: Definition, delivery: Delivery) -> bytes | None:
        raise NotImplementedError

    def _wait_for_compatible_task(self, delivery: Delivery, error: IncompatibleCall) -> None:
        reason = f"this worker's task {delivery.kind!r} cannot take the call: {error._summary}"
        self._wait_for_deploy(delivery, str(error), reason=reason)

    def _wait_for_deploy(self, delivery: Delivery, problem: str, *, reason: str) -> None:
        """Logs `problem` and raises a snooze with `reason`, unless the job has waited long enough."""
        message = delivery._wire.message
        delay = max(seconds(message.delay), self._queue_delay)
        due_at = max(delivery.published_at.timestamp() + delay, message.deliver_at.seconds)
        waited = time.time() - due_at
        if waited > DEPLOY_WAIT:
            return
        self._log_waiting(delivery, f"{problem}; such jobs wait up to an hour for a worker that can run them")
        raise put_back(delivery, min(max(waited / 10, SNOOZE_MIN), SNOOZE_MAX), reason)

    def _log_waiting(self, delivery: Delivery, line: str) -> None:
        """Logs at most once a minute for each kind."""
        with self._log_lock:
            now = time.monotonic()
            self._logged_at = {kind: at for kind, at in self._logged_at.items() if now - at < LOG_INTERVAL}
            if delivery.kind in self._logged_at:
                return
            self._logged_at[delivery.kind] = now
        # Without arguments, because error trackers group lines by their template.
        self._log.error(f"{delivery.queue}: {line}")


def put_back(delivery: Delivery, delay: float, reason: str = "") -> Snooze:
    """The exception for a job that has not started. Only a job that waits for another worker has a `reason`."""
    delivery._delivery._started_at = None
    return Unhandled(delay, reason) if reason else Snooze(delay)


def exhausted(task: Definition, delivery: Delivery) -> Failure | None:
    """The failure of a job that must not run again after a crash."""
    previous = delivery._wire.previous_attempt
    # After a nack, a release that allows more attempts has asked for this one.
    is_used_up = delivery.attempt > (task.attempts or math.inf) and previous != proto.ATTEMPT_END_NACKED
    if task.guard_in(delivery.queue) is not None:
        # An outage can make a lease expire, which a worker cannot tell from a crash.
        is_used_up = False
    # After another crash, the server would make the dead letter, and no hook would run.
    is_for_hook = task.on_failure and delivery.last_attempt and previous == proto.ATTEMPT_END_LOST
    if not is_used_up and not is_for_hook:
        return None
    return Failure.of(TaskCrashed(f"attempt {delivery.attempt - 1} ended with a crash or a lost lease"))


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
    is_dead = nack.dead_letter
    if not is_dead and delivery.attempt >= (task.attempts or math.inf):
        guard = task.guard_in(delivery.queue)
        is_dead = guard is None or guard.is_final(delivery)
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


def _give_back(delivery: Delivery) -> None:
    """Ends the lease of an async task that a blocked event loop has kept from starting. Its thread is stuck."""
    delivery._delivery._started_at = None
    with suppress(BbqError):
        delivery.snooze(PREDECESSOR_SNOOZE)
    delivery._delivery.is_lost = True


class _TimedAttempt(NamedTuple):
    deadline: float
    thread: int
    task: Definition
    delivery: Delivery


class ThreadRunner(Runner):
    """Runs each task in the worker's thread that took its message.

    A thread cannot be killed. At a timeout, a watchdog asks the task to stop. If it has not returned after
    STOP_TIMEOUT, the watchdog fails the attempt, and the thread keeps its slot.
    """

    def __init__(
        self,
        tasks: Mapping[str, Definition],
        queue_delay: float,
        log: Log,
        on_fatal: Callable[[BbqError], object],
    ) -> None:
        """`on_fatal` stops the worker if the watchdog dies, because no timeout would hold after that."""
        super().__init__(tasks, queue_delay, log)
        self._on_fatal = on_fatal
        # The attempt whose function is running, by the id of its job, or else the sequence.
        self._running: dict[str | int, JobContext] = {}
        # Whoever removes an attempt from here settles it: its own thread, or the watchdog.
        self._timed: dict[JobContext, _TimedAttempt] = {}
        self._closed = threading.Event()
        threading.Thread(target=self._watch, name="bbq-timeouts", daemon=True).start()

    def close(self) -> None:
        self._closed.set()

    def _attempt(self, task: Definition, delivery: Delivery) -> bytes | None:
        job = JobContext(delivery, delivery, task.attempts, self._log)
        outcome = exhausted(task, delivery) or self._run(task, delivery, job)
        if isinstance(outcome, Failure):
            if isinstance(outcome.error, IncompatibleCall):
                self._wait_for_compatible_task(delivery, outcome.error)
            raise self._fail(task, delivery, job, outcome)
        return outcome

    def _run(self, task: Definition, delivery: Delivery, job: JobContext) -> bytes | None | Failure:
        key = job.id or job.sequence
        if self._running.setdefault(key, job) is not job:
            # Otherwise the retries of one hanging job would take every thread.
            problem = f"{job._label} waits for an earlier attempt that still runs"
            self._log_waiting(delivery, f"{problem}; restart the worker if that hangs")
            raise put_back(delivery, PREDECESSOR_SNOOZE)
        if task.timeout is not None:
            deadline = time.monotonic() + task.time_limit
            self._timed[job] = _TimedAttempt(deadline, threading.get_ident(), task, delivery)
        try:
            with Caller(delivery._delivery._settler.stub.profile, job.queue, lambda: job.is_cancelled):
                outcome = with_fresh_connections(task.run, job)
        finally:
            del self._running[key]
        if task.timeout is not None and self._timed.pop(job, None) is None:
            # The watchdog is failing this attempt. Returning before it is done would ack the message.
            while not delivery.is_lost:
                time.sleep(POLL_INTERVAL)
            return None
        return outcome

    def _fail(self, task: Definition, delivery: Delivery, job: JobContext, failure: Failure) -> BaseException:
        def run_hook() -> None:
            call = with_fresh_connections, task.run_hook, job, failure.error
            thread = threading.Thread(target=contextvars.copy_context().run, args=call, daemon=True)
            thread.start()
            thread.join(HOOK_TIMEOUT)
            if thread.is_alive():
                self._log.warning(
                    "%s: on_failure of %s still runs after %g s", job.queue, job._label, HOOK_TIMEOUT
                )

        return fail(task, delivery, failure, run_hook)

    def _watch(self) -> None:
        try:
            while not self._closed.wait(POLL_INTERVAL):
                self._check_timeouts()
        except Exception as error:
            self._on_fatal(fatal_error("the watchdog of the tasks' timeouts", error))

    def _check_timeouts(self) -> None:
        now = time.monotonic()
        for job, (deadline, thread, task, delivery) in self._timed.copy().items():
            loop_wait = job._loop_wait
            deadline += loop_wait or 0
            if loop_wait is None:
                if now >= deadline + STOP_TIMEOUT and self._timed.pop(job, None) is not None:
                    job._timeout = task.timeout_error()
                    threading.Thread(target=_give_back, args=(delivery,), daemon=True).start()
            elif now >= deadline and job._timeout is None:
                task.time_out(job, sys._current_frames().get(thread))
            elif now >= deadline + STOP_TIMEOUT and self._timed.pop(job, None) is not None:
                # In its own thread, because the hook may be slow.
                threading.Thread(target=self._abandon, args=(task, delivery, job), daemon=True).start()

    def _abandon(self, task: Definition, delivery: Delivery, job: JobContext) -> None:
        assert job._timeout is not None
        job._timeout.add_note("The task still runs. Only --processes can stop one that blocks.")
        try:
            failure = Failure.of(job._timeout)
            self._fail(task, delivery, job, failure)
            _attempts.record(delivery._delivery, failure.nack, failure.error)
        finally:
            # The worker now treats the slot like that of a lost lease, and stops if all its slots are stuck.
            delivery._delivery.is_lost = True
