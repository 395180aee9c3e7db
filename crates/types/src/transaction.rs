//! Transactions: acks and publishes over several queues, all of them or none.

use std::sync::Arc;

use super::{Duration, Fanout, PublishResult, Published, Timestamp};

/// How long a transaction with an id is remembered, unless too many of the same token follow it.
pub const TRANSACTION_RETENTION: Duration = Duration::seconds(60 * 60);
/// The most memory for all transactions that are remembered. A token may use as much of it as is left free: alone, half of it,
/// which is enough for some 70,000.
pub const TRANSACTIONS_BYTES_MAX: u64 = 64 << 20;
/// The most entries (runs of copies, and duplicates) of what one transaction did, if it is to be remembered: a row of the
/// store holds as many.
pub const TRANSACTION_ENTRIES_MAX: usize = 1_000;
/// The memory overhead of a transaction: its entries in the lookup tables. It excludes its names and its stored copies.
const TRANSACTION_BYTES: u64 = 360;

/// Two transactions with the same name are the same transaction.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct TransactionName {
    /// Where it happens.
    pub namespace: String,
    /// The name of its maker's token: the token itself may be replaced.
    pub owner: String,
    /// The id that the caller chose.
    pub id: String,
}

/// Identifies a repeated transaction.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct TransactionId {
    pub name: Arc<TransactionName>,
    /// A hash of all that it asks for: another request under the same id is a mistake.
    pub request_hash: [u64; 2],
}

/// A transaction that is remembered.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Transaction {
    pub id: TransactionId,
    /// When it happened.
    pub committed_at: Timestamp,
    pub result: PublishResult,
}

impl Transaction {
    /// Records which queues got which messages, and whether each copy was stored or a duplicate.
    #[must_use]
    pub fn new(id: TransactionId, at: Timestamp, copies: &[Fanout], published: &[Published]) -> Self {
        Self { id, committed_at: at, result: PublishResult::new(copies, published) }
    }

    /// How much memory it takes to remember it.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        let TransactionName { namespace, owner, id } = &*self.id.name;
        let names = namespace.len() + owner.len() + id.len();
        TRANSACTION_BYTES + names as u64 + self.result.bytes()
    }

    /// Whether it is still to be remembered.
    #[must_use]
    pub fn is_retained(&self, now: Timestamp) -> bool {
        self.committed_at.after(TRANSACTION_RETENTION) > now
    }
}
