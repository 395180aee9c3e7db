//! [`Delivery`]: a received message, and the ways to settle it, that is, to ack or nack it.
//!
//! Invariant: a delivery is settled at most once, because every settling method consumes it.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use tokio::sync::oneshot;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::message::proto_duration;
use crate::proto::publish_request::Target;
use crate::settlement::{AckHandle, Disposition, Settled, Settlement, Signals, Source, by_receipt};
use crate::spans::MessageTrace;
use crate::{Error, FailedReceipt, Message, Nack, Published, proto};

/// The largest result that the server keeps: 16 KiB. See [`Delivery::set_result`].
pub const RESULT_BYTES_MAX: usize = 16 << 10;
/// The largest progress: 1 KiB. See [`Delivery::report_progress`].
pub const PROGRESS_BYTES_MAX: usize = 1 << 10;

/// A message that is leased to this consumer until it is settled (acked or nacked) or the lease expires.
///
/// A [`Subscription`](crate::Subscription) extends the lease for as long as the `Delivery` exists, unless
/// `auto_extend` is off. Dropping an unsettled delivery does not requeue it: the message is redelivered when
/// the lease expires or the subscription ends. To report a failure, [`nack`](Delivery::nack) it.
///
/// A delivery from an at-most-once queue is already settled, so acking it does nothing.
#[derive(Debug)]
pub struct Delivery {
    handle: Arc<AckHandle>,
    published_at: Option<SystemTime>,
    lease_expires_at: Option<SystemTime>,
    message: Message,
    /// Dropped with the delivery; see [`Delivery::dropped`].
    drop_notice: Option<oneshot::Sender<()>>,
    /// Whether the queue or the job's kind allows no further attempt.
    last_attempt: bool,
    watch: Option<Watch>,
}

/// The link between a delivery and the timer of its kind's timeout.
#[derive(Debug)]
struct Watch {
    /// Takes the place of the handle's `lost`, because a timeout stops the handler without ending the lease.
    stop: CancellationToken,
    _ended: DropGuard,
}

impl Delivery {
    pub(crate) fn new(source: Arc<dyn Source>, mut delivery: proto::Delivery, signals: Signals) -> Self {
        let to_system_time = |time: prost_types::Timestamp| SystemTime::try_from(time).ok();
        let message: Message = delivery.message.take().unwrap_or_default().into();
        let trace = MessageTrace::new(source.tracing(), delivery.sequence, &message);
        Self {
            handle: Arc::new(AckHandle::new(source, &delivery, message.kind.clone(), trace, signals)),
            published_at: delivery.published_at.and_then(to_system_time),
            lease_expires_at: delivery.lease_expires_at.and_then(to_system_time),
            message,
            drop_notice: None,
            last_attempt: delivery.last_attempt,
            watch: None,
        }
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

    /// The id that the message was published with, if any.
    #[must_use]
    pub fn id(&self) -> Option<&str> {
        Some(self.message.id.as_str()).filter(|id| !id.is_empty())
    }

    /// The kind that the message was published with; empty if none.
    #[must_use]
    pub fn kind(&self) -> &str {
        &self.message.kind
    }

    /// The name of the queue that the message came from.
    #[must_use]
    pub fn queue(&self) -> &str {
        self.handle.source.queue()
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

    /// Whether this is the last attempt that the queue or the job's [`Kind`](crate::Kind) allows. If it fails, the
    /// message is dead-lettered, unless the queue's circuit breaker repeats the attempt.
    #[must_use]
    pub fn last_attempt(&self) -> bool {
        self.last_attempt
    }

    /// Whether the message is from an at-most-once queue, so that no nack or crash brings it back.
    #[must_use]
    pub fn is_at_most_once(&self) -> bool {
        self.handle.is_at_most_once
    }

    /// A token that is cancelled when work on the message should stop: the server has reported the lease as
    /// lost, the worker's grace period is over, the worker has obeyed a cancel request, the kind's timeout has
    /// passed, or the subscription has ended. It is never cancelled only because the server is out of reach. A
    /// worker drops its handler's future then, so only blocking code and spawned tasks need to watch it.
    #[must_use]
    pub fn lost(&self) -> CancellationToken {
        self.watch.as_ref().map_or(&self.handle.lost, |watch| &watch.stop).clone()
    }

    /// A token that is cancelled when [`Client::cancel_message`](crate::Client::cancel_message) asks for the work
    /// to stop. The lease goes on for up to the server's `broker.cancel_grace_ms`, 30 s by default: an ack
    /// still counts, and any nack ends the message as cancelled.
    ///
    /// A worker then drops the handler's future and cancels [`lost`](Self::lost), so this token only tells why.
    /// With a subscription, watch it yourself. A delivery from [`Client::receive`](crate::Client::receive)
    /// learns of the request only through [`extend`](Self::extend).
    #[must_use]
    pub fn cancel_requested(&self) -> CancellationToken {
        self.handle.cancel_requested.clone().unwrap_or_default()
    }

    /// Sets the result that the message's ack will carry, for
    /// [`Client::get_message`](crate::Client::get_message). It does nothing for a message without an id, or from
    /// an at-most-once queue.
    ///
    /// A result above 16 KiB is logged and not kept. The ack still succeeds, and the outcome has
    /// `result_dropped`.
    pub fn set_result(&self, result: impl Into<Bytes>) {
        if self.id().is_none() {
            return;
        }
        let mut result = result.into();
        if result.len() > RESULT_BYTES_MAX {
            self.handle.warn(&format!(
                "the result is dropped, because it exceeds {RESULT_BYTES_MAX} bytes; store it elsewhere, and \
                 report its location"
            ));
            // The excess byte makes the server record that there was a result.
            result = Bytes::copy_from_slice(&result[..=RESULT_BYTES_MAX]);
        }
        self.handle.reported().result = result;
    }

    /// Reports how far the work is, for [`Client::get_message`](crate::Client::get_message). It never blocks,
    /// and only the latest value counts. It does nothing for a message without an id.
    ///
    /// A worker or subscription sends it within about 100 ms. A delivery from
    /// [`Client::receive`](crate::Client::receive) sends it with its next [`extend`](Self::extend).
    ///
    /// It is cut to 1 KiB, between two UTF-8 characters.
    ///
    /// # Errors
    /// It does not fail.
    pub fn report_progress(&self, progress: impl Into<Bytes>) -> Result<(), Error> {
        let mut progress: Bytes = progress.into();
        // A UTF-8 character has up to three continuation bytes.
        let starts_character = |end: &usize| progress.get(*end).is_none_or(|byte| byte & 0xc0 != 0x80);
        let end = (PROGRESS_BYTES_MAX - 2..=PROGRESS_BYTES_MAX).rfind(starts_character);
        progress.truncate(end.unwrap_or(PROGRESS_BYTES_MAX - 3));
        if self.id().is_some() {
            self.handle.reported().progress = progress.clone();
            self.handle.source.report_progress(&self.handle.receipt, progress);
        }
        Ok(())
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
        self.handle.settle(Disposition::Ack)
    }

    /// Like [`ack`](Self::ack), but only logs a failure.
    pub fn ack_later(self) {
        self.handle.settle_later(Disposition::Ack);
    }

    /// Requeues the message for another attempt, after the queue's retry backoff. Await the [`Settlement`]
    /// for the result.
    pub fn nack(self) -> Settlement {
        self.handle.settle(Disposition::Nack(Nack::new()))
    }

    /// Like [`nack`](Self::nack), with options such as a delay or dead-lettering.
    pub fn nack_with(self, options: Nack) -> Settlement {
        self.handle.settle(Disposition::Nack(options))
    }

    /// Requeues the message after `delay`, without counting the attempt.
    pub fn snooze(self, delay: Duration) -> Settlement {
        self.nack_with(Nack::snooze(delay))
    }

    /// Like [`nack_with`](Self::nack_with), but only logs a failure.
    pub fn nack_later(self, options: Nack) {
        self.handle.settle_later(Disposition::Nack(options));
    }

    /// Atomically acks this message and publishes another to `queue`, which must be in the same namespace.
    /// This message is acked even if the other is a duplicate.
    ///
    /// Not cancel safe: if the future is dropped, the transaction may or may not have committed.
    ///
    /// # Errors
    /// [`Error::Aborted`] if the lease was lost, and those of [`crate::Client::publish`]. If
    /// [`Error::is_unprocessed`] is true, nothing was acked or published; otherwise the outcome is unknown.
    pub async fn ack_and_publish(self, queue: &str, message: impl Into<Message>) -> Result<Published, Error> {
        let result = self.ack_and_publish_to(Target::Queue(queue.to_owned()), "", message.into()).await?;
        Ok(Published::of(&result))
    }

    /// Like [`ack_and_publish`](Self::ack_and_publish), but publishes to `topic` with `routing_key`. Returns
    /// the queues that got the message, which are none if the topic discards it.
    ///
    /// # Errors
    /// Those of [`Delivery::ack_and_publish`].
    pub async fn ack_and_publish_to_topic(
        self,
        topic: &str,
        routing_key: &str,
        message: impl Into<Message>,
    ) -> Result<Vec<proto::RoutedMessage>, Error> {
        Ok(self
            .ack_and_publish_to(Target::Topic(topic.to_owned()), routing_key, message.into())
            .await?
            .routed)
    }

    async fn ack_and_publish_to(
        self,
        target: Target,
        routing_key: &str,
        message: Message,
    ) -> Result<proto::PublishResult, Error> {
        let ack = proto::AckRequest {
            queue: self.queue().to_owned(),
            receipts: vec![self.handle.receipt.clone()],
            results: by_receipt(&self.handle.receipt, &self.handle.reported().result),
            any_attempt: false,
            leave: false,
        };
        let (Target::Queue(destination) | Target::Topic(destination)) = &target;
        let mut messages = vec![proto::Message::from(message)];
        let send_span = self.handle.source.tracing().start_send(destination, &mut messages, false);
        let publish = proto::PublishRequest {
            target: Some(target),
            routing_key: routing_key.to_owned(),
            messages,
            ..Default::default()
        };
        // A message from an at-most-once queue has no receipt to ack.
        let acks = if self.handle.receipt.is_empty() { Vec::new() } else { vec![ack] };
        let ack_span = (!acks.is_empty())
            .then(|| self.handle.source.tracing().start_settle("ack", self.queue(), &self.handle.trace));
        let request = proto::TransactRequest { acks, publishes: vec![publish], ..Default::default() };
        let result = send_span.instrument(self.handle.source.transact(&self.handle.receipt, request)).await;
        send_span.end(&result);
        if let Some(ack_span) = ack_span {
            ack_span.end(&result);
        }
        let mut results = result?.into_iter().flat_map(|response| response.results);
        self.handle.mark_settled(Settled::Acked);
        // A delivery of the test helpers has no server, and so no result.
        Ok(results.next().unwrap_or_default())
    }

    /// Sets the lease's deadline to `lease` (1 s to 12 h) from now.
    ///
    /// Cancel safe and safe to repeat.
    ///
    /// # Errors
    /// [`Error::Receipt`] if the lease is no longer held, and those of any call.
    pub async fn extend(&self, lease: Duration) -> Result<(), Error> {
        if self.handle.receipt.is_empty() {
            return Ok(());
        }
        let request = proto::ExtendRequest {
            queue: self.queue().to_owned(),
            receipts: vec![self.handle.receipt.clone()],
            lease_duration: Some(proto_duration(lease)),
            progress: by_receipt(&self.handle.receipt, &self.handle.reported().progress),
            start: false,
        };
        self.send_extension(request).await
    }

    /// Asks whether an ordered at-most-once message may start. If not, gives it back.
    pub(crate) async fn start(&self) -> bool {
        let request = proto::ExtendRequest {
            queue: self.queue().to_owned(),
            receipts: vec![self.handle.receipt.clone()],
            start: true,
            ..Default::default()
        };
        let Err(error) = self.send_extension(request).await else { return true };
        self.handle
            .warn(&format!("the at-most-once message is skipped, because it could not start: {error}"));
        self.handle.settle_later(Disposition::Nack(Nack::unstarted()));
        false
    }

    async fn send_extension(&self, request: proto::ExtendRequest) -> Result<(), Error> {
        let response = self.handle.source.extend(request).await?;
        if !response.cancelled.is_empty() {
            self.cancel_requested().cancel();
        }
        let Some(failed) = response.failures.into_iter().next().map(FailedReceipt::from) else {
            return Ok(());
        };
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

    pub(crate) fn mark_last_attempt(&mut self) {
        self.last_attempt = true;
    }

    /// Makes [`lost`](Self::lost) return `stop`, and drops `ended` with this delivery.
    pub(crate) fn watch(&mut self, stop: CancellationToken, ended: DropGuard) {
        self.watch = Some(Watch { stop, _ended: ended });
    }

    /// A function that rebuilds this delivery from its handle, after a handler has consumed the original.
    pub(crate) fn copier(&self) -> impl Fn(&Arc<AckHandle>) -> Self + use<> {
        let Self { published_at, lease_expires_at, last_attempt, .. } = *self;
        let message = self.message.clone();
        move |handle| Self {
            handle: Arc::clone(handle),
            published_at,
            lease_expires_at,
            message: message.clone(),
            drop_notice: None,
            last_attempt,
            watch: None,
        }
    }

    /// A future that resolves when this delivery has been dropped or consumed.
    pub(crate) fn dropped(&mut self) -> impl Future<Output = ()> + use<> {
        let (notice, dropped) = oneshot::channel();
        self.drop_notice = Some(notice);
        async { _ = dropped.await }
    }
}
