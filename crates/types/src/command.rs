//! The commands that change the engine's state. Each log entry holds a batch of commands.
//!
//! The engine never reads message bodies, so a command carries every fact about its messages that
//! `Engine::apply` needs, such as size and priority. `apply` validates each command against the current
//! state and skips the parts that are out of date.
//!
//! A message is *tracked* once the engine keeps a delivery state for it, usually from its first lease. Of the
//! *untracked* messages, the engine knows only their number and total size.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::hold::{HOLDS_SINCE, Hold};
use crate::id::{LeaseOwnerId, QueueId, Sequence};
use crate::job::{AckResult, ExpiryKey};
use crate::lease::{Consumer, LeaseOwner, LeaseRef, OnExpiry};
use crate::message::{Content, FairnessKey, IdHolder, MessageRef, OrderingKey};
use crate::message_id::IdHash;
use crate::name::QueueName;
use crate::opaque_row::RowChange;
use crate::page::PageIn;
use crate::publication::Publication;
use crate::retry::Retry;
use crate::settings::QueueSettings;
use crate::sub_queue::Priority;
use crate::time::{ClockOffset, Millis, Timestamp};
use crate::topic::{Binding, TopicName, TopicSettings};
use crate::version::ClusterVersion;

/// The first version in which a `deliver_at` follows a step of the wall clock.
pub const DATES_SINCE: ClusterVersion = ClusterVersion(22);

/// The first version with [`Command::Start`].
pub const STARTS_SINCE: ClusterVersion = ClusterVersion(22);

/// The owner and duration of the leases that a command grants to one consumer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseTerms {
    pub lease_owner: LeaseOwner,
    pub duration: Millis,
    #[serde(with = "crate::codec::shared")]
    pub consumer: Arc<Consumer>,
    /// See [`Lease::is_final`](crate::Lease::is_final). A resumed lease keeps its own value.
    pub is_final: bool,
}

/// A message that the dispatcher selected to be leased or blocked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseCandidate {
    pub sequence: Sequence,
    /// In bytes.
    pub size: u32,
    /// The consumer, as an index into the `terms` of [`Command::Lease`]. `None` sets the message aside:
    /// behind the earlier messages with its ordering key, or in the lane named `fairness_key`. A suspect that is set
    /// aside without a key joins the other suspects.
    pub terms_index: Option<u32>,
    pub priority: Priority,
    /// The message's ordering key. Only used in a `BY_KEY` queue.
    pub key: Option<OrderingKey>,
    /// The message's fairness key. Only used in an unordered queue.
    pub fairness_key: Option<FairnessKey>,
}

/// How a stream ended. It decides which of the attempts in progress count.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StreamEnd {
    /// The consumer cancelled the stream, lost its connection or fell silent, while its worker may have been
    /// running several messages. Only the attempt of a suspect counts.
    Crash,
    /// The server closed the stream, so no attempt counts.
    Server,
    /// Like `Crash`, but the worker was running only one message in all its queues. That attempt counts.
    CrashAlone,
    /// Like `Crash`, but the stream is open, and the worker has only let its leases expire. The messages wait for the
    /// backoff, in which the worker can take them back: it may have been the server that stood still.
    Stall,
    /// The stream is open, and its worker was already stalled when it got the messages. No attempt counts.
    Unstarted,
}

impl From<StreamEnd> for OnExpiry {
    fn from(end: StreamEnd) -> Self {
        match end {
            StreamEnd::Crash => Self::Crash,
            StreamEnd::Server => Self::Requeue,
            StreamEnd::CrashAlone => Self::CrashAlone,
            StreamEnd::Stall => Self::Stall,
            StreamEnd::Unstarted => Self::Unstarted,
        }
    }
}

/// Which messages a [`Command::Move`] may take.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MoveKind {
    /// Messages that are waiting to be dead-lettered.
    Dead,
    /// Ready messages in queue order. Untracked messages that are skipped become tracked.
    Ready,
    /// Messages at any position and in any state, unless they are leased. The target may be their own queue,
    /// which they then enter as new messages.
    Selected,
    /// Ready messages at any position that have expired, and become dead letters.
    Expired,
}

/// One message of a [`Command::Move`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveEntry {
    pub sequence: Sequence,
    /// In bytes.
    pub size: u32,
    /// The message's priority. Only used if the message is untracked.
    pub priority: Priority,
    /// The message's ordering key. Only used if the message is untracked and has no `target`.
    pub key: Option<OrderingKey>,
    /// Where the message goes. `None` leaves the message in the source queue.
    pub target: Option<MoveTarget>,
}

/// The destination of a moved message, and the content to store there.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveTarget {
    pub queue: QueueId,
    pub content: Content,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TopicCommand {
    Create(TopicName),
    /// Deletes the topic and its bindings.
    Delete(TopicName),
    Bind(TopicName, Binding),
    Unbind(TopicName, Binding),
    /// Replaces all settings of the topic.
    Update(TopicName, TopicSettings),
}

/// An input of the state machine.
///
/// The order of the variants and of their fields is the layout in the journal; see
/// `docs/internals/format.md`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Begins a new epoch after a restart or a leader change, and releases the leases of the old epoch's
    /// streams. Leases from `Receive` calls and sessions are kept.
    StartEpoch {
        /// The maximum number of leases to release. The broker logs 0, and gives them a grace with [`Command::Extend`].
        limit: u32,
        /// How long session leases are kept from expiring, so that their consumers can resume.
        grace: Millis,
    },
    /// Releases leases that streams of earlier epochs still hold.
    ReleaseOldStreams {
        /// The maximum number of leases to release.
        limit: u32,
        /// If true, releases streams that have a session, because their grace period is over. If false,
        /// releases streams without a session.
        sessions: bool,
    },
    /// Transfers the listed leases of a session to its new stream, and requeues the session's other messages.
    Resume {
        queue: QueueId,
        terms: LeaseTerms,
        lease_refs: Vec<LeaseRef>,
    },
    CreateQueue {
        name: QueueName,
        settings: QueueSettings,
    },
    /// Creates the default dead-letter queue of `queue`, if `queue` needs it and the name is free.
    CreateDeadLetterQueue {
        queue: QueueId,
    },
    /// Sets the [`quota_namespace`](crate::QueueRecord::quota_namespace) of a queue that the same entry has
    /// created.
    SetQuotaNamespace {
        queue: QueueId,
        #[serde(with = "crate::codec::shared")]
        namespace: Arc<str>,
    },
    /// Deletes a queue with all its messages.
    DeleteQueue {
        queue: QueueId,
    },
    /// Removes every message that is not leased.
    PurgeQueue {
        queue: QueueId,
    },
    /// The first step of an incremental purge: removes all untracked messages.
    PurgeUntracked {
        queue: QueueId,
    },
    /// A further step of an incremental purge: removes the tracked and blocked messages in `from..until`
    /// that are not leased.
    PurgeTracked {
        queue: QueueId,
        from: Sequence,
        until: Sequence,
        /// The maximum number of messages to scan.
        limit: u32,
    },
    /// Acks and stores messages atomically.
    Publish(Publication),
    /// Drops ready messages to make space under [`Overflow::DropOldest`](crate::Overflow::DropOldest).
    Drop {
        queue: QueueId,
        /// Oldest first.
        candidates: Vec<MessageRef>,
    },
    /// Deletes messages in any state.
    DeleteMessages {
        queue: QueueId,
        candidates: Vec<MessageRef>,
    },
    /// Makes delayed messages ready now. Ending the queue's `delay` for a message ends it for all earlier
    /// messages too.
    Promote {
        queue: QueueId,
        sequences: Vec<Sequence>,
    },
    /// Removes waiting messages whose time to live has passed, or marks them dead if the queue has
    /// `dead_letter_expired`. An untracked candidate must be the first message of its sub-queue.
    Expire {
        queue: QueueId,
        /// In queue order.
        candidates: Vec<MessageRef>,
    },
    /// Removes expired producers, pauses that have ended, and the state of idle rates. The checkpoint that follows it removes expired ids.
    Prune {
        /// The maximum number of producers to remove.
        limit: u32,
    },
    /// Leases messages to consumers.
    ///
    /// One command covers all consumers of a dispatch pass, because untracked messages can only be taken in
    /// sequence order.
    Lease {
        queue: QueueId,
        terms: Vec<LeaseTerms>,
        /// In delivery order.
        candidates: Vec<LeaseCandidate>,
    },
    /// Removes messages that were processed.
    Ack {
        queue: QueueId,
        lease_refs: Vec<LeaseRef>,
    },
    /// Ends leases without an ack. `retry` decides what happens to the messages.
    Nack {
        queue: QueueId,
        lease_refs: Vec<LeaseRef>,
        retry: Retry,
        /// The consumer's reason, which is recorded as the messages' last failure. May be empty.
        #[serde(with = "crate::codec::shared")]
        reason: Arc<str>,
    },
    /// Sets the deadline of leases to `duration` from now.
    Extend {
        queue: QueueId,
        lease_refs: Vec<LeaseRef>,
        /// `None` means the queue's `lease_duration`. If that is unset too, a plain stream's lease is renewed by its
        /// original length, and any other by [`LEASE_DEFAULT`](crate::LEASE_DEFAULT).
        duration: Option<Millis>,
    },
    /// Requeues the messages that are leased to a call, or to a stream without a session, that has ended.
    Release {
        queue: QueueId,
        lease_owner: LeaseOwnerId,
        end: StreamEnd,
        /// The maximum number of leases to release.
        limit: u32,
    },
    /// Records that a stream has ended. Its leases stay, so that its consumer can settle or resume them.
    Detach {
        queue: QueueId,
        lease_owner: LeaseOwnerId,
        end: StreamEnd,
        /// The leases end after this long at the latest.
        wait: Millis,
        /// The maximum number of leases to detach.
        limit: u32,
    },
    Topic(TopicCommand),
    /// Writes and deletes opaque rows atomically: access tokens, schedules and labels.
    ChangeRows(Vec<RowChange>),
    /// Sets the memory for the retained results of producers. Which results are evicted must be the
    /// same on every node, so the leader's budget travels in the log.
    LimitRetainedResults {
        bytes: u64,
    },
    /// Records that the wall clock was adjusted. From [`DATES_SINCE`] on, that makes the dates stale.
    SetClock {
        offset: ClockOffset,
    },
    /// Ends the leases and delays that are due, earliest first.
    FireTimers {
        /// The maximum number of messages to process. In an ordered queue more can be affected, because
        /// requeueing a message also revokes the leases of the messages after it.
        limit: u32,
    },
    /// Moves the delivery states of waiting messages from memory to new pages. Skips the messages that are not
    /// resident, are leased, or wait for delivery in an ordered queue.
    PageOut {
        queue: QueueId,
        /// In any order.
        sequences: Vec<Sequence>,
    },
    /// Makes entries of a page resident again, and counts those that have become due as ready. Every other
    /// command takes a paged message for gone, so the leader must page a message in before it changes it.
    PageIn(PageIn),
    /// Replaces all settings of a queue.
    UpdateQueue {
        queue: QueueId,
        settings: QueueSettings,
    },
    /// Moves messages between queues. Each message is removed from `queue` and stored in its target
    /// atomically.
    Move {
        queue: QueueId,
        kind: MoveKind,
        /// In queue order.
        messages: Vec<MoveEntry>,
    },
    /// Raises the epoch by this much, when a new history begins. The receipts of another history then match no lease.
    SkipEpochs(u32),
    /// Marks waiting messages dead whose content is [lost](Content::lost).
    /// An untracked candidate must be the first message of its sub-queue.
    DeadLetterLost {
        queue: QueueId,
        /// In queue order.
        candidates: Vec<MessageRef>,
    },
    /// Like [`Command::DeleteMessages`], for messages whose time to live has passed.
    DeleteExpired {
        queue: QueueId,
        candidates: Vec<MessageRef>,
    },
    /// Removes the newest message with an id if it is waiting, and withdraws the one that is leased.
    Cancel {
        queue: QueueId,
        id: IdHash,
        /// The newest message, unless it has finished.
        holder: Option<IdHolder>,
        /// How much longer a lease can last.
        grace: Millis,
    },
    /// Adds results to the outcomes of messages that the same entry has acked.
    AddResults {
        queue: QueueId,
        results: Vec<(Sequence, AckResult)>,
    },
    /// Gives up the oldest outcomes, because they exceed their budget.
    EvictOutcomes {
        queue: QueueId,
        before: ExpiryKey,
    },
    /// Sets the budget for outcomes, so that a new leader with another disk keeps the same ones.
    LimitOutcomes {
        bytes: u64,
    },
    /// Raises the cluster version, unless it is already as high.
    RaiseVersion(ClusterVersion),
    /// Gives delayed messages new due times. Skips the messages that have ever been leased.
    Reschedule {
        queue: QueueId,
        due_times: Vec<(Sequence, Timestamp)>,
    },
    /// Records that every message with a `deliver_at` is due by the current clock offset.
    ConfirmDates,
    /// Renews leases by their original length. In an at-most-once queue it also makes them final, which permits
    /// their consumer to start.
    Start {
        queue: QueueId,
        lease_refs: Vec<LeaseRef>,
    },
    /// Adds or replaces the hold of the group named `name`.
    SetHold {
        queue: QueueId,
        name: FairnessKey,
        hold: Hold,
    },
    /// Counts leases that the same entry has granted against the rates of their groups.
    ChargeRates {
        queue: QueueId,
        /// The name of a group for each lease of the group.
        groups: Vec<FairnessKey>,
    },
}

impl Command {
    /// The lowest cluster version at which a leader may log this command.
    #[must_use]
    pub fn required_version(&self) -> ClusterVersion {
        // No wildcard: a new command needs an arm of its own, with the version that adds it.
        match self {
            Self::CreateQueue { settings, .. } | Self::UpdateQueue { settings, .. } => {
                settings.required_version()
            }
            Self::Topic(TopicCommand::Update(..)) => TopicSettings::SINCE,
            Self::Reschedule { .. } | Self::ConfirmDates => DATES_SINCE,
            Self::Start { .. } => STARTS_SINCE,
            Self::SetHold { .. } | Self::ChargeRates { .. } => HOLDS_SINCE,
            Self::StartEpoch { .. }
            | Self::ReleaseOldStreams { .. }
            | Self::Resume { .. }
            | Self::CreateDeadLetterQueue { .. }
            | Self::SetQuotaNamespace { .. }
            | Self::DeleteQueue { .. }
            | Self::PurgeQueue { .. }
            | Self::PurgeUntracked { .. }
            | Self::PurgeTracked { .. }
            | Self::Publish(_)
            | Self::Drop { .. }
            | Self::DeleteMessages { .. }
            | Self::Promote { .. }
            | Self::Expire { .. }
            | Self::Prune { .. }
            | Self::Lease { .. }
            | Self::Ack { .. }
            | Self::Nack { .. }
            | Self::Extend { .. }
            | Self::Release { .. }
            | Self::Detach { .. }
            | Self::Topic(
                TopicCommand::Create(_)
                | TopicCommand::Delete(_)
                | TopicCommand::Bind(..)
                | TopicCommand::Unbind(..),
            )
            | Self::ChangeRows(_)
            | Self::LimitRetainedResults { .. }
            | Self::SetClock { .. }
            | Self::FireTimers { .. }
            | Self::PageOut { .. }
            | Self::PageIn(_)
            | Self::Move { .. }
            | Self::SkipEpochs(_)
            | Self::DeadLetterLost { .. }
            | Self::DeleteExpired { .. }
            | Self::Cancel { .. }
            | Self::AddResults { .. }
            | Self::EvictOutcomes { .. }
            | Self::LimitOutcomes { .. }
            | Self::RaiseVersion(_) => ClusterVersion::BASELINE,
        }
    }
}
