//! The entry point to the broker task: the [`Handle`] that callers use, and the [`Request`]s that it sends.
//!
//! Invariants:
//! - A *caller* is the name of an access token. A caller's requests are handled in order, and so are its publishes
//!   to one queue or topic. Only a call that names paged messages can be overtaken, while it waits for them.
//! - A method returns only once its changes are committed. Dropping its future never undoes them.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bbq_api::buffers::WeakReservation;
use bbq_store::LogKey;
use bbq_store::{Backup, ReadError};
use bbq_types::{
    ClusterVersion, Content, FoundIds, Group, Hold, LeaseOwnerId, PackedAttributes, ProducerRequest,
    Published, QueueId, QueueName, QueueSettings, Receipt, ReceiptFailure, RoutingKey, RowChange, RowTable,
    ScheduleName, Sequence, SmallList, Timestamp, TopicName,
};
use bytes::Bytes;
use tokio::sync::{mpsc, oneshot, watch};

use super::admin::consumers::{ConsumerPosition, ConsumerView};
use super::admin::explain::{ExplainTarget, RouteExplanation};
use super::admin::explanation::Explanation;
use super::admin::holds::{HoldChange, HoldView};
use super::admin::peek::waiting_since;
use super::batch::{Batch, prepare_response};
use super::clock::ClockView;
use super::cron::row::{CronSchedule, NamedSchedule, ScheduleSpec};
use super::dispatch::delivery::{
    Delivery, DeliveryBatch, LeaseGuard, OpenedStream, SendPermit, Subscription,
};
use super::dispatch::heartbeat::{Heartbeat, HeartbeatResult};
use super::dispatch::unsent::UnsentShares;
use super::error::BrokerError;
use super::events::BrokerEvent;
use super::inbox::SharedInbox;
use super::jobs::status::JobStatus;
use super::jobs::watchers::{Changed, WaitFor};
use super::jobs::{Cancellation, JobRef};
use super::stats::history::StatsHistory;
use super::stats::snapshots::{QueueMetrics, Watch};
use super::types::{
    AfterRefusal, Atomicity, ConsumerOptions, FailedReceipt, LeaseView, MessageMove, MessageState,
    MoveResult, NamedBinding, NewQueue, Page, PageRequest, Part, PartResult, Patch, PeekedMessage,
    Precondition, PublishCall, QueueView, Refusal, Reply, RunMode, SelectedMessage, Settlement, Submission,
    Submitted, Target, TargetRange, TopicView, UpdatedQueue, Waiting,
};
use crate::limits::{CallerName, Coalescer, FairSemaphore, Permit};

/// A handle for sending requests to the broker. Cheap to clone; the broker stops when the last one is
/// dropped.
///
/// Besides the errors that they list, all methods fail with [`BrokerError::Draining`],
/// [`BrokerError::StoppedDuringCall`], [`BrokerError::LeaderChanged`] or [`BrokerError::StoreFailed`] once the
/// broker has stopped. Those that name a queue or topic fail with [`BrokerError::NoQueue`] or
/// [`BrokerError::NoTopic`] if it does not exist.
#[derive(Clone)]
pub struct Handle {
    shared: Arc<HandleState>,
    /// The caller whose fair share the requests count towards.
    caller: CallerName,
    /// Checked with each request and publish. Almost always empty.
    preconditions: Vec<Precondition>,
    /// The memory of the call that this handle serves.
    reservation: WeakReservation,
}

/// The state that all handles to one broker share.
pub(super) struct HandleState {
    pub(super) unsent_shares: Arc<UnsentShares>,
    /// One permit per request that reads messages from disk.
    pub(super) read_permits: FairSemaphore<CallerName>,
    /// Finding the oldest message may read large bodies, so concurrent requests of a caller share the work.
    pub(super) oldest_reads: Coalescer<(CallerName, QueueName, Waiting), Option<Timestamp>>,
    pub(super) queue_metrics: QueueMetrics,
    pub(super) watch: Watch,
    pub(super) inbox: Arc<SharedInbox<Request>>,
    pub(super) events: mpsc::UnboundedSender<BrokerEvent>,
    pub(super) next_lease_owner: AtomicU64,
    /// Why the broker stopped, once it has.
    pub(super) stop_reason: Arc<OnceLock<BrokerError>>,
    pub(super) clock: ClockView,
    pub(super) tokens: watch::Receiver<RowTable>,
}

impl Drop for HandleState {
    fn drop(&mut self) {
        let _ = self.events.send(BrokerEvent::Stop);
    }
}

/// For each `Variant => fn method(arguments) -> Response;`, declares a [`Request`] variant with those
/// arguments and a `reply` channel, and a [`Handle`] method that sends it and waits for the response.
macro_rules! requests {
    ($(
        $(#[$doc:meta])*
        $variant:ident => $vis:vis fn $method:ident($($arg:ident: $ty:ty),*) -> $out:ty;
    )*) => {
        /// A call to the broker other than a publish.
        pub(crate) enum Request {
            $($variant { $($arg: $ty,)* reply: Reply<$out> },)*
            /// Sent by [`Handle::receive`], which waits for either the response or a timeout.
            Receive {
                queue: QueueName,
                lease_owner: LeaseOwnerId,
                options: ConsumerOptions,
                reply: Reply<DeliveryBatch>,
            },
            /// Completes a pending `Receive`. This is a request rather than an event, because an event could
            /// overtake that `Receive`.
            ReceiveTimeout(LeaseOwnerId),
            /// A request that is handled only if the preconditions hold.
            Conditional(Vec<Precondition>, Box<Request>),
        }

        impl Request {
            /// Responds with `error` instead of handling the request.
            pub(crate) fn reject(self, batch: &mut Batch, error: BrokerError) {
                let response = match self {
                    $(Self::$variant { reply, .. } => prepare_response(reply, Err(error)),)*
                    Self::Receive { reply, .. } => prepare_response(reply, Err(error)),
                    Self::ReceiveTimeout(_) => return,
                    Self::Conditional(_, request) => return request.reject(batch, error),
                };
                batch.send_after_commit(response);
            }
        }

        impl Handle {
            $($(#[$doc])* $vis async fn $method(&self, $($arg: $ty),*) -> Result<$out, BrokerError> {
                let (reply, response) = oneshot::channel();
                let request = Request::$variant { $($arg,)* reply };
                let _permit = if request.reads_messages() { Some(self.read_permit().await?) } else { None };
                self.send(request).await?;
                self.wait(response).await
            })*
        }
    };
}

requests! {
    /// Acks, nacks or extends leases, and returns the receipts that had no effect. Safe to retry.
    Settle => pub fn settle(
        queue: QueueName, receipts: Vec<Result<Receipt, ReceiptFailure>>, settlement: Settlement
    ) -> Vec<FailedReceipt>;
    /// Ends the deliveries to the streams that hold `receipts`. Each ends once it holds nothing. Safe to retry.
    Leave => pub fn leave(queue: QueueName, receipts: Vec<Result<Receipt, ReceiptFailure>>) -> ();
    /// Prepares a handover: no lease begins or expires from now on. Returns once all earlier deliveries are committed.
    SuspendLeases => pub fn suspend_leases() -> ();
    /// Undoes [`suspend_leases`](Self::suspend_leases) after a handover has failed.
    ResumeLeases => pub fn resume_leases() -> ();
    /// Applies a worker's heartbeat. Safe to retry.
    Heartbeat => pub fn heartbeat(queue: QueueName, heartbeat: Heartbeat) -> HeartbeatResult;

    /// Records the progress of leased messages, and returns those `receipts` whose messages are cancelled.
    Progress => pub fn report_progress(
        queue: QueueName, receipts: Vec<Result<Receipt, ReceiptFailure>>, progress: Vec<(Receipt, Bytes)>
    ) -> Vec<Receipt>;

    /// Returns the status of the newest message with an id. If it is unfinished, `wait_for` asks for a signal too.
    GetJob => pub fn job(job: JobRef, wait_for: Option<WaitFor>) -> (JobStatus, Option<Changed>);
    /// Removes the newest message with an id, and asks the consumer of a leased one to stop. Safe to retry.
    CancelJob => pub fn cancel_job(job: JobRef) -> (Cancellation, JobStatus);
    /// Lists outcomes before `page_request.from`, newest first. A page may be short without being the last.
    Outcomes => pub fn outcomes(queue: QueueName, page_request: PageRequest<LogKey>) -> Page<JobStatus, LogKey>;

    /// Creates a queue, or validates its creation. Safe to retry; fails if it exists with other settings.
    Create => pub fn try_create(queue: QueueName, new: NewQueue, mode: RunMode) -> QueueView;
    /// Creates `queue` if it is the missing default dead-letter queue of a queue that uses it. Safe to retry.
    EnsureDeadLetterQueue => pub fn ensure_dead_letter_queue(queue: QueueName) -> ();
    /// Changes a queue's settings, or validates the change. Safe to retry; fails if the result is invalid.
    Update => pub fn try_update(queue: QueueName, patch: Patch, mode: RunMode) -> UpdatedQueue;
    /// Deletes a queue and returns the number of messages that it held. Fails if another queue or a topic
    /// refers to it.
    Delete => pub fn delete(queue: QueueName) -> u64;
    /// Removes all messages that are not leased, and returns how many were removed.
    Purge => pub fn purge(queue: QueueName) -> u64;
    /// Returns a queue's settings and depth.
    Show => pub fn show(queue: QueueName) -> QueueView;
    /// Lists the queues whose names start with `prefix`, in name order.
    List => pub fn list(page_request: PageRequest<String>, prefix: String) -> Page<QueueView, QueueName>;

    /// Pauses, resumes or throttles a kind or a key, and returns its hold before and after. Safe to retry.
    UpdateHold => pub fn update_hold(queue: QueueName, group: Group, change: HoldChange) -> (Hold, HoldView);
    /// Lists the holds that are in force.
    Holds => pub fn holds(queue: QueueName) -> Vec<HoldView>;

    /// Moves messages to other queues, stopping at the first full target. Safe to retry.
    MoveMessages => pub fn move_messages(queue: QueueName, messages: Vec<MessageMove>) -> MoveResult;
    /// Deletes messages in any state, and returns how many still existed. Safe to retry; fails if the queue
    /// has too many tombstones.
    DeleteMessages => pub fn delete_messages(queue: QueueName, messages: Vec<SelectedMessage>) -> u64;
    /// Makes delayed messages ready now, and returns how many were delayed. Safe to retry.
    PromoteMessages => pub fn promote_messages(queue: QueueName, sequences: Vec<Sequence>) -> u64;

    /// Explains why a message or, given `None`, the whole queue is not being delivered.
    Explain => pub fn explain(queue: QueueName, message: Option<ExplainTarget>) -> Explanation;
    /// Explains a message that is not in its queue.
    ExplainMissing => pub fn explain_missing(queue: QueueName, sequence: Sequence) -> Explanation;
    /// Finds where a topic would route a message.
    ExplainRoute => pub fn explain_route(
        topic: TopicName, key: RoutingKey, attributes: PackedAttributes
    ) -> RouteExplanation;
    /// Lists up to `count` consumers of one queue or of all, by queue name.
    Consumers => pub fn consumers(
        queue: Option<QueueName>, after: Option<ConsumerPosition>, count: usize
    ) -> Vec<ConsumerView>;
    /// Returns the last hour of `queues`, which must be sorted, or of all queues.
    History => pub fn history(queues: Option<Vec<QueueId>>) -> StatsHistory;
    /// Like [`peek`](Self::peek), for the messages that have failed or died and are not leased.
    PeekFailed => pub fn peek_failed(
        queue: QueueName, page_request: PageRequest<Sequence>, bytes: usize
    ) -> Page<PeekedMessage, Sequence>;
    /// Lists leases in sequence order. A page may be short, or even empty, without being the last.
    Leases => pub fn leases(
        queue: QueueName, page_request: PageRequest<Sequence>
    ) -> Page<LeaseView, Sequence>;
    /// Lists messages in sequence order, optionally only those in one state. A page has at most `bytes` of
    /// content unless it is a single message. It may be short, or even empty, without being the last.
    Peek => pub fn peek(
        queue: QueueName, page_request: PageRequest<Sequence>, filter: Option<MessageState>, bytes: usize
    ) -> Page<PeekedMessage, Sequence>;
    /// Returns those of the given messages that exist. The page has at most `bytes` of content unless it is a
    /// single message.
    Find => pub fn find(
        queue: QueueName, sequences: Vec<Sequence>, bytes: usize
    ) -> Page<PeekedMessage, Sequence>;

    /// Creates a topic, or returns the existing one. Safe to retry.
    CreateTopic => pub fn create_topic(topic: TopicName) -> TopicView;
    /// Replaces the settings of a topic.
    UpdateTopic => pub fn update_topic(topic: TopicName, settings: bbq_types::TopicSettings) -> TopicView;
    /// Deletes a topic and its bindings.
    DeleteTopic => pub fn delete_topic(topic: TopicName) -> ();
    /// Binds a queue to a topic. Safe to retry; fails if the topic has too many bindings.
    Bind => pub fn bind(topic: TopicName, binding: NamedBinding) -> ();
    /// Removes a binding. Fails if the topic has no identical one.
    Unbind => pub fn unbind(topic: TopicName, binding: NamedBinding) -> ();
    /// Lists topics in name order.
    ListTopics => pub fn topics(page_request: PageRequest<String>) -> Page<TopicView, TopicName>;

    /// Creates a schedule, or changes one whose configuration is `replaces`. Fails if it has another. `author`
    /// is the caller's token ID.
    PutSchedule => pub fn put_schedule(
        name: ScheduleName, spec: ScheduleSpec, author: String, replaces: Option<ScheduleSpec>, mode: RunMode
    ) -> CronSchedule;
    /// Returns a schedule. Fails if it does not exist.
    ShowSchedule => pub fn schedule(name: ScheduleName) -> CronSchedule;
    /// Lists the schedules of one queue or of all, in name order.
    ListSchedules => pub fn schedules(
        page_request: PageRequest<String>, queue: Option<QueueName>
    ) -> Page<NamedSchedule, ScheduleName>;
    /// Returns the message that a schedule would publish now. Fails unless it publishes to `queue`.
    ScheduleMessage => pub fn schedule_message(name: ScheduleName, queue: QueueName) -> Content;
    /// Deletes a schedule. Fails unless it publishes to `queue`.
    DeleteSchedule => pub fn delete_schedule(name: ScheduleName, queue: QueueName) -> ();

    /// Fails unless the cluster version allows `feature`. The version never falls, so a success stays true.
    RequireVersion => pub fn require_version(feature: &'static str, required: ClusterVersion) -> ();
    /// Writes and deletes access tokens atomically. When it returns, [`tokens`](Self::tokens) has the change.
    ChangeTokens => pub fn change_tokens(changes: Vec<RowChange>) -> ();
    /// Like `change_tokens`, but also at the memory limit. For the admin token that an operator recovers.
    ForceTokens => pub fn force_tokens(changes: Vec<RowChange>) -> ();

    // Used by the hand-written methods below.
    Subscribe => fn open_stream(
        queue: QueueName, lease_owner: LeaseOwnerId, options: ConsumerOptions
    ) -> OpenedStream;
    Oldest => fn peek_oldest(queue: QueueName, among: Waiting) -> Page<PeekedMessage, Sequence>;
    /// Whether a publish with this key has been applied.
    IsRepeat => pub fn is_repeat(id: ProducerRequest) -> bool;
    StartWatch => fn start_watch() -> Timestamp;
    StartBackup => fn start_backup() -> oneshot::Receiver<Result<Backup, ReadError>>;
}

impl Request {
    /// Whether the response is a page of items that the broker's task builds.
    pub(crate) fn is_listing(&self) -> bool {
        matches!(
            self,
            Self::List { .. }
                | Self::ListTopics { .. }
                | Self::ListSchedules { .. }
                | Self::Consumers { .. }
                | Self::History { .. }
                | Self::Holds { .. }
                | Self::Leases { .. }
        )
    }

    fn reads_messages(&self) -> bool {
        matches!(
            self,
            Self::Peek { .. }
                | Self::PeekFailed { .. }
                | Self::Find { .. }
                | Self::Oldest { .. }
                | Self::Outcomes { .. }
        )
    }
}

/// How long a large response may wait for memory, and how often it asks.
const RESERVE_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(10);
const RESERVE_INTERVAL: std::time::Duration = std::time::Duration::from_millis(5);

impl Handle {
    pub(super) fn new(shared: HandleState) -> Self {
        Self {
            shared: Arc::new(shared),
            caller: CallerName::default(),
            preconditions: Vec::new(),
            reservation: WeakReservation::default(),
        }
    }

    /// Returns a handle whose requests count towards the fair share of the caller whose token name is
    /// `caller`.
    #[must_use]
    pub fn for_caller(&self, caller: &str) -> Self {
        Self {
            shared: Arc::clone(&self.shared),
            caller: caller.into(),
            preconditions: Vec::new(),
            reservation: WeakReservation::default(),
        }
    }

    /// Has the broker keep `reservation` until it has answered each request and publish through this handle. Otherwise
    /// a cancelled call would free its share of memory too early, and its repeats could pile up behind a stalled disk.
    #[must_use]
    pub fn with_reservation(self, reservation: WeakReservation) -> Self {
        Self { reservation, ..self }
    }

    /// Makes all later requests and publishes through this handle, and its later clones, fail unless
    /// `precondition` holds at the time that the broker handles them.
    pub fn require(&mut self, precondition: Precondition) {
        if self.preconditions.last() != Some(&precondition) {
            self.preconditions.push(precondition);
        }
    }

    /// The clock that the timestamps in responses refer to.
    #[must_use]
    pub fn clock(&self) -> &ClockView {
        &self.shared.clock
    }

    /// The committed access tokens.
    #[must_use]
    pub fn tokens(&self) -> &watch::Receiver<RowTable> {
        &self.shared.tokens
    }

    /// Whether calls wait in the inbox, which the broker has not taken yet.
    #[must_use]
    pub fn has_waiting_calls(&self) -> bool {
        self.shared.inbox.len() > 0
    }

    /// Publishes messages to one queue atomically. A shorthand for [`submit`](Self::submit).
    pub async fn publish(&self, queue: QueueName, messages: Vec<Content>) -> Result<Published, BrokerError> {
        let part = Part { target: Target::Queue(queue), messages, attributes: Vec::new() };
        match self.submit(Submission { parts: [part].into(), ..Submission::default() }).await?.pop() {
            Some(PartResult::Queue(published)) => Ok(published),
            other => unreachable!("unexpected result of a publish to a queue: {other:?}"),
        }
    }

    /// Acks and publishes atomically, and returns the result of each part.
    ///
    /// A submission with an id is applied at most once; a retry gets the original result. If the future is
    /// dropped, the submission is applied either completely or not at all.
    ///
    /// # Errors
    /// If a receipt is stale, a limit is exceeded, or the id was used for a different submission.
    pub async fn submit(&self, submission: Submission) -> Result<SmallList<PartResult>, BrokerError> {
        Ok(self.submit_as(submission, Atomicity::Atomic).await?.parts)
    }

    /// Stores or refuses each message as if it had been published alone, in one command. `invalid` lists the
    /// messages that are already refused, by ascending index; only their ordering keys are read.
    ///
    /// Returns the result of the accepted messages, and the refusals by ascending index. A retry with the same
    /// `id` gets the same of both.
    ///
    /// # Errors
    /// If the target does not exist, the store is behind, or the id was used for a different submission.
    pub async fn publish_independently(
        &self,
        id: Option<ProducerRequest>,
        part: Part,
        invalid: Vec<Refusal>,
        after_refusal: AfterRefusal,
    ) -> Result<(PartResult, Vec<Refusal>), BrokerError> {
        let submission = Submission { id, parts: [part].into(), ..Submission::default() };
        let Submitted { mut parts, refused } =
            self.submit_as(submission, Atomicity::Independent { invalid, after_refusal }).await?;
        Ok((parts.pop().expect("each part has a result"), refused))
    }

    async fn submit_as(
        &self,
        submission: Submission,
        atomicity: Atomicity,
    ) -> Result<Submitted, BrokerError> {
        let Submission { id, acks, results, parts } = submission;
        let mut targets = SmallList::new();
        let mut messages = Vec::new();
        for Part { target, messages: part, attributes } in parts {
            let to_u32 = |count: usize| u32::try_from(count).expect("a call has fewer than 2^32 messages");
            let from = to_u32(messages.len());
            let count = to_u32(part.len());
            targets.push(TargetRange { target, from, count, attributes });
            if messages.is_empty() {
                messages = part;
            } else {
                messages.extend(part);
            }
        }
        let bytes = messages.iter().map(|content: &Content| u64::from(content.size())).sum();
        let permit = self.shared.inbox.reserve(&self.caller, bytes).await.map_err(|_| self.stop_error())?;
        let (reply, response) = oneshot::channel();
        let preconditions = self.preconditions.clone();
        let call = PublishCall {
            id,
            preconditions,
            acks,
            results,
            found: FoundIds::new(),
            targets,
            messages,
            atomicity,
            reply,
            permit,
            reservation: self.reservation.upgrade(),
            has_given_way: false,
        };
        self.shared.inbox.enqueue_publish(&self.caller, call).map_err(|_| self.stop_error())?;
        self.wait(response).await
    }

    /// Opens a stream of deliveries. Dropping it requeues its leased messages, unless a session owns them.
    pub async fn subscribe(
        &self,
        queue: QueueName,
        options: ConsumerOptions,
    ) -> Result<Subscription, BrokerError> {
        self.subscribe_or_resume(queue, options).await.map(|(subscription, _)| subscription)
    }

    /// Like [`subscribe`](Self::subscribe), but also returns which of `options.receipts` could not be
    /// resumed.
    pub async fn subscribe_or_resume(
        &self,
        queue: QueueName,
        options: ConsumerOptions,
    ) -> Result<(Subscription, Vec<FailedReceipt>), BrokerError> {
        let guard = self.lease_guard();
        let OpenedStream { receiver, failures, unsent } =
            self.open_stream(queue, guard.lease_owner, options).await?;
        Ok((Subscription::new(receiver, unsent, guard), failures))
    }

    /// Waits until messages are available or `timeout` completes, and leases the available messages, if any.
    /// Cancel safe: messages leased to a dropped call are requeued.
    pub async fn receive(
        &self,
        queue: QueueName,
        options: ConsumerOptions,
        timeout: impl Future<Output = ()> + Send,
    ) -> Result<(Vec<Delivery>, LeaseGuard), BrokerError> {
        let mut guard = self.lease_guard();
        let lease_owner = guard.lease_owner;
        let (reply, mut response) = oneshot::channel();
        self.send(Request::Receive { queue, lease_owner, options, reply }).await?;
        let before_timeout = tokio::select! {
            biased;
            result = &mut response => Some(result),
            () = timeout => None,
        };
        let batch = if let Some(result) = before_timeout {
            result.unwrap_or_else(|_| Err(self.stop_error()))?
        } else {
            self.send(Request::ReceiveTimeout(lease_owner)).await?;
            self.wait(response).await?
        };
        let (deliveries, unsent) = batch.into_response();
        guard.unsent = Some(unsent);
        Ok((deliveries, guard))
    }

    /// Creates a queue. See [`try_create`](Self::try_create).
    pub async fn create(&self, queue: QueueName, settings: QueueSettings) -> Result<QueueView, BrokerError> {
        self.try_create(queue, settings.into(), RunMode::Real).await
    }

    /// Changes a queue's settings. See [`try_update`](Self::try_update).
    pub async fn update(&self, queue: QueueName, patch: Patch) -> Result<QueueView, BrokerError> {
        Ok(self.try_update(queue, patch, RunMode::Real).await?.view)
    }

    /// When the oldest waiting message first became ready: its publish time, or the end of its delay.
    pub async fn oldest(&self, queue: QueueName, among: Waiting) -> Result<Option<Timestamp>, BrokerError> {
        let key = (Arc::clone(&self.caller), queue.clone(), among);
        let read = async {
            let page = self.peek_oldest(queue, among).await?;
            let now = self.clock().now();
            Ok(page.items.iter().map(|peeked| waiting_since(peeked, now)).min())
        };
        if self.preconditions.is_empty() { self.shared.oldest_reads.run(key, read).await } else { read.await }
    }

    /// Opens a watch on the statistics of all queues.
    pub async fn watch(&self) -> Result<Watch, BrokerError> {
        Ok(self.shared.watch.opened_at(self.start_watch().await?))
    }

    /// Takes a consistent backup of the current state. Its files stay pinned on disk until it is dropped.
    ///
    /// # Errors
    /// If another backup is running, or the state cannot be read.
    pub async fn backup(&self) -> Result<Backup, BrokerError> {
        let backup_receiver = self.start_backup().await?;
        backup_receiver.await.map_err(|_| self.stop_error())?.map_err(|error| {
            tracing::error!(%error, "the backup could not start");
            BrokerError::BackupFailed
        })
    }

    /// The per-queue metrics, which are refreshed at the checkpoint interval.
    #[must_use]
    pub fn queue_metrics(&self) -> QueueMetrics {
        self.shared.queue_metrics.clone()
    }

    /// Closes all consumers and refuses new ones. Returns once their leases have got the grace.
    pub async fn drain(&self) {
        let (done, drained) = oneshot::channel();
        // A broker that has stopped has nothing to drain.
        if self.shared.events.send(BrokerEvent::Drain(done)).is_ok() {
            let _ = drained.await;
        }
    }

    /// Asks the broker to take a last checkpoint and exit. Does nothing if it has already stopped.
    pub fn stop(&self) {
        let _ = self.shared.events.send(BrokerEvent::Stop);
    }

    /// Waits until a response of `size` bytes fits into the memory for unsent responses. `None` if it still
    /// does not after ten seconds.
    pub async fn reserve_response(&self, size: u32) -> Option<SendPermit> {
        let shares = &self.shared.unsent_shares;
        let started = tokio::time::Instant::now();
        let counters = shares.new_counters(&self.caller, LeaseOwnerId(0));
        let since = self.clock().now();
        while !counters.try_reserve(size, self.clock().now().since(since)) {
            if started.elapsed() >= RESERVE_TIMEOUT {
                return None;
            }
            shares.evict_stalled(self.clock().now());
            tokio::time::sleep(RESERVE_INTERVAL).await;
        }
        Some(SendPermit::new(counters, size))
    }

    async fn read_permit(&self) -> Result<Permit<CallerName>, BrokerError> {
        self.shared.read_permits.acquire(&self.caller, 1).await.map_err(|_| self.stop_error())
    }

    async fn send(&self, request: Request) -> Result<(), BrokerError> {
        let is_unconditional = self.preconditions.is_empty() || matches!(request, Request::ReceiveTimeout(_));
        let request = match is_unconditional {
            true => request,
            false => Request::Conditional(self.preconditions.clone(), Box::new(request)),
        };
        let reservation = self.reservation.upgrade();
        self.shared
            .inbox
            .enqueue_request(&self.caller, request, reservation)
            .await
            .map_err(|_| self.stop_error())
    }

    async fn wait<T>(&self, response: oneshot::Receiver<Result<T, BrokerError>>) -> Result<T, BrokerError> {
        response.await.unwrap_or_else(|_| match self.stop_error() {
            BrokerError::Draining => Err(BrokerError::StoppedDuringCall),
            other => Err(other),
        })
    }

    fn stop_error(&self) -> BrokerError {
        self.shared.stop_reason.get().cloned().unwrap_or(BrokerError::Draining)
    }

    fn lease_guard(&self) -> LeaseGuard {
        let lease_owner = LeaseOwnerId(self.shared.next_lease_owner.fetch_add(1, Ordering::Relaxed));
        LeaseGuard::new(lease_owner, self.shared.events.clone())
    }
}
