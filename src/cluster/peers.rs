//! Links: what members of the cluster write to each other, on its way.
//!
//! Each pair of nodes has two in each direction, so that large letters with entries hold up no heartbeat. What there is no room for is lost, and
//! so is what a broken connection had under way: the members write again.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{SinkExt, StreamExt as _};
use prost::Message as _;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::raft::Transport;
use crate::raft::{ClusterConfig, RaftMessage};
use crate::transport::nodes::{Dialer, FramedConnection};

/// Letters that may wait for a link.
const WAITING_MAX: usize = 256;
/// How long to wait before the next try.
const PAUSE: Duration = Duration::from_millis(100);
/// Foreign nodes are told of no more often than this.
const WARNING: Duration = Duration::from_secs(60);
/// How long a node may take to say who it is.
const HELLO_MAX: Duration = Duration::from_secs(5);

/// The answer to a node that was removed from the cluster.
pub(super) const REMOVED: &[u8] = b"removed";

/// How each link begins.
#[derive(Clone, PartialEq, prost::Message)]
struct Hello {
    #[prost(uint64, tag = "1")]
    cluster: u64,
    #[prost(uint64, tag = "2")]
    from: u64,
    #[prost(uint64, tag = "3")]
    to: u64,
    /// It wants a copy of the leader's state, and sends no letters.
    #[prost(bool, tag = "4")]
    copy: bool,
}

/// A node, and whether it is for letters with entries.
type LinkKey = (u64, bool);

/// All links of this node.
pub struct PeerConnections {
    dialer: OnceLock<Dialer>,
    /// The cluster id and the number of this node, once it has joined.
    own: watch::Sender<(u64, u64)>,
    charter: watch::Sender<ClusterConfig>,
    lanes: Mutex<HashMap<LinkKey, mpsc::Sender<RaftMessage>>>,
    /// When somebody was turned away last, and that was told.
    warned: Mutex<Option<Instant>>,
    /// Others say that this node is no member any more.
    removed: CancellationToken,
    /// The node that takes letters now.
    inbox: Mutex<Option<mpsc::Sender<RaftMessage>>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl PeerConnections {
    /// None yet.
    #[must_use]
    pub fn new() -> Arc<Self> {
        Arc::new(Self {
            dialer: OnceLock::new(),
            own: watch::Sender::default(),
            charter: watch::Sender::default(),
            lanes: Mutex::default(),
            warned: Mutex::default(),
            removed: CancellationToken::new(),
            inbox: Mutex::default(),
        })
    }

    /// How others are reached. Without it, none are.
    pub fn set_dialer(&self, dialer: Dialer) {
        _ = self.dialer.set(dialer);
    }

    pub(super) fn dialer(&self) -> Option<&Dialer> {
        self.dialer.get()
    }

    /// From now on, this node is that member of that cluster.
    pub(super) fn set_identity(&self, cluster: u64, node: u64) {
        self.own.send_replace((cluster, node));
    }

    /// Where the others are.
    pub(super) fn set_config(&self, charter: ClusterConfig) {
        self.charter.send_replace(charter);
    }

    /// Others say that this node is no member any more.
    pub(super) fn mark_removed(&self) {
        self.removed.cancel();
    }

    /// Waits until others say that this node is no member any more. Cancel safe.
    pub(super) async fn until_removed(&self) {
        self.removed.cancelled().await;
    }

    /// A new node takes the letters from now on.
    pub(super) fn inbox(&self) -> mpsc::Receiver<RaftMessage> {
        let (inbox, letters) = mpsc::channel(WAITING_MAX);
        *lock(&self.inbox) = Some(inbox);
        letters
    }

    /// Takes the letters that another node sends. If that wants a copy of the state instead, returns the connection.
    pub(super) async fn receive(&self, mut frames: FramedConnection) -> Option<FramedConnection> {
        let Ok(Some(Ok(hello))) = timeout(HELLO_MAX, frames.next()).await else { return None };
        let Hello { cluster, from, to, copy } = Hello::decode(hello).ok()?;
        let own = *self.own.borrow();
        // A new node does not know who is where.
        if (cluster, to) != own && !(copy && (cluster, to) == (own.0, 0)) {
            let mut warned = lock(&self.warned);
            if warned.is_some_and(|at| at.elapsed() < WARNING) {
                return None;
            }
            *warned = Some(Instant::now());
            tracing::warn!(
                cluster,
                from,
                to,
                "a node of another cluster, or one that takes this server for another, was turned away: two servers may have copies of one \
                 data directory"
            );
            return None;
        }
        if copy && !self.is_removed(from) {
            return Some(frames);
        }
        loop {
            if self.is_removed(from) {
                _ = frames.send(Bytes::from_static(REMOVED)).await;
                // If this end closed first, what is unread here would take that answer back.
                _ = timeout(HELLO_MAX, async { while let Some(Ok(_)) = frames.next().await {} }).await;
                return None;
            }
            let Some(Ok(frame)) = frames.next().await else {
                // A network that is broken says nothing, so the process has ended, or the node has.
                self.take(RaftMessage::disconnected(from)).await;
                return None;
            };
            let letter = RaftMessage::decode(frame.freeze())
                .filter(|letter| (letter.from(), letter.to()) == (from, to));
            let Some(letter) = letter else {
                tracing::warn!(from, "a node sent something that is no letter: is it of another version?");
                return None;
            };
            self.take(letter).await;
        }
    }

    /// Whether a node was a member. Numbers are never given again.
    fn is_removed(&self, node: u64) -> bool {
        let charter = self.charter.borrow();
        charter.address(node).is_none() && node < charter.next_node_id
    }

    async fn take(&self, letter: RaftMessage) {
        let inbox = lock(&self.inbox).clone();
        if let Some(inbox) = inbox {
            // The task that took letters may be gone; the next one begins without them.
            _ = inbox.send(letter).await;
        }
    }

    fn lane(self: &Arc<Self>, lane: LinkKey) -> mpsc::Sender<RaftMessage> {
        let open = || {
            let (sender, letters) = mpsc::channel(WAITING_MAX);
            tokio::spawn(Arc::clone(self).send_all(lane.0, letters));
            sender
        };
        lock(&self.lanes).entry(lane).or_insert_with(open).clone()
    }

    /// Sends what comes, over one connection after the other.
    async fn send_all(self: Arc<Self>, to: u64, mut letters: mpsc::Receiver<RaftMessage>) {
        while let Some(first) = letters.recv().await {
            if let Err(error) = self.send(to, first, &mut letters).await {
                tracing::debug!(to, %error, "a link to another node broke");
            }
            sleep(PAUSE).await;
            // By now they are old.
            while letters.try_recv().is_ok() {}
        }
    }

    /// Connects to another node, and says who this one is.
    async fn greet(&self, (to, address): (u64, &str), copy: bool) -> std::io::Result<FramedConnection> {
        let foreign = || std::io::Error::other("this server's certificate is not of the cluster's authority");
        let mut frames = self.dialer().ok_or_else(foreign)?.connect_framed(address).await?;
        let (cluster, from) = *self.own.borrow();
        frames.send(Bytes::from(Hello { cluster, from, to, copy }.encode_to_vec())).await?;
        Ok(frames)
    }

    /// Asks the other nodes whether this one still belongs to the cluster.
    /// A node that was removed while it was down hears from nobody, and may have nothing to write.
    pub(super) async fn check_membership(&self) {
        let own = self.own.borrow().1;
        let nodes = self.charter.borrow().nodes.clone();
        for node in nodes.iter().filter(|node| node.id != own) {
            let Ok(mut frames) = self.greet((node.id, &node.address), false).await else { continue };
            if matches!(timeout(HELLO_MAX, frames.next()).await, Ok(Some(Ok(said))) if said == REMOVED) {
                return self.mark_removed();
            }
        }
    }

    /// Asks a node for a copy of its state. Its number is 0 if it is not known.
    pub(super) async fn request_snapshot(
        &self,
        node: u64,
        address: &str,
    ) -> std::io::Result<FramedConnection> {
        self.greet((node, address), true).await
    }

    async fn send(
        &self,
        to: u64,
        first: RaftMessage,
        letters: &mut mpsc::Receiver<RaftMessage>,
    ) -> std::io::Result<()> {
        let gone = || std::io::Error::other("it is no member any more");
        let address = self.charter.borrow().address(to).map(str::to_owned).ok_or_else(gone)?;
        let mut frames = self.greet((to, &address), false).await?;
        let mut next = Some(first);
        while let Some(letter) = next {
            frames.feed(Bytes::from(letter.encode())).await?;
            next = match letters.try_recv() {
                Ok(letter) => Some(letter),
                Err(_) => {
                    SinkExt::<Bytes>::flush(&mut frames).await?;
                    tokio::select! {
                        letter = letters.recv() => letter,
                        said = frames.next() => {
                            if said.is_some_and(|said| said.is_ok_and(|said| said == REMOVED)) {
                                self.mark_removed();
                            }
                            return Err(std::io::ErrorKind::ConnectionReset.into());
                        }
                    }
                }
            };
        }
        Ok(())
    }
}

/// Sends this node's letters over its links.
pub(super) struct Sender(pub(super) Arc<PeerConnections>);

impl Transport for Sender {
    fn send(&self, letter: RaftMessage) {
        _ = self.0.lane((letter.to(), letter.has_entries())).try_send(letter);
    }
}
