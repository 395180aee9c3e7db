//! The configuration of a server: what can be set, its defaults and its bounds.
//!
//! One struct a section, each with safe defaults; a field says what raising it costs. [`load`] takes it from flags,
//! environment and file. What exists has been checked: every value is within its bounds.
//!
//! A section that belongs to one module is defined there and listed in [`Config`] and in [`Config::check`]; its keys then
//! work in every source.

mod bounds;
#[cfg(feature = "fuzzing")]
pub(crate) mod fuzzing;
mod load;
pub mod trust;
mod variables;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::str::FromStr;

use bbq_store::StoreOptions;
use bbq_types::{DEFAULT_QUOTA_KEY, NamespaceQuota, QueueName, TokenQuota};
pub use load::{ConfigError, Override, load, read_toml};
use serde::{Deserialize, Serialize};

use crate::broker;
use crate::middleware::jwt::JwtSettings;
use crate::service::RequestLimits;
use crate::telemetry::{audit, logs, traces};
use crate::transport::h2::H2Settings;
use crate::transport::h3::H3Settings;
use crate::transport::http1::Http1Settings;
use crate::transport::origin::Proxy;
use crate::transport::quic::QuicSettings;
use crate::transport::tls::ClientAuth;

/// Everything that can be set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// Where calls come in: HTTP/3 over UDP, HTTP/2 over TCP, on the same port.
    pub listen: SocketAddr,
    /// Where clients and the other nodes of a cluster reach this server, as `host:port`; empty if that is `listen`.
    pub advertise: String,
    /// Where health and metrics are shown over plain HTTP; empty for nowhere.
    pub operations_listen: Listen<SocketAddr>,
    /// Where everything is kept. One server at a time uses it.
    pub data_dir: PathBuf,
    /// How long a stopping server waits for calls in flight, in milliseconds. Raising it delays every restart.
    pub drain_timeout_ms: u64,
    /// The TLS certificates.
    pub tls: Tls,
    /// Tokens and proxies.
    pub auth: AuthSettings,
    /// Tokens that an issuer signs.
    pub jwt: JwtSettings,
    /// Limits of single namespaces and token names.
    pub quotas: Quotas,
    /// HTTP/2 without TLS.
    pub plaintext: Plaintext,
    /// The page for browsers, and calls as JSON.
    pub web: WebSection,
    /// Bounds on what callers may ask for.
    pub limits: RequestLimits,
    /// The level and format of the logs.
    pub log: logs::LogSettings,
    /// The export of traces.
    pub tracing: traces::TraceSettings,
    /// The audit log.
    pub audit: audit::AuditSettings,
    /// The broker's bounds.
    pub broker: broker::BrokerSettings,
    /// The journal and the checkpoints.
    pub store: StoreOptions,
    /// QUIC connections.
    pub quic: QuicSettings,
    /// HTTP/3 on them.
    pub http3: H3Settings,
    /// HTTP/2.
    pub http2: H2Settings,
    /// The listener for health and metrics.
    pub operations: Http1Settings,
}

/// The `[tls]` section. With neither certificate nor key the server makes its own on its first start.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Tls {
    /// The server's certificate chain, PEM.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificate: Option<PathBuf>,
    /// The key of that certificate, PEM.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<PathBuf>,
    /// The authorities that sign client certificates, PEM. Without it, the server asks for none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client_ca: Option<PathBuf>,
    /// Their revocation lists, PEM.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client_crl: Option<PathBuf>,
    /// Whether clients show a certificate.
    pub client_auth: ClientAuth,
    /// Names and addresses, besides the local ones, that the server's own certificate is for.
    pub names: Vec<String>,
}

/// The `[auth]` section.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AuthSettings {
    /// How long a new secret may last, in milliseconds; 0 for ever.
    pub token_ttl_max_ms: u64,
    /// Proxies whose `x-forwarded-client-cert` counts. Each can act as any client with a certificate.
    pub proxies: Vec<Proxy>,
}

/// The `[quotas]` section. The entry `*` holds for each name without one of its own.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Quotas {
    /// By the part of a queue's name before the `/`.
    pub namespaces: BTreeMap<String, NamespaceQuota>,
    /// By the name of a token.
    pub tokens: BTreeMap<String, TokenQuota>,
}

/// The `[plaintext]` section.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Plaintext {
    /// A loopback address or `unix:/path`; empty for nowhere. Tokens and messages cross it unencrypted.
    pub listen: Listen<PlaintextAddress>,
}

/// The `[web]` section.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct WebSection {
    /// Where browsers come in; empty or `off` for nowhere. On loopback without TLS, elsewhere with the server's certificate.
    pub listen: Listen<SocketAddr>,
    /// Connections that may stand at once; one more ends one that has shown no token yet. Each may hold a request of
    /// `limits.request_bytes` in memory.
    pub connections_max: usize,
}

/// An address to listen on, or none; written as an empty text.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(
    try_from = "String",
    into = "String",
    bound(deserialize = "A: FromStr, A::Err: std::fmt::Display", serialize = "A: Clone + std::fmt::Display")
)]
pub struct Listen<A>(pub Option<A>);

/// Where plaintext is safe enough to be had.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PlaintextAddress {
    /// On the loopback interface.
    Loopback(SocketAddr),
    /// A socket in the file system.
    Unix(PathBuf),
}

/// Why plaintext is not had there.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PlaintextAddressError {
    /// It is no address.
    #[error("{0:?} is neither an address such as 127.0.0.1:6788 nor unix:/path")]
    Malformed(String),
    /// Others could listen in.
    #[error(
        "{0} is not a loopback address, and plaintext shows tokens to the network; use `listen`, which has TLS"
    )]
    NotLoopback(SocketAddr),
}

impl Default for Config {
    fn default() -> Self {
        Self {
            listen: SocketAddr::from(([127, 0, 0, 1], 6789)),
            advertise: String::new(),
            operations_listen: Listen(Some(SocketAddr::from(([127, 0, 0, 1], 6790)))),
            data_dir: PathBuf::from("bbq-data"),
            drain_timeout_ms: 10_000,
            tls: Tls::default(),
            auth: AuthSettings::default(),
            jwt: JwtSettings::default(),
            quotas: Quotas::default(),
            plaintext: Plaintext::default(),
            web: WebSection::default(),
            limits: RequestLimits::default(),
            log: logs::LogSettings::default(),
            tracing: traces::TraceSettings::default(),
            audit: audit::AuditSettings::default(),
            broker: broker::BrokerSettings::default(),
            store: StoreOptions::default(),
            quic: QuicSettings::default(),
            http3: H3Settings::default(),
            http2: H2Settings::default(),
            operations: Http1Settings::default(),
        }
    }
}

impl Default for WebSection {
    fn default() -> Self {
        Self { listen: Listen(Some(SocketAddr::from(([127, 0, 0, 1], 6791)))), connections_max: 64 }
    }
}

/// A value that can't be had.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fault {
    /// The key, sections joined by dots.
    pub key: &'static str,
    /// The problem with its value, and how to fix it.
    pub reason: String,
}

impl Config {
    /// The configuration as the file that would give it.
    ///
    /// # Panics
    /// Never: every value has a form in TOML.
    #[must_use]
    pub fn to_toml(&self) -> String {
        toml::to_string_pretty(self).expect("every value has a form in TOML")
    }

    /// The first value that is out of bounds.
    pub fn check(&self) -> Result<(), Fault> {
        bounds::check(self)?;
        if self.data_dir.as_os_str().is_empty() {
            return Err(Fault {
                key: "data_dir",
                reason: "is empty; name a directory, or `.` for this one".into(),
            });
        }
        self.tls.check()?;
        self.quotas.check()?;
        self.jwt.check().map_err(|(key, reason)| Fault { key, reason: reason.to_owned() })?;
        self.tracing.check().map_err(|reason| Fault { key: "tracing.otlp_endpoint", reason })?;
        self.log.check().map_err(|error| {
            let text = error.to_string();
            Fault { key: "log.level", reason: text.trim_start_matches("log.level ").to_owned() }
        })
    }
}

impl Quotas {
    fn check(&self) -> Result<(), Fault> {
        let is_namespace = |name: &str| {
            ["", DEFAULT_QUOTA_KEY].contains(&name) || format!("{name}/a").parse::<QueueName>().is_ok()
        };
        let Some(name) = self.namespaces.keys().find(|name| !is_namespace(name)) else { return Ok(()) };
        let reason =
            format!("has {name:?}; give the part of a queue's name before the `/`, or `*` for all others");
        Err(Fault { key: "quotas.namespaces", reason })
    }
}

impl Tls {
    fn check(&self) -> Result<(), Fault> {
        if self.client_ca.is_none() && (self.client_auth == ClientAuth::Required || self.client_crl.is_some())
        {
            let reason = "is missing; name the authorities that sign client certificates".into();
            return Err(Fault { key: "tls.client_ca", reason });
        }
        match (&self.certificate, &self.key) {
            (Some(_), None) => {
                Err(Fault { key: "tls.key", reason: "is missing; tls.certificate needs its key".into() })
            }
            (None, Some(_)) => Err(Fault {
                key: "tls.certificate",
                reason: "is missing; tls.key needs its certificate".into(),
            }),
            (Some(_), Some(_)) | (None, None) => Ok(()),
        }
    }
}

impl<A> Default for Listen<A> {
    fn default() -> Self {
        Self(None)
    }
}

impl<A: FromStr> TryFrom<String> for Listen<A> {
    type Error = A::Err;

    fn try_from(text: String) -> Result<Self, A::Err> {
        if text.is_empty() || text == "off" { Ok(Self(None)) } else { text.parse().map(Some).map(Self) }
    }
}

impl<A: std::fmt::Display> From<Listen<A>> for String {
    fn from(listen: Listen<A>) -> Self {
        listen.0.map(|address| address.to_string()).unwrap_or_default()
    }
}

impl FromStr for PlaintextAddress {
    type Err = PlaintextAddressError;

    fn from_str(text: &str) -> Result<Self, PlaintextAddressError> {
        if let Some(path) = text.strip_prefix("unix:").filter(|path| !path.is_empty()) {
            return Ok(Self::Unix(path.into()));
        }
        let address: SocketAddr =
            text.parse().map_err(|_| PlaintextAddressError::Malformed(text.to_owned()))?;
        if address.ip().is_loopback() {
            Ok(Self::Loopback(address))
        } else {
            Err(PlaintextAddressError::NotLoopback(address))
        }
    }
}

impl std::fmt::Display for PlaintextAddress {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Loopback(address) => address.fmt(f),
            Self::Unix(path) => write!(f, "unix:{}", path.display()),
        }
    }
}

#[cfg(test)]
mod tests;
