//! Checks priorities: no message is leased while one with a higher priority is ready.
//!
//! A message is certainly ready from its confirmation until its first attempt. Buffered queues are not
//! checked, because their messages may still wait for the fsync after the confirmation.

use std::collections::HashMap;

use super::super::{Anomaly, Durability, Lease, MessageOptions, Queue};
use super::Checker;
use super::leases::ObservedLease;

#[derive(Default)]
pub(super) struct Priorities(HashMap<Queue, Vec<LeaseRecord>>);

/// A lease. `granted` is in server time.
#[derive(Clone, Copy)]
struct LeaseRecord {
    sequence: u64,
    attempt: u32,
    priority: u32,
    granted: u64,
    index: usize,
    /// The event that opened its call, which precedes the lease.
    opened: usize,
    delayed: bool,
}

impl Checker {
    pub(super) fn record_priority(
        &mut self,
        index: usize,
        lease: Lease,
        observed: &ObservedLease,
        options: &MessageOptions,
    ) {
        let Lease { queue, sequence, attempt } = lease;
        if self.models[queue].durability == Durability::Buffered || self.is_tracking_limited && attempt > 1 {
            return;
        }
        let priority = options.priority;
        let granted = observed.granted;
        let opened = self.calls.get(observed.call).index;
        let delayed = options.not_before.is_some();
        let record = LeaseRecord { sequence, attempt, priority, granted, index, opened, delayed };
        self.priorities.0.entry(queue).or_default().push(record);
    }

    /// Reports priority inversions. Leases of the same millisecond have no order.
    pub(super) fn check_priorities(&mut self) {
        for (queue, mut granted) in std::mem::take(&mut self.priorities.0) {
            let first = |record: &&LeaseRecord| record.attempt == 1 && !record.delayed;
            let confirmed = |record: &LeaseRecord| self.messages.get(&(queue, record.sequence))?.confirmed;
            let waited =
                granted.iter().filter(first).filter_map(|record| Some((confirmed(record)?, *record)));
            let mut waited: Vec<_> = waited.collect();
            waited.sort_unstable_by_key(|(confirmed, _)| *confirmed);
            granted.sort_unstable_by_key(|record| record.opened);
            // By priority: the latest first lease among the messages confirmed so far.
            let mut until: HashMap<u32, u64> = HashMap::new();
            let mut waited = waited.into_iter().peekable();
            for record in granted {
                while let Some((_, first)) = waited.next_if(|(confirmed, _)| *confirmed < record.opened) {
                    let until = until.entry(first.priority).or_default();
                    *until = first.granted.max(*until);
                }
                let outranks =
                    |(priority, until): (&u32, &u64)| *priority > record.priority && *until > record.granted;
                if until.iter().any(outranks) {
                    self.report(Anomaly::PriorityInversion, queue, record.sequence, record.index);
                }
            }
        }
    }
}
