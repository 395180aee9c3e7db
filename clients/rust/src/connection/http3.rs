//! One HTTP/3 connection (RFC 9114). The `h3` crate writes its requests and reads its responses.
//!
//! Invariants:
//! - Dropping a call's future or its response body cancels the stream immediately.
//! - The connection stays open while it has calls, even after the channel has stopped using it.

use std::future::poll_fn;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::pin::pin;
use std::sync::Arc;
use std::task::Context;
use std::time::Duration;

use bbq_http3::{Opener, RecvHalf, SendHalf, StreamFailure, udp};
use bytes::{Buf as _, Bytes};
use futures_util::future::{BoxFuture, select};
use futures_util::{FutureExt, StreamExt, stream};
use h3::ConnectionState as _;
use h3::client::{RequestStream, SendRequest};
use h3::error::{Code, StreamError};
use http::uri::{Authority, Scheme};
use http::{Request, Response, Uri, header};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use quinn::{ConnectionError, TransportErrorCode, VarInt};
use rustls::AlertDescription;
use tokio::time::{sleep, timeout};
use tonic::body::Body;

use super::handshake::{CERTIFICATE_ALERTS, bad_client_certificate, bad_server_certificate, unreachable};
use super::target::bracketed;
use crate::Error;
use crate::error::root_cause;
use crate::warnings::keep_subscriber;

/// The receive window of a stream, in bytes: enough for a full `SubscribeResponse`.
const STREAM_WINDOW: u32 = 4 * 1024 * 1024;
/// The receive window of the connection, in bytes.
const CONNECTION_WINDOW: u32 = 32 * 1024 * 1024;
/// The size of the socket's send and receive buffers. With smaller buffers, a client that is busy for a
/// moment loses packets.
const SOCKET_BUFFER_BYTES: usize = 4 * 1024 * 1024;

/// The size limit for a response's headers, and for its trailers.
const HEADER_BYTES_MAX: u64 = 64 * 1024;

/// Together they notice a silent connection within 10 s. A restarted server answers a ping with a reset, so
/// frequent pings bring a subscription back while its session still waits.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);
const IDLE_TIMEOUT: Duration = Duration::from_secs(8);
/// The round-trip time that is assumed until one is measured. With the default of 333 ms, a lost first packet
/// would be resent only when the client is about to fall back to HTTP/2.
const INITIAL_RTT: Duration = Duration::from_millis(100);

/// An established HTTP/3 connection.
pub(super) struct Connection {
    /// The `h3` crate's handle. It tracks GOAWAY, and closes the connection when dropped.
    h3: SendRequest<Opener, Bytes>,
    connection: quinn::Connection,
    endpoint: quinn::Endpoint,
    authority: Authority,
    pub(super) url: String,
}

impl Connection {
    /// Connects to `peer`, and checks the certificate for `host`. The caller applies the timeout.
    pub(super) async fn connect(
        url: &str,
        host: &str,
        peer: SocketAddr,
        tls: Arc<quinn::crypto::rustls::QuicClientConfig>,
    ) -> Result<Self, Error> {
        let mut config = quinn::ClientConfig::new(tls);
        config.transport_config(Arc::new(transport_config()));
        let (endpoint, connection) = handshake(url, peer, host, config).await?;
        let authority = format!("{}:{}", bracketed(host), peer.port());
        let authority =
            Authority::try_from(authority).map_err(|error| unreachable(url, error.to_string()))?;
        let (mut driver, h3) = h3::client::builder()
            .send_grease(false)
            .max_field_section_size(HEADER_BYTES_MAX)
            .build(bbq_http3::Connection::new(&connection, HEADER_BYTES_MAX))
            .await
            .map_err(|error| match connection.close_reason() {
                Some(cause) => handshake_error(url, &cause),
                None => unreachable(url, error.to_string()),
            })?;
        // The task ends with the connection, so it does not need to be tracked.
        tokio::spawn(keep_subscriber(async move {
            let end = driver.wait_idle().await;
            tracing::debug!(%end, "HTTP/3 connection ended");
        }));
        Ok(Self { h3, connection, endpoint, authority, url: url.to_owned() })
    }

    /// Whether the connection accepts new calls.
    pub(super) fn is_alive(&self) -> bool {
        !self.h3.is_closing() && self.connection.close_reason().is_none()
    }

    /// Closes the connection, and waits up to a second until the close has been sent.
    ///
    /// Cancel safe: the connection is closed at the first poll.
    pub(super) async fn close(&self) {
        // The close is quinn's next datagram, and another thread may send it before `close` returns. The endpoint
        // becomes idle about 100 ms later, which would be most of the time that a short program takes.
        let datagrams = || self.connection.stats().udp_tx.datagrams;
        let before = datagrams();
        bbq_http3::close(&self.connection, Code::H3_NO_ERROR, b"");
        let is_sent = async {
            while datagrams() == before {
                sleep(Duration::from_millis(1)).await;
            }
        };
        let _ = timeout(Duration::from_secs(1), select(pin!(is_sent), pin!(self.endpoint.wait_idle()))).await;
    }

    /// Makes one call.
    ///
    /// Cancel safe: dropping the future cancels the call on the wire.
    pub(super) async fn send(self: &Arc<Self>, request: Request<Body>) -> Result<Response<Body>, Error> {
        let (mut head, body) = request.into_parts();
        let mut uri = head.uri.into_parts();
        uri.scheme = Some(Scheme::HTTPS);
        uri.authority = Some(self.authority.clone());
        head.uri = Uri::from_parts(uri).map_err(|error| Error::internal(error.to_string()))?;
        // h3 would close the connection if it contradicted the authority.
        head.headers.remove(header::HOST);
        let opened = self.h3.clone().send_request(Request::from_parts(head, ())).await;
        let (send, mut recv) = opened.map_err(|error| self.unsent_error(&error))?.split();
        let mut body_writer = Some(write_request_body(send, body).boxed());
        let response = {
            let mut response = pin!(recv.recv_response());
            poll_fn(|cx| {
                poll_body_writer(&mut body_writer, cx);
                response.as_mut().poll(cx)
            })
            .await
        };
        let response = response.map_err(|error| self.call_error(error.into()))?;
        let connection = Arc::clone(self);
        let mut body_frames = Box::pin(stream::try_unfold(Box::new(recv), next_frame));
        let body = stream::poll_fn(move |cx| {
            poll_body_writer(&mut body_writer, cx);
            body_frames.poll_next_unpin(cx).map_err(|failure| connection.call_error(failure).into_status())
        });
        Ok(response.map(|()| Body::new(StreamBody::new(body))))
    }

    /// The error of a request whose headers were not sent completely, so that the server cannot process it.
    fn unsent_error(&self, error: &StreamError) -> Error {
        match (error, self.connection.close_reason()) {
            (StreamError::HeaderTooBig { actual_size, max_size }, _) => Error::internal(format!(
                "the headers are too large: {actual_size} bytes, but the limit is {max_size}"
            )),
            (_, Some(cause)) => certificate_error(&self.url, &cause)
                .unwrap_or_else(|| Error::unprocessed(self.describe_loss(&cause))),
            (_, None) => Error::unprocessed("the server did not accept the call"),
        }
    }

    /// Converts a stream's failure into the caller's error.
    fn call_error(&self, failure: StreamFailure) -> Error {
        match (&failure, self.connection.close_reason()) {
            (StreamFailure::Reset(Code::H3_REQUEST_REJECTED), _) => {
                Error::unprocessed("the server did not process the call (H3_REQUEST_REJECTED)")
            }
            (StreamFailure::Reset(code), _) => Error::unavailable(format!("the call was reset: {code}")),
            // In TLS 1.3, the server rejects our certificate only after our side of the handshake is complete.
            (StreamFailure::ConnectionLost, Some(cause)) => certificate_error(&self.url, &cause)
                .unwrap_or_else(|| Error::unavailable(self.describe_loss(&cause))),
            _ => Error::unavailable(format!("cannot read the response from {}: {failure}", self.url)),
        }
    }

    fn describe_loss(&self, cause: &ConnectionError) -> String {
        let reason = match cause {
            ConnectionError::TimedOut => "the server stopped responding".into(),
            ConnectionError::Reset => "the server no longer knows it, and has probably restarted".into(),
            ConnectionError::ApplicationClosed(close)
                if close.error_code == bbq_http3::quic_code(Code::H3_NO_ERROR) =>
            {
                "the server closed it".into()
            }
            cause => cause.to_string(),
        };
        format!("the connection to {} was lost: {reason}", self.url)
    }
}

fn handshake_error(url: &str, cause: &ConnectionError) -> Error {
    certificate_error(url, cause).unwrap_or_else(|| unreachable(url, root_cause(cause)))
}

/// The error if either side has rejected the other's certificate.
fn certificate_error(url: &str, cause: &ConnectionError) -> Option<Error> {
    let alert = |code: TransportErrorCode| -> Option<AlertDescription> {
        CERTIFICATE_ALERTS.into_iter().find(|alert| TransportErrorCode::crypto((*alert).into()) == code)
    };
    match cause {
        ConnectionError::TransportError(ours) => {
            Some(bad_server_certificate(url, alert(ours.code)?, &ours.reason))
        }
        ConnectionError::ConnectionClosed(theirs) => {
            Some(bad_client_certificate(url, alert(theirs.error_code)?))
        }
        _ => None,
    }
}

fn transport_config() -> quinn::TransportConfig {
    let mut config = quinn::TransportConfig::default();
    config
        .keep_alive_interval(Some(KEEP_ALIVE_INTERVAL))
        .max_idle_timeout(IDLE_TIMEOUT.try_into().ok())
        .initial_rtt(INITIAL_RTT)
        .stream_receive_window(VarInt::from_u32(STREAM_WINDOW))
        .receive_window(VarInt::from_u32(CONNECTION_WINDOW))
        .max_concurrent_bidi_streams(VarInt::from_u32(0))
        .max_concurrent_uni_streams(VarInt::from_u32(8))
        .datagram_receive_buffer_size(None)
        .mtu_discovery_config(Some(udp::mtu_discovery()))
        .congestion_controller_factory(Arc::new(bbq_http3::ClosableCubic))
        // Round-robin between streams. Otherwise a large upload starves the connection's other calls.
        .send_fairness(true);
    config
}

async fn handshake(
    url: &str,
    address: SocketAddr,
    host: &str,
    config: quinn::ClientConfig,
) -> Result<(quinn::Endpoint, quinn::Connection), Error> {
    let wildcard_ip: IpAddr =
        if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let endpoint = UdpSocket::bind(SocketAddr::new(wildcard_ip, 0))
        .and_then(|socket| udp::endpoint(socket, SOCKET_BUFFER_BYTES, None))
        .map_err(|error| unreachable(url, error.to_string()))?;
    let connecting =
        endpoint.connect_with(config, address, host).map_err(|error| unreachable(url, error.to_string()))?;
    let connection = connecting.await.map_err(|cause| handshake_error(url, &cause))?;
    Ok((endpoint, connection))
}

/// Writes the request body. Write errors are ignored here, because reading the response reports them.
async fn write_request_body(mut stream: RequestStream<SendHalf, Bytes>, mut body: Body) {
    while let Some(frame) = body.frame().await {
        // Dropping the stream resets it, so the server cannot mistake the partial body for a complete request.
        let Ok(frame) = frame else { return };
        let data = frame.into_data().unwrap_or_default();
        if !data.is_empty() && stream.send_data(data).await.is_err() {
            return;
        }
    }
    _ = stream.finish().await;
}

fn poll_body_writer(body_writer: &mut Option<BoxFuture<'static, ()>>, cx: &mut Context<'_>) {
    let Some(future) = body_writer else { return };
    if future.poll_unpin(cx).is_ready() {
        *body_writer = None;
    }
}

/// Boxed, because it is moved several times for each packet.
type ResponseStream = Box<RequestStream<RecvHalf, Bytes>>;

async fn next_frame(
    mut stream: ResponseStream,
) -> Result<Option<(Frame<Bytes>, ResponseStream)>, StreamFailure> {
    let frame = match stream.recv_data().await? {
        Some(mut data) => Some(Frame::data(data.copy_to_bytes(data.remaining()))),
        // h3 returns the trailers only at FIN, so dropping the stream after them does not cancel the call.
        None => stream.recv_trailers().await?.map(Frame::trailers),
    };
    Ok(frame.map(|frame| (frame, stream)))
}
