"""A running task's view of its job, which is the same in a thread and in a child process."""

from __future__ import annotations

import asyncio
from contextvars import ContextVar
from typing import Any, Protocol

from .._log import Log
from ..message import Received


class TaskTimeout(Exception):
    """The failure of an attempt that has exceeded its task's `timeout`."""


class TaskCrashed(Exception):
    """The failure of an attempt whose process has died, or whose lease has ended."""


class IncompatibleCall(Exception):
    """The failure of a job that has waited in vain for a worker whose task can take its arguments."""

    # The problem without the job's values, which the exception's own text may quote.
    _summary = "the arguments do not fit; see the worker's log"


class Lease(Protocol):
    """The part of a `Delivery` that changes while a task runs."""

    @property
    def is_cancelled(self) -> bool: ...

    @property
    def is_lost(self) -> bool: ...

    def report_progress(self, value: object) -> None: ...


class JobContext(Received):
    """One attempt of a job: what `current_job` returns, and what middleware and `on_failure` get.

    Attributes:
        args: The positional arguments. Empty if the body is not in the wire format.
        kwargs: The keyword arguments, likewise.
    """

    __slots__ = (
        "_attempts",
        "_coroutine",
        "_is_blocking",
        "_lease",
        "_log",
        "_loop_wait",
        "_timeout",
        "args",
        "kwargs",
    )

    def __init__(self, message: Received, lease: Lease, attempts: int | None, log: Log) -> None:
        self._log = log
        self._wire, self.body, self.queue = message._wire, message.body, message.queue
        self.receipt, self._lease, self._attempts = message.receipt, lease, attempts
        # Set once the time is up. Its traceback is where the task was then.
        self._timeout: TaskTimeout | None = None
        # Whether the task's own code is running in the thread that took the job.
        self._is_blocking = False
        # What an async task has returned, while it is awaited.
        self._coroutine: object = None
        # The seconds for which an async task has waited for its event loop. None while it waits.
        self._loop_wait: float | None = 0.0
        self.args: list[Any] = []
        self.kwargs: dict[str, Any] = {}

    @property
    def last_attempt(self) -> bool:
        """Whether the task's `attempts` or the queue's `max_attempts` allow no further one."""
        return self._wire.last_attempt or (self._attempts is not None and self.attempt >= self._attempts)

    @property
    def is_cancelled(self) -> bool:
        """Whether the task should stop: its job was cancelled, its time is up, or its lease is lost."""
        return self._timeout is not None or self._lease.is_lost or self._lease.is_cancelled

    def raise_if_cancelled(self) -> None:
        """Raises `asyncio.CancelledError` if `is_cancelled`. An async task gets that without asking."""
        if self.is_cancelled:
            raise asyncio.CancelledError("the job was cancelled")

    def report_progress(self, value: object) -> None:
        """Sets the progress in `Job.status`, cut to 1 KiB. See `Delivery.report_progress`."""
        self._lease.report_progress(value)


CURRENT: ContextVar[JobContext] = ContextVar("bbq_job")


def current_job() -> JobContext:
    """Returns the job of the running task. Raises LookupError elsewhere, also in a task called directly."""
    try:
        return CURRENT.get()
    except LookupError:
        raise LookupError("no job is running here; enqueue the task, or test it with `run_inline`") from None
