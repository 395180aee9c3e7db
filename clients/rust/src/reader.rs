//! The task behind a subscription: reads the Subscribe stream, and reopens it after a retryable error.
//!
//! A receipt identifies one leased delivery. The request that reopens the stream lists the receipts that the
//! client still holds, so that the server keeps those leases.
//!
//! Invariants:
//! - Dropping the subscription cancels the call immediately.
//! - Closing the subscription keeps the leases of messages that the application has received. The other
//!   messages are requeued without counting an attempt.

use std::{sync::Arc, time::Duration};

use tokio::{sync::mpsc, time::Instant};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

use crate::{Client, Delivery, Error, delivery::SourceQueue, leases::LeaseTracker, proto, retry::Backoff};

/// How long a stream must last before the reconnect backoff is reset.
const BACKOFF_RESET_AFTER: Duration = Duration::from_secs(10);

type SubscribeStream = tonic::Streaming<proto::SubscribeResponse>;
pub(crate) type OpenResult = Result<SubscribeStream, Error>;

/// What the reader sends to the subscription.
pub(crate) enum ReaderEvent {
    Delivery(Delivery),
    End(Error),
}

/// Reads and reopens the stream of one subscription.
pub(crate) struct Reader {
    pub(crate) client: Client,
    pub(crate) request: proto::SubscribeRequest,
    pub(crate) source: Arc<SourceQueue>,
    pub(crate) leases: LeaseTracker,
    pub(crate) auto_extend: bool,
    pub(crate) events: mpsc::Sender<ReaderEvent>,
    /// Signalled (by cancelling it) when the subscription stops accepting messages.
    pub(crate) closing: CancellationToken,
    /// Lets `Subscription::close` return. It is signalled (by cancelling it) after the first attempt to
    /// requeue the messages that the application never received, or when the reader exits.
    pub(crate) close_may_return: CancellationToken,
}

/// Why reading a stream stopped.
enum StopReason {
    Lost(Error),
    /// The subscription is closing. The stream is still open.
    Closing(SubscribeStream),
}

impl Reader {
    /// Opens a stream that resumes the leases of the previous one.
    pub(crate) async fn open(&self) -> OpenResult {
        let receipts = self.leases.receipts();
        self.subscribe(proto::SubscribeRequest { receipts, ..self.request.clone() }).await
    }

    /// Opens a stream that resumes the application's leases, but receives no new messages.
    async fn open_lease_only_stream(&self) -> OpenResult {
        let receipts = self.leases.receipts();
        self.subscribe(proto::SubscribeRequest { receipts, closing: true, ..self.request.clone() }).await
    }

    async fn subscribe(&self, request: proto::SubscribeRequest) -> OpenResult {
        let is_resuming = !request.receipts.is_empty();
        let mut stub = self.client.rpc.queue_service();
        let stream = self.client.rpc.open_stream(stub.subscribe(request)).await?;
        if is_resuming {
            self.leases.record_renewal();
        }
        Ok(stream)
    }

    /// Runs until the subscription is closed and holds no lease, or until an error that is not retryable.
    /// If the caller has already tried to open the stream, it passes the result as `first_open_result`.
    pub(crate) async fn run(self, first_open_result: Option<OpenResult>) {
        let _on_exit = self.close_may_return.clone().drop_guard();
        let _extender = self.auto_extend.then(|| {
            let extension_loop =
                self.leases.clone().run_extensions(self.client.rpc.clone(), self.request.queue.clone());
            AbortOnDropHandle::new(tokio::spawn(extension_loop))
        });
        let result = self.read_and_reopen(first_open_result).await;
        self.leases.mark_all_lost();
        if let Err(error) = result {
            let _ = self.events.send(ReaderEvent::End(error)).await;
        }
    }

    async fn read_and_reopen(&self, mut first_open_result: Option<OpenResult>) -> Result<(), Error> {
        let mut backoff = Backoff::new();
        loop {
            let opened_at = Instant::now();
            let open_result = match first_open_result.take() {
                Some(open_result) => open_result,
                None => tokio::select! {
                    biased;
                    () = self.closing.cancelled() => return self.close_gracefully(None).await,
                    open_result = self.open() => open_result,
                },
            };
            let error = match open_result {
                Ok(stream) => match self.read(stream).await {
                    StopReason::Lost(error) => error,
                    StopReason::Closing(stream) => return self.close_gracefully(Some(stream)).await,
                },
                Err(error) => error,
            };
            if opened_at.elapsed() >= BACKOFF_RESET_AFTER {
                backoff.reset();
            }
            self.back_off(&mut backoff, error).await?;
        }
    }

    /// Sleeps before the stream is reopened, or returns `error` if it is not retryable.
    async fn back_off(&self, backoff: &mut Backoff, error: Error) -> Result<(), Error> {
        if !should_reopen(&error) {
            return Err(error);
        }
        let delay = backoff.delay(&error);
        tracing::warn!(queue = self.request.queue, %error, ?delay, "Subscribe failed; resubscribing");
        self.client.rpc.sleep(delay).await;
        Ok(())
    }

    /// Forwards deliveries until the stream ends or the subscription closes.
    async fn read(&self, mut stream: SubscribeStream) -> StopReason {
        loop {
            let response = tokio::select! {
                biased;
                () = self.closing.cancelled() => return StopReason::Closing(stream),
                response = stream.message() => response,
            };
            let response = match response {
                Ok(Some(response)) => response,
                Ok(None) => return StopReason::Lost(Error::unavailable("the server ended the subscription")),
                Err(status) => return StopReason::Lost(status.into()),
            };
            self.leases.mark_lost(&response.lost.iter().map(|lost| lost.receipt.as_str()).collect());
            // Track all leases before forwarding any, because the send below can block.
            let deliveries: Vec<Delivery> =
                response.deliveries.into_iter().map(|delivery| self.track_delivery(delivery)).collect();
            for delivery in deliveries {
                if self.events.send(ReaderEvent::Delivery(delivery)).await.is_err() {
                    self.closing.cancelled().await;
                    return StopReason::Closing(stream);
                }
            }
        }
    }

    fn track_delivery(&self, delivery: proto::Delivery) -> Delivery {
        Delivery::new(Arc::clone(&self.source), delivery, Some(&self.leases))
    }

    /// Closes gracefully. Before the `previous` stream ends, a stream opened with `closing: true` takes over
    /// the application's leases. The server then requeues the other messages without counting an attempt, and
    /// delivers nothing new. Nacking those messages instead would not work, because the server would
    /// redeliver them to the same stream immediately.
    async fn close_gracefully(&self, previous: Option<SubscribeStream>) -> Result<(), Error> {
        // If no lease was ever held, there is nothing to take over. Opening a stream anyway would be harmful
        // in an at-most-once queue, where any message sent to that stream would be lost.
        if self.leases.never_held_a_lease() {
            return Ok(());
        }
        // Keep the previous stream open. The server ends it once the lease-only stream has taken over.
        let _previous =
            previous.map(|stream| AbortOnDropHandle::new(tokio::spawn(discard_responses(stream))));
        let mut backoff = Backoff::new();
        loop {
            let error = match self.open_lease_only_stream().await {
                Ok(stream) => tokio::select! {
                    biased;
                    () = self.leases.wait_until_empty() => return Ok(()),
                    error = self.read_lost_leases(stream) => error,
                },
                Err(error) => error,
            };
            // `Subscription::close` waits only for the first attempt.
            self.close_may_return.cancel();
            tokio::select! {
                biased;
                () = self.leases.wait_until_empty() => return Ok(()),
                result = self.back_off(&mut backoff, error) => result?,
            }
        }
    }

    /// Processes the lost leases that a lease-only stream reports, until the stream ends.
    async fn read_lost_leases(&self, mut stream: SubscribeStream) -> Error {
        self.close_may_return.cancel();
        loop {
            match stream.message().await {
                Ok(Some(response)) => {
                    self.leases.mark_lost(&response.lost.iter().map(|lost| lost.receipt.as_str()).collect());
                }
                Ok(None) => return Error::unavailable("the server ended the subscription"),
                Err(status) => return status.into(),
            }
        }
    }
}

async fn discard_responses(mut stream: SubscribeStream) {
    while let Ok(Some(_)) = stream.message().await {}
}

/// Whether the stream should be reopened after `error`.
pub(crate) fn should_reopen(error: &Error) -> bool {
    match error {
        Error::Unavailable(_) | Error::Connect { .. } | Error::DeadlineExceeded(_) => true,
        Error::ResourceExhausted(details) => details.retry_after.is_some(),
        _ => false,
    }
}
