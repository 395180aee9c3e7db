//! The hand-off of deliveries from the broker task to a consumer's transport.
//!
//! Invariants:
//! - A [`DeliveryBatch`] is either sent by the consumer's task or withdrawn by the broker. An atomic
//!   [`SendState`] decides which.
//! - A batch is counted in its consumer's [`UnsentCounters`] until the transport takes the batch, or the
//!   stream skips it because it was withdrawn.
//! - Dropping a [`Subscription`] or a [`LeaseGuard`] tells the broker that the consumer is gone.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};

use bbq_types::{
    Credit, Duration, LeaseOwnerId, LeaseRef, Receipt, ReceiptFailure, StoredMessage, Timestamp,
    remaining_share,
};
use futures_util::Stream;
use tokio::sync::mpsc;

use crate::broker::error::BrokerError;
use crate::broker::events::BrokerEvent;
use crate::broker::types::{Disconnect, FailedReceipt};
use crate::limits::CallerName;

/// The maximum total size of the deliveries in one response, in bytes. It is below gRPC's default receive
/// limit of 4 MiB.
pub const RESPONSE_BYTES_MAX: u64 = (4 << 20) - (64 << 10);
/// An upper bound on the bytes that an encoded delivery adds to its message.
pub const DELIVERY_OVERHEAD: u64 = 144;
/// The maximum number of deliveries in one response, which bounds the cost of withdrawing a batch.
const RESPONSE_MESSAGES_MAX: usize = 2048;

/// One delivery of a message to a consumer.
#[derive(Clone, Debug)]
pub struct Delivery {
    /// Identifies this attempt. Unused in an at-most-once queue, where delivery removes the message.
    pub receipt: Receipt,
    /// The attempt number, starting at 1. Includes only attempts that count towards `max_attempts`.
    pub attempt: u32,
    /// Whether this attempt reaches the queue's `max_attempts`.
    pub is_last_attempt: bool,
    /// When the lease ends; `None` in an at-most-once queue.
    pub lease_expires_at: Option<Timestamp>,
    /// The length of the lease, before `processing_timeout` is applied.
    pub lease_duration: Duration,
    pub message: StoredMessage,
}

/// The deliveries of one response.
#[derive(Debug)]
pub(crate) struct DeliveryBatch {
    deliveries: Vec<Delivery>,
    /// `None` if there are no leases, and hence nothing to withdraw.
    send_state: Option<Arc<SendState>>,
    permit: SendPermit,
}

/// Records whether a batch is waiting, sent or withdrawn. Shared by the broker and the consumer's task.
#[derive(Debug)]
pub(crate) struct SendState {
    state: AtomicU8,
    pub(crate) lease_refs: Vec<LeaseRef>,
}

/// The amount that one batch contributes to its consumer's [`UnsentCounters`]. Released on drop.
#[derive(Debug)]
pub(crate) struct SendPermit {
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
        let has_leases = deliveries.first().is_some_and(|delivery| delivery.lease_expires_at.is_some());
        let send_state = has_leases.then(|| {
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
        (deliveries, UnsentResponse { send_state, _permit: permit })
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
    _permit: SendPermit,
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
}

/// The broker's response to a Subscribe request.
pub(crate) struct OpenedStream {
    pub(crate) receiver: mpsc::UnboundedReceiver<StreamEvent>,
    /// The receipts from the session's previous stream that could not be resumed.
    pub(crate) failures: Vec<FailedReceipt>,
}

/// An event from the broker task for a [`Subscription`].
#[derive(Debug)]
pub(crate) enum StreamEvent {
    DeliveryBatch(DeliveryBatch),
    Lost(Vec<(Receipt, ReceiptFailure)>),
    End(BrokerError),
}

/// Requeues a consumer's leased messages when dropped, unless [`keep`](Self::keep) was called.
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

    /// Confirms that the consumer has the messages. Their leases now last until they are settled or time out.
    pub fn keep(mut self) {
        self.is_done = true;
        self.unsent.take().into_iter().for_each(UnsentResponse::mark_sent);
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
    guard: LeaseGuard,
}

impl Subscription {
    pub(crate) fn new(receiver: mpsc::UnboundedReceiver<StreamEvent>, guard: LeaseGuard) -> Self {
        Self { receiver, last_permit: None, guard }
    }

    fn release(&self, permit: SendPermit) {
        if permit.release() {
            // If the broker has stopped, there is nothing left to wake.
            let _ = self.guard.events.send(BrokerEvent::Sent(self.guard.lease_owner));
        }
    }

    /// Ends the stream, and tells the broker how. Only the first call has an effect.
    pub fn disconnect(&mut self, disconnect: Disconnect) {
        self.guard.disconnect(disconnect);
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
            let batch = match ready!(self.receiver.poll_recv(cx)) {
                None => return Poll::Ready(None),
                Some(StreamEvent::End(error)) => return Poll::Ready(Some(Err(error))),
                Some(StreamEvent::Lost(receipts)) => {
                    return Poll::Ready(Some(Ok(SubscriptionEvent::Lost(receipts))));
                }
                Some(StreamEvent::DeliveryBatch(batch)) => batch,
            };
            let (deliveries, permit) = batch.try_send();
            match deliveries {
                Some(deliveries) => {
                    self.last_permit = Some(permit);
                    return Poll::Ready(Some(Ok(SubscriptionEvent::Deliveries(deliveries))));
                }
                None => self.release(permit),
            }
        }
    }
}

/// Yields only the deliveries, one response at a time, and skips notifications of lost leases.
impl Stream for Subscription {
    type Item = Result<Vec<Delivery>, BrokerError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            match ready!(self.poll_event(cx)) {
                Some(Ok(SubscriptionEvent::Deliveries(deliveries))) => {
                    return Poll::Ready(Some(Ok(deliveries)));
                }
                Some(Ok(SubscriptionEvent::Lost(_))) => {}
                Some(Err(error)) => return Poll::Ready(Some(Err(error))),
                None => return Poll::Ready(None),
            }
        }
    }
}

/// Counts the deliveries assigned to a consumer that its transport has not taken yet.
///
/// The broker increments the counters and the consumer's task decrements them, so in the common case the two
/// exchange no messages.
#[derive(Debug, Default)]
pub struct UnsentCounters {
    messages: AtomicU64,
    bytes: AtomicU64,
    /// Set when the broker has hit a limit and wants an event once the counters drop.
    wants_event: AtomicBool,
    caller_share: Arc<CallerUnsent>,
}

/// The unsent bytes of all consumers of one caller, limited to a fair share of `broker.unsent_bytes_max`.
#[derive(Debug)]
pub struct CallerUnsent {
    bytes: AtomicU64,
    total_bytes: Arc<AtomicU64>,
    limit: u64,
}

/// The default has no limit, and shares its total with no other caller.
impl Default for CallerUnsent {
    fn default() -> Self {
        Self::new(Arc::default(), u64::MAX)
    }
}

impl CallerUnsent {
    /// `total_bytes` counts the unsent bytes of all callers, and `limit` bounds that total.
    #[must_use]
    pub fn new(total_bytes: Arc<AtomicU64>, limit: u64) -> Self {
        Self { bytes: AtomicU64::new(0), total_bytes, limit }
    }

    fn has_capacity(&self, size: u32) -> bool {
        u64::from(size) <= remaining_share(self.limit, self.total_bytes.load(SeqCst), self.bytes.load(SeqCst))
    }
}

impl UnsentCounters {
    #[must_use]
    pub fn new(caller_share: Arc<CallerUnsent>) -> Self {
        Self { caller_share, ..Self::default() }
    }

    /// Whether another message of `size` bytes fits. If it does not, the next call to `subtract_sent` returns
    /// `true`, so that the broker is notified.
    pub(crate) fn fits(&self, limit: Credit, size: u32) -> bool {
        if self.has_capacity(limit, size) {
            return true;
        }
        self.wants_event.store(true, SeqCst);
        // Check again: the consumer may have called `subtract_sent` before it could see the flag.
        self.has_capacity(limit, size)
    }

    /// Whether a message of `size` bytes fits in `limit` and in the caller's share. The first message always
    /// fits. A consumer that is refused a message therefore has unsent deliveries, and sending those wakes
    /// the broker. It never has to wait for other consumers to make progress.
    fn has_capacity(&self, limit: Credit, size: u32) -> bool {
        let messages = self.messages.load(SeqCst);
        messages == 0
            || messages < u64::from(limit.messages)
                && self.bytes.load(SeqCst).saturating_add(u64::from(size)) <= limit.bytes
                && self.caller_share.has_capacity(size)
    }

    pub(crate) fn add(&self, size: u32) {
        for bytes in [&self.bytes, &self.caller_share.bytes, &*self.caller_share.total_bytes] {
            bytes.fetch_add(u64::from(size), SeqCst);
        }
        self.messages.fetch_add(1, SeqCst);
    }

    /// Subtracts deliveries that were sent or skipped. Returns whether the broker must be notified.
    #[must_use]
    pub fn subtract_sent(&self, credit: Credit) -> bool {
        for bytes in [&self.bytes, &self.caller_share.bytes, &*self.caller_share.total_bytes] {
            bytes.fetch_sub(credit.bytes, SeqCst);
        }
        self.messages.fetch_sub(u64::from(credit.messages), SeqCst);
        self.wants_event.load(SeqCst) && self.wants_event.swap(false, SeqCst)
    }
}

/// The minimum number of entries at which `UnsentShares` sweeps out inactive callers.
const CALLERS_SWEEP_MIN: usize = 64;

/// Creates the [`UnsentCounters`] of consumers, grouped by caller.
#[derive(Debug)]
pub(crate) struct UnsentShares {
    limit: u64,
    total_bytes: Arc<AtomicU64>,
    /// Callers with consumers. Entries of inactive callers are removed lazily.
    callers: HashMap<CallerName, Weak<CallerUnsent>>,
    /// The length of `callers` at which inactive callers are swept out.
    sweep_at: usize,
}

impl UnsentShares {
    /// `limit` is the maximum number of unsent bytes of all callers together.
    pub(crate) fn new(limit: u64) -> Self {
        Self { limit, total_bytes: Arc::default(), callers: HashMap::new(), sweep_at: CALLERS_SWEEP_MIN }
    }

    /// Creates the counters for a new consumer of `caller`.
    pub(crate) fn new_counters(&mut self, caller: &CallerName) -> Arc<UnsentCounters> {
        let existing = self.callers.get(caller).and_then(Weak::upgrade);
        let caller_share = existing.unwrap_or_else(|| {
            if self.callers.len() >= self.sweep_at {
                self.callers.retain(|_, caller_share| caller_share.strong_count() > 0);
                self.sweep_at = CALLERS_SWEEP_MIN.max(2 * self.callers.len());
            }
            let caller_share = Arc::new(CallerUnsent::new(Arc::clone(&self.total_bytes), self.limit));
            self.callers.insert(Arc::clone(caller), Arc::downgrade(&caller_share));
            caller_share
        });
        Arc::new(UnsentCounters::new(caller_share))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CREDIT: Credit = Credit { messages: 100, bytes: 1000 };

    #[test]
    fn a_caller_gets_its_fair_share_and_every_consumer_at_least_one_message() {
        let total_bytes = Arc::new(AtomicU64::new(0));
        let caller_share = || Arc::new(CallerUnsent::new(Arc::clone(&total_bytes), 100));
        let (greedy, other) = (caller_share(), caller_share());
        let greedy_consumers = [(); 2].map(|()| UnsentCounters::new(Arc::clone(&greedy)));
        let fill = |unsent: &UnsentCounters| {
            std::iter::repeat_with(|| unsent.fits(CREDIT, 10))
                .take_while(|&fits| fits)
                .map(|_| unsent.add(10))
                .count()
        };
        assert_eq!([fill(&greedy_consumers[0]), fill(&greedy_consumers[1])], [5, 1]);
        let other = UnsentCounters::new(other);
        assert_eq!(fill(&other), 2, "half of what is left");
        assert!(
            greedy_consumers[0].subtract_sent(Credit { messages: 5, bytes: 50 }),
            "the broker must be notified"
        );
        assert!(fill(&greedy_consumers[0]) > 0);
    }

    #[test]
    fn inactive_callers_are_swept_out() {
        let mut shares = UnsentShares::new(1);
        let _active_consumer = shares.new_counters(&"stays".into());
        for name in 0..10_000 {
            drop(shares.new_counters(&name.to_string().into()));
        }
        assert!(shares.callers.len() <= CALLERS_SWEEP_MIN && shares.callers.contains_key("stays"));
    }
}
