//! One queue: its ready, leased, delayed and dead messages.
//!
//! Untracked messages are a few numbers for each lane, the frontier among them. Only messages that were leased and are not
//! settled, or that wait for their time, have an entry.

mod deleted;
mod depth;
mod keys;
mod order;
mod remembered;
mod verify;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{Hash, Hasher};

use bbq_types::{
    Change, Content, DeliveryMode, DeliveryState, DeliveryStatus, Priority, QueueRecord, QueueSettings,
    Sequence, SubQueue, SubQueueRecord,
};
use deleted::Deleted;
pub use depth::Depth;
use keys::OrderingKeys;
pub use order::Eligibility;
use remembered::Remembered;

use super::outcome::Effects;

/// Where a tracked message stands in the order of delivery. Between its priority and its number stand the attempts that count, if
/// a consumer vanished with it: so the messages that go alone are the last of their priority.
type DeliveryOrder = (Reverse<Priority>, u8, Sequence);

/// One queue's state.
#[derive(Debug)]
pub struct Queue {
    record: QueueRecord,
    tracked: BTreeMap<Sequence, DeliveryState>,
    /// The tracked messages that are ready, the most urgent first; so are the other sets. Of an ordering key only the first.
    pub(super) requeued: BTreeSet<DeliveryOrder>,
    delayed: BTreeSet<DeliveryOrder>,
    dead: BTreeSet<DeliveryOrder>,
    /// Those that are leased, where there is an order; elsewhere nobody asks.
    leased: BTreeSet<DeliveryOrder>,
    tracked_bytes: u64,
    /// How many of the tracked messages were published with a delay.
    scheduled: usize,
    pub(super) deduplication: Remembered,
    keys: OrderingKeys,
    tombstones: Deleted,
}

/// The sets in which a queue keeps its tracked messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TrackedSet {
    Requeued,
    Delayed,
    Dead,
    Leased,
}

impl TrackedSet {
    fn of(delivery_state: &DeliveryState) -> Self {
        match delivery_state.status {
            DeliveryStatus::Ready => Self::Requeued,
            DeliveryStatus::Delayed { .. } => Self::Delayed,
            DeliveryStatus::Leased(_) => Self::Leased,
            DeliveryStatus::Dead { .. } => Self::Dead,
            DeliveryStatus::Blocked | DeliveryStatus::Deleted => {
                unreachable!("the queue knows their numbers only")
            }
        }
    }
}

/// Where a message stands in the set of its place.
fn key(sequence: Sequence, delivery_state: &DeliveryState) -> DeliveryOrder {
    let vanished = if delivery_state.suspect && delivery_state.is_ready() {
        delivery_state.counted_attempts()
    } else {
        0
    };
    (Reverse(delivery_state.sub_queue.priority()), u8::try_from(vanished).unwrap_or(u8::MAX), sequence)
}

impl Queue {
    pub(super) fn new(record: QueueRecord) -> Self {
        Self {
            record,
            tracked: BTreeMap::new(),
            requeued: BTreeSet::new(),
            delayed: BTreeSet::new(),
            dead: BTreeSet::new(),
            leased: BTreeSet::new(),
            tracked_bytes: 0,
            scheduled: 0,
            deduplication: Remembered::default(),
            keys: OrderingKeys::default(),
            tombstones: Deleted::default(),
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

    /// Messages that are neither untracked nor settled, by sequence.
    pub fn tracked(&self) -> impl Iterator<Item = (&Sequence, &DeliveryState)> {
        self.tracked.iter()
    }

    /// The same, from `first` on.
    pub fn tracked_from(&self, first: Sequence) -> impl Iterator<Item = (&Sequence, &DeliveryState)> {
        self.tracked.range(first..)
    }

    #[must_use]
    pub fn delivery_state(&self, sequence: Sequence) -> Option<&DeliveryState> {
        self.tracked.get(&sequence)
    }

    /// Ready messages that were leased before, in the order of delivery. They go before the untracked ones of their priority.
    pub fn requeued(&self) -> impl DoubleEndedIterator<Item = (Priority, Sequence)> {
        self.requeued.iter().map(|&(Reverse(priority), _, sequence)| (priority, sequence))
    }

    /// The same for one priority.
    pub fn requeued_of(&self, priority: Priority) -> impl Iterator<Item = Sequence> {
        let of = Reverse(priority);
        let all = (of, 0, Sequence(0))..=(of, u8::MAX, Sequence(u64::MAX));
        self.requeued.range(all).map(|&(.., sequence)| sequence)
    }

    /// Whether the next attempt at a message has to be made alone. It is the last one, and a consumer vanished with the message before.
    /// If the message is the cause, no other one dies with it.
    #[must_use]
    pub fn needs_isolation(&self, sequence: Sequence) -> bool {
        let most = self.record.settings.max_attempts;
        most > 0
            && self.tracked.get(&sequence).is_some_and(|delivery_state| {
                delivery_state.suspect && delivery_state.counted_attempts() + 1 >= most
            })
    }

    /// Delayed messages, by sequence within a priority.
    pub fn delayed(&self) -> impl Iterator<Item = Sequence> {
        self.delayed.iter().map(|&(.., sequence)| sequence)
    }

    /// Messages that wait to be moved to the dead-letter queue, by sequence within a priority.
    pub fn dead(&self) -> impl Iterator<Item = Sequence> {
        self.dead.iter().map(|&(.., sequence)| sequence)
    }

    /// The leased messages of a FIFO queue, by sequence from `first` on. Other queues have none here.
    pub(super) fn leased_from(&self, first: Sequence) -> impl Iterator<Item = Sequence> {
        self.leased.range((Reverse(Priority::default()), 0, first)..).map(|&(.., sequence)| sequence)
    }

    /// The priorities of what is ready, the most urgent first.
    pub fn ready_priorities(&self) -> impl DoubleEndedIterator<Item = Priority> {
        let none_returned = self.requeued.is_empty();
        self.record.sub_queues.descending().filter_map(move |(priority, sub_queue)| {
            let returned = !none_returned && self.requeued_of(priority).next().is_some();
            let blocked = priority == Priority::default() && self.keys.head_count() > 0;
            (sub_queue.messages > 0 || returned || blocked).then_some(priority)
        })
    }

    /// The lane of messages of a priority. Where there is an order, it is one for all.
    #[must_use]
    pub fn sub_queue_for(&self, priority: Priority) -> SubQueue {
        if self.is_ordered() { SubQueue::default() } else { SubQueue::of(priority) }
    }

    /// Counts the untracked messages of a priority.
    #[must_use]
    pub fn sub_queue(&self, priority: Priority) -> SubQueueRecord {
        self.record.sub_queues.get(priority)
    }

    #[must_use]
    pub fn next_sequence(&self) -> Sequence {
        self.record.next_sequence
    }

    /// Whether a message that is, or was, in that lane is untracked.
    #[must_use]
    pub fn is_untracked(&self, sub_queue: SubQueue, sequence: Sequence) -> bool {
        let SubQueueRecord { cursor, messages, .. } = self.sub_queue(sub_queue.priority());
        let is_within = messages > 0 && sequence >= cursor && sequence < self.record.next_sequence;
        !sub_queue.is_delayed() && is_within && !self.is_deleted(sub_queue.priority(), sequence)
    }

    /// Whether a message that is, or was, in that lane waits for the next consumer.
    #[must_use]
    pub fn is_ready(&self, sub_queue: SubQueue, sequence: Sequence) -> bool {
        let is_returned = |delivery_state| self.requeued.contains(&key(sequence, delivery_state));
        self.is_untracked(sub_queue, sequence) || self.tracked.get(&sequence).is_some_and(is_returned)
    }

    /// Whether a message is gone when it is leased.
    #[must_use]
    pub fn at_most_once(&self) -> bool {
        match self.record.settings.delivery {
            DeliveryMode::AtLeastOnce => false,
            DeliveryMode::AtMostOnce => true,
        }
    }

    /// Numbers messages. Those in another lane than that of priority 0 are named by their place; those that wait get a `DeliveryState`
    /// from the caller.
    pub(super) fn publish(&mut self, messages: &[Content], sub_queues: &[(u32, SubQueue)]) -> Sequence {
        let first = self.record.next_sequence;
        self.record.next_sequence = first.plus(messages.len() as u64);
        let size = |content: &Content| u64::from(content.size());
        if sub_queues.is_empty() {
            let bytes = messages.iter().map(size).sum::<u64>();
            if !messages.is_empty() {
                self.record.sub_queues.get_mut(Priority::default()).add(first, messages.len() as u64, bytes);
            }
            return first;
        }
        let mut others = sub_queues.iter().copied().peekable();
        for (place, content) in (0_u32..).zip(messages) {
            let sub_queue = others
                .next_if(|&(at, _)| at == place)
                .map_or(SubQueue::default(), |(_, sub_queue)| sub_queue);
            let sequence = first.plus(u64::from(place));
            if sub_queue.is_delayed() {
                // It is never untracked.
                self.record.sub_queues.mark_tracked(sequence);
            } else {
                self.record.sub_queues.get_mut(sub_queue.priority()).add(sequence, 1, size(content));
            }
        }
        first
    }

    /// A message was published with a time to live of its own.
    pub(super) fn note_message_ttl(&mut self, sequence: Sequence) {
        self.record.message_ttl_end = self.record.message_ttl_end.max(sequence.next());
    }

    /// Looks at up to `most` tracked or blocked messages in `from..until`.
    /// Returns those that nobody holds, in order, and the next one to look at.
    pub(super) fn scan_unleased(
        &self,
        from: Sequence,
        until: Sequence,
        most: usize,
    ) -> (Vec<Sequence>, Option<Sequence>) {
        let range = from..until.max(from);
        let mut tracked = self.tracked.range(range.clone()).peekable();
        let mut blocked = self.blocked_from(from).map(|(sequence, ..)| sequence);
        let mut blocked = blocked.by_ref().take_while(|sequence| range.contains(sequence)).peekable();
        let mut waiting = Vec::new();
        for _ in 0..most {
            let first = tracked.peek().map(|&(&sequence, _)| sequence);
            if let Some(sequence) = blocked.next_if(|&blocked| first.is_none_or(|first| blocked < first)) {
                waiting.push(sequence);
            } else if let Some((&sequence, delivery_state)) = tracked.next() {
                waiting.extend(delivery_state.lease().is_none().then_some(sequence));
            } else {
                return (waiting, None);
            }
        }
        let next = tracked.peek().map(|&(&sequence, _)| sequence).into_iter().chain(blocked.peek().copied());
        (waiting, next.min())
    }

    /// How many of its messages were published with a delay, waiting or not.
    #[must_use]
    pub fn scheduled_count(&self) -> usize {
        self.scheduled
    }

    /// Takes everything that is untracked.
    pub(super) fn purge_untracked(&mut self, effects: &mut Effects) {
        let (queue, until) = (self.record.id, self.record.next_sequence);
        self.purge_deleted();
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

    /// Whether a message of that priority may be the first that is untracked, but for those that were deleted.
    pub(super) fn is_next(&self, priority: Priority, sequence: Sequence) -> bool {
        let (sub_queue, next) = (self.sub_queue(priority), self.record.next_sequence);
        // Without gaps in the lane, what is there is untracked.
        sub_queue.may_start_at(sequence, self.tombstones.before(priority, sequence), next)
            && (sub_queue.messages == next.0 - sub_queue.cursor.0 || !self.tracked.contains_key(&sequence))
    }

    /// Deduplication ids of messages before `first` are forgotten.
    pub(super) fn forgotten_before(&mut self, first: Sequence) {
        self.record.deduplication_start = first;
    }

    /// Takes the first untracked message of a priority. The caller knows which it is, and its size. The deleted ones before it are gone.
    #[must_use = "the store has to know what is gone"]
    pub(super) fn advance(&mut self, priority: Priority, sequence: Sequence, size: u32) -> Vec<Change> {
        let gone = self.skip_tombstones(priority, sequence);
        self.record.sub_queues.get_mut(priority).advance(sequence, size);
        self.record.sub_queues.mark_tracked(sequence);
        gone
    }

    /// Behaves otherwise from now on.
    pub(super) fn set_settings(&mut self, settings: QueueSettings) {
        self.record.settings = settings;
    }

    /// Sets the delivery state of a message as a store kept it. They come in the order of their sequences.
    pub(super) fn restore(&mut self, sequence: Sequence, delivery_state: DeliveryState) {
        match (&delivery_state.status, delivery_state.key) {
            (DeliveryStatus::Blocked, Some(key)) => self.block(sequence, delivery_state.size, key),
            (DeliveryStatus::Deleted, _) => {
                self.restore_deleted(delivery_state.sub_queue.priority(), sequence, delivery_state.size)
            }
            _ => self.put(sequence, delivery_state),
        }
    }

    /// How many messages are known one by one, but for those that are blocked.
    #[must_use]
    pub fn tracked_count(&self) -> usize {
        self.tracked.len() + self.tombstones.len()
    }

    /// Sets the delivery state of a message.
    pub(super) fn put(&mut self, sequence: Sequence, delivery_state: DeliveryState) {
        let (place, at) = (TrackedSet::of(&delivery_state), key(sequence, &delivery_state));
        let of = delivery_state.key;
        self.tracked_bytes += u64::from(delivery_state.size);
        self.scheduled += usize::from(delivery_state.sub_queue.is_delayed());
        let old = self.tracked.insert(sequence, delivery_state);
        if let Some(old) = &old {
            self.tracked_bytes -= u64::from(old.size);
            self.scheduled -= usize::from(old.sub_queue.is_delayed());
        }
        let was = old.as_ref().map(|old| (TrackedSet::of(old), key(sequence, old)));
        if was == Some((place, at)) {
            return;
        }
        if let Some((was, at)) = was
            && let Some(set) = self.index_mut(was)
        {
            set.remove(&at);
        }
        // Only the first message of an ordering key is ready.
        let set = self.index_mut(place).filter(|_| of.is_none() || place != TrackedSet::Requeued);
        if let Some(set) = set {
            set.insert(at);
        }
        if let Some(of) = of {
            self.update_key_group(of, sequence, Some(place));
        }
    }

    /// Forgets a tracked message: it is settled.
    pub(super) fn remove(&mut self, sequence: Sequence) -> Option<DeliveryState> {
        let delivery_state = self.tracked.remove(&sequence)?;
        if let Some(set) = self.index_mut(TrackedSet::of(&delivery_state)) {
            set.remove(&key(sequence, &delivery_state));
        }
        self.tracked_bytes -= u64::from(delivery_state.size);
        self.scheduled -= usize::from(delivery_state.sub_queue.is_delayed());
        if let Some(of) = delivery_state.key {
            self.update_key_group(of, sequence, None);
        }
        Some(delivery_state)
    }

    /// The set of a place, if it is kept.
    fn index_mut(&mut self, place: TrackedSet) -> Option<&mut BTreeSet<DeliveryOrder>> {
        match place {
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
    }
}
