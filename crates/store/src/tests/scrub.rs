//! The scrub finds damage in the files of an open store, and nothing else.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use bbq_types::{ClusterVersion, QueueId, Sequence};
use tokio::sync::mpsc::unbounded_channel;

use super::lifecycle::create;
use super::model::{Harness, options};
use super::removal::store;
use crate::scrub::Scrubber;
use crate::scrub::pacer::Pacer;
use crate::{MirroredFile, StoreEvent, StoreOptions, open};

/// Runs one pass at full speed and returns its findings.
fn pass(scrubber: &mut Scrubber) -> Vec<String> {
    let (sender, mut events) = unbounded_channel();
    let (mut pacer, _stop) = Pacer::new(u64::MAX, sender);
    scrubber.pass(&mut pacer).unwrap();
    let mut findings = Vec::new();
    let mut is_complete = false;
    while let Ok(event) = events.try_recv() {
        if let StoreEvent::Scrubbed { is_pass_complete, .. } = event {
            is_complete = is_pass_complete;
        } else if let StoreEvent::Damaged { error } | StoreEvent::BadValue { error } = event {
            findings.push(error);
        }
    }
    assert_eq!(is_complete, findings.is_empty(), "{findings:?}");
    findings
}

#[track_caller]
fn assert_finds(scrubber: &mut Scrubber, text: &str) {
    let findings = pass(scrubber);
    assert!(findings.iter().any(|finding| finding.contains(text)), "no {text:?} in {findings:?}");
}

/// A store with several blob files, and several journal segments after its checkpoint.
fn filled(path: &Path) -> (Harness, Scrubber) {
    let mut harness = Harness::open(path, 0);
    harness.push(&[create()]);
    store(&mut harness, 10, 40_000);
    while files(path, "journal", "seg").len() < 4 {
        (0..500).for_each(|_| harness.push(&[]));
        harness.synced();
    }
    harness.push(&[]);
    harness.synced();
    let mut scrubber = harness.store.scrubber(path);
    assert_eq!(pass(&mut scrubber), [""; 0]);
    (harness, scrubber)
}

fn files(root: &Path, directory: &str, extension: &str) -> Vec<PathBuf> {
    let files = fs::read_dir(root.join(directory)).unwrap().map(|entry| entry.unwrap().path());
    let mut files: Vec<_> = files.filter(|file| file.extension().is_some_and(|it| it == extension)).collect();
    files.sort();
    files
}

fn flip_bit(path: &Path, offset: u64) {
    let file = fs::File::options().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).unwrap();
    file.write_all_at(&[byte[0] ^ 4], offset).unwrap();
}

#[test]
fn flipped_cut_or_missing_segment_or_blob_file_is_found() {
    let directory = tempfile::tempdir().unwrap();
    let (_harness, mut scrubber) = filled(directory.path());
    let blob_files = files(directory.path(), "bodies", "bodies");
    assert!(blob_files.len() > 1);
    for file in files(directory.path(), "journal", "seg").into_iter().chain(blob_files) {
        let name = file.file_name().unwrap().to_str().unwrap();
        let contents = fs::read(&file).unwrap();
        let is_segment = name.ends_with("seg");
        for offset in [10, if is_segment { 50 } else { 5000 }] {
            flip_bit(&file, offset);
            assert_finds(&mut scrubber, name);
            flip_bit(&file, offset);
        }
        fs::write(&file, &contents[..60]).unwrap();
        assert_finds(&mut scrubber, name);
        fs::remove_file(&file).unwrap();
        assert_finds(&mut scrubber, "missing");
        fs::write(&file, contents).unwrap();
        assert_eq!(pass(&mut scrubber), [""; 0]);
    }
}

#[test]
fn mirrored_file_is_damaged_only_if_both_copies_are() {
    let directory = tempfile::tempdir().unwrap();
    let (_harness, mut scrubber) = filled(directory.path());
    let path = directory.path().join("identity");
    MirroredFile::open(&path).unwrap().0.write(b"value").unwrap();
    MirroredFile::copies(&directory.path().join("notes"))
        .iter()
        .for_each(|it| fs::write(it, "mine").unwrap());
    assert_eq!(pass(&mut scrubber), [""; 0]);
    let [first, second] = MirroredFile::copies(&path);
    flip_bit(&first, 18);
    assert_eq!(pass(&mut scrubber), [""; 0]);
    fs::remove_file(second).unwrap();
    assert_finds(&mut scrubber, "identity-0");
}

/// Runs passes back to back while `work` runs, and asserts that they find nothing.
fn assert_no_false_alarm(mut scrubber: Scrubber, work: impl FnOnce() + Send) {
    std::thread::scope(|scope| {
        let worker = scope.spawn(work);
        while !worker.is_finished() {
            assert_eq!(pass(&mut scrubber), [""; 0]);
        }
    });
    assert_eq!(pass(&mut scrubber), [""; 0]);
}

#[test]
fn recycling_garbage_collection_and_compaction_raise_no_alarm() {
    for disable_blob_files in [false, true] {
        let directory = tempfile::tempdir().unwrap();
        let options = StoreOptions {
            compaction_bytes: 1 << 20,
            compaction_interval_ms: 10,
            disable_blob_files,
            ..options()
        };
        let mut harness = Harness::new(open(directory.path(), &options).unwrap(), 11);
        assert_no_false_alarm(harness.store.scrubber(directory.path()), || {
            while harness.last.index < 1200 || disable_blob_files && harness.compacted == 0 {
                assert!(harness.last.index < 12_000, "the scrub must not block compactions");
                (0..20).for_each(|_| harness.step());
                harness.checkpoint();
            }
        });
    }
}

#[test]
fn truncations_raise_no_alarm() {
    let directory = tempfile::tempdir().unwrap();
    let mut harness = Harness::open(directory.path(), 0);
    assert_no_false_alarm(harness.store.scrubber(directory.path()), || {
        for round in 0..40 {
            (0..10).for_each(|_| harness.push(&[]));
            let kept = harness.last;
            (0..round * 60).for_each(|_| harness.push(&[]));
            harness.synced();
            harness.journal.truncate(kept);
            harness.last = kept;
        }
    });
}

#[test]
fn reader_reports_damage_to_the_stores_owner() {
    let directory = tempfile::tempdir().unwrap();
    let (mut harness, _) = filled(directory.path());
    flip_bit(&files(directory.path(), "bodies", "bodies")[0], 5000);
    let error = harness.store.reader().get_many(QueueId(0), &[Sequence(1)]).unwrap_err();
    let expected = StoreEvent::BadValue { error: error.to_string() };
    assert!(std::iter::from_fn(|| harness.events.try_recv().ok()).any(|event| event == expected));
    assert!(!harness.store.has_failed());
}

#[test]
fn unfinished_backup_does_not_keep_the_directory_locked() {
    let directory = tempfile::tempdir().unwrap();
    let (mut harness, _) = filled(directory.path());
    let mut backup = super::backup::begin(&mut harness);
    drop(harness);
    open(directory.path(), &options()).unwrap();
    assert!(!backup.next_bytes().unwrap_err().is_damage());
}

#[test]
fn a_raised_format_is_not_damage_but_a_flipped_bit_in_it_is() {
    let directory = tempfile::tempdir().unwrap();
    let mut harness = Harness::open(directory.path(), 0);
    let mut scrubber = harness.store.scrubber(directory.path());
    harness.journal.raise_format(ClusterVersion::NEWEST);
    harness.push(&[create()]);
    harness.checkpoint();
    assert_eq!(pass(&mut scrubber), [""; 0]);
    flip_bit(&directory.path().join("FORMAT"), 11);
    assert_finds(&mut scrubber, "FORMAT");
}
