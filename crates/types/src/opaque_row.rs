//! Opaque rows: the small pieces of replicated state that need no command of their own, such as access tokens.
//!
//! A row is a kind, a name and a value of at most 32 KiB. The log, checkpoints, recovery, `bbq check` and
//! backups carry rows without knowing their kinds. The feature that owns a kind defines its values.
//!
//! To add a kind, append it to [`RowKind`], complete the `match`es in this file, and give it a new version in
//! [`Command::required_version`](crate::Command::required_version).

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::hold::{Hold, HoldRow, RateBucket};
use crate::id::QueueId;
use crate::labels::Labels;
use crate::message::FairnessKey;
use crate::name::ScheduleName;

/// The feature that a row belongs to. The position of a variant is its number on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum RowKind {
    /// An access token, named by its id. The authentication layer defines the value.
    Token,
    /// A cron schedule, named by its [`ScheduleName`]. The broker defines the value.
    Schedule,
    /// The labels of a queue, named by the queue's id in decimal. [`Labels::to_row`] defines the value. The row
    /// is deleted with its queue.
    Labels,
    /// A [`Hold`], named `QUEUE/GROUP` with the queue's id and the group's name in decimal.
    Hold,
    /// A [`RateBucket`], named `QUEUE/NUMBER` in decimal.
    Rates,
}

/// Identifies a row.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RowKey {
    pub kind: RowKind,
    /// Unique within the kind.
    pub name: String,
}

/// Writes or deletes one row.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowChange {
    pub key: RowKey,
    /// The new value, of at most 32 KiB. `None` deletes the row.
    #[serde(with = "crate::codec::optional_byte_string")]
    pub value: Option<Bytes>,
}

/// A row's name or value is not one that its kind can have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InvalidRow;

impl RowKind {
    /// The memory that a row takes, in bytes, including what its feature derives from it.
    #[must_use]
    pub fn memory_bytes(self, name: &str, value: &[u8]) -> u64 {
        let bytes = match self {
            // The server also keeps a token parsed and indexed.
            Self::Token => 512 + 3 * value.len(),
            // The leader also keeps an index of the schedules.
            Self::Schedule => 512 + name.len() + value.len(),
            // These count as a part of their queue.
            Self::Labels | Self::Hold | Self::Rates => 0,
        };
        bytes as u64
    }
}

impl RowKey {
    #[must_use]
    pub fn token(id: impl Into<String>) -> Self {
        Self { kind: RowKind::Token, name: id.into() }
    }

    #[must_use]
    pub fn schedule(name: &ScheduleName) -> Self {
        Self { kind: RowKind::Schedule, name: name.to_string() }
    }

    #[must_use]
    pub fn labels(queue: QueueId) -> Self {
        Self { kind: RowKind::Labels, name: queue.0.to_string() }
    }

    /// The inverse of [`Self::labels`]. `None` for any other key.
    #[must_use]
    pub fn labelled_queue(&self) -> Option<QueueId> {
        if self.kind != RowKind::Labels {
            return None;
        }
        self.name.parse().ok().map(QueueId)
    }

    #[must_use]
    pub fn of_holds(QueueId(queue): QueueId, row: HoldRow) -> Self {
        match row {
            HoldRow::Hold(group) => Self { kind: RowKind::Hold, name: format!("{queue}/{}", group.0) },
            HoldRow::Rates(number) => Self { kind: RowKind::Rates, name: format!("{queue}/{number}") },
        }
    }

    /// The inverse of [`Self::of_holds`]. `None` for any other key.
    #[must_use]
    pub fn hold_row(&self) -> Option<(QueueId, HoldRow)> {
        let (queue, number) = self.name.split_once('/')?;
        let row = match self.kind {
            RowKind::Hold => HoldRow::Hold(FairnessKey(number.parse().ok()?)),
            RowKind::Rates => HoldRow::Rates(number.parse().ok()?),
            RowKind::Token | RowKind::Schedule | RowKind::Labels => return None,
        };
        Some((QueueId(queue.parse().ok()?), row))
    }

    /// Checks a row that comes from a disk or a peer, as far as this crate knows its kind.
    ///
    /// # Errors
    /// If the name or `value` is invalid.
    pub fn validate(&self, value: Option<&[u8]>) -> Result<(), InvalidRow> {
        let is_valid = match self.kind {
            RowKind::Token => true,
            RowKind::Schedule => self.name.parse::<ScheduleName>().is_ok(),
            RowKind::Labels => {
                self.labelled_queue().is_some() && value.is_none_or(|row| Labels::from_row(row).is_some())
            }
            RowKind::Hold => {
                self.hold_row().is_some() && value.is_none_or(|row| Hold::from_row(row).is_some())
            }
            RowKind::Rates => {
                self.hold_row().is_some() && value.is_none_or(|row| RateBucket::from_row(row).is_some())
            }
        };
        if is_valid { Ok(()) } else { Err(InvalidRow) }
    }
}

/// The most rows in a chunk of a [`RowTable`].
const CHUNK_ROWS_MAX: usize = 64;

/// The rows of one kind, by name. Copy-on-write: a clone is cheap, and later changes do not affect it.
///
/// The rows are kept in ordered chunks, none of them empty, so that a change copies only one chunk's rows.
#[derive(Clone, Debug, Default)]
pub struct RowTable(Arc<Vec<Arc<BTreeMap<String, Bytes>>>>);

impl PartialEq for RowTable {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl Eq for RowTable {}

impl RowTable {
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&Bytes> {
        self.0.get(self.chunk_of(name))?.get(name)
    }

    /// All rows, in name order.
    pub fn iter(&self) -> impl Iterator<Item = (&String, &Bytes)> {
        self.0.iter().flat_map(|chunk| chunk.iter())
    }

    /// Every row that `other` lacks or has with another value, and some that it has. If one table is a changed clone of
    /// the other, these are only the neighbours of the changes.
    pub fn unshared_with(&self, other: &Self) -> impl Iterator<Item = (&String, &Bytes)> {
        let shared: HashSet<_> = other.0.iter().map(Arc::as_ptr).collect();
        self.0
            .iter()
            .filter(move |chunk| !shared.contains(&Arc::as_ptr(chunk)))
            .flat_map(|chunk| chunk.iter())
    }

    /// Writes or deletes a row, which must be of this table's kind.
    pub fn apply(&mut self, RowChange { key, value }: RowChange) {
        let index = self.chunk_of(&key.name);
        let chunks = Arc::make_mut(&mut self.0);
        if chunks.is_empty() {
            chunks.push(Arc::default());
        }
        let rows = Arc::make_mut(&mut chunks[index]);
        match value {
            Some(value) => rows.insert(key.name, value),
            None => rows.remove(&key.name),
        };
        if rows.is_empty() {
            chunks.remove(index);
        } else if rows.len() > CHUNK_ROWS_MAX
            && let Some(middle) = rows.keys().nth(CHUNK_ROWS_MAX / 2).cloned()
        {
            let upper_half = rows.split_off(&middle);
            chunks.insert(index + 1, Arc::new(upper_half));
        }
    }

    /// The index of the last chunk that begins at or before `name`, or else 0.
    fn chunk_of(&self, name: &str) -> usize {
        let after =
            self.0.partition_point(|chunk| chunk.keys().next().is_some_and(|first| first.as_str() <= name));
        after.saturating_sub(1)
    }

    /// Whether one is a clone of the other, and neither has changed since. Takes constant time.
    #[must_use]
    pub fn is_clone_of(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_is_a_map_whose_changes_copy_only_their_neighbours() {
        let mut table = RowTable::default();
        let mut model = BTreeMap::new();
        // Writes each of 500 names twice and then deletes it, in a scattered order.
        for step in 0..1500_u32 {
            let name = (step * 37 % 500).to_string();
            let value = (step < 1000).then(|| Bytes::from(step.to_string()));
            let before = table.clone();
            table.apply(RowChange { key: RowKey::token(&name), value: value.clone() });
            assert!(before.iter().eq(&model), "the clone has changed");
            match &value {
                Some(value) => model.insert(name.clone(), value.clone()),
                None => model.remove(&name),
            };
            assert!(table.iter().eq(&model));
            assert_eq!(table.get(&name), value.as_ref());
            let mut unshared = table.unshared_with(&before).chain(before.unshared_with(&table));
            assert!(unshared.any(|(changed, _)| *changed == name));
            assert!(unshared.count() <= 2 * CHUNK_ROWS_MAX);
        }
        assert_eq!(table, RowTable::default());
    }
}
