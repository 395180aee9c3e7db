//! Secondary indexes over leased and delayed messages: leases by owner, suspects by worker, timers by
//! deadline, and withdrawn messages by id.
//!
//! The *owner* of a lease is the `Subscribe` stream or `Receive` call that holds it. Owner ids are reused
//! after each restart or leader change, which begins a new *epoch*. A lease can outlive its epoch, so an
//! owner's key includes the epoch.
//!
//! Invariants:
//! - An owner is indexed exactly while it holds a lease. Owners in deleted queues are removed lazily.
//! - A message has a timer exactly while it is leased or delayed. A queue has one while its `delay` holds
//!   back messages.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bbq_types::{
    DeliveryState, DeliveryStatus, Epoch, IdHash, LapsedLease, Lease, LeaseOwner, LeaseOwnerId, QueueId,
    Sequence, SessionId, Timestamp, Withdrawal,
};

pub(super) fn owner_key(lease: &Lease) -> (Epoch, LeaseOwnerId) {
    (lease.epoch, lease.lease_owner.id())
}

/// A lease owner and the queue that it holds leases in.
pub(super) type OwnerKey = (Epoch, LeaseOwnerId, QueueId);

/// The leased messages of each owner of one kind.
type LeasesByOwner = BTreeMap<OwnerKey, BTreeSet<Sequence>>;

/// Sorts owners by queue and then by kind, so that the owners of one session are adjacent.
type QueueOwnerKey = (QueueId, OwnerKind, Epoch, LeaseOwnerId);

/// The kind of a lease owner, which decides what ends its leases before their deadline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum OwnerKind {
    /// A `Receive` call. Its leases last until their deadline.
    Receive,
    /// A stream without a session. Its leases end with the stream, or after a grace if the server has ended that.
    Stream,
    /// A stream with a session. Its leases end a grace period after the stream, unless the consumer resumes.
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
    deleted_queues: VecDeque<QueueId>,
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
    pub(super) fn len(&self) -> usize {
        self.by_queue.len()
    }

    fn leases_of_kind_mut(&mut self, kind: OwnerKind) -> &mut LeasesByOwner {
        match kind {
            OwnerKind::Stream => &mut self.streams,
            OwnerKind::Receive => &mut self.receives,
            OwnerKind::Session(_) => &mut self.sessions,
        }
    }

    pub(super) fn insert(&mut self, lease: &Lease, queue: QueueId, sequence: Sequence) {
        let kind = OwnerKind::of(lease);
        let lease_owner = lease.lease_owner.id();
        let sequences = self.leases_of_kind_mut(kind).entry((lease.epoch, lease_owner, queue)).or_default();
        let is_new = sequences.is_empty();
        sequences.insert(sequence);
        if is_new {
            self.by_queue.insert((queue, kind, lease.epoch, lease_owner));
        }
    }

    pub(super) fn remove(&mut self, lease: &Lease, queue: QueueId, sequence: Sequence) {
        let kind = OwnerKind::of(lease);
        let key = (lease.epoch, lease.lease_owner.id(), queue);
        let Entry::Occupied(mut sequences) = self.leases_of_kind_mut(kind).entry(key) else { return };
        if sequences.get().len() > 1 {
            sequences.get_mut().remove(&sequence);
        } else if sequences.get().contains(&sequence) {
            sequences.remove();
            self.by_queue.remove(&(queue, kind, key.0, key.1));
        }
    }

    /// The queue in which an owner holds leases, and the kind of owner.
    pub(super) fn find(&self, epoch: Epoch, lease_owner: LeaseOwnerId) -> Option<(QueueId, LeaseOwner)> {
        let range = (epoch, lease_owner, QueueId(0))..=(epoch, lease_owner, QueueId(u32::MAX));
        let find_queue =
            |leases: &LeasesByOwner| leases.range(range.clone()).map(|(&(.., queue), _)| queue).next();
        let stream = find_queue(&self.streams).or_else(|| find_queue(&self.sessions));
        let stream = stream.map(|queue| (queue, LeaseOwner::Stream(lease_owner)));
        stream.or_else(|| Some((find_queue(&self.receives)?, LeaseOwner::Receive(lease_owner))))
    }

    /// The messages that an owner has leased from a queue, in sequence order.
    pub(super) fn leased_sequences(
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
    pub(super) fn owners_of_session(
        &self,
        queue: QueueId,
        session: SessionId,
    ) -> impl Iterator<Item = (Epoch, LeaseOwnerId)> {
        let kind = OwnerKind::Session(session);
        let range =
            (queue, kind, Epoch(0), LeaseOwnerId(0))..=(queue, kind, Epoch(u32::MAX), LeaseOwnerId(u64::MAX));
        self.by_queue.range(range).map(|&(.., epoch, lease_owner)| (epoch, lease_owner))
    }

    pub(super) fn is_session(&self, owner: OwnerKey) -> bool {
        self.sessions.contains_key(&owner)
    }

    /// The owners that hold leases in `queue`, starting with those of kind `first`.
    fn owners_of_queue(&self, queue: QueueId, first: OwnerKind) -> impl Iterator<Item = &QueueOwnerKey> {
        let owners = self.by_queue.range((queue, first, Epoch(0), LeaseOwnerId(0))..);
        owners.take_while(move |&&(owner_queue, ..)| owner_queue == queue)
    }

    /// Any stream, with or without a session, that holds leases in `queue`.
    pub(super) fn any_stream_owner(&self, queue: QueueId) -> Option<(Epoch, LeaseOwnerId)> {
        self.owners_of_queue(queue, OwnerKind::Stream)
            .next()
            .map(|&(.., epoch, lease_owner)| (epoch, lease_owner))
    }

    /// Whether a stream of another consumer than that of `lease` holds leases in `queue`.
    pub(super) fn has_rival(&self, queue: QueueId, lease: &Lease) -> bool {
        self.owners_of_queue(queue, OwnerKind::Stream).any(|&(_, kind, epoch, lease_owner)| match kind {
            OwnerKind::Session(session) => lease.consumer.session != Some(session),
            OwnerKind::Stream | OwnerKind::Receive => (epoch, lease_owner) != owner_key(lease),
        })
    }

    /// A stream from before `epoch` that still holds leases. `with_session` selects whether to search the
    /// streams that have a session or those that have none.
    pub(super) fn any_old_stream(&self, epoch: Epoch, with_session: bool) -> Option<OwnerKey> {
        let leases = if with_session { &self.sessions } else { &self.streams };
        leases.first_key_value().map(|(&key, _)| key).filter(|&(stream_epoch, ..)| stream_epoch < epoch)
    }

    /// The leases of plain streams from before `epoch`, in ascending order from `first` on.
    pub(super) fn old_plain_leases(
        &self,
        epoch: Epoch,
        (first_owner, first_sequence): (OwnerKey, Sequence),
    ) -> impl Iterator<Item = (OwnerKey, Sequence)> {
        let owners = self.streams.range(first_owner..).take_while(move |(owner, _)| owner.0 < epoch);
        owners.flat_map(move |(&owner, sequences)| {
            let from = if owner == first_owner { first_sequence } else { Sequence(0) };
            sequences.range(from..).map(move |&sequence| (owner, sequence))
        })
    }

    /// Removes a stream whose queue was deleted.
    pub(super) fn remove_stream(&mut self, stream: OwnerKey) {
        self.streams.remove(&stream);
        self.sessions.remove(&stream);
    }

    /// Schedules the owners of a deleted queue for removal by [`Self::sweep`].
    pub(super) fn schedule_removal(&mut self, queue: QueueId) {
        self.deleted_queues.push_back(queue);
    }

    /// Removes up to `limit` owners of deleted queues. Doing this in steps bounds the cost of one command.
    pub(super) fn sweep(&mut self, limit: usize) {
        for _ in 0..limit {
            let Some(&queue) = self.deleted_queues.front() else { return };
            let first = self.by_queue.range((queue, OwnerKind::Receive, Epoch(0), LeaseOwnerId(0))..).next();
            match first.copied().filter(|&(owner_queue, ..)| owner_queue == queue) {
                Some(key @ (_, kind, epoch, lease_owner)) => {
                    self.by_queue.remove(&key);
                    self.leases_of_kind_mut(kind).remove(&(epoch, lease_owner, queue));
                }
                None => _ = self.deleted_queues.pop_front(),
            }
        }
    }

    /// The leased messages of each owner, leaving out the queues for which `exists` returns false.
    pub(super) fn leases_by_owner(
        &self,
        exists: impl Fn(QueueId) -> bool,
    ) -> BTreeMap<OwnerKey, &BTreeSet<Sequence>> {
        let owners = self.streams.iter().chain(&self.sessions).chain(&self.receives);
        owners.filter(|((.., queue), _)| exists(*queue)).map(|(&key, leased)| (key, leased)).collect()
    }
}

/// The scope of a crash: a session with all its queues, or else a single stream or call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CrashScope {
    Session(SessionId),
    Owner(Epoch, LeaseOwnerId),
}

impl CrashScope {
    #[must_use]
    pub fn new(session: Option<SessionId>, epoch: Epoch, lease_owner: LeaseOwnerId) -> Self {
        session.map_or(Self::Owner(epoch, lease_owner), Self::Session)
    }
}

/// The leased messages that are suspected of crashing workers. A worker has several only if it took back an
/// expired lease.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct LeasedSuspects(BTreeSet<(CrashScope, QueueId, Sequence)>);

impl LeasedSuspects {
    #[must_use]
    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// Whether `scope` holds a suspect in any queue, even while it is disconnected.
    #[must_use]
    pub fn has_any_in(&self, scope: CrashScope) -> bool {
        self.0.range((scope, QueueId(0), Sequence(0))..).next().is_some_and(|&(first, ..)| first == scope)
    }

    fn scope_of(state: &DeliveryState) -> Option<CrashScope> {
        if !state.is_suspect() {
            return None;
        }
        let lease = state.lease()?;
        Some(CrashScope::new(lease.consumer.session, lease.epoch, lease.lease_owner.id()))
    }

    pub(super) fn insert(&mut self, queue: QueueId, sequence: Sequence, state: &DeliveryState) {
        if let Some(scope) = Self::scope_of(state) {
            self.0.insert((scope, queue, sequence));
        }
    }

    pub(super) fn remove(&mut self, queue: QueueId, sequence: Sequence, state: &DeliveryState) {
        if let Some(scope) = Self::scope_of(state) {
            self.0.remove(&(scope, queue, sequence));
        }
    }

    pub(super) fn remove_queue(&mut self, deleted: QueueId) {
        self.0.retain(|&(_, queue, _)| queue != deleted);
    }
}

/// The timers of one queue. Each queue has its own set, so that deleting a queue removes them in one step.
type QueueTimers = BTreeSet<(Timestamp, Sequence)>;

/// Empty timer sets are kept for reuse as long as there are at most this many sets. Without reuse, a queue
/// that leases one message at a time would allocate a new set for every lease.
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
        let non_empty_sets = |timers: &Self| {
            let queues = timers.queues.iter().filter(|(_, timers)| !timers.is_empty());
            queues.map(|(&queue, timers)| (queue, timers.clone())).collect::<Vec<_>>()
        };
        self.earliest == other.earliest && non_empty_sets(self) == non_empty_sets(other)
    }
}

impl Timers {
    pub(super) fn next_deadline(&self) -> Option<Timestamp> {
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

    fn update_earliest(&mut self, queue: QueueId, old: Option<Timestamp>, new: Option<Timestamp>) {
        if let Some(old) = old {
            self.earliest.remove(&(old, queue));
        }
        self.earliest.extend(new.map(|new| (new, queue)));
    }

    /// The earliest timer, if it is due at `now`. It is not removed.
    pub(super) fn first_due(&self, now: Timestamp) -> Option<(QueueId, Sequence)> {
        let &(_, queue) = self.earliest.first().filter(|&&(at, _)| at <= now)?;
        let &(_, sequence) = self.queues.get(&queue)?.first()?;
        Some((queue, sequence))
    }

    /// Removes and returns the timers of a deleted queue.
    pub(super) fn take_queue(&mut self, queue: QueueId) -> QueueTimers {
        let timers = self.queues.remove(&queue).unwrap_or_default();
        if let Some(&(at, _)) = timers.first() {
            self.earliest.remove(&(at, queue));
        }
        timers
    }
}

/// The index of the withdrawn messages, derived from their delivery states.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Withdrawn {
    pub(crate) by_id: BTreeMap<(QueueId, IdHash), Sequence>,
    /// The id of each successor.
    pub(crate) successors: BTreeMap<(QueueId, Sequence), IdHash>,
}

impl Withdrawn {
    pub(super) fn insert(&mut self, queue: QueueId, sequence: Sequence, state: &DeliveryState) {
        if let Some(Withdrawal { id, successor, .. }) = state.withdrawal() {
            self.by_id.insert((queue, id), sequence);
            self.successors.extend(successor.map(|successor| ((queue, successor.sequence), id)));
        }
    }

    pub(super) fn remove(&mut self, queue: QueueId, state: &DeliveryState) {
        if let Some(Withdrawal { id, successor, .. }) = state.withdrawal() {
            self.by_id.remove(&(queue, id));
            if let Some(successor) = successor {
                self.successors.remove(&(queue, successor.sequence));
            }
        }
    }

    pub(super) fn remove_queue(&mut self, deleted: QueueId) {
        self.by_id.retain(|&(queue, _), _| queue != deleted);
        self.successors.retain(|&(queue, _), _| queue != deleted);
    }

    /// The state that a successor gets in place of its first lease. `None` for any other message.
    pub(super) fn hold_if_successor(
        &self,
        queue: QueueId,
        sequence: Sequence,
        leased: &DeliveryState,
    ) -> Option<DeliveryState> {
        self.successors.contains_key(&(queue, sequence)).then(|| DeliveryState {
            key: leased.key,
            ..DeliveryState::unleased(leased.size, leased.sub_queue, DeliveryStatus::Successor)
        })
    }
}

pub(crate) fn lapsed_lease(state: &DeliveryState) -> Option<&LapsedLease> {
    state.history.as_ref()?.lapsed.as_ref()
}

/// The lease of a message's latest attempt, if it is running or can be restored.
pub(super) fn latest_lease(state: &DeliveryState) -> Option<&Lease> {
    state.lease().or_else(|| Some(&lapsed_lease(state)?.lease))
}
