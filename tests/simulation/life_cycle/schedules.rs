//! The model of a cron schedule, by the rules of `docs/reference/schedules.md`.
//!
//! Every time of a schedule that is not paused fires once, is counted as skipped, or waits while the schedule
//! shows a problem. The model does not predict when a blocked schedule tries again; it takes that from the
//! messages. A queue has at most one schedule. Times are in milliseconds since the start of the run.
//!
//! A schedule whose message has an id skips the times at which its last run is unfinished. The model knows that only
//! in plans without faults, where no timer ends a run.

use bbq_broker::{Handle, MissedPolicy, RunMode, ScheduleSpec};
use bbq_types::{Content, Millis, ScheduleName, Sequence, StoredMessage};

use super::ledger::{Amount, Ledger};
use super::plan::{Job, SchedulePlan, decode};
use super::{Log, START_MS};

/// The longest time between two tries of a blocked schedule.
const RETRY_MS: u64 = 10_000;
/// How often a blocked schedule is checked. No message expires this soon, so none goes unseen.
const POLL_MS: u64 = 1000;

pub struct Schedule {
    pub plan: SchedulePlan,
    name: ScheduleName,
    /// Every message of the schedule is this job.
    job: Job,
    /// The first time that has neither fired nor been skipped. `None` while the schedule is paused.
    next: Option<u64>,
    fired: u64,
    skipped: u64,
    /// When the schedule was last compared with the server. `None` if it has been changed or restarted since.
    checked_at: Option<u64>,
    /// While a time is overdue: when the queue was last seen to be full or gone.
    blocked_at: Option<u64>,
}

impl Schedule {
    pub async fn create(handle: &Handle, plan: SchedulePlan, job: Job, now: u64) -> Self {
        let name = plan.queue.as_str().parse().unwrap();
        let mut schedule =
            Self { plan, name, job, next: None, fired: 0, skipped: 0, checked_at: None, blocked_at: None };
        schedule.next = Some(schedule.first_from(now + 1));
        handle
            .put_schedule(schedule.name.clone(), schedule.spec(), String::new(), None, RunMode::Real)
            .await
            .unwrap();
        schedule
    }

    fn spec(&self) -> ScheduleSpec {
        ScheduleSpec {
            cron: format!("*/{} * * * * *", self.plan.period / 1000),
            time_zone: "UTC".to_owned(),
            queue: self.plan.queue.clone(),
            message: self.job.content(&self.plan.envelope, 0),
            missed: self.plan.missed,
            missed_after: Millis(self.plan.missed_after),
            paused: self.is_paused(),
        }
    }

    /// The message that the time `due` publishes.
    fn content(&self, due: u64) -> Content {
        let seconds = i64::try_from((START_MS + due) / 1000).unwrap();
        let mut message = decode(&self.job.content(&self.plan.envelope, 0));
        message.attributes.extend([
            ("bbq-schedule".to_owned(), self.name.to_string()),
            ("bbq-scheduled-at".to_owned(), prost_types::Timestamp { seconds, nanos: 0 }.to_string()),
        ]);
        Content::new(&self.plan.envelope, &prost::Message::encode_to_vec(&message))
    }

    /// The schedule's first time that is not before `at`.
    fn first_from(&self, at: u64) -> u64 {
        (START_MS + at).next_multiple_of(self.plan.period) - START_MS
    }

    pub fn is_paused(&self) -> bool {
        self.next.is_none()
    }

    pub fn next_deadline(&self, now: u64) -> Option<u64> {
        self.next.map(|next| if next > now { next } else { now + POLL_MS })
    }

    pub fn restart(&mut self, log: &mut Log) {
        if self.blocked_at.is_none() && self.next.is_some_and(|next| next < log.now) {
            log.count("times during a restart");
        }
        self.checked_at = None;
    }

    /// Skips the times before `end` that have not fired.
    fn skip_until(&mut self, end: u64, log: &mut Log) {
        while let Some(next) = self.next.filter(|&next| next < end) {
            log.note("times skipped", format_args!("{} {next}", self.name));
            (self.next, self.skipped) = (Some(next + self.plan.period), self.skipped + 1);
        }
    }

    /// Pauses the schedule, which gives up its overdue times, or resumes it.
    pub async fn toggle(&mut self, handle: &Handle, log: &mut Log) {
        let old = self.spec();
        if self.blocked_at.take().is_some() {
            log.count("blocked schedules paused");
        }
        self.skip_until(log.now + 1, log);
        (self.next, self.checked_at) = (old.paused.then(|| self.first_from(log.now + 1)), None);
        log.note("schedule updates", format_args!("{}, next: {:?}", self.name, self.next));
        handle
            .put_schedule(self.name.clone(), self.spec(), String::new(), Some(old), RunMode::Real)
            .await
            .unwrap();
    }

    /// Enters the messages that the schedule has published in the `ledger` of its queue, which is `None` if
    /// the queue is gone, and compares the schedule with the server's. The ledger must not have been audited
    /// yet at this time. `delivered` are the messages whose deliveries are not entered yet.
    pub async fn audit(
        &mut self,
        handle: &Handle,
        mut ledger: Option<&mut Ledger>,
        delivered: &[&StoredMessage],
        log: &mut Log,
    ) {
        let name = self.name.clone();
        let now = log.now;
        if self.checked_at.is_some_and(|at| at == now || self.next.is_none_or(|next| now < next)) {
            // A message that fires early is noticed by its sequence.
            self.blocked_at =
                self.blocked_at.map(|at| if self.may_refuse(ledger.as_deref()) { now } else { at });
            return;
        }
        self.checked_at = Some(now);
        if let Some(ledger) = &mut ledger {
            self.skip_if_unfinished(ledger, log);
            let end = handle.show(self.plan.queue.clone()).await.unwrap().record.next_sequence.0;
            for sequence in (ledger.queue.next_sequence..end).map(Sequence) {
                let stored =
                    handle.find(self.plan.queue.clone(), vec![sequence], 1 << 20).await.unwrap().items;
                let mut seen = stored.iter().map(|peeked| &peeked.message).chain(delivered.iter().copied());
                // A DROP_OLDEST queue may have dropped it at once.
                let message = seen.find(|message| message.sequence == sequence);
                let at = message.map_or(now, |message| message.published_at.0 - START_MS);
                let content = self.fire(at, log);
                if let Some(message) = message {
                    assert_eq!(decode(&message.content), decode(&content), "the message of schedule {name}");
                }
                ledger.publish(self.job, &content, sequence.0, at, log);
            }
        }
        let shown = handle.schedule(name.clone()).await.unwrap();
        let next = shown.next_run.map(|at| at.0 - START_MS);
        if self.plan.missed == MissedPolicy::Skip {
            // A blocked schedule skips its missed times only when it tries again.
            self.skip_until(now.saturating_sub(self.plan.missed_after).min(next.unwrap_or(0)), log);
        }
        assert_eq!(
            (next, shown.fired, shown.skipped),
            (self.next, self.fired, self.skipped),
            "the next, fired and skipped times of schedule {name}"
        );
        let Some(overdue) = self.next.filter(|&next| next <= now) else {
            self.blocked_at = None;
            return;
        };
        if self.may_refuse(ledger.as_deref()) {
            log.count(if ledger.is_some() { "times at a full queue" } else { "times without a queue" });
            self.blocked_at = Some(now);
        }
        let has_reason = self.blocked_at.is_some_and(|at| now < at + RETRY_MS);
        assert!(has_reason, "schedule {name} has not fired for {overdue}, although its queue has room");
        assert!(
            !shown.problem.is_empty(),
            "schedule {name} has not fired for {overdue}, and does not say why"
        );
    }

    /// Skips a time that is due while the last run is unfinished, which ends the backoff of that run.
    fn skip_if_unfinished(&mut self, ledger: &mut Ledger, log: &mut Log) {
        let now = log.now;
        let id = self.plan.envelope.id.filter(|_| self.next.is_some_and(|next| next <= now));
        let run = id.and_then(|id| ledger.queue.unfinished(id.hash));
        let Some(run) = run.filter(|&run| !ledger.queue.is_overdue(run, now)) else { return };
        self.skip_until(now + 1, log);
        let entry = ledger.queue.entry(run);
        if entry.is_waiting() && entry.was_leased() && !entry.has_named_delay && now < entry.ready.1 {
            log.note("backoffs ended by a schedule", format_args!("{} {run}", self.name));
            entry.promote(now);
        }
    }

    fn may_refuse(&self, ledger: Option<&Ledger>) -> bool {
        ledger.is_none_or(|ledger| ledger.refuses(Amount::of([self.content(0).size().into()])))
    }

    /// Enters that the schedule has fired at `at`, and returns the message that it must have published.
    fn fire(&mut self, at: u64, log: &mut Log) -> Content {
        let missed_end = at.saturating_sub(self.plan.missed_after);
        if self.plan.missed == MissedPolicy::Skip {
            self.skip_until(missed_end, log);
        }
        let Some(due) = self.next.filter(|&due| due <= at) else {
            panic!("schedule {} fired at {at}, but its next time is {:?}", self.name, self.next)
        };
        let what = match due {
            _ if due == at => "times fired",
            _ if due >= missed_end => "times fired late",
            _ => "missed times fired once",
        };
        log.note(what, format_args!("{} {due} at {at}", self.name));
        (self.next, self.fired) = (Some(due + self.plan.period), self.fired + 1);
        self.skip_until(missed_end, log);
        self.content(due)
    }
}
