//! The client's error type, and its conversion from and to `tonic::Status`.
//!
//! Invariants:
//! - An error's message is a single line.
//! - An error is marked as unprocessed only if the server certainly did nothing. Retries depend on that.
//! - An error created by the client passes through tonic's stubs unchanged, as the source of a `Status`.

use std::error::Error as _;
use std::iter::successors;
use std::sync::Arc;
use std::time::Duration;

use http::Request;
use tonic::body::Body;
use tonic::{Code, Status};
use tonic_types::StatusExt;

/// The error reasons that blame a failed publish on individual messages or on the size of the batch. Reasons
/// with the status code INVALID_ARGUMENT are not listed, because that code always has this meaning.
const MESSAGE_SPECIFIC_REASONS: [&str; 8] = [
    "PRIORITY_NOT_SUPPORTED",
    "ORDERING_KEY_NOT_SUPPORTED",
    "FAIRNESS_KEY_NOT_SUPPORTED",
    "DEDUPLICATION_DISABLED",
    "LIMIT_EXCEEDED",
    "REQUEST_TOO_LARGE",
    "TOO_MANY_DELAYED_MESSAGES",
    "TOO_MANY_DEDUPLICATION_IDS",
];

/// The details of a failed call, from the server's status or from the client itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CallError {
    /// A one-line description for humans. Its wording may change; match on `reason` instead.
    pub message: String,
    /// The machine-readable reason from `google.rpc.ErrorInfo`, such as `QUEUE_NOT_FOUND`.
    pub reason: Option<String>,
    /// How long to wait before retrying, from `google.rpc.RetryInfo`.
    pub retry_after: Option<Duration>,
    /// Whether it is certain that the server did nothing.
    pub(crate) unprocessed: bool,
}

/// Why an ack, nack or extension failed for one receipt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ReceiptFailure {
    /// The message has been redelivered since, with a new receipt.
    Superseded,
    /// The lease expired, and the message is waiting for redelivery.
    Expired,
    /// The message has been acked, purged or dropped.
    Gone,
    /// The message has become a dead letter, for example because the lease of its last attempt ended.
    DeadLettered,
    /// The queue's `processing_timeout` has ended the lease.
    TimedOut,
    /// The receipt is malformed or belongs to another queue.
    Invalid,
}

/// Any failure of a call, a connection or a profile.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// There is no such queue, topic, schedule or token.
    #[error("{}", .0.message)]
    NotFound(CallError),
    /// A resource with that name exists with different settings.
    #[error("{}", .0.message)]
    AlreadyExists(CallError),
    /// The request is invalid, so retrying it cannot succeed.
    #[error("{}", .0.message)]
    InvalidArgument(CallError),
    /// The request is valid, but the current state forbids it: for example, deleting a queue that another
    /// queue refers to.
    #[error("{}", .0.message)]
    FailedPrecondition(CallError),
    /// The call conflicted with another, or a transaction contained a stale receipt.
    #[error("{}", .0.message)]
    Aborted(CallError),
    /// A queue, a connection or the server is full.
    #[error("{}", .0.message)]
    ResourceExhausted(CallError),
    /// The token or certificate is missing, unknown, expired or revoked.
    #[error("{}", .0.message)]
    Unauthenticated(CallError),
    /// The token lacks the permission for this call on this resource.
    #[error("{}", .0.message)]
    PermissionDenied(CallError),
    /// The server is shutting down or has no leader, or the connection was lost. The call may have taken
    /// effect; see [`Error::is_unprocessed`].
    #[error("{}", .0.message)]
    Unavailable(CallError),
    /// The deadline passed. The call may have taken effect; see [`Error::is_unprocessed`].
    #[error("{}", .0.message)]
    DeadlineExceeded(CallError),
    /// The call was cancelled.
    #[error("{}", .0.message)]
    Cancelled(CallError),
    /// The server does not implement this call.
    #[error("{}", .0.message)]
    Unimplemented(CallError),
    /// An internal error of the server, or a protocol violation by the server or a proxy.
    #[error("{}", .0.message)]
    Internal(CallError),
    /// [`Client::close`](crate::Client::close) was called on the client or a clone of it.
    #[error("{}", .0.message)]
    Closed(CallError),
    /// No connection could be made.
    #[error("cannot reach {url}: {reason}")]
    Connect {
        /// The node's URL.
        url: String,
        /// The cause, with a hint if one is known.
        reason: String,
    },
    /// The TLS handshake failed because of a certificate. Retrying does not help.
    #[error("cannot reach {url}: {reason}")]
    Certificate {
        /// The node's URL.
        url: String,
        /// The cause, with a hint.
        reason: String,
    },
    /// The profile is missing or invalid.
    #[error("{0}")]
    Profile(String),
    /// The server rejected the receipt of an ack, nack or extension.
    #[error("receipt {receipt} changed nothing: {reason}")]
    Receipt {
        /// The receipt as it was sent.
        receipt: String,
        /// Why the receipt was rejected.
        reason: ReceiptFailure,
    },
}

impl Error {
    /// Whether the same call may succeed later. That does not make a retry safe: check
    /// [`Error::is_unprocessed`] before repeating a call that is not idempotent.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Unavailable(_)
            | Self::DeadlineExceeded(_)
            | Self::Aborted(_)
            | Self::Connect { .. }
            | Self::ResourceExhausted(_) => true,
            Self::NotFound(_)
            | Self::AlreadyExists(_)
            | Self::InvalidArgument(_)
            | Self::FailedPrecondition(_)
            | Self::Unauthenticated(_)
            | Self::PermissionDenied(_)
            | Self::Cancelled(_)
            | Self::Unimplemented(_)
            | Self::Internal(_)
            | Self::Closed(_)
            | Self::Certificate { .. }
            | Self::Profile(_)
            | Self::Receipt { .. } => false,
        }
    }

    /// The server's machine-readable reason, such as `QUEUE_NOT_FOUND`, if it sent one.
    #[must_use]
    pub fn reason(&self) -> Option<&str> {
        self.details()?.reason.as_deref()
    }

    /// How long the server asked the client to wait before retrying, if it did.
    #[must_use]
    pub fn retry_after(&self) -> Option<Duration> {
        self.details()?.retry_after
    }

    /// Whether it is certain that the call had no effect: nothing was stored, nothing was settled.
    #[must_use]
    pub fn is_unprocessed(&self) -> bool {
        match self {
            Self::Connect { .. } | Self::Certificate { .. } | Self::Profile(_) => true,
            _ => self.details().is_some_and(|details| details.unprocessed),
        }
    }

    /// Appends a note to the error message that says whether anything was stored, if the status code alone
    /// does not tell the caller.
    pub(crate) fn with_storage_note(mut self) -> Self {
        let unprocessed = self.is_unprocessed();
        if let Self::Unavailable(details)
        | Self::DeadlineExceeded(details)
        | Self::Cancelled(details)
        | Self::Unimplemented(details)
        | Self::Internal(details) = &mut self
        {
            details.message += if unprocessed {
                "; nothing was stored"
            } else {
                "; it is not known whether anything was stored"
            };
        }
        self
    }

    /// The details of a failed call; `None` for connection, profile and receipt errors.
    #[must_use]
    pub fn details(&self) -> Option<&CallError> {
        match self {
            Self::NotFound(details)
            | Self::AlreadyExists(details)
            | Self::InvalidArgument(details)
            | Self::FailedPrecondition(details)
            | Self::Aborted(details)
            | Self::ResourceExhausted(details)
            | Self::Unauthenticated(details)
            | Self::PermissionDenied(details)
            | Self::Unavailable(details)
            | Self::DeadlineExceeded(details)
            | Self::Cancelled(details)
            | Self::Unimplemented(details)
            | Self::Internal(details)
            | Self::Closed(details) => Some(details),
            Self::Connect { .. } | Self::Certificate { .. } | Self::Profile(_) | Self::Receipt { .. } => None,
        }
    }

    /// Whether a publish failed because of individual messages or the size of its batch. If so, a part of the
    /// batch may succeed when it is sent separately.
    pub(crate) fn is_message_specific(&self) -> bool {
        let has_reason = self.reason().is_some_and(|reason| MESSAGE_SPECIFIC_REASONS.contains(&reason));
        self.is_unprocessed() && (has_reason || matches!(self, Self::InvalidArgument(_)))
    }

    /// Clears the claim that the server did nothing, because an earlier attempt or part of the call may have
    /// been processed. An exhausted limit does not rule that out: the attempt may arrive late, and find room.
    pub(crate) fn mark_maybe_processed(mut self) -> Self {
        if let Self::Connect { .. } = self {
            return Self::unavailable(self.to_string());
        }
        if let Self::Unavailable(details)
        | Self::DeadlineExceeded(details)
        | Self::Unimplemented(details)
        | Self::ResourceExhausted(details)
        | Self::Unauthenticated(details)
        | Self::PermissionDenied(details) = &mut self
        {
            details.unprocessed = false;
        }
        self
    }

    /// An error for a lost connection or a server that is shutting down. The call may have been processed.
    pub(crate) fn unavailable(message: impl Into<String>) -> Self {
        let message = message.into();
        // In TLS 1.3, the server rejects our certificate only after our side of the handshake has completed.
        match describe_certificate_rejection(&message) {
            Some(message) if is_client_certificate_expired(&message) => Self::unprocessed(message),
            Some(message) => {
                Self::Unauthenticated(CallError { unprocessed: true, ..CallError::local(message) })
            }
            None => Self::Unavailable(CallError::local(message)),
        }
    }

    /// UNAVAILABLE for a call that the server certainly did not process.
    pub(crate) fn unprocessed(message: impl Into<String>) -> Self {
        Self::Unavailable(CallError { unprocessed: true, ..CallError::local(message) })
    }

    /// An error for a deadline that passed before the call was sent. `previous` is the previous attempt's
    /// error.
    pub(crate) fn no_connection(deadline: Duration, previous: Option<&Self>) -> Self {
        let previous = previous.map(|error| format!("; previous error: {error}")).unwrap_or_default();
        let message = format!("no connection within {deadline:?}{previous}");
        Self::DeadlineExceeded(CallError { unprocessed: true, ..CallError::local(message) })
    }

    /// An error for a deadline that passed after the call was sent. `previous` is the previous attempt's
    /// error.
    pub(crate) fn no_response(deadline: Duration, previous: Option<&Self>) -> Self {
        let previous = previous.map(|error| format!("; previous error: {error}")).unwrap_or_default();
        Self::DeadlineExceeded(CallError::local(format!("no response within {deadline:?}{previous}")))
    }

    /// An error for a call that was not sent because the client is closed.
    pub(crate) fn closed() -> Self {
        Self::Closed(CallError {
            unprocessed: true,
            ..CallError::local(
                "the client or one of its clones was closed; create a new one with `Client::connect`",
            )
        })
    }

    /// An error for a call that was in progress when the client was closed.
    pub(crate) fn closed_during_call() -> Self {
        Self::Closed(CallError::local("the client was closed; whether the call had an effect is not known"))
    }

    pub(crate) fn internal(message: impl Into<String>) -> Self {
        Self::Internal(CallError::local(message))
    }

    /// The status that carries this error through tonic's generated clients.
    pub(crate) fn into_status(self) -> Status {
        let code = match &self {
            Self::Connect { .. } | Self::Certificate { .. } | Self::Unavailable(_) => Code::Unavailable,
            Self::Cancelled(_) | Self::Closed(_) => Code::Cancelled,
            Self::ResourceExhausted(_) => Code::ResourceExhausted,
            Self::DeadlineExceeded(_) => Code::DeadlineExceeded,
            _ => Code::Internal,
        };
        let mut status = Status::new(code, self.to_string());
        status.set_source(Arc::new(self));
        status
    }
}

/// The message of the root cause of `error`, on one line.
pub(crate) fn root_cause(error: &(dyn std::error::Error + 'static)) -> String {
    let mut error = error;
    while let Some(source) = error.source() {
        error = source;
    }
    one_line(&error.to_string())
}

fn one_line(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

impl CallError {
    /// Details for an error that originates in the client.
    pub(crate) fn local(message: impl Into<String>) -> Self {
        Self { message: message.into(), reason: None, retry_after: None, unprocessed: false }
    }
}

impl std::fmt::Display for ReceiptFailure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Superseded => "the message was redelivered with a newer receipt",
            Self::Expired => "its lease expired, and the message is waiting for redelivery",
            Self::Gone => "the message has been acked, purged or dropped",
            Self::DeadLettered => "the message has become a dead letter",
            Self::TimedOut => "the queue's processing_timeout has ended its lease",
            Self::Invalid => "it is not a receipt of this queue",
        })
    }
}

impl From<crate::proto::ReceiptFailureReason> for ReceiptFailure {
    fn from(reason: crate::proto::ReceiptFailureReason) -> Self {
        use crate::proto::ReceiptFailureReason as Reason;
        match reason {
            Reason::Superseded => Self::Superseded,
            Reason::Expired => Self::Expired,
            Reason::Gone => Self::Gone,
            Reason::DeadLettered => Self::DeadLettered,
            Reason::TimedOut => Self::TimedOut,
            Reason::Invalid | Reason::Unspecified => Self::Invalid,
        }
    }
}

/// Why a connection returned no response.
pub(crate) enum SendError {
    /// The connection accepts no more calls. Nothing was sent, so the request can go to another connection.
    Closing(Request<Body>),
    Failed(Error),
}

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        if let Some(client_error) = wrapped_client_error(&status) {
            return client_error;
        }
        let details = status.get_error_details();
        let mut details = CallError {
            message: one_line(status.message()),
            reason: details.error_info().map(|info| info.reason.clone()),
            retry_after: details.retry_info().and_then(|info| info.retry_delay),
            unprocessed: implies_unprocessed(status.code()),
        };
        details.unprocessed |= matches!(details.reason.as_deref(), Some("DRAINING" | "NO_LEADER"));
        if details.message.is_empty() {
            details.message = status.code().description().to_owned();
        }
        match status.code() {
            Code::NotFound => Self::NotFound(details),
            Code::AlreadyExists => Self::AlreadyExists(details),
            Code::InvalidArgument | Code::OutOfRange => Self::InvalidArgument(details),
            Code::FailedPrecondition => Self::FailedPrecondition(details),
            Code::Aborted => Self::Aborted(details),
            Code::ResourceExhausted => Self::ResourceExhausted(details),
            Code::Unauthenticated => Self::Unauthenticated(details),
            Code::PermissionDenied => Self::PermissionDenied(details),
            Code::Unavailable => Self::Unavailable(details),
            Code::DeadlineExceeded => Self::DeadlineExceeded(details),
            Code::Cancelled => Self::Cancelled(details),
            Code::Unimplemented => Self::Unimplemented(details),
            Code::Ok | Code::Unknown | Code::Internal | Code::DataLoss => Self::Internal(details),
        }
    }
}

/// Recovers an error that the client wrapped with `into_status`. A status from the server has no source.
fn wrapped_client_error(status: &Status) -> Option<Error> {
    successors(status.source(), |&error| error.source()).find_map(|error| error.downcast_ref()).cloned()
}

/// Whether the server returns `code` only before it has changed anything.
fn implies_unprocessed(code: Code) -> bool {
    match code {
        Code::NotFound
        | Code::AlreadyExists
        | Code::InvalidArgument
        | Code::OutOfRange
        | Code::FailedPrecondition
        | Code::Aborted
        | Code::ResourceExhausted
        | Code::Unauthenticated
        | Code::PermissionDenied
        | Code::Unimplemented => true,
        Code::Ok
        | Code::Cancelled
        | Code::Unknown
        | Code::DeadlineExceeded
        | Code::Internal
        | Code::Unavailable
        | Code::DataLoss => false,
    }
}

/// If `failure` is a TLS alert that rejects our certificate, returns it with a hint. By this point the alert
/// is available only as text.
pub(crate) fn describe_certificate_rejection(failure: &str) -> Option<String> {
    let lowercase = failure.to_lowercase();
    let is_from_server = lowercase.contains("received fatal alert") || lowercase.contains("aborted by peer");
    (is_from_server && (lowercase.contains("certificate") || lowercase.contains("unknownca"))).then(|| {
        format!(
            "{failure}; the profile needs a `client_certificate` that is valid and that the server trusts"
        )
    })
}

/// Whether the server rejected our certificate as expired. A retry may succeed, once the file has been
/// renewed.
pub(crate) fn is_client_certificate_expired(failure: &str) -> bool {
    describe_certificate_rejection(failure).is_some() && failure.to_lowercase().contains("expired")
}
