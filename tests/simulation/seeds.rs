//! Broker, engine and store in one thread over a simulated clock and disk: whatever the order of steps, whatever is cancelled, and
//! wherever the power fails or the disk refuses something, what was told stays true.
//!
//! `make sim SEED=.. ROUNDS=..` runs seeds, from the first on. A failing seed prints its number and replays exactly.

use std::time::Duration;

use tokio::time::Instant;

use super::cuts;
use super::members::{self, Wrong};
use super::platter::Fault;
use super::replicas;
use super::world::{Plants, Tally, World};
use crate::support::variable;

/// How many seeds `make test` runs: about 10 s in a debug build on two cores.
const ROUNDS: u64 = 40;
/// A planted fault must be found within so many seeds.
const FAULT_ROUNDS: u64 = 100;

fn world(seed: u64, plants: Plants) -> Result<Tally, String> {
    let scratch = tempfile::tempdir().unwrap();
    World::new(seed, plants, scratch.path()).run()
}

/// Says which seed it was that panicked.
struct Named(u64);

impl Drop for Named {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("make sim SEED={} ROUNDS=1", self.0);
        }
    }
}

fn add(sum: &mut Tally, tally: &Tally) {
    sum.steps += tally.steps;
    sum.lives += tally.lives;
    sum.within += tally.within;
    sum.operations += tally.operations;
    sum.making += tally.making;
    sum.refused += tally.refused;
    sum.starts += tally.starts;
    sum.jumps += tally.jumps;
    sum.leases += tally.leases;
    sum.spoiled += tally.spoiled;
    sum.replayed += tally.replayed;
    sum.letters += tally.letters;
    sum.transactions += tally.transactions;
    sum.restored += tally.restored;
}

#[test]
fn what_was_told_stays_true_in_every_schedule() {
    let first = variable("BBQ_SIM_SEED").unwrap_or(1);
    let rounds = variable("BBQ_SIM_ROUNDS").unwrap_or(ROUNDS);
    let (mut sum, begun) = (Tally::default(), Instant::now());
    for seed in first..first + rounds {
        let _named = Named(seed);
        match world(seed, Plants::default()) {
            Ok(tally) => add(&mut sum, &tally),
            Err(why) => panic!("seed {seed}: {why}"),
        }
    }
    let Tally { steps, lives, within, making, operations, replayed, letters, transactions, restored, .. } =
        sum;
    let Tally { refused, starts, jumps, leases, spoiled, .. } = sum;
    let seconds = begun.elapsed().max(Duration::from_millis(1)).as_secs_f64();
    #[expect(clippy::cast_precision_loss, reason = "a rate")]
    let rate = steps as f64 / seconds;
    println!(
        "{rounds} seeds from {first}: {steps} steps in {seconds:.1} s, {rate:.0} a second; {lives} lives, {within} of them ended \
         before one of {operations} operations of the disk, {making} of these while a segment was made; the disk refused \
         something in {refused}, {starts} of these at the start, and spoiled {spoiled} backups; the wall clock jumped {jumps} times, and {leases} leases \
         ended in time; \
         {replayed} replayed states were the same; {letters} dead letters, {transactions} transactions, {restored} backups restored"
    );
    let rare =
        [within, making, refused, starts, jumps, leases, spoiled, replayed, letters, transactions, restored];
    let few = rounds < 20 || first > 1 && rounds < 200;
    assert!(few || !rare.contains(&0), "too little happened: {rare:?}");
}

/// Runs seeds, in each of which something is cut off, mostly more than once.
fn is_cut_off(what: &str, rounds: u64, run: impl Fn(u64) -> Result<u64, String>) {
    let first = variable("BBQ_SIM_SEED").unwrap_or(1);
    let mut cuts = 0;
    for seed in first..first + rounds {
        let _named = Named(seed);
        cuts += run(seed).unwrap_or_else(|why| panic!("seed {seed}: {why}"));
    }
    println!("{rounds} {what} from {first} were cut off {cuts} times");
    assert!(cuts > rounds);
}

#[test]
fn a_journal_that_is_cut_off_has_what_was_left_wherever_the_power_fails() {
    let rounds = variable("BBQ_SIM_ROUNDS").unwrap_or(ROUNDS) * 3;
    is_cut_off("journals", rounds, |seed| cuts::run(seed, None));
}

#[test]
fn a_replica_whose_journal_is_cut_off_has_the_state_of_what_is_left() {
    is_cut_off("replicas", variable("BBQ_SIM_ROUNDS").unwrap_or(ROUNDS), replicas::run);
}

#[test]
fn nodes_that_agree_keep_what_was_answered_whatever_fails() {
    let first = variable("BBQ_SIM_SEED").unwrap_or(1);
    let rounds = variable("BBQ_SIM_ROUNDS").unwrap_or(ROUNDS) / 8;
    for size in [3, 5] {
        let mut sum = members::Tally::default();
        for seed in first..first + rounds.max(1) {
            let _named = Named(seed);
            let tally = members::run(seed, size, Wrong::default())
                .unwrap_or_else(|why| panic!("seed {seed}, {size} nodes: {why}"));
            sum.answered += tally.answered;
            sum.read += tally.read;
            sum.elections += tally.elections;
            sum.crashes += tally.crashes;
            sum.rebuilt += tally.rebuilt;
        }
        println!("{rounds} seeds from {first}, {size} nodes: {sum:?}");
        let enough = sum.answered.min(sum.read) > 100 * rounds && sum.elections.min(sum.rebuilt) > 2 * rounds;
        assert!(rounds < 5 || enough, "too little happened: {sum:?}");
    }
}

#[test]
fn nodes_that_agree_wrongly_are_found() {
    let early_answers = Wrong { early_answers: true, ..Wrong::default() };
    let no_sync = Wrong { fault: Some(Fault::NoJournalSync), ..Wrong::default() };
    let unasked = Wrong { unasked: true, ..Wrong::default() };
    for wrong in [early_answers, no_sync, unasked] {
        let is_found = |seed: &u64| {
            // The library has assertions of its own.
            let ran = std::panic::catch_unwind(|| members::run(*seed, 3, wrong));
            !matches!(ran, Ok(Ok(_)))
        };
        let found = (1..=FAULT_ROUNDS).find(is_found);
        println!("{wrong:?}: found by seed {found:?}");
        assert!(found.is_some(), "{wrong:?} was not found by {FAULT_ROUNDS} seeds");
    }
}

#[test]
fn a_cut_that_does_not_last_is_found() {
    for fault in [Fault::NoDirectorySync, Fault::NoJournalSync] {
        let found = (1..=FAULT_ROUNDS).find(|&seed| cuts::run(seed, Some(fault)).is_err());
        assert!(found.is_some(), "{fault:?} was not found by {FAULT_ROUNDS} seeds");
    }
}

#[test]
fn a_seed_takes_the_same_steps_again() {
    for seed in 1..=10 {
        let _named = Named(seed);
        assert_eq!(world(seed, Plants::default()), world(seed, Plants::default()), "seed {seed}");
    }
    let agree = || members::run(1, 3, Wrong::default());
    assert_eq!(agree(), agree());
}

/// Some seed finds it.
fn is_found(plants: Plants) {
    let found = (1..=FAULT_ROUNDS).find_map(|seed| Some((seed, world(seed, plants).err()?)));
    let (seed, why) = found.unwrap_or_else(|| panic!("{plants:?} was not found by {FAULT_ROUNDS} seeds"));
    println!("{plants:?}: found by seed {seed}: {}", why.lines().take(2).collect::<Vec<_>>().join(" "));
}

/// The same for what the disk does wrong.
fn fault_is_found(fault: Fault) {
    is_found(Plants { fault: Some(fault), ..Plants::default() });
}

#[test]
fn a_journal_that_is_not_synced_is_found() {
    fault_is_found(Fault::NoJournalSync);
}

#[test]
fn a_reply_before_its_entry_is_durable_is_found() {
    fault_is_found(Fault::LateJournalSync);
}

#[test]
fn a_journal_that_is_purged_too_early_is_found() {
    fault_is_found(Fault::NoPersist);
}

#[test]
fn a_body_file_that_is_not_synced_is_found() {
    fault_is_found(Fault::NoBodiesSync);
}

#[test]
fn a_checkpoint_in_pieces_is_found() {
    fault_is_found(Fault::TornTransaction);
}

#[test]
fn a_directory_that_is_not_synced_is_found() {
    fault_is_found(Fault::NoDirectorySync);
}

#[test]
fn a_lost_wake_up_is_found() {
    is_found(Plants { lost_wakes: 200, ..Plants::default() });
}

#[test]
fn a_failed_sync_that_is_taken_for_a_good_one_is_found() {
    fault_is_found(Fault::HiddenSync);
}

#[test]
fn a_failed_write_that_is_taken_for_a_good_one_is_found() {
    fault_is_found(Fault::HiddenWrite);
}
