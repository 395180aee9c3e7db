"""The HTTP/2 transport, on grpcio.

It translates grpcio's errors into `BbqError`s, including whether a failed call was ever sent. Retries are
left to `_rpc`.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable
from typing import Any

import grpc
from grpc import aio

from . import _tracing
from ._credentials import Certificates, Credentials
from .errors import (
    LEADER_HEADER,
    NODES_HEADER,
    BbqError,
    ConnectFailed,
    DeadlineExceeded,
    connect_error,
    from_status,
)
from .profile import Profile

# Per connection attempt, in seconds.
CONNECT_TIMEOUT = 5.0
# The ping interval and the ping timeout, in seconds.
KEEPALIVE = 5.0, 5.0
# Shorter in a cluster, where the client can fail over. grpcio's minimum interval is one second.
CLUSTER_KEEPALIVE = 1.0, 0.5
# Seconds between reads of the response headers for the node list. grpcio is slow to build them.
HEADER_CHECK_INTERVAL = 1.0
# Tests a new connection. It needs no token, and any response counts.
PROBE = "/grpc.health.v1.Health/Check"
OPTIONS = [
    # Clients do not share connections, so closing a client ends its streams.
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.max_receive_message_length", -1),
    ("grpc.max_send_message_length", -1),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),
    # Short, because this client has its own backoff between retries.
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 500),
    ("grpc.min_reconnect_backoff_ms", int(CONNECT_TIMEOUT * 1000)),
]
# Prefixes of grpcio's error details when a call never had a connection.
NOT_SENT = ("failed to connect to all addresses", "DNS resolution failed")


class Http2:
    """A grpcio channel to one node.

    grpcio reconnects automatically but cannot change certificates, so a rotation needs a new channel.
    """

    def __init__(
        self,
        profile: Profile,
        credentials: Credentials,
        nodes: int = 1,
        on_nodes: Callable[[str], None] = lambda header: None,
    ) -> None:
        """`nodes` is the number of known nodes. `on_nodes` receives the `bbq-nodes` header of responses."""
        self._nodes, self._on_nodes = nodes, on_nodes
        self._headers_checked_at = 0.0
        interval, timeout = KEEPALIVE if nodes == 1 else CLUSTER_KEEPALIVE
        # grpcio ignores the keepalive timeout and uses the ping timeout, which defaults to a minute.
        keepalive = [
            ("grpc.keepalive_time_ms", int(interval * 1000)),
            ("grpc.http2.ping_timeout_ms", int(timeout * 1000)),
        ]
        self._options = OPTIONS + keepalive
        self._address = profile.address
        self._target = f"{profile.address.partition('//')[2]}"
        self._secure, self._credentials = profile.secure, credentials
        # The certificates that `_channel` was created with.
        self._certificates: Certificates | None = None
        self._channel: aio.Channel | None = None
        self._methods: dict[str, Any] = {}

    @property
    def alive(self) -> bool:
        if self._channel is None:
            return False
        if self._channel.get_state() is grpc.ChannelConnectivity.READY:
            return True
        # In a cluster, do not wait for grpcio to reconnect: another node may be available sooner.
        return self._nodes == 1 and not self._outdated(self._certificates)

    def _outdated(self, certificates: Certificates | None) -> bool:
        return certificates is not None and certificates is not self._credentials.certificates()

    @property
    def is_open(self) -> bool:
        return self._channel is not None

    async def connect(self) -> None:
        if self._outdated(self._certificates):
            self.drain()
        if self._channel is None:
            # Created here because a channel is bound to the running event loop.
            if not self._secure:
                self._channel = aio.insecure_channel(self._target, self._options)
            else:
                self._certificates = self._credentials.certificates()
                tls = grpc.ssl_channel_credentials(*self._certificates.texts)
                self._channel = aio.secure_channel(self._target, tls, self._options)
        # Raised outside `_probe`: a traceback that references the call would keep the channel reconnecting.
        if error := await self._probe(self._channel):
            raise error

    async def _probe(self, channel: aio.Channel) -> BbqError | None:
        try:
            await channel.unary_unary(PROBE)(b"", timeout=CONNECT_TIMEOUT)
        except aio.AioRpcError as error:
            if error.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
                return connect_error(self._address, f"no response over TCP within {CONNECT_TIMEOUT:.0f} s")
            if error.code() is grpc.StatusCode.UNAVAILABLE:
                return connect_error(self._address, _cause(error.details() or ""))
        return None

    async def call(self, path: str, request: bytes, timeout: float) -> bytes:
        channel, certificates = self._channel, self._certificates
        assert channel is not None
        call = self._methods.get(path)
        if call is None:
            call = self._methods[path] = channel.unary_unary(path)
        try:
            running = call(
                request, timeout=timeout, metadata=self._credentials.headers() + _tracing.headers()
            )
            response: bytes = await running
            if (now := asyncio.get_running_loop().time()) - self._headers_checked_at >= HEADER_CHECK_INTERVAL:
                self._headers_checked_at = now
                self._report_nodes(await running.initial_metadata())
            return response
        except aio.AioRpcError as error:
            raise self._convert_error(error, certificates) from None

    async def open(self, path: str, request: bytes) -> Stream:
        assert self._channel is not None
        certificates = self._certificates
        call = self._channel.unary_stream(path)(request, metadata=self._credentials.headers())
        try:
            self._report_nodes(await call.initial_metadata())
        except aio.AioRpcError as error:
            raise self._convert_error(error, certificates) from None
        except asyncio.CancelledError:
            call.cancel()
            raise
        return Stream(self, call, certificates)

    def _report_nodes(self, metadata: Iterable[tuple[str, Any]] | None) -> None:
        if header := next((value for key, value in metadata or () if key == NODES_HEADER), None):
            self._on_nodes(header)

    def drain(self) -> None:
        # Running calls keep the connection open until they end.
        self._channel = None
        self._methods.clear()

    async def close(self) -> None:
        self._methods.clear()
        if channel := self._channel:
            self._channel = None
            await channel.close()

    def _convert_error(self, error: aio.AioRpcError, certificates: Certificates | None) -> BbqError:
        text = error.details() or ""
        if error.code() is grpc.StatusCode.UNAVAILABLE and text.startswith(NOT_SENT):
            if self._outdated(certificates):
                # grpcio reconnected with outdated certificates. The retry will use the new ones.
                return ConnectFailed(f"cannot reach {self._address}: {_cause(text)}")
            return connect_error(self._address, _cause(text))
        metadata = error.trailing_metadata() or ()
        details = next((value for key, value in metadata if key == "grpc-status-details-bin"), b"")
        if error.code() is grpc.StatusCode.DEADLINE_EXCEEDED and not details:
            return DeadlineExceeded("no response before the deadline")
        if (
            error.code() in (grpc.StatusCode.INTERNAL, grpc.StatusCode.CANCELLED)
            and not details
            and "RST_STREAM" in text
        ):
            # A proxy resets the stream when it loses the server.
            return from_status(grpc.StatusCode.UNAVAILABLE.value[0], text, details, None)
        self._report_nodes(metadata)
        leader = next((value for key, value in metadata if key == LEADER_HEADER), None)
        return from_status(error.code().value[0], text, details, leader)


class Stream:
    """The messages of a server stream."""

    def __init__(self, http2: Http2, call: Any, certificates: Certificates | None) -> None:
        self._http2, self._call, self._certificates = http2, call, certificates

    async def __aiter__(self) -> AsyncIterator[bytes]:
        try:
            async for message in self._call:
                yield message
        except aio.AioRpcError as error:
            raise self._http2._convert_error(error, self._certificates) from None

    async def aclose(self) -> None:
        self._call.cancel()


def _cause(text: str) -> str:
    """Extracts the cause from grpcio's error details."""
    if "CERTIFICATE_VERIFY_FAILED" in text or "Peer name" in text:
        return "the certificate is not trusted"
    return text.rpartition(": ")[2] if "refused" in text else text
