//! Knows who holds what.
//!
//! A holder is known by its epoch and its number, because holders are numbered anew in each epoch: a Receive of an earlier
//! one may still hold something under the number of a stream of this one.
//!
//! Always true: a holder is known if and only if it holds something, or did so in a queue that was just deleted.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bbq_types::{Epoch, Lease, LeaseOwner, LeaseOwnerId, QueueId, Sequence, SessionId};

pub(super) fn owner_key(lease: &Lease) -> (Epoch, LeaseOwnerId) {
    (lease.epoch, lease.lease_owner.id())
}

/// A holder, and the queue in which it holds something.
type OwnerKey = (Epoch, LeaseOwnerId, QueueId);

/// The leased messages of each holder of one kind.
type LeasesByHolder = BTreeMap<OwnerKey, BTreeSet<Sequence>>;

/// A holder in the list of its queue: those of one session are neighbours.
type Listed = (QueueId, OwnerKind, Epoch, LeaseOwnerId);

/// How the leases of a holder end besides by their deadlines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum OwnerKind {
    /// With its stream.
    Stream,
    /// In no other way: a Receive call.
    Receive,
    /// A while after its stream, unless its consumer comes back.
    Session(SessionId),
}

/// All holders, and what each has.
#[derive(Debug, Default)]
pub(super) struct LeaseOwners {
    streams: LeasesByHolder,
    sessions: LeasesByHolder,
    receives: LeasesByHolder,
    listed: BTreeSet<Listed>,
    /// Deleted queues, whose holders are forgotten a few at a time.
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
    fn side(&mut self, kind: OwnerKind) -> &mut LeasesByHolder {
        match kind {
            OwnerKind::Stream => &mut self.streams,
            OwnerKind::Receive => &mut self.receives,
            OwnerKind::Session(_) => &mut self.sessions,
        }
    }

    pub(super) fn insert(&mut self, lease: &Lease, queue: QueueId, sequence: Sequence) {
        let (kind, lease_owner) = (OwnerKind::of(lease), lease.lease_owner.id());
        let held = self.side(kind).entry((lease.epoch, lease_owner, queue)).or_default();
        let is_new = held.is_empty();
        held.insert(sequence);
        if is_new {
            self.listed.insert((queue, kind, lease.epoch, lease_owner));
        }
    }

    pub(super) fn remove(&mut self, lease: &Lease, queue: QueueId, sequence: Sequence) {
        let (kind, key) = (OwnerKind::of(lease), (lease.epoch, lease.lease_owner.id(), queue));
        let Entry::Occupied(mut held) = self.side(kind).entry(key) else { return };
        if held.get().len() > 1 {
            held.get_mut().remove(&sequence);
        } else if held.get().contains(&sequence) {
            held.remove();
            self.listed.remove(&(queue, kind, key.0, key.1));
        }
    }

    /// The queue in which a holder has something, and whether it is a stream.
    pub(super) fn find(&self, epoch: Epoch, lease_owner: LeaseOwnerId) -> Option<(QueueId, LeaseOwner)> {
        let of = (epoch, lease_owner, QueueId(0))..=(epoch, lease_owner, QueueId(u32::MAX));
        let first = |side: &LeasesByHolder| side.range(of.clone()).map(|(&(.., queue), _)| queue).next();
        let stream = first(&self.streams).or_else(|| first(&self.sessions));
        let stream = stream.map(|queue| (queue, LeaseOwner::Stream(lease_owner)));
        stream.or_else(|| Some((first(&self.receives)?, LeaseOwner::Receive(lease_owner))))
    }

    /// The messages that a holder has leased from a queue, in queue order.
    pub(super) fn held(
        &self,
        epoch: Epoch,
        lease_owner: LeaseOwnerId,
        queue: QueueId,
    ) -> impl DoubleEndedIterator<Item = Sequence> {
        let key = (epoch, lease_owner, queue);
        let sides = [self.streams.get(&key), self.sessions.get(&key), self.receives.get(&key)];
        sides.into_iter().flatten().flatten().copied()
    }

    /// The holders of a session that have something in a queue, the oldest first.
    pub(super) fn of_session(
        &self,
        queue: QueueId,
        session: SessionId,
    ) -> impl Iterator<Item = (Epoch, LeaseOwnerId)> {
        let kind = OwnerKind::Session(session);
        let of =
            (queue, kind, Epoch(0), LeaseOwnerId(0))..=(queue, kind, Epoch(u32::MAX), LeaseOwnerId(u64::MAX));
        self.listed.range(of).map(|&(.., epoch, lease_owner)| (epoch, lease_owner))
    }

    /// A holder with a session that has something in a queue.
    pub(super) fn any_session(&self, queue: QueueId) -> Option<(Epoch, LeaseOwnerId)> {
        let last_other = (queue, OwnerKind::Receive, Epoch(u32::MAX), LeaseOwnerId(u64::MAX));
        let &(of, _, epoch, lease_owner) = self.listed.range(last_other..).next()?;
        (of == queue).then_some((epoch, lease_owner))
    }

    /// A stream of an epoch before this one that still has something, and where: one with a session, or one without.
    pub(super) fn stream_before(&self, epoch: Epoch, session: bool) -> Option<OwnerKey> {
        let side = if session { &self.sessions } else { &self.streams };
        side.first_key_value().map(|(&key, _)| key).filter(|&(of, ..)| of < epoch)
    }

    /// Forgets a stream whose queue is deleted.
    pub(super) fn forget_stream(&mut self, stream: OwnerKey) {
        self.streams.remove(&stream);
        self.sessions.remove(&stream);
    }

    /// A queue was deleted. Its holders are forgotten by [`LeaseOwners::tidy`].
    pub(super) fn delete(&mut self, queue: QueueId) {
        self.deleted.push_back(queue);
    }

    /// Forgets up to `limit` holders of deleted queues.
    pub(super) fn tidy(&mut self, limit: usize) {
        for _ in 0..limit {
            let Some(&queue) = self.deleted.front() else { return };
            let first = self.listed.range((queue, OwnerKind::Stream, Epoch(0), LeaseOwnerId(0))..).next();
            match first.copied().filter(|&(of, ..)| of == queue) {
                Some(listed @ (_, kind, epoch, lease_owner)) => {
                    self.listed.remove(&listed);
                    self.side(kind).remove(&(epoch, lease_owner, queue));
                }
                None => _ = self.deleted.pop_front(),
            }
        }
    }

    /// The leased messages of each holder, except those in deleted queues.
    pub(super) fn all(&self, is_there: impl Fn(QueueId) -> bool) -> BTreeMap<OwnerKey, &BTreeSet<Sequence>> {
        let all = self.streams.iter().chain(&self.sessions).chain(&self.receives);
        all.filter(|((.., queue), _)| is_there(*queue)).map(|(&key, held)| (key, held)).collect()
    }
}
