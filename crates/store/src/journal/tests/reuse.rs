//! Recycled segment files: stale bytes must be mistaken neither for entries nor for corruption.

use std::time::Duration;

use super::*;

/// The last entry before the reused segment.
const APPLIED: u64 = 2;

fn append_synced(running: &mut Running, bytes: usize) {
    append_large(running, bytes);
    while running.found.journal.durable_index() + 1 < running.next {
        running.found.journal.handle(&running.events.blocking_recv().unwrap());
    }
}

/// The only segment has entries 3 to 6, in the file that had entry 1.
fn reused() -> Fixture {
    let fixture = Fixture::new();
    let mut running = fixture.open(0).unwrap();
    append_synced(&mut running, 40_000);
    append_synced(&mut running, 100_000);
    fixture.overwrite(0, 1000, &[0xa5; 60_000]);
    running.found.journal.free.add(&OsEnv, &fixture.segments()[..1], SEGMENT, 1).unwrap();
    running.append(4);
    purge(&OsEnv, fixture.path(), (APPLIED, 0), LAST).unwrap();
    assert_eq!(fs::read(&fixture.segments()[0]).unwrap()[50_000], 0xa5);
    fixture
}

fn header(fixture: &Fixture) -> segment::SegmentHeader {
    segment::SegmentHeader::read(&OsEnv, &fixture.segments()[0]).unwrap().unwrap()
}

/// The last index after reopening, and the size of the torn tail.
fn found(fixture: &Fixture) -> (u64, Option<u64>) {
    let running = fixture.open(APPLIED).unwrap();
    (APPLIED + running.check(APPLIED + 1), running.found.journal.torn_tail().map(|torn| torn.bytes))
}

#[test]
fn stale_bytes_are_not_a_torn_tail() {
    let fixture = reused();
    assert_eq!([found(&fixture), found(&fixture)], [(6, None); 2]);
    fixture.open(APPLIED).unwrap().append(2);
    assert_eq!(found(&fixture), (8, None));
}

#[test]
fn torn_record_is_saved_without_the_stale_bytes() {
    let fixture = reused();
    let bounds = bounds(&fixture.segments()[0]);
    // With the end mark, and without.
    for garbage in [1, 500] {
        let torn = fixture.copy();
        torn.overwrite(0, bounds[4] - 1, &vec![0xa5; garbage]);
        assert_eq!(found(&torn), (5, Some(to_u64(bounds[4] - bounds[3]))));
    }
}

#[test]
fn lost_write_that_was_provably_synced_is_corruption() {
    let fixture = reused();
    let at = bounds(&fixture.segments()[0])[1];
    fixture.overwrite(0, at, &header(&fixture).end_mark());
    assert_corrupt(fixture.open(APPLIED).map(|running| running.next), at);
}

/// Otherwise a new entry 7 that ends right before the stray record would make it valid.
#[test]
fn open_erases_a_stray_record_after_the_end_mark() {
    let fixture = reused();
    let mut stray = EntryBuilder::new(Timestamp(8)).into_record();
    segment::seal_record(&mut stray, header(&fixture).salt, LogId { term: 1, index: 8 }, 6);
    fixture.overwrite(0, 8192, &stray);
    assert_eq!(found(&fixture), (6, None));
    assert!(fs::read(&fixture.segments()[0]).unwrap()[8192..].iter().all(|&byte| byte == 0));
}

#[test]
fn open_removes_a_free_name_that_is_linked_to_a_segment() {
    let fixture = reused();
    let free = fixture.path().join("00000000000000000001-0.free");
    fs::hard_link(&fixture.segments()[0], &free).unwrap();
    assert_eq!(found(&fixture), (6, None));
    assert!(!free.exists());
}

#[test]
fn reading_a_recycled_segment_reports_not_found() {
    let fixture = Fixture::new();
    // The records are larger than the reader's buffer.
    segment::create(&OsEnv, fixture.path(), segment::SegmentHeader::new(named(1), 0, 7), 1 << 20).unwrap();
    for (index, at) in [(1, segment::HEADER_BYTES), (2, segment::HEADER_BYTES + 400_000)] {
        let mut bytes = vec![1; 400_000];
        segment::seal_record(&mut bytes, 7, LogId { term: 1, index }, 0);
        fixture.overwrite(0, at, &bytes);
    }
    let mut records = Records::open(Arc::new(OsEnv), fixture.path(), 1, 3).unwrap();
    records.next().unwrap().unwrap();
    fs::rename(named(1).path(fixture.path()), named(9).path(fixture.path())).unwrap();
    fixture.overwrite(0, 0, &vec![2; 1 << 20]);
    let error = records.next().unwrap().unwrap_err();
    assert!(
        matches!(&error, OpenError::Io { error, .. } if error.kind() == io::ErrorKind::NotFound),
        "{error}"
    );
}

#[test]
fn each_recycling_step_is_durable_before_the_next() {
    use Operation::{Length, Open, Remove, Rename, SyncAll, SyncDirectory, WriteAt};
    let fixture = many_segments();
    let disk = FaultyDisk::default();
    let free = FreeSegments::default();
    free.add(&disk, &fixture.segments()[..3], SEGMENT, 1).unwrap();
    let header = segment::SegmentHeader::new(named(5), 1, 7);
    segment::reuse(&disk, (&free.take().unwrap(), fixture.path()), header, SEGMENT).unwrap();
    let done: Vec<_> = disk.operations().into_iter().map(|(operation, _)| operation).collect();
    assert_eq!(
        done[..8],
        [Open, Length, Rename, SyncDirectory, Remove, SyncDirectory, Remove, SyncDirectory]
    );
    assert_eq!(done[8..], [Open, WriteAt, SyncAll, Rename]);
}

#[tokio::test(start_paused = true)]
async fn oversized_surplus_and_expired_free_files_are_deleted() {
    let fixture = many_segments();
    let free = FreeSegments::default();
    fs::remove_file(fixture.path().join(mark::MARK_FILE)).unwrap();
    let files = || fs::read_dir(fixture.path()).unwrap().count();
    free.add(&OsEnv, &fixture.segments(), SEGMENT, 9).unwrap();
    assert_eq!(files(), 3, "the last one is larger");
    free.trim(&OsEnv, 2).unwrap();
    assert_eq!(files(), 2);
    tokio::time::advance(Duration::from_secs(10)).await;
    free.trim(&OsEnv, 2).unwrap();
    assert_eq!(files(), 0);
}
