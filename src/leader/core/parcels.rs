//! The parcels that consumers may not have been sent: they go back when their leases end, or their consumer does.
//!
//! An attempt that never left the server does not count, so parcels are withdrawn before anything else of the same time is given
//! back. A stream that takes everything at once costs one look for each lease time, not one for each delivery. A Receive call is a
//! stream of one parcel here.
//!
//! Always true: a stream is known if it may have something unsent; the parcels of one are sent in order.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::Arc;

use bbq_types::{LeaseOwnerId, LeaseRef, QueueId, Timestamp};

use crate::leader::calls::parcel::{Delivery, Fate, Parcel, answers};
use crate::leader::dispatch::Unsent;

/// Streams below which nobody looks for those that have sent everything.
const STREAMS_MIN: usize = 1024;

/// The parcels that streams may not have sent yet.
#[derive(Debug, Default)]
pub(crate) struct Parcels {
    streams: HashMap<LeaseOwnerId, Stream>,
    /// When the first lease of a stream that stands may end, or an earlier one did.
    due: BTreeSet<(Timestamp, LeaseOwnerId)>,
    /// Streams that have ended.
    left: VecDeque<LeaseOwnerId>,
    /// Twice the number of streams left after the last sweep for those that have sent everything.
    most: usize,
}

/// The parcels that one stream may not have sent yet.
#[derive(Debug)]
struct Stream {
    queue: QueueId,
    /// In the order in which they go out, with a time at which they must not any more. It never decreases.
    parcels: VecDeque<(Timestamp, Arc<Fate>)>,
    /// Its place in `due`; none if it has ended.
    due: Option<Timestamp>,
}

pub(crate) struct Withdrawn {
    pub(crate) queue: QueueId,
    pub(crate) lease_refs: Vec<LeaseRef>,
    /// Its stream, if that has ended and has nothing more that is unsent.
    pub(crate) left: Option<LeaseOwnerId>,
}

impl Parcels {
    /// Packs what a stream gets.
    pub(crate) fn pack(
        &mut self,
        lease_owner: LeaseOwnerId,
        unsent: &Arc<Unsent>,
        deliveries: Vec<Delivery>,
    ) -> impl Iterator<Item = Parcel> {
        answers(deliveries).map(move |deliveries| self.pack_one(lease_owner, unsent, deliveries))
    }

    /// Packs one answer.
    pub(crate) fn pack_one(
        &mut self,
        lease_owner: LeaseOwnerId,
        unsent: &Arc<Unsent>,
        deliveries: Vec<Delivery>,
    ) -> Parcel {
        let first = deliveries.first().map(|delivery| (delivery.receipt.queue, delivery.lease_expires_at));
        let parcel = Parcel::new(deliveries, Arc::clone(unsent));
        if let (Some((queue, Some(until))), Some(fate)) = (first, parcel.fate()) {
            self.add(lease_owner, queue, until, Arc::clone(fate));
        }
        parcel
    }

    fn add(&mut self, lease_owner: LeaseOwnerId, queue: QueueId, until: Timestamp, fate: Arc<Fate>) {
        self.forget_sent();
        let Self { streams, due, .. } = self;
        let stream = streams.entry(lease_owner).or_insert_with(|| Stream {
            queue,
            parcels: VecDeque::new(),
            due: None,
        });
        if stream.due.is_none_or(|at| until < at) {
            if let Some(at) = stream.due.replace(until) {
                due.remove(&(at, lease_owner));
            }
            due.insert((until, lease_owner));
        }
        while stream.parcels.pop_front_if(|(_, first)| !first.is_waiting()).is_some() {}
        // Leases became shorter meanwhile. What is in front of this one goes back with it.
        for (earlier, _) in stream.parcels.iter_mut().rev().take_while(|(earlier, _)| *earlier > until) {
            *earlier = until;
        }
        stream.parcels.push_back((until, fate));
    }

    /// Forgets who has sent everything, once there are many: a Receive call that was answered is not heard of again.
    fn forget_sent(&mut self) {
        if self.streams.len() < self.most.max(STREAMS_MIN) {
            return;
        }
        let due = &mut self.due;
        self.streams.retain(|&lease_owner, Stream { parcels, due: at, .. }| {
            let Some(at) = *at else { return true };
            let waits = parcels.back().is_some_and(|(_, last)| last.is_waiting());
            waits || !due.remove(&(at, lease_owner))
        });
        self.most = 2 * self.streams.len();
    }

    /// A stream has ended. Whether it leaves something unsent, which goes back before all else that it held.
    pub(crate) fn leave(&mut self, lease_owner: LeaseOwnerId) -> bool {
        let Some(stream) = self.streams.get_mut(&lease_owner) else { return false };
        if let Some(at) = stream.due.take() {
            self.due.remove(&(at, lease_owner));
        }
        let unsent = stream.parcels.back().is_some_and(|(_, last)| last.is_waiting());
        if unsent {
            self.left.push_back(lease_owner);
        } else {
            self.streams.remove(&lease_owner);
        }
        unsent
    }

    /// The server ends a stream: nothing more of it is sent, and no attempt counts.
    pub(crate) fn end(&mut self, lease_owner: LeaseOwnerId) {
        let Some(stream) = self.streams.remove(&lease_owner) else { return };
        if let Some(at) = stream.due {
            self.due.remove(&(at, lease_owner));
        }
        for (_, fate) in stream.parcels {
            fate.withdraw();
        }
    }

    /// When to look again, if nothing else happens.
    pub(crate) fn next(&self) -> Option<Timestamp> {
        if self.left.is_empty() { self.due.first().map(|&(at, _)| at) } else { Some(Timestamp::default()) }
    }

    /// Withdraws some of what must not be sent any more, about `most` messages of one stream; nothing if that was all.
    pub(crate) fn withdraw(
        &mut self,
        now: Timestamp,
        most: u32,
        is_ordered: impl Fn(QueueId) -> bool,
    ) -> Option<Withdrawn> {
        let left = self.left.front().copied();
        let due = || self.due.first().filter(|&&(at, _)| at <= now).map(|&(_, lease_owner)| lease_owner);
        let lease_owner = left.or_else(due)?;
        let Some(stream) = self.streams.get_mut(&lease_owner) else {
            debug_assert!(false, "a stream that is looked at is known");
            return None;
        };
        let (queue, most) = (stream.queue, usize::try_from(most).unwrap_or(usize::MAX));
        // Where there is an order, what was leased later goes back with what was leased before, and the last goes first.
        let whole = left.is_some() || is_ordered(queue);
        let lease_refs = if whole { stream.withdraw_last(most) } else { stream.withdraw_over(now, most) };
        let next = stream.parcels.front().map(|&(at, _)| at);
        if let Some(at) = stream.due {
            self.due.remove(&(at, lease_owner));
            self.due.extend(next.map(|at| (at, lease_owner)));
            stream.due = next;
        }
        if next.is_none() {
            self.streams.remove(&lease_owner);
        }
        let left = left.filter(|_| next.is_none());
        if left.is_some() {
            self.left.pop_front();
        }
        Some(Withdrawn { queue, lease_refs, left })
    }
}

impl Stream {
    /// The last that wait; if fewer than `most` messages come of it, nothing is left.
    fn withdraw_last(&mut self, most: usize) -> Vec<LeaseRef> {
        let mut lease_refs = Vec::new();
        while lease_refs.len() < most
            && let Some((_, fate)) = self.parcels.pop_back()
        {
            if !fate.withdraw() {
                // Those before it were sent, too.
                self.parcels.clear();
                break;
            }
            lease_refs.extend_from_slice(&fate.lease_refs);
        }
        lease_refs
    }

    /// The first, as far as their leases are over.
    fn withdraw_over(&mut self, now: Timestamp, most: usize) -> Vec<LeaseRef> {
        let mut lease_refs = Vec::new();
        while lease_refs.len() < most
            && let Some((_, fate)) = self.parcels.pop_front_if(|(at, fate)| *at <= now || !fate.is_waiting())
        {
            if fate.withdraw() {
                lease_refs.extend_from_slice(&fate.lease_refs);
            }
        }
        lease_refs
    }
}
