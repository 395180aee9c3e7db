//! Creating, updating and deleting queues.
//!
//! Invariants:
//! - The `dead_letter_queue` settings form no cycle.
//! - A queue cannot be deleted while a binding or another queue's `dead_letter_queue` refers to it.

use bbq_types::{Change, QueueId, QueueName, QueueRecord, QueueSettings, Timestamp};

use super::outcome::{Created, Effects, Outcome, Updated};
use super::{Engine, Queue};

/// The number of tracked messages above which a deleted queue is slow to drop. Such a queue is handed to the
/// caller as [`crate::Garbage`].
const GARBAGE_TRACKED_MIN: usize = 10_000;

impl Engine {
    pub(super) fn create_queue(
        &mut self,
        name: QueueName,
        settings: QueueSettings,
        now: Timestamp,
    ) -> Outcome {
        if let Some(result) = self.check_create(&name, &settings) {
            return Outcome::Created(result);
        }
        let id = self.record.next_queue;
        self.record.next_queue = QueueId(id.0.checked_add(1).expect("fewer than 2^32 queues were created"));
        self.ids_by_name.insert(name.clone(), id);
        self.update_dead_letter_index(id, None, settings.dead_letter_queue.clone());
        self.queues.insert(id, Queue::new(QueueRecord::new(id, name, settings, now)));
        self.dirty_queues.insert(id);
        Outcome::Created(Created::New(id))
    }

    /// Predicts the result of creating a queue. `None` means that a new queue would be created.
    #[must_use]
    pub fn check_create(&self, name: &QueueName, settings: &QueueSettings) -> Option<Created> {
        match self.queue_by_name(name) {
            Some(queue) if queue.settings() == settings => Some(Created::Existed(queue.record().id)),
            Some(_) => Some(Created::Conflict),
            None => self.find_cycle(name, settings).map(Created::Cycle),
        }
    }

    /// Returns why `queue` cannot be given `settings`, or `None` if it can.
    #[must_use]
    pub fn check_update(&self, queue: &Queue, settings: &QueueSettings) -> Option<Updated> {
        if queue.depth().messages() > 0
            && let Some(field) = queue.settings().change_requiring_empty(settings)
        {
            return Some(Updated::NotEmpty(field));
        }
        self.find_cycle(&queue.record().name, settings).map(Updated::Cycle)
    }

    pub(super) fn update_queue(&mut self, id: QueueId, settings: QueueSettings) -> Outcome {
        let Some(queue) = self.queues.get(&id) else { return Outcome::NoQueue };
        if let Some(rejection) = self.check_update(queue, &settings) {
            return Outcome::Updated(rejection);
        }
        let (old, new) = (queue.settings().dead_letter_queue.clone(), settings.dead_letter_queue.clone());
        self.update_dead_letter_index(id, old, new);
        self.queues.entry(id).and_modify(|queue| queue.set_settings(settings));
        self.schedule_pruning(id);
        self.dirty_queues.insert(id);
        Outcome::Updated(Updated::Done)
    }

    pub(super) fn delete_queue(&mut self, id: QueueId, effects: &mut Effects) -> Outcome {
        let Some(queue) = self.queues.get(&id) else { return Outcome::NoQueue };
        if let Some((topic, binding)) = self.topics.first_binding_to_queue(id) {
            return Outcome::QueueBound { topic, binding };
        }
        if let Some(source) = self.dead_letter_sources(&queue.record().name).next() {
            return Outcome::DeadLetterQueueOf(source.record().name.clone());
        }
        let Some(queue) = self.queues.remove(&id) else { return Outcome::NoQueue };
        self.ids_by_name.remove(&queue.record().name);
        self.update_dead_letter_index(id, queue.settings().dead_letter_queue.clone(), None);
        self.dirty_queues.remove(&id);
        self.deduplication_id_count -= queue.deduplication.len();
        queue.deduplication.prune_at.map(|at| self.prune_schedule.remove(&(at, id)));
        self.blocked_count -= queue.blocked_count();
        self.tracked_count -= queue.tracked_count();
        self.scheduled_count -= queue.scheduled_count();
        self.lease_owners.schedule_removal(id);
        effects.changes.push(Change::Deleted { queue: id });
        let messages = queue.depth().messages();
        let timers = self.timers.take_queue(id);
        if queue.tracked_count() > GARBAGE_TRACKED_MIN {
            self.garbage.push(Box::new((queue, timers)));
        }
        Outcome::Deleted { messages }
    }

    /// The queues whose dead-letter queue is `dead_letter_queue`, in id order.
    pub fn dead_letter_sources(&self, dead_letter_queue: &QueueName) -> impl Iterator<Item = &Queue> {
        self.dead_letter_sources
            .get(dead_letter_queue)
            .into_iter()
            .flatten()
            .filter_map(|id| self.queues.get(id))
    }

    /// Records that the dead-letter queue of `id` changed from `old` to `new`.
    pub(super) fn update_dead_letter_index(
        &mut self,
        id: QueueId,
        old: Option<QueueName>,
        new: Option<QueueName>,
    ) {
        if old == new {
            return;
        }
        if let Some(old) = old
            && let Some(sources) = self.dead_letter_sources.get_mut(&old)
        {
            sources.remove(&id);
            if sources.is_empty() {
                self.dead_letter_sources.remove(&old);
            }
        }
        if let Some(new) = new {
            self.dead_letter_sources.entry(new).or_default().insert(id);
        }
    }

    /// Whether any queue has `name` as its dead-letter queue.
    #[must_use]
    pub fn is_dead_letter_queue(&self, name: &QueueName) -> bool {
        self.dead_letter_sources.contains_key(name)
    }

    /// The cycle of dead-letter queues that would arise if `name` had `settings`.
    pub(super) fn find_cycle(&self, name: &QueueName, settings: &QueueSettings) -> Option<Vec<QueueName>> {
        let mut chain = vec![name.clone()];
        let mut next = settings.dead_letter_queue.as_ref();
        while let Some(dead_letter_queue) = next {
            chain.push(dead_letter_queue.clone());
            if dead_letter_queue == name {
                return Some(chain);
            }
            next = self
                .queue_by_name(dead_letter_queue)
                .and_then(|queue| queue.settings().dead_letter_queue.as_ref());
        }
        None
    }
}
