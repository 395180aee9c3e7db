//! Namespace quotas: an operator's limits on the number of queues, messages and bytes.
//!
//! The leader computes the usage; it is not part of the replicated state. Namespaces without a quota are
//! not counted. In a full namespace, a transaction still succeeds if it publishes no more than it acks, so
//! that workers can drain the namespace.
//!
//! Invariants:
//! - Only an operator makes new quota: by an entry, by a grant, or by creating a queue as an admin. A
//!   namespace that a caller invents under a grant such as `shop*` counts as a part of `shop`.
//! - New quotas take effect all at once, when every queue has been counted for them.

use std::collections::HashMap;
use std::sync::Arc;

use bbq_engine::{Engine, Queue};
use bbq_store::drop_in_background;
use bbq_types::{
    DEFAULT_QUOTA_KEY, NamespaceQuota, NamespaceQuotas, QueueId, QueueName, QueueRecord, Reloadable,
};

/// `[queues, messages, bytes]`. The values are signed, so that the type can also hold a difference.
type Amounts = [i128; 3];
const UNIT_NAMES: [&str; 3] = ["queues", "messages", "bytes"];

/// The number of queues that one step counts for new quotas. That takes about a millisecond.
const QUEUES_PER_STEP: usize = 2048;

/// A request would take a namespace over its quota.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "namespace {namespace:?} would have {projected} {unit}, its quota is {limit} (quotas.namespaces); \
     remove messages or queues, or ask for a larger quota{}",
    describe_part(.part.as_deref())
)]
pub struct QuotaExceeded {
    /// Empty for the default namespace.
    pub namespace: String,
    /// The namespace of the request, if it counts as a part of `namespace`.
    part: Option<Box<str>>,
    unit: &'static str,
    projected: u64,
    limit: u64,
}

fn describe_part(part: Option<&str>) -> String {
    let describe = |part| {
        format!(
            ". Namespace {part:?} counts as a part of it, because it has no quota by name, and was first \
             used under a grant that does not name it"
        )
    };
    part.map(describe).unwrap_or_default()
}

/// A queue's namespace, and the one whose quota may apply instead; see [`QueueRecord::quota_namespace`].
#[derive(Clone, Copy, Default)]
struct QuotaScope<'a> {
    namespace: &'a str,
    quota_namespace: Option<&'a str>,
}

impl<'a> QuotaScope<'a> {
    fn of(record: &'a QueueRecord) -> Self {
        Self { namespace: record.name.namespace(), quota_namespace: record.quota_namespace.as_deref() }
    }

    /// The namespace to count the queue in, with its quota.
    fn resolve(self, quotas: &NamespaceQuotas) -> Option<(&'a str, NamespaceQuota)> {
        let counted_in = self.quota_namespace.filter(|_| !quotas.contains_key(self.namespace));
        let counted_in = counted_in.unwrap_or(self.namespace);
        let quota = quotas.get(counted_in).or_else(|| quotas.get(DEFAULT_QUOTA_KEY))?;
        Some((counted_in, *quota))
    }
}

/// The [`QueueRecord::quota_namespace`] for a new queue: that of the other queues in its namespace. The first
/// one gets `grant_prefix`, the prefix of the grant that allows it, if that grant names no namespace.
pub(crate) fn quota_namespace_for(
    engine: &Engine,
    name: &QueueName,
    grant_prefix: Option<Arc<str>>,
) -> Option<Arc<str>> {
    let namespace = Some(name.namespace()).filter(|namespace| !namespace.is_empty())?;
    let first = engine.queues_from(&format!("{namespace}/")).next().map(Queue::record);
    match first.filter(|record| record.name.namespace() == namespace) {
        Some(record) => record.quota_namespace.clone(),
        None => grant_prefix.filter(|prefix| **prefix != *namespace),
    }
}

/// How a request would change the usage of its namespace. A request never spans namespaces.
#[derive(Default)]
pub(crate) struct NamespaceChange<'a> {
    scope: QuotaScope<'a>,
    added: Amounts,
    removed: Amounts,
}

fn accumulate(totals: &mut Amounts, amounts: Amounts) {
    totals.iter_mut().zip(amounts).for_each(|(total, amount)| *total += amount);
}

impl<'a> NamespaceChange<'a> {
    pub(crate) fn new_queue(name: &'a QueueName, quota_namespace: Option<&'a str>) -> Self {
        let scope = QuotaScope { namespace: name.namespace(), quota_namespace };
        Self { scope, added: [1, 0, 0], removed: [0; 3] }
    }

    pub(crate) fn add(&mut self, queue: &'a Queue, messages: u64, bytes: u64) {
        self.scope = QuotaScope::of(queue.record());
        accumulate(&mut self.added, [0, messages.into(), bytes.into()]);
    }

    pub(crate) fn remove(&mut self, messages: u64, bytes: u64) {
        accumulate(&mut self.removed, [0, messages.into(), bytes.into()]);
    }
}

/// One version of the quotas, and the usage that counts towards them.
struct Tally {
    quotas: Arc<NamespaceQuotas>,
    /// The usage of each namespace that has a quota and at least one queue.
    by_namespace: HashMap<Arc<str>, Amounts>,
    /// Each queue's key in `by_namespace`, and its contribution as of its last [`Self::refresh`].
    by_queue: HashMap<QueueId, (Arc<str>, Amounts)>,
}

impl Tally {
    fn new(quotas: Arc<NamespaceQuotas>) -> Self {
        Self { quotas, by_namespace: HashMap::new(), by_queue: HashMap::new() }
    }

    fn add_queue(&mut self, engine: &Engine, record: &QueueRecord) {
        let Some((namespace, _)) = QuotaScope::of(record).resolve(&self.quotas) else { return };
        let entry = self.by_namespace.entry(namespace.into());
        self.by_queue.entry(record.id).or_insert_with(|| (Arc::clone(entry.key()), Amounts::default()));
        entry.or_default();
        self.refresh(engine, record.id);
    }

    fn refresh(&mut self, engine: &Engine, id: QueueId) {
        let Some((namespace, counted)) = self.by_queue.get_mut(&id) else { return };
        let Some(used) = self.by_namespace.get_mut(&**namespace) else { return };
        let depth = engine.queue(id).map(Queue::depth);
        accumulate(used, counted.map(|amount| -amount));
        *counted = depth.map_or([0; 3], |depth| [1, depth.messages().into(), depth.bytes.into()]);
        accumulate(used, *counted);
        if *used == [0; 3] {
            self.by_namespace.remove(&**namespace);
        }
        if depth.is_none() {
            self.by_queue.remove(&id);
        }
    }
}

/// The quota and current usage of each namespace.
pub(crate) struct NamespaceUsage {
    configured: Reloadable<NamespaceQuotas>,
    enforced: Tally,
    /// Reloaded quotas, with the name of the next queue to count for them.
    recount: Option<(Tally, String)>,
}

impl NamespaceUsage {
    pub(crate) fn new(configured: Reloadable<NamespaceQuotas>) -> Self {
        Self { enforced: Tally::new(configured.get()), configured, recount: None }
    }

    /// Whether a quota applies to `queue`.
    pub(crate) fn has_quota(&self, queue: QueueId) -> bool {
        self.enforced.by_queue.contains_key(&queue)
    }

    /// The bytes that the quota of `queue` has left. `None` if it has no quota of bytes.
    pub(crate) fn bytes_free(&self, queue: &Queue) -> Option<u64> {
        let (namespace, quota) = QuotaScope::of(queue.record()).resolve(&self.enforced.quotas)?;
        let [.., used] = self.enforced.by_namespace.get(namespace).copied().unwrap_or_default();
        Some(quota.bytes?.saturating_sub(u64::try_from(used).unwrap_or(0)))
    }

    fn tallies(&mut self) -> impl Iterator<Item = &mut Tally> {
        std::iter::once(&mut self.enforced).chain(self.recount.as_mut().map(|(tally, _)| tally))
    }

    /// Starts counting a queue that was just created, or that existed when this node became leader.
    pub(crate) fn add_queue(&mut self, engine: &Engine, id: QueueId) {
        if let Some(queue) = engine.queue(id) {
            self.tallies().for_each(|tally| tally.add_queue(engine, queue.record()));
        }
    }

    /// Recounts a queue after it changed or was deleted.
    pub(crate) fn refresh(&mut self, engine: &Engine, id: QueueId) {
        self.tallies().for_each(|tally| tally.refresh(engine, id));
    }

    /// Whether [`Self::follow_reload`] has steps left.
    pub(crate) fn is_recounting(&self) -> bool {
        self.recount.is_some()
    }

    /// If the quotas were reloaded, counts some more queues for them. Returns whether that has put them into
    /// effect.
    pub(crate) fn follow_reload(&mut self, engine: &Engine) -> bool {
        let configured = self.configured.get();
        let newest = self.recount.as_ref().map_or(&self.enforced, |(tally, _)| tally);
        if !Arc::ptr_eq(&configured, &newest.quotas) {
            self.recount = Some((Tally::new(configured), String::new()));
        }
        let Some((mut tally, from)) = self.recount.take() else { return false };
        let mut queues = engine.queues_from(&from).map(Queue::record);
        queues.by_ref().take(QUEUES_PER_STEP).for_each(|record| tally.add_queue(engine, record));
        match queues.next() {
            Some(next) => self.recount = Some((tally, next.name.to_string())),
            None => drop_in_background(std::mem::replace(&mut self.enforced, tally)),
        }
        self.recount.is_none()
    }

    pub(crate) fn check(&self, change: &NamespaceChange<'_>) -> Result<(), QuotaExceeded> {
        let &NamespaceChange { scope, added, removed } = change;
        let Some((namespace, quota)) = scope.resolve(&self.enforced.quotas) else { return Ok(()) };
        let used = self.enforced.by_namespace.get(namespace).copied().unwrap_or_default();
        for (index, limit) in [quota.queues, quota.messages, quota.bytes].into_iter().enumerate() {
            let Some(limit) = limit.filter(|_| added[index] > 0) else { continue };
            let projected = u64::try_from(used[index] + added[index] - removed[index]).unwrap_or(u64::MAX);
            // A request that adds no more than it removes is allowed even if the namespace is over its quota,
            // up to twice the quota. Without that cap, usage could grow forever: dead-lettering ignores the
            // quota and appends the failure reason to the message. A caller could dead-letter a message,
            // replace it (ack and publish) with one of the larger size, dead-letter that one, and so on.
            // The number of messages cannot grow in that way, so it needs no cap.
            let allowed = match (added[index] > removed[index], UNIT_NAMES[index]) {
                (true, _) => limit,
                (false, "bytes") => limit.saturating_mul(2),
                (false, _) => u64::MAX,
            };
            if projected > allowed {
                return Err(QuotaExceeded {
                    namespace: namespace.to_owned(),
                    part: (scope.namespace != namespace).then(|| scope.namespace.into()),
                    unit: UNIT_NAMES[index],
                    projected,
                    limit,
                });
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use bbq_engine::Effects;
    use bbq_types::{Command, QueueSettings, Timestamp};

    use super::*;

    fn quota_of_queues(queues: usize) -> NamespaceQuotas {
        let quota = NamespaceQuota { queues: Some(queues as u64), ..NamespaceQuota::default() };
        [(DEFAULT_QUOTA_KEY.to_owned(), quota)].into()
    }

    #[test]
    fn reloaded_quotas_are_counted_in_steps_and_miss_no_change_meanwhile() {
        let mut engine = Engine::default();
        let configured = Reloadable::default();
        let mut usage = NamespaceUsage::new(configured.clone());
        let create = |engine: &mut Engine, usage: &mut NamespaceUsage, name: &str| {
            let id = engine.record().next_queue;
            let name = name.parse().unwrap();
            let command = Command::CreateQueue { name, settings: QueueSettings::default() };
            engine.apply(Timestamp(1), command, &mut Effects::default());
            usage.add_queue(engine, id);
            id
        };
        let first = create(&mut engine, &mut usage, "b");
        (0..QUEUES_PER_STEP).for_each(|number| _ = create(&mut engine, &mut usage, &format!("q{number}")));
        let name = "new".parse().unwrap();
        let one_more = NamespaceChange::new_queue(&name, None);

        configured.set(quota_of_queues(1));
        assert!(!usage.follow_reload(&engine) && usage.is_recounting());
        assert_eq!(usage.check(&one_more), Ok(()), "the old quotas apply until all queues are counted");
        engine.apply(Timestamp(1), Command::DeleteQueue { queue: first }, &mut Effects::default());
        usage.refresh(&engine, first);
        ["a", "z"].into_iter().for_each(|name| _ = create(&mut engine, &mut usage, name));
        assert!(usage.follow_reload(&engine) && !usage.is_recounting());
        assert_eq!(usage.check(&one_more).unwrap_err().projected, QUEUES_PER_STEP as u64 + 3);
        assert!(!usage.follow_reload(&engine) && !usage.is_recounting());
    }
}
