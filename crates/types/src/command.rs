//! Commands: everything that can happen to the state. The journal is a list of them.
//!
//! A command is a proposal. It carries every fact about messages that `apply` needs, because bodies may be cold, and
//! `apply` skips what no longer holds.

use std::sync::Arc;

use super::{
    Binding, ClockOffset, Consumer, Content, Duration, LeaseOwner, LeaseOwnerId, LeaseRef, OrderingKey,
    Priority, Publication, QueueId, QueueName, QueueSettings, Retry, Sequence, TopicName,
};

/// A consumer's offer to take messages, with the terms of its leases.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseTerms {
    pub lease_owner: LeaseOwner,
    /// How long they last.
    pub duration: Duration,
    pub consumer: Arc<Consumer>,
}

/// A message chosen for delivery, or to be stepped over, with the facts about it that the engine does not keep.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseCandidate {
    pub sequence: Sequence,
    /// Its size in bytes.
    pub size: u32,
    /// The receiver, as an index into the grant's offers. None if the message is blocked, because its key has to wait.
    pub terms_index: Option<u32>,
    /// Its priority, which the engine does not keep either.
    pub priority: Priority,
    /// Its ordering key, in a BY_KEY queue.
    pub key: Option<OrderingKey>,
}

/// A message chosen to go, with the facts about it that the engine does not keep.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MessageRef {
    pub sequence: Sequence,
    /// Its size in bytes.
    pub size: u32,
    pub priority: Priority,
}

/// Whose attempts count when a consumer is gone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CountedAttempts {
    /// Those of all messages that it held.
    All,
    /// None: it was the server that ended its stream.
    None,
    /// Those of these messages, in their order: it had not begun to work on the others.
    Only(Arc<[Sequence]>),
}

/// Selects the messages that a move takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MoveKind {
    /// Those that wait to be dead-lettered.
    Dead,
    /// Those that are ready, in the order of the queue. Earlier versions wrote this.
    Ready,
    /// Those that are ready, wherever they are.
    Selected,
}

/// A message that is moved to another queue, or stepped over because the ones behind it are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MoveEntry {
    pub sequence: Sequence,
    /// Its size in bytes.
    pub size: u32,
    /// Its priority, which counts if it is untracked.
    pub priority: Priority,
    /// Its ordering key, which counts if it is untracked and stays.
    pub key: Option<OrderingKey>,
    /// Where it arrives; none if it stays.
    pub target: Option<MoveTarget>,
}

/// A message that a move stores, with its target queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MoveTarget {
    pub queue: QueueId,
    pub content: Content,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TopicCommand {
    /// It is made.
    Create(TopicName),
    /// It goes, with its bindings.
    Delete(TopicName),
    /// A queue takes what it gets.
    Bind(TopicName, Binding),
    /// A binding goes.
    Unbind(TopicName, Binding),
}

/// One thing that happens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// The engine starts on existing data: streams are dead, so their leases end, the first `limit` of them at once. Those of
    /// Receive stay, and those of sessions wait for their consumers.
    StartEpoch {
        /// The most leases to end.
        limit: u32,
        /// For how long leases of sessions don't run out.
        grace: Duration,
    },
    /// More leases end whose streams died with an earlier epoch.
    ReleaseOldStreams {
        /// The most leases to end.
        limit: u32,
        /// Whether those of sessions end, too: nobody waits for them any more.
        sessions: bool,
    },
    /// A consumer has come back: it takes over the messages of its session that it still has.
    Resume {
        queue: QueueId,
        /// Its new stream, and how long it wants to keep them from now.
        terms: LeaseTerms,
        lease_refs: Vec<LeaseRef>,
    },
    /// A queue is made.
    CreateQueue {
        name: QueueName,
        /// How it behaves.
        settings: QueueSettings,
    },
    /// A queue and all that is in it goes.
    DeleteQueue { queue: QueueId },
    /// Every message that nobody holds goes.
    PurgeQueue { queue: QueueId },
    /// A large purge begins: every message goes that was never delivered and is not known one by one.
    PurgeUntracked { queue: QueueId },
    /// A large purge goes on: of the messages that are known one by one, those go that nobody holds.
    PurgeTracked {
        queue: QueueId,
        /// The first message to look at.
        from: Sequence,
        /// The first that stays, whatever it is.
        until: Sequence,
        /// The most messages to look at.
        limit: u32,
    },
    /// Messages are done, and others stored, all of it or nothing.
    Publish(Publication),
    /// Messages that are ready go, to make room for others.
    Drop {
        queue: QueueId,
        /// Which, oldest first.
        candidates: Vec<MessageRef>,
    },
    /// Messages go, whatever their state is.
    DeleteMessages {
        queue: QueueId,
        /// Which. Size and priority count if nobody ever got the message.
        candidates: Vec<MessageRef>,
    },
    /// Delayed messages are ready now.
    Promote { queue: QueueId, sequences: Vec<Sequence> },
    /// Messages that are ready and whose time to live is over go, to the dead-letter queue if one is named.
    Expire {
        queue: QueueId,
        /// Which, in the order of the queue.
        candidates: Vec<MessageRef>,
    },
    /// Deduplication ids whose time is over are forgotten, at most `limit` of them.
    Prune {
        /// The most to forget.
        limit: u32,
    },
    /// Messages are leased to consumers, or, in an at-most-once queue, handed out and gone; others are blocked, because
    /// their key has to wait. One command for all that is dealt at once, because messages that were never leased are to be had in their order only.
    Lease {
        queue: QueueId,
        /// To whom.
        terms: Vec<LeaseTerms>,
        /// The messages, in delivery order.
        candidates: Vec<LeaseCandidate>,
    },
    /// Messages are done.
    Ack { queue: QueueId, lease_refs: Vec<LeaseRef> },
    /// Messages are to be tried again, or never again.
    Nack {
        queue: QueueId,
        lease_refs: Vec<LeaseRef>,
        /// When, or never.
        retry: Retry,
        /// Why, for those that are dead-lettered; may be empty.
        reason: Arc<str>,
    },
    /// Leases are to last `duration` from now.
    Extend {
        queue: QueueId,
        lease_refs: Vec<LeaseRef>,
        /// How long, from now.
        duration: Duration,
    },
    /// A holder is gone: what it holds is ready again, the first `limit` messages of it.
    Release {
        queue: QueueId,
        lease_owner: LeaseOwnerId,
        counted: CountedAttempts,
        /// The most messages.
        limit: u32,
    },
    /// Something is done to a topic.
    Topic(TopicCommand),
    /// Somebody corrected the wall clock.
    SetClock {
        /// How far it is ahead of the engine's from now on.
        offset: ClockOffset,
    },
    /// Leases whose deadline has come end, and delays whose time has come, earliest first, until `limit` messages went back.
    FireTimers {
        /// The most messages, but for what goes back with the last one because of its order.
        limit: u32,
    },
    /// A queue gets other settings.
    UpdateQueue {
        queue: QueueId,
        /// All of its settings from now on.
        settings: QueueSettings,
    },
    /// Messages go from one queue to others, each settled there and stored here at once.
    Move {
        queue: QueueId,
        kind: MoveKind,
        /// Which, in the order of the queue, and where to.
        messages: Vec<MoveEntry>,
    },
}

impl CountedAttempts {
    /// Whether the attempt at a message counts.
    #[must_use]
    pub fn counts(&self, sequence: Sequence) -> bool {
        match self {
            Self::All => true,
            Self::None => false,
            Self::Only(these) => these.binary_search(&sequence).is_ok(),
        }
    }
}
