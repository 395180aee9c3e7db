import datetime

from google.protobuf import duration_pb2 as _duration_pb2
from google.protobuf import timestamp_pb2 as _timestamp_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Ordering(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    ORDERING_UNSPECIFIED: _ClassVar[Ordering]
    ORDERING_UNORDERED: _ClassVar[Ordering]
    ORDERING_FIFO: _ClassVar[Ordering]
    ORDERING_BY_KEY: _ClassVar[Ordering]

class DeliveryMode(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    DELIVERY_MODE_UNSPECIFIED: _ClassVar[DeliveryMode]
    DELIVERY_MODE_AT_LEAST_ONCE: _ClassVar[DeliveryMode]
    DELIVERY_MODE_AT_MOST_ONCE: _ClassVar[DeliveryMode]

class Durability(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    DURABILITY_UNSPECIFIED: _ClassVar[Durability]
    DURABILITY_SYNCED: _ClassVar[Durability]
    DURABILITY_BUFFERED: _ClassVar[Durability]

class Overflow(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    OVERFLOW_UNSPECIFIED: _ClassVar[Overflow]
    OVERFLOW_REJECT: _ClassVar[Overflow]
    OVERFLOW_DROP_OLDEST: _ClassVar[Overflow]

class CircuitState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    CIRCUIT_STATE_UNSPECIFIED: _ClassVar[CircuitState]
    CIRCUIT_STATE_CLOSED: _ClassVar[CircuitState]
    CIRCUIT_STATE_OPEN: _ClassVar[CircuitState]
    CIRCUIT_STATE_TIMED_OUT: _ClassVar[CircuitState]
    CIRCUIT_STATE_HALF_OPEN: _ClassVar[CircuitState]
ORDERING_UNSPECIFIED: Ordering
ORDERING_UNORDERED: Ordering
ORDERING_FIFO: Ordering
ORDERING_BY_KEY: Ordering
DELIVERY_MODE_UNSPECIFIED: DeliveryMode
DELIVERY_MODE_AT_LEAST_ONCE: DeliveryMode
DELIVERY_MODE_AT_MOST_ONCE: DeliveryMode
DURABILITY_UNSPECIFIED: Durability
DURABILITY_SYNCED: Durability
DURABILITY_BUFFERED: Durability
OVERFLOW_UNSPECIFIED: Overflow
OVERFLOW_REJECT: Overflow
OVERFLOW_DROP_OLDEST: Overflow
CIRCUIT_STATE_UNSPECIFIED: CircuitState
CIRCUIT_STATE_CLOSED: CircuitState
CIRCUIT_STATE_OPEN: CircuitState
CIRCUIT_STATE_TIMED_OUT: CircuitState
CIRCUIT_STATE_HALF_OPEN: CircuitState

class RetryBackoff(_message.Message):
    __slots__ = ("initial", "multiplier", "max")
    INITIAL_FIELD_NUMBER: _ClassVar[int]
    MULTIPLIER_FIELD_NUMBER: _ClassVar[int]
    MAX_FIELD_NUMBER: _ClassVar[int]
    initial: _duration_pb2.Duration
    multiplier: float
    max: _duration_pb2.Duration
    def __init__(self, initial: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., multiplier: _Optional[float] = ..., max: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ...) -> None: ...

class RateLimit(_message.Message):
    __slots__ = ("messages", "period", "burst")
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    PERIOD_FIELD_NUMBER: _ClassVar[int]
    BURST_FIELD_NUMBER: _ClassVar[int]
    messages: int
    period: _duration_pb2.Duration
    burst: int
    def __init__(self, messages: _Optional[int] = ..., period: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., burst: _Optional[int] = ...) -> None: ...

class QueueSettings(_message.Message):
    __slots__ = ("ordering", "delivery", "durability", "lease_duration", "max_attempts", "retry_backoff", "dead_letter_queue", "time_to_live", "max_messages", "max_bytes", "overflow", "deduplication_window", "single_active_consumer", "paused", "description", "processing_timeout", "delay", "discard_dead_letters", "dead_letter_expired", "rate_limit", "max_in_flight_per_key", "circuit_breaker", "outcome_retention", "max_in_flight", "rate_limit_per_key")
    ORDERING_FIELD_NUMBER: _ClassVar[int]
    DELIVERY_FIELD_NUMBER: _ClassVar[int]
    DURABILITY_FIELD_NUMBER: _ClassVar[int]
    LEASE_DURATION_FIELD_NUMBER: _ClassVar[int]
    MAX_ATTEMPTS_FIELD_NUMBER: _ClassVar[int]
    RETRY_BACKOFF_FIELD_NUMBER: _ClassVar[int]
    DEAD_LETTER_QUEUE_FIELD_NUMBER: _ClassVar[int]
    TIME_TO_LIVE_FIELD_NUMBER: _ClassVar[int]
    MAX_MESSAGES_FIELD_NUMBER: _ClassVar[int]
    MAX_BYTES_FIELD_NUMBER: _ClassVar[int]
    OVERFLOW_FIELD_NUMBER: _ClassVar[int]
    DEDUPLICATION_WINDOW_FIELD_NUMBER: _ClassVar[int]
    SINGLE_ACTIVE_CONSUMER_FIELD_NUMBER: _ClassVar[int]
    PAUSED_FIELD_NUMBER: _ClassVar[int]
    DESCRIPTION_FIELD_NUMBER: _ClassVar[int]
    PROCESSING_TIMEOUT_FIELD_NUMBER: _ClassVar[int]
    DELAY_FIELD_NUMBER: _ClassVar[int]
    DISCARD_DEAD_LETTERS_FIELD_NUMBER: _ClassVar[int]
    DEAD_LETTER_EXPIRED_FIELD_NUMBER: _ClassVar[int]
    RATE_LIMIT_FIELD_NUMBER: _ClassVar[int]
    MAX_IN_FLIGHT_PER_KEY_FIELD_NUMBER: _ClassVar[int]
    CIRCUIT_BREAKER_FIELD_NUMBER: _ClassVar[int]
    OUTCOME_RETENTION_FIELD_NUMBER: _ClassVar[int]
    MAX_IN_FLIGHT_FIELD_NUMBER: _ClassVar[int]
    RATE_LIMIT_PER_KEY_FIELD_NUMBER: _ClassVar[int]
    ordering: Ordering
    delivery: DeliveryMode
    durability: Durability
    lease_duration: _duration_pb2.Duration
    max_attempts: int
    retry_backoff: RetryBackoff
    dead_letter_queue: str
    time_to_live: _duration_pb2.Duration
    max_messages: int
    max_bytes: int
    overflow: Overflow
    deduplication_window: _duration_pb2.Duration
    single_active_consumer: bool
    paused: bool
    description: str
    processing_timeout: _duration_pb2.Duration
    delay: _duration_pb2.Duration
    discard_dead_letters: bool
    dead_letter_expired: bool
    rate_limit: RateLimit
    max_in_flight_per_key: int
    circuit_breaker: CircuitBreaker
    outcome_retention: _duration_pb2.Duration
    max_in_flight: int
    rate_limit_per_key: RateLimit
    def __init__(self, ordering: _Optional[_Union[Ordering, str]] = ..., delivery: _Optional[_Union[DeliveryMode, str]] = ..., durability: _Optional[_Union[Durability, str]] = ..., lease_duration: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., max_attempts: _Optional[int] = ..., retry_backoff: _Optional[_Union[RetryBackoff, _Mapping]] = ..., dead_letter_queue: _Optional[str] = ..., time_to_live: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., max_messages: _Optional[int] = ..., max_bytes: _Optional[int] = ..., overflow: _Optional[_Union[Overflow, str]] = ..., deduplication_window: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., single_active_consumer: _Optional[bool] = ..., paused: _Optional[bool] = ..., description: _Optional[str] = ..., processing_timeout: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., delay: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., discard_dead_letters: _Optional[bool] = ..., dead_letter_expired: _Optional[bool] = ..., rate_limit: _Optional[_Union[RateLimit, _Mapping]] = ..., max_in_flight_per_key: _Optional[int] = ..., circuit_breaker: _Optional[_Union[CircuitBreaker, _Mapping]] = ..., outcome_retention: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., max_in_flight: _Optional[int] = ..., rate_limit_per_key: _Optional[_Union[RateLimit, _Mapping]] = ...) -> None: ...

class Queue(_message.Message):
    __slots__ = ("name", "settings", "created_at", "stats", "labels", "is_dead_letter_queue")
    class LabelsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    NAME_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    CREATED_AT_FIELD_NUMBER: _ClassVar[int]
    STATS_FIELD_NUMBER: _ClassVar[int]
    LABELS_FIELD_NUMBER: _ClassVar[int]
    IS_DEAD_LETTER_QUEUE_FIELD_NUMBER: _ClassVar[int]
    name: str
    settings: QueueSettings
    created_at: _timestamp_pb2.Timestamp
    stats: QueueStats
    labels: _containers.ScalarMap[str, str]
    is_dead_letter_queue: bool
    def __init__(self, name: _Optional[str] = ..., settings: _Optional[_Union[QueueSettings, _Mapping]] = ..., created_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., stats: _Optional[_Union[QueueStats, _Mapping]] = ..., labels: _Optional[_Mapping[str, str]] = ..., is_dead_letter_queue: _Optional[bool] = ...) -> None: ...

class QueueStats(_message.Message):
    __slots__ = ("ready", "scheduled", "retrying", "leased", "bytes", "consumers", "oldest_published_at", "dead_letter_pending", "blocked", "circuit_state", "circuit_opened_at", "waiting_keys", "paused_groups", "throttled_groups", "paused_messages")
    READY_FIELD_NUMBER: _ClassVar[int]
    SCHEDULED_FIELD_NUMBER: _ClassVar[int]
    RETRYING_FIELD_NUMBER: _ClassVar[int]
    LEASED_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    CONSUMERS_FIELD_NUMBER: _ClassVar[int]
    OLDEST_PUBLISHED_AT_FIELD_NUMBER: _ClassVar[int]
    DEAD_LETTER_PENDING_FIELD_NUMBER: _ClassVar[int]
    BLOCKED_FIELD_NUMBER: _ClassVar[int]
    CIRCUIT_STATE_FIELD_NUMBER: _ClassVar[int]
    CIRCUIT_OPENED_AT_FIELD_NUMBER: _ClassVar[int]
    WAITING_KEYS_FIELD_NUMBER: _ClassVar[int]
    PAUSED_GROUPS_FIELD_NUMBER: _ClassVar[int]
    THROTTLED_GROUPS_FIELD_NUMBER: _ClassVar[int]
    PAUSED_MESSAGES_FIELD_NUMBER: _ClassVar[int]
    ready: int
    scheduled: int
    retrying: int
    leased: int
    bytes: int
    consumers: int
    oldest_published_at: _timestamp_pb2.Timestamp
    dead_letter_pending: int
    blocked: int
    circuit_state: CircuitState
    circuit_opened_at: _timestamp_pb2.Timestamp
    waiting_keys: int
    paused_groups: int
    throttled_groups: int
    paused_messages: int
    def __init__(self, ready: _Optional[int] = ..., scheduled: _Optional[int] = ..., retrying: _Optional[int] = ..., leased: _Optional[int] = ..., bytes: _Optional[int] = ..., consumers: _Optional[int] = ..., oldest_published_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., dead_letter_pending: _Optional[int] = ..., blocked: _Optional[int] = ..., circuit_state: _Optional[_Union[CircuitState, str]] = ..., circuit_opened_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., waiting_keys: _Optional[int] = ..., paused_groups: _Optional[int] = ..., throttled_groups: _Optional[int] = ..., paused_messages: _Optional[int] = ...) -> None: ...

class CircuitBreaker(_message.Message):
    __slots__ = ("failures", "max_probe_interval", "max_open")
    FAILURES_FIELD_NUMBER: _ClassVar[int]
    MAX_PROBE_INTERVAL_FIELD_NUMBER: _ClassVar[int]
    MAX_OPEN_FIELD_NUMBER: _ClassVar[int]
    failures: int
    max_probe_interval: _duration_pb2.Duration
    max_open: _duration_pb2.Duration
    def __init__(self, failures: _Optional[int] = ..., max_probe_interval: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., max_open: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ...) -> None: ...
