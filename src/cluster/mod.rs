//! The cluster: how nodes find each other, how one joins, and where a call goes that this node can't answer.
//!
//! [`consensus`](crate::raft) decides what the nodes agree upon. A single server has all of this too, and uses none of it.

mod administration;
mod alone;
mod copying;
mod forward;
mod front;
mod joining;
mod links;
mod membership;
mod opening;
mod ticket;
mod ways;

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

pub use administration::Administration;
use administration::Joins;
pub use alone::{Alone, go_alone};
use bbq_types::WallTime;
use forward::Forwarder;
pub use front::{CallRoute, Front, Stack};
use http::HeaderValue;
pub use joining::{join, start};
pub use links::Links;
pub use membership::Membership;
pub use opening::{Home, Started};
pub use ticket::{NoTicket, Ticket};
use tokio::sync::{oneshot, watch};
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::broker::{
    BrokerError, ClusterView, Handle, NodeHandle, NodeOrder, Office, Parting, Stopped, wall_clock,
};
use crate::middleware::authenticator::Authenticator;
use crate::middleware::tokens::Replicate;
use crate::raft::{self, ChangeRefused, Charter, CharterChange};
use crate::service::ClusterError;
use crate::transport::nodes::OnFrames;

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
    pub build: BuildStack,
    /// The members have changed: this is where clients reach them.
    pub reach: Reach,
}

/// How a client's profile names nodes: it tries one after the other.
#[must_use]
pub fn url(addresses: &[String]) -> String {
    addresses.iter().map(|address| format!("https://{address}")).collect::<Vec<_>>().join(",")
}

/// The cluster that this server belongs to, or could.
pub struct Cluster {
    home: Home,
    links: Arc<Links>,
    callers: Arc<Authenticator>,
    hooks: Hooks,
    place: watch::Sender<CallRoute>,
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
    pub fn new(home: Home, links: Arc<Links>, callers: Arc<Authenticator>, hooks: Hooks) -> Arc<Self> {
        let cluster = Arc::new(Self {
            home,
            links,
            callers,
            hooks,
            place: watch::Sender::new(CallRoute::Nowhere),
            nodes: watch::Sender::default(),
            node: Mutex::default(),
            is_stopping: AtomicBool::new(false),
            joins: Joins::default(),
        });
        let shared = Arc::downgrade(&cluster);
        cluster.callers.table.share(Replicate(Box::new(move |contents, version| {
            let Some(cluster) = shared.upgrade().filter(|cluster| cluster.charter().cluster != 0) else {
                return Ok(());
            };
            if version > 1 && cluster.charter().level < TOKENS_2_LEVEL {
                return Err(std::io::Error::other(BrokerError::OldNode));
            }
            let change = CharterChange::Tokens(contents.to_vec().into());
            let changed = tokio::runtime::Handle::current().block_on(cluster.change(&change));
            changed.map_err(std::io::Error::other)
        })));
        cluster
    }

    /// This node ends: calls that it passes on don't hold it up.
    pub fn leave(&self) {
        if let CallRoute::Leader(leader) = &*self.place.borrow() {
            leader.retire();
        }
    }

    /// Takes calls.
    #[must_use]
    pub fn front(self: &Arc<Self>) -> Front {
        Front::new(Arc::clone(self))
    }

    /// Why calls can't be answered while nobody leads, and which nodes to look after.
    async fn leaderless(&self) -> String {
        let Ok(look) = self.look().await else {
            return "this server is ending".into();
        };
        let is_silent = |node: &&raft::Node| {
            look.charter.voters.contains(&node.number)
                && look.known(node.number).is_some_and(|node| !node.is_heard_of)
        };
        let silent = look.charter.nodes.iter().filter(is_silent);
        let silent: Vec<_> = silent.map(|node| format!("node {} ({})", node.number, node.address)).collect();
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
    pub fn place(&self) -> watch::Receiver<CallRoute> {
        self.place.subscribe()
    }

    fn node(&self) -> MutexGuard<'_, Option<NodeHandle>> {
        self.node.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Tells the node what to do. If there is none, it has ended.
    pub fn order(&self, order: NodeOrder) {
        let node = self.node();
        if let Some(node) = &*node {
            _ = node.orders.send(order);
        }
    }

    /// The way to the broker, while this node leads.
    #[must_use]
    pub fn handle(&self) -> Option<Handle> {
        let node = self.node();
        match &*node.as_ref()?.office.borrow() {
            Office::Here(handle) => Some(handle.clone()),
            Office::Vacant | Office::Elsewhere(_) => None,
        }
    }

    /// The charter, as far as this node knows it.
    #[must_use]
    pub fn charter(&self) -> Charter {
        let node = self.node();
        node.as_ref().map(|node| node.charter.borrow().clone()).unwrap_or_default()
    }

    /// Takes what other nodes send.
    #[must_use]
    pub fn on_frames(self: &Arc<Self>) -> OnFrames {
        let cluster = Arc::clone(self);
        OnFrames(Arc::new(move |frames| {
            let cluster = Arc::clone(&cluster);
            Box::pin(async move {
                if let Some(frames) = cluster.links.receive(frames).await
                    && let Err(error) = copying::give(&cluster, frames).await
                {
                    tracing::info!("another node did not get its copy of the state: {error:#}");
                }
            })
        }))
    }

    /// Tells the node to end, and lets no other one begin.
    pub fn stop(&self) {
        self.is_stopping.store(true, Ordering::SeqCst);
        self.order(NodeOrder::Stop);
    }

    /// Runs nodes until one is told to end: one after the other, if they have to go on with the leader's state.
    ///
    /// # Errors
    /// If the store failed, or the node can't take part any more.
    pub async fn live(self: Arc<Self>, mut started: Started) -> anyhow::Result<()> {
        loop {
            let (node, handle) = started;
            let (office, charter) = (handle.office.clone(), handle.charter.clone());
            let shown = (handle.standing.clone(), office.clone(), charter.clone());
            *self.node() = Some(handle);
            if self.is_stopping.load(Ordering::SeqCst) {
                self.order(NodeOrder::Stop);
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
                copy = copying::once_behind(&self.home, &self.links, shown) => copy,
                () = self.links.until_removed() => anyhow::bail!(
                    "this node was taken out of its cluster (`bbq cluster remove`), which has everything that is in {}: delete that directory, \
                     or join with a new one",
                    self.data_dir().display()
                ),
            };
            self.order(NodeOrder::Stop);
            let last = match running.await? {
                Parting::Led => u64::MAX,
                Parting::Followed(last) => last,
            };
            if self.is_stopping.load(Ordering::SeqCst) {
                return Ok(());
            }
            started = copying::begin(&self.home, &self.links, (copy, Some(last))).await?;
        }
    }

    async fn follow(self: Arc<Self>, office: watch::Receiver<Office>, charter: watch::Receiver<Charter>) {
        let asked = self.ask_while_vacant(office.clone());
        tokio::join!(self.follow_office(office), self.follow_charter(charter), asked);
    }

    /// A node that was removed while it was down hears of nobody. The others tell it, if it asks.
    async fn ask_while_vacant(&self, mut office: watch::Receiver<Office>) {
        while office.wait_for(|office| matches!(office, Office::Vacant)).await.is_ok() {
            tokio::time::sleep(ASK_EVERY).await;
            if matches!(*office.borrow(), Office::Vacant) {
                self.links.ask_for_membership().await;
            }
        }
    }

    async fn follow_office(self: &Arc<Self>, mut office: watch::Receiver<Office>) {
        loop {
            let now = office.borrow_and_update().clone();
            if self.charter().cluster != 0 {
                match &now {
                    Office::Vacant => tracing::warn!("this node knows of no leader"),
                    Office::Elsewhere(leader) => tracing::info!(node = leader, "another node leads"),
                    Office::Here(_) => tracing::info!("this node leads"),
                }
            }
            let place = match now {
                Office::Vacant if matches!(&*self.place.borrow(), CallRoute::Here(_)) => CallRoute::Deposed,
                Office::Vacant => CallRoute::Nowhere,
                Office::Elsewhere(leader) => self.leader(leader).await,
                Office::Here(handle) => match (self.hooks.build)(handle, Arc::clone(self)) {
                    Ok(stack) => CallRoute::Here(stack),
                    Err(error) => {
                        tracing::error!(%error, "this node leads, and can't serve");
                        CallRoute::Nowhere
                    }
                },
            };
            if let CallRoute::Leader(before) = self.place.send_replace(place) {
                before.retire();
            }
            if office.changed().await.is_err() {
                return;
            }
        }
    }

    /// The way to another node.
    async fn leader(&self, node: u64) -> CallRoute {
        let Some(dialer) = self.links.dialer() else { return CallRoute::Nowhere };
        // The entry that says where it is may still be on its way.
        for _ in 0..50 {
            if let Some(address) = self.charter().address(node) {
                return CallRoute::Leader(Arc::new(Forwarder::new(dialer.clone(), address.to_owned())));
            }
            sleep(Duration::from_millis(20)).await;
        }
        CallRoute::Nowhere
    }

    async fn follow_charter(&self, mut charter: watch::Receiver<Charter>) {
        loop {
            let now = charter.borrow_and_update().clone();
            if now.cluster != 0 {
                let addresses: Vec<_> = now.nodes.iter().map(|node| node.address.clone()).collect();
                let (tokens, contents) = (Arc::clone(&self.callers.table), now.tokens.clone());
                self.links.know(now);
                self.nodes.send_replace(front::named(&addresses));
                (self.hooks.reach)(&addresses);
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

    async fn look(&self) -> Result<ClusterView, ClusterError> {
        let (reply, look) = oneshot::channel();
        self.order(NodeOrder::Look(reply));
        look.await.map_err(|_| ClusterError::Unavailable("the server is ending".into()))
    }

    async fn change(&self, change: &CharterChange) -> Result<(), ClusterError> {
        let busy = || {
            ClusterError::Unavailable("the cluster's members are busy with another change; try again".into())
        };
        let changed = timeout(CHANGE_MAX, async {
            loop {
                let (reply, changed) = oneshot::channel();
                self.order(NodeOrder::Change(change.clone(), reply));
                match changed.await {
                    Ok(Err(ChangeRefused::Pending)) => sleep(Duration::from_millis(50)).await,
                    Ok(Err(refused @ ChangeRefused::NotLeading)) => {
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
pub const FIRST: u64 = 1;

/// Names a new cluster.
fn new_id() -> u64 {
    u64::from(rand::random::<u32>()) + 1
}

fn wall() -> Duration {
    let WallTime(now_ms) = wall_clock();
    Duration::from_millis(now_ms)
}
