//! When a node campaigns, and for which term. The randomized election timeout (§5.2) is derived from a seed.
//!
//! raft-rs draws its timeout from the thread's random number generator, which would make simulations
//! irreproducible. It is therefore configured with the fixed timeout [`ELECTION_TICKS_MAX`]. When this node's
//! own, shorter timeout expires, the remaining ticks are delivered at once, and raft-rs starts the election.
//!
//! A vote takes two fsyncs on the candidate, and then two on each voter, which on a slow disk exceeds any timeout
//! that suits a fast one. The node therefore stops the timeout while a quorum waits for its disks.

use raft::eraftpb::{Message, MessageType};
use raft::{INVALID_ID, RawNode, StateRole, Storage};

/// The shortest election timeout. A leader also steps down if it hears from no quorum for this long.
pub(super) const ELECTION_TICKS: usize = 6;
/// The longest election timeout.
pub(super) const ELECTION_TICKS_MAX: usize = 2 * ELECTION_TICKS - 1;
/// The random low bits of a term. The others count elections.
const TERM_RANDOM_BITS: u32 = 24;

pub(super) struct ElectionTimeout {
    seed: u64,
}

impl ElectionTimeout {
    pub(super) fn new(seed: u64) -> Self {
        Self { seed }
    }

    /// The timeout during `term`, in `ELECTION_TICKS..=ELECTION_TICKS_MAX`.
    fn ticks(&self, term: u64) -> usize {
        ELECTION_TICKS + usize::try_from(self.hash(term) >> 33).unwrap_or_default() % ELECTION_TICKS
    }

    /// Ticks `node`, and starts an election if the timeout has expired.
    pub(super) fn tick<S: Storage>(&self, node: &mut RawNode<S>) {
        node.tick();
        let elapsed = node.raft.election_elapsed;
        if node.raft.state != StateRole::Leader && elapsed >= self.ticks(node.raft.term) {
            for _ in elapsed..ELECTION_TICKS_MAX {
                node.tick();
            }
            if node.raft.state == StateRole::Follower && node.raft.leader_id != INVALID_ID {
                // A learner does not campaign, so raft-rs would let it follow a silent leader for ever.
                node.raft.become_follower(node.raft.term, INVALID_ID);
            }
        }
    }

    /// Makes a follower forget its leader, so that it grants votes immediately, and shortens the rest of its
    /// timeout to between 1 and 4 ticks.
    pub(super) fn on_leader_lost<S: Storage>(&self, node: &mut RawNode<S>) {
        let term = node.raft.term;
        // Restarts the election timer. The vote is kept, because the term does not change.
        node.raft.become_follower(term, INVALID_ID);
        let remaining = 1 + usize::try_from((self.seed ^ term) % 4).unwrap_or_default();
        for _ in remaining..self.ticks(term) {
            node.tick();
        }
    }

    /// Makes a node that has just become a candidate campaign for a later term, whose low bits are random.
    ///
    /// Raft identifies an entry by its term and index, which requires that no term has two leaders. A node whose
    /// whole disk was rolled back has forgotten its votes, and could help to elect a second one; the logs would
    /// then differ without any node noticing. Terms may have gaps, so two candidates almost never take the same
    /// one, and the conflict is found.
    pub(super) fn raise_term<S: Storage>(&self, node: &mut RawNode<S>) {
        let round = ((node.raft.term - 1) >> TERM_RANDOM_BITS) + 1;
        let term = round << TERM_RANDOM_BITS | self.hash(node.raft.term) >> (64 - TERM_RANDOM_BITS);
        if node.raft.term < term {
            node.raft.become_follower(term - 1, INVALID_ID);
            // This starts an election without another pre-vote.
            let mut campaign = Message::default();
            campaign.set_msg_type(MessageType::MsgTimeoutNow);
            _ = node.raft.step(campaign);
        }
    }

    fn hash(&self, term: u64) -> u64 {
        (self.seed ^ term.wrapping_mul(0x9e37_79b9_7f4a_7c15)).wrapping_mul(0x2545_f491_4f6c_dd1d)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use raft::Config;
    use raft::eraftpb::{Message, MessageType};
    use raft::storage::MemStorage;

    use super::*;

    /// Node 1 of three, which has voted for node 2 and follows it in term 1.
    fn follower() -> RawNode<MemStorage> {
        let config = Config {
            id: 1,
            election_tick: ELECTION_TICKS,
            min_election_tick: ELECTION_TICKS_MAX,
            max_election_tick: ELECTION_TICKS_MAX + 1,
            pre_vote: true,
            ..Config::default()
        };
        let storage = MemStorage::new_with_conf_state((vec![1, 2, 3], vec![]));
        let mut node = RawNode::new(&config, storage, &crate::logger::to_tracing()).unwrap();
        for kind in [MessageType::MsgRequestVote, MessageType::MsgHeartbeat] {
            let mut message = Message { from: 2, to: 1, term: 1, ..Message::default() };
            message.set_msg_type(kind);
            node.step(message).unwrap();
        }
        node
    }

    fn ticks_until_campaign(timeout: &ElectionTimeout, node: &mut RawNode<MemStorage>) -> usize {
        let campaigns = |_: &usize| {
            timeout.tick(node);
            node.raft.state == StateRole::PreCandidate
        };
        (1..100).find(campaigns).expect("the node never campaigned")
    }

    #[test]
    fn candidates_that_start_from_the_same_term_take_different_later_ones() {
        let campaign = |seed| {
            let mut node = follower();
            node.raft.become_candidate();
            ElectionTimeout::new(seed).raise_term(&mut node);
            assert_eq!((node.raft.state, node.raft.vote), (StateRole::Candidate, 1));
            node.raft.term
        };
        let terms: BTreeSet<_> = (0..100).map(campaign).collect();
        assert!(terms.len() == 100 && terms.iter().all(|term| term >> TERM_RANDOM_BITS == 1));
    }

    #[test]
    fn a_learner_forgets_a_silent_leader() {
        let mut node = follower();
        let mut demotion = raft::eraftpb::ConfChange { node_id: 1, ..raft::eraftpb::ConfChange::default() };
        demotion.set_change_type(raft::eraftpb::ConfChangeType::AddLearnerNode);
        node.apply_conf_change(&demotion).unwrap();
        assert_eq!(node.raft.leader_id, 2);
        (0..ELECTION_TICKS_MAX).for_each(|_| ElectionTimeout::new(0).tick(&mut node));
        assert_eq!((node.raft.state, node.raft.leader_id), (StateRole::Follower, INVALID_ID));
    }

    #[test]
    fn the_seed_determines_the_timeout() {
        let mut seen = BTreeSet::new();
        for timeout in (0..100).map(ElectionTimeout::new) {
            let ticks = ticks_until_campaign(&timeout, &mut follower());
            assert_eq!(ticks, timeout.ticks(1));
            seen.insert(ticks);
        }
        assert_eq!(seen, (ELECTION_TICKS..=ELECTION_TICKS_MAX).collect());
    }

    #[test]
    fn a_follower_that_loses_its_leader_campaigns_early_and_keeps_its_vote() {
        let mut seen = BTreeSet::new();
        for timeout in (0..100).map(ElectionTimeout::new) {
            let mut node = follower();
            timeout.on_leader_lost(&mut node);
            assert_eq!((node.raft.leader_id, node.raft.term, node.raft.vote), (INVALID_ID, 1, 2));
            seen.insert(ticks_until_campaign(&timeout, &mut node));
        }
        assert_eq!(seen, (1..=4).collect());
    }
}
