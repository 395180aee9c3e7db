//! The access tokens. The engine keeps them so that they are logged, replicated and checkpointed like all
//! other state. It does not interpret them: the server validates a change before it is logged.

use std::collections::BTreeSet;
use std::hash::{Hash, Hasher};

use bbq_types::{DirtyRecords, TokenChange, TokenRows};

use super::Engine;
use super::outcome::Outcome;

#[derive(Debug, Default)]
pub(super) struct Tokens {
    rows: TokenRows,
    memory_bytes: u64,
    /// The ids of the tokens that changed since the last [`Self::take_dirty`].
    dirty: BTreeSet<String>,
}

/// The memory of a token with a row of `length` bytes. The server also keeps the row parsed and indexed.
fn token_bytes(length: usize) -> u64 {
    512 + 3 * length as u64
}

impl Tokens {
    pub(super) fn memory_bytes(&self) -> u64 {
        self.memory_bytes
    }

    pub(super) fn change(&mut self, changes: Vec<TokenChange>) -> Outcome {
        for change in changes {
            self.dirty.insert(change.id.clone());
            self.memory_bytes += change.row.as_ref().map_or(0, |row| token_bytes(row.len()));
            self.memory_bytes -= self.rows.get(&change.id).map_or(0, |row| token_bytes(row.len()));
            self.rows.apply(change);
        }
        Outcome::TokensChanged
    }

    /// Moves the tokens that changed since the last call into `records`.
    pub(super) fn take_dirty(&mut self, records: &mut DirtyRecords) {
        for id in std::mem::take(&mut self.dirty) {
            let row = self.rows.get(&id).cloned();
            records.tokens.insert(id, row);
        }
    }
}

impl Hash for Tokens {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.rows.hash(state);
    }
}

impl Engine {
    /// Restores the tokens from a checkpoint.
    #[must_use]
    pub fn with_tokens(mut self, rows: TokenRows) -> Self {
        self.tokens.memory_bytes = rows.iter().map(|(_, row)| token_bytes(row.len())).sum();
        self.tokens.rows = rows;
        self
    }

    #[must_use]
    pub fn tokens(&self) -> &TokenRows {
        &self.tokens.rows
    }
}
