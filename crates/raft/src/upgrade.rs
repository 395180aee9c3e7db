//! Decides when the [`ClusterVersion`] rises.
//!
//! Each node *offers* the highest version that its binary and its settings allow. The leader raises the cluster
//! version to the lowest offer, once nothing has held it back for a delay. A standalone server is the only member.
//!
//! The delay is counted in ticks, so neither a change of the wall clock nor a suspended process shortens it.

use std::time::Duration;

use bbq_store::DiskSpace;
use bbq_types::{ClusterVersion, Millis, Reloadable};

use crate::node::RaftNode;
use crate::replica::Replica;

/// A node's part in the choice of the cluster version.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UpgradeSettings {
    /// From `cluster.max_version`. 0 means no limit.
    pub max_version: Reloadable<u32>,
    /// From `cluster.version_delay_ms`.
    pub delay: Duration,
    /// The lowest offer among the peers of a cluster that this node founds.
    pub founding_offer: Option<ClusterVersion>,
    /// The length of `cluster.peers`. While the cluster is forming, a rise could lock out a peer that it needs.
    pub listed_peers: usize,
}

impl UpgradeSettings {
    /// The version at which a new installation starts.
    #[must_use]
    pub fn first_version(&self) -> ClusterVersion {
        self.offer().min(self.founding_offer.unwrap_or(ClusterVersion::NEWEST))
    }

    /// The highest version to which this node lets the cluster rise. The cluster may already be above it.
    #[must_use]
    pub fn offer(&self) -> ClusterVersion {
        match *self.max_version.get() {
            0 => ClusterVersion::NEWEST,
            max => ClusterVersion(max).clamp(ClusterVersion::BASELINE, ClusterVersion::NEWEST),
        }
    }
}

/// The cluster version as one node sees it.
#[derive(Clone, Debug)]
pub struct UpgradeStatus {
    pub version: ClusterVersion,
    /// See [`UpgradeSettings::offer`].
    pub offer: ClusterVersion,
    /// Tells the operator what the next rise waits for. `None` if no node is known to support a higher version.
    pub pending: Option<String>,
}

/// The leader's view of a voter or a learner.
#[derive(Clone, Copy, Debug)]
struct Member {
    /// `None` for a standalone server.
    id: Option<u64>,
    /// `None` while it is not connected: it may come back with another binary.
    offer: Option<ClusterVersion>,
    /// A rise rewrites the format of each data directory, and a failed write ends a node.
    can_write: bool,
}

/// The reason why the version does not rise. The values are a [`Member::id`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
enum Hold {
    #[error("{} allows no higher version; upgrade it, or raise or unset its cluster.max_version", name(*.0))]
    Offer(Option<u64>),
    #[error("{} is unreachable; start it, or remove it from the cluster", name(*.0))]
    Unreachable(Option<u64>),
    #[error("the disk of {} is nearly full or stalled", name(*.0))]
    Disk(Option<u64>),
    #[error("the members or the leader are changing")]
    Change,
    #[error("the cluster is forming; start the other nodes in cluster.peers")]
    Forming,
}

fn name(id: Option<u64>) -> String {
    id.map_or_else(|| "this server".to_owned(), |id| format!("node {id}"))
}

/// The highest version above `current` that all `members` can take now.
fn common_offer(
    current: ClusterVersion,
    members: impl IntoIterator<Item = Member>,
) -> Result<ClusterVersion, Hold> {
    let mut lowest: Option<ClusterVersion> = None;
    for Member { id, offer, can_write } in members {
        let offer = offer.ok_or(Hold::Unreachable(id))?;
        if offer <= current {
            return Err(Hold::Offer(id));
        }
        if !can_write {
            return Err(Hold::Disk(id));
        }
        lowest = Some(lowest.map_or(offer, |lowest| lowest.min(offer)));
    }
    lowest.ok_or(Hold::Change)
}

/// A version that all members offer, and under which leader and configuration they do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Agreement {
    version: ClusterVersion,
    term: u64,
    config_index: u64,
}

/// Measures for how long the same [`Agreement`] has lasted.
pub(super) struct Upgrade {
    settings: UpgradeSettings,
    agreement: Result<Agreement, Hold>,
    waited: Duration,
    /// The version and the offer that the gauges show.
    recorded: Option<[ClusterVersion; 2]>,
}

impl Upgrade {
    pub(super) fn new(settings: UpgradeSettings) -> Self {
        Self { settings, agreement: Err(Hold::Change), waited: Duration::ZERO, recorded: None }
    }

    /// Follows the settings, the state and the members' reports. `node` is `None` on a standalone server.
    pub(super) fn update(&mut self, replica: &Replica, node: Option<&mut RaftNode>) {
        let current = replica.engine.version();
        let offer = self.settings.offer();
        if self.recorded.replace([current, offer]) != Some([current, offer]) {
            metrics::gauge!("bbq_cluster_version").set(f64::from(current.0));
            metrics::gauge!("bbq_cluster_max_version").set(f64::from(offer.0));
        }
        let listed_peers = self.settings.listed_peers;
        let (has_formed, agreement) = if let Some(node) = node {
            node.set_offer(offer);
            (node.config().has_formed(listed_peers), agreement_of_members(node, current))
        } else {
            let can_write = !matches!(replica.store.disk_space(), DiskSpace::Low { .. });
            let version = common_offer(current, [Member { id: None, offer: Some(offer), can_write }]);
            (listed_peers == 0, version.map(|version| Agreement { version, term: 0, config_index: 0 }))
        };
        self.observe(if has_formed { agreement } else { Err(Hold::Forming) });
    }

    fn observe(&mut self, agreement: Result<Agreement, Hold>) {
        if agreement != self.agreement {
            self.agreement = agreement;
            self.waited = Duration::ZERO;
        }
    }

    /// Whether the delay is running, so that even an idle server needs ticks.
    pub(super) fn is_waiting(&self) -> bool {
        self.agreement.is_ok()
    }

    pub(super) fn tick(&mut self, length: Duration) {
        self.waited += length;
    }

    /// The version for which the delay is over.
    pub(super) fn due(&self) -> Option<ClusterVersion> {
        // Not `>=`, because the first tick may have come right after the agreement.
        self.agreement.ok().filter(|_| self.waited > self.settings.delay).map(|agreement| agreement.version)
    }

    pub(super) fn status(&self, replica: &Replica, node: Option<&RaftNode>) -> UpgradeStatus {
        let version = replica.engine.version();
        let is_higher_offered = node.into_iter().flat_map(members).any(|member| member.offer > Some(version));
        let pending = (is_higher_offered || ClusterVersion::NEWEST > version).then(|| self.describe_wait());
        UpgradeStatus { version, offer: self.settings.offer(), pending }
    }

    fn describe_wait(&self) -> String {
        match self.agreement {
            Ok(Agreement { version, .. }) => {
                let left = Millis::seconds(self.settings.delay.saturating_sub(self.waited).as_secs().max(1));
                format!(
                    "rises to {version} in {left}, which cannot be undone; to prevent that, set cluster.max_version"
                )
            }
            Err(hold) => format!("held back, because {hold}"),
        }
    }
}

fn agreement_of_members(node: &RaftNode, current: ClusterVersion) -> Result<Agreement, Hold> {
    // A node that is being added is not among the members yet, and may have an older binary.
    let term = node.term_if_leader().filter(|_| !node.is_changing_members()).ok_or(Hold::Change)?;
    let version = common_offer(current, members(node))?;
    Ok(Agreement { version, term, config_index: node.config().index })
}

fn members(node: &RaftNode) -> impl Iterator<Item = Member> {
    node.config().nodes.iter().map(move |member| Member {
        id: Some(member.id),
        offer: node.offer_of(member.id),
        can_write: !node.is_disk_low(member.id) && !node.is_disk_stalled(member.id),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const AGREEMENT: Agreement = Agreement { version: ClusterVersion(6), term: 2, config_index: 3 };
    const DELAY: Duration = Duration::from_secs(600);
    const SECOND: Duration = Duration::from_secs(1);

    fn member(id: u64, offer: u32) -> Member {
        Member { id: Some(id), offer: Some(ClusterVersion(offer)), can_write: true }
    }

    /// The next tick ends its delay.
    fn nearly_due() -> Upgrade {
        let mut upgrade = Upgrade::new(UpgradeSettings { delay: DELAY, ..UpgradeSettings::default() });
        upgrade.observe(Ok(AGREEMENT));
        upgrade.tick(DELAY);
        upgrade
    }

    #[test]
    fn the_version_rises_to_the_lowest_offer() {
        let members = [member(1, 9), member(2, 7), member(3, 8)];
        assert_eq!(common_offer(ClusterVersion(5), members), Ok(ClusterVersion(7)));
    }

    #[test]
    fn one_member_holds_the_version_back() {
        for (second, hold) in [
            (member(2, 5), Hold::Offer(Some(2))),
            (member(2, 4), Hold::Offer(Some(2))),
            (Member { offer: None, ..member(2, 6) }, Hold::Unreachable(Some(2))),
            (Member { can_write: false, ..member(2, 6) }, Hold::Disk(Some(2))),
        ] {
            assert_eq!(common_offer(ClusterVersion(5), [member(1, 6), second, member(3, 6)]), Err(hold));
        }
    }

    #[test]
    fn a_rise_is_due_after_the_delay_and_only_while_all_agree() {
        let mut upgrade = nearly_due();
        upgrade.observe(Ok(AGREEMENT));
        assert_eq!((upgrade.due(), upgrade.is_waiting()), (None, true));
        upgrade.tick(SECOND);
        assert_eq!(upgrade.due(), Some(ClusterVersion(6)));
        upgrade.observe(Err(Hold::Offer(Some(2))));
        upgrade.tick(2 * DELAY);
        assert_eq!((upgrade.due(), upgrade.is_waiting()), (None, false));
        assert!(upgrade.describe_wait().contains("node 2 allows no higher version"));
    }

    #[test]
    fn any_break_restarts_the_delay_of_a_rise() {
        for interruption in [
            Err(Hold::Unreachable(Some(2))),
            Err(Hold::Change),
            Ok(Agreement { version: ClusterVersion(7), ..AGREEMENT }),
            Ok(Agreement { term: 4, ..AGREEMENT }),
            Ok(Agreement { config_index: 4, ..AGREEMENT }),
        ] {
            let mut upgrade = nearly_due();
            upgrade.observe(interruption);
            upgrade.observe(Ok(AGREEMENT));
            upgrade.tick(SECOND);
            assert_eq!(upgrade.due(), None, "{interruption:?}");
            assert!(upgrade.describe_wait().starts_with("rises to 6 in 9m 59s"));
        }
    }

    #[test]
    fn any_max_version_gives_a_supported_offer() {
        let settings = UpgradeSettings::default();
        for (max_version, offer) in [
            (0, ClusterVersion::NEWEST),
            (1, ClusterVersion::BASELINE),
            (ClusterVersion::BASELINE.0, ClusterVersion::BASELINE),
            (u32::MAX, ClusterVersion::NEWEST),
        ] {
            settings.max_version.set(max_version);
            assert_eq!(settings.offer(), offer);
        }
    }
}
