//! Looks ids up in the memtables and on disk.
//!
//! A read of the disk runs in the background, while commands and checkpoints go on. An [`IdLookups`] therefore keeps
//! the changes of the memtables that are flushed during its life, and lays them and the current ones over what it has
//! read.
//!
//! Invariant: an answer is as current as the last command, however old the read is.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, OnceLock};

use bbq_types::{AckResult, IdKey, IdKind, IdRecord, MessageOutcome, QueueId};

use super::changes::{IdChanges, all_of};
use super::tables::{self, IdSet, LogKey};
use crate::ReadError;
use crate::state::StateDb;

/// A list of the memtables that are flushed from some moment on. The store holds only its end, so a link lives as
/// long as a lookup that began before it.
#[derive(Debug, Default)]
pub(crate) struct Flushed(OnceLock<(Arc<IdChanges>, Arc<Flushed>)>);

impl Flushed {
    /// Adds a memtable's changes to the list that `end` ends, and advances `end`.
    pub(crate) fn push(end: &mut Arc<Self>, changes: Arc<IdChanges>) {
        let previous = std::mem::take(end);
        previous.0.get_or_init(|| (changes, Arc::clone(end)));
    }
}

/// The results of reads of the index. Create it with [`Store::id_lookups`](crate::Store::id_lookups) before the reads
/// start, and drop it soon.
#[derive(Debug)]
pub struct IdLookups {
    read: HashMap<IdQuery, Option<IdRecord>>,
    flushed: Arc<Flushed>,
}

/// An id to look up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct IdQuery {
    pub key: IdKey,
    pub detail: IdDetail,
}

/// How much of a record the caller needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum IdDetail {
    /// The outcome may lack its result and error text. One call can name 10,000 ids, whose results take 160 MiB.
    Summary,
    Full,
}

impl IdQuery {
    pub(crate) fn read(self, state: &StateDb) -> Result<Option<IdRecord>, ReadError> {
        let mut record = tables::find(state, self.key)?;
        if self.detail == IdDetail::Summary
            && let Some(IdRecord { outcome: Some(outcome), .. }) = &mut record
        {
            outcome.result = AckResult::None;
            outcome.error = None;
        }
        Ok(record)
    }
}

/// The answer for one id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum IdLookup {
    /// The record of the newest message with the id. It may have expired.
    Found(IdRecord),
    Missing,
    /// Only the disk can tell; see [`Reader::find_ids`](crate::Reader::find_ids).
    Cold,
}

impl IdLookups {
    pub(crate) fn new(flushed: &Arc<Flushed>) -> Self {
        Self { read: HashMap::new(), flushed: Arc::clone(flushed) }
    }

    /// Adds the result of [`Reader::find_ids`](crate::Reader::find_ids).
    pub fn extend(&mut self, read: Vec<(IdQuery, Option<IdRecord>)>) {
        self.read.extend(read);
    }

    /// `memtables` are oldest first.
    pub(crate) fn find<'a>(
        &'a self,
        query: IdQuery,
        memtables: impl Iterator<Item = &'a IdChanges> + Clone,
        may_be_on_disk: impl FnOnce() -> bool,
    ) -> IdLookup {
        let key = query.key;
        let flushed = std::iter::successors(self.flushed.0.get(), |(_, next)| next.0.get());
        let mut layers = flushed.map(|(changes, _)| &**changes).chain(memtables);
        let record = match (layers.clone().filter_map(|layer| layer.find(key)).last(), self.read.get(&query))
        {
            (Some(record), _) | (None, Some(Some(record))) => record,
            (None, None) if may_be_on_disk() => return IdLookup::Cold,
            (None, _) => return IdLookup::Missing,
        };
        let outcome = layers.find_map(|layer| layer.outcomes.get(&(key.queue, record.holder.sequence)));
        IdLookup::Found(IdRecord { outcome: outcome.or(record.outcome.as_ref()).cloned(), ..record.clone() })
    }
}

/// A page of a queue's outcomes, of which the memtables' part is known. [`Reader::outcomes`](crate::Reader::outcomes)
/// reads the rest.
#[derive(Clone, Debug)]
pub struct OutcomeSearch {
    set: IdSet,
    before: LogKey,
    count: usize,
    /// The newest outcomes in the memtables, each with its record if that is there too.
    hot: BTreeMap<LogKey, (MessageOutcome, Option<IdRecord>)>,
}

/// Records with outcomes, newest first and without their results, and where the next page starts.
pub type OutcomePage = (Vec<IdRecord>, Option<LogKey>);

impl OutcomeSearch {
    pub(crate) fn new(queue: QueueId, before: LogKey, count: usize, memtables: &[&IdChanges]) -> Self {
        let set = IdSet { queue, kind: IdKind::Message };
        let outcomes = memtables.iter().flat_map(|memtable| memtable.outcomes.range(all_of(queue)));
        let keyed = outcomes.map(|(&(_, sequence), outcome)| (LogKey::new(outcome.at, sequence), outcome));
        let mut newest: Vec<_> = keyed.filter(|&(key, _)| key < before).collect();
        newest.sort_by_key(|&(key, _)| key);
        let hot = newest.into_iter().rev().take(count).map(|(key, outcome)| {
            let record = memtables.iter().find_map(|memtable| memtable.records.get(&(set, key.sequence())));
            (key, (outcome.clone(), record.map(|record| IdRecord::clone(record))))
        });
        Self { set, before, count, hot: hot.collect() }
    }

    pub(crate) fn read(mut self, state: &StateDb) -> Result<OutcomePage, ReadError> {
        let logged = self.set.log(state).last_before(self.before.0, self.count)?;
        let mut keys: Vec<_> =
            logged.into_iter().map(|(key, _)| LogKey(key)).chain(self.hot.keys().copied()).collect();
        keys.sort_unstable_by(|a, b| b.cmp(a));
        keys.dedup();
        keys.truncate(self.count);
        let mut records = Vec::new();
        for key in keys.iter().filter(|key| key.purged_priority().is_none()) {
            let (outcome, record) = self.hot.remove(key).unzip();
            let record =
                record.flatten().map_or_else(|| self.set.record(state, key.sequence()), |it| Ok(Some(it)))?;
            let Some(mut record) = record else { continue };
            let Some(mut outcome) = outcome.or(record.outcome.take()) else { continue };
            if let AckResult::Kept(_) = outcome.result {
                outcome.result = AckResult::None;
            }
            records.push(IdRecord { outcome: Some(outcome), ..record });
        }
        Ok((records, keys.last().copied().filter(|_| keys.len() == self.count)))
    }
}
