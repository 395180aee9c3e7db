"""The gRPC calls of one HTTP/2 connection, on h2 and without I/O.

Invariants:
- Requests take turns frame by frame, so a heartbeat never waits behind a whole upload.
- After `retire` or a GOAWAY, running calls may finish, and then the connection closes.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from contextlib import suppress
from typing import Any

from h2 import events
from h2.config import H2Configuration
from h2.connection import ConnectionInputs, H2Connection, H2ConnectionStateMachine
from h2.errors import ErrorCodes
from h2.exceptions import ProtocolError, TooManyStreamsError
from h2.settings import SettingCodes
from hpack.hpack import Encoder, encode_integer

from ._grpc import Code, Headers, Response, Status, frame
from .profile import Profile

# Receive windows in bytes. Only those of the streams apply backpressure.
STREAM_WINDOW = 8 * 1024 * 1024
CONNECTION_WINDOW = 256 * 1024 * 1024
# The largest frames that the server may send, and that this client sends (RFC 9113, section 4.2).
RECEIVED_FRAME_MAX, SENT_FRAME_MAX = 64 * 1024, 16 * 1024
# A connection is retired well before its stream ids run out at 2^31.
STREAM_ID_MAX = 2**30

# Starts a never-indexed `authorization` header: entry 23 of the static table (RFC 7541, section 6.2.3).
_AUTHORIZATION_PREFIX = b"\x1f\x08"


class _TokenHidingEncoder(Encoder):
    """Encodes the token itself, because hpack logs each header that it encodes, at the level DEBUG."""

    def encode(self, headers: Any, huffman: bool = True) -> bytes:
        others, token = [], b""
        for name, value in headers:
            if name == b"authorization":
                token = _AUTHORIZATION_PREFIX + encode_integer(len(value), 7) + value
            else:
                others.append((name, value))
        return super().encode(others, huffman) + token


class _GracefulStateMachine(H2ConnectionStateMachine):
    """Stays open after a GOAWAY. h2 would refuse the responses of running calls (python-hyper/h2#1181)."""

    def process_input(self, input_: ConnectionInputs) -> list[events.Event]:
        return [] if input_ == ConnectionInputs.RECV_GOAWAY else super().process_input(input_)


class _Stream(Response):
    # 0 until the request has started.
    id = 0
    # The received bytes that the flow-control windows have not been refilled by.
    unacknowledged = 0


class Streams(ABC):
    """A subclass owns the socket. It calls `_greet` once, and `_receive` with all that it reads."""

    def __init__(self, node: Profile) -> None:
        self.node = node
        # Whether it takes new calls.
        self.is_usable = True
        self._is_closed = False
        self._h2 = H2Connection(
            H2Configuration(
                validate_outbound_headers=False,
                normalize_outbound_headers=False,
                validate_inbound_headers=False,
                normalize_inbound_headers=False,
            )
        )
        self._h2.state_machine = _GracefulStateMachine()
        self._h2.encoder = _TokenHidingEncoder()
        self._streams: dict[int, _Stream] = {}
        # The requests that wait while the server's limit on streams is reached.
        self._waiting: deque[tuple[_Stream, Headers, bytes]] = deque()
        # The unsent rest of each started request.
        self._uploads: dict[int, memoryview] = {}
        self._is_paused = False

    @abstractmethod
    def _write(self, data: bytes) -> None: ...

    @abstractmethod
    def _abort(self) -> None:
        """Closes the socket at once. A graceful close would wait for a peer that may be silent."""

    @abstractmethod
    def _send_soon(self) -> None:
        """Has `_send` called once the current events have been handled."""

    @abstractmethod
    def _end_handshake(self, error: Exception | None) -> None:
        """Only the first call counts."""

    def start(self, headers: Headers, message: bytes) -> Response:
        """Starts a call. The connection must be usable."""
        stream = _Stream(self._on_stream_end, self._acknowledge)
        self._waiting.append((stream, headers, frame(message)))
        self._send()
        return stream

    def retire(self) -> None:
        """Takes no more calls, and closes when the running ones have ended."""
        self.is_usable = False
        while self._waiting:
            self._waiting.popleft()[0].end(Status(Code.UNAVAILABLE, "the connection ended", is_refused=True))
        if not self._streams:
            self.close("it was retired")

    def close(self, why: str) -> None:
        """Ends all calls at once."""
        self._is_closed = True
        streams, self._streams = self._streams, {}
        for stream in streams.values():
            stream.end(Status(Code.UNAVAILABLE, f"the connection was lost: {why}"))
        if self.is_usable:
            self.retire()
        self._abort()

    def _greet(self) -> None:
        self._h2.initiate_connection()
        self._h2.update_settings(
            {
                SettingCodes.ENABLE_PUSH: 0,
                SettingCodes.INITIAL_WINDOW_SIZE: STREAM_WINDOW,
                SettingCodes.MAX_FRAME_SIZE: RECEIVED_FRAME_MAX,
            }
        )
        self._h2.increment_flow_control_window(CONNECTION_WINDOW)
        self._flush()

    def _receive(self, data: bytes) -> None:
        try:
            received = self._h2.receive_data(data)
        except ProtocolError as error:
            return self._fail(ConnectionError(f"the server does not speak HTTP/2: {error}"))
        for event in received:
            self._on_event(event)
        self._send()

    def _on_event(self, event: events.Event) -> None:
        stream = self._streams.get(getattr(event, "stream_id", 0))
        match event:
            case events.DataReceived() if stream is not None:
                stream.unacknowledged += event.flow_controlled_length
                was_read = not stream.unread
                stream.on_data(event.data)
                if was_read:
                    self._acknowledge(stream)
            case events.DataReceived():
                self._h2.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
            case events.ResponseReceived() | events.TrailersReceived() if stream is not None:
                stream.on_headers(event.headers)
            case events.StreamEnded() if stream is not None:
                stream.on_end_of_stream()
            case events.StreamReset() if stream is not None:
                is_refused = event.error_code == ErrorCodes.REFUSED_STREAM
                why = f"the stream was reset with the code {int(event.error_code)}"
                stream.end(Status(Code.UNAVAILABLE, why, is_refused=is_refused))
            case events.SettingsAcknowledged() if SettingCodes.MAX_FRAME_SIZE in event.changed_settings:
                self._end_handshake(None)
            case events.ConnectionTerminated():
                self.retire()
                for stream in [
                    each for each in self._streams.values() if each.id > (event.last_stream_id or 0)
                ]:
                    stream.end(Status(Code.UNAVAILABLE, "the server sent GOAWAY", is_refused=True))

    def _fail(self, error: Exception) -> None:
        self._end_handshake(error)
        self.close(str(error))

    def _send(self) -> None:
        """Sends as much as the limit on streams, the windows and the socket allow."""
        if self._is_closed:
            return
        self._open_streams()
        is_moving = True
        while is_moving and self._uploads:
            is_moving = False
            for stream_id in list(self._uploads):
                is_moving |= self._send_frame(stream_id)
            self._flush()
            is_moving &= not self._is_paused
        self._flush()

    def _open_streams(self) -> None:
        # h2 checks the limit too, but visits every open stream to do so.
        while self._waiting and len(self._streams) < self._h2.remote_settings.max_concurrent_streams:
            stream, headers, body = self._waiting[0]
            if stream.status is None:
                stream_id = self._h2.get_next_available_stream_id()
                try:
                    self._h2.send_headers(stream_id, headers)
                except TooManyStreamsError:
                    return
                stream.id = stream_id
                self._streams[stream_id], self._uploads[stream_id] = stream, memoryview(body)
            self._waiting.popleft()
            if stream.id > STREAM_ID_MAX:
                self.retire()

    def _send_frame(self, stream_id: int) -> bool:
        """Returns whether the stream could send."""
        rest = self._uploads[stream_id]
        size = min(len(rest), self._h2.local_flow_control_window(stream_id), SENT_FRAME_MAX)
        is_last = size == len(rest)
        if size <= 0 or (self._is_paused and not is_last):
            return False
        self._h2.send_data(stream_id, rest[:size], end_stream=is_last)
        # Moved to the end, so that the others get the next window first.
        del self._uploads[stream_id]
        if not is_last:
            self._uploads[stream_id] = rest[size:]
        return True

    def _flush(self) -> None:
        if (data := self._h2.data_to_send()) and not self._is_closed:
            self._write(data)

    def _acknowledge(self, stream: Any) -> None:
        """Lets the server send as much again as the caller has read."""
        if size := stream.unacknowledged:
            stream.unacknowledged = 0
            self._h2.acknowledge_received_data(size, stream.id)
            self._flush()

    def _on_stream_end(self, stream: Any) -> None:
        if self._streams.pop(stream.id, None) is None:
            return
        is_uploading = self._uploads.pop(stream.id, None) is not None
        if is_uploading or b"grpc-status" not in stream.headers:
            # The server may have closed the stream already.
            with suppress(ProtocolError):
                self._h2.reset_stream(stream.id, ErrorCodes.CANCEL)
            self._send_soon()
        self._acknowledge(stream)
        if not self.is_usable and not self._streams:
            self.close("it was retired")
