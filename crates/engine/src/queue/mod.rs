//! The in-memory state of one queue.
//!
//! A *sub-queue* holds the messages of one priority. Most of them are *untracked*: the sub-queue stores only
//! their number, their total size and a *cursor*, the sequence at which they start. A message gets an entry
//! of its own when it is leased, delayed, blocked behind its ordering key, or deleted while untracked.
//!
//! Invariants:
//! - A message is only one of tracked, untracked and paged. See `pages` for the last.
//! - The `requeued`, `delayed`, `dead`, `leased` and `waiting` indexes are derived from `tracked`.

mod deduplication;
mod delay;
mod fairness;
mod flow_control;
mod ordering;
mod pages;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{Hash, Hasher};
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use bbq_types::{
    Change, Content, DelayedRun, DeliveryMode, DeliveryState, DeliveryStatus, Lane, Position, Priority,
    QueueRecord, QueueSettings, ReadyClass, Sequence, SubQueue, SubQueueRecord, Timestamp,
};
use deduplication::DeduplicationIds;
pub(super) use delay::QUEUE_DELAY_TIMER;
pub use fairness::Backlog;
use fairness::{Fairness, KeyEntry};
pub use flow_control::{Throttle, ThrottleCause};
pub use ordering::Eligibility;
use ordering::OrderingKeys;
pub use pages::PagedTotals;
use pages::Pages;

use super::boxed_map::BoxedMap;
use super::memory::Footprint;
use super::outcome::Effects;
use super::outcome::SettledMessage;

/// The sort key of the indexes: `(priority, rank, sequence)`. For a ready message, see [`ready_rank`]. For a
/// delayed message of an unordered queue, the rank is the due time. Otherwise it is 0.
type DeliveryOrder = (Reverse<Priority>, u64, Sequence);

/// Sorts ready messages by class, and within a class by the time in their [`Position`].
fn ready_rank(class: ReadyClass, ready_at: Timestamp) -> u64 {
    const TIME_BITS: u32 = 61;
    (class as u64) << TIME_BITS | ready_at.0.min((1 << TIME_BITS) - 1)
}

/// One queue's state.
#[derive(Debug)]
pub struct Queue {
    record: QueueRecord,
    tracked: BoxedMap<Sequence, DeliveryState>,
    /// The tracked messages that are ready. In a `BY_KEY` queue, only the first message of each key.
    pub(super) requeued: BTreeSet<DeliveryOrder>,
    delayed: BTreeSet<DeliveryOrder>,
    dead: BTreeSet<DeliveryOrder>,
    /// The leased messages. This index is only maintained in ordered queues.
    leased: BTreeSet<DeliveryOrder>,
    /// The tracked messages that count towards the queue's age. See [`Self::oldest_waiting`].
    waiting: BTreeSet<(WaitingClass, Sequence)>,
    tracked_bytes: u64,
    /// The memory of the messages in `tracked`.
    pub(super) tracked_footprint: Footprint,
    /// This queue's part of the engine's total footprint.
    pub(super) counted_footprint: Footprint,
    /// The number of messages in the record's `delayed_runs`.
    held_back_count: u64,
    /// The time under which the queue's `delay` is listed in the engine's timers.
    delay_timer: Option<Timestamp>,
    pub(super) deduplication: DeduplicationIds,
    keys: OrderingKeys,
    tombstones: Tombstones,
    /// `None` while the queue has no pages.
    pages: Option<Box<Pages>>,
    /// `None` while no message with a fairness key is leased or in a backlog.
    fairness: Option<Box<Fairness>>,
    /// Whether the latest `Lease` command leased a retry. It only guides the dispatcher, so it is not stored.
    retry_had_last_turn: bool,
    /// The same for the backlogs of fairness keys.
    backlog_had_last_turn: bool,
}

/// The classes of ready messages that one `Lease` command has served.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Turn {
    pub(super) leased_retry: bool,
    pub(super) leased_from_backlog: bool,
    /// Whether any message was leased that was in no backlog.
    pub(super) leased_other: bool,
    pub(super) added_to_backlog: bool,
}

/// Selects one of the indexes over a queue's tracked messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TrackedSet {
    Requeued,
    Delayed,
    Dead,
    Leased,
}

impl TrackedSet {
    fn of(state: &DeliveryState) -> Self {
        match state.status {
            DeliveryStatus::Ready => Self::Requeued,
            DeliveryStatus::Delayed { .. } => Self::Delayed,
            DeliveryStatus::Leased(_) => Self::Leased,
            DeliveryStatus::Dead { .. } => Self::Dead,
            DeliveryStatus::Blocked | DeliveryStatus::Deleted => {
                unreachable!("blocked and deleted messages are not in `tracked`")
            }
        }
    }
}

/// Groups the waiting messages so that, within a group, the lowest sequence has waited longest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct WaitingClass {
    is_ready: bool,
    /// Whether the messages were published with a delay, from whose end their age counts.
    is_scheduled: bool,
}

impl WaitingClass {
    /// `None` for a message that is leased or dead, or that has never been ready.
    fn of(state: &DeliveryState) -> Option<Self> {
        let awaits_retry = matches!(state.status, DeliveryStatus::Delayed { .. }) && state.attempt.0 > 0;
        let is_ready = state.is_ready();
        let is_scheduled = state.sub_queue.is_delayed();
        (is_ready || awaits_retry).then_some(Self { is_ready, is_scheduled })
    }
}

/// A message that may have waited longest in its queue. It can be resident or paged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OldestWaiting {
    pub sequence: Sequence,
    pub sub_queue: SubQueue,
    /// Whether it is ready, rather than waiting for a retry.
    pub is_ready: bool,
}

impl Queue {
    pub(super) fn new(record: QueueRecord) -> Self {
        Self {
            held_back_count: record.delayed_runs.iter().map(|run| run.messages).fold(0, u64::saturating_add),
            delay_timer: None,
            waiting: BTreeSet::new(),
            record,
            tracked: BoxedMap::default(),
            requeued: BTreeSet::new(),
            delayed: BTreeSet::new(),
            dead: BTreeSet::new(),
            leased: BTreeSet::new(),
            tracked_bytes: 0,
            tracked_footprint: Footprint::default(),
            counted_footprint: Footprint::default(),
            deduplication: DeduplicationIds::default(),
            keys: OrderingKeys::default(),
            tombstones: Tombstones::default(),
            pages: None,
            fairness: None,
            retry_had_last_turn: false,
            backlog_had_last_turn: false,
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

    fn delivery_order(&self, sequence: Sequence, state: &DeliveryState) -> DeliveryOrder {
        if let DeliveryStatus::Delayed { until } = state.status
            && !self.is_ordered()
        {
            return (Reverse(state.sub_queue.priority()), until.0, sequence);
        }
        let has_rank = state.history.is_some() || state.backlog_key.is_some();
        let rank = if has_rank && state.is_ready() && !self.is_fifo() {
            ready_rank(ReadyClass::of(state), Position::of(sequence, state).ready_at)
        } else {
            0
        };
        (Reverse(state.sub_queue.priority()), rank, sequence)
    }

    /// The tracked messages that are ready, by priority and then by [`ReadyClass`].
    pub fn requeued(&self) -> impl DoubleEndedIterator<Item = (Priority, Sequence)> {
        self.requeued.iter().map(|&(Reverse(priority), _, sequence)| (priority, sequence))
    }

    /// Like [`Self::requeued`], for one priority.
    pub fn requeued_of(&self, priority: Priority) -> impl Iterator<Item = Sequence> {
        self.requeued_in(priority, 0..=u64::MAX)
    }

    fn requeued_in(&self, priority: Priority, ranks: RangeInclusive<u64>) -> impl Iterator<Item = Sequence> {
        let priority = Reverse(priority);
        let (first, last) = ranks.into_inner();
        let range = (priority, first, Sequence(0))..=(priority, last, Sequence(u64::MAX));
        self.requeued.range(range).map(|&(.., sequence)| sequence)
    }

    /// The order in which to deliver the classes of one priority. Messages that have failed take turns with
    /// the others, so that neither can starve the other. [`ReadyClass::Requeued`] can be refilled without
    /// end, by delayed and blocked messages, so it gets no precedence.
    #[must_use]
    pub fn class_order(&self) -> [ReadyClass; 4] {
        use ReadyClass::{New, Requeued, Retry, Suspect};
        if self.retry_had_last_turn {
            [Requeued, New, Suspect, Retry]
        } else {
            [Suspect, Retry, Requeued, New]
        }
    }

    /// [`Self::class_order`] with the backlogs of fairness keys, which take turns with all the rest.
    fn classes(&self) -> impl Iterator<Item = ReadyClass> {
        let keyed = (self.backlog_count() > 0).then_some(ReadyClass::Keyed);
        let (first, last) = if self.backlog_had_last_turn { (None, keyed) } else { (keyed, None) };
        first.into_iter().chain(self.class_order()).chain(last)
    }

    /// The lanes of the priorities that have ready messages, in the order in which to deliver them.
    pub fn lanes(&self) -> impl Iterator<Item = Lane> {
        self.ready_priorities()
            .flat_map(move |priority| self.classes().map(move |class| Lane { priority, class }))
    }

    pub(super) fn reset_turns(&mut self) {
        (self.retry_had_last_turn, self.backlog_had_last_turn) = (false, false);
    }

    /// Records whose turn it was. A command that concerns only backlogs is no turn among the other classes.
    pub(super) fn end_turn(&mut self, turn: Turn) {
        if turn.leased_other || !(turn.leased_from_backlog || turn.added_to_backlog) {
            self.retry_had_last_turn = turn.leased_retry;
        }
        if turn.leased_other || turn.leased_from_backlog {
            self.backlog_had_last_turn = turn.leased_from_backlog;
        }
    }

    /// The deliverable tracked and blocked messages of one priority and class, in delivery order. In a
    /// `BY_KEY` queue, these are the heads of the keys and the messages without a key. Empty for
    /// [`ReadyClass::New`].
    pub fn ready_of(&self, priority: Priority, class: ReadyClass) -> impl Iterator<Item = Sequence> {
        let ranks = ready_rank(class, Timestamp(0))..=ready_rank(class, Timestamp(u64::MAX));
        let mut tracked = self.requeued_in(priority, ranks).peekable();
        let has_blocked = class == ReadyClass::Requeued && priority == Priority::default();
        let blocked = self.blocked_heads().take_while(move |_| has_blocked);
        let mut blocked = blocked.map(|(sequence, _)| sequence).peekable();
        std::iter::from_fn(move || match (tracked.peek(), blocked.peek()) {
            (Some(next_tracked), Some(next_blocked)) if next_blocked < next_tracked => blocked.next(),
            (Some(_), _) => tracked.next(),
            (None, _) => blocked.next(),
        })
    }

    /// [`Self::ready_of`] for all classes.
    pub fn tracked_ready_of(&self, priority: Priority) -> impl Iterator<Item = Sequence> {
        self.classes().flat_map(move |class| self.ready_of(priority, class))
    }

    /// See [`DeliveryState::is_suspect`].
    #[must_use]
    pub fn is_suspect(&self, sequence: Sequence) -> bool {
        self.tracked.get(&sequence).is_some_and(DeliveryState::is_suspect)
    }

    pub(super) fn log_dead_letter(&mut self, sequence: Sequence) {
        self.record.dead_letter_log.insert(sequence);
    }

    /// The resident delayed messages. In an ordered queue, they are in sequence order.
    pub fn delayed(&self) -> impl Iterator<Item = Sequence> {
        self.delayed.iter().map(|&(.., sequence)| sequence)
    }

    /// Up to four tracked or paged messages that are ready or wait for a retry. One of them has waited
    /// longest, and so has one of the ready ones among the ready messages.
    pub fn oldest_waiting(&self) -> impl Iterator<Item = OldestWaiting> {
        let first_after = |&&(class, _): &&(WaitingClass, Sequence)| {
            self.waiting.range((class, Sequence(u64::MAX))..).next()
        };
        let resident = std::iter::successors(self.waiting.first(), first_after)
            .filter_map(|&(class, sequence)| Some((class, sequence, self.tracked.get(&sequence)?.sub_queue)));
        let paged = self.pages.iter().flat_map(|pages| pages.oldest_waiting()).copied();
        let mut oldest: Vec<_> = resident.chain(paged).collect();
        oldest.sort_unstable();
        oldest.dedup_by_key(|&mut (class, ..)| class);
        oldest.into_iter().map(|(class, sequence, sub_queue)| OldestWaiting {
            sequence,
            sub_queue,
            is_ready: class.is_ready,
        })
    }

    /// The messages waiting to be dead-lettered, by priority and then sequence.
    pub fn dead(&self) -> impl Iterator<Item = Sequence> {
        self.dead.iter().map(|&(.., sequence)| sequence)
    }

    /// The leased messages starting at `first`. Always empty in an unordered queue.
    pub(super) fn leased_from(&self, first: Sequence) -> impl Iterator<Item = Sequence> {
        self.leased.range((Reverse(Priority::default()), 0, first)..).map(|&(.., sequence)| sequence)
    }

    /// The priorities that have ready messages, highest first.
    pub fn ready_priorities(&self) -> impl DoubleEndedIterator<Item = Priority> {
        let none_requeued = self.requeued.is_empty();
        self.record.sub_queues.descending().filter_map(move |(priority, sub_queue)| {
            let has_requeued = !none_requeued && self.requeued_of(priority).next().is_some();
            let has_blocked_head = priority == Priority::default() && self.keys.blocked_head_count() > 0;
            (sub_queue.messages > 0 || has_requeued || has_blocked_head || self.has_paged_ready(priority))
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

    /// Whether a message that was published to `sub_queue` is still untracked.
    #[must_use]
    pub fn is_untracked(&self, sub_queue: SubQueue, sequence: Sequence) -> bool {
        let SubQueueRecord { cursor, messages, .. } = self.sub_queue(sub_queue.priority());
        let in_range = messages > 0 && sequence >= cursor && sequence < self.record.next_sequence;
        !sub_queue.is_delayed() && in_range && !self.is_deleted(sub_queue.priority(), sequence)
    }

    /// Whether a message that was published to `sub_queue` is untracked or requeued.
    #[must_use]
    pub fn is_ready(&self, sub_queue: SubQueue, sequence: Sequence) -> bool {
        let is_requeued = |state| self.requeued.contains(&self.delivery_order(sequence, state));
        self.is_untracked(sub_queue, sequence) || self.tracked.get(&sequence).is_some_and(is_requeued)
    }

    /// Whether messages are removed on delivery.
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
    pub(super) fn publish(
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
    pub(super) fn record_message_ttl(&mut self, sequence: Sequence) {
        self.record.message_ttl_end = self.record.message_ttl_end.max(sequence.next());
    }

    /// Scans up to `limit` tracked or blocked messages in `range`. Returns the unleased ones in sequence
    /// order, and where to continue.
    pub(super) fn scan_unleased(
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
                unleased.extend(state.lease().is_none().then_some(sequence));
            } else {
                return (unleased, None);
            }
        }
        let next = tracked.peek().map(|&(&sequence, _)| sequence).into_iter().chain(blocked.peek().copied());
        (unleased, next.min())
    }

    /// Removes all untracked messages.
    pub(super) fn purge_untracked(&mut self, effects: &mut Effects) {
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
    pub(super) fn advance_cursor(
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

    pub(super) fn set_quota_namespace(&mut self, namespace: Arc<str>) {
        self.record.quota_namespace = Some(namespace);
    }

    pub(super) fn set_labels(&mut self, labels: bbq_types::Labels) {
        self.record.labels = labels;
    }

    pub(super) fn set_settings(&mut self, settings: QueueSettings, now: Timestamp) {
        self.adapt_flow_control(&settings, now);
        let old = std::mem::replace(&mut self.record.settings, settings);
        if old.max_in_flight_per_key != self.settings().max_in_flight_per_key {
            self.apply_new_key_limit();
        }
    }

    /// Restores a message's delivery state from the store. Must be called in sequence order.
    pub(super) fn restore(&mut self, sequence: Sequence, state: DeliveryState) {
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
    pub(super) fn set_delivery_state(&mut self, sequence: Sequence, state: DeliveryState) {
        let set = TrackedSet::of(&state);
        let position = self.delivery_order(sequence, &state);
        let key = state.key;
        let class = WaitingClass::of(&state);
        self.tracked_bytes += u64::from(state.size);
        self.tracked_footprint = self.tracked_footprint.plus(self.footprint_of(&state));
        let key_entry = KeyEntry::of(&state);
        let old = self.tracked.insert(sequence, state);
        self.replace_key_entry(sequence, old.as_ref().and_then(KeyEntry::of), key_entry);
        if let Some(old) = &old {
            self.tracked_bytes -= u64::from(old.size);
            self.tracked_footprint = self.tracked_footprint.minus(self.footprint_of(old));
            if let Some(class) = WaitingClass::of(old) {
                self.waiting.remove(&(class, sequence));
            }
        }
        self.waiting.extend(class.map(|class| (class, sequence)));
        let previous = old.as_ref().map(|old| (TrackedSet::of(old), self.delivery_order(sequence, old)));
        if previous == Some((set, position)) {
            return;
        }
        if let Some((previous, position)) = previous
            && let Some(index) = self.index_mut(previous)
        {
            index.remove(&position);
        }
        // A ready message with a key enters `requeued` only as its key's head; see `update_head`.
        let index = self.index_mut(set).filter(|_| key.is_none() || set != TrackedSet::Requeued);
        if let Some(index) = index {
            index.insert(position);
        }
        if let Some(key) = key {
            self.update_key_group(key, sequence, previous.map(|(set, _)| set), Some(set));
        }
    }

    /// Removes a tracked message.
    pub(super) fn remove(&mut self, sequence: Sequence) -> Option<DeliveryState> {
        let state = self.tracked.remove(&sequence)?;
        self.replace_key_entry(sequence, KeyEntry::of(&state), None);
        let set = TrackedSet::of(&state);
        let position = self.delivery_order(sequence, &state);
        if let Some(index) = self.index_mut(set) {
            index.remove(&position);
        }
        if let Some(class) = WaitingClass::of(&state) {
            self.waiting.remove(&(class, sequence));
        }
        self.tracked_bytes -= u64::from(state.size);
        self.tracked_footprint = self.tracked_footprint.minus(self.footprint_of(&state));
        if let Some(key) = state.key {
            self.update_key_group(key, sequence, Some(set), None);
        }
        if self.tracked.is_empty() {
            // An emptied B-tree keeps its root, which adds up over many idle queues.
            self.tracked = BoxedMap::default();
            self.waiting = BTreeSet::new();
            for index in [&mut self.requeued, &mut self.delayed, &mut self.dead, &mut self.leased] {
                *index = BTreeSet::new();
            }
        }
        Some(state)
    }

    /// The index that `set` selects, if this queue maintains it.
    fn index_mut(&mut self, set: TrackedSet) -> Option<&mut BTreeSet<DeliveryOrder>> {
        match set {
            TrackedSet::Requeued => Some(&mut self.requeued),
            TrackedSet::Delayed => Some(&mut self.delayed),
            TrackedSet::Dead => Some(&mut self.dead),
            TrackedSet::Leased => self.is_ordered().then_some(&mut self.leased),
        }
    }
}

impl Hash for Queue {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.record.hash(state);
        self.tracked.hash(state);
        self.deduplication.hash(state);
        self.keys.hash(state);
        self.tombstones.hash(state);
        self.pages.hash(state);
    }
}

/// The number of messages in each state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Depth {
    /// Available for delivery.
    pub ready: u64,
    /// Waiting for their own delay, the queue's `delay` or a snooze.
    pub scheduled: u64,
    /// Waiting for the backoff after a failure.
    pub retrying: u64,
    pub leased: u64,
    /// Waiting behind earlier messages with the same ordering key.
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
    #[must_use]
    pub fn depth(&self) -> Depth {
        let [tracked, requeued, delayed, dead] =
            [self.tracked.len(), self.requeued.len(), self.delayed.len(), self.dead.len()].map(|n| n as u64);
        let mut leased = tracked - requeued - delayed - dead;
        let blocked_heads = self.keys.blocked_head_count();
        let mut blocked = self.keys.blocked_count() - self.keys.blocked_head_count();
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
            scheduled: delayed + self.held_back_count + paged.delayed,
            retrying: 0,
            leased,
            blocked,
            dead,
            bytes: self.record.sub_queues.bytes() - self.tombstones.bytes
                + self.tracked_bytes
                + self.keys.blocked_bytes()
                + paged.bytes,
        }
    }
}

/// The messages that were deleted while untracked. Each takes about 30 bytes.
///
/// A sub-queue is only a cursor and counters, so a message cannot be removed from its middle. The deleted
/// message stays in the sub-queue's counters until the cursor passes it. Its *tombstone* keeps it from being
/// delivered or counted in the depth.
#[derive(Debug, Default, Hash)]
pub(super) struct Tombstones {
    sizes: BTreeMap<(Priority, Sequence), u32>,
    pub(super) bytes: u64,
}

impl Tombstones {
    pub(super) fn len(&self) -> usize {
        self.sizes.len()
    }

    pub(super) fn contains(&self, priority: Priority, sequence: Sequence) -> bool {
        !self.sizes.is_empty() && self.sizes.contains_key(&(priority, sequence))
    }

    /// The number of tombstones of `priority` before `sequence`.
    pub(super) fn count_before(&self, priority: Priority, sequence: Sequence) -> u64 {
        if self.sizes.is_empty() {
            return 0;
        }
        self.sizes.range((priority, Sequence(0))..(priority, sequence)).count() as u64
    }

    fn iter_from(&self, priority: Priority, first: Sequence) -> impl Iterator<Item = (Sequence, u32)> {
        let range = (priority, first)..=(priority, Sequence(u64::MAX));
        self.sizes.range(range).map(|(&(_, sequence), &size)| (sequence, size))
    }
}

impl Queue {
    /// Whether the message has a tombstone.
    #[must_use]
    pub fn is_deleted(&self, priority: Priority, sequence: Sequence) -> bool {
        self.tombstones.contains(priority, sequence)
    }

    /// The tombstones of `priority`, starting at `first`.
    pub fn deleted_from(&self, priority: Priority, first: Sequence) -> impl Iterator<Item = Sequence> {
        self.tombstones.iter_from(priority, first).map(|(sequence, _)| sequence)
    }

    /// The last tombstone of `priority`.
    #[must_use]
    pub fn last_deleted(&self, priority: Priority) -> Option<Sequence> {
        let range = (priority, Sequence(0))..=(priority, Sequence(u64::MAX));
        self.tombstones.sizes.range(range).next_back().map(|(&(_, sequence), _)| sequence)
    }

    /// The number of tombstones.
    #[must_use]
    pub fn deleted_count(&self) -> usize {
        self.tombstones.len()
    }

    /// The total size of the messages with a tombstone.
    #[must_use]
    pub fn deleted_bytes(&self) -> u64 {
        self.tombstones.bytes
    }

    /// Deletes an untracked message and returns its tombstone for the store.
    pub(crate) fn delete(&mut self, priority: Priority, sequence: Sequence, size: u32) -> DeliveryState {
        self.insert_tombstone(priority, sequence, size);
        self.uncount_held_back(sequence);
        self.record.sub_queues.raise_high_water_mark(sequence);
        DeliveryState::unleased(size, SubQueue::of(priority), DeliveryStatus::Deleted)
    }

    /// Adds a tombstone, unless a purge has already moved the cursor past it.
    pub(super) fn insert_tombstone(&mut self, priority: Priority, sequence: Sequence, size: u32) {
        if sequence >= self.sub_queue(priority).cursor {
            self.tombstones.sizes.insert((priority, sequence), size);
            self.tombstones.bytes += u64::from(size);
        }
    }

    /// Advances the cursor past the tombstones of `priority` up to and including `last`.
    pub(crate) fn skip_tombstones(&mut self, priority: Priority, last: Sequence) -> Vec<SettledMessage> {
        if self.tombstones.sizes.is_empty() {
            return Vec::new();
        }
        let skipped =
            self.tombstones.iter_from(priority, Sequence(0)).take_while(|&(sequence, _)| sequence <= last);
        let skipped: Vec<_> = skipped.collect();
        let mut settled = Vec::with_capacity(skipped.len());
        for (sequence, size) in skipped {
            self.tombstones.sizes.remove(&(priority, sequence));
            self.tombstones.bytes -= u64::from(size);
            self.record.sub_queues.get_mut(priority).advance_cursor(sequence, size);
            let queue = self.record.id;
            let sub_queue = SubQueue::of(priority);
            settled.push(SettledMessage { queue, sub_queue, sequence });
        }
        settled
    }

    /// The first message at or after `from` without a tombstone. Only valid in a FIFO queue.
    pub(super) fn first_not_deleted(&self, from: Sequence) -> Sequence {
        let deleted = self.deleted_from(Priority::default(), from);
        let consecutive_tombstones =
            deleted.zip(from.0..).take_while(|(sequence, expected)| sequence.0 == *expected);
        from.plus(consecutive_tombstones.count() as u64)
    }

    /// Discards all tombstones. The store does the same when it sees [`Change::Purged`].
    pub(super) fn clear_tombstones(&mut self) {
        self.tombstones = Tombstones::default();
    }

    pub(super) fn verify_tombstones(&self) {
        let Tombstones { sizes, bytes } = &self.tombstones;
        assert_eq!(
            *bytes,
            sizes.values().map(|&size| u64::from(size)).sum::<u64>(),
            "wrong tombstone size total"
        );
        for &(priority, sequence) in sizes.keys() {
            let sub_queue = self.sub_queue(priority);
            assert!(
                (sub_queue.cursor..self.record.next_sequence).contains(&sequence),
                "tombstone {sequence} is outside its sub-queue"
            );
            assert!(self.delivery_state(sequence).is_none(), "{sequence} is deleted and tracked");
        }
        for priority in Priority::descending() {
            let count = self.deleted_from(priority, Sequence(0)).count() as u64;
            assert!(count <= self.sub_queue(priority).messages, "more tombstones than untracked messages");
        }
    }

    /// Rebuilds the indexes and compares them with the maintained ones. Panics if an invariant is broken.
    pub(crate) fn verify(&self) {
        let next = self.record.next_sequence;
        for (priority, sub_queue) in self.record.sub_queues.descending() {
            let SubQueueRecord { cursor, messages, bytes } = sub_queue;
            assert!(cursor.0 >= 1 && cursor <= next, "cursor {cursor} is not in 1..={next}");
            assert!(messages <= next.0 - cursor.0, "{messages} messages from {cursor} to {next}");
            assert!(messages > 0 || bytes == 0, "the empty sub-queue of {priority:?} has a size");
        }
        let indexes = [
            (&self.requeued, TrackedSet::Requeued),
            (&self.delayed, TrackedSet::Delayed),
            (&self.dead, TrackedSet::Dead),
            (&self.leased, TrackedSet::Leased),
        ];
        for (index, set) in indexes {
            let tracked = self.tracked.iter().filter(|(_, state)| TrackedSet::of(state) == set);
            let expected: BTreeSet<_> = tracked
                .filter(|_| set != TrackedSet::Leased || self.is_ordered())
                .filter(|&(&sequence, state)| {
                    set != TrackedSet::Requeued || self.is_head(sequence, state.key)
                })
                .map(|(&sequence, state)| self.delivery_order(sequence, state))
                .collect();
            assert!(*index == expected, "the {set:?} index is out of date");
        }
        self.deduplication.verify(self.record.deduplication_start, next);
        let bytes = self.tracked.values().map(|state| u64::from(state.size)).sum::<u64>();
        assert_eq!(self.tracked_bytes, bytes, "wrong size total of tracked messages");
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
            let may_remain = !self.at_most_once() || state.attempt.0 == 0;
            assert!(may_remain, "{sequence} was leased but not removed from an at-most-once queue");
        }
        let waiting =
            self.tracked.iter().filter_map(|(&sequence, state)| Some((WaitingClass::of(state)?, sequence)));
        assert_eq!(self.waiting, waiting.collect(), "the waiting index is out of date");
        self.verify_delay();
        self.verify_pages();
        self.verify_tombstones();
        self.verify_order();
        self.verify_keys();
        self.verify_fairness();
    }
}
