"""HTTP/2 connections, on h2.

TLS runs on memory buffers here, not in asyncio, which would hide both the arrival of partial records and how
much waits to be sent.

Invariants:
- Large requests take turns frame by frame, and only while the socket takes more. So a small request or a
  ping never waits behind a whole upload.
- A ping follows each frame of a large request. Its answer shows end-to-end progress, also through a relay
  that acknowledges TCP segments early.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
import struct
from collections import OrderedDict
from contextlib import suppress
from typing import Any, cast

from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.exceptions import ProtocolError
from h2.settings import SettingCodes, Settings
from hpack.hpack import Encoder, encode_integer

from . import _process
from ._connection import LARGE, UNREAD_MAX, Address, Connection, Headers, describe
from ._credentials import Certificates
from .errors import BbqError, Unavailable, client_certificate_error, server_certificate_error
from .profile import Profile

# Receive windows in bytes. Only those of the streams apply backpressure.
STREAM_WINDOW = 4 * 1024 * 1024
CONNECTION_WINDOW = 256 * 1024 * 1024
# A window is refilled after this many bytes.
REFILL_AFTER = STREAM_WINDOW // 8
# The largest frame that the server may send, and that this client sends (RFC 9113, section 4.2).
RECEIVED_FRAME_MAX = 64 * 1024
SENT_FRAME_MAX = 16 * 1024
# The kernel takes no more while this many bytes wait to be sent (TCP_NOTSENT_LOWAT).
UNSENT_MAX = 32 * 1024
TLS_RECORD_MAX = 16 * 1024
STREAM_ID_MAX = 2**31 - 1
# The payload of a ping: the stream whose frame it follows or 0, and the time in milliseconds modulo 2^32.
PING = struct.Struct("!II")


class _LiteralEncoder(Encoder):
    """Encodes headers as never-indexed literals (RFC 7541, section 6.2.3).

    hpack's own encoder is slow, and writes each header block to the debug log, including the token.
    """

    def encode(self, headers: Any, huffman: bool = False) -> bytes:
        # An empty dynamic table suits every SETTINGS_HEADER_TABLE_SIZE.
        block = bytearray(b"\x20")
        for name, value in headers:
            block += b"\x10%b%b%b%b" % (_length(name), name, _length(value), value)
        return bytes(block)


def _length(text: bytes) -> bytes:
    return len(text).to_bytes() if len(text) < 127 else bytes(encode_integer(len(text), 7))


class _H2(H2Connection):
    """Works around two limits of h2."""

    def __init__(self) -> None:
        super().__init__(
            H2Configuration(
                validate_outbound_headers=False,
                normalize_outbound_headers=False,
                validate_inbound_headers=False,
                normalize_inbound_headers=False,
            )
        )
        self.encoder = _LiteralEncoder()
        self.local_settings = Settings(
            initial_values={
                SettingCodes.ENABLE_PUSH: 0,
                SettingCodes.INITIAL_WINDOW_SIZE: STREAM_WINDOW,
                SettingCodes.MAX_FRAME_SIZE: RECEIVED_FRAME_MAX,
            }
        )
        self.max_inbound_frame_size = RECEIVED_FRAME_MAX
        self._sweep_at = 0

    @property
    def open_outbound_streams(self) -> int:
        """h2 scans all streams for each new one, to count them and to drop the closed ones.

        `Http2` enforces the limit itself, so an occasional scan is enough (python-hyper/h2#1184).
        """
        if len(self.streams) >= self._sweep_at:
            self._sweep_at = 2 * super().open_outbound_streams + 16
        return 0

    def _receive_goaway_frame(self, frame: Any) -> tuple[list[Any], list[events.Event]]:
        """h2 would refuse every later frame, although running calls may finish (python-hyper/h2#1181)."""
        event = events.ConnectionTerminated()
        event.last_stream_id = frame.last_stream_id
        return [], [event]

    def is_open(self, stream_id: int) -> bool:
        """A stream may have closed by a later frame than the one whose event is being handled."""
        return stream_id in self.streams and not self.streams[stream_id].closed


class _Tls:
    """The client's side of a TLS session, without I/O. Failures raise SSLError."""

    def __init__(self, context: ssl.SSLContext, host: str) -> None:
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._session = context.wrap_bio(self._incoming, self._outgoing, server_hostname=host)
        self.is_ready = False

    def decrypt(self, data: bytes) -> bytes:
        """Advances the handshake, and returns the plaintext that `data` completes."""
        self._incoming.write(data)
        records = []
        with suppress(ssl.SSLWantReadError, ssl.SSLZeroReturnError):
            if not self.is_ready:
                self._session.do_handshake()
                self.is_ready = True
            while record := self._session.read(TLS_RECORD_MAX):
                records.append(record)
        return b"".join(records)

    def encrypt(self, data: bytes) -> bytes:
        """Returns the bytes to send: those of the handshake, then `data`."""
        if data:
            self._session.write(data)
        return self._outgoing.read()


class Http2(Connection, asyncio.Protocol):
    """One TCP connection."""

    PROTOCOL = "TCP"
    # Longer than for QUIC, because TCP needs at least 0.2 s to repeat a lost segment, and then doubles that.
    SUSPECT_AFTER = 1.2

    def __init__(self, node: Profile, certificates: Certificates) -> None:
        super().__init__(node, certificates)
        self._h2 = _H2()
        self._tls: _Tls | None = None
        self._next_stream_id = 1
        # The requests that have not started, oldest first. They wait while the server's limit is reached.
        self._waiting: OrderedDict[int, tuple[Headers, bytes]] = OrderedDict()
        # The unsent rest of each started request, in the order of their turns.
        self._uploads: OrderedDict[int, memoryview] = OrderedDict()
        # The received bytes that each window has not been refilled by. Stream 0 is the connection.
        self._consumed: dict[int, int] = {}
        self._is_socket_full = False
        self._smoothed_round_trip = 0.0

    async def _open(self, address: Address) -> None:
        if self.node.secure:
            self._tls = _Tls(self.certificates.context, self.node.host.partition("%")[0])
        tcp, started = _process.current().new_socket(address.family, socket.SOCK_STREAM), self._loop.time()
        try:
            tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            with suppress(AttributeError, OSError):
                tcp.setsockopt(socket.IPPROTO_TCP, getattr(socket, "TCP_NOTSENT_LOWAT"), UNSENT_MAX)
            await self._loop.sock_connect(tcp, address.sockaddr)
        except BaseException:
            tcp.close()
            raise
        self._smoothed_round_trip = self._loop.time() - started
        self._h2.initiate_connection()
        self._h2.increment_flow_control_window(CONNECTION_WINDOW)
        await self._loop.create_connection(lambda: self, sock=tcp)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport
        cast(asyncio.Transport, transport).set_write_buffer_limits(high=0)
        if self._tls is not None:
            self._tls.decrypt(b"")
        self._flush_now()

    def connection_lost(self, error: Exception | None) -> None:
        self._transport = None
        why = "the server closed it" if error is None else describe(error)
        if self._tls is not None and self._tls.is_ready and not self._is_established:
            # The server checks the client's certificate last, and its alert may be lost to a reset.
            why += " after the TLS handshake; if that repeats, check the profile's `client_certificate`"
        self._fail(why)

    def pause_writing(self) -> None:
        self._is_socket_full = True

    def resume_writing(self) -> None:
        self._is_socket_full = False
        self._flush_soon()

    def data_received(self, data: bytes) -> None:
        if self.error is not None:
            return
        self._on_heard()
        try:
            for event in self._h2.receive_data(data if self._tls is None else self._tls.decrypt(data)):
                self._on_event(event)
        except ssl.SSLCertVerificationError as error:
            self._write()
            self._lose(server_certificate_error(self.node.address, error.verify_message))
        except ssl.SSLError as error:
            why = (error.reason or str(error)).lower().replace("_", " ")
            if "alert" in why and ("certificate" in why or "unknown ca" in why) and not self._is_established:
                self._lose(client_certificate_error(self.node.address, why))
            else:
                self._fail(f"TLS failed: {why}")
        except ProtocolError as error:
            self._fail(f"the server does not speak valid HTTP/2: {error}")
        else:
            self._flush_now()

    def _on_event(self, event: events.Event) -> None:
        if isinstance(event, events.DataReceived):
            self._refill(0, event.flow_controlled_length)
            if response := self._responses.get(event.stream_id):
                response.on_data(event.data)
                self._refill(event.stream_id, event.flow_controlled_length)
        elif isinstance(event, events.ResponseReceived | events.TrailersReceived):
            if response := self._responses.get(event.stream_id):
                response.on_headers(event.headers)
        elif isinstance(event, events.StreamEnded):
            self._finish(event.stream_id)
        elif isinstance(event, events.StreamReset):
            refused = event.error_code == ErrorCodes.REFUSED_STREAM
            self._on_reset(event.stream_id, event.error_code, refused=refused)
        elif isinstance(event, events.PingAckReceived):
            stream_id, sent_at = PING.unpack(event.ping_data)
            sample = (self._milliseconds() - sent_at) % 2**32 / 1000
            self._smoothed_round_trip += (sample - self._smoothed_round_trip) / 8
            if response := self._responses.get(stream_id):
                response.on_progress()
        elif isinstance(event, events.RemoteSettingsChanged):
            self._on_established()
        elif isinstance(event, events.ConnectionTerminated):
            self._on_goaway(min(event.last_stream_id or 0, self._h2.highest_outbound_stream_id) + 1)

    def _refill(self, stream_id: int, received: int) -> None:
        """Returns flow-control credit to the server, unless the stream's reader is behind."""
        consumed = self._consumed[stream_id] = self._consumed.get(stream_id, 0) + received
        if consumed < REFILL_AFTER:
            return
        if not stream_id or (self._responses[stream_id].unread <= UNREAD_MAX and self._h2.is_open(stream_id)):
            self._consumed[stream_id] = 0
            self._h2.increment_flow_control_window(consumed, stream_id or None)
            self._flush_soon()

    def _on_read(self, stream_id: int) -> None:
        self._refill(stream_id, 0)

    def _start_stream(self, headers: Headers, body: bytes) -> int:
        stream_id = self._next_stream_id
        self._next_stream_id += 2
        if self._next_stream_id > STREAM_ID_MAX:
            self.alive = False
            self.on_change(self)
        self._waiting[stream_id] = headers, body
        return stream_id

    def _release_stream(self, stream_id: int, *, cancel: bool) -> None:
        for state in (self._waiting, self._uploads, self._consumed):
            state.pop(stream_id, None)
        if self._h2.is_open(stream_id):
            self._h2.reset_stream(stream_id, ErrorCodes.CANCEL)
            self._flush_soon()

    def _end(self, error: BbqError) -> None:
        while self._waiting:
            unsent = self._responses.pop(self._waiting.popitem()[0])
            unsent.end(Unavailable(error.message, unprocessed=True))
        self._uploads.clear()
        super()._end(error)

    def _ping(self, stream_id: int = 0) -> None:
        self._h2.ping(PING.pack(stream_id, self._milliseconds()))
        self._expect_answer()

    def _milliseconds(self) -> int:
        return int(self._loop.time() * 1000) % 2**32

    def _round_trip(self) -> float:
        return self._smoothed_round_trip

    def _flush(self) -> None:
        waiting, uploads = self._waiting, self._uploads
        streams_max = self._h2.remote_settings.max_concurrent_streams
        while waiting and len(self._responses) - len(waiting) < streams_max:
            stream_id, (headers, body) = waiting.popitem(last=False)
            self._h2.send_headers(stream_id, headers)
            if len(body) <= LARGE:
                self._send_frame(stream_id, memoryview(body))
            else:
                uploads[stream_id] = memoryview(body)
        self._write()
        # The number of uploads in a row that flow control has held back.
        blocked = 0
        while blocked < len(uploads) and not self._is_socket_full:
            blocked = 0 if self._send_frame(*uploads.popitem(last=False)) else blocked + 1
            self._write()

    def _send_frame(self, stream_id: int, rest: memoryview) -> bool:
        """Sends the next frame of a request, and queues the remainder. False if its window is empty."""
        size = max(min(len(rest), SENT_FRAME_MAX, self._h2.local_flow_control_window(stream_id)), 0)
        if size:
            self._h2.send_data(stream_id, bytes(rest[:size]), end_stream=size == len(rest))
        if size < len(rest):
            self._uploads[stream_id] = rest[size:]
            if size:
                self._ping(stream_id)
        return size > 0

    def _write(self) -> None:
        if self._tls is None:
            data = self._h2.data_to_send()
        else:
            try:
                data = self._tls.encrypt(self._h2.data_to_send() if self._tls.is_ready else b"")
            except ssl.SSLError as error:
                return self._fail(f"TLS failed: {error}")
        transport = cast(asyncio.Transport, self._transport)
        if data and not transport.is_closing():
            transport.write(data)

    def _say_goodbye(self) -> None:
        self._h2.close_connection()
        self._write()
        # A forked child may hold the socket too, so closing it would not send a FIN.
        with suppress(OSError):
            cast(asyncio.Transport, self._transport).write_eof()
