//! A planned change of the leader: begun calls finish, new ones are held, the leadership moves (Ongaro's
//! dissertation, section 3.10), and the router forwards the held calls.
//!
//! Invariants:
//! - No call fails and no delivery is lost, unless a step runs out of time.
//! - A handover that fails leaves this node serving, with all its streams.

use std::time::Duration;

use bbq_raft::{ClusterStatus, NodeCommand};
use tokio::time::{Instant, sleep, timeout};

use super::handle::Cluster;
use super::route::Route;
use crate::service::ClusterError;

/// How long a successor may take to become reachable and to catch up. Calls are not held meanwhile.
const SUCCESSOR_WAIT: Duration = Duration::from_secs(2);
const SUCCESSOR_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// How long each of the two waits for begun calls may take.
const CALLS_WAIT: Duration = Duration::from_secs(4);
/// raft-rs gives a transfer up after an election timeout, which is 600 ms.
const TRANSFER_INTERVAL: Duration = Duration::from_millis(750);
const TRANSFER_ATTEMPTS: usize = 4;
/// How long a node that has given up leadership waits to hear from its successor.
const ELECTION_WAIT: Duration = Duration::from_secs(3);

impl Cluster {
    /// Transfers leadership to the voter `to` or, with `None`, to the best candidate. Not cancel safe.
    pub(super) async fn hand_over(&self, to: Option<u64>) -> Result<(), ClusterError> {
        let _guard = self.handover_lock.lock().await;
        let Some(broker) = self.broker_handle() else {
            return Err(ClusterError::Unavailable("the leader has just changed; try again".into()));
        };
        self.wait_for_successor(to).await?;
        // The gate stays open for this first wait, so that one slow upload or long purge holds up no other call.
        let older_calls = timeout(CALLS_WAIT, self.gate.open().finish()).await;

        let calls = self.gate.close();
        let quiesce = async { tokio::join!(calls.finish(), broker.suspend_leases()) };
        if timeout(CALLS_WAIT, quiesce).await.is_err() || older_calls.is_err() {
            tracing::warn!("some calls did not finish in time; the change of leader may fail them");
        }
        let result = self.transfer(to).await;
        self.gate.open();
        // This fails at once if the broker has been deposed. Otherwise it takes effect even if its response is late.
        _ = timeout(TRANSFER_INTERVAL, broker.resume_leases()).await;
        result
    }

    /// Waits until a successor has caught up. Fails if none can even be reached, so that no call is held in vain.
    async fn wait_for_successor(&self, to: Option<u64>) -> Result<(), ClusterError> {
        let deadline = Instant::now() + SUCCESSOR_WAIT;
        loop {
            let status = self.status().await?;
            let ClusterStatus { config, leader, .. } = &status;
            let is_candidate = |id: &u64| Some(*id) != *leader && to.is_none_or(|to| to == *id);
            let candidates =
                config.voters.iter().copied().filter(is_candidate).filter_map(|id| status.node(id));
            let reachable: Vec<_> = candidates.filter(|node| node.is_reachable).collect();
            if reachable.iter().any(|node| !node.is_catching_up) {
                return Ok(());
            }
            if Instant::now() >= deadline {
                // Under heavy load, a slow node catches up only once calls are held.
                return if reachable.is_empty() { Err(no_successor()) } else { Ok(()) };
            }
            sleep(SUCCESSOR_CHECK_INTERVAL).await;
        }
    }

    async fn transfer(&self, to: Option<u64>) -> Result<(), ClusterError> {
        let mut route = self.route();
        // The target ignores the transfer until it has learned that it is a voter, so an attempt may fail.
        for _ in 0..TRANSFER_ATTEMPTS {
            self.send_command(NodeCommand::TransferLeader(to));
            let has_stepped_down = route.wait_for(|route| !matches!(route, Route::Local(_)));
            if timeout(TRANSFER_INTERVAL, has_stepped_down).await.is_ok() {
                // The held calls need the new leader, and its election may need this node's vote.
                let has_leader = route.wait_for(|route| matches!(route, Route::Forward(_) | Route::Local(_)));
                _ = timeout(ELECTION_WAIT, has_leader).await;
                return Ok(());
            }
        }
        Err(no_successor())
    }
}

fn no_successor() -> ClusterError {
    ClusterError::Unavailable(
        "the target node did not take over as leader; check in `bbq cluster status` that it is up, has caught up, \
         and that its disk is neither stalled nor nearly full"
            .into(),
    )
}
