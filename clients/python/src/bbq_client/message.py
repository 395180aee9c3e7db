"""Value types: messages to publish, received messages, nack options and publish results.

Arguments are type-checked here, before anything is sent. The server checks limits.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta, timezone
from typing import Any, TypedDict, TypeVar, Unpack, overload

from google.protobuf.duration_pb2 import Duration
from google.protobuf.timestamp_pb2 import Timestamp

from . import _json, proto
from .errors import InvalidArgument, InvalidJson, Permanent

Value = TypeVar("Value")

Seconds = float | timedelta
"""A duration: a number of seconds, or a `timedelta`."""

# The server's limits on a nack's delay, in seconds, and on its reason.
DELAY_MAX = 30 * 86_400
REASON_BYTES_MAX = 1024
_BYTES = (bytes, bytearray, memoryview)
_SERIALIZE = "use Message.json(value), or serialize it first"


def duration(time: Seconds | None) -> Duration | None:
    """Converts to a protobuf Duration. None stays None, which leaves the field unset."""
    if time is None:
        return None
    wire = Duration()
    wire.FromNanoseconds(round(seconds(time) * 1e9))
    return wire


def seconds(time: Seconds | Duration) -> float:
    """Converts to seconds. Raises TypeError for a value that is not a duration."""
    if isinstance(time, Duration):
        return time.seconds + time.nanos / 1e9
    if isinstance(time, timedelta):
        return time.total_seconds()
    if isinstance(time, bool) or not isinstance(time, (int, float)):
        raise TypeError(f"{time!r} is not a duration; pass seconds, such as 10, or a timedelta")
    return time


def _timestamp(time: datetime | None) -> Timestamp | None:
    if time is None:
        return None
    _check_type("deliver_at", time, datetime)
    if time.utcoffset() is None:
        raise ValueError("deliver_at has no time zone; give it a tzinfo, such as timezone.utc")
    wire = Timestamp()
    wire.FromDatetime(time.astimezone(timezone.utc))
    return wire


class MessageOptions(TypedDict, total=False):
    """The fields of `Message` other than its body."""

    attributes: dict[str, str]
    ordering_key: str
    priority: int
    delay: Seconds | None
    time_to_live: Seconds | None
    deduplication_id: str
    fairness_key: str
    id: str
    replace: bool
    deliver_at: datetime | None
    kind: str


@dataclass(slots=True)
class Message:
    """A message to publish. Plain `bytes` or `str` (sent as UTF-8) stand for a message with only a body.

    Attributes:
        body: The payload, opaque to the server. A `str` is sent as UTF-8. At most 4,000 KiB by default.
        attributes: Metadata: at most 64 entries and 64 KiB. Keys that start with `bbq-` are reserved.
        ordering_key: In a `by_key` queue, messages with the same key keep their order. At most 256 bytes.
        priority: 0 to 9; higher is delivered first.
        delay: The time before the message becomes deliverable: at most 10 years. None: no delay.
        time_to_live: How long the message may wait for delivery. None: the queue's setting.
        deduplication_id: Messages that share it are stored once within the queue's deduplication window.
        fairness_key: In an `unordered` queue, a key with many waiting messages does not delay those with
            few. At most 256 bytes.
        id: Names the message within its queue, for `get_message` and `cancel_message`. At most 256 bytes.
            While a message with this id is unfinished, another is not stored, and is a `duplicate`.
        replace: Store the message even then. It takes the place of a waiting one, or waits for a running one,
            which gets no further attempt. Needs an `id`.
        deliver_at: When the message becomes deliverable, instead of `delay`: a datetime with a time zone, at
            most 10 years ahead. A time in the past means now.
        kind: The type of the job, such as "send_invoice", for a queue that carries several. It is shown in
            lists, logs and spans. At most 128 bytes, without control characters.
    """

    body: bytes | str
    attributes: dict[str, str] = field(default_factory=dict)
    ordering_key: str = ""
    priority: int = 0
    delay: Seconds | None = None
    time_to_live: Seconds | None = None
    deduplication_id: str = ""
    fairness_key: str = ""
    id: str = ""
    replace: bool = False
    deliver_at: datetime | None = None
    kind: str = ""

    @classmethod
    def json(cls, value: object, **options: Unpack[MessageOptions]) -> Message:
        """A message whose body is `value` as JSON, with the attribute `content-type: application/json`.

        Dataclasses and pydantic models become objects, an enum its value, and dates, times, UUIDs, paths and
        decimals strings. Raises InvalidArgument for anything else that is not JSON, such as NaN or a cycle,
        and for a key that is not a str, unless the annotation of a field names its type.
        """
        try:
            body = _json.encode(value)
        except (ValueError, TypeError, RecursionError) as error:
            raise InvalidArgument(f"the value is not JSON: {error}; nothing was stored") from error
        options["attributes"] = {**_json.CONTENT_TYPE, **options.get("attributes", {})}
        return cls(body, **options)


def to_wire(given: Message | bytes | str) -> proto.Message:
    """Converts a message to protobuf. Raises InvalidArgument if a type or value cannot be encoded."""
    try:
        if isinstance(given, str):
            return proto.Message(body=given.encode())
        if isinstance(given, _BYTES):
            return proto.Message(body=bytes(given))
        _check(given)
        return proto.Message(
            body=given.body.encode() if isinstance(given.body, str) else bytes(given.body),
            attributes=given.attributes,
            ordering_key=given.ordering_key,
            priority=given.priority,
            delay=duration(given.delay),
            time_to_live=duration(given.time_to_live),
            deduplication_id=given.deduplication_id,
            fairness_key=given.fairness_key,
            id=given.id,
            kind=given.kind,
            if_exists=proto.IF_EXISTS_REPLACE if given.replace else None,
            deliver_at=_timestamp(given.deliver_at),
        )
    except (ValueError, TypeError, OverflowError) as error:
        raise InvalidArgument(f"the message cannot be encoded: {error}; nothing was stored") from error


def from_wire(wire: proto.Message) -> Message:
    """The inverse of `to_wire`. The body is always `bytes`."""
    return Message(
        body=wire.body,
        attributes=dict(wire.attributes),
        ordering_key=wire.ordering_key,
        priority=wire.priority,
        delay=seconds(wire.delay) if wire.HasField("delay") else None,
        time_to_live=seconds(wire.time_to_live) if wire.HasField("time_to_live") else None,
        deduplication_id=wire.deduplication_id,
        fairness_key=wire.fairness_key,
        id=wire.id,
        kind=wire.kind,
        replace=wire.if_exists == proto.IF_EXISTS_REPLACE,
        deliver_at=wire.deliver_at.ToDatetime(timezone.utc) if wire.HasField("deliver_at") else None,
    )


def _check(message: object) -> None:
    """Checks the types, because protobuf treats None as absent and would send an empty message."""
    if not isinstance(message, Message):
        raise TypeError(f"expected str, bytes or Message, got {_type_name(message)}; {_SERIALIZE}")
    if not isinstance(message.body, (str, *_BYTES)):
        raise TypeError(f"body must be str or bytes, got {_type_name(message.body)}; {_SERIALIZE}")
    if not isinstance(message.attributes, Mapping):
        raise TypeError(f"attributes must be a dict, got {_type_name(message.attributes)}")
    for key, value in message.attributes.items():
        _check_type("an attribute's key", key, str)
        _check_type(f"attributes[{key!r}]", value, str)
    _check_type("ordering_key", message.ordering_key, str)
    _check_type("priority", message.priority, int)
    _check_type("deduplication_id", message.deduplication_id, str)
    _check_type("fairness_key", message.fairness_key, str)
    _check_type("id", message.id, str)
    _check_type("kind", message.kind, str)
    _check_type("replace", message.replace, bool)


def _check_type(name: str, value: object, expected: type) -> None:
    if (isinstance(value, bool) and expected is int) or not isinstance(value, expected):
        raise TypeError(f"{name} must be {expected.__name__}, got {_type_name(value)}")


def _type_name(value: object) -> str:
    return "None" if value is None else type(value).__name__


def all_to_wire(given: Sequence[Message | bytes | str]) -> list[proto.Message]:
    """Converts a batch. Rejects a str, bytes or dict, which would be iterated as several messages."""
    if isinstance(given, (str, *_BYTES, Mapping)) or not isinstance(given, Iterable):
        raise TypeError(
            f"expected a list of messages, got {_type_name(given)}; put a single message in a list"
        )
    return [to_wire(message) for message in given]


@dataclass(frozen=True, slots=True)
class Published:
    """A publish confirmation.

    Attributes:
        sequence: The message's number in its queue. For a duplicate, that of the earlier message.
        duplicate: Nothing was stored: the `deduplication_id` was known, or the `id` is in use.
    """

    sequence: int
    duplicate: bool


class Routes(dict[str, int]):
    """The confirmation of a publish to a topic: the message's sequence number in each matching queue.

    Attributes:
        duplicate: Nothing was stored, because the message is a duplicate in all of them; see `Published`.
    """

    duplicate = False


def routes(results: Iterable[proto.PublishResult]) -> list[Routes]:
    """Converts the results of a publish to a topic, one per message."""
    converted = []
    for result in results:
        converted.append(queues := Routes((route.queue, route.sequence) for route in result.routed))
        queues.duplicate = result.duplicate
    return converted


def parse_json(name: str, data: bytes, kind: object) -> Any:
    """Raises InvalidJson, which calls the data `name`."""
    try:
        return _json.decode(data, kind)
    except (ValueError, RecursionError) as error:
        wanted = "JSON" if kind is object else f"JSON of type {getattr(kind, '__name__', kind)}"
        raise InvalidJson(f"the {name} is not valid {wanted}: {error}") from None


@dataclass(frozen=True, slots=True)
class Nack:
    """Options of a nack.

    Attributes:
        delay: The time before the next delivery, clamped to 0 to 30 days. None or NaN: the queue's backoff.
        dead_letter: Dead-letter the message instead of retrying it.
        reason: Kept as the message's last failure, and with a dead letter. Cut to 1 KiB.
        unstarted: Work never started: the message is ready at once, and the attempt does not count.
        snooze: Nothing failed: the message returns after `delay` (None: 1 s), and the attempt does not count.
            A `reason` then says that this worker cannot run the message and another worker may.
    """

    delay: Seconds | None = None
    dead_letter: bool = False
    reason: str = ""
    unstarted: bool = False
    snooze: bool = False

    def __post_init__(self) -> None:
        reason = str(self.reason).encode("utf-8", "replace")[:REASON_BYTES_MAX].decode("utf-8", "ignore")
        object.__setattr__(self, "reason", reason)
        if self.delay is not None:
            delay = min(max(seconds(self.delay), 0), DELAY_MAX)
            object.__setattr__(self, "delay", None if math.isnan(delay) else delay)
        if self.dead_letter + self.unstarted + self.snooze > 1:
            raise InvalidArgument("a nack can have only one of dead_letter, unstarted and snooze")
        if self.delay and (self.dead_letter or self.unstarted):
            raise InvalidArgument("a nack with dead_letter or unstarted cannot have a delay")


class Received:
    """The read-only part of a delivery."""

    __slots__ = ("_wire", "body", "queue", "receipt")

    def __init__(self, queue: str, wire: proto.Delivery) -> None:
        self._wire = wire
        self.queue = queue
        """The name of the message's queue, a `str`."""
        self.body = wire.message.body
        """The payload as `bytes`, even if it was published as a `str`. `text()` decodes it."""
        self.receipt = wire.receipt
        """The opaque `str` that settles this delivery, from any client. Empty in an at-most-once queue."""

    def text(self) -> str:
        """The body as UTF-8. Raises Permanent for other bytes, so the message becomes a dead letter."""
        try:
            return self.body.decode()
        except UnicodeDecodeError as error:
            raise Permanent(
                f"the body is not UTF-8 at byte {error.start}; publish it in UTF-8, or decode `body` yourself"
            ) from None

    @overload
    def json(self, kind: type[Value]) -> Value: ...

    @overload
    def json(self, kind: object = object) -> Any: ...

    def json(self, kind: object = object) -> Any:
        """Parses the body as JSON, and checks and converts it to `kind`: `job.json(Order)`.

        `kind` is a dataclass, a TypedDict, a pydantic model or an annotation such as `list[int]`. Unknown
        keys are ignored. Raises InvalidJson, which makes the message a dead letter unless it is caught.
        """
        return parse_json("body", self.body, kind)

    @property
    def id(self) -> str:
        """The id that the publisher gave the message; empty if none."""
        return self._wire.message.id

    @property
    def kind(self) -> str:
        """The type of the job, as the publisher named it; empty if none."""
        return self._wire.message.kind

    @property
    def attributes(self) -> dict[str, str]:
        """A copy of the metadata that the publisher set, as in `job.attributes["template"]`; may be empty."""
        return dict(self._wire.message.attributes)

    @property
    def sequence(self) -> int:
        """The message's sequence number in its queue."""
        return self._wire.sequence

    @property
    def attempt(self) -> int:
        """The attempt number, from 1. A snooze, a shutdown and an unstarted delivery do not count."""
        return self._wire.attempt

    @property
    def last_attempt(self) -> bool:
        """Whether this is the last attempt that `max_attempts` allows. A circuit breaker can repeat it."""
        return self._wire.last_attempt

    @property
    def ordering_key(self) -> str:
        """The key within which a `by_key` queue keeps order; empty if none."""
        return self._wire.message.ordering_key

    @property
    def fairness_key(self) -> str:
        """The key by which an `unordered` queue shares out deliveries; empty if none."""
        return self._wire.message.fairness_key

    @property
    def priority(self) -> int:
        """0 to 9, higher first."""
        return self._wire.message.priority

    @property
    def deduplication_id(self) -> str:
        """The id that the publisher set for deduplication; empty if none."""
        return self._wire.message.deduplication_id

    @property
    def published_at(self) -> datetime:
        """When the message was published, in UTC by the server's clock."""
        return self._wire.published_at.ToDatetime(timezone.utc)

    @property
    def lease_expires_at(self) -> datetime | None:
        """When the lease was due to expire at delivery, by the server's clock. None without a lease."""
        if not self._wire.HasField("lease_expires_at"):
            return None
        return self._wire.lease_expires_at.ToDatetime(timezone.utc)

    @property
    def _label(self) -> str:
        """Names the message in a log line."""
        return f"message {self.sequence} [{self.kind}]" if self.kind else f"message {self.sequence}"

    def __repr__(self) -> str:
        return f"<{self._label} of {self.queue}, attempt {self.attempt}: {self.body[:40]!r}>"


class GeneratedId(str):
    """The random id that a task's message has by default. A schedule replaces it by one that stays the same."""

    __slots__ = ()
