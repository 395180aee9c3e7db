//! [`Rpc`]: the generated stubs on a channel, with a deadline and retries.
//!
//! This is the layer below [`Client`](crate::Client). Background tasks that send acks or extend leases hold
//! an `Rpc` rather than a `Client`, because they are themselves parts of the `Client`.
//!
//! A deadline that the application has set is absolute. The default one counts only time in which a large
//! request or response makes no progress, so that it does not depend on the speed of the link.

use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use tonic::{Request, Response, Status};

use crate::connection::{CallProgress, Channel, Traffic};
use crate::namespace::{self, Named};
use crate::proto::admin_service_client::AdminServiceClient;
use crate::proto::cluster_service_client::ClusterServiceClient;
use crate::proto::queue_service_client::QueueServiceClient;
use crate::retry::{Backoff, RetryPolicy};
use crate::{Error, spans};

/// The size limit for responses. Most stay below 4 MiB, but one large queue message can exceed that.
const RESPONSE_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The size from which a request's transfer may outlast the default deadline.
pub(crate) const LARGE_REQUEST_BYTES: usize = 8 * 1024;
/// The size that is assumed for a response with messages.
const LARGE_RESPONSE_BYTES: usize = 4 * 1024 * 1024;
/// The slowest transfer that counts as progress, in bytes per second. It also bounds an attempt's duration.
const PROGRESS_RATE_MIN: u64 = 1024;
/// How often the progress of a large call is checked.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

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
    /// Whether `deadline` also counts the time in which a large transfer makes progress.
    pub(crate) is_deadline_absolute: bool,
    /// When `deadline` began to run. `None` means at the start of each call.
    started_at: Option<Instant>,
    /// The expected size of a large response; otherwise 0.
    response_bytes: usize,
}

impl Rpc {
    /// With the default deadline.
    pub(crate) fn new(channel: Channel) -> Self {
        Self {
            channel,
            deadline: crate::DEADLINE,
            is_deadline_absolute: false,
            started_at: None,
            response_bytes: 0,
        }
    }

    /// With an absolute deadline.
    pub(crate) fn with_deadline(&self, deadline: Duration) -> Self {
        Self { deadline, is_deadline_absolute: true, ..self.clone() }
    }

    /// With a longer or shorter deadline, which is absolute only if this one is.
    pub(crate) fn with_adjusted_deadline(&self, deadline: Duration) -> Self {
        Self { deadline, ..self.clone() }
    }

    /// With a deadline that runs from now on, for an operation that waits or makes several calls.
    pub(crate) fn started_now(&self) -> Self {
        Self { started_at: Some(Instant::now()), ..self.clone() }
    }

    pub(crate) fn deadline_at(&self) -> Instant {
        self.started_at.unwrap_or_else(Instant::now) + self.deadline
    }

    /// With the earliest deadline of `all`, which is absolute if any of them is.
    pub(crate) fn earliest<'a>(all: impl Iterator<Item = &'a Self> + Clone) -> Option<Self> {
        let is_deadline_absolute = all.clone().any(|rpc| rpc.is_deadline_absolute);
        Some(Self { is_deadline_absolute, ..all.min_by_key(|rpc| rpc.deadline_at())?.clone() })
    }

    /// For a call whose response carries messages.
    pub(crate) fn with_large_response(&self) -> Self {
        Self { response_bytes: LARGE_RESPONSE_BYTES, ..self.clone() }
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
        M: Clone + Named + prost::Message,
        F: Fn(Request<M>) -> Fut,
        Fut: Future<Output = Result<Response<R>, Status>>,
    {
        let mut deadline_at = self.deadline_at();
        let transfer = self.large_transfer(&message);
        let mut backoff = Backoff::new();
        // The start of the first failed attempt that the server may nevertheless have processed.
        let mut uncertain_since = None;
        let mut previous_error = None;
        loop {
            let mut request = namespace::request(message.clone());
            let started = Instant::now();
            let progress = CallProgress::default();
            let transfer_time = transfer.map(Transfer::time_max).unwrap_or_default();
            request.set_timeout(deadline_at.saturating_duration_since(started) + transfer_time);
            spans::inject_context(request.metadata_mut());
            request.extensions_mut().insert(progress.clone());
            // Boxed, because every enclosing future would otherwise embed it and be expensive to move.
            let attempt = Box::pin(call(request));
            let result = match transfer {
                None => timeout_at(deadline_at, attempt).await.ok(),
                Some(transfer) => Box::pin(transfer.timeout_at(&mut deadline_at, &progress, attempt)).await,
            };
            let was_sent = matches!(result, Some(Ok(_))) || progress.is_sent();
            // It would keep the connection open during the backoff.
            drop(progress);
            let error = match result {
                Some(Ok(response)) => {
                    self.channel.record_accepted();
                    return Ok(response.into_inner());
                }
                Some(Err(status)) => Error::from(status),
                None => match previous_error {
                    // The server is still unreachable, and the last attempt's error says why.
                    Some(error @ Error::Connect { .. }) if !was_sent => {
                        return Err(if uncertain_since.is_some() {
                            error.mark_maybe_processed()
                        } else {
                            error
                        });
                    }
                    _ if was_sent || uncertain_since.is_some() => {
                        return Err(Error::no_response(self.deadline, previous_error.as_ref()));
                    }
                    _ => return Err(Error::no_connection(self.deadline, previous_error.as_ref())),
                },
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
            let may_succeed = self.channel.awaits_renewal(&error) || policy.allows(&error);
            let Some(delay) = delay.filter(|delay| may_succeed && is_within_deduplication_window(*delay))
            else {
                return Err(if uncertain_since.is_some() { error.mark_maybe_processed() } else { error });
            };
            tracing::debug!(%error, ?delay, "retrying a call");
            self.sleep(delay).await;
            previous_error = Some(error);
        }
    }

    /// `None` if the deadline is absolute, or if the call is too small for the link's speed to matter.
    fn large_transfer(&self, request: &impl prost::Message) -> Option<Transfer> {
        if self.is_deadline_absolute {
            return None;
        }
        let transfer = Transfer { request_bytes: request.encoded_len(), response_bytes: self.response_bytes };
        (transfer.is_upload() || transfer.response_bytes > 0).then_some(transfer)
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

/// The sizes of a call that may take long on a slow link.
#[derive(Clone, Copy)]
struct Transfer {
    request_bytes: usize,
    response_bytes: usize,
}

impl Transfer {
    fn is_upload(self) -> bool {
        self.request_bytes >= LARGE_REQUEST_BYTES
    }

    /// The most that progress can add to the deadline in one attempt.
    fn time_max(self) -> Duration {
        let bytes = u64::try_from(self.request_bytes + self.response_bytes).unwrap_or_default();
        Duration::from_secs(bytes / PROGRESS_RATE_MIN)
    }

    /// Runs `attempt` until `deadline_at`, which it postpones by the time in which the call was moving.
    async fn timeout_at<F: Future + Unpin>(
        self,
        deadline_at: &mut Instant,
        progress: &CallProgress,
        mut attempt: F,
    ) -> Option<F::Output> {
        let limit = *deadline_at + self.time_max();
        let mut moved_at = Instant::now();
        let mut frames = 0;
        let mut traffic = None;
        while Instant::now() < *deadline_at {
            let check_at = (*deadline_at).min(Instant::now() + PROGRESS_INTERVAL);
            if let Ok(output) = timeout_at(check_at, &mut attempt).await {
                return Some(output);
            }
            let earlier = (frames, traffic);
            (frames, traffic) = (progress.frames_received(), progress.traffic());
            if frames != earlier.0 || (self.is_upload() && is_uploading(earlier.1, traffic)) {
                *deadline_at = limit.min(*deadline_at + moved_at.elapsed());
                moved_at = Instant::now();
            }
        }
        None
    }
}

/// Whether the server took data between two samples of a connection. Neither transport reports that for a
/// single call, but both send the requests of a connection in turns.
fn is_uploading(earlier: Option<Traffic>, later: Option<Traffic>) -> bool {
    earlier.zip(later).is_some_and(|(earlier, later)| {
        later.heard != earlier.heard && later.bytes_sent >= earlier.bytes_sent + PROGRESS_RATE_MIN
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{DEADLINE, Profile};

    const TRANSFER_SECONDS: u64 = 100;

    /// Returns the duration and the `grpc-timeout` of a call whose response moves for a while and then stops.
    async fn stalled_download(rpc: Rpc) -> (u64, String) {
        let started_at = Instant::now();
        let timeout = std::sync::Mutex::new(String::new());
        let call = |request: Request<()>| {
            *timeout.lock().unwrap() =
                request.metadata().get("grpc-timeout").unwrap().to_str().unwrap().into();
            let progress = request.extensions().get::<CallProgress>().unwrap().clone();
            async move {
                for _ in 0..TRANSFER_SECONDS / 10 {
                    tokio::time::sleep(Duration::from_secs(10)).await;
                    progress.record_frame();
                }
                std::future::pending::<Result<Response<()>, Status>>().await
            }
        };
        let error = rpc.with_large_response().call_with_retries(RetryPolicy::Idempotent, (), call).await;
        assert!(matches!(error, Err(Error::DeadlineExceeded(_))), "{error:?}");
        (started_at.elapsed().as_secs(), timeout.into_inner().unwrap())
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_default_deadline_waits_for_a_call_that_is_moving() {
        let rpc = Rpc::new(Channel::new(&Profile::new("http://127.0.0.1:1")).unwrap());
        assert_eq!(stalled_download(rpc.with_deadline(DEADLINE)).await, (30, "30000000u".to_owned()));
        let (seconds, timeout) = stalled_download(rpc).await;
        assert!((TRANSFER_SECONDS + 30..=TRANSFER_SECONDS + 31).contains(&seconds), "{seconds}");
        assert_eq!(timeout, "4126000m");
    }

    #[test]
    fn neither_pings_nor_unanswered_retransmissions_are_an_upload() {
        let after =
            |heard, bytes_sent| is_uploading(Some(Traffic::default()), Some(Traffic { heard, bytes_sent }));
        assert_eq!([after(1, 40), after(0, 4_800), after(1, 4_800)], [false, false, true]);
    }
}
