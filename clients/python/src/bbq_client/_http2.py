"""One HTTP/2 connection that carries gRPC calls, on h2 and asyncio's TLS.

The client does not use grpcio, because that is not safe across a fork while a call is running, as a worker's
always is: some children abort, or with GRPC_ENABLE_FORK_SUPPORT=1 the fork hangs.

Invariant: each call ends with a status, at the latest when its connection has been silent for 9 s.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
from contextlib import suppress
from functools import partial
from typing import Any, cast

from . import _native, _process
from ._grpc import Headers, Response
from ._streams import Streams
from ._threads import in_thread
from .profile import Profile

# Seconds from the first packet until the server has acknowledged the settings.
HANDSHAKE_TIMEOUT = 5.0
# While calls run, a ping is sent after this many seconds of silence, and must be answered within the timeout.
KEEPALIVE_TIME, KEEPALIVE_TIMEOUT = 4.0, 5.0
# The bytes that may wait in asyncio, and again in the kernel, ahead of a new request.
UNSENT_MAX = 32 * 1024


class Connection(Streams, asyncio.Protocol):
    """Create it with `connect`."""

    def __init__(self, node: Profile) -> None:
        super().__init__(node)
        # The socket's family, and the address that the node's name has led to.
        self.peer: tuple[int, Any]
        # The name that the server's certificate must have.
        self.server_name = node.host.partition("%")[0]
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        # Its result is None after the handshake, or the reason why that failed.
        self._handshake: asyncio.Future[Exception | None] = self._loop.create_future()
        self.closed: asyncio.Future[None] = self._loop.create_future()
        # When the server last sent anything, and when the latest call started.
        self._heard_at = self._called_at = 0.0
        self._keepalive: asyncio.TimerHandle | None = None

    @classmethod
    async def connect(cls, node: Profile, tls: ssl.SSLContext | None) -> Connection:
        """Raises OSError, which includes SSLError and TimeoutError."""
        connection = cls(node)
        try:
            async with asyncio.timeout(HANDSHAKE_TIMEOUT):
                tcp, address = await _connect_tcp(node)
                connection.peer = tcp.family, address
                name = connection.server_name if tls else None
                await connection._loop.create_connection(
                    lambda: connection, sock=tcp, ssl=tls, server_hostname=name
                )
                if (error := await connection._handshake) is not None:
                    raise error
                if not connection.is_usable:
                    raise ConnectionError("the server takes no calls on a new connection")
        except BaseException:
            connection.close("the handshake failed")
            raise
        return connection

    def start(self, headers: Headers, message: bytes) -> Response:
        self._called_at = self._loop.time()
        if self._keepalive is None:
            self._keepalive = self._loop.call_later(KEEPALIVE_TIME, self._check_silence)
        return super().start(headers, message)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._transport.set_write_buffer_limits(high=UNSENT_MAX)
        self._greet()

    def connection_lost(self, error: Exception | None) -> None:
        self._fail(error or ConnectionResetError("the server closed it"))
        self.closed.set_result(None)

    def pause_writing(self) -> None:
        self._is_paused = True

    def resume_writing(self) -> None:
        self._is_paused = False
        self._send_soon()

    def data_received(self, data: bytes) -> None:
        self._heard_at = self._loop.time()
        self._receive(data)

    def _write(self, data: bytes) -> None:
        if self._transport is not None and not self._transport.is_closing():
            self._transport.write(data)

    def _abort(self) -> None:
        if self._keepalive is not None:
            self._keepalive.cancel()
        transport, self._transport = self._transport, None
        if transport is not None:
            transport.abort()

    def _send_soon(self) -> None:
        self._loop.call_soon(self._send)

    def _end_handshake(self, error: Exception | None) -> None:
        if not self._handshake.done():
            self._handshake.set_result(error)

    def _check_silence(self) -> None:
        now = self._loop.time()
        # Calls with short deadlines end before a ping is due, and must not hide a silent connection.
        if not self._streams and self._heard_at >= self._called_at:
            self._keepalive = None
        elif now < self._heard_at + KEEPALIVE_TIME:
            self._keepalive = self._loop.call_at(self._heard_at + KEEPALIVE_TIME, self._check_silence)
        else:
            self.ping()

    def ping(self) -> None:
        """Closes the connection unless the server answers in time."""
        if self._is_closed:
            return
        if self._keepalive is not None:
            self._keepalive.cancel()
        self._h2.ping(bytes(8))
        self._flush()
        self._keepalive = self._loop.call_later(KEEPALIVE_TIMEOUT, self._check_ping, self._loop.time())

    def _check_ping(self, sent_at: float) -> None:
        if self._heard_at < sent_at:
            self.close(f"no answer to a ping within {KEEPALIVE_TIMEOUT:.0f} s")
        else:
            self._check_silence()


async def _connect_tcp(node: Profile) -> tuple[socket.socket, Any]:
    """Tries the host's addresses in turn. Also returns the address that has answered."""
    loop, process = asyncio.get_running_loop(), _process.current()
    resolve = partial(
        _native.original("socket", "getaddrinfo"), node.host, node.port, type=socket.SOCK_STREAM
    )

    def look_up() -> Any:
        with process.delaying_forks():
            return resolve()

    try:
        addresses = resolve(flags=socket.AI_NUMERICHOST)
    except socket.gaierror:
        addresses = await in_thread(loop, look_up)
    errors: list[OSError] = []
    for family, kind, _, _, address in addresses:
        try:
            async with asyncio.timeout(max(HANDSHAKE_TIMEOUT / len(addresses), 1)):
                return await _connect_to(process.new_socket(family, kind), address), address
        except OSError as error:
            errors.append(error)
    raise errors[0]


async def _connect_to(tcp: socket.socket, address: Any) -> socket.socket:
    try:
        tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with suppress(AttributeError, OSError):
            tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, UNSENT_MAX)
        await asyncio.get_running_loop().sock_connect(tcp, address)
    except BaseException:
        tcp.close()
        raise
    return tcp
