//! The store's environment for scripts: files and rows in memory, and tasks on the test's own runtime.
//!
//! Nothing runs on another thread, so the paused clock cannot move while the store is busy, and
//! [`Tasks::quiesce`] can tell when all work is done. No write is ever lost; `tests/simulation` covers that.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io::{self, Cursor, Read};
use std::ops::{Bound, RangeBounds};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;

use bbq_store::env::{BlockingFuture, Disk, DiskFile, Env, KvStore, Row, RowChange, Spool, Task, Threads};
use tokio::task::JoinSet;

/// How often the tasks may run in turn, without any time passing, before they count as spinning.
const BUSY_ROUNDS_MAX: u32 = 100_000;

type Tree = BTreeMap<Vec<u8>, Vec<u8>>;

/// The state that outlives a restart.
#[derive(Debug, Default)]
pub struct MemoryDisk {
    files: Mutex<BTreeMap<PathBuf, MemoryFile>>,
    trees: Mutex<BTreeMap<&'static str, Tree>>,
}

#[derive(Clone, Debug, Default)]
struct MemoryFile(Arc<Mutex<Vec<u8>>>);

/// The tasks of one broker process.
#[derive(Debug, Default)]
pub struct Tasks {
    running: Mutex<JoinSet<()>>,
    polls: Arc<AtomicU64>,
}

pub fn env(disk: &Arc<MemoryDisk>, tasks: &Arc<Tasks>) -> Env {
    Env {
        disk: disk.clone(),
        journal: "/journal".into(),
        blobs: "/blobs".into(),
        kv: disk.clone(),
        threads: tasks.clone(),
    }
}

impl Tasks {
    pub fn start(&self, mut task: Task) {
        let polls = Arc::clone(&self.polls);
        self.running.lock().unwrap().spawn(poll_fn(move |cx| {
            polls.fetch_add(1, Ordering::Relaxed);
            task.as_mut().poll(cx)
        }));
    }

    /// Returns once every task waits for a call or a timer. Panics if a task has panicked.
    pub async fn quiesce(&self) {
        for _ in 0..BUSY_ROUNDS_MAX {
            let before = self.polls.load(Ordering::Relaxed);
            // A task that has yielded too may be woken after this one, and so run only during the second yield.
            tokio::task::yield_now().await;
            tokio::task::yield_now().await;
            while let Some(ended) = self.running.lock().unwrap().try_join_next() {
                ended.expect("no task of the broker panics");
            }
            if self.polls.load(Ordering::Relaxed) == before {
                return;
            }
        }
        panic!("the broker is busy without end");
    }

    /// Ends all tasks wherever they are, as the death of the process does.
    pub async fn kill(&self) {
        let mut running = std::mem::take(&mut *self.running.lock().unwrap());
        running.shutdown().await;
    }
}

impl Threads for Tasks {
    fn spawn(&self, _: &'static str, task: Task) -> io::Result<Option<JoinHandle<()>>> {
        self.start(task);
        Ok(None)
    }

    fn spawn_blocking(&self, call: Box<dyn FnOnce() + Send>) -> BlockingFuture {
        call();
        Box::pin(std::future::ready(Ok(())))
    }
}

impl MemoryDisk {
    fn file(&self, path: &Path) -> io::Result<MemoryFile> {
        self.files.lock().unwrap().get(path).cloned().ok_or(io::ErrorKind::NotFound.into())
    }

    fn rows(&self, tree: &str, bounds: (Bound<&[u8]>, Bound<&[u8]>)) -> Vec<Row> {
        let trees = self.trees.lock().unwrap();
        // `BTreeMap::range` would panic on inverted bounds.
        let rows = trees
            .get(tree)
            .into_iter()
            .flatten()
            .filter(|(key, _)| RangeBounds::<[u8]>::contains(&bounds, key.as_slice()));
        rows.map(|(key, value)| (key.clone(), value.clone())).collect()
    }
}

impl Disk for MemoryDisk {
    fn list(&self, directory: &Path) -> io::Result<Vec<PathBuf>> {
        let files = self.files.lock().unwrap();
        Ok(files.keys().filter(|path| path.parent() == Some(directory)).cloned().collect())
    }

    fn read(&self, file: &Path) -> io::Result<Vec<u8>> {
        Ok(self.file(file)?.0.lock().unwrap().clone())
    }

    fn reader(&self, file: &Path, from: u64) -> io::Result<Box<dyn Read + Send>> {
        let mut reader = Cursor::new(self.read(file)?);
        reader.set_position(from);
        Ok(Box::new(reader))
    }

    fn write(&self, file: &Path, bytes: &[u8]) -> io::Result<()> {
        self.create(file)?.write_all_at(bytes, 0)
    }

    fn create(&self, file: &Path) -> io::Result<Box<dyn DiskFile>> {
        self.files.lock().unwrap().insert(file.to_owned(), MemoryFile::default());
        self.open(file)
    }

    fn open(&self, file: &Path) -> io::Result<Box<dyn DiskFile>> {
        Ok(Box::new(self.file(file)?))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let file = self.file(from)?;
        self.remove(from)?;
        self.files.lock().unwrap().insert(to.to_owned(), file);
        Ok(())
    }

    fn remove(&self, file: &Path) -> io::Result<()> {
        self.files.lock().unwrap().remove(file).map(drop).ok_or(io::ErrorKind::NotFound.into())
    }

    fn sync_directory(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn free_bytes(&self, _: &Path) -> io::Result<u64> {
        Ok(1 << 40)
    }
}

impl DiskFile for MemoryFile {
    fn write_all_at(&self, bytes: &[u8], at: u64) -> io::Result<()> {
        self.allocate(at + bytes.len() as u64)?;
        self.0.lock().unwrap()[usize::try_from(at).unwrap()..][..bytes.len()].copy_from_slice(bytes);
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn sync_all(&self) -> io::Result<()> {
        Ok(())
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.0.lock().unwrap().resize(usize::try_from(bytes).unwrap(), 0);
        Ok(())
    }

    fn length(&self) -> io::Result<u64> {
        Ok(self.0.lock().unwrap().len() as u64)
    }

    fn allocate(&self, bytes: u64) -> io::Result<()> {
        self.set_len(self.length()?.max(bytes))
    }
}

impl KvStore for MemoryDisk {
    fn get(&self, tree: &str, key: &[u8]) -> Option<Vec<u8>> {
        self.trees.lock().unwrap().get(tree)?.get(key).cloned()
    }

    fn first(&self, tree: &str, bounds: (Bound<&[u8]>, Bound<&[u8]>)) -> Option<Row> {
        self.rows(tree, bounds).into_iter().next()
    }

    fn last(&self, tree: &str, bounds: (Bound<&[u8]>, Bound<&[u8]>)) -> Option<Row> {
        self.rows(tree, bounds).pop()
    }

    fn write_batch(&self, changes: Vec<RowChange>) -> io::Result<()> {
        let mut trees = self.trees.lock().unwrap();
        for RowChange { tree, key, value } in changes {
            let tree = trees.entry(tree).or_default();
            match value {
                Some(value) => tree.insert(key, value),
                None => tree.remove(&key),
            };
        }
        Ok(())
    }

    fn flush(&self) -> io::Result<()> {
        Ok(())
    }

    fn persist(&self) -> io::Result<()> {
        Ok(())
    }

    fn spool(&self) -> io::Result<Box<dyn Spool>> {
        Ok(Box::new(Cursor::new(Vec::new())))
    }
}
