"""Threads: how blocking code and the event loop reach each other."""

from __future__ import annotations

import asyncio
import contextvars
import signal
import threading
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import CancelledError
from contextlib import contextmanager, suppress
from functools import partial
from queue import SimpleQueue
from types import FrameType
from typing import Any, TypeVar

Result = TypeVar("Result")


def run_in(loop: asyncio.AbstractEventLoop, coroutine: Coroutine[Any, Any, Result]) -> Result:
    """Runs a coroutine in a loop of another thread, and waits for it."""
    # `run_coroutine_threadsafe` chains two futures and a condition, which a consumer would pay for twice a message.
    ended: SimpleQueue[asyncio.Task[Result]] = SimpleQueue()
    task: asyncio.Task[Result]

    def start() -> None:
        nonlocal task
        task = loop.create_task(coroutine)
        task.add_done_callback(ended.put)

    try:
        if asyncio._get_running_loop() is loop:
            raise RuntimeError("this blocks the event loop that it waits for: call it in another thread, or use the client for asyncio")
        loop.call_soon_threadsafe(start)
    except BaseException:
        coroutine.close()
        raise
    try:
        done = ended.get()
    except BaseException:
        # The loop may have ended before.
        with suppress(RuntimeError):
            loop.call_soon_threadsafe(lambda: task.cancel())
        raise
    if done.cancelled():
        raise CancelledError
    return done.result()


class Threads:
    """Threads that call blocking functions. They keep no process alive: one that hangs ends with it."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._jobs: SimpleQueue[tuple[Callable[[], Any], asyncio.Future[Any]] | None] = SimpleQueue()
        self._started = self._idle = 0

    async def call(self, function: Callable[[Any], Any], argument: object) -> Any:
        """Calls `function` in a thread, with the context variables of this task."""
        future: asyncio.Future[Any] = self._loop.create_future()
        self._jobs.put((partial(contextvars.copy_context().run, function, argument), future))
        if self._idle:
            self._idle -= 1
        else:
            self._started += 1
            threading.Thread(target=self._serve, name=f"bbq-handler-{self._started}", daemon=True).start()
        return await future

    def stop(self) -> None:
        """Ends them when they are through."""
        for _ in range(self._started):
            self._jobs.put(None)

    def _serve(self) -> None:
        while job := self._jobs.get():
            function, future = job
            result, error = None, None
            try:
                result = function()
            except BaseException as raised:
                error = raised
            # The loop may have ended before.
            with suppress(RuntimeError):
                self._loop.call_soon_threadsafe(self._answer, future, result, error)

    def _answer(self, future: asyncio.Future[Any], result: Any, error: BaseException | None) -> None:
        self._idle += 1
        if future.done():
            return
        if error is None:
            future.set_result(result)
        elif isinstance(error, Exception) and not isinstance(error, StopIteration):
            future.set_exception(error)
        else:
            future.set_exception(RuntimeError(f"the handler raised {error!r}"))


_to_stop: dict[int, Callable[[], object]] = {}
_before: dict[signal.Signals, Any] = {}


@contextmanager
def stopped_by_signals(stop: Callable[[], object]) -> Iterator[None]:
    """Calls `stop` when SIGTERM or SIGINT comes. The second signal does what it did before. Only the main thread can do this."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    if not _to_stop:
        for number in (signal.SIGTERM, signal.SIGINT):
            _before[number] = signal.signal(number, _stop_all)
    _to_stop[id(stop)] = stop
    try:
        yield
    finally:
        del _to_stop[id(stop)]
        if not _to_stop:
            _restore()


def _stop_all(number: int, frame: FrameType | None) -> None:
    _restore()
    for stop in list(_to_stop.values()):
        stop()


def _restore() -> None:
    while _before:
        number, handler = _before.popitem()
        signal.signal(number, signal.SIG_DFL if handler is None else handler)
