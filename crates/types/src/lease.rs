//! The state of a message that was leased at least once and is not settled.

use std::sync::Arc;

use super::{Attempt, Duration, Epoch, HolderId, Lane, OrderingKey, SessionId, Timestamp};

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
pub enum Holder {
    /// A Subscribe stream: the lease ends with the stream, or at its deadline.
    Stream(HolderId),
    /// A Receive call: the lease ends at its deadline alone.
    Receive(HolderId),
}

impl Holder {
    /// Its number.
    #[must_use]
    pub fn id(self) -> HolderId {
        match self {
            Self::Stream(id) | Self::Receive(id) => id,
        }
    }
}

/// One message in one consumer's hands.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Lease {
    pub holder: Holder,
    /// The epoch that granted it.
    pub epoch: Epoch,
    /// When it was granted.
    pub since: Timestamp,
    /// When it ends.
    pub deadline: Timestamp,
    /// How long it was granted for; shown, and the default of an extension.
    pub duration: Duration,
    pub consumer: Arc<Consumer>,
}

/// The delivery state of a message that is not settled and no longer as it was published: it was leased at least once, it
/// was stepped over, or it waits for its time.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Track {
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
    pub lane: Lane,
    /// Its ordering key, in a BY_KEY queue.
    pub key: Option<OrderingKey>,
    /// Where it stands.
    pub state: TrackState,
}

/// Where a tracked message stands.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum TrackState {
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

impl Track {
    /// That of a message that was never leased.
    #[must_use]
    pub fn unleased(size: u32, lane: Lane, state: TrackState) -> Self {
        let (attempt, epoch) = (Attempt(0), Epoch(0));
        Self { attempt, uncounted: 0, suspect: false, epoch, size, lane, key: None, state }
    }

    /// How many attempts count, the latest among them.
    #[must_use]
    pub fn counted(&self) -> u32 {
        self.attempt.0.saturating_sub(self.uncounted)
    }

    /// Its lease, if a consumer holds it.
    #[must_use]
    pub fn lease(&self) -> Option<&Lease> {
        match &self.state {
            TrackState::Leased(lease) => Some(lease),
            TrackState::Ready
            | TrackState::Delayed { .. }
            | TrackState::Blocked
            | TrackState::Deleted
            | TrackState::Dead { .. } => None,
        }
    }

    /// Whether the next consumer gets it.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        match &self.state {
            TrackState::Ready => true,
            TrackState::Delayed { .. }
            | TrackState::Leased(_)
            | TrackState::Blocked
            | TrackState::Deleted
            | TrackState::Dead { .. } => false,
        }
    }

    /// Whether it waits to be moved to the dead-letter queue.
    #[must_use]
    pub fn is_dead(&self) -> bool {
        match &self.state {
            TrackState::Dead { .. } => true,
            TrackState::Ready
            | TrackState::Delayed { .. }
            | TrackState::Leased(_)
            | TrackState::Blocked
            | TrackState::Deleted => false,
        }
    }
}
