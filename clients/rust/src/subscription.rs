//! [`Subscription`]: the application's side of a Subscribe stream. The task in the `reader` module runs the
//! stream itself.
//!
//! Invariants:
//! - A message is never returned after the server has reported its lease as lost.
//! - Skipping such a message never lets a later message with the same ordering key overtake it.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use futures_util::Stream;
use tokio::sync::mpsc;
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

use crate::{
    Client, Delivery, Error,
    delivery::SourceQueue,
    leases::LeaseTracker,
    message::proto_duration,
    producer::random_id,
    proto,
    reader::{OpenResult, Reader, ReaderEvent, should_reopen},
    spans,
};

/// The server's default when `max_in_flight` is 0.
const IN_FLIGHT_DEFAULT: u32 = 100;
/// The server's upper limit for `max_in_flight`.
const IN_FLIGHT_MAX: u32 = 10_000;

/// The options of a subscription; created by [`Client::subscribe`].
#[derive(Clone)]
#[must_use = "the subscription does not begin until `start` is called"]
pub struct SubscribeBuilder {
    client: Client,
    request: proto::SubscribeRequest,
    lease_duration: Option<Duration>,
    auto_extend: bool,
}

/// A [`Stream`] of deliveries, each leased to this subscription.
///
/// If the connection is lost or the server restarts, it resubscribes and keeps its leases. An error that is
/// not retryable is its last item: a missing queue, a missing permission, [`Error::Closed`] or
/// [`Error::Certificate`].
///
/// Dropping it cancels the call, and the server requeues every unsettled message. Use [`Subscription::close`]
/// to keep the deliveries that you have already received.
pub struct Subscription {
    deliveries: mpsc::Receiver<ReaderEvent>,
    /// Whether several messages with the same ordering key may be prefetched. That is the case unless
    /// `concurrency` is set.
    prefetches_within_key: bool,
    source: Arc<SourceQueue>,
    reader: AbortOnDropHandle<()>,
    /// Signalled (by cancelling it) to tell the reader to close.
    closing: CancellationToken,
    /// Lets [`Subscription::close`] return. The reader signals it (by cancelling it) after its first attempt
    /// to requeue the messages that the application never received, or when the reader exits.
    close_may_return: CancellationToken,
}

impl Client {
    /// Prepares a subscription to `queue`. Set any options, then call [`start`](SubscribeBuilder::start).
    pub fn subscribe(&self, queue: impl Into<String>) -> SubscribeBuilder {
        let request = proto::SubscribeRequest {
            queue: queue.into(),
            consumer_name: self.consumer_name().to_owned(),
            session: random_id(),
            ..Default::default()
        };
        SubscribeBuilder { client: self.clone(), request, lease_duration: None, auto_extend: true }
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

    /// How many messages you process at once. If this process dies, at most this many messages lose an
    /// attempt; by default, every prefetched message does. Set it for a BY_KEY queue with `max_attempts`,
    /// where a message that crashes the consumer would otherwise use up the attempts of other messages.
    pub fn concurrency(mut self, messages: u32) -> Self {
        self.request.concurrency = messages;
        self
    }

    /// The duration of each lease: 1 s to 12 h. The default is the queue's.
    pub fn lease_duration(mut self, lease: Duration) -> Self {
        self.lease_duration = Some(lease);
        self.request.lease_duration = Some(proto_duration(lease));
        self
    }

    /// Sets the consumer name that `bbq leases` shows; at most 128 bytes.
    pub fn consumer_name(mut self, name: impl Into<String>) -> Self {
        self.request.consumer_name = name.into();
        self
    }

    /// Whether a lease is extended, at half its duration, while its [`Delivery`] exists; true by default.
    pub fn auto_extend(mut self, extend: bool) -> Self {
        self.auto_extend = extend;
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
        let (spawn_subscription, reader) = self.prepare();
        match reader.open().await {
            Err(error @ Error::Connect { .. }) => Err(error),
            Err(error) if !should_reopen(&error) => Err(error),
            open_result => Ok(spawn_subscription(reader, Some(open_result))),
        }
    }

    /// Opens the stream in the background, retrying connection errors indefinitely.
    pub(crate) fn start_in_background(self) -> Subscription {
        let (spawn_subscription, reader) = self.prepare();
        spawn_subscription(reader, None)
    }

    /// Returns a function that starts the subscription, and the stream's reader to pass to it.
    fn prepare(self) -> (impl FnOnce(Reader, Option<OpenResult>) -> Subscription, Reader) {
        let max_in_flight = match self.request.max_in_flight {
            0 => IN_FLIGHT_DEFAULT,
            messages => messages.min(IN_FLIGHT_MAX),
        };
        let (events, deliveries) = mpsc::channel(usize::try_from(max_in_flight).unwrap_or(1));
        let source = Arc::new(SourceQueue::new(self.client.clone(), &self.request.queue));
        let (closing, close_may_return) = (CancellationToken::new(), CancellationToken::new());
        let prefetches_within_key = self.request.concurrency == 0;
        let reader = Reader {
            client: self.client,
            request: self.request,
            source: Arc::clone(&source),
            leases: LeaseTracker::new(self.lease_duration),
            auto_extend: self.auto_extend,
            events,
            closing: closing.clone(),
            close_may_return: close_may_return.clone(),
        };
        let spawn_subscription = move |reader: Reader, open_result| {
            let reader = AbortOnDropHandle::new(tokio::spawn(reader.run(open_result)));
            Subscription { deliveries, prefetches_within_key, source, reader, closing, close_may_return }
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
        std::future::poll_fn(|cx| self.poll_delivery(cx)).await
    }

    /// Stops receiving, and waits until prefetched messages are requeued and pending settlements have
    /// completed. Deliveries that you have received stay leased until you settle or drop them, or close the
    /// client.
    ///
    /// Not cancel safe: dropping the future is like dropping the subscription.
    pub async fn close(mut self) {
        self.stop();
        let Self { source, reader, close_may_return, .. } = self;
        source.settler().flush().await;
        close_may_return.cancelled().await;
        // The reader ends by itself when the last delivery is settled or dropped.
        reader.detach();
    }

    /// Stops receiving, and makes the server requeue the prefetched messages. Messages from an at-most-once
    /// queue cannot be requeued, so they are returned to the caller.
    pub(crate) fn stop(&mut self) -> Vec<Delivery> {
        self.deliveries.close();
        let mut at_most_once = Vec::new();
        while let Ok(item) = self.deliveries.try_recv() {
            match item {
                ReaderEvent::Delivery(delivery) if delivery.receipt().is_empty() => {
                    at_most_once.push(delivery);
                }
                ReaderEvent::Delivery(_) | ReaderEvent::End(_) => {}
            }
        }
        // Signal the reader only after the prefetched deliveries have been dropped. The reader asks the
        // server to keep every lease that is still tracked, and the prefetched leases must not be kept.
        self.closing.cancel();
        at_most_once
    }

    /// After `stop`, waits until every delivery is settled and the stream has ended.
    pub(crate) async fn join(self) {
        self.source.settler().flush().await;
        // Fails only if the runtime is shutting down.
        let _ = self.reader.await;
    }

    fn poll_traced(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Delivery, Error>>> {
        let next = self.poll_delivery(cx);
        if let Poll::Ready(Some(Ok(delivery))) = &next {
            spans::record_receive(delivery.queue(), &delivery.handle().trace);
        }
        next
    }

    /// Whether to skip a prefetched delivery because its lease has ended.
    ///
    /// If later messages with the same ordering key may also be prefetched, the delivery is skipped only once
    /// the server has reported its lease as lost, because that report includes the later messages. Skipping
    /// it as soon as the lease expires locally would let those messages overtake it.
    fn should_skip(&self, delivery: &Delivery) -> bool {
        let handle = delivery.handle();
        if self.prefetches_within_key { handle.is_reported_lost() } else { handle.is_expired() }
    }

    fn poll_delivery(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Delivery, Error>>> {
        ready!(self.source.settler().gate.poll_open(cx));
        loop {
            return Poll::Ready(match ready!(self.deliveries.poll_recv(cx)) {
                None => None,
                Some(ReaderEvent::End(error)) => Some(Err(error)),
                Some(ReaderEvent::Delivery(delivery)) if self.should_skip(&delivery) => continue,
                Some(ReaderEvent::Delivery(delivery)) => Some(Ok(delivery)),
            });
        }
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
        f.debug_struct("Subscription").field("source", &self.source).finish_non_exhaustive()
    }
}
