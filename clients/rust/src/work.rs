//! Workers: run a handler for each message, with bounded concurrency and graceful shutdown.
//!
//! Invariants:
//! - No handler can end the worker; the `handler` module settles each message.
//! - At shutdown, every unfinished message is requeued without counting an attempt.
//! - A lost connection or a server restart never ends a worker.

use std::future::IntoFuture;
use std::io;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use futures_util::{FutureExt, StreamExt, stream};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::handler::{Middleware, Next};
use crate::{Client, Delivery, Error, HandlerError, SubscribeBuilder};

/// The default time for handlers to finish at shutdown. Together with `SETTLE_TIMEOUT`, it stays within
/// Kubernetes' default termination grace period of 30 s.
const DEFAULT_GRACE: Duration = Duration::from_secs(25);
/// How long the last acks and nacks, and ending the session, may take after the handlers have ended.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(4);
/// The default number of concurrent handlers.
const DEFAULT_CONCURRENCY: u32 = 8;
/// The most messages that the server may prefetch, unless `max_in_flight` is set.
const PREFETCH_MAX: u32 = 1000;

/// A configured worker, created by [`Client::work`]. Await it to run it. It resolves to `Ok` after a graceful
/// shutdown, or to the error that ended its [`Subscription`](crate::Subscription).
#[must_use = "the worker does not run until it is awaited"]
pub struct Work {
    subscribe: SubscribeBuilder,
    handler: Next,
    middleware: Middleware,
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
    /// handlers finish. After 25 s or a further Ctrl-C, it cancels the remaining handlers and requeues their
    /// messages. None of this counts an attempt. Dropping the worker cancels the handlers immediately.
    /// At-most-once messages cannot be requeued: it handles them in those 25 s, and logs how many are left.
    pub fn work<F, T, E>(&self, queue: impl Into<String>, handler: F) -> Work
    where
        F: Fn(Delivery) -> T + Send + 'static,
        T: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<HandlerError>,
    {
        Work {
            subscribe: self.subscribe(queue).concurrency(DEFAULT_CONCURRENCY),
            handler: Next::handler(handler),
            middleware: Middleware::default(),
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

    /// A fixed limit on unsettled messages, running and prefetched together. By default the server prefetches
    /// up to 1,000 messages while jobs are fast and none while they are slow, and the worker returns those
    /// that have waited 50 ms for a handler.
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

    /// Sets the consumer name that `bbq leases` shows: at most 128 bytes, `PROGRAM@HOST:PID` by default.
    pub fn consumer_name(mut self, name: impl Into<String>) -> Self {
        self.subscribe = self.subscribe.consumer_name(name);
        self
    }

    /// Wraps the handler, for example for logging or error reporting. The first middleware is the outermost.
    /// `next.run(job)` returns the handler's result, with a panic as the error [`Panic`](crate::Panic). What
    /// the outermost middleware returns settles the message.
    ///
    /// ```no_run
    /// # async fn example(work: bbq_client::Work) -> Result<(), bbq_client::Error> {
    /// use bbq_client::{Delivery, HandlerError, Next};
    ///
    /// async fn report(job: Delivery, next: Next) -> Result<(), HandlerError> {
    ///     let sequence = job.sequence();
    ///     next.run(job).await.inspect_err(|error| eprintln!("job {sequence}: {error}"))
    /// }
    /// work.middleware(report).await
    /// # }
    /// ```
    pub fn middleware<F, T, E>(mut self, middleware: F) -> Self
    where
        F: Fn(Delivery, Next) -> T + Send + Sync + 'static,
        T: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<HandlerError>,
    {
        self.middleware.push(middleware);
        self
    }

    /// How long running handlers may take to finish at shutdown; 25 s by default.
    pub fn grace(mut self, grace: Duration) -> Self {
        self.grace = grace;
        self
    }

    /// Shuts the worker down when `stop` resolves, instead of on SIGTERM or Ctrl-C. The worker then installs
    /// no signal handlers. Use it if the program goes on after the worker, because tokio never gives a signal
    /// its default action back.
    pub fn until(mut self, stop: impl Future<Output = ()> + Send + 'static) -> Self {
        self.until = Some(stop.boxed());
        self
    }

    async fn run(self) -> Result<(), Error> {
        let Self { mut subscribe, handler, middleware, grace, until } = self;
        let handler = middleware.around(handler);
        let mut stop_requests = until.map_or_else(stop_on_signals, stop_once);
        let concurrency = subscribe.request.concurrency;
        if subscribe.request.max_in_flight == 0 {
            subscribe = subscribe.max_in_flight(concurrency);
            subscribe.request.max_prefetch = PREFETCH_MAX;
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
                    Some(Ok(delivery)) => _ = running.spawn(handler.handle(delivery, &shutdown)),
                    Some(Err(error)) => return Err(error),
                    None => return Err(Error::closed()),
                },
            }
        }
        // At-most-once messages cannot be requeued, so those that the server has sent are still handled.
        let all_finished = async {
            let mut drained = std::pin::pin!(subscription.drain());
            let mut is_drained = false;
            loop {
                tokio::select! {
                    biased;
                    Some(_) = running.join_next() => {}
                    Some(Ok(delivery)) = subscription.next_untraced(), if running.len() < limit => {
                        running.spawn(handler.handle(delivery, &shutdown));
                    }
                    () = &mut drained, if !is_drained => is_drained = true,
                    () = std::future::ready(()), if is_drained && running.is_empty() => break,
                }
            }
        };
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

/// Yields an item for each request to stop the worker.
type StopRequests = BoxStream<'static, ()>;

/// Yields once, when `future` resolves, and never ends.
fn stop_once(future: impl Future<Output = ()> + Send + 'static) -> StopRequests {
    stream::once(future).chain(stream::pending()).boxed()
}

/// Yields for the first SIGTERM or Ctrl-C, and for each Ctrl-C after it. A repeated SIGTERM is the same
/// request: a wrapper often forwards one that the whole process group got.
///
/// Installing the handlers disables their default action for the process.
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

    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut is_stopping = false;
    let requests = stream::poll_fn(move |cx| {
        let received =
            !is_stopping && terminate.poll_recv(cx).is_ready() || interrupt.poll_recv(cx).is_ready();
        is_stopping |= received;
        if received { Poll::Ready(Some(())) } else { Poll::Pending }
    });
    Ok(requests.boxed())
}

#[cfg(not(unix))]
fn listen_for_signals() -> io::Result<StopRequests> {
    let requests = stream::unfold((), |()| async { tokio::signal::ctrl_c().await.ok().map(|()| ((), ())) });
    Ok(requests.chain(stream::pending()).boxed())
}
