//! Runs a history on the real store, in a temporary directory.
//!
//! Commands are grouped into journal entries at random, and checkpoints start at random. A restart either
//! closes the store or simulates a crash by copying its directory while it is open. After reopening, the
//! checkpoint and every replayed entry must give the digest that the engine had at that point.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bbq_broker::interpreter::store::{MemoryStore, ScriptStore, digest};
use bbq_engine::{Effects, Engine};
use bbq_store::inspect::inspect;
use bbq_store::{EntryBuilder, Journal, Lookup, NotifyOn, Opened, Snapshot, Store, StoreEvent, StoreOptions};
use bbq_types::{
    Change, Command, DirtyRecords, EngineRecord, PageEntry, PageId, QueueId, Sequence, StoredMessage,
    SubQueue, SubQueueId, SubQueueRecord, Timestamp,
};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::mpsc::UnboundedReceiver;

/// Counts the code paths that all histories exercised, so that the test cannot pass vacuously.
#[derive(Debug, Default)]
pub struct Coverage {
    /// Messages read from the state files.
    pub cold: AtomicU64,
    /// Messages found in memory.
    pub hot: AtomicU64,
    /// Completed checkpoints.
    pub checkpoints: AtomicU64,
    /// Simulated crashes.
    pub crashes: AtomicU64,
    /// Clean restarts.
    pub closes: AtomicU64,
    /// Replayed journal entries.
    pub replayed: AtomicU64,
    /// Pages read from the state files.
    pub cold_pages: AtomicU64,
    /// Pages that a restart found in the checkpoint.
    pub restored_pages: AtomicU64,
}

pub static COVERAGE: Coverage = Coverage {
    cold: AtomicU64::new(0),
    hot: AtomicU64::new(0),
    checkpoints: AtomicU64::new(0),
    crashes: AtomicU64::new(0),
    closes: AtomicU64::new(0),
    replayed: AtomicU64::new(0),
    cold_pages: AtomicU64::new(0),
    restored_pages: AtomicU64::new(0),
};

/// A real store, with the state that it is expected to hold.
pub struct Disk {
    rng: SmallRng,
    /// Chooses between a crash and a clean restart. The draws from `rng` depend on how fast checkpoints are.
    restart_rng: SmallRng,
    directory: tempfile::TempDir,
    /// The number of simulated crashes, which names the current directory.
    crashes: u32,
    open: Option<Open>,
    /// The expected contents.
    shadow: MemoryStore,
    pending: Option<Pending>,
    /// The records that changed since the last checkpoint began.
    dirty: DirtyRecords,
    /// The engine's digest after each entry.
    digests: BTreeMap<u64, u64>,
}

struct Open {
    journal: Journal,
    store: Store,
    events: UnboundedReceiver<StoreEvent>,
}

/// An entry that has not been appended yet.
struct Pending {
    now: Timestamp,
    commands: Vec<Command>,
    changes: Vec<Change>,
    digest: u64,
}

/// The smallest sizes that the store accepts, so that segments roll and checkpoints happen often.
fn options() -> StoreOptions {
    StoreOptions {
        segment_bytes: 64 << 10,
        checkpoint_journal_bytes: 64 << 10,
        sled_segment_bytes: 4 << 20,
        sled_cache_bytes: 1 << 20,
        ..StoreOptions::default()
    }
}

impl Disk {
    pub fn new(seed: u64) -> Self {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let mut disk = Self {
            rng: SmallRng::seed_from_u64(!seed),
            restart_rng: SmallRng::seed_from_u64(seed.rotate_left(32)),
            directory,
            crashes: 0,
            open: None,
            shadow: MemoryStore::default(),
            pending: None,
            dirty: DirtyRecords::default(),
            digests: BTreeMap::from([(0, digest(&Engine::default()))]),
        };
        disk.reopen();
        disk
    }

    fn path(&self) -> PathBuf {
        self.directory.path().join(self.crashes.to_string())
    }

    /// Opens the directory and restores the engine.
    fn reopen(&mut self) -> Engine {
        let Opened { journal, mut store, snapshot, replay, events } =
            bbq_store::open(&self.path(), &options()).expect("it opens");
        let Snapshot {
            applied,
            config_index: _,
            engine,
            queues,
            tracked,
            pages,
            topics,
            bindings,
            transactions,
            producers,
            opaque_rows,
            deduplication_ids,
        } = snapshot;
        COVERAGE.restored_pages.fetch_add(pages.len() as u64, Ordering::Relaxed);
        let mut engine = Engine::restore(engine, queues, tracked)
            .with_pages(pages)
            .with_topics(topics, bindings)
            .with_transactions(transactions)
            .with_producers(producers)
            .with_opaque_rows(opaque_rows);
        for (queue, sequence, id, at) in deduplication_ids {
            engine.restore_deduplication_id(queue, sequence, at, id);
        }
        engine.verify();
        assert_eq!(
            digest(&engine),
            self.digests[&applied.index],
            "the checkpoint at {applied} has the wrong digest"
        );
        let mut last = applied.index;
        for entry in replay {
            let entry = entry.expect("an entry that can be read");
            assert_eq!(entry.id.index, last + 1, "entries have no gaps");
            last = entry.id.index;
            let mut effects = Effects::default();
            for command in entry.commands {
                engine.apply(entry.now, command, &mut effects);
            }
            store.apply(effects.changes);
            COVERAGE.replayed.fetch_add(1, Ordering::Relaxed);
            assert_eq!(digest(&engine), self.digests[&last], "replaying entry {last} gave the wrong digest");
        }
        assert_eq!(last, journal.last_id().index, "the journal knows its last entry");
        assert_eq!(Some(&last), self.digests.last_key_value().map(|(index, _)| index), "no entry is lost");
        self.dirty = engine.take_dirty();
        self.open = Some(Open { journal, store, events });
        engine
    }

    fn store(&mut self) -> &mut Store {
        &mut self.open.as_mut().expect("it is open").store
    }

    /// Appends the pending entry to the journal.
    fn append(&mut self) {
        let Some(Pending { now, commands, changes, digest }) = self.pending.take() else { return };
        let Open { journal, store, .. } = self.open.as_mut().expect("it is open");
        let mut entry = EntryBuilder::new(now);
        commands.iter().for_each(|command| entry.push(command));
        let id = journal.last_id().next();
        store.record_append(journal.append(id, entry, NotifyOn::Written));
        store.apply(changes);
        self.digests.insert(id.index, digest);
    }

    /// Handles the store's pending events, and waits for more until `is_done` returns true.
    fn handle_events(&mut self, is_done: impl Fn(&Journal, &Store) -> bool) {
        let Open { journal, store, events } = self.open.as_mut().expect("it is open");
        loop {
            let event = match events.try_recv() {
                Ok(event) => event,
                Err(_) if is_done(journal, store) => return,
                Err(_) => events.blocking_recv().expect("the store's threads run"),
            };
            match &event {
                StoreEvent::Failed { error } | StoreEvent::Damaged { error } => {
                    panic!("the store failed: {error}")
                }
                StoreEvent::Checkpointed { sled_blobs: blobs, .. } => {
                    assert_eq!(*blobs, 0, "nothing spills into blobs");
                    COVERAGE.checkpoints.fetch_add(1, Ordering::Relaxed);
                }
                StoreEvent::Written { .. }
                | StoreEvent::Durable { .. }
                | StoreEvent::Truncated { .. }
                | StoreEvent::RolledBack(_)
                | StoreEvent::Scrubbed { .. }
                | StoreEvent::Compacted(_)
                | StoreEvent::DiskChecked(_) => {}
            }
            journal.handle(&event);
            store.handle(&event);
        }
    }

    fn checkpoint(&mut self, engine: EngineRecord) {
        let dirty = std::mem::take(&mut self.dirty);
        let Open { journal, store, .. } = self.open.as_mut().expect("it is open");
        store.begin_checkpoint(journal.last_id(), engine, dirty);
        if self.rng.random_bool(0.5) {
            self.handle_events(|_, store| !store.checkpoint_running());
        }
    }

    /// Simulates a crash by continuing from a copy of the open directory.
    fn crash(&mut self) {
        let from = self.path();
        self.handle_events(|journal, _| journal.written_index() == journal.last_id().index);
        self.crashes += 1;
        // The store's threads may be writing. A copy is consistent only if nothing changed during it.
        while !copy(&from, &self.path()).unwrap_or(false) {
            fs::remove_dir_all(self.path()).expect("a copy can be removed");
        }
        self.open = None;
        fs::remove_dir_all(from).expect("the store is closed");
    }

    /// Checks that removed messages use no space in the state files, unless a sweep is pending.
    fn check_no_leaked_space(&self) {
        let found = inspect(&self.path()).expect("a closed store can be inspected");
        if found.sweeps > 0 {
            return;
        }
        for chunks in &found.queues {
            let id = chunks.queue;
            let record = found.snapshot.queues.iter().find(|record| record.id == id);
            let record = record.unwrap_or_else(|| panic!("{id:?} is gone, but has {chunks:?}"));
            let tracked = found.snapshot.tracked.iter().filter(|(queue, ..)| *queue == id).count()
                + found.snapshot.pages.iter().filter(|(queue, _)| *queue == id).count();
            let empty = record.sub_queues.messages() == 0 && tracked == 0;
            assert!(!empty, "{id:?} is empty, but has {chunks:?}");
            assert!(
                chunks.records == 0 || tracked > 0,
                "nothing of {id:?} is tracked, but it has {chunks:?}"
            );
        }
        assert!(found.parts == 0 || !found.queues.is_empty(), "{} parts belong to no queue", found.parts);
    }

    /// Reads a message as the broker would.
    fn read(&mut self, sub_queue: SubQueueId, sequence: Sequence) -> Option<StoredMessage> {
        let store = self.store();
        match store.lookup(sub_queue, sequence) {
            Lookup::Hot(message) => {
                COVERAGE.hot.fetch_add(1, Ordering::Relaxed);
                Some(message)
            }
            Lookup::Gone => None,
            Lookup::Cold => {
                COVERAGE.cold.fetch_add(1, Ordering::Relaxed);
                let found = store.reader().get_many(sub_queue, &[sequence]).expect("it can be read");
                found.into_iter().next().expect("an answer for each")
            }
        }
    }

    /// Reads a sub-queue's untracked messages like the broker: first from disk, then from the memtable.
    fn walk(&mut self, sub_queue: SubQueueId, record: SubQueueRecord) {
        let bytes = self.rng.random_range(1..50_000);
        let count = self.rng.random_range(1..10);
        let store = self.store();
        let mut found = Vec::new();
        let mut from = record.cursor;
        let until = store.cold_end(sub_queue);
        while record.messages > 0 && from < until {
            let read = store.reader().scan(sub_queue, (from, until), count, bytes).expect("it can be read");
            let sizes = store.reader().scan_sizes(sub_queue, (from, until), count).expect("they can be read");
            assert!((1..=count).contains(&read.len()), "{} were read of {count} from {from}", read.len());
            let same = read.iter().zip(&sizes).all(|(message, &(sequence, size))| {
                message.sequence == sequence && message.content.size() == size
            });
            assert!(same, "sizes are those of the messages from {from} on");
            from = read.last().expect("at least one").sequence.next();
            found.extend(read);
        }
        if record.messages > 0 {
            found.extend(store.hot_from(sub_queue, from));
        }
        assert_eq!(found.len() as u64, record.messages, "untracked messages of {sub_queue:?}");
        let sorted = found.is_sorted_by(|a, b| a.sequence < b.sequence);
        assert!(sorted, "messages of {sub_queue:?} come in their order");
        for message in found {
            let sequence = message.sequence;
            assert_eq!(
                Some(message),
                self.shadow.content(sub_queue, sequence),
                "wrong content of {sequence}"
            );
        }
    }
}

impl ScriptStore for Disk {
    fn entry(&mut self, engine: &mut Engine, now: Timestamp, commands: &[Command], effects: &Effects) {
        let dirty = engine.take_dirty();
        self.shadow.apply(engine.record(), dirty.clone(), &effects.changes);
        self.dirty.merge(dirty);
        self.dirty.queues.retain(|&id, _| engine.queue(id).is_some());
        if self.pending.as_ref().is_some_and(|pending| pending.now != now) {
            self.append();
        }
        let pending = self.pending.get_or_insert_with(|| Pending {
            now,
            commands: Vec::new(),
            changes: Vec::new(),
            digest: 0,
        });
        pending.commands.extend_from_slice(commands);
        pending.changes.extend_from_slice(&effects.changes);
        pending.digest = digest(engine);
        if self.rng.random_bool(0.7) {
            self.append();
            self.handle_events(|_, _| true);
            let due = self.store().checkpoint_due() || self.rng.random_ratio(1, 8);
            if due && !self.store().checkpoint_running() {
                self.checkpoint(engine.record());
            }
        }
    }

    fn messages(&self) -> &MemoryStore {
        &self.shadow
    }

    fn page(&mut self, queue: QueueId, id: PageId) -> Arc<[PageEntry]> {
        self.append();
        let store = self.store();
        let entries = store.hot_page(queue, id).unwrap_or_else(|| {
            COVERAGE.cold_pages.fetch_add(1, Ordering::Relaxed);
            store.reader().read_page(queue, id).expect("it can be read").expect("the page exists")
        });
        assert_eq!(entries, self.shadow.page(queue, id), "wrong entries of {id:?}");
        entries
    }

    fn restart(&mut self) -> Engine {
        self.append();
        // Pages are short-lived, so few would be in a checkpoint by chance.
        if !self.shadow.paged().count().is_multiple_of(4) {
            self.handle_events(|_, store| !store.checkpoint_running());
            self.checkpoint(self.shadow.restored_without_pages().record());
            self.handle_events(|_, store| !store.checkpoint_running());
        }
        if self.restart_rng.random_bool(0.5) {
            self.crash();
            COVERAGE.crashes.fetch_add(1, Ordering::Relaxed);
        } else {
            self.open = None;
            self.check_no_leaked_space();
            COVERAGE.closes.fetch_add(1, Ordering::Relaxed);
        }
        self.reopen()
    }

    fn content(&mut self, sub_queue: SubQueueId, sequence: Sequence) -> Option<StoredMessage> {
        self.append();
        let exists = self.shadow.content(sub_queue, sequence).is_some();
        if !exists {
            // The state files may still have it, but the memtables must not.
            assert!(
                !matches!(self.store().lookup(sub_queue, sequence), Lookup::Hot(_)),
                "{sequence} is gone, but hot"
            );
            return None;
        }
        self.read(sub_queue, sequence)
    }

    fn verify(&mut self, engine: &Engine) {
        self.shadow.verify(engine);
        if self.pending.is_some() {
            return;
        }
        for queue in engine.queues() {
            let id = queue.record().id;
            let paged = self.shadow.paged().filter(|((queue, _), _)| *queue == id);
            let tracked: Vec<_> = queue
                .tracked()
                .map(|(&sequence, delivery_state)| (delivery_state.sub_queue, sequence))
                .chain(paged.map(|((_, sequence), state)| (state.sub_queue, sequence)))
                .collect();
            if !tracked.is_empty() {
                let (sub_queue, sequence) = tracked[self.rng.random_range(0..tracked.len())];
                let sub_queue = SubQueueId::new(id, sub_queue);
                assert_eq!(
                    self.read(sub_queue, sequence),
                    self.shadow.content(sub_queue, sequence),
                    "wrong content of {sequence}"
                );
            }
            for (priority, record) in queue.record().sub_queues.descending() {
                self.walk(SubQueueId::new(id, SubQueue::of(priority)), record);
            }
        }
    }
}

/// Copies a directory, and returns whether it stayed unchanged meanwhile.
fn copy(from: &Path, to: &Path) -> io::Result<bool> {
    fs::create_dir_all(to)?;
    let mut same = true;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let source = entry.path();
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            same &= copy(&source, &target)?;
        } else {
            fs::copy(&source, &target)?;
        }
    }
    Ok(same && is_same(from, to)?)
}

fn is_same(from: &Path, to: &Path) -> io::Result<bool> {
    let names = |path: &Path| {
        let entries = fs::read_dir(path)?.map(|entry| entry.map(|entry| entry.file_name()));
        let mut names = entries.collect::<io::Result<Vec<_>>>()?;
        names.sort();
        Ok::<_, io::Error>(names)
    };
    if names(from)? != names(to)? {
        return Ok(false);
    }
    for name in names(from)? {
        let source = from.join(&name);
        let target = to.join(&name);
        let same =
            if source.is_dir() { is_same(&source, &target)? } else { fs::read(source)? == fs::read(target)? };
        if !same {
            return Ok(false);
        }
    }
    Ok(true)
}
