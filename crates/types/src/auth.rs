//! Caller identities and permissions: certificate names, the patterns that match them, and the [`Owner`],
//! which is the identity whose resource limits a request counts against.
//!
//! A certificate name is a SPIFFE ID or a DNS name. The two syntaxes do not overlap and neither allows `*`,
//! so a name cannot be mistaken for the other kind or for a wildcard pattern.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::version::ClusterVersion;

const SPIFFE_PREFIX: &str = "spiffe://";
const NAME_BYTES_MAX: usize = 512;
/// The maximum number of names that are taken from one certificate. Further names are ignored, so that the
/// list fits in an HTTP header when a request is forwarded to another node.
const NAMES_MAX: usize = 16;

/// A SPIFFE ID, or a DNS name in lower case.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct CertificateName(String);

/// The names in one certificate: at most one SPIFFE ID, followed by the DNS names.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct CertificateNames(Arc<[CertificateName]>);

/// An exact name, `spiffe://domain/path/*` for every ID below a path, or `*.domain` for any first label.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct CertificatePattern(String);

/// The string is not a valid [`CertificatePattern`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "specify a SPIFFE ID such as spiffe://prod/ns/mail/sa/sender, a DNS name such as mail.example.com, \
     or a wildcard: spiffe://prod/ns/mail/* or *.example.com; at most {NAME_BYTES_MAX} bytes"
)]
pub struct InvalidCertificatePattern;

impl CertificateName {
    fn parse_spiffe_id(uri: &str) -> Option<Self> {
        let is_valid =
            uri.len() <= NAME_BYTES_MAX && uri.strip_prefix(SPIFFE_PREFIX)?.split('/').all(is_valid_segment);
        is_valid.then(|| Self(uri.to_owned()))
    }

    fn parse_dns_name(name: &str) -> Option<Self> {
        (name.len() <= NAME_BYTES_MAX && name.split('.').all(is_valid_segment))
            .then(|| Self(name.to_ascii_lowercase()))
    }

    /// All patterns that match this name, most specific first.
    fn patterns(&self) -> impl Iterator<Item = CertificatePattern> {
        let spiffe_id = self.0.strip_prefix(SPIFFE_PREFIX);
        let paths = spiffe_id
            .into_iter()
            .flat_map(|spiffe_id| spiffe_id.rmatch_indices('/').map(|(slash, _)| &spiffe_id[..slash]));
        let paths = paths.map(|path| format!("{SPIFFE_PREFIX}{path}/*"));
        let domain = match self.0.split_once('.') {
            Some((_, domain)) if spiffe_id.is_none() => Some(format!("*.{domain}")),
            Some(_) | None => None,
        };
        std::iter::once(self.0.clone()).chain(paths).chain(domain).map(CertificatePattern)
    }
}

fn is_valid_segment(segment: &str) -> bool {
    !["", ".", ".."].contains(&segment)
        && segment.bytes().all(|b| b.is_ascii_alphanumeric() || b"._-".contains(&b))
}

impl CertificateNames {
    /// Collects a certificate's URI and DNS names. Skips malformed names, and URIs that are not SPIFFE IDs.
    pub fn new<'a>(uris: impl IntoIterator<Item = &'a str>, dns: impl IntoIterator<Item = &'a str>) -> Self {
        let ids = uris.into_iter().filter_map(CertificateName::parse_spiffe_id).take(1);
        Self(ids.chain(dns.into_iter().filter_map(CertificateName::parse_dns_name)).take(NAMES_MAX).collect())
    }

    /// Parses the space-separated form that `Display` writes.
    #[must_use]
    pub fn parse(text: &str) -> Self {
        Self::new(text.split(' '), text.split(' '))
    }

    /// The name that identifies the certificate in errors and logs.
    #[must_use]
    pub fn first(&self) -> Option<&str> {
        self.0.first().map(|name| name.0.as_str())
    }

    /// All patterns that match any of the names. The patterns of each name are listed most specific first.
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
        if CertificateName::parse_spiffe_id(text.strip_suffix("/*").unwrap_or(text)).is_some() {
            return Ok(Self(text.to_owned()));
        }
        CertificateName::parse_dns_name(text.strip_prefix("*.").unwrap_or(text))
            .ok_or(InvalidCertificatePattern)?;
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

/// An action that a token allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Permission {
    /// The Publish call.
    Publish,
    /// Subscribe, Receive, Ack, Nack, Extend, Heartbeat.
    Consume,
    /// Looking at queues, messages, failures, jobs, consumers and schedules. It changes nothing.
    Read,
    /// `Publish`, `Consume` and `Read`, plus managing queues, topics and schedules.
    Manage,
    /// Everything, including tokens and backups.
    Admin,
}

impl Permission {
    /// All permissions, from least to most privileged.
    pub const ALL: [Self; 5] = [Self::Publish, Self::Consume, Self::Read, Self::Manage, Self::Admin];
    /// The first version in which a stored token can have [`Self::Read`].
    pub const READ_SINCE: ClusterVersion = ClusterVersion(24);

    /// The lower-case name used in stored tokens and in messages.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Publish => "publish",
            Self::Consume => "consume",
            Self::Read => "read",
            Self::Manage => "manage",
            Self::Admin => "admin",
        }
    }

    /// Whether this permission implies `other`.
    #[must_use]
    pub fn covers(self, other: Self) -> bool {
        match self {
            Self::Admin => true,
            Self::Manage => other != Self::Admin,
            Self::Publish | Self::Consume | Self::Read => self == other,
        }
    }
}

/// The identity that a call, upload or connection is charged to in fair-share limits.
///
/// The token name is preferred, because all callers behind a proxy share one address.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Owner {
    /// Every caller whose token has this name.
    Token(Arc<str>),
    /// A caller without a token. IPv6 addresses are truncated to /64, since one host can use a whole /64.
    Address(IpAddr),
    /// A caller on the unix socket without a token.
    UnixSocket,
}

/// A request extension with the ID of the token whose access key has signed the request. It stands in for
/// credentials, so only the node that has verified the signature may add it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SignedBy(pub Arc<str>);

impl Owner {
    /// The owner for a caller without a token. `None` means the unix socket.
    #[must_use]
    pub fn from_address(address: Option<SocketAddr>) -> Self {
        match address.map(|address| address.ip().to_canonical()) {
            Some(IpAddr::V6(address)) => {
                let network = u128::from(address) >> 64 << 64;
                Self::Address(Ipv6Addr::from(network).into())
            }
            Some(address) => Self::Address(address),
            None => Self::UnixSocket,
        }
    }
}

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Token(name) => write!(f, "token {name}"),
            Self::Address(address) if address.is_ipv6() => write!(f, "address {address}/64"),
            Self::Address(address) => write!(f, "address {address}"),
            Self::UnixSocket => f.write_str("the unix socket"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcards_match_whole_segments() {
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
    fn malformed_names_and_names_of_the_wrong_kind_are_skipped() {
        let uris = ["a.example.com", "spiffe://a/b/../c", "spiffe://a/*", "spiffe://a/b spiffe://a/c"];
        assert_eq!(CertificateNames::new(uris, ["spiffe://a/b", "*.example.com"]).first(), None);
    }

    #[test]
    fn owner_ignores_the_port_and_the_low_half_of_an_ipv6_address() {
        let owner = |address: &str| Owner::from_address(Some(address.parse().unwrap())).to_string();
        assert_eq!(owner("192.0.2.1:5"), "address 192.0.2.1");
        assert_eq!(owner("[::ffff:192.0.2.1]:6"), "address 192.0.2.1");
        assert_eq!(owner("[2001:db8:1:2:3:4:5:6]:7"), "address 2001:db8:1:2::/64");
        assert_ne!(owner("[2001:db8:1:3::]:7"), owner("[2001:db8:1:2::]:7"));
    }
}
