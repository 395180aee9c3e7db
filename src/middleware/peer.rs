//! The other end of the connection, and the span for everything logged during a call.
//!
//! The transport keeps what it knows of a connection in a type of its own; a closure given to [`layer`] translates it, so
//! that neither has to know the other. The span covers the body too. It has the level `debug`, because its fields are
//! formatted for each call, whether anything is logged or not.

use std::pin::Pin;
use std::task::{Context, Poll};

use bbq_types::{CertificateNames, Owner};
use http::{Request, Response};
use pin_project_lite::pin_project;
use tonic::body::Body;
use tower::{Layer, Service};
use tracing::Span;

use crate::body;

/// The other end of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// Its address as text: `192.0.2.1:50000`, or the socket's path.
    pub address: String,
    /// `h3`, `h2`, `h2c` or `web`.
    pub transport: &'static str,
    /// Whom its calls count for while it shows no token.
    pub owner: Owner,
    /// The names in its verified client certificate, if it showed one.
    pub certificate: Option<CertificateNames>,
}

/// Names the peer of every call.
#[derive(Clone, Debug)]
pub struct PeerLayer<P> {
    peer_of: P,
}

#[derive(Clone, Debug)]
pub struct WithPeer<S, P> {
    inner: S,
    peer_of: P,
}

/// Puts what `peer_of` says of a request into its extensions as a [`Peer`].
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
    type Future = Traced<S::Future>;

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
        Traced { future, span }
    }
}

pin_project! {
    /// A call inside its span.
    pub struct Traced<F> {
        #[pin]
        future: F,
        span: Span,
    }
}

impl<F, E> Future for Traced<F>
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
        let traced =
            |inner| body::wrap(inner, move |inner, context| span.in_scope(|| body::poll(inner, context)));
        polled.map_ok(|response| response.map(traced))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use bytes::Bytes;
    use http_body::Frame;
    use tower::ServiceExt as _;
    use tracing_subscriber::fmt::MakeWriter;

    use super::super::testing::{answering, call, ok, peer_at, read};
    use super::*;

    #[tokio::test]
    async fn a_call_knows_its_peer() {
        let peer = peer_at("192.0.2.1:5", "h3");
        let expected = peer.clone();
        let service = layer(move |_: &Request<Body>| Some(peer.clone())).layer(answering(move |request| {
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
    async fn what_a_body_logs_names_the_peer() {
        let lines = Lines::default();
        let subscriber = tracing_subscriber::fmt()
            .with_max_level(tracing::Level::DEBUG)
            .with_writer(lines.clone())
            .with_ansi(false)
            .finish();
        let _guard = tracing::subscriber::set_default(subscriber);
        let peer = |_: &Request<Body>| Some(peer_at("192.0.2.9:1", "h2"));
        let service = layer(peer).layer(answering(|_| {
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
