"""Lets a lone thread that publishes often make its own calls, on a second connection that blocks.

Handing a publish to the event loop and back costs as much as the call. Concurrent threads do better with the shared
calls of the loop's batcher, which also takes any publish that is large, ordered, short of time or made under gevent.

Invariants:
- The direct connection belongs to one thread at a time: whoever has removed it from `_idle`.
- A direct call is attempted once. After any failure the connection is closed, and the loop repeats the same numbered
  request if that is safe.
- The direct connection ends with the loop's connection, or soon after its last call. Nobody reads it in between.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context
from functools import partial
from time import monotonic

from google.protobuf.message import DecodeError

from . import _native, _tracing, proto
from ._background import Condition
from ._batcher import Target, request_for
from ._grpc import Code, Headers, Response, Status
from ._http2 import Connection
from ._namespaces import namespace_of
from ._rpc import METHODS, Call, call_headers
from ._status import refusal_error, status_error
from ._streams import Streams
from ._stub import PRODUCERS_MAX, Producer, QueueStub, results_of
from ._threads import Bridge, in_thread
from .errors import Closed

# The largest message of a direct call. It fits into a new connection's flow-control window.
MESSAGE_BYTES_MAX = 32 * 1024
# Seconds for which a direct call waits for the socket, and the shortest deadline that leaves time to repeat the call.
PATIENCE, TIMEOUT_MIN = 0.5, 2.0
# Seconds between two reviews of the connection.
REVIEW_INTERVAL = 0.25
# A connection is opened if this many publishes have found none, in two intervals in a row. A burst gains nothing.
MISSES_MIN = 3
# Seconds after which an unused connection is closed. The server has sent no ping by then.
IDLE_MAX = 1.0
# Seconds for which no connection is opened after a failure.
PAUSE_AFTER_FAILURE = 5.0
RECEIVE_BYTES = 16 * 1024


class DirectConnection(Streams):
    """A second connection to the server of `parent`. Its methods block, and raise OSError."""

    def __init__(self, parent: Connection, tcp: socket.socket) -> None:
        super().__init__(parent.node)
        self.parent, self._socket = parent, tcp
        self.used_at = monotonic()
        # The headers of the latest response.
        self.headers: dict[bytes, bytes] = {}
        # By namespace.
        self.producers: defaultdict[str, Producer] = defaultdict(Producer)
        self._is_greeted = False

    def shake_hands(self) -> None:
        self._greet()
        self._read_until(lambda: self._is_greeted)

    def call(self, headers: Headers, message: bytes) -> Response:
        """Makes a unary call, and returns when it has ended."""
        response = self.start(headers, message)
        self._read_until(lambda: response.status is not None)
        self.headers = response.headers
        return response

    def _read_until(self, is_done: Callable[[], bool]) -> None:
        self.used_at = monotonic()
        while not is_done():
            if monotonic() > self.used_at + PATIENCE:
                raise TimeoutError("timed out")
            if not (data := self._socket.recv(RECEIVE_BYTES)):
                raise ConnectionResetError("the server closed it")
            self._receive(data)

    def _write(self, data: bytes) -> None:
        self._socket.sendall(data)

    def _abort(self) -> None:
        self._socket.close()

    def _send_soon(self) -> None:
        """Only a failed call asks for this, and its connection is closed."""

    def _end_handshake(self, error: Exception | None) -> None:
        self._is_greeted = True


class DirectPublisher:
    """The direct connection of a blocking client. `publish` is for other threads, and `close` for the loop."""

    def __init__(self, stub: QueueStub) -> None:
        self._stub, self._rpc, self._process = stub, stub.rpc, stub.process
        # One item for each thread in `publish`. Unlike a counter, a list is thread-safe.
        self._callers: list[None] = []
        self._connection: DirectConnection | None = None
        # Has `_connection` while no thread is using it.
        self._idle: list[DirectConnection] = []
        self._returned = Condition()
        # The publishes that have found no connection since the last review, and in the interval before.
        self._misses = self._earlier_misses = 0
        self._is_reviewing = self._is_opening = self._is_closed = False
        self._open_after = 0.0

    def publish(
        self,
        bridge: Bridge,
        target: Target,
        message: proto.Message,
        timeout: float,
        enqueue: Callable[[], asyncio.Future[proto.PublishResult]],
    ) -> proto.PublishResult:
        """Publishes directly if that is faster. Otherwise the loop calls `enqueue`."""
        self._callers.append(None)
        try:
            is_suitable = (
                len(self._callers) == 1
                and timeout >= TIMEOUT_MIN
                and not message.ordering_key
                and message.ByteSize() <= MESSAGE_BYTES_MAX
                and not (_native.is_patched() or bridge.is_on_loop)
            )
            connection = self._take(bridge) if is_suitable else None
            if connection is None:
                return bridge.wait(enqueue)
            try:
                result = self._publish_on(connection, bridge, target, message, timeout)
            except BaseException as error:
                connection.close(f"a publish has raised {type(error).__name__}")
                raise
            finally:
                self._put_back(connection, bridge)
        finally:
            self._callers.pop()
        if result.HasField("error"):
            raise refusal_error(result.error)
        return result

    async def close(self) -> None:
        """Waits for a direct call. If that fails, its repeat counts as one of the client's writes."""
        self._is_closed = True
        await self._returned.until(lambda: self._connection is None or self._idle, 2 * PATIENCE)
        self._close_if_idle()

    def _take(self, bridge: Bridge) -> DirectConnection | None:
        try:
            connection = self._idle.pop()
        except IndexError:
            self._misses += 1
            if not self._is_reviewing:
                self._is_reviewing = True
                bridge.call_soon(self._review_later)
            return None
        if connection.is_usable and connection.parent.is_usable and not self._is_closed:
            return connection
        self._put_back(connection, bridge)
        return None

    def _put_back(self, connection: DirectConnection, bridge: Bridge) -> None:
        self._idle.append(connection)
        if self._is_closed:
            self._close_if_idle()
            with suppress(Closed):
                bridge.call_soon(self._returned.notify)

    def _close_if_idle(self) -> None:
        with suppress(IndexError):
            self._idle.pop().close("it was not needed")
            self._connection = None

    def _publish_on(
        self,
        connection: DirectConnection,
        bridge: Bridge,
        target: Target,
        message: proto.Message,
        timeout: float,
    ) -> proto.PublishResult:
        request = request_for(target)
        request.messages.append(message)
        if len(connection.producers) > PRODUCERS_MAX:
            connection.producers.clear()
        producer = connection.producers[namespace_of(request)]
        producer.number(request)
        started = monotonic()
        with _tracing.use_context(self._rpc.telemetry.tracing.context_of(message)):
            answer = self._attempt(connection, request, timeout)
            if isinstance(answer, Status):
                connection.close("a call has failed")
                self._open_after = monotonic() + PAUSE_AFTER_FAILURE
                call = Call(self._rpc, request, started + timeout)
                failure = status_error(answer, connection.node.address, METHODS[type(request)].path)
                call.continue_after(failure, started)
                try:
                    answer = bridge.run(self._repeat(call, connection.parent))
                except Closed as error:
                    # A loop that has stopped knows nothing of the first attempt.
                    error.is_unprocessed &= not call.is_uncertain
                    raise
        producer.confirm(request)
        return results_of(request, answer)[0]

    def _attempt(
        self, connection: DirectConnection, request: proto.PublishRequest, timeout: float
    ) -> proto.PublishResponse | Status:
        headers = call_headers(self._rpc, connection.node, request, timeout)
        try:
            with self._process.delaying_forks():
                response = connection.call(headers, request.SerializeToString())
        except OSError as error:
            return Status(Code.UNAVAILABLE, f"the connection was lost: {error}")
        if response.status is not None and response.status.code != Code.OK:
            return response.status
        with suppress(DecodeError, ValueError):
            [encoded] = response.unread
            return proto.PublishResponse.FromString(encoded)
        return Status(Code.INTERNAL, "the call did not have exactly one valid response")

    async def _repeat(self, call: Call, parent: Connection) -> proto.PublishResponse:
        # If the server hangs, the time of the first attempt must not add to that of noticing it.
        parent.ping()
        # The publish has begun before any `close`, so it is not refused.
        self._stub.writes.begin()
        try:
            response: proto.PublishResponse = await call.run()
            return response
        finally:
            self._stub.writes.end()

    def _review_later(self) -> None:
        # An empty context, or the timers would keep the variables of the first caller.
        self._rpc.loop.call_later(REVIEW_INTERVAL, self._review, context=Context())

    def _review(self) -> None:
        """Closes a connection that is no longer wanted, or opens one if publishes have missed it."""
        now, parent = monotonic(), self._rpc.channel.current
        misses = min(self._misses, self._earlier_misses)
        self._misses, self._earlier_misses = 0, self._misses
        if (connection := self._connection) is not None:
            self._rpc.channel.discover(connection.headers)
            if (
                not connection.is_usable
                or connection.parent is not parent
                or now > connection.used_at + IDLE_MAX
            ):
                self._close_if_idle()
        elif misses >= MISSES_MIN and now >= self._open_after and parent is not None and not self._is_opening:
            self._is_opening = True
            tls = self._rpc.credentials.tls() if parent.node.secure else None
            in_thread(self._rpc.loop, partial(self._open, parent, tls)).add_done_callback(self._on_opened)
        self._is_reviewing = bool(self._earlier_misses or self._is_opening or self._connection)
        if self._is_reviewing and not self._is_closed:
            self._review_later()

    def _open(self, parent: Connection, tls: ssl.SSLContext | None) -> DirectConnection | None:
        """Blocks. Returns None after a failure, which only the loop's own connection would have to report."""
        family, address = parent.peer
        tcp = None
        try:
            tcp = self._process.new_socket(family, socket.SOCK_STREAM)
            tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            tcp.settimeout(PATIENCE)
            with self._process.delaying_forks():
                tcp.connect(address)
                if tls is not None:
                    tcp = self._process.adopt(tls.wrap_socket(tcp, server_hostname=parent.server_name))
                connection = DirectConnection(parent, tcp)
                connection.shake_hands()
        except OSError:
            if tcp is not None:
                tcp.close()
            return None
        return connection

    def _on_opened(self, opening: asyncio.Future[DirectConnection | None]) -> None:
        self._is_opening = False
        if (connection := opening.result()) is None:
            self._open_after = monotonic() + PAUSE_AFTER_FAILURE
            return
        self._connection = connection
        self._idle.append(connection)
        if self._is_closed:
            self._close_if_idle()
