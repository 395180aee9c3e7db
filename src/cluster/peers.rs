//! The connections that carry Raft messages between nodes.
//!
//! A node opens two connections to each peer, one for appends and one for the other messages, so that a
//! large append cannot delay a heartbeat. Each connection starts with a [`Hello`] frame. Messages are dropped
//! when a queue is full or a connection breaks; Raft retransmits them. A connection whose peer is silent is closed, and
//! the next message dials a new one.
//!
//! Invariant: a message reaches Raft only if its sender is the member whose key opened the connection, and not an
//! old copy of that member.

use std::collections::HashMap;
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bbq_limits::threads::movable;
use bbq_raft::{INFLIGHT_APPENDS_MAX, Node, RaftMessage, ReplicationLimits, Transport};
use bbq_telemetry::audit::AuditLog;
use bbq_transport::nodes::{Link, LinkWriter, RemoteNode};
use bytes::Bytes;
use prost::Message as _;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

use super::members::Members;
use super::peer_log::PeerLog;
use crate::config::Config;

/// The capacity, in messages, of the inbox and of each outbound queue that carries no appends.
const QUEUE_CAPACITY: usize = 256;
/// The same for appends. It holds a full window, and the empty appends that announce commits.
const APPEND_QUEUE_CAPACITY: usize = 2 * INFLIGHT_APPENDS_MAX;
/// After a connection has put this many bytes into the inbox, it is not read until the inbox has been empty.
const INBOX_BYTES: usize = 2 << 20;
const RECONNECT_DELAY: Duration = Duration::from_millis(100);
/// How long to wait for a peer's `Hello`.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// The first frame on every connection. It names no node, because the keys do.
#[derive(Clone, PartialEq, prost::Message)]
struct Hello {
    #[prost(enumeration = "Purpose", tag = "1")]
    purpose: i32,
    /// As in a [`Query`](super::query::Query).
    #[prost(string, tag = "2")]
    address: String,
    #[prost(uint64, optional, tag = "3")]
    moves: Option<u64>,
}

/// The kind of frames that a connection carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
pub(super) enum Purpose {
    Raft = 0,
    /// See `snapshot`.
    Snapshot = 1,
    /// See `values`.
    Values = 2,
}

/// Identifies an outbound connection: the peer's id, and whether the connection carries appends.
type ConnectionKey = (u64, bool);

/// The sending end of the queue for one connection.
#[derive(Clone)]
struct OutboundQueue {
    messages: mpsc::Sender<QueuedMessage>,
    /// The size of the entries that are queued or being written.
    bytes: Arc<AtomicUsize>,
}

/// A message that counts towards the bytes of its queue until it is dropped.
struct QueuedMessage {
    message: RaftMessage,
    queue_bytes: Arc<AtomicUsize>,
}

impl OutboundQueue {
    /// Queues `message`, or drops it if the queue is full or holds `bytes_max` of entries already.
    fn push(&self, message: RaftMessage, bytes_max: usize) {
        if !message.has_entries() || self.bytes.load(Ordering::Relaxed) < bytes_max {
            self.bytes.fetch_add(message.entry_bytes(), Ordering::Relaxed);
            _ = self.messages.try_send(QueuedMessage { message, queue_bytes: Arc::clone(&self.bytes) });
        }
    }
}

impl Drop for QueuedMessage {
    fn drop(&mut self) {
        self.queue_bytes.fetch_sub(self.message.entry_bytes(), Ordering::Relaxed);
    }
}

/// This node's connections to its peers.
pub struct PeerConnections {
    pub(super) members: Arc<Members>,
    outbound_queues: Mutex<HashMap<ConnectionKey, OutboundQueue>>,
    /// Delivers inbound messages to the running node.
    inbox: Mutex<Option<mpsc::Sender<RaftMessage>>>,
    /// When each peer's last Raft message arrived.
    last_contact: Mutex<HashMap<u64, Instant>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl PeerConnections {
    /// The connections of the node with this configuration. Joins, snapshots and refused peers are
    /// written to `audit`.
    #[must_use]
    pub fn new(config: &Config, audit: Option<Arc<AuditLog>>) -> Arc<Self> {
        let members =
            Members::new(config.data_dir.clone(), config.cluster.peers.clone(), PeerLog::new(audit));
        Arc::new(Self {
            members,
            outbound_queues: Mutex::default(),
            inbox: Mutex::default(),
            last_contact: Mutex::default(),
        })
    }

    /// Whether a Raft message from `node` has arrived within the last `time`.
    pub(super) fn had_contact_within(&self, node: u64, time: Duration) -> bool {
        lock(&self.last_contact).get(&node).is_some_and(|at| at.elapsed() < time)
    }

    /// Creates the inbox for a newly started node, replacing the previous one.
    pub(super) fn create_inbox(&self) -> mpsc::Receiver<RaftMessage> {
        let (inbox, messages) = mpsc::channel(QUEUE_CAPACITY);
        *lock(&self.inbox) = Some(inbox);
        messages
    }

    /// Serves a connection of the member `from` until it closes. If it is not for Raft messages, returns it
    /// instead.
    pub(super) async fn serve_inbound(
        &self,
        from: u64,
        remote: &RemoteNode,
        mut link: Link,
    ) -> Option<(Purpose, Link)> {
        let hello = timeout(HANDSHAKE_TIMEOUT, link.reader.receive()).await.ok()?.ok()?;
        let Hello { purpose, address, moves } = Hello::decode(hello).ok()?;
        let purpose = Purpose::try_from(purpose).ok()?;
        if !self.members.accepts_claim(remote, &address, moves) {
            return None;
        }
        if purpose != Purpose::Raft {
            return Some((purpose, link));
        }
        let own_id = self.members.identity()?.node;
        let mut inbox_bytes = 0;
        let error = loop {
            let frame = match link.reader.receive().await {
                Ok(frame) => frame,
                Err(error) => break error,
            };
            inbox_bytes += frame.len();
            lock(&self.last_contact).insert(from, Instant::now());
            let problem = match RaftMessage::decode(frame) {
                Some(message) if (message.from(), message.to()) == (from, own_id) => {
                    self.deliver_to_inbox(message).await;
                    if inbox_bytes >= INBOX_BYTES {
                        inbox_bytes = 0;
                        self.wait_for_empty_inbox().await;
                    }
                    continue;
                }
                Some(_) => format!("node {from} sent a Raft message from or to another node"),
                None => format!("cannot decode a Raft message from node {from}; check its version"),
            };
            self.members.log.refused(remote, &problem);
            return None;
        };
        // A network failure rarely closes the connection, so the peer has most likely stopped, or has removed this
        // node. Silence proves less: the peer may be sending on a newer connection, and Raft has its own timeouts.
        if error.kind() != io::ErrorKind::TimedOut {
            self.deliver_to_inbox(RaftMessage::disconnected(from)).await;
        }
        self.members.ask_soon();
        None
    }

    async fn deliver_to_inbox(&self, message: RaftMessage) {
        let inbox = lock(&self.inbox).clone();
        if let Some(inbox) = inbox {
            // If the node is restarting from a snapshot, the send fails and the message is dropped.
            _ = inbox.send(message).await;
        }
    }

    async fn wait_for_empty_inbox(&self) {
        let inbox = lock(&self.inbox).clone();
        if let Some(inbox) = inbox {
            _ = inbox.reserve_many(QUEUE_CAPACITY).await;
        }
    }

    /// The outbound queue for `key`. The first call starts its sender task.
    fn outbound_queue(self: &Arc<Self>, key: ConnectionKey) -> OutboundQueue {
        let spawn_sender_task = || {
            let (to, carries_appends) = key;
            let capacity = if carries_appends { APPEND_QUEUE_CAPACITY } else { QUEUE_CAPACITY };
            let (sender, messages) = mpsc::channel(capacity);
            tokio::spawn(movable(Arc::clone(self).run_sender(to, messages)));
            OutboundQueue { messages: sender, bytes: Arc::default() }
        };
        lock(&self.outbound_queues).entry(key).or_insert_with(spawn_sender_task).clone()
    }

    /// Sends queued messages to node `to`, reconnecting after each failure.
    async fn run_sender(self: Arc<Self>, to: u64, mut messages: mpsc::Receiver<QueuedMessage>) {
        while let Some(first) = messages.recv().await {
            if let Some(peer) = self.members.peer(to)
                && let sending = self.connect_and_send(&peer, first, &mut messages)
                && let Some(Err(error)) = self.members.while_trusted(&peer, sending).await
            {
                tracing::debug!(to, %error, "connection to a peer failed");
            }
            sleep(RECONNECT_DELAY).await;
            // Drop the messages that went stale during the delay.
            while messages.try_recv().is_ok() {}
        }
    }

    /// Connects to a peer and sends the [`Hello`].
    pub(super) async fn connect(&self, peer: &Node, purpose: Purpose) -> io::Result<Link> {
        let mut link = self.members.connect_link(peer).await?;
        let own = self.members.identity().map_or_default(|own| own.as_node());
        let hello = Hello { purpose: purpose.into(), address: own.address, moves: Some(own.moves) };
        link.writer.send(Bytes::from(hello.encode_to_vec())).await?;
        Ok(link)
    }

    /// Opens one connection, and sends `first` and all following messages until the connection fails or the peer
    /// falls silent.
    async fn connect_and_send(
        &self,
        peer: &Node,
        first: QueuedMessage,
        messages: &mut mpsc::Receiver<QueuedMessage>,
    ) -> io::Result<()> {
        let Link { mut reader, writer } = self.connect(peer, Purpose::Raft).await?;
        tokio::select! {
            biased;
            result = send_messages(writer, first, messages) => result,
            error = reader.until_lost() => Err(error),
        }
    }
}

async fn send_messages(
    mut writer: LinkWriter,
    first: QueuedMessage,
    messages: &mut mpsc::Receiver<QueuedMessage>,
) -> io::Result<()> {
    // Connecting to a node that is starting can take seconds. The commit index in a heartbeat from that time
    // could make the node believe that it has caught up. The next heartbeat follows within a tick.
    let mut backlog = 1 + messages.len();
    let mut next = Some(first);
    while let Some(queued) = next {
        if backlog == 0 || !queued.message.is_heartbeat() {
            writer.feed(queued.message.encode_in_parts()).await?;
        }
        backlog = backlog.saturating_sub(1);
        drop(queued);
        next = match messages.try_recv() {
            Ok(message) => Some(message),
            Err(_) => {
                writer.flush().await?;
                messages.recv().await
            }
        };
    }
    Ok(())
}

/// The Raft driver's sending side of [`PeerConnections`].
pub(super) struct PeerTransport {
    pub(super) peers: Arc<PeerConnections>,
    pub(super) limits: ReplicationLimits,
}

impl Transport for PeerTransport {
    fn send(&self, message: RaftMessage) {
        let queue = self.peers.outbound_queue((message.to(), message.is_append()));
        queue.push(message, self.limits.queue_bytes);
    }
}
