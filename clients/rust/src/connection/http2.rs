//! One HTTP/2 connection: hyper's client on TCP with or without TLS, or on a Unix socket.
//!
//! tonic's own `Channel` is not used, because it reconnects inside a call. The caller could then not tell a
//! call that was never sent from one whose outcome is unknown.

use std::error::Error as _;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use http::{Request, Response, Uri};
use http_body_util::BodyExt as _;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tonic::body::Body;
use tower::ServiceExt as _;

use super::handshake::{from_io, unreachable};
use super::target::{Address, Target};
use crate::Error;
use crate::error::root_cause;

/// The receive window of a stream, in bytes.
const STREAM_WINDOW: u32 = 4 * 1024 * 1024;
/// The receive window of the connection, in bytes.
const CONNECTION_WINDOW: u32 = 32 * 1024 * 1024;
/// The largest frame that the server may send. Large frames save it system calls, and this size fits in one
/// TLS write.
const FRAME_BYTES_MAX: u32 = 63 << 10;
/// The size limit for a response's headers, and for its trailers.
const HEADER_BYTES_MAX: u32 = 64 * 1024;
/// How many reset streams are remembered, so that late frames on them are ignored (RFC 9113 §5.1).
const RESET_STREAMS_MAX: usize = 1024;
/// Together they notice a silent connection within 10 s.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(4);
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(5);
/// The time for all addresses of a name. hyper divides it among them.
const TCP_TIMEOUT: Duration = Duration::from_secs(4);

pub(super) struct Connection {
    pub(super) url: String,
    origin: Uri,
    sender: SendRequest<Body>,
}

impl Connection {
    /// Connects to one of `peers`, which are the addresses of `target`. The caller applies the timeout.
    pub(super) async fn connect(target: &Target, peers: Vec<SocketAddr>) -> Result<Self, Error> {
        let url = &target.url;
        let origin = Uri::try_from(target.address.origin()).map_err(|e| unreachable(url, root_cause(&e)))?;
        let io_error = |error| from_io(url, &error);
        let sender = match &target.address {
            Address::Tls { host, certificates, .. } => {
                let name =
                    ServerName::try_from(host.clone()).map_err(|e| unreachable(url, root_cause(&e)))?;
                let tcp = connect_tcp(url, &origin, peers).await?;
                handshake(url, certificates.current().http2.connect(name, tcp).await.map_err(io_error)?)
                    .await?
            }
            Address::Plaintext { .. } => handshake(url, connect_tcp(url, &origin, peers).await?).await?,
            #[cfg(unix)]
            Address::Unix { path } => {
                handshake(url, tokio::net::UnixStream::connect(path).await.map_err(io_error)?).await?
            }
            #[cfg(not(unix))]
            Address::Unix { .. } => return Err(Error::Profile("this system has no Unix sockets".into())),
        };
        Ok(Self { url: url.clone(), origin, sender })
    }

    pub(super) fn is_alive(&self) -> bool {
        !self.sender.is_closed()
    }

    pub(super) async fn send(&self, mut request: Request<Body>) -> Result<Response<Body>, Error> {
        let mut uri = self.origin.clone().into_parts();
        uri.path_and_query = request.uri().path_and_query().cloned();
        *request.uri_mut() = Uri::from_parts(uri).map_err(|error| Error::internal(root_cause(&error)))?;
        let response = self.sender.clone().try_send_request(request).await.map_err(|mut failure| {
            match failure.take_message() {
                Some(_unsent) => Error::unprocessed(format!("the connection to {} was closed", self.url)),
                None => interrupted(&failure.into_error()),
            }
        })?;
        Ok(response.map(|body| Body::new(body.map_err(|error| interrupted(&error).into_status()))))
    }
}

fn interrupted(error: &hyper::Error) -> Error {
    Error::unavailable(format!("the connection was lost or the call was reset: {}", root_cause(error)))
}

async fn connect_tcp(url: &str, origin: &Uri, peers: Vec<SocketAddr>) -> Result<TcpStream, Error> {
    let resolved = tower::service_fn(move |_| std::future::ready(io::Result::Ok(peers.clone().into_iter())));
    let mut connector = HttpConnector::new_with_resolver(resolved);
    connector.enforce_http(false);
    connector.set_nodelay(true);
    connector.set_connect_timeout(Some(TCP_TIMEOUT));
    let connected = connector.oneshot(origin.clone()).await;
    let tcp = connected.map(TokioIo::into_inner).map_err(|error| {
        let cause = error.source().and_then(|cause| cause.downcast_ref());
        cause.map_or_else(|| unreachable(url, root_cause(&error)), |cause| from_io(url, cause))
    })?;
    // On a slow link, a ping would otherwise time out behind megabytes of an upload in the kernel's buffer.
    #[cfg(target_os = "linux")]
    let _ = socket2::SockRef::from(&tcp).set_tcp_notsent_lowat(128 * 1024);
    Ok(tcp)
}

/// Starts HTTP/2, and waits for the server's first bytes.
async fn handshake<S>(url: &str, socket: S) -> Result<SendRequest<Body>, Error>
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let (report, first_read) = oneshot::channel();
    let (sender, connection) = Builder::new(TokioExecutor::new())
        .timer(TokioTimer::new())
        .keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
        .keep_alive_while_idle(true)
        .max_frame_size(FRAME_BYTES_MAX)
        .max_header_list_size(HEADER_BYTES_MAX)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        // Frames may still arrive on a stream that we have reset. By default they count as errors, and the
        // 1024th closes the connection with all its subscriptions.
        .max_concurrent_reset_streams(RESET_STREAMS_MAX)
        .max_local_error_reset_streams(None)
        .handshake(TokioIo::new(FirstRead { socket, report: Some(report) }))
        .await
        .map_err(|error| unreachable(url, root_cause(&error)))?;
    // The task ends with the connection, so it does not need to be tracked.
    tokio::spawn(connection);
    match first_read.await {
        Ok(Ok(bytes)) if bytes > 0 => Ok(sender),
        Ok(Err(error)) => Err(from_io(url, &error)),
        Ok(Ok(_)) | Err(_) => Err(unreachable(url, "the connection was closed during the HTTP/2 handshake")),
    }
}

/// A socket that reports the result of its first read. In TLS 1.3, that is where the server's rejection of the
/// client's certificate arrives, and hyper would pass it on only as text.
struct FirstRead<S> {
    socket: S,
    report: Option<oneshot::Sender<io::Result<usize>>>,
}

impl<S: AsyncRead + Unpin> AsyncRead for FirstRead<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let result = ready!(Pin::new(&mut self.socket).poll_read(cx, buffer));
        let Some(report) = self.report.take() else { return Poll::Ready(result) };
        let copy = result.as_ref().copied().map_err(|error| error.kind().into());
        let _ = report.send(result.map(|()| buffer.filled().len()));
        Poll::Ready(copy)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for FirstRead<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}
