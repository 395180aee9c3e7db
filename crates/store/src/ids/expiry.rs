//! Removes the ids that have expired or been evicted, on the checkpoint thread, and finds how far an eviction must go.
//!
//! The record of a message whose dead letter exists loses only its log entry and its error text. When the dead letter
//! goes, its link ([`IdKind::DeadLetter`]) puts the record back into the log.
//!
//! Invariant: a log entry is removed last, after its payloads, its hash and its record, so a crash leaks none.

use std::collections::{BTreeMap, BTreeSet};

use bbq_types::{
    ExpiryKey, IdKind, IdRecord, Location, OUTCOME_OVERHEAD_BYTES, QueueRecord, Sequence, SubQueue, Timestamp,
};

use super::batch::BlockBatch;
use super::blocks::damaged;
use super::hashes::{self, HashEntry};
use super::payloads;
use super::sets::{IdSet, IdUsage, IdUsages, LogKey};
use super::tables::{LogEntry, purge_key, refresh_usages};
use crate::encoding::{Malformed, derived};
use crate::error::ReadError;
use crate::state::StateDb;

/// A checkpoint removes up to this many ids of each kind, and as many more as it has written.
const REMOVALS_MIN: usize = 20_000;
/// The same for chunks of payloads. These are up to 256 MiB.
const CHUNK_REMOVALS_MIN: usize = 8192;
/// The most distinct times that one search for a cutoff keeps in memory. The next eviction goes on from there.
const CUTOFF_TIMES_MAX: usize = 100_000;

/// The removals that follow one checkpoint.
#[derive(Clone, Copy)]
pub(crate) struct Expiry {
    pub(crate) now: Timestamp,
    /// Whether a backup is in progress, which still has to copy the payloads. No outcome is removed then.
    pub(crate) has_backup: bool,
}

impl Expiry {
    /// `written` is the number of records that the checkpoint has added or ended.
    pub(super) fn run(
        self,
        batch: &mut BlockBatch<'_>,
        usages: &mut IdUsages,
        written: usize,
    ) -> Result<(), ReadError> {
        // Links go first, because they make records due.
        for kind in [IdKind::DeadLetter, IdKind::Deduplication, IdKind::Message] {
            if kind != IdKind::Message || !self.has_backup {
                let found = self.find(batch.state(), usages, kind, written)?;
                let changed = remove(batch, found)?;
                refresh_usages(batch.state(), usages, changed)?;
            }
        }
        Ok(())
    }

    /// Finds the entries to remove, and removes their payloads.
    fn find(
        self,
        state: &StateDb,
        usages: &IdUsages,
        kind: IdKind,
        written: usize,
    ) -> Result<Vec<Removals>, ReadError> {
        let of_kind = usages.iter().filter(|(set, _)| set.kind == kind);
        let due =
            of_kind.filter_map(|(&set, usage)| Some((usage.expires_at.filter(|&at| at <= self.now)?, set)));
        let mut budget = REMOVALS_MIN + written;
        let mut chunk_budget = CHUNK_REMOVALS_MIN + written;
        let mut found = Vec::new();
        for (_, set) in due.collect::<BTreeSet<_>>() {
            let queue = state.queue(set.queue)?;
            // A sweep removes the chunks of a deleted queue.
            if kind == IdKind::Message
                && let Some(queue) = queue.as_ref()
                && !payloads::remove_expired(
                    state,
                    queue.id,
                    first_kept(state, set, queue, self.now)?,
                    &mut chunk_budget,
                )?
            {
                break;
            }
            if budget > 0 {
                let mut removals = Removals::new(set, budget);
                match queue {
                    Some(queue) => removals.find_expired(state, &queue, self.now)?,
                    None => removals.find_all(state)?,
                }
                budget = removals.budget;
                found.push(removals);
            }
        }
        Ok(found)
    }
}

/// The time of a set's oldest outcome that is kept at `now`. The end of time if there is none.
fn first_kept(
    state: &StateDb,
    set: IdSet,
    queue: &QueueRecord,
    now: Timestamp,
) -> Result<Timestamp, ReadError> {
    let ExpiryKey { at, sequence } = queue.outcomes_kept_since(now);
    let first = set.log(state).entries_from(LogKey::new(at, sequence).0).next().transpose()?;
    Ok(first.map_or(LogKey::END, |(key, _)| LogKey(key)).time())
}

/// Writes `found`, which are all of one kind, and returns the sets that have changed.
fn remove(batch: &mut BlockBatch<'_>, mut found: Vec<Removals>) -> Result<Vec<IdSet>, ReadError> {
    let state = batch.state();
    let mut unlinked = BTreeMap::<IdSet, BTreeMap<u128, ()>>::new();
    for &(set, key) in found.iter().flat_map(|removals| &removals.unlinked) {
        unlinked.entry(set).or_default().insert(key.0, ());
    }
    let changed = found.iter().map(|removals| removals.set).chain(unlinked.keys().copied()).collect();
    for (set, keys) in unlinked {
        // An outcome that has not expired yet still has its entry.
        batch.update(set.log(state), keys, |_, stored, ()| {
            Ok(Some(stored.map_or_else(|| derived::encode(&LogEntry::default()), <[u8]>::to_vec)))
        })?;
    }
    hashes::insert(
        batch,
        found.iter_mut().flat_map(|removals| std::mem::take(&mut removals.tombstones)).collect(),
    )?;
    for Removals { set, records, purges, log, .. } in found {
        batch.replace(set.records(state), records.into_iter().map(|it| (it.0.into(), None)).collect())?;
        batch.replace(set.purges(state), purges.into_iter().map(|key| (key, None)).collect())?;
        batch.replace(set.log(state), log)?;
    }
    batch.commit()?;
    Ok(changed)
}

/// The entries that one checkpoint removes from a set.
struct Removals {
    set: IdSet,
    records: Vec<Sequence>,
    tombstones: Vec<(u128, HashEntry)>,
    /// The log entries of the messages whose dead letters are gone.
    unlinked: Vec<(IdSet, LogKey)>,
    purges: Vec<u128>,
    /// `None` removes an entry. A purged range that is only partly removed gets a new one.
    log: BTreeMap<u128, Option<Vec<u8>>>,
    /// How many more entries may be read.
    budget: usize,
}

impl Removals {
    fn new(set: IdSet, budget: usize) -> Self {
        Self {
            set,
            records: Vec::new(),
            tombstones: Vec::new(),
            unlinked: Vec::new(),
            purges: Vec::new(),
            log: BTreeMap::new(),
            budget,
        }
    }

    fn add(&mut self, record: &IdRecord) {
        self.records.push(record.holder.sequence);
        if let Some(key) = self.set.hash_key(record) {
            self.tombstones.push((key, HashEntry { is_tombstone: true, ..HashEntry::of(record) }));
        } else {
            // A dead letter is stored at the time of its message's outcome.
            let (queue, sequence) = record.hash.origin();
            self.unlinked.push((
                IdSet { queue, kind: IdKind::Message },
                LogKey::new(record.holder.stored_at, sequence),
            ));
        }
    }

    /// Finds the ids that have expired at `now`.
    fn find_expired(
        &mut self,
        state: &StateDb,
        queue: &QueueRecord,
        now: Timestamp,
    ) -> Result<(), ReadError> {
        let mut sequences = BTreeSet::<u128>::new();
        for entry in self.set.log(state).entries_from(0) {
            let (key, value) = entry?;
            let key = LogKey(key);
            if queue.id_expires_at(self.set.kind, key.into()) > now || self.budget == 0 {
                break;
            }
            self.log.insert(key.0, None);
            self.budget -= 1;
            match derived::decode(&value).map_err(damaged)? {
                LogEntry { purged_until: None, .. } => _ = sequences.insert(key.sequence().0.into()),
                entry => self.find_purged(state, key, entry)?,
            }
        }
        while let Some(&first) = sequences.first() {
            let block = self.set.records(state).block_for(first)?;
            for (_, value) in block.entries.iter().filter(|(sequence, _)| sequences.contains(sequence)) {
                let record = derived::decode(value).map_err(damaged)?;
                if !self.has_dead_letter(state, &record)? {
                    self.add(&record);
                }
            }
            sequences = sequences.split_off(&block.bound.saturating_add(1));
        }
        Ok(())
    }

    fn has_dead_letter(&self, state: &StateDb, record: &IdRecord) -> Result<bool, ReadError> {
        let outcome = if self.set.kind == IdKind::Message { record.outcome.as_ref() } else { None };
        let Some(&Location { queue, holder }) = outcome.and_then(|it| it.dead_letter.as_deref()) else {
            return Ok(false);
        };
        Ok(IdSet { queue, kind: IdKind::DeadLetter }.record(state, holder.sequence)?.is_some())
    }

    /// Finds the records of the purged range at `key`, and logs the rest that exceeds the budget.
    fn find_purged(&mut self, state: &StateDb, key: LogKey, mut rest: LogEntry) -> Result<(), ReadError> {
        let (priority, until) = key
            .purged_priority()
            .zip(rest.purged_until)
            .ok_or(Malformed("a purge has no priority"))
            .map_err(damaged)?;
        for entry in self.set.records(state).entries_from(key.sequence().0.into()) {
            let record: IdRecord = derived::decode(&entry?.1).map_err(damaged)?;
            let sequence = record.holder.sequence;
            if sequence >= until {
                break;
            }
            if self.budget == 0 {
                self.log
                    .insert(LogKey::of_purge(key.time(), sequence, priority).0, Some(derived::encode(&rest)));
                return Ok(());
            }
            self.budget -= 1;
            if record.outcome.is_none() && record.holder.sub_queue == SubQueue::of(priority) {
                rest.outcome_bytes = rest.outcome_bytes.saturating_sub(OUTCOME_OVERHEAD_BYTES);
                self.add(&record);
            }
        }
        self.purges.push(purge_key(priority, until));
        Ok(())
    }

    /// Finds the entries of a deleted queue.
    fn find_all(&mut self, state: &StateDb) -> Result<(), ReadError> {
        for entry in self.set.records(state).entries_from(0).take(self.budget) {
            self.add(&derived::decode(&entry?.1).map_err(damaged)?);
        }
        for entry in self.set.purges(state).entries_from(0).take(self.budget) {
            self.purges.push(entry?.0);
        }
        for entry in self.set.log(state).entries_from(0).take(self.budget) {
            self.log.insert(entry?.0, None);
        }
        self.budget -= self.records.len().max(self.log.len());
        Ok(())
    }
}

/// The keys of a set's log from the oldest of `usage` on, each with its [`LogEntry::outcome_bytes`].
fn outcome_sizes(
    state: &StateDb,
    set: IdSet,
    usage: IdUsage,
) -> impl Iterator<Item = Result<(LogKey, u64), ReadError>> {
    let mut last = None;
    let entries = set.log(state).entries_from(usage.oldest.unwrap_or(LogKey::END).0);
    // A concurrent split can show an entry twice.
    let entries = entries.filter(move |entry| {
        let Ok((key, _)) = entry else { return true };
        let is_new = Some(*key) > last;
        last = last.max(Some(*key));
        is_new
    });
    entries.map(|entry| {
        let (key, value) = entry?;
        Ok((LogKey(key), derived::decode::<LogEntry>(&value).map_err(damaged)?.outcome_bytes))
    })
}

/// Whether the outcomes that `usage` counts are all still there.
fn is_current(state: &StateDb, set: IdSet, usage: IdUsage) -> Result<bool, ReadError> {
    Ok(set.oldest(state)?.unwrap_or(LogKey::END) <= usage.oldest.unwrap_or(LogKey::END))
}

/// See [`Reader::usage_since`](crate::Reader::usage_since).
pub(crate) fn usage_since(
    state: &StateDb,
    set: IdSet,
    usage: IdUsage,
    since: ExpiryKey,
) -> Result<Option<IdUsage>, ReadError> {
    if usage.oldest.is_none_or(|oldest| since <= oldest.into()) {
        return Ok(Some(usage));
    }
    let mut rest = IdUsage { oldest: None, ..usage };
    for entry in outcome_sizes(state, set, usage) {
        let (key, bytes) = entry?;
        if since <= key.into() {
            rest.oldest = Some(key);
            break;
        }
        rest.outcome_bytes = rest.outcome_bytes.saturating_sub(bytes);
    }
    Ok(is_current(state, set, usage)?.then_some(rest))
}

/// See [`Reader::eviction_cutoff`](crate::Reader::eviction_cutoff).
pub(crate) fn eviction_cutoff(
    state: &StateDb,
    usages: &IdUsages,
    bytes: u64,
) -> Result<Option<ExpiryKey>, ReadError> {
    // The size of the oldest outcomes so far, by their time. All but the last are too few.
    let mut oldest = BTreeMap::<Timestamp, u64>::new();
    let mut total = 0;
    for (&set, &usage) in usages {
        for entry in outcome_sizes(state, set, usage) {
            let (key, outcome_bytes) = entry?;
            let time = key.time();
            let has_enough = total >= bytes || oldest.len() >= CUTOFF_TIMES_MAX;
            if has_enough && oldest.last_key_value().is_none_or(|(&last, _)| time >= last) {
                // A set's outcomes are sorted by time, so the rest of this set is too new as well.
                break;
            }
            *oldest.entry(time).or_default() += outcome_bytes;
            total += outcome_bytes;
            // An older outcome from this set may displace the newest ones from earlier sets.
            while let Some((_, &last)) = oldest.last_key_value()
                && (total - last >= bytes || oldest.len() > CUTOFF_TIMES_MAX)
            {
                oldest.pop_last();
                total -= last;
            }
        }
    }
    let Some((at, bytes_at)) = oldest.pop_last() else { return Ok(None) };

    // Of the outcomes with the last time, only some may have to go.
    let mut last = Vec::new();
    for (&set, &usage) in usages {
        let oldest = usage.oldest.map(|oldest| oldest.max(LogKey::new(at, Sequence(0))));
        let entries = outcome_sizes(state, set, IdUsage { oldest, ..usage });
        for entry in entries.take_while(|entry| entry.as_ref().map_or(true, |(key, _)| key.time() == at)) {
            last.push(entry?);
        }
        if !is_current(state, set, usage)? {
            // A checkpoint has removed outcomes since `usages` was taken, so the sums are stale.
            return Ok(None);
        }
    }
    last.sort_unstable();
    total -= bytes_at;
    // A purged range can only go as a whole.
    for (key, outcome_bytes) in last.into_iter().take_while(|(key, _)| key.purged_priority().is_none()) {
        total += outcome_bytes;
        if total >= bytes {
            return Ok(Some(ExpiryKey { at, sequence: key.sequence().next() }));
        }
    }
    // All outcomes with the last time have to go.
    Ok(Some(Timestamp(at.0 + 1).into()))
}
