//! Tests against a raw HTTP/3 server, for behaviour that the stock h3 server cannot produce or observe.

use std::time::Duration;

use bbq_client::proto::{SubscribeRequest, queue_service_client::QueueServiceClient};
use bbq_client::{Client, Error, Transport};
use quinn::VarInt;

use crate::{fake::Certificate, within};

/// HEADERS with `:status` 200 and gRPC's `content-type`, from QPACK's static table.
const HEADERS: [u8; 24] = *b"\x01\x16\x00\x00\xd9\x5f\x1d\x10application/grpc";
/// H3_REQUEST_CANCELLED.
const CANCELLED: u32 = 0x10c;

struct Raw {
    endpoint: quinn::Endpoint,
    certificate: Certificate,
}

/// One connection, its control stream kept open.
struct Connection {
    quic: quinn::Connection,
    control: quinn::SendStream,
}

impl Raw {
    fn start() -> Self {
        let certificate = Certificate::new();
        let endpoint = quinn::Endpoint::server(certificate.quic(), "127.0.0.1:0".parse().unwrap()).unwrap();
        Self { endpoint, certificate }
    }

    async fn connect(&self) -> (Client, Connection) {
        let profile = self.certificate.profile(self.endpoint.local_addr().unwrap(), Transport::Http3);
        let (client, connection) =
            within(async { tokio::join!(Client::connect(profile), self.accept()) }).await;
        (client.unwrap(), connection)
    }

    async fn accept(&self) -> Connection {
        loop {
            // On a busy machine the client makes further attempts, and abandons them when one succeeds.
            if let Some(connection) = Self::handshake(self.endpoint.accept().await.unwrap()).await {
                return connection;
            }
        }
    }

    async fn handshake(incoming: quinn::Incoming) -> Option<Connection> {
        let quic = incoming.await.ok()?;
        let mut control = quic.open_uni().await.ok()?;
        // A control stream with empty SETTINGS.
        control.write_all(&[0x00, 0x04, 0x00]).await.ok()?;
        Some(Connection { quic, control })
    }
}

impl Connection {
    /// The bytes of the next request.
    async fn bytes(&self) -> Vec<u8> {
        let (_send, mut recv) = within(self.quic.accept_bi()).await.unwrap();
        within(recv.read_to_end(1 << 20)).await.unwrap()
    }

    /// The next request, read to its end.
    async fn request(&self) -> (quinn::SendStream, quinn::RecvStream) {
        let (send, mut recv) = within(self.quic.accept_bi()).await.unwrap();
        within(recv.read_to_end(1 << 20)).await.unwrap();
        (send, recv)
    }
}

/// Responds to one Receive, which is not repeated, with these bytes and the end of the stream.
async fn receive_with_response(bytes: &[u8]) -> (Result<usize, Error>, Client, Connection, Raw) {
    let raw = Raw::start();
    let (client, connection) = raw.connect().await;
    let receive = client.receive("q", 1, Duration::ZERO, None);
    let respond = async {
        let (mut send, _) = connection.request().await;
        send.write_all(bytes).await.unwrap();
        send.finish().unwrap();
    };
    let (result, ()) = within(async { tokio::join!(receive, respond) }).await;
    (result.map(|deliveries| deliveries.len()), client, connection, raw)
}

#[tokio::test]
async fn dropped_idle_subscription_stops_its_stream() {
    let raw = Raw::start();
    let (client, connection) = raw.connect().await;
    let mut stub = QueueServiceClient::new(client.channel());
    let (subscription, mut send) = within(async {
        tokio::join!(stub.subscribe(SubscribeRequest::default()), async {
            let (mut send, _) = connection.request().await;
            send.write_all(&HEADERS).await.unwrap();
            send
        })
    })
    .await;
    drop(subscription.unwrap());
    assert_eq!(within(send.stopped()).await.unwrap(), Some(VarInt::from_u32(CANCELLED)));
    // The connection lives on.
    assert_eq!(connection.quic.close_reason(), None);
    let _ = send.finish();
}

#[tokio::test]
async fn dropped_call_stops_its_stream() {
    let raw = Raw::start();
    let (client, connection) = raw.connect().await;
    let publish = tokio::spawn({
        let client = client.clone();
        async move { client.publish("q", "hello").await }
    });
    let (send, _recv) = connection.request().await;
    publish.abort();
    assert_eq!(within(send.stopped()).await.unwrap(), Some(VarInt::from_u32(CANCELLED)));
}

/// A truncated publish must never look complete to the server.
#[tokio::test]
async fn dropped_upload_is_reset() {
    let raw = Raw::start();
    let (client, connection) = raw.connect().await;
    let publish = tokio::spawn({
        let client = client.clone();
        // Larger than the server's stream window, so the upload blocks.
        async move { client.publish("q", vec![0; 8 << 20]).await }
    });
    let (send, mut recv) = within(connection.quic.accept_bi()).await.unwrap();
    publish.abort();
    assert_eq!(within(send.stopped()).await.unwrap(), Some(VarInt::from_u32(CANCELLED)));
    let end = within(recv.read_to_end(16 << 20)).await.unwrap_err();
    assert_eq!(end, quinn::ReadToEndError::Read(quinn::ReadError::Reset(VarInt::from_u32(CANCELLED))));
}

#[tokio::test]
async fn of_all_resets_only_request_rejected_proves_that_a_call_was_not_processed() {
    let raw = Raw::start();
    let (client, connection) = raw.connect().await;
    let receive = tokio::spawn(async move { client.receive("q", 1, Duration::ZERO, None).await });
    for code in [0x10b, 0x102] {
        connection.request().await.0.reset(VarInt::from_u32(code)).unwrap();
    }
    let error = within(receive).await.unwrap().unwrap_err();
    assert!(matches!(error, Error::Unavailable(_)) && !error.is_unprocessed(), "{error:?}");
}

/// The server may have stored it, and needs the same sequence number to deduplicate the retry.
#[tokio::test]
async fn a_publish_is_retried_unchanged_after_a_lost_connection() {
    let raw = Raw::start();
    let (client, connection) = raw.connect().await;
    let publish = tokio::spawn({
        let client = client.clone();
        async move { client.publish("q", "hello").await }
    });
    let sent = connection.bytes().await;
    connection.quic.close(VarInt::from_u32(0x100), b"");
    let again = within(raw.accept()).await.bytes().await;
    // `grpc-timeout` differs, so compare only the tail: the 32-byte producer id and the sequence numbers.
    assert!(again.ends_with(&sent[sent.len() - 50..]), "{sent:?} {again:?}");
    publish.abort();
}

/// After GOAWAY, new calls use a new connection, while a subscription continues on the old one.
#[tokio::test]
async fn goaway_moves_new_calls_and_spares_old_ones() {
    let raw = Raw::start();
    let (client, mut old) = raw.connect().await;
    let mut stub = QueueServiceClient::new(client.channel());
    let (subscription, mut stream) = within(async {
        tokio::join!(stub.subscribe(SubscribeRequest::default()), async {
            let (mut send, _) = old.request().await;
            send.write_all(&HEADERS).await.unwrap();
            send
        })
    })
    .await;
    let mut subscription = subscription.unwrap().into_inner();
    // GOAWAY for all from the second request on.
    old.control.write_all(&[0x07, 0x01, 0x04]).await.unwrap();
    let publish = tokio::spawn({
        let client = client.clone();
        async move { client.publish("q", "hello").await }
    });
    let new = loop {
        tokio::select! {
            new = within(raw.accept()) => break new,
            // The client has not read the GOAWAY yet. Reject the call, so that it is retried.
            (mut send, _) = old.request() => send.reset(VarInt::from_u32(0x10b)).unwrap(),
        }
    };
    new.request().await;
    publish.abort();

    // DATA with one SubscribeResponse { deliveries: [Delivery { sequence: 7 }] }.
    stream.write_all(&[0x00, 0x09, 0, 0, 0, 0, 4, 0x0a, 0x02, 0x10, 0x07]).await.unwrap();
    assert_eq!(within(subscription.message()).await.unwrap().unwrap().deliveries[0].sequence, 7);
}

/// A truncated DATA frame must be neither a panic nor a clean end.
#[tokio::test]
async fn a_truncated_response_is_an_error() {
    let mut bytes = HEADERS.to_vec();
    bytes.extend([0x00, 0x10, 1, 2, 3]);
    let (result, _client, connection, _raw) = receive_with_response(&bytes).await;
    let error = result.unwrap_err();
    assert!(
        matches!(&error, Error::Unavailable(rejection) if rejection.message.contains("cut short")),
        "{error:?}"
    );
    assert_eq!(connection.quic.close_reason(), None, "one broken response does not close the connection");
}

#[tokio::test]
async fn a_stream_without_a_response_fails_only_its_call() {
    let (result, _client, connection, _raw) = receive_with_response(&[]).await;
    assert!(matches!(result.unwrap_err(), Error::Unavailable(_)));
    assert_eq!(connection.quic.close_reason(), None);
}

#[tokio::test]
async fn empty_data_frames_are_ignored() {
    let mut bytes = HEADERS.to_vec();
    bytes.extend([0x00, 0x00]);
    // One message: ReceiveResponse { deliveries: [Delivery { sequence: 7 }] }.
    bytes.extend([0x00, 0x09, 0, 0, 0, 0, 4, 0x0a, 0x02, 0x10, 0x07]);
    bytes.extend([0x00, 0x00]);
    // Trailers: `grpc-status: 0`, both literal.
    bytes.extend([0x01, 0x10, 0x00, 0x00, 0x27, 0x04]);
    bytes.extend(b"grpc-status");
    bytes.extend([0x01, b'0']);
    let length = u8::try_from(2 + 2 + 11 + 2).unwrap();
    let at = bytes.len() - usize::from(length) - 1;
    bytes[at] = length;
    let (result, ..) = receive_with_response(&bytes).await;
    assert_eq!(result, Ok(1));
}

/// They are rejected by their declared length, before they are read.
#[tokio::test]
async fn oversized_headers_are_an_error() {
    let mut bytes = vec![0x01];
    bytes.extend(0x8100_0000_u32.to_be_bytes());
    let (result, ..) = receive_with_response(&bytes).await;
    let error = result.unwrap_err();
    assert!(
        matches!(&error, Error::Unavailable(rejection) if rejection.message.contains("the limit is")),
        "{error:?}"
    );
}
