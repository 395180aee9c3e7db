//! Decides whether a client's certificate is trusted, by one version of the files with CAs and revocation lists.
//!
//! rustls verifies the chain, and `revocation` looks each of its certificates up.
//!
//! Invariant: if there are revocation lists, a chain is accepted only if they vouch for every certificate below the
//! trusted CA.

use std::sync::Arc;

use bbq_http3::crypto_provider;
use rustls::CertificateError;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};

use super::client_config::ClientAuthConfig;
use super::error::IdentityError;
use super::revocation::{RevocationLists, Status, parse_all};
use super::{pem, x509};

/// How many of a client's intermediates are looked up, at a few signature checks each. rustls uses at most six.
const INTERMEDIATES_MAX: usize = 8;

/// The contents of `tls.client_ca` and `tls.client_crl`.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct TrustFiles {
    pub(super) cas: Vec<CertificateDer<'static>>,
    lists: Option<Vec<CertificateRevocationListDer<'static>>>,
}

#[derive(Debug)]
pub(super) struct TrustStore {
    pub(super) files: TrustFiles,
    /// Verifies chains and handshake signatures, but knows no revocation list.
    pub(super) chains: Arc<dyn ClientCertVerifier>,
    lists: Option<RevocationLists>,
}

/// Why a client's certificate is refused.
#[derive(Debug, PartialEq, thiserror::Error)]
pub(super) enum Refusal {
    #[error(transparent)]
    Chain(#[from] rustls::Error),
    #[error("it {}", pem::VERSION_1)]
    Version1,
    #[error(
        "its chain has a signature that cannot be verified; sign with SHA-256 and a key on RSA, P-256 or P-384"
    )]
    Algorithm,
    #[error("it is revoked, or its CA is")]
    Revoked,
    #[error(
        "tls.client_crl has no list that covers it and each of its intermediate CAs; add the list of every CA in its \
         chain, from the distribution point that the certificate names"
    )]
    UnknownStatus,
    #[error(transparent)]
    Names(#[from] crate::peer::SeveralSpiffeIds),
}

impl From<Refusal> for rustls::Error {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::Chain(error) => error,
            Refusal::Version1 => CertificateError::BadEncoding.into(),
            Refusal::Algorithm => CertificateError::BadSignature.into(),
            Refusal::Revoked => CertificateError::Revoked.into(),
            Refusal::UnknownStatus => CertificateError::UnknownRevocationStatus.into(),
            Refusal::Names(_) => CertificateError::InvalidPurpose.into(),
        }
    }
}

impl TrustFiles {
    pub(super) fn read(config: &ClientAuthConfig) -> Result<Self, IdentityError> {
        let cas = pem::read_certificates(&config.ca)?;
        Ok(Self { cas, lists: config.crl.as_deref().map(pem::read_revocation_lists).transpose()? })
    }
}

/// Fails if no CA has a key whose signatures ring can verify. In a bundle, such a CA gets only a warning.
fn check_key_types(cas: &[CertificateDer<'_>], path: &std::path::Path) -> Result<(), IdentityError> {
    const PROBLEM: &str = "has a key that cannot be used, such as one on P-521; use a CA with an RSA, P-256, P-384 or Ed25519 key";
    let algorithms = crypto_provider().signature_verification_algorithms.all;
    let is_supported = |ca: &&CertificateDer<'_>| {
        // A malformed certificate gets its own error later.
        x509::public_key_algorithm(ca)
            .is_none_or(|own| algorithms.iter().any(|known| own.ends_with(&known.public_key_alg_id())))
    };
    let (supported, others): (Vec<_>, Vec<_>) = cas.iter().partition(is_supported);
    if supported.is_empty() {
        return Err(IdentityError::unusable(path, &format!("the CA {PROBLEM}")));
    }
    for other in others {
        tracing::warn!(ca = x509::common_name(other), "this CA in tls.client_ca {PROBLEM}");
    }
    Ok(())
}

impl TrustStore {
    /// `config` has the paths for errors.
    pub(super) fn new(files: TrustFiles, config: &ClientAuthConfig) -> Result<Self, IdentityError> {
        check_key_types(&files.cas, &config.ca)?;
        let mut trusted = files.cas.clone();
        let mut lists = None;
        if let Some((path, ders)) = config.crl.as_ref().zip(files.lists.as_ref()) {
            let cas = parse_all(&files.cas);
            let parsed =
                RevocationLists::parse(ders, &cas).map_err(|error| IdentityError::unusable(path, &error))?;
            for ca in cas.iter().filter(|ca| !parsed.has_list_from(ca)) {
                tracing::warn!(
                    ca = %ca.subject(),
                    "tls.client_crl has no revocation list that is signed by this CA, so its clients are refused"
                );
            }
            for ca in parsed.revoked_among(&cas) {
                tracing::warn!(ca = %ca.subject(), "this CA in tls.client_ca is revoked, so its clients are refused");
                trusted.retain(|der| !der.starts_with(ca.as_raw()));
            }
            lists = Some(parsed);
        }
        let roots = pem::build_root_store(&config.ca, &trusted)?;
        let chains = WebPkiClientVerifier::builder_with_provider(roots, crypto_provider())
            .build()
            .map_err(|error| IdentityError::unusable(&config.ca, &error))?;
        Ok(Self { files, chains, lists })
    }

    /// When the first revocation list in use is due to be replaced, in seconds since the Unix epoch.
    pub(super) fn crl_expiry(&self) -> Option<u64> {
        self.lists.as_ref()?.first_expiry()
    }

    pub(super) fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Refusal> {
        // First, so that only a chain from a trusted CA causes any further work.
        let verified =
            self.chains.verify_client_cert(leaf, intermediates, now).map_err(|error| match error {
                rustls::Error::InvalidCertificate(
                    CertificateError::UnsupportedSignatureAlgorithmContext { .. }
                    | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. },
                ) => Refusal::Algorithm,
                _ if x509::is_version_1(leaf) => Refusal::Version1,
                other => other.into(),
            })?;
        x509::client_names(leaf)?;
        let Some(lists) = &self.lists else { return Ok(verified) };
        let considered = &intermediates[..intermediates.len().min(INTERMEDIATES_MAX)];
        let candidates = [parse_all(&self.files.cas), parse_all(considered)].concat();
        let status = |der: &CertificateDer<'_>| {
            let parsed = parse_all(std::slice::from_ref(der));
            parsed.first().map_or(Status::Unknown, |certificate| lists.status(certificate, &candidates))
        };
        let refusal =
            |status| if status == Status::Revoked { Refusal::Revoked } else { Refusal::UnknownStatus };
        match status(leaf) {
            Status::Good => {}
            other => return Err(refusal(other)),
        }
        // rustls does not say which intermediates it has used, so it must find a chain among the good ones.
        let mut good = Vec::new();
        let mut worst = Status::Good;
        for intermediate in considered {
            match status(intermediate) {
                Status::Good => good.push(intermediate.clone()),
                other => worst = worst.max(other),
            }
        }
        if good.len() == intermediates.len() {
            return Ok(verified);
        }
        self.chains.verify_client_cert(leaf, &good, now).map_err(|_| refusal(worst))
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{
        BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer,
        CrlDistributionPoint, CrlIssuingDistributionPoint, CrlScope, DnType, IsCa, KeyIdMethod, KeyPair,
        RevokedCertParams, SanType, date_time_ymd,
    };

    use super::*;
    use crate::peer::SeveralSpiffeIds;
    use crate::tls::ClientAuth;

    struct Ca(CertifiedIssuer<'static, KeyPair>);

    fn params(name: &str, serial: u64) -> CertificateParams {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.serial_number = Some(serial.into());
        params
    }

    fn point(uri: &str) -> CrlDistributionPoint {
        CrlDistributionPoint { uris: vec![uri.to_owned()] }
    }

    impl Ca {
        fn new(name: &str, serial: u64, parent: Option<&Self>) -> Self {
            let mut params = params(name, serial);
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            let key = KeyPair::generate().unwrap();
            Self(match parent {
                Some(parent) => CertifiedIssuer::signed_by(params, key, &parent.0).unwrap(),
                None => CertifiedIssuer::self_signed(params, key).unwrap(),
            })
        }

        fn sign(&self, params: &CertificateParams) -> CertificateDer<'static> {
            params.signed_by(&KeyPair::generate().unwrap(), &self.0).unwrap().into()
        }

        fn client(&self, serial: u64, uri: Option<&str>) -> CertificateDer<'static> {
            let mut params = params("client", serial);
            params.crl_distribution_points.extend(uri.map(point));
            self.sign(&params)
        }

        /// A list of that day in January 2020.
        fn list(&self, day: u8, uri: Option<&str>, serials: &[u64]) -> String {
            let scope = |uri| CrlIssuingDistributionPoint { distribution_point: point(uri), scope: None };
            self.list_for(day, uri.map(scope), serials)
        }

        fn list_for(&self, day: u8, scope: Option<CrlIssuingDistributionPoint>, serials: &[u64]) -> String {
            let this_update = date_time_ymd(2020, 1, day);
            let revoked = |&serial: &u64| RevokedCertParams {
                serial_number: serial.into(),
                revocation_time: this_update,
                reason_code: None,
                invalidity_date: None,
            };
            let list = CertificateRevocationListParams {
                this_update,
                next_update: date_time_ymd(2020, 2, day),
                crl_number: 1.into(),
                issuing_distribution_point: scope,
                revoked_certs: serials.iter().map(revoked).collect(),
                key_identifier_method: KeyIdMethod::Sha256,
            };
            list.signed_by(&self.0).unwrap().pem().unwrap()
        }
    }

    fn try_store(cas: &[&Ca], lists: impl AsRef<[u8]>) -> Result<TrustStore, IdentityError> {
        let directory = tempfile::tempdir().unwrap();
        let [ca, crl] = ["ca.pem", "crl.pem"].map(|file| directory.path().join(file));
        // Each CA has a byte order mark, as if it came from a file of its own.
        std::fs::write(&ca, cas.iter().map(|ca| format!("\u{feff}{}", ca.0.pem())).collect::<String>())
            .unwrap();
        std::fs::write(&crl, lists).unwrap();
        let config = ClientAuthConfig { ca, crl: Some(crl), auth: ClientAuth::Optional };
        TrustStore::new(TrustFiles::read(&config)?, &config)
    }

    fn store(cas: &[&Ca], lists: &[String]) -> TrustStore {
        try_store(cas, lists.concat()).unwrap()
    }

    fn refusal(store: &TrustStore, leaf: &CertificateDer<'_>, intermediates: &[&Ca]) -> Option<Refusal> {
        let intermediates: Vec<_> = intermediates.iter().map(|ca| ca.0.der().clone()).collect();
        store.verify(leaf, &intermediates, UnixTime::now()).err()
    }

    #[test]
    fn a_list_from_another_distribution_point_revokes_but_does_not_vouch() {
        let ca = Ca::new("ca", 1, None);
        let store = store(&[&ca], &[ca.list(2, Some("http://a"), &[7]), ca.list(1, Some("http://b"), &[8])]);
        for (serial, uri, expected) in [
            (7, Some("http://other"), Some(Refusal::Revoked)),
            (8, Some("http://b"), Some(Refusal::Revoked)),
            (8, None, Some(Refusal::Revoked)),
            (9, Some("http://other"), Some(Refusal::UnknownStatus)),
            (9, Some("http://b"), None),
            (9, None, None),
        ] {
            assert_eq!(refusal(&store, &ca.client(serial, uri), &[]), expected, "{serial} {uri:?}");
        }
    }

    #[test]
    fn a_list_for_one_kind_of_certificate_does_not_vouch_for_the_other() {
        let root = Ca::new("root", 1, None);
        let issuing = Ca::new("issuing", 2, Some(&root));
        let unknown = || Some(Refusal::UnknownStatus);
        for (scope, expected) in
            [(CrlScope::UserCertsOnly, [None, unknown()]), (CrlScope::CaCertsOnly, [unknown(), None])]
        {
            let point =
                CrlIssuingDistributionPoint { distribution_point: point("http://a"), scope: Some(scope) };
            let store = store(&[&root], &[root.list_for(1, Some(point), &[]), issuing.list(1, None, &[])]);
            let of_root = refusal(&store, &root.client(7, None), &[]);
            assert_eq!([of_root, refusal(&store, &issuing.client(7, None), &[&issuing])], expected);
        }
    }

    #[test]
    fn cas_with_the_same_name_each_have_their_own_list() {
        let [old, new] = [(); 2].map(|()| Ca::new("ca", 1, None));
        let both = store(&[&old, &new], &[old.list(1, None, &[7]), new.list(2, None, &[8])]);
        for (ca, revoked, other) in [(&old, 7, 8), (&new, 8, 7)] {
            assert_eq!(refusal(&both, &ca.client(revoked, None), &[]), Some(Refusal::Revoked));
            assert_eq!(refusal(&both, &ca.client(other, None), &[]), None);
        }
        assert_eq!(both.crl_expiry(), date_time_ymd(2020, 2, 1).unix_timestamp().try_into().ok());
        let only_new = store(&[&old, &new], &[new.list(2, None, &[])]);
        assert_eq!(refusal(&only_new, &old.client(7, None), &[&new]), Some(Refusal::UnknownStatus));
    }

    #[test]
    fn intermediates_with_the_same_name_each_have_their_own_list() {
        let root = Ca::new("root", 1, None);
        let [old, new] = [2, 3].map(|serial| Ca::new("issuing", serial, Some(&root)));
        let store =
            store(&[&root], &[root.list(1, None, &[]), old.list(1, None, &[7]), new.list(2, None, &[])]);
        assert_eq!(refusal(&store, &old.client(7, None), &[&new, &old]), Some(Refusal::Revoked));
        assert_eq!(refusal(&store, &old.client(8, None), &[&old, &root]), None);
        assert_eq!(refusal(&store, &new.client(7, None), &[&new]), None);
    }

    #[test]
    fn every_ca_of_a_chain_needs_a_list_and_must_not_be_revoked() {
        let root = Ca::new("root", 1, None);
        let issuing = Ca::new("issuing", 2, Some(&root));
        let below = Ca::new("below", 3, Some(&issuing));
        let client = issuing.client(7, None);
        let [of_root, of_issuing, of_below] = [&root, &issuing, &below].map(|ca| ca.list(1, None, &[]));
        for lists in [of_root, of_issuing.clone()] {
            assert_eq!(
                refusal(&store(&[&root], &[lists]), &client, &[&issuing]),
                Some(Refusal::UnknownStatus)
            );
        }
        let lists = [root.list(1, None, &[2]), of_issuing, of_below];
        assert_eq!(refusal(&store(&[&root], &lists), &client, &[&issuing]), Some(Refusal::Revoked));
        let all_trusted = store(&[&below, &issuing, &root], &lists);
        assert_eq!(refusal(&all_trusted, &client, &[&issuing]), Some(Refusal::Revoked));
        assert!(refusal(&all_trusted, &below.client(7, None), &[]).is_some());
        assert_eq!(refusal(&all_trusted, &root.client(7, None), &[]), None);
    }

    #[test]
    fn the_newest_list_applies_whatever_precedes_it() {
        let ca = Ca::new("ca", 1, None);
        let [older, newer] = [ca.list(1, None, &[8]), ca.list(2, None, &[1, 7])];
        for file in [
            format!("\u{feff}{newer}{older}"),
            format!("{older}\u{feff}{newer}"),
            format!("{older}  {newer}"),
            format!("{}{newer}", older.trim_end()),
        ] {
            let store = store(&[&ca], &[file]);
            assert_eq!(refusal(&store, &ca.client(7, None), &[]), Some(Refusal::Revoked));
            assert_eq!(refusal(&store, &ca.client(8, None), &[]), None);
        }
    }

    #[test]
    fn a_file_with_a_list_that_cannot_be_read_is_refused() {
        let ca = Ca::new("ca", 1, None);
        let list = ca.list(1, None, &[]);
        let utf_16: Vec<u8> = list.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let (truncated, _) = list.split_once("-----END").unwrap();
        for file in [[list.as_bytes(), &utf_16].concat(), format!("{truncated}{list}").into_bytes()] {
            let error = try_store(&[&ca], file).unwrap_err().to_string();
            assert!(error.contains("crl.pem: not a PEM file"), "{error}");
        }
    }

    /// Lists as `openssl ca -gencrl` makes them with these extensions, and without a number.
    #[test]
    fn a_list_is_used_if_it_is_complete_and_named_if_not() {
        for (list, problem) in [
            (&include_bytes!("lists/unnumbered.crl")[..], None),
            (include_bytes!("lists/only-users.crl"), None),
            (include_bytes!("lists/delta.crl"), Some("list 2 of 2 is a delta list")),
            (include_bytes!("lists/indirect.crl"), Some("list 2 of 2 is indirect")),
        ] {
            let ca = Ca::new("ca", 1, None);
            let outcome = try_store(&[&ca], [ca.list(1, None, &[]).as_bytes(), list].concat());
            match (outcome, problem) {
                (Ok(_), None) => {}
                (Err(error), Some(problem)) => assert!(error.to_string().contains(problem), "{error}"),
                (outcome, problem) => panic!("{outcome:?} instead of {problem:?}"),
            }
        }
    }

    #[test]
    fn a_certificate_may_have_only_one_spiffe_id() {
        let ca = Ca::new("ca", 1, None);
        let store = store(&[&ca], &[ca.list(1, None, &[])]);
        for (first, expected) in [
            ("spiffe://prod/mail", Some(SeveralSpiffeIds)),
            ("SPIFFE://prod/mail/a b", Some(SeveralSpiffeIds)),
            ("https://example.com", None),
        ] {
            let mut params = params("client", 7);
            params.subject_alt_names =
                [first, "spiffe://prod/pay"].map(|uri| SanType::URI(uri.try_into().unwrap())).into();
            assert_eq!(refusal(&store, &ca.sign(&params), &[]), expected.map(Refusal::Names), "{first}");
        }
    }
}
