//! The hand-off of deliveries from the broker task to a consumer's transport.
//!
//! Invariants:
//! - A [`DeliveryBatch`] is either sent by the consumer's task or withdrawn by the broker. An atomic
//!   [`SendState`] decides which.
//! - A batch is counted in its consumer's [`UnsentCounters`] until the transport takes the batch, or the
//!   stream skips it because it was withdrawn.
//! - Dropping a [`Subscription`] or a [`LeaseGuard`] tells the broker that the consumer is gone.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::task::{Context, Poll, ready};

use bbq_engine::AttemptEnd;
use bbq_types::{Credit, LeaseOwnerId, LeaseRef, Millis, Receipt, ReceiptFailure, StoredMessage, Timestamp};
use futures_util::Stream;
use tokio::sync::mpsc;

use super::progress::ResponseNumber;
use super::unsent::UnsentCounters;
use crate::dispatch::types::FailedReceipt;
use crate::error::BrokerError;
use crate::events::BrokerEvent;
use bbq_types::Disconnect;

/// The maximum total size of the deliveries in one response, in bytes. It is below gRPC's default receive
/// limit of 4 MiB.
pub const RESPONSE_BYTES_MAX: u64 = (4 << 20) - (64 << 10);
/// An upper bound on the bytes that an encoded delivery adds to its message.
pub const DELIVERY_OVERHEAD: u64 = 144;
/// The maximum number of deliveries in one response, which bounds the cost of withdrawing a batch.
const RESPONSE_MESSAGES_MAX: usize = 2048;

/// One delivery of a message to a consumer.
#[derive(Clone, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "they mirror the fields of the protocol's delivery")]
pub struct Delivery {
    /// Identifies this attempt. Unused if the message has no lease.
    pub receipt: Receipt,
    /// The attempt number, starting at 1. Includes only attempts that count towards `max_attempts`.
    pub attempt: u32,
    /// Whether this attempt reaches the queue's `max_attempts`.
    pub is_last_attempt: bool,
    /// See [`Queue::previous_attempt`](bbq_engine::Queue::previous_attempt).
    pub previous_attempt: Option<AttemptEnd>,
    /// When the lease ends. `None` if the broker has acked the message, as it does in an at-most-once queue for a
    /// Receive call.
    pub lease_expires_at: Option<Timestamp>,
    /// Whether the consumer may start the message only once it has acked it.
    pub ack_first: bool,
    /// Whether a [`Settlement::Start`](crate::Settlement::Start) in the place of that ack keeps the queue's order.
    pub start_first: bool,
    /// Whether the message is removed however its lease ends.
    pub is_final: bool,
    /// Whether a slightly late ack would hold up nobody.
    pub ack_may_wait: bool,
    /// The length of the lease, before `processing_timeout` is applied.
    pub lease_duration: Millis,
    pub message: StoredMessage,
}

/// The deliveries of one response.
#[derive(Debug)]
pub(crate) struct DeliveryBatch {
    deliveries: Vec<Delivery>,
    /// `None` if the messages cannot return to their queue, so that withdrawing would lose them.
    send_state: Option<Arc<SendState>>,
    permit: SendPermit,
}

/// Records whether a batch is waiting, sent or withdrawn. Shared by the broker and the consumer's task.
#[derive(Debug)]
pub(crate) struct SendState {
    state: AtomicU8,
    pub(crate) lease_refs: Vec<LeaseRef>,
}

/// The amount that one response contributes to its call's [`UnsentCounters`]. Released on drop.
#[derive(Debug)]
pub struct SendPermit {
    unsent: Arc<UnsentCounters>,
    credit: Credit,
}

const WAITING: u8 = 0;
const SENT: u8 = 1;
const WITHDRAWN: u8 = 2;

impl DeliveryBatch {
    /// The deliveries must already have been added to `unsent`; the ring does so when it assigns them.
    pub(crate) fn new(deliveries: Vec<Delivery>, unsent: Arc<UnsentCounters>) -> Self {
        let bytes = deliveries.iter().map(|delivery| u64::from(delivery.message.content.size())).sum();
        let messages = u32::try_from(deliveries.len()).unwrap_or(u32::MAX);
        let can_return = deliveries.first().is_some_and(|delivery| !delivery.is_final);
        let send_state = can_return.then(|| {
            let lease_refs = deliveries.iter().map(|delivery| LeaseRef::from(delivery.receipt)).collect();
            Arc::new(SendState { state: AtomicU8::new(WAITING), lease_refs })
        });
        Self { deliveries, send_state, permit: SendPermit { unsent, credit: Credit { messages, bytes } } }
    }

    pub(crate) fn send_state(&self) -> Option<&Arc<SendState>> {
        self.send_state.as_ref()
    }

    /// Unpacks the batch for a Receive call, which must report when it has been sent.
    pub(crate) fn into_response(self) -> (Vec<Delivery>, UnsentResponse) {
        let Self { deliveries, send_state, permit } = self;
        (deliveries, UnsentResponse { send_state, permit })
    }

    /// Marks the batch as sent and unpacks it. The deliveries are `None` if the broker withdrew it first.
    pub(crate) fn try_send(self) -> (Option<Vec<Delivery>>, SendPermit) {
        let Self { deliveries, send_state, permit } = self;
        let sent = send_state.is_none_or(|send_state| send_state.try_transition_to(SENT));
        (sent.then_some(deliveries), permit)
    }
}

/// A Receive response that the transport has not taken yet.
#[derive(Debug)]
pub(crate) struct UnsentResponse {
    send_state: Option<Arc<SendState>>,
    permit: SendPermit,
}

impl UnsentResponse {
    /// Records that the transport has taken the whole response.
    pub(crate) fn mark_sent(self) {
        if let Some(send_state) = self.send_state {
            // If the batch was withdrawn meanwhile, its receipts stay valid until the messages are leased
            // again.
            send_state.try_transition_to(SENT);
        }
    }
}

impl SendState {
    /// Withdraws the batch. Returns `false` if it was already sent or withdrawn.
    pub(crate) fn withdraw(&self) -> bool {
        self.try_transition_to(WITHDRAWN)
    }

    pub(crate) fn is_waiting(&self) -> bool {
        self.state.load(Ordering::Acquire) == WAITING
    }

    fn try_transition_to(&self, state: u8) -> bool {
        self.state.compare_exchange(WAITING, state, Ordering::AcqRel, Ordering::Acquire).is_ok()
    }
}

impl SendPermit {
    /// The permit for a response of `size` bytes that has been added to `unsent`.
    pub(crate) fn new(unsent: Arc<UnsentCounters>, size: u32) -> Self {
        Self { unsent, credit: Credit { messages: 1, bytes: size.into() } }
    }

    /// Replaces the size that was reserved by the actual one.
    #[must_use]
    pub fn resized(self, size: u32) -> Self {
        self.unsent.add(size);
        Self::new(Arc::clone(&self.unsent), size)
    }

    #[must_use]
    pub fn counters(&self) -> &Arc<UnsentCounters> {
        &self.unsent
    }

    /// Releases the permit. Returns whether the broker must be notified.
    pub(crate) fn release(mut self) -> bool {
        self.unsent.subtract_sent(std::mem::take(&mut self.credit))
    }
}

/// A permit is dropped without `release` only if the consumer is gone, so the broker is not notified.
impl Drop for SendPermit {
    fn drop(&mut self) {
        if self.credit.messages > 0 {
            let _ = self.unsent.subtract_sent(self.credit);
        }
    }
}

/// Splits deliveries into groups that each fit one response. A group has at least one delivery.
pub(crate) fn split_into_responses(mut deliveries: Vec<Delivery>) -> impl Iterator<Item = Vec<Delivery>> {
    std::iter::from_fn(move || {
        let mut bytes = 0;
        let mut fits = |delivery: &Delivery| {
            bytes += u64::from(delivery.message.content.size()) + DELIVERY_OVERHEAD;
            bytes <= RESPONSE_BYTES_MAX
        };
        let count =
            deliveries.iter().take(RESPONSE_MESSAGES_MAX).take_while(|delivery| fits(delivery)).count();
        let rest = deliveries.split_off(count.max(1).min(deliveries.len()));
        let response = std::mem::replace(&mut deliveries, rest);
        (!response.is_empty()).then_some(response)
    })
}

/// One event on a Subscribe stream.
#[derive(Clone, Debug)]
pub enum SubscriptionEvent {
    Deliveries(Vec<Delivery>),
    /// Leases that the consumer has lost, each with the reason.
    Lost(Vec<(Receipt, ReceiptFailure)>),
    /// The consumer should stop processing this message, and settle it.
    Cancelled(Receipt),
    /// The worker should give back the messages that it has not started.
    Recall,
}

/// The broker's response to a Subscribe request.
pub(crate) struct OpenedStream {
    pub(crate) receiver: mpsc::UnboundedReceiver<StreamEvent>,
    /// The receipts from the session's previous stream that could not be resumed.
    pub(crate) failures: Vec<FailedReceipt>,
    pub(crate) unsent: Arc<UnsentCounters>,
}

/// An event from the broker task for a [`Subscription`].
#[derive(Debug)]
pub(crate) enum StreamEvent {
    DeliveryBatch(DeliveryBatch, ResponseNumber),
    Recall,
    Cancelled(Receipt),
    Lost(Vec<(Receipt, ReceiptFailure)>),
    End(BrokerError),
}

/// Requeues a consumer's leased messages when dropped, unless [`keep`](Self::keep) was called. A session
/// first gets time to resume them; see `dispatch::streams`.
pub struct LeaseGuard {
    pub(crate) lease_owner: LeaseOwnerId,
    events: mpsc::UnboundedSender<BrokerEvent>,
    /// The response of a Receive call, until the transport has taken it.
    pub(crate) unsent: Option<UnsentResponse>,
    /// Whether the broker needs no further event about this consumer.
    is_done: bool,
}

impl LeaseGuard {
    pub(crate) fn new(lease_owner: LeaseOwnerId, events: mpsc::UnboundedSender<BrokerEvent>) -> Self {
        Self { lease_owner, events, unsent: None, is_done: false }
    }

    /// The counters of a Receive call whose response has not been sent.
    #[must_use]
    pub fn counters(&self) -> Option<&Arc<UnsentCounters>> {
        self.unsent.as_ref().map(|unsent| unsent.permit.counters())
    }

    /// Confirms that the consumer has the messages. Their leases now last until they are settled or time out.
    pub fn keep(mut self) {
        self.is_done = true;
        if let Some(response) = self.unsent.take() {
            response.mark_sent();
        }
    }

    fn disconnect(&mut self, disconnect: Disconnect) {
        if !std::mem::replace(&mut self.is_done, true) {
            // If the broker has stopped, the next broker to start deals with the leases.
            let _ = self.events.send(BrokerEvent::Disconnected(self.lease_owner, disconnect));
        }
    }
}

impl Drop for LeaseGuard {
    fn drop(&mut self) {
        self.disconnect(Disconnect::Closed);
    }
}

/// The receiving end of a Subscribe stream. Dropping it ends the stream with [`Disconnect::Closed`].
pub struct Subscription {
    receiver: mpsc::UnboundedReceiver<StreamEvent>,
    /// The permit of the most recently returned batch. It is released at the next poll, because the transport
    /// polls again only after it has taken that batch.
    last_permit: Option<SendPermit>,
    last_number: ResponseNumber,
    unsent: Arc<UnsentCounters>,
    guard: LeaseGuard,
}

impl Subscription {
    pub(crate) fn new(
        receiver: mpsc::UnboundedReceiver<StreamEvent>,
        unsent: Arc<UnsentCounters>,
        guard: LeaseGuard,
    ) -> Self {
        Self { receiver, last_permit: None, last_number: ResponseNumber::default(), unsent, guard }
    }

    #[must_use]
    pub fn counters(&self) -> &Arc<UnsentCounters> {
        &self.unsent
    }

    /// The number of the latest deliveries. Always 0 for a stream without heartbeats.
    #[must_use]
    pub fn last_number(&self) -> ResponseNumber {
        self.last_number
    }

    fn release(&self, permit: SendPermit) {
        if permit.release() {
            // If the broker has stopped, there is nothing left to wake.
            let _ = self.guard.events.send(BrokerEvent::Sent(self.guard.lease_owner));
        }
    }

    /// Ends the stream, and tells the broker how. Only the first call has an effect.
    pub fn disconnect(&mut self, disconnect: Disconnect) {
        self.guard.disconnect(if self.unsent.is_evicted() { Disconnect::Server } else { disconnect });
    }

    /// Polls for the next event. Each event fits into one response.
    pub fn poll_event(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<SubscriptionEvent, BrokerError>>> {
        if let Some(permit) = self.last_permit.take() {
            self.release(permit);
        }
        loop {
            let (batch, number) = match ready!(self.receiver.poll_recv(cx)) {
                None => return Poll::Ready(None),
                Some(StreamEvent::End(error)) => return Poll::Ready(Some(Err(error))),
                Some(StreamEvent::Lost(receipts)) => {
                    return Poll::Ready(Some(Ok(SubscriptionEvent::Lost(receipts))));
                }
                Some(StreamEvent::Cancelled(receipt)) => {
                    return Poll::Ready(Some(Ok(SubscriptionEvent::Cancelled(receipt))));
                }
                Some(StreamEvent::Recall) => return Poll::Ready(Some(Ok(SubscriptionEvent::Recall))),
                Some(StreamEvent::DeliveryBatch(batch, number)) => (batch, number),
            };
            let (deliveries, permit) = batch.try_send();
            match deliveries {
                Some(deliveries) => {
                    self.last_permit = Some(permit);
                    self.last_number = number;
                    return Poll::Ready(Some(Ok(SubscriptionEvent::Deliveries(deliveries))));
                }
                None => self.release(permit),
            }
        }
    }
}

/// Yields only the deliveries, one response at a time, and skips the other events.
impl Stream for Subscription {
    type Item = Result<Vec<Delivery>, BrokerError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            match ready!(self.poll_event(cx)) {
                Some(Ok(SubscriptionEvent::Deliveries(deliveries))) => {
                    return Poll::Ready(Some(Ok(deliveries)));
                }
                Some(Ok(
                    SubscriptionEvent::Lost(_) | SubscriptionEvent::Cancelled(_) | SubscriptionEvent::Recall,
                )) => {}
                Some(Err(error)) => return Poll::Ready(Some(Err(error))),
                None => return Poll::Ready(None),
            }
        }
    }
}
