//! Deliveries: messages in this consumer's hands.
//!
//! It decides what settling or dropping one means.
//!
//! Always true: a delivery is settled at most once, because settling consumes it.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use tokio_util::sync::CancellationToken;

use crate::{
    Client, Error, Message,
    leases::{Held, Leases},
    producer::random_id,
    proto::{self, publish_request::Target},
    settle::{Settlement, Settler, Verdict},
    spans::{self, Sent},
};

/// A message, leased to this consumer until it is settled or the lease ends.
///
/// While a delivery of a [`Subscription`](crate::Subscription) is alive its lease is extended, unless that was switched
/// off. Dropping one unsettled gives nothing back: its lease is no longer extended, and the message comes back when the
/// lease ends, or with the end of the subscription. To give it back at once, [`nack`](Delivery::nack) it.
///
/// A delivery of an at-most-once queue is settled already: acking it does nothing.
#[derive(Debug)]
pub struct Delivery {
    origin: Arc<Origin>,
    claim: Arc<Claim>,
    sequence: u64,
    attempt: u32,
    last_attempt: bool,
    published_at: Option<SystemTime>,
    lease_expires_at: Option<SystemTime>,
    message: Message,
}

/// The right to settle one message, until it is used.
#[derive(Debug)]
pub(crate) struct Claim {
    pub(crate) receipt: Arc<str>,
    pub(crate) sent: Sent,
    held: Option<Held>,
    settled: AtomicBool,
    /// Crashes may be using up the message's attempts.
    pub(crate) is_at_risk: bool,
    /// Cancelled when nobody should work on the message any more.
    pub(crate) lost: CancellationToken,
}

/// How to give messages back.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Nack {
    /// How long they wait before their next attempt; the queue's backoff if none.
    pub delay: Option<Duration>,
    /// Dead-letter them now instead of another attempt.
    pub dead_letter: bool,
    /// Kept with dead-lettered messages; what is beyond 1 KiB is cut off.
    pub reason: String,
    /// Nobody began to work on them: they are ready at once, and the attempt doesn't count. Not together with the others.
    pub unstarted: bool,
}

/// Where deliveries come from and go back to.
pub(crate) struct Origin {
    client: Client,
    queue: String,
    settler: Settler,
}

impl Nack {
    /// Back into the queue, with its own backoff.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Back into the queue after so long.
    #[must_use]
    pub fn after(delay: Duration) -> Self {
        Self { delay: Some(delay), ..Self::default() }
    }

    /// To the dead-letter queue, with a reason.
    #[must_use]
    pub fn dead_letter(reason: impl Into<String>) -> Self {
        Self { dead_letter: true, reason: reason.into(), ..Self::default() }
    }

    /// Back into the queue at once, as if nobody had had them.
    #[must_use]
    pub fn unstarted() -> Self {
        Self { unstarted: true, ..Self::default() }
    }
}

impl Claim {
    /// Whether the lease is lost or has run out.
    pub(crate) fn is_over(&self) -> bool {
        self.held.as_ref().is_some_and(Held::is_over)
    }

    /// Whether the stream has called the message lost.
    pub(crate) fn is_taken_back(&self) -> bool {
        self.held.as_ref().is_some_and(Held::is_taken_back)
    }

    /// Whether the application has settled the message.
    pub(crate) fn is_settled(&self) -> bool {
        self.settled.load(Ordering::Acquire)
    }

    /// The message is settled, or nobody can settle it: its lease is kept no longer.
    pub(crate) fn release(&self) {
        if let Some(held) = &self.held {
            held.release();
        }
    }
}

impl Origin {
    pub(crate) fn new(client: Client, queue: &str) -> Self {
        let settler = client.settlers.of(&client, queue);
        Self { client, queue: queue.to_owned(), settler }
    }

    pub(crate) fn settler(&self) -> &Settler {
        &self.settler
    }

    pub(crate) fn queue(&self) -> &str {
        &self.queue
    }
}

impl std::fmt::Debug for Origin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Origin").field("queue", &self.queue).finish_non_exhaustive()
    }
}

impl Delivery {
    /// A message that came just now; its lease is kept, if it has one and there is a book for it.
    pub(crate) fn new(origin: Arc<Origin>, delivery: proto::Delivery, leases: Option<&Leases>) -> Self {
        let time = |time: prost_types::Timestamp| SystemTime::try_from(time).ok();
        let receipt: Arc<str> = delivery.receipt.into();
        let held = leases.filter(|_| !receipt.is_empty()).map(|leases| {
            let remaining = delivery.lease_remaining.and_then(|left| Duration::try_from(left).ok());
            leases.hold(Arc::clone(&receipt), remaining)
        });
        let lost = held.as_ref().map_or_else(CancellationToken::new, |held| held.lost.clone());
        let message: Message = delivery.message.unwrap_or_default().into();
        let is_at_risk = delivery.attempt > 1 || delivery.last_attempt;
        let sent = Sent::new(delivery.sequence, &message.attributes);
        Self {
            origin,
            claim: Arc::new(Claim { receipt, sent, held, settled: AtomicBool::new(false), is_at_risk, lost }),
            sequence: delivery.sequence,
            attempt: delivery.attempt,
            last_attempt: delivery.last_attempt,
            published_at: delivery.published_at.and_then(time),
            lease_expires_at: delivery.lease_expires_at.and_then(time),
            message,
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

    /// The queue it came from.
    #[must_use]
    pub fn queue(&self) -> &str {
        &self.origin.queue
    }

    /// Names this attempt at this message; settles it from anywhere. Empty in an at-most-once queue.
    #[must_use]
    pub fn receipt(&self) -> &str {
        &self.claim.receipt
    }

    /// The message's number in its queue.
    #[must_use]
    pub fn sequence(&self) -> u64 {
        self.sequence
    }

    /// 1 for the first attempt. A delivery that nobody began to work on doesn't count.
    #[must_use]
    pub fn attempt(&self) -> u32 {
        self.attempt
    }

    /// Whether the queue allows no further attempt: if this one fails, the message is dead-lettered.
    #[must_use]
    pub fn last_attempt(&self) -> bool {
        self.last_attempt
    }

    /// Cancelled when the message is lost: its lease was, or its handler is cancelled. Give it to what you spawn; a handler
    /// needs none, because it is dropped.
    #[must_use]
    pub fn lost(&self) -> CancellationToken {
        self.claim.lost.clone()
    }

    /// When the message was published, by the server's clock.
    #[must_use]
    pub fn published_at(&self) -> Option<SystemTime> {
        self.published_at
    }

    /// When the lease ends unless it is extended, by the server's clock; as of the delivery. None in an at-most-once
    /// queue.
    #[must_use]
    pub fn lease_expires_at(&self) -> Option<SystemTime> {
        self.lease_expires_at
    }

    /// Settles the message for good. The ack is on its way when this returns; awaiting the settlement tells what became
    /// of it.
    pub fn ack(self) -> Settlement {
        self.settle(Verdict::Ack)
    }

    /// Settles the message for good and forgets about it. What becomes of the ack is not told; if it is lost, the
    /// message comes back.
    pub fn ack_later(self) {
        self.settle_later(Verdict::Ack);
    }

    /// Gives the message back for another attempt, after the queue's backoff.
    pub fn nack(self) -> Settlement {
        self.settle(Verdict::Nack(Nack::new()))
    }

    /// Gives the message back in a way of its own.
    pub fn nack_with(self, how: Nack) -> Settlement {
        self.settle(Verdict::Nack(how))
    }

    /// Gives the message back and forgets about it.
    pub fn nack_later(self, how: Nack) {
        self.settle_later(Verdict::Nack(how));
    }

    /// Settles the message for good and publishes another one to a queue of the same namespace: both or neither.
    ///
    /// Not cancel safe: dropped, it may or may not have happened.
    ///
    /// # Errors
    /// [`Error::Aborted`] if the lease was lost, and those of [`Client::publish`]. Nothing was settled then, unless the error leaves
    /// that open: see [`Error::is_unprocessed`].
    pub async fn ack_and_publish(self, queue: &str, message: impl Into<Message>) -> Result<(), Error> {
        self.ack_and(Target::Queue(queue.to_owned()), "", message.into()).await
    }

    /// The same to a topic.
    ///
    /// # Errors
    /// Those of [`Delivery::ack_and_publish`].
    pub async fn ack_and_publish_to_topic(
        self,
        topic: &str,
        routing_key: &str,
        message: impl Into<Message>,
    ) -> Result<(), Error> {
        self.ack_and(Target::Topic(topic.to_owned()), routing_key, message.into()).await
    }

    async fn ack_and(self, target: Target, routing_key: &str, message: Message) -> Result<(), Error> {
        let ack = proto::AckRequest {
            queue: self.origin.queue.clone(),
            receipts: vec![self.claim.receipt.to_string()],
        };
        let (Target::Queue(to) | Target::Topic(to)) = &target;
        let mut messages = vec![proto::Message::from(message)];
        let sending = spans::send(to, &mut messages, false);
        let publish = proto::PublishRequest {
            target: Some(target),
            routing_key: routing_key.to_owned(),
            messages,
            ..Default::default()
        };
        // A message of an at-most-once queue is settled already.
        let acks = if self.claim.receipt.is_empty() { Vec::new() } else { vec![ack] };
        let acking = (!acks.is_empty()).then(|| spans::settle("ack", &self.origin.queue, &self.claim.sent));
        let request = proto::TransactRequest { acks, publishes: vec![publish], transaction_id: random_id() };
        let done = sending.around(self.origin.client.transact(request)).await;
        sending.end(&done);
        if let Some(acking) = acking {
            acking.end(&done);
        }
        done?;
        self.claim.settled.store(true, Ordering::Release);
        self.claim.release();
        Ok(())
    }

    /// Moves the end of the lease to `lease` from now: 1 s to 12 h.
    ///
    /// Cancel safe and safe to repeat.
    ///
    /// # Errors
    /// [`Error::Receipt`] if the lease is not held any more, and those of any call.
    pub async fn extend(&self, lease: Duration) -> Result<(), Error> {
        if self.claim.receipt.is_empty() {
            return Ok(());
        }
        let receipt = [&self.claim.receipt];
        let failed = self.origin.client.extend(&self.origin.queue, &receipt, Some(lease)).await?;
        match failed.into_iter().next() {
            None => Ok(()),
            Some(failed) => Err(Error::Receipt { receipt: failed.receipt, why: failed.why }),
        }
    }

    /// The message alone. Like dropping the delivery, this settles nothing.
    #[must_use]
    pub fn into_message(self) -> Message {
        self.message
    }

    /// The claim can settle the message after the delivery is gone.
    pub(crate) fn claim(&self) -> &Arc<Claim> {
        &self.claim
    }

    pub(crate) fn origin(&self) -> &Arc<Origin> {
        &self.origin
    }

    fn settle(self, verdict: Verdict) -> Settlement {
        self.claim.settled.store(true, Ordering::Release);
        self.origin.settler.settle(verdict, self.claim)
    }

    fn settle_later(self, verdict: Verdict) {
        self.claim.settled.store(true, Ordering::Release);
        self.origin.settler.settle_later(verdict, self.claim);
    }
}
