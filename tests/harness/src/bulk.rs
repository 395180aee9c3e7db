//! Low-overhead clients that publish and lease hundreds of thousands of messages.

use std::time::Duration;

use bbq_client::proto::publish_request::Target;
use bbq_client::proto::{self, QueueStats};
use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt as _};
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::Server;
use crate::raw::{Raw, endpoint};

/// Messages per call.
const BATCH: usize = 1000;
const CONCURRENCY: usize = 16;

/// The server's default limit on `max_in_flight`.
const PER_STREAM: usize = 10_000;

/// Long enough that no lease expires during a test.
const LEASE: prost_types::Duration = prost_types::Duration { seconds: 3600, nanos: 0 };

/// The timeout of a bulk operation.
const BULK_TIMEOUT: Duration = Duration::from_secs(600);

/// Runs all `calls`, at most `concurrency` at a time.
pub async fn all(concurrency: usize, calls: impl Iterator<Item = impl Future<Output = ()>>) {
    stream::iter(calls).buffer_unordered(concurrency).for_each(async |()| {}).await;
}

pub fn message(body: impl Into<Vec<u8>>) -> proto::Message {
    proto::Message { body: body.into().into(), ..proto::Message::default() }
}

/// Publishes `count` messages. Each batch repeats one result of `message`.
pub async fn fill(raw: &Raw, queue: &str, count: usize, message: impl Fn() -> proto::Message) {
    let calls = (0..count.div_ceil(BATCH)).map(async |batch| {
        let messages = vec![message(); BATCH.min(count - batch * BATCH)];
        let target = Some(Target::Queue(queue.to_owned()));
        let request = proto::PublishRequest { target, messages, ..proto::PublishRequest::default() };
        raw.queues.clone().publish(request).await.expect("published");
    });
    all(CONCURRENCY, calls).await;
}

pub async fn stats(raw: &Raw, queue: &str) -> QueueStats {
    let request = proto::GetQueueRequest { name: queue.to_owned() };
    let response = raw.admin.clone().get_queue(request).await.expect("the queue exists");
    response.into_inner().queue.and_then(|queue| queue.stats).expect("a queue has stats")
}

/// Polls the queue's stats until `condition` holds.
pub async fn until(raw: &Raw, queue: &str, condition: impl Fn(&QueueStats) -> bool) {
    let poll = async {
        while !condition(&stats(raw, queue).await) {
            sleep(Duration::from_millis(20)).await;
        }
    };
    let result = timeout(BULK_TIMEOUT, poll).await;
    assert!(result.is_ok(), "{queue}: timed out after {BULK_TIMEOUT:?}: {:?}", stats(raw, queue).await);
}

/// A runtime on its own thread, which isolates clients from the other tasks of this process. Dropping it
/// aborts them.
pub struct BackgroundRuntime(Option<Runtime>);

impl BackgroundRuntime {
    pub fn start() -> Self {
        Self(Some(Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("a thread")))
    }

    pub fn spawn<T: Send + 'static>(
        &self,
        client: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        self.0.as_ref().expect("the runtime exists until drop").spawn(client)
    }
}

impl Drop for BackgroundRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// A consumer that leases messages and never settles them. Dropping it closes the connection without ending
/// the streams first.
pub struct IdleConsumer(#[allow(dead_code, reason = "held for its Drop")] BackgroundRuntime);

impl IdleConsumer {
    /// Subscribes with credit for `count` messages. Returns without waiting for them.
    pub fn start(server: &Server, token: &str, queue: &str, count: usize) -> Self {
        let runtime = BackgroundRuntime::start();
        let endpoint = endpoint(server, server.address);
        let token = token.to_owned();
        let queue = queue.to_owned();
        runtime.spawn(async move {
            let raw = Raw::over(&endpoint.connect().await.expect("a connection"), &token);
            let streams = (0..count).step_by(PER_STREAM).map(async |first| {
                let request = proto::SubscribeRequest {
                    queue: queue.clone(),
                    max_in_flight: u32::try_from(PER_STREAM.min(count - first)).expect("a credit"),
                    lease_duration: Some(LEASE),
                    ..proto::SubscribeRequest::default()
                };
                let mut deliveries =
                    raw.queues.clone().subscribe(request).await.expect("a stream").into_inner();
                while deliveries.message().await.is_ok_and(|response| response.is_some()) {}
            });
            join_all(streams).await;
        });
        Self(runtime)
    }
}
