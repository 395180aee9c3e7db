//! Reads names and dates from X.509 certificates, and checks signatures.
//!
//! Validating the chain of a peer is left to rustls.

use std::net::IpAddr;

use bbq_types::CertificateNames;
use rustls::pki_types::CertificateDer;
use rustls::server::ParsedCertificate;
use x509_parser::prelude::{FromDer as _, GeneralName, X509Certificate, X509Version};

use crate::peer::{SeveralSpiffeIds, certificate_names};

/// The certificate's `notAfter`, in seconds since the Unix epoch.
pub(super) fn expires_at(certificate: &[u8]) -> Option<u64> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    parsed.validity().not_after.timestamp().try_into().ok()
}

/// The earliest `notAfter` of `certificates`.
pub(super) fn first_expiry<'a>(
    certificates: impl IntoIterator<Item = &'a CertificateDer<'static>>,
) -> Option<u64> {
    certificates.into_iter().filter_map(|certificate| expires_at(certificate)).min()
}

/// The URI and DNS subject alternative names. The common name is ignored, because CAs seldom restrict it.
pub(super) fn client_names(certificate: &[u8]) -> Result<CertificateNames, SeveralSpiffeIds> {
    let names = alternative_names(certificate).unwrap_or_default();
    let uris =
        names.iter().filter_map(|name| if let GeneralName::URI(uri) = name { Some(*uri) } else { None });
    let dns =
        names.iter().filter_map(|name| if let GeneralName::DNSName(dns) = name { Some(*dns) } else { None });
    certificate_names(uris, dns)
}

/// The DNS and IP subject alternative names.
pub(super) fn server_names(certificate: &[u8]) -> Vec<String> {
    let name_to_string = |name| match name {
        GeneralName::DNSName(name) => Some(name.to_owned()),
        GeneralName::IPAddress(&[a, b, c, d]) => Some(IpAddr::from([a, b, c, d]).to_string()),
        GeneralName::IPAddress(bytes) => Some(IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?).to_string()),
        _ => None,
    };
    alternative_names(certificate).into_iter().flatten().filter_map(name_to_string).collect()
}

/// The `AlgorithmIdentifier` of the subject's public key, as DER.
pub(super) fn public_key_algorithm(certificate: &[u8]) -> Option<Vec<u8>> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    let fields = yasna::parse_der(parsed.public_key().raw, |reader| {
        reader.read_sequence(|fields| Ok((fields.next().read_der()?, fields.next().read_der()?)))
    });
    fields.ok().map(|(algorithm, _key)| algorithm)
}

pub(super) fn is_version_1(certificate: &[u8]) -> bool {
    X509Certificate::from_der(certificate).is_ok_and(|(_, parsed)| parsed.version() == X509Version::V1)
}

/// The subject's common name.
pub(super) fn common_name(certificate: &[u8]) -> Option<String> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    parsed.subject().iter_common_name().next()?.as_str().ok().map(str::to_owned)
}

/// The subject's public key, without the identifier of its algorithm.
pub(super) fn public_key(certificate: &[u8]) -> Option<Vec<u8>> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    Some(parsed.public_key().subject_public_key.data.to_vec())
}

fn alternative_names(certificate: &[u8]) -> Option<Vec<GeneralName<'_>>> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    Some(parsed.subject_alternative_name().ok()??.value.general_names.clone())
}

/// Checks that `certificate` was signed with the key of `issuer`. Names and dates are not checked.
pub(super) fn verify_signature(
    certificate: &CertificateDer<'_>,
    issuer: &CertificateDer<'_>,
) -> Result<(), String> {
    // Parse with rustls too, to reject what clients would reject: x509-parser tolerates a malformed outer DER
    // structure, and the signature does not cover that part.
    ParsedCertificate::try_from(certificate).map_err(|error| error.to_string())?;
    let parsed = parse(certificate)?;
    let issuer = parse(issuer)?;
    parsed.verify_signature(Some(issuer.public_key())).map_err(|error| error.to_string())
}

fn parse<'a>(certificate: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, String> {
    match X509Certificate::from_der(certificate) {
        Ok(([], parsed)) => Ok(parsed),
        Ok(_) => Err("trailing data after the certificate".to_owned()),
        Err(error) => Err(error.to_string()),
    }
}
