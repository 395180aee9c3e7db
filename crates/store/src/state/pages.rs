//! Reads and removes the rows of `pages`.
//!
//! A page is written ahead of the transaction that adds its record, and removed after the one that deletes
//! its record, once no backup needs it. A page without a record is therefore garbage, whatever left it there.

use bbq_types::{PageEntry, PageId};
use sled::IVec;

use super::{REMOVALS_PER_FLUSH, StateDb, invalid_key};
use crate::ReadError;
use crate::encoding::rows::PageKey;
use crate::encoding::{Malformed, page};

impl StateDb {
    /// The encoded page, or `None` if it is not stored.
    pub(crate) fn page_value(&self, key: PageKey) -> Result<Option<IVec>, ReadError> {
        let key = key.encode();
        self.pages.get(key)?.map_or(Ok(None), |row| self.resolve_value(&key, row))
    }

    /// All entries of a page, or `None` if it is not stored.
    pub(crate) fn page(&self, key: PageKey) -> Result<Option<Vec<PageEntry>>, ReadError> {
        let decode = |value: IVec| page::decode(&value, key.id).map_err(|malformed| damaged(key, malformed));
        self.page_value(key)?.map(decode).transpose()
    }
}

pub(crate) fn damaged(key: PageKey, malformed: Malformed) -> ReadError {
    ReadError::Damaged(format!("pages: page {} of queue {}: {malformed}", key.id.0, key.queue.0))
}

/// The stored pages that have no record and whose id is at least `from`.
pub(crate) fn without_records(state: &StateDb, from: PageId) -> Result<Vec<PageKey>, ReadError> {
    let mut found = Vec::new();
    for key in state.pages.iter().keys() {
        let key = PageKey::decode(&key?).map_err(invalid_key)?;
        if key.id >= from && !state.page_records.contains_key(key.encode())? {
            found.push(key);
        }
    }
    Ok(found)
}

pub(crate) fn remove(state: &StateDb, keys: &[PageKey]) -> Result<(), ReadError> {
    for batch in keys.chunks(REMOVALS_PER_FLUSH) {
        batch.iter().try_for_each(|key| state.remove(&state.pages, &key.encode()))?;
        state.flush()?;
    }
    Ok(())
}
