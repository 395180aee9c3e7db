//! Scrubs `FORMAT` and the mirrored files, such as the vote and the node's identity.
//!
//! A mirrored file is recognized by having been valid once, so an operator's own files raise no alarm. One
//! bad copy is not damage: the next write or the next start rewrites it.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use super::pacer::{ScrubError, evict};
use crate::error::OpenError;
use crate::format::FormatFile;
use crate::mirrored::{BadCopy, MirroredFile};

/// No larger file is read to find out whether it is a mirrored file.
const MIRRORED_BYTES_MAX: u64 = 16 << 20;

pub(super) struct SmallFiles {
    root: PathBuf,
    journal: PathBuf,
    /// `FORMAT`, as it was last read.
    format: Option<FormatFile>,
    mirrored: BTreeSet<PathBuf>,
}

impl SmallFiles {
    pub(super) fn new(root: &Path, journal: &Path) -> Self {
        let format = FormatFile::read(root).ok().flatten();
        let mut files =
            Self { root: root.to_owned(), journal: journal.to_owned(), format, mirrored: BTreeSet::new() };
        files.find_mirrored();
        files
    }

    fn find_mirrored(&mut self) {
        for entry in [&self.root, &self.journal].into_iter().flat_map(fs::read_dir).flatten().flatten() {
            let name = entry.file_name();
            let Some(name) = name.to_str().and_then(|name| name.strip_suffix("-0")) else { continue };
            let path = entry.path().with_file_name(name);
            let is_small = |copy: &PathBuf| {
                fs::metadata(copy).is_ok_and(|it| it.is_file() && it.len() <= MIRRORED_BYTES_MAX)
            };
            if !self.mirrored.contains(&path)
                && MirroredFile::copies(&path).iter().all(is_small)
                && MirroredFile::inspect(&path).is_ok_and(|found| found.value.is_some())
            {
                self.mirrored.insert(path);
            }
        }
    }

    pub(super) fn verify(&mut self) -> Result<(), ScrubError> {
        let path = self.root.join("FORMAT");
        evict(&path);
        let changed = || ScrubError::damaged(&path, 0, "it has changed since the start");
        let format = match FormatFile::read(&self.root) {
            // This process holds the lock, so no other release has written it.
            Err(OpenError::UnsupportedFormat { .. }) => return Err(changed()),
            read => read?.ok_or_else(|| ScrubError::damaged(&path, 0, "the file is missing"))?,
        };
        // The only change while the store is open is a rise of the version.
        if let Some(previous) = &self.format
            && (format.version < previous.version || format.sled_segment_bytes != previous.sled_segment_bytes)
        {
            return Err(changed());
        }
        self.format = Some(format);
        self.find_mirrored();
        self.mirrored.iter().try_for_each(|path| verify_mirrored(path))
    }
}

fn verify_mirrored(path: &Path) -> Result<(), ScrubError> {
    let copies = MirroredFile::copies(path);
    for copy in &copies {
        evict(copy);
    }
    let found = MirroredFile::inspect(path)?;
    if found.value.is_none() {
        return Err(ScrubError::damaged(&copies[0], 0, "both copies are missing"));
    }
    // The copies also differ during a write.
    if let Some(BadCopy { file, problem }) = &found.bad_copy
        && MirroredFile::inspect(path)? == found
    {
        tracing::warn!(file = %file.display(), "{problem}; the next write or start rewrites it");
    }
    Ok(())
}
