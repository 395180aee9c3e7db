//! Reads names and dates out of a certificate. It verifies nothing.

use std::net::IpAddr;

use bbq_types::CertificateNames;
use rustls::pki_types::CertificateRevocationListDer;
use x509_parser::prelude::{CertificateRevocationList, FromDer as _, GeneralName, X509Certificate};

/// The last second in which it is valid, since the Unix epoch.
pub(super) fn ends_at(certificate: &[u8]) -> Option<u64> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    parsed.validity().not_after.timestamp().try_into().ok()
}

/// The subject's common name is not among them: authorities seldom restrict it.
pub(super) fn client_names(certificate: &[u8]) -> CertificateNames {
    let names = alternative_names(certificate).unwrap_or_default();
    let uris =
        names.iter().filter_map(|name| if let GeneralName::URI(uri) = name { Some(*uri) } else { None });
    let dns =
        names.iter().filter_map(|name| if let GeneralName::DNSName(dns) = name { Some(*dns) } else { None });
    CertificateNames::new(uris, dns)
}

/// Host names and addresses.
pub(super) fn server_names(certificate: &[u8]) -> Vec<String> {
    let text = |name| match name {
        GeneralName::DNSName(name) => Some(name.to_owned()),
        GeneralName::IPAddress(&[a, b, c, d]) => Some(IpAddr::from([a, b, c, d]).to_string()),
        GeneralName::IPAddress(bytes) => Some(IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?).to_string()),
        _ => None,
    };
    alternative_names(certificate).into_iter().flatten().filter_map(text).collect()
}

/// When a revocation list was made, in seconds since the Unix epoch.
pub(super) fn list_made_at(list: &[u8]) -> Option<i64> {
    Some(CertificateRevocationList::from_der(list).ok()?.1.last_update().timestamp())
}

/// The authority's name, if none of the lists is its own.
pub(super) fn without_list(authority: &[u8], lists: &[CertificateRevocationListDer<'_>]) -> Option<String> {
    let (_, authority) = X509Certificate::from_der(authority).ok()?;
    let mut lists = lists.iter().filter_map(|list| CertificateRevocationList::from_der(list).ok());
    (!lists.any(|(_, list)| list.issuer() == authority.subject())).then(|| authority.subject().to_string())
}

fn alternative_names(certificate: &[u8]) -> Option<Vec<GeneralName<'_>>> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    Some(parsed.subject_alternative_name().ok()??.value.general_names.clone())
}
