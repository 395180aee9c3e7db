"""Deliveries: received messages that can be acked, nacked or extended.

`AsyncDelivery` holds the state, and `Delivery` wraps it for blocking code.

Invariant: a delivery is settled once. Later acks and nacks report the outcome of the first.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Protocol, TypeVar

from . import _log, _tracing, proto
from ._stub import QueueStub
from ._threads import Bridge, inherited_error
from .errors import BbqError, Closed, FailedPrecondition, LoopStopped, ReceiptError
from .message import Message, Nack, Received, Seconds, routes, seconds, to_wire

Result = TypeVar("Result")

# The range to which the server clamps a lease, in seconds.
LEASE_MIN, LEASE_MAX = 1.0, 12 * 3600.0


class LeaseHolder(Protocol):
    """The subscription's record of its leases."""

    # Seconds for which a settlement that nobody waits for may wait for others.
    linger: float

    def renew(self, delivery: AsyncDelivery, sent_at: float, length: float) -> None: ...

    def release(self, delivery: AsyncDelivery) -> None: ...


class AsyncDelivery(Received):
    """A message that is leased to this consumer until it is settled or the lease expires.

    A subscription extends the lease until the delivery is settled, unless `auto_extend` is False.
    `is_lost` turns True when work on the message should stop, because another consumer may get it.
    """

    def __init__(self, queue: str, wire: proto.Delivery, stub: QueueStub, holder: LeaseHolder | None) -> None:
        super().__init__(queue, wire)
        self._stub, self._holder = stub, holder
        self._settlement: asyncio.Future[None] | None = None
        self._nack: Nack | None = None
        # When it arrived and when its lease expires, by the loop's clock.
        self._arrived_at = self._expires_at = 0.0
        # Whether it arrived late, and no Extend has confirmed its lease yet.
        self._is_stale = False
        self._is_started = self.is_lost = False
        # Whether its worker is done with it.
        self._is_abandoned = False
        # Cancels the handler that is working on this delivery, and takes the reason.
        self._on_cancel: Callable[[str], None] | None = None

    @property
    def is_settled(self) -> bool:
        """Whether an ack or nack has been started on this object."""
        return self._settlement is not None

    async def ack(self) -> None:
        """Removes the message from the queue. Raises ReceiptError if it was redelivered or dead-lettered.

        Only the first settlement counts: a later ack or nack has the same outcome. If it failed with an
        error other than ReceiptError, calling the same method with the same arguments retries it.
        """
        await self._settle(None)

    def ack_later(self) -> None:
        """Acks without waiting for the server, so that the acks of a loop share calls. Several times faster.

        A failure is logged, and the message may be redelivered. Closing the subscription or the client, and a
        normal exit, wait a few seconds for pending acks.
        """
        self._settle_later(None)

    async def nack(self, *, delay: Seconds | None = None, reason: str = "") -> None:
        """Requeues the message after `delay` seconds, by default the queue's backoff. See `ack`."""
        await self._settle(Nack(delay, reason=reason))

    async def snooze(self, delay: Seconds) -> None:
        """Requeues the message after `delay` seconds, without counting the attempt. See `ack`."""
        await self._settle(Nack(delay, snooze=True))

    async def dead_letter(self, reason: str = "") -> None:
        """Dead-letters the message immediately, without further attempts. See `ack`."""
        await self._settle(Nack(dead_letter=True, reason=reason))

    async def extend(self, lease: Seconds) -> None:
        """Extends the lease to `lease` seconds from now. Raises ReceiptError if it is lost."""
        self._check_process()
        if self.receipt:
            now = asyncio.get_running_loop().time()
            for failed in await self._stub.extend(self.queue, [self.receipt], lease):
                raise failed
            if self._holder is not None:
                self._holder.renew(self, now, min(max(seconds(lease), LEASE_MIN), LEASE_MAX))

    async def ack_and_publish(self, queue: str, *messages: Message | bytes | str) -> None:
        """Atomically acks this message and publishes to `queue`. On failure the delivery stays unsettled."""
        await self._transact(proto.PublishRequest(queue=queue, messages=map(to_wire, messages)))

    async def ack_and_publish_to_topic(
        self, topic: str, routing_key: str, *messages: Message | bytes | str
    ) -> list[dict[str, int]]:
        """Like `ack_and_publish`. Returns, per message, its sequence number in each queue that got it."""
        publish = proto.PublishRequest(topic=topic, routing_key=routing_key, messages=map(to_wire, messages))
        return routes(await self._transact(publish))

    def _check_process(self) -> None:
        if self._stub.process.is_inherited:
            raise inherited_error()

    async def _transact(self, publish: proto.PublishRequest) -> Sequence[proto.PublishResult]:
        self._check_process()
        if self._settlement is not None:
            raise FailedPrecondition("the message is already settled; nothing was stored")
        settlement = self._settlement = asyncio.get_running_loop().create_future()
        ack = _tracing.settle("ack", self)
        try:
            with _tracing.send(publish.queue or publish.topic, publish.messages, batch=True):
                results = await self._stub.ack_and_publish(self.queue, self.receipt, publish)
        except BaseException as error:
            ack.end(error)
            self._settlement = None
            if self._is_abandoned:
                self._abandon()
            raise
        ack.end()
        settlement.set_result(None)
        self._on_settled(settlement)
        return results

    async def _settle(self, nack: Nack | None) -> None:
        if self.receipt:
            await self._stub.wait_for_settlement(self._start_settlement(nack, self._on_settled))

    def _settle_later(self, nack: Nack | None) -> None:
        if self._settlement is None and self.receipt:
            self._start_settlement(nack, self._on_settled_later, self._holder.linger if self._holder else 0)

    def _on_settled_later(self, settlement: asyncio.Future[None]) -> None:
        self._on_settled(settlement)
        # After LoopStopped, the settlement is sent again when the client ends.
        if (error := settlement.exception()) and not isinstance(error, LoopStopped):
            _log_unsettled(self, error)

    def _start_settlement(
        self, nack: Nack | None, on_done: Callable[[asyncio.Future[None]], None], linger: float = 0
    ) -> asyncio.Future[None]:
        self._check_process()
        settlement = self._settlement
        if settlement is None or (nack == self._nack and _may_retry(settlement)):
            self._nack = nack
            span = _tracing.settle("ack" if nack is None else "nack", self)
            settlement = self._stub.settle(self.queue, self.receipt, nack, span.context, linger)
            self._settlement = settlement
            span.end_with(settlement)
            # The subscription keeps extending the lease until the settlement completes.
            settlement.add_done_callback(on_done)
        return settlement

    def _on_settled(self, settlement: asyncio.Future[None]) -> None:
        if self._holder is not None:
            self._holder.release(self)

    def _abandon(self) -> None:
        """Gives up the lease, as soon as no settlement needs it."""
        self._is_abandoned = True
        if self._settlement is None and self._holder is not None:
            self._holder.release(self)

    @property
    def _is_settling(self) -> bool:
        return self._settlement is not None and not self._settlement.done()

    def _lose(self, why: str) -> None:
        # A settlement ends the lease itself, and reports its own failure.
        if self._settlement is None:
            self._cancel(why)

    def _cancel(self, why: str) -> None:
        was_lost, self.is_lost = self.is_lost, True
        if self._on_cancel is not None and not was_lost:
            self._on_cancel(why)


def _log_unsettled(delivery: Received, error: BaseException) -> None:
    _log.warning(
        "%s: cannot settle message %d, so it may be redelivered: %s", delivery.queue, delivery.sequence, error
    )


def _may_retry(settlement: asyncio.Future[None]) -> bool:
    """Whether the settlement failed for a reason other than a rejected receipt."""
    if not settlement.done() or settlement.cancelled():
        return settlement.done()
    error = settlement.exception()
    return isinstance(error, BbqError) and not isinstance(error, ReceiptError)


class Delivery(Received):
    """The blocking counterpart of `AsyncDelivery`, for threaded handlers and the blocking client."""

    __slots__ = ("_bridge", "_delivery", "_is_acked")

    def __init__(self, delivery: AsyncDelivery, bridge: Bridge) -> None:
        self._wire, self.body, self.queue = delivery._wire, delivery.body, delivery.queue
        self._delivery, self._bridge = delivery, bridge
        # Covers the gap until the event loop runs the scheduled `ack_later`.
        self._is_acked = False

    @property
    def is_settled(self) -> bool:
        """Whether an ack or nack has been started on this object."""
        return self._is_acked or self._delivery.is_settled

    @property
    def is_lost(self) -> bool:
        """Whether the handler is cancelled. Returning or raising then settles nothing."""
        return self._delivery.is_lost

    def _run(self, call: Coroutine[Any, Any, Result]) -> Result:
        return self._bridge.run(call)

    def ack(self) -> None:
        """See `AsyncDelivery.ack`."""
        return self._run(self._delivery.ack())

    def ack_later(self) -> None:
        """See `AsyncDelivery.ack_later`."""
        try:
            self._bridge.call_soon(self._delivery.ack_later)
            self._is_acked = bool(self.receipt)
        except Closed as error:
            _log_unsettled(self, error)

    def nack(self, *, delay: Seconds | None = None, reason: str = "") -> None:
        """See `AsyncDelivery.nack`."""
        return self._run(self._delivery.nack(delay=delay, reason=reason))

    def snooze(self, delay: Seconds) -> None:
        """See `AsyncDelivery.snooze`."""
        return self._run(self._delivery.snooze(delay))

    def dead_letter(self, reason: str = "") -> None:
        """See `AsyncDelivery.dead_letter`."""
        return self._run(self._delivery.dead_letter(reason))

    def extend(self, lease: Seconds) -> None:
        """See `AsyncDelivery.extend`."""
        return self._run(self._delivery.extend(lease))

    def ack_and_publish(self, queue: str, *messages: Message | bytes | str) -> None:
        """See `AsyncDelivery.ack_and_publish`."""
        return self._run(self._delivery.ack_and_publish(queue, *messages))

    def ack_and_publish_to_topic(
        self, topic: str, routing_key: str, *messages: Message | bytes | str
    ) -> list[dict[str, int]]:
        """See `AsyncDelivery.ack_and_publish_to_topic`."""
        return self._run(self._delivery.ack_and_publish_to_topic(topic, routing_key, *messages))
