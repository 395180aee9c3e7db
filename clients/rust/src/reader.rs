//! The task behind a subscription: reads the Subscribe stream, resumes its session after a break or on a
//! better connection, and leaves.
//!
//! The session owns the leases. The request that reopens the stream lists the receipts that the client still
//! holds; the server keeps those leases, and requeues the session's other messages without counting an
//! attempt.
//!
//! Invariants:
//! - An open stream is dropped only after its successor has opened, because a reset looks like a crash.
//! - The session leaves only after the pending settlements have completed.
//! - At-most-once messages are never resent, so a stream is read to its end, or else the loss is logged.

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::connection::{CallProgress, RateLimitedWarning};
use crate::retry::{Backoff, RetryPolicy};
use crate::{Error, FailedReceipt, leases::LeaseTracker, proto};

/// How long leaving may take, after the settlements.
pub(crate) const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the server waits for a session after a reset, by default (`broker.session_reconnect_ms`).
const RECONNECT_WINDOW: Duration = Duration::from_secs(3);
/// The longest delay between attempts within `RECONNECT_WINDOW`.
const QUICK_RETRY_DELAY: Duration = Duration::from_millis(250);
/// How long a stream must last for its end to count as a new break, which is retried at once.
const STABLE_AFTER: Duration = Duration::from_secs(1);
/// How long a stream that has a successor may make no progress before it is dropped.
pub(crate) const HANDOVER_TIMEOUT: Duration = Duration::from_secs(2);

/// An open Subscribe call.
struct OpenStream {
    responses: tonic::Streaming<proto::SubscribeResponse>,
    progress: CallProgress,
    queue: String,
    /// Whether it has delivered at-most-once messages, and the server's end of it has not been read.
    may_lose_messages: bool,
}

/// Reads and reopens the stream of one subscription.
pub(crate) struct Reader {
    request: proto::SubscribeRequest,
    leases: Arc<LeaseTracker>,
    /// Cancelled when the subscription wants no new messages, but keeps those in progress.
    draining: CancellationToken,
    /// Cancelled after `draining`, once no more messages will be buffered.
    pub(crate) drained: CancellationToken,
    stream: Option<OpenStream>,
    /// The predecessor of `stream`, until it has been read to its end.
    previous: Option<OpenStream>,
    /// When `stream` was requested.
    requested_at: Instant,
    /// Whether the last attempt to open a stream got no connection.
    is_unreachable: bool,
}

impl Reader {
    pub(crate) fn new(
        request: proto::SubscribeRequest,
        leases: Arc<LeaseTracker>,
        draining: CancellationToken,
    ) -> Self {
        Self {
            request,
            leases,
            draining,
            drained: CancellationToken::new(),
            stream: None,
            previous: None,
            requested_at: Instant::now(),
            is_unreachable: false,
        }
    }

    /// Opens a stream that resumes the leases of the previous one.
    pub(crate) async fn open(&mut self) -> Result<(), Error> {
        self.finish_previous().await;
        let request = proto::SubscribeRequest { receipts: self.leases.receipts(), ..self.request.clone() };
        let mut request = crate::namespace::request(request);
        let progress = CallProgress::default();
        request.extensions_mut().insert(progress.clone());
        let rpc = &self.leases.source.client.rpc;
        self.requested_at = Instant::now();
        let result = rpc.open_stream(rpc.queue_service().subscribe(request)).await;
        self.is_unreachable = matches!(result, Err(Error::Connect { .. }));
        let queue = self.request.queue.clone();
        let stream = OpenStream { responses: result?, progress, queue, may_lose_messages: false };
        self.previous = self.stream.replace(stream);
        // The stream may stay silent, whereas the response to Extend says which leases still hold.
        self.leases.extend_now();
        self.finish_previous().await;
        Ok(())
    }

    /// Cancel safe.
    async fn finish_previous(&mut self) {
        if let Some(previous) = &mut self.previous {
            previous.read_at_most_once(&self.leases).await;
        }
        self.previous = None;
    }

    /// Whether the stream should be reopened after `error`. A proxy that resets the stream causes `Cancelled`
    /// or `Internal`, and an abandoned request that arrives late takes over the session, which causes
    /// `Aborted`.
    pub(crate) fn should_reopen(&self, error: &Error) -> bool {
        match error {
            _ if self.leases.source.client.rpc.channel.awaits_renewal(error) => true,
            Error::ResourceExhausted(details) => details.retry_after.is_some(),
            error => error.is_retryable() || matches!(error, Error::Cancelled(_) | Error::Internal(_)),
        }
    }

    /// Runs until `leave` is cancelled or an error is not retryable, and then ends the session.
    pub(crate) async fn run(mut self, leave: CancellationToken) {
        let leases = Arc::clone(&self.leases);
        let settler = &leases.source.settler;
        let error = tokio::select! {
            biased;
            () = async { leave.cancelled().await; leases.stop(); settler.flush().await } => Error::closed(),
            () = leases.run_extensions() => Error::closed(),
            () = leases.run_returns() => Error::closed(),
            error = self.read_and_reopen() => error,
        };
        leases.lose_all();
        settler.flush().await;
        if let Err(error) = self.leave().await {
            tracing::debug!(queue = self.request.queue, %error, "cannot end the session");
        } else if !self.request.session.is_empty() && leases.is_at_most_once() == Some(true) {
            // The flow has stopped. What is left is buffered, so that it is counted if it is discarded.
            let read_the_rest = async {
                self.finish_previous().await;
                self.previous = self.stream.take();
                self.finish_previous().await;
            };
            let _ = tokio::time::timeout(HANDOVER_TIMEOUT, read_the_rest).await;
        }
        leases.end(error);
    }

    /// Returns the first error that is not retryable.
    async fn read_and_reopen(&mut self) -> Error {
        let mut backoff = Backoff::new();
        let mut broken_at = None;
        let mut warning = RateLimitedWarning::default();
        let draining = self.draining.clone();
        let mut must_open = self.stream.is_none();
        loop {
            let error = tokio::select! {
                biased;
                // Nacking the prefetched messages would not do: the server would deliver them again.
                () = draining.cancelled(), if !self.request.closing => {
                    self.request.closing = true;
                    if self.stream.is_none() {
                        self.drained.cancel();
                    }
                    continue;
                }
                error = async {
                    loop {
                        let must_open = std::mem::replace(&mut must_open, true);
                        let opened = if must_open { self.open().await } else { Ok(()) };
                        if self.request.closing {
                            self.drained.cancel();
                        }
                        if let Err(error) = opened {
                            return error;
                        }
                        let opened_at = Instant::now();
                        let error = self.read().await;
                        if opened_at.elapsed() >= STABLE_AFTER {
                            (backoff, broken_at, warning) = (Backoff::new(), None, Default::default());
                            // The server rejects credentials right after the headers, or not at all.
                            self.leases.source.client.rpc.channel.record_accepted();
                        }
                        if let Some(error) = error {
                            self.stream = None;
                            return error;
                        }
                    }
                } => error,
            };
            if self.request.closing && self.leases.receipts().is_empty() {
                // There is nothing left to resume.
                return std::future::pending().await;
            }
            if !self.should_reopen(&error) {
                return error;
            }
            if self.request.session.is_empty() {
                self.leases.lose_all();
            }
            let limit = match broken_at.as_ref().map(Instant::elapsed) {
                None => Duration::ZERO,
                Some(elapsed) if elapsed < RECONNECT_WINDOW => QUICK_RETRY_DELAY,
                Some(_) => Duration::MAX,
            };
            broken_at.get_or_insert_with(Instant::now);
            let delay =
                backoff.delay(&error).min(limit.saturating_add(error.retry_after().unwrap_or_default()));
            if warning.is_due() {
                tracing::warn!(queue = self.request.queue, %error, "Subscribe failed; resubscribing");
            }
            self.leases.source.client.rpc.sleep(delay).await;
        }
    }

    /// Buffers deliveries until the stream ends, and returns why it did. Returns `None` if the stream is
    /// still open, but the session should move to a better connection.
    async fn read(&mut self) -> Option<Error> {
        let mut resumed_at = Some(self.requested_at);
        let stream = self.stream.as_mut()?;
        let channel = &self.leases.source.client.rpc.channel;
        // Without a session, the leases would end with the stream.
        let may_move = !self.request.session.is_empty() && !self.request.closing;
        let superseded = stream.progress.superseded().filter(|_| may_move).unwrap_or_default();
        loop {
            let next = stream.next(&superseded).await?;
            stream.record(&next);
            let response = match next {
                Ok(response) => response,
                Err(error) => {
                    if matches!(&error, Error::Unavailable(details) if details.reason.is_none()) {
                        // The connection was lost, so the server had not rejected the request.
                        channel.record_accepted();
                    }
                    return Some(error);
                }
            };
            self.leases.lose(&response.lost.into_iter().map(FailedReceipt::from).collect::<Vec<_>>());
            // Headers do not prove that the server has accepted the request, but a response does.
            if let Some(sent_at) = resumed_at.take() {
                self.leases.record_resume(sent_at);
                channel.record_accepted();
            }
            self.leases.push(response.deliveries);
            self.leases.wait_for_room().await;
        }
    }

    /// Ends the session, which makes all its messages ready without counting an attempt.
    async fn leave(&mut self) -> Result<(), Error> {
        if self.request.session.is_empty() || self.is_unreachable {
            return Ok(());
        }
        let request = proto::SubscribeRequest { closing: true, ..self.request.clone() };
        let rpc = self.leases.source.client.rpc.with_deadline(LEAVE_TIMEOUT);
        let call = |request: tonic::Request<proto::SubscribeRequest>| {
            let mut stub = rpc.queue_service();
            async move {
                let mut stream = stub.subscribe(request).await?.into_inner();
                while stream.message().await?.is_some() {}
                Ok(tonic::Response::new(()))
            }
        };
        rpc.call_with_retries(RetryPolicy::Idempotent, request, call).await
    }
}

/// Ends the subscription even if the runtime drops the task.
impl Drop for Reader {
    fn drop(&mut self) {
        self.leases.end(Error::closed());
        self.drained.cancel();
    }
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        if self.may_lose_messages {
            crate::unsent::warn(&format!(
                "a stream from queue {:?} was cut off; any at-most-once messages on their way are lost",
                self.queue
            ));
        }
    }
}

impl OpenStream {
    /// The next response, or `None` once `superseded` is cancelled. A response that has begun to arrive is
    /// read first, because it may be large and the link slow.
    async fn next(
        &mut self,
        superseded: &CancellationToken,
    ) -> Option<Result<proto::SubscribeResponse, Error>> {
        let frames_received = self.progress.frames_received();
        let mut message = std::pin::pin!(self.responses.message());
        let message = tokio::select! {
            biased;
            () = superseded.cancelled() => {
                if self.progress.frames_received() == frames_received {
                    return None;
                }
                message.await
            }
            result = &mut message => result,
        };
        let ended = || Error::unavailable("the server ended the subscription");
        Some(message.map_err(Error::from).and_then(|response| response.ok_or_else(ended)))
    }

    fn record(&mut self, next: &Result<proto::SubscribeResponse, Error>) {
        match next {
            Ok(response) => {
                self.may_lose_messages |= response.deliveries.iter().any(|it| it.receipt.is_empty());
            }
            // The server's own status follows all that it has sent.
            Err(error) => {
                self.may_lose_messages &= !matches!(error, Error::Aborted(_)) && error.reason().is_none();
            }
        }
    }

    /// Buffers the at-most-once messages that are left in a stream that has a successor. The server sends
    /// leased messages again, but not these.
    async fn read_at_most_once(&mut self, leases: &LeaseTracker) {
        let never = CancellationToken::new();
        while leases.is_at_most_once() != Some(false) {
            let frames_received = self.progress.frames_received();
            let Ok(Some(next)) = tokio::time::timeout(HANDOVER_TIMEOUT, self.next(&never)).await else {
                if self.progress.frames_received() == frames_received {
                    return;
                }
                continue;
            };
            self.record(&next);
            match next {
                Ok(response) if response.deliveries.iter().all(|it| it.receipt.is_empty()) => {
                    leases.push(response.deliveries);
                }
                _ => return,
            }
        }
    }
}
