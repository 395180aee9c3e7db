//! [`Work`]: the options of a worker, and the ways to stop it. The `worker` module runs it.

use std::collections::BTreeMap;
use std::future::IntoFuture;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use futures_util::{FutureExt, StreamExt, stream};
use tokio_util::sync::CancellationToken;

use crate::handler::{Middleware, Next};
use crate::liveness::LivenessFile;
use crate::message::proto_duration;
use crate::rpc::TIMEOUT_MAX;
use crate::warnings::{self, keep_subscriber};
use crate::worker::{Settings, Worker};
use crate::{CallError, Client, Delivery, Error, HandlerError, proto};

/// The default time for handlers to finish at shutdown. With the 4 s that may follow it, it stays within
/// Kubernetes' default termination grace period of 30 s.
const DEFAULT_GRACE: Duration = Duration::from_secs(25);
/// The default number of concurrent handlers of each queue.
const DEFAULT_CONCURRENCY: u32 = 8;

/// A configured worker, created by [`Client::work`] or [`Router::work`](crate::Router::work). Await it to run it.
/// It resolves to `Ok` after it has been stopped, or to the final error of any of its queues, such as
/// [`Error::NotFound`].
#[must_use = "the worker does not run until it is awaited"]
pub struct Work {
    client: Client,
    handlers: Vec<(String, Next)>,
    middleware: Middleware,
    settings: Settings,
    liveness_file: Option<PathBuf>,
    checks: Option<BoxFuture<'static, Result<(), Error>>>,
    until: Option<BoxFuture<'static, ()>>,
    grace_until: Option<BoxFuture<'static, ()>>,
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
    /// | returns `Ok` | is acked, with the result from [`Delivery::set_result`] |
    /// | returns an error, or panics | is retried after the queue's backoff; the error is logged |
    /// | returns [`RetryAfter`](crate::RetryAfter) | is retried after that delay |
    /// | returns [`Snooze`](crate::Snooze) | comes back after that delay; the attempt does not count |
    /// | returns [`Permanent`](crate::Permanent) | is dead-lettered |
    /// | settles the delivery itself | stays settled that way; an error is only logged |
    ///
    /// # Cancellation
    /// Each handler runs in its own task. Its future is dropped if the server reports the lease as lost, but
    /// never because the server is out of reach: the result is then sent when the server is back. A cancelled
    /// handler's result settles nothing, even if it is `Ok`.
    ///
    /// Dropping a future does not stop the blocking code or the tasks that it has spawned. Move the
    /// [`Delivery`] into them, and let them watch [`Delivery::lost`]: a cancelled handler keeps its slot until
    /// its `Delivery` is dropped. If cancelled handlers hold all slots of a queue for the grace period, the
    /// worker fails with [`Error::Aborted`], so that a supervisor can restart the process.
    ///
    /// [`Client::cancel_message`] also drops the handler's future, and [`Delivery::cancel_requested`] tells that
    /// this was the reason. The lease is renewed until the `Delivery` is dropped, and the message then ends as
    /// cancelled. It succeeds instead if the handler returned `Ok` first, or if spawned code still acks it.
    /// After the server's `broker.cancel_grace_ms`, 30 s by default, the lease is lost regardless.
    ///
    /// # Stopping
    /// The worker survives lost connections and server restarts. It stops on SIGTERM or Ctrl-C, when
    /// [`until`](Work::until) resolves, when the client is closed, or after a final error. It then requeues
    /// prefetched messages, and lets running handlers finish. After 25 s or a further Ctrl-C, it cancels the
    /// remaining handlers and requeues their messages. None of this counts an attempt. An at-most-once message
    /// is acked just before its handler starts, and is not requeued after that.
    ///
    /// Dropping the worker's future stops it in the same way, but in the background. Await [`Client::close`]
    /// to wait for that. If the runtime ends first, the handlers are dropped and their attempts count.
    pub fn work<F, T, E>(&self, queue: impl Into<String>, handler: F) -> Work
    where
        F: Fn(Delivery) -> T + Send + 'static,
        T: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<HandlerError>,
    {
        Work::new(self).queue(queue, handler)
    }
}

impl Work {
    /// A worker without queues.
    pub(crate) fn new(client: &Client) -> Self {
        Self {
            client: client.clone(),
            handlers: Vec::new(),
            middleware: Middleware::default(),
            settings: Settings {
                request: proto::SubscribeRequest {
                    consumer_name: client.consumer_name(),
                    concurrency: DEFAULT_CONCURRENCY,
                    ..Default::default()
                },
                concurrency_by_queue: BTreeMap::new(),
                grace: DEFAULT_GRACE,
                messages_max: None,
            },
            liveness_file: None,
            checks: None,
            until: None,
            grace_until: None,
        }
    }

    /// Takes no message until `checks` has succeeded. Meanwhile the worker can be stopped, and counts as alive.
    pub(crate) fn after(mut self, checks: impl Future<Output = Result<(), Error>> + Send + 'static) -> Self {
        self.checks = Some(checks.boxed());
        self
    }

    /// Also works on `queue`, with a handler and slots of its own. All queues have the worker's options and
    /// middleware, and stop together. Naming a queue again replaces its handler.
    ///
    /// ```no_run
    /// # use bbq_client::{Client, Delivery, Error};
    /// # async fn resize(job: Delivery) -> Result<(), Error> { Ok(()) }
    /// # async fn send(job: Delivery) -> Result<(), Error> { Ok(()) }
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// client.work("pictures", resize).queue("mails", send).queue_concurrency("pictures", 2).await
    /// # }
    /// ```
    pub fn queue<F, T, E>(mut self, queue: impl Into<String>, handler: F) -> Self
    where
        F: Fn(Delivery) -> T + Send + 'static,
        T: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<HandlerError>,
    {
        let queue = queue.into();
        self.handlers.retain(|(name, _)| *name != queue);
        self.handlers.push((queue, Next::handler(handler)));
        self
    }

    /// The maximum number of handlers that run at once, for each queue; 8 by default. 0 is treated as 1.
    pub fn concurrency(mut self, messages: u32) -> Self {
        self.settings.request.concurrency = messages.max(1);
        self
    }

    /// Overrides [`concurrency`](Work::concurrency) for one queue. 0 is treated as 1. The worker fails with
    /// [`Error::InvalidArgument`] if it has no handler for `queue`.
    pub fn queue_concurrency(mut self, queue: impl Into<String>, messages: u32) -> Self {
        self.settings.concurrency_by_queue.insert(queue.into(), messages.max(1));
        self
    }

    /// A fixed limit on each queue's unsettled messages, running and prefetched together. By default the
    /// server prefetches up to 1,000 messages while jobs are fast and none while they are slow, and recalls
    /// those that have waited about 50 ms for a handler.
    pub fn max_in_flight(mut self, messages: u32) -> Self {
        self.settings.request.max_in_flight = messages;
        self
    }

    /// The duration of each lease, 1 s to 12 h; the queue's by default. It is extended while the handler
    /// runs.
    pub fn lease_duration(mut self, lease: Duration) -> Self {
        self.settings.request.lease_duration = Some(proto_duration(lease));
        self
    }

    /// Sets the consumer name that `bbq leases` shows: at most 128 bytes, `PROGRAM@HOST:PID` by default.
    pub fn consumer_name(mut self, name: impl Into<String>) -> Self {
        self.settings.request.consumer_name = name.into();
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
        self.settings.grace = grace.min(TIMEOUT_MAX);
        self
    }

    /// Shuts the worker down when `stop` resolves, instead of on SIGTERM or Ctrl-C. The worker then installs
    /// no signal handlers. Use it if the program goes on after the worker, because tokio never gives a signal
    /// its default action back.
    pub fn until(mut self, stop: impl Future<Output = ()> + Send + 'static) -> Self {
        self.until = Some(stop.boxed());
        self
    }

    /// Ends the grace period early when `interrupt` resolves, as a further Ctrl-C does. If the worker is not
    /// stopping yet, that stops it.
    pub fn grace_until(mut self, interrupt: impl Future<Output = ()> + Send + 'static) -> Self {
        self.grace_until = Some(interrupt.boxed());
        self
    }

    /// Starts only this many handlers, and stops once they have returned; no limit by default. 0 is treated
    /// as 1.
    pub fn stop_after(mut self, messages: u64) -> Self {
        self.settings.messages_max = Some(messages.max(1));
        self
    }

    /// A file that the worker creates when it starts and touches every 5 s, also while the server is away and
    /// while it drains. A probe can tell from the file's age that blocking code has frozen the runtime. The
    /// default is `BBQ_LIVENESS_FILE`; without that variable, or with an empty path, there is no file.
    ///
    /// The worker fails at its start with [`Error::InvalidArgument`] if it cannot create the file.
    pub fn liveness_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.liveness_file = Some(path.into());
        self
    }

    async fn run(self) -> Result<(), Error> {
        let Self { client, handlers, middleware, settings, liveness_file, checks, until, grace_until } = self;
        if client.rpc.channel.is_closed() {
            return Err(Error::closed());
        }
        for queue in settings.concurrency_by_queue.keys() {
            if !handlers.iter().any(|(name, _)| name == queue) {
                return Err(Error::InvalidArgument(CallError::local(format!(
                    "`queue_concurrency` names the queue {queue}, which has no handler; add one with `queue`"
                ))));
            }
        }
        let liveness_file = LivenessFile::create(liveness_file)?;
        let mut stop_requests = until.map_or_else(stop_on_signals, stop_once);
        let stop = client.stop_workers.child_token();
        let interrupt = CancellationToken::new();
        let handlers =
            handlers.into_iter().map(move |(queue, handler)| (queue, middleware.clone().around(handler)));
        let working = {
            let client = client.clone();
            let stop = stop.clone();
            let interrupt = interrupt.clone();
            async move {
                if let Some(checks) = checks {
                    let Some(result) = stop.run_until_cancelled(checks).await else { return Ok(()) };
                    result?;
                }
                Worker::new(&client, handlers, settings, stop).run(interrupt).await
            }
        };
        // The worker is a task of its own, so that it can stop gracefully after this future is dropped.
        let task = client.workers.spawn(keep_subscriber(async {
            tokio::select! {
                biased;
                never = liveness_file.keep_touching() => match never {},
                result = working => result,
            }
        }));
        let _stop_on_drop = stop.clone().drop_guard();
        let follow_requests = async {
            let repeated_request = async {
                stop_requests.next().await;
                stop.cancel();
                stop_requests.next().await;
            };
            tokio::select! {
                () = repeated_request => {}
                () = grace_until.unwrap_or_else(|| std::future::pending().boxed()) => stop.cancel(),
            }
            interrupt.cancel();
            std::future::pending().await
        };
        tokio::select! {
            result = task => result.unwrap_or_else(|error| Err(Error::internal(format!("the worker failed: {error}")))),
            never = follow_requests => never,
        }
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
        let queues: Vec<_> = self.handlers.iter().map(|(queue, _)| queue).collect();
        let concurrency = &self.settings.request.concurrency;
        f.debug_struct("Work")
            .field("queues", &queues)
            .field("concurrency", concurrency)
            .finish_non_exhaustive()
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
        warnings::warn(&format!(
            "cannot install signal handlers, so a signal will kill the process: {error}"
        ));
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
