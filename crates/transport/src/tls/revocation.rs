//! Looks certificates up in certificate revocation lists (CRLs, RFC 5280 §5).
//!
//! rustls consults only the first list whose issuer has the right name and whose scope fits. That is the wrong list
//! if a CA is renewed with the same name, or splits its lists. Here a list belongs to the key that has signed it.
//!
//! Invariant: a certificate is [`Status::Good`] only if a list of its issuer covers it, and none names it.

use std::collections::{BTreeMap, HashSet};

use rustls::pki_types::{CertificateDer, CertificateRevocationListDer};
use x509_parser::asn1_rs::BitString;
use x509_parser::num_bigint::BigUint;
use x509_parser::oid_registry::{
    OID_X509_EXT_AUTHORITY_KEY_IDENTIFIER, OID_X509_EXT_DELTA_CRL_INDICATOR,
    OID_X509_EXT_ISSUER_DISTRIBUTION_POINT,
};
use x509_parser::prelude::{
    AlgorithmIdentifier, CertificateRevocationList, DistributionPointName, FromDer as _, GeneralName,
    IssuingDistributionPoint, ParsedExtension, X509Certificate, X509Error, X509Extension,
};
use x509_parser::verify::verify_signature;

/// A certificate's status in the lists, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Status {
    Good,
    /// No list of its issuer covers it.
    Unknown,
    Revoked,
}

/// The newest list of each issuer and scope.
#[derive(Debug)]
pub(super) struct RevocationLists(Vec<List>);

#[derive(Debug)]
struct List {
    /// The issuer's name, as DER.
    issuer: Vec<u8>,
    signed: Signed,
    /// `None` if the list is for all certificates of its issuer.
    scope: Option<Scope>,
    serials: HashSet<BigUint>,
    /// In seconds since the Unix epoch.
    next_update: Option<i64>,
}

/// The three parts of a list, as DER.
#[derive(Debug)]
struct Signed {
    content: Vec<u8>,
    algorithm: Vec<u8>,
    signature: Vec<u8>,
}

/// A list's issuing distribution point (RFC 5280 §5.2.5).
#[derive(Debug)]
struct Scope {
    /// `None` if the list is for all distribution points.
    uris: Option<Vec<String>>,
    has_cas: bool,
    has_clients: bool,
}

/// Parses the certificates that can be parsed. The others can be no part of a verified chain.
pub(super) fn parse_all<'a>(certificates: &'a [CertificateDer<'_>]) -> Vec<X509Certificate<'a>> {
    certificates.iter().filter_map(|der| Some(X509Certificate::from_der(der).ok()?.1)).collect()
}

/// Whether the name and the key of `issuer` are those that have signed `certificate`.
fn has_issued(issuer: &X509Certificate<'_>, certificate: &X509Certificate<'_>) -> bool {
    issuer.subject().as_raw() == certificate.issuer().as_raw()
        && certificate.verify_signature(Some(issuer.public_key())).is_ok()
}

impl RevocationLists {
    /// Of two lists with the same issuer and scope, keeps the newer one, or else the later one in `lists`.
    pub(super) fn parse(
        lists: &[CertificateRevocationListDer<'_>],
        cas: &[X509Certificate<'_>],
    ) -> Result<Self, String> {
        let mut newest = BTreeMap::new();
        for (index, der) in lists.iter().enumerate() {
            let unusable = |problem: String| format!("list {} of {} {problem}", index + 1, lists.len());
            let (_, parsed) =
                CertificateRevocationList::from_der(der).map_err(|error| unusable(malformed(&error)))?;
            let list = List::new(der, &parsed).map_err(unusable)?;
            let extension = |oid| parsed.tbs_cert_list.find_extension(&oid).map(|it| it.value.to_vec());
            let mut checks = cas.iter().filter_map(|ca| list.verify(ca)).peekable();
            if checks.peek().is_some() && checks.all(|it| it == Err(X509Error::SignatureUnsupportedAlgorithm))
            {
                let problem = "has a signature that cannot be verified; sign it with SHA-256 and a key on RSA, P-256 or P-384";
                return Err(unusable(problem.to_owned()));
            }
            // The key of an intermediate CA is unknown until a client presents it.
            let key = match cas.iter().find(|ca| list.is_from(ca)) {
                Some(ca) => Some(ca.public_key().raw.to_vec()),
                None => extension(OID_X509_EXT_AUTHORITY_KEY_IDENTIFIER),
            };
            let series = (list.issuer.clone(), key, extension(OID_X509_EXT_ISSUER_DISTRIBUTION_POINT));
            let version = (parsed.last_update().timestamp(), parsed.crl_number().cloned());
            if newest.get(&series).is_none_or(|(kept, _)| *kept <= version) {
                newest.insert(series, (version, list));
            }
        }
        Ok(Self(newest.into_values().map(|(_, list)| list).collect()))
    }

    /// The earliest `nextUpdate`, in seconds since the Unix epoch.
    pub(super) fn first_expiry(&self) -> Option<u64> {
        self.0.iter().filter_map(|list| list.next_update).min()?.try_into().ok()
    }

    pub(super) fn has_list_from(&self, ca: &X509Certificate<'_>) -> bool {
        self.0.iter().any(|list| list.is_from(ca))
    }

    /// The status of `certificate`, whose issuer is among `candidates`. A client chooses some of those, and can make
    /// up a key that fits a given signature. So every key that fits must agree.
    pub(super) fn status(
        &self,
        certificate: &X509Certificate<'_>,
        candidates: &[X509Certificate<'_>],
    ) -> Status {
        let issuers = candidates.iter().filter(|issuer| has_issued(issuer, certificate));
        issuers.map(|issuer| self.status_from(issuer, certificate)).max().unwrap_or(Status::Unknown)
    }

    fn status_from(&self, issuer: &X509Certificate<'_>, certificate: &X509Certificate<'_>) -> Status {
        let mut status = Status::Unknown;
        for list in self.0.iter().filter(|list| list.is_from(issuer)) {
            // An issuer uses a serial number only once, so the list's scope does not matter here.
            if list.serials.contains(&certificate.serial) {
                return Status::Revoked;
            }
            if list.scope.as_ref().is_none_or(|scope| scope.covers(certificate)) {
                status = Status::Good;
            }
        }
        status
    }

    /// Those of the trusted `cas` that another of them has revoked, and those that such a CA has issued. rustls ends
    /// a chain at the first trusted CA, so a revoked intermediate would otherwise stay trusted beside its root.
    pub(super) fn revoked_among<'a, 'der>(
        &self,
        cas: &'a [X509Certificate<'der>],
    ) -> Vec<&'a X509Certificate<'der>> {
        let (mut revoked, mut others): (Vec<_>, Vec<_>) =
            cas.iter().partition(|ca| !has_issued(ca, ca) && self.status(ca, cas) == Status::Revoked);
        while let Some(index) = others.iter().position(|ca| revoked.iter().any(|it| has_issued(it, ca))) {
            revoked.push(others.swap_remove(index));
        }
        revoked
    }
}

fn malformed(cause: &dyn std::fmt::Display) -> String {
    format!("is malformed ({cause}); get it from its CA again")
}

impl List {
    fn new(der: &[u8], parsed: &CertificateRevocationList<'_>) -> Result<Self, String> {
        let signed = yasna::parse_der(der, |reader| {
            reader.read_sequence(|parts| {
                Ok(Signed {
                    content: parts.next().read_der()?,
                    algorithm: parts.next().read_der()?,
                    signature: parts.next().read_der()?,
                })
            })
        });
        let point = parsed.tbs_cert_list.find_extension(&OID_X509_EXT_ISSUER_DISTRIBUTION_POINT);
        let scope = match point.map(X509Extension::parsed_extension) {
            None => None,
            Some(ParsedExtension::IssuingDistributionPoint(point)) => Some(Scope::new(point)?),
            Some(_) => return Err(malformed(&"its issuing distribution point cannot be parsed")),
        };
        // RFC 5280 §5.2 and §5.3: a list with a critical extension that is not understood must not be used.
        let of_entries = parsed.iter_revoked_certificates().flat_map(|revoked| revoked.extensions());
        for extension in parsed.extensions().iter().chain(of_entries) {
            if extension.oid == OID_X509_EXT_DELTA_CRL_INDICATOR {
                return Err("is a delta list; replace it with the CA's complete list".to_owned());
            }
            if extension.critical && extension.oid != OID_X509_EXT_ISSUER_DISTRIBUTION_POINT {
                let oid = &extension.oid;
                return Err(format!(
                    "has the unsupported critical extension {oid}; issue the list without it"
                ));
            }
        }
        Ok(Self {
            issuer: parsed.issuer().as_raw().to_vec(),
            signed: signed.map_err(|error| malformed(&error))?,
            scope,
            serials: parsed.iter_revoked_certificates().map(|revoked| revoked.serial().clone()).collect(),
            next_update: parsed.next_update().map(|time| time.timestamp()),
        })
    }

    /// Whether the list has the name of `ca`, and the signature of its key.
    fn is_from(&self, ca: &X509Certificate<'_>) -> bool {
        self.verify(ca) == Some(Ok(()))
    }

    /// Checks the signature, if the list has the name of `ca`.
    fn verify(&self, ca: &X509Certificate<'_>) -> Option<Result<(), X509Error>> {
        let Signed { content, algorithm, signature } = &self.signed;
        if self.issuer == ca.subject().as_raw()
            && let Ok((_, algorithm)) = AlgorithmIdentifier::from_der(algorithm)
            && let Ok((_, signature)) = BitString::from_der(signature)
        {
            return Some(verify_signature(ca.public_key(), &algorithm, &signature, content));
        }
        None
    }
}

impl Scope {
    fn new(point: &IssuingDistributionPoint<'_>) -> Result<Self, String> {
        if point.indirect_crl || point.only_some_reasons.is_some() || point.only_contains_attribute_certs {
            return Err(
                "is indirect, or only for some reasons or for attribute certificates; replace it with the \
                        CA's own list for all reasons"
                    .to_owned(),
            );
        }
        let owned_uris = |name| uris(Some(name)).into_iter().map(str::to_owned).collect();
        Ok(Self {
            uris: point.distribution_point.as_ref().map(owned_uris),
            has_cas: !point.only_contains_user_certs,
            has_clients: !point.only_contains_ca_certs,
        })
    }

    /// RFC 5280 §6.3.3 (b). As in rustls, a certificate that names no distribution point is in every list's scope.
    fn covers(&self, certificate: &X509Certificate<'_>) -> bool {
        let has_its_kind = if certificate.is_ca() { self.has_cas } else { self.has_clients };
        let points = certificate.iter_extensions().find_map(|extension| match extension.parsed_extension() {
            ParsedExtension::CRLDistributionPoints(points) => Some(points),
            _ => None,
        });
        has_its_kind
            && points.zip(self.uris.as_ref()).is_none_or(|(points, own_uris)| {
                points
                    .iter()
                    .filter(|point| point.reasons.is_none() && point.crl_issuer.is_none())
                    .flat_map(|point| uris(point.distribution_point.as_ref()))
                    .any(|uri| own_uris.iter().any(|own| own == uri))
            })
    }
}

fn uris<'a>(point: Option<&DistributionPointName<'a>>) -> Vec<&'a str> {
    let Some(DistributionPointName::FullName(names)) = point else { return Vec::new() };
    names.iter().filter_map(|name| if let GeneralName::URI(uri) = name { Some(*uri) } else { None }).collect()
}
