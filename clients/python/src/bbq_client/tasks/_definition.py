"""A task's options, and the calls of its function and its hook in the current process.

Invariant: once the function has returned, its value cannot fail the job.
"""

from __future__ import annotations

import asyncio
import inspect
import math
import random
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property
from types import FrameType, TracebackType
from typing import Any, NamedTuple, TypedDict

from .. import proto
from .._failures import headline, nack_for
from .._handlers import check_handler, finish, may_hold_work
from .._log import Log
from ..message import Nack, Seconds, seconds
from ..settings import RetryBackoff
from ._codec import Codec, outer_signature, parse_call
from ._context import CURRENT, IncompatibleCall, JobContext, TaskTimeout
from ._django import run_coroutine
from ._outages import OutageGuard

# The server's limit on a kind.
NAME_BYTES_MAX = 128
# Seconds between checks of a running job for a timeout, a cancel or a lost lease.
POLL_INTERVAL = 0.1
# The most seconds that a shortened timeout leaves for the hook and the nack.
TIMEOUT_MARGIN_MAX = 5

TaskMiddleware = Callable[[JobContext, Callable[[], Any]], object]
"""Wraps each attempt, in the task's process. Its second argument runs the task, and returns its value."""


class TaskOptions(TypedDict, total=False):
    """The keyword arguments of `Tasks.task`."""

    name: str
    """The `kind` of its messages: 1 to 128 bytes. Default: the function's name, without its module."""
    queue: str
    """Default: the `queue` of `Tasks`."""
    attempts: int | None
    """The attempts of a job, with counted crashes: 1 to the queue's `max_attempts`, which is the default."""
    backoff: Seconds | RetryBackoff | None
    """The delay before the first retry, which then doubles, or a `RetryBackoff`. Default: the queue's."""
    timeout: Seconds | None
    """The time after which a task is asked to stop. It fails with `TaskTimeout` within 30 s. Default: none."""
    retry_on: type[BaseException] | tuple[type[BaseException], ...]
    """Any other exception of the task fails the job at once. Default: all are retried."""
    on_failure: Callable[[JobContext, BaseException], object] | None
    """Called before a job becomes a dead letter. It may be async; its exceptions are only logged."""
    cron: str | None
    """Also runs the task at these times, without arguments; see `Client.ensure_schedule`. Default: never."""
    time_zone: str
    """The IANA time zone of `cron`. Default: "UTC"."""


class Interrupt(KeyboardInterrupt):
    """Ends a blocking task at its timeout. Libraries clean up for its base class: psycopg cancels its query."""


class Failure(NamedTuple):
    """A failed attempt: its exception, and the nack that it gets if attempts are left."""

    error: BaseException
    nack: Nack

    @classmethod
    def of(cls, error: BaseException) -> Failure:
        kind = type(error)
        # As in Python's tracebacks, so that a reader of the outcome can tell which class it was.
        is_qualified = kind.__module__ not in ("builtins", JobContext.__module__)
        prefix = f"{kind.__module__}.{kind.__qualname__}".removesuffix(kind.__name__) if is_qualified else ""
        return cls(error, nack_for(error, prefix))


@dataclass
class Definition:
    """See `TaskOptions`."""

    function: Callable[..., Any]
    middleware: Sequence[TaskMiddleware]
    name: str
    queue: str
    attempts: int | None = None
    backoff: Seconds | RetryBackoff | None = None
    timeout: Seconds | None = None
    retry_on: type[BaseException] | tuple[type[BaseException], ...] = BaseException
    on_failure: Callable[[JobContext, BaseException], object] | None = None
    cron: str | None = None
    time_zone: str = "UTC"
    # The priority of the runs of `cron`.
    cron_priority: int = 0

    def __post_init__(self) -> None:
        check_handler(self.function, f"task {self.name}")
        if not 0 < len(self.name.encode()) <= NAME_BYTES_MAX or not self.name.isprintable():
            raise ValueError(f"the task name {self.name!r} must have 1 to {NAME_BYTES_MAX} printable bytes")
        if not self.queue:
            raise ValueError(
                f'task {self.name} has no queue; name one that no other application uses, as in Tasks("shop")'
            )
        if self.attempts is not None and (type(self.attempts) is not int or self.attempts < 1):
            raise ValueError(f"task {self.name} has attempts={self.attempts!r}; it must be at least 1")
        self.time_limit = math.inf if self.timeout is None else seconds(self.timeout)
        self._guard: OutageGuard | None = None
        if not self.time_limit > 0:
            raise ValueError(f"task {self.name} has timeout={self.timeout}; it must be positive, or None")
        if not (self.retry_delay(2) or 0) >= 0:
            raise ValueError(f"task {self.name} has backoff={self.backoff}; it must not be negative")
        classes = self.retry_on if isinstance(self.retry_on, tuple) else (self.retry_on,)
        if not all(isinstance(each, type) for each in classes):
            raise TypeError(f"retry_on of task {self.name} must be an exception class, or a tuple of them")
        if self.on_failure is not None:
            try:
                outer_signature(self.on_failure).bind(None, None)
            except TypeError:
                raise TypeError(f"on_failure of task {self.name} must take the job and the error") from None
        if self.cron is not None:
            if not isinstance(self.cron, str) or not isinstance(self.time_zone, str):
                raise TypeError(f"cron and time_zone of task {self.name} must be strings")
            try:
                outer_signature(self.function).bind()
            except TypeError:
                raise TypeError(f"task {self.name} has cron, so all its parameters need defaults") from None

    @cached_property
    def codec(self) -> Codec:
        """Created on first use, because annotations may name classes that are defined after the task."""
        return Codec(self.name, self.function)

    def fit_to(self, settings: proto.QueueSettings, log: Log) -> None:
        """Takes over the limits of the task's queue, and warns of each option that the queue overrules."""
        if self.attempts and 0 < settings.max_attempts < self.attempts:
            line = "%s: task %s has %d attempts, but its queue's max_attempts is %d, so that limit applies"
            log.warning(line, self.queue, self.name, self.attempts, settings.max_attempts)
        if self.timeout is not None:
            self.time_limit = seconds(self.timeout)
            if 0 < (allowed := seconds(settings.processing_timeout)) < self.time_limit:
                # If the server ended the attempt, the hook could not run.
                self.time_limit = allowed - min(allowed / 10, TIMEOUT_MARGIN_MAX)
                line = "%s: task %s times out after %g s, because its queue's processing_timeout is %g s"
                log.warning(line, self.queue, self.name, self.time_limit, allowed)
        self._guard = None
        if self.attempts and settings.HasField("circuit_breaker"):
            self._guard = OutageGuard(self.attempts, seconds(settings.circuit_breaker.max_open))

    def guard_in(self, queue: str) -> OutageGuard | None:
        """None unless the task has `attempts`, and `queue` is its own and has a circuit breaker."""
        return self._guard if queue == self.queue else None

    def retry_delay(self, attempt: int) -> float | None:
        """The seconds to wait after this attempt, with the server's defaults and jitter. None: the queue's."""
        if self.backoff is None:
            return None
        backoff = self.backoff if isinstance(self.backoff, RetryBackoff) else RetryBackoff(self.backoff)
        initial = seconds(backoff.initial)
        longest = max(initial, 3600) if backoff.max is None else seconds(backoff.max)
        # The bound on the exponent prevents an OverflowError.
        delay = initial * (backoff.multiplier or 2) ** min(attempt - 1, 100)
        return min(delay * random.uniform(1, 1.5), longest)

    def timeout_error(self) -> TaskTimeout:
        return TaskTimeout(f"task {self.name} exceeded its timeout of {self.time_limit:g} s")

    def time_out(self, job: JobContext, frame: FrameType | None) -> None:
        """Marks `job` as timed out, and records where its task is. `frame` is that of the job's thread."""
        if job._coroutine is not None:
            # The thread only waits for the event loop.
            frames = _frames_of_coroutine(job._coroutine)
        else:
            frames = []
            while frame is not None and frame.f_code is not Definition._call.__code__:
                frames.insert(0, frame)
                frame = frame.f_back
        trace = None
        for each in reversed(frames):
            trace = TracebackType(trace, each, each.f_lasti, each.f_lineno or 0)
        job._timeout = self.timeout_error().with_traceback(trace)

    def run(self, job: JobContext) -> bytes | None | Failure:
        """Runs one attempt. Returns its encoded result, or its failure."""
        token = CURRENT.set(job)
        try:
            job.args, job.kwargs = self.codec.decode(job.body)
            value = self._call_wrapped(job, 0) if self.middleware else self._call(job)
            if job._timeout is not None:
                raise job._timeout
        except BaseException as error:
            if job._timeout is not None or isinstance(error, IncompatibleCall):
                return Failure.of(job._timeout or error)
            failure = Failure.of(error)
            # RetryAfter and Snooze have a delay, and ask for a retry whatever `retry_on` says.
            if failure.nack.delay is None and not isinstance(error, self.retry_on):
                return Failure(error, replace(failure.nack, dead_letter=True))
            return failure
        finally:
            CURRENT.reset(token)
        try:
            return None if value is None else self.codec.encode_result(value)
        except Exception as error:
            job._log.warning(
                "%s: the result of %s is not JSON, and is not kept", job.queue, job._label, error=error
            )
            return f"not JSON: {headline(error)}".encode()

    def run_hook(self, job: JobContext, error: BaseException) -> None:
        assert self.on_failure is not None
        with suppress(Exception):
            # If the arguments do not fit the task, the hook gets them as plain JSON.
            job.args, job.kwargs, _ = parse_call(job.body)
            job.args, job.kwargs = self.codec.decode(job.body)
        token = CURRENT.set(job)
        try:
            try:
                raise error
            except BaseException:
                # In this block, `logging.exception` and error trackers find the error by themselves.
                if may_hold_work(value := self.on_failure(job, error)):
                    wait_for(value, None)
        except BaseException as raised:
            job._log.warning("%s: on_failure of %s has failed", job.queue, job._label, error=raised)
        finally:
            CURRENT.reset(token)

    def _call(self, job: JobContext) -> object:
        """Raises TaskTimeout however the function ends after its timeout, so that middleware sees that."""
        is_refused = False
        try:
            job._is_blocking = True
            if job._timeout is None:
                value = self.function(*job.args, **job.kwargs)
                if may_hold_work(value):
                    value = wait_for(value, job)
        except BaseException as error:
            if job._timeout is None:
                if not isinstance(error, TypeError) or not self.codec.drop_refused(error, job.kwargs):
                    raise
                is_refused = True
            elif not isinstance(error, Interrupt):
                # It shows where an async task was cancelled.
                job._timeout.__context__ = error
        finally:
            job._is_blocking = False
            job._coroutine = None
        if job._timeout is not None:
            raise job._timeout
        return self._call(job) if is_refused else value

    def _call_wrapped(self, job: JobContext, depth: int) -> object:
        """Returns the task's value, whatever the middleware returns."""
        value = None

        def call_next() -> object:
            nonlocal value
            is_last = depth + 1 == len(self.middleware)
            value = self._call(job) if is_last else self._call_wrapped(job, depth + 1)
            return value

        if may_hold_work(self.middleware[depth](job, call_next)):
            raise TypeError("the middleware of tasks must be a plain function that calls its second argument")
        return value


def _frames_of_coroutine(coroutine: object) -> list[FrameType]:
    """Its frame and those that it awaits, outermost first."""
    frames = []
    while (frame := getattr(coroutine, "cr_frame", None)) is not None:
        frames.append(frame)
        coroutine = getattr(coroutine, "cr_await", None)
    return frames


def wait_for(value: object, job: JobContext | None) -> object:
    """Awaits what an async function has returned, and cancels it with `job`.

    It does not run on the client's loop, where a task that blocks would stop the heartbeats.
    """
    if job is not None:
        job._is_blocking = False
        job._coroutine, job._loop_wait = value, None
    return run_coroutine(_supervise(value, job, time.monotonic())).result()


async def _start(work: object, job: JobContext | None, queued_at: float) -> object:
    """Another task may have blocked the loop since `queued_at`. That time does not count towards the timeout."""
    if job is not None:
        job._loop_wait = time.monotonic() - queued_at
        if (job._timeout or job._lease.is_lost) and inspect.iscoroutine(work):
            work.close()
            raise asyncio.CancelledError
    return await finish(work)


async def _supervise(work: object, job: JobContext | None, queued_at: float) -> asyncio.Task[object]:
    task = asyncio.create_task(_start(work, job, queued_at))
    while not task.done():
        await asyncio.wait([task], timeout=POLL_INTERVAL)
        if job is not None and not task.done() and not task.cancelling() and job.is_cancelled:
            task.cancel()
    return task
