//! Quotas of namespaces: how many queues, messages and bytes each may have.
//!
//! The leader counts; it is no part of the state. Workers go on in a full namespace as long as they
//! publish no more than they ack. Without quotas, nothing is counted.

use std::collections::{BTreeMap, HashMap};

use bbq_engine::{Engine, Queue};
use bbq_types::{DEFAULT_QUOTA_KEY, NamespaceQuota, QueueId, QueueName};

/// Queues, messages and bytes. A change may be negative.
type Amounts = [i128; 3];
const THINGS: [&str; 3] = ["queues", "messages", "bytes"];

/// A namespace would have more than its quota.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "namespace {namespace:?} would have {wanted} {things}, its quota is {limit} (quotas.namespaces); \
     make room there, or ask for a larger quota"
)]
pub struct QuotaExceeded {
    /// Empty for names without a `/`.
    pub namespace: String,
    things: &'static str,
    wanted: u64,
    limit: u64,
}

/// How a call would change its namespace. No call concerns two.
#[derive(Default)]
pub(crate) struct NamespaceChange<'a> {
    namespace: &'a str,
    added: Amounts,
    removed: Amounts,
}

pub(crate) struct NamespaceUsage {
    quotas: BTreeMap<String, NamespaceQuota>,
    /// Only namespaces with a quota and a queue.
    used: HashMap<String, Amounts>,
    counted: HashMap<QueueId, (QueueName, Amounts)>,
}

fn add(to: &mut Amounts, more: Amounts) {
    to.iter_mut().zip(more).for_each(|(to, more)| *to += more);
}

impl<'a> NamespaceChange<'a> {
    pub(crate) fn new_queue(name: &'a QueueName) -> Self {
        Self { namespace: name.namespace(), added: [1, 0, 0], removed: [0; 3] }
    }

    pub(crate) fn add(&mut self, queue: &'a Queue, messages: u64, bytes: u64) {
        self.namespace = queue.record().name.namespace();
        add(&mut self.added, [0, messages.into(), bytes.into()]);
    }

    pub(crate) fn remove(&mut self, messages: u64, bytes: u64) {
        add(&mut self.removed, [0, messages.into(), bytes.into()]);
    }
}

impl NamespaceUsage {
    pub(crate) fn new(quotas: BTreeMap<String, NamespaceQuota>) -> Self {
        Self { quotas, used: HashMap::new(), counted: HashMap::new() }
    }

    /// Whether a quota holds for this queue.
    pub(crate) fn covers(&self, queue: QueueId) -> bool {
        self.counted.contains_key(&queue)
    }

    /// Begins to count a queue that is new, or new to this leader.
    pub(crate) fn delivery_state(&mut self, engine: &Engine, id: QueueId, name: &QueueName) {
        if self.quota(name.namespace()).is_some() {
            self.used.entry(name.namespace().to_owned()).or_default();
            self.counted.entry(id).or_insert_with(|| (name.clone(), Amounts::default()));
            self.refresh(engine, id);
        }
    }

    /// A queue has changed, or is gone.
    pub(crate) fn refresh(&mut self, engine: &Engine, id: QueueId) {
        let Some((name, counted)) = self.counted.get_mut(&id) else { return };
        let Some(used) = self.used.get_mut(name.namespace()) else { return };
        let depth = engine.queue(id).map(Queue::depth);
        add(used, counted.map(|amount| -amount));
        *counted = depth.map_or([0; 3], |depth| [1, depth.messages().into(), depth.bytes.into()]);
        add(used, *counted);
        if *used == [0; 3] {
            self.used.remove(name.namespace());
        }
        if depth.is_none() {
            self.counted.remove(&id);
        }
    }

    pub(crate) fn check(&self, change: &NamespaceChange<'_>) -> Result<(), QuotaExceeded> {
        let &NamespaceChange { namespace, added: come, removed: go } = change;
        let Some(quota) = self.quota(namespace) else { return Ok(()) };
        let used = self.used.get(namespace).copied().unwrap_or_default();
        for (at, limit) in [quota.queues, quota.messages, quota.bytes].into_iter().enumerate() {
            let Some(limit) = limit.filter(|_| come[at] > 0) else { continue };
            let wanted = u64::try_from(used[at] + come[at] - go[at]).unwrap_or(u64::MAX);
            // Dead letters grow by their reasons. Without a second bound, a caller could trade those for bodies again and again.
            if wanted > if come[at] > go[at] { limit } else { limit.saturating_mul(2) } {
                return Err(QuotaExceeded {
                    namespace: namespace.to_owned(),
                    things: THINGS[at],
                    wanted,
                    limit,
                });
            }
        }
        Ok(())
    }

    fn quota(&self, namespace: &str) -> Option<&NamespaceQuota> {
        self.quotas.get(namespace).or_else(|| self.quotas.get(DEFAULT_QUOTA_KEY))
    }
}
