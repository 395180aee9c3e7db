//! A parcel: deliveries on their way to a consumer, as many as fit into one answer.
//!
//! Either the consumer's side sends it or the broker withdraws it, never both, and both know which. It counts as unsent until the
//! transport has taken it or the stream has skipped it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use bbq_types::{Credit, LeaseRef, Receipt, StoredMessage, Timestamp};

use crate::leader::dispatch::Unsent;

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
pub(crate) struct Parcel {
    deliveries: Vec<Delivery>,
    /// None if the messages were gone when they were handed out: then nobody withdraws them.
    fate: Option<Arc<Fate>>,
    load: Load,
}

/// Whether a parcel was sent, and what it holds.
#[derive(Debug)]
pub(crate) struct Fate {
    state: AtomicU8,
    pub(crate) lease_refs: Vec<LeaseRef>,
}

/// The share of a parcel in what is unsent, until it is dropped.
#[derive(Debug)]
pub(crate) struct Load {
    unsent: Arc<Unsent>,
    credit: Credit,
}

const WAITING: u8 = 0;
const SENT: u8 = 1;
const WITHDRAWN: u8 = 2;

impl Parcel {
    /// Packs deliveries that were counted as unsent when they were dealt.
    pub(crate) fn new(deliveries: Vec<Delivery>, unsent: Arc<Unsent>) -> Self {
        let bytes = deliveries.iter().map(|delivery| u64::from(delivery.message.content.size())).sum();
        let messages = u32::try_from(deliveries.len()).unwrap_or(u32::MAX);
        let leased = deliveries.first().is_some_and(|delivery| delivery.lease_expires_at.is_some());
        let fate = leased.then(|| {
            let lease_refs = deliveries.iter().map(|delivery| LeaseRef::from(delivery.receipt)).collect();
            Arc::new(Fate { state: AtomicU8::new(WAITING), lease_refs })
        });
        Self { deliveries, fate, load: Load { unsent, credit: Credit { messages, bytes } } }
    }

    pub(crate) fn fate(&self) -> Option<&Arc<Fate>> {
        self.fate.as_ref()
    }

    /// The deliveries, and what is to be told once they are sent.
    pub(crate) fn answer(self) -> (Vec<Delivery>, UnsentAnswer) {
        let Self { deliveries, fate, load } = self;
        (deliveries, UnsentAnswer { fate, _load: load })
    }

    /// The deliveries, to be sent now, unless the broker has withdrawn them.
    pub(crate) fn open(self) -> (Option<Vec<Delivery>>, Load) {
        let Self { deliveries, fate, load } = self;
        let sent = fate.is_none_or(|fate| fate.becomes(SENT));
        (sent.then_some(deliveries), load)
    }
}

/// An answer to a Receive call that is not yet with the transport.
#[derive(Debug)]
pub(crate) struct UnsentAnswer {
    fate: Option<Arc<Fate>>,
    _load: Load,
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

impl Fate {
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

impl Load {
    /// The transport has taken it, or it was skipped. Whether the broker waits for that.
    pub(crate) fn ends(mut self) -> bool {
        self.unsent.sent(std::mem::take(&mut self.credit))
    }
}

/// Its stream is gone, so nobody waits for it.
impl Drop for Load {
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
