//! Writes the index on the checkpoint thread, and removes what has expired.
//!
//! The index is written after the checkpoint's entries have been committed, but ahead of its transaction, in batches.
//! A crash in between is harmless: the journal is replayed before anything is looked up, and writing a change twice
//! gives the same rows.
//!
//! Invariant: a hash is removed before its record, and a record before its log entry, so a crash leaks none.

use std::collections::{BTreeMap, BTreeSet};

use bbq_types::{
    AckResult, IdKey, IdKind, IdRecord, MessageOutcome, QueueId, QueueRecord, Sequence, SubQueue, Timestamp,
};

use super::batch::BlockBatch;
use super::blocks::damaged;
use super::changes::{IdChanges, all_of};
use super::filter::IdFilter;
use super::hashes::{self, HashEntry, MergeCursors};
use super::tables::{IdSet, IdUsages, LogKey};
use crate::encoding::{Malformed, derived, to_u64};
use crate::state::StateDb;
use crate::{ReadError, StoreOptions};

/// A checkpoint removes up to this many expired ids, and as many more as it has added.
const REMOVALS_MIN: usize = 20_000;
/// For each id that a checkpoint adds, it may read this many keys to rebuild the filter. That takes about as long as
/// the lookup that the filter saves.
const FILTER_KEYS_PER_ID: u64 = 200;

pub(crate) struct IdWriter<'a> {
    state: &'a StateDb,
    filter: &'a IdFilter,
    filter_bytes_max: u64,
    batch: BlockBatch<'a>,
    /// The sets whose usage is out of date.
    changed: BTreeSet<IdSet>,
    added: usize,
}

/// The changes to one record.
#[derive(Default)]
struct RecordUpdate<'a> {
    new: Option<&'a IdRecord>,
    outcome: Option<&'a MessageOutcome>,
}

/// The entries that one checkpoint removes from a set.
struct Removals {
    set: IdSet,
    /// Each key of `hashes` with the sequence of its record.
    ids: Vec<(u128, Sequence)>,
    /// `None` removes an entry. A purged range that is only partly removed gets a new one.
    log: BTreeMap<u128, Option<Vec<u8>>>,
    /// How many more entries may be read.
    budget: usize,
}

impl Removals {
    fn add(&mut self, record: &IdRecord) {
        self.ids.push((hash_key(self.set, record), record.holder.sequence));
    }

    /// Finds the ids that have expired at `now`.
    fn find_expired(
        &mut self,
        state: &StateDb,
        queue: &QueueRecord,
        now: Timestamp,
    ) -> Result<(), ReadError> {
        let mut sequences = BTreeMap::new();
        for entry in self.set.log(state).entries_from(0) {
            let (key, value) = entry?;
            let key = LogKey(key);
            if queue.id_expires_at(self.set.kind, key.time()) > now || self.budget == 0 {
                break;
            }
            self.log.insert(key.0, None);
            self.budget -= 1;
            match derived::decode(&value).map_err(damaged)? {
                None => _ = sequences.insert(key.sequence().0.into(), ()),
                Some(until) => self.find_purged(state, key, until)?,
            }
        }
        while let Some((&first, ())) = sequences.first_key_value() {
            // This only reads, because the block is not written back.
            self.set.records(state).block_for(first)?.merge(&mut sequences, &mut |_, stored, ()| {
                stored.map(derived::decode).transpose()?.inspect(|record| self.add(record));
                Ok(None)
            })?;
        }
        Ok(())
    }

    /// Finds the records of the purged range at `key`, and logs the rest that exceeds the budget.
    fn find_purged(&mut self, state: &StateDb, key: LogKey, until: Sequence) -> Result<(), ReadError> {
        let priority = key.purged_priority().ok_or(Malformed("a purge has no priority")).map_err(damaged)?;
        for entry in self.set.records(state).entries_from(key.sequence().0.into()) {
            let record: IdRecord = derived::decode(&entry?.1).map_err(damaged)?;
            let sequence = record.holder.sequence;
            if sequence >= until {
                break;
            }
            if self.budget == 0 {
                let rest = LogKey::of_purge(key.time(), sequence, priority);
                self.log.insert(rest.0, Some(derived::encode(&Some(until))));
                break;
            }
            self.budget -= 1;
            if record.outcome.is_none() && record.holder.sub_queue == SubQueue::of(priority) {
                self.add(&record);
            }
        }
        Ok(())
    }

    /// Finds the entries of a deleted queue.
    fn find_all(&mut self, state: &StateDb) -> Result<(), ReadError> {
        for entry in self.set.records(state).entries_from(0).take(self.budget) {
            self.add(&derived::decode(&entry?.1).map_err(damaged)?);
        }
        for entry in self.set.log(state).entries_from(0).take(self.budget) {
            self.log.insert(entry?.0, None);
        }
        self.budget -= self.ids.len().max(self.log.len());
        Ok(())
    }
}

fn hash_key(IdSet { queue, kind }: IdSet, record: &IdRecord) -> u128 {
    hashes::key_of(IdKey { queue, kind, hash: record.hash })
}

fn both_sets(queue: QueueId) -> [IdSet; 2] {
    [IdKind::Message, IdKind::Deduplication].map(|kind| IdSet { queue, kind })
}

impl<'a> IdWriter<'a> {
    pub(crate) fn new(state: &'a StateDb, filter: &'a IdFilter, options: &StoreOptions) -> Self {
        Self {
            state,
            filter,
            filter_bytes_max: options.id_filter_bytes_max(),
            batch: BlockBatch::new(state, options),
            changed: BTreeSet::new(),
            added: 0,
        }
    }

    /// Writes the changes of a memtable. `usages` are those of the previous checkpoint.
    pub(crate) fn write(&mut self, changes: &IdChanges, usages: &IdUsages) -> Result<(), ReadError> {
        let queues =
            changes.outcomes.keys().map(|&(queue, _)| queue).chain(changes.purges.iter().map(|it| it.0));
        let stored = queues
            .collect::<BTreeSet<_>>()
            .into_iter()
            .flat_map(both_sets)
            .filter(|it| usages.contains_key(it));
        let sets: BTreeSet<_> = changes.records.keys().map(|&(set, _)| set).chain(stored).collect();
        sets.iter().try_for_each(|&set| self.write_set(set, changes))?;
        self.changed.extend(sets);
        self.added += changes.records.len();
        // The records ascend, so an id's newest message comes last.
        let mut entries = BTreeMap::new();
        for (&(set, sequence), record) in &changes.records {
            let key = hash_key(set, record);
            self.filter.insert(key);
            entries.insert(key, HashEntry { sequence, is_tombstone: false });
        }
        hashes::insert(&mut self.batch, entries)?;
        self.batch.commit()
    }

    fn write_set(&mut self, set: IdSet, changes: &IdChanges) -> Result<(), ReadError> {
        let mut records = BTreeMap::<u128, RecordUpdate<'_>>::new();
        let mut log = BTreeMap::new();
        let log_entry =
            |key: LogKey, purged_until: Option<Sequence>| (key.0, Some(derived::encode(&purged_until)));
        for (&(_, sequence), record) in changes.records.range(all_of(set)) {
            records.entry(sequence.0.into()).or_default().new = Some(record);
            if set.kind == IdKind::Deduplication {
                log.extend([log_entry(LogKey::new(record.published_at, sequence), None)]);
            }
        }
        for (&(_, sequence), outcome) in changes.outcomes.range(all_of(set.queue)) {
            records.entry(sequence.0.into()).or_default().outcome = Some(outcome);
        }
        let purges = changes.purges.iter().filter(|it| it.0 == set.queue && set.kind == IdKind::Message);
        log.extend(purges.map(|&(_, key, until)| log_entry(key, Some(until))));

        self.batch.update(set.records(self.state), records, |_, stored, RecordUpdate { new, outcome }| {
            let mut record = match (new, stored) {
                (Some(new), _) => new.clone(),
                (None, Some(stored)) => derived::decode(stored)?,
                // The message has no id of this kind.
                (None, None) => return Ok(None),
            };
            record.outcome = outcome.cloned();
            match (&mut record.outcome, set.kind) {
                (None, _) => {}
                (Some(outcome), IdKind::Message) => {
                    log.extend([log_entry(LogKey::new(outcome.at, record.holder.sequence), None)]);
                }
                (Some(outcome), IdKind::Deduplication) => {
                    outcome.error = None;
                    outcome.result = AckResult::None;
                }
            }
            Ok(Some(derived::encode(&record)))
        })?;
        self.batch.replace(set.log(self.state), log)
    }

    /// Removes a bounded number of the ids that have expired at `now`, and brings `usages` up to date. Call it after
    /// the checkpoint's transaction, with the queues whose rows that has changed or deleted.
    pub(crate) fn remove_expired(
        &mut self,
        changed_queues: impl Iterator<Item = QueueId>,
        usages: &mut IdUsages,
        now: Timestamp,
    ) -> Result<(), ReadError> {
        self.changed.extend(changed_queues.flat_map(both_sets).filter(|set| usages.contains_key(set)));
        self.refresh(usages)?;
        let due =
            usages.iter().filter_map(|(&set, usage)| Some((usage.expires_at.filter(|&at| at <= now)?, set)));
        let mut budget = REMOVALS_MIN + self.added;
        let mut found = Vec::new();
        for (_, set) in due.collect::<BTreeSet<_>>() {
            let mut removals = Removals { set, ids: Vec::new(), log: BTreeMap::new(), budget };
            match self.state.queue(set.queue)? {
                Some(queue) => removals.find_expired(self.state, &queue, now)?,
                None => removals.find_all(self.state)?,
            }
            budget = removals.budget;
            found.push(removals);
            if budget == 0 {
                break;
            }
        }

        // Sorted, so that the tombstone of an id's newest message comes last.
        let ids: BTreeSet<_> = found.iter().flat_map(|removals| &removals.ids).collect();
        let tombstones =
            ids.into_iter().map(|&(key, sequence)| (key, HashEntry { sequence, is_tombstone: true }));
        hashes::insert(&mut self.batch, tombstones.collect())?;
        for Removals { set, ids, log, .. } in found {
            let records = ids.into_iter().map(|(_, sequence)| (sequence.0.into(), None));
            self.batch.replace(set.records(self.state), records.collect())?;
            self.batch.replace(set.log(self.state), log)?;
            self.changed.insert(set);
        }
        self.batch.commit()?;
        self.refresh(usages)
    }

    /// Merges the levels of `hashes` and rebuilds parts of the filter, as far as this checkpoint has made that due.
    pub(crate) fn finish(mut self, usages: &IdUsages, cursors: &mut MergeCursors) -> Result<(), ReadError> {
        hashes::merge(&mut self.batch, cursors, usages.values().map(|usage| usage.ids).sum())?;
        if self.added == 0 {
            return Ok(());
        }
        self.filter.rebuild(self.state, self.filter_bytes_max, FILTER_KEYS_PER_ID * to_u64(self.added))
    }

    fn refresh(&mut self, usages: &mut IdUsages) -> Result<(), ReadError> {
        for set in std::mem::take(&mut self.changed) {
            usages.remove(&set);
            usages.extend(set.usage(self.state)?.map(|usage| (set, usage)));
        }
        Ok(())
    }
}
