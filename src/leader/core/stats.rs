//! The stats of one queue. `broker/watch.rs` copies those of all queues for watchers.

use std::collections::HashMap;

use bbq_engine::{Depth, Queue};
use bbq_store::{Lookup, Store};
use bbq_types::{QueueId, QueueName, Sequence, SubQueue, SubQueueId, Timestamp};

use super::consumers::Consumers;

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
    if crate::leader::peek::first_due(queue).is_some() {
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
        if sub_queue.cursor < store.cold_until(id) {
            return None;
        }
        let first =
            store.hot_from(id, sub_queue.cursor).find(|it| !queue.is_deleted(priority, it.sequence))?;
        oldest = oldest.into_iter().chain([(first.sequence, first.published_at)]).min();
    }
    oldest.map(|(_, at)| at)
}
