//! Backups taken under load, and restoring them.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use bbq_types::{LogId, WallTime};
use tokio::sync::oneshot;

use super::model::{Harness, expected, options, random_below};
use super::scaled;
use crate::backup::fuzzing::{RepairLevel, repair_checksums, restore as restore_in_memory};
use crate::{Backup, BackupRequest, ReadError, RestoreError, StoreOptions, restore, stage_snapshot, verify};

fn request(reply: oneshot::Sender<Result<Backup, ReadError>>) -> BackupRequest {
    BackupRequest {
        data_pin: Arc::new(()),
        journal_pin: None,
        created_at: WallTime(7),
        cluster_id: 0,
        messages_bytes: 0,
        reply,
    }
}

/// Takes a checkpoint and begins a backup of it.
pub(super) fn begin(harness: &mut Harness) -> Backup {
    let (reply, mut begun) = oneshot::channel();
    harness.store.request_backup(request(reply));
    assert!(harness.store.checkpoint_due(), "a backup does not wait for changes");
    harness.checkpoint();
    begun.try_recv().unwrap().unwrap()
}

/// Writes a backup to `file`, calling `between` after each read.
pub(super) fn read(mut backup: Backup, file: &Path, mut between: impl FnMut()) {
    let mut bytes = Vec::new();
    while let Some(piece) = backup.next_bytes().unwrap() {
        bytes.extend_from_slice(&piece);
        between();
    }
    fs::write(file, bytes).unwrap();
}

/// Asserts that the restored directory holds the state after `last` and accepts further entries.
fn assert_state_after(directory: &Path, seed: u64, last: LogId) {
    let mut harness = Harness::open(directory, seed);
    let mut model = expected(seed, last.index);
    assert!(harness.model.engine.epoch.0 >= model.engine.epoch.0 + (1 << 16));
    model.engine.epoch = harness.model.engine.epoch;
    assert_eq!((harness.last, &harness.model), (last, &model));
    harness.check();
    for _ in 0..100 {
        harness.step();
    }
    harness.checkpoint();
    harness.check();
}

/// Messages are published, settled, purged and deleted while the backup is read.
#[test]
fn backup_under_load_holds_the_state_at_one_entry() {
    for seed in 0..scaled(1, 6) {
        let directory = tempfile::tempdir().unwrap();
        let mut harness = Harness::open(&directory.path().join("data"), seed);
        for index in 0..600 {
            harness.step();
            if random_below(seed, index, 90, 40) == 0 {
                harness.checkpoint();
            }
        }
        let backup = begin(&mut harness);
        let last = harness.last;
        let file = directory.path().join("backup");
        let mut pieces = 0;
        read(backup, &file, || {
            pieces += 1;
            for _ in 0..200 {
                harness.step();
            }
            harness.checkpoint();
        });
        assert!(pieces >= 4, "seed {seed}: {pieces} reads are too few to interleave with writes");
        harness.check();
        let info = verify(&file, |_, _| {}).unwrap();
        assert_eq!((info.applied, info.created_at), (last, WallTime(7)));
        assert_eq!(info.bytes, fs::metadata(&file).unwrap().len());
        let restored = directory.path().join("restored");
        assert_eq!(restore(&file, &restored, &options(), |_, _| {}).unwrap(), info);
        assert_state_after(&restored, seed, last);
        // The removals that the backup delayed must not remove live data.
        for _ in 0..200 {
            harness.step();
        }
        harness.checkpoint();
        harness.check();
    }
}

/// A follower may need a snapshot before the next checkpoint can commit. The snapshot must keep what that
/// checkpoint removes.
#[test]
fn backup_of_the_last_checkpoint_works_while_the_next_waits_for_a_commit() {
    for seed in 0..scaled(2, 4) {
        let directory = tempfile::tempdir().unwrap();
        let mut harness = Harness::open(&directory.path().join("data"), seed);
        (0..600).for_each(|_| harness.step());
        harness.checkpoint();
        let last = harness.last;
        harness.journal.commit(last.index);
        (0..600).for_each(|_| harness.step());
        harness.begin_checkpoint();
        let (reply, begun) = oneshot::channel();
        harness.store.back_up_last_checkpoint(request(reply));
        let backup = begun.blocking_recv().unwrap().unwrap();
        harness.journal.commit(harness.last.index);
        harness.until(|store| !store.checkpoint_running());
        let file = directory.path().join("backup");
        read(backup, &file, || {});
        let restored = directory.path().join("restored");
        restore(&file, &restored, &options(), |_, _| {}).unwrap();
        assert_state_after(&restored, seed, last);
    }
}

#[test]
fn backup_of_an_empty_store_can_be_restored() {
    let directory = tempfile::tempdir().unwrap();
    let mut harness = Harness::open(&directory.path().join("data"), 1);
    harness.step();
    let backup = begin(&mut harness);
    let file = directory.path().join("backup");
    read(backup, &file, || {});
    let restored = directory.path().join("restored");
    fs::create_dir(&restored).unwrap();
    restore(&file, &restored, &options(), |_, _| {}).unwrap();
    assert_state_after(&restored, 1, harness.last);
}

#[test]
fn damaged_backup_is_rejected_and_leaves_no_directory() {
    let directory = tempfile::tempdir().unwrap();
    let mut harness = Harness::open(&directory.path().join("data"), 2);
    for _ in 0..300 {
        harness.step();
    }
    let backup = begin(&mut harness);
    let file = directory.path().join("backup");
    let restored = directory.path().join("restored");
    let mut ends = vec![0];
    let mut bytes = Vec::new();
    let mut backup = backup;
    while let Some(piece) = backup.next_bytes().unwrap() {
        bytes.extend_from_slice(&piece);
        ends.push(bytes.len());
    }
    ends.pop();
    let assert_rejected = |damaged: &[u8], what: &str| {
        fs::write(&file, damaged).unwrap();
        let error = restore(&file, &restored, &options(), |_, _| {}).unwrap_err();
        let known = matches!(error, RestoreError::Damaged { .. } | RestoreError::NotABackup { .. });
        assert!(known, "{what}: {error}");
        let left: Vec<_> = fs::read_dir(directory.path()).unwrap().map(|e| e.unwrap().file_name()).collect();
        assert_eq!(left.len(), 2, "{what}: expected only the original directory and the file: {left:?}");
    };
    for end in ends {
        assert_rejected(&bytes[..end], "truncated at a block boundary");
    }
    assert_rejected(&bytes[..bytes.len() - 1], "truncated by one byte");
    for n in 0..12 {
        let offset = usize::try_from(random_below(3, n, 0, u64::try_from(bytes.len()).unwrap())).unwrap();
        bytes[offset] ^= 0x10;
        assert_rejected(&bytes, &format!("byte {offset}"));
        bytes[offset] ^= 0x10;
    }
    for offset in (0..bytes.len()).step_by(bytes.len() / 300) {
        bytes[offset] ^= 1;
        fs::write(&file, &bytes).unwrap();
        assert!(verify(&file, |_, _| {}).is_err(), "byte {offset}");
        bytes[offset] ^= 1;
    }
}

#[test]
fn restore_rejects_a_non_empty_directory() {
    let directory = tempfile::tempdir().unwrap();
    let mut harness = Harness::open(&directory.path().join("data"), 1);
    harness.step();
    let backup = begin(&mut harness);
    let file = directory.path().join("backup");
    read(backup, &file, || {});
    let error = restore(&file, &directory.path().join("data"), &options(), |_, _| {}).unwrap_err();
    assert!(matches!(&error, RestoreError::NotEmpty { .. }), "{error}");
    assert!(error.to_string().contains("new or empty directory"), "{error}");
    // Leftovers of a killed restore don't block the next one.
    fs::create_dir_all(directory.path().join(".new.restoring/state")).unwrap();
    restore(&file, &directory.path().join("new"), &options(), |_, _| {}).unwrap();
    assert!(!directory.path().join(".new.restoring").exists());
}

#[test]
fn a_restore_is_refused_while_another_writes_to_the_same_directory() {
    let directory = tempfile::tempdir().unwrap();
    let mut harness = Harness::open(&directory.path().join("data"), 1);
    harness.step();
    let [file, new, empty] = ["backup", "new", "empty"].map(|name| directory.path().join(name));
    read(begin(&mut harness), &file, || {});
    fs::create_dir(&empty).unwrap();
    for target in [new, empty] {
        let overlap = |_, _| {
            let second = restore(&file, &target, &options(), |_, _| {});
            assert!(matches!(second, Err(RestoreError::InProgress { .. })), "{second:?}");
        };
        restore(&file, &target, &options(), overlap).unwrap();
        assert_eq!(crate::open(&target, &options()).unwrap().snapshot.applied, harness.last);
    }
}

#[test]
fn restore_fills_a_new_volume_even_after_an_interrupted_attempt() {
    let directory = tempfile::tempdir().unwrap();
    let mut harness = Harness::open(&directory.path().join("data"), 1);
    harness.step();
    let file = directory.path().join("backup");
    let volume = directory.path().join("volume");
    read(begin(&mut harness), &file, || {});
    for name in ["lost+found", "journal", ".restoring/state", ".restoring/moving"] {
        fs::create_dir_all(volume.join(name)).unwrap();
    }
    for name in ["FORMAT", "moving/FORMAT", "moving/ca.key", "moving/journal", "moving/state"] {
        fs::write(volume.join(".restoring").join(name), "").unwrap();
    }
    fs::write(volume.join("ca.key"), "").unwrap();
    assert!(crate::open(&volume, &options()).is_err(), "half a restore is not served");
    restore(&file, &volume, &options(), |_, _| {}).unwrap();
    assert!(!volume.join("ca.key").exists());
    assert!(volume.join("lost+found").is_dir() && !volume.join(".restoring").exists());
    assert_eq!(crate::open(&volume, &options()).unwrap().snapshot.applied, harness.last);
}

#[test]
fn a_restore_that_cannot_move_its_last_file_takes_back_only_its_own_files() {
    let volume = tempfile::tempdir().unwrap();
    let volume = volume.path();
    let build = |temporary: &Path| {
        for name in ["FORMAT", "ca.key", "old-ca.pem", "old-server.key", "taken"] {
            fs::write(temporary.join(name), "").unwrap();
        }
        // A file cannot replace a directory.
        fs::create_dir(volume.join("taken")).unwrap();
        Ok::<_, RestoreError>(())
    };
    let error = crate::restore_by(build, &|_| Ok(()), Path::new("backup"), volume).unwrap_err();
    assert!(error.to_string().contains("taken"), "{error}");
    let left: Vec<_> = fs::read_dir(volume).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    assert_eq!(left, ["taken"]);
}

/// Tests the fuzz target itself: with repaired checksums, a mutated file must reach recovery and the reader.
#[test]
fn repaired_checksums_let_fuzzed_backups_reach_the_reader() {
    let directory = tempfile::tempdir().unwrap();
    let mut harness = Harness::open(&directory.path().join("data"), 2);
    for _ in 0..300 {
        harness.step();
    }
    let file = directory.path().join("backup");
    read(begin(&mut harness), &file, || {});
    let mut bytes = fs::read(&file).unwrap();
    let whole = restore_in_memory(&bytes).expect("the unmodified backup restores");
    assert!(whole > 10, "{whole} messages are too few");
    for level in [RepairLevel::File, RepairLevel::Rows] {
        assert_eq!(restore_in_memory(&repair_checksums(&bytes, level)), Some(whole), "{level:?}");
    }
    // A flipped bit in a chunk is caught by the file's or the chunk's checksum, unless both are repaired.
    let chunk = bytes.windows(7).position(|window| window == b"\x06chunks").unwrap() + 40;
    let mut unnoticed = 0;
    for offset in (chunk..chunk + 100).step_by(scaled(5, 1)) {
        bytes[offset] ^= 1;
        assert_eq!(restore_in_memory(&bytes), None, "byte {offset}");
        assert_eq!(restore_in_memory(&repair_checksums(&bytes, RepairLevel::File)), None, "byte {offset}");
        unnoticed +=
            u32::from(restore_in_memory(&repair_checksums(&bytes, RepairLevel::Rows)) == Some(whole));
        bytes[offset] ^= 1;
    }
    assert!(unnoticed > scaled(1, 10), "only {unnoticed} mutations got past the checksums");
}

#[test]
fn interrupted_snapshot_leaves_nothing_staged() {
    let root = tempfile::tempdir().unwrap();
    stage_snapshot(root.path(), &b"BBQ"[..], &StoreOptions::default()).unwrap_err();
    assert_eq!(std::fs::read_dir(root.path()).unwrap().count(), 0);
}
