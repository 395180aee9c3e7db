//! Read-only inspection of a queue's messages and leases.
//!
//! A peek has two phases. The broker task collects the matches that are in memory into a [`PendingPeek`]; a
//! blocking thread then reads the rest from disk and sends the response. Both phases are bounded, so a page
//! may be short, or even empty, without being the last one.
//!
//! The engine holds the delivery state of *tracked* messages (leased, requeued, delayed or dead) in memory,
//! unless they are *paged*; see [`Search`]. All other messages are *untracked*, and are found by scanning
//! the store.

pub(crate) mod requests;
pub(crate) mod types;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bbq_engine::{OldestWaiting, Queue};
use bbq_store::{Lookup, ReadError, Reader, Store};
use bbq_types::{
    DeliveryState, DeliveryStatus, Millis, QueueId, QueueName, Sequence, StoredMessage, SubQueue, SubQueueId,
    Timestamp,
};

use self::types::{LeaseView, MessageState, PeekedMessage, Waiting};
use crate::batch::{Outgoing, prepare_response};
use crate::call::{Page, PageRequest, Reply};
use crate::error::BrokerError;
use crate::paging::{Search, Wanted};
use crate::reads::{REPAIR_WAIT_MAX, ReadFn, read_with_repair};
use crate::state::State;
use crate::stats::latency::{delay_of, first_ready_at};

/// The maximum number of messages that one peek scans. Without this limit, a filter with few matches could
/// stall the broker.
const SCAN_MAX: usize = 16_384;
/// A sequence number greater than that of any message.
const SEQUENCE_END: Sequence = Sequence(u64::MAX);

/// A peek whose on-disk messages have not been read yet.
#[derive(Clone)]
pub(crate) struct PendingPeek {
    /// The matches so far. There may be more than one page needs.
    hits: Vec<PeekHit>,
    /// The ranges of untracked messages to read from disk, each as (sub-queue, start, exclusive end).
    cold_ranges: Vec<(SubQueueId, Sequence, Sequence)>,
    /// The messages within those ranges that were deleted, but are still stored.
    deleted: BTreeSet<Sequence>,
    /// Finds the paged matches, if the queue has any pages.
    search: Option<Search>,
    /// The page size in messages.
    count: usize,
    /// The first sequence number that has not been scanned completely. The page must end before it.
    scanned_until: Sequence,
    queue: QueueId,
    /// The page size in bytes.
    bytes_max: usize,
    /// The number of matches that are loaded whatever their size.
    count_min: usize,
    /// The queue's `delay`.
    delay: Millis,
    /// The first untracked message that `delay` holds back.
    delay_barrier: Sequence,
}

/// One match of a peek. `message` is `None` until it has been read from disk.
#[derive(Clone)]
struct PeekHit {
    sequence: Sequence,
    sub_queue: SubQueue,
    state: MessageState,
    delivery_state: Option<DeliveryState>,
    message: Option<StoredMessage>,
}

impl MessageState {
    fn of_tracked(queue: &Queue, sequence: Sequence, delivery_state: &DeliveryState) -> Self {
        let is_blocked = delivery_state.is_ready() && queue.waits_for_key(sequence);
        if is_blocked { Self::Blocked } else { Self::of(delivery_state) }
    }

    fn of_untracked(sequence: Sequence, delay_barrier: Sequence) -> Self {
        if sequence < delay_barrier { Self::Ready } else { Self::Scheduled }
    }
}

/// Plans a peek at the named queue. Its disk reads start once the current batch is committed.
pub(crate) fn plan_for_queue(
    state: &State,
    name: &QueueName,
    reply: Reply<Page<PeekedMessage, Sequence>>,
    plan: impl FnOnce(&Store, &Queue) -> PendingPeek,
) -> Outgoing {
    match state.queue_by_name(name) {
        Ok(queue) => {
            let peek = plan(state.store(), queue);
            Outgoing::Read(Box::new(move |reader| peek.start(reader, reply)))
        }
        Err(error) => prepare_response(reply, Err(error)),
    }
}

/// Plans one page of messages, optionally only those in `state`, with at most `bytes_max` of content.
pub(crate) fn plan_page(
    store: &Store,
    queue: &Queue,
    page_request: &PageRequest<Sequence>,
    state: Option<MessageState>,
    bytes_max: usize,
) -> PendingPeek {
    let id = queue.record().id;
    let Page { items: hits, next } = page_of_tracked(queue, page_request, |sequence, delivery_state| {
        let actual = MessageState::of_tracked(queue, sequence, delivery_state);
        let is_match = state.is_none_or(|state| state == actual);
        is_match.then(|| {
            let message = lookup_in_memory(store, SubQueueId::new(id, delivery_state.sub_queue), sequence);
            PeekHit {
                sequence,
                sub_queue: delivery_state.sub_queue,
                state: actual,
                delivery_state: Some(delivery_state.clone()),
                message,
            }
        })
    });
    let scanned_until = next.unwrap_or(SEQUENCE_END);
    let mut peek =
        PendingPeek { hits, scanned_until, ..PendingPeek::new(queue, page_request.count, bytes_max) };
    add_blocked(store, queue, page_request.from, state, &mut peek);
    add_paged(store, queue, Wanted::Range { from: page_request.from, state, count: peek.count }, &mut peek);
    let untracked = match state {
        None => page_request.from..SEQUENCE_END,
        Some(MessageState::Ready) => page_request.from..peek.delay_barrier,
        Some(MessageState::Scheduled) => page_request.from.max(peek.delay_barrier)..SEQUENCE_END,
        Some(MessageState::Retrying | MessageState::Leased | MessageState::Blocked | MessageState::Dead) => {
            return peek;
        }
    };
    add_untracked(store, queue, untracked, &mut peek);
    peek
}

/// Plans one page of the messages that have failed or died, and are not leased.
pub(crate) fn plan_failed(
    store: &Store,
    queue: &Queue,
    page_request: &PageRequest<Sequence>,
    bytes_max: usize,
) -> PendingPeek {
    let Page { items: hits, next } = page_of_tracked(queue, page_request, |sequence, state| {
        (state.has_failed() && state.lease().is_none()).then(|| {
            let message =
                lookup_in_memory(store, SubQueueId::new(queue.record().id, state.sub_queue), sequence);
            let hit = PeekHit::tracked(sequence, state.clone());
            PeekHit { message, state: MessageState::of_tracked(queue, sequence, state), ..hit }
        })
    });
    let scanned_until = next.unwrap_or(SEQUENCE_END);
    let mut peek =
        PendingPeek { hits, scanned_until, ..PendingPeek::new(queue, page_request.count, bytes_max) };
    add_paged(store, queue, Wanted::Failed { from: page_request.from, count: peek.count }, &mut peek);
    peek
}

fn lookup_in_memory(store: &Store, sub_queue: SubQueueId, sequence: Sequence) -> Option<StoredMessage> {
    match store.lookup(sub_queue, sequence) {
        Lookup::Hot(message) => Some(message),
        Lookup::Cold | Lookup::Gone => None,
    }
}

/// Adds up to a page of blocked messages: those that a BY_KEY queue skipped because their key was busy.
fn add_blocked(
    store: &Store,
    queue: &Queue,
    from: Sequence,
    state: Option<MessageState>,
    peek: &mut PendingPeek,
) {
    let sub_queue = SubQueue::default();
    let mut added = 0;
    for (scanned, (sequence, _, is_head)) in queue.blocked_from(from).enumerate() {
        if scanned == SCAN_MAX || added > peek.count {
            peek.scanned_until = peek.scanned_until.min(sequence);
            return;
        }
        let actual = if is_head { MessageState::Ready } else { MessageState::Blocked };
        if state.is_some_and(|state| state != actual) {
            continue;
        }
        added += 1;
        let message = lookup_in_memory(store, SubQueueId::new(peek.queue, sub_queue), sequence);
        peek.hits.push(PeekHit { sequence, sub_queue, state: actual, delivery_state: None, message });
    }
}

/// Adds the wanted messages whose pages are in memory, and the search of the other pages.
fn add_paged(store: &Store, queue: &Queue, wanted: Wanted, peek: &mut PendingPeek) {
    if !queue.has_paged() {
        return;
    }
    let (search, found) = Search::plan(store, queue, wanted, peek.scanned_until);
    peek.search = Some(search);
    for (sequence, state) in found {
        let message = lookup_in_memory(store, SubQueueId::new(peek.queue, state.sub_queue), sequence);
        peek.hits.push(PeekHit { message, ..PeekHit::tracked(sequence, state) });
    }
}

/// Plans a read of a few messages, one of which has waited longest; see [`waiting_since`].
pub(crate) fn plan_oldest(store: &Store, queue: &Queue, among: Waiting) -> PendingPeek {
    // The oldest is the one with the lowest sequence, unless that one was published with a delay. At most
    // three of the candidates were, or have been snoozed.
    const CANDIDATES: usize = 4;
    let mut peek = PendingPeek { count_min: CANDIDATES, ..PendingPeek::new(queue, CANDIDATES, 1) };
    add_untracked(store, queue, Sequence(0)..peek.delay_barrier, &mut peek);
    add_blocked(store, queue, Sequence(0), None, &mut peek);
    let tracked = queue.oldest_waiting().filter(|oldest| among == Waiting::All || oldest.is_ready);
    peek.hits.extend(tracked.map(|OldestWaiting { sequence, sub_queue, is_ready, since }| PeekHit {
        sequence,
        sub_queue,
        state: if is_ready { MessageState::Ready } else { MessageState::Retrying },
        delivery_state: since.map(|ready_at| DeliveryState {
            ready_at,
            ..DeliveryState::unleased(0, sub_queue, DeliveryStatus::Ready)
        }),
        message: lookup_in_memory(store, SubQueueId::new(queue.record().id, sub_queue), sequence),
    }));
    peek
}

/// The time from which the age of a result of [`plan_oldest`] counts.
pub(crate) fn waiting_since(peeked: &PeekedMessage, now: Timestamp) -> Timestamp {
    peeked
        .delivery_state
        .as_ref()
        .map_or_else(|| first_ready_at(&peeked.message, peeked.delay, now), |it| it.ready_at)
}

/// Adds up to a page of the in-memory untracked messages in `range` per sub-queue, and the ranges to read
/// from disk.
fn add_untracked(store: &Store, queue: &Queue, range: Range<Sequence>, peek: &mut PendingPeek) {
    for (priority, record) in queue.record().sub_queues.non_empty() {
        let sub_queue = SubQueue::of(priority);
        let id = SubQueueId::new(peek.queue, sub_queue);
        let from = record.cursor.max(range.start);
        let until = store.cold_end(id).min(range.end);
        if from < until {
            peek.cold_ranges.push((id, from, until));
            let mut deleted = queue.deleted_from(priority, from).take_while(|&sequence| sequence < until);
            peek.deleted.extend(deleted.by_ref().take(SCAN_MAX));
            peek.scanned_until =
                deleted.next().map_or(peek.scanned_until, |next| peek.scanned_until.min(next));
        }
        let mut hot = store.hot_from(id, from).take_while(|message| message.sequence < range.end);
        let matches =
            hot.by_ref().take(SCAN_MAX).filter(|message| !queue.is_deleted(priority, message.sequence));
        let matches: Vec<_> = matches.take(peek.count.saturating_add(1)).collect();
        if matches.len() <= peek.count
            && let Some(next) = hot.next()
        {
            peek.scanned_until = peek.scanned_until.min(next.sequence);
        }
        let barrier = peek.delay_barrier;
        peek.hits.extend(matches.into_iter().map(|message| PeekHit::untracked(sub_queue, message, barrier)));
    }
}

/// Plans a read of the given messages. Those that no longer exist are left out.
pub(crate) fn plan_find(
    store: &Store,
    queue: &Queue,
    sequences: &[Sequence],
    bytes_max: usize,
) -> PendingPeek {
    let id = queue.record().id;
    let mut peek = PendingPeek::new(queue, sequences.len(), bytes_max);
    for &sequence in sequences {
        if let Some(delivery_state) = queue.delivery_state(sequence) {
            // The message is tracked, and not paged out.
            let state = MessageState::of_tracked(queue, sequence, delivery_state);
            peek.hits.push(PeekHit { state, ..PeekHit::tracked(sequence, delivery_state.clone()) });
        } else if queue.is_blocked(sequence) {
            // Delivery skipped the message because its key was busy. The key may be free by now.
            let sub_queue = SubQueue::default();
            let state =
                if queue.waits_for_key(sequence) { MessageState::Blocked } else { MessageState::Ready };
            peek.hits.push(PeekHit { sequence, sub_queue, state, delivery_state: None, message: None });
        } else {
            // The message is in at most one sub-queue, but only the store knows which.
            let sub_queues =
                queue.record().sub_queues.non_empty().map(|(priority, _)| SubQueue::of(priority));
            let sub_queues = sub_queues.filter(|&sub_queue| queue.is_untracked(sub_queue, sequence));
            let state = MessageState::of_untracked(sequence, peek.delay_barrier);
            peek.hits.extend(sub_queues.map(|sub_queue| PeekHit {
                sequence,
                sub_queue,
                state,
                delivery_state: None,
                message: None,
            }));
        }
    }
    peek.hits.retain_mut(|hit| match store.lookup(SubQueueId::new(id, hit.sub_queue), hit.sequence) {
        Lookup::Hot(message) => {
            hit.message = Some(message);
            true
        }
        // The peek reads it from disk later, off the broker task.
        Lookup::Cold => true,
        Lookup::Gone => false,
    });
    // A message without a delivery state in memory may be paged out.
    let mut absent = sequences.to_vec();
    absent.retain(|&sequence| queue.delivery_state(sequence).is_none());
    absent.sort_unstable();
    peek.count = peek.hits.len() + absent.len();
    add_paged(store, queue, Wanted::Listed(absent), &mut peek);
    peek
}

impl PeekHit {
    fn tracked(sequence: Sequence, delivery_state: DeliveryState) -> Self {
        let sub_queue = delivery_state.sub_queue;
        let state = MessageState::of(&delivery_state);
        Self { sequence, sub_queue, state, delivery_state: Some(delivery_state), message: None }
    }

    fn untracked(sub_queue: SubQueue, message: StoredMessage, delay_barrier: Sequence) -> Self {
        let sequence = message.sequence;
        let state = MessageState::of_untracked(message.sequence, delay_barrier);
        Self { sequence, sub_queue, state, delivery_state: None, message: Some(message) }
    }
}

/// Returns one page of a queue's leases.
pub(crate) fn list_leases(queue: &Queue, page_request: &PageRequest<Sequence>) -> Page<LeaseView, Sequence> {
    page_of_tracked(queue, page_request, |sequence, delivery_state| {
        let lease = delivery_state.lease()?.clone();
        Some(LeaseView { sequence, attempt: delivery_state.counted_attempts(), lease })
    })
}

/// Maps tracked messages with `to_item` until the page is full or `SCAN_MAX` have been scanned.
fn page_of_tracked<T>(
    queue: &Queue,
    page_request: &PageRequest<Sequence>,
    mut to_item: impl FnMut(Sequence, &DeliveryState) -> Option<T>,
) -> Page<T, Sequence> {
    let mut items = Vec::new();
    for (scanned, (&sequence, delivery_state)) in queue.tracked_from(page_request.from).enumerate() {
        if items.len() == page_request.count || scanned == SCAN_MAX {
            return Page { items, next: Some(sequence) };
        }
        items.extend(to_item(sequence, delivery_state));
    }
    Page { items, next: None }
}

impl PendingPeek {
    fn new(queue: &Queue, count: usize, bytes_max: usize) -> Self {
        Self {
            hits: Vec::new(),
            cold_ranges: Vec::new(),
            deleted: BTreeSet::new(),
            search: None,
            count,
            scanned_until: SEQUENCE_END,
            queue: queue.record().id,
            bytes_max,
            count_min: 1,
            delay: queue.settings().delay,
            delay_barrier: queue.delay_barrier().unwrap_or(SEQUENCE_END),
        }
    }

    /// Reads the remaining messages in the background, and sends the response. Does not block.
    fn start(self, reader: Reader, reply: Reply<Page<PeekedMessage, Sequence>>) {
        let attempt = move || -> Box<ReadFn<_>> {
            let mut peek = self.clone();
            Box::new(move |reader| {
                peek.read_matches(reader).and_then(|next| load_page(reader, &mut peek, next))
            })
        };
        let read = read_with_repair(reader, attempt, async { tokio::time::sleep(REPAIR_WAIT_MAX).await });
        tokio::spawn(async move {
            // If the read never runs, `reply` is dropped and the caller sees a stopped broker.
            let Ok(page) = read.await else { return };
            _ = reply.send(page.map_err(|error| {
                tracing::error!(%error, "cannot read messages for a peek");
                BrokerError::ReadFailed
            }));
        });
    }

    /// Adds the matches that are on disk, and cuts all down to one page. Returns where the next page starts.
    fn read_matches(&mut self, reader: &Reader) -> Result<Option<Sequence>, ReadError> {
        if let Some(mut search) = self.search.take() {
            let found = search.read(reader)?;
            self.hits.extend(found.into_iter().map(|(sequence, state)| PeekHit::tracked(sequence, state)));
            self.scanned_until = self.scanned_until.min(search.until());
        }
        for (sub_queue, from, until) in std::mem::take(&mut self.cold_ranges) {
            let messages =
                reader.scan(sub_queue, (from, until), self.count.saturating_add(1), self.bytes_max)?;
            let Some(last) = messages.last().map(|message| message.sequence) else { continue };
            if last.next() < until {
                self.scanned_until = self.scanned_until.min(last.next());
            }
            let messages = messages.into_iter().filter(|message| !self.deleted.contains(&message.sequence));
            let to_hit = |message| PeekHit::untracked(sub_queue.sub_queue, message, self.delay_barrier);
            self.hits.extend(messages.map(to_hit));
        }
        self.hits.sort_by_key(|hit| hit.sequence);
        let end = self.hits.partition_point(|hit| hit.sequence < self.scanned_until).min(self.count);
        let next = self.hits.get(end).map_or(self.scanned_until, |hit| hit.sequence.min(self.scanned_until));
        self.hits.truncate(end);
        Ok((next < SEQUENCE_END).then_some(next))
    }

    /// Loads the first matches together, as far as their sizes are known to fit the page. Loading them one by
    /// one would read a chunk again for each of its messages.
    fn preload(&mut self, reader: &Reader) -> Result<(), ReadError> {
        let mut unread = BTreeMap::<SubQueue, Vec<&mut PeekHit>>::new();
        let mut room = self.bytes_max as u64;
        for hit in &mut self.hits {
            let size = hit.message.as_ref().map(|message| message.content.size());
            let size = size.or(hit.delivery_state.as_ref().map(|state| state.size));
            let Some(rest) = size.and_then(|size| room.checked_sub(size.into())) else { break };
            room = rest;
            if hit.message.is_none() {
                unread.entry(hit.sub_queue).or_default().push(hit);
            }
        }
        for (sub_queue, hits) in unread {
            let sequences: Vec<_> = hits.iter().map(|hit| hit.sequence).collect();
            let messages = reader.get_many(SubQueueId::new(self.queue, sub_queue), &sequences)?;
            for (hit, message) in hits.into_iter().zip(messages) {
                hit.message = message;
            }
        }
        Ok(())
    }
}

/// Loads matches until the peek's byte limit is reached, but at least `count_min` of them. Skips
/// messages that were removed in the meantime.
fn load_page(
    reader: &Reader,
    peek: &mut PendingPeek,
    next: Option<Sequence>,
) -> Result<Page<PeekedMessage, Sequence>, ReadError> {
    peek.preload(reader)?;
    let mut items = Vec::new();
    let mut bytes = 0;
    for PeekHit { sequence, sub_queue, state, delivery_state, message } in &mut peek.hits {
        let message = match message.take() {
            Some(message) => Some(message),
            None => reader.get_many(SubQueueId::new(peek.queue, *sub_queue), &[*sequence])?.pop().flatten(),
        };
        let Some(message) = message else { continue };
        bytes += message.content.0.len();
        if bytes > peek.bytes_max && items.len() >= peek.count_min {
            return Ok(Page { items, next: Some(*sequence) });
        }
        items.push(PeekedMessage {
            sub_queue: *sub_queue,
            delay: delay_of(&message, *sub_queue, peek.delay),
            message,
            state: *state,
            delivery_state: delivery_state.take(),
        });
    }
    Ok(Page { items, next })
}
