//! Injected I/O errors: the store reports the file and the cause, stops, and loses nothing that was durable.

use std::fs::{self, OpenOptions};
use std::path::Path;
use std::sync::Arc;

use super::model::{Harness, expected, options};
use super::scaled;
use crate::directory::Directory;
use crate::env::disk::OsEnv;
use crate::env::{FaultyDisk, Operation};
use crate::state::StateDb;
use crate::state::shared::SharedStateDb;
use crate::store::open_with_disk;
use crate::{OpenError, StoreEvent};

const SEED: u64 = 5;

/// The result of a run: the last confirmed entry, and the error text if something failed.
struct Outcome {
    durable: u64,
    error: Option<String>,
}

/// Handles events until all entries are durable and no checkpoint is running. Returns the error if the store
/// fails.
pub(super) fn wait_until_idle(harness: &mut Harness) -> Option<String> {
    let last = harness.last.index;
    while harness.journal.durable_index() < last || harness.store.checkpoint_running() {
        let event = harness.events.blocking_recv()?;
        if let StoreEvent::Failed { error: message }
        | StoreEvent::Damaged { error: message }
        | StoreEvent::BadValue { error: message } = event
        {
            return Some(message);
        }
        harness.handle(&event);
    }
    None
}

/// Exercises restarts, segment rollover, checkpoints, purges and a torn tail, until the first failure.
fn run(disk: &FaultyDisk, path: &Path) -> Outcome {
    let mut durable = 0;
    for start in 1..=3_u64 {
        if start == 2 {
            tear(path);
        }
        let opened = match open_with_disk(Arc::new(disk.clone()), path, &options()) {
            Ok(opened) => opened,
            Err(error) => return Outcome { durable, error: Some(error.to_string()) },
        };
        // Replay reads the journal, so it can fail too.
        let mut harness = match Harness::try_new(opened, SEED) {
            Ok(harness) => harness,
            Err(error) => return Outcome { durable, error: Some(error.to_string()) },
        };
        for _ in 0..2 {
            (0..20).for_each(|_| harness.step());
            harness.begin_checkpoint();
            let error = wait_until_idle(&mut harness);
            durable = durable.max(harness.journal.durable_index());
            if error.is_some() {
                return Outcome { durable, error };
            }
        }
        // Blob garbage collection runs after a checkpoint, and may fail late.
        let Harness { journal, store, mut events, .. } = harness;
        drop((journal, store));
        while let Ok(event) = events.try_recv() {
            if let StoreEvent::Failed { error: message }
            | StoreEvent::Damaged { error: message }
            | StoreEvent::BadValue { error: message } = event
            {
                return Outcome { durable, error: Some(message) };
            }
        }
    }
    Outcome { durable, error: None }
}

/// Writes garbage after the last record, like a torn write.
fn tear(path: &Path) {
    let mut segments: Vec<_> =
        fs::read_dir(path.join("journal")).unwrap().map(|entry| entry.unwrap().path()).collect();
    segments.retain(|path| path.extension().is_some_and(|it| it == "seg"));
    segments.sort();
    let last = segments.pop().unwrap();
    let bytes = fs::read(&last).unwrap();
    let end = bytes.iter().rposition(|&byte| byte != 0).unwrap() + 64;
    let file = OpenOptions::new().write(true).open(last).unwrap();
    std::os::unix::fs::FileExt::write_all_at(&file, &[0xa5; 99], end.try_into().unwrap()).unwrap();
}

/// Fails disk operations one at a time, including those at startup.
#[test]
fn any_failed_operation_is_reported_and_loses_nothing() {
    let whole = tempfile::tempdir().unwrap();
    let faulty = FaultyDisk::default();
    let outcome = run(&faulty, &whole.path().join("data"));
    assert_eq!((outcome.durable, outcome.error), (120, None));
    let done = faulty.operations();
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
    // Sample every ninth operation, plus the first of each kind on each file.
    let seen = |at: usize| done[..at].contains(&done[at]);
    let mut injected = 0;
    for at in (0..done.len()).filter(|&at| !seen(at) || at % 9 == 0).step_by(scaled(8, 1)) {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("data");
        let faulty = FaultyDisk::failing_after(at);
        let Outcome { durable, error } = run(&faulty, &path);
        let Some((operation, file)) = faulty.failed_operation() else { continue };
        injected += 1;
        if let Some(error) = error {
            // A blob file that the disk cannot read is damage.
            let is_unreadable = operation == Operation::Read && error.contains("the disk cannot read it");
            assert!(error.contains("Input/output error") || is_unreadable, "{operation:?}: {error}");
            let path_in_error =
                if operation == Operation::SyncDirectory { &file } else { file.parent().unwrap() };
            assert!(
                error.contains(path_in_error.to_str().unwrap()),
                "{operation:?} of {}: {error}",
                file.display()
            );
            assert!(!error.contains("panicked"), "{operation:?}: {error}");
        } else {
            // The mark has two slots, so that one may be unreadable.
            let is_slot = operation == Operation::Read && file.ends_with("journal/mark");
            assert!(is_slot, "operation {at}, {operation:?} of {}: no failure was reported", file.display());
        }
        let mut harness = Harness::open(&path, SEED);
        assert!(harness.last.index >= durable, "{operation:?} of {} lost entries", file.display());
        assert_eq!(harness.model, expected(SEED, harness.last.index));
        harness.check();
        harness.step();
        harness.synced();
    }
    assert!(injected > scaled(4, 40), "only {injected} operations failed");
}

/// Confirmed data is intact, so the error must not send anybody looking for a backup.
#[test]
fn full_disk_is_reported_as_such_at_startup_and_at_runtime() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("data");
    let disk = FaultyDisk::default();
    disk.fail_with_enospc();
    let mut harness =
        Harness::try_new(open_with_disk(Arc::new(disk.clone()), &path, &options()).unwrap(), SEED)
            .unwrap_or_else(|error| panic!("{error}"));
    disk.fail_next(Operation::SyncData);
    harness.step();
    let running = wait_until_idle(&mut harness).expect("it fails");
    drop(harness);
    disk.fail_next(Operation::SyncAll);
    let starting = open_with_disk(Arc::new(disk), &path, &options()).unwrap_err().to_string();
    for error in [running, starting] {
        assert!(
            error.contains("No space left") && error.contains("The disk is full; nothing is damaged"),
            "{error}"
        );
        assert_eq!(error.matches("The disk is full").count(), 1, "{error}");
    }
}

/// An earlier process may have been killed between creating a directory and fsyncing its parent.
#[test]
fn existing_directories_are_synced_on_open() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("data");
    drop(open_with_disk(Arc::new(OsEnv), &path, &options()).unwrap());
    let faulty = FaultyDisk::default();
    drop(open_with_disk(Arc::new(faulty.clone()), &path, &options()).unwrap());
    let done = faulty.operations();
    for synced in [directory.path(), &path, &path.join("journal"), &path.join("state")] {
        let synced = (Operation::SyncDirectory, synced.to_owned());
        assert!(done.contains(&synced), "{synced:?} is not among {done:?}");
    }
}

/// sled fsyncs on close, which would retry the failed fsync.
#[test]
fn sled_stays_open_after_a_failure() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    let opened = Directory::open(Arc::new(OsEnv), path, 4 << 20).unwrap();
    let state = StateDb::open(opened, &options()).unwrap();
    let blobs = path.join("state/blobs");
    fs::remove_dir(&blobs).unwrap();
    let error = state.persist().unwrap_err().to_string();
    assert!(error.contains("fsync blobs"), "{error}");
    fs::create_dir(&blobs).unwrap();
    let again = state.persist().unwrap_err().to_string();
    assert!(again.contains("an earlier write or fsync"), "a failed fsync must not be retried: {again}");
    drop(state);
    let error =
        sled::Config::new().path(path.join("state")).segment_size(4 << 20).open().unwrap_err().to_string();
    assert!(error.contains("lock"), "it was closed: {error}");
}

/// A reader may hit the failure before the owner has seen `StoreEvent::Failed`.
#[test]
fn readers_get_the_cause_of_a_failed_database_swap() {
    let directory = tempfile::tempdir().unwrap();
    let opened = Directory::open(Arc::new(OsEnv), directory.path(), 4 << 20).unwrap();
    let state = Arc::new(StateDb::open(opened, &options()).unwrap());
    let shared = SharedStateDb::new(Arc::clone(&state));
    drop(shared.get().unwrap());
    let refused = shared.replace(state, |state| {
        let error = std::io::Error::other("the disk is on fire");
        Err(OpenError::Io { action: "open", path: state.path().to_owned(), error })
    });
    assert!(refused.is_err());
    let error = shared.get().unwrap_err().to_string();
    assert!(error.contains("the disk is on fire"), "{error}");
}
