//! How a subscription ends its session, so that the server counts no attempt.

use std::sync::atomic::Ordering;

use bbq_client::{
    Client, Subscription, Transport,
    proto::{AckResponse, NackResponse},
};

use crate::{
    fake::{Fake, SubscribeCall, published},
    within,
};

async fn subscribed(transport: Transport) -> (Fake, Client, Subscription, SubscribeCall) {
    let mut fake = Fake::start().await;
    let client = fake.client(transport).await;
    let subscription = within(client.subscribe("q").start()).await.unwrap();
    let stream = fake.stream().await;
    stream.deliver([1, 2, 3]).await;
    (fake, client, subscription, stream)
}

#[tokio::test]
async fn every_clean_stop_sends_the_pending_acks_and_then_leaves() {
    for transport in [Transport::Http3, Transport::Http2] {
        for how in ["close", "drop", "close the client"] {
            let (mut fake, client, mut subscription, stream) = subscribed(transport).await;
            within(subscription.next()).await.unwrap().unwrap().ack_later();
            let held = within(subscription.next()).await.unwrap().unwrap();
            let closing = client.clone();
            let stop = tokio::spawn(async move {
                match how {
                    "close" => subscription.close().await,
                    "drop" => drop(subscription),
                    _ => closing.close_within(crate::TIMEOUT, crate::TIMEOUT).await,
                }
            });
            let ack = fake.ack().await;
            // A full round trip, which gives a client that did not wait enough time to leave.
            let publish = tokio::spawn(async move { client.publish("other", "a").await });
            fake.publish().await.respond(published(1, 1));
            assert_eq!(within(publish).await.unwrap(), Ok(1));
            assert!(fake.leaves.try_recv().is_err(), "{how}: left before the ack had completed");
            ack.respond(Ok(AckResponse::default()));
            assert_eq!(fake.leave().await.session, stream.request.session, "{how}");
            within(stop).await.unwrap();
            assert!(held.lost().is_cancelled(), "{how}");
            assert!(fake.nacks.try_recv().is_err(), "{how}: leaving returns the messages");
        }
    }
}

#[tokio::test]
async fn leaving_is_retried() {
    let (mut fake, _client, subscription, stream) = subscribed(Transport::Http2).await;
    fake.rejected_subscribes.store(1, Ordering::SeqCst);
    within(subscription.close()).await;
    assert_eq!(fake.leave().await.session, stream.request.session);
}

/// One delivery outlives the subscription, one is dropped before it, and the third was only prefetched.
#[tokio::test]
async fn a_panic_nacks_the_deliveries_that_were_handed_out() {
    let (mut fake, _client, mut subscription, _stream) = subscribed(Transport::Http3).await;
    let _outlives = within(subscription.next()).await.unwrap().unwrap();
    let consumer = tokio::spawn(async move {
        let _delivery = subscription.next().await;
        panic!("a poison message");
    });
    assert!(within(consumer).await.unwrap_err().is_panic());
    let nack = fake.nack().await;
    assert_eq!(nack.request.receipts, ["r2", "r1"]);
    assert_eq!((nack.request.reason.as_str(), nack.request.unstarted), ("the consumer panicked", false));
    nack.respond(Ok(NackResponse::default()));
    fake.leave().await;
}

#[tokio::test]
async fn a_subscription_without_a_session_only_cancels_its_stream() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Http2).await;
    let subscription = within(client.subscribe("q").without_session().start()).await.unwrap();
    let stream = fake.stream().await;
    assert_eq!(stream.request.session, "");
    within(subscription.close()).await;
    stream.cancelled().await;
    assert!(fake.leaves.try_recv().is_err());
}
