//! Ends a response early, with a status of its own, once something has happened.

use std::task::Poll;

use http::HeaderMap;
use http_body::{Body as _, Frame};
use tonic::body::Body;

use crate::body;

/// The response, until `is_over` gives the trailers that end it. `wait` returns by then. It is only called if the response has to wait, which most
/// never do.
pub(super) fn cut_short<W: Future<Output = ()> + Send + 'static>(
    response: Body,
    is_over: impl Fn() -> Option<HeaderMap> + Send + Unpin + 'static,
    wait: impl Fn() -> W + Send + Unpin + 'static,
) -> Body {
    let mut waiting = None;
    body::wrap(response, move |response, context| {
        if response.is_end_stream() {
            return Poll::Ready(None);
        }
        // The end goes first: a stream that always has something to send would otherwise never see it.
        let polled = match is_over() {
            Some(trailers) => Poll::Ready(Some(Ok(Frame::trailers(trailers)))),
            None => body::poll(response, context),
        };
        match &polled {
            // An end that comes after the trailers must not add a second status.
            Poll::Ready(Some(Ok(frame))) if frame.is_trailers() => *response = Body::empty(),
            Poll::Ready(_) => {}
            Poll::Pending => {
                if waiting.get_or_insert_with(|| Box::pin(wait())).as_mut().poll(context).is_ready() {
                    waiting = None;
                    context.waker().wake_by_ref();
                }
            }
        }
        polled
    })
}
