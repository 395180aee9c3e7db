"""Connections: the choice of node and transport, the HTTP/3 transport, and connection errors."""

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
from typing import Any, cast
from unittest import IsolatedAsyncioTestCase, TestCase, mock

from aioquic.asyncio.protocol import QuicConnectionProtocol
from aioquic.asyncio.server import QuicServer, serve
from aioquic.h3.connection import H3_ALPN, H3Connection
from aioquic.h3.events import HeadersReceived
from aioquic.quic.configuration import QuicConfiguration
from aioquic.quic.events import QuicEvent
from bbq_client import AsyncClient, CertificateError, ConnectFailed, Profile, ProfileError, Unavailable
from bbq_client import _http3
from bbq_client._credentials import Credentials
from bbq_client._http3 import UNREAD_MAX, Http3
from bbq_client._channel import Node, Transport, Channel
from bbq_client.errors import connect_error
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
                        with self.assertRaisesRegex(CertificateError, "the profile's `ca`"):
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
        profile = Profile(f"https://127.0.0.1:{port}", ca=chain)
        self.http3 = Http3(profile, Credentials(profile))
        await self.http3.connect()

    async def asyncTearDown(self) -> None:
        await asyncio.wait_for(self.http3.close(), TIMEOUT)
        self.listening.close()

    async def until(self, condition: Callable[[], object]) -> None:
        async with asyncio.timeout(TIMEOUT):
            while not condition():
                await asyncio.sleep(0.001)

    async def test_an_unread_stream_applies_backpressure(self) -> None:
        message = b"\0" + (16_000).to_bytes(4, "big") + bytes(16_000)
        total = 12 * UNREAD_MAX // len(message)
        opening = asyncio.create_task(self.http3.open("/x", b""))
        (server,) = self.connections
        await self.until(lambda: server.requests)
        server.respond(0, message * total)
        response = await opening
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
        calling = asyncio.create_task(self.http3.call("/x", b"", TIMEOUT))
        await self.until(lambda: server.requests)
        server.respond(server.requests[0], bytes(5))
        await calling

    async def test_an_acknowledgement_waits_for_the_next_call_but_a_large_request_does_not(self) -> None:
        await self.complete_call()
        connection = self.http3._connection
        assert connection is not None
        # Pings would transmit, too.
        connection._keepalive_timer.cancel()
        connection._transmit_now()
        with mock.patch.object(_http3, "ACK_DELAY", 2 * TIMEOUT):
            with mock.patch.object(connection._quic, "must_transmit", return_value=False):
                await self.complete_call()
            self.assertIsNotNone(connection._ack_timer)
            connection.send([(b":method", b"POST")], bytes(1024 * 1024))
            self.assertTrue(connection._quic.must_transmit())
            connection._transmit_now()
            self.assertIsNone(connection._ack_timer)
            self.assertTrue(all(space.ack_at is None for space in connection._quic._loss.spaces))

    async def test_after_a_goaway_calls_go_over_a_new_connection(self) -> None:
        calls = [asyncio.create_task(self.http3.call("/x", b"", TIMEOUT)) for _ in range(2)]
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
        await self.http3.connect()
        third = asyncio.create_task(self.http3.call("/x", b"", TIMEOUT))
        await self.until(lambda: len(self.connections) == 2 and self.connections[1].requests)
        for connection in self.connections:
            connection.respond(0, b"\0\0\0\0\x01x")
        self.assertEqual(await asyncio.wait_for(asyncio.gather(calls[0], third), TIMEOUT), [b"x", b"x"])
        await self.until(lambda: old._quic.is_closing())

    async def test_a_silent_server_is_dropped_without_a_close(self) -> None:
        calling = asyncio.create_task(self.http3.call("/x", b"", TIMEOUT))
        (server,) = self.connections
        await self.until(lambda: server.requests)
        # The server still hears the client.
        server.transmit = lambda: None  # type: ignore[method-assign]
        with (
            mock.patch.object(_http3, "SILENT_INTERVALS_MAX", 2),
            self.assertRaisesRegex(Unavailable, "silent"),
        ):
            await asyncio.wait_for(calling, TIMEOUT)
        assert self.http3._connection is not None
        await asyncio.wait_for(self.http3._connection.wait_closed(), TIMEOUT)
        self.assertFalse(server._quic.is_closing())
        self.assertTrue(self.http3.is_open, "the socket lingers")

    async def test_a_stateless_reset_is_no_sign_of_life(self) -> None:
        await self.complete_call()
        connection = self.http3._connection
        assert connection is not None
        connection._silent_intervals = 2
        reset = b"\x40" + bytes(40)
        with mock.patch.object(connection, "_udp") as udp:
            udp.recvfrom.side_effect = BlockingIOError
            connection.datagram_received(reset, connection._quic._network_paths[0].addr)
        self.assertEqual(connection._silent_intervals, 2)

    async def test_a_pause_beyond_the_idle_timeout_ends_the_connection_at_once(self) -> None:
        connection = self.http3._connection
        assert connection is not None
        connection._keepalive_timer.cancel()
        overdue = asyncio.get_running_loop().time() - _http3.IDLE_TIMEOUT - 1
        connection._keepalive_timer = asyncio.get_running_loop().call_at(overdue, connection._keepalive)
        await self.until(lambda: not self.http3.alive)


class FakeTransport:
    """A transport whose `connect` the test controls."""

    def __init__(self, name: str, why: str) -> None:
        self.name, self.why = name, why
        self.reachable = self.alive = True
        self.attempts = 0
        self.proceed = asyncio.Event()
        self.proceed.set()

    async def connect(self) -> None:
        self.attempts += 1
        await self.proceed.wait()
        if not self.reachable:
            raise connect_error("127.0.0.1:1", self.why)
        self.alive = True

    def drain(self) -> None:
        self.alive = False

    async def close(self) -> None:
        self.alive = False


class TransportChoice(IsolatedAsyncioTestCase):
    """Which HTTP version `auto` chooses, and for how long."""

    async def asyncSetUp(self) -> None:
        self.channel = Channel(Profile("https://127.0.0.1:1"))
        self.http3, self.http2 = (
            FakeTransport("http3", "no answer"),
            FakeTransport("http2", "connection refused"),
        )
        self.channel._nodes = [Node(cast(Transport, self.http3), cast(Transport, self.http2), "auto")]

    async def connected(self) -> str:
        return cast(FakeTransport, await asyncio.wait_for(self.channel.connect(), TIMEOUT)).name

    async def test_http3_is_preferred_and_http2_is_the_fallback(self) -> None:
        self.assertEqual(await self.connected(), "http3")
        self.http3.reachable = self.http3.alive = False
        self.assertEqual(await self.connected(), "http2")
        # The choice lasts as long as its connection.
        self.http3.reachable = self.http3.alive = True
        self.assertEqual(await self.connected(), "http2")
        self.channel._chosen_at = -10.0
        self.channel.on_connection_lost()
        self.assertEqual(await self.connected(), "http3")

    async def test_a_failed_attempt_chooses_no_transport(self) -> None:
        self.http3.reachable = self.http2.reachable = False
        with self.assertRaisesRegex(ConnectFailed, "refused"):
            await self.connected()
        self.http3.reachable = True
        self.assertEqual(await self.connected(), "http3")

    async def test_a_slow_http3_may_still_win_where_http2_fails(self) -> None:
        self.http2.reachable = False
        self.http3.proceed.clear()
        connecting = asyncio.create_task(self.connected())
        while not self.http2.attempts:
            await asyncio.sleep(0.001)
        self.http3.proceed.set()
        self.assertEqual(await connecting, "http3")

    async def test_a_cancelled_caller_does_not_cancel_the_shared_attempt(self) -> None:
        self.http3.proceed.clear()
        impatient, patient = asyncio.create_task(self.connected()), asyncio.create_task(self.connected())
        await asyncio.sleep(0)
        impatient.cancel()
        await asyncio.wait([impatient])
        self.http3.proceed.set()
        self.assertEqual((await patient, self.http3.attempts), ("http3", 1))

    async def test_late_failures_of_the_old_connection_do_not_drop_the_new_one(self) -> None:
        await self.connected()
        self.channel.on_connection_lost()
        self.assertIs(self.channel._chosen, self.http3)


class Nodes(IsolatedAsyncioTestCase):
    """Which node of a cluster is used."""

    async def asyncSetUp(self) -> None:
        self.channel = Channel(Profile("https://127.0.0.1:1,https://127.0.0.1:2,https://127.0.0.1:3"))
        self.nodes = [FakeTransport(name, f"{name} is down") for name in ("one", "two", "three")]
        self.channel._nodes = [
            Node(cast(Transport, node), cast(Transport, node), "http3") for node in self.nodes
        ]

    async def connected(self) -> str:
        return cast(FakeTransport, await asyncio.wait_for(self.channel.connect(), TIMEOUT)).name

    async def test_failover_starts_with_the_next_node(self) -> None:
        one, two, three = self.nodes
        one.reachable = False
        self.assertEqual(await self.connected(), "two")
        one.reachable, two.alive = True, False
        self.assertEqual(await self.connected(), "three")
        three.alive = False
        self.assertEqual(await self.connected(), "one")
        self.assertEqual(two.attempts, 1, "a lost node is not tried first")

    async def test_a_silent_node_does_not_delay_the_next(self) -> None:
        self.nodes[0].proceed.clear()
        self.assertEqual(await self.connected(), "two")

    async def test_the_error_of_the_first_node_is_raised(self) -> None:
        for node in self.nodes:
            node.reachable = False
        with self.assertRaisesRegex(ConnectFailed, "one is down"):
            await self.connected()

    async def test_a_node_without_a_leader_causes_one_failover(self) -> None:
        first = await self.channel.connect()
        self.channel.on_no_leader(first)
        self.channel.on_no_leader(first)
        self.assertEqual(await self.connected(), "two")
        self.channel.on_no_leader(first)
        self.assertEqual(await self.connected(), "two")
