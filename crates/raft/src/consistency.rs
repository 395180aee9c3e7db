//! The consistency check: finds replicas that have reached different states from the same log.
//!
//! Once a second, the leader computes [`Engine::checksum`](bbq_engine::Engine::checksum) after its last entry, and
//! attaches it to its messages. A follower learns of it no later than of the next entry. It computes its own when it
//! has applied the same entry, and attaches that. The log is not involved, so an idle cluster is checked too, and a
//! node that does not know the check is merely not compared. etcd's corruption check is similar.
//!
//! Invariant: only checksums of the same entry and the same range of queues are compared.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;

use bbq_types::{LogId, QueueId};

use crate::config::ClusterConfig;
use crate::replica::Replica;

/// The interval between the leader's checksums.
const CHECK_TICKS: u64 = 10;
/// How many of its checksums a leader keeps for followers that lag.
const RECENT_CHECKSUMS_MAX: usize = 64;

/// What a checksum covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Scope {
    /// The last entry that was applied.
    pub(super) entry: LogId,
    pub(super) first_queue: QueueId,
}

/// A node's checksum of its state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StateChecksum {
    pub(super) scope: Scope,
    pub(super) value: u64,
}

/// The result of comparing a follower with the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Comparison {
    scope: Scope,
    is_equal: bool,
}

/// Some nodes have another state than the leader. It displays as a text for operators, with the remedy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Inconsistency {
    /// The followers whose state differs from the leader's.
    pub followers: Vec<u64>,
    leader: u64,
    majority: Majority,
}

/// Where most members are known to be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Majority {
    WithLeader,
    AgainstLeader,
    Unknown,
}

impl fmt::Display for Inconsistency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { followers, leader, majority } = self;
        let names: Vec<_> = followers.iter().map(|id| format!("node {id}")).collect();
        let names = names.join(" and ");
        write!(f, "the replicas are inconsistent: after the same log entry, ")?;
        match majority {
            Majority::WithLeader => write!(
                f,
                "the state of {names} differs from that of the majority. As a leader, such a node could lose or \
                 repeat messages. Stop it, move its data directory aside for a bug report, and start it with an empty one"
            ),
            Majority::AgainstLeader => write!(
                f,
                "the state of the leader, node {leader}, differs from that of {names}, so it may be losing or \
                 repeating messages. Run `bbq cluster transfer-leader` now, and then follow `bbq cluster status`"
            ),
            Majority::Unknown => write!(
                f,
                "the state of {names} differs from that of the leader, node {leader}, and no majority is known to \
                 agree with either. Empty no data directory yet: start, upgrade or add the other nodes, and then \
                 follow `bbq cluster status`"
            ),
        }
    }
}

/// One node's part in the check, as the leader or as a follower.
#[derive(Default)]
pub(super) struct ConsistencyCheck {
    /// The checksum that this node attaches to its messages.
    own: Option<StateChecksum>,
    /// On a follower, the leader's checksum of an entry that is not applied yet.
    requested: Option<Scope>,
    /// On a leader, what it has found in its current term.
    findings: Option<Findings>,
}

#[derive(Default)]
struct Findings {
    term: u64,
    ticks: u64,
    /// The leader's checksums, oldest first.
    recent: VecDeque<StateChecksum>,
    next_queue: QueueId,
    by_follower: BTreeMap<u64, Comparison>,
    /// Updated before each new checksum, so that all followers have had the time to answer the previous one.
    inconsistency: Option<Inconsistency>,
}

impl ConsistencyCheck {
    pub(super) fn own_checksum(&self) -> Option<StateChecksum> {
        self.own
    }

    /// Notes the checksum in a message from the current leader.
    pub(super) fn on_leader_checksum(&mut self, StateChecksum { scope, .. }: StateChecksum) {
        let is_answered = self.own.is_some_and(|own| own.scope == scope);
        // A follower that lags keeps the oldest request, or it would never reach one.
        let is_busy = self.requested.is_some_and(|requested| requested.entry.term == scope.entry.term);
        if !is_answered && !is_busy {
            self.requested = Some(scope);
        }
    }

    /// Computes the requested checksum if `replica` is at its entry. A follower calls this between any two entries.
    pub(super) fn answer(&mut self, replica: &Replica) {
        let Some(scope) = self.requested else { return };
        let last = replica.last_id();
        if !replica.is_ready() || last.index < scope.entry.index {
            return;
        }
        self.requested = None;
        if last == scope.entry {
            self.own = Some(StateChecksum { scope, value: replica.engine.checksum(scope.first_queue).value });
        }
    }

    /// Compares the checksum in a follower's message with this leader's.
    pub(super) fn on_follower_checksum(&mut self, follower: u64, checksum: StateChecksum) {
        if let Some(findings) = &mut self.findings {
            findings.compare(follower, checksum);
        }
    }

    /// Forgets what this node has found as the leader.
    pub(super) fn stop_leading(&mut self) {
        self.findings = None;
    }

    /// One tick of the node `leader`, whose last entry is of its own term. No entry may be half applied.
    pub(super) fn lead(&mut self, leader: u64, config: &ClusterConfig, replica: &Replica) {
        let entry = replica.last_id();
        self.findings.take_if(|findings| findings.term != entry.term);
        let findings =
            self.findings.get_or_insert_with(|| Findings { term: entry.term, ..Findings::default() });
        let is_due = findings.ticks.is_multiple_of(CHECK_TICKS);
        findings.ticks += 1;
        if !is_due {
            return;
        }
        findings.conclude(leader, config);

        // A range that differs is checked again until it is equal, or its node is gone.
        let first_queue = findings.differing_range().unwrap_or(findings.next_queue);
        let checksum = replica.engine.checksum(first_queue);
        findings.next_queue = checksum.next_queue;
        let own = StateChecksum { scope: Scope { entry, first_queue }, value: checksum.value };
        if findings.recent.len() == RECENT_CHECKSUMS_MAX {
            findings.recent.pop_front();
        }
        findings.recent.push_back(own);
        self.own = Some(own);
    }

    /// `None` unless this node leads.
    pub(super) fn inconsistency(&self) -> Option<&Inconsistency> {
        self.findings.as_ref()?.inconsistency.as_ref()
    }

    /// The index at which this leader has last compared `follower`; 0 if it has not.
    pub(super) fn compared_index(&self, follower: u64) -> u64 {
        let comparison = self.findings.as_ref().and_then(|findings| findings.by_follower.get(&follower));
        comparison.map_or(0, |comparison| comparison.scope.entry.index)
    }
}

impl Findings {
    fn compare(&mut self, follower: u64, StateChecksum { scope, value }: StateChecksum) {
        let Some(own) = self.recent.iter().rev().find(|own| own.scope == scope) else { return };
        let new = Comparison { scope, is_equal: own.value == value };
        let old = self.by_follower.entry(follower).or_insert(new);
        // Another range says nothing about the one that differs.
        let hides_difference = !old.is_equal && old.scope.first_queue != scope.first_queue;
        if old.scope.entry.index <= scope.entry.index && !hides_difference {
            *old = new;
        }
    }

    fn differing_range(&self) -> Option<QueueId> {
        let difference = self.by_follower.values().find(|comparison| !comparison.is_equal)?;
        Some(difference.scope.first_queue)
    }

    /// Updates `inconsistency`, and logs a change.
    fn conclude(&mut self, leader: u64, config: &ClusterConfig) {
        self.by_follower.retain(|&follower, _| config.address(follower).is_some());
        let inconsistency = self.find_inconsistency(leader, config.nodes.len());
        if inconsistency == self.inconsistency {
            return;
        }
        match &inconsistency {
            Some(inconsistency) => {
                let index = self.recent.back().map_or(0, |own| own.scope.entry.index);
                tracing::error!(index, "{inconsistency}");
            }
            None => tracing::info!("no replica differs from the leader any more"),
        }
        self.inconsistency = inconsistency;
    }

    fn find_inconsistency(&self, leader: u64, members: usize) -> Option<Inconsistency> {
        let range = self.differing_range()?;
        let mut followers = Vec::new();
        let mut with_leader = 1;
        for (&follower, comparison) in &self.by_follower {
            if !comparison.is_equal {
                followers.push(follower);
            } else if comparison.scope.first_queue == range {
                with_leader += 1;
            }
        }
        let majority = if with_leader > members / 2 {
            Majority::WithLeader
        } else if followers.len() > members / 2 {
            Majority::AgainstLeader
        } else {
            Majority::Unknown
        };
        Some(Inconsistency { followers, leader, majority })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Node;

    const LEADER: u64 = 1;
    const RIGHT: u64 = 7;
    const WRONG: u64 = 8;

    fn checksum(index: u64, first_queue: u32, value: u64) -> StateChecksum {
        let scope = Scope { entry: LogId { term: 1, index }, first_queue: QueueId(first_queue) };
        StateChecksum { scope, value }
    }

    /// A leader that has checked the first range at the entries 5 and 7, and a second one at entry 6.
    fn findings() -> Findings {
        let recent = [checksum(5, 0, RIGHT), checksum(6, 4096, RIGHT), checksum(7, 0, RIGHT)];
        Findings { recent: recent.into(), ..Findings::default() }
    }

    fn conclude(findings: &mut Findings, members: &[u64]) -> Option<(Vec<u64>, Majority)> {
        let nodes = members.iter().map(|&id| Node { id, ..Node::default() }).collect();
        findings.conclude(LEADER, &ClusterConfig::new(1, nodes));
        findings.inconsistency.clone().map(|found| (found.followers, found.majority))
    }

    #[test]
    fn only_a_majority_decides_which_side_is_to_be_replaced() {
        for (third, expected) in [
            (checksum(5, 0, RIGHT), (vec![2], Majority::WithLeader)),
            (checksum(5, 0, WRONG), (vec![2, 3], Majority::AgainstLeader)),
            (checksum(6, 4096, RIGHT), (vec![2], Majority::Unknown)),
            (checksum(4, 0, WRONG), (vec![2], Majority::Unknown)),
        ] {
            let mut findings = findings();
            findings.compare(2, checksum(5, 0, WRONG));
            findings.compare(3, third);
            assert_eq!(conclude(&mut findings, &[1, 2, 3]), Some(expected));
        }
    }

    #[test]
    fn a_difference_lasts_until_its_range_is_equal_or_its_node_is_removed() {
        let mut findings = findings();
        findings.compare(2, checksum(5, 0, WRONG));
        findings.compare(2, checksum(6, 4096, RIGHT));
        assert!(conclude(&mut findings, &[1, 2, 3]).is_some());
        findings.compare(2, checksum(7, 0, RIGHT));
        findings.compare(2, checksum(5, 0, WRONG));
        assert_eq!(conclude(&mut findings, &[1, 2, 3]), None, "a late message counts for nothing");

        findings.compare(3, checksum(7, 0, WRONG));
        assert_eq!(conclude(&mut findings, &[1, 2, 4]), None);
    }

    #[test]
    fn a_follower_that_lags_keeps_its_oldest_request_until_the_leader_changes() {
        let mut check = ConsistencyCheck::default();
        check.on_leader_checksum(checksum(5, 0, RIGHT));
        check.on_leader_checksum(checksum(6, 0, RIGHT));
        assert_eq!(check.requested, Some(checksum(5, 0, RIGHT).scope));
        let scope = Scope { entry: LogId { term: 2, index: 4 }, first_queue: QueueId(0) };
        check.on_leader_checksum(StateChecksum { scope, value: RIGHT });
        assert_eq!(check.requested, Some(scope));
    }
}
