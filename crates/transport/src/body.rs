//! Wraps request and response bodies, so that layers can observe frames and tie guards to a call's lifetime.
//!
//! A streaming call outlives its response future, so anything that must last as long as the call (a permit,
//! a timer, a span) has to move into the body.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::FutureExt as _;
use http::{HeaderValue, Response, StatusCode, header};
use http_body::{Body as HttpBody, Frame, SizeHint};
use http_body_util::Full;
use pin_project_lite::pin_project;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;

pub type FramePoll = Poll<Option<Result<Frame<Bytes>, Status>>>;

struct WrappedBody<F> {
    inner: Body,
    poll: F,
}

/// Returns a body whose frames come from `poll`. To end the body early, `poll` should replace `inner` with
/// `Body::empty()`.
///
/// When the body is dropped, `inner` is dropped before `poll`. If `inner` is already empty, `poll` is dropped
/// immediately and never called.
pub fn wrap(
    inner: Body,
    poll: impl FnMut(&mut Body, &mut Context<'_>) -> FramePoll + Send + Unpin + 'static,
) -> Body {
    Body::new(WrappedBody { inner, poll })
}

pub fn poll(body: &mut Body, context: &mut Context<'_>) -> FramePoll {
    Pin::new(body).poll_frame(context)
}

/// A response with one line of text, for a client that does not speak gRPC.
#[must_use]
pub fn text_response(status: StatusCode, text: &str) -> Response<Body> {
    let mut response = Response::new(Body::new(Full::new(Bytes::from(format!("{text}\n")))));
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    response
}

/// Keeps `guard` alive until the body's last frame, or until the body is dropped.
pub fn guard_until_end(inner: Body, guard: impl Send + Unpin + 'static) -> Body {
    let mut guard = Some(guard);
    wrap(inner, move |inner, context| {
        let polled = poll(inner, context);
        if inner.is_end_stream() || matches!(polled, Poll::Ready(None | Some(Err(_)))) {
            guard.take();
        }
        polled
    })
}

/// Keeps `guard` alive until the transport drops the body, even after its last frame.
pub fn guard_until_drop(inner: Body, guard: impl Send + Unpin + 'static) -> Body {
    wrap(inner, move |inner, context| {
        let _guard = &guard;
        poll(inner, context)
    })
}

impl<F: FnMut(&mut Body, &mut Context<'_>) -> FramePoll + Unpin> HttpBody for WrappedBody<F> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> FramePoll {
        let Self { inner, poll } = self.get_mut();
        poll(inner, context)
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

pin_project! {
    /// A response future that keeps a guard, such as a permit, alive until the response ends or is dropped.
    pub struct Guarded<F, T> {
        #[pin]
        future: F,
        guard: Option<T>,
    }
}

impl<F, T> Guarded<F, T> {
    pub fn new(future: F, guard: Option<T>) -> Self {
        Self { future, guard }
    }
}

impl<F, T, E> Future for Guarded<F, T>
where
    F: Future<Output = Result<Response<Body>, E>>,
    T: Send + Unpin + 'static,
{
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        this.future.poll(context).map(|result| {
            let Some(guard) = this.guard.take() else { return result };
            result.map(|response| response.map(|inner| guard_until_end(inner, guard)))
        })
    }
}

/// A response extension, which is cancelled when the call has been aborted. A body is not polled while flow
/// control blocks its stream, so only the transport can free a call whose client does not read.
#[derive(Clone)]
pub struct ResetSignal(pub CancellationToken);

impl ResetSignal {
    /// Runs `write`. Returns `None` if it is blocked after `signal`; the stream must then be reset.
    pub async fn race<F: Future>(signal: Option<Self>, mut write: Pin<&mut F>) -> Option<F::Output> {
        let Some(Self(signal)) = signal else { return Some(write.await) };
        tokio::select! {
            biased;
            output = &mut write => Some(output),
            // Boxed to keep the future of every call small.
            () = Box::pin(signal.cancelled()) => write.now_or_never(),
        }
    }
}
