//! Reads old entries in the background, for followers that are catching up.
//!
//! Reads are identified by their first index, not by the follower. Each follower asks for the entries after
//! the ones it was sent, so it has about one batch in memory, and one being read.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::ops::Range;

use bbq_store::{CatchUpReader, EntryBatch, JournalReader, OpenError};
use bbq_types::LogId;
use raft::eraftpb::Entry;

use super::entry::to_raft_entry;
use super::error::RaftError;
use super::replica::RecoveryError;
use super::worker::{Spawner, Worker};

/// The maximum number of batches in memory, and of reads in progress.
const BATCHES_MAX: usize = 8;

struct FinishedRead {
    generation: u64,
    from: u64,
    batch: Result<EntryBatch, OpenError>,
}

pub(super) struct Fetcher {
    worker: Worker<CatchUpReader, FinishedRead>,
    /// How much of the journal one read covers. The last entry may exceed it.
    read_bytes: usize,
    /// Changes with every [`Fetcher::clear`]. The results of earlier reads are ignored.
    generation: u64,
    /// The first index of each read in progress.
    reading: BTreeSet<u64>,
    /// Runs of consecutive entries, none of them empty, in the order in which they were read.
    batches: VecDeque<Vec<Entry>>,
    /// The last entry that is known to be purged.
    purged: LogId,
    /// Whether the last read failed for a reason other than damage, which was logged.
    is_failing: bool,
}

/// Converts an error of the journal, which is damage unless the machine is at fault.
pub(super) fn read_error(error: OpenError) -> RaftError {
    let error = RecoveryError::Store(error);
    if error.is_damage() { RaftError::Unreadable(io::Error::other(error)) } else { error.into() }
}

impl Fetcher {
    pub(super) fn start(
        spawner: &Spawner,
        journal: JournalReader,
        purged: LogId,
        read_bytes: usize,
    ) -> Result<Self, RaftError> {
        Ok(Self {
            worker: spawner.spawn("bbq-catch-up", CatchUpReader::new(journal)).map_err(RaftError::Disk)?,
            read_bytes,
            generation: 0,
            reading: BTreeSet::new(),
            batches: VecDeque::new(),
            purged,
            is_failing: false,
        })
    }

    pub(super) fn purged(&self) -> LogId {
        self.purged
    }

    /// Some entries from the start of `range` on, if they have been read. Otherwise starts reading them. All
    /// entries in `range` must be durable.
    pub(super) fn get_or_read(&mut self, range: Range<u64>) -> Option<&[Entry]> {
        let from = range.start;
        let offset_in = |batch: &[Entry]| usize::try_from(from.checked_sub(batch.first()?.index)?).ok();
        // A request for the entry after a batch means that the batch has been sent.
        self.batches.retain(|batch| offset_in(batch) != Some(batch.len()));
        let found = self.batches.iter().find_map(|batch| batch.get(offset_in(batch)?..));
        if found.is_none()
            && !range.is_empty()
            && self.reading.len() < BATCHES_MAX
            && self.reading.insert(from)
        {
            let Self { generation, read_bytes, .. } = *self;
            self.worker.submit(move |reader| {
                let batch = reader.read(range, read_bytes);
                FinishedRead { generation, from, batch }
            });
        }
        found
    }

    /// Collects the results of finished reads. Returns whether any of them succeeded.
    ///
    /// # Errors
    /// [`RaftError::Unreadable`] if the journal is damaged, or has an entry for which `is_in_log` is false.
    pub(super) fn collect(&mut self, is_in_log: impl Fn(LogId) -> bool) -> Result<bool, RaftError> {
        let mut has_succeeded = false;
        while let Some(FinishedRead { generation, from, batch }) = self.worker.take_result() {
            if generation != self.generation {
                continue;
            }
            self.reading.remove(&from);
            match batch.map_err(read_error) {
                Ok(EntryBatch::Purged(purged)) => self.purged = self.purged.max(purged),
                Ok(EntryBatch::Entries(records)) => {
                    if let Some((id, _)) = records.iter().find(|(id, _)| !is_in_log(*id)) {
                        let reason = format!("entry {id} does not have the term that its segment implies");
                        return Err(RaftError::Unreadable(io::Error::other(reason)));
                    }
                    if self.batches.len() == BATCHES_MAX {
                        self.batches.pop_front();
                    }
                    let entries = records.iter().map(|(id, payload)| to_raft_entry(*id, payload));
                    self.batches.push_back(entries.collect());
                }
                Err(error) if error.is_damage() => return Err(error),
                // For example, the process is out of file descriptors. The next request tries again.
                Err(error) => {
                    if !std::mem::replace(&mut self.is_failing, true) {
                        tracing::warn!(%error, "cannot read the entries that a follower needs; retrying");
                    }
                    continue;
                }
            }
            (self.is_failing, has_succeeded) = (false, true);
        }
        Ok(has_succeeded)
    }

    /// Drops the batches that hold none of the `next_indexes` of the followers.
    pub(super) fn retain_needed(&mut self, next_indexes: &[u64]) {
        self.batches.retain(|batch| {
            let first = batch.first().map_or(0, |entry| entry.index);
            next_indexes.iter().any(|next| (first..first + batch.len() as u64).contains(next))
        });
    }

    pub(super) fn has_batches(&self) -> bool {
        !self.batches.is_empty()
    }

    /// Forgets all entries, including those that are being read.
    pub(super) fn clear(&mut self) {
        self.generation += 1;
        self.reading.clear();
        self.batches.clear();
    }
}
