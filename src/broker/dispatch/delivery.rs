//! A parcel: deliveries on their way to a consumer, as many as fit into one answer.
//!
//! Either the consumer's side sends it or the broker withdraws it, never both, and both know which. It counts as unsent until the
//! transport has taken it or the stream has skipped it.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};

use bbq_types::{
    Credit, LeaseOwnerId, LeaseRef, Receipt, ReceiptFailure, StoredMessage, Timestamp, remaining_share,
};
use futures_util::Stream;
use tokio::sync::mpsc;

use crate::broker::error::BrokerError;
use crate::broker::events::BrokerEvent;
use crate::broker::types::FailedReceipt;
use crate::limits::CallerName;

/// An answer takes no more deliveries beyond this size, so that it stays below the 4 MiB of stock clients.
pub const ANSWER_BYTES: u64 = (4 << 20) - (64 << 10);
/// The most bytes that an encoded delivery adds to its message.
pub const DELIVERY_OVERHEAD: u64 = 128;
/// An answer takes no more deliveries than this, so that withdrawing one takes the broker no time that others notice.
const ANSWER_MESSAGES: usize = 2048;

/// A message on its way to a consumer.
#[derive(Clone, Debug)]
pub struct Delivery {
    /// Names this attempt; none if the message is gone with its delivery.
    pub receipt: Receipt,
    /// The number of this attempt, among those that count towards `max_attempts`.
    pub attempt: u32,
    /// Whether the queue allows no further one.
    pub is_last_attempt: bool,
    /// When the lease ends; none in an at-most-once queue.
    pub lease_expires_at: Option<Timestamp>,
    pub message: StoredMessage,
}

/// Deliveries on their way to a consumer.
#[derive(Debug)]
pub(crate) struct DeliveryBatch {
    deliveries: Vec<Delivery>,
    /// None if the messages were gone when they were handed out: then nobody withdraws them.
    fate: Option<Arc<SendState>>,
    load: SendPermit,
}

/// Whether a parcel was sent, and what it holds.
#[derive(Debug)]
pub(crate) struct SendState {
    state: AtomicU8,
    pub(crate) lease_refs: Vec<LeaseRef>,
}

/// The share of a parcel in what is unsent, until it is dropped.
#[derive(Debug)]
pub(crate) struct SendPermit {
    unsent: Arc<Unsent>,
    credit: Credit,
}

const WAITING: u8 = 0;
const SENT: u8 = 1;
const WITHDRAWN: u8 = 2;

impl DeliveryBatch {
    /// Packs deliveries that were counted as unsent when they were dealt.
    pub(crate) fn new(deliveries: Vec<Delivery>, unsent: Arc<Unsent>) -> Self {
        let bytes = deliveries.iter().map(|delivery| u64::from(delivery.message.content.size())).sum();
        let messages = u32::try_from(deliveries.len()).unwrap_or(u32::MAX);
        let leased = deliveries.first().is_some_and(|delivery| delivery.lease_expires_at.is_some());
        let fate = leased.then(|| {
            let lease_refs = deliveries.iter().map(|delivery| LeaseRef::from(delivery.receipt)).collect();
            Arc::new(SendState { state: AtomicU8::new(WAITING), lease_refs })
        });
        Self { deliveries, fate, load: SendPermit { unsent, credit: Credit { messages, bytes } } }
    }

    pub(crate) fn fate(&self) -> Option<&Arc<SendState>> {
        self.fate.as_ref()
    }

    /// The deliveries, and what is to be told once they are sent.
    pub(crate) fn answer(self) -> (Vec<Delivery>, UnsentAnswer) {
        let Self { deliveries, fate, load } = self;
        (deliveries, UnsentAnswer { fate, _load: load })
    }

    /// The deliveries, to be sent now, unless the broker has withdrawn them.
    pub(crate) fn open(self) -> (Option<Vec<Delivery>>, SendPermit) {
        let Self { deliveries, fate, load } = self;
        let sent = fate.is_none_or(|fate| fate.becomes(SENT));
        (sent.then_some(deliveries), load)
    }
}

/// An answer to a Receive call that is not yet with the transport.
#[derive(Debug)]
pub(crate) struct UnsentAnswer {
    fate: Option<Arc<SendState>>,
    _load: SendPermit,
}

impl UnsentAnswer {
    /// The transport has all of it.
    pub(crate) fn sent(self) {
        if let Some(fate) = self.fate {
            // If it was withdrawn, its receipts still count until somebody else gets the messages.
            fate.becomes(SENT);
        }
    }
}

impl SendState {
    /// Takes the parcel back, unless it was sent.
    pub(crate) fn withdraw(&self) -> bool {
        self.becomes(WITHDRAWN)
    }

    pub(crate) fn is_waiting(&self) -> bool {
        self.state.load(Ordering::Acquire) == WAITING
    }

    fn becomes(&self, state: u8) -> bool {
        self.state.compare_exchange(WAITING, state, Ordering::AcqRel, Ordering::Acquire).is_ok()
    }
}

impl SendPermit {
    /// The transport has taken it, or it was skipped. Whether the broker waits for that.
    pub(crate) fn ends(mut self) -> bool {
        self.unsent.sent(std::mem::take(&mut self.credit))
    }
}

/// Its stream is gone, so nobody waits for it.
impl Drop for SendPermit {
    fn drop(&mut self) {
        if self.credit.messages > 0 {
            let _ = self.unsent.sent(self.credit);
        }
    }
}

/// Cuts deliveries into those of one answer each.
pub(crate) fn answers(mut deliveries: Vec<Delivery>) -> impl Iterator<Item = Vec<Delivery>> {
    std::iter::from_fn(move || {
        let mut bytes = 0;
        let mut fits = |delivery: &Delivery| {
            bytes += u64::from(delivery.message.content.size()) + DELIVERY_OVERHEAD;
            bytes <= ANSWER_BYTES
        };
        let count = deliveries.iter().take(ANSWER_MESSAGES).take_while(|delivery| fits(delivery)).count();
        let behind = deliveries.split_off(count.max(1).min(deliveries.len()));
        let answer = std::mem::replace(&mut deliveries, behind);
        (!answer.is_empty()).then_some(answer)
    })
}

/// One event on a Subscribe stream.
#[derive(Clone, Debug)]
pub enum SubscriptionEvent {
    Deliveries(Vec<Delivery>),
    /// Messages that it held, and why it does not any more.
    Lost(Vec<(Receipt, ReceiptFailure)>),
}

/// A stream that has begun.
pub(crate) struct OpenedStream {
    pub(crate) feed: mpsc::UnboundedReceiver<StreamEvent>,
    /// The receipts from an earlier stream that the consumer can't keep.
    pub(crate) refused: Vec<FailedReceipt>,
}

/// An item that the broker sends to a stream.
#[derive(Debug)]
pub(crate) enum StreamEvent {
    DeliveryBatch(DeliveryBatch),
    Lost(Vec<(Receipt, ReceiptFailure)>),
    End(BrokerError),
}

/// A consumer's messages. A drop requeues them, unless they are kept.
pub struct LeaseGuard {
    pub(crate) lease_owner: LeaseOwnerId,
    notices: mpsc::UnboundedSender<BrokerEvent>,
    /// The answer to a Receive call.
    pub(crate) leaving: Option<UnsentAnswer>,
    kept: bool,
}

impl LeaseGuard {
    pub(crate) fn new(lease_owner: LeaseOwnerId, notices: mpsc::UnboundedSender<BrokerEvent>) -> Self {
        Self { lease_owner, notices, leaving: None, kept: false }
    }

    /// The messages are with the consumer: their leases end by their deadlines alone.
    pub fn keep(mut self) {
        self.kept = true;
        self.leaving.take().into_iter().for_each(UnsentAnswer::sent);
    }
}

impl Drop for LeaseGuard {
    fn drop(&mut self) {
        if !self.kept {
            // If the broker is gone, the next start gives everything back.
            let _ = self.notices.send(BrokerEvent::Left(self.lease_owner));
        }
    }
}

/// A stream of deliveries. What it holds when it is dropped is ready again at once.
pub struct Subscription {
    feed: mpsc::UnboundedReceiver<StreamEvent>,
    /// The load that was returned last. The transport has it once the stream is polled again.
    taken: Option<SendPermit>,
    handout: LeaseGuard,
}

impl Subscription {
    pub(crate) fn new(feed: mpsc::UnboundedReceiver<StreamEvent>, handout: LeaseGuard) -> Self {
        Self { feed, taken: None, handout }
    }

    fn sent(&self, load: SendPermit) {
        if load.ends() {
            // If the broker is gone, nothing more comes.
            let _ = self.handout.notices.send(BrokerEvent::Taken(self.handout.lease_owner));
        }
    }

    /// The server ends the stream, and not its consumer: if that has a session, its messages wait for it for a while.
    pub fn end_for_now(&mut self) {
        if !std::mem::replace(&mut self.handout.kept, true) {
            // If the broker is gone, the next start waits for them.
            let _ = self.handout.notices.send(BrokerEvent::Ended(self.handout.lease_owner));
        }
    }

    /// Polls for the next event, with as much as fits into one response.
    pub fn poll_event(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<SubscriptionEvent, BrokerError>>> {
        if let Some(load) = self.taken.take() {
            self.sent(load);
        }
        loop {
            let parcel = match ready!(self.feed.poll_recv(cx)) {
                None => return Poll::Ready(None),
                Some(StreamEvent::End(why)) => return Poll::Ready(Some(Err(why))),
                Some(StreamEvent::Lost(receipts)) => {
                    return Poll::Ready(Some(Ok(SubscriptionEvent::Lost(receipts))));
                }
                Some(StreamEvent::DeliveryBatch(parcel)) => parcel,
            };
            let (deliveries, load) = parcel.open();
            match deliveries {
                Some(deliveries) => {
                    self.taken = Some(load);
                    return Poll::Ready(Some(Ok(SubscriptionEvent::Deliveries(deliveries))));
                }
                None => self.sent(load),
            }
        }
    }
}

/// The deliveries alone, those of one answer at a time.
impl Stream for Subscription {
    type Item = Result<Vec<Delivery>, BrokerError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            match ready!(self.poll_event(cx)) {
                Some(Ok(SubscriptionEvent::Deliveries(deliveries))) => {
                    return Poll::Ready(Some(Ok(deliveries)));
                }
                Some(Ok(SubscriptionEvent::Lost(_))) => {}
                Some(Err(why)) => return Poll::Ready(Some(Err(why))),
                None => return Poll::Ready(None),
            }
        }
    }
}

/// Messages and bytes that were dealt to a consumer and that its transport has not taken.
#[derive(Debug, Default)]
pub struct Unsent {
    messages: AtomicU64,
    bytes: AtomicU64,
    /// The broker wants to know when something is taken.
    awaited: AtomicBool,
    owner: Arc<UnsentOfOwner>,
}

/// Unsent bytes of all consumers of one owner.
#[derive(Debug)]
pub struct UnsentOfOwner {
    bytes: AtomicU64,
    all: Arc<AtomicU64>,
    limit: u64,
}

/// A single consumer without a limit.
impl Default for UnsentOfOwner {
    fn default() -> Self {
        Self::new(Arc::default(), u64::MAX)
    }
}

impl UnsentOfOwner {
    /// One of those that have `all` bytes together, and may have `limit`.
    #[must_use]
    pub fn new(all: Arc<AtomicU64>, limit: u64) -> Self {
        Self { bytes: AtomicU64::new(0), all, limit }
    }

    fn has_room(&self, size: u32) -> bool {
        u64::from(size) <= remaining_share(self.limit, self.all.load(SeqCst), self.bytes.load(SeqCst))
    }
}

impl Unsent {
    /// Nothing yet, of this owner.
    #[must_use]
    pub fn new(owner: Arc<UnsentOfOwner>) -> Self {
        Self { owner, ..Self::default() }
    }

    /// Whether one more message of `size` bytes may wait. If not, the next call of `sent` says that the broker waits for it.
    pub(crate) fn fits(&self, limit: Credit, size: u32) -> bool {
        if self.has_room(limit, size) {
            return true;
        }
        self.awaited.store(true, SeqCst);
        // Something may have been taken before that was seen.
        self.has_room(limit, size)
    }

    /// One message may always wait. So whoever is refused has something unsent, and goes on once that is taken, whatever others do.
    fn has_room(&self, limit: Credit, size: u32) -> bool {
        let messages = self.messages.load(SeqCst);
        messages == 0
            || messages < u64::from(limit.messages)
                && self.bytes.load(SeqCst).saturating_add(u64::from(size)) <= limit.bytes
                && self.owner.has_room(size)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.messages.load(SeqCst) == 0
    }

    pub(crate) fn add(&self, size: u32) {
        for bytes in [&self.bytes, &self.owner.bytes, &*self.owner.all] {
            bytes.fetch_add(u64::from(size), SeqCst);
        }
        self.messages.fetch_add(1, SeqCst);
    }

    /// The transport took these, or they were skipped. Whether the broker waits for that.
    #[must_use]
    pub fn sent(&self, these: Credit) -> bool {
        for bytes in [&self.bytes, &self.owner.bytes, &*self.owner.all] {
            bytes.fetch_sub(these.bytes, SeqCst);
        }
        self.messages.fetch_sub(u64::from(these.messages), SeqCst);
        self.awaited.load(SeqCst) && self.awaited.swap(false, SeqCst)
    }
}

/// Callers below which nobody looks for those that are gone.
const CALLERS_MIN: usize = 64;

/// Unsent bytes by caller.
#[derive(Debug)]
pub(crate) struct UnsentShares {
    limit: u64,
    all: Arc<AtomicU64>,
    /// Those that have consumers, and some that had.
    callers: HashMap<CallerName, Weak<UnsentOfOwner>>,
    /// As many as were there when it was last looked for those that are gone, twice.
    most: usize,
}

impl UnsentShares {
    /// All callers together may have so many bytes.
    pub(crate) fn new(limit: u64) -> Self {
        Self { limit, all: Arc::default(), callers: HashMap::new(), most: CALLERS_MIN }
    }

    /// That of a new consumer.
    pub(crate) fn join(&mut self, caller: &CallerName) -> Arc<Unsent> {
        let known = self.callers.get(caller).and_then(Weak::upgrade);
        let owner = known.unwrap_or_else(|| {
            if self.callers.len() >= self.most {
                self.callers.retain(|_, owner| owner.strong_count() > 0);
                self.most = CALLERS_MIN.max(2 * self.callers.len());
            }
            let owner = Arc::new(UnsentOfOwner::new(Arc::clone(&self.all), self.limit));
            self.callers.insert(Arc::clone(caller), Arc::downgrade(&owner));
            owner
        });
        Arc::new(Unsent::new(owner))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CREDIT: Credit = Credit { messages: 100, bytes: 1000 };

    #[test]
    fn an_owner_has_as_much_as_it_leaves_free_and_each_consumer_one_message() {
        let all = Arc::new(AtomicU64::new(0));
        let owner = || Arc::new(UnsentOfOwner::new(Arc::clone(&all), 100));
        let (greedy, other) = (owner(), owner());
        let of_greedy = [(); 2].map(|()| Unsent::new(Arc::clone(&greedy)));
        let fill = |unsent: &Unsent| {
            std::iter::repeat_with(|| unsent.fits(CREDIT, 10))
                .take_while(|&fits| fits)
                .map(|_| unsent.add(10))
                .count()
        };
        assert_eq!([fill(&of_greedy[0]), fill(&of_greedy[1])], [5, 1]);
        let other = Unsent::new(other);
        assert_eq!(fill(&other), 2, "half of what is left");
        assert!(of_greedy[0].sent(Credit { messages: 5, bytes: 50 }), "the broker waits for that");
        assert!(fill(&of_greedy[0]) > 0);
    }

    #[test]
    fn callers_that_are_gone_are_forgotten() {
        let mut shares = UnsentShares::new(1);
        let _stays = shares.join(&"stays".into());
        for name in 0..10_000 {
            drop(shares.join(&name.to_string().into()));
        }
        assert!(shares.callers.len() <= CALLERS_MIN && shares.callers.contains_key("stays"));
    }
}
