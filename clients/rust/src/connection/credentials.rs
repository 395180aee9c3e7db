//! The credentials of a profile (the client's configuration): TLS certificates and the bearer token.
//!
//! Both may be rotated on disk while the client runs. Certificates are re-read for each new connection, and a
//! token file at most once a second. If a read fails, the last good value stays in use. If the server
//! rejects a credential from a file, [`Renewal`] decides whether to wait for a new one.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use http::HeaderValue;
use quinn::crypto::rustls::QuicClientConfig;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use tokio::time::Instant;
use tokio_rustls::TlsConnector;

use super::client_key;
use super::trust::Verifier;
use crate::error::Origin;
use crate::{Error, Pem, Profile};

/// The least time between two warnings of the same kind.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

pub(crate) struct Certificates {
    profile: Profile,
    last_good: Mutex<TlsSettings>,
    warning: RateLimitedWarning,
}

#[derive(Clone)]
pub(crate) struct TlsSettings {
    pub(crate) http3: Arc<QuicClientConfig>,
    pub(crate) http2: TlsConnector,
}

impl Certificates {
    pub(crate) fn new(profile: &Profile) -> Result<Self, Error> {
        let last_good = Mutex::new(load_tls_settings(profile)?);
        Ok(Self { last_good, profile: profile.clone(), warning: RateLimitedWarning::default() })
    }

    pub(crate) fn current(&self) -> TlsSettings {
        let mut last_good = self.last_good.lock().unwrap_or_else(PoisonError::into_inner);
        match load_tls_settings(&self.profile) {
            Ok(reloaded) => *last_good = reloaded,
            // During a rotation, the new certificate may be written a moment before its key.
            Err(error) => self.warning.log(&format!("{error}; keeping the previous certificates")),
        }
        last_good.clone()
    }
}

fn load_tls_settings(profile: &Profile) -> Result<TlsSettings, Error> {
    let verifier = match &profile.ca {
        Some(ca) => Verifier::trusting(read_certificates("ca", &ca.text("ca")?)?)?,
        None => Verifier::with_roots(system_roots()?)?,
    };
    let config = build_tls_config(verifier, read_client_identity(profile)?)?;
    let with_alpn = |protocol: &[u8]| {
        let mut config = config.clone();
        config.alpn_protocols = vec![protocol.to_vec()];
        Arc::new(config)
    };
    let http3 =
        QuicClientConfig::try_from(with_alpn(b"h3")).map_err(|error| Error::internal(error.to_string()))?;
    Ok(TlsSettings { http3: Arc::new(http3), http2: with_alpn(b"h2").into() })
}

/// Parses the certificates of a profile's field. There must be at least one.
fn read_certificates(field_name: &str, text: &str) -> Result<Vec<CertificateDer<'static>>, Error> {
    // Vault's files lack a final line break, so two of them may be joined in the middle of a line.
    let text = text.replace("----------BEGIN", "-----\n-----BEGIN");
    let certificates = CertificateDer::pem_slice_iter(text.as_bytes())
        .collect::<Result<Vec<_>, _>>()
        .map_err(|error| Error::unusable_pem(field_name, &error))?;
    if certificates.is_empty() {
        return Err(Error::Profile(format!(
            "the profile's `{field_name}` contains no certificate; `openssl x509 -in OLD -out NEW` converts a TRUSTED CERTIFICATE"
        )));
    }
    Ok(certificates)
}

/// The operating system's root certificates. They are read once, because there are hundreds.
fn system_roots() -> Result<rustls::RootCertStore, Error> {
    static ROOTS: std::sync::LazyLock<rustls::RootCertStore> = std::sync::LazyLock::new(|| {
        let mut roots = rustls::RootCertStore::empty();
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        roots
    });
    if ROOTS.is_empty() {
        return Err(Error::Profile(
            "this system has no root certificates; set the profile's `ca` or BBQ_CA_FILE to the server's \
             ca.pem, or to the certificate of the CA that signed the server's tls.certificate"
                .into(),
        ));
    }
    Ok(ROOTS.clone())
}

/// Returns the client's certificate chain and private key as PEM, if the profile has them.
fn read_client_identity(profile: &Profile) -> Result<Option<(String, String)>, Error> {
    let read_pem =
        |pem: &Option<Pem>, field_name: &str| pem.as_ref().map(|pem| pem.text(field_name)).transpose();
    let chain = read_pem(&profile.client_certificate, "client_certificate")?;
    let key = read_pem(&profile.client_key, "client_key")?;
    match (chain, key) {
        (Some(chain), Some(key)) => Ok(Some((chain, key))),
        (None, None) => Ok(None),
        (Some(_), None) | (None, Some(_)) => Err(Error::Profile(
            "the profile needs both `client_certificate` and `client_key`, or neither".into(),
        )),
    }
}

fn build_tls_config(
    verifier: Verifier,
    identity: Option<(String, String)>,
) -> Result<rustls::ClientConfig, Error> {
    let builder = rustls::ClientConfig::builder_with_provider(bbq_http3::crypto_provider())
        .with_safe_default_protocol_versions()
        .map_err(|error| Error::internal(error.to_string()))?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    Ok(match identity {
        None => builder.with_no_client_auth(),
        Some((chain, key)) => {
            let chain = read_certificates("client_certificate", &chain)?;
            let key = client_key::parse(&key)?;
            builder.with_client_auth_cert(chain, key).map_err(|error| match error {
                rustls::Error::InvalidCertificate(_) => {
                    let problem = format!("{error}; issue it as version 3, with a subjectAltName");
                    Error::unusable_pem("client_certificate", &problem)
                }
                _ => Error::unusable_pem("client_certificate", &error),
            })?
        }
    })
}

/// How long a token read from a file is cached.
const TOKEN_CACHE_TIME: Duration = Duration::from_secs(1);

pub(crate) enum TokenSource {
    Fixed(Option<HeaderValue>),
    /// The token file, with the last header value read from it and the time of the last read.
    File(PathBuf, Mutex<(HeaderValue, Instant)>),
}

impl TokenSource {
    pub(crate) fn new(profile: &Profile) -> Result<Self, Error> {
        match (&profile.token, &profile.token_file) {
            (Some(_), Some(_)) => {
                Err(Error::Profile("the profile has both `token` and `token_file`; keep one".into()))
            }
            (None, Some(file)) => {
                Ok(Self::File(file.clone(), Mutex::new((read_token(file)?, Instant::now()))))
            }
            (Some(token), None) => match bearer_header(token) {
                None => Err(Error::Profile(
                    "the profile's `token` has characters that are not allowed in an HTTP header".into(),
                )),
                header => Ok(Self::Fixed(header)),
            },
            (None, None) => Ok(Self::Fixed(None)),
        }
    }

    /// The value of the `authorization` header, if there is a token.
    pub(crate) fn header(&self) -> Option<HeaderValue> {
        match self {
            Self::Fixed(header) => header.clone(),
            Self::File(file, cached) => {
                let mut cached = cached.lock().unwrap_or_else(PoisonError::into_inner);
                if cached.1.elapsed() >= TOKEN_CACHE_TIME {
                    // The file may be missing or empty while it is replaced.
                    *cached = (read_token(file).unwrap_or_else(|_| cached.0.clone()), Instant::now());
                }
                Some(cached.0.clone())
            }
        }
    }

    /// Reads a token file again without waiting for the cache to expire.
    pub(crate) fn reload(&self) {
        let Self::File(file, cached) = self else { return };
        if let Ok(header) = read_token(file) {
            *cached.lock().unwrap_or_else(PoisonError::into_inner) = (header, Instant::now());
        }
    }
}

fn read_token(file: &Path) -> Result<HeaderValue, Error> {
    let token_file_error =
        |reason: String| Error::Profile(format!("cannot use the token file {}: {reason}", file.display()));
    let text = crate::text_file::read(file).map_err(|error| token_file_error(error.to_string()))?;
    let token = Some(text.trim()).filter(|token| !token.is_empty());
    token
        .and_then(bearer_header)
        .ok_or_else(|| token_file_error("it must contain a token on a single line".into()))
}

fn bearer_header(token: &str) -> Option<HeaderValue> {
    let mut value = HeaderValue::from_str(&format!("Bearer {token}")).ok()?;
    value.set_sensitive(true);
    Some(value)
}

/// Decides whether a rejected credential is worth waiting for. It is if it comes from a file, and the server
/// has accepted this client before. Otherwise the rejection is more likely a mistake in the configuration.
pub(crate) struct Renewal {
    /// Whether the credential that identifies the client, which is the token if there is one, is in a file.
    is_identity_in_file: bool,
    is_certificate_in_file: bool,
    was_accepted: AtomicBool,
    warning: RateLimitedWarning,
}

impl Renewal {
    pub(crate) fn new(profile: &Profile) -> Self {
        let is_certificate_in_file = matches!(profile.client_certificate, Some(Pem::File(_)));
        Self {
            is_identity_in_file: profile.token_file.is_some()
                || (profile.token.is_none() && is_certificate_in_file),
            is_certificate_in_file,
            was_accepted: AtomicBool::new(false),
            warning: RateLimitedWarning::default(),
        }
    }

    pub(crate) fn record_accepted(&self) {
        // Every call passes here, and a store would make their threads contend for the cache line.
        if !self.was_accepted() {
            self.was_accepted.store(true, Ordering::Relaxed);
        }
    }

    pub(crate) fn was_accepted(&self) -> bool {
        self.was_accepted.load(Ordering::Relaxed)
    }

    /// Whether `error` may be cured by a renewed certificate, which only a new connection would present.
    pub(crate) fn needs_new_connection_after(&self, error: &Error) -> bool {
        self.is_certificate_in_file && matches!(error, Error::Unauthenticated(_))
    }

    /// Whether to retry after `error` in the hope of a renewed credential. If so, logs a warning.
    pub(crate) fn is_awaited_after(&self, error: &Error) -> bool {
        if proves_acceptance(error) {
            self.record_accepted();
        }
        let is_in_file = match error {
            _ if error.origin() == Origin::ClientCertificate => self.is_certificate_in_file,
            Error::Unauthenticated(_) => self.is_identity_in_file,
            _ => false,
        };
        let is_awaited = is_in_file && self.was_accepted();
        if is_awaited {
            self.warning.log(&format!("waiting for the credential to be renewed in its file: {error}"));
        }
        is_awaited
    }
}

/// Whether the server sends `error` only to a client that it has authenticated.
fn proves_acceptance(error: &Error) -> bool {
    match error {
        Error::NotFound(_) | Error::AlreadyExists(_) => true,
        Error::PermissionDenied(_) => error.origin() != Origin::ProxyDenial,
        _ => matches!(error.reason(), Some("TOKEN_EXPIRED" | "TOKEN_REVOKED")),
    }
}

/// A warning that is logged at most once in `WARNING_INTERVAL`.
#[derive(Default)]
struct RateLimitedWarning(Mutex<Option<Instant>>);

impl RateLimitedWarning {
    fn log(&self, message: &str) {
        let mut logged_at = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if logged_at.is_none_or(|logged_at| logged_at.elapsed() >= WARNING_INTERVAL) {
            *logged_at = Some(Instant::now());
            crate::warnings::warn(message);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_byte_order_mark_is_not_part_of_the_token() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "\u{feff}secret\r\n").unwrap();
        assert_eq!(read_token(file.path()).unwrap(), "Bearer secret");
    }
}
