//! Namespace quotas: fixed limits on the number of queues, messages and bytes.
//!
//! The leader computes the usage; it is not part of the replicated state. Namespaces without a quota are
//! not counted. In a full namespace, a transaction still succeeds if it publishes no more than it acks, so
//! that workers can drain it.

use std::collections::{BTreeMap, HashMap};

use bbq_engine::{Engine, Queue};
use bbq_types::{DEFAULT_QUOTA_KEY, NamespaceQuota, QueueId, QueueName};

/// Queues, messages and bytes. Signed, so that it can also hold a difference.
type Amounts = [i128; 3];
const UNITS: [&str; 3] = ["queues", "messages", "bytes"];

/// A request would take a namespace over its quota.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "namespace {namespace:?} would have {wanted} {unit}, its quota is {limit} (quotas.namespaces); \
     free some of them, or ask for a larger quota"
)]
pub struct QuotaExceeded {
    /// Empty for the default namespace.
    pub namespace: String,
    unit: &'static str,
    wanted: u64,
    limit: u64,
}

/// How a request would change the usage of its namespace. A request never spans namespaces.
#[derive(Default)]
pub(crate) struct NamespaceChange<'a> {
    namespace: &'a str,
    added: Amounts,
    removed: Amounts,
}

pub(crate) struct NamespaceUsage {
    quotas: BTreeMap<String, NamespaceQuota>,
    /// Only namespaces with a quota and at least one queue.
    used: HashMap<String, Amounts>,
    counted: HashMap<QueueId, (QueueName, Amounts)>,
}

fn accumulate(to: &mut Amounts, more: Amounts) {
    to.iter_mut().zip(more).for_each(|(to, more)| *to += more);
}

impl<'a> NamespaceChange<'a> {
    pub(crate) fn new_queue(name: &'a QueueName) -> Self {
        Self { namespace: name.namespace(), added: [1, 0, 0], removed: [0; 3] }
    }

    pub(crate) fn add(&mut self, queue: &'a Queue, messages: u64, bytes: u64) {
        self.namespace = queue.record().name.namespace();
        accumulate(&mut self.added, [0, messages.into(), bytes.into()]);
    }

    pub(crate) fn remove(&mut self, messages: u64, bytes: u64) {
        accumulate(&mut self.removed, [0, messages.into(), bytes.into()]);
    }
}

impl NamespaceUsage {
    pub(crate) fn new(quotas: BTreeMap<String, NamespaceQuota>) -> Self {
        Self { quotas, used: HashMap::new(), counted: HashMap::new() }
    }

    /// Whether a quota applies to `queue`.
    pub(crate) fn covers(&self, queue: QueueId) -> bool {
        self.counted.contains_key(&queue)
    }

    /// Starts counting a queue that was just created, or that existed when this node became leader.
    pub(crate) fn delivery_state(&mut self, engine: &Engine, id: QueueId, name: &QueueName) {
        if self.quota(name.namespace()).is_some() {
            self.used.entry(name.namespace().to_owned()).or_default();
            self.counted.entry(id).or_insert_with(|| (name.clone(), Amounts::default()));
            self.refresh(engine, id);
        }
    }

    /// Recounts a queue after it changed or was deleted.
    pub(crate) fn refresh(&mut self, engine: &Engine, id: QueueId) {
        let Some((name, counted)) = self.counted.get_mut(&id) else { return };
        let Some(used) = self.used.get_mut(name.namespace()) else { return };
        let depth = engine.queue(id).map(Queue::depth);
        accumulate(used, counted.map(|amount| -amount));
        *counted = depth.map_or([0; 3], |depth| [1, depth.messages().into(), depth.bytes.into()]);
        accumulate(used, *counted);
        if *used == [0; 3] {
            self.used.remove(name.namespace());
        }
        if depth.is_none() {
            self.counted.remove(&id);
        }
    }

    pub(crate) fn check(&self, change: &NamespaceChange<'_>) -> Result<(), QuotaExceeded> {
        let &NamespaceChange { namespace, added, removed } = change;
        let Some(quota) = self.quota(namespace) else { return Ok(()) };
        let used = self.used.get(namespace).copied().unwrap_or_default();
        for (index, limit) in [quota.queues, quota.messages, quota.bytes].into_iter().enumerate() {
            let Some(limit) = limit.filter(|_| added[index] > 0) else { continue };
            let wanted = u64::try_from(used[index] + added[index] - removed[index]).unwrap_or(u64::MAX);
            // Dead-lettering adds a reason to a message and is exempt from the quota. A request that does
            // not grow the usage is still capped at twice the quota; otherwise a caller could repeatedly
            // trade those extra bytes for larger bodies.
            if wanted > if added[index] > removed[index] { limit } else { limit.saturating_mul(2) } {
                return Err(QuotaExceeded {
                    namespace: namespace.to_owned(),
                    unit: UNITS[index],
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
