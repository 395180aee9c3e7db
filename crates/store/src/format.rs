//! The `FORMAT` file, which says which binaries may open a data directory. It is one line:
//!
//! ```text
//! bbq format <version> sled-segment-bytes <size> crc32 <checksum of the preceding fields, in hexadecimal>
//! ```
//!
//! Invariant: its version is durable before the journal or the state holds anything of that [`ClusterVersion`].
//! A later version may change the other fields, but keeps the first three words.

use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};

use bbq_types::ClusterVersion;

use crate::env::disk::Disk;
use crate::error::{Context as _, OpenError};
use crate::space;

const CHECKSUM_LABEL: &str = " crc32 ";
/// Enough free space to replace the file, with the file system's metadata.
const REPLACEMENT_BYTES: u64 = 64 << 10;

/// The contents of a directory's `FORMAT`.
#[derive(Clone, Debug)]
pub(crate) struct FormatFile {
    root: PathBuf,
    pub(crate) version: ClusterVersion,
    /// sled's segment size, fixed when the state database is created.
    pub(crate) sled_segment_bytes: u64,
}

impl FormatFile {
    /// The format of an empty directory, which every release can open. Writes nothing.
    pub(crate) fn new(root: &Path, sled_segment_bytes: u64) -> Self {
        Self { root: root.to_owned(), version: ClusterVersion::BASELINE, sled_segment_bytes }
    }

    /// Reads and validates the file; `None` if it is absent.
    pub(crate) fn read(root: &Path) -> Result<Option<Self>, OpenError> {
        let path = root.join("FORMAT");
        let corrupt =
            |reason: &str| OpenError::Corrupt { file: path.clone(), offset: 0, reason: reason.into() };
        let bytes = match fs::read(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error).context("read", &path),
        };
        let text = String::from_utf8_lossy(&bytes);
        // Verify a checksum before the version is believed. Other versions need not have one.
        let checked = text.split_once(CHECKSUM_LABEL).map(|(fields, _)| fields);
        if checked.is_some_and(|fields| with_checksum(fields) != text) {
            return Err(corrupt("checksum mismatch"));
        }
        let malformed = || {
            corrupt("it must be the line `bbq format <number> sled-segment-bytes <number> crc32 <checksum>`")
        };
        let words: Vec<_> = checked.unwrap_or(&text).split_whitespace().collect();
        let ["bbq", "format", found, rest @ ..] = &words[..] else { return Err(malformed()) };
        let version = ClusterVersion(found.parse().map_err(|_| malformed())?);
        if !version.is_supported() {
            return Err(OpenError::UnsupportedFormat { directory: root.to_owned(), found: version });
        }
        let (Some(_), ["sled-segment-bytes", size]) = (checked, rest) else { return Err(malformed()) };
        let sled_segment_bytes =
            size.parse().ok().filter(|size: &u64| size.is_power_of_two()).ok_or_else(malformed)?;
        Ok(Some(Self { root: root.to_owned(), version, sled_segment_bytes }))
    }

    pub(crate) fn path(&self) -> PathBuf {
        self.root.join("FORMAT")
    }

    /// Replaces the file atomically and durably.
    pub(crate) fn write(&self, disk: &dyn Disk) -> Result<(), OpenError> {
        let Self { root, version, sled_segment_bytes } = self;
        let temporary = root.join("FORMAT.new");
        let mut file = File::create(&temporary).context("create", &temporary)?;
        let line = with_checksum(&format!("bbq format {version} sled-segment-bytes {sled_segment_bytes}"));
        file.write_all(line.as_bytes()).context("write", &temporary)?;
        file.sync_all().context("fsync", &temporary)?;
        fs::rename(&temporary, self.path()).context("rename", &temporary)?;
        disk.sync_directory(root).context("fsync directory", root)
    }

    /// Writes the file with `version`, unless its own is as high.
    pub(crate) fn raise(self, disk: &dyn Disk, version: ClusterVersion) -> Result<(), OpenError> {
        if version <= self.version {
            return Ok(());
        }
        space::release_spare_if_needed(disk, &self.root, REPLACEMENT_BYTES);
        Self { version, ..self }.write(disk)
    }
}

fn with_checksum(fields: &str) -> String {
    format!("{fields}{CHECKSUM_LABEL}{:08x}\n", crc32fast::hash(fields.as_bytes()))
}

/// Checks only that this binary supports the directory's format. Call it before any other file there is used.
/// Blocking.
///
/// # Errors
/// [`OpenError::UnsupportedFormat`]. A missing or damaged `FORMAT` is left for [`open`](crate::open) to report.
pub fn check_format_version(root: &Path) -> Result<(), OpenError> {
    match FormatFile::read(root) {
        Err(error @ OpenError::UnsupportedFormat { .. }) => Err(error),
        Ok(_) | Err(_) => Ok(()),
    }
}
