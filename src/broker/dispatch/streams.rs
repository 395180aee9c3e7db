//! The life cycle of consumers: connecting, resuming a session, disconnecting, and draining at shutdown.
//!
//! If the client cancels or its connection breaks, its messages are requeued immediately. A consumer may name
//! a *session*, an id under which a later stream can take over its leases. If the *server* closes the stream
//! of such a consumer, the stream is *detached*: its leases are kept for `broker.session_grace_ms`.
//! Large requeues are split into chunks over several log entries.

use std::collections::{BTreeSet, HashMap, HashSet, VecDeque};
use std::sync::Arc;

use bbq_engine::{Outcome, Queue, Resumed};
use bbq_types::{
    Attempt, Command, Consumer, CountedAttempts, Credit, Duration, LeaseOwner, LeaseOwnerId, LeaseTerms,
    QueueId, QueueName, Retry, Sequence, Timestamp,
};
use tokio::sync::{mpsc, oneshot};

use super::consumers::{ConnectedConsumer, DeliveryChannel, UnsettledDeliveries, WithdrawnDeliveries};
use super::delivery::{DeliveryBatch, OpenedStream, UnsentShares};
use crate::broker::batch::{Batch, CHUNK_MESSAGES, Outgoing, prepare_response};
use crate::broker::error::BrokerError;
use crate::broker::leases::ParsedReceipts;
use crate::broker::state::State;
use crate::broker::types::{ConsumerOptions, FailedReceipt, Reply};
use crate::limits::CallerName;

/// The maximum number of streams checked for overdue unsent batches in one step of the event loop. Most
/// checks find nothing to withdraw.
const WITHDRAW_CHECKS_MAX: usize = 8192;

/// Connects and disconnects consumers, and releases the leases of those that are gone.
pub(crate) struct Streams {
    unsent_shares: UnsentShares,
    detached: DetachedSessions,
    /// The unsettled deliveries of disconnected streams, kept until their leases are released.
    unsettled: HashMap<LeaseOwnerId, UnsettledDeliveries>,
    /// Disconnected consumers whose leases are not all released yet.
    releases: VecDeque<PendingRelease>,
    /// Whether the broker is draining, in which case new consumers are refused.
    draining: bool,
    /// The callers of `drain`, which are notified once draining is complete.
    drain_waiters: Vec<oneshot::Sender<()>>,
}

/// A disconnected consumer that still has leases.
struct PendingRelease {
    queue: QueueId,
    lease_owner: LeaseOwnerId,
    counted: CountedAttempts,
}

impl Streams {
    pub(crate) fn new(unsent_bytes_max: u64) -> Self {
        Self {
            unsent_shares: UnsentShares::new(unsent_bytes_max),
            detached: DetachedSessions::default(),
            unsettled: HashMap::new(),
            releases: VecDeque::new(),
            draining: false,
            drain_waiters: Vec::new(),
        }
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.draining
    }

    /// Whether no releases and no drain notifications are pending.
    pub(crate) fn is_idle(&self) -> bool {
        self.releases.is_empty() && self.drain_waiters.is_empty()
    }

    /// Opens a Subscribe stream, resuming its session if it has one.
    pub(crate) fn open(
        &mut self,
        state: &mut State,
        batch: &mut Batch,
        name: &QueueName,
        caller: &CallerName,
        lease_owner: LeaseOwnerId,
        options: &ConsumerOptions,
    ) -> Result<OpenedStream, BrokerError> {
        let queue = self.resolve_queue_unless_draining(state, name)?;
        let mut resumed = resume_session(state, batch, queue, lease_owner, options);
        let failures = std::mem::take(&mut resumed.failures);
        let (channel, receiver) = mpsc::unbounded_channel();
        let consumer = self.new_consumer(queue, caller, options, DeliveryChannel::Stream(channel));
        register(state, lease_owner, options.credit, consumer, resumed);
        Ok(OpenedStream { receiver, failures })
    }

    /// Registers a Receive call. Returns an error response if it cannot be registered.
    pub(crate) fn start_receive(
        &mut self,
        state: &mut State,
        name: &QueueName,
        caller: &CallerName,
        lease_owner: LeaseOwnerId,
        options: &ConsumerOptions,
        reply: Reply<DeliveryBatch>,
    ) -> Option<Outgoing> {
        let queue = match self.resolve_queue_unless_draining(state, name) {
            Ok(queue) => queue,
            Err(error) => return Some(prepare_response(reply, Err(error))),
        };
        let consumer = self.new_consumer(queue, caller, options, DeliveryChannel::Receive { reply });
        register(state, lease_owner, options.credit, consumer, ResumedLeases::default());
        None
    }

    /// Resolves the queue for a new consumer, unless the broker is draining.
    fn resolve_queue_unless_draining(&self, state: &State, name: &QueueName) -> Result<QueueId, BrokerError> {
        if self.draining { Err(BrokerError::Draining) } else { state.queue_id(name) }
    }

    fn new_consumer(
        &mut self,
        queue: QueueId,
        caller: &CallerName,
        options: &ConsumerOptions,
        channel: DeliveryChannel,
    ) -> ConnectedConsumer {
        ConnectedConsumer {
            queue,
            caller: Arc::clone(caller),
            lease_duration: options.lease_duration,
            identity: Arc::clone(&options.consumer),
            unsent: self.unsent_shares.new_counters(caller),
            unsettled: UnsettledDeliveries::new(options.concurrency),
            channel,
        }
    }

    /// Handles a consumer that cancelled its call or lost its connection.
    pub(crate) fn on_disconnect(&mut self, state: &mut State, batch: &mut Batch, lease_owner: LeaseOwnerId) {
        if self.detached.contains(lease_owner) {
            // If the server closed this stream and its grace period is still running, keep its leases.
            return;
        }
        if let Some(consumer) = state.consumers_mut().unregister(lease_owner) {
            state.reschedule_if_single_consumer(consumer.queue);
            self.unsettled.insert(lease_owner, consumer.unsettled);
        }
        if state.consumers_mut().unsent_batches.on_disconnect(lease_owner) {
            self.withdraw_unsent(state, batch);
        } else {
            self.release_leases(state, batch, lease_owner, true);
        }
    }

    /// Handles a stream that the server closed.
    pub(crate) fn on_detach(&mut self, state: &mut State, batch: &mut Batch, lease_owner: LeaseOwnerId) {
        let Some(consumer) = state.consumers_mut().unregister(lease_owner) else { return };
        state.reschedule_if_single_consumer(consumer.queue);
        state.consumers_mut().unsent_batches.withdraw_all(lease_owner);
        self.release_or_detach(state, batch, lease_owner, has_grace_period(state, &consumer.identity));
    }

    /// For a stream that the server closed: starts the grace period if `has_grace_period`, or else releases
    /// its leases.
    fn release_or_detach(
        &mut self,
        state: &mut State,
        batch: &mut Batch,
        lease_owner: LeaseOwnerId,
        has_grace_period: bool,
    ) {
        if has_grace_period {
            self.detached.insert(lease_owner, batch.now.after(Duration(state.settings().session_grace_ms)));
        } else {
            self.release_leases(state, batch, lease_owner, false);
        }
    }

    /// Closes all consumers and refuses new ones. `done` is notified once their messages have been requeued.
    pub(crate) fn drain(&mut self, state: &mut State, batch: &mut Batch, done: oneshot::Sender<()>) {
        self.draining = true;
        for lease_owner in state.consumers().ids() {
            let identity = state.consumers().consumer(lease_owner).map(|consumer| &consumer.identity);
            let has_grace = identity.is_some_and(|identity| has_grace_period(state, identity));
            state.consumers_mut().close(batch, lease_owner, BrokerError::Draining);
            self.release_or_detach(state, batch, lease_owner, has_grace);
        }
        self.drain_waiters.push(done);
    }

    /// Releases a disconnected consumer's leases. `count_attempts` says whether a stream's started attempts
    /// count towards `max_attempts`. The attempts of a Receive call never count, because its leases are
    /// released only if its response was not sent.
    fn release_leases(
        &mut self,
        state: &mut State,
        batch: &mut Batch,
        lease_owner: LeaseOwnerId,
        count_attempts: bool,
    ) {
        let unsettled = self.unsettled.remove(&lease_owner).unwrap_or_default();
        let Some((queue, kind)) = state.engine().find_lease_owner(lease_owner) else { return };
        let counted = match kind {
            LeaseOwner::Stream(_) if count_attempts => {
                unsettled.started_attempts(state.engine(), queue, lease_owner)
            }
            LeaseOwner::Stream(_) | LeaseOwner::Receive(_) => CountedAttempts::None,
        };
        self.schedule_release(state, batch, queue, lease_owner, counted);
    }

    /// Releases the first chunk of leases now if the batch has budget left, and leaves the rest for later.
    fn schedule_release(
        &mut self,
        state: &mut State,
        batch: &mut Batch,
        queue: QueueId,
        lease_owner: LeaseOwnerId,
        counted: CountedAttempts,
    ) {
        if batch.has_budget() {
            self.release_chunk(state, batch, PendingRelease { queue, lease_owner, counted });
        } else {
            self.releases.push_back(PendingRelease { queue, lease_owner, counted });
        }
    }

    fn release_chunk(&mut self, state: &mut State, batch: &mut Batch, release: PendingRelease) {
        let PendingRelease { queue, lease_owner, counted } = &release;
        let (queue, lease_owner, counted) = (*queue, *lease_owner, counted.clone());
        state.apply(batch, Command::Release { queue, lease_owner, counted, limit: CHUNK_MESSAGES });
        if state.engine().find_lease_owner(lease_owner).is_some() {
            self.releases.push_back(release);
        }
    }

    /// Releases one pending chunk. Returns `false` if there was none.
    pub(crate) fn release_next_chunk(&mut self, state: &mut State, batch: &mut Batch) -> bool {
        let Some(release) = self.releases.pop_front() else { return false };
        self.release_chunk(state, batch, release);
        true
    }

    /// Notifies the callers of `drain` once this batch is committed.
    pub(crate) fn notify_drained(&mut self, batch: &mut Batch) {
        for done in self.drain_waiters.drain(..) {
            batch.send_after_commit(Outgoing::Drained(done));
        }
    }

    /// Requeues unsent deliveries whose lease expired or whose stream disconnected, without counting the
    /// attempt, and then releases a disconnected stream's other leases. Returns whether nothing overdue
    /// remains.
    pub(crate) fn withdraw_unsent(&mut self, state: &mut State, batch: &mut Batch) -> bool {
        for _ in 0..WITHDRAW_CHECKS_MAX {
            if !batch.has_budget() {
                break;
            }
            let (replica, consumers) = state.replica_and_consumers();
            let is_ordered = |queue| replica.engine.queue(queue).is_some_and(Queue::is_ordered);

            let Some(withdrawn) = consumers.unsent_batches.withdraw(batch.now, CHUNK_MESSAGES, is_ordered)
            else {
                return true;
            };
            let WithdrawnDeliveries { queue, lease_refs, disconnected } = withdrawn;
            if !lease_refs.is_empty() {
                let (retry, reason) = (Retry::Unstarted, "".into());
                state.apply(batch, Command::Nack { queue, lease_refs, retry, reason });
            }
            if let Some(lease_owner) = disconnected {
                self.release_leases(state, batch, lease_owner, true);
            }
        }
        state.consumers().unsent_batches.next_deadline().is_none_or(|at| at > batch.now)
    }

    /// When the next grace period ends or the next unsent batch is overdue.
    pub(crate) fn next_deadline(&self, state: &State) -> Option<Timestamp> {
        let engine = state.engine();
        let old_sessions_deadline = engine.has_old_sessions().then(|| engine.record().sessions_until);
        [
            self.detached.next_deadline(),
            old_sessions_deadline,
            state.consumers().unsent_batches.next_deadline(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Releases the leases of sessions whose grace period has ended.
    pub(crate) fn expire_detached(&mut self, state: &mut State, batch: &mut Batch) {
        while batch.has_budget()
            && let Some(lease_owner) = self.detached.pop_expired(batch.now)
        {
            self.release_leases(state, batch, lease_owner, false);
        }
        let is_grace_over = state.engine().record().sessions_until <= batch.now;
        if is_grace_over && batch.has_budget() && state.engine().has_old_sessions() {
            state.apply(batch, Command::ReleaseOldStreams { limit: CHUNK_MESSAGES, sessions: true });
        }
    }
}

/// Registers a consumer with the leases that it resumed, and schedules its queue.
fn register(
    state: &mut State,
    id: LeaseOwnerId,
    credit: Credit,
    mut consumer: ConnectedConsumer,
    resumed: ResumedLeases,
) {
    let queue = consumer.queue;
    consumer.unsettled.add(state.engine().queue(queue), id, resumed.messages);
    state.consumers_mut().register(id, credit, resumed.held, consumer);
    state.schedule_mut().schedule_dispatch(queue);
}

/// Streams that the server closed and whose leases are kept during the grace period.
#[derive(Debug, Default)]
struct DetachedSessions {
    deadlines: BTreeSet<(Timestamp, LeaseOwnerId)>,
    lease_owners: HashSet<LeaseOwnerId>,
}

impl DetachedSessions {
    fn contains(&self, lease_owner: LeaseOwnerId) -> bool {
        self.lease_owners.contains(&lease_owner)
    }

    /// Starts a grace period that ends at `until`.
    fn insert(&mut self, lease_owner: LeaseOwnerId, until: Timestamp) {
        if self.lease_owners.insert(lease_owner) {
            self.deadlines.insert((until, lease_owner));
        }
    }

    /// When the next grace period ends.
    fn next_deadline(&self) -> Option<Timestamp> {
        self.deadlines.first().map(|&(at, _)| at)
    }

    /// Removes a stream whose grace period has ended.
    fn pop_expired(&mut self, now: Timestamp) -> Option<LeaseOwnerId> {
        let (at, lease_owner) = *self.deadlines.first().filter(|&&(at, _)| at <= now)?;
        self.deadlines.remove(&(at, lease_owner));
        self.lease_owners.remove(&lease_owner);
        Some(lease_owner)
    }
}

/// The leases that a new stream took over from its session.
#[derive(Debug, Default)]
struct ResumedLeases {
    held: Credit,
    messages: Vec<(Sequence, Attempt)>,
    failures: Vec<FailedReceipt>,
}

/// Resumes a session: transfers its leases to the new stream, provided that the consumer presented their
/// receipts. Closes the session's previous stream if that is still connected.
fn resume_session(
    state: &mut State,
    batch: &mut Batch,
    queue: QueueId,
    lease_owner: LeaseOwnerId,
    options: &ConsumerOptions,
) -> ResumedLeases {
    let Some(session) = options.consumer.session else { return ResumedLeases::default() };
    if let Some(previous_stream) = state.consumers().stream_of_session(queue, session) {
        state.consumers_mut().close(batch, previous_stream, BrokerError::SessionTaken);
    }
    let parsed = ParsedReceipts::new(queue, &options.receipts);
    let Some(settings) = state.engine().queue(queue).map(Queue::settings) else {
        return ResumedLeases::default();
    };
    if parsed.lease_refs.is_empty() && !state.engine().has_session(queue, session) {
        return ResumedLeases { failures: parsed.into_failures(Vec::new()), ..ResumedLeases::default() };
    }
    let duration = options.lease_duration.unwrap_or(settings.lease_duration);
    let terms = LeaseTerms {
        lease_owner: LeaseOwner::Stream(lease_owner),
        duration,
        consumer: options.consumer.clone(),
    };
    let command = Command::Resume { queue, terms, lease_refs: parsed.lease_refs.clone() };
    let Outcome::Resumed(Resumed { kept_credit, kept, failures: rejected }) = state.apply(batch, command)
    else {
        return ResumedLeases::default();
    };
    let kept = kept.into_iter().filter_map(|index| parsed.lease_refs.get(index));
    let messages = kept.map(|lease_ref| (lease_ref.sequence, lease_ref.attempt)).collect();
    ResumedLeases { held: kept_credit, messages, failures: parsed.into_failures(rejected) }
}

/// Whether a consumer gets a grace period when the server closes its stream.
fn has_grace_period(state: &State, identity: &Consumer) -> bool {
    identity.session.is_some() && state.settings().session_grace_ms > 0
}
