//! One account per namespace, and every limit on it: an operator's quota, and the fair shares of memory and
//! disk that apply even without one.
//!
//! Invariants:
//! - The accounts are sums of the engine's totals per queue, topic and schedule, and of the size of the index
//!   of ids. They record nothing about who made a call, so they are the same after a restart or an election.
//! - Nothing that waits can take the memory that is reserved for leases; see `memory`.
//! - No limit refuses an ack, a nack or an extension. At most, an error text is shortened.

mod account;
mod disk;
mod limit;
mod memory;
mod totals;

use std::cmp::Reverse;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bbq_engine::{BLOCKED_BYTES, Engine, Queue, RATE_KEY_BYTES, TOMBSTONE_BYTES, TRACKED_BYTES, queue_bytes};
use bbq_store::IdUsages;
use bbq_types::{
    NamespaceQuota, NamespaceQuotas, QueueId, QueueRecord, Reloadable, RowKind, remaining_queue_share,
};

pub(crate) use self::account::{Account, Demand};
pub(crate) use self::disk::Disk;
use self::disk::Growth;
pub(crate) use self::limit::format_mebibytes;
pub use self::limit::{Exceeded, Limit};
pub use self::memory::{LoneNamespace, Pool};
use self::memory::{PoolBytes, Pools};
use self::totals::Totals;
pub(crate) use self::totals::{Item, quota_namespace_for};
use crate::settings::BrokerSettings;

/// How many times its quota of bytes a namespace may reach by work that adds no message: dead letters, which
/// gain attributes, and transactions that replace those with messages of the same size.
const QUOTA_OVERDRAFT_FACTOR: u64 = 2;

/// A generous estimate of the attributes of a dead letter whose error texts are short, in bytes.
const DEAD_LETTER_GROWTH_BYTES: u64 = 1024;

/// The number of messages that the dispatcher may add to a queue's state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Capacity {
    /// How many more messages may be leased, retries included. At least 1 if the queue has no lease.
    pub leases: u64,
    /// How many more messages may be blocked behind their ordering key. At least 1 if the queue has neither
    /// blocked messages nor waiting retries. At 0, a BY_KEY queue must take no untracked message, because it
    /// may have to be blocked, or fail.
    pub look_ahead: u64,
}

impl Capacity {
    /// How many more fairness keys may have the state of a rate. Those share the memory for blocked messages.
    pub(crate) fn rates(self) -> u64 {
        self.look_ahead.saturating_mul(BLOCKED_BYTES / RATE_KEY_BYTES)
    }
}

/// A namespace's use of the disk, in bytes.
#[derive(Clone, Debug)]
pub(crate) struct DiskUse {
    pub(crate) namespace: Arc<str>,
    pub(crate) held: u64,
    pub(crate) share: u64,
}

/// The accounts of all namespaces, and their limits.
pub(crate) struct Accounts {
    totals: Totals,
    pools: Pools,
    configured_quotas: Reloadable<NamespaceQuotas>,
    /// Whether a call was refused for lack of memory since [`Self::sample_used_ratio`] last ran.
    has_refused: AtomicBool,
}

impl Accounts {
    /// Counts everything in `engine`.
    pub(crate) fn new(engine: &Engine, id_usages: &Arc<IdUsages>, settings: &BrokerSettings) -> Self {
        let mut pools = Pools::new(settings);
        pools.set_use(engine.memory(), 0);
        Self {
            totals: Totals::new(engine, Arc::clone(id_usages), settings.quotas.get()),
            pools,
            configured_quotas: settings.quotas.clone(),
            has_refused: AtomicBool::new(false),
        }
    }

    /// Follows a command that has `changed` some items. `consumers` is the number of connected consumers.
    pub(crate) fn update(&mut self, engine: &Engine, changed: impl Iterator<Item = Item>, consumers: usize) {
        for item in changed {
            self.totals.recount(engine, &item);
        }
        self.pools.set_use(engine.memory(), consumers);
    }

    pub(crate) fn set_id_usages(&mut self, engine: &Engine, usages: &Arc<IdUsages>) {
        self.totals.set_id_usages(engine, usages);
    }

    /// Puts reloaded quotas into effect, and returns whether there were any.
    pub(crate) fn follow_quota_reload(&mut self) -> bool {
        self.totals.set_quotas(&self.configured_quotas.get())
    }

    /// Checks a call to `namespace` against every [`Limit`].
    pub(crate) fn check(&self, namespace: &str, demand: &Demand, disk: Disk) -> Result<(), Exceeded> {
        self.check_account(self.totals.key_of(namespace), namespace, demand, disk)
    }

    /// Checks that a caller may create a queue with `record`.
    pub(crate) fn check_new_queue(&self, record: &QueueRecord, disk: Disk) -> Result<(), Exceeded> {
        let namespace = record.name.namespace();
        let key = self.totals.key_with_queue(namespace, record.quota_namespace.as_deref());
        let added = Account { queues: 1, ..Account::of_memory(Pool::Stored, queue_bytes(record)) };
        self.check_account(key, namespace, &added.into(), disk)
    }

    /// Checks that the server may create a default dead-letter queue with `record`. It may exceed the share of
    /// memory, so that a namespace's other queues do not keep its dead letters from moving.
    pub(crate) fn check_new_dead_letter_queue(
        &self,
        record: &QueueRecord,
        disk: Disk,
    ) -> Result<(), Exceeded> {
        if queue_bytes(record) > self.pools.free(Pool::Stored) {
            return self.check_new_queue(record, disk);
        }
        self.check(record.name.namespace(), &Account { queues: 1, ..Account::default() }.into(), disk)
    }

    fn check_account(&self, key: &str, namespace: &str, demand: &Demand, disk: Disk) -> Result<(), Exceeded> {
        let account = self.totals.account(key);
        let quota = self.totals.quota(key);
        let over_quota = |amount: fn(&Account) -> u64, quota: Option<u64>, overdraft: u64| {
            let added = amount(&demand.added);
            if added == 0 {
                return None;
            }
            let quota = quota?;
            let removed = amount(&demand.acked) + amount(&demand.dropped);
            let projected = amount(&account).saturating_add(added).saturating_sub(removed);
            // A call that adds no more than it removes is allowed in a full namespace, so that it can drain.
            let allowed = if added > removed { quota } else { quota.max(1).saturating_mul(overdraft) };
            (projected > allowed).then_some((projected, quota))
        };
        for limit in Limit::ALL {
            let excess = match limit {
                Limit::Memory(pool) if demand.added.memory[pool] == 0 => None,
                Limit::Memory(pool) => {
                    let own = account.memory[pool];
                    let remaining = self.pools.remaining(pool, own);
                    (demand.added.memory[pool] > remaining).then_some((own, own + remaining))
                }
                Limit::Disk => (!disk.allows(&account, demand)).then(|| {
                    let held = disk.held_by(&account);
                    (held, disk.share(held, Growth::Publish))
                }),
                Limit::Queues => over_quota(|it| it.queues, quota.queues, 1),
                Limit::Messages => over_quota(|it| it.messages, quota.messages, u64::MAX),
                Limit::Bytes => over_quota(|it| it.bytes, quota.bytes, QUOTA_OVERDRAFT_FACTOR),
            };
            if let Some((held, allowed)) = excess {
                self.has_refused.fetch_or(matches!(limit, Limit::Memory(_)), Ordering::Relaxed);
                let part = (key != namespace).then(|| namespace.into());
                return Err(Exceeded { limit, namespace: key.into(), part, held, allowed });
            }
        }
        Ok(())
    }

    /// How many more of a queue's messages may be leased or blocked. Zero if the queue does not exist.
    pub(crate) fn capacity(&self, queue: QueueId) -> Capacity {
        let Some((held, key)) = self.totals.queue(queue) else { return Capacity::default() };
        let account = self.totals.account(key);
        // Whatever other queues hold, this one can always make progress.
        let messages = |pool: Pool, bytes_each: u64| {
            let bytes = self.remaining_for_queue(pool, &account, held);
            bytes.div_ceil(bytes_each).max(u64::from(held.memory[pool] == 0))
        };
        Capacity {
            leases: messages(Pool::Leases, TRACKED_BYTES),
            look_ahead: messages(Pool::LookAhead, BLOCKED_BYTES),
        }
    }

    /// How many more tombstones expiry may leave in a queue.
    pub(crate) fn tombstone_capacity(&self, queue: &Queue) -> u64 {
        let id = queue.record().id;
        let mut bytes = self.remaining(id, Pool::Tombstones);
        if queue.is_ordered() {
            // Expiry trades tombstones for tracking the live messages before them, which an ordered queue
            // keeps in the look-ahead. That may take half of the share at most.
            let held = self.account_of(id).memory[Pool::LookAhead] + queue.footprint().tombstones;
            bytes = bytes.min(self.remaining(id, Pool::LookAhead).saturating_sub(held) / 2);
        }
        bytes / TOMBSTONE_BYTES
    }

    /// How many more bytes of `pool` the namespace of `queue` may use.
    pub(crate) fn remaining(&self, queue: QueueId, pool: Pool) -> u64 {
        self.pools.remaining(pool, self.account_of(queue).memory[pool])
    }

    /// A queue leaves some of its namespace's share to the other queues.
    fn remaining_for_queue(&self, pool: Pool, account: &Account, queue: &Account) -> u64 {
        remaining_queue_share(self.pools.remaining(pool, account.memory[pool]), queue.memory[pool])
    }

    fn account_of(&self, queue: QueueId) -> Account {
        self.totals.queue(queue).map_or_default(|(_, key)| self.totals.account(key))
    }

    /// How many bytes are left of `factor` times the quota of a queue's namespace; `u64::MAX` without one.
    fn bytes_below_quota(&self, queue: QueueId, factor: u64) -> u64 {
        let left = self.totals.queue(queue).and_then(|(_, key)| {
            let limit = self.totals.quota(key).bytes?.saturating_mul(factor);
            Some(limit.saturating_sub(self.totals.account(key).bytes))
        });
        left.unwrap_or(u64::MAX)
    }

    /// The bytes that the quota of the queue's namespace has left; `u64::MAX` without one.
    pub(crate) fn quota_bytes_free(&self, queue: QueueId) -> u64 {
        self.bytes_below_quota(queue, 1)
    }

    /// How many dead letters of `queue` may move before the quota must be checked again.
    pub(crate) fn dead_letters_allowed(&self, queue: QueueId) -> usize {
        let bytes = self.bytes_below_quota(queue, QUOTA_OVERDRAFT_FACTOR);
        usize::try_from(bytes.div_ceil(DEAD_LETTER_GROWTH_BYTES)).unwrap_or(usize::MAX)
    }

    /// Whether the disk has room to move messages out of `queue`. A dead letter is larger than its original,
    /// and a message that is moved from the middle of a backlog leaves its space behind.
    pub(crate) fn allows_moves_from(&self, queue: QueueId, disk: Disk) -> bool {
        disk.has_room(&self.account_of(queue), 0, Growth::Processing)
    }

    /// The key and the quota of the account that `queue` counts in. `None` if the queue does not exist.
    pub(crate) fn quota_of(&self, queue: QueueId) -> Option<(&str, NamespaceQuota)> {
        self.totals.queue(queue).map(|(_, key)| (key, self.totals.quota(key)))
    }

    /// Whether the disk has room for a nack in `queue` that adds `bytes` of error texts.
    pub(crate) fn has_disk_for_error_texts(&self, queue: QueueId, bytes: u64, disk: Disk) -> bool {
        disk.allows_error_texts(&self.account_of(queue), bytes)
    }

    /// The same for memory. The texts stay in the look-ahead of an ordered queue, and come back with the next
    /// lease in any queue.
    pub(crate) fn has_memory_for_error_texts(&self, queue: &Queue, bytes: u64) -> bool {
        bytes <= self.pools.free(Pool::Leases)
            && (!queue.is_ordered() || bytes <= self.remaining(queue.record().id, Pool::LookAhead))
    }

    /// The memory that retained results may take, in bytes.
    pub(crate) fn retained_results_limit(&self) -> u64 {
        self.pools.retained_results_limit()
    }

    /// How near any namespace is to the end of a share of memory, from 0 to 1. It is 1 after a refusal, because
    /// a large call is refused before the share is full.
    #[expect(clippy::cast_precision_loss, reason = "metrics are floating point")]
    pub(crate) fn sample_used_ratio(&self) -> f64 {
        if self.has_refused.swap(false, Ordering::Relaxed) {
            return 1.0;
        }
        let ratio = |account: &Account, pool: Pool| {
            // The limit comes soonest if one queue holds everything.
            let share = account.memory[pool] + self.remaining_for_queue(pool, account, account);
            account.memory[pool] as f64 / share.max(1) as f64
        };
        let ratios = self.totals.accounts().flat_map(|(_, it)| Pool::ALL.map(|pool| ratio(it, pool)));
        ratios.fold(0.0, f64::max)
    }

    /// The `count` namespaces with the largest backlogs.
    pub(crate) fn largest_on_disk(&self, count: usize, disk: Disk) -> Vec<DiskUse> {
        let mut accounts: Vec<_> = self.totals.accounts().filter(|(_, it)| it.disk > 0).collect();
        if accounts.len() > count {
            accounts.select_nth_unstable_by_key(count, |(_, account)| Reverse(account.disk));
            accounts.truncate(count);
        }
        let describe = |(namespace, account): (&Arc<str>, &Account)| {
            let held = disk.held_by(account);
            DiskUse { namespace: Arc::clone(namespace), held, share: disk.share(held, Growth::Publish) }
        };
        accounts.into_iter().map(describe).collect()
    }

    /// Whether the accounts add up to the engine's totals. For debug assertions.
    pub(crate) fn is_consistent_with(&self, engine: &Engine) -> bool {
        let sum = self.totals.accounts().fold(Account::default(), |sum, (_, account)| sum + *account);
        let mut expected = PoolBytes::from(engine.memory().queues);
        expected[Pool::Stored] += engine.memory().topics + engine.rows_memory_bytes(RowKind::Schedule);
        sum.memory == expected && sum.queues == engine.queue_count() as u64
    }
}
