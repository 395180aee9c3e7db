//! The samples fit into one checkpoint. These tests convert them in many, as a large backup is converted.
//! `tests/release/test_stored_early.py` compares the result with what the old servers showed.

use std::path::Path;
use std::process::Command;

use bbq_store::{Snapshot, StoreOptions};
use bbq_types::WallTime;

use crate::{Archive, Choices, Header, UnknownIds, convert};

fn converted(backup: &Path, options: &StoreOptions) -> Snapshot {
    let header = Header::read(backup).unwrap().unwrap();
    let archive = Archive::open(backup, header, &mut |_| {}).unwrap();
    let choices = Choices {
        keeps_tokens: true,
        old_directory: None,
        unknown_ids: UnknownIds::Stop,
        now: WallTime(0),
        hash_id: |text| xxhash_rust::xxh3::xxh3_128(text.as_bytes()),
    };
    let root = tempfile::tempdir().unwrap();
    convert(&archive, &choices, root.path(), options).unwrap();
    bbq_store::open(root.path(), options).unwrap().snapshot
}

#[test]
fn many_checkpoints_give_the_same_state_as_one() {
    let options = StoreOptions { segment_bytes: 1 << 20, reserve_bytes: 1 << 20, ..StoreOptions::default() };
    for (format, memtable_tracked_max) in [(1, 2), (3, 2), (6, 100), (13, 100)] {
        let sample = format!(
            "{}/../../tests/release/stored/format-{format}/standalone.tar.gz",
            env!("CARGO_MANIFEST_DIR")
        );
        let directory = tempfile::tempdir().unwrap();
        let unpacked = Command::new("tar").args(["-xzf", &sample, "backup"]).current_dir(&directory).status();
        assert!(unpacked.unwrap().success());
        let backup = directory.path().join("backup");

        let one = converted(&backup, &options);
        let many = converted(&backup, &StoreOptions { memtable_tracked_max, ..options.clone() });
        assert!(many.applied.index > one.applied.index + 5, "format {format} took {}", many.applied);
        assert_eq!(many.queues, one.queues, "format {format}");
        assert_eq!(many.tracked, one.tracked, "format {format}");
        assert_eq!(many.pages, one.pages, "format {format}");
    }
}
