"""gRPC's headers, message framing and status, for any version of HTTP.

See https://github.com/grpc/grpc/blob/master/doc/PROTOCOL-HTTP2.md. A transport feeds a `Response`, and one
caller reads it.
"""

from __future__ import annotations

import asyncio
import base64
import binascii
import math
from collections import deque
from collections.abc import Callable, Iterable
from enum import IntEnum
from typing import NamedTuple
from urllib.parse import unquote

Headers = list[tuple[bytes, bytes]]

# A compression flag and a length precede each message.
PREFIX_BYTES = 5
# The server's responses stay below 4 MiB unless a single message is larger.
MESSAGE_BYTES_MAX = 64 * 1024 * 1024
# The largest number in a `grpc-timeout` header.
TIMEOUT_MAX = 99_999_999


class Code(IntEnum):
    """The status codes that a client assigns itself."""

    OK = 0
    CANCELLED = 1
    UNKNOWN = 2
    DEADLINE_EXCEEDED = 4
    PERMISSION_DENIED = 7
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    UNAUTHENTICATED = 16


# See https://github.com/grpc/grpc/blob/master/doc/http-grpc-status-mapping.md.
_HTTP_CODES = {
    b"400": Code.INTERNAL,
    b"401": Code.UNAUTHENTICATED,
    b"403": Code.PERMISSION_DENIED,
    b"404": Code.UNIMPLEMENTED,
    **dict.fromkeys([b"429", b"502", b"503", b"504"], Code.UNAVAILABLE),
}


class Status(NamedTuple):
    """How a call ended."""

    code: int
    message: str = ""
    # An encoded google.rpc.Status.
    details: bytes = b""
    # Whether the transport knows that the server never began to process the call.
    is_refused: bool = False


def request_headers(scheme: str, authority: str, path: str, timeout: float) -> Headers:
    """The headers that open a call. `timeout` is in seconds, and may be infinite."""
    headers = [
        (b":method", b"POST"),
        (b":scheme", scheme.encode()),
        (b":authority", authority.encode()),
        (b":path", path.encode()),
        (b"content-type", b"application/grpc"),
        (b"te", b"trailers"),
    ]
    if timeout * 1000 <= TIMEOUT_MAX:
        headers.append((b"grpc-timeout", b"%dm" % max(math.ceil(timeout * 1000), 1)))
    return headers


def frame(message: bytes) -> bytes:
    return b"\0" + len(message).to_bytes(4) + message


class Response:
    """The messages and the status of one call.

    `on_end` is called once, when the status is known. `on_drained` is called when no message is unread.
    """

    def __init__(
        self, on_end: Callable[[Response], object], on_drained: Callable[[Response], object]
    ) -> None:
        self._on_end, self._on_drained = on_end, on_drained
        # The headers and the trailers.
        self.headers: dict[bytes, bytes] = {}
        self.status: Status | None = None
        self._buffer = bytearray()
        self.unread: deque[bytes] = deque()
        self._changed = asyncio.Event()

    async def read(self) -> bytes | None:
        """The next message. None at the end, when `status` is set."""
        while not self.unread:
            if self.status is not None:
                return None
            self._changed.clear()
            await self._changed.wait()
        message = self.unread.popleft()
        if not self.unread:
            self._on_drained(self)
        return message

    def on_headers(self, headers: Iterable[tuple[bytes, bytes]]) -> None:
        self.headers.update(headers)
        if b"grpc-status" in self.headers:
            # The end of the stream follows.
            return
        http_status, content_type = self.headers.get(b":status", b""), self.headers.get(b"content-type", b"")
        if http_status != b"200" or not content_type.startswith(b"application/grpc"):
            seen = (b"HTTP status %b, content type '%b'" % (http_status, content_type)).decode(
                errors="replace"
            )
            self.end(Status(_HTTP_CODES.get(http_status, Code.UNKNOWN), f"the response is not gRPC: {seen}"))

    def on_data(self, data: bytes) -> None:
        buffer = self._buffer
        buffer += data
        while len(buffer) >= PREFIX_BYTES and self.status is None:
            size = int.from_bytes(buffer[1:PREFIX_BYTES])
            if buffer[0] or size > MESSAGE_BYTES_MAX:
                return self.end(Status(Code.INTERNAL, "a response is compressed, or larger than 64 MiB"))
            if len(buffer) < PREFIX_BYTES + size:
                return
            self.unread.append(bytes(buffer[PREFIX_BYTES : PREFIX_BYTES + size]))
            del buffer[: PREFIX_BYTES + size]
            self._changed.set()

    def on_end_of_stream(self) -> None:
        try:
            code = int(self.headers[b"grpc-status"])
            # The padding is optional, and a surplus is ignored.
            details = base64.b64decode(self.headers.get(b"grpc-status-details-bin", b"") + b"==")
        except (KeyError, ValueError, binascii.Error):
            return self.end(Status(Code.INTERNAL, "the response ended without a valid status"))
        if code == Code.OK and self._buffer:
            return self.end(Status(Code.INTERNAL, "the response ended within a message"))
        self.end(Status(code, unquote(self.headers.get(b"grpc-message", b"")), details))

    def end(self, status: Status) -> None:
        """Sets the status, unless there is one. This cancels a call that is still running."""
        if self.status is None:
            self.status = status
            self._changed.set()
            self._on_end(self)

    def cancel(self) -> None:
        self.end(Status(Code.CANCELLED, "the call was cancelled"))

    def expire(self) -> None:
        self.end(Status(Code.DEADLINE_EXCEEDED, "no response before the deadline"))
