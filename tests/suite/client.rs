//! What is particular to the Rust client, against the real server. The rules that all clients share are in
//! `tests/interop/clients`.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bbq_client::{
    Channel, Client, Delivery, DeliveryMode, Error, JobState, Kind, Message, Protocol, Router, Transport,
};
use bbq_harness::{Server, TIMEOUT, within};
use tokio::sync::{Semaphore, mpsc};

#[path = "../../clients/rust/examples/generated_stubs.rs"]
#[expect(dead_code, reason = "the example's `main`")]
mod generated_stubs;

async fn server_with(messages: usize) -> (Server, Client) {
    let server = Server::start().await;
    let client = server.client().await;
    client.ensure_queue("jobs").await.unwrap();
    client.publish_all("jobs", vec![Message::new("x"); messages]).await.unwrap();
    (server, client)
}

#[tokio::test(flavor = "multi_thread")]
async fn generated_stubs_speak_http3_on_the_channel() {
    let (server, _client) = server_with(0).await;
    let channel =
        Channel::new(&bbq_client::Profile { transport: Transport::Http3, ..server.profile() }).unwrap();
    assert_eq!(within("the example", generated_stubs::round_trip(channel.clone())).await.unwrap(), "hello");
    assert_eq!(channel.protocol(), Some(Protocol::Http3));
    server.until_counts("jobs", 0, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dropped_worker_finishes_its_handlers_and_closing_the_client_waits_for_that() {
    let (server, client) = server_with(2).await;
    let (started, mut starts) = mpsc::unbounded_channel();
    let gate = Arc::new(Semaphore::new(0));
    let handler = {
        let client = client.clone();
        let gate = Arc::clone(&gate);
        move |_: Delivery| {
            started.send(()).unwrap();
            let client = client.clone();
            let gate = Arc::clone(&gate);
            async move {
                gate.acquire().await.unwrap().forget();
                client.publish("jobs", "follow-up").await.map(drop)
            }
        }
    };
    let work = client.work("jobs", handler).concurrency(1).max_in_flight(2).until(std::future::pending());
    tokio::select! {
        ended = work.into_future() => panic!("the worker ended: {ended:?}"),
        () = async { starts.recv().await; server.until_counts("jobs", 0, 2).await } => {}
    }
    // The worker is draining once it has returned the prefetched message.
    server.until_counts("jobs", 1, 1).await;
    within("closing", async { tokio::join!(client.close(), async { gate.add_permits(1) }) }).await;
    let left = server.client().await.receive("jobs", 10, Duration::ZERO, None).await.unwrap();
    assert_eq!(left.iter().map(|job| (job.sequence(), job.attempt())).collect::<Vec<_>>(), [(2, 1), (3, 1)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cancelled_handler_keeps_its_slot_while_its_delivery_exists() {
    let (_server, client) = server_with(5).await;
    client.ensure_queue("jobs").processing_timeout(Duration::from_secs(1)).await.unwrap();
    let (keep, mut kept) = mpsc::unbounded_channel();
    let handler = move |job: Delivery| {
        keep.send(job).unwrap();
        std::future::pending::<Result<(), Error>>()
    };
    let work =
        client.work("jobs", handler).concurrency(2).grace(Duration::ZERO).until(std::future::pending());
    let error = within("the worker's failure", work.into_future()).await.unwrap_err();
    let jobs: Vec<_> = std::iter::from_fn(|| kept.try_recv().ok()).collect();
    assert_eq!(jobs.len(), 2);
    for job in jobs {
        assert!(error.to_string().contains(&format!("message {} of jobs", job.sequence())), "{error}");
    }
}

/// Takes the 30 s that a timed-out job keeps its lease. In this executable, other tests run meanwhile.
#[tokio::test]
async fn a_handler_that_outlives_its_timeout_keeps_its_slot_until_the_worker_fails() {
    async fn hang(_job: Delivery) {
        std::future::pending::<()>().await;
    }

    let server = Server::start().await;
    let client = server.client().await;
    let kind = Kind::<i64>::new("hang").queue("tasks").attempts(1).timeout(Duration::from_millis(1));
    kind.enqueue(&client, &7).id("job").await.unwrap();
    let router = Router::new().handle(kind, async |job, _| tokio::spawn(hang(job)).await);
    let work = router.work(&client).concurrency(1).grace(Duration::ZERO).until(std::future::pending());
    let result = tokio::time::timeout(2 * TIMEOUT, work).await.unwrap();
    assert!(matches!(result, Err(Error::Aborted(_))), "{result:?}");
    let status = client.get_message("tasks", "job").await.unwrap();
    assert!(status.state() == JobState::Dead && status.last_error.starts_with("JobTimeout"), "{status:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_limited_worker_takes_no_more_at_most_once_messages_than_it_handles() {
    let (server, client) = server_with(0).await;
    client.ensure_queue("once").delivery(DeliveryMode::AtMostOnce).await.unwrap();
    client.publish_all("once", vec![Message::new("x"); 50]).await.unwrap();
    let handled = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&handled);
    let handler = move |_: Delivery| {
        counter.fetch_add(1, Ordering::SeqCst);
        async { Ok::<_, Error>(()) }
    };
    let work = client.work("once", handler).concurrency(4).stop_after(7).until(std::future::pending());
    within("the worker", work.into_future()).await.unwrap();
    assert_eq!(handled.load(Ordering::SeqCst), 7);
    server.until_counts("once", 43, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_panic_counts_an_attempt_only_for_the_deliveries_that_were_handed_out() {
    let (server, client) = server_with(2).await;
    client.ensure_queue("jobs").retry_backoff(Duration::ZERO, 1.0, Duration::ZERO).await.unwrap();
    let mut subscription = client.subscribe("jobs").start().await.unwrap();
    let consumer = tokio::spawn(async move {
        let _job = subscription.next().await;
        std::panic::resume_unwind(Box::new("a mistake"))
    });
    let ended: Result<(), _> = within("the panic", consumer).await;
    assert!(ended.is_err());
    server.until_counts("jobs", 2, 0).await;
    let left = client.receive("jobs", 10, Duration::ZERO, None).await.unwrap();
    let mut attempts: Vec<_> = left.iter().map(|job| (job.sequence(), job.attempt())).collect();
    attempts.sort_unstable();
    assert_eq!(attempts, [(1, 2), (2, 1)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_message_fails_alone_in_a_shared_call() {
    let (_server, client) = server_with(0).await;
    let messages = [Message::new("a"), Message::new("b").priority(99), Message::new("c")];
    let results =
        futures_util::future::join_all(messages.map(|message| client.publish("jobs", message))).await;
    assert!(matches!(&results[..], [Ok(_), Err(error), Ok(_)] if error.is_unprocessed()), "{results:?}");
}
