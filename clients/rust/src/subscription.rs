//! [`Subscription`]: the application's side of a Subscribe stream. The task in the `reader` module runs the
//! stream itself, and the `leases` module buffers its messages.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use futures_util::Stream;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::{
    Client, Delivery, Error,
    delivery::SourceQueue,
    leases::{Holder, LeaseTracker},
    message::proto_duration,
    producer::random_id,
    proto,
    reader::{HANDOVER_TIMEOUT, Reader},
    spans,
};

/// The options of a subscription; created by [`Client::subscribe`].
#[derive(Clone)]
#[must_use = "the subscription does not begin until `start` is called"]
pub struct SubscribeBuilder {
    client: Client,
    pub(crate) request: proto::SubscribeRequest,
    auto_extend: bool,
}

/// A [`Stream`] of deliveries, each leased to this subscription.
///
/// If the connection is lost or the server restarts, it resubscribes and keeps its leases. An error that is
/// not retryable is its last item: a missing queue, a missing permission, [`Error::Closed`] or
/// [`Error::Certificate`].
///
/// Dropping it is like [`Subscription::close`] in the background, which needs the runtime to keep running. If
/// a panic drops it, the deliveries that it has handed out are nacked, so that their attempts count.
pub struct Subscription {
    leases: Arc<LeaseTracker>,
    reader: JoinHandle<()>,
    /// Cancelled to make the reader accept no new messages.
    draining: CancellationToken,
    /// Cancelled by the reader once it has done so.
    drained: CancellationToken,
    /// Cancelled to make the reader end the session.
    leave: CancellationToken,
}

impl Client {
    /// Prepares a subscription to `queue`. Set any options, then call [`start`](SubscribeBuilder::start).
    pub fn subscribe(&self, queue: impl Into<String>) -> SubscribeBuilder {
        let request = proto::SubscribeRequest {
            queue: queue.into(),
            consumer_name: self.consumer_name(),
            session: random_id(),
            ..Default::default()
        };
        SubscribeBuilder { client: self.clone(), request, auto_extend: true }
    }
}

impl SubscribeBuilder {
    /// The maximum number of unsettled messages (the prefetch count): 1 to 10,000, 100 by default.
    pub fn max_in_flight(mut self, messages: u32) -> Self {
        self.request.max_in_flight = messages;
        self
    }

    /// The maximum total size of unsettled messages, in bytes; 16 MiB by default. A single larger message is
    /// still delivered.
    pub fn max_in_flight_bytes(mut self, bytes: u64) -> Self {
        self.request.max_in_flight_bytes = bytes;
        self
    }

    /// How many messages you process at once. If set, an ordered queue sends the next message of a key only
    /// after the previous one is settled, and a queue with a `processing_timeout` sends at most this many. By
    /// default you must process ordered messages sequentially yourself.
    pub fn concurrency(mut self, messages: u32) -> Self {
        self.request.concurrency = messages;
        self
    }

    /// The duration of each lease: 1 s to 12 h. The default is the queue's.
    pub fn lease_duration(mut self, lease: Duration) -> Self {
        self.request.lease_duration = Some(proto_duration(lease));
        self
    }

    /// Sets the consumer name that `bbq leases` shows: at most 128 bytes, `PROGRAM@HOST:PID` by default.
    pub fn consumer_name(mut self, name: impl Into<String>) -> Self {
        self.request.consumer_name = name.into();
        self
    }

    /// Whether a lease is extended, three times per duration, while its [`Delivery`] exists; true by default.
    /// If it is off, a delivery that arrives late is handed out without confirming its lease.
    pub fn auto_extend(mut self, extend: bool) -> Self {
        self.auto_extend = extend;
        self
    }

    /// Makes the stream own the leases, as with a generated client: whenever it ends, even by a lost
    /// connection or by `close`, its messages are ready at once and the attempt counts. Meant for tests and
    /// benchmarks.
    pub fn without_session(mut self) -> Self {
        self.request.session.clear();
        self
    }

    /// Opens the stream.
    ///
    /// Cancel safe. Safe to repeat.
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a queue, [`Error::Connect`] if no connection can be made, and those
    /// of any call. Over HTTP/3 the server's rejection arrives after the headers, so it is the subscription's
    /// first item instead. UNAVAILABLE from a reachable server is not an error: the subscription keeps
    /// retrying.
    pub async fn start(self) -> Result<Subscription, Error> {
        let (spawn_subscription, mut reader) = self.prepare();
        match reader.open().await {
            Err(error @ Error::Connect { .. }) => Err(error),
            Err(error) if !reader.should_reopen(&error) => Err(error),
            _ => Ok(spawn_subscription(reader)),
        }
    }

    /// Opens the stream in the background, retrying connection errors indefinitely.
    pub(crate) fn start_in_background(self) -> Subscription {
        let (spawn_subscription, reader) = self.prepare();
        spawn_subscription(reader)
    }

    /// Returns a function that starts the subscription, and the stream's reader to pass to it.
    fn prepare(self) -> (impl FnOnce(Reader) -> Subscription, Reader) {
        let Self { client, request, auto_extend } = self;
        let source = SourceQueue::new(client.clone(), &request.queue);
        let leases = Arc::new(LeaseTracker::new(source, &request, auto_extend));
        let draining = CancellationToken::new();
        let leave = client.closing.child_token();
        let reader = Reader::new(request, Arc::clone(&leases), draining.clone());
        let spawn_subscription = move |reader: Reader| {
            let drained = reader.drained.clone();
            let reader = client.sessions.spawn(reader.run(leave.clone()));
            Subscription { leases, reader, draining, drained, leave }
        };
        (spawn_subscription, reader)
    }
}

impl Subscription {
    /// The next delivery. Returns `None` after the error that ended the subscription.
    ///
    /// Cancel safe: a message that was not returned is returned by the next call.
    pub async fn next(&mut self) -> Option<Result<Delivery, Error>> {
        std::future::poll_fn(|cx| self.poll_traced(cx)).await
    }

    /// Like `next`, without the `receive` span. A worker creates a `process` span instead.
    pub(crate) async fn next_untraced(&mut self) -> Option<Result<Delivery, Error>> {
        std::future::poll_fn(|cx| self.leases.poll_next(cx, Holder::Handler)).await
    }

    /// Ends the subscription. It waits for the pending acks and nacks, and then up to 2 s for the server to
    /// requeue every unsettled message, which counts no attempt. Settle your deliveries first. At-most-once
    /// messages that were not handed out are discarded, and their count is logged.
    ///
    /// Cancel safe: dropping the future is like dropping the subscription.
    pub async fn close(mut self) {
        self.leave.cancel();
        // Fails only if the runtime is shutting down.
        let _ = (&mut self.reader).await;
    }

    /// Stops the flow, and makes the server requeue the prefetched messages. At-most-once messages cannot be
    /// requeued, so they are still handed out. The returned future resolves when the last one is buffered.
    pub(crate) fn drain(&self) -> impl Future<Output = ()> + use<> {
        // In this order, because the reader asks the server to keep every lease that is still tracked.
        self.leases.stop();
        self.draining.cancel();
        let leases = Arc::clone(&self.leases);
        let drained = self.drained.clone();
        async move {
            if leases.is_at_most_once().is_none() {
                // A first message may be on its way, but a silent server must not hold up an idle worker.
                let _ = tokio::time::timeout(HANDOVER_TIMEOUT, drained.cancelled()).await;
            }
            if leases.is_at_most_once() == Some(true) {
                drained.cancelled().await;
            }
        }
    }

    fn poll_traced(&mut self, cx: &Context<'_>) -> Poll<Option<Result<Delivery, Error>>> {
        let next = self.leases.poll_next(cx, Holder::Application);
        if let Poll::Ready(Some(Ok(delivery))) = &next {
            spans::record_receive(delivery.queue(), &delivery.handle().trace);
        }
        next
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.leases.nack_after_panic(..);
        }
        self.leave.cancel();
    }
}

impl Stream for Subscription {
    type Item = Result<Delivery, Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.poll_traced(cx)
    }
}

impl std::fmt::Debug for Subscription {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Subscription").field("source", &self.leases.source).finish_non_exhaustive()
    }
}
