//! Consumers: Subscribe streams and waiting Receive calls, and the queues they wait at.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bbq_engine::{Engine, Queue};
use bbq_types::{
    Attempt, Consumer as Who, CountedAttempts, Credit, Duration, LeaseOwner, LeaseOwnerId, LeaseRef,
    LeaseTerms, QueueId, Sequence, SessionId, Timestamp,
};
use tokio::sync::mpsc;

use super::delivery::{Delivery, DeliveryBatch, SendState, StreamEvent, Unsent, answers};
use super::read_ahead::{ReadAhead, Total};
use super::ring::ConsumerRing;
use crate::broker::error::BrokerError;
use crate::broker::types::Reply;
use crate::limits::CallerName;

/// One consumer.
pub(crate) struct ConnectedConsumer {
    pub(crate) queue: QueueId,
    pub(crate) caller: CallerName,
    pub(crate) lease_duration: Option<Duration>,
    pub(crate) who: Arc<Who>,
    pub(crate) unsent: Arc<Unsent>,
    pub(crate) unsettled: Unsettled,
    pub(crate) line: DeliveryChannel,
}

/// How a consumer gets its messages. The channel of a stream needs no bound of its own: credit bounds what is unsent.
pub(crate) enum DeliveryChannel {
    Stream(mpsc::UnboundedSender<StreamEvent>),
    Receive { reply: Reply<DeliveryBatch> },
}

/// A queue that has consumers.
#[derive(Default)]
pub struct QueueConsumers {
    /// Whose consumer was there first. What is out counts for this name, if it counts for nobody yet.
    pub(crate) caller: CallerName,
    pub dispatch: ConsumerRing,
    pub(crate) ahead: ReadAhead,
    /// How many of its consumers are streams.
    pub(crate) streams: usize,
    /// Receive calls that want an answer now, even an empty one, and how many reads had begun when they said so.
    pub(crate) last_calls: Vec<(LeaseOwnerId, u64)>,
}

/// All consumers, by queue. Always true: a queue is known here if and only if it has a consumer.
#[derive(Default)]
pub(crate) struct Consumers {
    all: HashMap<LeaseOwnerId, ConnectedConsumer>,
    by_queue: HashMap<QueueId, QueueConsumers>,
    /// The stream of each session.
    sessions: HashMap<(QueueId, SessionId), LeaseOwnerId>,
    /// The total that is read ahead for all queues.
    fetched: Total,
}

impl DeliveryChannel {
    /// 1 if it is a stream.
    fn streams(&self) -> usize {
        match self {
            Self::Stream(_) => 1,
            Self::Receive { .. } => 0,
        }
    }
}

impl Consumers {
    /// A consumer comes, holding something already if it came back.
    pub(crate) fn join(
        &mut self,
        id: LeaseOwnerId,
        credit: Credit,
        held: Credit,
        consumer: ConnectedConsumer,
    ) {
        let group = self.by_queue.entry(consumer.queue).or_insert_with(|| QueueConsumers {
            caller: Arc::clone(&consumer.caller),
            dispatch: ConsumerRing::default(),
            ahead: ReadAhead::new(Arc::clone(&self.fetched)),
            streams: 0,
            last_calls: Vec::new(),
        });
        group.dispatch.join(id, credit, held, Arc::clone(&consumer.unsent));
        if consumer.unsettled.is_known() {
            group.dispatch.works_at_once(id);
        }
        group.streams += consumer.line.streams();
        if let Some(session) = consumer.who.session {
            self.sessions.insert((consumer.queue, session), id);
        }
        self.all.insert(id, consumer);
    }

    /// Takes a consumer out of its queue.
    pub(crate) fn leave(&mut self, id: LeaseOwnerId) -> Option<ConnectedConsumer> {
        let consumer = self.all.remove(&id)?;
        if let Some(session) = consumer.who.session {
            self.sessions.remove(&(consumer.queue, session));
        }
        if let Some(group) = self.by_queue.get_mut(&consumer.queue) {
            group.dispatch.leave(id);
            group.streams -= consumer.line.streams();
            if group.dispatch.is_empty() {
                self.by_queue.remove(&consumer.queue);
            }
        }
        Some(consumer)
    }

    /// The offer for a consumer. It uses the queue's lease duration unless the consumer asked for its own.
    pub(crate) fn offer(&self, id: LeaseOwnerId, standard: Duration) -> Option<LeaseTerms> {
        let consumer = self.all.get(&id)?;
        let lease_owner = match consumer.line {
            DeliveryChannel::Stream(_) => LeaseOwner::Stream(id),
            DeliveryChannel::Receive { .. } => LeaseOwner::Receive(id),
        };
        let duration = consumer.lease_duration.unwrap_or(standard);
        Some(LeaseTerms { lease_owner, duration, consumer: Arc::clone(&consumer.who) })
    }

    pub(crate) fn consumer(&self, id: LeaseOwnerId) -> Option<&ConnectedConsumer> {
        self.all.get(&id)
    }

    pub(crate) fn consumer_mut(&mut self, id: LeaseOwnerId) -> Option<&mut ConnectedConsumer> {
        self.all.get_mut(&id)
    }

    /// The stream of a session, if one stands.
    pub(crate) fn of_session(&self, queue: QueueId, session: SessionId) -> Option<LeaseOwnerId> {
        self.sessions.get(&(queue, session)).copied()
    }

    pub(crate) fn of_queue(&self, queue: QueueId) -> Option<&QueueConsumers> {
        self.by_queue.get(&queue)
    }

    pub(crate) fn of_queue_mut(&mut self, queue: QueueId) -> Option<&mut QueueConsumers> {
        self.by_queue.get_mut(&queue)
    }

    pub(crate) fn at(&self, queue: QueueId) -> Vec<LeaseOwnerId> {
        self.by_queue.get(&queue).map(|group| group.dispatch.holders().collect()).unwrap_or_default()
    }

    pub(crate) fn ids(&self) -> Vec<LeaseOwnerId> {
        self.all.keys().copied().collect()
    }

    /// Tells every consumer why it ends.
    pub(crate) fn end_all(&mut self, why: &BrokerError) {
        for (_, consumer) in self.all.drain() {
            // A consumer that is gone needs no reason.
            match consumer.line {
                DeliveryChannel::Stream(line) => _ = line.send(StreamEvent::End(why.clone())),
                DeliveryChannel::Receive { reply } => _ = reply.send(Err(why.clone())),
            }
        }
        self.by_queue.clear();
        self.sessions.clear();
    }

    pub(crate) fn len(&self) -> usize {
        self.all.len()
    }

    /// Bytes that all queues together have read ahead, or are reading.
    pub(crate) fn read_ahead_bytes(&self) -> usize {
        self.fetched.load(Ordering::Relaxed)
    }
}

/// Messages below which nobody looks for those that are settled.
const KNOWN_MIN: usize = 64;

#[derive(Debug, Default)]
pub(crate) struct Unsettled {
    /// How many messages the consumer works on at once; 0 if it does not say.
    concurrency: usize,
    /// How many leases have run out on messages that it worked on, since it last settled one. It is still busy with them, or dead.
    ran_out: usize,
    sent: VecDeque<(Sequence, Attempt)>,
    /// Twice the number of deliveries left after the last sweep for settled ones.
    most: usize,
}

impl Unsettled {
    pub(crate) fn new(concurrency: u32) -> Self {
        let concurrency = usize::try_from(concurrency).unwrap_or(usize::MAX);
        Self { concurrency, ran_out: 0, sent: VecDeque::new(), most: KNOWN_MIN }
    }

    /// Whether it is known what the consumer has begun.
    pub(crate) fn is_known(&self) -> bool {
        self.concurrency > 0
    }

    pub(crate) fn lease_ran_out(&mut self) {
        self.ran_out += 1;
    }

    pub(crate) fn settled_one(&mut self) {
        self.ran_out = 0;
    }

    /// The stream is sent more.
    pub(crate) fn add(
        &mut self,
        queue: Option<&Queue>,
        lease_owner: LeaseOwnerId,
        messages: impl IntoIterator<Item = (Sequence, Attempt)>,
    ) {
        if self.concurrency == 0 {
            return;
        }
        self.sent.extend(messages);
        if self.sent.len() > self.most {
            self.sent.retain(|&sent| queue.is_some_and(|queue| holds(queue, lease_owner, sent)));
            self.most = KNOWN_MIN.max(2 * self.sent.len());
        }
    }

    /// The attempts that count if the consumer is gone.
    pub(crate) fn charged(
        &self,
        engine: &Engine,
        queue: QueueId,
        lease_owner: LeaseOwnerId,
    ) -> CountedAttempts {
        if self.concurrency == 0 {
            return CountedAttempts::All;
        }
        let Some(queue) = engine.queue(queue) else { return CountedAttempts::None };
        let held = self.sent.iter().filter(|&&sent| holds(queue, lease_owner, sent));
        let busy = self.concurrency.saturating_sub(self.ran_out);
        let mut begun: Vec<_> = held.take(busy).map(|&(sequence, _)| sequence).collect();
        begun.sort_unstable();
        CountedAttempts::Only(begun.into())
    }
}

fn holds(queue: &Queue, lease_owner: LeaseOwnerId, (sequence, attempt): (Sequence, Attempt)) -> bool {
    let delivery_state =
        queue.delivery_state(sequence).filter(|delivery_state| delivery_state.attempt == attempt);
    delivery_state
        .and_then(|delivery_state| delivery_state.lease())
        .is_some_and(|lease| lease.lease_owner.id() == lease_owner)
}

/// Streams below which nobody looks for those that have sent everything.
const STREAMS_MIN: usize = 1024;

/// The parcels that streams may not have sent yet.
#[derive(Debug, Default)]
pub(crate) struct UnsentBatches {
    streams: HashMap<LeaseOwnerId, StreamBatches>,
    /// When the first lease of a stream that stands may end, or an earlier one did.
    due: BTreeSet<(Timestamp, LeaseOwnerId)>,
    /// Streams that have ended.
    left: VecDeque<LeaseOwnerId>,
    /// Twice the number of streams left after the last sweep for those that have sent everything.
    most: usize,
}

/// The parcels that one stream may not have sent yet.
#[derive(Debug)]
struct StreamBatches {
    queue: QueueId,
    /// In the order in which they go out, with a time at which they must not any more. It never decreases.
    parcels: VecDeque<(Timestamp, Arc<SendState>)>,
    /// Its place in `due`; none if it has ended.
    due: Option<Timestamp>,
}

pub(crate) struct Withdrawn {
    pub(crate) queue: QueueId,
    pub(crate) lease_refs: Vec<LeaseRef>,
    /// Its stream, if that has ended and has nothing more that is unsent.
    pub(crate) left: Option<LeaseOwnerId>,
}

impl UnsentBatches {
    /// Packs what a stream gets.
    pub(crate) fn pack(
        &mut self,
        lease_owner: LeaseOwnerId,
        unsent: &Arc<Unsent>,
        deliveries: Vec<Delivery>,
    ) -> impl Iterator<Item = DeliveryBatch> {
        answers(deliveries).map(move |deliveries| self.pack_one(lease_owner, unsent, deliveries))
    }

    /// Packs one answer.
    pub(crate) fn pack_one(
        &mut self,
        lease_owner: LeaseOwnerId,
        unsent: &Arc<Unsent>,
        deliveries: Vec<Delivery>,
    ) -> DeliveryBatch {
        let first = deliveries.first().map(|delivery| (delivery.receipt.queue, delivery.lease_expires_at));
        let parcel = DeliveryBatch::new(deliveries, Arc::clone(unsent));
        if let (Some((queue, Some(until))), Some(fate)) = (first, parcel.fate()) {
            self.add(lease_owner, queue, until, Arc::clone(fate));
        }
        parcel
    }

    fn add(&mut self, lease_owner: LeaseOwnerId, queue: QueueId, until: Timestamp, fate: Arc<SendState>) {
        self.forget_sent();
        let Self { streams, due, .. } = self;
        let stream = streams.entry(lease_owner).or_insert_with(|| StreamBatches {
            queue,
            parcels: VecDeque::new(),
            due: None,
        });
        if stream.due.is_none_or(|at| until < at) {
            if let Some(at) = stream.due.replace(until) {
                due.remove(&(at, lease_owner));
            }
            due.insert((until, lease_owner));
        }
        while stream.parcels.pop_front_if(|(_, first)| !first.is_waiting()).is_some() {}
        // Leases became shorter meanwhile. What is in front of this one goes back with it.
        for (earlier, _) in stream.parcels.iter_mut().rev().take_while(|(earlier, _)| *earlier > until) {
            *earlier = until;
        }
        stream.parcels.push_back((until, fate));
    }

    /// Forgets who has sent everything, once there are many: a Receive call that was answered is not heard of again.
    fn forget_sent(&mut self) {
        if self.streams.len() < self.most.max(STREAMS_MIN) {
            return;
        }
        let due = &mut self.due;
        self.streams.retain(|&lease_owner, StreamBatches { parcels, due: at, .. }| {
            let Some(at) = *at else { return true };
            let waits = parcels.back().is_some_and(|(_, last)| last.is_waiting());
            waits || !due.remove(&(at, lease_owner))
        });
        self.most = 2 * self.streams.len();
    }

    /// A stream has ended. Whether it leaves something unsent, which goes back before all else that it held.
    pub(crate) fn leave(&mut self, lease_owner: LeaseOwnerId) -> bool {
        let Some(stream) = self.streams.get_mut(&lease_owner) else { return false };
        if let Some(at) = stream.due.take() {
            self.due.remove(&(at, lease_owner));
        }
        let unsent = stream.parcels.back().is_some_and(|(_, last)| last.is_waiting());
        if unsent {
            self.left.push_back(lease_owner);
        } else {
            self.streams.remove(&lease_owner);
        }
        unsent
    }

    /// The server ends a stream: nothing more of it is sent, and no attempt counts.
    pub(crate) fn end(&mut self, lease_owner: LeaseOwnerId) {
        let Some(stream) = self.streams.remove(&lease_owner) else { return };
        if let Some(at) = stream.due {
            self.due.remove(&(at, lease_owner));
        }
        for (_, fate) in stream.parcels {
            fate.withdraw();
        }
    }

    /// When to look again, if nothing else happens.
    pub(crate) fn next(&self) -> Option<Timestamp> {
        if self.left.is_empty() { self.due.first().map(|&(at, _)| at) } else { Some(Timestamp::default()) }
    }

    /// Withdraws some of what must not be sent any more, about `most` messages of one stream; nothing if that was all.
    pub(crate) fn withdraw(
        &mut self,
        now: Timestamp,
        most: u32,
        is_ordered: impl Fn(QueueId) -> bool,
    ) -> Option<Withdrawn> {
        let left = self.left.front().copied();
        let due = || self.due.first().filter(|&&(at, _)| at <= now).map(|&(_, lease_owner)| lease_owner);
        let lease_owner = left.or_else(due)?;
        let Some(stream) = self.streams.get_mut(&lease_owner) else {
            debug_assert!(false, "a stream that is looked at is known");
            return None;
        };
        let (queue, most) = (stream.queue, usize::try_from(most).unwrap_or(usize::MAX));
        // Where there is an order, what was leased later goes back with what was leased before, and the last goes first.
        let whole = left.is_some() || is_ordered(queue);
        let lease_refs = if whole { stream.withdraw_last(most) } else { stream.withdraw_over(now, most) };
        let next = stream.parcels.front().map(|&(at, _)| at);
        if let Some(at) = stream.due {
            self.due.remove(&(at, lease_owner));
            self.due.extend(next.map(|at| (at, lease_owner)));
            stream.due = next;
        }
        if next.is_none() {
            self.streams.remove(&lease_owner);
        }
        let left = left.filter(|_| next.is_none());
        if left.is_some() {
            self.left.pop_front();
        }
        Some(Withdrawn { queue, lease_refs, left })
    }
}

impl StreamBatches {
    /// The last that wait; if fewer than `most` messages come of it, nothing is left.
    fn withdraw_last(&mut self, most: usize) -> Vec<LeaseRef> {
        let mut lease_refs = Vec::new();
        while lease_refs.len() < most
            && let Some((_, fate)) = self.parcels.pop_back()
        {
            if !fate.withdraw() {
                // Those before it were sent, too.
                self.parcels.clear();
                break;
            }
            lease_refs.extend_from_slice(&fate.lease_refs);
        }
        lease_refs
    }

    /// The first, as far as their leases are over.
    fn withdraw_over(&mut self, now: Timestamp, most: usize) -> Vec<LeaseRef> {
        let mut lease_refs = Vec::new();
        while lease_refs.len() < most
            && let Some((_, fate)) = self.parcels.pop_front_if(|(at, fate)| *at <= now || !fate.is_waiting())
        {
            if fate.withdraw() {
                lease_refs.extend_from_slice(&fate.lease_refs);
            }
        }
        lease_refs
    }
}
