//! Leases: how they begin, move and end.
//!
//! A receipt is a fencing token. Only the latest attempt's receipt settles a message; an ack, and only an ack, that
//! comes after its lease ended still counts as long as nobody else got the message.

use std::cmp::{Ordering, Reverse};
use std::collections::BTreeSet;
use std::sync::Arc;

use bbq_types::{
    Attempt, Change, Charged, Claim, Duration, Epoch, HolderId, Lane, Lease, Offer, Pick, QueueId, Receipt,
    ReceiptFailure, Retry, Sequence, Timestamp, Track, TrackState,
};

use super::holders::holder_key;
use super::outcome::{Effects, Freed, Granted, LeaseEnd, Outcome};
use super::requeue::RequeueCause;
use super::{Engine, Queue};

/// The state of a claim that may still settle its message.
pub(super) enum ClaimState {
    /// It holds the message.
    Leased,
    /// It held the message last, and nobody has got it since: the lease ended, or its deadline has come and only the
    /// `Expire` that says so has not.
    Over,
}

impl Engine {
    pub(super) fn grant(
        &mut self,
        id: QueueId,
        offers: &[Offer],
        picks: &[Pick],
        effects: &mut Effects,
    ) -> Outcome {
        let (now, epoch) = (self.record.now, self.record.epoch);
        let Some(queue) = self.queues.get_mut(&id) else { return Outcome::NoQueue };
        let (blocked, tracked) = (queue.blocked(), queue.tracked_count());
        let mut granted = Vec::with_capacity(picks.len());
        let before = effects.changes.len();
        for &pick in picks {
            let sequence = pick.sequence;
            let Some(place) = pick.offer else {
                let blocked = block(queue, pick, effects);
                effects.changes.extend(blocked.map(|track| Change::Tracked { queue: id, sequence, track }));
                continue;
            };
            let offer = usize::try_from(place).ok().and_then(|place| offers.get(place));
            let track = offer.and_then(|offer| take(queue, pick, lease(offer, now, epoch), effects));
            let Some(track) = track else { continue };
            let Track { attempt, .. } = track;
            granted.push(Granted { sequence, attempt, counted: track.counted() });
            if queue.at_most_once() {
                if queue.remove(sequence).is_some_and(|track| track.lane.is_delayed()) {
                    self.postponed -= 1;
                }
                effects.changes.push(Change::Settled { queue: id, lane: track.lane, sequence });
            } else {
                queue.put(sequence, track.clone());
                effects.changes.push(Change::Tracked { queue: id, sequence, track });
            }
        }
        self.blocked = self.blocked + queue.blocked() - blocked;
        self.tracked = self.tracked + queue.tracked_count() - tracked;
        self.dirty.insert(id);
        for change in &effects.changes[before..] {
            if let Change::Tracked { sequence, track, .. } = change {
                self.index(id, *sequence, track);
            }
        }
        Outcome::Granted(granted)
    }

    pub(super) fn ack(&mut self, id: QueueId, claims: &[Claim], effects: &mut Effects) -> Outcome {
        self.claim(id, claims, 0..claims.len(), |engine, sequence, _| match engine {
            Acting::On(engine) => {
                engine.settle(id, sequence, effects);
                Ok(())
            }
            Acting::Gone => Ok(()),
        })
    }

    pub(super) fn nack(
        &mut self,
        id: QueueId,
        claims: &[Claim],
        retry: Retry,
        reason: &Arc<str>,
        effects: &mut Effects,
    ) -> Outcome {
        // Where there is an order the last goes first, because what was leased after one that goes back goes with it.
        let in_order = self.queues.get(&id).is_some_and(Queue::is_ordered);
        let mut places: Vec<_> = (0..claims.len()).collect();
        if in_order {
            places.sort_by_key(|&place| Reverse(claims[place].sequence));
        }
        self.claim(id, claims, places, |engine, sequence, standing| match (engine, standing) {
            (Acting::On(engine), ClaimState::Leased) => {
                engine.give_back(id, sequence, RequeueCause::Nack(retry, reason), effects);
                Ok(())
            }
            // Nobody began it, so it matters little whether its deadline has come.
            (Acting::On(engine), ClaimState::Over) if retry == Retry::Unstarted => {
                let ended = engine.give_back(id, sequence, RequeueCause::Nack(retry, reason), effects);
                if ended > 0 { Ok(()) } else { Err(ReceiptFailure::Expired) }
            }
            (Acting::On(_), ClaimState::Over) => Err(ReceiptFailure::Expired),
            (Acting::Gone, _) => Err(ReceiptFailure::Gone),
        })
    }

    pub(super) fn extend(
        &mut self,
        id: QueueId,
        claims: &[Claim],
        duration: Duration,
        effects: &mut Effects,
    ) -> Outcome {
        let now = self.record.now;
        self.claim(id, claims, 0..claims.len(), |engine, sequence, standing| match (engine, standing) {
            (Acting::On(engine), ClaimState::Leased) => engine.prolong(id, sequence, now, duration, effects),
            (Acting::On(_), ClaimState::Over) => Err(ReceiptFailure::Expired),
            (Acting::Gone, _) => Err(ReceiptFailure::Gone),
        })
    }

    pub(super) fn release(
        &mut self,
        id: QueueId,
        holder: HolderId,
        charged: &Charged,
        limit: u32,
        effects: &mut Effects,
    ) -> Outcome {
        let of = (self.record.epoch, holder, id);
        Outcome::Returned { messages: self.return_held(of, charged, limit, effects) }
    }

    /// Ends leases of streams that died with an earlier epoch, of those with sessions if nobody waits for them; how many.
    pub(super) fn end_streams(&mut self, limit: u32, sessions: bool, effects: &mut Effects) -> u64 {
        let mut messages = 0;
        while messages < u64::from(limit)
            && let Some(of) = self.holders.stream_before(self.record.epoch, sessions)
        {
            let left = u64::from(limit) - messages;
            let left = u32::try_from(left).unwrap_or(u32::MAX);
            if self.queues.contains_key(&of.2) {
                messages += self.return_held(of, &Charged::None, left, effects);
            } else {
                self.holders.forget_stream(of);
            }
        }
        messages
    }

    /// Gives back what a holder has in a queue, the first `limit` messages of it; how many leases ended.
    fn return_held(
        &mut self,
        (epoch, holder, id): (Epoch, HolderId, QueueId),
        charged: &Charged,
        limit: u32,
        effects: &mut Effects,
    ) -> u64 {
        let most = usize::try_from(limit).unwrap_or(usize::MAX);
        let held = || self.holders.held(epoch, holder, id);
        if self.queues.get(&id).is_some_and(Queue::is_ordered) && held().nth(most).is_some() {
            // From the back, so that what is still leased stays the beginning of its order.
            let last: Vec<_> = held().rev().take(most).collect();
            last.iter().for_each(|&sequence| self.take_back(id, sequence, effects));
            return last.len() as u64;
        }
        // The consumer can't have begun work on any message after the first of an order.
        let mut begun = BTreeSet::new();
        let mut messages = 0;
        for sequence in held().take(most).collect::<Vec<_>>() {
            let order = self.queues.get(&id).and_then(|queue| queue.order_of(sequence));
            let first = order.is_none_or(|order| begun.insert(order));
            let ending =
                if first && charged.counts(sequence) { RequeueCause::Release } else { RequeueCause::Server };
            messages += self.give_back(id, sequence, ending, effects);
        }
        messages
    }

    pub(super) fn end_timers(&mut self, limit: u32, effects: &mut Effects) -> Outcome {
        let mut messages = 0;
        while messages < u64::from(limit)
            && let Some((queue, sequence)) = self.timers.due(self.record.now)
        {
            messages += self.time_out(queue, sequence, effects);
        }
        Outcome::Returned { messages }
    }

    pub(super) fn settle(&mut self, id: QueueId, sequence: Sequence, effects: &mut Effects) {
        self.remove(id, sequence, LeaseEnd::Settled, effects);
    }

    /// Takes a tracked message out of its queue. If a consumer holds it, `end` says how that ended.
    pub(super) fn remove(&mut self, id: QueueId, sequence: Sequence, end: LeaseEnd, effects: &mut Effects) {
        let Some(track) = self.queues.get_mut(&id).and_then(|queue| queue.remove(sequence)) else { return };
        self.tracked -= 1;
        self.postponed -= usize::from(track.lane.is_delayed());
        self.unindex(id, sequence, &track);
        self.free(id, (sequence, &track), end, effects);
        effects.changes.push(Change::Settled { queue: id, lane: track.lane, sequence });
    }

    fn prolong(
        &mut self,
        id: QueueId,
        sequence: Sequence,
        now: Timestamp,
        duration: Duration,
        effects: &mut Effects,
    ) -> Result<(), ReceiptFailure> {
        let queue = self.queues.get_mut(&id).ok_or(ReceiptFailure::Gone)?;
        let mut track = queue.track(sequence).cloned().ok_or(ReceiptFailure::Gone)?;
        let TrackState::Leased(lease) = &mut track.state else { return Err(ReceiptFailure::Expired) };
        self.timers.remove(lease.deadline, id, sequence);
        lease.deadline = now.after(duration);
        self.timers.insert(lease.deadline, id, sequence);
        queue.put(sequence, track.clone());
        effects.changes.push(Change::Tracked { queue: id, sequence, track });
        Ok(())
    }

    /// Checks each claim, in the order of `places`, and lets `act` do what it may; collects why it may not.
    fn claim(
        &mut self,
        id: QueueId,
        claims: &[Claim],
        places: impl IntoIterator<Item = usize>,
        mut act: impl FnMut(Acting<'_>, Sequence, ClaimState) -> Result<(), ReceiptFailure>,
    ) -> Outcome {
        if !self.queues.contains_key(&id) {
            return Outcome::NoQueue;
        }
        let mut failures = Vec::new();
        for place in places {
            let claim = claims[place];
            let standing = self.stand(id, claim);
            let done = match standing {
                Ok(standing) => act(Acting::On(self), claim.sequence, standing),
                Err(ReceiptFailure::Gone) => act(Acting::Gone, claim.sequence, ClaimState::Over),
                Err(failure) => Err(failure),
            };
            if let Err(failure) = done {
                failures.push((place, failure));
            }
        }
        failures.sort_unstable_by_key(|&(place, _)| place);
        Outcome::Claimed(failures)
    }

    /// Checks whether a claim may still settle its message.
    pub(super) fn stand(&self, id: QueueId, claim: Claim) -> Result<ClaimState, ReceiptFailure> {
        let queue = self.queues.get(&id).ok_or(ReceiptFailure::Gone)?;
        if claim.attempt.0 == 0 || claim.sequence.0 == 0 || claim.epoch > self.record.epoch {
            return Err(ReceiptFailure::Invalid);
        }
        let Some(track) = queue.track(claim.sequence).filter(|track| !track.is_dead()) else {
            let granted = claim.sequence < queue.record().lanes.passed;
            return Err(if granted { ReceiptFailure::Gone } else { ReceiptFailure::Invalid });
        };
        match claim.attempt.cmp(&track.attempt) {
            Ordering::Less if claim.epoch > track.epoch => Err(ReceiptFailure::Invalid),
            Ordering::Less => Err(ReceiptFailure::Superseded),
            Ordering::Greater => Err(ReceiptFailure::Invalid),
            Ordering::Equal if claim.epoch != track.epoch => Err(ReceiptFailure::Invalid),
            Ordering::Equal => match &track.state {
                TrackState::Leased(lease) if lease.deadline > self.record.now => Ok(ClaimState::Leased),
                TrackState::Leased(_)
                | TrackState::Ready
                | TrackState::Delayed { .. }
                | TrackState::Blocked
                | TrackState::Deleted
                | TrackState::Dead { .. } => Ok(ClaimState::Over),
            },
        }
    }

    /// Credit of an earlier epoch went with its consumers.
    pub(super) fn free(
        &self,
        queue: QueueId,
        (sequence, track): (Sequence, &Track),
        end: LeaseEnd,
        effects: &mut Effects,
    ) {
        let Some((epoch, holder)) = track.lease().map(holder_key) else { return };
        if epoch == self.record.epoch {
            let receipt = Receipt { queue, sequence, attempt: track.attempt, epoch: track.epoch };
            effects.freed.push(Freed { receipt, holder, end, size: track.size });
        }
    }

    /// Keeps a message's new delivery state, in every index and for the store.
    pub(super) fn put(&mut self, id: QueueId, sequence: Sequence, track: Track, effects: &mut Effects) {
        self.index(id, sequence, &track);
        if let Some(queue) = self.queues.get_mut(&id) {
            let before = queue.tracked_count();
            queue.put(sequence, track.clone());
            self.tracked += queue.tracked_count() - before;
        }
        effects.changes.push(Change::Tracked { queue: id, sequence, track });
    }

    pub(super) fn index(&mut self, id: QueueId, sequence: Sequence, track: &Track) {
        match &track.state {
            TrackState::Leased(lease) => {
                self.timers.insert(lease.deadline, id, sequence);
                self.holders.insert(lease, id, sequence);
            }
            TrackState::Delayed { until } => self.timers.insert(*until, id, sequence),
            TrackState::Ready | TrackState::Blocked | TrackState::Deleted | TrackState::Dead { .. } => {}
        }
    }

    pub(super) fn unindex(&mut self, id: QueueId, sequence: Sequence, track: &Track) {
        let lease = match &track.state {
            TrackState::Leased(lease) => lease,
            TrackState::Delayed { until } => return self.timers.remove(*until, id, sequence),
            TrackState::Ready | TrackState::Blocked | TrackState::Deleted | TrackState::Dead { .. } => return,
        };
        self.timers.remove(lease.deadline, id, sequence);
        self.holders.remove(lease, id, sequence);
    }
}

/// Tells an action whether its message still exists.
enum Acting<'a> {
    /// The message is there.
    On(&'a mut Engine),
    /// The message is gone.
    Gone,
}

/// The lease that an offer gives now.
fn lease(offer: &Offer, since: Timestamp, epoch: Epoch) -> Lease {
    Lease {
        holder: offer.holder,
        epoch,
        since,
        deadline: since.after(offer.duration),
        duration: offer.duration,
        consumer: Arc::clone(&offer.consumer),
    }
}

/// Takes a picked message for its next attempt, if it can still be had.
fn take(queue: &mut Queue, pick: Pick, lease: Lease, effects: &mut Effects) -> Option<Track> {
    let mut key = pick.key.filter(|_| queue.by_key());
    if !queue.may_go(pick.sequence, key, &lease) || queue.is_deleted(pick.priority, pick.sequence) {
        return None;
    }
    let (mut uncounted, mut suspect) = (0, false);
    let (attempt, size, lane) = if queue.is_next(pick.priority, pick.sequence) {
        effects.changes.extend(queue.advance(pick.priority, pick.sequence, pick.size));
        (Attempt(1), pick.size, Lane::of(pick.priority))
    } else if let Some((own, size)) = queue.unblock(pick.sequence) {
        key = Some(own);
        (Attempt(1), size, Lane::default())
    } else {
        let track = queue.track(pick.sequence).filter(|track| track.is_ready())?;
        (key, uncounted, suspect) = (track.key, track.uncounted, track.suspect);
        (Attempt(track.attempt.0.checked_add(1)?), track.size, track.lane)
    };
    let (epoch, state) = (lease.epoch, TrackState::Leased(lease));
    Some(Track { attempt, uncounted, suspect, epoch, size, lane, key, state })
}

/// Steps over a picked message whose key has to wait, if it is the next of its lane.
fn block(queue: &mut Queue, pick: Pick, effects: &mut Effects) -> Option<Track> {
    let Pick { sequence, size, priority, .. } = pick;
    let key = pick.key.filter(|_| queue.by_key() && !queue.at_most_once())?;
    if !queue.is_next(priority, sequence) || queue.is_deleted(priority, sequence) {
        return None;
    }
    effects.changes.extend(queue.advance(priority, sequence, size));
    queue.block(sequence, size, key);
    Some(Track { key: Some(key), ..Track::unleased(size, Lane::of(priority), TrackState::Blocked) })
}
