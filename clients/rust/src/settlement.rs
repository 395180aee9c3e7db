//! Settlements, that is, acks and nacks, on their way from a delivery to its [`Source`] and back.
//!
//! Invariant: a failed settlement is reported once: to its [`Settlement`] if that is still awaited, and
//! otherwise to the log.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::sync::oneshot;
use tokio::time::{Instant, Sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use crate::spans::{MessageTrace, Span, Tracing};
use crate::{Channel, Error, HandlerError, Nack, proto, warnings};

/// Where a delivery came from, and so where its settlement goes: a session, a long poll or a test.
pub(crate) trait Source: Send + Sync {
    fn queue(&self) -> &str;

    fn tracing(&self) -> &Tracing {
        &Tracing::GLOBAL
    }

    /// How long a [`Settlement`] waits for its result; `None` for as long as the source tries.
    fn settlement_deadline(&self) -> Option<Duration> {
        None
    }

    /// The channel whose failures explain why a [`Settlement`] has timed out.
    fn channel(&self) -> Option<Channel> {
        None
    }

    /// Sends an ack or nack in the background.
    fn settle(self: Arc<Self>, pending: Pending);

    /// Makes a transaction that acks `receipt`.
    fn transact<'a>(
        &'a self,
        receipt: &'a str,
        request: proto::TransactRequest,
    ) -> BoxFuture<'a, Result<Vec<proto::PublishResponse>, Error>>;

    fn extend(&self, request: proto::ExtendRequest) -> BoxFuture<'_, Result<proto::ExtendResponse, Error>>;

    /// Sends a progress in the background, if the source can do that without changing the lease.
    fn report_progress(&self, _receipt: &str, _progress: Bytes) {}

    /// Called at most once, when work on a message has ended without an ack or nack.
    fn release(&self, _receipt: &str) {}
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Disposition {
    Ack,
    Nack(Nack),
}

/// A [`Disposition`] without its reason and delay.
#[derive(Clone, Copy)]
pub(crate) enum Settled {
    Acked,
    /// Also for an unstarted message, whose attempt does not count either.
    Snoozed,
    Nacked,
    DeadLettered,
}

impl Disposition {
    pub(crate) fn settled(&self) -> Settled {
        match self {
            Self::Ack => Settled::Acked,
            Self::Nack(nack) if nack.dead_letter => Settled::DeadLettered,
            Self::Nack(nack) if nack.snooze || nack.unstarted => Settled::Snoozed,
            Self::Nack(_) => Settled::Nacked,
        }
    }

    fn name(&self) -> &'static str {
        match self {
            Self::Ack => "ack",
            Self::Nack(_) => "nack",
        }
    }
}

/// The ways to tell a started message that it should stop.
#[derive(Clone, Default)]
pub(crate) struct Signals {
    pub(crate) lost: CancellationToken,
    /// `None` for a message without an id, which cannot be cancelled.
    pub(crate) cancel_requested: Option<CancellationToken>,
}

impl Signals {
    pub(crate) fn of(delivery: &proto::Delivery) -> Self {
        let has_id = delivery.message.as_ref().is_some_and(|message| !message.id.is_empty());
        Self { lost: CancellationToken::new(), cancel_requested: has_id.then(CancellationToken::new) }
    }
}

/// What a consumer has reported about a message with an id. Empty means nothing.
#[derive(Default)]
pub(crate) struct Reported {
    pub(crate) result: Bytes,
    pub(crate) progress: Bytes,
}

/// The field of a request that has `value` for `receipt`, unless it is empty.
pub(crate) fn by_receipt(receipt: &str, value: &Bytes) -> HashMap<String, Bytes> {
    (!value.is_empty()).then(|| (receipt.to_owned(), value.clone())).into_iter().collect()
}

/// Takes a handler's error with the nack that the error leads to, and returns the nack to send instead.
pub(crate) type FailurePolicy =
    Box<dyn Fn(&Arc<AckHandle>, Nack, HandlerError) -> BoxFuture<'static, Nack> + Send + Sync>;

/// The state for settling one delivery. It is shared, so that a worker can settle after the handler has
/// consumed the `Delivery`.
pub(crate) struct AckHandle {
    pub(crate) source: Arc<dyn Source>,
    /// Empty for an at-most-once message that has been acked.
    pub(crate) receipt: String,
    pub(crate) is_at_most_once: bool,
    pub(crate) sequence: u64,
    pub(crate) kind: String,
    pub(crate) attempt: u32,
    pub(crate) last_attempt: bool,
    pub(crate) previous_attempt: proto::AttemptEnd,
    pub(crate) trace: MessageTrace,
    /// Cancelled when work on the message should stop.
    pub(crate) lost: CancellationToken,
    /// See [`Signals::cancel_requested`].
    pub(crate) cancel_requested: Option<CancellationToken>,
    /// Set for the job of a [`Kind`](crate::Kind). It must not own this handle, which would never be dropped.
    pub(crate) failure_policy: OnceLock<FailurePolicy>,
    reported: Mutex<Reported>,
    settled: OnceLock<Settled>,
    has_invalid_nack: AtomicBool,
    is_abandoned: AtomicBool,
    is_put_back: AtomicBool,
    is_released: AtomicBool,
}

impl AckHandle {
    pub(crate) fn new(
        source: Arc<dyn Source>,
        delivery: &proto::Delivery,
        kind: String,
        trace: MessageTrace,
        Signals { lost, cancel_requested }: Signals,
    ) -> Self {
        Self {
            source,
            receipt: delivery.receipt.clone(),
            is_at_most_once: delivery.receipt.is_empty() || delivery.start_first,
            sequence: delivery.sequence,
            kind,
            attempt: delivery.attempt,
            last_attempt: delivery.last_attempt,
            previous_attempt: delivery.previous_attempt(),
            trace,
            lost,
            cancel_requested,
            failure_policy: OnceLock::new(),
            reported: Mutex::default(),
            settled: OnceLock::new(),
            has_invalid_nack: AtomicBool::new(false),
            is_abandoned: AtomicBool::new(false),
            is_put_back: AtomicBool::new(false),
            is_released: AtomicBool::new(false),
        }
    }

    /// Notes that the router snoozes the job without having started it. That is no attempt.
    pub(crate) fn put_back(&self) {
        self.is_put_back.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_put_back(&self) -> bool {
        self.is_put_back.load(Ordering::Relaxed)
    }

    /// Starts an ack or nack whose result is awaited.
    pub(crate) fn settle(&self, disposition: Disposition) -> Settlement {
        let (sender, result) = oneshot::channel();
        self.send(disposition, Some(sender));
        Settlement {
            result,
            started: Instant::now(),
            deadline: self.source.settlement_deadline(),
            channel: self.source.channel(),
            timer: None,
        }
    }

    /// Starts an ack or nack whose failure is only logged.
    pub(crate) fn settle_later(&self, disposition: Disposition) {
        self.send(disposition, None);
    }

    fn send(&self, disposition: Disposition, result: Option<oneshot::Sender<Result<(), Error>>>) {
        let validity = match &disposition {
            Disposition::Ack => Ok(()),
            Disposition::Nack(nack) => nack.validate(),
        };
        if validity.is_ok() {
            self.mark_settled(disposition.settled());
            if self.receipt.is_empty() {
                // The server has deleted an at-most-once message already.
                return drop(result.map(|result| result.send(Ok(()))));
            }
        }
        let pending = Pending {
            span: self.source.tracing().start_settle(disposition.name(), self.source.queue(), &self.trace),
            receipt: self.receipt.clone(),
            disposition,
            ack_result: self.reported().result.clone(),
            sequence: self.sequence,
            kind: self.kind.clone(),
            attempt: self.attempt,
            result,
        };
        match validity {
            Ok(()) => {
                self.is_released.store(true, Ordering::Release);
                Arc::clone(&self.source).settle(pending);
            }
            Err(error) => {
                self.has_invalid_nack.store(true, Ordering::Release);
                pending.complete(self.source.queue(), Err(error));
            }
        }
    }

    pub(crate) fn reported(&self) -> MutexGuard<'_, Reported> {
        self.reported.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn is_cancel_requested(&self) -> bool {
        self.cancel_requested.as_ref().is_some_and(CancellationToken::is_cancelled)
    }

    /// Resolves when a cancel is requested.
    pub(crate) async fn until_cancel_requested(&self) {
        match &self.cancel_requested {
            Some(token) => token.cancelled().await,
            None => std::future::pending().await,
        }
    }

    pub(crate) fn mark_settled(&self, how: Settled) {
        self.settled.get_or_init(|| how);
    }

    pub(crate) fn settled(&self) -> Option<Settled> {
        self.settled.get().copied()
    }

    pub(crate) fn is_settled(&self) -> bool {
        self.settled().is_some()
    }

    /// Whether a nack was asked for, but was not sent because of its options.
    pub(crate) fn has_invalid_nack(&self) -> bool {
        self.has_invalid_nack.load(Ordering::Acquire)
    }

    /// Notes that the attempt ends although code that the handler has spawned still holds the delivery.
    pub(crate) fn abandon(&self) {
        self.is_abandoned.store(true, Ordering::Release);
    }

    pub(crate) fn is_abandoned(&self) -> bool {
        self.is_abandoned.load(Ordering::Acquire)
    }

    /// Stops renewing the lease.
    pub(crate) fn release(&self) {
        if !self.is_released.swap(true, Ordering::AcqRel) {
            self.source.release(&self.receipt);
        }
    }

    /// Logs a warning about the message.
    pub(crate) fn warn(&self, text: &str) {
        warnings::warn_about(self.source.queue(), self.sequence, &self.kind, self.attempt, text);
    }
}

impl Drop for AckHandle {
    fn drop(&mut self) {
        if std::thread::panicking() && !self.is_settled() && !self.lost.is_cancelled() {
            self.settle_later(Disposition::Nack(nack_after_panic()));
        }
        self.release();
    }
}

impl std::fmt::Debug for AckHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut fields = f.debug_struct("AckHandle");
        fields.field("queue", &self.source.queue()).field("receipt", &self.receipt).finish_non_exhaustive()
    }
}

/// Makes a message that crashes its consumer use up its attempts.
pub(crate) fn nack_after_panic() -> Nack {
    Nack { reason: "the consumer panicked".to_owned(), ..Nack::new() }
}

/// An ack or nack that the server has not answered yet.
pub(crate) struct Pending {
    pub(crate) receipt: String,
    pub(crate) disposition: Disposition,
    /// The message's result, which only an ack sends. Empty for none.
    pub(crate) ack_result: Bytes,
    pub(crate) span: Span,
    sequence: u64,
    kind: String,
    attempt: u32,
    result: Option<oneshot::Sender<Result<(), Error>>>,
}

impl Pending {
    /// A settlement of `receipt` that is awaited if there is a `result`.
    #[cfg(test)]
    pub(crate) fn of(
        receipt: &str,
        disposition: Disposition,
        result: Option<oneshot::Sender<Result<(), Error>>>,
    ) -> Self {
        let trace = MessageTrace::new(&Tracing::GLOBAL, 1, &crate::Message::new(""));
        Self {
            receipt: receipt.to_owned(),
            disposition,
            ack_result: Bytes::new(),
            span: Tracing::GLOBAL.start_settle("ack", "q", &trace),
            sequence: 1,
            kind: String::new(),
            attempt: 1,
            result,
        }
    }

    pub(crate) fn is_unawaited_ack(&self) -> bool {
        self.disposition == Disposition::Ack && self.result.is_none()
    }

    pub(crate) fn complete(self, queue: &str, result: Result<(), Error>) {
        self.span.end(&result);
        let unreported = match self.result {
            Some(sender) => sender.send(result).err(),
            None => Some(result),
        };
        // An unstarted message may well have gone to another consumer already.
        let is_unstarted = matches!(self.disposition, Disposition::Nack(Nack { unstarted: true, .. }));
        if let (Some(Err(error)), false) = (unreported, is_unstarted) {
            let text = format!("the {} failed: {error}", self.disposition.name());
            warnings::warn_about(queue, self.sequence, &self.kind, self.attempt, &text);
        }
    }
}

/// A pending ack or nack. It is sent whether or not this is awaited.
///
/// Awaiting is cancel safe. It fails with [`Error::Receipt`] if the server rejected the receipt, or with the
/// errors of any call. A failure that nobody awaits is logged.
///
/// While the server is out of reach, a subscription or worker keeps the settlement and sends it later. With a
/// subscription, waiting for that ends at the client's deadline; with a worker, when the worker has stopped.
#[must_use = "await it to learn whether the message was settled, or use `ack_later` or `nack_later`"]
#[derive(Debug)]
pub struct Settlement {
    result: oneshot::Receiver<Result<(), Error>>,
    started: Instant,
    /// Counted from `started`, so that awaiting many settlements in turn does not add up their deadlines.
    deadline: Option<Duration>,
    channel: Option<Channel>,
    /// Created by the first poll, because a delivery may be settled on a thread without a runtime.
    timer: Option<Pin<Box<Sleep>>>,
}

impl Settlement {
    pub(crate) fn without_deadline(self) -> Self {
        Self { deadline: None, ..self }
    }
}

impl Future for Settlement {
    type Output = Result<(), Error>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        if let Poll::Ready(result) = Pin::new(&mut self.result).poll(cx) {
            let stopped =
                |_| Err(Error::unavailable("the consumer ended before the server confirmed the settlement"));
            return Poll::Ready(result.unwrap_or_else(stopped));
        }
        let Some(deadline) = self.deadline else { return Poll::Pending };
        let end = self.started + deadline;
        ready!(self.timer.get_or_insert_with(|| Box::pin(sleep_until(end))).as_mut().poll(cx));
        let mut error = Error::no_response(deadline);
        if let Some(channel) = &self.channel {
            error = channel.explain_timeout(error, self.started);
        }
        Poll::Ready(Err(error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Delivery;
    use crate::testing::{Outcome, TestDelivery};

    #[tokio::test]
    async fn a_handler_whose_nack_is_invalid_is_not_acked() {
        let handler = async |job: Delivery| {
            job.nack_later(Nack { delay: Some(Duration::from_secs(1)), ..Nack::dead_letter("declined") });
            Ok::<_, Error>(())
        };
        let outcome = TestDelivery::new("a").run(handler).await.outcome();
        assert!(matches!(outcome, Outcome::Nacked { .. }), "{outcome:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn the_deadline_does_not_begin_with_the_await() {
        let deadline = Duration::from_secs(30);
        let started = Instant::now();
        let (_unanswered, result) = oneshot::channel();
        let settlement = Settlement { result, started, deadline: Some(deadline), channel: None, timer: None };
        tokio::time::sleep(deadline).await;
        assert_eq!(settlement.await, Err(Error::no_response(deadline)));
        assert!(started.elapsed() < 2 * deadline);
    }
}
