//! [`Rpc`]: the generated stubs on a channel, with a deadline and retries.
//!
//! This is the layer below [`Client`](crate::Client). Background tasks that send acks or extend leases hold
//! an `Rpc` rather than a `Client`, because they are themselves parts of the `Client`.

use std::time::Duration;

use tokio::time::Instant;
use tonic::{Request, Response, Status};

use crate::connection::{Channel, SentFlag};
use crate::proto::admin_service_client::AdminServiceClient;
use crate::proto::cluster_service_client::ClusterServiceClient;
use crate::proto::queue_service_client::QueueServiceClient;
use crate::retry::{Backoff, RetryPolicy};
use crate::{Error, spans};

/// The size limit for responses. Most stay below 4 MiB, but one large queue message can exceed that.
const RESPONSE_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Makes a unary call on an [`Rpc`], retrying as the method's `idempotency_level` allows.
macro_rules! call {
    ($rpc:expr, $service:ident, $method:ident, $request:expr) => {
        $rpc.call_with_retries(
            $crate::retry::RetryPolicy::for_method(stringify!($method)),
            $request,
            |request| {
                let mut stub = $rpc.$service();
                async move { stub.$method(request).await }
            },
        )
    };
}
pub(crate) use call;

/// Makes calls on a channel. Clones share the connection.
#[derive(Clone)]
pub(crate) struct Rpc {
    pub(crate) channel: Channel,
    /// How long a unary call may take, including its retries.
    pub(crate) deadline: Duration,
}

impl Rpc {
    pub(crate) fn with_deadline(&self, deadline: Duration) -> Self {
        Self { channel: self.channel.clone(), deadline }
    }

    /// The generated `QueueService` stub.
    pub(crate) fn queue_service(&self) -> QueueServiceClient<Channel> {
        QueueServiceClient::new(self.channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX)
    }

    /// The generated `AdminService` stub.
    pub(crate) fn admin_service(&self) -> AdminServiceClient<Channel> {
        AdminServiceClient::new(self.channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX)
    }

    /// The generated `ClusterService` stub.
    pub(crate) fn cluster_service(&self) -> ClusterServiceClient<Channel> {
        ClusterServiceClient::new(self.channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX)
    }

    /// Makes a unary call. If `policy` allows, retries it until the deadline.
    pub(crate) async fn call_with_retries<M, R, F, Fut>(
        &self,
        policy: RetryPolicy,
        message: M,
        call: F,
    ) -> Result<R, Error>
    where
        M: Clone,
        F: Fn(Request<M>) -> Fut,
        Fut: Future<Output = Result<Response<R>, Status>>,
    {
        let deadline_at = Instant::now() + self.deadline;
        let mut backoff = Backoff::new();
        // The start of the first failed attempt that the server may nevertheless have processed.
        let mut uncertain_since = None;
        let mut previous_error = None;
        loop {
            let mut request = Request::new(message.clone());
            request.set_timeout(deadline_at.saturating_duration_since(Instant::now()));
            spans::inject_context(request.metadata_mut());
            let (started, sent) = (Instant::now(), SentFlag::default());
            request.extensions_mut().insert(sent.clone());
            // Boxed, because every enclosing future would otherwise embed it and be expensive to move.
            let error = match tokio::time::timeout_at(deadline_at, Box::pin(call(request))).await {
                Ok(Ok(response)) => return Ok(response.into_inner()),
                Ok(Err(status)) => Error::from(status),
                Err(_) if uncertain_since.is_some() || sent.is_set() => {
                    return Err(Error::no_response(self.deadline, previous_error.as_ref()));
                }
                Err(_) => return Err(Error::no_connection(self.deadline, previous_error.as_ref())),
            };
            // If the client was closed between attempts, return the previous attempt's error. Unlike
            // `Closed`, it tells the caller whether the call may have taken effect.
            if let (Error::Closed(_), Some(previous_error)) = (&error, previous_error) {
                return Err(previous_error);
            }
            if !error.is_unprocessed() {
                uncertain_since.get_or_insert(started);
            }
            let delay = backoff.delay_within(deadline_at.saturating_duration_since(Instant::now()), &error);
            let is_within_deduplication_window =
                |delay| uncertain_since.is_none_or(|first| policy.allows_after(first.elapsed() + delay));
            let Some(delay) =
                delay.filter(|delay| policy.allows(&error) && is_within_deduplication_window(*delay))
            else {
                return Err(if uncertain_since.is_some() { error.mark_maybe_processed() } else { error });
            };
            tracing::debug!(%error, ?delay, "retrying a call");
            self.sleep(delay).await;
            previous_error = Some(error);
        }
    }

    /// Sleeps for `delay`, or until the client is closed, which the next attempt then reports.
    pub(crate) async fn sleep(&self, delay: Duration) {
        self.channel.until_closed(tokio::time::sleep(delay)).await;
    }

    /// Opens a server-streaming call. The deadline applies only until the response headers arrive.
    pub(crate) async fn open_stream<R>(
        &self,
        call: impl Future<Output = Result<Response<tonic::Streaming<R>>, Status>>,
    ) -> Result<tonic::Streaming<R>, Error> {
        match tokio::time::timeout(self.deadline, call).await {
            Ok(response) => Ok(response?.into_inner()),
            Err(_) => Err(Error::no_response(self.deadline, None)),
        }
    }
}
