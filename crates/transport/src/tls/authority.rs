//! The private certificate authority (CA) that signs the certificates which servers present to clients.
//!
//! During a rotation, the previous CA has cross-signed the current one (RFC 4949), and servers present that
//! cross-certificate after their own. Their chain then verifies under either root.
//!
//! An authority is stored as PEM: its root, during a rotation the previous root and the cross-certificate,
//! and its key. The key comes last, so that a truncated text never parses.
//!
//! Invariant: all signatures in an [`Authority`] verify, and its key belongs to its root.

use std::fmt;
use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, UnixTime};

use super::error::IdentityError;
use super::{pem, x509};

/// How long a server certificate is valid.
pub(super) const VALIDITY_SECS: u64 = 365 * 24 * 3600;
/// The `notBefore` of every server certificate: 2020-01-01, in seconds since the Unix epoch. It is fixed in
/// the past, so that a certificate is valid even if the clock was ahead when it was issued.
const VALID_FROM: u64 = 1_577_836_800;

/// The kind of server that a certificate is issued to. It is recorded as the certificate's common name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ServerKind {
    Standalone,
    Member,
}

impl ServerKind {
    fn common_name(self) -> &'static str {
        match self {
            Self::Standalone => "BBQ server",
            Self::Member => "BBQ cluster node",
        }
    }

    pub(super) fn of(certificate: &[u8]) -> Self {
        let is_member = x509::common_name(certificate).as_deref() == Some(Self::Member.common_name());
        if is_member { Self::Member } else { Self::Standalone }
    }
}

/// A CA with its private key.
#[derive(Clone, PartialEq, Eq)]
pub struct Authority {
    root: CertificateDer<'static>,
    /// The private key, as PKCS #8 in PEM.
    key: String,
    /// Present during a rotation.
    previous: Option<PreviousAuthority>,
}

/// The public part of the CA that is being replaced. Its key is not kept.
#[derive(Clone, PartialEq, Eq)]
struct PreviousAuthority {
    root: CertificateDer<'static>,
    /// The current CA's name and public key, signed by the previous CA.
    cross_certificate: CertificateDer<'static>,
}

impl fmt::Debug for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Authority").field("name", &x509::common_name(&self.root)).finish_non_exhaustive()
    }
}

impl Authority {
    pub(super) fn generate() -> Result<Self, IdentityError> {
        Self::self_signed(&ca_parameters(), &new_key()?)
    }

    fn self_signed(parameters: &CertificateParams, key: &KeyPair) -> Result<Self, IdentityError> {
        Ok(Self { root: parameters.self_signed(key)?.into(), key: key.serialize_pem(), previous: None })
    }

    /// Parses and verifies the output of [`Self::to_pem`]. The key may also be in PKCS #1 or SEC 1, as Helm and
    /// cert-manager write it.
    ///
    /// # Errors
    /// Says what is wrong with the text.
    pub fn from_pem(text: &[u8]) -> Result<Self, String> {
        let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text).collect();
        let certificates = certificates.map_err(|error| format!("not a PEM file ({error})"))?;
        let (root, previous) = match &certificates[..] {
            [root] => (root.clone(), None),
            [root, previous, cross] => (
                root.clone(),
                Some(PreviousAuthority { root: previous.clone(), cross_certificate: cross.clone() }),
            ),
            other => return Err(format!("has {} certificates instead of 1 or 3", other.len())),
        };
        let verify = |certificate: &CertificateDer<'_>, issuer: &CertificateDer<'_>| {
            x509::verify_signature(certificate, issuer)
                .map_err(|error| format!("has a certificate without a valid signature ({error})"))
        };
        verify(&root, &root)?;
        if let Some(previous) = &previous {
            verify(&previous.root, &previous.root)?;
            verify(&previous.cross_certificate, &previous.root)?;
        }
        let key = PrivateKeyDer::from_pem_slice(text)
            .ok()
            .and_then(|key| KeyPair::try_from(&to_pkcs8(key, &root)?).ok())
            .filter(|key| x509::public_key(&root).as_deref() == Some(key.public_key_raw()))
            .ok_or_else(|| {
                format!(
                    "has no usable private key that matches the CA's certificate ({})",
                    super::pem::KEY_ADVICE
                )
            })?;
        Ok(Self { root, key: key.serialize_pem(), previous })
    }

    /// The whole authority, including its private key.
    #[must_use]
    pub fn to_pem(&self) -> String {
        pem::encode_certificates(self.roots().chain(self.cross_certificate())) + &self.key
    }

    /// The current root certificate, which clients must trust.
    #[must_use]
    pub fn root(&self) -> &CertificateDer<'static> {
        &self.root
    }

    /// [`Self::root`] as PEM.
    #[must_use]
    pub fn root_pem(&self) -> String {
        pem::encode_certificates([&self.root])
    }

    /// The current root and, during a rotation, the previous one.
    pub(super) fn roots(&self) -> impl Iterator<Item = &CertificateDer<'static>> {
        [&self.root].into_iter().chain(self.previous.as_ref().map(|previous| &previous.root))
    }

    /// The certificate that a server presents after its own during a rotation.
    pub(super) fn cross_certificate(&self) -> Option<&CertificateDer<'static>> {
        self.previous.as_ref().map(|previous| &previous.cross_certificate)
    }

    /// Whether clients that trust only the previous root still accept the servers.
    #[must_use]
    pub fn is_rotating(&self) -> bool {
        self.previous.is_some()
    }

    /// A new authority that this one has cross-signed. During a rotation, returns this authority unchanged,
    /// because clients that still trust only the previous root would reject a third one.
    ///
    /// # Errors
    /// If the system has no source of randomness.
    pub fn begin_rotation(&self) -> Result<Self, IdentityError> {
        if self.is_rotating() {
            return Ok(self.clone());
        }
        let mut parameters = ca_parameters();
        let key = new_key()?;
        let next = Self::self_signed(&parameters, &key)?;
        parameters.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        parameters.use_authority_key_identifier_extension = true;
        let cross_certificate = parameters.signed_by(&key, &self.issuer()?)?.into();
        Ok(Self { previous: Some(PreviousAuthority { root: self.root.clone(), cross_certificate }), ..next })
    }

    /// This authority without the previous one; `None` if no rotation is in progress.
    #[must_use]
    pub fn finish_rotation(&self) -> Option<Self> {
        self.is_rotating().then(|| Self { previous: None, ..self.clone() })
    }

    /// Signs a server certificate for `names` (host names or addresses), and returns the chain to present.
    pub(super) fn issue(
        &self,
        kind: ServerKind,
        names: Vec<String>,
        key: &KeyPair,
        now: UnixTime,
    ) -> Result<Vec<CertificateDer<'static>>, IdentityError> {
        let mut server = CertificateParams::new(names)?;
        server.distinguished_name.push(DnType::CommonName, kind.common_name());
        server.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        server.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        server.use_authority_key_identifier_extension = true;
        let date = |seconds| time::OffsetDateTime::UNIX_EPOCH + Duration::from_secs(seconds);
        (server.not_before, server.not_after) =
            (date(VALID_FROM), date(now.as_secs().max(VALID_FROM) + VALIDITY_SECS));
        // Use a random serial number. The default is derived from the key, so it would repeat after a
        // renewal, and browsers reject a reused serial number.
        server.serial_number = Some(rand::random::<u64>().into());
        let certificate: CertificateDer<'static> = server.signed_by(key, &self.issuer()?)?.into();
        Ok([certificate].into_iter().chain(self.cross_certificate().cloned()).collect())
    }

    fn issuer(&self) -> Result<Issuer<'static, KeyPair>, rcgen::Error> {
        Issuer::from_ca_cert_der(&self.root, KeyPair::from_pem(&self.key)?)
    }
}

/// Wraps the key of `certificate` in a `PrivateKeyInfo` (RFC 5208, section 5), which is all that rcgen reads.
fn to_pkcs8(key: PrivateKeyDer<'static>, certificate: &[u8]) -> Option<PrivatePkcs8KeyDer<'static>> {
    if let PrivateKeyDer::Pkcs8(key) = key {
        return Some(key);
    }
    let algorithm = x509::public_key_algorithm(certificate)?;
    let der = yasna::construct_der(|writer| {
        writer.write_sequence(|fields| {
            let version = 0;
            fields.next().write_u8(version);
            fields.next().write_der(&algorithm);
            fields.next().write_bytes(key.secret_der());
        });
    });
    Some(der.into())
}

/// A key on P-256. With its defaults, Envoy refuses a server whose key is on P-384, which is rcgen's default.
pub(super) fn new_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}

fn ca_parameters() -> CertificateParams {
    let mut ca = CertificateParams::default();
    // Verifiers look up an issuer by its name, so the two CAs of a rotation need different names.
    ca.distinguished_name.push(DnType::CommonName, format!("BBQ local CA {:016x}", rand::random::<u64>()));
    // The one permitted intermediate is the cross-certificate of this CA's successor.
    ca.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
    ca.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    ca
}
