//! Access tokens as the replicated state holds them: an id and a row of opaque bytes.
//!
//! The engine and the store never look into a row. The server's authentication layer defines its contents.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

/// Writes or deletes the row of one token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TokenChange {
    pub id: String,
    /// The new row, of at most 32 KiB. `None` deletes the token.
    pub row: Option<Bytes>,
}

/// The rows of all tokens, by id. Copy-on-write: a clone is cheap, and later changes do not affect it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct TokenRows(Arc<BTreeMap<String, Bytes>>);

impl TokenRows {
    #[must_use]
    pub fn get(&self, id: &str) -> Option<&Bytes> {
        self.0.get(id)
    }

    /// All rows, in id order.
    pub fn iter(&self) -> impl Iterator<Item = (&String, &Bytes)> {
        self.0.iter()
    }

    pub fn apply(&mut self, TokenChange { id, row }: TokenChange) {
        let rows = Arc::make_mut(&mut self.0);
        match row {
            Some(row) => rows.insert(id, row),
            None => rows.remove(&id),
        };
    }

    /// Whether one is a clone of the other, and neither has changed since. Takes constant time.
    #[must_use]
    pub fn is_clone_of(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl FromIterator<(String, Bytes)> for TokenRows {
    fn from_iter<I: IntoIterator<Item = (String, Bytes)>>(rows: I) -> Self {
        Self(Arc::new(rows.into_iter().collect()))
    }
}
