//! Free segments: files that a checkpoint made needless, kept for the next entries.
//!
//! Overwriting a file takes less time than filling a new one. Deleting one can stop all writes of a disk for a moment.
//!
//! A file is overwritten only after its old name is gone from the disk. A start removes all free files: after a power cut, a free name
//! and a segment's name may mean the same file.

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

use crate::env::Disk;

const EXTENSION: &str = "free";
/// A journal that needs no new segment for this long gains nothing from a free one.
const KEPT_FOR: Duration = Duration::from_secs(10);

/// The oldest comes first. The checkpoint thread adds files, and the journal thread takes them.
#[derive(Clone, Debug, Default)]
pub(crate) struct FreeSegments(Arc<Mutex<VecDeque<(PathBuf, Instant)>>>);

pub(crate) fn is_free_segment(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == EXTENSION)
}

impl FreeSegments {
    /// Takes segments out of the journal. Keeps up to `most` files of exactly `segment_bytes`, and removes the others.
    pub(crate) fn add(
        &self,
        disk: &dyn Disk,
        segments: &[PathBuf],
        segment_bytes: u64,
        most: usize,
    ) -> io::Result<()> {
        for segment in segments {
            let is_wanted = self.files().len() < most;
            let is_kept = is_wanted && disk.open(segment)?.length()? == segment_bytes;
            let free = segment.with_extension(EXTENSION);
            if is_kept { disk.rename(segment, &free) } else { disk.remove(segment) }?;
            // After each one, or a power cut leaves a gap among the segments that other nodes read.
            disk.sync_directory(segment.parent().unwrap_or(Path::new(".")))?;
            self.files().extend(is_kept.then(|| (free, Instant::now())));
        }
        Ok(())
    }

    /// The newest, so that a surplus grows old.
    pub(super) fn take(&self) -> Option<PathBuf> {
        self.files().pop_back().map(|(free, _)| free)
    }

    /// Removes the files that are old, or more than `most`.
    pub(crate) fn trim(&self, disk: &dyn Disk, most: usize) -> io::Result<()> {
        let surplus = || {
            let mut files = self.files();
            let are_too_many = files.len() > most;
            files.pop_front_if(|(_, since)| are_too_many || since.elapsed() >= KEPT_FOR)
        };
        std::iter::from_fn(surplus).try_for_each(|(free, _)| disk.remove(&free))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.files().is_empty()
    }

    fn files(&self) -> MutexGuard<'_, VecDeque<(PathBuf, Instant)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
