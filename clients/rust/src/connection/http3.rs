//! One HTTP/3 connection (RFC 9114). The `h3` and `h3-quinn` crates run its control streams, and `bbq_http3`
//! runs its request streams.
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

use bbq_http3::{ControlStreams, FieldLimit, FrameHeader, FrameReader, FrameWriter, ReadError, fields, udp};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, StreamExt, stream};
use h3::ConnectionState as _;
use h3::client::SendRequest;
use h3::error::Code;
use http::{Request, Response};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use quinn::{ConnectionError, TransportErrorCode, VarInt};
use rustls::AlertDescription;
use tonic::body::Body;

use super::handshake::{CERTIFICATE_ALERTS, bad_client_certificate, bad_server_certificate, unreachable};
use super::target::bracketed;
use crate::Error;
use crate::error::root_cause;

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
    h3: SendRequest<ControlStreams, Bytes>,
    connection: quinn::Connection,
    endpoint: quinn::Endpoint,
    field_limit: FieldLimit,
    authority: String,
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
        let field_limit = FieldLimit::default();
        let (mut driver, h3) = h3::client::builder()
            .send_grease(false)
            .max_field_section_size(HEADER_BYTES_MAX)
            .build(ControlStreams::new(&connection, &field_limit))
            .await
            .map_err(|error| match connection.close_reason() {
                Some(cause) => handshake_error(url, &cause),
                None => unreachable(url, error.to_string()),
            })?;
        // The task ends with the connection, so it does not need to be tracked.
        tokio::spawn(async move {
            let end = driver.wait_idle().await;
            tracing::debug!(%end, "HTTP/3 connection ended");
        });
        Ok(Self {
            h3,
            field_limit,
            connection,
            endpoint,
            authority: format!("{}:{}", bracketed(host), peer.port()),
            url: url.to_owned(),
        })
    }

    /// Whether the connection accepts new calls.
    pub(super) fn is_alive(&self) -> bool {
        !self.h3.is_closing() && self.connection.close_reason().is_none()
    }

    /// Closes the connection, and waits up to a second for the close to reach the server.
    ///
    /// Cancel safe: the connection is closed at the first poll.
    pub(super) async fn close(&self) {
        bbq_http3::close(&self.connection, Code::H3_NO_ERROR, b"");
        let _ = tokio::time::timeout(Duration::from_secs(1), self.endpoint.wait_idle()).await;
    }

    /// Makes one call.
    ///
    /// Cancel safe: dropping the future cancels the call on the wire.
    pub(super) async fn send(self: &Arc<Self>, request: Request<Body>) -> Result<Response<Body>, Error> {
        let header_section = fields::encode_request(&request, &self.authority, self.field_limit.bytes());
        let header_section = header_section.map_err(|error| Error::internal(error.to_string()))?;
        // If no stream can be opened, nothing was sent.
        let (send, recv) = self.connection.open_bi().await.map_err(|cause| {
            certificate_error(&self.url, &cause)
                .unwrap_or_else(|| Error::unprocessed(self.describe_loss(&cause)))
        })?;
        let mut writer = FrameWriter::new(send);
        let mut frame_reader = FrameReader::new(recv);
        writer.push_headers(&header_section);
        let mut body_writer = Some(write_request_body(writer, request.into_body()).boxed());
        let section = {
            let mut section = pin!(frame_reader.read_header_section(HEADER_BYTES_MAX));
            poll_fn(|cx| {
                poll_body_writer(&mut body_writer, cx);
                section.as_mut().poll(cx)
            })
            .await
        };
        let response = section.and_then(|section| fields::decode_response(section, HEADER_BYTES_MAX));
        let response = response.map_err(|failure| self.call_error(failure))?;
        let connection = Arc::clone(self);
        let mut body_frames = Box::pin(stream::try_unfold((frame_reader, 0), next_frame));
        let body = stream::poll_fn(move |cx| {
            poll_body_writer(&mut body_writer, cx);
            body_frames.poll_next_unpin(cx).map_err(|failure| connection.call_error(failure).into_status())
        });
        Ok(response.map(|()| Body::new(StreamBody::new(body))))
    }

    /// Converts a stream's failure into the caller's error.
    fn call_error(&self, failure: ReadError) -> Error {
        match (&failure, self.connection.close_reason()) {
            (ReadError::Reset(Code::H3_REQUEST_REJECTED), _) => {
                Error::unprocessed("the server did not process the call (H3_REQUEST_REJECTED)")
            }
            (ReadError::Reset(code), _) => Error::unavailable(format!("the call was reset: {code}")),
            // In TLS 1.3, the server rejects our certificate only after our side of the handshake is complete.
            (ReadError::ConnectionLost, Some(cause)) => certificate_error(&self.url, &cause)
                .unwrap_or_else(|| Error::unavailable(self.describe_loss(&cause))),
            _ => {
                failure.close_if_fatal(&self.connection);
                Error::unavailable(format!("cannot read the response from {}: {failure}", self.url))
            }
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

/// Writes the request body, and flushes whenever no more of it is ready. Write errors are ignored here,
/// because reading the response reports them.
async fn write_request_body(mut writer: FrameWriter, mut body: Body) {
    loop {
        let frame = match body.frame().now_or_never() {
            Some(frame) => frame,
            None if writer.flush().await.is_ok() => body.frame().await,
            None => return,
        };
        match frame {
            Some(Ok(frame)) => writer.push_data(frame.into_data().unwrap_or_default()),
            // Dropping the writer resets the stream, so the server cannot mistake the partial body for a
            // complete request.
            Some(Err(_)) => return,
            None => return drop(writer.finish().await),
        }
    }
}

fn poll_body_writer(body_writer: &mut Option<BoxFuture<'static, ()>>, cx: &mut Context<'_>) {
    if let Some(future) = body_writer
        && future.poll_unpin(cx).is_ready()
    {
        *body_writer = None;
    }
}

/// The reader of a response body, and the bytes remaining in its current DATA frame.
type BodyState = (FrameReader, u64);

async fn next_frame(
    (mut frame_reader, mut remaining): BodyState,
) -> Result<Option<(Frame<Bytes>, BodyState)>, ReadError> {
    let mut trailers = None;
    while remaining == 0 {
        match poll_fn(|cx| frame_reader.poll_header(cx)).await? {
            FrameHeader::Data(_) | FrameHeader::Headers(_) if trailers.is_some() => {
                return Err(ReadError::UnexpectedFrame);
            }
            FrameHeader::Data(length) => remaining = length,
            FrameHeader::Headers(length) => {
                let section = frame_reader.read_payload(length, HEADER_BYTES_MAX).await?;
                trailers = Some(fields::decode_trailers(section, HEADER_BYTES_MAX)?);
            }
            FrameHeader::Unknown(length) => _ = frame_reader.read_payload(length, HEADER_BYTES_MAX).await?,
            // Trailers are yielded only at FIN. Dropping the stream before FIN would cancel the call.
            FrameHeader::End => {
                return Ok(trailers.map(|trailers| (Frame::trailers(trailers), (frame_reader, 0))));
            }
        }
    }
    let data = poll_fn(|cx| frame_reader.poll_payload(cx, &mut remaining)).await?;
    Ok(Some((Frame::data(data), (frame_reader, remaining))))
}
