//! Counts each connection against the connection limit of the first token that is used on it.
//!
//! The transport owns the connection slots. The server passes [`layer`] a closure that claims a slot for an
//! identity, so the middleware and the transport do not depend on each other.

use std::sync::Arc;
use std::task::{Context, Poll};

use http::{Request, Response};
use tonic::body::Body;
use tower::{Layer, Service};

use bbq_api::rejection::{MaybeRejected, Rejection};
use bbq_auth::identity::Identity;

/// Enforces each caller's fair share of connections.
#[derive(Clone, Debug)]
pub struct ConnectionLayer<K> {
    claim: K,
}

#[derive(Clone, Debug)]
pub struct WithConnection<S, K> {
    inner: S,
    claim: K,
}

/// Calls `claim` for every authenticated call, and rejects the call if `claim` fails.
///
/// Admins are exempt, because they must be able to connect and revoke a token that holds too many slots.
pub fn layer<K>(claim: K) -> ConnectionLayer<K>
where
    K: Fn(&mut Request<Body>, &Identity) -> Result<(), Rejection> + Clone,
{
    ConnectionLayer { claim }
}

impl<S, K: Clone> Layer<S> for ConnectionLayer<K> {
    type Service = WithConnection<S, K>;

    fn layer(&self, inner: S) -> WithConnection<S, K> {
        WithConnection { inner, claim: self.claim.clone() }
    }
}

impl<S, K> Service<Request<Body>> for WithConnection<S, K>
where
    S: Service<Request<Body>, Response = Response<Body>>,
    K: Fn(&mut Request<Body>, &Identity) -> Result<(), Rejection>,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = MaybeRejected<S::Future>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        if let Some(identity) = request.extensions().get::<Arc<Identity>>().cloned()
            && let Err(rejection) = (self.claim)(&mut request, &identity)
            && !identity.is_admin()
        {
            return MaybeRejected::rejected(rejection);
        }
        MaybeRejected::forwarded(self.inner.call(request))
    }
}

#[cfg(test)]
mod tests {
    use tower::ServiceExt as _;

    use super::super::testing::{bearer, call, ok, responding};
    use super::*;
    use bbq_auth::identity::Permission::{Admin, Publish};

    #[tokio::test]
    async fn only_an_admin_may_exceed_the_connection_limit() {
        let service =
            layer(|_: &mut Request<Body>, _: &Identity| Err(Rejection::NoToken)).layer(responding(|_| ok()));
        for (permission, served) in [(Publish, false), (Admin, true)] {
            let request = call("/a/B").extension(bearer("a", permission)).body(Body::empty()).unwrap();
            let response = service.clone().oneshot(request).await.unwrap();
            assert_eq!(!response.headers().contains_key("grpc-status"), served, "{permission:?}");
        }
        let public_call = service.oneshot(call("/open/Check").body(Body::empty()).unwrap()).await.unwrap();
        assert!(!public_call.headers().contains_key("grpc-status"), "unauthenticated calls are not charged");
    }
}
