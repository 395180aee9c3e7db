import datetime

from google.protobuf import duration_pb2 as _duration_pb2
from google.protobuf import timestamp_pb2 as _timestamp_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class IfExists(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    IF_EXISTS_UNSPECIFIED: _ClassVar[IfExists]
    IF_EXISTS_KEEP: _ClassVar[IfExists]
    IF_EXISTS_REPLACE: _ClassVar[IfExists]

class JobState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    JOB_STATE_UNSPECIFIED: _ClassVar[JobState]
    JOB_STATE_SCHEDULED: _ClassVar[JobState]
    JOB_STATE_READY: _ClassVar[JobState]
    JOB_STATE_RUNNING: _ClassVar[JobState]
    JOB_STATE_RETRYING: _ClassVar[JobState]
    JOB_STATE_SUCCEEDED: _ClassVar[JobState]
    JOB_STATE_DEAD: _ClassVar[JobState]
    JOB_STATE_CANCELLED: _ClassVar[JobState]
    JOB_STATE_EXPIRED: _ClassVar[JobState]
    JOB_STATE_DROPPED: _ClassVar[JobState]
    JOB_STATE_REPLACED: _ClassVar[JobState]

class DropReason(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    DROP_REASON_UNSPECIFIED: _ClassVar[DropReason]
    DROP_REASON_PURGED: _ClassVar[DropReason]
    DROP_REASON_DELETED: _ClassVar[DropReason]
    DROP_REASON_MOVED: _ClassVar[DropReason]
    DROP_REASON_OVERFLOW: _ClassVar[DropReason]

class AttemptEnd(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    ATTEMPT_END_UNSPECIFIED: _ClassVar[AttemptEnd]
    ATTEMPT_END_NACKED: _ClassVar[AttemptEnd]
    ATTEMPT_END_LOST: _ClassVar[AttemptEnd]

class ReceiptFailureReason(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    RECEIPT_FAILURE_REASON_UNSPECIFIED: _ClassVar[ReceiptFailureReason]
    RECEIPT_FAILURE_REASON_SUPERSEDED: _ClassVar[ReceiptFailureReason]
    RECEIPT_FAILURE_REASON_EXPIRED: _ClassVar[ReceiptFailureReason]
    RECEIPT_FAILURE_REASON_GONE: _ClassVar[ReceiptFailureReason]
    RECEIPT_FAILURE_REASON_INVALID: _ClassVar[ReceiptFailureReason]
    RECEIPT_FAILURE_REASON_DEAD_LETTERED: _ClassVar[ReceiptFailureReason]
    RECEIPT_FAILURE_REASON_TIMED_OUT: _ClassVar[ReceiptFailureReason]
IF_EXISTS_UNSPECIFIED: IfExists
IF_EXISTS_KEEP: IfExists
IF_EXISTS_REPLACE: IfExists
JOB_STATE_UNSPECIFIED: JobState
JOB_STATE_SCHEDULED: JobState
JOB_STATE_READY: JobState
JOB_STATE_RUNNING: JobState
JOB_STATE_RETRYING: JobState
JOB_STATE_SUCCEEDED: JobState
JOB_STATE_DEAD: JobState
JOB_STATE_CANCELLED: JobState
JOB_STATE_EXPIRED: JobState
JOB_STATE_DROPPED: JobState
JOB_STATE_REPLACED: JobState
DROP_REASON_UNSPECIFIED: DropReason
DROP_REASON_PURGED: DropReason
DROP_REASON_DELETED: DropReason
DROP_REASON_MOVED: DropReason
DROP_REASON_OVERFLOW: DropReason
ATTEMPT_END_UNSPECIFIED: AttemptEnd
ATTEMPT_END_NACKED: AttemptEnd
ATTEMPT_END_LOST: AttemptEnd
RECEIPT_FAILURE_REASON_UNSPECIFIED: ReceiptFailureReason
RECEIPT_FAILURE_REASON_SUPERSEDED: ReceiptFailureReason
RECEIPT_FAILURE_REASON_EXPIRED: ReceiptFailureReason
RECEIPT_FAILURE_REASON_GONE: ReceiptFailureReason
RECEIPT_FAILURE_REASON_INVALID: ReceiptFailureReason
RECEIPT_FAILURE_REASON_DEAD_LETTERED: ReceiptFailureReason
RECEIPT_FAILURE_REASON_TIMED_OUT: ReceiptFailureReason

class Message(_message.Message):
    __slots__ = ("body", "attributes", "ordering_key", "priority", "delay", "time_to_live", "deduplication_id", "fairness_key", "id", "if_exists", "deliver_at", "kind")
    class AttributesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    BODY_FIELD_NUMBER: _ClassVar[int]
    ATTRIBUTES_FIELD_NUMBER: _ClassVar[int]
    ORDERING_KEY_FIELD_NUMBER: _ClassVar[int]
    PRIORITY_FIELD_NUMBER: _ClassVar[int]
    DELAY_FIELD_NUMBER: _ClassVar[int]
    TIME_TO_LIVE_FIELD_NUMBER: _ClassVar[int]
    DEDUPLICATION_ID_FIELD_NUMBER: _ClassVar[int]
    FAIRNESS_KEY_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    IF_EXISTS_FIELD_NUMBER: _ClassVar[int]
    DELIVER_AT_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    body: bytes
    attributes: _containers.ScalarMap[str, str]
    ordering_key: str
    priority: int
    delay: _duration_pb2.Duration
    time_to_live: _duration_pb2.Duration
    deduplication_id: str
    fairness_key: str
    id: str
    if_exists: IfExists
    deliver_at: _timestamp_pb2.Timestamp
    kind: str
    def __init__(self, body: _Optional[bytes] = ..., attributes: _Optional[_Mapping[str, str]] = ..., ordering_key: _Optional[str] = ..., priority: _Optional[int] = ..., delay: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., time_to_live: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., deduplication_id: _Optional[str] = ..., fairness_key: _Optional[str] = ..., id: _Optional[str] = ..., if_exists: _Optional[_Union[IfExists, str]] = ..., deliver_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., kind: _Optional[str] = ...) -> None: ...

class MessageStatus(_message.Message):
    __slots__ = ("id", "state", "sequence", "published_at", "ready_at", "started_at", "finished_at", "attempts", "last_error", "progress", "result", "result_dropped", "cancel_requested", "drop_reason", "version", "kind", "earlier_errors", "pause", "unhandled")
    ID_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    PUBLISHED_AT_FIELD_NUMBER: _ClassVar[int]
    READY_AT_FIELD_NUMBER: _ClassVar[int]
    STARTED_AT_FIELD_NUMBER: _ClassVar[int]
    FINISHED_AT_FIELD_NUMBER: _ClassVar[int]
    ATTEMPTS_FIELD_NUMBER: _ClassVar[int]
    LAST_ERROR_FIELD_NUMBER: _ClassVar[int]
    PROGRESS_FIELD_NUMBER: _ClassVar[int]
    RESULT_FIELD_NUMBER: _ClassVar[int]
    RESULT_DROPPED_FIELD_NUMBER: _ClassVar[int]
    CANCEL_REQUESTED_FIELD_NUMBER: _ClassVar[int]
    DROP_REASON_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    EARLIER_ERRORS_FIELD_NUMBER: _ClassVar[int]
    PAUSE_FIELD_NUMBER: _ClassVar[int]
    UNHANDLED_FIELD_NUMBER: _ClassVar[int]
    id: str
    state: JobState
    sequence: int
    published_at: _timestamp_pb2.Timestamp
    ready_at: _timestamp_pb2.Timestamp
    started_at: _timestamp_pb2.Timestamp
    finished_at: _timestamp_pb2.Timestamp
    attempts: int
    last_error: str
    progress: bytes
    result: bytes
    result_dropped: bool
    cancel_requested: bool
    drop_reason: DropReason
    version: int
    kind: str
    earlier_errors: _containers.RepeatedCompositeFieldContainer[EarlierError]
    pause: Pause
    unhandled: bool
    def __init__(self, id: _Optional[str] = ..., state: _Optional[_Union[JobState, str]] = ..., sequence: _Optional[int] = ..., published_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., ready_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., started_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., finished_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., attempts: _Optional[int] = ..., last_error: _Optional[str] = ..., progress: _Optional[bytes] = ..., result: _Optional[bytes] = ..., result_dropped: _Optional[bool] = ..., cancel_requested: _Optional[bool] = ..., drop_reason: _Optional[_Union[DropReason, str]] = ..., version: _Optional[int] = ..., kind: _Optional[str] = ..., earlier_errors: _Optional[_Iterable[_Union[EarlierError, _Mapping]]] = ..., pause: _Optional[_Union[Pause, _Mapping]] = ..., unhandled: _Optional[bool] = ...) -> None: ...

class EarlierError(_message.Message):
    __slots__ = ("error", "failed_at")
    ERROR_FIELD_NUMBER: _ClassVar[int]
    FAILED_AT_FIELD_NUMBER: _ClassVar[int]
    error: str
    failed_at: _timestamp_pb2.Timestamp
    def __init__(self, error: _Optional[str] = ..., failed_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ...) -> None: ...

class Pause(_message.Message):
    __slots__ = ("kind", "fairness_key", "paused_at", "paused_until")
    KIND_FIELD_NUMBER: _ClassVar[int]
    FAIRNESS_KEY_FIELD_NUMBER: _ClassVar[int]
    PAUSED_AT_FIELD_NUMBER: _ClassVar[int]
    PAUSED_UNTIL_FIELD_NUMBER: _ClassVar[int]
    kind: str
    fairness_key: str
    paused_at: _timestamp_pb2.Timestamp
    paused_until: _timestamp_pb2.Timestamp
    def __init__(self, kind: _Optional[str] = ..., fairness_key: _Optional[str] = ..., paused_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., paused_until: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ...) -> None: ...

class Delivery(_message.Message):
    __slots__ = ("receipt", "sequence", "attempt", "published_at", "lease_expires_at", "message", "lease_remaining", "last_attempt", "lease_duration", "ack_first", "start_first", "previous_attempt")
    RECEIPT_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    PUBLISHED_AT_FIELD_NUMBER: _ClassVar[int]
    LEASE_EXPIRES_AT_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    LEASE_REMAINING_FIELD_NUMBER: _ClassVar[int]
    LAST_ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    LEASE_DURATION_FIELD_NUMBER: _ClassVar[int]
    ACK_FIRST_FIELD_NUMBER: _ClassVar[int]
    START_FIRST_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    receipt: str
    sequence: int
    attempt: int
    published_at: _timestamp_pb2.Timestamp
    lease_expires_at: _timestamp_pb2.Timestamp
    message: Message
    lease_remaining: _duration_pb2.Duration
    last_attempt: bool
    lease_duration: _duration_pb2.Duration
    ack_first: bool
    start_first: bool
    previous_attempt: AttemptEnd
    def __init__(self, receipt: _Optional[str] = ..., sequence: _Optional[int] = ..., attempt: _Optional[int] = ..., published_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., lease_expires_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., message: _Optional[_Union[Message, _Mapping]] = ..., lease_remaining: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., last_attempt: _Optional[bool] = ..., lease_duration: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., ack_first: _Optional[bool] = ..., start_first: _Optional[bool] = ..., previous_attempt: _Optional[_Union[AttemptEnd, str]] = ...) -> None: ...

class ReceiptFailure(_message.Message):
    __slots__ = ("receipt", "reason")
    RECEIPT_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    receipt: str
    reason: ReceiptFailureReason
    def __init__(self, receipt: _Optional[str] = ..., reason: _Optional[_Union[ReceiptFailureReason, str]] = ...) -> None: ...
