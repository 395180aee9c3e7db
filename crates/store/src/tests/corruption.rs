//! Bit flips and stale rows in a stopped server's files.
//!
//! The store may refuse to open, fail a read, or drop and report a torn journal tail. It must never return
//! wrong content, and `check` must report whatever damage is visible.

use std::collections::BTreeMap;
use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bbq_types::{Command, QueueId, Sequence};

use super::crash::copy;
use super::lifecycle::{create, publish};
use super::model::{Harness, Model, Queue, content, cursor, expected, options, random_below};
use super::pages::settle;
use super::scaled;
use crate::check::{Report, check};
use crate::directory::Directory;
use crate::env::disk::OsEnv;
use crate::env::tree::Tree;
use crate::state::StateDb;
use crate::{Lookup, open};

const SEED: u64 = 7;

/// The result of opening and reading a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// Opening or a read failed with this error.
    Rejected(String),
    /// A live message was not found, which stops the broker.
    Missing,
    /// A message has the wrong content.
    Wrong,
    /// Entries at the end of the journal were dropped and reported as a torn tail.
    Torn,
    /// Everything is intact.
    Intact,
}

/// Creates a directory with `entries` entries and periodic checkpoints, optionally restarting halfway.
fn directory(path: &Path, entries: u64, reopened: bool) {
    let mut harness = Harness::open(path, SEED);
    for entry in 1..=entries {
        harness.step();
        if entry % 97 == 0 {
            harness.checkpoint();
        }
        if reopened && entry == entries / 2 {
            drop(harness);
            harness = Harness::open(path, SEED);
        }
    }
    harness.synced();
}

/// Opens the directory and reads all messages.
fn outcome(path: &Path, entries: u64) -> Outcome {
    let harness = match open(path, &options()).and_then(|opened| Harness::try_new(opened, SEED)) {
        Ok(harness) => harness,
        Err(error) => return Outcome::Rejected(error.to_string()),
    };
    let last = harness.last.index;
    assert_eq!(harness.model, expected(SEED, last), "the state is not that of entry {last}");
    let read = read(&harness, &harness.model);
    if last < entries {
        let torn = harness.journal.torn_tail().expect("dropped entries must be reported as a torn tail");
        assert_eq!(torn.last_index, last);
        assert!(torn.saved_to.is_file() && torn.bytes > 0);
        return read.err().unwrap_or(Outcome::Torn);
    }
    read.err().unwrap_or(Outcome::Intact)
}

/// Reads every message that is live in the model.
pub(super) fn read(harness: &Harness, model: &Model) -> Result<(), Outcome> {
    for (&id, Queue { record, tracked }) in &model.queues {
        let untracked = (cursor(record).0..record.next_sequence.0).map(Sequence);
        for sequence in tracked.keys().copied().chain(untracked) {
            let message = match harness.store.lookup(id, sequence) {
                Lookup::Hot(message) => Some(message),
                Lookup::Gone => None,
                Lookup::Cold => {
                    let read = harness.store.reader().get_many(id, &[sequence]);
                    read.map_err(|error| Outcome::Rejected(error.to_string()))?.remove(0)
                }
            };
            let message = message.ok_or(Outcome::Missing)?;
            if (message.sequence, &message.content) != (sequence, &content(id, sequence)) {
                return Err(Outcome::Wrong);
            }
        }
    }
    Ok(())
}

fn files(path: &Path) -> Vec<PathBuf> {
    let mut found = vec![path.join("FORMAT")];
    for part in ["journal", "state", "bodies"] {
        let entries = fs::read_dir(path.join(part)).unwrap().map(|entry| entry.unwrap().path());
        found.extend(entries.filter(|path| path.is_file()));
    }
    found.sort_unstable();
    found
}

/// The offsets to corrupt: all of a short file, or `count` samples of the written part of a long one.
fn offsets(bytes: &[u8], count: u64) -> Vec<usize> {
    if bytes.len() < 100 {
        return (0..bytes.len()).step_by(scaled(8, 1)).collect();
    }
    let end = bytes.iter().rposition(|&byte| byte != 0).unwrap_or(0) + 1;
    let offset = |n| usize::try_from(random_below(SEED, n, 20, u64::try_from(end).unwrap())).unwrap();
    let behind = (end + 40).min(bytes.len() - 1);
    (0..count).map(offset).chain([0, end - 1, behind]).collect()
}

fn run_check(path: &Path) -> Report {
    check(path, |_, _| {}).unwrap()
}

/// Flips one bit. Returns the kind of outcome and the expectations that it violates.
fn try_flip(what: &str, damaged: &Path, entries: u64, flip: impl Fn()) -> (&'static str, Vec<String>) {
    flip();
    let Ok(outcome) = catch_unwind(AssertUnwindSafe(|| outcome(damaged, entries))) else {
        return ("wrong", vec![format!("{what}: see above")]);
    };
    flip();
    let Ok(report) = catch_unwind(|| run_check(damaged)) else {
        return ("wrong", vec![format!("{what}: the check, see above")]);
    };
    let mut wrong = Vec::new();
    let mut expect = |condition: bool, rule: &str| {
        if !condition {
            wrong.push(format!("{what}: {outcome:?}: {rule}: {report:?}"));
        }
    };
    let kind = match &outcome {
        Outcome::Rejected(message) => {
            let named = [
                "FORMAT",
                "journal",
                "/state",
                "conf",
                "snap.",
                "chunks",
                "parts",
                ".bodies",
                "db is damaged",
            ];
            expect(named.iter().any(|name| message.contains(name)), "the error names the location");
            expect(!message.contains("backup"), "the store leaves the remedy for damage to the server");
            expect(report.damage.count > 0, "the check finds damage");
            "refused"
        }
        Outcome::Missing => {
            expect(report.damage.count > 0, "the check finds damage");
            "missing"
        }
        Outcome::Torn => {
            expect(report.leftovers.count > 0, "the check reports the torn tail");
            "torn"
        }
        Outcome::Wrong => {
            expect(false, "wrong content is never returned");
            "wrong"
        }
        Outcome::Intact => "whole",
    };
    (kind, wrong)
}

/// Flips bits one at a time in each file whose name contains `only`, and counts the outcomes per file.
fn flips(
    entries: u64,
    reopened: bool,
    count: u64,
    only: &str,
) -> BTreeMap<String, BTreeMap<&'static str, u64>> {
    let home = tempfile::tempdir().unwrap();
    let intact = home.path().join("whole");
    let damaged = home.path().join("damaged");
    directory(&intact, entries, reopened);
    let report = run_check(&intact);
    assert_eq!(report.damage.items, [], "the intact directory");
    assert_eq!((report.last.index, report.applied.index), (entries, entries / 97 * 97));
    let mut tallies: BTreeMap<String, BTreeMap<&'static str, u64>> = BTreeMap::new();
    let mut wrong = Vec::new();
    for file in files(&intact) {
        let name = file.strip_prefix(&intact).unwrap().to_str().unwrap().to_owned();
        if !name.contains(only) {
            continue;
        }
        let bytes = fs::read(&file).unwrap();
        for (n, offset) in offsets(&bytes, count).into_iter().enumerate() {
            let bit = random_below(SEED, u64::try_from(n).unwrap(), 21, 8);
            let flip = || {
                let _ = fs::remove_dir_all(&damaged);
                copy(&intact, &damaged);
                let mut bytes = bytes.clone();
                bytes[offset] ^= 1 << bit;
                fs::write(damaged.join(&name), bytes).unwrap();
            };
            let (kind, more) =
                try_flip(&format!("{name}, byte {offset}, bit {bit}"), &damaged, entries, flip);
            wrong.extend(more);
            *tallies.entry(name.clone()).or_default().entry(kind).or_default() += 1;
        }
    }
    println!("{tallies:#?}");
    for (name, kinds) in &tallies {
        // These files are fully checksummed, so every flip must be rejected.
        let intact = ["state/conf", "state/snap."].iter().any(|begin| name.starts_with(begin));
        assert!(!intact || kinds.keys().all(|kind| *kind == "refused"), "{name}: {kinds:?}");
    }
    assert!(wrong.is_empty(), "{}:\n{}", wrong.len(), wrong.join("\n"));
    tallies
}

#[test]
fn a_flipped_bit_is_never_served() {
    flips(400, false, scaled(2, 40), "");
}

#[test]
fn a_flipped_bit_is_never_served_after_a_restart() {
    flips(400, true, scaled(2, 40), "");
}

/// With several segments in its log, sled takes the data after a corrupt spot for the remains of a reused
/// segment and silently skips it.
#[test]
fn a_flipped_bit_in_the_middle_of_the_state_is_never_served() {
    let tallies = flips(1600, false, scaled(4, 60), "state/db");
    assert!(tallies["state/db"]["refused"] > 0);
}

/// Page checksums can't detect an intact row from an earlier checkpoint.
#[test]
fn rows_of_an_earlier_checkpoint_are_detected() {
    let home = tempfile::tempdir().unwrap();
    let early = home.path().join("early");
    let late = home.path().join("late");
    let queue = QueueId(0);
    let mut harness = Harness::open(&late, SEED);
    harness.push(&[create(), publish(1, 20)]);
    harness.push(&[harness.model.lease_command(queue, 10, 0)]);
    harness.push(&[Command::PageOut { queue, sequences: (1..=5).map(Sequence).collect() }]);
    harness.checkpoint();
    harness.push(&harness.model.page_in_where(queue, |entry| entry.sequence.0 <= 2));
    harness.checkpoint();
    drop(harness);
    copy(&late, &early);
    let mut harness = Harness::open(&late, SEED);
    settle(&mut harness, &[1, 3, 6].map(Sequence));
    harness.push(&[publish(21, 1)]);
    harness.checkpoint();
    drop(harness);
    let state = |path: &Path| {
        StateDb::open(Directory::open(Arc::new(OsEnv), path, 4 << 20).unwrap(), &options()).unwrap()
    };
    let rows = |tree: &Tree| tree.iter().map(Result::unwrap).collect::<Vec<_>>();
    let early = state(&early);
    for name in ["queues", "records", "acquired", "page_records", "paged", "paged_in"] {
        let pick = |state: &StateDb| state.tree(name).unwrap();
        let path = home.path().join(name);
        copy(&late, &path);
        let damaged = state(&path);
        let now: BTreeMap<_, _> = rows(&pick(&damaged)).into_iter().collect();
        let changed = |(key, old): &(sled::IVec, sled::IVec)| now.get(key).is_some_and(|now| now != old);
        let (key, old) = rows(&pick(&early)).into_iter().find(changed).unwrap();
        pick(&damaged).insert(key, old).unwrap();
        damaged.persist().unwrap();
        drop(damaged);
        let error = open(&path, &options()).unwrap_err().to_string();
        assert!(error.contains(name) && error.contains("older"), "{error}");
    }
    Harness::open(&late, SEED).check();
}
