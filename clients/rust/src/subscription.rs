//! Subscriptions: messages as they come.
//!
//! It decides what the application gets. How its stream goes on, `reader` decides.
//!
//! Always true:
//! - a message that the stream has called lost is not handed out;
//! - a message is not handed out in place of an earlier one of its order.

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
    delivery::Origin,
    leases::Leases,
    message::wire_duration,
    producer::random_id,
    proto,
    reader::{Item, Opened, Reader, reopens},
    spans,
};

/// The server's default when `max_in_flight` is 0.
const IN_FLIGHT_DEFAULT: u32 = 100;
/// The most the server takes.
const IN_FLIGHT_MAX: u32 = 10_000;

/// How to subscribe; made by [`Client::subscribe`].
#[derive(Clone)]
#[must_use = "nothing is subscribed before `start`"]
pub struct SubscribeBuilder {
    client: Client,
    request: proto::SubscribeRequest,
    lease_duration: Option<Duration>,
    auto_extend: bool,
}

/// Messages as they come, each leased to this subscription.
///
/// A [`Stream`] that goes on until it is dropped or an error ends it. When the connection is lost or the server restarts, it opens its
/// call again, and keeps the messages that it has. Errors that can't pass are its last item: the queue is not there, the token may not
/// consume from it, [`Error::Closed`], [`Error::Certificate`].
///
/// Dropping it cancels the call at once, and the server gives back all that is still held. [`Subscription::close`] leaves you what you
/// have.
pub struct Subscription {
    deliveries: mpsc::Receiver<Item>,
    /// Without a concurrency, the server sends several messages of one order ahead.
    gets_orders_ahead: bool,
    origin: Arc<Origin>,
    reader: AbortOnDropHandle<()>,
    /// Cancelled when nothing more is wanted.
    closing: CancellationToken,
    /// Cancelled when the server has been told so, or need not be.
    given_back: CancellationToken,
}

impl Client {
    /// Subscribes to a queue: set what is to differ from the defaults, then `start`.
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
    /// The most messages held unsettled: 1 to 10,000, 100 by default.
    pub fn max_in_flight(mut self, messages: u32) -> Self {
        self.request.max_in_flight = messages;
        self
    }

    /// The most bytes held unsettled; 16 MiB by default. One message always fits.
    pub fn max_in_flight_bytes(mut self, bytes: u64) -> Self {
        self.request.max_in_flight_bytes = bytes;
        self
    }

    /// How many messages you work on at once. If this process dies, the attempt counts for no more than these; by default for all
    /// that it held. Set it in a BY_KEY queue with `max_attempts`: there, a message that crashes you would use up the attempts of others.
    pub fn concurrency(mut self, messages: u32) -> Self {
        self.request.concurrency = messages;
        self
    }

    /// How long each lease lasts: 1 s to 12 h; what the queue says by default.
    pub fn lease_duration(mut self, lease: Duration) -> Self {
        self.lease_duration = Some(lease);
        self.request.lease_duration = Some(wire_duration(lease));
        self
    }

    /// Sets the consumer name that `bbq leases` shows; at most 128 bytes.
    pub fn consumer_name(mut self, name: impl Into<String>) -> Self {
        self.request.consumer_name = name.into();
        self
    }

    /// Whether leases are extended at half their time while their delivery is alive; true by default.
    pub fn auto_extend(mut self, extend: bool) -> Self {
        self.auto_extend = extend;
        self
    }

    /// Opens the stream.
    ///
    /// Cancel safe. Safe to repeat.
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a queue, [`Error::Connect`] if no connection can be made, and those of any call. Over
    /// HTTP/3 a refusal comes after the headers, so it is the first item of the subscription instead. A server that is there
    /// and unavailable is no error: the subscription waits until it is not.
    pub async fn start(self) -> Result<Subscription, Error> {
        let (subscription, reader) = self.prepare();
        match reader.open().await {
            Err(error @ Error::Connect { .. }) => Err(error),
            Err(error) if !reopens(&error) => Err(error),
            opened => Ok(subscription(reader, Some(opened))),
        }
    }

    /// Opens the stream in the background, however long that takes.
    pub(crate) fn start_later(self) -> Subscription {
        let (subscription, reader) = self.prepare();
        subscription(reader, None)
    }

    /// Returns a function that starts the subscription, and the stream's reader to pass to it.
    fn prepare(self) -> (impl FnOnce(Reader, Option<Opened>) -> Subscription, Reader) {
        let credit = match self.request.max_in_flight {
            0 => IN_FLIGHT_DEFAULT,
            messages => messages.min(IN_FLIGHT_MAX),
        };
        let (items, deliveries) = mpsc::channel(usize::try_from(credit).unwrap_or(1));
        let origin = Arc::new(Origin::new(self.client.clone(), &self.request.queue));
        let (closing, given_back) = (CancellationToken::new(), CancellationToken::new());
        let gets_orders_ahead = self.request.concurrency == 0;
        let reader = Reader {
            client: self.client,
            request: self.request,
            origin: Arc::clone(&origin),
            leases: Leases::new(self.lease_duration),
            auto_extend: self.auto_extend,
            items,
            closing: closing.clone(),
            given_back: given_back.clone(),
        };
        let subscription = move |reader: Reader, opened| {
            let reader = AbortOnDropHandle::new(tokio::spawn(reader.run(opened)));
            Subscription { deliveries, gets_orders_ahead, origin, reader, closing, given_back }
        };
        (subscription, reader)
    }
}

impl Subscription {
    /// The next message; none after the error that ended the subscription.
    ///
    /// Cancel safe: a message that was not returned is returned by the next call.
    pub async fn next(&mut self) -> Option<Result<Delivery, Error>> {
        std::future::poll_fn(|cx| self.poll_handed_over(cx)).await
    }

    /// The same for a worker, whose handler has a span of its own.
    pub(crate) async fn take_next(&mut self) -> Option<Result<Delivery, Error>> {
        std::future::poll_fn(|cx| self.poll_delivery(cx)).await
    }

    /// Takes no more messages, and waits until those that you did not get are back in the queue and all settlements on their way are
    /// answered. Deliveries in your hands stay leased until you settle them, or close the client.
    ///
    /// Not cancel safe: dropped early, it is like dropping the subscription.
    pub async fn close(mut self) {
        self.stop();
        let Self { origin, reader, given_back, .. } = self;
        origin.settler().flush().await;
        given_back.cancelled().await;
        // It ends with the last delivery.
        reader.detach();
    }

    /// Takes no more messages. Those that wait here go back, but for those that can't: of an at-most-once queue. It returns these.
    pub(crate) fn stop(&mut self) -> Vec<Delivery> {
        self.deliveries.close();
        let mut kept = Vec::new();
        while let Ok(item) = self.deliveries.try_recv() {
            match item {
                Item::Delivery(delivery) if delivery.receipt().is_empty() => kept.push(delivery),
                Item::Delivery(_) | Item::End(_) => {}
            }
        }
        // After they are forgotten, because the rest stays leased.
        self.closing.cancel();
        kept
    }

    /// Waits until all that was delivered is settled, and the server knows that nobody is here any more. For after `stop`.
    pub(crate) async fn over(self) {
        self.origin.settler().flush().await;
        // It ends well, or is aborted with the runtime.
        let _ = self.reader.await;
    }

    fn poll_handed_over(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Delivery, Error>>> {
        let next = self.poll_delivery(cx);
        if let Poll::Ready(Some(Ok(delivery))) = &next {
            spans::handed_over(delivery);
        }
        next
    }

    /// Only the stream tells which messages go back with one whose lease ran out. Skipping it earlier would let them overtake it.
    fn skips(&self, delivery: &Delivery) -> bool {
        let claim = delivery.claim();
        if self.gets_orders_ahead { claim.is_taken_back() } else { claim.is_over() }
    }

    fn poll_delivery(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Delivery, Error>>> {
        ready!(self.origin.settler().pauses.poll_over(cx));
        loop {
            return Poll::Ready(match ready!(self.deliveries.poll_recv(cx)) {
                None => None,
                Some(Item::End(error)) => Some(Err(error)),
                Some(Item::Delivery(delivery)) if self.skips(&delivery) => continue,
                Some(Item::Delivery(delivery)) => Some(Ok(delivery)),
            });
        }
    }
}

impl Stream for Subscription {
    type Item = Result<Delivery, Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.poll_handed_over(cx)
    }
}

impl std::fmt::Debug for Subscription {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Subscription").field("origin", &self.origin).finish_non_exhaustive()
    }
}
