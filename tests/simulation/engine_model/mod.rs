//! Randomized tests of the engine, the dispatcher and the store against a reference model.
//!
//! Each seed generates a history: a script of up to 100 random commands, including restarts. After every
//! command, its result and the engine's state must match the model, and an engine restored from the store
//! must have the same digest. A failing seed prints its script, which can be pasted into
//! `crates/broker/src/scripts`. Set `BBQ_HISTORIES=100000` to run more seeds.

mod compare;
mod disk;
mod history;
mod leases;
mod model;
mod publications;
mod rules;

use std::sync::atomic::Ordering;

use bbq_broker::interpreter::store::MemoryStore;
use bbq_harness::scaled;
use disk::{COVERAGE, Coverage, Disk};
use history::{History, Sizes};

/// Small, because sizes do not change how the in-memory store works.
const SIZES: Sizes = Sizes { bytes_max: 200, batch_max: 9 };
/// Large enough to cross the store's limits of 32 KiB per value and 512 messages per chunk.
const STORED_SIZES: Sizes = Sizes { bytes_max: 80_000, batch_max: 700 };
const THREADS: u8 = 2;
/// Histories grow with the seed, so that the first failure is likely to be short.
const LINES_MIN: usize = 5;
const LINES_MAX: usize = 100;

fn histories(default: u64) -> u64 {
    std::env::var("BBQ_HISTORIES")
        .map_or(default, |number| number.parse().expect("BBQ_HISTORIES is a number"))
}

fn lines(seed: u64, seeds: u64) -> usize {
    let span = (LINES_MAX - LINES_MIN) as u64;
    LINES_MIN + usize::try_from(seed * span / seeds).expect("a few")
}

/// Runs `history` for each seed, on `THREADS` threads.
fn each_seed(seeds: u64, history: impl Fn(u64) + Sync) {
    std::thread::scope(|scope| {
        for thread in 0..THREADS {
            let history = &history;
            scope.spawn(move || (u64::from(thread)..seeds).step_by(usize::from(THREADS)).for_each(history));
        }
    });
}

#[test]
fn the_engine_matches_the_model() {
    let seeds = histories(scaled(300, 3_000));
    each_seed(seeds, |seed| {
        History::new(seed, MemoryStore::default(), SIZES).run(lines(seed, seeds));
    });
}

#[test]
fn the_engine_matches_the_model_when_restored_from_a_real_store() {
    let seeds = histories(scaled(24, 250));
    each_seed(seeds, |seed| {
        History::new(seed, Disk::new(seed), STORED_SIZES).run(lines(seed, seeds));
    });
    let Coverage { cold, hot, checkpoints, crashes, closes, replayed, cold_pages, restored_pages } =
        &COVERAGE;
    for count in [cold, hot, checkpoints, crashes, closes, replayed] {
        assert!(count.load(Ordering::Relaxed) >= seeds / 4, "a code path was rarely exercised: {COVERAGE:?}");
    }
    for count in [cold_pages, restored_pages] {
        assert!(count.load(Ordering::Relaxed) >= seeds / 50, "few pages reached the disk: {COVERAGE:?}");
    }
}

/// The script that a failing seed prints must reproduce the history.
#[test]
fn a_printed_history_runs_as_a_script() {
    for seed in 0..scaled(4, 20) {
        let text = History::new(seed, MemoryStore::default(), SIZES).run(LINES_MAX);
        assert!(text.lines().count() > LINES_MAX / 2, "history {seed} is short");
        bbq_broker::interpreter::check(&text);
    }
}
