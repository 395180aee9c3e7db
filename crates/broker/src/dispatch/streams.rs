//! The life cycle of consumers: connecting, resuming a session, disconnecting, and draining at shutdown.
//!
//! When a consumer without a session ends its stream, its messages are requeued immediately. A *session* is an id
//! under which a later stream can take over the leases, so those are only *detached*: they last for a time that
//! depends on how the stream ended (see [`Disconnect`]). Either is split into chunks over several log
//! entries. Both follow one crash rule, for which the leader decides whether the worker was running a single
//! message (see [`StreamEnd`]).
//!
//! Invariant: a stream that the server ends keeps its leases for the *grace*, because its worker is probably still
//! at its job. They hold their place in order and limits, and their end uses no attempt.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use bbq_engine::{LeaseCursor, Outcome, Queue, Resumed};
use bbq_types::{
    Command, LEASE_MAX, LeaseOwner, LeaseOwnerId, LeaseTerms, Millis, QueueId, QueueName, Receipt,
    ReceiptFailure, Retry, StreamEnd, Timestamp,
};
use tokio::sync::{mpsc, oneshot};

use super::consumers::{ConnectedConsumer, DeliveryChannel, WithdrawnDeliveries};
use super::delivery::{DeliveryBatch, OpenedStream};
use super::progress::StreamProgress;
use super::slot::NewConsumer;
use super::unsent::{UnsentCounters, UnsentShares};
use crate::batch::{Batch, CHUNK_MESSAGES, Outgoing, prepare_response};
use crate::call::Reply;
use crate::dispatch::types::{ConsumerOptions, FailedReceipt};
use crate::error::BrokerError;
use crate::leases::ParsedReceipts;
use crate::limits::CallerName;
use crate::state::State;
use crate::stats::recent::QueueEvent;
use bbq_types::Disconnect;

/// The maximum number of streams checked for overdue unsent batches in one step of the event loop. Most
/// checks find nothing to withdraw.
const WITHDRAW_CHECKS_MAX: usize = 8192;
/// The number of leases after which one step looks for no further stalled worker.
const EXAMINED_LEASES_MAX: usize = 10_000;
/// How often the consumers that wait for memory are looked at. No event reports that memory is free.
const ADMISSION_INTERVAL: Millis = Millis(5);

/// A consumer that is gone, and whose leases must be released or detached.
#[derive(Clone, Copy)]
struct Departure {
    lease_owner: LeaseOwnerId,
    disconnect: Disconnect,
    /// Whether the worker is known to have been running more than one message.
    ran_several: bool,
    /// When the worker was found stalled, if it was before this.
    stalled_since: Option<Timestamp>,
}

impl Departure {
    /// Call this while the consumer is still registered.
    fn new(state: &State, lease_owner: LeaseOwnerId, disconnect: Disconnect) -> Self {
        let ran_several = disconnect != Disconnect::Server && state.consumers().has_other_work(lease_owner);
        Self {
            lease_owner,
            disconnect,
            ran_several,
            stalled_since: state.consumers().stalled_since(lease_owner),
        }
    }

    /// Releases or detaches one chunk of the leases. Returns whether more may remain.
    fn release_chunk(&mut self, state: &mut State, batch: &mut Batch) -> bool {
        let lease_owner = self.lease_owner;
        let Some((queue, kind)) = state.engine().find_lease_owner(lease_owner) else { return false };
        // This is remembered, because the last chunk may have a single lease.
        self.ran_several = self.ran_several || state.engine().may_run_several(queue, lease_owner);
        let crash = if self.ran_several { StreamEnd::Crash } else { StreamEnd::CrashAlone };
        let is_connected = state.consumers().queue_of(lease_owner).is_some();
        let (end, wait) = match self.disconnect {
            Disconnect::Closed => (crash, Millis(state.settings().session_reconnect_ms)),
            Disconnect::Silent if self.ran_several && is_connected => (StreamEnd::Stall, LEASE_MAX),
            Disconnect::Silent => (crash, LEASE_MAX),
            Disconnect::Server => (StreamEnd::Server, Millis(state.settings().session_grace_ms)),
        };
        // A stalled worker has started none of the messages that it has got since.
        let got_all_since =
            |at| state.engine().stream_leases(queue, lease_owner).all(|(_, it)| it.granted_at >= at);
        let end = if self.stalled_since.is_some_and(got_all_since) { StreamEnd::Unstarted } else { end };
        let limit = CHUNK_MESSAGES;
        let has_grace = self.disconnect == Disconnect::Server && matches!(kind, LeaseOwner::Stream(_));
        if has_grace || state.engine().is_session_owner(queue, lease_owner) {
            let outcome = state.apply(batch, Command::Detach { queue, lease_owner, end, wait, limit });
            return outcome == Outcome::Detached { messages: limit.into() };
        }
        state.apply(batch, Command::Release { queue, lease_owner, end, limit });
        state.engine().find_lease_owner(lease_owner).is_some()
    }
}

/// Connects and disconnects consumers, and releases the leases of those that are gone.
pub(crate) struct Streams {
    unsent_shares: Arc<UnsentShares>,
    /// When the consumers that wait for memory are next looked at.
    next_admission_at: Timestamp,
    /// How each stream ended whose unsent deliveries are still being withdrawn.
    withdrawing: HashMap<LeaseOwnerId, Departure>,
    /// Disconnected consumers whose leases are not all released or detached yet.
    releases: VecDeque<Departure>,
    /// The next lease of an earlier epoch's plain stream that has yet to get its grace.
    next_old_lease: Option<LeaseCursor>,
    /// Whether the broker is draining, in which case new consumers are refused.
    draining: bool,
    /// The callers of `drain`, which are notified once draining is complete.
    drain_waiters: Vec<oneshot::Sender<()>>,
}

impl Streams {
    pub(crate) fn new(unsent_shares: Arc<UnsentShares>) -> Self {
        Self {
            unsent_shares,
            next_admission_at: Timestamp::default(),
            withdrawing: HashMap::new(),
            releases: VecDeque::new(),
            next_old_lease: Some(LeaseCursor::START),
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

    /// Whether [`Self::grant_grace_chunk`] has work left. Until it is done, no lease may expire.
    pub(crate) fn is_granting_grace(&self) -> bool {
        self.next_old_lease.is_some()
    }

    /// Lets one chunk of the leases of earlier epochs' plain streams last until the end of the grace. That shortens
    /// most, and lengthens those whose worker had no server to ack to. A worker can extend them as usual.
    pub(crate) fn grant_grace_chunk(&mut self, state: &mut State, batch: &mut Batch) {
        let Some(cursor) = self.next_old_lease else { return };
        let (leases, next) = state.engine().old_plain_leases(cursor, CHUNK_MESSAGES as usize);
        self.next_old_lease = next;
        let duration = Some(state.engine().record().sessions_until.since(batch.now));
        for (queue, lease_refs) in leases {
            state.apply(batch, Command::Extend { queue, lease_refs, duration });
        }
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
        let failures = resume_session(state, batch, queue, lease_owner, options, &mut slot);
        let (channel, receiver) = mpsc::unbounded_channel();
        let unsent = self.unsent_shares.new_counters(caller, lease_owner);
        let consumer =
            new_consumer(queue, batch.now, options, Arc::clone(&unsent), DeliveryChannel::Stream(channel));
        register(state, lease_owner, slot, consumer);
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
        register(state, lease_owner, NewConsumer::polling(options.credit), consumer);
        None
    }

    /// When the sessions of earlier epochs lose their leases, or the next unsent batch is overdue, or a
    /// stream's leases must be examined.
    pub(crate) fn next_deadline(&self, state: &State) -> Option<Timestamp> {
        let engine = state.engine();
        let old_sessions_deadline = engine.has_old_sessions().then(|| engine.record().sessions_until);
        let consumers = state.consumers();
        let deadlines = [
            old_sessions_deadline,
            self.next_admission(),
            consumers.unsent_batches.next_deadline(),
            consumers.recall_timers.next_deadline(),
            consumers.stall_timers.next_deadline(),
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Deals with the deliveries that have not started, whose expiry would count as an attempt. Returns whether
    /// none is left, so that leases may expire.
    pub(crate) fn protect_undelivered(&mut self, state: &mut State, batch: &mut Batch) -> bool {
        self.withdraw_unsent(state, batch) && detach_stalled(state, batch)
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
            on_sent(state, lease_owner);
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
        disconnect: Disconnect,
    ) {
        if self.withdrawing.contains_key(&lease_owner) {
            // A drain has already ended the stream.
            return;
        }
        let mut departure = Departure::new(state, lease_owner, disconnect);
        state.consumers_mut().record_lost_stream(lease_owner);
        // Another consumer may take over, for example as the single active one.
        state.wake_queue_of(lease_owner);
        match state.consumers_mut().unregister(lease_owner) {
            Some(ConnectedConsumer { queue, identity, channel: DeliveryChannel::Stream(_), .. }) => {
                state.record_event(batch.now, queue, QueueEvent::ConsumerLeft(identity), 1);
            }
            Some(_) => {}
            // The broker had already closed the stream or completed the call.
            None => departure.disconnect = Disconnect::Server,
        }
        self.depart(state, batch, departure);
    }

    /// Requeues the unsent deliveries of a consumer that is gone, and then releases or detaches its other leases.
    fn depart(&mut self, state: &mut State, batch: &mut Batch, departure: Departure) {
        let lease_owner = departure.lease_owner;
        if state.consumers_mut().unsent_batches.on_disconnect(lease_owner) {
            self.withdrawing.insert(lease_owner, departure);
            self.withdraw_unsent(state, batch);
        } else {
            self.release_leases(state, batch, departure);
        }
    }

    /// Closes all consumers and refuses new ones. `done` is notified once their leases are released or
    /// detached.
    pub(crate) fn drain(&mut self, state: &mut State, batch: &mut Batch, done: oneshot::Sender<()>) {
        self.draining = true;
        for lease_owner in state.consumers().ids() {
            let departure = Departure::new(state, lease_owner, Disconnect::Server);
            state.consumers_mut().fail(batch, lease_owner, BrokerError::Draining);
            self.depart(state, batch, departure);
        }
        self.drain_waiters.push(done);
    }

    /// Handles the first chunk of a disconnected consumer's leases now if the batch has budget left, and
    /// leaves the rest for later.
    fn release_leases(&mut self, state: &mut State, batch: &mut Batch, mut departure: Departure) {
        if !batch.has_budget() || departure.release_chunk(state, batch) {
            self.releases.push_back(departure);
        }
    }

    /// Releases or detaches one pending chunk. Returns `false` if there was none.
    pub(crate) fn release_next_chunk(&mut self, state: &mut State, batch: &mut Batch) -> bool {
        let Some(mut departure) = self.releases.pop_front() else { return false };
        if departure.release_chunk(state, batch) {
            self.releases.push_back(departure);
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
            let (replica, consumers) = state.replica_and_consumers();
            let is_ordered = |queue| replica.engine.queue(queue).is_some_and(Queue::is_ordered);

            let Some(withdrawn) = consumers.unsent_batches.withdraw(batch.now, CHUNK_MESSAGES, is_ordered)
            else {
                return true;
            };
            let WithdrawnDeliveries { queue, lease_refs, disconnected } = withdrawn;
            if !lease_refs.is_empty() {
                let retry = Retry::Unstarted;
                let reason = "".into();
                state.apply(batch, Command::Nack { queue, lease_refs, retry, reason });
            }
            if let Some(departure) = disconnected.and_then(|id| self.withdrawing.remove(&id)) {
                self.release_leases(state, batch, departure);
            }
        }
        state.consumers().unsent_batches.next_deadline().is_none_or(|at| at > batch.now)
    }
}

/// Registers a consumer and schedules its queue.
fn register(state: &mut State, id: LeaseOwnerId, slot: NewConsumer, consumer: ConnectedConsumer) {
    state.consumers_mut().register(id, slot, consumer);
    state.wake_queue_of(id);
    if state.consumers().can_stall(id) {
        state.consumers_mut().stall_timers.set(id, Timestamp::default());
    }
}

/// Resumes a session: transfers to the new stream the leases whose receipts the consumer presented, and
/// records them in `slot`. Closes the session's previous stream if that is still connected. Returns the
/// receipts whose leases are lost.
fn resume_session(
    state: &mut State,
    batch: &mut Batch,
    queue: QueueId,
    lease_owner: LeaseOwnerId,
    options: &ConsumerOptions,
    slot: &mut NewConsumer,
) -> Vec<FailedReceipt> {
    let Some(session) = options.consumer.session else { return Vec::new() };
    if let Some(previous_stream) = state.consumers().stream_of_session(queue, session) {
        state.consumers_mut().close(batch, previous_stream, BrokerError::SessionTaken);
    }
    let parsed = ParsedReceipts::new(queue, &options.receipts);
    let Some(settings) = state.engine().queue(queue).map(Queue::settings) else { return Vec::new() };
    if parsed.lease_refs.is_empty() && !state.engine().has_session(queue, session) {
        return parsed.into_failures(Vec::new());
    }
    let terms = LeaseTerms {
        lease_owner: LeaseOwner::Stream(lease_owner),
        duration: options.lease_duration.unwrap_or(settings.default_lease()),
        is_final: false,
        consumer: options.consumer.clone(),
    };
    let command = Command::Resume { queue, terms, lease_refs: parsed.lease_refs.clone() };
    let Outcome::Resumed(Resumed { kept_credit, failures }) = state.apply(batch, command) else {
        return Vec::new();
    };
    slot.held = kept_credit;
    parsed.into_failures(failures)
}

/// Treats a stalled worker like one whose connection has fallen silent, so that the crash rule decides which
/// attempts count. Returns whether no such worker remains; until then no lease may be expired.
fn detach_stalled(state: &mut State, batch: &mut Batch) -> bool {
    let mut examined = 0;
    while examined < EXAMINED_LEASES_MAX && batch.has_budget() {
        let Some(stream) = state.consumers_mut().stall_timers.pop_due(batch.now) else { break };
        let Some(queue) = state.consumers().queue_of(stream) else {
            continue;
        };
        let leases = state.engine().stream_leases(queue, stream).inspect(|_| examined += 1);
        let (expiring, others): (Vec<_>, Vec<_>) =
            leases.map(|(_, lease)| lease).partition(|lease| lease.deadline <= batch.now);
        let next_deadline = others.iter().map(|lease| lease.deadline).min();
        // A worker that still renews has only given up this message, and a timeout can come before the first renewal.
        let has_stalled = state.consumers().progress(stream).is_some_and(|progress| {
            progress.has_stopped_renewing(batch.now)
                && expiring.iter().any(|lease| {
                    progress.has_renewed() || lease.granted_at.after(lease.duration) <= lease.deadline
                })
        });
        let consumers = state.consumers();
        let is_crash = match consumers.progress(stream) {
            // Any of its jobs may have frozen the worker.
            Some(_) if !consumers.holds_prefetched(stream) => {
                has_stalled
                    && (consumers.has_other_work(stream) || state.engine().may_run_several(queue, stream))
            }
            // It may hold hundreds of prefetched messages that it never started.
            _ => !expiring.is_empty(),
        };
        if is_crash {
            if Departure::new(state, stream, Disconnect::Silent).release_chunk(state, batch) {
                state.consumers_mut().stall_timers.set(stream, batch.now);
            }
        } else if let Some(deadline) = next_deadline
            && state.consumers().can_stall(stream)
        {
            state.consumers_mut().stall_timers.set(stream, deadline);
        }
        if has_stalled {
            state.consumers_mut().on_stall(stream, batch.now);
        }
    }
    state.consumers().stall_timers.next_deadline().is_none_or(|at| at > batch.now)
}

/// Ends the deliveries to the streams that hold `receipts`. Each of them ends once it holds nothing.
pub(crate) fn leave(
    state: &mut State,
    batch: &mut Batch,
    name: &QueueName,
    receipts: &[Result<Receipt, ReceiptFailure>],
) -> Result<(), BrokerError> {
    let queue = state.queue_id(name)?;
    for lease_ref in ParsedReceipts::new(queue, receipts).lease_refs {
        if let Some(stream) = state.engine().stream_of_lease(queue, lease_ref) {
            state.consumers_mut().begin_leaving(batch, stream);
        }
    }
    // Another consumer may take over, as the single active one or because it is no longer throttled.
    state.wake_queue(queue);
    Ok(())
}

/// Schedules a consumer again after its transport has taken some deliveries.
pub(crate) fn on_sent(state: &mut State, lease_owner: LeaseOwnerId) {
    state.consumers_mut().on_sent(lease_owner);
    state.wake_queue_of(lease_owner);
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
    let progress = options.status.map(|_| StreamProgress::default());
    ConnectedConsumer { queue, lease_duration, identity, connected_at, unsent, channel, progress }
}
