//! Removes messages whose time to live (TTL) has ended, and deleted messages that have reached the front of
//! their queue.
//!
//! Only the *heads* of each priority have a timer: its first requeued message, and its first *untracked*
//! (never yet dispatched) message. Any other expired message is removed when it becomes a head. The
//! dispatcher checks every message as well, so an expired message is never leased.
//!
//! A head that is only on disk is read once and then cached. At most one such read is in flight.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use bbq_engine::{Outcome, Queue};
use bbq_store::{Lookup, Pressure};
use bbq_types::{
    Command, Duration, MessageRef, Priority, QueueId, Sequence, StoredMessage, SubQueue, SubQueueId,
    Timestamp,
};

use crate::broker::batch::Batch;
use crate::broker::error::Stopped;
use crate::broker::events::{BrokerEvent, DiskRead, ReadKind, ReadRequest, ReadResult};
use crate::broker::state::State;

/// The maximum number of messages of one queue that expire in one step of the event loop.
const EXPIRED_MAX: usize = 4096;
/// The maximum number of queues whose expiry timers fire in one step of the event loop.
const QUEUES_MAX: usize = 1024;
/// The number of dead messages in a queue at which background expiry pauses. Expired messages become dead
/// ones, which use memory and would pile up if the dead-letter queue is missing.
const DEAD_MAX: u64 = 4096;
/// The maximum number of untracked messages that one read fetches, once the head is known to have expired.
const UNTRACKED_READ_MAX: usize = 4096;
/// The maximum number of requeued messages that one read fetches.
const REQUEUED_READ_MAX: usize = 256;

/// The expiry timers of all queues in which messages can expire.
#[derive(Debug, Default)]
pub(crate) struct Expiry {
    /// For each queue, when its earliest head expires.
    timers: BTreeSet<(Timestamp, QueueId)>,
    queues: HashMap<QueueId, QueueExpiry>,
    /// Queues to check again when the read in flight completes, because they need a read of their own.
    awaiting_read: BTreeSet<QueueId>,
    is_read_in_flight: bool,
}

#[derive(Debug, Default)]
struct QueueExpiry {
    timer: Option<Timestamp>,
    heads: BTreeMap<(Priority, ReadKind), Head>,
}

/// A head: `sequence` is the first message at or after `from`.
#[derive(Clone, Copy, Debug)]
struct Head {
    from: Sequence,
    sequence: Sequence,
    info: TtlInfo,
}

/// What is needed to expire a message without reading it again.
#[derive(Clone, Copy, Debug)]
struct TtlInfo {
    size: u32,
    published_at: Timestamp,
    /// The message's own TTL, if it has one.
    own_ttl: Option<Duration>,
}

/// The result of checking a queue's heads.
#[derive(Debug, Default)]
struct ExpiryCheck {
    /// The maximum number of messages that may expire in this check.
    limit: usize,
    expired: Vec<MessageRef>,
    next_expiry: Option<Timestamp>,
    heads: BTreeMap<(Priority, ReadKind), Head>,
    /// The read that is needed before the check can continue.
    request: Option<ReadRequest>,
}

impl Expiry {
    /// When the earliest timer fires.
    fn first_timer(&self) -> Option<Timestamp> {
        self.timers.first().map(|&(at, _)| at)
    }

    /// Removes a queue's expiry timer and cached heads.
    fn remove_queue(&mut self, queue: QueueId) {
        if let Some(QueueExpiry { timer: Some(at), .. }) = self.queues.remove(&queue) {
            self.timers.remove(&(at, queue));
        }
        self.awaiting_read.remove(&queue);
    }

    fn set_queue(&mut self, queue: QueueId, queue_expiry: QueueExpiry) {
        self.remove_queue(queue);
        self.timers.extend(queue_expiry.timer.map(|at| (at, queue)));
        self.queues.insert(queue, queue_expiry);
    }

    /// When the next message expires. `None` while the memtable is too full for the resulting writes.
    pub(crate) fn next_expiry(&self, state: &State) -> Option<Timestamp> {
        self.first_timer().filter(|_| !matches!(state.store().pressure(), Pressure::Leases))
    }

    /// Checks the queues whose timers have fired.
    pub(crate) fn expire_due(&mut self, state: &mut State, batch: &mut Batch) {
        if self.next_expiry(state).is_none_or(|at| at > batch.now) {
            return;
        }
        let due = self.timers.iter().take_while(|(at, _)| *at <= batch.now).take(QUEUES_MAX);
        let due: Vec<_> = due.copied().collect();
        for (_, id) in due {
            // The next entry handles the rest.
            if batch.bytes() >= state.settings().entry_bytes || !batch.has_budget() {
                break;
            }
            self.expire_overdue_heads(state, batch, id, None);
        }
    }

    /// Expires a queue's overdue heads and sets its timer. `read` is a completed read for this queue, if any.
    pub(crate) fn expire_overdue_heads(
        &mut self,
        state: &mut State,
        batch: &mut Batch,
        id: QueueId,
        read: Option<&ReadResult>,
    ) {
        let Some(queue) = state.engine().queue(id).filter(|queue| queue.may_expire()) else {
            return self.remove_queue(id);
        };
        let limit = expiry_limit(queue);
        if limit == 0 {
            // The queue is scheduled again once some of its dead messages have moved.
            return self.set_queue(id, QueueExpiry::default());
        }
        let ExpiryCheck { expired, next_expiry, heads, request, .. } =
            self.check_heads(state, queue, batch.now, limit, read);
        self.set_queue(id, QueueExpiry { timer: next_expiry, heads });
        if !expired.is_empty() {
            expire(state, batch, id, expired);
        }
        match request {
            Some(_) if self.is_read_in_flight => _ = self.awaiting_read.insert(id),
            Some(request) => {
                self.is_read_in_flight = true;
                batch.start_read(DiskRead::Messages { queue: id, request, event: BrokerEvent::ExpiryRead });
            }
            None => {}
        }
    }

    /// Continues the check that requested this read, and then the checks that waited for it.
    pub(crate) fn on_expiry_read(
        &mut self,
        state: &mut State,
        batch: &mut Batch,
        read: &ReadResult,
    ) -> Result<(), Stopped> {
        self.is_read_in_flight = false;
        state.verify_read(read)?;
        self.expire_overdue_heads(state, batch, read.queue, Some(read));
        while !self.is_read_in_flight
            && let Some(id) = self.awaiting_read.pop_first()
        {
            self.expire_overdue_heads(state, batch, id, None);
        }
        Ok(())
    }

    fn check_heads(
        &self,
        state: &State,
        queue: &Queue,
        now: Timestamp,
        limit: usize,
        read: Option<&ReadResult>,
    ) -> ExpiryCheck {
        let mut check = ExpiryCheck { limit, ..ExpiryCheck::default() };
        for priority in queue.ready_priorities() {
            self.check_requeued(state, queue, priority, now, read, &mut check);
            self.check_untracked(state, queue, priority, now, read, &mut check);
        }
        check
    }

    fn check_requeued(
        &self,
        state: &State,
        queue: &Queue,
        priority: Priority,
        now: Timestamp,
        read: Option<&ReadResult>,
        check: &mut ExpiryCheck,
    ) {
        let key = (priority, ReadKind::Tracked);
        for sequence in queue.tracked_ready_of(priority) {
            let sub_queue = queue
                .delivery_state(sequence)
                .map_or(SubQueue::default(), |delivery_state| delivery_state.sub_queue);
            let Some(info) = self.requeued_ttl_info(state, queue, sub_queue, sequence, read) else {
                return check.request_read(|| self.plan_requeued_read(state, queue, sub_queue, sequence));
            };
            if !check.try_expire(queue, now, key, Head { from: sequence, sequence, info }) {
                return;
            }
        }
    }

    /// The [`TtlInfo`] of a requeued message, or `None` if it must be read from disk.
    fn requeued_ttl_info(
        &self,
        state: &State,
        queue: &Queue,
        sub_queue: SubQueue,
        sequence: Sequence,
        read: Option<&ReadResult>,
    ) -> Option<TtlInfo> {
        let id = queue.record().id;
        if let Lookup::Hot(message) = state.store().lookup(SubQueueId::new(id, sub_queue), sequence) {
            return Some(TtlInfo::of(queue, &message));
        }
        let heads = self.queues.get(&id).map(|queue_expiry| &queue_expiry.heads);
        let head = heads.and_then(|heads| heads.get(&(sub_queue.priority(), ReadKind::Tracked)));
        if let Some(head) = head.filter(|head| head.sequence == sequence) {
            return Some(head.info);
        }
        let read_ahead = state.consumers().read_ahead(id).and_then(|buffer| buffer.get(sub_queue, sequence));
        let read = read.filter(|read| read.sub_queue == sub_queue).and_then(|read| {
            let messages = read.messages.as_ref().ok()?;
            messages.iter().find(|message| message.sequence == sequence)
        });
        read_ahead.or(read).map(|message| TtlInfo::of(queue, message))
    }

    /// A read of the requeued message `first` and of the on-disk messages that follow it.
    fn plan_requeued_read(
        &self,
        state: &State,
        queue: &Queue,
        sub_queue: SubQueue,
        first: Sequence,
    ) -> ReadRequest {
        let id = SubQueueId::new(queue.record().id, sub_queue);
        let is_cold = |sequence: &Sequence| {
            queue
                .delivery_state(*sequence)
                .map_or(SubQueue::default(), |delivery_state| delivery_state.sub_queue)
                == sub_queue
                && matches!(state.store().lookup(id, *sequence), Lookup::Cold)
        };
        let following =
            queue.tracked_ready_of(sub_queue.priority()).skip_while(|&sequence| sequence != first);
        let mut bytes = 0;
        let fits = |sequence: &Sequence| {
            bytes += queue
                .delivery_state(*sequence)
                .map_or(0, |delivery_state| usize::try_from(delivery_state.size).unwrap_or(0));
            *sequence == first || bytes <= state.settings().read_ahead_bytes
        };
        let sequences = following.take_while(is_cold).take(REQUEUED_READ_MAX).take_while(fits).collect();
        ReadRequest::Tracked { sub_queue, sequences }
    }

    fn check_untracked(
        &self,
        state: &State,
        queue: &Queue,
        priority: Priority,
        now: Timestamp,
        read: Option<&ReadResult>,
        check: &mut ExpiryCheck,
    ) {
        let (record, key) = (queue.sub_queue(priority), (priority, ReadKind::Untracked));
        let sub_queue = SubQueueId::new(queue.record().id, SubQueue::of(priority));
        let cold_end = state.store().cold_end(sub_queue);
        let (mut from, mut remaining) = (record.cursor, record.messages);
        while remaining > 0 && from < cold_end {
            let Some(head) = self.untracked_head(state, queue, sub_queue, from, read) else {
                // Read only the head at first; read in bulk once it turns out to have expired.
                let read_in_bulk = read.is_some() && !check.expired.is_empty();
                let (messages, bytes) = if read_in_bulk {
                    (UNTRACKED_READ_MAX, state.settings().read_ahead_bytes)
                } else {
                    (1, 1)
                };
                let until = cold_end;
                return check.request_read(|| ReadRequest::Untracked {
                    sub_queue: sub_queue.sub_queue,
                    from,
                    until,
                    messages,
                    bytes,
                });
            };
            if !check.try_expire(queue, now, key, head) {
                return;
            }
            from = head.sequence.next();
            remaining -= 1;
        }
        if remaining == 0 {
            return;
        }
        for message in state.store().hot_from(sub_queue, from) {
            let (sequence, info) = (message.sequence, TtlInfo::of(queue, &message));
            if !check.try_expire(queue, now, key, Head { from: sequence, sequence, info }) {
                return;
            }
        }
    }

    /// The first on-disk untracked message at or after `from`, or `None` if it must be read.
    fn untracked_head(
        &self,
        state: &State,
        queue: &Queue,
        sub_queue: SubQueueId,
        from: Sequence,
        read: Option<&ReadResult>,
    ) -> Option<Head> {
        let heads = self.queues.get(&sub_queue.queue).map(|queue_expiry| &queue_expiry.heads);
        let cached =
            heads.and_then(|heads| heads.get(&(sub_queue.sub_queue.priority(), ReadKind::Untracked)));
        if let Some(head) = cached.filter(|head| head.from <= from && from <= head.sequence) {
            return Some(Head { from, ..*head });
        }
        let buffer = state.consumers().read_ahead(sub_queue.queue);
        let read_ahead = buffer.and_then(|buffer| buffer.first_untracked_from(sub_queue.sub_queue, from));
        let read = read.filter(|result| {
            result.kind == ReadKind::Untracked
                && result.sub_queue == sub_queue.sub_queue
                && result.first <= from
        });
        let read = read.and_then(|read| {
            let messages = read.messages.as_ref().ok()?;
            messages.get(messages.partition_point(|message| message.sequence < from))
        });
        let message = read_ahead.or(read)?;
        Some(Head { from, sequence: message.sequence, info: TtlInfo::of(queue, message) })
    }
}

impl TtlInfo {
    fn of(queue: &Queue, message: &StoredMessage) -> Self {
        let StoredMessage { sequence, published_at, content } = message;
        let may_have_ttl = *sequence < queue.record().message_ttl_end;
        let own_ttl =
            may_have_ttl.then(|| content.envelope()).flatten().and_then(|envelope| envelope.time_to_live);
        Self { size: content.size(), published_at: *published_at, own_ttl }
    }
}

/// How many of a queue's messages may expire in the background right now.
fn expiry_limit(queue: &Queue) -> usize {
    if queue.settings().dead_letter_queue.is_none() {
        return EXPIRED_MAX;
    }
    usize::try_from(DEAD_MAX.saturating_sub(queue.depth().dead)).unwrap_or(EXPIRED_MAX)
}

/// Removes or dead-letters expired messages.
pub(crate) fn expire(state: &mut State, batch: &mut Batch, queue: QueueId, candidates: Vec<MessageRef>) {
    if let Outcome::Expired { messages } = state.apply(batch, Command::Expire { queue, candidates }) {
        metrics::counter!("bbq_messages_expired_total").increment(messages);
    }
}

/// Whether a message's TTL has ended.
pub(crate) fn is_expired(queue: &Queue, message: &StoredMessage, now: Timestamp) -> bool {
    let TtlInfo { published_at, own_ttl, .. } = TtlInfo::of(queue, message);
    queue.settings().expires_at(published_at, own_ttl).is_some_and(|at| at <= now)
}

impl ExpiryCheck {
    /// Expires a head if it is overdue or deleted, and returns `true`. Otherwise caches the head, sets the
    /// timer for its expiry, and returns `false`.
    fn try_expire(&mut self, queue: &Queue, now: Timestamp, key: (Priority, ReadKind), head: Head) -> bool {
        let Head { sequence, info: TtlInfo { size, published_at, own_ttl }, .. } = head;
        let expires_at = queue.settings().expires_at(published_at, own_ttl);
        let is_overdue = expires_at.is_some_and(|at| at <= now) || queue.is_deleted(key.0, sequence);
        if is_overdue && self.expired.len() < self.limit {
            self.expired.push(MessageRef { sequence, size, priority: key.0 });
            return true;
        }
        // If the head is overdue but `limit` was reached, the timer is in the past and fires immediately.
        self.next_expiry = self.next_expiry.into_iter().chain(expires_at).min();
        self.heads.insert(key, head);
        false
    }

    fn request_read(&mut self, request: impl FnOnce() -> ReadRequest) {
        if self.request.is_none() {
            self.request = Some(request());
        }
    }
}
