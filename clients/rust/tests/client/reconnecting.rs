//! Reconnecting and retrying when the server restarts or drains.

use std::{sync::atomic::Ordering, time::Duration};

use bbq_client::{Client, Error, Transport};
use tonic::Status;

use crate::{
    fake::{Fake, published},
    within,
};

const BOTH: [Transport; 2] = [Transport::Http3, Transport::Http2];

/// The subscription keeps its leases, except those that the server reports as lost.
#[tokio::test]
async fn subscription_survives_a_restart_with_its_messages() {
    for transport in BOTH {
        let mut fake = Fake::start().await;
        let client = fake.client(transport).await;
        let mut subscription = within(client.subscribe("q").start()).await.unwrap();
        let stream = fake.stream().await;
        let session = stream.request.session.clone();
        assert_eq!((session.len(), stream.request.receipts.len()), (32, 0));
        stream.deliver([1, 2, 3, 4]).await;
        let held = within(subscription.next()).await.unwrap().unwrap();
        let lost = within(subscription.next()).await.unwrap().unwrap();
        drop(stream);
        let mut fake = within(fake.restart()).await;
        let stream = fake.stream().await;
        assert_eq!((&stream.request.session, stream.request.receipts.len()), (&session, 4));
        stream.lose(&["r2", "r3"]).await;
        stream.deliver([5]).await;
        within(lost.lost().cancelled()).await;
        for sequence in [4, 5] {
            assert_eq!(within(subscription.next()).await.unwrap().unwrap().sequence(), sequence);
        }
        assert!(!held.lost().is_cancelled());
    }
}

#[tokio::test]
async fn subscription_survives_unavailable() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Auto).await;
    let mut subscription = within(client.subscribe("q").start()).await.unwrap();
    fake.stream().await.end(Status::unavailable("draining")).await;
    let stream = fake.stream().await;
    stream.deliver([1]).await;
    assert_eq!(within(subscription.next()).await.unwrap().unwrap().sequence(), 1);
}

#[tokio::test]
async fn subscription_resumes_after_any_reset_by_a_proxy() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Http2).await;
    let mut subscription = within(client.subscribe("q").start()).await.unwrap();
    let mut stream = fake.stream().await;
    stream.deliver([1]).await;
    let held = within(subscription.next()).await.unwrap().unwrap();
    for status in [Status::cancelled("reset"), Status::internal("reset"), Status::aborted("taken")] {
        stream.end(status).await;
        stream = fake.stream().await;
        assert_eq!(stream.request.receipts, ["r1"]);
    }
    assert!(!held.lost().is_cancelled());
}

#[tokio::test]
async fn a_subscription_starts_although_the_server_is_draining() {
    for transport in BOTH {
        let mut fake = Fake::start().await;
        fake.rejected_subscribes.store(3, Ordering::SeqCst);
        let client = fake.client(transport).await;
        let mut subscription = within(client.subscribe("q").start()).await.unwrap();
        let stream = fake.stream().await;
        stream.deliver([1]).await;
        assert_eq!(within(subscription.next()).await.unwrap().unwrap().sequence(), 1);
        assert_eq!(fake.rejected_subscribes.load(Ordering::SeqCst), 0);
    }
}

#[tokio::test]
async fn subscription_does_not_begin_without_a_server() {
    let mut fake = Fake::start().await;
    let profile = fake.profile(Transport::Http2);
    fake.stop().await;
    let client = Client::connect_lazily(&profile).unwrap();
    let error = within(client.subscribe("q").start()).await.unwrap_err();
    assert!(matches!(error, Error::Connect { .. }), "{error:?}");
}

/// The certificate error ends the subscription, and calls are not retried.
#[tokio::test]
async fn an_untrusted_certificate_is_not_retried() {
    for transport in BOTH {
        let mut fake = Fake::start().await;
        let client = fake.client(transport).await;
        let mut subscription = within(client.subscribe("q").start()).await.unwrap();
        let stream = fake.stream().await;
        drop(stream);
        let _impostor = within(fake.restart_with_new_certificate()).await;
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

#[tokio::test]
async fn calls_survive_a_restart() {
    for transport in BOTH {
        let fake = Fake::start().await;
        let client = fake.client(transport).await;
        let mut fake = within(fake.restart()).await;
        let ack = tokio::spawn(async move { client.ack("q", &["r1"]).await });
        fake.ack().await.respond(Ok(bbq_client::proto::AckResponse::default()));
        assert_eq!(within(ack).await.unwrap(), Ok(Vec::new()));
    }
}

#[tokio::test]
async fn calls_are_retried_and_a_publish_keeps_its_sequence_number() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Auto).await;
    let calls = tokio::spawn(async move {
        let ack = client.ack("q", &["r1"]).await;
        (ack, client.publish("q", "a").await, client.publish("q", "b").await)
    });
    fake.ack().await.respond(Err(Status::unavailable("draining")));
    fake.ack().await.respond(Ok(bbq_client::proto::AckResponse::default()));
    let first = fake.publish().await;
    let request = first.request.clone();
    assert_eq!(
        (request.producer_id.len(), request.request_sequence, request.first_unconfirmed_sequence),
        (32, 1, 1)
    );
    first.respond(Err(Status::unavailable("gone")));
    let again = fake.publish().await;
    assert_eq!(again.request, request);
    again.respond(published(1, 1));
    let next = fake.publish().await;
    assert_eq!((next.request.request_sequence, next.request.first_unconfirmed_sequence), (2, 2));
    next.respond(published(2, 1));
    assert_eq!(within(calls).await.unwrap(), (Ok(Vec::new()), Ok(1), Ok(2)));
}

#[tokio::test]
async fn a_receive_is_not_retried_if_it_may_have_been_processed() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Auto).await;
    let receive = tokio::spawn(async move { client.receive("q", 1, Duration::ZERO, None).await });
    fake.receive().await.respond(Err(Status::unavailable("gone")));
    assert!(matches!(within(receive).await.unwrap(), Err(Error::Unavailable(_))));
}
