//! Leases, receipts and the delivery state of tracked messages.
//!
//! A message is *tracked* once it has a [`DeliveryState`] of its own, usually from its first lease until it
//! is removed. A [`Receipt`] is a fencing token: it names one attempt, and a later attempt invalidates it.

use std::fmt;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::error_notes::{EarlierError, ErrorNotes, Unhandled};
use crate::id::{Attempt, Epoch, LeaseOwnerId, QueueId, Sequence, SessionId};
use crate::message::{FairnessKey, IdHolder, OrderingKey};
use crate::message_id::IdHash;
use crate::sub_queue::SubQueue;
use crate::time::{Millis, Timestamp};

/// An amount of messages and bytes: a consumer's flow-control limit, or its current usage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Credit {
    pub messages: u32,
    pub bytes: u64,
}

/// Describes the consumer of a lease. Shared by all leases of one call.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Consumer {
    /// The consumer's name, chosen by the client. May be empty.
    pub name: String,
    pub peer: String,
    /// `h3`, `h2`, `h2c` or `web`.
    pub transport: String,
    /// Set if the consumer can resume its leases after a reconnect. A worker has one session for all its queues.
    pub session: Option<SessionId>,
}

impl Consumer {
    /// Identifies the process behind the consumer: by its session, or else by its name and host, or else by its
    /// connection.
    #[must_use]
    pub fn worker_id(&self) -> WorkerId {
        match self.session {
            Some(session) => WorkerId::of(session),
            None if self.name.is_empty() => WorkerId::of(&self.peer),
            None => {
                let host = self.peer.rsplit_once(':').map_or(&*self.peer, |(host, _port)| host);
                WorkerId::of((&self.name, host))
            }
        }
    }
}

/// Identifies a worker across its streams and Receive calls. It is a hash that may differ between builds, so it
/// must not be stored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WorkerId(u64);

impl WorkerId {
    /// The id of the worker that `identity` names.
    #[must_use]
    pub fn of(identity: impl std::hash::Hash) -> Self {
        Self(BuildHasherDefault::<DefaultHasher>::default().hash_one(identity))
    }
}

/// The stream or call that a lease is bound to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum LeaseOwner {
    /// A `Subscribe` stream. The lease ends at its deadline or, without a session, when its consumer closes it.
    Stream(LeaseOwnerId),
    /// A `Receive` call. The lease outlives the call and lasts until its deadline.
    Receive(LeaseOwnerId),
}

impl LeaseOwner {
    #[must_use]
    pub fn id(self) -> LeaseOwnerId {
        match self {
            Self::Stream(id) | Self::Receive(id) => id,
        }
    }
}

/// A consumer's exclusive, time-limited hold on one message.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Lease {
    pub lease_owner: LeaseOwner,
    /// The epoch (the counter of restarts and leader changes) in which `lease_owner` was created. After a
    /// session resumes, this can be later than the receipt's epoch.
    pub epoch: Epoch,
    pub granted_at: Timestamp,
    pub deadline: Timestamp,
    /// The duration that was originally granted. Extending the lease does not change it.
    pub duration: Millis,
    /// Encoded by [`StateList`](crate::StateList).
    #[serde(skip)]
    pub consumer: Arc<Consumer>,
    pub on_expiry: OnExpiry,
    /// The key whose `max_in_flight_per_key` the lease counts towards. Only set in an unordered queue.
    pub fairness_key: Option<FairnessKey>,
    /// Whether the message is removed however the lease ends. Set in an at-most-once queue, unless the consumer
    /// has yet to ask whether it may start. Such a lease only holds the consumer's slot and the ordering group.
    pub is_final: bool,
}

impl Lease {
    /// Whether the lease belongs to a *plain stream*, which is a stream without a session.
    #[must_use]
    pub fn is_of_plain_stream(&self) -> bool {
        matches!(self.lease_owner, LeaseOwner::Stream(_)) && self.consumer.session.is_none()
    }
}

/// The consequence of a lease reaching its deadline. It changes when the lease is detached from its stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum OnExpiry {
    /// The consumer let the lease run out, so the attempt counts.
    #[default]
    Count,
    /// The server ended the stream, or the consumer cannot have started on the message. Nothing is counted.
    Requeue,
    /// The consumer has crashed while it held this message and others.
    Crash,
    /// The consumer has crashed while it held only this message, so the attempt counts.
    CrashAlone,
    /// See [`StreamEnd::Stall`](crate::StreamEnd::Stall). An extension turns it into `Count` again.
    Stall,
    /// Like `Requeue`, but an extension turns it into `Count` again.
    Unstarted,
}

/// A failed attempt.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Failure {
    /// The consumer's reason, or how the lease ended. At most 1 KiB.
    #[serde(with = "crate::codec::shared")]
    pub error: Arc<str>,
    /// Encoded by [`StateList`](crate::StateList).
    #[serde(skip)]
    pub consumer: Arc<Consumer>,
    /// When the attempt began.
    pub started_at: Timestamp,
    pub at: Timestamp,
}

/// A lease that ended without a word from its consumer. Until the message is leased again, the consumer can
/// take the lease back, which undoes what its end has cost the message.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LapsedLease {
    pub lease: Lease,
    /// Whether the end of the lease was counted as an attempt.
    pub was_counted: bool,
    /// The value of [`History::crashes`] before the lease ended.
    pub crashes_before: u8,
}

/// How the earlier attempts on a message ended.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct History {
    /// How many consumers have crashed while they held the message, since a consumer last nacked it.
    pub crashes: u8,
    /// Whether the latest attempt that was started has failed, rather than being snoozed.
    pub is_retry: bool,
    pub last_failure: Option<Failure>,
    pub lapsed: Option<LapsedLease>,
    /// Set while the message is leased, if it has been cancelled or replaced since.
    pub withdrawal: Option<Box<Withdrawal>>,
    /// The [`Position::rank`](crate::Position::rank) that a ready message has taken over from the one that it replaces.
    pub inherited_rank: Option<Sequence>,
    /// Encoded by `codec::history`.
    #[serde(skip)]
    pub notes: Option<Box<ErrorNotes>>,
}

impl History {
    /// The number of crashes after which a message is a suspect.
    pub const SUSPECT_CRASHES: u8 = 2;

    /// Wraps the history for [`DeliveryState::history`], which is `None` instead of empty.
    #[must_use]
    pub fn into_shared(self) -> Option<Arc<Self>> {
        (self != Self::default()).then(|| Arc::new(self))
    }
}

/// The state of a tracked message. Encode it through a [`StateList`](crate::StateList), which adds its
/// consumers.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct DeliveryState {
    /// The latest attempt; 0 if it was never leased.
    pub attempt: Attempt,
    /// How many attempts do not count towards `max_attempts`, for example because they were snoozed.
    pub uncounted: u32,
    /// `None` for most messages, which succeed at their first attempt.
    #[serde(with = "crate::codec::history")]
    pub history: Option<Arc<History>>,
    /// The epoch of the latest attempt. Part of the receipt.
    pub epoch: Epoch,
    /// In bytes.
    pub size: u32,
    pub sub_queue: SubQueue,
    /// The message's ordering key. Only set in a `BY_KEY` queue.
    pub key: Option<OrderingKey>,
    /// The [`LaneKind::Key`](crate::LaneKind::Key) in which the message waits. Only set in an unordered queue.
    pub lane_key: Option<FairnessKey>,
    /// When a ready message became ready, which decides its place in its lane. Zero puts it at the front: the
    /// message has had its turn, but no consumer has finished with it.
    pub ready_at: Timestamp,
    pub status: DeliveryStatus,
}

/// Where a tracked message is in its life cycle.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum DeliveryStatus {
    /// Available for delivery.
    Ready,
    /// Waiting for a publish delay or a retry backoff.
    Delayed {
        until: Timestamp,
    },
    Leased(Lease),
    /// Never leased, and waiting behind earlier messages with the same ordering key. Only the store keeps a
    /// full [`DeliveryState`] for such a message; the engine keeps a smaller index entry.
    Blocked,
    /// A tombstone: the message was deleted while untracked, and its sub-queue's cursor has not passed it
    /// yet. As with `Blocked`, only the store keeps a full [`DeliveryState`].
    Deleted,
    /// Waiting to be moved to the dead-letter queue.
    Dead {
        /// Why the message is dead-lettered. At most 1 KiB.
        #[serde(with = "crate::codec::shared")]
        reason: Arc<str>,
    },
    /// Its turn has come while an older message with its id is leased. The end of that lease makes it ready. It
    /// holds up its ordering group like a delayed message, but has no timer and is never paged.
    Successor,
}

/// Why a message waits for a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum DelayCause {
    /// It was published with a delay, or snoozed.
    Scheduled,
    /// Its last attempt failed.
    Retry,
}

impl DeliveryState {
    /// Why the message is delayed; `None` if it is not.
    #[must_use]
    pub fn delay_cause(&self) -> Option<DelayCause> {
        let cause = if self.is_retry() { DelayCause::Retry } else { DelayCause::Scheduled };
        matches!(self.status, DeliveryStatus::Delayed { .. }).then_some(cause)
    }

    /// Whether the message still waits for the delay that it was published with.
    #[must_use]
    pub fn is_awaiting_first_attempt(&self) -> bool {
        self.attempt == Attempt(0) && matches!(self.status, DeliveryStatus::Delayed { .. })
    }

    /// The state of a message that was never leased.
    #[must_use]
    pub fn unleased(size: u32, sub_queue: SubQueue, status: DeliveryStatus) -> Self {
        let attempt = Attempt(0);
        let epoch = Epoch(0);
        Self {
            attempt,
            uncounted: 0,
            history: None,
            epoch,
            size,
            sub_queue,
            key: None,
            lane_key: None,
            ready_at: Timestamp(0),
            status,
        }
    }

    /// Makes a waiting message ready. A delayed one became ready at its due time, or `now` if that is earlier.
    #[must_use]
    pub fn into_ready(mut self, now: Timestamp) -> Self {
        if let DeliveryStatus::Delayed { until } = self.status {
            self.ready_at = until.min(now);
        }
        Self { status: DeliveryStatus::Ready, ..self }
    }

    /// See [`History::is_retry`].
    #[must_use]
    pub fn is_retry(&self) -> bool {
        self.history.as_ref().is_some_and(|history| history.is_retry)
    }

    /// The number of attempts that count towards `max_attempts`, including the latest.
    #[must_use]
    pub fn counted_attempts(&self) -> u32 {
        self.attempt.0.saturating_sub(self.uncounted)
    }

    /// Whether the message is suspected of crashing its consumers. A worker holds at most one suspect at a
    /// time, so that a further crash can be attributed to it.
    #[must_use]
    pub fn is_suspect(&self) -> bool {
        self.history.as_ref().is_some_and(|history| history.crashes >= History::SUSPECT_CRASHES)
    }

    #[must_use]
    pub fn withdrawal(&self) -> Option<Withdrawal> {
        self.history.as_ref()?.withdrawal.as_deref().copied()
    }

    /// Whether the message is leased, and its consumer is asked to stop.
    #[must_use]
    pub fn is_cancelled(&self) -> bool {
        self.cancel_deadline().is_some()
    }

    /// See [`Withdrawal::cancel_deadline`].
    #[must_use]
    pub fn cancel_deadline(&self) -> Option<Timestamp> {
        self.withdrawal()?.cancel_deadline
    }

    #[must_use]
    pub fn last_failure(&self) -> Option<&Failure> {
        self.history.as_ref()?.last_failure.as_ref()
    }

    #[must_use]
    pub fn notes(&self) -> Option<&ErrorNotes> {
        self.history.as_ref()?.notes.as_deref()
    }

    /// See [`ErrorNotes::earlier`].
    #[must_use]
    pub fn earlier_errors(&self) -> &[EarlierError] {
        self.notes().map_or(&[], |notes| &notes.earlier)
    }

    /// See [`ErrorNotes::unhandled`].
    #[must_use]
    pub fn unhandled(&self) -> Option<&Unhandled> {
        self.notes()?.unhandled.as_ref()
    }

    /// Whether the message has failed, has died, or waits for a consumer that can run it.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        self.is_dead() || self.last_failure().is_some() || self.unhandled().is_some()
    }

    /// The current lease, if any.
    #[must_use]
    pub fn lease(&self) -> Option<&Lease> {
        match &self.status {
            DeliveryStatus::Leased(lease) => Some(lease),
            DeliveryStatus::Ready
            | DeliveryStatus::Delayed { .. }
            | DeliveryStatus::Successor
            | DeliveryStatus::Blocked
            | DeliveryStatus::Deleted
            | DeliveryStatus::Dead { .. } => None,
        }
    }

    #[must_use]
    pub fn is_ready(&self) -> bool {
        match &self.status {
            DeliveryStatus::Ready => true,
            DeliveryStatus::Delayed { .. }
            | DeliveryStatus::Leased(_)
            | DeliveryStatus::Successor
            | DeliveryStatus::Blocked
            | DeliveryStatus::Deleted
            | DeliveryStatus::Dead { .. } => false,
        }
    }

    /// Whether the message is waiting to be moved to the dead-letter queue.
    #[must_use]
    pub fn is_dead(&self) -> bool {
        match &self.status {
            DeliveryStatus::Dead { .. } => true,
            DeliveryStatus::Ready
            | DeliveryStatus::Delayed { .. }
            | DeliveryStatus::Leased(_)
            | DeliveryStatus::Successor
            | DeliveryStatus::Blocked
            | DeliveryStatus::Deleted => false,
        }
    }
}

/// Identifies one delivery attempt of one message.
///
/// The string form is `queue.sequence.attempt.epoch` in lower-case hexadecimal without leading zeros, for
/// example `1.2a.1.3`. Parsing rejects every other spelling.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Receipt {
    pub queue: QueueId,
    pub sequence: Sequence,
    pub attempt: Attempt,
    /// The epoch in which the attempt was made.
    pub epoch: Epoch,
}

/// Why an ack, nack or extension was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ReceiptFailure {
    /// A later attempt has replaced this one.
    Superseded,
    /// The lease has ended, and the message is waiting for redelivery.
    Expired,
    /// The message has been acked or otherwise removed.
    Gone,
    /// The queue never issued this receipt.
    Invalid,
    /// The message has become a dead letter.
    DeadLettered,
    /// The queue's `processing_timeout` has ended the lease.
    TimedOut,
}

impl fmt::Display for Receipt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { queue, sequence, attempt, epoch } = self;
        write!(f, "{:x}.{:x}.{:x}.{:x}", queue.0, sequence.0, attempt.0, epoch.0)
    }
}

impl FromStr for Receipt {
    type Err = ReceiptFailure;

    fn from_str(text: &str) -> Result<Self, ReceiptFailure> {
        let mut parts = text.split('.').map(parse_canonical_hex);
        let mut next = || parts.next().flatten().ok_or(ReceiptFailure::Invalid);
        let queue = next()?;
        let sequence = next()?;
        let attempt = next()?;
        let epoch = next()?;
        if parts.next().is_some() {
            return Err(ReceiptFailure::Invalid);
        }
        let to_u32 = |n: u64| u32::try_from(n).map_err(|_| ReceiptFailure::Invalid);
        Ok(Self {
            queue: QueueId(to_u32(queue)?),
            sequence: Sequence(sequence),
            attempt: Attempt(to_u32(attempt)?),
            epoch: Epoch(to_u32(epoch)?),
        })
    }
}

fn parse_canonical_hex(text: &str) -> Option<u64> {
    let is_lower_case_hex = text.bytes().all(|b| b.is_ascii_digit() || (b'a'..=b'f').contains(&b));
    let has_no_leading_zero = text == "0" || !text.starts_with('0');
    (is_lower_case_hex && has_no_leading_zero).then(|| u64::from_str_radix(text, 16).ok()).flatten()
}

/// A [`Receipt`] without the queue id, for commands that already name the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseRef {
    pub sequence: Sequence,
    pub attempt: Attempt,
    pub epoch: Epoch,
}

impl From<Receipt> for LeaseRef {
    fn from(receipt: Receipt) -> Self {
        Self { sequence: receipt.sequence, attempt: receipt.attempt, epoch: receipt.epoch }
    }
}

/// Why a leased message gets no further attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Withdrawal {
    pub id: IdHash,
    /// If its consumer is asked to stop: when its lease ends at the latest. `None` if it has only been replaced.
    pub cancel_deadline: Option<Timestamp>,
    /// The newest message with the same id, which is not leased before this one has ended.
    pub successor: Option<IdHolder>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_receipt_round_trips() {
        let receipt = Receipt {
            queue: QueueId(1),
            sequence: Sequence(u64::MAX),
            attempt: Attempt(10),
            epoch: Epoch(0),
        };
        assert_eq!(receipt.to_string(), "1.ffffffffffffffff.a.0");
        assert_eq!("1.ffffffffffffffff.a.0".parse(), Ok(receipt));
    }

    #[test]
    fn a_receipt_has_one_spelling() {
        for bad in [
            "",
            "1.2.3",
            "1.2.3.4.5",
            "01.2.3.4",
            "+1.2.3.4",
            "1.2.3.A",
            "1..3.4",
            "1ffffffff.1.1.1",
            "é.1.1.1",
        ] {
            assert_eq!(bad.parse::<Receipt>(), Err(ReceiptFailure::Invalid), "{bad:?}");
        }
    }
}
