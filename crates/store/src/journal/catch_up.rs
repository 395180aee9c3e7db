//! Reads old entries of a running journal in batches, for followers that are catching up.
//!
//! A segment has no index, so the first read in it starts at its beginning. The reader remembers where its
//! batches began and ended, and later reads continue from there, whichever follower they are for.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;

use bbq_types::LogId;
use bytes::Bytes;

use super::JournalReader;
use super::replay::Position;
use crate::error::{Context as _, OpenError};

/// The number of positions that a reader remembers. Each batch adds two.
const POSITIONS_MAX: usize = 256;
/// How often the oldest segment is looked up. A look-up fails if that segment is purged at the same moment.
const LOOKUPS_MAX: usize = 100;

/// The result of [`CatchUpReader::read`].
#[derive(Debug, PartialEq, Eq)]
pub enum EntryBatch {
    /// At least one entry, with its encoded payload.
    Entries(Vec<(LogId, Bytes)>),
    /// The first requested entry was purged. The journal now starts after this entry.
    Purged(LogId),
}

/// Reads batches of entries. All methods block.
#[derive(Debug)]
pub struct CatchUpReader {
    journal: JournalReader,
    /// Oldest first.
    positions: VecDeque<Position>,
}

impl CatchUpReader {
    #[must_use]
    pub fn new(journal: JournalReader) -> Self {
        Self { journal, positions: VecDeque::new() }
    }

    /// Reads entries from the start of `range` until they take `bytes` bytes of the journal. The range must
    /// not be empty, and its entries must be durable.
    ///
    /// # Errors
    /// If an entry that was not purged is missing, corrupt or unreadable.
    pub fn read(&mut self, range: Range<u64>, bytes: usize) -> Result<EntryBatch, OpenError> {
        let from = range.start;
        self.read_entries(range, bytes).map(EntryBatch::Entries).or_else(|error| {
            // A segment that is recycled during the read can cause any error.
            let purged = (0..LOOKUPS_MAX).find_map(|_| self.journal.id_before_first().ok());
            purged.filter(|purged| purged.index >= from).map(EntryBatch::Purged).ok_or(error)
        })
    }

    fn read_entries(&mut self, range: Range<u64>, bytes: usize) -> Result<Vec<(LogId, Bytes)>, OpenError> {
        let directory = &self.journal.directory;
        let mut records = self.journal.read(range.start, range.end).context("read", directory)?;
        records.skip_to_nearest(&self.positions)?;
        let start = records.position();
        let mut entries = Vec::new();
        let mut bytes_read = 0;
        while (entries.is_empty() || bytes_read < bytes)
            && let Some((id, payload)) = records.next().transpose()?
        {
            bytes_read += super::segment::RECORD_HEADER_BYTES + payload.len();
            entries.push((id, payload));
        }
        if entries.is_empty() {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof)).context("read", directory);
        }
        self.positions.extend([start, records.position()].into_iter().flatten());
        self.positions.drain(..self.positions.len().saturating_sub(POSITIONS_MAX));
        Ok(entries)
    }
}
