//! The log as the library sees it: the latest entries in memory, older ones in the journal.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io;

use bbq_store::{Journal, JournalReader, OpenError, Records, Vote};
use bbq_types::LogId;
use bytes::Bytes;
use raft::eraftpb::{ConfState, Entry, EntryType, HardState, Snapshot};
use raft::{Error, GetEntriesContext, RaftState, Result, Storage, StorageError};

use super::RaftError;

/// The first byte of an entry that changes who belongs to the cluster.
pub(super) const MEMBERS: u8 = 2;

/// Entries that are on disk leave the memory above this.
const MEMORY_BYTES: usize = 64 << 20;

/// Reads on where the last read ended: a node that catches up takes all entries, in small parts.
struct Cursor {
    records: Records,
    /// A record that was already read.
    next: Option<(LogId, Bytes)>,
}

pub(super) struct Log {
    journal: JournalReader,
    cursor: RefCell<Option<Cursor>>,
    unreadable: RefCell<Option<io::Error>>,
    /// The first entry that the journal has.
    first: u64,
    /// The last entry that is on disk only.
    before: LogId,
    recent: VecDeque<Entry>,
    bytes: usize,
    /// The state when this node started.
    state: HardState,
    pub(super) votes: ConfState,
}

/// The entry that the library has of what is in the journal.
pub(super) fn entry(LogId { term, index }: LogId, payload: &Bytes) -> Entry {
    let mut entry = Entry { term, index, ..Entry::default() };
    if payload.first() == Some(&MEMBERS) {
        entry.set_entry_type(EntryType::EntryConfChangeV2);
        entry.data = payload.slice(1..);
    } else {
        entry.data = payload.clone();
    }
    entry
}

/// The opposite.
pub(super) fn payload(entry: &Entry) -> Bytes {
    if entry.get_entry_type() == EntryType::EntryConfChangeV2 {
        [&[MEMBERS], &entry.data[..]].concat().into()
    } else {
        entry.data.clone()
    }
}

pub(super) fn id(entry: &Entry) -> LogId {
    LogId { term: entry.term, index: entry.index }
}

fn refused(error: io::Error) -> Error {
    match error.kind() {
        io::ErrorKind::NotFound => Error::Store(StorageError::Compacted),
        _ => Error::Io(error),
    }
}

impl Cursor {
    fn at(journal: &JournalReader, from: u64, until: u64) -> Result<Self> {
        let records = journal.read(from, until).map_err(refused)?;
        let mut cursor = Self { records, next: None };
        cursor.read()?;
        Ok(cursor)
    }

    fn read(&mut self) -> Result<()> {
        let record = self.records.next().transpose();
        self.next = record.map_err(|error| match error {
            // A checkpoint has purged the segment since the cursor was made.
            OpenError::Io { error, .. } if error.kind() == io::ErrorKind::NotFound => refused(error),
            OpenError::Corrupt { file, offset, .. } => {
                Error::Io(io::Error::other(format!("{} is damaged at byte {offset}", file.display())))
            }
            error => Error::Io(io::Error::other(error.to_string())),
        })?;
        Ok(())
    }
}

impl Log {
    pub(super) fn new(journal: &Journal, vote: Vote, committed: u64, votes: ConfState) -> Self {
        let (first, before) = (journal.first(), journal.last());
        // A node that was alone so far never voted, but its entries have terms.
        let vote = if vote.term < before.term { Vote { term: before.term, node: 0 } } else { vote };
        let state = HardState { term: vote.term, vote: vote.node, commit: committed, ..HardState::default() };
        let journal = journal.reader();
        Self {
            journal,
            cursor: RefCell::new(None),
            unreadable: RefCell::new(None),
            first,
            before,
            recent: VecDeque::new(),
            bytes: 0,
            state,
            votes,
        }
    }

    /// The library panics at a read error. It is told that the entry was purged, and `check` reports the error.
    fn hide(&self, error: Error) -> Error {
        let Error::Io(error) = error else { return error };
        self.unreadable.replace(Some(error));
        Error::Store(StorageError::Compacted)
    }

    /// Fails after a read error. Then nothing that the library decided since may be stored or sent.
    pub(super) fn check(&self) -> std::result::Result<(), RaftError> {
        self.unreadable.take().map_or(Ok(()), |error| Err(RaftError::Unreadable(error)))
    }

    fn last(&self) -> LogId {
        self.recent.back().map_or(self.before, id)
    }

    /// The place in memory of an entry.
    fn place(&self, index: u64) -> Option<usize> {
        usize::try_from(index.checked_sub(self.before.index + 1)?).ok()
    }

    pub(super) fn id_of(&self, index: u64) -> Result<LogId> {
        if index == 0 {
            return Ok(LogId::default());
        }
        if index == self.before.index {
            return Ok(self.before);
        }
        let found = match self.place(index) {
            Some(place) => self.recent.get(place).map(id),
            None => match self.stored(index, index + 1, 0) {
                Ok(entries) => entries.first().map(id),
                Err(gone) => {
                    let before = self.journal.before().map_err(refused)?;
                    return (before.index == index).then_some(before).ok_or(gone);
                }
            },
        };
        found.ok_or(Error::Store(StorageError::Unavailable))
    }

    /// Entries that are on disk only, until they come to `most` bytes; one at least.
    fn stored(&self, from: u64, until: u64, most: usize) -> Result<Vec<Entry>> {
        let mut entries = Vec::new();
        let mut bytes = 0;
        let is_next = |cursor: &Cursor| cursor.next.as_ref().is_some_and(|(id, _)| id.index == from);
        let mut cursor = match self.cursor.take().filter(is_next) {
            Some(cursor) => cursor,
            None => Cursor::at(&self.journal, from, self.before.index + 1)?,
        };
        while let Some((id, payload)) = cursor.next.take_if(|(id, payload)| {
            bytes += payload.len();
            id.index < until && (entries.is_empty() || bytes <= most)
        }) {
            entries.push(entry(id, &payload));
            cursor.read()?;
        }
        self.cursor.replace(Some(cursor));
        Ok(entries)
    }

    /// Goes on with these, in place of whatever is there.
    pub(super) fn append(&mut self, entries: &[Entry]) -> Result<()> {
        let Some(first) = entries.first() else { return Ok(()) };
        if first.index <= self.last().index {
            // It may have read what is cut off now.
            self.cursor.take();
        }
        match self.place(first.index) {
            Some(place) => {
                let cut = self.recent.drain(place.min(self.recent.len())..);
                self.bytes -= cut.map(|entry| entry.data.len()).sum::<usize>();
            }
            None => {
                self.before = self.id_of(first.index - 1)?;
                self.recent.clear();
                self.bytes = 0;
            }
        }
        self.bytes += entries.iter().map(|entry| entry.data.len()).sum::<usize>();
        self.recent.extend(entries.iter().cloned());
        Ok(())
    }

    /// Lets go of what the journal has, if it is much.
    pub(super) fn forget(&mut self, durable: u64) {
        while self.bytes > MEMORY_BYTES
            && let Some(entry) = self.recent.pop_front_if(|entry| entry.index <= durable)
        {
            self.before = id(&entry);
            self.bytes -= entry.data.len();
        }
    }
}

impl Storage for Log {
    fn initial_state(&self) -> Result<RaftState> {
        Ok(RaftState { hard_state: self.state.clone(), conf_state: self.votes.clone() })
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> Result<Vec<Entry>> {
        let most = max_size.into().and_then(|most| usize::try_from(most).ok()).unwrap_or(usize::MAX);
        let on_disk = (self.before.index + 1).min(high);
        let stored = if low < on_disk { self.stored(low, on_disk, most) } else { Ok(Vec::new()) };
        let mut entries = stored.map_err(|error| self.hide(error))?;
        let mut next = low + entries.len() as u64;
        let mut bytes: usize = entries.iter().map(|entry| entry.data.len()).sum();
        // If it stopped before what is in memory, that was enough.
        while next < high
            && let Some(place) = self.place(next)
        {
            let entry = self.recent.get(place).ok_or(Error::Store(StorageError::Unavailable))?;
            bytes = bytes.saturating_add(entry.data.len());
            if !entries.is_empty() && bytes > most {
                break;
            }
            entries.push(entry.clone());
            next += 1;
        }
        Ok(entries)
    }

    fn term(&self, index: u64) -> Result<u64> {
        self.id_of(index).map(|id| id.term).map_err(|error| self.hide(error))
    }

    fn first_index(&self) -> Result<u64> {
        Ok(self.first)
    }

    fn last_index(&self) -> Result<u64> {
        Ok(self.last().index)
    }

    fn snapshot(&self, _request_index: u64, _to: u64) -> Result<Snapshot> {
        // Without a state: it says from where on there are entries. Whoever needs more gets it another way.
        let before = self.journal.before().ok().map(|before| before.min(self.before));
        let before = before.filter(|before| before.index > 0);
        let before = before.ok_or(Error::Store(StorageError::SnapshotTemporarilyUnavailable))?;
        let mut snapshot = Snapshot::default();
        let metadata = snapshot.mut_metadata();
        (metadata.index, metadata.term) = (before.index, before.term);
        metadata.set_conf_state(self.votes.clone());
        Ok(snapshot)
    }
}

#[cfg(test)]
mod tests {
    use bbq_store::{self, Awaited, EntryBuilder, StoreOptions};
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
            opened.journal.append(LogId { term: 1, index }, entry, Awaited::Durable);
            while opened.journal.durable() < index {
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
