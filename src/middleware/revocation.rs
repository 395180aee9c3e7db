//! Streams end with their token.
//!
//! A call is authenticated once, when it begins. One that may last for days ends when its token is revoked or expires; calls that
//! are over in a moment are carried out, because their caller must know what became of them.

use std::sync::Arc;
use std::task::{Context, Poll};

use http::{Request, Response};
use tonic::body::Body;
use tower::{Layer, Service};

use super::ending::Ending;
use super::identity::Identity;

/// Ends calls whose token has ended.
#[derive(Clone, Debug)]
pub struct RevocationLayer {
    lasting: Arc<[&'static str]>,
}

#[derive(Clone, Debug)]
pub struct Revocable<S> {
    inner: S,
    layer: RevocationLayer,
}

/// Looks after the calls to these paths. Goes beneath authentication, and above all that such a call holds.
#[must_use]
pub fn layer(lasting: &[&'static str]) -> RevocationLayer {
    RevocationLayer { lasting: lasting.into() }
}

impl<S> Layer<S> for RevocationLayer {
    type Service = Revocable<S>;

    fn layer(&self, inner: S) -> Revocable<S> {
        Revocable { inner, layer: self.clone() }
    }
}

impl<S> Service<Request<Body>> for Revocable<S>
where
    S: Service<Request<Body>, Response = Response<Body>>,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = Ending<S::Future>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let lasts = self.layer.lasting.contains(&request.uri().path());
        let identity = request.extensions().get::<Arc<Identity>>().filter(|_| lasts);
        let notice = identity.map(|identity| identity.ended.clone());
        Ending::new(self.inner.call(request), notice)
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;
    use tower::ServiceExt as _;

    use super::super::identity::Permission::Consume;
    use super::super::testing::{answering, bearer, call, endless, ok, read};
    use super::*;

    #[tokio::test]
    async fn a_stream_ends_with_its_token_and_a_short_call_is_answered() {
        let service = layer(&["/a/Stream"]).layer(answering(|request| match request.uri().path() {
            "/a/Stream" => endless(),
            _ => ok(),
        }));
        let identity = bearer("shop", Consume);
        let send = |path| {
            let request = call(path).extension(Arc::clone(&identity)).body(Body::empty()).unwrap();
            service.clone().oneshot(request)
        };
        let (stream, short) = (send("/a/Stream").await.unwrap(), send("/a/Short").await.unwrap());
        identity.revoke();
        let status = read(stream).await.1.unwrap();
        assert_eq!(status.code(), Code::Unauthenticated);
        assert!(status.message().contains("token shop was revoked"), "{status}");
        assert_eq!(read(short).await.1.unwrap().code(), Code::Ok);
    }
}
