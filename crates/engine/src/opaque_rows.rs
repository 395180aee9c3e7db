//! The opaque rows, such as access tokens and cron schedules. The engine keeps them so that they are logged,
//! replicated and checkpointed like all other state. Their features validate a change before it is logged.
//!
//! The rows of each kind are in a table. Only labels, holds and rates are not: they are kept in their queue, so
//! that they count towards the queue's memory and end with it.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{Hash, Hasher};

use bbq_types::{RowChange, RowKey, RowKind, RowTable};
use bytes::Bytes;

#[derive(Debug, Default)]
pub(super) struct OpaqueRows {
    tables: BTreeMap<RowKind, Table>,
    /// Stands for the table of a kind that never had a row.
    empty: RowTable,
    /// The rows that changed since the last [`Self::take_dirty`].
    dirty: BTreeSet<RowKey>,
}

#[derive(Debug, Default)]
struct Table {
    rows: RowTable,
    memory_bytes: u64,
}

impl Table {
    fn apply(&mut self, change: RowChange) {
        let RowKey { kind, name } = &change.key;
        let bytes = |value: Option<&Bytes>| value.map_or(0, |value| kind.memory_bytes(name, value));
        self.memory_bytes += bytes(change.value.as_ref());
        self.memory_bytes -= bytes(self.rows.get(name));
        self.rows.apply(change);
    }
}

impl OpaqueRows {
    pub(super) fn rows(&self, kind: RowKind) -> &RowTable {
        self.tables.get(&kind).map_or(&self.empty, |table| &table.rows)
    }

    pub(super) fn memory_bytes_of(&self, kind: RowKind) -> u64 {
        self.tables.get(&kind).map_or(0, |table| table.memory_bytes)
    }

    pub(super) fn take_dirty(&mut self) -> BTreeSet<RowKey> {
        std::mem::take(&mut self.dirty)
    }

    pub(super) fn apply(&mut self, change: RowChange) {
        self.tables.entry(change.key.kind).or_default().apply(change);
    }

    pub(super) fn memory_bytes(&self) -> u64 {
        self.tables.values().map(|table| table.memory_bytes).sum()
    }

    pub(super) fn dirty_count(&self) -> usize {
        self.dirty.len()
    }

    pub(super) fn mark_dirty(&mut self, key: RowKey) {
        self.dirty.insert(key);
    }
}

/// Hashes only the rows, because a table that has become empty is not restored from a checkpoint.
impl Hash for OpaqueRows {
    fn hash<H: Hasher>(&self, state: &mut H) {
        for (kind, table) in &self.tables {
            for row in table.rows.iter() {
                (kind, row).hash(state);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::hash::DefaultHasher;

    use bbq_types::{Command, DirtyRecords, Labels, QueueId, QueueSettings, Timestamp};

    use super::*;
    use crate::{Effects, Engine};

    const QUEUE: QueueId = QueueId(0);

    fn apply(engine: &mut Engine, command: Command) {
        engine.apply(Timestamp(0), command, &mut Effects::default());
    }

    fn digest(engine: &Engine) -> u64 {
        let mut hasher = DefaultHasher::new();
        engine.digest(&mut hasher);
        hasher.finish()
    }

    fn labels() -> Labels {
        Labels::new([("team".into(), "shop".into())].into()).unwrap()
    }

    /// An engine with a queue, and the checkpoint that was taken before the queue got its labels.
    fn engine_with_labels() -> (Engine, DirtyRecords) {
        let mut engine = Engine::default();
        apply(
            &mut engine,
            Command::CreateQueue { name: "q".parse().unwrap(), settings: QueueSettings::default() },
        );
        let checkpoint = engine.take_dirty();
        let change = RowChange { key: RowKey::labels(QUEUE), value: labels().to_row() };
        apply(&mut engine, Command::ChangeRows(vec![change]));
        (engine, checkpoint)
    }

    #[test]
    fn a_restored_engine_has_the_same_rows_and_memory() {
        let (mut engine, mut checkpoint) = engine_with_labels();
        let schedule = RowKey::schedule(&"a".parse().unwrap());
        let changes = vec![
            RowChange { key: RowKey::token("a"), value: Some("first".into()) },
            RowChange { key: RowKey::token("a"), value: Some("second".into()) },
            RowChange { key: schedule.clone(), value: Some("schedule".into()) },
            RowChange { key: schedule, value: None },
        ];
        apply(&mut engine, Command::ChangeRows(changes));
        checkpoint.merge(engine.take_dirty());

        let rows = checkpoint.opaque_rows.into_iter().filter_map(|(key, value)| Some((key, value?)));
        let restored =
            Engine::restore(engine.record(), checkpoint.queues.into_values(), []).with_opaque_rows(rows);
        restored.verify();
        assert_eq!(restored.rows(RowKind::Token).get("a").unwrap(), "second");
        assert_eq!(restored.queue(QUEUE).unwrap().record().labels, labels());
        assert_eq!(restored.memory(), engine.memory());
        assert_eq!(digest(&restored), digest(&engine));
    }

    #[test]
    fn deleting_a_queue_deletes_the_row_of_its_labels() {
        let (mut engine, _) = engine_with_labels();
        assert_eq!(engine.take_dirty().opaque_rows[&RowKey::labels(QUEUE)], labels().to_row());
        apply(&mut engine, Command::DeleteQueue { queue: QUEUE });
        assert_eq!(engine.take_dirty().opaque_rows[&RowKey::labels(QUEUE)], None);
    }
}
