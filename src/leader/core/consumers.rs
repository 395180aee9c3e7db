//! Consumers: Subscribe streams and waiting Receive calls, and the queues they wait at.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bbq_types::{
    Consumer as Who, Credit, Duration, LeaseOwner, LeaseOwnerId, LeaseTerms, QueueId, SessionId,
};
use tokio::sync::mpsc;

use super::unsettled::Unsettled;
use crate::leader::calls::error::BrokerError;
use crate::leader::calls::parcel::Parcel;
use crate::leader::calls::request::{Feed, Reply};
use crate::leader::dispatch::{Dispatch, Unsent};
use crate::leader::prefetch::read_ahead::{ReadAhead, Total};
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
    Stream(mpsc::UnboundedSender<Feed>),
    Receive { reply: Reply<Parcel> },
}

/// A queue that has consumers.
pub(crate) struct QueueConsumers {
    /// Whose consumer was there first. What is out counts for this name, if it counts for nobody yet.
    pub(crate) caller: CallerName,
    pub(crate) dispatch: Dispatch,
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
            dispatch: Dispatch::default(),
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
                DeliveryChannel::Stream(line) => _ = line.send(Feed::End(why.clone())),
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
