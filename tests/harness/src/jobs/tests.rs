//! A bad history for each rule of the checker, and the legal histories that resemble them.

use std::time::Duration;

use bbq_client::proto::{CancelResult, IfExists, JobState};

use super::check::Anomaly;
use super::history::{Answer, Attempt, Digest, Job, LEASE, NEVER, Read, Request, Span, Status, Write};
use super::{JobWorkload, LONG_RUN_ROUNDS, assert_exercised};
use crate::workload::Tally;

const KEEP: Request = Request::Publish(IfExists::Keep);
const REPLACE: Request = Request::Publish(IfExists::Replace);

/// Builds a history of sequential calls. A message's sequence equals its version.
#[derive(Default)]
struct Script {
    job: Job,
    now: Duration,
}

/// A history in which version 0 is stored.
fn published() -> Script {
    Script::default().store(KEEP)
}

impl Script {
    fn span(&mut self) -> Span {
        let started = self.now + Duration::from_millis(1);
        self.now += Duration::from_millis(2);
        Span { started, ended: self.now }
    }

    fn write(mut self, request: Request, answer: Option<Answer>) -> Self {
        let mut span = self.span();
        if answer.is_none() {
            span.ended = NEVER;
        }
        self.job.writes.push(Write { span, request, answer });
        self
    }

    fn store(self, request: Request) -> Self {
        let sequence = self.job.writes.len() as u64;
        self.write(request, Some(Answer::Stored(sequence)))
    }

    fn duplicate(self, request: Request) -> Self {
        self.write(request, Some(Answer::Duplicate(0)))
    }

    fn cancel(self, result: CancelResult) -> Self {
        self.write(Request::Cancel, Some(Answer::Cancel(result)))
    }

    fn deliver(mut self, version: usize) -> Self {
        let received = self.span();
        let sequence = version as u64;
        let number = u32::try_from(self.job.attempts.len()).unwrap() + 1;
        self.job.attempts.push(Attempt { received, version, sequence, number, settled: None, result: None });
        self
    }

    fn let_lease_expire(mut self) -> Self {
        self.now += LEASE;
        self
    }

    fn ack(mut self, result: &str) -> Self {
        let span = self.span();
        let attempt = self.job.attempts.last_mut().unwrap();
        attempt.settled = Some(span);
        attempt.result = Some(Digest::of(result.as_bytes()));
        self
    }

    fn unanswered_ack(self, result: &str) -> Self {
        let mut script = self.ack(result);
        script.job.attempts.last_mut().unwrap().settled.as_mut().unwrap().ended = NEVER;
        script
    }

    fn read(mut self, status: Option<Status>) -> Self {
        let span = self.span();
        self.job.reads.push(Read { span, status });
        self
    }

    fn state(self, sequence: u64, state: JobState) -> Self {
        self.read(Some(Status { sequence, state, result: Some(Digest::of(b"")) }))
    }

    fn result(self, sequence: u64, result: Option<&str>) -> Self {
        let result = result.map(|it| Digest::of(it.as_bytes()));
        self.read(Some(Status { sequence, state: JobState::Succeeded, result }))
    }

    fn complete(self, version: usize) -> Self {
        self.deliver(version).ack("a").result(version as u64, Some("a"))
    }

    #[track_caller]
    fn finds(self, expected: &[Anomaly]) {
        let found: Vec<_> = self.job.anomalies().into_iter().collect();
        assert_eq!(found, expected, "{:#?}", self.job);
    }
}

#[test]
fn a_confirmed_id_must_be_known() {
    published().read(None).complete(0).finds(&[Anomaly::UnknownId]);
}

#[test]
fn an_unanswered_call_may_take_effect_late_or_never() {
    Script::default().write(KEEP, None).read(None).complete(0).finds(&[]);
    published().write(REPLACE, None).complete(0).finds(&[]);
    published().write(REPLACE, None).complete(0).state(1, JobState::Ready).finds(&[]);
    published()
        .write(Request::Cancel, None)
        .state(0, JobState::Ready)
        .state(0, JobState::Cancelled)
        .finds(&[]);
    published().deliver(0).unanswered_ack("a").state(0, JobState::Running).result(0, Some("a")).finds(&[]);
}

#[test]
fn only_a_cancel_returns_the_id_to_an_older_version_that_still_runs() {
    published()
        .store(REPLACE)
        .state(0, JobState::Ready)
        .finds(&[Anomaly::StaleVersion, Anomaly::NeverSucceeded]);
    let replaced = || published().deliver(0).store(REPLACE);
    replaced().ack("a").cancel(CancelResult::Cancelled).result(0, Some("a")).finds(&[Anomaly::StaleVersion]);
    replaced().cancel(CancelResult::Requested).ack("a").result(0, Some("a")).finds(&[]);
}

#[test]
fn the_id_stays_with_the_version_that_it_has_returned_to() {
    let returned = published().deliver(0).store(REPLACE).cancel(CancelResult::Requested);
    returned
        .state(0, JobState::Running)
        .ack("a")
        .state(1, JobState::Cancelled)
        .finds(&[Anomaly::StatusChanged]);
}

#[test]
fn a_duplicate_is_not_delivered() {
    published().duplicate(KEEP).complete(0).deliver(1).finds(&[Anomaly::NeverStored]);
}

#[test]
fn keep_stores_nothing_beside_an_unfinished_message() {
    published().store(KEEP).complete(1).finds(&[Anomaly::StoredTwice]);
    published().deliver(0).unanswered_ack("b").store(KEEP).complete(1).finds(&[]);
    published().deliver(0).cancel(CancelResult::Requested).store(KEEP).ack("b").complete(2).finds(&[]);
}

#[test]
fn a_duplicate_needs_keep_and_an_unfinished_message() {
    published().duplicate(REPLACE).complete(0).finds(&[Anomaly::FalseDuplicate]);
    published().complete(0).duplicate(KEEP).finds(&[Anomaly::FalseDuplicate]);
    published().deliver(0).cancel(CancelResult::Requested).duplicate(KEEP).finds(&[Anomaly::FalseDuplicate]);
}

#[test]
fn a_replaced_cancelled_or_acked_version_is_not_delivered() {
    published().store(REPLACE).deliver(0).ack("b").complete(1).finds(&[Anomaly::DeliveredAfterEnd]);
    published().cancel(CancelResult::Cancelled).deliver(0).finds(&[Anomaly::DeliveredAfterEnd]);
    published().deliver(0).ack("b").complete(0).finds(&[Anomaly::DeliveredAfterEnd]);
}

#[test]
fn a_delivery_may_be_in_transit_during_its_replacement() {
    let mut script = published().store(REPLACE).deliver(0);
    script.job.attempts[0].received.started = Duration::ZERO;
    script.ack("b").complete(1).finds(&[]);
}

#[test]
fn a_successor_waits_for_the_lease_of_its_predecessor() {
    published()
        .deliver(0)
        .store(REPLACE)
        .deliver(1)
        .let_lease_expire()
        .complete(1)
        .finds(&[Anomaly::OverlappingLeases]);
    published().deliver(0).store(REPLACE).let_lease_expire().complete(1).finds(&[]);
}

#[test]
fn the_latest_version_must_run() {
    published().complete(0).store(REPLACE).state(1, JobState::Ready).finds(&[Anomaly::NeverSucceeded]);
}

#[test]
fn an_outcome_needs_a_cause() {
    published().result(0, Some("a")).finds(&[Anomaly::FalseOutcome]);
    published().state(0, JobState::Cancelled).finds(&[Anomaly::NeverSucceeded, Anomaly::FalseOutcome]);
    published()
        .deliver(0)
        .cancel(CancelResult::Cancelled)
        .state(0, JobState::Cancelled)
        .finds(&[Anomaly::FalseOutcome]);
}

#[test]
fn an_ack_counts_unless_its_message_may_have_been_gone() {
    let cancelled = || published().deliver(0).cancel(CancelResult::Requested);
    cancelled().ack("a").state(0, JobState::Cancelled).finds(&[Anomaly::LostAck]);
    cancelled().let_lease_expire().ack("a").state(0, JobState::Cancelled).finds(&[]);
}

#[test]
fn the_result_is_that_of_the_last_attempt() {
    let retried = || published().deliver(0).unanswered_ack("a").let_lease_expire().deliver(0).ack("b");
    retried().result(0, Some("a")).finds(&[Anomaly::WrongResult]);
    retried().result(0, Some("")).finds(&[Anomaly::WrongResult]);
    retried().result(0, None).finds(&[Anomaly::DroppedResult]);
    retried().result(0, Some("b")).finds(&[]);
}

#[test]
fn a_full_disk_excuses_a_dropped_result_only_if_it_was_never_read() {
    let never_read = published().deliver(0).ack("a").result(0, None);
    let once_read = published().complete(0).result(0, None);
    let workload = JobWorkload::default();
    workload.jobs.lock().unwrap().extend([never_read.job, once_read.job]);
    assert_eq!(workload.violations().len(), 2);
    workload.allow_dropped_results();
    let violations = workload.violations();
    assert!(violations.len() == 1 && violations[0].starts_with("{StatusChanged} of job 1"), "{violations:?}");
}

#[test]
#[should_panic(expected = "has left out an operation")]
fn a_long_run_without_jobs_fails() {
    assert_exercised(&Tally::default(), LONG_RUN_ROUNDS);
}
