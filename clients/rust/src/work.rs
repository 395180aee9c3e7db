//! Workers: a handler for each message, so many at once, until the process is to end.
//!
//! It decides what becomes of a message after its handler, and how a worker ends.
//!
//! Always true:
//! - a message is acked only after its handler returned without an error;
//! - what nobody began to work on goes back uncounted;
//! - no lost connection and no restart of the server ends a worker.

use std::{any::Any, future::IntoFuture, panic::AssertUnwindSafe, sync::Arc, time::Duration};

use futures_util::{FutureExt, StreamExt, future::BoxFuture};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing::subscriber::NoSubscriber;

use crate::{
    Client, Delivery, Error, Nack,
    failure::{self, HandlerError},
    settle::Verdict,
    spans, stop,
};

/// How long handlers may take to finish when the worker ends.
const GRACE: Duration = Duration::from_secs(25);
/// How long their settlements may take after that.
const LAST_SETTLEMENTS: Duration = Duration::from_secs(4);
/// How many messages are worked on at once.
const CONCURRENCY: u32 = 8;

type Handler = Box<dyn Fn(Delivery) -> BoxFuture<'static, Result<(), HandlerError>> + Send>;

/// A worker that is about to begin; made by [`Client::work`]. Await it.
#[must_use = "nothing is worked on before this is awaited"]
pub struct Work {
    client: Client,
    queue: String,
    handler: Handler,
    concurrency: u32,
    max_in_flight: Option<u32>,
    lease_duration: Option<Duration>,
    consumer_name: Option<String>,
    grace: Duration,
    until: Option<BoxFuture<'static, ()>>,
}

impl Client {
    /// Works on the messages of a queue: calls the handler for each, 8 at once unless told otherwise.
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
    /// | returns an error, or panics | comes again after the queue's delay; the error is its reason, and is logged |
    /// | returns [`RetryAfter`](crate::RetryAfter) | comes again after that time |
    /// | returns [`Permanent`](crate::Permanent) | is dead-lettered |
    /// | settles the delivery itself | is settled; what the handler returns only counts for the log |
    ///
    /// A handler runs as a task of its own. It is dropped when its message is lost: the lease ran out, or the queue was deleted.
    /// [`Delivery::lost`] tells what it has spawned.
    ///
    /// The worker goes on through lost connections and restarts of the server. It ends at SIGTERM or Ctrl-C, or when
    /// [`until`](Work::until) says so: then it takes no more messages, gives back those that nobody began, and lets handlers finish.
    /// After 25 s, or at a second signal, it drops those that are left and gives their messages back. Dropping the worker drops them at
    /// once.
    pub fn work<F, T, E>(&self, queue: impl Into<String>, handler: F) -> Work
    where
        F: Fn(Delivery) -> T + Send + 'static,
        T: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<HandlerError>,
    {
        Work {
            client: self.clone(),
            queue: queue.into(),
            handler: Box::new(move |delivery| handler(delivery).map(|end| end.map_err(Into::into)).boxed()),
            concurrency: CONCURRENCY,
            max_in_flight: None,
            lease_duration: None,
            consumer_name: None,
            grace: GRACE,
            until: None,
        }
    }
}

impl Work {
    /// How many messages are worked on at once.
    pub fn concurrency(mut self, messages: u32) -> Self {
        self.concurrency = messages.max(1);
        self
    }

    /// The most messages that are here at once: those that are worked on, and the next ones. A quarter more than are worked on by
    /// default.
    pub fn max_in_flight(mut self, messages: u32) -> Self {
        self.max_in_flight = Some(messages);
        self
    }

    /// How long each lease lasts, 1 s to 12 h; what the queue says by default. It is extended as long as the handler runs.
    pub fn lease_duration(mut self, lease: Duration) -> Self {
        self.lease_duration = Some(lease);
        self
    }

    /// Sets the consumer name that `bbq leases` shows; at most 128 bytes.
    pub fn consumer_name(mut self, name: impl Into<String>) -> Self {
        self.consumer_name = Some(name.into());
        self
    }

    /// How long handlers may take to finish when the worker ends; 25 s by default.
    pub fn grace(mut self, grace: Duration) -> Self {
        self.grace = grace;
        self
    }

    /// Ends the worker when this future does, instead of at SIGTERM or Ctrl-C.
    pub fn until(mut self, stop: impl Future<Output = ()> + Send + 'static) -> Self {
        self.until = Some(stop.boxed());
        self
    }

    async fn run(self) -> Result<(), Error> {
        let Self { client, queue, handler, concurrency, grace, .. } = self;
        let mut stop = self.until.map_or_else(stop::signals, stop::once);
        let mut builder = client
            .subscribe(queue)
            .concurrency(concurrency)
            .max_in_flight(self.max_in_flight.unwrap_or(concurrency + concurrency / 4));
        if let Some(lease) = self.lease_duration {
            builder = builder.lease_duration(lease);
        }
        if let Some(name) = self.consumer_name {
            builder = builder.consumer_name(name);
        }
        let mut subscription = builder.start_later();
        let ending = CancellationToken::new();
        // Dropping it drops the handlers.
        let mut running = JoinSet::new();
        let most = usize::try_from(concurrency).unwrap_or(usize::MAX);
        loop {
            tokio::select! {
                biased;
                _ = stop.next() => break,
                Some(_) = running.join_next() => {}
                next = subscription.take_next(), if running.len() < most => match next {
                    Some(Ok(delivery)) => _ = running.spawn(attempt(&handler, delivery, &ending)),
                    Some(Err(error)) => return Err(error),
                    None => return Err(Error::closed()),
                },
            }
        }
        // Nobody else would get these.
        for delivery in subscription.stop() {
            running.spawn(attempt(&handler, delivery, &ending));
        }
        let finished = async { while running.join_next().await.is_some() {} };
        tokio::select! {
            () = finished => {}
            () = tokio::time::sleep(grace) => ending.cancel(),
            _ = stop.next() => ending.cancel(),
        }
        while running.join_next().await.is_some() {}
        // The server redelivers any message still unsettled once it notices that this consumer is gone.
        let _ = tokio::time::timeout(LAST_SETTLEMENTS, subscription.over()).await;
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
        let Self { queue, concurrency, .. } = self;
        f.debug_struct("Work").field("queue", queue).field("concurrency", concurrency).finish_non_exhaustive()
    }
}

/// Lets a handler work on a message, and settles that.
fn attempt(
    handler: &Handler,
    delivery: Delivery,
    ending: &CancellationToken,
) -> impl Future<Output = ()> + Send + 'static + use<> {
    let (claim, origin) = (Arc::clone(delivery.claim()), Arc::clone(delivery.origin()));
    let (sequence, attempt, last_attempt) =
        (delivery.sequence(), delivery.attempt(), delivery.last_attempt());
    let ending = ending.clone();
    let span = spans::process(origin.queue(), &claim.sent);
    // Even before it returns a future it may panic.
    let handling = span.enter(|| std::panic::catch_unwind(AssertUnwindSafe(|| handler(delivery))));
    async move {
        // Tells what the handler has spawned, if this is dropped.
        let lost = claim.lost.clone().drop_guard();
        let handling = async { AssertUnwindSafe(handling?).catch_unwind().await };
        let ended = tokio::select! {
            biased;
            () = claim.lost.cancelled() => None,
            () = ending.cancelled() => Some(Ok(Err("the worker ended before its handler did".into()))),
            ended = span.around(handling) => Some(ended),
        };
        let queue = origin.queue();
        let outcome = match ended {
            None => {
                span.fail("lease_lost", &"the message was lost");
                return warn(queue, sequence, attempt, "the message was lost, and its handler is cancelled");
            }
            Some(outcome) => outcome.unwrap_or_else(|panic| Err(panicked(&*panic).into())),
        };
        let verdict = match outcome {
            Ok(()) => Verdict::Ack,
            Err(error) => {
                let nack = failure::nack(error.as_ref());
                span.fail("handler", &nack.reason);
                let was_stopped = ending.is_cancelled() && !nack.dead_letter;
                let is_last = nack.dead_letter || (last_attempt && !was_stopped);
                let then = match (claim.is_settled(), is_last) {
                    (true, _) => "after it settled the message",
                    (false, true) => "the message is given up",
                    (false, false) => "the message will come again",
                };
                warn(queue, sequence, attempt, &format!("the handler failed, {then}: {}", nack.reason));
                // It is not the message's fault that the worker stops.
                Verdict::Nack(if was_stopped { Nack::unstarted() } else { nack })
            }
        };
        if !ending.is_cancelled() {
            lost.disarm();
        }
        span.finish();
        if !claim.is_settled() {
            span.enter(|| origin.settler().settle_later(verdict, claim));
        }
    }
}

fn panicked(panic: &(dyn Any + Send)) -> String {
    let said = panic.downcast_ref::<&str>().copied().or(panic.downcast_ref::<String>().map(String::as_str));
    format!("the handler panicked: {}", said.unwrap_or("no message"))
}

/// Logs a line; where nobody takes logs it goes to standard error.
#[expect(clippy::print_stderr, reason = "a failure must not get lost")]
fn warn(queue: &str, sequence: u64, attempt: u32, what: &str) {
    if tracing::dispatcher::get_default(tracing::Dispatch::is::<NoSubscriber>) {
        eprintln!("bbq: queue {queue}, message {sequence}, attempt {attempt}: {what}");
    } else {
        tracing::warn!(queue, sequence, attempt, "{what}");
    }
}
