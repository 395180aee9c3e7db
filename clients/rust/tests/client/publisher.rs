//! Publishing in batches.

use bbq_client::{Client, Error, PublishCounts, Publisher, PublisherOptions, Transport, proto::AckResponse};
use futures_util::{FutureExt, future::join_all};
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt as _};

use crate::{
    TIMEOUT,
    fake::{Fake, published, refusal},
    within,
};

async fn publisher(options: PublisherOptions) -> (Fake, Client, Publisher) {
    let fake = Fake::start().await;
    let client = fake.client(Transport::Http3).await;
    let publisher = client.publisher_with("q", options);
    (fake, client, publisher)
}

fn bodies(call: &bbq_client::proto::PublishRequest) -> Vec<String> {
    call.messages.iter().map(|message| String::from_utf8(message.body.to_vec()).unwrap()).collect()
}

/// While one call is in flight the next one fills, and messages keep their order.
#[tokio::test]
async fn next_call_fills_while_one_is_in_flight() {
    let (mut fake, _client, publisher) = publisher(PublisherOptions::default()).await;
    let first = within(publisher.publish("a")).await.unwrap();
    let call = fake.publish().await;
    assert_eq!(bodies(&call.request), ["a"]);

    let mut rest = Vec::new();
    for body in ["b", "c", "d"] {
        rest.push(within(publisher.publish(body)).await.unwrap());
    }
    call.respond(published(1, 1));
    assert_eq!(within(first).await.unwrap().sequence, 1);

    let call = fake.publish().await;
    assert_eq!(bodies(&call.request), ["b", "c", "d"]);
    call.respond(published(2, 3));
    let sequences: Vec<u64> =
        within(join_all(rest)).await.into_iter().map(|published| published.unwrap().sequence).collect();
    assert_eq!(sequences, [2, 3, 4]);
}

/// A batch is limited by message count and by bytes. A message above the byte limit is sent alone.
#[tokio::test]
async fn batches_respect_their_limits() {
    let options =
        PublisherOptions { call_messages_max: 3, call_bytes_max: 100, ..PublisherOptions::default() };
    let (mut fake, _client, publisher) = publisher(options).await;
    let mut confirmations = vec![within(publisher.publish("first")).await.unwrap()];
    let held = fake.publish().await;
    let large = "x".repeat(200);
    let half = "y".repeat(60);
    for body in ["a", "b", "c", "d", &large, &half, &half] {
        confirmations.push(within(publisher.publish(body.to_owned())).await.unwrap());
    }
    held.respond(published(1, 1));
    let mut counts = Vec::new();
    while counts.iter().sum::<usize>() < 7 {
        let call = fake.publish().await;
        let count = call.request.messages.len();
        counts.push(count);
        call.respond(published(1, count));
    }
    assert_eq!(counts, [3, 1, 1, 1, 1]);
    assert!(within(join_all(confirmations)).await.iter().all(Result::is_ok));
}

#[tokio::test]
async fn calls_in_flight_are_bounded() {
    let options =
        PublisherOptions { call_messages_max: 1, calls_in_flight: 2, ..PublisherOptions::default() };
    let (mut fake, _client, publisher) = publisher(options).await;
    let mut confirmations = Vec::new();
    for body in ["a", "b", "c"] {
        confirmations.push(within(publisher.publish(body)).await.unwrap());
    }
    let one = fake.publish().await;
    let two = fake.publish().await;
    assert!(fake.publishes.try_recv().is_err(), "a third call was made before any response");
    one.respond(published(1, 1));
    two.respond(published(2, 1));
    fake.publish().await.respond(published(3, 1));
    assert!(within(join_all(confirmations)).await.iter().all(Result::is_ok));
}

#[tokio::test]
async fn publish_waits_while_too_many_messages_are_unconfirmed() {
    let options = PublisherOptions { unconfirmed_max: 1, ..PublisherOptions::default() };
    let (mut fake, _client, publisher) = publisher(options).await;
    let first = within(publisher.publish("a")).await.unwrap();
    let mut second = Box::pin(publisher.publish("b"));
    assert!((&mut second).now_or_never().is_none(), "publish did not wait");
    fake.publish().await.respond(published(1, 1));
    within(first).await.unwrap();
    let second = within(second).await.unwrap();
    fake.publish().await.respond(published(2, 1));
    assert_eq!(within(second).await.unwrap().sequence, 2);
}

/// This includes messages that are not yet in a call, and whose publisher has been dropped.
#[tokio::test]
async fn close_waits_for_queued_messages() {
    let options = PublisherOptions { call_messages_max: 1, ..PublisherOptions::default() };
    let (mut fake, client, publisher) = publisher(options).await;
    let confirmations =
        [within(publisher.publish("a")).await.unwrap(), within(publisher.publish("b")).await.unwrap()];
    drop(publisher);
    let close = tokio::spawn({
        let client = client.clone();
        async move { client.close_within(TIMEOUT, TIMEOUT).await }
    });
    for (first, body) in (1..).zip(["a", "b"]) {
        let call = fake.publish().await;
        assert_eq!(bodies(&call.request), [body]);
        // A full round trip, which gives a `close` that did not wait enough time to finish.
        let ack = tokio::spawn({
            let client = client.clone();
            async move { client.ack("q", &["r1"]).await }
        });
        fake.ack().await.respond(Ok(AckResponse::default()));
        assert_eq!(within(ack).await.unwrap(), Ok(Vec::new()));
        assert!(!close.is_finished(), "closed before {body} was confirmed");
        call.respond(published(first, 1));
    }
    within(close).await.unwrap();
    for (first, result) in (1..).zip(within(join_all(confirmations)).await) {
        assert_eq!(result.unwrap().sequence, first);
    }
}

#[tokio::test]
async fn flush_waits_and_reports_the_first_error_once() {
    let (mut fake, _client, publisher) = publisher(PublisherOptions::default()).await;
    let _lost = within(publisher.publish("a")).await.unwrap();
    let mut flush = Box::pin(publisher.flush());
    assert!((&mut flush).now_or_never().is_none(), "flushed before the response");
    fake.publish().await.respond(Err(refusal(Code::NotFound, "QUEUE_NOT_FOUND", None)));
    assert!(matches!(within(flush).await, Err(Error::NotFound(_))));
    assert_eq!(within(publisher.flush()).await, Ok(()));
}

#[tokio::test]
async fn after_a_failure_nothing_is_sent_until_the_caller_has_seen_the_error() {
    let options = PublisherOptions { call_messages_max: 1, ..PublisherOptions::default() };
    let (mut fake, _client, publisher) = publisher(options).await;
    let mut confirmations = Vec::new();
    for body in ["stored", "unknown", "waiting"] {
        confirmations.push(within(publisher.publish(body)).await.unwrap());
    }
    fake.publish().await.respond(published(1, 1));
    let call = fake.publish().await;
    assert!(call.request.independent && call.request.stop_at_refusal);
    let may_be_applied = ErrorDetails::with_error_info("INTERNAL", "bbq.v1", []);
    call.respond(Err(Status::with_error_details(Code::Internal, "a bug", may_be_applied)));
    let waiting = within(join_all(confirmations)).await.pop().unwrap().unwrap_err();
    assert_eq!((waiting.reason(), waiting.is_unprocessed()), (Some("EARLIER_MESSAGE_REFUSED"), true));

    let error = within(publisher.publish("too early")).await.unwrap_err();
    assert_eq!(error.publish_counts(), Some(PublishCounts { stored: 1, not_stored: 2, unknown: 1 }));
    let text = error.to_string();
    assert!(text.contains("1 stored, 2 not stored, 1 unknown") && !text.contains("anything"), "{text}");
    let _resumed = within(publisher.publish("resumed")).await.unwrap();
    assert_eq!(bodies(&fake.publish().await.request), ["resumed"]);
}

#[tokio::test]
async fn dropped_publisher_still_sends() {
    let (mut fake, _client, publisher) = publisher(PublisherOptions::default()).await;
    drop(within(publisher.publish("a")).await.unwrap());
    drop(publisher);
    let call = fake.publish().await;
    assert_eq!(bodies(&call.request), ["a"]);
    call.respond(published(1, 1));
}
