//! `/readyz` of a node that gets its leader's heartbeats but not its entries, and of one that cannot vote yet.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use bbq_client::Client;
use bbq_client::proto::{NodeRole, QueueSettings};
use bbq_harness::cluster::Cluster;
use bbq_harness::ports::non_ephemeral_address;
use bbq_harness::{Server, eventually};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

/// The capacity of a limited connection: minutes of heartbeats, but only a part of a large entry.
const LIMIT_BYTES: usize = 256 << 10;
const READY: (u16, &str) = (200, "ready\n");
const CATCHING_UP: (u16, &str) = (503, "catching up\n");

/// A TCP relay in front of a node. Appends have their own connection, so its limit stalls only them.
struct Link {
    address: SocketAddr,
    is_limited: watch::Sender<bool>,
    _task: AbortOnDropHandle<()>,
}

impl Link {
    async fn to(node: SocketAddr) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (is_limited, receiver) = watch::channel(false);
        let task = tokio::spawn(async move {
            while let Ok((peer, _)) = listener.accept().await {
                tokio::spawn(relay(peer, node, receiver.clone()));
            }
        });
        Self { address, is_limited, _task: AbortOnDropHandle::new(task) }
    }
}

async fn relay(
    mut peer: TcpStream,
    node: SocketAddr,
    mut is_limited: watch::Receiver<bool>,
) -> io::Result<()> {
    let mut node = TcpStream::connect(node).await?;
    let (mut from_peer, mut to_peer) = peer.split();
    let (mut from_node, mut to_node) = node.split();
    let inbound = async {
        let mut buffer = vec![0; 16 << 10];
        let mut limited_bytes = 0;
        while let length @ 1.. = from_peer.read(&mut buffer).await? {
            limited_bytes = if *is_limited.borrow() { limited_bytes + length } else { 0 };
            if limited_bytes > LIMIT_BYTES {
                _ = is_limited.wait_for(|&is_limited| !is_limited).await;
            }
            to_node.write_all(&buffer[..length]).await?;
        }
        io::Result::Ok(())
    };
    tokio::select! {
        result = inbound => result,
        result = tokio::io::copy(&mut from_node, &mut to_peer) => result.map(drop),
    }
}

/// Commits an entry that cannot pass a limited link, even if it is compressed.
async fn publish_large(client: &Client) {
    let body: Vec<u8> = (0..2 * LIMIT_BYTES).map(|_| rand::random()).collect();
    client.publish("q", body).await.unwrap();
}

/// Waits for 25 `expected` answers, which span more than twice the lag that counts as caught up. Other answers
/// than `forbidden` are skipped, because a node on a stalled machine can lose its leader for a moment.
async fn assert_stays(node: &Server, expected: (u16, &str), forbidden: (u16, &str)) {
    for _ in 0..25 {
        eventually(expected.1, async || {
            let (status, body) = node.get("/readyz").await;
            assert_ne!((status, body.as_str()), forbidden);
            ((status, body.as_str()) == expected).then_some(())
        })
        .await;
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_node_is_ready_only_once_it_has_caught_up_and_stays_ready_when_it_lags() {
    let address = non_ephemeral_address();
    let link = Link::to(address).await;
    let relayed = Cluster::new_setup().listen(address).advertise(&link.address.to_string());
    // The last of four nodes is a learner, so no election can make it the leader.
    let mut cluster = Cluster::start(3).await;
    let spare = cluster.join_with(relayed).await;
    cluster.until_settled().await;
    let client = cluster.client_of(0);
    client.create_queue("q", QueueSettings::default()).await.unwrap();

    cluster.stop(spare).await;
    link.is_limited.send_replace(true);
    publish_large(&client).await;
    cluster.restart(spare).await;
    assert_stays(cluster.node(spare), CATCHING_UP, READY).await;

    link.is_limited.send_replace(false);
    eventually("the node is ready", async || cluster.is_ready(spare).await.then_some(())).await;

    link.is_limited.send_replace(true);
    publish_large(&client).await;
    assert_stays(cluster.node(spare), READY, CATCHING_UP).await;
    cluster
        .until_status("the node lags", |status| cluster.find(status, spare).filter(|it| it.catching_up))
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_learner_that_is_due_to_vote_is_ready_only_once_it_does() {
    // Two learners are promoted together, so the new one must wait for the one that is down.
    let mut cluster = Cluster::start(2).await;
    cluster.stop(1).await;
    let new = cluster.join().await;
    assert_stays(cluster.node(new), (503, "waiting to become a voter\n"), READY).await;

    cluster.restart(1).await;
    eventually("the node is ready", async || cluster.is_ready(new).await.then_some(())).await;
    let status = cluster.status().await;
    assert!(status.nodes.iter().all(|node| node.role() != NodeRole::Learner), "{status:?}");
}
