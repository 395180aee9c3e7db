//! The raft-rs [`Storage`]: recent entries from a cache in memory, older ones from the journal.
//!
//! This type only reads the journal. The replica writes it when it applies an entry.
//!
//! Invariant: the cache holds exactly the entries after `last_uncached`, without gaps.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io;

use bbq_store::{Journal, JournalReader, OpenError, Records, Vote};
use bbq_types::LogId;
use bytes::Bytes;
use raft::eraftpb::{ConfState, Entry, EntryType, HardState, Snapshot};
use raft::{Error, GetEntriesContext, RaftState, Result, Storage, StorageError};

use super::RaftError;

/// First byte of a journal entry that changes the membership.
pub(super) const MEMBERS_TAG: u8 = 2;

/// The size limit of the entry cache. Only durable entries are evicted, so the cache may exceed it.
const CACHE_BYTES_MAX: usize = 64 << 20;

/// A read position in the journal. It is kept between calls, because a follower that catches up reads
/// consecutive small ranges.
struct Cursor {
    records: Records,
    /// The record at the cursor, read ahead.
    next: Option<(LogId, Bytes)>,
}

pub(super) struct Log {
    journal: JournalReader,
    cursor: RefCell<Option<Cursor>>,
    /// An I/O error that was hidden from raft-rs; see [`Log::defer_error`].
    read_error: RefCell<Option<io::Error>>,
    /// The journal's first index at startup.
    first_index: u64,
    /// The entry just before the first one in `cache`.
    last_uncached: LogId,
    cache: VecDeque<Entry>,
    /// Total payload size of `cache`.
    cache_bytes: usize,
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

fn storage_error(error: io::Error) -> Error {
    match error.kind() {
        io::ErrorKind::NotFound => Error::Store(StorageError::Compacted),
        _ => Error::Io(error),
    }
}

impl Cursor {
    fn open(journal: &JournalReader, from: u64, until: u64) -> Result<Self> {
        let records = journal.read(from, until).map_err(storage_error)?;
        let mut cursor = Self { records, next: None };
        cursor.advance()?;
        Ok(cursor)
    }

    fn advance(&mut self) -> Result<()> {
        let record = self.records.next().transpose();
        self.next = record.map_err(|error| match error {
            // A checkpoint has purged the segment since the cursor was opened.
            OpenError::Io { error, .. } if error.kind() == io::ErrorKind::NotFound => storage_error(error),
            OpenError::Corrupt { file, offset, .. } => {
                Error::Io(io::Error::other(format!("{} is damaged at byte {offset}", file.display())))
            }
            error => Error::Io(io::Error::other(error.to_string())),
        })?;
        Ok(())
    }
}

impl Log {
    pub(super) fn new(journal: &Journal, vote: Vote, committed: u64, conf_state: ConfState) -> Self {
        let (first_index, last_uncached) = (journal.first_index(), journal.last_id());
        // A node's term must be at least the term of its last entry. The stored term can be lower if the node
        // has never voted, for example because it was standalone.
        let vote =
            if vote.term < last_uncached.term { Vote { term: last_uncached.term, node: 0 } } else { vote };
        let hard_state =
            HardState { term: vote.term, vote: vote.node, commit: committed, ..HardState::default() };
        let journal = journal.reader();
        Self {
            journal,
            cursor: RefCell::new(None),
            read_error: RefCell::new(None),
            first_index,
            last_uncached,
            cache: VecDeque::new(),
            cache_bytes: 0,
            hard_state,
            conf_state,
        }
    }

    /// Hides an I/O error from raft-rs, which would panic on it. Reports the entry as compacted instead, and
    /// saves the error for [`Log::take_read_error`].
    fn defer_error(&self, error: Error) -> Error {
        let Error::Io(error) = error else { return error };
        self.read_error.replace(Some(error));
        Error::Store(StorageError::Compacted)
    }

    /// Returns the deferred read error, if any. In that case raft-rs was wrongly told that an entry was
    /// compacted, so its output must be neither persisted nor sent.
    pub(super) fn take_read_error(&self) -> std::result::Result<(), RaftError> {
        self.read_error.take().map_or(Ok(()), |error| Err(RaftError::Unreadable(error)))
    }

    fn last_id(&self) -> LogId {
        self.cache.back().map_or(self.last_uncached, entry_id)
    }

    /// The position of entry `index` in the cache; `None` if the entry precedes the cache.
    fn cache_index(&self, index: u64) -> Option<usize> {
        usize::try_from(index.checked_sub(self.last_uncached.index + 1)?).ok()
    }

    pub(super) fn log_id(&self, index: u64) -> Result<LogId> {
        if index == 0 {
            return Ok(LogId::default());
        }
        if index == self.last_uncached.index {
            return Ok(self.last_uncached);
        }
        let found = match self.cache_index(index) {
            Some(position) => self.cache.get(position).map(entry_id),
            None => match self.read_from_journal(index, index + 1, 0) {
                Ok(entries) => entries.first().map(entry_id),
                Err(error) => {
                    // The journal remembers the id of the most recently purged entry.
                    let purged = self.journal.id_before_first().map_err(storage_error)?;
                    return (purged.index == index).then_some(purged).ok_or(error);
                }
            },
        };
        found.ok_or(Error::Store(StorageError::Unavailable))
    }

    /// Reads entries `from..until`, up to `max_bytes` of payload, but at least one entry.
    fn read_from_journal(&self, from: u64, until: u64, max_bytes: usize) -> Result<Vec<Entry>> {
        let mut entries = Vec::new();
        let mut bytes = 0;
        let is_at_requested_index =
            |cursor: &Cursor| cursor.next.as_ref().is_some_and(|(id, _)| id.index == from);
        let mut cursor = match self.cursor.take().filter(is_at_requested_index) {
            Some(cursor) => cursor,
            None => Cursor::open(&self.journal, from, self.last_uncached.index + 1)?,
        };
        while let Some((id, payload)) = cursor.next.take_if(|(id, payload)| {
            bytes += payload.len();
            id.index < until && (entries.is_empty() || bytes <= max_bytes)
        }) {
            entries.push(to_raft_entry(id, &payload));
            cursor.advance()?;
        }
        self.cursor.replace(Some(cursor));
        Ok(entries)
    }

    /// Appends `entries`, replacing any entries at or after the first one's index.
    pub(super) fn append(&mut self, entries: &[Entry]) -> Result<()> {
        let Some(first) = entries.first() else { return Ok(()) };
        if first.index <= self.last_id().index {
            // The cursor may have read ahead into the part that is being replaced.
            self.cursor.take();
        }
        match self.cache_index(first.index) {
            Some(position) => {
                let removed = self.cache.drain(position.min(self.cache.len())..);
                self.cache_bytes -= removed.map(|entry| entry.data.len()).sum::<usize>();
            }
            None => {
                self.last_uncached = self.log_id(first.index - 1)?;
                self.cache.clear();
                self.cache_bytes = 0;
            }
        }
        self.cache_bytes += entries.iter().map(|entry| entry.data.len()).sum::<usize>();
        self.cache.extend(entries.iter().cloned());
        Ok(())
    }

    /// Shrinks the cache towards [`CACHE_BYTES_MAX`] by dropping entries up to index `durable_index`.
    pub(super) fn evict(&mut self, durable_index: u64) {
        while self.cache_bytes > CACHE_BYTES_MAX
            && let Some(entry) = self.cache.pop_front_if(|entry| entry.index <= durable_index)
        {
            self.last_uncached = entry_id(&entry);
            self.cache_bytes -= entry.data.len();
        }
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
        _context: GetEntriesContext,
    ) -> Result<Vec<Entry>> {
        let max_bytes =
            max_size.into().and_then(|max_bytes| usize::try_from(max_bytes).ok()).unwrap_or(usize::MAX);
        let journal_end = (self.last_uncached.index + 1).min(high);
        let journal_entries = if low < journal_end {
            self.read_from_journal(low, journal_end, max_bytes)
        } else {
            Ok(Vec::new())
        };
        let mut entries = journal_entries.map_err(|error| self.defer_error(error))?;
        let mut next_index = low + entries.len() as u64;
        let mut bytes: usize = entries.iter().map(|entry| entry.data.len()).sum();
        // If the journal read stopped at the size limit, `next_index` precedes the cache, so the loop does
        // not run.
        while next_index < high
            && let Some(position) = self.cache_index(next_index)
        {
            let entry = self.cache.get(position).ok_or(Error::Store(StorageError::Unavailable))?;
            bytes = bytes.saturating_add(entry.data.len());
            if !entries.is_empty() && bytes > max_bytes {
                break;
            }
            entries.push(entry.clone());
            next_index += 1;
        }
        Ok(entries)
    }

    fn term(&self, index: u64) -> Result<u64> {
        self.log_id(index).map(|id| id.term).map_err(|error| self.defer_error(error))
    }

    fn first_index(&self) -> Result<u64> {
        Ok(self.first_index)
    }

    fn last_index(&self) -> Result<u64> {
        Ok(self.last_id().index)
    }

    fn snapshot(&self, _request_index: u64, _to: u64) -> Result<Snapshot> {
        // The snapshot has no data. It only tells the follower where the leader's log starts; the follower
        // then fetches the state over a separate connection.
        let purged = self.journal.id_before_first().ok().map(|purged| purged.min(self.last_uncached));
        let purged = purged.filter(|purged| purged.index > 0);
        let purged = purged.ok_or(Error::Store(StorageError::SnapshotTemporarilyUnavailable))?;
        let mut snapshot = Snapshot::default();
        let metadata = snapshot.mut_metadata();
        (metadata.index, metadata.term) = (purged.index, purged.term);
        metadata.set_conf_state(self.conf_state.clone());
        Ok(snapshot)
    }
}

#[cfg(test)]
mod tests {
    use bbq_store::{self, EntryBuilder, NotifyOn, StoreOptions};
    use bbq_types::{Command, Timestamp};

    use super::*;

    #[test]
    fn a_segment_that_is_purged_while_a_node_catches_up_counts_as_compacted() {
        const ENTRIES: u64 = 30;
        let directory = tempfile::tempdir().unwrap();
        let options = StoreOptions { segment_bytes: 64 << 10, ..StoreOptions::default() };
        let mut opened = bbq_store::open(directory.path(), &options).unwrap();
        for index in 1..=ENTRIES {
            let mut entry = EntryBuilder::new(Timestamp(0));
            for limit in 0..4000 {
                entry.push(&Command::FireTimers { limit });
            }
            opened.journal.append(LogId { term: 1, index }, entry, NotifyOn::Durable);
            while opened.journal.durable_index() < index {
                opened.journal.handle(&opened.events.blocking_recv().unwrap());
            }
        }
        let log = Log::new(&opened.journal, Vote { term: 1, node: 0 }, ENTRIES, ConfState::default());
        assert_eq!(log.term(1), Ok(1));
        std::fs::remove_dir_all(directory.path().join("journal")).unwrap();
        let rest = log.entries(2, ENTRIES, None, GetEntriesContext::empty(false));
        assert_eq!(rest, Err(Error::Store(StorageError::Compacted)));
    }
}
