//! Body files: the large values of the trees `chunks` and `parts`. sled has only a pointer to each.
//!
//! sled rewrites a value whenever its neighbours change, which doubles the disk space of a backlog. A body file is written once.
//!
//! Always true:
//! - a file is whole and on disk before a row points into it, and never changes;
//! - a file is removed only when no row points into it, and that is on disk;
//! - the row `bodies` of the tree `meta` counts the files: no row points into one with a higher number;
//! - a file that rows point into has a row of its own in `meta`, so a start sees quickly whether one is missing.

mod format;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

pub(super) use format::{Pointer, index};
use sled::IVec;

use super::ReadError;
use super::codec::{Malformed, size};
use super::env::Disk;
use super::rows::Tree;

/// The key of the row in `meta` that has the number of the newest file.
pub(super) const NEWEST: &[u8] = b"bodies";

/// The key of a file's own row in `meta`.
pub(super) fn key(file: u64) -> Vec<u8> {
    [NEWEST, &file.to_be_bytes()].concat()
}

/// The directory of the body files.
#[derive(Debug)]
pub(super) struct BodyFiles {
    disk: Arc<dyn Disk>,
    directory: PathBuf,
    /// Bytes of each file whose rows were removed lately. It only says where cleaning may be worth it.
    released: Mutex<BTreeMap<u64, u64>>,
}

impl BodyFiles {
    pub(super) fn new(disk: Arc<dyn Disk>, directory: PathBuf) -> Self {
        Self { disk, directory, released: Mutex::default() }
    }

    /// The value of a row that was found in `tree`. `None` if the row was removed meanwhile.
    pub(super) fn value(&self, tree: &Tree, key: &[u8], mut row: IVec) -> Result<Option<IVec>, ReadError> {
        while let Some(pointer) = Pointer::decode(key, &row) {
            let error = match self.read(key, &pointer) {
                Ok(value) => return Ok(Some(value.into())),
                Err(error) => error,
            };
            // Cleaning may have moved the value since the row was found.
            match tree.get(key)? {
                None => return Ok(None),
                Some(now) if now == row => return Err(error),
                Some(now) => row = now,
            }
        }
        Ok(Some(row))
    }

    /// Reads a value and verifies it.
    pub(super) fn read(&self, key: &[u8], pointer: &Pointer) -> Result<Vec<u8>, ReadError> {
        let offset = u64::from(pointer.offset);
        let value = self.bytes(pointer.file, offset, usize::from(pointer.bytes))?;
        pointer.verify(key, &value).map_err(|why| self.damaged(pointer.file, offset, why))?;
        Ok(value)
    }

    /// The keys of the rows that a file was written for, and the bytes of their values.
    pub(super) fn keys(&self, file: u64) -> Result<(Vec<Vec<u8>>, u64), ReadError> {
        let damaged = |why| self.damaged(file, 0, why);
        let bytes = format::index_bytes(&self.bytes(file, 0, format::HEADER_BYTES)?).map_err(damaged)?;
        format::keys(file, &self.bytes(file, 0, size(bytes))?).map_err(damaged)
    }

    fn bytes(&self, file: u64, offset: u64, bytes: usize) -> Result<Vec<u8>, ReadError> {
        let (path, mut read) = (self.path(file), vec![0; bytes]);
        match self.disk.reader(&path, offset).and_then(|mut reader| reader.read_exact(&mut read)) {
            Ok(()) => Ok(read),
            Err(error) => Err(match error.kind() {
                io::ErrorKind::NotFound => self.damaged(file, offset, Malformed("the file is missing")),
                io::ErrorKind::UnexpectedEof => {
                    self.damaged(file, offset, Malformed("the file is too short"))
                }
                _ => failed("read", &path, &error),
            }),
        }
    }

    fn damaged(&self, file: u64, offset: u64, why: Malformed) -> ReadError {
        ReadError::BlobFile { file: self.path(file), offset, reason: why.0 }
    }

    /// Makes a file. When this returns, its bytes and its name are on disk.
    pub(super) fn write(&self, file: u64, index: &[u8], values: &[u8]) -> Result<(), ReadError> {
        let path = self.path(file);
        let write = || {
            let file = self.disk.create(&path)?;
            file.write_all_at(index, 0)?;
            file.write_all_at(values, super::codec::length(index.len()))?;
            file.sync_all()?;
            self.disk.sync_directory(&self.directory)
        };
        write().map_err(|error| failed("write", &path, &error))
    }

    /// A file that comes back after a power cut is removed again, so the directory needs no fsync.
    pub(super) fn remove(&self, file: u64) -> Result<(), ReadError> {
        let path = self.path(file);
        self.disk.remove(&path).map_err(|error| failed("remove", &path, &error))
    }

    /// The numbers of all files, in any order.
    pub(super) fn list(&self) -> Result<Vec<u64>, ReadError> {
        let paths =
            self.disk.list(&self.directory).map_err(|error| failed("list", &self.directory, &error))?;
        let number = |path: &PathBuf| {
            path.file_stem()?.to_str()?.parse().ok().filter(|&file| self.path(file) == *path)
        };
        Ok(paths.iter().filter_map(number).collect())
    }

    /// Fails if a file is missing that has a row in `meta`. The rows may be older than the files then, and nothing may be removed.
    pub(super) fn verify_complete(&self, meta: &Tree) -> Result<(), ReadError> {
        let mut needed = BTreeSet::new();
        for row in meta.range(key(0)..=key(u64::MAX)).keys() {
            needed.extend(row?.last_chunk().copied().map(u64::from_be_bytes));
        }
        if !needed.is_empty() {
            self.list()?.iter().for_each(|file| _ = needed.remove(file));
        }
        let why = Malformed("the file is missing, or state/ is older than bodies/");
        needed.first().map_or(Ok(()), |&file| Err(self.damaged(file, 0, why)))
    }

    pub(super) fn free_bytes(&self) -> u64 {
        self.disk.free_bytes(&self.directory).unwrap_or(u64::MAX)
    }

    /// Notes that a row was removed.
    pub(super) fn release(&self, key: &[u8], row: Option<IVec>) {
        if let Some(Pointer { file, bytes, .. }) = row.and_then(|row| Pointer::decode(key, &row)) {
            let mut released = self.released.lock().unwrap_or_else(PoisonError::into_inner);
            *released.entry(file).or_default() += u64::from(bytes);
        }
    }

    pub(super) fn take_released(&self) -> BTreeMap<u64, u64> {
        std::mem::take(&mut self.released.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn path(&self, file: u64) -> PathBuf {
        self.directory.join(format!("{file:020}.bodies"))
    }
}

fn failed(action: &str, path: &Path, error: &io::Error) -> ReadError {
    ReadError::State(format!("could not {action} {}: {error}", path.display()))
}
