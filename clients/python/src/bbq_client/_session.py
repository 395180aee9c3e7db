"""A consumer's session on one queue; see docs/reference/protocol.md.

A Subscribe stream brings messages. Heartbeats settle them, renew their leases, carry their progress, and say
how much more the consumer can take. `take` may be called from any thread: whoever removes
a message from its deque owns it. Everything else runs on the event loop.

Invariants:
- One regular heartbeat is in flight. Extra heartbeats beside it carry only settlements and the status.
- A settlement is in one heartbeat at a time, and stays pending until a heartbeat with it is answered.
- A message starts only while the last renewal is known to be in effect.
- Only the server ends a lease. Nothing is cancelled because the server is out of reach.
"""

from __future__ import annotations

import asyncio
import itertools
import math
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from time import monotonic
from typing import Protocol, TypedDict

from . import _process, _tracing, proto
from ._background import Background, Condition
from ._rpc import Attempt, Backoff
from ._status import transport_failure
from ._stub import ITEMS_MAX, QueueStub, nack_request
from .delivery import PROGRESS_DELAY, AsyncDelivery, Settler
from .errors import BbqError, Closed, DeadlineExceeded, ReceiptError
from .message import Nack, Seconds, duration, seconds

# The default of `max_in_flight`. The server's own is one message at a time.
IN_FLIGHT_DEFAULT = 100
# Seconds that the server may take to answer a heartbeat, or to send the first response of a stream.
ANSWER_TIMEOUT = 10.0
# The contents of one heartbeat. They keep it below 1 MiB, which is nginx's default limit.
SETTLEMENTS_MAX, NACK_GROUPS_MAX = 5_000, 250
RESULTS_BYTES_MAX, PROGRESS_REPORTS_MAX = 128 * 1024, 64
# A message is stale once it has waited for a tenth of its first lease. The shortest lease is 1 s.
STALE_MIN = 0.1
# Seconds for which an ack waits for others, while the server allows that and settlements are this frequent.
ACK_DELAY = 0.01
# The least number of seconds from any heartbeat to an extra one.
EXTRA_INTERVAL = 0.002
# A consumer with more pending settlements is busy, and saves CPU time with full heartbeats. It sends no extra one.
EXTRA_PENDING_MAX = 32
# A stream that has lasted this many seconds resets the backoff.
STABLE_STREAM = 1.0
# An outage is logged once it has lasted this many seconds.
OUTAGE_LOGGED_AFTER = 3.0
# Seconds for which `leave` tries to reach the server.
LEAVE_TIMEOUT = 2.0

WORKING, DRAINING, LEAVING = (
    proto.WORKER_STATE_WORKING,
    proto.WORKER_STATE_DRAINING,
    proto.WORKER_STATE_LEAVING,
)
_UNSTARTED = Nack(unstarted=True)


class ConsumerOptions(TypedDict, total=False):
    """Options of `work` and `subscribe`."""

    max_in_flight: int
    """The maximum number of unsettled messages per queue. Default: 100.

    In `work` the default is `concurrency`, plus a prefetch of up to 1,000 while jobs are fast; a value that
    you set is a hard limit.
    """
    max_in_flight_bytes: int
    """The maximum size of the unsettled messages, in bytes. Default: 16 MiB."""
    lease: Seconds
    """The lease duration: 1 s to 12 h. Default: the queue's setting."""
    consumer_name: str
    """The name that `bbq leases` and a message's last failure show. Default: PROGRAM@HOST:PID."""


class SubscribeOptions(ConsumerOptions, total=False):
    """Options of `subscribe`."""

    auto_extend: bool
    """Whether leases are extended until their messages are settled. Default: True."""
    concurrency: int
    """How many messages the application works on at once. Default: 1.

    With 0, the server sends several messages of one order ahead.
    """


def check_options(options: ConsumerOptions) -> None:
    """Rejects unknown keyword arguments, which `**options` would accept silently."""
    for name in options.keys() - (known := SubscribeOptions.__annotations__).keys():
        raise TypeError(f"unknown option {name!r}; the options are {', '.join(known)}")


class Owner(Protocol):
    """The worker or subscription that takes a session's messages."""

    # How many messages the server may send beyond `max_in_flight`.
    max_prefetch: int
    # The same for all queues of a worker, so that the server sees its crash as one event.
    session_id: str

    def on_change(self) -> None:
        """Called when a message may have become startable, or the session may have drained or failed."""

    def busy_slots(self) -> int:
        """The number of this queue's running handlers that hold no lease."""


class _Stream:
    """A Subscribe call that has had its first response."""

    def __init__(self, attempt: Attempt) -> None:
        self.attempt, self.opened_at = attempt, monotonic()
        self.last_response = 0


class Session(Settler):
    """Opens its stream at once. The owner must `leave` it."""

    def __init__(self, stub: QueueStub, queue: str, options: SubscribeOptions, owner: Owner) -> None:
        super().__init__(stub)
        self.queue, self._owner, self._rpc = queue, owner, stub.rpc
        self._log = stub.telemetry.log
        self._auto_extend, self._lease = options.get("auto_extend", True), duration(options.get("lease"))
        self._request = proto.SubscribeRequest(
            queue=queue,
            session=owner.session_id,
            max_in_flight=options.get("max_in_flight") or IN_FLIGHT_DEFAULT,
            max_in_flight_bytes=options.get("max_in_flight_bytes", 0),
            max_prefetch=owner.max_prefetch,
            lease_duration=self._lease,
            consumer_name=options.get("consumer_name") or _process.consumer_name(),
            concurrency=options.get("concurrency", 1),
        )
        # The error that has ended the stream or the heartbeats for good. The owner then stops the session.
        self.error: BbqError | None = None
        self._state = WORKING
        self._stream: _Stream | None = None
        self._has_opened = False
        # When the current outage is to be logged. Infinite once it has been.
        self._log_outage_at = monotonic() + OUTAGE_LOGGED_AFTER

        # The messages that have not started.
        self._waiting: deque[AsyncDelivery] = deque()
        self._may_return_stale = True
        # The messages without an ack or nack, waiting or started, by receipt.
        self._held: dict[str, AsyncDelivery] = {}
        # The messages whose ack or nack the server has not answered, by receipt.
        self._pending: dict[str, AsyncDelivery] = {}
        # Those of them that are in no heartbeat, oldest first.
        self._unsent: deque[AsyncDelivery] = deque()
        # The messages with a progress that has not been sent, by receipt.
        self._progressed: dict[str, AsyncDelivery] = {}

        # Until when the leases of the waiting messages certainly last.
        self._valid_until = 0.0
        self._heartbeat_number = self._reported_busy_slots = 0
        self._is_heartbeat_due = self._is_renewal_due = False
        self._heartbeat_wanted = Condition()
        self._renewal_timer: asyncio.TimerHandle | None = None
        # `acks_may_wait` of the latest deliveries, and the timer of the acks that do wait.
        self._acks_may_wait = False
        self._ack_timer: asyncio.TimerHandle | None = None
        self._last_settled_at = -math.inf
        self._last_sent_at = 0.0
        # Whether a regular heartbeat is on its first attempt, and no extra one has failed since it began.
        self._allows_extras = False
        self._extra_timer: asyncio.TimerHandle | None = None
        self._extras: set[Background] = set()
        self._reader = Background(self._read_streams, self._log, self._fail)
        self._beater = Background(self._send_heartbeats, self._log, self._fail)

    @property
    def startable(self) -> int:
        """The number of messages that `take` would return now."""
        return len(self._waiting) if monotonic() < self._valid_until else 0

    def take(self) -> AsyncDelivery | None:
        """Starts the oldest waiting message, if it may start. The owner must settle or `release` it."""
        try:
            return self._waiting.popleft() if monotonic() < self._valid_until else None
        except IndexError:
            return None

    def return_stale(self) -> None:
        """Call it before `take`. It returns the waiting messages if a blocked event loop has held them up.

        The queue's `processing_timeout` counts from the delivery. The next message starts in any case, or another
        queue's jobs could starve this one.
        """
        if not self._waiting:
            return
        oldest = self._waiting[0]
        waited = monotonic() - oldest._arrived_at
        # The first comparison spares fast jobs the conversion.
        is_stale = (
            self._may_return_stale
            and waited > STALE_MIN
            and waited > seconds(oldest._wire.lease_remaining) / 10
        )
        self._may_return_stale = not is_stale
        if is_stale:
            self._return_waiting()

    def settle(self, delivery: AsyncDelivery) -> None:
        if self._state == LEAVING:
            return super().settle(delivery)
        self._held.pop(delivery.receipt, None)
        self._pending[delivery.receipt] = delivery
        self._unsent.append(delivery)
        is_unawaited_ack = delivery._nack is None and delivery._resolved is None
        previous, self._last_settled_at = self._last_settled_at, self._rpc.loop.time()
        # If the clock stands still, as in a test that freezes it, no timer would fire.
        is_frequent = 0 < self._last_settled_at - previous < ACK_DELAY
        if not (is_unawaited_ack and is_frequent and self._acks_may_wait and self._state == WORKING):
            self._send_settlements()
        elif self._ack_timer is None:
            self._ack_timer = self._rpc.loop.call_later(ACK_DELAY, self._send_settlements)

    def _send_settlements(self) -> None:
        self._request_heartbeat()
        if not self._waiting and self._extra_timer is None and self._wants_extra():
            self._extra_timer = self._rpc.loop.call_at(self._last_sent_at + EXTRA_INTERVAL, self._start_extra)

    def release(self, delivery: AsyncDelivery) -> None:
        self._held.pop(delivery.receipt, None)
        if self._state == DRAINING:
            self._owner.on_change()

    def report_progress(self, delivery: AsyncDelivery) -> None:
        if self._state == LEAVING:
            return
        if not self._progressed:
            self._rpc.loop.call_later(PROGRESS_DELAY, self._request_heartbeat_for_progress)
        self._progressed[delivery.receipt] = delivery

    def _request_heartbeat_for_progress(self) -> None:
        # Another heartbeat may have taken it along.
        if self._progressed and self._state != LEAVING:
            self._request_heartbeat()

    def holds(self, delivery: AsyncDelivery) -> bool:
        """Whether the server counts `delivery` against this session's credit."""
        return delivery.receipt in self._held or delivery.receipt in self._pending

    def unsettled(self) -> list[AsyncDelivery]:
        """The messages that have started and are not being settled."""
        waiting = set(self._waiting)
        return [each for each in list(self._held.values()) if not each.is_settled and each not in waiting]

    def report_busy_slots(self) -> None:
        """Sends a heartbeat if the owner's busy slots have changed since the last one."""
        if self._owner.busy_slots() != self._reported_busy_slots:
            self._request_heartbeat()

    def drain(self) -> None:
        """Takes no more messages, and returns the waiting ones. The started ones keep their leases."""
        if self._state == WORKING:
            self._state = DRAINING
            self._return_waiting()
            self._request_heartbeat()

    @property
    def is_drained(self) -> bool:
        """Whether leaving now would lose no result."""
        # A message that is settled and still held is being acked by a transaction.
        return not self.pending_results and not any(delivery.is_settled for delivery in self._held.values())

    @property
    def pending_results(self) -> int:
        """Counts the unanswered acks and nacks, except of unstarted messages, which leaving returns too."""
        return sum(delivery._nack is not _UNSTARTED for delivery in list(self._pending.values()))

    async def leave(self) -> None:
        """Ends the session. The server requeues its unsettled messages without counting an attempt."""
        self._state = LEAVING
        for delivery in self._held.values():
            delivery._lose("the subscription was closed")
        try:
            if self._has_opened:
                self._request_heartbeat()
                await asyncio.wait([self._beater.ended], timeout=LEAVE_TIMEOUT)
        finally:
            # Only now, because to the server a cancelled stream looks like a crash.
            tasks = [self._reader, self._beater, *self._extras]
            for task in tasks:
                task.cancel()
            if self._renewal_timer is not None:
                self._renewal_timer.cancel()
            self._report_losses()
        await asyncio.wait([task.ended for task in tasks])

    def _report_losses(self) -> None:
        if lost := self.pending_results:
            self._log.warning("%s: %d results are lost, so their messages may run again", self.queue, lost)
        for delivery in self._pending.values():
            delivery._resolve(Closed("the session ended before the server confirmed the settlement"))
        self._pending.clear()

    async def _read_streams(self) -> None:
        """Opens the stream again and again, until the session leaves or the error is final."""
        backoff = Backoff()
        while self._state != LEAVING:
            try:
                await self._read_stream()
                error = transport_failure("the server ended the subscription")
            except BbqError as failure:
                error = failure
            finally:
                stream, self._stream = self._stream, None
                # The next stream does not list them, so the server requeues them.
                for delivery in _pop_all(self._waiting):
                    del self._held[delivery.receipt]
            if not self._rpc.should_repeat(error) or (error._needs_person and not self._has_opened):
                return self._fail(error)
            self._owner.on_change()
            if stream is not None and monotonic() - stream.opened_at >= STABLE_STREAM:
                backoff, self._log_outage_at = Backoff(), monotonic() + OUTAGE_LOGGED_AFTER
            if monotonic() >= self._log_outage_at and self._state != LEAVING:
                self._log_outage_at = math.inf
                self._log.warning("%s: waiting for the server: %s", self.queue, error)
            await self._rpc.channel.sleep(backoff.next(error))

    async def _read_stream(self) -> None:
        # The receipts are listed after connecting, which may take long.
        connection = await self._rpc.channel.connect(math.inf)
        if self._state == LEAVING:
            return
        receipts = [*self._held, *self._pending][:ITEMS_MAX]
        request = proto.SubscribeRequest(receipts=receipts, status=self._status(self._state))
        request.MergeFrom(self._request)
        attempt = Attempt(self._rpc, connection, request, math.inf)
        why = f"no response within {ANSWER_TIMEOUT:.0f} s"
        timer = self._rpc.loop.call_later(ANSWER_TIMEOUT, attempt.give_up, why)
        try:
            while (response := await attempt.next()) is not None:
                if self._stream is None:
                    timer.cancel()
                    self._stream, self._has_opened = _Stream(attempt), True
                    if self._log_outage_at == math.inf:
                        self._log_outage_at = monotonic() + OUTAGE_LOGGED_AFTER
                        self._log.warning("%s: the server is back", self.queue)
                    self._request_renewal()
                self._stream.last_response = response.number or self._stream.last_response
                self._receive(response)
        finally:
            timer.cancel()
            attempt.cancel()

    def _receive(self, response: proto.SubscribeResponse) -> None:
        if response.deliveries:
            self._acks_may_wait = response.acks_may_wait
            if self._ack_timer is not None and not self._acks_may_wait:
                self._send_settlements()
        now = monotonic()
        for wire in response.deliveries:
            delivery = AsyncDelivery(self.queue, wire, self)
            delivery._arrived_at = now
            if self._state == WORKING:
                self._held[delivery.receipt] = delivery
                self._waiting.append(delivery)
            else:
                self._return_unstarted(delivery)
        for lost in map(ReceiptError.of, response.lost):
            if lost.why == "EXPIRED" and (self._auto_extend or self._held.get(lost.receipt) in self._waiting):
                # A renewal restores the lease, unless another consumer has got the message.
                self._valid_until = 0
                self._request_renewal()
            else:
                self._lose(lost)
        for receipt in response.cancelled:
            self._cancel(receipt)
        if response.recall:
            self._return_waiting()
        self._owner.on_change()

    def _lose(self, failure: ReceiptError) -> None:
        if (delivery := self._held.pop(failure.receipt, None)) is None:
            return
        try:
            self._waiting.remove(delivery)
        except ValueError:
            return delivery._lose(f"its lease was lost: {failure.why}")
        if failure.why in ("EXPIRED", "TIMED_OUT"):
            # This refunds the attempt, unless another consumer has the message by now.
            self._return_unstarted(delivery)

    def _cancel(self, receipt: str) -> None:
        """Returns a message that has not started. One that has is asked to stop, and keeps its lease."""
        if (delivery := self._held.get(receipt)) is None:
            return
        try:
            self._waiting.remove(delivery)
        except ValueError:
            return delivery._request_cancel()
        del self._held[receipt]
        self._return_unstarted(delivery)

    def _return_waiting(self) -> None:
        for delivery in _pop_all(self._waiting):
            del self._held[delivery.receipt]
            self._return_unstarted(delivery)

    def _return_unstarted(self, delivery: AsyncDelivery) -> None:
        if self._state != LEAVING:
            delivery._nack = _UNSTARTED
            self.settle(delivery)

    def _request_renewal(self) -> None:
        self._is_renewal_due = True
        self._request_heartbeat()

    def _request_heartbeat(self) -> None:
        if not self._is_heartbeat_due:
            self._is_heartbeat_due = True
            self._heartbeat_wanted.notify()
        elif self._is_renewal_due:
            # It may have been waiting for the first response.
            self._heartbeat_wanted.notify()

    async def _send_heartbeats(self) -> None:
        """Sends one heartbeat after another, whenever one is due, until the session has left."""
        backoff, is_repeat = Backoff(), False
        while self._state != LEAVING or self._is_heartbeat_due:
            await self._heartbeat_wanted.until(lambda: self._has_opened and self._is_heartbeat_due)
            try:
                self._allows_extras = not is_repeat
                await self._beat(is_extra=False)
                self._allows_extras = False
                backoff, is_repeat, self.previous_error = Backoff(), False, None
            except BbqError as error:
                is_repeat, self.previous_error = True, error
                # A session that holds nothing need not wait for a server that is down.
                if self._state == LEAVING and not self._held and not self._pending:
                    return
                await self._rpc.channel.sleep(backoff.next(error))
            self._owner.on_change()

    def _wants_extra(self) -> bool:
        """Whether settlements should go beside the regular heartbeat, instead of missing the next fsync.

        A consumer with waiting messages is not held up by that, and one with a `concurrency` of 0 must settle
        in order.
        """
        is_useful = bool(self._unsent) and not self._waiting and self._request.concurrency > 0
        is_busy = len(self._pending) > EXTRA_PENDING_MAX
        return is_useful and not is_busy and self._allows_extras and self._state != LEAVING

    def _start_extra(self) -> None:
        self._extra_timer = None
        if self._wants_extra():
            extra = Background(self._send_extra, self._log, self._fail)
            self._extras.add(extra)
            extra.ended.add_done_callback(lambda _: self._extras.remove(extra))

    async def _send_extra(self) -> None:
        """Makes one attempt. If it fails, the regular heartbeats take over its settlements."""
        if self._wants_extra():
            with suppress(BbqError):
                await self._beat(is_extra=True)
            self._owner.on_change()

    async def _beat(self, *, is_extra: bool) -> None:
        """Sends one heartbeat and applies its answer. Raises if it has to be repeated."""
        request, settled = self._next_heartbeat()
        if not is_extra:
            self._add_progress_and_renewal(request)
        stream, sent_at = self._stream, monotonic()
        must_stay = request.status.state != self._state
        self._is_heartbeat_due = must_stay or self._is_renewal_due or bool(self._unsent or self._progressed)
        self._last_sent_at = self._rpc.loop.time()
        for timer in (self._extra_timer, self._ack_timer):
            if timer is not None:
                timer.cancel()
        self._extra_timer = self._ack_timer = None
        try:
            # The call belongs to the trace of its first settlement.
            with _tracing.use_context(settled[0]._span.context if settled else None):
                response = await self._rpc.probe(request, self._rpc.loop.time() + ANSWER_TIMEOUT)
        except BaseException as error:
            self._allows_extras = False
            is_missed = isinstance(error, DeadlineExceeded)
            if is_missed and stream is not None:
                # It is on the connection that was just given up.
                stream.attempt.give_up("a heartbeat was not answered")
            if isinstance(error, BbqError) and not is_missed and not self._rpc.should_repeat(error):
                for delivery in settled:
                    self._resolve(delivery, error)
                return self._fail(error)
            self._unsent.extendleft(reversed(settled))
            self._request_heartbeat()
            self._is_renewal_due |= request.HasField("renewal")
            self._progressed |= {each: self._held[each] for each in request.progress if each in self._held}
            raise

        failures = {failure.receipt: ReceiptError.of(failure) for failure in response.failures}
        for delivery in settled:
            self._resolve(delivery, failures.get(delivery.receipt))
        for failure in failures.values():
            self._lose(failure)
        for receipt in response.cancelled:
            self._cancel(receipt)
        if request.HasField("renewal"):
            self._on_renewed(sent_at, response)

    def _next_heartbeat(self) -> tuple[proto.HeartbeatRequest, list[AsyncDelivery]]:
        """A heartbeat with the oldest unsent settlements that fit, and their messages.

        Equal nacks form a group.
        """
        settled: list[AsyncDelivery] = []
        acks: list[str] = []
        nacks: dict[Nack, list[str]] = {}
        results: dict[str, bytes] = {}
        results_bytes = 0
        for _ in range(min(len(self._unsent), SETTLEMENTS_MAX)):
            if len(nacks) == NACK_GROUPS_MAX or results_bytes >= RESULTS_BYTES_MAX:
                break
            delivery = self._unsent.popleft()
            receipt = delivery.receipt
            if delivery._result and delivery._nack is None:
                results[receipt] = delivery._result
                results_bytes += len(receipt) + len(delivery._result)
            settled.append(delivery)
            (acks if delivery._nack is None else nacks.setdefault(delivery._nack, [])).append(receipt)
        # LEAVING would requeue the messages whose settlements are not in this heartbeat.
        state = DRAINING if self._state == LEAVING and len(settled) < len(self._pending) else self._state
        self._heartbeat_number += 1
        request = proto.HeartbeatRequest(
            queue=self.queue,
            session=self._request.session,
            number=self._heartbeat_number,
            status=self._status(state),
            last_response=self._stream.last_response if self._stream else 0,
            acks=acks,
            nacks=[nack_request("", receipts, nack) for nack, receipts in nacks.items()],
            results=results,
        )
        return request, settled

    def _add_progress_and_renewal(self, request: proto.HeartbeatRequest) -> None:
        for receipt in list(itertools.islice(self._progressed, PROGRESS_REPORTS_MAX)):
            progress = self._progressed.pop(receipt)._take_progress()
            if receipt in self._held:
                request.progress[receipt] = progress
        if self._is_renewal_due and self._state != LEAVING:
            renewed = (
                list(self._held) if self._auto_extend else [each.receipt for each in list(self._waiting)]
            )
            request.renewal.CopyFrom(proto.Renewal(receipts=renewed, lease_duration=self._lease))
            request.renewal.SetInParent()
        self._is_renewal_due = False

    def _status(self, state: proto.WorkerState) -> proto.WorkerStatus:
        busy_slots = self._reported_busy_slots = self._owner.busy_slots()
        return proto.WorkerStatus(state=state, busy_slots=busy_slots)

    def _resolve(self, delivery: AsyncDelivery, error: BbqError | None) -> None:
        self._pending.pop(delivery.receipt, None)
        if delivery._nack is not _UNSTARTED:
            delivery._resolve(error)

    def _on_renewed(self, sent_at: float, response: proto.HeartbeatResponse) -> None:
        # A lease may have expired since, and then the next renewal decides.
        if not self._is_renewal_due:
            self._valid_until = sent_at + seconds(response.lease_duration)
        if self._renewal_timer is not None:
            self._renewal_timer.cancel()
        delay = sent_at + seconds(response.renew_after) - monotonic()
        self._renewal_timer = self._rpc.loop.call_later(delay, self._request_renewal)

    def _fail(self, error: BbqError) -> None:
        # An error that comes while stopping does not turn a clean stop into a failure.
        if self._state == WORKING and self.error is None:
            self.error = error
        self._owner.on_change()


def _pop_all(deliveries: deque[AsyncDelivery]) -> Iterator[AsyncDelivery]:
    """Empties a deque from its end, so that threads that take from its front still go in order."""
    taken = []
    with suppress(IndexError):
        while True:
            taken.append(deliveries.pop())
    return reversed(taken)
