//! Secondary indexes over tracked messages: leases by owner, and timers by deadline.
//!
//! Owner ids restart in each epoch and leases can outlive their epoch, so an owner's key includes the epoch.
//!
//! Invariants:
//! - An owner is indexed exactly while it holds a lease. Owners in deleted queues are removed lazily.
//! - A message has a timer exactly while it is leased or delayed.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bbq_types::{Epoch, Lease, LeaseOwner, LeaseOwnerId, QueueId, Sequence, SessionId, Timestamp};

pub(super) fn owner_key(lease: &Lease) -> (Epoch, LeaseOwnerId) {
    (lease.epoch, lease.lease_owner.id())
}

/// A lease owner and the queue that it holds leases in.
pub(super) type OwnerKey = (Epoch, LeaseOwnerId, QueueId);

/// The leased messages of each owner of one kind.
type LeasesByOwner = BTreeMap<OwnerKey, BTreeSet<Sequence>>;

/// Sorts owners by queue and then by kind, so that the owners of one session are adjacent.
type QueueOwnerKey = (QueueId, OwnerKind, Epoch, LeaseOwnerId);

/// What ends an owner's leases before their deadline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum OwnerKind {
    /// The end of the stream.
    Stream,
    /// Nothing.
    Receive,
    /// The end of a grace period after the stream, unless the consumer resumes.
    Session(SessionId),
}

/// The leases of every owner.
#[derive(Debug, Default)]
pub(super) struct LeaseOwners {
    streams: LeasesByOwner,
    sessions: LeasesByOwner,
    receives: LeasesByOwner,
    by_queue: BTreeSet<QueueOwnerKey>,
    /// Deleted queues whose owners have not all been removed yet.
    deleted: VecDeque<QueueId>,
}

impl OwnerKind {
    fn of(lease: &Lease) -> Self {
        match (lease.lease_owner, lease.consumer.session) {
            (LeaseOwner::Receive(_), _) => Self::Receive,
            (LeaseOwner::Stream(_), Some(session)) => Self::Session(session),
            (LeaseOwner::Stream(_), None) => Self::Stream,
        }
    }
}

impl LeaseOwners {
    fn of_kind(&mut self, kind: OwnerKind) -> &mut LeasesByOwner {
        match kind {
            OwnerKind::Stream => &mut self.streams,
            OwnerKind::Receive => &mut self.receives,
            OwnerKind::Session(_) => &mut self.sessions,
        }
    }

    pub(super) fn insert(&mut self, lease: &Lease, queue: QueueId, sequence: Sequence) {
        let (kind, lease_owner) = (OwnerKind::of(lease), lease.lease_owner.id());
        let leased = self.of_kind(kind).entry((lease.epoch, lease_owner, queue)).or_default();
        let is_new = leased.is_empty();
        leased.insert(sequence);
        if is_new {
            self.by_queue.insert((queue, kind, lease.epoch, lease_owner));
        }
    }

    pub(super) fn remove(&mut self, lease: &Lease, queue: QueueId, sequence: Sequence) {
        let (kind, key) = (OwnerKind::of(lease), (lease.epoch, lease.lease_owner.id(), queue));
        let Entry::Occupied(mut leased) = self.of_kind(kind).entry(key) else { return };
        if leased.get().len() > 1 {
            leased.get_mut().remove(&sequence);
        } else if leased.get().contains(&sequence) {
            leased.remove();
            self.by_queue.remove(&(queue, kind, key.0, key.1));
        }
    }

    /// The queue in which an owner holds leases, and the kind of owner.
    pub(super) fn find(&self, epoch: Epoch, lease_owner: LeaseOwnerId) -> Option<(QueueId, LeaseOwner)> {
        let range = (epoch, lease_owner, QueueId(0))..=(epoch, lease_owner, QueueId(u32::MAX));
        let first =
            |of_kind: &LeasesByOwner| of_kind.range(range.clone()).map(|(&(.., queue), _)| queue).next();
        let stream = first(&self.streams).or_else(|| first(&self.sessions));
        let stream = stream.map(|queue| (queue, LeaseOwner::Stream(lease_owner)));
        stream.or_else(|| Some((first(&self.receives)?, LeaseOwner::Receive(lease_owner))))
    }

    /// The messages that an owner has leased from a queue, in sequence order.
    pub(super) fn leased(
        &self,
        epoch: Epoch,
        lease_owner: LeaseOwnerId,
        queue: QueueId,
    ) -> impl DoubleEndedIterator<Item = Sequence> {
        let key = (epoch, lease_owner, queue);
        let kinds = [self.streams.get(&key), self.sessions.get(&key), self.receives.get(&key)];
        kinds.into_iter().flatten().flatten().copied()
    }

    /// The owners that hold leases of `session` in `queue`, oldest first.
    pub(super) fn of_session(
        &self,
        queue: QueueId,
        session: SessionId,
    ) -> impl Iterator<Item = (Epoch, LeaseOwnerId)> {
        let kind = OwnerKind::Session(session);
        let range =
            (queue, kind, Epoch(0), LeaseOwnerId(0))..=(queue, kind, Epoch(u32::MAX), LeaseOwnerId(u64::MAX));
        self.by_queue.range(range).map(|&(.., epoch, lease_owner)| (epoch, lease_owner))
    }

    /// Any owner that holds session leases in `queue`.
    pub(super) fn any_session(&self, queue: QueueId) -> Option<(Epoch, LeaseOwnerId)> {
        let before_sessions = (queue, OwnerKind::Receive, Epoch(u32::MAX), LeaseOwnerId(u64::MAX));
        let &(other, _, epoch, lease_owner) = self.by_queue.range(before_sessions..).next()?;
        (other == queue).then_some((epoch, lease_owner))
    }

    /// A stream from before `epoch` that still holds leases. `session` selects streams with or without one.
    pub(super) fn stream_before(&self, epoch: Epoch, session: bool) -> Option<OwnerKey> {
        let of_kind = if session { &self.sessions } else { &self.streams };
        of_kind.first_key_value().map(|(&key, _)| key).filter(|&(other, ..)| other < epoch)
    }

    /// Removes a stream whose queue was deleted.
    pub(super) fn remove_stream(&mut self, stream: OwnerKey) {
        self.streams.remove(&stream);
        self.sessions.remove(&stream);
    }

    /// Schedules the owners of a deleted queue for removal by [`Self::sweep`].
    pub(super) fn delete(&mut self, queue: QueueId) {
        self.deleted.push_back(queue);
    }

    /// Removes up to `limit` owners of deleted queues. Doing this in steps bounds the cost of one command.
    pub(super) fn sweep(&mut self, limit: usize) {
        for _ in 0..limit {
            let Some(&queue) = self.deleted.front() else { return };
            let first = self.by_queue.range((queue, OwnerKind::Stream, Epoch(0), LeaseOwnerId(0))..).next();
            match first.copied().filter(|&(other, ..)| other == queue) {
                Some(key @ (_, kind, epoch, lease_owner)) => {
                    self.by_queue.remove(&key);
                    self.of_kind(kind).remove(&(epoch, lease_owner, queue));
                }
                None => _ = self.deleted.pop_front(),
            }
        }
    }

    /// The leased messages of each owner, for the queues that `exists` accepts.
    pub(super) fn all(&self, exists: impl Fn(QueueId) -> bool) -> BTreeMap<OwnerKey, &BTreeSet<Sequence>> {
        let all = self.streams.iter().chain(&self.sessions).chain(&self.receives);
        all.filter(|((.., queue), _)| exists(*queue)).map(|(&key, leased)| (key, leased)).collect()
    }
}

/// The timers of one queue. Each queue has its own set, so that deleting a queue removes them in one step.
type QueueTimers = BTreeSet<(Timestamp, Sequence)>;

/// Empty sets are kept while there are at most this many sets. Otherwise a queue that leases one message at
/// a time would allocate a set for each.
const RETAINED_SETS_MAX: usize = 1024;

/// The deadlines of leases and the ends of delays. Every update is O(log n).
#[derive(Debug, Default)]
pub(super) struct Timers {
    queues: BTreeMap<QueueId, QueueTimers>,
    /// The earliest timer of each queue.
    earliest: BTreeSet<(Timestamp, QueueId)>,
}

impl PartialEq for Timers {
    fn eq(&self, other: &Self) -> bool {
        let all = |timers: &Self| {
            let queues = timers.queues.iter().filter(|(_, timers)| !timers.is_empty());
            queues.map(|(&queue, timers)| (queue, timers.clone())).collect::<Vec<_>>()
        };
        self.earliest == other.earliest && all(self) == all(other)
    }
}

impl Timers {
    pub(super) fn first(&self) -> Option<Timestamp> {
        self.earliest.first().map(|&(at, _)| at)
    }

    pub(super) fn insert(&mut self, at: Timestamp, queue: QueueId, sequence: Sequence) {
        let timers = self.queues.entry(queue).or_default();
        let first = timers.first().map(|&(at, _)| at);
        timers.insert((at, sequence));
        if first.is_none_or(|first| at < first) {
            self.update_earliest(queue, first, Some(at));
        }
    }

    pub(super) fn remove(&mut self, at: Timestamp, queue: QueueId, sequence: Sequence) {
        let Some(timers) = self.queues.get_mut(&queue) else { return };
        let first = timers.first().map(|&(at, _)| at);
        timers.remove(&(at, sequence));
        let next = timers.first().map(|&(at, _)| at);
        if next.is_none() && self.queues.len() > RETAINED_SETS_MAX {
            self.queues.remove(&queue);
        }
        if next != first {
            self.update_earliest(queue, first, next);
        }
    }

    fn update_earliest(&mut self, queue: QueueId, from: Option<Timestamp>, to: Option<Timestamp>) {
        if let Some(from) = from {
            self.earliest.remove(&(from, queue));
        }
        self.earliest.extend(to.map(|to| (to, queue)));
    }

    /// The earliest timer, if it is due at `now`. It is not removed.
    pub(super) fn due(&self, now: Timestamp) -> Option<(QueueId, Sequence)> {
        let &(_, queue) = self.earliest.first().filter(|&&(at, _)| at <= now)?;
        let &(_, sequence) = self.queues.get(&queue)?.first()?;
        Some((queue, sequence))
    }

    /// All timers that are due at `now`, grouped by queue.
    pub(super) fn all_due(&self, now: Timestamp) -> impl Iterator<Item = (QueueId, Sequence)> {
        let queues = self.earliest.iter().take_while(move |&&(at, _)| at <= now);
        queues.flat_map(move |&(_, queue)| {
            let timers = self.queues.get(&queue).into_iter().flatten();
            timers.take_while(move |&&(at, _)| at <= now).map(move |&(_, sequence)| (queue, sequence))
        })
    }

    /// Removes and returns the timers of a deleted queue.
    pub(super) fn take(&mut self, queue: QueueId) -> QueueTimers {
        let timers = self.queues.remove(&queue).unwrap_or_default();
        if let Some(&(at, _)) = timers.first() {
            self.earliest.remove(&(at, queue));
        }
        timers
    }
}
