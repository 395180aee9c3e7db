//! Serves browsers: the page, and every call of the API as JSON, in the Connect protocol.
//!
//! It translates calls and hands them on. It never knows who may call, or what a call does.
//!
//! Always true:
//! - no other site's page reads or asks anything here;
//! - a call that is dropped here is dropped further in, too.

mod answer;
mod call;
mod envelope;
mod error;
mod files;
mod guard;
mod schema;
mod upload;

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use call::Translator;
pub use guard::Guard;
use http::header::{
    ALLOW, CONTENT_SECURITY_POLICY, HeaderName, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS, X_FRAME_OPTIONS,
};
use http::{HeaderValue, Method, Request, Response, StatusCode};
use tonic::body::Body;
use tower_service::Service;

/// The page loads nothing from elsewhere, runs no inline script, and is never a part of another page.
const HEADERS: [(HeaderName, &str); 6] = [
    (
        CONTENT_SECURITY_POLICY,
        "default-src 'self'; img-src 'self' data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    ),
    (X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (REFERRER_POLICY, "no-referrer"),
    (X_FRAME_OPTIONS, "DENY"),
    (HeaderName::from_static("cross-origin-opener-policy"), "same-origin"),
    (HeaderName::from_static("cross-origin-resource-policy"), "same-origin"),
];

/// Answers browsers. Clones are the same one.
#[derive(Clone)]
pub struct Web<S> {
    calls: S,
    shared: Arc<WebContext>,
}

struct WebContext {
    guard: Guard,
    translator: Arc<Translator>,
}

impl<S> Web<S> {
    /// Hands calls on to `calls`, with requests of at most `request_bytes`, if `guard` lets them in.
    ///
    /// # Errors
    /// If the API's own description can't be read.
    pub fn new(calls: S, guard: Guard, request_bytes: usize) -> Result<Self, prost_reflect::DescriptorError> {
        let translator = Arc::new(Translator::new(request_bytes)?);
        Ok(Self { calls, shared: Arc::new(WebContext { guard, translator }) })
    }
}

impl<S> Service<Request<Body>> for Web<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone + Send + 'static,
    S::Future: Send,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let Self { calls, shared } = self.clone();
        Box::pin(async move {
            let mut response = shared.answer(calls, request).await;
            for (name, value) in HEADERS {
                response.headers_mut().insert(name, HeaderValue::from_static(value));
            }
            Ok(response)
        })
    }
}

impl WebContext {
    async fn answer<S>(&self, calls: S, request: Request<Body>) -> Response<Body>
    where
        S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
    {
        if let Err(refusal) = self.guard.admit(&request) {
            return error::response(&refusal, &self.translator.schema);
        }
        match *request.method() {
            Method::GET | Method::HEAD => files::answer(&request),
            Method::POST => self.translator.answer(calls, request).await,
            _ => {
                let mut response = Response::new(Body::empty());
                *response.status_mut() = StatusCode::METHOD_NOT_ALLOWED;
                response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD, POST"));
                response
            }
        }
    }
}
