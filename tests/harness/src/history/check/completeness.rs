//! The checks at the end of a history: every missing message must have an explanation.
//!
//! A message may be missing if it was acked, moved to another queue, purged, expired or dropped on overflow.
//! Atomicity is checked here too, because only the whole history shows whether a publish took effect.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::super::{Anomaly, Lease, Mode, Publish, Queue};
use super::{CLOCK_SLACK, Checker, Message};

#[derive(Default)]
pub(super) struct Completeness {
    /// The latest client time recorded.
    now: u64,
    drains: BTreeMap<Queue, Drain>,
    /// For queues that drop their oldest message on overflow: how many they may have dropped.
    excess: HashMap<Queue, Excess>,
    /// See `Event::AtMostOnceLeased`.
    pub(super) messages_may_return: bool,
}

struct Drain {
    started: usize,
    depth: u64,
    delivered: BTreeSet<u64>,
    /// The priority of the latest first attempt.
    priority: u32,
    /// The client time at which the queue was empty.
    empty: Option<u64>,
}

#[derive(Default)]
struct Excess {
    sent: usize,
    acked: usize,
    peak: usize,
    /// The events that invoked a publish while the queue may have been full.
    overflows: BTreeSet<usize>,
}

impl Completeness {
    pub(super) fn observe_time(&mut self, time: u64) {
        self.now = self.now.max(time);
    }

    /// Counts a publish. The peak of `sent - acked - bound` limits how many messages overflow can drop.
    pub(super) fn sent(&mut self, index: usize, queue: Queue, bound: Option<usize>) {
        let Some(bound) = bound else { return };
        let excess = self.excess.entry(queue).or_default();
        excess.sent += 1;
        let above_bound = excess.sent.saturating_sub(excess.acked + bound);
        excess.peak = excess.peak.max(above_bound);
        if above_bound > 0 {
            excess.overflows.insert(index);
        }
    }

    pub(super) fn acked(&mut self, queue: Queue) {
        if let Some(excess) = self.excess.get_mut(queue) {
            excess.acked += 1;
        }
    }

    pub(super) fn draining(&mut self, queue: Queue, depth: u64, started: usize) {
        self.drains.insert(
            queue,
            Drain { started, depth, delivered: BTreeSet::new(), priority: u32::MAX, empty: None },
        );
    }

    pub(super) fn drained(&mut self, queue: Queue, time: u64) {
        self.observe_time(time);
        if let Some(drain) = self.drains.get_mut(queue) {
            drain.empty = Some(time);
        }
    }

    pub(super) fn delivered(&mut self, queue: Queue, sequence: u64) {
        if let Some(drain) = self.drains.get_mut(queue) {
            drain.delivered.insert(sequence);
        }
    }

    /// Records a first attempt. Returns false if its priority exceeds the previous one in this drain.
    pub(super) fn next_priority(&mut self, queue: Queue, priority: u32) -> bool {
        let Some(drain) = self.drains.get_mut(queue) else { return true };
        let in_order = priority <= drain.priority;
        drain.priority = priority;
        in_order
    }

    /// The client time at which the contents of `queue` were last observed.
    fn last_observed(&self, queue: Queue) -> u64 {
        self.drains.get(queue).and_then(|drain| drain.empty).unwrap_or(self.now)
    }
}

impl Checker {
    pub(super) fn finish(&mut self, end: usize) {
        self.down(end);
        self.check_ordering();
        self.check_single_consumer(end);
        self.check_priorities();
        for (publishes, acks) in std::mem::take(&mut self.atomic_operations) {
            self.check_atomicity(end, &publishes, &acks);
        }
        let mut lost = Vec::new();
        let mut dropped: BTreeMap<Queue, Vec<u64>> = BTreeMap::new();
        for (&(queue, sequence), message) in &self.messages {
            let stored = message.confirmed.is_some() || !message.observed.is_empty();
            let acked = message.acks.values().any(|failed| !failed);
            let at_least_once = self.models[queue].mode == Mode::AtLeastOnce;
            let by = self.completeness.last_observed(queue) + CLOCK_SLACK;
            if stored && at_least_once && !acked && !self.may_be_gone(queue, sequence, end, by) {
                if self.models[queue].drop_oldest_at.is_some() {
                    dropped.entry(queue).or_default().push(sequence);
                } else {
                    lost.push((Anomaly::Lost, queue, sequence));
                }
            }
        }
        for (queue, dropped) in dropped {
            let peak = self.completeness.excess.get(queue).map_or(0, |excess| excess.peak);
            lost.extend(dropped.into_iter().skip(peak).map(|one| (Anomaly::Lost, queue, one)));
        }
        for (queue, drain) in &self.completeness.drains {
            if self.models[queue].mode == Mode::AtMostOnce {
                lost.extend(self.skipped(queue, drain).map(|one| (Anomaly::Skipped, *queue, one)));
            }
        }
        for (anomaly, queue, sequence) in lost {
            self.report(anomaly, queue, sequence, end);
        }
    }

    /// The messages that an at-most-once queue failed to deliver in a drain.
    ///
    /// A drain must deliver the reported depth, without gaps, up to the last known message. Earlier messages
    /// may have been lost with a consumer, if one was active. If messages may return to the queue, any can be such
    /// an earlier one.
    fn skipped(&self, queue: Queue, drain: &Drain) -> impl Iterator<Item = u64> {
        let of_queue = self.messages.range((queue, 0)..=(queue, u64::MAX));
        let known =
            of_queue.filter(|(_, message)| message.confirmed.is_some() || !message.observed.is_empty());
        let known: Vec<_> = known.map(|((_, sequence), message)| (*sequence, message)).collect();
        let first = drain.delivered.first().copied().filter(|_| !self.completeness.messages_may_return);
        let first = first.unwrap_or(u64::MAX);
        let last = known.last().map_or(0, |(sequence, _)| *sequence);
        let gaps = (first..=last).filter(|sequence| !drain.delivered.contains(sequence));
        let before = known.iter().filter(|(sequence, message)| {
            *sequence < first
                && message.observed.is_empty()
                && !self.may_have_been_sent(queue, message, drain)
        });
        let mut skipped: Vec<_> = gaps.chain(before.map(|(sequence, _)| *sequence)).collect();
        if skipped.is_empty() && u64::try_from(drain.delivered.len()) != Ok(drain.depth) {
            skipped.push(last);
        }
        skipped.into_iter()
    }

    fn may_have_been_sent(&self, queue: Queue, message: &Message, drain: &Drain) -> bool {
        let sent = message.id.and_then(|id| self.sent.get(&(queue, id)));
        sent.is_some_and(|sent| self.calls.count_active(queue, sent.index, drain.started) > 0)
    }

    /// Whether a message may have been moved, purged or expired before event `before` and time `by`. A move
    /// counts only if the message shows up in the other queue. Overflow is left to the caller.
    pub(super) fn may_be_gone(&self, queue: Queue, sequence: u64, before: usize, by: u64) -> bool {
        let Some(id) = self.messages[&(queue, sequence)].id else { return false };
        let moved = self.moved.contains_key(&(queue, id));
        let sent = self.sent.get(&(queue, id));
        let purged = sent.is_some_and(|sent| self.may_be_purged(queue, sequence, sent.index, before));
        // With a dead-letter queue, an expired message must show up there.
        let expires =
            sent.and_then(|sent| sent.options.expires).filter(|_| !self.has_downstream_queue(queue));
        moved || purged || expires.is_some_and(|time| time <= by)
    }

    /// Whether the queue may have overflowed between a message's publish and event `before`.
    pub(super) fn may_be_dropped(&self, queue: Queue, sequence: u64, before: usize) -> bool {
        let Some(excess) = self.completeness.excess.get(queue) else { return false };
        let sent = self.messages[&(queue, sequence)].id.and_then(|id| self.sent.get(&(queue, id)));
        sent.and_then(|sent| excess.overflows.range(sent.index..).next()).is_some_and(|index| *index < before)
    }

    fn check_atomicity(&mut self, end: usize, publishes: &[Publish], acks: &[Lease]) {
        let done = |check: &Self, one: &Publish| check.sequences.contains_key(&(one.queue, one.id));
        let happened = publishes.iter().any(|publish| done(self, publish));
        let absent = publishes.iter().filter(|publish| happened && !done(self, publish));
        let mut violations: Vec<_> = absent.map(|publish| (publish.queue, 0)).collect();
        for ack in acks {
            let message = self.message(*ack);
            let redelivered = message.observed.iter().any(|observed| observed.attempt > ack.attempt);
            if happened && redelivered || !happened && message.acked.contains(&ack.attempt) {
                violations.push((ack.queue, ack.sequence));
            }
            if !happened {
                message.acks.insert(ack.attempt, true);
            }
        }
        for (queue, sequence) in violations {
            self.report(Anomaly::NotAtomic, queue, sequence, end);
        }
    }
}
