//! The registry of connected consumers (Subscribe streams and pending Receive calls) and of the deliveries
//! that are in flight to them.
//!
//! A consumer's *credit* is how many messages and bytes it may hold at once. To *settle* a delivery is to ack
//! or nack it.
//!
//! Invariants:
//! - A queue has a [`QueueConsumers`] entry if and only if it has at least one consumer.
//! - A delivery that never left the server does not count as an attempt (see [`UnsentBatches`]).

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;

use bbq_engine::{Effects, EndedLease, Engine, LeaseEnd, Queue};
use bbq_types::{
    Consumer, LeaseOwner, LeaseOwnerId, LeaseRef, LeaseTerms, Millis, QueueId, ReceiptFailure, Sequence,
    SessionId, Timestamp,
};
use tokio::sync::mpsc;

use super::delivery::{Delivery, DeliveryBatch, SendState, StreamEvent, split_into_responses};

use super::progress::StreamProgress;
use super::ring::ConsumerRing;
use super::slot::{ConsumerSlot, NewConsumer};

use super::unsent::UnsentCounters;
use crate::batch::{Batch, Outgoing, prepare_response};
use crate::error::BrokerError;

use crate::call::Reply;

/// How long a message may wait for a slot before it is recalled, and the time between two checks.
pub(super) const RECALL_AFTER: Millis = Millis(50);

pub(super) struct ConnectedConsumer {
    pub(super) queue: QueueId,

    pub(super) lease_duration: Option<Millis>,
    pub(super) identity: Arc<Consumer>,
    pub(super) connected_at: Timestamp,
    pub(super) unsent: Arc<UnsentCounters>,
    pub(super) channel: DeliveryChannel,
    /// Set for a stream whose session sends heartbeats.
    pub(super) progress: Option<StreamProgress>,
}

/// Where a consumer's deliveries are sent. A stream's channel can be unbounded because credit bounds it.
pub(super) enum DeliveryChannel {
    Stream(mpsc::UnboundedSender<StreamEvent>),
    Receive { reply: Reply<DeliveryBatch> },
}

/// The consumers of one queue.
struct QueueConsumers {
    ring: ConsumerRing,
    /// The Receive calls whose wait has ended, each with the time at which it did.
    timed_out_receives: Vec<(LeaseOwnerId, Timestamp)>,
}

/// The connected streams of one worker.
#[derive(Default)]
struct Session {
    streams: BTreeMap<QueueId, LeaseOwnerId>,
    /// Whether a stream has ended with work in progress since the worker last opened one. The streams of a crashed
    /// worker end one after the other, and the last must not appear to have been the only busy one.
    has_lost_busy_stream: bool,
    /// When the worker let a lease expire by not renewing, if it has shown no sign of life since. It cannot report the
    /// handler that has lost that lease, and starts no other.
    stalled_since: Option<Timestamp>,
}

/// All connected consumers.
#[derive(Default)]
pub(crate) struct Consumers {
    by_id: HashMap<LeaseOwnerId, ConnectedConsumer>,
    by_queue: HashMap<QueueId, QueueConsumers>,
    /// The empty rings that remember workers, as between two Receive calls.
    empty_rings: HashMap<QueueId, ConsumerRing>,
    /// The length of `empty_rings` at which those that are no longer needed are swept out.
    empty_rings_sweep_at: usize,
    /// The sessions that have a connected stream.
    sessions: HashMap<SessionId, Session>,
    /// The streams that end once they hold nothing.
    leaving: BTreeSet<LeaseOwnerId>,

    pub(super) unsent_batches: UnsentBatches,
    /// The streams that hold more messages than they have slots for.
    pub(super) recall_timers: StreamTimers,
    /// No later than the first deadline of each stream for which [`Self::can_stall`] holds.
    pub(super) stall_timers: StreamTimers,
}

impl Consumers {
    pub(super) fn register(&mut self, id: LeaseOwnerId, mut slot: NewConsumer, consumer: ConnectedConsumer) {
        if self.empty_rings.len() > self.empty_rings_sweep_at {
            self.empty_rings.retain(|_, ring| ring.is_worth_keeping(consumer.connected_at));
            self.empty_rings_sweep_at = 2 * self.empty_rings.len();
        }
        slot.identity = Arc::clone(&consumer.identity);
        let queue_consumers = self.by_queue.entry(consumer.queue).or_insert_with(|| QueueConsumers {
            ring: self.empty_rings.remove(&consumer.queue).unwrap_or_default(),

            timed_out_receives: Vec::new(),
        });
        queue_consumers.ring.join(id, &slot, Arc::clone(&consumer.unsent));
        if let Some(session) = consumer.identity.session {
            let session = self.sessions.entry(session).or_default();
            session.streams.insert(consumer.queue, id);
            session.has_lost_busy_stream = false;
            session.stalled_since = None;
        }
        self.by_id.insert(id, consumer);
    }

    /// Unregisters a consumer. Its leases are not affected.
    pub(super) fn unregister(&mut self, id: LeaseOwnerId) -> Option<ConnectedConsumer> {
        let consumer = self.by_id.remove(&id)?;
        self.leaving.remove(&id);
        if let Some(session_id) = consumer.identity.session
            && let Some(session) = self.sessions.get_mut(&session_id)
        {
            session.streams.remove(&consumer.queue);
            if session.streams.is_empty() {
                self.sessions.remove(&session_id);
            }
            self.recall_timers.clear(id);
            self.stall_timers.clear(id);
        }
        if let Some(queue_consumers) = self.by_queue.get_mut(&consumer.queue) {
            queue_consumers.ring.leave(id);
            if queue_consumers.ring.is_empty() {
                if queue_consumers.ring.is_worth_keeping(consumer.connected_at) {
                    self.empty_rings.insert(consumer.queue, std::mem::take(&mut queue_consumers.ring));
                }
                self.by_queue.remove(&consumer.queue);
            }
        }
        Some(consumer)
    }

    /// Tells a stream's session that the stream has been lost. Call it before [`Self::unregister`].
    pub(super) fn record_lost_stream(&mut self, id: LeaseOwnerId) {
        if self.is_busy(id)
            && let Some(session) = self.consumer(id).and_then(|consumer| consumer.identity.session)
        {
            self.sessions.entry(session).and_modify(|session| session.has_lost_busy_stream = true);
        }
    }

    /// Whether the worker of a stream runs anything besides the messages that are leased to that stream.
    pub(super) fn has_other_work(&self, id: LeaseOwnerId) -> bool {
        let session = self.consumer(id).and_then(|consumer| self.sessions.get(&consumer.identity.session?));
        session.is_some_and(|session| {
            session.has_lost_busy_stream
                || session.stalled_since.is_some()
                || self.slot(id).is_some_and(|slot| slot.busy_slots() > 0)
                || session.streams.values().any(|&other| other != id && self.is_busy(other))
        })
    }

    /// See [`Session::stalled_since`].
    pub(super) fn stalled_since(&self, id: LeaseOwnerId) -> Option<Timestamp> {
        self.sessions.get(&self.consumer(id)?.identity.session?)?.stalled_since
    }

    pub(super) fn on_stall(&mut self, id: LeaseOwnerId, now: Timestamp) {
        if let Some(session) = self.consumer(id).and_then(|consumer| consumer.identity.session) {
            self.sessions.entry(session).and_modify(|session| _ = session.stalled_since.get_or_insert(now));
        }
    }

    pub(super) fn end_stall(&mut self, session: SessionId) {
        self.sessions.entry(session).and_modify(|session| session.stalled_since = None);
    }

    fn is_busy(&self, id: LeaseOwnerId) -> bool {
        self.slot(id).is_some_and(|slot| slot.held.messages > 0 || slot.busy_slots() > 0)
    }

    /// Whether the expiry of a stream's lease can be the fault of the worker, rather than of that message.
    pub(super) fn can_stall(&self, id: LeaseOwnerId) -> bool {
        self.progress(id).is_some() || self.holds_prefetched(id)
    }

    pub(super) fn holds_prefetched(&self, id: LeaseOwnerId) -> bool {
        self.queue_of(id).and_then(|queue| self.ring(queue)).is_some_and(|ring| ring.holds_prefetched(id))
    }

    fn slot(&self, id: LeaseOwnerId) -> Option<&ConsumerSlot> {
        self.ring(self.queue_of(id)?)?.slot(id)
    }

    /// The terms for a consumer's next leases.
    pub(super) fn lease_terms(&self, id: LeaseOwnerId, queue: &Queue) -> Option<LeaseTerms> {
        let consumer = self.by_id.get(&id)?;
        let settings = queue.settings();
        let (lease_owner, default_duration) = match (&consumer.channel, consumer.identity.session) {
            (DeliveryChannel::Stream(_), None) => (LeaseOwner::Stream(id), settings.plain_stream_lease()),
            (DeliveryChannel::Stream(_), Some(_)) => (LeaseOwner::Stream(id), settings.default_lease()),
            (DeliveryChannel::Receive { .. }, _) => (LeaseOwner::Receive(id), settings.default_lease()),
        };
        let sends_heartbeats = consumer.progress.is_some();
        Some(LeaseTerms {
            lease_owner,
            duration: consumer.lease_duration.unwrap_or(default_duration),
            consumer: Arc::clone(&consumer.identity),
            is_final: queue.at_most_once() && !sends_heartbeats,
        })
    }

    pub(crate) fn len(&self) -> usize {
        self.by_id.len()
    }

    pub(crate) fn queue_of(&self, id: LeaseOwnerId) -> Option<QueueId> {
        self.consumer(id).map(|consumer| consumer.queue)
    }

    pub(crate) fn is_connected(&self, id: LeaseOwnerId) -> bool {
        self.consumer(id).is_some()
    }

    pub(super) fn consumer(&self, id: LeaseOwnerId) -> Option<&ConnectedConsumer> {
        self.by_id.get(&id)
    }

    /// The connected stream of a session, if any.
    pub(crate) fn stream_of_session(&self, queue: QueueId, session: SessionId) -> Option<LeaseOwnerId> {
        self.sessions.get(&session)?.streams.get(&queue).copied()
    }

    pub(super) fn ring_mut(&mut self, queue: QueueId) -> Option<&mut ConsumerRing> {
        self.by_queue.get_mut(&queue).map(|queue_consumers| &mut queue_consumers.ring)
    }

    pub(crate) fn ids_of_queue(&self, queue: QueueId) -> Vec<LeaseOwnerId> {
        self.by_queue
            .get(&queue)
            .map_or_default(|queue_consumers| queue_consumers.ring.consumer_ids().collect())
    }

    /// The queues that have consumers, in no particular order.
    pub(crate) fn queues(&self) -> impl Iterator<Item = QueueId> {
        self.by_queue.keys().copied()
    }

    /// Who a consumer is, when it connected, and whether it is a Receive call.
    pub(crate) fn describe(&self, id: LeaseOwnerId) -> Option<(Arc<Consumer>, Timestamp, bool)> {
        let ConnectedConsumer { identity, connected_at, channel, .. } = self.by_id.get(&id)?;
        Some((Arc::clone(identity), *connected_at, matches!(channel, DeliveryChannel::Receive { .. })))
    }

    pub(super) fn ids(&self) -> Vec<LeaseOwnerId> {
        self.by_id.keys().copied().collect()
    }

    pub(crate) fn ring(&self, queue: QueueId) -> Option<&ConsumerRing> {
        self.by_queue.get(&queue).map(|queue_consumers| &queue_consumers.ring)
    }

    pub(super) fn progress(&self, id: LeaseOwnerId) -> Option<&StreamProgress> {
        self.by_id.get(&id)?.progress.as_ref()
    }

    pub(super) fn progress_mut(&mut self, id: LeaseOwnerId) -> Option<&mut StreamProgress> {
        self.by_id.get_mut(&id)?.progress.as_mut()
    }

    /// Records that a worker renews its leases until `deadline`. That may restore leases that it had lost.
    pub(super) fn on_renewal(&mut self, id: LeaseOwnerId, deadline: Timestamp) {
        if let Some(progress) = self.progress_mut(id) {
            progress.on_renewal(deadline);
            self.stall_timers.set(id, deadline);
        }
    }

    /// Has a stream checked for messages to recall, if it holds more than it has slots for.
    pub(super) fn watch_for_recall(&mut self, now: Timestamp, queue: QueueId, id: LeaseOwnerId) {
        if self.ring(queue).is_some_and(|ring| ring.surplus(id).is_some()) {
            self.recall_timers.set(id, now.after(RECALL_AFTER));
        }
    }

    /// Adds deliveries for a consumer to the batch. This completes a Receive call, even with no deliveries.
    pub(super) fn deliver(&mut self, batch: &mut Batch, id: LeaseOwnerId, deliveries: Vec<Delivery>) {
        if let Some(deadline) = deliveries.first().and_then(|delivery| delivery.lease_expires_at)
            && let Some(consumer) = self.by_id.get(&id).filter(|it| it.identity.session.is_some())
        {
            let queue = consumer.queue;
            if self.can_stall(id) {
                self.stall_timers.set(id, deadline);
            }
            self.watch_for_recall(batch.now, queue, id);
        }
        let Some(ConnectedConsumer { channel, unsent, progress, .. }) = self.by_id.get_mut(&id) else {
            return;
        };
        match channel {
            DeliveryChannel::Stream(stream) => {
                for deliveries in self.unsent_batches.split_and_track(id, unsent, deliveries) {
                    let number = progress.as_mut().map_or_default(|it| it.on_response(batch.now));
                    batch.send_after_commit(to_stream(
                        stream.clone(),
                        StreamEvent::DeliveryBatch(deliveries, number),
                    ));
                }
            }
            DeliveryChannel::Receive { .. } => {
                let deliveries = self.unsent_batches.track_batch(id, unsent, deliveries);
                if let Some(DeliveryChannel::Receive { reply }) =
                    self.unregister(id).map(|consumer| consumer.channel)
                {
                    batch.send_after_commit(prepare_response(reply, Ok(deliveries)));
                }
            }
        }
    }

    /// Follows a command's changes to leases: returns and charges credit, and notifies each stream of the leases
    /// that it did not end itself.
    pub(crate) fn follow_leases(&mut self, engine: &Engine, batch: &mut Batch, effects: &Effects) {
        for lease in &effects.restored_leases {
            if let Some(ring) = self.ring_mut(lease.queue) {
                ring.on_lease_restored(lease);
            }
        }
        let mut lost: BTreeMap<LeaseOwnerId, Vec<_>> = BTreeMap::new();
        for &lease in &effects.ended_leases {
            if let Some(failure) = self.on_lease_ended(lease, batch.now) {
                lost.entry(lease.lease_owner).or_default().push((lease.receipt, failure));
            }
        }
        for (lease_owner, receipts) in lost {
            self.notify(batch, lease_owner, StreamEvent::Lost(receipts));
        }
        for lease in &effects.ended_leases {
            if matches!(lease.end, LeaseEnd::Expired | LeaseEnd::TimedOut) {
                self.close_if_stuck(engine, batch, lease);
            }
            self.finish_if_left(batch, lease.lease_owner);
        }
    }

    /// Ends a plain stream whose last lease has reached the default bound, as RabbitMQ's `consumer_timeout` does.
    /// Its handler may still be running, so further deliveries would time out unread, and use up their attempts.
    fn close_if_stuck(&mut self, engine: &Engine, batch: &mut Batch, lease: &EndedLease) {
        let id = lease.lease_owner;
        let Some((consumer, queue)) = self.consumer(id).zip(engine.queue(lease.receipt.queue)) else {
            return;
        };
        let has_default_lease = consumer.lease_duration.or(queue.settings().lease_duration).is_none();
        if consumer.identity.session.is_none() && has_default_lease && !self.is_busy(id) {
            let limit = queue.settings().plain_stream_lease().min(lease.held_for);
            self.close(batch, id, BrokerError::ConsumerTimeout { sequence: lease.receipt.sequence, limit });
        }
    }

    /// Records that a message may have been acked after its lease had expired.
    pub(crate) fn on_late_ack(&mut self, queue: QueueId, sequence: Sequence) {
        if let Some(ring) = self.ring_mut(queue) {
            ring.on_ack(sequence);
        }
    }

    /// Returns what to tell the consumer, if it did not end the lease itself.
    fn on_lease_ended(&mut self, mut lease: EndedLease, now: Timestamp) -> Option<ReceiptFailure> {
        if lease.end == LeaseEnd::Released && self.by_id.contains_key(&lease.lease_owner) {
            // See `streams::detach_stalled`.
            lease.end = LeaseEnd::Expired;
        }
        let queue = lease.receipt.queue;
        let ring =
            self.by_queue.get_mut(&queue).map(|it| &mut it.ring).or_else(|| self.empty_rings.get_mut(&queue));
        ring?.on_lease_ended(&lease, now);
        match lease.end {
            LeaseEnd::Expired => Some(ReceiptFailure::Expired),
            LeaseEnd::TimedOut => Some(ReceiptFailure::TimedOut),
            LeaseEnd::Revoked => Some(ReceiptFailure::Superseded),
            LeaseEnd::Deleted => Some(ReceiptFailure::Gone),
            LeaseEnd::Settled | LeaseEnd::Failed | LeaseEnd::Unstarted | LeaseEnd::Released => None,
        }
    }

    /// Records that a Receive call's wait has ended. It is completed when its queue is next dispatched.
    pub(crate) fn on_receive_timeout(&mut self, now: Timestamp, id: LeaseOwnerId) {
        let Some(queue) = self.queue_of(id) else { return };
        self.by_queue.entry(queue).and_modify(|it| it.timed_out_receives.push((id, now)));
    }

    /// Sends an empty response to the Receive calls whose wait ended at least `grace` ago. Returns when that
    /// is so for the next one.
    pub(super) fn complete_timed_out_receives(
        &mut self,
        batch: &mut Batch,
        queue: QueueId,
        grace: Millis,
    ) -> Option<Timestamp> {
        let timed_out = &mut self.by_queue.get_mut(&queue)?.timed_out_receives;
        timed_out.retain(|(id, _)| self.by_id.contains_key(id));
        let completed: Vec<_> = timed_out.extract_if(.., |(_, at)| at.after(grace) <= batch.now).collect();
        let next = timed_out.first().map(|(_, at)| at.after(grace));
        for (id, _) in completed {
            self.deliver(batch, id, Vec::new());
        }
        next
    }

    /// Sends an event to a consumer, if it is a connected stream.
    pub(crate) fn notify(&self, batch: &mut Batch, id: LeaseOwnerId, event: StreamEvent) {
        if let Some(DeliveryChannel::Stream(stream)) = self.by_id.get(&id).map(|consumer| &consumer.channel) {
            batch.send_after_commit(to_stream(stream.clone(), event));
        }
    }

    /// Puts a consumer back into the rotation after it has sent some deliveries.
    pub(crate) fn on_sent(&mut self, id: LeaseOwnerId) {
        let Some(queue) = self.queue_of(id) else { return };
        if let Some(ring) = self.ring_mut(queue) {
            ring.readmit(id);
        }
    }

    /// Ends the consumers of a queue that has been deleted.
    pub(crate) fn close_queue(&mut self, batch: &mut Batch, queue: QueueId, error: &BrokerError) {
        for id in self.ids_of_queue(queue) {
            self.close(batch, id, error.clone());
        }
    }

    /// Ends a consumer's stream or call with `error`. Does not release the consumer's leases.
    pub(crate) fn close(&mut self, batch: &mut Batch, id: LeaseOwnerId, error: BrokerError) {
        self.unsent_batches.withdraw_all(id);
        self.fail(batch, id, error);
    }

    /// Like [`Self::close`], but leaves the unsent deliveries to the caller.
    pub(super) fn fail(&mut self, batch: &mut Batch, id: LeaseOwnerId, error: BrokerError) {
        match self.unregister(id).map(|consumer| consumer.channel) {
            Some(DeliveryChannel::Stream(stream)) => {
                batch.send_after_commit(to_stream(stream, StreamEvent::End(error)));
            }
            Some(DeliveryChannel::Receive { reply }) => {
                batch.send_after_commit(prepare_response(reply, Err(error)));
            }
            None => {}
        }
    }

    /// Ends a stream with OK once `batch` is committed. Does not release its leases.
    pub(super) fn finish(&mut self, batch: &mut Batch, id: LeaseOwnerId) {
        self.unsent_batches.withdraw_all(id);
        if let Some(ConnectedConsumer { channel, .. }) = self.unregister(id) {
            batch.send_after_commit(Outgoing::Response(Box::new(move || drop(channel))));
        }
    }

    /// Ends the deliveries to a stream, and the stream itself once it holds nothing.
    pub(super) fn begin_leaving(&mut self, batch: &mut Batch, id: LeaseOwnerId) {
        let Some(ring) = self.queue_of(id).and_then(|queue| self.ring_mut(queue)) else { return };
        ring.end_deliveries(id);
        self.leaving.insert(id);
        self.finish_if_left(batch, id);
    }

    fn finish_if_left(&mut self, batch: &mut Batch, id: LeaseOwnerId) {
        if self.leaving.contains(&id) && self.slot(id).is_some_and(|slot| slot.held.messages == 0) {
            self.finish(batch, id);
        }
    }

    /// Fails every consumer with `error` immediately, bypassing the outbox. Called when the broker stops.
    pub(crate) fn close_all(&mut self, error: &BrokerError) {
        for (_, consumer) in self.by_id.drain() {
            // A send fails only if the consumer has already disconnected.
            match consumer.channel {
                DeliveryChannel::Stream(channel) => _ = channel.send(StreamEvent::End(error.clone())),
                DeliveryChannel::Receive { reply } => _ = reply.send(Err(error.clone())),
            }
        }
        self.by_queue.clear();
        self.sessions.clear();
        (self.recall_timers, self.stall_timers) = Default::default();
    }
}

/// If the stream is gone by the time that the event is sent, its `Disconnected` event requeues the messages.
fn to_stream(stream: mpsc::UnboundedSender<StreamEvent>, event: StreamEvent) -> Outgoing {
    Outgoing::Response(Box::new(move || _ = stream.send(event)))
}

/// When each stream's leases must next be examined.
#[derive(Debug, Default)]
pub(super) struct StreamTimers {
    by_stream: HashMap<LeaseOwnerId, Timestamp>,
    by_time: BTreeSet<(Timestamp, LeaseOwnerId)>,
}

impl StreamTimers {
    /// Sets a stream's timer to `at`, unless it is already earlier.
    pub(super) fn set(&mut self, stream: LeaseOwnerId, at: Timestamp) {
        if self.by_stream.get(&stream).is_none_or(|&current| at < current) {
            self.clear(stream);
            self.by_stream.insert(stream, at);
            self.by_time.insert((at, stream));
        }
    }

    pub(super) fn clear(&mut self, stream: LeaseOwnerId) {
        if let Some(at) = self.by_stream.remove(&stream) {
            self.by_time.remove(&(at, stream));
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Timestamp> {
        self.by_time.first().map(|&(at, _)| at)
    }

    pub(super) fn pop_due(&mut self, now: Timestamp) -> Option<LeaseOwnerId> {
        let &(_, stream) = self.by_time.first().filter(|&&(at, _)| at <= now)?;
        self.clear(stream);
        Some(stream)
    }
}

/// The minimum number of entries at which `UnsentBatches` sweeps out idle streams.
const STREAMS_SWEEP_MIN: usize = 1024;

/// The delivery batches that may not have been sent yet, by consumer.
///
/// An unsent batch is withdrawn when its leases expire or its consumer disconnects, so that its deliveries do
/// not count as attempts. A stream sends its batches in order, so one timer per stream suffices. A Receive
/// call is treated as a stream with one batch.
#[derive(Debug, Default)]
pub(super) struct UnsentBatches {
    streams: HashMap<LeaseOwnerId, StreamBatches>,
    /// One timer per connected stream, set no later than the lease deadline of its first unsent batch.
    timers: BTreeSet<(Timestamp, LeaseOwnerId)>,
    /// Disconnected streams that still have batches to withdraw.
    disconnected: VecDeque<LeaseOwnerId>,
    /// The length of `streams` at which idle streams are swept out.
    sweep_at: usize,
}

/// One stream's batches that may not have been sent yet.
#[derive(Debug)]
struct StreamBatches {
    queue: QueueId,
    /// The batches in send order, each with its withdrawal deadline. Deadlines never decrease.
    batches: VecDeque<(Timestamp, Arc<SendState>)>,
    /// The stream's timer in `UnsentBatches::timers`; `None` once it has disconnected.
    timer: Option<Timestamp>,
}

/// Deliveries that were withdrawn before being sent, and must be requeued.
pub(super) struct WithdrawnDeliveries {
    pub(super) queue: QueueId,
    pub(super) lease_refs: Vec<LeaseRef>,
    /// Set if the stream has disconnected and these were its last unsent deliveries.
    pub(super) disconnected: Option<LeaseOwnerId>,
}

impl UnsentBatches {
    /// Splits deliveries into batches of one response each, and tracks them.
    pub(super) fn split_and_track(
        &mut self,
        lease_owner: LeaseOwnerId,
        unsent: &Arc<UnsentCounters>,
        deliveries: Vec<Delivery>,
    ) -> impl Iterator<Item = DeliveryBatch> {
        split_into_responses(deliveries)
            .map(move |deliveries| self.track_batch(lease_owner, unsent, deliveries))
    }

    /// Wraps deliveries in a single batch, and tracks it.
    pub(super) fn track_batch(
        &mut self,
        lease_owner: LeaseOwnerId,
        unsent: &Arc<UnsentCounters>,
        deliveries: Vec<Delivery>,
    ) -> DeliveryBatch {
        let first = deliveries.first().map(|delivery| (delivery.receipt.queue, delivery.lease_expires_at));
        let batch = DeliveryBatch::new(deliveries, Arc::clone(unsent));
        if let (Some((queue, Some(deadline))), Some(send_state)) = (first, batch.send_state()) {
            self.add(lease_owner, queue, deadline, Arc::clone(send_state));
        }
        batch
    }

    fn add(
        &mut self,
        lease_owner: LeaseOwnerId,
        queue: QueueId,
        deadline: Timestamp,
        send_state: Arc<SendState>,
    ) {
        self.sweep_idle();
        let Self { streams, timers, .. } = self;
        let stream = streams.entry(lease_owner).or_insert_with(|| StreamBatches {
            queue,
            batches: VecDeque::new(),
            timer: None,
        });
        if stream.timer.is_none_or(|at| deadline < at) {
            if let Some(at) = stream.timer.replace(deadline) {
                timers.remove(&(at, lease_owner));
            }
            timers.insert((deadline, lease_owner));
        }
        while stream.batches.pop_front_if(|(_, first)| !first.is_waiting()).is_some() {}
        // If the lease duration was shortened, withdraw earlier batches together with this one.
        for (earlier, _) in stream.batches.iter_mut().rev().take_while(|(earlier, _)| *earlier > deadline) {
            *earlier = deadline;
        }
        stream.batches.push_back((deadline, send_state));
    }

    /// Sweeps out streams that have sent everything. A sweep is needed because no event reports that a
    /// Receive call has completed.
    fn sweep_idle(&mut self) {
        if self.streams.len() < self.sweep_at.max(STREAMS_SWEEP_MIN) {
            return;
        }
        let timers = &mut self.timers;
        self.streams.retain(|&lease_owner, StreamBatches { batches, timer, .. }| {
            let Some(at) = *timer else { return true };
            let has_unsent = batches.back().is_some_and(|(_, last)| last.is_waiting());
            has_unsent || !timers.remove(&(at, lease_owner))
        });
        self.sweep_at = 2 * self.streams.len();
    }

    /// Marks a stream as disconnected. Returns whether it has unsent batches, which must be withdrawn before
    /// its other leases are released.
    pub(super) fn on_disconnect(&mut self, lease_owner: LeaseOwnerId) -> bool {
        let Some(stream) = self.streams.get_mut(&lease_owner) else { return false };
        if let Some(at) = stream.timer.take() {
            self.timers.remove(&(at, lease_owner));
        }
        let has_unsent = stream.batches.back().is_some_and(|(_, last)| last.is_waiting());
        if has_unsent {
            self.disconnected.push_back(lease_owner);
        } else {
            self.streams.remove(&lease_owner);
        }
        has_unsent
    }

    /// Withdraws all unsent batches of a stream that the server is closing.
    pub(super) fn withdraw_all(&mut self, lease_owner: LeaseOwnerId) {
        let Some(stream) = self.streams.remove(&lease_owner) else { return };
        if let Some(at) = stream.timer {
            self.timers.remove(&(at, lease_owner));
        }
        for (_, send_state) in stream.batches {
            send_state.withdraw();
        }
    }

    /// When `withdraw` next has work to do.
    pub(super) fn next_deadline(&self) -> Option<Timestamp> {
        if self.disconnected.is_empty() {
            self.timers.first().map(|&(at, _)| at)
        } else {
            Some(Timestamp::default())
        }
    }

    /// Withdraws about `limit` overdue deliveries of one stream. Returns `None` if no stream is overdue.
    pub(super) fn withdraw(
        &mut self,
        now: Timestamp,
        limit: u32,
        is_ordered: impl Fn(QueueId) -> bool,
    ) -> Option<WithdrawnDeliveries> {
        let disconnected = self.disconnected.front().copied();
        let first_overdue =
            || self.timers.first().filter(|&&(at, _)| at <= now).map(|&(_, lease_owner)| lease_owner);
        let lease_owner = disconnected.or_else(first_overdue)?;
        let Some(stream) = self.streams.get_mut(&lease_owner) else {
            debug_assert!(false, "a stream with a timer must have an entry");
            return None;
        };
        let queue = stream.queue;
        let limit = usize::try_from(limit).unwrap_or(usize::MAX);
        // In an ordered queue, requeuing a message also revokes later leases. Withdraw all unsent batches
        // there, newest first.
        let withdraw_all = disconnected.is_some() || is_ordered(queue);
        let lease_refs =
            if withdraw_all { stream.withdraw_newest(limit) } else { stream.withdraw_expired(now, limit) };
        let next_deadline = stream.batches.front().map(|&(at, _)| at);
        if let Some(at) = stream.timer {
            self.timers.remove(&(at, lease_owner));
            self.timers.extend(next_deadline.map(|at| (at, lease_owner)));
            stream.timer = next_deadline;
        }
        if next_deadline.is_none() {
            self.streams.remove(&lease_owner);
        }
        let disconnected = if next_deadline.is_none() { disconnected } else { None };
        if disconnected.is_some() {
            self.disconnected.pop_front();
        }
        Some(WithdrawnDeliveries { queue, lease_refs, disconnected })
    }
}

impl StreamBatches {
    /// Withdraws unsent batches, newest first. If fewer than `limit` messages are returned, none remain.
    fn withdraw_newest(&mut self, limit: usize) -> Vec<LeaseRef> {
        let mut lease_refs = Vec::new();
        while lease_refs.len() < limit
            && let Some((_, send_state)) = self.batches.pop_back()
        {
            if !send_state.withdraw() {
                // Batches are sent in order, so the earlier ones were sent too.
                self.batches.clear();
                break;
            }
            lease_refs.extend_from_slice(&send_state.lease_refs);
        }
        lease_refs
    }

    /// Withdraws unsent batches whose leases have expired, oldest first.
    fn withdraw_expired(&mut self, now: Timestamp, limit: usize) -> Vec<LeaseRef> {
        let mut lease_refs = Vec::new();
        while lease_refs.len() < limit
            && let Some((_, send_state)) =
                self.batches.pop_front_if(|(at, send_state)| *at <= now || !send_state.is_waiting())
        {
            if send_state.withdraw() {
                lease_refs.extend_from_slice(&send_state.lease_refs);
            }
        }
        lease_refs
    }
}
