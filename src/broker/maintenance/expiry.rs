//! Expiry: expired messages leave their queue. So do deleted ones.
//!
//! Every message is checked before delivery, so none is delivered after it has expired. The fronts of each priority are also watched:
//! the first message that was never leased, and the first returned message. A message in front is removed when it expires.
//! Any other is removed when it reaches the front.
//!
//! A front message may be on disk only. Then it is read, one read at a time for all queues.
//! The result is kept while the message stays in front. A queue where nothing expires is not watched.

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

/// The most messages of one queue that expire in one step.
const EXPIRED_MAX: usize = 4096;
/// The most queues that are looked at in one step because something in them has come to its time.
const QUEUES_MAX: usize = 1024;
/// The most dead messages of one queue that wait to be moved before no more of it expire by themselves: each of them is known one by
/// one, and their target may be missing.
const DEAD_MAX: u64 = 4096;
/// The most messages that one read fetches once the first of them has expired, and of those that came back.
const READ_MAX: usize = 4096;
const RETURNED_MAX: usize = 256;

/// The queues where something may expire.
#[derive(Debug, Default)]
pub(crate) struct Expiry {
    /// When the time of the first of a queue's fronts is over.
    due: BTreeSet<(Timestamp, QueueId)>,
    watched: HashMap<QueueId, QueueExpiry>,
    /// Queues that have to be looked at again once a read is done, because a front is on disk only.
    unread: BTreeSet<QueueId>,
    reading: bool,
}

#[derive(Debug, Default)]
struct QueueExpiry {
    due: Option<Timestamp>,
    fronts: BTreeMap<(Priority, ReadKind), FirstMessage>,
}

/// A message in front, or the first of a lane from some message on.
#[derive(Clone, Copy, Debug)]
struct FirstMessage {
    from: Sequence,
    sequence: Sequence,
    life: Life,
}

/// The facts about a message that decide when it expires.
#[derive(Clone, Copy, Debug)]
struct Life {
    size: u32,
    published_at: Timestamp,
    /// A time to live of its own.
    own: Option<Duration>,
}

#[derive(Debug, Default)]
struct ExpiryCheck {
    /// How many may expire now.
    most: usize,
    over: Vec<MessageRef>,
    next: Option<Timestamp>,
    fronts: BTreeMap<(Priority, ReadKind), FirstMessage>,
    /// The read that is needed before the check can go on.
    wanted: Option<ReadRequest>,
}

impl Expiry {
    /// When something is to be done, if nothing else happens.
    pub(crate) fn next(&self) -> Option<Timestamp> {
        self.due.first().map(|&(at, _)| at)
    }

    /// A queue is gone, or nothing in it expires any more.
    pub(crate) fn forget(&mut self, queue: QueueId) {
        if let Some(QueueExpiry { due: Some(at), .. }) = self.watched.remove(&queue) {
            self.due.remove(&(at, queue));
        }
        self.unread.remove(&queue);
    }

    fn set(&mut self, queue: QueueId, watch: QueueExpiry) {
        self.forget(queue);
        self.due.extend(watch.due.map(|at| (at, queue)));
        self.watched.insert(queue, watch);
    }

    /// When a message expires, unless the store has too much to write for that.
    pub(crate) fn next_expiry(&self, core: &State) -> Option<Timestamp> {
        self.next().filter(|_| !matches!(core.replica.store.pressure(), Pressure::Leases))
    }

    /// Takes what has come to its time.
    pub(crate) fn expire_due(&mut self, core: &mut State, batch: &mut Batch) {
        if self.next_expiry(core).is_none_or(|at| at > batch.now) {
            return;
        }
        let due = self.due.iter().take_while(|(at, _)| *at <= batch.now).take(QUEUES_MAX);
        let due: Vec<_> = due.copied().collect();
        for (_, id) in due {
            // The next entry handles the rest.
            if batch.bytes() >= core.settings.entry_bytes || !batch.has_room() {
                break;
            }
            self.watch(core, batch, id, None);
        }
    }

    /// Looks at the fronts of a queue: takes those whose time is over, and notes when the next one's is. `read` is what was
    /// just read of it.
    pub(crate) fn watch(
        &mut self,
        core: &mut State,
        batch: &mut Batch,
        id: QueueId,
        read: Option<&ReadResult>,
    ) {
        let Some(queue) = core.replica.engine.queue(id).filter(|queue| queue.may_expire()) else {
            return self.forget(id);
        };
        let most = how_many_may_expire(queue);
        if most == 0 {
            // Once some of its dead are moved, it is looked at again.
            return self.set(id, QueueExpiry::default());
        }
        let ExpiryCheck { over, next, fronts, wanted, .. } = self.look(core, queue, batch.now, most, read);
        self.set(id, QueueExpiry { due: next, fronts });
        if !over.is_empty() {
            expire(core, batch, id, over);
        }
        match wanted {
            Some(_) if self.reading => _ = self.unread.insert(id),
            Some(wanted) => {
                self.reading = true;
                batch.reads.push(DiskRead::Messages { queue: id, wanted, notice: BrokerEvent::FrontRead });
            }
            None => {}
        }
    }

    /// Takes what was read of a front. What is ready and in no overlay is on disk; if it is not, something confirmed is lost,
    /// and to go on would hide it.
    pub(crate) fn on_front_read(
        &mut self,
        core: &mut State,
        batch: &mut Batch,
        loaded: &ReadResult,
    ) -> Result<(), Stopped> {
        self.reading = false;
        core.check_found(loaded)?;
        self.watch(core, batch, loaded.queue, Some(loaded));
        while !self.reading
            && let Some(id) = self.unread.pop_first()
        {
            self.watch(core, batch, id, None);
        }
        Ok(())
    }

    fn look(
        &self,
        core: &State,
        queue: &Queue,
        now: Timestamp,
        most: usize,
        read: Option<&ReadResult>,
    ) -> ExpiryCheck {
        let mut look = ExpiryCheck { most, ..ExpiryCheck::default() };
        for priority in queue.ready_priorities() {
            self.look_at_returned(core, queue, priority, now, read, &mut look);
            self.look_at_untracked(core, queue, priority, now, read, &mut look);
        }
        look
    }

    fn look_at_returned(
        &self,
        core: &State,
        queue: &Queue,
        priority: Priority,
        now: Timestamp,
        read: Option<&ReadResult>,
        look: &mut ExpiryCheck,
    ) {
        let of = (priority, ReadKind::Returned);
        for sequence in queue.tracked_ready_of(priority) {
            let sub_queue = queue
                .delivery_state(sequence)
                .map_or(SubQueue::default(), |delivery_state| delivery_state.sub_queue);
            let Some(life) = self.life(core, queue, sub_queue, sequence, read) else {
                return look.wants(|| self.wanted_returned(core, queue, sub_queue, sequence));
            };
            if !look.passes(queue, now, of, FirstMessage { from: sequence, sequence, life }) {
                return;
            }
        }
    }

    /// The [`Life`] of a returned message, if it is known.
    fn life(
        &self,
        core: &State,
        queue: &Queue,
        sub_queue: SubQueue,
        sequence: Sequence,
        read: Option<&ReadResult>,
    ) -> Option<Life> {
        let id = queue.record().id;
        if let Lookup::Hot(message) = core.replica.store.lookup(SubQueueId::new(id, sub_queue), sequence) {
            return Some(Life::of(queue, &message));
        }
        let fronts = self.watched.get(&id).map(|watch| &watch.fronts);
        let front = fronts.and_then(|fronts| fronts.get(&(sub_queue.priority(), ReadKind::Returned)));
        if let Some(front) = front.filter(|front| front.sequence == sequence) {
            return Some(front.life);
        }
        let ahead = core.consumers.of_queue(id).and_then(|group| group.ahead.get(sub_queue, sequence));
        let read = read.filter(|read| read.sub_queue == sub_queue).and_then(|read| {
            let messages = read.messages.as_ref().ok()?;
            messages.iter().find(|message| message.sequence == sequence)
        });
        ahead.or(read).map(|message| Life::of(queue, message))
    }

    /// A message that came back, and those behind it that are on disk, too.
    fn wanted_returned(
        &self,
        core: &State,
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
                && matches!(core.replica.store.lookup(id, *sequence), Lookup::Cold)
        };
        let behind = queue.tracked_ready_of(sub_queue.priority()).skip_while(|&sequence| sequence != first);
        let mut bytes = 0;
        let fits = |sequence: &Sequence| {
            bytes += queue
                .delivery_state(*sequence)
                .map_or(0, |delivery_state| usize::try_from(delivery_state.size).unwrap_or(0));
            *sequence == first || bytes <= core.settings.read_ahead_bytes
        };
        let sequences = behind.take_while(is_cold).take(RETURNED_MAX).take_while(fits).collect();
        ReadRequest::Returned { sub_queue, sequences }
    }

    fn look_at_untracked(
        &self,
        core: &State,
        queue: &Queue,
        priority: Priority,
        now: Timestamp,
        read: Option<&ReadResult>,
        look: &mut ExpiryCheck,
    ) {
        let (record, of) = (queue.sub_queue(priority), (priority, ReadKind::Untracked));
        let sub_queue = SubQueueId::new(queue.record().id, SubQueue::of(priority));
        let cold_end = core.replica.store.cold_end(sub_queue);
        let (mut from, mut left) = (record.cursor, record.messages);
        while left > 0 && from < cold_end {
            let Some(front) = self.first_from(core, queue, sub_queue, from, read) else {
                // One tells whether more have to be read.
                let bulk = read.is_some() && !look.over.is_empty();
                let (messages, bytes) =
                    if bulk { (READ_MAX, core.settings.read_ahead_bytes) } else { (1, 1) };
                let until = cold_end;
                return look.wants(|| ReadRequest::Untracked {
                    sub_queue: sub_queue.sub_queue,
                    from,
                    until,
                    messages,
                    bytes,
                });
            };
            if !look.passes(queue, now, of, front) {
                return;
            }
            from = front.sequence.next();
            left -= 1;
        }
        if left == 0 {
            return;
        }
        for message in core.replica.store.hot_from(sub_queue, from) {
            let (sequence, life) = (message.sequence, Life::of(queue, &message));
            if !look.passes(queue, now, of, FirstMessage { from: sequence, sequence, life }) {
                return;
            }
        }
    }

    /// The first untracked message of a lane from one on that is on disk, if it is known.
    fn first_from(
        &self,
        core: &State,
        queue: &Queue,
        sub_queue: SubQueueId,
        from: Sequence,
        read: Option<&ReadResult>,
    ) -> Option<FirstMessage> {
        let fronts = self.watched.get(&sub_queue.queue).map(|watch| &watch.fronts);
        let known =
            fronts.and_then(|fronts| fronts.get(&(sub_queue.sub_queue.priority(), ReadKind::Untracked)));
        if let Some(front) = known.filter(|front| front.from <= from && from <= front.sequence) {
            return Some(FirstMessage { from, ..*front });
        }
        let group = core.consumers.of_queue(sub_queue.queue);
        let ahead = group.and_then(|group| group.ahead.next(sub_queue.sub_queue, from));
        let read = read.filter(|it| {
            it.kind == ReadKind::Untracked && it.sub_queue == sub_queue.sub_queue && it.first <= from
        });
        let read = read.and_then(|read| {
            let messages = read.messages.as_ref().ok()?;
            messages.get(messages.partition_point(|message| message.sequence < from))
        });
        let message = ahead.or(read)?;
        Some(FirstMessage { from, sequence: message.sequence, life: Life::of(queue, message) })
    }
}

impl Life {
    fn of(queue: &Queue, message: &StoredMessage) -> Self {
        let StoredMessage { sequence, published_at, content } = message;
        let may = *sequence < queue.record().message_ttl_end;
        let own = may.then(|| content.envelope()).flatten().and_then(|envelope| envelope.time_to_live);
        Self { size: content.size(), published_at: *published_at, own }
    }
}

/// How many messages of a queue may expire by themselves now.
fn how_many_may_expire(queue: &Queue) -> usize {
    if queue.settings().dead_letter_queue.is_none() {
        return EXPIRED_MAX;
    }
    usize::try_from(DEAD_MAX.saturating_sub(queue.depth().dead)).unwrap_or(EXPIRED_MAX)
}

/// Takes messages whose time is over.
pub(crate) fn expire(core: &mut State, batch: &mut Batch, queue: QueueId, candidates: Vec<MessageRef>) {
    if let Outcome::Expired { messages } = core.act(batch, Command::Expire { queue, candidates }) {
        metrics::counter!("bbq_messages_expired_total").increment(messages);
    }
}

/// Whether the time of a message is over.
pub(crate) fn is_over(queue: &Queue, message: &StoredMessage, now: Timestamp) -> bool {
    let Life { published_at, own, .. } = Life::of(queue, message);
    queue.settings().expires_at(published_at, own).is_some_and(|at| at <= now)
}

impl ExpiryCheck {
    /// Adds a front. Whether its time is over, so that what is behind it comes to the front.
    fn passes(
        &mut self,
        queue: &Queue,
        now: Timestamp,
        of: (Priority, ReadKind),
        front: FirstMessage,
    ) -> bool {
        let FirstMessage { sequence, life: Life { size, published_at, own }, .. } = front;
        let ends = queue.settings().expires_at(published_at, own);
        let over = ends.is_some_and(|at| at <= now) || queue.is_deleted(of.0, sequence);
        if over && self.over.len() < self.most {
            self.over.push(MessageRef { sequence, size, priority: of.0 });
            return true;
        }
        // One too many for now is due at once.
        self.next = self.next.into_iter().chain(ends).min();
        self.fronts.insert(of, front);
        false
    }

    fn wants(&mut self, wanted: impl FnOnce() -> ReadRequest) {
        if self.wanted.is_none() {
            self.wanted = Some(wanted());
        }
    }
}
