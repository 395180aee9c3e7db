//! The simulation tests. Whatever the order of steps, and whatever is cancelled, crashes or fails, everything
//! that the broker has confirmed must stay true. Other tests plant bugs to show that they would be caught.
//!
//! `make sim SEED=.. ROUNDS=..` runs consecutive seeds. A failing seed prints its number and replays exactly.

use std::time::Duration;

use bbq_harness::{env_number, scaled};
use tokio::time::Instant;

use super::disk::Bug;
use super::raft_cluster::{self, RaftBugs, RepairBug};
use super::replicas;
use super::truncations;
use super::world::{PlantedBugs, Stats, World};

/// A planted bug must be caught within this many seeds.
const BUG_ROUNDS: u64 = 100;
/// The Raft seeds of `make test-full`. With fewer, the number of faults varies too much to be checked.
const RAFT_ROUNDS: u64 = 16;

fn rounds() -> u64 {
    env_number("BBQ_SIM_ROUNDS").unwrap_or(scaled(3, 40))
}

fn world(seed: u64, bugs: PlantedBugs) -> Result<Stats, String> {
    let scratch = tempfile::tempdir().unwrap();
    World::new(seed, bugs, scratch.path()).run()
}

/// On a panic, prints the command that replays the seed.
struct ReplayHint(u64);

impl Drop for ReplayHint {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("make sim SEED={} ROUNDS=1", self.0);
        }
    }
}

fn add(sum: &mut Stats, stats: &Stats) {
    sum.steps += stats.steps;
    sum.incarnations += stats.incarnations;
    sum.disk_crashes += stats.disk_crashes;
    sum.operations += stats.operations;
    sum.creation_crashes += stats.creation_crashes;
    sum.disk_errors += stats.disk_errors;
    sum.recovery_errors += stats.recovery_errors;
    sum.jumps += stats.jumps;
    sum.leases += stats.leases;
    sum.failed_backups += stats.failed_backups;
    sum.replayed += stats.replayed;
    sum.dead_letters += stats.dead_letters;
    sum.transactions += stats.transactions;
    sum.restored += stats.restored;
    sum.recovered_pages += stats.recovered_pages;
}

#[test]
fn confirmed_results_hold_in_every_schedule() {
    let first = env_number("BBQ_SIM_SEED").unwrap_or(1);
    let rounds = rounds();
    let mut sum = Stats::default();
    let started = Instant::now();
    for seed in first..first + rounds {
        let _hint = ReplayHint(seed);
        match world(seed, PlantedBugs::default()) {
            Ok(stats) => add(&mut sum, &stats),
            Err(reason) => panic!("seed {seed}: {reason}"),
        }
    }
    let Stats {
        steps,
        incarnations,
        disk_crashes,
        creation_crashes,
        operations,
        replayed,
        dead_letters,
        transactions,
        restored,
        ..
    } = sum;
    let Stats { disk_errors, recovery_errors, jumps, leases, failed_backups, recovered_pages, .. } = sum;
    let seconds = started.elapsed().max(Duration::from_millis(1)).as_secs_f64();
    #[expect(clippy::cast_precision_loss, reason = "a rate")]
    let rate = steps as f64 / seconds;
    println!(
        "{rounds} seeds from {first}: {steps} steps in {seconds:.1} s ({rate:.0}/s); {incarnations} \
         incarnations, {disk_crashes} crashed at one of {operations} disk operations, {creation_crashes} \
         while creating a file; {disk_errors} disk errors, {recovery_errors} during recovery; \
         {failed_backups} failed backups; {jumps} clock jumps; {leases} lease expiries and {replayed} \
         replayed states checked; {dead_letters} dead letters, {transactions} transactions, {restored} \
         backups restored, {recovered_pages} pages recovered"
    );
    let rare = [
        disk_crashes,
        creation_crashes,
        disk_errors,
        recovery_errors,
        jumps,
        leases,
        failed_backups,
        replayed,
        dead_letters,
        transactions,
        restored,
        recovered_pages,
    ];
    let few = rounds < 20 || first > 1 && rounds < 200;
    assert!(few || !rare.contains(&0), "some kind of event never happened: {rare:?}");
}

/// Runs a truncation simulation for `rounds` seeds, which must average more than one truncation each.
fn run_truncations(what: &str, rounds: u64, run: impl Fn(u64) -> Result<u64, String>) {
    let first = env_number("BBQ_SIM_SEED").unwrap_or(1);
    let mut truncations = 0;
    for seed in first..first + rounds {
        let _hint = ReplayHint(seed);
        truncations += run(seed).unwrap_or_else(|reason| panic!("seed {seed}: {reason}"));
    }
    println!("{rounds} {what} from seed {first} were truncated {truncations} times");
    assert!(truncations > rounds);
}

#[test]
fn journal_truncation_survives_crashes() {
    let rounds = rounds() * 3;
    run_truncations("journals", rounds, |seed| truncations::run(seed, None));
}

#[test]
fn a_truncated_replica_has_the_state_of_the_remaining_entries() {
    run_truncations("replicas", rounds(), replicas::run);
}

#[test]
fn raft_keeps_acknowledged_entries_under_faults() {
    let first = env_number("BBQ_SIM_SEED").unwrap_or(1);
    let rounds = env_number("BBQ_SIM_ROUNDS").map_or(scaled(1, RAFT_ROUNDS), |all| (all / 8).max(1));
    for size in scaled(vec![3], vec![3, 5]) {
        let mut sum = raft_cluster::Stats::default();
        for seed in first..first + rounds {
            let _hint = ReplayHint(seed);
            let stats = raft_cluster::run(seed, size, RaftBugs::default())
                .unwrap_or_else(|reason| panic!("seed {seed}, {size} nodes: {reason}"));
            sum.acknowledged += stats.acknowledged;
            sum.read += stats.read;
            sum.elections += stats.elections;
            sum.crashes += stats.crashes;
            sum.rebuilt += stats.rebuilt;
            sum.damaged += stats.damaged;
            sum.repaired += stats.repaired;
            sum.served_by_majority += stats.served_by_majority;
            sum.paged_in += stats.paged_in;
            sum.compared += stats.compared;
        }
        println!("{rounds} seeds from {first}, {size} nodes: {sum:?}");
        let enough = sum.acknowledged.min(sum.read).min(sum.compared) > 100 * rounds
            && sum.elections.min(sum.rebuilt).min(sum.paged_in) > 2 * rounds
            && sum.repaired > 0;
        assert!(rounds < RAFT_ROUNDS || enough, "too little happened: {sum:?}");
    }
}

#[test]
fn planted_raft_bugs_are_caught() {
    let early_acks = RaftBugs { early_acks: true, ..RaftBugs::default() };
    let no_sync = RaftBugs { bug: Some(Bug::NoJournalSync), ..RaftBugs::default() };
    let skip_read_index = RaftBugs { skip_read_index: true, ..RaftBugs::default() };
    let [trusts_tail, skips_reset] = [RepairBug::TrustsTail, RepairBug::SkipsReset]
        .map(|bug| RaftBugs { repair: Some(bug), ..RaftBugs::default() });
    let full_disk_stalls_all = RaftBugs { full_disk_stalls_all: true, ..RaftBugs::default() };
    for bugs in [early_acks, no_sync, skip_read_index, trusts_tail, skips_reset, full_disk_stalls_all]
        .into_iter()
        .take(scaled(1, usize::MAX))
    {
        let is_caught = |seed: &u64| {
            // An assertion in raft-rs counts too.
            let ran = std::panic::catch_unwind(|| raft_cluster::run(*seed, 3, bugs));
            !matches!(ran, Ok(Ok(_)))
        };
        let found = (1..=BUG_ROUNDS).find(is_caught);
        println!("{bugs:?}: found by seed {found:?}");
        assert!(found.is_some(), "{bugs:?} was not found by {BUG_ROUNDS} seeds");
    }
}

#[test]
fn a_truncation_that_is_not_durable_is_caught() {
    for bug in [Bug::NoDirectorySync, Bug::NoJournalSync] {
        let found = (1..=BUG_ROUNDS).find(|&seed| truncations::run(seed, Some(bug)).is_err());
        assert!(found.is_some(), "{bug:?} was not found by {BUG_ROUNDS} seeds");
    }
}

#[test]
fn a_seed_replays_exactly() {
    for seed in 1..=scaled(1, 10) {
        let _hint = ReplayHint(seed);
        assert_eq!(world(seed, PlantedBugs::default()), world(seed, PlantedBugs::default()), "seed {seed}");
    }
    let run_raft = || raft_cluster::run(1, 3, RaftBugs::default());
    assert_eq!(run_raft(), run_raft());
}

/// Asserts that some seed fails with these bugs planted.
fn assert_caught(bugs: PlantedBugs) {
    let found = (1..=BUG_ROUNDS).find_map(|seed| Some((seed, world(seed, bugs).err()?)));
    let (seed, reason) = found.unwrap_or_else(|| panic!("{bugs:?} was not found by {BUG_ROUNDS} seeds"));
    println!("{bugs:?}: found by seed {seed}: {}", reason.lines().take(2).collect::<Vec<_>>().join(" "));
}

fn assert_bug_caught(bug: Bug) {
    assert_caught(PlantedBugs { bug: Some(bug), ..PlantedBugs::default() });
}

#[test]
fn a_missing_journal_sync_is_caught() {
    assert_bug_caught(Bug::NoJournalSync);
}

#[test]
fn a_reply_before_its_entry_is_durable_is_caught() {
    assert_bug_caught(Bug::LateJournalSync);
}

#[test]
fn purging_the_journal_too_early_is_caught() {
    assert_bug_caught(Bug::NoPersist);
}

#[test]
fn a_missing_body_file_sync_is_caught() {
    assert_bug_caught(Bug::NoBodiesSync);
}

#[test]
fn a_checkpoint_that_is_not_atomic_is_caught() {
    assert_bug_caught(Bug::TornTransaction);
}

#[test]
fn a_missing_directory_sync_is_caught() {
    assert_bug_caught(Bug::NoDirectorySync);
}

#[test]
fn a_lost_wake_up_is_caught() {
    assert_caught(PlantedBugs { lost_wakes: 200, ..PlantedBugs::default() });
}

#[test]
fn an_ignored_sync_error_is_caught() {
    assert_bug_caught(Bug::HiddenSync);
}

#[test]
fn an_ignored_write_error_is_caught() {
    assert_bug_caught(Bug::HiddenWrite);
}
