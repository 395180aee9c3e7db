//! The state of the peers, learned from their messages: who is reachable, their latest reports, and how far
//! this node is behind the leader.
//!
//! Time is counted in Raft ticks, which keeps it deterministic.

use std::collections::{BTreeMap, VecDeque};

use super::message::NodeReport;

/// The number of ticks without a message after which the leader considers a peer unreachable.
pub(super) const UNREACHABLE_TICKS: u64 = 5;
/// The limit that replaces [`UNREACHABLE_TICKS`] on a node that is not the leader. It is longer because such
/// nodes exchange messages with each other only during elections.
pub(super) const UNREACHABLE_TICKS_NOT_LEADER: u64 = 25;

/// How far a node is behind the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyncState {
    /// The node has applied what the leader had committed about a second ago, and at least what it had
    /// committed at its first heartbeat. Under load, a follower never has the very latest entries.
    CaughtUp,
    /// The node has caught up, but the cluster still lacks it as a voter.
    AwaitingPromotion,
    /// The node is receiving missing entries, or has not heard from a leader yet.
    CatchingUp,
    /// The node is behind, and gets no entries because its disk is nearly full.
    OutOfSpace,
    /// The leader has purged entries that the node needs, or the node has no disk space for them.
    NeedsSnapshot,
}

pub(super) struct PeerTracker {
    /// Ticks since startup.
    ticks: u64,
    /// The tick of each peer's latest message.
    last_contact: BTreeMap<u64, u64>,
    reports: BTreeMap<u64, NodeReport>,
    needs_snapshot: bool,
    /// The commit index that the leader's latest heartbeat reported.
    leader_commit: Option<u64>,
    /// The recent values of `leader_commit`.
    leader_commits: RecentCommits,
    /// The index of the last committed entry that the replica has applied.
    applied_index: u64,
    /// The tick of the last append from the leader.
    last_append: u64,
}

impl PeerTracker {
    pub(super) fn new() -> Self {
        Self {
            ticks: 0,
            last_contact: BTreeMap::new(),
            reports: BTreeMap::new(),
            needs_snapshot: false,
            leader_commit: None,
            leader_commits: RecentCommits::default(),
            applied_index: 0,
            last_append: 0,
        }
    }

    pub(super) fn tick(&mut self) {
        self.ticks += 1;
        if let Some(commit_index) = self.leader_commit {
            self.leader_commits.record(commit_index);
        }
    }

    pub(super) fn on_message(&mut self, node: u64, report: NodeReport) {
        self.last_contact.insert(node, self.ticks);
        self.reports.insert(node, report);
    }

    pub(super) fn on_disconnect(&mut self, node: u64) {
        self.last_contact.remove(&node);
    }

    /// Records the report in a heartbeat of the current leader. The report in an append would not do: on a slow
    /// link it is outdated when it arrives.
    pub(super) fn on_heartbeat(&mut self, report: NodeReport) {
        // A new leader does not know the commit index until it has committed an entry of its term (§8).
        if !report.is_established {
            return;
        }
        if self.leader_commit.is_none() {
            self.leader_commits.record(report.commit_index);
        }
        self.leader_commit = Some(report.commit_index);
    }

    /// Records that the replica has applied the committed entries up to `index`.
    pub(super) fn on_applied(&mut self, index: u64) {
        self.applied_index = index;
    }

    /// Whether this node has accepted no append for a while.
    pub(super) fn gets_no_entries(&self) -> bool {
        self.ticks > self.last_append + UNREACHABLE_TICKS
    }

    /// Records an accepted append.
    pub(super) fn on_append(&mut self) {
        self.last_append = self.ticks;
        self.needs_snapshot = false;
    }

    /// Records that the leader offered a snapshot instead of entries.
    pub(super) fn on_snapshot(&mut self) {
        self.needs_snapshot = true;
    }

    pub(super) fn sync_state(&self) -> SyncState {
        if self.needs_snapshot {
            SyncState::NeedsSnapshot
        } else if self.leader_commit.is_some() && self.applied_index >= self.leader_commits.oldest() {
            SyncState::CaughtUp
        } else {
            SyncState::CatchingUp
        }
    }

    /// Ticks since startup.
    pub(super) fn ticks(&self) -> u64 {
        self.ticks
    }

    /// Whether `node` sent a message in the last `window_ticks` ticks.
    pub(super) fn had_contact_within(&self, node: u64, window_ticks: u64) -> bool {
        self.last_contact.get(&node).is_some_and(|tick| tick + window_ticks > self.ticks)
    }

    pub(super) fn report(&self, node: u64) -> Option<NodeReport> {
        self.reports.get(&node).copied()
    }
}

/// A node is catching up if it lacks an entry that was committed this many ticks ago. Unlike a number of
/// entries, a time does not depend on their size.
const LAG_TICKS_MAX: usize = 10;

/// The commit index at each of the last [`LAG_TICKS_MAX`] ticks, or at more ticks on a slow disk.
#[derive(Default)]
pub(super) struct RecentCommits {
    indexes: VecDeque<u64>,
    write_ticks: usize,
}

impl RecentCommits {
    /// Sets how long a write may take on a healthy disk. A node that lags by one write is not catching up.
    pub(super) fn set_write_ticks(&mut self, ticks: u32) {
        self.write_ticks = ticks as usize;
    }

    pub(super) fn record(&mut self, commit_index: u64) {
        while self.indexes.len() >= LAG_TICKS_MAX.max(self.write_ticks) {
            self.indexes.pop_front();
        }
        self.indexes.push_back(commit_index);
    }

    pub(super) fn oldest(&self) -> u64 {
        self.indexes.front().copied().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Lets one tick pass, in which a heartbeat arrives.
    fn state_after(peers: &mut PeerTracker, commit_index: u64, applied_index: u64) -> SyncState {
        peers.tick();
        peers.on_heartbeat(NodeReport { is_established: true, commit_index, ..NodeReport::default() });
        peers.on_applied(applied_index);
        peers.sync_state()
    }

    #[test]
    fn heartbeats_without_appends_do_not_end_a_catch_up() {
        let mut peers = PeerTracker::new();
        for _ in 0..100 {
            assert_eq!(state_after(&mut peers, 50, 49), SyncState::CatchingUp);
        }
        assert_eq!(state_after(&mut peers, 50, 50), SyncState::CaughtUp);
    }

    #[test]
    fn under_load_a_node_has_caught_up_once_it_is_a_second_behind() {
        let mut peers = PeerTracker::new();
        // The node has its first backlog at tick 50, and would draw level at tick 100.
        let caught_up_at =
            (0..100).find(|tick| state_after(&mut peers, 1000 + 10 * tick, 20 * tick) == SyncState::CaughtUp);
        assert_eq!(caught_up_at, Some(90));
    }

    #[test]
    fn on_slow_disks_a_node_may_lag_by_one_write() {
        let mut commits = RecentCommits::default();
        commits.set_write_ticks(24);
        for index in 1..=100 {
            commits.record(index);
        }
        assert_eq!(commits.oldest(), 77);
        commits.set_write_ticks(0);
        commits.record(101);
        assert_eq!(commits.oldest(), 92);
    }

    #[test]
    fn the_commit_index_of_a_leader_counts_only_once_it_is_established() {
        let mut peers = PeerTracker::new();
        peers.on_applied(5);
        peers.on_heartbeat(NodeReport { commit_index: 5, ..NodeReport::default() });
        assert_eq!(peers.sync_state(), SyncState::CatchingUp);
    }

    #[test]
    fn a_snapshot_is_needed_until_an_append_fits() {
        let mut peers = PeerTracker::new();
        peers.on_snapshot();
        assert_eq!(state_after(&mut peers, 50, 5), SyncState::NeedsSnapshot);
        peers.on_append();
        assert_eq!(peers.sync_state(), SyncState::CatchingUp);
    }
}
