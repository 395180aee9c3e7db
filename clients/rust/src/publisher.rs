//! [`Publisher`]: an ordered stream of messages, with a `batcher` of its own and a bound on memory.
//!
//! Invariants:
//! - With one call in flight, messages are stored in the order of `publish`.
//! - After a message has failed, no further call is made until `publish` or `flush` has returned the error.
//! - At most `unconfirmed_max` messages are unconfirmed.

use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::Instant;
use tokio_util::task::{TaskTracker, task_tracker::TaskTrackerToken};

use crate::batcher::{Batcher, Caller, Destination, Entry, LIMITS, Limits};
use crate::spans::{Span, Tracing};
use crate::warnings::{self, Unsent, keep_subscriber};
use crate::{Client, Error, Message, PublishCounts, Published, proto};

/// The limits of a publisher.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PublisherOptions {
    /// The maximum number of messages per call: 1 to 10,000, 1,000 by default.
    pub call_messages_max: usize,
    /// The maximum number of bytes per call; 256 KiB by default. A larger message is sent alone.
    pub call_bytes_max: usize,
    /// The maximum number of concurrent calls; 1 by default. A higher value hides the round-trip time, but
    /// then only messages with the same ordering key or id keep their order, and the other calls in flight
    /// may store their messages after a failure.
    pub calls_in_flight: usize,
    /// How many messages may be unconfirmed before `publish` waits; 10,000 by default. This bounds memory
    /// use.
    pub unconfirmed_max: u32,
}

/// Publishes to one queue or topic in batches; created by [`Client::publisher`] or [`Client::topic_publisher`].
/// Clones share one ordered buffer.
///
/// **A publisher stops at its first failure**, so that it leaves no gap in an ordered queue. It stores no later
/// message until [`Publisher::publish`] or [`Publisher::flush`] has returned the error. That error is returned once,
/// to one clone, and its [`publish_counts`](Error::publish_counts) say where to resume.
///
/// Messages that `publish` has accepted are still sent after the publisher is dropped, as long as the runtime
/// is running. Await [`Publisher::flush`] or [`Client::close`] before `main` returns. Otherwise the number of
/// messages that may be lost is written to standard error. A failure whose [`Confirmation`] was dropped
/// is logged.
#[derive(Clone)]
pub struct Publisher {
    shared: Arc<Shared>,
    inbox: mpsc::UnboundedSender<Entry<Unconfirmed>>,
    unconfirmed_permits: Arc<Semaphore>,
    unconfirmed_max: u32,
    pending: TaskTracker,
}

/// The part of a publisher that its messages refer to.
struct Shared {
    /// The name of the queue or topic.
    name: String,
    /// The destination in a sentence, such as `queue mails`.
    label: String,
    /// How long a call may take. It starts when the call is sent.
    deadline: Duration,
    tracing: Tracing,
    progress: Mutex<Progress>,
    unsent: Unsent,
}

/// The outcomes since the publisher's last flush or error.
#[derive(Default)]
struct Progress {
    counts: PublishCounts,
    /// Set while the publisher is stopped.
    first_error: Option<Error>,
}

impl Progress {
    /// Returns the error with which the publisher has stopped, and lets the publisher continue.
    fn take_error(&mut self) -> Option<Error> {
        let error = self.first_error.take()?;
        Some(error.with_publish_counts(std::mem::take(&mut self.counts)))
    }
}

impl Shared {
    fn progress(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_stopped(&self) -> bool {
        self.progress().first_error.is_some()
    }
}

/// Resolves when the server has confirmed or rejected one message. The message is published even if this is
/// never awaited.
///
/// Awaiting is cancel safe.
#[derive(Debug)]
#[must_use = "await the confirmation, or call `flush`, to see errors"]
pub struct Confirmation {
    result: oneshot::Receiver<Result<proto::PublishResult, Error>>,
}

struct Unconfirmed {
    publisher: Arc<Shared>,
    span: Span,
    result_sender: oneshot::Sender<Result<proto::PublishResult, Error>>,
    /// The message's share of `unconfirmed_max`, released with its confirmation.
    _permit: OwnedSemaphorePermit,
    /// Registers the message as unconfirmed. `Client::close` waits until this token is dropped.
    _pending: TaskTrackerToken,
}

impl Caller for Unconfirmed {
    const STOPS_AT_REFUSAL: bool = true;

    fn commit(&mut self, now: Instant) -> Option<Instant> {
        if self.publisher.is_stopped() { None } else { Some(now + self.publisher.deadline) }
    }

    fn abandon(self) {
        self.complete(Err(Error::earlier_message_failed()));
    }

    fn poll_gone(&mut self, _: &mut Context<'_>) -> Poll<()> {
        Poll::Pending
    }

    fn complete(self, result: Result<proto::PublishResult, Error>) {
        match &result {
            // A topic's message has a sequence number in each of its queues, and none of its own.
            Ok(published) if published.sequence == 0 => self.span.end(&result),
            _ => self.span.end_publish(result.as_ref().map(|published| published.sequence)),
        }
        self.publisher.unsent.complete();
        let mut progress = self.publisher.progress();
        match &result {
            Ok(_) => progress.counts.stored += 1,
            Err(error) if error.is_unprocessed() => progress.counts.not_stored += 1,
            Err(_) => progress.counts.unknown += 1,
        }
        let is_first_failure = result.is_err() && progress.first_error.is_none();
        if is_first_failure {
            progress.first_error = result.clone().err();
        }
        drop(progress);
        let Err(Err(error)) = self.result_sender.send(result) else { return };
        if is_first_failure {
            let label = &self.publisher.label;
            let cause = error.without_storage_note();
            warnings::warn(&format!(
                "the publisher for {label} stops, because a message has failed: {cause}"
            ));
        }
    }
}

impl Default for PublisherOptions {
    fn default() -> Self {
        Self {
            call_messages_max: LIMITS.call_messages,
            call_bytes_max: LIMITS.call_bytes,
            calls_in_flight: 1,
            unconfirmed_max: 10_000,
        }
    }
}

impl Client {
    /// Creates a batching publisher for `queue`, with the default options. Must be called within a tokio
    /// runtime.
    #[must_use]
    pub fn publisher(&self, queue: impl Into<String>) -> Publisher {
        self.publisher_with(queue, PublisherOptions::default())
    }

    /// Like [`Client::publisher`], with custom options. A limit of 0 is treated as 1.
    #[must_use]
    pub fn publisher_with(&self, queue: impl Into<String>, options: PublisherOptions) -> Publisher {
        let queue = queue.into();
        self.start_publisher(Destination::queue(&queue), format!("queue {queue}"), queue, options)
    }

    /// Like [`Client::publisher`], but publishes to `topic` with `routing_key`. [`Confirmation::into_result`]
    /// tells which queues got a message.
    #[must_use]
    pub fn topic_publisher(&self, topic: impl Into<String>, routing_key: &str) -> Publisher {
        let topic = topic.into();
        let destination = Destination::topic(&topic, routing_key);
        self.start_publisher(destination, format!("topic {topic}"), topic, PublisherOptions::default())
    }

    fn start_publisher(
        &self,
        destination: Destination,
        label: String,
        name: String,
        options: PublisherOptions,
    ) -> Publisher {
        let unconfirmed_max = options.unconfirmed_max.max(1);
        let (inbox, entries) = mpsc::unbounded_channel();
        let batcher = Batcher {
            rpc: self.rpc.clone(),
            producers: self.producers.clone(),
            destination,
            limits: Limits {
                call_messages: options.call_messages_max,
                call_bytes: options.call_bytes_max,
                calls_in_flight: options.calls_in_flight.max(1),
            },
        };
        // The task ends once every clone of the publisher is dropped and all messages are confirmed.
        tokio::spawn(keep_subscriber(batcher.run(entries, |_| {})));
        let unsent = Unsent::new(format!("unconfirmed messages for {label}, which may be lost"));
        Publisher {
            shared: Arc::new(Shared {
                name,
                label,
                deadline: self.rpc.deadline,
                tracing: self.rpc.tracing.clone(),
                progress: Mutex::default(),
                unsent,
            }),
            inbox,
            unconfirmed_permits: Arc::new(Semaphore::new(
                usize::try_from(unconfirmed_max).unwrap_or(usize::MAX),
            )),
            unconfirmed_max,
            pending: self.producers.unconfirmed.clone(),
        }
    }
}

impl Publisher {
    /// Queues a message, first waiting if `unconfirmed_max` is reached. It is published whether or not the
    /// returned [`Confirmation`] is awaited.
    ///
    /// Cancel safe: the message is queued if and only if this returns `Ok`.
    ///
    /// # Errors
    /// If an earlier message has failed, its error with the [`publish_counts`](Error::publish_counts). `message` is
    /// then not stored.
    pub async fn publish(&self, message: impl Into<Message>) -> Result<Confirmation, Error> {
        if self.shared.is_stopped() {
            let _all_permits = self.unconfirmed_permits.acquire_many(self.unconfirmed_max).await;
            let mut progress = self.shared.progress();
            // A clone may have taken the error meanwhile.
            if progress.first_error.is_some() {
                progress.counts.not_stored += 1;
            }
            if let Some(error) = progress.take_error() {
                return Err(error);
            }
        }
        let mut message = proto::Message::from(message.into());
        let (result_sender, result) = oneshot::channel();
        // The semaphore is never closed, so acquiring a permit cannot fail.
        if let Ok(permit) = Arc::clone(&self.unconfirmed_permits).acquire_owned().await {
            let name = &self.shared.name;
            let caller = Unconfirmed {
                publisher: Arc::clone(&self.shared),
                span: self.shared.tracing.start_send(name, std::slice::from_mut(&mut message), false),
                result_sender,
                _permit: permit,
                _pending: self.pending.token(),
            };
            self.shared.unsent.add();
            // The permits bound the channel's length.
            if let Err(mpsc::error::SendError(entry)) = self.inbox.send(Entry { message, caller }) {
                let error = Error::unprocessed("the runtime that created the publisher has stopped");
                entry.caller.complete(Err(error));
            }
        }
        Ok(Confirmation { result })
    }

    /// Waits until every queued message is confirmed or has failed.
    ///
    /// Cancel safe. While this waits, `publish` is blocked on all clones of the publisher.
    ///
    /// # Errors
    /// If a message has failed, its error with the [`publish_counts`](Error::publish_counts).
    pub async fn flush(&self) -> Result<(), Error> {
        let _all_permits = self.unconfirmed_permits.acquire_many(self.unconfirmed_max).await;
        let mut progress = self.shared.progress();
        let error = progress.take_error();
        progress.counts = PublishCounts::default();
        error.map_or(Ok(()), Err)
    }
}

impl Confirmation {
    /// Like awaiting the confirmation, but returns the server's whole result. For a topic, its `routed` has the
    /// queues that got the message, each with the sequence number there.
    ///
    /// # Errors
    /// Those of [`Client::publish`].
    pub async fn into_result(mut self) -> Result<proto::PublishResult, Error> {
        std::future::poll_fn(|cx| self.poll_result(cx)).await
    }

    fn poll_result(&mut self, cx: &mut Context<'_>) -> Poll<Result<proto::PublishResult, Error>> {
        let result = ready!(Pin::new(&mut self.result).poll(cx));
        Poll::Ready(result.unwrap_or_else(|_| {
            Err(Error::unavailable("the runtime stopped before the message was confirmed"))
        }))
    }
}

impl Future for Confirmation {
    type Output = Result<Published, Error>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        self.poll_result(cx).map_ok(|result| Published::of(&result))
    }
}

impl std::fmt::Debug for Publisher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Publisher")
            .field("available", &self.unconfirmed_permits.available_permits())
            .finish_non_exhaustive()
    }
}
