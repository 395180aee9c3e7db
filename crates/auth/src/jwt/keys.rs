//! An issuer's public keys (JWKS, RFC 7517), and signature verification with ring.
//!
//! Invariants: only asymmetric signing keys are accepted, and the server never signs a JWT.

use std::sync::Arc;

use jsonwebtoken::crypto::{CryptoProvider, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::jwk::{Jwk, PublicKeyUse};
use jsonwebtoken::signature::{Error, Verifier};
use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey, DecodingKeyKind};
use ring::signature;
use ring::signature::{RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm};
use serde::Deserialize;

/// The keys that may sign JWTs.
#[derive(Debug, Default, PartialEq)]
pub struct KeySet(Vec<Arc<IssuerKey>>);

#[derive(Debug)]
pub(super) struct IssuerKey {
    jwk: Jwk,
    pub(super) decoding_key: DecodingKey,
}

impl KeySet {
    /// Parses a JWKS, skipping symmetric keys, encryption keys and unknown key types.
    pub fn parse(jwks: &[u8]) -> serde_json::Result<Self> {
        #[derive(Deserialize)]
        struct Jwks {
            keys: Vec<serde_json::Value>,
        }
        let Jwks { keys } = serde_json::from_slice(jwks)?;
        Ok(Self(keys.into_iter().filter_map(IssuerKey::parse).map(Arc::new).collect()))
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Finds a key by `kid`, which is optional if the set has only one key.
    pub(super) fn find(&self, id: Option<&str>) -> Option<Arc<IssuerKey>> {
        match (&self.0[..], id) {
            ([only], None) => Some(Arc::clone(only)),
            (all, _) => all.iter().find(|key| key.jwk.common.key_id.as_deref() == id).cloned(),
        }
    }

    pub(super) fn contains(&self, key: &Arc<IssuerKey>) -> bool {
        self.0.contains(key)
    }
}

impl IssuerKey {
    fn parse(jwk: serde_json::Value) -> Option<Self> {
        let jwk: Jwk = serde_json::from_value(jwk).ok()?;
        let decoding_key =
            DecodingKey::from_jwk(&jwk).ok().filter(|key| key.family() != AlgorithmFamily::Hmac)?;
        (jwk.common.public_key_use != Some(PublicKeyUse::Encryption)).then_some(Self { jwk, decoding_key })
    }

    /// Checks the JWT's `alg` against the key, which prevents algorithm confusion attacks.
    pub(super) fn allows_algorithm(&self, algorithm: Algorithm) -> bool {
        let declared_algorithm = self.jwk.common.key_algorithm.as_ref();
        self.decoding_key.family().algorithms().contains(&algorithm)
            && declared_algorithm.is_none_or(|declared| declared.to_string().parse().ok() == Some(algorithm))
    }
}

impl PartialEq for IssuerKey {
    fn eq(&self, other: &Self) -> bool {
        self.jwk == other.jwk
    }
}

static RING_PROVIDER: CryptoProvider = CryptoProvider {
    signer_factory: |_, _| Err(ErrorKind::InvalidAlgorithm.into()),
    verifier_factory: |algorithm, key| Ok(Box::new(RingVerifier(*algorithm, key.clone()))),
    // Only needed to export keys.
    key_utils: KeyUtils::new_unimplemented(),
};

/// Installs ring as `jsonwebtoken`'s crypto provider.
pub(super) fn install_crypto_provider() {
    // This fails only if a provider is already installed.
    _ = RING_PROVIDER.install_default();
}

struct RingVerifier(Algorithm, DecodingKey);

impl JwtVerifier for RingVerifier {
    fn algorithm(&self) -> Algorithm {
        self.0
    }
}

impl Verifier<Vec<u8>> for RingVerifier {
    fn verify(&self, message: &[u8], signature_bytes: &Vec<u8>) -> Result<(), Error> {
        let verified = match self.1.kind() {
            DecodingKeyKind::RsaModulusExponent { n, e } => {
                let parameters = match self.0 {
                    Algorithm::RS256 => &signature::RSA_PKCS1_2048_8192_SHA256,
                    Algorithm::RS384 => &signature::RSA_PKCS1_2048_8192_SHA384,
                    Algorithm::RS512 => &signature::RSA_PKCS1_2048_8192_SHA512,
                    Algorithm::PS256 => &signature::RSA_PSS_2048_8192_SHA256,
                    Algorithm::PS384 => &signature::RSA_PSS_2048_8192_SHA384,
                    Algorithm::PS512 => &signature::RSA_PSS_2048_8192_SHA512,
                    _ => return Err(Error::new()),
                };
                // Some issuers add a leading zero byte to the modulus, which ring rejects.
                let n = n.strip_prefix(&[0]).unwrap_or(n);
                RsaPublicKeyComponents { n, e: e.as_slice() }.verify(parameters, message, signature_bytes)
            }
            DecodingKeyKind::SecretOrDer(point) => {
                let curve: &dyn VerificationAlgorithm = match self.0 {
                    Algorithm::ES256 => &signature::ECDSA_P256_SHA256_FIXED,
                    Algorithm::ES384 => &signature::ECDSA_P384_SHA384_FIXED,
                    Algorithm::EdDSA => &signature::ED25519,
                    _ => return Err(Error::new()),
                };
                UnparsedPublicKey::new(curve, point).verify(message, signature_bytes)
            }
        };
        verified.map_err(|_| Error::new())
    }
}
