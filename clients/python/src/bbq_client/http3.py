"""A gRPC channel over HTTP/3, for the stubs that `grpc_tools.protoc` generates. Needs `bbq-client[http3]`.

    async with bbq_client.http3.connect() as channel:
        response = await QueueServiceStub(channel).Publish(request, timeout=10)

It is one QUIC connection, with unary and server-streaming calls under asyncio. It adds the profile's token to
each call. It does not retry, reconnect, or slow down a stream whose responses are not read.
"""

from __future__ import annotations

import asyncio
import math
import ssl
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable
from contextlib import asynccontextmanager
from typing import Any, cast

import grpc
from aioquic.asyncio.client import connect as connect_quic
from aioquic.asyncio.protocol import QuicConnectionProtocol
from aioquic.h3.connection import H3_ALPN, H3Connection
from aioquic.h3.events import DataReceived, HeadersReceived
from aioquic.quic.configuration import QuicConfiguration
from aioquic.quic.events import ConnectionTerminated, QuicEvent, StreamReset

from . import _grpc
from ._certificates import certificates
from ._credentials import Credentials, as_file
from ._grpc import Code, Headers, Response, Status
from ._quic_trust import verifier
from .errors import ConnectFailed, ProfileError
from .profile import Profile, pem

__all__ = ["Channel", "connect"]

# Seconds of silence after which the connection, or the attempt to make it, has failed.
IDLE_TIMEOUT = 10.0

Metadata = Iterable[tuple[str, str]]
_CODES = {code.value[0]: code for code in grpc.StatusCode}


@asynccontextmanager
async def connect(profile: Profile | None = None) -> AsyncIterator[Channel]:
    """Connects to the first address of `profile`, by default that of `Profile.find()`.

    Raises ConnectFailed if the certificate is refused, or after 10 s without an answer, as where UDP is
    blocked. The profile's `transport` has no effect here.
    """
    profile = profile or Profile.find()
    if not profile.secure:
        raise ProfileError(f"{profile.address} cannot speak HTTP/3, which needs https")
    credentials = Credentials(profile)
    connecting = connect_quic(
        profile.host,
        profile.port,
        configuration=_configuration(profile),
        create_protocol=_Connection,
        wait_connected=False,
    )
    async with connecting as protocol:
        connection = cast(_Connection, protocol)
        connection.transmit()
        try:
            await connection.wait_connected()
        except ConnectionError as error:
            raise ConnectFailed(f"cannot reach {profile.address} over HTTP/3: {error}") from None
        yield Channel(connection, profile, credentials)


def _configuration(profile: Profile) -> QuicConfiguration:
    configuration = QuicConfiguration(
        alpn_protocols=H3_ALPN, idle_timeout=IDLE_TIMEOUT, server_name=profile.host
    )
    if (ca := pem(profile.ca, "ca")) is not None:
        configuration.certificate_verifier = verifier(certificates(ca, "ca"))
    else:
        system = ssl.get_default_verify_paths()
        configuration.load_verify_locations(cafile=system.cafile, capath=system.capath)
    chain, key = pem(profile.client_certificate, "client_certificate"), pem(profile.client_key, "client_key")
    if chain and key:
        with as_file(certificates(chain, "client_certificate")) as chain_path, as_file(key) as key_path:
            configuration.load_cert_chain(chain_path, key_path)
    return configuration


class Channel:
    """The part of `grpc.aio.Channel` that generated stubs use. Create it with `connect`.

    A call takes the request, and optionally `timeout` in seconds and `metadata`. A failed one raises
    `grpc.aio.AioRpcError`, with BBQ's details in the trailing metadata `grpc-status-details-bin`.
    """

    def __init__(self, connection: _Connection, profile: Profile, credentials: Credentials) -> None:
        self._connection, self._profile, self._credentials = connection, profile, credentials

    def unary_unary(
        self,
        method: str,
        request_serializer: Callable[[Any], bytes],
        response_deserializer: Callable[[bytes], Any],
        **options: object,
    ) -> Callable[..., Coroutine[Any, Any, Any]]:
        """Returns a coroutine function for the method with this path."""
        stream = self.unary_stream(method, request_serializer, response_deserializer)

        async def call(request: object, *, timeout: float | None = None, metadata: Metadata = ()) -> Any:
            responses = [response async for response in stream(request, timeout=timeout, metadata=metadata)]
            if len(responses) != 1:
                raise _error(Status(Code.INTERNAL, "the call did not have exactly one response"))
            return responses[0]

        return call

    def unary_stream(
        self,
        method: str,
        request_serializer: Callable[[Any], bytes],
        response_deserializer: Callable[[bytes], Any],
        **options: object,
    ) -> Callable[..., AsyncIterator[Any]]:
        """Returns an async generator function for this method. Closing a generator cancels its call."""

        async def call(
            request: object, *, timeout: float | None = None, metadata: Metadata = ()
        ) -> AsyncIterator[Any]:
            seconds = math.inf if timeout is None else timeout
            headers = _grpc.request_headers("https", self._profile.authority, method, seconds)
            fields = dict([*self._credentials.headers(), *metadata])
            headers += [(name.encode(), value.encode()) for name, value in fields.items()]
            response = self._connection.start(headers, request_serializer(request))
            timer = asyncio.get_running_loop().call_later(seconds, response.expire)
            try:
                while (message := await response.read()) is not None:
                    yield response_deserializer(message)
            finally:
                timer.cancel()
                response.cancel()
            if response.status is not None and response.status.code != Code.OK:
                raise _error(response.status)

        return call


def _error(status: Status) -> Exception:
    trailers = [("grpc-status-details-bin", status.details)] if status.details else []
    code = _CODES.get(status.code, grpc.StatusCode.UNKNOWN)
    error: Exception = grpc.aio.AioRpcError(
        code, grpc.aio.Metadata(), grpc.aio.Metadata(*trailers), status.message
    )
    return error


class _Connection(QuicConnectionProtocol):
    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.why_closed: str | None = None
        self._h3 = H3Connection(self.quic_connection)
        self._responses: dict[int, Response] = {}

    def start(self, headers: Headers, message: bytes) -> Response:
        if self.why_closed is not None or self.quic_connection.is_closing():
            raise _error(Status(Code.UNAVAILABLE, f"the connection has ended: {self.why_closed}"))
        stream_id = self.quic_connection.get_next_available_stream_id()
        response = self._responses[stream_id] = Response(lambda _: self._on_end(stream_id), lambda _: None)
        self._h3.send_headers(stream_id, headers)
        self._h3.send_data(stream_id, _grpc.frame(message), end_stream=True)
        self.transmit()
        return response

    def _on_end(self, stream_id: int) -> None:
        is_unfinished = b"grpc-status" not in self._responses.pop(stream_id).headers
        if is_unfinished and not self.quic_connection.is_closing():
            self._h3.terminate_request(stream_id)
            self.transmit()

    def quic_event_received(self, event: QuicEvent) -> None:
        if isinstance(event, ConnectionTerminated):
            self.why_closed = event.reason_phrase or f"it was closed with the code {event.error_code:#x}"
            for running in list(self._responses.values()):
                running.end(Status(Code.UNAVAILABLE, f"the connection was lost: {self.why_closed}"))
        elif isinstance(event, StreamReset) and (reset := self._responses.get(event.stream_id)):
            reset.end(Status(Code.UNAVAILABLE, f"the stream was reset with the code {event.error_code:#x}"))
        for part in self._h3.handle_event(event):
            if isinstance(part, HeadersReceived | DataReceived) and (
                response := self._responses.get(part.stream_id)
            ):
                if isinstance(part, HeadersReceived):
                    response.on_headers(part.headers)
                else:
                    response.on_data(part.data)
                if part.stream_ended:
                    response.on_end_of_stream()
