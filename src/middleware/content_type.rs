//! Sorts the requests to the main port: gRPC passes, JSON is translated into gRPC, and the rest is refused.
//!
//! A refusal has an HTTP error status, as gRPC's PROTOCOL-HTTP2 document recommends, and says what to send.
//!
//! Invariant: no CORS preflight succeeds, so a page from another site can send neither content type.

use std::sync::Arc;
use std::task::{Context, Poll};

use bbq_transport::body::text_response;
use bbq_transport::is_grpc;
use bbq_web::Translator;
use futures_util::future::{BoxFuture, Either};
use http::header::ALLOW;
use http::{HeaderValue, Method, Request, Response, StatusCode};
use tonic::body::Body;
use tower::Service;

const ADVICE: &str = "This port serves BBQ's API: call it with a gRPC client, or POST JSON to a path such as \
    /bbq.v1.QueueService/Publish, with `content-type: application/json` and `authorization: Bearer TOKEN`. \
    For the web page, run `bbq web`.";

/// Serves gRPC with `S`, and JSON with a translator that calls the same service.
#[derive(Clone)]
pub struct ByContentType<S> {
    grpc: S,
    json: Arc<Translator>,
}

impl<S> ByContentType<S> {
    pub fn new(grpc: S, json: Arc<Translator>) -> Self {
        Self { grpc, json }
    }
}

impl<S: Service<Request<Body>, Response = Response<Body>>> Service<Request<Body>> for ByContentType<S> {
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = Either<S::Future, BoxFuture<'static, Result<Response<Body>, S::Error>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.grpc.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        if request.method() == Method::POST && is_grpc(request.headers()) {
            return Either::Left(self.grpc.call(request));
        }
        let json = Arc::clone(&self.json);
        Either::Right(Box::pin(async move {
            Ok(match *request.method() {
                Method::POST if Translator::accepts(request.headers()) => json.handle(request).await,
                Method::POST => text_response(StatusCode::UNSUPPORTED_MEDIA_TYPE, ADVICE),
                Method::HEAD => method_not_allowed().map(|_| Body::empty()),
                _ => method_not_allowed(),
            })
        }))
    }
}

fn method_not_allowed() -> Response<Body> {
    let mut response = text_response(StatusCode::METHOD_NOT_ALLOWED, ADVICE);
    response.headers_mut().insert(ALLOW, HeaderValue::from_static("POST"));
    response
}
