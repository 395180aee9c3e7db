//! The error reasons of the API, and the only code that builds a status with a `google.rpc.ErrorInfo`.
//!
//! The page `docs/reference/errors.md` is generated from this file, and the clients' conformance tests
//! iterate over [`Reason::ALL`].
//!
//! Invariants: a reason is always sent with the gRPC code listed here, and its name never changes.

use std::collections::HashMap;
use std::fmt::Display;
use std::time::Duration;

use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt as _};

/// The `ErrorInfo.domain` of every reason.
pub const DOMAIN: &str = "bbq.v1";

/// The maximum size of each text in an error. Errors quote requests, and clients limit the size of trailers.
const TEXT_BYTES_MAX: usize = 1024;

/// The key of [`Applied`] in `ErrorInfo.metadata`.
const APPLIED_KEY: &str = "applied";

/// Whether a failed call has changed anything. It describes one attempt, and not the responses that a stream
/// sent before its error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Applied {
    /// Certainly not, so any call can be repeated.
    No,
    /// It may have, in whole or in part.
    Unknown,
}

impl Applied {
    /// The value in `ErrorInfo.metadata`.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::No => "no",
            Self::Unknown => "unknown",
        }
    }

    /// Reads it from a status's details. `Unknown` if they do not say.
    #[must_use]
    pub fn from_status(status: &Status) -> Self {
        let value = status.get_details_error_info().and_then(|mut info| info.metadata.remove(APPLIED_KEY));
        if value.as_deref() == Some(Self::No.as_str()) { Self::No } else { Self::Unknown }
    }
}

/// The properties of a [`Reason`].
#[derive(Clone, Copy, Debug)]
pub struct Spec {
    /// The value of `ErrorInfo.reason`.
    pub name: &'static str,
    pub code: Code,
    /// Holds wherever the reason is raised, unless [`ApiError::maybe_applied`] overrides it.
    pub applied: Applied,
    /// The delay in `RetryInfo`, in milliseconds. `None` if the error has no `RetryInfo` by default.
    pub retry_ms: Option<u64>,
    /// The keys that `ErrorInfo.metadata` can have besides `applied`.
    pub metadata: &'static [&'static str],
    pub meaning: &'static str,
    /// The recommended action for a client.
    pub action: &'static str,
}

macro_rules! reasons {
    ($($variant:ident = $name:literal, $code:ident, $applied:ident, $retry_ms:expr, $metadata:expr,
        $meaning:literal => $action:literal;)+) => {
        /// The machine-readable cause of a failed call.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Reason {
            $(#[doc = $meaning] $variant,)+
        }

        impl Reason {
            /// Every reason, grouped by gRPC code.
            pub const ALL: &[Self] = &[$(Self::$variant,)+];

            #[must_use]
            pub const fn spec(self) -> Spec {
                match self {
                    $(Self::$variant => Spec {
                        name: $name,
                        code: Code::$code,
                        applied: Applied::$applied,
                        retry_ms: $retry_ms,
                        metadata: &$metadata,
                        meaning: $meaning,
                        action: $action,
                    },)+
                }
            }
        }
    };
}

// Variant = name, gRPC code, applied, retry delay in milliseconds, metadata keys, meaning => what a client
// should do. Clients repeat a call only if it has a retry delay, so every brief condition needs one.
reasons! {
    InvalidField = "INVALID_FIELD", InvalidArgument, No, None, ["field"],
        "A field is malformed or out of range." => "Fix the request.";
    UnknownField = "UNKNOWN_FIELD", InvalidArgument, No, None, ["field"],
        "The request has a field, enum value or mask path that the server does not know."
            => "Check the spelling. If only a newer release has the name, upgrade every node.";
    DelayTooLong = "DELAY_TOO_LONG", InvalidArgument, No, None, ["queue", "field"],
        "The message would expire before its delay, or the queue's, ends." => "Shorten the delay.";
    DelayNotSupported = "DELAY_NOT_SUPPORTED", InvalidArgument, No, None, ["queue", "field"],
        "The message has a delay, but the queue is FIFO or BY_KEY." => "Remove the delay.";
    SequenceReused = "SEQUENCE_REUSED", InvalidArgument, No, None, [],
        "The producer used this `request_sequence` for a different request." => "Use a new sequence number.";
    BadTimeout = "BAD_TIMEOUT", InvalidArgument, No, None, [],
        "The `grpc-timeout` header is malformed." => "Fix the header.";
    NamespaceMismatch = "NAMESPACE_MISMATCH", InvalidArgument, No, None, ["namespace"],
        "The `bbq-namespace` header is not the namespace of the request." => "Fix the header.";
    DeadlineExceeded = "DEADLINE_EXCEEDED", DeadlineExceeded, Unknown, Some(20), [],
        "The call's deadline passed." => "Retry only if the call is idempotent.";
    QueueNotFound = "QUEUE_NOT_FOUND", NotFound, No, None, ["queue"],
        "The queue does not exist." => "Create it, or fix the name.";
    TopicNotFound = "TOPIC_NOT_FOUND", NotFound, No, None, ["topic"],
        "The topic does not exist." => "Create it, or fix the name.";
    MessageNotFound = "MESSAGE_NOT_FOUND", NotFound, No, None, ["queue"],
        "The queue has no message with this `id`, or no longer has its outcome."
            => "Fix the ID, or raise `outcome_retention`.";
    ScheduleNotFound = "SCHEDULE_NOT_FOUND", NotFound, No, None, ["schedule"],
        "The schedule does not exist." => "Create it, or fix the name.";
    BindingNotFound = "BINDING_NOT_FOUND", NotFound, No, None, ["topic", "queue"],
        "The topic has no such binding." => "List the topic's bindings.";
    TokenNotFound = "TOKEN_NOT_FOUND", NotFound, No, None, ["token"],
        "No token has this ID." => "List the tokens.";
    NodeNotFound = "NODE_NOT_FOUND", NotFound, No, None, ["node"],
        "No node has this ID." => "List the nodes with GetCluster.";
    QueueExists = "QUEUE_EXISTS", AlreadyExists, No, None, ["queue"],
        "The queue exists with different settings." => "Use UpdateQueue.";
    ScheduleExists = "SCHEDULE_EXISTS", AlreadyExists, No, None, ["schedule"],
        "The schedule exists with a different configuration."
            => "To create or update a schedule, call UpdateSchedule with `allow_missing`, as the clients' ensure methods do.";
    PermissionMissing = "PERMISSION_MISSING", PermissionDenied, No, None, ["permission", "queue", "topic"],
        "The token lacks the permission. If no queue or topic is given, it lacks it on all of them."
            => "Use a token that has it.";
    OriginNotAllowed = "ORIGIN_NOT_ALLOWED", PermissionDenied, No, None, [],
        "A web request has an unknown `Host` or `Origin`." => "Add the name to `tls.names`.";
    LimitExceeded = "LIMIT_EXCEEDED", ResourceExhausted, No, None, ["field"],
        "A message is too large, or the request has too many items."
        => "Send smaller messages, or fewer per request.";
    RequestTooLarge = "REQUEST_TOO_LARGE", ResourceExhausted, No, None, [],
        "The request has too many bytes or fields." => "Split the request.";
    BatchFull = "BATCH_FULL", ResourceExhausted, No, None, [],
        "The earlier messages of an `independent` publish to a topic have made as many copies as one call may."
            => "Publish this message again at once, in a new request.";
    QueueFull = "QUEUE_FULL", ResourceExhausted, No, None, ["queue"],
        "The queue has reached `max_messages` or `max_bytes`." => "Retry after consumers catch up.";
    QuotaExceeded = "QUOTA_EXCEEDED", ResourceExhausted, No, None, ["namespace"],
        "The namespace has reached its quota of queues, messages or bytes."
            => "Free capacity, or raise the quota.";
    DiskLow = "DISK_LOW", ResourceExhausted, No, None,
        ["free_bytes", "needed_bytes", "namespace", "held", "limit"],
        "The disk is nearly full, or the namespace has used its share of it. Consuming and deleting still work."
        => "Retry after space is freed.";
    TooManyDelayedMessages = "TOO_MANY_DELAYED_MESSAGES", ResourceExhausted, No, None, ["queue", "limit", "key"],
        "The namespace has used its share of delayed messages." => "Retry later, or raise `memory`.";
    TooManyDeletedMessages = "TOO_MANY_DELETED_MESSAGES", ResourceExhausted, No, None, ["queue", "key"],
        "The server cannot track more deletions of messages that are still in the backlog."
        => "Consume or purge the queue.";
    TooManyProducers = "TOO_MANY_PRODUCERS", ResourceExhausted, No, None, [],
        "The caller has used its share of producer IDs." => "Reuse one `producer_id` per process.";
    TooManyQueues = "TOO_MANY_QUEUES", ResourceExhausted, No, None, ["limit", "key"],
        "The namespace has used its share of queues." => "Delete some, or raise `memory`.";
    TooManyTopics = "TOO_MANY_TOPICS", ResourceExhausted, No, None, ["limit", "key"],
        "The namespace has used its share of topics and bindings." => "Delete some, or raise `memory`.";
    TooManySchedules = "TOO_MANY_SCHEDULES", ResourceExhausted, No, None, ["limit", "key"],
        "The namespace has used its share of schedules." => "Delete some, or raise `memory`.";
    TooManyBindings = "TOO_MANY_BINDINGS", ResourceExhausted, No, None, ["topic"],
        "The topic has reached its limit of bindings." => "Delete some.";
    TooManyHolds = "TOO_MANY_HOLDS", ResourceExhausted, No, None, ["queue"],
        "The queue has reached its limit of paused or throttled kinds, or of such keys." => "End some holds.";
    TooManyTokens = "TOO_MANY_TOKENS", ResourceExhausted, No, None, [],
        "The server has reached its limit of tokens." => "Revoke some.";
    TooManyCalls = "TOO_MANY_CALLS", ResourceExhausted, No, Some(200), ["key", "caller", "held", "limit"],
        "The caller has used its share or quota of concurrent calls." => "Retry after the delay.";
    TooManyConnections = "TOO_MANY_CONNECTIONS", ResourceExhausted, No, Some(200),
        ["key", "caller", "held", "limit"],
        "The caller has used its share of connections." => "Retry with fewer connections.";
    TooManyUploads = "TOO_MANY_UPLOADS", ResourceExhausted, No, Some(200), ["key", "caller", "held", "limit"],
        "The caller has used its share of request bytes in flight." => "Retry after the delay.";
    MemoryLow = "MEMORY_LOW", ResourceExhausted, No, Some(500), ["used_bytes", "limit"],
        "The server uses nearly all of its memory. Consuming still works." => "Retry after the delay.";
    TooManyReads = "TOO_MANY_READS", ResourceExhausted, No, Some(500), ["caller"],
        "The caller has too many concurrent calls that read topics or messages." => "Retry after the delay.";
    TlsRequired = "TLS_REQUIRED", FailedPrecondition, No, None, [],
        "The call came without TLS to a port that requires it." => "Use an `https` URL.";
    PriorityNotSupported = "PRIORITY_NOT_SUPPORTED", FailedPrecondition, No, None, ["queue"],
        "The message has a priority, but the queue is FIFO or BY_KEY." => "Remove the priority.";
    OrderingKeyNotSupported = "ORDERING_KEY_NOT_SUPPORTED", FailedPrecondition, No, None, ["queue"],
        "The message has an ordering key, but the queue is not BY_KEY." => "Remove the key.";
    FairnessKeyNotSupported = "FAIRNESS_KEY_NOT_SUPPORTED", FailedPrecondition, No, None, ["queue"],
        "The message has a fairness key, but the queue is FIFO or BY_KEY." => "Remove the key.";
    DeduplicationDisabled = "DEDUPLICATION_DISABLED", FailedPrecondition, No, None, ["queue"],
        "The message has a `deduplication_id`, but the queue has no deduplication window."
        => "Set `deduplication_window`.";
    Unroutable = "UNROUTABLE", FailedPrecondition, No, None, ["topic"],
        "No binding of the topic matches the message."
            => "Correct the routing key, bind a queue, or set the topic's `discard_unroutable`.";
    SequenceTooOld = "SEQUENCE_TOO_OLD", FailedPrecondition, Unknown, None, [],
        "`request_sequence` is below the producer's `first_unconfirmed_sequence`."
            => "Use a new sequence number.";
    EarlierMessageRefused = "EARLIER_MESSAGE_REFUSED", FailedPrecondition, No, None, [],
        "An earlier message of an `independent` publish was refused: it is invalid and has the same ordering key, or the request has `stop_at_refusal`."
            => "Fix or drop that message, and publish this one again.";
    QueueNotEmpty = "QUEUE_NOT_EMPTY", FailedPrecondition, No, None, ["queue", "field"],
        "The setting can change only while the queue is empty." => "Drain or purge the queue first.";
    HoldNotSupported = "HOLD_NOT_SUPPORTED", FailedPrecondition, No, None, ["queue"],
        "A FIFO or BY_KEY queue cannot pause or throttle one kind or key."
            => "Pause or throttle the whole queue, or use an UNORDERED queue.";
    QueueInUse = "QUEUE_IN_USE", FailedPrecondition, No, None, ["queue", "used_by"],
        "The queue to delete is another queue's dead-letter queue." => "Update the other queue first.";
    QueueBound = "QUEUE_BOUND", FailedPrecondition, No, None, ["queue", "topic", "pattern"],
        "The queue to delete is bound to a topic." => "Delete the binding first.";
    DeadLetterCycle = "DEAD_LETTER_CYCLE", FailedPrecondition, No, None, [],
        "The dead-letter queues would form a cycle." => "Choose another dead-letter queue.";
    LastAdminToken = "LAST_ADMIN_TOKEN", FailedPrecondition, No, None, ["token"],
        "This is the last ADMIN token that never expires." => "Create another one first.";
    BackupRunning = "BACKUP_RUNNING", FailedPrecondition, No, None, [],
        "Another backup is in progress." => "Retry after it ends.";
    ClusterVersionTooLow = "CLUSTER_VERSION_TOO_LOW", FailedPrecondition, No, None,
        ["feature", "required_version", "cluster_version"],
        "The request uses a feature that the cluster version does not allow yet."
            => "Leave it unset, or upgrade all nodes and run `bbq cluster finalize-upgrade`.";
    ClusterNotReady = "CLUSTER_NOT_READY", FailedPrecondition, Unknown, None, [],
        "The cluster's state does not allow this change." => "Follow the error message.";
    StaleReceipt = "STALE_RECEIPT", Aborted, No, None, ["queue", "receipt", "failure"],
        "A receipt in the transaction is no longer valid."
            => "Discard the result of that work.";
    LabelChanged = "LABEL_CHANGED", Aborted, No, None, [],
        "A label does not have its value in `expected_labels`."
            => "Read the queue, and decide again.";
    SessionTaken = "SESSION_TAKEN", Aborted, No, Some(20), [],
        "Another stream took over this session. That can be an earlier request that arrived late."
            => "Subscribe again, unless you have opened the other stream on purpose.";
    ConsumerTimeout = "CONSUMER_TIMEOUT", Aborted, No, Some(20), [],
        "A stream without a session or a `lease_duration` kept its last message beyond the `processing_timeout`, or else 30 minutes."
            => "Subscribe again. Ack or nack every delivery, and raise `processing_timeout` for longer jobs.";
    AttemptSuperseded = "ATTEMPT_SUPERSEDED", Aborted, No, None, [],
        "An attempt with the same ID and a higher number in `bbq-attempt` has arrived first. A repeated `only` attempt gets this error with `applied` set to `unknown`."
            => "Use the answer to that attempt. Give each call a new ID.";
    UploadStalled = "UPLOAD_STALLED", Aborted, No, Some(200), [],
        "No request data arrived for `limits.upload_idle_ms`." => "Send the request again.";
    MethodNotFound = "METHOD_NOT_FOUND", Unimplemented, No, None, [],
        "The server has no such RPC, or the JSON API cannot serve it. From CreateWebLogin: the node has no web page."
        => "Fix the path, upgrade the server, or set `web.listen`.";
    OutcomeUnknown = "OUTCOME_UNKNOWN", Internal, Unknown, None, [],
        "The server no longer knows whether this publish or transaction was applied. The retry stored nothing."
            => "Publish again if a duplicate is acceptable.";
    Internal = "INTERNAL", Internal, Unknown, None, [],
        "A bug in the server." => "Report it.";
    Draining = "DRAINING", Unavailable, No, Some(500), [],
        "The server is shutting down." => "Retry, on another node if there is one.";
    NoLeader = "NO_LEADER", Unavailable, No, Some(20), [],
        "This node cannot reach a leader." => "Retry, on another node if there is one.";
    LeaderChanged = "LEADER_CHANGED", Unavailable, Unknown, Some(20), [],
        "The leader changed or was lost during the call."
            => "Retry if the call is idempotent.";
    ClusterBusy = "CLUSTER_BUSY", Unavailable, Unknown, Some(500), [],
        "Another cluster change is in progress, or this one did not complete." => "Retry after the delay.";
    StoreBehind = "STORE_BEHIND", Unavailable, No, Some(500), [],
        "The server cannot write this now: checkpoints are behind, a node with more disk space is taking over, or the clock has just jumped."
            => "Retry after the delay.";
    StoreFailed = "STORE_FAILED", Unavailable, Unknown, Some(500), [],
        "The disk failed and the server is exiting."
            => "Retry if the call is idempotent.";
    StoreReadFailed = "STORE_READ_FAILED", Unavailable, No, Some(500), [],
        "A message could not be read from disk." => "Retry, and check the server log.";
    BackupFailed = "BACKUP_FAILED", Unavailable, No, Some(500), [],
        "The backup could not be created or read." => "Start a new backup.";
    BackupStalled = "BACKUP_STALLED", Unavailable, No, Some(500), [],
        "The client stopped reading the backup for 60 s." => "Start a new backup.";
    TokenNotStored = "TOKEN_NOT_STORED", Unavailable, Unknown, Some(500), [],
        "The token change could not be written or replicated." => "List the tokens, then retry.";
    TokenExpired = "TOKEN_EXPIRED", Unavailable, Unknown, Some(200), [],
        "The token expired during the call. A session keeps its leases." => "Retry with a new token.";
    JwtKeysUnavailable = "JWT_KEYS_UNAVAILABLE", Unavailable, No, Some(200), [],
        "The JWT's key is unknown, and the issuer cannot be reached." => "Retry after the delay.";
    MaxConnectionAge = "MAX_CONNECTION_AGE", Unavailable, No, Some(20), [],
        "The stream's connection reached `limits.connection_age_ms`, or its certificate expired."
            => "Subscribe again on a new connection.";
    NoToken = "NO_TOKEN", Unauthenticated, No, None, [],
        "The call has neither a single bearer token nor a client certificate that matches a token."
            => "Send a token.";
    BadToken = "BAD_TOKEN", Unauthenticated, No, None, [],
        "The token or JWT is invalid, expired or revoked." => "Use a valid token.";
    TokenRevoked = "TOKEN_REVOKED", Unauthenticated, Unknown, None, [],
        "The token was valid when the call began, and has been revoked." => "Use another token.";
    NoIdentity = "NO_IDENTITY", Unauthenticated, No, None, [],
        "The call bypassed authentication, which is a bug in the server." => "Report it.";
}

impl Reason {
    /// Starts building an error with this reason.
    pub fn error(self, message: impl Into<String>) -> ApiError {
        ApiError {
            reason: self,
            message: shortened(message.into()),
            metadata: HashMap::from([(APPLIED_KEY.to_owned(), self.spec().applied.as_str().to_owned())]),
            violation: None,
        }
    }

    /// Builds a status without metadata.
    pub fn status(self, message: impl Into<String>) -> Status {
        self.error(message).into()
    }

    /// Reads the reason from a status's details.
    #[must_use]
    pub fn from_status(status: &Status) -> Option<Self> {
        Self::from_name(&status.get_details_error_info()?.reason)
    }

    /// The reason whose [`Spec::name`] is `name`.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|reason| reason.spec().name == name)
    }
}

/// A builder for a [`Status`] with `google.rpc` details.
#[derive(Debug)]
#[must_use]
pub struct ApiError {
    reason: Reason,
    message: String,
    metadata: HashMap<String, String>,
    /// The field and description for `BadRequest`.
    violation: Option<(String, String)>,
}

impl ApiError {
    #[must_use]
    pub fn reason(&self) -> Reason {
        self.reason
    }

    /// Adds an entry to `ErrorInfo.metadata`. The key must be listed in the reason's [`Spec`].
    pub fn with(mut self, key: &str, value: impl Display) -> Self {
        debug_assert!(self.reason.spec().metadata.contains(&key), "{:?} does not list {key}", self.reason);
        self.metadata.insert(key.to_owned(), shortened(value.to_string()));
        self
    }

    /// Sets `applied` to `unknown`, whatever the reason's [`Spec`] says.
    pub fn maybe_applied(mut self) -> Self {
        self.metadata.insert(APPLIED_KEY.to_owned(), Applied::Unknown.as_str().to_owned());
        self
    }

    /// Adds a `BadRequest` detail for one field.
    pub fn violation(self, field: impl Into<String>, description: impl Into<String>) -> Self {
        Self { violation: Some((shortened(field.into()), shortened(description.into()))), ..self }
    }
}

/// Cuts the middle out of a long text. The start names the problem, and the end the remedy.
#[must_use]
pub fn shortened(text: String) -> String {
    const GAP: &str = " ... ";
    if text.len() <= TEXT_BYTES_MAX {
        return text;
    }
    let kept = (TEXT_BYTES_MAX - GAP.len()) / 2;
    let start = &text[..text.floor_char_boundary(kept)];
    let end = &text[text.ceil_char_boundary(text.len() - kept)..];
    [start, GAP, end].concat()
}

impl From<ApiError> for Status {
    fn from(error: ApiError) -> Self {
        let spec = error.reason.spec();
        let mut details = ErrorDetails::with_error_info(spec.name, DOMAIN, error.metadata);
        if let Some(ms) = spec.retry_ms {
            details.set_retry_info(Some(Duration::from_millis(ms)));
        }
        if let Some((field, description)) = error.violation {
            details.add_bad_request_violation(field, description);
        }
        Status::with_error_details(spec.code, error.message, details)
    }
}

/// Adds `RetryInfo` to an error that is worth retrying only for some calls.
#[must_use]
pub fn with_retry_delay(status: &Status, delay: Duration) -> Status {
    let mut details = status.get_error_details();
    details.set_retry_info(Some(delay));
    Status::with_error_details(status.code(), status.message(), details)
}

/// Like [`ApiError::maybe_applied`], for an error of a call whose earlier steps may have changed something.
#[must_use]
pub fn maybe_applied(status: &Status) -> Status {
    let mut details = status.get_error_details();
    if let Some(mut info) = details.error_info().cloned() {
        info.metadata.insert(APPLIED_KEY.to_owned(), Applied::Unknown.as_str().to_owned());
        details.set_error_info(info.reason, info.domain, info.metadata);
    }
    Status::with_error_details(status.code(), status.message(), details)
}

/// Converts the error of one message of an independent publish.
#[must_use]
pub fn publish_error(status: &Status) -> crate::proto::PublishError {
    let info = status.get_details_error_info();
    let (reason, metadata) = info.map_or_default(|info| (info.reason, info.metadata));
    crate::proto::PublishError {
        code: status.code().into(),
        message: status.message().to_owned(),
        reason,
        metadata: metadata.into_iter().collect(),
    }
}

/// The name of a status code in the gRPC specification.
#[must_use]
pub fn code_name(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "CANCELLED",
        Code::Unknown => "UNKNOWN",
        Code::InvalidArgument => "INVALID_ARGUMENT",
        Code::DeadlineExceeded => "DEADLINE_EXCEEDED",
        Code::NotFound => "NOT_FOUND",
        Code::AlreadyExists => "ALREADY_EXISTS",
        Code::PermissionDenied => "PERMISSION_DENIED",
        Code::ResourceExhausted => "RESOURCE_EXHAUSTED",
        Code::FailedPrecondition => "FAILED_PRECONDITION",
        Code::Aborted => "ABORTED",
        Code::OutOfRange => "OUT_OF_RANGE",
        Code::Unimplemented => "UNIMPLEMENTED",
        Code::Internal => "INTERNAL",
        Code::Unavailable => "UNAVAILABLE",
        Code::DataLoss => "DATA_LOSS",
        Code::Unauthenticated => "UNAUTHENTICATED",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn applied(status: &Status) -> String {
        status.get_details_error_info().unwrap().metadata["applied"].clone()
    }

    #[test]
    fn an_error_that_may_have_been_applied_keeps_its_other_details() {
        let status = maybe_applied(&Reason::TooManyReads.error("text").with("caller", "me").into());
        assert_eq!(applied(&status), "unknown");
        assert_eq!(status.get_details_error_info().unwrap().metadata["caller"], "me");
        assert!(status.get_details_retry_info().is_some());
    }

    #[test]
    fn a_status_has_the_code_and_retry_delay_of_its_reason() {
        for &reason in Reason::ALL {
            let spec = reason.spec();
            let status = reason.status("text");
            assert_eq!((Reason::from_status(&status), status.code()), (Some(reason), spec.code));
            let delay = status.get_details_retry_info().and_then(|info| info.retry_delay);
            assert_eq!(delay, spec.retry_ms.map(Duration::from_millis), "{reason:?}");
            assert_eq!(applied(&status), spec.applied.as_str());
        }
    }

    #[test]
    fn an_error_quotes_only_the_start_and_the_end_of_a_long_text() {
        let long = format!("problem {} remedy", "€".repeat(100_000));
        let error = Reason::InvalidField.error(&long).with("field", &long).violation(&long, &long);
        let status = Status::from(error);
        assert!(status.message().starts_with("problem €") && status.message().ends_with("€ remedy"));
        assert!(status.message().len() <= TEXT_BYTES_MAX);
        assert!(status.details().len() < 5 * TEXT_BYTES_MAX, "{} bytes", status.details().len());
    }
}
