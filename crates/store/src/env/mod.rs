//! The store's interface to the outside world, like RocksDB's `Env`: files, a key-value store and threads.
//!
//! Production uses the OS and sled. The deterministic simulation supplies its own implementations, which
//! inject power losses and schedule tasks from a seed. The rest of the store is the same code in both.

#[cfg(any(test, feature = "test-util"))]
mod faulty;
pub(crate) mod tree;

use std::fmt::Debug;
use std::fs::{self, File, OpenOptions};
use std::future::poll_fn;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::ops::Bound;
use std::os::unix::fs::{FileExt, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::thread::JoinHandle;

use bbq_os::platform;
#[cfg(any(test, feature = "test-util"))]
pub use faulty::{FaultyDisk, Frozen, Operation};

/// A background task of the store.
pub type Task = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Resolves when a blocking job is done, or with the reason why it failed.
pub type JobFuture = Pin<Box<dyn Future<Output = Result<(), String>> + Send>>;

/// A custom environment, for [`open_with_env`](crate::open_with_env).
#[derive(Clone, Debug)]
pub struct Env {
    /// The file system for the journal and the blob files.
    pub disk: Arc<dyn Disk>,
    /// The journal directory on `disk`.
    pub journal: PathBuf,
    /// The blob file directory on `disk`.
    pub blobs: PathBuf,
    /// The key-value store that is used instead of sled.
    pub kv: Arc<dyn KvStore>,
    pub threads: Arc<dyn Threads>,
}

/// File system operations. On a power loss, unsynced changes may be lost partially and in any order.
pub trait Disk: Debug + Send + Sync {
    /// Lists the entries of a directory, in any order.
    fn list(&self, directory: &Path) -> io::Result<Vec<PathBuf>>;
    /// Reads a whole file.
    fn read(&self, file: &Path) -> io::Result<Vec<u8>>;
    /// Opens a file for reading at the offset `from`.
    fn reader(&self, file: &Path, from: u64) -> io::Result<Box<dyn Read + Send>>;
    /// A hint that `bytes` bytes at the offset `from` will be read soon.
    fn prefetch(&self, _file: &Path, _from: u64, _bytes: u64) {}
    /// Creates or replaces a file with `bytes`. Does not fsync.
    fn write(&self, file: &Path, bytes: &[u8]) -> io::Result<()>;
    /// Creates or truncates a file and opens it for writing.
    fn create(&self, file: &Path) -> io::Result<Box<dyn DiskFile>>;
    /// Like `create`, but a new file is readable only by its owner.
    fn create_private(&self, file: &Path) -> io::Result<Box<dyn DiskFile>> {
        self.create(file)
    }
    /// Opens an existing file for writing.
    fn open(&self, file: &Path) -> io::Result<Box<dyn DiskFile>>;
    /// Renames a file within its directory.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Removes a file.
    fn remove(&self, file: &Path) -> io::Result<()>;
    /// Fsyncs a directory, which makes creations, renames and removals in it durable.
    fn sync_directory(&self, directory: &Path) -> io::Result<()>;
    /// The free bytes on the file system that holds `directory`.
    fn free_bytes(&self, directory: &Path) -> io::Result<u64>;
    /// An unpredictable salt for a new journal segment.
    fn salt(&self) -> u64 {
        rand::random()
    }
}

/// A file that is open for writing.
pub trait DiskFile: Debug + Send {
    /// Writes all of `bytes` at the offset `at`.
    fn write_all_at(&self, bytes: &[u8], at: u64) -> io::Result<()>;
    /// Like `fdatasync`.
    fn sync_data(&self) -> io::Result<()>;
    /// Like `fsync`.
    fn sync_all(&self) -> io::Result<()>;
    /// Truncates the file or extends it with zeros.
    fn set_len(&self, bytes: u64) -> io::Result<()>;
    /// The file size in bytes.
    fn length(&self) -> io::Result<u64>;
    /// Preallocates the first `bytes` bytes, if the file system supports it.
    fn allocate(&self, bytes: u64) -> io::Result<()>;
}

/// How many bytes a long sequential writer leaves unsynced. Dirty pages count towards a cgroup's memory
/// limit, and cannot be reclaimed before they are written.
pub const UNSYNCED_BYTES_MAX: usize = 8 << 20;

/// Writes a file from its start, and syncs it after every [`UNSYNCED_BYTES_MAX`]. The caller syncs the rest.
#[derive(Debug)]
pub(crate) struct SequentialWriter<'a> {
    file: &'a dyn DiskFile,
    offset: u64,
    unsynced_bytes: usize,
}

impl<'a> SequentialWriter<'a> {
    pub(crate) fn new(file: &'a dyn DiskFile) -> Self {
        Self { file, offset: 0, unsynced_bytes: 0 }
    }

    pub(crate) fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all_at(bytes, self.offset)?;
        self.offset += crate::encoding::to_u64(bytes.len());
        self.unsynced_bytes += bytes.len();
        if self.unsynced_bytes >= UNSYNCED_BYTES_MAX {
            self.unsynced_bytes = 0;
            self.file.sync_data()?;
        }
        Ok(())
    }
}

/// One write in a [`KvStore::write_batch`].
#[derive(Clone, Debug)]
pub struct RowChange {
    pub tree: &'static str,
    pub key: Vec<u8>,
    /// The new value, or `None` to delete the key.
    pub value: Option<Vec<u8>>,
}

/// A key and its value.
pub type Row = (Vec<u8>, Vec<u8>);

/// A temporary file that is deleted on drop.
pub trait Spool: Read + Write + Seek + Send {}

impl<T: Read + Write + Seek + Send> Spool for T {}

/// An ordered key-value store with named trees. After a power loss it holds everything up to the last
/// `persist`, plus some prefix of the later batches.
pub trait KvStore: Debug + Send + Sync {
    /// The value of `key`, if there is one.
    fn get(&self, tree: &str, key: &[u8]) -> Option<Vec<u8>>;
    /// The first row within bounds.
    fn first(&self, tree: &str, bounds: (Bound<&[u8]>, Bound<&[u8]>)) -> Option<Row>;
    /// The last row within bounds.
    fn last(&self, tree: &str, bounds: (Bound<&[u8]>, Bound<&[u8]>)) -> Option<Row>;
    /// Applies all changes atomically.
    ///
    /// # Errors
    /// After an I/O error the contents are unknown, and the caller must not write again.
    fn write_batch(&self, changes: Vec<RowChange>) -> io::Result<()>;
    /// Hands buffered writes to the OS.
    fn flush(&self) -> io::Result<()>;
    /// Makes all earlier writes durable.
    fn persist(&self) -> io::Result<()>;
    /// Creates a temporary file for a backup. Errors on it fail only that backup.
    fn spool(&self) -> io::Result<Box<dyn Spool>>;
}

/// Runs the store's background tasks and blocking jobs.
pub trait Threads: Debug + Send + Sync {
    /// Starts a task. Returns a handle if it runs on its own thread, which the store joins on drop.
    ///
    /// # Errors
    /// Fails if the thread cannot be created.
    fn spawn(&self, name: &'static str, task: Task) -> io::Result<Option<JoinHandle<()>>>;
    /// Starts a blocking job. The job runs even if the returned future is dropped.
    fn spawn_blocking(&self, job: Box<dyn FnOnce() + Send>) -> JobFuture;
    /// Polled before each externally visible step of a task. A simulation returns `Pending` to interleave
    /// tasks; real threads are always ready.
    fn poll_yield(&self, cx: &mut Context<'_>) -> Poll<()> {
        let _ = cx;
        Poll::Ready(())
    }
}

/// A point at which a simulation may switch tasks; see `Threads::poll_yield`. Cancel safe.
pub(crate) async fn yield_point(threads: &Arc<dyn Threads>) {
    poll_fn(|cx| threads.poll_yield(cx)).await;
}

/// The production `Disk` and `Threads`: the OS file system, and one OS thread per task.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OsEnv;

impl Disk for OsEnv {
    fn list(&self, directory: &Path) -> io::Result<Vec<PathBuf>> {
        fs::read_dir(directory)?.map(|entry| entry.map(|entry| entry.path())).collect()
    }

    fn read(&self, file: &Path) -> io::Result<Vec<u8>> {
        fs::read(file)
    }

    fn reader(&self, file: &Path, from: u64) -> io::Result<Box<dyn Read + Send>> {
        let mut file = File::open(file)?;
        file.seek(SeekFrom::Start(from))?;
        Ok(Box::new(file))
    }

    fn prefetch(&self, file: &Path, from: u64, bytes: u64) {
        // The read that follows reports any error.
        if let Ok(file) = File::open(file) {
            platform::prefetch(&file, from, bytes);
        }
    }

    fn write(&self, file: &Path, bytes: &[u8]) -> io::Result<()> {
        fs::write(file, bytes)
    }

    fn create(&self, file: &Path) -> io::Result<Box<dyn DiskFile>> {
        let file = OpenOptions::new().write(true).create(true).truncate(true).open(file)?;
        Ok(Box::new(file))
    }

    fn create_private(&self, file: &Path) -> io::Result<Box<dyn DiskFile>> {
        Ok(Box::new(OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(file)?))
    }

    fn open(&self, file: &Path) -> io::Result<Box<dyn DiskFile>> {
        Ok(Box::new(OpenOptions::new().write(true).open(file)?))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove(&self, file: &Path) -> io::Result<()> {
        fs::remove_file(file)
    }

    fn sync_directory(&self, directory: &Path) -> io::Result<()> {
        File::open(directory)?.sync_all()
    }

    fn free_bytes(&self, directory: &Path) -> io::Result<u64> {
        let stats = rustix::fs::statvfs(directory)?;
        // Some file systems report a size of 0. Treat those as unlimited.
        Ok(if stats.f_blocks == 0 { u64::MAX } else { stats.f_bavail.saturating_mul(stats.f_frsize) })
    }
}

impl DiskFile for File {
    fn write_all_at(&self, bytes: &[u8], at: u64) -> io::Result<()> {
        FileExt::write_all_at(self, bytes, at)
    }

    fn sync_data(&self) -> io::Result<()> {
        File::sync_data(self)
    }

    fn sync_all(&self) -> io::Result<()> {
        File::sync_all(self)
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        File::set_len(self, bytes)
    }

    fn length(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn allocate(&self, bytes: u64) -> io::Result<()> {
        // Where no space can be reserved, the file grows as it is written.
        platform::allocate(self, bytes)
    }
}

impl Threads for OsEnv {
    fn spawn(&self, name: &'static str, task: Task) -> io::Result<Option<JoinHandle<()>>> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
        let thread = std::thread::Builder::new().name(name.to_owned());
        thread.spawn(move || runtime.block_on(task)).map(Some)
    }

    fn spawn_blocking(&self, job: Box<dyn FnOnce() + Send>) -> JobFuture {
        let handle = tokio::task::spawn_blocking(job);
        Box::pin(async move { handle.await.map_err(|error| format!("the blocking read failed: {error}")) })
    }
}
