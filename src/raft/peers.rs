//! A node's view of the others: which ones it hears from, their reports, and how far it is behind the leader.

use std::collections::BTreeMap;

use bbq_store::TornTail;

use super::message::NodeReport;

/// How many ticks a node does not vote whose journal had a torn tail. Mostly nobody was told of what was there. But a disk may have damaged
/// entries that this node had confirmed, and then those that still have them must choose the leader.
const TORN_TICKS: u64 = 100;
/// A node that was not heard of for so many ticks can't be reached.
pub(super) const SILENT_TICKS: u64 = 5;
/// The same while nobody leads: nodes only write to each other when one of them wants to.
pub(super) const VOTING_TICKS: u64 = 25;
/// A node with no more entries to get than this has all, as far as that matters.
const LACKS_MAX: u64 = 1000;

/// After hearing of the leader so often without getting entries, a node has all.
const QUIET_MIN: u32 = 5;

/// How far a node is behind the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyncState {
    /// It has all entries, or nearly.
    CaughtUp,
    /// It gets those that it lacks.
    CatchingUp,
    /// The leader does not have them any more, so this node needs a copy of the leader's state.
    NeedsSnapshot,
}

pub(super) struct PeerTracker {
    /// How often time has passed, and when each of them was heard of last.
    ticks: u64,
    heard: BTreeMap<u64, u64>,
    reports: BTreeMap<u64, NodeReport>,
    standing: SyncState,
    /// How often the leader was heard of since it sent entries last.
    quiet: u32,
    /// Until this tick the member does not vote, unless a leader has brought it up to date.
    abstains_until: u64,
}

impl PeerTracker {
    /// Nobody was heard of yet.
    pub(super) fn new(torn: Option<&TornTail>) -> Self {
        Self {
            ticks: 0,
            heard: BTreeMap::new(),
            reports: BTreeMap::new(),
            standing: SyncState::CatchingUp,
            quiet: 0,
            abstains_until: if torn.is_some() { TORN_TICKS } else { 0 },
        }
    }

    pub(super) fn tick(&mut self) {
        self.ticks += 1;
    }

    pub(super) fn hear(&mut self, node: u64, report: NodeReport) {
        self.heard.insert(node, self.ticks);
        self.reports.insert(node, report);
    }

    /// It closed its connection.
    pub(super) fn lose(&mut self, node: u64) {
        self.heard.remove(&node);
    }

    /// The leader wrote, and sent no entries.
    pub(super) fn heartbeat(&mut self) {
        self.quiet += 1;
        // It would have sent what the member lacks.
        if self.quiet > QUIET_MIN && self.standing == SyncState::CatchingUp {
            self.standing = SyncState::CaughtUp;
        }
    }

    /// The leader sent entries, and the member lacks so many more.
    pub(super) fn catch_up(&mut self, lacks: u64) {
        self.quiet = 0;
        self.standing = if lacks <= LACKS_MAX { SyncState::CaughtUp } else { SyncState::CatchingUp };
    }

    /// The leader can't send what the member lacks.
    pub(super) fn fall_behind(&mut self) {
        self.standing = SyncState::NeedsSnapshot;
    }

    pub(super) fn standing(&self) -> SyncState {
        self.standing
    }

    /// Whether the member must take no part in elections.
    pub(super) fn must_abstain(&self) -> bool {
        self.ticks < self.abstains_until && self.standing != SyncState::CaughtUp
    }

    /// Whether a node was heard of in the last `silence` ticks.
    pub(super) fn is_heard_of(&self, node: u64, silence: u64) -> bool {
        self.heard.get(&node).is_some_and(|heard| heard + silence > self.ticks)
    }

    pub(super) fn report(&self, node: u64) -> Option<NodeReport> {
        self.reports.get(&node).copied()
    }
}
