//! Concurrent publishes share calls, and each keeps its own result and deadline.

use std::time::Duration;

use bbq_client::proto::{PublishError, PublishRequest, PublishResponse};
use bbq_client::{Client, Error, Message, Transport};
use futures_util::{FutureExt as _, future::BoxFuture};
use tonic::{Code, Status};

use crate::fake::{Call, Fake, published, refusal};
use crate::within;

type Publish = BoxFuture<'static, Result<u64, Error>>;

/// Queues a publish. The tests have one thread, so it is not sent before they await something.
fn queue(client: &Client, queue: &'static str, message: impl Into<Message>) -> Publish {
    let message = message.into();
    let client = client.clone();
    let mut publish = async move { Ok(client.publish(queue, message).await?.sequence) }.boxed();
    assert!((&mut publish).now_or_never().is_none());
    publish
}

fn bodies(call: &Call<PublishRequest, PublishResponse>) -> Vec<&str> {
    call.request.messages.iter().map(|message| std::str::from_utf8(&message.body).unwrap()).collect()
}

#[tokio::test]
async fn what_queues_up_during_a_call_goes_into_the_next_unless_it_is_cancelled() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Auto).await;
    let first = queue(&client, "q", "a");
    let call = fake.publish().await;
    let [second, cancelled, third] = ["b", "x", "c"].map(|body| queue(&client, "q", body));
    drop(cancelled);
    assert_eq!(bodies(&call), ["a"]);
    call.respond(published(1, 1));
    let call = fake.publish().await;
    assert_eq!(bodies(&call), ["b", "c"]);
    call.respond(published(7, 2));
    assert_eq!(within(futures_util::future::join_all([first, second, third])).await, [Ok(1), Ok(7), Ok(8)]);
}

#[tokio::test]
async fn a_short_deadline_ends_only_its_own_publish() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Auto).await;
    let hasty = queue(&client.with_deadline(Duration::from_secs(1)), "q", "a");
    let patient = queue(&client, "q", "b");
    let call = fake.publish().await;
    let error = within(hasty).await.unwrap_err();
    assert!(!error.is_unprocessed(), "{error:?}");
    call.respond(published(1, 2));
    assert_eq!(within(patient).await, Ok(2));
}

#[tokio::test]
async fn a_stuck_call_does_not_hold_up_later_publishes_for_long() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Auto).await;
    let _first = queue(&client, "q", "a");
    let stuck = fake.publish().await;
    let second = tokio::spawn(queue(&client, "q", "b"));
    let call = fake.publish().await;
    assert_eq!(
        (bodies(&call), call.request.first_unconfirmed_sequence),
        (vec!["b"], stuck.request.request_sequence)
    );
    call.respond(published(2, 1));
    assert_eq!(within(second).await.unwrap(), Ok(2));
}

#[tokio::test]
async fn the_callers_of_overlapping_calls_meet_in_one_call() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Http2).await;
    // A paused clock does not advance by itself while a blocking task runs.
    let (_hold_clock, held) = std::sync::mpsc::channel::<()>();
    tokio::task::spawn_blocking(move || held.recv());
    tokio::time::pause();
    let first = queue(&client, "q", "a");
    let first_call = fake.publish().await;
    let second = queue(&client, "q", "b");
    tokio::time::advance(Duration::from_millis(5)).await;
    let second_call = fake.publish().await;

    let _third = queue(&client, "q", "c");
    first_call.respond(published(1, 1));
    assert_eq!(first.await, Ok(1));
    for _ in 0..10 {
        tokio::task::yield_now().await;
    }
    let _fourth = queue(&client, "q", "d");
    second_call.respond(published(2, 1));
    assert_eq!(second.await, Ok(2));
    assert_eq!(bodies(&fake.publish().await), ["c", "d"]);
}

#[tokio::test]
async fn each_namespace_has_its_header_and_its_own_producer() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Auto).await;
    let mut producers = std::collections::BTreeSet::new();
    let mut pending = Vec::new();
    for (name, header) in [("shop/q", Some("shop")), ("mail/q", Some("mail")), ("q", None), ("ä\n/q", None)]
    {
        let publish = queue(&client, name, "a");
        let call = fake.publish().await;
        assert_eq!(call.metadata.get("bbq-namespace").map(|value| value.to_str().unwrap()), header);
        producers.insert(call.request.producer_id.clone());
        pending.push((publish, call));
    }
    assert_eq!(producers.len(), 3);
}

#[tokio::test]
async fn a_message_waits_for_the_call_with_its_ordering_key_and_is_not_sent_after_its_deadline() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Auto).await;
    let keyed = |body| Message::new(body).ordering_key("k");
    let _first = queue(&client, "q", keyed("a"));
    let first_call = fake.publish().await;
    let hasty = queue(&client.with_deadline(Duration::from_millis(10)), "q", keyed("x"));
    let _others = [queue(&client, "q", keyed("b")), queue(&client, "q", "c")];
    let other_call = fake.publish().await;
    assert_eq!(bodies(&other_call), ["c"]);
    assert!(within(hasty).await.unwrap_err().is_unprocessed());
    first_call.respond(published(1, 1));
    assert_eq!(bodies(&fake.publish().await), ["b"]);
}

#[tokio::test]
async fn a_message_waits_for_earlier_ones_with_its_id() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Auto).await;
    let _first = queue(&client, "q", Message::new("a").id("1").ordering_key("k"));
    let first_call = fake.publish().await;
    let _others = [
        queue(&client, "q", Message::new("b").id("1")),
        queue(&client, "q", Message::new("c").id("2").ordering_key("k")),
        queue(&client, "q", Message::new("d").id("2")),
        queue(&client, "q", Message::new("e").id("3")),
    ];
    let other_call = fake.publish().await;
    assert_eq!(bodies(&other_call), ["e"]);
    first_call.respond(published(1, 1));
    assert_eq!(bodies(&fake.publish().await), ["b", "c", "d"]);
}

#[tokio::test]
async fn a_message_that_only_its_call_had_no_room_for_goes_into_the_next() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Auto).await;
    let publishes = ["a", "b"].map(|body| queue(&client, "q", body));
    let mut response = published(1, 2).unwrap();
    response.results[1].error =
        Some(PublishError { code: 8, reason: "BATCH_FULL".into(), ..Default::default() });
    fake.publish().await.respond(Ok(response));
    let call = fake.publish().await;
    assert_eq!(bodies(&call), ["b"]);
    call.respond(published(2, 1));
    assert_eq!(within(futures_util::future::join_all(publishes)).await, [Ok(1), Ok(2)]);
}

/// The first attempt may still arrive, and find room.
#[tokio::test]
async fn a_refusal_after_an_unknown_outcome_leaves_it_unknown() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Auto).await;
    let publishes = ["a", "b"].map(|body| queue(&client, "q", body));
    fake.publish().await.respond(Err(Status::unavailable("lost")));
    fake.publish().await.respond(Err(refusal(Code::ResourceExhausted, "DISK_LOW", None)));
    for publish in publishes {
        let error = within(publish).await.unwrap_err();
        assert_eq!((error.reason(), error.is_unprocessed()), (Some("DISK_LOW"), false));
    }
}
