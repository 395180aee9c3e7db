//! A disk that refuses: the store says where and why, never goes on, and loses nothing that it had confirmed.

use std::fs::{self, OpenOptions};
use std::path::Path;
use std::sync::Arc;

use super::model::{Harness, expected, options};
use crate::current::Current;
use crate::env::{FaultyDisk, Operation, OsEnv};
use crate::state::State;
use crate::{OpenError, StoreEvent, directory::Directory, opening::open_with_disk};

const SEED: u64 = 5;

/// The result of a run: the last confirmed entry, and the error text if something failed.
struct Outcome {
    durable: u64,
    said: Option<String>,
}

/// Handles events until all is durable and no checkpoint runs; or says what failed.
pub(super) fn settle(harness: &mut Harness) -> Option<String> {
    let last = harness.last.index;
    while harness.journal.durable_index() < last || harness.store.checkpoint_running() {
        let event = harness.events.blocking_recv()?;
        if let StoreEvent::Failed { error: what } = event {
            return Some(what);
        }
        harness.handle(&event);
    }
    None
}

/// Starts, stops, entries over several segments, checkpoints with a purge, and a torn tail, as far as it goes.
fn run(disk: &FaultyDisk, path: &Path) -> Outcome {
    let mut durable = 0;
    for life in 1..=3_u64 {
        if life == 2 {
            tear(path);
        }
        let opened = match open_with_disk(Arc::new(disk.clone()), path, &options()) {
            Ok(opened) => opened,
            Err(error) => return Outcome { durable, said: Some(error.to_string()) },
        };
        // Entries are read when they are replayed.
        let mut harness = match Harness::try_of(opened, SEED) {
            Ok(harness) => harness,
            Err(error) => return Outcome { durable, said: Some(error.to_string()) },
        };
        for _ in 0..2 {
            (0..20).for_each(|_| harness.step());
            harness.begin_checkpoint();
            let said = settle(&mut harness);
            durable = durable.max(harness.journal.durable_index());
            if said.is_some() {
                return Outcome { durable, said };
            }
        }
        // Body files are cleaned after a checkpoint has ended.
        let Harness { journal, store, mut events, .. } = harness;
        drop((journal, store));
        while let Ok(event) = events.try_recv() {
            if let StoreEvent::Failed { error: what } = event {
                return Outcome { durable, said: Some(what) };
            }
        }
    }
    Outcome { durable, said: None }
}

/// Half a record behind the last one.
fn tear(path: &Path) {
    let mut segments: Vec<_> =
        fs::read_dir(path.join("journal")).unwrap().map(|entry| entry.unwrap().path()).collect();
    segments.sort();
    let last = segments.pop().unwrap();
    let bytes = fs::read(&last).unwrap();
    let end = bytes.iter().rposition(|&byte| byte != 0).unwrap() + 64;
    let file = OpenOptions::new().write(true).open(last).unwrap();
    std::os::unix::fs::FileExt::write_all_at(&file, &[0xa5; 99], end.try_into().unwrap()).unwrap();
}

/// Each operation fails once, those of the start included.
#[test]
fn whatever_operation_fails_the_store_says_so_and_loses_nothing() {
    let whole = tempfile::tempdir().unwrap();
    let watched = FaultyDisk::default();
    let outcome = run(&watched, &whole.path().join("data"));
    assert_eq!((outcome.durable, outcome.said), (120, None));
    let done = watched.operations();
    for kind in [
        Operation::Remove,
        Operation::Create,
        Operation::Open,
        Operation::Write,
        Operation::SetLength,
        Operation::SyncAll,
        Operation::SyncData,
        Operation::SyncDirectory,
    ] {
        assert!(done.iter().any(|(operation, _)| *operation == kind), "{kind:?} is never tried");
    }
    // One in nine by number, in turn, and the first of each kind on each file.
    let seen = |at: usize| done[..at].contains(&done[at]);
    let mut struck = 0;
    for at in (0..done.len()).filter(|&at| !seen(at) || at % 9 == 0) {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("data");
        let watched = FaultyDisk::failing_after(at);
        let Outcome { durable, said } = run(&watched, &path);
        let Some((operation, file)) = watched.failed_operation() else { continue };
        struck += 1;
        let said =
            said.unwrap_or_else(|| panic!("operation {at}, {operation:?} of {}: it went on", file.display()));
        assert!(said.contains("Input/output error"), "{operation:?}: {said}");
        let place = if operation == Operation::SyncDirectory { &file } else { file.parent().unwrap() };
        assert!(said.contains(place.to_str().unwrap()), "{operation:?} of {}: {said}", file.display());
        assert!(!said.contains("panicked"), "{operation:?}: {said}");
        let mut harness = Harness::open(&path, SEED);
        assert!(harness.last.index >= durable, "{operation:?} of {} lost entries", file.display());
        assert_eq!(harness.model, expected(SEED, harness.last.index));
        harness.check();
        harness.step();
        harness.synced();
    }
    assert!(struck > 40, "only {struck} operations failed");
}

/// Confirmed data is intact, so the error must not send anybody looking for a backup.
#[test]
fn a_full_disk_is_called_full_at_a_start_and_while_it_runs() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("data");
    let disk = FaultyDisk::default();
    disk.fail_with_enospc();
    let mut harness =
        Harness::try_of(open_with_disk(Arc::new(disk.clone()), &path, &options()).unwrap(), SEED)
            .unwrap_or_else(|error| panic!("{error}"));
    disk.fail_next(Operation::SyncData);
    harness.step();
    let running = settle(&mut harness).expect("it fails");
    drop(harness);
    disk.fail_next(Operation::SyncAll);
    let starting = open_with_disk(Arc::new(disk), &path, &options()).unwrap_err().to_string();
    for said in [running, starting] {
        assert!(
            said.contains("No space left") && said.contains("The disk is full; nothing is damaged"),
            "{said}"
        );
        assert_eq!(said.matches("The disk is full").count(), 1, "{said}");
    }
}

/// A process may have been killed after it made a directory and before the name was on disk.
#[test]
fn directories_that_were_found_are_synced_as_if_they_were_new() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("data");
    drop(open_with_disk(Arc::new(OsEnv), &path, &options()).unwrap());
    let watched = FaultyDisk::default();
    drop(open_with_disk(Arc::new(watched.clone()), &path, &options()).unwrap());
    let done = watched.operations();
    for synced in [directory.path(), &path, &path.join("journal"), &path.join("state")] {
        let synced = (Operation::SyncDirectory, synced.to_owned());
        assert!(done.contains(&synced), "{synced:?} is not among {done:?}");
    }
}

/// sled syncs its file when the last one closes it, and panics where that fails.
#[test]
fn sled_stays_open_after_a_failure() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    let opened = Directory::open(Arc::new(OsEnv), path, 4 << 20).unwrap();
    let state = State::open(opened, &options()).unwrap();
    let blobs = path.join("state/blobs");
    fs::remove_dir(&blobs).unwrap();
    let error = state.persist().unwrap_err().to_string();
    assert!(error.contains("fsync blobs"), "{error}");
    fs::create_dir(&blobs).unwrap();
    let again = state.persist().unwrap_err().to_string();
    assert!(again.contains("an earlier write or fsync"), "what failed must not be tried again: {again}");
    drop(state);
    let error =
        sled::Config::new().path(path.join("state")).segment_size(4 << 20).open().unwrap_err().to_string();
    assert!(error.contains("lock"), "it was closed: {error}");
}

/// A reader may notice before the exchange was announced.
#[test]
fn state_files_that_cannot_be_opened_again_say_why_to_whoever_reads() {
    let directory = tempfile::tempdir().unwrap();
    let opened = Directory::open(Arc::new(OsEnv), directory.path(), 4 << 20).unwrap();
    let state = Arc::new(State::open(opened, &options()).unwrap());
    let current = Current::new(Arc::clone(&state));
    drop(current.get().unwrap());
    let refused = current.exchange(state, |state| {
        let error = std::io::Error::other("the disk is on fire");
        Err(OpenError::Io { action: "open", path: state.path().to_owned(), error })
    });
    assert!(refused.is_err());
    let error = current.get().unwrap_err().to_string();
    assert!(error.contains("the disk is on fire"), "{error}");
}
