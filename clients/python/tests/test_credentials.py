"""Rotation of tokens and certificates while a client runs."""

from __future__ import annotations

import asyncio
import os
import socket
import ssl
import tempfile
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import IsolatedAsyncioTestCase, mock

import grpc
from aioquic.asyncio.server import serve
from aioquic.h3.connection import H3_ALPN
from aioquic.quic.configuration import QuicConfiguration
from aioquic.tls import AlertBadCertificate
from bbq_client import AsyncClient, ConnectFailed, DeadlineExceeded, Profile, ProfileError, Unauthenticated
from bbq_client._channel import Channel
from bbq_client._credentials import Credentials
from grpc import aio
from test_channel import certificate
from fake_server import SERVER_OPTIONS, TIMEOUT, ClientTest, Code, StatusError, next_delivery


class Rotation(IsolatedAsyncioTestCase):
    def setUp(self) -> None:
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.unknown_names: list[bytes] = []

    def write(self, name: str, text: str) -> str:
        (self.directory / name).write_text(text)
        return str(self.directory / name)

    def renew(self, name: str) -> Profile:
        """Writes a new certificate that serves as the server's, the client's and their CA."""
        chain, key = certificate(name)
        self.tls = grpc.ssl_server_certificate_configuration([(key.encode(), chain.encode())], chain.encode())
        return Profile(
            "https://127.0.0.1",
            self.write("ca", chain),
            None,
            self.write("chain", chain),
            self.write("key", key),
        )

    async def serve(self, *options: tuple[str, int]) -> str:
        async def receive(request: bytes, context: Any) -> bytes:
            self.authorization = dict(context.invocation_metadata()).get("authorization")
            self.peer, self.name = context.peer(), context.auth_context()["x509_common_name"]
            if self.name == self.unknown_names:
                await context.abort(Code.UNAUTHENTICATED, "no token matches the client certificate")
            return b""

        methods = {"Receive": grpc.unary_unary_rpc_method_handler(receive)}
        server = aio.server(
            handlers=[grpc.method_handlers_generic_handler("bbq.v1.QueueService", methods)],
            options=[*SERVER_OPTIONS, *options],
        )
        port = server.add_secure_port(
            "127.0.0.1:0", grpc.dynamic_ssl_server_credentials(self.tls, lambda: self.tls, True)
        )
        await server.start()
        self.addAsyncCleanup(server.stop, None)
        return f"https://127.0.0.1:{port}"

    def test_a_profile_has_one_usable_token(self) -> None:
        with self.assertRaisesRegex(ProfileError, "both `token` and `token_file`"):
            Profile("https://a", token="t", token_file="token")
        profile = Profile.load(self.write("client.toml", 'url = "https://a"\ntoken_file = "token"'))
        for text in ("\n", "two\nlines"):
            file = self.write("token", text)
            with self.assertRaisesRegex(ProfileError, f"{file} is empty"):
                Credentials(profile)
        with mock.patch.dict(os.environ, BBQ_TOKEN_FILE=file):
            self.assertEqual(
                Profile.find(self.write("client.toml", 'url = "https://a"\ntoken = "t"')), profile
            )

    async def test_a_token_file_is_read_again_after_a_second(self) -> None:
        clock = self.enterContext(mock.patch("bbq_client._credentials.monotonic", return_value=0))
        profile = replace(
            self.renew("any"),
            url=await self.serve(),
            transport="http2",
            token_file=self.write("token", "old\n"),
        )
        async with AsyncClient.connect(profile) as client:
            for now, text, sent in ((0.5, "new", "old"), (2, "new", "new"), (4, "", "new")):
                clock.return_value = now
                self.write("token", text)
                await client.receive("q")
                self.assertEqual(self.authorization, f"Bearer {sent}")

    async def test_a_new_http2_connection_has_the_last_good_certificates(self) -> None:
        profile = replace(
            self.renew("old"), url=await self.serve(("grpc.max_connection_age_ms", 200)), transport="http2"
        )
        async with asyncio.timeout(TIMEOUT), AsyncClient.connect(profile) as client:
            await client.receive("q")
            self.write("key", certificate("half")[1])
            first = self.peer
            while self.peer == first:
                await client.receive("q")
            self.renew("new")
            while self.name != [b"new"]:
                await client.receive("q")
        self.assertIsNone(self.authorization)

    async def test_a_refused_identity_is_retried_on_a_connection_with_the_renewed_certificate(self) -> None:
        profile = replace(self.renew("old"), url=await self.serve(), transport="http2")
        async with asyncio.timeout(TIMEOUT), AsyncClient.connect(profile) as client:
            await client.receive("q")
            self.unknown_names = [b"old"]
            self.renew("new")
            await client.receive("q")
        self.assertEqual(self.name, [b"new"])

    async def test_a_new_http3_connection_trusts_the_renewed_authority(self) -> None:
        configuration = QuicConfiguration(is_client=False, alpn_protocols=H3_ALPN)
        server = await serve("127.0.0.1", 0, configuration=configuration)
        self.addCleanup(server.close)
        assert server._transport is not None
        profile = replace(
            self.renew("old"), url=f"https://127.0.0.1:{server._transport.get_extra_info('sockname')[1]}"
        )
        http3 = Channel(replace(profile, transport="http3"))
        self.addAsyncCleanup(http3.close)
        self.renew("new")
        configuration.load_cert_chain(self.directory / "chain", self.directory / "key")
        await http3.connect()

    async def test_http2_names_a_refused_client_certificate(self) -> None:
        profile = self.renew("any")
        tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        tls.load_cert_chain(self.directory / "chain", self.directory / "key")
        tls.verify_mode = ssl.CERT_REQUIRED
        tls.set_alpn_protocols(["h2"])
        listener = self.enterContext(socket.create_server(("127.0.0.1", 0)))
        listener.settimeout(TIMEOUT)

        # The servers of grpcio and asyncio close without an alert.
        def reject() -> None:
            connection = self.enterContext(
                tls.wrap_socket(listener.accept()[0], server_side=True, do_handshake_on_connect=False)
            )
            self.assertRaises(ssl.SSLError, connection.do_handshake)

        profile = replace(profile, url=f"https://127.0.0.1:{listener.getsockname()[1]}")
        http2 = Channel(replace(profile, transport="http2"))
        self.addAsyncCleanup(http2.close)
        with self.assertRaisesRegex(ConnectFailed, "`client_certificate`"):
            await asyncio.gather(asyncio.to_thread(reject), http2.connect())

    async def test_http3_names_a_refused_client_certificate(self) -> None:
        profile = self.renew("any")
        configuration = QuicConfiguration(is_client=False, alpn_protocols=H3_ALPN)
        configuration.load_cert_chain(self.directory / "chain", self.directory / "key")
        # aioquic's server cannot check a client's certificate.
        self.enterContext(
            mock.patch(
                "aioquic.tls.Context._server_handle_finished", side_effect=AlertBadCertificate("unknown")
            )
        )
        server = await serve("127.0.0.1", 0, configuration=configuration)
        self.addCleanup(server.close)
        assert server._transport is not None
        profile = replace(profile, url=f"https://127.0.0.1:{server._transport.get_extra_info('sockname')[1]}")
        http3 = Channel(replace(profile, transport="http3"))
        self.addAsyncCleanup(http3.close)
        connection = await http3.connect()
        for _ in range(2):
            with self.assertRaisesRegex(ConnectFailed, "`client_certificate`") as raised:
                await connection.send("/any", b"").single_message()
            self.assertTrue(raised.exception.is_unprocessed)


class LateRenewal(ClientTest):
    """The server refuses a token until its file is replaced."""

    async def asyncSetUp(self) -> None:
        await super().asyncSetUp()
        self.file = Path(self.enterContext(tempfile.TemporaryDirectory()), "token")
        self.file.write_text("first")
        self.server.token = "first"

    async def connect(self, **credential: Any) -> AsyncClient:
        return await self.enterAsyncContext(AsyncClient.connect(replace(self.profile, **credential)))

    async def test_a_subscription_and_a_call_wait_for_the_file(self) -> None:
        client = await self.connect(token_file=str(self.file))
        subscription = client.subscribe("q")
        await self.until(lambda: subscription._is_open)
        self.server.token = "second"
        self.file.unlink()
        with self.assertLogs("bbq_client", "WARNING") as logs:
            self.server.outgoing.put_nowait(StatusError(Code.UNAUTHENTICATED, "BAD_TOKEN"))
            publishing = asyncio.create_task(client.publish("q", "a"))
            await self.until(lambda: self.server.tokens_refused.count("first") >= 3)
            self.file.write_text("sec")
            await self.until(lambda: "sec" in self.server.tokens_refused)
        self.assertIn("renewed", logs.output[0])
        self.file.write_text("second")
        await asyncio.wait_for(publishing, TIMEOUT)
        self.server.deliver("a")
        await next_delivery(subscription)
        await subscription.close()

    async def test_a_call_waits_only_until_its_deadline(self) -> None:
        client = await self.connect(token_file=str(self.file))
        await client.publish("q", "a")
        self.server.token = "second"
        with self.assertRaises((Unauthenticated, DeadlineExceeded)):
            await asyncio.wait_for(client.with_deadline(0.2).publish("q", "a"), TIMEOUT)

    async def test_a_literal_token_and_one_that_never_worked_fail_at_once(self) -> None:
        literal, unproven = await self.connect(token="first"), await self.connect(token_file=str(self.file))
        await literal.publish("q", "a")
        self.server.token = "second"
        for client in (literal, unproven):
            with self.assertRaises(Unauthenticated):
                await client.publish("q", "a")
            with self.assertRaises(Unauthenticated):
                await next_delivery(client.subscribe("q"))
            self.assertEqual(len(self.server.tokens_refused), 2)
            await client.close()
            self.server.tokens_refused.clear()
