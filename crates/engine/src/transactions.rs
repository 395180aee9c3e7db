//! Retains the results of committed transactions, so that a caller can safely retry after a lost response.
//!
//! A transaction's *owner* is the caller that submitted it, identified by token name. Each owner has a *fair
//! share* of the memory: it may not hold more than remains free.
//!
//! Invariants:
//! - An owner that exceeds its share evicts only its own oldest transactions.
//! - Each owner's latest transaction is retained, however much the others hold.
//! - Retained transactions have distinct names.
//! - One command evicts or prunes a bounded number of transactions.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use bbq_types::{
    DirtyRecords, FairShare, RETAINED_BYTES_MAX, Timestamp, Transaction, TransactionId, TransactionName,
};

use super::Engine;
use super::outcome::PriorResult;

/// When a new transaction is recorded, at most this many expired transactions are pruned, and normally at
/// most this many are evicted. Eviction continues beyond this number only until it has freed as many bytes as
/// the new transaction takes.
const EVICTIONS_MAX: usize = 64;

/// The retained transactions of all owners.
#[derive(Debug)]
pub(super) struct Transactions {
    /// Transactions are numbered in commit order, so the oldest comes first.
    by_number: BTreeMap<u64, Transaction>,
    number_by_name: HashMap<Arc<TransactionName>, u64>,
    numbers_by_owner: HashMap<String, BTreeSet<u64>>,
    /// Bytes of memory, by owner.
    shares: FairShare<String>,
    dirty: BTreeSet<u64>,
}

impl Default for Transactions {
    fn default() -> Self {
        Self::new(RETAINED_BYTES_MAX / 3)
    }
}

impl Transactions {
    /// Creates an empty table with a memory budget of `bytes`.
    pub(super) fn new(bytes: u64) -> Self {
        Self {
            by_number: BTreeMap::new(),
            number_by_name: HashMap::new(),
            numbers_by_owner: HashMap::new(),
            shares: FairShare::new(bytes),
            dirty: BTreeSet::new(),
        }
    }

    /// Changes the memory budget. An owner that is now above its share evicts with its next transactions.
    pub(super) fn set_limit(&mut self, bytes: u64) {
        self.shares.set_limit(bytes);
    }

    /// The memory charged for all transactions.
    pub(super) fn bytes(&self) -> u64 {
        self.shares.held()
    }

    /// Returns why the transaction must not be applied, or `None` if its name is new.
    pub(super) fn prior_result(&self, id: &TransactionId, now: Timestamp) -> Option<PriorResult> {
        let retained = self
            .by_number
            .get(self.number_by_name.get(&id.name)?)
            .filter(|retained| retained.is_retained(now))?;
        let is_same_request = retained.id.request_hash == id.request_hash;
        Some(if is_same_request {
            PriorResult::Completed(retained.result.clone())
        } else {
            PriorResult::IdReused
        })
    }

    pub(super) fn record(&mut self, transaction: Transaction, now: Timestamp) {
        if let Some(&old) = self.number_by_name.get(&transaction.id.name) {
            self.remove(old);
        }
        self.prune(now, EVICTIONS_MAX);
        self.evict(&transaction);
        let number = self.next_number();
        self.insert(number, transaction);
        self.dirty.insert(number);
    }

    /// Evicts the owner's oldest transactions until `transaction` fits. Stops early once it has evicted
    /// `EVICTIONS_MAX` of them and has freed at least as many bytes as `transaction` takes.
    fn evict(&mut self, transaction: &Transaction) {
        let owner = &transaction.id.name.owner;
        let needed_bytes = transaction.bytes();
        let mut evicted_count = 0;
        let mut freed_bytes = 0;
        while self.shares.remaining_for(owner) < needed_bytes
            && (evicted_count < EVICTIONS_MAX || freed_bytes < needed_bytes)
        {
            let Some(&first) = self.numbers_by_owner.get(owner).and_then(BTreeSet::first) else { break };
            freed_bytes += self.remove(first);
            evicted_count += 1;
        }
    }

    fn next_number(&self) -> u64 {
        self.by_number.last_key_value().map_or(0, |(last, _)| last + 1)
    }

    fn insert(&mut self, number: u64, transaction: Transaction) {
        let owner = &transaction.id.name.owner;
        self.shares.add(owner.clone(), transaction.bytes());
        self.numbers_by_owner.entry(owner.clone()).or_default().insert(number);
        self.number_by_name.insert(Arc::clone(&transaction.id.name), number);
        self.by_number.insert(number, transaction);
    }

    /// Removes a transaction and returns the memory that was charged for it.
    fn remove(&mut self, number: u64) -> u64 {
        let Some(transaction) = self.by_number.remove(&number) else { return 0 };
        let name = &transaction.id.name;
        let bytes = transaction.bytes();
        self.number_by_name.remove(name);
        self.shares.release(&name.owner, bytes);
        if let Some(numbers) = self.numbers_by_owner.get_mut(&name.owner) {
            numbers.remove(&number);
            if numbers.is_empty() {
                self.numbers_by_owner.remove(&name.owner);
            }
        }
        self.dirty.insert(number);
        // Release memory after a burst.
        if self.number_by_name.capacity() > 1024
            && self.number_by_name.len() < self.number_by_name.capacity() / 4
        {
            self.number_by_name.shrink_to(self.number_by_name.len() * 2);
        }
        bytes
    }

    /// Whether the oldest transaction has expired.
    pub(super) fn has_expired(&self, now: Timestamp) -> bool {
        self.by_number.first_key_value().is_some_and(|(_, first)| !first.is_retained(now))
    }

    /// Removes up to `limit` expired transactions.
    pub(super) fn prune(&mut self, now: Timestamp, limit: usize) {
        for _ in 0..limit {
            match self.by_number.first_key_value() {
                Some((&number, first)) if !first.is_retained(now) => _ = self.remove(number),
                Some(_) | None => break,
            }
        }
    }

    /// Loads transactions from a checkpoint.
    fn restore(&mut self, transactions: impl IntoIterator<Item = (u64, Transaction)>) {
        transactions.into_iter().for_each(|(number, transaction)| self.insert(number, transaction));
    }

    pub(super) fn dirty_count(&self) -> usize {
        self.dirty.len()
    }

    /// Moves the transactions that changed since the last call into `records`.
    pub(super) fn take_dirty(&mut self, records: &mut DirtyRecords) {
        for number in std::mem::take(&mut self.dirty) {
            records.transactions.insert(number, self.by_number.get(&number).cloned());
        }
    }

    pub(super) fn verify(&self) {
        let Self { by_number, number_by_name, numbers_by_owner, shares, .. } = self;
        assert_eq!(by_number.len(), number_by_name.len(), "two transactions share a name");
        assert_eq!(
            by_number.len(),
            numbers_by_owner.values().map(BTreeSet::len).sum::<usize>(),
            "wrong size of the owner index"
        );
        for (number, transaction) in by_number {
            assert_eq!(number_by_name.get(&transaction.id.name), Some(number), "missing from the name index");
            assert!(
                numbers_by_owner[&transaction.id.name.owner].contains(number),
                "missing from the owner index"
            );
        }
        let bytes = by_number.values().map(Transaction::bytes).sum::<u64>();
        assert_eq!(shares.held(), bytes, "wrong memory accounting");
    }
}

impl Hash for Transactions {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.by_number.hash(state);
    }
}

impl Engine {
    /// Restores transactions from a checkpoint.
    #[must_use]
    pub fn with_transactions(mut self, transactions: impl IntoIterator<Item = (u64, Transaction)>) -> Self {
        self.transactions.restore(transactions);
        self
    }
}

#[cfg(test)]
mod tests {
    use bbq_types::{
        Command, Content, Fanout, IdempotencyKey, Publication, Published, QueueId, QueueSettings, Sequence,
        SmallList, TRANSACTION_RETENTION,
    };

    use super::*;
    use crate::{Effects, Outcome, PublishError};

    struct Fixture {
        engine: Engine,
        now: u64,
        retained: BTreeMap<u64, Option<Transaction>>,
    }

    impl Fixture {
        fn new() -> Self {
            let mut fixture = Self { engine: Engine::default(), now: 1, retained: BTreeMap::new() };
            fixture.apply(Command::CreateQueue {
                name: "q".parse().unwrap(),
                settings: QueueSettings::default(),
            });
            fixture
        }

        fn apply(&mut self, command: Command) -> Outcome {
            self.engine.apply(Timestamp(self.now), command, &mut Effects::default())
        }

        fn transact(&mut self, owner: &str, id: u64, copies: usize) -> Outcome {
            let namespace = "n".to_owned();
            let owner = owner.to_owned();
            let name = TransactionName { namespace, owner, id: id.to_string() }.into();
            let id = TransactionId { name, request_hash: [0; 2] };
            let copies = SmallList::from_elem(Fanout { queue: QueueId(0), from: 0, count: 1 }, copies);
            let id = Some(IdempotencyKey::Transaction(id));
            let messages = vec![Content("x".into())];
            self.apply(Command::Publish(Publication {
                id,
                messages,
                fanouts: copies,
                ..Publication::default()
            }))
        }

        /// The number of retained transactions.
        fn count(&mut self) -> usize {
            let mut records = self.retained.clone();
            records.extend(self.engine.take_dirty().transactions);
            records.retain(|_, retained| retained.is_some());
            self.retained = records;
            self.retained.len()
        }
    }

    fn is_repeat(outcome: &Outcome) -> bool {
        matches!(outcome, Outcome::PublishFailed(PublishError::Idempotency(PriorResult::Completed(_))))
    }

    fn transaction(owner: &str, id: u64) -> Transaction {
        let name = TransactionName { namespace: "n".into(), owner: owner.into(), id: id.to_string() };
        Transaction::new(TransactionId { name: name.into(), request_hash: [0; 2] }, Timestamp(1), &[], &[])
    }

    #[test]
    fn other_owners_cannot_evict_a_transaction() {
        let mut transactions = Transactions::new(100_000);
        transactions.record(transaction("shop", 0), Timestamp(1));
        for other in ["a", "b", "c"] {
            (0..1000).for_each(|id| transactions.record(transaction(other, id), Timestamp(1)));
            transactions.verify();
            assert!(transactions.bytes() <= 100_000, "the memory budget is exceeded");
        }
        let is_retained =
            |owner, id| transactions.prior_result(&transaction(owner, id).id, Timestamp(1)).is_some();
        assert!(is_retained("shop", 0), "a retry would be stored twice");
        assert!(is_retained("c", 999) && is_retained("a", 999));
        assert!(!is_retained("a", 0), "an owner evicts its own oldest transactions");
    }

    #[test]
    fn a_single_owner_can_retain_50_000_transactions() {
        let fanouts = [Fanout { queue: QueueId(1), from: 0, count: 1 }];
        let Transaction { id, committed_at: at, .. } = transaction("a-token-with-a-name", u64::MAX);
        let bytes_each =
            Transaction::new(id, at, &fanouts, &[Published { first: Sequence(1), duplicates: Vec::new() }])
                .bytes();
        assert!(Transactions::default().shares.limit() / 2 / bytes_each >= 50_000, "{bytes_each} bytes each");
    }

    #[test]
    fn owners_may_use_the_same_id() {
        let mut fixture = Fixture::new();
        assert!(!is_repeat(&fixture.transact("a", 7, 1)));
        assert!(!is_repeat(&fixture.transact("b", 7, 1)));
        assert!(is_repeat(&fixture.transact("a", 7, 1)) && is_repeat(&fixture.transact("b", 7, 1)));
    }

    #[test]
    fn expired_transactions_are_pruned_without_further_requests() {
        let mut fixture = Fixture::new();
        (0..10).for_each(|id| _ = fixture.transact("n", id, 1));
        assert_eq!(fixture.count(), 10);
        assert!(!fixture.engine.needs_pruning(Timestamp(fixture.now)));
        fixture.now += TRANSACTION_RETENTION.0;
        assert!(fixture.engine.needs_pruning(Timestamp(fixture.now)));
        fixture.apply(Command::Prune { limit: 64 });
        assert_eq!(fixture.count(), 6, "one command prunes a bounded number");
        fixture.apply(Command::Prune { limit: 1000 });
        assert_eq!(fixture.count(), 0);
        assert!(!fixture.engine.needs_pruning(Timestamp(fixture.now)));
        fixture.engine.verify();
    }
}
