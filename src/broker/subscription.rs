//! The consumer's end of a stream or a Receive call. Dropping it tells the broker, which requeues at once.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bbq_types::LeaseOwnerId;
use futures_util::Stream;
use tokio::sync::mpsc;

use crate::leader::calls::error::BrokerError;
use crate::leader::calls::notice::Notice;
use crate::leader::calls::parcel::{Delivery, Load, UnsentAnswer};
use crate::leader::calls::request::{Feed, SubscriptionEvent};

/// A consumer's messages. A drop requeues them, unless they are kept.
pub struct Handout {
    pub(super) lease_owner: LeaseOwnerId,
    notices: mpsc::UnboundedSender<Notice>,
    /// The answer to a Receive call.
    pub(super) leaving: Option<UnsentAnswer>,
    kept: bool,
}

impl Handout {
    pub(super) fn new(lease_owner: LeaseOwnerId, notices: mpsc::UnboundedSender<Notice>) -> Self {
        Self { lease_owner, notices, leaving: None, kept: false }
    }

    /// The messages are with the consumer: their leases end by their deadlines alone.
    pub fn keep(mut self) {
        self.kept = true;
        self.leaving.take().into_iter().for_each(UnsentAnswer::sent);
    }
}

impl Drop for Handout {
    fn drop(&mut self) {
        if !self.kept {
            // If the broker is gone, the next start gives everything back.
            let _ = self.notices.send(Notice::Left(self.lease_owner));
        }
    }
}

/// A stream of deliveries. What it holds when it is dropped is ready again at once.
pub struct Subscription {
    feed: mpsc::UnboundedReceiver<Feed>,
    /// The load that was returned last. The transport has it once the stream is polled again.
    taken: Option<Load>,
    handout: Handout,
}

impl Subscription {
    pub(super) fn new(feed: mpsc::UnboundedReceiver<Feed>, handout: Handout) -> Self {
        Self { feed, taken: None, handout }
    }

    fn sent(&self, load: Load) {
        if load.ends() {
            // If the broker is gone, nothing more comes.
            let _ = self.handout.notices.send(Notice::Taken(self.handout.lease_owner));
        }
    }

    /// The server ends the stream, and not its consumer: if that has a session, its messages wait for it for a while.
    pub fn end_for_now(&mut self) {
        if !std::mem::replace(&mut self.handout.kept, true) {
            // If the broker is gone, the next start waits for them.
            let _ = self.handout.notices.send(Notice::Ended(self.handout.lease_owner));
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
                Some(Feed::End(why)) => return Poll::Ready(Some(Err(why))),
                Some(Feed::Lost(receipts)) => {
                    return Poll::Ready(Some(Ok(SubscriptionEvent::Lost(receipts))));
                }
                Some(Feed::Parcel(parcel)) => parcel,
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
