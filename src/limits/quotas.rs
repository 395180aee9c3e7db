//! Namespace quotas: fixed limits on the number of queues, messages and bytes.
//!
//! The leader computes the usage; it is not part of the replicated state. Namespaces without a quota are
//! not counted. In a full namespace, a transaction still succeeds if it publishes no more than it acks, so
//! that workers can drain the namespace.

use std::collections::{BTreeMap, HashMap};

use bbq_engine::{Engine, Queue};
use bbq_types::{DEFAULT_QUOTA_KEY, NamespaceQuota, QueueId, QueueName};

/// `[queues, messages, bytes]`. The values are signed, so that the type can also hold a difference.
type Amounts = [i128; 3];
const UNIT_NAMES: [&str; 3] = ["queues", "messages", "bytes"];

/// A request would take a namespace over its quota.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "namespace {namespace:?} would have {projected} {unit}, its quota is {limit} (quotas.namespaces); \
     remove messages or queues, or ask for a larger quota"
)]
pub struct QuotaExceeded {
    /// Empty for the default namespace.
    pub namespace: String,
    unit: &'static str,
    projected: u64,
    limit: u64,
}

/// How a request would change the usage of its namespace. A request never spans namespaces.
#[derive(Default)]
pub(crate) struct NamespaceChange<'a> {
    namespace: &'a str,
    added: Amounts,
    removed: Amounts,
}

/// The quota and current usage of each namespace.
pub(crate) struct NamespaceUsage {
    quotas: BTreeMap<String, NamespaceQuota>,
    /// The usage of each namespace that has a quota and at least one queue.
    by_namespace: HashMap<String, Amounts>,
    /// Each queue's contribution to `by_namespace`, as of its last [`Self::refresh`].
    by_queue: HashMap<QueueId, (QueueName, Amounts)>,
}

fn accumulate(totals: &mut Amounts, amounts: Amounts) {
    totals.iter_mut().zip(amounts).for_each(|(total, amount)| *total += amount);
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
        Self { quotas, by_namespace: HashMap::new(), by_queue: HashMap::new() }
    }

    /// Whether a quota applies to `queue`.
    pub(crate) fn has_quota(&self, queue: QueueId) -> bool {
        self.by_queue.contains_key(&queue)
    }

    /// Starts counting a queue that was just created, or that existed when this node became leader.
    pub(crate) fn add_queue(&mut self, engine: &Engine, id: QueueId, name: &QueueName) {
        if self.quota(name.namespace()).is_some() {
            self.by_namespace.entry(name.namespace().to_owned()).or_default();
            self.by_queue.entry(id).or_insert_with(|| (name.clone(), Amounts::default()));
            self.refresh(engine, id);
        }
    }

    /// Recounts a queue after it changed or was deleted.
    pub(crate) fn refresh(&mut self, engine: &Engine, id: QueueId) {
        let Some((name, counted)) = self.by_queue.get_mut(&id) else { return };
        let Some(used) = self.by_namespace.get_mut(name.namespace()) else { return };
        let depth = engine.queue(id).map(Queue::depth);
        accumulate(used, counted.map(|amount| -amount));
        *counted = depth.map_or([0; 3], |depth| [1, depth.messages().into(), depth.bytes.into()]);
        accumulate(used, *counted);
        if *used == [0; 3] {
            self.by_namespace.remove(name.namespace());
        }
        if depth.is_none() {
            self.by_queue.remove(&id);
        }
    }

    pub(crate) fn check(&self, change: &NamespaceChange<'_>) -> Result<(), QuotaExceeded> {
        let &NamespaceChange { namespace, added, removed } = change;
        let Some(quota) = self.quota(namespace) else { return Ok(()) };
        let used = self.by_namespace.get(namespace).copied().unwrap_or_default();
        for (index, limit) in [quota.queues, quota.messages, quota.bytes].into_iter().enumerate() {
            let Some(limit) = limit.filter(|_| added[index] > 0) else { continue };
            let projected = u64::try_from(used[index] + added[index] - removed[index]).unwrap_or(u64::MAX);
            // A request that adds no more than it removes is allowed even if the namespace is over its quota,
            // up to twice the quota. Without that cap, usage could grow forever: dead-lettering ignores the
            // quota and appends the failure reason to the message. A caller could dead-letter a message,
            // replace it (ack and publish) with one of the larger size, dead-letter that one, and so on.
            let allowed = if added[index] > removed[index] { limit } else { limit.saturating_mul(2) };
            if projected > allowed {
                return Err(QuotaExceeded {
                    namespace: namespace.to_owned(),
                    unit: UNIT_NAMES[index],
                    projected,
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
