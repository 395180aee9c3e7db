//! Adds up queues, topics and schedules by namespace, and namespaces by the account that they count in.
//!
//! Invariants:
//! - The sums depend only on the engine's state and the quotas, so a restart or an election changes none.
//! - Only an operator makes a new account: by a quota, by a grant, or by creating a queue as an admin. A
//!   namespace that a caller invents under a grant such as `shop*` counts in the account of `shop`.

use std::collections::HashMap;
use std::sync::Arc;

use bbq_engine::{Engine, Queue};
use bbq_store::{IdSet, IdUsages};
use bbq_types::{
    Command, DEFAULT_QUOTA_KEY, NamespaceQuota, NamespaceQuotas, QueueId, QueueName, RowKind, ScheduleName,
    TopicCommand, TopicName,
};

use super::account::Account;
use super::memory::Pool;

/// The account of all namespaces that have only topics or schedules. Those do not record the grant that
/// allowed them, so a caller could otherwise get a share for each name that it invents.
pub(super) const WITHOUT_QUEUES: &str = DEFAULT_QUOTA_KEY;

/// Something that counts towards the account of its namespace.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Item {
    Queue(QueueId),
    Topic(TopicName),
    Schedule(ScheduleName),
}

impl Item {
    /// The topics and schedules that `command` may change. The engine reports the queues in its effects.
    pub(crate) fn named_by(command: &Command) -> Vec<Self> {
        match command {
            Command::Topic(
                TopicCommand::Create(topic)
                | TopicCommand::Delete(topic)
                | TopicCommand::Bind(topic, _)
                | TopicCommand::Unbind(topic, _)
                | TopicCommand::Update(topic, _),
            ) => vec![Self::Topic(topic.clone())],
            Command::ChangeRows(changes) => {
                let keys = changes.iter().map(|it| &it.key).filter(|key| key.kind == RowKind::Schedule);
                keys.filter_map(|key| key.name.parse().ok()).map(Self::Schedule).collect()
            }
            _ => Vec::new(),
        }
    }

    /// The item's namespace, and what it adds to the account. `None` if it does not exist.
    fn measure<'a>(&'a self, engine: &'a Engine, id_usages: &IdUsages) -> Option<(&'a str, Account)> {
        let stored = |bytes| Account::of_memory(Pool::Stored, bytes);
        match self {
            Self::Queue(id) => {
                let queue = engine.queue(*id)?;
                let [first, .., last] = IdSet::of_queue(*id);
                let id_bytes = id_usages.range(first..=last).map(|(_, usage)| usage.bytes).sum();
                Some((queue.record().name.namespace(), Account::of_queue(queue) + Account::of_ids(id_bytes)))
            }
            Self::Topic(name) => Some((name.namespace(), stored(engine.topic(name)?.memory_bytes()))),
            Self::Schedule(name) => {
                let row = engine.rows(RowKind::Schedule).get(name.as_str())?;
                Some((name.namespace(), stored(RowKind::Schedule.memory_bytes(name.as_str(), row))))
            }
        }
    }
}

/// An item as it was last counted.
#[derive(Debug)]
struct Counted {
    namespace: Arc<str>,
    held: Account,
}

#[derive(Clone, Debug)]
struct Namespace {
    /// The sum of its items.
    held: Account,
    /// The [`quota_namespace`](bbq_types::QueueRecord::quota_namespace) of its queues.
    quota_namespace: Option<Arc<str>>,
    /// The key of its account.
    counts_in: Arc<str>,
}

/// The accounts, and the parts that they are made of. No map has an entry that holds nothing.
#[derive(Debug)]
pub(super) struct Totals {
    quotas: Arc<NamespaceQuotas>,
    items: HashMap<Item, Counted>,
    id_usages: Arc<IdUsages>,
    namespaces: HashMap<Arc<str>, Namespace>,
    accounts: HashMap<Arc<str>, Account>,
}

impl Totals {
    /// Counts everything in `engine`.
    pub(super) fn new(engine: &Engine, id_usages: Arc<IdUsages>, quotas: Arc<NamespaceQuotas>) -> Self {
        let mut totals = Self {
            quotas,
            id_usages,
            items: HashMap::new(),
            namespaces: HashMap::new(),
            accounts: HashMap::new(),
        };
        let queues = engine.queues().map(|queue| Item::Queue(queue.record().id));
        let topics = engine.topics_from("").map(|(name, _)| Item::Topic(name.clone()));
        let schedules = engine.rows(RowKind::Schedule).iter().filter_map(|(name, _)| name.parse().ok());
        for item in queues.chain(topics).chain(schedules.map(Item::Schedule)) {
            totals.recount(engine, &item);
        }
        totals
    }

    /// Counts the queues again whose part of the index of ids has changed.
    pub(super) fn set_id_usages(&mut self, engine: &Engine, usages: &Arc<IdUsages>) {
        let old = std::mem::replace(&mut self.id_usages, Arc::clone(usages));
        for set in old.keys().chain(usages.keys()).filter(|set| old.get(set) != usages.get(set)) {
            self.recount(engine, &Item::Queue(set.queue));
        }
    }

    /// Counts an item again after it was created, changed or deleted.
    pub(super) fn recount(&mut self, engine: &Engine, item: &Item) {
        let Some((namespace, held)) = item.measure(engine, &self.id_usages) else {
            if let Some(Counted { namespace, held }) = self.items.remove(item) {
                self.change_namespace(&namespace, |namespace| namespace.held = namespace.held - held);
            }
            return;
        };
        let quota_namespace = match item {
            Item::Queue(id) => engine.queue(*id).and_then(|queue| queue.record().quota_namespace.clone()),
            Item::Topic(_) | Item::Schedule(_) => None,
        };
        let counted = self.items.entry(item.clone()).or_insert_with(|| {
            let shared = self.namespaces.get_key_value(namespace).map(|(name, _)| Arc::clone(name));
            Counted { namespace: shared.unwrap_or_else(|| namespace.into()), held: Account::default() }
        });
        let before = std::mem::replace(&mut counted.held, held);
        let name = Arc::clone(&counted.namespace);
        self.change_namespace(&name, |namespace| {
            namespace.held = namespace.held - before + held;
            namespace.quota_namespace = quota_namespace.or(namespace.quota_namespace.take());
        });
    }

    /// Applies `change` to a namespace, and carries the result over to the account that it now counts in.
    fn change_namespace(&mut self, name: &Arc<str>, change: impl FnOnce(&mut Namespace)) {
        let namespace = self.namespaces.entry(Arc::clone(name)).or_insert_with(|| Namespace {
            held: Account::default(),
            quota_namespace: None,
            counts_in: Arc::clone(name),
        });
        let before = namespace.clone();
        change(namespace);
        let counts_in = if namespace.held.queues > 0 {
            account_with_queues(&self.quotas, name, namespace.quota_namespace.as_deref())
        } else {
            namespace.quota_namespace = None;
            account_without_queues(&self.quotas, name)
        };
        if *namespace.counts_in != *counts_in {
            namespace.counts_in = counts_in.into();
        }
        let account = self.accounts.entry(Arc::clone(&namespace.counts_in)).or_default();
        *account = *account + namespace.held;
        if namespace.held == Account::default() {
            if *account == Account::default() {
                self.accounts.remove(&namespace.counts_in);
            }
            self.namespaces.remove(name);
        }
        if let Some(account) = self.accounts.get_mut(&before.counts_in) {
            *account = *account - before.held;
            if *account == Account::default() {
                self.accounts.remove(&before.counts_in);
            }
        }
    }

    /// Switches to `quotas`, and returns whether they are new.
    pub(super) fn set_quotas(&mut self, quotas: &Arc<NamespaceQuotas>) -> bool {
        if Arc::ptr_eq(quotas, &self.quotas) {
            return false;
        }
        let old = std::mem::replace(&mut self.quotas, Arc::clone(quotas));
        // Only a namespace that gains or loses a quota by name can move to another account.
        for name in old.keys().chain(quotas.keys()) {
            self.change_namespace(&name.as_str().into(), |_| {});
        }
        true
    }

    /// The key of the account that `namespace` counts in.
    pub(super) fn key_of<'a>(&'a self, namespace: &'a str) -> &'a str {
        match self.namespaces.get(namespace) {
            Some(known) => &known.counts_in,
            None => account_without_queues(&self.quotas, namespace),
        }
    }

    /// Like [`Self::key_of`], once the namespace has a queue with this `quota_namespace`.
    pub(super) fn key_with_queue<'a>(&self, namespace: &'a str, quota_namespace: Option<&'a str>) -> &'a str {
        account_with_queues(&self.quotas, namespace, quota_namespace)
    }

    pub(super) fn account(&self, key: &str) -> Account {
        self.accounts.get(key).copied().unwrap_or_default()
    }

    pub(super) fn quota(&self, key: &str) -> NamespaceQuota {
        self.quotas.get(key).or_else(|| self.quotas.get(DEFAULT_QUOTA_KEY)).copied().unwrap_or_default()
    }

    /// A queue's usage, and the key of its account.
    pub(super) fn queue(&self, id: QueueId) -> Option<(&Account, &str)> {
        let Counted { namespace, held } = self.items.get(&Item::Queue(id))?;
        Some((held, self.key_of(namespace)))
    }

    pub(super) fn accounts(&self) -> impl Iterator<Item = (&Arc<str>, &Account)> {
        self.accounts.iter()
    }
}

fn account_with_queues<'a>(
    quotas: &NamespaceQuotas,
    namespace: &'a str,
    quota_namespace: Option<&'a str>,
) -> &'a str {
    if quotas.contains_key(namespace) { namespace } else { quota_namespace.unwrap_or(namespace) }
}

fn account_without_queues<'a>(quotas: &NamespaceQuotas, namespace: &'a str) -> &'a str {
    if namespace.is_empty() || quotas.contains_key(namespace) { namespace } else { WITHOUT_QUEUES }
}

/// The [`quota_namespace`](bbq_types::QueueRecord::quota_namespace) for a new queue: that of the other queues
/// in its namespace. The first one gets `grant_prefix`, the prefix of the grant that allows it, if that grant
/// names no namespace.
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

#[cfg(test)]
mod tests {
    use bbq_engine::Effects;
    use bbq_types::{QueueSettings, Timestamp};

    use super::*;

    /// Applies `command`, and returns the accounts with their numbers of queues.
    fn apply(engine: &mut Engine, totals: &mut Totals, command: Command) -> Vec<(String, u64)> {
        let named = Item::named_by(&command);
        let mut effects = Effects::default();
        engine.apply(Timestamp(1), command, &mut effects);
        for item in effects.changed_queues.into_iter().map(Item::Queue).chain(named) {
            totals.recount(engine, &item);
        }
        assert_eq!(
            totals.accounts,
            Totals::new(engine, Arc::default(), Arc::clone(&totals.quotas)).accounts,
            "after a restart"
        );
        let mut queues: Vec<_> = totals.accounts().map(|(key, it)| (key.to_string(), it.queues)).collect();
        queues.sort();
        queues
    }

    #[test]
    fn an_invented_namespace_has_no_account_of_its_own_until_a_quota_names_it() {
        let engine = &mut Engine::default();
        let totals = &mut Totals::new(engine, Arc::default(), Arc::default());
        let topic: TopicName = "shop2/events".parse().unwrap();
        let create_topic = Command::Topic(TopicCommand::Create(topic.clone()));
        assert_eq!(apply(engine, totals, create_topic.clone()), [(WITHOUT_QUEUES.to_owned(), 0)]);

        let queue = engine.record().next_queue;
        let name = "shop2/jobs".parse().unwrap();
        apply(engine, totals, Command::CreateQueue { name, settings: QueueSettings::default() });
        let set_account = Command::SetQuotaNamespace { queue, namespace: "shop".into() };
        assert_eq!(apply(engine, totals, set_account), [("shop".to_owned(), 1)]);

        assert!(totals.set_quotas(&Arc::new([("shop2".to_owned(), NamespaceQuota::default())].into())));
        assert_eq!(apply(engine, totals, create_topic.clone()), [("shop2".to_owned(), 1)]);
        assert!(totals.set_quotas(&Arc::default()));
        assert_eq!(apply(engine, totals, create_topic), [("shop".to_owned(), 1)]);

        assert_eq!(apply(engine, totals, Command::DeleteQueue { queue }), [(WITHOUT_QUEUES.to_owned(), 0)]);
        assert_eq!(apply(engine, totals, Command::Topic(TopicCommand::Delete(topic))), []);
        assert!(totals.items.is_empty() && totals.namespaces.is_empty());
    }
}
