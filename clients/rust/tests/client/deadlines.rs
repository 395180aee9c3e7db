//! Deadlines: how they reach the server, and what an expired call reports.

use std::time::Duration;

use bbq_client::{
    Client, Error, Profile, Transport,
    proto::{AckResponse, ReceiveResponse},
};
use tonic::{Code, metadata::MetadataMap};

use crate::{
    fake::{self, Fake},
    within,
};

/// The deadline is sent as `grpc-timeout`, and the call is cancelled on the server when it passes.
#[tokio::test]
async fn deadline_ends_a_call() {
    let ends = |transport| async move {
        let mut fake = Fake::start().await;
        // Long enough to reach the server from a busy machine.
        let client = fake.client(transport).await.with_deadline(Duration::from_secs(10));
        let publish = tokio::spawn(async move { client.publish("q", "a").await });
        let call = fake.publish().await;
        assert!(call.metadata.contains_key("grpc-timeout"));
        let error = within(publish).await.unwrap().unwrap_err();
        assert!(matches!(error, Error::DeadlineExceeded(_)), "{error:?}");
        if transport == Transport::Http2 {
            call.cancelled().await;
        }
    };
    tokio::join!(ends(Transport::Http3), ends(Transport::Http2));
}

#[tokio::test]
async fn a_call_that_times_out_while_connecting_is_unprocessed() {
    let fake = Fake::start().await;
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("https://{}", silent.local_addr().unwrap());
    let client = Client::connect_lazily(&Profile { url, ..fake.profile(Transport::Http2) }).unwrap();
    let error = client.with_deadline(Duration::from_millis(100)).publish("q", "a").await.unwrap_err();
    assert!(matches!(error, Error::DeadlineExceeded(_)) && error.is_unprocessed(), "{error:?}");
}

/// The first attempt may have been stored, even though the retries never reached the server.
#[tokio::test]
async fn an_unknown_outcome_stays_unknown_after_failed_retries() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Http2).await.with_deadline(Duration::from_secs(5));
    let publish = tokio::spawn(async move { client.publish("q", "a").await });
    drop(fake.publish().await);
    fake.stop().await;
    let error = within(publish).await.unwrap().unwrap_err();
    assert!(!error.is_unprocessed(), "{error:?}");
}

#[tokio::test]
async fn a_call_that_times_out_after_finding_no_leader_says_so() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Http2).await.with_deadline(Duration::from_secs(5));
    let publish = tokio::spawn(async move { client.publish_all("q", vec!["a".into()]).await });
    fake.publish().await.respond(Err(fake::refusal(Code::Unavailable, "NO_LEADER", Some(Duration::ZERO))));
    let _unanswered = fake.publish().await;
    let error = within(publish).await.unwrap().unwrap_err();
    assert_eq!((error.reason(), error.is_unprocessed()), (Some("NO_LEADER"), false));
}

/// Refuses a call as a proxy does, without BBQ's ErrorInfo.
fn refuse<Q, A>(call: fake::Call<Q, A>) {
    call.respond(Err(tonic::Status::unavailable("no healthy upstream")));
}

fn assert_names_the_refusal(error: &Error) {
    let text = error.to_string();
    let previous = text.split_once("; previous error: ").map(|(_, previous)| previous);
    assert!(previous.is_some_and(|previous| previous.contains("no healthy upstream")), "{text}");
}

#[tokio::test]
async fn a_publish_that_times_out_behind_another_names_the_proxys_refusal() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Http2).await.with_deadline(Duration::from_secs(600));
    let impatient = client.with_deadline(Duration::from_secs(5));
    let message = || bbq_client::Message::new("a").ordering_key("key");
    let _first = tokio::spawn(async move { client.publish("q", message()).await });
    let call = fake.publish().await;
    let (second, ()) = tokio::join!(biased; impatient.publish("q", message()), async { refuse(call) });
    assert_names_the_refusal(&second.unwrap_err());
}

#[tokio::test]
async fn an_ack_that_times_out_names_the_proxys_refusal() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Http2).await.with_deadline(Duration::from_secs(5));
    let mut subscription = within(client.subscribe("q").start()).await.unwrap();
    let stream = fake.stream().await;
    stream.deliver([1]).await;
    let ack = within(subscription.next()).await.unwrap().unwrap().ack();
    refuse(fake.settling_heartbeat().await);
    assert_names_the_refusal(&within(ack).await.unwrap_err());
}

/// A long poll's deadline is the client's deadline plus its wait.
#[tokio::test]
async fn receive_may_wait_beyond_the_deadline() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Http3).await.with_deadline(Duration::from_secs(1));
    let _receive = tokio::spawn(async move { client.receive("q", 1, Duration::from_secs(600), None).await });
    let call = fake.receive().await;
    assert!((540..=601).contains(&seconds(&call.metadata)), "{:?}", call.metadata);
}

/// A settlement uses the deadline of the client that received its message.
#[tokio::test]
async fn deadlines_of_settlements_do_not_mix() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Http3).await;
    let mut deliveries = Vec::new();
    for deadline in [60, 600] {
        let client = client.with_deadline(Duration::from_secs(deadline));
        let receive = tokio::spawn(async move { client.receive("q", 1, Duration::ZERO, None).await });
        let respond = ReceiveResponse { deliveries: vec![fake::delivery(deadline)] };
        fake.receive().await.respond(Ok(respond));
        deliveries.extend(within(receive).await.unwrap().unwrap());
    }
    for (delivery, bounds) in deliveries.into_iter().zip([0..=60, 300..=600]) {
        let _settlement = delivery.ack();
        let call = fake.ack().await;
        assert!(bounds.contains(&seconds(&call.metadata)), "{:?}", call.metadata);
        // Without a response, the next call could be a retry of this one.
        call.respond(Ok(AckResponse::default()));
    }
}

/// The call's `grpc-timeout`, in seconds.
fn seconds(metadata: &MetadataMap) -> u64 {
    let timeout = metadata.get("grpc-timeout").unwrap().to_str().unwrap();
    let (number, unit) = timeout.split_at(timeout.len() - 1);
    let a_second = match unit {
        "u" => 1_000_000,
        "m" => 1_000,
        "S" => 1,
        unit => panic!("{unit}"),
    };
    number.parse::<u64>().unwrap() / a_second
}
