//! Tests of a worker's health signals: the liveness file, the log, and the result of `work`.

use std::fs::File;
use std::path::Path;
use std::time::{Duration, SystemTime};

use bbq_client::{CancellationToken, Client, Delivery, Error, Profile, Transport};
use tempfile::NamedTempFile;
use tonic::Status;
use tracing::instrument::WithSubscriber as _;
use tracing::{Level, Subscriber};
use tracing_subscriber::filter::filter_fn;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

use crate::fake::Fake;
use crate::within;

async fn succeed(_: Delivery) -> Result<(), Error> {
    Ok(())
}

fn client_without_server() -> Client {
    Client::connect_lazily(&Profile::new("unix:/nonexistent/bbq.sock")).unwrap()
}

async fn until(is_true: impl Fn() -> bool) {
    within(async {
        while !is_true() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
}

async fn until_touched(path: &Path) {
    until(|| path.exists()).await;
    File::options().write(true).open(path).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
    until(|| path.metadata().unwrap().modified().unwrap() != SystemTime::UNIX_EPOCH).await;
}

fn warnings_to(file: &NamedTempFile) -> impl Subscriber + use<> {
    tracing_subscriber::fmt().with_max_level(Level::WARN).with_writer(file.reopen().unwrap()).finish()
}

fn count(file: &NamedTempFile, text: &str) -> usize {
    std::fs::read_to_string(file).unwrap().matches(text).count()
}

/// A subscriber that panics in the task that logs at `level` or above.
fn panicking(level: Level) -> impl Subscriber {
    let writer = || -> std::io::Sink { panic!("no more") };
    tracing_subscriber::fmt().with_max_level(level).with_writer(writer).finish()
}

#[tokio::test(start_paused = true)]
async fn the_liveness_file_is_touched_while_the_server_has_never_been_reached() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("alive");
    let work = client_without_server().work("q", succeed).liveness_file(&path);
    let touches = async move {
        until_touched(&path).await;
        until_touched(&path).await;
    };
    assert_eq!(work.until(touches).await, Ok(()));
}

#[tokio::test]
async fn the_liveness_file_is_touched_while_the_worker_drains() {
    let mut fake = Fake::start().await;
    let file = NamedTempFile::new().unwrap();
    let stop = CancellationToken::new();
    let stopped = stop.clone().cancelled_owned();
    let handler = move |_| {
        stop.cancel();
        std::future::pending::<Result<(), Error>>()
    };
    let work = fake.client(Transport::Http2).await.work("q", handler).liveness_file(file.path());
    let _work = tokio::spawn(work.grace(Duration::from_secs(600)).until(stopped).into_future());
    let stream = fake.stream().await;
    stream.deliver([1]).await;
    until_touched(file.path()).await;
}

#[tokio::test]
async fn a_liveness_file_that_cannot_be_created_fails_the_start() {
    let work = client_without_server().work("q", succeed).liveness_file("/nonexistent/alive");
    let error = work.until(async {}).await.unwrap_err().to_string();
    assert!(error.contains("/nonexistent/alive") && error.contains("BBQ_LIVENESS_FILE"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_panic_in_the_sessions_task_ends_the_worker() {
    let work = client_without_server().work("q", succeed).until(std::future::pending());
    let error = within(work.into_future().with_subscriber(panicking(Level::WARN))).await.unwrap_err();
    assert!(matches!(error, Error::Internal(_)) && error.to_string().contains("panic: no more"), "{error:?}");
}

#[tokio::test]
async fn a_panic_while_connecting_ends_the_worker() {
    let fake = Fake::start().await;
    let client = Client::connect_lazily(&fake.profile(Transport::Http2)).unwrap();
    // With only one subscriber in the process, tracing disables an event that another test's thread reaches first.
    let _second_subscriber = tracing::Dispatch::new(tracing_subscriber::registry());
    let only_connecting = filter_fn(|event| event.target() == "bbq_client::connection");
    let _subscriber = panicking(Level::DEBUG).with(only_connecting).set_default();
    let error = within(client.work("q", succeed).until(std::future::pending()).into_future()).await;
    assert!(error.unwrap_err().to_string().contains("panic: no more"));
}

#[tokio::test]
async fn a_worker_that_has_logged_an_outage_logs_its_end_once() {
    let mut fake = Fake::start().await;
    let log = NamedTempFile::new().unwrap();
    let client = Client::connect_lazily(&fake.profile(Transport::Http2)).unwrap();
    fake.stop().await;
    let work = client.work("q", succeed).until(std::future::pending());
    let _work = tokio::spawn(work.into_future().with_subscriber(warnings_to(&log)));
    until(|| count(&log, "waits for the server") == 1).await;

    let mut fake = fake.restart().await;
    let stream = fake.stream().await;
    until(|| count(&log, "has reached the server") == 1).await;
    stream.end(Status::unavailable("the connection is too old")).await;
    let stream = fake.stream().await;
    stream.deliver([1]).await;
    fake.settling_heartbeat().await;
    assert_eq!(count(&log, "has reached the server"), count(&log, "waits for the server"));
}

#[tokio::test]
async fn a_scoped_subscriber_gets_the_records_of_handlers() {
    let mut fake = Fake::start().await;
    let log = NamedTempFile::new().unwrap();
    let work = fake.client(Transport::Http2).await.work("q", async |_| Err("no"));
    let work = work.until(std::future::pending()).into_future();
    let _work = tokio::spawn(work.with_subscriber(warnings_to(&log)));
    let stream = fake.stream().await;
    stream.deliver([1]).await;
    fake.settling_heartbeat().await;
    assert_eq!(count(&log, "a handler failed"), 1);
}
