//! Runs a handler and its middleware on one delivery, and settles the message by the result. Workers and the
//! `testing` module share this code.
//!
//! Invariants:
//! - A message is acked only after the outermost middleware has returned `Ok` without having been cancelled.
//! - A panic in any layer reaches the layer around it as a [`Panic`](crate::Panic) error.

use std::sync::{Arc, Mutex, PoisonError};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::failure::HandlerError;
use crate::record::{Outcome, Record};
use crate::report::{Failure, Report};
use crate::settlement::{AckHandle, Disposition};
use crate::{Channel, Delivery, Nack, panic};

type HandlerFuture = BoxFuture<'static, Result<(), HandlerError>>;
type Layer = Arc<dyn Fn(Delivery, Next) -> HandlerFuture + Send + Sync>;

tokio::task_local! {
    /// The job whose handler or failure hook this task runs.
    static RUNNING: Arc<AckHandle>;
}

/// Whether this task runs a job of `queue`, and so holds one of that queue's slots.
pub(crate) fn is_running_job_of(channel: &Channel, queue: &str) -> bool {
    let is_own = |job: &Arc<AckHandle>| {
        job.source.queue() == queue && job.source.channel().is_some_and(|own| own.has_same_url(channel))
    };
    RUNNING.try_with(is_own).unwrap_or(false)
}

/// The rest of the chain: the middleware after it, and finally the handler. See
/// [`Work::middleware`](crate::Work::middleware).
#[derive(Clone)]
pub struct Next(Arc<dyn Fn(Delivery) -> HandlerFuture + Send + Sync>);

/// The middleware of a worker, outermost first.
#[derive(Clone, Default)]
pub(crate) struct Middleware(Vec<Layer>);

impl Middleware {
    pub(crate) fn push<F, T, E>(&mut self, middleware: F)
    where
        F: Fn(Delivery, Next) -> T + Send + Sync + 'static,
        T: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<HandlerError>,
    {
        self.0.push(Arc::new(move |delivery, next| erase(middleware(delivery, next))));
    }

    pub(crate) fn around(self, handler: Next) -> Next {
        let wrap = |next: Next, layer: Layer| Next(Arc::new(move |delivery| layer(delivery, next.clone())));
        self.0.into_iter().rev().fold(handler, wrap)
    }
}

/// The block drops `future` within its last poll, so a panic in `Drop` is caught like any other.
fn erase<E: Into<HandlerError>>(
    future: impl Future<Output = Result<(), E>> + Send + 'static,
) -> HandlerFuture {
    async move { future.await.map_err(Into::into) }.boxed()
}

impl Next {
    pub(crate) fn handler<F, T, E>(handler: F) -> Self
    where
        F: Fn(Delivery) -> T + Send + 'static,
        T: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<HandlerError>,
    {
        // Spares the handler from being `Sync`. The lock is held only until it has returned its future.
        let handler = Mutex::new(handler);
        Self(Arc::new(move |delivery| {
            erase(handler.lock().unwrap_or_else(PoisonError::into_inner)(delivery))
        }))
    }

    /// Runs the remaining middleware and the handler.
    ///
    /// # Errors
    /// Their error, or a [`Panic`](crate::Panic).
    pub fn run(self, delivery: Delivery) -> impl Future<Output = Result<(), HandlerError>> + Send + 'static {
        // A handler may panic before it even returns a future.
        let started = panic::catch(|| (self.0)(delivery));
        async move { panic::catch_future(started?).await? }
    }

    /// Starts the handler. The returned future completes it, and settles the message according to the result.
    /// `shutdown` tells why the delivery was cancelled, if it is.
    pub(crate) fn handle(
        &self,
        delivery: Delivery,
        shutdown: &CancellationToken,
    ) -> impl Future<Output = ()> + Send + 'static + use<> {
        let handle = Arc::clone(delivery.handle());
        let id = delivery.message().id.clone();
        let started = Instant::now();
        let shutdown = shutdown.clone();
        let span = handle.source.tracing().start_process(handle.source.queue(), &handle.trace);
        let handler = span.enter(|| self.clone().run(delivery));
        async move {
            // If this future is dropped, notify the tasks that the handler has spawned.
            let cancel_on_drop = handle.lost.clone().drop_guard();
            let attempt = async {
                match handler.await {
                    Ok(()) => Ok(()),
                    Err(error) => Err(fail(&handle, error).await),
                }
            };
            // The handler is polled first, so that one which watches `lost` sees it before it is dropped.
            let result = tokio::select! {
                biased;
                result = RUNNING.scope(Arc::clone(&handle), span.instrument(attempt)) => Some(result),
                () = handle.lost.cancelled() => None,
                () = handle.until_cancel_requested() => None,
            };
            let log = |outcome, error: Option<&str>, stack: Option<&str>| {
                // The handler's own settlement takes precedence.
                let outcome = handle.settled().map_or(outcome, |own| Outcome::of(&handle, own));
                Record { handle: &handle, id: &id, duration: started.elapsed(), outcome, error, stack }
                    .write();
            };
            let mut failure = None;
            let disposition = match result {
                Some(Ok(())) if !handle.lost.is_cancelled() && handle.has_invalid_nack() => {
                    Disposition::Nack(Nack { reason: "the handler's nack was invalid".into(), ..Nack::new() })
                }
                Some(Ok(())) if !handle.lost.is_cancelled() => Disposition::Ack,
                Some(Err(Failure { nack, report })) if !handle.lost.is_cancelled() => {
                    if !nack.snooze && !handle.is_cancel_requested() {
                        span.fail("handler", &report.summary());
                        failure = Some(report);
                    }
                    Disposition::Nack(nack)
                }
                // `cancel_on_drop` stops what the handler has spawned. The worker nacks once that has ended.
                _ if handle.is_cancel_requested() => return log(Outcome::Cancelled, None, None),
                // A cancelled handler may have returned unfinished, so its result settles nothing.
                _ => {
                    let (kind, cause) = if shutdown.is_cancelled() {
                        ("handler", "the worker shut down before it finished")
                    } else {
                        ("lease_lost", "the lease was lost")
                    };
                    span.fail(kind, &cause);
                    return log(Outcome::Lost, Some(cause), None);
                }
            };
            let error = failure.as_ref().map(Report::summary);
            let stack = failure.as_ref().and_then(Report::stack);
            log(Outcome::of(&handle, disposition.settled()), error.as_deref(), stack);
            span.finish();
            if !handle.is_settled() {
                span.enter(|| handle.settle_later(disposition));
            }
            // An abandoned handler is cancelled now, so it keeps its slot like one whose lease was lost.
            if !handle.is_abandoned() {
                cancel_on_drop.disarm();
            }
        }
    }
}

/// Reads a handler's error, and applies the job's failure policy if the job has failed.
async fn fail(handle: &Arc<AckHandle>, error: HandlerError) -> Failure {
    let mut failure = Failure::of(&error);
    let has_ended = handle.lost.is_cancelled() || handle.is_cancel_requested() || handle.is_settled();
    match handle.failure_policy.get() {
        Some(policy) if !failure.nack.snooze && !has_ended => {
            failure.nack = policy(handle, failure.nack, error).await;
        }
        Some(_) | None => panic::discard(error),
    }
    failure
}

impl std::fmt::Debug for Next {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Next").finish_non_exhaustive()
    }
}
