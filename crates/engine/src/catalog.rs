//! Queues come, change and go.
//!
//! Always true: whoever follows the names of dead-letter queues comes to an end.

use bbq_types::{Change, QueueId, QueueName, QueueRecord, QueueSettings, Sequence, SubQueue, Timestamp};

use super::outcome::{Created, Effects, Outcome, Updated};
use super::{Engine, Queue};

/// A queue that has more in flight is not dropped by the engine itself.
const REMAINS_MIN: usize = 10_000;

impl Engine {
    pub(super) fn create(&mut self, name: QueueName, settings: QueueSettings, now: Timestamp) -> Outcome {
        if let Some(unchanged) = self.check_create(&name, &settings) {
            return Outcome::Created(unchanged);
        }
        let id = self.record.next_queue;
        self.record.next_queue = QueueId(id.0.checked_add(1).expect("fewer than 2^32 queues in a life"));
        self.names.insert(name.clone(), id);
        self.update_dead_letter_index(id, None, settings.dead_letter_queue.clone());
        self.queues.insert(id, Queue::new(QueueRecord::new(id, name, settings, now)));
        self.dirty.insert(id);
        Outcome::Created(Created::New(id))
    }

    /// Why creating a queue would change nothing; none if the queue would be made.
    #[must_use]
    pub fn check_create(&self, name: &QueueName, settings: &QueueSettings) -> Option<Created> {
        match self.queue_by_name(name) {
            Some(queue) if queue.settings() == settings => Some(Created::Existed(queue.record().id)),
            Some(_) => Some(Created::Conflict),
            None => self.find_cycle(name, settings).map(Created::Cycle),
        }
    }

    /// Why a queue can't have these settings; none if it can.
    #[must_use]
    pub fn check_update(&self, queue: &Queue, settings: &QueueSettings) -> Option<Updated> {
        if queue.depth().messages() > 0
            && let Some(field) = queue.settings().change_requiring_empty(settings)
        {
            return Some(Updated::NotEmpty(field));
        }
        self.find_cycle(&queue.record().name, settings).map(Updated::Cycle)
    }

    pub(super) fn update(&mut self, id: QueueId, settings: QueueSettings) -> Outcome {
        let Some(queue) = self.queues.get(&id) else { return Outcome::NoQueue };
        if let Some(refused) = self.check_update(queue, &settings) {
            return Outcome::Updated(refused);
        }
        let (old, new) = (queue.settings().dead_letter_queue.clone(), settings.dead_letter_queue.clone());
        self.update_dead_letter_index(id, old, new);
        self.queues.entry(id).and_modify(|queue| queue.set_settings(settings));
        self.schedule_pruning(id);
        self.dirty.insert(id);
        Outcome::Updated(Updated::Done)
    }

    pub(super) fn delete(&mut self, id: QueueId, effects: &mut Effects) -> Outcome {
        let Some(queue) = self.queues.get(&id) else { return Outcome::NoQueue };
        if let Some((topic, binding)) = self.topics.binding_of(id) {
            return Outcome::QueueBound { topic, binding };
        }
        if let Some(by) = self.dead_letter_sources(&queue.record().name).next() {
            return Outcome::DeadLetterQueueOf(by.record().name.clone());
        }
        let Some(queue) = self.queues.remove(&id) else { return Outcome::NoQueue };
        self.names.remove(&queue.record().name);
        self.update_dead_letter_index(id, queue.settings().dead_letter_queue.clone(), None);
        self.dirty.remove(&id);
        self.deduplication_ids -= queue.deduplication.len();
        queue.deduplication.noted.map(|at| self.prune_schedule.remove(&(at, id)));
        self.blocked -= queue.blocked_count();
        self.tracked -= queue.tracked_count();
        self.scheduled -= queue.scheduled_count();
        self.holders.delete(id);
        effects.changes.push(Change::Deleted { queue: id });
        let messages = queue.depth().messages();
        let timers = self.timers.take(id);
        if queue.tracked_count() > REMAINS_MIN {
            self.garbage.push(Box::new((queue, timers)));
        }
        Outcome::Deleted { messages }
    }

    pub(super) fn purge(&mut self, id: QueueId, effects: &mut Effects) -> Outcome {
        let untracked = self.purge_untracked(id, effects);
        let all = (Sequence(0), Sequence(u64::MAX));
        match (untracked, self.purge_tracked(id, all, u32::MAX, effects)) {
            (Outcome::Purged { messages }, Outcome::PurgedPart { messages: more, .. }) => {
                Outcome::Purged { messages: messages + more }
            }
            _ => Outcome::NoQueue,
        }
    }

    /// Takes all that is untracked; that costs no more if it is more.
    pub(super) fn purge_untracked(&mut self, id: QueueId, effects: &mut Effects) -> Outcome {
        let Some(queue) = self.queues.get_mut(&id) else { return Outcome::NoQueue };
        let deleted = queue.deleted_count();
        let messages = queue.record().sub_queues.messages() - deleted as u64;
        queue.purge_untracked(effects);
        self.tracked -= deleted;
        self.dirty.insert(id);
        Outcome::Purged { messages }
    }

    /// Takes what nobody holds of up to `limit` messages that are tracked or blocked, from one up to another.
    pub(super) fn purge_tracked(
        &mut self,
        id: QueueId,
        (from, until): (Sequence, Sequence),
        limit: u32,
        effects: &mut Effects,
    ) -> Outcome {
        let Some(queue) = self.queues.get_mut(&id) else { return Outcome::NoQueue };
        let most = usize::try_from(limit).unwrap_or(usize::MAX);
        let (waiting, next) = queue.scan_unleased(from, until, most);
        for &sequence in &waiting {
            let blocked = self.queues.get_mut(&id).and_then(|queue| queue.unblock(sequence));
            if blocked.is_some() {
                self.blocked -= 1;
                effects.changes.push(Change::Settled { queue: id, sub_queue: SubQueue::default(), sequence });
            } else {
                self.settle(id, sequence, effects);
            }
        }
        self.dirty.insert(id);
        Outcome::PurgedPart { messages: waiting.len() as u64, next }
    }

    /// The queues that name `dead` as their dead-letter queue, by id.
    pub fn dead_letter_sources(&self, dead: &QueueName) -> impl Iterator<Item = &Queue> {
        self.dead_letter_sources.get(dead).into_iter().flatten().filter_map(|id| self.queues.get(id))
    }

    /// A queue names another dead-letter queue than before.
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

    /// Whether the dead letters of other queues go to this one.
    #[must_use]
    pub fn is_dead_letter_queue(&self, name: &QueueName) -> bool {
        self.dead_letter_sources.contains_key(name)
    }

    /// The circle that dead-letter queues would form if `name` had these settings.
    pub(super) fn find_cycle(&self, name: &QueueName, settings: &QueueSettings) -> Option<Vec<QueueName>> {
        let mut chain = vec![name.clone()];
        let mut next = settings.dead_letter_queue.as_ref();
        while let Some(dead) = next {
            chain.push(dead.clone());
            if dead == name {
                return Some(chain);
            }
            next = self.queue_by_name(dead).and_then(|queue| queue.settings().dead_letter_queue.as_ref());
        }
        None
    }
}
