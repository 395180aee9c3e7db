"""HTTP/3, over aioquic.

It decides when a connection is given up, and what a lost one means for the calls on it. It never repeats a call.

Always true:
- a stream that is closed early is cancelled at once, which is what gives leases back;
- after a GOAWAY no call begins on its connection, and those that the server will not process say so.
"""

from __future__ import annotations

import asyncio
import socket
import sys
from collections.abc import Callable
from typing import Any

from aioquic.asyncio.protocol import QuicConnectionProtocol
from aioquic.h3.connection import H3_ALPN, ErrorCode, H3Connection
from aioquic.h3.events import DataReceived, GoAwayReceived, H3Event, HeadersReceived
from aioquic.quic.configuration import QuicConfiguration
from aioquic.quic.connection import QuicConnection
from aioquic.quic.events import ConnectionTerminated, QuicEvent, StreamReset

from . import _tracing
from ._answer import Answer
from ._credentials import Credentials
from .errors import CLIENT_CERTIFICATE_HINT, NODES, BbqError, CertificateError, ConnectFailed, Unavailable, unreachable
from .profile import Profile

# One attempt to connect.
CONNECT_TIMEOUT = 5.0
# As the server's. Silence is noticed before, see SILENCE.
IDLE_TIMEOUT = 10.0
# A server that has not answered so many pings is gone. Its messages wait for a new connection, so to be wrong costs little.
SILENCE = 4
# The time between pings.
PING = 1.0
# The same for one of several nodes: others take over.
PING_OF_ONE = 0.3
# What the server may send at first before it has to wait, on a stream and on all of them; aioquic lets both grow to 16 times as much.
STREAM_WINDOW = 256 * 1024
CONNECTION_WINDOW = 4 * 1024 * 1024
# More than this of a stream that nobody has read yet gives the server no more room on it.
UNREAD_MAX = 1024 * 1024
# Datagrams that are read at once; one answer acknowledges all of them.
BURST = 64
DATAGRAM_MAX = 9216
# QUIC's acknowledgement waits so long for the next call, to share its packet. A server with a full window waits, too.
ACK_DELAY = 0.002
# Errors of QUIC that carry an alert of TLS, and the alerts that are about a certificate.
TLS_ALERTS = 0x100
CERTIFICATE_ALERTS = frozenset({41, 42, 43, 44, 45, 46, 48, 116})


class _Quic(QuicConnection):
    """aioquic counts as read what it has handed on: this holds back room on streams that the application does not read."""

    def __init__(self, configuration: QuicConfiguration) -> None:
        super().__init__(configuration=configuration)
        # The streams that get no more.
        self.full: set[int] = set()
        # `_Connection` decides when to acknowledge.
        self._ack_delay = 0

    def must_transmit(self) -> bool:
        """Whether the handshake, a close or a request waits to be sent."""
        if not self._handshake_confirmed or self.is_closing():
            return True
        return not all(stream.sender.buffer_is_empty for stream in self._streams.values())

    def _write_stream_limits(self, builder: Any, space: Any, stream: Any) -> None:
        # This runs for each stream in each packet, and few streams get near their window.
        if stream.receiver.highest_offset > STREAM_WINDOW // 4 and stream.stream_id not in self.full:
            super()._write_stream_limits(builder=builder, space=space, stream=stream)


class _Connection(QuicConnectionProtocol):
    """One connection and the answers that are awaited on it."""

    _quic: _Quic

    def __init__(self, quic: _Quic, udp: socket.socket, ping: float) -> None:
        super().__init__(quic)
        self._udp = udp
        self._ping = ping
        self._full = quic.full
        self.h3 = H3Connection(quic)
        self.answers: dict[int, Answer] = {}
        # Whether the server said that it takes no more calls.
        self._is_leaving = False
        # Why TLS ended the connection, if it did.
        self.alert: str | None = None
        self._sending = False
        self._ack_timer: asyncio.TimerHandle | None = None
        self._silence = 0
        self._watch = self._loop.call_later(ping, self._listen)

    @property
    def alive(self) -> bool:
        """Whether calls may begin on it."""
        return not self._is_leaving and not self._quic.is_closing()

    def refusal(self) -> ConnectFailed | None:
        """The server checks the client's certificate after the client's handshake ends, and before it reads any call."""
        # aioquic reports this event only after the connection has drained.
        event = self._quic._close_event
        if event is None or event.error_code - TLS_ALERTS not in CERTIFICATE_ALERTS:
            return None
        if not self._connected or self._quic._handshake_confirmed:
            return None
        return ConnectFailed(f"{event.reason_phrase or 'TLS failed'}; the server refused {CLIENT_CERTIFICATE_HINT}")

    async def wait_connected(self) -> None:
        try:
            await super().wait_connected()
        finally:
            # Whoever waits may leave before it is known; that it then fails is no news to anyone.
            if self._connected_waiter is not None:
                self._connected_waiter.add_done_callback(lambda waiter: waiter.exception())

    def datagram_received(self, data: bytes | str, addr: Any) -> None:
        self._silence = 0
        now = self._loop.time()
        assert isinstance(data, bytes)
        self._quic.receive_datagram(data, addr, now=now)
        # asyncio reads one datagram each time it looks at the socket.
        for _ in range(0 if sys.platform == "win32" else BURST):
            try:
                data, addr = self._udp.recvfrom(DATAGRAM_MAX)
            except OSError:
                break
            self._quic.receive_datagram(data, addr, now=now)
        self._process_events()
        if refusal := self.refusal():
            self._end(refusal)
        if self._quic.must_transmit():
            self._transmit_once()
        elif self._ack_timer is None:
            self._ack_timer = self._loop.call_at(now + ACK_DELAY, self._transmit_now)
            # Updates aioquic's time for loss detection, or it would probe for packets that have arrived.
            self._quic.get_timer()

    def _listen(self) -> None:
        """Counts instead of measuring the time: a process that was stopped itself, and hears nothing, blames nobody."""
        if self._quic.is_closing():
            return
        if self._silence >= SILENCE:
            self._end(Unavailable(f"the server has been silent for {SILENCE * self._ping:g} s"))
            self.close()
            return
        if self._silence:
            self._quic.send_ping(0)
            self._transmit_once()
        self._silence += 1
        self._watch = self._loop.call_later(self._ping, self._listen)

    def quic_event_received(self, event: QuicEvent) -> None:
        if isinstance(event, ConnectionTerminated):
            self._terminated(event)
        elif isinstance(event, StreamReset) and (answer := self.answers.get(event.stream_id)):
            refused = event.error_code == ErrorCode.H3_REQUEST_REJECTED
            why = "the server refused the call" if refused else f"the server reset the stream with {event.error_code:#x}"
            answer.end(Unavailable(why, unprocessed=refused))
        for of_h3 in self.h3.handle_event(event):
            self._h3_event_received(of_h3)

    def _h3_event_received(self, event: H3Event) -> None:
        if isinstance(event, DataReceived):
            if answer := self.answers.get(event.stream_id):
                answer.take(event.data)
                if answer.unread > UNREAD_MAX:
                    self._full.add(event.stream_id)
                if event.stream_ended:
                    answer.end()
        elif isinstance(event, HeadersReceived):
            if answer := self.answers.get(event.stream_id):
                answer.head(event.headers)
                if event.stream_ended:
                    answer.end()
        elif isinstance(event, GoAwayReceived):
            self._is_leaving = True
            for stream_id, answer in self.answers.items():
                if stream_id >= event.stream_id:
                    answer.end(Unavailable("the server is shutting down", unprocessed=True))
            self._close_if_unused()

    def _terminated(self, event: ConnectionTerminated) -> None:
        if TLS_ALERTS <= event.error_code < TLS_ALERTS + 0x100:
            alert = "certificate refused" if event.error_code - TLS_ALERTS in CERTIFICATE_ALERTS else "TLS failed"
            self.alert = f"{alert}: {event.reason_phrase or hex(event.error_code)}"
        self._end(Unavailable(f"the connection was lost: {event.reason_phrase or 'the server closed it'}"))

    def _end(self, why: BbqError) -> None:
        self._is_leaving = True
        self._watch.cancel()
        for answer in self.answers.values():
            answer.end(why)

    def send(self, headers: list[tuple[bytes, bytes]], request: bytes) -> Answer:
        """Sends a whole request."""
        stream_id = self._quic.get_next_available_stream_id()
        answer = self.answers[stream_id] = Answer(self._loop, lambda: self._forget(stream_id), lambda: self._read(stream_id))
        self.h3.send_headers(stream_id, headers)
        self.h3.send_data(stream_id, b"\0" + len(request).to_bytes(4, "big") + request, end_stream=True)
        self._transmit_once()
        return answer

    def _read(self, stream_id: int) -> None:
        """The application has read what there was: the server may send more."""
        if stream_id in self._full:
            self._full.discard(stream_id)
            self._transmit_once()

    def _forget(self, stream_id: int) -> None:
        """Ends a stream for this side; cancels it if the server is not through with it."""
        answer = self.answers.pop(stream_id, None)
        self._full.discard(stream_id)
        if answer is not None and not answer.ended and not self._quic.is_closing():
            self.h3.terminate_request(stream_id)
            self._transmit_once()
        self._close_if_unused()

    def leave(self) -> None:
        self._is_leaving = True
        self._close_if_unused()

    def _close_if_unused(self) -> None:
        if self._is_leaving and not self.answers and not self._quic.is_closing():
            self.close()

    def _transmit_once(self) -> None:
        """Transmits when all who are ready to run have said what they want sent: each time aioquic looks at every stream."""
        if not self._sending:
            self._sending = True
            self._loop.call_soon(self._transmit_now)

    def _transmit_now(self) -> None:
        self._sending = False
        if self._ack_timer is not None:
            self._ack_timer.cancel()
            self._ack_timer = None
        if self._transport is not None and not self._transport.is_closing():
            self.transmit()


class Http3:
    """Makes calls over one connection. After a GOAWAY the next call has a new one, while others end on the old one."""

    def __init__(
        self, profile: Profile, credentials: Credentials, nodes: int = 1, learn: Callable[[str], None] = lambda told: None
    ) -> None:
        """One of so many nodes. `learn` is told where it says that all are."""
        self._profile, self._learn = profile, learn
        self._ping = PING if nodes == 1 else PING_OF_ONE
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
        # All that are not closed yet.
        self._tasks: set[asyncio.Task[None]] = set()

    @property
    def alive(self) -> bool:
        return self._connection is not None and self._connection.alive

    @property
    def is_open(self) -> bool:
        """Whether there is a connection, which may be one that takes no more calls."""
        return bool(self._tasks)

    async def connect(self) -> None:
        if self.alive:
            return
        opened: asyncio.Future[_Connection] = asyncio.get_running_loop().create_future()
        keeper = asyncio.create_task(self._keep(opened))
        self._tasks.add(keeper)
        keeper.add_done_callback(self._tasks.discard)
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT):
                self._connection = await opened
        except BaseException as error:
            keeper.cancel()
            if isinstance(error, TimeoutError):
                raise self._unreachable(f"no answer over UDP within {CONNECT_TIMEOUT:.0f} s") from None
            raise

    async def call(self, path: str, request: bytes, timeout: float) -> bytes:
        answer = self._send(path, request, timeout)
        try:
            return await answer.only()
        finally:
            answer.close()
            self._heed(answer)

    async def open(self, path: str, request: bytes) -> Answer:
        answer = self._send(path, request)
        try:
            await answer.begun()
        except BaseException:
            answer.close()
            raise
        finally:
            self._heed(answer)
        return answer

    def _heed(self, answer: Answer) -> None:
        if told := answer.header(NODES):
            self._learn(told)

    def leave(self) -> None:
        if self._connection is not None:
            self._connection.leave()

    async def close(self) -> None:
        """Closes all connections and waits until their servers know."""
        self._connection = None
        for keeper in self._tasks:
            keeper.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)

    def _send(self, path: str, request: bytes, timeout: float | None = None) -> Answer:
        connection = self._connection
        if connection is None or not connection.alive:
            raise (connection and connection.refusal()) or Unavailable("the connection was lost", unprocessed=True)
        headers = [(name, value or path.encode()) for name, value in self._headers]
        headers += [(name.encode(), value.encode()) for name, value in self._credentials.headers()]
        if timeout is not None:
            headers.append((b"grpc-timeout", b"%dm" % max(timeout * 1000, 1)))
            headers += [(name.encode(), value.encode()) for name, value in _tracing.headers()]
        return connection.send(headers, request)

    def _unreachable(self, why: str) -> BbqError:
        return unreachable(self._profile.address, why)

    async def _keep(self, opened: asyncio.Future[_Connection]) -> None:
        """Owns a connection from its beginning to its end."""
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
            # Not connected to the address, so that it lives on when this machine changes networks.
            udp = socket.socket(family, socket.SOCK_DGRAM)
            udp.setblocking(False)
            udp.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, CONNECTION_WINDOW)
            udp.bind(("", 0))
            connection = _Connection(_Quic(configuration), udp, self._ping)
            protocol = connection
            transport, _ = await loop.create_datagram_endpoint(lambda: protocol, sock=udp)
            connection.connect(address)
            await connection.wait_connected()
            if not opened.done():
                opened.set_result(connection)
            await connection.wait_closed()
        except OSError as error:
            if not opened.done():
                alert = connection.alert if connection else None
                opened.set_exception(self._unreachable(alert or str(error) or "the handshake failed"))
        except CertificateError as error:
            if not opened.done():
                opened.set_exception(error)
        finally:
            if connection is not None and transport is not None:
                connection.close()
                await connection.wait_closed()
                transport.close()
