//! The target: a profile, checked and read, ready to connect to.
//!
//! It decides what a URL means and which TLS settings go with it. It never opens a socket.

use std::{net::IpAddr, path::PathBuf, str::FromStr, sync::Arc, time::Duration};

use http::uri::Authority;

use crate::{Error, Profile, Transport, certificates::Certificates};

/// The port of a URL that names none.
const PORT: u16 = 6789;

/// How long a server may be silent.
const SILENCE_MAX: Duration = Duration::from_secs(10);
/// The same for one of several nodes.
const SILENCE_OF_ONE: Duration = Duration::from_millis(1_500);

/// Where to connect and how.
#[derive(Clone)]
pub(crate) struct Target {
    /// As it stands in the profile, for messages.
    pub(crate) url: String,
    /// The parsed URL.
    pub(crate) place: Place,
    pub(crate) transport: Transport,
    /// How long the other end may be silent before it counts as dead. Where others take over, that may be soon.
    pub(crate) silence_max: Duration,
}

/// A parsed URL.
#[derive(Clone)]
pub(crate) enum Place {
    /// TLS over UDP and TCP.
    Secure {
        /// Name or address, without brackets.
        host: String,
        /// The same for both protocols.
        port: u16,
        /// Shared by all nodes.
        certificates: Arc<Certificates>,
    },
    /// HTTP/2 without TLS.
    Loopback { host: String, port: u16 },
    /// HTTP/2 without TLS.
    Unix { path: PathBuf },
}

impl Place {
    /// The scheme and the authority of calls.
    pub(crate) fn origin(&self) -> String {
        match self {
            Self::Secure { host, port, .. } => format!("https://{}:{port}", bracketed(host)),
            Self::Loopback { host, port } => format!("http://{}:{port}", bracketed(host)),
            Self::Unix { .. } => "http://localhost".to_owned(),
        }
    }
}

impl Target {
    /// All places that a profile names, of which one is enough.
    pub(crate) fn all(profile: &Profile) -> Result<Vec<Self>, Error> {
        let silence_max = if profile.url.contains(',') { SILENCE_OF_ONE } else { SILENCE_MAX };
        let one = |url: &str| {
            let target = Self::new(&Profile { url: url.trim().to_owned(), ..profile.clone() })?;
            Ok(Self { silence_max, ..target })
        };
        profile.url.split(',').map(one).collect()
    }

    /// Reads and checks all that a profile with one URL says.
    pub(crate) fn new(profile: &Profile) -> Result<Self, Error> {
        let place = if let Some(path) = profile.url.strip_prefix("unix:") {
            plain(profile, Place::Unix { path: path.strip_prefix("//").unwrap_or(path).into() })?
        } else {
            over_the_network(profile)?
        };
        let (url, transport) = (profile.url.clone(), profile.transport);
        Ok(Self { url, place, transport, silence_max: SILENCE_MAX })
    }
}

impl Target {
    /// Another node of the cluster, at this host and port: the same certificates and token. None without TLS.
    pub(crate) fn elsewhere(&self, address: &str) -> Option<Self> {
        let Place::Secure { certificates, .. } = &self.place else { return None };
        let authority = Authority::from_str(address).ok()?;
        let (host, port) = (unbracketed(authority.host()), authority.port_u16()?);
        let place = Place::Secure { host, port, certificates: Arc::clone(certificates) };
        Some(Self { url: format!("https://{address}"), place, silence_max: SILENCE_OF_ONE, ..self.clone() })
    }

    /// Whether both are the same host and port.
    pub(crate) fn is_same_place(&self, other: &Self) -> bool {
        match (&self.place, &other.place) {
            (Place::Secure { host, port, .. }, Place::Secure { host: others, port: its, .. }) => {
                (host, port) == (others, its)
            }
            (Place::Secure { .. } | Place::Loopback { .. } | Place::Unix { .. }, _) => false,
        }
    }

    /// Others can take its place, so it may be silent only briefly.
    pub(crate) fn has_others(&mut self) {
        self.silence_max = SILENCE_OF_ONE;
    }
}

fn plain(profile: &Profile, place: Place) -> Result<Place, Error> {
    match profile.transport {
        Transport::Auto | Transport::Http2 => Ok(place),
        Transport::Http3 => Err(Error::Profile(format!(
            "{} cannot speak HTTP/3, which needs TLS: use an https URL, or transport = \"auto\"",
            profile.url
        ))),
    }
}

fn over_the_network(profile: &Profile) -> Result<Place, Error> {
    let url = &profile.url;
    let wrong = || {
        Error::Profile(format!(
            "`url` is {url:?}; it must be https://host:port, http://127.0.0.1:port or unix:/path"
        ))
    };
    let (scheme, rest) = url.split_once("://").ok_or_else(wrong)?;
    let authority = Authority::from_str(rest.trim_end_matches('/')).map_err(|_| wrong())?;
    let host = unbracketed(authority.host());
    let port = authority.port_u16().unwrap_or(PORT);
    match scheme {
        "https" => Ok(Place::Secure { host, port, certificates: Arc::new(Certificates::new(profile)?) }),
        "http" if is_loopback(&host) => plain(profile, Place::Loopback { host, port }),
        "http" => Err(Error::Profile(format!(
            "{url} would send everything in the clear: use https, http is for loopback"
        ))),
        _ => Err(wrong()),
    }
}

fn is_loopback(host: &str) -> bool {
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

fn unbracketed(host: &str) -> String {
    host.trim_start_matches('[').trim_end_matches(']').to_owned()
}

/// The host as it stands in a URL.
pub(crate) fn bracketed(host: &str) -> String {
    if host.contains(':') { format!("[{host}]") } else { host.to_owned() }
}
