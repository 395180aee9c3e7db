//! Says how much more a queue or a caller may have. Each token name may have as much as it leaves free for others.

use std::collections::{BTreeSet, HashMap};

use bbq_engine::{Deduplicated, Depth, Engine, Queue};
use bbq_store::{Lookup, Store};
use bbq_types::{
    QueueId, QueueName, Sequence, SubQueue, SubQueueId, Timestamp, TopicName, remaining_queue_share,
    remaining_share,
};

use super::admin::peek::first_due;
use super::dispatch::consumers::Consumers;
use super::error::BrokerError;
use super::state::State;
use crate::limits::{CallerName, CallerUsage, ResourceUsage, tracked_unscheduled};

/// How many more messages of a queue may be known one by one, and how many more may wait behind others of their key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct QueueRoom {
    pub(crate) known: u64,
    pub(crate) blocked: u64,
}

/// How many things of a kind are kept in memory, and how many of them for one caller.
#[derive(Clone, Copy)]
struct Kept {
    limit: usize,
    all: usize,
    own: u64,
}

impl Kept {
    /// Adds so many for a queue that has `in_queue`, of which `counted` count for somebody. If the caller may not have them, how
    /// many it has: what was there before the start counts for whoever publishes to that queue.
    fn take(&mut self, in_queue: usize, counted: u64, more: usize) -> Result<(), u64> {
        let own = self.own + (in_queue as u64).saturating_sub(counted);
        // The caller has no more there than the queue has.
        let own_in_queue = own.min(in_queue as u64);
        let room =
            remaining_queue_share(remaining_share(self.limit as u64, self.all as u64, own), own_in_queue);
        if more as u64 > room {
            return Err(own);
        }
        self.all += more;
        self.own += more as u64;
        Ok(())
    }
}

/// How much room there is for a queue.
pub(crate) fn room_for(core: &State, id: QueueId) -> QueueRoom {
    let Some(queue) = core.replica.engine.queue(id) else { return QueueRoom { known: 0, blocked: 0 } };
    let consumer = core.consumers.of_queue(id).map(|group| &group.caller);
    let room = |shares: &ResourceUsage<QueueId>, limit, all, in_queue| {
        let caller = shares.caller_of(&id).or(consumer);
        let own = caller.map_or(0, |caller| shares.held_by(caller)).max(in_queue);
        remaining_queue_share(remaining_share(limit, all, own), in_queue)
    };
    let (limit, all) =
        (core.settings.tracked_messages_max as u64, core.replica.engine.tracked_count() as u64);
    let known = room(&core.shares.tracked, limit, all, tracked_unscheduled(queue));
    let (limit, all) = (core.settings.blocked_messages_max, core.replica.engine.blocked_count());
    QueueRoom { known, blocked: room(&core.shares.blocked, limit, all, queue.blocked_count()) }
}

/// Whether a publisher may have so much more kept in memory for each of these queues.
pub(crate) fn has_memory<'a>(
    core: &State,
    caller: &CallerName,
    publishes: impl IntoIterator<Item = (&'a Queue, &'a Deduplicated)>,
) -> Result<(), BrokerError> {
    let CallerUsage { deduplication_ids: ids, scheduled: delays, .. } = &core.shares;
    let limit = core.settings.deduplication_ids_max;
    let mut kept_ids = Kept { limit, all: core.replica.engine.deduplication_ids(), own: ids.held_by(caller) };
    let limit = core.settings.delayed_messages_max;
    let mut kept_delays =
        Kept { limit, all: core.replica.engine.scheduled_count(), own: delays.held_by(caller) };
    for (queue, Deduplicated { new_ids: new, delays: waiting, .. }) in publishes {
        let (id, name) = (queue.record().id, || queue.record().name.clone());
        let Kept { limit, all: held, .. } = kept_ids;
        if !new.is_empty()
            && let Err(own) = kept_ids.take(queue.deduplication_ids(), ids.held_in(id), new.len())
        {
            return Err(BrokerError::TooManyIds { queue: name(), own, held, limit });
        }
        let Kept { limit, all: held, .. } = kept_delays;
        if !waiting.is_empty()
            && let Err(own) = kept_delays.take(queue.scheduled_count(), delays.held_in(id), waiting.len())
        {
            return Err(BrokerError::TooManyDelayed { queue: name(), own, held, limit });
        }
    }
    Ok(())
}

/// Whether a caller may make one more queue.
pub(crate) fn may_make_queue(core: &State, caller: &CallerName) -> Result<(), BrokerError> {
    let (limit, held) = (core.settings.queues_max, core.replica.engine.queue_count());
    let own = core.shares.queues.held_by(caller);
    let has_room = remaining_share(limit as u64, held as u64, own) > 0;
    has_room.then_some(()).ok_or(BrokerError::TooManyQueues { own, held, limit })
}

/// Whether a caller may make this topic, or add a binding to it.
pub(crate) fn may_add_to(core: &State, topic: &TopicName, caller: &CallerName) -> Result<(), BrokerError> {
    let (limit, held) = (core.settings.bindings_max, core.replica.engine.topic_entries());
    let own = core.shares.topics.held_by(core.shares.topics.caller_of(topic).unwrap_or(caller));
    let has_room = remaining_share(limit as u64, held as u64, own) > 0;
    has_room.then_some(()).ok_or(BrokerError::TooManyTopics { own, held, limit })
}

/// Notes how much a topic and its bindings are, for the caller that made it.
pub(crate) fn count_topic(core: &mut State, topic: &TopicName, caller: &CallerName) {
    let entries = core.replica.engine.topic(topic).map_or(0, |topic| 1 + topic.bindings().len() as u64);
    core.shares.topics.set(topic.clone(), entries, || caller.clone());
}

/// A queue, or its name, holds its share of what may be known one by one.
pub(crate) fn stop_tracking(core: &mut State, id: QueueId, now: Timestamp) {
    let Some(queue) = core.replica.engine.queue(id) else { return };
    if core.no_room.to_track.stop(id, now) {
        tracing::warn!(
            queue = %queue.record().name,
            messages = queue.tracked_count(),
            token = core.shares.tracked.caller_of(&id).map_or("", |name| &**name),
            of_all_queues = core.replica.engine.tracked_count(),
            limit = core.settings.tracked_messages_max,
            "this queue gets no other messages delivered: so many messages are leased, given back, delayed or dead that its token \
             name has its share; let consumers settle what they hold, or raise broker.tracked_messages_max"
        );
    }
}

/// The same of messages that wait behind others of their key.
pub(crate) fn stop_blocking(core: &mut State, id: QueueId, now: Timestamp) {
    let Some(queue) = core.replica.engine.queue(id) else { return };
    if core.no_room.to_block.stop(id, now) {
        tracing::warn!(
            queue = %queue.record().name,
            messages = queue.blocked_count(),
            of_all_queues = core.replica.engine.blocked_count(),
            limit = core.settings.blocked_messages_max,
            "this queue waits for one ordering key: so many messages wait behind others of their key that its token name has its \
             share; let consumers settle what they hold, or raise broker.blocked_messages_max"
        );
    }
}

/// Queues that had to stop for want of room go on once there is some, a few at a time: the first may take it all.
pub(crate) fn wake_those_with_room(core: &mut State) {
    if !may_wake(core) {
        return;
    }
    let mut waiting = std::mem::take(&mut core.no_room);
    let known = waiting.to_track.wake(|id| room_for(core, id).known > 0);
    let blocked = waiting.to_block.wake(|id| room_for(core, id).blocked > 0);
    core.no_room = waiting;
    core.to_dispatch.extend(known.into_iter().chain(blocked));
}

/// Whether there may be room again for a queue that had to stop.
pub(crate) fn may_wake(core: &State) -> bool {
    core.no_room.to_track.is_due() || core.no_room.to_block.is_due()
}

/// Queues that one step counts, at most: less than a millisecond's work.
const QUEUES_PER_STEP: usize = 4096;

/// The total depth of all queues.
#[derive(Debug, Default)]
pub(crate) struct Totals {
    changed: BTreeSet<QueueId>,
    /// The queue that changed last: many changes in a row are those of one queue.
    last: Option<QueueId>,
    known: HashMap<QueueId, Depth>,
    total: Depth,
    under_way: bool,
}

impl Totals {
    /// A queue holds something else than before.
    pub(crate) fn note(&mut self, queue: QueueId) {
        if self.last != Some(queue) {
            self.last = Some(queue);
            self.changed.insert(queue);
        }
    }

    /// Begins to count what has changed.
    pub(crate) fn begin(&mut self) {
        self.under_way = true;
    }

    /// Whether it is counting.
    pub(crate) fn is_under_way(&self) -> bool {
        self.under_way
    }

    /// The total depth as of the last complete count, or nearly so.
    pub(crate) fn total(&self) -> Depth {
        self.total
    }

    /// Counts some more queues; says whether that was the last part.
    pub(crate) fn count(&mut self, engine: &Engine) -> bool {
        self.last = None;
        for _ in 0..QUEUES_PER_STEP {
            let Some(id) = self.changed.pop_first() else { break };
            let depth = engine.queue(id).map(Queue::depth);
            let before = match depth {
                Some(depth) => self.known.insert(id, depth),
                None => self.known.remove(&id),
            };
            self.total = self.total.minus(before.unwrap_or_default()).plus(depth.unwrap_or_default());
        }
        self.under_way = !self.changed.is_empty();
        !self.under_way
    }
}

/// Counts since this node began to lead, or since the queue was created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Activity {
    /// Messages that went into it.
    pub published: u64,
    /// Messages that went out, each time.
    pub delivered: u64,
    /// Those of them that had gone out before.
    pub redelivered: u64,
    pub acked: u64,
    /// Messages that went to the dead-letter queue.
    pub dead_lettered: u64,
}

/// One queue at one moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StatsRow {
    /// Its id, which no other queue ever has.
    pub id: QueueId,
    pub name: QueueName,
    pub created_at: Timestamp,
    pub depth: Depth,
    /// Subscribe streams and waiting Receive calls.
    pub consumers: u64,
    /// When the oldest message that was never delivered and does not wait for a delay was published, if that message is in
    /// memory.
    pub oldest: Option<Timestamp>,
    pub activity: Activity,
}

/// Has only queues in which something happened.
#[derive(Default)]
pub(crate) struct Activities(HashMap<QueueId, Activity>);

impl Activities {
    pub(crate) fn of(&mut self, queue: QueueId) -> &mut Activity {
        self.0.entry(queue).or_default()
    }

    pub(crate) fn remove(&mut self, queue: QueueId) {
        self.0.remove(&queue);
    }

    pub(crate) fn row(&self, queue: &Queue, store: &Store, consumers: &Consumers) -> StatsRow {
        let record = queue.record();
        StatsRow {
            id: record.id,
            name: record.name.clone(),
            created_at: record.created_at,
            depth: queue.depth(),
            consumers: consumers.of_queue(record.id).map_or(0, |group| group.dispatch.len() as u64),
            oldest: oldest(queue, store),
            activity: self.0.get(&record.id).copied().unwrap_or_default(),
        }
    }
}

/// When the oldest message that was never leased and does not wait for a delay was published, if it is in memory.
fn oldest(queue: &Queue, store: &Store) -> Option<Timestamp> {
    if first_due(queue).is_some() {
        // Its age has to be asked for: it counts from the end of its delay.
        return None;
    }
    let mut oldest = None;
    if let Some((blocked, ..)) = queue.blocked_from(Sequence(0)).next() {
        match store.lookup(SubQueueId::from(queue.record().id), blocked) {
            Lookup::Hot(message) => oldest = Some((blocked, message.published_at)),
            Lookup::Cold | Lookup::Gone => return None,
        }
    }
    for (priority, sub_queue) in queue.record().sub_queues.non_empty() {
        let id = SubQueueId::new(queue.record().id, SubQueue::of(priority));
        if sub_queue.cursor < store.cold_end(id) {
            return None;
        }
        let first =
            store.hot_from(id, sub_queue.cursor).find(|it| !queue.is_deleted(priority, it.sequence))?;
        oldest = oldest.into_iter().chain([(first.sequence, first.published_at)]).min();
    }
    oldest.map(|(_, at)| at)
}
