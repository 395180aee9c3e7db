//! [`Target`]: one server URL from the client's [`Profile`], parsed and validated, with its TLS settings.
//!
//! Plaintext is allowed only on loopback and Unix sockets, because every call carries the bearer token. The
//! profile's `allow_plaintext` lifts that limit for the profile's own URLs, but never for discovered nodes.

use std::net::IpAddr;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;

use http::uri::Authority;

use super::credentials::Certificates;
use crate::{Error, Profile, Transport};

const DEFAULT_PORT: u16 = 6789;

/// Where to connect and how.
#[derive(Clone)]
pub(crate) struct Target {
    /// The URL as given, for error messages.
    pub(crate) url: String,
    pub(crate) address: Address,
    pub(crate) transport: Transport,
}

/// A parsed URL.
#[derive(Clone)]
pub(crate) enum Address {
    /// TLS over UDP and TCP.
    Tls {
        /// A host name or an IP address, without brackets.
        host: String,
        /// The port number for both UDP and TCP.
        port: u16,
        /// The TLS certificates from the profile. Targets for discovered nodes share them.
        certificates: Arc<Certificates>,
    },
    /// HTTP/2 without TLS, over TCP.
    Plaintext { host: String, port: u16 },
    /// HTTP/2 without TLS, over a Unix socket.
    Unix { path: PathBuf },
}

impl Address {
    /// The `:scheme` and `:authority` of requests, as a URL.
    pub(crate) fn origin(&self) -> String {
        match self {
            Self::Tls { host, port, .. } => format!("https://{}:{port}", bracketed(host)),
            Self::Plaintext { host, port } => format!("http://{}:{port}", bracketed(host)),
            Self::Unix { .. } => "http://localhost".to_owned(),
        }
    }
}

impl Target {
    /// One target for each URL in the profile.
    pub(crate) fn all(profile: &Profile) -> Result<Vec<Self>, Error> {
        // Checked first, because the other errors quote the URL.
        if profile.url.split(',').any(|url| url.contains('@') && after_scheme(url.trim(), "unix:").is_none())
        {
            return Err(Error::Profile(
                "the URL must not contain `user:password@`; use BBQ_TOKEN, or the profile's `token`".into(),
            ));
        }
        let parse_target = |url: &str| Self::new(&Profile { url: url.trim().to_owned(), ..profile.clone() });
        profile.url.split(',').map(parse_target).collect()
    }

    /// Whether any of the comma-separated `urls` has the scheme of TLS.
    pub(crate) fn any_uses_tls(urls: &str) -> bool {
        urls.split(',').any(|url| after_scheme(url.trim(), "https://").is_some())
    }

    /// Parses and validates a profile that has a single URL.
    pub(crate) fn new(profile: &Profile) -> Result<Self, Error> {
        let address = if let Some(path) = after_scheme(&profile.url, "unix:") {
            check_plaintext_transport(
                profile,
                Address::Unix { path: path.strip_prefix("//").unwrap_or(path).into() },
            )?
        } else {
            parse_network_url(profile)?
        };
        let transport =
            if matches!(address, Address::Tls { .. }) { profile.transport } else { Transport::Http2 };
        Ok(Self { url: profile.url.clone(), address, transport })
    }

    /// A target for another node at `host_port` (`host:port`), with the same certificates. `None` if this
    /// target has no TLS or the address is invalid.
    pub(crate) fn with_address(&self, host_port: &str) -> Option<Self> {
        let Address::Tls { certificates, .. } = &self.address else { return None };
        let authority = Authority::from_str(host_port).ok()?;
        let host = unbracketed(authority.host());
        let port = authority.port_u16()?;
        let address = Address::Tls { host, port, certificates: Arc::clone(certificates) };
        Some(Self { url: format!("https://{host_port}"), address, transport: self.transport })
    }

    /// Whether both targets use TLS and have the same host and port.
    pub(crate) fn has_same_address(&self, other: &Self) -> bool {
        match (&self.address, &other.address) {
            (Address::Tls { host, port, .. }, Address::Tls { host: other_host, port: other_port, .. }) => {
                (host, port) == (other_host, other_port)
            }
            (Address::Tls { .. } | Address::Plaintext { .. } | Address::Unix { .. }, _) => false,
        }
    }
}

/// The rest of `url` if it begins with `scheme`. Schemes are case-insensitive (RFC 3986, section 3.1).
fn after_scheme<'a>(url: &'a str, scheme: &str) -> Option<&'a str> {
    let (start, rest) = url.split_at_checked(scheme.len())?;
    start.eq_ignore_ascii_case(scheme).then_some(rest)
}

fn check_plaintext_transport(profile: &Profile, address: Address) -> Result<Address, Error> {
    match profile.transport {
        Transport::Auto | Transport::Http2 => Ok(address),
        Transport::Http3 => Err(Error::Profile(format!(
            "{} does not support HTTP/3, which requires TLS; use an https URL, or transport = \"auto\"",
            profile.url
        ))),
    }
}

fn parse_network_url(profile: &Profile) -> Result<Address, Error> {
    let url = &profile.url;
    let invalid_url = || {
        Error::Profile(format!(
            "`url` is {url:?}; it must be https://host:port, http://127.0.0.1:port or unix:/path"
        ))
    };
    let (scheme, rest) = url.split_once("://").ok_or_else(invalid_url)?;
    let authority = Authority::from_str(rest.trim_end_matches('/')).map_err(|_| invalid_url())?;
    let host = unbracketed(authority.host());
    let port = authority.port_u16().unwrap_or(DEFAULT_PORT);
    match scheme.to_ascii_lowercase().as_str() {
        "https" => Ok(Address::Tls { host, port, certificates: Arc::new(Certificates::new(profile)?) }),
        "http" if profile.allow_plaintext || is_loopback(&host) => {
            check_plaintext_transport(profile, Address::Plaintext { host, port })
        }
        "http" => Err(Error::Profile(format!(
            "{url} would send the token and messages unencrypted; use https, or, if a sidecar of a service \
             mesh encrypts the traffic, set `allow_plaintext` in the profile or BBQ_ALLOW_PLAINTEXT=true"
        ))),
        _ => Err(invalid_url()),
    }
}

fn is_loopback(host: &str) -> bool {
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

fn unbracketed(host: &str) -> String {
    host.trim_start_matches('[').trim_end_matches(']').to_owned()
}

/// Puts an IPv6 address in brackets, as URLs require.
pub(crate) fn bracketed(host: &str) -> String {
    if host.contains(':') { format!("[{host}]") } else { host.to_owned() }
}
