//! Journal tests on real files: recovery from crashes, torn writes and corruption; purging; truncation.

mod reuse;

use std::fs::{self, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use bbq_types::{Command, Timestamp};
use tempfile::TempDir;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use super::recovery::{OpenedJournal, open};
use super::saved_tails::SAVED_TAILS_MAX;
use super::segment::{SegmentName, list_purgeable};
use super::*;
use crate::env::disk::OsEnv;
use crate::env::{FaultyDisk, Operation, Threads};
use crate::{EntryBuilder, NotifyOn, OpenError, StoreOptions};

const SEGMENT: u64 = 64 << 10;

fn options() -> StoreOptions {
    StoreOptions { segment_bytes: SEGMENT, ..StoreOptions::default() }
}

/// Sorts after every real segment name.
const LAST: SegmentName = SegmentName { generation: u32::MAX, first: 0 };

/// The name of the generation 0 segment that starts at `first`.
fn named(first: u64) -> SegmentName {
    SegmentName { generation: 0, first }
}

/// Returns how many segments were removed.
fn purge(disk: &dyn Disk, directory: &Path, bounds: (u64, usize), newest: SegmentName) -> io::Result<usize> {
    let segments = list_purgeable(disk, directory, bounds, newest)?;
    FreeSegments::default().add(disk, &segments, SEGMENT, 0).map(|()| segments.len())
}

struct Fixture {
    directory: TempDir,
}

struct Running {
    found: OpenedJournal,
    events: UnboundedReceiver<StoreEvent>,
    next: u64,
}

fn command(index: u64) -> Command {
    Command::FireTimers { limit: u32::try_from(index).unwrap() }
}

impl Fixture {
    fn new() -> Self {
        Self { directory: tempfile::tempdir().unwrap() }
    }

    fn path(&self) -> &Path {
        self.directory.path()
    }

    fn open(&self, applied: u64) -> Result<Running, OpenError> {
        let (sender, events) = unbounded_channel();
        let applied = LogId { term: u64::from(applied > 0), index: applied };
        let env: (Arc<dyn Disk>, Arc<dyn Threads>) = (Arc::new(OsEnv), Arc::new(OsEnv));
        // These tests imitate a crash by changing a closed journal, whose mark would prove that no crash has happened.
        // The suite's `lost_tail.rs` has the journals with a mark.
        crate::mirrored::remove_if_exists(&OsEnv, &self.path().join(mark::MARK_FILE)).unwrap();
        let found = open((&env.0, &env.1), (self.path(), None), &options(), applied, sender)?;
        let next = found.journal.last_id().index + 1;
        Ok(Running { found, events, next })
    }

    /// A journal of entries 1 to `count`, each written in a batch of its own.
    fn with(count: u64) -> Self {
        let fixture = Self::new();
        fixture.open(0).unwrap().append(count);
        fixture
    }

    fn copy(&self) -> Self {
        let copy = Self::new();
        for entry in fs::read_dir(self.path()).unwrap() {
            let entry = entry.unwrap();
            fs::copy(entry.path(), copy.path().join(entry.file_name())).unwrap();
        }
        copy
    }

    fn segments(&self) -> Vec<PathBuf> {
        segment::list(&OsEnv, self.path()).unwrap().into_iter().map(|(_, path)| path).collect()
    }

    fn overwrite(&self, segment: usize, at: usize, bytes: &[u8]) {
        let file = OpenOptions::new().write(true).open(&self.segments()[segment]).unwrap();
        file.write_all_at(bytes, at.try_into().unwrap()).unwrap();
    }

    fn torn_files(&self) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.path()).unwrap().map(|entry| entry.unwrap().path());
        let mut torn: Vec<_> = entries.filter(|path| path.to_string_lossy().contains("torn-")).collect();
        torn.sort();
        torn
    }

    /// Opens the journal and returns its entry count, after verifying the entries and that appending works.
    fn entries(&self) -> Result<u64, OpenError> {
        self.open(0).map(|running| self.check_all(running))
    }

    fn check_all(&self, running: Running) -> u64 {
        let count = running.check(1);
        assert_eq!(running.found.journal.last_id().index, count);
        running.append(1);
        let again = self.open(0).unwrap().check(1);
        assert_eq!(again, count + 1, "the entry appended after recovery is missing");
        count
    }
}

impl Running {
    /// Appends entries, waiting until each is durable, then closes the journal.
    fn append(mut self, count: u64) {
        for _ in 0..count {
            let mut entry = EntryBuilder::new(Timestamp(self.next));
            entry.push(&command(self.next));
            self.found.journal.append(LogId { term: 1, index: self.next }, entry, NotifyOn::Written);
            loop {
                match self.events.blocking_recv().unwrap() {
                    StoreEvent::Durable { index, .. } if index == self.next => break,
                    StoreEvent::Failed { error } => panic!("{error}"),
                    _ => {}
                }
            }
            self.next += 1;
        }
    }

    /// Verifies the entries, which must start at `first`, and returns their count.
    fn check(&self, first: u64) -> u64 {
        let replay = Replay::new(Arc::new(OsEnv), self.found.replay.remaining(), self.found.replay.applied());
        let mut count = 0;
        for (entry, index) in replay.zip(first..) {
            let entry = entry.unwrap();
            assert_eq!(entry.id, LogId { term: 1, index });
            assert_eq!((entry.now, entry.commands), (Timestamp(index), vec![command(index)]));
            count += 1;
        }
        count
    }
}

/// The start offset of each record in a segment, followed by the end of the last.
fn bounds(path: &Path) -> Vec<usize> {
    let bytes = fs::read(path).unwrap();
    let salt = segment::SegmentHeader::decode(&bytes).unwrap().salt;
    let mut bounds = vec![segment::HEADER_BYTES];
    while let Some(header) = segment::parse_valid_record(&bytes[bounds[bounds.len() - 1]..], salt) {
        bounds.push(bounds[bounds.len() - 1] + segment::RECORD_HEADER_BYTES + header.payload_bytes);
    }
    bounds
}

fn assert_corrupt(outcome: Result<u64, OpenError>, at: usize) {
    match outcome {
        Err(OpenError::Corrupt { offset, .. }) => assert_eq!(offset, u64::try_from(at).unwrap()),
        other => panic!("expected a corruption error, got {other:?}"),
    }
}

#[test]
fn entries_survive_a_restart() {
    let fixture = Fixture::with(3);
    fixture.open(0).unwrap().append(2);
    assert_eq!(fixture.entries().unwrap(), 5);
    assert_eq!(fixture.open(4).unwrap().check(5), 2, "checkpointed entries are skipped");
    assert!(fixture.torn_files().is_empty());
}

/// A power loss may leave any prefix of the last, unsynced write.
#[test]
fn torn_record_leaves_the_preceding_entries() {
    let fixture = Fixture::with(4);
    let bounds = bounds(&fixture.segments()[0]);
    for cut in bounds[3]..bounds[4] {
        let short = fixture.copy();
        let file = OpenOptions::new().write(true).open(&short.segments()[0]).unwrap();
        file.set_len(cut.try_into().unwrap()).unwrap();
        assert_eq!(short.entries().unwrap(), 3, "file cut at {cut}");
        let zeros = fixture.copy();
        zeros.overwrite(0, cut, &vec![0; bounds[4] - cut]);
        let expected = if fs::read(&fixture.segments()[0]).unwrap()[cut..bounds[4]].iter().all(|&b| b == 0) {
            4
        } else {
            3
        };
        assert_eq!(zeros.entries().unwrap(), expected, "zeros from {cut}");
        let garbage = fixture.copy();
        garbage.overwrite(0, cut, &vec![0xa5; bounds[4] - cut + 700]);
        assert_eq!(garbage.entries().unwrap(), 3, "garbage from {cut}");
        assert_eq!(garbage.torn_files().len(), 1);
    }
}

#[test]
fn flipped_bit_in_the_last_record_drops_only_that_record() {
    let fixture = Fixture::with(3);
    let bounds = bounds(&fixture.segments()[0]);
    let bytes = fs::read(&fixture.segments()[0]).unwrap();
    for (at, byte) in bytes.iter().enumerate().take(bounds[3]).skip(bounds[2]) {
        let flipped = fixture.copy();
        flipped.overwrite(0, at, &[byte ^ 0x10]);
        assert_eq!(flipped.entries().unwrap(), 2, "byte {at}");
    }
}

/// The sectors of one write may reach the disk out of order.
#[test]
fn torn_batch_keeps_the_records_before_the_hole() {
    let fixture = Fixture::with(3);
    let bounds = bounds(&fixture.segments()[0]);
    // Entries 4 to 6 form one unsynced batch, so all carry the durable index 3.
    let path = &fixture.segments()[0];
    let salt = segment::SegmentHeader::read(&OsEnv, path).unwrap().unwrap().salt;
    let mut at = bounds[3];
    let mut starts = Vec::new();
    for index in 4..=6 {
        let mut entry = EntryBuilder::new(Timestamp(index));
        entry.push(&command(index));
        let mut bytes = entry.into_record();
        segment::seal_record(&mut bytes, salt, LogId { term: 1, index }, 3);
        fixture.overwrite(0, at, &bytes);
        starts.push(at);
        at += bytes.len();
    }
    assert_eq!(fixture.copy().entries().unwrap(), 6);
    let hole = fixture.copy();
    hole.overwrite(0, starts[1], &vec![0; starts[2] - starts[1]]);
    assert_eq!(hole.entries().unwrap(), 4, "entry 6 must not reappear after a new entry 5");
    let hole = fixture.copy();
    // Invert a checksum byte rather than set it, because the salt is random.
    let other = !fs::read(&hole.segments()[0]).unwrap()[starts[0] + 5];
    hole.overwrite(0, starts[0] + 5, &[other]);
    assert_eq!(hole.entries().unwrap(), 3);
}

#[test]
fn broken_record_that_was_provably_synced_is_corruption() {
    let fixture = Fixture::with(4);
    let bounds = bounds(&fixture.segments()[0]);
    let bytes = fs::read(&fixture.segments()[0]).unwrap();
    for (at, byte) in bytes.iter().enumerate().take(bounds[2]).skip(bounds[1]) {
        let flipped = fixture.copy();
        flipped.overwrite(0, at, &[byte ^ 1]);
        let before = fs::read(&flipped.segments()[0]).unwrap();
        assert_corrupt(flipped.entries(), bounds[1]);
        assert_eq!(
            fs::read(&flipped.segments()[0]).unwrap(),
            before,
            "a failed open must not modify the file"
        );
    }
    let zeroed = fixture.copy();
    zeroed.overwrite(0, bounds[1], &vec![0; bounds[3] - bounds[1]]);
    assert_corrupt(zeroed.entries(), bounds[1]);
}

/// Entry 3 proves that entry 2 was synced, not that entry 3 was.
#[test]
fn a_record_does_not_prove_itself() {
    let fixture = Fixture::with(3);
    let bounds = bounds(&fixture.segments()[0]);
    fixture.overwrite(0, bounds[2] + 40, &[0xff; 2]);
    assert_eq!(fixture.entries().unwrap(), 2);
}

/// A message may contain records of another journal, for example if someone publishes a segment file.
#[test]
fn payload_that_looks_like_a_record_proves_nothing() {
    let other = Fixture::with(9);
    let foreign_records = fs::read(&other.segments()[0]).unwrap()[segment::HEADER_BYTES..2000].to_vec();
    let fixture = Fixture::with(2);
    let end = bounds(&fixture.segments()[0])[2];
    fixture.overwrite(0, end, &[0xff; 64]);
    fixture.overwrite(0, end + 64, &foreign_records);
    assert_eq!(fixture.entries().unwrap(), 2);
}

fn append_large(running: &mut Running, bytes: usize) {
    let entry = EntryBuilder::filled(Timestamp(running.next), bytes);
    running.found.journal.append(LogId { term: 1, index: running.next }, entry, NotifyOn::Written);
    running.next += 1;
}

/// Four segments with one entry each. The last entry is larger than a regular segment.
fn many_segments() -> Fixture {
    let fixture = Fixture::new();
    let mut running = fixture.open(0).unwrap();
    for bytes in [40_000, 40_000, 40_000, 100_000] {
        append_large(&mut running, bytes);
    }
    drop(running);
    fixture
}

#[test]
fn full_segment_rolls_over_to_a_new_one() {
    let fixture = many_segments();
    let names: Vec<_> = fixture.segments().iter().map(|path| path.file_name().unwrap().to_owned()).collect();
    assert_eq!(names, (1..=4).map(|n| format!("{n:020}-0.seg").into()).collect::<Vec<std::ffi::OsString>>());
    let scan = scan::scan(&OsEnv, fixture.path(), (0, 0)).unwrap();
    assert_eq!((scan.segments.len(), scan.last.index), (4, 4));
}

#[test]
fn purging_removes_whole_segments_below_the_checkpoint() {
    let fixture = many_segments();
    assert_eq!(purge(&OsEnv, fixture.path(), (0, 0), LAST).unwrap(), 0);
    assert_eq!(purge(&OsEnv, fixture.path(), (2, 0), LAST).unwrap(), 2);
    assert_eq!(fixture.segments().len(), 2);
    assert!(fixture.open(1).is_err(), "entry 2 is missing");
    let running = fixture.open(2).unwrap();
    assert_eq!(running.found.journal.last_id().index, 4);
    drop(running);
    assert_eq!(purge(&OsEnv, fixture.path(), (4, 0), LAST).unwrap(), 1, "the last stays");
    let running = fixture.open(4).unwrap();
    assert_eq!(running.found.journal.last_id().index, 4);
    running.append(1);
    assert_eq!(fixture.open(4).unwrap().check(5), 1);
}

#[test]
fn open_finishes_an_interrupted_purge() {
    let fixture = many_segments();
    drop(fixture.open(3).unwrap());
    assert_eq!(fixture.segments().len(), 1);
}

#[test]
fn missing_or_damaged_middle_segment_is_corruption() {
    for broken in 0..3 {
        let fixture = many_segments();
        let end = bounds(&fixture.segments()[broken])[1];
        fixture.overwrite(broken, end - 1, &[0]);
        assert_corrupt(fixture.entries(), segment::HEADER_BYTES);
    }
    let fixture = many_segments();
    let before = bounds(&fixture.segments()[0])[1];
    fs::remove_file(&fixture.segments()[1]).unwrap();
    assert_corrupt(fixture.entries(), before);
}

#[test]
fn segment_without_a_header_is_discarded_or_recreated() {
    for header in [&[][..], &[0; 100], b"BBQJRNL\0\0\0"] {
        let fixture = Fixture::with(2);
        fs::write(named(3).path(fixture.path()), header).unwrap();
        assert_eq!(fixture.entries().unwrap(), 2);
        assert_eq!(fixture.segments().len(), 1, "a headerless segment must not stay in front of later ones");
        let only = Fixture::new();
        fs::write(named(1).path(only.path()), header).unwrap();
        assert_eq!(only.entries().unwrap(), 0);
    }
}

/// The checkpoint covers the last complete segment, and the next one has no header yet. Wherever opening
/// fails, the next attempt must still find the end of the journal.
#[test]
fn open_deletes_a_segment_only_after_its_successor_is_durable() {
    let begun = || {
        let fixture = Fixture::with(2);
        fs::write(named(3).path(fixture.path()), []).unwrap();
        fixture
    };
    let start = |fixture: &Fixture, disk: &FaultyDisk| {
        let env: (Arc<dyn Disk>, Arc<dyn Threads>) = (Arc::new(disk.clone()), Arc::new(OsEnv));
        let applied = LogId { term: 1, index: 2 };
        open((&env.0, &env.1), (fixture.path(), None), &options(), applied, unbounded_channel().0).map(drop)
    };
    let fixture = begun();
    let faulty = FaultyDisk::default();
    start(&fixture, &faulty).unwrap();
    let mut done = faulty.operations();
    let count = done.len();
    done.retain(|(_, path)| !path.ends_with(mark::MARK_FILE));
    let positions =
        |operation| done.iter().enumerate().filter(move |(_, one)| one.0 == operation).map(|one| one.0);
    let removed = positions(Operation::Remove);
    let synced = positions(Operation::SyncDirectory).collect::<Vec<_>>();
    assert_eq!(
        (removed.collect::<Vec<_>>(), synced),
        (vec![done.len() - 2], vec![done.len() - 3, done.len() - 1])
    );
    for good in 0..count {
        let fixture = begun();
        let faulty = FaultyDisk::failing_after(good);
        let has_failed = start(&fixture, &faulty).is_err();
        // An unreadable slot of the mark is no reason to fail.
        let is_in_mark = faulty.failed_operation().is_some_and(|(_, path)| path.ends_with(mark::MARK_FILE));
        assert!(has_failed || is_in_mark, "{:?}", faulty.failed_operation());
        let running =
            fixture.open(2).unwrap_or_else(|error| panic!("{:?}: {error}", faulty.failed_operation()));
        assert_eq!(running.found.journal.last_id().index, 2);
        running.append(1);
        assert_eq!(fixture.open(2).unwrap().check(3), 1);
    }
}

#[test]
fn a_broken_header_before_records_is_corruption() {
    let fixture = Fixture::with(2);
    fixture.overwrite(0, 13, &[9]);
    assert_corrupt(fixture.entries(), 0);
    let fixture = many_segments();
    fixture.overwrite(1, 0, &[9]);
    assert_corrupt(fixture.entries(), 0);
    let fixture = Fixture::with(2);
    fs::rename(&fixture.segments()[0], named(2).path(fixture.path())).unwrap();
    assert_corrupt(fixture.entries(), 12);
}

#[test]
fn saved_torn_tails_are_limited() {
    let fixture = Fixture::with(1);
    for round in 0..20 {
        let end = *bounds(&fixture.segments()[0]).last().unwrap();
        fixture.overwrite(0, end, &[0xff, round, 0xff]);
        fixture.open(0).unwrap().append(1);
        let torn = fixture.torn_files();
        assert!(torn.len() <= SAVED_TAILS_MAX);
        assert_eq!(fs::read(torn.last().unwrap()).unwrap(), [0xff, round, 0xff]);
    }
}

/// A power loss in between must not lose both copies.
#[test]
fn torn_tail_is_saved_durably_before_it_is_truncated() {
    let fixture = Fixture::with(1);
    let end = *bounds(&fixture.segments()[0]).last().unwrap();
    fixture.overwrite(0, end, b"torn");
    let faulty = FaultyDisk::default();
    let (sender, _events) = unbounded_channel();
    let env: (Arc<dyn Disk>, Arc<dyn Threads>) = (Arc::new(faulty.clone()), Arc::new(OsEnv));
    drop(open((&env.0, &env.1), (fixture.path(), None), &options(), LogId::default(), sender).unwrap());
    let done = faulty.operations();
    let at = |operation, path: &Path| {
        let wanted = (operation, path.to_owned());
        done.iter()
            .position(|one| *one == wanted)
            .unwrap_or_else(|| panic!("{wanted:?} is not among {done:?}"))
    };
    let kept = at(Operation::SyncAll, &fixture.torn_files()[0]);
    let named = at(Operation::SyncDirectory, fixture.path());
    let cut = at(Operation::SetLength, &fixture.segments()[0]);
    assert!(kept < named && named < cut, "{done:?}");
}

/// A power loss could keep the removal of the previous segment and lose the name of the new one.
#[test]
fn purge_keeps_the_predecessor_of_a_segment_whose_name_is_not_durable() {
    let fixture = Fixture::new();
    let faulty = FaultyDisk::default();
    let (sender, mut events) = unbounded_channel();
    let env: (Arc<dyn Disk>, Arc<dyn Threads>) = (Arc::new(faulty.clone()), Arc::new(OsEnv));
    let found = open((&env.0, &env.1), (fixture.path(), None), &options(), LogId::default(), sender).unwrap();
    let mut running = Running { found, events: unbounded_channel().1, next: 1 };
    append_large(&mut running, 40_000);
    append_large(&mut running, 40_000);
    while !matches!(events.blocking_recv().unwrap(), StoreEvent::Durable { index: 2, .. }) {}
    let progress = running.found.journal.progress.clone();
    assert_eq!(progress.newest_segment(), named(2));
    faulty.fail_next(Operation::SyncDirectory);
    append_large(&mut running, 40_000);
    while !matches!(events.blocking_recv().unwrap(), StoreEvent::Failed { .. }) {}
    assert_eq!((fixture.segments().len(), progress.newest_segment()), (3, named(2)));
    assert_eq!(purge(&OsEnv, fixture.path(), (2, 0), progress.newest_segment()).unwrap(), 1);
    assert_eq!(fixture.segments()[0], named(2).path(fixture.path()));
}

/// A checkpoint waits until its entries are durable, so such a journal has lost entries.
#[test]
fn journal_that_ends_before_the_checkpoint_is_rejected() {
    let fixture = Fixture::with(3);
    assert!(matches!(fixture.open(4), Err(OpenError::Corrupt { .. })));
    fixture.open(3).unwrap().append(1);
    assert_eq!(fixture.open(3).unwrap().check(4), 1);
}

/// A crash between creating a segment and writing to it, with or without its predecessors purged.
#[test]
fn empty_journal_continues_after_the_checkpoint() {
    let check = |fixture: Fixture| {
        assert!(matches!(fixture.open(4), Err(OpenError::Corrupt { .. })));
        fixture.open(3).unwrap().append(1);
        assert_eq!(fixture.open(3).unwrap().check(4), 1);
    };
    for remove in [false, true] {
        let fixture = Fixture::with(3);
        let before = fixture.segments();
        let header = segment::SegmentHeader::new(named(4), 1, 9);
        drop(segment::create(&OsEnv, fixture.path(), header, SEGMENT).unwrap());
        before.iter().filter(|_| remove).for_each(|path| fs::remove_file(path).unwrap());
        check(fixture);
        for header in [&[][..], &[0; 100], b"BBQJRNL\0\0\0"] {
            let fixture = Fixture::with(3);
            let before = fixture.segments();
            fs::write(named(4).path(fixture.path()), header).unwrap();
            before.iter().filter(|_| remove).for_each(|path| fs::remove_file(path).unwrap());
            check(fixture);
        }
    }
}

#[test]
fn a_batch_is_reported_written_before_durable_and_in_order() {
    let fixture = Fixture::new();
    let mut running = fixture.open(0).unwrap();
    for _ in 0..50 {
        append_large(&mut running, 10);
    }
    let Running { found, mut events, .. } = running;
    drop(found);
    let mut written = 0;
    let mut durable = 0;
    while let Some(event) = events.blocking_recv() {
        match event {
            StoreEvent::Written { index } => {
                assert!(index > written);
                written = index;
            }
            StoreEvent::Durable { index, .. } => {
                assert!(index > durable && index <= written);
                durable = index;
            }
            other => panic!("{other:?}"),
        }
    }
    assert_eq!((written, durable), (50, 50), "closing waits for all appended entries");
}

/// A full disk is reported once; nothing is reported durable after it.
#[test]
fn a_failed_write_is_final() {
    let directory = tempfile::tempdir().unwrap();
    let (events, mut reported) = unbounded_channel();
    let progress = Progress::starting_at(0, named(1));
    let writer = writer::Writer {
        patience: writer::Patience::new(std::time::Duration::ZERO),
        disk: Arc::new(OsEnv),
        threads: Arc::new(OsEnv),
        directory: directory.path().to_owned(),
        segment_bytes: SEGMENT,
        file: Box::new(OpenOptions::new().write(true).open("/dev/full").unwrap()),
        header: segment::SegmentHeader::new(named(1), 0, 1),
        free: FreeSegments::default(),
        capacity: SEGMENT,
        buffer: segment::WriteBuffer::default(),
        end: segment::HEADER_BYTES,
        written: LogId::default(),
        durable: 0,
        truncations_completed: 0,
        mark: None,
        failed_file: None,
        progress: progress.clone(),
        events,
    };
    let (sender, receiver) = unbounded_channel();
    let thread = OsEnv.spawn("journal", Box::pin(writer.run(receiver))).unwrap().unwrap();
    for index in 1..=3 {
        let payload = EntryBuilder::new(Timestamp(1)).into_payload();
        let append = writer::Append { id: LogId { term: 1, index }, payload, notify_on: NotifyOn::Durable };
        _ = sender.send(WriterCommand::Append(append));
    }
    thread.join().unwrap();
    let Some(StoreEvent::Failed { error }) = reported.blocking_recv() else { panic!("no failure") };
    assert!(error.contains("00000000000000000001-0.seg"), "{error}");
    assert_eq!(reported.blocking_recv(), None);
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    assert!(!runtime.block_on(progress.wait(1, 0)), "waiting must end after a failure");
}

#[test]
fn scan_accepts_arbitrary_trailing_bytes() {
    let fixture = Fixture::with(2);
    let end = *bounds(&fixture.segments()[0]).last().unwrap();
    for seed in 0..200_u64 {
        let random = |n: u64| xxhash_rust::xxh3::xxh3_64_with_seed(&n.to_be_bytes(), seed).to_be_bytes();
        let bytes: Vec<u8> = (0..40).flat_map(random).collect();
        fixture.overwrite(0, end, &bytes);
        assert_eq!(scan::scan(&OsEnv, fixture.path(), (0, 0)).unwrap().last.index, 2);
    }
}

impl Running {
    /// Appends `count` entries of `term`, waits until they are durable and returns the last id.
    fn append_of(&mut self, term: u64, count: u64) -> LogId {
        for _ in 0..count {
            let index = self.found.journal.last_id().index + 1;
            let mut entry = EntryBuilder::new(Timestamp(term));
            entry.push(&command(index));
            self.found.journal.append(LogId { term, index }, entry, NotifyOn::Durable);
        }
        let last = self.found.journal.last_id();
        while self.found.journal.durable_index() < last.index {
            let event = self.events.blocking_recv().unwrap();
            assert!(!matches!(event, StoreEvent::Failed { .. }), "{event:?}");
            self.found.journal.handle(&event);
        }
        last
    }
}

/// The terms of all entries after reopening.
fn terms(fixture: &Fixture) -> Vec<u64> {
    let found = fixture.open(0).unwrap().found;
    found.replay.map(|entry| entry.unwrap().id.term).collect()
}

#[test]
fn truncated_entries_never_reappear() {
    let fixture = Fixture::new();
    let mut running = fixture.open(0).unwrap();
    running.append_of(1, 5);
    running.found.journal.truncate(LogId { term: 1, index: 3 });
    // Events about truncated entries must not apply to the entries that replace them.
    assert_eq!((running.found.journal.last_id().index, running.found.journal.durable_index()), (3, 3));
    running.append_of(2, 1);
    assert_eq!(running.found.journal.read(1).unwrap().count(), 4);
    drop(running);
    assert_eq!(terms(&fixture), [1, 1, 1, 2]);
    let mut running = fixture.open(0).unwrap();
    running.found.journal.truncate(LogId::default());
    running.append_of(3, 2);
    drop(running);
    assert_eq!(terms(&fixture), [3, 3]);
    assert_eq!(fixture.segments().len(), 1, "superseded segments are deleted");
}

/// A power loss may undo the deletion of superseded segments.
#[test]
fn superseded_segments_are_ignored() {
    let fixture = many_segments();
    let before = fixture.copy();
    let mut running = fixture.open(0).unwrap();
    running.found.journal.truncate(LogId { term: 1, index: 2 });
    running.append_of(2, 1);
    drop(running);
    for (name, path) in segment::list(&OsEnv, before.path()).unwrap() {
        fs::copy(path, name.path(fixture.path())).unwrap();
    }
    let scan = scan::scan(&OsEnv, fixture.path(), (0, 0)).unwrap();
    assert_eq!((scan.last, scan.obsolete.len()), (LogId { term: 2, index: 3 }, 2));
    assert_eq!(purge(&OsEnv, fixture.path(), (3, 0), LAST).unwrap(), 2, "purge skips superseded segments");
    fixture.open(3).unwrap();
}

/// A waiting checkpoint must not mistake the replacement entry for the one that it covers.
#[test]
fn truncation_cancels_waiting_for_an_entry() {
    let fixture = Fixture::new();
    let mut running = fixture.open(0).unwrap();
    running.append_of(1, 3);
    let progress = running.found.journal.progress.clone();
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    assert!(runtime.block_on(progress.wait(3, 0)));
    running.found.journal.truncate(LogId { term: 1, index: 2 });
    assert!(!runtime.block_on(progress.wait(3, 0)));
    running.append_of(2, 1);
    assert!(
        !runtime.block_on(progress.wait(3, 0))
            && runtime.block_on(progress.wait(3, progress.truncations_requested()))
    );
    // Once there is a commit index, durability alone is not enough.
    running.found.journal.commit(2);
    assert!(runtime.block_on(progress.wait(2, 1)));
    let waiting = std::thread::spawn({
        let progress = progress.clone();
        move || tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(progress.wait(3, 1))
    });
    drop(running);
    assert!(!waiting.join().unwrap(), "closing the journal ends the wait");
}

#[test]
fn entries_are_readable_from_any_index_while_appending() {
    let fixture = many_segments();
    let mut running = fixture.open(0).unwrap();
    running.append_of(2, 3);
    let read = |running: &Running, from| {
        let records = running.found.journal.read(from).unwrap();
        records.map(|record| record.unwrap().0.index).collect::<Vec<_>>()
    };
    assert_eq!(read(&running, 1), [1, 2, 3, 4, 5, 6, 7]);
    assert_eq!(read(&running, 4), [4, 5, 6, 7]);
    assert_eq!(read(&running, 8), [] as [u64; 0]);
    let newest = running.found.journal.progress.newest_segment();
    assert_eq!(purge(&OsEnv, fixture.path(), (7, 2), newest).unwrap(), 2);
    assert_eq!(read(&running, 3), [3, 4, 5, 6, 7]);
    assert_eq!(running.found.journal.read(2).unwrap_err().kind(), io::ErrorKind::NotFound);
    drop(running);
    let scan = scan::scan(&OsEnv, fixture.path(), (7, 2)).unwrap();
    assert_eq!((scan.first, scan.segments.len(), scan.obsolete.len()), (3, 1, 0), "startup retains them too");
}

#[test]
fn event_of_an_earlier_truncation_does_not_advance_the_durable_index() {
    let fixture = Fixture::with(5);
    let mut running = fixture.open(0).unwrap();
    let journal = &mut running.found.journal;
    journal.truncate(LogId { term: 1, index: 4 });
    journal.truncate(LogId { term: 1, index: 2 });
    journal.append(LogId { term: 2, index: 3 }, EntryBuilder::new(Timestamp(3)), NotifyOn::Durable);
    journal.handle(&running.events.blocking_recv().unwrap());
    assert_eq!(journal.durable_index(), 2);
}
