//! Consumers that let a lease run out, and may be dead.

use std::collections::{BTreeMap, BTreeSet};

use bbq_types::{Duration, LeaseOwnerId, Sequence, Timestamp};

/// How long such a consumer gets nothing. By then both transports have given up a peer that is dead.
pub(super) const SILENT: Duration = Duration::seconds(11);
/// Messages of silent consumers that are remembered, because an ack may still come.
const LOST_MAX: usize = 4096;

#[derive(Debug, Default)]
pub(super) struct Silence {
    /// Until when each gets nothing.
    until: BTreeSet<(Timestamp, LeaseOwnerId)>,
    /// The messages whose leases ran out on them.
    lost: BTreeMap<Sequence, LeaseOwnerId>,
}

impl Silence {
    pub(super) fn begins(&mut self, lease_owner: LeaseOwnerId, now: Timestamp) {
        self.until.insert((now.after(SILENT), lease_owner));
    }

    pub(super) fn loses(&mut self, lease_owner: LeaseOwnerId, sequence: Sequence) {
        if self.lost.len() < LOST_MAX {
            self.lost.insert(sequence, lease_owner);
        }
    }

    /// Returns the consumer whose lease ran out on this message, which was acked after all.
    pub(super) fn acked(&mut self, sequence: Sequence) -> Option<LeaseOwnerId> {
        self.lost.remove(&sequence)
    }

    /// The next one that was silent for long enough. Once nobody is silent, late acks tell nothing new.
    pub(super) fn next_over(&mut self, now: Timestamp) -> Option<LeaseOwnerId> {
        if self.until.is_empty() {
            self.lost.clear();
        }
        let over = self.until.first().is_some_and(|&(until, _)| until <= now);
        let (_, lease_owner) = over.then(|| self.until.pop_first())??;
        Some(lease_owner)
    }

    pub(super) fn is_over(&self) -> bool {
        self.until.is_empty()
    }
}
