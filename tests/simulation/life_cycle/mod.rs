//! The life-cycle simulation: no job is lost, doubled or stuck, whatever the settings and the workers do.
//!
//! A seed draws all settings of two queues (`plan`), and `workers` that crash, freeze, reconnect, leave,
//! snooze, fail and hang. A `run` drives them against the real broker, engine and store, which it also
//! restarts. After every call and timer, the `model` checks the rules of leases and attempts, and that no
//! ready message waits beside an idle consumer; the `ledger` accounts for every message. `order` has the
//! rules for the order of deliveries, `flow_control` those of rate limits and circuit breakers, `holds`
//! those of paused and throttled kinds and keys, `schedules` those of cron schedules, and `ids` those of message ids and outcomes.
//!
//! A failing seed prints its settings and its last events; with `ROUNDS=1`, all events.

mod flow_control;
mod holds;
mod ids;
mod ledger;
mod model;
mod order;
mod plan;
mod run;
mod schedules;
mod workers;

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};

use bbq_harness::workload::Tally;
use bbq_harness::{env_number, scaled};
use bbq_types::FairnessKey;
use plan::{Kind, Plan};
use rand::SeedableRng as _;
use rand::rngs::SmallRng;

/// The server's clock at the start of a run, in milliseconds since the Unix epoch.
const START_MS: u64 = 1_700_000_000_000;
/// How many seeds `make test-full` runs.
const ROUNDS: u64 = 40;
/// How many events a failing seed prints if it is one of many.
const EVENTS_SHOWN: usize = 25;

/// The events that must happen at least once in [`ROUNDS`] seeds, or the checks have too little to check.
const EXPECTED: &[&str] = &[
    "acked",
    "acked and published again",
    "acked in the grace",
    "acked late",
    "acked while withdrawn",
    "acks from before an opening",
    "beyond the look-ahead",
    "blocked schedules paused",
    "bursts",
    "cancel deadlines reached",
    "cancellations told",
    "cancelled",
    "cancelled too late",
    "cancelled while running",
    "circuits closed",
    "circuits opened",
    "crashed alone",
    "crashed as a suspect",
    "crashed with others",
    "dead letters",
    "dead letters read after the retention",
    "dead letters waiting",
    "deleted",
    "delivered at most once",
    "discarded",
    "dropped",
    "dropped beside pages",
    "duplicates",
    "excused",
    "expired",
    "expired beside pages",
    "failures after max_open",
    "failures of bad messages",
    "flow control updates",
    "held by a circuit",
    "held by a key's limit",
    "held by the limit on leases",
    "held by the rate limit",
    "ids beside pages",
    "kept",
    "keys beside pages",
    "keys served beside others",
    "killers died",
    "late calls beside pages",
    "lease expired",
    "left",
    "missed times fired once",
    "orders compared",
    "outcomes forgotten",
    "outcomes forgotten before a raise",
    "outcomes listed",
    "places inherited",
    "probes",
    "progress read",
    "promoted",
    "purges of pages",
    "redriven",
    "redriven with an id",
    "refused",
    "replaced while running",
    "replaced while waiting",
    "restarts",
    "restarts at the rate limit",
    "restarts with an open circuit",
    "restarts with pages",
    "restored",
    "results read",
    "resumed",
    "returned ids read",
    "revoked",
    "snoozed",
    "spared",
    "ended at most once",
    "streams fell silent",
    "superseded",
    "timed out",
    "times at a full queue",
    "times during a restart",
    "times fired",
    "times fired late",
    "times skipped",
    "times without a queue",
    "too late for a dead letter",
    "topic publishes",
    "transactions",
    "waiting calls woken",
    "withdrawn",
];

/// The clock of a run, and what has happened in it.
#[derive(Default)]
struct Log {
    /// In milliseconds since the start of the run.
    now: u64,
    events: Vec<String>,
    tally: Tally,
}

impl Log {
    fn count(&mut self, what: &'static str) {
        self.tally.add(what, 1);
    }

    fn note(&mut self, what: &'static str, detail: fmt::Arguments<'_>) {
        self.count(what);
        self.events.push(format!("{:>7} {what}: {detail}", self.now));
    }

    /// Runs a plan, and returns whether all checks held. Only the tally is kept from earlier runs.
    fn run(&mut self, plan: &Plan, seed: u64) -> bool {
        (self.now, self.events) = (0, Vec::new());
        let has_held = catch_unwind(AssertUnwindSafe(|| run::run(plan, seed, self))).is_ok();
        if !has_held {
            let shown = if env_number("BBQ_SIM_ROUNDS") == Some(1) { usize::MAX } else { EVENTS_SHOWN };
            let events = self.events[self.events.len().saturating_sub(shown)..].join("\n");
            eprintln!("{:?}\n{:?}\n{:?}\n{events}", plan.queues, plan.workers, plan.schedules);
            eprintln!("{:?}\n{:?}\n{} ids", plan.broker, plan.store, plan.ids);
            eprintln!("failed at {} ms: make sim SEED={seed} ROUNDS=1\n", self.now);
        }
        has_held
    }
}

fn plan_without_ids(seed: u64) -> Plan {
    Plan::draw(&mut SmallRng::seed_from_u64(!seed))
}

/// Ids keep a backlog short, so a third of the plans have none.
fn plan_of(seed: u64) -> Plan {
    let rng = &mut SmallRng::seed_from_u64(!seed);
    let plan = Plan::draw(rng);
    if seed.is_multiple_of(3) { plan } else { plan.with_ids(rng) }
}

fn plan_with_max_in_flight(seed: u64) -> Plan {
    plan_of(seed).with_max_in_flight(&mut SmallRng::seed_from_u64(seed))
}

fn plan_with_holds(seed: u64) -> Plan {
    plan_of(seed).with_holds(&mut SmallRng::seed_from_u64(seed))
}

#[test]
fn no_job_is_lost_doubled_or_stuck() {
    let first = env_number("BBQ_SIM_SEED").unwrap_or(1);
    let rounds = env_number("BBQ_SIM_ROUNDS").unwrap_or(scaled(6, ROUNDS));
    let mut log = Log::default();
    let failed: Vec<_> = (first..first + rounds).filter(|&seed| !log.run(&plan_of(seed), seed)).collect();
    println!("{rounds} seeds from {first}: {}", log.tally);
    assert!(failed.is_empty(), "{} of {rounds} seeds failed: {failed:?}", failed.len());
    if rounds >= 200 || first == 1 && rounds >= ROUNDS {
        assert_eq!(log.tally.missing(EXPECTED), None);
    }
}

/// Too few random plans get there for this to be among [`EXPECTED`].
#[test]
fn a_replacement_is_delivered_in_the_place_that_it_inherited() {
    let mut log = Log::default();
    assert!(log.run(&plan_of(100), 100));
    assert_eq!(log.tally.missing(&["inherited places compared"]), None);
}

#[test]
fn a_backlog_is_paged_in_behind_a_suspect_that_no_consumer_may_take() {
    assert!(Log::default().run(&plan_without_ids(118), 118));
}

#[test]
fn paged_dead_letters_wait_for_a_full_queue_without_keeping_the_server_busy() {
    let mut log = Log::default();
    assert!(log.run(&Plan::with_full_dead_letter_queue(), 1));
    assert_eq!(log.tally.missing(&["dead letters waiting"]), None);
}

/// In random plans, another message of the key rarely holds its place just when a late call arrives.
#[test]
fn a_late_call_does_not_exceed_the_limit_of_its_key() {
    let mut log = Log::default();
    let has_late_call = (1..=20).any(|seed| {
        assert!(log.run(&Plan::with_busy_key(), seed));
        log.tally.count("late calls at a key's limit") > 0
    });
    assert!(has_late_call);
}

#[test]
fn max_in_flight_is_used_in_full_and_never_exceeded() {
    let first = env_number("BBQ_SIM_SEED").unwrap_or(1);
    let runs = env_number("BBQ_SIM_ROUNDS").unwrap_or(scaled(6, ROUNDS)).div_ceil(2);
    let mut log = Log::default();
    let failed: Vec<_> =
        (first..first + runs).filter(|&seed| !log.run(&plan_with_max_in_flight(seed), seed)).collect();
    assert!(failed.is_empty(), "{} of {runs} seeds failed: {failed:?}", failed.len());
    if runs >= ROUNDS / 2 {
        assert_eq!(log.tally.missing(&["held by max_in_flight", "late calls at max_in_flight"]), None);
    }
}

#[test]
fn pauses_and_rates_hold_back_their_own_jobs_and_no_other() {
    const EVENTS: &[&str] =
        &["held by a pause", "held by the rate of a kind or key", "restarts with held messages"];
    let first = env_number("BBQ_SIM_SEED").unwrap_or(1);
    let runs = env_number("BBQ_SIM_ROUNDS").unwrap_or(scaled(10, ROUNDS)).div_ceil(2);
    let mut log = Log::default();
    let failed: Vec<_> =
        (first..first + runs).filter(|&seed| !log.run(&plan_with_holds(seed), seed)).collect();
    assert!(failed.is_empty(), "{} of {runs} seeds failed: {failed:?}", failed.len());
    if runs >= ROUNDS / 2 {
        assert_eq!(log.tally.missing(EVENTS), None);
    }
}

/// In these plans, a pass waits for the pager and puts a lane to sleep, when the log entry is full already.
#[test]
fn a_queue_goes_on_after_a_pass_that_only_puts_lanes_to_sleep() {
    for seed in [1176, 1283] {
        assert!(Log::default().run(&plan_with_holds(seed), seed));
    }
}

/// The next in line is still paused after an expired lease, so the queue waits for the end of that pause.
#[test]
fn a_single_active_consumer_that_ignores_a_cancel_loses_its_turn() {
    let mut log = Log::default();
    assert!(log.run(&plan_with_max_in_flight(52), 52));
    assert_eq!(log.tally.missing(&["cancel deadlines reached"]), None);
}

/// The few seeds of a short run restart no server while a plain stream holds a job.
#[test]
fn plain_streams_keep_their_leases_through_restarts() {
    let mut log = Log::default();
    let has_seen_both = (27..60).any(|seed| {
        assert!(log.run(&plan_of(seed), seed));
        log.tally.missing(&["acked in the grace", "streams drained"]).is_none()
    });
    assert!(has_seen_both);
}

/// The queues of random plans are too short to show this.
#[test]
fn a_heavy_key_does_not_delay_the_others() {
    let first = env_number("BBQ_SIM_SEED").unwrap_or(1);
    let runs = env_number("BBQ_SIM_ROUNDS").unwrap_or(scaled(10, ROUNDS)).div_ceil(10);
    let mut log = Log::default();
    for seed in first..first + runs {
        assert!(log.run(&Plan::with_heavy_key(&mut SmallRng::seed_from_u64(seed)), seed));
    }
    assert_eq!(log.tally.missing(&["keys served beside others"]), None);
}

#[test]
fn a_job_that_is_replaced_for_ever_still_runs() {
    let first = env_number("BBQ_SIM_SEED").unwrap_or(1);
    let runs = env_number("BBQ_SIM_ROUNDS").unwrap_or(ROUNDS).div_ceil(20);
    for seed in first..first + runs {
        let key = seed.is_multiple_of(2).then(|| FairnessKey::from(4_u128));
        let mut log = Log::default();
        assert!(log.run(&Plan::with_hot_job(&mut SmallRng::seed_from_u64(seed), key), seed));
        assert_eq!(log.tally.missing(&["run while replaced for ever"]), None, "seed {seed}");
    }
}

/// In random plans, a redrive rarely finds a dead letter with an id after its retention.
#[test]
fn a_dead_letter_keeps_its_id_after_the_retention() {
    const EVENTS: &[&str] = &[
        "dead letters read after the retention",
        "redriven after the retention",
        "superseded after the retention",
    ];
    let mut log = Log::default();
    let has_all = (1..=20).any(|seed| {
        assert!(log.run(&Plan::with_old_dead_letters(), seed));
        log.tally.missing(EVENTS).is_none()
    });
    assert!(has_all, "{}", log.tally);
}

#[test]
fn a_due_time_ends_the_backoff_of_an_unfinished_run() {
    let mut log = Log::default();
    assert!(log.run(&Plan::with_skipping_schedule(), 1));
    assert_eq!(log.tally.missing(&["backoffs ended by a schedule"]), None);
}

/// In this plan, poison without a backoff asks for every delivery that the rate limit allows, and the read-ahead
/// is too small for the next messages of all lanes.
#[test]
fn a_lane_that_waits_for_the_disk_keeps_its_turn_under_a_rate_limit() {
    let seed = 417;
    let mut log = Log::default();
    assert!(log.run(&plan_without_ids(seed), seed));
    assert_eq!(log.tally.missing(&["held by the rate limit", "keys beside pages"]), None);
}

#[test]
fn a_seed_replays_exactly() {
    for seed in 1..=scaled(1, 2) {
        let [first, second] = [(); 2].map(|()| {
            let mut log = Log::default();
            assert!(log.run(&plan_of(seed), seed));
            log.events
        });
        assert!(first == second, "seed {seed} took two courses");
    }
}

/// A healthy job dies only if it is beside a killer in several crashes in a row.
#[test]
fn healthy_jobs_rarely_die_beside_killers() {
    let first = env_number("BBQ_SIM_SEED").unwrap_or(1);
    // Each run has about 600 jobs.
    let runs = env_number("BBQ_SIM_ROUNDS").unwrap_or(ROUNDS).div_ceil(ROUNDS);
    for percent in [1, 10] {
        let mut log = Log::default();
        for seed in first..first + runs {
            assert!(log.run(&Plan::with_killers(percent, 60_000), seed));
        }
        let count = |what| log.tally.count(what);
        let healthy = count("healthy jobs");
        let died = count(Kind::Healthy.death());
        let killers = count("other jobs");
        let crashes = count("workers replaced");
        println!(
            "{percent} % killers: {died} of {healthy} healthy jobs died; {killers} killers, {crashes} crashes"
        );
        assert_eq!(count(Kind::Killer.death()), killers);
        assert!(crashes <= 5 * killers, "a killer dies after at most `max_attempts` + 2 crashes");
        assert!(died * 1000 <= healthy * u64::from(percent));
    }
}
