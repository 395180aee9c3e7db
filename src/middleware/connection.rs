//! Connections belong to the caller from its first call with a token on.
//!
//! The transport keeps the places of its connections; a closure given to [`layer`] tells it whose they are, so that neither has to
//! know the other.

use std::sync::Arc;
use std::task::{Context, Poll};

use http::{Request, Response};
use tonic::body::Body;
use tower::{Layer, Service};

use super::identity::Identity;
use super::refusal::{Refusable, Refusal};

/// Tells the transport whose its connections are.
#[derive(Clone, Debug)]
pub struct ConnectionLayer<K> {
    keep: K,
}

#[derive(Clone, Debug)]
pub struct Connected<S, K> {
    inner: S,
    keep: K,
}

/// Calls `keep` for each call with a token; it refuses if the bearer has as many connections as it may. Admins are served all the
/// same: who closes the connections of others needs one.
pub fn layer<K>(keep: K) -> ConnectionLayer<K>
where
    K: Fn(&mut Request<Body>, &Identity) -> Result<(), Refusal> + Clone,
{
    ConnectionLayer { keep }
}

impl<S, K: Clone> Layer<S> for ConnectionLayer<K> {
    type Service = Connected<S, K>;

    fn layer(&self, inner: S) -> Connected<S, K> {
        Connected { inner, keep: self.keep.clone() }
    }
}

impl<S, K> Service<Request<Body>> for Connected<S, K>
where
    S: Service<Request<Body>, Response = Response<Body>>,
    K: Fn(&mut Request<Body>, &Identity) -> Result<(), Refusal>,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = Refusable<S::Future>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        if let Some(identity) = request.extensions().get::<Arc<Identity>>().cloned()
            && let Err(refusal) = (self.keep)(&mut request, &identity)
            && !identity.is_admin()
        {
            return Refusable::refused(refusal);
        }
        Refusable::passed(self.inner.call(request))
    }
}

#[cfg(test)]
mod tests {
    use tower::ServiceExt as _;

    use super::super::identity::Permission::{Admin, Publish};
    use super::super::testing::{answering, bearer, call, ok};
    use super::*;

    #[tokio::test]
    async fn whoever_has_too_many_connections_is_refused_unless_it_is_an_admin() {
        let service =
            layer(|_: &mut Request<Body>, _: &Identity| Err(Refusal::NoToken)).layer(answering(|_| ok()));
        for (permission, served) in [(Publish, false), (Admin, true)] {
            let request = call("/a/B").extension(bearer("a", permission)).body(Body::empty()).unwrap();
            let response = service.clone().oneshot(request).await.unwrap();
            assert_eq!(!response.headers().contains_key("grpc-status"), served, "{permission:?}");
        }
        let open = service.oneshot(call("/open/Check").body(Body::empty()).unwrap()).await.unwrap();
        assert!(!open.headers().contains_key("grpc-status"), "whoever has no token has no name to count for");
    }
}
