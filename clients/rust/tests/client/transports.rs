//! Connecting: the choice between HTTP/3 and HTTP/2, and connection errors.

use std::{net::UdpSocket, pin::pin, time::Duration};

use bbq_client::{Client, Error, Pem, Profile, Protocol, Transport, proto::AckResponse};
use tokio::{net::TcpListener, time::Instant};

use crate::{
    fake::{Certificate, Fake, published},
    within,
};

#[tokio::test]
async fn auto_prefers_http3() {
    let fake = Fake::start().await;
    assert_eq!(fake.client(Transport::Auto).await.protocol(), Some(Protocol::Http3));
    assert_eq!(fake.client(Transport::Http2).await.protocol(), Some(Protocol::Http2));
}

#[tokio::test]
async fn auto_falls_back_to_http2_when_udp_is_blocked() {
    let mut fake = Fake::start().await;
    fake.close_udp().await;
    // A black hole: it receives packets and never replies.
    let _hole = UdpSocket::bind(fake.address).unwrap();
    let client = within(async {
        loop {
            let start = Instant::now();
            let client = fake.client(Transport::Auto).await;
            assert_eq!(client.protocol(), Some(Protocol::Http2));
            // A client that waited for the HTTP/3 attempt to time out would always take five seconds. A busy
            // machine may be that slow once, so retry.
            if start.elapsed() < Duration::from_secs(5) {
                break client;
            }
        }
    })
    .await;
    let publish = tokio::spawn(async move { client.publish("q", "a").await });
    fake.publish().await.respond(published(1, 1));
    assert_eq!(within(publish).await.unwrap(), Ok(1));
}

#[tokio::test]
async fn auto_prefers_http3_again_after_falling_back() {
    let mut fake = Fake::start().await;
    fake.close_udp().await;
    let client = fake.client(Transport::Auto).await;
    assert_eq!(client.protocol(), Some(Protocol::Http2));
    within(async {
        // On a busy machine HTTP/2 may win despite the head start, so retry.
        while client.protocol() != Some(Protocol::Http3) {
            fake = fake.restart().await;
            let ack = tokio::spawn({
                let client = client.clone();
                async move { client.ack("q", &["r1"]).await }
            });
            fake.ack().await.respond(Ok(AckResponse::default()));
            assert_eq!(ack.await.unwrap(), Ok(Vec::new()));
        }
    })
    .await;
}

/// The HTTP/3 counterpart is in `raw`.
#[tokio::test]
async fn refused_publish_is_repeated_over_http2() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = Client::connect_lazily(&Profile::new(format!("http://{}", listener.local_addr().unwrap())));
    let client = client.unwrap();
    let publish = tokio::spawn(async move { client.publish("q", "a").await });
    let mut reasons = [
        h2::Reason::REFUSED_STREAM,
        h2::Reason::REFUSED_STREAM,
        h2::Reason::INTERNAL_ERROR,
        h2::Reason::PROTOCOL_ERROR,
    ]
    .into_iter();
    let serve = async {
        loop {
            let (tcp, _) = listener.accept().await.unwrap();
            let mut connection = h2::server::handshake(tcp).await.unwrap();
            while let Some(Ok((_request, mut respond))) = connection.accept().await {
                respond.send_reset(reasons.next().expect("no more tries than that"));
            }
        }
    };
    let error = tokio::select! {
        published = within(publish) => published.unwrap().unwrap_err(),
        () = serve => unreachable!(),
    };
    assert!(matches!(error, Error::Internal(_)), "{error:?}");
    assert_eq!(reasons.next(), None);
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

#[tokio::test]
async fn a_misconfigured_node_does_not_end_a_client_whose_own_node_restarts() {
    let impostor = Fake::start().await;
    let mut own = Fake::start().await;
    let url = format!("https://{},https://{}", own.address, impostor.address);
    let client = within(Client::connect(Profile { url, ..own.profile(Transport::Http2) })).await.unwrap();
    own.stop().await;
    let error = within(async {
        loop {
            // Until the client has noticed the loss, a subscription starts and then resubscribes.
            if let Err(error) = client.subscribe("q").start().await {
                break error;
            }
        }
    })
    .await;
    assert!(error.is_retryable() && error.to_string().contains("`ca`"), "{error:?}");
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
        assert_eq!(within(publish).await.unwrap(), Ok(1));
    }
}
