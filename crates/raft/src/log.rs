//! The raft-rs [`Storage`]. It answers from memory and never waits for the disk.
//!
//! raft-rs panics on most storage errors, and its calls run on the task that sends heartbeats. So the terms
//! of all entries are kept in memory, and so are recent entries. Older entries are needed in two cases:
//! - To send them to a follower. They are read in the background, and raft-rs is told to try again later.
//! - To find configuration changes among the committed entries. Those changes stay in memory until they are
//!   applied, and the entries between them are returned without their commands, which were applied on append.
//!
//! Invariant: the cache holds exactly the entries after `last_uncached`, without gaps.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::io;

use bbq_store::{Journal, Vote};
use bbq_types::LogId;
use bytes::Bytes;
use raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
use raft::{Error, GetEntriesContext, RaftState, Result, Storage, StorageError};

use super::entry::{entry_id, is_config_change, to_raft_entry};
use super::error::RaftError;
use super::fetch::{Fetcher, read_error};
use super::flow::ReplicationLimits;
use super::replica::RecoveryError;
use super::worker::Spawner;

/// The memory around a cached payload: its record header or the rest of its message, and its allocation.
const ENTRY_OVERHEAD_BYTES: usize = 128;

pub(super) struct Log {
    /// The entry before the journal's first at startup, followed by the first entry of each later term.
    term_starts: Vec<LogId>,
    /// The index of the entry just before the first one in `cache`.
    last_uncached: u64,
    cache: VecDeque<Entry>,
    /// The memory that `cache` uses.
    cache_bytes: usize,
    /// The limit for `cache_bytes`. Only durable entries are evicted, so the cache may exceed it.
    cache_bytes_max: usize,
    /// The configuration changes before the cache that are not applied yet.
    uncached_changes: BTreeMap<u64, Entry>,
    durable_index: u64,
    fetcher: RefCell<Fetcher>,
    /// The term, vote and commit index at startup.
    hard_state: HardState,
    pub(super) conf_state: ConfState,
}

fn memory_size(entry: &Entry) -> usize {
    size_of::<Entry>() + ENTRY_OVERHEAD_BYTES + entry.data.len()
}

/// Clones the leading `entries` that are before index `until` and fit in `max_bytes`, but at least one.
fn take_entries<'a>(entries: impl Iterator<Item = &'a Entry>, until: u64, max_bytes: u64) -> Vec<Entry> {
    let mut bytes = 0;
    let fits = |(position, entry): &(usize, &Entry)| {
        bytes += entry.data.len() as u64;
        entry.index < until && (*position == 0 || bytes <= max_bytes)
    };
    entries.enumerate().take_while(fits).map(|(_, entry)| entry.clone()).collect()
}

/// Reads the configuration changes after index `committed`.
fn read_changes(journal: &Journal, committed: u64) -> std::result::Result<BTreeMap<u64, Entry>, RaftError> {
    let mut changes = BTreeMap::new();
    if committed < journal.durable_index() {
        let records = journal.read(committed + 1).map_err(RecoveryError::Journal)?;
        for record in records {
            let (id, payload) = record.map_err(read_error)?;
            changes
                .extend(Some(to_raft_entry(id, &payload)).filter(is_config_change).map(|it| (id.index, it)));
        }
    }
    Ok(changes)
}

impl Log {
    /// Reads from the journal what must be in memory. Blocking.
    pub(super) fn open(
        spawner: &Spawner,
        journal: &Journal,
        vote: Vote,
        committed: u64,
        conf_state: ConfState,
        limits: ReplicationLimits,
    ) -> std::result::Result<Self, RaftError> {
        let last = journal.last_id();
        // A node's term must be at least the term of its last entry. The stored term can be lower if the node
        // has never voted, for example because it was standalone.
        let vote = if vote.term < last.term { Vote { term: last.term, node: 0 } } else { vote };
        let term_starts = journal.term_starts().map_err(read_error)?;
        let purged = term_starts.first().copied().unwrap_or_default();
        if !(purged.index..=last.index).contains(&committed) {
            let first = purged.index + 1;
            let last = last.index;
            let reason = format!("it holds entries {first} to {last}, but must continue after {committed}");
            return Err(RaftError::Unreadable(io::Error::other(reason)));
        }
        Ok(Self {
            term_starts,
            last_uncached: last.index,
            cache: VecDeque::new(),
            cache_bytes: 0,
            cache_bytes_max: limits.cache_bytes,
            uncached_changes: read_changes(journal, committed)?,
            durable_index: journal.durable_index(),
            fetcher: RefCell::new(Fetcher::start(spawner, journal.reader(), purged, limits.read_bytes)?),
            hard_state: HardState {
                term: vote.term,
                vote: vote.node,
                commit: committed,
                ..HardState::default()
            },
            conf_state,
        })
    }

    fn last(&self) -> u64 {
        self.last_uncached + self.cache.len() as u64
    }

    /// The position of entry `index` in the cache; `None` if the entry precedes the cache.
    fn cache_index(&self, index: u64) -> Option<usize> {
        usize::try_from(index.checked_sub(self.last_uncached + 1)?).ok()
    }

    /// Whether entry `index` is older than the cache.
    pub(super) fn is_uncached(&self, index: u64) -> bool {
        index <= self.last_uncached
    }

    /// Whether the entries that are not durable yet fill the cache on their own.
    pub(super) fn is_full(&self) -> bool {
        self.cache_bytes > self.cache_bytes_max
    }

    pub(super) fn log_id(&self, index: u64) -> Result<LogId> {
        if index > self.last() {
            return Err(Error::Store(StorageError::Unavailable));
        }
        let start = self.term_starts.iter().rfind(|start| start.index <= index);
        start.map(|start| LogId { term: start.term, index }).ok_or(Error::Store(StorageError::Compacted))
    }

    /// Appends `entries`, replacing any entries at or after the first one's index.
    pub(super) fn append(&mut self, entries: &[Entry]) {
        let Some(first) = entries.first() else { return };
        if first.index <= self.last() {
            self.truncate(first.index);
        }
        for entry in entries {
            if self.term_starts.last().is_none_or(|start| start.term != entry.term) {
                self.term_starts.push(entry_id(entry));
            }
            self.cache_bytes += memory_size(entry);
            self.cache.push_back(entry.clone());
        }
    }

    /// Removes the entries from index `from` on.
    fn truncate(&mut self, from: u64) {
        let removed = self.cache.drain(self.cache_index(from).unwrap_or(0)..);
        self.cache_bytes -= removed.map(|entry| memory_size(&entry)).sum::<usize>();
        self.last_uncached = self.last_uncached.min(from - 1);
        self.durable_index = self.durable_index.min(from - 1);
        self.term_starts.retain(|start| start.index < from);
        self.uncached_changes.retain(|index, _| *index < from);
        self.fetcher.get_mut().clear();
    }

    /// Shrinks the cache towards its limit by dropping durable entries up to index `evictable_index`.
    pub(super) fn evict(&mut self, durable_index: u64, evictable_index: u64, applied_index: u64) {
        self.durable_index = durable_index;
        while self.is_full()
            && let Some(entry) =
                self.cache.pop_front_if(|entry| entry.index <= durable_index.min(evictable_index))
        {
            self.last_uncached = entry.index;
            self.cache_bytes -= memory_size(&entry);
            if is_config_change(&entry) {
                self.uncached_changes.insert(entry.index, entry);
            }
        }
        self.uncached_changes.retain(|index, _| *index > applied_index);
    }

    /// Collects the entries that were read in the background. Returns whether a follower may now be served.
    pub(super) fn collect_reads(&self) -> std::result::Result<bool, RaftError> {
        self.fetcher.borrow_mut().collect(|id| self.log_id(id.index).is_ok_and(|known| known == id))
    }

    /// Drops the old entries that were read and are not needed any more. `next_indexes` returns the next
    /// entry for each follower.
    pub(super) fn release_reads(&self, next_indexes: impl FnOnce() -> Vec<u64>) {
        let mut fetcher = self.fetcher.borrow_mut();
        if fetcher.has_batches() {
            fetcher.retain_needed(&next_indexes());
        }
    }

    /// The entries `low..high`, in which commands are replaced by an empty payload.
    fn config_changes(&self, low: u64, high: u64) -> Result<Vec<Entry>> {
        let entry = |index| {
            let known = match self.cache_index(index) {
                Some(position) => self.cache.get(position).filter(|entry| is_config_change(entry)),
                None => self.uncached_changes.get(&index),
            };
            match known {
                Some(entry) => Ok(entry.clone()),
                None => self.log_id(index).map(|id| to_raft_entry(id, &Bytes::new())),
            }
        };
        (low..high).map(entry).collect()
    }
}

impl Storage for Log {
    fn initial_state(&self) -> Result<RaftState> {
        Ok(RaftState { hard_state: self.hard_state.clone(), conf_state: self.conf_state.clone() })
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> Result<Vec<Entry>> {
        // Only a request for entries to send can wait, and only there does raft-rs survive an error.
        if !context.can_async() {
            return self.config_changes(low, high);
        }
        let max_bytes = max_size.into().unwrap_or(u64::MAX);
        if let Some(position) = self.cache_index(low) {
            return Ok(take_entries(self.cache.range(position.min(self.cache.len())..), high, max_bytes));
        }
        let mut fetcher = self.fetcher.borrow_mut();
        if low <= fetcher.purged().index {
            return Err(Error::Store(StorageError::Compacted));
        }
        let fetched = fetcher.get_or_read(low..self.last_uncached.min(self.durable_index) + 1);
        let fetched = fetched.ok_or(Error::Store(StorageError::LogTemporarilyUnavailable))?;
        Ok(take_entries(fetched.iter(), high, max_bytes))
    }

    fn term(&self, index: u64) -> Result<u64> {
        self.log_id(index).map(|id| id.term)
    }

    /// Does not advance when the journal is purged: the terms stay known, so that raft-rs never finds one
    /// missing, and only [`Storage::entries`] reports the purge.
    fn first_index(&self) -> Result<u64> {
        Ok(self.term_starts.first().map_or(0, |purged| purged.index) + 1)
    }

    fn last_index(&self) -> Result<u64> {
        Ok(self.last())
    }

    fn snapshot(&self, _request_index: u64, _to: u64) -> Result<Snapshot> {
        // The snapshot has no data. It only tells the follower where the leader's log starts; the follower
        // then fetches the state over a separate connection.
        let purged = self.fetcher.borrow().purged();
        if purged.index == 0 {
            return Err(Error::Store(StorageError::SnapshotTemporarilyUnavailable));
        }
        let mut snapshot = Snapshot::default();
        let metadata = snapshot.mut_metadata();
        (metadata.index, metadata.term) = (purged.index, purged.term);
        metadata.set_conf_state(self.conf_state.clone());
        Ok(snapshot)
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;
    use std::sync::Arc;

    use bbq_store::env::FaultyDisk;
    use bbq_store::{NotifyOn, Opened, StoreOptions};

    use super::*;
    use crate::entry::{COMMANDS_TAG, MEMBERS_TAG};

    const ENTRIES: u64 = 400;
    const ENTRY_BYTES: usize = 64 << 10;
    /// The only entry that is a configuration change.
    const CHANGE_INDEX: u64 = 333;

    fn term_at(index: u64) -> u64 {
        [1, 2, 3, 128, 129, 300].into_iter().filter(|start| *start <= index).count() as u64 * 2
    }

    /// A log over a journal of 25 MiB in four segments, none of which is in the cache.
    struct Fixture {
        log: Log,
        spawner: Spawner,
        disk: FaultyDisk,
        _opened: Opened,
        directory: tempfile::TempDir,
    }

    impl Fixture {
        async fn new() -> Self {
            let directory = tempfile::tempdir().unwrap();
            let disk = FaultyDisk::default();
            let options = StoreOptions { segment_bytes: 8 << 20, ..StoreOptions::default() };
            let mut opened =
                bbq_store::open_with_disk(Arc::new(disk.clone()), directory.path(), &options).unwrap();
            for index in 1..=ENTRIES {
                let tag = if index == CHANGE_INDEX { MEMBERS_TAG } else { COMMANDS_TAG };
                let entry = Bytes::from(vec![tag; ENTRY_BYTES]);
                opened.journal.append_payload(
                    LogId { term: term_at(index), index },
                    entry,
                    NotifyOn::Durable,
                );
            }
            while opened.journal.durable_index() < ENTRIES {
                opened.journal.handle(&opened.events.recv().await.unwrap());
            }
            let spawner = Spawner { threads: opened.store.threads(), wake: Arc::default() };
            let limits = ReplicationLimits::new(options.budget);
            let log =
                Log::open(&spawner, &opened.journal, Vote::default(), 300, ConfState::default(), limits)
                    .unwrap();
            Self { log, spawner, disk, _opened: opened, directory }
        }

        /// The entries of one append message, if they are in memory.
        fn try_entries(&self, from: u64) -> Result<Vec<Entry>> {
            self.log.entries(from, ENTRIES + 1, 256 << 10, GetEntriesContext::empty(true))
        }

        /// Like `try_entries`, but waits for the read.
        async fn entries(&self, from: u64) -> std::result::Result<Vec<Entry>, RaftError> {
            loop {
                match self.try_entries(from) {
                    Err(Error::Store(StorageError::LogTemporarilyUnavailable)) => {}
                    entries => return Ok(entries?),
                }
                self.spawner.wake.notified().await;
                self.log.collect_reads()?;
            }
        }

        fn segments(&self) -> Vec<PathBuf> {
            let files = std::fs::read_dir(self.directory.path().join("journal")).unwrap();
            let files = files.map(|file| file.unwrap().path());
            let mut segments: Vec<_> =
                files.filter(|path| path.extension().is_some_and(|it| it == "seg")).collect();
            segments.sort();
            segments
        }
    }

    #[tokio::test]
    async fn terms_and_configuration_changes_are_known_without_the_disk() {
        let fixture = Fixture::new().await;
        let _frozen = fixture.disk.freeze();
        for index in 0..=ENTRIES {
            assert_eq!(fixture.log.term(index), Ok(term_at(index)), "entry {index}");
        }
        let committed = fixture.log.entries(301, ENTRIES + 1, None, GetEntriesContext::empty(false)).unwrap();
        let changes: Vec<_> =
            committed.iter().filter(|entry| !entry.data.is_empty()).map(|it| it.index).collect();
        assert_eq!((committed.len(), changes), (100, vec![CHANGE_INDEX]));
        assert_eq!(fixture.try_entries(1), Err(Error::Store(StorageError::LogTemporarilyUnavailable)));
    }

    #[tokio::test]
    async fn two_lagging_followers_cost_about_the_bytes_that_they_are_sent() {
        let fixture = Fixture::new().await;
        let read_before = fixture.disk.bytes_read();
        let mut next_indexes = [1, 70];
        let mut sent = 0;
        while next_indexes.iter().any(|next| *next <= ENTRIES) {
            for next in next_indexes.iter_mut().filter(|next| **next <= ENTRIES) {
                for entry in fixture.entries(*next).await.unwrap() {
                    assert_eq!(entry_id(&entry), LogId { term: term_at(*next), index: *next });
                    *next += 1;
                    sent += entry.data.len() as u64;
                }
            }
        }
        let read = fixture.disk.bytes_read() - read_before;
        assert!(read < sent + sent / 4, "read {read} bytes to send {sent}");
    }

    #[tokio::test]
    async fn a_retransmission_does_not_reread_its_segment_from_the_start() {
        let fixture = Fixture::new().await;
        let mut next = 1;
        while next < 200 {
            next += fixture.entries(next).await.unwrap().len() as u64;
        }
        let read_before = fixture.disk.bytes_read();
        assert_eq!(fixture.entries(120).await.unwrap()[0].index, 120);
        let read = fixture.disk.bytes_read() - read_before;
        assert!((1..5 << 20).contains(&read), "read {read} bytes");
    }

    #[tokio::test]
    async fn old_entries_stay_in_memory_only_while_a_follower_needs_them() {
        let fixture = Fixture::new().await;
        fixture.entries(10).await.unwrap();
        fixture.log.release_reads(|| vec![11, ENTRIES + 1]);
        assert!(fixture.try_entries(11).is_ok());
        fixture.log.release_reads(|| vec![ENTRIES + 1]);
        assert_eq!(fixture.try_entries(11), Err(Error::Store(StorageError::LogTemporarilyUnavailable)));
    }

    #[tokio::test]
    async fn purged_entries_lead_to_a_snapshot_and_keep_their_terms() {
        let fixture = Fixture::new().await;
        std::fs::remove_file(&fixture.segments()[0]).unwrap();
        let purged = fixture.entries(5).await;
        assert!(
            matches!(purged, Err(RaftError::Library(Error::Store(StorageError::Compacted)))),
            "{purged:?}"
        );
        let snapshot = fixture.log.snapshot(0, 2).unwrap();
        let metadata = snapshot.get_metadata();
        assert_eq!((metadata.index, metadata.term), (127, term_at(127)));
        assert_eq!(fixture.log.term(5), Ok(term_at(5)));
        assert_eq!(fixture.entries(128).await.unwrap()[0].index, 128);
    }

    #[tokio::test]
    async fn every_kind_of_damage_to_a_segment_is_reported_as_unreadable() {
        let fixture = Fixture::new().await;
        let path = &fixture.segments()[1];
        let intact = std::fs::read(path).unwrap();
        let flipped = |at: usize| {
            let mut bytes = intact.clone();
            bytes[at] ^= 1;
            Some(bytes)
        };
        for damaged in [flipped(20), flipped(45), flipped(1000), Some(intact[..1000].to_vec()), None] {
            damaged.map_or_else(|| std::fs::remove_file(path), |bytes| std::fs::write(path, bytes)).unwrap();
            let entries = fixture.entries(128).await.map(drop);
            assert!(matches!(entries, Err(RaftError::Unreadable(_))), "{entries:?}");
        }
    }

    #[tokio::test]
    async fn replaced_entries_are_not_sent_even_if_they_were_being_read() {
        let mut fixture = Fixture::new().await;
        assert!(fixture.try_entries(330).is_err());
        fixture.spawner.wake.notified().await;
        let replacement = LogId { term: 99, index: 332 };
        fixture.log.append(&[to_raft_entry(replacement, &Bytes::new())]);
        assert!(!fixture.log.collect_reads().unwrap());
        assert_eq!(fixture.entries(330).await.unwrap().len(), 2);
        assert_eq!(
            fixture.entries(332).await.unwrap().iter().map(entry_id).collect::<Vec<_>>(),
            [replacement]
        );
        assert_eq!(fixture.log.term(CHANGE_INDEX), Err(Error::Store(StorageError::Unavailable)));
    }
}
