"""Bridges between blocking code and the event loop.

`run_in` calls into the loop from another thread, `HandlerThreads` calls blocking handlers from the loop,
and `stopped_by_signals` routes SIGTERM and SIGINT to the running workers.
"""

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
    """Runs a coroutine on another thread's loop and waits for it. An interrupt cancels the coroutine."""
    # Cheaper than `run_coroutine_threadsafe`, which chains two futures. It runs twice per message.
    finished: SimpleQueue[asyncio.Task[Result]] = SimpleQueue()
    task: asyncio.Task[Result]

    def start() -> None:
        nonlocal task
        task = loop.create_task(coroutine)
        task.add_done_callback(finished.put)

    try:
        if asyncio._get_running_loop() is loop:
            raise RuntimeError(
                "this call would block the client's event loop; use another thread, or AsyncClient"
            )
        loop.call_soon_threadsafe(start)
    except BaseException:
        coroutine.close()
        raise
    try:
        done = finished.get()
    except BaseException:
        # The loop may already be closed.
        with suppress(RuntimeError):
            loop.call_soon_threadsafe(lambda: task.cancel())
        raise
    if done.cancelled():
        raise CancelledError
    return done.result()


class HandlerThreads:
    """A thread pool for blocking handlers. Its threads are daemons, so a hung handler cannot block exit."""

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
        """Lets each thread exit after its current job."""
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
            # The loop may already be closed.
            with suppress(RuntimeError):
                self._loop.call_soon_threadsafe(self._on_done, future, result, error)

    def _on_done(self, future: asyncio.Future[Any], result: Any, error: BaseException | None) -> None:
        self._idle += 1
        if future.done():
            return
        if error is None:
            future.set_result(result)
        elif isinstance(error, Exception) and not isinstance(error, StopIteration):
            future.set_exception(error)
        else:
            future.set_exception(RuntimeError(f"the handler raised {error!r}"))


_stop_callbacks: dict[int, Callable[[], object]] = {}
_previous_handlers: dict[signal.Signals, Any] = {}


@contextmanager
def stopped_by_signals(stop: Callable[[], object]) -> Iterator[None]:
    """Calls `stop` on SIGTERM or SIGINT; a second signal goes to the previous handler.

    Has no effect outside the main thread, where Python cannot install signal handlers.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    if not _stop_callbacks:
        for number in (signal.SIGTERM, signal.SIGINT):
            _previous_handlers[number] = signal.signal(number, _stop_all)
    _stop_callbacks[id(stop)] = stop
    try:
        yield
    finally:
        del _stop_callbacks[id(stop)]
        if not _stop_callbacks:
            _restore()


def _stop_all(number: int, frame: FrameType | None) -> None:
    _restore()
    for stop in list(_stop_callbacks.values()):
        stop()


def _restore() -> None:
    while _previous_handlers:
        number, handler = _previous_handlers.popitem()
        signal.signal(number, signal.SIG_DFL if handler is None else handler)
