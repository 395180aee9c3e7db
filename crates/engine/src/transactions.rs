//! The engine remembers transactions, so that a caller that got no answer may ask again.
//!
//! Always true:
//! - an owner that makes too many forgets its own oldest, never somebody else's;
//! - the latest of each owner is remembered, however much the others hold;
//! - remembered transactions have distinct names;
//! - one command forgets only a bounded amount.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use bbq_types::{
    DirtyRecords, FairShare, TRANSACTIONS_BYTES_MAX, Timestamp, Transaction, TransactionId, TransactionName,
};

use super::Engine;
use super::outcome::PriorResult;

/// Transactions that one more forgets, at most, unless a few large ones make room for it.
const FORGET: usize = 64;

/// All transactions that are remembered.
#[derive(Debug)]
pub(super) struct Transactions {
    /// Oldest first.
    order: BTreeMap<u64, Transaction>,
    names: HashMap<Arc<TransactionName>, u64>,
    owners: HashMap<String, BTreeSet<u64>>,
    /// Bytes of memory, by owner.
    shares: FairShare<String>,
    dirty: BTreeSet<u64>,
}

impl Default for Transactions {
    fn default() -> Self {
        Self::new(TRANSACTIONS_BYTES_MAX)
    }
}

impl Transactions {
    /// None yet, and `bytes` of memory for all of them.
    pub(super) fn new(bytes: u64) -> Self {
        Self {
            order: BTreeMap::new(),
            names: HashMap::new(),
            owners: HashMap::new(),
            shares: FairShare::new(bytes),
            dirty: BTreeSet::new(),
        }
    }

    /// Returns the answer for a repeated transaction, if one of that name is remembered.
    pub(super) fn recall(&self, id: &TransactionId, now: Timestamp) -> Option<PriorResult> {
        let known = self.order.get(self.names.get(&id.name)?).filter(|known| known.is_retained(now))?;
        let same = known.id.request_hash == id.request_hash;
        Some(if same { PriorResult::Completed(known.result.clone()) } else { PriorResult::IdReused })
    }

    pub(super) fn remember(&mut self, transaction: Transaction, now: Timestamp) {
        if let Some(&old) = self.names.get(&transaction.id.name) {
            self.forget(old);
        }
        self.forget_old(now, FORGET);
        self.make_room(&transaction);
        let number = self.next();
        self.put(number, transaction);
        self.dirty.insert(number);
    }

    /// Its owner forgets its oldest until there is room, or as much has gone as comes.
    fn make_room(&mut self, transaction: &Transaction) {
        let (owner, wanted) = (&transaction.id.name.owner, transaction.bytes());
        let (mut count, mut freed) = (0, 0);
        while self.shares.remaining_for(owner) < wanted && (count < FORGET || freed < wanted) {
            let Some(&first) = self.owners.get(owner).and_then(BTreeSet::first) else { break };
            freed += self.forget(first);
            count += 1;
        }
    }

    fn next(&self) -> u64 {
        self.order.last_key_value().map_or(0, |(last, _)| last + 1)
    }

    fn put(&mut self, number: u64, transaction: Transaction) {
        let owner = &transaction.id.name.owner;
        self.shares.add(owner.clone(), transaction.bytes());
        self.owners.entry(owner.clone()).or_default().insert(number);
        self.names.insert(Arc::clone(&transaction.id.name), number);
        self.order.insert(number, transaction);
    }

    /// Forgets one; how many bytes it took.
    fn forget(&mut self, number: u64) -> u64 {
        let Some(transaction) = self.order.remove(&number) else { return 0 };
        let (name, bytes) = (&transaction.id.name, transaction.bytes());
        self.names.remove(name);
        self.shares.release(&name.owner, bytes);
        if let Some(numbers) = self.owners.get_mut(&name.owner) {
            numbers.remove(&number);
            if numbers.is_empty() {
                self.owners.remove(&name.owner);
            }
        }
        self.dirty.insert(number);
        // Give back memory after a burst.
        if self.names.capacity() > 1024 && self.names.len() < self.names.capacity() / 4 {
            self.names.shrink_to(self.names.len() * 2);
        }
        bytes
    }

    /// Whether the first has been remembered for long enough.
    pub(super) fn is_due(&self, now: Timestamp) -> bool {
        self.order.first_key_value().is_some_and(|(_, first)| !first.is_retained(now))
    }

    /// Forgets up to `limit` of those whose time is over.
    pub(super) fn forget_old(&mut self, now: Timestamp, limit: usize) {
        for _ in 0..limit {
            match self.order.first_key_value() {
                Some((&number, first)) if !first.is_retained(now) => _ = self.forget(number),
                Some(_) | None => break,
            }
        }
    }

    /// Takes back what was taken from an engine.
    fn restore(&mut self, kept: impl IntoIterator<Item = (u64, Transaction)>) {
        kept.into_iter().for_each(|(number, transaction)| self.put(number, transaction));
    }

    /// Adds what changed since the last call.
    pub(super) fn take_dirty(&mut self, into: &mut DirtyRecords) {
        for number in std::mem::take(&mut self.dirty) {
            into.transactions.insert(number, self.order.get(&number).cloned());
        }
    }

    pub(super) fn verify(&self) {
        let Self { order, names, owners, shares, .. } = self;
        assert_eq!(order.len(), names.len(), "no two transactions have one name");
        assert_eq!(order.len(), owners.values().map(BTreeSet::len).sum::<usize>(), "each has one owner");
        for (number, one) in order {
            assert_eq!(names.get(&one.id.name), Some(number), "each is found by its name");
            assert!(owners[&one.id.name.owner].contains(number), "its owner knows it");
        }
        let bytes = order.values().map(Transaction::bytes).sum::<u64>();
        assert_eq!(shares.held(), bytes, "bytes are counted");
        let latest = owners.values().filter_map(|numbers| order.get(numbers.last()?)).map(Transaction::bytes);
        assert!(bytes <= shares.limit() + latest.sum::<u64>(), "too much is remembered");
    }
}

impl Hash for Transactions {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.order.hash(state);
    }
}

impl Engine {
    /// Takes transactions back that were taken from an engine.
    #[must_use]
    pub fn with_transactions(mut self, transactions: impl IntoIterator<Item = (u64, Transaction)>) -> Self {
        self.transactions.restore(transactions);
        self
    }
}
