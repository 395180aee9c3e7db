//! The cron schedules. The engine keeps each as a row of opaque bytes, so that it is logged, replicated and
//! checkpointed. The leader interprets the rows: it logs a schedule's message and its new row in one entry,
//! which is why a time fires exactly once.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{Hash, Hasher};
use std::ops::Bound;

use bbq_types::{DirtyRecords, ScheduleName};
use bytes::Bytes;

use super::Engine;
use super::outcome::Outcome;

#[derive(Debug, Default)]
pub(super) struct Schedules {
    rows: BTreeMap<ScheduleName, Bytes>,
    memory_bytes: u64,
    /// The schedules that changed since the last [`Self::take_dirty`].
    dirty: BTreeSet<ScheduleName>,
}

/// The memory of a schedule with this row, including the leader's index.
#[must_use]
pub fn schedule_bytes(name: &ScheduleName, row: &[u8]) -> u64 {
    (512 + name.as_str().len() + row.len()) as u64
}

impl Schedules {
    pub(super) fn memory_bytes(&self) -> u64 {
        self.memory_bytes
    }

    pub(super) fn dirty_count(&self) -> usize {
        self.dirty.len()
    }

    pub(super) fn change(&mut self, name: ScheduleName, row: Option<Bytes>) -> Outcome {
        self.memory_bytes += row.as_ref().map_or(0, |row| schedule_bytes(&name, row));
        let old = match row {
            Some(row) => self.rows.insert(name.clone(), row),
            None => self.rows.remove(&name),
        };
        self.memory_bytes -= old.map_or(0, |row| schedule_bytes(&name, &row));
        self.dirty.insert(name);
        Outcome::ScheduleChanged
    }

    /// Moves the schedules that changed since the last call into `records`.
    pub(super) fn take_dirty(&mut self, records: &mut DirtyRecords) {
        for name in std::mem::take(&mut self.dirty) {
            let row = self.rows.get(&name).cloned();
            records.schedules.insert(name, row);
        }
    }
}

impl Hash for Schedules {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.rows.hash(state);
    }
}

impl Engine {
    /// Restores the schedules from a checkpoint.
    #[must_use]
    pub fn with_schedules(mut self, rows: impl IntoIterator<Item = (ScheduleName, Bytes)>) -> Self {
        self.schedules.rows = rows.into_iter().collect();
        self.schedules.memory_bytes =
            self.schedules.rows.iter().map(|(name, row)| schedule_bytes(name, row)).sum();
        self
    }

    /// The row of a schedule.
    #[must_use]
    pub fn schedule(&self, name: &ScheduleName) -> Option<&Bytes> {
        self.schedules.rows.get(name)
    }

    /// The schedules whose name is `first` or sorts after it, in name order.
    pub fn schedules_from(&self, first: &str) -> impl Iterator<Item = (&ScheduleName, &Bytes)> {
        self.schedules.rows.range::<str, _>((Bound::Included(first), Bound::Unbounded))
    }
}
