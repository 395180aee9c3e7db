//! Authentication by bearer secret, JWT, client certificate, or a signature that a node has verified.
//!
//! The layer adds an [`Identity`] to the request or rejects the call. An `authorization` header takes
//! precedence over a certificate. Authorization needs the queue name, so it happens in the service.
//!
//! Invariants: every path requires credentials unless it starts with a public prefix, and the `authorization`
//! header never reaches the inner service.

use std::sync::Arc;
use std::task::{Context, Poll};

use bbq_api::rejection::MaybeRejected;
use bbq_auth::identity::Identity;
use bbq_auth::{Authenticator, Credentials};
use bbq_transport::PeerInfo;
use bbq_types::Owner;
use futures_util::future::{BoxFuture, Either};
use http::header::AUTHORIZATION;
use http::{Request, Response};
use tonic::body::Body;
use tower::{Layer, Service, ServiceExt as _};

/// Rejects calls without valid credentials.
#[derive(Clone)]
pub struct AuthLayer {
    authenticator: Arc<Authenticator>,
    public_prefixes: Arc<[&'static str]>,
}

#[derive(Clone)]
pub struct Auth<S> {
    inner: S,
    layer: AuthLayer,
}

/// Authenticates every call whose path does not start with one of `public_prefixes`.
#[must_use]
pub fn layer(authenticator: Arc<Authenticator>, public_prefixes: &[&'static str]) -> AuthLayer {
    AuthLayer { authenticator, public_prefixes: public_prefixes.into() }
}

impl<S> Layer<S> for AuthLayer {
    type Service = Auth<S>;

    fn layer(&self, inner: S) -> Auth<S> {
        Auth { inner, layer: self.clone() }
    }
}

/// Attaches the identity, and removes the secret so that inner layers cannot log it.
fn attach_identity(mut request: Request<Body>, identity: Option<Arc<Identity>>) -> Request<Body> {
    request.headers_mut().remove(AUTHORIZATION);
    if let Some(identity) = identity {
        request.extensions_mut().insert(identity);
    }
    request
}

impl<S> Service<Request<Body>> for Auth<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Future: Send> + Clone + Send + 'static,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = Either<MaybeRejected<S::Future>, BoxFuture<'static, Result<Response<Body>, S::Error>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        if self.layer.public_prefixes.iter().any(|prefix| request.uri().path().starts_with(prefix)) {
            return Either::Left(MaybeRejected::forwarded(self.inner.call(attach_identity(request, None))));
        }
        let peer = request.extensions().get::<PeerInfo>();
        match self.layer.authenticator.identify_caller(
            request.headers(),
            request.extensions().get(),
            peer.and_then(|peer| peer.certificate.as_ref()),
        ) {
            Ok(Credentials::Verified(identity)) => Either::Left(MaybeRejected::forwarded(
                self.inner.call(attach_identity(request, Some(identity))),
            )),
            Ok(credentials @ Credentials::UnverifiedJwt(_)) => {
                let Self { inner, layer } = self.clone();
                let owner = peer.map_or(Owner::from_address(None), PeerInfo::owner);
                Either::Right(Box::pin(async move {
                    match layer.authenticator.verify(credentials, &owner).await {
                        Ok(identity) => inner.oneshot(attach_identity(request, Some(identity))).await,
                        Err(rejection) => Ok(rejection.response()),
                    }
                }))
            }
            Err(rejection) => Either::Left(MaybeRejected::rejected(rejection)),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use bbq_auth::identity::{Grant, Permission, QueuePattern};
    use bbq_auth::tokens::TokenTable;
    use tonic::Code;

    use super::super::testing::{call, ok, read, responding};
    use super::*;

    /// In `authorization`, the word `secret` is replaced with a valid secret.
    async fn outcome(path: &str, authorization: &[&str]) -> Code {
        let table = Arc::new(TokenTable::default());
        let grants = vec![Grant { permission: Permission::Publish, queues: QueuePattern::All }];
        let (_, secret) =
            table.commit(table.plan_create("one", grants, None, SystemTime::UNIX_EPOCH).unwrap());
        let authenticator = Authenticator { table, jwts: None, clock: || SystemTime::UNIX_EPOCH };
        let service =
            layer(Arc::new(authenticator), &["/grpc.health.v1.Health/"]).layer(responding(|request| {
                let identity = request.extensions().get::<Arc<Identity>>();
                let is_public = request.uri().path().starts_with("/grpc.health");
                assert_eq!(identity.is_none(), is_public, "only authenticated calls have an identity");
                assert!(
                    !request.headers().contains_key(AUTHORIZATION),
                    "the secret reached the inner service"
                );
                ok()
            }));
        let request = authorization
            .iter()
            .fold(call(path), |r, value| r.header(AUTHORIZATION, value.replace("secret", secret.expose())));
        let (_, status) = read(service.oneshot(request.body(Body::empty()).unwrap()).await.unwrap()).await;
        status.unwrap().code()
    }

    #[tokio::test]
    async fn only_a_valid_token_is_accepted() {
        for good in ["Bearer secret", "bearer secret", "BEARER  secret "] {
            assert_eq!(outcome("/bbq.v1.QueueService/Ack", &[good]).await, Code::Ok, "{good}");
        }
        for bad in ["Bearer other", "Bearer ", "Bearer", "secret", "Basic secret", ""] {
            let code = outcome("/bbq.v1.QueueService/Ack", &[bad]).await;
            assert_eq!(code, Code::Unauthenticated, "{bad:?} was accepted");
        }
        assert_eq!(outcome("/bbq.v1.QueueService/Ack", &[]).await, Code::Unauthenticated);
    }

    #[tokio::test]
    async fn two_authorization_headers_are_rejected() {
        let code = outcome("/bbq.v1.QueueService/Ack", &["Bearer secret", "Bearer secret"]).await;
        assert_eq!(code, Code::Unauthenticated);
    }

    #[tokio::test]
    async fn a_public_path_needs_no_token() {
        assert_eq!(outcome("/grpc.health.v1.Health/Check", &[]).await, Code::Ok);
        assert_eq!(outcome("/grpc.health.v1.HealthX/Check", &[]).await, Code::Unauthenticated);
    }
}
