//! [`Delivery`]: a received message, and the ways to settle it, that is, to ack or nack it.
//!
//! Invariant: a delivery is settled at most once, because every settling method consumes it. The `settle`
//! module batches acks and nacks, and the `leases` module extends leases.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use tokio_util::sync::CancellationToken;

use crate::leases::LeaseGuard;
use crate::proto::publish_request::Target;
use crate::settle::{AckHandle, Disposition, Settlement, Settler};
use crate::testing::Recording;
use crate::{Client, Error, Message, Nack, proto, spans};

/// A message that is leased to this consumer until it is settled (acked or nacked) or the lease expires.
///
/// A [`Subscription`](crate::Subscription) extends the lease for as long as the `Delivery` exists, unless
/// `auto_extend` is off. Dropping an unsettled delivery does not requeue it: the message is redelivered when
/// the lease expires or the subscription ends. To report a failure, [`nack`](Delivery::nack) it.
///
/// A delivery from an at-most-once queue is already settled, so acking it does nothing.
#[derive(Debug)]
pub struct Delivery {
    source: Source,
    handle: Arc<AckHandle>,
    last_attempt: bool,
    published_at: Option<SystemTime>,
    lease_expires_at: Option<SystemTime>,
    message: Message,
}

/// Where a delivery came from, and so where its settlement goes.
#[derive(Clone, Debug)]
pub(crate) enum Source {
    Server(Arc<SourceQueue>),
    Test(Recording),
}

impl Source {
    pub(crate) fn queue(&self) -> &str {
        match self {
            Self::Server(source) => &source.queue,
            Self::Test(recording) => recording.queue(),
        }
    }

    fn settle(&self, disposition: Disposition, handle: Arc<AckHandle>) -> Settlement {
        match self {
            Self::Server(source) => source.settler.settle(disposition, handle),
            Self::Test(recording) => {
                recording.record_settlement(disposition);
                Settlement::done()
            }
        }
    }

    pub(crate) fn settle_later(&self, disposition: Disposition, handle: Arc<AckHandle>) {
        match self {
            Self::Server(source) => source.settler.settle_later(disposition, handle),
            Self::Test(recording) => recording.record_settlement(disposition),
        }
    }

    async fn transact(&self, request: proto::TransactRequest) -> Result<Vec<proto::PublishResponse>, Error> {
        match self {
            Self::Server(source) => source.client.transact(request).await,
            Self::Test(recording) => {
                recording.record_transaction(request);
                Ok(Vec::new())
            }
        }
    }
}

impl From<Arc<SourceQueue>> for Source {
    fn from(source: Arc<SourceQueue>) -> Self {
        Self::Server(source)
    }
}

/// The queue that deliveries came from, with the client and the [`Settler`] that settle them.
pub(crate) struct SourceQueue {
    pub(crate) client: Client,
    pub(crate) queue: String,
    pub(crate) settler: Settler,
}

impl SourceQueue {
    pub(crate) fn new(client: Client, queue: &str) -> Self {
        let settler = client.settlers.settler_for(&client.rpc, queue);
        Self { client, queue: queue.to_owned(), settler }
    }
}

impl std::fmt::Debug for SourceQueue {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SourceQueue").field("queue", &self.queue).finish_non_exhaustive()
    }
}

impl Delivery {
    pub(crate) fn new(
        source: impl Into<Source>,
        delivery: proto::Delivery,
        lease: Option<LeaseGuard>,
    ) -> Self {
        let to_system_time = |time: prost_types::Timestamp| SystemTime::try_from(time).ok();
        let published_at = delivery.published_at.and_then(to_system_time);
        let lease_expires_at = delivery.lease_expires_at.and_then(to_system_time);
        let last_attempt = delivery.last_attempt;
        let (handle, message) = AckHandle::new(delivery, lease);
        Self { source: source.into(), handle, last_attempt, published_at, lease_expires_at, message }
    }

    /// The message as it was published.
    #[must_use]
    pub fn message(&self) -> &Message {
        &self.message
    }

    /// The message's payload.
    #[must_use]
    pub fn body(&self) -> &Bytes {
        &self.message.body
    }

    /// The message's attributes.
    #[must_use]
    pub fn attributes(&self) -> &HashMap<String, String> {
        &self.message.attributes
    }

    /// The name of the queue that the message came from.
    #[must_use]
    pub fn queue(&self) -> &str {
        self.source.queue()
    }

    /// Identifies this delivery attempt. Any client can settle the message with it. Empty in an at-most-once
    /// queue.
    #[must_use]
    pub fn receipt(&self) -> &str {
        &self.handle.receipt
    }

    /// The message's sequence number in its queue.
    #[must_use]
    pub fn sequence(&self) -> u64 {
        self.handle.sequence
    }

    /// The attempt number, starting at 1. A snooze, a shutdown and a delivery that was never started do not
    /// count, so a number can repeat.
    #[must_use]
    pub fn attempt(&self) -> u32 {
        self.handle.attempt
    }

    /// Whether this is the last attempt. If it fails, the message is dead-lettered.
    #[must_use]
    pub fn last_attempt(&self) -> bool {
        self.last_attempt
    }

    /// A token that is cancelled when work on the message should stop: the server has reported the lease as
    /// lost, no extension has succeeded for a lease's length, or the subscription has ended. A worker drops
    /// its handler's future then, so only blocking code and spawned tasks need to watch it.
    #[must_use]
    pub fn lost(&self) -> CancellationToken {
        self.handle.lost.clone()
    }

    /// When the message was published, by the server's clock.
    #[must_use]
    pub fn published_at(&self) -> Option<SystemTime> {
        self.published_at
    }

    /// The lease's deadline at the time of delivery, by the server's clock. Extensions do not update it.
    /// `None` in an at-most-once queue.
    #[must_use]
    pub fn lease_expires_at(&self) -> Option<SystemTime> {
        self.lease_expires_at
    }

    /// Acknowledges the message, which deletes it. The ack is queued for sending before this returns; await
    /// the [`Settlement`] for its result.
    pub fn ack(self) -> Settlement {
        self.settle(Disposition::Ack)
    }

    /// Like [`ack`](Self::ack), but only logs a failure.
    pub fn ack_later(self) {
        self.settle_later(Disposition::Ack);
    }

    /// Requeues the message for another attempt, after the queue's retry backoff. Await the [`Settlement`]
    /// for the result.
    pub fn nack(self) -> Settlement {
        self.settle(Disposition::Nack(Nack::new()))
    }

    /// Like [`nack`](Self::nack), with options such as a delay or dead-lettering.
    pub fn nack_with(self, options: Nack) -> Settlement {
        self.settle(Disposition::Nack(options))
    }

    /// Requeues the message after `delay`, without counting the attempt.
    pub fn snooze(self, delay: Duration) -> Settlement {
        self.nack_with(Nack::snooze(delay))
    }

    /// Like [`nack_with`](Self::nack_with), but only logs a failure.
    pub fn nack_later(self, options: Nack) {
        self.settle_later(Disposition::Nack(options));
    }

    /// Atomically acks this message and publishes another to `queue`, which must be in the same namespace.
    ///
    /// Not cancel safe: if the future is dropped, the transaction may or may not have committed.
    ///
    /// # Errors
    /// [`Error::Aborted`] if the lease was lost, and those of [`Client::publish`]. If
    /// [`Error::is_unprocessed`] is true, nothing was acked or published; otherwise the outcome is unknown.
    pub async fn ack_and_publish(self, queue: &str, message: impl Into<Message>) -> Result<(), Error> {
        self.ack_and_publish_to(Target::Queue(queue.to_owned()), "", message.into()).await.map(drop)
    }

    /// Like [`ack_and_publish`](Self::ack_and_publish), but publishes to `topic` with `routing_key`. Returns
    /// the queues that got the message, which are none if no binding matches.
    ///
    /// # Errors
    /// Those of [`Delivery::ack_and_publish`].
    pub async fn ack_and_publish_to_topic(
        self,
        topic: &str,
        routing_key: &str,
        message: impl Into<Message>,
    ) -> Result<Vec<proto::RoutedMessage>, Error> {
        self.ack_and_publish_to(Target::Topic(topic.to_owned()), routing_key, message.into()).await
    }

    async fn ack_and_publish_to(
        self,
        target: Target,
        routing_key: &str,
        message: Message,
    ) -> Result<Vec<proto::RoutedMessage>, Error> {
        let ack =
            proto::AckRequest { queue: self.queue().to_owned(), receipts: vec![self.handle.receipt.clone()] };
        let (Target::Queue(destination) | Target::Topic(destination)) = &target;
        let mut messages = vec![proto::Message::from(message)];
        let send_span = spans::start_send(destination, &mut messages, false);
        let publish = proto::PublishRequest {
            target: Some(target),
            routing_key: routing_key.to_owned(),
            messages,
            ..Default::default()
        };
        // A message from an at-most-once queue has no receipt to ack.
        let acks = if self.handle.receipt.is_empty() { Vec::new() } else { vec![ack] };
        let ack_span =
            (!acks.is_empty()).then(|| spans::start_settle("ack", self.queue(), &self.handle.trace));
        let request = proto::TransactRequest { acks, publishes: vec![publish], ..Default::default() };
        self.handle.start_settling();
        let result = send_span.instrument(self.source.transact(request)).await;
        send_span.end(&result);
        if let Some(ack_span) = ack_span {
            ack_span.end(&result);
        }
        let results = result?.into_iter().flat_map(|response| response.results);
        self.handle.mark_settled();
        self.handle.release();
        Ok(results.flat_map(|result| result.routed).collect())
    }

    /// Sets the lease's deadline to `lease` (1 s to 12 h) from now.
    ///
    /// Cancel safe and safe to repeat.
    ///
    /// # Errors
    /// [`Error::Receipt`] if the lease is no longer held, and those of any call.
    pub async fn extend(&self, lease: Duration) -> Result<(), Error> {
        let Source::Server(source) = &self.source else { return Ok(()) };
        if self.handle.receipt.is_empty() {
            return Ok(());
        }
        let receipt = [&self.handle.receipt];
        let failed = source.client.extend(&source.queue, &receipt, Some(lease)).await?;
        let Some(failed) = failed.into_iter().next() else { return Ok(()) };
        self.handle.lost.cancel();
        Err(Error::Receipt { receipt: failed.receipt, reason: failed.reason })
    }

    /// Consumes the delivery and returns its message. Like dropping the delivery, this does not settle it.
    #[must_use]
    pub fn into_message(self) -> Message {
        self.message
    }

    pub(crate) fn handle(&self) -> &Arc<AckHandle> {
        &self.handle
    }

    pub(crate) fn source(&self) -> &Source {
        &self.source
    }

    fn settle(self, disposition: Disposition) -> Settlement {
        self.handle.mark_settled();
        self.source.settle(disposition, self.handle)
    }

    fn settle_later(self, disposition: Disposition) {
        self.handle.mark_settled();
        self.source.settle_later(disposition, self.handle);
    }
}
