//! Automatic and manual lease extension.

use std::time::{Duration, SystemTime};

use bbq_client::{
    Error, ReceiptFailure, Transport,
    proto::{Delivery, ExtendResponse, ReceiptFailureReason},
};
use futures_util::FutureExt as _;
use tonic::Status;

use crate::{
    fake::{Fake, leased},
    within,
};

/// The client extends after 4 s and allows 12 s for the response, which is enough on a busy machine.
const LEASE: Duration = Duration::from_secs(12);
const HOUR: Duration = Duration::from_secs(3600);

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
    assert_eq!(call.request.lease_duration.unwrap().seconds, 12);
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
async fn leases_are_extended_in_time_and_by_the_duration_of_the_delivery() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Http3).await;
    let _subscription = within(client.subscribe("q").start()).await.unwrap();
    let stream = fake.stream().await;
    let lease_expires_at = Some(prost_types::Timestamp { seconds: 5_000_000_000, nanos: 0 });
    stream.send(vec![Delivery { lease_expires_at, ..leased(1, HOUR, Duration::from_secs(1)) }]).await;
    let call = fake.extend().await;
    assert_eq!(call.request.receipts, ["r1"]);
    assert_eq!(call.request.lease_duration.unwrap().seconds, 3600);
}

/// Nobody answers the extensions at first. Skipping the second message would let a later one overtake it.
#[tokio::test]
async fn a_lease_that_seems_over_cancels_work_and_holds_back_the_buffer_until_a_late_extension() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Http3).await;
    let mut subscription = within(client.subscribe("q").start()).await.unwrap();
    let stream = fake.stream().await;
    let lease = Duration::from_secs(2);
    stream.send(vec![leased(1, lease, lease), leased(2, lease, lease)]).await;
    let first = within(subscription.next()).await.unwrap().unwrap();
    within(first.lost().cancelled()).await;
    assert!(subscription.next().now_or_never().is_none());
    let answer = async {
        loop {
            let call = fake.extend().await;
            assert_eq!(call.request.receipts, ["r1", "r2"]);
            call.respond(Ok(ExtendResponse::default()));
        }
    };
    let second = tokio::select! {
        second = within(subscription.next()) => second.unwrap().unwrap(),
        () = answer => unreachable!(),
    };
    assert_eq!(second.sequence(), 2);
}

/// The third delivery is fresh, but must not overtake the second.
#[tokio::test]
#[expect(clippy::disallowed_methods, reason = "the client reads the wall clock too")]
async fn stale_deliveries_are_handed_out_in_order_and_only_if_an_extension_confirms_them() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Http2).await;
    let mut subscription = within(client.subscribe("q").start()).await.unwrap();
    let stream = fake.stream().await;
    let with_time_left = |sequence, left: Duration| Delivery {
        lease_expires_at: Some((SystemTime::now() + left).into()),
        ..leased(sequence, HOUR, HOUR)
    };
    let stale = [with_time_left(1, Duration::ZERO), with_time_left(2, HOUR / 3)];
    stream.send(stale.into_iter().chain([with_time_left(3, HOUR)]).collect()).await;
    let call = fake.extend().await;
    assert_eq!(call.request.receipts, ["r1", "r2", "r3"]);
    assert!(subscription.next().now_or_never().is_none());
    let reason = ReceiptFailureReason::Gone.into();
    let failures = vec![bbq_client::proto::ReceiptFailure { receipt: "r1".into(), reason }];
    call.respond(Ok(ExtendResponse { failures }));
    // Nobody answers further extensions, so a fresh delivery must need none.
    stream.send(vec![with_time_left(4, HOUR)]).await;
    for sequence in 2..=4 {
        assert_eq!(within(subscription.next()).await.unwrap().unwrap().sequence(), sequence);
    }
}

#[tokio::test]
async fn a_refused_extension_cancels_work_and_empties_the_buffer() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Http3).await;
    let mut subscription = within(client.subscribe("q").start()).await.unwrap();
    let stream = fake.stream().await;
    stream.send((1..=3).map(|sequence| leased(sequence, HOUR, Duration::ZERO)).collect()).await;
    let first = within(subscription.next()).await.unwrap().unwrap();
    let failures = ["r1", "r2"].map(|receipt| bbq_client::proto::ReceiptFailure {
        receipt: receipt.into(),
        reason: ReceiptFailureReason::DeadLettered.into(),
    });
    fake.extend().await.respond(Ok(ExtendResponse { failures: failures.into() }));
    within(first.lost().cancelled()).await;
    assert_eq!(within(subscription.next()).await.unwrap().unwrap().sequence(), 3);
}

#[tokio::test]
async fn a_buffered_message_that_expires_or_times_out_is_refunded_and_never_started() {
    for reason in [ReceiptFailureReason::Expired, ReceiptFailureReason::TimedOut] {
        let mut fake = Fake::start().await;
        let client = fake.client(Transport::Http3).await;
        let mut subscription = within(client.subscribe("q").start()).await.unwrap();
        let stream = fake.stream().await;
        stream.deliver(1..=4).await;
        let _started = within(subscription.next()).await.unwrap().unwrap();
        stream.lose(&["r3"]).await;
        stream.lose_because(reason, &["r1", "r2"]).await;
        let nack = fake.nack().await;
        assert_eq!(nack.request.receipts, ["r2"]);
        assert!(nack.request.unstarted);
        assert_eq!(within(subscription.next()).await.unwrap().unwrap().sequence(), 4);
    }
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
