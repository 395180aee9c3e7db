//! The life cycle of consumers: connecting, resuming a session, disconnecting, and draining at shutdown.
//!
//! When a stream without a session ends, its messages are requeued immediately. A *session* is an id under
//! which a later stream can take over the leases, so those are only *detached*: they last for a time that
//! depends on how the stream ended (see [`Disconnect`]). Either is split into chunks over several log
//! entries.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use bbq_engine::{Outcome, Queue, Resumed};
use bbq_types::{
    Command, Duration, LEASE_MAX, LeaseOwner, LeaseOwnerId, LeaseTerms, QueueId, QueueName, Retry, StreamEnd,
    Timestamp,
};
use tokio::sync::{mpsc, oneshot};

use super::consumers::{ConnectedConsumer, Consumers, DeliveryChannel, WithdrawnDeliveries};
use super::delivery::{DeliveryBatch, OpenedStream};
use super::progress::Progress;
use super::slot::NewConsumer;
use super::unsent::{UnsentCounters, UnsentShares};
use crate::batch::{Batch, CHUNK_MESSAGES, Outgoing, prepare_response};
use crate::error::BrokerError;
use crate::leases::ParsedReceipts;
use crate::limits::CallerName;
use crate::recent::QueueEvent;
use crate::state::State;
use crate::types::{ConsumerOptions, Disconnect, FailedReceipt, Reply};

/// The maximum number of streams checked for overdue unsent batches in one step of the event loop. Most
/// checks find nothing to withdraw.
const WITHDRAW_CHECKS_MAX: usize = 8192;
/// The number of leases after which one step looks for no further stalled worker.
const EXAMINED_LEASES_MAX: usize = 10_000;
/// How often the consumers that wait for memory are looked at. No event reports that memory is free.
const ADMISSION_INTERVAL: Duration = Duration(5);

/// Connects and disconnects consumers, and releases the leases of those that are gone.
pub(crate) struct Streams {
    consumers: Consumers,
    unsent_shares: Arc<UnsentShares>,
    /// When the consumers that wait for memory are next looked at.
    next_admission_at: Timestamp,
    /// How each stream ended whose unsent deliveries are still being withdrawn.
    withdrawing: HashMap<LeaseOwnerId, Disconnect>,
    /// Disconnected consumers whose leases are not all released or detached yet.
    releases: VecDeque<(LeaseOwnerId, Disconnect)>,
    /// Whether the broker is draining, in which case new consumers are refused.
    draining: bool,
    /// The callers of `drain`, which are notified once draining is complete.
    drain_waiters: Vec<oneshot::Sender<()>>,
}

impl Streams {
    pub(crate) fn new(unsent_shares: Arc<UnsentShares>) -> Self {
        Self {
            consumers: Consumers::default(),
            unsent_shares,
            next_admission_at: Timestamp::default(),
            withdrawing: HashMap::new(),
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
        let mut slot = NewConsumer::new(options.credit, options.concurrency);
        slot.prefetch_max = options.prefetch_max;
        slot.status = options.status;
        self.consumers.catch_up(state, batch);
        let failures = self.resume_session(state, batch, queue, lease_owner, options, &mut slot);
        // `slot` has the resumed leases already, so they must not be charged to the new stream again.
        self.consumers.catch_up(state, batch);
        let (channel, receiver) = mpsc::unbounded_channel();
        let unsent = self.unsent_shares.new_counters(caller, lease_owner);
        let consumer =
            new_consumer(queue, batch.now, options, Arc::clone(&unsent), DeliveryChannel::Stream(channel));
        self.register(state, lease_owner, slot, consumer);
        Ok(OpenedStream { receiver, failures, unsent })
    }

    /// Registers a Receive call. Returns an error response if it cannot be registered.
    #[expect(clippy::too_many_arguments, reason = "the fields of one request")]
    pub(crate) fn start_receive(
        &mut self,
        state: &mut State,
        now: Timestamp,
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
        let unsent = self.unsent_shares.new_counters(caller, lease_owner);
        let consumer = new_consumer(queue, now, options, unsent, DeliveryChannel::Receive { reply });
        self.register(state, lease_owner, NewConsumer::polling(options.credit), consumer);
        None
    }

    /// Treats a worker that lets a lease expire while it holds prefetched messages like one that has fallen silent.
    /// It may hold hundreds that it never started, so the rules for a crash decide which attempts count. Returns
    /// whether no such worker remains; until then no lease may be expired.
    fn detach_stalled(&mut self, state: &mut State, batch: &mut Batch) -> bool {
        let mut examined = 0;
        while examined < EXAMINED_LEASES_MAX && batch.has_budget() {
            let Some(stream) = self.consumers.prefetch_timers.pop_due(batch.now) else { break };
            let Some(queue) = self.consumers.consumer(stream).map(|consumer| consumer.queue) else {
                continue;
            };
            let leases = state.engine().stream_leases(queue, stream).inspect(|_| examined += 1);
            let Some(deadline) = leases.map(|(_, lease)| lease.deadline).min() else { continue };
            let needs_timer = match deadline <= batch.now {
                true => release_chunk(state, batch, stream, Disconnect::Silent),
                false => self.consumers.ring(queue).is_some_and(|ring| ring.holds_prefetched(stream)),
            };
            if needs_timer {
                self.consumers.prefetch_timers.set(stream, deadline);
            }
        }
        self.consumers.prefetch_timers.next_deadline().is_none_or(|at| at > batch.now)
    }
    /// When the sessions of earlier epochs lose their leases, or the next unsent batch is overdue, or a
    /// stream's leases must be examined.
    pub(crate) fn next_deadline(&self, state: &State) -> Option<Timestamp> {
        let engine = state.engine();
        let old_sessions_deadline = engine.has_old_sessions().then(|| engine.record().sessions_until);
        let consumers = &self.consumers;
        let deadlines = [
            old_sessions_deadline,
            self.next_admission(),
            consumers.unsent_batches.next_deadline(),
            consumers.recall_timers.next_deadline(),
            consumers.prefetch_timers.next_deadline(),
        ];
        deadlines.into_iter().flatten().min()
    }
    /// Registers a consumer and schedules its queue.
    fn register(
        &mut self,
        state: &mut State,
        id: LeaseOwnerId,
        slot: NewConsumer,
        consumer: ConnectedConsumer,
    ) {
        let queue = consumer.queue;
        self.consumers.register(state, id, slot, consumer);
        if self.consumers.ring(queue).is_some_and(|ring| ring.holds_prefetched(id)) {
            self.consumers.prefetch_timers.set(id, Timestamp::default());
        }
    }
    /// Resumes a session: transfers to the new stream the leases whose receipts the consumer presented, and
    /// records them in `slot`. Closes the session's previous stream if that is still connected. Returns the
    /// receipts whose leases are lost.
    fn resume_session(
        &mut self,
        state: &mut State,
        batch: &mut Batch,
        queue: QueueId,
        lease_owner: LeaseOwnerId,
        options: &ConsumerOptions,
        slot: &mut NewConsumer,
    ) -> Vec<FailedReceipt> {
        let Some(session) = options.consumer.session else { return Vec::new() };
        if let Some(previous_stream) = self.consumers.stream_of_session(queue, session) {
            self.consumers.close(state, batch, previous_stream, BrokerError::SessionTaken);
        }
        let parsed = ParsedReceipts::new(queue, &options.receipts);
        let Some(settings) = state.engine().queue(queue).map(Queue::settings) else { return Vec::new() };
        if parsed.lease_refs.is_empty() && !state.engine().has_session(queue, session) {
            return parsed.into_failures(Vec::new());
        }
        let terms = LeaseTerms {
            lease_owner: LeaseOwner::Stream(lease_owner),
            duration: options.lease_duration.unwrap_or(settings.lease_duration),
            consumer: options.consumer.clone(),
        };
        let command = Command::Resume { queue, terms, lease_refs: parsed.lease_refs.clone() };
        let Outcome::Resumed(Resumed { kept_credit, kept, failures }) = state.apply(batch, command) else {
            return Vec::new();
        };
        let kept =
            kept.into_iter().filter_map(|index| parsed.lease_refs.get(index)).map(|kept| kept.sequence);
        let queue = state.engine().queue(queue);
        slot.held = kept_credit;
        slot.suspects =
            kept.filter(|&sequence| queue.is_some_and(|queue| queue.is_suspect(sequence))).collect();
        parsed.into_failures(failures)
    }

    pub(crate) fn consumers(&self) -> &Consumers {
        &self.consumers
    }

    pub(crate) fn consumers_mut(&mut self) -> &mut Consumers {
        &mut self.consumers
    }

    /// Deals with the deliveries that have not started, whose expiry would count as an attempt. Returns whether
    /// none is left, so that leases may expire.
    pub(crate) fn protect_undelivered(&mut self, state: &mut State, batch: &mut Batch) -> bool {
        self.consumers.catch_up(state, batch);
        self.withdraw_unsent(state, batch) && self.detach_stalled(state, batch)
    }

    /// Resolves the queue for a new consumer, unless the broker is draining.
    fn resolve_queue_unless_draining(&self, state: &State, name: &QueueName) -> Result<QueueId, BrokerError> {
        if self.draining { Err(BrokerError::Draining) } else { state.queue_id(name) }
    }

    /// When [`admit_waiters`](Self::admit_waiters) next has work to do.
    fn next_admission(&self) -> Option<Timestamp> {
        self.unsent_shares.has_waiters().then_some(self.next_admission_at)
    }

    /// Schedules the consumers that were refused a message for lack of memory and can have it now, and makes
    /// room for the others.
    pub(crate) fn admit_waiters(&mut self, state: &mut State, now: Timestamp) {
        if self.next_admission().is_none_or(|at| now < at) {
            return;
        }
        self.next_admission_at = now.after(ADMISSION_INTERVAL);
        for lease_owner in self.unsent_shares.admit_waiters(now) {
            self.consumers.on_sent(state, lease_owner);
        }
        if self.unsent_shares.has_waiters() {
            self.unsent_shares.evict_stalled(now);
        }
    }

    /// Handles a stream that has ended, or a Receive call that ended before its response was sent.
    pub(crate) fn on_disconnect(
        &mut self,
        state: &mut State,
        batch: &mut Batch,
        lease_owner: LeaseOwnerId,
        mut disconnect: Disconnect,
    ) {
        self.consumers.catch_up(state, batch);
        match self.consumers.unregister(state, lease_owner) {
            Some(ConnectedConsumer { queue, identity, channel: DeliveryChannel::Stream(_), .. }) => {
                state.record_event(batch.now, queue, QueueEvent::ConsumerLeft(identity), 1);
            }
            Some(_) => {}
            // The broker had already closed the stream or completed the call.
            None => disconnect = Disconnect::Server,
        }
        if self.consumers.unsent_batches.on_disconnect(lease_owner) {
            self.withdrawing.insert(lease_owner, disconnect);
            self.withdraw_unsent(state, batch);
        } else {
            self.release_leases(state, batch, lease_owner, disconnect);
        }
    }

    /// Closes all consumers and refuses new ones. `done` is notified once their leases are released or
    /// detached.
    pub(crate) fn drain(&mut self, state: &mut State, batch: &mut Batch, done: oneshot::Sender<()>) {
        self.draining = true;
        self.consumers.catch_up(state, batch);
        for lease_owner in self.consumers.ids() {
            self.consumers.close(state, batch, lease_owner, BrokerError::Draining);
            self.release_leases(state, batch, lease_owner, Disconnect::Server);
        }
        self.drain_waiters.push(done);
    }

    /// Handles the first chunk of a disconnected consumer's leases now if the batch has budget left, and
    /// leaves the rest for later.
    fn release_leases(
        &mut self,
        state: &mut State,
        batch: &mut Batch,
        lease_owner: LeaseOwnerId,
        disconnect: Disconnect,
    ) {
        if !batch.has_budget() || release_chunk(state, batch, lease_owner, disconnect) {
            self.releases.push_back((lease_owner, disconnect));
        }
    }

    /// Releases or detaches one pending chunk. Returns `false` if there was none.
    pub(crate) fn release_next_chunk(&mut self, state: &mut State, batch: &mut Batch) -> bool {
        let Some((lease_owner, disconnect)) = self.releases.pop_front() else { return false };
        if release_chunk(state, batch, lease_owner, disconnect) {
            self.releases.push_back((lease_owner, disconnect));
        }
        true
    }

    /// Notifies the callers of `drain` once this batch is committed.
    pub(crate) fn notify_drained(&mut self, batch: &mut Batch) {
        for done in self.drain_waiters.drain(..) {
            batch.send_after_commit(Outgoing::Response(Box::new(move || _ = done.send(()))));
        }
    }

    /// Requeues unsent deliveries whose lease expired or whose stream disconnected, without counting the
    /// attempt, and then releases a disconnected stream's other leases. Returns whether nothing overdue
    /// remains.
    fn withdraw_unsent(&mut self, state: &mut State, batch: &mut Batch) -> bool {
        for _ in 0..WITHDRAW_CHECKS_MAX {
            if !batch.has_budget() {
                break;
            }
            let is_ordered = |queue| state.engine().queue(queue).is_some_and(Queue::is_ordered);

            let Some(withdrawn) =
                self.consumers.unsent_batches.withdraw(batch.now, CHUNK_MESSAGES, is_ordered)
            else {
                return true;
            };
            let WithdrawnDeliveries { queue, lease_refs, disconnected } = withdrawn;
            if !lease_refs.is_empty() {
                let retry = Retry::Unstarted;
                let reason = "".into();
                state.apply(batch, Command::Nack { queue, lease_refs, retry, reason });
            }
            if let Some((lease_owner, disconnect)) =
                disconnected.and_then(|id| self.withdrawing.remove_entry(&id))
            {
                self.release_leases(state, batch, lease_owner, disconnect);
            }
        }
        self.consumers.unsent_batches.next_deadline().is_none_or(|at| at > batch.now)
    }
}

/// Releases or detaches one chunk of a disconnected consumer's leases. Returns whether more may remain.
fn release_chunk(
    state: &mut State,
    batch: &mut Batch,
    lease_owner: LeaseOwnerId,
    disconnect: Disconnect,
) -> bool {
    let Some((queue, _)) = state.engine().find_lease_owner(lease_owner) else { return false };
    let (ended_by, wait) = match disconnect {
        Disconnect::Closed => (StreamEnd::Consumer, Duration(state.settings().session_reconnect_ms)),
        Disconnect::Silent => (StreamEnd::Consumer, LEASE_MAX),
        Disconnect::Server => (StreamEnd::Server, Duration(state.settings().session_grace_ms)),
    };
    let limit = CHUNK_MESSAGES;
    if state.engine().is_session_owner(queue, lease_owner) {
        let outcome = state.apply(batch, Command::Detach { queue, lease_owner, ended_by, wait, limit });
        return outcome == Outcome::Detached { messages: limit.into() };
    }
    state.apply(batch, Command::Release { queue, lease_owner, ended_by, limit });
    state.engine().find_lease_owner(lease_owner).is_some()
}

/// Releases one chunk of the leases of sessions that did not return after a restart or leader change.
pub(crate) fn release_old_sessions(state: &mut State, batch: &mut Batch) {
    let is_grace_over = state.engine().record().sessions_until <= batch.now;
    if is_grace_over && batch.has_budget() && state.engine().has_old_sessions() {
        state.apply(batch, Command::ReleaseOldStreams { limit: CHUNK_MESSAGES, sessions: true });
    }
}

fn new_consumer(
    queue: QueueId,
    connected_at: Timestamp,
    options: &ConsumerOptions,
    unsent: Arc<UnsentCounters>,
    channel: DeliveryChannel,
) -> ConnectedConsumer {
    let lease_duration = options.lease_duration;
    let identity = Arc::clone(&options.consumer);
    let progress = options.status.map(|_| Progress::default());
    ConnectedConsumer { queue, lease_duration, identity, connected_at, unsent, channel, progress }
}
