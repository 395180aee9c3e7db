//! A workload of jobs with ids, replacements, cancels and results, for power cuts and cluster faults.
//!
//! It runs beside `workload`, with a queue, a history and a checker of its own: that checker follows messages,
//! and this one follows ids. A job's id is its index in the history.

mod actors;
mod check;
mod history;
#[cfg(test)]
mod tests;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use actors::JobActor;
use bbq_client::Profile;
use bbq_client::proto::{CancelResult, IfExists, JobState};
use check::Anomaly;
use futures_util::future::join_all;
use history::{Answer, Job, NEVER, Request};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use crate::history::VIOLATIONS;
use crate::waiting::poll_until_some;
use crate::workload::Tally;
use crate::{TIMEOUT, eventually, within};

/// The server setting that rules out evictions, which the checker would report as losses.
pub const OUTCOME_BUDGET: &str = "quotas.outcome_bytes=4294967296";
/// Keeps the results below half of [`OUTCOME_BUDGET`], even if each had the largest size.
const JOBS_MAX: usize = 20_000;
const PRODUCERS: usize = 2;
const WORKERS: usize = 4;
/// With this many faults, a test must have exercised every kind of operation.
const LONG_RUN_ROUNDS: u64 = 25;

const KEEP_STORED: &str = "jobs stored with KEEP";
const KEEP_DUPLICATE: &str = "jobs discarded by KEEP";
const REPLACE_STORED: &str = "jobs stored with REPLACE";
const CANCELLED: &str = "cancels done";
const REQUESTED: &str = "cancels requested";
const TOO_LATE: &str = "cancels too late";
const RESULT_CONFIRMED: &str = "results confirmed";
const RESULT_READ: &str = "results read";
const RESULT_REREAD: &str = "results reread";

/// The state that the actors share. It outlives restarts of the server.
pub struct JobWorkload {
    started: Instant,
    jobs: Mutex<Vec<Job>>,
    may_drop_results: AtomicBool,
}

impl Default for JobWorkload {
    fn default() -> Self {
        Self { started: Instant::now(), jobs: Mutex::default(), may_drop_results: AtomicBool::new(false) }
    }
}

impl JobWorkload {
    /// Starts the actors, which create their queue and run until they are aborted.
    pub fn start(self: &Arc<Self>, profile: &Profile, seed: u64, tasks: &mut JoinSet<()>) {
        let mut actor = JobActor::connect(self, profile, seed);
        for _ in 0..PRODUCERS {
            tasks.spawn(actor.fork().produce());
        }
        for _ in 0..WORKERS {
            tasks.spawn(actor.fork().work());
        }
        tasks.spawn(actor.reread());
    }

    /// Call this if the run fills a disk. A result that has been read must still never be dropped.
    pub fn allow_dropped_results(&self) {
        self.may_drop_results.store(true, Ordering::Relaxed);
    }

    /// Drains the queue, reads every id once more, and panics on any anomaly. The actors must have ended.
    pub async fn check(self: &Arc<Self>, profile: &Profile) {
        let mut actor = JobActor::connect(self, profile, 0);
        within("the queue of jobs is created", actor.create_queue()).await;
        let workers = join_all((0..4 * WORKERS).map(|_| actor.fork().work()));
        let drained = poll_until_some(async || actor.is_drained().await.then_some(()));
        let is_drained = tokio::select! {
            _ = workers => unreachable!("workers run until they are dropped"),
            outcome = timeout(TIMEOUT, drained) => outcome.is_ok(),
        };
        for job in 0..self.job_count() {
            eventually("a job's status can be read", async || actor.read(job).await.ok()).await;
        }
        // The violations come first, because they show which job is stuck.
        let violations = self.violations();
        assert!(violations.is_empty(), "{}{VIOLATIONS}\n{}", violations.len(), violations[0]);
        assert!(is_drained, "the queue of jobs is not empty after {TIMEOUT:?}");
    }

    /// Adds the number of operations of each kind to `tally`.
    pub fn add_to(&self, tally: &mut Tally) {
        self.jobs.lock().unwrap().iter().for_each(|job| count_operations(job, tally));
    }

    /// Describes each id that has an anomaly, with its history.
    fn violations(&self) -> Vec<String> {
        let describe = |(id, job): (usize, &Job)| {
            let mut anomalies = job.anomalies();
            if self.may_drop_results.load(Ordering::Relaxed) {
                anomalies.remove(&Anomaly::DroppedResult);
            }
            (!anomalies.is_empty()).then(|| format!("{anomalies:?} of job {id}\n{job:#?}"))
        };
        self.jobs.lock().unwrap().iter().enumerate().filter_map(describe).collect()
    }

    fn now(&self) -> Duration {
        self.started.elapsed()
    }

    fn job_count(&self) -> usize {
        self.jobs.lock().unwrap().len()
    }

    /// Returns a new id, or `None` after [`JOBS_MAX`].
    fn add_job(&self) -> Option<usize> {
        let mut jobs = self.jobs.lock().unwrap();
        (jobs.len() < JOBS_MAX).then(|| {
            jobs.push(Job::default());
            jobs.len() - 1
        })
    }

    fn record<T>(&self, job: usize, update: impl FnOnce(&mut Job) -> T) -> T {
        update(&mut self.jobs.lock().unwrap()[job])
    }
}

fn count_operations(job: &Job, tally: &mut Tally) {
    for write in &job.writes {
        let what = match write.answer {
            None => "job calls unconfirmed",
            Some(Answer::Stored(_)) if write.request == Request::Publish(IfExists::Keep) => KEEP_STORED,
            Some(Answer::Stored(_)) => REPLACE_STORED,
            Some(Answer::Duplicate(_)) => KEEP_DUPLICATE,
            Some(Answer::Cancel(CancelResult::Cancelled)) => CANCELLED,
            Some(Answer::Cancel(CancelResult::Requested)) => REQUESTED,
            Some(Answer::Cancel(_)) => TOO_LATE,
        };
        tally.add(what, 1);
    }
    for attempt in &job.attempts {
        tally.add("job attempts", 1);
        tally.add(RESULT_CONFIRMED, u64::from(attempt.ack().is_some_and(|ack| ack.ended != NEVER)));
    }
    for read in &job.reads {
        let Some(status) = read.status.filter(|it| it.state == JobState::Succeeded) else { continue };
        let what = match status.result {
            None => "results read as dropped",
            Some(_) if job.statuses_before(read.span).any(|(_, earlier)| earlier == status) => RESULT_REREAD,
            Some(_) => RESULT_READ,
        };
        tally.add(what, 1);
    }
}

/// Panics if a test of `rounds` faults was long enough for every kind of operation, but `tally` lacks one.
pub fn assert_exercised(tally: &Tally, rounds: u64) {
    let wanted = [
        KEEP_STORED,
        KEEP_DUPLICATE,
        REPLACE_STORED,
        CANCELLED,
        REQUESTED,
        TOO_LATE,
        RESULT_CONFIRMED,
        RESULT_READ,
        RESULT_REREAD,
    ];
    if rounds >= LONG_RUN_ROUNDS {
        assert_eq!(tally.missing(&wanted), None, "the workload of jobs has left out an operation: {tally}");
    }
}
