//! The directory of a cluster node: the durable mark, the agreement between its files, and every kind of
//! damage to each of them.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bbq_types::LogId;
use tempfile::TempDir;

use super::backup;
use super::corruption::{Outcome, read};
use super::crash::copy;
use super::model::{Harness, expected, options};
use crate::check::{Report, check};
use crate::env::FaultyDisk;
use crate::{
    MirroredFile, OpenError, Opened, StoreEvent, StoreOptions, Vote, install_snapshot, open, open_with_disk,
    restore, stage_snapshot,
};

const SEED: u64 = 7;

/// Opens a node, and appends `entries` committed entries in `term`, with a checkpoint at every 50th.
fn run_term(path: &Path, term: u64, entries: u64) -> Harness {
    run_term_on(Harness::open(path, SEED), term, entries)
}

fn run_term_on(mut harness: Harness, term: u64, entries: u64) -> Harness {
    let reader = harness.journal.reader();
    let mut votes = reader.open_vote_file().unwrap();
    reader.open_cluster_config().unwrap().0.write(&term.to_be_bytes()).unwrap();
    votes.save(Vote { term, node: 1 }).unwrap();
    harness.last.term = term;
    for _ in 0..entries {
        harness.step();
        harness.journal.commit(harness.last.index);
        if harness.last.index.is_multiple_of(50) {
            harness.checkpoint();
        }
    }
    harness.synced();
    harness
}

/// A stopped node, and a copy of it from the end of the previous term.
struct Node {
    home: TempDir,
    last: LogId,
}

impl Node {
    fn new(entries_per_term: u64) -> Self {
        let home = tempfile::tempdir().unwrap();
        let path = home.path().join("node");
        drop(run_term(&path, 1, entries_per_term));
        copy(&path, &home.path().join("older"));
        let last = run_term(&path, 2, entries_per_term).last;
        Self { home, last }
    }

    fn path(&self) -> PathBuf {
        self.home.path().join("node")
    }

    fn older(&self) -> PathBuf {
        self.home.path().join("older")
    }

    /// A fresh copy of the node, which replaces the previous one.
    fn scratch(&self) -> PathBuf {
        let path = self.home.path().join("scratch");
        _ = fs::remove_dir_all(&path);
        copy(&self.path(), &path);
        path
    }

    fn restore_older(&self, path: &Path, names: &[&str]) {
        for name in names {
            fs::copy(self.older().join(name), path.join(name)).unwrap();
        }
    }
}

/// All files under `root`, relative to it.
fn files(root: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(root).unwrap().map(Result::unwrap) {
        let name = PathBuf::from(entry.file_name());
        if entry.path().is_dir() {
            found.extend(files(&entry.path()).into_iter().map(|file| name.join(file)));
        } else {
            found.push(name);
        }
    }
    found.sort_unstable();
    found
}

/// The files with `extension`, oldest first.
fn files_with(root: &Path, extension: &str) -> Vec<PathBuf> {
    let found = files(root).into_iter().filter(|file| file.extension().is_some_and(|it| it == extension));
    found.map(|file| root.join(file)).collect()
}

/// The length of `bytes` without trailing zeros.
fn written_length(bytes: &[u8]) -> usize {
    bytes.iter().rposition(|&byte| byte != 0).map_or(0, |last| last + 1)
}

fn rewrite(file: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(file).unwrap();
    change(&mut bytes);
    fs::write(file, bytes).unwrap();
}

fn append_garbage(path: &Path) {
    rewrite(files_with(path, "seg").last().unwrap(), |bytes| {
        let end = written_length(bytes) + 100;
        bytes.resize(bytes.len().max(end + 1), 0);
        bytes[end] = 1;
    });
}

/// Opens an undamaged node, and returns its last entry.
#[track_caller]
fn last_id(path: &Path) -> LogId {
    open(path, &options()).unwrap().journal.last_id()
}

fn run_check(path: &Path) -> Report {
    check(path, |_, _| {}).unwrap()
}

/// Asserts that both `check` and `open` find damage, and that the error contains `text`.
#[track_caller]
fn assert_damage(path: &Path, text: &str) {
    let report = run_check(path);
    assert!(report.damage.count > 0, "{text}: {report:?}");
    let error = open(path, &options()).map(drop).unwrap_err();
    assert!(error.is_damage() && error.to_string().contains(text), "{text}: {error}");
}

/// The damaged versions of a file. `None` stands for a missing file.
fn damaged_versions(bytes: &[u8], older: Option<Vec<u8>>) -> Vec<(&'static str, Option<Vec<u8>>)> {
    let written = written_length(bytes).max(1);
    let flipped = |at: usize| {
        let mut bytes = bytes.to_vec();
        bytes.iter_mut().skip(at).take(1).for_each(|byte| *byte ^= 1);
        Some(bytes)
    };
    let mut versions = vec![
        ("flipped at the start", flipped(11)),
        ("flipped in the middle", flipped(written / 2)),
        ("flipped at the end", flipped(written - 1)),
        ("cut in half", Some(bytes[..written / 2].to_vec())),
        ("empty", Some(Vec::new())),
        ("zeroed", Some(vec![0; bytes.len()])),
        ("missing", None),
    ];
    versions.extend(older.map(|older| ("older", Some(older))));
    versions.retain(|(_, version)| version.as_deref() != Some(bytes));
    versions
}

/// Opens a damaged node. Returns what became of the damage, or the rule that was broken.
fn classify(path: &Path, last: LogId, report: &Report) -> Result<&'static str, String> {
    let reported =
        |kind| if report.damage.count > 0 { Ok(kind) } else { Err(format!("{kind}, but not by check")) };
    let harness = match open(path, &options()).and_then(|opened| Harness::try_new(opened, SEED)) {
        Ok(harness) => harness,
        Err(error) if error.is_damage() => return reported("refused"),
        Err(error) => return Err(format!("not classified as damage: {error}")),
    };
    let reader = harness.journal.reader();
    let vote = reader.open_vote_file().unwrap().latest();
    let config = reader.open_cluster_config().unwrap().1;
    if vote != (Vote { term: 2, node: 1 }) || config.as_deref() != Some(&2_u64.to_be_bytes()[..]) {
        return Err(format!("{vote:?}, configuration {config:?}"));
    }
    if harness.model != expected(SEED, harness.last.index) {
        return Err("another state".to_owned());
    }
    match read(&harness, &harness.model) {
        Ok(()) => {}
        Err(Outcome::Wrong) => return Err("another message".to_owned()),
        Err(_) => return reported("found by a read"),
    }
    if harness.journal.read(harness.journal.first_index()).unwrap().any(|record| record.is_err()) {
        return reported("found by a read");
    }
    if harness.last < last { Err(format!("silently ends at {}", harness.last)) } else { Ok("intact") }
}

#[test]
fn damage_to_any_file_is_harmless_repaired_or_reported() {
    let node = Node::new(60);
    assert_eq!(classify(&node.scratch(), node.last, &run_check(&node.scratch())), Ok("intact"));
    let mut kinds = BTreeSet::new();
    let mut wrong = Vec::new();
    for name in files(&node.path()) {
        let bytes = fs::read(node.path().join(&name)).unwrap();
        let is_copy = ["-0", "-1"].iter().any(|suffix| name.to_string_lossy().ends_with(suffix));
        for (how, version) in damaged_versions(&bytes, fs::read(node.older().join(&name)).ok()) {
            let damaged = || {
                let path = node.scratch();
                let file = path.join(&name);
                version.as_ref().map_or_else(|| fs::remove_file(&file), |it| fs::write(&file, it)).unwrap();
                path
            };
            let report = run_check(&damaged());
            let path = damaged();
            let outcome = classify(&path, node.last, &report);
            if is_copy {
                assert!(report.leftovers.items.iter().any(|it| it.file.ends_with(&name)), "{name:?} {how}");
                assert_eq!((&outcome, &fs::read(path.join(&name)).unwrap()), (&Ok("intact"), &bytes));
            }
            match outcome {
                Ok(kind) => _ = kinds.insert(kind),
                Err(rule) => wrong.push(format!("{}, {how}: {rule}", name.display())),
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert_eq!(kinds, ["found by a read", "intact", "refused"].into());
}

#[test]
fn files_that_disagree_are_damage() {
    let node = Node::new(60);
    let vote = ["journal/vote-0", "journal/vote-1"];
    let config = ["journal/config-0", "journal/config-1"];
    for names in [vote, config] {
        let path = node.scratch();
        names.iter().for_each(|name| fs::remove_file(path.join(name)).unwrap());
        assert_damage(&path, "both copies are missing");
        node.restore_older(&path, &names);
        assert_damage(&path, "its newest valid copy is of write");
    }
    let path = node.scratch();
    node.restore_older(&path, &vote);
    fs::remove_file(path.join("journal/mark")).unwrap();
    assert_damage(&path, "its term 1 is older");

    for name in ["journal", "state"] {
        let path = node.scratch();
        fs::remove_dir_all(path.join(name)).unwrap();
        assert_damage(&path, "it is missing");
    }
    let path = node.scratch();
    fs::remove_dir_all(path.join("state")).unwrap();
    fs::create_dir(path.join("state")).unwrap();
    assert_damage(&path, "one at entry 100 had been completed");

    let path = node.scratch();
    rewrite(&path.join("FORMAT"), |bytes| bytes["bbq format ".len()] ^= 1);
    assert_damage(&path, "checksum mismatch");
    fs::remove_file(path.join("FORMAT")).unwrap();
    assert_damage(&path, "it is missing");

    let path = node.scratch();
    rewrite(files_with(&path, "bodies").last().unwrap(), |bytes| _ = bytes.pop());
    assert_damage(&path, "the file is truncated");

    // The checkpoint covers these segments, so recovery does not read their records.
    let path = node.scratch();
    let segment = &files_with(&path, "seg")[1];
    rewrite(segment, |bytes| bytes.truncate(written_length(bytes) - 1));
    assert_damage(&path, "entries between this segment and");
    fs::remove_file(segment).unwrap();
    assert_damage(&path, "entries between this segment and");
}

#[test]
fn lost_tail_or_mark_is_damage_until_a_rescue_reaches_the_configuration() {
    let node = Node::new(10);
    let flip_last_record: fn(&Path) = |path| {
        rewrite(files_with(path, "seg").last().unwrap(), |bytes| {
            let end = written_length(bytes);
            bytes[end - 1] ^= 1;
        });
    };
    let remove_mark: fn(&Path) = |path| fs::remove_file(path.join("journal/mark")).unwrap();
    let rescue = StoreOptions { accepts_lost_tail: true, ..options() };
    for (damage, lost) in [(flip_last_record, 1), (remove_mark, 0)] {
        let path = node.scratch();
        damage(&path);
        let journal = path.join("journal");
        let contents =
            || files(&journal).iter().map(|name| fs::read(journal.join(name)).unwrap()).collect::<Vec<_>>();
        let before = contents();
        assert_damage(&path, "lost its last entries");
        assert!(contents() == before, "the journal has changed");

        drop(open(&path, &rescue).unwrap());
        assert_damage(&path, "lost its last entries");

        let opened = open(&path, &rescue).unwrap();
        opened.journal.reader().open_cluster_config().unwrap();
        drop(opened);
        assert_eq!(last_id(&path).index, node.last.index - lost);
    }
}

#[test]
fn torn_tail_beside_a_torn_slot_of_the_mark_is_not_damage() {
    let node = Node::new(3);
    let path = node.path();
    // The second round passes only if the first has rewritten its slot.
    for slot in [0..4096, 4096..8192] {
        append_garbage(&path);
        rewrite(&path.join("journal/mark"), |bytes| bytes[slot].fill(0xff));
        assert_eq!(run_check(&path).damage.count, 0);
        assert_eq!(last_id(&path), node.last);
    }
}

#[test]
fn idle_journal_syncs_its_mark_without_being_closed() {
    let home = tempfile::tempdir().unwrap();
    let path = home.path().join("node");
    let disk = FaultyDisk::default();
    let activity = disk.watch();
    let opened = open_with_disk(Arc::new(disk), &path, &options()).unwrap();
    let harness = run_term_on(Harness::new(opened, SEED), 1, 3);
    let last = harness.last.index.to_be_bytes();
    // The second slot is written only after an fsync of the first. Its third field is the durable index.
    // Its own fsync follows the write, and ends the last wait.
    while !fs::read(path.join("journal/mark")).unwrap()[4096 + 16..].starts_with(&last) {
        activity.recv_timeout(std::time::Duration::from_secs(60)).expect("the mark is synced");
    }
}

#[test]
fn stale_mark_is_not_damage() {
    let node = Node::new(10);
    node.restore_older(&node.path(), &["journal/mark"]);
    assert_eq!(last_id(&node.path()), node.last);
}

#[test]
fn truncation_is_not_damage_but_the_loss_of_its_segment_is() {
    let node = Node::new(10);
    let path = node.path();
    let mut harness = Harness::open(&path, SEED);
    let before = files_with(&path, "seg");
    harness.journal.truncate(LogId { term: 2, index: 19 });
    drop(harness);
    assert_eq!(last_id(&path).index, 19);
    fs::remove_file(files_with(&path, "seg").iter().find(|it| !before.contains(it)).unwrap()).unwrap();
    assert_damage(&path, "the newest segment is missing");
}

#[test]
fn commit_index_is_recorded_without_a_further_entry() {
    let directory = tempfile::tempdir().unwrap();
    let recorded = || open(directory.path(), &options()).unwrap().journal.recorded_commit_index();
    let mut harness = run_term(directory.path(), 1, 5);
    harness.step();
    harness.synced();
    drop(harness);
    assert_eq!(recorded(), 5);
    let mut harness = Harness::open(directory.path(), SEED);
    harness.journal.commit(6);
    harness.journal.record_commit_index();
    drop(harness);
    assert_eq!(recorded(), 6);
}

#[test]
fn standalone_journal_keeps_its_mark_when_it_gets_a_configuration() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    Harness::open(path, SEED).step();
    append_garbage(path);
    let mut harness = Harness::open(path, SEED);
    assert!(harness.journal.torn_tail().is_some());
    assert!(path.join("journal/mark").exists());
    harness.journal.reader().open_cluster_config().unwrap().0.write(b"config").unwrap();
    harness.step();
    let last = harness.last;
    drop(harness);
    assert_eq!(last_id(path), last, "though it has never voted");
    fs::remove_file(files_with(path, "seg").pop().unwrap()).unwrap();
    assert_damage(path, "lost its last entries");
}

#[test]
fn interrupted_conversion_to_a_cluster_is_not_damage() {
    let home = tempfile::tempdir().unwrap();
    let standalone = home.path().join("standalone");
    let path = home.path().join("node");
    Harness::open(&standalone, SEED).step();
    let convert = |disk: &FaultyDisk| {
        _ = fs::remove_dir_all(&path);
        copy(&standalone, &path);
        let opened = open_with_disk(Arc::new(disk.clone()), &path, &options()).ok()?;
        let opening = disk.operations().len();
        opened.journal.reader().open_cluster_config().ok()?.0.write(b"config").ok().map(|()| opening)
    };
    let disk = FaultyDisk::default();
    let opening = convert(&disk).unwrap();
    for successes in opening..disk.operations().len() {
        convert(&FaultyDisk::failing_after(successes));
        assert_eq!(last_id(&path).index, 1, "after {successes} operations");
    }
}

/// Stages a snapshot of `harness` in `path`, installs it and opens the result.
fn install(harness: &mut Harness, file: &Path, path: &Path) -> Result<Opened, OpenError> {
    backup::read(backup::begin(harness), file, || {});
    stage_snapshot(path, std::fs::File::open(file).unwrap(), &options()).unwrap();
    install_snapshot(path, bbq_types::ClusterVersion::BASELINE, b"config")?;
    open(path, &options())
}

#[test]
fn installed_snapshot_has_a_mark_and_a_vote_of_at_least_its_term() {
    let node = Node::new(5);
    let file = node.home.path().join("snapshot");
    let leader = node.home.path().join("leader");
    let mut leader = run_term(&leader, 2, 20);
    let mut vote_after = |damage: &dyn Fn(&Path)| {
        let path = node.scratch();
        fs::remove_file(path.join("journal/mark")).unwrap();
        damage(&path);
        let journal = install(&mut leader, &file, &path).unwrap().journal;
        assert_eq!(journal.recorded_commit_index(), 20);
        journal.reader().open_vote_file().unwrap().latest()
    };
    assert_eq!(vote_after(&|_| {}), Vote { term: 2, node: 1 });
    let no_vote = Vote { term: 2, node: 0 };
    assert_eq!(vote_after(&|path| node.restore_older(path, &["journal/vote-0", "journal/vote-1"])), no_vote);
    assert_eq!(vote_after(&|path| fs::remove_dir_all(path.join("journal")).unwrap()), no_vote);
    let empty_both = |path: &Path| {
        MirroredFile::copies(&path.join("journal/vote")).iter().for_each(|it| fs::write(it, "").unwrap());
    };
    assert_eq!(vote_after(&empty_both), no_vote);
}

#[test]
fn interrupted_installation_is_not_damage() {
    let node = Node::new(3);
    let names = ["journal", "state", "bodies"];
    for installed in 0..names.len() {
        // The crash comes between the removal of a live directory and the rename of its replacement.
        let path = node.scratch();
        for name in &names[installed..] {
            fs::rename(path.join(name), path.join(name).with_extension("install")).unwrap();
        }
        fs::write(path.join("install"), "").unwrap();
        assert!(crate::has_cluster_config(&path), "after {installed} renames");
        assert_eq!(run_check(&path).damage.count, 0, "after {installed} renames");
        assert_eq!(last_id(&path), node.last);
    }
}

#[test]
fn config_index_survives_checkpoints_and_snapshots_but_not_a_rollback_or_a_restore() {
    let home = tempfile::tempdir().unwrap();
    let [leader, follower, restored, file] =
        ["leader", "follower", "restored", "snapshot"].map(|name| home.path().join(name));
    let mut harness = run_term(&leader, 1, 5);
    harness.store.record_config_entry(4);
    harness.checkpoint();
    harness.store.record_config_entry(6);
    harness.store.roll_back();
    while harness.store.is_rolling_back() {
        let event = harness.events.blocking_recv().unwrap();
        assert!(!matches!(event, StoreEvent::Failed { .. } | StoreEvent::Damaged { .. }), "{event:?}");
        harness.handle(&event);
    }
    drop(open(&follower, &options()).unwrap());
    assert_eq!(install(&mut harness, &file, &follower).unwrap().snapshot.config_index, 4);
    restore(&file, &restored, &options(), |_, _| {}).unwrap();
    assert_eq!(open(&restored, &options()).unwrap().snapshot.config_index, 0);
    drop(harness);
    assert_eq!(open(&leader, &options()).unwrap().snapshot.config_index, 4);
}
