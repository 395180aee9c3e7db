//! Runs the local node, and restarts it from a snapshot when it is too far behind or damaged.
//!
//! While the node runs, the route, the trusted members, the certificate and the token table follow its state.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use bbq_broker::{ExitRole, Leadership, Stopped};
use bbq_raft::{ClusterConfig, ConfChange, Node, NodeCommand, SyncState};
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use super::forward::Forwarder;
use super::handle::Cluster;
use super::identity::NodeIdentity;
use super::open::StartedNode;
use super::repair::{self, Cause, Repair, Startup};
use super::rotation::follow_authority;
use super::route::{FORMING_MESSAGE, Route};
use super::{countdown, router, snapshot, values};
use crate::service::ClusterError;

/// The pause before a node that could not apply the leader's entry receives it again.
const BAD_ENTRY_DELAY: Duration = Duration::from_secs(2);

/// How often the leader compares the addresses with the configuration.
const ADDRESS_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How long a node may know no leader before that is a warning. A handover or a restart takes less.
const LEADERLESS_WARNING_DELAY: Duration = Duration::from_secs(5);

async fn warn_without_leader() -> Infallible {
    tokio::time::sleep(LEADERLESS_WARNING_DELAY).await;
    let seconds = LEADERLESS_WARNING_DELAY.as_secs();
    tracing::warn!(
        "the cluster has had no leader for {seconds} s; `bbq cluster status` shows the missing nodes"
    );
    std::future::pending().await
}

impl Cluster {
    /// Runs the node until [`Cluster::stop`]. Restarts it from a snapshot whenever it is too far behind, or
    /// its data is damaged.
    ///
    /// # Errors
    /// If the store or Raft fails, or the node was removed from the cluster.
    pub async fn run(self: Arc<Self>, mut startup: Startup) -> anyhow::Result<()> {
        loop {
            let next = async {
                match startup {
                    Startup::Recovered(started) => self.run_node(*started).await,
                    Startup::NeedsRepair(repair) => self.run_repair(repair).await,
                }
            };
            let next = tokio::select! {
                next = next => next?,
                removed = self.peers.members.until_removed() => return Err(removed),
            };
            let Some(next) = next else { return Ok(()) };
            startup = next;
        }
    }

    /// Repairs the node, and refuses calls meanwhile. Returns `None` if the server is stopping.
    async fn run_repair(&self, repair: Repair) -> anyhow::Result<Option<Startup>> {
        self.set_route(Route::Repairing(repair.cause));
        self.initial_sync.send_replace(SyncState::CatchingUp);
        bbq_raft::record_absence();
        let repaired = self.stopping.run_until_cancelled(repair.run(&self.context, &self.peers)).await;
        repaired.transpose()
    }

    /// Runs the node until it stops, and returns what takes its place; `None` if the server is stopping.
    async fn run_node(self: &Arc<Self>, (node, handle): StartedNode) -> anyhow::Result<Option<Startup>> {
        let leadership = handle.leadership.clone();
        let config = handle.config.clone();
        let watchers = (handle.sync_state.clone(), leadership.clone());
        let table = Arc::clone(&self.authenticator.table);
        let tokens = handle.tokens.clone();
        let _token_task = AbortOnDropHandle::new(tokio::spawn(async move { table.follow(tokens).await }));
        let peers = Arc::clone(&self.peers);
        let value_repair = handle.value_repair.clone();
        let value_config = config.clone();
        let repair_values =
            async move { values::repair_when_needed(&peers, &value_config, &value_repair).await };
        let _value_task = AbortOnDropHandle::new(tokio::spawn(repair_values));
        let save_countdown = countdown::save_changes(self.data_dir(), handle.countdown.clone());
        let _countdown_task = AbortOnDropHandle::new(tokio::spawn(save_countdown));
        let is_disk_stalled = handle.is_disk_stalled.clone();
        let sync_state = handle.sync_state.clone();
        let hand_over = Arc::clone(self).hand_over_when_asked(handle.handover_reason.clone());
        *self.lock_node() = Some(handle);
        // The task ends with the node, because an aborted handover would leave the gate closed.
        tokio::spawn(hand_over);
        // `stop` was called before this node could receive commands.
        if self.stopping.is_cancelled() {
            self.send_command(NodeCommand::Stop);
        }
        let watch_task = AbortOnDropHandle::new(tokio::spawn(Arc::clone(self).watch_node(
            leadership,
            config,
            is_disk_stalled,
            sync_state,
        )));
        let mut node_run = std::pin::pin!(node.run());
        let (exit, snapshot) = tokio::select! {
            exit = &mut node_run => (exit, None),
            // The leader has purged entries that this node lacks.
            snapshot = snapshot::fetch_when_needed(&self.context, &self.peers, watchers) => {
                self.send_command(NodeCommand::Stop);
                (node_run.await, Some(snapshot))
            }
        };
        // The task must not overwrite the route that is set next.
        watch_task.abort();
        _ = watch_task.await;
        let (role, snapshot) = match (exit, snapshot) {
            // The node has failed.
            (Err(stopped), _) => return self.recover_from(stopped).await.map(Some),
            // The server is shutting down.
            (Ok(_), _) if self.stopping.is_cancelled() => return Ok(None),
            (Ok(_), None) => return Ok(None),
            // The node was stopped above, to install the snapshot.
            (Ok(role), Some(Ok(Some(snapshot)))) => (role, snapshot),
            // This binary is too old for the cluster.
            (Ok(_), Some(Err(error))) => return Err(error.into()),
            (Ok(_), Some(Ok(None))) => {
                let reason = "the disk has no room for a snapshot beside this node's outdated data";
                return Ok(Some(Startup::NeedsRepair(Repair::new(Cause::NoData, reason))));
            }
        };
        let last_index = match role {
            // The node won an election during the download, so it needs no snapshot.
            ExitRole::Leader => u64::MAX,
            ExitRole::Follower(last_index) => last_index,
        };
        let installed = snapshot.install_if_after(last_index, &self.context).await?;
        repair::start_from(installed, &self.context, &self.peers).await.map(Some)
    }

    /// Decides how to go on after the node has failed. Only a member with peers can.
    async fn recover_from(&self, stopped: Stopped) -> anyhow::Result<Startup> {
        let config = self.config();
        self.peers.members.set_config(&config);
        let repair = match &stopped {
            Stopped::Damaged(reason) if config.nodes.len() > 1 => Repair::new(Cause::Damage, &**reason),
            Stopped::Diverged(reason) => Repair::new(Cause::Divergence, &**reason),
            Stopped::BadEntry(reason) => {
                tracing::error!("{reason}; reloading this node without that entry");
                self.set_route(Route::Deposed);
                sleep(BAD_ENTRY_DELAY).await;
                return repair::start(&self.context, &self.peers).await;
            }
            Stopped::Damaged(_) | Stopped::Store(_) | Stopped::Cluster(_) => return Err(stopped.into()),
        };
        let directory = self.data_dir();
        let recorded = repair.clone();
        // The repair needs the members after a restart too.
        self.peers.members.save().await.with_context(|| format!("{stopped}; cannot begin the repair"))?;
        let record = tokio::task::spawn_blocking(move || recorded.record(&directory));
        record.await?.with_context(|| format!("{stopped}; cannot begin the repair"))?;
        Ok(Startup::NeedsRepair(repair))
    }

    fn set_route(&self, route: Route) {
        if let Route::Forward(previous) = self.route.send_replace(route) {
            previous.on_leader_change();
        }
    }

    async fn watch_node(
        self: Arc<Self>,
        leadership: watch::Receiver<Leadership>,
        config: watch::Receiver<ClusterConfig>,
        is_disk_stalled: watch::Receiver<bool>,
        sync_state: watch::Receiver<SyncState>,
    ) {
        tokio::join!(
            self.watch_forming(leadership.clone(), config.clone()),
            self.watch_leadership(leadership, config.clone()),
            self.keep_addresses_current(),
            self.watch_config(config.clone()),
            self.save_addresses(config),
            self.watch_disk(is_disk_stalled),
            self.watch_catch_up(sync_state),
            repair::watch_old_files(self.data_dir()),
        );
    }

    async fn watch_leadership(
        self: &Arc<Self>,
        mut leadership: watch::Receiver<Leadership>,
        mut config: watch::Receiver<ClusterConfig>,
    ) {
        let may_serve = |config: &ClusterConfig| config.has_formed(self.context.config.cluster.peers.len());
        loop {
            let current = leadership.borrow_and_update().clone();
            if self.config().cluster_id != 0 {
                match &current {
                    Leadership::Unknown => tracing::info!("no leader is known"),
                    Leadership::Remote(leader) => tracing::info!(node = leader, "following the leader"),
                    Leadership::Local(_) => tracing::info!("this node is the leader"),
                }
            }
            let is_leaderless = matches!(current, Leadership::Unknown) && self.config().cluster_id != 0;
            let route = match current {
                // This node led until now.
                Leadership::Unknown if matches!(&*self.route.borrow(), Route::Local(_)) => Route::Deposed,
                Leadership::Unknown => Route::NoLeader,
                Leadership::Remote(leader) => self.route_to_leader(leader),
                // A founder, or a node after `force-new`, waits for its peers.
                Leadership::Local(_) if !may_serve(&config.borrow()) => Route::Forming,
                Leadership::Local(handle) => match (self.hooks.build_stack)(handle, Arc::clone(self)) {
                    Ok(stack) => Route::Local(stack),
                    Err(error) => {
                        tracing::error!(%error, "this node is the leader, but cannot start serving");
                        Route::NoLeader
                    }
                },
            };
            let is_forming = matches!(route, Route::Forming);
            if is_forming {
                tracing::warn!("{}", FORMING_MESSAGE);
            }
            self.set_route(route);
            // Joins do not change the leadership, so a forming cluster also watches its configuration.
            let until_formed = async { config.wait_for(may_serve).await.map(drop) };
            let changed = tokio::select! {
                changed = leadership.changed() => changed,
                formed = until_formed, if is_forming => formed,
                never = warn_without_leader(), if is_leaderless => match never {},
            };
            // The node has stopped.
            if changed.is_err() {
                return;
            }
        }
    }

    /// Applies the leader's rule for serving, on the assumption that it lists as many peers as this node, or none.
    async fn watch_forming(
        &self,
        mut leadership: watch::Receiver<Leadership>,
        mut config: watch::Receiver<ClusterConfig>,
    ) {
        let members = &self.peers.members;
        let mut peers_unset = members.watch_peers_unset();
        loop {
            // A single server that grows keeps serving.
            let leader_has_no_list = matches!(*leadership.borrow_and_update(), Leadership::Remote(id) if members.has_peers_unset(id));
            let has_formed = config.borrow_and_update().has_formed(self.context.config.cluster.peers.len());
            self.is_forming.send_replace(!has_formed && !leader_has_no_list);
            let changed = tokio::select! {
                changed = leadership.changed() => changed,
                changed = config.changed() => changed,
                changed = peers_unset.changed() => changed,
            };
            if changed.is_err() {
                return;
            }
        }
    }

    /// The route to the leader `node`.
    fn route_to_leader(&self, node: u64) -> Route {
        // Only a trusted member's messages reach Raft, so the leader is one unless it was just removed.
        let stream_window = self.context.config.http2.stream_window_bytes;
        let forwarder = |leader| Forwarder::new(Arc::clone(&self.peers), leader, stream_window);
        self.peers
            .members
            .peer(node)
            .map_or(Route::NoLeader, |leader| Route::Forward(Arc::new(forwarder(leader))))
    }

    async fn watch_config(&self, mut config: watch::Receiver<ClusterConfig>) {
        loop {
            let current = config.borrow_and_update().clone();
            if current.cluster_id != 0 {
                let addresses: Vec<_> = current.nodes.iter().map(|node| node.address.clone()).collect();
                self.peers.members.set_config(&current);
                follow_authority(&self.hooks.certificate, &current);
                // In a mesh, a client that dialed the nodes would get past its sidecar.
                let header = if self.context.config.mesh { None } else { router::nodes_header(&addresses) };
                self.nodes_header.send_replace(header);
            }
            if config.changed().await.is_err() {
                return;
            }
        }
    }

    /// Has the hook store the members' addresses. Nothing waits for this, as the disk may hang.
    async fn save_addresses(self: &Arc<Self>, mut config: watch::Receiver<ClusterConfig>) {
        loop {
            let addresses: Vec<_> =
                config.borrow_and_update().nodes.iter().map(|node| node.address.clone()).collect();
            if !addresses.is_empty() {
                let cluster = Arc::clone(self);
                _ = tokio::task::spawn_blocking(move || (cluster.hooks.on_addresses)(&addresses)).await;
            }
            if config.changed().await.is_err() {
                return;
            }
        }
    }

    /// Ignores later lag, or a burst of load would take all followers out of their load balancer at once.
    async fn watch_catch_up(&self, mut sync_state: watch::Receiver<SyncState>) {
        while *self.initial_sync.borrow() != SyncState::CaughtUp {
            let state = *sync_state.borrow_and_update();
            self.initial_sync.send_if_modified(|old| std::mem::replace(old, state) != state);
            if sync_state.changed().await.is_err() {
                return;
            }
        }
    }

    async fn watch_disk(&self, mut is_stalled: watch::Receiver<bool>) {
        loop {
            self.is_disk_stalled.send_replace(*is_stalled.borrow_and_update());
            if is_stalled.changed().await.is_err() {
                return;
            }
        }
    }

    /// Commits the addresses at which members were found, if this node is the leader. Never returns.
    async fn keep_addresses_current(&self) {
        loop {
            sleep(ADDRESS_CHECK_INTERVAL).await;
            if self.broker_handle().is_some() {
                // A change that fails is tried again in the next round.
                _ = self.commit_addresses().await;
            }
        }
    }

    async fn commit_addresses(&self) -> Result<(), ClusterError> {
        let members = &self.peers.members;
        let config = self.config();
        let listed = |node: &Node| config.nodes.iter().find(|listed| listed.id == node.id);
        let own = members.identity().as_ref().map(NodeIdentity::as_node);
        let own = own.filter(|own| !listed(own).is_some_and(|listed| listed.supersedes(own)));
        let has_moved = |node: &Node| listed(node).is_some_and(|listed| listed != node);
        for node in members.located().into_iter().chain(own).filter(has_moved) {
            self.commit_conf_change(&ConfChange::Address(node.clone())).await?;
            tracing::info!(node = node.id, address = node.address, "a member has a new address");
        }
        Ok(())
    }
}
