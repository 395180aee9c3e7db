//! The cluster: how nodes find each other, how one joins, and where a call goes that this node can't answer.
//!
//! [`consensus`](crate::raft) decides what the nodes agree upon. A single server has all of this too, and uses none of it.

mod admin;
mod force_new;
mod forward;
mod join_token;
mod joining;
mod membership;
mod opening;
mod peers;
mod router;
mod snapshot;
mod ways;

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

pub use admin::Administration;
use admin::Joins;
use bbq_types::WallTime;
pub use force_new::{ForcedCluster, force_new_cluster};
use forward::Forwarder;
use http::HeaderValue;
pub use join_token::{InvalidJoinToken, JoinToken};
pub use joining::{join, start};
pub use membership::Membership;
pub use opening::{NodeContext, Started};
pub use peers::PeerConnections;
pub use router::{Route, Router, Stack};
use tokio::sync::{oneshot, watch};
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::broker::{BrokerError, ExitRole, Handle, Leadership, NodeHandle, Stopped, wall_clock};
use crate::middleware::authenticator::Authenticator;
use crate::middleware::tokens::Replicate;
use crate::raft::{self, ClusterConfig, ClusterStatus, ConfChange, NodeCommand, ProposeError};
use crate::service::ClusterError;
use crate::transport::nodes::FrameHandler;

/// How long a change of the members may take.
const CHANGE_MAX: Duration = Duration::from_secs(5);
/// How often a node that knows of no leader asks whether it is still a member.
const ASK_EVERY: Duration = Duration::from_secs(3);

/// From this level on, all nodes read version 2 of the tokens, and none passes on a `bbq-origin` that a client made up.
const TOKENS_2_LEVEL: u32 = 3;

/// Makes whatever answers calls while this node leads.
pub type BuildStack = Box<dyn Fn(Handle, Arc<Cluster>) -> anyhow::Result<Stack> + Send + Sync>;

/// Takes the addresses of all nodes.
pub type Reach = Box<dyn Fn(&[String]) + Send + Sync>;

/// Callbacks from the cluster into the rest of the server.
pub struct Hooks {
    /// Called whenever this node begins to lead.
    pub build_stack: BuildStack,
    /// The members have changed: this is where clients reach them.
    pub on_addresses: Reach,
}

/// How a client's profile names nodes: it tries one after the other.
#[must_use]
pub fn url(addresses: &[String]) -> String {
    addresses.iter().map(|address| format!("https://{address}")).collect::<Vec<_>>().join(",")
}

/// The cluster that this server belongs to, or could.
pub struct Cluster {
    home: NodeContext,
    links: Arc<PeerConnections>,
    callers: Arc<Authenticator>,
    hooks: Hooks,
    place: watch::Sender<Route>,
    /// The header that tells clients the addresses of the nodes.
    nodes: watch::Sender<Option<HeaderValue>>,
    /// The node that runs now.
    node: Mutex<Option<NodeHandle>>,
    /// The server ends.
    is_stopping: AtomicBool,
    joins: Joins,
}

impl Cluster {
    /// The cluster of a server with these tokens.
    #[must_use]
    pub fn new(
        home: NodeContext,
        links: Arc<PeerConnections>,
        callers: Arc<Authenticator>,
        hooks: Hooks,
    ) -> Arc<Self> {
        let cluster = Arc::new(Self {
            home,
            links,
            callers,
            hooks,
            place: watch::Sender::new(Route::NoLeader),
            nodes: watch::Sender::default(),
            node: Mutex::default(),
            is_stopping: AtomicBool::new(false),
            joins: Joins::default(),
        });
        let shared = Arc::downgrade(&cluster);
        cluster.callers.table.share(Replicate(Box::new(move |contents, version| {
            let Some(cluster) = shared.upgrade().filter(|cluster| cluster.config().cluster_id != 0) else {
                return Ok(());
            };
            if version > 1 && cluster.config().feature_version < TOKENS_2_LEVEL {
                return Err(std::io::Error::other(BrokerError::OldNode));
            }
            let change = ConfChange::Tokens(contents.to_vec().into());
            let changed = tokio::runtime::Handle::current().block_on(cluster.propose(&change));
            changed.map_err(std::io::Error::other)
        })));
        cluster
    }

    /// This node ends: calls that it passes on don't hold it up.
    pub fn stop_forwarding(&self) {
        if let Route::Forward(leader) = &*self.place.borrow() {
            leader.retire();
        }
    }

    /// Takes calls.
    #[must_use]
    pub fn router(self: &Arc<Self>) -> Router {
        Router::new(Arc::clone(self))
    }

    /// Why calls can't be answered while nobody leads, and which nodes to look after.
    async fn leaderless(&self) -> String {
        let Ok(look) = self.status().await else {
            return "this server is ending".into();
        };
        let is_silent = |node: &&raft::Node| {
            look.config.voters.contains(&node.id) && look.node(node.id).is_some_and(|node| !node.is_reachable)
        };
        let silent = look.config.nodes.iter().filter(is_silent);
        let silent: Vec<_> = silent.map(|node| format!("node {} ({})", node.id, node.address)).collect();
        if silent.is_empty() {
            return "the nodes of the cluster are about to choose a leader; try again in a moment".into();
        }
        let verb = if silent.len() == 1 { "is" } else { "are" };
        format!(
            "this node reaches no leader of its cluster, because too few nodes hear each other: {} {verb} not heard of here; start what is down, \
             or try another node. If most nodes are gone for good, `bbq cluster force-new` lets this one go on without them",
            silent.join(" and ")
        )
    }

    /// Where calls are answered now.
    #[must_use]
    pub fn route(&self) -> watch::Receiver<Route> {
        self.place.subscribe()
    }

    fn node(&self) -> MutexGuard<'_, Option<NodeHandle>> {
        self.node.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Tells the node what to do. If there is none, it has ended.
    pub fn send_command(&self, order: NodeCommand) {
        let node = self.node();
        if let Some(node) = &*node {
            _ = node.commands.send(order);
        }
    }

    /// The way to the broker, while this node leads.
    #[must_use]
    pub fn handle(&self) -> Option<Handle> {
        let node = self.node();
        match &*node.as_ref()?.leadership.borrow() {
            Leadership::Local(handle) => Some(handle.clone()),
            Leadership::Unknown | Leadership::Remote(_) => None,
        }
    }

    /// The charter, as far as this node knows it.
    #[must_use]
    pub fn config(&self) -> ClusterConfig {
        let node = self.node();
        node.as_ref().map(|node| node.config.borrow().clone()).unwrap_or_default()
    }

    /// Takes what other nodes send.
    #[must_use]
    pub fn on_frames(self: &Arc<Self>) -> FrameHandler {
        let cluster = Arc::clone(self);
        FrameHandler(Arc::new(move |frames| {
            let cluster = Arc::clone(&cluster);
            Box::pin(async move {
                if let Some(frames) = cluster.links.receive(frames).await
                    && let Err(error) = snapshot::give(&cluster, frames).await
                {
                    tracing::info!("another node did not get its copy of the state: {error:#}");
                }
            })
        }))
    }

    /// Tells the node to end, and lets no other one begin.
    pub fn stop(&self) {
        self.is_stopping.store(true, Ordering::SeqCst);
        self.send_command(NodeCommand::Stop);
    }

    /// Runs nodes until one is told to end: one after the other, if they have to go on with the leader's state.
    ///
    /// # Errors
    /// If the store failed, or the node can't take part any more.
    pub async fn run(self: Arc<Self>, mut started: Started) -> anyhow::Result<()> {
        loop {
            let (node, handle) = started;
            let (office, charter) = (handle.leadership.clone(), handle.config.clone());
            let shown = (handle.sync_state.clone(), office.clone(), charter.clone());
            *self.node() = Some(handle);
            if self.is_stopping.load(Ordering::SeqCst) {
                self.send_command(NodeCommand::Stop);
            }
            let _following = AbortOnDropHandle::new(tokio::spawn(Arc::clone(&self).follow(office, charter)));
            let mut running = std::pin::pin!(node.run());
            let copy = tokio::select! {
                parting = &mut running => {
                    if let Err(Stopped::Forgot(_)) = &parting
                        && let Err(error) = Membership::note_forgotten(&self.data_dir())
                    {
                        tracing::error!("do not start this node again; it can't note that it lost entries: {error:#}");
                    }
                    return parting.map(drop).map_err(Into::into);
                }
                copy = snapshot::once_behind(&self.home, &self.links, shown) => copy,
                () = self.links.until_removed() => anyhow::bail!(
                    "this node was taken out of its cluster (`bbq cluster remove`), which has everything that is in {}: delete that directory, \
                     or join with a new one",
                    self.data_dir().display()
                ),
            };
            self.send_command(NodeCommand::Stop);
            let last = match running.await? {
                ExitRole::Leader => u64::MAX,
                ExitRole::Follower(last) => last,
            };
            if self.is_stopping.load(Ordering::SeqCst) {
                return Ok(());
            }
            started = snapshot::begin(&self.home, &self.links, (copy, Some(last))).await?;
        }
    }

    async fn follow(
        self: Arc<Self>,
        office: watch::Receiver<Leadership>,
        charter: watch::Receiver<ClusterConfig>,
    ) {
        let asked = self.ask_while_vacant(office.clone());
        tokio::join!(self.follow_office(office), self.follow_charter(charter), asked);
    }

    /// A node that was removed while it was down hears of nobody. The others tell it, if it asks.
    async fn ask_while_vacant(&self, mut office: watch::Receiver<Leadership>) {
        while office.wait_for(|office| matches!(office, Leadership::Unknown)).await.is_ok() {
            tokio::time::sleep(ASK_EVERY).await;
            if matches!(*office.borrow(), Leadership::Unknown) {
                self.links.check_membership().await;
            }
        }
    }

    async fn follow_office(self: &Arc<Self>, mut office: watch::Receiver<Leadership>) {
        loop {
            let now = office.borrow_and_update().clone();
            if self.config().cluster_id != 0 {
                match &now {
                    Leadership::Unknown => tracing::warn!("this node knows of no leader"),
                    Leadership::Remote(leader) => tracing::info!(node = leader, "another node leads"),
                    Leadership::Local(_) => tracing::info!("this node leads"),
                }
            }
            let place = match now {
                Leadership::Unknown if matches!(&*self.place.borrow(), Route::Local(_)) => Route::Deposed,
                Leadership::Unknown => Route::NoLeader,
                Leadership::Remote(leader) => self.leader(leader).await,
                Leadership::Local(handle) => match (self.hooks.build_stack)(handle, Arc::clone(self)) {
                    Ok(stack) => Route::Local(stack),
                    Err(error) => {
                        tracing::error!(%error, "this node leads, and can't serve");
                        Route::NoLeader
                    }
                },
            };
            if let Route::Forward(before) = self.place.send_replace(place) {
                before.retire();
            }
            if office.changed().await.is_err() {
                return;
            }
        }
    }

    /// The way to another node.
    async fn leader(&self, node: u64) -> Route {
        let Some(dialer) = self.links.dialer() else { return Route::NoLeader };
        // The entry that says where it is may still be on its way.
        for _ in 0..50 {
            if let Some(address) = self.config().address(node) {
                return Route::Forward(Arc::new(Forwarder::new(dialer.clone(), address.to_owned())));
            }
            sleep(Duration::from_millis(20)).await;
        }
        Route::NoLeader
    }

    async fn follow_charter(&self, mut charter: watch::Receiver<ClusterConfig>) {
        loop {
            let now = charter.borrow_and_update().clone();
            if now.cluster_id != 0 {
                let addresses: Vec<_> = now.nodes.iter().map(|node| node.address.clone()).collect();
                let (tokens, contents) = (Arc::clone(&self.callers.table), now.tokens.clone());
                self.links.set_config(now);
                self.nodes.send_replace(router::named(&addresses));
                (self.hooks.on_addresses)(&addresses);
                let adopted = tokio::task::spawn_blocking(move || tokens.adopt(&contents)).await;
                if let Ok(Err(error)) = adopted {
                    tracing::error!(%error, "the tokens of the cluster are not taken over");
                }
            }
            if charter.changed().await.is_err() {
                return;
            }
        }
    }

    async fn status(&self) -> Result<ClusterStatus, ClusterError> {
        let (reply, look) = oneshot::channel();
        self.send_command(NodeCommand::Status(reply));
        look.await.map_err(|_| ClusterError::Unavailable("the server is ending".into()))
    }

    async fn propose(&self, change: &ConfChange) -> Result<(), ClusterError> {
        let busy = || {
            ClusterError::Unavailable("the cluster's members are busy with another change; try again".into())
        };
        let changed = timeout(CHANGE_MAX, async {
            loop {
                let (reply, changed) = oneshot::channel();
                self.send_command(NodeCommand::ProposeConfChange(change.clone(), reply));
                match changed.await {
                    Ok(Err(ProposeError::Pending)) => sleep(Duration::from_millis(50)).await,
                    Ok(Err(refused @ ProposeError::NotLeader)) => {
                        return Err(ClusterError::Unavailable(format!("{refused}; try again")));
                    }
                    Ok(Ok(())) => return Ok(()),
                    Err(_) => return Err(busy()),
                }
            }
        });
        changed.await.unwrap_or_else(|_| Err(busy()))
    }

    fn data_dir(&self) -> PathBuf {
        self.home.config.data_dir.clone()
    }
}

/// The number of the first node of each cluster.
pub const FIRST_NODE_ID: u64 = 1;

/// Names a new cluster.
fn new_id() -> u64 {
    u64::from(rand::random::<u32>()) + 1
}

fn wall() -> Duration {
    let WallTime(now_ms) = wall_clock();
    Duration::from_millis(now_ms)
}
