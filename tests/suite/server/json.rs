//! The Connect protocol on the main port, over every version of HTTP. `web.rs` tests the translation itself.

use std::net::SocketAddr;
use std::time::Duration;

use bbq_client::proto;
use bbq_harness::authority::CertificateAuthority;
use bbq_harness::raw::{channel, channel_at, endpoint, endpoint_with};
use bbq_harness::wire_h1::{Http1, encode};
use bbq_harness::{Server, Setup, wire_h3, within};
use bytes::{Buf as _, Bytes};
use http::request::Builder;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full};
use prost::Message as _;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::Mutex;
use tonic::body::Body;
use tonic::transport::{Channel, ClientTlsConfig, Identity};
use tower::ServiceExt as _;

enum Connection {
    H1(Box<Mutex<Http1>>),
    H2(Channel),
    H3(h3::client::SendRequest<h3_quinn::OpenStreams, Bytes>),
}

impl Connection {
    async fn h3(server: &Server, address: SocketAddr) -> Self {
        let quic = wire_h3::endpoint(&server.profile()).connect(address, "localhost").unwrap().await.unwrap();
        let (mut driver, sender) = h3::client::new(h3_quinn::Connection::new(quic)).await.unwrap();
        tokio::spawn(async move { driver.wait_idle().await });
        Self::H3(sender)
    }

    async fn all(server: &Server, address: SocketAddr) -> [Self; 3] {
        let h1 = Self::H1(Box::new(Http1::connect(server, address).await.unwrap().into()));
        let all = [h1, Self::H2(channel_at(server, address).await), Self::h3(server, address).await];
        // A connection stays open only after a call with a token.
        for connection in &all {
            connection.send(as_admin(server, "Ack"), "{}").await;
        }
        all
    }

    async fn send(&self, request: Builder, body: impl Into<Bytes>) -> Response<String> {
        self.exchange(request, body).await.map(|body| String::from_utf8_lossy(&body).into_owned())
    }

    async fn exchange(&self, request: Builder, body: impl Into<Bytes>) -> Response<Vec<u8>> {
        let exchange = async {
            match self {
                Self::H1(h1) => h1.lock().await.send(request.body(&body.into()[..]).unwrap()).await.unwrap(),
                Self::H2(channel) => {
                    let (head, body) = begin(channel, request, body.into()).await.into_parts();
                    Response::from_parts(head, body.collect().await.unwrap().to_bytes().to_vec())
                }
                Self::H3(sender) => {
                    let mut stream = sender.clone().send_request(request.body(()).unwrap()).await.unwrap();
                    // A refusal may stop the upload.
                    if stream.send_data(body.into()).await.is_ok() {
                        _ = stream.finish().await;
                    }
                    let mut response = stream.recv_response().await.unwrap().map(|()| Vec::new());
                    while let Some(data) = stream.recv_data().await.unwrap() {
                        response.body_mut().extend_from_slice(data.chunk());
                    }
                    response.headers_mut().extend(stream.recv_trailers().await.unwrap().unwrap_or_default());
                    response
                }
            }
        };
        within("a response", exchange).await
    }

    async fn call(&self, request: Builder, body: &Value) -> (u16, Value) {
        let response = self.send(request, body.to_string()).await;
        (response.status().as_u16(), serde_json::from_str(response.body()).unwrap())
    }
}

async fn begin(channel: &Channel, request: Builder, body: Bytes) -> Response<Body> {
    channel.clone().oneshot(request.body(Body::new(Full::new(body))).unwrap()).await.unwrap()
}

fn post(method: &str, content_type: &str) -> Builder {
    Request::post(format!("https://localhost/bbq.v1.QueueService/{method}"))
        .header("content-type", content_type)
}

fn bearer(server: &Server) -> String {
    format!("Bearer {}", server.profile().token.unwrap())
}

fn as_admin(server: &Server, method: &str) -> Builder {
    post(method, "application/json").header("authorization", bearer(server))
}

fn publish(body: &str) -> Value {
    json!({ "queue": "q", "messages": [{ "body": body }] })
}

fn publish_of(length: usize) -> proto::PublishRequest {
    let message = proto::Message { body: vec![7; length].into(), ..Default::default() };
    let target = Some(proto::publish_request::Target::Queue("q".into()));
    proto::PublishRequest { target, messages: vec![message], ..Default::default() }
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    std::io::Write::write_all(&mut encoder, bytes).unwrap();
    encoder.finish().unwrap()
}

fn compressed_envelope(message: &[u8]) -> Vec<u8> {
    let compressed = gzip(message);
    [&[1][..], &u32::try_from(compressed.len()).unwrap().to_be_bytes(), &compressed].concat()
}

async fn server_with_queue(args: &[&str]) -> Server {
    let server = Server::start_with(args).await;
    server.client().await.ensure_queue("q").await.unwrap();
    server
}

#[tokio::test(flavor = "multi_thread")]
async fn small_and_large_jobs_are_published_received_and_acked_on_any_node() {
    let leader = Setup::new().admitting().start().await;
    leader.client().await.ensure_queue("q").await.unwrap();
    let follower = Setup::new().joining(&leader).start().await;
    for connection in
        [Connection::all(&leader, leader.address).await, Connection::all(&leader, follower.address).await]
            .iter()
            .flatten()
    {
        for body in ["aGVsbG8=".to_owned(), "YWJj".repeat(50_000)] {
            let (status, published) = connection.call(as_admin(&leader, "Publish"), &publish(&body)).await;
            assert_eq!(status, 200, "{published}");
            let receive = json!({ "queue": "q", "wait": "20s", "leaseDuration": "600s" });
            let (_, received) = connection.call(as_admin(&leader, "Receive"), &receive).await;
            assert_eq!(received["deliveries"][0]["message"]["body"], body);
            leader.until_counts("q", 0, 1).await;
            let ack = json!({ "queue": "q", "receipts": [received["deliveries"][0]["receipt"]] });
            assert_eq!(connection.call(as_admin(&leader, "Ack"), &ack).await, (200, json!({})));
        }
        let misrouted = as_admin(&leader, "Publish").header("bbq-namespace", "shop");
        let (_, error) = connection.call(misrouted, &publish("")).await;
        assert!(error.to_string().contains("NAMESPACE_MISMATCH"), "{error}");
    }

    // h3 accepts `connection`, which must not make the follower drop the header that it names.
    let misrouted = post("Receive", "application/grpc")
        .header("authorization", bearer(&leader))
        .header("bbq-namespace", "shop")
        .header("connection", "bbq-namespace");
    let receive = proto::ReceiveRequest { queue: "q".to_owned(), ..Default::default() };
    let response =
        Connection::h3(&leader, follower.address).await.send(misrouted, wire_h3::message(&receive)).await;
    assert_eq!(response.body(), "", "the call has a response message, so it was not refused");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_certificate_or_a_proxy_authorizes_grpc_but_never_json() {
    const ID: &str = "spiffe://a/shop";
    let ca = CertificateAuthority::new("ours");
    let server =
        server_with_queue(&[&ca.set("tls.client_ca", "ca.pem"), "--set=auth.proxies=[proxy.example.com]"])
            .await;
    server.run(&["token", "create", "shop", "--grant", "manage:q", "--for", ID]).await.ok();
    for name in [ID, "proxy.example.com"] {
        ca.issue("me", name, Duration::from_secs(3600));
        let pem = std::fs::read(ca.path("me")).unwrap();
        let tls = ClientTlsConfig::new().identity(Identity::from_pem(&pem, &pem));
        let connection = Connection::H2(endpoint_with(&server, server.address, tls).connect().await.unwrap());
        let request = |content_type| {
            post("Receive", content_type).header("x-forwarded-client-cert", format!("URI={ID}"))
        };
        let receive = proto::ReceiveRequest { queue: "q".to_owned(), ..Default::default() };
        let grpc = connection.send(request("application/grpc"), wire_h3::message(&receive)).await;
        assert_eq!(grpc.headers().get("grpc-message"), None, "{name}");
        let compressed = request("application/grpc").uri("https://localhost/bbq.v1.QueueService/Publish");
        let body = compressed_envelope(&publish_of(100_000).encode_to_vec());
        let grpc = connection.send(compressed.header("grpc-encoding", "gzip"), body).await;
        assert_eq!(grpc.headers().get("grpc-message"), None, "{name}");
        assert_eq!(
            connection.call(request("application/json"), &json!({ "queue": "q" })).await.0,
            401,
            "{name}"
        );
        assert_eq!(connection.call(as_admin(&server, "Receive"), &json!({ "queue": "q" })).await.0, 200);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn any_other_request_is_told_what_to_send_and_gets_no_cors() {
    let server = Server::start().await;
    for connection in Connection::all(&server, server.address).await {
        for (request, status, advice) in [
            (post("Publish", "application/x-www-form-urlencoded"), 415, "content-type: application/json"),
            (
                post("Publish", "application/json").header("content-encoding", "br"),
                400,
                "must be gzip or identity",
            ),
            (post("Subscribe", "application/json"), 415, "call Receive"),
            (post("Publish", "application/grpc").method("GET"), 405, "POST JSON"),
            (post("Publish", "application/json").method("OPTIONS"), 405, "POST JSON"),
        ] {
            let response = connection.send(request.header("origin", "https://example.com"), "{}").await;
            assert!(response.status() == status && response.body().contains(advice), "{response:?}");
            assert!(!response.headers().contains_key("access-control-allow-origin"));
        }
    }
    for (content_type, advice) in [("application/grpc-web", "use gRPC"), ("application/grpc", "needs HTTP/2")]
    {
        let mut connection = Http1::connect(&server, server.address).await.unwrap();
        let response = connection.send(post("Publish", content_type).body(&[][..]).unwrap()).await.unwrap();
        assert!(tonic::Status::from_header_map(response.headers()).unwrap().message().contains(advice));
    }
    let mut tcp = tokio::net::TcpStream::connect(server.address).await.unwrap();
    tcp.write_all(b"GET / HTTP/1.1\r\nhost: localhost\r\n\r\n").await.unwrap();
    let mut response = String::new();
    within("a response", tcp.read_to_string(&mut response)).await.unwrap();
    assert!(response.starts_with("HTTP/1.1 400") && response.contains("https://"), "{response}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_receive_whose_response_is_cancelled_unread_requeues() {
    let server = server_with_queue(&[]).await;
    server.client().await.publish("q", vec![0; 200_000]).await.unwrap();
    let narrow = endpoint(&server, server.address).initial_stream_window_size(1024).connect().await.unwrap();
    let receive = json!({ "queue": "q", "wait": "20s", "leaseDuration": "3600s" });
    let response = begin(&narrow, as_admin(&server, "Receive"), receive.to_string().into()).await;
    server.until_counts("q", 0, 1).await;
    drop(response);
    server.until_counts("q", 1, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_earlier_attempt_is_acked_only_with_any_attempt() {
    let server = server_with_queue(&[]).await;
    let connection = Connection::H2(channel(&server).await);
    let call = async |method, body: Value| connection.call(as_admin(&server, method), &body).await;
    call("Publish", publish("")).await;
    let receive = json!({ "queue": "q", "wait": "20s", "leaseDuration": "3600s" });
    let receipts = [call("Receive", receive.clone()).await.1["deliveries"][0]["receipt"].take()];
    call("Nack", json!({ "queue": "q", "receipts": receipts, "delay": "0s" })).await;
    call("Receive", receive).await;
    let ack = |any_attempt| json!({ "queue": "q", "receipts": receipts, "anyAttempt": any_attempt });
    assert!(call("Ack", ack(false)).await.1.to_string().contains("SUPERSEDED"));
    assert_eq!(call("Transact", json!({ "acks": [ack(true)] })).await.0, 400);
    assert_eq!(call("Ack", ack(true)).await, (200, json!({})));
    server.until_counts("q", 0, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_binary_encoding_serves_calls_and_streams_and_its_errors_are_json() {
    let server = server_with_queue(&[]).await;
    let request = |method, content_type| post(method, content_type).header("authorization", bearer(&server));
    for connection in Connection::all(&server, server.address).await {
        let message = proto::Message { body: vec![7; 100_000].into(), ..Default::default() };
        let target = Some(proto::publish_request::Target::Queue("q".into()));
        let publish = proto::PublishRequest { target, messages: vec![message.clone()], ..Default::default() };
        let response =
            connection.exchange(request("Publish", "application/proto"), publish.encode_to_vec()).await;
        assert_eq!(response.headers()["content-type"], "application/proto");
        let receive = proto::ReceiveRequest { queue: "q".into(), ..Default::default() };
        let response =
            connection.exchange(request("Receive", "application/proto"), receive.encode_to_vec()).await;
        let mut received = proto::ReceiveResponse::decode(&response.body()[..]).unwrap();
        assert_eq!(received.deliveries.remove(0).message, Some(message));

        let response = connection.send(request("Receive", "application/proto"), "").await;
        assert!(
            response.status() == 400 && response.headers()["content-type"] == "application/json",
            "{response:?}"
        );
        let subscribe =
            wire_h3::message(&proto::SubscribeRequest { queue: "absent".into(), ..Default::default() });
        let response = connection.send(request("Subscribe", "application/connect+proto"), subscribe).await;
        assert!(
            response.body().starts_with('\x02') && response.body().contains("QUEUE_NOT_FOUND"),
            "{response:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn what_is_too_large_gets_status_413_and_its_connection_goes_on() {
    let server =
        server_with_queue(&["--set=limits.request_bytes=2000000", "--set=limits.message_bytes=2000"]).await;
    for connection in Connection::all(&server, server.address).await {
        for (groups, status) in [(2_000_000, 413), (1000, 413), (1, 200)] {
            let request = publish(&"YWJj".repeat(groups));
            assert_eq!(connection.call(as_admin(&server, "Publish"), &request).await.0, status);
        }
    }
    let request = as_admin(&server, "Publish").header("expect", "100-continue");
    let request = encode(&request.body(&vec![0; 3_000_000][..]).unwrap());
    let mut connection = Http1::connect(&server, server.address).await.unwrap();
    connection.write(&request[..request.len() - 3_000_000]).await.unwrap();
    assert_eq!(connection.read().await.unwrap().status(), 413);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_of_more_than_half_the_buffers_is_stored() {
    let server = server_with_queue(&["--set=memory=128MiB"]).await;
    // Spaces keep the server's real use of memory low.
    let json = publish(&"YWJj".repeat(100_000)).to_string() + &" ".repeat(7_500_000);
    let response = Connection::H2(channel(&server).await).send(as_admin(&server, "Publish"), json).await;
    assert_eq!(response.status(), 200, "{response:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_health_check_may_name_a_service() {
    let server = Server::start().await;
    let connection = Connection::H2(channel(&server).await);
    for (service, status) in [("bbq.v1.QueueService", 200), ("bbq.v1.ClusterService", 200), ("bbq.v1", 404)] {
        let request = post("", "application/json").uri("https://localhost/grpc.health.v1.Health/Check");
        assert_eq!(connection.call(request, &json!({ "service": service })).await.0, status, "{service}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn closing_a_connection_of_http1_requeues_the_messages_of_its_stream() {
    let server = server_with_queue(&[]).await;
    server.client().await.publish("q", "job").await.unwrap();
    let subscribe = wire_h3::message(&proto::SubscribeRequest { queue: "q".into(), ..Default::default() });
    let request = post("Subscribe", "application/connect+proto").header("authorization", bearer(&server));
    let mut connection = Http1::connect(&server, server.address).await.unwrap();
    connection.write(encode(&request.body(&subscribe[..]).unwrap())).await.unwrap();
    server.until_counts("q", 0, 1).await;
    drop(connection);
    server.until_counts("q", 1, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn control_characters_are_escaped_in_every_chunk_of_a_response() {
    let server = server_with_queue(&[]).await;
    let connection = Connection::H2(channel(&server).await);
    let message = json!({ "attributes": { "key": "\x01\n\x1f".repeat(20_000) } });
    connection.call(as_admin(&server, "Publish"), &json!({ "queue": "q", "messages": [message] })).await;
    let (_, received) = connection.call(as_admin(&server, "Receive"), &json!({ "queue": "q" })).await;
    assert_eq!(received["deliveries"][0]["message"], message);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_may_be_compressed_and_its_inflated_size_counts() {
    let limits = ["--set=limits.request_bytes=300000", "--set=limits.message_bytes=200000"];
    let leader = Setup::new().args(&limits).admitting().start().await;
    let client = leader.client().await;
    client.ensure_queue("q").await.unwrap();
    let follower = Setup::new().args(&limits).joining(&leader).start().await;
    for address in [leader.address, follower.address] {
        for connection in Connection::all(&leader, address).await {
            let request = |method, content_type, header| {
                post(method, content_type).header("authorization", bearer(&leader)).header(header, "gzip")
            };
            for length in [3, 150_000, 3_000_000] {
                let binary = publish_of(length).encode_to_vec();
                let text = publish(&"BwcH".repeat(length / 3)).to_string();
                let mut calls = vec![
                    (request("Publish", "application/json", "content-encoding"), gzip(text.as_bytes())),
                    (request("Publish", "application/proto", "content-encoding"), gzip(&binary)),
                ];
                if !matches!(connection, Connection::H1(_)) {
                    calls.push((
                        request("Publish", "application/grpc", "grpc-encoding"),
                        compressed_envelope(&binary),
                    ));
                }
                for (request, body) in calls {
                    let response = connection.send(request, body).await;
                    if length > 300_000 {
                        let code = response.headers().get("grpc-status");
                        assert!(response.status() == 413 || code.is_some(), "{response:?}");
                        assert!(format!("{response:?}").contains("limits.request_bytes"), "{response:?}");
                    } else {
                        assert_eq!(response.status(), 200, "{response:?}");
                        let received = client.receive("q", 2, Duration::ZERO, None).await.unwrap();
                        let Ok([delivery]) = <[_; 1]>::try_from(received) else { panic!("{response:?}") };
                        assert!(delivery.body() == &vec![7; length][..]);
                        delivery.ack().await.unwrap();
                    }
                }
            }
            let subscribe = proto::SubscribeRequest { queue: "absent".into(), ..Default::default() };
            for (content_type, message) in [
                ("application/connect+proto", subscribe.encode_to_vec()),
                ("application/connect+json", br#"{"queue": "absent"}"#.to_vec()),
            ] {
                let request = request("Subscribe", content_type, "connect-content-encoding");
                let response = connection.send(request, compressed_envelope(&message)).await;
                assert!(response.body().contains("QUEUE_NOT_FOUND"), "{response:?}");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_may_start_with_a_byte_order_mark() {
    let server = server_with_queue(&[]).await;
    let connection = Connection::H2(channel(&server).await);
    let body = format!("\u{feff}{}", publish("aGk="));
    assert_eq!(connection.send(as_admin(&server, "Publish"), body.into_bytes()).await.status(), 200);
    server.until_counts("q", 1, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_caller_without_a_token_cannot_have_much_inflated() {
    let server = Server::start().await;
    let connection = Connection::H2(channel(&server).await);
    let request = post("", "application/json").uri("https://localhost/grpc.health.v1.Health/Check");
    let padded = gzip(format!("{{}}{}", " ".repeat(100_000)).as_bytes());
    assert_eq!(connection.send(request.header("content-encoding", "gzip"), padded).await.status(), 413);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_connection_of_http1_is_closed_after_the_set_time() {
    let server = Server::start_with(&["--set=limits.http1_idle_ms=100"]).await;
    let mut connection = Http1::connect(&server, server.address).await.unwrap();
    connection.send(as_admin(&server, "Ack").body(&b"{}"[..]).unwrap()).await.unwrap();
    assert!(within("the close", connection.read()).await.is_err());
}
