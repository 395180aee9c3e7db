//! Resolves a call's credentials to an [`Identity`].
//!
//! A signature that a node has verified comes first, then the `authorization` header, then the client
//! certificate.

use std::sync::Arc;
use std::time::SystemTime;

use bbq_api::rejection::Rejection;
use bbq_types::{CertificateNames, Owner, SignedBy};
use http::HeaderMap;
use http::header::AUTHORIZATION;

use crate::identity::Identity;
use crate::jwt::JwtVerifier;
use crate::tokens::TokenTable;

/// Resolves credentials to an [`Identity`]. This is synchronous, except for the first use of each JWT.
pub struct Authenticator {
    /// The tokens that this server issued.
    pub table: Arc<TokenTable>,
    /// The verifier for an external issuer's JWTs, if one is configured.
    pub jwts: Option<JwtVerifier>,
    /// The wall clock.
    pub clock: fn() -> SystemTime,
}

/// The result of the synchronous part of authentication.
pub enum Credentials {
    /// The credentials are valid, and belong to this identity.
    Verified(Arc<Identity>),
    /// A JWT that is not cached, and must be passed to [`Authenticator::verify`].
    UnverifiedJwt(String),
}

impl Authenticator {
    /// Identifies the caller from the verified signature, the headers or the verified client certificate.
    pub fn identify_caller(
        &self,
        headers: &HeaderMap,
        signed_by: Option<&SignedBy>,
        certificate: Option<&CertificateNames>,
    ) -> Result<Credentials, Rejection> {
        if let Some(signed_by) = signed_by {
            let identity = self.table.authenticate_signer(signed_by, (self.clock)());
            return identity.map(Credentials::Verified).ok_or(Rejection::BadToken);
        }
        if headers.contains_key(AUTHORIZATION) {
            return self.identify_bearer(bearer_token(headers).ok_or(Rejection::NoToken)?);
        }
        let names = certificate.ok_or(Rejection::NoToken)?;
        let identity = self.table.authenticate_certificate(names, (self.clock)());
        identity.map(Credentials::Verified).ok_or_else(|| Rejection::UnknownCertificate(names.clone()))
    }

    /// Identifies the caller from a secret or a JWT.
    pub fn identify_bearer(&self, token: &str) -> Result<Credentials, Rejection> {
        let now = (self.clock)();
        // JWTs contain dots, and secrets never do.
        if token.contains('.')
            && let Some(jwts) = &self.jwts
        {
            return Ok(match jwts.cached_identity(token, &self.table, now)? {
                Some(identity) => Credentials::Verified(identity),
                None => Credentials::UnverifiedJwt(token.to_owned()),
            });
        }
        self.table.authenticate(token, now).map(Credentials::Verified).ok_or(Rejection::BadToken)
    }

    /// Completes authentication. The number of calls that wait for JWT verification is limited per client,
    /// and this call counts against `owner`, which identifies the peer by its address.
    pub async fn verify(&self, credentials: Credentials, owner: &Owner) -> Result<Arc<Identity>, Rejection> {
        match credentials {
            Credentials::Verified(identity) => Ok(identity),
            Credentials::UnverifiedJwt(jwt) => {
                self.jwts
                    .as_ref()
                    .ok_or(Rejection::BadToken)?
                    .verify(&jwt, &self.table, owner, self.clock)
                    .await
            }
        }
    }

    /// Aborts the streams of expired tokens. Must be called periodically.
    pub fn abort_expired(&self) {
        self.table.abort_expired((self.clock)());
        if let Some(jwts) = &self.jwts {
            jwts.abort_expired(&self.table, (self.clock)());
        }
    }
}

/// Extracts the token if there is exactly one `authorization` header. The scheme is case-insensitive.
fn bearer_token(headers: &HeaderMap) -> Option<&str> {
    let mut values = headers.get_all(AUTHORIZATION).iter();
    let (Some(value), None) = (values.next(), values.next()) else { return None };
    let (scheme, token) = value.to_str().ok()?.split_once(' ')?;
    let token = token.trim();
    (scheme.eq_ignore_ascii_case("bearer") && !token.is_empty()).then_some(token)
}
