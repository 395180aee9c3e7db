//! Decides when the [`ClusterVersion`] rises.
//!
//! Each node *offers* the highest version that its binary and its settings allow. The leader raises the cluster
//! version to the lowest offer, after a [`Countdown`] or when the operator asks. A standalone server is the only member.
//!
//! The countdown runs while nothing holds the rise back, and pauses during restarts and elections. Followers copy it
//! from their leader, and every node saves it outside the log, which older binaries must still read. It is counted in
//! ticks, so neither downtime nor a change of the wall clock shortens it.
//!
//! Invariant: after a rollback, the countdown starts again from zero.

use std::time::Duration;

use bbq_store::DiskSpace;
use bbq_types::{ClusterVersion, Epoch, Millis, Reloadable};

use crate::message::Countdown;
use crate::node::RaftNode;
use crate::replica::Replica;

/// The most of a countdown that a restart of all nodes loses.
const SAVE_INTERVAL_MAX: Millis = Millis::seconds(5);
/// A short countdown is saved this often.
const SAVES_MIN: u64 = 100;

/// A [`Countdown`] as a node keeps it across restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SavedCountdown {
    pub countdown: Countdown,
    /// The node's epoch at that time. An older binary does not save the countdown, but it does begin an epoch.
    pub epoch: Epoch,
}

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
    /// The countdown that the node's previous run has saved.
    pub saved: Option<SavedCountdown>,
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
    /// The least time until the version rises by itself. `None` unless a countdown has begun.
    pub rollback_window: Option<Millis>,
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
    #[error("the leader has not yet compared its state with that of {}", name(*.0))]
    Unverified(Option<u64>),
    #[error("the members or the leader are changing")]
    Change,
    #[error("the replicas are inconsistent, which a rollback may end; see `bbq cluster status`")]
    Inconsistent,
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
    let mut pause = None;
    for Member { id, offer, can_write } in members {
        match offer {
            // This hold resets the countdown, so no other may hide it.
            Some(offer) if offer <= current => return Err(Hold::Offer(id)),
            Some(offer) if can_write => lowest = Some(lowest.map_or(offer, |lowest| lowest.min(offer))),
            Some(_) => pause = pause.or(Some(Hold::Disk(id))),
            None => pause = pause.or(Some(Hold::Unreachable(id))),
        }
    }
    match pause {
        Some(hold) => Err(hold),
        None => lowest.ok_or(Hold::Change),
    }
}

/// The state of the wait for the next version.
pub(super) struct Upgrade {
    settings: UpgradeSettings,
    /// The version that all members can take now. Only a leader has one.
    agreement: Result<ClusterVersion, Hold>,
    countdown: Option<Countdown>,
    /// Whether the operator has asked for the version of `agreement`.
    is_requested: bool,
    /// The version and the offer that the gauges show.
    recorded: Option<[ClusterVersion; 2]>,
}

impl Upgrade {
    pub(super) fn new(settings: UpgradeSettings) -> Self {
        Self { settings, agreement: Err(Hold::Change), countdown: None, is_requested: false, recorded: None }
    }

    /// Follows the settings, the state and the members' reports. `node` is `None` on a standalone server. The first
    /// call must come before any new entry.
    pub(super) fn update(&mut self, replica: &Replica, node: Option<&mut RaftNode>) {
        let current = replica.engine.version();
        let offer = self.settings.offer();
        if self.recorded.replace([current, offer]) != Some([current, offer]) {
            metrics::gauge!("bbq_cluster_version").set(f64::from(current.0));
            metrics::gauge!("bbq_cluster_max_version").set(f64::from(offer.0));
        }
        self.resume(replica.engine.record().epoch);

        let listed_peers = self.settings.listed_peers;
        let Some(node) = node else {
            let can_write = !matches!(replica.store.disk_space(), DiskSpace::Low { .. });
            let agreement = common_offer(current, [Member { id: None, offer: Some(offer), can_write }]);
            return self.observe(if listed_peers == 0 { agreement } else { Err(Hold::Forming) });
        };
        // `members` reads this node's offer from its report.
        node.set_upgrade_status(offer, self.countdown);
        let has_formed = node.config().has_formed(listed_peers);
        self.observe(if has_formed { agreement_of_members(node, current) } else { Err(Hold::Forming) });
        if let Some(leader) = node.leader().filter(|&leader| leader != node.id()) {
            self.countdown = node.peer_report(leader).and_then(|report| report.countdown);
        }
        // The version has risen, or this node no longer allows it.
        self.countdown.take_if(|countdown| countdown.version <= current || countdown.version > offer);
    }

    /// Continues the saved countdown, unless another binary has run since: the state is then in a later `epoch`.
    fn resume(&mut self, epoch: Epoch) {
        if let Some(saved) = self.settings.saved.take()
            && saved.epoch >= epoch
        {
            self.countdown = Some(saved.countdown);
        }
    }

    fn observe(&mut self, agreement: Result<ClusterVersion, Hold>) {
        if agreement != self.agreement {
            self.agreement = agreement;
            self.is_requested = false;
        }
        match agreement {
            Ok(version) if self.countdown.is_some_and(|countdown| countdown.version == version) => {}
            Ok(version) => self.countdown = Some(Countdown { version, elapsed: Millis(0) }),
            // A member has gone back to the older binary, or the operator holds the version back.
            Err(Hold::Offer(_)) => self.countdown = None,
            // Any other hold only pauses the countdown.
            Err(_) => {}
        }
    }

    /// Whether the countdown is running, so that even an idle server needs ticks.
    pub(super) fn is_waiting(&self) -> bool {
        self.agreement.is_ok()
    }

    pub(super) fn tick(&mut self, length: Duration) {
        if self.is_waiting()
            && let Some(countdown) = &mut self.countdown
        {
            countdown.elapsed.0 = countdown.elapsed.0.saturating_add(Millis::from(length).0);
        }
    }

    /// Ends the countdown at the operator's request. Returns the version that the cluster has or is about to have.
    ///
    /// # Errors
    /// A text for the operator, if something holds the rise back.
    pub(super) fn finalize(
        &mut self,
        replica: &Replica,
        node: Option<&RaftNode>,
    ) -> Result<ClusterVersion, String> {
        let current = replica.engine.version();
        let agreement = match last_hold(node) {
            Some(hold @ Hold::Unreachable(_)) if self.agreement.is_ok() => Err(hold),
            // The comparison ends by itself, usually within a second. The request stands until then.
            Some(_) | None => self.agreement,
        };
        match agreement {
            Ok(version) => {
                self.is_requested = true;
                Ok(version)
            }
            Err(_) if !is_pending(current, node) => Ok(current),
            Err(hold) => Err(format!("the cluster version stays at {current}, because {hold}")),
        }
    }

    /// The version that the leader should log now.
    pub(super) fn next_rise(&self, node: Option<&RaftNode>) -> Option<ClusterVersion> {
        let version = self.due()?;
        last_hold(node).is_none().then_some(version)
    }

    /// The version whose countdown has ended.
    fn due(&self) -> Option<ClusterVersion> {
        let version = self.agreement.ok()?;
        // Not `>=`, because the first tick may have come right after the agreement.
        let is_over = self.countdown?.elapsed > Millis::from(self.settings.delay);
        (is_over || self.is_requested).then_some(version)
    }

    /// What this node should save. It is rounded down, so that it changes only when a write is worthwhile.
    pub(super) fn to_save(&self, epoch: Epoch) -> Option<SavedCountdown> {
        let Countdown { version, elapsed } = self.countdown?;
        let interval = (Millis::from(self.settings.delay).0 / SAVES_MIN).clamp(1, SAVE_INTERVAL_MAX.0);
        let elapsed = Millis(elapsed.0 - elapsed.0 % interval);
        Some(SavedCountdown { countdown: Countdown { version, elapsed }, epoch })
    }

    pub(super) fn status(&self, replica: &Replica, node: Option<&RaftNode>) -> UpgradeStatus {
        let version = replica.engine.version();
        let pending = is_pending(version, node).then(|| match last_hold(node) {
            Some(hold) if self.due().is_some() => format!("about to rise, but {hold}"),
            Some(_) | None => self.describe_wait(),
        });
        UpgradeStatus { version, offer: self.settings.offer(), pending, rollback_window: self.time_left() }
    }

    fn time_left(&self) -> Option<Millis> {
        let left = self.settings.delay.saturating_sub(self.countdown?.elapsed.into());
        Some(Millis::seconds(left.as_secs()))
    }

    fn describe_wait(&self) -> String {
        let left = self.time_left().unwrap_or_default();
        match self.agreement {
            Ok(version) => format!(
                "a rollback is possible for another {left}; then the version rises to {version}, which cannot be \
                 undone. `bbq cluster finalize-upgrade` raises it now, and cluster.max_version holds it back"
            ),
            Err(hold) if self.countdown.is_some() => {
                format!(
                    "held back, because {hold}. A rollback is possible meanwhile, and for {left} after that"
                )
            }
            Err(hold) => format!("held back, because {hold}. A rollback is possible meanwhile"),
        }
    }
}

/// Whether any node is known to support a higher version than `current`.
fn is_pending(current: ClusterVersion, node: Option<&RaftNode>) -> bool {
    ClusterVersion::NEWEST > current
        || node.into_iter().flat_map(members).any(|member| member.offer > Some(current))
}

fn agreement_of_members(node: &RaftNode, current: ClusterVersion) -> Result<ClusterVersion, Hold> {
    // A node that is being added is not among the members yet, and may have an older binary.
    if node.term_if_leader().is_none() || node.is_changing_members() {
        return Err(Hold::Change);
    }
    let version = common_offer(current, members(node))?;
    if node.inconsistency().is_some() { Err(Hold::Inconsistent) } else { Ok(version) }
}

/// What delays a rise that is due. These holds are too brief and too frequent to pause the countdown: a silent node's
/// offer stands for longer than it counts as reachable, and each new leader compares the replicas again.
fn last_hold(node: Option<&RaftNode>) -> Option<Hold> {
    let node = node?;
    let ids = || node.config().nodes.iter().map(|member| member.id);
    if let Some(id) = ids().find(|&id| !node.is_reachable(id)) {
        return Some(Hold::Unreachable(Some(id)));
    }
    ids().find(|&id| node.is_unverified(id)).map(|id| Hold::Unverified(Some(id)))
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

    const AGREEMENT: ClusterVersion = ClusterVersion(6);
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
    fn an_unreachable_member_does_not_hide_one_that_was_rolled_back() {
        let members = [Member { offer: None, ..member(1, 6) }, member(2, 5)];
        assert_eq!(common_offer(ClusterVersion(5), members), Err(Hold::Offer(Some(2))));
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
    fn a_restart_or_an_election_only_pauses_the_countdown() {
        for hold in [Hold::Unreachable(Some(2)), Hold::Disk(Some(2)), Hold::Change] {
            let mut upgrade = nearly_due();
            upgrade.observe(Err(hold));
            upgrade.tick(DELAY);
            upgrade.observe(Ok(AGREEMENT));
            assert_eq!(upgrade.due(), None, "{hold:?}");
            upgrade.tick(SECOND);
            assert_eq!(upgrade.due(), Some(AGREEMENT), "{hold:?}");
        }
    }

    #[test]
    fn a_rollback_or_another_release_restarts_the_countdown() {
        for interruption in [Err(Hold::Offer(Some(2))), Ok(ClusterVersion(7))] {
            let mut upgrade = nearly_due();
            upgrade.observe(interruption);
            upgrade.observe(Ok(AGREEMENT));
            upgrade.tick(SECOND);
            assert_eq!(upgrade.due(), None, "{interruption:?}");
            assert!(upgrade.describe_wait().starts_with("a rollback is possible for another 9m 59s;"));
        }
    }

    #[test]
    fn a_saved_countdown_continues_unless_another_binary_has_begun_an_epoch() {
        let saved = nearly_due().to_save(Epoch(3));
        for (epoch, due) in [(3, Some(AGREEMENT)), (4, None)] {
            let mut upgrade =
                Upgrade::new(UpgradeSettings { delay: DELAY, saved, ..UpgradeSettings::default() });
            upgrade.resume(Epoch(epoch));
            upgrade.observe(Ok(AGREEMENT));
            upgrade.tick(SECOND);
            assert_eq!(upgrade.due(), due);
        }
    }

    #[test]
    fn a_request_does_not_outlive_the_agreement_for_which_it_was_made() {
        let mut upgrade = nearly_due();
        upgrade.is_requested = true;
        assert_eq!(upgrade.due(), Some(AGREEMENT));
        upgrade.observe(Err(Hold::Change));
        upgrade.observe(Ok(AGREEMENT));
        assert_eq!(upgrade.due(), None);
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
