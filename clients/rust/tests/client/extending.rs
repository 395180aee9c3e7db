//! Automatic and manual lease extension.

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

/// The client extends after 10 s and allows 10 s for the response, which is enough on a busy machine.
const LEASE: Duration = Duration::from_secs(20);

/// Leases are extended in one call. A dropped or lost delivery is no longer extended.
#[tokio::test]
async fn leases_are_extended_while_held() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Http3).await;
    let mut subscription = within(client.subscribe("q").lease_duration(LEASE).start()).await.unwrap();
    let stream = fake.stream().await;
    stream.deliver([1, 2, 3]).await;
    let dropped = within(subscription.next()).await.unwrap().unwrap();
    let _lost = within(subscription.next()).await.unwrap().unwrap();
    let kept = within(subscription.next()).await.unwrap().unwrap();

    let call = fake.extend().await;
    assert_eq!(call.request.receipts, ["r1", "r2", "r3"]);
    assert_eq!(call.request.lease_duration.unwrap().seconds, 20);
    drop(dropped);
    call.respond(Ok(ExtendResponse {
        failures: vec![bbq_client::proto::ReceiptFailure {
            receipt: "r2".into(),
            reason: ReceiptFailureReason::Superseded.into(),
        }],
    }));

    let call = fake.extend().await;
    assert_eq!(call.request.receipts, ["r3"]);
    // A failed call is retried.
    call.respond(Err(Status::internal("not now")));
    let call = fake.extend().await;
    assert_eq!(call.request.receipts, ["r3"]);
    call.respond(Ok(ExtendResponse::default()));
    drop(kept);
}

#[tokio::test]
async fn leases_of_prefetched_messages_are_extended() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Http3).await;
    let _subscription = within(client.subscribe("q").lease_duration(LEASE).start()).await.unwrap();
    let stream = fake.stream().await;
    stream.deliver([1]).await;
    assert_eq!(fake.extend().await.request.receipts, ["r1"]);
}

/// The client relies on `lease_remaining`, not on the server's wall clock.
#[tokio::test]
async fn leases_are_extended_in_time_however_the_clocks_differ() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Http3).await;
    let _subscription = within(client.subscribe("q").start()).await.unwrap();
    let stream = fake.stream().await;
    for (sequence, seconds) in [(1, 0), (2, 5_000_000_000)] {
        let lease_remaining = Some(prost_types::Duration { seconds: 4, nanos: 0 });
        let lease_expires_at = Some(prost_types::Timestamp { seconds, nanos: 0 });
        stream.send(vec![Delivery { lease_remaining, lease_expires_at, ..delivery(sequence) }]).await;
    }
    let started = Instant::now();
    let call = fake.extend().await;
    assert_eq!(call.request.receipts, ["r1", "r2"]);
    assert_eq!(call.request.lease_duration.unwrap().seconds, 4);
    assert!(started.elapsed() > Duration::from_secs(1), "at half its time");
}

/// The server may report both losses late, for example because its disk is slow. Meanwhile the second message
/// must not overtake the first.
#[tokio::test]
async fn an_expired_lease_is_skipped_only_if_that_cannot_break_ordering() {
    for (concurrency, first) in [(0, 1), (1, 2)] {
        let mut fake = Fake::start().await;
        let client = fake.client(Transport::Http3).await;
        let subscribing = client.subscribe("q").concurrency(concurrency).auto_extend(false);
        let mut subscription = within(subscribing.start()).await.unwrap();
        let with_lease = |sequence, seconds| Delivery {
            lease_remaining: Some(prost_types::Duration { seconds, nanos: 0 }),
            ..delivery(sequence)
        };
        let stream = fake.stream().await;
        stream.send(vec![with_lease(1, 0), with_lease(2, 3600)]).await;
        assert_eq!(within(subscription.next()).await.unwrap().unwrap().sequence(), first);
    }
}

/// The Extend response may arrive before the stream reports which other messages were requeued.
#[tokio::test]
async fn a_refused_extension_lets_no_message_overtake_another() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Http3).await;
    let mut subscription = within(client.subscribe("q").start()).await.unwrap();
    let with_lease = |sequence, seconds| Delivery {
        lease_remaining: Some(prost_types::Duration { seconds, nanos: 0 }),
        ..delivery(sequence)
    };
    let stream = fake.stream().await;
    stream.send(vec![with_lease(1, 0), with_lease(2, 0), with_lease(3, 0), with_lease(4, 3600)]).await;
    let received = within(subscription.next()).await.unwrap().unwrap();
    let call = fake.extend().await;
    let expired = |receipt: &String| bbq_client::proto::ReceiptFailure {
        receipt: receipt.clone(),
        reason: ReceiptFailureReason::Expired.into(),
    };
    let failures = call.request.receipts.iter().map(expired).collect();
    call.respond(Ok(ExtendResponse { failures }));
    within(received.lost().cancelled()).await;
    assert_eq!(within(subscription.next()).await.unwrap().unwrap().sequence(), 2);
}

#[tokio::test]
async fn the_next_delivery_waits_for_the_ack_of_a_redelivered_message() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Http3).await;
    let mut subscription = within(client.subscribe("q").auto_extend(false).start()).await.unwrap();
    let stream = fake.stream().await;
    stream.send(vec![Delivery { attempt: 2, ..delivery(1) }, delivery(2)]).await;
    within(subscription.next()).await.unwrap().unwrap().ack_later();
    let ack = fake.ack().await;
    let mut next = Box::pin(subscription.next());
    assert!((&mut next).now_or_never().is_none());
    ack.respond(Ok(AckResponse::default()));
    assert_eq!(within(next).await.unwrap().unwrap().sequence(), 2);
}

#[tokio::test]
async fn leases_are_extended_until_the_ack_is_answered() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Http3).await;
    let mut subscription = within(client.subscribe("q").lease_duration(LEASE).start()).await.unwrap();
    let stream = fake.stream().await;
    stream.deliver([1]).await;
    let _ack = within(subscription.next()).await.unwrap().unwrap().ack();
    let _unanswered = fake.ack().await;
    assert_eq!(fake.extend().await.request.receipts, ["r1"]);
}

#[tokio::test]
async fn a_manual_extension_reports_an_expired_lease() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Http3).await;
    let mut subscription = within(client.subscribe("q").auto_extend(false).start()).await.unwrap();
    let stream = fake.stream().await;
    stream.deliver([1]).await;
    let delivery = within(subscription.next()).await.unwrap().unwrap();
    let extend = delivery.extend(Duration::from_secs(90));
    let respond = async {
        let call = fake.extend().await;
        assert_eq!(call.request.lease_duration.unwrap().seconds, 90);
        call.respond(Ok(ExtendResponse {
            failures: vec![bbq_client::proto::ReceiptFailure {
                receipt: "r1".into(),
                reason: ReceiptFailureReason::Expired.into(),
            }],
        }));
    };
    let (result, ()) = within(async { tokio::join!(extend, respond) }).await;
    assert_eq!(result, Err(Error::Receipt { receipt: "r1".into(), reason: ReceiptFailure::Expired }));
}
