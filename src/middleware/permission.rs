//! A coarse permission check that runs before the request body is read.
//!
//! It rejects a caller unless the caller has the required permission on at least one queue. Other callers
//! thus cannot make the server buffer a large request. The service checks again once it knows the queue or
//! topic.

use std::collections::HashMap;
use std::sync::Arc;
use std::task::{Context, Poll};

use http::{Request, Response};
use tonic::body::Body;
use tower::{Layer, Service};

use bbq_api::rejection::{MaybeRejected, Rejection};
use bbq_auth::identity::{Identity, Permission};

/// An RPC path and its permissions, any one of which suffices. An empty list allows every caller.
pub type RequiredPermissions = (&'static str, &'static [Permission]);

/// Rejects a call unless the caller may make it on at least one queue.
#[derive(Clone, Debug)]
pub struct PermissionLayer {
    required: Arc<HashMap<&'static str, &'static [Permission]>>,
}

#[derive(Clone, Debug)]
pub struct WithPermission<S> {
    inner: S,
    layer: PermissionLayer,
}

/// Checks calls to the listed paths, and passes all others. Must be inside the authentication layer.
#[must_use]
pub fn layer(required: &[RequiredPermissions]) -> PermissionLayer {
    PermissionLayer { required: Arc::new(required.iter().copied().collect()) }
}

impl PermissionLayer {
    fn find_rejection(&self, request: &Request<Body>) -> Option<Rejection> {
        let identity = request.extensions().get::<Arc<Identity>>()?;
        let any_of = *self.required.get(request.uri().path())?;
        let allowed =
            any_of.is_empty() || any_of.iter().any(|&permission| identity.allows_on_any_queue(permission));
        (!allowed).then(|| Rejection::NoPermission { name: identity.name.clone(), any_of })
    }
}

impl<S> Layer<S> for PermissionLayer {
    type Service = WithPermission<S>;

    fn layer(&self, inner: S) -> WithPermission<S> {
        WithPermission { inner, layer: self.clone() }
    }
}

impl<S> Service<Request<Body>> for WithPermission<S>
where
    S: Service<Request<Body>, Response = Response<Body>>,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = MaybeRejected<S::Future>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        match self.layer.find_rejection(&request) {
            None => MaybeRejected::forwarded(self.inner.call(request)),
            Some(rejection) => MaybeRejected::rejected(rejection),
        }
    }
}

#[cfg(test)]
mod tests {
    use tonic::{Code, Status};
    use tower::ServiceExt as _;

    use super::super::testing::{bearer, call, ok, responding};
    use super::*;
    use bbq_auth::identity::Permission::{Admin, Consume, Manage, Publish};

    #[tokio::test]
    async fn a_caller_without_the_permission_on_any_queue_is_rejected() {
        let required: [RequiredPermissions; 3] =
            [("/a/Publish", &[Publish]), ("/a/Either", &[Publish, Consume]), ("/a/Any", &[])];
        let service = layer(&required).layer(responding(|_| ok()));
        for (path, held, served) in [
            ("/a/Publish", Publish, true),
            ("/a/Publish", Manage, true),
            ("/a/Publish", Admin, true),
            ("/a/Publish", Consume, false),
            ("/a/Either", Consume, true),
            ("/a/Any", Consume, true),
            ("/a/Unknown", Consume, true),
        ] {
            let request = call(path).extension(bearer("shop", held)).body(Body::empty()).unwrap();
            let response = service.clone().oneshot(request).await.unwrap();
            let rejection = Status::from_header_map(response.headers());
            assert_eq!(rejection.is_none(), served, "{path} with {held:?}");
            if let Some(status) = rejection {
                assert_eq!(status.code(), Code::PermissionDenied);
                assert!(status.message().contains("token shop lacks the permission publish"), "{status}");
            }
        }
    }
}
