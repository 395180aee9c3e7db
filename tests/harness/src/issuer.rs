//! A JWT issuer with one Ed25519 key.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use serde_json::{Value, json};

pub struct JwtIssuer {
    id: &'static str,
    key: Ed25519KeyPair,
    /// The default `exp`, in seconds since the Unix epoch.
    expiry: u64,
}

impl JwtIssuer {
    /// Its JWTs are valid for the next twelve hours.
    pub fn new(id: &'static str) -> Self {
        Self::at(id, std::time::UNIX_EPOCH.elapsed().unwrap().as_secs())
    }

    /// Like [`Self::new`], at a time in seconds since the Unix epoch.
    pub fn at(id: &'static str, now: u64) -> Self {
        let key = Ed25519KeyPair::from_seed_unchecked(&rand::random::<[u8; 32]>()).unwrap();
        Self { id, key, expiry: now + 12 * 3600 }
    }

    pub fn jwks(&self) -> String {
        let x = BASE64.encode(self.key.public_key());
        json!({ "keys": [{ "kty": "OKP", "crv": "Ed25519", "kid": self.id, "x": x }] }).to_string()
    }

    /// Signs a JWT that lets the subject `mail` manage all queues. `changes` overrides claims; `null` removes
    /// one.
    pub fn sign(&self, changes: &Value) -> String {
        self.sign_as("EdDSA", changes)
    }

    pub fn sign_as(&self, algorithm: &str, changes: &Value) -> String {
        self.sign_with_header(&json!({ "alg": algorithm, "kid": self.id }), changes)
    }

    pub fn sign_with_header(&self, header: &Value, changes: &Value) -> String {
        let mut claims = json!({
            "iss": "issuer", "aud": "bbq", "sub": "mail", "exp": self.expiry, "bbq_grants": "manage",
        });
        let all = claims.as_object_mut().unwrap();
        all.extend(changes.as_object().unwrap().clone());
        all.retain(|_, value| !value.is_null());
        let parts = [header, &claims];
        let message = parts.map(|part| BASE64.encode(part.to_string())).join(".");
        format!("{message}.{}", BASE64.encode(self.key.sign(message.as_bytes())))
    }
}
