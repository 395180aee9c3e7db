//! Decides which nodes this node trusts as members. No I/O.
//!
//! Normally these are the members in its own committed configuration. That list is out of date if the node
//! was away, so the node also asks the members that it knows for theirs. One of them may have been removed
//! meanwhile, and may lie. Therefore:
//! - A reported list is used only until the node's own log has caught up with it. It is neither stored nor
//!   passed on.
//! - A member is distrusted if at least as many newer lists omit it as contain it. The list of a distrusted
//!   member does not count. If two members only contradict each other, both are distrusted, because waiting
//!   is safer than following the wrong one.
//! - This node counts as removed, or as an old copy, only if its own log or a majority of its peers says so.
//!
//! A key is trusted at one address only. A member's new address counts only if the member has more moves than are
//! known, so the copy of its data directory that stayed behind never gets its place back.

use std::collections::{BTreeMap, BTreeSet};

use bbq_raft::Node;

use super::identity::NodeIdentity;

/// The members of a committed configuration.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(super) struct MemberList {
    /// The configuration's index.
    #[prost(uint64, tag = "1")]
    pub(super) index: u64,
    /// Empty in the reply to a node that is not a member.
    #[prost(message, repeated, tag = "2")]
    pub(super) nodes: Vec<Node>,
    /// In the reply to a member, that member as the sender knows it.
    #[prost(message, optional, tag = "3")]
    pub(super) receiver: Option<Node>,
}

impl MemberList {
    pub(super) fn new(index: u64, nodes: Vec<Node>) -> Self {
        Self { index, nodes, receiver: None }
    }

    fn contains(&self, node: &Node) -> bool {
        self.nodes.iter().any(|member| is_same_node(member, node))
    }
}

pub(super) fn is_same_node(a: &Node, b: &Node) -> bool {
    a.id == b.id && a.public_key == b.public_key
}

/// This node's identity, and what it knows about the members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Trust {
    identity: NodeIdentity,
    /// The latest list of each known peer, if it is newer than this node's own. It is kept while the peer is
    /// silent, or a liar would only have to wait until the others are unreachable.
    reports: BTreeMap<u64, MemberList>,
    /// The peers whose latest reply says that this node has moved elsewhere.
    copy_reports: BTreeSet<u64>,
    peers: Vec<Node>,
}

impl Trust {
    pub(super) fn new(identity: NodeIdentity) -> Self {
        let mut trust =
            Self { identity, reports: BTreeMap::new(), copy_reports: BTreeSet::new(), peers: Vec::new() };
        trust.decide();
        trust
    }

    pub(super) fn identity(&self) -> &NodeIdentity {
        &self.identity
    }

    /// The other nodes that count as members now.
    pub(super) fn peers(&self) -> &[Node] {
        &self.peers
    }

    pub(super) fn trusts(&self, node: &Node) -> bool {
        self.peers.iter().any(|peer| is_same_node(peer, node))
    }

    /// Changes the identity other than through the member list.
    pub(super) fn edit(&mut self, change: impl FnOnce(&mut NodeIdentity)) {
        change(&mut self.identity);
        self.decide();
    }

    /// Takes the members from this node's own committed configuration, unless it knows newer ones.
    pub(super) fn on_config(&mut self, list: MemberList) {
        let identity = &mut self.identity;
        if list.index < identity.members_index || identity.is_removed {
            return;
        }
        identity.is_removed = list.nodes.iter().all(|node| node.id != identity.node);
        identity.resolved.retain(|name, _| list.nodes.iter().any(|node| node.address == *name));
        // An address that the configuration has changed is at least as new, unless it has fewer moves.
        identity.located.retain(|located| {
            let listed = list.nodes.iter().find(|node| node.id == located.id);
            listed.is_some_and(|node| located.moves > node.moves || identity.members.contains(node))
        });
        let own = list.nodes.iter().find(|node| node.id == identity.node).cloned();
        (identity.members, identity.members_index) = (list.nodes, list.index);
        if let Some(own) = own
            && self.is_superseded_by(&own)
        {
            self.retire(own.address);
        }
        self.decide();
    }

    /// Compares this node with `known`, the cluster's entry for it. At the same address, it takes over a higher count
    /// of moves, which a rollback may have made it forget.
    fn is_superseded_by(&mut self, known: &Node) -> bool {
        if known.address == self.identity.address {
            self.identity.moves = self.identity.moves.max(known.moves);
            self.identity.accepted_moves = self.identity.accepted_moves.max(known.moves);
        }
        known.supersedes(&self.identity.as_node())
    }

    fn retire(&mut self, moved_to: String) {
        self.identity.is_removed = true;
        self.identity.moved_to = Some(moved_to);
    }

    /// Takes the word of the owner of `public_key` that it runs at `address`, after `moves` changes of its address.
    ///
    /// # Errors
    /// The member as it is known, if the claim comes from an old copy of it.
    pub(super) fn on_claim(
        &mut self,
        public_key: &[u8],
        address: &str,
        moves: Option<u64>,
    ) -> Result<(), Node> {
        let Some(known) = self.peers.iter().find(|peer| peer.public_key == public_key) else { return Ok(()) };
        let moves = match moves {
            _ if known.address == address => known.moves.max(moves.unwrap_or(0)),
            Some(moves) if moves > known.moves => moves,
            Some(_) => return Err(known.clone()),
            // Release 0.1.0 counts no moves, and may restart at a new address during a rolling upgrade.
            None => 0,
        };
        let claimed = Node { address: address.to_owned(), moves, ..known.clone() };
        if claimed != *known {
            self.identity.located.retain(|node| node.id != claimed.id);
            self.identity.located.push(claimed);
            self.decide();
        }
        Ok(())
    }

    pub(super) fn located(&self) -> &[Node] {
        &self.identity.located
    }

    /// `node` with the address at which it was last found.
    pub(super) fn with_current_address(&self, node: &Node) -> Node {
        self.located().iter().find(|located| is_same_node(located, node)).unwrap_or(node).clone()
    }

    /// Takes the reply of the peer `from`.
    pub(super) fn on_report(&mut self, from: u64, list: MemberList) {
        self.copy_reports.remove(&from);
        if let Some(known) = &list.receiver
            && self.is_superseded_by(known)
        {
            self.copy_reports.insert(from);
            if self.copy_reports.len() * 2 > self.identity.peers().count() {
                self.retire(known.address.clone());
            }
        }
        self.reports.insert(from, list);
        self.decide();
    }

    /// The peers that say that this node was removed.
    pub(super) fn removal_reports(&self) -> Vec<u64> {
        self.reports.iter().filter(|(_, list)| list.nodes.is_empty()).map(|(id, _)| *id).collect()
    }

    /// Two peers of which each says that the other was removed. One of them lies.
    pub(super) fn contradiction(&self) -> Option<(u64, u64)> {
        let omits = |a: &Node, b: &Node| self.lists().any(|(from, list)| from == a.id && !list.contains(b));
        let mut pairs = self.identity.peers().flat_map(|a| self.identity.peers().map(move |b| (a, b)));
        pairs.find(|(a, b)| a.id < b.id && omits(a, b) && omits(b, a)).map(|(a, b)| (a.id, b.id))
    }

    fn lists(&self) -> impl Iterator<Item = (u64, &MemberList)> {
        self.reports.iter().filter(|(_, list)| !list.nodes.is_empty()).map(|(from, list)| (*from, list))
    }

    fn decide(&mut self) {
        let own = &self.identity;
        self.reports
            .retain(|from, list| list.index > own.members_index && own.peers().any(|it| it.id == *from));
        if self.removal_reports().len() * 2 > own.peers().count() {
            self.identity.is_removed = true;
        }
        let own = &self.identity;
        let distrusted = self.distrusted();
        let credible = self.lists().filter(|(from, _)| !distrusted.contains(from));
        let newest =
            credible.max_by_key(|(_, list)| list.index).map_or(&own.members, |(_, list)| &list.nodes);
        let is_peer = |node: &&Node| !own.is_removed && node.id != own.node && !distrusted.contains(&node.id);
        self.peers = newest.iter().filter(is_peer).map(|node| self.with_current_address(node)).collect();
    }

    /// The known peers that the others report as removed. Those with the most lists against them go first, so
    /// that their own lists no longer count against anybody.
    fn distrusted(&self) -> BTreeSet<u64> {
        let mut distrusted = BTreeSet::new();
        loop {
            let margin = |peer: &Node| {
                let others = self.lists().filter(|(from, _)| *from != peer.id && !distrusted.contains(from));
                let (with, without): (Vec<_>, Vec<_>) = others.partition(|(_, list)| list.contains(peer));
                if without.is_empty() { None } else { without.len().checked_sub(with.len()) }
            };
            let suspects = self.identity.peers().filter(|peer| !distrusted.contains(&peer.id));
            let margins: Vec<_> = suspects.filter_map(|peer| Some((margin(peer)?, peer.id))).collect();
            let Some(&(highest, _)) = margins.iter().max() else { return distrusted };
            distrusted.extend(margins.iter().filter(|(margin, _)| *margin == highest).map(|(_, id)| *id));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(index: u64, ids: &[u8]) -> MemberList {
        let node = |&id: &u8| Node {
            id: id.into(),
            address: format!("node-{id}:1"),
            public_key: vec![id],
            moves: 0,
        };
        MemberList::new(index, ids.iter().map(node).collect())
    }

    /// Node 1, which knows `ids` as of index 10.
    fn knowing(ids: &[u8]) -> Trust {
        let mut trust =
            Trust::new(NodeIdentity::new(7, 1, "node-1:1".into(), "127.0.0.1:1".parse().unwrap()));
        trust.on_config(list(10, ids));
        trust
    }

    fn trusted(trust: &Trust) -> Vec<u64> {
        trust.peers().iter().map(|peer| peer.id).collect()
    }

    #[test]
    fn a_newer_list_serves_until_the_own_log_has_caught_up_and_is_not_stored() {
        let mut trust = knowing(&[1, 2, 3]);
        trust.on_report(2, list(9, &[1, 2]));
        trust.on_report(8, list(99, &[1, 8]));
        assert_eq!(trusted(&trust), [2, 3], "an older list and that of a non-member do not count");
        trust.on_report(2, list(20, &[1, 2, 4]));
        assert_eq!(trusted(&trust), [2, 4]);
        assert_eq!(trust.identity().members, list(10, &[1, 2, 3]).nodes);
        trust.on_config(list(15, &[1, 2, 3, 4]));
        assert_eq!(trusted(&trust), [2, 4]);
        trust.on_config(list(21, &[1, 2, 4, 5]));
        trust.on_config(list(15, &[1, 2, 3, 4]));
        assert_eq!(trusted(&trust), [2, 4, 5]);
    }

    #[test]
    fn the_forged_list_of_a_removed_member_ends_with_an_honest_one() {
        let mut trust = knowing(&[1, 2, 3]);
        trust.on_report(3, list(u64::MAX, &[1, 2, 3, 66]));
        trust.on_report(2, list(20, &[1, 2, 4]));
        assert_eq!((trusted(&trust), trust.contradiction()), (vec![2, 4], None));
    }

    #[test]
    fn two_members_that_contradict_each_other_are_both_distrusted_until_a_third_decides() {
        let mut trust = knowing(&[1, 2, 3, 4, 5]);
        trust.on_report(3, list(u64::MAX, &[1, 3, 66]));
        trust.on_report(2, list(20, &[1, 2, 4, 5, 6]));
        assert_eq!((trusted(&trust), trust.contradiction()), (vec![4, 5], Some((2, 3))));
        trust.on_report(4, list(20, &[1, 2, 4, 5, 6]));
        assert_eq!(trusted(&trust), [2, 4, 5, 6]);
    }

    #[test]
    fn a_list_that_gives_a_member_another_key_omits_that_member() {
        let mut trust = knowing(&[1, 2, 3]);
        let mut forged = list(u64::MAX, &[1, 2, 3]);
        forged.nodes[1].public_key = vec![66];
        trust.on_report(3, forged);
        assert_eq!(trusted(&trust), [3]);
    }

    fn address_of(trust: &Trust, id: u64) -> &str {
        &trust.peers().iter().find(|peer| peer.id == id).unwrap().address
    }

    /// The members 1 to 3 at `index`, of which `id` is at `address` after `moves`.
    fn moved(index: u64, id: usize, address: &str, moves: u64) -> MemberList {
        let mut list = list(index, &[1, 2, 3]);
        list.nodes[id - 1].address = address.to_owned();
        list.nodes[id - 1].moves = moves;
        list
    }

    #[test]
    fn once_a_move_is_known_no_copy_gets_the_place_back() {
        let mut trust = knowing(&[1, 2, 3]);
        trust.on_claim(&[3], "new:1", Some(1)).unwrap();
        let mut restarted = Trust::new(trust.identity().clone());
        let mut committed = trust.clone();
        committed.on_config(moved(11, 3, "new:1", 1));
        let mut committed_by_older_leader = trust.clone();
        committed_by_older_leader.on_config(moved(11, 3, "new:1", 0));
        for trust in [&mut trust, &mut restarted, &mut committed, &mut committed_by_older_leader] {
            assert_eq!(trust.on_claim(&[3], "node-3:1", Some(0)).unwrap_err().address, "new:1");
            assert!(trust.on_claim(&[3], "third:1", Some(1)).is_err(), "the old copy has moved too");
            assert_eq!(address_of(trust, 3), "new:1");
            trust.on_claim(&[3], "node-3:1", Some(2)).unwrap();
            assert_eq!(address_of(trust, 3), "node-3:1", "the node itself may move back");
            assert!(trust.on_claim(&[3], "new:1", Some(1)).is_err());
        }
    }

    #[test]
    fn only_a_move_that_the_cluster_has_accepted_counts_towards_the_next() {
        let move_to = |trust: &mut Trust, address: &str| {
            trust.edit(|own| own.move_to(address.to_owned(), own.listen));
            trust.identity().moves
        };
        let mut node = knowing(&[1, 2, 3]);
        let mut copy = node.clone();
        assert_eq!(move_to(&mut node, "new:1"), 1);
        node.on_config(moved(11, 1, "new:1", 1));
        assert_eq!(["other:1", "node-1:1"].map(|address| move_to(&mut copy, address)), [1, 1]);
        assert_eq!(move_to(&mut node, "third:1"), 2);
    }

    #[test]
    fn a_node_that_was_away_learns_of_a_move_from_another_member() {
        let mut trust = knowing(&[1, 2, 3]);
        trust.on_claim(&[3], "node-3:1", Some(0)).unwrap();
        trust.on_report(2, moved(11, 3, "new:1", 1));
        assert!(trust.on_claim(&[3], "node-3:1", Some(0)).is_err());
    }

    #[test]
    fn a_release_that_counts_no_moves_can_move_and_does_not_lock_out_a_count() {
        let mut trust = knowing(&[1, 2, 3]);
        trust.on_config(moved(11, 3, "new:1", 1));
        trust.on_claim(&[3], "third:1", None).unwrap();
        assert_eq!(address_of(&trust, 3), "third:1");
        trust.on_claim(&[3], "new:1", Some(1)).unwrap();
        assert_eq!(address_of(&trust, 3), "new:1");
    }

    #[test]
    fn an_old_copy_retires_on_the_word_of_a_majority_or_of_its_own_log() {
        let elsewhere = moved(11, 1, "new:1", 1);
        let report = MemberList { receiver: Some(elsewhere.nodes[0].clone()), ..elsewhere.clone() };
        let mut trust = knowing(&[1, 2, 3]);
        trust.on_report(2, report.clone());
        trust.on_report(2, report.clone());
        assert!(!trust.identity().is_removed);
        trust.on_report(3, report);
        assert!(trust.identity().is_removed && trust.peers().is_empty());

        let mut trust = knowing(&[1, 2, 3]);
        trust.on_config(elsewhere.clone());
        assert_eq!(trust.identity().moved_to.as_deref(), Some("new:1"));

        let mut trust = knowing(&[1, 2, 3]);
        trust.edit(|own| own.moves = 2);
        trust.on_config(elsewhere);
        assert!(!trust.identity().is_removed, "the node has moved again since that entry");
    }

    #[test]
    fn one_peer_cannot_remove_this_node_but_a_majority_or_its_own_log_can() {
        let mut trust = knowing(&[1, 2, 3]);
        trust.on_report(3, list(20, &[]));
        trust.on_report(2, list(9, &[]));
        assert!(!trust.identity().is_removed, "node 2 may not have heard of this node yet");
        assert_eq!((trusted(&trust), trust.removal_reports()), (vec![2, 3], vec![3]));
        trust.on_report(2, list(20, &[]));
        trust.on_config(list(30, &[1, 2, 3]));
        assert!(trust.identity().is_removed && trust.peers().is_empty());

        let mut trust = knowing(&[1, 2, 3]);
        trust.on_config(list(11, &[2, 3]));
        assert!(trust.identity().is_removed && trust.peers().is_empty());
    }
}
