"""Deliveries: received messages that can be acked, nacked or extended.

`AsyncDelivery` holds the state, and `Delivery` wraps it for blocking code.

Invariant: a delivery is settled once. Later acks and nacks report the outcome of the first.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, TypeVar

from . import _tracing, proto
from ._background import Background
from ._stub import Ack, QueueStub
from ._telemetry import Telemetry
from ._threads import Bridge, inherited_error
from .errors import BbqError, Closed, DeadlineExceeded, FailedPrecondition, ReceiptError
from .jobs import RESULT_BYTES_MAX, encode_progress, encode_value
from .message import Message, Nack, Published, Received, Routes, Seconds, duration, routes, to_wire

Result = TypeVar("Result")

# Seconds that a progress waits for a newer one before it is sent.
PROGRESS_DELAY = 0.1
# Seconds past its deadline for which a settlement waits for the error of its call, which says more.
DEADLINE_SLACK = 0.05


class Settler:
    """Settles deliveries with plain Ack and Nack calls. A session uses its heartbeats instead."""

    def __init__(self, stub: QueueStub) -> None:
        self.stub = stub
        # Why the latest heartbeat has failed, if there are heartbeats.
        self.previous_error: BbqError | None = None
        # The deliveries whose progress a task of `_send_progress` is sending.
        self._reporting: set[AsyncDelivery] = set()

    def settle(self, delivery: AsyncDelivery) -> None:
        """Sends the delivery's ack or nack, and later calls its `_resolve`."""
        self.stub.writes.begin()
        self.stub.writes.unsettled[delivery.queue] += 1
        Background(partial(self._call, delivery), self.stub.telemetry.log)

    def release(self, delivery: AsyncDelivery) -> None:
        """Forgets a started delivery. Its lease is left to expire."""

    def report_progress(self, delivery: AsyncDelivery) -> None:
        """Sends what the delivery's `_take_progress` returns, soon."""
        if delivery not in self._reporting:
            self._reporting.add(delivery)
            Background(partial(self._send_progress, delivery), self.stub.telemetry.log)

    async def _send_progress(self, delivery: AsyncDelivery) -> None:
        """Makes one call at a time, so that an older progress cannot overtake a newer one."""
        while delivery._is_progress_due and not delivery.is_settled:
            await asyncio.sleep(PROGRESS_DELAY)
            # The ack reports a lost lease or a server that is out of reach.
            with suppress(BbqError):
                await delivery._extend({delivery.receipt: delivery._take_progress()})
        self._reporting.discard(delivery)

    async def _call(self, delivery: AsyncDelivery) -> None:
        errors: Sequence[BbqError]
        try:
            with _tracing.use_context(delivery._span.context):
                if delivery._nack is None:
                    errors = await self.stub.ack(delivery.queue, Ack(delivery.receipt, delivery._result))
                else:
                    errors = await self.stub.settle(delivery.queue, [delivery.receipt], delivery._nack)
        except BbqError as error:
            errors = [error]
        # One that failed because the client was closed stays counted, for the report of the backlog.
        if not (errors and isinstance(errors[0], Closed) and delivery._resolved is None):
            self.stub.writes.unsettled[delivery.queue] -= 1
        self.stub.writes.end()
        delivery._resolve(errors[0] if errors else None)


class AsyncDelivery(Received):
    """A message that is leased to this consumer until it is settled or the lease expires.

    A subscription extends the lease until the delivery is settled, unless `auto_extend` is False.

    Attributes:
        is_settled: Whether an ack or nack has been started on this object.
        is_lost: Whether work on the message should stop, because another consumer may get it.
        is_cancelled: Whether `cancel_message` has asked to stop. The lease goes on for up to the server's
            `broker.cancel_grace_ms`: an ack still counts, and any nack ends the message as cancelled.
            After `receive`, `extend` and `report_progress` update it.
    """

    # The defaults are in the class, because a worker creates many deliveries and changes little in each.
    is_settled = is_lost = is_cancelled = False
    # The settlement: None for an ack.
    _nack: Nack | None = None
    _span = _tracing.NO_SPAN
    # Whether the settlement has ended, and its error.
    _is_resolved = False
    _error: BbqError | None = None
    # Exists only once somebody waits for the settlement.
    _resolved: asyncio.Future[None] | None = None
    # When its session received it, on the monotonic clock.
    _arrived_at = 0.0
    # When its handler started, on the monotonic clock. None unless the attempt still needs its record.
    _started_at: float | None = None
    # The level of that record, unless the attempt fails.
    _success_level = logging.DEBUG
    # Whether its task has failed in a child process.
    _has_failed_in_child = False
    # Whether its worker is done with it.
    _is_abandoned = False
    # Cancels the handler that is working on this delivery, and takes the reason.
    _on_cancel: Callable[[str], None] | None = None
    # The task that is awaiting the handler, and that `cancel_message` interrupts.
    _handler_task: asyncio.Task[Any] | None = None
    _result = _progress = b""
    # What `ack_and_publish` has returned. A handler that passes it on does not mean it as a result.
    _confirmations: object = None
    # Whether the settler has been told of a progress, and has not taken it yet.
    _is_progress_due = False
    # The duration that `receive` or the last `extend` asked for. A progress renews the lease for as long.
    _lease: Seconds | None = None

    def __init__(self, queue: str, wire: proto.Delivery, settler: Settler) -> None:
        super().__init__(queue, wire)
        self._settler = settler
        self._telemetry: Telemetry = settler.stub.telemetry

    async def ack(self) -> None:
        """Removes the message from the queue. Raises ReceiptError if it was redelivered or dead-lettered.

        Only the first settlement counts: a later ack or nack has the same outcome. If it failed with an
        error other than ReceiptError, calling the same method with the same arguments retries it.
        """
        await self._settle(None)

    def ack_later(self) -> None:
        """Acks without waiting for the server. In a subscription, the acks of a loop then share calls.

        A failure is logged, and the message may be redelivered. Closing the subscription or the client, and a
        normal exit, wait a few seconds for pending acks.
        """
        self._check_process()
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
            self._lease = lease
            await self._extend({})

    def set_result(self, value: object) -> None:
        """Sets the result that the ack will carry. In `work`, the handler can return it instead.

        Bytes are sent as they are, a str as UTF-8, and anything else as JSON; None is no result. It never
        raises: a value that cannot be encoded or exceeds 16 KiB is logged, and is not kept. Neither is one
        that comes after the ack, so call this before `ack_and_publish`. A message without an id has no result.
        """
        if self.is_settled:
            return self._drop_late_result(value)
        if not self.id:
            return
        self._result = b""
        try:
            encoded = b"" if value is None else encode_value(value)
        except Exception as error:
            line = "%s: the result of %s cannot be encoded, and is not kept"
            return self._telemetry.log.warning(line, self.queue, self._label, error=error)
        if len(encoded) > RESULT_BYTES_MAX:
            line = "%s: the result of %s has %d bytes, and is not kept; the limit is %d"
            self._telemetry.log.warning(line, self.queue, self._label, len(encoded), RESULT_BYTES_MAX)
        # One byte too many makes the server record that the result was dropped.
        self._result = encoded[: RESULT_BYTES_MAX + 1]

    def report_progress(self, value: object) -> None:
        """Sets the progress that `get_message` shows, encoded like a result. It does not wait.

        The latest value is sent after 0.1 s, cut to 1 KiB. Raises InvalidArgument if it cannot be encoded.
        It has no effect on a message without an id. After `receive`, it also renews the lease.
        """
        self._check_process()
        if self._store_progress(value):
            self._settler.report_progress(self)

    def raise_if_cancelled(self) -> None:
        """Raises `asyncio.CancelledError` if `is_cancelled`. In a handler, that ends the job as cancelled."""
        if self.is_cancelled:
            raise asyncio.CancelledError("the message was cancelled")

    async def ack_and_publish(self, queue: str, *messages: Message | bytes | str) -> list[Published]:
        """Atomically acks this message and publishes to `queue`. On failure the delivery stays unsettled."""
        results = await self._transact(proto.PublishRequest(queue=queue, messages=map(to_wire, messages)))
        self._confirmations = published = [Published(each.sequence, each.duplicate) for each in results]
        return published

    async def ack_and_publish_to_topic(
        self, topic: str, routing_key: str, *messages: Message | bytes | str
    ) -> list[Routes]:
        """Like `ack_and_publish`. Returns, per message, its sequence number in each queue that got it."""
        publish = proto.PublishRequest(topic=topic, routing_key=routing_key, messages=map(to_wire, messages))
        self._confirmations = routed = routes(await self._transact(publish))
        return routed

    def _drop_late_result(self, value: object) -> None:
        if self.id and self.receipt and value is not None and value is not self._confirmations:
            line = "%s: the result of %s is not kept; call set_result before you settle the message"
            self._telemetry.log.warning(line, self.queue, self._label)

    def _check_process(self) -> None:
        if self._settler.stub.process.is_inherited:
            raise inherited_error()

    def _store_progress(self, value: object) -> bool:
        """Returns whether the settler has to be told. Thread-safe."""
        self._progress = encode_progress(value)
        if self._is_progress_due or self.is_settled or not self.id or not self.receipt:
            return False
        self._is_progress_due = True
        return True

    def _take_progress(self) -> bytes:
        # Reset first, so that a progress that a thread stores from now on is announced again.
        self._is_progress_due = False
        return self._progress

    async def _extend(self, progress: dict[str, bytes]) -> None:
        await self._send_extension(
            proto.ExtendRequest(lease_duration=duration(self._lease), progress=progress)
        )

    async def _start(self) -> AsyncDelivery | None:
        """Asks whether an ordered at-most-once message may start. If not, gives it back and returns None."""
        try:
            await self._send_extension(proto.ExtendRequest(start=True))
        except BbqError as error:
            line = "%s: at-most-once %s is skipped, because it could not start: %s"
            self._telemetry.log.warning(line, self.queue, self._label, error)
            self._settle_later(Nack(unstarted=True))
            return None
        return self

    async def _send_extension(self, request: proto.ExtendRequest) -> None:
        stub, request.queue = self._settler.stub, self.queue
        request.receipts.append(self.receipt)
        response: proto.ExtendResponse = await stub.call(request, stub.timeout)
        if response.cancelled:
            self._request_cancel()
        for failure in response.failures:
            raise ReceiptError.of(failure)

    async def _transact(self, publish: proto.PublishRequest) -> Sequence[proto.PublishResult]:
        self._check_process()
        if self.is_settled:
            raise FailedPrecondition("the message is already settled; nothing was stored")
        # The lease is renewed meanwhile, because the transaction may fail.
        self.is_settled, span = True, self._telemetry.tracing.settle("ack", self)
        try:
            with self._telemetry.tracing.send(publish.queue or publish.topic, publish.messages, batch=True):
                ack = Ack(self.receipt, self._result)
                results = await self._settler.stub.ack_and_publish(self.queue, ack, publish)
        except BaseException as error:
            span.end(error)
            self.is_settled = False
            self._wake()
            if self._is_abandoned:
                self._settler.release(self)
            raise
        span.end()
        self._resolve(None)
        if self.receipt:
            self._settler.release(self)
        return results

    async def _settle(self, nack: Nack | None) -> None:
        self._check_process()
        if self._error is not None and not isinstance(self._error, ReceiptError) and nack == self._nack:
            self.is_settled, self._is_resolved, self._error = False, False, None
        # It is repeated only if a transaction was under way, and failed.
        while self.receipt and not self._is_resolved:
            if self._resolved is None:
                self._resolved = asyncio.get_running_loop().create_future()
            resolved = self._resolved
            self._settle_later(nack)
            await asyncio.wait([resolved], timeout=self._settler.stub.timeout + DEADLINE_SLACK)
            if not resolved.done():
                raise DeadlineExceeded(
                    "no response before the deadline; the settlement may still take effect"
                )._after(self._settler.previous_error)
        if self._error is not None:
            raise self._error.copy()

    async def _ack_before_start(self) -> AsyncDelivery | None:
        """Acks an at-most-once message. Returns the delivery to process, or None if the ack has failed.

        It can be called again after a cancellation.
        """
        if not self._is_resolved:
            resolved = self._resolved = self._resolved or asyncio.get_running_loop().create_future()
            self._settle_later(None)
            await asyncio.wait([resolved])
        if self._error is not None:
            line = "%s: at-most-once %s is skipped, because its ack failed: %s"
            self._telemetry.log.warning(line, self.queue, self._label, self._error)
            return None
        for field in ("receipt", "ack_first", "lease_expires_at"):
            self._wire.ClearField(field)
        return AsyncDelivery(self.queue, self._wire, self._settler)

    def _settle_later(self, nack: Nack | None) -> None:
        if not self.is_settled and self.receipt:
            self._span = self._telemetry.tracing.settle("ack" if nack is None else "nack", self)
            self._settle_untraced(nack)

    def _settle_untraced(self, nack: Nack | None) -> None:
        if not self.is_settled and self.receipt:
            self.is_settled, self._nack = True, nack
            self._settler.settle(self)

    def _resolve(self, error: BbqError | None) -> None:
        """Records the outcome of the settlement."""
        self._is_resolved, self._error = True, error
        self._span.end(error)
        if self._resolved is not None:
            self._wake()
        elif error is not None and not isinstance(error, Closed):
            # Those that closing cuts off are reported together.
            _log_unsettled(self, error)

    def _wake(self) -> None:
        if self._resolved is not None:
            self._resolved.set_result(None)
            self._resolved = None

    def _abandon(self) -> None:
        """Gives up the message, as soon as no transaction needs its lease."""
        self._is_abandoned = True
        if not self.is_settled:
            self._settler.release(self)

    def _lose(self, why: str) -> None:
        # A transaction ends the lease itself, and reports its own failure.
        if not self.is_settled:
            self._cancel(why)

    def _request_cancel(self) -> None:
        """Passes on a `cancel_message`, which the server repeats with each renewal."""
        if not self.is_cancelled:
            self.is_cancelled = True
            # A handler that is settling its message has done its work.
            if self._handler_task is not None and not self.is_settled:
                self._handler_task.cancel()

    def _cancel(self, why: str) -> None:
        was_lost, self.is_lost = self.is_lost, True
        # Read once, because the handler's thread may reset it.
        if (on_cancel := self._on_cancel) is not None and not was_lost:
            on_cancel(why)


def _log_unsettled(delivery: AsyncDelivery, error: BaseException) -> None:
    line = "%s: cannot settle %s, so it may be redelivered: %s"
    delivery._telemetry.log.warning(line, delivery.queue, delivery._label, error)


class Delivery(Received):
    """The `job` that a handler gets: a message that is leased to this consumer until it is settled.

    In `work`, returning from the handler acks the message and raising nacks it, so a handler need not call
    `ack` or `nack`. An async handler gets an `AsyncDelivery`, which has the same members.
    """

    __slots__ = ("_bridge", "_delivery", "_is_acked")

    def __init__(self, delivery: AsyncDelivery, bridge: Bridge) -> None:
        self._wire, self.body, self.queue = delivery._wire, delivery.body, delivery.queue
        self.receipt = delivery.receipt
        """The opaque `str` that settles this delivery, from any client. Empty in an at-most-once queue."""
        self._delivery, self._bridge = delivery, bridge
        # Covers the gap until the event loop runs the scheduled `ack_later`.
        self._is_acked = False

    @property
    def is_settled(self) -> bool:
        """Whether an ack or nack has been started on this object."""
        return self._is_acked or self._delivery.is_settled

    @property
    def is_lost(self) -> bool:
        """Whether the lease is lost or the grace period over. Returning or raising then settles nothing."""
        return self._delivery.is_lost

    @property
    def is_cancelled(self) -> bool:
        """Whether `cancel_message` has asked to stop. Raise to do so: returning still counts as a success."""
        return self._delivery.is_cancelled

    def _run(self, call: Coroutine[Any, Any, Result]) -> Result:
        return self._bridge.run(call)

    def ack(self) -> None:
        """Removes the message from the queue. Raises ReceiptError if it was redelivered or dead-lettered.

        Only the first settlement counts: a later ack or nack has the same outcome. If it failed with an error
        other than ReceiptError, calling the same method with the same arguments retries it.
        """
        return self._run(self._delivery.ack())

    def ack_later(self) -> None:
        """Acks without waiting for the server. A failure is logged, and the message may be redelivered."""
        try:
            self._bridge.call_soon(self._delivery.ack_later)
            self._is_acked = bool(self.receipt)
        except Closed as error:
            _log_unsettled(self._delivery, error)

    def nack(self, *, delay: Seconds | None = None, reason: str = "") -> None:
        """Requeues the message after `delay` seconds, by default the queue's backoff. Raises like `ack`.

        The attempt counts as failed. `reason` is kept as the message's last failure, cut to 1 KiB.
        """
        return self._run(self._delivery.nack(delay=delay, reason=reason))

    def snooze(self, delay: Seconds) -> None:
        """Requeues the message after `delay` seconds, without counting the attempt. Raises like `ack`."""
        return self._run(self._delivery.snooze(delay))

    def dead_letter(self, reason: str = "") -> None:
        """Dead-letters the message immediately, without further attempts. Raises like `ack`."""
        return self._run(self._delivery.dead_letter(reason))

    def extend(self, lease: Seconds) -> None:
        """Extends the lease to `lease` seconds from now: 1 s to 12 h. Raises ReceiptError if it is lost.

        `work` and `subscribe` extend leases by themselves; `receive` does not.
        """
        return self._run(self._delivery.extend(lease))

    def set_result(self, value: object) -> None:
        """Sets the result that the ack will carry. In `work`, the handler can return it instead.

        Bytes are sent as they are, a str as UTF-8, and anything else as JSON; None is no result. It never
        raises: a value that cannot be encoded or exceeds 16 KiB is logged, and is not kept. Neither is one
        that comes after the ack, so call this before `ack_and_publish`. A message without an id has no result.
        """
        if self._is_acked:
            return self._delivery._drop_late_result(value)
        self._delivery.set_result(value)

    def report_progress(self, value: object) -> None:
        """Sets the progress that `get_message` shows, encoded like a result. It does not wait.

        The latest value is sent after 0.1 s, cut to 1 KiB. Raises InvalidArgument if it cannot be encoded.
        It has no effect on a message without an id. After `receive`, it also renews the lease.
        """
        if self._delivery._store_progress(value):
            with suppress(Closed):
                self._bridge.call_soon(self._delivery._settler.report_progress, self._delivery)

    def raise_if_cancelled(self) -> None:
        """Raises `asyncio.CancelledError` if `is_cancelled`. In a handler, that ends the job as cancelled."""
        self._delivery.raise_if_cancelled()

    def ack_and_publish(self, queue: str, *messages: Message | bytes | str) -> list[Published]:
        """Atomically acks this message and publishes to `queue`. Returns a confirmation per message.

        Raises FailedPrecondition if the delivery is already settled, Aborted if its receipt is stale, and
        otherwise like `Client.publish`. On failure the delivery stays unsettled.
        """
        return self._run(self._delivery.ack_and_publish(queue, *messages))

    def ack_and_publish_to_topic(
        self, topic: str, routing_key: str, *messages: Message | bytes | str
    ) -> list[Routes]:
        """Like `ack_and_publish`. Returns, per message, its sequence number in each queue that got it."""
        return self._run(self._delivery.ack_and_publish_to_topic(topic, routing_key, *messages))
