//! HTTP/3: one QUIC connection and the calls on it.
//!
//! It decides how a call goes over a stream and what a stream's failure means to the caller. It never reconnects and
//! knows nothing of messages.
//!
//! Always true: a call lives in its future and then in its response body; dropping either cancels it on the wire at
//! once (see `http3`). The connection stays open while a call is on it, even after it was retired.

use std::{
    future::poll_fn,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    pin::pin,
    sync::Arc,
    task::Context,
    time::Duration,
};

use bbq_http3::{
    self as http3, ControlStreams, Failure, FieldLimit, FrameHead, FrameReader, FrameWriter, fields, packets,
};
use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, future::BoxFuture, stream};
use h3::{ConnectionState as _, client::SendRequest, error::Code};
use http::{Request, Response};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use quinn::{ConnectionError, VarInt};
use tonic::body::Body;

use crate::{
    Error,
    connect::Unsent,
    error::{Refusal, root},
    target::{Target, bracketed},
};

/// The most unread bytes on one stream: enough for a full `SubscribeResponse` on its way.
const STREAM_WINDOW: u32 = 4 * 1024 * 1024;
/// The most unread bytes on all streams together.
const CONNECTION_WINDOW: u32 = 32 * 1024 * 1024;
/// The kernel's buffer size in each direction. With less, a client that is busy for a moment loses packets.
const SOCKET_BUFFER: usize = 4 * 1024 * 1024;

/// The largest headers and trailers of a response.
const HEADER_BYTES_MAX: u64 = 64 * 1024;

/// A connection that calls can be made on.
pub(crate) struct Link {
    /// It knows of GOAWAY, and closes the connection when it is dropped.
    h3: SendRequest<ControlStreams, Bytes>,
    connection: quinn::Connection,
    endpoint: quinn::Endpoint,
    field_limit: FieldLimit,
    authority: String,
    url: String,
}

impl Link {
    /// Connects. The caller bounds the time.
    pub(crate) async fn connect(
        target: &Target,
        host: &str,
        port: u16,
        tls: Arc<quinn::crypto::rustls::QuicClientConfig>,
    ) -> Result<Self, Error> {
        let failed = |reason: String| Error::Connect { url: target.url.clone(), reason };
        let addresses =
            tokio::net::lookup_host((host, port)).await.map_err(|error| failed(error.to_string()))?;
        let mut config = quinn::ClientConfig::new(tls);
        config.transport_config(Arc::new(transport_config(target.silence_max)));
        let mut last = failed(format!("{host} has no address"));
        for address in addresses {
            match handshake(address, host, config.clone()).await {
                Ok((endpoint, connection)) => {
                    return Self::start(target, host, port, endpoint, connection).await;
                }
                Err(reason) => last = failed(reason),
            }
        }
        Err(last)
    }

    async fn start(
        target: &Target,
        host: &str,
        port: u16,
        endpoint: quinn::Endpoint,
        connection: quinn::Connection,
    ) -> Result<Self, Error> {
        let field_limit = FieldLimit::default();
        let (mut driver, h3) = h3::client::builder()
            .send_grease(false)
            .max_field_section_size(HEADER_BYTES_MAX)
            .build(ControlStreams::new(&connection, &field_limit))
            .await
            .map_err(|error| Error::Connect { url: target.url.clone(), reason: error.to_string() })?;
        // Ends with the connection, which ends with the link: nothing is left to wait for.
        tokio::spawn(async move {
            let end = driver.wait_idle().await;
            tracing::debug!(%end, "HTTP/3 connection ended");
        });
        Ok(Self {
            h3,
            field_limit,
            connection,
            endpoint,
            authority: format!("{}:{port}", bracketed(host)),
            url: target.url.clone(),
        })
    }

    /// Whether another call may be made here.
    pub(crate) fn is_alive(&self) -> bool {
        !self.h3.is_closing() && self.connection.close_reason().is_none()
    }

    /// Closes the connection and waits, for a second at most, until the server knows.
    ///
    /// Cancel safe: the connection is closed at the first poll.
    pub(crate) async fn close(&self) {
        http3::close(&self.connection, Code::H3_NO_ERROR, b"");
        let _ = tokio::time::timeout(Duration::from_secs(1), self.endpoint.wait_idle()).await;
    }

    /// Makes one call.
    ///
    /// Cancel safe: dropping the future cancels the call on the wire.
    pub(crate) async fn send(self: &Arc<Self>, request: Request<Body>) -> Result<Response<Body>, Unsent> {
        let head = fields::encode_request(&request, &self.authority, self.field_limit.bytes());
        let head = head.map_err(|error| Unsent::Failed(Error::internal(error.to_string())))?;
        // A connection that was lost before the stream opened carried nothing.
        let Ok((send, recv)) = self.connection.open_bi().await else { return Err(Unsent::Retired(request)) };
        let (mut writer, mut frames) = (FrameWriter::new(send), FrameReader::new(recv));
        writer.push_headers(&head);
        let mut upload = Some(upload(writer, request.into_body()).boxed());
        let section = {
            let mut section = pin!(frames.first_section(HEADER_BYTES_MAX));
            poll_fn(|cx| {
                poll_upload(&mut upload, cx);
                section.as_mut().poll(cx)
            })
            .await
        };
        let response = section.and_then(|section| fields::decode_response(section, HEADER_BYTES_MAX));
        let response = response.map_err(|failure| Unsent::Failed(self.error(failure)))?;
        let (link, mut rest) = (Arc::clone(self), Box::pin(stream::try_unfold((frames, 0), next_frame)));
        let body = stream::poll_fn(move |cx| {
            poll_upload(&mut upload, cx);
            rest.poll_next_unpin(cx).map_err(|failure| link.error(failure).into_status())
        });
        Ok(response.map(|()| Body::new(StreamBody::new(body))))
    }

    /// Converts a stream's failure into the caller's error.
    fn error(&self, failure: Failure) -> Error {
        if let Failure::Reset(code) = failure {
            return terminated(code);
        }
        if failure == Failure::Lost {
            let why = self.connection.close_reason().map(|error| lost(&error)).unwrap_or_default();
            return Error::unavailable(format!("the connection to {} was lost: {why}", self.url));
        }
        failure.close_if_fatal(&self.connection);
        Error::internal(format!("the response of {} can't be read: {failure}", self.url))
    }
}

/// Converts a stream's reset code into the call's error.
fn terminated(code: Code) -> Error {
    match code {
        Code::H3_REQUEST_REJECTED => {
            Error::unprocessed("the server did not take the call (H3_REQUEST_REJECTED)")
        }
        Code::H3_REQUEST_CANCELLED => Error::Cancelled(Refusal::local("the server cancelled the call")),
        Code::H3_EXCESSIVE_LOAD => Error::ResourceExhausted(Refusal::local(
            "the server is overloaded and ended the call (H3_EXCESSIVE_LOAD); slow down",
        )),
        Code::H3_INTERNAL_ERROR => Error::unavailable("the server, or a proxy before it, broke the call off"),
        code => Error::internal(format!("the server broke the call off: {code}")),
    }
}

fn lost(error: &ConnectionError) -> String {
    match error {
        ConnectionError::TimedOut => "no sign of life".into(),
        ConnectionError::ApplicationClosed(close) if close.error_code == http3::wire(Code::H3_NO_ERROR) => {
            "the server closed it".into()
        }
        error => error.to_string(),
    }
}

fn transport_config(silence_max: Duration) -> quinn::TransportConfig {
    let mut config = quinn::TransportConfig::default();
    config
        .keep_alive_interval(Some(silence_max.mul_f32(0.3)))
        .max_idle_timeout(silence_max.try_into().ok())
        .stream_receive_window(VarInt::from_u32(STREAM_WINDOW))
        .receive_window(VarInt::from_u32(CONNECTION_WINDOW))
        .max_concurrent_bidi_streams(VarInt::from_u32(0))
        .max_concurrent_uni_streams(VarInt::from_u32(8))
        .datagram_receive_buffer_size(None)
        .mtu_discovery_config(Some(packets::discovery()))
        .congestion_controller_factory(Arc::new(http3::Closable))
        // Streams take turns. Otherwise a large upload holds up every other call of the connection.
        .send_fairness(true);
    config
}

async fn handshake(
    address: SocketAddr,
    host: &str,
    config: quinn::ClientConfig,
) -> Result<(quinn::Endpoint, quinn::Connection), String> {
    let any: IpAddr =
        if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let endpoint = UdpSocket::bind(SocketAddr::new(any, 0))
        .and_then(|socket| packets::endpoint(socket, SOCKET_BUFFER, None))
        .map_err(|error| error.to_string())?;
    let connecting = endpoint.connect_with(config, address, host).map_err(|error| error.to_string())?;
    let connection = connecting.await.map_err(|error| root(&error))?;
    Ok((endpoint, connection))
}

/// Sends the request, which is one message, in one piece. A failure ends the upload alone: what it means, the response says.
async fn upload(mut writer: FrameWriter, mut body: Body) {
    loop {
        let frame = match body.frame().now_or_never() {
            Some(frame) => frame,
            None if writer.flush().await.is_ok() => body.frame().await,
            None => return,
        };
        match frame {
            Some(Ok(frame)) => writer.push_data(frame.into_data().unwrap_or_default()),
            // Dropping the writer resets the stream, so that a broken body is never taken for a whole one.
            Some(Err(_)) => return,
            None => return drop(writer.finish().await),
        }
    }
}

fn poll_upload(upload: &mut Option<BoxFuture<'static, ()>>, cx: &mut Context<'_>) {
    if let Some(sending) = upload
        && sending.poll_unpin(cx).is_ready()
    {
        *upload = None;
    }
}

/// A response behind its headers, and the bytes that are left of its current DATA frame.
type Rest = (FrameReader, u64);

async fn next_frame((mut frames, mut left): Rest) -> Result<Option<(Frame<Bytes>, Rest)>, Failure> {
    let mut trailers = None;
    while left == 0 {
        match poll_fn(|cx| frames.poll_head(cx)).await? {
            FrameHead::Data(_) | FrameHead::Headers(_) if trailers.is_some() => {
                return Err(Failure::Unexpected);
            }
            FrameHead::Data(length) => left = length,
            FrameHead::Headers(length) => {
                let section = frames.payload(length, HEADER_BYTES_MAX).await?;
                trailers = Some(fields::decode_trailers(section, HEADER_BYTES_MAX)?);
            }
            FrameHead::Unknown(length) => _ = frames.payload(length, HEADER_BYTES_MAX).await?,
            // Trailers wait for the end: a stream that is dropped before it tells the server that the call was cancelled.
            FrameHead::End => return Ok(trailers.map(|trailers| (Frame::trailers(trailers), (frames, 0)))),
        }
    }
    let data = poll_fn(|cx| frames.poll_payload(cx, &mut left)).await?;
    Ok(Some((Frame::data(data), (frames, left))))
}
