//! Decides when the node is ready, for `/readyz`, gRPC health checks and systemd.
//!
//! A node is ready if the cluster has formed, its disk works, and it leads, or knows the leader and has caught up
//! since its start. A learner must also have become a voter, unless it is the spare of four or six nodes. A
//! rolling restart may then stop the next node, or give it an empty disk.
//!
//! Invariant: neither elections nor replication wait for readiness, so a cold start cannot deadlock.

use std::future::pending;
use std::time::Duration;

use bbq_raft::SyncState;
use bbq_telemetry::operations::{Phase, Readiness};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::cluster::{Cluster, Route};

/// How long a start under systemd waits in a phase that may last until other nodes are started.
const LEADER_WAIT: Duration = Duration::from_secs(5);

/// Sets the phase, and returns the task that keeps it current.
pub(super) fn track(cluster: &Cluster, readiness: Readiness) -> impl Future<Output = ()> + use<> {
    let mut inputs = Inputs {
        route: cluster.route(),
        is_disk_stalled: cluster.is_disk_stalled(),
        is_forming: cluster.is_forming(),
        initial_sync: cluster.initial_sync(),
    };
    readiness.set_unless_stopping(inputs.phase());
    async move {
        loop {
            tokio::select! {
                Ok(()) = inputs.route.changed() => {}
                Ok(()) = inputs.is_disk_stalled.changed() => {}
                Ok(()) = inputs.is_forming.changed() => {}
                Ok(()) = inputs.initial_sync.changed() => {}
                else => return pending().await,
            }
            readiness.set_unless_stopping(inputs.phase());
        }
    }
}

/// The signals that determine the phase of a running node.
struct Inputs {
    route: watch::Receiver<Route>,
    is_disk_stalled: watch::Receiver<bool>,
    is_forming: watch::Receiver<bool>,
    initial_sync: watch::Receiver<SyncState>,
}

impl Inputs {
    fn phase(&self) -> Phase {
        match &*self.route.borrow() {
            Route::Repairing(_) => Phase::Repairing,
            _ if *self.is_disk_stalled.borrow() => Phase::DiskStalled,
            Route::Forming => Phase::Forming,
            Route::NoLeader | Route::Deposed => Phase::Leaderless,
            Route::Forward(_) => match follower_phase(*self.initial_sync.borrow()) {
                Phase::Ready | Phase::AwaitingPromotion if *self.is_forming.borrow() => Phase::Forming,
                phase => phase,
            },
            Route::Local(_) => Phase::Ready,
        }
    }
}

fn follower_phase(initial_sync: SyncState) -> Phase {
    match initial_sync {
        SyncState::CaughtUp => Phase::Ready,
        SyncState::AwaitingPromotion => Phase::AwaitingPromotion,
        SyncState::CatchingUp | SyncState::NeedsSnapshot => Phase::CatchingUp,
        SyncState::OutOfSpace => Phase::OutOfSpace,
    }
}

/// Completes the start of a unit with `Type=notify`. Does nothing outside of one. Never returns.
pub(super) async fn notify_systemd(phase: watch::Receiver<Phase>) {
    until_started(phase).await;
    if let Err(error) = sd_notify::notify(&[sd_notify::NotifyState::Ready]) {
        tracing::warn!(%error, "cannot tell systemd that the server has started (NOTIFY_SOCKET)");
    }
    pending::<()>().await;
}

/// Waits until the node is ready. Only a catch-up may take longer than [`LEADER_WAIT`], or the nodes of a
/// stopped cluster could not be started one after the other.
async fn until_started(mut phase: watch::Receiver<Phase>) {
    loop {
        let current = *phase.borrow_and_update();
        let has_changed = match current {
            Phase::Ready => return,
            Phase::CatchingUp => phase.changed().await.is_ok(),
            _ => matches!(timeout(LEADER_WAIT, phase.changed()).await, Ok(Ok(()))),
        };
        if !has_changed {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn systemd_waits_for_a_catch_up_but_not_for_a_majority() {
        for last in [Phase::Ready, Phase::Leaderless, Phase::Repairing, follower_phase(SyncState::OutOfSpace)]
        {
            let phase = watch::Sender::new(Phase::Leaderless);
            let mut started = std::pin::pin!(until_started(phase.subscribe()));
            assert!(timeout(LEADER_WAIT / 2, &mut started).await.is_err());
            phase.send_replace(Phase::CatchingUp);
            assert!(timeout(LEADER_WAIT * 100, &mut started).await.is_err());
            phase.send_replace(last);
            timeout(LEADER_WAIT * 2, started).await.unwrap();
        }
    }
}
