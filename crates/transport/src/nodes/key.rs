//! A node's key, and the TLS 1.3 configuration in which two nodes prove their keys to each other.
//!
//! The keys are Ed25519 (RFC 8032) and are presented as raw public keys (RFC 7250), so no certificate,
//! authority or clock is involved.
//!
//! Invariant: the handshake only proves that the peer holds the key that [`peer_key`] returns. Whoever uses a
//! connection must first compare that key with the one that it expects.

use std::sync::Arc;
use std::{fmt, io};

use ring::signature::{Ed25519KeyPair, KeyPair as _};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{AlwaysResolvesClientRawPublicKeys, Resumption};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{AlwaysResolvesServerRawPublicKeys, NoServerSessionStorage};
use rustls::sign::CertifiedKey;
use rustls::version::TLS13;
use rustls::{
    ClientConfig, CommonState, DigitallySignedStruct, DistinguishedName, Error, ServerConfig, SignatureScheme,
};

/// The DER that precedes the 32 bytes of an Ed25519 private key in PKCS #8 (RFC 8410 §7).
const PKCS8_PREFIX: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";
/// The DER that precedes the 32 bytes of an Ed25519 public key in a `SubjectPublicKeyInfo` (RFC 8410 §4).
const SPKI_PREFIX: &[u8] = b"\x30\x2a\x30\x05\x06\x03\x2b\x65\x70\x03\x21\x00";

/// A node's private key. Its serialized form is the secret.
#[derive(Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct NodeKey([u8; 32]);

impl fmt::Debug for NodeKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("NodeKey(..)")
    }
}

impl NodeKey {
    /// A new key from a cryptographically secure generator.
    #[must_use]
    pub fn generate() -> Self {
        Self(rand::random())
    }

    /// The 32 bytes of the public key.
    #[must_use]
    pub fn public_key(&self) -> Vec<u8> {
        // ring rejects only a seed of the wrong length.
        let pair = Ed25519KeyPair::from_seed_unchecked(&self.0);
        pair.map_or_default(|pair| pair.public_key().as_ref().to_vec())
    }

    fn certified_key(&self) -> Result<Arc<CertifiedKey>, Error> {
        let private = PrivatePkcs8KeyDer::from([PKCS8_PREFIX, self.0.as_slice()].concat());
        let public = CertificateDer::from([SPKI_PREFIX, self.public_key().as_slice()].concat());
        Ok(Arc::new(CertifiedKey::new(vec![public], rustls::crypto::ring::sign::any_eddsa_type(&private)?)))
    }

    /// The configuration for accepting a connection that speaks `protocol`.
    pub(super) fn server_config(&self, protocol: &[u8]) -> Result<ServerConfig, Error> {
        let provider = bbq_http3::crypto_provider();
        let verifier = Arc::new(ProofOfPossession(provider.signature_verification_algorithms));
        let mut config = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(Arc::new(AlwaysResolvesServerRawPublicKeys::new(self.certified_key()?)));
        config.alpn_protocols = vec![protocol.to_vec()];
        // A resumed session would skip the proof.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(config)
    }

    /// The configuration for opening a connection that speaks `protocol`.
    pub(super) fn client_config(&self, protocol: &[u8]) -> Result<ClientConfig, Error> {
        let provider = bbq_http3::crypto_provider();
        let verifier = Arc::new(ProofOfPossession(provider.signature_verification_algorithms));
        let resolver = Arc::new(AlwaysResolvesClientRawPublicKeys::new(self.certified_key()?));
        let mut config = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(verifier)
            .with_client_cert_resolver(resolver);
        config.alpn_protocols = vec![protocol.to_vec()];
        config.resumption = Resumption::disabled();
        Ok(config)
    }
}

/// The public key that the peer proved in a completed handshake.
pub(super) fn peer_key(connection: &CommonState) -> io::Result<Vec<u8>> {
    let presented = connection.peer_certificates().and_then(<[_]>::first);
    let key = presented.and_then(|spki| spki.strip_prefix(SPKI_PREFIX)).filter(|key| key.len() == 32);
    key.map(<[u8]>::to_vec).ok_or_else(|| io::Error::other("the peer presented no Ed25519 key"))
}

/// Accepts any key whose holder signs the handshake.
#[derive(Debug)]
struct ProofOfPossession(WebPkiSupportedAlgorithms);

impl ProofOfPossession {
    fn verify(
        &self,
        message: &[u8],
        key: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let key = SubjectPublicKeyInfoDer::from(key.as_ref());
        verify_tls13_signature_with_raw_key(message, &key, signature, &self.0)
    }
}

impl ServerCertVerifier for ProofOfPossession {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(rustls::PeerIncompatible::Tls12NotOffered.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        key: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verify(message, key, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}

impl ClientCertVerifier for ProofOfPossession {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(rustls::PeerIncompatible::Tls12NotOffered.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        key: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verify(message, key, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use tokio_rustls::{TlsAcceptor, TlsConnector};

    use super::*;

    /// The keys that the server and the client learn from each other.
    async fn handshake(server: ServerConfig, client: ClientConfig) -> io::Result<(Vec<u8>, Vec<u8>)> {
        let (near, far) = tokio::io::duplex(1 << 16);
        let accepted = TlsAcceptor::from(Arc::new(server)).accept(far);
        let connected = TlsConnector::from(Arc::new(client)).connect("a".try_into().unwrap(), near);
        let (accepted, connected) = tokio::try_join!(accepted, connected)?;
        Ok((peer_key(accepted.get_ref().1)?, peer_key(connected.get_ref().1)?))
    }

    #[tokio::test]
    async fn each_end_learns_only_a_key_that_the_other_holds() {
        let a = NodeKey::generate();
        let b = NodeKey::generate();
        let configs = || (a.server_config(b"p").unwrap(), b.client_config(b"p").unwrap());
        let (server, client) = configs();
        assert_eq!(handshake(server, client).await.unwrap(), (b.public_key(), a.public_key()));

        // The public key of `victim`, with the private key of somebody else.
        let forged = |victim: &NodeKey| {
            let private = Arc::clone(&NodeKey::generate().certified_key().unwrap().key);
            Arc::new(CertifiedKey::new(victim.certified_key().unwrap().cert.clone(), private))
        };
        let (server, mut client) = configs();
        client.client_auth_cert_resolver = Arc::new(AlwaysResolvesClientRawPublicKeys::new(forged(&b)));
        assert!(handshake(server, client).await.is_err());
        let (mut server, client) = configs();
        server.cert_resolver = Arc::new(AlwaysResolvesServerRawPublicKeys::new(forged(&a)));
        assert!(handshake(server, client).await.is_err());
    }
}
