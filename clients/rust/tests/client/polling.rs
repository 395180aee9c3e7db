//! The acks of polled messages share calls, and each keeps its own result.

use std::time::Duration;

use bbq_client::proto::{AckResponse, ReceiptFailure, ReceiptFailureReason, ReceiveResponse};
use bbq_client::{Delivery, Error, Transport};
use futures_util::future::join_all;
use tonic::Code;

use crate::fake::{self, Fake, refusal};
use crate::within;

async fn receive(fake: &mut Fake, count: u64) -> Vec<Delivery> {
    let client = fake.client(Transport::Http2).await;
    let receive = tokio::spawn(async move { client.receive("q", 10, Duration::ZERO, None).await });
    fake.receive()
        .await
        .respond(Ok(ReceiveResponse { deliveries: (1..=count).map(fake::delivery).collect() }));
    within(receive).await.unwrap().unwrap()
}

#[tokio::test]
async fn acks_share_a_call_and_do_not_wait_for_an_earlier_one() {
    let mut fake = Fake::start().await;
    let mut deliveries = receive(&mut fake, 3).await.into_iter();
    let first = deliveries.next().unwrap().ack();
    let stuck = fake.ack().await;
    let others: Vec<_> = deliveries.map(Delivery::ack).collect();
    let shared = fake.ack().await;
    assert_eq!(shared.request.receipts, ["r2", "r3"]);
    let failure = ReceiptFailure { receipt: "r3".into(), reason: ReceiptFailureReason::Superseded.into() };
    shared.respond(Ok(AckResponse { failures: vec![failure] }));
    let results = within(join_all(others)).await;
    assert!(matches!(results[..], [Ok(()), Err(Error::Receipt { .. })]), "{results:?}");
    stuck.respond(Ok(AckResponse::default()));
    assert_eq!(within(first).await, Ok(()));
}

#[tokio::test]
async fn acks_go_alone_if_the_server_takes_fewer_in_a_call() {
    let mut fake = Fake::start().await;
    let acks: Vec<_> = receive(&mut fake, 2).await.into_iter().map(Delivery::ack).collect();
    fake.ack().await.respond(Err(refusal(Code::ResourceExhausted, "LIMIT_EXCEEDED", None)));
    for _ in 0..2 {
        let alone = fake.ack().await;
        assert_eq!(alone.request.receipts.len(), 1);
        alone.respond(Ok(AckResponse::default()));
    }
    assert_eq!(within(join_all(acks)).await, [Ok(()), Ok(())]);
}
