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

/// A node also counts as caught up after more than this many consecutive heartbeats without an append.
const IDLE_HEARTBEATS_MIN: u32 = 5;

/// How far a node is behind the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyncState {
    /// The node has all entries that were committed when the leader last sent it any.
    CaughtUp,
    /// The node is receiving missing entries.
    CatchingUp,
    /// The leader has purged entries that the node needs, or the node has no disk space for them.
    NeedsSnapshot,
}

pub(super) struct PeerTracker {
    /// Ticks since startup.
    ticks: u64,
    /// The tick of each peer's latest message.
    last_contact: BTreeMap<u64, u64>,
    reports: BTreeMap<u64, NodeReport>,
    sync_state: SyncState,
    /// Heartbeats since the last append from the leader.
    idle_heartbeats: u32,
    /// The tick of that append.
    last_append: u64,
}

impl PeerTracker {
    pub(super) fn new() -> Self {
        Self {
            ticks: 0,
            last_contact: BTreeMap::new(),
            reports: BTreeMap::new(),
            sync_state: SyncState::CatchingUp,
            idle_heartbeats: 0,
            last_append: 0,
        }
    }

    pub(super) fn tick(&mut self) {
        self.ticks += 1;
    }

    pub(super) fn on_message(&mut self, node: u64, report: NodeReport) {
        self.last_contact.insert(node, self.ticks);
        self.reports.insert(node, report);
    }

    pub(super) fn on_disconnect(&mut self, node: u64) {
        self.last_contact.remove(&node);
    }

    /// Records a heartbeat from a leader that knows this node's whole log to be committed.
    pub(super) fn on_heartbeat(&mut self) {
        self.idle_heartbeats += 1;
        // The leader would have sent any missing entries by now.
        if self.idle_heartbeats > IDLE_HEARTBEATS_MIN && self.sync_state == SyncState::CatchingUp {
            self.sync_state = SyncState::CaughtUp;
        }
    }

    /// Whether this node has accepted no append for a while.
    pub(super) fn gets_no_entries(&self) -> bool {
        self.ticks > self.last_append + UNREACHABLE_TICKS
    }

    /// Records an accepted append, after which the log is `lag` entries short of the leader's commit index.
    pub(super) fn on_append(&mut self, lag: u64) {
        (self.idle_heartbeats, self.last_append) = (0, self.ticks);
        self.sync_state = if lag == 0 { SyncState::CaughtUp } else { SyncState::CatchingUp };
    }

    /// Records that the leader offered a snapshot instead of entries.
    pub(super) fn on_snapshot(&mut self) {
        self.sync_state = SyncState::NeedsSnapshot;
    }

    pub(super) fn sync_state(&self) -> SyncState {
        self.sync_state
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

/// The commit index at each of the last [`LAG_TICKS_MAX`] ticks.
#[derive(Default)]
pub(super) struct RecentCommits(VecDeque<u64>);

impl RecentCommits {
    pub(super) fn record(&mut self, commit_index: u64) {
        if self.0.len() == LAG_TICKS_MAX {
            self.0.pop_front();
        }
        self.0.push_back(commit_index);
    }

    pub(super) fn oldest(&self) -> u64 {
        self.0.front().copied().unwrap_or_default()
    }
}
