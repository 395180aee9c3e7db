//! Knows callers by a secret, a JWT or a client certificate. An `authorization` header decides if there is one.
//!
//! Only a JWT that is seen for the first time has to wait.

use std::sync::Arc;
use std::time::SystemTime;

use bbq_types::{CertificateNames, Owner};
use http::HeaderMap;
use http::header::AUTHORIZATION;

use super::identity::Identity;
use super::jwt::Jwts;
use super::refusal::Refusal;
use super::tokens::TokenTable;

/// Knows which tokens are valid now.
pub struct Authenticator {
    /// The server's own tokens.
    pub table: Arc<TokenTable>,
    /// Those of an issuer, if there is one.
    pub jwts: Option<Jwts>,
    /// The wall clock.
    pub clock: fn() -> SystemTime,
}

/// A caller, as far as it is known without waiting.
pub enum Recognised {
    /// It has a valid token.
    As(Arc<Identity>),
    /// See [`Authenticator::check`].
    NewJwt(String),
}

impl Authenticator {
    /// Identifies the caller from the headers or from the verified client certificate.
    pub fn caller(
        &self,
        headers: &HeaderMap,
        certificate: Option<&CertificateNames>,
    ) -> Result<Recognised, Refusal> {
        if headers.contains_key(AUTHORIZATION) {
            return self.bearer(bearer(headers).ok_or(Refusal::NoToken)?);
        }
        let names = certificate.ok_or(Refusal::NoToken)?;
        let known = self.table.recognise(names, (self.clock)());
        known.map(Recognised::As).ok_or_else(|| Refusal::UnknownCertificate(names.clone()))
    }

    /// Identifies the caller from a secret or a JWT.
    pub fn bearer(&self, token: &str) -> Result<Recognised, Refusal> {
        let now = (self.clock)();
        // No secret has a dot.
        match self.jwts.as_ref().filter(|_| token.contains('.')) {
            Some(jwts) => Ok(jwts
                .recall(token, now)
                .map_or_else(|| Recognised::NewJwt(token.to_owned()), Recognised::As)),
            None => self.table.authenticate(token, now).map(Recognised::As).ok_or(Refusal::BadToken),
        }
    }

    /// Checks a new JWT. The wait counts for `from`.
    pub async fn check(&self, caller: Recognised, from: &Owner) -> Result<Arc<Identity>, Refusal> {
        match caller {
            Recognised::As(identity) => Ok(identity),
            Recognised::NewJwt(jwt) => {
                self.jwts.as_ref().ok_or(Refusal::BadToken)?.check(&jwt, from, self.clock).await
            }
        }
    }

    /// Ends the streams of tokens whose time is over. To be called now and then.
    pub fn end_expired(&self) {
        self.table.end_expired((self.clock)());
        if let Some(jwts) = &self.jwts {
            jwts.end_expired((self.clock)());
        }
    }
}

/// The token of the one `authorization` header. The scheme's case does not matter.
fn bearer(headers: &HeaderMap) -> Option<&str> {
    let mut values = headers.get_all(AUTHORIZATION).iter();
    let (Some(value), None) = (values.next(), values.next()) else { return None };
    let (scheme, token) = value.to_str().ok()?.split_once(' ')?;
    let token = token.trim();
    (scheme.eq_ignore_ascii_case("bearer") && !token.is_empty()).then_some(token)
}
