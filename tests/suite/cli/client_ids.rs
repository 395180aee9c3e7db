//! Messages with an id through the Rust client, on which the CLI's commands are built.

use std::time::Duration;

use bbq_client::{
    CancelResult, Client, Delivery, Error, JobState, Message, MessageStatus, Published, RESULT_BYTES_MAX,
};
use bbq_harness::{Server, within};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

const FOREVER: Duration = Duration::MAX;

async fn start_with(ids: &[&str]) -> (Server, Client) {
    let server = Server::start().await;
    let client = server.client().await;
    client.ensure_queue("q").await.unwrap();
    client.publish_all("q", ids.iter().map(|id| Message::new("body").id(*id)).collect()).await.unwrap();
    (server, client)
}

async fn outcome(client: &Client, id: &str) -> MessageStatus {
    within("the outcome", client.wait_for_message("q", id, FOREVER)).await.unwrap()
}

/// Starts a worker whose handlers hand their deliveries to the test, and never return.
fn start_worker(client: &Client) -> (JoinHandle<Result<(), Error>>, mpsc::UnboundedReceiver<Delivery>) {
    let (sender, started) = mpsc::unbounded_channel();
    let handler = move |job| {
        sender.send(job).unwrap();
        std::future::pending::<Result<(), Error>>()
    };
    let work = client.work("q", handler).concurrency(1).until(std::future::pending());
    (tokio::spawn(work.into_future()), started)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_sees_the_progress_and_the_result() {
    let (_server, client) = start_with(&["a"]).await;
    let again = client.publish("q", Message::new("again").id("a")).await;
    assert_eq!(again, Ok(Published { sequence: 1, duplicate: true }));
    assert!(client.get_message("q", "b").await.unwrap_err().is_message_not_found());
    let unfinished = client.wait_for_message("q", "a", Duration::from_millis(10)).await;
    assert!(matches!(unfinished, Err(Error::DeadlineExceeded(_))), "{unfinished:?}");

    let (_worker, mut started) = start_worker(&client);
    let job = within("the start", started.recv()).await.unwrap();
    job.report_progress("half").unwrap();
    let mut watch = client.watch_message("q", "a");
    while within("the progress", watch.next()).await.unwrap().unwrap().progress != "half" {}
    job.set_json_result(&[1, 2]);
    job.ack().await.unwrap();
    assert_eq!(watch.next().await.unwrap().unwrap().result, "[1,2]");
    assert_eq!(watch.next().await, Ok(None));
}

#[tokio::test(flavor = "multi_thread")]
async fn no_result_fails_its_job() {
    // More than one heartbeat holds.
    let large: Vec<_> = (0..40).map(|number| number.to_string()).collect();
    let ids: Vec<_> = large.iter().map(String::as_str).chain(["oversized", "nan"]).collect();
    let (_server, client) = start_with(&ids).await;
    let handler = async |job: Delivery| {
        match job.id() {
            Some("oversized") => job.set_result(vec![1; 8 << 20]),
            Some("nan") => job.set_json_result(&f64::NAN),
            _ => job.set_result(vec![1; RESULT_BYTES_MAX]),
        }
        Ok::<_, Error>(())
    };
    let work = client.work("q", handler).concurrency(42).stop_after(42).until(std::future::pending());
    within("the worker", work.into_future()).await.unwrap();
    for id in ids {
        let status = outcome(&client, id).await;
        let length = if id.parse::<u32>().is_ok() { RESULT_BYTES_MAX } else { 0 };
        assert_eq!((status.state(), status.result.len()), (JobState::Succeeded, length), "{id}");
        assert_eq!(status.result_dropped, id == "oversized");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cancelled_job_keeps_its_lease_until_its_delivery_is_dropped_or_acked() {
    let (_server, client) = start_with(&["dropped", "acked"]).await;
    let (_worker, mut started) = start_worker(&client);
    for (id, expected) in [("dropped", JobState::Cancelled), ("acked", JobState::Succeeded)] {
        let job = within("the start", started.recv()).await.unwrap();
        assert_eq!(client.cancel_message("q", id).await.unwrap().result, CancelResult::Requested);
        within("the cancellation", job.lost().cancelled()).await;
        assert!(job.cancel_requested().is_cancelled());
        job.extend(Duration::from_secs(3600)).await.unwrap();
        if id == "acked" {
            job.ack().await.unwrap();
        } else {
            drop(job);
        }
        assert_eq!(outcome(&client, id).await.state(), expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_prefetched_message_that_is_cancelled_is_never_handed_out() {
    let (server, client) = start_with(&["a", "b"]).await;
    let mut subscription = client.subscribe("q").start().await.unwrap();
    server.until_counts("q", 0, 2).await;
    client.cancel_message("q", "a").await.unwrap();
    assert_eq!(outcome(&client, "a").await.state(), JobState::Cancelled);
    assert_eq!(subscription.next().await.unwrap().unwrap().id(), Some("b"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_polled_delivery_reports_through_its_extension_and_its_ack() {
    let (_server, client) = start_with(&["a"]).await;
    let job = client.receive("q", 1, Duration::from_secs(30), None).await.unwrap().remove(0);
    client.cancel_message("q", "a").await.unwrap();
    job.report_progress("half").unwrap();
    job.extend(Duration::from_secs(3600)).await.unwrap();
    assert!(job.cancel_requested().is_cancelled());
    assert_eq!(client.get_message("q", "a").await.unwrap().progress, "half");
    job.set_result("done");
    job.ack().await.unwrap();
    assert_eq!(outcome(&client, "a").await.result, "done");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_can_publish_its_successor_with_its_ack() {
    let (_server, client) = start_with(&["a"]).await;
    let job = client.receive("q", 1, Duration::from_secs(30), None).await.unwrap().remove(0);
    let successor = job.message().clone().delay(Duration::from_secs(3600));
    assert!(!job.ack_and_publish("q", successor.clone()).await.unwrap().duplicate);
    assert_eq!(client.get_message("q", "a").await.unwrap().state(), JobState::Scheduled);

    client.publish("q", "another job").await.unwrap();
    let job = client.receive("q", 1, Duration::from_secs(30), None).await.unwrap().remove(0);
    assert!(job.ack_and_publish("q", successor).await.unwrap().duplicate);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wait_survives_a_restart() {
    let (server, client) = start_with(&["a"]).await;
    let waiter = client.clone();
    let waiting = tokio::spawn(async move { outcome(&waiter, "a").await });
    client.get_message("q", "a").await.unwrap();
    let _server = server.restart().await;
    client.cancel_message("q", "a").await.unwrap();
    assert_eq!(waiting.await.unwrap().state(), JobState::Cancelled);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_kind_outlives_the_message_which_can_be_inspected_until_its_ack() {
    let (_server, client) = start_with(&[]).await;
    client.publish("q", Message::new("body").id("a").kind("mail")).await.unwrap();
    let message = client.inspect_message("q", "a").await.unwrap().message.unwrap();
    assert_eq!((&message.body[..], message.kind.as_str()), (&b"body"[..], "mail"));

    let (_worker, mut started) = start_worker(&client);
    let job = within("the start", started.recv()).await.unwrap();
    assert_eq!(job.kind(), "mail");
    job.ack().await.unwrap();
    let details = client.inspect_message("q", "a").await.unwrap();
    assert_eq!((details.status.kind.as_str(), details.message), ("mail", None));
}
