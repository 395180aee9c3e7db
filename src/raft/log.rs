//! The raft-rs [`Storage`]. It answers from memory and never waits for the disk.
//!
//! raft-rs panics on most storage errors, and its calls run on the task that sends heartbeats. So the terms of
//! all entries are kept in memory, and so are recent entries. Older entries are needed in two cases:
//! - To send them to a follower. They are read in the background, and raft-rs is told to try again later.
//! - To find configuration changes among the committed entries. Those changes stay in memory until they are
//!   applied, and the entries between them are returned without their commands, which were applied on append.
//!
//! Invariant: the cache holds exactly the entries after `last_uncached`, without gaps.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::io;

use bbq_store::{Journal, Vote};
use bbq_types::LogId;
use bytes::Bytes;
use raft::eraftpb::{ConfState, Entry, EntryType, HardState, Snapshot};
use raft::{Error, GetEntriesContext, RaftState, Result, Storage, StorageError};

use super::RaftError;
use super::fetch::{Fetcher, read_error};
use super::worker::Spawner;

/// First byte of a journal entry that holds commands.
const COMMANDS_TAG: u8 = 1;
/// First byte of a journal entry that changes the membership.
pub(super) const MEMBERS_TAG: u8 = 2;

/// The size limit of the entry cache. Only durable entries are evicted, so the cache may exceed it.
const CACHE_BYTES_MAX: usize = 64 << 20;

pub(super) struct Log {
    /// The entry before the journal's first at startup, followed by the first entry of each later term.
    term_starts: Vec<LogId>,
    /// The index of the entry just before the first one in `cache`.
    last_uncached: u64,
    cache: VecDeque<Entry>,
    /// The memory that `cache` uses.
    cache_bytes: usize,
    /// The configuration changes before the cache that are not applied yet.
    uncached_changes: BTreeMap<u64, Entry>,
    durable_index: u64,
    fetcher: RefCell<Fetcher>,
    /// The term, vote and commit index at startup.
    hard_state: HardState,
    pub(super) conf_state: ConfState,
}

/// Converts a journal record to a raft-rs entry.
pub(super) fn to_raft_entry(LogId { term, index }: LogId, payload: &Bytes) -> Entry {
    let mut entry = Entry { term, index, ..Entry::default() };
    if payload.first() == Some(&MEMBERS_TAG) {
        entry.set_entry_type(EntryType::EntryConfChangeV2);
        entry.data = payload.slice(1..);
    } else {
        entry.data = payload.clone();
    }
    entry
}

/// The journal payload for `entry`: the inverse of [`to_raft_entry`].
pub(super) fn to_journal_payload(entry: &Entry) -> Bytes {
    if entry.get_entry_type() == EntryType::EntryConfChangeV2 {
        [&[MEMBERS_TAG], &entry.data[..]].concat().into()
    } else {
        entry.data.clone()
    }
}

pub(super) fn entry_id(entry: &Entry) -> LogId {
    LogId { term: entry.term, index: entry.index }
}

fn is_config_change(entry: &Entry) -> bool {
    entry.get_entry_type() == EntryType::EntryConfChangeV2
        || entry.data.first().is_some_and(|tag| *tag != COMMANDS_TAG)
}

fn memory_size(entry: &Entry) -> usize {
    size_of::<Entry>() + entry.data.len()
}

/// Clones the leading `entries` that are before index `until` and fit in `max_bytes`, but at least one.
fn take_entries<'a>(entries: impl Iterator<Item = &'a Entry>, until: u64, max_bytes: u64) -> Vec<Entry> {
    let mut bytes = 0;
    let fits = |(position, entry): &(usize, &Entry)| {
        bytes += entry.data.len() as u64;
        entry.index < until && (*position == 0 || bytes <= max_bytes)
    };
    entries.enumerate().take_while(fits).map(|(_, entry)| entry.clone()).collect()
}

/// Reads the configuration changes after index `committed`.
fn read_changes(journal: &Journal, committed: u64) -> std::result::Result<BTreeMap<u64, Entry>, RaftError> {
    let mut changes = BTreeMap::new();
    if committed < journal.durable_index() {
        let records = journal.read(committed + 1).map_err(super::RecoveryError::Journal)?;
        for record in records {
            let (id, payload) = record.map_err(read_error)?;
            changes.extend(Some(to_raft_entry(id, &payload)).filter(is_config_change).map(|it| (id.index, it)));
        }
    }
    Ok(changes)
}

impl Log {
    /// Reads from the journal what must be in memory. Blocking.
    pub(super) fn open(
        spawner: &Spawner,
        journal: &Journal,
        vote: Vote,
        committed: u64,
        conf_state: ConfState,
    ) -> std::result::Result<Self, RaftError> {
        let last = journal.last_id();
        // A node's term must be at least the term of its last entry. The stored term can be lower if the node
        // has never voted, for example because it was standalone.
        let vote = if vote.term < last.term { Vote { term: last.term, node: 0 } } else { vote };
        let term_starts = journal.term_starts().map_err(read_error)?;
        let purged = term_starts.first().copied().unwrap_or_default();
        if !(purged.index..=last.index).contains(&committed) {
            let (first, last) = (purged.index + 1, last.index);
            let reason = format!("it holds entries {first} to {last}, but must continue after {committed}");
            return Err(RaftError::Unreadable(io::Error::other(reason)));
        }
        Ok(Self {
            term_starts,
            last_uncached: last.index,
            cache: VecDeque::new(),
            cache_bytes: 0,
            uncached_changes: read_changes(journal, committed)?,
            durable_index: journal.durable_index(),
            fetcher: RefCell::new(Fetcher::start(spawner, journal.reader(), purged)?),
            hard_state: HardState { term: vote.term, vote: vote.node, commit: committed, ..HardState::default() },
            conf_state,
        })
    }

    fn last(&self) -> u64 {
        self.last_uncached + self.cache.len() as u64
    }

    /// The position of entry `index` in the cache; `None` if the entry precedes the cache.
    fn cache_index(&self, index: u64) -> Option<usize> {
        usize::try_from(index.checked_sub(self.last_uncached + 1)?).ok()
    }

    /// Whether entry `index` is older than the cache.
    pub(super) fn is_uncached(&self, index: u64) -> bool {
        index <= self.last_uncached
    }

    /// Whether the entries that are not durable yet fill the cache on their own.
    pub(super) fn is_full(&self) -> bool {
        self.cache_bytes > CACHE_BYTES_MAX
    }

    pub(super) fn log_id(&self, index: u64) -> Result<LogId> {
        if index > self.last() {
            return Err(Error::Store(StorageError::Unavailable));
        }
        let start = self.term_starts.iter().rfind(|start| start.index <= index);
        start.map(|start| LogId { term: start.term, index }).ok_or(Error::Store(StorageError::Compacted))
    }

    /// Appends `entries`, replacing any entries at or after the first one's index.
    pub(super) fn append(&mut self, entries: &[Entry]) {
        let Some(first) = entries.first() else { return };
        if first.index <= self.last() {
            self.truncate(first.index);
        }
        for entry in entries {
            if self.term_starts.last().is_none_or(|start| start.term != entry.term) {
                self.term_starts.push(entry_id(entry));
            }
            self.cache_bytes += memory_size(entry);
            self.cache.push_back(entry.clone());
        }
    }

    /// Removes the entries from index `from` on.
    fn truncate(&mut self, from: u64) {
        let removed = self.cache.drain(self.cache_index(from).unwrap_or(0)..);
        self.cache_bytes -= removed.map(|entry| memory_size(&entry)).sum::<usize>();
        self.last_uncached = self.last_uncached.min(from - 1);
        self.durable_index = self.durable_index.min(from - 1);
        self.term_starts.retain(|start| start.index < from);
        self.uncached_changes.retain(|index, _| *index < from);
        self.fetcher.get_mut().clear();
    }

    /// Shrinks the cache towards [`CACHE_BYTES_MAX`] by dropping entries up to index `durable_index`.
    pub(super) fn evict(&mut self, durable_index: u64, applied_index: u64) {
        self.durable_index = durable_index;
        while self.is_full()
            && let Some(entry) = self.cache.pop_front_if(|entry| entry.index <= durable_index)
        {
            self.last_uncached = entry.index;
            self.cache_bytes -= memory_size(&entry);
            if is_config_change(&entry) {
                self.uncached_changes.insert(entry.index, entry);
            }
        }
        self.uncached_changes.retain(|index, _| *index > applied_index);
    }

    /// Collects the entries that were read in the background. Returns whether a follower may now be served.
    pub(super) fn collect_reads(&self) -> std::result::Result<bool, RaftError> {
        self.fetcher.borrow_mut().collect(|id| self.log_id(id.index).is_ok_and(|known| known == id))
    }

    /// The entries `low..high`, in which commands are replaced by an empty payload.
    fn config_changes(&self, low: u64, high: u64) -> Result<Vec<Entry>> {
        let entry = |index| {
            let known = match self.cache_index(index) {
                Some(position) => self.cache.get(position).filter(|entry| is_config_change(entry)),
                None => self.uncached_changes.get(&index),
            };
            match known {
                Some(entry) => Ok(entry.clone()),
                None => self.log_id(index).map(|id| to_raft_entry(id, &Bytes::new())),
            }
        };
        (low..high).map(entry).collect()
    }
}

impl Storage for Log {
    fn initial_state(&self) -> Result<RaftState> {
        Ok(RaftState { hard_state: self.hard_state.clone(), conf_state: self.conf_state.clone() })
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> Result<Vec<Entry>> {
        // Only a request for entries to send can wait, and only there does raft-rs survive an error.
        if !context.can_async() {
            return self.config_changes(low, high);
        }
        let max_bytes = max_size.into().unwrap_or(u64::MAX);
        if let Some(position) = self.cache_index(low) {
            return Ok(take_entries(self.cache.range(position.min(self.cache.len())..), high, max_bytes));
        }
        let mut fetcher = self.fetcher.borrow_mut();
        if low <= fetcher.purged().index {
            return Err(Error::Store(StorageError::Compacted));
        }
        let fetched = fetcher.get_or_read(low..self.last_uncached.min(self.durable_index) + 1);
        let fetched = fetched.ok_or(Error::Store(StorageError::LogTemporarilyUnavailable))?;
        Ok(take_entries(fetched.iter(), high, max_bytes))
    }

    fn term(&self, index: u64) -> Result<u64> {
        self.log_id(index).map(|id| id.term)
    }

    /// Does not advance when the journal is purged: the terms stay known, so that raft-rs never finds one
    /// missing, and only [`Storage::entries`] reports the purge.
    fn first_index(&self) -> Result<u64> {
        Ok(self.term_starts.first().map_or(0, |purged| purged.index) + 1)
    }

    fn last_index(&self) -> Result<u64> {
        Ok(self.last())
    }

    fn snapshot(&self, _request_index: u64, _to: u64) -> Result<Snapshot> {
        // The snapshot has no data. It only tells the follower where the leader's log starts; the follower
        // then fetches the state over a separate connection.
        let purged = self.fetcher.borrow().purged();
        if purged.index == 0 {
            return Err(Error::Store(StorageError::SnapshotTemporarilyUnavailable));
        }
        let mut snapshot = Snapshot::default();
        let metadata = snapshot.mut_metadata();
        (metadata.index, metadata.term) = (purged.index, purged.term);
        metadata.set_conf_state(self.conf_state.clone());
        Ok(snapshot)
    }
}
