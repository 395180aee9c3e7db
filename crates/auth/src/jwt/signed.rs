//! The compact form of a JWT (RFC 7515): a header, the claims and a signature.
//!
//! Invariant: the claims are available only through a key that has signed them.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use jsonwebtoken::Algorithm;
use serde::Deserialize;
use serde_json::Value;

use super::keys::{IssuerKey, parse_algorithm};

pub(super) const MALFORMED: &str = "it is malformed, or not signed with RSA, ES256, ES384 or Ed25519";

/// A JWT whose signature is not verified yet.
pub(super) struct SignedJwt<'a> {
    pub(super) algorithm: Algorithm,
    pub(super) key_id: Option<String>,
    /// The encoded header and claims.
    message: &'a str,
    claims: &'a str,
    signature: Vec<u8>,
}

#[derive(Deserialize)]
struct Header {
    alg: String,
    kid: Option<String>,
    /// Extensions that a verifier must understand. This one understands none.
    crit: Option<Value>,
}

impl<'a> SignedJwt<'a> {
    /// `None` if it is malformed.
    pub(super) fn parse(jwt: &'a str) -> Option<Self> {
        let (message, signature) = jwt.rsplit_once('.')?;
        let (header, claims) = message.split_once('.')?;
        let Header { alg, kid, crit } = serde_json::from_slice(&BASE64.decode(header).ok()?).ok()?;
        if crit.is_some() {
            return None;
        }
        let algorithm = parse_algorithm(&alg)?;
        Some(Self { algorithm, key_id: kid, message, claims, signature: BASE64.decode(signature).ok()? })
    }

    /// The claims, if `key` has signed them. They are `null` if they are not JSON.
    pub(super) fn claims(&self, key: &IssuerKey) -> Option<Value> {
        key.has_signed(self.algorithm, self.message.as_bytes(), &self.signature).then(|| {
            serde_json::from_slice(&BASE64.decode(self.claims).unwrap_or_default()).unwrap_or_default()
        })
    }
}
