//! Copies of what was cut off the journal's end, for diagnosis: torn tails and truncated entries.
//!
//! Recovery saves the former, and the journal thread the latter. Only the newest few of each are kept.

use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use super::{scan, segment};
use crate::env::disk::Disk;
use crate::error::{Context, OpenError};

/// The prefix of the files that keep torn tails.
pub(crate) const TORN_PREFIX: &str = "torn-";
/// The prefix of the files that keep truncated entries.
pub(crate) const TRUNCATED_PREFIX: &str = "truncated-";
/// How many files with each of these prefixes are retained. The oldest are deleted first.
pub(super) const SAVED_TAILS_MAX: usize = 8;

/// An incomplete write after the last complete entry, removed when the journal was opened.
///
/// If a power loss caused the torn tail, it holds no confirmed entry. If disk corruption caused it, the
/// entries in it are lost.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TornTail {
    pub file: PathBuf,
    /// Its offset in `file`.
    pub offset: u64,
    /// Its length.
    pub bytes: u64,
    /// The index of the last complete entry.
    pub last_index: u64,
    /// The file that holds a copy of it.
    pub saved_to: PathBuf,
}

/// Deletes the oldest files whose names start with `prefix`, to make room for one more.
pub(super) fn remove_old_copies(disk: &dyn Disk, directory: &Path, prefix: &str) -> io::Result<()> {
    let mut copies = disk.list(directory)?;
    copies.retain(|path| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(prefix)));
    copies.sort_unstable();
    copies
        .iter()
        .take((copies.len() + 1).saturating_sub(SAVED_TAILS_MAX))
        .try_for_each(|path| disk.remove(path))
}

/// Copies a torn tail to a `torn-*.bin` file for diagnosis.
pub(super) fn save_torn_tail(
    disk: &dyn Disk,
    directory: &Path,
    torn: &scan::TornRange,
    last_index: u64,
) -> Result<TornTail, OpenError> {
    remove_old_copies(disk, directory, TORN_PREFIX).context("remove old files from", directory)?;
    // A torn tail is no longer than one batch.
    let mut tail = vec![0; torn.until - torn.from];
    let reader = disk.reader(&torn.path, segment::position(torn.from));
    reader.and_then(|mut reader| reader.read_exact(&mut tail)).context("read", &torn.path)?;
    let copy_path = directory.join(format!("{TORN_PREFIX}{:020}.bin", last_index + 1));
    disk.write(&copy_path, &tail).context("write", &copy_path)?;
    // Make the copy durable before the original is truncated.
    disk.open(&copy_path).and_then(|file| file.sync_all()).context("fsync", &copy_path)?;
    disk.sync_directory(directory).context("fsync directory", directory)?;
    let offset = segment::position(torn.from);
    let bytes = segment::position(torn.until - torn.from);
    Ok(TornTail { file: torn.path.clone(), offset, bytes, last_index, saved_to: copy_path })
}
