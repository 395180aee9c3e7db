//! The one wrapper around the body of a request or a response.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::{Body as HttpBody, Frame, SizeHint};
use tonic::Status;
use tonic::body::Body;

pub(crate) type Polled = Poll<Option<Result<Frame<Bytes>, Status>>>;

struct Wrapped<F> {
    inner: Body,
    poll: F,
}

/// A body whose frames come from `poll`. To end early, `poll` puts an empty body in the place of `inner`.
///
/// Everything that `poll` owns is dropped with the body, after `inner`. An empty body drops it at once.
pub(crate) fn wrap(
    inner: Body,
    poll: impl FnMut(&mut Body, &mut Context<'_>) -> Polled + Send + Unpin + 'static,
) -> Body {
    Body::new(Wrapped { inner, poll })
}

pub(crate) fn poll(body: &mut Body, context: &mut Context<'_>) -> Polled {
    Pin::new(body).poll_frame(context)
}

/// A body that keeps `held` until its last frame, or until it is dropped.
pub(crate) fn holding(inner: Body, held: impl Send + Unpin + 'static) -> Body {
    let mut held = Some(held);
    wrap(inner, move |inner, context| {
        let polled = poll(inner, context);
        if inner.is_end_stream() || matches!(polled, Poll::Ready(None | Some(Err(_)))) {
            held.take();
        }
        polled
    })
}

/// A body that keeps `kept` until the transport drops it.
pub(crate) fn keeping(inner: Body, kept: impl Send + Unpin + 'static) -> Body {
    wrap(inner, move |inner, context| {
        let _kept = &kept;
        poll(inner, context)
    })
}

impl<F: FnMut(&mut Body, &mut Context<'_>) -> Polled + Unpin> HttpBody for Wrapped<F> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Polled {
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
