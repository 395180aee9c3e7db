"""An in-process gRPC server for tests, and a base class that connects a client to it.

The server records every request and succeeds by default. Tests script it through its `on_*` hooks.
"""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any
from unittest import IsolatedAsyncioTestCase

import grpc
from bbq_client import AsyncClient, AsyncDelivery, Profile, proto
from bbq_client._schema import METHODS
from bbq_client.message import duration
from google.protobuf.any_pb2 import Any as Packed
from google.protobuf.duration_pb2 import Duration
from google.protobuf.timestamp_pb2 import Timestamp
from grpc import aio

# The timeout of every wait, in seconds. Generous for busy machines; no passing test waits it out.
TIMEOUT = 60.0

Code = grpc.StatusCode
# By default, grpcio disconnects a client that pings.
SERVER_OPTIONS = [("grpc.so_reuseport", 0), ("grpc.http2.max_ping_strikes", 0)]


class StatusError(Exception):
    """Raise this in a hook to fail the call with a gRPC status."""

    def __init__(
        self, code: grpc.StatusCode, reason: str = "", retry: float | None = None, leader: str | None = None
    ) -> None:
        self.code, self.reason = code, reason
        # The value of the `bbq-leader` header.
        self.leader = leader
        details = []
        if reason:
            details.append(
                Packed(type_url="type.googleapis.com/google.rpc.ErrorInfo", value=field(1, reason.encode()))
            )
        if retry is not None:
            wait = Duration(nanos=round(retry * 1e9)).SerializeToString()
            details.append(Packed(type_url="type.googleapis.com/google.rpc.RetryInfo", value=field(1, wait)))
        self.status = b"".join(field(3, detail.SerializeToString()) for detail in details)


def field(number: int, value: bytes) -> bytes:
    """Encodes a length-delimited protobuf field of less than 16 KiB."""
    return bytes([number << 3 | 2, len(value) & 0x7F | 0x80, len(value) >> 7]) + value


class FakeServer(grpc.GenericRpcHandler):  # type: ignore[misc]
    """A fake QueueService."""

    def __init__(self) -> None:
        self.published: list[proto.PublishRequest] = []
        self.transacted: list[proto.TransactRequest] = []
        self.settled: list[tuple[str, str]] = []
        self.nacks: list[proto.NackRequest] = []
        self.subscribed: list[proto.SubscribeRequest] = []
        # The number of open Subscribe streams, and per session a function that ends its current stream.
        self.streams = 0
        self.latest: dict[str, Callable[[], None]] = {}
        # The responses for subscriptions. An error ends the stream.
        self.outgoing: asyncio.Queue[proto.SubscribeResponse | StatusError] = asyncio.Queue()
        self.on_publish: Callable[[proto.PublishRequest], Awaitable[None]] | None = None
        self.on_transact: Callable[[proto.TransactRequest], Awaitable[None]] | None = None
        self.on_settle: Callable[[], Awaitable[None]] | None = None
        # The settlements that had arrived when a session ended. None until one has.
        self.settled_at_leave: list[tuple[str, str]] | None = None
        self.extends: list[proto.ExtendRequest] = []
        self.on_extend: Callable[[], Awaitable[object]] | None = None
        # The receipts that Ack and Extend refuse, with the reason.
        self.refused: dict[str, proto.ReceiptFailureReason] = {}
        # The method and `traceparent` header of each traced call.
        self.traceparents: list[tuple[str, str]] = []
        # If set, every other token is refused and recorded.
        self.token: str | None = None
        self.tokens_refused: list[str] = []

    async def _authenticate(self, context: Any) -> None:
        token = dict(context.invocation_metadata()).get("authorization", "").removeprefix("Bearer ")
        if self.token not in (None, token):
            self.tokens_refused.append(token)
            await reject(context, StatusError(Code.UNAUTHENTICATED, "BAD_TOKEN"))

    def service(self, details: Any) -> Any:
        """Dispatches a call to the method of this class with the RPC's name."""
        found = [(request, method) for request, method in METHODS.items() if method.path == details.method]
        if not found:
            return None
        request, method = found[0]
        name = re.sub("(?<!^)(?=[A-Z])", "_", details.method.rpartition("/")[2]).lower()
        handler = getattr(self, name)
        streams = name == "subscribe"

        async def unary(request: Any, context: Any) -> Any:
            await self._authenticate(context)
            headers = dict(context.invocation_metadata())
            if "traceparent" in headers:
                self.traceparents.append((details.method.rpartition("/")[2], headers["traceparent"]))
            try:
                return await handler(request)
            except StatusError as error:
                await reject(context, error)

        async def streaming(request: Any, context: Any) -> AsyncIterator[Any]:
            await self._authenticate(context)
            await context.send_initial_metadata(())
            try:
                async for response in handler(request):
                    yield response
            except StatusError as error:
                await reject(context, error)

        make = grpc.unary_stream_rpc_method_handler if streams else grpc.unary_unary_rpc_method_handler
        decode, encode = request.FromString, method.response.SerializeToString
        return make(streaming if streams else unary, request_deserializer=decode, response_serializer=encode)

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
        return proto.TransactResponse(publishes=[proto.PublishResponse() for _ in request.publishes])

    async def subscribe(self, request: proto.SubscribeRequest) -> AsyncIterator[proto.SubscribeResponse]:
        self.subscribed.append(request)
        if end_previous := self.latest.pop(request.session, None):
            end_previous()
        if request.closing and not request.receipts:
            self.settled_at_leave = list(self.settled)
            return
        pending: asyncio.Task[proto.SubscribeResponse | StatusError] | None = None
        is_replaced = False

        def end() -> None:
            """Takes effect at once, or this stream could swallow a response that is meant for the next."""
            nonlocal is_replaced
            is_replaced = True
            if pending is not None:
                pending.cancel()

        self.latest[request.session] = end
        self.streams += 1
        try:
            while not is_replaced:
                pending = asyncio.create_task(self.outgoing.get())
                await asyncio.wait({pending})
                if not pending.cancelled():
                    if isinstance(response := pending.result(), StatusError):
                        raise response
                    yield response
            raise StatusError(Code.ABORTED, "SESSION_TAKEN")
        finally:
            self.streams -= 1
            end()

    async def ack(self, request: proto.AckRequest) -> proto.AckResponse:
        await self._settle("ack", request.receipts)
        return proto.AckResponse(failures=self._failures(request.receipts))

    async def nack(self, request: proto.NackRequest) -> proto.NackResponse:
        self.nacks.append(request)
        await self._settle("nack", request.receipts)
        return proto.NackResponse()

    async def extend(self, request: proto.ExtendRequest) -> proto.ExtendResponse:
        self.extends.append(request)
        if self.on_extend:
            await self.on_extend()
        return proto.ExtendResponse(failures=self._failures(request.receipts))

    def _failures(self, receipts: Any) -> list[proto.ReceiptFailure]:
        refused = [receipt for receipt in receipts if receipt in self.refused]
        return [proto.ReceiptFailure(receipt=receipt, reason=self.refused[receipt]) for receipt in refused]

    def extensions(self, receipt: str) -> int:
        """How many Extend calls have listed the receipt."""
        return sum(receipt in request.receipts for request in self.extends)

    async def _settle(self, operation: str, receipts: Any) -> None:
        if self.on_settle:
            await self.on_settle()
        self.settled += [(operation, receipt) for receipt in receipts]

    def deliver(self, *bodies: str, attempt: int = 1, lease: float = 600, age: float | None = None) -> None:
        """Sends one message per body. The body is also the receipt; its first letter is the sequence.

        With `age`, `lease_expires_at` is set as if they had been sent that many seconds ago.
        """
        expires_at = None if age is None else Timestamp(seconds=int(time.time() - age + lease))
        self.outgoing.put_nowait(
            proto.SubscribeResponse(
                deliveries=[
                    proto.Delivery(
                        receipt=body,
                        sequence=ord(body[0]),
                        attempt=attempt,
                        lease_expires_at=expires_at,
                        lease_remaining=duration(lease),
                        lease_duration=duration(lease),
                        message=proto.Message(body=body.encode()),
                    )
                    for body in bodies
                ]
            )
        )

    def lose(self, receipt: str, why: str = "SUPERSEDED") -> None:
        """Reports a lease as lost."""
        failure = proto.ReceiptFailure(receipt=receipt, reason=proto.ReceiptFailureReason[why])
        self.outgoing.put_nowait(proto.SubscribeResponse(lost=[failure]))

    def restart(self) -> None:
        """Ends the stream as a restarting server does."""
        self.outgoing.put_nowait(StatusError(Code.UNAVAILABLE, "DRAINING", retry=0.001))


async def reject(context: Any, error: StatusError) -> None:
    metadata: tuple[tuple[str, str | bytes], ...] = (("grpc-status-details-bin", error.status),)
    if error.leader is not None:
        metadata += (("bbq-leader", error.leader),)
    await context.abort(error.code, f"refused as {error.reason}", metadata)


async def start_server(server: FakeServer) -> tuple[aio.FakeServer, Profile]:
    """Starts `server` on a free port. Returns the listener and a profile for it."""
    listening = aio.server(options=SERVER_OPTIONS)
    listening.add_generic_rpc_handlers((server,))
    port = listening.add_insecure_port("127.0.0.1:0")
    await listening.start()
    return listening, Profile(f"http://127.0.0.1:{port}")


class ClientTest(IsolatedAsyncioTestCase):
    """A test with a fake server and a connected client."""

    async def asyncSetUp(self) -> None:
        self.server = FakeServer()
        self.listening, self.profile = await start_server(self.server)
        self.client = await AsyncClient.connect(self.profile)

    async def asyncTearDown(self) -> None:
        await asyncio.wait_for(self.client.close(), TIMEOUT)
        await self.listening.stop(None)

    async def until(self, condition: Callable[[], bool]) -> None:
        """Polls until the condition holds."""
        async with asyncio.timeout(TIMEOUT):
            while not condition():
                await asyncio.sleep(0.001)


async def next_delivery(subscription: AsyncIterator[AsyncDelivery]) -> AsyncDelivery:
    """The next delivery, within TIMEOUT."""
    return await asyncio.wait_for(anext(subscription), TIMEOUT)
