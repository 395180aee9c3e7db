//! The gRPC statuses of the services' errors.
//!
//! Each error is mapped to a [`Reason`], which determines its code and retry delay. This file adds the
//! message and the metadata.

use std::time::Duration;

use bbq_types::{ReceiptFailure, SettingsError};
use tonic::{Code, Status};

use crate::reason::{self, ApiError, Reason};

/// How long a worker should wait before it retries a transaction that failed for lack of capacity.
const CAPACITY_RETRY_DELAY: Duration = Duration::from_millis(500);

/// A request field that failed validation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InvalidField {
    /// The path of the field, such as `messages[3].body`.
    pub field: String,
    /// Describes the problem, the limit and the remedy.
    pub problem: String,
    /// Whether the value is invalid, exceeds a limit, or is unknown to this server.
    pub reason: Reason,
}

impl InvalidField {
    pub fn new(field: impl Into<String>, problem: impl Into<String>) -> Self {
        Self { field: field.into(), problem: problem.into(), reason: Reason::InvalidField }
    }

    pub fn over_limit(field: impl Into<String>, problem: impl Into<String>) -> Self {
        Self { reason: Reason::LimitExceeded, ..Self::new(field, problem) }
    }

    /// The error for something that a newer release may know. `what` names it, such as `field 7 of bbq.v1.Grant`.
    pub fn unknown(field: impl Into<String>, what: &str) -> Self {
        let problem = format!(
            "this server does not know {what}; leave it out, or upgrade every node to a release that has it"
        );
        Self { reason: Reason::UnknownField, ..Self::new(field, problem) }
    }

    /// The error for an unknown name in JSON, which is more often misspelled than new.
    pub fn unknown_name(field: impl Into<String>, problem: impl Into<String>) -> Self {
        Self { reason: Reason::UnknownField, ..Self::new(field, problem) }
    }

    /// Prefixes the field path: `field` becomes `parent.field`.
    pub fn within(self, parent: &str) -> Self {
        Self { field: format!("{parent}.{}", self.field), ..self }
    }
}

impl From<SettingsError> for InvalidField {
    fn from(error: SettingsError) -> Self {
        let problem = error.to_string();
        match error {
            SettingsError::NoLimit => Self::new("settings.overflow", problem),
            SettingsError::KeyLimitNotSupported => Self::new("settings.max_in_flight_per_key", problem),
            SettingsError::KeyRateNotSupported => Self::new("settings.rate_limit_per_key", problem),
            SettingsError::InFlightLimitNotSupported => Self::new("settings.max_in_flight", problem),
            SettingsError::BreakerNotSupported => Self::new("settings.circuit_breaker", problem),
            SettingsError::DelayOutlastsTtl { .. } => Self::new("settings.delay", problem),
            SettingsError::AtMostOnce(field) | SettingsError::Discards(field) => {
                Self::new(format!("settings.{}", field.name()), problem)
            }
        }
    }
}

impl From<InvalidField> for Status {
    fn from(invalid: InvalidField) -> Self {
        ApiError::from(invalid).into()
    }
}

impl From<InvalidField> for ApiError {
    fn from(invalid: InvalidField) -> Self {
        let InvalidField { field, problem, reason } = invalid;
        reason.error(format!("{field}: {problem}")).with("field", &field).violation(field, problem)
    }
}

/// The error for a transaction that was aborted by a stale receipt. `receipt` is empty if the receipt's text
/// is not known.
pub fn stale_receipt(queue: &str, receipt: &str, failure: ReceiptFailure, message: &str) -> ApiError {
    let failure = match failure {
        ReceiptFailure::Superseded => "SUPERSEDED",
        ReceiptFailure::Expired => "EXPIRED",
        ReceiptFailure::Gone => "GONE",
        ReceiptFailure::Invalid => "INVALID",
        ReceiptFailure::DeadLettered => "DEAD_LETTERED",
        ReceiptFailure::TimedOut => "TIMED_OUT",
    };
    let message =
        if receipt.is_empty() { message.to_owned() } else { format!("receipt {receipt}: {message}") };
    let error = Reason::StaleReceipt.error(message);
    error.with("queue", queue).with("receipt", receipt).with("failure", failure)
}

/// Adds `RetryInfo` to an error about a full queue, quota or disk.
pub fn with_capacity_retry_delay(status: &Status) -> Status {
    reason::with_retry_delay(status, CAPACITY_RETRY_DELAY)
}

/// Replaces the message and drops the metadata, but keeps the reason.
pub fn redacted(status: &Status, message: String) -> Status {
    Reason::from_status(status).unwrap_or(Reason::Internal).status(message)
}

/// The error for a caller that has none of the permissions `any_of`.
///
/// `object` is the kind (`queue` or `topic`) and the name of the object, or `None` for a server-wide
/// permission.
pub fn denied(caller: &str, any_of: &[&str], object: Option<(&str, &str)>) -> ApiError {
    let on_object = object.map_or(String::new(), |(kind, name)| format!(" on {kind} {name}"));
    let permissions = any_of.join(" or ");
    let message =
        format!("token {caller} lacks the permission {permissions}{on_object}; use a token that has it");
    let (kind, name) = object.unwrap_or(("queue", ""));
    let first_permission = any_of.first().copied().unwrap_or_default();
    Reason::PermissionMissing.error(message).with("permission", first_permission).with(kind, name)
}

pub fn no_caller() -> Status {
    Reason::NoIdentity.status("the call carries no identity; send `authorization: Bearer <token>`")
}

pub fn no_trigger_token() -> Status {
    Reason::BadToken.status("the trigger's metadata has no valid token; create one with `bbq token create`")
}

pub fn max_connection_age() -> Status {
    Reason::MaxConnectionAge.status(
        "the connection has reached its maximum age (limits.connection_age_ms), or its client certificate \
         has expired; subscribe again on a new connection",
    )
}

/// Ends a stream that a stopping node has forwarded.
pub fn forwarder_stopping() -> Status {
    Reason::LeaderChanged
        .status("the node that forwards this stream is shutting down; open it again on another")
}

/// Recognizes the OUT_OF_RANGE error with which tonic rejects a request above `limit` bytes.
#[must_use]
pub fn is_oversize(code: Code, message: &str, limit: usize) -> bool {
    code == Code::OutOfRange
        && message.contains("message length too large")
        && message.ends_with(&format!("the limit is: {limit} bytes"))
}

#[must_use]
pub fn oversize(limit: usize) -> Status {
    let message = if limit < crate::REQUEST_BYTES_DEFAULT {
        format!(
            "the request is larger than {limit} bytes; split it, or raise the server's `memory`, which sets \
             this limit unless limits.request_bytes is given"
        )
    } else {
        format!("the request is larger than {limit} bytes (limits.request_bytes); split it")
    };
    Reason::RequestTooLarge.status(message)
}

#[must_use]
pub fn too_many_fields(limit: usize) -> Status {
    Reason::RequestTooLarge.status(format!("the request has more than {limit} fields; split it"))
}

pub fn namespace_mismatch(name: &str, namespace: &str) -> Status {
    let message = format!(
        "the header bbq-namespace must be {namespace:?} for {name}, or a proxy may send the call to the wrong \
         cluster; nothing was done"
    );
    Reason::NamespaceMismatch.error(message).with("namespace", namespace).into()
}

#[must_use]
pub fn attempt_superseded(number: u64, latest: u64) -> Status {
    Reason::AttemptSuperseded.status(format!(
        "attempt {number} of this call arrived after attempt {latest}, and did nothing; if this is another \
         call, give it a new ID in the header bbq-attempt"
    ))
}

#[must_use]
pub fn only_attempt_repeated() -> Status {
    let message =
        "this request has arrived before, and was not run again; the first answer may have been lost";
    Reason::AttemptSuperseded.error(message).maybe_applied().into()
}

pub fn too_many_reads(caller: &str) -> Status {
    let message =
        format!("{caller} has too many concurrent calls that read topics or messages; retry shortly");
    Reason::TooManyReads.error(message).with("caller", caller).into()
}

/// Ends a response whose client had stopped reading. It usually reaches the client only as a reset.
pub fn evicted() -> Status {
    let error = Reason::TooManyReads.error(
        "the response was dropped, because it was not being read and others were waiting for its memory; \
         read responses promptly, or raise the server's `memory`",
    );
    error.maybe_applied().into()
}

/// The error for a call that was not forwarded, because this node cannot reach a leader.
#[must_use]
pub fn no_leader(message: &str) -> Status {
    Reason::NoLeader.status(message)
}

/// The error for a forwarded call that got no response, and may have been applied.
#[must_use]
pub fn leader_lost(message: String) -> Status {
    Reason::LeaderChanged.status(message)
}
