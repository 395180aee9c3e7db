"""Rotation of tokens and certificates while a client runs."""

from __future__ import annotations

import asyncio
import os
import tempfile
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import IsolatedAsyncioTestCase, mock

import grpc
from bbq_client import AsyncClient, Profile, ProfileError, Unauthenticated, proto
from bbq_client._credentials import Credentials
from bbq_client.proto.error_details_pb2 import ErrorInfo
import datetime
import ipaddress
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID
from google.protobuf.any_pb2 import Any as Detail
from google.rpc.status_pb2 import Status
from grpc import aio
from servers import TIMEOUT, ServerTest, next_delivery

# The status with which BBQ refuses a certificate that it has no token for.
_INFO = ErrorInfo(domain="bbq.v1", reason="BAD_TOKEN", metadata={"applied": "no"}).SerializeToString()
REFUSAL = Status(details=[Detail(type_url="type.googleapis.com/google.rpc.ErrorInfo", value=_INFO)])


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
                details = (("grpc-status-details-bin", REFUSAL.SerializeToString()),)
                await context.abort(
                    grpc.StatusCode.UNAUTHENTICATED, "no token matches the certificate", details
                )
            return b""

        methods = {"Receive": grpc.unary_unary_rpc_method_handler(receive)}
        server = aio.server(
            handlers=[grpc.method_handlers_generic_handler("bbq.v1.QueueService", methods)],
            options=[*options],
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

    async def test_a_new_connection_has_the_last_good_certificates(self) -> None:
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


class Renewal(ServerTest):
    async def test_a_subscription_outlasts_its_token_but_a_new_client_fails_at_once(self) -> None:
        file = Path(self.enterContext(tempfile.TemporaryDirectory()), "token")
        grants = [proto.Grant(permission=proto.PERMISSION_CONSUME, queue_pattern=self.queue)]

        async def renew(name: str) -> str:
            created = await self.client.call(proto.CreateTokenRequest(name=name, grants=grants))
            file.write_text(created.secret)
            return str(created.token.id)

        old = await renew(f"{self.queue}-old")
        profile = replace(self.profile, token=None, token_file=str(file))
        jobs = (await self.connect(profile)).subscribe(self.queue)
        await self.until_counts(self.queue, consumers=1)
        await self.client.publish(self.queue, "before")
        await (await next_delivery(jobs)).ack()
        await self.client.call(proto.RevokeTokenRequest(id=old))
        await self.until_counts(self.queue, consumers=0)
        with self.assertRaises(Unauthenticated):
            await (await self.connect(profile)).receive(self.queue)
        await renew(f"{self.queue}-new")
        await self.client.publish(self.queue, "after")
        self.assertEqual((await next_delivery(jobs)).body, b"after")
