//! At-most-once messages are never resent, so those that have arrived are handed out or reported.

use std::time::Duration;

use bbq_client::{CancellationToken, Client, Delivery, Error, Profile, Protocol, Transport, proto};
use tokio::sync::mpsc;
use tonic::Status;

use crate::{
    fake::{self, Fake, SubscribeCall},
    relay::Relay,
    within,
};

/// Sends each message in a response of its own. They are large, so that they are not all decoded at once.
async fn send(stream: &SubscribeCall, sequences: impl IntoIterator<Item = u64>) {
    for sequence in sequences {
        let message = Some(proto::Message { body: vec![0; 40_000].into(), ..Default::default() });
        stream
            .send(vec![proto::Delivery { receipt: String::new(), message, ..fake::delivery(sequence) }])
            .await;
    }
}

/// Returns `None` if HTTP/2 won the first race, or if the messages were slow to arrive, as on a busy machine.
/// A client that drops what it has received returns `None` every time.
async fn block_udp_with_unread_messages() -> Option<()> {
    let mut fake = Fake::start().await;
    let relay = Relay::to(fake.address).await;
    let profile = Profile { url: format!("https://{}", relay.address), ..fake.profile(Transport::Auto) };
    let client = Client::connect(profile).await.unwrap();
    client.protocol().filter(|protocol| *protocol == Protocol::Http3)?;
    let mut subscription = client.subscribe("q").max_in_flight(1).start().await.unwrap();
    let old = fake.stream().await;
    send(&old, 1..=6).await;
    // The client shows no sign of what it has received and not read.
    tokio::time::sleep(Duration::from_millis(300)).await;
    relay.block_udp();
    while client.protocol() != Some(Protocol::Http2) {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    for sequence in 1..=6 {
        tokio::select! {
            biased;
            delivery = subscription.next() => assert_eq!(delivery.unwrap().unwrap().sequence(), sequence),
            _ = fake.stream() => return None,
        }
    }
    Some(())
}

#[tokio::test]
async fn what_a_silent_connection_has_received_is_handed_out() {
    within(async { while block_udp_with_unread_messages().await.is_none() {} }).await;
}

#[tokio::test]
async fn a_stopping_worker_stops_the_flow_and_handles_the_rest_of_its_stream() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Http2).await;
    let stop = CancellationToken::new();
    let proceed = CancellationToken::new();
    let (started, mut starts) = mpsc::unbounded_channel();
    let handler = {
        let proceed = proceed.clone();
        move |job: Delivery| {
            started.send(job.sequence()).unwrap();
            let proceed = proceed.clone();
            async move {
                proceed.cancelled().await;
                Ok::<_, Error>(())
            }
        }
    };
    let work = client.work("q", handler).concurrency(1).until(stop.clone().cancelled_owned());
    let worker = tokio::spawn(work.into_future());
    let stream = fake.stream().await;
    send(&stream, 1..=8).await;
    assert_eq!(within(starts.recv()).await, Some(1));
    stop.cancel();
    fake.leave().await;
    stream.try_end(Status::aborted("another stream has taken over"));
    proceed.cancel();
    assert_eq!(within(worker).await.unwrap(), Ok(()));
    assert_eq!(std::iter::from_fn(|| starts.try_recv().ok()).collect::<Vec<_>>(), [2, 3, 4, 5, 6, 7, 8]);
}
