//! Sorts the requests to the main port: gRPC passes, Connect is translated into gRPC, and the rest is refused.
//!
//! A refusal has an HTTP error status, as gRPC's PROTOCOL-HTTP2 document recommends, and says what to send. gRPC-Web and
//! gRPC over HTTP/1.1 get a gRPC status instead, because their clients print nothing else.
//!
//! Invariant: no CORS preflight succeeds, so a page from another site can send none of these content types.

use std::sync::Arc;
use std::task::{Context, Poll};

use bbq_api::status::InvalidField;
use bbq_transport::body::text_response;
use bbq_transport::is_grpc;
use bbq_web::Translator;
use futures_util::future::{BoxFuture, Either};
use http::header::{ALLOW, CONTENT_TYPE};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Version};
use tonic::Status;
use tonic::body::Body;
use tower::Service;

const ADVICE: &str = "This port serves BBQ's API: call it with a gRPC client, or POST JSON to a path such as \
    /bbq.v1.QueueService/Publish, with `content-type: application/json` and `authorization: Bearer TOKEN`. \
    For the web page, run `bbq web`.";

/// Serves gRPC with `S`, and Connect with a translator that calls the same service.
#[derive(Clone)]
pub struct ByContentType<S> {
    grpc: S,
    translator: Arc<Translator>,
}

impl<S> ByContentType<S> {
    pub fn new(grpc: S, translator: Arc<Translator>) -> Self {
        Self { grpc, translator }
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
        if request.method() == Method::POST
            && is_grpc(request.headers())
            && request.version() >= Version::HTTP_2
        {
            return Either::Left(self.grpc.call(request));
        }
        let translator = Arc::clone(&self.translator);
        Either::Right(Box::pin(async move {
            Ok(match *request.method() {
                Method::POST if Translator::accepts(request.headers()) => translator.handle(request).await,
                Method::POST => unsupported_protocol(request.headers()),
                Method::HEAD => method_not_allowed().map(|_| Body::empty()),
                _ => method_not_allowed(),
            })
        }))
    }
}

fn unsupported_protocol(headers: &HeaderMap) -> Response<Body> {
    let content_type =
        headers.get(CONTENT_TYPE).filter(|value| value.as_bytes().starts_with(b"application/grpc"));
    let Some(content_type) = content_type else {
        return text_response(StatusCode::UNSUPPORTED_MEDIA_TYPE, ADVICE);
    };
    let problem = if is_grpc(headers) {
        "gRPC needs HTTP/2 or HTTP/3; enable one of them in the client, or use the Connect protocol"
    } else {
        "gRPC-Web is not served; use gRPC or the Connect protocol"
    };
    let mut response = Status::from(InvalidField::new("content-type", problem)).into_http();
    response.headers_mut().insert(CONTENT_TYPE, content_type.clone());
    response
}

fn method_not_allowed() -> Response<Body> {
    let mut response = text_response(StatusCode::METHOD_NOT_ALLOWED, ADVICE);
    response.headers_mut().insert(ALLOW, HeaderValue::from_static("POST"));
    response
}
