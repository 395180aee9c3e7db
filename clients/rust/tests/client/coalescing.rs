//! Concurrent publishes share calls, and each keeps its own result and deadline.

use std::time::Duration;

use bbq_client::proto::{PublishRequest, PublishResponse};
use bbq_client::{Client, Error, Transport};
use futures_util::{FutureExt as _, future::BoxFuture};
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt as _};

use crate::fake::{Call, Fake, published};
use crate::within;

type Publish = BoxFuture<'static, Result<u64, Error>>;

/// Queues a publish. It stays queued until it is sent, because only polling it again would withdraw it.
fn queue(client: &Client, queue: &'static str, body: &'static str) -> Publish {
    let client = client.clone();
    let mut publish = async move { client.publish(queue, body).await }.boxed();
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
async fn an_invalid_message_fails_alone() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Auto).await;
    let publishes = ["good", "bad"].map(|body| queue(&client, "q", body));
    let call = fake.publish().await;
    assert_eq!(bodies(&call), ["good", "bad"]);
    call.respond(Err(Status::invalid_argument("bad")));
    let [good, bad] = publishes.map(tokio::spawn);
    for _ in 0..2 {
        let call = fake.publish().await;
        let response =
            if bodies(&call) == ["good"] { published(1, 1) } else { Err(Status::invalid_argument("bad")) };
        call.respond(response);
    }
    assert_eq!(within(good).await.unwrap(), Ok(1));
    assert!(matches!(within(bad).await.unwrap(), Err(Error::InvalidArgument(_))));
}

/// The first attempt may still arrive, and would then store the messages a second time.
#[tokio::test]
async fn a_call_with_an_unknown_outcome_is_not_split_for_an_exhausted_limit() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Auto).await;
    for reason in ["QUEUE_FULL", "TOO_MANY_DELAYED_MESSAGES"] {
        let publishes = ["a", "b"].map(|body| queue(&client, "q", body));
        fake.publish().await.respond(Err(Status::unavailable("lost")));
        let details = ErrorDetails::with_error_info(reason, "bbq.v1", []);
        fake.publish().await.respond(Err(Status::with_error_details(Code::ResourceExhausted, "no", details)));
        for publish in publishes {
            let error = within(publish).await.unwrap_err();
            assert_eq!((error.reason(), error.is_unprocessed()), (Some(reason), false));
        }
    }
}

#[tokio::test]
async fn a_short_deadline_ends_only_its_own_publish_and_the_request_is_repeated_unchanged() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Auto).await;
    let hasty = queue(&client.with_deadline(Duration::from_secs(5)), "q", "a");
    let patient = queue(&client, "q", "b");
    let unanswered = fake.publish().await;
    let error = within(hasty).await.unwrap_err();
    assert!(!error.is_unprocessed(), "{error:?}");
    let repeated = fake.publish().await;
    assert_eq!((&repeated.request, bodies(&repeated)), (&unanswered.request, vec!["a", "b"]));
    repeated.respond(published(1, 2));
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
