import datetime

from bbq_client.proto import message_pb2 as _message_pb2
from google.protobuf import duration_pb2 as _duration_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class WorkerState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    WORKER_STATE_UNSPECIFIED: _ClassVar[WorkerState]
    WORKER_STATE_WORKING: _ClassVar[WorkerState]
    WORKER_STATE_DRAINING: _ClassVar[WorkerState]
    WORKER_STATE_LEAVING: _ClassVar[WorkerState]

class NackAction(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    NACK_ACTION_UNSPECIFIED: _ClassVar[NackAction]
    NACK_ACTION_RETRY: _ClassVar[NackAction]
    NACK_ACTION_DEAD_LETTER: _ClassVar[NackAction]
    NACK_ACTION_SNOOZE: _ClassVar[NackAction]
    NACK_ACTION_UNSTARTED: _ClassVar[NackAction]

class CancelResult(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    CANCEL_RESULT_UNSPECIFIED: _ClassVar[CancelResult]
    CANCEL_RESULT_CANCELLED: _ClassVar[CancelResult]
    CANCEL_RESULT_REQUESTED: _ClassVar[CancelResult]
    CANCEL_RESULT_TOO_LATE: _ClassVar[CancelResult]
WORKER_STATE_UNSPECIFIED: WorkerState
WORKER_STATE_WORKING: WorkerState
WORKER_STATE_DRAINING: WorkerState
WORKER_STATE_LEAVING: WorkerState
NACK_ACTION_UNSPECIFIED: NackAction
NACK_ACTION_RETRY: NackAction
NACK_ACTION_DEAD_LETTER: NackAction
NACK_ACTION_SNOOZE: NackAction
NACK_ACTION_UNSTARTED: NackAction
CANCEL_RESULT_UNSPECIFIED: CancelResult
CANCEL_RESULT_CANCELLED: CancelResult
CANCEL_RESULT_REQUESTED: CancelResult
CANCEL_RESULT_TOO_LATE: CancelResult

class PublishRequest(_message.Message):
    __slots__ = ("queue", "topic", "routing_key", "messages", "producer_id", "request_sequence", "first_unconfirmed_sequence", "independent", "stop_at_refusal")
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    ROUTING_KEY_FIELD_NUMBER: _ClassVar[int]
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    PRODUCER_ID_FIELD_NUMBER: _ClassVar[int]
    REQUEST_SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    FIRST_UNCONFIRMED_SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    INDEPENDENT_FIELD_NUMBER: _ClassVar[int]
    STOP_AT_REFUSAL_FIELD_NUMBER: _ClassVar[int]
    queue: str
    topic: str
    routing_key: str
    messages: _containers.RepeatedCompositeFieldContainer[_message_pb2.Message]
    producer_id: str
    request_sequence: int
    first_unconfirmed_sequence: int
    independent: bool
    stop_at_refusal: bool
    def __init__(self, queue: _Optional[str] = ..., topic: _Optional[str] = ..., routing_key: _Optional[str] = ..., messages: _Optional[_Iterable[_Union[_message_pb2.Message, _Mapping]]] = ..., producer_id: _Optional[str] = ..., request_sequence: _Optional[int] = ..., first_unconfirmed_sequence: _Optional[int] = ..., independent: _Optional[bool] = ..., stop_at_refusal: _Optional[bool] = ...) -> None: ...

class PublishResponse(_message.Message):
    __slots__ = ("results",)
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    results: _containers.RepeatedCompositeFieldContainer[PublishResult]
    def __init__(self, results: _Optional[_Iterable[_Union[PublishResult, _Mapping]]] = ...) -> None: ...

class PublishResult(_message.Message):
    __slots__ = ("sequence", "duplicate", "routed", "error")
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    DUPLICATE_FIELD_NUMBER: _ClassVar[int]
    ROUTED_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    sequence: int
    duplicate: bool
    routed: _containers.RepeatedCompositeFieldContainer[RoutedMessage]
    error: PublishError
    def __init__(self, sequence: _Optional[int] = ..., duplicate: _Optional[bool] = ..., routed: _Optional[_Iterable[_Union[RoutedMessage, _Mapping]]] = ..., error: _Optional[_Union[PublishError, _Mapping]] = ...) -> None: ...

class PublishError(_message.Message):
    __slots__ = ("code", "message", "reason", "metadata")
    class MetadataEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    CODE_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    METADATA_FIELD_NUMBER: _ClassVar[int]
    code: int
    message: str
    reason: str
    metadata: _containers.ScalarMap[str, str]
    def __init__(self, code: _Optional[int] = ..., message: _Optional[str] = ..., reason: _Optional[str] = ..., metadata: _Optional[_Mapping[str, str]] = ...) -> None: ...

class RoutedMessage(_message.Message):
    __slots__ = ("queue", "sequence")
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    queue: str
    sequence: int
    def __init__(self, queue: _Optional[str] = ..., sequence: _Optional[int] = ...) -> None: ...

class SubscribeRequest(_message.Message):
    __slots__ = ("queue", "max_in_flight", "max_in_flight_bytes", "lease_duration", "consumer_name", "concurrency", "session", "receipts", "max_prefetch", "status")
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    MAX_IN_FLIGHT_FIELD_NUMBER: _ClassVar[int]
    MAX_IN_FLIGHT_BYTES_FIELD_NUMBER: _ClassVar[int]
    LEASE_DURATION_FIELD_NUMBER: _ClassVar[int]
    CONSUMER_NAME_FIELD_NUMBER: _ClassVar[int]
    CONCURRENCY_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    RECEIPTS_FIELD_NUMBER: _ClassVar[int]
    MAX_PREFETCH_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    queue: str
    max_in_flight: int
    max_in_flight_bytes: int
    lease_duration: _duration_pb2.Duration
    consumer_name: str
    concurrency: int
    session: str
    receipts: _containers.RepeatedScalarFieldContainer[str]
    max_prefetch: int
    status: WorkerStatus
    def __init__(self, queue: _Optional[str] = ..., max_in_flight: _Optional[int] = ..., max_in_flight_bytes: _Optional[int] = ..., lease_duration: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., consumer_name: _Optional[str] = ..., concurrency: _Optional[int] = ..., session: _Optional[str] = ..., receipts: _Optional[_Iterable[str]] = ..., max_prefetch: _Optional[int] = ..., status: _Optional[_Union[WorkerStatus, _Mapping]] = ...) -> None: ...

class WorkerStatus(_message.Message):
    __slots__ = ("state", "busy_slots")
    STATE_FIELD_NUMBER: _ClassVar[int]
    BUSY_SLOTS_FIELD_NUMBER: _ClassVar[int]
    state: WorkerState
    busy_slots: int
    def __init__(self, state: _Optional[_Union[WorkerState, str]] = ..., busy_slots: _Optional[int] = ...) -> None: ...

class SubscribeResponse(_message.Message):
    __slots__ = ("deliveries", "lost", "number", "recall", "cancelled", "acks_may_wait")
    DELIVERIES_FIELD_NUMBER: _ClassVar[int]
    LOST_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    RECALL_FIELD_NUMBER: _ClassVar[int]
    CANCELLED_FIELD_NUMBER: _ClassVar[int]
    ACKS_MAY_WAIT_FIELD_NUMBER: _ClassVar[int]
    deliveries: _containers.RepeatedCompositeFieldContainer[_message_pb2.Delivery]
    lost: _containers.RepeatedCompositeFieldContainer[_message_pb2.ReceiptFailure]
    number: int
    recall: bool
    cancelled: _containers.RepeatedScalarFieldContainer[str]
    acks_may_wait: bool
    def __init__(self, deliveries: _Optional[_Iterable[_Union[_message_pb2.Delivery, _Mapping]]] = ..., lost: _Optional[_Iterable[_Union[_message_pb2.ReceiptFailure, _Mapping]]] = ..., number: _Optional[int] = ..., recall: _Optional[bool] = ..., cancelled: _Optional[_Iterable[str]] = ..., acks_may_wait: _Optional[bool] = ...) -> None: ...

class HeartbeatRequest(_message.Message):
    __slots__ = ("queue", "session", "number", "status", "last_response", "acks", "nacks", "renewal", "results", "progress")
    class ResultsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: bytes
        def __init__(self, key: _Optional[str] = ..., value: _Optional[bytes] = ...) -> None: ...
    class ProgressEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: bytes
        def __init__(self, key: _Optional[str] = ..., value: _Optional[bytes] = ...) -> None: ...
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    LAST_RESPONSE_FIELD_NUMBER: _ClassVar[int]
    ACKS_FIELD_NUMBER: _ClassVar[int]
    NACKS_FIELD_NUMBER: _ClassVar[int]
    RENEWAL_FIELD_NUMBER: _ClassVar[int]
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    PROGRESS_FIELD_NUMBER: _ClassVar[int]
    queue: str
    session: str
    number: int
    status: WorkerStatus
    last_response: int
    acks: _containers.RepeatedScalarFieldContainer[str]
    nacks: _containers.RepeatedCompositeFieldContainer[NackRequest]
    renewal: Renewal
    results: _containers.ScalarMap[str, bytes]
    progress: _containers.ScalarMap[str, bytes]
    def __init__(self, queue: _Optional[str] = ..., session: _Optional[str] = ..., number: _Optional[int] = ..., status: _Optional[_Union[WorkerStatus, _Mapping]] = ..., last_response: _Optional[int] = ..., acks: _Optional[_Iterable[str]] = ..., nacks: _Optional[_Iterable[_Union[NackRequest, _Mapping]]] = ..., renewal: _Optional[_Union[Renewal, _Mapping]] = ..., results: _Optional[_Mapping[str, bytes]] = ..., progress: _Optional[_Mapping[str, bytes]] = ...) -> None: ...

class Renewal(_message.Message):
    __slots__ = ("receipts", "lease_duration")
    RECEIPTS_FIELD_NUMBER: _ClassVar[int]
    LEASE_DURATION_FIELD_NUMBER: _ClassVar[int]
    receipts: _containers.RepeatedScalarFieldContainer[str]
    lease_duration: _duration_pb2.Duration
    def __init__(self, receipts: _Optional[_Iterable[str]] = ..., lease_duration: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ...) -> None: ...

class HeartbeatResponse(_message.Message):
    __slots__ = ("failures", "lease_duration", "renew_after", "cancelled")
    FAILURES_FIELD_NUMBER: _ClassVar[int]
    LEASE_DURATION_FIELD_NUMBER: _ClassVar[int]
    RENEW_AFTER_FIELD_NUMBER: _ClassVar[int]
    CANCELLED_FIELD_NUMBER: _ClassVar[int]
    failures: _containers.RepeatedCompositeFieldContainer[_message_pb2.ReceiptFailure]
    lease_duration: _duration_pb2.Duration
    renew_after: _duration_pb2.Duration
    cancelled: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, failures: _Optional[_Iterable[_Union[_message_pb2.ReceiptFailure, _Mapping]]] = ..., lease_duration: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., renew_after: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., cancelled: _Optional[_Iterable[str]] = ...) -> None: ...

class ReceiveRequest(_message.Message):
    __slots__ = ("queue", "max_messages", "wait", "lease_duration", "consumer_name")
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    MAX_MESSAGES_FIELD_NUMBER: _ClassVar[int]
    WAIT_FIELD_NUMBER: _ClassVar[int]
    LEASE_DURATION_FIELD_NUMBER: _ClassVar[int]
    CONSUMER_NAME_FIELD_NUMBER: _ClassVar[int]
    queue: str
    max_messages: int
    wait: _duration_pb2.Duration
    lease_duration: _duration_pb2.Duration
    consumer_name: str
    def __init__(self, queue: _Optional[str] = ..., max_messages: _Optional[int] = ..., wait: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., lease_duration: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., consumer_name: _Optional[str] = ...) -> None: ...

class ReceiveResponse(_message.Message):
    __slots__ = ("deliveries",)
    DELIVERIES_FIELD_NUMBER: _ClassVar[int]
    deliveries: _containers.RepeatedCompositeFieldContainer[_message_pb2.Delivery]
    def __init__(self, deliveries: _Optional[_Iterable[_Union[_message_pb2.Delivery, _Mapping]]] = ...) -> None: ...

class AckRequest(_message.Message):
    __slots__ = ("queue", "receipts", "results", "any_attempt", "leave")
    class ResultsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: bytes
        def __init__(self, key: _Optional[str] = ..., value: _Optional[bytes] = ...) -> None: ...
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    RECEIPTS_FIELD_NUMBER: _ClassVar[int]
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    ANY_ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    LEAVE_FIELD_NUMBER: _ClassVar[int]
    queue: str
    receipts: _containers.RepeatedScalarFieldContainer[str]
    results: _containers.ScalarMap[str, bytes]
    any_attempt: bool
    leave: bool
    def __init__(self, queue: _Optional[str] = ..., receipts: _Optional[_Iterable[str]] = ..., results: _Optional[_Mapping[str, bytes]] = ..., any_attempt: _Optional[bool] = ..., leave: _Optional[bool] = ...) -> None: ...

class AckResponse(_message.Message):
    __slots__ = ("failures",)
    FAILURES_FIELD_NUMBER: _ClassVar[int]
    failures: _containers.RepeatedCompositeFieldContainer[_message_pb2.ReceiptFailure]
    def __init__(self, failures: _Optional[_Iterable[_Union[_message_pb2.ReceiptFailure, _Mapping]]] = ...) -> None: ...

class NackRequest(_message.Message):
    __slots__ = ("queue", "receipts", "delay", "action", "reason", "leave")
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    RECEIPTS_FIELD_NUMBER: _ClassVar[int]
    DELAY_FIELD_NUMBER: _ClassVar[int]
    ACTION_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    LEAVE_FIELD_NUMBER: _ClassVar[int]
    queue: str
    receipts: _containers.RepeatedScalarFieldContainer[str]
    delay: _duration_pb2.Duration
    action: NackAction
    reason: str
    leave: bool
    def __init__(self, queue: _Optional[str] = ..., receipts: _Optional[_Iterable[str]] = ..., delay: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., action: _Optional[_Union[NackAction, str]] = ..., reason: _Optional[str] = ..., leave: _Optional[bool] = ...) -> None: ...

class NackResponse(_message.Message):
    __slots__ = ("failures",)
    FAILURES_FIELD_NUMBER: _ClassVar[int]
    failures: _containers.RepeatedCompositeFieldContainer[_message_pb2.ReceiptFailure]
    def __init__(self, failures: _Optional[_Iterable[_Union[_message_pb2.ReceiptFailure, _Mapping]]] = ...) -> None: ...

class ExtendRequest(_message.Message):
    __slots__ = ("queue", "receipts", "lease_duration", "progress", "start")
    class ProgressEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: bytes
        def __init__(self, key: _Optional[str] = ..., value: _Optional[bytes] = ...) -> None: ...
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    RECEIPTS_FIELD_NUMBER: _ClassVar[int]
    LEASE_DURATION_FIELD_NUMBER: _ClassVar[int]
    PROGRESS_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    queue: str
    receipts: _containers.RepeatedScalarFieldContainer[str]
    lease_duration: _duration_pb2.Duration
    progress: _containers.ScalarMap[str, bytes]
    start: bool
    def __init__(self, queue: _Optional[str] = ..., receipts: _Optional[_Iterable[str]] = ..., lease_duration: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., progress: _Optional[_Mapping[str, bytes]] = ..., start: _Optional[bool] = ...) -> None: ...

class ExtendResponse(_message.Message):
    __slots__ = ("failures", "cancelled")
    FAILURES_FIELD_NUMBER: _ClassVar[int]
    CANCELLED_FIELD_NUMBER: _ClassVar[int]
    failures: _containers.RepeatedCompositeFieldContainer[_message_pb2.ReceiptFailure]
    cancelled: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, failures: _Optional[_Iterable[_Union[_message_pb2.ReceiptFailure, _Mapping]]] = ..., cancelled: _Optional[_Iterable[str]] = ...) -> None: ...

class TransactRequest(_message.Message):
    __slots__ = ("acks", "publishes", "producer_id", "request_sequence", "first_unconfirmed_sequence")
    ACKS_FIELD_NUMBER: _ClassVar[int]
    PUBLISHES_FIELD_NUMBER: _ClassVar[int]
    PRODUCER_ID_FIELD_NUMBER: _ClassVar[int]
    REQUEST_SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    FIRST_UNCONFIRMED_SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    acks: _containers.RepeatedCompositeFieldContainer[AckRequest]
    publishes: _containers.RepeatedCompositeFieldContainer[PublishRequest]
    producer_id: str
    request_sequence: int
    first_unconfirmed_sequence: int
    def __init__(self, acks: _Optional[_Iterable[_Union[AckRequest, _Mapping]]] = ..., publishes: _Optional[_Iterable[_Union[PublishRequest, _Mapping]]] = ..., producer_id: _Optional[str] = ..., request_sequence: _Optional[int] = ..., first_unconfirmed_sequence: _Optional[int] = ...) -> None: ...

class TransactResponse(_message.Message):
    __slots__ = ("publishes",)
    PUBLISHES_FIELD_NUMBER: _ClassVar[int]
    publishes: _containers.RepeatedCompositeFieldContainer[PublishResponse]
    def __init__(self, publishes: _Optional[_Iterable[_Union[PublishResponse, _Mapping]]] = ...) -> None: ...

class GetMessageRequest(_message.Message):
    __slots__ = ("queue", "id", "wait", "version", "include_message")
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    WAIT_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    INCLUDE_MESSAGE_FIELD_NUMBER: _ClassVar[int]
    queue: str
    id: str
    wait: _duration_pb2.Duration
    version: int
    include_message: bool
    def __init__(self, queue: _Optional[str] = ..., id: _Optional[str] = ..., wait: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., version: _Optional[int] = ..., include_message: _Optional[bool] = ...) -> None: ...

class GetMessageResponse(_message.Message):
    __slots__ = ("status", "retry_after", "message", "dead_letter_queue", "dead_letter_sequence", "consumer_name", "may_cancel", "may_redrive")
    STATUS_FIELD_NUMBER: _ClassVar[int]
    RETRY_AFTER_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    DEAD_LETTER_QUEUE_FIELD_NUMBER: _ClassVar[int]
    DEAD_LETTER_SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    CONSUMER_NAME_FIELD_NUMBER: _ClassVar[int]
    MAY_CANCEL_FIELD_NUMBER: _ClassVar[int]
    MAY_REDRIVE_FIELD_NUMBER: _ClassVar[int]
    status: _message_pb2.MessageStatus
    retry_after: _duration_pb2.Duration
    message: _message_pb2.Message
    dead_letter_queue: str
    dead_letter_sequence: int
    consumer_name: str
    may_cancel: bool
    may_redrive: bool
    def __init__(self, status: _Optional[_Union[_message_pb2.MessageStatus, _Mapping]] = ..., retry_after: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., message: _Optional[_Union[_message_pb2.Message, _Mapping]] = ..., dead_letter_queue: _Optional[str] = ..., dead_letter_sequence: _Optional[int] = ..., consumer_name: _Optional[str] = ..., may_cancel: _Optional[bool] = ..., may_redrive: _Optional[bool] = ...) -> None: ...

class CancelMessageRequest(_message.Message):
    __slots__ = ("queue", "id", "sequence")
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    queue: str
    id: str
    sequence: int
    def __init__(self, queue: _Optional[str] = ..., id: _Optional[str] = ..., sequence: _Optional[int] = ...) -> None: ...

class CancelMessageResponse(_message.Message):
    __slots__ = ("result", "status")
    RESULT_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    result: CancelResult
    status: _message_pb2.MessageStatus
    def __init__(self, result: _Optional[_Union[CancelResult, str]] = ..., status: _Optional[_Union[_message_pb2.MessageStatus, _Mapping]] = ...) -> None: ...
