"""Background tasks and conditions on the client's event loop."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Coroutine
from contextlib import suppress
from contextvars import Context
from typing import Any

from ._log import Log
from .errors import BbqError, fatal_error

# An event loop holds only weak references to its tasks.
_running: set[asyncio.Task[None]] = set()


def start_task(
    loop: asyncio.AbstractEventLoop, coroutine: Coroutine[Any, Any, None], context: Context
) -> asyncio.Task[None]:
    """Bypasses the loop's task factory. An eager one would run the coroutine before this call returns."""
    return asyncio.Task(coroutine, loop=loop, context=context)


class Background:
    """Runs `function` in a task, and again whenever anything but `cancel` cancels that task.

    `asyncio.run` cancels all tasks before the client learns that the loop ends, and many applications do the
    same when they shut down. Unconfirmed messages and acks must outlive that. `function` must be safe to
    repeat. An exception that it raises is a bug, which is logged and reported to `on_error`.
    """

    def __init__(
        self,
        function: Callable[[], Coroutine[Any, Any, None]],
        log: Log,
        on_error: Callable[[BbqError], None] | None = None,
    ) -> None:
        self._function, self._log, self._on_error = function, log, on_error
        self._loop = asyncio.get_running_loop()
        self._is_cancelled = False
        self.ended: asyncio.Future[None] = self._loop.create_future()
        self._start()

    def cancel(self) -> None:
        self._is_cancelled = True
        self._task.cancel()

    def _start(self) -> None:
        # An empty context, because the task serves more callers than the one that started it.
        self._task = start_task(self._loop, self._function(), Context())
        self._task.add_done_callback(self._on_done)
        _running.add(self._task)

    def _on_done(self, task: asyncio.Task[None]) -> None:
        _running.discard(task)
        if task.cancelled() and not self._is_cancelled:
            return self._start()
        self.ended.set_result(None)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._log.warning("a background task has failed", error=error)
            if self._on_error is not None:
                self._on_error(fatal_error("a background task of the client", error))


def has_foreign_tasks(loop: asyncio.AbstractEventLoop) -> bool:
    """Whether running `loop` would resume tasks of the application."""
    return bool(asyncio.all_tasks(loop) - _running)


class Condition:
    """Like `asyncio.Condition`, without a lock and with a timeout."""

    def __init__(self) -> None:
        self._event = asyncio.Event()

    def notify(self) -> None:
        self._event.set()

    async def until(self, holds: Callable[[], object], timeout: float = math.inf) -> bool:
        """Whether `holds` becomes true within `timeout` seconds. It is checked now and at each `notify`."""
        if holds():
            return True
        with suppress(TimeoutError):
            async with asyncio.timeout(None if timeout == math.inf else timeout):
                while not holds():
                    self._event.clear()
                    await self._event.wait()
        return bool(holds())
