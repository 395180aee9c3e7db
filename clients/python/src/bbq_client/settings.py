"""The settings of queues and schedules, as keyword arguments in Python types, and their conversion to protobuf."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Literal, TypedDict

from . import message, proto
from .message import Message, Seconds, duration


@dataclass(frozen=True)
class RetryBackoff:
    """The delay between attempts: `initial` at first, multiplied by `multiplier` each time, up to `max`.

    An `initial` of 0 means no backoff. The server's defaults for the others are 2 and 1 h.
    """

    initial: Seconds
    multiplier: float = 0
    max: Seconds | None = None


@dataclass(frozen=True)
class RateLimit:
    """At most `messages` deliveries per `period` across all consumers; `burst` at once after an idle time."""

    messages: int
    period: Seconds = 1
    burst: int = 1


@dataclass(frozen=True)
class CircuitBreaker:
    """After `failures` different messages have failed in a row, the queue delivers only probes.

    They are at most `max_probe_interval` apart and use no attempts, until one is acked or `max_open` passes.
    """

    failures: int
    max_probe_interval: Seconds = 1
    max_open: Seconds = 3600


class ScheduleSettings(TypedDict, total=False):
    """A schedule's optional settings. An omitted setting gets its default, also in an existing schedule."""

    message: Message | bytes | str
    """The message to publish: at most 16 KiB, without a `deduplication_id` or `deliver_at`. Default: empty.

    With an `id`, runs never overlap: a time is skipped while the last run is unfinished or, with `replace`,
    one run waits.
    """
    time_zone: str
    """An IANA time zone, such as Europe/Berlin. Default: UTC."""
    missed: Literal["fire_once", "skip"]
    """Whether missed times publish one message (the default) or none."""
    missed_after: Seconds
    """A time is missed if it could not fire for this long: 1 s to 30 days. Default: 10 s."""
    paused: bool
    """True pauses the schedule. False, the default, never resumes it; `bbq schedule resume` does."""


class Settings(TypedDict, total=False):
    """The keyword arguments of `ensure_queue`. An omitted setting keeps its value or default."""

    ordering: Literal["unordered", "fifo", "by_key"]
    """The delivery order. Default: "unordered". It can change only while the queue is empty."""
    delivery: Literal["at_least_once", "at_most_once"]
    """The delivery guarantee. Default: "at_least_once". It can change only while the queue is empty."""
    durability: Literal["synced", "buffered"]
    """What a confirmed message survives: a power failure ("synced", the default) or only a server crash."""
    lease_duration: Seconds
    """How long the server waits for a consumer that it does not hear from: 1 s to 12 h. Default: 30 s."""
    max_attempts: int
    """A message is dead-lettered after this many attempts; 0 is no limit. Default: 25 if unordered, else 0.
    """
    retry_backoff: RetryBackoff | Seconds
    """The delay before a retry. A duration means a constant delay. Default: 1 s, doubling up to 1 h."""
    dead_letter_queue: str
    """The queue that receives dead letters. Default: `NAME.dead`."""
    time_to_live: Seconds
    """The time from a publish until its message expires. Default: no limit."""
    max_messages: int
    """The maximum number of messages in the queue. Default, and 0: no limit."""
    max_bytes: int
    """The maximum total size of the messages in the queue, in bytes. Default, and 0: no limit."""
    overflow: Literal["reject", "drop_oldest"]
    """Whether a full queue rejects publishes (the default) or drops its oldest messages."""
    deduplication_window: Seconds
    """How long a `deduplication_id` is remembered: at most 24 h. Default: no deduplication."""
    single_active_consumer: bool
    """Whether only one consumer at a time gets messages, while the others stand by. Default: False."""
    paused: bool
    """A paused queue accepts publishes but delivers nothing. Default: False."""
    description: str
    """Free text, at most 256 bytes. Default: empty."""
    processing_timeout: Seconds
    """The longest time from a delivery to its ack or nack: 1 s to 30 days. Default: no limit."""
    delay: Seconds
    """The time from a publish until its message becomes ready: at most 30 days. Default: none."""
    discard_dead_letters: bool
    """Whether dead letters are deleted instead of kept. Not with `dead_letter_queue`. Default: False."""
    dead_letter_expired: bool
    """Whether an expired message becomes a dead letter instead of being deleted. Default: False."""
    outcome_retention: Seconds
    """How long the outcome of a message with an id is kept: 1 s to 365 days. Default: 3 days."""
    rate_limit: RateLimit | None
    """Limits the rate of deliveries. Default, and None: no limit."""
    rate_limit_per_key: RateLimit | None
    """Limits the rate of each `fairness_key`, in an unordered queue. Default, and None: no limit."""
    max_in_flight: int
    """The maximum number of leased messages across all consumers. Default, and 0: no limit."""
    max_in_flight_per_key: int
    """The maximum number of leased messages with the same `fairness_key`. Default, and 0: no limit."""
    circuit_breaker: CircuitBreaker | None
    """Holds the queue back while its messages keep failing. Default, and None: no circuit breaker."""


_ENUMS = {
    "ordering": proto.Ordering,
    "delivery": proto.DeliveryMode,
    "durability": proto.Durability,
    "overflow": proto.Overflow,
}
_DURATIONS = (
    "lease_duration",
    "time_to_live",
    "deduplication_window",
    "processing_timeout",
    "delay",
    "outcome_retention",
)


def to_wire(settings: Settings) -> proto.QueueSettings:
    """Converts to protobuf. Raises TypeError for an unknown setting, ValueError for an unknown enum value."""
    fields: dict[str, Any] = dict(settings)
    for name, value in settings.items():
        if name not in Settings.__annotations__:
            raise TypeError(
                f"a queue has no setting {name!r}; there are {', '.join(Settings.__annotations__)}"
            )
        if enum := _ENUMS.get(name):
            fields[name] = _enum_value(name, enum, value)
        elif name in _DURATIONS:
            fields[name] = duration(fields[name])
        elif name == "retry_backoff":
            given = fields[name]
            backoff = given if isinstance(given, RetryBackoff) else RetryBackoff(given, max=given)
            fields[name] = proto.RetryBackoff(
                initial=duration(backoff.initial), multiplier=backoff.multiplier, max=duration(backoff.max)
            )
        elif isinstance(value, RateLimit):
            fields[name] = proto.RateLimit(
                messages=value.messages, period=duration(value.period), burst=value.burst
            )
        elif isinstance(value, CircuitBreaker):
            fields[name] = proto.CircuitBreaker(
                failures=value.failures,
                max_probe_interval=duration(value.max_probe_interval),
                max_open=duration(value.max_open),
            )
    return proto.QueueSettings(**fields)


def schedule_to_wire(cron: str, queue: str, settings: ScheduleSettings) -> proto.ScheduleSpec:
    """Like `to_wire`, for a schedule."""
    fields: dict[str, Any] = dict(settings)
    if unknown := fields.keys() - ScheduleSettings.__annotations__.keys():
        known = ", ".join(ScheduleSettings.__annotations__)
        raise TypeError(f"a schedule has no setting {min(unknown)!r}; there are {known}")
    if "message" in settings:
        fields["message"] = message.to_wire(settings["message"])
    if "missed" in settings:
        fields["missed"] = _enum_value("missed", proto.MissedPolicy, settings["missed"])
    fields["missed_after"] = duration(settings.get("missed_after"))
    return proto.ScheduleSpec(cron=cron, queue=queue, **fields)


def _enum_value(setting: str, enum: Any, value: object) -> int:
    """Looks up an enum value by number or name, ignoring case and accepting the CLI's hyphens."""
    prefix = enum.Name(0).removesuffix("UNSPECIFIED")
    names: dict[str, int] = {
        name.removeprefix(prefix).lower(): number for name, number in enum.items() if number
    }
    if isinstance(value, int) and value in names.values():
        return value
    member = names.get(str(value).lower().replace("-", "_"))
    if member is None:
        raise ValueError(f"{setting} is {value!r}; it must be one of {', '.join(names)}")
    return member
