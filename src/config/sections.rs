//! The sections of the configuration, with their defaults and the checks that concern a single section.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::str::FromStr;

use bbq_auth::jwt::JwtSettings;
use bbq_store::StoreOptions;
use bbq_telemetry::{audit, logs, traces};
use bbq_transport::h2::H2Settings;
use bbq_transport::h3::H3Settings;
use bbq_transport::http1::Http1Settings;
use bbq_transport::origin::{Proxy, ProxyPeer};
use bbq_transport::quic::QuicSettings;
use bbq_transport::tls::ClientAuth;
use bbq_types::{DEFAULT_QUOTA_KEY, MemoryBudget, NamespaceQuotas, QueueName, Reloadable, TokenQuotas};
use serde::{Deserialize, Serialize};

use super::memory::{AvailableMemory, Memory};
use crate::service::RequestLimits;

/// The complete server configuration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// The gRPC address, for both HTTP/3 (UDP) and HTTP/2 (TCP). Default: `127.0.0.1:6789`.
    pub listen: SocketAddr,
    /// The `host:port` at which clients and other nodes reach this server. Empty, the default, means
    /// `listen`.
    pub advertise: String,
    /// Whether clients reach the server through a service mesh. The server then serves no HTTP/3, which sidecars
    /// don't intercept, and doesn't tell clients the addresses of the nodes. `plaintext.listen` may then be any
    /// address. Default: false.
    pub mesh: bool,
    /// The plain HTTP address for health and metrics. Default: `127.0.0.1:6790`. Empty or `off` disables the
    /// listener.
    pub operations_listen: Listen<SocketAddr>,
    /// The data directory, which only one server can use at a time. Default: `bbq-data`.
    pub data_dir: PathBuf,
    /// The memory that the server may use: a size such as `512MiB` or `2GiB`, at least 128 MiB. `auto`, the default,
    /// is the limit of the container or cgroup, or half of the machine's memory if there is no such limit.
    pub memory: Memory,
    /// The amount that `memory` stands for.
    #[serde(skip)]
    pub budget: MemoryBudget,
    /// How long a shutdown or a handover waits for calls in flight, in milliseconds. Default: 10 s.
    pub drain_timeout_ms: u64,
    /// The other nodes, for a cluster that forms by itself.
    pub cluster: ClusterSection,
    /// The TLS certificates.
    pub tls: Tls,
    /// Tokens and proxies.
    pub auth: AuthSettings,
    /// JWTs from an external issuer.
    pub jwt: JwtSettings,
    /// Per-namespace and per-token limits.
    pub quotas: Quotas,
    /// The quotas in effect. The server sets them at its start and at each reload.
    #[serde(skip)]
    pub live_quotas: LiveQuotas,
    /// HTTP/2 without TLS.
    pub plaintext: Plaintext,
    /// The web page and the JSON API.
    pub web: WebSection,
    /// The endpoint that speaks the API of Amazon SQS.
    pub sqs: SqsSection,
    /// Limits on requests and concurrent calls.
    pub limits: RequestLimits,
    /// The level and format of the logs.
    pub log: logs::LogSettings,
    /// The export of traces.
    pub tracing: traces::TraceSettings,
    /// The audit log.
    pub audit: audit::AuditSettings,
    /// The broker's limits.
    pub broker: bbq_broker::BrokerSettings,
    /// The journal and the checkpoints.
    pub store: StoreOptions,
    /// QUIC connections.
    pub quic: QuicSettings,
    /// The HTTP/3 listener.
    #[serde(skip)]
    pub http3: H3Settings,
    /// The HTTP/2 listeners.
    pub http2: H2Settings,
    /// The listener for health and metrics.
    #[serde(skip)]
    pub operations: Http1Settings,
}

/// The `[cluster]` section. Without `peers`, a server is standalone until it admits another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ClusterSection {
    /// The `host:port` of each node, including this node's `advertise`: an empty list, or at least three addresses.
    /// Servers with the same list and secret form one cluster, and no server of the cluster serves alone.
    pub peers: Vec<String>,
    /// A file with the secret that admits the `peers`: at least 32 bytes. The file is read at each use. A server
    /// without `peers` admits every server that has the secret, and refuses to start on an empty data directory.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secret_file: Option<PathBuf>,
    /// Creates a new cluster if none of the `peers` belongs to a cluster. Set `bootstrap` to false once the cluster
    /// exists, so that the loss of all disks causes an outage instead of a new, empty cluster. Default: true.
    pub bootstrap: bool,
    /// Keeps the cluster version from rising above this number, so that the previous release can still run. The
    /// setting works on a standalone server too, and in a cluster on any single node. The setting never lowers the
    /// version. A change in the file needs no restart. Default: 0, which means no limit.
    pub max_version: u32,
    /// The `max_version` in effect. The server sets it at its start and at each reload.
    #[serde(skip)]
    pub live_max_version: Reloadable<u32>,
    /// For how long all nodes must have run a newer release before the cluster version rises, in milliseconds. Until
    /// then, an upgrade can be rolled back. A restart only pauses this time, and `bbq cluster finalize-upgrade` ends
    /// the delay. The leader's value counts. Default: 7 days.
    pub version_delay_ms: u64,
}

/// The `[tls]` section. Without `certificate` and `key`, the server generates its own on the first start.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Tls {
    /// A PEM file with the server's certificate chain.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificate: Option<PathBuf>,
    /// A PEM file with the private key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<PathBuf>,
    /// A PEM file with a CA's self-signed certificate and its key, which a new server or cluster uses instead of
    /// generating a CA. The file has no effect once the CA exists.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca_file: Option<PathBuf>,
    /// A PEM file with the CAs for client certificates. If unset, the server does not request a client certificate.
    /// Each CA may sign any name. A certificate with two SPIFFE IDs is refused.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client_ca: Option<PathBuf>,
    /// A PEM file with the certificate revocation lists of every CA in `client_ca`, and of their intermediate CAs. If
    /// it is set, a certificate that no list covers is refused. A list belongs to the key that signed it, so a renewed
    /// CA needs a new list. If a certificate and a list both name a distribution point, the two must agree. The newest
    /// list applies, even if outdated. Delta lists, indirect lists and lists for only some reasons are refused. If a
    /// reload fails, the previous lists stay in use.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client_crl: Option<PathBuf>,
    /// Whether a client certificate is optional or required. `required` also applies to the `bbq` command and to
    /// browsers. Listeners without TLS still accept tokens.
    pub client_auth: ClientAuth,
    /// Host names and IP addresses to include in the generated certificate, besides the local names. The web and
    /// operations listeners accept these names as `Host`.
    pub names: Vec<String>,
}

/// The `[auth]` section.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AuthSettings {
    /// The maximum lifetime of a new token with a secret, in milliseconds. Default: 0, which means no limit.
    pub token_ttl_max_ms: u64,
    /// A file with the secret of the first admin token, which a new server or cluster uses instead of generating a
    /// secret: `bbq_`, 12 hexadecimal digits, `_` and 43 random characters. A restored server ignores the file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub admin_token_file: Option<PathBuf>,
    /// A file like `admin_token_file`, for a first token named `app`, which has `manage` on every queue.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub app_token_file: Option<PathBuf>,
    /// Proxies whose `x-forwarded-client-cert` is trusted. Each proxy can impersonate any certificate identity. A name
    /// from the proxy's certificate applies to `listen`. An IP address, a network or `unix` applies only to
    /// `plaintext.listen`. Add `+append` to the entry of a proxy that appends to the header. Without `+append`, a
    /// header with two elements is refused.
    pub proxies: Vec<Proxy>,
}

/// The `[quotas]` section. The entry `*` applies to every name that has no entry of its own.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Quotas {
    /// Limits on `queues`, `messages` and `bytes`, by namespace: the part of a queue name before `/`. Dead letters may
    /// take a namespace to twice its `bytes`, and then wait in their queue. If a changed file is invalid, the previous
    /// quotas stay in use.
    pub namespaces: NamespaceQuotas,
    /// Limits on open `calls` and `streams`, by token name. Acks, nacks and extensions are counted apart from other
    /// calls.
    pub tokens: TokenQuotas,
    /// The budget for the outcomes and results of all jobs, beyond which the oldest outcomes are evicted: at least 1
    /// MiB. The leader's value is stored and replicated. 0 keeps the stored budget, which is at first a tenth of the
    /// disk.
    pub outcome_bytes: u64,
}

/// [`Quotas`] that can be replaced while the server runs. Clones share them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LiveQuotas {
    pub namespaces: Reloadable<NamespaceQuotas>,
    pub tokens: Reloadable<TokenQuotas>,
    pub outcome_bytes: Reloadable<u64>,
}

impl LiveQuotas {
    pub fn set(&self, quotas: &Quotas) {
        self.namespaces.set(quotas.namespaces.clone());
        self.tokens.set(quotas.tokens.clone());
        self.outcome_bytes.set(quotas.outcome_bytes);
    }
}

/// The `[plaintext]` section.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Plaintext {
    /// A loopback address or `unix:/path`. With `mesh`, any address. BBQ does not encrypt this listener's traffic.
    /// Empty, the default, disables the listener.
    pub listen: Listen<PlaintextAddress>,
}

/// The `[web]` section.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct WebSection {
    /// The address of the web listener. Default: `127.0.0.1:6791`. Empty or `off` disables the listener. The listener
    /// uses TLS unless the address is loopback. A cluster's later nodes default to their gRPC port + 2, as does a
    /// server that finds 6791 taken.
    pub listen: Listen<SocketAddr>,
    /// The maximum number of connections. At the limit, a new connection evicts an unauthenticated one.
    #[serde(skip)]
    pub connections_max: usize,
}

/// The `[sqs]` section.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SqsSection {
    /// The address of the SQS endpoint, such as `127.0.0.1:9324`. Empty, the default, disables the listener. The
    /// listener uses TLS unless the address is loopback.
    pub listen: Listen<SocketAddr>,
    /// Serves the SQS endpoint without TLS on any address. The network then sees messages and access key IDs, and can
    /// replay a request for 15 minutes, or a presigned URL until the URL expires. The network never sees a secret.
    /// Default: false.
    pub plaintext: bool,
    /// Declares that the data directory and the backups are on encrypted disks, which BBQ cannot check. SQS queues
    /// then accept and report `SqsManagedSseEnabled`. The setting encrypts nothing. Default: false.
    pub encrypted_disk: bool,
}

/// An optional listen address. `None` is written as an empty string or `off`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(
    try_from = "String",
    into = "String",
    bound(deserialize = "A: FromStr, A::Err: std::fmt::Display", serialize = "A: Clone + std::fmt::Display")
)]
pub struct Listen<A>(pub Option<A>);

/// The address of the plaintext listener.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PlaintextAddress {
    Tcp(SocketAddr),
    Unix(PathBuf),
}

/// A string that is not a valid [`PlaintextAddress`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is neither an address such as 127.0.0.1:6788 nor unix:/path")]
pub struct PlaintextAddressError(String);

impl Default for Config {
    fn default() -> Self {
        Self {
            listen: SocketAddr::from(([127, 0, 0, 1], 6789)),
            advertise: String::new(),
            mesh: false,
            operations_listen: Listen(Some(SocketAddr::from(([127, 0, 0, 1], 6790)))),
            data_dir: PathBuf::from("bbq-data"),
            memory: Memory::Auto,
            budget: MemoryBudget::new(u64::MAX),
            drain_timeout_ms: 10_000,
            cluster: ClusterSection::default(),
            tls: Tls::default(),
            auth: AuthSettings::default(),
            jwt: JwtSettings::default(),
            quotas: Quotas::default(),
            live_quotas: LiveQuotas::default(),
            plaintext: Plaintext::default(),
            web: WebSection::default(),
            sqs: SqsSection::default(),
            limits: RequestLimits::default(),
            log: logs::LogSettings::default(),
            tracing: traces::TraceSettings::default(),
            audit: audit::AuditSettings::default(),
            broker: bbq_broker::BrokerSettings::default(),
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

/// A setting with an invalid value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InvalidSetting {
    /// The key, written as `section.key`.
    pub key: &'static str,
    /// The problem with its value, and how to fix it.
    pub reason: String,
}

impl Config {
    /// Derives the budget from `memory` and `available`, and from it every limit that is not a setting.
    pub fn fit(&mut self, available: AvailableMemory) {
        let budget = self.memory.budget(available);
        self.budget = budget;
        self.limits.fit(budget);
        self.tracing.fit(budget);
        self.broker.fit(budget);
        self.store.fit(budget);
        self.quic.fit(budget);
        self.http3.fit(budget);
        self.http2.fit(budget);

        let timeout_ms = self.limits.handshake_timeout_ms;
        self.http3.handshake_timeout_ms = timeout_ms;
        self.http3.header_timeout_ms = timeout_ms;
        self.http2.handshake_timeout_ms = timeout_ms;
        self.http3.authentication_timeout_ms = timeout_ms.saturating_mul(2);
        self.http2.authentication_timeout_ms = timeout_ms.saturating_mul(2);
        self.operations.header_timeout_ms = timeout_ms;
        self.operations.connection_timeout_ms = timeout_ms.saturating_mul(6);
        self.http2.http1_idle_ms = self.limits.http1_idle_ms;
        self.http3.drain_ms = self.drain_timeout_ms;
        self.http2.drain_ms = self.drain_timeout_ms;
    }

    /// Checks that the plaintext listener is safe, and that it exists for each proxy that is trusted by its address.
    pub(super) fn check_plaintext(&self) -> Result<(), InvalidSetting> {
        let listen = &self.plaintext.listen.0;
        if let Some(PlaintextAddress::Tcp(address)) = listen
            && !address.ip().is_loopback()
            && !self.mesh
        {
            let reason = format!(
                "is {address}, which is not a loopback address, so tokens would cross the network unencrypted; \
                 use `listen` instead, or set mesh = true if a service mesh encrypts the traffic"
            );
            return Err(InvalidSetting { key: "plaintext.listen", reason });
        }
        for proxy in &self.auth.proxies {
            let needed = match (&proxy.peer, listen) {
                (ProxyPeer::Certificate(_), _)
                | (ProxyPeer::Network(_), Some(PlaintextAddress::Tcp(_)))
                | (ProxyPeer::UnixSocket, Some(PlaintextAddress::Unix(_))) => continue,
                (ProxyPeer::Network(_), _) => "a TCP address",
                (ProxyPeer::UnixSocket, _) => "unix:/path",
            };
            let reason = format!(
                "has {}, but a proxy is trusted by its address only on the plaintext listener; set \
                 plaintext.listen to {needed} and send the proxy's calls there, or list a name from the proxy's \
                 client certificate",
                String::from(proxy.clone())
            );
            return Err(InvalidSetting { key: "auth.proxies", reason });
        }
        Ok(())
    }

    /// Serializes the configuration as a `bbq.toml`.
    ///
    /// # Panics
    /// If a value cannot be represented in TOML, which [`Self::check`] rules out.
    #[must_use]
    pub fn to_toml(&self) -> String {
        toml::to_string_pretty(self).expect("a checked configuration is valid TOML")
    }
}

impl Default for ClusterSection {
    fn default() -> Self {
        Self {
            peers: Vec::new(),
            secret_file: None,
            bootstrap: true,
            max_version: 0,
            live_max_version: Reloadable::default(),
            version_delay_ms: 7 * 24 * 3_600_000,
        }
    }
}

impl ClusterSection {
    pub(super) fn check(&self) -> Result<(), InvalidSetting> {
        let Self { peers, secret_file, .. } = self;
        let repeated = peers.iter().enumerate().find(|(index, peer)| peers[..*index].contains(peer));
        let reason = if let Some(peer) = peers.iter().find(|peer| !is_host_and_port(peer)) {
            format!("has {peer:?}, which is not of the form host:port")
        } else if let Some((_, peer)) = repeated {
            format!("has {peer} twice")
        } else if (1..3).contains(&peers.len()) {
            "has too few nodes; list at least three, including this one, or none for a single server"
                .to_owned()
        } else if !peers.is_empty() && secret_file.is_none() {
            let reason =
                "is missing; it is required with cluster.peers. `openssl rand -hex 32` makes a secret";
            return Err(InvalidSetting { key: "cluster.secret_file", reason: reason.to_owned() });
        } else {
            return Ok(());
        };
        Err(InvalidSetting { key: "cluster.peers", reason })
    }
}

/// Whether `address` is a `host:port` that can stand in a list with commas.
pub(crate) fn is_host_and_port(address: &str) -> bool {
    let is_host =
        |host: &str| !host.is_empty() && host.bytes().all(|it| it.is_ascii_graphic() && !b",/".contains(&it));
    address.rsplit_once(':').is_some_and(|(host, port)| is_host(host) && port.parse::<u16>().is_ok())
}

impl Quotas {
    pub(super) fn check(&self) -> Result<(), InvalidSetting> {
        if (1..1 << 20).contains(&self.outcome_bytes) {
            let reason = "must be 0, or at least 1048576; it is a number of bytes".to_owned();
            return Err(InvalidSetting { key: "quotas.outcome_bytes", reason });
        }
        let is_namespace = |name: &str| {
            ["", DEFAULT_QUOTA_KEY].contains(&name) || format!("{name}/a").parse::<QueueName>().is_ok()
        };
        let Some(name) = self.namespaces.keys().find(|name| !is_namespace(name)) else { return Ok(()) };
        let reason = format!(
            "has the invalid namespace {name:?}; use the part of a queue name before the `/`, or `*` for \
                 all other namespaces"
        );
        Err(InvalidSetting { key: "quotas.namespaces", reason })
    }
}

impl Tls {
    pub(super) fn check(&self) -> Result<(), InvalidSetting> {
        if self.client_ca.is_none() && (self.client_auth == ClientAuth::Required || self.client_crl.is_some())
        {
            let reason = "is missing; set it to the CAs that sign client certificates".into();
            return Err(InvalidSetting { key: "tls.client_ca", reason });
        }
        match (&self.certificate, &self.key) {
            (Some(_), None) => Err(InvalidSetting {
                key: "tls.key",
                reason: "is missing; it is required when tls.certificate is set".into(),
            }),
            (None, Some(_)) => Err(InvalidSetting {
                key: "tls.certificate",
                reason: "is missing; it is required when tls.key is set".into(),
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
        listen.0.map_or_default(|address| address.to_string())
    }
}

impl FromStr for PlaintextAddress {
    type Err = PlaintextAddressError;

    fn from_str(text: &str) -> Result<Self, PlaintextAddressError> {
        if let Some(path) = text.strip_prefix("unix:").filter(|path| !path.is_empty()) {
            return Ok(Self::Unix(path.into()));
        }
        text.parse().map(Self::Tcp).map_err(|_| PlaintextAddressError(text.to_owned()))
    }
}

impl std::fmt::Display for PlaintextAddress {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Tcp(address) => address.fmt(f),
            Self::Unix(path) => write!(f, "unix:{}", path.display()),
        }
    }
}
