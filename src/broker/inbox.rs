//! The handle to the broker: a cheap clone for every call.
//!
//! Methods that add messages are in `publishing`. Those that manage queues and topics are in `managing`.
//!
//! Every method waits until its changes are durable. Dropping a method's future never undoes them.

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use bbq_store::{Backup, ReadError};
use bbq_types::{
    Content, FairShare, LeaseOwnerId, Published, QueueName, QueueSettings, Receipt, ReceiptFailure, Sequence,
    SmallList, Timestamp, TopicName,
};
use tokio::sync::{Notify, mpsc, oneshot};

use super::admin::explain::{Asked, Obstacle};
use super::clock::ClockView;
use super::dispatch::delivery::{Delivery, DeliveryBatch, LeaseGuard, OpenedStream, Subscription};
use super::error::BrokerError;
use super::events::BrokerEvent;
use super::stats::{QueueMetrics, Watch};
use super::types::{
    Address, Chosen, ConsumerOptions, FailedReceipt, LeaseView, MessageState, MoveResult, NamedBinding, Page,
    Part, PartResult, Patch, PeekedMessage, PublishCall, QueueView, Relocation, Reply, RunMode, Settlement,
    Submission, Target, TopicView, Window,
};
use crate::limits::{CallerName, Closed, FairSemaphore, Permit};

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
    pub(super) entrance: Arc<InboxSender>,
    pub(super) notices: mpsc::UnboundedSender<BrokerEvent>,
    pub(super) holders: AtomicU64,
    pub(super) stopped: Arc<OnceLock<BrokerError>>,
    pub(super) clock: ClockView,
}

/// Nothing more will be asked.
impl Drop for HandleState {
    fn drop(&mut self) {
        let _ = self.notices.send(BrokerEvent::Stop);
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
    pub async fn subscribe(
        &self,
        queue: QueueName,
        terms: ConsumerOptions,
    ) -> Result<Subscription, BrokerError> {
        self.resume(queue, terms).await.map(|(subscription, _)| subscription)
    }

    /// The same for a consumer that may have messages of an earlier stream; says which of `terms.receipts` it can't keep.
    pub async fn resume(
        &self,
        queue: QueueName,
        terms: ConsumerOptions,
    ) -> Result<(Subscription, Vec<FailedReceipt>), BrokerError> {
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
        terms: ConsumerOptions,
        enough: impl Future<Output = ()> + Send,
    ) -> Result<(Vec<Delivery>, LeaseGuard), BrokerError> {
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
    ) -> Result<Vec<FailedReceipt>, BrokerError> {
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
    ) -> Result<Page<PeekedMessage, Sequence>, BrokerError> {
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
    ) -> Result<Page<PeekedMessage, Sequence>, BrokerError> {
        self.ask(|reply| Request::Find { queue, sequences, bytes, reply }).await
    }

    /// Since when the first message waits that was never delivered. A delay that is over does not count as waiting.
    ///
    /// # Errors
    /// If there is no such queue, the message can't be read, or the broker has stopped.
    pub async fn oldest(&self, queue: QueueName) -> Result<Option<Timestamp>, BrokerError> {
        let page = self.ask(|reply| Request::Oldest { queue, reply }).await?;
        Ok(page.items.first().map(|PeekedMessage { message, .. }| {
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
        if self.shared.notices.send(BrokerEvent::Drain(done)).is_ok() {
            let _ = wait.await;
        }
    }

    /// Lets the broker finish: a last checkpoint, and its task ends.
    pub fn stop(&self) {
        // If the broker is gone it has finished.
        let _ = self.shared.notices.send(BrokerEvent::Stop);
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

    fn handout(&self) -> LeaseGuard {
        let lease_owner = LeaseOwnerId(self.shared.holders.fetch_add(1, Ordering::Relaxed));
        LeaseGuard::new(lease_owner, self.shared.notices.clone())
    }
}

impl Handle {
    /// Stores messages in a queue, all or none, and says how they were numbered. See [`Handle::submit`].
    ///
    /// # Errors
    /// If there is no such queue, it is full, or the broker has stopped.
    ///
    /// # Panics
    /// Never: what goes to a queue is numbered by it.
    pub async fn publish(&self, queue: QueueName, messages: Vec<Content>) -> Result<Published, BrokerError> {
        let part = Part { target: Target::Queue(queue), messages, attributes: Vec::new() };
        match self.submit(Submission { parts: [part].into(), ..Submission::default() }).await?.pop() {
            Some(PartResult::Queue(published)) => Ok(published),
            other => unreachable!("a queue numbers what it gets: {other:?}"),
        }
    }

    /// Settles and publishes, all or nothing, and returns the result of each part.
    /// A submission with an id may be repeated. It runs once, and a repeat gets the first outcome again.
    /// Cancel safe: once the broker has taken a submission, it runs in full. The caller can't tell then whether it was taken.
    ///
    /// # Errors
    /// If a receipt is stale, a queue or topic is missing or full, another submission had that id, or the broker has stopped.
    ///
    /// # Panics
    /// Never: a call has far fewer than 2^32 messages.
    pub async fn submit(&self, submission: Submission) -> Result<SmallList<PartResult>, BrokerError> {
        let Submission { id, acks, parts } = submission;
        let (mut addresses, mut messages) = (SmallList::new(), Vec::new());
        for Part { target, messages: own, attributes } in parts {
            let place = |count: usize| u32::try_from(count).expect("a call has far fewer messages");
            let (from, count) = (place(messages.len()), place(own.len()));
            addresses.push(Address { target, from, count, attributes });
            if messages.is_empty() {
                messages = own;
            } else {
                messages.extend(own);
            }
        }
        let bytes = messages.iter().map(|content: &Content| u64::from(content.size())).sum();
        let room = self.shared.entrance.room(&self.caller, bytes).await.map_err(|_| self.stopped())?;
        let (reply, answer) = oneshot::channel();
        let call = PublishCall { id, acks, addresses, messages, reply, room };
        self.shared.entrance.publish(&self.caller, call).map_err(|_| self.stopped())?;
        self.wait(answer).await
    }
}

impl Handle {
    /// Makes a queue. Safe to repeat.
    ///
    /// # Errors
    /// If there is one with other settings, or the broker has stopped.
    pub async fn create(&self, queue: QueueName, settings: QueueSettings) -> Result<QueueView, BrokerError> {
        self.try_create(queue, settings, RunMode::Real).await
    }

    /// Makes a queue, or only says what that would come to.
    ///
    /// # Errors
    /// Those of [`create`](Self::create).
    pub async fn try_create(
        &self,
        queue: QueueName,
        settings: QueueSettings,
        run: RunMode,
    ) -> Result<QueueView, BrokerError> {
        self.ask(|reply| Request::Create { queue, settings, run, reply }).await
    }

    /// Changes some settings of a queue. Safe to repeat.
    ///
    /// # Errors
    /// If there is no such queue, it can't have these settings, or the broker has stopped.
    pub async fn update(&self, queue: QueueName, patch: Patch) -> Result<QueueView, BrokerError> {
        self.try_update(queue, patch, RunMode::Real).await
    }

    /// Changes some settings of a queue, or only says what that would come to.
    ///
    /// # Errors
    /// Those of [`update`](Self::update).
    pub async fn try_update(
        &self,
        queue: QueueName,
        patch: Patch,
        run: RunMode,
    ) -> Result<QueueView, BrokerError> {
        self.ask(|reply| Request::Update { queue, patch, run, reply }).await
    }

    /// Makes a topic, or shows the one that is there. Safe to repeat.
    ///
    /// # Errors
    /// If the broker has stopped.
    pub async fn create_topic(&self, topic: TopicName) -> Result<TopicView, BrokerError> {
        self.ask(|reply| Request::Topic(TopicRequest::Create { topic, reply })).await
    }

    /// Removes a topic and its bindings.
    ///
    /// # Errors
    /// If there is no such topic, or the broker has stopped.
    pub async fn delete_topic(&self, topic: TopicName) -> Result<(), BrokerError> {
        self.ask(|reply| Request::Topic(TopicRequest::Delete { topic, reply })).await
    }

    /// Lets a queue take what a topic gets. Safe to repeat.
    ///
    /// # Errors
    /// If there is no such topic or queue, the topic has too many bindings, or the broker has stopped.
    pub async fn bind(&self, topic: TopicName, binding: NamedBinding) -> Result<(), BrokerError> {
        self.ask(|reply| Request::Topic(TopicRequest::Bind { topic, binding, reply })).await
    }

    /// Takes a binding back.
    ///
    /// # Errors
    /// If there is no such topic, queue or binding, or the broker has stopped.
    pub async fn unbind(&self, topic: TopicName, binding: NamedBinding) -> Result<(), BrokerError> {
        self.ask(|reply| Request::Topic(TopicRequest::Unbind { topic, binding, reply })).await
    }

    /// Lists topics by name.
    ///
    /// # Errors
    /// If the broker has stopped.
    pub async fn topics(&self, window: Window<String>) -> Result<Page<TopicView, TopicName>, BrokerError> {
        self.ask(|reply| Request::Topic(TopicRequest::List { window, reply })).await
    }
}

pub(crate) enum TopicRequest {
    Create { topic: TopicName, reply: Reply<TopicView> },
    Delete { topic: TopicName, reply: Reply<()> },
    Bind { topic: TopicName, binding: NamedBinding, reply: Reply<()> },
    Unbind { topic: TopicName, binding: NamedBinding, reply: Reply<()> },
    List { window: Window<String>, reply: Reply<Page<TopicView, TopicName>> },
}

pub(crate) enum Request {
    Topic(TopicRequest),
    Subscribe {
        queue: QueueName,
        lease_owner: LeaseOwnerId,
        terms: ConsumerOptions,
        reply: Reply<OpenedStream>,
    },
    Receive {
        queue: QueueName,
        lease_owner: LeaseOwnerId,
        terms: ConsumerOptions,
        reply: Reply<DeliveryBatch>,
    },
    /// A Receive call has waited long enough. Behind the call itself in the same channel.
    LastCall(LeaseOwnerId),
    Settle {
        queue: QueueName,
        receipts: Vec<Result<Receipt, ReceiptFailure>>,
        what: Settlement,
        reply: Reply<Vec<FailedReceipt>>,
    },
    Create {
        queue: QueueName,
        settings: QueueSettings,
        run: RunMode,
        reply: Reply<QueueView>,
    },
    Update {
        queue: QueueName,
        patch: Patch,
        run: RunMode,
        reply: Reply<QueueView>,
    },
    Relocate {
        queue: QueueName,
        messages: Vec<Relocation>,
        reply: Reply<MoveResult>,
    },
    Delete {
        queue: QueueName,
        reply: Reply<u64>,
    },
    DeleteMessages {
        queue: QueueName,
        candidates: Vec<Chosen>,
        reply: Reply<u64>,
    },
    BringForward {
        queue: QueueName,
        sequences: Vec<Sequence>,
        reply: Reply<u64>,
    },
    Explain {
        queue: QueueName,
        message: Option<Asked>,
        reply: Reply<Obstacle>,
    },
    Purge {
        queue: QueueName,
        reply: Reply<u64>,
    },
    Show {
        queue: QueueName,
        reply: Reply<QueueView>,
    },
    List {
        window: Window<String>,
        prefix: String,
        reply: Reply<Page<QueueView, QueueName>>,
    },
    /// The first message that was never leased.
    Oldest {
        queue: QueueName,
        reply: Reply<Page<PeekedMessage, Sequence>>,
    },
    Peek {
        queue: QueueName,
        window: Window<Sequence>,
        state: Option<MessageState>,
        bytes: usize,
        reply: Reply<Page<PeekedMessage, Sequence>>,
    },
    Find {
        queue: QueueName,
        sequences: Vec<Sequence>,
        bytes: usize,
        reply: Reply<Page<PeekedMessage, Sequence>>,
    },
    Leases {
        queue: QueueName,
        window: Window<Sequence>,
        reply: Reply<Page<LeaseView, Sequence>>,
    },
    /// Answers with the time at which the watch begins.
    Watch(Reply<Timestamp>),
    Backup(Reply<oneshot::Receiver<Result<Backup, ReadError>>>),
}

/// The callers' side of the inbox, with the room for their calls.
pub(crate) struct InboxSender {
    /// Room in bytes.
    publish_room: FairSemaphore<CallerName>,
    /// The least that a publish takes of it, so that there can't be too many small ones.
    publish_least: u64,
    /// Room in calls.
    request_room: FairSemaphore<CallerName>,
    publishes: FairQueue<PublishCall>,
    requests: FairQueue<(Permit<CallerName>, Request)>,
}

/// The broker's side of the inbox.
pub(crate) struct Inbox {
    pub(crate) entrance: Arc<InboxSender>,
    pub(crate) notices: mpsc::UnboundedReceiver<BrokerEvent>,
}

/// How often the broker lets others run before it begins an entry, as long as more comes in.
const GATHER_MAX: u32 = 4;

impl InboxSender {
    /// Room for so many calls of each kind, and so many bytes of publishes.
    pub(crate) fn new(calls: usize, bytes: u32) -> Arc<Self> {
        let calls = u64::try_from(calls).unwrap_or(u64::MAX).max(1);
        Arc::new(Self {
            publish_room: FairSemaphore::new(FairShare::new(u64::from(bytes).max(1))),
            publish_least: u64::from(bytes) / calls,
            request_room: FairSemaphore::new(FairShare::new(calls.max(1))),
            publishes: FairQueue::default(),
            requests: FairQueue::default(),
        })
    }

    /// Room for so many bytes of messages, once there is some for this caller.
    pub(crate) async fn room(&self, caller: &CallerName, bytes: u64) -> Result<Permit<CallerName>, Closed> {
        self.publish_room.acquire(caller, bytes.max(self.publish_least).max(1)).await
    }

    /// Sends what brings its room along.
    pub(crate) fn publish(&self, caller: &CallerName, call: PublishCall) -> Result<(), Closed> {
        self.publishes.send(caller, call.destination(), call)
    }

    /// Sends a request once there is room for it.
    pub(crate) async fn ask(&self, caller: &CallerName, request: Request) -> Result<(), Closed> {
        let room = self.request_room.acquire(caller, 1).await?;
        // In one line: some requests follow others.
        self.requests.send(caller, 0, (room, request))
    }

    /// The next publish of a caller that `may`.
    pub(crate) fn next_publish(
        &self,
        may: impl Fn(&CallerName) -> bool,
    ) -> Option<(CallerName, PublishCall)> {
        self.publishes.next(may)
    }

    /// The next request, and who asks.
    pub(crate) fn next_request(&self) -> Option<(CallerName, Request)> {
        self.requests.next(|_| true).map(|(caller, (_, request))| (caller, request))
    }

    /// Whether there is a request, or a publish of a caller that `may`.
    pub(crate) fn has_next(&self, may: impl Fn(&CallerName) -> bool) -> bool {
        self.requests.len() > 0 || self.publishes.has_next(may)
    }

    /// Waits until something comes, or has come since the last call. Cancel safe.
    pub(crate) async fn arrived(&self) {
        tokio::select! {
            // The same order each time, so that a simulation takes the same steps.
            biased;
            () = self.publishes.arrived() => {}
            () = self.requests.arrived() => {}
        }
    }

    fn len(&self) -> usize {
        self.publishes.len() + self.requests.len()
    }
}

impl Inbox {
    /// How many calls and notices wait.
    pub(crate) fn len(&self) -> usize {
        self.entrance.len() + self.notices.len()
    }

    /// Lets the calls that have arrived with this one reach the inbox: they were sent at the same moment, and share an fsync if
    /// they share an entry. Takes no time where nothing else can run.
    pub(crate) async fn gather(&self) {
        let mut seen = None;
        for _ in 0..GATHER_MAX {
            let waiting = self.len();
            if seen == Some(waiting) {
                break;
            }
            seen = Some(waiting);
            tokio::task::yield_now().await;
        }
    }
}

/// Callers that wait learn that the broker has ended.
impl Drop for Inbox {
    fn drop(&mut self) {
        let InboxSender { publish_room, request_room, publishes, requests, .. } = &*self.entrance;
        publish_room.close();
        request_room.close();
        publishes.close();
        requests.close();
    }
}

/// The queue.
pub(crate) struct FairQueue<T> {
    state: Mutex<FairQueueState<T>>,
    arrived: Notify,
}

struct FairQueueState<T> {
    /// The waiting items of each caller. Callers with none have no entry.
    sent: HashMap<CallerName, CallerItems<T>>,
    /// The same callers, the next first.
    turns: VecDeque<CallerName>,
    count: usize,
    closed: bool,
}

/// Where something goes, as a hash: should two be the same, they take turns as one.
pub(crate) type Destination = u64;

/// The waiting items of one caller. Never empty.
struct CallerItems<T> {
    lines: HashMap<Destination, VecDeque<T>>,
    turns: VecDeque<Destination>,
}

impl<T> CallerItems<T> {
    fn push(&mut self, to: Destination, item: T) {
        let line = self.lines.entry(to).or_default();
        if line.is_empty() {
            self.turns.push_back(to);
        }
        line.push_back(item);
    }

    fn pop(&mut self) -> Option<T> {
        let to = self.turns.pop_front()?;
        let line = self.lines.get_mut(&to)?;
        let item = line.pop_front();
        if line.is_empty() {
            self.lines.remove(&to);
        } else {
            self.turns.push_back(to);
        }
        item
    }
}

impl<T> Default for FairQueue<T> {
    fn default() -> Self {
        let state = FairQueueState { sent: HashMap::new(), turns: VecDeque::new(), count: 0, closed: false };
        Self { state: Mutex::new(state), arrived: Notify::new() }
    }
}

impl<T> FairQueue<T> {
    fn lock(&self) -> MutexGuard<'_, FairQueueState<T>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Puts something behind all that its caller has sent there.
    pub(crate) fn send(&self, caller: &CallerName, to: Destination, item: T) -> Result<(), Closed> {
        let mut state = self.lock();
        if state.closed {
            return Err(Closed);
        }
        state.count += 1;
        if let Some(sent) = state.sent.get_mut(caller) {
            sent.push(to, item);
        } else {
            let mut sent = CallerItems { lines: HashMap::new(), turns: VecDeque::new() };
            sent.push(to, item);
            state.sent.insert(Arc::clone(caller), sent);
            state.turns.push_back(Arc::clone(caller));
        }
        drop(state);
        self.arrived.notify_one();
        Ok(())
    }

    /// The next of the first caller whose turn it is and who `may`.
    pub(crate) fn next(&self, may: impl Fn(&CallerName) -> bool) -> Option<(CallerName, T)> {
        let mut state = self.lock();
        let place = state.turns.iter().position(may)?;
        let caller = state.turns.remove(place)?;
        let sent = state.sent.get_mut(&caller)?;
        let item = sent.pop()?;
        if sent.turns.is_empty() {
            state.sent.remove(&caller);
        } else {
            state.turns.push_back(Arc::clone(&caller));
        }
        state.count -= 1;
        Some((caller, item))
    }

    /// Whether `next` would find something.
    pub(crate) fn has_next(&self, may: impl Fn(&CallerName) -> bool) -> bool {
        self.lock().turns.iter().any(may)
    }

    /// How much waits.
    pub(crate) fn len(&self) -> usize {
        self.lock().count
    }

    /// Waits until something comes, or has come since the last call. Cancel safe.
    pub(crate) async fn arrived(&self) {
        self.arrived.notified().await;
    }

    /// Lets nothing more in, and drops what waits.
    pub(crate) fn close(&self) {
        let mut state = self.lock();
        let sent = std::mem::take(&mut state.sent);
        (state.closed, state.count) = (true, 0);
        state.turns.clear();
        drop(state);
        drop(sent);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn caller(name: &str) -> CallerName {
        name.into()
    }

    fn all(_: &CallerName) -> bool {
        true
    }

    #[test]
    fn callers_take_turns_and_each_keeps_its_order() {
        let queue = FairQueue::default();
        for item in 0..4 {
            queue.send(&caller("greedy"), 0, item).expect("it is open");
        }
        queue.send(&caller("honest"), 0, 10).expect("it is open");
        queue.send(&caller("honest"), 0, 11).expect("it is open");
        let order: Vec<_> = std::iter::from_fn(|| queue.next(all)).map(|(_, item)| item).collect();
        assert_eq!(order, [0, 10, 1, 11, 2, 3]);
        assert_eq!(queue.len(), 0);
    }

    #[test]
    fn destinations_of_one_caller_take_turns() {
        let queue = FairQueue::default();
        for item in 0..3 {
            queue.send(&caller("a"), 7, item).expect("it is open");
        }
        queue.send(&caller("a"), 8, 10).expect("it is open");
        queue.send(&caller("b"), 7, 20).expect("it is open");
        let order: Vec<_> = std::iter::from_fn(|| queue.next(all)).map(|(_, item)| item).collect();
        assert_eq!(order, [0, 20, 10, 1, 2]);
    }

    #[test]
    fn a_caller_that_may_not_go_holds_up_nobody() {
        let queue = FairQueue::default();
        queue.send(&caller("full"), 0, 1).expect("it is open");
        queue.send(&caller("other"), 0, 2).expect("it is open");
        let may = |name: &CallerName| &**name != "full";
        assert!(queue.has_next(may));
        assert_eq!(queue.next(may).map(|(_, item)| item), Some(2));
        assert!(!queue.has_next(may) && queue.next(may).is_none());
        assert_eq!(queue.next(all).map(|(_, item)| item), Some(1));
    }

    #[test]
    fn nothing_comes_in_once_it_is_closed() {
        let queue = FairQueue::default();
        queue.send(&caller("a"), 0, 1).expect("it is open");
        queue.close();
        assert_eq!(queue.send(&caller("a"), 0, 2), Err(Closed));
        assert_eq!((queue.next(all), queue.len()), (None, 0));
    }
}
