//! The handle to the broker: a cheap clone for every call.
//!
//! Methods that add messages are in `publishing`. Those that manage queues and topics are in `managing`.
//!
//! Every method waits until its changes are durable. Dropping a method's future never undoes them.

mod managing;
mod publishing;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bbq_store::Backup;
use bbq_types::{LeaseOwnerId, QueueName, Receipt, ReceiptFailure, Sequence, Timestamp};
use tokio::sync::{mpsc, oneshot};

use super::clock::ClockView;
use super::queue_metrics::QueueMetrics;
use super::subscription::{Handout, Subscription};
use super::watch::Watch;
use crate::leader::calls::error::BrokerError;
use crate::leader::calls::notice::Notice;
use crate::leader::calls::obstacle::{Asked, Obstacle};
use crate::leader::calls::parcel::Delivery;
use crate::leader::calls::request::{
    Chosen, LeaseView, MessageState, MoveResult, OpenedStream, Page, Peeked, QueueView, RefusedReceipt,
    Relocation, Reply, Request, Settlement, Terms, Window,
};
use crate::leader::inbox::Entrance;
use crate::limits::CallerName;

/// The way to the broker.
#[derive(Clone)]
pub struct Handle {
    pub(super) shared: Arc<HandleState>,
    /// For whom it asks.
    caller: CallerName,
}

pub(super) struct HandleState {
    pub(super) queue_metrics: QueueMetrics,
    pub(super) watch: Watch,
    pub(super) entrance: Arc<Entrance>,
    pub(super) notices: mpsc::UnboundedSender<Notice>,
    pub(super) holders: AtomicU64,
    pub(super) stopped: Arc<OnceLock<BrokerError>>,
    pub(super) clock: ClockView,
}

/// Nothing more will be asked.
impl Drop for HandleState {
    fn drop(&mut self) {
        let _ = self.notices.send(Notice::Stop);
    }
}

impl Handle {
    pub(super) fn new(shared: HandleState) -> Self {
        Self { shared: Arc::new(shared), caller: CallerName::default() }
    }

    /// The same way, for the caller of this name. Callers take turns, and each has a share of all that is bounded.
    #[must_use]
    pub fn by(&self, caller: &str) -> Self {
        Self { shared: Arc::clone(&self.shared), caller: caller.into() }
    }

    /// The clock of the times that answers have.
    #[must_use]
    pub fn clock(&self) -> &ClockView {
        &self.shared.clock
    }

    async fn send(&self, request: Request) -> Result<(), BrokerError> {
        self.shared.entrance.ask(&self.caller, request).await.map_err(|_| self.stopped())
    }

    /// Starts a stream of deliveries. Dropping it gives back at once what it holds.
    ///
    /// # Errors
    /// If there is no such queue, or the broker has stopped.
    pub async fn subscribe(&self, queue: QueueName, terms: Terms) -> Result<Subscription, BrokerError> {
        self.resume(queue, terms).await.map(|(subscription, _)| subscription)
    }

    /// The same for a consumer that may have messages of an earlier stream; says which of `terms.receipts` it can't keep.
    pub async fn resume(
        &self,
        queue: QueueName,
        terms: Terms,
    ) -> Result<(Subscription, Vec<RefusedReceipt>), BrokerError> {
        let handout = self.handout();
        let lease_owner = handout.lease_owner;
        let OpenedStream { feed, refused } =
            self.ask(|reply| Request::Subscribe { queue, lease_owner, terms, reply }).await?;
        Ok((Subscription::new(feed, handout), refused))
    }

    /// Waits until there are messages, or `enough` is done, and takes what is there. Cancel safe: what was taken for
    /// a call that is gone goes back.
    ///
    /// # Errors
    /// If there is no such queue, or the broker has stopped.
    pub async fn receive(
        &self,
        queue: QueueName,
        terms: Terms,
        enough: impl Future<Output = ()> + Send,
    ) -> Result<(Vec<Delivery>, Handout), BrokerError> {
        let mut handout = self.handout();
        let lease_owner = handout.lease_owner;
        let (reply, mut answer) = oneshot::channel();
        self.send(Request::Receive { queue, lease_owner, terms, reply }).await?;
        let early = tokio::select! {
            biased;
            early = &mut answer => Some(early),
            () = enough => None,
        };
        let parcel = if let Some(early) = early {
            early.unwrap_or_else(|_| Err(self.stopped()))?
        } else {
            self.send(Request::LastCall(lease_owner)).await?;
            self.wait(answer).await?
        };
        let (deliveries, leaving) = parcel.answer();
        handout.leaving = Some(leaving);
        Ok((deliveries, handout))
    }

    /// Settles or extends what receipts name, and says which of them did nothing. Safe to repeat.
    ///
    /// # Errors
    /// If there is no such queue, or the broker has stopped.
    pub async fn settle(
        &self,
        queue: QueueName,
        receipts: Vec<Result<Receipt, ReceiptFailure>>,
        what: Settlement,
    ) -> Result<Vec<RefusedReceipt>, BrokerError> {
        self.ask(|reply| Request::Settle { queue, receipts, what, reply }).await
    }

    /// Moves messages of a queue that are still ready to other queues, up to the first for which there is no
    /// room, and says how many that were. Safe to repeat: what has moved is not there any more.
    ///
    /// # Errors
    /// If one of the queues is not there, or the broker has stopped.
    pub async fn relocate(
        &self,
        queue: QueueName,
        messages: Vec<Relocation>,
    ) -> Result<MoveResult, BrokerError> {
        self.ask(|reply| Request::Relocate { queue, messages, reply }).await
    }

    /// Deletes messages in any state and says how many that were. Safe to repeat.
    ///
    /// # Errors
    /// If there is no such queue, too many deleted messages wait behind others, a node is too old for it, or the broker has stopped.
    pub async fn delete_messages(
        &self,
        queue: QueueName,
        candidates: Vec<Chosen>,
    ) -> Result<u64, BrokerError> {
        self.ask(|reply| Request::DeleteMessages { queue, candidates, reply }).await
    }

    /// Makes delayed messages ready and says how many that were. Safe to repeat.
    ///
    /// # Errors
    /// If there is no such queue, a node is too old for it, or the broker has stopped.
    pub async fn bring_forward(
        &self,
        queue: QueueName,
        sequences: Vec<Sequence>,
    ) -> Result<u64, BrokerError> {
        self.ask(|reply| Request::BringForward { queue, sequences, reply }).await
    }

    /// Says what keeps a message from being delivered, or all of a queue.
    ///
    /// # Errors
    /// If there is no such queue, or the broker has stopped.
    pub async fn explain(&self, queue: QueueName, message: Option<Asked>) -> Result<Obstacle, BrokerError> {
        self.ask(|reply| Request::Explain { queue, message, reply }).await
    }

    /// Removes a queue and says how many messages went with it.
    ///
    /// # Errors
    /// If there is no such queue, or the broker has stopped.
    pub async fn delete(&self, queue: QueueName) -> Result<u64, BrokerError> {
        self.ask(|reply| Request::Delete { queue, reply }).await
    }

    /// Removes all messages that nobody holds and says how many that were.
    ///
    /// # Errors
    /// If there is no such queue, or the broker has stopped.
    pub async fn purge(&self, queue: QueueName) -> Result<u64, BrokerError> {
        self.ask(|reply| Request::Purge { queue, reply }).await
    }

    /// Shows a queue.
    ///
    /// # Errors
    /// If there is no such queue, or the broker has stopped.
    pub async fn show(&self, queue: QueueName) -> Result<QueueView, BrokerError> {
        self.ask(|reply| Request::Show { queue, reply }).await
    }

    /// Lists queues by name.
    ///
    /// # Errors
    /// If the broker has stopped.
    pub async fn list(
        &self,
        window: Window<String>,
        prefix: String,
    ) -> Result<Page<QueueView, QueueName>, BrokerError> {
        self.ask(|reply| Request::List { window, prefix, reply }).await
    }

    /// Shows messages by sequence, of one state or of all: as many as have `bytes` together, but at least one if there is
    /// one in reach. A page may be shorter than asked for, even empty, and not be the last.
    ///
    /// # Errors
    /// If there is no such queue, a message can't be read, or the broker has stopped.
    pub async fn peek(
        &self,
        queue: QueueName,
        window: Window<Sequence>,
        state: Option<MessageState>,
        bytes: usize,
    ) -> Result<Page<Peeked, Sequence>, BrokerError> {
        self.ask(|reply| Request::Peek { queue, window, state, bytes, reply }).await
    }

    /// Shows those of these messages that are there: as many as have `bytes` together, but at least one.
    ///
    /// # Errors
    /// If there is no such queue, a message can't be read, or the broker has stopped.
    pub async fn find(
        &self,
        queue: QueueName,
        sequences: Vec<Sequence>,
        bytes: usize,
    ) -> Result<Page<Peeked, Sequence>, BrokerError> {
        self.ask(|reply| Request::Find { queue, sequences, bytes, reply }).await
    }

    /// Since when the first message waits that was never delivered. A delay that is over does not count as waiting.
    ///
    /// # Errors
    /// If there is no such queue, the message can't be read, or the broker has stopped.
    pub async fn oldest(&self, queue: QueueName) -> Result<Option<Timestamp>, BrokerError> {
        let page = self.ask(|reply| Request::Oldest { queue, reply }).await?;
        Ok(page.items.first().map(|Peeked { message, .. }| {
            let due = message.content.envelope().map(|envelope| message.published_at.after(envelope.delay));
            due.filter(|due| self.clock().until(*due).0 == 0).unwrap_or(message.published_at)
        }))
    }

    /// Lists leases by sequence. A page may be shorter than asked for, even empty, and not be the last.
    ///
    /// # Errors
    /// If there is no such queue, or the broker has stopped.
    pub async fn leases(
        &self,
        queue: QueueName,
        window: Window<Sequence>,
    ) -> Result<Page<LeaseView, Sequence>, BrokerError> {
        self.ask(|reply| Request::Leases { queue, window, reply }).await
    }

    /// Watches what the queues hold and do.
    ///
    /// # Errors
    /// If the broker is draining or has stopped.
    pub async fn watch(&self) -> Result<Watch, BrokerError> {
        Ok(self.shared.watch.opened_at(self.ask(Request::Watch).await?))
    }

    /// Takes a backup of all that is there now. Dropping it lets go of what it holds on disk.
    ///
    /// # Errors
    /// If another one is under way, the state can't be copied, or the broker is draining or has stopped.
    pub async fn backup(&self) -> Result<Backup, BrokerError> {
        let begun = self.ask(Request::Backup).await?;
        begun.await.map_err(|_| self.stopped())?.map_err(|error| {
            tracing::error!(%error, "the backup could not start");
            BrokerError::Backup
        })
    }

    /// The metrics of the first queues, as of a few seconds ago.
    #[must_use]
    pub fn queue_metrics(&self) -> QueueMetrics {
        self.shared.queue_metrics.clone()
    }

    /// Ends all streams, whose messages go back, and refuses new consumers. Returns when that is durable.
    pub async fn drain(&self) {
        let (done, wait) = oneshot::channel();
        // If the broker is gone there is nothing to drain.
        if self.shared.notices.send(Notice::Drain(done)).is_ok() {
            let _ = wait.await;
        }
    }

    /// Lets the broker finish: a last checkpoint, and its task ends.
    pub fn stop(&self) {
        // If the broker is gone it has finished.
        let _ = self.shared.notices.send(Notice::Stop);
    }

    pub(super) async fn ask<T>(&self, request: impl FnOnce(Reply<T>) -> Request) -> Result<T, BrokerError> {
        let (reply, answer) = oneshot::channel();
        self.send(request(reply)).await?;
        self.wait(answer).await
    }

    pub(super) async fn wait<T>(
        &self,
        answer: oneshot::Receiver<Result<T, BrokerError>>,
    ) -> Result<T, BrokerError> {
        answer.await.unwrap_or_else(|_| Err(self.stopped()))
    }

    fn stopped(&self) -> BrokerError {
        self.shared.stopped.get().cloned().unwrap_or(BrokerError::Draining)
    }

    fn handout(&self) -> Handout {
        let lease_owner = LeaseOwnerId(self.shared.holders.fetch_add(1, Ordering::Relaxed));
        Handout::new(lease_owner, self.shared.notices.clone())
    }
}
