//! Aborts streams when their token is revoked or expires.
//!
//! A call is authenticated only when it starts, but a stream can last for days. A unary call is refused
//! if its token ends before its request does, or a slow upload could outlast a revocation. After that it is
//! allowed to finish, because aborting it would leave the caller unsure of the outcome.

use std::sync::Arc;
use std::task::{Context, Poll};

use bbq_auth::AbortSignal;
use bbq_auth::identity::Identity;
use bbq_transport::body;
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

/// Only `streaming_paths` are aborted after their request. Must be inside the authentication layer and outside
/// the layers that hold permits, so that an abort releases them.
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
        let Some(identity) = request.extensions().get::<Arc<Identity>>() else {
            return Abortable::new(self.inner.call(request), None);
        };
        let signal = identity.abort_signal.clone();
        if self.layer.streaming_paths.contains(&request.uri().path()) {
            return Abortable::new(self.inner.call(request), Some(signal));
        }
        let request = request.map(|upload| fail_on_signal(upload, signal));
        Abortable::new(self.inner.call(request), None)
    }
}

fn fail_on_signal(upload: Body, signal: AbortSignal) -> Body {
    body::wrap(upload, move |upload, context| match signal.reason() {
        Some(rejection) => Poll::Ready(Some(Err(rejection.status()))),
        None => body::poll(upload, context),
    })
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

    #[tokio::test]
    async fn a_unary_request_that_is_read_after_the_revocation_fails() {
        let identity = bearer("a", Consume);
        let service = layer(&[]).layer(tower::service_fn(async |request: Request<Body>| {
            request.extensions().get::<Arc<Identity>>().unwrap().revoke();
            http_body_util::BodyExt::collect(request.into_body()).await.map(|_| Response::new(Body::empty()))
        }));
        let request = call("/a/Unary").extension(identity).body(Body::new("request".to_owned())).unwrap();
        assert_eq!(service.oneshot(request).await.unwrap_err().code(), tonic::Code::Unauthenticated);
    }
}
