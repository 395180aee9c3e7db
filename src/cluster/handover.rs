//! A planned change of the leader: begun calls finish, new ones are held, the leadership moves (Ongaro's
//! dissertation, section 3.10), and the router forwards the held calls.
//!
//! Invariants:
//! - No call fails and no delivery is lost, unless a step runs out of time.
//! - A handover that fails leaves this node serving, with all its streams.

use std::time::Duration;

use bbq_raft::{DiskHealth, NodeCommand, NodeStatus};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use super::handle::Cluster;
use super::route::Route;
use crate::service::ClusterError;

/// How long a successor may take to become reachable and to catch up. Calls are not held meanwhile.
const SUCCESSOR_WAIT: Duration = Duration::from_secs(2);
const SUCCESSOR_CHECK_INTERVAL: Duration = Duration::from_millis(10);
/// raft-rs gives a transfer up after an election timeout, which is 600 ms.
const TRANSFER_INTERVAL: Duration = Duration::from_millis(750);
const TRANSFER_ATTEMPTS: usize = 4;
/// How long a node that has given up leadership waits to hear from its successor.
const ELECTION_WAIT: Duration = Duration::from_secs(3);

impl Cluster {
    /// Makes sure, as far as it can, that this node does not lead while it shuts down. Not cancel safe.
    pub async fn retire(&self) {
        if self.config().voters.len() < 2 {
            return;
        }
        let (reply, may_lead) = oneshot::channel();
        self.send_command(NodeCommand::BeginDrain(reply));
        let until_elected = async {
            if may_lead.await == Ok(true) {
                _ = self.route().wait_for(|route| matches!(route, Route::Local(_) | Route::Forming)).await;
            }
        };
        _ = timeout(ELECTION_WAIT, until_elected).await;
        if self.broker_handle().is_some() {
            tracing::info!("transferring leadership before shutdown");
            if let Err(error) = self.hand_over(None).await {
                tracing::warn!(%error, "leadership transfer failed; the other nodes will hold an election");
            }
        }
    }

    /// Transfers leadership to the voter `to` or, with `None`, to the best candidate. Not cancel safe.
    pub(super) async fn hand_over(&self, to: Option<u64>) -> Result<(), ClusterError> {
        let _guard = self.handover_lock.lock().await;
        let Some(broker) = self.broker_handle() else {
            // Another handover was first.
            return match to {
                None => Ok(()),
                Some(_) => Err(ClusterError::Unavailable("the leader has just changed; try again".into())),
            };
        };
        let started = Instant::now();
        self.wait_for_successor(to, started).await?;
        tracing::info!(to, "handing over the leadership");
        let calls_wait = Duration::from_millis(self.context.config.drain_timeout_ms);
        // The gate stays open for this first wait, so that one slow upload or long purge holds up no other call.
        let older_calls = timeout(calls_wait, self.gate.open().finish()).await;

        let calls = self.gate.close();
        let quiesce = async { tokio::join!(calls.finish(), broker.suspend_leases()) };
        if timeout(calls_wait, quiesce).await.is_err() || older_calls.is_err() {
            tracing::warn!("some calls did not finish in time; the change of leader may fail them");
        }
        let result = self.transfer(to, started).await;
        self.gate.open();
        // This fails at once if the broker has been deposed. Otherwise it takes effect even if its response is late.
        _ = timeout(TRANSFER_INTERVAL, broker.resume_leases()).await;
        result
    }

    /// Waits until a successor has caught up. Fails if none can even be reached, so that no call is held in vain.
    async fn wait_for_successor(&self, to: Option<u64>, started: Instant) -> Result<(), ClusterError> {
        loop {
            let is_late = started.elapsed() >= SUCCESSOR_WAIT;
            match self.successor(to, started).await? {
                Some(node) if !node.is_catching_up && !node.report.disk_low => return Ok(()),
                // Under heavy load, a slow node catches up only once calls are held.
                Some(_) if is_late => return Ok(()),
                None if is_late => return Err(no_successor()),
                Some(_) | None => sleep(SUCCESSOR_CHECK_INTERVAL).await,
            }
        }
    }

    /// The best voter that could take over now. With `to`, only that one is considered.
    ///
    /// It must have answered since the handover `started`. A node that has only just frozen still counts as reachable.
    /// It would act on the transfer when it thaws, and depose this leader then.
    async fn successor(&self, to: Option<u64>, started: Instant) -> Result<Option<NodeStatus>, ClusterError> {
        let status = self.status().await?;
        let can_take_over = |node: &NodeStatus| {
            let is_wanted = Some(node.id) != status.leader && to.is_none_or(|to| to == node.id);
            let has_answered = node.is_reachable && self.peers.had_contact_within(node.id, started.elapsed());
            let can_serve = !node.report.is_draining && node.report.disk_health != DiskHealth::Stalled;
            is_wanted && status.config.voters.contains(&node.id) && has_answered && can_serve
        };
        let candidates = status.nodes.iter().copied().filter(can_take_over);
        Ok(candidates.max_by_key(|node| (!node.is_outvoted, !node.report.disk_low, node.match_index)))
    }

    /// Succeeds once another node leads.
    async fn transfer(&self, to: Option<u64>, started: Instant) -> Result<(), ClusterError> {
        let mut route = self.route();
        // The target ignores the transfer until it has learned that it is a voter, so an attempt may fail.
        for _ in 0..TRANSFER_ATTEMPTS {
            let Some(successor) = self.successor(to, started).await? else { break };
            self.send_command(NodeCommand::TransferLeader(successor.id));
            let has_stepped_down = route.wait_for(|route| !matches!(route, Route::Local(_)));
            if timeout(TRANSFER_INTERVAL, has_stepped_down).await.is_ok() {
                break;
            }
        }
        // The held calls need the new leader, and its election may need this node's vote.
        let has_leader = route.wait_for(|route| matches!(route, Route::Forward(_) | Route::Local(_)));
        match timeout(ELECTION_WAIT, has_leader).await {
            Ok(Ok(route)) if matches!(*route, Route::Forward(_)) => Ok(()),
            _ => Err(no_successor()),
        }
    }
}

fn no_successor() -> ClusterError {
    ClusterError::Unavailable(
        "the target node did not take over as leader; check in `bbq cluster status` that it is up, has caught up, \
         and that its disk is neither stalled nor nearly full"
            .into(),
    )
}
