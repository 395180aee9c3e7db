//! Decides which part of a queue the expiry scan reads, and when.
//!
//! The sequences that have been read are divided into *blocks*, and the scan remembers the earliest expiry in
//! each. The others form the *tail*. The queue's TTL ends in publish order, so the tail is read only when the
//! message before it expires, unless it has messages with a TTL of their own. A *round* reads the blocks that
//! are due, in sequence order, and then the tail. Rounds are a short pause apart, which bounds their cost.
//!
//! Invariants:
//! - No waiting message expires before the time of its block, or of the tail. An early time only costs a
//!   read.
//! - There are at most [`BLOCKS_MAX`] blocks, however long the queue is.

use std::collections::BTreeMap;
use std::ops::Range;

use bbq_engine::Queue;
use bbq_types::{Duration, Sequence, Timestamp};

use super::paged::PageSweep;
use super::window::{Progress, WINDOW_SEQUENCES, first_message_from, should_pass_live_messages};

/// The number of blocks above which their width is doubled.
const BLOCKS_MAX: usize = 4096;
/// The maximum number of windows of the tail in one round, so that a long tail does not hold up the blocks.
const TAIL_WINDOWS_MAX: usize = 64;
/// The shortest pause between two rounds.
const PAUSE_MIN: Duration = Duration(20);
/// How much each disk read of a round lengthens the pause after it.
const PAUSE_PER_READ: Duration = Duration(2);
/// How much each page that was read in vain lengthens it.
const PAUSE_PER_PAGE: Duration = Duration(1);

/// The expiry scan of one queue. It exists only on the leader, and starts over after a restart.
#[derive(Debug)]
pub(super) struct Scan {
    /// The queue's TTL, from which the times were computed.
    time_to_live: Duration,
    blocks: Blocks,
    /// Where the tail starts.
    tail: Sequence,
    /// No message of the tail was published before this time.
    tail_published_at: Timestamp,
    /// A message of each window that had outlived its TTL in a consumer's hands.
    overdue_leases: Vec<Sequence>,
    round: Option<Round>,
    sweep: PageSweep,
    /// The end of the pause or, during a round, the time of its latest window.
    not_before: Timestamp,
}

#[derive(Debug)]
struct Round {
    /// The round removes what had expired at its start, so that messages with equal TTLs leave from the
    /// front.
    cutoff: Timestamp,
    /// The part of the current block that is still to be read. Earlier blocks wait for the next round.
    remaining: Range<Sequence>,
    tail_windows: usize,
    reads: u64,
}

impl Scan {
    pub(super) fn new(queue: &Queue, now: Timestamp) -> Self {
        Self {
            time_to_live: queue.settings().time_to_live,
            blocks: Blocks::default(),
            tail: Sequence(0),
            tail_published_at: Timestamp(0),
            overdue_leases: Vec::new(),
            round: None,
            sweep: PageSweep::default(),
            not_before: now,
        }
    }

    /// Schedules the work that may have arisen: from a new TTL, a lease that ended, or a tombstone.
    pub(super) fn on_queue_changed(&mut self, queue: &Queue, now: Timestamp) {
        if self.time_to_live != queue.settings().time_to_live {
            *self = Self::new(queue, now);
        }
        self.overdue_leases.drain(..).for_each(|sequence| self.blocks.insert(sequence, now));
        self.schedule_tombstones(queue, Sequence(0), now);
    }

    /// Makes the blocks due in which tombstones at or after `from` may be ready to be removed.
    fn schedule_tombstones(&mut self, queue: &Queue, from: Sequence, at: Timestamp) {
        if queue.deleted_count() == 0 {
            return;
        }
        let passes_live_messages = should_pass_live_messages(queue);
        for (priority, record) in queue.record().sub_queues.non_empty() {
            let first = queue.deleted_from(priority, Sequence(0)).next();
            let Some(first) = first.filter(|&first| first >= from) else { continue };
            if passes_live_messages && !queue.is_held_back(first) {
                self.blocks.insert(record.cursor.max(from), at);
            } else if queue.is_next_untracked(priority, first) {
                self.blocks.insert(first, at);
            }
        }
    }

    /// When the tail must be read.
    fn tail_due_at(&self, queue: &Queue) -> Option<Timestamp> {
        if self.tail < queue.record().message_ttl_end {
            return Some(Timestamp(0));
        }
        queue
            .settings()
            .expires_at(self.tail_published_at, None)
            .filter(|_| self.tail < queue.next_sequence())
    }

    fn is_sweeping(&self) -> bool {
        self.sweep.is_full() || !self.sweep.is_empty() && self.round.is_none()
    }

    /// The sweep over the pages, if it is its turn. No window is read until it has finished.
    pub(super) fn sweep(&mut self) -> Option<&mut PageSweep> {
        self.is_sweeping().then_some(&mut self.sweep)
    }

    pub(super) fn on_page_read_in_vain(&mut self, now: Timestamp) {
        self.not_before = self.not_before.max(now).after(PAUSE_PER_PAGE);
    }

    pub(super) fn finish_sweep(&mut self, queue: &Queue, now: Timestamp) {
        self.sweep.finish(queue).into_iter().for_each(|sequence| self.blocks.insert(sequence, now));
    }

    /// When the sweep is to be continued, or [`Self::next_range`] to be called.
    pub(super) fn next_work(&self, queue: &Queue) -> Option<Timestamp> {
        if self.is_sweeping() {
            return Some(Timestamp(0));
        }
        if self.round.is_some() {
            return Some(self.not_before);
        }
        let due_at = self.blocks.earliest.into_iter().chain(self.tail_due_at(queue)).min();
        due_at.map(|at| at.max(self.not_before))
    }

    /// The time at which the current round started, if there is one.
    pub(super) fn cutoff(&self) -> Option<Timestamp> {
        self.round.as_ref().map(|round| round.cutoff)
    }

    /// The sequences to read next. Starts a round if necessary, and ends it by returning `None`.
    pub(super) fn next_range(&mut self, queue: &Queue, now: Timestamp) -> Option<Range<Sequence>> {
        let tail_due_at = self.tail_due_at(queue);
        let round = self.round.get_or_insert(Round {
            cutoff: now,
            remaining: Sequence(0)..Sequence(0),
            tail_windows: 0,
            reads: 0,
        });
        if round.remaining.is_empty()
            && let Some(block) = self.blocks.take_due(round.remaining.start, round.cutoff)
        {
            round.remaining = block;
        }
        if !round.remaining.is_empty() {
            round.remaining.end = round.remaining.end.min(queue.next_sequence()).max(round.remaining.start);
            return Some(round.remaining.clone());
        }
        if round.tail_windows < TAIL_WINDOWS_MAX && tail_due_at.is_some_and(|at| at <= round.cutoff) {
            round.tail_windows += 1;
            return Some(self.tail..queue.next_sequence());
        }
        self.not_before = now.after(PAUSE_MIN).after(Duration(round.reads * PAUSE_PER_READ.0));
        self.round = None;
        self.blocks.remove_before(first_message_from(queue, Sequence(0)).unwrap_or(Sequence(u64::MAX)));
        None
    }

    pub(super) fn on_read_started(&mut self) {
        if let Some(round) = &mut self.round {
            round.reads += 1;
        }
    }

    /// Records what a window has shown. Call it after its findings have been applied to `queue`.
    pub(super) fn record(&mut self, queue: &Queue, progress: Progress, now: Timestamp) {
        let Some(round) = &mut self.round else { return };
        let Progress { range, expiries, overdue_lease, overdue_paged, published_at, is_rest_later } =
            progress;
        overdue_paged.into_iter().for_each(|sequence| self.sweep.insert(sequence));
        expiries.into_iter().for_each(|(sequence, at)| self.blocks.insert(sequence, at));
        if let Some(sequence) = overdue_lease.filter(|sequence| !self.overdue_leases.contains(sequence)) {
            self.overdue_leases.push(sequence);
        }
        if range.contains(&self.tail) {
            self.tail = range.end;
            let is_empty = self.tail == queue.next_sequence();
            self.tail_published_at = if is_empty { now } else { self.tail_published_at.max(published_at) };
        }
        let position = if is_rest_later { round.remaining.end.max(range.end) } else { range.end };
        round.remaining.start = round.remaining.start.max(position);
        self.not_before = now;
        // The window may have brought later tombstones to the front.
        let unscheduled = round.remaining.start.max(round.remaining.end);
        let cutoff = round.cutoff;
        self.schedule_tombstones(queue, unscheduled, cutoff);
    }
}

/// The time at which each block must be read. A block without such a time has no entry.
#[derive(Debug)]
struct Blocks {
    /// The number of sequences per block.
    width: u64,
    /// By the first sequence of the block.
    due_at: BTreeMap<u64, Timestamp>,
    /// The earliest time in `due_at`. During a round it can be earlier.
    earliest: Option<Timestamp>,
}

impl Default for Blocks {
    fn default() -> Self {
        Self { width: WINDOW_SEQUENCES, due_at: BTreeMap::new(), earliest: None }
    }
}

impl Blocks {
    /// Makes the block of `sequence` due at `at`, unless it is due earlier.
    fn insert(&mut self, sequence: Sequence, at: Timestamp) {
        let due_at = self.due_at.entry(sequence.0 - sequence.0 % self.width).or_insert(at);
        *due_at = at.min(*due_at);
        self.earliest = Some(self.earliest.map_or(at, |earliest| earliest.min(at)));
        if self.due_at.len() > BLOCKS_MAX {
            self.width *= 2;
            for (first, at) in std::mem::take(&mut self.due_at) {
                self.insert(Sequence(first), at);
            }
        }
    }

    /// Removes the first block that starts at or after `from` and is due at `now`, and returns its sequences.
    fn take_due(&mut self, from: Sequence, now: Timestamp) -> Option<Range<Sequence>> {
        self.earliest.filter(|&earliest| earliest <= now)?;
        let (&first, _) = self.due_at.range(from.0..).find(|&(_, &at)| at <= now)?;
        self.due_at.remove(&first);
        Some(Sequence(first)..Sequence(first.saturating_add(self.width)))
    }

    /// Removes the blocks that end before `first`, and makes `earliest` exact.
    fn remove_before(&mut self, first: Sequence) {
        self.due_at = self.due_at.split_off(&(first.0 - first.0 % self.width));
        self.earliest = self.due_at.values().copied().min();
        if self.due_at.is_empty() {
            self.width = WINDOW_SEQUENCES;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_grow_wider_instead_of_more_numerous_and_keep_their_earliest_time() {
        let mut blocks = Blocks::default();
        let sequence = |index: u64| Sequence(index * WINDOW_SEQUENCES);
        for index in 0..5 * BLOCKS_MAX as u64 {
            blocks.insert(sequence(index), Timestamp(if index == 1001 { 5 } else { 9 }));
            assert!(blocks.due_at.len() <= BLOCKS_MAX);
        }
        assert_eq!(blocks.take_due(Sequence(0), Timestamp(4)), None);
        assert_eq!(blocks.take_due(Sequence(0), Timestamp(5)), Some(sequence(1000)..sequence(1008)));
        assert_eq!(blocks.take_due(Sequence(0), Timestamp(5)), None);
    }
}
