//! Parses the profile's `client_key`. For a key that the TLS library cannot use, the error has the `openssl`
//! command that helps, because the library gives the same message for every such key.

use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;

use crate::Error;

const ENCRYPTION_MARKS: [&str; 2] = ["BEGIN ENCRYPTED PRIVATE KEY", "Proc-Type: 4,ENCRYPTED"];
/// The object identifiers of P-256 and P-384 in DER (RFC 5480).
const SUPPORTED_CURVES: [&[u8]; 2] =
    [b"\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07", b"\x06\x05\x2b\x81\x04\x00\x22"];

pub(super) fn parse(text: &str) -> Result<PrivateKeyDer<'static>, Error> {
    let unusable = |problem: &str| Err(Error::Profile(format!("the profile's `client_key` {problem}")));
    if ENCRYPTION_MARKS.iter().any(|mark| text.contains(mark)) {
        return unusable("is encrypted; decrypt it with `openssl pkey -in KEY -out NEW_KEY`");
    }
    let key = PrivateKeyDer::from_pem_slice(text.as_bytes())
        .map_err(|error| Error::unusable_pem("client_key", &error))?;
    if bbq_http3::crypto_provider().key_provider.load_private_key(key.clone_key()).is_ok() {
        return Ok(key);
    }
    let names_curve = |curve: &[u8]| key.secret_der().windows(curve.len()).any(|window| window == curve);
    if SUPPORTED_CURVES.into_iter().any(names_curve) {
        return unusable(
            "lacks its public key, as keytool's EC keys do; add that with `openssl ec -in KEY -out NEW_KEY`",
        );
    }
    unusable(
        "must be ECDSA P-256 or P-384, Ed25519, or RSA of 2048 to 4096 bits; get a certificate for a new key \
         from `openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out NEW_KEY`",
    )
}
