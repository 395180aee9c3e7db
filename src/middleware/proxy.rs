//! Reads the client's certificate names from the `x-forwarded-client-cert` of a trusted proxy.
//!
//! This runs on the node that has received the call, before `origin::resolve` gives the names to the caller.
//!
//! Invariant: a header that is malformed or ambiguous identifies nobody. It fails only the calls that depend on it,
//! so a caller with a bearer token is served.

use std::future::{Ready, ready};
use std::sync::Arc;
use std::task::{Context, Poll};

use bbq_api::reason::Reason;
use bbq_auth::forwarded::{self, ForwardedNames, Forwarding};
use bbq_transport::origin::{ForwardedCertificate, Proxy};
use bbq_transport::peer::certificate_names;
use bbq_transport::{BoxError, PeerInfo};
use bbq_types::CertificateNames;
use futures_util::future::Either;
use http::header::AUTHORIZATION;
use http::{Request, Response};
use tonic::body::Body;
use tower::Service;

/// The path prefix of the calls that a certificate can authorize.
const API_PREFIX: &str = "/bbq.v1.";

/// Adds a [`ForwardedCertificate`] to the calls that a trusted proxy passes to `S`.
#[derive(Clone)]
pub struct BehindProxies<S> {
    inner: S,
    proxies: Arc<[Proxy]>,
}

impl<S> BehindProxies<S> {
    pub fn new(inner: S, proxies: &[Proxy]) -> Self {
        Self { inner, proxies: proxies.into() }
    }

    fn forwarded_names(&self, request: &Request<Body>) -> Result<Option<CertificateNames>, BoxError> {
        let Some(peer) = request.extensions().get::<PeerInfo>() else { return Ok(None) };
        let matching = self.proxies.iter().filter(|proxy| proxy.matches(peer));
        let forwarding = match matching.map(|proxy| proxy.appends).max() {
            None => return Ok(None),
            Some(true) => Forwarding::Append,
            Some(false) => Forwarding::Replace,
        };
        let Some(ForwardedNames { uri, dns }) = forwarded::read(request.headers(), forwarding)? else {
            return Ok(None);
        };
        Ok(Some(certificate_names(uri.iter().map(String::as_str), dns.iter().map(String::as_str))?))
    }
}

impl<S: Service<Request<Body>, Response = Response<Body>>> Service<Request<Body>> for BehindProxies<S> {
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = Either<S::Future, Ready<Result<Response<Body>, S::Error>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        match self.forwarded_names(&request) {
            Ok(Some(names)) => _ = request.extensions_mut().insert(ForwardedCertificate(names)),
            Err(error)
                if request.uri().path().starts_with(API_PREFIX)
                    && !request.headers().contains_key(AUTHORIZATION) =>
            {
                let status = Reason::NoToken.status(format!("the client certificate is refused: {error}"));
                return Either::Right(ready(Ok(status.into_http())));
            }
            Ok(None) | Err(_) => {}
        }
        Either::Left(self.inner.call(request))
    }
}
