//! Queues come, change and go.
//!
//! Always true: whoever follows the names of dead-letter queues comes to an end.

use bbq_types::{Change, Lane, QueueId, QueueName, QueueRecord, QueueSettings, Sequence, Timestamp};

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
        self.names_dead_letters(id, None, settings.dead_letter_queue.clone());
        self.queues.insert(id, Queue::new(QueueRecord::new(id, name, settings, now)));
        self.dirty.insert(id);
        Outcome::Created(Created::New(id))
    }

    /// Why creating a queue would change nothing; none if the queue would be made.
    #[must_use]
    pub fn check_create(&self, name: &QueueName, settings: &QueueSettings) -> Option<Created> {
        match self.named(name) {
            Some(queue) if queue.settings() == settings => Some(Created::Existed(queue.record().id)),
            Some(_) => Some(Created::Conflict),
            None => self.cycle(name, settings).map(Created::Cycle),
        }
    }

    /// Why a queue can't have these settings; none if it can.
    #[must_use]
    pub fn check_update(&self, queue: &Queue, settings: &QueueSettings) -> Option<Updated> {
        if queue.depth().messages() > 0
            && let Some(field) = queue.settings().changed_if_empty(settings)
        {
            return Some(Updated::NotEmpty(field));
        }
        self.cycle(&queue.record().name, settings).map(Updated::Cycle)
    }

    pub(super) fn update(&mut self, id: QueueId, settings: QueueSettings) -> Outcome {
        let Some(queue) = self.queues.get(&id) else { return Outcome::NoQueue };
        if let Some(refused) = self.check_update(queue, &settings) {
            return Outcome::Updated(refused);
        }
        let (old, new) = (queue.settings().dead_letter_queue.clone(), settings.dead_letter_queue.clone());
        self.names_dead_letters(id, old, new);
        self.queues.entry(id).and_modify(|queue| queue.set(settings));
        self.note_ids(id);
        self.dirty.insert(id);
        Outcome::Updated(Updated::Done)
    }

    pub(super) fn delete(&mut self, id: QueueId, effects: &mut Effects) -> Outcome {
        let Some(queue) = self.queues.get(&id) else { return Outcome::NoQueue };
        if let Some((topic, binding)) = self.topics.binding_of(id) {
            return Outcome::QueueBound { topic, binding };
        }
        if let Some(by) = self.dead_letters_into(&queue.record().name).next() {
            return Outcome::Named(by.record().name.clone());
        }
        let Some(queue) = self.queues.remove(&id) else { return Outcome::NoQueue };
        self.names.remove(&queue.record().name);
        self.names_dead_letters(id, queue.settings().dead_letter_queue.clone(), None);
        self.dirty.remove(&id);
        self.remembered -= queue.remembered.len();
        queue.remembered.noted.map(|at| self.forgetting.remove(&(at, id)));
        self.blocked -= queue.blocked();
        self.tracked -= queue.tracked_count();
        self.postponed -= queue.postponed();
        self.holders.delete(id);
        effects.changes.push(Change::Deleted { queue: id });
        let messages = queue.depth().messages();
        let timers = self.timers.take(id);
        if queue.tracked_count() > REMAINS_MIN {
            self.remains.push(Box::new((queue, timers)));
        }
        Outcome::Deleted { messages }
    }

    pub(super) fn purge(&mut self, id: QueueId, effects: &mut Effects) -> Outcome {
        let untracked = self.purge_untracked(id, effects);
        let all = (Sequence(0), Sequence(u64::MAX));
        match (untracked, self.purge_waiting(id, all, u32::MAX, effects)) {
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
        let messages = queue.record().lanes.messages() - deleted as u64;
        queue.purge_untracked(effects);
        self.tracked -= deleted;
        self.dirty.insert(id);
        Outcome::Purged { messages }
    }

    /// Takes what nobody holds of up to `limit` messages that are tracked or blocked, from one up to another.
    pub(super) fn purge_waiting(
        &mut self,
        id: QueueId,
        (from, until): (Sequence, Sequence),
        limit: u32,
        effects: &mut Effects,
    ) -> Outcome {
        let Some(queue) = self.queues.get_mut(&id) else { return Outcome::NoQueue };
        let most = usize::try_from(limit).unwrap_or(usize::MAX);
        let (waiting, next) = queue.waiting(from, until, most);
        for &sequence in &waiting {
            let blocked = self.queues.get_mut(&id).and_then(|queue| queue.unblock(sequence));
            if blocked.is_some() {
                self.blocked -= 1;
                effects.changes.push(Change::Settled { queue: id, lane: Lane::default(), sequence });
            } else {
                self.settle(id, sequence, effects);
            }
        }
        self.dirty.insert(id);
        Outcome::PurgedPart { messages: waiting.len() as u64, next }
    }

    /// The queues that name `dead` as their dead-letter queue, by id.
    pub fn dead_letters_into(&self, dead: &QueueName) -> impl Iterator<Item = &Queue> {
        self.sources.get(dead).into_iter().flatten().filter_map(|id| self.queues.get(id))
    }

    /// A queue names another dead-letter queue than before.
    pub(super) fn names_dead_letters(&mut self, id: QueueId, old: Option<QueueName>, new: Option<QueueName>) {
        if old == new {
            return;
        }
        if let Some(old) = old
            && let Some(sources) = self.sources.get_mut(&old)
        {
            sources.remove(&id);
            if sources.is_empty() {
                self.sources.remove(&old);
            }
        }
        if let Some(new) = new {
            self.sources.entry(new).or_default().insert(id);
        }
    }

    /// Whether the dead letters of other queues go to this one.
    #[must_use]
    pub fn takes_dead_letters(&self, name: &QueueName) -> bool {
        self.sources.contains_key(name)
    }

    /// The circle that dead-letter queues would form if `name` had these settings.
    pub(super) fn cycle(&self, name: &QueueName, settings: &QueueSettings) -> Option<Vec<QueueName>> {
        let mut chain = vec![name.clone()];
        let mut next = settings.dead_letter_queue.as_ref();
        while let Some(dead) = next {
            chain.push(dead.clone());
            if dead == name {
                return Some(chain);
            }
            next = self.named(dead).and_then(|queue| queue.settings().dead_letter_queue.as_ref());
        }
        None
    }
}
