"""The unary calls of QueueService: publish, ack, nack, extend and transact.

A `QueueStub` numbers publishes and transactions so that they can be repeated, splits long lists of receipts,
and lets concurrent transactions share a call.
"""

from __future__ import annotations

import asyncio
import copy
import secrets
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

from google.protobuf.message import Message as WireMessage

from . import _process, proto
from ._background import Condition
from ._namespaces import namespace_of
from ._pacing import Pacer
from ._rpc import Call, Rpc
from .errors import BbqError, Closed, Internal, ReceiptError
from .message import Nack, Seconds, duration
from .profile import Profile

# The server's limit on the receipts or messages of one call.
ITEMS_MAX = 10_000
# The server's limit on the distance between a producer's first unconfirmed sequence number and its newest.
UNCONFIRMED_MAX = 10_000
# Beyond this many namespaces, the producers without unconfirmed calls are forgotten.
PRODUCERS_MAX = 1_000
# These two limits keep a shared transaction within about 1 MiB.
SHARED_MAX, SHARED_BYTES_MAX = 64, 16 * 1024

Numbered = proto.PublishRequest | proto.TransactRequest


class Ack(NamedTuple):
    receipt: str
    # Empty if there is none.
    result: bytes


# An ack, its publish, and a future: the response if the shared call committed, None to go on alone.
Member = tuple[Ack, proto.PublishRequest, asyncio.Future[proto.PublishResponse | None]]


class Writes:
    """Counts the publishes, acks, nacks and transactions that closing waits for. `with` encloses one."""

    def __init__(self) -> None:
        self._running = 0
        self._changed = Condition()
        self._is_closed = False
        # The acks and nacks without an answer that nobody waits for, by queue.
        self.unsettled: Counter[str] = Counter()

    def check_open(self) -> None:
        if self._is_closed:
            raise Closed("the client is closed; nothing was stored", unprocessed=True)

    def begin(self) -> None:
        self._running += 1

    def end(self) -> None:
        self._running -= 1
        self._changed.notify()

    def __enter__(self) -> None:
        self.check_open()
        self.begin()

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        self.end()

    async def close(self, timeout: float) -> None:
        """Refuses further writes, and waits up to `timeout` seconds for the running ones."""
        self._is_closed = True
        await self._changed.until(lambda: not self._running, timeout)


class Producer:
    """A series of sequence numbers, by which the server recognizes a repeated call."""

    def __init__(self) -> None:
        self._id, self._last = secrets.token_hex(16), 0
        # An ordered set, oldest first.
        self._unconfirmed: dict[int, None] = {}

    @property
    def is_idle(self) -> bool:
        return not self._unconfirmed

    @property
    def is_full(self) -> bool:
        return self._last + 1 - next(iter(self._unconfirmed), self._last) >= UNCONFIRMED_MAX

    def number(self, request: Numbered) -> None:
        self._last += 1
        self._unconfirmed[self._last] = None
        request.producer_id, request.request_sequence = self._id, self._last
        request.first_unconfirmed_sequence = next(iter(self._unconfirmed))

    def confirm(self, request: Numbered) -> None:
        del self._unconfirmed[request.request_sequence]


class QueueStub:
    """Makes calls with one timeout, in seconds. Copies share everything else."""

    # None in a test without a server.
    profile: Profile | None = None

    def __init__(self, rpc: Rpc, timeout: float) -> None:
        self.rpc, self.timeout, self.process = rpc, timeout, _process.current()
        self.profile, self.telemetry = rpc.profile, rpc.telemetry
        self.writes = Writes()
        self.pacer = Pacer(rpc.loop)
        # Kept alive by whatever uses this stub, so that the connection is not closed under it.
        self._owner: object = None
        # One per namespace, because namespaces may be served by different clusters.
        self._producers: dict[str, Producer] = {}
        # The transactions of this iteration of the event loop that can share a call.
        self._transactions: dict[object, list[Member]] = {}
        # The event loop holds only weak references to tasks.
        self._tasks: set[asyncio.Task[None]] = set()

    def copy_for(self, owner: object, timeout: float) -> QueueStub:
        stub = copy.copy(self)
        stub._owner, stub.timeout = owner, timeout
        return stub

    def deadline(self) -> float:
        return self.rpc.loop.time() + self.timeout

    def number(self, request: Numbered) -> Producer:
        """Makes `request` idempotent. The caller must `confirm` it when it will not be sent again."""
        namespace = namespace_of(request)
        producer = self._producers.get(namespace)
        if producer is None or producer.is_full:
            if len(self._producers) >= PRODUCERS_MAX:
                for idle in [name for name, other in self._producers.items() if other.is_idle]:
                    del self._producers[idle]
            producer = self._producers[namespace] = Producer()
        producer.number(request)
        return producer

    @contextmanager
    def _numbered(self, request: Numbered) -> Iterator[None]:
        producer = self.number(request)
        try:
            yield
        finally:
            producer.confirm(request)

    async def call(self, request: WireMessage, timeout: float) -> Any:
        """Makes any unary call. A publish or transaction without a `producer_id` gets this client's."""
        deadline = self.rpc.loop.time() + timeout
        if not isinstance(request, Numbered | proto.AckRequest | proto.NackRequest):
            return await Call(self.rpc, request, deadline).run()
        with self.writes:
            if not isinstance(request, Numbered) or request.producer_id:
                return await Call(self.rpc, request, deadline).run()
            with self._numbered(request := copy.copy(request)):
                return await Call(self.rpc, request, deadline).run()

    async def publish(self, request: proto.PublishRequest) -> Sequence[proto.PublishResult]:
        """Publishes atomically."""
        if not request.messages:
            return []
        with self.writes, self._numbered(request):
            return results_of(request, await Call(self.rpc, request, self.deadline()).run())

    def settle(self, queue: str, receipts: Sequence[str], nack: Nack | None) -> Awaitable[list[ReceiptError]]:
        """Acks, or nacks if there is a `nack`."""
        if nack is None:
            return self._in_chunks(receipts, lambda chunk: proto.AckRequest(queue=queue, receipts=chunk))
        return self._in_chunks(receipts, lambda chunk: nack_request(queue, chunk, nack))

    async def ack(self, queue: str, ack: Ack) -> list[ReceiptError]:
        response: proto.AckResponse = await Call(self.rpc, _ack_request(queue, [ack]), self.deadline()).run()
        return [ReceiptError.of(failure) for failure in response.failures]

    def extend(
        self, queue: str, receipts: Sequence[str], lease: Seconds | None
    ) -> Awaitable[list[ReceiptError]]:
        length = duration(lease)
        return self._in_chunks(
            receipts, lambda chunk: proto.ExtendRequest(queue=queue, receipts=chunk, lease_duration=length)
        )

    async def _in_chunks(
        self, receipts: Sequence[str], request: Callable[[Sequence[str]], WireMessage]
    ) -> list[ReceiptError]:
        if isinstance(receipts, str):
            raise TypeError("expected a list of receipts, got str; put a single receipt in a list")
        failed: list[ReceiptError] = []
        for start in range(0, len(receipts), ITEMS_MAX):
            response = await Call(
                self.rpc, request(receipts[start : start + ITEMS_MAX]), self.deadline()
            ).run()
            failed += map(ReceiptError.of, response.failures)
        return failed

    async def ack_and_publish(
        self, queue: str, ack: Ack, publish: proto.PublishRequest
    ) -> Sequence[proto.PublishResult]:
        """Acks and publishes atomically. The receipt is empty for a message of an at-most-once queue.

        The transactions of one loop iteration share a call, which costs far more CPU time than a message. If
        the server refuses that call, each goes on alone, so that a stale receipt fails only its own.
        """
        deadline = self.deadline()
        with self.writes:
            if ack.receipt and publish.ByteSize() + len(ack.result) <= SHARED_BYTES_MAX:
                key = queue, publish.queue, publish.topic, self.timeout
                if key not in self._transactions:
                    self.rpc.loop.call_soon(self._share, key, queue, deadline)
                committed: asyncio.Future[proto.PublishResponse | None] = self.rpc.loop.create_future()
                self._transactions.setdefault(key, []).append((ack, publish, committed))
                if (response := await committed) is not None:
                    return response.results
            (alone,) = await self._transact(Call, queue, [ack] if ack.receipt else [], [publish], deadline)
            return alone.results

    def _share(self, key: object, queue: str, deadline: float) -> None:
        members = [member for member in self._transactions.pop(key) if not member[2].cancelled()]
        if len(members) == 1:
            return members[0][2].set_result(None)
        for start in range(0, len(members), SHARED_MAX):
            task = asyncio.create_task(
                self._commit_shared(queue, members[start : start + SHARED_MAX], deadline)
            )
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _commit_shared(self, queue: str, members: list[Member], deadline: float) -> None:
        acks, publishes, futures = zip(*members, strict=True)
        outcomes: Sequence[proto.PublishResponse | BbqError | None]
        outcomes = [Closed("the event loop stopped during the call")] * len(members)
        try:
            outcomes = await self._transact(_SharedCall, queue, acks, publishes, deadline)
        except BbqError as error:
            outcomes = [None if error.is_unprocessed else error] * len(members)
        finally:
            for future, outcome in zip(futures, outcomes, strict=True):
                if future.done():
                    continue
                if isinstance(outcome, BbqError):
                    future.set_exception(outcome.copy())
                else:
                    future.set_result(outcome)

    async def _transact(
        self,
        call: type[Call],
        queue: str,
        acks: Sequence[Ack],
        publishes: Sequence[proto.PublishRequest],
        deadline: float,
    ) -> Sequence[proto.PublishResponse]:
        request = proto.TransactRequest(acks=[_ack_request(queue, acks)] if acks else [], publishes=publishes)
        with self._numbered(request):
            response: proto.TransactResponse = await call(self.rpc, request, deadline).run()
        if len(response.publishes) != len(publishes):
            raise Internal("the transaction's response does not have one result per publish")
        return response.publishes


class _SharedCall(Call):
    """Repeated only to resolve an unknown outcome: a full queue may never have room for all its members."""

    def _should_repeat(self, error: BbqError) -> bool:
        return self.is_uncertain and super()._should_repeat(error)


def results_of(
    request: proto.PublishRequest, response: proto.PublishResponse
) -> Sequence[proto.PublishResult]:
    if len(response.results) != len(request.messages):
        raise Internal("the publish response does not have one result per message")
    return response.results


def _ack_request(queue: str, acks: Sequence[Ack]) -> proto.AckRequest:
    results = {ack.receipt: ack.result for ack in acks if ack.result}
    return proto.AckRequest(queue=queue, receipts=[ack.receipt for ack in acks], results=results)


def _nack_action(nack: Nack) -> proto.NackAction:
    if nack.dead_letter:
        return proto.NACK_ACTION_DEAD_LETTER
    if nack.snooze:
        return proto.NACK_ACTION_SNOOZE
    if nack.unstarted:
        return proto.NACK_ACTION_UNSTARTED
    return proto.NACK_ACTION_RETRY


def nack_request(queue: str, receipts: Sequence[str], nack: Nack) -> proto.NackRequest:
    return proto.NackRequest(
        queue=queue,
        receipts=receipts,
        delay=duration(nack.delay),
        action=_nack_action(nack),
        reason=nack.reason,
    )
