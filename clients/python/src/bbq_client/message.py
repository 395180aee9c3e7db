"""Messages, as a producer hands them over."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import timedelta

from google.protobuf.duration_pb2 import Duration

from . import proto
from .errors import InvalidArgument

# A time in seconds, or as Python has it.
Seconds = float | timedelta

_BYTES = (bytes, bytearray, memoryview)
_SERIALIZE = "serialize it first, for example with json.dumps(value)"


def duration(time: Seconds | None) -> Duration | None:
    """A duration for the wire."""
    if time is None:
        return None
    whole = int(seconds(time))
    return Duration(seconds=whole, nanos=round((seconds(time) - whole) * 1e9))


def seconds(time: Seconds | Duration) -> float:
    """A time in seconds, whatever it came as."""
    if isinstance(time, Duration):
        return time.seconds + time.nanos / 1e9
    if isinstance(time, timedelta):
        return time.total_seconds()
    if isinstance(time, bool) or not isinstance(time, (int, float)):
        raise TypeError(f"{time!r} is not a duration; pass seconds, such as 10, or a timedelta")
    return time


@dataclass(slots=True)
class Message:
    """A body and what goes with it. Limits are the server's to check."""

    body: bytes
    attributes: dict[str, str] = field(default_factory=dict)
    ordering_key: str = ""
    priority: int = 0
    delay: Seconds | None = None
    time_to_live: Seconds | None = None
    deduplication_id: str = ""


def to_wire(given: Message | bytes | str) -> proto.Message:
    """The message as it is sent. Raises InvalidArgument if it has what no message can have."""
    try:
        if isinstance(given, str):
            return proto.Message(body=given.encode())
        if isinstance(given, _BYTES):
            return proto.Message(body=bytes(given))
        _check(given)
        return proto.Message(
            body=bytes(given.body),
            attributes=given.attributes,
            ordering_key=given.ordering_key,
            priority=given.priority,
            delay=duration(given.delay),
            time_to_live=duration(given.time_to_live),
            deduplication_id=given.deduplication_id,
        )
    except (ValueError, TypeError, OverflowError) as error:
        raise InvalidArgument(f"the message cannot be encoded: {error}; nothing was stored") from error


def _check(message: object) -> None:
    """Checks the types, because protobuf treats None as absent and would send an empty message."""
    if not isinstance(message, Message):
        raise TypeError(f"expected str, bytes or Message, got {_type_name(message)}; {_SERIALIZE}")
    if not isinstance(message.body, _BYTES):
        raise TypeError(f"body must be bytes, got {_type_name(message.body)}; {_SERIALIZE}.encode()")
    if not isinstance(message.attributes, Mapping):
        raise TypeError(f"attributes must be a dict, got {_type_name(message.attributes)}")
    for key, value in message.attributes.items():
        _check_type("an attribute's key", key, str)
        _check_type(f"attributes[{key!r}]", value, str)
    _check_type("ordering_key", message.ordering_key, str)
    _check_type("priority", message.priority, int)
    _check_type("deduplication_id", message.deduplication_id, str)


def _check_type(name: str, value: object, expected: type) -> None:
    if isinstance(value, bool) or not isinstance(value, expected):
        raise TypeError(f"{name} must be {expected.__name__}, got {_type_name(value)}")


def _type_name(value: object) -> str:
    return "None" if value is None else type(value).__name__


def all_to_wire(given: Sequence[Message | bytes | str]) -> list[proto.Message]:
    """Several messages as they are sent. A text is one message, and not a list of its letters."""
    if isinstance(given, (str, *_BYTES, Mapping)) or not isinstance(given, Iterable):
        raise TypeError(f"expected a list of messages, got {_type_name(given)}; put a single message in a list")
    return [to_wire(message) for message in given]


@dataclass(frozen=True, slots=True)
class Published:
    """Where a message went: its number in its queue, and whether one with its deduplication id was there before."""

    sequence: int
    duplicate: bool
