//! Workers: run a handler for each message, with bounded concurrency and graceful shutdown.
//!
//! Invariants:
//! - The worker acks a message only after its handler has returned `Ok` without having been cancelled.
//! - At shutdown, every unfinished message is requeued without counting an attempt.
//! - A lost connection or a server restart never ends a worker.

use std::any::Any;
use std::future::IntoFuture;
use std::io;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use futures_util::{FutureExt, StreamExt, stream};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::failure::HandlerError;
use crate::settle::Disposition;
use crate::{Client, Delivery, Error, SubscribeBuilder, failure, spans};

/// The default time for handlers to finish at shutdown. Together with `SETTLE_TIMEOUT`, it stays within
/// Kubernetes' default termination grace period of 30 s.
const DEFAULT_GRACE: Duration = Duration::from_secs(25);
/// How long the last acks and nacks, and ending the session, may take after the handlers have ended.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(4);
/// The default number of concurrent handlers.
const DEFAULT_CONCURRENCY: u32 = 8;

type Handler = Box<dyn Fn(Delivery) -> BoxFuture<'static, Result<(), HandlerError>> + Send>;

/// A configured worker, created by [`Client::work`]. Await it to run it. It resolves to `Ok` after a graceful
/// shutdown, or to the error that ended its [`Subscription`](crate::Subscription).
#[must_use = "the worker does not run until it is awaited"]
pub struct Work {
    subscribe: SubscribeBuilder,
    handler: Handler,
    grace: Duration,
    until: Option<BoxFuture<'static, ()>>,
}

impl Client {
    /// Creates a worker that calls `handler` for each message of `queue`, up to 8 concurrently by default.
    ///
    /// ```no_run
    /// # async fn example(client: bbq_client::Client) -> Result<(), bbq_client::Error> {
    /// use bbq_client::Delivery;
    ///
    /// async fn resize(job: Delivery) -> std::io::Result<()> {
    ///     println!("{} bytes", job.body().len());
    ///     Ok(())
    /// }
    /// client.work("resize", resize).concurrency(8).await
    /// # }
    /// ```
    ///
    /// | the handler | its message |
    /// |---|---|
    /// | returns `Ok` | is acked |
    /// | returns an error, or panics | is retried after the queue's backoff; the error is logged |
    /// | returns [`RetryAfter`](crate::RetryAfter) | is retried after that delay |
    /// | returns [`Snooze`](crate::Snooze) | comes back after that delay; the attempt does not count |
    /// | returns [`Permanent`](crate::Permanent) | is dead-lettered |
    /// | settles the delivery itself | stays settled that way; an error is only logged |
    ///
    /// Each handler runs in its own task. Its future is dropped if the server reports the lease as lost, or
    /// if no extension has succeeded for a lease's length. Blocking code and spawned tasks can watch
    /// [`Delivery::lost`]. Once that is cancelled, the handler's result settles nothing, even if it is `Ok`.
    ///
    /// The worker survives lost connections and server restarts. On SIGTERM or Ctrl-C, or when
    /// [`until`](Work::until) resolves, it stops receiving, requeues prefetched messages, and lets running
    /// handlers finish. After 25 s or a second signal, it cancels the remaining handlers and requeues their
    /// messages. None of this counts an attempt. Dropping the worker cancels the handlers immediately.
    pub fn work<F, T, E>(&self, queue: impl Into<String>, handler: F) -> Work
    where
        F: Fn(Delivery) -> T + Send + 'static,
        T: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<HandlerError>,
    {
        Work {
            subscribe: self.subscribe(queue).concurrency(DEFAULT_CONCURRENCY),
            handler: Box::new(move |delivery| {
                handler(delivery).map(|result| result.map_err(Into::into)).boxed()
            }),
            grace: DEFAULT_GRACE,
            until: None,
        }
    }
}

impl Work {
    /// The maximum number of handlers that run at once; 8 by default. 0 is treated as 1.
    pub fn concurrency(mut self, messages: u32) -> Self {
        self.subscribe = self.subscribe.concurrency(messages.max(1));
        self
    }

    /// The maximum number of unsettled messages, running and prefetched together. The default is 1.25 times
    /// the concurrency.
    pub fn max_in_flight(mut self, messages: u32) -> Self {
        self.subscribe = self.subscribe.max_in_flight(messages);
        self
    }

    /// The duration of each lease, 1 s to 12 h; the queue's by default. It is extended while the handler
    /// runs.
    pub fn lease_duration(mut self, lease: Duration) -> Self {
        self.subscribe = self.subscribe.lease_duration(lease);
        self
    }

    /// Sets the consumer name that `bbq leases` shows; at most 128 bytes.
    pub fn consumer_name(mut self, name: impl Into<String>) -> Self {
        self.subscribe = self.subscribe.consumer_name(name);
        self
    }

    /// How long running handlers may take to finish at shutdown; 25 s by default.
    pub fn grace(mut self, grace: Duration) -> Self {
        self.grace = grace;
        self
    }

    /// Shuts the worker down when `stop` resolves, instead of on SIGTERM or Ctrl-C.
    pub fn until(mut self, stop: impl Future<Output = ()> + Send + 'static) -> Self {
        self.until = Some(stop.boxed());
        self
    }

    async fn run(self) -> Result<(), Error> {
        let Self { mut subscribe, handler, grace, until } = self;
        let mut stop_requests = until.map_or_else(stop_on_signals, stop_once);
        let concurrency = subscribe.request.concurrency;
        if subscribe.request.max_in_flight == 0 {
            subscribe = subscribe.max_in_flight(concurrency.saturating_add(concurrency / 4));
        }
        let mut subscription = subscribe.start_in_background();
        let shutdown = CancellationToken::new();
        // Dropping the set aborts the handlers.
        let mut running = JoinSet::new();
        let limit = usize::try_from(concurrency).unwrap_or(usize::MAX);
        loop {
            tokio::select! {
                biased;
                _ = stop_requests.next() => break,
                Some(_) = running.join_next() => {}
                next = subscription.next_untraced(), if running.len() < limit => match next {
                    Some(Ok(delivery)) => _ = running.spawn(run_handler(&handler, delivery, &shutdown)),
                    Some(Err(error)) => return Err(error),
                    None => return Err(Error::closed()),
                },
            }
        }
        // Prefetched at-most-once messages cannot be requeued, so handle them now.
        for delivery in subscription.drain() {
            running.spawn(run_handler(&handler, delivery, &shutdown));
        }
        let all_finished = async { while running.join_next().await.is_some() {} };
        tokio::select! {
            () = all_finished => {}
            () = tokio::time::sleep(grace) => shutdown.cancel(),
            _ = stop_requests.next() => shutdown.cancel(),
        }
        while running.join_next().await.is_some() {}
        // The server redelivers any message still unsettled once it notices that this consumer is gone.
        let _ = tokio::time::timeout(SETTLE_TIMEOUT, subscription.close()).await;
        Ok(())
    }
}

impl IntoFuture for Work {
    type Output = Result<(), Error>;
    type IntoFuture = BoxFuture<'static, Result<(), Error>>;

    fn into_future(self) -> Self::IntoFuture {
        self.run().boxed()
    }
}

impl std::fmt::Debug for Work {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let crate::proto::SubscribeRequest { queue, concurrency, .. } = &self.subscribe.request;
        f.debug_struct("Work").field("queue", queue).field("concurrency", concurrency).finish_non_exhaustive()
    }
}

/// Runs the handler on one delivery, and settles the message according to the result.
fn run_handler(
    handler: &Handler,
    delivery: Delivery,
    shutdown: &CancellationToken,
) -> impl Future<Output = ()> + Send + 'static + use<> {
    let (handle, source) = (Arc::clone(delivery.handle()), Arc::clone(delivery.source()));
    let last_attempt = delivery.last_attempt();
    let shutdown = shutdown.clone();
    let span = spans::start_process(&source.queue, &handle.trace);
    // The handler may panic before it even returns a future.
    let handler_future = span.enter(|| std::panic::catch_unwind(AssertUnwindSafe(|| handler(delivery))));
    async move {
        // If this future is dropped, notify the tasks that the handler has spawned.
        let cancel_on_drop = handle.lost.clone().drop_guard();
        let handler_future = async { AssertUnwindSafe(handler_future?).catch_unwind().await };
        // The handler is polled first, so that one which has finished just before the deadline is acked.
        let outcome = tokio::select! {
            biased;
            result = span.instrument(handler_future) => {
                Some(result.unwrap_or_else(|panic| Err(describe_panic(&*panic).into())))
            }
            () = handle.lost.cancelled() => None,
            () = shutdown.cancelled() => None,
        };
        let disposition = match outcome {
            Some(Ok(())) if !handle.lost.is_cancelled() => Disposition::Ack,
            Some(Err(error)) if !handle.lost.is_cancelled() && !shutdown.is_cancelled() => {
                let nack = failure::nack_for_error(error.as_ref());
                if !nack.snooze {
                    span.fail("handler", &nack.reason);
                    let consequence = match (handle.is_settled(), nack.dead_letter || last_attempt) {
                        (true, _) => "but it had already settled the message",
                        (false, true) => "so the message will not be retried",
                        (false, false) => "so the message will be redelivered",
                    };
                    handle
                        .warn(&source.queue, &format!("the handler failed, {consequence}: {}", nack.reason));
                }
                Disposition::Nack(nack)
            }
            // A cancelled handler may have returned unfinished, so its result settles nothing.
            _ => {
                let (kind, cause) = if shutdown.is_cancelled() {
                    ("handler", "the worker shut down before it finished")
                } else {
                    ("lease_lost", "the lease was lost")
                };
                span.fail(kind, &cause);
                return handle.warn(&source.queue, &format!("{cause}, so the handler was cancelled"));
            }
        };
        cancel_on_drop.disarm();
        span.finish();
        if !handle.is_settled() {
            span.enter(|| source.settler.settle_later(disposition, handle));
        }
    }
}

fn describe_panic(panic: &(dyn Any + Send)) -> String {
    let message =
        panic.downcast_ref::<&str>().copied().or(panic.downcast_ref::<String>().map(String::as_str));
    format!("the handler panicked: {}", message.unwrap_or("no message"))
}

/// Yields an item for each request to stop the worker.
type StopRequests = BoxStream<'static, ()>;

/// Yields once, when `future` resolves, and never ends.
fn stop_once(future: impl Future<Output = ()> + Send + 'static) -> StopRequests {
    stream::once(future).chain(stream::pending()).boxed()
}

/// Yields for each SIGTERM or Ctrl-C. Installing the handlers disables their default action for the process.
fn stop_on_signals() -> StopRequests {
    listen_for_signals().unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot install signal handlers; a signal will kill the process");
        stream::pending().boxed()
    })
}

#[cfg(unix)]
fn listen_for_signals() -> io::Result<StopRequests> {
    use std::task::Poll;

    use tokio::signal::unix::{SignalKind, signal};

    let mut signals = [signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?];
    let requests = stream::poll_fn(move |cx| {
        let received = signals.iter_mut().any(|signal| signal.poll_recv(cx).is_ready());
        if received { Poll::Ready(Some(())) } else { Poll::Pending }
    });
    Ok(requests.boxed())
}

#[cfg(not(unix))]
fn listen_for_signals() -> io::Result<StopRequests> {
    let requests = stream::unfold((), |()| async { tokio::signal::ctrl_c().await.ok().map(|()| ((), ())) });
    Ok(requests.chain(stream::pending()).boxed())
}
