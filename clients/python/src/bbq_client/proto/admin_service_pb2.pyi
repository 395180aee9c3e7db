import datetime

from bbq_client.proto import message_pb2 as _message_pb2
from bbq_client.proto import queue_pb2 as _queue_pb2
from google.protobuf import duration_pb2 as _duration_pb2
from google.protobuf import field_mask_pb2 as _field_mask_pb2
from google.protobuf import timestamp_pb2 as _timestamp_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class MessageState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    MESSAGE_STATE_UNSPECIFIED: _ClassVar[MessageState]
    MESSAGE_STATE_READY: _ClassVar[MessageState]
    MESSAGE_STATE_SCHEDULED: _ClassVar[MessageState]
    MESSAGE_STATE_LEASED: _ClassVar[MessageState]
    MESSAGE_STATE_BLOCKED: _ClassVar[MessageState]
    MESSAGE_STATE_DEAD: _ClassVar[MessageState]
    MESSAGE_STATE_RETRYING: _ClassVar[MessageState]

class SkipReason(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    SKIP_REASON_UNSPECIFIED: _ClassVar[SkipReason]
    SKIP_REASON_LEASED: _ClassVar[SkipReason]
    SKIP_REASON_NOT_DELAYED: _ClassVar[SkipReason]
    SKIP_REASON_ID_CONFLICT: _ClassVar[SkipReason]
    SKIP_REASON_NO_SOURCE: _ClassVar[SkipReason]
    SKIP_REASON_SOURCE_DELETED: _ClassVar[SkipReason]
    SKIP_REASON_DISK_DAMAGE: _ClassVar[SkipReason]
    SKIP_REASON_WOULD_EXPIRE: _ClassVar[SkipReason]
    SKIP_REASON_QUEUE_DELAY: _ClassVar[SkipReason]

class MissedPolicy(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    MISSED_POLICY_UNSPECIFIED: _ClassVar[MissedPolicy]
    MISSED_POLICY_FIRE_ONCE: _ClassVar[MissedPolicy]
    MISSED_POLICY_SKIP: _ClassVar[MissedPolicy]

class Permission(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    PERMISSION_UNSPECIFIED: _ClassVar[Permission]
    PERMISSION_PUBLISH: _ClassVar[Permission]
    PERMISSION_CONSUME: _ClassVar[Permission]
    PERMISSION_MANAGE: _ClassVar[Permission]
    PERMISSION_ADMIN: _ClassVar[Permission]
    PERMISSION_READ: _ClassVar[Permission]

class BlockedReason(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    BLOCKED_REASON_UNSPECIFIED: _ClassVar[BlockedReason]
    BLOCKED_REASON_NONE: _ClassVar[BlockedReason]
    BLOCKED_REASON_EMPTY: _ClassVar[BlockedReason]
    BLOCKED_REASON_GONE: _ClassVar[BlockedReason]
    BLOCKED_REASON_PAUSED: _ClassVar[BlockedReason]
    BLOCKED_REASON_NO_CONSUMER: _ClassVar[BlockedReason]
    BLOCKED_REASON_BUSY: _ClassVar[BlockedReason]
    BLOCKED_REASON_LEASED: _ClassVar[BlockedReason]
    BLOCKED_REASON_SCHEDULED: _ClassVar[BlockedReason]
    BLOCKED_REASON_RETRYING: _ClassVar[BlockedReason]
    BLOCKED_REASON_ORDER: _ClassVar[BlockedReason]
    BLOCKED_REASON_DEAD_LETTER_PENDING: _ClassVar[BlockedReason]
    BLOCKED_REASON_LIMIT: _ClassVar[BlockedReason]
    BLOCKED_REASON_RATE_LIMIT: _ClassVar[BlockedReason]
    BLOCKED_REASON_KEY_LIMIT: _ClassVar[BlockedReason]
    BLOCKED_REASON_CIRCUIT_OPEN: _ClassVar[BlockedReason]
    BLOCKED_REASON_DEAD_LETTERED: _ClassVar[BlockedReason]
    BLOCKED_REASON_FULL: _ClassVar[BlockedReason]
    BLOCKED_REASON_PRIORITY: _ClassVar[BlockedReason]
    BLOCKED_REASON_UNROUTABLE: _ClassVar[BlockedReason]
    BLOCKED_REASON_FAILING: _ClassVar[BlockedReason]
    BLOCKED_REASON_LOOK_AHEAD: _ClassVar[BlockedReason]
    BLOCKED_REASON_WORKER_THROTTLED: _ClassVar[BlockedReason]
    BLOCKED_REASON_CRASHING: _ClassVar[BlockedReason]
    BLOCKED_REASON_DROPPED: _ClassVar[BlockedReason]
    BLOCKED_REASON_QUEUE_IN_FLIGHT_LIMIT: _ClassVar[BlockedReason]
    BLOCKED_REASON_HELD: _ClassVar[BlockedReason]
    BLOCKED_REASON_UNHANDLED: _ClassVar[BlockedReason]
MESSAGE_STATE_UNSPECIFIED: MessageState
MESSAGE_STATE_READY: MessageState
MESSAGE_STATE_SCHEDULED: MessageState
MESSAGE_STATE_LEASED: MessageState
MESSAGE_STATE_BLOCKED: MessageState
MESSAGE_STATE_DEAD: MessageState
MESSAGE_STATE_RETRYING: MessageState
SKIP_REASON_UNSPECIFIED: SkipReason
SKIP_REASON_LEASED: SkipReason
SKIP_REASON_NOT_DELAYED: SkipReason
SKIP_REASON_ID_CONFLICT: SkipReason
SKIP_REASON_NO_SOURCE: SkipReason
SKIP_REASON_SOURCE_DELETED: SkipReason
SKIP_REASON_DISK_DAMAGE: SkipReason
SKIP_REASON_WOULD_EXPIRE: SkipReason
SKIP_REASON_QUEUE_DELAY: SkipReason
MISSED_POLICY_UNSPECIFIED: MissedPolicy
MISSED_POLICY_FIRE_ONCE: MissedPolicy
MISSED_POLICY_SKIP: MissedPolicy
PERMISSION_UNSPECIFIED: Permission
PERMISSION_PUBLISH: Permission
PERMISSION_CONSUME: Permission
PERMISSION_MANAGE: Permission
PERMISSION_ADMIN: Permission
PERMISSION_READ: Permission
BLOCKED_REASON_UNSPECIFIED: BlockedReason
BLOCKED_REASON_NONE: BlockedReason
BLOCKED_REASON_EMPTY: BlockedReason
BLOCKED_REASON_GONE: BlockedReason
BLOCKED_REASON_PAUSED: BlockedReason
BLOCKED_REASON_NO_CONSUMER: BlockedReason
BLOCKED_REASON_BUSY: BlockedReason
BLOCKED_REASON_LEASED: BlockedReason
BLOCKED_REASON_SCHEDULED: BlockedReason
BLOCKED_REASON_RETRYING: BlockedReason
BLOCKED_REASON_ORDER: BlockedReason
BLOCKED_REASON_DEAD_LETTER_PENDING: BlockedReason
BLOCKED_REASON_LIMIT: BlockedReason
BLOCKED_REASON_RATE_LIMIT: BlockedReason
BLOCKED_REASON_KEY_LIMIT: BlockedReason
BLOCKED_REASON_CIRCUIT_OPEN: BlockedReason
BLOCKED_REASON_DEAD_LETTERED: BlockedReason
BLOCKED_REASON_FULL: BlockedReason
BLOCKED_REASON_PRIORITY: BlockedReason
BLOCKED_REASON_UNROUTABLE: BlockedReason
BLOCKED_REASON_FAILING: BlockedReason
BLOCKED_REASON_LOOK_AHEAD: BlockedReason
BLOCKED_REASON_WORKER_THROTTLED: BlockedReason
BLOCKED_REASON_CRASHING: BlockedReason
BLOCKED_REASON_DROPPED: BlockedReason
BLOCKED_REASON_QUEUE_IN_FLIGHT_LIMIT: BlockedReason
BLOCKED_REASON_HELD: BlockedReason
BLOCKED_REASON_UNHANDLED: BlockedReason

class GetServerRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class GetServerResponse(_message.Message):
    __slots__ = ("version", "limits", "token_name", "grants", "permissions")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    LIMITS_FIELD_NUMBER: _ClassVar[int]
    TOKEN_NAME_FIELD_NUMBER: _ClassVar[int]
    GRANTS_FIELD_NUMBER: _ClassVar[int]
    PERMISSIONS_FIELD_NUMBER: _ClassVar[int]
    version: str
    limits: ServerLimits
    token_name: str
    grants: _containers.RepeatedCompositeFieldContainer[Grant]
    permissions: _containers.RepeatedScalarFieldContainer[Permission]
    def __init__(self, version: _Optional[str] = ..., limits: _Optional[_Union[ServerLimits, _Mapping]] = ..., token_name: _Optional[str] = ..., grants: _Optional[_Iterable[_Union[Grant, _Mapping]]] = ..., permissions: _Optional[_Iterable[_Union[Permission, str]]] = ...) -> None: ...

class ServerLimits(_message.Message):
    __slots__ = ("message_bytes", "request_bytes", "batch_items", "in_flight_messages", "in_flight_bytes")
    MESSAGE_BYTES_FIELD_NUMBER: _ClassVar[int]
    REQUEST_BYTES_FIELD_NUMBER: _ClassVar[int]
    BATCH_ITEMS_FIELD_NUMBER: _ClassVar[int]
    IN_FLIGHT_MESSAGES_FIELD_NUMBER: _ClassVar[int]
    IN_FLIGHT_BYTES_FIELD_NUMBER: _ClassVar[int]
    message_bytes: int
    request_bytes: int
    batch_items: int
    in_flight_messages: int
    in_flight_bytes: int
    def __init__(self, message_bytes: _Optional[int] = ..., request_bytes: _Optional[int] = ..., batch_items: _Optional[int] = ..., in_flight_messages: _Optional[int] = ..., in_flight_bytes: _Optional[int] = ...) -> None: ...

class CreateQueueRequest(_message.Message):
    __slots__ = ("name", "settings", "validate_only", "labels")
    class LabelsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    NAME_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    VALIDATE_ONLY_FIELD_NUMBER: _ClassVar[int]
    LABELS_FIELD_NUMBER: _ClassVar[int]
    name: str
    settings: _queue_pb2.QueueSettings
    validate_only: bool
    labels: _containers.ScalarMap[str, str]
    def __init__(self, name: _Optional[str] = ..., settings: _Optional[_Union[_queue_pb2.QueueSettings, _Mapping]] = ..., validate_only: _Optional[bool] = ..., labels: _Optional[_Mapping[str, str]] = ...) -> None: ...

class CreateQueueResponse(_message.Message):
    __slots__ = ("queue",)
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    queue: _queue_pb2.Queue
    def __init__(self, queue: _Optional[_Union[_queue_pb2.Queue, _Mapping]] = ...) -> None: ...

class GetQueueRequest(_message.Message):
    __slots__ = ("name",)
    NAME_FIELD_NUMBER: _ClassVar[int]
    name: str
    def __init__(self, name: _Optional[str] = ...) -> None: ...

class GetQueueResponse(_message.Message):
    __slots__ = ("queue", "permissions")
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    PERMISSIONS_FIELD_NUMBER: _ClassVar[int]
    queue: _queue_pb2.Queue
    permissions: _containers.RepeatedScalarFieldContainer[Permission]
    def __init__(self, queue: _Optional[_Union[_queue_pb2.Queue, _Mapping]] = ..., permissions: _Optional[_Iterable[_Union[Permission, str]]] = ...) -> None: ...

class ListQueuesRequest(_message.Message):
    __slots__ = ("page_size", "page_token", "prefix")
    PAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    page_size: int
    page_token: str
    prefix: str
    def __init__(self, page_size: _Optional[int] = ..., page_token: _Optional[str] = ..., prefix: _Optional[str] = ...) -> None: ...

class ListQueuesResponse(_message.Message):
    __slots__ = ("queues", "next_page_token")
    QUEUES_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    queues: _containers.RepeatedCompositeFieldContainer[_queue_pb2.Queue]
    next_page_token: str
    def __init__(self, queues: _Optional[_Iterable[_Union[_queue_pb2.Queue, _Mapping]]] = ..., next_page_token: _Optional[str] = ...) -> None: ...

class UpdateQueueRequest(_message.Message):
    __slots__ = ("name", "settings", "update_mask", "validate_only", "labels", "remove_labels", "expected_labels", "allow_missing")
    class LabelsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    class ExpectedLabelsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    NAME_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    UPDATE_MASK_FIELD_NUMBER: _ClassVar[int]
    VALIDATE_ONLY_FIELD_NUMBER: _ClassVar[int]
    LABELS_FIELD_NUMBER: _ClassVar[int]
    REMOVE_LABELS_FIELD_NUMBER: _ClassVar[int]
    EXPECTED_LABELS_FIELD_NUMBER: _ClassVar[int]
    ALLOW_MISSING_FIELD_NUMBER: _ClassVar[int]
    name: str
    settings: _queue_pb2.QueueSettings
    update_mask: _field_mask_pb2.FieldMask
    validate_only: bool
    labels: _containers.ScalarMap[str, str]
    remove_labels: _containers.RepeatedScalarFieldContainer[str]
    expected_labels: _containers.ScalarMap[str, str]
    allow_missing: bool
    def __init__(self, name: _Optional[str] = ..., settings: _Optional[_Union[_queue_pb2.QueueSettings, _Mapping]] = ..., update_mask: _Optional[_Union[_field_mask_pb2.FieldMask, _Mapping]] = ..., validate_only: _Optional[bool] = ..., labels: _Optional[_Mapping[str, str]] = ..., remove_labels: _Optional[_Iterable[str]] = ..., expected_labels: _Optional[_Mapping[str, str]] = ..., allow_missing: _Optional[bool] = ...) -> None: ...

class UpdateQueueResponse(_message.Message):
    __slots__ = ("queue", "side_effects")
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    SIDE_EFFECTS_FIELD_NUMBER: _ClassVar[int]
    queue: _queue_pb2.Queue
    side_effects: SideEffects
    def __init__(self, queue: _Optional[_Union[_queue_pb2.Queue, _Mapping]] = ..., side_effects: _Optional[_Union[SideEffects, _Mapping]] = ...) -> None: ...

class SideEffects(_message.Message):
    __slots__ = ("messages", "excess_messages", "outcomes", "more_messages", "more_outcomes")
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    EXCESS_MESSAGES_FIELD_NUMBER: _ClassVar[int]
    OUTCOMES_FIELD_NUMBER: _ClassVar[int]
    MORE_MESSAGES_FIELD_NUMBER: _ClassVar[int]
    MORE_OUTCOMES_FIELD_NUMBER: _ClassVar[int]
    messages: int
    excess_messages: int
    outcomes: int
    more_messages: bool
    more_outcomes: bool
    def __init__(self, messages: _Optional[int] = ..., excess_messages: _Optional[int] = ..., outcomes: _Optional[int] = ..., more_messages: _Optional[bool] = ..., more_outcomes: _Optional[bool] = ...) -> None: ...

class DeleteQueueRequest(_message.Message):
    __slots__ = ("name",)
    NAME_FIELD_NUMBER: _ClassVar[int]
    name: str
    def __init__(self, name: _Optional[str] = ...) -> None: ...

class DeleteQueueResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class PurgeQueueRequest(_message.Message):
    __slots__ = ("name",)
    NAME_FIELD_NUMBER: _ClassVar[int]
    name: str
    def __init__(self, name: _Optional[str] = ...) -> None: ...

class PurgeQueueResponse(_message.Message):
    __slots__ = ("purged",)
    PURGED_FIELD_NUMBER: _ClassVar[int]
    purged: int
    def __init__(self, purged: _Optional[int] = ...) -> None: ...

class MessageSelector(_message.Message):
    __slots__ = ("sequences", "state", "attributes", "kind", "group_id", "search", "source_queue", "failed", "fairness_key", "ordering_key", "id", "source_sequences", "dead_letter")
    class AttributesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    SEQUENCES_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    ATTRIBUTES_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    GROUP_ID_FIELD_NUMBER: _ClassVar[int]
    SEARCH_FIELD_NUMBER: _ClassVar[int]
    SOURCE_QUEUE_FIELD_NUMBER: _ClassVar[int]
    FAILED_FIELD_NUMBER: _ClassVar[int]
    FAIRNESS_KEY_FIELD_NUMBER: _ClassVar[int]
    ORDERING_KEY_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    SOURCE_SEQUENCES_FIELD_NUMBER: _ClassVar[int]
    DEAD_LETTER_FIELD_NUMBER: _ClassVar[int]
    sequences: _containers.RepeatedScalarFieldContainer[int]
    state: MessageState
    attributes: _containers.ScalarMap[str, str]
    kind: str
    group_id: str
    search: str
    source_queue: str
    failed: bool
    fairness_key: str
    ordering_key: str
    id: str
    source_sequences: _containers.RepeatedScalarFieldContainer[int]
    dead_letter: bool
    def __init__(self, sequences: _Optional[_Iterable[int]] = ..., state: _Optional[_Union[MessageState, str]] = ..., attributes: _Optional[_Mapping[str, str]] = ..., kind: _Optional[str] = ..., group_id: _Optional[str] = ..., search: _Optional[str] = ..., source_queue: _Optional[str] = ..., failed: _Optional[bool] = ..., fairness_key: _Optional[str] = ..., ordering_key: _Optional[str] = ..., id: _Optional[str] = ..., source_sequences: _Optional[_Iterable[int]] = ..., dead_letter: _Optional[bool] = ...) -> None: ...

class PeekMessagesRequest(_message.Message):
    __slots__ = ("queue", "selector", "page_size", "page_token")
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    SELECTOR_FIELD_NUMBER: _ClassVar[int]
    PAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    queue: str
    selector: MessageSelector
    page_size: int
    page_token: str
    def __init__(self, queue: _Optional[str] = ..., selector: _Optional[_Union[MessageSelector, _Mapping]] = ..., page_size: _Optional[int] = ..., page_token: _Optional[str] = ...) -> None: ...

class PeekMessagesResponse(_message.Message):
    __slots__ = ("messages", "next_page_token", "queue")
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    messages: _containers.RepeatedCompositeFieldContainer[PeekedMessage]
    next_page_token: str
    queue: str
    def __init__(self, messages: _Optional[_Iterable[_Union[PeekedMessage, _Mapping]]] = ..., next_page_token: _Optional[str] = ..., queue: _Optional[str] = ...) -> None: ...

class CountMessagesRequest(_message.Message):
    __slots__ = ("queue", "selector", "page_token")
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    SELECTOR_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    queue: str
    selector: MessageSelector
    page_token: str
    def __init__(self, queue: _Optional[str] = ..., selector: _Optional[_Union[MessageSelector, _Mapping]] = ..., page_token: _Optional[str] = ...) -> None: ...

class CountMessagesResponse(_message.Message):
    __slots__ = ("count", "next_page_token", "start_page_token", "dead_letters_by_source")
    class DeadLettersBySourceEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    COUNT_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    START_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    DEAD_LETTERS_BY_SOURCE_FIELD_NUMBER: _ClassVar[int]
    count: int
    next_page_token: str
    start_page_token: str
    dead_letters_by_source: _containers.ScalarMap[str, int]
    def __init__(self, count: _Optional[int] = ..., next_page_token: _Optional[str] = ..., start_page_token: _Optional[str] = ..., dead_letters_by_source: _Optional[_Mapping[str, int]] = ...) -> None: ...

class PeekedMessage(_message.Message):
    __slots__ = ("sequence", "state", "attempts", "published_at", "message", "last_failure", "dead_letter", "ready_at", "earlier_errors")
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    ATTEMPTS_FIELD_NUMBER: _ClassVar[int]
    PUBLISHED_AT_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    LAST_FAILURE_FIELD_NUMBER: _ClassVar[int]
    DEAD_LETTER_FIELD_NUMBER: _ClassVar[int]
    READY_AT_FIELD_NUMBER: _ClassVar[int]
    EARLIER_ERRORS_FIELD_NUMBER: _ClassVar[int]
    sequence: int
    state: MessageState
    attempts: int
    published_at: _timestamp_pb2.Timestamp
    message: _message_pb2.Message
    last_failure: Failure
    dead_letter: DeadLetter
    ready_at: _timestamp_pb2.Timestamp
    earlier_errors: _containers.RepeatedCompositeFieldContainer[_message_pb2.EarlierError]
    def __init__(self, sequence: _Optional[int] = ..., state: _Optional[_Union[MessageState, str]] = ..., attempts: _Optional[int] = ..., published_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., message: _Optional[_Union[_message_pb2.Message, _Mapping]] = ..., last_failure: _Optional[_Union[Failure, _Mapping]] = ..., dead_letter: _Optional[_Union[DeadLetter, _Mapping]] = ..., ready_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., earlier_errors: _Optional[_Iterable[_Union[_message_pb2.EarlierError, _Mapping]]] = ...) -> None: ...

class DeadLetter(_message.Message):
    __slots__ = ("source_queue", "source_sequence", "reason", "attempts")
    SOURCE_QUEUE_FIELD_NUMBER: _ClassVar[int]
    SOURCE_SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    ATTEMPTS_FIELD_NUMBER: _ClassVar[int]
    source_queue: str
    source_sequence: int
    reason: str
    attempts: int
    def __init__(self, source_queue: _Optional[str] = ..., source_sequence: _Optional[int] = ..., reason: _Optional[str] = ..., attempts: _Optional[int] = ...) -> None: ...

class Failure(_message.Message):
    __slots__ = ("error", "consumer_name", "peer", "failed_at", "unhandled")
    ERROR_FIELD_NUMBER: _ClassVar[int]
    CONSUMER_NAME_FIELD_NUMBER: _ClassVar[int]
    PEER_FIELD_NUMBER: _ClassVar[int]
    FAILED_AT_FIELD_NUMBER: _ClassVar[int]
    UNHANDLED_FIELD_NUMBER: _ClassVar[int]
    error: str
    consumer_name: str
    peer: str
    failed_at: _timestamp_pb2.Timestamp
    unhandled: bool
    def __init__(self, error: _Optional[str] = ..., consumer_name: _Optional[str] = ..., peer: _Optional[str] = ..., failed_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., unhandled: _Optional[bool] = ...) -> None: ...

class DeleteMessagesRequest(_message.Message):
    __slots__ = ("queue", "selector", "page_token")
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    SELECTOR_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    queue: str
    selector: MessageSelector
    page_token: str
    def __init__(self, queue: _Optional[str] = ..., selector: _Optional[_Union[MessageSelector, _Mapping]] = ..., page_token: _Optional[str] = ...) -> None: ...

class DeleteMessagesResponse(_message.Message):
    __slots__ = ("deleted", "next_page_token", "missing")
    DELETED_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    MISSING_FIELD_NUMBER: _ClassVar[int]
    deleted: int
    next_page_token: str
    missing: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, deleted: _Optional[int] = ..., next_page_token: _Optional[str] = ..., missing: _Optional[_Iterable[int]] = ...) -> None: ...

class PromoteMessagesRequest(_message.Message):
    __slots__ = ("queue", "selector", "page_token")
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    SELECTOR_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    queue: str
    selector: MessageSelector
    page_token: str
    def __init__(self, queue: _Optional[str] = ..., selector: _Optional[_Union[MessageSelector, _Mapping]] = ..., page_token: _Optional[str] = ...) -> None: ...

class PromoteMessagesResponse(_message.Message):
    __slots__ = ("promoted", "next_page_token", "missing", "skipped")
    PROMOTED_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    MISSING_FIELD_NUMBER: _ClassVar[int]
    SKIPPED_FIELD_NUMBER: _ClassVar[int]
    promoted: int
    next_page_token: str
    missing: _containers.RepeatedScalarFieldContainer[int]
    skipped: _containers.RepeatedCompositeFieldContainer[SkippedMessages]
    def __init__(self, promoted: _Optional[int] = ..., next_page_token: _Optional[str] = ..., missing: _Optional[_Iterable[int]] = ..., skipped: _Optional[_Iterable[_Union[SkippedMessages, _Mapping]]] = ...) -> None: ...

class RedriveMessagesRequest(_message.Message):
    __slots__ = ("queue", "selector", "page_token", "target_queue", "max_messages", "body")
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    SELECTOR_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    TARGET_QUEUE_FIELD_NUMBER: _ClassVar[int]
    MAX_MESSAGES_FIELD_NUMBER: _ClassVar[int]
    BODY_FIELD_NUMBER: _ClassVar[int]
    queue: str
    selector: MessageSelector
    page_token: str
    target_queue: str
    max_messages: int
    body: bytes
    def __init__(self, queue: _Optional[str] = ..., selector: _Optional[_Union[MessageSelector, _Mapping]] = ..., page_token: _Optional[str] = ..., target_queue: _Optional[str] = ..., max_messages: _Optional[int] = ..., body: _Optional[bytes] = ...) -> None: ...

class RedriveMessagesResponse(_message.Message):
    __slots__ = ("moved", "next_page_token", "missing", "skipped", "promoted", "queue", "advice")
    MOVED_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    MISSING_FIELD_NUMBER: _ClassVar[int]
    SKIPPED_FIELD_NUMBER: _ClassVar[int]
    PROMOTED_FIELD_NUMBER: _ClassVar[int]
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    ADVICE_FIELD_NUMBER: _ClassVar[int]
    moved: int
    next_page_token: str
    missing: _containers.RepeatedScalarFieldContainer[int]
    skipped: _containers.RepeatedCompositeFieldContainer[SkippedMessages]
    promoted: int
    queue: str
    advice: str
    def __init__(self, moved: _Optional[int] = ..., next_page_token: _Optional[str] = ..., missing: _Optional[_Iterable[int]] = ..., skipped: _Optional[_Iterable[_Union[SkippedMessages, _Mapping]]] = ..., promoted: _Optional[int] = ..., queue: _Optional[str] = ..., advice: _Optional[str] = ...) -> None: ...

class Hold(_message.Message):
    __slots__ = ("kind", "fairness_key", "paused_at", "paused_until", "rate_limit", "waiting")
    KIND_FIELD_NUMBER: _ClassVar[int]
    FAIRNESS_KEY_FIELD_NUMBER: _ClassVar[int]
    PAUSED_AT_FIELD_NUMBER: _ClassVar[int]
    PAUSED_UNTIL_FIELD_NUMBER: _ClassVar[int]
    RATE_LIMIT_FIELD_NUMBER: _ClassVar[int]
    WAITING_FIELD_NUMBER: _ClassVar[int]
    kind: str
    fairness_key: str
    paused_at: _timestamp_pb2.Timestamp
    paused_until: _timestamp_pb2.Timestamp
    rate_limit: _queue_pb2.RateLimit
    waiting: int
    def __init__(self, kind: _Optional[str] = ..., fairness_key: _Optional[str] = ..., paused_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., paused_until: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., rate_limit: _Optional[_Union[_queue_pb2.RateLimit, _Mapping]] = ..., waiting: _Optional[int] = ...) -> None: ...

class UpdateHoldRequest(_message.Message):
    __slots__ = ("queue", "kind", "fairness_key", "paused", "pause_duration", "rate_limit", "remove_rate_limit")
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    FAIRNESS_KEY_FIELD_NUMBER: _ClassVar[int]
    PAUSED_FIELD_NUMBER: _ClassVar[int]
    PAUSE_DURATION_FIELD_NUMBER: _ClassVar[int]
    RATE_LIMIT_FIELD_NUMBER: _ClassVar[int]
    REMOVE_RATE_LIMIT_FIELD_NUMBER: _ClassVar[int]
    queue: str
    kind: str
    fairness_key: str
    paused: bool
    pause_duration: _duration_pb2.Duration
    rate_limit: _queue_pb2.RateLimit
    remove_rate_limit: bool
    def __init__(self, queue: _Optional[str] = ..., kind: _Optional[str] = ..., fairness_key: _Optional[str] = ..., paused: _Optional[bool] = ..., pause_duration: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., rate_limit: _Optional[_Union[_queue_pb2.RateLimit, _Mapping]] = ..., remove_rate_limit: _Optional[bool] = ...) -> None: ...

class UpdateHoldResponse(_message.Message):
    __slots__ = ("hold", "changed")
    HOLD_FIELD_NUMBER: _ClassVar[int]
    CHANGED_FIELD_NUMBER: _ClassVar[int]
    hold: Hold
    changed: bool
    def __init__(self, hold: _Optional[_Union[Hold, _Mapping]] = ..., changed: _Optional[bool] = ...) -> None: ...

class ListHoldsRequest(_message.Message):
    __slots__ = ("queue",)
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    queue: str
    def __init__(self, queue: _Optional[str] = ...) -> None: ...

class ListHoldsResponse(_message.Message):
    __slots__ = ("holds",)
    HOLDS_FIELD_NUMBER: _ClassVar[int]
    holds: _containers.RepeatedCompositeFieldContainer[Hold]
    def __init__(self, holds: _Optional[_Iterable[_Union[Hold, _Mapping]]] = ...) -> None: ...

class ListBacklogsRequest(_message.Message):
    __slots__ = ("queue", "max_groups")
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    MAX_GROUPS_FIELD_NUMBER: _ClassVar[int]
    queue: str
    max_groups: int
    def __init__(self, queue: _Optional[str] = ..., max_groups: _Optional[int] = ...) -> None: ...

class ListBacklogsResponse(_message.Message):
    __slots__ = ("kinds", "keys", "estimated")
    KINDS_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    ESTIMATED_FIELD_NUMBER: _ClassVar[int]
    kinds: _containers.RepeatedCompositeFieldContainer[Backlog]
    keys: _containers.RepeatedCompositeFieldContainer[Backlog]
    estimated: bool
    def __init__(self, kinds: _Optional[_Iterable[_Union[Backlog, _Mapping]]] = ..., keys: _Optional[_Iterable[_Union[Backlog, _Mapping]]] = ..., estimated: _Optional[bool] = ...) -> None: ...

class Backlog(_message.Message):
    __slots__ = ("kind", "fairness_key", "ordering_key", "ready", "retrying", "scheduled", "leased", "oldest_published_at", "oldest_sequence", "oldest_id")
    KIND_FIELD_NUMBER: _ClassVar[int]
    FAIRNESS_KEY_FIELD_NUMBER: _ClassVar[int]
    ORDERING_KEY_FIELD_NUMBER: _ClassVar[int]
    READY_FIELD_NUMBER: _ClassVar[int]
    RETRYING_FIELD_NUMBER: _ClassVar[int]
    SCHEDULED_FIELD_NUMBER: _ClassVar[int]
    LEASED_FIELD_NUMBER: _ClassVar[int]
    OLDEST_PUBLISHED_AT_FIELD_NUMBER: _ClassVar[int]
    OLDEST_SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    OLDEST_ID_FIELD_NUMBER: _ClassVar[int]
    kind: str
    fairness_key: str
    ordering_key: str
    ready: int
    retrying: int
    scheduled: int
    leased: int
    oldest_published_at: _timestamp_pb2.Timestamp
    oldest_sequence: int
    oldest_id: str
    def __init__(self, kind: _Optional[str] = ..., fairness_key: _Optional[str] = ..., ordering_key: _Optional[str] = ..., ready: _Optional[int] = ..., retrying: _Optional[int] = ..., scheduled: _Optional[int] = ..., leased: _Optional[int] = ..., oldest_published_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., oldest_sequence: _Optional[int] = ..., oldest_id: _Optional[str] = ...) -> None: ...

class SkippedMessages(_message.Message):
    __slots__ = ("reason", "count")
    REASON_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    reason: SkipReason
    count: int
    def __init__(self, reason: _Optional[_Union[SkipReason, str]] = ..., count: _Optional[int] = ...) -> None: ...

class Topic(_message.Message):
    __slots__ = ("name", "bindings", "created_at", "discard_unroutable")
    NAME_FIELD_NUMBER: _ClassVar[int]
    BINDINGS_FIELD_NUMBER: _ClassVar[int]
    CREATED_AT_FIELD_NUMBER: _ClassVar[int]
    DISCARD_UNROUTABLE_FIELD_NUMBER: _ClassVar[int]
    name: str
    bindings: _containers.RepeatedCompositeFieldContainer[Binding]
    created_at: _timestamp_pb2.Timestamp
    discard_unroutable: bool
    def __init__(self, name: _Optional[str] = ..., bindings: _Optional[_Iterable[_Union[Binding, _Mapping]]] = ..., created_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., discard_unroutable: _Optional[bool] = ...) -> None: ...

class Binding(_message.Message):
    __slots__ = ("queue", "pattern", "attributes")
    class AttributesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    PATTERN_FIELD_NUMBER: _ClassVar[int]
    ATTRIBUTES_FIELD_NUMBER: _ClassVar[int]
    queue: str
    pattern: str
    attributes: _containers.ScalarMap[str, str]
    def __init__(self, queue: _Optional[str] = ..., pattern: _Optional[str] = ..., attributes: _Optional[_Mapping[str, str]] = ...) -> None: ...

class CreateTopicRequest(_message.Message):
    __slots__ = ("name",)
    NAME_FIELD_NUMBER: _ClassVar[int]
    name: str
    def __init__(self, name: _Optional[str] = ...) -> None: ...

class CreateTopicResponse(_message.Message):
    __slots__ = ("topic",)
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    topic: Topic
    def __init__(self, topic: _Optional[_Union[Topic, _Mapping]] = ...) -> None: ...

class UpdateTopicRequest(_message.Message):
    __slots__ = ("name", "discard_unroutable")
    NAME_FIELD_NUMBER: _ClassVar[int]
    DISCARD_UNROUTABLE_FIELD_NUMBER: _ClassVar[int]
    name: str
    discard_unroutable: bool
    def __init__(self, name: _Optional[str] = ..., discard_unroutable: _Optional[bool] = ...) -> None: ...

class UpdateTopicResponse(_message.Message):
    __slots__ = ("topic",)
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    topic: Topic
    def __init__(self, topic: _Optional[_Union[Topic, _Mapping]] = ...) -> None: ...

class ListTopicsRequest(_message.Message):
    __slots__ = ("page_size", "page_token")
    PAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    page_size: int
    page_token: str
    def __init__(self, page_size: _Optional[int] = ..., page_token: _Optional[str] = ...) -> None: ...

class ListTopicsResponse(_message.Message):
    __slots__ = ("topics", "next_page_token")
    TOPICS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    topics: _containers.RepeatedCompositeFieldContainer[Topic]
    next_page_token: str
    def __init__(self, topics: _Optional[_Iterable[_Union[Topic, _Mapping]]] = ..., next_page_token: _Optional[str] = ...) -> None: ...

class DeleteTopicRequest(_message.Message):
    __slots__ = ("name",)
    NAME_FIELD_NUMBER: _ClassVar[int]
    name: str
    def __init__(self, name: _Optional[str] = ...) -> None: ...

class DeleteTopicResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class CreateBindingRequest(_message.Message):
    __slots__ = ("topic", "binding")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    BINDING_FIELD_NUMBER: _ClassVar[int]
    topic: str
    binding: Binding
    def __init__(self, topic: _Optional[str] = ..., binding: _Optional[_Union[Binding, _Mapping]] = ...) -> None: ...

class CreateBindingResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class DeleteBindingRequest(_message.Message):
    __slots__ = ("topic", "binding")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    BINDING_FIELD_NUMBER: _ClassVar[int]
    topic: str
    binding: Binding
    def __init__(self, topic: _Optional[str] = ..., binding: _Optional[_Union[Binding, _Mapping]] = ...) -> None: ...

class DeleteBindingResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ScheduleSpec(_message.Message):
    __slots__ = ("cron", "time_zone", "queue", "message", "missed", "missed_after", "paused")
    CRON_FIELD_NUMBER: _ClassVar[int]
    TIME_ZONE_FIELD_NUMBER: _ClassVar[int]
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    MISSED_FIELD_NUMBER: _ClassVar[int]
    MISSED_AFTER_FIELD_NUMBER: _ClassVar[int]
    PAUSED_FIELD_NUMBER: _ClassVar[int]
    cron: str
    time_zone: str
    queue: str
    message: _message_pb2.Message
    missed: MissedPolicy
    missed_after: _duration_pb2.Duration
    paused: bool
    def __init__(self, cron: _Optional[str] = ..., time_zone: _Optional[str] = ..., queue: _Optional[str] = ..., message: _Optional[_Union[_message_pb2.Message, _Mapping]] = ..., missed: _Optional[_Union[MissedPolicy, str]] = ..., missed_after: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., paused: _Optional[bool] = ...) -> None: ...

class Schedule(_message.Message):
    __slots__ = ("name", "spec", "created_at", "next_runs", "next_runs_local", "last_fired_at", "fired", "skipped", "last_skipped_at", "problem", "permissions")
    NAME_FIELD_NUMBER: _ClassVar[int]
    SPEC_FIELD_NUMBER: _ClassVar[int]
    CREATED_AT_FIELD_NUMBER: _ClassVar[int]
    NEXT_RUNS_FIELD_NUMBER: _ClassVar[int]
    NEXT_RUNS_LOCAL_FIELD_NUMBER: _ClassVar[int]
    LAST_FIRED_AT_FIELD_NUMBER: _ClassVar[int]
    FIRED_FIELD_NUMBER: _ClassVar[int]
    SKIPPED_FIELD_NUMBER: _ClassVar[int]
    LAST_SKIPPED_AT_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    PERMISSIONS_FIELD_NUMBER: _ClassVar[int]
    name: str
    spec: ScheduleSpec
    created_at: _timestamp_pb2.Timestamp
    next_runs: _containers.RepeatedCompositeFieldContainer[_timestamp_pb2.Timestamp]
    next_runs_local: _containers.RepeatedScalarFieldContainer[str]
    last_fired_at: _timestamp_pb2.Timestamp
    fired: int
    skipped: int
    last_skipped_at: _timestamp_pb2.Timestamp
    problem: str
    permissions: _containers.RepeatedScalarFieldContainer[Permission]
    def __init__(self, name: _Optional[str] = ..., spec: _Optional[_Union[ScheduleSpec, _Mapping]] = ..., created_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., next_runs: _Optional[_Iterable[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]]] = ..., next_runs_local: _Optional[_Iterable[str]] = ..., last_fired_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., fired: _Optional[int] = ..., skipped: _Optional[int] = ..., last_skipped_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., problem: _Optional[str] = ..., permissions: _Optional[_Iterable[_Union[Permission, str]]] = ...) -> None: ...

class CreateScheduleRequest(_message.Message):
    __slots__ = ("name", "spec", "validate_only")
    NAME_FIELD_NUMBER: _ClassVar[int]
    SPEC_FIELD_NUMBER: _ClassVar[int]
    VALIDATE_ONLY_FIELD_NUMBER: _ClassVar[int]
    name: str
    spec: ScheduleSpec
    validate_only: bool
    def __init__(self, name: _Optional[str] = ..., spec: _Optional[_Union[ScheduleSpec, _Mapping]] = ..., validate_only: _Optional[bool] = ...) -> None: ...

class CreateScheduleResponse(_message.Message):
    __slots__ = ("schedule",)
    SCHEDULE_FIELD_NUMBER: _ClassVar[int]
    schedule: Schedule
    def __init__(self, schedule: _Optional[_Union[Schedule, _Mapping]] = ...) -> None: ...

class GetScheduleRequest(_message.Message):
    __slots__ = ("name",)
    NAME_FIELD_NUMBER: _ClassVar[int]
    name: str
    def __init__(self, name: _Optional[str] = ...) -> None: ...

class GetScheduleResponse(_message.Message):
    __slots__ = ("schedule",)
    SCHEDULE_FIELD_NUMBER: _ClassVar[int]
    schedule: Schedule
    def __init__(self, schedule: _Optional[_Union[Schedule, _Mapping]] = ...) -> None: ...

class ListSchedulesRequest(_message.Message):
    __slots__ = ("page_size", "page_token", "queue")
    PAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    page_size: int
    page_token: str
    queue: str
    def __init__(self, page_size: _Optional[int] = ..., page_token: _Optional[str] = ..., queue: _Optional[str] = ...) -> None: ...

class ListSchedulesResponse(_message.Message):
    __slots__ = ("schedules", "next_page_token")
    SCHEDULES_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    schedules: _containers.RepeatedCompositeFieldContainer[Schedule]
    next_page_token: str
    def __init__(self, schedules: _Optional[_Iterable[_Union[Schedule, _Mapping]]] = ..., next_page_token: _Optional[str] = ...) -> None: ...

class UpdateScheduleRequest(_message.Message):
    __slots__ = ("name", "spec", "update_mask", "validate_only", "allow_missing")
    NAME_FIELD_NUMBER: _ClassVar[int]
    SPEC_FIELD_NUMBER: _ClassVar[int]
    UPDATE_MASK_FIELD_NUMBER: _ClassVar[int]
    VALIDATE_ONLY_FIELD_NUMBER: _ClassVar[int]
    ALLOW_MISSING_FIELD_NUMBER: _ClassVar[int]
    name: str
    spec: ScheduleSpec
    update_mask: _field_mask_pb2.FieldMask
    validate_only: bool
    allow_missing: bool
    def __init__(self, name: _Optional[str] = ..., spec: _Optional[_Union[ScheduleSpec, _Mapping]] = ..., update_mask: _Optional[_Union[_field_mask_pb2.FieldMask, _Mapping]] = ..., validate_only: _Optional[bool] = ..., allow_missing: _Optional[bool] = ...) -> None: ...

class UpdateScheduleResponse(_message.Message):
    __slots__ = ("schedule",)
    SCHEDULE_FIELD_NUMBER: _ClassVar[int]
    schedule: Schedule
    def __init__(self, schedule: _Optional[_Union[Schedule, _Mapping]] = ...) -> None: ...

class DeleteScheduleRequest(_message.Message):
    __slots__ = ("name",)
    NAME_FIELD_NUMBER: _ClassVar[int]
    name: str
    def __init__(self, name: _Optional[str] = ...) -> None: ...

class DeleteScheduleResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class RunScheduleRequest(_message.Message):
    __slots__ = ("name",)
    NAME_FIELD_NUMBER: _ClassVar[int]
    name: str
    def __init__(self, name: _Optional[str] = ...) -> None: ...

class RunScheduleResponse(_message.Message):
    __slots__ = ("sequence", "duplicate")
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    DUPLICATE_FIELD_NUMBER: _ClassVar[int]
    sequence: int
    duplicate: bool
    def __init__(self, sequence: _Optional[int] = ..., duplicate: _Optional[bool] = ...) -> None: ...

class Grant(_message.Message):
    __slots__ = ("permission", "queue_pattern")
    PERMISSION_FIELD_NUMBER: _ClassVar[int]
    QUEUE_PATTERN_FIELD_NUMBER: _ClassVar[int]
    permission: Permission
    queue_pattern: str
    def __init__(self, permission: _Optional[_Union[Permission, str]] = ..., queue_pattern: _Optional[str] = ...) -> None: ...

class Token(_message.Message):
    __slots__ = ("id", "name", "grants", "created_at", "expires_at", "certificate_name", "last_used_at", "sqs", "jwt_subject")
    ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    GRANTS_FIELD_NUMBER: _ClassVar[int]
    CREATED_AT_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_AT_FIELD_NUMBER: _ClassVar[int]
    CERTIFICATE_NAME_FIELD_NUMBER: _ClassVar[int]
    LAST_USED_AT_FIELD_NUMBER: _ClassVar[int]
    SQS_FIELD_NUMBER: _ClassVar[int]
    JWT_SUBJECT_FIELD_NUMBER: _ClassVar[int]
    id: str
    name: str
    grants: _containers.RepeatedCompositeFieldContainer[Grant]
    created_at: _timestamp_pb2.Timestamp
    expires_at: _timestamp_pb2.Timestamp
    certificate_name: str
    last_used_at: _timestamp_pb2.Timestamp
    sqs: SqsAccess
    jwt_subject: str
    def __init__(self, id: _Optional[str] = ..., name: _Optional[str] = ..., grants: _Optional[_Iterable[_Union[Grant, _Mapping]]] = ..., created_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., expires_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., certificate_name: _Optional[str] = ..., last_used_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., sqs: _Optional[_Union[SqsAccess, _Mapping]] = ..., jwt_subject: _Optional[str] = ...) -> None: ...

class SqsAccess(_message.Message):
    __slots__ = ("namespace",)
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    def __init__(self, namespace: _Optional[str] = ...) -> None: ...

class CreateTokenRequest(_message.Message):
    __slots__ = ("name", "grants", "time_to_live", "certificate_name", "sqs", "jwt_subject")
    NAME_FIELD_NUMBER: _ClassVar[int]
    GRANTS_FIELD_NUMBER: _ClassVar[int]
    TIME_TO_LIVE_FIELD_NUMBER: _ClassVar[int]
    CERTIFICATE_NAME_FIELD_NUMBER: _ClassVar[int]
    SQS_FIELD_NUMBER: _ClassVar[int]
    JWT_SUBJECT_FIELD_NUMBER: _ClassVar[int]
    name: str
    grants: _containers.RepeatedCompositeFieldContainer[Grant]
    time_to_live: _duration_pb2.Duration
    certificate_name: str
    sqs: SqsAccess
    jwt_subject: str
    def __init__(self, name: _Optional[str] = ..., grants: _Optional[_Iterable[_Union[Grant, _Mapping]]] = ..., time_to_live: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., certificate_name: _Optional[str] = ..., sqs: _Optional[_Union[SqsAccess, _Mapping]] = ..., jwt_subject: _Optional[str] = ...) -> None: ...

class CreateTokenResponse(_message.Message):
    __slots__ = ("token", "secret", "access_key_id")
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    SECRET_FIELD_NUMBER: _ClassVar[int]
    ACCESS_KEY_ID_FIELD_NUMBER: _ClassVar[int]
    token: Token
    secret: str
    access_key_id: str
    def __init__(self, token: _Optional[_Union[Token, _Mapping]] = ..., secret: _Optional[str] = ..., access_key_id: _Optional[str] = ...) -> None: ...

class ListTokensRequest(_message.Message):
    __slots__ = ("page_size", "page_token")
    PAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    page_size: int
    page_token: str
    def __init__(self, page_size: _Optional[int] = ..., page_token: _Optional[str] = ...) -> None: ...

class ListTokensResponse(_message.Message):
    __slots__ = ("tokens", "next_page_token")
    TOKENS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    tokens: _containers.RepeatedCompositeFieldContainer[Token]
    next_page_token: str
    def __init__(self, tokens: _Optional[_Iterable[_Union[Token, _Mapping]]] = ..., next_page_token: _Optional[str] = ...) -> None: ...

class RotateTokenRequest(_message.Message):
    __slots__ = ("id", "overlap")
    ID_FIELD_NUMBER: _ClassVar[int]
    OVERLAP_FIELD_NUMBER: _ClassVar[int]
    id: str
    overlap: _duration_pb2.Duration
    def __init__(self, id: _Optional[str] = ..., overlap: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ...) -> None: ...

class RotateTokenResponse(_message.Message):
    __slots__ = ("token", "secret", "access_key_id")
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    SECRET_FIELD_NUMBER: _ClassVar[int]
    ACCESS_KEY_ID_FIELD_NUMBER: _ClassVar[int]
    token: Token
    secret: str
    access_key_id: str
    def __init__(self, token: _Optional[_Union[Token, _Mapping]] = ..., secret: _Optional[str] = ..., access_key_id: _Optional[str] = ...) -> None: ...

class RevokeTokenRequest(_message.Message):
    __slots__ = ("id",)
    ID_FIELD_NUMBER: _ClassVar[int]
    id: str
    def __init__(self, id: _Optional[str] = ...) -> None: ...

class RevokeTokenResponse(_message.Message):
    __slots__ = ("schedules",)
    SCHEDULES_FIELD_NUMBER: _ClassVar[int]
    schedules: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, schedules: _Optional[_Iterable[str]] = ...) -> None: ...

class BackupRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class BackupResponse(_message.Message):
    __slots__ = ("data", "total_bytes")
    DATA_FIELD_NUMBER: _ClassVar[int]
    TOTAL_BYTES_FIELD_NUMBER: _ClassVar[int]
    data: bytes
    total_bytes: int
    def __init__(self, data: _Optional[bytes] = ..., total_bytes: _Optional[int] = ...) -> None: ...

class ListLeasesRequest(_message.Message):
    __slots__ = ("queue", "page_size", "page_token")
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    PAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    queue: str
    page_size: int
    page_token: str
    def __init__(self, queue: _Optional[str] = ..., page_size: _Optional[int] = ..., page_token: _Optional[str] = ...) -> None: ...

class ListLeasesResponse(_message.Message):
    __slots__ = ("leases", "next_page_token")
    LEASES_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    leases: _containers.RepeatedCompositeFieldContainer[Lease]
    next_page_token: str
    def __init__(self, leases: _Optional[_Iterable[_Union[Lease, _Mapping]]] = ..., next_page_token: _Optional[str] = ...) -> None: ...

class Lease(_message.Message):
    __slots__ = ("sequence", "attempt", "consumer_name", "peer", "transport", "leased_at", "expires_at", "via_receive", "id", "kind")
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    CONSUMER_NAME_FIELD_NUMBER: _ClassVar[int]
    PEER_FIELD_NUMBER: _ClassVar[int]
    TRANSPORT_FIELD_NUMBER: _ClassVar[int]
    LEASED_AT_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_AT_FIELD_NUMBER: _ClassVar[int]
    VIA_RECEIVE_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    sequence: int
    attempt: int
    consumer_name: str
    peer: str
    transport: str
    leased_at: _timestamp_pb2.Timestamp
    expires_at: _timestamp_pb2.Timestamp
    via_receive: bool
    id: str
    kind: str
    def __init__(self, sequence: _Optional[int] = ..., attempt: _Optional[int] = ..., consumer_name: _Optional[str] = ..., peer: _Optional[str] = ..., transport: _Optional[str] = ..., leased_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., expires_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., via_receive: _Optional[bool] = ..., id: _Optional[str] = ..., kind: _Optional[str] = ...) -> None: ...

class ListOutcomesRequest(_message.Message):
    __slots__ = ("queue", "page_size", "page_token", "kind", "state", "search", "since", "until")
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    PAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    SEARCH_FIELD_NUMBER: _ClassVar[int]
    SINCE_FIELD_NUMBER: _ClassVar[int]
    UNTIL_FIELD_NUMBER: _ClassVar[int]
    queue: str
    page_size: int
    page_token: str
    kind: str
    state: _message_pb2.JobState
    search: str
    since: _timestamp_pb2.Timestamp
    until: _timestamp_pb2.Timestamp
    def __init__(self, queue: _Optional[str] = ..., page_size: _Optional[int] = ..., page_token: _Optional[str] = ..., kind: _Optional[str] = ..., state: _Optional[_Union[_message_pb2.JobState, str]] = ..., search: _Optional[str] = ..., since: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., until: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ...) -> None: ...

class ListOutcomesResponse(_message.Message):
    __slots__ = ("outcomes", "next_page_token", "scanned")
    OUTCOMES_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    SCANNED_FIELD_NUMBER: _ClassVar[int]
    outcomes: _containers.RepeatedCompositeFieldContainer[_message_pb2.MessageStatus]
    next_page_token: str
    scanned: int
    def __init__(self, outcomes: _Optional[_Iterable[_Union[_message_pb2.MessageStatus, _Mapping]]] = ..., next_page_token: _Optional[str] = ..., scanned: _Optional[int] = ...) -> None: ...

class ListConsumersRequest(_message.Message):
    __slots__ = ("queue", "page_size", "page_token")
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    PAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    queue: str
    page_size: int
    page_token: str
    def __init__(self, queue: _Optional[str] = ..., page_size: _Optional[int] = ..., page_token: _Optional[str] = ...) -> None: ...

class ListConsumersResponse(_message.Message):
    __slots__ = ("consumers", "next_page_token")
    CONSUMERS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    consumers: _containers.RepeatedCompositeFieldContainer[Consumer]
    next_page_token: str
    def __init__(self, consumers: _Optional[_Iterable[_Union[Consumer, _Mapping]]] = ..., next_page_token: _Optional[str] = ...) -> None: ...

class Consumer(_message.Message):
    __slots__ = ("queue", "consumer_name", "peer", "transport", "connected_at", "via_receive", "max_in_flight", "leased", "leased_bytes", "sequences", "throttled")
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    CONSUMER_NAME_FIELD_NUMBER: _ClassVar[int]
    PEER_FIELD_NUMBER: _ClassVar[int]
    TRANSPORT_FIELD_NUMBER: _ClassVar[int]
    CONNECTED_AT_FIELD_NUMBER: _ClassVar[int]
    VIA_RECEIVE_FIELD_NUMBER: _ClassVar[int]
    MAX_IN_FLIGHT_FIELD_NUMBER: _ClassVar[int]
    LEASED_FIELD_NUMBER: _ClassVar[int]
    LEASED_BYTES_FIELD_NUMBER: _ClassVar[int]
    SEQUENCES_FIELD_NUMBER: _ClassVar[int]
    THROTTLED_FIELD_NUMBER: _ClassVar[int]
    queue: str
    consumer_name: str
    peer: str
    transport: str
    connected_at: _timestamp_pb2.Timestamp
    via_receive: bool
    max_in_flight: int
    leased: int
    leased_bytes: int
    sequences: _containers.RepeatedScalarFieldContainer[int]
    throttled: bool
    def __init__(self, queue: _Optional[str] = ..., consumer_name: _Optional[str] = ..., peer: _Optional[str] = ..., transport: _Optional[str] = ..., connected_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., via_receive: _Optional[bool] = ..., max_in_flight: _Optional[int] = ..., leased: _Optional[int] = ..., leased_bytes: _Optional[int] = ..., sequences: _Optional[_Iterable[int]] = ..., throttled: _Optional[bool] = ...) -> None: ...

class ListFailuresRequest(_message.Message):
    __slots__ = ("queue", "selector", "page_token")
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    SELECTOR_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    queue: str
    selector: MessageSelector
    page_token: str
    def __init__(self, queue: _Optional[str] = ..., selector: _Optional[_Union[MessageSelector, _Mapping]] = ..., page_token: _Optional[str] = ...) -> None: ...

class ListFailuresResponse(_message.Message):
    __slots__ = ("groups", "next_page_token", "dead_letter_queue")
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    DEAD_LETTER_QUEUE_FIELD_NUMBER: _ClassVar[int]
    groups: _containers.RepeatedCompositeFieldContainer[FailureGroup]
    next_page_token: str
    dead_letter_queue: str
    def __init__(self, groups: _Optional[_Iterable[_Union[FailureGroup, _Mapping]]] = ..., next_page_token: _Optional[str] = ..., dead_letter_queue: _Optional[str] = ...) -> None: ...

class FailureGroup(_message.Message):
    __slots__ = ("id", "summary", "retrying", "dead", "examples", "unhandled")
    ID_FIELD_NUMBER: _ClassVar[int]
    SUMMARY_FIELD_NUMBER: _ClassVar[int]
    RETRYING_FIELD_NUMBER: _ClassVar[int]
    DEAD_FIELD_NUMBER: _ClassVar[int]
    EXAMPLES_FIELD_NUMBER: _ClassVar[int]
    UNHANDLED_FIELD_NUMBER: _ClassVar[int]
    id: str
    summary: str
    retrying: int
    dead: int
    examples: _containers.RepeatedCompositeFieldContainer[FailedMessage]
    unhandled: int
    def __init__(self, id: _Optional[str] = ..., summary: _Optional[str] = ..., retrying: _Optional[int] = ..., dead: _Optional[int] = ..., examples: _Optional[_Iterable[_Union[FailedMessage, _Mapping]]] = ..., unhandled: _Optional[int] = ...) -> None: ...

class FailedMessage(_message.Message):
    __slots__ = ("queue", "sequence", "dead", "attempts", "failure", "retry_at", "body_prefix", "id", "kind", "earlier_errors")
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    DEAD_FIELD_NUMBER: _ClassVar[int]
    ATTEMPTS_FIELD_NUMBER: _ClassVar[int]
    FAILURE_FIELD_NUMBER: _ClassVar[int]
    RETRY_AT_FIELD_NUMBER: _ClassVar[int]
    BODY_PREFIX_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    EARLIER_ERRORS_FIELD_NUMBER: _ClassVar[int]
    queue: str
    sequence: int
    dead: bool
    attempts: int
    failure: Failure
    retry_at: _timestamp_pb2.Timestamp
    body_prefix: bytes
    id: str
    kind: str
    earlier_errors: _containers.RepeatedCompositeFieldContainer[_message_pb2.EarlierError]
    def __init__(self, queue: _Optional[str] = ..., sequence: _Optional[int] = ..., dead: _Optional[bool] = ..., attempts: _Optional[int] = ..., failure: _Optional[_Union[Failure, _Mapping]] = ..., retry_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., body_prefix: _Optional[bytes] = ..., id: _Optional[str] = ..., kind: _Optional[str] = ..., earlier_errors: _Optional[_Iterable[_Union[_message_pb2.EarlierError, _Mapping]]] = ...) -> None: ...

class ExplainDeliveryRequest(_message.Message):
    __slots__ = ("queue", "topic", "sequence", "routing_key", "attributes")
    class AttributesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    ROUTING_KEY_FIELD_NUMBER: _ClassVar[int]
    ATTRIBUTES_FIELD_NUMBER: _ClassVar[int]
    queue: str
    topic: str
    sequence: int
    routing_key: str
    attributes: _containers.ScalarMap[str, str]
    def __init__(self, queue: _Optional[str] = ..., topic: _Optional[str] = ..., sequence: _Optional[int] = ..., routing_key: _Optional[str] = ..., attributes: _Optional[_Mapping[str, str]] = ...) -> None: ...

class ExplainDeliveryResponse(_message.Message):
    __slots__ = ("blocked_reason", "explanation", "advice")
    BLOCKED_REASON_FIELD_NUMBER: _ClassVar[int]
    EXPLANATION_FIELD_NUMBER: _ClassVar[int]
    ADVICE_FIELD_NUMBER: _ClassVar[int]
    blocked_reason: BlockedReason
    explanation: str
    advice: str
    def __init__(self, blocked_reason: _Optional[_Union[BlockedReason, str]] = ..., explanation: _Optional[str] = ..., advice: _Optional[str] = ...) -> None: ...

class GetStatsHistoryRequest(_message.Message):
    __slots__ = ("queue",)
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    queue: str
    def __init__(self, queue: _Optional[str] = ...) -> None: ...

class GetStatsHistoryResponse(_message.Message):
    __slots__ = ("intervals", "interval", "incomplete")
    INTERVALS_FIELD_NUMBER: _ClassVar[int]
    INTERVAL_FIELD_NUMBER: _ClassVar[int]
    INCOMPLETE_FIELD_NUMBER: _ClassVar[int]
    intervals: _containers.RepeatedCompositeFieldContainer[StatsInterval]
    interval: _duration_pb2.Duration
    incomplete: bool
    def __init__(self, intervals: _Optional[_Iterable[_Union[StatsInterval, _Mapping]]] = ..., interval: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., incomplete: _Optional[bool] = ...) -> None: ...

class StatsInterval(_message.Message):
    __slots__ = ("started_at", "published", "acked", "failed", "depth")
    STARTED_AT_FIELD_NUMBER: _ClassVar[int]
    PUBLISHED_FIELD_NUMBER: _ClassVar[int]
    ACKED_FIELD_NUMBER: _ClassVar[int]
    FAILED_FIELD_NUMBER: _ClassVar[int]
    DEPTH_FIELD_NUMBER: _ClassVar[int]
    started_at: _timestamp_pb2.Timestamp
    published: int
    acked: int
    failed: int
    depth: int
    def __init__(self, started_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., published: _Optional[int] = ..., acked: _Optional[int] = ..., failed: _Optional[int] = ..., depth: _Optional[int] = ...) -> None: ...

class WatchStatsRequest(_message.Message):
    __slots__ = ("queue", "interval", "prefix")
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    INTERVAL_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    queue: str
    interval: _duration_pb2.Duration
    prefix: str
    def __init__(self, queue: _Optional[str] = ..., interval: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., prefix: _Optional[str] = ...) -> None: ...

class WatchStatsResponse(_message.Message):
    __slots__ = ("sampled_at", "queues", "truncated")
    SAMPLED_AT_FIELD_NUMBER: _ClassVar[int]
    QUEUES_FIELD_NUMBER: _ClassVar[int]
    TRUNCATED_FIELD_NUMBER: _ClassVar[int]
    sampled_at: _timestamp_pb2.Timestamp
    queues: _containers.RepeatedCompositeFieldContainer[QueueReport]
    truncated: bool
    def __init__(self, sampled_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., queues: _Optional[_Iterable[_Union[QueueReport, _Mapping]]] = ..., truncated: _Optional[bool] = ...) -> None: ...

class QueueReport(_message.Message):
    __slots__ = ("queue", "stats", "published_per_second", "delivered_per_second", "acked_per_second", "redelivered_per_second", "paused")
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    STATS_FIELD_NUMBER: _ClassVar[int]
    PUBLISHED_PER_SECOND_FIELD_NUMBER: _ClassVar[int]
    DELIVERED_PER_SECOND_FIELD_NUMBER: _ClassVar[int]
    ACKED_PER_SECOND_FIELD_NUMBER: _ClassVar[int]
    REDELIVERED_PER_SECOND_FIELD_NUMBER: _ClassVar[int]
    PAUSED_FIELD_NUMBER: _ClassVar[int]
    queue: str
    stats: _queue_pb2.QueueStats
    published_per_second: float
    delivered_per_second: float
    acked_per_second: float
    redelivered_per_second: float
    paused: bool
    def __init__(self, queue: _Optional[str] = ..., stats: _Optional[_Union[_queue_pb2.QueueStats, _Mapping]] = ..., published_per_second: _Optional[float] = ..., delivered_per_second: _Optional[float] = ..., acked_per_second: _Optional[float] = ..., redelivered_per_second: _Optional[float] = ..., paused: _Optional[bool] = ...) -> None: ...

class CreateWebLoginRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class CreateWebLoginResponse(_message.Message):
    __slots__ = ("url", "code", "needs_tunnel", "token_name")
    URL_FIELD_NUMBER: _ClassVar[int]
    CODE_FIELD_NUMBER: _ClassVar[int]
    NEEDS_TUNNEL_FIELD_NUMBER: _ClassVar[int]
    TOKEN_NAME_FIELD_NUMBER: _ClassVar[int]
    url: str
    code: str
    needs_tunnel: bool
    token_name: str
    def __init__(self, url: _Optional[str] = ..., code: _Optional[str] = ..., needs_tunnel: _Optional[bool] = ..., token_name: _Optional[str] = ...) -> None: ...
