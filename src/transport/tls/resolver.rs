//! Holds the server's current certificate, which can be replaced while the server runs.
//!
//! Invariant: a certificate replaces the current one only after it has been read and checked against its key.

use std::sync::{Arc, PoisonError, RwLock};

use rustls::SignatureScheme;
use rustls::client::ResolvesClientCert;
use rustls::crypto::CryptoProvider;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

use super::{CertificateFiles, GeneratedFiles, IdentityError, pem};

/// Supplies each handshake with the most recently loaded certificate.
#[derive(Debug)]
pub struct ReloadingResolver {
    files: CertificateFiles,
    provider: Arc<CryptoProvider>,
    current: RwLock<Arc<CertifiedKey>>,
}

impl ReloadingResolver {
    /// Reads both files and checks that they belong together.
    pub fn load(files: &CertificateFiles, provider: Arc<CryptoProvider>) -> Result<Self, IdentityError> {
        let current = RwLock::new(read_certified_key(files, &provider)?);
        Ok(Self { files: files.clone(), provider, current })
    }

    /// Reads both files again and uses them from the next handshake on.
    ///
    /// # Errors
    /// See [`IdentityError`]. The current certificate then stays in use.
    pub fn reload(&self) -> Result<(), IdentityError> {
        let reloaded = read_certified_key(&self.files, &self.provider)?;
        *self.current.write().unwrap_or_else(PoisonError::into_inner) = reloaded;
        Ok(())
    }

    /// The certificate and key in use.
    #[must_use]
    pub fn current(&self) -> Arc<CertifiedKey> {
        Arc::clone(&self.current.read().unwrap_or_else(PoisonError::into_inner))
    }
}

impl ResolvesServerCert for ReloadingResolver {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.current())
    }
}

/// A node presents the same certificate when it connects to another node.
impl ResolvesClientCert for ReloadingResolver {
    fn resolve(&self, _issuers: &[&[u8]], _schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.current())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

fn read_certified_key(
    files: &CertificateFiles,
    provider: &CryptoProvider,
) -> Result<Arc<CertifiedKey>, IdentityError> {
    match GeneratedFiles::from_server_files(files) {
        Some(set) => set.read(provider),
        None => pem::load_certified_key(
            pem::read_certificates(&files.certificate)?,
            &files.certificate,
            &files.key,
            provider,
        ),
    }
}
