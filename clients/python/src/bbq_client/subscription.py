"""Subscriptions: a stream of deliveries that survives reconnects, and the extension of their leases.

Invariants:
- A delivery that the server has reported as lost is never yielded.
- No message overtakes an earlier one of the same order.
- No leased delivery is yielded while the stream is down, because another consumer may have it by now.
- At most `max_in_flight` deliveries are buffered, plus those of one response.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable
from types import TracebackType
from typing import TypedDict

from . import _tracing, proto
from ._rpc import Backoff
from ._stub import QueueStub
from .delivery import AsyncDelivery
from .errors import BbqError, Unavailable
from .message import Seconds, duration, seconds

_log = logging.getLogger("bbq_client")
# A stream that lasted this many seconds resets the backoff.
BACKOFF_RESET_AFTER = 10.0
# Seconds between warnings while a subscription keeps failing.
WARN_EVERY = 60.0
# The server's default for a `max_in_flight` of 0.
IN_FLIGHT_DEFAULT = 100
# Seconds that `close` waits for the server to requeue the buffered messages.
CLOSE_TIMEOUT = 2.0
# A loop that always finds a message buffered never suspends. After this many seconds it yields, so that
# acks and pings are sent.
BUSY_MAX = 0.005
# The number of loop iterations that an ack needs to be sent.
YIELD_ITERATIONS = 3
# The shortest lease that the server grants, in seconds.
LEASE_MIN = 1.0


class ConsumerOptions(TypedDict, total=False):
    """Options of `work` and `subscribe`."""

    # The maximum number of unsettled messages. Default: 100, or 1.25 times `concurrency` in `work`.
    max_in_flight: int
    # The maximum size of the unsettled messages. Default: 16 MiB.
    max_in_flight_bytes: int
    # The lease duration. Default: the queue's setting.
    lease: Seconds
    # The name that `bbq leases` shows.
    consumer_name: str


class SubscribeOptions(ConsumerOptions, total=False):
    """Options of `subscribe`."""

    # Whether leases are extended until their messages are settled. Default: True.
    auto_extend: bool
    # How many messages the application works on at once. If it dies, only that many attempts count.
    # Default: 1. With 0 all attempts count, and the server sends several messages of one order ahead.
    concurrency: int


def check_options(options: Iterable[str], known: Iterable[str]) -> None:
    """Rejects unknown keyword arguments, which `**options` would accept silently."""
    for name in options:
        if name not in known:
            raise TypeError(f"unknown option {name!r}; the options are {', '.join(known)}")


class LeaseExtender:
    """Extends a subscription's leases when half their time has passed, by the monotonic clock.

    `lose` is called with the receipts that the server refuses to extend.
    """

    def __init__(
        self,
        stub: QueueStub,
        queue: str,
        held: dict[int, AsyncDelivery],
        length: float,
        lose: Callable[[set[str]], None],
    ) -> None:
        self._stub, self._queue, self._held, self._lose = stub, queue, held, lose
        # The duration that was requested, or the longest that was delivered, in seconds.
        self.length = max(length, LEASE_MIN)
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Starts the background task, which runs until no lease is held."""
        if self._task is None and self._held:
            self._task = asyncio.create_task(self._run())

    def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()
            self._task = None

    async def _run(self) -> None:
        loop = asyncio.get_running_loop()
        while self._held:
            # Checking 8 times per lease leaves room to retry a failed extension.
            await asyncio.sleep(self.length / 8)
            half = loop.time() + self.length / 2
            if due := [delivery for delivery in self._held.values() if delivery._expires_at < half]:
                await self._extend(due)
        self._task = None

    async def _extend(self, due: list[AsyncDelivery]) -> None:
        now, length = asyncio.get_running_loop().time(), self.length
        try:
            # A response that arrives after the leases have expired is useless.
            stub = self._stub.with_deadline(length / 4)
            failed = await stub.extend(self._queue, [delivery.receipt for delivery in due], length)
        except BbqError:
            # The next check retries them.
            return
        lost = {failure.receipt for failure in failed}
        for delivery in due:
            if delivery.receipt not in lost:
                # A safe estimate: the server starts counting later than `now`.
                delivery._expires_at = now + length
        if lost:
            self._lose(lost)


class AsyncSubscription:
    """An async iterator over a queue's deliveries. Create it with `AsyncClient.subscribe`.

    After a lost connection or a server restart it reopens its stream and keeps its leases. Any other error
    is raised by the iterator. Closing it, also by leaving `async with`, requeues the buffered messages.
    Messages that were already yielded stay leased until they are settled or the client is closed.
    """

    def __init__(
        self,
        stub: QueueStub,
        queue: str,
        options: SubscribeOptions,
        on_end: Callable[[AsyncSubscription], object],
    ) -> None:
        """`on_end` is called, possibly more than once, when the stream is no longer needed."""
        check_options(options, SubscribeOptions.__annotations__)
        self._stub, self._queue, self._on_end = stub, queue, on_end
        self._loop = asyncio.get_running_loop()
        lease = options.get("lease")
        self._request = proto.SubscribeRequest(
            queue=queue,
            max_in_flight=options.get("max_in_flight", 0),
            max_in_flight_bytes=options.get("max_in_flight_bytes", 0),
            lease_duration=duration(lease),
            consumer_name=options.get("consumer_name", ""),
            concurrency=options.get("concurrency", 1),
            session=secrets.token_hex(16),
        )
        # All unsettled deliveries by sequence number, in order of arrival.
        self._held: dict[int, AsyncDelivery] = {}
        self._ready: deque[AsyncDelivery] = deque()
        # Credit bounds leased messages only. At-most-once messages need backpressure on the stream instead.
        self._ready_max = options.get("max_in_flight", 0) or IN_FLIGHT_DEFAULT
        self._buffer_has_space = asyncio.Event()
        self._waiters: deque[asyncio.Future[None]] = deque()
        self._extender = LeaseExtender(stub, queue, self._held, seconds(lease or 0), self._on_extend_rejected)
        self._auto_extend = options.get("auto_extend", True)
        # The number of pending settlements that block further deliveries; see `_pause`.
        self._pauses = 0
        self._busy_until = 0.0
        self._error: BaseException | None = None
        self._closed = False
        # Set once closing has finished. The stream then ends when the last held delivery is settled.
        self._stopped = False
        # Set while the stream is open. Each reader task has its own event.
        self._stream_open = asyncio.Event()
        self._reader = self._start_reader()

    def __aiter__(self) -> AsyncIterator[AsyncDelivery]:
        return self

    async def __anext__(self) -> AsyncDelivery:
        if self._ready and self._loop.time() > self._busy_until:
            for _ in range(YIELD_ITERATIONS):
                await asyncio.sleep(0)
            self._busy_until = self._loop.time() + BUSY_MAX
        delivery = await self._take_next()
        if delivery is None:
            raise StopAsyncIteration
        _tracing.record_receive(delivery)
        return delivery

    async def _take_next(self) -> AsyncDelivery | None:
        """Waits for the next delivery. Returns None once the subscription is closed."""
        while not self._closed:
            if delivery := self._pop_ready():
                return delivery
            if self._error is not None:
                raise self._error
            waiter: asyncio.Future[None] = self._loop.create_future()
            self._waiters.append(waiter)
            try:
                await waiter
            except asyncio.CancelledError:
                # Pass the wakeup on to another waiter.
                self._wake(1)
                raise
        return None

    def _pop_ready(self) -> AsyncDelivery | None:
        now = self._loop.time()
        while self._ready and not self._pauses and (self._stream_open.is_set() or not self._ready[0].receipt):
            delivery = self._ready.popleft()
            if len(self._ready) <= self._ready_max:
                self._buffer_has_space.set()
            # With a concurrency of 0, skipping an expired message would let a later one of its order
            # overtake it. Only the server knows which messages are requeued with it.
            expired = self._request.concurrency > 0 and delivery._expires_at <= now
            if delivery.receipt and (delivery.is_lost or expired):
                self._drop(delivery)
                continue
            return delivery
        return None

    def _pause(self, settlement: asyncio.Future[None]) -> None:
        """Yields nothing until the settlement of a redelivery or last attempt completes.

        If the next message crashed the process first, the finished message would use up attempts too.
        """
        self._pauses += 1
        settlement.add_done_callback(self._resume)

    def _resume(self, _: asyncio.Future[None]) -> None:
        self._pauses -= 1
        self._wake(len(self._ready))

    def _wake(self, count: int) -> None:
        while count > 0 and self._waiters:
            waiter = self._waiters.popleft()
            if not waiter.done():
                waiter.set_result(None)
                count -= 1

    async def close(self) -> None:
        """Stops yielding, waits briefly for pending settlements, and requeues the buffered messages."""
        await self._stop()
        if not self._held:
            await self._end()

    async def _stop(self) -> None:
        """Requeues the messages that are buffered or still in transit."""
        if self._closed:
            return
        self._closed, had_leases = True, bool(self._held)
        for delivery in self._ready:
            self._held.pop(delivery.sequence, None)
        self._ready.clear()
        self._wake(len(self._waiters))
        self._buffer_has_space.set()
        await self._flush_settlements()
        if had_leases and self._error is None:
            await self._replace_stream()
        self._stopped = True

    async def _flush_settlements(self) -> None:
        await self._stub.flush_settlements(self._queue)

    async def _replace_stream(self) -> None:
        """Replaces the stream with a closing one, which keeps only the leases that the application holds.

        The server requeues all others without counting an attempt.
        """
        old, self._stream_open = self._reader, asyncio.Event()
        self._reader = self._start_reader()
        opening = asyncio.create_task(self._stream_open.wait())
        await asyncio.wait(
            {opening, self._reader}, timeout=CLOSE_TIMEOUT, return_when=asyncio.FIRST_COMPLETED
        )
        opening.cancel()
        old.cancel()
        await asyncio.wait({old})

    async def _end(self) -> None:
        """Cancels the stream, which releases all its leases."""
        await self._stop()
        self._on_end(self)
        self._extender.stop()
        self._reader.cancel()
        await asyncio.wait({self._reader})

    async def __aenter__(self) -> AsyncSubscription:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    def _start_reader(self) -> asyncio.Task[None]:
        reader = asyncio.create_task(self._read(self._stream_open))
        reader.add_done_callback(self._reader_ended)
        return reader

    def _reader_ended(self, reader: asyncio.Task[None]) -> None:
        """Fails the subscription if a bug ended the reader, which would otherwise go unnoticed."""
        if not reader.cancelled() and (error := reader.exception()) is not None:
            self._fail(error)

    async def _read(self, stream_open: asyncio.Event) -> None:
        backoff, loop = Backoff(), self._loop
        failures, warn_at = 0, 0.0
        while stream_open is self._stream_open:
            opened = loop.time()
            try:
                await self._read_stream(stream_open)
                error: BbqError = Unavailable("the server ended the subscription")
            except BbqError as ended:
                error = ended
            stream_open.clear()
            if self._closed and not self._held:
                self._on_end(self)
                return
            if not (isinstance(error, Unavailable) or error.retry_after is not None):
                if stream_open is self._stream_open:
                    self._fail(error)
                return
            if loop.time() - opened >= BACKOFF_RESET_AFTER:
                backoff, failures, warn_at = Backoff(), 0, 0.0
            failures += 1
            level = logging.INFO
            # A single failure is normal, because the server drains connections.
            if failures > 1 and loop.time() >= warn_at:
                level, warn_at = logging.WARNING, loop.time() + WARN_EVERY
            delay = backoff.delay(error)
            _log.log(level, "%s: subscription lost, reopening it in %.1f s: %s", self._queue, delay, error)
            await self._stub.rpc.channel.sleep(delay)

    async def _read_stream(self, stream_open: asyncio.Event) -> None:
        request = proto.SubscribeRequest()
        request.CopyFrom(self._request)
        request.receipts.extend(delivery.receipt for delivery in self._held.values())
        request.closing = self._closed
        stream = await self._stub.rpc.open(request)
        try:
            self._on_open(stream_open)
            async for response in stream:
                if response.lost:
                    self._lose_all({failure.receipt for failure in response.lost})
                if response.deliveries and not self._closed:
                    self._buffer(response.deliveries)
                while len(self._ready) > self._ready_max:
                    self._buffer_has_space.clear()
                    await self._buffer_has_space.wait()
        finally:
            await stream.aclose()

    def _on_open(self, stream_open: asyncio.Event) -> None:
        """Marks the stream as open. The server has renewed the leases that the request listed."""
        until = self._loop.time() + self._extender.length
        for delivery in self._held.values():
            delivery._expires_at = until
        stream_open.set()
        self._wake(len(self._ready))

    def _buffer(self, deliveries: Iterable[proto.Delivery]) -> None:
        now, extender, held = self._loop.time(), self._extender, self._held
        count = 0
        for wire in deliveries:
            delivery = AsyncDelivery(self._queue, wire, self._stub, self._drop)
            if wire.receipt:
                remaining = seconds(wire.lease_remaining)
                extender.length = max(extender.length, remaining)
                delivery._expires_at = now + remaining
                if before := held.pop(wire.sequence, None):
                    # A redelivery means that the earlier delivery has lost its lease.
                    before._mark_lost()
                held[wire.sequence] = delivery
                delivery._pause = self._pause
            self._ready.append(delivery)
            count += 1
        if self._auto_extend:
            extender.start()
        self._wake(count)

    def _on_extend_rejected(self, receipts: set[str]) -> None:
        if not self._request.concurrency:
            # Wait for the stream to report buffered messages as lost, or later ones could overtake them.
            receipts -= {delivery.receipt for delivery in self._ready}
        self._lose_all(receipts)

    def _lose_all(self, receipts: set[str]) -> None:
        for delivery in [delivery for delivery in self._held.values() if delivery.receipt in receipts]:
            self._lose(delivery)

    def _lose(self, delivery: AsyncDelivery) -> None:
        self._drop(delivery)
        delivery._mark_lost()

    def _drop(self, delivery: AsyncDelivery) -> None:
        """Stops tracking a delivery."""
        if self._held.get(delivery.sequence) is delivery:
            del self._held[delivery.sequence]
        if self._stopped and not self._held:
            # That was the last held delivery, so the stream can end.
            self._on_end(self)
            self._extender.stop()
            self._reader.cancel()

    def _fail(self, error: BaseException) -> None:
        self._error = error
        self._wake(len(self._waiters))
