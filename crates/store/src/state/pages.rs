//! Reads and removes the rows of `pages` and `page_bodies`.
//!
//! A page is written ahead of the transaction that adds its record, and removed after the one that deletes
//! its record, once no backup needs it. A page without a record is therefore garbage, whatever left it there.

use std::ops::Range;

use bbq_types::{PageEntry, PageId, StoredMessage};
use sled::IVec;

use super::{REMOVALS_PER_FLUSH, StateDb, invalid_key};
use crate::encoding::rows::PageKey;
use crate::encoding::{Malformed, page, page_bodies};
use crate::error::ReadError;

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

    /// The copies that exist of the messages at `indexes` among a page's `entries`, in any order.
    pub(crate) fn page_bodies(
        &self,
        key: PageKey,
        entries: &[PageEntry],
        indexes: Range<u16>,
    ) -> Result<Vec<StoredMessage>, ReadError> {
        let wanted = entries.iter().take(indexes.end.into()).skip(indexes.start.into());
        let mut wanted: Vec<_> = wanted.map(|entry| entry.sequence).collect();
        wanted.sort_unstable();
        let mut messages = Vec::new();
        for row in self.page_bodies.range(key.bodies(0)..key.bodies(indexes.end)).rev() {
            let (row_key, row) = row?;
            if let Some(value) = self.resolve_value(&row_key, row)? {
                let copies = page_bodies::decode(&value, key.id, |it| wanted.binary_search(&it).is_ok());
                messages.extend(copies.map_err(|malformed| damaged(key, malformed))?);
            }
            if row_key[..] <= key.bodies(indexes.start)[..] {
                break;
            }
        }
        Ok(messages)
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
    let mut unflushed_rows = 0;
    for key in keys {
        let bodies = state.page_bodies.range(key.all_bodies()).keys();
        let bodies: Vec<_> = bodies.collect::<Result<_, _>>()?;
        bodies.iter().try_for_each(|key| state.remove(&state.page_bodies, key))?;
        state.remove(&state.pages, &key.encode())?;
        unflushed_rows += 1 + bodies.len();
        if unflushed_rows >= REMOVALS_PER_FLUSH {
            state.flush()?;
            unflushed_rows = 0;
        }
    }
    if unflushed_rows > 0 { state.flush() } else { Ok(()) }
}
