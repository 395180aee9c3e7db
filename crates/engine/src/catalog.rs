//! Creating, updating and deleting queues and topics.
//!
//! Invariants:
//! - The dead-letter queues, named or default, form no cycle.
//! - Dead letters go to `NAME.dead` by default only if the server created it. Other grants apply to a queue
//!   that a user created under that name.
//! - A queue cannot be deleted while a binding or another queue's `dead_letter_queue` refers to it.

use std::sync::Arc;

use bbq_types::{
    Binding, BindingKey, Change, Fanout, PackedAttributes, QueueId, QueueName, QueueOrigin, QueueRecord,
    QueueSettings, RoutingKey, RowKey, Timestamp, TopicCommand, TopicName, TopicRecord,
};

use crate::engine::Engine;
use crate::outcome::{Created, Effects, Outcome, TopicOutcome, Updated};
use crate::queue::Queue;
use crate::topic::{RouteBudget, RouteError, Topic};

/// The number of tracked messages above which a deleted queue is slow to drop. Such a queue is handed to the
/// caller as [`crate::Garbage`].
const GARBAGE_TRACKED_MIN: usize = 10_000;

/// Where the dead letters of a queue go.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DeadLetterTarget {
    Queue(QueueId),
    /// They are deleted, because of `discard_dead_letters`.
    Discard,
    /// To this default dead-letter queue, once `Command::CreateDeadLetterQueue` has created it.
    ToCreate(QueueName),
    /// Nowhere yet: the queue that `dead_letter_queue` names does not exist.
    Missing(QueueName),
    /// Nowhere yet: a user has created a queue with the default name, or another queue waits for that.
    NameTaken(QueueName),
    /// Nowhere: the queue is a default dead-letter queue, and names none of its own.
    NoDefault,
}

/// The result of [`Engine::check_create`].
#[derive(Debug)]
pub enum CreateCheck<'a> {
    /// The queue can be created.
    Free,
    /// This queue has the name, and the same settings.
    Exists(&'a Queue),
    /// This queue has the name, but other settings.
    Conflict(&'a Queue),
    /// The dead-letter queues would form this cycle.
    Cycle(Vec<QueueName>),
}

impl Engine {
    /// Checks whether a queue can be created with this name and these settings.
    #[must_use]
    pub fn check_create(&self, name: &QueueName, settings: &QueueSettings) -> CreateCheck<'_> {
        match self.queue_by_name(name) {
            Some(queue) if queue.settings() == settings => CreateCheck::Exists(queue),
            Some(queue) => CreateCheck::Conflict(queue),
            None => self.find_cycle(name, settings).map_or(CreateCheck::Free, CreateCheck::Cycle),
        }
    }

    pub(super) fn create_queue(
        &mut self,
        name: QueueName,
        settings: QueueSettings,
        now: Timestamp,
    ) -> Outcome {
        match self.check_create(&name, &settings) {
            CreateCheck::Free => self.insert_queue(name, settings, QueueOrigin::User, now),
            CreateCheck::Exists(queue) => Outcome::Created(Created::Existed(queue.record().id)),
            CreateCheck::Conflict(_) => Outcome::Created(Created::Conflict),
            CreateCheck::Cycle(cycle) => Outcome::Created(Created::Cycle(cycle)),
        }
    }

    pub(super) fn create_dead_letter_queue(&mut self, source: QueueId, now: Timestamp) -> Outcome {
        let Some(source) = self.queues.get(&source) else { return Outcome::NoQueue };
        match self.dead_letter_target(source) {
            DeadLetterTarget::ToCreate(name) => {
                self.insert_queue(name, QueueSettings::for_dead_letters(), QueueOrigin::Server, now)
            }
            DeadLetterTarget::Queue(id) => Outcome::Created(Created::Existed(id)),
            _ => Outcome::Created(Created::Conflict),
        }
    }

    pub(super) fn set_quota_namespace(&mut self, id: QueueId, namespace: Arc<str>) -> Outcome {
        let Some(queue) = self.queues.get_mut(&id) else { return Outcome::NoQueue };
        queue.set_quota_namespace(namespace);
        self.dirty_queues.insert(id);
        self.recount(id);
        Outcome::Updated(Updated::Done)
    }

    /// Where the dead letters of `queue` go.
    #[must_use]
    pub fn dead_letter_target(&self, queue: &Queue) -> DeadLetterTarget {
        let QueueRecord { name, settings, origin, .. } = queue.record();
        if settings.discard_dead_letters {
            return DeadLetterTarget::Discard;
        }
        if let Some(named) = &settings.dead_letter_queue {
            let id = self.ids_by_name.get(named);
            return id
                .map_or_else(|| DeadLetterTarget::Missing(named.clone()), |&id| DeadLetterTarget::Queue(id));
        }
        if *origin != QueueOrigin::User {
            return DeadLetterTarget::NoDefault;
        }
        let Some(default) = name.default_dead_letter_queue() else {
            return DeadLetterTarget::NoDefault;
        };
        match self.queue_by_name(&default).map(Queue::record) {
            Some(target) if target.origin == QueueOrigin::Server => DeadLetterTarget::Queue(target.id),
            // Creating a queue that another one already names would expose that one's dead letters.
            None if !self.dead_letter_sources.contains_key(&default) => DeadLetterTarget::ToCreate(default),
            Some(_) | None => DeadLetterTarget::NameTaken(default),
        }
    }

    fn insert_queue(
        &mut self,
        name: QueueName,
        settings: QueueSettings,
        origin: QueueOrigin,
        now: Timestamp,
    ) -> Outcome {
        let id = self.record.next_queue;
        self.record.next_queue = QueueId(id.0.checked_add(1).expect("fewer than 2^32 queues were created"));
        self.ids_by_name.insert(name.clone(), id);
        self.update_dead_letter_index(id, None, settings.dead_letter_queue.clone());
        self.queues
            .insert(id, Queue::new(QueueRecord { origin, ..QueueRecord::new(id, name, settings, now) }));
        self.dirty_queues.insert(id);
        self.recount(id);
        Outcome::Created(Created::New(id))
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

    pub(super) fn update_queue(
        &mut self,
        id: QueueId,
        settings: QueueSettings,
        effects: &mut Effects,
    ) -> Outcome {
        let Some(queue) = self.queues.get(&id) else { return Outcome::NoQueue };
        if let Some(rejection) = self.check_update(queue, &settings) {
            return Outcome::Updated(rejection);
        }
        let old = queue.settings().dead_letter_queue.clone();
        let new = settings.dead_letter_queue.clone();
        self.update_dead_letter_index(id, old, new);
        let now = self.record.now;
        self.change_holds(id, |queue| {
            queue.set_settings(settings, now);
            queue.prune_holds(now)
        });
        self.end_queue_delay(id, effects, |queue| queue.apply_new_delay(now));

        self.dirty_queues.insert(id);
        self.recount(id);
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
        if !queue.record().labels.is_empty() {
            self.opaque_rows.mark_dirty(RowKey::labels(id));
        }
        for row in queue.hold_rows() {
            self.opaque_rows.mark_dirty(RowKey::of_holds(id, row));
        }
        self.held_queues.remove(&id);
        self.footprint = self.footprint.minus(queue.counted_footprint);
        self.leased_suspects.remove_queue(id);
        self.withdrawn.remove_queue(id);
        self.blocked_count -= queue.blocked_count();
        self.tracked_count -= queue.tracked_count();
        self.lease_owners.schedule_removal(id);
        effects.changes.push(Change::Deleted { queue: id });
        let messages = queue.depth().messages();
        let timers = self.timers.take_queue(id);
        if queue.tracked_count() + queue.page_count() > GARBAGE_TRACKED_MIN {
            self.garbage.push(Box::new((queue, timers)));
        }
        Outcome::Deleted { messages }
    }

    /// The queues whose settings name `dead_letter_queue`, in id order.
    fn dead_letter_sources(&self, dead_letter_queue: &QueueName) -> impl Iterator<Item = &Queue> {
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
        // Either queue may become a dead-letter queue, or cease to be one.
        for name in [&old, &new].into_iter().flatten() {
            if let Some(&target) = self.ids_by_name.get(name) {
                self.recount(target);
            }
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

    /// Whether the server created `queue` for dead letters, or another queue names it as its dead-letter
    /// queue.
    #[must_use]
    pub fn is_dead_letter_queue(&self, queue: &Queue) -> bool {
        let QueueRecord { name, origin, .. } = queue.record();
        *origin == QueueOrigin::Server || self.dead_letter_sources.contains_key(name)
    }

    /// The cycle of dead-letter queues that would arise if `name` had `settings`.
    pub(super) fn find_cycle(&self, name: &QueueName, settings: &QueueSettings) -> Option<Vec<QueueName>> {
        let mut chain = vec![name.clone()];
        let mut next = self.next_in_chain(name, settings);
        while let Some(dead_letter_queue) = next {
            chain.push(dead_letter_queue.clone());
            if dead_letter_queue == *name {
                return Some(chain);
            }
            let queue = self.queue_by_name(&dead_letter_queue)?;
            next = self.next_in_chain(&dead_letter_queue, queue.settings());
        }
        None
    }

    /// The dead-letter queue that `settings` name, or else the default one of `name` if that exists.
    fn next_in_chain(&self, name: &QueueName, settings: &QueueSettings) -> Option<QueueName> {
        if settings.dead_letter_queue.is_some() || settings.discard_dead_letters {
            return settings.dead_letter_queue.clone();
        }
        let is_from_server = |name: &QueueName| {
            self.queue_by_name(name).is_some_and(|queue| queue.record().origin == QueueOrigin::Server)
        };
        name.default_dead_letter_queue().filter(|default| is_from_server(default) && !is_from_server(name))
    }
}

impl Engine {
    /// Restores topics and bindings from a checkpoint.
    #[must_use]
    pub fn with_topics(
        mut self,
        topics: impl IntoIterator<Item = (TopicName, TopicRecord)>,
        bindings: impl IntoIterator<Item = (BindingKey, Binding)>,
    ) -> Self {
        for (name, record) in topics {
            self.topics.insert_topic(name, record);
        }
        for (key, binding) in bindings {
            self.topics.insert(key, binding);
        }
        self
    }

    #[must_use]
    pub fn topic(&self, name: &TopicName) -> Option<&Topic> {
        self.topics.by_name.get(name)
    }

    /// The topics whose name is `first` or sorts after it, in name order.
    pub fn topics_from(&self, first: &str) -> impl Iterator<Item = (&TopicName, &Topic)> {
        self.topics.by_name.range::<str, _>((std::ops::Bound::Included(first), std::ops::Bound::Unbounded))
    }

    /// Assigns messages to queues, given the attributes of each message. Subtracts the cost from `budget`.
    ///
    /// # Errors
    /// The topic does not exist, or the cost exceeds the budget.
    pub fn route(
        &self,
        topic: &TopicName,
        key: &RoutingKey,
        messages: &[PackedAttributes],
        budget: &mut RouteBudget,
    ) -> Result<Vec<Fanout>, RouteError> {
        self.topic(topic).ok_or(RouteError::NoTopic)?.route(key, messages, budget)
    }

    pub(super) fn change_topic(&mut self, command: TopicCommand, now: Timestamp) -> Outcome {
        let outcome = match command {
            TopicCommand::Create(name) => self.topics.create(name, now),
            TopicCommand::Delete(name) => self.topics.delete(name),
            TopicCommand::Bind(name, binding) => {
                let queue = self.queues.get(&binding.queue);
                if queue.is_some_and(|queue| queue.record().name.namespace() == name.namespace()) {
                    self.topics.bind(name, binding)
                } else {
                    TopicOutcome::NoQueue
                }
            }
            TopicCommand::Unbind(name, binding) => self.topics.unbind(name, &binding),
            TopicCommand::Update(name, settings) => self.topics.update(name, settings),
        };
        Outcome::Topic(outcome)
    }
}
