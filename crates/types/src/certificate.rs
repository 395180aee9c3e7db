//! The names in client certificates, and the patterns that tokens have for them.
//!
//! A name is a SPIFFE ID or a DNS name. Neither can pass for the other, and neither has a `*`.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

const SPIFFE: &str = "spiffe://";
const BYTES_MAX: usize = 512;
/// More names of one certificate are ignored. All must fit into a header between nodes.
const NAMES_MAX: usize = 16;

/// A SPIFFE ID, or a DNS name in lower case.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct CertificateName(String);

/// The names of one certificate: its one SPIFFE ID first.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct CertificateNames(Arc<[CertificateName]>);

/// A name, `spiffe://domain/path/*` for all IDs below a path, or `*.domain` for any first label.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct CertificatePattern(String);

/// A text is no pattern.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "give a SPIFFE ID such as spiffe://prod/ns/mail/sa/sender, a DNS name such as mail.example.com, \
     or many of them: spiffe://prod/ns/mail/* or *.example.com; at most {BYTES_MAX} bytes"
)]
pub struct InvalidCertificatePattern;

impl CertificateName {
    fn spiffe(uri: &str) -> Option<Self> {
        let is_good = uri.len() <= BYTES_MAX && uri.strip_prefix(SPIFFE)?.split('/').all(is_part);
        is_good.then(|| Self(uri.to_owned()))
    }

    fn dns(name: &str) -> Option<Self> {
        (name.len() <= BYTES_MAX && name.split('.').all(is_part)).then(|| Self(name.to_ascii_lowercase()))
    }

    /// All patterns that cover it, the narrowest first.
    fn patterns(&self) -> impl Iterator<Item = CertificatePattern> {
        let id = self.0.strip_prefix(SPIFFE);
        let paths = id.into_iter().flat_map(|id| id.rmatch_indices('/').map(|(at, _)| &id[..at]));
        let paths = paths.map(|path| format!("{SPIFFE}{path}/*"));
        let domain = self.0.split_once('.').filter(|_| id.is_none()).map(|(_, domain)| format!("*.{domain}"));
        std::iter::once(self.0.clone()).chain(paths).chain(domain).map(CertificatePattern)
    }
}

fn is_part(part: &str) -> bool {
    !["", ".", ".."].contains(&part) && part.bytes().all(|b| b.is_ascii_alphanumeric() || b"._-".contains(&b))
}

impl CertificateNames {
    /// Leaves out URIs that are no SPIFFE IDs, and malformed names.
    pub fn new<'a>(uris: impl IntoIterator<Item = &'a str>, dns: impl IntoIterator<Item = &'a str>) -> Self {
        let ids = uris.into_iter().filter_map(CertificateName::spiffe).take(1);
        Self(ids.chain(dns.into_iter().filter_map(CertificateName::dns)).take(NAMES_MAX).collect())
    }

    /// Reads the names as they are displayed.
    #[must_use]
    pub fn parse(text: &str) -> Self {
        Self::new(text.split(' '), text.split(' '))
    }

    /// The name that stands for the certificate in errors and logs.
    #[must_use]
    pub fn first(&self) -> Option<&str> {
        self.0.first().map(|name| name.0.as_str())
    }

    /// All patterns that cover a name: name by name, the narrowest first.
    pub fn patterns(&self) -> impl Iterator<Item = CertificatePattern> {
        self.0.iter().flat_map(CertificateName::patterns)
    }
}

impl fmt::Display for CertificateNames {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.iter().map(|name| name.0.as_str()).collect::<Vec<_>>().join(" "))
    }
}

impl FromStr for CertificatePattern {
    type Err = InvalidCertificatePattern;

    fn from_str(text: &str) -> Result<Self, InvalidCertificatePattern> {
        if CertificateName::spiffe(text.strip_suffix("/*").unwrap_or(text)).is_some() {
            return Ok(Self(text.to_owned()));
        }
        CertificateName::dns(text.strip_prefix("*.").unwrap_or(text)).ok_or(InvalidCertificatePattern)?;
        Ok(Self(text.to_ascii_lowercase()))
    }
}

impl TryFrom<String> for CertificatePattern {
    type Error = InvalidCertificatePattern;

    fn try_from(text: String) -> Result<Self, InvalidCertificatePattern> {
        text.parse()
    }
}

impl From<CertificatePattern> for String {
    fn from(pattern: CertificatePattern) -> Self {
        pattern.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_star_stands_for_whole_parts_of_a_name() {
        let names = CertificateNames::new(["spiffe://a.b/ns/mail"], ["One.Example.com"]);
        let patterns: Vec<String> = names.patterns().map(Into::into).collect();
        let ids = ["spiffe://a.b/ns/mail", "spiffe://a.b/ns/*", "spiffe://a.b/*"];
        assert_eq!(patterns, [&ids[..], &["one.example.com", "*.example.com"]].concat());
        assert!(patterns.iter().all(|pattern| pattern.parse::<CertificatePattern>().is_ok()));
        assert_eq!(CertificateNames::parse(&names.to_string()), names);
        for bad in ["", "*", "spiffe://*", "spiffe://a/b*", "spiffe://a/*/b", "a.*.b", "https://a", "a b"] {
            assert!(bad.parse::<CertificatePattern>().is_err(), "{bad}");
        }
    }

    #[test]
    fn no_name_passes_for_another() {
        let uris = ["a.example.com", "spiffe://a/b/../c", "spiffe://a/*", "spiffe://a/b spiffe://a/c"];
        assert_eq!(CertificateNames::new(uris, ["spiffe://a/b", "*.example.com"]).first(), None);
    }
}
