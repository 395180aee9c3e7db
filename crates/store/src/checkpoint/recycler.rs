//! Takes segments out of the journal once a checkpoint has their entries, and decides how many files stay for reuse.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use super::Stop;
use crate::codec::size;
use crate::env::Disk;
use crate::journal::{self, FreeSegments, Journal, Progress};
use crate::{StoreOptions, compaction};

pub(crate) struct SegmentRecycler {
    disk: Arc<dyn Disk>,
    directory: PathBuf,
    progress: Progress,
    free: FreeSegments,
}

impl SegmentRecycler {
    pub(crate) fn new(disk: Arc<dyn Disk>, directory: PathBuf, journal: &Journal) -> Self {
        Self { disk, directory, progress: journal.progress.clone(), free: journal.free.clone() }
    }

    /// Purges up to entry `applied`. A node of a cluster keeps some segments for the others.
    pub(super) fn purge(&self, applied: u64, options: &StoreOptions) -> Result<(), Stop> {
        if self.progress.has_failed() {
            return Err(Stop::Journal);
        }
        let disk = &*self.disk;
        let kept = if self.progress.is_shared() { options.segments_kept(disk, &self.directory) } else { 0 };
        journal::purgeable(disk, &self.directory, (applied, kept), self.progress.newest())
            .and_then(|segments| {
                self.free.add(disk, &segments, options.segment_bytes, self.free_max(options))
            })
            .map_err(|error| self.failed(&error))
    }

    pub(super) fn has_free_segments(&self) -> bool {
        !self.free.is_empty()
    }

    pub(super) fn trim(&self, options: &StoreOptions) -> Result<(), Stop> {
        if self.has_free_segments() { self.keep(self.free_max(options)) } else { Ok(()) }
    }

    pub(super) fn finish(&self) -> Result<(), Stop> {
        self.keep(0)
    }

    fn keep(&self, most: usize) -> Result<(), Stop> {
        if self.progress.has_failed() {
            return Ok(());
        }
        self.free.trim(&*self.disk, most).map_err(|error| self.failed(&error))
    }

    /// Free segments take at most a tenth of the room that is left.
    fn free_max(&self, options: &StoreOptions) -> usize {
        let free = self.disk.free_bytes(&self.directory).unwrap_or(u64::MAX);
        if compaction::is_low(free, options) { 0 } else { size(free / 10 / options.segment_bytes) }
    }

    fn failed(&self, error: &io::Error) -> Stop {
        Stop::Failed(format!("removing from {}: {error}", self.directory.display()))
    }
}
