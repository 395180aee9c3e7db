//! The credit of one consumer: how many more messages and bytes it may hold.
//!
//! Its limit is what it has asked for, less the slots that its worker has reported as busy. Beyond the limit it
//! may hold a [prefetch](super::prefetch).

use std::sync::Arc;

use bbq_types::{Consumer, Credit, Millis, SessionId, WorkerId};

use super::prefetch::Prefetch;
use super::unsent::UnsentCounters;
use crate::dispatch::types::{WorkerState, WorkerStatus};

/// The longest round trip that is allowed for before a message is recalled.
const ROUND_TRIP_MAX: Millis = Millis(250);

/// A consumer that joins a queue.
#[derive(Clone, Debug)]
pub struct NewConsumer {
    /// The most that it may hold at once. With zero messages, it gets no new ones.
    pub limit: Credit,
    /// The most messages that it may hold beyond `limit` while it settles quickly.
    pub prefetch_max: u32,
    /// How many messages it processes concurrently; 0 if undeclared.
    pub concurrency: u32,
    /// The credit that its resumed leases use.
    pub held: Credit,
    /// Whether it is a Receive call, which gets only one batch.
    pub is_polling: bool,
    pub identity: Arc<Consumer>,
    /// Set if its session sends heartbeats.
    pub status: Option<WorkerStatus>,
}

impl NewConsumer {
    /// A consumer that holds nothing yet.
    #[must_use]
    pub fn new(limit: Credit, concurrency: u32) -> Self {
        Self {
            limit,
            prefetch_max: 0,
            concurrency,
            held: Credit::default(),
            is_polling: false,
            identity: Arc::default(),
            status: None,
        }
    }

    /// A Receive call.
    #[must_use]
    pub fn polling(limit: Credit) -> Self {
        Self { is_polling: true, ..Self::new(limit, 0) }
    }
}

/// When the messages of a queue have to start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Start {
    #[default]
    Anytime,
    /// A processing timeout runs from the delivery, and a rate limit counts deliveries. Under a queue's
    /// `max_in_flight`, a message that waits in one worker would keep an idle worker from starting another.
    OnArrival,
}

/// Describes a worker that holds more messages than it has slots for.
#[derive(Clone, Copy, Debug)]
pub(super) struct Surplus {
    pub(super) slots: u32,
    /// How long a lease may outlast its job. An ack can wait for the heartbeat before its own.
    pub(super) ack_delay: Millis,
}

/// The credit of one consumer. [`Self::credit`] bounds its leases, and its unsent deliveries.
#[derive(Debug)]
pub(super) struct ConsumerSlot {
    pub(super) limit: Credit,
    /// The consumer's own limit on messages; see [`Self::update_limit`].
    pub(super) requested_messages: u32,
    pub(super) prefetch: Prefetch,
    /// Whether `ConsumerRing::prefetching` has an entry for the consumer, stale or not.
    pub(super) is_in_prefetching: bool,
    /// How many messages the consumer processes concurrently; 0 if undeclared.
    pub(super) concurrency: u32,
    pub(super) held: Credit,
    /// The latest status, if the consumer's session sends heartbeats.
    status: Option<WorkerStatus>,
    pub(super) unsent: Arc<UnsentCounters>,
    /// The worker whose health the consumer shares.
    pub(super) worker: WorkerId,
    /// [`Consumer::worker_id`], by which its failures are recognized. Differs from `worker` for a stream
    /// without a session.
    pub(super) identity: WorkerId,
    pub(super) session: Option<SessionId>,
    /// A lease has expired or timed out, and the consumer has settled nothing since.
    pub(super) is_stalled: bool,
    pub(super) is_polling: bool,
    pub(super) position: SlotPosition,
    pub(super) join_index: u64,
}

/// Which collection of its queue's ring a consumer is waiting in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SlotPosition {
    Rotation,
    Prefetching,
    ByteLimited,
    /// In no collection, until the consumer settles a message, its transport takes a batch or its pause ends.
    Parked,
}

impl ConsumerSlot {
    pub(super) fn new(
        consumer: &NewConsumer,
        unsent: Arc<UnsentCounters>,
        worker: WorkerId,
        join_index: u64,
    ) -> Self {
        let mut slot = Self {
            limit: consumer.limit,
            requested_messages: consumer.limit.messages,
            prefetch: Prefetch::new(consumer.prefetch_max),
            is_in_prefetching: false,
            concurrency: consumer.concurrency,
            held: consumer.held,
            status: None,
            unsent,
            worker,
            identity: consumer.identity.worker_id(),
            session: consumer.identity.session,
            is_stalled: false,
            is_polling: consumer.is_polling,
            position: SlotPosition::Parked,
            join_index,
        };
        if let Some(status) = consumer.status {
            slot.set_status(status);
        }
        slot
    }

    /// Follows a heartbeat. Call [`Self::update_limit`] afterwards.
    pub(super) fn set_status(&mut self, status: WorkerStatus) {
        if status.state != WorkerState::Working {
            self.end_deliveries();
        }
        self.status = Some(status);
    }

    /// Takes all credit away. This is final, so that no late heartbeat can undo it.
    pub(super) fn end_deliveries(&mut self) {
        self.requested_messages = 0;
        self.limit.messages = 0;
        self.prefetch = Prefetch::new(0);
    }

    /// Sets the limit on messages. If the queue's messages must start on arrival, it is at most `concurrency`.
    pub(super) fn update_limit(&mut self, start: Start) {
        let slots = match self.concurrency {
            concurrency @ 1.. if start == Start::OnArrival => self.requested_messages.min(concurrency),
            _ => self.requested_messages,
        };
        self.limit.messages = slots.saturating_sub(self.busy_slots());
    }

    /// The number of handlers that run without a lease.
    pub(super) fn busy_slots(&self) -> u32 {
        self.status.map_or(0, |status| status.busy_slots)
    }

    /// `None` unless the consumer can be asked to give messages back, and holds more than it has slots for.
    pub(super) fn surplus(&self) -> Option<Surplus> {
        let slots = self.limit.messages;
        let leased = self.held.messages;
        let round_trip = self.prefetch.shortest_lease().unwrap_or_default().min(ROUND_TRIP_MAX);
        let surplus = Surplus { slots, ack_delay: Millis(2 * round_trip.0) };
        (self.status.is_some() && self.requested_messages > 0 && leased > slots).then_some(surplus)
    }

    /// The most that the consumer may hold now.
    pub(super) fn credit(&self) -> Credit {
        Credit { messages: self.limit.messages.saturating_add(self.prefetch.messages()), ..self.limit }
    }

    /// Whether any further message would be prefetched.
    pub(super) fn is_full(&self) -> bool {
        self.held.messages >= self.limit.messages
    }

    pub(super) fn has_message_credit(&self) -> bool {
        self.held.messages < self.credit().messages
    }

    pub(super) fn has_byte_credit(&self, size: u32) -> bool {
        self.held.messages == 0 || u64::from(size) <= self.free_bytes()
    }

    pub(super) fn free_bytes(&self) -> u64 {
        self.limit.bytes.saturating_sub(self.held.bytes)
    }

    pub(super) fn fits(&self, size: u32) -> bool {
        self.has_message_credit() && self.has_byte_credit(size) && self.unsent.fits(self.credit(), size)
    }

    pub(super) fn charge(&mut self, size: u32) {
        self.held.messages += 1;
        self.held.bytes += u64::from(size);
        self.unsent.add(size);
        self.prefetch.on_delivery(self.credit().messages.saturating_sub(self.held.messages));
    }
}
