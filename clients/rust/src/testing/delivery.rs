//! [`TestDelivery`]: a real [`Delivery`] whose settlement goes into a [`Recording`] instead of to a server.
//!
//! Every settlement succeeds, and no server-side limit or queue setting is checked.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio_util::sync::CancellationToken;

use crate::handler::Middleware;
use crate::proto::publish_request::Target;
use crate::settlement::{Disposition, Pending, Signals, Source};
use crate::{Delivery, Error, HandlerError, Message, Nack, Next, proto};

/// Builds a [`Delivery`] for a test. By default it is attempt 1 of message 1 in the queue `test`.
#[derive(Clone)]
#[must_use = "call `build` or `run`"]
pub struct TestDelivery {
    queue: String,
    delivery: proto::Delivery,
    middleware: Middleware,
}

/// How a [`TestDelivery`] was settled.
#[derive(Clone, Debug)]
pub struct Recording {
    queue: Arc<str>,
    record: Arc<Mutex<Record>>,
}

#[derive(Debug, Default)]
struct Record {
    outcome: Outcome,
    published: Vec<Publication>,
    result: Bytes,
    progress: Vec<Bytes>,
}

/// How a delivery was settled.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Outcome {
    /// Not at all: the handler is still running or was cancelled, or the delivery was dropped.
    #[default]
    Unsettled,
    /// The message is done.
    Acked,
    /// The attempt failed. A server would retry the message, unless this was its last attempt.
    Nacked {
        /// The text that a server would keep as the last failure, before it is cut to 1 KiB.
        reason: String,
        /// The delay before the retry; `None` for the queue's backoff.
        delay: Option<Duration>,
    },
    /// The message comes back, and the attempt does not count.
    Snoozed {
        /// The delay that was asked for; zero if there was none, as with [`Nack::unstarted`].
        delay: Duration,
    },
    /// The message failed permanently.
    DeadLettered {
        /// Why it failed.
        reason: String,
    },
}

/// A message that was published together with the ack.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Publication {
    /// Where it was sent.
    pub destination: Destination,
    /// The message.
    pub message: Message,
}

/// Where a [`Publication`] was sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Destination {
    /// To the queue with this name.
    Queue(String),
    /// To a topic. In a test it has no bindings, so the call reports no queues.
    Topic {
        /// The topic's name.
        name: String,
        /// The message's routing key.
        routing_key: String,
    },
}

impl TestDelivery {
    /// A delivery of `message`, which may be a body or a [`Message`] with attributes.
    pub fn new(message: impl Into<Message>) -> Self {
        let delivery = proto::Delivery {
            receipt: "test".to_owned(),
            sequence: 1,
            attempt: 1,
            message: Some(message.into().into()),
            ..Default::default()
        };
        Self { queue: "test".to_owned(), delivery, middleware: Middleware::default() }
    }

    /// Sets [`Delivery::queue`].
    pub fn queue(mut self, queue: impl Into<String>) -> Self {
        self.queue = queue.into();
        self
    }

    /// Sets [`Delivery::sequence`].
    pub fn sequence(mut self, sequence: u64) -> Self {
        self.delivery.sequence = sequence;
        self
    }

    /// Sets [`Delivery::attempt`].
    pub fn attempt(mut self, attempt: u32) -> Self {
        self.delivery.attempt = attempt;
        self
    }

    /// Makes [`Delivery::last_attempt`] true.
    pub fn last_attempt(mut self) -> Self {
        self.delivery.last_attempt = true;
        self
    }

    /// Sets [`Delivery::published_at`], which is `None` by default.
    pub fn published_at(mut self, time: SystemTime) -> Self {
        self.delivery.published_at = Some(time.into());
        self
    }

    /// Wraps the handler of [`run`](Self::run), as [`Work::middleware`](crate::Work::middleware) does.
    pub fn middleware<F, T, E>(mut self, middleware: F) -> Self
    where
        F: Fn(Delivery, Next) -> T + Send + Sync + 'static,
        T: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<HandlerError>,
    {
        self.middleware.push(middleware);
        self
    }

    /// Returns the delivery, for code that settles it itself. To simulate a lost lease, cancel
    /// [`Delivery::lost`]; for a cancel request, give the message an id and cancel
    /// [`Delivery::cancel_requested`].
    #[must_use]
    pub fn build(self) -> (Delivery, Recording) {
        let recording = Recording { queue: self.queue.into(), record: Arc::default() };
        let signals = Signals::of(&self.delivery);
        (Delivery::new(Arc::new(recording.clone()), self.delivery, signals), recording)
    }

    /// Runs `handler` with the code of a worker, which settles the delivery by the handler's result or panic.
    /// Needs a tokio runtime.
    pub async fn run<F, T, E>(mut self, handler: F) -> Recording
    where
        F: Fn(Delivery) -> T + Send + 'static,
        T: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<HandlerError>,
    {
        let handler = std::mem::take(&mut self.middleware).around(Next::handler(handler));
        let (delivery, recording) = self.build();
        handler.handle(delivery, &CancellationToken::new()).await;
        recording
    }
}

impl std::fmt::Debug for TestDelivery {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { queue, delivery, .. } = self;
        f.debug_struct("TestDelivery")
            .field("queue", queue)
            .field("delivery", delivery)
            .finish_non_exhaustive()
    }
}

impl Recording {
    /// How the delivery has been settled so far.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        self.record().outcome.clone()
    }

    /// The messages that `ack_and_publish` or `ack_and_publish_to_topic` has published.
    #[must_use]
    pub fn published(&self) -> Vec<Publication> {
        self.record().published.clone()
    }

    /// The result that the ack has carried. Empty if there was none, or if the message has no id.
    #[must_use]
    pub fn result(&self) -> Bytes {
        self.record().result.clone()
    }

    /// Each progress that was reported, oldest first. Empty if the message has no id.
    #[must_use]
    pub fn progress(&self) -> Vec<Bytes> {
        self.record().progress.clone()
    }

    fn record_settlement(&self, disposition: Disposition) {
        self.record().outcome = match disposition {
            Disposition::Ack => Outcome::Acked,
            Disposition::Nack(Nack { dead_letter: true, reason, .. }) => Outcome::DeadLettered { reason },
            Disposition::Nack(nack) if nack.snooze || nack.unstarted => {
                Outcome::Snoozed { delay: nack.delay.unwrap_or_default() }
            }
            Disposition::Nack(Nack { reason, delay, .. }) => Outcome::Nacked { reason, delay },
        };
    }

    fn record_transaction(&self, transaction: proto::TransactRequest) {
        let mut record = self.record();
        record.outcome = Outcome::Acked;
        let mut results = transaction.acks.into_iter().flat_map(|ack| ack.results.into_values());
        record.result = results.next().unwrap_or_default();
        for proto::PublishRequest { target, routing_key, messages, .. } in transaction.publishes {
            let destination = match target {
                Some(Target::Queue(name)) => Destination::Queue(name),
                Some(Target::Topic(name)) => Destination::Topic { name, routing_key },
                None => continue,
            };
            for message in messages {
                record
                    .published
                    .push(Publication { destination: destination.clone(), message: message.into() });
            }
        }
    }

    fn record(&self) -> MutexGuard<'_, Record> {
        self.record.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Source for Recording {
    fn queue(&self) -> &str {
        &self.queue
    }

    fn settle(self: Arc<Self>, pending: Pending) {
        if pending.disposition == Disposition::Ack {
            self.record().result = pending.ack_result.clone();
        }
        self.record_settlement(pending.disposition.clone());
        pending.complete(&self.queue, Ok(()));
    }

    fn transact<'a>(
        &'a self,
        _: &'a str,
        request: proto::TransactRequest,
    ) -> BoxFuture<'a, Result<Vec<proto::PublishResponse>, Error>> {
        self.record_transaction(request);
        Box::pin(async { Ok(Vec::new()) })
    }

    fn extend(&self, _: proto::ExtendRequest) -> BoxFuture<'_, Result<proto::ExtendResponse, Error>> {
        Box::pin(async { Ok(proto::ExtendResponse::default()) })
    }

    fn report_progress(&self, _: &str, progress: Bytes) {
        self.record().progress.push(progress);
    }
}
