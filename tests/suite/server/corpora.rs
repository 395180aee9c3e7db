//! Runs every fuzz target on its corpus in `fuzz/corpus/`, and on mutations of it.

use std::collections::BTreeSet;
use std::fs;
use std::panic::catch_unwind;
use std::path::{Path, PathBuf};

use bbq::fuzzing::{FuzzTarget, TARGETS};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

/// The size limit of all corpora together.
const BYTES_MAX: u64 = 1 << 20;

fn corpora() -> PathBuf {
    bbq_harness::root().join("fuzz/corpus")
}

fn files(directory: &Path) -> Vec<PathBuf> {
    let mut files: Vec<_> = fs::read_dir(directory)
        .unwrap_or_else(|error| panic!("{}: {error}", directory.display()))
        .map(|entry| entry.unwrap().path())
        .collect();
    files.sort_unstable();
    files
}

/// Runs a target, and prints the input if it panics.
fn run(target: FuzzTarget, bytes: &[u8], label: &str) {
    if catch_unwind(|| target(bytes)).is_err() {
        let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        panic!("{label}: {hex}");
    }
}

#[test]
fn no_target_panics_on_its_corpus() {
    let mut bytes = 0;
    for (name, target) in TARGETS {
        let files = files(&corpora().join(name));
        assert!(files.len() >= 3, "{name}: its corpus has {} inputs", files.len());
        for file in files {
            let input = fs::read(&file).unwrap();
            bytes += u64::try_from(input.len()).unwrap();
            run(target, &input, &file.display().to_string());
        }
    }
    assert!(bytes < BYTES_MAX, "the corpora have {bytes} bytes: merge them (`make fuzz`)");
}

#[test]
fn every_corpus_has_a_target() {
    let known: BTreeSet<_> = TARGETS.iter().map(|(name, _)| (*name).to_owned()).collect();
    let present: BTreeSet<_> =
        files(&corpora()).iter().map(|path| path.file_name().unwrap().to_str().unwrap().to_owned()).collect();
    assert_eq!(present, known);
}

/// Runs 2,000 seeded mutations per target, to catch what a fuzzer would find in its first seconds.
#[test]
fn no_target_panics_on_mutations_of_its_corpus() {
    let mut rng = SmallRng::seed_from_u64(5);
    for (name, target) in TARGETS {
        let inputs: Vec<_> =
            files(&corpora().join(name)).iter().map(|file| fs::read(file).unwrap()).collect();
        for round in 0..bbq_harness::scaled(200, 2000) {
            let mut input = inputs[rng.random_range(0..inputs.len())].clone();
            for _ in 0..rng.random_range(1..4) {
                mutate(&mut rng, &mut input);
            }
            run(target, &input, &format!("{name}, round {round}"));
        }
    }
}

fn mutate(rng: &mut SmallRng, input: &mut Vec<u8>) {
    if input.is_empty() {
        input.push(rng.random());
        return;
    }
    let at = rng.random_range(0..input.len());
    match rng.random_range(0..6) {
        0 => input[at] ^= 1 << rng.random_range(0..8),
        1 => input[at] = rng.random(),
        2 => input[at] = [0, 1, 0x7f, 0x80, 0xff][rng.random_range(0..5)],
        3 => input.truncate(at),
        4 => input.insert(at, rng.random()),
        _ => {
            let end = (at + rng.random_range(1..9)).min(input.len());
            let copy = input[at..end].to_vec();
            input.splice(at..at, copy);
        }
    }
}
