//! The server's TLS identity, and the rustls configuration of each listener.
//!
//! Invariants:
//! - A certificate in use matches its key. A generated one also has a valid signature from its CA.
//! - After a failed reload, the old certificate stays in use.
//! - Private keys that the server writes have mode 0600.

mod authority;
mod client_config;
mod clients;
mod error;
mod generate;
mod pem;
mod resolver;
mod revocation;
#[cfg(test)]
mod tests;
mod trust;
mod x509;

use std::sync::Arc;

pub use authority::Authority;
use bbq_http3::crypto_provider;
pub use client_config::{ClientAuth, ClientAuthConfig};
use clients::ReloadingClientVerifier;
pub use error::{AUTHORITY_ADVICE, IdentityError};
pub use generate::{GeneratedCertificate, GeneratedFiles, generate_if_absent};
pub use pem::{CertificateFiles, read_certificates};
use resolver::ReloadingResolver;
use rustls::pki_types::CertificateDer;
use rustls::server::NoServerSessionStorage;
use rustls::server::danger::ClientCertVerifier as _;
use rustls::version::{TLS12, TLS13};
use tokio_util::task::AbortOnDropHandle;

use crate::peer::PeerInfo;
use crate::slots::ConnectionSlot;

/// The server's certificates and the CAs trusted for clients. Clones share them, and see each reload.
#[derive(Clone, Debug)]
pub struct ServerIdentity {
    /// The certificate presented to clients.
    resolver: Arc<ReloadingResolver>,
    clients: Option<Arc<ReloadingClientVerifier>>,
}

impl ServerIdentity {
    /// Loads and checks all files.
    ///
    /// # Errors
    /// See [`IdentityError`]: it names the file.
    pub fn load(files: &CertificateFiles) -> Result<Self, IdentityError> {
        Ok(Self { resolver: Arc::new(ReloadingResolver::load(files)?), clients: None })
    }

    /// Presents the current version of a generated certificate.
    #[must_use]
    pub fn generated(certificate: &GeneratedCertificate) -> Self {
        Self { resolver: Arc::clone(&certificate.resolver), clients: None }
    }

    /// Verifies client certificates as `config` specifies, unless `config.auth` is [`ClientAuth::Off`].
    pub fn with_client_auth(self, config: ClientAuthConfig) -> Result<Self, IdentityError> {
        if config.auth == ClientAuth::Off {
            return Ok(self);
        }
        Ok(Self { clients: Some(Arc::new(ReloadingClientVerifier::load(config)?)), ..self })
    }

    /// Reads the configured files again. New connections get the new certificate.
    ///
    /// # Errors
    /// The first error. A certificate or trust store that cannot be read stays as it was, and the others are
    /// still reloaded.
    pub fn reload(&self) -> Result<(), IdentityError> {
        let clients = self.clients.as_ref().map_or(Ok(()), |clients| clients.reload());
        self.resolver.reload().and(clients)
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

    /// Whether a handshake with a client can succeed. If not, the listeners refuse the connection: clients
    /// retry after that, but may give up after a TLS alert.
    pub(super) fn has_certificate(&self) -> bool {
        self.resolver.current().is_some()
    }

    /// The earliest expiry in the chain that is presented to clients, in seconds since the Unix epoch.
    #[must_use]
    pub fn expires_at(&self) -> Option<u64> {
        x509::first_expiry(&self.resolver.current()?.cert)
    }

    /// The expiry of the CA of `generated`; `None` if another certificate is presented. During a rotation the
    /// previous CA counts too, because some clients may trust only that.
    #[must_use]
    pub fn ca_expires_at(&self, generated: &GeneratedCertificate) -> Option<u64> {
        if !Arc::ptr_eq(&self.resolver, &generated.resolver) {
            return None;
        }
        x509::first_expiry(generated.authority()?.roots())
    }

    /// The earliest expiry among the CAs for client certificates.
    #[must_use]
    pub fn client_ca_expires_at(&self) -> Option<u64> {
        self.clients.as_ref()?.ca_expiry()
    }

    /// When the first revocation list in use is due to be replaced. It stays in use after that.
    #[must_use]
    pub fn client_crl_expires_at(&self) -> Option<u64> {
        self.clients.as_ref()?.crl_expiry()
    }

    /// The TLS configuration for QUIC: TLS 1.3 only, ALPN `h3`.
    pub(super) fn quic_config(&self) -> Result<rustls::ServerConfig, rustls::Error> {
        self.server_config(&[&TLS13], b"h3")
    }

    /// The TLS configuration for TCP: TLS 1.2 and 1.3, preferring ALPN `h2` to `http/1.1`.
    pub(super) fn tcp_config(&self) -> Result<rustls::ServerConfig, rustls::Error> {
        let mut config = self.server_config(&[&TLS13, &TLS12], b"h2")?;
        config.alpn_protocols.push(b"http/1.1".to_vec());
        Ok(config)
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
        let builder = rustls::ServerConfig::builder_with_provider(crypto_provider())
            .with_protocol_versions(versions)?;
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
