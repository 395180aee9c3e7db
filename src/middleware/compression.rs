//! Inflates compressed gRPC requests on the node that has received them, so that all later layers see the real size.

use std::sync::Arc;
use std::task::{Context, Poll};

use bbq_web::Translator;
use futures_util::future::{BoxFuture, Either};
use http::{Request, Response};
use tonic::body::Body;
use tower::{Service, ServiceExt as _};

/// Passes only plain requests to `S`.
#[derive(Clone)]
pub struct Inflating<S> {
    inner: S,
    translator: Arc<Translator>,
}

impl<S> Inflating<S> {
    pub fn new(inner: S, translator: Arc<Translator>) -> Self {
        Self { inner, translator }
    }
}

impl<S> Service<Request<Body>> for Inflating<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Future: Send> + Clone + Send + 'static,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = Either<S::Future, BoxFuture<'static, Result<Response<Body>, S::Error>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        if !Translator::is_compressed_grpc(request.headers()) {
            return Either::Left(self.inner.call(request));
        }
        let Self { inner, translator } = self.clone();
        Either::Right(Box::pin(
            async move { translator.inflate(request, |plain| inner.oneshot(plain)).await },
        ))
    }
}
