"""The client's exceptions: one class per gRPC status code, and the permanent failures of handlers."""

from __future__ import annotations

import copy
from typing import Self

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
    "MessageNotFound",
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

# The endings with which an error says whether its call has stored anything.
_NOTHING_STORED, _STORAGE_UNKNOWN = "nothing was stored", "it is not known whether anything was stored"


class BbqError(Exception):
    """The base class of the client's errors.

    Attributes:
        code: The name of the gRPC status code, or "none" for an error that is not a status.
        message: One line for people to read.
        reason: The server's machine-readable reason, such as QUEUE_NOT_FOUND, or None.
        retry_after: The seconds that the server asks the client to wait before a retry, or None.
        is_unprocessed: True if the call certainly had no effect; False if it may have had one.
        stored: If a publisher has stopped with this error, how many messages it has stored since its
            last flush or error. Otherwise None. With one call in flight, they are its first messages.
        not_stored: Likewise, the messages that were refused or never sent, including the one whose `publish`
            raised this error.
        unknown: Likewise, the messages whose call got no answer. Publishing them again may store them twice.
    """

    code = "UNKNOWN"
    stored: int | None = None
    not_stored: int | None = None
    unknown: int | None = None
    # Whether this class of error implies that the call had no effect.
    _implies_unprocessed = False
    # Whether the answer was not BBQ's, or there was none.
    _is_transport_failure = False
    # Whether that failure looks like a wrong address or certificate, and not like a server that is down.
    _needs_person = False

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
        self.is_unprocessed = self._implies_unprocessed if unprocessed is None else unprocessed

    def copy(self) -> Self:
        """A copy without the traceback, for another caller of a shared call."""
        return copy.copy(self)

    def _with_storage_outcome(self) -> Self:
        self._append(_NOTHING_STORED if self.is_unprocessed else _STORAGE_UNKNOWN)
        return self

    @property
    def _cause_text(self) -> str:
        """The message without its note on storage, which is about one call and not about a whole publisher."""
        return self.message.removesuffix(f"; {_NOTHING_STORED}").removesuffix(f"; {_STORAGE_UNKNOWN}")

    def _with_counts(self, *, stored: int, not_stored: int, unknown: int) -> Self:
        """Turns the error of a publisher's first failed message into the error of the publisher."""
        self.stored, self.not_stored, self.unknown = stored, not_stored, unknown
        self.is_unprocessed = stored == 0 and unknown == 0
        self.message = self._cause_text
        counts = f"{stored} stored, {not_stored} not stored, {unknown} unknown"
        remedy = "resume after the stored messages, unless several calls were in flight"
        self._append(f"the publisher has stopped: {counts}; {remedy}")
        return self

    def _after(self, previous: BbqError | None) -> Self:
        """Explains a timeout by the error of the previous attempt."""
        if previous is not None:
            self._append(f"previous error: {previous}")
        return self

    def _append(self, text: str) -> None:
        self.message = f"{self.message}; {text}"
        self.args = (self.message,)


class NotFound(BbqError):
    """The queue, topic, schedule, token or message does not exist."""

    code = "NOT_FOUND"
    _implies_unprocessed = True


class MessageNotFound(NotFound):
    """The queue knows no message with this id: there was none, or its outcome is no longer kept."""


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
    """A transaction has a stale receipt, an upload stalled, or a worker's slots for a queue are stuck."""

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
    """The token lacks the permission for this call. Without a `reason`, a proxy has denied the call."""

    code = "PERMISSION_DENIED"
    _implies_unprocessed = True


class Unavailable(BbqError):
    """The server is unreachable, shutting down or without a leader, or the answer was not BBQ's."""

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
    """The server cancelled the call."""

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
    """The server failed unexpectedly or violated the protocol, or a part of the client has failed."""

    code = "INTERNAL"


def fatal_error(part: str, cause: BaseException) -> Internal:
    """The error for an unexpected exception in one of the client's own tasks or threads."""
    error = Internal(f"{part} has failed: {cause!r}")
    error.__cause__ = cause
    return error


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
        """Converts a failure in a response. A reason that this version does not know counts as INVALID."""
        known = ReceiptFailureReason.DESCRIPTOR.values_by_number.get(failure.reason)
        return cls(
            failure.receipt, known.name.removeprefix("RECEIPT_FAILURE_REASON_") if known else "INVALID"
        )


class Permanent(Exception):
    """Raise this in a handler to dead-letter the message immediately, without further attempts."""


class InvalidJson(Permanent, ValueError):
    """A body is not JSON, or not of the expected type. Unless a handler catches it, it is `Permanent`."""
