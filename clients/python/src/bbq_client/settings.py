"""Queue settings as keyword arguments in Python types.

`ensure_queue` uses this module to convert them to protobuf and to find those that need an update.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum
from typing import Any, Literal, TypedDict

from google.protobuf.field_mask_pb2 import FieldMask

from . import proto
from .message import Seconds, duration


@dataclass(frozen=True)
class RetryBackoff:
    """The delay between attempts: `initial` at first, multiplied by `multiplier` each time, up to `max`.

    An `initial` of 0 means no backoff. The server's defaults for the others are 2 and 1 h.
    """

    initial: Seconds
    multiplier: float = 0
    max: Seconds | None = None


class Settings(TypedDict, total=False):
    """A queue's settings; see proto/bbq/v1/queue.proto. An omitted setting keeps its value or default."""

    ordering: Literal["unordered", "fifo", "by_key"]
    delivery: Literal["at_least_once", "at_most_once"]
    durability: Literal["synced", "buffered"]
    lease_duration: Seconds
    max_attempts: int
    retry_backoff: RetryBackoff | Seconds
    dead_letter_queue: str
    time_to_live: Seconds
    max_messages: int
    max_bytes: int
    overflow: Literal["reject", "drop_oldest"]
    deduplication_window: Seconds
    single_active_consumer: bool
    paused: bool
    description: str
    processing_timeout: Seconds
    delay: Seconds
    discard_dead_letters: bool
    dead_letter_expired: bool


_ENUMS = {
    "ordering": proto.Ordering,
    "delivery": proto.DeliveryMode,
    "durability": proto.Durability,
    "overflow": proto.Overflow,
}
_DURATIONS = ("lease_duration", "time_to_live", "deduplication_window", "processing_timeout", "delay")


def to_wire(settings: Settings) -> proto.QueueSettings:
    """Converts to protobuf. Raises TypeError for an unknown setting, ValueError for an unknown enum value."""
    fields: dict[str, Any] = dict(settings)
    for name, value in settings.items():
        if name not in Settings.__annotations__:
            raise TypeError(
                f"a queue has no setting {name!r}; there are {', '.join(Settings.__annotations__)}"
            )
        if enum := _ENUMS.get(name):
            fields[name] = _enum_value(name, enum, str(value))
        elif name in _DURATIONS:
            fields[name] = duration(fields[name])
        elif name == "retry_backoff":
            given = fields[name]
            backoff = given if isinstance(given, RetryBackoff) else RetryBackoff(given, max=given)
            fields[name] = proto.RetryBackoff(
                initial=duration(backoff.initial), multiplier=backoff.multiplier, max=duration(backoff.max)
            )
    return proto.QueueSettings(**fields)


def _enum_value(setting: str, enum: type[IntEnum], value: str) -> int:
    """Looks up an enum value by name, ignoring case and accepting the CLI's hyphens."""
    names = {name.lower(): member for name, member in enum.__members__.items() if member}
    member = names.get(value.lower().replace("-", "_"))
    if member is None:
        raise ValueError(f"{setting} is {value!r}; it must be one of {', '.join(names)}")
    return member


def differing(settings: Settings, wanted: proto.QueueSettings, actual: proto.QueueSettings) -> FieldMask:
    """The given settings whose actual value differs. Omitted parts of a backoff are not compared."""
    return FieldMask(paths=[name for name in settings if not _matches(name, wanted, actual)])


def _matches(name: str, wanted: Any, actual: Any) -> bool:
    wanted, actual = getattr(wanted, name), getattr(actual, name)
    if isinstance(wanted, proto.RetryBackoff):
        return all(_matches(part.name, wanted, actual) for part, _ in wanted.ListFields())
    return bool(wanted == actual)
