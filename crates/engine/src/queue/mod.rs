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
    Change, Content, DeliveryMode, Lane, LaneRecord, Priority, QueueRecord, QueueSettings, Sequence, Track,
    TrackState,
};
use deleted::Deleted;
pub use depth::Depth;
use keys::OrderingKeys;
pub use order::Turn;
use remembered::Remembered;

use super::outcome::Effects;

/// Where a tracked message stands in the order of delivery. Between its priority and its number stand the attempts that count, if
/// a consumer vanished with it: so the messages that go alone are the last of their priority.
type DeliveryOrder = (Reverse<Priority>, u8, Sequence);

/// One queue's state.
#[derive(Debug)]
pub struct Queue {
    record: QueueRecord,
    tracked: BTreeMap<Sequence, Track>,
    /// The tracked messages that are ready, the most urgent first; so are the other sets. Of an ordering key only the first.
    pub(super) returned: BTreeSet<DeliveryOrder>,
    delayed: BTreeSet<DeliveryOrder>,
    dead: BTreeSet<DeliveryOrder>,
    /// Those that are leased, where there is an order; elsewhere nobody asks.
    leased: BTreeSet<DeliveryOrder>,
    tracked_bytes: u64,
    /// How many of the tracked messages were published with a delay.
    postponed: usize,
    pub(super) remembered: Remembered,
    keys: OrderingKeys,
    deleted: Deleted,
}

/// The sets in which a queue keeps its tracked messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TrackedSet {
    Returned,
    Delayed,
    Dead,
    Leased,
}

impl TrackedSet {
    fn of(track: &Track) -> Self {
        match track.state {
            TrackState::Ready => Self::Returned,
            TrackState::Delayed { .. } => Self::Delayed,
            TrackState::Leased(_) => Self::Leased,
            TrackState::Dead { .. } => Self::Dead,
            TrackState::Blocked | TrackState::Deleted => unreachable!("the queue knows their numbers only"),
        }
    }
}

/// Where a message stands in the set of its place.
fn key(sequence: Sequence, track: &Track) -> DeliveryOrder {
    let vanished = if track.suspect && track.is_ready() { track.counted() } else { 0 };
    (Reverse(track.lane.priority()), u8::try_from(vanished).unwrap_or(u8::MAX), sequence)
}

impl Queue {
    pub(super) fn new(record: QueueRecord) -> Self {
        Self {
            record,
            tracked: BTreeMap::new(),
            returned: BTreeSet::new(),
            delayed: BTreeSet::new(),
            dead: BTreeSet::new(),
            leased: BTreeSet::new(),
            tracked_bytes: 0,
            postponed: 0,
            remembered: Remembered::default(),
            keys: OrderingKeys::default(),
            deleted: Deleted::default(),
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
    pub fn tracked(&self) -> impl Iterator<Item = (&Sequence, &Track)> {
        self.tracked.iter()
    }

    /// The same, from `first` on.
    pub fn tracked_from(&self, first: Sequence) -> impl Iterator<Item = (&Sequence, &Track)> {
        self.tracked.range(first..)
    }

    #[must_use]
    pub fn track(&self, sequence: Sequence) -> Option<&Track> {
        self.tracked.get(&sequence)
    }

    /// Ready messages that were leased before, in the order of delivery. They go before the untracked ones of their priority.
    pub fn returned(&self) -> impl DoubleEndedIterator<Item = (Priority, Sequence)> {
        self.returned.iter().map(|&(Reverse(priority), _, sequence)| (priority, sequence))
    }

    /// The same for one priority.
    pub fn returned_of(&self, priority: Priority) -> impl Iterator<Item = Sequence> {
        let of = Reverse(priority);
        let all = (of, 0, Sequence(0))..=(of, u8::MAX, Sequence(u64::MAX));
        self.returned.range(all).map(|&(.., sequence)| sequence)
    }

    /// Whether the next attempt at a message has to be made alone. It is the last one, and a consumer vanished with the message before.
    /// If the message is the cause, no other one dies with it.
    #[must_use]
    pub fn goes_alone(&self, sequence: Sequence) -> bool {
        let most = self.record.settings.max_attempts;
        most > 0
            && self.tracked.get(&sequence).is_some_and(|track| track.suspect && track.counted() + 1 >= most)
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
        let none_returned = self.returned.is_empty();
        self.record.lanes.descending().filter_map(move |(priority, lane)| {
            let returned = !none_returned && self.returned_of(priority).next().is_some();
            let blocked = priority == Priority::default() && self.keys.open_count() > 0;
            (lane.messages > 0 || returned || blocked).then_some(priority)
        })
    }

    /// The lane of messages of a priority. Where there is an order, it is one for all.
    #[must_use]
    pub fn lane_for(&self, priority: Priority) -> Lane {
        if self.is_ordered() { Lane::default() } else { Lane::of(priority) }
    }

    /// Counts the untracked messages of a priority.
    #[must_use]
    pub fn lane(&self, priority: Priority) -> LaneRecord {
        self.record.lanes.of(priority)
    }

    #[must_use]
    pub fn next_sequence(&self) -> Sequence {
        self.record.next_sequence
    }

    /// Whether a message that is, or was, in that lane is untracked.
    #[must_use]
    pub fn is_untracked(&self, lane: Lane, sequence: Sequence) -> bool {
        let LaneRecord { frontier, messages, .. } = self.lane(lane.priority());
        let is_within = messages > 0 && sequence >= frontier && sequence < self.record.next_sequence;
        !lane.is_delayed() && is_within && !self.is_deleted(lane.priority(), sequence)
    }

    /// Whether a message that is, or was, in that lane waits for the next consumer.
    #[must_use]
    pub fn is_ready(&self, lane: Lane, sequence: Sequence) -> bool {
        let is_returned = |track| self.returned.contains(&key(sequence, track));
        self.is_untracked(lane, sequence) || self.tracked.get(&sequence).is_some_and(is_returned)
    }

    /// Whether a message is gone when it is leased.
    #[must_use]
    pub fn at_most_once(&self) -> bool {
        match self.record.settings.delivery {
            DeliveryMode::AtLeastOnce => false,
            DeliveryMode::AtMostOnce => true,
        }
    }

    /// Numbers messages. Those in another lane than that of priority 0 are named by their place; those that wait get a `Track`
    /// from the caller.
    pub(super) fn publish(&mut self, messages: &[Content], lanes: &[(u32, Lane)]) -> Sequence {
        let first = self.record.next_sequence;
        self.record.next_sequence = first.plus(messages.len() as u64);
        let size = |content: &Content| u64::from(content.size());
        if lanes.is_empty() {
            let bytes = messages.iter().map(size).sum::<u64>();
            if !messages.is_empty() {
                self.record.lanes.of_mut(Priority::default()).add(first, messages.len() as u64, bytes);
            }
            return first;
        }
        let mut others = lanes.iter().copied().peekable();
        for (place, content) in (0_u32..).zip(messages) {
            let lane = others.next_if(|&(at, _)| at == place).map_or(Lane::default(), |(_, lane)| lane);
            let sequence = first.plus(u64::from(place));
            if lane.is_delayed() {
                // It is never untracked.
                self.record.lanes.pass(sequence);
            } else {
                self.record.lanes.of_mut(lane.priority()).add(sequence, 1, size(content));
            }
        }
        first
    }

    /// A message was published with a time to live of its own.
    pub(super) fn expiring(&mut self, sequence: Sequence) {
        self.record.expiring_before = self.record.expiring_before.max(sequence.next());
    }

    /// Looks at up to `most` tracked or blocked messages in `from..until`.
    /// Returns those that nobody holds, in order, and the next one to look at.
    pub(super) fn waiting(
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
            } else if let Some((&sequence, track)) = tracked.next() {
                waiting.extend(track.lease().is_none().then_some(sequence));
            } else {
                return (waiting, None);
            }
        }
        let next = tracked.peek().map(|&(&sequence, _)| sequence).into_iter().chain(blocked.peek().copied());
        (waiting, next.min())
    }

    /// How many of its messages were published with a delay, waiting or not.
    #[must_use]
    pub fn postponed(&self) -> usize {
        self.postponed
    }

    /// Takes everything that is untracked.
    pub(super) fn purge_untracked(&mut self, effects: &mut Effects) {
        let (queue, until) = (self.record.id, self.record.next_sequence);
        self.purge_deleted();
        for priority in Priority::descending() {
            let lane = self.record.lanes.of_mut(priority);
            let LaneRecord { frontier: from, messages, .. } = *lane;
            if messages > 0 {
                *lane = LaneRecord { frontier: until, messages: 0, bytes: 0 };
                self.record.lanes.passed = until;
                effects.changes.push(Change::Purged { queue, lane: Lane::of(priority), from, until });
            }
        }
    }

    /// Whether a message of that priority may be the first that is untracked, but for those that were deleted.
    pub(super) fn is_next(&self, priority: Priority, sequence: Sequence) -> bool {
        let (lane, next) = (self.lane(priority), self.record.next_sequence);
        // Without gaps in the lane, what is there is untracked.
        lane.may_begin_with(sequence, self.deleted.before(priority, sequence), next)
            && (lane.messages == next.0 - lane.frontier.0 || !self.tracked.contains_key(&sequence))
    }

    /// Deduplication ids of messages before `first` are forgotten.
    pub(super) fn forgotten_before(&mut self, first: Sequence) {
        self.record.remembered_from = first;
    }

    /// Takes the first untracked message of a priority. The caller knows which it is, and its size. The deleted ones before it are gone.
    #[must_use = "the store has to know what is gone"]
    pub(super) fn advance(&mut self, priority: Priority, sequence: Sequence, size: u32) -> Vec<Change> {
        let gone = self.pass_deleted(priority, sequence);
        self.record.lanes.of_mut(priority).advance(sequence, size);
        self.record.lanes.pass(sequence);
        gone
    }

    /// Behaves otherwise from now on.
    pub(super) fn set(&mut self, settings: QueueSettings) {
        self.record.settings = settings;
    }

    /// Sets the delivery state of a message as a store kept it. They come in the order of their sequences.
    pub(super) fn restore(&mut self, sequence: Sequence, track: Track) {
        match (&track.state, track.key) {
            (TrackState::Blocked, Some(key)) => self.block(sequence, track.size, key),
            (TrackState::Deleted, _) => self.restore_deleted(track.lane.priority(), sequence, track.size),
            _ => self.put(sequence, track),
        }
    }

    /// How many messages are known one by one, but for those that are blocked.
    #[must_use]
    pub fn tracked_count(&self) -> usize {
        self.tracked.len() + self.deleted.len()
    }

    /// Sets the delivery state of a message.
    pub(super) fn put(&mut self, sequence: Sequence, track: Track) {
        let (place, at) = (TrackedSet::of(&track), key(sequence, &track));
        let of = track.key;
        self.tracked_bytes += u64::from(track.size);
        self.postponed += usize::from(track.lane.is_delayed());
        let old = self.tracked.insert(sequence, track);
        if let Some(old) = &old {
            self.tracked_bytes -= u64::from(old.size);
            self.postponed -= usize::from(old.lane.is_delayed());
        }
        let was = old.as_ref().map(|old| (TrackedSet::of(old), key(sequence, old)));
        if was == Some((place, at)) {
            return;
        }
        if let Some((was, at)) = was
            && let Some(set) = self.set_of(was)
        {
            set.remove(&at);
        }
        // Only the first message of an ordering key is ready.
        let set = self.set_of(place).filter(|_| of.is_none() || place != TrackedSet::Returned);
        if let Some(set) = set {
            set.insert(at);
        }
        if let Some(of) = of {
            self.moved_in_line(of, sequence, Some(place));
        }
    }

    /// Forgets a tracked message: it is settled.
    pub(super) fn remove(&mut self, sequence: Sequence) -> Option<Track> {
        let track = self.tracked.remove(&sequence)?;
        if let Some(set) = self.set_of(TrackedSet::of(&track)) {
            set.remove(&key(sequence, &track));
        }
        self.tracked_bytes -= u64::from(track.size);
        self.postponed -= usize::from(track.lane.is_delayed());
        if let Some(of) = track.key {
            self.moved_in_line(of, sequence, None);
        }
        Some(track)
    }

    /// The set of a place, if it is kept.
    fn set_of(&mut self, place: TrackedSet) -> Option<&mut BTreeSet<DeliveryOrder>> {
        match place {
            TrackedSet::Returned => Some(&mut self.returned),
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
        self.remembered.hash(state);
        self.keys.hash(state);
        self.deleted.hash(state);
    }
}
