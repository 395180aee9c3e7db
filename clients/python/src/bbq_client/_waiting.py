"""The rules for a handler or task that waits for the outcome of another job.

Invariants:
- The wait ends when the waiting job should stop, because a thread cannot be interrupted.
- A job never waits for its own queue. Once such jobs hold all slots, the jobs that they await cannot start.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

from .errors import Cancelled, FailedPrecondition, Permanent
from .profile import Profile

# Seconds between two checks of whether the waiting job should stop.
STOP_CHECK = 0.1


@dataclass(slots=True)
class Caller:
    """A job that holds a slot of `queue`. Use it in a `with` block around the job's code."""

    profile: Profile | None
    queue: str
    should_stop: Callable[[], bool]
    # Work that the job has left running in the background still has it in its context.
    is_running: bool = True
    _outer: Caller | None = None

    def __enter__(self) -> None:
        self._outer = _caller.get()
        _caller.set(self)

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        self.is_running = False
        if self._outer is not None:
            _caller.set(self._outer)


_caller: ContextVar[Caller | None] = ContextVar("bbq_caller", default=None)


def current_caller() -> Caller | None:
    return _caller.get()


@contextmanager
def on_behalf_of(caller: Caller | None) -> Iterator[None]:
    """Makes `caller` the waiting job, unless there is one. A thread does not inherit the context of its job."""
    with _caller.set(_caller.get() or caller):
        yield


def is_own_queue(profile: Profile | None, queue: str) -> bool:
    caller = _caller.get()
    return caller is not None and caller.is_running and (caller.profile, caller.queue) == (profile, queue)


def own_queue_error(queue: str, id: str) -> FailedPrecondition:
    error = FailedPrecondition(
        f"a job of {queue} cannot wait for job {id!r} of the same queue, because waiting jobs could take all "
        "its slots; put that job into another queue, or snooze until it has finished"
    )
    error.__cause__ = Permanent("a retry would wait again")
    return error


async def while_caller_runs[Result](wait: Coroutine[Any, Any, Result]) -> Result:
    """Awaits `wait`. Raises Cancelled as soon as the calling job, if there is one, should stop."""
    if (caller := _caller.get()) is None:
        return await wait
    task = asyncio.create_task(wait)
    try:
        while not (await asyncio.wait([task], timeout=STOP_CHECK))[0]:
            if caller.is_running and caller.should_stop():
                raise Cancelled("the waiting job has timed out, was cancelled, or has lost its lease")
        return task.result()
    finally:
        task.cancel()
