"""The unary calls of QueueService: publish, ack, nack, extend and transact.

Clients, publishers, subscriptions and deliveries all call the server through a `QueueStub`. It splits long
lists of receipts, and lets concurrent settlements and transactions share calls.
"""

from __future__ import annotations

import asyncio
import copy
import secrets
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from . import _process, _tracing, proto
from ._batcher import Batcher
from ._rpc import Call, Deadline, Rpc
from .errors import BbqError, Closed, DeadlineExceeded, Internal, ReceiptError
from .message import Nack, Published, Seconds, duration

# The server's limit on the receipts or messages of one call.
ITEMS_MAX = 10_000
# The maximum number of concurrent calls for a queue's settlements.
CALLS_MAX = 4
# Seconds that settlements wait for the call in flight, before they get a call beside it. A call costs as much
# CPU time as a dozen jobs, so a fast worker must not start one for each handful of acks.
OVERLAP_AFTER = 0.005
# Seconds for which a settlement is retried, so that a server outage does not cause finished work to repeat.
SETTLEMENT_DEADLINE = 600.0
# These two limits keep a shared transaction within about 1 MiB.
SHARED_MAX = 64
SHARED_BYTES_MAX = 16 * 1024

# A receipt, its nack (None for an ack), and its trace context.
Settlement = tuple[str, Nack | None, Any]
# A receipt, its publish, and a future: the response if the shared call committed, None to retry separately.
Member = tuple[str, proto.PublishRequest, asyncio.Future[proto.PublishResponse | None]]


class Writes:
    """The publishes, acks, nacks and transactions that the application waits for. So does closing."""

    def __init__(self) -> None:
        # A future for the end of each, and the queues whose messages it settles.
        self._running: dict[asyncio.Future[None], Sequence[str]] = {}
        self._is_closed = False

    def check_open(self) -> None:
        """Raises Closed after `close`."""
        if self._is_closed:
            raise Closed("the client is closed; nothing was stored", unprocessed=True)

    def begin(self, *settled_queues: str) -> Callable[[], None]:
        """Records the start of a write, and returns the function that records its end. See `check_open`."""
        self.check_open()
        ended = asyncio.get_running_loop().create_future()
        self._running[ended] = settled_queues

        def end() -> None:
            del self._running[ended]
            if not ended.get_loop().is_closed():
                ended.set_result(None)

        return end

    @contextmanager
    def track(self, *settled_queues: str) -> Iterator[None]:
        """Encloses one write. See `begin`."""
        end = self.begin(*settled_queues)
        try:
            yield
        finally:
            end()

    def settling(self, queue: str) -> list[asyncio.Future[None]]:
        """The ends of the running writes that settle messages of `queue`."""
        return [ended for ended, queues in self._running.items() if queue in queues]

    def close(self) -> list[asyncio.Future[None]]:
        """Refuses further writes, and returns the ends of the running ones."""
        self._is_closed = True
        return list(self._running)


class QueueStub:
    """Makes calls with one deadline, in seconds. Copies share the connection and the batches."""

    def __init__(self, rpc: Rpc, deadline: float) -> None:
        self.rpc, self.deadline, self.process = rpc, deadline, _process.current()
        # Only queues with pending settlements have an entry.
        self._settlers: dict[str, Batcher[Settlement, None]] = {}
        # The settlements without a response, by queue and receipt. They outlive a cancelled batcher.
        self.unsettled: dict[tuple[str, str], Nack | None] = {}
        self._transactions = Transactions(rpc)
        self.writes = Writes()

    def with_deadline(self, seconds: float) -> QueueStub:
        stub = copy.copy(self)
        stub.deadline = seconds
        return stub

    async def publish(self, request: proto.PublishRequest) -> Sequence[proto.PublishResult]:
        if not request.messages:
            return []
        async with self.rpc.sequenced(request):
            results = (await self.rpc.call(request, self.deadline)).results
        if len(results) != len(request.messages):
            raise Internal("the publish response does not have one result per message")
        return results

    async def publish_to_queue(self, queue: str, messages: Sequence[proto.Message]) -> list[Published]:
        request = proto.PublishRequest(queue=queue, messages=messages)
        return [Published(result.sequence, result.duplicate) for result in await self.publish(request)]

    async def ack_and_publish(
        self, queue: str, receipt: str, publish: proto.PublishRequest
    ) -> Sequence[proto.PublishResult]:
        with self.writes.track(queue):
            return (await self._transactions.commit(queue, receipt, publish, self.deadline)).results

    def ack(self, queue: str, receipts: Sequence[str]) -> Awaitable[list[ReceiptError]]:
        return self._in_chunks(receipts, lambda chunk: proto.AckRequest(queue=queue, receipts=chunk))

    def nack(self, queue: str, receipts: Sequence[str], nack: Nack) -> Awaitable[list[ReceiptError]]:
        def request(chunk: Sequence[str]) -> proto.NackRequest:
            return proto.NackRequest(
                queue=queue,
                receipts=chunk,
                delay=duration(nack.delay),
                dead_letter=nack.dead_letter,
                reason=nack.reason,
                unstarted=nack.unstarted,
                snooze=nack.snooze,
            )

        return self._in_chunks(receipts, request)

    def extend(
        self, queue: str, receipts: Sequence[str], lease: Seconds | None
    ) -> Awaitable[list[ReceiptError]]:
        length = duration(lease)
        return self._in_chunks(
            receipts, lambda chunk: proto.ExtendRequest(queue=queue, receipts=chunk, lease_duration=length)
        )

    async def _in_chunks(
        self, receipts: Sequence[str], request: Callable[[Sequence[str]], Any]
    ) -> list[ReceiptError]:
        if isinstance(receipts, str):
            raise TypeError("expected a list of receipts, got str; put a single receipt in a list")
        failed: list[ReceiptError] = []
        for start in range(0, len(receipts), ITEMS_MAX):
            response = await self.rpc.call(request(receipts[start : start + ITEMS_MAX]), self.deadline)
            failed += map(ReceiptError.of, response.failures)
        return failed

    def settle(
        self, queue: str, receipt: str, nack: Nack | None, trace: Any = None, linger: float = 0
    ) -> asyncio.Future[None]:
        """Enqueues an ack (`nack` is None) or a nack; see `Batcher.put`."""
        settler = self._settlers.get(queue)
        if settler is None:
            # The batcher also serves other copies of this stub, so it must not inherit a short deadline.
            stub = self.with_deadline(SETTLEMENT_DEADLINE)
            settler = self._settlers[queue] = Batcher(
                lambda batch: stub._settle_batch(queue, batch),
                items_max=ITEMS_MAX,
                calls_max=CALLS_MAX,
                overlap_after=OVERLAP_AFTER,
                on_idle=lambda: self._settlers.pop(queue),
            )
        self.unsettled[queue, receipt] = nack
        settlement = settler.put((receipt, nack, trace), 0, linger)
        if nack is not None and nack.unstarted:
            # Other workers wait for this message, and the next handler may block the event loop for long.
            settler.expedite()
        return settlement

    async def settled(self) -> None:
        """Waits for the pending settlements."""
        for settler in list(self._settlers.values()):
            await settler.flushed()

    async def resettle(self, other: QueueStub) -> None:
        """Sends the settlements that have no response through `other`. Repeating one is harmless."""
        sent = {key: other.settle(*key, nack) for key, nack in self.unsettled.items()}
        await other.settled()
        for key, settlement in sent.items():
            if isinstance(settlement.exception(), ReceiptError | None):
                self.unsettled.pop(key, None)

    async def wait_for_settlement(self, settlement: asyncio.Future[None]) -> None:
        """Waits until the deadline, without cancelling the settlement."""
        if not settlement.done():
            await asyncio.wait({settlement}, timeout=self.deadline)
        if not settlement.done():
            raise DeadlineExceeded(
                "no response before the deadline; the settlement continues in the background"
            )
        settlement.result()

    async def flush_settlements(self, queue: str, timeout: float | None = None) -> None:
        """Waits for the queue's pending settlements and transactions, for up to `timeout` seconds."""
        settler = self._settlers.get(queue)
        flushing = [asyncio.ensure_future(settler.flushed())] if settler else []
        if pending := [*flushing, *self.writes.settling(queue)]:
            await asyncio.wait(pending, timeout=timeout)
        for task in flushing:
            task.cancel()

    async def flush_all_settlements(self, timeout: float) -> None:
        await asyncio.gather(*(self.flush_settlements(queue, timeout) for queue in self._settlers))

    def resume_settlements(self, queue: str) -> bool:
        """Sends the queue's settlements again if their tasks were cancelled. Returns whether it did."""
        if queue in self._settlers:
            return False
        for (name, receipt), nack in list(self.unsettled.items()):
            if name == queue:
                self.settle(queue, receipt, nack)
        return queue in self._settlers

    async def _settle_batch(self, queue: str, batch: list[Settlement]) -> list[BaseException | None]:
        """Makes one call for the acks, and one for each distinct set of nack options."""
        groups: dict[Nack | None, list[str]] = {}
        # A call belongs to the trace of its first receipt.
        traces: dict[Nack | None, Any] = {}
        for receipt, nack, trace in batch:
            groups.setdefault(nack, []).append(receipt)
            traces.setdefault(nack, trace)

        async def settle(nack: Nack | None, receipts: list[str]) -> dict[str, BbqError]:
            try:
                with _tracing.use_context(traces[nack]):
                    call = self.ack(queue, receipts) if nack is None else self.nack(queue, receipts, nack)
                    return {error.receipt: error for error in await call}
            except BbqError as error:
                return dict.fromkeys(receipts, error)

        pending = [settle(*group) for group in groups.items()]
        # `gather` costs a task and three loop iterations, so skip it for a single call.
        outcomes = [await pending[0]] if len(pending) == 1 else await asyncio.gather(*pending)
        failed = dict(zip(groups, outcomes, strict=True))
        for receipt, _, _ in batch:
            self.unsettled.pop((queue, receipt), None)
        return [failed[nack].get(receipt) for receipt, nack, _ in batch]


class SharedCall(Call[proto.TransactResponse]):
    """A call for several transactions. It is retried only to resolve an unknown outcome."""

    def _is_retryable(self, error: BbqError) -> bool:
        # A full queue may never have space for all of them at once.
        return (
            self._maybe_processed
            and error.reason not in ("QUEUE_FULL", "QUOTA_EXCEEDED")
            and super()._is_retryable(error)
        )


class Transactions:
    """Lets the `ack_and_publish` calls of one loop iteration share an RPC. None waits for an earlier RPC.

    If the server rejects a shared call, each transaction is retried separately, so a stale receipt or an
    invalid message fails only its own. A shared call that may have been processed is retried unchanged,
    because the server deduplicates only an identical request.
    """

    def __init__(self, rpc: Rpc) -> None:
        self._rpc = rpc
        self._pending: dict[object, list[Member]] = {}
        # The event loop holds only weak references to tasks.
        self._tasks: set[asyncio.Task[None]] = set()

    async def commit(
        self, queue: str, receipt: str, publish: proto.PublishRequest, deadline: float
    ) -> proto.PublishResponse:
        """Acks and publishes atomically. `receipt` is empty for a message of an at-most-once queue."""
        loop = asyncio.get_running_loop()
        end = Deadline.after(deadline)
        # The receipt makes a second commit impossible, even under another transaction id.
        if receipt and publish.ByteSize() <= SHARED_BYTES_MAX:
            key = queue, publish.queue, publish.topic, deadline, end.is_absolute
            if key not in self._pending:
                loop.call_soon(self._send, key, queue, end)
            committed: asyncio.Future[proto.PublishResponse | None] = loop.create_future()
            self._pending.setdefault(key, []).append((receipt, publish, committed))
            if (response := await committed) is not None:
                return response
        request = _request(queue, [receipt] if receipt else [], [publish])
        return _responses(request, await Call(self._rpc, request, end).run())[0]

    def _send(self, key: object, queue: str, end: Deadline) -> None:
        members = self._pending.pop(key)
        if len(members) == 1:
            _resolve(members, None)
            return
        for start in range(0, len(members), SHARED_MAX):
            task = asyncio.create_task(self._commit_shared(queue, members[start : start + SHARED_MAX], end))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _commit_shared(self, queue: str, members: list[Member], end: Deadline) -> None:
        members = [
            (receipt, publish, committed)
            for receipt, publish, committed in members
            if not committed.cancelled()
        ]
        if not members:
            return
        request = _request(
            queue, [receipt for receipt, _, _ in members], [publish for _, publish, _ in members]
        )
        try:
            responses = _responses(request, await SharedCall(self._rpc, request, end).run())
        except Exception as error:
            _resolve(members, None if isinstance(error, BbqError) and error.is_unprocessed else error)
        except asyncio.CancelledError:
            _resolve(members, Closed("the event loop stopped during the call"))
            raise
        else:
            for member, response in zip(members, responses, strict=True):
                _resolve([member], response)


def _request(queue: str, receipts: list[str], publishes: list[proto.PublishRequest]) -> proto.TransactRequest:
    acks = [proto.AckRequest(queue=queue, receipts=receipts)] if receipts else []
    return proto.TransactRequest(acks=acks, publishes=publishes, transaction_id=secrets.token_hex(16))


def _responses(
    request: proto.TransactRequest, response: proto.TransactResponse
) -> Sequence[proto.PublishResponse]:
    if len(response.publishes) != len(request.publishes):
        raise Internal("the transaction's response does not have one result per publish")
    return response.publishes


def _resolve(members: list[Member], outcome: proto.PublishResponse | Exception | None) -> None:
    for _, _, committed in members:
        if committed.done():
            continue
        if isinstance(outcome, Exception):
            committed.set_exception(copy.copy(outcome))
        else:
            committed.set_result(outcome)
