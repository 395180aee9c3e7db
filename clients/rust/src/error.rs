//! The client's error type, and its conversion from and to `tonic::Status`.
//!
//! Invariants:
//! - An error's message is a single line.
//! - A status is BBQ's answer only if it has an `ErrorInfo` of BBQ's domain. Anything else comes from a proxy
//!   or a library, and is a transport failure with an unknown outcome, except that a proxy's denial is final.
//! - An error is marked as unprocessed only if the server certainly did nothing. Retries depend on that.
//! - An error created by the client passes through tonic's stubs unchanged, as the source of a `Status`.

use std::error::Error as _;
use std::iter::successors;
use std::sync::Arc;
use std::time::Duration;

use tonic::{Code, Status};
use tonic_types::StatusExt;

use crate::proto;

/// The domain of the server's `ErrorInfo`.
const DOMAIN: &str = "bbq.v1";
/// The endings with which an error says whether its call has stored anything.
const NOTHING_STORED_NOTE: &str = "; nothing was stored";
const STORAGE_UNKNOWN_NOTE: &str = "; it is not known whether anything was stored";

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
    pub(crate) origin: Origin,
    /// Set in the error with which a publisher has stopped. Boxed to keep every `Result` small.
    pub(crate) publish_counts: Option<Box<PublishCounts>>,
}

/// The outcomes of the messages that a [`Publisher`](crate::Publisher) got since its last flush or
/// error. With one call in flight, the stored messages come first, and the unknown ones follow them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PublishCounts {
    /// The messages that the server has confirmed, including duplicates.
    pub stored: u64,
    /// The messages that were refused or never sent, including the one whose `publish` returned the error.
    pub not_stored: u64,
    /// The messages whose call got no answer. Publishing them again may store them twice.
    pub unknown: u64,
}

impl std::fmt::Display for PublishCounts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { stored, not_stored, unknown } = self;
        write!(f, "{stored} stored, {not_stored} not stored, {unknown} unknown")
    }
}

/// Where a failure comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// The server's answer, or a decision of the client.
    Bbq,
    /// A transport failure that passes by itself: the server is down, or the connection broke.
    Outage,
    /// A transport failure that usually needs a person, such as a proxy's 404.
    Misconfiguration,
    /// The server has rejected the client's certificate in the TLS handshake.
    ClientCertificate,
    /// A proxy's policy forbids the call.
    ProxyDenial,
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
    /// The queue's `processing_timeout`, or the grace period of a cancellation, has ended the lease.
    TimedOut,
    /// The receipt is malformed or belongs to another queue.
    Invalid,
}

/// Any failure of a call, a connection or a profile.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// There is no such queue, topic, schedule, token or message; see [`Error::is_message_not_found`].
    #[error("{}", .0.message)]
    NotFound(CallError),
    /// A handler has waited for an unfinished message of its own queue. Such handlers could take all slots, and wait
    /// for ever. As a handler's error, it makes a dead letter.
    #[error(transparent)]
    OwnQueue(crate::Permanent),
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
    /// The call conflicted with another, a transaction contained a stale receipt, or a worker's handlers are
    /// stuck.
    #[error("{}", .0.message)]
    Aborted(CallError),
    /// A queue, a connection or the server is full.
    #[error("{}", .0.message)]
    ResourceExhausted(CallError),
    /// The token or certificate is missing, unknown, expired or revoked.
    #[error("{}", .0.message)]
    Unauthenticated(CallError),
    /// The token lacks the permission for this call on this resource. Without a [reason](Error::reason), a proxy
    /// has denied the call.
    #[error("{}", .0.message)]
    PermissionDenied(CallError),
    /// The server is shutting down or has no leader, the connection was lost, or the answer was not BBQ's. The
    /// call may have taken effect; see [`Error::is_unprocessed`].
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
    /// An internal error of the server.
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
    /// The TLS handshake failed because the server's certificate was not accepted.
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
            | Self::OwnQueue(_)
            | Self::Profile(_)
            | Self::Receipt { .. } => false,
        }
    }

    /// The server's machine-readable reason, such as `QUEUE_NOT_FOUND`, if it sent one.
    #[must_use]
    pub fn reason(&self) -> Option<&str> {
        self.details()?.reason.as_deref()
    }

    /// Whether the queue exists, but knows no message with the id: none was published, or its outcome is older
    /// than the queue's `outcome_retention`.
    #[must_use]
    pub fn is_message_not_found(&self) -> bool {
        self.reason() == Some("MESSAGE_NOT_FOUND")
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
            details.message += if unprocessed { NOTHING_STORED_NOTE } else { STORAGE_UNKNOWN_NOTE };
        }
        self
    }

    /// How many messages were stored, if a [`Publisher`](crate::Publisher) has stopped with this error.
    #[must_use]
    pub fn publish_counts(&self) -> Option<PublishCounts> {
        self.details()?.publish_counts.as_deref().copied()
    }

    /// The text without its note on storage, which is about one call and not about a whole publisher.
    pub(crate) fn without_storage_note(&self) -> String {
        self.to_string()
            .trim_end_matches(NOTHING_STORED_NOTE)
            .trim_end_matches(STORAGE_UNKNOWN_NOTE)
            .to_owned()
    }

    /// Turns the error of a bulk import's first failed call into the error of the whole import.
    #[must_use]
    pub fn with_publish_counts(mut self, counts: PublishCounts) -> Self {
        let cause = self.without_storage_note();
        let Some(details) = self.details_mut() else {
            return Self::unprocessed(cause).with_publish_counts(counts);
        };
        details.message = format!(
            "{cause}; the publisher has stopped: {counts}; resume after the stored messages, unless several \
             calls were in flight"
        );
        details.unprocessed = counts.stored == 0 && counts.unknown == 0;
        details.publish_counts = Some(Box::new(counts));
        self
    }

    /// Explains a timeout by the previous attempt's error. One such as NO_LEADER takes its place.
    pub(crate) fn after(self, previous: Option<&Self>) -> Self {
        match (&self, previous) {
            (
                Self::DeadlineExceeded(_),
                Some(previous @ Self::Unavailable(CallError { reason: Some(_), .. })),
            ) => {
                // The attempt that timed out may have been processed.
                previous.clone().mark_maybe_processed()
            }
            (_, Some(previous)) => self.with_previous_error(previous),
            (_, None) => self,
        }
    }

    /// Appends `previous` to the text of a timeout. Other errors stay as they are.
    pub(crate) fn with_previous_error(mut self, previous: &Self) -> Self {
        if let Self::DeadlineExceeded(details) = &mut self {
            details.message += &format!("; previous error: {previous}");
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
            Self::Connect { .. }
            | Self::Certificate { .. }
            | Self::OwnQueue(_)
            | Self::Profile(_)
            | Self::Receipt { .. } => None,
        }
    }

    /// Whether the call got no answer from BBQ.
    pub(crate) fn is_transport_failure(&self) -> bool {
        match self {
            Self::Connect { .. } | Self::Certificate { .. } => true,
            _ => matches!(self.origin(), Origin::Outage | Origin::Misconfiguration),
        }
    }

    pub(crate) fn origin(&self) -> Origin {
        self.details().map_or(Origin::Bbq, |details| details.origin)
    }

    /// Clears the claim that the server did nothing, because an earlier attempt or part of the call may have
    /// been processed.
    pub(crate) fn mark_maybe_processed(mut self) -> Self {
        if matches!(self, Self::Connect { .. } | Self::Certificate { .. }) {
            return Self::unavailable(self.to_string());
        }
        if let Some(details) = self.details_mut() {
            details.unprocessed = false;
        }
        self
    }

    fn details_mut(&mut self) -> Option<&mut CallError> {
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
            Self::Connect { .. }
            | Self::Certificate { .. }
            | Self::OwnQueue(_)
            | Self::Profile(_)
            | Self::Receipt { .. } => None,
        }
    }

    /// A transport failure, such as a lost connection. The call may have been processed.
    pub(crate) fn unavailable(message: impl Into<String>) -> Self {
        Self::Unavailable(CallError { origin: Origin::Outage, ..CallError::local(message) })
    }

    /// A transport failure of a call that the server certainly did not process.
    pub(crate) fn unprocessed(message: impl Into<String>) -> Self {
        Self::Unavailable(CallError { origin: Origin::Outage, ..CallError::unprocessed(message) })
    }

    /// A transport failure that usually needs a person.
    pub(crate) fn misconfigured(message: String) -> Self {
        Self::Unavailable(CallError { origin: Origin::Misconfiguration, ..CallError::local(message) })
    }

    /// A proxy has denied `call`, which is the method's path if that is known.
    pub(crate) fn denied_by_proxy(call: &str, answer: &str) -> Self {
        let message =
            format!("a proxy denied {call}: {}; allow that method in the proxy's policy", one_line(answer));
        Self::PermissionDenied(CallError { origin: Origin::ProxyDenial, ..CallError::local(message) })
    }

    pub(crate) fn unusable_pem(field_name: &str, cause: &dyn std::fmt::Display) -> Self {
        Self::Profile(format!("cannot use the profile's `{field_name}`: {cause}"))
    }

    pub(crate) fn certificate_refused(message: String) -> Self {
        Self::Unauthenticated(CallError {
            origin: Origin::ClientCertificate,
            ..CallError::unprocessed(message)
        })
    }

    /// An error for a deadline that passed while the client was connecting.
    pub(crate) fn no_connection(deadline: Duration) -> Self {
        Self::DeadlineExceeded(CallError::unprocessed(format!("no connection within {deadline:?}")))
    }

    /// An error for a deadline that passed while a message waited for earlier calls.
    pub(crate) fn not_sent(deadline: Duration) -> Self {
        let message = format!("earlier publishes were not confirmed within {deadline:?}");
        Self::DeadlineExceeded(CallError::unprocessed(message))
    }

    /// An error for a message that a publisher has not sent, because an earlier message failed.
    pub(crate) fn earlier_message_failed() -> Self {
        let message = "an earlier message of this publisher has failed, so this message was not sent";
        let reason = Some("EARLIER_MESSAGE_REFUSED".to_owned());
        Self::FailedPrecondition(CallError { reason, ..CallError::unprocessed(message) })
    }

    /// An error for a deadline that passed after the call was sent.
    pub(crate) fn no_response(deadline: Duration) -> Self {
        Self::DeadlineExceeded(CallError::local(format!("no response within {deadline:?}")))
    }

    /// An error for a call that was not sent because the client is closed.
    pub(crate) fn closed() -> Self {
        Self::Closed(CallError::unprocessed(
            "the client or one of its clones was closed; create a new one with `Client::connect`",
        ))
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
            Self::Closed(_) => Code::Cancelled,
            Self::Unauthenticated(_) => Code::Unauthenticated,
            Self::PermissionDenied(_) => Code::PermissionDenied,
            _ if self.is_transport_failure() => Code::Unavailable,
            _ => Code::Internal,
        };
        let mut status = Status::new(code, self.to_string());
        status.set_source(Arc::new(self));
        status
    }

    /// The error of one message of an `independent` publish.
    pub(crate) fn from_refusal(refusal: proto::PublishError) -> Self {
        let details =
            CallError { reason: Some(refusal.reason), ..CallError::unprocessed(one_line(&refusal.message)) };
        Self::with_code(refusal.code.into(), details).with_storage_note()
    }

    fn with_code(code: Code, details: CallError) -> Self {
        match code {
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
        Self {
            message: message.into(),
            reason: None,
            retry_after: None,
            unprocessed: false,
            origin: Origin::Bbq,
            publish_counts: None,
        }
    }

    /// Like `local`, for a call that certainly had no effect.
    pub(crate) fn unprocessed(message: impl Into<String>) -> Self {
        Self { unprocessed: true, ..Self::local(message) }
    }
}

impl std::fmt::Display for ReceiptFailure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Superseded => "the message was redelivered with a newer receipt",
            Self::Expired => "its lease expired, and the message is waiting for redelivery",
            Self::Gone => "the message has been acked, purged or dropped",
            Self::DeadLettered => "the message has become a dead letter",
            Self::TimedOut => "the queue's processing_timeout or a cancellation has ended its lease",
            Self::Invalid => "it is not a receipt of this queue",
        })
    }
}

impl From<proto::ReceiptFailureReason> for ReceiptFailure {
    fn from(reason: proto::ReceiptFailureReason) -> Self {
        use proto::ReceiptFailureReason as Reason;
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

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        if let Some(client_error) = wrapped_client_error(&status) {
            return client_error;
        }
        let code = status.code();
        let message =
            one_line(if status.message().is_empty() { code.description() } else { status.message() });
        let details = status.get_error_details();
        let Some(info) = details.error_info().filter(|info| info.domain == DOMAIN) else {
            if code == Code::PermissionDenied {
                return Self::denied_by_proxy("the call", &message);
            }
            let message = format!("no answer from BBQ: {message} ({code:?})");
            return match code {
                // gRPC gives these codes to a broken connection, a reset stream and a proxy's timeout.
                Code::Unavailable | Code::Cancelled | Code::Internal | Code::DeadlineExceeded => {
                    Self::unavailable(message)
                }
                _ => Self::misconfigured(message),
            };
        };
        let details = CallError {
            message,
            publish_counts: None,
            reason: Some(info.reason.clone()),
            retry_after: details.retry_info().map(|info| info.retry_delay.unwrap_or_default()),
            unprocessed: info.metadata.get("applied").is_some_and(|applied| applied == "no"),
            origin: Origin::Bbq,
        };
        Self::with_code(code, details)
    }
}

/// Recovers an error that the client wrapped with `into_status`. A status from the server has no source.
fn wrapped_client_error(status: &Status) -> Option<Error> {
    successors(status.source(), |&error| error.source()).find_map(|error| error.downcast_ref()).cloned()
}
