//! [`Rpc`]: the generated stubs on a channel, with a deadline and retries.
//!
//! A failed call is repeated until its deadline if the server asks for that, or after a transport failure.
//!
//! Invariants:
//! - A call is sent only on an established connection. So an error from connecting proves that the server did
//!   not process it.
//! - An error claims that the call had no effect only if that is true of every attempt.

use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use tonic::{Request, Response, Status, Streaming};

use crate::Error;
use crate::connection::{Channel, Route};
use crate::namespace::{self, Named};
use crate::proto::admin_service_client::AdminServiceClient;
use crate::proto::cluster_service_client::ClusterServiceClient;
use crate::proto::queue_service_client::QueueServiceClient;
use crate::retry::{Attempts, Backoff, RetryPolicy};
use crate::spans::Tracing;

/// The size limit for responses. Most stay below 4 MiB, but one large queue message can exceed that.
const RESPONSE_BYTES_MAX: usize = 64 * 1024 * 1024;
/// With less time left than this, a deadline counts as passed.
const ATTEMPT_TIME_MIN: Duration = Duration::from_millis(20);
/// Longer timeouts are cut to this, so that adding them to an `Instant` cannot overflow.
pub(crate) const TIMEOUT_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// Makes a unary call on an [`Rpc`], retrying as the method's `idempotency_level` allows.
macro_rules! call {
    ($rpc:expr, $service:ident, $method:ident, $request:expr) => {
        $rpc.call_with_retries(
            $crate::retry::RetryPolicy::for_method(stringify!($method)),
            $crate::retry::Attempts::for_method(stringify!($service), stringify!($method)),
            &$request,
            |route, request| async move { $crate::rpc::$service(route).$method(request).await },
        )
    };
}
pub(crate) use call;

pub(crate) fn queue_service(route: Route) -> QueueServiceClient<Route> {
    QueueServiceClient::new(route).max_decoding_message_size(RESPONSE_BYTES_MAX)
}

pub(crate) fn admin_service(route: Route) -> AdminServiceClient<Route> {
    AdminServiceClient::new(route).max_decoding_message_size(RESPONSE_BYTES_MAX)
}

pub(crate) fn cluster_service(route: Route) -> ClusterServiceClient<Route> {
    ClusterServiceClient::new(route).max_decoding_message_size(RESPONSE_BYTES_MAX)
}

/// Makes calls on a channel. Clones share the connection.
#[derive(Clone)]
pub(crate) struct Rpc {
    pub(crate) channel: Channel,
    /// How long a unary call may take, including its retries.
    pub(crate) deadline: Duration,
    pub(crate) tracing: Tracing,
}

/// The responses of a server-streaming call.
pub(crate) struct ResponseStream<T> {
    route: Route,
    responses: Streaming<T>,
}

impl Rpc {
    pub(crate) fn with_deadline(&self, deadline: Duration) -> Self {
        Self { deadline: deadline.min(TIMEOUT_MAX), ..self.clone() }
    }

    /// Connects, with retries until the deadline. The first attempt always runs to its end.
    pub(crate) async fn connect(&self) -> Result<Route, Error> {
        let mut started = Instant::now();
        let deadline = started + self.deadline;
        let mut backoff = Backoff::default();
        let mut result = self.channel.route().await;
        while let Err(error) = &result {
            if !self.should_repeat(error) || Instant::now() >= deadline {
                break;
            }
            let retry = async {
                self.sleep(backoff.delay(error, started.elapsed())).await;
                started = Instant::now();
                self.channel.route().await
            };
            result = timeout_at(deadline, retry).await.unwrap_or(result);
        }
        result
    }

    /// Makes a unary call. If `policy` allows, retries it until the deadline.
    pub(crate) async fn call_with_retries<M, R, F>(
        &self,
        policy: RetryPolicy,
        mut attempts: Attempts,
        message: &M,
        call: impl Fn(Route, Request<M>) -> F,
    ) -> Result<R, Error>
    where
        M: Clone + Named,
        R: Default,
        F: Future<Output = Result<Response<R>, Status>>,
    {
        let mut deadline = Instant::now() + self.deadline;
        let mut backoff = Backoff::default();
        let mut may_be_processed = false;
        let mut previous = None;
        loop {
            let started = Instant::now();
            // Boxed, because every enclosing future would otherwise embed it and be expensive to move.
            let attempt = Box::pin(async {
                let Ok(route) = timeout_at(deadline, self.channel.route()).await else {
                    // An earlier attempt, such as one that found no leader, says more than the timeout.
                    let known = previous.take().or_else(|| self.channel.failure());
                    return Err(known.unwrap_or(Error::no_connection(self.deadline)));
                };
                let numbered = |route, request| call(route, attempts.number(request));
                let result = self.send(route?, deadline, message.clone(), numbered).await;
                result.map_err(|error| error.after(previous.as_ref()))
            });
            let error = match attempt.await {
                Ok(response) => return Ok(response),
                Err(Error::NotFound(_)) if may_be_processed && policy == RetryPolicy::Delete => {
                    return Ok(R::default());
                }
                Err(error) => error,
            };
            if !may_be_processed && !error.is_unprocessed() {
                may_be_processed = true;
                deadline = policy.limit(deadline, started);
            }
            let time_left = deadline.saturating_duration_since(Instant::now() + ATTEMPT_TIME_MIN);
            let retry_after = error.retry_after().unwrap_or_default();
            if time_left <= retry_after || !self.should_repeat(&error) {
                return Err(if may_be_processed { error.mark_maybe_processed() } else { error });
            }
            // Shortened near the deadline, so that there is time for another attempt.
            let delay = backoff.delay(&error, started.elapsed()).min((time_left + retry_after) / 2);
            tracing::debug!(%error, ?delay, "retrying a call");
            self.sleep(delay).await;
            previous = Some(error);
        }
    }

    /// Makes one attempt of a unary call.
    pub(crate) async fn send<M: Named, R, F: Future<Output = Result<Response<R>, Status>>>(
        &self,
        route: Route,
        deadline: Instant,
        message: M,
        call: impl FnOnce(Route, Request<M>) -> F,
    ) -> Result<R, Error> {
        let mut request = namespace::request(message);
        request.set_timeout(deadline.saturating_duration_since(Instant::now()));
        self.tracing.inject_context(request.metadata_mut());
        match timeout_at(deadline, route.outcome(call(route.clone(), request))).await {
            Ok(Ok(response)) => {
                self.channel.record_accepted();
                Ok(response.into_inner())
            }
            Ok(Err(error)) if !error.is_transport_failure() => Err(error),
            Ok(Err(error)) if Instant::now() + ATTEMPT_TIME_MIN < deadline => {
                self.channel.record_call_failure(&error);
                Err(error)
            }
            // A proxy enforces the deadline too, and may be a moment ahead of our timer.
            Ok(Err(_)) | Err(_) => Err(Error::no_response(self.deadline)),
        }
    }

    /// Waits for a connection, and opens a server-streaming call once. The deadline applies to connecting,
    /// and again until the response headers arrive.
    pub(crate) async fn open_stream<M: Named, R, F>(
        &self,
        message: M,
        call: impl FnOnce(Route, Request<M>) -> F,
    ) -> Result<ResponseStream<R>, Error>
    where
        F: Future<Output = Result<Response<Streaming<R>>, Status>>,
    {
        let opening = ResponseStream::open(self.connect().await?, message, call);
        tokio::time::timeout(self.deadline, opening).await.map_err(|_| Error::no_response(self.deadline))?
    }

    /// Whether another attempt may succeed. A certificate that has never worked is not waited for.
    pub(crate) fn should_repeat(&self, error: &Error) -> bool {
        // Checked first, because it also takes note of errors that prove that the credentials are good.
        if self.channel.awaits_renewal(error) {
            return true;
        }
        match error {
            Error::Certificate { .. } => self.channel.was_accepted(),
            _ => error.is_transport_failure() || error.retry_after().is_some(),
        }
    }

    /// Sleeps for `delay`, or until the client is closed, which the next attempt then reports.
    pub(crate) async fn sleep(&self, delay: Duration) {
        if !delay.is_zero() {
            self.channel.until_closed(tokio::time::sleep(delay)).await;
        }
    }
}

impl<T> ResponseStream<T> {
    pub(crate) async fn open<M: Named, F: Future<Output = Result<Response<Streaming<T>>, Status>>>(
        route: Route,
        message: M,
        call: impl FnOnce(Route, Request<M>) -> F,
    ) -> Result<Self, Error> {
        let response = route.outcome(call(route.clone(), namespace::request(message))).await?;
        Ok(Self { route, responses: response.into_inner() })
    }

    /// The next response; `None` if the server has ended the call with OK. Cancel safe.
    pub(crate) async fn next(&mut self) -> Result<Option<T>, Error> {
        self.route.outcome(self.responses.message()).await
    }
}
