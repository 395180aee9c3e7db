//! The server's TLS identity, and the rustls configuration of each listener.
//!
//! Invariants:
//! - A certificate in use matches its key. A generated one also has a valid signature from its CA.
//! - After a failed reload, the old certificate stays in use.
//! - Private keys that the server writes have mode 0600.

mod clients;
mod generate;
mod pem;
mod resolver;
#[cfg(test)]
mod tests;
mod x509;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use clients::ReloadingClientVerifier;
pub use clients::{ClientAuth, ClientAuthConfig};
pub use generate::{
    CertificateSet, GENERATED_ADVICE, GeneratedFiles, generate_if_absent, install, issue, renew,
    verify_generated,
};
pub use resolver::ReloadingResolver;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::CertificateDer;
use rustls::server::NoServerSessionStorage;
use rustls::server::danger::ClientCertVerifier as _;
use rustls::version::{TLS12, TLS13};
use tokio_util::task::AbortOnDropHandle;

use super::peer::PeerInfo;
use super::slots::ConnectionSlot;

/// A certificate, a key or their directory cannot be used. Each message names the file.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    #[error("{path}: no such file; correct the path, or let the server generate its own certificate")]
    Missing { path: PathBuf },
    /// The file exists but cannot be read or written.
    #[error("{path}: {source}")]
    Io {
        /// The file or directory.
        path: PathBuf,
        source: std::io::Error,
    },
    /// The file is not PEM, or its base64 is damaged.
    #[error("{path}: not a PEM file ({reason}); it must contain `-----BEGIN ...-----` sections")]
    NotPem {
        path: PathBuf,
        /// The parser's error message.
        reason: String,
    },
    #[error("{path}: contains no certificate; it must have a `-----BEGIN CERTIFICATE-----` section")]
    NoCertificate { path: PathBuf },
    /// The file is PEM and holds no private key.
    #[error("{path}: contains no private key; it must have a `-----BEGIN PRIVATE KEY-----` section")]
    NoKey { path: PathBuf },
    /// The certificate or key does not parse, or its kind is not supported.
    #[error("{path}: {reason}")]
    Unusable {
        path: PathBuf,
        /// The parser's error message.
        reason: String,
    },
    #[error("{key}: does not match the first certificate in {certificate}")]
    KeyMismatch {
        /// The certificate's file.
        certificate: PathBuf,
        /// The key's file.
        key: PathBuf,
    },
    /// Some of the generated certificate files are missing, and regenerating them would overwrite the rest.
    #[error(
        "{directory}: has {present} but not {absent}; restore the missing file, or move the other \
         certificate files away so that the server generates new ones"
    )]
    Incomplete { directory: PathBuf, present: &'static str, absent: &'static str },
    /// A generated file is corrupt or has been replaced.
    #[error("{reason}; {GENERATED_ADVICE}")]
    Damaged {
        path: PathBuf,
        /// The problem, including the file's name.
        reason: String,
    },
    #[error("cannot generate a certificate: {0}")]
    Generate(#[from] rcgen::Error),
}

impl IdentityError {
    fn unusable(path: &Path, reason: &dyn std::fmt::Display) -> Self {
        Self::Unusable { path: path.to_owned(), reason: reason.to_string() }
    }
}

/// The paths of a server certificate and its key.
#[derive(Clone, Debug)]
pub struct CertificateFiles {
    /// The PEM file with the server's certificate, followed by its intermediates.
    pub certificate: PathBuf,
    /// The PEM file with the private key of the first certificate.
    pub key: PathBuf,
    /// The PEM file of the CA, if the server generated this certificate. The signatures are then verified on
    /// every read.
    pub generated_ca: Option<PathBuf>,
}

/// The server's certificates and the CAs trusted for clients. Clones share them, and see each reload.
#[derive(Clone, Debug)]
pub struct ServerIdentity {
    /// The certificate presented to clients.
    resolver: Arc<ReloadingResolver>,
    /// The certificate presented to other nodes, and the path of the cluster's CA.
    node: Option<(Arc<ReloadingResolver>, PathBuf)>,
    clients: Option<Arc<ReloadingClientVerifier>>,
}

impl ServerIdentity {
    /// Loads and checks all files.
    ///
    /// # Errors
    /// See [`IdentityError`]: it names the file.
    pub fn load(files: &CertificateFiles) -> Result<Self, IdentityError> {
        let resolver = Arc::new(ReloadingResolver::load(files, provider())?);
        let node = files.generated_ca.clone().map(|ca| (Arc::clone(&resolver), ca));
        Ok(Self { resolver, node, clients: None })
    }

    /// Presents the certificate in `files` to clients. Other nodes still get the certificate from
    /// [`Self::load`].
    pub fn with_public_certificate(self, files: &CertificateFiles) -> Result<Self, IdentityError> {
        Ok(Self { resolver: Self::load(files)?.resolver, ..self })
    }

    /// Verifies client certificates as `config` specifies, unless `config.auth` is [`ClientAuth::Off`].
    pub fn with_client_auth(self, config: ClientAuthConfig) -> Result<Self, IdentityError> {
        if config.auth == ClientAuth::Off {
            return Ok(self);
        }
        let cluster_cas = self.node.as_ref().map(|(_, ca)| pem::read_certificates(ca)).transpose()?;
        Ok(Self {
            clients: Some(Arc::new(ReloadingClientVerifier::load(config, cluster_cas.unwrap_or_default())?)),
            ..self
        })
    }

    /// Reads all files again. New connections get the new certificate.
    ///
    /// # Errors
    /// The first error. A certificate or trust store that cannot be read stays as it was, and the others are
    /// still reloaded.
    pub fn reload(&self) -> Result<(), IdentityError> {
        let node = self.node.as_ref().map_or(Ok(()), |(node, _)| node.reload());
        let clients = self.clients.as_ref().map_or(Ok(()), |clients| clients.reload());
        self.resolver.reload().and(node).and(clients)
    }

    /// Records the client's certificate in `peer`, and evicts the connection if a reload revokes it. The
    /// check runs until the returned handle is dropped.
    pub(super) fn watch_client_certificate(
        &self,
        chain: &[CertificateDer<'static>],
        peer: &mut PeerInfo,
        slot: &ConnectionSlot,
    ) -> Option<AbortOnDropHandle<()>> {
        self.clients.as_ref()?.watch_certificate(chain, peer, slot.eviction_token())
    }

    /// The resolver of the certificate that clients see.
    #[must_use]
    pub fn resolver(&self) -> &Arc<ReloadingResolver> {
        &self.resolver
    }

    /// The expiry time of the certificate that is presented to clients, in seconds since the Unix epoch.
    #[must_use]
    pub fn expires_at(&self) -> Option<u64> {
        x509::expires_at(self.resolver.current().cert.first()?)
    }

    /// The TLS configuration for QUIC: TLS 1.3 only, ALPN `h3`.
    pub(super) fn quic_config(&self) -> Result<rustls::ServerConfig, rustls::Error> {
        self.server_config(&[&TLS13], b"h3")
    }

    /// The TLS configuration for HTTP/2: TLS 1.2 and 1.3, ALPN `h2`.
    pub(super) fn tcp_config(&self) -> Result<rustls::ServerConfig, rustls::Error> {
        self.server_config(&[&TLS13, &TLS12], b"h2")
    }

    /// The TLS configuration for browsers: ALPN `http/1.1`. Requests a client certificate only if one is
    /// required, because the browser prompts its user for it.
    pub(super) fn browser_config(&self) -> Result<rustls::ServerConfig, rustls::Error> {
        let clients = self.clients.clone().filter(|clients| clients.client_auth_mandatory());
        Self { clients, ..self.clone() }.server_config(&[&TLS13, &TLS12], b"http/1.1")
    }

    fn server_config(
        &self,
        versions: &[&'static rustls::SupportedProtocolVersion],
        alpn: &[u8],
    ) -> Result<rustls::ServerConfig, rustls::Error> {
        let builder =
            rustls::ServerConfig::builder_with_provider(provider()).with_protocol_versions(versions)?;
        let builder = match &self.clients {
            Some(clients) => builder.with_client_cert_verifier(Arc::clone(clients) as _),
            None => builder.with_no_client_auth(),
        };
        let mut config = builder.with_cert_resolver(Arc::clone(&self.resolver) as _);
        config.alpn_protocols = vec![alpn.to_vec()];
        // Disable early data (0-RTT), because a replayed Publish would store a duplicate.
        config.max_early_data_size = 0;
        if self.clients.is_some() {
            // Disable session resumption. It skips certificate verification, so a revoked client could
            // reconnect.
            config.session_storage = Arc::new(NoServerSessionStorage {});
            config.send_tls13_tickets = 0;
        }
        Ok(config)
    }
}

fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}
