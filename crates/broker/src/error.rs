//! The broker's errors: [`BrokerError`] for a failed call, and [`Stopped`] for a failure of the broker
//! itself.
//!
//! Clients see these messages, so each names what was refused, the limit involved, and the remedy.
//! `status.rs` maps every [`BrokerError`] to a gRPC status with a stable reason.

use std::sync::Arc;

use bbq_api::reason::Reason;
use bbq_api::status::InvalidField;
use bbq_raft::replica::RecoveryError;
use bbq_store::ReadError;
use bbq_types::{
    Attributes, BINDINGS_BYTES_MAX, ClusterVersion, LimitExceeded, Millis, PageId, QueueId, QueueName,
    ReceiptFailure, RoutingKey, RoutingPattern, Sequence, SettingsError, SettingsField, TopicName,
};

use super::accounts::{Exceeded, Limit, format_mebibytes};

/// Why the broker stopped without being asked to.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Stopped {
    /// A write or an fsync failed. The process must exit.
    #[error("the store failed: {0}; no confirmed data is lost: fix the cause and restart the server")]
    Store(Arc<str>),
    /// Data on disk does not verify. The text has no advice, because the remedy depends on whether the node
    /// has peers.
    #[error("{0}")]
    Damaged(Arc<str>),
    /// The node cannot participate in its cluster.
    #[error("{0}")]
    Cluster(Arc<str>),
    /// The leader lacks entries that this node knows to be committed.
    #[error("{0}")]
    Diverged(Arc<str>),
    /// The leader sent an entry that this node cannot apply. The entry is not in this node's journal.
    #[error("{0}")]
    BadEntry(Arc<str>),
}

impl Stopped {
    /// A page that has live entries is neither in memory nor on disk, or has lost entries.
    pub(crate) fn missing_page(queue: QueueId, page: PageId) -> Self {
        let queue = queue.0;
        let page = page.0;
        Self::Damaged(
            format!("the state database is damaged: page {page} of queue {queue} is missing").into(),
        )
    }

    /// A message that the engine counts is neither in memory nor on disk.
    pub(crate) fn missing_message(queue: QueueId, sequence: Sequence) -> Self {
        Self::Damaged(
            format!("the state database is damaged: message {sequence} of queue {} is missing", queue.0)
                .into(),
        )
    }
}

impl From<ReadError> for Stopped {
    fn from(error: ReadError) -> Self {
        let message = error.to_string().into();
        if error.is_damage() { Self::Damaged(message) } else { Self::Store(message) }
    }
}

/// The rebuild after a truncation failed.
impl From<RecoveryError> for Stopped {
    fn from(error: RecoveryError) -> Self {
        let message = error.to_string().into();
        if error.is_damage() { Self::Damaged(message) } else { Self::Store(message) }
    }
}

/// Why a call to the broker failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BrokerError {
    #[error("there is no queue {0}; {advice}", advice = missing_queue_advice(.0))]
    NoQueue(QueueName),
    #[error(
        "queue {0} exists with other settings ({names}); use its current settings, or change them with \
         UpdateQueue (`bbq queue update {0}`)",
        names = format_field_names(.1)
    )]
    SettingsConflict(QueueName, Vec<SettingsField>),
    #[error(
        "queue {0} has messages, and {name} can change only while it is empty; drain or purge it first",
        name = .1.name()
    )]
    NotEmpty(QueueName, SettingsField),
    #[error(
        "queue {0} is ordered, so a paused or throttled kind or key would hold up its other messages; pause or \
         throttle the whole queue (`bbq queue pause {0}`, `bbq queue update {0} --rate RATE`)"
    )]
    HoldNotSupported(QueueName),
    #[error(
        "queue {0} has a paused or throttled kind or key, which an ordered queue cannot have; `bbq backlog {0}` lists \
         them, and `bbq queue resume` and `bbq queue throttle` end them"
    )]
    HasHolds(QueueName),
    #[error(
        "queue {queue} has reached its limit of {limit} paused or throttled {noun}; end some (`bbq backlog {queue}` \
         lists them), or pause or throttle the whole queue"
    )]
    TooManyHolds { queue: QueueName, limit: usize, noun: &'static str },
    /// The caller's grants cover a queue of this name only if it has the other origin.
    #[error("token {token} lacks a permission on queue {queue}")]
    Denied { token: String, any_of: Vec<&'static str>, queue: QueueName },
    #[error("dead_letter_queue: {}; dead-letter queues must not form a cycle", format_cycle(.0))]
    Cycle(Vec<QueueName>),
    /// `queue` cannot be deleted, because `by` sends its dead letters there.
    #[error(
        "queue {queue} is the dead-letter queue of {by}; change that setting first \
         (`bbq queue update {by} --dead-letter-queue ''`)"
    )]
    InUse { queue: QueueName, by: QueueName },
    /// The queue's settings would contradict each other.
    #[error(transparent)]
    Settings(SettingsError),
    #[error(
        "{feature} needs cluster version {required}, and the cluster version is {current}; leave it unset, or \
         upgrade all nodes and run `bbq cluster finalize-upgrade`, which rules out a rollback"
    )]
    VersionTooLow { feature: &'static str, required: ClusterVersion, current: ClusterVersion },
    /// Temporary backpressure: the store has too much to write, or leadership is moving away from a full
    /// disk.
    #[error("the store cannot take this write now; try again in a moment")]
    StoreBehind,
    /// `free` and `needed` are in bytes.
    #[error(
        "the server's disk is nearly full: {} are free, and publishing needs {} (store.reserve_bytes); \
         consume, purge or delete queues, or free disk space, and publish again. The oldest outcomes are being \
         removed; lower outcome_retention to keep fewer",
        format_mebibytes(*.free), format_mebibytes(*.needed)
    )]
    DiskLow { free: u64, needed: u64 },
    #[error(
        "{0}; the rest is kept for other namespaces and store.reserve_bytes. Consume or purge its messages, \
         or enlarge the disk, and publish again"
    )]
    DiskShare(Exceeded),
    #[error(
        "the namespace of queue {0} has used up its share of the disk, and a move needs space; consume or \
         purge messages, or enlarge the disk, and redrive again"
    )]
    DiskShareOfQueue(QueueName),
    #[error(
        "most nodes of the cluster are down or have a nearly full disk (store.reserve_bytes); consume, \
         purge or delete queues, or free disk space, and publish again"
    )]
    ClusterFull,
    /// The queue's tombstones (records of deleted messages) have used up its namespace's share.
    #[error(
        "queue {queue} has {deleted} deleted or redriven messages behind older ones, and cannot track more: \
         {share}; consume, delete or purge the older messages first, or raise `memory`"
    )]
    TooManyDeleted { queue: QueueName, deleted: usize, share: Exceeded },
    #[error("{0}; remove messages or queues, or ask for a larger quota")]
    Quota(Exceeded),
    #[error("queue {0} is full: {1}")]
    Full(QueueName, LimitExceeded),
    #[error(
        "the redrive stopped, because queue {0} is full: {amounts}; the other messages stay where they \
         are. Consume messages or raise the limit, and redrive again",
        amounts = format_amounts(.1)
    )]
    RedriveTargetFull(QueueName, LimitExceeded),
    #[error(
        "the redrive stopped at a message that is too large for queue {0}: {amounts}; it and the other \
         messages stay where they are. Raise the limit or choose another target, and redrive again",
        amounts = format_oversize(.1)
    )]
    RedriveTargetTooSmall(QueueName, LimitExceeded),
    #[error(
        "queue {0} has no deduplication_window, so a deduplication_id has no effect; set a window, or leave \
         the id unset"
    )]
    DeduplicationDisabled(QueueName),
    #[error("queue {0} is ordered, so a priority has no effect; leave it at 0, or use an UNORDERED queue")]
    PriorityNotSupported(QueueName),
    #[error(
        "queue {0} is ordered, so a delayed message would block later ones; leave delay unset, and set \
         the queue's delay or use an UNORDERED queue"
    )]
    DelayNotSupported(QueueName),
    /// A message would expire before its delay ends. `limit` is the queue's TTL.
    #[error(
        "a message's delay is {delay}, but messages in queue {queue} expire after {limit} (time_to_live); \
         shorten the delay, or raise the queue's time_to_live"
    )]
    DelayTooLong { queue: QueueName, delay: Millis, limit: Millis },
    /// A message would expire before the queue's `delay` ends.
    #[error(
        "a message's time_to_live is {time_to_live}, but queue {queue} delays every message by {delay} \
         (delay); raise the time_to_live, or shorten the queue's delay"
    )]
    TimeToLiveTooShort { queue: QueueName, time_to_live: Millis, delay: Millis },
    #[error(
        "queue {queue} has no room for more delayed messages: {share}; publish without a delay, delete \
         delayed messages or wait until they are consumed, or raise `memory`"
    )]
    TooManyDelayed { queue: QueueName, share: Exceeded },
    #[error(
        "queue {0} does not order by key, so an ordering_key has no effect; leave it unset, or use a queue \
         with ordering BY_KEY. To let keys take turns without an order, set fairness_key instead"
    )]
    OrderingKeyNotSupported(QueueName),
    #[error(
        "queue {0} is ordered, so a fairness_key has no effect; leave it unset, or use an UNORDERED queue"
    )]
    FairnessKeyNotSupported(QueueName),
    #[error("schedule {0} does not exist; `bbq schedule list` shows those that do")]
    NoSchedule(bbq_types::ScheduleName),
    #[error(
        "schedule {0} already exists with another configuration; choose another name, or change it with \
         `bbq schedule update`. A program declares a schedule with its client's ensure method (UpdateSchedule with \
         allow_missing)"
    )]
    ScheduleExists(bbq_types::ScheduleName),
    #[error("there is no room for more schedules: {0}; delete some, or raise `memory`")]
    TooManySchedules(Exceeded),
    #[error(transparent)]
    Labels(bbq_types::LabelError),
    #[error("queue {0} exists, but its label {1:?} differs; change it with `bbq queue update {0} --label`")]
    LabelConflict(QueueName, String),
    #[error(
        "queue {queue} has no message with the id {id:?}: none was published, or it finished more than {retention} \
         ago (outcome_retention), or its outcome was given up for disk space; for a dead letter, ask the queue that it \
         came from"
    )]
    NoMessageWithId { queue: QueueName, id: String, retention: Millis },
    #[error(
        "the message with the id {id:?} in queue {queue} was published under another token name; use a token of \
         that name, or one with the manage permission on the queue"
    )]
    NotPublisher { queue: QueueName, id: String },
    #[error("there is no room for this queue: {0}; delete unused queues, or raise `memory`")]
    TooManyQueues(Exceeded),
    #[error(
        "this server has created {} queues, and the id of a deleted queue is never reused; use an existing \
         queue, or another server",
        u32::MAX
    )]
    QueueIdsExhausted,
    #[error(
        "there is no room for more topics and bindings: {0}; delete unused \
         topics or bindings, or raise `memory`"
    )]
    TooManyTopics(Exceeded),
    #[error(
        "the access tokens would take more than {} of memory; revoke some, or raise `memory`",
        format_mebibytes(*.limit)
    )]
    TooManyTokens { limit: u64 },
    #[error(
        "there is no topic {0}; list the topics with ListTopics (`bbq topic list`), or create it with \
         CreateTopic (`bbq topic create {0}`)"
    )]
    NoTopic(TopicName),
    #[error(
        "no binding of topic {topic} matches the routing key {key:?} and the attributes of {message}, so no queue \
         would store it; correct the key, bind a queue (`bbq topic bind {topic} QUEUE`), or let the topic discard \
         such messages (`bbq topic update {topic} --discard-unroutable`)",
        key = .key.as_str(),
        message = .index.map_or_else(|| "the message".to_owned(), |index| format!("messages[{index}]"))
    )]
    Unroutable {
        topic: TopicName,
        key: RoutingKey,
        /// The message's position, if the error stands for several messages.
        index: Option<usize>,
    },
    #[error(
        "topic {topic} has no binding of queue {queue} with exactly the pattern {pattern:?} and {}; \
         ListTopics (`bbq topic list`) shows its bindings",
        format_attributes(.attributes),
        pattern = .pattern.as_str()
    )]
    NoBinding { topic: TopicName, queue: QueueName, pattern: RoutingPattern, attributes: Attributes },
    #[error(
        "topic {topic} has reached its limit of {limit} bindings or {} MiB of bindings; delete unused \
         bindings, or use another topic",
        BINDINGS_BYTES_MAX >> 20
    )]
    TooManyBindings { topic: TopicName, limit: usize },
    /// The queue cannot be deleted while this binding refers to it.
    #[error(
        "queue {queue} is bound to topic {topic}; remove the binding first, with DeleteBinding \
         (`bbq topic unbind {topic} {queue}{}`) or by deleting the topic",
        format_binding_flags(.pattern, .attributes)
    )]
    QueueBound { queue: QueueName, topic: TopicName, pattern: RoutingPattern, attributes: Attributes },
    #[error(
        "the queues of topic {topic} would get more than {limit} messages in total \
         (broker.routed_messages); publish fewer messages per call"
    )]
    TooManyRoutedMessages { topic: TopicName, limit: u64 },
    /// Matching the messages against the topic's bindings would take too long.
    #[error(
        "topic {0} has too many bindings that nearly match these messages; publish fewer messages per \
         call, or use binding patterns with distinct prefixes and fewer wildcards"
    )]
    TooManyComparisons(TopicName),
    #[error(
        "the call would store {bytes} bytes across its queues, and the limit is {limit}; publish less data \
         per call, or raise `memory`, which sets the limit up to 256 MiB"
    )]
    TooManyRoutedBytes { bytes: u64, limit: u64 },
    /// `count` and `limit` leave out one sub-queue of each queue.
    #[error(
        "the call mixes priorities, or messages with and without a delay, across too many queues: that makes \
         {count} further sub-queues, and the limit is {limit}; publish one kind of message per call, or \
         raise `memory`"
    )]
    TooManySubQueues { count: usize, limit: usize },
    /// A transaction's receipt is no longer valid. `ack` and `receipt` are its indexes in the request.
    #[error(
        "acks[{ack}].receipts[{receipt}] of queue {queue} cannot be acked ({}); the transaction was not \
         applied",
        describe_receipt_failure(*.why)
    )]
    Stale { queue: QueueName, ack: usize, receipt: usize, why: ReceiptFailure },
    /// A message of an independent publish failed validation.
    #[error("{}: {}", .0.field, .0.problem)]
    InvalidMessage(InvalidField),
    /// The value is the index of the earlier message.
    #[error(
        "an earlier message was refused (messages[{0}]), and this one must not overtake it; \
         fix or drop that message, and publish this one again"
    )]
    EarlierMessageRefused(u32),
    #[error(
        "the earlier messages of this call have made as many copies as one call may \
         (broker.routed_messages); publish this message again in a new request"
    )]
    BatchFull,
    /// The retry of an independent publish. Only the reason of a refusal is retained.
    #[error("the first attempt of this request refused the message. {} {}", .0.spec().meaning, .0.spec().action)]
    RefusedBefore(Reason),
    #[error(
        "another stream took over this session and its messages; give each consumer its own random `session`"
    )]
    SessionTaken,
    #[error(
        "this stream did not ack or nack message {sequence} within {limit}, so that attempt has failed. Subscribe \
         again; settle every delivery, and raise the queue's processing_timeout for longer jobs"
    )]
    ConsumerTimeout { sequence: Sequence, limit: bbq_types::Millis },
    #[error(
        "request_sequence {0} of this producer was already used for a different request; nothing was \
         stored. Give each process its own producer_id, also after a fork, and each request its own \
         request_sequence"
    )]
    SequenceReused(u64),
    #[error(
        "request_sequence {0} is below the producer's first_unconfirmed_sequence; this retry stored \
         nothing. Use a new request_sequence for a new publish"
    )]
    SequenceTooOld(u64),
    #[error(
        "it is unknown whether request_sequence {0} was stored, because this token name made so many \
         requests that its record was evicted early; this retry stored nothing. Check the queue, or publish \
         again and risk a duplicate"
    )]
    OutcomeUnknown(u64),
    /// `owner` is the name of the caller's access token.
    #[error(
        "token {owner} has {producers} producers that published within the last 10 minutes, and cannot have \
         more; reuse one client for many calls, leave producer_id unset, or, on a small server, raise \
         `memory`"
    )]
    TooManyProducers { owner: String, producers: usize },
    #[error("the server is shutting down; connect again in a moment")]
    Draining,
    /// The broker stopped after it had accepted the call. A cluster may yet commit its entry.
    #[error("the server shut down during the call, which may have been applied; connect again in a moment")]
    StoppedDuringCall,
    /// This node lost leadership. The call may or may not have been applied.
    #[error(
        "the cluster's leader is changing; retry the call. A call with a deduplication or producer id \
         is applied only once"
    )]
    LeaderChanged,
    #[error("the store failed and the server is stopping; fix the cause shown in the log, then restart")]
    StoreFailed,
    #[error("another backup is running; wait until it is done")]
    BackupRunning,
    #[error("the backup failed; see the server's log for the cause")]
    BackupFailed,
    #[error("reading from the store failed; see the server's log for the cause")]
    ReadFailed,
}

impl BrokerError {
    /// The error for a call that exceeds a limit. `for_memory` makes the one that says what needed the memory.
    pub(crate) fn over_limit(exceeded: Exceeded, for_memory: impl FnOnce(Exceeded) -> Self) -> Self {
        match exceeded.limit {
            Limit::Memory(_) => for_memory(exceeded),
            Limit::Disk => Self::DiskShare(exceeded),
            Limit::Queues | Limit::Messages | Limit::Bytes => Self::Quota(exceeded),
        }
    }
}

/// Depends on the name alone, so it doesn't reveal whether the source of a `NAME.dead` exists.
fn missing_queue_advice(queue: &QueueName) -> String {
    match queue.without_dead_letter_suffix() {
        Some(source) => format!(
            "if {source} exists and names no other dead-letter queue, it has no dead letters there yet, \
             and the server creates {queue} when it is first needed"
        ),
        None => format!(
            "list the queues with ListQueues (`bbq queue list`), or create it with CreateQueue \
             (`bbq queue create {queue}`)"
        ),
    }
}

fn describe_receipt_failure(why: ReceiptFailure) -> &'static str {
    match why {
        ReceiptFailure::Superseded => "a later attempt has superseded it",
        ReceiptFailure::Expired => "its lease ended",
        ReceiptFailure::Gone => "the message has been acked or removed",
        ReceiptFailure::DeadLettered => "the message has become a dead letter",
        ReceiptFailure::TimedOut => "processing_timeout ended its lease",
        ReceiptFailure::Invalid => "it is not a receipt of this queue",
    }
}

fn format_amounts(&LimitExceeded { unit, current, incoming, limit }: &LimitExceeded) -> String {
    let [current, incoming, limit] = [current, incoming, limit].map(|amount| unit.format(amount));
    format!("it holds {current}, has no room for {incoming}, and its limit is {limit} ({})", unit.setting())
}

fn format_oversize(&LimitExceeded { unit, incoming, limit, .. }: &LimitExceeded) -> String {
    let [incoming, limit] = [incoming, limit].map(|amount| unit.format(amount));
    format!("the queue would need {incoming}, and its limit is {limit} ({})", unit.setting())
}

fn format_field_names(fields: &[SettingsField]) -> String {
    fields.iter().map(|field| field.name()).collect::<Vec<_>>().join(", ")
}

fn format_attributes(attributes: &Attributes) -> String {
    let pairs: Vec<_> = attributes.iter().map(|(key, value)| format!("{key}={value}")).collect();
    if pairs.is_empty() { "no attributes".to_owned() } else { format!("the attributes {}", pairs.join(", ")) }
}

/// The command-line flags that identify a binding.
fn format_binding_flags(pattern: &RoutingPattern, attributes: &Attributes) -> String {
    let pattern = Some(pattern.as_str()).filter(|pattern| !pattern.is_empty());
    let pattern = pattern.map(|pattern| format!(" --pattern '{pattern}'"));
    let attributes = attributes.iter().map(|(key, value)| format!(" --attr '{key}={value}'"));
    pattern.into_iter().chain(attributes).collect()
}

/// The maximum number of queue names of a cycle that an error shows.
const CYCLE_NAMES_MAX: usize = 8;

fn format_cycle(names: &[QueueName]) -> String {
    let mut shown: Vec<&str> = names.iter().map(QueueName::as_str).take(CYCLE_NAMES_MAX).collect();
    if names.len() > CYCLE_NAMES_MAX {
        shown.push("...");
    }
    shown.join(" -> ")
}
