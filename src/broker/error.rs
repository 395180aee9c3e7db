//! Why the broker did not do what it was asked to, each with the way out.

use std::sync::Arc;

use bbq_types::{
    Attributes, BINDINGS_BYTES_MAX, Duration, LimitExceeded, QueueName, ReceiptFailure, RoutingPattern,
    SettingsError, SettingsField, TopicName,
};

use crate::limits::QuotaExceeded;

/// Damage comes with its own advice, and may have lost messages.
fn store_advice(why: &str) -> &'static str {
    if why.contains("is damaged") {
        ""
    } else {
        "; nothing that was confirmed is lost: remove the cause and start again"
    }
}

/// Why the broker ended before it was told to.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Stopped {
    #[error("the store failed: {0}{advice}", advice = store_advice(.0))]
    Store(Arc<str>),
    /// It can't take part in its cluster.
    #[error("{0}")]
    Cluster(Arc<str>),
    /// It lost entries that it had confirmed, so it must never vote again.
    #[error("{0}")]
    Forgot(Arc<str>),
}

/// Why the broker did not do what it was asked to.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BrokerError {
    #[error(
        "there is no queue {0}; ListQueues (`bbq queue list`) shows those that are there, CreateQueue (`bbq queue create {0}`) \
         makes it"
    )]
    NoQueue(QueueName),
    #[error(
        "queue {0} exists with other settings ({names}); ask for those it has, or change them with UpdateQueue (`bbq queue update {0}`)",
        names = names(.1)
    )]
    OtherSettings(QueueName, Vec<SettingsField>),
    /// A setting may change only while the queue is empty.
    #[error(
        "queue {0} has messages, and {name} may change only while it has none; drain or purge it first",
        name = .1.name()
    )]
    NotEmpty(QueueName, SettingsField),
    /// It can't be without a dead-letter queue, because messages wait for that.
    #[error(
        "what queue {queue} gave up ({dead} in the state dead) waits for its dead-letter queue {waits_for}, and nothing else \
         would take it: create that (`bbq queue create {waits_for}`), name another one, or purge queue {queue}"
    )]
    DeadWait {
        queue: QueueName,
        dead: u64,
        /// Its dead-letter queue.
        waits_for: QueueName,
    },
    #[error("dead_letter_queue: {}; dead letters would go round and round", circle(.0))]
    Cycle(Vec<QueueName>),
    /// The queue can't go, because another one needs it.
    #[error(
        "queue {queue} is the dead-letter queue of {by}; set another one there first \
         (`bbq queue update {by} --dead-letter-queue ''`)"
    )]
    InUse {
        queue: QueueName,
        /// The queue that sends its dead letters to `queue`.
        by: QueueName,
    },
    /// Settings don't go together.
    #[error(transparent)]
    Settings(SettingsError),
    /// The store has more to write than it should; whoever adds to it waits.
    #[error("the store is behind; try again in a moment")]
    Behind,
    #[error(
        "the server's disk is nearly full: {} are free, and it takes no more messages below {} (store.reserve_bytes); consume, \
         purge or delete queues, or make room on the disk, and publish again",
        mebibytes(*.free), mebibytes(*.needed)
    )]
    DiskLow {
        /// Bytes that are free.
        free: u64,
        /// Bytes that must be.
        needed: u64,
    },
    #[error(
        "most nodes of the cluster are down or have a nearly full disk, and it takes no more messages (store.reserve_bytes); consume, purge or \
         delete queues, or make room on the disks, and publish again"
    )]
    ClusterFull,
    /// Too many deleted messages are still in a queue.
    #[error(
        "{deleted} deleted or redriven messages of queue {queue} lie behind others that stay, and the server can remember no more \
         (broker.tracked_messages_max); consume, delete or purge what is in front first"
    )]
    TooManyDeleted { queue: QueueName, deleted: usize },
    /// A node of the cluster runs an earlier version, which can't do this.
    #[error(
        "a node of the cluster runs an earlier version that can't delete, bring forward or redrive single messages; update all nodes first \
         (`bbq cluster status` shows their versions)"
    )]
    OldNode,
    /// A namespace has no room.
    #[error(transparent)]
    Quota(#[from] QuotaExceeded),
    /// A queue has no room for what was published.
    #[error("queue {0} is full: {1}")]
    Full(QueueName, LimitExceeded),
    /// A message has an id that its queue would not remember.
    #[error(
        "queue {0} has no deduplication_window, so that a deduplication_id has no effect: set one, or leave the id unset"
    )]
    NoDeduplication(QueueName),
    /// A message has a priority, where all go in one order.
    #[error(
        "queue {0} keeps an order, where a priority has no effect: leave it at 0, or use an UNORDERED queue"
    )]
    NoPriorities(QueueName),
    /// A message has a delay, where those behind it would have to wait, too.
    #[error(
        "queue {0} keeps its messages in order, where one with a delay would hold up those behind it: leave delay unset, or \
         use an UNORDERED queue"
    )]
    NoDelays(QueueName),
    /// A message would have no time left when its delay ends.
    #[error(
        "a message's delay is {delay}, and in queue {queue} its time is over after {limit} (time_to_live): shorten the \
         delay, or change the queue"
    )]
    LateDelay {
        queue: QueueName,
        delay: Duration,
        /// The queue's time to live.
        limit: Duration,
    },
    /// A token name has as many messages with a delay as it may.
    #[error(
        "queue {queue}: your token name has {own} messages that were published with a delay; all queues together hold {held} messages \
         of that kind and may hold {limit} (broker.delayed_messages_max), each token name as many as it leaves free; publish without \
         a delay, wait until some are consumed, or raise the limit"
    )]
    TooManyDelayed {
        /// The queue that was to get more.
        queue: QueueName,
        /// How many the name has.
        own: u64,
        /// How many all queues have.
        held: usize,
        /// How many all may have.
        limit: usize,
    },
    /// A message has an ordering key, where it would count for nothing.
    #[error(
        "queue {0} does not order by key, so that an ordering_key has no effect: leave it unset, or use a queue with ordering \
         BY_KEY"
    )]
    NoKeys(QueueName),
    /// As many ids of a token name are remembered as may be.
    #[error(
        "queue {queue}: {own} deduplication ids of your token name are remembered; all queues together remember {held}, and may \
         remember {limit} (broker.deduplication_ids_max), each token name as many as it leaves free; publish without an id, wait \
         until some are forgotten, shorten the queue's window, or raise the limit"
    )]
    TooManyIds {
        /// The queue that was to get more.
        queue: QueueName,
        /// How many the name has.
        own: u64,
        /// How many all queues remember.
        held: usize,
        /// How many all may remember.
        limit: usize,
    },
    /// A token name has as many queues as it may.
    #[error(
        "your token name has made {own} queues; there are {held}, and may be {limit} (broker.queues_max), of each token name as many \
         as it leaves free; delete queues that nobody needs, or raise the limit"
    )]
    TooManyQueues {
        /// How many the name has made.
        own: u64,
        held: usize,
        limit: usize,
    },
    /// A token name has as many topics and bindings as it may.
    #[error(
        "{own} topics and bindings are of the same token name; there are {held}, and may be {limit} (broker.bindings_max), of each \
         token name as many as it leaves free; delete those that nobody needs, or raise the limit"
    )]
    TooManyTopics {
        /// How many the name has.
        own: u64,
        held: usize,
        limit: usize,
    },
    #[error(
        "there is no topic {0}; ListTopics (`bbq topic list`) shows those that are there, CreateTopic (`bbq topic create {0}`) \
         makes it"
    )]
    NoTopic(TopicName),
    #[error(
        "topic {topic} has no binding of queue {queue} with just the pattern {pattern:?} and {}; ListTopics \
         (`bbq topic list`) shows those that it has",
        pairs(.attributes),
        pattern = .pattern.as_str()
    )]
    NoBinding { topic: TopicName, queue: QueueName, pattern: RoutingPattern, attributes: Attributes },
    /// It has as many bindings as it may have.
    #[error(
        "topic {topic} can take no more bindings: it may have {limit}, and {} MiB of them; delete some, or use another topic",
        BINDINGS_BYTES_MAX >> 20
    )]
    TooManyBindings { topic: TopicName, limit: usize },
    /// The queue can't be deleted while a topic's binding names it.
    #[error(
        "queue {queue} is bound to topic {topic}; take that back first, with DeleteBinding \
         (`bbq topic unbind {topic} {queue}{}`) or by deleting the topic",
        flags(.pattern, .attributes)
    )]
    QueueBound {
        queue: QueueName,
        topic: TopicName,
        /// The binding's pattern.
        pattern: RoutingPattern,
        attributes: Attributes,
    },
    /// The queues of a topic would get too many messages at once.
    #[error(
        "the queues of topic {topic} would get more than {limit} messages altogether (broker.routed_messages); \
         publish fewer in one call"
    )]
    RoutedMessages {
        topic: TopicName,
        /// How many one call may make.
        limit: u64,
    },
    /// Routing the messages to their queues would take too long.
    #[error(
        "topic {0} has too many bindings that nearly match these messages; publish fewer in one call, or give \
         the bindings patterns that begin differently, with fewer wildcards"
    )]
    Comparisons(TopicName),
    /// All queues together would get too many bytes at once.
    #[error(
        "all queues together would get {bytes} bytes, the limit is {limit} (broker.routed_bytes); publish less in one \
         call"
    )]
    RoutedBytes {
        bytes: u64,
        /// How many one call may make.
        limit: u64,
    },
    #[error(
        "acks[{ack}].receipts[{receipt}] of queue {queue} settles nothing ({}); nothing of the transaction was done",
        reason(*.why)
    )]
    Stale {
        queue: QueueName,
        /// The place of its acks.
        ack: usize,
        /// The receipt's place there.
        receipt: usize,
        why: ReceiptFailure,
    },
    #[error(
        "transaction_id {0:?} names another transaction, with other contents; give each one an id of its own"
    )]
    OtherTransaction(String),
    #[error(
        "the transaction goes to {entries} runs of messages in queues, {limit} can be remembered; make it smaller, or \
         leave transaction_id unset"
    )]
    LargeTransaction {
        /// How much it is.
        entries: usize,
        /// How much can be remembered.
        limit: usize,
    },
    #[error(
        "another stream took over this session, with its messages; each consumer needs a `session` of its own, drawn at random"
    )]
    SessionTaken,
    /// Another publish of the same producer has that number.
    #[error(
        "call {0} of this producer was another publish, with other contents; nothing was stored. Each process needs a producer_id of \
         its own, also after a fork, and each call a number of its own"
    )]
    OtherCall(u64),
    /// The producer has said that it waits for that call no more.
    #[error(
        "call {0} is before the producer's first_unconfirmed_sequence, so it is over: this repeat stored nothing; a new publish needs a new number"
    )]
    CallOver(u64),
    #[error(
        "nobody knows any more whether call {0} was stored: the producers of this token's name made so many calls that the server forgot \
         the oldest before their time; this repeat stored nothing. Look into the queue, or publish anew and have it twice at worst"
    )]
    CallForgotten(u64),
    /// A token's name has as many producers as it may.
    #[error(
        "token {owner} has {producers} producers that published within the last 10 minutes, and there is no room for more; publish \
         with one client for many calls instead of a new one each time, or leave producer_id unset"
    )]
    TooManyProducers {
        /// The token's name.
        owner: String,
        producers: usize,
    },
    #[error("the server is shutting down; connect again in a moment")]
    Draining,
    /// Another member of the cluster leads now, or will soon.
    #[error(
        "another node of the cluster takes over; repeat the call: with its deduplication, producer or transaction id it happens once"
    )]
    LeaderChanged,
    /// The store failed; the process is about to end.
    #[error(
        "the store failed; the server stops, its log says why, and it can be started again when the cause is gone"
    )]
    StoreFailed,
    #[error("another backup is running; wait until it is done")]
    BackupRunning,
    #[error("the backup failed; the server's log says why")]
    Backup,
    #[error("reading from the store failed; the server's log says why")]
    Read,
}

fn reason(why: ReceiptFailure) -> &'static str {
    match why {
        ReceiptFailure::Superseded => "a later attempt holds, or held, the message",
        ReceiptFailure::Expired => "its lease ended",
        ReceiptFailure::Gone => "the message is gone",
        ReceiptFailure::Invalid => "it is not a receipt of this queue",
    }
}

/// Rounded down: what is below a limit must not read as if it were the limit.
fn mebibytes(bytes: u64) -> String {
    format!("{}.{} MiB", bytes >> 20, ((bytes % (1 << 20)) * 10) >> 20)
}

fn names(fields: &[SettingsField]) -> String {
    fields.iter().map(|field| field.name()).collect::<Vec<_>>().join(", ")
}

fn pairs(attributes: &Attributes) -> String {
    let pairs: Vec<_> = attributes.iter().map(|(key, value)| format!("{key}={value}")).collect();
    if pairs.is_empty() { "no attributes".to_owned() } else { format!("the attributes {}", pairs.join(", ")) }
}

/// The command-line flags that name a binding.
fn flags(pattern: &RoutingPattern, attributes: &Attributes) -> String {
    let pattern = Some(pattern.as_str()).filter(|pattern| !pattern.is_empty());
    let pattern = pattern.map(|pattern| format!(" --pattern '{pattern}'"));
    let attributes = attributes.iter().map(|(key, value)| format!(" --attr '{key}={value}'"));
    pattern.into_iter().chain(attributes).collect()
}

/// How many names of a circle are shown.
const CIRCLE_SHOWN: usize = 8;

fn circle(names: &[QueueName]) -> String {
    let mut shown: Vec<&str> = names.iter().map(QueueName::as_str).take(CIRCLE_SHOWN).collect();
    if names.len() > CIRCLE_SHOWN {
        shown.push("...");
    }
    shown.join(" -> ")
}
