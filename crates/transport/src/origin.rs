//! The original caller of a call that a proxy or another node forwards.
//!
//! The caller is identified by headers, which any client can forge. So `x-forwarded-client-cert` (Envoy's
//! format) is trusted only from configured proxies, and `bbq-origin` and `bbq-signed-by` only from
//! other nodes. The latter has the ID of the token whose signature that node has verified.
//!
//! An address identifies a proxy only on the plaintext listener. A proxy that passes TLS through, as a sidecar does,
//! lends its address to the client, and can neither see nor remove the client's headers.
//!
//! `bbq-origin` is `<address>;<ms until the connection expires>;<space-separated certificate names>`.
//! The first two fields may be empty. The third is omitted if the caller has no certificate.
//! `bbq-origin-transport` names the caller's transport, and is only shown in listings.

use std::net::IpAddr;
use std::time::Duration;

use bbq_types::{CertificateNames, CertificatePattern, SignedBy};
use http::{HeaderMap, HeaderName, HeaderValue, Request};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::peer::{PeerInfo, Transport};

const FORWARDED_CERT_HEADER: HeaderName = HeaderName::from_static("x-forwarded-client-cert");
const ORIGIN_HEADER: HeaderName = HeaderName::from_static("bbq-origin");
const TRANSPORT_HEADER: HeaderName = HeaderName::from_static("bbq-origin-transport");
const SIGNED_BY_HEADER: HeaderName = HeaderName::from_static("bbq-signed-by");

/// The request extension with the names in a proxy's `x-forwarded-client-cert`.
#[derive(Clone, Debug)]
pub struct ForwardedCertificate(pub CertificateNames);

/// Marks the [`Proxy`] that appends to `x-forwarded-client-cert`.
const APPEND_SUFFIX: &str = "+append";

/// A trusted proxy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Proxy {
    pub peer: ProxyPeer,
    /// Whether the proxy appends to `x-forwarded-client-cert`, instead of overwriting it.
    pub appends: bool,
}

/// Identifies a [`Proxy`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProxyPeer {
    /// A proxy on the plaintext listener whose address is in this network.
    Network(IpNet),
    /// A proxy whose client certificate matches this pattern.
    Certificate(CertificatePattern),
    /// Any peer on the Unix socket.
    UnixSocket,
}

impl Proxy {
    /// Whether `peer` is this proxy.
    #[must_use]
    pub fn matches(&self, peer: &PeerInfo) -> bool {
        match &self.peer {
            ProxyPeer::Network(network) => {
                peer.transport == Transport::H2c
                    && peer.address.is_some_and(|address| network.contains(&address.ip().to_canonical()))
            }
            ProxyPeer::Certificate(pattern) => peer
                .certificate
                .iter()
                .flat_map(CertificateNames::patterns)
                .any(|presented| presented == *pattern),
            ProxyPeer::UnixSocket => peer.transport == Transport::H2c && peer.address.is_none(),
        }
    }
}

impl TryFrom<String> for Proxy {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let (name, appends) =
            text.strip_suffix(APPEND_SUFFIX).map_or((text.as_str(), false), |name| (name, true));
        if name == "unix" {
            return Ok(Self { peer: ProxyPeer::UnixSocket, appends });
        }
        let network = name.parse().or_else(|_| name.parse::<IpAddr>().map(IpNet::from));
        let peer = network.map(ProxyPeer::Network).or_else(|_| name.parse().map(ProxyPeer::Certificate));
        peer.map(|peer| Self { peer, appends }).map_err(|_| {
            format!(
                "{text:?} is not a valid proxy; specify an IP address, a network such as 10.0.0.0/8, a name \
                 from the proxy's certificate, or `unix`, and optionally `{APPEND_SUFFIX}` after it"
            )
        })
    }
}

impl From<Proxy> for String {
    fn from(proxy: Proxy) -> Self {
        let name = match proxy.peer {
            ProxyPeer::Network(network) => network.to_string(),
            ProxyPeer::Certificate(pattern) => pattern.into(),
            ProxyPeer::UnixSocket => "unix".to_owned(),
        };
        if proxy.appends { name + APPEND_SUFFIX } else { name }
    }
}

/// Replaces the request's [`PeerInfo`] with the original caller's, if it came through a trusted proxy or a
/// node.
pub fn resolve<B>(request: &mut Request<B>, proxies: &[Proxy]) {
    let Some(peer) = request.extensions().get::<PeerInfo>() else { return };
    let resolved = match peer.transport {
        Transport::Node => origin_from_node(request.headers(), peer),
        // A missing header means that the client has no certificate. The client must never inherit the
        // proxy's certificate.
        Transport::H3 | Transport::H2 | Transport::H2c if proxies.iter().any(|proxy| proxy.matches(peer)) => {
            let certificate = request.extensions().get().map(|ForwardedCertificate(names)| names.clone());
            Some(PeerInfo { certificate, ..peer.clone() })
        }
        Transport::H3 | Transport::H2 | Transport::H2c | Transport::H1 | Transport::Web | Transport::Sqs => {
            None
        }
    };
    if peer.transport == Transport::Node
        && let Some(id) = request.headers().get(SIGNED_BY_HEADER).and_then(|id| id.to_str().ok())
    {
        let signed_by = SignedBy(id.into());
        request.extensions_mut().insert(signed_by);
    }
    if let Some(peer) = resolved {
        request.extensions_mut().insert(peer);
    }
}

/// Sets the `bbq-origin` headers and `bbq-signed-by` before forwarding a request to another node. Removes identity
/// headers sent by the client.
pub fn set_origin_header<B>(request: &mut Request<B>) {
    request.headers_mut().remove(FORWARDED_CERT_HEADER);
    request.headers_mut().remove(ORIGIN_HEADER);
    match request.extensions().get().and_then(|SignedBy(id)| HeaderValue::from_str(id).ok()) {
        Some(id) => request.headers_mut().insert(SIGNED_BY_HEADER, id),
        None => request.headers_mut().remove(SIGNED_BY_HEADER),
    };
    let Some(peer @ PeerInfo { address, expires_at, certificate, .. }) = request.extensions().get() else {
        return;
    };
    let transport = HeaderValue::from_static(peer.client_transport().as_str());
    let address = address.map_or_default(|address| address.to_string());
    let remaining = expires_at.map_or_default(|expiry| (expiry - Instant::now()).as_millis().to_string());
    let names = certificate.as_ref().map_or_default(|names| format!(";{names}"));
    if let Ok(value) = HeaderValue::try_from(format!("{address};{remaining}{names}")) {
        request.headers_mut().insert(ORIGIN_HEADER, value);
        request.headers_mut().insert(TRANSPORT_HEADER, transport);
    }
}

fn origin_from_node(headers: &HeaderMap, node: &PeerInfo) -> Option<PeerInfo> {
    let mut parts = headers.get(ORIGIN_HEADER)?.to_str().ok()?.split(';');
    let address = parts.next()?.parse().ok();
    let remaining = parts.next()?.parse().ok();
    let expires_at =
        remaining.and_then(|remaining| Instant::now().checked_add(Duration::from_millis(remaining)));
    Some(PeerInfo {
        address,
        expires_at,
        certificate: parts.next().map(CertificateNames::parse),
        forwarded_transport: headers
            .get(TRANSPORT_HEADER)
            .and_then(|name| Transport::of_client(name.as_bytes())),
        ..node.clone()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(address: &str, transport: Transport, header: (&HeaderName, &str)) -> Request<()> {
        let certificate = Some(CertificateNames::parse("spiffe://a/own"));
        let peer = PeerInfo { certificate, ..PeerInfo::new(address.parse().ok(), transport) };
        Request::builder().header(header.0, header.1).extension(peer).body(()).unwrap()
    }

    fn resolved_names(mut request: Request<()>, proxy: &str) -> String {
        resolve(&mut request, &[proxy.to_owned().try_into().unwrap()]);
        let peer = request.extensions().get::<PeerInfo>().unwrap();
        peer.certificate.as_ref().map_or_default(ToString::to_string)
    }

    #[test]
    fn only_a_node_can_name_a_signer_and_only_one_that_it_has_verified() {
        let forged = (&SIGNED_BY_HEADER, "abc");
        for transport in
            [Transport::H3, Transport::H2, Transport::H2c, Transport::H1, Transport::Web, Transport::Sqs]
        {
            let mut request = request("10.0.0.1:5", transport, forged);
            resolve(&mut request, &["10.0.0.1".to_owned().try_into().unwrap()]);
            assert_eq!(request.extensions().get::<SignedBy>(), None);
            set_origin_header(&mut request);
            assert!(!request.headers().contains_key(SIGNED_BY_HEADER), "the forged header was forwarded");
        }
        let mut signed = request("10.0.0.1:5", Transport::Sqs, forged);
        signed.extensions_mut().insert(SignedBy("real".into()));
        set_origin_header(&mut signed);
        let mut forwarded = request(
            "10.0.0.2:5",
            Transport::Node,
            (&SIGNED_BY_HEADER, signed.headers()[SIGNED_BY_HEADER].to_str().unwrap()),
        );
        resolve(&mut forwarded, &[]);
        assert_eq!(forwarded.extensions().get(), Some(&SignedBy("real".into())));
    }

    #[test]
    fn only_a_configured_proxy_is_trusted() {
        let header = (&FORWARDED_CERT_HEADER, "URI=spiffe://a/mail");
        for (proxy, address, transport, is_trusted) in [
            ("10.0.0.1", "10.0.0.1:5", Transport::H2c, true),
            ("10.0.0.0/8", "[::ffff:10.1.2.3]:5", Transport::H2c, true),
            ("10.0.0.1", "10.0.0.1:5", Transport::H2, false),
            ("10.0.0.1", "10.0.0.1:5", Transport::H3, false),
            ("unix", "", Transport::H2, false),
            ("spiffe://a/*", "10.0.0.2:5", Transport::H2, true),
            ("unix", "", Transport::H2c, true),
            ("10.0.0.1", "10.0.0.2:5", Transport::H2c, false),
            ("spiffe://a/other", "10.0.0.1:5", Transport::H2, false),
            ("unix", "10.0.0.1:5", Transport::H2c, false),
            ("10.0.0.1", "10.0.0.1:5", Transport::Web, false),
            ("10.0.0.1", "10.0.0.1:5", Transport::Node, false),
        ] {
            let expected = if is_trusted { "spiffe://a/mail" } else { "spiffe://a/own" };
            let mut request = request(address, transport, header);
            request.extensions_mut().insert(ForwardedCertificate(CertificateNames::parse("spiffe://a/mail")));
            assert_eq!(resolved_names(request, proxy), expected, "{proxy} {transport:?}");
        }
        assert_eq!(
            resolved_names(request("", Transport::H2c, (&ORIGIN_HEADER, ";;spiffe://a/admin")), "unix"),
            ""
        );
    }

    #[test]
    fn any_kind_of_proxy_can_be_declared_to_append() {
        for name in ["::6/128", "unix", "spiffe://a/*", "envoy.a"] {
            let [plain, appending] =
                ["", "+append"].map(|suffix| Proxy::try_from(format!("{name}{suffix}")).unwrap());
            assert_eq!((&plain.peer, plain.appends, appending.appends), (&appending.peer, false, true));
            assert_eq!(String::from(appending), format!("{name}+append"));
        }
    }

    #[test]
    fn a_node_forwards_the_identity_that_it_verified() {
        let mut request = request("[::1]:5", Transport::H3, (&ORIGIN_HEADER, "10.0.0.9:1;;spiffe://a/admin"));
        set_origin_header(&mut request);
        let client = request.extensions_mut().insert(PeerInfo::new(None, Transport::Node)).unwrap();
        resolve(&mut request, &[]);
        let resolved = request.extensions().get::<PeerInfo>().unwrap();
        assert_eq!((resolved.address, &resolved.certificate), (client.address, &client.certificate));
        assert_eq!((resolved.transport, resolved.client_transport()), (Transport::Node, Transport::H3));
    }
}
