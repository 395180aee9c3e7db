//! The state of a message that was leased at least once and is not settled.

use std::sync::Arc;

use super::{Attempt, Duration, Epoch, LeaseOwnerId, OrderingKey, SessionId, SubQueue, Timestamp};

/// Messages and bytes that a consumer may hold, or holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Credit {
    pub messages: u32,
    pub bytes: u64,
}

/// The consumer that took a message. All messages that one call took share it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Consumer {
    /// The name it gave itself; may be empty.
    pub name: String,
    pub peer: String,
    /// `h3`, `h2`, `h2c` or `web`.
    pub transport: String,
    /// Set if it may come back for its messages.
    pub session: Option<SessionId>,
}

/// The stream or call that a lease is bound to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum LeaseOwner {
    /// A Subscribe stream: the lease ends with the stream, or at its deadline.
    Stream(LeaseOwnerId),
    /// A Receive call: the lease ends at its deadline alone.
    Receive(LeaseOwnerId),
}

impl LeaseOwner {
    /// Its number.
    #[must_use]
    pub fn id(self) -> LeaseOwnerId {
        match self {
            Self::Stream(id) | Self::Receive(id) => id,
        }
    }
}

/// One message in one consumer's hands.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Lease {
    pub lease_owner: LeaseOwner,
    /// The epoch that granted it.
    pub epoch: Epoch,
    /// When it was granted.
    pub granted_at: Timestamp,
    /// When it ends.
    pub deadline: Timestamp,
    /// How long it was granted for; shown, and the default of an extension.
    pub duration: Duration,
    pub consumer: Arc<Consumer>,
}

/// The delivery state of a message that is not settled and no longer as it was published: it was leased at least once, it
/// was stepped over, or it waits for its time.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct DeliveryState {
    /// The latest attempt; 0 if it was never leased.
    pub attempt: Attempt,
    /// How many of the attempts do not count towards `max_attempts`, because no consumer began to work on the message.
    pub uncounted: u32,
    /// A consumer vanished while it worked on the message: its stream broke, or the lease ran out. The message may be the cause.
    pub suspect: bool,
    /// The epoch of the latest attempt; part of its receipt.
    pub epoch: Epoch,
    /// The message's size in bytes.
    pub size: u32,
    /// The lane that it was published into.
    pub sub_queue: SubQueue,
    /// Its ordering key, in a BY_KEY queue.
    pub key: Option<OrderingKey>,
    /// Where it stands.
    pub status: DeliveryStatus,
}

/// Where a tracked message stands.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum DeliveryStatus {
    /// The next consumer gets it.
    Ready,
    /// It is not ready before its time.
    Delayed { until: Timestamp },
    /// A consumer holds it.
    Leased(Lease),
    /// It was stepped over before it was ever leased, because its key has to wait. Only stores keep this state for each
    /// message: the engine keeps the number.
    Blocked,
    /// It was deleted before it was ever leased, and its queue has not passed it yet. Only stores keep this state for each message, too.
    Deleted,
    /// Nobody gets it any more: it waits to be moved to the dead-letter queue.
    Dead {
        /// Why; at most 1 KiB.
        reason: Arc<str>,
    },
}

impl DeliveryState {
    /// That of a message that was never leased.
    #[must_use]
    pub fn unleased(size: u32, sub_queue: SubQueue, state: DeliveryStatus) -> Self {
        let (attempt, epoch) = (Attempt(0), Epoch(0));
        Self { attempt, uncounted: 0, suspect: false, epoch, size, sub_queue, key: None, status: state }
    }

    /// How many attempts count, the latest among them.
    #[must_use]
    pub fn counted_attempts(&self) -> u32 {
        self.attempt.0.saturating_sub(self.uncounted)
    }

    /// Its lease, if a consumer holds it.
    #[must_use]
    pub fn lease(&self) -> Option<&Lease> {
        match &self.status {
            DeliveryStatus::Leased(lease) => Some(lease),
            DeliveryStatus::Ready
            | DeliveryStatus::Delayed { .. }
            | DeliveryStatus::Blocked
            | DeliveryStatus::Deleted
            | DeliveryStatus::Dead { .. } => None,
        }
    }

    /// Whether the next consumer gets it.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        match &self.status {
            DeliveryStatus::Ready => true,
            DeliveryStatus::Delayed { .. }
            | DeliveryStatus::Leased(_)
            | DeliveryStatus::Blocked
            | DeliveryStatus::Deleted
            | DeliveryStatus::Dead { .. } => false,
        }
    }

    /// Whether it waits to be moved to the dead-letter queue.
    #[must_use]
    pub fn is_dead(&self) -> bool {
        match &self.status {
            DeliveryStatus::Dead { .. } => true,
            DeliveryStatus::Ready
            | DeliveryStatus::Delayed { .. }
            | DeliveryStatus::Leased(_)
            | DeliveryStatus::Blocked
            | DeliveryStatus::Deleted => false,
        }
    }
}
