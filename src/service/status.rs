//! Errors as gRPC statuses with `google.rpc` details. With the middleware's refusals the only maker of a `Status`.
//!
//! Every status has an ErrorInfo with a stable reason in the domain `bbq.v1`; a bad field has a BadRequest, what may be
//! tried again a RetryInfo.

use std::collections::HashMap;
use std::time::Duration;

use bbq_types::{QueueName, ReceiptFailure, SettingsError};
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

use super::cluster::ClusterError;
use super::tokens::TokenError;
use crate::broker::BrokerError;

/// The domain of all reasons.
pub const DOMAIN: &str = "bbq.v1";

/// When to try again what the server could not do now.
const RETRY: Duration = Duration::from_millis(500);
/// The same while a leader is chosen: after a handover there is one at once.
const RETRY_LEADER: Duration = Duration::from_millis(20);

/// A field that is not as it must be.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Invalid {
    /// Its name on the wire, such as `messages[3].body`.
    pub field: String,
    /// Names the mistake, the bound, and the way out.
    pub problem: String,
    /// Whether it is well formed but more than a limit allows.
    pub over_limit: bool,
}

impl Invalid {
    pub(super) fn new(field: impl Into<String>, problem: impl Into<String>) -> Self {
        Self { field: field.into(), problem: problem.into(), over_limit: false }
    }

    pub(super) fn over_limit(field: impl Into<String>, problem: impl Into<String>) -> Self {
        Self { over_limit: true, ..Self::new(field, problem) }
    }

    /// The same as a part of something larger: `field` becomes `whole.field`.
    pub(super) fn within(self, whole: &str) -> Self {
        Self { field: format!("{whole}.{}", self.field), ..self }
    }
}

impl From<SettingsError> for Invalid {
    fn from(error: SettingsError) -> Self {
        let problem = error.to_string();
        match error {
            SettingsError::NoLimit => Self::new("settings.overflow", problem),
            SettingsError::AtMostOnce(field) => Self::new(format!("settings.{}", field.name()), problem),
        }
    }
}

impl From<Invalid> for Status {
    fn from(invalid: Invalid) -> Self {
        let Invalid { field, problem, over_limit } = invalid;
        let (code, reason) = if over_limit {
            (Code::ResourceExhausted, "LIMIT_EXCEEDED")
        } else {
            (Code::InvalidArgument, "INVALID_FIELD")
        };
        let message = format!("{field}: {problem}");
        let mut details = info(reason, [("field", field.as_str())]);
        details.add_bad_request_violation(field, problem);
        Status::with_error_details(code, message, details)
    }
}

impl From<BrokerError> for Status {
    fn from(error: BrokerError) -> Self {
        use Code::{
            Aborted, AlreadyExists, FailedPrecondition, InvalidArgument, NotFound, ResourceExhausted,
        };
        let message = error.to_string();
        let about = |reason, queue: &QueueName| info(reason, [("queue", queue.as_str())]);
        let bad_delay = |reason, queue: &QueueName| {
            let mut details = info(reason, [("queue", queue.as_str()), ("field", "delay")]);
            details.add_bad_request_violation("delay", message.as_str());
            details
        };
        let (code, details) = match error {
            BrokerError::NoQueue(queue) => (NotFound, about("QUEUE_NOT_FOUND", &queue)),
            BrokerError::OtherSettings(queue, _) => (AlreadyExists, about("QUEUE_EXISTS", &queue)),
            BrokerError::NotEmpty(queue, field) => (
                FailedPrecondition,
                info("QUEUE_NOT_EMPTY", [("queue", queue.as_str()), ("field", field.name())]),
            ),
            BrokerError::DeadWait { queue, waits_for, .. } => {
                let metadata = [("queue", queue.as_str()), ("dead_letter_queue", waits_for.as_str())];
                (FailedPrecondition, info("DEAD_LETTERS_PENDING", metadata))
            }
            BrokerError::Cycle(_) => (FailedPrecondition, info("DEAD_LETTER_CYCLE", [])),
            BrokerError::InUse { queue, by } => (
                FailedPrecondition,
                info("QUEUE_IN_USE", [("queue", queue.as_str()), ("used_by", by.as_str())]),
            ),
            BrokerError::DiskLow { free, needed } => {
                let (free, needed) = (free.to_string(), needed.to_string());
                (ResourceExhausted, info("DISK_LOW", [("free_bytes", &free), ("needed_bytes", &needed)]))
            }
            BrokerError::TooManyDeleted { queue, .. } => {
                let metadata = [("queue", queue.as_str()), ("key", "broker.tracked_messages_max")];
                (ResourceExhausted, info("TOO_MANY_DELETED_MESSAGES", metadata))
            }
            BrokerError::OldNode => (FailedPrecondition, info("UPGRADE_REQUIRED", [])),
            BrokerError::ClusterFull => (ResourceExhausted, info("DISK_LOW", [])),
            BrokerError::Quota(quota) => {
                (ResourceExhausted, info("QUOTA_EXCEEDED", [("namespace", quota.namespace.as_str())]))
            }
            BrokerError::Full(queue, _) => (ResourceExhausted, about("QUEUE_FULL", &queue)),
            BrokerError::NoDeduplication(queue) => {
                (FailedPrecondition, about("DEDUPLICATION_DISABLED", &queue))
            }
            BrokerError::NoPriorities(queue) => (FailedPrecondition, about("PRIORITY_NOT_SUPPORTED", &queue)),
            BrokerError::NoKeys(queue) => (FailedPrecondition, about("ORDERING_KEY_NOT_SUPPORTED", &queue)),
            BrokerError::NoDelays(queue) => (InvalidArgument, bad_delay("DELAY_NOT_SUPPORTED", &queue)),
            BrokerError::LateDelay { queue, .. } => (InvalidArgument, bad_delay("DELAY_TOO_LONG", &queue)),
            BrokerError::TooManyDelayed { queue, limit, .. } => {
                let (limit, key) = (limit.to_string(), "broker.delayed_messages_max");
                let metadata = [("queue", queue.as_str()), ("limit", &limit), ("key", key)];
                (ResourceExhausted, info("TOO_MANY_DELAYED_MESSAGES", metadata))
            }
            BrokerError::TooManyIds { queue, limit, .. } => {
                let (limit, key) = (limit.to_string(), "broker.deduplication_ids_max");
                let metadata = [("queue", queue.as_str()), ("limit", &limit), ("key", key)];
                (ResourceExhausted, info("TOO_MANY_DEDUPLICATION_IDS", metadata))
            }
            BrokerError::TooManyQueues { limit, .. } => {
                let metadata = [("limit", &*limit.to_string()), ("key", "broker.queues_max")];
                (ResourceExhausted, info("TOO_MANY_QUEUES", metadata))
            }
            BrokerError::TooManyTopics { limit, .. } => {
                let metadata = [("limit", &*limit.to_string()), ("key", "broker.bindings_max")];
                (ResourceExhausted, info("TOO_MANY_TOPICS", metadata))
            }
            BrokerError::NoTopic(topic) => (NotFound, info("TOPIC_NOT_FOUND", [("topic", topic.as_str())])),
            BrokerError::NoBinding { topic, queue, .. } => {
                (NotFound, info("BINDING_NOT_FOUND", [("topic", topic.as_str()), ("queue", queue.as_str())]))
            }
            BrokerError::TooManyBindings { topic, .. } => {
                (ResourceExhausted, info("TOO_MANY_BINDINGS", [("topic", topic.as_str())]))
            }
            BrokerError::QueueBound { queue, topic, pattern, .. } => {
                let bound =
                    [("queue", queue.as_str()), ("topic", topic.as_str()), ("pattern", pattern.as_str())];
                (FailedPrecondition, info("QUEUE_BOUND", bound))
            }
            BrokerError::OtherTransaction(id) => {
                (InvalidArgument, info("TRANSACTION_ID_REUSED", [("transaction_id", id.as_str())]))
            }
            BrokerError::SessionTaken => (Aborted, info("SESSION_TAKEN", [])),
            BrokerError::OtherCall(_) => (InvalidArgument, info("SEQUENCE_REUSED", [])),
            BrokerError::CallOver(_) => (FailedPrecondition, info("SEQUENCE_TOO_OLD", [])),
            // A code that nobody takes for "nothing was stored".
            BrokerError::CallForgotten(_) => (Code::Internal, info("OUTCOME_UNKNOWN", [])),
            BrokerError::TooManyProducers { .. } => (ResourceExhausted, info("TOO_MANY_PRODUCERS", [])),
            BrokerError::BackupRunning => (FailedPrecondition, info("BACKUP_RUNNING", [])),
            BrokerError::Settings(error) => return Invalid::from(error).into(),
            BrokerError::Stale { queue, why, .. } => return stale_receipt(queue.as_str(), "", why, &message),
            BrokerError::LargeTransaction { .. } => return Invalid::over_limit("publishes", message).into(),
            BrokerError::RoutedMessages { .. }
            | BrokerError::RoutedBytes { .. }
            | BrokerError::Comparisons(_) => return Invalid::over_limit("messages", message).into(),
            BrokerError::Behind => return unavailable("STORE_BEHIND", message),
            BrokerError::Draining => return unavailable("DRAINING", message),
            BrokerError::LeaderChanged => return again("LEADER_CHANGED", message, RETRY_LEADER),
            BrokerError::StoreFailed => return unavailable("STORE_FAILED", message),
            BrokerError::Backup => return unavailable("BACKUP_FAILED", message),
            BrokerError::Read => return unavailable("STORE_READ_FAILED", message),
        };
        Status::with_error_details(code, message, details)
    }
}

impl From<TokenError> for Status {
    fn from(error: TokenError) -> Self {
        let message = error.to_string();
        match error {
            TokenError::NotFound(id) => Status::with_error_details(
                Code::NotFound,
                message,
                info("TOKEN_NOT_FOUND", [("token", id.as_str())]),
            ),
            TokenError::LastAdmin(id) => {
                let details = info("LAST_ADMIN_TOKEN", [("token", id.as_str())]);
                Status::with_error_details(Code::FailedPrecondition, message, details)
            }
            TokenError::Pattern { place, problem } => {
                Invalid::new(format!("grants[{place}].queue_pattern"), problem).into()
            }
            TokenError::Invalid { field, problem } => Invalid::new(field, problem).into(),
            TokenError::TooMany(_) => {
                Status::with_error_details(Code::ResourceExhausted, message, info("TOO_MANY_TOKENS", []))
            }
            TokenError::Store(_) => unavailable("TOKEN_NOT_STORED", message),
        }
    }
}

/// A receipt that aborts a transaction.
pub(super) fn stale_receipt(queue: &str, receipt: &str, why: ReceiptFailure, message: &str) -> Status {
    let details = info("STALE_RECEIPT", [("queue", queue), ("receipt", receipt), ("failure", why_word(why))]);
    let message =
        if receipt.is_empty() { message.to_owned() } else { format!("receipt {receipt}: {message}") };
    Status::with_error_details(Code::Aborted, message, details)
}

/// A receipt's failure as the wire calls it.
fn why_word(why: ReceiptFailure) -> &'static str {
    match why {
        ReceiptFailure::Superseded => "SUPERSEDED",
        ReceiptFailure::Expired => "EXPIRED",
        ReceiptFailure::Gone => "GONE",
        ReceiptFailure::Invalid => "INVALID",
    }
}

/// The same refusal, of something that may pass.
pub(super) fn worth_waiting(status: &Status) -> Status {
    let mut details = status.get_error_details();
    details.set_retry_info(Some(RETRY));
    Status::with_error_details(status.code(), status.message(), details)
}

/// The same refusal in other words, and without details that name anything.
pub(super) fn unnamed(status: &Status, message: String) -> Status {
    let details = status.get_error_details();
    let reason = details.error_info().map_or("", |info| info.reason.as_str());
    Status::with_error_details(status.code(), message, info(reason, []))
}

/// There is no such method, or none that can be called so.
#[must_use]
pub fn no_method(message: String) -> Status {
    Status::with_error_details(Code::Unimplemented, message, info("METHOD_NOT_FOUND", []))
}

/// A browser asked for a name that is not this server's, or from a page that is not.
#[must_use]
pub fn foreign_page(message: String) -> Status {
    Status::with_error_details(Code::PermissionDenied, message, info("ORIGIN_NOT_ALLOWED", []))
}

/// A mistake of the server's own.
pub(super) fn internal(what: &str) -> Status {
    Status::with_error_details(Code::Internal, what, info("INTERNAL", []))
}

/// A stream that was given up because nobody took it.
pub(super) fn stalled(message: &str) -> Status {
    unavailable("BACKUP_STALLED", message.to_owned())
}

/// A caller that is known but may not do this, to a `queue` or a `topic` of that name if it is about one.
/// Any of the permissions `wanted` would do.
pub(super) fn denied(caller: &str, wanted: &[&str], at: Option<(&str, &str)>) -> Status {
    let on = at.map_or(String::new(), |(what, name)| format!(" on {what} {name}"));
    let any = wanted.join(" or ");
    let message = format!("token {caller} lacks the permission {any}{on}; ask for a token that has it");
    let at = at.unwrap_or(("queue", ""));
    let details =
        info("PERMISSION_MISSING", [("permission", wanted.first().copied().unwrap_or_default()), at]);
    Status::with_error_details(Code::PermissionDenied, message, details)
}

/// A request that came past the middleware that names callers.
pub(super) fn no_caller() -> Status {
    let message = "the call carries no identity; send `authorization: Bearer <token>`";
    Status::with_error_details(Code::Unauthenticated, message, info("NO_IDENTITY", []))
}

/// An autoscaler's trigger without a token that is good.
pub(super) fn no_trigger_token() -> Status {
    let message = "the trigger's metadata has no valid token; `bbq token create` makes one";
    Status::with_error_details(Code::Unauthenticated, message, info("BAD_TOKEN", []))
}

/// The end of a stream whose connection the server ends.
pub(super) fn old_connection() -> Status {
    let message = "this connection has lasted as long as it may (limits.connection_age_ms, or its client certificate has expired); subscribe again on a new one";
    Status::with_error_details(Code::Unavailable, message, info("MAX_CONNECTION_AGE", []))
}

/// Whether tonic refused a request because it is larger than `limit`, which it calls OUT_OF_RANGE.
#[must_use]
pub fn is_oversize(code: Code, message: &str, limit: usize) -> bool {
    code == Code::OutOfRange
        && message.contains("message length too large")
        && message.ends_with(&format!("the limit is: {limit} bytes"))
}

/// Replaces that refusal, and names the limit.
#[must_use]
pub fn oversize(limit: usize) -> Status {
    let message =
        format!("the request is larger than {limit} bytes (limits.request_bytes); send it in parts");
    Status::with_error_details(Code::ResourceExhausted, message, info("REQUEST_TOO_LARGE", []))
}

#[must_use]
pub fn too_many_parts(limit: usize) -> Status {
    let message = format!("the request has more than {limit} parts; send it in several calls");
    Status::with_error_details(Code::ResourceExhausted, message, info("REQUEST_TOO_LARGE", []))
}

/// A caller has as many large answers under way as it may have.
pub(super) fn too_many_reads(caller: &str) -> Status {
    let message =
        format!("{caller} reads topics and messages in too many calls at once; try again in a moment");
    let mut details = info("TOO_MANY_READS", [("caller", caller)]);
    details.set_retry_info(Some(RETRY));
    Status::with_error_details(Code::ResourceExhausted, message, details)
}

/// Nobody leads the cluster, as far as this node knows, or the leader can't be reached. Nothing was done.
#[must_use]
pub fn no_leader(why: &str) -> Status {
    again("NO_LEADER", why.to_owned(), RETRY_LEADER)
}

/// The leader did not answer a call that it may have carried out.
#[must_use]
pub fn leader_lost(why: String) -> Status {
    again("LEADER_CHANGED", why, RETRY_LEADER)
}

impl From<ClusterError> for Status {
    fn from(error: ClusterError) -> Self {
        let message = error.to_string();
        match error {
            ClusterError::Invalid { field, problem } => Invalid::new(field, problem).into(),
            ClusterError::NoNode(node) => {
                let details = info("NODE_NOT_FOUND", [("node", &node.to_string())]);
                Status::with_error_details(Code::NotFound, message, details)
            }
            ClusterError::NotNow(_) => {
                Status::with_error_details(Code::FailedPrecondition, message, info("CLUSTER_NOT_READY", []))
            }
            ClusterError::Unavailable(_) => unavailable("CLUSTER_BUSY", message),
        }
    }
}

fn unavailable(reason: &str, message: String) -> Status {
    again(reason, message, RETRY)
}

fn again(reason: &str, message: String, after: Duration) -> Status {
    let mut details = info(reason, []);
    details.set_retry_info(Some(after));
    Status::with_error_details(Code::Unavailable, message, details)
}

fn info<const N: usize>(reason: &str, metadata: [(&str, &str); N]) -> ErrorDetails {
    let metadata: HashMap<String, String> =
        metadata.into_iter().map(|(key, value)| (key.to_owned(), value.to_owned())).collect();
    ErrorDetails::with_error_info(reason, DOMAIN, metadata)
}
