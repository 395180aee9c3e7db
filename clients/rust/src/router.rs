//! [`Router`]: chooses a handler by the message's kind, and starts a worker for the queues of its kinds.
//!
//! A message of an unknown kind is snoozed, because during a deployment a newer worker may know it.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt, ready};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use crate::cron::CronSchedules;
use crate::error::Origin;
use crate::retry::Backoff;
use crate::runner::{Runner, WaitingJobs};
use crate::{CallError, Client, Delivery, Error, HandlerError, Kind, Next, ScheduleSpec, Work, warnings};

/// The deadline of each call of the checks at start. An outage is logged after the first.
const CHECK_DEADLINE: Duration = Duration::from_secs(10);

/// A handler for each [kind](Delivery::kind) of message.
///
/// ```no_run
/// use bbq_client::{Client, Delivery, Error, Kind, Router};
///
/// const WELCOME: Kind<i64> = Kind::new("welcome").queue("shop").attempts(5);
///
/// async fn welcome(_: Delivery, user_id: i64) -> Result<(), Error> {
///     println!("welcome, user {user_id}");
///     Ok(())
/// }
///
/// # async fn example(client: Client) -> Result<(), Error> {
/// Router::new().handle(WELCOME, welcome).work(&client).concurrency(8).await
/// # }
/// ```
///
/// A message of an unknown kind is snoozed for 5 s to 5 min, and its kind is logged as an error once a minute.
/// An hour after it was due, it fails like any other message.
#[derive(Debug, Default)]
#[must_use = "call `work`, or pass `into_handler()` to `Client::work`"]
pub struct Router {
    handlers: HashMap<String, Next>,
    /// The runner of each kind that `handle` has added.
    runners: BTreeMap<&'static str, Arc<Runner>>,
    schedules: CronSchedules,
    waiting: WaitingJobs,
}

impl Router {
    /// A router without handlers.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds the handler for the jobs of `kind`, with the kind's attempts, backoff and timeout. The handler's
    /// result settles the job as in [`Client::work`].
    ///
    /// A job whose argument does not fit `A`, or has an unknown field at any depth, waits for a newer worker like
    /// one of an unknown kind. An unknown field whose value is zero, such as `null` or `""`, is ignored, unless
    /// its type has `deny_unknown_fields`. serde hides the unknown fields of a type with `flatten`, `tag` or `untagged`, so
    /// give such a type `deny_unknown_fields`. A body that is not a call becomes a dead letter at once.
    ///
    /// # Panics
    /// If the kind's name has a handler already.
    #[track_caller]
    pub fn handle<A, F, T, E>(mut self, kind: Kind<A>, handler: F) -> Self
    where
        A: DeserializeOwned + Send + 'static,
        F: Fn(Delivery, A) -> T + Send + Sync + 'static,
        T: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<HandlerError> + 'static,
    {
        let runner = Arc::new(Runner::new(kind.options));
        self.runners.insert(kind.name(), Arc::clone(&runner));
        let handler = Arc::new(handler);
        self.on(kind.name(), move |job| Arc::clone(&runner).run(job, Arc::clone(&handler)))
    }

    /// Adds a hook that runs before a job of `kind` becomes a dead letter: after its last attempt, or a
    /// [`Permanent`](crate::Permanent) error. The hook gets the job, its argument if that could be parsed, and the
    /// error, which may be a [`Panic`](crate::Panic), [`JobTimeout`](crate::JobTimeout) or
    /// [`JobCrashed`](crate::JobCrashed).
    ///
    /// The hook's own error or panic is only logged, and its future is dropped after 60 s. A crash can repeat the
    /// hook. The hook is missed if the server ends the job: at a cancel, an expiry, or a first crash in the last
    /// attempt that the queue allows.
    ///
    /// # Panics
    /// If `kind` has a hook already, or was not added with [`handle`](Self::handle) before.
    #[track_caller]
    pub fn on_failure<A, F, T, E>(self, kind: Kind<A>, hook: F) -> Self
    where
        A: DeserializeOwned,
        F: Fn(Delivery, Option<A>, HandlerError) -> T + Send + Sync + 'static,
        T: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<HandlerError>,
    {
        let Some(runner) = self.runners.get(kind.name()) else {
            panic!("the kind {:?} has a hook but no handler; call `handle` before `on_failure`", kind.name());
        };
        runner.set_hook(hook);
        self
    }

    /// Also runs `kind` with `argument` at the times of a [cron expression](ScheduleSpec::new). `time_zone` is an
    /// IANA name, such as `Europe/Berlin` or `UTC`.
    ///
    /// [`work`](Self::work) creates or updates the schedule `QUEUE.cron.KIND` once it has reached the server, which
    /// needs the grant `manage`. A paused schedule stays paused. Every run has the id `cron:KIND`, so runs never
    /// overlap.
    ///
    /// # Panics
    /// If `kind` has a schedule already, or was not added with [`handle`](Self::handle) before.
    #[track_caller]
    pub fn cron<A: Serialize>(
        mut self,
        kind: Kind<A>,
        expression: &str,
        time_zone: &str,
        argument: &A,
    ) -> Self {
        let Some(runner) = self.runners.get(kind.name()) else {
            panic!("the kind {:?} has a schedule but no handler; call `handle` before `cron`", kind.name());
        };
        let times = ScheduleSpec::new(expression, runner.options().queue).with_time_zone(time_zone);
        self.schedules.add(runner.options(), times, kind.message(argument));
        self
    }

    /// Makes the schedules of the kinds' queues match the [periodic kinds](Self::cron). It creates and updates
    /// schedules as [`work`](Self::work) does. It also deletes those that no kind declares, and cancels their run
    /// if the router has no handler for it. It needs the grant `manage`, and runs no job, so call it at the end of
    /// a deploy.
    ///
    /// # Errors
    /// Those of `work`, and those of any call.
    pub async fn sync_schedules(&self, client: &Client) -> Result<(), Error> {
        let kinds: Vec<_> = self.runners.values().cloned().collect();
        check_declarations(&kinds)?;
        prepare(client, &kinds, &self.schedules).await?;
        for queue in queues_of(&kinds) {
            self.schedules.delete_undeclared(client, queue, |kind| self.handlers.contains_key(kind)).await?;
        }
        Ok(())
    }

    /// Adds a handler for the messages of `kind`, whatever their bodies are. The empty kind matches messages that
    /// have none.
    ///
    /// # Panics
    /// If `kind` has a handler already.
    #[track_caller]
    pub fn on<F, T, E>(mut self, kind: impl Into<String>, handler: F) -> Self
    where
        F: Fn(Delivery) -> T + Send + 'static,
        T: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<HandlerError>,
    {
        let kind = kind.into();
        assert!(!self.handlers.contains_key(&kind), "the kind {kind:?} has two handlers; remove one");
        self.handlers.insert(kind, Next::handler(handler));
        self
    }

    /// Creates a worker for every queue that the kinds declare, with the options and the shutdown of
    /// [`Client::work`]. Middleware runs outside a kind's timeout, and the attempts, backoff and hook apply to what
    /// the outermost middleware returns.
    ///
    /// At its start, the worker waits for the server, creates each missing queue with default settings, and
    /// ensures the [schedules](Self::cron).
    /// It never changes an existing queue, and needs only the grant `consume` for one. If a queue allows fewer
    /// attempts or less time than a kind, the queue's limit applies, with a warning. The worker fails with:
    ///
    /// - [`Error::FailedPrecondition`] if a kind has an at-most-once queue;
    /// - [`Error::PermissionDenied`] if a queue is missing or a kind is periodic, and the token lacks `manage`;
    /// - [`Error::InvalidArgument`] if [`handle`](Self::handle) has added no kind, or a kind has no queue or a
    ///   bad schedule.
    pub fn work(self, client: &Client) -> Work {
        let runners = self.runners.clone();
        let kinds: Vec<_> = runners.values().cloned().collect();
        let queues = queues_of(&kinds);
        let checks = check_at_start(client.with_deadline(CHECK_DEADLINE), kinds, self.schedules.clone());
        let mut work = Work::new(client).after(checks);
        let handler = self.into_handler();
        for queue in queues {
            work = work.queue(queue, handler.clone());
        }
        // The application's middleware may fail before it reaches the kind's handler.
        work.middleware(move |mut job, next| {
            if let Some(runner) = runners.get(job.kind()) {
                runner.govern(&mut job);
            }
            next.run(job)
        })
    }

    /// Returns a handler for [`Client::work`] or [`TestDelivery::run`](crate::testing::TestDelivery::run). Clone
    /// it for several queues. The kinds' options and hooks apply, but no queue is created or checked, and no
    /// schedule is ensured.
    pub fn into_handler(self) -> impl Fn(Delivery) -> BoxFuture<'static, Result<(), HandlerError>> + Clone {
        let router = Arc::new(self);
        move |job| match router.handlers.get(job.kind()) {
            Some(handler) => handler.clone().run(job).boxed(),
            None => ready(Err(router.unknown_kind(&job))).boxed(),
        }
    }

    fn unknown_kind(&self, job: &Delivery) -> HandlerError {
        let problem = format!("this worker has no handler for the kind {:?}", job.kind());
        self.waiting.wait_for_newer_worker(job, &problem, "add one with `Router::handle` or `Router::on`")
    }
}

fn check_declarations(kinds: &[Arc<Runner>]) -> Result<(), Error> {
    if kinds.is_empty() {
        return Err(Error::InvalidArgument(CallError::local(
            "the router has no kind that declares a queue; add one with `Router::handle`, or pass \
             `into_handler()` to `Client::work`",
        )));
    }
    for kind in kinds {
        kind.options().check_has_queue()?;
    }
    Ok(())
}

/// Prepares the queues and the schedules, and waits for the server for as long as that takes.
async fn check_at_start(
    client: Client,
    kinds: Vec<Arc<Runner>>,
    schedules: CronSchedules,
) -> Result<(), Error> {
    check_declarations(&kinds)?;
    let mut backoff = Backoff::default();
    let mut is_waiting = false;
    loop {
        let started = Instant::now();
        let Err(error) = prepare(&client, &kinds, &schedules).await else { break };
        let is_outage = client.rpc.should_repeat(&error) || matches!(error, Error::DeadlineExceeded(_));
        if !is_outage || error.origin() == Origin::Misconfiguration {
            return Err(error);
        }
        if !is_waiting {
            warnings::warn(&format!("the worker waits for the server: {error}"));
            is_waiting = true;
        }
        client.rpc.sleep(backoff.delay(&error, started.elapsed())).await;
    }
    if is_waiting {
        warnings::warn("the worker has reached the server");
    }
    // Beside the worker, because no job may wait for a mere warning.
    tokio::spawn(warnings::keep_subscriber(async move {
        for queue in queues_of(&kinds) {
            schedules.report_undeclared(&client, queue).await;
        }
    }));
    Ok(())
}

fn queues_of(kinds: &[Arc<Runner>]) -> BTreeSet<&'static str> {
    kinds.iter().map(|kind| kind.options().queue).collect()
}

async fn prepare(client: &Client, kinds: &[Arc<Runner>], schedules: &CronSchedules) -> Result<(), Error> {
    for name in queues_of(kinds) {
        let settings = client.ensure_queue(name).await?.settings.unwrap_or_default();
        for kind in kinds.iter().filter(|kind| kind.options().queue == name) {
            kind.fit_to(&settings)?;
        }
    }
    schedules.ensure(client).await
}
