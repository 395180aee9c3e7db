//! A truncated request never publishes anything, wherever and however it is cut off.

use std::sync::Arc;

use bbq_client::Client;
use bbq_client::proto::{Message, PublishRequest, QueueSettings, publish_request::Target};
use bbq_harness::{Server, within};
use prost::Message as _;
use quinn::crypto::rustls::QuicClientConfig;
use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

const PUBLISH: &str = "/bbq.v1.QueueService/Publish";

/// A Publish with two messages, so that a cut can fall between them.
fn grpc_frame() -> Vec<u8> {
    let message = |byte: u8| Message { body: vec![byte; 300].into(), ..Default::default() };
    let request = PublishRequest {
        target: Some(Target::Queue("q".to_owned())),
        messages: vec![message(b'a'), message(b'b')],
        ..Default::default()
    };
    let encoded = request.encode_to_vec();
    let length = u32::try_from(encoded.len()).unwrap();
    [&[0][..], &length.to_be_bytes(), &encoded].concat()
}

/// Offsets to cut at: in the frame header, after it, in the first message, between the messages, and before
/// the last byte.
fn cuts(complete: &[u8]) -> Vec<usize> {
    let between = complete.iter().position(|&byte| byte == b'b').unwrap();
    vec![0, 3, 5, 100, between - 4, between, complete.len() - 1]
}

async fn assert_nothing_published(client: &Client, label: &str) {
    let stats = client.get_queue("q").await.unwrap().stats.unwrap();
    assert_eq!(stats.ready + stats.leased, 0, "{label}");
}

/// Waits until the server has no open call, so that none can still publish.
async fn until_no_calls(server: &Server) {
    bbq_harness::eventually("no call is open", async || {
        let (_, metrics) = server.get("/metrics").await;
        let counts = metrics.lines().filter(|line| line.starts_with("bbq_streams{"));
        let mut counts = counts.map(|line| line.rsplit(' ').next());
        counts.all(|count| count == Some("0")).then_some(())
    })
    .await;
}

async fn server_with_queue() -> (Server, Client, String) {
    let server = Server::start().await;
    let client = server.client().await;
    client.create_queue("q", QueueSettings::default()).await.unwrap();
    let token = format!("Bearer {}", server.profile().token.unwrap());
    (server, client, token)
}

fn tls(server: &Server, alpn: &[u8]) -> rustls::ClientConfig {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(server.data().join("ca.pem")).unwrap()).unwrap();
    let provider = bbq_http3::crypto_provider();
    let builder = rustls::ClientConfig::builder_with_provider(provider);
    let builder = builder.with_protocol_versions(&[&rustls::version::TLS13]).unwrap();
    let mut config = builder.with_root_certificates(roots).with_no_client_auth();
    config.alpn_protocols = vec![alpn.to_vec()];
    config
}

/// Opens a minimal HTTP/3 connection. The caller must keep the control stream open.
async fn http3(server: &Server) -> (quinn::Endpoint, quinn::Connection, quinn::SendStream) {
    let crypto = QuicClientConfig::try_from(tls(server, b"h3")).unwrap();
    let mut endpoint = quinn::Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
    endpoint.set_default_client_config(quinn::ClientConfig::new(Arc::new(crypto)));
    let connecting = endpoint.connect(server.address, "localhost").unwrap();
    let connection = within("a connection", connecting).await.unwrap();
    let mut control = connection.open_uni().await.unwrap();
    control
        .write_all(&[&[0][..], &bbq_harness::frames::frame(bbq_harness::frames::SETTINGS, &[])].concat())
        .await
        .unwrap();
    (endpoint, connection, control)
}

/// Reads the raw response to its end. Fails if the stream is reset.
async fn read_response(recv: &mut quinn::RecvStream) -> Result<Vec<u8>, quinn::ReadToEndError> {
    within("the end of the call", recv.read_to_end(1 << 20)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_truncated_http3_request_is_never_committed() {
    let (server, client, token) = server_with_queue().await;
    let complete = grpc_frame();
    let head = bbq_harness::frames::call_with(PUBLISH, &[("authorization", &token)]);
    let (_endpoint, connection, _control) = http3(&server).await;
    for cut in cuts(&complete) {
        // The stream ends inside a DATA frame.
        let (mut send, mut recv) = connection.open_bi().await.unwrap();
        let partial = [
            &head[..],
            &bbq_harness::frames::head(bbq_harness::frames::DATA, complete.len() as u64),
            &complete[..cut],
        ]
        .concat();
        send.write_all(&partial).await.unwrap();
        send.finish().unwrap();
        let _ = read_response(&mut recv).await;
        assert_nothing_published(&client, &format!("FIN within DATA after {cut}")).await;

        // The DATA frame is complete, but its gRPC message is not.
        let (mut send, mut recv) = connection.open_bi().await.unwrap();
        send.write_all(&[&head[..], &bbq_harness::frames::data(&complete[..cut])].concat()).await.unwrap();
        send.finish().unwrap();
        let _ = read_response(&mut recv).await;
        assert_nothing_published(&client, &format!("FIN within the message after {cut}")).await;

        // The client resets the stream.
        let (mut send, mut recv) = connection.open_bi().await.unwrap();
        send.write_all(&partial).await.unwrap();
        send.reset(0x10c_u32.into()).unwrap();
        let _ = read_response(&mut recv).await;
        assert_nothing_published(&client, &format!("reset after {cut}")).await;
    }
    // The connection closes in the middle of the request.
    for cut in cuts(&complete) {
        let (endpoint, connection, _control) = http3(&server).await;
        let (mut send, _recv) = connection.open_bi().await.unwrap();
        let partial = [
            &head[..],
            &bbq_harness::frames::head(bbq_harness::frames::DATA, complete.len() as u64),
            &complete[..cut],
        ]
        .concat();
        send.write_all(&partial).await.unwrap();
        connection.close(0x100_u32.into(), b"");
        within("the close to be sent", endpoint.wait_idle()).await;
        assert_nothing_published(&client, &format!("close after {cut}")).await;
    }
    until_no_calls(&server).await;
    assert_nothing_published(&client, "at the end").await;
    // Control: the complete request succeeds, so the failures above were due to the cut.
    let (mut send, mut recv) = connection.open_bi().await.unwrap();
    send.write_all(&[&head[..], &bbq_harness::frames::data(&complete)].concat()).await.unwrap();
    send.finish().unwrap();
    read_response(&mut recv).await.unwrap();
    let stats = client.get_queue("q").await.unwrap().stats.unwrap();
    assert_eq!(stats.ready, 2);
}

/// Just enough HTTP/2 framing for one call.
mod http2 {
    pub const DATA: u8 = 0;
    pub const HEADERS: u8 = 1;
    pub const RST_STREAM: u8 = 3;
    pub const SETTINGS: u8 = 4;
    pub const END_STREAM: u8 = 1;
    pub const END_HEADERS: u8 = 4;
    pub const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

    /// A frame header that announces `length` bytes.
    pub fn head(kind: u8, flags: u8, stream: u32, length: usize) -> Vec<u8> {
        let length = u32::try_from(length).unwrap().to_be_bytes();
        [&length[1..], &[kind, flags], &stream.to_be_bytes()].concat()
    }

    pub fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
        [head(kind, flags, stream, payload.len()), payload.to_vec()].concat()
    }

    /// An HPACK block of literals without indexing.
    pub fn block(fields: &[(&str, &str)]) -> Vec<u8> {
        let mut out = Vec::new();
        for (name, value) in fields {
            out.push(0);
            for text in [name, value] {
                // Longer strings would need a multi-byte length.
                assert!(text.len() < 127, "{text}");
                out.push(u8::try_from(text.len()).unwrap());
                out.extend_from_slice(text.as_bytes());
            }
        }
        out
    }
}

async fn http2_connection(server: &Server) -> tokio_rustls::client::TlsStream<tokio::net::TcpStream> {
    let tcp = within("a connection", tokio::net::TcpStream::connect(server.address)).await.unwrap();
    let connector = tokio_rustls::TlsConnector::from(Arc::new(tls(server, b"h2")));
    let name = ServerName::try_from("localhost").unwrap();
    let mut stream = within("TLS", connector.connect(name, tcp)).await.unwrap();
    let hello = [http2::PREFACE, &http2::frame(http2::SETTINGS, 0, 0, &[])].concat();
    stream.write_all(&hello).await.unwrap();
    stream
}

#[tokio::test(flavor = "multi_thread")]
async fn a_truncated_http2_request_is_never_committed() {
    let (server, client, token) = server_with_queue().await;
    let complete = grpc_frame();
    let fields = [
        (":method", "POST"),
        (":scheme", "https"),
        (":authority", "localhost"),
        (":path", PUBLISH),
        ("content-type", "application/grpc"),
        ("te", "trailers"),
        ("authorization", &token),
    ];
    let call = http2::frame(http2::HEADERS, http2::END_HEADERS, 1, &http2::block(&fields));
    let complete_data = http2::frame(http2::DATA, http2::END_STREAM, 1, &complete);
    let mut cases = Vec::new();
    for cut in cuts(&complete) {
        // The connection closes inside a DATA frame that has END_STREAM.
        let header = http2::head(http2::DATA, http2::END_STREAM, 1, complete.len());
        cases.push((format!("lost within DATA after {cut}"), [header, complete[..cut].to_vec()].concat()));
        // The connection closes after a complete DATA frame.
        let data = http2::frame(http2::DATA, 0, 1, &complete[..cut]);
        cases.push((format!("lost after DATA of {cut}"), data.clone()));
        // The client resets the stream.
        let reset = http2::frame(http2::RST_STREAM, 0, 1, &8_u32.to_be_bytes());
        cases.push((format!("reset after {cut}"), [data, reset].concat()));
        // The stream ends inside the gRPC message.
        let ended = http2::frame(http2::DATA, http2::END_STREAM, 1, &complete[..cut]);
        cases.push((format!("ended within the message after {cut}"), ended));
    }
    for (label, sent) in cases {
        let mut stream = http2_connection(&server).await;
        stream.write_all(&[&call[..], &sent].concat()).await.unwrap();
        // Half-close and read to EOF. Once the server closes too, it has processed everything.
        stream.shutdown().await.unwrap();
        let mut rest = Vec::new();
        let _ = within(&label, stream.read_to_end(&mut rest)).await;
        assert_nothing_published(&client, &label).await;
    }
    until_no_calls(&server).await;
    assert_nothing_published(&client, "at the end").await;
    // Control: the complete request succeeds, so the failures above were due to the cut.
    let mut stream = http2_connection(&server).await;
    stream.write_all(&[&call[..], &complete_data].concat()).await.unwrap();
    let published = bbq_harness::eventually("the complete request is committed", async || {
        let stats = client.get_queue("q").await.unwrap().stats.unwrap();
        (stats.ready > 0).then_some(stats.ready)
    });
    assert_eq!(published.await, 2);
}
