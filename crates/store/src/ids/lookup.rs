//! Looks ids up in the memtables and on disk.
//!
//! A read of the disk runs in the background, while commands and checkpoints go on. An [`IdLookups`] therefore keeps
//! the changes of the memtables that are flushed during its life, and lays them and the current ones over what it has
//! read.
//!
//! Invariant: an answer is as current as the last command, however old the read is.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, OnceLock};

use bbq_types::{IdKey, IdKind, IdRecord, MessageOutcome, OutcomeKind, QueueId, Sequence};

use super::changes::{IdChanges, all_of};
use super::payloads::PayloadReader;
use super::sets::{IdSet, LogKey};
use super::{hashes, payloads, tables};
use crate::error::ReadError;
use crate::event::DamageReporter;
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
    detail: IdDetail,
    /// The message that the id refers to, if a memtable knows that but does not have its record.
    sequence: Option<Sequence>,
}

/// How much of a record the caller needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum IdDetail {
    /// The outcome may lack its result and error text. One call can name 10,000 ids, whose results take 160 MiB.
    Summary,
    /// The outcome lacks them only while they await a repair.
    Full,
}

impl IdQuery {
    #[must_use]
    pub fn new(key: IdKey, detail: IdDetail) -> Self {
        Self { key, detail, sequence: None }
    }

    pub(crate) fn read(
        self,
        state: &StateDb,
        damage: &DamageReporter,
    ) -> Result<Option<IdRecord>, ReadError> {
        let sequence = self.sequence.map_or_else(|| hashes::find(state, self.key), |it| Ok(Some(it)))?;
        let Some(sequence) = sequence else { return Ok(None) };
        let mut record = tables::find(state, self.key, sequence)?;
        if self.detail == IdDetail::Full
            && let Some(IdRecord { outcome: Some(outcome), .. }) = &mut record
        {
            let payloads = PayloadReader { state, damage, queue: self.key.queue };
            payloads.load_error(outcome)?;
            payloads.load_result(outcome)?;
        }
        Ok(record)
    }
}

/// The answer for one id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum IdLookup {
    /// The record that the id refers to. It may have expired.
    Found(Box<IdRecord>),
    Missing,
    /// Only the disk can tell. Pass this query to [`Reader::find_ids`](crate::Reader::find_ids).
    Cold(IdQuery),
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
        let sequence = layers.clone().filter_map(|layer| layer.holders.get(&key)).last().copied();
        let hot = layers.clone().find_map(|layer| layer.records.get(&(key.into(), sequence?)));
        let query = IdQuery { sequence, ..query };
        let record = match (hot.map(Box::as_ref), self.read.get(&query)) {
            (Some(record), _) | (None, Some(Some(record))) => record,
            (None, None) if sequence.is_some() || may_be_on_disk() => return IdLookup::Cold(query),
            (None, _) => return IdLookup::Missing,
        };
        // The disk can be ahead of its payloads, so a memtable's outcome holds. Only a purged range does not, because it
        // also covers the messages that had been deleted before.
        let outcome = layers.find_map(|layer| layer.outcome_of(key.queue, record.holder));
        let outcome = outcome.filter(|it| it.kind != OutcomeKind::Purged || record.outcome.is_none());
        IdLookup::Found(Box::new(IdRecord {
            outcome: outcome.or_else(|| record.outcome.clone()),
            ..record.clone()
        }))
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

    pub(crate) fn read(mut self, state: &StateDb, damage: &DamageReporter) -> Result<OutcomePage, ReadError> {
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
            match (outcome, &mut record.outcome) {
                (Some(hot), stored) => {
                    *stored = Some(MessageOutcome { error: hot.error.clone(), ..payloads::strip(&hot) });
                }
                (None, Some(stored)) => {
                    PayloadReader { state, damage, queue: self.set.queue }.load_error(stored)?;
                }
                (None, None) => continue,
            }
            records.push(record);
        }
        let next = if keys.len() == self.count { keys.last().copied() } else { None };
        Ok((records, next))
    }
}
