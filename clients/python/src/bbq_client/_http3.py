"""The HTTP/3 transport, on aioquic.

It frames gRPC messages, applies flow control and detects dead connections. Retries are left to `_rpc`.

Invariants:
- A stream that is closed early is cancelled immediately.
- A silent connection is abandoned without a close, which would make the server end its leases early.
- After a GOAWAY no call starts on that connection, and the calls that it excludes fail as unprocessed.
"""

from __future__ import annotations

import asyncio
import socket
import sys
from base64 import b64decode
from collections import deque
from collections.abc import AsyncIterator, Callable
from typing import Any
from urllib.parse import unquote

from aioquic.asyncio.protocol import QuicConnectionProtocol
from aioquic.h3.connection import H3_ALPN, ErrorCode, H3Connection
from aioquic.h3.events import DataReceived, GoAwayReceived, H3Event, HeadersReceived
from aioquic.quic.configuration import QuicConfiguration
from aioquic.quic.connection import QuicConnection
from aioquic.quic.events import ConnectionTerminated, QuicEvent, StreamReset

from . import _tracing
from ._credentials import Credentials
from .errors import (
    CLIENT_CERTIFICATE_HINT,
    LEADER_HEADER,
    NODES_HEADER,
    BbqError,
    CertificateError,
    ConnectFailed,
    Internal,
    Unavailable,
    connect_error,
    from_status,
)
from .profile import Profile

# Per connection attempt, in seconds.
CONNECT_TIMEOUT = 5.0
# Matches the server's. Pings detect a dead server sooner.
IDLE_TIMEOUT = 10.0
# The connection is dropped after this many silent ping intervals. A false alarm only costs a reconnect.
SILENT_INTERVALS_MAX = 4
# Seconds that an abandoned connection keeps its socket, because an ICMP error would count as a close.
LINGER = 2 * IDLE_TIMEOUT
# In seconds.
PING_INTERVAL = 1.0
# Shorter in a cluster, where the client can fail over.
CLUSTER_PING_INTERVAL = 0.3
# Initial flow-control windows in bytes. aioquic lets both grow to 16 times this size.
STREAM_WINDOW = 256 * 1024
CONNECTION_WINDOW = 4 * 1024 * 1024
# A stream's window stops growing while more than this many bytes are buffered.
UNREAD_MAX = 1024 * 1024
# The maximum number of datagrams read per wakeup. One ACK covers them all.
BURST = 64
DATAGRAM_MAX = 9216
# Seconds that an ACK waits to share a packet with the next request. This also delays a blocked server.
ACK_DELAY = 0.002
# QUIC error codes from 0x100 carry a TLS alert (RFC 9001, section 4.8).
TLS_ALERTS = 0x100
CERTIFICATE_ALERTS = frozenset({41, 42, 43, 44, 45, 46, 48, 116})


class Response:
    """The response to one gRPC call: headers, length-prefixed messages, then a status.

    `on_close` cancels the call. `on_read` is called when the last buffered message has been read.
    """

    def __init__(
        self, loop: asyncio.AbstractEventLoop, on_close: Callable[[], None], on_read: Callable[[], None]
    ) -> None:
        self._loop, self._on_close, self._on_read = loop, on_close, on_read
        self._messages: deque[bytes] = deque()
        self._partial = bytearray()
        self._headers: dict[bytes, bytes] | None = None
        self._error: BbqError | None = None
        self._waiter: asyncio.Future[None] | None = None
        # The size of the complete messages that are buffered, for flow control.
        self.unread = 0
        self.ended = False

    def on_headers(self, headers: list[tuple[bytes, bytes]]) -> None:
        """Handles headers or trailers."""
        self._headers = {**(self._headers or {}), **dict(headers)}
        self._wake()

    def header(self, name: str) -> str | None:
        """The value of a header or trailer; None if it has not arrived."""
        value = (self._headers or {}).get(name.encode())
        return None if value is None else value.decode("latin-1")

    def on_data(self, data: bytes) -> None:
        """Handles a chunk of the body."""
        self._partial += data
        offset, length = 0, len(self._partial)
        while length - offset >= 5:
            end = offset + 5 + int.from_bytes(self._partial[offset + 1 : offset + 5], "big")
            if end > length:
                break
            self._messages.append(bytes(self._partial[offset + 5 : end]))
            self.unread += end - offset
            offset = end
        if offset:
            del self._partial[:offset]
            self._wake()

    def end(self, error: BbqError | None = None) -> None:
        """Ends the response with `error`, or else with the status in its trailers."""
        if not self.ended:
            self.ended = True
            self._error = error or self._status()
            self._wake()

    def _status(self) -> BbqError | None:
        headers = self._headers or {}
        if headers.get(b"grpc-status") == b"0":
            return None
        if b"grpc-status" not in headers:
            http = headers.get(b":status", b"none").decode("latin-1")
            if http in ("429", "502", "503", "504"):
                return Unavailable(f"a proxy in front of the server returned HTTP status {http}")
            return Internal(f"the response has no gRPC status; its HTTP status is {http}")
        details = headers.get(b"grpc-status-details-bin", b"")
        code = headers[b"grpc-status"]
        message = unquote(headers.get(b"grpc-message", b"").decode("latin-1"))
        try:
            decoded = b64decode(details + b"=" * (-len(details) % 4))
            return from_status(int(code), message, decoded, headers.get(LEADER_HEADER.encode()))
        except ValueError:
            return Internal(f"the response has an invalid gRPC status: {code!r}")

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    async def _wait(self) -> None:
        self._waiter = self._loop.create_future()
        try:
            await self._waiter
        finally:
            self._waiter = None

    async def wait_for_headers(self) -> None:
        """Waits for the headers. Raises the call's error if it has already failed."""
        while self._headers is None and not self.ended:
            await self._wait()
        if self.ended and self._error is not None:
            raise self._error

    async def single_message(self) -> bytes:
        """Waits for the single message of a unary call."""
        while not self.ended:
            await self._wait()
        if self._error is not None:
            raise self._error
        if len(self._messages) != 1:
            raise Internal(f"the response has {len(self._messages)} messages; expected one")
        return self._messages[0]

    async def __aiter__(self) -> AsyncIterator[bytes]:
        while True:
            while self._messages:
                message = self._messages.popleft()
                self.unread -= len(message) + 5
                if not self._messages:
                    self._on_read()
                yield message
            if self.ended:
                break
            await self._wait()
        if self._error is not None:
            raise self._error

    def close(self) -> None:
        """Cancels the call unless it has ended."""
        self._on_close()

    async def aclose(self) -> None:
        """See `close`."""
        self.close()


class _Quic(QuicConnection):
    """Adds backpressure. aioquic would keep raising the window of a stream that nobody reads."""

    def __init__(self, configuration: QuicConfiguration) -> None:
        super().__init__(configuration=configuration)
        # The streams whose window must not grow.
        self.blocked: set[int] = set()
        # `_Connection` decides when to acknowledge.
        self._ack_delay = 0
        self.is_abandoned = False

    def datagrams_to_send(self, now: float) -> list[tuple[bytes, Any]]:
        datagrams = super().datagrams_to_send(now)
        return [] if self.is_abandoned else datagrams

    def must_transmit(self) -> bool:
        """Whether the handshake, a close or a request waits to be sent."""
        if not self._handshake_confirmed or self.is_closing():
            return True
        return not all(stream.sender.buffer_is_empty for stream in self._streams.values())

    def _write_stream_limits(self, builder: Any, space: Any, stream: Any) -> None:
        # Runs for every stream in every packet, so skip the many streams that are far from their window.
        if stream.receiver.highest_offset > STREAM_WINDOW // 4 and stream.stream_id not in self.blocked:
            super()._write_stream_limits(builder=builder, space=space, stream=stream)


class _Connection(QuicConnectionProtocol):
    """One QUIC connection and its open responses."""

    _quic: _Quic

    def __init__(self, quic: _Quic, udp: socket.socket, ping_interval: float) -> None:
        super().__init__(quic)
        self._udp = udp
        self._ping_interval = ping_interval
        self._blocked = quic.blocked
        self.h3 = H3Connection(quic)
        self.responses: dict[int, Response] = {}
        # Set by a GOAWAY, a failure or `drain`: no new calls start.
        self._is_draining = False
        # The TLS alert that ended the connection, if any.
        self.alert: str | None = None
        self._transmit_scheduled = False
        self._ack_timer: asyncio.TimerHandle | None = None
        self._silent_intervals = 0
        self._keepalive_timer = self._loop.call_later(ping_interval, self._keepalive)

    @property
    def alive(self) -> bool:
        """Whether new calls may start."""
        return not self._is_draining and not self._quic.is_closing()

    def certificate_error(self) -> ConnectFailed | None:
        """The error if the server rejected the client's certificate.

        The server checks it after the client's side of the handshake ends, and before it reads any call.
        """
        # aioquic reports this event only after the connection has drained.
        event = self._quic._close_event
        if event is None or event.error_code - TLS_ALERTS not in CERTIFICATE_ALERTS:
            return None
        if not self._connected or self._quic._handshake_confirmed:
            return None
        return ConnectFailed(
            f"{event.reason_phrase or 'TLS failed'}; the server refused {CLIENT_CERTIFICATE_HINT}"
        )

    async def wait_connected(self) -> None:
        try:
            await super().wait_connected()
        finally:
            # The waiter may be cancelled first. Retrieve a later failure, or asyncio logs it.
            if self._connected_waiter is not None:
                self._connected_waiter.add_done_callback(lambda waiter: waiter.exception())

    def datagram_received(self, data: bytes | str, addr: Any) -> None:
        now, idle_deadline = self._loop.time(), self._quic._close_at
        assert isinstance(data, bytes)
        self._quic.receive_datagram(data, addr, now=now)
        # asyncio reads only one datagram per loop iteration.
        for _ in range(0 if sys.platform == "win32" else BURST):
            try:
                data, addr = self._udp.recvfrom(DATAGRAM_MAX)
            except OSError:
                break
            self._quic.receive_datagram(data, addr, now=now)
        # Only an authentic packet moves the deadline. A stateless reset is no sign of life.
        if self._quic._close_at != idle_deadline:
            self._silent_intervals = 0
        self._process_events()
        if certificate_error := self.certificate_error():
            self._end(certificate_error)
        if self._quic.must_transmit():
            self._transmit_soon()
        elif self._ack_timer is None:
            self._ack_timer = self._loop.call_at(now + ACK_DELAY, self._transmit_now)
            # Updates aioquic's time for loss detection, or it would probe for packets that have arrived.
            self._quic.get_timer()

    def _keepalive(self) -> None:
        """Counts intervals instead of measuring time, so a suspended process does not blame the server."""
        if self._quic.is_closing():
            return
        # After a pause of this process beyond the idle timeout, the server has dropped the connection.
        was_paused = self._loop.time() > self._keepalive_timer.when() + IDLE_TIMEOUT
        if was_paused or self._silent_intervals >= SILENT_INTERVALS_MAX:
            self._quic.is_abandoned = True
            self._end(Unavailable("the connection has been silent for too long"))
            return self.close()
        if self._silent_intervals:
            self._quic.send_ping(0)
            self._transmit_soon()
        self._silent_intervals += 1
        self._keepalive_timer = self._loop.call_later(self._ping_interval, self._keepalive)

    def quic_event_received(self, event: QuicEvent) -> None:
        if isinstance(event, ConnectionTerminated):
            self._terminated(event)
        elif isinstance(event, StreamReset) and (response := self.responses.get(event.stream_id)):
            refused = event.error_code == ErrorCode.H3_REQUEST_REJECTED
            cause = (
                "the server refused the call"
                if refused
                else f"the server reset the stream with {event.error_code:#x}"
            )
            response.end(Unavailable(cause, unprocessed=refused))
        for h3_event in self.h3.handle_event(event):
            self._h3_event_received(h3_event)

    def _h3_event_received(self, event: H3Event) -> None:
        if isinstance(event, DataReceived):
            if response := self.responses.get(event.stream_id):
                response.on_data(event.data)
                if response.unread > UNREAD_MAX:
                    self._blocked.add(event.stream_id)
                if event.stream_ended:
                    response.end()
        elif isinstance(event, HeadersReceived):
            if response := self.responses.get(event.stream_id):
                response.on_headers(event.headers)
                if event.stream_ended:
                    response.end()
        elif isinstance(event, GoAwayReceived):
            self._is_draining = True
            for stream_id, response in self.responses.items():
                if stream_id >= event.stream_id:
                    response.end(Unavailable("the server is shutting down", unprocessed=True))
            self._close_if_unused()

    def _terminated(self, event: ConnectionTerminated) -> None:
        if TLS_ALERTS <= event.error_code < TLS_ALERTS + 0x100:
            alert = (
                "certificate refused" if event.error_code - TLS_ALERTS in CERTIFICATE_ALERTS else "TLS failed"
            )
            self.alert = f"{alert}: {event.reason_phrase or hex(event.error_code)}"
        self._end(Unavailable(f"the connection was lost: {event.reason_phrase or 'the server closed it'}"))

    def _end(self, cause: BbqError) -> None:
        self._is_draining = True
        self._keepalive_timer.cancel()
        for response in self.responses.values():
            response.end(cause)

    def send(self, headers: list[tuple[bytes, bytes]], request: bytes) -> Response:
        """Sends a whole request."""
        stream_id = self._quic.get_next_available_stream_id()
        response = self.responses[stream_id] = Response(
            self._loop, lambda: self._close_stream(stream_id), lambda: self._on_read(stream_id)
        )
        self.h3.send_headers(stream_id, headers)
        self.h3.send_data(stream_id, b"\0" + len(request).to_bytes(4, "big") + request, end_stream=True)
        self._transmit_soon()
        return response

    def _on_read(self, stream_id: int) -> None:
        """Resumes flow control once the application has emptied the stream's buffer."""
        if stream_id in self._blocked:
            self._blocked.discard(stream_id)
            self._transmit_soon()

    def _close_stream(self, stream_id: int) -> None:
        """Removes a stream, and cancels it if the server has not ended it."""
        response = self.responses.pop(stream_id, None)
        self._blocked.discard(stream_id)
        if response is not None and not response.ended and not self._quic.is_closing():
            self.h3.terminate_request(stream_id)
            self._transmit_soon()
        self._close_if_unused()

    def drain(self) -> None:
        self._is_draining = True
        self._close_if_unused()

    def _close_if_unused(self) -> None:
        if self._is_draining and not self.responses and not self._quic.is_closing():
            self.close()

    def _transmit_soon(self) -> None:
        """Coalesces the writes of one loop iteration, because each transmit scans every stream."""
        if not self._transmit_scheduled:
            self._transmit_scheduled = True
            self._loop.call_soon(self._transmit_now)

    def _transmit_now(self) -> None:
        self._transmit_scheduled = False
        if self._ack_timer is not None:
            self._ack_timer.cancel()
            self._ack_timer = None
        if self._transport is not None and not self._transport.is_closing():
            self.transmit()


class Http3:
    """Calls to one node. After a GOAWAY, new calls get a new connection while old calls finish."""

    def __init__(
        self,
        profile: Profile,
        credentials: Credentials,
        nodes: int = 1,
        on_nodes: Callable[[str], None] = lambda header: None,
    ) -> None:
        """`nodes` is the number of known nodes. `on_nodes` receives the `bbq-nodes` header of responses."""
        self._profile, self._on_nodes = profile, on_nodes
        self._ping_interval = PING_INTERVAL if nodes == 1 else CLUSTER_PING_INTERVAL
        self._credentials = credentials
        self._headers = [
            (b":method", b"POST"),
            (b":scheme", b"https"),
            (b":authority", profile.address.partition("//")[2].encode()),
            (b":path", b""),
            (b"content-type", b"application/grpc"),
            (b"te", b"trailers"),
        ]
        self._connection: _Connection | None = None
        # One task per open connection.
        self._tasks: set[asyncio.Task[None]] = set()

    @property
    def alive(self) -> bool:
        return self._connection is not None and self._connection.alive

    @property
    def is_open(self) -> bool:
        """Whether any connection is open, including a draining one."""
        return bool(self._tasks)

    async def connect(self) -> None:
        if self.alive:
            return
        opened: asyncio.Future[_Connection] = asyncio.get_running_loop().create_future()
        task = asyncio.create_task(self._run_connection(opened))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT):
                self._connection = await opened
        except BaseException as error:
            task.cancel()
            if isinstance(error, TimeoutError):
                raise self._connect_error(f"no response over UDP within {CONNECT_TIMEOUT:.0f} s") from None
            raise

    async def call(self, path: str, request: bytes, timeout: float) -> bytes:
        response = self._send(path, request, timeout)
        try:
            return await response.single_message()
        finally:
            response.close()
            self._report_nodes(response)

    async def open(self, path: str, request: bytes) -> Response:
        response = self._send(path, request)
        try:
            await response.wait_for_headers()
        except BaseException:
            response.close()
            raise
        finally:
            self._report_nodes(response)
        return response

    def _report_nodes(self, response: Response) -> None:
        if header := response.header(NODES_HEADER):
            self._on_nodes(header)

    def drain(self) -> None:
        if self._connection is not None:
            self._connection.drain()

    async def close(self) -> None:
        """Closes all connections and waits until they have shut down."""
        self._connection = None
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)

    def _send(self, path: str, request: bytes, timeout: float | None = None) -> Response:
        connection = self._connection
        if connection is None or not connection.alive:
            raise (connection and connection.certificate_error()) or Unavailable(
                "the connection was lost", unprocessed=True
            )
        headers = [(name, value or path.encode()) for name, value in self._headers]
        headers += [(name.encode(), value.encode()) for name, value in self._credentials.headers()]
        if timeout is not None:
            headers.append((b"grpc-timeout", b"%dm" % max(timeout * 1000, 1)))
            headers += [(name.encode(), value.encode()) for name, value in _tracing.headers()]
        return connection.send(headers, request)

    def _connect_error(self, cause: str) -> BbqError:
        return connect_error(self._profile.address, cause)

    async def _run_connection(self, opened: asyncio.Future[_Connection]) -> None:
        """Opens a connection, resolves `opened`, and owns the socket until the connection ends."""
        loop = asyncio.get_running_loop()
        configuration = QuicConfiguration(
            alpn_protocols=H3_ALPN,
            idle_timeout=IDLE_TIMEOUT,
            is_client=True,
            max_data=CONNECTION_WINDOW,
            max_stream_data=STREAM_WINDOW,
            server_name=self._profile.host,
        )
        connection: _Connection | None = None
        transport: asyncio.BaseTransport | None = None
        try:
            certificates = self._credentials.certificates()
            if certificates.ca is not None:
                configuration.load_verify_locations(cadata=certificates.ca)
            if certificates.key is not None:
                configuration.certificate, *configuration.certificate_chain = certificates.chain
                configuration.private_key = certificates.key
            found = await loop.getaddrinfo(self._profile.host, self._profile.port, type=socket.SOCK_DGRAM)
            family, _, _, _, address = found[0]
            # Left unconnected, so that the socket survives a change of network.
            udp = socket.socket(family, socket.SOCK_DGRAM)
            udp.setblocking(False)
            udp.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, CONNECTION_WINDOW)
            udp.bind(("", 0))
            connection = _Connection(_Quic(configuration), udp, self._ping_interval)
            protocol = connection
            transport, _ = await loop.create_datagram_endpoint(lambda: protocol, sock=udp)
            connection.connect(address)
            await connection.wait_connected()
            if not opened.done():
                opened.set_result(connection)
            await connection.wait_closed()
            await asyncio.sleep(LINGER if connection._quic.is_abandoned else 0)
        except OSError as error:
            if not opened.done():
                alert = connection.alert if connection else None
                opened.set_exception(self._connect_error(alert or str(error) or "the handshake failed"))
        except CertificateError as error:
            if not opened.done():
                opened.set_exception(error)
        finally:
            if connection is not None and transport is not None:
                connection.close()
                await connection.wait_closed()
                transport.close()
