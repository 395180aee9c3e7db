//! The format of directories and backups follows the cluster version, and never the binary.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use bbq_types::ClusterVersion;

use super::backup::{begin, read};
use super::faults::wait_until_idle;
use super::lifecycle::create;
use super::model::{Harness, options};
use crate::env::{FaultyDisk, Operation};
use crate::{RestoreError, install_snapshot, open_with_disk, restore, set_aside, stage_snapshot, verify};

const TOO_NEW: ClusterVersion = ClusterVersion(ClusterVersion::NEWEST.0 + 1);

fn format_of(root: &Path) -> ClusterVersion {
    let line = fs::read_to_string(root.join("FORMAT")).unwrap();
    ClusterVersion(line.split(' ').nth(2).unwrap().parse().unwrap())
}

/// Writes `home/backup`, of a state at `version`.
fn back_up(home: &Path, version: ClusterVersion) {
    let mut harness = Harness::open(&home.join("source"), 0);
    harness.push(&[create()]);
    harness.model.engine.version = Some(version);
    read(begin(&mut harness), &home.join("backup"), || {});
}

#[test]
fn the_format_rises_before_the_next_entry_and_never_falls() {
    let home = tempfile::tempdir().unwrap();
    let mut harness = Harness::open(home.path(), 0);
    for version in [TOO_NEW, ClusterVersion::BASELINE] {
        harness.journal.raise_format(version);
        harness.push(&[]);
        harness.synced();
        assert_eq!(format_of(home.path()), TOO_NEW);
    }
}

#[test]
fn no_entry_is_written_after_a_format_that_is_not_durable() {
    let home = tempfile::tempdir().unwrap();
    let disk = FaultyDisk::default();
    let mut harness =
        Harness::new(open_with_disk(Arc::new(disk.clone()), home.path(), &options()).unwrap(), 0);
    let old_format = fs::read(home.path().join("FORMAT")).unwrap();
    harness.push(&[]);
    harness.synced();
    let last = harness.last;

    disk.fail_with_enospc();
    disk.fail_next(Operation::SyncDirectory);
    harness.journal.raise_format(TOO_NEW);
    harness.push(&[]);
    let error = wait_until_idle(&mut harness).unwrap();
    assert!(error.contains("FORMAT") && error.contains("The disk is full"), "{error}");
    drop(harness);

    // A power cut undoes the rename.
    fs::rename(home.path().join("FORMAT"), home.path().join("FORMAT.new")).unwrap();
    fs::write(home.path().join("FORMAT"), old_format).unwrap();
    assert_eq!(Harness::open(home.path(), 0).last, last);
}

#[test]
fn restores_snapshots_and_repairs_keep_the_version_of_the_state() {
    for version in (ClusterVersion::BASELINE.0..=ClusterVersion::NEWEST.0).map(ClusterVersion) {
        let home = tempfile::tempdir().unwrap();
        let [backup, restored, follower] =
            ["backup", "restored", "follower"].map(|name| home.path().join(name));
        back_up(home.path(), version);
        restore(&backup, &restored, &options(), |_, _| {}).unwrap();
        assert_eq!(format_of(&restored), version);

        crate::init_directory(&follower, &options()).unwrap();
        let staged = stage_snapshot(&follower, fs::File::open(&backup).unwrap(), &options()).unwrap();
        assert_eq!(format_of(&follower), ClusterVersion::BASELINE);
        install_snapshot(&follower, staged.version, b"config").unwrap();
        assert_eq!(format_of(&follower), version);
        set_aside(&follower, None, &options()).unwrap();
        assert_eq!(format_of(&follower), version);
    }
}

#[test]
fn a_backup_that_is_too_new_creates_nothing() {
    let home = tempfile::tempdir().unwrap();
    back_up(home.path(), TOO_NEW);
    let parent = home.path().join("parent");
    let error =
        restore(&home.path().join("backup"), &parent.join("data"), &options(), |_, _| {}).unwrap_err();
    assert!(matches!(error, RestoreError::UnsupportedFormat { found: TOO_NEW, .. }), "{error}");
    assert!(error.to_string().contains("too old"), "{error}");
    assert!(!parent.exists());
}

#[test]
fn a_backup_that_is_too_new_can_be_verified() {
    let home = tempfile::tempdir().unwrap();
    back_up(home.path(), TOO_NEW);
    let file = home.path().join("backup");
    assert_eq!(verify(&file, |_, _| {}).unwrap().version, TOO_NEW);

    let bytes = fs::read(&file).unwrap();
    fs::write(&file, &bytes[..bytes.len() - 1]).unwrap();
    assert!(matches!(verify(&file, |_, _| {}), Err(RestoreError::Damaged { .. })));
}
