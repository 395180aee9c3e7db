//! The TLS connection under HTTP/2: made once, and known to be gone as soon as it is.
//!
//! tonic's channel would make the next one by itself, over HTTP/2 again, whether or not HTTP/3 gets through by then.

use std::{
    io::{self, IoSlice, Write as _},
    pin::Pin,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, Waker, ready},
};

use http::Uri;
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use tokio::{
    io::{AsyncRead, AsyncWrite, BufReader, ReadBuf},
    net::TcpStream,
};
use tokio_rustls::{TlsConnector, client::TlsStream};
use tower_service::Service;

/// The largest frame that the server takes. A frame of this size is most likely followed by another.
const FULL_FRAME_BYTES: usize = 16 << 10;
/// rustls reads only a few kilobytes at a time.
const READ_BYTES: usize = 64 << 10;

/// How a connection has ended.
#[derive(Default)]
pub(crate) struct Loss {
    pub(crate) is_lost: AtomicBool,
    /// Why it could not be read. hyper does not pass that on, and it may be the server's verdict on our certificate.
    pub(crate) cause: OnceLock<String>,
}

/// Connects to this place, one time, and tells `lost` when that connection is gone.
pub(crate) fn once(
    host: &str,
    port: u16,
    tls: TlsConnector,
    lost: &Arc<Loss>,
) -> impl Service<Uri, Response = TokioIo<Socket>, Error = io::Error, Future: Send> + Send + use<> {
    let (lost, mut place) = (Arc::clone(lost), Some((host.to_owned(), port, tls)));
    tower::service_fn(move |_| {
        let (lost, place) = (Arc::clone(&lost), place.take());
        async move {
            let (host, port, tls) = place.ok_or_else(|| io::Error::other("it was closed"))?;
            let stream = TcpStream::connect((host.as_str(), port)).await?;
            stream.set_nodelay(true)?;
            let stream = BufReader::with_capacity(READ_BYTES, stream);
            let stream = tls.connect(ServerName::try_from(host).map_err(io::Error::other)?, stream).await?;
            if stream.get_ref().1.alpn_protocol().is_none() {
                return Err(io::Error::other("what answers there speaks no HTTP/2"));
            }
            Ok(TokioIo::new(Socket { stream, lost, expects_more: false }))
        }
    })
}

/// Sends the frames of a large message together. Sets its flag when it is dropped.
pub(crate) struct Socket {
    stream: TlsStream<BufReader<TcpStream>>,
    lost: Arc<Loss>,
    expects_more: bool,
}

impl Drop for Socket {
    fn drop(&mut self) {
        // A write may have failed before the cause was read.
        _ = Pin::new(&mut *self)
            .poll_read(&mut Context::from_waker(Waker::noop()), &mut ReadBuf::new(&mut [0]));
        self.lost.is_lost.store(true, Ordering::Relaxed);
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = ready!(Pin::new(&mut self.stream).poll_read(cx, into));
        Poll::Ready(read.inspect_err(|error| _ = self.lost.cause.set(error.to_string())))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.expects_more = bytes.iter().map(|part| part.len()).sum::<usize>() >= FULL_FRAME_BYTES;
        // Only encrypts, as long as the buffer of rustls has room.
        match self.stream.get_mut().1.writer().write_vectored(bytes)? {
            0 => Pin::new(&mut self.stream).poll_write_vectored(cx, bytes),
            taken => Poll::Ready(Ok(taken)),
        }
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // h2 flushes after each frame, and again whenever it is polled. So a last frame that is full leaves too.
        if std::mem::take(&mut self.expects_more) {
            cx.waker().wake_by_ref();
            return Poll::Ready(Ok(()));
        }
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
