//! Aborts streams when their token is revoked or expires.
//!
//! A call is authenticated only when it starts, but a stream can last for days. Short calls are allowed to
//! finish, because aborting them would leave the caller unsure of the outcome.

use std::sync::Arc;
use std::task::{Context, Poll};

use bbq_auth::identity::Identity;
use http::{Request, Response};
use tonic::body::Body;
use tower::{Layer, Service};

use super::abort::Abortable;

/// Aborts long-lived calls whose token is no longer valid.
#[derive(Clone, Debug)]
pub struct RevocationLayer {
    streaming_paths: Arc<[&'static str]>,
}

#[derive(Clone, Debug)]
pub struct Revocable<S> {
    inner: S,
    layer: RevocationLayer,
}

/// Applies to `streaming_paths`. Must be inside the authentication layer and outside the layers that hold
/// permits, so that an abort releases them.
#[must_use]
pub fn layer(streaming_paths: &[&'static str]) -> RevocationLayer {
    RevocationLayer { streaming_paths: streaming_paths.into() }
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
    type Future = Abortable<S::Future>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let is_streaming = self.layer.streaming_paths.contains(&request.uri().path());
        let identity = request.extensions().get::<Arc<Identity>>().filter(|_| is_streaming);
        let signal = identity.map(|identity| identity.abort_signal.clone());
        Abortable::new(self.inner.call(request), signal)
    }
}

#[cfg(test)]
mod tests {
    use bbq_auth::identity::Permission::Consume;
    use tonic::Code;
    use tower::ServiceExt as _;

    use super::super::testing::{bearer, call, endless, ok, read, responding};
    use super::*;

    #[tokio::test]
    async fn revocation_aborts_a_stream_but_not_a_short_call() {
        let service = layer(&["/a/Stream"]).layer(responding(|request| match request.uri().path() {
            "/a/Stream" => endless(),
            _ => ok(),
        }));
        let identity = bearer("shop", Consume);
        let send = |path| {
            let request = call(path).extension(Arc::clone(&identity)).body(Body::empty()).unwrap();
            service.clone().oneshot(request)
        };
        let stream = send("/a/Stream").await.unwrap();
        let short = send("/a/Short").await.unwrap();
        identity.revoke();
        let status = read(stream).await.1.unwrap();
        assert_eq!(status.code(), Code::Unauthenticated);
        assert!(status.message().contains("token shop was revoked"), "{status}");
        assert_eq!(read(short).await.1.unwrap().code(), Code::Ok);
    }
}
