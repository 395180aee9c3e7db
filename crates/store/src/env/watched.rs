//! This machine's disk for tests: each operation on it is noted, and one of them can fail.

use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use super::{Disk, DiskFile, OsEnv};

/// A kind of disk operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    List,
    Read,
    Write,
    Create,
    Open,
    Rename,
    Remove,
    SyncDirectory,
    WriteAt,
    SyncData,
    SyncAll,
    SetLength,
    Length,
    Allocate,
}

/// See above. Clones share what they note.
#[derive(Clone, Debug, Default)]
pub struct FaultyDisk(Arc<Mutex<Notes>>);

#[derive(Debug, Default)]
struct Notes {
    done: Vec<(Operation, PathBuf)>,
    /// How many operations go well before one does not.
    good: Option<usize>,
    /// From here on, the next of this kind fails.
    fails: Option<Operation>,
    /// So often it goes well to sync the directory of this name.
    syncs: Option<(&'static str, usize)>,
    failed: Option<(Operation, PathBuf)>,
    /// Whether what fails has no room, instead of being broken.
    full: bool,
    /// How much room it says there is, if it lies.
    free: Option<u64>,
}

impl FaultyDisk {
    /// After so many operations, one fails.
    pub fn failing_after(good: usize) -> Self {
        Self(Arc::new(Mutex::new(Notes { good: Some(good), ..Notes::default() })))
    }

    /// Directories of a name are synced so often before that fails, once.
    pub fn failing_to_sync(name: &'static str, after: usize) -> Self {
        Self(Arc::new(Mutex::new(Notes { syncs: Some((name, after)), ..Notes::default() })))
    }

    /// From here on, what fails says that the disk is full.
    pub fn fail_with_enospc(&self) {
        self.0.lock().unwrap().full = true;
    }

    /// The next operation of a kind fails.
    pub fn fail_next(&self, operation: Operation) {
        self.0.lock().unwrap().fails = Some(operation);
    }

    /// From here on, it says that so much room is left.
    pub fn set_free_bytes(&self, bytes: u64) {
        self.0.lock().unwrap().free = Some(bytes);
    }

    /// The operations so far, in order.
    pub fn operations(&self) -> Vec<(Operation, PathBuf)> {
        self.0.lock().unwrap().done.clone()
    }

    /// The operation that failed, if any.
    pub fn failed_operation(&self) -> Option<(Operation, PathBuf)> {
        self.0.lock().unwrap().failed.clone()
    }

    fn note(&self, operation: Operation, path: &Path) -> io::Result<()> {
        let mut notes = self.0.lock().unwrap();
        let mut due = notes.good == Some(notes.done.len()) || notes.fails == Some(operation);
        if let Some((name, left)) = &mut notes.syncs
            && operation == Operation::SyncDirectory
            && path.ends_with(*name)
        {
            due = *left == 0;
            *left = left.wrapping_sub(1);
        }
        notes.done.push((operation, path.to_owned()));
        if due {
            notes.fails = None;
            notes.failed = Some((operation, path.to_owned()));
            let error = if notes.full { rustix::io::Errno::NOSPC } else { rustix::io::Errno::IO };
            return Err(error.into());
        }
        Ok(())
    }

    fn file(&self, path: &Path, inner: Box<dyn DiskFile>) -> Box<dyn DiskFile> {
        Box::new(WatchedFile { inner, path: path.to_owned(), watched: self.clone() })
    }
}

impl Disk for FaultyDisk {
    fn list(&self, directory: &Path) -> io::Result<Vec<PathBuf>> {
        self.note(Operation::List, directory)?;
        OsEnv.list(directory)
    }

    fn read(&self, file: &Path) -> io::Result<Vec<u8>> {
        self.note(Operation::Read, file)?;
        OsEnv.read(file)
    }

    fn reader(&self, file: &Path, from: u64) -> io::Result<Box<dyn Read + Send>> {
        self.note(Operation::Read, file)?;
        OsEnv.reader(file, from)
    }

    fn write(&self, file: &Path, bytes: &[u8]) -> io::Result<()> {
        self.note(Operation::Write, file)?;
        OsEnv.write(file, bytes)
    }

    fn create(&self, file: &Path) -> io::Result<Box<dyn DiskFile>> {
        self.note(Operation::Create, file)?;
        Ok(self.file(file, OsEnv.create(file)?))
    }

    fn open(&self, file: &Path) -> io::Result<Box<dyn DiskFile>> {
        self.note(Operation::Open, file)?;
        Ok(self.file(file, Disk::open(&OsEnv, file)?))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.note(Operation::Rename, from)?;
        OsEnv.rename(from, to)
    }

    fn remove(&self, file: &Path) -> io::Result<()> {
        self.note(Operation::Remove, file)?;
        OsEnv.remove(file)
    }

    fn sync_directory(&self, directory: &Path) -> io::Result<()> {
        self.note(Operation::SyncDirectory, directory)?;
        OsEnv.sync_directory(directory)
    }

    fn free_bytes(&self, directory: &Path) -> io::Result<u64> {
        let pretended = self.0.lock().unwrap().free;
        pretended.map_or_else(|| OsEnv.free_bytes(directory), Ok)
    }
}

#[derive(Debug)]
struct WatchedFile {
    inner: Box<dyn DiskFile>,
    path: PathBuf,
    watched: FaultyDisk,
}

impl DiskFile for WatchedFile {
    fn write_all_at(&self, bytes: &[u8], at: u64) -> io::Result<()> {
        self.watched.note(Operation::WriteAt, &self.path)?;
        self.inner.write_all_at(bytes, at)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.watched.note(Operation::SyncData, &self.path)?;
        self.inner.sync_data()
    }

    fn sync_all(&self) -> io::Result<()> {
        self.watched.note(Operation::SyncAll, &self.path)?;
        self.inner.sync_all()
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.watched.note(Operation::SetLength, &self.path)?;
        self.inner.set_len(bytes)
    }

    fn length(&self) -> io::Result<u64> {
        self.watched.note(Operation::Length, &self.path)?;
        self.inner.length()
    }

    fn allocate(&self, bytes: u64) -> io::Result<()> {
        self.watched.note(Operation::Allocate, &self.path)?;
        self.inner.allocate(bytes)
    }
}
