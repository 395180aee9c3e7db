//! Helpers for responses that outlive their handler.
//!
//! [`Heartbeats`] keeps idle streams open through proxies. [`attach_guards`] ties leases and permits to the
//! response body.
//!
//! Invariants: the leases of a Receive become final only after the transport has read the whole response.
//! If the body is dropped earlier, the messages are requeued.

use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::Stream;
use http::Response;
use pin_project_lite::pin_project;
use tokio::time::{Instant, Sleep, sleep_until};
use tonic::Status;
use tonic::body::Body;

use crate::body;
use crate::broker::LeaseGuard;
use crate::limits::Permit;

/// The response type of a server-streaming RPC.
pub(super) type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// A permit for one large response, held until the response has been sent.
pub(super) type ReadPermit = Arc<Permit<Arc<str>>>;

/// Carries the lease guard of a Receive in the response extensions, which require `Clone`.
#[derive(Clone)]
pub(super) struct SharedLeaseGuard(Arc<Mutex<Option<LeaseGuard>>>);

impl SharedLeaseGuard {
    pub(super) fn new(lease_guard: LeaseGuard) -> Self {
        Self(Arc::new(Mutex::new(Some(lease_guard))))
    }

    fn take(&self) -> Option<LeaseGuard> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

/// Moves the lease guard and read permit, if any, from the response extensions into the body.
///
/// The leases become final once the body has been read to its end. The permit is released when the body is
/// dropped.
#[must_use]
pub fn attach_guards(mut response: Response<Body>) -> Response<Body> {
    let extensions = response.extensions_mut();
    let mut lease_guard = extensions.remove::<SharedLeaseGuard>().and_then(|shared| shared.take());
    let permit = extensions.remove::<ReadPermit>();
    if lease_guard.is_none() && permit.is_none() {
        return response;
    }
    let keep_leases_at_end = move |inner: &mut Body, context: &mut Context<'_>| {
        let _permit = &permit;
        let polled = body::poll(inner, context);
        let has_ended = match &polled {
            Poll::Ready(Some(Ok(frame))) => frame.is_trailers(),
            Poll::Ready(None) => true,
            Poll::Ready(Some(Err(_))) | Poll::Pending => false,
        };
        if has_ended {
            lease_guard.take().into_iter().for_each(LeaseGuard::keep);
        }
        polled
    };
    response.map(|inner| body::wrap(inner, keep_leases_at_end))
}

pin_project! {
    /// Inserts an empty response whenever a stream has been idle for an interval.
    ///
    /// Proxies reset idle streams after a few minutes, which would end the subscription.
    pub struct Heartbeats<S> {
        #[pin]
        inner: S,
        interval: Duration,
        last_sent_at: Instant,
        // `None` if heartbeats are disabled.
        timer: Option<Pin<Box<Sleep>>>,
    }
}

impl<S> Heartbeats<S> {
    /// An `interval_ms` of 0 disables heartbeats.
    pub(super) fn new(inner: S, interval_ms: u64) -> Self {
        let (interval, last_sent_at) = (Duration::from_millis(interval_ms), Instant::now());
        let timer = (interval_ms > 0).then(|| Box::pin(sleep_until(last_sent_at + interval)));
        Self { inner, interval, last_sent_at, timer }
    }
}

impl<S, T> Stream for Heartbeats<S>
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
            let heartbeat_at = *this.last_sent_at + *this.interval;
            if heartbeat_at <= Instant::now() {
                *this.last_sent_at = Instant::now();
                timer.as_mut().reset(*this.last_sent_at + *this.interval);
                return Poll::Ready(Some(Ok(T::default())));
            }
            timer.as_mut().reset(heartbeat_at);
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
    async fn only_an_idle_stream_gets_heartbeats() {
        let (sender, inner) = mpsc::unbounded_channel::<Result<u32, Status>>();
        let mut stream = Heartbeats::new(UnboundedReceiverStream::new(inner), 1000);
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
