"""Converts gRPC statuses into the client's errors.

Invariant: a status is BBQ's answer only if it has an ErrorInfo of BBQ's domain. Anything else comes from a
proxy or from the transport, and is a transport failure, except that a proxy's denial is final.
"""

from __future__ import annotations

from google.protobuf.any_pb2 import Any
from google.protobuf.empty_pb2 import Empty
from google.protobuf.message import DecodeError
from google.protobuf.unknown_fields import UnknownFieldSet

from . import errors, proto
from ._grpc import Code, Status
from .errors import BbqError
from .message import seconds
from .proto.error_details_pb2 import ErrorInfo, RetryInfo

DOMAIN = "bbq.v1"
# The field `details` of google.rpc.Status.
DETAILS_FIELD = 3
# The codes of a broken connection, a reset stream, and HTTP's 429 and 502 to 504.
_DOWN_CODES = (Code.UNAVAILABLE, Code.CANCELLED, Code.INTERNAL, Code.DEADLINE_EXCEEDED)
_CLASSES: dict[int, type[BbqError]] = {
    1: errors.Cancelled,
    3: errors.InvalidArgument,
    4: errors.DeadlineExceeded,
    5: errors.NotFound,
    6: errors.AlreadyExists,
    7: errors.PermissionDenied,
    8: errors.ResourceExhausted,
    9: errors.FailedPrecondition,
    10: errors.Aborted,
    11: errors.InvalidArgument,
    12: errors.Unimplemented,
    14: errors.Unavailable,
    16: errors.Unauthenticated,
}


def status_error(status: Status, address: str, path: str) -> BbqError:
    """The error for a call of the method `path` at `address` that has ended with `status`."""
    message = " ".join(status.message.split())
    info, retry = _read_details(status.details)
    if info.domain != DOMAIN and status.code == Code.PERMISSION_DENIED:
        return errors.PermissionDenied(
            f"a proxy at {address} denied {path}: {message}; allow that method in the proxy's policy",
            unprocessed=False,
        )
    if info.domain != DOMAIN:
        error = transport_failure(
            f"no answer from BBQ at {address}: {message} (gRPC code {int(status.code)})"
        )
        error.is_unprocessed, error._needs_person = status.is_refused, status.code not in _DOWN_CODES
        return error
    kind = _CLASSES.get(status.code, errors.Internal)
    if info.reason == "MESSAGE_NOT_FOUND":
        kind = errors.MessageNotFound
    return kind(
        message,
        reason=info.reason,
        retry_after=None if retry is None else seconds(retry.retry_delay),
        unprocessed=info.metadata.get("applied") == "no",
    )


def transport_failure(message: str) -> BbqError:
    error = errors.Unavailable(message)
    error._is_transport_failure = True
    return error


def refusal_error(refusal: proto.PublishError) -> BbqError:
    """The error for a message that an independent publish has refused."""
    kind = _CLASSES.get(refusal.code, errors.Internal)
    return kind(refusal.message, reason=refusal.reason, unprocessed=True)._with_storage_outcome()


def _read_details(status: bytes) -> tuple[ErrorInfo, RetryInfo | None]:
    """Reads an encoded google.rpc.Status. A malformed one has no details."""
    try:
        fields = UnknownFieldSet(Empty.FromString(status))
        listed = (fields[index] for index in range(len(fields)))
        details = [Any.FromString(field.data) for field in listed if field.field_number == DETAILS_FIELD]
        values = {detail.TypeName(): detail.value for detail in details}
        retry = values.get("google.rpc.RetryInfo")
        info = ErrorInfo.FromString(values.get("google.rpc.ErrorInfo", b""))
        return info, None if retry is None else RetryInfo.FromString(retry)
    except (DecodeError, TypeError):
        return ErrorInfo(), None
