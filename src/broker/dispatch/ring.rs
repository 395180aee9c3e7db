//! Chooses the consumer for each message of a queue: round-robin among the consumers that have credit.
//!
//! A consumer's *credit* is how many more messages and bytes it may hold; it returns when the consumer
//! *settles* (acks or nacks) a message. Consumers without credit leave the rotation, so they cost nothing.
//! This state is local to the leader; only the resulting leases are replicated. Three rules restrict the
//! choice:
//!
//! - **Ordering.** A consumer that processes messages concurrently gets only one message at a time from a
//!   FIFO queue or from one ordering key (an *ordering group*), because it would otherwise reorder them.
//! - **Probation.** A consumer whose lease timed out may be dead. It is suspended for
//!   [`SUSPENSION_DURATION`] and then gets one message at a time until it settles one, so that it wastes few
//!   delivery attempts. A late ack also ends probation.
//! - **Isolation.** A message that may have crashed a consumer is delivered only to an idle consumer, which
//!   gets nothing else until that message is settled. If no consumer is idle, one is *reserved*: it gets no
//!   new messages, so that it becomes idle.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;

use bbq_engine::{Eligibility, Queue};
use bbq_types::{Credit, Duration, Epoch, LeaseOwnerId, Sequence, Timestamp};

use super::delivery::UnsentCounters;

/// How many consumers in the ring are examined when searching for an idle one.
const IDLE_SCAN_MAX: usize = 64;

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
    /// Consumers that lacked byte credit for a message, keyed by the bytes that they have left.
    byte_limited: BTreeSet<(u64, LeaseOwnerId)>,
    reservation: Reservation,
    probation: Probation,
    /// The single active consumer, if a resumed session holds that role. If this is `None`, the oldest
    /// consumer is the active one.
    active: Option<LeaseOwnerId>,
    /// Whether the active session still holds leases but has not reconnected. While this is set, no other
    /// consumer may take over.
    awaits_active_session: bool,
}

impl ConsumerRing {
    /// Adds a consumer. `held` is the credit used by its resumed leases. If `limit` is zero messages, the
    /// consumer gets no new messages.
    pub fn join(
        &mut self,
        lease_owner: LeaseOwnerId,
        limit: Credit,
        held: Credit,
        unsent: Arc<UnsentCounters>,
    ) {
        let join_index = self.next_join_index;
        self.next_join_index += 1;
        self.by_join_order.insert(join_index, lease_owner);
        let (probation_state, position) = (ProbationState::Healthy, SlotPosition::Parked);
        let (has_isolated, is_concurrent) = (false, false);
        self.slots.insert(
            lease_owner,
            ConsumerSlot {
                limit,
                held,
                unsent,
                probation_state,
                has_isolated,
                is_concurrent,
                position,
                join_index,
            },
        );
        self.readmit(lease_owner);
    }

    /// Records that a consumer processes messages concurrently.
    pub fn set_concurrent(&mut self, lease_owner: LeaseOwnerId) {
        if let Some(slot) = self.slots.get_mut(&lease_owner) {
            slot.is_concurrent = true;
        }
    }

    pub fn leave(&mut self, lease_owner: LeaseOwnerId) {
        if let Some(slot) = self.slots.remove(&lease_owner) {
            self.by_join_order.remove(&slot.join_index);
            self.byte_limited.remove(&(slot.free_bytes(), lease_owner));
        }
        if self.reservation.lease_owner() == Some(lease_owner) {
            self.reservation.cancel();
        }
        if self.rotation.len() > 64 && self.rotation.len() > 2 * self.slots.len() {
            self.rotation.retain(|lease_owner| self.slots.contains_key(lease_owner));
        }
    }

    /// Gives a consumer back the credit for one message of `size` bytes.
    pub fn return_credit(&mut self, lease_owner: LeaseOwnerId, size: u32) {
        self.readmit(lease_owner);
        let Some(slot) = self.slots.get_mut(&lease_owner) else { return };
        slot.held.messages = slot.held.messages.saturating_sub(1);
        slot.held.bytes = slot.held.bytes.saturating_sub(u64::from(size));
        slot.has_isolated &= slot.held.messages > 0;
    }

    /// Restores the credit for a lease that timed out, and puts the consumer on probation.
    pub fn on_lease_timeout(
        &mut self,
        lease_owner: LeaseOwnerId,
        sequence: Sequence,
        size: u32,
        now: Timestamp,
    ) {
        self.return_credit(lease_owner, size);
        let Some(slot) = self.slots.get_mut(&lease_owner) else { return };
        if slot.probation_state == ProbationState::Healthy {
            slot.probation_state = ProbationState::Suspended;
            self.probation.suspend(lease_owner, now);
        }
        self.probation.record_timeout(lease_owner, sequence);
    }

    /// Restores the credit for a settled message. Returns whether that ended the consumer's probation.
    pub fn on_settled(&mut self, lease_owner: LeaseOwnerId, size: u32) -> bool {
        let slot = self.slots.get_mut(&lease_owner);
        let before = slot.map(|slot| std::mem::replace(&mut slot.probation_state, ProbationState::Healthy));
        self.return_credit(lease_owner, size);
        before.is_some_and(|probation_state| probation_state != ProbationState::Healthy)
    }

    /// Handles an ack of a message whose lease had timed out: ends the probation of the consumer that held
    /// the lease, and returns that consumer.
    pub fn on_ack(&mut self, sequence: Sequence) -> Option<LeaseOwnerId> {
        let lease_owner = self.probation.on_ack(sequence)?;
        self.slots.get_mut(&lease_owner)?.probation_state = ProbationState::Healthy;
        self.readmit(lease_owner);
        Some(lease_owner)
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
        let Some(slot) = self.slots.get_mut(&lease_owner).filter(|slot| slot.limit.messages > 0) else {
            return;
        };
        match slot.position {
            SlotPosition::Rotation => return,
            SlotPosition::ByteLimited => _ = self.byte_limited.remove(&(slot.free_bytes(), lease_owner)),
            SlotPosition::Parked => {}
        }
        slot.position = SlotPosition::Rotation;
        self.rotation.push_back(lease_owner);
    }

    /// Assigns a message of `size` bytes to the next consumer with enough credit, and charges that credit.
    /// A consumer that lacks credit leaves the rotation until it regains credit or a smaller message fits.
    pub fn assign(&mut self, size: u32) -> Option<LeaseOwnerId> {
        // Readmit at most one byte-limited consumer per message, which keeps the amortized cost constant.
        if let Some(&(free, lease_owner)) = self.byte_limited.last()
            && free >= u64::from(size)
        {
            self.readmit(lease_owner);
        }
        while let Some(lease_owner) = self.rotation.pop_front() {
            let Some(slot) = self.slots.get_mut(&lease_owner) else { continue };
            if self.reservation.lease_owner() == Some(lease_owner) {
                slot.position = SlotPosition::Parked;
                continue;
            }
            if slot.fits(size) {
                slot.charge(size);
                slot.position =
                    if slot.has_message_credit() { SlotPosition::Rotation } else { SlotPosition::Parked };
                if slot.position == SlotPosition::Rotation {
                    self.rotation.push_back(lease_owner);
                }
                return Some(lease_owner);
            }
            slot.position = SlotPosition::Parked;
            if slot.has_message_credit() && !slot.has_byte_credit(size) {
                slot.position = SlotPosition::ByteLimited;
                self.byte_limited.insert((slot.free_bytes(), lease_owner));
            }
        }
        None
    }

    /// Like [`assign`](Self::assign), but restricted to `candidates`.
    pub fn assign_among(&mut self, candidates: EligibleConsumers, size: u32) -> Option<LeaseOwnerId> {
        let lease_owner = match candidates {
            EligibleConsumers::All => return self.assign(size),
            EligibleConsumers::Active => self.active_consumer()?,
            EligibleConsumers::Only(lease_owner) => {
                Some(lease_owner).filter(|&lease_owner| self.may_hold_several_of_group(lease_owner))?
            }
        };
        if self.reservation.lease_owner() == Some(lease_owner) || !self.slots.get(&lease_owner)?.fits(size) {
            return None;
        }
        // Take the consumer out of `byte_limited` first, because its key there is about to change.
        self.readmit(lease_owner);
        self.slots.get_mut(&lease_owner)?.charge(size);
        Some(lease_owner)
    }

    /// Whether one of `candidates` is idle and can take an isolated message. If not, tries to reserve one.
    pub fn has_idle_or_reserve(&mut self, candidates: EligibleConsumers, now: Timestamp) -> bool {
        if self.find_idle(candidates).is_some() {
            return true;
        }
        if self.reservation.may_reserve(now) {
            let first = match candidates {
                EligibleConsumers::All => {
                    self.rotation.iter().copied().find(|lease_owner| self.slots.contains_key(lease_owner))
                }
                EligibleConsumers::Active => self.active_consumer(),
                EligibleConsumers::Only(lease_owner) => Some(lease_owner),
            };
            if let Some(lease_owner) = first {
                self.reservation.reserve(lease_owner, now);
            }
        }
        false
    }

    /// Ends the suspensions and the reservation that have expired by `now`.
    pub fn fire_timers(&mut self, now: Timestamp) {
        while let Some(lease_owner) = self.probation.pop_ended(now) {
            if let Some(slot) = self.slots.get_mut(&lease_owner)
                && slot.probation_state == ProbationState::Suspended
            {
                slot.probation_state = ProbationState::Probing;
                self.readmit(lease_owner);
            }
        }
        if let Some(lease_owner) = self.reservation.take_expired(now) {
            self.readmit(lease_owner);
        }
    }

    #[must_use]
    pub fn has_idle_consumer(&self) -> bool {
        self.find_idle(EligibleConsumers::All).is_some()
    }

    /// Whether a suspension or a reservation is waiting to expire.
    #[must_use]
    pub fn has_timers(&self) -> bool {
        self.reservation.lease_owner().is_some() || !self.probation.is_empty()
    }

    /// Assigns an isolated message to an idle consumer in `candidates`.
    pub fn assign_isolated(&mut self, candidates: EligibleConsumers, size: u32) -> Option<LeaseOwnerId> {
        let lease_owner = self.find_idle(candidates)?;
        if let Some(reserved) = self.reservation.cancel() {
            self.readmit(reserved);
        }
        self.readmit(lease_owner);
        let slot = self.slots.get_mut(&lease_owner)?;
        slot.charge(size);
        slot.has_isolated = true;
        Some(lease_owner)
    }

    /// Finds a consumer that has no leases and no unsent deliveries.
    fn find_idle(&self, candidates: EligibleConsumers) -> Option<LeaseOwnerId> {
        let is_idle =
            |lease_owner: &LeaseOwnerId| self.slots.get(lease_owner).is_some_and(ConsumerSlot::is_idle);
        match candidates {
            EligibleConsumers::All => {
                let reserved = self.reservation.lease_owner().filter(is_idle);
                reserved.or_else(|| self.rotation.iter().take(IDLE_SCAN_MAX).copied().find(is_idle))
            }
            EligibleConsumers::Active => self.active_consumer().filter(is_idle),
            EligibleConsumers::Only(lease_owner) => Some(lease_owner).filter(is_idle),
        }
    }

    /// Whether any of `candidates` may have credit for another message.
    #[must_use]
    pub fn has_credit(&self, candidates: EligibleConsumers) -> bool {
        let lease_owner = match candidates {
            EligibleConsumers::All => return !self.rotation.is_empty() || !self.byte_limited.is_empty(),
            EligibleConsumers::Active => self.active_consumer(),
            EligibleConsumers::Only(lease_owner) => {
                Some(lease_owner).filter(|&lease_owner| self.may_hold_several_of_group(lease_owner))
            }
        };
        let slot = lease_owner.and_then(|lease_owner| self.slots.get(&lease_owner));
        slot.is_some_and(|slot| slot.has_message_credit() && slot.unsent.fits(slot.limit, 0))
    }

    /// Whether the consumer may hold several messages of one ordering group.
    fn may_hold_several_of_group(&self, lease_owner: LeaseOwnerId) -> bool {
        self.slots.get(&lease_owner).is_some_and(|slot| !slot.is_concurrent)
    }

    /// Keeps the session that holds leases (`session_owner`) as the single active consumer, even if others
    /// connect first.
    pub fn keep_session_active(
        &mut self,
        session_owner: Option<(Epoch, LeaseOwnerId)>,
        current_epoch: Epoch,
    ) {
        let connected = session_owner
            .filter(|(epoch, lease_owner)| *epoch == current_epoch && self.slots.contains_key(lease_owner));
        self.awaits_active_session = connected != session_owner;
        self.active = connected.map(|(_, lease_owner)| lease_owner).or(self.active);
    }

    /// The single active consumer; `None` while the active session is disconnected.
    fn active_consumer(&self) -> Option<LeaseOwnerId> {
        let active = self.active.filter(|lease_owner| self.slots.contains_key(lease_owner));
        active.or_else(|| self.by_join_order.values().next().copied()).filter(|_| !self.awaits_active_session)
    }

    /// The unused message credit of all consumers together. Takes time linear in their number.
    #[must_use]
    pub fn unused_message_credit(&self) -> usize {
        let free = |slot: &ConsumerSlot| {
            usize::try_from(slot.limit.messages.saturating_sub(slot.held.messages)).unwrap_or(0)
        };
        self.slots.values().map(free).sum()
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.slots.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    pub fn consumer_ids(&self) -> impl Iterator<Item = LeaseOwnerId> {
        self.slots.keys().copied()
    }
}

/// The credit and health of one consumer. `limit` bounds both its leases and its unsent deliveries.
#[derive(Debug)]
struct ConsumerSlot {
    limit: Credit,
    held: Credit,
    unsent: Arc<UnsentCounters>,
    probation_state: ProbationState,
    /// The consumer holds an isolated message.
    has_isolated: bool,
    /// The consumer processes messages concurrently.
    is_concurrent: bool,
    position: SlotPosition,
    join_index: u64,
}

/// A consumer's probation state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ProbationState {
    Healthy,
    /// A lease timed out recently; the consumer gets no messages.
    Suspended,
    /// The suspension is over, but the consumer has settled nothing since; it gets one message at a time.
    Probing,
}

/// Which collection of [`ConsumerRing`] a consumer is waiting in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SlotPosition {
    Rotation,
    ByteLimited,
    /// In neither collection, until the consumer settles a message or its transport takes a batch.
    Parked,
}

impl ConsumerSlot {
    fn has_message_credit(&self) -> bool {
        let limit = match self.probation_state {
            ProbationState::Healthy => self.limit.messages,
            ProbationState::Suspended => 0,
            ProbationState::Probing => self.limit.messages.min(1),
        };
        !self.has_isolated && self.held.messages < limit
    }

    /// Whether the consumer can take an isolated message.
    fn is_idle(&self) -> bool {
        self.has_message_credit() && self.held.messages == 0 && self.unsent.is_empty()
    }

    fn has_byte_credit(&self, size: u32) -> bool {
        self.held.messages == 0 || u64::from(size) <= self.free_bytes()
    }

    fn free_bytes(&self) -> u64 {
        self.limit.bytes.saturating_sub(self.held.bytes)
    }

    fn fits(&self, size: u32) -> bool {
        self.has_message_credit() && self.has_byte_credit(size) && self.unsent.fits(self.limit, size)
    }

    fn charge(&mut self, size: u32) {
        self.held.messages += 1;
        self.held.bytes += u64::from(size);
        self.unsent.add(size);
    }
}

/// How long a consumer is suspended. Both HTTP/2 and HTTP/3 detect a dead peer within this time.
const SUSPENSION_DURATION: Duration = Duration::seconds(11);
/// The maximum number of timed-out leases that are remembered in case a late ack arrives.
const TIMED_OUT_MAX: usize = 4096;

/// The consumers that are suspended because one of their leases timed out.
#[derive(Debug, Default)]
struct Probation {
    /// When each suspension ends.
    suspensions: BTreeSet<(Timestamp, LeaseOwnerId)>,
    /// The messages whose leases timed out, with their former owners.
    timed_out: BTreeMap<Sequence, LeaseOwnerId>,
}

impl Probation {
    fn suspend(&mut self, lease_owner: LeaseOwnerId, now: Timestamp) {
        self.suspensions.insert((now.after(SUSPENSION_DURATION), lease_owner));
    }

    fn record_timeout(&mut self, lease_owner: LeaseOwnerId, sequence: Sequence) {
        if self.timed_out.len() < TIMED_OUT_MAX {
            self.timed_out.insert(sequence, lease_owner);
        }
    }

    /// Returns the consumer whose lease on this message had timed out, if any.
    fn on_ack(&mut self, sequence: Sequence) -> Option<LeaseOwnerId> {
        self.timed_out.remove(&sequence)
    }

    /// Removes the next suspension that has ended. Once no suspensions remain, late acks are ignored.
    fn pop_ended(&mut self, now: Timestamp) -> Option<LeaseOwnerId> {
        if self.suspensions.is_empty() {
            self.timed_out.clear();
        }
        let has_ended = self.suspensions.first().is_some_and(|&(ends_at, _)| ends_at <= now);
        let (_, lease_owner) = has_ended.then(|| self.suspensions.pop_first())??;
        Some(lease_owner)
    }

    fn is_empty(&self) -> bool {
        self.suspensions.is_empty()
    }
}

/// How long a consumer stays reserved for an isolated message.
const RESERVATION_DURATION: Duration = Duration::seconds(30);
/// The pause before the next reservation after one has expired unused.
const RESERVATION_COOLDOWN: Duration = Duration::seconds(270);

/// The consumer that gets no new messages, so that it becomes idle and can take an isolated one.
#[derive(Debug, Default)]
struct Reservation {
    /// The reserved consumer, and when its reservation expires.
    lease_owner: Option<(LeaseOwnerId, Timestamp)>,
    /// The earliest time for the next reservation.
    not_before: Timestamp,
}

impl Reservation {
    fn lease_owner(&self) -> Option<LeaseOwnerId> {
        self.lease_owner.map(|(lease_owner, _)| lease_owner)
    }

    fn may_reserve(&self, now: Timestamp) -> bool {
        self.lease_owner.is_none() && now >= self.not_before
    }

    fn reserve(&mut self, lease_owner: LeaseOwnerId, now: Timestamp) {
        self.lease_owner = Some((lease_owner, now.after(RESERVATION_DURATION)));
    }

    /// Cancels the reservation and returns the consumer.
    fn cancel(&mut self) -> Option<LeaseOwnerId> {
        self.lease_owner.take().map(|(lease_owner, _)| lease_owner)
    }

    /// Cancels the reservation if it has expired, and returns the consumer.
    fn take_expired(&mut self, now: Timestamp) -> Option<LeaseOwnerId> {
        let (lease_owner, _) = self.lease_owner.take_if(|(_, until)| *until <= now)?;
        self.not_before = now.after(RESERVATION_COOLDOWN);
        Some(lease_owner)
    }
}

/// Applies a queue's ordering and delivery settings to its [`ConsumerRing`] for the duration of one pass.
#[derive(Clone, Copy, Debug)]
pub struct ConsumerSelector {
    /// `None` if no consumer is eligible.
    candidates: Option<EligibleConsumers>,
    /// Whether the consumer that gets one message must also get the following ones.
    is_fifo: bool,
    /// Whether the queue delivers without leases. If so, credit limits only unsent deliveries.
    at_most_once: bool,
}

impl ConsumerSelector {
    #[must_use]
    pub fn new(queue: &Queue, epoch: Epoch) -> Self {
        let candidates = match queue.eligibility() {
            Eligibility::Anyone if queue.settings().single_active_consumer => Some(EligibleConsumers::Active),
            Eligibility::Anyone => Some(EligibleConsumers::All),
            Eligibility::Only(lease_epoch, lease_owner) if lease_epoch == epoch => {
                Some(EligibleConsumers::Only(lease_owner))
            }
            Eligibility::Only(..) | Eligibility::Nobody => None,
        };
        let at_most_once = queue.at_most_once();
        Self { candidates, is_fifo: queue.is_fifo() && !at_most_once, at_most_once }
    }

    /// Whether an eligible consumer may have credit for another message.
    #[must_use]
    pub fn has_credit(&self, ring: &ConsumerRing) -> bool {
        self.candidates.is_some_and(|candidates| ring.has_credit(candidates))
    }

    /// Assigns a message of `size` bytes to one specific consumer. Returns `false` if that consumer cannot
    /// take the message.
    #[must_use]
    pub fn assign_to(self, ring: &mut ConsumerRing, lease_owner: LeaseOwnerId, size: u32) -> bool {
        self.candidates.is_some()
            && self.assign_among(ring, EligibleConsumers::Only(lease_owner), size).is_some()
    }

    /// See [`ConsumerRing::has_idle_or_reserve`].
    pub fn has_idle_or_reserve(&self, ring: &mut ConsumerRing, now: Timestamp) -> bool {
        self.candidates.is_some_and(|candidates| ring.has_idle_or_reserve(candidates, now))
    }

    /// Assigns an isolated message of `size` bytes to an idle consumer.
    pub fn assign_isolated(&self, ring: &mut ConsumerRing, size: u32) -> Option<LeaseOwnerId> {
        ring.assign_isolated(self.candidates?, size)
    }

    /// Assigns the next message, of `size` bytes, to an eligible consumer.
    pub fn assign(&mut self, ring: &mut ConsumerRing, size: u32) -> Option<LeaseOwnerId> {
        let lease_owner = self.assign_among(ring, self.candidates?, size)?;
        if self.is_fifo {
            self.candidates = Some(EligibleConsumers::Only(lease_owner));
        }
        Some(lease_owner)
    }

    fn assign_among(
        self,
        ring: &mut ConsumerRing,
        candidates: EligibleConsumers,
        size: u32,
    ) -> Option<LeaseOwnerId> {
        let lease_owner = ring.assign_among(candidates, size)?;
        if self.at_most_once {
            ring.return_credit(lease_owner, size);
        }
        Some(lease_owner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn credit(messages: u32, bytes: u64) -> Credit {
        Credit { messages, bytes }
    }

    fn join(ring: &mut ConsumerRing, id: u64, credit: Credit) -> Arc<UnsentCounters> {
        let unsent = Arc::new(UnsentCounters::default());
        ring.join(LeaseOwnerId(id), credit, Credit::default(), Arc::clone(&unsent));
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
    fn a_lease_timeout_suspends_the_consumer_and_then_limits_it_to_one_message() {
        let mut ring = ConsumerRing::default();
        let unsent = join(&mut ring, 1, credit(3, 100));
        while ring.assign(1).is_some() {}
        let _ = unsent.subtract_sent(credit(3, 3));
        (0..3)
            .for_each(|sequence| ring.on_lease_timeout(LeaseOwnerId(1), Sequence(sequence), 1, Timestamp(0)));
        ring.fire_timers(Timestamp(SUSPENSION_DURATION.0 - 1));
        assert_eq!(ring.assign(1), None, "the consumer is suspended");
        assert!(ring.has_timers() && !ring.has_idle_or_reserve(EligibleConsumers::All, Timestamp(0)));
        ring.fire_timers(Timestamp(SUSPENSION_DURATION.0));
        assert_eq!((ring.assign(1), ring.assign(1)), (Some(LeaseOwnerId(1)), None));
        let _ = unsent.subtract_sent(credit(1, 1));
        ring.on_settled(LeaseOwnerId(1), 1);
        let order: Vec<_> = std::iter::from_fn(|| ring.assign(1)).collect();
        assert_eq!(order.len(), 3);
    }

    #[test]
    fn a_consumer_with_zero_credit_gets_nothing_even_after_settling() {
        let mut ring = ConsumerRing::default();
        ring.join(LeaseOwnerId(1), credit(0, 0), credit(2, 2), Arc::default());
        ring.on_settled(LeaseOwnerId(1), 1);
        ring.on_lease_timeout(LeaseOwnerId(1), Sequence(9), 1, Timestamp(0));
        ring.fire_timers(Timestamp(SUSPENSION_DURATION.0));
        for candidates in
            [EligibleConsumers::All, EligibleConsumers::Active, EligibleConsumers::Only(LeaseOwnerId(1))]
        {
            assert!(!ring.has_credit(candidates) && !ring.has_idle_or_reserve(candidates, Timestamp(0)));
            assert_eq!(ring.assign_among(candidates, 1), None);
            assert_eq!(ring.assign_isolated(candidates, 1), None);
        }
        assert_eq!(ring.unused_message_credit(), 0);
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
            ring.assign_among(EligibleConsumers::Active, 1).map(|lease_owner| lease_owner.0)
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
        assert_eq!(ring.assign_among(EligibleConsumers::Only(LeaseOwnerId(7)), 1), None);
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
    fn a_consumer_with_an_isolated_message_gets_nothing_else_until_it_settles() {
        let mut ring = ConsumerRing::default();
        let unsent = join(&mut ring, 1, credit(3, 100));
        join(&mut ring, 2, credit(3, 100));
        assert_eq!([assign(&mut ring, 1), assign(&mut ring, 1)], [Some(1), Some(2)]);
        assert!(
            !ring.has_idle_or_reserve(EligibleConsumers::All, Timestamp(0)),
            "both are busy, so the first is reserved"
        );
        let others: Vec<_> = std::iter::from_fn(|| assign(&mut ring, 1)).collect();
        assert_eq!(others, [2, 2]);
        let _ = unsent.subtract_sent(credit(1, 1));
        ring.on_settled(LeaseOwnerId(1), 1);
        assert_eq!(assign(&mut ring, 1), None, "the consumer is reserved");
        assert!(ring.has_idle_or_reserve(EligibleConsumers::All, Timestamp(0)));
        assert_eq!(ring.assign_isolated(EligibleConsumers::All, 1), Some(LeaseOwnerId(1)));
        assert_eq!(assign(&mut ring, 1), None, "the consumer holds an isolated message");
        let _ = unsent.subtract_sent(credit(1, 1));
        ring.on_settled(LeaseOwnerId(1), 1);
        assert_eq!(assign(&mut ring, 1), Some(1));
    }

    #[test]
    fn a_reservation_expires_if_the_consumer_stays_busy() {
        let mut ring = ConsumerRing::default();
        join(&mut ring, 1, credit(3, 100));
        assert_eq!(assign(&mut ring, 1), Some(1));
        assert!(!ring.has_idle_or_reserve(EligibleConsumers::All, Timestamp(0)));
        ring.fire_timers(Timestamp(RESERVATION_DURATION.0 - 1));
        assert_eq!(assign(&mut ring, 1), None);
        ring.fire_timers(Timestamp(RESERVATION_DURATION.0));
        assert!(
            !ring.has_idle_or_reserve(EligibleConsumers::All, Timestamp(RESERVATION_DURATION.0)),
            "no new reservation during the cooldown"
        );
        assert_eq!(assign(&mut ring, 1), Some(1));
    }

    #[test]
    fn a_late_ack_ends_probation() {
        let mut ring = ConsumerRing::default();
        let unsent = join(&mut ring, 1, credit(3, 100));
        while ring.assign(1).is_some() {}
        let _ = unsent.subtract_sent(credit(3, 3));
        (0..3)
            .for_each(|sequence| ring.on_lease_timeout(LeaseOwnerId(1), Sequence(sequence), 1, Timestamp(0)));
        assert_eq!(ring.on_ack(Sequence(7)), None);
        assert_eq!(ring.assign(1), None);
        assert_eq!(ring.on_ack(Sequence(1)), Some(LeaseOwnerId(1)));
        assert_eq!(ring.assign(1), Some(LeaseOwnerId(1)));
    }

    #[test]
    fn a_concurrent_consumer_gets_one_message_per_ordering_group() {
        let mut ring = ConsumerRing::default();
        for (id, concurrent) in [(1, false), (2, true)] {
            join(&mut ring, id, credit(3, 100));
            if concurrent {
                ring.set_concurrent(LeaseOwnerId(id));
            }
            let candidates = EligibleConsumers::Only(LeaseOwnerId(id));
            assert_eq!(ring.has_credit(candidates), !concurrent);
            assert_eq!(ring.assign_among(candidates, 1).is_some(), !concurrent);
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
