//! Blob files (`bodies/` on disk) hold the large values of `chunks`, `parts`, `pages` and `page_bodies`; sled
//! stores only a `Pointer` to each. This is key-value separation as in RocksDB's BlobDB: sled rewrites a
//! value whenever one of its neighbours changes, which would double the size of a backlog on disk.
//!
//! Invariants:
//! - A file is complete and fsynced before any row points into it, and is never modified.
//! - A file is deleted only after the removal of all pointers into it is durable.
//! - The `meta` tree holds the highest file number in use. It also has a row for each file, so that startup
//!   detects missing files.

pub(crate) mod format;
pub(crate) mod redundancy;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use bbq_types::{Sequence, StoredMessage};
use sled::IVec;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use self::format::Pointer;
use crate::encoding::{Malformed, to_u64, to_usize};
use crate::env::disk::Disk;
use crate::env::tree::Tree;
use crate::error::{ReadError, is_media_error};

/// The unit in which a disk fails to read.
const SECTOR_BYTES: usize = 4096;

/// The `meta` key that holds the number of the newest blob file, as a u64.
pub(crate) const LAST_FILE_KEY: &[u8] = b"bodies";

/// The `meta` key that marks a blob file as in use: `bodies` and its number (u64). The value is the length of
/// the file, as a u64.
pub(crate) fn file_key(file: u64) -> Vec<u8> {
    [LAST_FILE_KEY, &file.to_be_bytes()].concat()
}

/// The file whose index a [`ReadError::bad_value`] refers to. `None` for the key of a row, which is longer.
pub(crate) fn file_of_index_key(key: &[u8]) -> Option<u64> {
    key.try_into().ok().map(u64::from_be_bytes)
}

/// The directory of blob files.
#[derive(Debug)]
pub(crate) struct BlobFiles {
    disk: Arc<dyn Disk>,
    directory: PathBuf,
    /// For each file, the bytes that became garbage since the last `take_new_garbage`. `BlobGc` uses them
    /// only as a hint.
    new_garbage: Mutex<BTreeMap<u64, u64>>,
    /// For each value that `correct` has failed on, a hash of its offset and of its file as that was read.
    uncorrectable: Mutex<BTreeSet<u64>>,
}

impl BlobFiles {
    pub(crate) fn new(disk: Arc<dyn Disk>, directory: PathBuf) -> Self {
        Self { disk, directory, new_garbage: Mutex::default(), uncorrectable: Mutex::default() }
    }

    /// Resolves a row of `tree` to its value. Returns `None` if the row was removed concurrently.
    pub(crate) fn resolve_value(
        &self,
        tree: &Tree,
        key: &[u8],
        mut row: IVec,
    ) -> Result<Option<IVec>, ReadError> {
        while let Some(pointer) = Pointer::decode(key, &row) {
            let error = match self.read(key, &pointer) {
                Ok(value) => return Ok(Some(value.into())),
                Err(error) => error,
            };
            // `BlobGc` may have moved the value since the row was read.
            match tree.get(key)? {
                None => return Ok(None),
                Some(current_row) if current_row == row => return Err(error),
                Some(current_row) => row = current_row,
            }
        }
        Ok(Some(row))
    }

    /// Starts to fetch the value that `row` points to from the disk, without waiting for it.
    pub(crate) fn prefetch(&self, key: &[u8], row: &[u8]) {
        if let Some(Pointer { file, offset, bytes, .. }) = Pointer::decode(key, row) {
            self.disk.prefetch(&self.path(file), offset.into(), bytes.into());
        }
    }

    /// Reads a value and verifies it.
    pub(crate) fn read(&self, key: &[u8], pointer: &Pointer) -> Result<Vec<u8>, ReadError> {
        let offset = u64::from(pointer.offset);
        let read = || {
            let value = self.read_at(pointer.file, offset, usize::from(pointer.bytes))?;
            pointer.verify(key, &value).map_err(|error| self.damage_error(pointer.file, offset, error))?;
            Ok(value)
        };
        read().map_err(|error| with_key(error, key))
    }

    /// Corrects a value that does not verify with its parity, or with that of its file. `None` if it is damaged
    /// beyond both.
    pub(crate) fn correct(&self, key: &[u8], pointer: &Pointer) -> Option<Vec<u8>> {
        let file = self.read_around_bad_sectors(pointer.file)?;
        let start = to_usize(pointer.offset.into());
        let redundancy_start = to_usize(pointer.redundancy_offset.into());
        let location = redundancy::Location {
            value: start..start + usize::from(pointer.bytes),
            redundancy: redundancy_start..redundancy_start + usize::from(pointer.redundancy_bytes),
        };
        // Peers ask again and again for a value that nobody has. The lock is held during the search, so that a
        // request that arrives meanwhile does not repeat it either.
        let attempt = xxh3_64_with_seed(&file, pointer.offset.into());
        let mut uncorrectable = self.uncorrectable.lock().unwrap_or_else(PoisonError::into_inner);
        if uncorrectable.contains(&attempt) {
            return None;
        }
        let corrected = redundancy::correct(&file, &location, |value| pointer.verify(key, value).is_ok());
        if corrected.is_none() {
            uncorrectable.insert(attempt);
        }
        corrected
    }

    /// Reads a whole file, with zeros in place of the sectors that the disk cannot read.
    fn read_around_bad_sectors(&self, file: u64) -> Option<Vec<u8>> {
        let length = to_usize(self.disk.open(&self.path(file)).and_then(|file| file.length()).ok()?);
        self.read_at(file, 0, length).ok().or_else(|| {
            let sectors = (0..length).step_by(SECTOR_BYTES).map(|start| {
                let bytes = SECTOR_BYTES.min(length - start);
                self.read_at(file, to_u64(start), bytes).unwrap_or_else(|_| vec![0; bytes])
            });
            Some(sectors.flatten().collect())
        })
    }

    /// The messages of the damaged chunk at `first`, marked as lost. `None` if its layout is damaged too.
    pub(crate) fn lost_messages(
        &self,
        first: Sequence,
        pointer: &Pointer,
        row: &[u8],
    ) -> Option<Vec<StoredMessage>> {
        redundancy::lost_messages(Pointer::layout_in(row), first).ok().or_else(|| {
            let in_file = self.read_redundancy(pointer)?;
            redundancy::lost_messages(redundancy::layout_in(&in_file, pointer.bytes.into()), first).ok()
        })
    }

    fn read_redundancy(&self, pointer: &Pointer) -> Option<Vec<u8>> {
        self.read_at(pointer.file, pointer.redundancy_offset.into(), pointer.redundancy_bytes.into()).ok()
    }

    /// Copies a damaged value to `FILE-OFFSET.damaged`, for the operator. The repair goes on if that fails.
    pub(crate) fn keep_damaged(&self, &Pointer { file, offset, bytes, .. }: &Pointer) {
        if let Ok(value) = self.read_at(file, offset.into(), bytes.into()) {
            _ = self.disk.write(&self.directory.join(format!("{file:020}-{offset}.damaged")), &value);
        }
    }

    /// Reads a file's index: the keys that it was written for, and the total length of their values. Damage has the
    /// file's number as its key; see [`file_of_index_key`].
    pub(crate) fn read_index(&self, file: u64) -> Result<(Vec<Vec<u8>>, u64), ReadError> {
        let damaged = |error| self.damage_error(file, 0, error);
        let read = || {
            let index_length = format::decode_index_length(&self.read_at(file, 0, format::HEADER_BYTES)?)
                .map_err(damaged)?;
            format::decode_index(file, &self.read_at(file, 0, to_usize(index_length))?).map_err(damaged)
        };
        read().map_err(|error| with_key(error, &file.to_be_bytes()))
    }

    fn read_at(&self, file: u64, offset: u64, length: usize) -> Result<Vec<u8>, ReadError> {
        let path = self.path(file);
        let mut buffer = vec![0; length];
        match self.disk.reader(&path, offset).and_then(|mut reader| reader.read_exact(&mut buffer)) {
            Ok(()) => Ok(buffer),
            Err(error) => Err(match error.kind() {
                io::ErrorKind::NotFound => self.damage_error(file, offset, Malformed("the file is missing")),
                io::ErrorKind::UnexpectedEof => {
                    self.damage_error(file, offset, Malformed("the file is truncated"))
                }
                _ if is_media_error(&error) => {
                    self.damage_error(file, offset, Malformed("the disk cannot read it"))
                }
                _ => io_error("read", &path, &error),
            }),
        }
    }

    fn damage_error(&self, file: u64, offset: u64, error: Malformed) -> ReadError {
        ReadError::BlobFile { file: self.path(file), offset, reason: error.0, key: None }
    }

    /// Creates a blob file from its consecutive sections, and fsyncs it and its directory.
    pub(crate) fn write(&self, file: u64, sections: &[&[u8]]) -> Result<(), ReadError> {
        let path = self.path(file);
        let write = || {
            let file = self.disk.create(&path)?;
            let mut offset = 0;
            for section in sections {
                file.write_all_at(section, offset)?;
                offset += to_u64(section.len());
            }
            file.sync_all()?;
            self.disk.sync_directory(&self.directory)
        };
        write().map_err(|error| io_error("write", &path, &error))
    }

    /// Deletes a blob file. Does not fsync the directory: if a power loss brings the file back, `BlobGc`
    /// deletes it again.
    pub(crate) fn remove(&self, file: u64) -> Result<(), ReadError> {
        let path = self.path(file);
        match self.disk.remove(&path) {
            // Its values have been repaired, or it would not be removed.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result.map_err(|error| io_error("remove", &path, &error)),
        }
    }

    pub(crate) fn exists(&self, file: u64) -> bool {
        self.disk.reader(&self.path(file), 0).is_ok()
    }

    /// The numbers of all files, in any order.
    pub(crate) fn list(&self) -> Result<Vec<u64>, ReadError> {
        let paths =
            self.disk.list(&self.directory).map_err(|error| io_error("list", &self.directory, &error))?;
        let parse_file_number = |path: &PathBuf| {
            path.file_stem()?.to_str()?.parse().ok().filter(|&file| self.path(file) == *path)
        };
        Ok(paths.iter().filter_map(parse_file_number).collect())
    }

    /// Fails if a file listed in `meta` is missing. A missing file can mean that the state database is older
    /// than the blob files, in which case garbage collection could delete live values.
    pub(crate) fn verify_complete(&self, meta: &Tree) -> Result<(), ReadError> {
        let mut missing = BTreeSet::new();
        for row in meta.range(file_key(0)..=file_key(u64::MAX)).keys() {
            missing.extend(row?.last_chunk().copied().map(u64::from_be_bytes));
        }
        if !missing.is_empty() {
            for file in &self.list()? {
                missing.remove(file);
            }
        }
        let error = Malformed("the file is missing, or state/ is older than bodies/");
        missing.first().map_or(Ok(()), |&file| Err(self.damage_error(file, 0, error)))
    }

    /// Fails if a file is shorter than its row in `meta` says.
    pub(crate) fn verify_lengths(&self, meta: &Tree) -> Result<(), ReadError> {
        for row in meta.range(file_key(0)..=file_key(u64::MAX)) {
            let (key, value) = row?;
            let [file, expected] =
                [key, value].map(|bytes| bytes.last_chunk().copied().map_or(0, u64::from_be_bytes));
            let path = self.path(file);
            let length = self.disk.open(&path).and_then(|file| file.length());
            let length = length.map_err(|error| io_error("open", &path, &error))?;
            if length < expected {
                return Err(self.damage_error(file, length, Malformed("the file is truncated")));
            }
        }
        Ok(())
    }

    pub(crate) fn free_bytes(&self) -> u64 {
        self.disk.free_bytes(&self.directory).unwrap_or(u64::MAX)
    }

    /// Records that `row` was removed. If it was a pointer, its value is now garbage.
    pub(crate) fn record_garbage(&self, key: &[u8], row: Option<IVec>) {
        if let Some(Pointer { file, bytes, .. }) = row.and_then(|row| Pointer::decode(key, &row)) {
            let mut new_garbage = self.new_garbage.lock().unwrap_or_else(PoisonError::into_inner);
            *new_garbage.entry(file).or_default() += u64::from(bytes);
        }
    }

    pub(crate) fn take_new_garbage(&self) -> BTreeMap<u64, u64> {
        std::mem::take(&mut self.new_garbage.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub(crate) fn path(&self, file: u64) -> PathBuf {
        self.directory.join(format!("{file:020}.bodies"))
    }
}

/// Marks damage as that of the single value at `key`, which can be repaired.
fn with_key(error: ReadError, key: &[u8]) -> ReadError {
    match error {
        ReadError::BlobFile { file, offset, reason, .. } => {
            ReadError::BlobFile { file, offset, reason, key: Some(key.to_vec()) }
        }
        other => other,
    }
}

fn io_error(action: &str, path: &Path, error: &io::Error) -> ReadError {
    ReadError::State(format!("could not {action} {}: {error}", path.display()))
}
