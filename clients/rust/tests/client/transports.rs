//! Connecting: the choice between HTTP/3 and HTTP/2, and connection errors.

use std::{net::UdpSocket, pin::pin, time::Duration};

use bbq_client::{Client, Error, Pem, Profile, Protocol, Transport, proto::AckResponse};

use crate::{
    fake::{Certificate, Fake, published},
    within,
};

#[tokio::test]
async fn auto_prefers_http3() {
    let fake = Fake::start().await;
    // On a busy machine a handshake may take more than the second that it gets.
    within(async { while fake.client(Transport::Auto).await.protocol() != Some(Protocol::Http3) {} }).await;
    assert_eq!(fake.client(Transport::Http2).await.protocol(), Some(Protocol::Http2));
}

#[tokio::test]
async fn auto_falls_back_to_http2_when_udp_is_blocked() {
    let mut fake = Fake::start().await;
    fake.close_udp().await;
    // A black hole: it receives packets and never replies.
    let _hole = UdpSocket::bind(fake.address).unwrap();
    let client = fake.client(Transport::Auto).await;
    assert_eq!(client.protocol(), Some(Protocol::Http2));
    let publish = tokio::spawn(async move { client.publish("q", "a").await });
    fake.publish().await.respond(published(1, 1));
    assert_eq!(within(publish).await.unwrap().map(|it| it.sequence), Ok(1));
}

#[tokio::test]
async fn a_refused_connection_names_the_address_and_the_remedy() {
    let mut fake = Fake::start().await;
    let profile = fake.profile(Transport::Auto);
    let address = fake.address;
    fake.stop().await;
    let error = within(Client::connect_within(Duration::ZERO, profile)).await.err().unwrap();
    assert_eq!(
        error.to_string(),
        format!(
            "cannot reach https://{address}: connection refused; is the server running? start it with `bbq \
             serve`"
        )
    );
    assert!(error.is_retryable() && error.is_unprocessed());
}

/// A worker may start before its server.
#[tokio::test]
async fn connecting_waits_for_a_server_that_is_not_there_yet() {
    let mut fake = Fake::start().await;
    let profile = fake.profile(Transport::Auto);
    fake.stop().await;
    let mut connecting = pin!(Client::connect(profile));
    let soon = tokio::time::timeout(Duration::from_millis(500), &mut connecting).await;
    assert!(soon.is_err(), "it gave up at once");
    let _fake = fake.restart().await;
    within(connecting).await.unwrap();
}

/// The error message points to `ca`.
#[tokio::test]
async fn an_untrusted_certificate_is_rejected() {
    let fake = Fake::start().await;
    for transport in [Transport::Http3, Transport::Http2, Transport::Auto] {
        let profile = Profile { ca: Some(Pem::Inline(Certificate::new().pem)), ..fake.profile(transport) };
        let error = within(Client::connect(profile)).await.err().unwrap();
        assert!(matches!(&error, Error::Certificate { reason, .. } if reason.contains("`ca`")), "{error}");
    }
}

#[tokio::test]
async fn a_certificate_error_is_reported_rather_than_a_refusal_by_another_node() {
    let impostor = Fake::start().await;
    let mut down = Fake::start().await;
    down.stop().await;
    for [first, second] in [[impostor.address, down.address], [down.address, impostor.address]] {
        let url = format!("https://{first},https://{second}");
        let error = within(Client::connect(Profile { url, ..down.profile(Transport::Http2) })).await;
        assert!(matches!(error, Err(Error::Certificate { .. })), "{:?}", error.err());
    }
}

/// A Unix socket and loopback without TLS speak HTTP/2.
#[tokio::test]
async fn plain_transports_speak_http2() {
    let mut fake = Fake::start().await;
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("bbq.sock");
    let tcp = fake.serve_plain(&path).await;
    for url in [format!("unix:{}", path.display()), format!("http://{tcp}")] {
        let client = within(Client::connect(Profile::new(url))).await.unwrap();
        assert_eq!(client.protocol(), Some(Protocol::Http2));
        let publish = tokio::spawn(async move { client.publish("q", "a").await });
        fake.publish().await.respond(published(1, 1));
        assert_eq!(within(publish).await.unwrap().map(|it| it.sequence), Ok(1));
    }
}

#[tokio::test]
async fn auto_keeps_the_transport_that_last_worked() {
    let mut fake = Fake::start().await;
    fake.close_udp().await;
    let client = fake.client(Transport::Auto).await;
    let mut fake = fake.restart().await;
    let answer = async { fake.ack().await.respond(Ok(AckResponse::default())) };
    assert_eq!(within(async { tokio::join!(client.ack("q", &["r1"]), answer).0 }).await, Ok(Vec::new()));
    assert_eq!(client.protocol(), Some(Protocol::Http2));
}

#[tokio::test]
async fn a_transport_failure_moves_the_client_to_the_next_address() {
    let mut nodes = [Fake::start().await, Fake::start().await];
    let directory = tempfile::tempdir().unwrap();
    let first = nodes[0].serve_plain(&directory.path().join("first")).await;
    let second = nodes[1].serve_plain(&directory.path().join("second")).await;
    let client = Client::connect_lazily(&Profile::new(format!("http://{first},http://{second}"))).unwrap();
    let publish = tokio::spawn(async move { client.publish("q", "a").await });
    nodes[0].publish().await.respond(Err(tonic::Status::unavailable("bad gateway")));
    nodes[1].publish().await.respond(published(1, 1));
    assert_eq!(within(publish).await.unwrap().map(|it| it.sequence), Ok(1));
}
