//! Verifies client certificates, against CAs and revocation lists that can be reloaded at run time.
//!
//! Invariant: a connection does not outlive its certificate. The connection is shut down gracefully when the
//! certificate expires, and closed at once when a reload revokes the certificate.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::client_config::{ClientAuth, ClientAuthConfig};
use super::error::IdentityError;
use super::trust::{Refusal, TrustFiles, TrustStore};
use super::x509;
use crate::peer::PeerInfo;

/// How often a connection compares its certificate's expiry with the wall clock.
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// The shortest time between two log lines about refused certificates.
const REFUSAL_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// A client certificate verifier that can be reloaded.
#[derive(Debug)]
pub(super) struct ReloadingClientVerifier {
    config: ClientAuthConfig,
    current: watch::Sender<Arc<TrustStore>>,
    /// When a refusal was last logged.
    logged_at: Mutex<Option<Instant>>,
}

impl ReloadingClientVerifier {
    pub(super) fn load(config: ClientAuthConfig) -> Result<Self, IdentityError> {
        let current = watch::Sender::new(Arc::new(TrustStore::new(TrustFiles::read(&config)?, &config)?));
        Ok(Self { config, current, logged_at: Mutex::default() })
    }

    pub(super) fn reload(&self) -> Result<(), IdentityError> {
        let files = TrustFiles::read(&self.config)?;
        // Replace the trust store only if the files have changed, because each replacement costs a signature
        // check per connection.
        if files != self.trust_store().files {
            self.current.send_replace(Arc::new(TrustStore::new(files, &self.config)?));
        }
        Ok(())
    }

    /// Tells the operator why a certificate is refused, if there is a remedy. Its client sees only a TLS alert.
    fn log_refusal(&self, leaf: &CertificateDer<'_>, refusal: &Refusal) {
        let mut logged_at = self.logged_at.lock().unwrap_or_else(PoisonError::into_inner);
        if !matches!(refusal, Refusal::Chain(_))
            && logged_at.is_none_or(|at| at.elapsed() >= REFUSAL_LOG_INTERVAL)
        {
            *logged_at = Some(Instant::now());
            let names = x509::client_names(leaf).ok().map(|names| names.to_string());
            tracing::warn!(
                names,
                subject = x509::common_name(leaf),
                "a client certificate is refused: {refusal}"
            );
        }
    }

    /// Records the names and expiry of a verified chain in `peer`. Until the returned handle is dropped, a
    /// task verifies the chain again after every reload, and cancels `evict` if the verification fails.
    /// Returns `None` for an empty chain.
    pub(super) fn watch_certificate(
        &self,
        chain: &[CertificateDer<'static>],
        peer: &mut PeerInfo,
        evict: CancellationToken,
    ) -> Option<AbortOnDropHandle<()>> {
        let (leaf, intermediates) = chain.split_first()?;
        peer.certificate = x509::client_names(leaf).ok();
        let now = UnixTime::now().as_secs();
        // Ignore intermediates that have already expired: they cannot have been part of the verified path.
        let not_after = chain.iter().filter_map(|it| x509::expires_at(it)).filter(|&at| at + 1 >= now).min();
        // `notAfter` is inclusive, hence the extra second.
        let remaining = not_after.map(|at| at + 1 - now);
        let expiry =
            remaining.and_then(|remaining| Instant::now().checked_add(Duration::from_secs(remaining)));
        peer.expires_at = peer.expires_at.into_iter().chain(expiry).min();

        let leaf = leaf.clone();
        let intermediates = intermediates.to_vec();
        let address = peer.address;
        let mut trust_updates = self.current.subscribe();
        Some(AbortOnDropHandle::new(tokio::spawn(async move {
            // `wait_for` also checks the current value, which covers a reload during the handshake.
            let rejects_certificate = |trust_store: &Arc<TrustStore>| {
                trust_store.verify(&leaf, &intermediates, UnixTime::now()).is_err()
            };
            let is_rejected = tokio::select! {
                update = trust_updates.wait_for(rejects_certificate) => update.is_ok(),
                () = until_long_expired(not_after.unwrap_or(u64::MAX), UnixTime::now) => true,
            };
            if is_rejected {
                tracing::info!(?address, "closing a connection: its client certificate is no longer trusted");
                evict.cancel();
            }
        })))
    }

    pub(super) fn ca_expiry(&self) -> Option<u64> {
        x509::first_expiry(&self.trust_store().files.cas)
    }

    pub(super) fn crl_expiry(&self) -> Option<u64> {
        self.trust_store().crl_expiry()
    }

    fn trust_store(&self) -> Arc<TrustStore> {
        Arc::clone(&self.current.borrow())
    }
}

/// Resolves when two checks in a row find `clock` past `not_after`; a single reading may be wrong. A connection
/// lasts that long if the clock was behind at its handshake, which made its graceful shutdown too late.
async fn until_long_expired(not_after: u64, clock: impl Fn() -> UnixTime) {
    let mut expired_checks = 0;
    while expired_checks < 2 {
        sleep(EXPIRY_CHECK_INTERVAL).await;
        expired_checks = if clock().as_secs() > not_after { expired_checks + 1 } else { 0 };
    }
}

impl ClientCertVerifier for ReloadingClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.config.auth == ClientAuth::Required
    }

    /// Returns no CA names as hints for the client, because the trusted CAs can change. Without hints, a
    /// client presents whichever certificate it has.
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.trust_store().verify(leaf, intermediates, now).map_err(|refusal| {
            metrics::counter!("bbq_client_certificates_refused_total").increment(1);
            self.log_refusal(leaf, &refusal);
            refusal.into()
        })
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.trust_store().chains.verify_tls12_signature(message, leaf, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.trust_store().chains.verify_tls13_signature(message, leaf, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.trust_store().chains.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_lasting_expiry_closes_a_connection() {
        let readings = RefCell::new([1, 900, 2, 900, 100, 101, 102].into_iter());
        let clock = || UnixTime::since_unix_epoch(Duration::from_secs(readings.borrow_mut().next().unwrap()));
        until_long_expired(100, clock).await;
        assert_eq!(readings.into_inner().next(), None);
    }
}
