//! Reads one lane in delivery order, wherever its messages are: resident or paged, tracked or not, with their
//! bodies in the memtable, in the read-ahead buffer or only on disk.

use std::iter::Peekable;

use bbq_engine::Queue;
use bbq_store::Store;
use bbq_types::{Lane, LaneKind, Position, Sequence, StoredMessage, SubQueue, SubQueueId, Timestamp};

use super::buffer::Buffer;

/// Where the messages of one queue are found.
#[derive(Clone, Copy)]
pub(super) struct Sources<'a> {
    pub(super) store: &'a Store,
    pub(super) queue: &'a Queue,
    pub(super) buffer: &'a Buffer,
    pub(super) now: Timestamp,
}

/// A ready message, or the tombstone of one.
pub(super) struct Found {
    pub(super) sub_queue: SubQueue,
    pub(super) message: StoredMessage,
    pub(super) is_untracked: bool,
}

/// The next message of a lane, or the reason why none is available.
pub(super) enum Next {
    Message(Found),
    /// A tracked or blocked message whose body must be read. The reader has moved past it.
    TrackedOnDisk,
    /// An untracked message that must be read.
    UntrackedOnDisk,
    /// A message whose state must be paged in.
    Paged,
    End,
}

pub(super) struct LaneReader<'a> {
    sources: Sources<'a>,
    pub(super) lane: Lane,
    /// `None` if no tracked or blocked message of the lane's priority is ready.
    tracked: Option<Peekable<Box<dyn Iterator<Item = Position> + 'a>>>,
    /// The position of the last tracked or blocked message that the reader has moved past.
    last_tracked: Option<Position>,
    /// See [`Queue::next_on_disk`].
    pub(super) paged: Option<Position>,
    untracked: Option<Untracked<'a>>,
}

impl<'a> LaneReader<'a> {
    pub(super) fn new(sources: Sources<'a>, lane: Lane) -> Self {
        let queue = sources.queue;
        let has_tracked = queue.has_tracked_ready(lane.priority) || queue.blocked_count() > 0;
        let tracked =
            has_tracked.then(|| (Box::new(queue.next_in(lane)) as Box<dyn Iterator<Item = _>>).peekable());
        let untracked =
            (lane.kind == LaneKind::Common).then(|| Untracked::new(sources, SubQueue::of(lane.priority)));
        Self { sources, lane, tracked, last_tracked: None, paged: queue.next_on_disk(lane), untracked }
    }

    /// Leaves out the untracked messages from here on.
    pub(super) fn skip_untracked(&mut self) {
        self.untracked = None;
    }

    /// Whether a retry that the reader has not reached yet became ready before `position`.
    pub(super) fn has_retry_before(&self, position: Position) -> bool {
        let mut earlier = self.sources.queue.resident_in(self.lane).take_while(|&it| it < position);
        earlier.any(|it| it.ready_at != Timestamp(0) && Some(it) > self.last_tracked)
    }

    /// The next untracked messages before `end` that are in memory, without moving past them. `None` if there
    /// can be none.
    pub(super) fn untracked_before(&self, end: Sequence) -> Option<impl Iterator<Item = Found> + use<'a>> {
        let sources = self.sources;
        let untracked = self.untracked.as_ref().filter(|it| it.remaining > 0 && it.from < end)?;
        let mut untracked = Untracked { hot: None, peeked: None, ..*untracked };
        Some(std::iter::from_fn(move || {
            let message = untracked.peek(sources).ok()??;
            if message.sequence < end { untracked.take() } else { None }
        }))
    }

    pub(super) fn next(&mut self) -> Next {
        let resident = self.tracked.as_mut().and_then(|tracked| tracked.peek().copied());
        let first_tracked = resident.into_iter().chain(self.paged).min();
        // A message at the front needs no comparison, and so no read of the untracked ones.
        let is_at_front = first_tracked.is_some_and(|position| position.ready_at == Timestamp(0));
        if !is_at_front && let Some(untracked) = self.untracked.as_mut() {
            let Ok(message) = untracked.peek(self.sources) else { return Next::UntrackedOnDisk };
            let goes_first = |message: &StoredMessage| {
                first_tracked.is_none_or(|tracked| self.sources.position_of_untracked(message) < tracked)
            };
            if message.is_some_and(goes_first) {
                return untracked.take().map_or(Next::End, Next::Message);
            }
        }
        let Some(position) = self.tracked.as_mut().and_then(Iterator::next) else {
            return if self.paged.is_some() { Next::Paged } else { Next::End };
        };
        self.last_tracked = Some(position);
        self.sources.find_tracked(position.sequence).map_or(Next::TrackedOnDisk, Next::Message)
    }
}

impl Sources<'_> {
    /// A tracked or blocked message. `None` if its body must be read from disk.
    pub(super) fn find_tracked(&self, sequence: Sequence) -> Option<Found> {
        let sub_queue =
            self.queue.delivery_state(sequence).map_or(SubQueue::default(), |state| state.sub_queue);
        let message =
            self.buffer.find(self.store, SubQueueId::new(self.queue.record().id, sub_queue), sequence)?;
        Some(Found { sub_queue, message, is_untracked: false })
    }

    /// The position that a message has until it is tracked or blocked.
    pub(super) fn position_of_untracked(&self, message: &StoredMessage) -> Position {
        let ready_at = message.published_at.after(self.queue.settings().delay).min(self.now);
        Position::new(ready_at, message.sequence)
    }
}

/// The untracked messages of one priority: first those on disk, then the newer ones in the memtable. They end
/// at the first that the queue's `delay` holds back.
struct Untracked<'a> {
    sub_queue: SubQueue,
    from: Sequence,
    remaining: u64,
    cold_end: Sequence,
    hot: Option<Box<dyn Iterator<Item = StoredMessage> + 'a>>,
    peeked: Option<StoredMessage>,
}

/// The next message is neither in the memtable nor in the buffer.
struct OnDisk;

impl<'a> Untracked<'a> {
    fn new(Sources { store, queue, .. }: Sources<'a>, sub_queue: SubQueue) -> Self {
        let record = queue.sub_queue(sub_queue.priority());
        let cold_end = store.cold_end(SubQueueId::new(queue.record().id, sub_queue));
        Self { sub_queue, from: record.cursor, remaining: record.messages, cold_end, hot: None, peeked: None }
    }

    fn peek(
        &mut self,
        Sources { store, queue, buffer, .. }: Sources<'a>,
    ) -> Result<Option<&StoredMessage>, OnDisk> {
        if self.peeked.is_none() && self.remaining > 0 && !queue.is_held_back(self.from) {
            let message = if self.from < self.cold_end {
                buffer.first_untracked_from(self.sub_queue, self.from).ok_or(OnDisk)?.clone()
            } else {
                let id = SubQueueId::new(queue.record().id, self.sub_queue);
                let hot = self.hot.get_or_insert_with(|| Box::new(store.hot_from(id, self.from)));
                hot.next().expect("an untracked message that is not on disk must be in the memtable")
            };
            self.peeked = Some(message);
        }
        Ok(self.peeked.as_ref().filter(|message| !queue.is_held_back(message.sequence)))
    }

    /// Takes the message that [`Self::peek`] has returned.
    fn take(&mut self) -> Option<Found> {
        let message = self.peeked.take()?;
        self.from = message.sequence.next();
        self.remaining -= 1;
        Some(Found { sub_queue: self.sub_queue, message, is_untracked: true })
    }
}
