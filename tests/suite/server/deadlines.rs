//! The server enforces `grpc-timeout` and never applies part of a call. The clients here have no timers of
//! their own, on either transport.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;

use bbq_client::{Transport, proto};
use bbq_harness::wire_h3::{Raw, message};
use bbq_harness::{Server, within};
use bytes::{Buf as _, Bytes};
use futures_util::StreamExt as _;
use http::{HeaderMap, Request};
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use hyper_util::rt::{TokioExecutor, TokioIo};
use proto::QueueSettings;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use tokio::net::TcpStream;

const DEADLINE_EXCEEDED: &str = "4";
const OK: &str = "0";

/// A call whose request may be incomplete.
struct Call<'a> {
    path: &'static str,
    timeout: &'a str,
    sent: Bytes,
    /// Whether the request stream ends after `sent`.
    ends: bool,
}

impl Call<'_> {
    fn head(&self, server: &Server) -> Request<()> {
        Request::post(format!("https://localhost{}", self.path))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .header("grpc-timeout", self.timeout)
            .header("authorization", format!("Bearer {}", server.profile().token.unwrap()))
            .body(())
            .unwrap()
    }

    /// Makes the call and returns its `grpc-status`.
    async fn status(&self, server: &Server, transport: Transport) -> String {
        let trailer_map = match transport {
            Transport::Http3 => within("a response", self.over_http_3(server)).await,
            Transport::Http2 => within("a response", self.over_http_2(server)).await,
            Transport::Auto => panic!("choose an explicit transport"),
        };
        trailer_map["grpc-status"].to_str().unwrap().to_owned()
    }

    async fn over_http_3(&self, server: &Server) -> HeaderMap {
        let raw = Raw::connect_without_streams(server).await;
        let connection = h3_quinn::Connection::new(raw.connection.clone());
        let (mut driver, mut sender) = h3::client::new(connection).await.unwrap();
        let driver = tokio::spawn(async move { std::future::poll_fn(|cx| driver.poll_close(cx)).await });
        let mut stream = sender.send_request(self.head(server)).await.unwrap();
        // The server may respond and stop the request before all of it is sent.
        let _ = stream.send_data(self.sent.clone()).await;
        if self.ends {
            let _ = stream.finish().await;
        }
        let mut trailer_map = stream.recv_response().await.unwrap().headers().clone();
        if !trailer_map.contains_key("grpc-status") {
            while let Some(mut data) = stream.recv_data().await.unwrap() {
                data.advance(data.remaining());
            }
            trailer_map = stream.recv_trailers().await.unwrap().unwrap();
        }
        driver.abort();
        trailer_map
    }

    async fn over_http_2(&self, server: &Server) -> HeaderMap {
        let mut roots = rustls::RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(server.data().join("ca.pem")).unwrap()).unwrap();
        let provider = bbq_http3::crypto_provider();
        let builder = rustls::ClientConfig::builder_with_provider(provider);
        let builder = builder.with_safe_default_protocol_versions().unwrap();
        let mut config = builder.with_root_certificates(roots).with_no_client_auth();
        config.alpn_protocols = vec![b"h2".to_vec()];
        let tcp = TcpStream::connect(server.address).await.unwrap();
        let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
        let tls = connector.connect("localhost".try_into().unwrap(), tcp).await.unwrap();
        let (mut sender, connection) =
            hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(tls)).await.unwrap();
        let connection = tokio::spawn(connection);
        let sent = futures_util::stream::iter([Ok::<_, Infallible>(Frame::data(self.sent.clone()))]);
        let body = if self.ends { sent.boxed() } else { sent.chain(futures_util::stream::pending()).boxed() };
        let request = self.head(server).map(|()| StreamBody::new(body));
        let response = sender.send_request(request).await.unwrap();
        let (head, body) = response.into_parts();
        let trailer_map = match head.headers.contains_key("grpc-status") {
            true => head.headers,
            false => body.collect().await.unwrap().trailers().unwrap().clone(),
        };
        connection.abort();
        trailer_map
    }
}

/// Encodes a Publish of three messages.
fn publish_request(name: &str) -> Bytes {
    let target = Some(proto::publish_request::Target::Queue("q".to_owned()));
    let part = |n| proto::Message { body: format!("{name}/{n}").into(), ..Default::default() };
    let messages = (0..3).map(part).collect();
    message(&proto::PublishRequest { target, messages, ..Default::default() }).into()
}

async fn with_queue() -> Server {
    let server = Server::start().await;
    server.client().await.create_queue("q", QueueSettings::default()).await.unwrap();
    server
}

#[tokio::test(flavor = "multi_thread")]
async fn a_waiting_call_ends_at_its_deadline() {
    let server = with_queue().await;
    let minute = prost_types::Duration { seconds: 60, nanos: 0 };
    let receive = proto::ReceiveRequest { queue: "q".to_owned(), wait: Some(minute), ..Default::default() };
    let subscribe = proto::SubscribeRequest { queue: "q".to_owned(), ..Default::default() };
    for transport in [Transport::Http3, Transport::Http2] {
        for (path, request) in [
            ("/bbq.v1.QueueService/Receive", message(&receive)),
            // The response has already begun when the deadline passes.
            ("/bbq.v1.QueueService/Subscribe", message(&subscribe)),
        ] {
            let call = Call { path, timeout: "200m", sent: request.into(), ends: true };
            assert_eq!(call.status(&server, transport).await, DEADLINE_EXCEEDED, "{path}, {transport:?}");
        }
        server.until_counts("q", 0, 0).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_publish_is_atomic_when_its_deadline_passes() {
    let server = with_queue().await;
    let path = "/bbq.v1.QueueService/Publish";
    let mut statuses = BTreeMap::new();
    for transport in [Transport::Http3, Transport::Http2] {
        // A request that is incomplete at the deadline is never stored.
        let name = format!("cut over {transport:?}");
        let complete = publish_request(&name);
        let call = Call { path, timeout: "200m", sent: complete.slice(..complete.len() - 1), ends: false };
        statuses.insert(name, call.status(&server, transport).await);
        // Complete requests, with deadlines from a microsecond to an hour.
        for n in 0..40_u32 {
            let name = format!("{n} over {transport:?}");
            let timeout = if n == 39 { "1H".to_owned() } else { format!("{}u", 1 + n * n * 10) };
            let call = Call { path, timeout: &timeout, sent: publish_request(&name), ends: true };
            statuses.insert(name, call.status(&server, transport).await);
        }
    }
    let client = server.client().await;
    let mut parts: BTreeMap<String, usize> = BTreeMap::new();
    let mut last = 0;
    for delivery in client.receive("q", 1000, std::time::Duration::ZERO, None).await.unwrap() {
        let body = String::from_utf8(delivery.body().to_vec()).unwrap();
        let (name, part) = body.split_once('/').unwrap();
        let seen = parts.entry(name.to_owned()).or_default();
        assert_eq!(part, seen.to_string(), "{name}");
        *seen += 1;
        last = last.max(delivery.sequence());
    }
    let found: usize = parts.values().sum();
    assert_eq!(u64::try_from(found).unwrap(), last, "every stored message was received");
    let mut exceeded = 0;
    for (name, status) in &statuses {
        let stored = parts.get(name).copied().unwrap_or(0);
        match status.as_str() {
            OK => assert_eq!(stored, 3, "{name} was confirmed"),
            DEADLINE_EXCEEDED => assert!([0, 3].contains(&stored), "{name}: {stored} of 3"),
            other => panic!("{name} ended with {other}"),
        }
        if name.starts_with("cut") {
            assert_eq!((status.as_str(), stored), (DEADLINE_EXCEEDED, 0), "{name}");
        }
        exceeded += usize::from(status == DEADLINE_EXCEEDED);
    }
    assert!(parts.len() >= 2, "the calls with a one-hour deadline succeeded");
    println!("{exceeded} of {} calls ended at their deadline; {} were stored", statuses.len(), parts.len());
}
