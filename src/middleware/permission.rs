//! Permission, as far as it can be known before a request is read.
//!
//! A caller who may do a thing nowhere is refused before the body is read. Only the service knows which queue or topic the call
//! is about, and asks again.

use std::collections::HashMap;
use std::sync::Arc;
use std::task::{Context, Poll};

use http::{Request, Response};
use tonic::body::Body;
use tower::{Layer, Service};

use super::identity::{Identity, Permission};
use super::refusal::{Refusable, Refusal};

/// A path, and permissions of which one is needed; none if every bearer may call it.
pub type Need = (&'static str, &'static [Permission]);

/// Refuses calls that their caller may make on no queue.
#[derive(Clone, Debug)]
pub struct PermissionLayer {
    needs: Arc<HashMap<&'static str, &'static [Permission]>>,
}

#[derive(Clone, Debug)]
pub struct WithPermission<S> {
    inner: S,
    layer: PermissionLayer,
}

/// Looks at each call to one of the paths in `needs`. Goes beneath authentication.
#[must_use]
pub fn layer(needs: &[Need]) -> PermissionLayer {
    PermissionLayer { needs: Arc::new(needs.iter().copied().collect()) }
}

impl PermissionLayer {
    fn refusal(&self, request: &Request<Body>) -> Option<Refusal> {
        let identity = request.extensions().get::<Arc<Identity>>()?;
        let any_of = *self.needs.get(request.uri().path())?;
        let may = any_of.is_empty() || any_of.iter().any(|&permission| identity.has(permission));
        (!may).then(|| Refusal::NoPermission { name: identity.name.clone(), any_of })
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
    type Future = Refusable<S::Future>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        match self.layer.refusal(&request) {
            None => Refusable::passed(self.inner.call(request)),
            Some(refusal) => Refusable::refused(refusal),
        }
    }
}

#[cfg(test)]
mod tests {
    use tonic::{Code, Status};
    use tower::ServiceExt as _;

    use super::super::identity::Permission::{Admin, Consume, Manage, Publish};
    use super::super::testing::{answering, bearer, call, ok};
    use super::*;

    #[tokio::test]
    async fn whoever_may_do_it_nowhere_is_refused_by_the_head_of_the_call() {
        let needs: [Need; 3] =
            [("/a/Publish", &[Publish]), ("/a/Either", &[Publish, Consume]), ("/a/Any", &[])];
        let service = layer(&needs).layer(answering(|_| ok()));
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
            let refusal = Status::from_header_map(response.headers());
            assert_eq!(refusal.is_none(), served, "{path} with {held:?}");
            if let Some(status) = refusal {
                assert_eq!(status.code(), Code::PermissionDenied);
                assert!(status.message().contains("token shop lacks the permission publish"), "{status}");
            }
        }
    }
}
