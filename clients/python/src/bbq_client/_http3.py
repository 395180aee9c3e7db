"""HTTP/3 connections, on aioquic.

aioquic is used without its asyncio layer. This module adds batched reads, backpressure and stateless resets.
Packets stay at aioquic's 1,200 bytes, which fit every path, because it cannot detect an MTU black hole.

Invariant: only a packet that QUIC has authenticated is a sign of life.
"""

from __future__ import annotations

import asyncio
import hmac
import socket
import ssl
import sys
from typing import Any

from aioquic.h3.connection import H3_ALPN, ErrorCode, H3Connection
from aioquic.h3.events import DataReceived, GoAwayReceived, H3Event, HeadersReceived
from aioquic.quic.configuration import QuicConfiguration
from aioquic.quic.connection import QuicConnection
from aioquic.quic.events import ConnectionTerminated, HandshakeCompleted, StreamReset

from . import _process
from ._connection import LARGE, SILENCE_MAX, UNREAD_MAX, Address, Connection, Headers, describe
from ._credentials import Certificates
from .errors import client_certificate_error, server_certificate_error
from .profile import Profile

# Initial flow-control windows in bytes. aioquic lets both grow to 16 times this size.
STREAM_WINDOW = 256 * 1024
CONNECTION_WINDOW = 4 * 1024 * 1024
# The maximum number of datagrams read per wakeup. One ACK covers them all.
BURST = 64
DATAGRAM_MAX = 9216
# No QUIC packet is shorter (RFC 9000, section 10.3). The server sends shorter datagrams to provoke ICMP.
DATAGRAM_MIN = 21
RESET_TOKEN_BYTES = 16
# Seconds that an ACK waits to share a packet with the next request. This also delays a blocked server.
ACK_DELAY = 0.002
# QUIC error codes from 0x100 carry a TLS alert (RFC 9001, section 4.8).
TLS_ALERTS = 0x100
CERTIFICATE_ALERTS = frozenset({41, 42, 43, 44, 45, 46, 48, 116})


class _Quic(QuicConnection):
    """Additions to aioquic that need more than its public interface."""

    def __init__(self, configuration: QuicConfiguration) -> None:
        super().__init__(configuration=configuration)
        # The streams whose window must not grow. aioquic would keep raising it although nobody reads.
        self.blocked: set[int] = set()
        # `Http3` decides when to acknowledge.
        self._ack_delay = 0

    def must_transmit(self) -> bool:
        """Whether the handshake, a close or a request waits to be sent."""
        if not self._handshake_confirmed or self.is_closing():
            return True
        return not all(stream.sender.buffer_is_empty for stream in self._streams.values())

    def awaits_ack(self) -> bool:
        return any(space.ack_eliciting_in_flight for space in self._loss.spaces)

    def acknowledged(self, stream_id: int) -> int:
        """How many bytes of a stream the server has acknowledged."""
        stream = self._streams.get(stream_id)
        return 0 if stream is None else stream.sender._buffer_start

    def is_stateless_reset(self, datagram: bytes) -> bool:
        """Whether a server that has lost the connection's state sent this (RFC 9000, section 10.3.1)."""
        return hmac.compare_digest(datagram[-RESET_TOKEN_BYTES:], self._peer_cid.stateless_reset_token or b"")

    def _write_stream_limits(self, builder: Any, space: Any, stream: Any) -> None:
        # Runs for every stream in every packet, so skip the many streams that are far from their window.
        if stream.receiver.highest_offset > STREAM_WINDOW // 4 and stream.stream_id not in self.blocked:
            super()._write_stream_limits(builder=builder, space=space, stream=stream)


class Http3(Connection, asyncio.DatagramProtocol):
    """One QUIC connection, with a UDP socket of its own."""

    PROTOCOL = "UDP"
    SUSPECT_AFTER = 0.7
    PAUSE_MAX = SILENCE_MAX

    def __init__(self, node: Profile, certificates: Certificates) -> None:
        super().__init__(node, certificates)
        self._quic = _Quic(_configuration(node, certificates))
        self._h3 = H3Connection(self._quic)
        # The acknowledged bytes of each large request, by stream id.
        self._uploads: dict[int, int] = {}
        self._ack_timer: asyncio.TimerHandle | None = None
        self._quic_timer: asyncio.TimerHandle | None = None
        self._quic_timer_at: float | None = None

    async def _open(self, address: Address) -> None:
        # Left unconnected, so that the socket survives a change of network.
        self._udp = _process.current().new_socket(address.family, socket.SOCK_DGRAM)
        try:
            self._udp.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, CONNECTION_WINDOW)
            self._udp.bind(("", 0))
        except OSError:
            self._udp.close()
            raise
        self._quic.connect(address.sockaddr, now=self._loop.time())
        await self._loop.create_datagram_endpoint(lambda: self, sock=self._udp)
        self._flush_now()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport

    def connection_lost(self, error: Exception | None) -> None:
        for timer in filter(None, (self._ack_timer, self._quic_timer)):
            timer.cancel()
        self._transport = None
        self._fail("the socket was closed" if error is None else describe(error))

    def error_received(self, error: Exception) -> None:
        # An established connection outlasts a network that is briefly gone.
        if not self._is_established:
            self._fail(describe(error))

    def datagram_received(self, data: bytes, address: Any) -> None:
        if self.error is not None:
            return
        quic, now, datagrams = self._quic, self._loop.time(), [(data, address)]
        # asyncio reads only one datagram per loop iteration.
        for _ in range(0 if sys.platform == "win32" else BURST):
            try:
                datagrams.append(self._udp.recvfrom(DATAGRAM_MAX))
            except OSError:
                break
        idle_deadline, is_reset = quic._close_at, False
        for data, address in datagrams:
            if len(data) >= DATAGRAM_MIN:
                is_reset = is_reset or quic.is_stateless_reset(data)
                quic.receive_datagram(data, address, now=now)
        # Only an authentic packet moves the deadline.
        if quic._close_at != idle_deadline:
            self._on_heard()
            self._report_uploads()
        self._process_events()
        if is_reset:
            self._fail("the server has restarted or has dropped it")
        elif quic.must_transmit():
            self._flush_soon()
        elif self._ack_timer is None:
            self._ack_timer = self._loop.call_at(now + ACK_DELAY, self._flush_now)
            # Updates aioquic's time for loss detection, or it would probe for packets that have arrived.
            quic.get_timer()

    def _report_uploads(self) -> None:
        for stream_id, before in self._uploads.items():
            if (acknowledged := self._quic.acknowledged(stream_id)) > before:
                self._uploads[stream_id] = acknowledged
                self._responses[stream_id].on_progress()

    def _process_events(self) -> None:
        while self.error is None and (event := self._quic.next_event()):
            if isinstance(event, HandshakeCompleted):
                self._on_established()
            elif isinstance(event, StreamReset):
                refused = event.error_code == ErrorCode.H3_REQUEST_REJECTED
                self._on_reset(event.stream_id, event.error_code, refused=refused)
            for h3_event in self._h3.handle_event(event):
                self._on_h3_event(h3_event)
        # aioquic reports this event only after the connection has drained.
        if self.error is None and self._quic._close_event is not None:
            self._on_terminated(self._quic._close_event)

    def _on_h3_event(self, event: H3Event) -> None:
        if isinstance(event, GoAwayReceived):
            self._on_goaway(event.stream_id)
        elif isinstance(event, DataReceived | HeadersReceived):
            if (response := self._responses.get(event.stream_id)) is None:
                return
            if isinstance(event, HeadersReceived):
                response.on_headers(event.headers)
            else:
                response.on_data(event.data)
                if response.unread > UNREAD_MAX:
                    self._quic.blocked.add(event.stream_id)
            if event.stream_ended:
                self._finish(event.stream_id)

    def _on_terminated(self, event: ConnectionTerminated) -> None:
        is_ours = self._quic._close_pending
        if is_ours:
            self._transmit()
        why = event.reason_phrase or f"it was closed with {event.error_code:#x}"
        if event.error_code - TLS_ALERTS not in CERTIFICATE_ALERTS or self._quic._handshake_confirmed:
            self._fail(why)
        elif is_ours:
            self._lose(server_certificate_error(self.node.address, why))
        else:
            # The server checks it after the client's side of the handshake ends, before it reads any call.
            self._lose(client_certificate_error(self.node.address, why))

    def _start_stream(self, headers: Headers, body: bytes) -> int:
        stream_id = self._quic.get_next_available_stream_id()
        self._h3.send_headers(stream_id, headers)
        self._h3.send_data(stream_id, body, end_stream=True)
        if len(body) > LARGE:
            self._uploads[stream_id] = 0
        return stream_id

    def _release_stream(self, stream_id: int, *, cancel: bool) -> None:
        self._quic.blocked.discard(stream_id)
        self._uploads.pop(stream_id, None)
        # A server that responds early stops the upload itself.
        if cancel and not self._quic.is_closing():
            self._h3.terminate_request(stream_id)
            self._flush_soon()

    def _on_read(self, stream_id: int) -> None:
        if stream_id in self._quic.blocked:
            self._quic.blocked.discard(stream_id)
            self._flush_soon()

    def _ping(self) -> None:
        # Unlike `send_ping`, a probe is sent even if the congestion window is full.
        self._quic._probe_pending = True

    def _round_trip(self) -> float:
        # The path's minimum, because a full buffer on the way would delay the fallback by seconds. It is
        # infinite before the first sample.
        return min(self._quic._loss._rtt_min, self._quic._loss._rtt_smoothed)

    def _flush(self) -> None:
        if self._ack_timer is not None:
            self._ack_timer.cancel()
            self._ack_timer = None
        self._transmit()
        if self._quic.awaits_ack():
            self._expect_answer()
        if (at := self._quic.get_timer()) != self._quic_timer_at:
            if self._quic_timer is not None:
                self._quic_timer.cancel()
            self._quic_timer_at = at
            self._quic_timer = None if at is None else self._loop.call_at(at, self._on_quic_timer, at)

    def _transmit(self) -> None:
        transport: Any = self._transport
        for datagram, address in self._quic.datagrams_to_send(now=self._loop.time()):
            if not transport.is_closing():
                transport.sendto(datagram, address)

    def _on_quic_timer(self, at: float) -> None:
        self._quic_timer = self._quic_timer_at = None
        if self.error is not None:
            return
        now = max(at, self._loop.time())
        if self._quic._close_at is not None and now >= self._quic._close_at:
            # The idle timeout.
            return self.abandon()
        self._quic.handle_timer(now=now)
        self._process_events()
        self._flush_now()

    def _say_goodbye(self) -> None:
        self._quic.close()
        self._transmit()


def _configuration(node: Profile, certificates: Certificates) -> QuicConfiguration:
    configuration = QuicConfiguration(
        alpn_protocols=H3_ALPN,
        idle_timeout=SILENCE_MAX,
        is_client=True,
        max_data=CONNECTION_WINDOW,
        max_stream_data=STREAM_WINDOW,
        server_name=node.host.partition("%")[0],
    )
    if certificates.ca is not None:
        configuration.load_verify_locations(cadata=certificates.ca)
    else:
        # Where the system has no such files, aioquic uses the roots of certifi.
        system = ssl.get_default_verify_paths()
        configuration.load_verify_locations(cafile=system.cafile, capath=system.capath)
    if certificates.key is not None:
        configuration.certificate, *configuration.certificate_chain = certificates.chain
        configuration.private_key = certificates.key
    return configuration
