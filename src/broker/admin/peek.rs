//! Looks inside: messages in every state, whose bodies a thread of its own reads within a bound, and leases.

use std::collections::BTreeSet;

use bbq_engine::Queue;
use bbq_store::{Lookup, ReadError, Reader, Store};
use bbq_types::{DeliveryState, DeliveryStatus, QueueId, Sequence, StoredMessage, SubQueue, SubQueueId};

use crate::broker::error::BrokerError;
use crate::broker::types::{LeaseView, MessageState, Page, PeekedMessage, Reply, Window};

/// The most tracked messages that one look passes over, so that a search for rare ones does not hold up the broker.
const LOOK_MAX: usize = 16_384;
/// Behind every message.
const END: Sequence = Sequence(u64::MAX);

impl MessageState {
    /// Where a tracked message stands. Untracked ones are ready.
    fn of(delivery_state: &DeliveryState) -> Self {
        match &delivery_state.status {
            DeliveryStatus::Ready => Self::Ready,
            DeliveryStatus::Delayed { .. } => Self::Delayed,
            DeliveryStatus::Leased(_) => Self::Leased,
            DeliveryStatus::Blocked | DeliveryStatus::Deleted => Self::Blocked,
            DeliveryStatus::Dead { .. } => Self::Dead,
        }
    }
}

pub(crate) fn peek(
    store: &Store,
    queue: &Queue,
    window: &Window<Sequence>,
    state: Option<MessageState>,
    bytes: usize,
    reply: Reply<Page<PeekedMessage, Sequence>>,
) -> PeekJob {
    let id = queue.record().id;
    let Page { items: found, next } = tracked(queue, window, |sequence, delivery_state| {
        let behind = delivery_state.is_ready() && queue.waits_for_key(sequence);
        let its = if behind { MessageState::Blocked } else { MessageState::of(delivery_state) };
        let wanted = state.is_none_or(|state| state == its);
        wanted.then(|| {
            let message = in_memory(store, SubQueueId::new(id, delivery_state.sub_queue), sequence);
            PeekHit {
                sequence,
                sub_queue: delivery_state.sub_queue,
                state: its,
                delivery_state: Some(delivery_state.clone()),
                message,
            }
        })
    });
    let horizon = next.unwrap_or(END);
    let mut job = PeekJob { found, horizon, ..PeekJob::new(reply, id, window.count, bytes) };
    add_blocked(store, queue, window.from, state, &mut job);
    if state.is_none_or(|state| state == MessageState::Ready) {
        add_untracked(store, queue, window.from, &mut job);
    }
    job
}

fn in_memory(store: &Store, sub_queue: SubQueueId, sequence: Sequence) -> Option<StoredMessage> {
    match store.lookup(sub_queue, sequence) {
        Lookup::Hot(message) => Some(message),
        Lookup::Cold | Lookup::Gone => None,
    }
}

/// Adds what was stepped over in a BY_KEY queue, as many as may be shown.
fn add_blocked(store: &Store, queue: &Queue, from: Sequence, state: Option<MessageState>, job: &mut PeekJob) {
    let sub_queue = SubQueue::default();
    let mut shown = 0;
    for (looked, (sequence, _, open)) in queue.blocked_from(from).enumerate() {
        if looked == LOOK_MAX || shown > job.count {
            job.horizon = job.horizon.min(sequence);
            return;
        }
        let its = if open { MessageState::Ready } else { MessageState::Blocked };
        if state.is_some_and(|state| state != its) {
            continue;
        }
        shown += 1;
        let message = in_memory(store, SubQueueId::new(job.queue, sub_queue), sequence);
        job.found.push(PeekHit { sequence, sub_queue, state: its, delivery_state: None, message });
    }
}

/// A look at the first message that was never leased and does not wait for a delay.
pub(crate) fn oldest(store: &Store, queue: &Queue, reply: Reply<Page<PeekedMessage, Sequence>>) -> PeekJob {
    let mut job = PeekJob::new(reply, queue.record().id, 1, 1);
    add_untracked(store, queue, Sequence(0), &mut job);
    add_blocked(store, queue, Sequence(0), None, &mut job);
    if let Some((sequence, sub_queue)) = first_due(queue) {
        let message = in_memory(store, SubQueueId::new(job.queue, sub_queue), sequence);
        job.found.push(PeekHit {
            sequence,
            sub_queue,
            state: MessageState::Ready,
            delivery_state: None,
            message,
        });
    }
    job
}

/// The next message whose delay is over and that was never leased, unless many that came back go before it.
pub(crate) fn first_due(queue: &Queue) -> Option<(Sequence, SubQueue)> {
    const LOOKS: usize = 16;
    let mut next = queue
        .requeued()
        .take(LOOKS)
        .filter_map(|(_, sequence)| Some((sequence, queue.delivery_state(sequence)?)));
    next.find(|(_, delivery_state)| delivery_state.attempt.0 == 0)
        .map(|(sequence, delivery_state)| (sequence, delivery_state.sub_queue))
}

/// Adds as many messages of each lane that are in memory as may be shown, and says what to read of it.
fn add_untracked(store: &Store, queue: &Queue, from: Sequence, job: &mut PeekJob) {
    for (priority, record) in queue.record().sub_queues.non_empty() {
        let sub_queue = SubQueue::of(priority);
        let (id, from) = (SubQueueId::new(job.queue, sub_queue), record.cursor.max(from));
        let until = store.cold_end(id);
        if from < until {
            job.cold.push((id, from, until));
            let mut deleted = queue.deleted_from(priority, from).take_while(|&sequence| sequence < until);
            job.deleted.extend(deleted.by_ref().take(LOOK_MAX));
            job.horizon = deleted.next().map_or(job.horizon, |next| job.horizon.min(next));
        }
        let mut hot = store.hot_from(id, from);
        let shown = hot.by_ref().take(LOOK_MAX).filter(|it| !queue.is_deleted(priority, it.sequence));
        let shown: Vec<_> = shown.take(job.count.saturating_add(1)).collect();
        if shown.len() <= job.count
            && let Some(next) = hot.next()
        {
            job.horizon = job.horizon.min(next.sequence);
        }
        job.found.extend(shown.into_iter().map(|message| PeekHit::untracked(sub_queue, message)));
    }
}

/// A look at these messages, of which some may be gone.
pub(crate) fn find(
    store: &Store,
    queue: &Queue,
    sequences: &[Sequence],
    bytes: usize,
    reply: Reply<Page<PeekedMessage, Sequence>>,
) -> PeekJob {
    let id = queue.record().id;
    let mut job = PeekJob::new(reply, id, sequences.len(), bytes);
    for &sequence in sequences {
        if let Some(delivery_state) = queue.delivery_state(sequence) {
            let (sub_queue, state) = (delivery_state.sub_queue, MessageState::of(delivery_state));
            job.found.push(PeekHit {
                sequence,
                sub_queue,
                state,
                delivery_state: Some(delivery_state.clone()),
                message: None,
            });
        } else if queue.is_blocked(sequence) {
            let (sub_queue, state) = (SubQueue::default(), MessageState::Blocked);
            job.found.push(PeekHit { sequence, sub_queue, state, delivery_state: None, message: None });
        } else {
            // It is in one of them at most. Only the store knows in which.
            let sub_queues =
                queue.record().sub_queues.non_empty().map(|(priority, _)| SubQueue::of(priority));
            let sub_queues = sub_queues.filter(|&sub_queue| queue.is_untracked(sub_queue, sequence));
            let state = MessageState::Ready;
            job.found.extend(sub_queues.map(|sub_queue| PeekHit {
                sequence,
                sub_queue,
                state,
                delivery_state: None,
                message: None,
            }));
        }
    }
    job.found.retain_mut(|found| match store.lookup(SubQueueId::new(id, found.sub_queue), found.sequence) {
        Lookup::Hot(message) => {
            found.message = Some(message);
            true
        }
        Lookup::Cold => true,
        Lookup::Gone => false,
    });
    job.count = job.found.len();
    job
}

impl PeekHit {
    fn untracked(sub_queue: SubQueue, message: StoredMessage) -> Self {
        let (sequence, state) = (message.sequence, MessageState::Ready);
        Self { sequence, sub_queue, state, delivery_state: None, message: Some(message) }
    }
}

/// A page of the leases of a queue.
pub(crate) fn leases(queue: &Queue, window: &Window<Sequence>) -> Page<LeaseView, Sequence> {
    tracked(queue, window, |sequence, delivery_state| {
        let lease = delivery_state.lease()?.clone();
        Some(LeaseView { sequence, attempt: delivery_state.counted_attempts(), lease })
    })
}

/// A page of what `show` makes of tracked messages. Full, at its end, or where enough was looked at.
fn tracked<T>(
    queue: &Queue,
    window: &Window<Sequence>,
    mut show: impl FnMut(Sequence, &DeliveryState) -> Option<T>,
) -> Page<T, Sequence> {
    let mut items = Vec::new();
    for (looked, (&sequence, delivery_state)) in queue.tracked_from(window.from).enumerate() {
        if items.len() == window.count || looked == LOOK_MAX {
            return Page { items, next: Some(sequence) };
        }
        items.extend(show(sequence, delivery_state));
    }
    Page { items, next: None }
}

impl PeekJob {
    fn new(reply: Reply<Page<PeekedMessage, Sequence>>, queue: QueueId, count: usize, bytes: usize) -> Self {
        let (found, cold, deleted) = (Vec::new(), Vec::new(), BTreeSet::new());
        Self { reply, found, cold, deleted, count, horizon: END, queue, bytes }
    }

    /// Reads the bodies that are on disk and answers. Returns at once.
    pub(crate) fn start(mut self, reader: Reader) {
        // If the reader fails, whoever asked is told that the broker has stopped.
        drop(reader.spawn_blocking(move |reader| {
            let page = self.gather(reader).and_then(|next| page(reader, &mut self, next));
            let page = page.map_err(|error| {
                tracing::error!(%error, "messages could not be read for a peek");
                BrokerError::Read
            });
            let _ = self.reply.send(page);
        }));
    }

    /// Adds what is on disk of the lanes; says where the next page begins, if there is one. What lies at or past the horizon was not
    /// looked at in full.
    fn gather(&mut self, reader: &Reader) -> Result<Option<Sequence>, ReadError> {
        for (sub_queue, from, until) in std::mem::take(&mut self.cold) {
            let messages = reader.scan(sub_queue, (from, until), self.count.saturating_add(1), self.bytes)?;
            let Some(last) = messages.last().map(|message| message.sequence) else { continue };
            if last.next() < until {
                self.horizon = self.horizon.min(last.next());
            }
            let messages = messages.into_iter().filter(|message| !self.deleted.contains(&message.sequence));
            self.found.extend(messages.map(|message| PeekHit::untracked(sub_queue.sub_queue, message)));
        }
        self.found.sort_by_key(|found| found.sequence);
        let end = self.found.partition_point(|found| found.sequence < self.horizon).min(self.count);
        let next = self.found.get(end).map_or(self.horizon, |found| found.sequence.min(self.horizon));
        self.found.truncate(end);
        Ok((next < END).then_some(next))
    }
}

/// As much as fits. What is gone by now is left out.
fn page(
    reader: &Reader,
    job: &mut PeekJob,
    next: Option<Sequence>,
) -> Result<Page<PeekedMessage, Sequence>, ReadError> {
    let (mut items, mut bytes) = (Vec::new(), 0);
    for PeekHit { sequence, sub_queue, state, delivery_state, message } in &mut job.found {
        let message = match message.take() {
            Some(message) => Some(message),
            None => reader.get_many(SubQueueId::new(job.queue, *sub_queue), &[*sequence])?.pop().flatten(),
        };
        let Some(message) = message else { continue };
        bytes += message.content.0.len();
        if bytes > job.bytes && !items.is_empty() {
            return Ok(Page { items, next: Some(*sequence) });
        }
        items.push(PeekedMessage {
            sub_queue: *sub_queue,
            message,
            state: *state,
            delivery_state: delivery_state.take(),
        });
    }
    Ok(Page { items, next })
}

/// A peek whose bodies are still to be read from disk, by a reader of its own.
pub(crate) struct PeekJob {
    pub(crate) reply: Reply<Page<PeekedMessage, Sequence>>,
    /// The matches found so far, by sequence. There may be more than the page needs.
    pub(crate) found: Vec<PeekHit>,
    /// Untracked messages of lanes, from where to where, that are on disk.
    pub(crate) cold: Vec<(SubQueueId, Sequence, Sequence)>,
    /// Those among them that were deleted.
    pub(crate) deleted: BTreeSet<Sequence>,
    /// How many are wanted.
    pub(crate) count: usize,
    /// The search of tracked messages went up to here.
    pub(crate) horizon: Sequence,
    pub(crate) queue: QueueId,
    /// How much all of it may be.
    pub(crate) bytes: usize,
}

/// A message that a peek is to show.
pub(crate) struct PeekHit {
    pub(crate) sequence: Sequence,
    pub(crate) sub_queue: SubQueue,
    pub(crate) state: MessageState,
    pub(crate) delivery_state: Option<DeliveryState>,
    pub(crate) message: Option<StoredMessage>,
}
