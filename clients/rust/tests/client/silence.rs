//! Connections that fall silent, and the way back from HTTP/2 to HTTP/3.

use std::time::Duration;

use bbq_client::{Client, Profile, Protocol, Transport, proto};
use tokio::time::Instant;
use tonic::Status;

use crate::{
    fake::{self, Fake, published},
    relay::Relay,
    within,
};

/// The move takes under 2 s. A busy machine may miss this limit, and then the test tries again; a client that
/// waits for a timeout misses it every time.
const MOVE_TIME_MAX: Duration = Duration::from_secs(5);

async fn connect(fake: &Fake, relay: &Relay, transport: Transport) -> Client {
    let profile = Profile { url: format!("https://{}", relay.address), ..fake.profile(transport) };
    within(Client::connect(profile)).await.unwrap()
}

/// Returns how long the move to HTTP/2 took. `None` if HTTP/2 won the first race, as on a busy machine.
async fn block_udp_in_mid_job() -> Option<Duration> {
    let mut fake = Fake::start().await;
    let relay = Relay::to(fake.address).await;
    let client = connect(&fake, &relay, Transport::Auto).await;
    client.protocol().filter(|protocol| *protocol == Protocol::Http3)?;
    let mut subscription = client.subscribe("q").start().await.unwrap();
    let old = fake.stream().await;
    old.deliver([1]).await;
    let job = subscription.next().await.unwrap().unwrap();

    relay.block_udp();
    let blocked_at = Instant::now();
    let publish = tokio::spawn({
        let client = client.clone();
        async move { client.publish("q", "a").await }
    });
    let resumed = fake.stream().await;
    let duration = blocked_at.elapsed();
    assert_eq!(resumed.request.session, old.request.session);
    assert_eq!(resumed.request.receipts, ["r1"]);
    fake.publish().await.respond(published(1, 1));
    assert_eq!(publish.await.unwrap(), Ok(1));
    assert_eq!(client.protocol(), Some(Protocol::Http2));
    assert!(!job.lost().is_cancelled());
    Some(duration)
}

#[tokio::test]
async fn calls_and_leases_move_to_http2_when_udp_stops() {
    within(async { while block_udp_in_mid_job().await.is_none_or(|took| took > MOVE_TIME_MAX) {} }).await;
}

#[tokio::test]
async fn a_suspect_connection_that_speaks_again_keeps_its_calls() {
    let mut fake = Fake::start().await;
    let relay = Relay::to(fake.address).await;
    let client = connect(&fake, &relay, Transport::Http3).await;
    // Receive is not retried, so it would fail if its connection were given up.
    let receive = tokio::spawn(async move { client.receive("q", 1, Duration::ZERO, None).await });
    let call = fake.receive().await;
    relay.block_udp();
    relay.turn_away_a_handshake().await;
    relay.unblock_udp();
    call.respond(Ok(proto::ReceiveResponse { deliveries: vec![fake::delivery(1)] }));
    assert_eq!(within(receive).await.unwrap().unwrap().len(), 1);
}

#[tokio::test]
async fn a_subscription_returns_to_http3_while_an_open_call_finishes_on_http2() {
    let mut fake = Fake::start().await;
    let relay = Relay::to(fake.address).await;
    relay.block_udp();
    let client = connect(&fake, &relay, Transport::Auto).await;
    let mut subscription = within(client.subscribe("q").start()).await.unwrap();
    let old = fake.stream().await;
    old.deliver([1]).await;
    let job = within(subscription.next()).await.unwrap().unwrap();
    let receive = tokio::spawn({
        let client = client.with_deadline(crate::TIMEOUT);
        async move { client.receive("q", 1, Duration::ZERO, None).await }
    });
    let open_call = fake.receive().await;
    assert_eq!(client.protocol(), Some(Protocol::Http2));

    relay.unblock_udp();
    let moved = fake.stream().await;
    assert_eq!(client.protocol(), Some(Protocol::Http3));
    assert_eq!(moved.request.session, old.request.session);
    assert_eq!(moved.request.receipts, ["r1"]);
    old.try_end(Status::aborted("the session was taken"));
    moved.deliver([2]).await;
    assert_eq!(within(subscription.next()).await.unwrap().unwrap().sequence(), 2);
    assert!(!job.lost().is_cancelled());
    open_call.respond(Ok(proto::ReceiveResponse::default()));
    assert!(within(receive).await.unwrap().unwrap().is_empty());
}

/// Like `block_udp_in_mid_job`, but only pings go unanswered.
async fn block_udp_while_idle() -> Option<Duration> {
    let mut fake = Fake::start().await;
    let relay = Relay::to(fake.address).await;
    let client = connect(&fake, &relay, Transport::Auto).await;
    client.protocol().filter(|protocol| *protocol == Protocol::Http3)?;
    let mut subscription = client.subscribe("q").start().await.unwrap();
    let old = fake.stream().await;
    old.deliver([1]).await;
    let _job = subscription.next().await.unwrap().unwrap();

    relay.block_udp();
    let blocked_at = Instant::now();
    assert_eq!(fake.stream().await.request.receipts, ["r1"]);
    Some(blocked_at.elapsed())
}

#[tokio::test]
async fn an_idle_subscription_moves_to_http2_when_its_pings_go_unanswered() {
    within(async { while block_udp_while_idle().await.is_none_or(|took| took > MOVE_TIME_MAX) {} }).await;
}
