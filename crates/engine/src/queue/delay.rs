//! The queue setting `delay`, which holds back every message for the same time.
//!
//! Publish times grow with the sequence, so the messages that the delay still holds back are the queue's
//! last ones. They stay untracked. The queue only remembers [`DelayedRun`]s of messages that were published
//! at about the same time, and has one timer, for the first run.
//!
//! Invariants:
//! - Untracked messages become ready in sequence order, and never before their publish time plus the delay,
//!   unless they are promoted. They become ready at most a thousandth of the delay late.
//! - A changed delay applies to the messages that are still held back. Ready messages stay ready.

use bbq_types::{DelayedRun, Millis, Priority, Sequence, Timestamp};

use super::state::Queue;
use crate::index::Timers;

/// The sequence under which the timer of a queue's `delay` is indexed. No message has it.
pub(crate) const QUEUE_DELAY_TIMER: Sequence = Sequence(0);
/// The publishes within this fraction of the delay share a run.
const RUNS_PER_DELAY: u64 = 1000;
/// Bounds the queue's row in the store even while timers lag.
const RUNS_MAX: usize = 1024;

impl Queue {
    /// The sequence from which the queue's `delay` holds back untracked messages.
    #[must_use]
    pub fn delay_barrier(&self) -> Option<Sequence> {
        self.record.delayed_runs.front().map(|run| run.first)
    }

    /// The number of messages that the queue's `delay` holds back.
    #[must_use]
    pub fn held_back_count(&self) -> u64 {
        self.held_back_count
    }

    /// Whether the queue's `delay` holds back the message. Only meaningful for an untracked message.
    #[must_use]
    pub fn is_held_back(&self, sequence: Sequence) -> bool {
        self.delay_barrier().is_some_and(|barrier| sequence >= barrier)
    }

    /// When the queue's `delay` ends for an untracked message. `None` if it has ended.
    #[must_use]
    pub fn held_back_until(&self, sequence: Sequence) -> Option<Timestamp> {
        let run = self.record.delayed_runs.get(self.run_index(sequence)?)?;
        Some(run.published_at.after(self.settings().delay))
    }

    /// When the queue's `delay` next ends for a message.
    pub(crate) fn next_delay_end(&self) -> Option<Timestamp> {
        self.held_back_until(self.delay_barrier()?)
    }

    fn run_index(&self, sequence: Sequence) -> Option<usize> {
        self.record.delayed_runs.partition_point(|run| run.first <= sequence).checked_sub(1)
    }

    /// Holds back newly published messages, if the queue has a delay.
    pub(super) fn hold_back(&mut self, run: DelayedRun) {
        let delay = self.settings().delay;
        if delay == Millis(0) || run.messages == 0 {
            return;
        }
        let slot = |at: Timestamp| at.0 / delay.0.div_ceil(RUNS_PER_DELAY);
        let runs = &mut self.record.delayed_runs;
        let is_full = runs.len() >= RUNS_MAX;
        match runs.back_mut().filter(|last| is_full || slot(last.published_at) == slot(run.published_at)) {
            Some(last) => {
                last.published_at = run.published_at;
                last.messages += run.messages;
            }
            None => runs.push_back(run),
        }
        self.held_back_count += run.messages;
    }

    /// Records that an untracked message is removed, or becomes tracked.
    pub(super) fn uncount_held_back(&mut self, sequence: Sequence) {
        let run = self.run_index(sequence).and_then(|index| self.record.delayed_runs.get_mut(index));
        if let Some(run) = run.filter(|run| run.messages > 0) {
            run.messages -= 1;
            self.held_back_count -= 1;
        }
    }

    /// Makes the messages ready whose delay has ended.
    pub(crate) fn end_due_delays(&mut self, now: Timestamp) {
        while self.next_delay_end().is_some_and(|at| at <= now) {
            self.release_first_run();
        }
    }

    /// Ends the delay of `last` and of all messages before it, and returns how many there were.
    pub(crate) fn end_delays_through(&mut self, last: Sequence) -> u64 {
        let held_back_before = self.held_back_count;
        while let Some(first) = self.delay_barrier().filter(|&first| first <= last) {
            let end = self.record.delayed_runs.get(1).map_or(self.record.next_sequence, |run| run.first);
            if end <= last.next() {
                self.release_first_run();
                continue;
            }
            let released = self.untracked_count_bound(first, last);
            if let Some(run) = self.record.delayed_runs.front_mut() {
                let released = released.min(run.messages);
                (run.first, run.messages) = (last.next(), run.messages - released);
                self.held_back_count -= released;
            }
        }
        held_back_before - self.held_back_count
    }

    /// An upper bound on the number of untracked messages in `first..=last`. It is exact unless messages with
    /// a priority or a delay of their own have left the range.
    fn untracked_count_bound(&self, first: Sequence, last: Sequence) -> u64 {
        let Some(cursor) = self.record.sub_queues.min_cursor() else { return 0 };
        let first = first.max(cursor);
        let deleted = Priority::descending()
            .flat_map(|priority| self.deleted_from(priority, first).take_while(|&other| other <= last));
        let tracked = self.tracked_from(first).take_while(|&(&other, _)| other <= last);
        last.next().0.saturating_sub(first.0).saturating_sub((deleted.count() + tracked.count()) as u64)
    }

    fn release_first_run(&mut self) {
        self.held_back_count -= self.record.delayed_runs.pop_front().map_or(0, |run| run.messages);
    }

    /// Applies a changed `delay` to the messages that are held back.
    pub(crate) fn apply_new_delay(&mut self, now: Timestamp) {
        self.end_due_delays(now);
        self.held_back_count = 0;
        for run in std::mem::take(&mut self.record.delayed_runs) {
            self.hold_back(run);
        }
    }

    /// Updates the queue's entry in `timers` after its first run or its delay has changed.
    pub(crate) fn update_delay_timer(&mut self, timers: &mut Timers) {
        let id = self.record.id;
        let next = self.next_delay_end();
        let previous = std::mem::replace(&mut self.delay_timer, next);
        if previous != next {
            if let Some(at) = previous {
                timers.remove(at, id, QUEUE_DELAY_TIMER);
            }
            if let Some(at) = next {
                timers.insert(at, id, QUEUE_DELAY_TIMER);
            }
        }
    }

    pub(super) fn verify_delay(&self) {
        let runs = &self.record.delayed_runs;
        assert!(runs.is_empty() || self.settings().delay > Millis(0), "held back without a delay");
        let in_order =
            |a: &&DelayedRun, b: &&DelayedRun| a.first < b.first && a.published_at <= b.published_at;
        assert!(runs.iter().is_sorted_by(in_order), "delayed runs are out of order");
        assert_eq!(self.held_back_count, runs.iter().map(|run| run.messages).sum(), "wrong held-back count");
        let untracked = self.record.sub_queues.messages() - self.deleted_count() as u64;
        assert!(self.held_back_count <= untracked, "more messages are held back than exist");
    }
}
