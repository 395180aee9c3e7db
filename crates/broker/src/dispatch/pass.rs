//! A dispatch *pass*: one walk over a queue's lanes that assigns ready messages to consumers, and ends with
//! the reason why it could assign no more.
//!
//! Higher priorities go first. Within a priority, the common lane and the key lanes take turns, one message
//! each, and suspects go before or after them, in turns. A message that cannot be delivered for a reason of its own is *set aside*, so
//! that it holds up no other: behind its ordering key, in a lane of its fairness key or kind (see `groups`), or with
//! the suspects. A Receive call is filled from one ordering key before the next; see `upcoming`.
//!
//! Invariants:
//! - A pass changes nothing but the consumers' credit, and never waits for the disk.
//! - The lane whose turn it is when a pass begins keeps that turn while its message is read from disk. Otherwise
//!   lanes in memory could take every slot, until what was read for it has been dropped again.
//! - It sets a message aside only while a consumer has credit that later messages could use.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::ops::ControlFlow::{self, Break, Continue};

use bbq_engine::{Eligibility, Engine};
use bbq_types::{
    Epoch, FairnessKey, Lane, LaneKind, LeaseCandidate, LeaseOwnerId, MessageRef, OrderingKey, Position,
    Priority, Sequence, StoredMessage, SubQueue, Timestamp,
};

use super::blocked::Blocked;
use super::buffer::{FOLLOWERS_MAX, Need};
use super::groups::{Groups, Verdict, Wait};
use super::lane::{Found, LaneReader, Next, Sources};
use super::ring::{ConsumerRing, EligibleConsumers};
use super::selector::ConsumerSelector;
use super::upcoming::{SEARCH_DISTANCE, Upcoming, UpcomingMessage};
use crate::accounts::Capacity;
use crate::maintenance::expiry::is_expired;

/// The maximum number of messages that one pass handles apart from [`Upcoming`] ones, which bounds the size of an
/// entry.
const PASS_MESSAGES_MAX: usize = 2048;
/// The most lanes, or heads of ordering keys, that a pass goes past because they are on disk.
const ON_DISK_MAX: usize = 256;
/// The most retries that a pass goes past because they wait for a worker that is not throttled.
const SKIPPED_RETRIES_MAX: usize = 64;

/// The decisions of a pass. The caller applies it as the commands `Expire`, `DeadLetterLost` and `Lease`, in that order.
#[derive(Default)]
pub(super) struct Plan {
    /// Expired messages and tombstones.
    pub(super) expired: Vec<MessageRef>,
    /// Messages whose content is lost.
    pub(super) lost: Vec<MessageRef>,
    /// The distinct consumers that were assigned messages.
    pub(super) owners: Vec<LeaseOwnerId>,
    /// The messages to lease or set aside, in delivery order, each with an index into `owners`.
    pub(super) candidates: Vec<LeaseCandidate>,
    /// The body of each candidate.
    pub(super) messages: Vec<(SubQueue, StoredMessage)>,
    /// The bodies that the pass has missed.
    pub(super) needs: BTreeSet<Need>,
    /// The lanes with paged messages that the pass has reached.
    pub(super) paged_lanes: Vec<Lane>,
    /// Whether no worker could take a suspect, even if the pass has ended for another reason.
    pub(super) has_waiting_suspect: bool,
    /// The rates that each candidate counts against, if the engine leases it.
    pub(super) charges: Vec<(Sequence, FairnessKey)>,
    /// The key lanes that can deliver nothing before a time.
    pub(super) sleeps: Vec<(Lane, Timestamp)>,
    /// The earliest time for which a lane waits that cannot sleep.
    pub(super) retry_at: Option<Timestamp>,
}

impl Plan {
    pub(super) fn is_empty(&self) -> bool {
        self.candidates.is_empty()
            && self.expired.is_empty()
            && self.lost.is_empty()
            && self.sleeps.is_empty()
    }

    /// Returns the credit of a plan that is not applied.
    pub(super) fn unassign_all(&self, ring: &mut ConsumerRing) {
        for candidate in &self.candidates {
            if let Some(&owner) = candidate.terms_index.and_then(|index| self.owners.get(index as usize)) {
                ring.unassign(owner, candidate.size);
            }
        }
    }
}

/// The memory that a pass may use.
#[derive(Clone, Copy)]
pub(super) struct Room {
    pub(super) capacity: Capacity,
    /// Whether no more messages may become pageable for now.
    pub(super) is_pager_behind: bool,
}

/// The result of processing the next message of a lane.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    Leased,
    /// It was removed, set aside or left behind, and the lane goes on.
    Passed,
    /// The lane has nothing more for this pass.
    LaneEnded,
}

/// `Break` ends the whole pass.
type Flow<T = ()> = ControlFlow<Blocked, T>;

struct Pass<'a> {
    sources: Sources<'a>,
    ring: &'a mut ConsumerRing,
    selector: ConsumerSelector<'a>,
    epoch: Epoch,
    /// Counts down.
    room: Room,
    may_expire: bool,
    fifo_barrier: Option<Sequence>,
    plan: Plan,
    /// The index of each consumer in `Plan::owners`.
    owner_indexes: HashMap<LeaseOwnerId, u32>,
    groups: Groups<'a>,
    /// For each ordering key so far, the consumer that may get its next message, if any may.
    owner_by_key: HashMap<OrderingKey, Option<LeaseOwnerId>>,
    upcoming: Upcoming,
    /// The most important reason for which a lane has ended early.
    stalled: Blocked,
    skipped_tombstones: usize,
    skipped_retries: usize,
    on_disk: usize,
    /// Whether the first message to lease is on disk. The rest of the pass only finds out what else to read.
    is_only_looking: bool,
}

/// Plans one pass, and charges the consumers' credit for it.
pub(super) fn plan_pass(
    sources: Sources<'_>,
    ring: &mut ConsumerRing,
    engine: &Engine,
    room: Room,
) -> (Plan, Blocked) {
    let queue = sources.queue;
    let mut pass = Pass {
        sources,
        ring,
        selector: ConsumerSelector::new(engine, queue, sources.now),
        epoch: engine.record().epoch,
        room,
        may_expire: queue.may_expire(),
        fifo_barrier: queue.fifo_barrier(),
        plan: Plan::default(),
        owner_indexes: HashMap::new(),
        groups: Groups::new(queue, sources.now, room.capacity.rates()),
        owner_by_key: HashMap::new(),
        upcoming: Upcoming::default(),
        stalled: Blocked::NoneReady,
        skipped_tombstones: 0,
        skipped_retries: 0,
        on_disk: 0,
        is_only_looking: false,
    };
    let flow = queue.ready_priorities().try_for_each(|priority| pass.serve_priority(priority));
    let blocked = match flow {
        Break(blocked) => blocked,
        Continue(()) if pass.skipped_retries > 0 && pass.stalled == Blocked::NoneReady => {
            pass.why_no_consumer()
        }
        Continue(()) => pass.stalled,
    };
    while let Some(UpcomingMessage { found, key, reserved_for }) = pass.upcoming.pop_until_last_reserved() {
        pass.add(reserved_for, Keys::Ordering(Some(key)), found);
    }
    (pass.plan, blocked)
}

impl<'a> Pass<'a> {
    fn serve_priority(&mut self, priority: Priority) -> Flow {
        let queue = self.sources.queue;
        self.check_room()?;
        if queue.is_turn_of_suspects() {
            self.serve_suspects(priority)?;
            self.serve_others(priority)?;
        } else {
            self.serve_others(priority)?;
            self.serve_suspects(priority)?;
        }
        if queue.settings().max_in_flight_per_key.is_some() && queue.has_tracked_ready(priority) {
            // The lanes of keys at their limit get no turn, so nothing above has met them.
            self.stall(Blocked::KeyLimit);
        }
        if queue.next_lane_wake().is_some() {
            // Nor do the lanes that sleep.
            self.stall(Blocked::Held);
        }
        // A lower priority must not overtake messages that are merely on their way.
        if self.stalled >= Blocked::Pager { Break(self.stalled) } else { Continue(()) }
    }

    fn serve_suspects(&mut self, priority: Priority) -> Flow {
        if self.sources.queue.has_tracked_ready(priority) {
            let mut suspects = self.open(Lane { priority, kind: LaneKind::Suspects });
            while self.step(&mut suspects)? != Step::LaneEnded {}
        }
        Continue(())
    }

    fn serve_others(&mut self, priority: Priority) -> Flow {
        let queue = self.sources.queue;
        let mut common = Some(self.open(Lane { priority, kind: LaneKind::Common }));
        let mut first_round = queue.key_lanes_in_turn(priority).peekable();
        let mut later_rounds = VecDeque::new();
        let mut is_turn_of_keys = queue.is_turn_of_key_lanes();
        loop {
            let has_key_lanes = first_round.peek().is_some() || !later_rounds.is_empty();
            if (!is_turn_of_keys || !has_key_lanes)
                && let Some(reader) = common.as_mut()
            {
                match self.step(reader)? {
                    Step::Leased => is_turn_of_keys = true,
                    Step::Passed => {}
                    Step::LaneEnded => common = None,
                }
                continue;
            }
            self.check_room()?;
            let reader = first_round.next().map(|lane| self.open(lane)).or_else(|| later_rounds.pop_front());
            let Some(mut reader) = reader else { return Continue(()) };
            let step = self.step(&mut reader)?;
            if step == Step::Leased {
                is_turn_of_keys = false;
            }
            if step != Step::LaneEnded {
                later_rounds.push_back(reader);
            }
        }
    }

    fn open(&mut self, lane: Lane) -> LaneReader<'a> {
        let reader = LaneReader::new(self.sources, lane);
        if reader.paged.is_some() {
            self.plan.paged_lanes.push(lane);
        }
        reader
    }

    /// Ends the pass unless one more message can be leased.
    fn check_room(&self) -> Flow {
        if !self.selector.has_credit(self.ring) {
            return Break(self.why_no_consumer());
        }
        if self.room.capacity.leases <= self.upcoming.reserved_count() {
            return Break(Blocked::LeaseMemory);
        }
        let removed = self.plan.expired.len() + self.plan.lost.len() + self.skipped_tombstones;
        if self.plan.candidates.len() + removed >= PASS_MESSAGES_MAX {
            return Break(Blocked::Budget);
        }
        if self.on_disk >= ON_DISK_MAX { Break(Blocked::Disk) } else { Continue(()) }
    }

    fn why_no_consumer(&self) -> Blocked {
        let Sources { queue, now, .. } = self.sources;
        if queue.settings().paused {
            Blocked::Paused
        } else if let Some(throttle) = queue.throttle(now) {
            Blocked::Throttled(throttle)
        } else if queue.eligibility() != Eligibility::Anyone {
            Blocked::Order
        } else if queue.is_at_in_flight_limit() {
            Blocked::InFlightLimit
        } else if let Some((consumer, until)) = self.ring.only_throttled() {
            Blocked::WorkersThrottled(consumer, until)
        } else {
            Blocked::NoCredit
        }
    }

    fn stall(&mut self, reason: Blocked) -> Step {
        if reason == Blocked::Suspects {
            self.plan.has_waiting_suspect = true;
        }
        self.stalled = self.stalled.max(reason);
        Step::LaneEnded
    }

    /// Ends a lane whose next message waits for its kind or key.
    fn wait_for_group(&mut self, lane: Lane, wait: Wait) -> Step {
        match (wait.end(), lane.kind) {
            (Some(until), LaneKind::Key(_)) => self.plan.sleeps.push((lane, until)),
            (Some(until), _) => {
                self.plan.retry_at = Some(self.plan.retry_at.map_or(until, |at| at.min(until)));
            }
            (None, _) => {}
        }
        self.stall(wait.reason())
    }

    fn wait_for_disk(&mut self, need: Option<Need>) -> Step {
        self.plan.needs.extend(need);
        self.on_disk += 1;
        if self.plan.owners.is_empty() {
            self.is_only_looking = true;
        }
        self.stall(Blocked::Disk)
    }

    /// Deals with the next message of a lane.
    fn step(&mut self, reader: &mut LaneReader<'a>) -> Flow<Step> {
        let queue = self.sources.queue;
        let lane = reader.lane;
        if let Some(wait) = self.groups.wait_of_lane(lane) {
            return Continue(self.wait_for_group(lane, wait));
        }
        let next = reader.next();
        if matches!(next, Next::End) {
            return Continue(Step::LaneEnded);
        }
        self.check_room()?;
        if lane.kind == LaneKind::Suspects && !self.selector.can_assign_suspect(self.ring, 0) {
            return Continue(self.stall(Blocked::Suspects));
        }
        let found = match next {
            // An earlier message is on disk and must go first. The pass only collects further reads.
            Next::Message(_) if self.is_only_looking => return Continue(self.wait_for_disk(None)),
            Next::Message(found) => found,
            Next::TrackedOnDisk => {
                let step = self.wait_for_disk(Some(Need::Tracked(lane.priority)));
                // Ordering keys are independent of each other, so the next one need not wait.
                return Continue(if queue.is_by_key() { Step::Passed } else { step });
            }
            Next::UntrackedOnDisk => {
                return Continue(self.wait_for_disk(Some(Need::Untracked(lane.priority))));
            }
            // `End` was handled above. A page is read by the pager, so the read-ahead gets no `Need`.
            Next::Paged | Next::End => return Continue(self.wait_for_disk(None)),
        };

        let sequence = found.message.sequence;
        if self.fifo_barrier.is_some_and(|barrier| sequence >= barrier) {
            // In a FIFO queue, this message would overtake an earlier one that is delayed, such as a retry.
            return Break(Blocked::Order);
        }
        let is_tombstone = found.is_untracked && queue.is_deleted(lane.priority, sequence);
        if is_tombstone && !self.plan.candidates.is_empty() {
            // The engine skips it when it takes the next message.
            self.skipped_tombstones += 1;
            return Continue(Step::Passed);
        }
        if is_tombstone || !self.is_deliverable(&found.message) {
            // The message has expired or lost its body, or it is a tombstone right at the cursor.
            return self.remove(&found);
        }
        if queue.is_by_key() && found.is_untracked && self.room.capacity.look_ahead == 0 {
            // The message may have to be blocked, or fail and wait as a retry. Both need room in the look-ahead.
            reader.skip_untracked();
            self.stall(Blocked::LookAhead);
            return Continue(Step::Passed);
        }
        match (queue.is_by_key(), found.is_untracked) {
            // The message comes from the backlog, so an earlier one with its key may be unfinished.
            (true, true) => self.offer_by_key(reader, found),
            // The message is already the first of its key, such as a retry.
            (true, false) => self.offer_head(reader, found),
            (false, _) => self.offer(lane, found),
        }
    }

    fn is_deliverable(&self, message: &StoredMessage) -> bool {
        let has_expired = self.may_expire && is_expired(self.sources.queue, message, self.sources.now);
        !has_expired && !message.content.is_lost()
    }

    /// Takes a tombstone, or a message that has expired or is lost, out of its lane.
    fn remove(&mut self, Found { sub_queue, message, .. }: &Found) -> Flow<Step> {
        let is_lost = message.content.is_lost();
        if !self.plan.candidates.is_empty() || !is_lost && !self.plan.lost.is_empty() {
            // The engine removes untracked messages only at the cursor, so what is planned must go first.
            return Break(Blocked::Budget);
        }
        let sequence = message.sequence;
        let removed = if is_lost { &mut self.plan.lost } else { &mut self.plan.expired };
        removed.push(MessageRef { sequence, size: message.content.size(), priority: sub_queue.priority() });
        // The next pass finds the new head of the message's ordering key.
        self.owner_by_key.extend(self.sources.queue.key_of(sequence).map(|key| (key, None)));
        Continue(Step::Passed)
    }

    /// Chooses a consumer for a message that any eligible consumer may get.
    fn assign(&mut self, found: &Found) -> Option<LeaseOwnerId> {
        let queue = self.sources.queue;
        let sequence = found.message.sequence;
        let size = found.message.content.size();
        if found.is_untracked {
            self.selector.assign(self.ring, size, None)
        } else if queue.is_suspect(sequence) {
            self.selector.assign_suspect(self.ring, size)
        } else {
            self.selector.assign(self.ring, size, queue.last_failed_by(sequence))
        }
    }

    /// Ends the pass at a message that no consumer has taken, unless it is a retry that the throttled workers leave
    /// to the healthy ones. They can still take the messages behind it.
    fn skip_if_retry(&mut self, found: &Found) -> Flow<Step> {
        let queue = self.sources.queue;
        let may_skip = !queue.is_fifo()
            && queue.last_failed_by(found.message.sequence).is_some()
            && self.skipped_retries < SKIPPED_RETRIES_MAX;
        // No consumer regains credit during a pass, so the ring is searched only for the first retry.
        if may_skip && (self.skipped_retries > 0 || self.ring.only_throttled().is_some()) {
            self.skipped_retries += 1;
            return Continue(Step::Passed);
        }
        Break(self.why_no_consumer())
    }

    /// Leases or sets aside a message of an unordered or FIFO queue.
    fn offer(&mut self, lane: Lane, found: Found) -> Flow<Step> {
        let queue = self.sources.queue;
        let membership = self.groups.of(&found.message.content);
        match self.groups.judge(lane, membership) {
            Verdict::Lease => {}
            Verdict::SetAside(_) if self.room.is_pager_behind => return Continue(self.stall(Blocked::Pager)),
            Verdict::SetAside(lane_key) => {
                self.add(None, Keys::Fairness(Some(lane_key)), found);
                return Continue(Step::Passed);
            }
            Verdict::Stay(wait) => return Continue(self.wait_for_group(lane, wait)),
            Verdict::NoMemory => return Continue(self.stall(Blocked::RateMemory)),
        }
        let Some(lease_owner) = self.assign(&found) else {
            return match lane.kind {
                _ if !queue.is_suspect(found.message.sequence) => self.skip_if_retry(&found),
                LaneKind::Key(_) => {
                    self.add(None, Keys::Fairness(None), found);
                    Continue(Step::Passed)
                }
                _ => Continue(self.stall(Blocked::Suspects)),
            };
        };
        self.groups.count_lease(membership, |group| self.plan.charges.push((found.message.sequence, group)));
        self.add(Some(lease_owner), Keys::Fairness(membership.key), found);
        Continue(Step::Leased)
    }

    /// Leases the head of an ordering key, together with the messages that are queued behind it.
    fn offer_head(&mut self, reader: &LaneReader<'a>, found: Found) -> Flow<Step> {
        let head = found.message.sequence;
        let published = self.sources.position_of_untracked(&found.message);
        let is_suspect = reader.lane.kind == LaneKind::Suspects;
        let Some(lease_owner) = self.assign(&found) else {
            return if is_suspect {
                Continue(self.stall(Blocked::Suspects))
            } else {
                self.skip_if_retry(&found)
            };
        };
        let key = self.sources.queue.key_of(head);
        self.add(Some(lease_owner), Keys::Ordering(key), found);
        if let Some(key) = key {
            let holds_all = !is_suspect && self.assign_followers(lease_owner, key, head);
            self.owner_by_key.insert(key, holds_all.then_some(lease_owner));
            if holds_all {
                self.reserve_upcoming(reader, lease_owner, key, published);
            }
        }
        Continue(Step::Leased)
    }

    /// Assigns the messages behind `head` to the same consumer. Returns whether all of them were assigned.
    fn assign_followers(&mut self, lease_owner: LeaseOwnerId, key: OrderingKey, head: Sequence) -> bool {
        // A stream gets requeued messages as their turn comes. A Receive call would need one poll for each.
        let with_requeued = self.ring.is_polling(lease_owner);
        let (followers, has_more) = self.sources.queue.followers(head, FOLLOWERS_MAX, with_requeued);
        let sources = self.sources;
        let followers = followers.into_iter().map(|follower| sources.find_tracked(follower));
        // A retry has its turn after the messages that were published before it became ready, even those of its key.
        let just_blocked = if has_more { Vec::new() } else { self.blocked_in_this_pass(key) };
        for found in followers.chain(just_blocked.into_iter().map(Some)) {
            let Some(found) = found else { return false };
            if !self.is_deliverable(&found.message) || self.check_room().is_break() {
                return false;
            }
            if !self.selector.assign_to(self.ring, lease_owner, found.message.content.size()) {
                return false;
            }
            self.add(Some(lease_owner), Keys::Ordering(Some(key)), found);
        }
        !has_more
    }

    fn blocked_in_this_pass(&self, key: OrderingKey) -> Vec<Found> {
        if !self.owner_by_key.contains_key(&key) {
            return Vec::new();
        }
        let planned = self.plan.candidates.iter().zip(&self.plan.messages);
        planned
            .filter(|(candidate, _)| candidate.key == Some(key) && candidate.terms_index.is_none())
            .map(|(_, (sub_queue, message))| Found {
                sub_queue: *sub_queue,
                message: message.clone(),
                is_untracked: false,
            })
            .collect()
    }

    /// Reserves the untracked messages of `key` for a Receive call that has got all earlier ones. `published` is the
    /// place in publish order of the first that it has just got.
    fn reserve_upcoming(
        &mut self,
        reader: &LaneReader<'a>,
        lease_owner: LeaseOwnerId,
        key: OrderingKey,
        published: Position,
    ) {
        let queue = self.sources.queue;
        // An at-most-once message has no lease that would keep its key from other calls.
        let holds_key = self.ring.is_polling(lease_owner) && !queue.at_most_once();
        if !holds_key || !self.ring.has_credit(EligibleConsumers::Only(lease_owner)) {
            return;
        }
        // The messages that a search passes are blocked, which puts them in front of all retries. A message
        // that has overtaken a retry in this way starts no search, or a steady backlog would keep that retry
        // waiting for ever.
        if self.upcoming.is_empty()
            && let Some(messages) = reader.untracked_before(published.sequence.plus(SEARCH_DISTANCE))
            && !reader.has_retry_before(published)
        {
            let messages = messages
                .filter(|found| !queue.is_deleted(reader.lane.priority, found.message.sequence))
                .take_while(|found| self.is_deliverable(&found.message))
                .take(usize::try_from(self.room.capacity.look_ahead).unwrap_or(usize::MAX));
            self.upcoming = Upcoming::new(messages);
        }
        let charge = |size| self.selector.assign_to(self.ring, lease_owner, size);
        self.upcoming.reserve(key, lease_owner, self.room.capacity.leases, charge);
    }

    /// Leases an untracked message of a BY_KEY queue, or blocks it if its key is busy.
    fn offer_by_key(&mut self, reader: &LaneReader<'a>, found: Found) -> Flow<Step> {
        let queue = self.sources.queue;
        let sequence = found.message.sequence;
        let published = self.sources.position_of_untracked(&found.message);
        let key = found.message.content.envelope().and_then(|envelope| envelope.key);
        let eligibility = key.map_or(Eligibility::Anyone, |key| match self.owner_by_key.get(&key) {
            Some(Some(lease_owner)) => Eligibility::Only(self.epoch, *lease_owner),
            Some(None) => Eligibility::Nobody,
            None => queue.key_eligibility(key, sequence),
        });
        let reserved_for = self.upcoming.next_reserved_for();
        let lease_owner = match eligibility {
            _ if reserved_for.is_some() => reserved_for,
            Eligibility::Anyone => match self.assign(&found) {
                None => return Break(self.why_no_consumer()),
                lease_owner => lease_owner,
            },
            Eligibility::Only(epoch, lease_owner) => {
                let size = found.message.content.size();
                (epoch == self.epoch && self.selector.assign_to(self.ring, lease_owner, size))
                    .then_some(lease_owner)
            }
            Eligibility::Nobody => None,
        };
        self.room.capacity.look_ahead -= u64::from(lease_owner.is_none());
        self.owner_by_key.extend(key.map(|key| (key, lease_owner)));
        self.add(lease_owner, Keys::Ordering(key), found);
        self.upcoming.advance_past(sequence);
        if let (Some(lease_owner), Some(key), None) = (lease_owner, key, reserved_for) {
            self.reserve_upcoming(reader, lease_owner, key, published);
        }
        Continue(if lease_owner.is_some() { Step::Leased } else { Step::Passed })
    }

    /// Adds a message for a consumer or, given `None`, sets it aside.
    fn add(
        &mut self,
        lease_owner: Option<LeaseOwnerId>,
        keys: Keys,
        Found { sub_queue, message, .. }: Found,
    ) {
        let owners = &mut self.plan.owners;
        let terms_index = lease_owner.map(|lease_owner| {
            self.room.capacity.leases = self.room.capacity.leases.saturating_sub(1);
            *self.owner_indexes.entry(lease_owner).or_insert_with(|| {
                owners.push(lease_owner);
                u32::try_from(owners.len() - 1).expect("a pass has a bounded number of consumers")
            })
        });
        let (key, fairness_key) = match keys {
            Keys::Ordering(key) => (key, None),
            Keys::Fairness(key) => (None, key),
        };
        self.plan.candidates.push(LeaseCandidate {
            sequence: message.sequence,
            size: message.content.size(),
            terms_index,
            priority: sub_queue.priority(),
            key,
            fairness_key,
        });
        self.plan.messages.push((sub_queue, message));
    }
}

/// The key of a [`LeaseCandidate`].
#[derive(Clone, Copy)]
enum Keys {
    Ordering(Option<OrderingKey>),
    Fairness(Option<FairnessKey>),
}
