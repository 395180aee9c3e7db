//! Identifies the remote end of each call, and opens the call's tracing span.
//!
//! The server passes [`layer`] a closure that converts the transport's connection data to a [`Peer`], so the
//! middleware does not depend on the transport. The span also covers the response body. It has level `debug`
//! because an enabled span formats its fields for every call, even if nothing is logged.

use std::pin::Pin;
use std::task::{Context, Poll};

use bbq_transport::body;
use bbq_types::{CertificateNames, Owner};
use http::{Request, Response};
use pin_project_lite::pin_project;
use tonic::body::Body;
use tower::{Layer, Service};
use tracing::Span;

/// The remote end of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// Its address as text: `192.0.2.1:50000`, or the socket's path.
    pub address: String,
    /// `h3`, `h2`, `h2c`, `web`, `sqs` or `node`.
    pub transport: &'static str,
    /// The key under which shared limits count the peer's unauthenticated calls.
    pub owner: Owner,
    /// The names in the verified client certificate, if there is one.
    pub certificate: Option<CertificateNames>,
}

/// Adds a [`Peer`] to every request.
#[derive(Clone, Debug)]
pub struct PeerLayer<P> {
    peer_of: P,
}

#[derive(Clone, Debug)]
pub struct WithPeer<S, P> {
    inner: S,
    peer_of: P,
}

/// Stores the result of `peer_of` in the request extensions.
pub fn layer<P>(peer_of: P) -> PeerLayer<P>
where
    P: Fn(&Request<Body>) -> Option<Peer> + Clone,
{
    PeerLayer { peer_of }
}

impl<S, P: Clone> Layer<S> for PeerLayer<P> {
    type Service = WithPeer<S, P>;

    fn layer(&self, inner: S) -> WithPeer<S, P> {
        WithPeer { inner, peer_of: self.peer_of.clone() }
    }
}

impl<S, P> Service<Request<Body>> for WithPeer<S, P>
where
    S: Service<Request<Body>, Response = Response<Body>>,
    P: Fn(&Request<Body>) -> Option<Peer>,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = TracedFuture<S::Future>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let path = request.uri().path();
        let span = match (self.peer_of)(&request) {
            Some(peer) => {
                let span =
                    tracing::debug_span!("call", path, peer = peer.address, transport = peer.transport);
                request.extensions_mut().insert(peer);
                span
            }
            None => tracing::debug_span!("call", path),
        };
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
    use tower::ServiceExt as _;
    use tracing_subscriber::fmt::MakeWriter;

    use super::super::testing::{call, ok, peer_at, read, responding};
    use super::*;

    #[tokio::test]
    async fn the_peer_is_added_to_the_request() {
        let peer = peer_at("192.0.2.1:5", "h3");
        let expected = peer.clone();
        let service = layer(move |_: &Request<Body>| Some(peer.clone())).layer(responding(move |request| {
            assert_eq!(request.extensions().get::<Peer>(), Some(&expected));
            ok()
        }));
        let (bytes, _) =
            read(service.oneshot(call("/a/B").body(Body::empty()).unwrap()).await.unwrap()).await;
        assert_eq!(&bytes[..], b"hello");
    }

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
        let peer = |_: &Request<Body>| Some(peer_at("192.0.2.9:1", "h2"));
        let service = layer(peer).layer(responding(|_| {
            let frames = futures_util::stream::once(async {
                tracing::warn!("from the body");
                Ok::<_, tonic::Status>(Frame::data(Bytes::from_static(b"x")))
            });
            Response::new(Body::new(http_body_util::StreamBody::new(frames)))
        }));
        read(service.oneshot(call("/a/B").body(Body::empty()).unwrap()).await.unwrap()).await;
        let text = String::from_utf8(lines.0.lock().unwrap().clone()).unwrap();
        assert!(text.contains("from the body") && text.contains("192.0.2.9:1"), "{text}");
    }
}
