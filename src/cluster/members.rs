//! The running node's identity and its view of the members. Every connection to or from another node is
//! checked against that view (see `trust` for the rules).
//!
//! One task keeps the stored identity current. Another asks the known members for their lists: at startup,
//! every few seconds, and whenever a connection suggests that the own list is out of date.
//!
//! Invariants:
//! - A connection ends as soon as its peer is no longer trusted, or has moved to another address.
//! - After startup, no member is admitted or dialed until the others have had a moment to report its removal.

use std::collections::HashMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::Context as _;
use bbq_raft::{ClusterConfig, Node};
use bbq_transport::nodes::{Admission, Dialer, Link, RemoteNode, Resolver, Target};
use bytes::Bytes;
use futures_util::future::join_all;
use hyper::client::conn::http2::SendRequest;
use prost::Message as _;
use tokio::sync::{Notify, watch};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::body::Body;

use super::identity::{NodeIdentity, removed_error};
use super::peer_log::{Attempt, PeerLog};
use super::query::Query;
use super::trust::{MemberList, Trust, is_same_node};

/// The longest time between two rounds of asking the members for their lists.
const ASK_INTERVAL: Duration = Duration::from_secs(5);
/// The shortest such time. Non-members can trigger a round.
const ASK_INTERVAL_MIN: Duration = Duration::from_millis(500);
/// How long a member may take to reply, including a first name look-up.
const ASK_TIMEOUT: Duration = Duration::from_secs(10);
/// How long connections wait for the first round. It is shorter than the timeout for connecting.
const STARTUP_HOLD: Duration = Duration::from_secs(1);
/// The pause after a failure to save the identity.
const SAVE_RETRY_DELAY: Duration = Duration::from_secs(10);

/// This node's identity and the members that it trusts. Empty on a standalone server.
pub(super) struct Members {
    directory: PathBuf,
    /// The addresses in `cluster.peers`.
    listed: Vec<String>,
    trust: watch::Sender<Option<Trust>>,
    /// The identity as it was last saved. The lock serializes writes, and is taken only on blocking threads.
    saved: Mutex<Option<NodeIdentity>>,
    resolver: Resolver,
    /// Whether each other member runs without `cluster.peers`, according to its latest query.
    peers_unset: watch::Sender<HashMap<u64, bool>>,
    ask_now: Notify,
    /// Signalled (by cancelling it) when connections need not wait for the first round any longer.
    has_asked: CancellationToken,
    pub(super) log: PeerLog,
}

fn target(node: &Node) -> Target<'_> {
    Target { address: &node.address, public_key: &node.public_key }
}

impl Members {
    pub(super) fn new(directory: PathBuf, listed: Vec<String>, log: PeerLog) -> Arc<Self> {
        Arc::new(Self {
            directory,
            listed,
            trust: watch::Sender::default(),
            saved: Mutex::default(),
            resolver: Resolver::default(),
            peers_unset: watch::Sender::default(),
            ask_now: Notify::new(),
            has_asked: CancellationToken::new(),
            log,
        })
    }

    /// Returns the identity; `None` on a standalone server. The first call reads it, and repairs its files.
    ///
    /// # Errors
    /// If the identity cannot be read, another process uses it, or the node was removed.
    pub(super) async fn open(self: &Arc<Self>) -> anyhow::Result<Option<NodeIdentity>> {
        if let Some(identity) = self.identity() {
            return Ok(Some(identity));
        }
        let Some(identity) = NodeIdentity::load_to_serve(&self.directory)? else { return Ok(None) };
        let _lock = bbq_store::lock_directory(&self.directory)?;
        self.adopt(identity.clone()).await?;
        Ok(Some(identity))
    }

    /// Saves and adopts this node's `identity`. Must succeed at most once.
    pub(super) async fn adopt(self: &Arc<Self>, identity: NodeIdentity) -> anyhow::Result<()> {
        let stored = identity.clone();
        let directory = self.directory.clone();
        spawn_blocking(move || stored.save(&directory)).await??;
        self.resolver.restore(&identity.resolved);
        // Prometheus sees the first increase of a counter only if it has scraped the zero before it.
        metrics::counter!("bbq_cluster_old_copies_total").increment(0);
        self.trust.send_replace(Some(Trust::new(identity)));
        tokio::spawn(Arc::clone(self).keep_saving());
        tokio::spawn(Arc::clone(self).keep_asking());
        let has_asked = self.has_asked.clone();
        tokio::spawn(async move {
            sleep(STARTUP_HOLD).await;
            has_asked.cancel();
        });
        Ok(())
    }

    fn read<T>(&self, read: impl FnOnce(&Trust) -> T) -> Option<T> {
        self.trust.borrow().as_ref().map(read)
    }

    fn update(&self, change: impl FnOnce(&mut Trust)) {
        self.trust.send_if_modified(|trust| {
            let Some(trust) = trust else { return false };
            let before = trust.clone();
            change(trust);
            if before.peers() != trust.peers() {
                let peers: Vec<_> = trust.peers().iter().map(|peer| peer.id).collect();
                let is_reported = !trust.peers().iter().eq(trust.identity().peers());
                let source = if is_reported { "other members" } else { "the log" };
                tracing::info!(?peers, source, "the other members of the cluster have changed");
                self.ask_soon();
            }
            before != *trust
        });
    }

    pub(super) fn identity(&self) -> Option<NodeIdentity> {
        self.read(|trust| trust.identity().clone())
    }

    /// The other nodes that count as members now.
    pub(super) fn peers(&self) -> Vec<Node> {
        self.read(|trust| trust.peers().to_vec()).unwrap_or_default()
    }

    /// The member `id`, if it is one of [`Self::peers`].
    pub(super) fn peer(&self, id: u64) -> Option<Node> {
        self.read(|trust| trust.peers().iter().find(|peer| peer.id == id).cloned()).flatten()
    }

    /// The members that were found at another address than the configuration has.
    pub(super) fn located(&self) -> Vec<Node> {
        self.read(|trust| trust.located().to_vec()).unwrap_or_default()
    }

    fn with_current_address(&self, node: &Node) -> Node {
        let node = self
            .peer(node.id)
            .filter(|peer| peer.public_key == node.public_key)
            .unwrap_or_else(|| node.clone());
        self.read(|trust| trust.with_current_address(&node)).unwrap_or(node)
    }

    /// The key of the server that answers at `address`.
    pub(super) async fn identify(&self, address: &str) -> io::Result<Vec<u8>> {
        let own = self.identity().ok_or_else(|| io::Error::other("this server is not in a cluster"))?;
        let dialer = Dialer::new(own.key, self.resolver.clone());
        let connected = timeout(ASK_TIMEOUT, dialer.open_query(address)).await;
        Ok(connected.map_err(io::Error::other)??.public_key)
    }

    /// Tells the members at the listed addresses where this node is, because all may have moved. Each then says where
    /// it is itself. A key that merely answers at an address may be that of an old copy.
    async fn announce(&self, own: &NodeIdentity) {
        let dialer = Dialer::new(own.key.clone(), self.resolver.clone());
        let tell = async |address: &String| {
            if let Ok(Ok(connection)) = timeout(ASK_TIMEOUT, dialer.open_query(address)).await
                && own.peers().any(|peer| peer.public_key == connection.public_key)
            {
                _ = connection.ask(self.query_of(own), ASK_TIMEOUT / 4).await;
            }
        };
        join_all(self.listed.iter().filter(|&address| *address != own.address).map(tell)).await;
    }

    /// Takes the members from this node's committed configuration.
    pub(super) fn set_config(&self, config: &ClusterConfig) {
        self.update(|trust| {
            if trust.identity().cluster == config.cluster_id {
                trust.on_config(MemberList::new(config.index, config.nodes.clone()));
            }
        });
    }

    /// Changes the identity. It is saved in the background.
    pub(super) fn edit(&self, change: impl FnOnce(&mut NodeIdentity)) {
        self.update(|trust| trust.edit(change));
    }

    /// Waits until the current identity is durable.
    pub(super) async fn save(self: &Arc<Self>) -> anyhow::Result<()> {
        let this = Arc::clone(self);
        let write = spawn_blocking(move || {
            let mut saved = this.saved.lock().unwrap_or_else(PoisonError::into_inner);
            if let Some(current) = this.identity().filter(|current| saved.as_ref() != Some(current)) {
                *saved = None;
                current.save(&this.directory)?;
                *saved = Some(current);
            }
            anyhow::Ok(())
        });
        write.await?.context("cannot save this node's identity")
    }

    async fn keep_saving(self: Arc<Self>) {
        let mut changes = self.trust.subscribe();
        loop {
            while let Err(error) = self.save().await {
                tracing::warn!("{error:#}");
                sleep(SAVE_RETRY_DELAY).await;
            }
            _ = changes.changed().await;
        }
    }

    /// Waits until this node was removed and has recorded that, and returns the error to exit with. Cancel
    /// safe.
    pub(super) async fn until_removed(self: &Arc<Self>) -> anyhow::Error {
        self.until(|trust| trust.identity().is_removed).await;
        if let Err(error) = self.save().await {
            tracing::error!("{error:#}");
        }
        removed_error(&self.directory, self.identity().and_then(|own| own.moved_to).as_deref())
    }

    /// Waits until `node` no longer counts as a member at its present address. Cancel safe.
    pub(super) async fn until_distrusted(&self, node: &Node) {
        let address = self.with_current_address(node).address;
        let is_present = |peer: &Node| is_same_node(peer, node) && peer.address == address;
        self.until(|trust| !trust.peers().iter().any(is_present)).await;
    }

    async fn until(&self, condition: impl Fn(&Trust) -> bool) {
        // `self` holds the sender, so the wait cannot fail.
        _ = self.trust.subscribe().wait_for(|trust| trust.as_ref().is_some_and(&condition)).await;
    }

    /// Runs `work` with the member `node`, and abandons it with `None` once that no longer counts as one.
    pub(super) async fn while_trusted<T>(&self, node: &Node, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            () = self.until_distrusted(node) => None,
            result = work => Some(result),
        }
    }

    /// Admits the connection of `remote` if its key belongs to a member.
    pub(super) async fn admit(self: &Arc<Self>, remote: &RemoteNode) -> Option<Admission> {
        self.has_asked.cancelled().await;
        let Some(member) = self.peers().into_iter().find(|peer| peer.public_key == remote.public_key) else {
            self.log.refused(
                remote,
                "its key is not that of a member: it was removed, or it joined while this node was away",
            );
            self.ask_soon();
            return None;
        };
        let node = member.id;
        let this = Arc::clone(self);
        Some(Admission { node, revoked: Box::pin(async move { this.until_distrusted(&member).await }) })
    }

    /// Opens a link to the member `node`.
    pub(super) async fn connect_link(&self, node: &Node) -> io::Result<Link> {
        let node = &self.with_current_address(node);
        let connected = self.dialer_for(node).await?.connect_link(target(node)).await;
        self.record(node, connected)
    }

    /// Opens a connection for forwarded calls to the member `node`.
    pub(super) async fn connect_grpc(
        &self,
        node: &Node,
        stream_window: u32,
    ) -> io::Result<SendRequest<Body>> {
        let node = &self.with_current_address(node);
        let connected = self.dialer_for(node).await?.connect_grpc(target(node), stream_window).await;
        self.record(node, connected)
    }

    async fn dialer_for(&self, node: &Node) -> io::Result<Dialer> {
        self.has_asked.cancelled().await;
        let key = self.read(|trust| trust.trusts(node).then(|| trust.identity().key.clone())).flatten();
        let key = key.ok_or_else(|| io::Error::other("it is no longer a member"))?;
        Ok(Dialer::new(key, self.resolver.clone()))
    }

    fn record<T>(&self, node: &Node, connected: io::Result<T>) -> io::Result<T> {
        self.log.attempted(node, Attempt::Link, connected.as_ref().err());
        if connected.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied) {
            self.ask_soon();
        }
        connected
    }

    /// The reply to `remote`, which knows the members as of `index` and asks for this node's list. A node
    /// that is not a member learns only the index, from which it can tell whether it was removed.
    pub(super) fn answer(&self, remote: &RemoteNode, index: u64) -> Option<MemberList> {
        let (mut list, is_member) = self.read(|trust| {
            let NodeIdentity { members, members_index, .. } = trust.identity();
            let member = members.iter().find(|member| member.public_key == remote.public_key);
            let receiver = member.map(|member| trust.with_current_address(member));
            (MemberList { index: *members_index, nodes: members.clone(), receiver }, member.is_some())
        })?;
        if !is_member {
            list.nodes.clear();
            if index > list.index {
                self.ask_soon();
            } else {
                self.log
                    .refused(remote, "it asked for the list of members, but is not or no longer a member");
            }
        }
        Some(list)
    }

    /// Takes the address at which `remote` says that it runs, after `moves` changes of its address. This node's
    /// settings may not have that address. Returns false if `remote` is an old copy of a member.
    pub(super) fn accepts_claim(&self, remote: &RemoteNode, address: &str, moves: Option<u64>) -> bool {
        let mut verdict = Ok(());
        if crate::config::is_host_and_port(address) {
            self.update(|trust| verdict = trust.on_claim(&remote.public_key, address, moves));
        }
        verdict.map_err(|member| self.log.refused_copy(remote, &member, address)).is_ok()
    }

    /// Records what `remote` says about itself, if it is a member.
    pub(super) fn on_query(&self, remote: &RemoteNode, query: &Query) {
        if !self.accepts_claim(remote, &query.address, query.moves) {
            return;
        }
        if let Some(member) = self.peers().iter().find(|peer| peer.public_key == remote.public_key) {
            self.peers_unset.send_modify(|unset| _ = unset.insert(member.id, query.peers_unset));
            // The member may just have started. To be ready, it may need to know that this node waits for no peers.
            if self.listed.is_empty() && !query.peers_unset {
                self.ask_soon();
            }
        }
    }

    /// Whether the member `id`, which may be this node, is known to run without `cluster.peers`.
    pub(super) fn has_peers_unset(&self, id: u64) -> bool {
        if self.read(|trust| trust.identity().node) == Some(id) {
            return self.listed.is_empty();
        }
        self.peers_unset.borrow().get(&id) == Some(&true)
    }

    /// Subscribes to changes of [`Self::has_peers_unset`].
    pub(super) fn watch_peers_unset(&self) -> watch::Receiver<HashMap<u64, bool>> {
        self.peers_unset.subscribe()
    }

    /// Starts a round of asking the members for their lists.
    pub(super) fn ask_soon(&self) {
        self.ask_now.notify_one();
    }

    async fn keep_asking(self: Arc<Self>) {
        while let Some(own) = self.identity().filter(|own| !own.is_removed) {
            let answered = join_all(own.peers().map(|peer| self.ask(&own, peer))).await;
            self.has_asked.cancel();
            if answered.contains(&false) {
                self.announce(&own).await;
            }
            self.warn_about_reports();
            sleep(ASK_INTERVAL_MIN).await;
            _ = timeout(ASK_INTERVAL - ASK_INTERVAL_MIN, self.ask_now.notified()).await;
        }
    }

    fn query_of(&self, own: &NodeIdentity) -> Bytes {
        let query = Query {
            cluster: own.cluster,
            index: own.members_index,
            address: own.address.clone(),
            moves: Some(own.moves),
            peers_unset: self.listed.is_empty(),
            peer: None,
        };
        query.encode_to_vec().into()
    }

    /// Returns whether `peer` has answered.
    async fn ask(&self, own: &NodeIdentity, peer: &Node) -> bool {
        let peer = &self.with_current_address(peer);
        let dialer = Dialer::new(own.key.clone(), self.resolver.clone());
        let reply = dialer.query(target(peer), self.query_of(own), ASK_TIMEOUT / 4);
        let slow_lookup = |_| Err(io::Error::other("the name look-up has not finished"));
        let reply = timeout(ASK_TIMEOUT, reply).await.unwrap_or_else(slow_lookup);
        let list = reply.and_then(|reply| MemberList::decode(reply).map_err(io::Error::other));
        self.log.attempted(peer, Attempt::Query, list.as_ref().err());
        let has_answered = list.is_ok();
        if let Ok(list) = list {
            self.update(|trust| trust.on_report(peer.id, list));
        }
        if let Some(addresses) = self.resolver.last_known(&peer.address) {
            self.edit(|own| _ = own.resolved.insert(peer.address.clone(), addresses));
        }
        has_answered
    }

    fn warn_about_reports(&self) {
        let Some(trust) = self.read(Trust::clone).filter(|trust| !trust.identity().is_removed) else {
            return;
        };
        if let Some((a, b)) = trust.contradiction() {
            self.log.warn_rarely(&format!(
                "nodes {a} and {b} each report that the other was removed, so one of them lies. If this node \
                 does not catch up, stop the one that `bbq cluster status` does not list, and restart this \
                 node"
            ));
        }
        let reporters = trust.removal_reports();
        if !reporters.is_empty() {
            self.log.warn_rarely(&format!(
                "nodes {reporters:?} report that this node was removed; it exits once a majority of the \
                 other nodes says so"
            ));
        }
    }
}
