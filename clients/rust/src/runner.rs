//! [`Runner`]: turns a message into an attempt of its [`Kind`](crate::Kind), and a failure into a retry or a dead
//! letter. See docs/reference/tasks.md, whose rules apply.
//!
//! Invariants:
//! - The server counts the attempts, so a crash uses one like any other failure.
//! - The hook runs before the dead letter is made. A crash between them repeats the hook, and does not skip it.
//! - A job keeps its lease while its handler stops after a timeout, so the queue's limits and order still hold.
//! - A retry never starts beside its timed-out attempt, or the retries of one hanging job would take every slot.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, SystemTime};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use crate::call::{self, DecodeError};
use crate::failure::Unhandled;
use crate::kind::Options;
use crate::limits::{OutageGuard, QueueLimits};
use crate::proto::{AttemptEnd, QueueSettings};
use crate::report::Failure;
use crate::settlement::AckHandle;
use crate::{Delivery, Error, HandlerError, Nack, Permanent, Snooze, panic, warnings};

/// How long after its due time a job that this worker cannot take waits for a newer worker.
const NEWER_WORKER_WAIT: Duration = Duration::from_secs(3600);
/// The snooze of such a job is a tenth of the time that the job has waited, within these bounds.
const SNOOZE_MIN: Duration = Duration::from_secs(5);
const SNOOZE_MAX: Duration = Duration::from_secs(300);
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// The snooze of a job whose timed-out attempt still runs in this worker.
const PREDECESSOR_SNOOZE: Duration = Duration::from_secs(1);
/// How long after its timeout a job keeps its lease, if the handler does not end.
const TIMEOUT_GRACE: Duration = Duration::from_secs(30);
/// After this time, the hook is dropped and the job becomes a dead letter.
const HOOK_TIMEOUT: Duration = Duration::from_secs(60);

/// The error of an attempt that has exceeded [its kind's timeout](crate::Kind::timeout).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the kind {kind:?} exceeded its timeout of {limit:?}")]
pub struct JobTimeout {
    kind: &'static str,
    limit: Duration,
}

/// The error of a job whose handler does not run again after a crash or a lost lease: either
/// [its kind's attempts](crate::Kind::attempts) are used up, or the queue's last attempt is left to the failure hook.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("attempt {attempt} ended with a crash or a lost lease")]
pub struct JobCrashed {
    attempt: u32,
}

type Hook = Box<dyn Fn(Delivery, HandlerError) -> BoxFuture<'static, Result<(), HandlerError>> + Send + Sync>;

/// Runs the jobs of one kind.
pub(crate) struct Runner {
    options: Options,
    hook: OnceLock<Hook>,
    /// Set once a worker has read the settings of the kind's queue.
    limits: OnceLock<QueueLimits>,
    waiting: WaitingJobs,
    /// For each job whose attempt has timed out, a token that is cancelled once the handler has ended.
    timed_out: Mutex<HashMap<JobKey, CancellationToken>>,
}

/// Names a job by its id if it has one, so that the next run of a schedule also waits for a hanging run.
#[derive(PartialEq, Eq, Hash)]
enum JobKey {
    Id { queue: String, id: String },
    Sequence { queue: String, sequence: u64 },
}

impl JobKey {
    fn of(job: &Delivery) -> Self {
        let queue = job.queue().to_owned();
        match job.id() {
            Some(id) => Self::Id { queue, id: id.to_owned() },
            None => Self::Sequence { queue, sequence: job.sequence() },
        }
    }
}

impl Runner {
    pub(crate) fn new(options: Options) -> Self {
        Self {
            options,
            hook: OnceLock::new(),
            limits: OnceLock::new(),
            waiting: WaitingJobs::default(),
            timed_out: Mutex::default(),
        }
    }

    pub(crate) fn options(&self) -> Options {
        self.options
    }

    /// Makes the limits of the kind's queue apply. Only the first call counts.
    pub(crate) fn fit_to(&self, settings: &QueueSettings) -> Result<(), Error> {
        if self.limits.get().is_none() {
            _ = self.limits.set(QueueLimits::new(&self.options, settings)?);
        }
        Ok(())
    }

    /// `None` for a job of another queue than the kind's.
    fn limits_for(&self, job: &AckHandle) -> Option<&QueueLimits> {
        if job.source.queue() == self.options.queue { self.limits.get() } else { None }
    }

    fn guard_for(&self, job: &AckHandle) -> Option<&OutageGuard> {
        self.limits_for(job)?.guard.as_ref()
    }

    #[track_caller]
    pub(crate) fn set_hook<A, F, T, E>(&self, hook: F)
    where
        A: DeserializeOwned,
        F: Fn(Delivery, Option<A>, HandlerError) -> T + Send + Sync + 'static,
        T: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<HandlerError>,
    {
        let hook: Hook = Box::new(move |job, error| {
            // The failure may be a panic of this very `Deserialize`.
            let argument = panic::catch(|| call::decode(job.body()).ok()).ok().flatten();
            hook(job, argument, error).map(|result| result.map_err(Into::into)).boxed()
        });
        assert!(self.hook.set(hook).is_ok(), "the kind {:?} has two hooks; remove one", self.options.name);
    }

    /// Makes the kind's attempts, backoff and hook apply if `job` fails. Only the first call counts.
    pub(crate) fn govern(self: &Arc<Self>, job: &mut Delivery) {
        if self.is_last(job.attempt()) {
            job.mark_last_attempt();
        }
        job.handle().failure_policy.get_or_init(|| {
            let runner = Arc::clone(self);
            // The handler consumes the delivery.
            let copy = self.hook.get().map(|_| job.copier());
            Box::new(move |handle, nack, error| {
                let job = copy.as_ref().map(|copy| copy(handle));
                Arc::clone(&runner).fail(Arc::clone(handle), job, nack, error).boxed()
            })
        });
    }

    /// Runs one attempt.
    pub(crate) async fn run<A, T, E>(
        self: Arc<Self>,
        mut job: Delivery,
        handler: Arc<impl Fn(Delivery, A) -> T>,
    ) -> Result<(), HandlerError>
    where
        A: DeserializeOwned,
        T: Future<Output = Result<(), E>>,
        E: Into<HandlerError>,
    {
        self.govern(&mut job);
        let argument = call::decode(job.body()).map_err(|error| self.refuse(&job, error))?;
        if self.has_crashed_for_good(job.handle()) {
            return Err(JobCrashed { attempt: job.attempt().saturating_sub(1) }.into());
        }
        let start = |job| handler(job, argument).map(|result| result.map_err(Into::into));
        let handle = Arc::clone(job.handle());
        let started_at = Instant::now();
        match self.limits_for(&handle).map_or(self.options.timeout, |limits| limits.timeout) {
            Some(limit) => self.run_within(limit, job, start).await?,
            None => start(job).await?,
        }
        if let Some(guard) = self.guard_for(&handle) {
            guard.record_success(&handle, started_at);
        }
        Ok(())
    }

    fn has_crashed_for_good(&self, job: &AckHandle) -> bool {
        // An outage can make a lease expire, which a worker cannot tell from a crash.
        if self.options.attempts.is_some_and(|attempts| job.attempt > attempts)
            && self.guard_for(job).is_none()
        {
            // After a nack, a release that allows more attempts has asked for this one.
            return job.previous_attempt != AttemptEnd::Nacked;
        }
        // After another crash, the server would make the dead letter, and no hook would run.
        self.hook.get().is_some() && job.last_attempt && job.previous_attempt == AttemptEnd::Lost
    }

    fn refuse(&self, job: &Delivery, error: DecodeError) -> HandlerError {
        match error {
            DecodeError::NotACall => {
                Permanent::new(r#"the body of a job must be empty, or like {"args": [{"user_id": 7}]}"#)
                    .into()
            }
            DecodeError::Incompatible(why) => {
                let problem = format!("this worker cannot take a job of the kind {:?}: {why}", job.kind());
                self.waiting.wait_for_newer_worker(job, &problem, "deploy a worker whose argument type fits")
            }
        }
    }

    async fn run_within<T: Future<Output = Result<(), HandlerError>>>(
        &self,
        limit: Duration,
        mut job: Delivery,
        start: impl FnOnce(Delivery) -> T,
    ) -> Result<(), HandlerError> {
        let key = JobKey::of(&job);
        if self.still_running().contains_key(&key) {
            let label = warnings::label(job.sequence(), job.kind());
            let text = format!(
                "{label} waits for an earlier attempt that still runs; restart the worker if that hangs"
            );
            self.waiting.log(&job, &text);
            job.handle().put_back();
            return Err(Snooze::new(PREDECESSOR_SNOOZE).into());
        }
        let handle = Arc::clone(job.handle());
        let stop = handle.lost.child_token();
        let ended = CancellationToken::new();
        job.watch(stop.clone(), ended.clone().drop_guard());
        let started = Instant::now();
        match timeout(limit, start(job)).await {
            // A handler that has blocked its thread can return after the limit.
            Ok(result) if started.elapsed() <= limit => return result,
            Ok(_) | Err(_) => stop.cancel(),
        }
        self.still_running().insert(key, ended.clone());
        if timeout(TIMEOUT_GRACE, ended.cancelled()).await.is_err() {
            handle.abandon();
        }
        Err(JobTimeout { kind: self.options.name, limit }.into())
    }

    /// The timed-out attempts whose handlers have not ended.
    fn still_running(&self) -> MutexGuard<'_, HashMap<JobKey, CancellationToken>> {
        let mut timed_out = self.timed_out.lock().unwrap_or_else(PoisonError::into_inner);
        timed_out.retain(|_, ended| !ended.is_cancelled());
        timed_out
    }

    fn is_last(&self, attempt: u32) -> bool {
        self.options.attempts.is_some_and(|attempts| attempt >= attempts)
    }

    /// Runs the hook if the failure is final, and returns the nack to send. `job` is `None` without a hook.
    async fn fail(
        self: Arc<Self>,
        handle: Arc<AckHandle>,
        job: Option<Delivery>,
        nack: Nack,
        error: HandlerError,
    ) -> Nack {
        let attempt = handle.attempt;
        let is_final = nack.dead_letter
            || self.is_last(attempt) && self.guard_for(&handle).is_none_or(|guard| guard.is_final(&handle));
        match (self.hook.get(), job) {
            // A circuit breaker could repeat the queue's last attempt, but not after the hook has called it final.
            (Some(hook), Some(job)) if is_final || handle.last_attempt => {
                run_hook(hook, job, error).await;
                return Nack::dead_letter(nack.reason);
            }
            _ => panic::discard(error),
        }
        if is_final {
            return Nack::dead_letter(nack.reason);
        }
        let backoff = self.options.backoff.map(|backoff| backoff.delay_after(attempt));
        Nack { delay: nack.delay.or(backoff), ..nack }
    }
}

/// Runs the hook, and only logs its failure.
async fn run_hook(hook: &Hook, job: Delivery, error: HandlerError) {
    let label = format!("{} of {}", warnings::label(job.sequence(), job.kind()), job.queue());
    let running = async {
        let overdue = |_| format!("it still ran after {HOOK_TIMEOUT:?}, and was dropped");
        timeout(HOOK_TIMEOUT, hook(job, error)).await.map_err(overdue)?
    };
    if let Err(error) = panic::catch_future(running.boxed()).await.unwrap_or_else(|panic| Err(panic.into())) {
        let summary = Failure::of(&error).report.summary();
        panic::discard(error);
        warnings::error(&format!("the failure hook of {label} has failed: {summary}"));
    }
}

impl std::fmt::Debug for Runner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Runner").field("options", &self.options).finish_non_exhaustive()
    }
}

/// Snoozes the jobs that this worker cannot take, and remembers when it has logged each kind.
#[derive(Debug, Default)]
pub(crate) struct WaitingJobs {
    logged_at: Mutex<HashMap<String, Instant>>,
}

impl WaitingJobs {
    /// Returns a snooze, or an ordinary error once the job has waited long enough. The wait counts from when the
    /// job was due, so a delayed job gets as long as any other.
    pub(crate) fn wait_for_newer_worker(&self, job: &Delivery, problem: &str, remedy: &str) -> HandlerError {
        let waited = due_at(job).and_then(|due| due.elapsed().ok()).unwrap_or_default();
        if waited > NEWER_WORKER_WAIT {
            return format!("{problem}; {remedy}").into();
        }
        self.log(job, &format!("{problem}; such jobs wait up to an hour for a newer worker"));
        job.handle().put_back();
        let source = Snooze::new((waited / 10).clamp(SNOOZE_MIN, SNOOZE_MAX));
        Unhandled { problem: problem.to_owned(), source }.into()
    }

    /// Logs an error, at most once a minute for each kind.
    fn log(&self, job: &Delivery, text: &str) {
        let mut logged_at = self.logged_at.lock().unwrap_or_else(PoisonError::into_inner);
        logged_at.retain(|_, time| time.elapsed() < LOG_INTERVAL);
        if !logged_at.contains_key(job.kind()) {
            logged_at.insert(job.kind().to_owned(), Instant::now());
            warnings::error(&format!("{}: {text}", job.queue()));
        }
    }
}

fn due_at(job: &Delivery) -> Option<SystemTime> {
    let message = job.message();
    job.published_at()?.checked_add(message.delay.unwrap_or_default()).max(message.deliver_at)
}
