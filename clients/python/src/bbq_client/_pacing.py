"""Keeps application code that blocks the event loop from starving the heartbeats.

An event loop runs all ready tasks before it looks at sockets and timers. Handlers that each block for a
fraction of a lease would run back to back, and together outlast the lease and the server's keepalive timeout.

Invariant: once the loop has stalled, no handler starts or resumes until the loop has caught up on its I/O.
"""

from __future__ import annotations

import asyncio
import types
from collections.abc import Coroutine, Generator
from time import monotonic
from typing import Any

# The loop has stalled if a timer of PROBE_DELAY seconds has not fired within STALLED_AFTER seconds.
PROBE_DELAY, STALLED_AFTER = 0.05, 0.1
# Enough iterations of the loop to read the answer to one heartbeat and write the next.
CATCH_UP_ITERATIONS = 16


class Pacer:
    """Shared by the workers and subscriptions of a client. It runs on the event loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        # None unless the timer is pending or the loop is catching up.
        self._stalled_at: float | None = None
        self._caught_up = asyncio.Event()

    def may_run(self) -> bool:
        """Whether application code may run now. If so, the loop is watched for a stall."""
        if self._stalled_at is not None:
            return monotonic() < self._stalled_at
        self._stalled_at = monotonic() + STALLED_AFTER
        self._caught_up.clear()
        self._loop.call_later(PROBE_DELAY, self._catch_up, CATCH_UP_ITERATIONS)
        return True

    async def wait(self) -> None:
        """Waits until `may_run`."""
        while not self.may_run():
            await self._caught_up.wait()

    @types.coroutine
    def run(self, coroutine: Coroutine[Any, Any, object]) -> Generator[Any, None, None]:
        """Awaits `coroutine`, and resumes it only if `may_run`. A cancellation reaches it at once."""
        error: BaseException | None = None
        while True:
            try:
                awaited = coroutine.send(None) if error is None else coroutine.throw(error)
            except StopIteration:
                return
            finally:
                error = None
            try:
                yield awaited
                if not self.may_run():
                    yield from self.wait().__await__()
            except BaseException as raised:
                error = raised

    def _catch_up(self, iterations: int) -> None:
        if iterations and not self.may_run():
            self._loop.call_soon(self._catch_up, iterations - 1)
        else:
            self._stalled_at = None
            self._caught_up.set()
