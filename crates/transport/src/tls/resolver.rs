//! Holds the server's current certificate, which can be replaced while the server runs.
//!
//! Invariant: a certificate replaces the current one only after it has been checked against its key.

use std::sync::{Arc, PoisonError, RwLock};

use bbq_http3::crypto_provider;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

use super::error::IdentityError;
use super::pem::{self, CertificateFiles};

/// Supplies each handshake with the most recent certificate.
#[derive(Debug, Default)]
pub struct ReloadingResolver {
    /// The operator's files; `None` for a generated certificate.
    files: Option<CertificateFiles>,
    current: RwLock<Option<Arc<CertifiedKey>>>,
}

impl ReloadingResolver {
    /// Reads both files and checks that they belong together.
    pub(super) fn load(files: &CertificateFiles) -> Result<Self, IdentityError> {
        let resolver = Self { files: Some(files.clone()), current: RwLock::default() };
        resolver.reload().map(|()| resolver)
    }

    /// Reads both files again. After an error, the current certificate stays in use.
    pub(super) fn reload(&self) -> Result<(), IdentityError> {
        if let Some(CertificateFiles { certificate, key }) = &self.files {
            let chain = pem::read_certificates(certificate)?;
            self.present(pem::load_certified_key(chain, certificate, key, &crypto_provider())?);
        }
        Ok(())
    }

    /// Uses `certified` from the next handshake on.
    pub(super) fn present(&self, certified: Arc<CertifiedKey>) {
        *self.current.write().unwrap_or_else(PoisonError::into_inner) = Some(certified);
    }

    /// The certificate and key in use; `None` on a member that has none yet.
    #[must_use]
    pub fn current(&self) -> Option<Arc<CertifiedKey>> {
        self.current.read().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl ResolvesServerCert for ReloadingResolver {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.current()
    }
}
