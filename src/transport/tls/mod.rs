//! The certificate that both listeners show, and whose certificates they accept.
//!
//! It never decides what a verified client may do. Errors name the file and what is wrong with it.
//!
//! Always true:
//! - a certificate that is in use matches its key;
//! - a certificate of a set that the server made has the signature that it was given, whenever it is read;
//! - a failed reload changes nothing: the old certificate stays in use;
//! - private keys are readable by their owner alone.

mod certified;
mod clients;
mod contents;
mod generate;
mod pem;
mod resolver;
mod signature;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clients::ClientTrust;
pub use clients::{ClientAuth, ClientFiles};
pub use generate::{
    CertificateSet, GENERATED_ADVICE, GeneratedFiles, adopt, generate_if_absent, issue, renew,
    verify_generated,
};
pub use resolver::ReloadingResolver;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::ClientCertVerifier as _;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::time_provider::TimeProvider;
use rustls::version::{TLS12, TLS13};
use tokio_util::task::AbortOnDropHandle;

use super::peer::PeerInfo;
use super::places::ConnectionPlace;

/// A certificate, key or directory of them cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    #[error("{path}: no such file; name another one, or let the server make its own certificate")]
    Missing { path: PathBuf },
    /// The file is there and cannot be read or written.
    #[error("{path}: {source}")]
    Io {
        /// The file or directory.
        path: PathBuf,
        source: std::io::Error,
    },
    /// The file is not PEM, or its base64 is damaged.
    #[error("{path}: not a PEM file ({reason}); it must hold `-----BEGIN ...-----` sections")]
    NotPem {
        path: PathBuf,
        /// The parser's error message.
        reason: String,
    },
    #[error("{path}: holds no certificate; it must have a `-----BEGIN CERTIFICATE-----` section")]
    NoCertificate { path: PathBuf },
    /// The file is PEM and holds no private key.
    #[error("{path}: holds no private key; it must have a `-----BEGIN PRIVATE KEY-----` section")]
    NoKey { path: PathBuf },
    /// The certificate or key does not parse, or its kind is not supported.
    #[error("{path}: {reason}")]
    Unusable {
        path: PathBuf,
        /// The parser's error message.
        reason: String,
    },
    #[error("{key}: is not the key of the first certificate in {certificate}")]
    KeyMismatch {
        /// The certificate's file.
        certificate: PathBuf,
        /// The key's file.
        key: PathBuf,
    },
    /// Part of a generated set is missing, and making it anew would overwrite the rest.
    #[error(
        "{directory}: has {present} but not {absent}; restore it, or move the others away to have all made anew"
    )]
    Incomplete {
        directory: PathBuf,
        /// The first file that is there.
        present: &'static str,
        /// The first file that is not.
        absent: &'static str,
    },
    /// Part of a generated set is not as it was made.
    #[error("{reason}; {GENERATED_ADVICE}")]
    Damaged {
        path: PathBuf,
        /// The problem, including the file's name.
        reason: String,
    },
    #[error("a certificate cannot be made: {0}")]
    Generate(#[from] rcgen::Error),
}

impl IdentityError {
    fn unusable(path: &Path, reason: &dyn std::fmt::Display) -> Self {
        Self::Unusable { path: path.to_owned(), reason: reason.to_string() }
    }
}

/// Where a certificate of the server is.
#[derive(Clone, Debug)]
pub struct CertificateFiles {
    /// PEM: the server's certificate first, then its intermediates.
    pub certificate: PathBuf,
    /// PEM: the private key of the first certificate.
    pub key: PathBuf,
    /// PEM: the CA that signed the certificate, if this server made both. Then they are used only as they were made, and
    /// that is looked at whenever they are read.
    pub made_by: Option<PathBuf>,
}

/// The server's certificates and the authorities of clients, ready for all listeners. Clones share them.
#[derive(Clone, Debug)]
pub struct ServerIdentity {
    /// Clients see this one.
    resolver: Arc<ReloadingResolver>,
    /// Other nodes see this one, of this authority.
    node: Option<(Arc<ReloadingResolver>, PathBuf)>,
    clients: Option<Arc<ClientTrust>>,
}

impl ServerIdentity {
    /// Loads and checks all files.
    ///
    /// # Errors
    /// See [`IdentityError`]: it names the file.
    pub fn load(files: &CertificateFiles) -> Result<Self, IdentityError> {
        let resolver = Arc::new(ReloadingResolver::load(files, provider())?);
        let node = files.made_by.clone().map(|ca| (Arc::clone(&resolver), ca));
        Ok(Self { resolver, node, clients: None })
    }

    /// Shows another certificate to clients. Nodes still see the first one.
    pub fn showing(self, files: &CertificateFiles) -> Result<Self, IdentityError> {
        Ok(Self { resolver: Self::load(files)?.resolver, ..self })
    }

    /// Asks clients for their certificates.
    pub fn trusting(self, files: ClientFiles) -> Result<Self, IdentityError> {
        if files.auth == ClientAuth::Off {
            return Ok(self);
        }
        let of_nodes = self.node.as_ref().map(|(_, ca)| pem::certificates(ca)).transpose()?;
        Ok(Self { clients: Some(Arc::new(ClientTrust::load(files, of_nodes.unwrap_or_default())?)), ..self })
    }

    /// Reads all files again. New connections get the new certificate.
    ///
    /// # Errors
    /// See [`IdentityError`]. The part that failed stays as it was, and the others are new.
    pub fn reload(&self) -> Result<(), IdentityError> {
        let node = self.node.as_ref().map_or(Ok(()), |(node, _)| node.reload());
        let clients = self.clients.as_ref().map_or(Ok(()), |clients| clients.reload());
        self.resolver.reload().and(node).and(clients)
    }

    /// Ties a connection to the certificate that its client showed, until the result is dropped.
    pub(super) fn follow_client(
        &self,
        chain: &[CertificateDer<'static>],
        peer: &mut PeerInfo,
        place: &ConnectionPlace,
    ) -> Option<AbortOnDropHandle<()>> {
        self.clients.as_ref()?.follow(chain, peer, place.end_signal())
    }

    /// The resolver behind this identity.
    #[must_use]
    pub fn resolver(&self) -> &Arc<ReloadingResolver> {
        &self.resolver
    }

    /// When the certificate in use ends, in seconds since the Unix epoch.
    #[must_use]
    pub fn ends_at(&self) -> Option<u64> {
        contents::ends_at(self.resolver.in_use().cert.first()?)
    }

    /// The TLS side of QUIC: TLS 1.3 alone, `h3`, no early data.
    pub(super) fn quic_config(&self) -> Result<rustls::ServerConfig, rustls::Error> {
        self.config(&[&TLS13], b"h3")
    }

    /// The TLS side of TCP: TLS 1.2 and 1.3, `h2`.
    pub(super) fn tcp_config(&self) -> Result<rustls::ServerConfig, rustls::Error> {
        self.config(&[&TLS13, &TLS12], b"h2")
    }

    /// The TLS side for browsers: HTTP/1.1. They are asked for a certificate only if one is required, because they pass the question on to a person.
    pub(super) fn browser_config(&self) -> Result<rustls::ServerConfig, rustls::Error> {
        let clients = self.clients.clone().filter(|clients| clients.client_auth_mandatory());
        Self { clients, ..self.clone() }.config(&[&TLS13, &TLS12], b"http/1.1")
    }

    /// Both sides of TLS between the nodes of a cluster, whose certificates are of the same authority; none if this one's is somebody
    /// else's.
    pub(super) fn node_configs(
        &self,
    ) -> Result<Option<(rustls::ServerConfig, rustls::ClientConfig)>, IdentityError> {
        let Some((resolver, ca)) = &self.node else { return Ok(None) };
        let roots = pem::roots(ca, &pem::certificates(ca)?)?;
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), provider()).build();
        let verifier = verifier.map_err(|error| IdentityError::unusable(ca, &error))?;
        let unusable = |error: rustls::Error| IdentityError::unusable(ca, &error);
        let server = rustls::ServerConfig::builder_with_details(provider(), Arc::new(NoDates))
            .with_protocol_versions(&[&TLS13])
            .map_err(unusable)?
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(Arc::clone(resolver) as _);
        let client = rustls::ClientConfig::builder_with_details(provider(), Arc::new(NoDates))
            .with_protocol_versions(&[&TLS13])
            .map_err(unusable)?
            .with_root_certificates(roots)
            .with_client_cert_resolver(Arc::clone(resolver) as _);
        Ok(Some((server, client)))
    }

    fn config(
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
        // A replayed Publish would be a duplicate, so no early data.
        config.max_early_data_size = 0;
        if self.clients.is_some() {
            // A resumed session shows no certificate, so a revoked one would get in.
            config.session_storage = Arc::new(NoServerSessionStorage {});
            config.send_tls13_tickets = 0;
        }
        Ok(config)
    }
}

fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Nodes ignore the dates of each other's certificates, so that a wrong clock can't split a cluster. Each has the authority's key anyway.
#[derive(Debug)]
struct NoDates;

impl TimeProvider for NoDates {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(Duration::from_secs(generate::VALID_FROM)))
    }
}
