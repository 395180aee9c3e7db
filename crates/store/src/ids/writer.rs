//! Writes the changes of a memtable to the index, on the checkpoint thread.
//!
//! The index is written after the checkpoint's entries have been committed, but ahead of its transaction, in batches.
//! A crash in between is harmless: the journal is replayed before anything is looked up, writing a change twice gives
//! the same rows, and the recovery removes the chunks of payloads that were written ahead.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bbq_types::{IdKind, IdRecord, MessageOutcome, OUTCOME_OVERHEAD_BYTES, PurgedRange, QueueId, Sequence};

use super::batch::BlockBatch;
use super::blocks::damaged;
use super::changes::{IdChanges, all_of};
use super::expiry::Expiry;
use super::filter::IdFilter;
use super::hashes::{self, HashEntry, MergeCursors};
use super::payloads;
use super::sets::{IdSet, IdUsages, LogKey};
use super::tables::{LogEntry, purge_key, refresh_usages};
use crate::encoding::{derived, to_u64};
use crate::error::ReadError;
use crate::options::StoreOptions;
use crate::state::StateDb;
use crate::state::blob_writer::BlobWriter;

/// For each id that a checkpoint adds, it may read this many keys to rebuild the filter. That takes about as long as
/// the lookup that the filter saves.
const FILTER_KEYS_PER_ID: u64 = 200;
/// The most records that are read to count the ids of a purged range.
const PURGE_SAMPLE_RECORDS: usize = 20_000;

pub(crate) struct IdWriter<'a> {
    state: &'a StateDb,
    changes: &'a IdChanges,
    filter: &'a IdFilter,
    filter_bytes_max: u64,
    batch: BlockBatch<'a>,
    /// The sets whose usage is out of date.
    changed: BTreeSet<IdSet>,
}

/// The changes to one record.
#[derive(Default)]
struct RecordUpdate<'a> {
    new: Option<&'a IdRecord>,
    reclaimed_from: Option<Sequence>,
    outcome: Option<&'a MessageOutcome>,
}

impl<'a> IdWriter<'a> {
    pub(crate) fn new(
        state: &'a StateDb,
        changes: &'a IdChanges,
        filter: &'a IdFilter,
        options: &StoreOptions,
    ) -> Self {
        Self {
            state,
            changes,
            filter,
            filter_bytes_max: options.id_filter_bytes_max(),
            batch: BlockBatch::new(state, options),
            changed: BTreeSet::new(),
        }
    }

    /// Writes the changes. `usages` are those of the previous checkpoint. The payloads get their own blob files, so
    /// that their expiry frees whole files beside any backlog.
    pub(crate) fn write(&mut self, mut blobs: BlobWriter<'_>, usages: &IdUsages) -> Result<(), ReadError> {
        let IdChanges { records, outcomes, purges, .. } = self.changes;
        let queues: BTreeSet<_> =
            outcomes.keys().map(|(queue, _)| queue).chain(purges.keys()).copied().collect();
        let stored = queues.into_iter().flat_map(IdSet::of_queue).filter(|set| usages.contains_key(set));
        let sets: BTreeSet<_> = records.keys().map(|&(set, _)| set).chain(stored).collect();
        let mut hashes = Vec::with_capacity(records.len());
        for &set in &sets {
            self.write_records(set, &mut hashes, &mut blobs)?;
        }
        blobs.flush()?;
        for &(key, _) in &hashes {
            self.filter.insert(key);
        }
        hashes::insert(&mut self.batch, hashes)?;
        self.batch.commit()?;
        for &set in sets.iter().filter(|set| set.kind != IdKind::Deduplication) {
            self.write_purges(set)?;
        }
        self.changed = sets;
        self.batch.commit()
    }

    fn updates_of(&self, set: IdSet) -> BTreeMap<u128, RecordUpdate<'a>> {
        let mut updates = BTreeMap::<u128, RecordUpdate<'_>>::new();
        for (&(_, sequence), record) in self.changes.records.range(all_of(set)) {
            updates.entry(sequence.0.into()).or_default().new = Some(record);
        }
        for (&(_, sequence), &from) in self.changes.reclaimed.range(all_of(set)) {
            updates.entry(sequence.0.into()).or_default().reclaimed_from = Some(from);
        }
        for (&(_, sequence), outcome) in self.changes.outcomes.range(all_of(set.queue)) {
            updates.entry(sequence.0.into()).or_default().outcome = Some(outcome);
        }
        updates
    }

    /// Writes the records of a set with their log entries and payloads, and collects their `hashes`.
    fn write_records(
        &mut self,
        set: IdSet,
        hashes: &mut Vec<(u128, HashEntry)>,
        blobs: &mut BlobWriter<'_>,
    ) -> Result<(), ReadError> {
        let mut log = BTreeMap::new();
        let mut new_payloads = Vec::new();
        self.batch.update(set.records(self.state), self.updates_of(set), |_, stored, update| {
            let RecordUpdate { new, reclaimed_from, outcome } = update;
            let mut record = match (new, stored) {
                (Some(new), _) => new.clone(),
                // The message is from an earlier checkpoint, and has since ended or got its id back.
                (None, Some(stored)) => derived::decode(stored)?,
                // The message has no id of this kind.
                (None, None) => return Ok(None),
            };
            record.reclaimed_from = reclaimed_from.or(record.reclaimed_from);
            record.outcome = outcome.map(payloads::strip);
            if new.is_some() || reclaimed_from.is_some() {
                // The id has changed its holder. An outcome alone leaves the hash index as it is.
                hashes.extend(set.hash_key(&record).map(|key| (key, HashEntry::of(&record))));
            }

            let mut entry = LogEntry::default();
            if set.kind == IdKind::Message
                && let Some(outcome) = outcome
            {
                let payload_bytes: usize = payloads::of(outcome).map(|(_, bytes)| bytes.len()).sum();
                entry.outcome_bytes =
                    OUTCOME_OVERHEAD_BYTES + to_u64(record.text.len() + record.kind.len() + payload_bytes);
                new_payloads.extend(payloads::of(outcome));
            }
            // A deduplication window starts at the publish. Other ids start to age only when their message
            // ends.
            let retained_since = match set.kind {
                IdKind::Deduplication => new.map(|record| record.published_at),
                IdKind::Message | IdKind::DeadLetter => outcome.map(|outcome| outcome.at),
            };
            if let Some(since) = retained_since {
                log.insert(LogKey::new(since, record.holder.sequence).0, Some(derived::encode(&entry)));
            }
            Ok(Some(derived::encode(&record)))
        })?;
        self.batch.replace(set.log(self.state), log)?;
        payloads::write(blobs, set.queue, new_payloads)
    }

    fn write_purges(&mut self, set: IdSet) -> Result<(), ReadError> {
        let Some(ranges) = self.changes.purges.get(&set.queue) else { return Ok(()) };
        let mut log = BTreeMap::new();
        let mut purges = BTreeMap::new();
        for range in ranges {
            let mut entry = LogEntry { outcome_bytes: 0, purged_until: Some(range.sequences.end) };
            if set.kind == IdKind::Message {
                entry.outcome_bytes = self.count_ids(set, range)? * OUTCOME_OVERHEAD_BYTES;
                purges.insert(purge_key(range.priority, range.sequences.end), Some(derived::encode(range)));
            }
            log.insert(
                LogKey::of_purge(range.at, range.sequences.start, range.priority).0,
                Some(derived::encode(&entry)),
            );
        }
        self.batch.replace(set.log(self.state), log)?;
        self.batch.replace(set.purges(self.state), purges)
    }

    /// How many messages of a purged range have an id. For a long range, it extrapolates from the first records.
    fn count_ids(&self, set: IdSet, range: &PurgedRange) -> Result<u64, ReadError> {
        let Range { start, end } = range.sequences;
        let mut ids = 0_u64;
        for (read, entry) in set.records(self.state).entries_from(start.0.into()).enumerate() {
            let IdRecord { holder, outcome, .. } = derived::decode(&entry?.1).map_err(damaged)?;
            if holder.sequence >= end {
                break;
            }
            if read == PURGE_SAMPLE_RECORDS {
                let estimate = ids.saturating_mul(end.0 - start.0) / (holder.sequence.0 - start.0);
                return Ok(estimate.min(range.messages).min(set.records(self.state).size()?.entries));
            }
            ids += u64::from(outcome.is_none() && range.outcome_of(holder).is_some());
        }
        Ok(ids)
    }

    /// Brings `usages` up to date, and removes a bounded number of expired ids. Call it after the checkpoint's
    /// transaction, with the queues whose rows that has changed or deleted.
    pub(crate) fn remove_expired(
        &mut self,
        changed_queues: impl Iterator<Item = QueueId>,
        usages: &mut IdUsages,
        expiry: Expiry,
    ) -> Result<(), ReadError> {
        self.changed.extend(changed_queues.flat_map(IdSet::of_queue).filter(|set| usages.contains_key(set)));
        refresh_usages(self.state, usages, std::mem::take(&mut self.changed))?;
        expiry.run(&mut self.batch, usages, self.changes.records.len().max(self.changes.outcomes.len()))
    }

    /// Merges the levels of `hashes` and rebuilds parts of the filter, as far as this checkpoint has made that due.
    pub(crate) fn finish(&mut self, usages: &IdUsages, cursors: &mut MergeCursors) -> Result<(), ReadError> {
        hashes::merge(&mut self.batch, cursors, usages.values().map(|usage| usage.ids).sum())?;
        match to_u64(self.changes.records.len()) {
            0 => Ok(()),
            added => self.filter.rebuild(self.state, self.filter_bytes_max, FILTER_KEYS_PER_ID * added),
        }
    }
}
