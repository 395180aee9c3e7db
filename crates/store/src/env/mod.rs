//! The store's interface to the outside world, like RocksDB's `Env`: files, a key-value store and threads.
//!
//! Production uses the OS and sled. The deterministic simulation supplies its own implementations, which
//! inject power losses and schedule tasks from a seed. The rest of the store is the same code in both.

pub(crate) mod disk;
#[cfg(any(test, feature = "test-util"))]
mod faulty;
pub(crate) mod tree;

use std::fmt::Debug;
use std::future::poll_fn;
use std::io::{self, Read, Seek, Write};
use std::ops::Bound;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::thread::JoinHandle;

use self::disk::OsEnv;
pub use self::disk::{Disk, DiskFile, UNSYNCED_BYTES_MAX};
#[cfg(any(test, feature = "test-util"))]
pub use self::faulty::{FaultyDisk, Frozen, Operation};

/// A background task of the store.
pub type Task = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Resolves when a blocking call is done, or with the reason why it failed.
pub type BlockingFuture = Pin<Box<dyn Future<Output = Result<(), String>> + Send>>;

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

/// Runs the store's background tasks and blocking calls.
pub trait Threads: Debug + Send + Sync {
    /// Starts a task. Returns a handle if it runs on its own thread, which the store joins on drop.
    ///
    /// # Errors
    /// Fails if the thread cannot be created.
    fn spawn(&self, name: &'static str, task: Task) -> io::Result<Option<JoinHandle<()>>>;
    /// Starts a blocking call. It runs even if the returned future is dropped.
    fn spawn_blocking(&self, call: Box<dyn FnOnce() + Send>) -> BlockingFuture;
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

impl Threads for OsEnv {
    fn spawn(&self, name: &'static str, task: Task) -> io::Result<Option<JoinHandle<()>>> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
        let thread = std::thread::Builder::new().name(name.to_owned());
        thread.spawn(move || runtime.block_on(task)).map(Some)
    }

    fn spawn_blocking(&self, call: Box<dyn FnOnce() + Send>) -> BlockingFuture {
        let handle = tokio::task::spawn_blocking(call);
        Box::pin(async move { handle.await.map_err(|error| format!("the blocking read failed: {error}")) })
    }
}
