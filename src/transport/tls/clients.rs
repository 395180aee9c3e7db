//! Decides which client certificates the server accepts. Authorities and revocation lists may change while it runs.
//!
//! It never decides what a client may do.
//!
//! Always true: no connection outlasts its certificate. It drains when that expires, and is cut when that is no longer trusted.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::{IdentityError, contents, pem, provider};
use crate::transport::peer::PeerInfo;

/// Whether clients show a certificate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ClientAuth {
    /// The server asks for none.
    Off,
    /// A client without one needs a token.
    #[default]
    Optional,
    /// A client without one gets no connection.
    Required,
}

/// The files and the mode for verifying client certificates.
#[derive(Clone, Debug)]
pub struct ClientFiles {
    /// PEM: the authorities.
    pub ca: PathBuf,
    /// PEM: their revocation lists.
    pub crl: Option<PathBuf>,
    /// Whether clients must show one.
    pub auth: ClientAuth,
}

/// Verifies clients by the files as they were read last.
#[derive(Debug)]
pub(super) struct ClientTrust {
    files: ClientFiles,
    /// The authority of nodes. A client with one of its certificates could act as a node.
    of_nodes: Vec<CertificateDer<'static>>,
    in_use: watch::Sender<Trusted>,
}

#[derive(Debug)]
struct Trusted {
    read: (Vec<CertificateDer<'static>>, Vec<CertificateRevocationListDer<'static>>),
    verifier: Arc<dyn ClientCertVerifier>,
}

impl Trusted {
    fn read(files: &ClientFiles, of_nodes: &[CertificateDer<'static>]) -> Result<Self, IdentityError> {
        let authorities = pem::certificates(&files.ca)?;
        if authorities.iter().any(|authority| of_nodes.contains(authority)) {
            let reason = "holds the server's own authority, whose certificates give all rights of a node; \
                          sign client certificates with another one (tls.client_ca)";
            return Err(IdentityError::unusable(&files.ca, &reason));
        }
        let mut lists = files.crl.as_deref().map(pem::revocation_lists).transpose()?.unwrap_or_default();
        // The verifier takes an authority's first list, so the newest must come first.
        lists.sort_by_cached_key(|list| contents::list_made_at(list));
        lists.reverse();
        for name in authorities
            .iter()
            .filter(|_| files.crl.is_some())
            .filter_map(|it| contents::without_list(it, &lists))
        {
            tracing::warn!(
                authority = name,
                "tls.client_crl has no list of this authority, so none of its certificates is revoked"
            );
        }
        let verifier =
            WebPkiClientVerifier::builder_with_provider(pem::roots(&files.ca, &authorities)?, provider())
                .with_crls(lists.clone())
                // Not every authority has a list.
                .allow_unknown_revocation_status()
                .build()
                .map_err(|error| IdentityError::unusable(files.crl.as_ref().unwrap_or(&files.ca), &error))?;
        Ok(Self { read: (authorities, lists), verifier })
    }
}

impl ClientTrust {
    pub(super) fn load(
        files: ClientFiles,
        of_nodes: Vec<CertificateDer<'static>>,
    ) -> Result<Self, IdentityError> {
        let in_use = watch::Sender::new(Trusted::read(&files, &of_nodes)?);
        Ok(Self { files, of_nodes, in_use })
    }

    pub(super) fn reload(&self) -> Result<(), IdentityError> {
        let fresh = Trusted::read(&self.files, &self.of_nodes)?;
        // A change costs a signature check for each connection.
        if fresh.read != self.in_use.borrow().read {
            self.in_use.send_replace(fresh);
        }
        Ok(())
    }

    /// Notes a verified chain in `peer`. Cancels `cut` if it loses trust before the result is dropped.
    pub(super) fn follow(
        &self,
        chain: &[CertificateDer<'static>],
        peer: &mut PeerInfo,
        cut: CancellationToken,
    ) -> Option<AbortOnDropHandle<()>> {
        let (leaf, rest) = chain.split_first()?;
        peer.certificate = Some(contents::client_names(leaf));
        // It is valid during its last second.
        let left = |link: &CertificateDer<'_>| {
            contents::ends_at(link)?.saturating_add(1).checked_sub(UnixTime::now().as_secs())
        };
        // An intermediate that has expired already was not needed.
        let left = chain.iter().filter_map(left).min();
        let expiry = left.and_then(|left| Instant::now().checked_add(Duration::from_secs(left)));
        peer.ends_at = peer.ends_at.into_iter().chain(expiry).min();

        let (leaf, rest, address, mut in_use) =
            (leaf.clone(), rest.to_vec(), peer.address, self.in_use.subscribe());
        Some(AbortOnDropHandle::new(tokio::spawn(async move {
            // It looks at once, too: the files may have changed during the handshake.
            let refuses =
                |now: &Trusted| now.verifier.verify_client_cert(&leaf, &rest, UnixTime::now()).is_err();
            if in_use.wait_for(refuses).await.is_ok() {
                tracing::info!(?address, "a connection ends: its client certificate is no longer trusted");
                cut.cancel();
            }
        })))
    }

    fn verifier(&self) -> Arc<dyn ClientCertVerifier> {
        Arc::clone(&self.in_use.borrow().verifier)
    }
}

impl ClientCertVerifier for ClientTrust {
    fn client_auth_mandatory(&self) -> bool {
        self.files.auth == ClientAuth::Required
    }

    /// None, because they change. A client then shows the certificate that it has.
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        rest: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = self.verifier().verify_client_cert(leaf, rest, now);
        verified.inspect_err(|_| metrics::counter!("bbq_client_certificates_refused_total").increment(1))
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verifier().verify_tls12_signature(message, leaf, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verifier().verify_tls13_signature(message, leaf, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.verifier().supported_verify_schemes()
    }
}
