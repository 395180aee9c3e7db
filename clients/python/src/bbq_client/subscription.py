"""Subscriptions: messages as they come.

It decides when a stream is opened again, and what of the messages in hand is kept then. It never settles anything by itself.

Always true:
- a message that the stream has called lost is not handed out;
- a message is not handed out in place of an earlier one of its order;
- while there is no stream nothing is handed out: another consumer may have it;
- no more than `max_in_flight` deliveries wait here, besides those of one response.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections import deque
from collections.abc import AsyncIterator, Iterable
from typing import TYPE_CHECKING, TypedDict

from . import _tracing, proto
from ._calls import Backoff
from ._leases import Leases
from .delivery import AsyncDelivery
from .errors import BbqError, Unavailable
from .message import Seconds, duration, seconds

if TYPE_CHECKING:
    from types import TracebackType

    from .client import AsyncClient

_log = logging.getLogger("bbq_client")
# A stream that lasted so long was a success: the next one is opened without a long wait.
STEADY = 10.0
# The time between warnings while a subscription keeps failing.
WARN_EVERY = 60.0
# What the server takes for a `max_in_flight` of 0.
IN_FLIGHT_DEFAULT = 100
# How long closing waits for the server to take back what nobody began.
CLOSING = 2.0
# A loop that finds each message waiting never suspends. After so many seconds, acks and pings get their turn.
BUSY_MAX = 0.005
# An ack needs so many turns of the event loop to leave.
TURNS = 3


class ConsumerOptions(TypedDict, total=False):
    """How to consume. What is not given is as the server has it."""

    # The most messages, and bytes, that are here unsettled.
    max_in_flight: int
    max_in_flight_bytes: int
    # How long each lease lasts.
    lease: Seconds
    # The name that `bbq leases` shows.
    consumer_name: str


class SubscribeOptions(ConsumerOptions, total=False):
    """How to subscribe."""

    # Whether leases are extended until their messages are settled; they are, unless this is False.
    auto_extend: bool
    # How many messages are worked on at once: if this process dies, only so many attempts count. The default is 1.
    # With 0 all attempts count, and the server sends several messages of one order ahead.
    concurrency: int


def check_options(options: Iterable[str], known: Iterable[str]) -> None:
    """Rejects unknown keyword arguments, which `**options` would accept silently."""
    for name in options:
        if name not in known:
            raise TypeError(f"unknown option {name!r}; the options are {', '.join(known)}")


class AsyncSubscription:
    """Deliveries as an async iterator, which goes on until it is closed or an error ends it; made by `AsyncClient.subscribe`.

    When the connection is lost or the server restarts it opens its stream again, and keeps the messages that are worked on. Any other error
    is raised to whoever iterates. Closing it, also by leaving `async with`, gives back what was not handed out; what was stays leased until
    it is settled, or the client is closed.
    """

    def __init__(self, client: AsyncClient, queue: str, options: SubscribeOptions) -> None:
        check_options(options, SubscribeOptions.__annotations__)
        self._client, self._queue = client, queue
        self._loop = asyncio.get_running_loop()
        lease = options.get("lease")
        self._request = proto.SubscribeRequest(
            queue=queue,
            max_in_flight=options.get("max_in_flight", 0),
            max_in_flight_bytes=options.get("max_in_flight_bytes", 0),
            lease_duration=duration(lease),
            consumer_name=options.get("consumer_name") or client._consumer_name,
            concurrency=options.get("concurrency", 1),
            session=secrets.token_hex(16),
        )
        # All that is not settled, by sequence; the first of them are the oldest.
        self._held: dict[int, AsyncDelivery] = {}
        self._ready: deque[AsyncDelivery] = deque()
        # Credit bounds what is leased; what is gone once it was sent has to wait where it comes from.
        self._ready_max = options.get("max_in_flight", 0) or IN_FLIGHT_DEFAULT
        self._room = asyncio.Event()
        self._waiting: deque[asyncio.Future[None]] = deque()
        self._leases = Leases(client, queue, self._held, seconds(lease or 0), self._lose_unextended)
        self._extends = options.get("auto_extend", True)
        # The settlements that hold back what is ready.
        self._pauses = 0
        self._busy_until = 0.0
        self._error: BaseException | None = None
        self._closed = False
        # Whether nothing comes any more: the stream ends with the last message that is worked on.
        self._stopped = False
        self._stands = asyncio.Event()
        self._reader = self._read_anew()

    def __aiter__(self) -> AsyncIterator[AsyncDelivery]:
        return self

    async def __anext__(self) -> AsyncDelivery:
        if self._ready and self._loop.time() > self._busy_until:
            for _ in range(TURNS):
                await asyncio.sleep(0)
            self._busy_until = self._loop.time() + BUSY_MAX
        delivery = await self._take_next()
        if delivery is None:
            raise StopAsyncIteration
        _tracing.handed_over(delivery)
        return delivery

    async def _take_next(self) -> AsyncDelivery | None:
        """The next delivery; none once the subscription is closed."""
        while not self._closed:
            if delivery := self._next():
                return delivery
            if self._error is not None:
                raise self._error
            waiter: asyncio.Future[None] = self._loop.create_future()
            self._waiting.append(waiter)
            try:
                await waiter
            except asyncio.CancelledError:
                # Somebody else takes what this one was woken for.
                self._wake(1)
                raise
        return None

    def _next(self) -> AsyncDelivery | None:
        now = self._loop.time()
        while self._ready and not self._pauses and (self._stands.is_set() or not self._ready[0].receipt):
            delivery = self._ready.popleft()
            if len(self._ready) <= self._ready_max:
                self._room.set()
            # Without a concurrency, the server sends several messages of one order ahead. Only it knows which go back with this one.
            has_run_out = self._request.concurrency > 0 and delivery._until <= now
            if delivery.receipt and (delivery.is_lost or has_run_out):
                self._drop(delivery)
                continue
            return delivery
        return None

    def _pause(self, settlement: asyncio.Future[None]) -> None:
        """If the next message crashed the process first, the attempt would count for a message that is done, again and again."""
        self._pauses += 1
        settlement.add_done_callback(self._resume)

    def _resume(self, _: asyncio.Future[None]) -> None:
        self._pauses -= 1
        self._wake(len(self._ready))

    def _wake(self, count: int) -> None:
        while count > 0 and self._waiting:
            waiter = self._waiting.popleft()
            if not waiter.done():
                waiter.set_result(None)
                count -= 1

    async def close(self) -> None:
        """Hands out no more, waits until the settlements on their way are answered, and gives back what nobody began."""
        await self._stop()
        if not self._held:
            await self._end()

    async def _stop(self) -> None:
        """Gives back what was not handed out, and what is on its way here."""
        if self._closed:
            return
        self._closed, was_busy = True, bool(self._held)
        for delivery in self._ready:
            self._held.pop(delivery.sequence, None)
        self._ready.clear()
        self._wake(len(self._waiting))
        self._room.set()
        await self._client._settled(self._queue)
        if was_busy and self._error is None:
            await self._take_over()
        self._stopped = True

    async def _take_over(self) -> None:
        """Goes on with a stream that keeps what is worked on, and gets nothing new. The server gives back all else, and counts no attempt."""
        old, self._stands = self._reader, asyncio.Event()
        self._reader = self._read_anew()
        standing = asyncio.create_task(self._stands.wait())
        await asyncio.wait({standing, self._reader}, timeout=CLOSING, return_when=asyncio.FIRST_COMPLETED)
        standing.cancel()
        old.cancel()
        await asyncio.wait({old})

    async def _end(self) -> None:
        """Ends the stream, and with it all leases."""
        await self._stop()
        self._client._subscriptions.discard(self)
        self._leases.stop()
        self._reader.cancel()
        await asyncio.wait({self._reader})

    async def __aenter__(self) -> AsyncSubscription:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    def _read_anew(self) -> asyncio.Task[None]:
        reader = asyncio.create_task(self._read(self._stands))
        reader.add_done_callback(self._reader_ended)
        return reader

    def _reader_ended(self, reader: asyncio.Task[None]) -> None:
        """One that fails by a mistake of ours fails the subscription, instead of nobody noticing."""
        if not reader.cancelled() and (error := reader.exception()) is not None:
            self._fail(error)

    async def _read(self, stands: asyncio.Event) -> None:
        backoff, loop = Backoff(), self._loop
        failures, warn_at = 0, 0.0
        while stands is self._stands:
            opened = loop.time()
            try:
                await self._read_one(stands)
                error: BbqError = Unavailable("the server ended the subscription")
            except BbqError as ended:
                error = ended
            stands.clear()
            if self._closed and not self._held:
                self._client._subscriptions.discard(self)
                return
            if not (isinstance(error, Unavailable) or error.retry_after is not None):
                if stands is self._stands:
                    self._fail(error)
                return
            if loop.time() - opened >= STEADY:
                backoff, failures, warn_at = Backoff(), 0, 0.0
            failures += 1
            level = logging.INFO
            # A single failure is normal: the server drains connections.
            if failures > 1 and loop.time() >= warn_at:
                level, warn_at = logging.WARNING, loop.time() + WARN_EVERY
            delay = backoff.delay(error)
            _log.log(level, "%s: subscription lost, opening it again in %.1f s: %s", self._queue, delay, error)
            await self._client._calls.wire.pause(delay)

    async def _read_one(self, stands: asyncio.Event) -> None:
        request = proto.SubscribeRequest()
        request.CopyFrom(self._request)
        request.receipts.extend(delivery.receipt for delivery in self._held.values())
        request.closing = self._closed
        stream = await self._client._calls.open(request)
        try:
            self._stand(stands)
            async for response in stream:
                if response.lost:
                    self._lose_all({failure.receipt for failure in response.lost})
                if response.deliveries and not self._closed:
                    self._take(response.deliveries)
                while len(self._ready) > self._ready_max:
                    self._room.clear()
                    await self._room.wait()
        finally:
            await stream.aclose()

    def _stand(self, stands: asyncio.Event) -> None:
        """There is a stream, and with it the leases of all that was kept begin anew."""
        until = self._loop.time() + self._leases.length
        for delivery in self._held.values():
            delivery._until = until
        stands.set()
        self._wake(len(self._ready))

    def _take(self, deliveries: Iterable[proto.Delivery]) -> None:
        now, leases, held = self._loop.time(), self._leases, self._held
        count = 0
        for wire in deliveries:
            delivery = AsyncDelivery(self._queue, wire, self._client, self._drop)
            if wire.receipt:
                remaining = seconds(wire.lease_remaining)
                leases.length = max(leases.length, remaining)
                delivery._until = now + remaining
                if before := held.pop(wire.sequence, None):
                    # It comes again, so the server has taken it back from whoever works on it here.
                    before._lose()
                held[wire.sequence] = delivery
                delivery._pause = self._pause
            self._ready.append(delivery)
            count += 1
        if self._extends:
            leases.keep()
        self._wake(count)

    def _lose_unextended(self, receipts: set[str]) -> None:
        if not self._request.concurrency:
            # Only the stream tells which later messages go back with these. Skipping one before that would let them overtake it.
            receipts -= {delivery.receipt for delivery in self._ready}
        self._lose_all(receipts)

    def _lose_all(self, receipts: set[str]) -> None:
        for delivery in [delivery for delivery in self._held.values() if delivery.receipt in receipts]:
            self._lose(delivery)

    def _lose(self, delivery: AsyncDelivery) -> None:
        self._drop(delivery)
        delivery._lose()

    def _drop(self, delivery: AsyncDelivery) -> None:
        """Holds a delivery no longer."""
        if self._held.get(delivery.sequence) is delivery:
            del self._held[delivery.sequence]
        if self._stopped and not self._held:
            # The last that was worked on: nothing needs the stream any more.
            self._client._subscriptions.discard(self)
            self._leases.stop()
            self._reader.cancel()

    def _fail(self, error: BaseException) -> None:
        self._error = error
        self._wake(len(self._waiting))
