//! The size of QUIC's packets: large where the path takes them, and small again when it no longer does.

use bbq_client::{Client, Profile, Transport};

use crate::relay::Relay;
use crate::support::{Server, within};

const QUEUE: &str = "q";
const BODY: usize = 64 * 1024;

/// What Ethernet carries. Only loopback and jumbo frames take more.
const ETHERNET: usize = 1500;

async fn connect(server: &Server, relay: &Relay) -> Client {
    let url = format!("https://{}", relay.address);
    let profile = Profile { url, transport: Transport::Http3, ..server.profile() };
    within("connecting", Client::connect(profile)).await.unwrap()
}

/// Publishes bodies and takes them out again.
async fn carry(client: &Client, bodies: usize) {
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

/// The kernel drops sends that are too large, and QUIC takes that for a path that has become narrow: then the last packets are small.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_bodies_cross_loopback_in_large_packets_to_the_end() {
    let server = Server::start().await;
    server.run(&["queue", "create", QUEUE]).await.ok();
    let relay = Relay::to(server.address).await;
    let client = connect(&server, &relay).await;
    carry(&client, 200).await;
    relay.take_largest();
    carry(&client, 1).await;
    let (up, down) = relay.take_largest();
    assert!(up > ETHERNET && down > ETHERNET, "{up} and {down} bytes");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_outlives_a_path_that_becomes_narrow() {
    let server = Server::start().await;
    server.run(&["queue", "create", QUEUE]).await.ok();
    let relay = Relay::to(server.address).await;
    let client = connect(&server, &relay).await;
    carry(&client, 20).await;
    let (up, down) = relay.take_largest();
    assert!(up > ETHERNET && down > ETHERNET, "{up} and {down} bytes");
    relay.narrow(1_280);
    carry(&client, 20).await;
    assert_eq!(relay.clients(), 1, "it connected again");
}
