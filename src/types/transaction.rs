//! Transactions: acks and publishes over several queues, all of them or none.

use std::sync::Arc;

use super::{Copies, Duration, Published, StoredCopies, Timestamp};

/// How long a transaction with an id is remembered, unless too many of the same token follow it.
pub const TRANSACTION_REMEMBERED: Duration = Duration::seconds(60 * 60);
/// The most memory for all transactions that are remembered. A token may use as much of it as is left free: alone, half of it,
/// which is enough for some 70,000.
pub const TRANSACTIONS_BYTES_MAX: u64 = 64 << 20;
/// The most entries (runs of copies, and duplicates) of what one transaction did, if it is to be remembered: a row of the
/// store holds as many.
pub const TRANSACTION_ENTRIES_MAX: usize = 1_000;
/// What a transaction takes besides its names and what it did: its places in the tables that find it.
const TRANSACTION_BYTES: u64 = 360;

/// What a transaction is called. Two of the same name are one.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct TransactionName {
    /// Where it happens.
    pub namespace: String,
    /// The name of its maker's token: the token itself may be replaced.
    pub owner: String,
    /// What its maker called it.
    pub id: String,
}

/// What makes a transaction the same as an earlier one.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct TransactionId {
    /// What it is called.
    pub name: Arc<TransactionName>,
    /// A hash of all that it asks for: another request under the same id is a mistake.
    pub request: [u64; 2],
}

/// A transaction that is remembered.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Transaction {
    /// What it is called, and what it asked for.
    pub id: TransactionId,
    /// When it happened.
    pub at: Timestamp,
    pub stored: StoredCopies,
}

impl Transaction {
    /// What there is to remember: who got which of its messages, and what became of each of the copies.
    #[must_use]
    pub fn new(id: TransactionId, at: Timestamp, copies: &[Copies], published: &[Published]) -> Self {
        Self { id, at, stored: StoredCopies::new(copies, published) }
    }

    /// How much memory it takes to remember it.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        let TransactionName { namespace, owner, id } = &*self.id.name;
        let names = namespace.len() + owner.len() + id.len();
        TRANSACTION_BYTES + names as u64 + self.stored.bytes()
    }

    /// Whether it is still to be remembered.
    #[must_use]
    pub fn counts(&self, now: Timestamp) -> bool {
        self.at.after(TRANSACTION_REMEMBERED) > now
    }
}
