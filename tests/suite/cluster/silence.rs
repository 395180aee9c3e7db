//! Nodes detect a lost peer by its silence, also behind a proxy that keeps acknowledging TCP.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bbq::cluster::NodeIdentity;
use bbq_client::proto::QueueSettings;
use bbq_harness::cluster::Cluster;
use bbq_harness::ports::non_ephemeral_address;
use bbq_harness::{eventually, is_acceptance};
use bbq_transport::nodes::{Dialer, Link, Resolver, Target};
use bytes::Bytes;
use tokio::io::{copy, copy_bidirectional, sink};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;

/// A TCP proxy in front of one node.
#[derive(Default)]
struct Sidecar {
    /// Loses the open connections: the proxy accepts all bytes from both ends, and passes on none.
    lose_connections: Notify,
    lost_count: AtomicUsize,
    /// How many of the lost connections both ends have closed.
    closed_count: AtomicUsize,
}

impl Sidecar {
    async fn start(node: SocketAddr) -> (Arc<Self>, SocketAddr) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let sidecar = Arc::new(Self::default());
        let accepting = Arc::clone(&sidecar);
        tokio::spawn(async move {
            while let Ok((downstream, _)) = listener.accept().await {
                tokio::spawn(Arc::clone(&accepting).relay(downstream, node));
            }
        });
        (sidecar, address)
    }

    async fn relay(self: Arc<Self>, mut downstream: TcpStream, node: SocketAddr) {
        let Ok(mut upstream) = TcpStream::connect(node).await else { return };
        tokio::select! {
            () = self.lose_connections.notified() => {}
            _ = copy_bidirectional(&mut downstream, &mut upstream) => return,
        }
        self.lost_count.fetch_add(1, Ordering::SeqCst);
        let discard = async |stream: &mut TcpStream| _ = copy(stream, &mut sink()).await;
        tokio::join!(discard(&mut downstream), discard(&mut upstream));
        self.closed_count.fetch_add(1, Ordering::SeqCst);
    }
}

/// Asks the leader for a snapshot with the key of a follower, and returns once the leader has begun to send it.
async fn begin_snapshot(cluster: &Cluster) -> Link {
    let identity = |index| NodeIdentity::load(&cluster.data(index)).unwrap().unwrap();
    let leader_index = cluster.leader().await;
    let leader = identity(leader_index).as_node();
    let dialer = Dialer::new(identity((leader_index + 1) % 3).key, Resolver::default());
    let target = Target { address: &leader.address, public_key: &leader.public_key };
    let mut link = dialer.connect_link(target).await.unwrap();
    link.writer.send(Bytes::from_static(&[0x08, 1])).await.unwrap();
    link.writer.send(Bytes::new()).await.unwrap();
    link.reader.receive().await.unwrap();
    link
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_ends_close_each_silent_connection_and_the_cluster_goes_on() {
    let mut setups = Vec::new();
    let mut sidecars = Vec::new();
    for _ in 0..3 {
        let node = non_ephemeral_address();
        let (sidecar, address) = Sidecar::start(node).await;
        setups.push(Cluster::new_setup().listen(node).advertise(&address.to_string()));
        sidecars.push(sidecar);
    }
    // With `mesh`, the clients don't learn the addresses of the sidecars.
    let cluster = Cluster::start_from(setups, &["mesh=true"]).await;
    let publish_through_each_node = async || {
        for index in cluster.indexes() {
            cluster.client_of(index).publish("q", "hello").await.unwrap();
        }
    };
    cluster.client().create_queue("q", QueueSettings::default()).await.unwrap();
    publish_through_each_node().await;
    // The leader waits 30 s for a node that downloads a snapshot, so only the full size has such a link.
    let snapshot = if is_acceptance() { Some(begin_snapshot(&cluster).await) } else { None };

    for sidecar in &sidecars {
        sidecar.lose_connections.notify_waiters();
    }
    for sidecar in &sidecars {
        eventually("a connection is lost", async || {
            (sidecar.lost_count.load(Ordering::SeqCst) > 0).then_some(())
        })
        .await;
    }
    drop(snapshot);
    publish_through_each_node().await;
    cluster.until_settled().await;
    for sidecar in &sidecars {
        eventually("both ends have closed each lost connection", async || {
            (sidecar.closed_count.load(Ordering::SeqCst) == sidecar.lost_count.load(Ordering::SeqCst))
                .then_some(())
        })
        .await;
    }
    assert_eq!(cluster.client().get_queue("q").await.unwrap().stats.unwrap().ready, 6);
}
