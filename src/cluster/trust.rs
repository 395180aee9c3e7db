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
//! - This node counts as removed only if its own log or a majority of its peers says so.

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
}

impl MemberList {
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
    /// The members that were found at another address than the listed one.
    located: Vec<Node>,
    peers: Vec<Node>,
}

impl Trust {
    pub(super) fn new(identity: NodeIdentity) -> Self {
        let mut trust = Self { identity, reports: BTreeMap::new(), located: Vec::new(), peers: Vec::new() };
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
        // An address that the configuration has changed is at least as new.
        let is_unchanged =
            |id| list.nodes.iter().any(|node| node.id == id && identity.members.contains(node));
        self.located.retain(|node| is_unchanged(node.id));
        (identity.members, identity.members_index) = (list.nodes, list.index);
        self.decide();
    }

    /// Notes that `public_key` was proved at `address`.
    pub(super) fn on_located(&mut self, public_key: &[u8], address: &str) {
        let Some(member) = self.identity.peers().find(|peer| peer.public_key == public_key) else { return };
        self.located.retain(|node| node.id != member.id);
        if member.address != address {
            self.located.push(Node { address: address.to_owned(), ..member.clone() });
        }
        self.decide();
    }

    pub(super) fn located(&self) -> &[Node] {
        &self.located
    }

    /// `node` with the address at which it was last found.
    pub(super) fn with_current_address(&self, node: &Node) -> Node {
        self.located.iter().find(|located| is_same_node(located, node)).unwrap_or(node).clone()
    }

    /// Takes the reply of the peer `from`.
    pub(super) fn on_report(&mut self, from: u64, list: MemberList) {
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
        let node = |&id: &u8| Node { id: id.into(), address: format!("node-{id}:1"), public_key: vec![id] };
        MemberList { index, nodes: ids.iter().map(node).collect() }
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
