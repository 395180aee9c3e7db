//! One bounded piece of the expiry sweep: the messages of a range of sequences, in every state and sub-queue.
//!
//! The broker task plans a [`Window`] from what is in memory, a blocking thread adds what is only on disk,
//! and the task then examines it against the queue's current state.
//!
//! An *untracked* message (one without a delivery state) can only leave its sub-queue at the *front*, where
//! the cursor is. Anywhere else it leaves a *tombstone*. The engine cannot tell the two cases apart if a
//! sub-queue has gaps, and moving the cursor past a live message would lose it. So a window finds out whether
//! each sub-queue has a message before it.

use std::collections::BTreeMap;
use std::ops::Range;

use bbq_engine::Queue;
use bbq_store::{Lookup, ReadError, Reader, Store};
use bbq_types::{
    MessageRef, Millis, MoveEntry, Priority, QueueId, Sequence, StoredMessage, SubQueue, SubQueueId,
    Timestamp,
};

/// The maximum number of sequences in a window.
const WINDOW_SEQUENCES: u64 = 512;
/// Retry delay for expired messages that are leased, or that exceed the tombstone limit.
pub(super) const RETRY_AFTER: Millis = Millis::seconds(1);
/// The number of tombstones from which the cursor may pass live messages to reach them.
const TOMBSTONES_MIN: u64 = 1024;
/// How many tombstones take as much memory as one tracked message, roughly.
const TOMBSTONES_PER_TRACKED: u64 = 8;

/// The messages of a queue in a range of sequences.
#[derive(Clone, Debug)]
pub(crate) struct Window {
    queue: QueueId,
    range: Range<Sequence>,
    /// In sequence order once the window is complete. Those from disk may have left the queue.
    messages: Vec<(SubQueue, StoredMessage)>,
    /// The priorities that have no untracked message and no tombstone before the window.
    at_front: Vec<Priority>,
    /// The ranges to read from disk.
    cold: BTreeMap<SubQueue, Range<Sequence>>,
    /// The priorities that belong in `at_front` if the disk has no message of theirs in this range.
    maybe_at_front: Vec<(Priority, Range<Sequence>)>,
    /// The approximate number of bytes to read at most.
    bytes_max: usize,
}

/// The actions for the messages of a window, in this order.
#[derive(Debug, Default)]
pub(super) struct Findings<'a> {
    /// Expired messages that are tracked, blocked or at the front, and tombstones at the front.
    pub(super) expired: Vec<MessageRef>,
    /// Expired untracked messages behind a live one.
    pub(super) expired_behind: Vec<(MessageRef, &'a StoredMessage)>,
    /// Messages that become tracked, so that the cursor can reach the tombstones behind them.
    pub(super) passed: Vec<MoveEntry>,
    pub(super) passed_tombstones: Vec<MessageRef>,
    pub(super) summary: WindowSummary,
}

/// The result of scanning a window.
#[derive(Debug, Default)]
pub(super) struct WindowSummary {
    /// The sequences that were examined.
    pub(super) range: Range<Sequence>,
    /// When to look again at the messages that stay.
    pub(super) earliest: Option<Timestamp>,
    /// The number of messages that were read in vain.
    pub(super) kept: u64,
    /// The messages that have expired, and are either paged or gone.
    pub(super) overdue_paged: Vec<Sequence>,
    /// The latest publish time in `range`.
    pub(super) published_at: Timestamp,
    /// Whether no message after `range` expires before the last one in it.
    pub(super) is_rest_later: bool,
}

/// Where the cursor of a sub-queue stands, once the findings so far are applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cursor {
    /// At the next message.
    Here,
    /// At the next message, after passing live ones.
    Passing,
    /// At an earlier message.
    Behind,
}

/// Whether tracking the live messages before the tombstones takes less memory than keeping the tombstones.
/// Without that, one message that nobody consumes would keep the tombstones of all later ones for ever.
pub(super) fn should_pass_live_messages(queue: &Queue) -> bool {
    let tombstones = queue.deleted_count() as u64;
    let sub_queues = &queue.record().sub_queues;
    if tombstones < TOMBSTONES_MIN {
        return false;
    }
    let up_to_last_tombstone = sub_queues.non_empty().filter_map(|(priority, record)| {
        Some(record.messages.min(queue.last_deleted(priority)?.next().0 - record.cursor.0))
    });
    up_to_last_tombstone.sum::<u64>().saturating_sub(tombstones) <= tombstones / TOMBSTONES_PER_TRACKED
}

impl Window {
    /// Plans a window at the start of `range`.
    pub(crate) fn plan(store: &Store, queue: &Queue, range: Range<Sequence>, bytes_max: usize) -> Self {
        let first = queue.first_message_from(range.start).map_or(range.end, |first| first.min(range.end));
        let end = range.end.min(first.plus(WINDOW_SEQUENCES));
        let mut window = Self {
            queue: queue.record().id,
            range: range.start..end,
            messages: Vec::new(),
            at_front: Vec::new(),
            cold: BTreeMap::new(),
            maybe_at_front: Vec::new(),
            bytes_max,
        };
        let tracked = queue.tracked_from(first).take_while(|&(&sequence, _)| sequence < end);
        for (&sequence, state) in tracked.filter(|(_, state)| !state.is_dead()) {
            window.add_one(store, state.sub_queue, sequence);
        }
        for (sequence, ..) in queue.blocked_from(first).take_while(|&(sequence, ..)| sequence < end) {
            window.add_one(store, SubQueue::default(), sequence);
        }
        for (priority, _) in queue.record().sub_queues.non_empty() {
            window.add_untracked(store, queue, priority);
        }
        for sub_queue in queue.paged_sub_queues(first..end) {
            window.add_stored(store, sub_queue, first..end);
        }
        window.sort();
        window
    }

    fn sort(&mut self) {
        self.messages.sort_by_key(|(_, message)| message.sequence);
        self.messages.dedup_by_key(|(_, message)| message.sequence);
    }

    /// Adds all messages that a sub-queue has stored in `range`. Only their pages tell which are paged.
    fn add_stored(&mut self, store: &Store, sub_queue: SubQueue, range: Range<Sequence>) {
        let id = SubQueueId::new(self.queue, sub_queue);
        let hot = store.hot_from(id, range.start).take_while(|message| message.sequence < range.end);
        self.messages.extend(hot.map(|message| (sub_queue, message)));
        let cold = range.start..range.end.min(store.cold_end(id));
        if !cold.is_empty() {
            self.add_cold(sub_queue, cold);
        }
    }

    fn add_one(&mut self, store: &Store, sub_queue: SubQueue, sequence: Sequence) {
        match store.lookup(SubQueueId::new(self.queue, sub_queue), sequence) {
            Lookup::Hot(message) => self.messages.push((sub_queue, message)),
            Lookup::Cold => self.add_cold(sub_queue, sequence..sequence.next()),
            Lookup::Gone => unreachable!("a tracked or blocked message must be in the store"),
        }
    }

    fn add_cold(&mut self, sub_queue: SubQueue, range: Range<Sequence>) {
        let cold = self.cold.entry(sub_queue).or_insert_with(|| range.clone());
        *cold = cold.start.min(range.start)..cold.end.max(range.end);
    }

    fn add_untracked(&mut self, store: &Store, queue: &Queue, priority: Priority) {
        let record = queue.sub_queue(priority);
        let sub_queue = SubQueue::of(priority);
        let id = SubQueueId::new(self.queue, sub_queue);
        let Range { start, end } = self.range.clone();
        let cold_end = store.cold_end(id);
        let from = record.cursor.max(start);
        let count_before = self.messages.len();
        let hot = store.hot_from(id, from).take_while(|message| message.sequence < end);
        self.messages.extend(hot.map(|message| (sub_queue, message)));
        if from < cold_end.min(end) {
            self.add_cold(sub_queue, from..cold_end.min(end));
        } else if self.messages.len() == count_before {
            return;
        }
        let may_be_at_front = record.may_start_at(from, 0, queue.next_sequence())
            && store.hot_from(id, record.cursor).next().is_none_or(|message| message.sequence >= from);
        let earlier_on_disk = record.cursor..cold_end.min(from);
        if may_be_at_front && earlier_on_disk.is_empty() {
            self.at_front.push(priority);
        } else if may_be_at_front {
            self.maybe_at_front.push((priority, earlier_on_disk));
        }
    }

    pub(super) fn queue(&self) -> QueueId {
        self.queue
    }

    /// Where the next window starts.
    pub(crate) fn end(&self) -> Sequence {
        self.range.end
    }

    /// The messages in sequence order. Some may have left the queue.
    pub(crate) fn messages(&self) -> impl Iterator<Item = &StoredMessage> {
        self.messages.iter().map(|(_, message)| message)
    }

    pub(super) fn message_count(&self) -> usize {
        self.messages.len()
    }

    pub(super) fn needs_read(&self) -> bool {
        !self.cold.is_empty() || !self.maybe_at_front.is_empty()
    }

    /// Adds what is only on disk. If that is too large, the window ends earlier. Blocks.
    pub(crate) fn read(mut self, reader: &Reader) -> Result<Self, ReadError> {
        let queue = self.queue;
        let is_empty_on_disk = |sub_queue, from, until| {
            reader
                .scan_sizes(SubQueueId::new(queue, sub_queue), (from, until), 1)
                .map(|sizes| sizes.is_empty())
        };
        let bytes_max = self.bytes_max / self.cold.len().max(1);
        for (sub_queue, Range { start, end }) in std::mem::take(&mut self.cold) {
            let messages =
                reader.scan(SubQueueId::new(queue, sub_queue), (start, end), usize::MAX, bytes_max)?;
            let read_until = messages.last().map_or(start, |last| last.sequence.next());
            if !is_empty_on_disk(sub_queue, read_until, end)? {
                self.range.end = self.range.end.min(read_until);
            }
            self.messages.extend(messages.into_iter().map(|message| (sub_queue, message)));
        }
        for (priority, Range { start, end }) in std::mem::take(&mut self.maybe_at_front) {
            if is_empty_on_disk(SubQueue::of(priority), start, end)? {
                self.at_front.push(priority);
            }
        }
        self.messages.retain(|(_, message)| message.sequence < self.range.end);
        self.sort();
        Ok(self)
    }

    /// Decides about each message that is still in `queue`. Those that expire after `cutoff` stay.
    /// At most `tombstones_max` are removed from behind a live message.
    pub(super) fn examine(&self, queue: &Queue, cutoff: Timestamp, tombstones_max: usize) -> Findings<'_> {
        let mut findings = Findings::default();
        findings.summary.range = self.range.clone();
        let mut cursors = [Cursor::Behind; Priority::COUNT];
        for priority in &self.at_front {
            cursors[usize::from(priority.number())] = Cursor::Here;
        }
        let passes_live_messages = should_pass_live_messages(queue);
        let paged_sub_queues = queue.paged_sub_queues(self.range.clone());
        for (sub_queue, message) in &self.messages {
            let sequence = message.sequence;
            let priority = sub_queue.priority();
            findings.summary.published_at = message.published_at;
            let candidate = MessageRef { sequence, size: message.content.size(), priority };
            let cursor = &mut cursors[usize::from(priority.number())];
            let expires_at = expires_at(queue, message);
            let is_overdue = expires_at.is_some_and(|at| at <= cutoff);
            let state = queue.delivery_state(sequence);
            let mut check_again_at = if is_overdue { None } else { expires_at };
            if queue.is_deleted(priority, sequence) {
                // A tombstone, left by a removal ahead of the cursor. It goes only when the cursor reaches
                // it.
                match cursor {
                    Cursor::Here => findings.expired.push(candidate),
                    Cursor::Passing => findings.passed_tombstones.push(candidate),
                    Cursor::Behind => {}
                }
                continue;
            } else if queue.is_untracked(*sub_queue, sequence) {
                // The message is at or after the cursor of its sub-queue.
                let can_pass = || {
                    passes_live_messages
                        && !queue.is_held_back(sequence)
                        && queue.last_deleted(priority).is_some_and(|last| last > sequence)
                };
                if is_overdue && *cursor == Cursor::Here {
                    // Nothing live precedes it, so it leaves without a tombstone.
                    findings.expired.push(candidate);
                } else if *cursor != Cursor::Behind && can_pass() {
                    // Tombstones have piled up behind it. Once it is tracked, the cursor can move on to them.
                    *cursor = Cursor::Passing;
                    let key = message.content.envelope().and_then(|envelope| envelope.key);
                    findings.passed.push(MoveEntry {
                        sequence,
                        size: candidate.size,
                        priority,
                        key,
                        target: None,
                    });
                    // If it has already expired, the next round removes it as a tracked message.
                    check_again_at = expires_at;
                } else {
                    // The cursor stops at this message or an earlier one, so each removal from here on leaves
                    // a tombstone.
                    *cursor = Cursor::Behind;
                    if is_overdue && findings.expired_behind.len() < tombstones_max {
                        findings.expired_behind.push((candidate, message));
                    } else if is_overdue {
                        // The tombstone limit is reached.
                        check_again_at = Some(cutoff.after(RETRY_AFTER));
                    }
                }
            } else if state.is_none() && paged_sub_queues.contains(sub_queue) {
                // The message is paged out or already settled. Only reading its page can tell which.
                if is_overdue {
                    findings.summary.overdue_paged.push(sequence);
                }
            } else if !state.map_or_else(|| queue.is_blocked(sequence), |state| !state.is_dead()) {
                // The message has left the queue but is still stored, or it is dead and no longer expires.
                continue;
            } else if is_overdue && state.is_some_and(|state| state.lease().is_some()) {
                // A consumer is working on it, and may still ack it.
                check_again_at = Some(cutoff.after(RETRY_AFTER));
            } else if is_overdue {
                // A tracked or blocked message can be removed wherever it is, without a tombstone.
                findings.expired.push(candidate);
            }
            findings.summary.earliest = findings.summary.earliest.into_iter().chain(check_again_at).min();
            // From `message_ttl_end` on, only the queue's TTL applies, so messages expire in sequence order.
            if !is_overdue && sequence >= queue.record().message_ttl_end {
                findings.summary.is_rest_later = true;
            }
            if findings.summary.is_rest_later && queue.deleted_count() == 0 {
                // The rest of the window has neither an expired message nor a tombstone.
                findings.summary.range.end = sequence.next();
                break;
            }
        }
        let examined = self.messages.partition_point(|(_, it)| it.sequence < findings.summary.range.end);
        findings.summary.kept = (examined - findings.expired.len() - findings.expired_behind.len()) as u64;
        findings
    }
}

/// When a message's TTL ends. `None` if it has none.
pub(super) fn expires_at(queue: &Queue, message: &StoredMessage) -> Option<Timestamp> {
    let may_have_ttl = message.sequence < queue.record().message_ttl_end;
    let own_ttl = may_have_ttl.then(|| message.content.envelope()?.time_to_live).flatten();
    queue.settings().expires_at(message.published_at, own_ttl)
}

/// Whether a message's TTL has ended.
pub(crate) fn is_expired(queue: &Queue, message: &StoredMessage, now: Timestamp) -> bool {
    expires_at(queue, message).is_some_and(|at| at <= now)
}
