//! Checks of optional queue and message features: capacity, pauses, delays, a single active consumer, and the
//! reasons that dead letters carry.
//!
//! Comparisons between the clients' clock and the server's allow for [`CLOCK_SLACK`].

use std::collections::{HashMap, HashSet};

use super::super::{
    Anomaly, CallId, DeadLetterInfo, Delivered, Durability, Lease, MessageOptions, Mode, Queue,
};
use super::leases::ObservedLease;
use super::{CLOCK_SLACK, Checker};

#[derive(Default)]
pub(super) struct Features {
    /// For queues with a capacity: the messages that are certainly stored.
    present: HashMap<Queue, HashSet<u64>>,
    /// The start and end of each pause, in client time.
    pauses: HashMap<Queue, Vec<(u64, Option<u64>)>>,
}

impl Features {
    /// Notes that a message may be gone from now on.
    pub(super) fn forget(&mut self, queue: Queue, sequence: u64) {
        self.present.entry(queue).or_default().remove(&sequence);
    }

    pub(super) fn paused(&mut self, queue: Queue, time: u64) {
        self.pauses.entry(queue).or_default().push((time, None));
    }

    pub(super) fn resuming(&mut self, queue: Queue, time: u64) {
        if let Some((_, end)) = self.pauses.entry(queue).or_default().last_mut() {
            // The clock may have jumped back since an earlier attempt to resume.
            *end = Some(end.map_or(time, |earlier| earlier.min(time)));
        }
    }

    fn is_paused(&self, queue: Queue, time: u64) -> bool {
        let within = |(from, until): &(u64, Option<u64>)| {
            time > from + CLOCK_SLACK && until.is_none_or(|until| time + CLOCK_SLACK < until)
        };
        self.pauses.get(queue).is_some_and(|pauses| pauses.iter().any(within))
    }
}

impl Checker {
    /// Counts a message against its queue's capacity, if only an ack can remove it.
    pub(super) fn check_capacity(&mut self, index: usize, queue: Queue, sequence: u64) {
        let model = self.models[queue];
        let Some(limit) = model.reject_at.filter(|_| model.durability == Durability::Synced) else {
            return;
        };
        if !self.may_be_gone(queue, sequence, usize::MAX, u64::MAX) {
            let present = self.features.present.entry(queue).or_default();
            if present.insert(sequence) && u64::try_from(present.len()).is_ok_and(|count| count > limit) {
                self.report(Anomaly::CapacityExceeded, queue, sequence, index);
            }
        }
    }

    pub(super) fn check_features(
        &mut self,
        index: usize,
        lease: Lease,
        observed: &ObservedLease,
        options: &MessageOptions,
    ) {
        let Lease { queue, sequence, attempt } = lease;
        let model = self.models[queue];
        if model.mode == Mode::AtMostOnce {
            return;
        }
        if self.features.is_paused(queue, observed.granted) {
            self.report(Anomaly::DeliveredWhilePaused, queue, sequence, index);
        }
        self.record_priority(index, lease, observed, options);
        if attempt == 1 && !self.completeness.next_priority(queue, options.priority) {
            self.report(Anomaly::PriorityInversion, queue, sequence, index);
        }
        if options.not_before.is_some_and(|not_before| observed.granted + CLOCK_SLACK < not_before) {
            self.report(Anomaly::DeliveredEarly, queue, sequence, index);
        }
    }

    /// Reports consumers whose active periods overlap. Leases of the same millisecond have no order.
    pub(super) fn check_single_consumer(&mut self, end: usize) {
        let single = self.models.iter().filter(|(_, model)| model.single_active_consumer);
        for queue in single.map(|(queue, _)| *queue).collect::<Vec<_>>() {
            let mut before = 0;
            for (first, last) in self.active_periods(queue) {
                if first < before {
                    self.report(Anomaly::ConcurrentConsumers, queue, 0, end);
                }
                before = before.max(last);
            }
        }
    }

    /// The periods in which some call certainly was the active consumer, sorted. Each lasts from one of its
    /// leases to the next, unless the call may have yielded in between because a lease ran out.
    fn active_periods(&self, queue: Queue) -> Vec<(u64, u64)> {
        let mut by_call: HashMap<CallId, Vec<&ObservedLease>> = HashMap::new();
        let messages = self.messages.range((queue, 0)..=(queue, u64::MAX));
        for observed in messages.flat_map(|(_, message)| &message.observed) {
            by_call.entry(observed.call).or_default().push(observed);
        }
        let mut periods = Vec::new();
        for (call, mut leases) in by_call {
            leases.sort_unstable_by_key(|observed| observed.granted);
            periods.push((leases[0].granted, leases[0].granted));
            for next in 1..leases.len() {
                let from = leases[next - 1].granted;
                let until = leases[next].granted;
                // In a long gap, a lease that the consumer never saw may have run out.
                let may_have_yielded = until - from >= self.calls.get(call).lease
                    || leases[..next].iter().any(|observed| observed.may_have_run_out(until));
                periods.push((if may_have_yielded { until } else { from }, until));
            }
        }
        periods.sort_unstable();
        periods
    }

    /// Whether a message was dead-lettered with attempts or time left. Other reasons come from consumers,
    /// which may dead-letter any message that they hold.
    pub(super) fn is_premature_dead_letter(
        &self,
        delivered: &Delivered,
        observed: &ObservedLease,
        options: &MessageOptions,
    ) -> bool {
        let dead_letters_of = self.models[delivered.lease.queue].dead_letters_of;
        let Some((source, DeadLetterInfo { reason, attempts })) =
            dead_letters_of.zip(delivered.dead_letter.as_ref())
        else {
            return false;
        };
        match reason.as_str() {
            "max_attempts" => self.models[source].max_attempts != Some(*attempts),
            "time_to_live" => options.expires.is_none_or(|expires| observed.granted + CLOCK_SLACK < expires),
            _ => false,
        }
    }
}
