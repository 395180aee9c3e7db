//! The fields of a [`Queue`], and the operations on its tracked and untracked messages.
//!
//! Invariant: every change of a tracked message passes through `reindex`, which updates the indexes and totals.

use std::collections::BTreeSet;
use std::hash::{Hash, Hasher};
use std::ops::Range;
use std::sync::Arc;

use bbq_types::{
    Change, Content, DelayedRun, DeliveryMode, DeliveryState, DeliveryStatus, ExpiryKey, Lane, LaneKind,
    OrderingKey, PayloadPosition, Position, Priority, QueueRecord, QueueSettings, Sequence, SubQueue,
    SubQueueRecord, Timestamp,
};

use super::age::{self, AgeGroup, AgeKey, OldestWaiting};
use super::hold_index::Holds;
use super::indexes::{OrderingKeys, Pages, Tombstones};
use super::lane_index::{LaneEntry, Lanes};
use crate::boxed_map::BoxedMap;
use crate::fingerprint::{message_fingerprint, page_fingerprint};
use crate::memory::Footprint;
use crate::outcome::{Effects, SettledMessage};

/// One queue's state.
#[derive(Debug)]
pub struct Queue {
    pub(super) record: QueueRecord,
    pub(super) tracked: BoxedMap<Sequence, DeliveryState>,
    /// `None` while no tracked message waits, and none with a fairness key is leased.
    pub(super) lanes: Option<Box<Lanes>>,
    /// The resident delayed messages, by due time. In an ordered queue, the time is always zero.
    pub(super) delayed: BTreeSet<(Timestamp, Sequence)>,
    /// How many of them wait for a retry.
    pub(super) retrying_count: u64,
    /// How many of them wait for a running message with their id.
    successor_count: u64,
    /// The leased messages. This index is only maintained in ordered queues.
    pub(super) leased: BTreeSet<Sequence>,
    /// The resident messages that count towards the queue's age.
    pub(super) by_age: BTreeSet<AgeKey>,
    pub(super) tracked_bytes: u64,
    /// The wrapping sum of the fingerprints of the messages in `tracked`, and of the pages.
    pub(super) fingerprint_sum: u64,
    /// The memory of the messages in `tracked`.
    pub(crate) tracked_footprint: Footprint,
    /// This queue's part of the engine's total footprint.
    pub(crate) counted_footprint: Footprint,
    /// The number of messages in the record's `delayed_runs`.
    pub(super) held_back_count: u64,
    /// The time under which the queue's `delay` is listed in the engine's timers.
    pub(super) delay_timer: Option<Timestamp>,
    pub(super) keys: OrderingKeys,
    pub(super) tombstones: Tombstones,
    /// `None` while the queue has no pages.
    pub(super) pages: Option<Box<Pages>>,
    /// `None` while no kind or key has a hold, or the state of a rate.
    pub(super) holds: Option<Box<Holds>>,
    /// Whether a key lane has had a lease since the common lane did. It only guides the dispatcher, so it is not stored.
    pub(super) key_lane_had_last_turn: bool,
    /// Whether the latest lease was of a suspect. Not stored either.
    pub(super) suspects_had_last_turn: bool,
}

/// The status of a tracked message, without its details.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TrackedSet {
    Requeued,
    Delayed,
    Dead,
    Leased,
}

impl TrackedSet {
    pub(super) fn of(state: &DeliveryState) -> Self {
        match state.status {
            DeliveryStatus::Ready => Self::Requeued,
            DeliveryStatus::Delayed { .. } | DeliveryStatus::Successor => Self::Delayed,
            DeliveryStatus::Leased(_) => Self::Leased,
            DeliveryStatus::Dead { .. } => Self::Dead,
            DeliveryStatus::Blocked | DeliveryStatus::Deleted => {
                unreachable!("blocked and deleted messages are not in `tracked`")
            }
        }
    }
}

/// One tracked message's contribution to the indexes and totals of its queue.
struct Indexed {
    set: TrackedSet,
    key: Option<OrderingKey>,
    size: u32,
    footprint: Footprint,
    fingerprint: u64,
    lane: Option<LaneEntry>,
    age: Option<AgeKey>,
    /// The time in the index of delayed messages.
    due: Option<Timestamp>,
    is_retrying: bool,
    is_successor: bool,
}

/// The number of messages in each state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Depth {
    /// Available for delivery.
    pub ready: u64,
    /// Waiting for their own delay, the queue's `delay` or the end of a snooze.
    pub scheduled: u64,
    /// Waiting for the backoff after a failure.
    pub retrying: u64,
    pub leased: u64,
    /// Waiting behind earlier messages with the same ordering key or id.
    pub blocked: u64,
    /// Waiting to be moved to the dead-letter queue.
    pub dead: u64,
    /// The total size of the messages in all states.
    pub bytes: u64,
}

impl Depth {
    /// All messages in the queue.
    #[must_use]
    pub fn messages(self) -> u64 {
        self.ready + self.scheduled + self.retrying + self.leased + self.blocked + self.dead
    }

    /// Adds `other`, saturating.
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        self.zip_with(other, u64::saturating_add)
    }

    /// Subtracts `other`, stopping at zero.
    #[must_use]
    pub fn minus(self, other: Self) -> Self {
        self.zip_with(other, u64::saturating_sub)
    }

    fn zip_with(self, other: Self, combine: fn(u64, u64) -> u64) -> Self {
        Self {
            ready: combine(self.ready, other.ready),
            scheduled: combine(self.scheduled, other.scheduled),
            retrying: combine(self.retrying, other.retrying),
            leased: combine(self.leased, other.leased),
            blocked: combine(self.blocked, other.blocked),
            dead: combine(self.dead, other.dead),
            bytes: combine(self.bytes, other.bytes),
        }
    }
}

impl Queue {
    pub(crate) fn new(record: QueueRecord) -> Self {
        Self {
            held_back_count: record.delayed_runs.iter().map(|run| run.messages).fold(0, u64::saturating_add),
            delay_timer: None,
            by_age: BTreeSet::new(),
            record,
            tracked: BoxedMap::default(),
            delayed: BTreeSet::new(),
            retrying_count: 0,
            successor_count: 0,
            leased: BTreeSet::new(),
            tracked_bytes: 0,
            fingerprint_sum: 0,
            tracked_footprint: Footprint::default(),
            counted_footprint: Footprint::default(),
            keys: OrderingKeys::default(),
            tombstones: Tombstones::default(),
            pages: None,
            holds: None,
            lanes: None,
            key_lane_had_last_turn: false,
            suspects_had_last_turn: false,
        }
    }

    #[must_use]
    pub fn record(&self) -> &QueueRecord {
        &self.record
    }

    #[must_use]
    pub fn settings(&self) -> &QueueSettings {
        &self.record.settings
    }

    /// The tracked messages, in sequence order.
    pub fn tracked(&self) -> impl Iterator<Item = (&Sequence, &DeliveryState)> {
        self.tracked.iter()
    }

    /// The tracked messages, starting at `first`.
    pub fn tracked_from(&self, first: Sequence) -> impl Iterator<Item = (&Sequence, &DeliveryState)> {
        self.tracked.range(first..)
    }

    #[must_use]
    pub fn delivery_state(&self, sequence: Sequence) -> Option<&DeliveryState> {
        self.tracked.get(&sequence)
    }

    pub(crate) fn fingerprint_sum(&self) -> u64 {
        self.fingerprint_sum
    }

    pub(crate) fn reset_turns(&mut self) {
        self.key_lane_had_last_turn = false;
        self.suspects_had_last_turn = false;
    }

    /// See [`DeliveryState::is_suspect`].
    #[must_use]
    pub fn is_suspect(&self, sequence: Sequence) -> bool {
        self.tracked.get(&sequence).is_some_and(DeliveryState::is_suspect)
    }

    pub(crate) fn log_dead_letter(&mut self, sequence: Sequence) {
        self.record.dead_letter_log.insert(sequence);
    }

    /// The resident delayed messages that are due at `first` or later, earliest first. In an ordered queue,
    /// they are in sequence order and their times are zero.
    pub fn delayed_from(&self, first: Timestamp) -> impl Iterator<Item = (Timestamp, Sequence)> {
        self.delayed.range((first, Sequence(0))..).copied()
    }

    /// The resident messages that wait to be dead-lettered, by priority and then sequence.
    pub fn dead(&self) -> impl Iterator<Item = Sequence> {
        let priorities = Priority::descending().take_while(|_| self.resident_dead_count() > 0);
        let lanes = priorities.map(|priority| Lane { priority, kind: LaneKind::Dead });
        lanes.flat_map(|lane| self.resident_in(lane)).map(|position| position.sequence)
    }

    /// The number of messages that wait to be dead-lettered, resident or not.
    #[must_use]
    pub fn dead_count(&self) -> u64 {
        self.resident_dead_count() as u64 + self.paged().dead
    }

    /// The leased messages starting at `first`. Always empty in an unordered queue.
    pub(crate) fn leased_from(&self, first: Sequence) -> impl Iterator<Item = Sequence> {
        self.leased.range(first..).copied()
    }

    /// The priorities that have ready messages, highest first. Those that the queue's `delay` holds back count.
    pub fn ready_priorities(&self) -> impl DoubleEndedIterator<Item = Priority> {
        self.record.sub_queues.descending().filter_map(move |(priority, sub_queue)| {
            let has_blocked_head = priority == Priority::default() && self.keys.blocked_head_count() > 0;
            (sub_queue.messages > 0 || has_blocked_head || self.has_tracked_ready(priority))
                .then_some(priority)
        })
    }

    /// The sub-queue for an undelayed message of `priority`. Ordered queues ignore priorities.
    #[must_use]
    pub fn sub_queue_for(&self, priority: Priority) -> SubQueue {
        if self.is_ordered() { SubQueue::default() } else { SubQueue::of(priority) }
    }

    /// The record of the untracked messages of `priority`.
    #[must_use]
    pub fn sub_queue(&self, priority: Priority) -> SubQueueRecord {
        self.record.sub_queues.get(priority)
    }

    #[must_use]
    pub fn next_sequence(&self) -> Sequence {
        self.record.next_sequence
    }

    /// Records that a new message has an id.
    pub(crate) fn record_id(&mut self, sequence: Sequence) {
        self.record.ids_end = sequence.next();
    }

    /// Takes the position for a result or an error text of a message that ends at `now`.
    pub(crate) fn allocate_payload(&mut self, now: Timestamp) -> PayloadPosition {
        self.record.next_payload.allocate(now)
    }

    pub(crate) fn evict_outcomes(&mut self, before: ExpiryKey) {
        self.record.outcomes_from = self.record.outcomes_from.max(before);
    }

    /// Whether a message that was published to `sub_queue` is still untracked.
    #[must_use]
    pub fn is_untracked(&self, sub_queue: SubQueue, sequence: Sequence) -> bool {
        let SubQueueRecord { cursor, messages, .. } = self.sub_queue(sub_queue.priority());
        let in_range = messages > 0 && sequence >= cursor && sequence < self.record.next_sequence;
        !sub_queue.is_delayed() && in_range && !self.is_deleted(sub_queue.priority(), sequence)
    }

    /// Whether a message that was published to `sub_queue` is untracked, or resident and ready.
    #[must_use]
    pub fn is_ready(&self, sub_queue: SubQueue, sequence: Sequence) -> bool {
        self.is_untracked(sub_queue, sequence)
            || self.tracked.get(&sequence).is_some_and(DeliveryState::is_ready)
    }

    /// Whether messages are acked before they are processed.
    #[must_use]
    pub fn at_most_once(&self) -> bool {
        match self.record.settings.delivery {
            DeliveryMode::AtLeastOnce => false,
            DeliveryMode::AtMostOnce => true,
        }
    }

    /// Assigns sequences to `messages` and returns the first sequence. `sub_queues` has the index and
    /// sub-queue of each message outside the default sub-queue. The caller must give delayed messages a
    /// [`DeliveryState`], and call [`Self::update_delay_timer`].
    pub(crate) fn publish(
        &mut self,
        messages: &[Content],
        sub_queues: &[(u32, SubQueue)],
        now: Timestamp,
    ) -> Sequence {
        let first = self.record.next_sequence;
        let scheduled = sub_queues.iter().filter(|(_, sub_queue)| sub_queue.is_delayed()).count();
        self.hold_back(DelayedRun {
            first,
            published_at: now,
            messages: (messages.len() - scheduled) as u64,
        });
        self.record.next_sequence = first.plus(messages.len() as u64);
        let size = |content: &Content| u64::from(content.size());
        if sub_queues.is_empty() {
            let bytes = messages.iter().map(size).sum::<u64>();
            if !messages.is_empty() {
                self.record.sub_queues.get_mut(Priority::default()).add(first, messages.len() as u64, bytes);
            }
            return first;
        }
        let mut non_default = sub_queues.iter().copied().peekable();
        for (index, content) in (0_u32..).zip(messages) {
            let sub_queue = non_default
                .next_if(|&(other, _)| other == index)
                .map_or(SubQueue::default(), |(_, sub_queue)| sub_queue);
            let sequence = first.plus(u64::from(index));
            if sub_queue.is_delayed() {
                // Delayed messages are tracked from the start.
                self.record.sub_queues.raise_high_water_mark(sequence);
            } else {
                self.record.sub_queues.get_mut(sub_queue.priority()).add(sequence, 1, size(content));
            }
        }
        first
    }

    /// Records that a message has its own time to live.
    pub(crate) fn record_message_ttl(&mut self, sequence: Sequence) {
        self.record.message_ttl_end = self.record.message_ttl_end.max(sequence.next());
    }

    /// Scans up to `limit` tracked or blocked messages in `range`. Returns the unleased ones in sequence
    /// order, and where to continue.
    pub(crate) fn scan_unleased(
        &self,
        range: Range<Sequence>,
        limit: usize,
    ) -> (Vec<Sequence>, Option<Sequence>) {
        let range = range.start..range.end.max(range.start);
        let mut tracked = self.tracked.range(range.clone()).peekable();
        let mut blocked = self.blocked_from(range.start).map(|(sequence, ..)| sequence);
        let mut blocked = blocked.by_ref().take_while(|sequence| range.contains(sequence)).peekable();
        let mut unleased = Vec::new();
        for _ in 0..limit {
            let next_tracked = tracked.peek().map(|&(&sequence, _)| sequence);
            if let Some(sequence) =
                blocked.next_if(|&blocked| next_tracked.is_none_or(|next_tracked| blocked < next_tracked))
            {
                unleased.push(sequence);
            } else if let Some((&sequence, state)) = tracked.next() {
                if state.lease().is_none() {
                    unleased.push(sequence);
                }
            } else {
                return (unleased, None);
            }
        }
        let next = tracked.peek().map(|&(&sequence, _)| sequence).into_iter().chain(blocked.peek().copied());
        (unleased, next.min())
    }

    /// Removes all untracked messages.
    pub(crate) fn purge_untracked(&mut self, effects: &mut Effects) {
        let queue = self.record.id;
        let until = self.record.next_sequence;
        self.clear_tombstones();
        self.end_delays_through(until);
        for priority in Priority::descending() {
            let sub_queue = self.record.sub_queues.get_mut(priority);
            let SubQueueRecord { cursor: from, messages, .. } = *sub_queue;
            if messages > 0 {
                *sub_queue = SubQueueRecord { cursor: until, messages: 0, bytes: 0 };
                self.record.sub_queues.high_water_mark = until;
                effects.changes.push(Change::Purged {
                    queue,
                    sub_queue: SubQueue::of(priority),
                    from,
                    until,
                });
            }
        }
    }

    /// Whether `sequence` can be the first untracked message of `priority`, ignoring tombstones. Has false
    /// positives if the sub-queue has gaps.
    #[must_use]
    pub fn is_next_untracked(&self, priority: Priority, sequence: Sequence) -> bool {
        let sub_queue = self.sub_queue(priority);
        let next = self.record.next_sequence;
        // If the sub-queue has no gaps, every sequence in its range is untracked, so skip the lookup.
        sub_queue.may_start_at(sequence, self.tombstones.count_before(priority, sequence), next)
            && (sub_queue.messages == next.0 - sub_queue.cursor.0 || !self.tracked.contains_key(&sequence))
    }

    /// Advances the cursor past `sequence`, the first untracked message, and any tombstones before it.
    #[must_use = "the store must be told about the removed tombstones"]
    pub(crate) fn advance_cursor(
        &mut self,
        priority: Priority,
        sequence: Sequence,
        size: u32,
    ) -> Vec<SettledMessage> {
        let skipped = self.skip_tombstones(priority, sequence);
        self.uncount_held_back(sequence);
        self.record.sub_queues.get_mut(priority).advance_cursor(sequence, size);
        self.record.sub_queues.raise_high_water_mark(sequence);
        skipped
    }

    pub(crate) fn set_quota_namespace(&mut self, namespace: Arc<str>) {
        self.record.quota_namespace = Some(namespace);
    }

    pub(crate) fn set_labels(&mut self, labels: bbq_types::Labels) {
        self.record.labels = labels;
    }

    pub(crate) fn set_settings(&mut self, settings: QueueSettings, now: Timestamp) {
        self.adapt_flow_control(&settings, now);
        // Nodes remove expired ids at different times, so a longer retention must bring none back.
        let window_start =
            Timestamp(now.0.saturating_sub(self.settings().deduplication_window.0.saturating_sub(1)));
        self.record.deduplication_from = self.record.deduplication_from.max(window_start);
        self.record.outcomes_from = self.record.outcomes_kept_since(now);
        let old = std::mem::replace(&mut self.record.settings, settings);
        if old.max_in_flight_per_key != self.settings().max_in_flight_per_key {
            self.apply_new_key_limit();
        }
        self.wake_lanes(Timestamp(u64::MAX));
    }

    /// Restores a message's delivery state from the store. Must be called in sequence order.
    pub(crate) fn restore(&mut self, sequence: Sequence, state: DeliveryState) {
        match (&state.status, state.key) {
            (DeliveryStatus::Blocked, Some(key)) => self.block(sequence, state.size, key),
            (DeliveryStatus::Deleted, _) => {
                self.insert_tombstone(state.sub_queue.priority(), sequence, state.size);
            }
            _ => self.set_delivery_state(sequence, state),
        }
    }

    /// The number of tracked messages and tombstones. Blocked messages are counted separately.
    #[must_use]
    pub fn tracked_count(&self) -> usize {
        self.tracked.len() + self.tombstones.len()
    }

    /// Sets the delivery state of a message.
    pub(crate) fn set_delivery_state(&mut self, sequence: Sequence, state: DeliveryState) {
        let new = self.indexed(sequence, &state);
        let old = self.tracked.insert(sequence, state);
        self.reindex(sequence, old.map(|old| self.indexed(sequence, &old)), Some(new));
    }

    /// Removes a tracked message.
    pub(crate) fn remove(&mut self, sequence: Sequence) -> Option<DeliveryState> {
        let state = self.tracked.remove(&sequence)?;
        self.reindex(sequence, Some(self.indexed(sequence, &state)), None);
        if self.tracked.is_empty() {
            // An emptied B-tree keeps its root, which adds up over many idle queues.
            self.tracked = BoxedMap::default();
            self.by_age = BTreeSet::new();
            self.delayed = BTreeSet::new();
            self.leased = BTreeSet::new();
        }
        Some(state)
    }

    fn indexed(&self, sequence: Sequence, state: &DeliveryState) -> Indexed {
        let due = match state.status {
            DeliveryStatus::Delayed { .. } | DeliveryStatus::Successor if self.is_ordered() => {
                Some(Timestamp(0))
            }
            DeliveryStatus::Successor => Some(Timestamp(u64::MAX)),
            DeliveryStatus::Delayed { until } => Some(until),
            _ => None,
        };
        Indexed {
            set: TrackedSet::of(state),
            key: state.key,
            size: state.size,
            footprint: self.footprint_of(state),
            fingerprint: message_fingerprint(sequence, state),
            lane: self.lane_entry(sequence, state),
            age: age::key_of(sequence, state),
            due,
            is_retrying: matches!(state.status, DeliveryStatus::Delayed { .. }) && state.is_retry(),
            is_successor: state.status == DeliveryStatus::Successor,
        }
    }

    /// Updates the indexes after the state of a message has changed. `None` stands for an untracked message.
    fn reindex(&mut self, sequence: Sequence, old: Option<Indexed>, new: Option<Indexed>) {
        let is_ordered = self.is_ordered();
        if let Some(old) = &old {
            self.tracked_bytes -= u64::from(old.size);
            self.fingerprint_sum = self.fingerprint_sum.wrapping_sub(old.fingerprint);
            self.tracked_footprint = self.tracked_footprint.minus(old.footprint);
            self.retrying_count -= u64::from(old.is_retrying);
            self.successor_count -= u64::from(old.is_successor);
            if let Some(key) = old.age {
                self.by_age.remove(&key);
            }
            if let Some(due) = old.due {
                self.delayed.remove(&(due, sequence));
            }
            if is_ordered && old.set == TrackedSet::Leased {
                self.leased.remove(&sequence);
            }
        }
        if let Some(new) = &new {
            self.tracked_bytes += u64::from(new.size);
            self.fingerprint_sum = self.fingerprint_sum.wrapping_add(new.fingerprint);
            self.tracked_footprint = self.tracked_footprint.plus(new.footprint);
            self.retrying_count += u64::from(new.is_retrying);
            self.successor_count += u64::from(new.is_successor);
            self.by_age.extend(new.age);
            self.delayed.extend(new.due.map(|due| (due, sequence)));
            if is_ordered && new.set == TrackedSet::Leased {
                self.leased.insert(sequence);
            }
        }
        let key = old.as_ref().or(new.as_ref()).and_then(|it| it.key);
        // A ready message with an ordering key is in its lane only as the key's head; see `update_head`.
        let new_entry = new.as_ref().filter(|new| key.is_none() || new.set != TrackedSet::Requeued);
        self.replace_lane_entry(old.as_ref().and_then(|old| old.lane), new_entry.and_then(|new| new.lane));
        if let Some(key) = key {
            self.update_key_group(key, sequence, old.map(|old| old.set), new.map(|new| new.set));
        }
    }
}

impl Queue {
    #[must_use]
    pub fn depth(&self) -> Depth {
        let [tracked, requeued, delayed, dead] =
            [self.tracked.len(), self.resident_ready_count(), self.delayed.len(), self.resident_dead_count()]
                .map(|n| n as u64);
        let mut leased = tracked - requeued - delayed - dead;
        let blocked_heads = self.keys.blocked_head_count();
        let mut blocked = self.keys.blocked_count() - blocked_heads + self.successor_count;
        if self.is_by_key() {
            // `leased` still includes the ready messages that wait for their key. Count them as blocked.
            blocked += leased - self.leased.len() as u64;
            leased = self.leased.len() as u64;
        }
        let paged = self.paged();
        Depth {
            ready: self.record.sub_queues.messages() - self.tombstones.len() as u64 - self.held_back_count
                + requeued
                + blocked_heads
                + paged.ready,
            scheduled: delayed - self.retrying_count - self.successor_count
                + self.held_back_count
                + paged.scheduled,
            retrying: self.retrying_count + paged.retrying,
            leased,
            blocked,
            dead: dead + paged.dead,
            bytes: self.record.sub_queues.bytes() - self.tombstones.bytes
                + self.tracked_bytes
                + self.keys.blocked_bytes()
                + paged.bytes,
        }
    }
}

impl Queue {
    /// Rebuilds the indexes and compares them with the maintained ones. Panics if an invariant is broken.
    pub(crate) fn verify(&self) {
        let next = self.record.next_sequence;
        for (priority, sub_queue) in self.record.sub_queues.descending() {
            let SubQueueRecord { cursor, messages, bytes } = sub_queue;
            assert!(cursor.0 >= 1 && cursor <= next, "cursor {cursor} is not in 1..={next}");
            assert!(messages <= next.0 - cursor.0, "{messages} messages from {cursor} to {next}");
            assert!(messages > 0 || bytes == 0, "the empty sub-queue of {priority:?} has a size");
        }
        let indexed =
            || self.tracked.iter().map(|(&sequence, state)| (sequence, self.indexed(sequence, state)));
        let delayed = indexed().filter_map(|(sequence, it)| Some((it.due?, sequence)));
        assert_eq!(self.delayed, delayed.collect(), "the index of delayed messages is out of date");
        let retrying = indexed().filter(|(_, it)| it.is_retrying).count();
        assert_eq!(self.retrying_count, retrying as u64, "wrong number of retrying messages");
        let successors = indexed().filter(|(_, it)| it.is_successor).count();
        assert_eq!(self.successor_count, successors as u64, "wrong number of successors");
        let leased = indexed().filter(|(_, it)| self.is_ordered() && it.set == TrackedSet::Leased);
        let leased = leased.map(|(sequence, _)| sequence);
        assert_eq!(self.leased, leased.collect(), "the index of leased messages is out of date");
        let by_age = indexed().filter_map(|(_, it)| it.age);
        assert_eq!(self.by_age, by_age.collect(), "the index by age is out of date");
        let bytes = self.tracked.values().map(|state| u64::from(state.size)).sum::<u64>();
        assert_eq!(self.tracked_bytes, bytes, "wrong size total of tracked messages");
        let messages = self.tracked.iter().map(|(&sequence, state)| message_fingerprint(sequence, state));
        let fingerprint_sum = messages.chain(self.pages().map(page_fingerprint)).fold(0, u64::wrapping_add);
        assert_eq!(self.fingerprint_sum, fingerprint_sum, "wrong sum of fingerprints");
        for (&sequence, state) in self.tracked.iter() {
            assert!(
                sequence.0 >= 1 && !self.is_untracked(state.sub_queue, sequence),
                "{sequence} is tracked and untracked"
            );
            assert!(
                state.attempt.0 >= 1 || state.lease().is_none(),
                "{sequence} is leased but has no attempt"
            );
            assert!(state.uncounted <= state.attempt.0, "{sequence} has too many uncounted attempts");
        }
        self.verify_delay();
        self.verify_pages();
        self.verify_tombstones();
        self.verify_order();
        self.verify_keys();
        self.verify_lanes();
    }
}

impl Hash for Queue {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.record.hash(state);
        self.tracked.hash(state);
        self.keys.hash(state);
        self.tombstones.hash(state);
        self.pages.hash(state);
        self.holds.hash(state);
    }
}

impl Queue {
    /// Up to five tracked or paged messages that are ready or wait for a retry. One of them has waited
    /// longest, and so has one of the ready ones among the ready messages.
    pub fn oldest_waiting(&self) -> impl Iterator<Item = OldestWaiting> {
        let indexes = std::iter::once(&self.by_age).chain(self.pages.as_ref().map(|pages| &pages.by_age));
        let first_of_each_group = indexes.flat_map(|index| {
            std::iter::successors(index.first(), |&&(group, ..)| {
                index.range((group, Position::MAX, SubQueue::default())..).next()
            })
        });
        let mut oldest: Vec<_> = first_of_each_group.copied().collect();
        oldest.sort_unstable();
        oldest.dedup_by_key(|&mut (group, ..)| group);
        oldest.into_iter().map(|(group, Position { ready_at, sequence, .. }, sub_queue)| OldestWaiting {
            sequence,
            sub_queue,
            is_ready: !matches!(group, AgeGroup::BySequence { is_ready: false, .. }),
            since: (group == AgeGroup::Timed).then_some(ready_at),
        })
    }
}
