//! Reads certificates, revocation lists and private keys from PEM files (RFC 7468).
//!
//! Every error names the file. A file without the expected kind of section is an error, not an empty list.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rustls::RootCertStore;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::{self, PemObject as _};
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;

use super::error::IdentityError;
use super::x509;

const SECTION_START: &str = "-----BEGIN ";
const ENCRYPTED_KEY: &str = "the key is encrypted; `openssl pkey -in OLD -out NEW` removes the passphrase";
pub(super) const VERSION_1: &str = "is of version 1, and so has no names; issue it with a subjectAltName, as `openssl x509 -req -extfile` does";
/// Says which private keys ring can load.
pub(super) const KEY_ADVICE: &str = "it must be unencrypted, and RSA of 2048 to 4096 bits, P-256, P-384 or Ed25519, so \
    replace one on P-521. An EC key from keytool lacks its public part, which `openssl ec -in OLD -out NEW` adds";

/// Reads all certificates in a file. Fails if there are none.
///
/// # Errors
/// If the file cannot be read, or is not PEM.
pub fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, IdentityError> {
    let text = read_pem_file(path)?;
    let parsed: Result<Vec<_>, pem::Error> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
    let certificates = parsed.map_err(|error| not_pem(path, &error))?;
    if certificates.is_empty() {
        return Err(IdentityError::NoCertificate { path: path.to_owned() });
    }
    Ok(certificates)
}

/// Encodes certificates as consecutive PEM sections.
pub(super) fn encode_certificates<'a>(
    certificates: impl IntoIterator<Item = &'a CertificateDer<'static>>,
) -> String {
    let mut text = String::new();
    for certificate in certificates {
        text.push_str("-----BEGIN CERTIFICATE-----\n");
        // 48 bytes make a line of 64 characters.
        for line in certificate.chunks(48) {
            STANDARD.encode_string(line, &mut text);
            text.push('\n');
        }
        text.push_str("-----END CERTIFICATE-----\n");
    }
    text
}

/// Builds a trust store from certificates that were read from `path`.
pub(super) fn build_root_store(
    path: &Path,
    certificates: &[CertificateDer<'_>],
) -> Result<Arc<RootCertStore>, IdentityError> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates {
        roots.add(certificate.clone()).map_err(|error| IdentityError::unusable(path, &error))?;
    }
    Ok(Arc::new(roots))
}

/// Reads all revocation lists in a file. Fails if there are none.
pub(super) fn read_revocation_lists(
    path: &Path,
) -> Result<Vec<CertificateRevocationListDer<'static>>, IdentityError> {
    let text = read_pem_file(path)?;
    // The parser skips a section that does not begin a line, and drops one that has no end. An older list would then
    // apply, so each section is parsed on its own.
    let mut lists = Vec::new();
    for rest in text.split(SECTION_START).skip(1) {
        for list in CertificateRevocationListDer::pem_slice_iter(format!("{SECTION_START}{rest}").as_bytes())
        {
            lists.push(list.map_err(|error| not_pem(path, &error))?);
        }
    }
    if lists.is_empty() {
        let reason = "contains no revocation list; it must have a `-----BEGIN X509 CRL-----` section";
        return Err(IdentityError::unusable(path, &reason));
    }
    Ok(lists)
}

/// Reads the first private key in a file.
pub(super) fn read_private_key(path: &Path) -> Result<PrivateKeyDer<'static>, IdentityError> {
    let text = read_pem_file(path)?;
    PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|error| match error {
        _ if text.contains("ENCRYPTED") => IdentityError::unusable(path, &ENCRYPTED_KEY),
        pem::Error::NoItemsFound => IdentityError::NoKey { path: path.to_owned() },
        other => not_pem(path, &other),
    })
}

/// Reads a file that must have at least one PEM section.
fn read_pem_file(path: &Path) -> Result<String, IdentityError> {
    let text = bbq_os::text_file::read_pem(path).map_err(|source| match source.kind() {
        io::ErrorKind::InvalidData => {
            IdentityError::NotPem { path: path.to_owned(), reason: source.to_string() }
        }
        io::ErrorKind::NotFound => IdentityError::Missing { path: path.to_owned() },
        _ => IdentityError::Io { path: path.to_owned(), source },
    })?;
    if !text.contains(SECTION_START) {
        return Err(IdentityError::NotPem { path: path.to_owned(), reason: "no section found".to_owned() });
    }
    Ok(text)
}

fn not_pem(path: &Path, error: &pem::Error) -> IdentityError {
    let reason = match error {
        pem::Error::MissingSectionEnd { .. } => {
            "a section has no `-----END` line; copy the file again".to_owned()
        }
        _ => error.to_string(),
    };
    IdentityError::NotPem { path: path.to_owned(), reason }
}

/// Loads the key at `key_path` and checks that it matches `chain`, which was read from `certificate_path`.
pub(super) fn load_certified_key(
    chain: Vec<CertificateDer<'static>>,
    certificate_path: &Path,
    key_path: &Path,
    provider: &CryptoProvider,
) -> Result<Arc<CertifiedKey>, IdentityError> {
    let signer = provider
        .key_provider
        .load_private_key(read_private_key(key_path)?)
        .map_err(|_| IdentityError::unusable(key_path, &format!("the key cannot be used; {KEY_ADVICE}")))?;
    if chain.first().is_some_and(|leaf| x509::is_version_1(leaf)) {
        return Err(IdentityError::unusable(certificate_path, &format!("the certificate {VERSION_1}")));
    }
    let certified = CertifiedKey::new(chain, signer);
    match certified.keys_match() {
        Ok(()) | Err(rustls::Error::InconsistentKeys(rustls::InconsistentKeys::Unknown)) => {
            Ok(Arc::new(certified))
        }
        Err(rustls::Error::InconsistentKeys(_)) => Err(IdentityError::KeyMismatch {
            certificate: certificate_path.to_owned(),
            key: key_path.to_owned(),
        }),
        Err(error) => Err(IdentityError::unusable(certificate_path, &error)),
    }
}

/// The paths of a server certificate and its key.
#[derive(Clone, Debug)]
pub struct CertificateFiles {
    /// The PEM file with the server's certificate, followed by its intermediates.
    pub certificate: PathBuf,
    /// The PEM file with the private key of the first certificate.
    pub key: PathBuf,
}
