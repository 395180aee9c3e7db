"""Routes SIGTERM and SIGINT to the workers of all threads.

Invariants:
- Only the main thread can set signal handlers, so they are in place only while it runs a worker.
- A handler of the application, or of a host such as uvicorn, still gets every signal. Only Python's default
  reaction, which ends the process, is held back: SIGINT has it once the workers are stopping, and SIGTERM never.
  A repeated SIGTERM is the same request, because a wrapper often forwards one that the whole process group got.
- An ignored signal stays ignored.
- The previous handlers return when its last worker ends, and in a forked child, unless they were replaced.
"""

from __future__ import annotations

import asyncio
import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from types import FrameType
from typing import Any

from . import _native
from .errors import Closed

SIGNALS = (signal.SIGTERM, signal.SIGINT)

# The `stop` functions that no signal has called. A lock could deadlock a signal handler, so each use of this
# set is one atomic operation.
_unsignalled: set[Callable[[], object]] = set()
# The `stop` functions of the main thread's workers.
_in_main_thread: set[Callable[[], object]] = set()
# The latest exception that a previous handler raised.
_interrupt: BaseException | None = None


class _Handler:
    def __init__(self, previous: Any) -> None:
        self.previous = previous

    def __call__(self, number: int, frame: FrameType | None) -> None:
        global _interrupt
        running = _unsignalled.copy()
        for stop in running:
            _unsignalled.discard(stop)
            with suppress(Closed):
                stop()
        previous = self.previous
        if running and (previous in (signal.SIG_DFL, signal.default_int_handler) or _main_task(previous)):
            return
        if callable(previous):
            try:
                previous(number, frame)
            except BaseException as error:
                _interrupt = error
                raise
        elif number == signal.SIGINT and signal.getsignal(number) is self:
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)


def is_interrupt(error: BaseException) -> bool:
    """Whether a signal handler raised `error`, and not the code that it interrupted."""
    return error is _interrupt


def _main_task(handler: object) -> asyncio.Task[Any] | None:
    """The task that `handler` cancels, if it is the SIGINT handler of `asyncio.run`."""
    if isinstance(handler, partial) and isinstance(getattr(handler.func, "__self__", None), asyncio.Runner):
        return handler.keywords.get("main_task")
    return None


@contextmanager
def stopped_by_signals(stop: Callable[[], object]) -> Iterator[None]:
    """Calls `stop` on the first SIGTERM or SIGINT that arrives while the main thread runs a worker."""
    is_main = threading.current_thread() is threading.main_thread()
    _unsignalled.add(stop)
    if is_main:
        _in_main_thread.add(stop)
    try:
        for number in SIGNALS if is_main and len(_in_main_thread) == 1 else ():
            previous = signal.getsignal(number)
            # None stands for a handler that was not installed from Python, and could not be restored.
            if previous not in (signal.SIG_IGN, None) and not isinstance(previous, _Handler):
                with suppress(ValueError):
                    signal.signal(number, _Handler(previous))
        yield
    finally:
        _unsignalled.discard(stop)
        _in_main_thread.discard(stop)
        if is_main and not _in_main_thread:
            _restore()


def _restore() -> None:
    for number in SIGNALS:
        if isinstance(handler := signal.getsignal(number), _Handler):
            # `asyncio.run` did not remove its handler while this one covered it.
            is_over = (task := _main_task(handler.previous)) is not None and task.done()
            with suppress(ValueError):
                signal.signal(number, signal.default_int_handler if is_over else handler.previous)


# The signal mask of each thread that is forking.
_masks: dict[int, set[int | signal.Signals]] = {}


def _before_fork() -> None:
    """Blocks the signals, or a child would lose one that arrives before its handlers are restored."""
    if _in_main_thread:
        _masks[_native.thread_id()] = signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)


def _unblock() -> None:
    if (mask := _masks.pop(_native.thread_id(), None)) is not None:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _after_fork_in_child() -> None:
    _unsignalled.clear()
    _in_main_thread.clear()
    _restore()
    _unblock()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_parent=_unblock, after_in_child=_after_fork_in_child)
