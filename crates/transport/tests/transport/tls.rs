//! TLS and sockets: certificate reloads, client certificates, 0-RTT and bind errors.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::net::SocketAddr;

use bbq_transport::quic::{self, QuicSettings};
use bbq_transport::tls::generate_if_absent;
use bbq_transport::{bind_pair, socket};
use rcgen::{CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::support::client::{Client, Identity};
use crate::support::probe::{Event, until};
use crate::support::{Server, Setup, within};

fn server_certificate(connection: &quinn::Connection) -> CertificateDer<'static> {
    let chain = connection.peer_identity().unwrap().downcast::<Vec<CertificateDer<'static>>>().unwrap();
    chain[0].clone()
}

#[tokio::test]
async fn a_reload_presents_the_new_certificate_and_keeps_connections() {
    let (mut server, mut events) = Server::start();
    let mut old = Client::connect(&server).await;
    let mut idle = old.sender.send_request(Client::request("/t/Idle")).await.unwrap();
    idle.finish().await.unwrap();
    within("headers", idle.recv_response()).await.unwrap();

    let fresh = tempfile::tempdir().unwrap();
    let files = generate_if_absent(fresh.path(), &[]).unwrap();
    std::fs::copy(&files.ca, server.files.certificate.with_file_name("ca.pem")).unwrap();
    std::fs::copy(&files.certificate, &server.files.certificate).unwrap();
    std::fs::copy(&files.key, &server.files.key).unwrap();
    server.identity.reload().unwrap();

    assert_eq!(old.call("/t/Echo", b"old").await.body, b"old");
    server.ca = crate::support::ca_of(fresh.path());
    let new = Client::connect(&server).await;
    assert_ne!(server_certificate(&new.connection), server_certificate(&old.connection));
    assert_eq!(
        server_certificate(&new.connection),
        CertificateDer::from_pem_file(&files.certificate).unwrap()
    );
    let tcp = crate::support::client::tls(&server.ca, b"h2", None);
    let connector = tokio_rustls::TlsConnector::from(std::sync::Arc::new(tcp));
    let stream = tokio::net::TcpStream::connect(server.address).await.unwrap();
    let tls = within("TCP shows the new one too", connector.connect("localhost".try_into().unwrap(), stream));
    tls.await.unwrap();

    // The old stream is still open.
    idle.stop_sending(h3::error::Code::H3_REQUEST_CANCELLED);
    until(&mut events, &Event::BodyDropped("/t/Idle".to_owned())).await;
}

/// Early data can be replayed by an eavesdropper, so the server must not offer it.
#[tokio::test]
async fn a_resumed_session_cannot_use_0_rtt() {
    let (server, _events) = Server::start();
    let mut tls = crate::support::client::tls(&server.ca, b"h3", None);
    tls.enable_early_data = true;
    let endpoint = crate::support::client::endpoint_with(tls);
    // The session ticket arrives before the response does.
    let mut first = Client::with(endpoint.clone(), server.address).await;
    assert_eq!(first.call("/t/Echo", b"first").await.body, b"first");
    let again = endpoint.connect(server.address, "localhost").unwrap().into_0rtt();
    let again = again.map(|_| ()).expect_err("early data");
    within("a connection", again).await.unwrap();
}

fn client_ca(name: &str) -> CertifiedIssuer<'static, KeyPair> {
    let mut params = CertificateParams::new(Vec::new()).unwrap();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
}

fn client_identity(ca: &CertifiedIssuer<'static, KeyPair>, name: &str) -> Identity {
    let mut params = CertificateParams::new([name.to_owned()]).unwrap();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::ClientAuth];
    let key = KeyPair::generate().unwrap();
    let certificate = params.signed_by(&key, ca).unwrap();
    Identity {
        chain: vec![certificate.der().clone()],
        key: PrivateKeyDer::try_from(key.serialize_der()).unwrap(),
    }
}

#[tokio::test]
async fn client_certificates_are_verified_named_and_optional() {
    let ca = client_ca("orders CA");
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("clients.pem");
    std::fs::write(&path, ca.pem()).unwrap();
    let (server, _events) = Server::with(Setup { client_ca: Some(path), ..Setup::default() });

    let endpoint = crate::support::client::endpoint(&server, Some(client_identity(&ca, "orders")));
    let mut known = Client::with(endpoint, server.address).await;
    let response = known.call("/t/Peer", b"").await;
    assert_eq!(response.headers["names"], "orders");

    let mut unknown = Client::connect(&server).await;
    assert!(unknown.call("/t/Peer", b"").await.headers.get("names").is_none());

    let untrusted = client_identity(&client_ca("another CA"), "orders");
    let endpoint = crate::support::client::endpoint(&server, Some(untrusted));
    let connecting = within("an end", endpoint.connect(server.address, "localhost").unwrap()).await;
    // In TLS 1.3 the client's handshake completes before the server has verified its certificate.
    if let Ok(connection) = connecting {
        let error = within("the refusal", connection.closed()).await;
        assert!(matches!(error, quinn::ConnectionError::ConnectionClosed(_)), "{error:?}");
    }
}

#[tokio::test]
async fn a_bind_error_names_the_address_and_the_remedy() {
    let (server, _events) = Server::start();
    let taken = server.address;
    let udp = quic::bind(taken, &server.identity, &QuicSettings::default()).unwrap_err().to_string();
    assert_eq!(
        udp,
        format!(
            "UDP {taken} is in use: another server may be running there; stop it, or choose another address"
        )
    );
    let tcp = socket::bind_tcp(taken).unwrap_err().to_string();
    assert!(tcp.starts_with(&format!("TCP {taken} is in use")), "{tcp}");
    let foreign: SocketAddr = "203.0.113.1:0".parse().unwrap();
    let message = bind_pair(foreign).unwrap_err().to_string();
    assert!(message.contains("203.0.113.1:0 is not an address of this machine"), "{message}");
}

#[tokio::test]
async fn a_pair_has_one_port_number() {
    let pairs: Vec<_> = (0..20).map(|_| bind_pair("127.0.0.1:0".parse().unwrap()).unwrap()).collect();
    for pair in &pairs {
        assert_eq!(pair.udp.local_addr().unwrap(), pair.tcp.local_addr().unwrap());
    }
}

#[tokio::test]
async fn ipv6_loopback_works() {
    let pair = bind_pair("[::1]:0".parse().unwrap()).expect("this test needs IPv6 on the loopback device");
    assert_eq!(pair.udp.local_addr().unwrap().port(), pair.address().unwrap().port());
}
