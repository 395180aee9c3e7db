"""The real server for the tests, and proxies in front of it whose behaviour a test controls."""

from __future__ import annotations

import asyncio
import atexit
import functools
import secrets
import select
import socket
import threading
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from socketserver import BaseRequestHandler, ThreadingTCPServer
from typing import Any, cast
from unittest import IsolatedAsyncioTestCase

from bbq_client import AsyncClient, AsyncDelivery, AsyncSubscription, Profile, proto
from bbq_client._grpc import frame
from bbq_client._rpc import METHODS
from bbq_client.testing import EphemeralServer
from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from hyperframe.frame import GoAwayFrame

# No test waits longer for anything, in seconds.
TIMEOUT = 60


@functools.cache
def server() -> EphemeralServer:
    """One server for all tests. It runs BBQ_BINARY, or `bbq` on the PATH."""
    started = EphemeralServer()
    atexit.register(started.close)
    return started


def until(holds: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not holds():
        assert time.monotonic() < deadline
        time.sleep(0.01)


async def next_delivery(subscription: AsyncSubscription) -> AsyncDelivery:
    return await asyncio.wait_for(anext(subscription), TIMEOUT)


class ServerTest(IsolatedAsyncioTestCase):
    """Has a connected `client` and an empty `queue`."""

    async def asyncSetUp(self) -> None:
        asyncio.get_running_loop().set_debug(False)
        self.profile = server().profile
        self.client = await self.connect(self.profile)
        self.queue = await self.new_queue()

    async def connect(self, profile: Profile) -> AsyncClient:
        return await self.enterAsyncContext(AsyncClient.connect(profile))

    async def new_queue(self, **settings: Any) -> str:
        name = f"q{secrets.token_hex(4)}"
        await self.client.ensure_queue(name, **settings)
        return name

    async def start_proxy(self) -> Proxy:
        proxy = Proxy(self.client)
        listener = await asyncio.get_running_loop().create_server(lambda: _Downstream(proxy), "127.0.0.1", 0)
        self.addCleanup(listener.close)
        proxy.profile = Profile(f"http://127.0.0.1:{listener.sockets[0].getsockname()[1]}")
        return proxy

    async def until(self, holds: Callable[[], object]) -> None:
        async with asyncio.timeout(TIMEOUT):
            while not holds():
                await asyncio.sleep(0.005)

    async def until_counts(self, queue: str, **counts: int) -> None:
        async with asyncio.timeout(TIMEOUT):
            while True:
                stats = (await self.client.call(proto.GetQueueRequest(name=queue))).queue.stats
                if all(getattr(stats, name) == count for name, count in counts.items()):
                    return
                await asyncio.sleep(0.01)

    async def stored(self, queue: str) -> list[proto.PeekedMessage]:
        return list((await self.client.call(proto.PeekMessagesRequest(queue=queue, page_size=100))).messages)


class LatePort(ThreadingTCPServer):
    """Refuses connections like a server that has not started. After `open`, it forwards them to a real one."""

    daemon_threads = True

    def __init__(self, upstream: EphemeralServer) -> None:
        super().__init__(("127.0.0.1", 0), BaseRequestHandler, bind_and_activate=False)
        self.server_bind()
        self.url = f"https://127.0.0.1:{self.server_address[1]}"
        self._upstream = ("127.0.0.1", int(upstream.url.rpartition(":")[2]))
        self._accepting = threading.Thread(target=self.serve_forever)

    def open(self) -> None:
        self.server_activate()
        self._accepting.start()

    def server_close(self) -> None:
        if self._accepting.is_alive():
            self.shutdown()
        super().server_close()

    def finish_request(self, request: Any, client_address: Any) -> None:
        with suppress(ConnectionError), socket.create_connection(self._upstream) as upstream:
            other_end = {request: upstream, upstream: request}
            while readable := select.select(list(other_end), [], [], TIMEOUT)[0]:
                if not (data := readable[0].recv(65536)):
                    return
                other_end[readable[0]].sendall(data)


class Proxy:
    """Forwards unary calls that succeed, over HTTP/2 without TLS."""

    profile: Profile

    def __init__(self, upstream: AsyncClient) -> None:
        self.upstream = upstream
        # The headers and the request of each call.
        self.calls: list[tuple[dict[str, str], Any]] = []
        # Responses are held back while this is clear.
        self.answering = asyncio.Event()
        self.answering.set()
        # The HTTP statuses of error pages that replace the next responses.
        self.error_pages: list[int] = []
        # Like nginx, it sends GOAWAY when a connection has had this many calls, and ignores later ones.
        self.calls_per_connection = 0
        self.connections = 0
        # Whether it ignores all that it receives, including pings.
        self.is_silent = False


class _Downstream(asyncio.Protocol):
    def __init__(self, proxy: Proxy) -> None:
        self._proxy = proxy
        self._h2 = H2Connection(H2Configuration(client_side=False, header_encoding="utf-8"))
        self._requests: dict[int, tuple[dict[str, str], bytearray]] = {}
        self._tasks: set[Awaitable[None]] = set()
        proxy.connections += 1

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._h2.initiate_connection()

    def data_received(self, data: bytes) -> None:
        if self._proxy.is_silent:
            return
        for event in self._h2.receive_data(data):
            if isinstance(event, events.RequestReceived):
                self._on_request(event.stream_id, dict(cast(Any, event.headers)))
            elif isinstance(event, events.DataReceived):
                self._h2.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
                if event.stream_id in self._requests:
                    self._requests[event.stream_id][1].extend(event.data)
            elif isinstance(event, events.StreamEnded) and event.stream_id in self._requests:
                self._tasks.add(asyncio.create_task(self._forward(event.stream_id)))
        self._transport.write(self._h2.data_to_send())

    def _on_request(self, stream_id: int, headers: dict[str, str]) -> None:
        limit = self._proxy.calls_per_connection
        if not limit or len(self._requests) < limit:
            self._requests[stream_id] = headers, bytearray()
            if len(self._requests) == limit:
                # After its own GOAWAY, h2 would refuse to send the responses.
                self._transport.write(GoAwayFrame(last_stream_id=stream_id).serialize())

    async def _forward(self, stream_id: int) -> None:
        proxy, (headers, body) = self._proxy, self._requests[stream_id]
        (kind,) = (kind for kind, method in METHODS.items() if method.path == headers[":path"])
        request = kind.FromString(bytes(body[5:]))
        proxy.calls.append((headers, request))
        response = await proxy.upstream.call(request)
        await proxy.answering.wait()
        if proxy.error_pages:
            page = {":status": str(proxy.error_pages.pop(0)), "content-type": "text/html"}
            self._h2.send_headers(stream_id, list(page.items()))
            self._h2.send_data(stream_id, b"<html>", end_stream=True)
        else:
            self._h2.send_headers(stream_id, [(":status", "200"), ("content-type", "application/grpc")])
            self._h2.send_data(stream_id, frame(response.SerializeToString()))
            self._h2.send_headers(stream_id, [("grpc-status", "0")], end_stream=True)
        self._transport.write(self._h2.data_to_send())
