//! The journal: the write-ahead log, which is also the Raft log. It treats entries as opaque bytes.
//!
//! `Journal` is a non-blocking handle with one owner, the task that appends entries. A background thread
//! (`writer`) writes the entries to segment files (`segment`) with group commit, and reports progress as
//! `StoreEvent`s. `scan` decides what survives a crash.
//!
//! Invariant: indexes are consecutive and terms never decrease.

pub(crate) mod catch_up;
pub(crate) mod free;
#[cfg(feature = "fuzzing")]
pub(super) mod fuzzing;
pub(crate) mod inspect;
pub(crate) mod mark;
pub(crate) mod progress;
pub(super) mod raft_state;
pub(crate) mod recovery;
pub(crate) mod replay;
pub(crate) mod saved_tails;
mod scan;
pub(crate) mod scrub;
pub(crate) mod segment;
mod tail;
mod writer;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread::JoinHandle;

use bbq_types::{ClusterVersion, LogId};
use bytes::Bytes;
use tokio::sync::mpsc::UnboundedSender;

use self::free::FreeSegments;
use self::mark::MarkUpdate;
use self::progress::Progress;
use self::raft_state::{ClusterConfigFile, MarkSender, VoteFile};
use self::replay::{Records, Replay};
use self::saved_tails::TornTail;
use self::writer::WriterCommand;
use crate::encoding::entry::EntryBuilder;
use crate::encoding::to_u64;
use crate::env::disk::Disk;
use crate::error::OpenError;
use crate::event::{NotifyOn, StoreEvent};
use crate::format::FormatFile;

/// The handle for appending entries and tracking their durability. Only `read` and `replay` block.
///
/// Dropping it waits until all appended entries are durable.
#[derive(Debug)]
pub struct Journal {
    commands: Option<UnboundedSender<WriterCommand>>,
    thread: Option<JoinHandle<()>>,
    reader: JournalReader,
    /// See `first_index`.
    first: u64,
    pub(crate) progress: Progress,
    pub(crate) free: FreeSegments,
    /// `FORMAT` as it will be once the thread has caught up. `None` in a custom environment.
    pub(crate) format: Option<FormatFile>,
    last: LogId,
    written: u64,
    durable: u64,
    /// The Raft commit index. `None` on a standalone node, where every durable entry is committed.
    committed: Option<u64>,
    /// The number of pending truncations. While nonzero, progress events refer to removed entries.
    pending_truncations: u32,
    /// Whether the last entry may still wait for another; see [`Journal::hurry`].
    is_last_unhurried: bool,
    torn: Option<TornTail>,
    /// Whether the directory had a cluster configuration when it was opened.
    was_replicated: bool,
    /// See `recorded_commit_index`.
    recorded_commit: u64,
    /// The commit index at the last `record_commit_index`.
    commit_sent_to_mark: u64,
}

/// Read access to the journal directory that does not borrow the [`Journal`].
#[derive(Clone, Debug)]
pub struct JournalReader {
    disk: Arc<dyn Disk>,
    directory: PathBuf,
    mark: MarkSender,
}

impl JournalReader {
    /// Reads the encoded entries `from..until`, which must all be durable. Blocking.
    ///
    /// # Errors
    /// `NotFound` if entry `from` has been purged, or an I/O error.
    pub fn read(&self, from: u64, until: u64) -> io::Result<Records> {
        Records::open(Arc::clone(&self.disk), &self.directory, from, until)
    }

    /// The id of the entry just before the oldest retained one. Blocking.
    ///
    /// # Errors
    /// `NotFound` if the oldest segment is being created or recycled, or an I/O error.
    pub fn id_before_first(&self) -> io::Result<LogId> {
        let mut segments = segment::list(&*self.disk, &self.directory)?;
        segment::take_superseded(&mut segments);
        let missing =
            || io::Error::new(io::ErrorKind::NotFound, "the first journal segment is being replaced");
        let (name, path) = segments.first().ok_or_else(missing)?;
        let header = segment::SegmentHeader::read(&*self.disk, path)?;
        // The file may have been recycled since it was listed.
        let header = header.filter(|header| header.name == *name).ok_or_else(missing)?;
        Ok(LogId { term: header.prev_term, index: header.name.first - 1 })
    }

    /// Opens the cluster configuration file and returns its contents, if any. Repairs a bad copy. Blocking.
    ///
    /// # Errors
    /// `InvalidData` if both copies are corrupt, or an I/O error.
    pub fn open_cluster_config(&self) -> io::Result<(ClusterConfigFile, Option<Bytes>)> {
        ClusterConfigFile::open(&self.disk, &self.directory, self.mark.clone())
    }

    /// Opens or creates the vote file. Repairs a bad copy. Blocking.
    ///
    /// # Errors
    /// `InvalidData` if both copies are corrupt, or an I/O error.
    pub fn open_vote_file(&self) -> io::Result<VoteFile> {
        VoteFile::open(&self.disk, &self.directory, self.mark.clone())
    }
}

impl Journal {
    /// Queues the next entry for writing and returns its size in the journal. Progress is reported through
    /// the events that `notify_on` selects. After a journal failure the entry is discarded.
    ///
    /// # Panics
    /// If `id` does not directly follow the last entry.
    pub fn append(&mut self, id: LogId, entry: EntryBuilder, notify_on: NotifyOn) -> u64 {
        self.append_payload(id, entry.into_payload(), notify_on)
    }

    /// Like [`Journal::append`], for an encoded entry. The journal shares `payload` instead of copying it.
    ///
    /// # Panics
    /// If `id` does not directly follow the last entry.
    pub fn append_payload(&mut self, id: LogId, payload: Bytes, notify_on: NotifyOn) -> u64 {
        assert!(id.index == self.last.index + 1 && id.term >= self.last.term, "{id} after {}", self.last);
        self.last = id;
        self.is_last_unhurried = notify_on == NotifyOn::Unhurried;
        let bytes = to_u64(segment::RECORD_HEADER_BYTES + payload.len());
        self.send_command(WriterCommand::Append(writer::Append { id, payload, notify_on }));
        bytes
    }

    /// Ends the wait of the entries that were appended with [`NotifyOn::Unhurried`].
    pub fn hurry(&mut self) {
        if std::mem::take(&mut self.is_last_unhurried) && self.durable < self.last.index {
            self.send_command(WriterCommand::Hurry);
        }
    }

    /// Has the directory's format raised to at least `version`, durably, before any later entry is written. If
    /// that fails, so does the journal. A truncation does not undo it.
    pub fn raise_format(&mut self, version: ClusterVersion) {
        if let Some(format) = self.format.as_mut().filter(|format| format.version < version) {
            let command = WriterCommand::RaiseFormat(Box::new(format.clone()), version);
            format.version = version;
            self.send_command(command);
        }
    }

    /// Removes all entries after `last`. If any were applied, the caller must [roll
    /// back](crate::Store::roll_back) and replay. New entries may be appended immediately;
    /// [`StoreEvent::Truncated`] reports when the truncation is durable.
    ///
    /// # Panics
    /// If `last` is beyond the end of the journal or below the commit index.
    pub fn truncate(&mut self, last: LogId) {
        assert!(last <= self.last, "cannot truncate to {last}: the journal ends at {}", self.last);
        assert!(
            self.committed.is_none_or(|committed| committed <= last.index),
            "cannot truncate to {last}: later entries are committed"
        );
        self.last = last;
        self.written = self.written.min(last.index);
        self.durable = self.durable.min(last.index);
        self.pending_truncations += 1;
        self.progress.truncate(last.index);
        self.send_command(WriterCommand::Truncate(last));
    }

    fn send_command(&self, command: WriterCommand) {
        if let Some(commands) = &self.commands {
            // If the thread has exited, it has already sent `StoreEvent::Failed`.
            let _ = commands.send(command);
        }
    }

    /// Advances the Raft commit index. After the first call, checkpoints wait for entries to be committed as
    /// well as durable.
    pub fn commit(&mut self, index: u64) {
        self.committed = self.committed.max(Some(index));
        self.progress.commit(index);
    }

    /// Has the mark record the index last passed to [`Journal::commit`], if it has moved. Every batch of
    /// entries records it anyway, so this matters only when no entry follows. Call it periodically.
    pub fn record_commit_index(&mut self) {
        if let Some(committed) = self.committed.filter(|committed| *committed > self.commit_sent_to_mark) {
            self.commit_sent_to_mark = committed;
            self.send_command(WriterCommand::Mark(MarkUpdate::Committed));
        }
    }

    /// The commit index in the mark when the journal was opened, but at most the last index at that time. It
    /// may lag behind what the node knew. 0 on a standalone node.
    #[must_use]
    pub fn recorded_commit_index(&self) -> u64 {
        self.recorded_commit
    }

    /// Whether a checkpoint may cover the entry at `index` while the journal is replayed at startup. If so,
    /// the entry now counts as committed.
    pub fn commit_replayed(&mut self, index: u64) -> bool {
        if !self.was_replicated {
            return true;
        }
        let is_committed = index <= self.recorded_commit;
        if is_committed {
            self.commit(index);
        }
        is_committed
    }

    /// Reads the encoded entries from `from` up to the durable index. Blocking.
    ///
    /// # Errors
    /// `NotFound` if entry `from` has been purged, or an I/O error.
    pub fn read(&self, from: u64) -> io::Result<Records> {
        self.reader.read(from, self.durable + 1)
    }

    /// Like [`Journal::read`], but decodes the entries. Blocking.
    ///
    /// # Errors
    /// As [`Journal::read`].
    pub fn replay(&self, from: u64) -> io::Result<Replay> {
        self.read(from).map(Replay::from_records)
    }

    /// The id of the entry before the oldest one, followed by that of the first entry of each later term.
    /// Entries that are not durable yet must all have the same term. Blocking.
    ///
    /// # Errors
    /// If a segment is damaged or cannot be read.
    pub fn term_starts(&self) -> Result<Vec<LogId>, OpenError> {
        let JournalReader { disk, directory, .. } = &self.reader;
        let read = || replay::term_starts(disk, directory, self.durable, self.last);
        // A running checkpoint may purge a segment during the read.
        read().or_else(|_| read()).or_else(|_| read())
    }

    /// Whether a truncation is not yet durable.
    #[must_use]
    pub fn is_truncating(&self) -> bool {
        self.pending_truncations > 0
    }

    /// Updates the written and durable indexes from an event.
    pub fn handle(&mut self, event: &StoreEvent) {
        match event {
            StoreEvent::Truncated { last } => {
                self.pending_truncations = self.pending_truncations.saturating_sub(1);
                // If another truncation is pending, this index may now belong to a different entry.
                if self.pending_truncations == 0 {
                    (self.durable, self.written) = (last.index, last.index);
                }
            }
            StoreEvent::Written { index } if self.pending_truncations == 0 => {
                self.written = self.written.max(*index);
            }
            StoreEvent::Durable { index, .. } if self.pending_truncations == 0 => {
                self.durable = self.durable.max(*index);
            }
            StoreEvent::Checkpointed { applied, .. } if self.committed.is_some() => {
                self.send_command(WriterCommand::Mark(MarkUpdate::Checkpointed(applied.index)));
            }
            StoreEvent::Written { .. }
            | StoreEvent::Durable { .. }
            | StoreEvent::Checkpointed { .. }
            | StoreEvent::Scrubbed { .. }
            | StoreEvent::Damaged { .. }
            | StoreEvent::BadValue { .. }
            | StoreEvent::Compacted(_)
            | StoreEvent::DiskChecked(_)
            | StoreEvent::RolledBack(_)
            | StoreEvent::Failed { .. } => {}
        }
    }

    #[must_use]
    pub fn reader(&self) -> JournalReader {
        self.reader.clone()
    }

    /// The index of the oldest retained entry when the journal was opened, or of the next entry if it was
    /// empty.
    #[must_use]
    pub fn first_index(&self) -> u64 {
        self.first
    }

    /// The last entry that was appended.
    #[must_use]
    pub fn last_id(&self) -> LogId {
        self.last
    }

    /// The index of the last entry that survives a process crash.
    #[must_use]
    pub fn written_index(&self) -> u64 {
        self.written
    }

    /// The index of the last entry that survives a power loss.
    #[must_use]
    pub fn durable_index(&self) -> u64 {
        self.durable
    }

    /// The commit index, or the durable index on a standalone node. The effects of later entries must not
    /// become visible to clients.
    #[must_use]
    pub fn commit_index(&self) -> u64 {
        self.committed.unwrap_or(self.durable)
    }

    /// The torn tail that was removed when the journal was opened, if any.
    #[must_use]
    pub fn torn_tail(&self) -> Option<&TornTail> {
        self.torn.as_ref()
    }
}

impl Drop for Journal {
    fn drop(&mut self) {
        self.commands = None;
        if let Some(thread) = self.thread.take() {
            _ = thread.join();
        }
        self.progress.close();
    }
}

#[cfg(test)]
mod tests;
