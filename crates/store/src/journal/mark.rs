//! The durable mark: a cluster node's record of how far its other files had come.
//!
//! A journal that lost its last entries looks like one that never had them, and a file that was replaced by
//! an older copy still matches its checksum. Comparing them with the mark reveals both.
//!
//! Invariant: the mark claims only what is already durable. It is not fsynced with each batch, so a power
//! loss may leave it stale or torn, but never ahead of the other files.

use std::io::{self, ErrorKind};
use std::path::Path;

use bbq_types::LogId;

use crate::encoding::Input;
use crate::env::disk::{Disk, DiskFile};
use crate::error::{Context, OpenError, is_media_error};
use crate::mirrored::remove_if_exists;

pub(super) const MARK_FILE: &str = "mark";

/// The contents of `journal/mark`.
///
/// ```text
/// | durable term u64 | durable index u64 | generation u64 | commit index u64 | checkpoint index u64 |
/// | vote writes u64 | configuration writes u64 | in doubt u64 | lost term u64 | lost index u64 | crc u32 |
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Mark {
    /// The last entry that was fsynced.
    pub(super) durable: LogId,
    /// The generation of the newest segment.
    pub(super) generation: u32,
    /// The Raft commit index, at most `durable.index`.
    pub(super) commit_index: u64,
    /// The last entry that a completed checkpoint covers.
    pub(super) checkpoint_index: u64,
    /// The write counter of the vote.
    pub(super) vote_writes: u64,
    /// The write counter of the cluster configuration.
    pub(super) config_writes: u64,
    /// `Some` while the journal may have lost its tail. Holds the last entry that is known to be lost, or
    /// zero if no loss is proven.
    pub(super) doubt: Option<LogId>,
}

/// News for the mark, other than the journal thread's own progress.
#[derive(Clone, Copy, Debug)]
pub(super) enum MarkUpdate {
    /// The commit index has moved.
    Committed,
    /// The checkpoint at this index is durable.
    Checkpointed(u64),
    /// Both copies of the vote are durable with this write counter.
    VoteWritten(u64),
    /// The same for the cluster configuration. The first one turns a standalone journal into a Raft log.
    ConfigWritten(u64),
    DoubtCleared,
}

impl Mark {
    fn encode(&self) -> Vec<u8> {
        let lost = self.doubt.unwrap_or_default();
        let fields = [
            self.durable.term,
            self.durable.index,
            self.generation.into(),
            self.commit_index,
            self.checkpoint_index,
            self.vote_writes,
            self.config_writes,
            self.doubt.is_some().into(),
            lost.term,
            lost.index,
        ];
        let mut bytes = fields.map(u64::to_be_bytes).concat();
        bytes.extend(crc32fast::hash(&bytes).to_be_bytes());
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let mut input = Input::new(bytes);
        let mut next = || input.u64().ok();
        let mark = Self {
            durable: LogId { term: next()?, index: next()? },
            generation: next()?.try_into().ok()?,
            commit_index: next()?,
            checkpoint_index: next()?,
            vote_writes: next()?,
            config_writes: next()?,
            doubt: (next()? == 1).then_some(LogId { term: next()?, index: next()? }),
        };
        (mark.encode() == bytes).then_some(mark)
    }

    /// Returns `None` if the file is missing, unreadable or invalid.
    pub(super) fn read(disk: &dyn Disk, directory: &Path) -> Result<Option<Self>, OpenError> {
        let path = directory.join(MARK_FILE);
        match disk.read(&path) {
            Ok(bytes) => Ok(Self::decode(&bytes)),
            Err(error) if error.kind() == ErrorKind::NotFound || is_media_error(&error) => Ok(None),
            Err(error) => Err(error).context("read", &path),
        }
    }
}

/// The open file, which is overwritten in place.
#[derive(Debug)]
pub(super) struct MarkFile {
    file: Box<dyn DiskFile>,
    mark: Mark,
    is_synced: bool,
}

impl MarkFile {
    /// Durably replaces a missing or invalid file.
    pub(super) fn create(disk: &dyn Disk, directory: &Path, mark: Mark) -> io::Result<Self> {
        let path = directory.join(MARK_FILE);
        remove_if_exists(disk, &path)?;
        let file = Self::start(disk.create(&path)?, mark)?;
        disk.sync_directory(directory)?;
        Ok(file)
    }

    /// Durably overwrites a valid file.
    pub(super) fn open(disk: &dyn Disk, directory: &Path, mark: Mark) -> io::Result<Self> {
        Self::start(disk.open(&directory.join(MARK_FILE))?, mark)
    }

    fn start(file: Box<dyn DiskFile>, mark: Mark) -> io::Result<Self> {
        file.write_all_at(&mark.encode(), 0)?;
        file.sync_all()?;
        Ok(Self { file, mark, is_synced: true })
    }

    /// Changes the mark and writes it, without an fsync.
    pub(super) fn update(&mut self, change: impl FnOnce(&mut Mark)) -> io::Result<()> {
        let before = self.mark;
        change(&mut self.mark);
        if self.mark == before {
            return Ok(());
        }
        self.is_synced = false;
        self.file.write_all_at(&self.mark.encode(), 0)
    }

    pub(super) fn is_synced(&self) -> bool {
        self.is_synced
    }

    pub(super) fn sync(&mut self) -> io::Result<()> {
        if !self.is_synced {
            self.file.sync_data()?;
            self.is_synced = true;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mark_matches_golden_bytes_and_rejects_every_flip_and_cut() {
        let mark = Mark {
            durable: LogId { term: 2, index: 3 },
            generation: 4,
            commit_index: 5,
            checkpoint_index: 6,
            vote_writes: 7,
            config_writes: 8,
            doubt: Some(LogId { term: 9, index: 10 }),
        };
        let mut bytes = mark.encode();
        assert_eq!(bytes[..80], [2, 3, 4, 5, 6, 7, 8, 1, 9, 10].map(u64::to_be_bytes).concat());
        assert_eq!(Mark::decode(&bytes), Some(mark));
        assert_eq!(Mark::decode(&Mark::default().encode()), Some(Mark::default()));
        assert!((0..bytes.len()).all(|cut| Mark::decode(&bytes[..cut]).is_none()));
        for bit in 0..bytes.len() * 8 {
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(Mark::decode(&bytes), None, "bit {bit}");
            bytes[bit / 8] ^= 1 << (bit % 8);
        }
    }
}
