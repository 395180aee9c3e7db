"""Connections on real sockets: the HTTP/3 transport, and connection errors."""

from __future__ import annotations

import asyncio
import datetime
import errno
import ipaddress
import logging
import ssl
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import IsolatedAsyncioTestCase, TestCase, mock

from aioquic.asyncio.protocol import QuicConnectionProtocol
from aioquic.asyncio.server import QuicServer, serve
from aioquic.h3.connection import H3_ALPN, H3Connection
from aioquic.h3.events import HeadersReceived
from aioquic.quic.configuration import QuicConfiguration
from aioquic.quic.events import QuicEvent
from bbq_client import AsyncClient, CertificateError, ConnectFailed, Profile, ProfileError, Unavailable
from bbq_client import _connection, _http3
from bbq_client._channel import Channel
from bbq_client._connection import UNREAD_MAX
from bbq_client._http3 import Http3
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID
from grpc import aio
from fake_server import TIMEOUT, next_delivery


def certificate(common_name: str) -> tuple[str, str]:
    """A self-signed certificate for 127.0.0.1, and its key."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])
    now = datetime.datetime.now(datetime.timezone.utc)
    signed = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - datetime.timedelta(days=1))
        .not_valid_after(now + datetime.timedelta(days=1))
        .add_extension(
            x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address("127.0.0.1"))]), False
        )
        .sign(key, hashes.SHA256())
    )
    pem = serialization.Encoding.PEM
    plain = serialization.NoEncryption()
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, plain)
    return signed.public_bytes(pem).decode(), private.decode()


async def serve_both(tls: ssl.SSLContext, quic: QuicConfiguration) -> tuple[asyncio.Server, QuicServer, int]:
    """Starts a TCP and a UDP server on the same port. Returns both, and the port."""
    while True:
        over_tcp = await asyncio.start_server(lambda reader, writer: None, "127.0.0.1", 0, ssl=tls)
        port = over_tcp.sockets[0].getsockname()[1]
        try:
            return over_tcp, await serve("127.0.0.1", port, configuration=quic), port
        except OSError as error:
            over_tcp.close()
            # The port may be in use for UDP.
            if error.errno != errno.EADDRINUSE:
                raise


class Profiles(TestCase):
    def test_plaintext_is_allowed_only_on_loopback(self) -> None:
        for url in ("http://example.com", "http://10.0.0.1:6789", "http://127.0.0.1.example.com"):
            with self.assertRaisesRegex(ProfileError, "in the clear"):
                Profile(url, token="secret")
        for url in ("http://127.0.0.1:1", "http://localhost", "http://[::1]:1", "http://127.1.2.3"):
            Profile(url, token="secret")

    def test_a_profile_may_name_several_nodes(self) -> None:
        profile = Profile("https://one:7001, https://[::1],http://localhost:1", token="secret")
        addresses = [node.address for node in profile.nodes]
        self.assertEqual(addresses, ["https://one:7001", "https://[::1]:6789", "http://localhost:1"])
        self.assertEqual([node.token for node in profile.nodes], ["secret"] * 3)
        for url, why in (
            ("https://one,", "url is ''"),
            ("https://one,http://two", "^http://two would .* in the clear"),
        ):
            with self.assertRaisesRegex(ProfileError, why):
                Profile(url)


class Connecting(IsolatedAsyncioTestCase):
    def setUp(self) -> None:
        # Silences the test servers' complaints about disconnecting clients.
        logging.disable(logging.CRITICAL)
        self.addCleanup(logging.disable, logging.NOTSET)

    async def test_connecting_fails_without_a_server(self) -> None:
        for transport in ("http2", "auto"):
            with self.assertRaisesRegex(ConnectFailed, "refused.*is the server running"):
                await AsyncClient.connect(Profile("https://127.0.0.1:1", transport=transport), wait=0)

    async def test_connecting_waits_for_the_server_to_start(self) -> None:
        taken = await asyncio.start_server(lambda reader, writer: None, "127.0.0.1", 0)
        port = taken.sockets[0].getsockname()[1]
        taken.close()
        connecting = asyncio.ensure_future(
            AsyncClient.connect(Profile(f"http://127.0.0.1:{port}"), wait=TIMEOUT)._connect()
        )
        await asyncio.sleep(0.05)
        listening = aio.server()
        listening.add_insecure_port(f"127.0.0.1:{port}")
        await listening.start()
        client = await asyncio.wait_for(connecting, TIMEOUT)
        await client.close()
        await listening.stop(None)

    async def test_an_untrusted_certificate_is_not_retried(self) -> None:
        (theirs, key), (ours, _) = certificate("theirs"), certificate("ours")
        with tempfile.TemporaryDirectory() as directory:
            chain, private = Path(directory, "chain.pem"), Path(directory, "key.pem")
            chain.write_text(theirs)
            private.write_text(key)
            tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            tls.load_cert_chain(chain, private)
            tls.set_alpn_protocols(["h2"])
            quic = QuicConfiguration(is_client=False, alpn_protocols=H3_ALPN)
            quic.load_cert_chain(chain, private)
            over_tcp, over_udp, port = await serve_both(tls, quic)
            try:
                for transport in ("http2", "http3", "auto"):
                    with self.subTest(transport):
                        profile = Profile(f"https://127.0.0.1:{port}", ca=ours, transport=transport)
                        with self.assertRaisesRegex(CertificateError, "BBQ_CA_FILE or the profile's `ca`"):
                            await AsyncClient.connect(profile)
                        client = AsyncClient(profile)
                        with self.assertRaises(CertificateError):
                            await next_delivery(client.subscribe("q"))
                        await client.close()
            finally:
                over_udp.close()
                over_tcp.close()


class ScriptedConnection(QuicConnectionProtocol):
    """An HTTP/3 server connection whose responses the test writes."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.h3 = H3Connection(self._quic)
        self.requests: list[int] = []

    def quic_event_received(self, event: QuicEvent) -> None:
        for h3_event in self.h3.handle_event(event):
            if isinstance(h3_event, HeadersReceived):
                self.requests.append(h3_event.stream_id)

    def respond(self, stream_id: int, body: bytes, status: str = "0") -> None:
        self.h3.send_headers(stream_id, [(b":status", b"200"), (b"content-type", b"application/grpc")])
        self.h3.send_data(stream_id, body, end_stream=False)
        self.h3.send_headers(stream_id, [(b"grpc-status", status.encode())], end_stream=True)
        self.transmit()


class OverHttp3(IsolatedAsyncioTestCase):
    async def asyncSetUp(self) -> None:
        chain, key = certificate("theirs")
        with tempfile.TemporaryDirectory() as directory:
            files = Path(directory, "chain.pem"), Path(directory, "key.pem")
            for file, text in zip(files, (chain, key), strict=True):
                file.write_text(text)
            configuration = QuicConfiguration(is_client=False, alpn_protocols=H3_ALPN)
            configuration.load_cert_chain(*files)
        self.connections: list[ScriptedConnection] = []

        def create(*args: Any, **kwargs: Any) -> ScriptedConnection:
            self.connections.append(ScriptedConnection(*args, **kwargs))
            return self.connections[-1]

        self.listening = await serve("127.0.0.1", 0, configuration=configuration, create_protocol=create)
        assert self.listening._transport is not None
        port = self.listening._transport.get_extra_info("sockname")[1]
        profile = Profile(f"https://127.0.0.1:{port}", ca=chain, transport="http3")
        self.channel = Channel(profile)
        # On a busy machine, no second connection may start beside the one under test.
        self.enterContext(mock.patch("bbq_client._channel.ROUND_INTERVAL", TIMEOUT))
        self.enterContext(mock.patch.object(Http3, "SUSPECT_AFTER", TIMEOUT))
        connection = await self.channel.connect()
        assert isinstance(connection, Http3)
        self.http3 = connection

    async def call(self, request: bytes = b"") -> bytes:
        return await (await self.channel.connect()).send("/x", request).single_message()

    async def asyncTearDown(self) -> None:
        await asyncio.wait_for(self.channel.close(), TIMEOUT)
        self.listening.close()

    async def until(self, condition: Callable[[], object]) -> None:
        async with asyncio.timeout(TIMEOUT):
            while not condition():
                await asyncio.sleep(0.001)

    async def test_a_full_buffer_on_the_path_does_not_lengthen_the_tolerated_silence(self) -> None:
        recovery = self.http3._quic._loss
        recovery._rtt_min, recovery._rtt_smoothed = 0.01, 1.0
        self.assertEqual(self.http3._round_trip(), 0.01)

    async def test_an_unread_stream_applies_backpressure(self) -> None:
        message = b"\0" + (16_000).to_bytes(4, "big") + bytes(16_000)
        total = 12 * UNREAD_MAX // len(message)
        response = self.http3.send("/x", b"")
        (server,) = self.connections
        await self.until(lambda: server.requests)
        server.respond(0, message * total)
        stream = server._quic._streams[0]
        await self.until(lambda: stream.sender.highest_offset >= stream.max_stream_data_remote > UNREAD_MAX)
        self.assertLess(response.unread, total * len(message) // 2)
        read = 0
        async with asyncio.timeout(TIMEOUT):
            async for part in response:
                read += len(part)
        self.assertEqual(read, total * 16_000)

    async def complete_call(self) -> None:
        (server,) = self.connections
        server.requests.clear()
        calling = asyncio.create_task(self.call())
        await self.until(lambda: server.requests)
        server.respond(server.requests[0], bytes(5))
        await calling

    async def test_an_acknowledgement_waits_for_the_next_call_but_a_large_request_does_not(self) -> None:
        await self.complete_call()
        connection = self.http3
        # Pings would transmit, too.
        assert connection._timer is not None
        connection._timer.cancel()
        connection._timer = None
        # So would QUIC's loss detection, if the response were slow.
        self.enterContext(mock.patch.object(connection._quic, "get_timer", return_value=None))
        connection._flush_now()
        with mock.patch.object(_http3, "ACK_DELAY", 2 * TIMEOUT):
            with mock.patch.object(connection._quic, "must_transmit", return_value=False):
                await self.complete_call()
            self.assertIsNotNone(connection._ack_timer)
            connection.send("/x", bytes(1024 * 1024))
            self.assertTrue(connection._quic.must_transmit())
            connection._flush_now()
            self.assertIsNone(connection._ack_timer)
            self.assertTrue(all(space.ack_at is None for space in connection._quic._loss.spaces))

    async def test_after_a_goaway_calls_go_over_a_new_connection(self) -> None:
        calls = [asyncio.create_task(self.call()) for _ in range(2)]
        (old,) = self.connections
        await self.until(lambda: len(old.requests) == 2)
        # GOAWAY for stream 4: the first call will get a response, the second is unprocessed.
        control = old.h3._local_control_stream_id
        assert control is not None
        old._quic.send_stream_data(control, b"\x07\x01\x04")
        old.transmit()
        with self.assertRaises(Unavailable) as raised:
            await asyncio.wait_for(calls[1], TIMEOUT)
        self.assertTrue(raised.exception.is_unprocessed)
        self.assertFalse(self.http3.alive)
        third = asyncio.create_task(self.call())
        await self.until(lambda: len(self.connections) == 2 and self.connections[1].requests)
        for connection in self.connections:
            connection.respond(0, b"\0\0\0\0\x01x")
        self.assertEqual(await asyncio.wait_for(asyncio.gather(calls[0], third), TIMEOUT), [b"x", b"x"])
        await self.until(lambda: old._quic.is_closing())

    async def test_a_silent_server_is_dropped_without_a_close(self) -> None:
        calling = asyncio.create_task(self.call())
        (server,) = self.connections
        await self.until(lambda: server.requests)
        # The server still hears the client.
        server.transmit = lambda: None  # type: ignore[method-assign]
        self.enterContext(mock.patch.object(_connection, "SILENCE_MAX", 0.3))
        with self.assertRaisesRegex(Unavailable, "silent"):
            await asyncio.wait_for(calling, TIMEOUT)
        self.assertFalse(self.http3.closed.is_set(), "the socket lingers")
        self.assertFalse(self.http3._quic.is_closing())
        self.assertFalse(server._quic.is_closing())

    def inject(self, datagram: bytes) -> None:
        with mock.patch.object(self.http3, "_udp") as udp:
            udp.recvfrom.side_effect = BlockingIOError
            self.http3.datagram_received(datagram, self.http3._quic._network_paths[0].addr)

    async def test_a_datagram_that_is_not_authentic_is_no_sign_of_life(self) -> None:
        await self.complete_call()
        heard_at, token = self.http3._heard_at, self.http3._quic._peer_cid.stateless_reset_token
        with self.assertNoLogs():
            for datagram in (b"", b"\0", token, b"\x40" + bytes(40), b"\x40" + self.http3._quic.host_cid * 5):
                self.inject(datagram)
        self.assertEqual((self.http3._heard_at, self.http3.alive), (heard_at, True))

    async def test_a_stateless_reset_ends_the_connection_at_once(self) -> None:
        await self.complete_call()
        response = self.http3.send("/x", b"")
        self.inject(b"\x40" + bytes(8) + self.connections[0]._quic._host_cids[0].stateless_reset_token)
        self.assertFalse(self.http3.alive)
        with self.assertRaisesRegex(Unavailable, "restarted"):
            await response.single_message()

    async def test_the_acknowledged_parts_of_a_large_request_are_progress(self) -> None:
        self.http3.send("/x", bytes(100_000)).on_progress = progress = mock.Mock()
        await self.until(lambda: progress.call_count > 1)
