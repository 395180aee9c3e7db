"""A server that a test drives by hand, in its own process: what it was asked, and what it answers."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any
from unittest import IsolatedAsyncioTestCase

import grpc
from bbq_client import AsyncClient, AsyncDelivery, Profile, proto
from bbq_client._schema import METHODS
from google.protobuf.any_pb2 import Any as Packed
from google.protobuf.duration_pb2 import Duration
from grpc import aio

# What must happen happens within this time, in seconds, on a busy machine too; nothing waits for it to pass.
BOUND = 60.0

Code = grpc.StatusCode


class Refusal(Exception):
    """What the server answers instead."""

    def __init__(
        self, code: grpc.StatusCode, reason: str = "", retry: float | None = None, leader: str | None = None
    ) -> None:
        self.code, self.reason = code, reason
        # What a node of a cluster says of who leads.
        self.leader = leader
        details = []
        if reason:
            details.append(Packed(type_url="type.googleapis.com/google.rpc.ErrorInfo", value=field(1, reason.encode())))
        if retry is not None:
            wait = Duration(nanos=round(retry * 1e9)).SerializeToString()
            details.append(Packed(type_url="type.googleapis.com/google.rpc.RetryInfo", value=field(1, wait)))
        self.status = b"".join(field(3, detail.SerializeToString()) for detail in details)


def field(number: int, value: bytes) -> bytes:
    """A field of a message, shorter than 16 KiB."""
    return bytes([number << 3 | 2, len(value) & 0x7F | 0x80, len(value) >> 7]) + value


class Server(grpc.GenericRpcHandler):  # type: ignore[misc]
    """Takes all that is asked, unless a test puts something else in its place."""

    def __init__(self) -> None:
        self.published: list[proto.PublishRequest] = []
        self.transacted: list[proto.TransactRequest] = []
        self.settled: list[tuple[str, str]] = []
        self.nacks: list[proto.NackRequest] = []
        self.subscribed: list[proto.SubscribeRequest] = []
        # How many subscriptions stand, and which are the latest of their sessions.
        self.streams = 0
        self.latest: dict[str, asyncio.Event] = {}
        # What subscriptions get, until a refusal ends one.
        self.outgoing: asyncio.Queue[proto.SubscribeResponse | Refusal] = asyncio.Queue()
        self.on_publish: Callable[[proto.PublishRequest], Awaitable[None]] | None = None
        self.on_transact: Callable[[proto.TransactRequest], Awaitable[None]] | None = None
        self.on_settle: Callable[[], Awaitable[None]] | None = None
        # Receipts that can't be extended.
        self.expired: set[str] = set()
        # The traces that calls belong to.
        self.traceparents: list[tuple[str, str]] = []

    def service(self, details: Any) -> Any:
        """What answers a call: the method of this class with its name."""
        found = [(request, method) for request, method in METHODS.items() if method.path == details.method]
        if not found:
            return None
        request, method = found[0]
        name = re.sub("(?<!^)(?=[A-Z])", "_", details.method.rpartition("/")[2]).lower()
        answer = getattr(self, name)
        streams = name == "subscribe"

        async def one(request: Any, context: Any) -> Any:
            headers = dict(context.invocation_metadata())
            if "traceparent" in headers:
                self.traceparents.append((details.method.rpartition("/")[2], headers["traceparent"]))
            try:
                return await answer(request)
            except Refusal as refusal:
                await refuse(context, refusal)

        async def many(request: Any, context: Any) -> AsyncIterator[Any]:
            await context.send_initial_metadata(())
            try:
                async for response in answer(request):
                    yield response
            except Refusal as refusal:
                await refuse(context, refusal)

        make = grpc.unary_stream_rpc_method_handler if streams else grpc.unary_unary_rpc_method_handler
        decode, encode = request.FromString, method.response.SerializeToString
        return make(many if streams else one, request_deserializer=decode, response_serializer=encode)

    async def publish(self, request: proto.PublishRequest) -> proto.PublishResponse:
        if self.on_publish:
            await self.on_publish(request)
        self.published.append(request)
        return proto.PublishResponse(results=[proto.PublishResult(sequence=1) for _ in request.messages])

    async def transact(self, request: proto.TransactRequest) -> proto.TransactResponse:
        self.transacted.append(request)
        if self.on_transact:
            await self.on_transact(request)
        self.settled += [("transact", receipt) for ack in request.acks for receipt in ack.receipts]
        return proto.TransactResponse()

    async def subscribe(self, request: proto.SubscribeRequest) -> AsyncIterator[proto.SubscribeResponse]:
        self.subscribed.append(request)
        if before := self.latest.get(request.session):
            before.set()
        taken = self.latest[request.session] = asyncio.Event()
        self.streams += 1
        ending = asyncio.create_task(taken.wait())
        coming: asyncio.Task[proto.SubscribeResponse | Refusal] | None = None
        try:
            while True:
                coming = asyncio.create_task(self.outgoing.get())
                await asyncio.wait({coming, ending}, return_when=asyncio.FIRST_COMPLETED)
                if not coming.done():
                    raise Refusal(Code.ABORTED, "SESSION_TAKEN")
                response = coming.result()
                if isinstance(response, Refusal):
                    raise response
                yield response
        finally:
            self.streams -= 1
            for task in filter(None, (ending, coming)):
                task.cancel()

    async def ack(self, request: proto.AckRequest) -> proto.AckResponse:
        await self._settle("ack", request.receipts)
        return proto.AckResponse()

    async def nack(self, request: proto.NackRequest) -> proto.NackResponse:
        self.nacks.append(request)
        await self._settle("nack", request.receipts)
        return proto.NackResponse()

    async def extend(self, request: proto.ExtendRequest) -> proto.ExtendResponse:
        await self._settle("extend", request.receipts)
        failed = [receipt for receipt in request.receipts if receipt in self.expired]
        return proto.ExtendResponse(failures=[proto.ReceiptFailure(receipt=receipt) for receipt in failed])

    async def _settle(self, how: str, receipts: Any) -> None:
        if self.on_settle:
            await self.on_settle()
        self.settled += [(how, receipt) for receipt in receipts]

    def deliver(self, *bodies: str, attempt: int = 1, lease: float = 600) -> None:
        """One response with a message for each body, whose receipt it is, too. Its sequence is its first letter."""
        self.outgoing.put_nowait(
            proto.SubscribeResponse(
                deliveries=[
                    proto.Delivery(
                        receipt=body,
                        sequence=ord(body[0]),
                        attempt=attempt,
                        lease_remaining=Duration(seconds=int(lease), nanos=int(lease % 1 * 1e9)),
                        message=proto.Message(body=body.encode()),
                    )
                    for body in bodies
                ]
            )
        )

    def lose(self, receipt: str) -> None:
        """Tells a consumer that it does not hold a message any more."""
        expired = proto.ReceiptFailure(receipt=receipt, reason=proto.ReceiptFailureReason.EXPIRED)
        self.outgoing.put_nowait(proto.SubscribeResponse(lost=[expired]))

    def restart(self) -> None:
        """Ends a stream as a server does that goes away for a moment."""
        self.outgoing.put_nowait(Refusal(Code.UNAVAILABLE, "DRAINING", retry=0.001))


async def refuse(context: Any, refusal: Refusal) -> None:
    metadata: tuple[tuple[str, str | bytes], ...] = (("grpc-status-details-bin", refusal.status),)
    if refusal.leader is not None:
        metadata += (("bbq-leader", refusal.leader),)
    await context.abort(refusal.code, f"refused as {refusal.reason}", metadata)


async def serving(server: Server) -> tuple[aio.Server, Profile]:
    """A server on a free port, and its profile."""
    listening = aio.server(options=[("grpc.so_reuseport", 0)])
    listening.add_generic_rpc_handlers((server,))
    port = listening.add_insecure_port("127.0.0.1:0")
    await listening.start()
    return listening, Profile(f"http://127.0.0.1:{port}")


class Case(IsolatedAsyncioTestCase):
    """A test with a server and a client of it."""

    async def asyncSetUp(self) -> None:
        self.server = Server()
        self.listening, self.profile = await serving(self.server)
        self.client = await AsyncClient.connect(self.profile)

    async def asyncTearDown(self) -> None:
        await asyncio.wait_for(self.client.close(), BOUND)
        await self.listening.stop(None)

    async def until(self, fact: Callable[[], bool]) -> None:
        """Waits for a fact."""
        async with asyncio.timeout(BOUND):
            while not fact():
                await asyncio.sleep(0.001)


async def next_of(subscription: AsyncIterator[AsyncDelivery]) -> AsyncDelivery:
    """The next delivery, which must come."""
    return await asyncio.wait_for(anext(subscription), BOUND)
