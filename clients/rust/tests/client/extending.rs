//! Leases that are kept while their delivery is alive.

use std::time::Duration;

use bbq_client::{
    Error, ReceiptFailure, Transport,
    proto::{AckResponse, Delivery, ExtendResponse, ReceiptFailureReason},
};
use futures_util::FutureExt as _;
use tokio::time::Instant;
use tonic::Status;

use crate::{
    fake::{Fake, delivery},
    within,
};

/// Extended after half of it, with the other half to answer: a busy machine needs no more.
const LEASE: Duration = Duration::from_secs(20);

/// Held leases are extended together; one that was dropped, or is lost, is not extended any more.
#[tokio::test]
async fn leases_are_extended_while_held() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Http3).await;
    let mut subscription = within(client.subscribe("q").lease_duration(LEASE).start()).await.unwrap();
    let feed = fake.feed().await;
    feed.deliver([1, 2, 3]).await;
    let dropped = within(subscription.next()).await.unwrap().unwrap();
    let _lost = within(subscription.next()).await.unwrap().unwrap();
    let kept = within(subscription.next()).await.unwrap().unwrap();

    let call = fake.extend().await;
    assert_eq!(call.request.receipts, ["r1", "r2", "r3"]);
    assert_eq!(call.request.lease_duration.unwrap().seconds, 20);
    drop(dropped);
    call.answer(Ok(ExtendResponse {
        failures: vec![bbq_client::proto::ReceiptFailure {
            receipt: "r2".into(),
            reason: ReceiptFailureReason::Superseded.into(),
        }],
    }));

    let call = fake.extend().await;
    assert_eq!(call.request.receipts, ["r3"]);
    // A failure of the call is no reason to give up.
    call.answer(Err(Status::internal("not now")));
    let call = fake.extend().await;
    assert_eq!(call.request.receipts, ["r3"]);
    call.answer(Ok(ExtendResponse::default()));
    drop(kept);
}

/// What waits to be taken from the subscription is leased as well, so it is extended as well.
#[tokio::test]
async fn leases_are_extended_before_they_are_handed_out() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Http3).await;
    let _subscription = within(client.subscribe("q").lease_duration(LEASE).start()).await.unwrap();
    let feed = fake.feed().await;
    feed.deliver([1]).await;
    assert_eq!(fake.extend().await.request.receipts, ["r1"]);
}

/// How long a lease lasts is what the server says, whatever year it is there.
#[tokio::test]
async fn leases_are_extended_in_time_however_the_clocks_differ() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Http3).await;
    let _subscription = within(client.subscribe("q").start()).await.unwrap();
    let feed = fake.feed().await;
    for (sequence, seconds) in [(1, 0), (2, 5_000_000_000)] {
        let lease_remaining = Some(prost_types::Duration { seconds: 4, nanos: 0 });
        let lease_expires_at = Some(prost_types::Timestamp { seconds, nanos: 0 });
        feed.send(vec![Delivery { lease_remaining, lease_expires_at, ..delivery(sequence) }]).await;
    }
    let begun = Instant::now();
    let call = fake.extend().await;
    assert_eq!(call.request.receipts, ["r1", "r2"]);
    assert_eq!(call.request.lease_duration.unwrap().seconds, 4);
    assert!(begun.elapsed() > Duration::from_secs(1), "at half its time");
}

/// The server says late that both are lost, for example because its disk is slow. The second must not overtake the first.
#[tokio::test]
async fn a_lease_that_ran_out_is_skipped_only_where_no_order_can_break() {
    for (concurrency, first) in [(0, 1), (1, 2)] {
        let mut fake = Fake::start().await;
        let client = fake.client(Transport::Http3).await;
        let subscribing = client.subscribe("q").concurrency(concurrency).auto_extend(false);
        let mut subscription = within(subscribing.start()).await.unwrap();
        let lasting = |sequence, seconds| Delivery {
            lease_remaining: Some(prost_types::Duration { seconds, nanos: 0 }),
            ..delivery(sequence)
        };
        let feed = fake.feed().await;
        feed.send(vec![lasting(1, 0), lasting(2, 3600)]).await;
        assert_eq!(within(subscription.next()).await.unwrap().unwrap().sequence(), first);
    }
}

/// The answer to an Extend may come before the stream says what else went back.
#[tokio::test]
async fn a_refused_extension_lets_no_message_overtake_another() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Http3).await;
    let mut subscription = within(client.subscribe("q").start()).await.unwrap();
    let lasting = |sequence, seconds| Delivery {
        lease_remaining: Some(prost_types::Duration { seconds, nanos: 0 }),
        ..delivery(sequence)
    };
    let feed = fake.feed().await;
    feed.send(vec![lasting(1, 0), lasting(2, 0), lasting(3, 0), lasting(4, 3600)]).await;
    let in_hand = within(subscription.next()).await.unwrap().unwrap();
    let call = fake.extend().await;
    let expired = |receipt: &String| bbq_client::proto::ReceiptFailure {
        receipt: receipt.clone(),
        reason: ReceiptFailureReason::Expired.into(),
    };
    let failures = call.request.receipts.iter().map(expired).collect();
    call.answer(Ok(ExtendResponse { failures }));
    within(in_hand.lost().cancelled()).await;
    assert_eq!(within(subscription.next()).await.unwrap().unwrap().sequence(), 2);
}

#[tokio::test]
async fn nothing_is_handed_out_before_the_ack_of_a_redelivered_message_is_answered() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Http3).await;
    let mut subscription = within(client.subscribe("q").auto_extend(false).start()).await.unwrap();
    let feed = fake.feed().await;
    feed.send(vec![Delivery { attempt: 2, ..delivery(1) }, delivery(2)]).await;
    within(subscription.next()).await.unwrap().unwrap().ack_later();
    let ack = fake.ack().await;
    let mut next = Box::pin(subscription.next());
    assert!((&mut next).now_or_never().is_none());
    ack.answer(Ok(AckResponse::default()));
    assert_eq!(within(next).await.unwrap().unwrap().sequence(), 2);
}

/// A lease is kept while its ack is on its way.
#[tokio::test]
async fn leases_are_extended_until_the_ack_is_answered() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Http3).await;
    let mut subscription = within(client.subscribe("q").lease_duration(LEASE).start()).await.unwrap();
    let feed = fake.feed().await;
    feed.deliver([1]).await;
    let _ack = within(subscription.next()).await.unwrap().unwrap().ack();
    let _unanswered = fake.ack().await;
    assert_eq!(fake.extend().await.request.receipts, ["r1"]);
}

/// A lease can be extended by hand, and one that is lost says so.
#[tokio::test]
async fn lease_can_be_extended_by_hand() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Http3).await;
    let mut subscription = within(client.subscribe("q").auto_extend(false).start()).await.unwrap();
    let feed = fake.feed().await;
    feed.deliver([1]).await;
    let delivery = within(subscription.next()).await.unwrap().unwrap();
    let extend = delivery.extend(Duration::from_secs(90));
    let answer = async {
        let call = fake.extend().await;
        assert_eq!(call.request.lease_duration.unwrap().seconds, 90);
        call.answer(Ok(ExtendResponse {
            failures: vec![bbq_client::proto::ReceiptFailure {
                receipt: "r1".into(),
                reason: ReceiptFailureReason::Expired.into(),
            }],
        }));
    };
    let (result, ()) = within(async { tokio::join!(extend, answer) }).await;
    assert_eq!(result, Err(Error::Receipt { receipt: "r1".into(), why: ReceiptFailure::Expired }));
}
