"""The client's exceptions: one class per gRPC status code, and the permanent failures of handlers.

This module also converts gRPC statuses and connection failures into those exceptions.
"""

from __future__ import annotations

from collections.abc import Iterator

from google.protobuf.any_pb2 import Any
from google.protobuf.duration_pb2 import Duration
from google.protobuf.message import DecodeError

from .proto import ReceiptFailure, ReceiptFailureReason

__all__ = [
    "Aborted",
    "AlreadyExists",
    "BbqError",
    "Cancelled",
    "CertificateError",
    "Closed",
    "ConnectFailed",
    "DeadlineExceeded",
    "FailedPrecondition",
    "Internal",
    "InvalidArgument",
    "InvalidJson",
    "NotFound",
    "Permanent",
    "PermissionDenied",
    "ProfileError",
    "ReceiptError",
    "ResourceExhausted",
    "Unauthenticated",
    "Unavailable",
    "Unimplemented",
]


# The response header in which a node names the cluster's leader. It is empty if the node has none.
LEADER_HEADER = "bbq-leader"
# The response header that lists the addresses of all nodes.
NODES_HEADER = "bbq-nodes"
# The reasons with which UNAVAILABLE means that the server did not process the call.
_UNPROCESSED_REASONS = frozenset({"DRAINING", "NO_LEADER"})


class BbqError(Exception):
    """The base class of the client's errors.

    Attributes:
        code: The name of the gRPC status code, or "none" for an error that is not a status.
        message: One line for people to read.
        reason: The server's machine-readable reason, such as QUEUE_NOT_FOUND, or None.
        retry_after: The seconds that the server asks the client to wait before a retry, or None.
        is_unprocessed: True if the call certainly had no effect; False if it may have had one.
    """

    code = "UNKNOWN"
    # Whether this class of error implies that the call had no effect.
    _implies_unprocessed = False
    # Whether the error came from a node that has no leader.
    _is_leaderless = False
    # Of several failed connection attempts, the error with the highest value is reported.
    _relevance = 0

    def __init__(
        self,
        message: str,
        *,
        reason: str | None = None,
        retry_after: float | None = None,
        unprocessed: bool | None = None,
    ) -> None:
        super().__init__(message)
        self.message = message
        self.reason = reason
        self.retry_after = retry_after
        implied = self._implies_unprocessed or reason in _UNPROCESSED_REASONS
        self.is_unprocessed = implied if unprocessed is None else unprocessed

    def _append(self, text: str) -> None:
        self.message = f"{self.message}; {text}"
        self.args = (self.message,)


class NotFound(BbqError):
    """The queue, topic, schedule or token does not exist."""

    code = "NOT_FOUND"
    _implies_unprocessed = True


class AlreadyExists(BbqError):
    """The resource already exists with different settings."""

    code = "ALREADY_EXISTS"
    _implies_unprocessed = True


class InvalidArgument(BbqError):
    """The request is invalid; retrying it will fail again."""

    code = "INVALID_ARGUMENT"
    _implies_unprocessed = True


class FailedPrecondition(BbqError):
    """The request is valid, but not for the queue's current settings or state."""

    code = "FAILED_PRECONDITION"
    _implies_unprocessed = True


class Aborted(BbqError):
    """A transaction has a stale receipt, or an upload stalled."""

    code = "ABORTED"
    _implies_unprocessed = True


class ResourceExhausted(BbqError):
    """A queue, connection or server limit was reached, or a message is too large."""

    code = "RESOURCE_EXHAUSTED"
    _implies_unprocessed = True


class Unauthenticated(BbqError):
    """The token is missing, unknown or expired."""

    code = "UNAUTHENTICATED"
    _implies_unprocessed = True


class PermissionDenied(BbqError):
    """The token lacks the permission for this call."""

    code = "PERMISSION_DENIED"
    _implies_unprocessed = True


class Unavailable(BbqError):
    """The server is unreachable, shutting down or without a leader."""

    code = "UNAVAILABLE"


class ConnectFailed(Unavailable):
    """No connection could be made, or the server refused the client's certificate. The call had no effect."""

    _implies_unprocessed = True


class CertificateError(BbqError):
    """The server's certificate is not trusted. Retrying does not help."""

    code = "UNAVAILABLE"
    _implies_unprocessed = True


class DeadlineExceeded(BbqError):
    """No response arrived before the deadline."""

    code = "DEADLINE_EXCEEDED"


class Cancelled(BbqError):
    """The server or a proxy cancelled the call."""

    code = "CANCELLED"


class Closed(Cancelled):
    """The client or the publisher was closed before or during the call."""


class LoopStopped(Closed):
    """The client's event loop has stopped, or has cancelled the client's tasks."""


class Unimplemented(BbqError):
    """The server does not implement this method."""

    code = "UNIMPLEMENTED"
    _implies_unprocessed = True


class Internal(BbqError):
    """The server or a proxy failed unexpectedly, or violated the protocol."""

    code = "INTERNAL"


class ProfileError(BbqError):
    """The profile is missing or invalid."""

    code = "none"
    _implies_unprocessed = True


class ReceiptError(BbqError):
    """The server rejected a receipt. `why` names a `proto.ReceiptFailureReason`, such as SUPERSEDED."""

    code = "none"
    _implies_unprocessed = True

    def __init__(self, receipt: str, why: str) -> None:
        super().__init__(f"receipt {receipt} was rejected: {why}")
        self.receipt = receipt
        self.why = why

    def __reduce__(self) -> tuple[object, ...]:
        """Lets it be pickled, as a process pool does."""
        return type(self), (self.receipt, self.why)

    @classmethod
    def of(cls, failure: ReceiptFailure) -> ReceiptError:
        """Converts a failure in an Ack, Nack or Extend response."""
        return cls(failure.receipt, ReceiptFailureReason(failure.reason or ReceiptFailureReason.INVALID).name)


class Permanent(Exception):
    """Raise this in a handler to dead-letter the message immediately, without further attempts."""


class InvalidJson(Permanent, ValueError):
    """A body is not JSON, or not of the expected type. Unless a handler catches it, it is `Permanent`."""


_CLASSES: dict[int, type[BbqError]] = {
    1: Cancelled,
    3: InvalidArgument,
    4: DeadlineExceeded,
    5: NotFound,
    6: AlreadyExists,
    7: PermissionDenied,
    8: ResourceExhausted,
    9: FailedPrecondition,
    10: Aborted,
    11: InvalidArgument,
    12: Unimplemented,
    14: Unavailable,
    16: Unauthenticated,
}


def from_status(code: int, message: str, details: bytes, leader: str | bytes | None = None) -> BbqError:
    """Converts a gRPC status. `details` is `grpc-status-details-bin`, `leader` the `bbq-leader` header."""
    reason, retry_after = _details(details)
    kind = _CLASSES.get(code, Internal)
    text = " ".join(message.split()) or kind.code
    error = kind(text, reason=reason, retry_after=retry_after)
    error._is_leaderless = leader is not None and not leader
    return error


def _details(status: bytes) -> tuple[str | None, float | None]:
    """Extracts ErrorInfo's reason and RetryInfo's delay from an encoded google.rpc.Status."""
    reason: str | None = None
    retry_after: float | None = None
    try:
        for detail in (Any.FromString(value) for number, value in _fields(status) if number == 3):
            first = next((value for number, value in _fields(detail.value) if number == 1), b"")
            if detail.type_url.endswith("/google.rpc.ErrorInfo"):
                reason = first.decode()
            elif detail.type_url.endswith("/google.rpc.RetryInfo"):
                delay = Duration.FromString(first)
                retry_after = delay.seconds + delay.nanos / 1e9
    except (ValueError, IndexError, DecodeError):
        # Malformed details are ignored: the code and the message still describe the error.
        pass
    return reason, retry_after


def _fields(message: bytes) -> Iterator[tuple[int, bytes]]:
    """Yields the length-delimited fields of a protobuf message.

    Parsed by hand, because registering the google.rpc types would clash with other packages that do.
    """
    offset = 0

    def number() -> int:
        nonlocal offset
        value = shift = 0
        while True:
            byte = message[offset]
            offset += 1
            value |= (byte & 0x7F) << shift
            shift += 7
            if byte < 0x80:
                return value

    while offset < len(message):
        key = number()
        if key & 7 == 2:
            end = number() + offset
            yield key >> 3, message[offset:end]
            offset = end
        elif key & 7 == 0:
            number()
        else:
            offset += 8 if key & 7 == 1 else 4


def connect_error(address: str, why: str) -> BbqError:
    """Converts the cause of a failed connection attempt into an error with a remedy."""
    error = ConnectFailed(f"cannot reach {address}: {why}")
    if why == "connection refused":
        error._append("is the server running? start it with `bbq serve`")
        error._relevance = 2
    elif why.startswith("no response"):
        error._append("is the server running there?")
        error._relevance = 1
    elif "TLS" in why or "HTTP/2" in why:
        error._relevance = 3
    return error


def client_certificate_error(address: str, why: str) -> BbqError:
    """The error for a server that refused the client's certificate. A renewed one may succeed."""
    error = ConnectFailed(
        f"cannot reach {address}: {why}; the server refused the profile's `client_certificate`: "
        "it may be missing, expired, revoked or from another authority"
    )
    error._relevance = 4
    return error


def server_certificate_error(address: str, why: str) -> BbqError:
    """The error for a server whose certificate is not trusted."""
    error = CertificateError(
        f"cannot reach {address}: certificate refused: {why}; it is for another host, or its CA is not "
        "trusted: name the server's CA in BBQ_CA_FILE or the profile's `ca`"
    )
    error._relevance = 5
    return error
