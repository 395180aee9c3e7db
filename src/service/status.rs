//! Converts the services' errors to gRPC statuses.
//!
//! Each error is mapped to a [`Reason`], which determines its code and retry delay. This file adds the
//! message and the metadata.

use std::time::Duration;

use bbq_types::{LabelError, ReceiptFailure, SettingsError};
use tonic::{Code, Status};

use crate::broker::BrokerError;
use crate::reason::{self, Reason};

/// How long a worker should wait before it retries a transaction that failed for lack of capacity.
const CAPACITY_RETRY_DELAY: Duration = Duration::from_millis(500);

/// A request field that failed validation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InvalidField {
    /// The path of the field, such as `messages[3].body`.
    pub field: String,
    /// Describes the problem, the limit and the remedy.
    pub problem: String,
    /// Whether the value is well formed but exceeds a limit.
    pub over_limit: bool,
}

impl InvalidField {
    pub(crate) fn new(field: impl Into<String>, problem: impl Into<String>) -> Self {
        Self { field: field.into(), problem: problem.into(), over_limit: false }
    }

    pub(super) fn over_limit(field: impl Into<String>, problem: impl Into<String>) -> Self {
        Self { over_limit: true, ..Self::new(field, problem) }
    }

    /// Prefixes the field path: `field` becomes `parent.field`.
    pub(super) fn within(self, parent: &str) -> Self {
        Self { field: format!("{parent}.{}", self.field), ..self }
    }
}

impl From<SettingsError> for InvalidField {
    fn from(error: SettingsError) -> Self {
        let problem = error.to_string();
        match error {
            SettingsError::NoLimit => Self::new("settings.overflow", problem),
            SettingsError::KeyLimitNotSupported => Self::new("settings.max_in_flight_per_key", problem),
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
        let InvalidField { field, problem, over_limit } = invalid;
        let reason = if over_limit { Reason::LimitExceeded } else { Reason::InvalidField };
        reason.error(format!("{field}: {problem}")).with("field", &field).violation(field, problem).into()
    }
}

impl From<BrokerError> for Status {
    fn from(error: BrokerError) -> Self {
        let message = error.to_string();
        let with_reason = |reason: Reason| reason.error(&message);
        let bad_delay = |reason| with_reason(reason).with("field", "delay").violation("delay", &message);
        let over_share = |reason| with_reason(reason).with("key", "memory");
        let error = match error {
            BrokerError::NoQueue(queue) => with_reason(Reason::QueueNotFound).with("queue", queue),
            BrokerError::SettingsConflict(queue, _) | BrokerError::LabelConflict(queue, _) => {
                with_reason(Reason::QueueExists).with("queue", queue)
            }
            BrokerError::NotEmpty(queue, field) => {
                with_reason(Reason::QueueNotEmpty).with("queue", queue).with("field", field.name())
            }
            BrokerError::Denied { token, any_of, queue } => {
                return denied(&token, &any_of, Some(("queue", queue.as_str())));
            }
            BrokerError::Cycle(_) => with_reason(Reason::DeadLetterCycle),
            BrokerError::InUse { queue, by } => {
                with_reason(Reason::QueueInUse).with("queue", queue).with("used_by", by)
            }
            BrokerError::DiskLow { free, needed } => {
                with_reason(Reason::DiskLow).with("free_bytes", free).with("needed_bytes", needed)
            }
            BrokerError::TooManyDeleted { queue, .. } => {
                over_share(Reason::TooManyDeletedMessages).with("queue", queue)
            }
            BrokerError::DiskShare { token, held, share } => {
                with_reason(Reason::DiskLow).with("caller", token).with("held", held).with("limit", share)
            }
            BrokerError::ClusterFull | BrokerError::DiskShareOfQueue(_) => with_reason(Reason::DiskLow),
            BrokerError::Quota(quota) => {
                with_reason(Reason::QuotaExceeded).with("namespace", &quota.namespace)
            }
            BrokerError::Full(queue, _) | BrokerError::RedriveTargetFull(queue, _) => {
                with_reason(Reason::QueueFull).with("queue", queue)
            }
            BrokerError::DeduplicationDisabled(queue) => {
                with_reason(Reason::DeduplicationDisabled).with("queue", queue)
            }
            BrokerError::PriorityNotSupported(queue) => {
                with_reason(Reason::PriorityNotSupported).with("queue", queue)
            }
            BrokerError::OrderingKeyNotSupported(queue) => {
                with_reason(Reason::OrderingKeyNotSupported).with("queue", queue)
            }
            BrokerError::FairnessKeyNotSupported(queue) => {
                with_reason(Reason::FairnessKeyNotSupported).with("queue", queue)
            }
            BrokerError::NoSchedule(name) => with_reason(Reason::ScheduleNotFound).with("schedule", name),
            BrokerError::ScheduleExists(name) => with_reason(Reason::ScheduleExists).with("schedule", name),
            BrokerError::TooManySchedules(share) => {
                over_share(Reason::TooManySchedules).with("limit", share.limit)
            }
            BrokerError::UpgradeRequired(_) => with_reason(Reason::UpgradeRequired),
            BrokerError::Labels(LabelError::Unexpected(_)) => with_reason(Reason::LabelChanged),
            BrokerError::Labels(_) => return InvalidField::new("labels", message).into(),
            BrokerError::DelayNotSupported(queue) => {
                bad_delay(Reason::DelayNotSupported).with("queue", queue)
            }
            BrokerError::DelayTooLong { queue, .. } => bad_delay(Reason::DelayTooLong).with("queue", queue),
            BrokerError::TimeToLiveTooShort { queue, .. } => with_reason(Reason::DelayTooLong)
                .with("field", "time_to_live")
                .violation("time_to_live", &message)
                .with("queue", queue),
            BrokerError::TooManyDelayed { queue, pages: share }
            | BrokerError::TooManyDelayedRuns { queue, share } => {
                over_share(Reason::TooManyDelayedMessages).with("queue", queue).with("limit", share.limit)
            }
            BrokerError::TooManyDeduplicationIds { queue, share } => {
                over_share(Reason::TooManyDeduplicationIds).with("queue", queue).with("limit", share.limit)
            }
            BrokerError::TooManyQueues(share) => over_share(Reason::TooManyQueues).with("limit", share.limit),
            BrokerError::TooManyTopics(share) => over_share(Reason::TooManyTopics).with("limit", share.limit),
            BrokerError::TooManyTokens { .. } => with_reason(Reason::TooManyTokens),
            BrokerError::NoTopic(topic) => with_reason(Reason::TopicNotFound).with("topic", topic),
            BrokerError::NoBinding { topic, queue, .. } => {
                with_reason(Reason::BindingNotFound).with("topic", topic).with("queue", queue)
            }
            BrokerError::TooManyBindings { topic, .. } => {
                with_reason(Reason::TooManyBindings).with("topic", topic)
            }
            BrokerError::QueueBound { queue, topic, pattern, .. } => with_reason(Reason::QueueBound)
                .with("queue", queue)
                .with("topic", topic)
                .with("pattern", pattern),
            BrokerError::TransactionIdReused(id) => {
                with_reason(Reason::TransactionIdReused).with("transaction_id", id)
            }
            BrokerError::SessionTaken => with_reason(Reason::SessionTaken),
            BrokerError::SequenceReused(_) => with_reason(Reason::SequenceReused),
            BrokerError::SequenceTooOld(_) => with_reason(Reason::SequenceTooOld),
            // This reason has the code INTERNAL, so that clients do not assume that nothing was stored.
            BrokerError::OutcomeUnknown(_) => with_reason(Reason::OutcomeUnknown),
            BrokerError::TooManyProducers { .. } => with_reason(Reason::TooManyProducers),
            BrokerError::BackupRunning => with_reason(Reason::BackupRunning),
            BrokerError::Settings(error) => return InvalidField::from(error).into(),
            BrokerError::Stale { queue, why, .. } => return stale_receipt(queue.as_str(), "", why, &message),
            BrokerError::TransactionTooLarge { .. } => {
                return InvalidField::over_limit("publishes", message).into();
            }
            BrokerError::TooManyRoutedMessages { .. }
            | BrokerError::TooManyRoutedBytes { .. }
            | BrokerError::TooManySubQueues { .. }
            | BrokerError::TooManyComparisons(_) => {
                return InvalidField::over_limit("messages", message).into();
            }
            BrokerError::StoreBehind => with_reason(Reason::StoreBehind),
            BrokerError::Draining => with_reason(Reason::Draining),
            BrokerError::LeaderChanged => with_reason(Reason::LeaderChanged),
            BrokerError::StoreFailed => with_reason(Reason::StoreFailed),
            BrokerError::BackupFailed => with_reason(Reason::BackupFailed),
            BrokerError::ReadFailed => with_reason(Reason::StoreReadFailed),
        };
        error.into()
    }
}

/// The error for a transaction that was aborted by a stale receipt. `receipt` is empty if the receipt's text
/// is not known.
pub(super) fn stale_receipt(queue: &str, receipt: &str, failure: ReceiptFailure, message: &str) -> Status {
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
    error.with("queue", queue).with("receipt", receipt).with("failure", failure).into()
}

/// Adds `RetryInfo` to an error about a full queue, quota or disk.
pub(super) fn with_capacity_retry_delay(status: &Status) -> Status {
    reason::with_retry_delay(status, CAPACITY_RETRY_DELAY)
}

/// Replaces the message and drops the metadata, but keeps the reason.
pub(super) fn redacted(status: &Status, message: String) -> Status {
    Reason::from_status(status).unwrap_or(Reason::Internal).status(message)
}

/// The error for a caller that has none of the permissions `any_of`.
///
/// `object` is the kind (`queue` or `topic`) and the name of the object, or `None` for a server-wide
/// permission.
pub(super) fn denied(caller: &str, any_of: &[&str], object: Option<(&str, &str)>) -> Status {
    let on_object = object.map_or(String::new(), |(kind, name)| format!(" on {kind} {name}"));
    let permissions = any_of.join(" or ");
    let message =
        format!("token {caller} lacks the permission {permissions}{on_object}; use a token that has it");
    let (kind, name) = object.unwrap_or(("queue", ""));
    let first_permission = any_of.first().copied().unwrap_or_default();
    Reason::PermissionMissing.error(message).with("permission", first_permission).with(kind, name).into()
}

pub(super) fn no_caller() -> Status {
    Reason::NoIdentity.status("the call carries no identity; send `authorization: Bearer <token>`")
}

pub(super) fn no_trigger_token() -> Status {
    Reason::BadToken.status("the trigger's metadata has no valid token; create one with `bbq token create`")
}

pub(super) fn max_connection_age() -> Status {
    Reason::MaxConnectionAge.status(
        "the connection has reached its maximum age (limits.connection_age_ms), or its client certificate \
         has expired; subscribe again on a new connection",
    )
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
    let message = if limit < super::RequestLimits::default().request_bytes {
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

pub(super) fn namespace_mismatch(name: &str, namespace: &str) -> Status {
    let message = format!(
        "the header bbq-namespace must be {namespace:?} for {name}, or a proxy may send the call to the wrong \
         cluster; nothing was done"
    );
    Reason::NamespaceMismatch.error(message).with("namespace", namespace).into()
}

pub(super) fn too_many_reads(caller: &str) -> Status {
    let message =
        format!("{caller} has too many concurrent calls that read topics or messages; retry shortly");
    Reason::TooManyReads.error(message).with("caller", caller).into()
}

/// Ends a response whose client had stopped reading. It usually reaches the client only as a reset.
pub(super) fn evicted() -> Status {
    Reason::TooManyReads.status(
        "the response was dropped, because it was not being read and others were waiting for its memory; \
         read responses promptly, or raise the server's `memory`",
    )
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
