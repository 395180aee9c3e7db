//! Decides when the expiry sweep reads a queue, and which part.
//!
//! A *round* reads the queue in sequence order. It starts at the front if something that earlier rounds have
//! seen is due, and otherwise at the *tail*, the messages that no round has seen. The queue's own TTL ends in
//! publish order, so a round stops at the first live message unless later ones have a TTL of their own. The
//! pause after a round grows with its length, which bounds the share of the CPU that sweeps take.
//!
//! Invariant: no waiting message expires before `earliest`, or before the tail is due.

use std::ops::Range;

use bbq_engine::Queue;
use bbq_types::{Millis, Sequence, Timestamp};

use super::window::{WindowSummary, should_pass_live_messages};

/// The shortest pause between two rounds.
const PAUSE_MIN: Millis = Millis(20);
/// Each millisecond of pause pays for this many messages that a round has read and left in the queue.
const MESSAGES_PER_PAUSE_MS: u64 = 50;

/// The expiry sweep of one queue. It exists only on the leader, and starts over after a restart.
#[derive(Debug)]
pub(super) struct ExpirySweep {
    /// The queue's TTL, from which the times were computed.
    time_to_live: Millis,
    /// The earliest expiry among the messages before the tail.
    earliest: Option<Timestamp>,
    /// Where the tail starts.
    tail: Sequence,
    /// No message of the tail was published before this time.
    tail_published_at: Timestamp,
    round: Option<Round>,
    /// The end of the pause.
    not_before: Timestamp,
}

#[derive(Debug)]
struct Round {
    /// The round removes what had expired at its start, so that messages with equal TTLs leave from the front.
    cutoff: Timestamp,
    /// The messages that are still to be checked for their TTL.
    remaining: Range<Sequence>,
    /// Where the round has arrived. It goes on past `remaining` while it can remove tombstones.
    position: Sequence,
    /// The number of messages that were read in vain.
    kept: u64,
}

impl ExpirySweep {
    pub(super) fn new(queue: &Queue) -> Self {
        Self {
            time_to_live: queue.settings().time_to_live,
            earliest: None,
            tail: Sequence(0),
            tail_published_at: Timestamp(0),

            round: None,
            not_before: Timestamp(0),
        }
    }

    /// Whether the queue's TTL has changed, so that nothing that the sweep knows holds any more.
    pub(super) fn is_outdated(&self, queue: &Queue) -> bool {
        self.time_to_live != queue.settings().time_to_live
    }

    pub(super) fn expect_expiry(&mut self, at: Timestamp) {
        self.earliest = Some(self.earliest.map_or(at, |earliest| earliest.min(at)));
    }

    fn tail_due_at(&self, queue: &Queue) -> Option<Timestamp> {
        if self.tail < queue.record().message_ttl_end {
            return Some(Timestamp(0));
        }
        if self.tail >= queue.next_sequence() {
            return None;
        }
        queue.settings().expires_at(self.tail_published_at, None)
    }

    /// When the next round starts.
    pub(super) fn next_round(&self, queue: &Queue) -> Option<Timestamp> {
        let tombstones = next_tombstones(queue, Sequence(0)).map(|_| Timestamp(0));
        [self.earliest, self.tail_due_at(queue), tombstones]
            .into_iter()
            .flatten()
            .min()
            .map(|at| at.max(self.not_before))
    }

    /// The time at which the current round started, if there is one.
    pub(super) fn cutoff(&self) -> Option<Timestamp> {
        self.round.as_ref().map(|round| round.cutoff)
    }

    /// The sequences to read next. Starts a round if one is due. `None` once the round has ended.
    pub(super) fn next_range(&mut self, queue: &Queue, now: Timestamp) -> Option<Range<Sequence>> {
        let end = queue.next_sequence();
        if self.round.is_none() && self.next_round(queue).is_some_and(|at| at <= now) {
            let start = if self.earliest.take_if(|at| *at <= now).is_some() {
                Sequence(0)
            } else if self.tail_due_at(queue).is_some_and(|at| at <= now) {
                self.tail
            } else {
                end
            };
            self.round = Some(Round { cutoff: now, remaining: start..end, position: Sequence(0), kept: 0 });
        }
        let round = self.round.as_ref()?;
        let for_ttl = if round.remaining.is_empty() { None } else { Some(round.remaining.start) };
        if let Some(start) = for_ttl.into_iter().chain(next_tombstones(queue, round.position)).min() {
            return Some(start..end);
        }
        self.not_before = now.after(PAUSE_MIN).after(Millis(round.kept / MESSAGES_PER_PAUSE_MS));
        self.round = None;
        None
    }

    /// Records what a window has shown.
    pub(super) fn record(&mut self, queue: &Queue, summary: &WindowSummary, now: Timestamp) {
        let range = &summary.range;
        if let Some(at) = summary.earliest {
            self.expect_expiry(at);
        }

        if range.contains(&self.tail) {
            self.tail = range.end;
            let is_empty = self.tail == queue.next_sequence();
            self.tail_published_at =
                if is_empty { now } else { self.tail_published_at.max(summary.published_at) };
        }
        let Some(round) = &mut self.round else { return };
        round.position = range.end;
        round.kept += summary.kept;
        if range.contains(&round.remaining.start) {
            round.remaining.start = if summary.is_rest_later { round.remaining.end } else { range.end };
        }
    }
}

/// Where tombstones at or after `from` may be ready to be removed.
fn next_tombstones(queue: &Queue, from: Sequence) -> Option<Sequence> {
    if queue.deleted_count() == 0 {
        return None;
    }
    let passes_live_messages = should_pass_live_messages(queue);
    let starts = queue.record().sub_queues.non_empty().filter_map(|(priority, record)| {
        let first = queue.deleted_from(priority, Sequence(0)).next().filter(|&first| first >= from)?;
        if passes_live_messages && !queue.is_held_back(first) {
            Some(record.cursor.max(from))
        } else {
            queue.is_next_untracked(priority, first).then_some(first)
        }
    });
    starts.min()
}
