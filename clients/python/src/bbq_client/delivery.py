"""Deliveries: messages in this consumer's hands."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from datetime import datetime, timezone
from typing import TYPE_CHECKING, Any

from . import _tracing, proto
from ._threads import run_in
from .errors import BbqError, Closed, FailedPrecondition, ReceiptError
from .message import Message, Seconds, seconds, to_wire

if TYPE_CHECKING:
    from .client import AsyncClient

_log = logging.getLogger("bbq_client")


@dataclass(frozen=True, slots=True)
class Nack:
    """How to give messages back: after `delay` seconds or the queue's backoff, or to the dead-letter queue. `unstarted` is for what
    nobody began to work on: it is ready at once, and the attempt does not count."""

    delay: Seconds | None = None
    dead_letter: bool = False
    reason: str = ""
    unstarted: bool = False


class Received:
    """A message and its place in its queue."""

    __slots__ = ("_wire", "body", "queue")

    def __init__(self, queue: str, wire: proto.Delivery) -> None:
        self._wire = wire
        self.queue = queue
        self.body = wire.message.body

    @property
    def attributes(self) -> dict[str, str]:
        """What goes with the body."""
        return dict(self._wire.message.attributes)

    @property
    def sequence(self) -> int:
        """Its number in its queue."""
        return self._wire.sequence

    @property
    def attempt(self) -> int:
        """Which attempt this is, from 1. Only those count in which work began."""
        return self._wire.attempt

    @property
    def last_attempt(self) -> bool:
        """Whether there is no other one if this fails."""
        return self._wire.last_attempt

    @property
    def receipt(self) -> str:
        """The right to settle this delivery; empty in an at-most-once queue, where it is settled already."""
        return self._wire.receipt

    @property
    def ordering_key(self) -> str:
        """What it keeps its order with, in a queue with order by key."""
        return self._wire.message.ordering_key

    @property
    def priority(self) -> int:
        """0 to 9, higher first."""
        return self._wire.message.priority

    @property
    def deduplication_id(self) -> str:
        """What its publisher gave it, so that it is stored once."""
        return self._wire.message.deduplication_id

    @property
    def published_at(self) -> datetime:
        """By the server's clock."""
        return self._wire.published_at.ToDatetime(timezone.utc)

    @property
    def lease_expires_at(self) -> datetime | None:
        """When the lease ends unless it is extended, by the server's clock; as of the delivery."""
        if not self._wire.HasField("lease_expires_at"):
            return None
        return self._wire.lease_expires_at.ToDatetime(timezone.utc)

    def __repr__(self) -> str:
        return f"<message {self.sequence} of {self.queue}, attempt {self.attempt}: {self.body[:40]!r}>"


class AsyncDelivery(Received):
    """A message, leased to this consumer until it is settled or the lease ends.

    A subscription extends the lease until the delivery is settled, unless that was switched off.
    """

    __slots__ = ("_cancel", "_client", "_pause", "_release", "_settlement", "_until", "_verdict", "is_lost")

    def __init__(
        self, queue: str, wire: proto.Delivery, client: AsyncClient, release: Callable[[AsyncDelivery], None] | None
    ) -> None:
        super().__init__(queue, wire)
        self._client, self._release = client, release
        self._settlement: asyncio.Future[None] | None = None
        self._verdict: Nack | None = None
        # When the lease ends, by the loop's clock.
        self._until = 0.0
        # Whether somebody else has the message, or will have it: what is done with it here counts for nothing.
        self.is_lost = False
        # Has the subscription hand out nothing until a settlement is answered.
        self._pause: Callable[[asyncio.Future[None]], None] | None = None
        # Stops the handler that works on it.
        self._cancel: Callable[[], object] | None = None

    @property
    def is_settled(self) -> bool:
        """Whether it was acked or nacked here."""
        return self._settlement is not None

    async def ack(self) -> None:
        """Settles the message for good. Raises ReceiptError if somebody else holds it by now.

        The first settlement of a delivery counts: any further one, of either kind, has the outcome of the first. The same one
        may be tried again if no answer came.
        """
        await self._settle(None)

    def ack_later(self) -> None:
        """Acks without waiting for the server. The acks of a loop then share calls, which is several times faster.

        A failure is logged, and the message may come again. It also comes again if the process ends before the ack has left.
        Closing the subscription or the client waits for such acks, for a few seconds at most.
        """
        self._settle_later(None)

    async def nack(self, *, delay: Seconds | None = None, reason: str = "") -> None:
        """Gives the message back for another attempt. Raises ReceiptError if the lease has ended. See `ack`."""
        await self._settle(Nack(delay, reason=reason))

    async def dead_letter(self, reason: str = "") -> None:
        """Gives the message up: it goes to the queue's dead letters at once. See `ack`."""
        await self._settle(Nack(dead_letter=True, reason=reason))

    async def extend(self, lease: Seconds) -> None:
        """Moves the end of the lease to so long from now. Raises ReceiptError if the lease has ended."""
        if self.receipt:
            now = asyncio.get_running_loop().time()
            for failed in await self._client.extend(self.queue, [self.receipt], lease):
                raise failed
            self._until = now + seconds(lease)

    async def ack_and_publish(self, queue: str, *messages: Message | bytes | str) -> None:
        """Acks the message and publishes others to a queue, both or neither. If it fails, the message is still in hand."""
        await self._transact(proto.PublishRequest(queue=queue, messages=map(to_wire, messages)))

    async def ack_and_publish_to_topic(self, topic: str, routing_key: str, *messages: Message | bytes | str) -> None:
        """The same to the queues that a topic chooses."""
        publish = proto.PublishRequest(topic=topic, routing_key=routing_key, messages=map(to_wire, messages))
        await self._transact(publish)

    async def _transact(self, publish: proto.PublishRequest) -> None:
        if self._settlement is not None:
            raise FailedPrecondition("the message was settled before; nothing was stored")
        settlement = self._settlement = asyncio.get_running_loop().create_future()
        ack = _tracing.settle("ack", self)
        try:
            with _tracing.send(publish.queue or publish.topic, publish.messages, batch=True):
                await self._client._transactions.commit(self.queue, self.receipt, publish, self._client.deadline)
        except BaseException as error:
            ack.end(error)
            self._settlement = None
            raise
        ack.end()
        settlement.set_result(None)
        self._answered(settlement)

    async def _settle(self, verdict: Nack | None) -> None:
        if self.receipt:
            await self._client._within_deadline(self._begin_to_settle(verdict))

    def _settle_later(self, verdict: Nack | None) -> None:
        if self._settlement is None and self.receipt:
            self._begin_to_settle(verdict).add_done_callback(self._log_failure)

    def _log_failure(self, settlement: asyncio.Future[None]) -> None:
        if error := settlement.exception():
            _log_unsettled(self, error)

    def _begin_to_settle(self, verdict: Nack | None) -> asyncio.Future[None]:
        settlement = self._settlement
        if settlement is None or (verdict == self._verdict and _is_unanswered(settlement)):
            self._verdict = verdict
            span = _tracing.settle("ack" if verdict is None else "nack", self)
            settlement = self._settlement = self._client._settle(self.queue, self.receipt, verdict, span.context)
            span.last_until(settlement)
            # The lease is kept until the settlement is answered.
            settlement.add_done_callback(self._answered)
            if self._pause is not None and (self.attempt > 1 or self.last_attempt):
                self._pause(settlement)
        return settlement

    def _answered(self, settlement: asyncio.Future[None]) -> None:
        if self._release is not None:
            self._release(self)

    def _lose(self) -> None:
        self.is_lost = True
        if self._cancel is not None and self._settlement is None:
            self._cancel()


def _log_unsettled(delivery: Received, error: BaseException) -> None:
    _log.warning("%s: message %d may come again: %s", delivery.queue, delivery.sequence, error)


def _is_unanswered(settlement: asyncio.Future[None]) -> bool:
    """Whether it failed, and not because the server said so of its receipt."""
    if not settlement.done() or settlement.cancelled():
        return settlement.done()
    error = settlement.exception()
    return isinstance(error, BbqError) and not isinstance(error, ReceiptError)


class Delivery(Received):
    """The same for code that blocks: a handler in a thread, or a program without an event loop."""

    __slots__ = ("_delivery", "_is_acked", "_loop")

    def __init__(self, delivery: AsyncDelivery, loop: asyncio.AbstractEventLoop) -> None:
        self._wire, self.body, self.queue = delivery._wire, delivery.body, delivery.queue
        self._delivery, self._loop = delivery, loop
        # The loop hears of `ack_later` only after a moment.
        self._is_acked = False

    @property
    def is_settled(self) -> bool:
        """Whether it was acked or nacked here."""
        return self._is_acked or self._delivery.is_settled

    @property
    def is_lost(self) -> bool:
        """Whether somebody else has the message, or will have it: a handler that works for long may look, and stop."""
        return self._delivery.is_lost

    def _run(self, call: Coroutine[Any, Any, None]) -> None:
        run_in(self._loop, call)

    def ack(self) -> None:
        """See `AsyncDelivery.ack`."""
        return self._run(self._delivery.ack())

    def ack_later(self) -> None:
        """See `AsyncDelivery.ack_later`."""
        try:
            self._loop.call_soon_threadsafe(self._delivery.ack_later)
            self._is_acked = bool(self.receipt)
        except RuntimeError:
            _log_unsettled(self, Closed("the client is closed"))

    def nack(self, *, delay: Seconds | None = None, reason: str = "") -> None:
        """See `AsyncDelivery.nack`."""
        return self._run(self._delivery.nack(delay=delay, reason=reason))

    def dead_letter(self, reason: str = "") -> None:
        """See `AsyncDelivery.dead_letter`."""
        return self._run(self._delivery.dead_letter(reason))

    def extend(self, lease: Seconds) -> None:
        """See `AsyncDelivery.extend`."""
        return self._run(self._delivery.extend(lease))

    def ack_and_publish(self, queue: str, *messages: Message | bytes | str) -> None:
        """See `AsyncDelivery.ack_and_publish`."""
        return self._run(self._delivery.ack_and_publish(queue, *messages))

    def ack_and_publish_to_topic(self, topic: str, routing_key: str, *messages: Message | bytes | str) -> None:
        """See `AsyncDelivery.ack_and_publish_to_topic`."""
        return self._run(self._delivery.ack_and_publish_to_topic(topic, routing_key, *messages))
