//! Chooses the consumer for each message of a queue: round-robin among the consumers that have credit.
//!
//! A consumer's *credit* is how many more messages and bytes it may hold; it returns when the consumer
//! *settles* (acks or nacks) a message. Consumers without credit leave the rotation, so they cost nothing.
//! This state is local to the leader; only the resulting leases are replicated. Five rules restrict the
//! choice:
//!
//! - **Prefetch.** A consumer that has only [prefetch](super::prefetch) credit left gets a message only if no
//!   other consumer can start it at once.
//! - **Ordering.** A consumer that processes messages concurrently gets only one message at a time from a
//!   FIFO queue or from one ordering key (an *ordering group*), because it would otherwise reorder them.
//! - **Failures.** A retry goes to another worker than the one that failed it, if one has credit. A worker
//!   that only fails is throttled (see [`workers`](super::workers)).
//! - **Suspects.** In all its queues, a worker holds at most one message that is suspected of crashing workers,
//!   beside its other messages. If it crashes, that message is charged.
//! - **Processing timeouts** run from the delivery. In a queue that has one, a consumer gets no message that
//!   it cannot start at once. The same holds under a rate limit, which counts deliveries and is meant for starts,
//!   and under the queue's `max_in_flight`, which is meant for running jobs.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;

use bbq_engine::{EndedLease, LeaseEnd, Queue, RestoredLease};
use bbq_types::{Consumer, Credit, Epoch, LeaseOwnerId, Millis, Sequence, Timestamp, WorkerId};

use super::slot::{ConsumerSlot, NewConsumer, SlotPosition, Start, Surplus};
use super::unsent::UnsentCounters;
use super::workers::Workers;
use crate::dispatch::types::WorkerStatus;

/// How many consumers are examined when searching for one that should take a retry or a suspect.
const SCAN_MAX: usize = 64;

/// The consumers that are eligible for a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EligibleConsumers {
    /// Any consumer, in round-robin order.
    All,
    /// Only the single active consumer.
    Active,
    /// Only this consumer, which holds the preceding messages of the ordering group.
    Only(LeaseOwnerId),
}

/// The credit and the round-robin order of one queue's consumers.
#[derive(Debug, Default)]
pub struct ConsumerRing {
    slots: HashMap<LeaseOwnerId, ConsumerSlot>,
    /// The consumers in the order in which they joined.
    by_join_order: BTreeMap<u64, LeaseOwnerId>,
    next_join_index: u64,
    /// Consumers that may have credit, next first. Those that have left are removed lazily.
    rotation: VecDeque<LeaseOwnerId>,
    /// The same for consumers that have only prefetch credit. An entry is stale unless its consumer's
    /// position is [`SlotPosition::Prefetching`].
    prefetching: VecDeque<LeaseOwnerId>,
    /// Consumers that lacked byte credit for a message, keyed by the bytes that they have left.
    byte_limited: BTreeSet<(u64, LeaseOwnerId)>,
    workers: Workers,
    /// Whether the queue has a single active consumer. Its failures don't throttle it, because the standby
    /// consumers would get nothing in its place.
    has_single_active: bool,
    start: Start,
    /// The single active consumer, once it has held leases. If this is `None`, the first consumer in
    /// `by_join_order` is the active one.
    active: Option<LeaseOwnerId>,
    /// Whether the active session still holds leases but has not reconnected. While this is set, no other
    /// consumer may take over.
    awaits_active_session: bool,
}

impl ConsumerRing {
    pub fn join(&mut self, lease_owner: LeaseOwnerId, consumer: &NewConsumer, unsent: Arc<UnsentCounters>) {
        // Streams without a session may share a name or a connection, and must not share a throttle.
        let worker = match consumer.is_polling || consumer.identity.session.is_some() {
            true => consumer.identity.worker_id(),
            false => WorkerId::of(lease_owner),
        };
        let mut slot = ConsumerSlot::new(consumer, unsent, worker, self.next_join_index);
        slot.update_limit(self.start);
        // A consumer that is shutting down does not take over the work of a throttled one.
        if slot.requested_messages > 0 {
            self.workers.on_join(worker, lease_owner);
        }
        self.by_join_order.insert(slot.join_index, lease_owner);
        self.next_join_index += 1;
        self.slots.insert(lease_owner, slot);
        self.readmit(lease_owner);
    }

    /// Follows the queue's settings, which can change while consumers are connected.
    pub fn follow_settings(&mut self, queue: &Queue) {
        let settings = queue.settings();
        self.has_single_active = settings.single_active_consumer;
        let starts_on_arrival = settings.processing_timeout > Millis(0)
            || settings.rate_limit.is_some()
            || queue.has_group_rates()
            || settings.max_in_flight.is_some();
        let start = if starts_on_arrival { Start::OnArrival } else { Start::Anytime };
        if std::mem::replace(&mut self.start, start) == start {
            return;
        }
        for lease_owner in self.by_join_order.values().copied().collect::<Vec<_>>() {
            if let Some(slot) = self.slots.get_mut(&lease_owner) {
                slot.update_limit(start);
                slot.prefetch.reset();
            }
            self.readmit(lease_owner);
        }
    }

    /// Follows a worker's heartbeat.
    pub(super) fn set_status(&mut self, lease_owner: LeaseOwnerId, status: WorkerStatus) {
        // This takes the consumer out of `byte_limited`, where its key is about to change.
        self.readmit(lease_owner);
        let Some(slot) = self.slots.get_mut(&lease_owner) else { return };
        slot.set_status(status);
        slot.update_limit(self.start);
        if slot.requested_messages == 0 {
            self.workers.on_leave(slot.worker, lease_owner, None);
        }
        self.workers.on_alive(slot.worker);
        self.readmit_woken();
    }

    /// Gives a consumer no further messages. It keeps those that it holds.
    pub(super) fn end_deliveries(&mut self, lease_owner: LeaseOwnerId) {
        // This takes the consumer out of `byte_limited`, which nothing does once it has no credit.
        self.readmit(lease_owner);
        let Some(slot) = self.slots.get_mut(&lease_owner) else { return };
        slot.end_deliveries();
        self.workers.on_leave(slot.worker, lease_owner, None);
    }

    pub fn leave(&mut self, lease_owner: LeaseOwnerId) {
        if let Some(slot) = self.slots.remove(&lease_owner) {
            self.by_join_order.remove(&slot.join_index);
            self.byte_limited.remove(&(slot.free_bytes(), lease_owner));
            self.workers.on_leave(slot.worker, lease_owner, slot.is_polling.then_some(slot.held.messages));
        }
        for line in [&mut self.rotation, &mut self.prefetching] {
            if line.len() > 64 && line.len() > 2 * self.slots.len() {
                line.retain(|lease_owner| self.slots.contains_key(lease_owner));
            }
        }
    }

    /// Gives a consumer back the credit for one message of `size` bytes.
    pub(super) fn return_credit(&mut self, lease_owner: LeaseOwnerId, size: u32) {
        self.readmit(lease_owner);
        let Some(slot) = self.slots.get_mut(&lease_owner) else { return };
        slot.held.messages = slot.held.messages.saturating_sub(1);
        slot.held.bytes = slot.held.bytes.saturating_sub(u64::from(size));
    }

    /// Returns the credit for a lease that has ended, and records what its end says about the consumer.
    pub fn on_lease_ended(&mut self, ended: &EndedLease, now: Timestamp) {
        let &EndedLease { lease_owner, end, size, held_for, was_in_crash, .. } = ended;
        self.record_outcome(ended, now);
        self.return_credit(lease_owner, size);
        let Some(slot) = self.slots.get_mut(&lease_owner) else { return };
        match end {
            // A crash makes suspects of all that a consumer holds, so it should hold little while one is near.
            LeaseEnd::Settled | LeaseEnd::Failed if !was_in_crash && self.start != Start::OnArrival => {
                slot.prefetch.on_settled(held_for);
            }
            LeaseEnd::Unstarted => slot.prefetch.on_returned(),
            LeaseEnd::Settled | LeaseEnd::Failed | LeaseEnd::Expired | LeaseEnd::TimedOut => {
                slot.prefetch.reset();
            }
            LeaseEnd::Revoked | LeaseEnd::Released | LeaseEnd::Deleted => {}
        }
        match end {
            LeaseEnd::Settled | LeaseEnd::Failed => slot.is_stalled = false,
            LeaseEnd::Expired | LeaseEnd::TimedOut => {
                // Last in line for the role of single active consumer.
                slot.is_stalled = true;
                self.by_join_order.remove(&slot.join_index);
                slot.join_index = self.next_join_index;
                self.by_join_order.insert(slot.join_index, lease_owner);
                self.next_join_index += 1;
            }
            LeaseEnd::Unstarted | LeaseEnd::Revoked | LeaseEnd::Released | LeaseEnd::Deleted => {}
        }
    }

    /// Tells `workers` how a lease has ended.
    fn record_outcome(&mut self, ended: &EndedLease, now: Timestamp) {
        let stream = || self.slots.get(&ended.lease_owner).map(|slot| slot.worker);
        let Some(worker) = ended.receiver.or_else(stream) else { return };
        self.workers.set_time(now);
        // If the message is acked now, that is no late ack by an earlier holder.
        self.workers.take_expired(ended.receipt.sequence);
        if ended.receiver.is_some() {
            self.workers.on_received_lease_ended(worker);
        }
        match ended.end {
            LeaseEnd::Settled => self.workers.forget_failures(worker),
            // A polling worker that is dead gets nothing anyway.
            LeaseEnd::Expired if ended.receiver.is_none() => {
                self.workers.on_expiry(worker, ended);
            }
            LeaseEnd::Failed if self.has_single_active => self.workers.forget_failures(worker),
            LeaseEnd::Failed | LeaseEnd::Expired | LeaseEnd::TimedOut if !self.has_single_active => {
                self.workers.on_failure(worker, ended);
            }
            _ => {}
        }
        self.readmit_woken();
    }

    fn readmit_woken(&mut self) {
        for lease_owner in self.workers.take_woken() {
            self.readmit(lease_owner);
        }
    }

    /// Charges the credit for an expired lease that its consumer took back, which shows that it is alive.
    pub fn on_lease_restored(&mut self, restored: &RestoredLease) {
        let &RestoredLease { sequence, lease_owner, size, .. } = restored;
        self.readmit(lease_owner);
        let Some(slot) = self.slots.get_mut(&lease_owner) else { return };
        slot.held.messages += 1;
        slot.held.bytes += u64::from(size);
        slot.is_stalled = false;
        self.workers.take_expired(sequence);
        self.workers.forget_failures(slot.worker);
        self.readmit_woken();
    }

    /// Handles an ack. If the message's lease had expired, ends the throttle of the worker that held it, and
    /// returns `true`.
    pub fn on_ack(&mut self, sequence: Sequence) -> bool {
        let Some(worker) = self.workers.take_expired(sequence) else { return false };
        self.workers.forget_failures(worker);
        for lease_owner in self.workers.take_woken() {
            self.slots.entry(lease_owner).and_modify(|slot| slot.is_stalled = false);
            self.readmit(lease_owner);
        }
        true
    }

    /// Undoes the assignment of a message that the engine did not lease.
    pub fn unassign(&mut self, lease_owner: LeaseOwnerId, size: u32) {
        self.return_credit(lease_owner, size);
        if let Some(slot) = self.slots.get(&lease_owner) {
            // No notification is needed: the consumer is already back in the ring.
            let _ = slot.unsent.subtract_sent(Credit { messages: 1, bytes: u64::from(size) });
        }
    }

    /// Puts a consumer back into the rotation because it may have credit again.
    pub fn readmit(&mut self, lease_owner: LeaseOwnerId) {
        let Some(slot) = self.slots.get_mut(&lease_owner).filter(|slot| slot.requested_messages > 0) else {
            return;
        };
        match slot.position {
            SlotPosition::Rotation => return,
            SlotPosition::ByteLimited => _ = self.byte_limited.remove(&(slot.free_bytes(), lease_owner)),
            SlotPosition::Parked | SlotPosition::Prefetching => {}
        }
        slot.position = SlotPosition::Rotation;
        self.rotation.push_back(lease_owner);
    }

    /// Assigns a message of `size` bytes to the next consumer with enough credit, and charges that credit.
    /// A consumer that lacks credit leaves the rotation until it regains credit or a smaller message fits.
    pub fn assign(&mut self, size: u32) -> Option<LeaseOwnerId> {
        self.assign_next(size, None)
    }

    /// Like [`assign`](Self::assign), for a message that `previous` has failed. It goes to another worker if
    /// one is free, and else to any that is not throttled.
    fn assign_retry(&mut self, size: u32, previous: WorkerId) -> Option<LeaseOwnerId> {
        let is_preferred = |lease_owner: &LeaseOwnerId| {
            self.slots.get(lease_owner).is_some_and(|slot| {
                slot.identity != previous
                    && self.workers.throttled_until(slot.worker).is_none()
                    && slot.fits(size)
            })
        };
        let mut next = self.rotation.iter().chain(&self.prefetching).copied().take(SCAN_MAX);
        let Some(lease_owner) = next.find(is_preferred) else {
            return self.assign_next(size, Some(previous));
        };
        self.charge(lease_owner, size);
        if let Some(index) = self.rotation.iter().take(SCAN_MAX).position(|&other| other == lease_owner) {
            self.rotation.remove(index);
            self.rotation.push_back(lease_owner);
        }
        Some(lease_owner)
    }

    fn assign_next(&mut self, size: u32, previous: Option<WorkerId>) -> Option<LeaseOwnerId> {
        let mut passed_over = Vec::new();
        let mut chosen = None;
        // Readmit at most one byte-limited consumer per message, which keeps the amortized cost constant.
        if let Some(&(free, lease_owner)) = self.byte_limited.last()
            && free >= u64::from(size)
        {
            self.readmit(lease_owner);
        }
        while chosen.is_none()
            && let Some((lease_owner, position)) = self.pop_next()
        {
            // Entries are removed lazily, so this one may be stale: its consumer has left, or has moved to
            // another collection.
            let Some(slot) = self.slots.get_mut(&lease_owner) else { continue };
            if position == SlotPosition::Prefetching {
                slot.is_in_prefetching = false;
            }
            if slot.position != position {
                continue;
            }
            if self.workers.is_paused(slot.worker) {
                slot.position = SlotPosition::Parked;
                continue;
            }
            let has_throttled_failed = |previous: WorkerId| {
                slot.identity == previous || self.workers.throttled_until(previous).is_some()
            };
            if self.workers.leaves_retries(slot.worker) && previous.is_some_and(has_throttled_failed) {
                // This worker is throttled, and so a healthy one should get the retry. That shows whether the
                // fault lies with the message or with the worker.
                slot.position = SlotPosition::Parked;
                passed_over.push(lease_owner);
                continue;
            }
            let fits = slot.fits(size);
            // A full consumer takes a message only in its turn among the prefetching ones.
            let is_chosen = fits && (position == SlotPosition::Prefetching || !slot.is_full());
            if is_chosen {
                slot.charge(size);
                self.workers.on_delivery(slot.worker);
                chosen = Some(lease_owner);
            }
            slot.position = match (fits, slot.has_message_credit()) {
                (true, true) if slot.is_full() => SlotPosition::Prefetching,
                (true, true) => SlotPosition::Rotation,
                // This message is too large for the consumer's remaining bytes, but a smaller one may fit.
                (false, true) if !slot.has_byte_credit(size) => SlotPosition::ByteLimited,
                // The consumer is out of message credit, or its transport is backed up.
                _ => SlotPosition::Parked,
            };
            match slot.position {
                SlotPosition::Rotation => self.rotation.push_back(lease_owner),
                SlotPosition::Prefetching if !slot.is_in_prefetching => {
                    slot.is_in_prefetching = true;
                    self.prefetching.push_back(lease_owner);
                }
                SlotPosition::ByteLimited => _ = self.byte_limited.insert((slot.free_bytes(), lease_owner)),
                SlotPosition::Prefetching | SlotPosition::Parked => {}
            }
        }
        // They can still take other messages.
        for lease_owner in passed_over {
            self.readmit(lease_owner);
        }
        chosen
    }

    /// Charges a consumer for a message out of turn.
    fn charge(&mut self, lease_owner: LeaseOwnerId, size: u32) {
        // Take the consumer out of `byte_limited` first, because its key there is about to change.
        self.readmit(lease_owner);
        if let Some(slot) = self.slots.get_mut(&lease_owner) {
            slot.charge(size);
            self.workers.on_delivery(slot.worker);
        }
    }

    /// Whether a consumer holds at most half of its limit, in messages and in bytes.
    pub(super) fn is_half_free(&self, lease_owner: LeaseOwnerId) -> bool {
        self.slots.get(&lease_owner).is_some_and(|ConsumerSlot { held, limit, .. }| {
            held.messages <= limit.messages / 2 && held.bytes <= limit.bytes / 2
        })
    }

    /// Whether a consumer can take a message of `size` bytes now.
    fn fits(&self, lease_owner: LeaseOwnerId, size: u32) -> bool {
        self.slots
            .get(&lease_owner)
            .is_some_and(|slot| slot.fits(size) && !self.workers.is_paused(slot.worker))
    }

    /// Takes the consumer whose turn it is, and says from which collection.
    fn pop_next(&mut self) -> Option<(LeaseOwnerId, SlotPosition)> {
        let next = self.rotation.pop_front().map(|lease_owner| (lease_owner, SlotPosition::Rotation));
        next.or_else(|| Some((self.prefetching.pop_front()?, SlotPosition::Prefetching)))
    }

    /// Like [`assign`](Self::assign), but restricted to `candidates`. `previous` is the consumer of the
    /// message's last failure.
    pub fn assign_among(
        &mut self,
        candidates: EligibleConsumers,
        size: u32,
        previous: Option<&Consumer>,
    ) -> Option<LeaseOwnerId> {
        if candidates == EligibleConsumers::All {
            return match previous {
                Some(previous) => self.assign_retry(size, previous.worker_id()),
                None => self.assign(size),
            };
        }
        let lease_owner = self.only_candidate(candidates).filter(|&only| self.fits(only, size))?;
        self.charge(lease_owner, size);
        Some(lease_owner)
    }

    /// The consumer that `candidates` stands for, unless that is [`EligibleConsumers::All`].
    fn only_candidate(&self, candidates: EligibleConsumers) -> Option<LeaseOwnerId> {
        match candidates {
            EligibleConsumers::All => None,
            EligibleConsumers::Active => self.active_consumer(),
            EligibleConsumers::Only(lease_owner) => {
                Some(lease_owner).filter(|&lease_owner| self.may_hold_several_of_group(lease_owner))
            }
        }
    }

    /// Finds one of `candidates` that holds no suspect and has credit for `size` bytes.
    pub(super) fn find_for_suspect(
        &self,
        candidates: EligibleConsumers,
        size: u32,
        holds_suspect: impl Fn(&Self, LeaseOwnerId) -> bool,
    ) -> Option<LeaseOwnerId> {
        let holds_none = |lease_owner: &LeaseOwnerId| !holds_suspect(self, *lease_owner);
        let fits = |lease_owner: &LeaseOwnerId| self.fits(*lease_owner, size);
        if candidates == EligibleConsumers::All {
            let byte_limited = self.byte_limited.last().map(|&(_, lease_owner)| lease_owner);
            // Only `assign` removes consumers that have left or are full. If those counted towards the scan, a
            // suspect could wait behind them until some other message arrives.
            let next = self.rotation.iter().chain(&self.prefetching).copied();
            let consumers = next.filter(holds_none).filter(|&other| self.fits(other, 0)).take(SCAN_MAX);
            return consumers.chain(byte_limited.filter(holds_none)).find(fits);
        }
        self.only_candidate(candidates).filter(holds_none).filter(fits)
    }

    /// Assigns a suspect to one of `candidates` that holds no other.
    pub(super) fn assign_suspect(
        &mut self,
        candidates: EligibleConsumers,
        size: u32,
        holds_suspect: impl Fn(&Self, LeaseOwnerId) -> bool,
    ) -> Option<LeaseOwnerId> {
        let lease_owner = self.find_for_suspect(candidates, size, holds_suspect)?;
        self.charge(lease_owner, size);
        // Let the next search begin after this consumer.
        let index = self.rotation.iter().position(|&other| other == lease_owner)?;
        self.rotation.rotate_left(index + 1);
        Some(lease_owner)
    }

    /// Sets the ring's time, and ends the pauses that are over. Call it before each pass.
    pub fn fire_timers(&mut self, now: Timestamp) {
        self.workers.set_time(now);
        self.workers.fire_timers();
        self.readmit_woken();
    }

    /// When [`fire_timers`](Self::fire_timers) may next let a throttled worker take a message.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Timestamp> {
        self.workers.next_deadline()
    }

    /// Whether a consumer gets only one message per pause at `now`.
    #[must_use]
    pub fn is_paced(&self, lease_owner: LeaseOwnerId, now: Timestamp) -> bool {
        self.slots.get(&lease_owner).is_some_and(|slot| self.workers.is_paced(slot.worker, now))
    }

    /// If all consumers with free credit are throttled, the one that next accepts more, and when. While a
    /// worker is throttled, this takes time linear in the number of consumers.
    #[must_use]
    pub fn only_throttled(&self) -> Option<(LeaseOwnerId, Timestamp)> {
        self.workers.next_deadline()?;
        let free = self.slots.iter().filter(|(_, slot)| slot.has_message_credit());
        let steps: Option<Vec<_>> =
            free.map(|(&id, slot)| Some((self.workers.next_step(slot.worker)?, id))).collect();
        steps?.into_iter().min().map(|(at, lease_owner)| (lease_owner, at))
    }

    /// Whether an empty ring still knows something about its workers at `now`.
    pub(super) fn is_worth_keeping(&mut self, now: Timestamp) -> bool {
        self.workers.set_time(now);
        self.workers.is_worth_keeping()
    }

    /// Whether any of `candidates` may have credit for another message.
    #[must_use]
    pub fn has_credit(&self, candidates: EligibleConsumers) -> bool {
        if candidates == EligibleConsumers::All {
            return !self.rotation.is_empty()
                || !self.prefetching.is_empty()
                || !self.byte_limited.is_empty();
        }
        self.only_candidate(candidates).is_some_and(|only| self.fits(only, 0))
    }

    /// Whether the consumer may hold several messages of one ordering group.
    fn may_hold_several_of_group(&self, lease_owner: LeaseOwnerId) -> bool {
        self.start != Start::OnArrival
            && self.slots.get(&lease_owner).is_some_and(|slot| slot.concurrency == 0)
    }

    /// Updates the single active consumer, given the stream that holds the queue's leases. That stream keeps
    /// the role, even while it is disconnected. A consumer that let a lease run out gives the role up as soon
    /// as it holds none.
    pub fn update_active(&mut self, holder: Option<(Epoch, LeaseOwnerId)>, current_epoch: Epoch) {
        let connected = holder
            .filter(|(epoch, lease_owner)| *epoch == current_epoch && self.slots.contains_key(lease_owner));
        self.awaits_active_session = connected != holder;
        let keeps_role = |active: &LeaseOwnerId| self.slots.get(active).is_some_and(|slot| !slot.is_stalled);
        self.active = connected.map(|(_, lease_owner)| lease_owner).or(self.active.filter(keeps_role));
    }

    /// The single active consumer; `None` while the active session is disconnected, or while a stalled
    /// consumer that must give up the role still holds leases.
    fn active_consumer(&self) -> Option<LeaseOwnerId> {
        if self.awaits_active_session {
            return None;
        }
        let first = *self.by_join_order.values().next()?;
        match self.active.and_then(|active| Some((active, self.slots.get(&active)?))) {
            Some((active, slot)) => (!slot.is_stalled || active == first).then_some(active),
            None => Some(first),
        }
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.slots.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    /// Whether a consumer holds more messages than it asked for, because it allows a prefetch.
    #[must_use]
    pub fn holds_prefetched(&self, lease_owner: LeaseOwnerId) -> bool {
        let slot = self.slots.get(&lease_owner);
        slot.is_some_and(|slot| slot.prefetch.is_allowed() && slot.held.messages > slot.limit.messages)
    }

    /// The number of messages that a consumer has asked to hold, and what it holds.
    #[must_use]
    pub fn load(&self, lease_owner: LeaseOwnerId) -> Option<(u32, Credit)> {
        self.slots.get(&lease_owner).map(|slot| (slot.requested_messages, slot.held))
    }

    /// See [`ConsumerSlot::surplus`].
    pub(super) fn surplus(&self, lease_owner: LeaseOwnerId) -> Option<Surplus> {
        self.slots.get(&lease_owner)?.surplus()
    }

    pub(super) fn slot(&self, lease_owner: LeaseOwnerId) -> Option<&ConsumerSlot> {
        self.slots.get(&lease_owner)
    }

    /// Whether the consumer is a Receive call.
    #[must_use]
    pub fn is_polling(&self, lease_owner: LeaseOwnerId) -> bool {
        self.slots.get(&lease_owner).is_some_and(|slot| slot.is_polling)
    }

    pub fn consumer_ids(&self) -> impl Iterator<Item = LeaseOwnerId> {
        self.slots.keys().copied()
    }
}

#[cfg(test)]
mod tests {
    use bbq_types::{Attempt, QueueId, Receipt};

    use super::*;
    use crate::dispatch::workers::PAUSE_MAX;
    use crate::dispatch::workers::tests::ended_lease;

    fn end_lease(ring: &mut ConsumerRing, id: u64, sequence: u64, end: LeaseEnd) {
        ring.on_lease_ended(&ended_lease(id, sequence, end), Timestamp(0));
    }

    fn credit(messages: u32, bytes: u64) -> Credit {
        Credit { messages, bytes }
    }

    fn join(ring: &mut ConsumerRing, id: u64, credit: Credit) -> Arc<UnsentCounters> {
        let unsent = Arc::new(UnsentCounters::default());
        ring.join(LeaseOwnerId(id), &NewConsumer::new(credit, 0), Arc::clone(&unsent));
        unsent
    }

    fn assign(ring: &mut ConsumerRing, size: u32) -> Option<u64> {
        ring.assign(size).map(|lease_owner| lease_owner.0)
    }

    #[test]
    fn messages_are_assigned_round_robin() {
        let mut ring = ConsumerRing::default();
        for id in 1..=3 {
            join(&mut ring, id, credit(2, 100));
        }
        let order: Vec<_> = std::iter::from_fn(|| ring.assign(1)).map(|lease_owner| lease_owner.0).collect();
        assert_eq!(order, [1, 2, 3, 1, 2, 3]);
        assert!(!ring.has_credit(EligibleConsumers::All));
        ring.unassign(LeaseOwnerId(2), 1);
        assert_eq!(ring.assign(1), Some(LeaseOwnerId(2)));
    }

    /// A consumer with one handler that has earned a prefetch of `messages`, and holds nothing.
    fn join_prefetching(ring: &mut ConsumerRing, id: u64, messages: u32) {
        let consumer = NewConsumer { prefetch_max: messages, ..NewConsumer::new(credit(1, 100), 1) };
        ring.join(LeaseOwnerId(id), &consumer, Arc::default());
        let prefetch = &mut ring.slots.get_mut(&LeaseOwnerId(id)).unwrap().prefetch;
        prefetch.on_delivery(0);
        (0..messages).for_each(|_| prefetch.on_settled(Millis(1)));
    }

    #[test]
    fn a_message_is_prefetched_only_if_no_consumer_can_start_it() {
        let mut ring = ConsumerRing::default();
        join_prefetching(&mut ring, 1, 3);
        join(&mut ring, 2, credit(3, 100));
        let order: Vec<_> = (0..5).map_while(|_| assign(&mut ring, 1)).collect();
        assert_eq!(order, [1, 2, 2, 2, 1]);
        ring.unassign(LeaseOwnerId(1), 1);
        ring.unassign(LeaseOwnerId(2), 1);
        let order: Vec<_> = std::iter::from_fn(|| assign(&mut ring, 1)).collect();
        assert_eq!(order, [2, 1, 1, 1]);
        assert!(!ring.has_credit(EligibleConsumers::All));
    }

    #[test]
    fn a_consumer_that_returns_a_message_or_gets_one_from_a_crash_prefetches_no_more() {
        let receipt =
            Receipt { queue: QueueId(0), sequence: Sequence(1), attempt: Attempt(1), epoch: Epoch(1) };
        let lease_owner = LeaseOwnerId(1);
        let held_for = Millis(1);
        for (end, was_in_crash) in [(LeaseEnd::Unstarted, false), (LeaseEnd::Settled, true)] {
            let mut ring = ConsumerRing::default();
            join_prefetching(&mut ring, 1, 9);
            assert_eq!([assign(&mut ring, 1), assign(&mut ring, 1)], [Some(1); 2]);
            ring.on_lease_ended(
                &EndedLease { receipt, lease_owner, receiver: None, end, size: 1, held_for, was_in_crash },
                Timestamp(0),
            );
            assert_eq!(assign(&mut ring, 1), None, "{end:?}");
        }
    }

    #[test]
    fn the_first_message_always_fits_and_a_full_consumer_is_skipped() {
        let mut ring = ConsumerRing::default();
        join(&mut ring, 1, credit(10, 5));
        join(&mut ring, 2, credit(10, 100));
        assert_eq!(ring.assign(50), Some(LeaseOwnerId(1)));
        assert_eq!(ring.assign(50), Some(LeaseOwnerId(2)));
        assert_eq!(ring.assign(50), Some(LeaseOwnerId(2)));
        assert_eq!(ring.assign(50), None);
        ring.unassign(LeaseOwnerId(1), 50);
        assert_eq!(ring.assign(50), Some(LeaseOwnerId(1)));
    }

    #[test]
    fn an_expired_lease_limits_the_consumer_to_one_message_per_pause() {
        let mut ring = ConsumerRing::default();
        let unsent = join(&mut ring, 1, credit(3, 100));
        while ring.assign(1).is_some() {}
        let _ = unsent.subtract_sent(credit(3, 3));
        (0..3).for_each(|sequence| end_lease(&mut ring, 1, sequence, LeaseEnd::Expired));
        ring.fire_timers(Timestamp(PAUSE_MAX.0 - 1));
        assert_eq!(ring.assign(1), None, "the consumer is paused");
        assert_eq!(ring.next_deadline(), Some(Timestamp(PAUSE_MAX.0)));
        ring.fire_timers(Timestamp(PAUSE_MAX.0));
        assert_eq!((ring.assign(1), ring.assign(1)), (Some(LeaseOwnerId(1)), None));
        let _ = unsent.subtract_sent(credit(1, 1));
        end_lease(&mut ring, 1, 1, LeaseEnd::Settled);
        let order: Vec<_> = std::iter::from_fn(|| ring.assign(1)).collect();
        assert_eq!(order.len(), 3);
    }

    #[test]
    fn a_consumer_with_zero_credit_gets_nothing_even_after_settling() {
        let mut ring = ConsumerRing::default();
        let consumer = NewConsumer { held: credit(2, 2), ..NewConsumer::new(credit(0, 0), 0) };
        ring.join(LeaseOwnerId(1), &consumer, Arc::default());
        end_lease(&mut ring, 1, 1, LeaseEnd::Settled);
        end_lease(&mut ring, 1, 9, LeaseEnd::Expired);
        ring.fire_timers(Timestamp(PAUSE_MAX.0));
        for candidates in
            [EligibleConsumers::All, EligibleConsumers::Active, EligibleConsumers::Only(LeaseOwnerId(1))]
        {
            assert!(!ring.has_credit(candidates));
            assert_eq!(ring.assign_among(candidates, 1, None), None);
            assert_eq!(ring.assign_suspect(candidates, 1, |_, _| false), None);
        }
    }

    #[test]
    fn a_removed_consumer_gets_nothing() {
        let mut ring = ConsumerRing::default();
        join(&mut ring, 1, credit(1, 1));
        ring.leave(LeaseOwnerId(1));
        assert_eq!(ring.assign(1), None);
        assert!(ring.is_empty());
    }

    #[test]
    fn the_oldest_consumer_is_active_until_it_leaves() {
        let mut ring = ConsumerRing::default();
        for id in [7, 3, 5] {
            join(&mut ring, id, credit(2, 100));
        }
        let take = |ring: &mut ConsumerRing| {
            ring.assign_among(EligibleConsumers::Active, 1, None).map(|lease_owner| lease_owner.0)
        };
        assert_eq!([take(&mut ring), take(&mut ring), take(&mut ring)], [Some(7), Some(7), None]);
        assert!(
            !ring.has_credit(EligibleConsumers::Active)
                && ring.has_credit(EligibleConsumers::Only(LeaseOwnerId(5)))
        );
        ring.unassign(LeaseOwnerId(7), 1);
        assert_eq!(take(&mut ring), Some(7));
        ring.leave(LeaseOwnerId(7));
        assert_eq!(take(&mut ring), Some(3));
        assert_eq!(ring.assign_among(EligibleConsumers::Only(LeaseOwnerId(7)), 1, None), None);
    }

    #[test]
    fn consumer_churn_does_not_grow_the_ring() {
        let mut ring = ConsumerRing::default();
        for id in 0..10_000 {
            join(&mut ring, id, credit(1, 1));
            ring.leave(LeaseOwnerId(id));
        }
        assert!(ring.rotation.len() <= 65, "{}", ring.rotation.len());
        assert!(ring.by_join_order.is_empty());
    }

    #[test]
    fn a_consumer_skipped_for_a_large_message_gets_a_smaller_one() {
        let mut ring = ConsumerRing::default();
        join(&mut ring, 1, credit(10, 10));
        assert_eq!(assign(&mut ring, 6), Some(1));
        assert_eq!(assign(&mut ring, 5), None);
        assert!(ring.has_credit(EligibleConsumers::All));
        assert_eq!(assign(&mut ring, 1), Some(1));
        join(&mut ring, 2, credit(10, 100));
        assert_eq!(assign(&mut ring, 50), Some(2));
        let order: Vec<_> = std::iter::from_fn(|| assign(&mut ring, 1)).take(5).collect();
        assert_eq!(order, [2, 1, 2, 1, 2]);
    }

    /// Checks the ring's length rather than the time: `assign` walks only the ring.
    #[test]
    fn ten_thousand_byte_limited_consumers_do_not_slow_down_assignment() {
        let mut ring = ConsumerRing::default();
        for id in 0..10_000 {
            join(&mut ring, id, credit(10, 10));
        }
        for _ in 0..10_000 {
            assert!(ring.assign(5).is_some());
        }
        assert_eq!(ring.assign(6), None);
        assert_eq!((ring.rotation.len(), ring.byte_limited.len()), (0, 10_000));
        for _ in 0..100 {
            assert!(ring.assign(1).is_some());
            assert!(ring.rotation.len() <= 1, "at most one consumer is readmitted per message");
            assert_eq!(ring.assign(6), None);
        }
    }

    #[test]
    fn a_suspect_does_not_wait_behind_consumers_that_have_left() {
        let mut ring = ConsumerRing::default();
        (0..200).for_each(|id| _ = join(&mut ring, id, credit(1, 100)));
        (0..90).for_each(|id| ring.leave(LeaseOwnerId(id)));
        assert_eq!(ring.assign_suspect(EligibleConsumers::All, 1, |_, _| false), Some(LeaseOwnerId(90)));
    }

    #[test]
    fn the_ack_of_another_consumer_does_not_end_the_pause_after_an_expired_lease() {
        let mut ring = ConsumerRing::default();
        join(&mut ring, 1, credit(3, 100));
        join(&mut ring, 2, credit(1, 100));
        end_lease(&mut ring, 1, 7, LeaseEnd::Expired);
        end_lease(&mut ring, 2, 7, LeaseEnd::Settled);
        assert!(!ring.on_ack(Sequence(7)));
        assert_eq!(ring.only_throttled(), None);
        assert_eq!([assign(&mut ring, 1), assign(&mut ring, 1)], [Some(2), None]);
        assert_eq!(ring.only_throttled(), Some((LeaseOwnerId(1), Timestamp(PAUSE_MAX.0))));
    }

    #[test]
    fn a_late_ack_ends_the_throttle() {
        let mut ring = ConsumerRing::default();
        let unsent = join(&mut ring, 1, credit(3, 100));
        while ring.assign(1).is_some() {}
        let _ = unsent.subtract_sent(credit(3, 3));
        (0..3).for_each(|sequence| end_lease(&mut ring, 1, sequence, LeaseEnd::Expired));
        assert!(!ring.on_ack(Sequence(7)));
        assert_eq!(ring.assign(1), None);
        assert!(ring.on_ack(Sequence(1)));
        assert_eq!(ring.assign(1), Some(LeaseOwnerId(1)));
    }

    #[test]
    fn a_concurrent_consumer_gets_one_message_per_ordering_group() {
        let mut ring = ConsumerRing::default();
        for (id, concurrent) in [(1, false), (2, true)] {
            ring.join(
                LeaseOwnerId(id),
                &NewConsumer::new(credit(3, 100), u32::from(concurrent)),
                Arc::default(),
            );
            let candidates = EligibleConsumers::Only(LeaseOwnerId(id));
            assert_eq!(ring.has_credit(candidates), !concurrent);
            assert_eq!(ring.assign_among(candidates, 1, None).is_some(), !concurrent);
        }
        assert_eq!(
            [assign(&mut ring, 1), assign(&mut ring, 1)],
            [Some(1), Some(2)],
            "unordered messages are unaffected"
        );
    }

    #[test]
    fn unsent_deliveries_use_credit_even_after_their_leases_end() {
        let mut ring = ConsumerRing::default();
        let unsent = join(&mut ring, 1, credit(2, 100));
        assert_eq!([assign(&mut ring, 1), assign(&mut ring, 1)], [Some(1); 2]);
        ring.return_credit(LeaseOwnerId(1), 1);
        ring.return_credit(LeaseOwnerId(1), 1);
        assert_eq!(assign(&mut ring, 1), None, "both deliveries are still unsent");
        assert!(!ring.has_credit(EligibleConsumers::Active));
        assert!(unsent.subtract_sent(credit(1, 1)), "the broker must be notified");
        assert!(!unsent.subtract_sent(credit(1, 1)), "the broker is notified only once");
        ring.readmit(LeaseOwnerId(1));
        assert_eq!(assign(&mut ring, 1), Some(1));
    }
}
