//! The state files: trees of rows, and how rows are found in them.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bbq_types::{EngineRecord, LogId, QueueId, QueueRecord, Sequence, SubQueueId};
use sled::IVec;

use super::bodies::{self, BodyFiles, Pointer};
use super::codec::{Input, Malformed};
use super::database::Database;
use super::directory::Directory;
use super::env::{Env, KvStore, OsEnv, Spool, Threads};
use super::keys::ChunkKey;
use super::record::Tracks;
use super::rows::{TransactionalTree, Tree, Write};
use super::{OpenError, ReadError, StoreOptions, chunk, keys, meta, record};

/// How much may be written before sled's threads have to catch up. sled writes several times as much, which must stay below
/// seven of its segments.
pub(super) const DRAIN_BYTES: usize = 4 << 20;
/// As many rows may be removed: removing a chunk rewrites those beside it.
pub(super) const DRAIN_ROWS: usize = 256;

/// The trees, open. Shared by the checkpoint thread, which writes, and the readers.
#[derive(Debug)]
pub(super) struct State {
    pub(super) meta: Tree,
    pub(super) queues: Tree,
    pub(super) chunks: Tree,
    pub(super) records: Tree,
    pub(super) parts: Tree,
    pub(super) sweeps: Tree,
    pub(super) topics: Tree,
    pub(super) bindings: Tree,
    pub(super) transactions: Tree,
    pub(super) producers: Tree,
    pub(super) ids: Tree,
    pub(super) bodies: BodyFiles,
    /// The threads that read and write the state files.
    pub(super) threads: Arc<dyn Threads>,
    path: PathBuf,
    /// Last, so that the lock outlives the trees.
    base: Base,
}

/// The storage behind the trees.
#[derive(Debug)]
enum Base {
    Sled(Database),
    Hosted(Arc<dyn KvStore>),
}

/// A chunk that is there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Located {
    pub(super) key: ChunkKey,
    pub(super) last: Sequence,
    pub(super) parts: u16,
}

impl State {
    pub(super) fn open(directory: Arc<Directory>, options: &StoreOptions) -> Result<Self, OpenError> {
        let path = directory.state();
        Self::open_at(directory, &path, options)
    }

    /// Opens state files that are somewhere else in their directory.
    pub(super) fn open_at(
        directory: Arc<Directory>,
        path: &Path,
        options: &StoreOptions,
    ) -> Result<Self, OpenError> {
        let bodies = directory.bodies();
        Self::open_with_bodies(directory, (path, bodies), options)
    }

    /// The same with body files of their own.
    pub(super) fn open_with_bodies(
        directory: Arc<Directory>,
        (path, bodies): (&Path, PathBuf),
        options: &StoreOptions,
    ) -> Result<Self, OpenError> {
        let bodies = BodyFiles::new(Arc::clone(&directory.disk), bodies);
        let base = Base::Sled(Database::open(directory, path.to_owned(), options)?);
        let state = Self::of(base, bodies, Arc::new(OsEnv), path.to_owned())?;
        if let Base::Sled(database) = &state.base {
            database.settle()?;
        }
        Ok(state)
    }

    /// The trees of another host.
    pub(super) fn on(host: &Env) -> Result<Self, OpenError> {
        let base = Base::Hosted(Arc::clone(&host.kv));
        let bodies = BodyFiles::new(Arc::clone(&host.disk), host.blobs.clone());
        Self::of(base, bodies, Arc::clone(&host.threads), host.journal.clone())
    }

    /// Closes the files. Unlike a drop, it tells of a failed fsync.
    pub(super) fn close(self) -> Result<(), OpenError> {
        match self.without_trees() {
            Base::Sled(mut database) => database.close(),
            Base::Hosted(_) => Ok(()),
        }
    }

    fn without_trees(self) -> Base {
        self.base
    }

    fn of(
        base: Base,
        bodies: BodyFiles,
        threads: Arc<dyn Threads>,
        path: PathBuf,
    ) -> Result<Self, OpenError> {
        let tree = |name| match &base {
            Base::Sled(database) => database.tree(name),
            Base::Hosted(rows) => Ok(Tree::Hosted(name, Arc::clone(rows))),
        };
        Ok(Self {
            meta: tree("meta")?,
            queues: tree("queues")?,
            chunks: tree("chunks")?,
            records: tree("records")?,
            parts: tree("parts")?,
            sweeps: tree("sweeps")?,
            topics: tree("topics")?,
            bindings: tree("bindings")?,
            transactions: tree("transactions")?,
            producers: tree("producers")?,
            ids: tree("ids")?,
            bodies,
            threads,
            path,
            base,
        })
    }

    /// The data directory, if it is one of this machine.
    pub(super) fn directory(&self) -> Option<Arc<Directory>> {
        match &self.base {
            Base::Sled(database) => Some(database.directory()),
            Base::Hosted(_) => None,
        }
    }

    /// A tree of sled's, whatever its name.
    pub(super) fn tree(&self, name: &str) -> Result<Tree, ReadError> {
        match &self.base {
            Base::Sled(database) => database.tree(name).map_err(|error| ReadError::State(error.to_string())),
            Base::Hosted(_) => Err(ReadError::State(format!("tree {name} is not in sled"))),
        }
    }

    /// All trees that hold rows, by name.
    pub(super) fn trees(&self) -> Result<Vec<(String, Tree)>, ReadError> {
        let mut trees = match &self.base {
            Base::Sled(database) => database.trees()?,
            Base::Hosted(_) => self.known().map(|(name, tree)| (name.to_owned(), tree.clone())).to_vec(),
        };
        trees.sort_unstable_by(|(a, _), (b, _)| a.cmp(b));
        Ok(trees)
    }

    fn known(&self) -> [(&'static str, &Tree); 11] {
        [
            ("meta", &self.meta),
            ("queues", &self.queues),
            ("chunks", &self.chunks),
            ("records", &self.records),
            ("parts", &self.parts),
            ("sweeps", &self.sweeps),
            ("topics", &self.topics),
            ("bindings", &self.bindings),
            ("transactions", &self.transactions),
            ("producers", &self.producers),
            ("ids", &self.ids),
        ]
    }

    /// Room for what is copied aside: a file beside the state files that has no name, so that it is gone when it is closed, however
    /// the process ends. Another host has its own.
    pub(super) fn spool(&self) -> io::Result<Box<dyn Spool>> {
        if let Base::Hosted(rows) = &self.base {
            return rows.spool();
        }
        let path = self.path.with_file_name("backup.copy");
        let file = File::options().read(true).write(true).create(true).truncate(true).open(&path)?;
        fs::remove_file(&path)?;
        Ok(Box::new(file))
    }

    /// Waits until sled's threads have nothing left to write. To be called at least once for every `DRAIN_BYTES` written.
    pub(super) fn drain(&self) -> Result<(), ReadError> {
        match &self.base {
            Base::Sled(database) => database.drain()?,
            Base::Hosted(rows) => rows.flush().map_err(sled::Error::from)?,
        }
        Ok(())
    }

    /// Brings everything that was written so far onto the disk; how many files there are in `blobs/`.
    pub(super) fn persist(&self) -> Result<u64, ReadError> {
        match &self.base {
            Base::Sled(database) => database.persist(),
            Base::Hosted(rows) => {
                rows.persist().map_err(sled::Error::from)?;
                Ok(0)
            }
        }
    }

    /// Why the directory can't be opened, if reading fails.
    pub(super) fn unreadable(&self, error: &ReadError) -> OpenError {
        if let ReadError::BlobFile { file, offset, reason } = error {
            return OpenError::Corrupt { file: file.clone(), offset: *offset, reason: (*reason).to_owned() };
        }
        OpenError::State { directory: self.path.clone(), reason: error.to_string() }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// The entry and the engine that the latest checkpoint holds; zeros before the first.
    pub(super) fn applied(&self) -> Result<(LogId, EngineRecord), ReadError> {
        let row = self.meta.get(meta::STATE)?;
        let decode =
            |row: IVec| meta::decode_state(&row).map_err(|error| ReadError::State(format!("meta: {error}")));
        row.map_or(Ok(Default::default()), decode)
    }

    pub(super) fn queue(&self, id: QueueId) -> Result<Option<QueueRecord>, ReadError> {
        let key = keys::queue(id);
        self.queues.get(key)?.map(|row| queue_record(&key, &row)).transpose()
    }

    pub(super) fn queue_records(&self) -> Result<Vec<QueueRecord>, ReadError> {
        self.queues
            .iter()
            .map(|row| row.map_err(ReadError::from).and_then(|(key, row)| queue_record(&key, &row)))
            .collect()
    }

    /// The tree of a key that names a chunk or a part.
    pub(super) fn tree_of(&self, key: &[u8]) -> &Tree {
        if key.len() == ChunkKey::BYTES { &self.chunks } else { &self.parts }
    }

    /// The value of a row of `chunks` or `parts`, wherever it is. `None` if the row was removed meanwhile.
    pub(super) fn value(&self, key: &[u8], row: IVec) -> Result<Option<IVec>, ReadError> {
        self.bodies.value(self.tree_of(key), key, row)
    }

    pub(super) fn part(&self, chunk: ChunkKey, part: u16) -> Result<Option<IVec>, ReadError> {
        let key = chunk.part(part);
        self.parts.get(key)?.map_or(Ok(None), |row| self.value(&key, row))
    }

    /// Removes a row that may point into a body file.
    pub(super) fn remove(&self, tree: &Tree, key: &[u8]) -> Result<(), ReadError> {
        self.bodies.release(key, tree.remove(key)?);
        Ok(())
    }

    /// Removes a chunk and its parts within a transaction.
    pub(super) fn remove_chunk(&self, [chunks, parts]: [&TransactionalTree<'_>; 2], chunk: Located) -> Write {
        let key = chunk.key.encode();
        self.bodies.release(&key, chunks.remove(&key)?);
        for key in (0..chunk.parts).map(|part| chunk.key.part(part)) {
            self.bodies.release(&key, parts.remove(&key)?);
        }
        Ok(())
    }

    /// 0 before the first.
    pub(super) fn newest_body_file(&self) -> Result<u64, ReadError> {
        let number = self.meta.get(bodies::NEWEST)?.map_or(Ok(0), |row| Input::new(&row).u64());
        number.map_err(|error| ReadError::State(format!("meta: {error}")))
    }

    /// The last chunk of a lane that begins at or before a message.
    pub(super) fn chunk_before(
        &self,
        sub_queue: SubQueueId,
        sequence: Sequence,
    ) -> Result<Option<(ChunkKey, IVec)>, ReadError> {
        let least = ChunkKey::new(sub_queue, Sequence(0)).encode();
        let most = ChunkKey::new(sub_queue, sequence).encode();
        let Some(row) = self.chunks.range(least..=most).next_back() else { return Ok(None) };
        let (key, value) = row?;
        Ok(Some((chunk_key(&key)?, value)))
    }

    /// The chunks of a lane that begin from one message up to, but not including, another.
    pub(super) fn chunks_between(
        &self,
        sub_queue: SubQueueId,
        from: Sequence,
        until: Sequence,
    ) -> impl Iterator<Item = Result<(ChunkKey, IVec), ReadError>> {
        let least = ChunkKey::new(sub_queue, from).encode();
        let most = ChunkKey::new(sub_queue, until.max(from)).encode();
        self.chunks.range(least..most).map(|row| {
            let (key, value) = row?;
            Ok((chunk_key(&key)?, value))
        })
    }

    /// Those of them that have a record.
    pub(super) fn recorded_between(
        &self,
        sub_queue: SubQueueId,
        from: Sequence,
        until: Sequence,
    ) -> impl Iterator<Item = Result<Located, ReadError>> {
        let least = ChunkKey::new(sub_queue, from).encode();
        let most = ChunkKey::new(sub_queue, until.max(from)).encode();
        let first_pieces = self
            .records
            .range(least..most)
            .filter(move |row| row.as_ref().map_or(true, |(key, _)| key.len() == least.len()));
        first_pieces.filter_map(move |row| {
            let located = || {
                let key = chunk_key(&row?.0)?;
                self.chunks.get(key.encode())?.map(|value| located(key, &value)).transpose()
            };
            located().transpose()
        })
    }

    /// The tracked messages of a chunk, and in how many pieces they are stored.
    pub(super) fn record(&self, key: ChunkKey) -> Result<(Tracks, u16), ReadError> {
        let mut tracks = Tracks::new();
        let Some(value) = self.records.get(key.encode())? else { return Ok((tracks, 0)) };
        let damaged = |malformed| corrupt("records", key, malformed);
        let pieces = record::decode(&value, key, &mut tracks).map_err(damaged)?;
        for piece in 1..pieces {
            let value = self.records.get(key.part(piece))?;
            let value = value.ok_or(Malformed("a piece is missing")).map_err(damaged)?;
            record::decode(&value, key, &mut tracks).map_err(damaged)?;
        }
        Ok((tracks, pieces))
    }
}

/// Reads a chunk's header from its row.
pub(super) fn located(key: ChunkKey, row: &[u8]) -> Result<Located, ReadError> {
    let pointer = Pointer::decode(&key.encode(), row);
    let value = pointer.as_ref().map_or(row, |pointer| &pointer.head);
    let chunk::Extent { last, parts } =
        chunk::extent(value).map_err(|malformed| corrupt("chunks", key, malformed))?;
    Ok(Located { key, last, parts })
}

pub(super) fn corrupt(tree: &'static str, key: ChunkKey, malformed: Malformed) -> ReadError {
    ReadError::Corrupt { tree, queue: key.sub_queue.queue.0, first: key.first.0, reason: malformed.0 }
}

pub(super) fn chunk_key(key: &[u8]) -> Result<ChunkKey, ReadError> {
    ChunkKey::decode(key).map_err(|error| ReadError::State(format!("a key: {error}")))
}

fn queue_record(key: &[u8], row: &[u8]) -> Result<QueueRecord, ReadError> {
    meta::decode_queue(key, row).map_err(|error| ReadError::State(format!("queues: {error}")))
}
