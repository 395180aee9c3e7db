//! A certificate authority for tests. It keeps its files in one directory and replaces them atomically, as
//! cert-manager does.

use std::path::PathBuf;
use std::time::Duration;

use bbq_client::{Pem, Profile};
use rcgen::{
    CertificateParams, CertificateRevocationListParams, CertifiedIssuer, KeyPair, RevokedCertParams, SanType,
};
use time::OffsetDateTime;

pub const HOUR: Duration = Duration::from_secs(3600);

pub struct CertificateAuthority {
    issuer: CertifiedIssuer<'static, KeyPair>,
    directory: tempfile::TempDir,
}

impl CertificateAuthority {
    /// Creates `ca.pem` and an empty `crl.pem`.
    pub fn new(name: &str) -> Self {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        let issuer = CertifiedIssuer::self_signed(
            params,
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
        )
        .unwrap();
        let authority = Self { issuer, directory: tempfile::tempdir().unwrap() };
        authority.write("ca.pem", &authority.pem());
        authority.revoke(&[]);
        authority
    }

    pub fn pem(&self) -> String {
        self.issuer.pem()
    }

    pub fn path(&self, file: &str) -> PathBuf {
        self.directory.path().join(file)
    }

    /// Returns the `--set` flag that points the setting `key` at `file`.
    pub fn set(&self, key: &str, file: &str) -> String {
        format!("--set={key}={}", self.path(file).display())
    }

    pub fn write(&self, file: &str, text: &str) {
        std::fs::write(self.path("new"), text).unwrap();
        std::fs::rename(self.path("new"), self.path(file)).unwrap();
    }

    /// Writes a certificate and its key to `file` and returns the serial number. `name` is a DNS name, an IP
    /// address or a URI.
    pub fn issue(&self, file: &str, name: &str, validity: Duration) -> u64 {
        let mut params = CertificateParams::new([name.to_owned()]).unwrap();
        if name.contains("://") {
            params.subject_alt_names = vec![SanType::URI(name.try_into().unwrap())];
        }
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let serial = rand::random::<u64>();
        (params.serial_number, params.not_after) =
            (Some(serial.into()), OffsetDateTime::now_utc() + validity);
        self.write(file, &(params.signed_by(&key, &self.issuer).unwrap().pem() + &key.serialize_pem()));
        serial
    }

    /// Appends a CRL to `crl.pem`, keeping the earlier ones.
    pub fn revoke(&self, serials: &[u64]) {
        let now = OffsetDateTime::now_utc();
        let revoked = |&serial: &u64| RevokedCertParams {
            serial_number: serial.into(),
            revocation_time: now,
            reason_code: None,
            invalidity_date: None,
        };
        let list = CertificateRevocationListParams {
            this_update: now,
            next_update: now + HOUR,
            crl_number: 1.into(),
            issuing_distribution_point: None,
            revoked_certs: serials.iter().map(revoked).collect(),
            key_identifier_method: rcgen::KeyIdMethod::Sha256,
        };
        let older = std::fs::read_to_string(self.path("crl.pem")).unwrap_or_default();
        self.write("crl.pem", &(older + &list.signed_by(&self.issuer).unwrap().pem().unwrap()));
    }

    /// Returns `profile` with `file` as its client certificate and key.
    pub fn with_certificate(&self, file: &str, profile: Profile) -> Profile {
        let file = Some(Pem::File(self.path(file)));
        Profile { client_certificate: file.clone(), client_key: file, ..profile }
    }
}
