//! The connections that carry Raft messages between nodes.
//!
//! A node opens two connections to each peer, one for messages with entries and one for the rest, so that a
//! large append cannot delay a heartbeat. Each connection starts with a [`Hello`] frame. Messages are dropped
//! when a queue is full or a connection breaks; Raft retransmits them.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{SinkExt, StreamExt as _};
use prost::Message as _;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::raft::{ClusterConfig, RaftMessage, Transport};
use crate::transport::nodes::{Dialer, FramedConnection};

/// The capacity, in messages, of each outbound queue and of the inbox.
const QUEUE_CAPACITY: usize = 256;
const RECONNECT_DELAY: Duration = Duration::from_millis(100);
/// The minimum time between two warnings about misdirected connections.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// How long to wait for a peer's `Hello`, or for its reply.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// The frame sent to a node that was removed from the cluster.
pub(super) const REMOVED_FRAME: &[u8] = b"removed";

/// The first frame on every connection.
#[derive(Clone, PartialEq, prost::Message)]
struct Hello {
    #[prost(uint64, tag = "1")]
    cluster: u64,
    #[prost(uint64, tag = "2")]
    from: u64,
    #[prost(uint64, tag = "3")]
    to: u64,
    /// The connection is for downloading a snapshot, not for Raft messages.
    #[prost(bool, tag = "4")]
    wants_snapshot: bool,
}

/// Identifies an outbound connection: the peer's id, and whether the connection carries log entries.
type ConnectionKey = (u64, bool);

/// This node's connections to its peers.
pub struct PeerConnections {
    dialer: OnceLock<Dialer>,
    /// The cluster id and this node's id; zeros on a standalone server.
    cluster_and_node_id: watch::Sender<(u64, u64)>,
    config: watch::Sender<ClusterConfig>,
    outbound_queues: Mutex<HashMap<ConnectionKey, mpsc::Sender<RaftMessage>>>,
    /// When a misdirected connection was last logged.
    last_warning: Mutex<Option<Instant>>,
    /// Signalled (by cancelling it) when a peer reports that this node was removed from the cluster.
    removal_signal: CancellationToken,
    /// Delivers inbound messages to the running node.
    inbox: Mutex<Option<mpsc::Sender<RaftMessage>>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl PeerConnections {
    #[must_use]
    pub fn new() -> Arc<Self> {
        Arc::new(Self {
            dialer: OnceLock::new(),
            cluster_and_node_id: watch::Sender::default(),
            config: watch::Sender::default(),
            outbound_queues: Mutex::default(),
            last_warning: Mutex::default(),
            removal_signal: CancellationToken::new(),
            inbox: Mutex::default(),
        })
    }

    /// Sets the dialer. Until then, outbound connections fail.
    pub fn set_dialer(&self, dialer: Dialer) {
        _ = self.dialer.set(dialer);
    }

    pub(super) fn dialer(&self) -> Option<&Dialer> {
        self.dialer.get()
    }

    pub(super) fn set_identity(&self, cluster: u64, node: u64) {
        self.cluster_and_node_id.send_replace((cluster, node));
    }

    /// Updates the peers' addresses.
    pub(super) fn set_config(&self, config: ClusterConfig) {
        self.config.send_replace(config);
    }

    pub(super) fn mark_removed(&self) {
        self.removal_signal.cancel();
    }

    /// Waits until a peer reports that this node was removed. Cancel safe.
    pub(super) async fn until_removed(&self) {
        self.removal_signal.cancelled().await;
    }

    /// Creates the inbox for a newly started node, replacing the previous one.
    pub(super) fn create_inbox(&self) -> mpsc::Receiver<RaftMessage> {
        let (inbox, messages) = mpsc::channel(QUEUE_CAPACITY);
        *lock(&self.inbox) = Some(inbox);
        messages
    }

    /// Serves an inbound connection until it closes. If the peer wants a snapshot, returns its id and the
    /// connection.
    pub(super) async fn serve_inbound(
        &self,
        mut connection: FramedConnection,
    ) -> Option<(u64, FramedConnection)> {
        let Ok(Some(Ok(hello))) = timeout(HANDSHAKE_TIMEOUT, connection.next()).await else { return None };
        let Hello { cluster, from, to, wants_snapshot } = Hello::decode(hello).ok()?;
        let cluster_and_node_id = *self.cluster_and_node_id.borrow();
        // A new node does not know its peers' ids yet, so its snapshot request has 0 as the recipient.
        if (cluster, to) != cluster_and_node_id
            && !(wants_snapshot && (cluster, to) == (cluster_and_node_id.0, 0))
        {
            let mut last_warning = lock(&self.last_warning);
            if last_warning.is_some_and(|at| at.elapsed() < WARNING_INTERVAL) {
                return None;
            }
            *last_warning = Some(Instant::now());
            tracing::warn!(
                cluster,
                from,
                to,
                "rejected a connection meant for another cluster or node; check that no two servers use \
                 copies of the same data directory"
            );
            return None;
        }
        if wants_snapshot && !self.is_removed(from) {
            return Some((from, connection));
        }
        loop {
            if self.is_removed(from) {
                _ = connection.send(Bytes::from_static(REMOVED_FRAME)).await;
                // Drain the connection first. Closing it with unread data would reset it, and the peer could
                // miss the reply.
                _ = timeout(HANDSHAKE_TIMEOUT, async { while let Some(Ok(_)) = connection.next().await {} })
                    .await;
                return None;
            }
            let Some(Ok(frame)) = connection.next().await else {
                // A network failure rarely closes the connection, so the peer has most likely stopped.
                self.deliver_to_inbox(RaftMessage::disconnected(from)).await;
                return None;
            };
            let message = RaftMessage::decode(frame.freeze())
                .filter(|message| (message.from(), message.to()) == (from, to));
            let Some(message) = message else {
                tracing::warn!(from, "cannot decode a Raft message from a peer; check its version");
                return None;
            };
            self.deliver_to_inbox(message).await;
        }
    }

    /// Whether `node` is a former member. Ids are never reused.
    fn is_removed(&self, node: u64) -> bool {
        let config = self.config.borrow();
        config.address(node).is_none() && node < config.next_node_id
    }

    async fn deliver_to_inbox(&self, message: RaftMessage) {
        let inbox = lock(&self.inbox).clone();
        if let Some(inbox) = inbox {
            // If the node is restarting from a snapshot, the send fails and the message is dropped.
            _ = inbox.send(message).await;
        }
    }

    /// The outbound queue for `key`. The first call starts its sender task.
    fn outbound_queue(self: &Arc<Self>, key: ConnectionKey) -> mpsc::Sender<RaftMessage> {
        let spawn_sender_task = || {
            let (sender, messages) = mpsc::channel(QUEUE_CAPACITY);
            tokio::spawn(Arc::clone(self).run_sender(key.0, messages));
            sender
        };
        lock(&self.outbound_queues).entry(key).or_insert_with(spawn_sender_task).clone()
    }

    /// Sends queued messages to node `to`, reconnecting after each failure.
    async fn run_sender(self: Arc<Self>, to: u64, mut messages: mpsc::Receiver<RaftMessage>) {
        while let Some(first) = messages.recv().await {
            if let Err(error) = self.connect_and_send(to, first, &mut messages).await {
                tracing::debug!(to, %error, "connection to a peer failed");
            }
            sleep(RECONNECT_DELAY).await;
            // Drop the messages that went stale during the delay.
            while messages.try_recv().is_ok() {}
        }
    }

    /// Connects to a peer and sends the `Hello`.
    async fn connect(
        &self,
        (to, address): (u64, &str),
        wants_snapshot: bool,
    ) -> std::io::Result<FramedConnection> {
        let no_dialer = || std::io::Error::other("this server's certificate is not from the cluster's CA");
        let mut connection = self.dialer().ok_or_else(no_dialer)?.connect_framed(address).await?;
        let (cluster, from) = *self.cluster_and_node_id.borrow();
        connection.send(Bytes::from(Hello { cluster, from, to, wants_snapshot }.encode_to_vec())).await?;
        Ok(connection)
    }

    /// Asks each peer whether this node is still a member. A peer replies only if this node was removed.
    pub(super) async fn check_membership(&self) {
        let own_id = self.cluster_and_node_id.borrow().1;
        let nodes = self.config.borrow().nodes.clone();
        for node in nodes.iter().filter(|node| node.id != own_id) {
            let Ok(mut connection) = self.connect((node.id, &node.address), false).await else { continue };
            let reply = timeout(HANDSHAKE_TIMEOUT, connection.next()).await;
            if matches!(reply, Ok(Some(Ok(reply))) if reply == REMOVED_FRAME) {
                return self.mark_removed();
            }
        }
    }

    /// Opens a connection to download a snapshot. `node` is 0 if the peer's id is unknown.
    pub(super) async fn request_snapshot(
        &self,
        node: u64,
        address: &str,
    ) -> std::io::Result<FramedConnection> {
        self.connect((node, address), true).await
    }

    /// Opens one connection, and sends `first` and all following messages until the connection fails.
    async fn connect_and_send(
        &self,
        to: u64,
        first: RaftMessage,
        messages: &mut mpsc::Receiver<RaftMessage>,
    ) -> std::io::Result<()> {
        let not_member = || std::io::Error::other("the peer is not a member of the cluster");
        let address = self.config.borrow().address(to).map(str::to_owned).ok_or_else(not_member)?;
        let mut connection = self.connect((to, &address), false).await?;
        let mut next = Some(first);
        while let Some(message) = next {
            connection.feed(Bytes::from(message.encode())).await?;
            next = match messages.try_recv() {
                Ok(message) => Some(message),
                Err(_) => {
                    SinkExt::<Bytes>::flush(&mut connection).await?;
                    tokio::select! {
                        message = messages.recv() => message,
                        reply = connection.next() => {
                            if reply.is_some_and(|reply| reply.is_ok_and(|reply| reply == REMOVED_FRAME)) {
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

/// The Raft driver's sending side of [`PeerConnections`].
pub(super) struct PeerTransport(pub(super) Arc<PeerConnections>);

impl Transport for PeerTransport {
    fn send(&self, message: RaftMessage) {
        _ = self.0.outbound_queue((message.to(), message.has_entries())).try_send(message);
    }
}
