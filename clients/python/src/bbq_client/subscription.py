"""Subscriptions: a stream of deliveries that survives reconnects, and the extension of their leases.

Invariants:
- The subscription's session owns the leases. Only closing gives them up, never a lost connection.
- The session is not ended while one of its settlements is pending, even if `close` has stopped waiting.
  Otherwise the server could redeliver the message before the settlement arrives.
- Deliveries are yielded in order, and never one whose lease is lost or in doubt.
- At most `max_in_flight` deliveries are buffered, plus those of one response, plus a worker's prefetch.
- A worker that prefetches returns leased messages that wait too long for a handler, and never starts them.
- An at-most-once message that has arrived is yielded, or counted in a warning. It cannot be returned.
"""

from __future__ import annotations

import asyncio
import math
import secrets
import sys
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable
from itertools import islice, takewhile
from typing import TypedDict

from google.protobuf.duration_pb2 import Duration
from google.protobuf.timestamp_pb2 import Timestamp

from . import _log, _process, _tracing, proto
from ._failures import report
from ._rpc import RENEWAL_WARNING, Backoff
from ._stub import ITEMS_MAX, QueueStub
from ._threads import inherited_error
from .delivery import LEASE_MIN, AsyncDelivery
from .errors import BbqError, Closed, ConnectFailed, ReceiptError, Unauthenticated, Unavailable
from .message import Nack, Seconds, duration

# A stream that lasted this many seconds resets the backoff.
BACKOFF_RESET_AFTER = 1.0
# The server waits 3 s for a session whose stream broke. That long, retries are at most 0.25 s apart.
SESSION_WAIT, FAST_RETRY = 3.0, 0.25
# Buffered leases are in doubt once the server has not been heard from for this many seconds.
DOUBT_AFTER = 1.0
# Seconds between warnings while a subscription keeps failing.
WARN_EVERY = 60.0
# The server's default for a `max_in_flight` of 0.
IN_FLIGHT_DEFAULT = 100
# Seconds that `close` waits for pending settlements, unless its caller allows more.
FLUSH_TIMEOUT = 2.0
# Seconds that `close` waits for the server to end the session.
CLOSE_TIMEOUT = 2.0
# A loop that always finds a message buffered never suspends. After this many seconds it yields, so that
# acks and pings are sent.
BUSY_MAX = 0.005
# The number of loop iterations that an ack needs to be sent.
YIELD_ITERATIONS = 3
# The most messages that the server may send to a worker beyond its concurrency, while its jobs are fast.
PREFETCH_MAX = 1_000
# Seconds that a prefetched message may wait for a handler. Then another worker should get it.
RETURN_AFTER = 0.05
# Seconds that a worker's acks wait for others while it has prefetched messages to go on with. A call costs as
# much CPU time as a dozen jobs. The server's prefetch covers about 15 ms.
ACK_LINGER = 0.005

_UNSTARTED = Nack(unstarted=True)


class ConsumerOptions(TypedDict, total=False):
    """Options of `work` and `subscribe`."""

    # The maximum number of unsettled messages. Default: 100. In `work` it is `concurrency`, plus a prefetch
    # of up to 1,000 while jobs are fast; a value that you set is a hard limit.
    max_in_flight: int
    # The maximum size of the unsettled messages. Default: 16 MiB.
    max_in_flight_bytes: int
    # The lease duration. Default: the queue's setting.
    lease: Seconds
    # The name that `bbq leases` and a message's last failure show. Default: PROGRAM@HOST:PID.
    consumer_name: str


class SubscribeOptions(ConsumerOptions, total=False):
    """Options of `subscribe`."""

    # Whether leases are extended until their messages are settled. Default: True.
    auto_extend: bool
    # How many messages the application works on at once. Default: 1. With 0, the server sends several
    # messages of one order ahead.
    concurrency: int


def check_options(options: Iterable[str], known: Iterable[str]) -> None:
    """Rejects unknown keyword arguments, which `**options` would accept silently."""
    for name in options:
        if name not in known:
            raise TypeError(f"unknown option {name!r}; the options are {', '.join(known)}")


def _seconds(value: Duration | Timestamp) -> float:
    """Several times faster than a conversion through `datetime`."""
    return value.seconds + value.nanos / 1e9


class Leases:
    """A subscription's leases. Extends them together, three times per lease, by the monotonic clock.

    `on_answer` is called with the receipts that the server refused, after each Extend that it answered.
    """

    def __init__(
        self, stub: QueueStub, queue: str, auto_extend: bool, on_answer: Callable[[list[ReceiptError]], None]
    ) -> None:
        self._stub, self._queue, self._auto_extend, self._on_answer = stub, queue, auto_extend, on_answer
        self._loop = asyncio.get_running_loop()
        # The unsettled deliveries by receipt, buffered or started.
        self.held: dict[str, AsyncDelivery] = {}
        # The lease duration of the latest delivery, in seconds.
        self.length = LEASE_MIN
        # When the server last answered an Extend or sent a response on the stream.
        self.heard_at = 0.0
        # See `LeaseHolder`.
        self.linger = 0.0
        self._extend_at = math.inf
        self._timer: asyncio.TimerHandle | None = None
        self._calls: set[asyncio.Task[None]] = set()

    def hold(self, delivery: AsyncDelivery) -> None:
        """Tracks the lease of a delivery that has just arrived."""
        wire = delivery._wire
        remaining = _seconds(wire.lease_remaining)
        self.held[wire.receipt] = delivery
        self.length = max(_seconds(wire.lease_duration), LEASE_MIN)
        self.renew(delivery, self.heard_at, remaining)
        # Only the wall clock shows that it waited in a socket buffer. Clock skew merely costs an Extend.
        expires_at = _seconds(wire.lease_expires_at)
        if expires_at and expires_at - time.time() < remaining / 2:
            delivery._is_stale = True
            self.extend_by(self.heard_at)

    def renew(self, delivery: AsyncDelivery, sent_at: float, length: float) -> None:
        """Records that the server reset the lease to `length` seconds, at some time since `sent_at`."""
        delivery._expires_at = min(max(delivery._expires_at, sent_at + length), self._loop.time() + length)
        self.extend_by(sent_at + length / 3)
        self._schedule(delivery._expires_at)

    def release(self, delivery: AsyncDelivery) -> None:
        self.held.pop(delivery.receipt, None)

    def in_progress(self) -> int:
        """Counts the started deliveries that are neither settled nor lost."""
        return sum(each._is_started and not (each.is_settled or each.is_lost) for each in self.held.values())

    def confirm(self, delivery: AsyncDelivery) -> bool:
        """Whether work on a buffered delivery may start. If not, the server is asked about its lease.

        After a silence the lease may have ended unnoticed. Asking also lets acks and a new stream get out
        before the next handler can block the event loop again.
        """
        if delivery._is_stale:
            return False
        now = self._loop.time()
        if now < delivery._expires_at and (now < self.heard_at + DOUBT_AFTER or not self._auto_extend):
            return True
        if self._auto_extend and not self._calls:
            self.extend_by(now)
        return False

    def extend_by(self, at: float) -> None:
        """Makes sure that the next Extend is sent by `at`. Without `auto_extend`, only for stale leases."""
        if at < self._extend_at:
            self._extend_at = at
            self._schedule(at)

    def keep_only_settling(self) -> None:
        """Gives up the leases that no pending settlement needs."""
        for delivery in list(self.held.values()):
            if not delivery._is_settling:
                delivery._lose("the subscription was closed")
                self.release(delivery)

    def clear(self) -> None:
        """Gives up all leases."""
        for delivery in self.held.values():
            delivery._lose("the subscription was closed")
        self.held.clear()
        if self._timer is not None:
            self._timer.cancel()
        for call in self._calls:
            call.cancel()

    def _schedule(self, at: float) -> None:
        if self._timer is None or at < self._timer.when():
            if self._timer is not None:
                self._timer.cancel()
            self._timer = self._loop.call_at(at, self._on_timer)

    def _on_timer(self) -> None:
        """Cancels the work on expired leases, and starts an Extend if one is due, even if another hangs."""
        self._timer, now = None, self._loop.time()
        for delivery in self.held.values():
            if now < delivery._expires_at:
                self._schedule(delivery._expires_at)
            elif delivery._is_started:
                # It stays held: a late Extend still counts, and the handler may not be interruptible.
                delivery._lose("its lease could not be extended in time")
        if self._extend_at <= now:
            self._extend_at = now + self.length / 3 if self.held else math.inf
            self._calls.add(call := asyncio.create_task(self._extend(self.length)))
            call.add_done_callback(self._calls.discard)
        if self._extend_at < math.inf:
            self._schedule(self._extend_at)

    async def _extend(self, length: float) -> None:
        now = self._loop.time()
        # A lease that the application has extended further must not be shortened.
        due = {
            receipt: held
            for receipt, held in self.held.items()
            if held._is_stale or (self._auto_extend and held._expires_at <= now + length)
        }
        try:
            failed = await self._stub.with_deadline(length).extend(self._queue, list(due), length)
        except BbqError:
            return self.extend_by(self._loop.time() + DOUBT_AFTER)
        for delivery in due.values():
            delivery._is_stale = False
            self.renew(delivery, now, length)
        self.heard_at = self._loop.time()
        self._on_answer(failed)


class AsyncSubscription:
    """An async iterator over a queue's deliveries. Create it with `AsyncClient.subscribe`.

    After a lost connection or a server restart it reopens its stream and keeps its leases. Any other error
    is raised by the iterator. End it with `close` or `async with`.
    """

    def __init__(
        self,
        stub: QueueStub,
        queue: str,
        options: SubscribeOptions,
        on_end: Callable[[AsyncSubscription], object],
        max_prefetch: int = 0,
    ) -> None:
        """Only a worker passes a `max_prefetch`. Messages that wait too long are then returned."""
        check_options(options, SubscribeOptions.__annotations__)
        self._stub, self._queue, self._on_end = stub, queue, on_end
        self._loop = asyncio.get_running_loop()
        # Its `closing` is set once the subscription yields no more leased messages.
        self._request = proto.SubscribeRequest(
            queue=queue,
            max_in_flight=options.get("max_in_flight", 0),
            max_prefetch=max_prefetch,
            max_in_flight_bytes=options.get("max_in_flight_bytes", 0),
            lease_duration=duration(options.get("lease")),
            consumer_name=options.get("consumer_name") or _process.consumer_name(),
            concurrency=options.get("concurrency", 1),
            session=secrets.token_hex(16),
        )
        self._leases = Leases(stub, queue, options.get("auto_extend", True), self._on_answer)
        self._ready: deque[AsyncDelivery] = deque()
        # Credit bounds leased messages only. At-most-once messages need backpressure on the stream instead.
        self._ready_max = options.get("max_in_flight", 0) or IN_FLIGHT_DEFAULT
        self._buffer_has_space = asyncio.Event()
        self._waiters: deque[asyncio.Future[None]] = deque()
        self._busy_until = 0.0
        self._return_timer: asyncio.TimerHandle | None = None
        # Whether messages were returned, and the loop has not yet had the iterations to send their nack.
        self._is_returning = False
        self._error: BaseException | None = None
        self._is_open = self._is_unreachable = False
        # Whether an at-most-once message has arrived, and whether not even those are yielded any more.
        self._is_at_most_once = self._is_stopped = False
        # The number of at-most-once messages that will never be yielded.
        self._discarded = 0
        # Set once the server has accepted a closing stream. What is left of the others is then bounded.
        self._flow_stopped = asyncio.Event()
        # Closing starts both tasks. The second waits for the first.
        self._flushing: asyncio.Task[None]
        self._leaving: asyncio.Task[None] | None = None
        # The last one is current. Earlier ones end when the server hands the session to its stream.
        self._readers: list[asyncio.Task[None]] = []
        self._replace_stream()

    def __aiter__(self) -> AsyncIterator[AsyncDelivery]:
        return self

    async def __anext__(self) -> AsyncDelivery:
        if self._stub.process.is_inherited:
            raise inherited_error()
        delivery = await self._take_next()
        if delivery is None:
            raise StopAsyncIteration
        _tracing.record_receive(delivery)
        return delivery

    async def _take_next(self) -> AsyncDelivery | None:
        """Waits for the next delivery. Returns None once the subscription is closed or drained."""
        must_yield = bool(self._ready) and self._loop.time() > self._busy_until
        while not self._is_stopped:
            # Handlers that block the event loop would keep the timer from running.
            self._return_overdue()
            if must_yield or self._is_returning:
                for _ in range(YIELD_ITERATIONS):
                    await asyncio.sleep(0)
                must_yield = self._is_returning = False
                self._busy_until = self._loop.time() + BUSY_MAX
                continue
            if self._ready and (not self._ready[0].receipt or self._leases.confirm(self._ready[0])):
                delivery = self._ready.popleft()
                delivery._is_started = True
                has_prefetched = self._request.max_prefetch and len(self._ready) > self._request.concurrency
                self._leases.linger = ACK_LINGER if has_prefetched else 0
                self._buffer_has_space.set()
                return delivery
            if self._request.closing:
                if not self._readers_before(self._readers[-1]):
                    self._stop_yielding()
                    break
            elif self._error is not None:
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

    def _return_overdue(self) -> None:
        """If the oldest buffered message has waited too long, returns all beyond the concurrency.

        It keeps that many unsettled messages, because the server would send those again at once. So a
        handler that has settled its message and keeps running does not count.
        """
        ready, request = self._ready, self._request
        if not ready or not request.max_prefetch or self._loop.time() < ready[0]._arrived_at + RETURN_AFTER:
            return
        kept = max(request.concurrency - self._leases.in_progress(), 0)
        if len(ready) <= kept or not self._leases.held:
            return
        returned = [delivery for delivery in islice(ready, kept, None) if delivery.receipt]
        if returned:
            self._ready = deque(each for index, each in enumerate(ready) if index < kept or not each.receipt)
            self._is_returning = True
            self._buffer_has_space.set()
            for delivery in returned:
                self._leases.release(delivery)
                nack = self._stub.settle(self._queue, delivery.receipt, _UNSTARTED)
            nack.add_done_callback(self._log_failed_return)

    def _log_failed_return(self, nack: asyncio.Future[None]) -> None:
        if (error := nack.exception()) and not isinstance(error, ReceiptError | Closed):
            line = "%s: cannot return prefetched messages, so they wait until their leases expire: %s"
            _log.warning(line, self._queue, error)

    def _schedule_return(self, at: float) -> None:
        if self._return_timer is None and self._request.max_prefetch:
            self._return_timer = self._loop.call_at(at, self._on_return_timer)

    def _on_return_timer(self) -> None:
        self._return_timer, now = None, self._loop.time()
        self._return_overdue()
        for delivery in self._ready:
            if delivery.receipt:
                # One that was kept is checked again, because a failed `ack_and_publish` unsettles a message.
                due = delivery._arrived_at + RETURN_AFTER
                return self._schedule_return(due if now < due else now + RETURN_AFTER)

    def _wake(self, count: int) -> None:
        while count > 0 and self._waiters:
            waiter = self._waiters.popleft()
            if not waiter.done():
                waiter.set_result(None)
                count -= 1

    async def close(self) -> None:
        """Sends the pending acks and nacks, then returns all other messages without counting an attempt.

        If it is called because of an exception, the unsettled messages that were yielded are nacked instead.
        At-most-once messages cannot be returned: a warning gives the number of those that are discarded.

        It takes at most 4 s. Acks and nacks that are still pending then keep their leases, and are retried
        until the client is closed.
        """
        await self._close(sys.exception())

    async def _close(self, cause: BaseException | None, flush_timeout: float = 0) -> None:
        if self._stub.process.is_inherited:
            return
        if self._leaving is None or self._leaving.cancelled():
            self._stop_yielding()
            # A cancellation or an exit is not the fault of a message.
            if isinstance(cause, Exception):
                nack = Nack(reason=report(cause))
                for delivery in self._leases.held.values():
                    delivery._settle_later(nack)
            self._flushing = asyncio.create_task(self._flush())
            self._leaving = asyncio.create_task(self._leave())
        await asyncio.wait([self._flushing], timeout=max(flush_timeout, FLUSH_TIMEOUT))
        if self._flushing.done():
            return await asyncio.shield(self._leaving)
        self._return_unsettled()
        if not self._is_unreachable:
            await asyncio.wait([self._leaving], timeout=CLOSE_TIMEOUT)

    async def _flush(self) -> None:
        """Waits for the pending settlements, and for those that deliveries start meanwhile."""
        stub, held = self._stub, self._leases.held
        await stub.flush_settlements(self._queue)
        while stub.resume_settlements(self._queue) or any(each._is_settling for each in held.values()):
            await stub.flush_settlements(self._queue)

    def _return_unsettled(self) -> None:
        """Stops the flow of messages, and returns those that no pending settlement needs."""
        # A call such as `AsyncClient.ack` may have any of the receipts.
        if not self._stub.writes.settling(self._queue):
            self._leases.keep_only_settling()
        if not self._readers[-1].done():
            self._replace_stream()

    def _stop_yielding(self) -> None:
        self._is_stopped = True
        self._stop_leasing()
        self._discarded += len(self._ready)
        self._ready.clear()

    def _stop_leasing(self) -> None:
        self._request.closing = True
        if self._return_timer is not None:
            self._return_timer.cancel()
        for delivery in self._ready:
            self._leases.release(delivery)
        self._ready = deque(delivery for delivery in self._ready if not delivery.receipt)
        self._buffer_has_space.set()
        self._wake(len(self._waiters))

    def _drain(self) -> None:
        """Returns the buffered messages and takes no new ones, but keeps the leases of those yielded.

        At-most-once messages are still yielded, until the server has ended the stream that carries them.
        """
        if self._is_at_most_once:
            self._stop_leasing()
        else:
            self._stop_yielding()
        self._replace_stream()

    @property
    def _yields_after_drain(self) -> bool:
        return self._is_at_most_once and not self._is_stopped

    async def _leave(self) -> None:
        """Ends the session, with a closing stream that lists no receipts."""
        await self._flushing
        self._leases.clear()
        if not self._is_unreachable:
            self._replace_stream()
            awaited = self._readers if self._is_at_most_once else self._readers[-1:]
            await asyncio.wait(awaited, timeout=CLOSE_TIMEOUT)
        self._report_discarded()
        for reader in self._readers:
            reader.cancel()
        await asyncio.wait(self._readers)
        self._on_end(self)

    def _report_discarded(self) -> None:
        is_partial = self._is_at_most_once and bool(self._readers_before(self._readers[-1]))
        if self._discarded or is_partial:
            line = "%s: closing discarded %s%d at-most-once messages that were received but not handled"
            _log.warning(line, self._queue, "at least " if is_partial else "", self._discarded)

    async def __aenter__(self) -> AsyncSubscription:
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        await self._close(error)

    def _replace_stream(self) -> None:
        """Starts a new reader. An open stream is left for the server to end: a cancel looks like a crash."""
        if self._readers and not self._is_open:
            self._readers[-1].cancel()
        self._is_open = False
        self._readers = [reader for reader in self._readers if not reader.done()]
        self._readers.append(asyncio.create_task(self._read()))
        self._readers[-1].add_done_callback(lambda _: self._wake(len(self._waiters)))

    def _move(self, reader: object) -> None:
        """Resumes on the client's new connection, unless `reader` has been replaced already."""
        if reader is self._readers[-1] and self._leaving is None:
            self._replace_stream()

    async def _read(self) -> None:
        """Reads and reopens the stream, until the session has ended or another reader has taken over."""
        backoff, loop = Backoff(), self._loop
        broke_at, warn_at = -math.inf, 0.0
        while True:
            opened_at = loop.time()
            try:
                await self._read_stream()
                error: Exception = Unavailable("the server ended the subscription")
                if self._request.closing and not self._leases.held:
                    return
            except Exception as ended:
                error = ended
            if asyncio.current_task() is not self._readers[-1]:
                return
            was_stable = self._is_open and loop.time() - opened_at >= BACKOFF_RESET_AFTER
            self._is_open, self._is_unreachable = False, isinstance(error, ConnectFailed)
            if not isinstance(error, BbqError) or not self._should_reopen(error):
                self._error = error
                return self._wake(len(self._waiters))
            if isinstance(error, Unauthenticated):
                self._stub.rpc.warn(RENEWAL_WARNING, error)
            if was_stable or broke_at < 0:
                # A single failure is normal, because the server drains connections.
                backoff, broke_at, warn_at = Backoff(0), loop.time(), 0.0
            elif loop.time() >= warn_at:
                warn_at = loop.time() + WARN_EVERY
                _log.warning("%s: subscription lost, reopening it: %s", self._queue, error)
            is_awaited = loop.time() < broke_at + SESSION_WAIT
            await self._stub.rpc.channel.sleep(backoff.delay(error, FAST_RETRY if is_awaited else math.inf))

    async def _read_stream(self) -> None:
        # The receipts are listed after connecting, which may take long.
        await self._stub.rpc.channel.connect()
        leases, sent_at, reader = self._leases, self._loop.time(), asyncio.current_task()
        listed = list(leases.held.values())[:ITEMS_MAX]
        request = proto.SubscribeRequest(receipts=[delivery.receipt for delivery in listed])
        request.MergeFrom(self._request)
        stream = await self._stub.rpc.open(request)
        try:
            self._is_open, self._is_unreachable = True, False
            if request.closing:
                self._flow_stopped.set()
            for delivery in listed:
                leases.renew(delivery, sent_at, leases.length)
                # The server has renewed it by the queue's current setting, which may be shorter.
                leases.extend_by(sent_at)
            stream.when_moved(lambda: self._move(reader))
            async for response in stream:
                is_leased = not response.deliveries or bool(response.deliveries[0].receipt)
                if not is_leased and (earlier := self._readers_before(reader)):
                    # At-most-once messages are not sent again, so those of the previous stream come first.
                    await asyncio.wait(earlier)
                leases.heard_at = self._loop.time()
                # The server takes back the leases that a newer stream has not listed.
                takes_leases = not self._request.closing and reader is self._readers[-1]
                for wire in response.deliveries:
                    if takes_leases or not wire.receipt:
                        self._receive(wire)
                self._on_answer(map(ReceiptError.of, response.lost))
                prefetch = self._request.max_prefetch if is_leased else 0
                while len(self._ready) > self._ready_max + prefetch:
                    self._buffer_has_space.clear()
                    await self._buffer_has_space.wait()
                if self._discarded:
                    # Reading on would make the server send more.
                    await self._flow_stopped.wait()
        except BbqError as error:
            # An error with a reason is the server's own, and follows all of its messages.
            if self._is_at_most_once and not error.reason and not request.closing:
                _log.warning("%s: at-most-once messages in transit may be lost: %s", self._queue, error)
            raise
        finally:
            await stream.aclose()

    def _readers_before(self, reader: object) -> list[asyncio.Task[None]]:
        earlier = takewhile(lambda other: other is not reader, self._readers)
        return [other for other in earlier if not other.done()]

    def _receive(self, wire: proto.Delivery) -> None:
        self._is_at_most_once |= not wire.receipt
        if self._is_stopped:
            self._discarded += 1
            return
        delivery = AsyncDelivery(self._queue, wire, self._stub, self._leases)
        delivery._arrived_at = self._leases.heard_at
        if delivery.receipt:
            self._leases.hold(delivery)
            self._schedule_return(delivery._arrived_at + RETURN_AFTER)
        self._ready.append(delivery)

    def _on_answer(self, lost: Iterable[ReceiptError]) -> None:
        """Drops the deliveries whose leases the server reports as lost, and lets the others be yielded."""
        for failure in lost:
            delivery = self._leases.held.pop(failure.receipt, None)
            if delivery and delivery._is_started:
                delivery._lose(f"its lease was lost: {failure.why}")
            elif delivery:
                self._ready.remove(delivery)
                if failure.why in ("EXPIRED", "TIMED_OUT"):
                    # Refunds the attempt, unless another consumer has the message by now.
                    self._stub.settle(self._queue, delivery.receipt, _UNSTARTED)
        self._buffer_has_space.set()
        self._wake(len(self._ready))

    def _should_reopen(self, error: BbqError) -> bool:
        return (
            isinstance(error, Unavailable)
            or error.retry_after is not None
            # It comes from an earlier request of this subscription that reached the server late.
            or error.reason == "SESSION_TAKEN"
            or self._stub.rpc.channel.credentials.may_be_renewed(error)
        )
