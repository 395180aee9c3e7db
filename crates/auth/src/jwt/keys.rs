//! An issuer's public keys (JWKS, RFC 7517), and signature verification with ring.
//!
//! Invariants: only asymmetric signing keys are accepted, and the server never signs a JWT.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::{URL_SAFE_NO_PAD, URL_SAFE_NO_PAD_INDIFFERENT};
use jsonwebtoken::jwk::{AlgorithmParameters, EllipticCurve, Jwk, KeyOperations, PublicKeyUse};
use jsonwebtoken::{Algorithm, DecodingKey, DecodingKeyKind};
use ring::signature;
use ring::signature::{RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm};
use serde::Deserialize;

/// The size of the smallest RSA modulus that ring accepts.
const MODULUS_BYTES_MIN: usize = 2048 / 8;

/// The keys that may sign JWTs.
#[derive(Debug, Default, PartialEq)]
pub struct KeySet(Vec<Arc<IssuerKey>>);

#[derive(Debug)]
pub(super) struct IssuerKey {
    jwk: Jwk,
    decoding_key: DecodingKey,
    /// The only algorithm that the key may be used with, if it names one.
    algorithm: Option<Algorithm>,
}

impl KeySet {
    /// Parses a JWKS, skipping the keys that cannot verify a JWT, such as symmetric keys and encryption keys.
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

    /// The keys that may have signed a JWT with this `kid`. Several keys can share one, and both sides may omit it.
    pub(super) fn candidates(&self, id: Option<&str>) -> Vec<Arc<IssuerKey>> {
        let fits = |key: &&Arc<IssuerKey>| id.zip(key.id()).is_none_or(|(wanted, own)| wanted == own);
        self.0.iter().filter(fits).cloned().collect()
    }

    pub(super) fn contains(&self, key: &Arc<IssuerKey>) -> bool {
        self.0.contains(key)
    }
}

/// RFC 9864 names EdDSA by its curve.
pub(super) fn parse_algorithm(name: &str) -> Option<Algorithm> {
    if name == "Ed25519" { Some(Algorithm::EdDSA) } else { name.parse().ok() }
}

/// Writes a key's numbers as RFC 7518 prescribes. Issuers add padding, and add or drop leading zeros.
fn normalize_numbers(fields: &mut serde_json::Map<String, serde_json::Value>) -> Option<()> {
    let length = match fields.get("crv").and_then(serde_json::Value::as_str) {
        Some("P-256" | "Ed25519") => 32,
        Some("P-384") => 48,
        _ => 0,
    };
    for (_, number) in fields.iter_mut().filter(|(name, _)| ["n", "e", "x", "y"].contains(&name.as_str())) {
        let bytes = URL_SAFE_NO_PAD_INDIFFERENT.decode(number.as_str()?).ok()?;
        let digits: Vec<u8> = bytes.into_iter().skip_while(|&byte| byte == 0).collect();
        *number = URL_SAFE_NO_PAD
            .encode([vec![0; usize::saturating_sub(length, digits.len())], digits].concat())
            .into();
    }
    Some(())
}

impl IssuerKey {
    fn parse(mut jwk: serde_json::Value) -> Option<Self> {
        let fields = jwk.as_object_mut()?;
        fields.retain(|_, value| !value.is_null() && value != "");
        normalize_numbers(fields)?;
        let algorithm = match fields.remove("alg") {
            None => None,
            Some(name) => Some(parse_algorithm(name.as_str()?)?),
        };
        let jwk: Jwk = serde_json::from_value(jwk).ok()?;
        let decoding_key = DecodingKey::from_jwk(&jwk).ok()?;
        let is_supported = match (&jwk.algorithm, decoding_key.kind()) {
            (_, DecodingKeyKind::RsaModulusExponent { n, .. }) => n.len() >= MODULUS_BYTES_MIN,
            (AlgorithmParameters::EllipticCurve(key), _) => key.curve != EllipticCurve::P521,
            (AlgorithmParameters::OctetKeyPair(_), _) => true,
            _ => false,
        };
        let is_for_signatures = jwk.common.public_key_use != Some(PublicKeyUse::Encryption)
            && jwk.common.key_operations.as_ref().is_none_or(|all| {
                all.is_empty() || all.contains(&KeyOperations::Verify) || all.contains(&KeyOperations::Sign)
            });
        (is_supported && is_for_signatures).then_some(Self { jwk, decoding_key, algorithm })
    }

    pub(super) fn id(&self) -> Option<&str> {
        self.jwk.common.key_id.as_deref()
    }

    /// Checks the JWT's `alg` against the key, which prevents algorithm confusion attacks.
    pub(super) fn allows_algorithm(&self, algorithm: Algorithm) -> bool {
        self.decoding_key.family().algorithms().contains(&algorithm)
            && self.algorithm.is_none_or(|declared| declared == algorithm)
    }

    pub(super) fn has_signed(&self, algorithm: Algorithm, message: &[u8], signature_bytes: &[u8]) -> bool {
        if !self.allows_algorithm(algorithm) {
            return false;
        }
        let verified = match self.decoding_key.kind() {
            DecodingKeyKind::RsaModulusExponent { n, e } => {
                let parameters = match algorithm {
                    Algorithm::RS256 => &signature::RSA_PKCS1_2048_8192_SHA256,
                    Algorithm::RS384 => &signature::RSA_PKCS1_2048_8192_SHA384,
                    Algorithm::RS512 => &signature::RSA_PKCS1_2048_8192_SHA512,
                    Algorithm::PS256 => &signature::RSA_PSS_2048_8192_SHA256,
                    Algorithm::PS384 => &signature::RSA_PSS_2048_8192_SHA384,
                    Algorithm::PS512 => &signature::RSA_PSS_2048_8192_SHA512,
                    _ => return false,
                };
                RsaPublicKeyComponents { n, e }.verify(parameters, message, signature_bytes)
            }
            DecodingKeyKind::SecretOrDer(point) => {
                let curve: &dyn VerificationAlgorithm = match algorithm {
                    Algorithm::ES256 => &signature::ECDSA_P256_SHA256_FIXED,
                    Algorithm::ES384 => &signature::ECDSA_P384_SHA384_FIXED,
                    Algorithm::EdDSA => &signature::ED25519,
                    _ => return false,
                };
                UnparsedPublicKey::new(curve, point).verify(message, signature_bytes)
            }
        };
        verified.is_ok()
    }
}

impl PartialEq for IssuerKey {
    fn eq(&self, other: &Self) -> bool {
        self.jwk == other.jwk && self.algorithm == other.algorithm
    }
}
