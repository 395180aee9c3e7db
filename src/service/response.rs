//! Helpers for responses that outlive their handler.
//!
//! [`KeepAlive`] keeps idle streams open through proxies. [`attach_guards`] ties leases and permits to the
//! response body.
//!
//! Invariants: the leases of a Receive become final only after the transport has read the whole response.
//! If the body is dropped earlier, the messages are requeued.

use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use bbq_broker::LeaseGuard;
use bbq_transport::body;
use futures_util::Stream;
use http::Response;
use pin_project_lite::pin_project;
use tokio::time::{Instant, Sleep, sleep_until};
use tonic::Status;
use tonic::body::Body;

/// The response type of a server-streaming RPC.
pub(super) type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// Replaces or wraps the body of a response. It travels in the extensions, which require `Clone`.
#[derive(Clone)]
struct BodyHook(Arc<Mutex<Option<MapBody>>>);

type MapBody = Box<dyn FnOnce(Body) -> Body + Send>;

/// A response with `message`, whose body [`attach_guards`] will pass through `map`.
pub(super) fn with_body<T>(
    message: T,
    map: impl FnOnce(Body) -> Body + Send + 'static,
) -> tonic::Response<T> {
    let mut response = tonic::Response::new(message);
    response.extensions_mut().insert(BodyHook(Arc::new(Mutex::new(Some(Box::new(map))))));
    response
}

/// Gives a response the body that its handler has chosen, with the leases and permits that it holds. Without
/// this step, Subscribe and Receive deliver nothing.
#[must_use]
pub fn attach_guards(mut response: Response<Body>) -> Response<Body> {
    let hook = response.extensions_mut().remove::<BodyHook>();
    match hook.and_then(|hook| hook.0.lock().unwrap_or_else(PoisonError::into_inner).take()) {
        Some(map) => response.map(map),
        None => response,
    }
}

/// Makes the leases of a Receive final once `body` has been read to its end.
pub(super) fn keep_leases_at_end(body: Body, lease_guard: LeaseGuard) -> Body {
    let mut lease_guard = Some(lease_guard);
    body::wrap(body, move |inner, context| {
        let polled = body::poll(inner, context);
        let has_ended = match &polled {
            Poll::Ready(Some(Ok(frame))) => frame.is_trailers(),
            Poll::Ready(None) => true,
            Poll::Ready(Some(Err(_))) | Poll::Pending => false,
        };
        if has_ended && let Some(guard) = lease_guard.take() {
            guard.keep();
        }
        polled
    })
}

pin_project! {
    /// Inserts an empty response whenever a stream has been idle for an interval.
    ///
    /// Proxies reset idle streams after a few minutes, which would end the subscription.
    pub struct KeepAlive<S> {
        #[pin]
        inner: S,
        interval: Duration,
        last_sent_at: Instant,
        // `None` if keep-alives are disabled.
        timer: Option<Pin<Box<Sleep>>>,
    }
}

impl<S> KeepAlive<S> {
    /// An `interval_ms` of 0 disables them.
    pub(super) fn new(inner: S, interval_ms: u64) -> Self {
        let interval = Duration::from_millis(interval_ms);
        let last_sent_at = Instant::now();
        let timer = (interval_ms > 0).then(|| Box::pin(sleep_until(last_sent_at + interval)));
        Self { inner, interval, last_sent_at, timer }
    }
}

impl<S, T> Stream for KeepAlive<S>
where
    S: Stream<Item = Result<T, Status>>,
    T: Default,
{
    type Item = Result<T, Status>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.project();
        if let Poll::Ready(next) = this.inner.poll_next(context) {
            *this.last_sent_at = Instant::now();
            return Poll::Ready(next);
        }
        let Some(timer) = this.timer else { return Poll::Pending };
        while timer.as_mut().poll(context).is_ready() {
            // Reset the timer only when it fires, which is cheaper than resetting it for every message.
            let keep_alive_at = *this.last_sent_at + *this.interval;
            if keep_alive_at <= Instant::now() {
                *this.last_sent_at = Instant::now();
                timer.as_mut().reset(*this.last_sent_at + *this.interval);
                return Poll::Ready(Some(Ok(T::default())));
            }
            timer.as_mut().reset(keep_alive_at);
        }
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use futures_util::StreamExt as _;
    use tokio::sync::mpsc;
    use tokio_stream::wrappers::UnboundedReceiverStream;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_an_idle_stream_gets_keep_alives() {
        let (sender, inner) = mpsc::unbounded_channel::<Result<u32, Status>>();
        let mut stream = KeepAlive::new(UnboundedReceiverStream::new(inner), 1000);
        let start = Instant::now();
        assert_eq!(stream.next().await.unwrap().unwrap(), 0);
        assert_eq!(start.elapsed(), Duration::from_secs(1));
        for number in 1..=3 {
            tokio::time::advance(Duration::from_millis(900)).await;
            sender.send(Ok(number)).unwrap();
            assert_eq!(stream.next().await.unwrap().unwrap(), number);
        }
        assert_eq!(stream.next().await.unwrap().unwrap(), 0);
        assert_eq!(start.elapsed(), Duration::from_millis(1000 + 2700 + 1000));
    }
}
