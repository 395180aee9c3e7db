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

use bbq_engine::Checksum;
use bbq_types::{LogId, QueueId};

use crate::config::ClusterConfig;
use crate::replica::Replica;

/// The interval between the leader's checksums.
const CHECK_TICKS: u64 = 10;
/// How many of its checksums a leader keeps for followers that lag.
const RECENT_CHECKSUMS_MAX: usize = 64;

/// The log entry and the range of queues that a checksum covers.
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

/// One of the leader's checksums.
#[derive(Clone, Copy, Debug)]
struct Reference {
    checksum: StateChecksum,
    /// Where the next range starts; 0 after the last.
    next_queue: QueueId,
}

/// What the leader knows of a follower's state.
#[derive(Clone, Copy, Debug)]
struct Comparison {
    /// The latest comparison, or the one that found a difference.
    scope: Scope,
    is_equal: bool,
    /// The current round has found the queues before this one equal.
    equal_until: QueueId,
    /// The index at which the last round over all queues ended; 0 if none has.
    verified_index: u64,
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

impl Inconsistency {
    /// Whether `follower` is on the side that should not lead. Without a majority, that is not the leader's side.
    pub(super) fn is_outvoted(&self, follower: u64) -> bool {
        let differs = self.followers.contains(&follower);
        if self.majority == Majority::AgainstLeader { !differs } else { differs }
    }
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
                 agree with either. Empty no data directory and add no node, because an empty node only copies the \
                 leader. Start or upgrade the other members, or else let each side lead and look at its queues"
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
    recent: VecDeque<Reference>,
    by_follower: BTreeMap<u64, Comparison>,
    /// Whether the leader has sent a snapshot while its state was in doubt. Those who agree with it may be copies.
    has_spread: bool,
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
    pub(super) fn on_follower_checksum(&mut self, follower: u64, checksum: Option<StateChecksum>) {
        let Some(findings) = &mut self.findings else { return };
        match checksum {
            Some(checksum) => findings.compare(follower, checksum),
            // The follower has restarted, perhaps with another binary. A known difference stays until it is disproved.
            None => findings.by_follower.retain(|&node, comparison| node != follower || !comparison.is_equal),
        }
    }

    /// Notes that this leader gives another node a copy of its state.
    pub(super) fn on_snapshot_sent(&mut self) {
        if let Some(findings) = &mut self.findings {
            findings.on_snapshot_sent();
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
        let next_in_turn = findings.recent.back().map_or(QueueId(0), |latest| latest.next_queue);
        let first_queue = findings.differing_range().unwrap_or(next_in_turn);
        let Checksum { value, next_queue } = replica.engine.checksum(first_queue);
        let own = StateChecksum { scope: Scope { entry, first_queue }, value };
        if findings.recent.len() == RECENT_CHECKSUMS_MAX {
            findings.recent.pop_front();
        }
        findings.recent.push_back(Reference { checksum: own, next_queue });
        self.own = Some(own);
    }

    /// `None` unless this node leads.
    pub(super) fn inconsistency(&self) -> Option<&Inconsistency> {
        self.findings.as_ref()?.inconsistency.as_ref()
    }

    /// The index at which this leader last found all of the state of `follower` equal to its own. 0 if it has not since
    /// either of them started, or has found a difference since.
    pub(super) fn verified_index(&self, follower: u64) -> u64 {
        let comparison = self.findings.as_ref().and_then(|findings| findings.by_follower.get(&follower));
        comparison.map_or(0, |comparison| comparison.verified_index)
    }
}

impl Findings {
    fn compare(&mut self, follower: u64, StateChecksum { scope, value }: StateChecksum) {
        let Some(reference) = self.recent.iter().rev().find(|it| it.checksum.scope == scope) else { return };
        let unknown = Comparison { scope, is_equal: true, equal_until: QueueId(0), verified_index: 0 };
        let known = self.by_follower.entry(follower).or_insert(unknown);
        let is_outdated = scope.entry.index < known.scope.entry.index;
        // Another range says nothing about the one that differs.
        if is_outdated || !known.is_equal && known.scope.first_queue != scope.first_queue {
            return;
        }
        if value != reference.checksum.value {
            *known = Comparison { is_equal: false, ..unknown };
            return;
        }
        known.scope = scope;
        known.is_equal = true;
        // A follower that has missed a range must wait for the next round.
        if scope.first_queue <= known.equal_until {
            known.equal_until = reference.next_queue;
            if reference.next_queue == QueueId(0) {
                known.verified_index = scope.entry.index;
            }
        }
    }

    fn on_snapshot_sent(&mut self) {
        if self.inconsistency.as_ref().is_some_and(|found| found.majority != Majority::WithLeader) {
            self.has_spread = true;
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
        if inconsistency.is_none() {
            self.has_spread = false;
        }
        if inconsistency == self.inconsistency {
            return;
        }
        match &inconsistency {
            Some(inconsistency) => {
                let index = self.recent.back().map_or(0, |latest| latest.checksum.scope.entry.index);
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
        let majority = if with_leader > members / 2 && !self.has_spread {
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
        let reference = |index, first_queue, next_queue| Reference {
            checksum: checksum(index, first_queue, RIGHT),
            next_queue: QueueId(next_queue),
        };
        let recent = [reference(5, 0, 4096), reference(6, 4096, 0), reference(7, 0, 4096)];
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
    fn a_copy_of_a_leader_that_is_in_doubt_gives_it_no_majority() {
        let mut findings = findings();
        findings.compare(2, checksum(5, 0, WRONG));
        conclude(&mut findings, &[1, 2, 3]);
        findings.on_snapshot_sent();
        findings.compare(4, checksum(7, 0, RIGHT));
        assert_eq!(conclude(&mut findings, &[1, 2, 4]), Some((vec![2], Majority::Unknown)));
    }

    #[test]
    fn the_side_of_an_outvoted_leader_should_not_succeed_it() {
        let found = |majority| Inconsistency { followers: vec![2, 3, 4], leader: LEADER, majority };
        assert_eq!([2, 5].map(|node| found(Majority::AgainstLeader).is_outvoted(node)), [false, true]);
        assert_eq!([2, 5].map(|node| found(Majority::WithLeader).is_outvoted(node)), [true, false]);
    }

    #[test]
    fn a_follower_is_verified_only_after_every_range_and_until_it_restarts() {
        let mut check = ConsistencyCheck { findings: Some(findings()), ..ConsistencyCheck::default() };
        check.on_follower_checksum(2, Some(checksum(5, 0, RIGHT)));
        assert_eq!(check.verified_index(2), 0);
        for follower in [2, 3] {
            check.on_follower_checksum(follower, Some(checksum(6, 4096, RIGHT)));
        }
        assert_eq!([2, 3].map(|follower| check.verified_index(follower)), [6, 0]);
        check.on_follower_checksum(2, None);
        assert_eq!(check.verified_index(2), 0);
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
