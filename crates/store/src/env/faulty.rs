//! A `Disk` for tests that wraps the real file system.
//!
//! It logs every operation, so that tests can assert the order of writes and fsyncs, and it can fail one
//! chosen operation, or make all operations hang.

#![allow(clippy::unwrap_used, reason = "test support: a poisoned lock means that the test has failed")]

use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use super::disk::{Disk, DiskFile, OsEnv};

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

/// A disk with an operation log and fault injection. Clones share both.
#[derive(Clone, Debug, Default)]
pub struct FaultyDisk(Arc<Mutex<FaultState>>);

#[derive(Debug, Default)]
struct FaultState {
    operations: Vec<(Operation, PathBuf)>,
    /// The number of operations that succeed before one fails.
    successes_before_failure: Option<usize>,
    /// The kind of operation that fails when it is next attempted.
    fail_kind: Option<Operation>,
    /// The name of a directory whose fsync fails, and the number of its fsyncs that succeed before that.
    fail_sync: Option<(&'static str, usize)>,
    failed_operation: Option<(Operation, PathBuf)>,
    /// Whether injected failures return ENOSPC instead of EIO.
    fail_with_enospc: bool,
    /// Overrides the reported free space.
    free_bytes_override: Option<u64>,
    is_frozen: bool,
    bytes_read: u64,
    watcher: Option<mpsc::SyncSender<()>>,
}

/// Keeps a [`FaultyDisk`] frozen until it is dropped.
#[derive(Debug)]
pub struct Frozen(FaultyDisk);

impl Drop for Frozen {
    fn drop(&mut self) {
        self.0.0.lock().unwrap().is_frozen = false;
    }
}

impl FaultyDisk {
    /// A disk that fails one operation after `successes_before_failure` successful ones.
    pub fn failing_after(successes_before_failure: usize) -> Self {
        Self(Arc::new(Mutex::new(FaultState {
            successes_before_failure: Some(successes_before_failure),
            ..FaultState::default()
        })))
    }

    /// A disk that fails one fsync of a directory called `name`, after `successes` successful ones.
    pub fn failing_to_sync(name: &'static str, successes: usize) -> Self {
        Self(Arc::new(Mutex::new(FaultState { fail_sync: Some((name, successes)), ..FaultState::default() })))
    }

    /// Makes injected failures return ENOSPC instead of EIO.
    pub fn fail_with_enospc(&self) {
        self.0.lock().unwrap().fail_with_enospc = true;
    }

    /// Fails the next operation of this kind.
    pub fn fail_next(&self, operation: Operation) {
        self.0.lock().unwrap().fail_kind = Some(operation);
    }

    /// Overrides the free space that the disk reports.
    pub fn set_free_bytes(&self, bytes: u64) {
        self.0.lock().unwrap().free_bytes_override = Some(bytes);
    }

    /// Makes all operations hang.
    #[must_use]
    pub fn freeze(&self) -> Frozen {
        self.0.lock().unwrap().is_frozen = true;
        Frozen(self.clone())
    }

    /// The bytes that have been read so far.
    pub fn bytes_read(&self) -> u64 {
        self.0.lock().unwrap().bytes_read
    }

    fn count_read(&self, bytes: usize) {
        self.0.lock().unwrap().bytes_read += bytes as u64;
    }

    /// The operations so far, in order.
    pub fn operations(&self) -> Vec<(Operation, PathBuf)> {
        self.0.lock().unwrap().operations.clone()
    }

    /// Returns a channel that holds a signal whenever an operation has begun since the last one was received.
    pub fn watch(&self) -> mpsc::Receiver<()> {
        let (sender, receiver) = mpsc::sync_channel(1);
        self.0.lock().unwrap().watcher = Some(sender);
        receiver
    }

    /// The operation that failed, if any.
    pub fn failed_operation(&self) -> Option<(Operation, PathBuf)> {
        self.0.lock().unwrap().failed_operation.clone()
    }

    fn intercept(&self, operation: Operation, path: &Path) -> io::Result<()> {
        while self.0.lock().unwrap().is_frozen {
            std::thread::sleep(Duration::from_millis(5));
        }
        let mut state = self.0.lock().unwrap();
        let mut should_fail = state.successes_before_failure == Some(state.operations.len())
            || state.fail_kind == Some(operation);
        if let Some((name, successes_left)) = &mut state.fail_sync
            && operation == Operation::SyncDirectory
            && path.ends_with(*name)
        {
            should_fail = *successes_left == 0;
            *successes_left = successes_left.wrapping_sub(1);
        }
        state.operations.push((operation, path.to_owned()));
        if let Some(watcher) = &state.watcher {
            _ = watcher.try_send(());
        }
        if should_fail {
            state.fail_kind = None;
            state.failed_operation = Some((operation, path.to_owned()));
            let error = if state.fail_with_enospc { rustix::io::Errno::NOSPC } else { rustix::io::Errno::IO };
            return Err(error.into());
        }
        Ok(())
    }

    fn wrap_file(&self, path: &Path, inner: Box<dyn DiskFile>) -> Box<dyn DiskFile> {
        Box::new(FaultyFile { inner, path: path.to_owned(), disk: self.clone() })
    }
}

impl Disk for FaultyDisk {
    fn list(&self, directory: &Path) -> io::Result<Vec<PathBuf>> {
        self.intercept(Operation::List, directory)?;
        OsEnv.list(directory)
    }

    fn read(&self, file: &Path) -> io::Result<Vec<u8>> {
        self.intercept(Operation::Read, file)?;
        OsEnv.read(file).inspect(|bytes| self.count_read(bytes.len()))
    }

    fn reader(&self, file: &Path, from: u64) -> io::Result<Box<dyn Read + Send>> {
        self.intercept(Operation::Read, file)?;
        Ok(Box::new(CountingReader { inner: OsEnv.reader(file, from)?, disk: self.clone() }))
    }

    fn write(&self, file: &Path, bytes: &[u8]) -> io::Result<()> {
        self.intercept(Operation::Write, file)?;
        OsEnv.write(file, bytes)
    }

    fn create(&self, file: &Path) -> io::Result<Box<dyn DiskFile>> {
        self.intercept(Operation::Create, file)?;
        Ok(self.wrap_file(file, OsEnv.create(file)?))
    }

    fn open(&self, file: &Path) -> io::Result<Box<dyn DiskFile>> {
        self.intercept(Operation::Open, file)?;
        Ok(self.wrap_file(file, Disk::open(&OsEnv, file)?))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.intercept(Operation::Rename, from)?;
        OsEnv.rename(from, to)
    }

    fn remove(&self, file: &Path) -> io::Result<()> {
        self.intercept(Operation::Remove, file)?;
        OsEnv.remove(file)
    }

    fn sync_directory(&self, directory: &Path) -> io::Result<()> {
        self.intercept(Operation::SyncDirectory, directory)?;
        OsEnv.sync_directory(directory)
    }

    fn free_bytes(&self, directory: &Path) -> io::Result<u64> {
        let free_bytes_override = self.0.lock().unwrap().free_bytes_override;
        free_bytes_override.map_or_else(|| OsEnv.free_bytes(directory), Ok)
    }
}

struct CountingReader {
    inner: Box<dyn Read + Send>,
    disk: FaultyDisk,
}

impl Read for CountingReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.inner.read(buffer).inspect(|bytes| self.disk.count_read(*bytes))
    }
}

#[derive(Debug)]
struct FaultyFile {
    inner: Box<dyn DiskFile>,
    path: PathBuf,
    disk: FaultyDisk,
}

impl DiskFile for FaultyFile {
    fn write_all_at(&self, bytes: &[u8], at: u64) -> io::Result<()> {
        self.disk.intercept(Operation::WriteAt, &self.path)?;
        self.inner.write_all_at(bytes, at)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.disk.intercept(Operation::SyncData, &self.path)?;
        self.inner.sync_data()
    }

    fn sync_all(&self) -> io::Result<()> {
        self.disk.intercept(Operation::SyncAll, &self.path)?;
        self.inner.sync_all()
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.disk.intercept(Operation::SetLength, &self.path)?;
        self.inner.set_len(bytes)
    }

    fn length(&self) -> io::Result<u64> {
        self.disk.intercept(Operation::Length, &self.path)?;
        self.inner.length()
    }

    fn allocate(&self, bytes: u64) -> io::Result<()> {
        self.disk.intercept(Operation::Allocate, &self.path)?;
        self.inner.allocate(bytes)
    }
}
