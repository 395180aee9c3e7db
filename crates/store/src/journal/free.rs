//! Recycling of journal segment files. Overwriting a file is faster than filling a new one, and deleting a
//! large file can stall all writes to the disk.
//!
//! A segment that is no longer needed is renamed to `*.free` until it is reused.
//!
//! Invariant: a file is overwritten only after that rename is durable. Startup deletes all `.free` files,
//! because after a power loss a `.free` name and a segment name may refer to the same inode.

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

use crate::env::disk::Disk;

const EXTENSION: &str = "free";
/// How long an unused free file is kept. A journal that needs new segments less often than this gains
/// nothing from reusing files.
const FREE_FILE_TTL: Duration = Duration::from_secs(10);

/// The files available for reuse, oldest first. The checkpoint thread adds them and the journal thread takes
/// them.
#[derive(Clone, Debug, Default)]
pub(crate) struct FreeSegments(Arc<Mutex<VecDeque<(PathBuf, Instant)>>>);

pub(crate) fn is_free_segment(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == EXTENSION)
}

impl FreeSegments {
    /// Removes `segments` from the journal. Keeps files of exactly `segment_bytes` for reuse, up to
    /// `max_files` in total, and deletes the rest.
    pub(crate) fn add(
        &self,
        disk: &dyn Disk,
        segments: &[PathBuf],
        segment_bytes: u64,
        max_files: usize,
    ) -> io::Result<()> {
        for segment in segments {
            let is_wanted = self.files().len() < max_files;
            let is_kept = is_wanted && disk.open(segment)?.length()? == segment_bytes;
            let free_path = segment.with_extension(EXTENSION);
            if is_kept { disk.rename(segment, &free_path) } else { disk.remove(segment) }?;
            // Sync after each segment, or a power loss could leave a gap in the segments that followers read.
            disk.sync_directory(segment.parent().unwrap_or(Path::new(".")))?;
            if is_kept {
                self.files().push_back((free_path, Instant::now()));
            }
        }
        Ok(())
    }

    /// Takes the newest file, so that surplus files age and expire.
    pub(super) fn take(&self) -> Option<PathBuf> {
        self.files().pop_back().map(|(free_path, _)| free_path)
    }

    /// Deletes the files that have expired or exceed `max_files`.
    pub(crate) fn trim(&self, disk: &dyn Disk, max_files: usize) -> io::Result<()> {
        let pop_surplus = || {
            let mut files = self.files();
            let are_too_many = files.len() > max_files;
            files.pop_front_if(|(_, freed_at)| are_too_many || freed_at.elapsed() >= FREE_FILE_TTL)
        };
        std::iter::from_fn(pop_surplus).try_for_each(|(free_path, _)| disk.remove(&free_path))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.files().is_empty()
    }

    fn files(&self) -> MutexGuard<'_, VecDeque<(PathBuf, Instant)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
