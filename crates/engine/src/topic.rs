//! Topics and their bindings.
//!
//! Routing is a read-only query that runs before a publish is logged. The logged command names the target
//! queues, so applying it needs neither routing keys nor attributes.
//!
//! Invariants:
//! - A binding refers to an existing queue in its topic's namespace.
//! - A topic has no duplicate bindings.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};

use bbq_types::{
    BINDINGS_MAX, Binding, BindingKey, DirtyRecords, Fanout, PackedAttributes, QueueId, RoutingKey,
    Timestamp, TopicName, TopicRecord, TopicSettings,
};

use crate::boxed_map::BoxedMap;
use crate::memory::{PATTERN_NODE_BYTES, binding_bytes, topic_bytes};
use crate::outcome::TopicOutcome;
use crate::queue::Queue;
use crate::routing::{MatchedNodes, RoutingTrie};

/// Why messages could not be routed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RouteError {
    /// There is no such topic.
    NoTopic,
    /// [`RouteBudget::copies`] ran out.
    TooManyCopies,
    /// [`RouteBudget::comparisons`] ran out.
    TooManyComparisons,
}

/// The maximum number of pattern words and attributes that one call may compare. Comparing that many takes
/// about 50 ms.
pub const COMPARISONS_MAX: u64 = 400_000;

/// The remaining routing budget of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RouteBudget {
    /// The number of messages that all queues together may still receive.
    pub copies: u64,
    /// The number of words and attributes that may still be compared.
    pub comparisons: u64,
}

/// A topic with its bindings.
#[derive(Debug)]
pub struct Topic {
    record: TopicRecord,
    bindings: BTreeMap<u64, Binding>,
    /// The hash and id of each binding, for finding duplicates.
    hashes: BTreeSet<(u64, u64)>,
    bytes: usize,
    /// The memory of the topic and its bindings, without the routing trie.
    memory_bytes: u64,
    routing: RoutingTrie,
}

/// All topics.
#[derive(Debug, Default)]
pub(super) struct Topics {
    pub(super) by_name: BTreeMap<TopicName, Topic>,
    /// The bindings that refer to each queue.
    pub(super) bindings_by_queue: BTreeMap<QueueId, BTreeSet<BindingKey>>,
    /// The sum of [`Topic::memory_bytes`].
    memory_bytes: u64,
    dirty_topics: BTreeSet<TopicName>,
    dirty_bindings: BTreeSet<BindingKey>,
}

impl Topic {
    fn new(name: &TopicName, record: TopicRecord) -> Self {
        let bindings = BTreeMap::new();
        let hashes = BTreeSet::new();
        Self {
            record,
            bindings,
            hashes,
            bytes: 0,
            memory_bytes: topic_bytes(name),
            routing: RoutingTrie::default(),
        }
    }

    /// The memory that the topic takes with its bindings, in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> u64 {
        self.memory_bytes + self.routing.node_count() as u64 * PATTERN_NODE_BYTES
    }

    #[must_use]
    pub fn record(&self) -> TopicRecord {
        self.record
    }

    /// Its bindings, oldest first.
    pub fn bindings(&self) -> impl ExactSizeIterator<Item = &Binding> {
        self.bindings.values()
    }

    /// The approximate total size of its bindings.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether the topic has an identical binding.
    #[must_use]
    pub fn has_binding(&self, binding: &Binding) -> bool {
        self.find(binding).is_some()
    }

    fn find(&self, binding: &Binding) -> Option<u64> {
        let hash = hash_of(binding);
        let same_hash = self.hashes.range((hash, 0)..=(hash, u64::MAX)).map(|&(_, binding_id)| binding_id);
        same_hash.into_iter().find(|binding_id| self.bindings.get(binding_id) == Some(binding))
    }

    fn insert(&mut self, binding_id: u64, binding: Binding) {
        self.routing.insert(&binding.pattern, &binding.attributes, binding_id);
        self.hashes.insert((hash_of(&binding), binding_id));
        self.bytes += binding.bytes();
        self.memory_bytes += binding_bytes(&binding);
        self.bindings.insert(binding_id, binding);
    }

    fn remove(&mut self, binding_id: u64) {
        if let Some(binding) = self.bindings.remove(&binding_id) {
            self.routing.remove(&binding.pattern, &binding.attributes, binding_id);
            self.hashes.remove(&(hash_of(&binding), binding_id));
            self.bytes -= binding.bytes();
            self.memory_bytes -= binding_bytes(&binding);
        }
    }

    /// The queues that receive a message with these `attributes`.
    fn matching_queues(
        &self,
        matched: &MatchedNodes<'_>,
        attributes: &PackedAttributes,
        budget: &mut u64,
    ) -> Result<BTreeSet<QueueId>, RouteError> {
        let mut queues = BTreeSet::new();
        for binding in matched.candidates(attributes).filter_map(|binding_id| self.bindings.get(&binding_id))
        {
            spend_budget(budget, binding.attributes.len() as u64).ok_or(RouteError::TooManyComparisons)?;
            if binding.matches_attributes(attributes) {
                queues.insert(binding.queue);
            }
        }
        Ok(queues)
    }

    /// Assigns messages to queues. Consecutive messages for the same queue are combined into one range (a
    /// fan-out). Fails if the work exceeds the budget.
    pub(super) fn route(
        &self,
        key: &RoutingKey,
        messages: &[PackedAttributes],
        budget: &mut RouteBudget,
    ) -> Result<Vec<Fanout>, RouteError> {
        let RouteBudget { copies, comparisons } = budget;
        let matched = self.routing.match_key(key, comparisons).ok_or(RouteError::TooManyComparisons)?;
        if !matched.filters_by_attributes() {
            let count = u32::try_from(messages.len()).map_err(|_| RouteError::TooManyCopies)?;
            let queues = self.matching_queues(&matched, &PackedAttributes::default(), comparisons)?;
            let copy_count =
                u64::from(count).checked_mul(queues.len() as u64).ok_or(RouteError::TooManyCopies)?;
            spend_budget(copies, copy_count).ok_or(RouteError::TooManyCopies)?;
            return Ok(queues.into_iter().map(|queue| Fanout { queue, from: 0, count }).collect());
        }
        let mut runs: BTreeMap<QueueId, Vec<Fanout>> = BTreeMap::new();
        for (index, attributes) in (0_u32..).zip(messages) {
            let queues = self.matching_queues(&matched, attributes, comparisons)?;
            spend_budget(copies, queues.len() as u64).ok_or(RouteError::TooManyCopies)?;
            for queue in queues {
                let fanouts = runs.entry(queue).or_default();
                match fanouts.last_mut() {
                    Some(last) if last.from + last.count == index => last.count += 1,
                    Some(_) | None => fanouts.push(Fanout { queue, from: index, count: 1 }),
                }
            }
        }
        Ok(runs.into_values().flatten().collect())
    }
}

fn spend_budget(budget: &mut u64, amount: u64) -> Option<()> {
    *budget = budget.checked_sub(amount)?;
    Some(())
}

fn hash_of(binding: &Binding) -> u64 {
    let mut hasher = DefaultHasher::new();
    binding.hash(&mut hasher);
    hasher.finish()
}

impl Hash for Topic {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.record.hash(state);
        self.bindings.hash(state);
    }
}

impl Topics {
    pub(super) fn memory_bytes(&self) -> u64 {
        self.memory_bytes
    }

    /// The first binding that refers to `queue`, if any.
    pub(super) fn first_binding_to_queue(&self, queue: QueueId) -> Option<(TopicName, Binding)> {
        let (topic, binding_id) = self.bindings_by_queue.get(&queue)?.first()?;
        Some((topic.clone(), self.by_name.get(topic)?.bindings.get(binding_id)?.clone()))
    }

    pub(super) fn insert(&mut self, (topic, binding_id): BindingKey, binding: Binding) {
        let Some(target) = self.by_name.get_mut(&topic) else { return };
        let queue = binding.queue;
        self.memory_bytes -= target.memory_bytes();
        target.insert(binding_id, binding);
        self.memory_bytes += target.memory_bytes();
        self.bindings_by_queue.entry(queue).or_default().insert((topic, binding_id));
    }

    fn remove_binding(&mut self, key: &BindingKey) {
        let Some(topic) = self.by_name.get_mut(&key.0) else { return };
        let Some(queue) = topic.bindings.get(&key.1).map(|binding| binding.queue) else { return };
        self.memory_bytes -= topic.memory_bytes();
        topic.remove(key.1);
        self.memory_bytes += topic.memory_bytes();
        if let Some(keys) = self.bindings_by_queue.get_mut(&queue) {
            keys.remove(key);
            if keys.is_empty() {
                self.bindings_by_queue.remove(&queue);
            }
        }
        self.dirty_bindings.insert(key.clone());
    }

    pub(super) fn create(&mut self, name: TopicName, now: Timestamp) -> TopicOutcome {
        if self.by_name.contains_key(&name) {
            return TopicOutcome::Unchanged;
        }
        self.dirty_topics.insert(name.clone());
        self.insert_topic(name, TopicRecord { created_at: now, settings: TopicSettings::default() });
        TopicOutcome::Done
    }

    pub(super) fn update(&mut self, name: TopicName, settings: TopicSettings) -> TopicOutcome {
        let Some(topic) = self.by_name.get_mut(&name) else { return TopicOutcome::NoTopic };
        topic.record.settings = settings;
        self.dirty_topics.insert(name);
        TopicOutcome::Done
    }

    pub(super) fn insert_topic(&mut self, name: TopicName, record: TopicRecord) {
        let topic = Topic::new(&name, record);
        self.memory_bytes += topic.memory_bytes();
        self.by_name.insert(name, topic);
    }

    pub(super) fn delete(&mut self, name: TopicName) -> TopicOutcome {
        let Some(topic) = self.by_name.get(&name) else { return TopicOutcome::NoTopic };
        for binding_id in topic.bindings.keys().copied().collect::<Vec<_>>() {
            self.remove_binding(&(name.clone(), binding_id));
        }
        self.memory_bytes -= self.by_name.remove(&name).map_or(0, |topic| topic.memory_bytes());
        self.dirty_topics.insert(name);
        TopicOutcome::Done
    }

    pub(super) fn bind(&mut self, name: TopicName, binding: Binding) -> TopicOutcome {
        let Some(topic) = self.by_name.get(&name) else { return TopicOutcome::NoTopic };
        if topic.find(&binding).is_some() {
            return TopicOutcome::Unchanged;
        }
        if topic.bindings.len() >= BINDINGS_MAX {
            return TopicOutcome::Full;
        }
        let binding_id = topic.bindings.last_key_value().map_or(0, |(last, _)| last + 1);
        self.dirty_bindings.insert((name.clone(), binding_id));
        self.insert((name, binding_id), binding);
        TopicOutcome::Done
    }

    pub(super) fn unbind(&mut self, name: TopicName, binding: &Binding) -> TopicOutcome {
        let Some(topic) = self.by_name.get(&name) else { return TopicOutcome::NoTopic };
        let Some(binding_id) = topic.find(binding) else { return TopicOutcome::NoBinding };
        self.remove_binding(&(name, binding_id));
        TopicOutcome::Done
    }

    pub(super) fn dirty_count(&self) -> usize {
        self.dirty_topics.len() + self.dirty_bindings.len()
    }

    /// Moves the topics and bindings that changed since the last call into `records`.
    pub(super) fn take_dirty(&mut self, records: &mut DirtyRecords) {
        for name in std::mem::take(&mut self.dirty_topics) {
            let record = self.by_name.get(&name).map(Topic::record);
            records.topics.insert(name, record);
        }
        for (name, binding_id) in std::mem::take(&mut self.dirty_bindings) {
            let binding = self.by_name.get(&name).and_then(|topic| topic.bindings.get(&binding_id)).cloned();
            records.bindings.insert((name, binding_id), binding);
        }
    }

    pub(super) fn verify(&self, queues: &BoxedMap<QueueId, Queue>) {
        let memory_bytes = self.by_name.values().map(Topic::memory_bytes).sum::<u64>();
        assert_eq!(self.memory_bytes, memory_bytes, "wrong memory of topics");
        let mut bindings_by_queue: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        for (name, topic) in &self.by_name {
            let bindings = topic.bindings.iter();
            topic.routing.verify(bindings.map(|(&id, binding)| (id, &binding.pattern, &binding.attributes)));
            for (&binding_id, binding) in &topic.bindings {
                let queue = queues.get(&binding.queue).map(|queue| queue.record().name.namespace());
                assert_eq!(
                    queue,
                    Some(name.namespace()),
                    "a binding of {name} refers to a missing or foreign queue"
                );
                assert_eq!(topic.find(binding), Some(binding_id), "{name} has the same binding twice");
                bindings_by_queue.entry(binding.queue).or_default().insert((name.clone(), binding_id));
            }
        }
        assert_eq!(
            self.bindings_by_queue, bindings_by_queue,
            "the index of bindings by queue is out of date"
        );
    }
}

impl Hash for Topics {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.by_name.hash(state);
    }
}
