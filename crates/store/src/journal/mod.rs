//! The journal: every entry, in order, on disk before anything that follows from it leaves.
//!
//! It never knows what an entry means, nor what became of it: that is the state's part.
//!
//! Files are segments of records. A thread writes and syncs them; segments that a checkpoint made needless are reused or
//! removed. Opening works after any power cut: see `scan` for what counts then.

pub(super) mod charter;
mod free;
#[cfg(feature = "fuzzing")]
pub(super) mod fuzzing;
mod looks;
mod opening;
mod progress;
mod record;
mod replay;
mod scan;
mod segment;
mod votes;
mod writer;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread::JoinHandle;

use bbq_types::LogId;
use bytes::Bytes;
pub use charter::ClusterConfigFile;
pub(super) use free::{FreeSegments, is_free_segment};
pub use looks::JournalSummary;
pub(super) use looks::{Survey, summarize, survey};
pub(super) use opening::{OpenedJournal, begin, found, open};
pub(super) use progress::Progress;
pub use replay::{Records, Replay, ReplayEntry};
pub(super) use segment::purgeable;
use tokio::sync::mpsc::UnboundedSender;
pub use votes::{Vote, VoteFile};
pub(super) use writer::Alarm;
use writer::JournalOrder;

use super::codec::length;
use super::env::Disk;
use super::{EntryBuilder, NotifyOn, StoreEvent};

/// The files that a cluster node needs besides the segments.
pub(super) const NODE_FILES: [&str; 3] = [votes::FILE, charter::FILES[0], charter::FILES[1]];

/// The journal. It has one owner, who says which entry comes next and learns how far it is; its calls never block, but for reading.
///
/// Dropping it waits until the entries that it took are on disk.
#[derive(Debug)]
pub struct Journal {
    orders: Option<UnboundedSender<JournalOrder>>,
    thread: Option<JoinHandle<()>>,
    reader: JournalReader,
    first: u64,
    pub(super) progress: Progress,
    pub(super) free: FreeSegments,
    last: LogId,
    written: u64,
    durable: u64,
    /// Up to which entry nothing can be cut off any more, if somebody else says so.
    committed: Option<u64>,
    /// How many cuts are under way. What is reported until then is of the time before.
    cutting: u32,
    torn: Option<TornTail>,
}

/// Reads what is in a journal, for those who do not own it.
#[derive(Clone, Debug)]
pub struct JournalReader {
    disk: Arc<dyn Disk>,
    directory: PathBuf,
}

impl JournalReader {
    /// Entries from `from` on, before `until`, as they were written. All of them must be on disk. Blocking.
    ///
    /// # Errors
    /// If the first of them is not there any more, or the disk refuses.
    pub fn read(&self, from: u64, until: u64) -> io::Result<Records> {
        Records::of(Arc::clone(&self.disk), &self.directory, from, until)
    }

    /// The entry before the first that is still there. Blocking.
    ///
    /// # Errors
    /// If the disk refuses.
    pub fn id_before_first(&self) -> io::Result<LogId> {
        let mut segments = segment::list(&*self.disk, &self.directory)?;
        segment::take_cut(&mut segments);
        let gone = || io::Error::new(io::ErrorKind::NotFound, "the journal is being made");
        let (name, path) = segments.first().ok_or_else(gone)?;
        let header = segment::SegmentHeader::read(&*self.disk, path)?;
        // The file may have been reused meanwhile.
        let header = header.filter(|header| header.name == *name).ok_or_else(gone)?;
        Ok(LogId { term: header.before, index: header.name.first - 1 })
    }

    /// Where the charter of this node's cluster is kept, and what it says, if there is one. Blocking.
    ///
    /// # Errors
    /// If it can't be read.
    pub fn open_cluster_config(&self) -> io::Result<(ClusterConfigFile, Option<Bytes>)> {
        ClusterConfigFile::open(&self.disk, &self.directory)
    }

    /// Whom this node voted for. Blocking.
    ///
    /// # Errors
    /// If that can't be read.
    pub fn open_vote_file(&self) -> io::Result<VoteFile> {
        VoteFile::open(&*self.disk, &self.directory)
    }
}

/// Bytes after the last whole entry of a journal that form no whole entry.
/// After a power cut, they hold no confirmed entry. If the disk corrupted them, the entries that they held are lost.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TornTail {
    pub file: PathBuf,
    /// Where it began there.
    pub offset: u64,
    /// How much it was.
    pub bytes: u64,
    /// The last whole entry.
    pub last_index: u64,
    /// The file that keeps it.
    pub saved_to: PathBuf,
}

impl Journal {
    /// Hands over the next entry, and says how many bytes it takes. The events say when it is durable and, if that is awaited, when it is
    /// written. After a failure it goes nowhere.
    ///
    /// # Panics
    /// If it is not the next one: that is a mistake of the caller.
    pub fn append(&mut self, id: LogId, entry: EntryBuilder, awaited: NotifyOn) -> u64 {
        assert!(id.index == self.last.index + 1 && id.term >= self.last.term, "{id} after {}", self.last);
        self.last = id;
        let record = entry.into_record();
        let bytes = length(record.len());
        self.order(JournalOrder::Append(writer::Append { id, record, awaited }));
        bytes
    }

    /// Cuts it off behind `last`: what came after that never happened. Whoever carried it out has to begin anew, from a checkpoint and what
    /// is left here. [`StoreEvent::Truncated`] says when that lasts; other entries may be appended at once.
    ///
    /// # Panics
    /// If `last` is not there, or something behind it can't be cut off any more: both are mistakes of the caller.
    pub fn truncate(&mut self, last: LogId) {
        assert!(last <= self.last, "{last} is not there, the last is {}", self.last);
        assert!(self.committed.is_none_or(|committed| committed <= last.index), "{last} is followed by more");
        self.last = last;
        self.written = self.written.min(last.index);
        self.durable = self.durable.min(last.index);
        self.cutting += 1;
        self.progress.cut(last.index);
        self.order(JournalOrder::Cut(last));
    }

    fn order(&self, order: JournalOrder) {
        if let Some(orders) = &self.orders {
            // After a failure nobody is there, and the owner has been told.
            let _ = orders.send(order);
        }
    }

    /// Others agree to all entries up to this one: they can't be cut off any more. From the first call on, being durable is not enough.
    pub fn commit(&mut self, index: u64) {
        self.committed = self.committed.max(Some(index));
        self.progress.commit(index);
    }

    /// Entries from `from` on that are durable by now, as they were written. Blocking.
    ///
    /// # Errors
    /// If the first of them is not there any more, or the disk refuses.
    pub fn read(&self, from: u64) -> io::Result<Records> {
        self.reader.read(from, self.durable + 1)
    }

    /// The same, to be applied again. Blocking.
    ///
    /// # Errors
    /// As [`Journal::read`].
    pub fn replay(&self, from: u64) -> io::Result<Replay> {
        self.read(from).map(Replay::of)
    }

    /// Whether a cut is under way.
    #[must_use]
    pub fn is_truncating(&self) -> bool {
        self.cutting > 0
    }

    /// Takes note of what its thread reported.
    pub fn handle(&mut self, event: &StoreEvent) {
        match event {
            StoreEvent::Truncated { last } => {
                self.cutting = self.cutting.saturating_sub(1);
                // While another cut is under way, this index may be that of a newer entry.
                if self.cutting == 0 {
                    (self.durable, self.written) = (last.index, last.index);
                }
            }
            StoreEvent::Written { index } if self.cutting == 0 => self.written = self.written.max(*index),
            StoreEvent::Durable { index, .. } if self.cutting == 0 => self.durable = self.durable.max(*index),
            StoreEvent::Written { .. }
            | StoreEvent::Durable { .. }
            | StoreEvent::Checkpointed { .. }
            | StoreEvent::Compacted(_)
            | StoreEvent::DiskChecked(_)
            | StoreEvent::RolledBack(_)
            | StoreEvent::Failed { .. } => {}
        }
    }

    /// Reads what is in it, without it.
    #[must_use]
    pub fn reader(&self) -> JournalReader {
        self.reader.clone()
    }

    /// The first entry that was there when it was opened, or the next, if there was none.
    #[must_use]
    pub fn first_index(&self) -> u64 {
        self.first
    }

    /// The last entry that was appended.
    #[must_use]
    pub fn last_id(&self) -> LogId {
        self.last
    }

    /// The last entry that survives a kill.
    #[must_use]
    pub fn written_index(&self) -> u64 {
        self.written
    }

    /// The last entry that survives a power cut.
    #[must_use]
    pub fn durable_index(&self) -> u64 {
        self.durable
    }

    /// The last entry that can't be cut off any more. What follows from later ones must not leave.
    #[must_use]
    pub fn commit_index(&self) -> u64 {
        self.committed.unwrap_or(self.durable)
    }

    /// The torn tail that opening the journal cut off and kept aside.
    #[must_use]
    pub fn torn_tail(&self) -> Option<&TornTail> {
        self.torn.as_ref()
    }
}

impl Drop for Journal {
    fn drop(&mut self) {
        self.orders = None;
        if let Some(thread) = self.thread.take() {
            _ = thread.join();
        }
        self.progress.end();
    }
}

#[cfg(test)]
mod tests;
