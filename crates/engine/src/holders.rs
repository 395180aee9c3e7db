//! Knows who holds what.
//!
//! A holder is known by its epoch and its number, because holders are numbered anew in each epoch: a Receive of an earlier
//! one may still hold something under the number of a stream of this one.
//!
//! Always true: a holder is known if and only if it holds something, or did so in a queue that was just deleted.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bbq_types::{Epoch, Holder, HolderId, Lease, QueueId, Sequence, SessionId};

pub(super) fn holder_key(lease: &Lease) -> (Epoch, HolderId) {
    (lease.epoch, lease.holder.id())
}

/// A holder, and the queue in which it holds something.
type HolderKey = (Epoch, HolderId, QueueId);

/// The leased messages of each holder of one kind.
type LeasesByHolder = BTreeMap<HolderKey, BTreeSet<Sequence>>;

/// A holder in the list of its queue: those of one session are neighbours.
type Listed = (QueueId, HolderKind, Epoch, HolderId);

/// How the leases of a holder end besides by their deadlines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum HolderKind {
    /// With its stream.
    Stream,
    /// In no other way: a Receive call.
    Receive,
    /// A while after its stream, unless its consumer comes back.
    Session(SessionId),
}

/// All holders, and what each has.
#[derive(Debug, Default)]
pub(super) struct Holders {
    streams: LeasesByHolder,
    sessions: LeasesByHolder,
    receives: LeasesByHolder,
    listed: BTreeSet<Listed>,
    /// Deleted queues, whose holders are forgotten a few at a time.
    deleted: VecDeque<QueueId>,
}

impl HolderKind {
    fn of(lease: &Lease) -> Self {
        match (lease.holder, lease.consumer.session) {
            (Holder::Receive(_), _) => Self::Receive,
            (Holder::Stream(_), Some(session)) => Self::Session(session),
            (Holder::Stream(_), None) => Self::Stream,
        }
    }
}

impl Holders {
    fn side(&mut self, kind: HolderKind) -> &mut LeasesByHolder {
        match kind {
            HolderKind::Stream => &mut self.streams,
            HolderKind::Receive => &mut self.receives,
            HolderKind::Session(_) => &mut self.sessions,
        }
    }

    pub(super) fn insert(&mut self, lease: &Lease, queue: QueueId, sequence: Sequence) {
        let (kind, holder) = (HolderKind::of(lease), lease.holder.id());
        let held = self.side(kind).entry((lease.epoch, holder, queue)).or_default();
        let is_new = held.is_empty();
        held.insert(sequence);
        if is_new {
            self.listed.insert((queue, kind, lease.epoch, holder));
        }
    }

    pub(super) fn remove(&mut self, lease: &Lease, queue: QueueId, sequence: Sequence) {
        let (kind, key) = (HolderKind::of(lease), (lease.epoch, lease.holder.id(), queue));
        let Entry::Occupied(mut held) = self.side(kind).entry(key) else { return };
        if held.get().len() > 1 {
            held.get_mut().remove(&sequence);
        } else if held.get().contains(&sequence) {
            held.remove();
            self.listed.remove(&(queue, kind, key.0, key.1));
        }
    }

    /// The queue in which a holder has something, and whether it is a stream.
    pub(super) fn find(&self, epoch: Epoch, holder: HolderId) -> Option<(QueueId, Holder)> {
        let of = (epoch, holder, QueueId(0))..=(epoch, holder, QueueId(u32::MAX));
        let first = |side: &LeasesByHolder| side.range(of.clone()).map(|(&(.., queue), _)| queue).next();
        let stream = first(&self.streams).or_else(|| first(&self.sessions));
        let stream = stream.map(|queue| (queue, Holder::Stream(holder)));
        stream.or_else(|| Some((first(&self.receives)?, Holder::Receive(holder))))
    }

    /// The messages that a holder has leased from a queue, in queue order.
    pub(super) fn held(
        &self,
        epoch: Epoch,
        holder: HolderId,
        queue: QueueId,
    ) -> impl DoubleEndedIterator<Item = Sequence> {
        let key = (epoch, holder, queue);
        let sides = [self.streams.get(&key), self.sessions.get(&key), self.receives.get(&key)];
        sides.into_iter().flatten().flatten().copied()
    }

    /// The holders of a session that have something in a queue, the oldest first.
    pub(super) fn of_session(
        &self,
        queue: QueueId,
        session: SessionId,
    ) -> impl Iterator<Item = (Epoch, HolderId)> {
        let kind = HolderKind::Session(session);
        let of = (queue, kind, Epoch(0), HolderId(0))..=(queue, kind, Epoch(u32::MAX), HolderId(u64::MAX));
        self.listed.range(of).map(|&(.., epoch, holder)| (epoch, holder))
    }

    /// A holder with a session that has something in a queue.
    pub(super) fn any_session(&self, queue: QueueId) -> Option<(Epoch, HolderId)> {
        let last_other = (queue, HolderKind::Receive, Epoch(u32::MAX), HolderId(u64::MAX));
        let &(of, _, epoch, holder) = self.listed.range(last_other..).next()?;
        (of == queue).then_some((epoch, holder))
    }

    /// A stream of an epoch before this one that still has something, and where: one with a session, or one without.
    pub(super) fn stream_before(&self, epoch: Epoch, session: bool) -> Option<HolderKey> {
        let side = if session { &self.sessions } else { &self.streams };
        side.first_key_value().map(|(&key, _)| key).filter(|&(of, ..)| of < epoch)
    }

    /// Forgets a stream whose queue is deleted.
    pub(super) fn forget_stream(&mut self, stream: HolderKey) {
        self.streams.remove(&stream);
        self.sessions.remove(&stream);
    }

    /// A queue was deleted. Its holders are forgotten by [`Holders::tidy`].
    pub(super) fn delete(&mut self, queue: QueueId) {
        self.deleted.push_back(queue);
    }

    /// Forgets up to `limit` holders of deleted queues.
    pub(super) fn tidy(&mut self, limit: usize) {
        for _ in 0..limit {
            let Some(&queue) = self.deleted.front() else { return };
            let first = self.listed.range((queue, HolderKind::Stream, Epoch(0), HolderId(0))..).next();
            match first.copied().filter(|&(of, ..)| of == queue) {
                Some(listed @ (_, kind, epoch, holder)) => {
                    self.listed.remove(&listed);
                    self.side(kind).remove(&(epoch, holder, queue));
                }
                None => _ = self.deleted.pop_front(),
            }
        }
    }

    /// The leased messages of each holder, except those in deleted queues.
    pub(super) fn all(&self, is_there: impl Fn(QueueId) -> bool) -> BTreeMap<HolderKey, &BTreeSet<Sequence>> {
        let all = self.streams.iter().chain(&self.sessions).chain(&self.receives);
        all.filter(|((.., queue), _)| is_there(*queue)).map(|(&key, held)| (key, held)).collect()
    }
}
