//! Opens each call's tracing span, which names the method and the peer.
//!
//! The span also covers the response body. It has level `debug` because an enabled span formats its fields for
//! every call, even if nothing is logged.

use std::pin::Pin;
use std::task::{Context, Poll};

use bbq_transport::{PeerInfo, body};
use http::{Request, Response};
use pin_project_lite::pin_project;
use tonic::body::Body;
use tower::Service;
use tower::layer::{LayerFn, layer_fn};
use tracing::Span;

#[derive(Clone, Debug)]
pub struct Traced<S> {
    inner: S,
}

/// Runs every call inside a span.
#[must_use]
pub fn layer<S>() -> LayerFn<fn(S) -> Traced<S>> {
    layer_fn(|inner| Traced { inner })
}

impl<S> Service<Request<Body>> for Traced<S>
where
    S: Service<Request<Body>, Response = Response<Body>>,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = TracedFuture<S::Future>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let path = request.uri().path();
        let peer = request.extensions().get::<PeerInfo>();
        let transport = peer.map(|peer| peer.transport.as_str());
        let span = tracing::debug_span!("call", path, peer = peer.map(PeerInfo::address_text), transport);
        let future = span.in_scope(|| self.inner.call(request));
        TracedFuture { future, span }
    }
}

pin_project! {
    /// A response future that runs inside the call's span.
    pub struct TracedFuture<F> {
        #[pin]
        future: F,
        span: Span,
    }
}

impl<F, E> Future for TracedFuture<F>
where
    F: Future<Output = Result<Response<Body>, E>>,
{
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        let entered = this.span.enter();
        let polled = this.future.poll(context);
        drop(entered);
        if this.span.is_disabled() {
            return polled;
        }
        let span = this.span.clone();
        let trace_body =
            |inner| body::wrap(inner, move |inner, context| span.in_scope(|| body::poll(inner, context)));
        polled.map_ok(|response| response.map(trace_body))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use bytes::Bytes;
    use http_body::Frame;
    use tower::{Layer as _, ServiceExt as _};
    use tracing_subscriber::fmt::MakeWriter;

    use super::super::testing::{call, peer_at, read, responding};
    use super::*;

    #[derive(Clone, Default)]
    struct Lines(Arc<Mutex<Vec<u8>>>);

    impl std::io::Write for Lines {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.0.lock().unwrap().extend_from_slice(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    impl MakeWriter<'_> for Lines {
        type Writer = Self;

        fn make_writer(&self) -> Self {
            self.clone()
        }
    }

    /// A stream may log long after its headers. Those lines must still name the caller.
    #[tokio::test]
    async fn logs_from_a_response_body_include_the_peer() {
        let lines = Lines::default();
        let subscriber = tracing_subscriber::fmt()
            .with_max_level(tracing::Level::DEBUG)
            .with_writer(lines.clone())
            .with_ansi(false)
            .finish();
        let _guard = tracing::subscriber::set_default(subscriber);
        let service = layer().layer(responding(|_| {
            let frames = futures_util::stream::once(async {
                tracing::warn!("from the body");
                Ok::<_, tonic::Status>(Frame::data(Bytes::from_static(b"x")))
            });
            Response::new(Body::new(http_body_util::StreamBody::new(frames)))
        }));
        read(
            service
                .oneshot(call("/a/B").extension(peer_at("192.0.2.9:1")).body(Body::empty()).unwrap())
                .await
                .unwrap(),
        )
        .await;
        let text = String::from_utf8(lines.0.lock().unwrap().clone()).unwrap();
        assert!(text.contains("from the body") && text.contains("192.0.2.9:1"), "{text}");
    }
}
