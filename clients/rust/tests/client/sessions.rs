//! How a session meets failures that the real server does not produce on request.

use std::time::Duration;

use bbq_client::proto::WorkerState;
use bbq_client::{CancellationToken, Delivery, Error, Nack, Transport};
use tonic::{Code, Status};

use crate::fake::{Fake, refusal};
use crate::within;

#[tokio::test]
async fn an_ack_outlasts_failed_heartbeats_and_is_listed_by_the_next_stream() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Auto).await;
    let mut subscription = within(client.subscribe("q").start()).await.unwrap();
    let stream = fake.stream().await;
    stream.deliver([1, 2]).await;
    let acked = within(subscription.next()).await.unwrap().unwrap().ack();
    let unanswered = fake.settling_heartbeat().await;
    // What a proxy makes of a 404 page. The second message has not started, so it is given up.
    stream.end(Status::unimplemented("no route")).await;
    assert_eq!(fake.stream().await.request.receipts, ["r1"]);
    let number = unanswered.request.number;
    unanswered.respond(Err(Status::unimplemented("no route")));
    let repeated = fake.settling_heartbeat().await;
    assert!(repeated.request.acks == ["r1"] && repeated.request.number > number);
    repeated.respond(Ok(Default::default()));
    assert_eq!(within(acked).await, Ok(()));
}

#[tokio::test]
async fn an_ack_does_not_wait_for_the_heartbeat_in_flight() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Auto).await;
    let mut subscription = within(client.subscribe("q").concurrency(3).start()).await.unwrap();
    let stream = fake.stream().await;
    stream.deliver([1, 2, 3]).await;
    let mut next = async || within(subscription.next()).await.unwrap().unwrap();
    let (a, b, c) = (next().await, next().await, next().await);
    let first = a.ack();
    let regular = fake.settling_heartbeat().await;
    let second = b.ack();
    let extra = fake.settling_heartbeat().await;
    assert!(extra.request.acks == ["r2"] && extra.request.renewal.is_none());
    extra.respond(Ok(Default::default()));
    assert_eq!(within(second).await, Ok(()));

    // The next regular heartbeat repeats an extra one that has failed.
    let third = c.ack();
    fake.settling_heartbeat().await.respond(Err(Status::unavailable("bad gateway")));
    regular.respond(Ok(Default::default()));
    let repeated = fake.settling_heartbeat().await;
    assert_eq!(repeated.request.acks, ["r3"]);
    repeated.respond(Ok(Default::default()));
    assert_eq!((within(first).await, within(third).await), (Ok(()), Ok(())));
}

#[tokio::test]
async fn a_late_request_that_takes_the_session_does_not_end_it() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Auto).await;
    let mut subscription = within(client.subscribe("q").start()).await.unwrap();
    fake.stream().await.end(refusal(Code::Aborted, "SESSION_TAKEN", Some(Duration::ZERO))).await;
    let stream = fake.stream().await;
    stream.deliver([1]).await;
    assert_eq!(within(subscription.next()).await.unwrap().unwrap().sequence(), 1);
}

#[tokio::test]
async fn before_its_first_success_a_worker_fails_on_what_needs_a_person() {
    let fake = Fake::start().await;
    let client = fake.client(Transport::Auto).await;
    let work = client.work("unrouted", async |_: Delivery| Ok::<_, Error>(())).until(std::future::pending());
    let error = within(work.into_future()).await.unwrap_err();
    assert!(matches!(error, Error::Unavailable(_)) && error.to_string().contains("no route"), "{error:?}");
}

#[tokio::test]
async fn an_invalid_nack_fails_alone() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Auto).await;
    let mut subscription = within(client.subscribe("q").start()).await.unwrap();
    let stream = fake.stream().await;
    stream.deliver([1]).await;
    let delivery = within(subscription.next()).await.unwrap().unwrap();
    let nacked = within(delivery.nack_with(Nack { unstarted: true, ..Nack::dead_letter("both") })).await;
    assert!(matches!(nacked, Err(Error::InvalidArgument(_))), "{nacked:?}");
}

#[tokio::test]
async fn a_worker_leaves_only_after_its_last_result_is_answered() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Http2).await;
    let stop = CancellationToken::new();
    let work = client.work("q", async |_: Delivery| Ok::<_, Error>(())).until(stop.clone().cancelled_owned());
    let worker = tokio::spawn(work.into_future());
    let stream = fake.stream().await;
    stream.deliver([1]).await;
    let first = fake.settling_heartbeat().await;
    stop.cancel();
    first.respond(Err(Status::unavailable("bad gateway")));
    let again = fake.settling_heartbeat().await;
    assert_ne!(again.request.status.unwrap().state(), WorkerState::Leaving);
    again.respond(Ok(Default::default()));
    assert_eq!(within(worker).await.unwrap(), Ok(()));
    stream.cancelled().await;
}

#[tokio::test]
async fn the_queues_of_a_worker_have_one_session_and_their_own_concurrency() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Auto).await;
    let succeed = |_: Delivery| async { Ok::<_, Error>(()) };
    let work = || client.work("a", succeed).queue_concurrency("b", 2).until(std::future::pending());
    let without_handler = within(work().into_future()).await;
    assert!(matches!(without_handler, Err(Error::InvalidArgument(_))), "{without_handler:?}");

    tokio::spawn(work().queue("b", succeed).into_future());
    let mut streams = [fake.stream().await, fake.stream().await];
    streams.sort_by_key(|stream| stream.request.queue.clone());
    assert_eq!(streams[0].request.session, streams[1].request.session);
    assert_eq!(streams.map(|it| (it.request.concurrency, it.request.max_in_flight)), [(8, 8), (2, 2)]);
}

#[tokio::test]
async fn a_subscription_asks_for_its_default_window() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Auto).await;
    let _subscription = within(client.subscribe("q").start()).await.unwrap();
    assert_eq!(fake.stream().await.request.max_in_flight, 100);
}
