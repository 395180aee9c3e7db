//! The read-ahead buffer of one queue: the bodies that its consumers need next and that are only on disk, and
//! the choice of what to read into it.
//!
//! Invariant: the untracked messages of one priority are buffered as a *run*, a range of sequences in which
//! none is missing.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use bbq_engine::Queue;
use bbq_store::{Lookup, Store};
use bbq_types::{
    DeliveryState, DeliveryStatus, Lane, LaneKind, Millis, Priority, Sequence, StoredMessage, SubQueue,
    SubQueueId, Timestamp,
};

use crate::bodies::{Bodies, BodyRequest, WantedBodies, is_on_disk};
use crate::paging::LOOKAHEAD;

/// The memory of a buffered message in addition to its content.
const MESSAGE_BYTES: usize = 96;
/// The most messages of an ordering key that are assigned, and read, together with its head.
pub(super) const FOLLOWERS_MAX: usize = 64;
/// How many of the next tracked messages a read looks at.
const TRACKED_READ_MAX: usize = 2048;
/// The most suspects in a read. They leave the buffer slowly.
const SUSPECTS_READ_MAX: usize = 8;
/// The most untracked messages in a read.
const UNTRACKED_READ_MAX: usize = 4096;
/// How many buffered messages may be checked for staleness for each dispatch, and for each message read.
const CHECKS_PER_DISPATCH: usize = 16;
const CHECKS_PER_MESSAGE: usize = 2;
/// A delayed message is read this long before it is due, so that a slow read does not make it late.
const DUE_SOON: Millis = Millis(750);
/// The pause between two searches for such messages, and after one that has found all of them in memory.
const DUE_SCAN_PAUSE: Millis = Millis(25);
const EMPTY_SCAN_PAUSE: Millis = Millis(200);
/// The most messages that such a search looks at.
const DUE_SCAN_MAX: usize = 8192;

/// Messages to read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Need {
    /// The next tracked or blocked messages of a priority.
    Tracked(Priority),
    Untracked(Priority),
    DueSoon,
}

#[derive(Default)]
pub(super) struct Buffer {
    messages: BTreeMap<(SubQueue, Sequence), StoredMessage>,
    runs: BTreeMap<SubQueue, Range<Sequence>>,
    memory: usize,
    /// How many buffered messages may be checked for staleness now.
    check_credit: usize,
    /// How many more messages must be delivered before tracked ones are read ahead again.
    until_tracked_prefetch: usize,
    next_due_scan: Timestamp,
}

impl Buffer {
    /// In bytes.
    pub(super) fn memory(&self) -> usize {
        self.memory
    }

    /// The body of a message, from the memtable or this buffer.
    pub(super) fn find(&self, store: &Store, id: SubQueueId, sequence: Sequence) -> Option<StoredMessage> {
        match store.lookup(id, sequence) {
            Lookup::Hot(message) => Some(message),
            Lookup::Cold => self.messages.get(&(id.sub_queue, sequence)).cloned(),
            Lookup::Gone => unreachable!("a ready message must be in the store"),
        }
    }

    /// The sub-queue's first untracked message at or after `from`, if it is buffered.
    pub(super) fn first_untracked_from(&self, sub_queue: SubQueue, from: Sequence) -> Option<&StoredMessage> {
        let run = self.runs.get(&sub_queue).filter(|run| run.contains(&from))?;
        self.messages.range((sub_queue, from)..(sub_queue, run.end)).next().map(|(_, message)| message)
    }

    pub(super) fn insert(&mut self, sub_queue: SubQueue, message: StoredMessage) {
        self.check_credit = self.check_credit.saturating_add(CHECKS_PER_MESSAGE);
        self.memory += memory_of(&message);
        self.memory -=
            self.messages.insert((sub_queue, message.sequence), message).as_ref().map_or(0, memory_of);
    }

    pub(super) fn add_read(&mut self, Bodies { request, messages }: Bodies) {
        if let (WantedBodies::Untracked { range, .. }, Some(last)) = (request.wanted, messages.last()) {
            let end = last.sequence.next();
            match self.runs.get_mut(&request.sub_queue) {
                Some(run) if run.end == range.start && run.start <= range.start => run.end = end,
                Some(_) | None => _ = self.runs.insert(request.sub_queue, range.start..end),
            }
        }
        for message in messages {
            self.insert(request.sub_queue, message);
        }
    }

    pub(super) fn remove(&mut self, sub_queue: SubQueue, sequence: Sequence) {
        self.until_tracked_prefetch = self.until_tracked_prefetch.saturating_sub(1);
        let Some(message) = self.messages.remove(&(sub_queue, sequence)) else { return };
        self.memory -= memory_of(&message);
        if let Some(run) = self.runs.get_mut(&sub_queue).filter(|run| run.contains(&sequence)) {
            run.start = sequence.next();
        }
    }

    /// Drops the messages that `queue` will not deliver soon. Above `memory_max`, that is all tracked ones but
    /// those that a read would fetch again. It takes a lookup for each, so it happens only now and then.
    pub(super) fn drop_stale(&mut self, queue: &Queue, now: Timestamp, memory_max: usize) {
        self.check_credit = self.check_credit.saturating_add(CHECKS_PER_DISPATCH);
        let count = self.messages.len();
        if count == 0 || self.check_credit < count && queue.depth().messages() >= count as u64 {
            return;
        }
        self.check_credit = 0;
        let next: Option<BTreeSet<_>> = (self.memory > memory_max)
            .then(|| queue.ready_priorities().flat_map(|priority| next_tracked(queue, priority)).collect());
        let is_wanted = |sequence| match queue.delivery_state(sequence).map(|state| &state.status) {
            Some(DeliveryStatus::Delayed { until }) => !queue.is_ordered() && *until <= now.after(LOOKAHEAD),
            Some(DeliveryStatus::Ready) => next.as_ref().is_none_or(|next| next.contains(&sequence)),
            Some(_) => false,
            None => queue.is_blocked(sequence) && next.as_ref().is_none_or(|next| next.contains(&sequence)),
        };
        for sub_queue in SubQueue::all() {
            let cursor = queue.sub_queue(sub_queue.priority()).cursor;
            let tracked_end = if sub_queue.is_delayed() { Sequence(u64::MAX) } else { cursor };
            let tracked = self.messages.range((sub_queue, Sequence(0))..(sub_queue, tracked_end));
            let stale: Vec<_> = tracked.map(|(&(_, it), _)| it).filter(|&it| !is_wanted(it)).collect();
            for sequence in stale {
                self.remove(sub_queue, sequence);
            }
        }
    }

    /// The messages to prefetch before a pass needs them, if the buffer takes at most `low_water` bytes.
    pub(super) fn prefetch_need(&mut self, queue: &Queue, now: Timestamp, low_water: usize) -> Option<Need> {
        if self.memory > low_water || queue.settings().paused {
            return None;
        }
        // Only a queue that delivers from disk has buffered messages.
        let next_priority = if self.memory > 0 { queue.ready_priorities().next() } else { None };
        match next_priority {
            Some(priority) if queue.has_tracked_ready(priority) && self.until_tracked_prefetch == 0 => {
                self.until_tracked_prefetch = TRACKED_READ_MAX / 8;
                Some(Need::Tracked(priority))
            }
            Some(priority) if queue.sub_queue(priority).messages > 0 => Some(Need::Untracked(priority)),
            _ => {
                let has_delayed = !queue.is_ordered() && queue.delayed_from(Timestamp(0)).next().is_some();
                (has_delayed && self.next_due_scan <= now).then_some(Need::DueSoon)
            }
        }
    }

    /// The requests that meet `need` with about `bytes` of memory, but at least one message.
    pub(super) fn plan_read(
        &mut self,
        store: &Store,
        queue: &Queue,
        now: Timestamp,
        need: Need,
        bytes: usize,
    ) -> Vec<BodyRequest> {
        match need {
            Need::Untracked(priority) => {
                self.plan_untracked(store, queue, priority, bytes).into_iter().collect()
            }
            Need::Tracked(priority) => self.plan_listed(store, queue, next_tracked(queue, priority), bytes),
            Need::DueSoon => {
                let due_soon =
                    queue.delayed_from(Timestamp(0)).take_while(|&(due, _)| due <= now.after(DUE_SOON));
                let requests =
                    self.plan_listed(store, queue, due_soon.take(DUE_SCAN_MAX).map(|(_, it)| it), bytes);
                self.next_due_scan =
                    now.after(if requests.is_empty() { EMPTY_SCAN_PAUSE } else { DUE_SCAN_PAUSE });
                requests
            }
        }
    }

    fn plan_untracked(
        &self,
        store: &Store,
        queue: &Queue,
        priority: Priority,
        bytes: usize,
    ) -> Option<BodyRequest> {
        let record = queue.sub_queue(priority);
        let sub_queue = SubQueue::of(priority);
        let run = self.runs.get(&sub_queue).filter(|run| run.contains(&record.cursor));
        let from = run.map_or(record.cursor, |run| run.end);
        let range = from..store.cold_end(SubQueueId::new(queue.record().id, sub_queue));
        let messages = (bytes / MESSAGE_BYTES).clamp(1, UNTRACKED_READ_MAX);
        (record.messages > 0 && !range.is_empty() && !queue.is_held_back(from))
            .then_some(BodyRequest { sub_queue, wanted: WantedBodies::Untracked { range, messages, bytes } })
    }

    /// Requests the first of `sequences` that are not in memory.
    fn plan_listed(
        &self,
        store: &Store,
        queue: &Queue,
        sequences: impl IntoIterator<Item = Sequence>,
        bytes: usize,
    ) -> Vec<BodyRequest> {
        let mut unread = BTreeMap::<SubQueue, Vec<Sequence>>::new();
        let mut memory = 0;
        for sequence in sequences {
            let (sub_queue, size) = match queue.delivery_state(sequence) {
                Some(&DeliveryState { sub_queue, size, .. }) => (sub_queue, size),
                None => {
                    (SubQueue::default(), queue.blocked_from(sequence).next().map_or(0, |(_, size, _)| size))
                }
            };
            let id = SubQueueId::new(queue.record().id, sub_queue);
            if self.messages.contains_key(&(sub_queue, sequence)) || !is_on_disk(store, id, sequence) {
                continue;
            }
            memory += size as usize + MESSAGE_BYTES;
            if memory > bytes && !unread.is_empty() {
                break;
            }
            unread.entry(sub_queue).or_default().push(sequence);
        }
        let request = |(sub_queue, mut sequences): (_, Vec<_>)| {
            sequences.sort_unstable();
            BodyRequest { sub_queue, wanted: WantedBodies::Listed(sequences) }
        };
        unread.into_iter().map(request).collect()
    }
}

fn memory_of(message: &StoredMessage) -> usize {
    message.content.0.len() + MESSAGE_BYTES
}

/// The resident messages of `priority` that are delivered next, about in that order: one of each lane per round.
fn next_tracked(queue: &Queue, priority: Priority) -> Vec<Sequence> {
    let suspects = queue.next_in(Lane { priority, kind: LaneKind::Suspects }).take(SUSPECTS_READ_MAX);
    let mut sequences: Vec<_> = suspects.map(|position| position.sequence).collect();
    let lanes =
        std::iter::once(Lane { priority, kind: LaneKind::Common }).chain(queue.key_lanes_in_turn(priority));
    let mut first_round = lanes.map(|lane| queue.next_in(lane));
    let mut later_rounds = VecDeque::new();
    while sequences.len() < TRACKED_READ_MAX
        && let Some(mut lane) = first_round.next().or_else(|| later_rounds.pop_front())
    {
        if let Some(position) = lane.next() {
            sequences.push(position.sequence);
            if queue.is_by_key() {
                sequences.extend(queue.followers(position.sequence, FOLLOWERS_MAX, true).0);
            }
            later_rounds.push_back(lane);
        }
    }
    sequences
}
