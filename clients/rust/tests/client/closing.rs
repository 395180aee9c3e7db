//! The effect of `Client::close` on later calls and on calls in progress.

use std::time::Duration;

use bbq_client::{Client, Error, Transport};
use tokio::net::TcpListener;
use tonic::Code;

use crate::{
    fake::{Certificate, Fake, refusal},
    within,
};

const BOTH: [Transport; 2] = [Transport::Http3, Transport::Http2];

/// Asserts the error of a call that was made after the close, and was therefore never sent.
fn assert_closed<T: std::fmt::Debug>(outcome: Result<T, Error>) {
    let error = outcome.unwrap_err();
    assert!(matches!(error, Error::Closed(_)), "{error:?}");
    // A publisher appends its counts.
    assert_eq!(
        error.to_string().split("; the publisher has stopped").next().unwrap(),
        "the client or one of its clones was closed; create a new one with `Client::connect`"
    );
    assert!(error.is_unprocessed() && !error.is_retryable());
}

/// This includes its clones, and publishers created earlier.
#[tokio::test]
async fn closed_client_makes_no_calls() {
    for transport in BOTH {
        let mut fake = Fake::start().await;
        let client = fake.client(transport).await;
        let clone = client.with_deadline(Duration::from_secs(60));
        let publisher = client.publisher("q");
        within(client.close()).await;
        assert_eq!(client.protocol(), None);
        assert_closed(within(client.publish("q", "a")).await);
        assert_closed(within(clone.receive("q", 1, Duration::from_secs(5), None)).await);
        assert_closed(within(clone.ack("q", &["r1"])).await);
        assert_closed(within(clone.subscribe("q").start()).await);
        assert_closed(within(within(publisher.publish("a")).await.unwrap()).await);
        assert_closed(within(publisher.flush()).await);
        assert_closed(within(within(clone.publisher("q").publish("a")).await.unwrap()).await);
        within(clone.close()).await;
        assert!(fake.publishes.try_recv().is_err());
        assert!(fake.receives.try_recv().is_err());
        assert!(fake.acks.try_recv().is_err());
        assert!(fake.subscribes.try_recv().is_err());
    }
}

/// The server sees the cancellation too. The outcome of such a call is unknown.
#[tokio::test]
async fn closing_cancels_calls_in_progress() {
    for transport in BOTH {
        let mut fake = Fake::start().await;
        let client = fake.client(transport).await;
        let mut subscription = within(client.subscribe("q").start()).await.unwrap();
        let stream = fake.stream().await;
        stream.deliver([1]).await;
        within(subscription.next()).await.unwrap().unwrap();
        let receive = tokio::spawn({
            let client = client.clone();
            async move { client.receive("q", 1, Duration::from_secs(60), None).await }
        });
        let call = fake.receive().await;
        within(client.close()).await;
        let error = within(receive).await.unwrap().unwrap_err();
        assert!(matches!(error, Error::Closed(_)) && !error.is_unprocessed(), "{error:?}");
        let last = within(subscription.next()).await.unwrap();
        assert!(matches!(last, Err(Error::Closed(_))), "{last:?}");
        assert!(within(subscription.next()).await.is_none());
        // The fake server does not report cancellation over HTTP/3.
        if transport == Transport::Http2 {
            call.cancelled().await;
            stream.cancelled().await;
        }
    }
}

#[tokio::test]
async fn closing_waits_for_a_publish_in_progress() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Http2).await;
    let publish = tokio::spawn({
        let client = client.clone();
        async move { client.publish("q", "a").await }
    });
    let call = fake.publish().await;
    let mut closing = std::pin::pin!(client.close_within(Duration::from_secs(3600), Duration::ZERO));
    assert!(tokio::time::timeout(Duration::from_millis(100), &mut closing).await.is_err());
    call.respond(crate::fake::published(1, 1));
    within(closing).await;
    assert_eq!(within(publish).await.unwrap().unwrap().sequence, 1);
}

#[tokio::test]
async fn closing_cancels_a_call_that_waits_for_a_connection() {
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let profile = Certificate::new().profile(silent.local_addr().unwrap(), Transport::Http2);
    let client = Client::connect_lazily(&profile).unwrap();
    let publish = tokio::spawn({
        let client = client.clone();
        async move { client.publish("q", "a").await }
    });
    let _accepted = within(silent.accept()).await.unwrap();
    within(client.close_within(Duration::ZERO, Duration::ZERO)).await;
    assert_closed(within(publish).await.unwrap());
}

#[tokio::test]
async fn closing_cancels_a_call_that_waits_to_retry() {
    const HOUR: Duration = Duration::from_secs(3600);
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Http3).await;
    let patient = client.with_deadline(2 * HOUR);
    let publish = tokio::spawn(async move { patient.publish("q", "a").await });
    let full = refusal(Code::ResourceExhausted, "QUEUE_FULL", Some(HOUR));
    fake.publish().await.respond(Err(full));
    within(client.close_within(Duration::ZERO, Duration::ZERO)).await;
    let error = within(publish).await.unwrap().unwrap_err();
    assert!(matches!(error, Error::Closed(_)), "{error:?}");
}
