//! Opens, syncs and closes sled, working around the problems of sled 0.34:
//!
//! - It needs an fsync before it reuses a segment, but on Linux calls `sync_file_range`. `fsync.c` replaces
//!   that function with `fdatasync`.
//! - It never fsyncs `conf`, its directories or `blobs/`, so this module does.
//! - It can deadlock: all seven of its I/O threads wait for the lock on the segment table, while the holder
//!   of that lock waits for a file truncation that is queued for the same threads. Writers therefore keep
//!   transactions small and call `flush` every few megabytes, so that fewer than seven buffers are in flight.
//!
//! Invariant: after a failed write or fsync, nothing is written or synced again, not even on close.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bbq_os::platform;
use rustix::fs::FlockOperation;
use sled::Db;

use crate::directory::{self, Directory};
use crate::encoding::to_u64;
use crate::env::disk::Disk;
use crate::env::tree::Tree;
use crate::error::{Context, OpenError, ReadError, catch_panic};
use crate::options::StoreOptions;

/// How many times `open_with_retry` polls for sled's file lock, which sled releases only shortly after it is
/// closed.
const OPEN_POLLS: u32 = 200;
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How many times `wait_until_closed` polls for the lock. This is higher, because closing includes an fsync.
const CLOSE_POLLS: u32 = 500;

/// An open sled database. Only one thread writes to it.
#[derive(Debug)]
pub(crate) struct Database {
    /// `None` after `close`.
    db: Option<Db>,
    file: File,
    path: PathBuf,
    disk: Arc<dyn Disk>,
    /// Whether a write has failed. The flag is also set while a flush is in progress, in case sled panics.
    failed: AtomicBool,
    /// The data directory. It is declared last, so that the directory lock outlives sled's own lock.
    directory: Arc<Directory>,
}

impl Database {
    /// Opens or creates the database in `path`, a subdirectory of `directory`.
    pub(crate) fn open(
        directory: Arc<Directory>,
        path: PathBuf,
        options: &StoreOptions,
    ) -> Result<Self, OpenError> {
        let disk = Arc::clone(&directory.disk);
        let segment_bytes = usize::try_from(directory.format.sled_segment_bytes).unwrap_or(usize::MAX);
        let config = sled::Config::new()
            .path(&path)
            .cache_capacity(options.sled_cache_bytes)
            .segment_size(segment_bytes)
            .flush_every_ms(None);
        remove_partial_files(&path, &directory.journal())?;
        drop_page_cache(&path)?;
        verify_sled_files(&path)?;
        let opened = catch_panic(|| Ok::<_, ReadError>(open_with_retry(&config)?));
        let db = opened.map_err(|error| open_error(&path, &error))?;
        let file = File::open(path.join("db")).context("open", &path.join("db"))?;
        Ok(Self { db: Some(db), file, path, disk, failed: AtomicBool::new(false), directory })
    }

    /// Opens a tree, creating it if necessary.
    pub(crate) fn tree(&self, name: &str) -> Result<Tree, OpenError> {
        let tree = catch_panic(|| Ok::<_, ReadError>(Tree::Sled(self.db()?.open_tree(name)?)));
        tree.map_err(|error| open_error(&self.path, &error))
    }

    /// Fsyncs all files and directories that opening may have created.
    pub(crate) fn sync_after_open(&self) -> Result<(), OpenError> {
        catch_panic(|| self.persist()).map_err(|error| open_error(&self.path, &error))?;
        sync_files(&*self.disk, &self.path).context("fsync files of", &self.path)?;
        directory::sync(&*self.disk, &self.path.join("blobs"))?;
        directory::sync(&*self.disk, &self.path)
    }

    /// All trees except sled's internal ones, with their names.
    pub(crate) fn trees(&self) -> Result<Vec<(String, Tree)>, ReadError> {
        let mut trees = Vec::new();
        for name in self.db()?.tree_names() {
            let text = String::from_utf8_lossy(&name).into_owned();
            if !text.starts_with("__sled__") {
                trees.push((text, Tree::Sled(self.db()?.open_tree(name)?)));
            }
        }
        Ok(trees)
    }

    pub(crate) fn directory(&self) -> Arc<Directory> {
        Arc::clone(&self.directory)
    }

    /// See `StateDb::flush`.
    pub(crate) fn flush(&self) -> Result<(), ReadError> {
        self.write_unless_failed(|| Ok(self.db()?.flush().map(drop)?))
    }

    /// See `StateDb::persist`.
    pub(crate) fn persist(&self) -> Result<u64, ReadError> {
        let sync_error =
            |what: &str, error: &dyn std::fmt::Display| ReadError::State(format!("{what}: {error}"));
        self.write_unless_failed(|| {
            let blob_count = sync_files(&*self.disk, &self.path.join("blobs"));
            let blob_count = blob_count.map_err(|error| sync_error("fsync blobs", &error))?;
            self.db()?.flush()?;
            self.file.sync_data().map_err(|error| sync_error("fdatasync db", &error))?;
            Ok(blob_count)
        })
    }

    /// Closes sled. All trees must have been dropped.
    pub(crate) fn close(&mut self) -> Result<(), OpenError> {
        if let Err(error) = catch_panic(|| self.persist()) {
            // Dropping sled would retry the failed fsync, so leak it.
            std::mem::forget(self.db.take());
            return Err(open_error(&self.path, &error));
        }
        // sled flushes again on drop and panics if that fails.
        let closed = catch_panic(|| {
            self.db = None;
            Ok(())
        });
        closed.map_err(|panic: ReadError| {
            let panic = panic.to_string();
            let cause = panic.rsplit_once("value: ").map_or(&*panic, |(_, cause)| cause);
            open_error(&self.path, &ReadError::State(format!("closing failed: {cause}")))
        })
    }

    fn db(&self) -> Result<&Db, ReadError> {
        self.db.as_ref().ok_or_else(|| ReadError::State("the database is already closed".to_owned()))
    }

    /// Runs `write` unless an earlier one has failed.
    fn write_unless_failed<T>(&self, write: impl FnOnce() -> Result<T, ReadError>) -> Result<T, ReadError> {
        // Set the flag first, because sled may panic.
        if self.failed.swap(true, Ordering::SeqCst) {
            return Err(ReadError::State("an earlier write or fsync failed".to_owned()));
        }
        let written = write().map_err(|error| match error {
            ReadError::State(reason) => ReadError::State(format!("write failed: {reason}")),
            damage => damage,
        })?;
        self.failed.store(false, Ordering::SeqCst);
        Ok(written)
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        if self.db.is_some() {
            // Every checkpoint was fsynced, so a failure here loses nothing.
            _ = self.close();
        }
    }
}

/// Waits until sled has released its lock on the database in `state_path`. Returns false on timeout.
pub(crate) fn wait_until_closed(state_path: &Path) -> bool {
    (0..CLOSE_POLLS).any(|_| {
        let is_unlocked = File::open(state_path.join("db"))
            .is_ok_and(|db| rustix::fs::flock(&db, FlockOperation::NonBlockingLockExclusive).is_ok());
        if !is_unlocked {
            std::thread::sleep(LOCK_POLL_INTERVAL);
        }
        is_unlocked
    })
}

fn open_error(path: &Path, error: &ReadError) -> OpenError {
    OpenError::State { directory: path.to_owned(), reason: error.to_string() }
}

/// Evicts the database's files from the page cache. After a failed fsync, Linux marks the unwritten pages
/// clean and keeps serving them, so recovery could otherwise rely on data that is not on disk.
fn drop_page_cache(state_path: &Path) -> Result<(), OpenError> {
    for entry in fs::read_dir(state_path).context("list", state_path)? {
        let path = entry.context("list", state_path)?.path();
        if path.is_file() {
            let file = File::open(&path).context("open", &path)?;
            // `DontNeed` does not evict dirty pages.
            file.sync_all().context("fsync", &path)?;
            platform::evict_cached_pages(&file, 0, 0).context("drop the page cache of", &path)?;
        }
    }
    Ok(())
}

/// Removes partial files that would keep sled from opening after a crash.
///
/// - `snap.*.generating`: sled mistakes it for its latest snapshot and reports corruption. The finished
///   snapshots and the log hold the same data.
/// - `conf`, while `db` or the journal is still empty: it may not have been fsynced. sled recreates it.
fn remove_partial_files(state_path: &Path, journal: &Path) -> Result<(), OpenError> {
    let conf = state_path.join("conf");
    let db = state_path.join("db");
    let has_journal_files = fs::read_dir(journal).is_ok_and(|mut files| files.next().is_some());
    if conf.is_file() && (!has_journal_files || fs::metadata(&db).map_or(0, |db| db.len()) == 0) {
        fs::remove_file(&conf).context("remove", &conf)?;
    }
    for entry in fs::read_dir(state_path).context("list", state_path)? {
        let path = entry.context("list", state_path)?.path();
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        if name.starts_with("snap.") && name.ends_with(".generating") {
            fs::remove_file(&path).context("remove", &path)?;
        }
    }
    Ok(())
}

fn open_with_retry(config: &sled::Config) -> sled::Result<Db> {
    let mut tries = 0;
    loop {
        match config.open() {
            // We hold the directory lock, so sled's lock can only belong to an instance that is closing.
            Err(sled::Error::Io(error))
                if tries < OPEN_POLLS && error.to_string().contains("acquire lock") =>
            {
                tries += 1;
                std::thread::sleep(LOCK_POLL_INTERVAL);
            }
            opened => return opened,
        }
    }
}

/// Fsyncs the files in `path` and, if there are any, the directory. Returns the number of files.
fn sync_files(disk: &dyn Disk, path: &Path) -> std::io::Result<u64> {
    let mut files = 0;
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        if entry.file_type()?.is_file() {
            match File::open(entry.path()) {
                Ok(file) => file.sync_all()?,
                // sled deletes its files concurrently.
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
                Err(error) => return Err(error),
            }
            files += 1;
        }
    }
    if files > 0 {
        disk.sync_directory(path)?;
    }
    Ok(to_u64(files))
}

/// Verifies sled's `conf` and latest snapshot before sled opens them. sled itself only warns about a corrupt
/// `conf`, and does not name a corrupt snapshot.
///
/// ```text
/// file      layout (little-endian)
/// conf      | content | CRC-32 of the content u32 |
/// snap.*    | content | content length u64 | CRC-32 of the content u32 |
/// ```
fn verify_sled_files(state_path: &Path) -> Result<(), OpenError> {
    let conf = state_path.join("conf");
    // sled recreates a `conf` of 8 bytes or less, so that needs no check.
    if let Some(bytes) = read_if_exists(&conf)?.filter(|bytes| bytes.len() > 8) {
        verify_crc(&conf, &bytes, 4)?;
    }
    if let Some(snapshot) = latest_snapshot(state_path)?
        && let Some(bytes) = read_if_exists(&snapshot)?
    {
        verify_crc(&snapshot, &bytes, 12)?;
    }
    Ok(())
}

fn read_if_exists(path: &Path) -> Result<Option<Vec<u8>>, OpenError> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).context("read", path),
    }
}

/// The snapshot that sled will load.
fn latest_snapshot(state_path: &Path) -> Result<Option<PathBuf>, OpenError> {
    let mut latest = None;
    for entry in fs::read_dir(state_path).context("list", state_path)? {
        let path = entry.context("list", state_path)?.path();
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        if name.starts_with("snap.") {
            latest = latest.max(Some(path));
        }
    }
    Ok(latest)
}

/// Verifies the CRC-32 at the end of `bytes`, which covers everything before the last `trailer_bytes` bytes.
fn verify_crc(file: &Path, bytes: &[u8], trailer_bytes: usize) -> Result<(), OpenError> {
    let damaged =
        |reason: &str| OpenError::Corrupt { file: file.to_owned(), offset: 0, reason: reason.to_owned() };
    let Some((rest, crc)) = bytes.split_last_chunk() else { return Err(damaged("the file is truncated")) };
    let Some(content) = bytes.len().checked_sub(trailer_bytes).map(|end| &bytes[..end]) else {
        return Err(damaged("the file is truncated"));
    };
    if crc32fast::hash(content) != u32::from_le_bytes(*crc) {
        return Err(damaged("checksum mismatch"));
    }
    // The checksum does not cover a snapshot's length field.
    let length_field = &rest[content.len()..];
    if trailer_bytes == 12 && length_field != to_u64(content.len()).to_le_bytes() {
        return Err(damaged("length mismatch"));
    }
    Ok(())
}
