"""Messages with an id: their status, the wait for it, and the encoding of results and progress."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator
from dataclasses import dataclass
from datetime import datetime, timezone
from time import monotonic
from typing import Any, Literal, TypeVar, cast, overload

from . import _json, _waiting, proto
from ._stub import QueueStub
from .errors import DeadlineExceeded, InvalidArgument
from .message import Message, Seconds, duration, from_wire, parse_json, seconds

Value = TypeVar("Value")

# The server's limits.
RESULT_BYTES_MAX, PROGRESS_BYTES_MAX = 16 * 1024, 1024
# The seconds of one long poll. Proxies commonly end a call that is silent for 60.
POLL_MAX = 30.0
# Seconds beyond a timeout that the answer to the last poll may take.
ANSWER_SLACK = 1.0

JobState = Literal[
    "scheduled",
    "ready",
    "running",
    "retrying",
    "succeeded",
    "dead",
    "cancelled",
    "expired",
    "dropped",
    "replaced",
    "unknown",
]
"""The state of a message with an id. "succeeded" and the values after it are final.

"unknown" is a state that a newer server has added.
"""
DropReason = Literal["purged", "deleted", "moved", "overflow", "unknown"]
"""Why a message is "dropped". "unknown" is a reason that a newer server has added."""
CancelResult = Literal["cancelled", "requested", "too_late", "unknown"]


@dataclass(frozen=True, slots=True)
class EarlierError:
    """A failed attempt before a message's last failure. Of equal errors in a row, only the first is kept.

    Attributes:
        error: The first line of the error, cut to 200 bytes.
    """

    error: str
    failed_at: datetime | None


@dataclass(frozen=True, slots=True)
class Pause:
    """An operator's pause of one kind or one fairness key.

    Attributes:
        kind: The paused kind. Empty if a key is paused.
        fairness_key: The paused key. Empty if a kind is paused.
        paused_until: None if the pause lasts until a resume.
    """

    kind: str
    fairness_key: str
    paused_at: datetime | None
    paused_until: datetime | None


@dataclass(frozen=True, slots=True)
class MessageStatus:
    """The state of a message with an id or, once it has finished, its outcome. Times are in UTC.

    Attributes:
        kind: The type of the job, as the publisher named it. Empty if none.
        state: "succeeded" and the later values of `JobState` are final.
        finished: Whether the state is final. A redrive or a new message can use the id again.
        sequence: The message's number in its queue. A redrive or a replacement changes it.
        ready_at: When a scheduled or retrying message becomes ready.
        started_at: When the running attempt began, or the one that ended the message.
        attempts: The attempts so far, including a running one.
        last_error: Why the latest failed attempt failed, why the message is dead, or why the message waits
            for another worker. Otherwise empty.
        progress: The latest of the running attempt. Empty if there is none, also after a server restart.
        result: That of a message that has succeeded. Empty if there was none.
        result_dropped: Whether a result was not kept: it exceeded 16 KiB, or the server had no room.
        cancel_requested: Whether the message is running, and its worker has been asked to stop.
        drop_reason: Why the message is "dropped". None in every other state.
        earlier_errors: The errors before `last_error`, oldest first: the first error and the latest three.
            Empty once the message has finished, unless the message is a dead letter.
        pause: Set while a pause of the message's kind or fairness key keeps the message from being delivered.
        unhandled: Whether `last_error` says why the message waits for another worker.
    """

    id: str
    kind: str
    state: JobState
    finished: bool
    sequence: int
    published_at: datetime | None
    ready_at: datetime | None
    started_at: datetime | None
    finished_at: datetime | None
    attempts: int
    last_error: str
    progress: bytes
    result: bytes
    result_dropped: bool
    cancel_requested: bool
    drop_reason: DropReason | None
    earlier_errors: tuple[EarlierError, ...] = ()
    pause: Pause | None = None
    unhandled: bool = False

    @overload
    def result_json(self, kind: type[Value]) -> Value: ...

    @overload
    def result_json(self, kind: object = object) -> Any: ...

    def result_json(self, kind: object = object) -> Any:
        """Parses `result` as `Delivery.json` parses a body. Raises InvalidJson, also if it is empty."""
        return parse_json("result", self.result, kind)


@dataclass(frozen=True, slots=True)
class Cancellation:
    """The answer of `cancel_message`.

    Attributes:
        result: "cancelled" if the message will not be delivered. "requested" if it is running: its worker is
            asked to stop, and it can still succeed. "too_late" if it had finished in another way.
            "unknown" is a result that a newer server has added.
        status: The message's status after the call.
    """

    result: CancelResult
    status: MessageStatus


@dataclass(frozen=True, slots=True)
class MessageDetails:
    """The answer of `inspect_message`.

    Attributes:
        message: The message while it exists: in its queue, or as a dead letter. Its body is `bytes`.
        dead_letter_queue: Where its dead letter is. Empty if there is none, or the caller may not see it.
        dead_letter_sequence: The dead letter's number in `dead_letter_queue`; 0 if that is empty.
    """

    status: MessageStatus
    message: Message | None
    dead_letter_queue: str
    dead_letter_sequence: int


def _time(wire: proto.MessageStatus | proto.EarlierError | proto.Pause, name: Any) -> datetime | None:
    return getattr(wire, name).ToDatetime(timezone.utc) if wire.HasField(name) else None


def _pause_of(wire: proto.Pause) -> Pause:
    return Pause(wire.kind, wire.fairness_key, _time(wire, "paused_at"), _time(wire, "paused_until"))


def status_of(wire: proto.MessageStatus) -> MessageStatus:
    return MessageStatus(
        id=wire.id,
        kind=wire.kind,
        state=cast(JobState, _name(proto.JobState, wire.state)),
        finished=_is_finished(wire),
        sequence=wire.sequence,
        published_at=_time(wire, "published_at"),
        ready_at=_time(wire, "ready_at"),
        started_at=_time(wire, "started_at"),
        finished_at=_time(wire, "finished_at"),
        attempts=wire.attempts,
        last_error=wire.last_error,
        progress=wire.progress,
        result=wire.result,
        result_dropped=wire.result_dropped,
        cancel_requested=wire.cancel_requested,
        unhandled=wire.unhandled,
        drop_reason=cast(DropReason, _name(proto.DropReason, wire.drop_reason)) if wire.drop_reason else None,
        earlier_errors=tuple(
            EarlierError(each.error, _time(each, "failed_at")) for each in wire.earlier_errors
        ),
        pause=_pause_of(wire.pause) if wire.HasField("pause") else None,
    )


def details_of(wire: proto.GetMessageResponse) -> MessageDetails:
    message = from_wire(wire.message) if wire.HasField("message") else None
    return MessageDetails(status_of(wire.status), message, wire.dead_letter_queue, wire.dead_letter_sequence)


def cancellation_of(wire: proto.CancelMessageResponse) -> Cancellation:
    return Cancellation(cast(CancelResult, _name(proto.CancelResult, wire.result)), status_of(wire.status))


def _is_finished(wire: proto.MessageStatus) -> bool:
    return wire.state >= proto.JOB_STATE_SUCCEEDED


def _name(enum: Any, number: int) -> str:
    """An enum value in lower case, without its prefix. One of a newer server is "unknown"."""
    if number not in enum.values():
        return "unknown"
    name: str = enum.Name(number)
    return name.removeprefix(enum.Name(0).removesuffix("UNSPECIFIED")).lower()


def encode_value(value: object) -> bytes:
    """Encodes a result or a progress: bytes as they are, a str as UTF-8, and anything else as JSON."""
    if isinstance(value, (bytes, bytearray, memoryview)):
        return bytes(value)
    return value.encode() if isinstance(value, str) else _json.encode(value)


def encode_progress(value: object) -> bytes:
    """Raises InvalidArgument if the value cannot be encoded. Cuts a long one between two UTF-8 characters."""
    try:
        encoded = encode_value(value)
    except (ValueError, TypeError, RecursionError) as error:
        raise InvalidArgument(f"the progress cannot be encoded: {error}") from error
    end = PROGRESS_BYTES_MAX
    while PROGRESS_BYTES_MAX - 3 < end < len(encoded) and encoded[end] & 0xC0 == 0x80:
        end -= 1
    return encoded[:end]


async def wait_until_finished(stub: QueueStub, queue: str, id: str, timeout: Seconds | None) -> MessageStatus:
    limit = math.inf if timeout is None else max(seconds(timeout), 0)
    ends_at = monotonic() + limit
    try:
        async with asyncio.timeout(None if limit == math.inf else limit + ANSWER_SLACK):
            while not _is_finished(wire := await _wait(stub, queue, id, ends_at - monotonic())):
                if monotonic() >= ends_at:
                    raise TimeoutError
    except TimeoutError:
        raise TimeoutError(f"message {id!r} of {queue} was not seen to finish within {limit:g} s") from None
    return status_of(wire)


async def watch(stub: QueueStub, queue: str, id: str) -> AsyncIterator[MessageStatus]:
    version = 0
    while True:
        wire = await _wait(stub, queue, id, POLL_MAX if version else 0, version)
        if wire.version != version:
            version = wire.version
            yield status_of(wire)
        if _is_finished(wire):
            return


async def _wait(stub: QueueStub, queue: str, id: str, wait: float, version: int = 0) -> proto.MessageStatus:
    """Like `_poll`, with the rules for a caller that is a job itself."""
    if wait <= 0 or not _waiting.is_own_queue(stub.profile, queue):
        return await _waiting.while_caller_runs(_poll(stub, queue, id, wait, version))
    if not _is_finished(wire := await _poll(stub, queue, id, 0)):
        raise _waiting.own_queue_error(queue, id)
    return wire


async def _poll(stub: QueueStub, queue: str, id: str, wait: float, version: int = 0) -> proto.MessageStatus:
    """Waits up to `wait` seconds for the message to finish, or to differ from a `version` other than 0."""
    wait = min(max(wait, 0), POLL_MAX)
    request = proto.GetMessageRequest(queue=queue, id=id, wait=duration(wait), version=version)
    try:
        response: proto.GetMessageResponse = await stub.call(request, wait + stub.timeout)
    except DeadlineExceeded:
        if not wait:
            raise
        # A poll that is repeated after a restart begins its wait anew, and may outlast the deadline.
        return await _poll(stub, queue, id, 0)
    if not _is_finished(response.status) and response.HasField("retry_after"):
        await asyncio.sleep(min(seconds(response.retry_after), wait))
    return response.status
