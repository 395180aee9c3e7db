//! [`Publisher`]: batches messages into Publish calls. There is no linger time: a batch is sent as soon as
//! fewer than `calls_in_flight` calls are running, and the next batch fills in the meantime.
//!
//! Invariants:
//! - Messages are sent in the order of `publish`. With one call in flight, they are also stored in that
//!   order.
//! - At most `unconfirmed_max` messages are unconfirmed.
//! - A batch that is rejected because of one message is bisected, so that only that message fails.

use std::{
    collections::VecDeque,
    pin::Pin,
    sync::{Arc, Mutex, PoisonError},
    task::{Context, Poll, ready},
};

use futures_util::{StreamExt, stream::FuturesUnordered};
use prost::Message as _;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio_util::task::{TaskTracker, task_tracker::TaskTrackerToken};

use crate::{
    Client, Error, Message, Published, proto,
    spans::{self, Span},
    unsent::{self, ReportOnDrop, Unsent},
};

/// The limits of a publisher.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PublisherOptions {
    /// The maximum number of messages per call: 1 to 10,000, 1,000 by default. A failed call fails all its
    /// messages.
    pub call_messages_max: usize,
    /// The maximum number of bytes per call; 1 MiB by default. A larger message is sent in a call of its own.
    pub call_bytes_max: usize,
    /// The maximum number of concurrent calls; 1 by default. A higher value hides the round-trip time, but
    /// batches may then be stored out of order.
    pub calls_in_flight: usize,
    /// How many messages may be unconfirmed before `publish` waits; 10,000 by default. This bounds memory
    /// use.
    pub unconfirmed_max: u32,
}

/// Publishes to one queue in batches; created by [`Client::publisher`]. Clones share one ordered buffer.
///
/// Messages that `publish` has accepted are still sent after the publisher is dropped, as long as the runtime
/// is running. Await [`Publisher::flush`] or [`Client::close`] before `main` returns. Otherwise the number of
/// messages that may be lost is written to standard error. Failed messages whose [`Confirmation`] was dropped
/// are logged.
#[derive(Clone)]
pub struct Publisher {
    queue: Arc<str>,
    inbox: mpsc::UnboundedSender<QueuedMessage>,
    unconfirmed_permits: Arc<Semaphore>,
    unconfirmed_max: u32,
    first_error: Arc<Mutex<Option<Error>>>,
    pending: TaskTracker,
    unsent: Unsent,
}

/// Resolves when the server has confirmed or rejected one message. The message is published even if this is
/// never awaited.
///
/// Awaiting is cancel safe.
#[derive(Debug)]
#[must_use = "await the confirmation, or call `flush`, to see errors"]
pub struct Confirmation {
    result: oneshot::Receiver<Result<Published, Error>>,
}

struct QueuedMessage {
    message: proto::Message,
    bytes: usize,
    span: Span,
    result_sender: oneshot::Sender<Result<Published, Error>>,
    /// The message's share of `unconfirmed_max`, released with its confirmation.
    _permit: OwnedSemaphorePermit,
    /// Registers the message as unconfirmed. `Client::close` waits until this token is dropped.
    _pending: TaskTrackerToken,
}

impl QueuedMessage {
    /// Returns whether the message's `Confirmation` still exists.
    fn complete(self, result: Result<Published, Error>) -> bool {
        self.span.end_publish(result.as_ref().map(|published| published.sequence));
        self.result_sender.send(result).is_ok()
    }
}

impl Default for PublisherOptions {
    fn default() -> Self {
        Self {
            call_messages_max: 1_000,
            call_bytes_max: 1024 * 1024,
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
        let unconfirmed_max = options.unconfirmed_max.max(1);
        let (inbox, entries) = mpsc::unbounded_channel();
        let first_error = Arc::new(Mutex::new(None));
        let queue: Arc<str> = queue.into().into();
        let unsent = Unsent::default();
        let sender = BatchSender {
            report: unsent
                .report_on_drop(format!("unconfirmed messages for queue {queue}, which may be lost")),
            client: self.clone(),
            queue: Arc::clone(&queue),
            options,
            first_error: Arc::clone(&first_error),
        };
        // The task ends once every clone of the publisher is dropped and all messages are confirmed.
        tokio::spawn(sender.run(entries));
        let unconfirmed_permits =
            Arc::new(Semaphore::new(usize::try_from(unconfirmed_max).unwrap_or(usize::MAX)));
        let pending = self.unconfirmed.clone();
        Publisher { queue, inbox, unconfirmed_permits, unconfirmed_max, first_error, pending, unsent }
    }
}

impl Publisher {
    /// Queues a message, first waiting if `unconfirmed_max` is reached. It is published whether or not the
    /// returned [`Confirmation`] is awaited.
    ///
    /// Cancel safe: the message is queued if and only if this returns.
    pub async fn publish(&self, message: impl Into<Message>) -> Confirmation {
        let mut message = proto::Message::from(message.into());
        let (result_sender, result) = oneshot::channel();
        // The semaphore is never closed, so acquiring a permit cannot fail.
        if let Ok(permit) = Arc::clone(&self.unconfirmed_permits).acquire_owned().await {
            let span = spans::start_send(&self.queue, std::slice::from_mut(&mut message), false);
            let bytes = framed_size(message.encoded_len());
            let _pending = self.pending.token();
            self.unsent.add();
            // The permits bound the channel's length.
            let entry = QueuedMessage { message, bytes, span, result_sender, _permit: permit, _pending };
            if self.inbox.send(entry).is_err() {
                let error = Error::unprocessed("the runtime that created the publisher has stopped");
                unsent::warn(&format!("a message for queue {} was not published: {error}", self.queue));
                self.first_error.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert(error);
            }
        }
        Confirmation { result }
    }

    /// Waits until every queued message is confirmed or has failed.
    ///
    /// Cancel safe. While this waits, `publish` is blocked on all clones of the publisher.
    ///
    /// # Errors
    /// The first error since the last flush.
    pub async fn flush(&self) -> Result<(), Error> {
        let _all_permits = self.unconfirmed_permits.acquire_many(self.unconfirmed_max).await;
        let error = self.first_error.lock().unwrap_or_else(PoisonError::into_inner).take();
        error.map_or(Ok(()), Err)
    }
}

impl Future for Confirmation {
    type Output = Result<Published, Error>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let result = ready!(Pin::new(&mut self.result).poll(cx));
        Poll::Ready(
            result.unwrap_or_else(|_| {
                Err(Error::unavailable("the runtime stopped before the message was sent"))
            }),
        )
    }
}

impl std::fmt::Debug for Publisher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Publisher")
            .field("available", &self.unconfirmed_permits.available_permits())
            .finish_non_exhaustive()
    }
}

/// The size of a message in its request, including its tag and length prefix.
pub(crate) fn framed_size(bytes: usize) -> usize {
    1 + prost::length_delimiter_len(bytes) + bytes
}

/// The background task of a publisher, which collects messages into batches and sends them.
struct BatchSender {
    report: ReportOnDrop,
    client: Client,
    queue: Arc<str>,
    options: PublisherOptions,
    first_error: Arc<Mutex<Option<Error>>>,
}

impl BatchSender {
    async fn run(self, mut inbox: mpsc::UnboundedReceiver<QueuedMessage>) {
        let mut unsent = VecDeque::new();
        let mut calls = FuturesUnordered::new();
        let mut is_inbox_open = true;
        while is_inbox_open || !unsent.is_empty() || !calls.is_empty() {
            while let Ok(entry) = inbox.try_recv() {
                unsent.push_back(entry);
            }
            while calls.len() < self.options.calls_in_flight.max(1) && !unsent.is_empty() {
                calls.push(self.publish_batch(self.take_batch(&mut unsent)));
            }
            tokio::select! {
                entry = inbox.recv(), if is_inbox_open => match entry {
                    Some(entry) => unsent.push_back(entry),
                    None => is_inbox_open = false,
                },
                Some(()) = calls.next() => {}
            }
        }
    }

    /// Takes the messages for the next call: always at least one.
    fn take_batch(&self, unsent: &mut VecDeque<QueuedMessage>) -> Vec<QueuedMessage> {
        let mut batch = Vec::new();
        let mut bytes = 0;
        while let Some(entry) = unsent.front()
            && (batch.is_empty()
                || (batch.len() < self.options.call_messages_max
                    && bytes + entry.bytes <= self.options.call_bytes_max))
        {
            bytes += entry.bytes;
            batch.extend(unsent.pop_front());
        }
        batch
    }

    /// Publishes a batch, bisecting it if the error is caused by individual messages.
    async fn publish_batch(&self, batch: Vec<QueuedMessage>) {
        let mut parts = vec![batch];
        while let Some(mut part) = parts.pop() {
            let messages: Vec<_> = part.iter().map(|entry| entry.message.clone()).collect();
            // The call belongs to the trace of its first message.
            let Some(trace) = messages.first().map(spans::context_of_message) else { continue };
            match trace.instrument(self.client.publish_proto(&self.queue, messages)).await {
                Ok(published) => {
                    self.report.unsent().complete(part.len());
                    for (entry, published) in part.into_iter().zip(published) {
                        entry.complete(Ok(published));
                    }
                }
                // A publish is atomic, so nothing was stored. Retry both halves, in order.
                Err(error) if error.is_message_specific() && part.len() > 1 => {
                    let second = part.split_off(part.len() / 2);
                    parts.push(second);
                    parts.push(part);
                }
                Err(error) => {
                    self.first_error
                        .lock()
                        .unwrap_or_else(PoisonError::into_inner)
                        .get_or_insert_with(|| error.clone());
                    self.report.unsent().complete(part.len());
                    // Keeps `Client::close` waiting until the warning is out.
                    let _pending = self.client.unconfirmed.token();
                    let seen = part.into_iter().map(|entry| entry.complete(Err(error.clone())));
                    let unseen = seen.filter(|is_seen| !is_seen).count();
                    if unseen > 0 {
                        unsent::warn(&format!("failed messages for queue {}: {unseen}; {error}", self.queue));
                    }
                }
            }
        }
    }
}
