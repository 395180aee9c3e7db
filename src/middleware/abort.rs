//! Aborts calls in flight, for example when their token is revoked.
//!
//! The status goes in the headers if the response has not started, and otherwise in the trailers. The handler
//! is cancelled by dropping its future or body.
//!
//! Invariants: a response has exactly one status, even if the abort races with its end.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bbq_api::rejection::Rejection;
use bbq_auth::AbortSignal;
use bbq_transport::body;
use http::{HeaderMap, Response};
use http_body::{Body as _, Frame};
use pin_project_lite::pin_project;
use tokio_util::sync::WaitForCancellationFutureOwned;
use tonic::body::Body;

pin_project! {
    /// A response future that an optional [`AbortSignal`] can abort.
    pub struct Abortable<F> {
        signal: Option<AbortSignal>,
        // Boxed to keep the future small, because most calls have no signal.
        cancelled: Option<Pin<Box<WaitForCancellationFutureOwned>>>,
        #[pin]
        inner: Option<F>,
    }
}

impl<F> Abortable<F> {
    pub fn new(inner: F, signal: Option<AbortSignal>) -> Self {
        let cancelled = signal.as_ref().map(|signal| Box::pin(signal.token().cancelled_owned()));
        Self { signal, cancelled, inner: Some(inner) }
    }
}

impl<F, E> Future for Abortable<F>
where
    F: Future<Output = Result<Response<Body>, E>>,
{
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let mut this = self.project();
        if let Some(inner) = this.inner.as_mut().as_pin_mut()
            && let Poll::Ready(response) = inner.poll(context)
        {
            let signal = this.signal.take();
            return Poll::Ready(response.map(|response| match signal {
                Some(signal) => response.map(|body| abort_on_signal(body, signal)),
                None => response,
            }));
        }
        let (Some(cancelled), Some(signal)) = (this.cancelled, this.signal) else {
            return Poll::Pending;
        };
        ready!(cancelled.as_mut().poll(context));
        this.inner.set(None);
        Poll::Ready(Ok(signal.reason().unwrap_or(&Rejection::BadToken).response()))
    }
}

fn abort_on_signal(inner: Body, signal: AbortSignal) -> Body {
    let cancelled = signal.token();
    abortable_body(
        inner,
        move || signal.reason().map(Rejection::trailers),
        move || cancelled.clone().cancelled_owned(),
    )
}

/// Forwards `response` until `check_abort` returns trailers, and then ends with those.
///
/// The future from `wait_for_abort` must complete when `check_abort` starts to return `Some`. It is created
/// only if the response is ever pending, which most unary responses are not.
pub(super) fn abortable_body<W: Future<Output = ()> + Send + 'static>(
    response: Body,
    check_abort: impl Fn() -> Option<HeaderMap> + Send + Unpin + 'static,
    wait_for_abort: impl Fn() -> W + Send + Unpin + 'static,
) -> Body {
    let mut abort_future = None;
    body::wrap(response, move |response, context| {
        if response.is_end_stream() {
            return Poll::Ready(None);
        }
        // Check for an abort before polling. Otherwise a stream that always has data would never be aborted.
        let polled = match check_abort() {
            Some(trailers) => Poll::Ready(Some(Ok(Frame::trailers(trailers)))),
            None => body::poll(response, context),
        };
        match &polled {
            // Drop the inner body, so that a later abort cannot send a second status.
            Poll::Ready(Some(Ok(frame))) if frame.is_trailers() => *response = Body::empty(),
            Poll::Ready(_) => {}
            Poll::Pending => {
                if abort_future
                    .get_or_insert_with(|| Box::pin(wait_for_abort()))
                    .as_mut()
                    .poll(context)
                    .is_ready()
                {
                    abort_future = None;
                    context.waker().wake_by_ref();
                }
            }
        }
        polled
    })
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use http_body_util::BodyExt as _;
    use tokio::sync::oneshot;

    use super::super::testing::{DropDetectingBody, endless, ok, read};
    use super::*;

    type Outcome = Result<Response<Body>, Infallible>;

    #[tokio::test]
    async fn a_pending_call_fails_with_the_abort_reason() {
        let signal = AbortSignal::default();
        let call = tokio::spawn(Abortable::new(std::future::pending::<Outcome>(), Some(signal.clone())));
        signal.abort(Rejection::NoToken);
        signal.abort(Rejection::BadToken);
        let response = call.await.unwrap().unwrap();
        assert_eq!(response.headers()["grpc-status"], "16");
        assert!(
            read(response).await.1.unwrap().message().contains("no bearer token"),
            "the first reason wins"
        );
    }

    #[tokio::test]
    async fn an_aborted_stream_sends_trailers_and_drops_its_body() {
        let signal = AbortSignal::default();
        let (alive, dropped) = oneshot::channel();
        let response = Response::new(Body::new(DropDetectingBody { _alive: alive }));
        let response =
            Abortable::new(std::future::ready(Outcome::Ok(response)), Some(signal.clone())).await.unwrap();
        let mut body = response.into_body();
        signal.abort(Rejection::NoToken);
        let trailers = body.frame().await.unwrap().unwrap().into_trailers().unwrap();
        assert_eq!(trailers["grpc-status"], "16");
        dropped.await.unwrap_err();
        assert!(body.frame().await.is_none());
    }

    #[tokio::test]
    async fn a_finished_response_gets_no_second_status() {
        let signal = AbortSignal::default();
        let response =
            Abortable::new(std::future::ready(Outcome::Ok(ok())), Some(signal.clone())).await.unwrap();
        let mut body = response.into_body();
        while !body.frame().await.unwrap().unwrap().is_trailers() {}
        signal.abort(Rejection::NoToken);
        assert!(body.frame().await.is_none());
        let without_signal = Abortable::new(std::future::ready(Outcome::Ok(endless())), None).await.unwrap();
        assert!(!without_signal.body().is_end_stream());
    }
}
