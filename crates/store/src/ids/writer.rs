//! Writes the index on the checkpoint thread, and removes what has expired.
//!
//! The index is written after the checkpoint's entries have been committed, but ahead of its transaction, in batches.
//! A crash in between is harmless: the journal is replayed before anything is looked up, and writing a change twice
//! gives the same rows.
//!
//! Invariant: a hash is removed before its record, and a record before its log entry, so a crash leaks none.

use std::collections::{BTreeMap, BTreeSet};

use bbq_types::{
    AckResult, IdKind, IdRecord, MessageOutcome, QueueId, QueueRecord, Sequence, SubQueue, Timestamp,
};
use sled::transaction::TransactionError;

use super::blocks::{BlockMap, damaged};
use super::changes::{IdChanges, all_of};
use super::tables::{IdSet, IdUsages, LogKey};
use crate::encoding::{Malformed, derived, to_u64};
use crate::env::tree;
use crate::state::StateDb;
use crate::state::commit::RowWrites;
use crate::{ReadError, StoreOptions};

/// The most rows in one transaction. sled keeps a copy of a page for each, and blocks readers meanwhile.
const BATCH_ROWS_MAX: usize = 512;
const BATCH_BYTES_MAX: usize = 512 << 10;
/// A checkpoint removes up to this many expired ids, and as many more as it has added.
const REMOVALS_MIN: usize = 20_000;
/// How many records are read before they are removed, which bounds the memory for their results.
const RECORDS_PER_READ: usize = 256;

pub(crate) struct IdWriter<'a> {
    state: &'a StateDb,
    rows_max: usize,
    rows: RowWrites,
    bytes: usize,
    /// The sizes of the sets that `rows` change, with those changes.
    sizes: BTreeMap<IdSet, u64>,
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

/// What one checkpoint removes from a set.
#[derive(Default)]
struct Removals {
    /// Each hash with the newest of its sequences that are removed.
    hashes: BTreeMap<u128, Sequence>,
    records: BTreeMap<u128, Option<Vec<u8>>>,
    /// `None` removes an entry. A purged range that is only partly removed gets a new one.
    log: BTreeMap<u128, Option<Vec<u8>>>,
    examined: usize,
}

impl Removals {
    fn add(&mut self, record: &IdRecord) {
        let sequence = record.holder.sequence;
        let newest = self.hashes.entry(u128::from_be_bytes(record.hash.0)).or_default();
        *newest = sequence.max(*newest);
        self.records.insert(sequence.0.into(), None);
    }
}

fn both_sets(queue: QueueId) -> [IdSet; 2] {
    [IdKind::Message, IdKind::Deduplication].map(|kind| IdSet { queue, kind })
}

impl<'a> IdWriter<'a> {
    pub(crate) fn new(state: &'a StateDb, options: &StoreOptions) -> Self {
        Self {
            state,
            rows_max: options.transaction_rows_max().min(BATCH_ROWS_MAX),
            rows: RowWrites::new(),
            bytes: 0,
            sizes: BTreeMap::new(),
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
        sets.into_iter().try_for_each(|set| self.write_set(set, changes))?;
        self.added += changes.records.len();
        self.commit()
    }

    fn write_set(&mut self, set: IdSet, changes: &IdChanges) -> Result<(), ReadError> {
        let mut records = BTreeMap::<u128, RecordUpdate<'_>>::new();
        let mut hashes = BTreeMap::new();
        let mut log = BTreeMap::new();
        let log_entry =
            |key: LogKey, purged_until: Option<Sequence>| (key.0, Some(derived::encode(&purged_until)));
        for (&(_, sequence), record) in changes.records.range(all_of(set)) {
            records.entry(sequence.0.into()).or_default().new = Some(record);
            hashes.insert(u128::from_be_bytes(record.hash.0), Some(derived::encode(&sequence)));
            if set.kind == IdKind::Deduplication {
                log.extend([log_entry(LogKey::new(record.published_at, sequence), None)]);
            }
        }
        for (&(_, sequence), outcome) in changes.outcomes.range(all_of(set.queue)) {
            records.entry(sequence.0.into()).or_default().outcome = Some(outcome);
        }
        let purges = changes.purges.iter().filter(|it| it.0 == set.queue && set.kind == IdKind::Message);
        log.extend(purges.map(|&(_, key, until)| log_entry(key, Some(until))));

        self.update(set, set.records(self.state), records, |_, stored, RecordUpdate { new, outcome }| {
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
        self.replace(set, set.log(self.state), log)?;
        self.replace(set, set.hashes(self.state), hashes)
    }

    /// Removes a bounded number of the ids that have expired at `now`, and brings `usages` up to date. Call it after
    /// the checkpoint's transaction, with the queues whose rows that has changed or deleted.
    pub(crate) fn remove_expired(
        mut self,
        changed_queues: impl Iterator<Item = QueueId>,
        usages: &mut IdUsages,
        now: Timestamp,
    ) -> Result<(), ReadError> {
        self.changed.extend(changed_queues.flat_map(both_sets).filter(|set| usages.contains_key(set)));
        self.refresh(usages)?;
        let due =
            usages.iter().filter_map(|(&set, usage)| Some((usage.expires_at.filter(|&at| at <= now)?, set)));
        let mut budget = REMOVALS_MIN + self.added;
        for (_, set) in due.collect::<BTreeSet<_>>() {
            let examined = match self.state.queue(set.queue)? {
                Some(queue) => self.remove_from(set, &queue, now, budget)?,
                None => self.clear(set, budget)?,
            };
            budget = budget.saturating_sub(examined);
            if budget == 0 {
                break;
            }
        }
        self.commit()?;
        self.refresh(usages)
    }

    fn refresh(&mut self, usages: &mut IdUsages) -> Result<(), ReadError> {
        for set in std::mem::take(&mut self.changed) {
            usages.remove(&set);
            usages.extend(set.usage(self.state)?.map(|usage| (set, usage)));
        }
        Ok(())
    }

    /// Removes up to `budget` expired ids of a set. Returns how many records it has examined.
    fn remove_from(
        &mut self,
        set: IdSet,
        queue: &QueueRecord,
        now: Timestamp,
        budget: usize,
    ) -> Result<usize, ReadError> {
        let mut removals = Removals::default();
        let mut expired = BTreeMap::new();
        for (key, value) in set.log(self.state).first_from(0, budget)? {
            let key = LogKey(key);
            if queue.id_expires_at(set.kind, key.time()) > now || removals.examined >= budget {
                break;
            }
            removals.log.insert(key.0, None);
            removals.examined += 1;
            match derived::decode(&value).map_err(damaged)? {
                None => _ = expired.insert(key.sequence().0.into(), ()),
                Some(until) => self.find_purged(set, key, until, budget, &mut removals)?,
            }
        }
        // This only reads, block by block.
        self.update(set, set.records(self.state), expired, |_, stored, ()| {
            stored.map(derived::decode).transpose()?.inspect(|record| removals.add(record));
            Ok(stored.map(<[u8]>::to_vec))
        })?;
        self.update(set, set.hashes(self.state), removals.hashes, |_, stored, removed| {
            // A newer message may have taken the id.
            let newest = stored.map(derived::decode::<Sequence>).transpose()?;
            Ok(stored.filter(|_| newest != Some(removed)).map(<[u8]>::to_vec))
        })?;
        self.replace(set, set.records(self.state), removals.records)?;
        self.replace(set, set.log(self.state), removals.log)?;
        Ok(removals.examined)
    }

    /// Adds the records of the purged range at `key` to `removals`, and logs the rest that exceeds the budget.
    fn find_purged(
        &self,
        set: IdSet,
        key: LogKey,
        until: Sequence,
        budget: usize,
        removals: &mut Removals,
    ) -> Result<(), ReadError> {
        let priority = key.purged_priority().ok_or(Malformed("a purge has no priority")).map_err(damaged)?;
        let mut next = key.sequence();
        loop {
            let values = set.records(self.state).first_from(next.0.into(), RECORDS_PER_READ)?;
            for (_, value) in &values {
                let record: IdRecord = derived::decode(value).map_err(damaged)?;
                next = record.holder.sequence.next();
                if next <= until
                    && record.outcome.is_none()
                    && record.holder.sub_queue == SubQueue::of(priority)
                {
                    removals.add(&record);
                }
            }
            removals.examined += values.len();
            if values.is_empty() || next >= until {
                return Ok(());
            }
            if removals.examined >= budget {
                removals.log.insert(
                    LogKey::of_purge(key.time(), next, priority).0,
                    Some(derived::encode(&Some(until))),
                );
                return Ok(());
            }
        }
    }

    /// Removes about `budget` entries of a deleted queue. Returns how many it has removed.
    fn clear(&mut self, set: IdSet, budget: usize) -> Result<usize, ReadError> {
        let mut removed = 0;
        for map in [set.hashes(self.state), set.records(self.state), set.log(self.state)] {
            let mut from = Some(0);
            while let Some(key) = from.filter(|_| removed < budget) {
                let block = map.block_for(key)?;
                removed += block.entries.len();
                self.stage(set, block.stored_bytes, map.rows_for(block.bound, &[]))?;
                from = block.bound.checked_add(1);
            }
        }
        Ok(removed)
    }

    /// Sets entries of a map. `None` removes one.
    fn replace(
        &mut self,
        set: IdSet,
        map: BlockMap<'_>,
        values: BTreeMap<u128, Option<Vec<u8>>>,
    ) -> Result<(), ReadError> {
        self.update(set, map, values, |_, _, value| Ok(value))
    }

    /// Changes entries of a map; see `Block::merge`. Reads don't see a staged write, so a map must not be updated
    /// again before the next `commit`.
    fn update<U>(
        &mut self,
        set: IdSet,
        map: BlockMap<'_>,
        mut updates: BTreeMap<u128, U>,
        mut apply: impl FnMut(u128, Option<&[u8]>, U) -> Result<Option<Vec<u8>>, Malformed>,
    ) -> Result<(), ReadError> {
        while let Some((&first, _)) = updates.first_key_value() {
            let mut block = map.block_for(first)?;
            if block.merge(&mut updates, &mut apply)? {
                self.stage(set, block.stored_bytes, map.rows_for(block.bound, &block.entries))?;
            }
        }
        Ok(())
    }

    /// Adds `rows`, which replace a row of `old_bytes`, to the next transaction.
    fn stage(&mut self, set: IdSet, old_bytes: usize, rows: RowWrites) -> Result<(), ReadError> {
        let new_bytes: usize =
            rows.iter().filter_map(|(key, value)| Some(key.len() + value.as_ref()?.len())).sum();
        let size = self.sizes.get(&set).map_or_else(|| set.stored_bytes(self.state), |&size| Ok(size))?;
        self.sizes.insert(set, (size + to_u64(new_bytes)).saturating_sub(to_u64(old_bytes)));
        self.changed.insert(set);
        self.bytes += new_bytes;
        self.rows.extend(rows);
        if self.rows.len() >= self.rows_max || self.bytes >= BATCH_BYTES_MAX { self.commit() } else { Ok(()) }
    }

    fn commit(&mut self) -> Result<(), ReadError> {
        for (set, size) in std::mem::take(&mut self.sizes) {
            self.rows.push((set.size_key().to_vec(), (size > 0).then(|| size.to_be_bytes().to_vec())));
        }
        if self.rows.is_empty() {
            return Ok(());
        }
        // Each transaction starts new write buffers in sled.
        self.state.flush()?;
        let result = tree::transaction([&self.state.ids], |[ids]| {
            self.rows.iter().try_for_each(|(key, value)| match value {
                Some(value) => ids.insert(&key[..], &value[..]).map(drop),
                None => ids.remove(&key[..]).map(drop),
            })
        });
        self.rows.clear();
        self.bytes = 0;
        result.map_err(|error| match error {
            TransactionError::Abort(()) => ReadError::State("the sled transaction was aborted".to_owned()),
            TransactionError::Storage(error) => error.into(),
        })
    }
}
