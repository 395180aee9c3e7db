# Generated from proto/ by clients/python/generator.py; `make generate` writes it again.

from collections.abc import Iterable, Mapping
from enum import IntEnum

from google.protobuf.duration_pb2 import Duration
from google.protobuf.field_mask_pb2 import FieldMask
from google.protobuf.internal.containers import (
    RepeatedCompositeFieldContainer,
    RepeatedScalarFieldContainer,
    ScalarMap,
)
from google.protobuf.message import Message as _Message
from google.protobuf.timestamp_pb2 import Timestamp

from .._schema import Request as _Request
from .._schema import StreamRequest as _StreamRequest

class ReceiptFailureReason(IntEnum):
    """Why a receipt had no effect."""
    UNSPECIFIED = 0
    """Never sent."""
    SUPERSEDED = 1
    """The message has since been leased again, under a newer receipt."""
    EXPIRED = 2
    """The lease has ended, and the message is waiting for redelivery. A late Ack still succeeds in this
    state."""
    GONE = 3
    """The message has been acked, purged or dropped. A repeated Ack still succeeds in this state."""
    INVALID = 4
    """The receipt is malformed, belongs to another queue, or was never issued."""
    DEAD_LETTERED = 5
    """The message has become a dead letter, for example because the lease of its last attempt ended."""
    TIMED_OUT = 6
    """The queue's `processing_timeout` has ended the lease. A late Ack still succeeds until the message is
    leased again."""

class Message(_Message):
    """A message as a producer publishes it and a consumer receives it."""
    body: bytes
    """The payload, which is opaque to the server and may be empty. At most `limits.message_bytes` (4 MiB by
    default)."""
    attributes: ScalarMap[str, str]
    """Application metadata: at most 64 entries and 64 KiB in total. Keys must not be empty, and the prefix
    `bbq-` is reserved for the server. A publish drops the attributes that the server adds to dead letters and
    to the messages of schedules, so a received message can be published again."""
    ordering_key: str
    """In a BY_KEY queue, messages with the same key are delivered in publish order. At most 256 bytes. Other
    queues reject a key with ORDERING_KEY_NOT_SUPPORTED."""
    priority: int
    """0 (the default) to 9. Higher priorities are delivered first. FIFO and BY_KEY queues reject a priority
    above 0 with PRIORITY_NOT_SUPPORTED."""
    delay: Duration
    """The time before the message becomes ready: at most 30 days, and less than its time to live. Unset, zero
    or negative means no delay. If the queue has a `delay` too, the longer one applies. FIFO and BY_KEY queues
    reject a delay with DELAY_NOT_SUPPORTED, and ignore it if the message comes through a topic."""
    time_to_live: Duration
    """The time from the publish until the message expires. Must be positive, and can only shorten the queue's
    `time_to_live`. Unset means the queue's setting."""
    deduplication_id: str
    """Messages with the same ID within the queue's `deduplication_window` are stored once. At most 256 bytes;
    empty disables deduplication. A queue without a window rejects an ID with DEDUPLICATION_DISABLED. The ID
    is forgotten if its message is purged, deleted, dropped or discarded, or expires."""
    fairness_key: str
    """In an UNORDERED queue, a key with many waiting messages does not delay the keys with few, which may go
    in publish order among themselves. Typically a tenant or customer ID; see also
    `QueueSettings.max_in_flight_per_key`. At most 256 bytes. FIFO and BY_KEY queues reject a key with
    FAIRNESS_KEY_NOT_SUPPORTED, and ignore it if the message comes through a topic."""
    def __init__(
        self,
        *,
        body: bytes = ...,
        attributes: Mapping[str, str] = ...,
        ordering_key: str = ...,
        priority: int = ...,
        delay: Duration | None = ...,
        time_to_live: Duration | None = ...,
        deduplication_id: str = ...,
        fairness_key: str = ...,
    ) -> None: ...

class Delivery(_Message):
    """A message that is leased to one consumer until it is settled (acked or nacked) or the lease ends."""
    receipt: str
    """Identifies this delivery in Ack, Nack and Extend. Opaque. Empty in AT_MOST_ONCE queues."""
    sequence: int
    """The sequence number of the message in its queue. Starts at 1 and follows publish order."""
    attempt: int
    """The attempt number, starting at 1. A snooze, a shutdown and a delivery that was never started are not
    counted, so a number can repeat."""
    published_at: Timestamp
    """When the server first accepted the message. Dead-lettering and redrive do not change it."""
    lease_expires_at: Timestamp
    """When the lease expires unless it is extended, on the server's clock. While a stream with a session
    holds 256 KiB or more, the server renews leases that were never extended, for as long as those bytes would
    take at 128 kbit/s. Unset in AT_MOST_ONCE queues."""
    message: Message
    """The message as published."""
    lease_remaining: Duration
    """The time left on the lease when the server sent this delivery. Measure it from arrival with a monotonic
    clock; unlike `lease_expires_at`, it is not affected by clock skew. Unset in AT_MOST_ONCE queues."""
    last_attempt: bool
    """True if the queue's `max_attempts` allows no further attempt."""
    lease_duration: Duration
    """The length of the lease. Extend it by this much, about three times per lease. Unset in AT_MOST_ONCE
    queues."""
    def __init__(
        self,
        *,
        receipt: str = ...,
        sequence: int = ...,
        attempt: int = ...,
        published_at: Timestamp | None = ...,
        lease_expires_at: Timestamp | None = ...,
        message: Message | None = ...,
        lease_remaining: Duration | None = ...,
        last_attempt: bool = ...,
        lease_duration: Duration | None = ...,
    ) -> None: ...

class ReceiptFailure(_Message):
    """A receipt that had no effect."""
    receipt: str
    """The receipt as sent."""
    reason: int
    """Why it had no effect."""
    def __init__(
        self,
        *,
        receipt: str = ...,
        reason: int = ...,
    ) -> None: ...

class Ordering(IntEnum):
    """The delivery order that a queue guarantees."""
    UNSPECIFIED = 0
    """Selects the default, UNORDERED."""
    UNORDERED = 1
    """No guarantee. Within a priority, messages go roughly in the order in which they became ready, unless
    they have fairness keys."""
    FIFO = 2
    """All messages are delivered in publish order."""
    BY_KEY = 3
    """Messages with the same `ordering_key` are delivered in publish order."""

class DeliveryMode(IntEnum):
    """The delivery guarantee of a queue."""
    UNSPECIFIED = 0
    """Selects the default, AT_LEAST_ONCE."""
    AT_LEAST_ONCE = 1
    """A message is redelivered until it is acked."""
    AT_MOST_ONCE = 2
    """A message is removed when it is delivered, and is lost if the consumer fails."""

class Durability(IntEnum):
    """The failures that a confirmed publish survives on a single node. A cluster always confirms after a
    majority has synced."""
    UNSPECIFIED = 0
    """Selects the default, SYNCED."""
    SYNCED = 1
    """Confirmed after fsync. Survives a power loss."""
    BUFFERED = 2
    """Confirmed after the write. Survives a crash of the server process, but not a power loss."""

class Overflow(IntEnum):
    """The policy for a publish that would exceed `max_messages` or `max_bytes`."""
    UNSPECIFIED = 0
    """Selects the default, REJECT."""
    REJECT = 1
    """A publish fails with RESOURCE_EXHAUSTED (QUEUE_FULL). Dead letters wait in their source queue."""
    DROP_OLDEST = 2
    """New messages are always accepted. The oldest ready messages of the lowest priority are dropped to make
    room, but never more than came in, and never the only ready message. A redrive stops at the limit."""

class CircuitState(IntEnum):
    """The state of a queue's circuit breaker."""
    UNSPECIFIED = 0
    """The queue has no circuit breaker."""
    CLOSED = 1
    """Messages are delivered as usual."""
    OPEN = 2
    """Nothing is delivered until the next probe is due. Failures use no attempts."""
    TIMED_OUT = 3
    """The circuit was open for `max_open`. Messages are delivered as usual, and the breaker does not act
    again before one is acked."""
    HALF_OPEN = 4
    """A probe has been delivered, and has not failed yet. Failures use no attempts."""

class RetryBackoff(_Message):
    """Exponential backoff between attempts, applied after a nack, an expired lease or a processing timeout.
    Each delay is lengthened by up to 50 % (jitter), and stays between `initial` and `max`."""
    initial: Duration
    """The delay after the first attempt: at most 30 days. Default: 1 s. Zero disables the backoff; in an
    UNORDERED queue, a retry then goes behind the messages that are ready."""
    multiplier: float
    """The factor between consecutive delays: 1 to 1,000, in steps of 0.001. 0 means 2."""
    max: Duration
    """The upper bound on the delay: `initial` to 30 days. Default: 1 h, or `initial` if that is longer."""
    def __init__(
        self,
        *,
        initial: Duration | None = ...,
        multiplier: float = ...,
        max: Duration | None = ...,
    ) -> None: ...

class RateLimit(_Message):
    """Limits how fast a queue delivers, across all consumers. Messages wait in the queue and use no attempts.
    Every delivery counts, including redeliveries."""
    messages: int
    """The number of deliveries per `period`: 1 to 1,000,000. Required."""
    period: Duration
    """1 s to 30 days. Default: 1 s."""
    burst: int
    """The number of messages that can be delivered at once after an idle time: at most 1,000,000. 0 means 1,
    which spaces all deliveries evenly."""
    def __init__(
        self,
        *,
        messages: int = ...,
        period: Duration | None = ...,
        burst: int = ...,
    ) -> None: ...

class CircuitBreaker(_Message):
    """Protects messages from an outage of whatever their handler depends on. After a run of failures the
    circuit opens: delivery stops, and failures use no attempts. After a pause it is half-open, and delivers
    the next message as a probe. The ack of a probe closes the circuit, and its failure opens it again."""
    failures: int
    """The number of different messages that must fail in a row, without an ack between them: 1 to 10,000.
    Required. A failure is a nack, an expired lease or a processing timeout."""
    max_probe_interval: Duration
    """The longest pause between a failed probe and the next: 1 ms to 1 h. Pauses double from 100 ms up to
    this. A probe without a result is followed by another after this time, or after 5 s if that is longer.
    Default: 1 s."""
    max_open: Duration
    """The longest outage in which no message becomes a dead letter. After this long without an ack, the
    messages are taken to be at fault: delivery resumes and failures count again, until the next ack. 1 s to
    30 days. Default: 1 h."""
    def __init__(
        self,
        *,
        failures: int = ...,
        max_probe_interval: Duration | None = ...,
        max_open: Duration | None = ...,
    ) -> None: ...

class QueueSettings(_Message):
    """The configuration of a queue. An unset field takes its default."""
    ordering: int
    """The ordering guarantee. Default: UNORDERED."""
    delivery: int
    """The delivery guarantee. Default: AT_LEAST_ONCE."""
    durability: int
    """When a publish is confirmed. Default: SYNCED."""
    lease_duration: Duration
    """How long the server waits for a consumer that it does not hear from (visibility timeout): 1 s to 12 h.
    Default: 30 s."""
    max_attempts: int
    """The number of attempts after which a message is dead-lettered. 0 means no limit. Default: 25 in an
    UNORDERED queue, and no limit in FIFO and BY_KEY queues, where giving up would break the order."""
    retry_backoff: RetryBackoff
    """The delay between attempts. Default: 1 s, doubling up to 1 h."""
    dead_letter_queue: str
    """The queue that receives dead letters. Must be in the same namespace, and the caller needs the PUBLISH
    or MANAGE permission on it. Empty means `NAME.dead`, which the server creates when it is first needed, and
    which the grants for this queue cover."""
    time_to_live: Duration
    """The time from the publish until a message expires, including any time that the server is down. It does
    not cut a lease short. An expired message is never delivered, but may count in the statistics and limits
    until a background sweep has found it. Default: no limit."""
    max_messages: int
    """The maximum number of messages in the queue. 0 means no limit."""
    max_bytes: int
    """The maximum total size of the messages in the queue, in bytes. 0 means no limit."""
    overflow: int
    """The policy for a publish that would exceed `max_messages` or `max_bytes`. Default: REJECT."""
    deduplication_window: Duration
    """How long deduplication IDs are remembered: at most 24 h. Default: deduplication is disabled."""
    single_active_consumer: bool
    """If true, only one consumer receives messages at a time and the others are on standby."""
    paused: bool
    """If true, the queue accepts publishes but delivers nothing."""
    description: str
    """Free text: at most 256 bytes."""
    processing_timeout: Duration
    """The longest time from a delivery to its ack or nack: 1 s to 30 days. After it the attempt fails,
    however often the lease was extended. Default: no limit."""
    delay: Duration
    """The time from the publish until a message becomes ready: at most 30 days. It applies to every message,
    so it keeps the order of FIFO and BY_KEY queues. A change applies to the messages that it still holds
    back, except that a message with a `fairness_key` may keep the delay that it was published under. Default:
    none."""
    discard_dead_letters: bool
    """If true, dead letters are deleted instead of kept. Cannot be combined with `dead_letter_queue`."""
    dead_letter_expired: bool
    """If true, a message whose time to live has passed becomes a dead letter. By default it is deleted."""
    rate_limit: RateLimit
    """Limits the rate of deliveries. Default: no limit."""
    max_in_flight_per_key: int
    """The maximum number of leased messages with the same `fairness_key`. Only for UNORDERED, AT_LEAST_ONCE
    queues. Messages without a key are not limited. 0 means no limit."""
    circuit_breaker: CircuitBreaker
    """Not for FIFO or AT_MOST_ONCE queues. Changing it closes the circuit. Default: none."""
    def __init__(
        self,
        *,
        ordering: int = ...,
        delivery: int = ...,
        durability: int = ...,
        lease_duration: Duration | None = ...,
        max_attempts: int | None = ...,
        retry_backoff: RetryBackoff | None = ...,
        dead_letter_queue: str = ...,
        time_to_live: Duration | None = ...,
        max_messages: int = ...,
        max_bytes: int = ...,
        overflow: int = ...,
        deduplication_window: Duration | None = ...,
        single_active_consumer: bool = ...,
        paused: bool = ...,
        description: str = ...,
        processing_timeout: Duration | None = ...,
        delay: Duration | None = ...,
        discard_dead_letters: bool = ...,
        dead_letter_expired: bool = ...,
        rate_limit: RateLimit | None = ...,
        max_in_flight_per_key: int = ...,
        circuit_breaker: CircuitBreaker | None = ...,
    ) -> None: ...

class Queue(_Message):
    """A queue with its settings and statistics."""
    name: str
    """1 to 128 characters from `[A-Za-z0-9._-]`, optionally in the form `namespace/name`."""
    settings: QueueSettings
    """All settings, with defaults filled in."""
    created_at: Timestamp
    """When the queue was created."""
    stats: QueueStats
    """The current statistics."""
    labels: ScalarMap[str, str]
    """Free-form text by key, which has no effect on the queue. At most 128 labels and 32 KiB, where each
    label counts 8 bytes more than its key and value. A key has 1 to 512 bytes. The SQS endpoint keeps its
    queue attributes under keys that start with `sqs:`, and shows all other labels as tags."""
    def __init__(
        self,
        *,
        name: str = ...,
        settings: QueueSettings | None = ...,
        created_at: Timestamp | None = ...,
        stats: QueueStats | None = ...,
        labels: Mapping[str, str] = ...,
    ) -> None: ...

class QueueStats(_Message):
    """A snapshot of the contents of a queue."""
    ready: int
    """The number of messages available for delivery."""
    scheduled: int
    """The number of messages waiting for their own delay, the queue's `delay` or a snooze to end."""
    retrying: int
    """The number of messages waiting for the backoff after a failed attempt to end."""
    leased: int
    """The number of messages leased to consumers."""
    bytes: int
    """The total size of all messages in the queue, in bytes."""
    consumers: int
    """The number of Subscribe streams and waiting Receive calls."""
    oldest_published_at: Timestamp
    """When the oldest waiting message was published or, if it was scheduled, became due. A message waits if
    it is ready, blocked or retrying. Unset if there is no such message. Only GetQueue and WatchStats set this
    field."""
    dead: int
    """The number of messages waiting to be moved to the dead-letter queue. They stay here while that queue is
    full, missing or cannot be created; ExplainDelivery gives the cause and the remedy."""
    blocked: int
    """The number of messages waiting behind an earlier message with the same ordering key, in a BY_KEY
    queue."""
    circuit_state: int
    """The state of the circuit breaker."""
    circuit_opened_at: Timestamp
    """When the circuit opened. Unset unless it is OPEN, HALF_OPEN or TIMED_OUT."""
    waiting_keys: int
    """The number of fairness keys that have waiting messages and a turn of their own. Beyond 128, only keys
    at `max_in_flight_per_key` get one, so this is a lower bound on the keys that wait."""
    def __init__(
        self,
        *,
        ready: int = ...,
        scheduled: int = ...,
        retrying: int = ...,
        leased: int = ...,
        bytes: int = ...,
        consumers: int = ...,
        oldest_published_at: Timestamp | None = ...,
        dead: int = ...,
        blocked: int = ...,
        circuit_state: int = ...,
        circuit_opened_at: Timestamp | None = ...,
        waiting_keys: int = ...,
    ) -> None: ...

class MessageState(IntEnum):
    """The delivery state of a message."""
    UNSPECIFIED = 0
    """In a request, matches every state."""
    READY = 1
    """Available for delivery. In a BY_KEY queue, the message may still become blocked when delivery reaches
    it."""
    SCHEDULED = 2
    """Waiting for its own delay, the queue's `delay` or a snooze to end."""
    LEASED = 3
    """Leased to a consumer."""
    BLOCKED = 4
    """Waiting behind an earlier message with the same ordering key."""
    DEAD = 5
    """Waiting to be moved to the dead-letter queue."""
    RETRYING = 6
    """Waiting for the backoff after a failed attempt to end."""

class BlockedReason(IntEnum):
    """The reason why a message is not being delivered."""
    UNSPECIFIED = 0
    """Nothing: the message will be delivered soon."""
    EMPTY = 1
    """The queue is empty."""
    GONE = 2
    """The message is not in the queue: it was acked, deleted or expired, or never existed."""
    PAUSED = 3
    """The queue is paused."""
    NO_CONSUMER = 4
    """The queue has no consumers."""
    BUSY = 5
    """All eligible consumers have reached their in-flight limit, or their limit of one message that is
    suspected of crashing consumers."""
    LEASED = 6
    """The message is leased to a consumer."""
    SCHEDULED = 7
    """The message is waiting for its own delay, the queue's `delay` or a snooze to end."""
    RETRYING = 19
    """The message is waiting for the backoff after a failed attempt to end."""
    ORDER = 8
    """The queue is ordered, and another message of the queue or key must be settled first."""
    DEAD = 9
    """The message is waiting to be moved to the dead-letter queue."""
    LIMIT = 10
    """The queue's namespace has used up its memory for leases, or the server's disk cannot keep up."""
    RATE_LIMIT = 11
    """The queue's `rate_limit` allows no delivery yet."""
    KEY_LIMIT = 12
    """The message's fairness key has reached `max_in_flight_per_key`."""
    CIRCUIT_OPEN = 13
    """The queue's circuit is open or half-open."""
    DEAD_LETTERED = 14
    """The message has moved to the dead-letter queue, or the queue is empty because its messages have just
    done so."""
    FULL = 15
    """The queue is full and rejects publishes."""
    PRIORITY = 16
    """Messages of a higher priority go first."""
    UNROUTABLE = 17
    """No binding of the topic matches."""
    FAILING = 18
    """Messages are delivered, but their handlers keep failing."""
    LOOK_AHEAD = 20
    """A BY_KEY queue has used up its memory for blocked messages and failing keys, and looks no further."""
    WORKER_THROTTLED = 21
    """The only consumers with free credit are throttled, because they keep failing or have let a lease
    expire."""
    CRASHING = 22
    """Consumers have just disconnected while they held messages, and none is left."""
    DROPPED = 23
    """The queue is empty because its messages have just expired, or were dropped or discarded."""

class MissedPolicy(IntEnum):
    """The policy for a schedule's missed times."""
    UNSPECIFIED = 0
    """Selects the default, FIRE_ONCE."""
    FIRE_ONCE = 1
    """Publishes one message for all missed times, as soon as that is possible."""
    SKIP = 2
    """Publishes nothing for them."""

class Permission(IntEnum):
    """A set of operations that a token allows."""
    UNSPECIFIED = 0
    """Invalid."""
    PUBLISH = 1
    """Allows Publish."""
    CONSUME = 2
    """Allows Subscribe, Receive, Ack, Nack and Extend."""
    MANAGE = 3
    """Includes PUBLISH and CONSUME, and allows managing and inspecting queues and topics."""
    ADMIN = 4
    """Allows everything on every queue (`queue_pattern` must be empty or `*`): tokens, backups and cluster
    changes."""

class GetServerRequest(_Request[GetServerResponse]):
    def __init__(self) -> None: ...

class GetServerResponse(_Message):
    version: str
    """The server version, such as `0.1.0`."""
    limits: ServerLimits
    """The server's request limits."""
    token_name: str
    """The name of the caller's token."""
    grants: RepeatedCompositeFieldContainer[Grant]
    """The caller's permissions."""
    def __init__(
        self,
        *,
        version: str = ...,
        limits: ServerLimits | None = ...,
        token_name: str = ...,
        grants: Iterable[Grant] = ...,
    ) -> None: ...

class ServerLimits(_Message):
    """The server's limits on requests."""
    message_bytes: int
    """The maximum size of a message body, in bytes."""
    request_bytes: int
    """The maximum size of a request, in bytes."""
    batch_items: int
    """The maximum number of messages in a Publish, or of receipts in an Ack, Nack or Extend."""
    in_flight_messages: int
    """The maximum value of `SubscribeRequest.max_in_flight`."""
    in_flight_bytes: int
    """The maximum value of `SubscribeRequest.max_in_flight_bytes`."""
    def __init__(
        self,
        *,
        message_bytes: int = ...,
        request_bytes: int = ...,
        batch_items: int = ...,
        in_flight_messages: int = ...,
        in_flight_bytes: int = ...,
    ) -> None: ...

class CreateQueueRequest(_Request[CreateQueueResponse]):
    name: str
    """The queue name; see `Queue.name`."""
    settings: QueueSettings
    """The settings. Unset fields take their defaults."""
    validate_only: bool
    """Dry run: returns the response or error that the call would produce now, and changes nothing."""
    labels: ScalarMap[str, str]
    """See `Queue.labels`. An existing queue must have these labels, and may have others."""
    def __init__(
        self,
        *,
        name: str = ...,
        settings: QueueSettings | None = ...,
        validate_only: bool = ...,
        labels: Mapping[str, str] = ...,
    ) -> None: ...

class CreateQueueResponse(_Message):
    queue: Queue
    """The new or existing queue."""
    def __init__(
        self,
        *,
        queue: Queue | None = ...,
    ) -> None: ...

class GetQueueRequest(_Request[GetQueueResponse]):
    name: str
    """The queue name."""
    def __init__(
        self,
        *,
        name: str = ...,
    ) -> None: ...

class GetQueueResponse(_Message):
    queue: Queue
    """The queue."""
    def __init__(
        self,
        *,
        queue: Queue | None = ...,
    ) -> None: ...

class ListQueuesRequest(_Request[ListQueuesResponse]):
    page_size: int
    """The maximum number of results: at most 1,000. 0 means 100. A page ends early at 1 MiB of labels."""
    page_token: str
    """`next_page_token` from the previous response; empty for the first page."""
    prefix: str
    """Lists only queues whose name starts with this prefix. Empty matches all."""
    def __init__(
        self,
        *,
        page_size: int = ...,
        page_token: str = ...,
        prefix: str = ...,
    ) -> None: ...

class ListQueuesResponse(_Message):
    queues: RepeatedCompositeFieldContainer[Queue]
    """One page of queues, ordered by name."""
    next_page_token: str
    """The `page_token` for the next page; empty on the last page."""
    def __init__(
        self,
        *,
        queues: Iterable[Queue] = ...,
        next_page_token: str = ...,
    ) -> None: ...

class UpdateQueueRequest(_Request[UpdateQueueResponse]):
    name: str
    """The queue name."""
    settings: QueueSettings
    """The new values of the fields in `update_mask`."""
    update_mask: FieldMask
    """The fields of `settings` to change, such as `paused`. May be empty only if labels change."""
    validate_only: bool
    """Dry run: returns the response or error that the call would produce now, and changes nothing."""
    labels: ScalarMap[str, str]
    """The labels to add or replace; see `Queue.labels`. Other labels stay as they are."""
    remove_labels: RepeatedScalarFieldContainer[str]
    """The keys of the labels to remove. Unknown keys are ignored, and `labels` takes precedence."""
    expected_labels: ScalarMap[str, str]
    """Makes the update conditional: it fails with ABORTED (LABEL_CHANGED) unless these labels have these
    values. An empty value also matches a missing label."""
    def __init__(
        self,
        *,
        name: str = ...,
        settings: QueueSettings | None = ...,
        update_mask: FieldMask | None = ...,
        validate_only: bool = ...,
        labels: Mapping[str, str] = ...,
        remove_labels: Iterable[str] = ...,
        expected_labels: Mapping[str, str] = ...,
    ) -> None: ...

class UpdateQueueResponse(_Message):
    queue: Queue
    """The queue after the update."""
    def __init__(
        self,
        *,
        queue: Queue | None = ...,
    ) -> None: ...

class DeleteQueueRequest(_Request[DeleteQueueResponse]):
    name: str
    """The queue name."""
    def __init__(
        self,
        *,
        name: str = ...,
    ) -> None: ...

class DeleteQueueResponse(_Message):
    def __init__(self) -> None: ...

class PurgeQueueRequest(_Request[PurgeQueueResponse]):
    name: str
    """The queue name."""
    def __init__(
        self,
        *,
        name: str = ...,
    ) -> None: ...

class PurgeQueueResponse(_Message):
    purged: int
    """The number of messages deleted."""
    def __init__(
        self,
        *,
        purged: int = ...,
    ) -> None: ...

class PeekMessagesRequest(_Request[PeekMessagesResponse]):
    queue: str
    """The queue name."""
    state: int
    """Matches only messages in this state. Default: every state."""
    page_size: int
    """The maximum number of messages: at most 1,000. 0 means 10. A page stays below 4 MiB unless a single
    message is larger."""
    page_token: str
    """`next_page_token` from the previous response; empty for the first page."""
    attributes: ScalarMap[str, str]
    """Matches only messages that have all of these attributes: at most 16 entries and 4 KiB in total. With
    this filter, a page can be empty without being the last."""
    def __init__(
        self,
        *,
        queue: str = ...,
        state: int = ...,
        page_size: int = ...,
        page_token: str = ...,
        attributes: Mapping[str, str] = ...,
    ) -> None: ...

class PeekMessagesResponse(_Message):
    messages: RepeatedCompositeFieldContainer[PeekedMessage]
    """One page of messages, ordered by sequence number."""
    next_page_token: str
    """The `page_token` for the next page; empty on the last page."""
    def __init__(
        self,
        *,
        messages: Iterable[PeekedMessage] = ...,
        next_page_token: str = ...,
    ) -> None: ...

class PeekedMessage(_Message):
    """A stored message and its delivery state."""
    sequence: int
    """The sequence number of the message in its queue."""
    state: int
    """The current state."""
    attempt: int
    """The number of attempts counted so far. For a dead letter that has not been delivered from this queue,
    the number of attempts in the queue that it came from."""
    published_at: Timestamp
    """When the server first accepted the message. Dead-lettering and redrive do not change it."""
    message: Message
    """The message as published."""
    last_failure: Failure
    """The message's most recent failed attempt. Unset if there was none."""
    dead_letter: DeadLetter
    """Set if the message is a dead letter from another queue."""
    ready_at: Timestamp
    """When the message's own delay, retry backoff or snooze ends. Unset if it has none."""
    def __init__(
        self,
        *,
        sequence: int = ...,
        state: int = ...,
        attempt: int = ...,
        published_at: Timestamp | None = ...,
        message: Message | None = ...,
        last_failure: Failure | None = ...,
        dead_letter: DeadLetter | None = ...,
        ready_at: Timestamp | None = ...,
    ) -> None: ...

class DeadLetter(_Message):
    """Where a dead letter came from, and why."""
    source_queue: str
    """The queue in which the message died."""
    source_sequence: int
    """Its sequence number there."""
    reason: str
    """The `reason` of the last nack, or `max_attempts`, `nack` or `time_to_live`."""
    attempts: int
    """The number of attempts that it used there."""
    def __init__(
        self,
        *,
        source_queue: str = ...,
        source_sequence: int = ...,
        reason: str = ...,
        attempts: int = ...,
    ) -> None: ...

class Failure(_Message):
    """A failed attempt to process a message."""
    error: str
    """The `reason` of the nack, or the server's description of how the lease ended."""
    consumer_name: str
    """The `consumer_name` from the consumer's request."""
    peer: str
    """The consumer's network address."""
    failed_at: Timestamp
    """When the attempt failed."""
    def __init__(
        self,
        *,
        error: str = ...,
        consumer_name: str = ...,
        peer: str = ...,
        failed_at: Timestamp | None = ...,
    ) -> None: ...

class ListLeasesRequest(_Request[ListLeasesResponse]):
    queue: str
    """The queue name."""
    page_size: int
    """The maximum number of results: at most 1,000. 0 means 100."""
    page_token: str
    """`next_page_token` from the previous response; empty for the first page."""
    def __init__(
        self,
        *,
        queue: str = ...,
        page_size: int = ...,
        page_token: str = ...,
    ) -> None: ...

class ListLeasesResponse(_Message):
    leases: RepeatedCompositeFieldContainer[Lease]
    """One page of leases, ordered by sequence number."""
    next_page_token: str
    """The `page_token` for the next page; empty on the last page."""
    def __init__(
        self,
        *,
        leases: Iterable[Lease] = ...,
        next_page_token: str = ...,
    ) -> None: ...

class Lease(_Message):
    """A consumer's lease on one message."""
    sequence: int
    """The sequence number of the message in its queue."""
    attempt: int
    """The attempt number, starting at 1."""
    consumer_name: str
    """The `consumer_name` from the consumer's request."""
    peer: str
    """The consumer's network address."""
    transport: str
    """The consumer's transport: `h3`, `h2`, `h2c`, `web` or `sqs`; `node` if a follower forwards its
    calls."""
    leased_at: Timestamp
    """When the lease started."""
    expires_at: Timestamp
    """When the lease expires unless it is extended."""
    via_receive: bool
    """True if the lease was acquired with Receive, and so is not tied to a stream."""
    def __init__(
        self,
        *,
        sequence: int = ...,
        attempt: int = ...,
        consumer_name: str = ...,
        peer: str = ...,
        transport: str = ...,
        leased_at: Timestamp | None = ...,
        expires_at: Timestamp | None = ...,
        via_receive: bool = ...,
    ) -> None: ...

class ListConsumersRequest(_Request[ListConsumersResponse]):
    queue: str
    """The queue name. Empty means all queues that the caller may manage."""
    page_size: int
    """The maximum number of results: at most 1,000. 0 means 100."""
    page_token: str
    """`next_page_token` from the previous response; empty for the first page."""
    def __init__(
        self,
        *,
        queue: str = ...,
        page_size: int = ...,
        page_token: str = ...,
    ) -> None: ...

class ListConsumersResponse(_Message):
    consumers: RepeatedCompositeFieldContainer[Consumer]
    """One page of consumers."""
    next_page_token: str
    """The `page_token` for the next page; empty on the last page."""
    def __init__(
        self,
        *,
        consumers: Iterable[Consumer] = ...,
        next_page_token: str = ...,
    ) -> None: ...

class Consumer(_Message):
    """A Subscribe stream, or a Receive call that is waiting."""
    queue: str
    """The queue name."""
    consumer_name: str
    """The `consumer_name` from the consumer's request."""
    peer: str
    """The consumer's network address."""
    transport: str
    """The consumer's transport: `h3`, `h2`, `h2c`, `web` or `sqs`; `node` if a follower forwards its
    calls."""
    connected_at: Timestamp
    """When the stream or call started."""
    via_receive: bool
    """True for a Receive call."""
    max_in_flight: int
    """The number of messages that the consumer has asked to hold at once."""
    leased: int
    """The number of messages that it holds."""
    leased_bytes: int
    """Their total size, in bytes."""
    sequences: RepeatedScalarFieldContainer[int]
    """The sequence numbers of the first of them: at most 10."""
    throttled: bool
    """True while its worker gets only a few messages, because it keeps failing or has let a lease expire."""
    def __init__(
        self,
        *,
        queue: str = ...,
        consumer_name: str = ...,
        peer: str = ...,
        transport: str = ...,
        connected_at: Timestamp | None = ...,
        via_receive: bool = ...,
        max_in_flight: int = ...,
        leased: int = ...,
        leased_bytes: int = ...,
        sequences: Iterable[int] = ...,
        throttled: bool = ...,
    ) -> None: ...

class FailureFilter(_Message):
    """Selects failed messages. A message must match every field that is set."""
    group_id: str
    """Matches only the messages of this `FailureGroup.id`."""
    search: str
    """Matches only messages whose error, body or fairness key contains this text, ignoring the case of ASCII
    letters. At most 256 bytes."""
    def __init__(
        self,
        *,
        group_id: str = ...,
        search: str = ...,
    ) -> None: ...

class ListFailuresRequest(_Request[ListFailuresResponse]):
    queue: str
    """The queue name."""
    filter: FailureFilter
    """Default: all failed messages."""
    page_token: str
    """`next_page_token` from the previous response; empty for the first call."""
    def __init__(
        self,
        *,
        queue: str = ...,
        filter: FailureFilter | None = ...,
        page_token: str = ...,
    ) -> None: ...

class ListFailuresResponse(_Message):
    groups: RepeatedCompositeFieldContainer[FailureGroup]
    """The groups in the part that this call has scanned, largest first: at most 100. A group can recur on
    later pages; add up its counts by `id`."""
    next_page_token: str
    """The `page_token` that continues the scan; empty once everything has been scanned."""
    dead_letter_queue: str
    """The queue's dead-letter queue. Empty if it has none yet, or the caller may not manage it."""
    def __init__(
        self,
        *,
        groups: Iterable[FailureGroup] = ...,
        next_page_token: str = ...,
        dead_letter_queue: str = ...,
    ) -> None: ...

class FailureGroup(_Message):
    """The failed messages whose errors have the same summary."""
    id: str
    """Identifies the group in a `FailureFilter`. It depends only on `summary`."""
    summary: str
    """The first line of the error, with `*` for the words that tend to vary, such as numbers and
    addresses."""
    retrying: int
    """The number of messages that wait for a retry."""
    dead: int
    """The number of dead letters."""
    examples: RepeatedCompositeFieldContainer[FailedMessage]
    """The messages that failed last, latest first: up to 3, or up to 50 if the filter has a `group_id`."""
    def __init__(
        self,
        *,
        id: str = ...,
        summary: str = ...,
        retrying: int = ...,
        dead: int = ...,
        examples: Iterable[FailedMessage] = ...,
    ) -> None: ...

class FailedMessage(_Message):
    """A message that waits for a retry, or is a dead letter."""
    queue: str
    """The queue that holds the message now, which can be the dead-letter queue."""
    sequence: int
    """Its sequence number there."""
    dead: bool
    """True for a dead letter."""
    attempts: int
    """The number of attempts that it has used."""
    failure: Failure
    """The last failure, with the whole error text. For a message that expired, `error` is `time_to_live`."""
    retry_at: Timestamp
    """When the backoff ends. Unset if it has ended, and for a dead letter."""
    body_prefix: bytes
    """The first 256 bytes of the body."""
    def __init__(
        self,
        *,
        queue: str = ...,
        sequence: int = ...,
        dead: bool = ...,
        attempts: int = ...,
        failure: Failure | None = ...,
        retry_at: Timestamp | None = ...,
        body_prefix: bytes = ...,
    ) -> None: ...

class RetryFailuresRequest(_Request[RetryFailuresResponse]):
    queue: str
    """The queue name."""
    filter: FailureFilter
    """Default: all failed messages."""
    page_token: str
    """`next_page_token` from the previous response; empty for the first call."""
    def __init__(
        self,
        *,
        queue: str = ...,
        filter: FailureFilter | None = ...,
        page_token: str = ...,
    ) -> None: ...

class RetryFailuresResponse(_Message):
    promoted: int
    """The number of messages whose backoff this call has ended."""
    redriven: int
    """The number of dead letters that this call has moved back."""
    next_page_token: str
    """The `page_token` that continues the scan; empty once everything has been scanned."""
    def __init__(
        self,
        *,
        promoted: int = ...,
        redriven: int = ...,
        next_page_token: str = ...,
    ) -> None: ...

class DeleteFailuresRequest(_Request[DeleteFailuresResponse]):
    queue: str
    """The queue name."""
    filter: FailureFilter
    """Required, with at least one field set."""
    page_token: str
    """`next_page_token` from the previous response; empty for the first call."""
    def __init__(
        self,
        *,
        queue: str = ...,
        filter: FailureFilter | None = ...,
        page_token: str = ...,
    ) -> None: ...

class DeleteFailuresResponse(_Message):
    deleted: int
    """The number of messages that this call has deleted."""
    next_page_token: str
    """The `page_token` that continues the scan; empty once everything has been scanned."""
    def __init__(
        self,
        *,
        deleted: int = ...,
        next_page_token: str = ...,
    ) -> None: ...

class ExplainDeliveryRequest(_Request[ExplainDeliveryResponse]):
    queue: str
    """The queue name. Set this or `topic`."""
    sequence: int
    """The sequence number of the message. 0 explains the queue as a whole."""
    topic: str
    """Explains where this topic would route a message with `routing_key` and `attributes`."""
    routing_key: str
    """The routing key of that message."""
    attributes: ScalarMap[str, str]
    """The attributes of that message: at most 16 entries and 4 KiB in total."""
    def __init__(
        self,
        *,
        queue: str = ...,
        sequence: int = ...,
        topic: str = ...,
        routing_key: str = ...,
        attributes: Mapping[str, str] = ...,
    ) -> None: ...

class ExplainDeliveryResponse(_Message):
    blocked_reason: int
    """The reason why delivery is blocked."""
    explanation: str
    """A human-readable description with the relevant names, counts and times, the last failure of a waiting
    message, and what has gone wrong in the queue in the last minutes. A new leader does not know the
    latter."""
    advice: str
    """A suggested remedy; empty if no action is needed."""
    def __init__(
        self,
        *,
        blocked_reason: int = ...,
        explanation: str = ...,
        advice: str = ...,
    ) -> None: ...

class MessageFilter(_Message):
    """Selects messages. A message must match every field that is set."""
    state: int
    """Matches only messages in this state. Default: every state."""
    attributes: ScalarMap[str, str]
    """Matches only messages that have all of these attributes: at most 16 entries and 4 KiB in total."""
    def __init__(
        self,
        *,
        state: int = ...,
        attributes: Mapping[str, str] = ...,
    ) -> None: ...

class DeleteMessagesRequest(_Request[DeleteMessagesResponse]):
    queue: str
    """The queue name."""
    sequences: RepeatedScalarFieldContainer[int]
    """The sequence numbers of the messages: at most `ServerLimits.batch_items`. Set this or `filter`."""
    filter: MessageFilter
    """Selects the messages instead of `sequences`. Each call scans a part of the queue. Use PurgeQueue to
    delete everything."""
    page_token: str
    """With a filter, `next_page_token` from the previous response; empty for the first call."""
    def __init__(
        self,
        *,
        queue: str = ...,
        sequences: Iterable[int] = ...,
        filter: MessageFilter | None = ...,
        page_token: str = ...,
    ) -> None: ...

class DeleteMessagesResponse(_Message):
    deleted: int
    """The number of messages that this call deleted."""
    next_page_token: str
    """The `page_token` that continues the scan; empty once the whole queue has been scanned."""
    missing: RepeatedScalarFieldContainer[int]
    """Those of `sequences` that were not in the queue, in ascending order."""
    def __init__(
        self,
        *,
        deleted: int = ...,
        next_page_token: str = ...,
        missing: Iterable[int] = ...,
    ) -> None: ...

class PromoteMessagesRequest(_Request[PromoteMessagesResponse]):
    queue: str
    """The queue name."""
    sequences: RepeatedScalarFieldContainer[int]
    """The sequence numbers of the messages: at most `ServerLimits.batch_items`. Set this or `filter`."""
    filter: MessageFilter
    """Selects the messages instead of `sequences`. Each call scans a part of the queue. Its `state` must be
    SCHEDULED, RETRYING or unset."""
    page_token: str
    """With a filter, `next_page_token` from the previous response; empty for the first call."""
    def __init__(
        self,
        *,
        queue: str = ...,
        sequences: Iterable[int] = ...,
        filter: MessageFilter | None = ...,
        page_token: str = ...,
    ) -> None: ...

class PromoteMessagesResponse(_Message):
    promoted: int
    """The number of messages that this call made ready."""
    next_page_token: str
    """The `page_token` that continues the scan; empty once the whole queue has been scanned."""
    missing: RepeatedScalarFieldContainer[int]
    """Those of `sequences` that were not in the queue, in ascending order."""
    def __init__(
        self,
        *,
        promoted: int = ...,
        next_page_token: str = ...,
        missing: Iterable[int] = ...,
    ) -> None: ...

class RedriveMessagesRequest(_StreamRequest[RedriveMessagesResponse]):
    queue: str
    """The queue to move messages out of. If it holds no dead letters, its dead-letter queue is meant instead,
    unless `source_queue` names another queue or only `target_queue` is set. A queue counts as holding dead
    letters if it is a dead-letter queue, or if its first messages include one."""
    max_messages: int
    """The maximum number of messages to move. 0 means no limit."""
    source_queue: str
    """Moves only messages that were dead-lettered from this queue. Empty matches all."""
    target_queue: str
    """The destination queue. Empty means each message's source queue."""
    sequences: RepeatedScalarFieldContainer[int]
    """Moves only the messages with these sequence numbers in the dead-letter queue: at most
    `ServerLimits.batch_items`. Empty matches all."""
    def __init__(
        self,
        *,
        queue: str = ...,
        max_messages: int = ...,
        source_queue: str = ...,
        target_queue: str = ...,
        sequences: Iterable[int] = ...,
    ) -> None: ...

class RedriveMessagesResponse(_Message):
    moved: int
    """The number of messages moved so far."""
    remaining: int
    """An upper bound on the number of messages still to be moved."""
    dead_letter_queue: str
    """The queue that the messages are moved out of. Empty if `queue` has no dead-letter queue yet."""
    skipped: int
    """The number of selected messages that stayed so far, because they were leased, scheduled, retrying or
    blocked, or had no source queue to return to."""
    def __init__(
        self,
        *,
        moved: int = ...,
        remaining: int = ...,
        dead_letter_queue: str = ...,
        skipped: int = ...,
    ) -> None: ...

class Topic(_Message):
    """A topic, which copies published messages to the queues that are bound to it."""
    name: str
    """The topic name, in the same format as a queue name."""
    bindings: RepeatedCompositeFieldContainer[Binding]
    """The topic's bindings."""
    created_at: Timestamp
    """When the topic was created."""
    def __init__(
        self,
        *,
        name: str = ...,
        bindings: Iterable[Binding] = ...,
        created_at: Timestamp | None = ...,
    ) -> None: ...

class Binding(_Message):
    """Selects the messages of a topic that one queue receives."""
    queue: str
    """The queue name."""
    pattern: str
    """Matched against `routing_key`: dot-separated words, where `*` matches one word and `#` matches zero or
    more. At most 255 bytes. Empty matches all."""
    attributes: ScalarMap[str, str]
    """Matches only messages that have all of these attributes: at most 16 entries and 4 KiB in total."""
    def __init__(
        self,
        *,
        queue: str = ...,
        pattern: str = ...,
        attributes: Mapping[str, str] = ...,
    ) -> None: ...

class CreateTopicRequest(_Request[CreateTopicResponse]):
    name: str
    """The topic name, in the same format as a queue name."""
    def __init__(
        self,
        *,
        name: str = ...,
    ) -> None: ...

class CreateTopicResponse(_Message):
    topic: Topic
    """The new or existing topic."""
    def __init__(
        self,
        *,
        topic: Topic | None = ...,
    ) -> None: ...

class ListTopicsRequest(_Request[ListTopicsResponse]):
    page_size: int
    """The maximum number of results: at most 1,000. 0 means 100."""
    page_token: str
    """`next_page_token` from the previous response; empty for the first page."""
    def __init__(
        self,
        *,
        page_size: int = ...,
        page_token: str = ...,
    ) -> None: ...

class ListTopicsResponse(_Message):
    topics: RepeatedCompositeFieldContainer[Topic]
    """One page of topics, ordered by name."""
    next_page_token: str
    """The `page_token` for the next page; empty on the last page."""
    def __init__(
        self,
        *,
        topics: Iterable[Topic] = ...,
        next_page_token: str = ...,
    ) -> None: ...

class DeleteTopicRequest(_Request[DeleteTopicResponse]):
    name: str
    """The topic name."""
    def __init__(
        self,
        *,
        name: str = ...,
    ) -> None: ...

class DeleteTopicResponse(_Message):
    def __init__(self) -> None: ...

class CreateBindingRequest(_Request[CreateBindingResponse]):
    topic: str
    """The topic name."""
    binding: Binding
    """The binding to add."""
    def __init__(
        self,
        *,
        topic: str = ...,
        binding: Binding | None = ...,
    ) -> None: ...

class CreateBindingResponse(_Message):
    def __init__(self) -> None: ...

class DeleteBindingRequest(_Request[DeleteBindingResponse]):
    topic: str
    """The topic name."""
    binding: Binding
    """The binding to delete, exactly as it was created."""
    def __init__(
        self,
        *,
        topic: str = ...,
        binding: Binding | None = ...,
    ) -> None: ...

class DeleteBindingResponse(_Message):
    def __init__(self) -> None: ...

class ScheduleSpec(_Message):
    """The configuration of a schedule."""
    cron: str
    """Five fields: minute, hour, day of month, month and day of week (0 or 7 is Sunday). A sixth field in
    front gives the second. Aliases such as `@daily` work too. If both kinds of day are restricted, the day of
    week must start with `+`, and both must match. At most 256 bytes. Required."""
    time_zone: str
    """An IANA time zone, such as `Europe/Berlin`. Default: `UTC`. If the hour field matches every hour, the
    schedule follows the clock through a change to or from summer time. Otherwise a time that the change skips
    fires at the moment of the change, and a time that it repeats fires only the first time."""
    queue: str
    """The queue to publish to. It must exist, and be in the namespace of the schedule. Required."""
    message: Message
    """The message to publish: at most 16 KiB, without a `deduplication_id`. The server adds the attributes
    `bbq-schedule` (the name) and `bbq-scheduled-at` (the time, in RFC 3339). Default: an empty message."""
    missed: int
    """The policy for missed times. Default: FIRE_ONCE."""
    missed_after: Duration
    """A time is missed if its message could not be published for this long, because the server was down or
    the queue did not accept it. Until then, each time fires, however late. 1 s to 30 days. Default: 10 s."""
    paused: bool
    """If true, the schedule does not fire, and its times do not count as missed."""
    def __init__(
        self,
        *,
        cron: str = ...,
        time_zone: str = ...,
        queue: str = ...,
        message: Message | None = ...,
        missed: int = ...,
        missed_after: Duration | None = ...,
        paused: bool = ...,
    ) -> None: ...

class Schedule(_Message):
    """A schedule, which publishes a message at the times of a cron expression. Each time fires at most
    once."""
    name: str
    """The schedule name, in the same format as a queue name."""
    spec: ScheduleSpec
    """The configuration, with defaults filled in."""
    created_at: Timestamp
    """When the schedule was created."""
    next_runs: RepeatedCompositeFieldContainer[Timestamp]
    """The next three times. The first can be in the past while there is a `problem`. Empty while the schedule
    is paused."""
    next_runs_local: RepeatedScalarFieldContainer[str]
    """The same times on the clock of the schedule's time zone, in RFC 3339."""
    last_fired_at: Timestamp
    """When the schedule last published its message. Unset if it never has."""
    fired: int
    """The number of messages that it has published."""
    skipped: int
    """The number of missed times for which it has published nothing. At most 100 are counted for one
    outage."""
    last_skipped_at: Timestamp
    """When it last skipped a time. Unset if it never has."""
    problem: str
    """Why the schedule cannot publish, and what to do about it. Empty if nothing is wrong."""
    def __init__(
        self,
        *,
        name: str = ...,
        spec: ScheduleSpec | None = ...,
        created_at: Timestamp | None = ...,
        next_runs: Iterable[Timestamp] = ...,
        next_runs_local: Iterable[str] = ...,
        last_fired_at: Timestamp | None = ...,
        fired: int = ...,
        skipped: int = ...,
        last_skipped_at: Timestamp | None = ...,
        problem: str = ...,
    ) -> None: ...

class CreateScheduleRequest(_Request[CreateScheduleResponse]):
    name: str
    """The schedule name; see `Schedule.name`."""
    spec: ScheduleSpec
    """The configuration. Required."""
    validate_only: bool
    """Dry run: returns the response or error that the call would produce now, and changes nothing."""
    def __init__(
        self,
        *,
        name: str = ...,
        spec: ScheduleSpec | None = ...,
        validate_only: bool = ...,
    ) -> None: ...

class CreateScheduleResponse(_Message):
    schedule: Schedule
    """The new or existing schedule."""
    def __init__(
        self,
        *,
        schedule: Schedule | None = ...,
    ) -> None: ...

class GetScheduleRequest(_Request[GetScheduleResponse]):
    name: str
    """The schedule name."""
    def __init__(
        self,
        *,
        name: str = ...,
    ) -> None: ...

class GetScheduleResponse(_Message):
    schedule: Schedule
    """The schedule."""
    def __init__(
        self,
        *,
        schedule: Schedule | None = ...,
    ) -> None: ...

class ListSchedulesRequest(_Request[ListSchedulesResponse]):
    page_size: int
    """The maximum number of results: at most 1,000. 0 means 100. A page stays below 4 MiB."""
    page_token: str
    """`next_page_token` from the previous response; empty for the first page."""
    queue: str
    """Lists only the schedules of this queue. Empty matches all."""
    def __init__(
        self,
        *,
        page_size: int = ...,
        page_token: str = ...,
        queue: str = ...,
    ) -> None: ...

class ListSchedulesResponse(_Message):
    schedules: RepeatedCompositeFieldContainer[Schedule]
    """One page of schedules, ordered by name."""
    next_page_token: str
    """The `page_token` for the next page; empty on the last page."""
    def __init__(
        self,
        *,
        schedules: Iterable[Schedule] = ...,
        next_page_token: str = ...,
    ) -> None: ...

class UpdateScheduleRequest(_Request[UpdateScheduleResponse]):
    name: str
    """The schedule name."""
    spec: ScheduleSpec
    """The new values of the fields in `update_mask`."""
    update_mask: FieldMask
    """The fields of `spec` to change, such as `paused`. Must not be empty."""
    validate_only: bool
    """Dry run: returns the response or error that the call would produce now, and changes nothing."""
    def __init__(
        self,
        *,
        name: str = ...,
        spec: ScheduleSpec | None = ...,
        update_mask: FieldMask | None = ...,
        validate_only: bool = ...,
    ) -> None: ...

class UpdateScheduleResponse(_Message):
    schedule: Schedule
    """The schedule after the update."""
    def __init__(
        self,
        *,
        schedule: Schedule | None = ...,
    ) -> None: ...

class DeleteScheduleRequest(_Request[DeleteScheduleResponse]):
    name: str
    """The schedule name."""
    def __init__(
        self,
        *,
        name: str = ...,
    ) -> None: ...

class DeleteScheduleResponse(_Message):
    def __init__(self) -> None: ...

class GetStatsHistoryRequest(_Request[GetStatsHistoryResponse]):
    queue: str
    """The queue name. Empty means the sum of all queues that the caller may access."""
    def __init__(
        self,
        *,
        queue: str = ...,
    ) -> None: ...

class GetStatsHistoryResponse(_Message):
    intervals: RepeatedCompositeFieldContainer[StatsInterval]
    """Consecutive intervals, oldest first: at most 360. The last is still in progress. The leader keeps the
    history in memory, so it begins again after a restart or a change of leader."""
    interval: Duration
    """The length of an interval: 10 s."""
    incomplete: bool
    """True if some activity is missing, because more queues were active than the server keeps a history
    for."""
    def __init__(
        self,
        *,
        intervals: Iterable[StatsInterval] = ...,
        interval: Duration | None = ...,
        incomplete: bool = ...,
    ) -> None: ...

class StatsInterval(_Message):
    """The activity during one interval."""
    start: Timestamp
    """When the interval started."""
    published: int
    """The number of messages published."""
    acked: int
    """The number of messages acked."""
    failed: int
    """The number of failed attempts: nacks, expired leases, timeouts and crashes."""
    depth: int
    """The number of messages in any state at the end of the interval."""
    def __init__(
        self,
        *,
        start: Timestamp | None = ...,
        published: int = ...,
        acked: int = ...,
        failed: int = ...,
        depth: int = ...,
    ) -> None: ...

class WatchStatsRequest(_StreamRequest[WatchStatsResponse]):
    queue: str
    """The queue name. Empty means all queues that the caller may access."""
    interval: Duration
    """The time between reports: 100 ms to 1 h. Default: 1 s. The first report is sent immediately."""
    prefix: str
    """Reports only queues whose name starts with this prefix. Cannot be combined with `queue`."""
    def __init__(
        self,
        *,
        queue: str = ...,
        interval: Duration | None = ...,
        prefix: str = ...,
    ) -> None: ...

class WatchStatsResponse(_Message):
    at: Timestamp
    """When the statistics were sampled."""
    queues: RepeatedCompositeFieldContainer[QueueReport]
    """One report per queue, ordered by name: at most 1,000."""
    truncated: bool
    """True if more than 1,000 queues matched."""
    def __init__(
        self,
        *,
        at: Timestamp | None = ...,
        queues: Iterable[QueueReport] = ...,
        truncated: bool = ...,
    ) -> None: ...

class QueueReport(_Message):
    """A queue's statistics, and its rates since the previous report. Rates are 0 in the first report."""
    queue: str
    """The queue name."""
    stats: QueueStats
    """The current statistics. When several queues are watched, `oldest_published_at` can be unset until it
    has been read from disk."""
    published_per_second: float
    """Messages published per second."""
    delivered_per_second: float
    """Messages delivered per second, including redeliveries."""
    acked_per_second: float
    """Messages acked per second."""
    redelivered_per_second: float
    """Messages redelivered per second."""
    def __init__(
        self,
        *,
        queue: str = ...,
        stats: QueueStats | None = ...,
        published_per_second: float = ...,
        delivered_per_second: float = ...,
        acked_per_second: float = ...,
        redelivered_per_second: float = ...,
    ) -> None: ...

class Grant(_Message):
    """A permission on a set of queues and topics."""
    permission: int
    """The permission. Required."""
    queue_pattern: str
    """A name, or a prefix followed by `*`. Empty matches all."""
    def __init__(
        self,
        *,
        permission: int = ...,
        queue_pattern: str = ...,
    ) -> None: ...

class Token(_Message):
    """A token, without its secret."""
    id: str
    """The unique ID. It is not secret."""
    name: str
    """The name given at creation. Tokens with the same name share limits, sessions and idempotency IDs."""
    grants: RepeatedCompositeFieldContainer[Grant]
    """The token's permissions."""
    created_at: Timestamp
    """When the token was created."""
    expires_at: Timestamp
    """When the token expires; unset if it never does."""
    certificate_name: str
    """The client certificate identity that the token applies to; empty for a token with a secret."""
    last_used_at: Timestamp
    """When a call last used the token; unset if none has. After a crash, this can be up to an hour out of
    date."""
    sqs: SqsAccess
    """Set if the token is an access key for the SQS endpoint."""
    def __init__(
        self,
        *,
        id: str = ...,
        name: str = ...,
        grants: Iterable[Grant] = ...,
        created_at: Timestamp | None = ...,
        expires_at: Timestamp | None = ...,
        certificate_name: str = ...,
        last_used_at: Timestamp | None = ...,
        sqs: SqsAccess | None = ...,
    ) -> None: ...

class SqsAccess(_Message):
    """Makes a token an access key, which signs requests to the SQS endpoint and works nowhere else."""
    namespace: str
    """The namespace whose queues the key uses: its queue `jobs` is `NAMESPACE/jobs`, also in grants. Empty
    means the default namespace."""
    def __init__(
        self,
        *,
        namespace: str = ...,
    ) -> None: ...

class CreateTokenRequest(_Request[CreateTokenResponse]):
    name: str
    """The token name: 1 to 128 bytes."""
    grants: RepeatedCompositeFieldContainer[Grant]
    """The token's permissions: 1 to 100 grants."""
    time_to_live: Duration
    """The token's lifetime. Unset means the longest that `auth.token_ttl_max_ms` allows, which is unlimited
    by default."""
    certificate_name: str
    """If set, the token has no secret and applies to clients whose certificate has this SPIFFE ID or DNS
    name. `*` can replace the end of the ID's path, or the first label of the DNS name."""
    sqs: SqsAccess
    """If set, the token is an access key for the SQS endpoint. Cannot be combined with `certificate_name` or
    the ADMIN permission."""
    def __init__(
        self,
        *,
        name: str = ...,
        grants: Iterable[Grant] = ...,
        time_to_live: Duration | None = ...,
        certificate_name: str = ...,
        sqs: SqsAccess | None = ...,
    ) -> None: ...

class CreateTokenResponse(_Message):
    token: Token
    """The new token."""
    secret: str
    """The value for the `authorization: Bearer <secret>` header. The server stores only its hash. For an SQS
    key, the secret access key."""
    access_key_id: str
    """For an SQS key, the access key ID. The server stores only its hash, so it cannot show it again."""
    def __init__(
        self,
        *,
        token: Token | None = ...,
        secret: str = ...,
        access_key_id: str = ...,
    ) -> None: ...

class ListTokensRequest(_Request[ListTokensResponse]):
    page_size: int
    """The maximum number of results: at most 1,000. 0 means 100."""
    page_token: str
    """`next_page_token` from the previous response; empty for the first page."""
    def __init__(
        self,
        *,
        page_size: int = ...,
        page_token: str = ...,
    ) -> None: ...

class ListTokensResponse(_Message):
    tokens: RepeatedCompositeFieldContainer[Token]
    """One page of tokens, ordered by ID."""
    next_page_token: str
    """The `page_token` for the next page; empty on the last page."""
    def __init__(
        self,
        *,
        tokens: Iterable[Token] = ...,
        next_page_token: str = ...,
    ) -> None: ...

class RotateTokenRequest(_Request[RotateTokenResponse]):
    id: str
    """The ID of the token to replace."""
    overlap: Duration
    """The maximum time for which the old token remains valid. Default: 1 h."""
    def __init__(
        self,
        *,
        id: str = ...,
        overlap: Duration | None = ...,
    ) -> None: ...

class RotateTokenResponse(_Message):
    token: Token
    """The new token."""
    secret: str
    """The new token's secret. The server stores only its hash."""
    access_key_id: str
    """For an SQS key, the new access key ID."""
    def __init__(
        self,
        *,
        token: Token | None = ...,
        secret: str = ...,
        access_key_id: str = ...,
    ) -> None: ...

class RevokeTokenRequest(_Request[RevokeTokenResponse]):
    id: str
    """The token ID."""
    def __init__(
        self,
        *,
        id: str = ...,
    ) -> None: ...

class RevokeTokenResponse(_Message):
    def __init__(self) -> None: ...

class CreateWebLoginRequest(_Request[CreateWebLoginResponse]):
    def __init__(self) -> None: ...

class CreateWebLoginResponse(_Message):
    url: str
    """The address of the page, such as `http://127.0.0.1:6791`. To log in, open `<url>/#code=<code>`."""
    code: str
    """The login code. It works once, within a minute, and only on this node. Empty if the caller has only a
    client certificate, which cannot log in to the page."""
    needs_tunnel: bool
    """If true, `url` is a loopback address of another machine than the caller's. Forward its port before you
    open it, because any local program could be listening there."""
    token_name: str
    """The name of the caller's token. The session has that token's grants, and ends when it does."""
    def __init__(
        self,
        *,
        url: str = ...,
        code: str = ...,
        needs_tunnel: bool = ...,
        token_name: str = ...,
    ) -> None: ...

class BackupRequest(_StreamRequest[BackupResponse]):
    def __init__(self) -> None: ...

class BackupResponse(_Message):
    data: bytes
    """The next chunk of the backup file."""
    total_bytes: int
    """The current estimate of the file size, in bytes."""
    def __init__(
        self,
        *,
        data: bytes = ...,
        total_bytes: int = ...,
    ) -> None: ...

class NodeRole(IntEnum):
    """The Raft role of a node."""
    UNSPECIFIED = 0
    """Never sent."""
    LEADER = 1
    """The voter that handles all calls."""
    FOLLOWER = 2
    """A voter that replicates the leader's journal."""
    LEARNER = 3
    """A node that replicates the leader's journal but does not vote."""

class GetClusterRequest(_Request[GetClusterResponse]):
    def __init__(self) -> None: ...

class GetClusterResponse(_Message):
    nodes: RepeatedCompositeFieldContainer[ClusterNode]
    """All nodes, ordered by ID. Empty for a standalone server."""
    commit_index: int
    """The Raft commit index: the last journal entry stored on a majority."""
    disk_stalled: bool
    """True if the disk of the leader, or of the standalone server, has stopped completing writes."""
    ca_rotation_in_progress: bool
    """True between the two steps of RotateCa."""
    def __init__(
        self,
        *,
        nodes: Iterable[ClusterNode] = ...,
        commit_index: int = ...,
        disk_stalled: bool = ...,
        ca_rotation_in_progress: bool = ...,
    ) -> None: ...

class ClusterNode(_Message):
    """A member of the cluster."""
    id: int
    """The node ID. IDs are never reused."""
    address: str
    """The `host:port` at which clients and other nodes reach the node."""
    role: int
    """The node's current role."""
    reachable: bool
    """True if the leader has received a message from the node within the last second."""
    match_index: int
    """The index of the last journal entry that the node is known to have stored."""
    disk_free_bytes: int
    """The free disk space that the node last reported, in bytes. 0 if unknown."""
    disk_low: bool
    """True if the node's disk is nearly full."""
    disk_stalled: bool
    """True if the node last reported that its disk has stopped completing writes."""
    catching_up: bool
    """True if the node lacks entries that were committed more than about a second ago."""
    version: str
    """The version of the node's binary, such as `1.2.3`. Empty if the leader has not heard from the node."""
    def __init__(
        self,
        *,
        id: int = ...,
        address: str = ...,
        role: int = ...,
        reachable: bool = ...,
        match_index: int = ...,
        disk_free_bytes: int = ...,
        disk_low: bool = ...,
        disk_stalled: bool = ...,
        catching_up: bool = ...,
        version: str = ...,
    ) -> None: ...

class InviteNodeRequest(_Request[InviteNodeResponse]):
    def __init__(self) -> None: ...

class InviteNodeResponse(_Message):
    join_token: str
    """The argument for `bbq serve --join`. It lets one node join and read all data, so keep it secret."""
    expires_at: Timestamp
    """When the join token expires: one hour after its creation."""
    node: int
    """The ID that is reserved for the new node."""
    def __init__(
        self,
        *,
        join_token: str = ...,
        expires_at: Timestamp | None = ...,
        node: int = ...,
    ) -> None: ...

class TransferLeaderRequest(_Request[TransferLeaderResponse]):
    node: int
    """The ID of the new leader. 0 lets the current leader choose."""
    def __init__(
        self,
        *,
        node: int = ...,
    ) -> None: ...

class TransferLeaderResponse(_Message):
    def __init__(self) -> None: ...

class RemoveNodeRequest(_Request[RemoveNodeResponse]):
    node: int
    """The ID of the node to remove."""
    def __init__(
        self,
        *,
        node: int = ...,
    ) -> None: ...

class RemoveNodeResponse(_Message):
    def __init__(self) -> None: ...

class RotateCaRequest(_Request[RotateCaResponse]):
    finish: bool
    """False begins a rotation, and true finishes it."""
    def __init__(
        self,
        *,
        finish: bool = ...,
    ) -> None: ...

class RotateCaResponse(_Message):
    ca: str
    """The new root certificate, which clients must trust, in PEM format."""
    def __init__(
        self,
        *,
        ca: str = ...,
    ) -> None: ...

class PublishRequest(_Request[PublishResponse]):
    queue: str
    """The queue name."""
    topic: str
    """The topic name. Each bound queue receives a copy of the messages that match its binding. One request
    may create at most 20,000 copies (`broker.routed_messages`)."""
    routing_key: str
    """Dot-separated words that binding patterns are matched against: at most 255 bytes. For topics only."""
    messages: RepeatedCompositeFieldContainer[Message]
    """1 to 10,000 messages (`limits.batch_items`). The whole request must fit in
    `ServerLimits.request_bytes`."""
    producer_id: str
    """Makes the publish idempotent: a random ID of at most 64 bytes that the producer generates at startup. A
    request with the same `producer_id` and `request_sequence` as an earlier one stores nothing and returns
    the original result. The server remembers a producer for 10 minutes after its last request. Empty disables
    this."""
    request_sequence: int
    """The producer's sequence number for this request, starting at 1. A retry uses the same number. Required
    with `producer_id`, otherwise 0. Reusing a number for different content fails with SEQUENCE_REUSED."""
    first_unconfirmed_sequence: int
    """The lowest `request_sequence` that the producer is still waiting for or may retry. The server discards
    the results of earlier requests, and rejects their retries with SEQUENCE_TOO_OLD. Must be at most
    `request_sequence`, and less than 10,000 below it. 0 means 1."""
    def __init__(
        self,
        *,
        queue: str = ...,
        topic: str = ...,
        routing_key: str = ...,
        messages: Iterable[Message] = ...,
        producer_id: str = ...,
        request_sequence: int = ...,
        first_unconfirmed_sequence: int = ...,
    ) -> None: ...

class PublishResponse(_Message):
    results: RepeatedCompositeFieldContainer[PublishResult]
    """One result per message, in request order."""
    def __init__(
        self,
        *,
        results: Iterable[PublishResult] = ...,
    ) -> None: ...

class PublishResult(_Message):
    """The result of publishing one message."""
    sequence: int
    """The sequence number of the message in its queue; 0 for a publish to a topic."""
    duplicate: bool
    """True if the message was not stored because its deduplication ID was already known. `sequence` is then
    that of the original."""
    routed: RepeatedCompositeFieldContainer[RoutedMessage]
    """For a publish to a topic, the queues that received the message. Empty if no binding matched."""
    def __init__(
        self,
        *,
        sequence: int = ...,
        duplicate: bool = ...,
        routed: Iterable[RoutedMessage] = ...,
    ) -> None: ...

class RoutedMessage(_Message):
    """A queue that received a message published to a topic."""
    queue: str
    """The queue name."""
    sequence: int
    """The sequence number of the message in its queue."""
    def __init__(
        self,
        *,
        queue: str = ...,
        sequence: int = ...,
    ) -> None: ...

class SubscribeRequest(_StreamRequest[SubscribeResponse]):
    queue: str
    """The queue name."""
    max_in_flight: int
    """The maximum number of unsettled messages on this stream: at most 10,000 (`limits.in_flight_messages`).
    0 means 100."""
    max_in_flight_bytes: int
    """The maximum size of the unsettled messages on this stream, in bytes: at most 256 MiB. 0 means 16 MiB. A
    single message is always allowed, whatever its size."""
    lease_duration: Duration
    """The duration of each lease: 1 s to 12 h. Unset means the queue's `lease_duration`."""
    consumer_name: str
    """A label that ListLeases shows: at most 128 bytes. Optional."""
    concurrency: int
    """The number of messages that the consumer processes in parallel. In a FIFO or BY_KEY queue, the consumer
    receives the next message of the queue or key only after it has settled the previous one. In a queue with
    a `processing_timeout` or a `rate_limit`, it holds at most this many messages, so that each starts when it
    is delivered. 0 means that the consumer itself processes ordered messages sequentially."""
    session: str
    """A random ID of at most 64 bytes that the consumer generates at startup. The session owns the leases,
    and a new stream with the same session takes them over. Until then they last: -
    `broker.session_reconnect_ms` (3 s), if the stream was cancelled or its connection closed; -
    `broker.session_grace_ms` (15 s), if the server ended the stream, restarted or changed its leader; - until
    they expire, if the connection fell silent. Empty means no session."""
    receipts: RepeatedScalarFieldContainer[str]
    """Requires `session`. The receipts from earlier streams that the consumer still holds: at most 10,000. It
    keeps these leases, even expired ones, unless their messages were leased again. The session's other
    messages are requeued immediately, without counting an attempt."""
    closing: bool
    """Requires `session`. The consumer is shutting down: it keeps the messages in `receipts` and receives no
    new ones. With no `receipts`, this ends the session: all of its messages are ready at once, no attempt is
    counted, and the stream ends with OK."""
    max_prefetch: int
    """How many messages the server may send beyond `max_in_flight` while the consumer settles quickly. It
    sends enough to cover the round trip and about 15 ms of work, and only when no other consumer has room
    within its `max_in_flight`. The consumer should nack a message as `unstarted` once it has waited 50 ms for
    a handler, which also resets the prefetch. The sum is cut to `limits.in_flight_messages`. 0 means none."""
    def __init__(
        self,
        *,
        queue: str = ...,
        max_in_flight: int = ...,
        max_in_flight_bytes: int = ...,
        lease_duration: Duration | None = ...,
        consumer_name: str = ...,
        concurrency: int = ...,
        session: str = ...,
        receipts: Iterable[str] = ...,
        closing: bool = ...,
        max_prefetch: int = ...,
    ) -> None: ...

class SubscribeResponse(_Message):
    """An empty response is a heartbeat. It is sent after `limits.stream_heartbeat_ms` without traffic, so
    that proxies keep the stream open."""
    deliveries: RepeatedCompositeFieldContainer[Delivery]
    """New deliveries. Their encoded size is below 4 MiB unless a single message is larger."""
    lost: RepeatedCompositeFieldContainer[ReceiptFailure]
    """Unsettled deliveries whose lease the consumer has lost. It should stop processing them."""
    def __init__(
        self,
        *,
        deliveries: Iterable[Delivery] = ...,
        lost: Iterable[ReceiptFailure] = ...,
    ) -> None: ...

class ReceiveRequest(_Request[ReceiveResponse]):
    queue: str
    """The queue name."""
    max_messages: int
    """The maximum number of messages to return: at most 1,000. 0 means 1."""
    wait: Duration
    """How long to wait for the first message: at most 60 s. Unset, zero or negative returns immediately."""
    lease_duration: Duration
    """The duration of each lease: 1 s to 12 h. Unset means the queue's `lease_duration`."""
    consumer_name: str
    """A label that ListLeases shows: at most 128 bytes. Optional."""
    def __init__(
        self,
        *,
        queue: str = ...,
        max_messages: int = ...,
        wait: Duration | None = ...,
        lease_duration: Duration | None = ...,
        consumer_name: str = ...,
    ) -> None: ...

class ReceiveResponse(_Message):
    deliveries: RepeatedCompositeFieldContainer[Delivery]
    """Empty if no message arrived in time. The encoded size is below 4 MiB unless a single message is
    larger."""
    def __init__(
        self,
        *,
        deliveries: Iterable[Delivery] = ...,
    ) -> None: ...

class AckRequest(_Request[AckResponse]):
    queue: str
    """The queue name."""
    receipts: RepeatedScalarFieldContainer[str]
    """1 to 10,000 receipts (`limits.batch_items`)."""
    def __init__(
        self,
        *,
        queue: str = ...,
        receipts: Iterable[str] = ...,
    ) -> None: ...

class AckResponse(_Message):
    failures: RepeatedCompositeFieldContainer[ReceiptFailure]
    """The receipts that had no effect. All others succeeded."""
    def __init__(
        self,
        *,
        failures: Iterable[ReceiptFailure] = ...,
    ) -> None: ...

class NackRequest(_Request[NackResponse]):
    queue: str
    """The queue name."""
    receipts: RepeatedScalarFieldContainer[str]
    """1 to 10,000 receipts (`limits.batch_items`)."""
    delay: Duration
    """The delay before the next delivery, clamped to the range from 0 to 30 days. Unset means the queue's
    `retry_backoff`. Must not be positive with `dead_letter` or `unstarted`."""
    dead_letter: bool
    """If true, the messages are dead-lettered instead of retried. At most one of `dead_letter`, `unstarted`
    and `snooze` may be set."""
    reason: str
    """Why the attempt failed; cut to 1 KiB, or shorter while memory or disk space is low. It is shown as the
    message's last failure, and stored with a dead letter. Ignored with `unstarted` and `snooze`."""
    unstarted: bool
    """If true, the consumer has not started to process the messages: they are ready immediately and the
    attempt is not counted."""
    snooze: bool
    """If true, the messages did not fail but cannot be processed yet: they come back after `delay` (1 s if
    unset), and the attempt is not counted."""
    def __init__(
        self,
        *,
        queue: str = ...,
        receipts: Iterable[str] = ...,
        delay: Duration | None = ...,
        dead_letter: bool = ...,
        reason: str = ...,
        unstarted: bool = ...,
        snooze: bool = ...,
    ) -> None: ...

class NackResponse(_Message):
    failures: RepeatedCompositeFieldContainer[ReceiptFailure]
    """The receipts that had no effect. All others succeeded."""
    def __init__(
        self,
        *,
        failures: Iterable[ReceiptFailure] = ...,
    ) -> None: ...

class ExtendRequest(_Request[ExtendResponse]):
    queue: str
    """The queue name."""
    receipts: RepeatedScalarFieldContainer[str]
    """1 to 10,000 receipts (`limits.batch_items`)."""
    lease_duration: Duration
    """The new duration of each lease, measured from now, clamped to the range from 1 s to 12 h. Unset means
    the queue's `lease_duration`. A lease never outlasts the queue's `processing_timeout`."""
    def __init__(
        self,
        *,
        queue: str = ...,
        receipts: Iterable[str] = ...,
        lease_duration: Duration | None = ...,
    ) -> None: ...

class ExtendResponse(_Message):
    failures: RepeatedCompositeFieldContainer[ReceiptFailure]
    """The receipts that had no effect. All others succeeded."""
    def __init__(
        self,
        *,
        failures: Iterable[ReceiptFailure] = ...,
    ) -> None: ...

class TransactRequest(_Request[TransactResponse]):
    acks: RepeatedCompositeFieldContainer[AckRequest]
    """The messages to ack. One stale receipt aborts the transaction, even if its message has already been
    acked."""
    publishes: RepeatedCompositeFieldContainer[PublishRequest]
    """The messages to publish, without a `producer_id`. Messages and receipts total at most 10,000
    (`limits.batch_items`)."""
    transaction_id: str
    """Makes the transaction idempotent: at most 256 bytes; empty disables this. The same request with the
    same ID returns the original result for an hour, or less if the caller uses very many IDs. A different
    request fails with TRANSACTION_ID_REUSED. IDs are scoped to the token name, so they survive token
    rotation. With an ID, the messages may go to at most 1,000 queues; each switch of queue between
    consecutive messages counts, and so does each duplicate."""
    def __init__(
        self,
        *,
        acks: Iterable[AckRequest] = ...,
        publishes: Iterable[PublishRequest] = ...,
        transaction_id: str = ...,
    ) -> None: ...

class TransactResponse(_Message):
    publishes: RepeatedCompositeFieldContainer[PublishResponse]
    """One response per publish, in request order."""
    def __init__(
        self,
        *,
        publishes: Iterable[PublishResponse] = ...,
    ) -> None: ...
