"""The client for asyncio: one connection, a deadline, and every call."""

from __future__ import annotations

import asyncio
import copy
import os
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Sequence
from typing import TYPE_CHECKING, Any, TypeVar, Unpack

from google.protobuf.message import Message as WireMessage

from . import _tracing, proto, settings
from ._batcher import Batcher
from ._calls import Calls, Stream
from ._schema import Request, StreamRequest
from ._singles import Singles
from ._transactions import Transactions
from .delivery import AsyncDelivery, Nack
from .errors import AlreadyExists, BbqError, DeadlineExceeded, Internal, ReceiptError
from .message import Message, Published, Seconds, all_to_wire, duration, to_wire
from .profile import Profile
from .publisher import AsyncPublisher
from .subscription import AsyncSubscription, ConsumerOptions, SubscribeOptions
from .worker import GRACE, Handler, Worker

if TYPE_CHECKING:
    from types import TracebackType

Response = TypeVar("Response", bound=WireMessage)

# How long a call may take unless the client is told otherwise, in seconds.
DEADLINE = 30.0
# How long a settlement is tried: what was done while the server was away is not done again when it is back.
SETTLING = 600.0
# The most receipts, or messages, of one call.
ITEMS_MAX = 10_000
BYTES_MAX = 1024 * 1024
# How many calls go on at once for what shares them: single messages to a queue, and settlements there.
CALLS_MAX = 4
# How long `close` waits for what publishers took, whose loss loses messages, and for settlements, whose loss only brings
# their messages again; in seconds.
CLOSE_PUBLISHERS = 10.0
CLOSE_SETTLEMENTS = 2.0


class AsyncClient:
    """A client of one server; made by `async with AsyncClient.connect() as client`, or by `await AsyncClient.connect()`.

    A call that gets no answer, or is told to come back, is repeated within its deadline with backoff and jitter, if doing it twice is the same
    as doing it once. Publishing is such a call.
    """

    def __init__(self, profile: Profile) -> None:
        self._calls = Calls(profile)
        self._consumer_name = ""
        self.deadline = DEADLINE
        # Shared, like the connection, by all clients that are made of this one.
        self._settlers: dict[str, Batcher[tuple[str, Nack | None, Any], None]] = {}
        self._singles: dict[str, Singles] = {}
        self._transactions = Transactions(self._calls)
        self._subscriptions: set[AsyncSubscription] = set()
        self._workers: set[Worker] = set()
        self._tasks: set[asyncio.Task[Any]] = set()
        self._publishers: weakref.WeakSet[AsyncPublisher] = weakref.WeakSet()

    @classmethod
    def connect(
        cls, profile: Profile | str | os.PathLike[str] | None = None, *, wait: float = DEADLINE
    ) -> Connecting:
        """Connects to the server of a profile, or of a profile's file; without one to that of `Profile.find()`.

        Waits up to `wait` seconds for a server that is not there yet, then raises ConnectFailed; a CertificateError and a ProfileError come at
        once. The connection is made again whenever it is lost.
        """
        return Connecting(profile, wait)

    def with_deadline(self, seconds: float) -> AsyncClient:
        """A client on the same connection whose calls may take so long."""
        client = copy.copy(self)
        client.deadline = seconds
        return client

    def with_consumer_name(self, name: str) -> AsyncClient:
        """A client on the same connection whose consumers `bbq leases` shows under this name."""
        client = copy.copy(self)
        client._consumer_name = name
        return client

    async def close(self) -> None:
        """Stops workers as SIGTERM does, and waits for what publishers took, for 10 s at most, and for settlements on their way. Then ends
        all subscriptions, calls and the connection of this client and of those that were made of it. The server gives back at once
        what was held. Calls after it raise Closed.

        Raises the first error of a message that was still on its way from a publisher.
        """
        await asyncio.gather(*(worker.stop_and_wait() for worker in self._workers))
        publishing = [asyncio.ensure_future(publisher._drain()) for publisher in self._publishers]
        await asyncio.gather(*map(self._settled, list(self._settlers)))
        if publishing:
            await asyncio.wait(publishing, timeout=CLOSE_PUBLISHERS)
        await asyncio.gather(*(subscription._end() for subscription in list(self._subscriptions)))
        await self._calls.wire.close()
        # What was still on its way fails now.
        for outcome in await asyncio.gather(*publishing, return_exceptions=True):
            if outcome is not None:
                raise outcome

    def _keep_task(self, task: asyncio.Task[Any]) -> None:
        """Lets a task end by itself, whatever becomes of it: the event loop alone would forget it."""
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(lambda ended: ended.cancelled() or ended.exception())

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def call(self, request: Request[Response], *, deadline: float | None = None) -> Response:
        """Makes any call of the API that has one answer: `await client.call(proto.GetQueueRequest(name="jobs"))`."""
        return await self._calls.call(request, self.deadline if deadline is None else deadline)

    async def stream(self, request: StreamRequest[Response]) -> AsyncIterator[Response]:
        """Makes any call of the API that is answered with a stream, which lasts as long as it is read."""
        stream: Stream[Response] = await self._calls.open(request)
        try:
            async for response in stream:
                yield response
        finally:
            await stream.aclose()

    async def publish(self, queue: str, message: Message | bytes | str) -> int:
        """Publishes one message and returns its number in the queue once it is confirmed. Many at once share their calls."""
        wire = to_wire(message)
        singles = self._singles.get(queue)
        if singles is None:
            singles = self._singles[queue] = Singles(
                self._calls,
                queue,
                items_max=ITEMS_MAX,
                bytes_max=BYTES_MAX,
                calls_max=CALLS_MAX,
                on_idle=lambda: self._singles.pop(queue),
            )
        with _tracing.send(queue, [wire]) as span:
            sequence = (await singles.put(wire, self.deadline)).sequence
            span.is_about(sequence)
        return sequence

    async def publish_all(self, queue: str, messages: Sequence[Message | bytes | str]) -> list[Published]:
        """Publishes messages, all or none, in order."""
        wires = all_to_wire(messages)
        with _tracing.send(queue, wires, batch=True):
            return await self._publish_to_queue(queue, wires)

    async def publish_to_topic(
        self, topic: str, routing_key: str, messages: Sequence[Message | bytes | str]
    ) -> list[dict[str, int]]:
        """Publishes messages to a topic, all or none: for each the queues that took it, with its number there."""
        wires = all_to_wire(messages)
        with _tracing.send(topic, wires, batch=True):
            request = proto.PublishRequest(topic=topic, routing_key=routing_key, messages=wires)
            return [{to.queue: to.sequence for to in result.routed} for result in await self._publish(request)]

    async def _publish_to_queue(self, queue: str, messages: Sequence[proto.Message]) -> list[Published]:
        request = proto.PublishRequest(queue=queue, messages=messages)
        return [Published(result.sequence, result.duplicate) for result in await self._publish(request)]

    async def _publish(self, request: proto.PublishRequest) -> Sequence[proto.PublishResult]:
        if not request.messages:
            return []
        async with self._calls.producer.number(request):
            results = (await self.call(request)).results
        if len(results) != len(request.messages):
            raise Internal("the server's answer to a publish does not have one result for each message")
        return results

    def publisher(
        self,
        queue: str,
        *,
        call_messages_max: int = 1_000,
        call_bytes_max: int = BYTES_MAX,
        calls_in_flight: int = 1,
        unconfirmed_max: int = 10_000,
    ) -> AsyncPublisher:
        """A publisher that batches by itself; `call_bytes_max` counts encoded messages, and a larger one goes alone. More than one of
        `calls_in_flight` hides the round trip, and gives up the order between calls."""
        publisher = AsyncPublisher(self, queue, call_messages_max, call_bytes_max, calls_in_flight, unconfirmed_max)
        self._publishers.add(publisher)
        return publisher

    def subscribe(self, queue: str, **options: Unpack[SubscribeOptions]) -> AsyncSubscription:
        """Subscribes to a queue: deliveries as an async iterator."""
        subscription = AsyncSubscription(self, queue, options)
        self._subscriptions.add(subscription)
        return subscription

    async def work(
        self, queue: str, handler: Handler, *, concurrency: int = 8, grace: float = GRACE, **options: Unpack[ConsumerOptions]
    ) -> None:
        """Calls `handler` for each message of a queue, `concurrency` at once, until SIGTERM or SIGINT comes or the client is closed.

        A message is acked when its handler returns, and comes again when it raises; see `Permanent` and `RetryAfter`. A handler that is no
        coroutine function runs in a thread and gets a blocking `Delivery`. If the lease of a message is lost its handler is cancelled.
        At the end handlers have `grace` seconds to finish; then they are cancelled and their messages given back. Connections that are lost and
        servers that restart end nothing.
        """
        await self._run(Worker(self, queue, handler, concurrency, grace, options))

    async def _run(self, worker: Worker) -> None:
        self._workers.add(worker)
        try:
            await worker.run()
        finally:
            self._workers.discard(worker)

    async def receive(
        self, queue: str, *, max_messages: int = 1, wait: Seconds = 0, lease: Seconds | None = None
    ) -> list[AsyncDelivery]:
        """Waits up to `wait` seconds for messages and returns at most `max_messages`, none if none came. Their leases are
        not extended by themselves."""
        request = proto.ReceiveRequest(
            queue=queue,
            max_messages=max_messages,
            wait=duration(wait),
            lease_duration=duration(lease),
            consumer_name=self._consumer_name,
        )
        with _tracing.receive(queue) as span:
            response = await self.call(request, deadline=self.deadline + request.wait.seconds + 1)
            deliveries = [AsyncDelivery(queue, wire, self, None) for wire in response.deliveries]
            span.has(deliveries)
        return deliveries

    async def ack(self, queue: str, receipts: Sequence[str]) -> list[ReceiptError]:
        """Settles messages for good; returns the receipts that settled nothing."""
        with _tracing.settle_all("ack", queue, len(receipts)):
            return await self._ack(queue, receipts)

    async def nack(self, queue: str, receipts: Sequence[str], how: Nack = Nack()) -> list[ReceiptError]:
        """Gives messages back; returns the receipts that gave nothing back."""
        with _tracing.settle_all("nack", queue, len(receipts)):
            return await self._nack(queue, receipts, how)

    async def _ack(self, queue: str, receipts: Sequence[str]) -> list[ReceiptError]:
        return await self._each(receipts, lambda part: self.call(proto.AckRequest(queue=queue, receipts=part)))

    async def _nack(self, queue: str, receipts: Sequence[str], how: Nack) -> list[ReceiptError]:
        def nack(part: Sequence[str]) -> Awaitable[proto.NackResponse]:
            request = proto.NackRequest(
                queue=queue,
                receipts=part,
                delay=duration(how.delay),
                dead_letter=how.dead_letter,
                reason=how.reason,
                unstarted=how.unstarted,
            )
            return self.call(request)

        return await self._each(receipts, nack)

    async def extend(self, queue: str, receipts: Sequence[str], lease: Seconds | None = None) -> list[ReceiptError]:
        """Moves the end of leases to `lease` seconds from now, or to what the queue says; returns the receipts that
        extended nothing."""
        lease_duration = duration(lease)
        return await self._each(
            receipts,
            lambda part: self.call(proto.ExtendRequest(queue=queue, receipts=part, lease_duration=lease_duration)),
        )

    async def _each(self, receipts: Sequence[str], settle: Callable[[Sequence[str]], Awaitable[Any]]) -> list[ReceiptError]:
        if isinstance(receipts, str):
            raise TypeError("expected a list of receipts, got str; put a single receipt in a list")
        failed: list[ReceiptError] = []
        for at in range(0, len(receipts), ITEMS_MAX):
            failed += map(ReceiptError.of, (await settle(receipts[at : at + ITEMS_MAX])).failures)
        return failed

    async def ensure_queue(self, name: str, **given: Unpack[settings.Settings]) -> None:
        """Makes the queue, or changes those of the given settings that are not so yet: afterwards it is as asked."""
        wanted = settings.to_wire(given)
        try:
            await self.call(proto.CreateQueueRequest(name=name, settings=wanted))
        except AlreadyExists:
            actual = (await self.call(proto.GetQueueRequest(name=name))).queue.settings
            mask = settings.differing(given, wanted, actual)
            if mask.paths:
                await self.call(proto.UpdateQueueRequest(name=name, settings=wanted, update_mask=mask))

    async def create_binding(
        self, topic: str, queue: str, pattern: str = "", attributes: dict[str, str] | None = None
    ) -> None:
        """Lets a queue take what a topic gets, if its routing key matches `pattern`. Makes the topic if it is not there."""
        await self.call(proto.CreateTopicRequest(name=topic))
        binding = proto.Binding(queue=queue, pattern=pattern, attributes=attributes or {})
        await self.call(proto.CreateBindingRequest(topic=topic, binding=binding))

    async def delete_binding(
        self, topic: str, queue: str, pattern: str = "", attributes: dict[str, str] | None = None
    ) -> None:
        """Takes a binding back, which is named exactly as it was made."""
        binding = proto.Binding(queue=queue, pattern=pattern, attributes=attributes or {})
        await self.call(proto.DeleteBindingRequest(topic=topic, binding=binding))

    async def watch_stats(
        self, queue: str = "", *, prefix: str = "", interval: Seconds | None = None
    ) -> AsyncIterator[proto.WatchStatsResponse]:
        """Reports depths and rates, of one queue, of those with a prefix, or of all, for as long as it is read."""
        request = proto.WatchStatsRequest(queue=queue, prefix=prefix, interval=duration(interval))
        async for response in self.stream(request):
            # An empty one only keeps the connection alive.
            if response.HasField("at"):
                yield response

    def _settle(self, queue: str, receipt: str, nack: Nack | None, trace: Any = None) -> asyncio.Future[None]:
        """One settlement; those of a moment share a call, which is made whether or not anyone waits."""
        settler = self._settlers.get(queue)
        if settler is None:
            # It outlives the client that needs it first, whose deadline may be a short one.
            patient = self.with_deadline(SETTLING)
            settler = self._settlers[queue] = Batcher(
                lambda batch: patient._settle_all(queue, batch),
                items_max=ITEMS_MAX,
                calls_max=CALLS_MAX,
                on_idle=lambda: self._settlers.pop(queue),
            )
        return settler.put((receipt, nack, trace))

    async def _within_deadline(self, settlement: asyncio.Future[None]) -> None:
        if not settlement.done():
            await asyncio.wait({settlement}, timeout=self.deadline)
        if not settlement.done():
            raise DeadlineExceeded("the settlement has no answer yet; it goes on")
        settlement.result()

    async def _settled(self, queue: str) -> None:
        """Waits until what was settled is answered, but not for long."""
        if settler := self._settlers.get(queue):
            flushing = asyncio.ensure_future(settler.flushed())
            await asyncio.wait({flushing}, timeout=CLOSE_SETTLEMENTS)
            flushing.cancel()

    async def _settle_all(self, queue: str, batch: list[tuple[str, Nack | None, Any]]) -> list[BaseException | None]:
        by_verdict: dict[Nack | None, list[str]] = {}
        # A call belongs to the trace of its first receipt.
        traces: dict[Nack | None, Any] = {}
        for receipt, verdict, trace in batch:
            by_verdict.setdefault(verdict, []).append(receipt)
            traces.setdefault(verdict, trace)

        async def settle(verdict: Nack | None, receipts: list[str]) -> dict[str, BbqError]:
            try:
                with _tracing.within(traces[verdict]):
                    failed = await (self._ack(queue, receipts) if verdict is None else self._nack(queue, receipts, verdict))
            except BbqError as error:
                return dict.fromkeys(receipts, error)
            return {error.receipt: error for error in failed}

        calls = [settle(*group) for group in by_verdict.items()]
        # `gather` costs a task and three turns of the loop.
        outcomes = [await calls[0]] if len(calls) == 1 else await asyncio.gather(*calls)
        failed = dict(zip(by_verdict, outcomes, strict=True))
        return [failed[verdict].get(receipt) for receipt, verdict, _ in batch]


class Connecting:
    """What `AsyncClient.connect` returns: to be awaited, or entered with `async with`."""

    def __init__(self, profile: Profile | str | os.PathLike[str] | None, wait: float) -> None:
        self._profile, self._wait = profile, wait
        self._client: AsyncClient | None = None

    def __await__(self) -> Generator[Any, None, AsyncClient]:
        return self._connect().__await__()

    async def _connect(self) -> AsyncClient:
        given = self._profile
        client = self._client = AsyncClient(given if isinstance(given, Profile) else Profile.find(given))
        await client._calls.connect(self._wait)
        return client

    async def __aenter__(self) -> AsyncClient:
        return await self._connect()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._client is not None:
            await self._client.close()
