//! How leases are checkpointed, and which of them survive a restart.

use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bbq_client::{Client, Delivery, Subscription, proto};
use bbq_harness::{Server, Setup, eventually, within};
use bbq_store::inspect::inspect;
use bbq_types::{DeliveryState, LeaseOwner, Sequence};

const QUEUE: &str = "jobs";
const HOUR: Duration = Duration::from_secs(3600);

fn milliseconds(time: SystemTime) -> u64 {
    u64::try_from(time.duration_since(UNIX_EPOCH).unwrap().as_millis()).unwrap()
}

/// Reads a message's delivery state from the latest checkpoint.
fn delivery_state(data: &Path, sequence: u64) -> DeliveryState {
    let snapshot = inspect(data).unwrap().snapshot;
    let found = snapshot.tracked.iter().find(|(_, at, _)| *at == Sequence(sequence));
    found.unwrap_or_else(|| panic!("message {sequence} is not in {snapshot:?}")).2.clone()
}

/// A server with three messages: the first leased by Receive, the second by a stream.
struct Held {
    server: Server,
    received: Delivery,
    streamed: Delivery,
    subscription: Subscription,
}

async fn received(client: &Client, max: u32) -> Vec<Delivery> {
    let receiving = client.receive(QUEUE, max, Duration::ZERO, Some(HOUR));
    within("a Receive", receiving).await.unwrap()
}

async fn held() -> Held {
    // No session grace period, so a stream's leases end with the stream.
    let no_grace = ["--set", "broker.session_grace_ms=0"];
    let setup = Setup::new().args(&["--set", "store.checkpoint_interval_ms=20"]).args(&no_grace);
    let server = setup.start().await;
    let client = server.client().await;
    client.create_queue(QUEUE, proto::QueueSettings::default()).await.unwrap();
    let messages = ["a", "b", "c"].map(Into::into).to_vec();
    client.publish_all(QUEUE, messages).await.unwrap();
    let received = received(&client, 1).await.remove(0);
    let subscribing = client.subscribe(QUEUE).max_in_flight(1).lease_duration(HOUR).auto_extend(false);
    let mut subscription = within("subscribing", subscribing.start()).await.unwrap();
    let streamed = within("a message", subscription.next()).await.unwrap().unwrap();
    assert_eq!((received.sequence(), streamed.sequence()), (1, 2));
    Held { server, received, streamed, subscription }
}

/// The number of completed checkpoints.
async fn checkpoints(server: &Server) -> u64 {
    let (_, metrics) = server.get("/metrics").await;
    let line = metrics.lines().find_map(|line| line.strip_prefix("bbq_checkpoints_total "));
    line.map_or(0, |count| count.parse().unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_checkpoint_holds_leases_with_their_deadlines() {
    let Held { mut server, received, streamed, subscription } = held().await;
    // The running checkpoint may predate the leases, so wait for the one after it.
    let before = checkpoints(&server).await;
    let client = server.client().await;
    eventually("two more checkpoints", async || {
        // Without a change there is no checkpoint.
        client.publish(QUEUE, "more").await.unwrap();
        (checkpoints(&server).await >= before + 2).then_some(())
    })
    .await;
    // The subscription has renewed its lease once, before it handed the message out.
    let leases = client.leases(QUEUE, bbq_client::PageRequest::default()).await.unwrap().items;
    server.kill().await;
    drop(subscription);
    for (delivery, by_stream) in [(&received, false), (&streamed, true)] {
        let state = delivery_state(&server.data(), delivery.sequence());
        let lease = state.lease().expect("it is leased");
        let listed = leases.iter().find(|listed| listed.sequence == delivery.sequence()).unwrap();
        assert_eq!(lease.deadline.0, milliseconds(listed.expires_at.unwrap().try_into().unwrap()));
        assert_eq!(matches!(lease.lease_owner, LeaseOwner::Stream(_)), by_stream);
        assert_eq!((state.attempt.0, state.uncounted), (1, 0));
    }
}

/// Opens a stopped server's database with sled itself, and returns the trees that have `text` in a value.
fn trees_with(data: &Path, text: &str) -> Vec<String> {
    let conf = String::from_utf8_lossy(&std::fs::read(data.join("state/conf")).unwrap()).into_owned();
    let segment_bytes = conf.lines().find_map(|line| line.strip_prefix("segment_size: ")).unwrap();
    let db = sled::Config::new()
        .path(data.join("state"))
        .segment_size(segment_bytes.parse().unwrap())
        .open()
        .unwrap();
    let has_text = |value: sled::Result<sled::IVec>| String::from_utf8_lossy(&value.unwrap()).contains(text);
    let trees =
        db.tree_names().into_iter().filter(|name| db.open_tree(name).unwrap().iter().values().any(has_text));
    trees.map(|name| String::from_utf8(name.to_vec()).unwrap()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_is_in_the_sled_tree_acquired_until_its_ack() {
    const CONSUMER: &str = "the holder of the lease";
    let mut server = Server::start().await;
    let client = server.client().await;
    client.create_queue(QUEUE, proto::QueueSettings::default()).await.unwrap();
    client.publish(QUEUE, "job").await.unwrap();
    let request = proto::ReceiveRequest {
        queue: QUEUE.to_owned(),
        consumer_name: CONSUMER.to_owned(),
        lease_duration: HOUR.try_into().ok(),
        ..Default::default()
    };
    let mut stub = proto::queue_service_client::QueueServiceClient::new(client.channel());
    let receipt = stub.receive(request).await.unwrap().into_inner().deliveries.remove(0).receipt;
    // A graceful stop ends with a checkpoint.
    server.stop().await;
    assert_eq!(trees_with(&server.data(), CONSUMER), ["acquired"]);

    let mut server = server.restart().await;
    assert_eq!(server.client().await.ack(QUEUE, &[receipt]).await.unwrap(), []);
    server.stop().await;
    assert_eq!(trees_with(&server.data(), CONSUMER), [""; 0]);
}

/// Checks both leases after a restart. The result is the same after a kill and after a graceful stop.
async fn check_after_restart(server: Server, received_before: &Delivery) {
    let mut server = server.restart().await;
    let client = server.client().await;
    let leases = client.leases(QUEUE, bbq_client::PageRequest::default()).await.unwrap().items;
    assert_eq!(leases.len(), 1, "the stream's lease is over: {leases:?}");
    assert_eq!(leases[0].sequence, 1);
    let mut got = Vec::new();
    while client.get_queue(QUEUE).await.unwrap().stats.unwrap().ready > 0 {
        let batch = received(&client, 10).await;
        got.extend(batch.iter().map(|delivery| (delivery.sequence(), delivery.attempt())));
    }
    assert_eq!(got, [(2, 1), (3, 1)], "the first message is still leased");
    let receipt = received_before.receipt().to_owned();
    assert_eq!(client.ack(QUEUE, &[receipt]).await.unwrap(), []);
    let stats = client.get_queue(QUEUE).await.unwrap().stats.unwrap();
    assert_eq!((stats.ready, stats.leased), (0, 2));
    drop(client);
    assert!(server.stop().await.success());
    let state = delivery_state(&server.data(), 2);
    assert_eq!((state.attempt.0, state.uncounted), (2, 1), "the server ended the first attempt");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_receive_lease_survives_a_kill_and_a_streams_does_not() {
    let Held { mut server, received, subscription, .. } = held().await;
    server.kill().await;
    drop(subscription);
    check_after_restart(server, &received).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_receive_lease_survives_a_stop_and_a_streams_does_not() {
    let Held { mut server, received, streamed, subscription } = held().await;
    assert!(server.stop().await.success());
    drop(subscription);
    let first = delivery_state(&server.data(), received.sequence());
    let lease = first.lease().expect("it is leased");
    assert_eq!(lease.deadline.0, milliseconds(received.lease_expires_at().unwrap()));
    let second = delivery_state(&server.data(), streamed.sequence());
    assert_eq!((second.lease(), second.attempt.0, second.uncounted), (None, 1, 1));
    check_after_restart(server, &received).await;
}
