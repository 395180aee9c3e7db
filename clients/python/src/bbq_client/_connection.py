"""The common base of HTTP/2 and HTTP/3 connections: gRPC framing, statuses, open calls and liveness.

A connection is *suspect* while the server leaves a ping or a request unacknowledged for too long. `_channel`
then races a replacement. Retries are left to `_rpc`.

Invariants:
- Every failure is a BbqError. A call that is closed early is cancelled immediately.
- Time in which this process did not run never counts as the server's silence.
- A silent connection is abandoned without a close, which would make the server end its leases early.
"""

from __future__ import annotations

import asyncio
import math
import socket
from abc import ABC, abstractmethod
from base64 import b64decode
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable
from typing import Any, NamedTuple
from urllib.parse import unquote

from ._credentials import Certificates
from .errors import LEADER_HEADER, BbqError, Internal, Unavailable, connect_error, from_status
from .profile import Profile

Headers = list[tuple[bytes, bytes]]

# All times are in seconds.
CONNECT_TIMEOUT = 5.0
# A connection pings when it has heard nothing for this long.
PING_INTERVAL = 1.0
# In a cluster, where the client can fail over, and while an answer is overdue.
FAST_PING_INTERVAL = 0.3
# How often a connection that waits for an answer checks the time.
TICK = 0.1
# A connection is suspect no sooner than after this many round trips of silence.
SUSPECT_ROUND_TRIPS = 4
# A connection that could not be replaced is given up after this much silence, as it is by the server.
SILENCE_MAX = 10.0
# How long an abandoned connection keeps its socket, because an ICMP error or a FIN would count as a close.
LINGER = 2 * SILENCE_MAX
# A stream's flow-control window stops growing while more than this many bytes are buffered.
UNREAD_MAX = 1024 * 1024
# A message above this many bytes reports its progress.
LARGE = 16 * 1024
# A gRPC message begins with a compression flag and a 4-byte length.
PREFIX_BYTES = 5


class Address(NamedTuple):
    """A resolved address, as the `socket` module takes it."""

    family: socket.AddressFamily
    sockaddr: tuple[Any, ...]


def _ignore(*arguments: object) -> None:
    pass


class Response:
    """The response to one gRPC call: headers, length-prefixed messages, then a status."""

    def __init__(self, connection: Connection, stream_id: int) -> None:
        self._connection, self._stream_id = connection, stream_id
        self._messages: deque[bytes] = deque()
        self._partial = bytearray()
        self._headers: dict[bytes, bytes] | None = None
        self._error: BbqError | None = None
        self._waiter: asyncio.Future[None] | None = None
        self._should_move = False
        self._on_move: Callable[[], None] | None = None
        # The size of the complete messages that are buffered, for flow control.
        self.unread = 0
        self.ended = False
        # Called when a part of a large request is acknowledged, or a part of a large message arrives.
        self.on_progress: Callable[[], None] = _ignore

    def on_headers(self, headers: Iterable[tuple[bytes, bytes]]) -> None:
        """Handles headers or trailers."""
        self._headers = {**(self._headers or {}), **dict(headers)}
        self._wake()

    def header(self, name: str) -> str | None:
        """The value of a header or trailer; None if it has not arrived."""
        value = (self._headers or {}).get(name.encode())
        return None if value is None else value.decode("latin-1")

    def on_data(self, data: bytes) -> None:
        """Handles a chunk of the body."""
        self._partial += data
        offset, length = 0, len(self._partial)
        with memoryview(self._partial) as view:
            while length - offset >= PREFIX_BYTES:
                start = offset + PREFIX_BYTES
                end = start + int.from_bytes(view[offset + 1 : start], "big")
                if end > length:
                    if end - start > LARGE:
                        self.on_progress()
                    break
                self._messages.append(bytes(view[start:end]))
                offset = end
        if offset:
            self.unread += offset
            del self._partial[:offset]
            self._wake()
            self._report_move()

    def move(self) -> None:
        """Asks the reader to continue on a better connection, once the message in transit has arrived."""
        self._should_move = True
        if not self._partial:
            self._report_move()

    def when_moved(self, callback: Callable[[], None]) -> None:
        """Sets what `move` calls. Without a callback, the stream stays where it is."""
        self._on_move = callback
        self._report_move()

    def _report_move(self) -> None:
        if self._should_move and self._on_move is not None:
            self._should_move = False
            # After the reader has taken the messages that have arrived.
            asyncio.get_running_loop().call_soon(self._on_move)

    def end(self, error: BbqError | None = None) -> None:
        """Ends the response with `error`, or else with the status in its trailers."""
        if not self.ended:
            self.ended = True
            self._error = error or self._status()
            self._wake()

    def _status(self) -> BbqError | None:
        headers = self._headers or {}
        if headers.get(b"grpc-status") == b"0":
            return None
        if b"grpc-status" not in headers:
            http = headers.get(b":status", b"none").decode("latin-1")
            if http in ("429", "502", "503", "504"):
                return Unavailable(f"a proxy in front of the server returned HTTP status {http}")
            return Internal(f"the response has no gRPC status; its HTTP status is {http}")
        details = headers.get(b"grpc-status-details-bin", b"")
        code = headers[b"grpc-status"]
        message = unquote(headers.get(b"grpc-message", b"").decode("latin-1"))
        try:
            decoded = b64decode(details + b"=" * (-len(details) % 4))
            return from_status(int(code), message, decoded, headers.get(LEADER_HEADER.encode()))
        except ValueError:
            return Internal(f"the response has an invalid gRPC status: {code!r}")

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    async def _wait(self) -> None:
        self._waiter = asyncio.get_running_loop().create_future()
        try:
            await self._waiter
        finally:
            self._waiter = None

    async def wait_for_headers(self) -> None:
        """Waits for the headers. Raises the call's error if it has already failed without a message."""
        while self._headers is None and not self.ended:
            await self._wait()
        if self._error is not None and not self._messages:
            raise self._error

    async def single_message(self) -> bytes:
        """Waits for the single message of a unary call."""
        while not self.ended:
            await self._wait()
        if self._error is not None:
            raise self._error
        if len(self._messages) != 1:
            raise Internal(f"the response has {len(self._messages)} messages; expected one")
        return self._messages[0]

    async def __aiter__(self) -> AsyncIterator[bytes]:
        while True:
            while self._messages:
                message = self._messages.popleft()
                self.unread -= PREFIX_BYTES + len(message)
                if not self._messages and not self.ended:
                    self._connection._on_read(self._stream_id)
                yield message
            if self.ended:
                break
            await self._wait()
        if self._error is not None:
            raise self._error

    def close(self) -> None:
        """Cancels the call unless it has ended."""
        self._connection._finish(self._stream_id, cancel=True)


class Connection(ABC):
    """One connection to one address of a node. Subclasses speak one HTTP version each."""

    # UDP or TCP, for error messages.
    PROTOCOL: str
    # The shortest silence that makes the connection suspect.
    SUSPECT_AFTER: float
    # After a longer pause of this process, the server has dropped the connection without telling it.
    PAUSE_MAX = math.inf

    def __init__(self, node: Profile, certificates: Certificates) -> None:
        self.node, self.certificates = node, certificates
        self.ping_interval = PING_INTERVAL
        # Called when `alive` or `is_suspect` changes, when it has closed, and repeatedly while it is suspect.
        self.on_change: Callable[[Connection], None] = _ignore
        # Whether new calls may start.
        self.alive = False
        self.is_suspect = False
        # Why the connection ended.
        self.error: BbqError | None = None
        # Set when the socket has been released.
        self.closed = asyncio.Event()
        self._loop = asyncio.get_running_loop()
        scheme, _, authority = node.address.encode().partition(b"://")
        self._pseudo_headers = [(b":method", b"POST"), (b":scheme", scheme), (b":authority", authority)]
        # The calls that have not ended, by stream id.
        self._responses: dict[int, Response] = {}
        self._transport: asyncio.BaseTransport | None = None
        self._handshake_ended = asyncio.Event()
        self._is_established = self._flush_scheduled = False
        self._opened_at = self._heard_at = self._pinged_at = self._loop.time()
        # When the first thing was sent that the server has not reacted to.
        self._asked_at: float | None = None
        self._timer: asyncio.TimerHandle | None = None

    @property
    def has_calls(self) -> bool:
        return bool(self._responses)

    @property
    def worked_for(self) -> float:
        """The seconds from the start of the connection to the server's last sign of life."""
        return self._heard_at - self._opened_at

    async def connect(self, address: Address) -> None:
        """Completes the handshake. On failure or cancellation, nothing is left open."""
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT):
                await self._open(address)
                await self._handshake_ended.wait()
            if self.error is not None and not self._is_established:
                raise self.error
        except BaseException as error:
            self.close()
            if isinstance(error, TimeoutError):
                raise self._timeout_error() from None
            if isinstance(error, OSError):
                raise connect_error(self.node.address, describe(error)) from None
            raise

    def _timeout_error(self) -> BbqError:
        """With `auto`, the other transport is tried too, so neither is to blame."""
        over = "" if self.node.transport == "auto" else f" over {self.PROTOCOL}"
        error = connect_error(self.node.address, f"no response{over} within {CONNECT_TIMEOUT:.0f} s")
        if self.node.transport == "http3":
            error._append('is UDP blocked? transport = "auto" in the profile falls back to HTTP/2')
        return error

    def send(self, path: str, request: bytes, metadata: Iterable[tuple[str, str]] = ()) -> Response:
        """Starts a call. The caller must close the response."""
        if not self.alive:
            if self.error is not None and self.error.is_unprocessed:
                raise self.error
            raise Unavailable("the connection was lost", unprocessed=True)
        headers = [
            *self._pseudo_headers,
            (b":path", path.encode()),
            (b"content-type", b"application/grpc"),
            (b"te", b"trailers"),
            *((name.encode(), value.encode()) for name, value in metadata),
        ]
        stream_id = self._start_stream(headers, b"\0" + len(request).to_bytes(4, "big") + request)
        response = self._responses[stream_id] = Response(self, stream_id)
        self._flush_soon()
        return response

    def drain(self) -> None:
        """Starts no more calls, and closes when the running ones have ended."""
        if self.alive:
            self.alive = False
            self.on_change(self)
        self._close_if_drained()

    def move_streams(self) -> None:
        """Asks the streams that can be resumed to do so on the channel's new connection."""
        for response in list(self._responses.values()):
            response.move()

    def abandon(self) -> None:
        """Fails the calls of a silent connection, and tells the server nothing."""
        if self.error is None:
            self._end(Unavailable("the connection has been silent for too long"))
            self._timer = self._loop.call_later(LINGER, self.close)

    def close(self) -> None:
        """Fails the running calls, tells the server, and releases the socket."""
        if self.error is None and self._transport is not None:
            self._say_goodbye()
        self._lose(Unavailable("the connection was closed"))

    def _lose(self, error: BbqError) -> None:
        """Ends the connection with `error`, and releases the socket."""
        self._end(error)
        if self._timer is not None:
            self._timer.cancel()
        if self._transport is not None:
            transport: Any = self._transport
            transport.abort()
        else:
            self._on_closed()

    def _fail(self, why: str) -> None:
        """Ends the connection, or the attempt to make it, for a reason given as text."""
        lost = Unavailable(f"the connection was lost: {why}")
        self._lose(lost if self._is_established else connect_error(self.node.address, why))

    def _end(self, error: BbqError) -> None:
        if self.error is None:
            self.error, self.alive, self.is_suspect = error, False, False
            if self._timer is not None:
                self._timer.cancel()
            responses, self._responses = self._responses, {}
            for response in responses.values():
                response.end(error)
            self._handshake_ended.set()
            self.on_change(self)

    def _on_established(self) -> None:
        if not self._is_established and self.error is None:
            self._is_established = self.alive = True
            self._handshake_ended.set()
            self._schedule_check()

    def _on_closed(self) -> None:
        self.closed.set()
        self.on_change(self)

    def _on_goaway(self, first_unprocessed: int) -> None:
        for stream_id in [stream_id for stream_id in self._responses if stream_id >= first_unprocessed]:
            self._finish(stream_id, Unavailable("the server is shutting down", unprocessed=True), cancel=True)
        self.drain()

    def _on_reset(self, stream_id: int, code: int, *, refused: bool) -> None:
        # A proxy resets its streams when it loses the server.
        why = "the server refused the call" if refused else f"the server reset the stream with {code:#x}"
        self._finish(stream_id, Unavailable(why, unprocessed=refused))

    def _finish(self, stream_id: int, error: BbqError | None = None, *, cancel: bool = False) -> None:
        """Ends a call with `error` or its status. `cancel` means that the server has not ended the stream."""
        if response := self._responses.pop(stream_id, None):
            response.end(error)
            self._release_stream(stream_id, cancel=cancel)
            self._close_if_drained()

    def _close_if_drained(self) -> None:
        if not self.alive and not self._responses and self.error is None:
            # Not at once: the caller may be amid the events of one read.
            self._loop.call_soon(self.close)

    def _flush_soon(self) -> None:
        """Coalesces the writes of one loop iteration."""
        if not self._flush_scheduled:
            self._flush_scheduled = True
            self._loop.call_soon(self._flush_now)

    def _flush_now(self) -> None:
        self._flush_scheduled = False
        if self.error is None:
            self._flush()

    def _on_heard(self) -> None:
        """Records a sign of life."""
        self._heard_at, self._asked_at = self._loop.time(), None
        if self.is_suspect:
            self.is_suspect = False
            self.on_change(self)

    def _expect_answer(self) -> None:
        """Records that something was sent which a live server acknowledges at once."""
        if self._asked_at is None and self._timer is not None and self.error is None:
            self._asked_at = self._loop.time()
            if self._check_at > self._asked_at + TICK:
                self._timer.cancel()
                self._schedule_check()

    def _schedule_check(self) -> None:
        is_waiting = self._asked_at is not None
        self._check_at = self._loop.time() + TICK if is_waiting else self._heard_at + self.ping_interval
        self._timer = self._loop.call_at(self._check_at, self._check)

    def _check(self) -> None:
        now = self._loop.time()
        paused = now - self._check_at
        if paused > self.PAUSE_MAX:
            return self.abandon()
        if self._asked_at is None:
            is_ping_due = now >= self._heard_at + self.ping_interval
            self._asked_at = now if is_ping_due else None
        else:
            self._asked_at = min(self._asked_at + paused, now)
            is_ping_due = now >= max(self._asked_at, self._pinged_at) + FAST_PING_INTERVAL
        silence = 0 if self._asked_at is None else now - self._asked_at
        if silence >= SILENCE_MAX:
            return self.abandon()
        self._schedule_check()
        if is_ping_due:
            self._pinged_at = now
            self._ping()
            self._flush_soon()
        if silence >= max(self.SUSPECT_AFTER, SUSPECT_ROUND_TRIPS * self._round_trip()):
            self.is_suspect = True
            self.on_change(self)

    @abstractmethod
    async def _open(self, address: Address) -> None:
        """Sets `_transport` and starts the handshake, which ends in `_on_established` or `_lose`."""

    @abstractmethod
    def _start_stream(self, headers: Headers, body: bytes) -> int:
        """Enqueues a whole request, and returns its stream id."""

    @abstractmethod
    def _release_stream(self, stream_id: int, *, cancel: bool) -> None:
        """Drops the state of a call that has ended, and resets whatever is still open of its stream."""

    @abstractmethod
    def _on_read(self, stream_id: int) -> None:
        """Resumes flow control, because the application has emptied the stream's buffer."""

    @abstractmethod
    def _ping(self) -> None:
        """Enqueues a ping."""

    @abstractmethod
    def _round_trip(self) -> float:
        """The round-trip time that sets how long a silence is tolerated."""

    @abstractmethod
    def _flush(self) -> None:
        """Sends what is enqueued."""

    @abstractmethod
    def _say_goodbye(self) -> None:
        """Tells the server that the connection is closing, without waiting."""


def describe(error: Exception) -> str:
    """The cause of a socket error, without the number and the address that asyncio adds."""
    return "connection refused" if isinstance(error, ConnectionRefusedError) else str(error) or repr(error)
