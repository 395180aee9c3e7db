//! Authentication: who makes a call.
//!
//! It puts an [`Identity`] into the request or refuses. It never decides what the bearer may do: that needs the
//! queue's name, which only the service knows. Every path needs a token, but those that begin with an open prefix.

use std::sync::Arc;
use std::task::{Context, Poll};

use bbq_types::Owner;
use futures_util::future::{BoxFuture, Either};
use http::header::AUTHORIZATION;
use http::{Request, Response};
use tonic::body::Body;
use tower::{Layer, Service, ServiceExt as _};

use super::authenticator::{Authenticator, Recognised};
use super::identity::Identity;
use super::peer::Peer;
use super::refusal::Refusable;

/// Lets in only calls with a valid token.
#[derive(Clone)]
pub struct AuthLayer {
    authenticator: Arc<Authenticator>,
    open_prefixes: Arc<[&'static str]>,
}

#[derive(Clone)]
pub struct Auth<S> {
    inner: S,
    layer: AuthLayer,
}

/// Asks `authenticator` about every call whose path begins with none of `open_prefixes`.
#[must_use]
pub fn layer(authenticator: Arc<Authenticator>, open_prefixes: &[&'static str]) -> AuthLayer {
    AuthLayer { authenticator, open_prefixes: open_prefixes.into() }
}

impl<S> Layer<S> for AuthLayer {
    type Service = Auth<S>;

    fn layer(&self, inner: S) -> Auth<S> {
        Auth { inner, layer: self.clone() }
    }
}

/// The secret has done its work; nothing further in can log it.
fn identified(mut request: Request<Body>, identity: Option<Arc<Identity>>) -> Request<Body> {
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
    type Future = Either<Refusable<S::Future>, BoxFuture<'static, Result<Response<Body>, S::Error>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        if self.layer.open_prefixes.iter().any(|prefix| request.uri().path().starts_with(prefix)) {
            return Either::Left(Refusable::passed(self.inner.call(identified(request, None))));
        }
        let peer = request.extensions().get::<Peer>();
        match self
            .layer
            .authenticator
            .caller(request.headers(), peer.and_then(|peer| peer.certificate.as_ref()))
        {
            Ok(Recognised::As(identity)) => {
                Either::Left(Refusable::passed(self.inner.call(identified(request, Some(identity)))))
            }
            Ok(unchecked @ Recognised::NewJwt(_)) => {
                let Self { inner, layer } = self.clone();
                let from = peer.map_or(Owner::from_address(None), |peer| peer.owner.clone());
                Either::Right(Box::pin(async move {
                    match layer.authenticator.check(unchecked, &from).await {
                        Ok(identity) => inner.oneshot(identified(request, Some(identity))).await,
                        Err(refusal) => Ok(refusal.response()),
                    }
                }))
            }
            Err(refusal) => Either::Left(Refusable::refused(refusal)),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use tonic::Code;

    use super::super::identity::{Grant, Permission, QueuePattern};
    use super::super::testing::{answering, call, ok, read};
    use super::super::tokens::TokenTable;
    use super::*;

    /// `secret` stands for that of a valid token.
    async fn outcome(path: &str, authorization: &[&str]) -> Code {
        let directory = tempfile::tempdir().unwrap();
        let table = Arc::new(TokenTable::open(&directory.path().join("tokens.json")).unwrap());
        let grants = vec![Grant { permission: Permission::Publish, queues: QueuePattern::All }];
        let (_, secret) = table.create("one", grants, None, SystemTime::UNIX_EPOCH).unwrap();
        let authenticator = Authenticator { table, jwts: None, clock: || SystemTime::UNIX_EPOCH };
        let service =
            layer(Arc::new(authenticator), &["/grpc.health.v1.Health/"]).layer(answering(|request| {
                let identity = request.extensions().get::<Arc<Identity>>();
                let open = request.uri().path().starts_with("/grpc.health");
                assert_eq!(identity.is_none(), open, "an identity belongs to a call with a token");
                assert!(!request.headers().contains_key(AUTHORIZATION), "the secret went further in");
                ok()
            }));
        let request = authorization
            .iter()
            .fold(call(path), |r, value| r.header(AUTHORIZATION, value.replace("secret", secret.expose())));
        let (_, status) = read(service.oneshot(request.body(Body::empty()).unwrap()).await.unwrap()).await;
        status.unwrap().code()
    }

    #[tokio::test]
    async fn only_a_valid_token_comes_in() {
        for good in ["Bearer secret", "bearer secret", "BEARER  secret "] {
            assert_eq!(outcome("/bbq.v1.QueueService/Ack", &[good]).await, Code::Ok, "{good}");
        }
        for bad in ["Bearer other", "Bearer ", "Bearer", "secret", "Basic secret", ""] {
            let code = outcome("/bbq.v1.QueueService/Ack", &[bad]).await;
            assert_eq!(code, Code::Unauthenticated, "{bad:?} came in");
        }
        assert_eq!(outcome("/bbq.v1.QueueService/Ack", &[]).await, Code::Unauthenticated);
    }

    #[tokio::test]
    async fn two_tokens_are_none() {
        let code = outcome("/bbq.v1.QueueService/Ack", &["Bearer secret", "Bearer secret"]).await;
        assert_eq!(code, Code::Unauthenticated);
    }

    #[tokio::test]
    async fn an_open_path_needs_no_token() {
        assert_eq!(outcome("/grpc.health.v1.Health/Check", &[]).await, Code::Ok);
        assert_eq!(outcome("/grpc.health.v1.HealthX/Check", &[]).await, Code::Unauthenticated);
    }
}
