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
from bbq_client import AsyncClient, ConnectFailed, Profile, ProfileError
from bbq_client._channel import Channel
from bbq_client._credentials import Credentials
from grpc import aio
from test_channel import certificate
from fake_server import SERVER_OPTIONS, TIMEOUT


class Rotation(IsolatedAsyncioTestCase):
    def setUp(self) -> None:
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory()))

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
