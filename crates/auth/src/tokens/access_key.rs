//! Access keys, which sign SQS requests with an HMAC. The server must therefore know their secrets.
//!
//! An access key ID is `BBQ`, the token's ID and 128 random bits, in upper-case hexadecimal. Like a bearer
//! secret, it is stored only as a hash. The secret access key is HMAC-SHA-256 of the access key ID, keyed with
//! a random salt that the token's row holds. Both consist of letters and digits, because they appear in URLs.
//!
//! Invariant: neither a token's row, which every backup has, nor an access key ID, which clients log, is enough
//! to sign a request.

use std::fmt;
use std::sync::Arc;

use ring::hmac;
use serde::{Deserialize, Serialize};

use crate::identity::Identity;

pub(super) const ID_CHARACTERS: usize = 12;

const PREFIX: &str = "BBQ";
const RANDOM_BYTES: usize = 16;

/// The stored part of an access key.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AccessKey {
    /// The namespace of the key's queues; empty for the default namespace.
    pub namespace: String,
    #[serde(with = "hex")]
    salt: [u8; 32],
}

/// The secret that verifies a signature, and the identity of its signer.
#[derive(Clone, Debug)]
pub struct SigningKey {
    pub identity: Arc<Identity>,
    pub namespace: String,
    /// The secret access key.
    pub secret: Secret,
}

impl AccessKey {
    /// Returns a new key for a token, and its access key ID.
    pub(super) fn generate(token_id: &str, namespace: &str) -> (Self, String) {
        let random = hex::encode_upper(rand::random::<[u8; RANDOM_BYTES]>());
        let key = Self { namespace: namespace.to_owned(), salt: rand::random() };
        (key, format!("{PREFIX}{}{random}", token_id.to_ascii_uppercase()))
    }

    /// Derives the secret access key.
    #[must_use]
    pub fn secret(&self, access_key_id: &str) -> String {
        hex::encode(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &self.salt), access_key_id.as_bytes()))
    }
}

impl fmt::Debug for AccessKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AccessKey").field("namespace", &self.namespace).finish_non_exhaustive()
    }
}

/// Extracts the token ID from a well-formed access key ID.
pub fn token_id_of(access_key_id: &str) -> Option<String> {
    let (id, random) = access_key_id.strip_prefix(PREFIX)?.split_at_checked(ID_CHARACTERS)?;
    (random.len() == 2 * RANDOM_BYTES).then(|| id.to_ascii_lowercase())
}

/// A bearer secret, or the ID of an access key. Its `Debug` output is redacted.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(pub(super) String);

impl Secret {
    /// The text to send as `authorization: Bearer <text>`.
    #[must_use]
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}
