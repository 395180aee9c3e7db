//! Servers that go away and come back.

use std::{sync::atomic::Ordering, time::Duration};

use bbq_client::{Client, Error, Transport};
use tonic::Status;

use crate::{
    fake::{Fake, published},
    within,
};

const BOTH: [Transport; 2] = [Transport::Http3, Transport::Http2];

/// A subscription outlives its server and keeps what it has, but for what the server says is lost.
#[tokio::test]
async fn subscription_survives_a_restart_with_its_messages() {
    for transport in BOTH {
        let mut fake = Fake::start().await;
        let client = fake.client(transport).await;
        let mut subscription = within(client.subscribe("q").start()).await.unwrap();
        let feed = fake.feed().await;
        let session = feed.request.session.clone();
        assert_eq!((session.len(), feed.request.receipts.len()), (32, 0));
        feed.deliver([1, 2, 3, 4]).await;
        let held = within(subscription.next()).await.unwrap().unwrap();
        let lost = within(subscription.next()).await.unwrap().unwrap();
        drop(feed);
        let mut fake = within(fake.restart()).await;
        let feed = fake.feed().await;
        assert_eq!((&feed.request.session, feed.request.receipts.len()), (&session, 4));
        feed.lose(&["r2", "r3"]).await;
        feed.deliver([5]).await;
        within(lost.lost().cancelled()).await;
        for sequence in [4, 5] {
            assert_eq!(within(subscription.next()).await.unwrap().unwrap().sequence(), sequence);
        }
        assert!(!held.lost().is_cancelled());
    }
}

/// A server that is going away says UNAVAILABLE: the stream is opened again.
#[tokio::test]
async fn subscription_survives_unavailable() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Auto).await;
    let mut subscription = within(client.subscribe("q").start()).await.unwrap();
    fake.feed().await.end(Status::unavailable("draining")).await;
    let feed = fake.feed().await;
    feed.deliver([1]).await;
    assert_eq!(within(subscription.next()).await.unwrap().unwrap().sequence(), 1);
}

/// So it is when the first open meets such a server, over either transport: the subscription waits for the next one.
#[tokio::test]
async fn subscription_begins_though_the_server_is_going_away() {
    for transport in BOTH {
        let mut fake = Fake::start().await;
        fake.turned_away.store(3, Ordering::SeqCst);
        let client = fake.client(transport).await;
        let mut subscription = within(client.subscribe("q").start()).await.unwrap();
        let feed = fake.feed().await;
        feed.deliver([1]).await;
        assert_eq!(within(subscription.next()).await.unwrap().unwrap().sequence(), 1);
        assert_eq!(fake.turned_away.load(Ordering::SeqCst), 0);
    }
}

/// Where there never was a connection the subscription does not begin.
#[tokio::test]
async fn subscription_does_not_begin_without_a_server() {
    let mut fake = Fake::start().await;
    let profile = fake.profile(Transport::Http2);
    fake.stop().await;
    let client = Client::connect_lazily(&profile).unwrap();
    let error = within(client.subscribe("q").start()).await.unwrap_err();
    assert!(matches!(error, Error::Connect { .. }), "{error:?}");
}

/// A server that comes back with a certificate that nobody signed ends the subscription, and calls fail at their first try.
#[tokio::test]
async fn foreign_certificate_is_final() {
    for transport in BOTH {
        let mut fake = Fake::start().await;
        let client = fake.client(transport).await;
        let mut subscription = within(client.subscribe("q").start()).await.unwrap();
        let feed = fake.feed().await;
        drop(feed);
        let _impostor = within(fake.restart_as_somebody_else()).await;
        let error = within(subscription.next()).await.unwrap().unwrap_err();
        assert!(matches!(error, Error::Certificate { .. }), "{error:?}");
        assert!(within(subscription.next()).await.is_none());
        let error = within(client.ack("q", &["r1"])).await.unwrap_err();
        assert!(matches!(error, Error::Certificate { .. }), "{error:?}");
        assert!(error.is_unprocessed() && !error.is_retryable());
        let error = within(client.subscribe("q").start()).await.unwrap_err();
        assert!(matches!(error, Error::Certificate { .. }), "{error:?}");
    }
}

/// Calls find the server again after a restart.
#[tokio::test]
async fn calls_survive_a_restart() {
    for transport in BOTH {
        let fake = Fake::start().await;
        let client = fake.client(transport).await;
        let mut fake = within(fake.restart()).await;
        let ack = tokio::spawn(async move { client.ack("q", &["r1"]).await });
        fake.ack().await.answer(Ok(bbq_client::proto::AckResponse::default()));
        assert_eq!(within(ack).await.unwrap(), Ok(Vec::new()));
    }
}

/// Whatever call met a server going away is made again. A publish has its number then, by which the server knows it.
#[tokio::test]
async fn calls_are_tried_again_and_a_publish_is_known_again() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Auto).await;
    let calls = tokio::spawn(async move {
        let ack = client.ack("q", &["r1"]).await;
        (ack, client.publish("q", "a").await, client.publish("q", "b").await)
    });
    fake.ack().await.answer(Err(Status::unavailable("draining")));
    fake.ack().await.answer(Ok(bbq_client::proto::AckResponse::default()));
    let first = fake.publish().await;
    let request = first.request.clone();
    assert_eq!(
        (request.producer_id.len(), request.request_sequence, request.first_unconfirmed_sequence),
        (32, 1, 1)
    );
    first.answer(Err(Status::unavailable("gone")));
    let again = fake.publish().await;
    assert_eq!(again.request, request);
    again.answer(published(1, 1));
    let next = fake.publish().await;
    assert_eq!((next.request.request_sequence, next.request.first_unconfirmed_sequence), (2, 2));
    next.answer(published(2, 1));
    assert_eq!(within(calls).await.unwrap(), (Ok(Vec::new()), Ok(1), Ok(2)));
}

/// What would do its work twice is not made again.
#[tokio::test]
async fn a_receive_is_not_repeated_when_it_may_have_happened() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Auto).await;
    let receive = tokio::spawn(async move { client.receive("q", 1, Duration::ZERO, None).await });
    fake.receive().await.answer(Err(Status::unavailable("gone")));
    assert!(matches!(within(receive).await.unwrap(), Err(Error::Unavailable(_))));
}
