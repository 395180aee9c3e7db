//! A change of the leader for a shutdown, an operator's command or a bad disk: begun calls finish, new ones are
//! held, the leadership moves (Ongaro's dissertation, section 3.10), and the router forwards the held calls.
//!
//! Invariants:
//! - No call fails and no delivery is lost, unless a step runs out of time.
//! - Calls are held for as long as the cluster needs, and never for a slow caller. That caller's call may fail.
//! - A handover that fails leaves this node serving, with all its streams.

use std::sync::Arc;
use std::time::Duration;

use bbq_broker::Handle;
use bbq_raft::{HandoverReason, NodeCommand, NodeStatus};
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep, timeout};

use super::gate::BegunCalls;
use super::handle::Cluster;
use super::route::{ELECTION_WAIT_MAX, Route};
use crate::service::ClusterError;

/// How long a successor may take to become reachable and to catch up. Calls are not held meanwhile.
const SUCCESSOR_WAIT: Duration = Duration::from_secs(2);
/// How often the node's status is read during a wait.
const CHECK_INTERVAL: Duration = Duration::from_millis(10);
/// How long new calls are held for a begun call to reach the broker, or to finish a task of several steps.
const BEGUN_CALLS_GRACE: Duration = Duration::from_millis(500);
/// How long new calls are held for the broker of a stalled disk, which may never finish the begun ones.
const STALLED_BROKER_WAIT: Duration = Duration::from_secs(2);
const TRANSFER_ATTEMPTS: usize = 4;
/// How long a node waits for the result of an election. It waits longer while it hears from a majority.
const ELECTION_WAIT: Duration = Duration::from_secs(3);
/// The pause after a handover for a bad disk, before the next.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// The longest wait for the broker to resume after a failed handover.
const RESUME_WAIT: Duration = Duration::from_millis(750);

impl Cluster {
    /// Makes sure, as far as it can, that this node does not lead while it shuts down. Not cancel safe.
    pub async fn retire(&self) {
        if self.config().voters.len() < 2 {
            return;
        }
        let (reply, may_lead) = oneshot::channel();
        self.send_command(NodeCommand::BeginDrain(reply));
        if timeout(ELECTION_WAIT, may_lead).await == Ok(Ok(true)) {
            self.wait_for_election().await;
        }
        if self.broker_handle().is_some() {
            tracing::info!("transferring leadership before shutdown");
            if let Err(error) = self.hand_over(None).await {
                tracing::warn!(%error, "leadership transfer failed; the other nodes will hold an election");
            }
        }
    }

    /// Hands over whenever the node asks for it. Returns once the node has stopped. Not cancel safe.
    pub(super) async fn hand_over_when_asked(
        self: Arc<Self>,
        mut reasons: watch::Receiver<Option<HandoverReason>>,
    ) {
        while reasons.has_changed().is_ok() {
            let Ok(reason) = reasons.wait_for(Option::is_some).await.map(|reason| *reason) else { return };
            let problem = if reason == Some(HandoverReason::DiskStalled) { "stalled" } else { "nearly full" };
            tracing::warn!("the disk is {problem}; transferring leadership");
            if let Err(error) = self.hand_over(None).await {
                tracing::warn!(%error, "leadership transfer failed");
            }
            sleep(RETRY_PAUSE).await;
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
        let drain_timeout = Duration::from_millis(self.context.config.drain_timeout_ms);
        let is_stalled = *self.is_disk_stalled.borrow();
        if !is_stalled {
            // The gate stays open for this first wait, so a slow upload or a long purge holds up no other call.
            _ = timeout(drain_timeout, self.gate.open().finish()).await;
        }
        let calls = self.gate.close();
        let broker_wait = if is_stalled { STALLED_BROKER_WAIT } else { drain_timeout };
        if timeout(broker_wait, quiesce(&broker, calls)).await.is_err() {
            tracing::warn!("some calls did not finish in time; the change of leader may fail them");
        }
        let result = self.transfer(to, started).await;
        self.gate.open();
        // This fails at once if the broker has been deposed. Otherwise it takes effect even if its response is late.
        _ = timeout(RESUME_WAIT, broker.resume_leases()).await;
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
                Some(_) | None => sleep(CHECK_INTERVAL).await,
            }
        }
    }

    /// The best voter that could take over now. With `to`, only that one is considered.
    ///
    /// It must have answered since the handover `started`. A node that has only just frozen still counts as reachable.
    /// It would act on the transfer when it thaws, and depose this leader then.
    async fn successor(&self, to: Option<u64>, started: Instant) -> Result<Option<NodeStatus>, ClusterError> {
        let status = self.status().await?;
        let can_take_over = |&&node: &&u64| {
            to.is_none_or(|to| to == node) && self.peers.had_contact_within(node, started.elapsed())
        };
        Ok(status.successors.iter().find(can_take_over).and_then(|&node| status.node(node)).copied())
    }

    /// Succeeds once another node leads.
    async fn transfer(&self, to: Option<u64>, started: Instant) -> Result<(), ClusterError> {
        // The target ignores the transfer until it has learned that it is a voter, so an attempt may fail.
        for _ in 0..TRANSFER_ATTEMPTS {
            let Some(successor) = self.successor(to, started).await? else { break };
            self.send_command(NodeCommand::TransferLeader(successor.id));
            // The node ends a transfer that makes no progress.
            while self.status().await?.is_transferring {
                sleep(CHECK_INTERVAL).await;
            }
        }
        // The held calls need the new leader, and its election may need this node's vote.
        self.wait_for_election().await;
        if matches!(*self.route.borrow(), Route::Forward(_)) { Ok(()) } else { Err(no_successor()) }
    }

    /// Waits until the route leads to the leader that the node knows, or until no election can be expected to end.
    async fn wait_for_election(&self) {
        let started = Instant::now();
        while let Ok(status) = self.status().await {
            let leads =
                status.leader.is_some() && status.leader == self.peers.members.identity().map(|own| own.node);
            let has_ended = match *self.route.borrow() {
                Route::Forward(_) => !leads,
                Route::Local(_) | Route::Forming => leads,
                Route::NoLeader | Route::Deposed | Route::Repairing(_) => false,
            };
            let patience = if status.hears_quorum { ELECTION_WAIT_MAX } else { ELECTION_WAIT };
            if has_ended || started.elapsed() >= patience {
                return;
            }
            sleep(CHECK_INTERVAL).await;
        }
    }
}

/// Stops the broker's deliveries, and waits for those of the begun `calls` that only wait for the cluster.
async fn quiesce(broker: &Handle, calls: BegunCalls) {
    let until_broker_is_done = async {
        sleep(BEGUN_CALLS_GRACE).await;
        loop {
            let had_calls = broker.has_waiting_calls();
            // This returns once all calls that the broker has taken are committed.
            if broker.suspend_leases().await.is_err() || !had_calls {
                break;
            }
        }
    };
    let until_finished = async {
        tokio::select! {
            () = calls.finish() => {}
            () = until_broker_is_done => {}
        }
    };
    _ = tokio::join!(broker.suspend_leases(), until_finished);
}

fn no_successor() -> ClusterError {
    ClusterError::Unavailable(
        "the target node did not take over as leader; check in `bbq cluster status` that it is up, has caught up, \
         and that its disk is neither stalled nor nearly full"
            .into(),
    )
}
