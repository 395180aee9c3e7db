//! The web listener: the static page, and every RPC over the Connect protocol.
//!
//! Apart from the page's logins, it only translates. Authentication and the RPCs themselves are handled by
//! the regular gRPC stack. The main port serves Connect too, through the same [`Translator`].
//!
//! Invariants:
//! - A page from another origin can neither call the API nor read its responses.
//! - Cancelling a web request cancels the gRPC call behind it.

mod bounds;
mod buffers;
mod call;
mod escape;
mod files;
mod guard;
mod gzip;
mod login;
mod response;
mod schema;
mod upload;

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

pub use bounds::RequestBounds;
use bytes::Bytes;
pub use call::Translator;
pub use guard::OriginGuard;
use http::header::{
    ALLOW, CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderName, REFERRER_POLICY,
    X_CONTENT_TYPE_OPTIONS, X_FRAME_OPTIONS,
};
use http::{HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::Full;
pub use login::{IssueCodes, Logins};
use response::error_response;
use tonic::Status;
use tonic::body::Body;
use tower_service::Service;

/// Security headers: no external resources, no inline scripts and no framing.
const SECURITY_HEADERS: [(HeaderName, &str); 6] = [
    (
        CONTENT_SECURITY_POLICY,
        "default-src 'self'; img-src 'self' data:; base-uri 'none'; form-action 'none'; \
         frame-ancestors 'none'",
    ),
    (X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (REFERRER_POLICY, "no-referrer"),
    (X_FRAME_OPTIONS, "DENY"),
    (HeaderName::from_static("cross-origin-opener-policy"), "same-origin"),
    (HeaderName::from_static("cross-origin-resource-policy"), "same-origin"),
];

/// The HTTP service of the web listener.
#[derive(Clone)]
pub struct Web(Arc<WebContext>);

struct WebContext {
    guard: OriginGuard,
    logins: Arc<Logins>,
    translator: Arc<Translator>,
}

impl Web {
    /// Gives the calls that `guard` admits to `translator`.
    #[must_use]
    pub fn new(translator: Arc<Translator>, guard: OriginGuard, logins: Arc<Logins>) -> Self {
        Self(Arc::new(WebContext { guard, logins, translator }))
    }
}

impl Service<Request<Body>> for Web {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let context = Arc::clone(&self.0);
        Box::pin(async move {
            let mut response = context.handle(request).await;
            for (name, value) in SECURITY_HEADERS {
                response.headers_mut().insert(name, HeaderValue::from_static(value));
            }
            Ok(response)
        })
    }
}

impl WebContext {
    async fn handle(&self, request: Request<Body>) -> Response<Body> {
        if let Err(status) = self.guard.admit(&request) {
            return error_response(&status, &self.translator.schema);
        }
        match *request.method() {
            Method::GET | Method::HEAD => files::serve(&request),
            Method::POST => {
                let response = self.post(request).await;
                response.unwrap_or_else(|status| error_response(&status, &self.translator.schema))
            }
            _ => {
                let mut response = Response::new(Body::empty());
                *response.status_mut() = StatusCode::METHOD_NOT_ALLOWED;
                response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD, POST"));
                response
            }
        }
    }

    async fn post(&self, mut request: Request<Body>) -> Result<Response<Body>, Status> {
        match request.uri().path() {
            "/login" => Ok(json_response(&serde_json::json!({ "session": self.logins.redeem(&request)? }))),
            "/logout" => {
                self.logins.log_out(&request);
                Ok(json_response(&serde_json::json!({})))
            }
            _ => {
                let session = self.logins.resolve(&mut request)?;
                let response = self.translator.handle(request).await;
                Ok(match session {
                    Some(session) => response.map(|body| session.limit(body)),
                    None => response,
                })
            }
        }
    }
}

fn json_response(json: &serde_json::Value) -> Response<Body> {
    let mut response = Response::new(Body::new(Full::new(Bytes::from(json.to_string()))));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}
