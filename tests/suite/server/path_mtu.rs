//! QUIC path MTU: packets are large where the path allows it, and shrink when it no longer does.

use bbq_client::{Client, Profile, Transport};
use bbq_harness::relay::Relay;
use bbq_harness::{Server, within};

const QUEUE: &str = "q";
const BODY: usize = 64 * 1024;

/// The Ethernet MTU. Only loopback and jumbo frames exceed it.
const ETHERNET_MTU: usize = 1500;

async fn connect(server: &Server, relay: &Relay) -> Client {
    let url = format!("https://{}", relay.address);
    let profile = Profile { url, transport: Transport::Http3, ..server.profile() };
    within("connecting", Client::connect(profile)).await.unwrap()
}

/// Publishes and consumes `bodies` messages.
async fn round_trip(client: &Client, bodies: usize) {
    let mut subscription =
        within("subscribing", client.subscribe(QUEUE).max_in_flight(16).start()).await.unwrap();
    let published = client.publish_all(QUEUE, vec![vec![7; BODY].into(); bodies]);
    let received = async {
        for _ in 0..bodies {
            let delivery = subscription.next().await.unwrap().unwrap();
            assert_eq!(delivery.body().len(), BODY);
            delivery.ack().await.unwrap();
        }
    };
    let (published, ()) = within("all bodies", async { tokio::join!(published, received) }).await;
    published.unwrap();
}

/// If the kernel dropped oversized sends, QUIC would infer a smaller MTU and the last packets would be small.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn packets_stay_large_on_loopback() {
    let server = Server::start().await;
    server.run(&["queue", "create", QUEUE]).await.ok();
    let relay = Relay::to(server.address).await;
    let client = connect(&server, &relay).await;
    // One body at a time fits the relay's socket. An overflow drops only large packets, like a smaller MTU.
    for _ in 0..50 {
        round_trip(&client, 1).await;
    }
    relay.take_largest();
    round_trip(&client, 1).await;
    let (up, down) = relay.take_largest();
    assert!(up > ETHERNET_MTU && down > ETHERNET_MTU, "{up} and {down} bytes");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_survives_a_smaller_path_mtu() {
    let server = Server::start().await;
    server.run(&["queue", "create", QUEUE]).await.ok();
    let relay = Relay::to(server.address).await;
    let client = connect(&server, &relay).await;
    round_trip(&client, 20).await;
    let (up, down) = relay.take_largest();
    assert!(up > ETHERNET_MTU && down > ETHERNET_MTU, "{up} and {down} bytes");
    relay.narrow(1_280);
    // The relay lets no second connection through.
    round_trip(&client, 20).await;
}
