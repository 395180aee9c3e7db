"""The wire: what is connected to, over what, and what is said where that fails."""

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
from bbq_client._wire import Node, Transport, Wire
from bbq_client.errors import unreachable
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID
from grpc import aio
from world import BOUND, next_of


def certificate(common_name: str) -> tuple[str, str]:
    """A certificate for 127.0.0.1 that signed itself, and its key."""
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
        .add_extension(x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address("127.0.0.1"))]), False)
        .sign(key, hashes.SHA256())
    )
    pem = serialization.Encoding.PEM
    plain = serialization.NoEncryption()
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, plain)
    return signed.public_bytes(pem).decode(), private.decode()


async def serve_both(tls: ssl.SSLContext, quic: QuicConfiguration) -> tuple[asyncio.Server, QuicServer, int]:
    """Servers over TCP and over UDP on the same port, and its number."""
    while True:
        over_tcp = await asyncio.start_server(lambda reader, writer: None, "127.0.0.1", 0, ssl=tls)
        port = over_tcp.sockets[0].getsockname()[1]
        try:
            return over_tcp, await serve("127.0.0.1", port, configuration=quic), port
        except OSError as error:
            over_tcp.close()
            # The same port may be somebody's over UDP.
            if error.errno != errno.EADDRINUSE:
                raise


class Profiles(TestCase):
    def test_nothing_goes_in_the_clear_but_on_loopback(self) -> None:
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
        for url, why in (("https://one,", "url is ''"), ("https://one,http://two", "^http://two would .* in the clear")):
            with self.assertRaisesRegex(ProfileError, why):
                Profile(url)


class Connecting(IsolatedAsyncioTestCase):
    def setUp(self) -> None:
        # What the servers of these tests say about the clients that leave.
        logging.disable(logging.CRITICAL)
        self.addCleanup(logging.disable, logging.NOTSET)

    async def test_no_server_fails_the_connecting(self) -> None:
        for transport in ("http2", "auto"):
            with self.assertRaisesRegex(ConnectFailed, "refused.*is the server running"):
                await AsyncClient.connect(Profile("https://127.0.0.1:1", transport=transport), wait=0)

    async def test_a_server_that_is_not_there_yet_is_waited_for(self) -> None:
        taken = await asyncio.start_server(lambda reader, writer: None, "127.0.0.1", 0)
        port = taken.sockets[0].getsockname()[1]
        taken.close()
        connecting = asyncio.ensure_future(AsyncClient.connect(Profile(f"http://127.0.0.1:{port}"), wait=BOUND)._connect())
        await asyncio.sleep(0.05)
        listening = aio.server()
        listening.add_insecure_port(f"127.0.0.1:{port}")
        await listening.start()
        client = await asyncio.wait_for(connecting, BOUND)
        await client.close()
        await listening.stop(None)

    async def test_a_certificate_of_somebody_else_is_final(self) -> None:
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
                            await next_of(client.subscribe("q"))
                        await client.close()
            finally:
                over_udp.close()
                over_tcp.close()


class Answering(QuicConnectionProtocol):
    """A server over HTTP/3 that a test drives by hand."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.h3 = H3Connection(self._quic)
        self.asked: list[int] = []

    def quic_event_received(self, event: QuicEvent) -> None:
        for of_h3 in self.h3.handle_event(event):
            if isinstance(of_h3, HeadersReceived):
                self.asked.append(of_h3.stream_id)

    def answer(self, stream_id: int, body: bytes, status: str = "0") -> None:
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
        self.connections: list[Answering] = []

        def made(*args: Any, **kwargs: Any) -> Answering:
            self.connections.append(Answering(*args, **kwargs))
            return self.connections[-1]

        self.listening = await serve("127.0.0.1", 0, configuration=configuration, create_protocol=made)
        assert self.listening._transport is not None
        port = self.listening._transport.get_extra_info("sockname")[1]
        profile = Profile(f"https://127.0.0.1:{port}", ca=chain)
        self.http3 = Http3(profile, Credentials(profile))
        await self.http3.connect()

    async def asyncTearDown(self) -> None:
        await asyncio.wait_for(self.http3.close(), BOUND)
        self.listening.close()

    async def until(self, fact: Callable[[], object]) -> None:
        async with asyncio.timeout(BOUND):
            while not fact():
                await asyncio.sleep(0.001)

    async def test_what_is_not_read_is_not_sent(self) -> None:
        message = b"\0" + (16_000).to_bytes(4, "big") + bytes(16_000)
        total = 12 * UNREAD_MAX // len(message)
        opening = asyncio.create_task(self.http3.open("/x", b""))
        (server,) = self.connections
        await self.until(lambda: server.asked)
        server.answer(0, message * total)
        answer = await opening
        stream = server._quic._streams[0]
        await self.until(lambda: stream.sender.highest_offset >= stream.max_stream_data_remote > UNREAD_MAX)
        self.assertLess(answer.unread, total * len(message) // 2)
        read = 0
        async with asyncio.timeout(BOUND):
            async for part in answer:
                read += len(part)
        self.assertEqual(read, total * 16_000)

    async def answered(self) -> None:
        (server,) = self.connections
        server.asked.clear()
        calling = asyncio.create_task(self.http3.call("/x", b"", BOUND))
        await self.until(lambda: server.asked)
        server.answer(server.asked[0], bytes(5))
        await calling

    async def test_an_acknowledgement_waits_for_the_next_call_but_a_large_request_does_not(self) -> None:
        await self.answered()
        connection = self.http3._connection
        assert connection is not None
        # Pings would transmit, too.
        connection._watch.cancel()
        connection._transmit_now()
        with mock.patch.object(_http3, "ACK_DELAY", 2 * BOUND):
            with mock.patch.object(connection._quic, "must_transmit", return_value=False):
                await self.answered()
            self.assertIsNotNone(connection._ack_timer)
            connection.send([(b":method", b"POST")], bytes(1024 * 1024))
            self.assertTrue(connection._quic.must_transmit())
            connection._transmit_now()
            self.assertIsNone(connection._ack_timer)
            self.assertTrue(all(space.ack_at is None for space in connection._quic._loss.spaces))

    async def test_after_a_goaway_calls_go_over_a_new_connection(self) -> None:
        calls = [asyncio.create_task(self.http3.call("/x", b"", BOUND)) for _ in range(2)]
        (old,) = self.connections
        await self.until(lambda: len(old.asked) == 2)
        # The first will be answered, the second is not processed.
        control = old.h3._local_control_stream_id
        assert control is not None
        old._quic.send_stream_data(control, b"\x07\x01\x04")
        old.transmit()
        with self.assertRaises(Unavailable) as raised:
            await asyncio.wait_for(calls[1], BOUND)
        self.assertTrue(raised.exception.is_unprocessed)
        self.assertFalse(self.http3.alive)
        await self.http3.connect()
        third = asyncio.create_task(self.http3.call("/x", b"", BOUND))
        await self.until(lambda: len(self.connections) == 2 and self.connections[1].asked)
        for connection in self.connections:
            connection.answer(0, b"\0\0\0\0\x01x")
        self.assertEqual(await asyncio.wait_for(asyncio.gather(calls[0], third), BOUND), [b"x", b"x"])
        await self.until(lambda: old._quic.is_closing())

    async def test_a_server_that_falls_silent_is_given_up(self) -> None:
        calling = asyncio.create_task(self.http3.call("/x", b"", BOUND))
        (server,) = self.connections
        await self.until(lambda: server.asked)
        server.datagram_received = lambda data, addr: None  # type: ignore[method-assign]
        with mock.patch.object(_http3, "SILENCE", 2), self.assertRaisesRegex(Unavailable, "silent"):
            await asyncio.wait_for(calling, BOUND)


class Fake:
    """A transport that connects if a test lets it."""

    def __init__(self, name: str, why: str) -> None:
        self.name, self.why = name, why
        self.works = self.alive = True
        self.tries = 0
        self.go_on = asyncio.Event()
        self.go_on.set()

    async def connect(self) -> None:
        self.tries += 1
        await self.go_on.wait()
        if not self.works:
            raise unreachable("127.0.0.1:1", self.why)
        self.alive = True

    def leave(self) -> None:
        self.alive = False

    async def close(self) -> None:
        self.alive = False


class Choosing(IsolatedAsyncioTestCase):
    """Which HTTP `auto` chooses, and for how long."""

    async def asyncSetUp(self) -> None:
        self.wire = Wire(Profile("https://127.0.0.1:1"))
        self.http3, self.http2 = Fake("http3", "no answer"), Fake("http2", "connection refused")
        self.wire._nodes = [Node(cast(Transport, self.http3), cast(Transport, self.http2), "auto")]

    async def connected(self) -> str:
        return cast(Fake, await asyncio.wait_for(self.wire.connect(), BOUND)).name

    async def test_http3_is_preferred_and_http2_taken_while_it_fails(self) -> None:
        self.assertEqual(await self.connected(), "http3")
        self.http3.works = self.http3.alive = False
        self.assertEqual(await self.connected(), "http2")
        # The choice stands as long as its connection does.
        self.http3.works = self.http3.alive = True
        self.assertEqual(await self.connected(), "http2")
        self.wire._chosen_at = -10.0
        self.wire.lost()
        self.assertEqual(await self.connected(), "http3")

    async def test_failures_choose_nothing(self) -> None:
        self.http3.works = self.http2.works = False
        with self.assertRaisesRegex(ConnectFailed, "refused"):
            await self.connected()
        self.http3.works = True
        self.assertEqual(await self.connected(), "http3")

    async def test_a_slow_http3_may_still_win_where_http2_fails(self) -> None:
        self.http2.works = False
        self.http3.go_on.clear()
        connecting = asyncio.create_task(self.connected())
        while not self.http2.tries:
            await asyncio.sleep(0.001)
        self.http3.go_on.set()
        self.assertEqual(await connecting, "http3")

    async def test_a_caller_that_leaves_does_not_end_the_attempt_of_others(self) -> None:
        self.http3.go_on.clear()
        hasty, patient = asyncio.create_task(self.connected()), asyncio.create_task(self.connected())
        await asyncio.sleep(0)
        hasty.cancel()
        await asyncio.wait([hasty])
        self.http3.go_on.set()
        self.assertEqual((await patient, self.http3.tries), ("http3", 1))

    async def test_the_calls_that_a_lost_connection_fails_do_not_undo_the_next_choice(self) -> None:
        await self.connected()
        self.wire.lost()
        self.assertIs(self.wire._chosen, self.http3)


class Nodes(IsolatedAsyncioTestCase):
    """Which node of a cluster is used."""

    async def asyncSetUp(self) -> None:
        self.wire = Wire(Profile("https://127.0.0.1:1,https://127.0.0.1:2,https://127.0.0.1:3"))
        self.nodes = [Fake(name, f"{name} is away") for name in ("one", "two", "three")]
        self.wire._nodes = [Node(cast(Transport, node), cast(Transport, node), "http3") for node in self.nodes]

    async def connected(self) -> str:
        return cast(Fake, await asyncio.wait_for(self.wire.connect(), BOUND)).name

    async def test_after_the_one_in_use_comes_the_next(self) -> None:
        one, two, three = self.nodes
        one.works = False
        self.assertEqual(await self.connected(), "two")
        one.works, two.alive = True, False
        self.assertEqual(await self.connected(), "three")
        three.alive = False
        self.assertEqual(await self.connected(), "one")
        self.assertEqual(two.tries, 1, "one that was lost is not waited for")

    async def test_a_silent_one_does_not_hold_up_the_next(self) -> None:
        self.nodes[0].go_on.clear()
        self.assertEqual(await self.connected(), "two")

    async def test_the_first_error_is_told(self) -> None:
        for node in self.nodes:
            node.works = False
        with self.assertRaisesRegex(ConnectFailed, "one is away"):
            await self.connected()

    async def test_one_that_reaches_no_leader_is_left_once(self) -> None:
        first = await self.wire.connect()
        self.wire.leave(first)
        self.wire.leave(first)
        self.assertEqual(await self.connected(), "two")
        self.wire.leave(first)
        self.assertEqual(await self.connected(), "two")
