//! How much of the log replication may hold in memory, and the flow control that enforces it on the leader.
//!
//! raft-rs limits the number of unacknowledged appends, but an append is as large as its largest entry. So
//! [`SendWindows`] counts their bytes too.
//!
//! Invariant: every limit lets one entry through, whatever its size.

use std::collections::{BTreeMap, VecDeque};

use bbq_types::MemoryBudget;
use raft::{ProgressState, Raft, StateRole};

use super::RaftMessage;
use super::log::Log;

/// The maximum number of unacknowledged append messages per follower.
pub(super) const INFLIGHT_APPENDS_MAX: usize = 16;

/// The parts of [`MemoryBudget::replication`], in bytes. They overlap, because the cache, the messages in
/// flight and the journal's queue share the same entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReplicationLimits {
    /// The recent entries in memory. On a follower it also limits the entries that wait for the disk.
    pub(super) cache_bytes: usize,
    /// The unacknowledged entries for each follower.
    pub(super) window_bytes: usize,
    /// One read of old entries for a follower that is catching up.
    pub(super) read_bytes: usize,
    /// The messages that wait for the connection to one peer. Further ones are dropped.
    pub(crate) queue_bytes: usize,
}

impl ReplicationLimits {
    pub(crate) fn new(budget: MemoryBudget) -> Self {
        let part = |divisor: u64, most: usize| {
            usize::try_from(budget.replication() / divisor).map_or(most, |bytes| bytes.min(most))
        };
        Self {
            cache_bytes: part(3, 64 << 20),
            window_bytes: part(6, 16 << 20),
            read_bytes: part(16, 2 << 20),
            queue_bytes: part(3, 64 << 20),
        }
    }
}

/// The appends that each follower has been sent and has not acknowledged.
pub(super) struct SendWindows {
    window_bytes: usize,
    /// For each follower, the last index and the size of each append, oldest first.
    unacknowledged: BTreeMap<u64, VecDeque<(u64, usize)>>,
}

impl SendWindows {
    pub(super) fn new(limits: ReplicationLimits) -> Self {
        Self { window_bytes: limits.window_bytes, unacknowledged: BTreeMap::new() }
    }

    pub(super) fn record_sent(&mut self, sent: &RaftMessage) {
        if let Some(last) = sent.message.entries.last() {
            self.unacknowledged.entry(sent.to()).or_default().push_back((last.index, sent.entry_bytes()));
        }
    }

    /// Pauses the appends to each follower whose window is full, and resumes the others.
    pub(super) fn adjust(&mut self, raft: &mut Raft<Log>) {
        self.unacknowledged.retain(|&node, appends| {
            // In any other state, raft-rs sends one append at a time.
            let progress = raft.prs().get(node).filter(|progress| {
                raft.state == StateRole::Leader && progress.state == ProgressState::Replicate
            });
            let in_flight = progress.map_or(0..0, |progress| progress.matched + 1..progress.next_idx);
            appends.retain(|(last_index, _)| in_flight.contains(last_index));
            let is_full = appends.iter().map(|(_, bytes)| bytes).sum::<usize>() >= self.window_bytes;
            raft.adjust_max_inflight_msgs(node, if is_full { 1 } else { INFLIGHT_APPENDS_MAX });
            !appends.is_empty()
        });
    }
}
