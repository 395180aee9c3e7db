"""Subscriptions: a session's deliveries as an async iterator.

Invariant: only closing gives up the leases, never a lost connection.
"""

from __future__ import annotations

import asyncio
import secrets
import sys
from collections import deque
from collections.abc import AsyncIterator
from functools import partial
from time import monotonic
from typing import cast

from ._background import Background, Condition
from ._failures import report
from ._session import Session, SubscribeOptions, check_options
from ._stub import QueueStub
from ._threads import inherited_error
from .delivery import AsyncDelivery
from .message import Nack

# Seconds that `close` waits for pending settlements before it ends the session.
DRAIN_TIMEOUT = 2.0
# A loop that always finds a message waiting never suspends. After this many seconds it lets other tasks run.
# `Pacer` alone would resume the same subscription first after each stall, and starve the others.
TURN_MAX = 0.01


class AsyncSubscription:
    """An async iterator over a queue's deliveries. Create it with `AsyncClient.subscribe`.

    After a lost connection or a server restart it reopens its stream and keeps its leases. Any other error
    is raised by the iterator. End it with `close` or `async with`. An at-most-once message is acked before
    it is yielded, which takes a round trip.
    """

    def __init__(
        self, stub: QueueStub, queue: str, options: SubscribeOptions, registry: set[AsyncSubscription]
    ) -> None:
        """The subscription is in `registry` until it is closed."""
        check_options(options)
        self._process, self._pacer, self._registry = stub.process, stub.pacer, registry
        self._telemetry = stub.telemetry
        self._changed = _Owner()
        self._session = Session(stub, queue, options, self._changed)
        self._closing: Background | None = None
        self._is_closed = False
        self._turn_ends_at = 0.0
        # The at-most-once messages whose ack was pending when the wait for them was cancelled.
        self._acking: deque[AsyncDelivery] = deque()
        registry.add(self)

    def __aiter__(self) -> AsyncIterator[AsyncDelivery]:
        return self

    async def __anext__(self) -> AsyncDelivery:
        if self._process.is_inherited:
            raise inherited_error()
        if monotonic() > self._turn_ends_at:
            await asyncio.sleep(0)
            self._turn_ends_at = monotonic() + TURN_MAX
        session = self._session
        while True:
            if not self._pacer.may_run():
                await self._pacer.wait()
            delivery = self._acking.popleft() if self._acking else session.take()
            if delivery is not None and delivery._wire.ack_first:
                try:
                    delivery = await delivery._ack_before_start()
                except asyncio.CancelledError:
                    self._acking.append(cast(AsyncDelivery, delivery))
                    raise
            if delivery is not None:
                self._telemetry.tracing.record_receive(delivery)
                return delivery
            if session.error is not None:
                raise session.error
            if self._is_closed:
                raise StopAsyncIteration
            await self._changed.until(lambda: session.startable or session.error or self._is_closed)

    async def close(self) -> None:
        """Sends the pending acks and nacks, then returns all other messages without counting an attempt.

        If it is called because of an exception, the unsettled messages that were yielded are nacked instead.
        It takes at most 4 s.
        """
        await self._close(sys.exception())

    async def _close(self, cause: BaseException | None, drain_timeout: float = DRAIN_TIMEOUT) -> None:
        if not self._process.is_inherited:
            await asyncio.wait([self._start_closing(cause, drain_timeout)])

    def _start_closing(self, cause: BaseException | None, drain_timeout: float) -> asyncio.Future[None]:
        if self._closing is None:
            # A cancellation or an exit is not the fault of a message.
            if isinstance(cause, Exception):
                nack = Nack(reason=report(cause))
                for delivery in self._session.unsettled():
                    delivery._settle_later(nack)
            self._session.drain()
            self._closing = Background(partial(self._leave, drain_timeout), self._telemetry.log)
        return self._closing.ended

    async def _leave(self, drain_timeout: float) -> None:
        await self._changed.until(lambda: self._session.is_drained, drain_timeout)
        await self._session.leave()
        while self._acking:
            line = "%s: at-most-once message %d was acked for an iteration that was cancelled, and is lost"
            self._telemetry.log.warning(line, self._session.queue, self._acking.popleft().sequence)
        self._is_closed = True
        self._registry.discard(self)
        self._changed.notify()

    async def __aenter__(self) -> AsyncSubscription:
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        await self._close(error)


class _Owner(Condition):
    """A subscription has no slots and no prefetch."""

    max_prefetch = 0

    def __init__(self) -> None:
        super().__init__()
        self.session_id = secrets.token_hex(16)

    def on_change(self) -> None:
        self.notify()

    def busy_slots(self) -> int:
        return 0
