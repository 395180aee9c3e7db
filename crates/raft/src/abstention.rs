//! Keeps a node that may have lost the end of its journal from electing a leader that lacks those entries.
//!
//! A torn last write and a damaged last record look the same, but only the second may have been acknowledged
//! (Alagappan et al., "Protocol-Aware Recovery for Consensus-Based Storage", FAST 2018, section 3.3). Raft's
//! election restriction (§5.4.1) relies on every voter knowing what it has acknowledged. Such a node
//! therefore asks its peers where their logs end, and takes part in an election only if no voter has a better
//! log than the candidate. After a power cut of all nodes, that is so as soon as all are back.
//!
//! The doubt ends when the node has everything that a leader had after the node's start.

use std::collections::BTreeMap;

use bbq_types::LogId;

/// The interval between two probes of a peer, in ticks.
pub(super) const PROBE_TICKS: u64 = 3;

/// The state of a node whose journal may have lost its tail.
pub(super) struct Abstention {
    /// The last entry that is known to have been durable on this node.
    floor: LogId,
    /// Identifies this start's probes. An older response may predate the entries that were lost.
    nonce: u64,
    /// The last entry of each peer that has responded.
    peer_logs: BTreeMap<u64, LogId>,
    /// A leader's term, and its last entry at its first response.
    target: Option<(u64, LogId)>,
}

impl Abstention {
    pub(super) fn new(floor: LogId, nonce: u64) -> Self {
        // Zero marks a response to no probe.
        Self { floor, nonce: nonce | 1, peer_logs: BTreeMap::new(), target: None }
    }

    pub(super) fn floor(&self) -> LogId {
        self.floor
    }

    pub(super) fn nonce(&self) -> u64 {
        self.nonce
    }

    /// Records that the log of `node` ends at `last`.
    pub(super) fn on_peer_log(&mut self, node: u64, last: LogId) {
        self.peer_logs.insert(node, last);
    }

    /// Records that the log of the leader of `term` ends at `last`.
    pub(super) fn on_leader_log(&mut self, term: u64, last: LogId) {
        if self.target.is_none_or(|(target_term, _)| target_term < term) {
            self.target = Some((term, last));
        }
    }

    /// The entry that ends the doubt once it is durable on this node.
    pub(super) fn target(&self) -> Option<LogId> {
        self.target.map(|(_, last)| last)
    }

    /// Whether a candidate whose log ends at `candidate` has every entry that this node may have lost and
    /// one of `other_voters` still has.
    pub(super) fn allows(&self, candidate: LogId, mut other_voters: impl Iterator<Item = u64>) -> bool {
        candidate >= self.floor
            && other_voters.all(|voter| self.peer_logs.get(&voter).is_some_and(|last| *last <= candidate))
    }
}
