//! The socket under HTTP/2: TCP with or without TLS, or a Unix socket.
//!
//! h2 flushes after each frame. This socket ignores those flushes, and buffers the frames until
//! [`Socket::poll_send`], so that they share one system call.
//!
//! Invariant: at most `UNSENT_BYTES_MAX` are buffered, here and in TLS together. Beyond that, writes wait for
//! the peer.

use std::io;
use std::io::IoSlice;
use std::net::SocketAddr;
use std::path::Path;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker, ready};

use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite, BufReader, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::tcp_liveness::Liveness;

/// The size of the write buffer. It matches the largest write that rustls accepts.
const UNSENT_BYTES_MAX: usize = 64 << 10;
/// The size of the read buffer between TCP and TLS. The buffer is needed because rustls reads only a few
/// kilobytes at a time.
const READ_BUFFER_BYTES: usize = 64 << 10;
/// How many unsent bytes the kernel accepts (`TCP_NOTSENT_LOWAT`). By default it takes megabytes, and on a
/// slow link every ping and ack would wait behind them.
#[cfg(any(target_os = "linux", target_os = "android"))]
const KERNEL_UNSENT_BYTES_MAX: u32 = 32 << 10;

trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for T {}

/// A buffered socket that is shared by its clones. h2 reads and writes through one clone, and the task that
/// polls h2 uses another clone to send the buffered bytes.
#[derive(Clone)]
pub(super) struct Socket {
    state: Arc<Mutex<SocketState>>,
    pub(super) liveness: Liveness,
}

struct SocketState {
    stream: Box<dyn ByteStream>,
    unsent: Vec<u8>,
    /// How many bytes of `unsent` have been written to the stream.
    written: usize,
    read_error: Option<String>,
}

impl Socket {
    /// Connects with TLS, and checks the certificate for `host`.
    pub(super) async fn connect_tls(peer: SocketAddr, host: &str, tls: &TlsConnector) -> io::Result<Self> {
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let liveness = Liveness::new();
        let tcp = open_tcp(peer).await?;
        let stream =
            tls.connect(name, BufReader::with_capacity(READ_BUFFER_BYTES, liveness.watch(tcp))).await?;
        if stream.get_ref().1.alpn_protocol().is_none() {
            return Err(io::Error::other("the server at that address does not speak HTTP/2"));
        }
        Ok(Self::new(stream, liveness))
    }

    pub(super) async fn connect_tcp(peer: SocketAddr) -> io::Result<Self> {
        open_tcp(peer).await.map(Self::plaintext)
    }

    #[cfg(unix)]
    pub(super) async fn connect_unix(path: &Path) -> io::Result<Self> {
        tokio::net::UnixStream::connect(path).await.map(Self::plaintext)
    }

    #[cfg(not(unix))]
    pub(super) async fn connect_unix(_: &Path) -> io::Result<Self> {
        Err(io::Error::other("this system has no Unix sockets"))
    }

    fn plaintext(stream: impl ByteStream + 'static) -> Self {
        let liveness = Liveness::new();
        Self::new(liveness.watch(stream), liveness)
    }

    fn new(stream: impl ByteStream + 'static, liveness: Liveness) -> Self {
        let state =
            SocketState { stream: Box::new(stream), unsent: Vec::new(), written: 0, read_error: None };
        Self { state: Arc::new(Mutex::new(state)), liveness }
    }

    /// Writes and flushes the buffered bytes.
    pub(super) fn poll_send(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.state().poll_send(cx)
    }

    /// The read error of a connection that has ended, such as the TLS alert that rejects our certificate.
    pub(super) fn take_read_error(mut self) -> Option<String> {
        // A write may have failed before the alert was read, so read once more.
        _ = Pin::new(&mut self)
            .poll_read(&mut Context::from_waker(Waker::noop()), &mut ReadBuf::new(&mut [0]));
        self.state().read_error.take()
    }

    fn state(&self) -> MutexGuard<'_, SocketState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl SocketState {
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.written < self.unsent.len() {
            match ready!(Pin::new(&mut self.stream).poll_write(cx, &self.unsent[self.written..]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.written += written,
            }
        }
        ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
        self.unsent.clear();
        self.written = 0;
        Poll::Ready(Ok(()))
    }
}

async fn open_tcp(peer: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(peer).await?;
    stream.set_nodelay(true)?;
    #[cfg(any(target_os = "linux", target_os = "android"))]
    if let Err(error) = socket2::SockRef::from(&stream).set_tcp_notsent_lowat(KERNEL_UNSENT_BYTES_MAX) {
        // Only some sandboxes lack the option, and it matters only on slow links.
        tracing::debug!(%error, "cannot set TCP_NOTSENT_LOWAT");
    }
    Ok(stream)
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut state = self.state();
        let result = ready!(Pin::new(&mut state.stream).poll_read(cx, buffer));
        if let Err(error) = &result {
            state.read_error.get_or_insert_with(|| error.to_string());
        }
        Poll::Ready(result)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut state = self.state();
        if state.unsent.len() == UNSENT_BYTES_MAX {
            ready!(state.poll_send(cx))?;
        }
        let initial_length = state.unsent.len();
        for part in parts {
            let space = UNSENT_BYTES_MAX - state.unsent.len();
            state.unsent.extend_from_slice(&part[..part.len().min(space)]);
        }
        Poll::Ready(Ok(state.unsent.len() - initial_length))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.state();
        ready!(state.poll_send(cx))?;
        Pin::new(&mut state.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use futures_util::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;

    #[tokio::test]
    async fn frames_are_buffered_until_poll_send() {
        let (local, mut peer) = duplex(100);
        let mut socket = Socket::plaintext(local);
        for frame in [b"ab", b"cd"] {
            socket.write_all(frame).await.unwrap();
            socket.flush().await.unwrap();
        }
        let mut received = [0; 10];
        assert!(peer.read(&mut received).now_or_never().is_none());
        poll_fn(|cx| socket.poll_send(cx)).await.unwrap();
        assert_eq!(peer.read(&mut received).await.unwrap(), 4);
        assert_eq!(&received[..4], b"abcd");
    }

    #[tokio::test]
    async fn a_slow_peer_makes_the_writer_wait_and_gets_every_byte() {
        let (local, mut peer) = duplex(777);
        let mut socket = Socket::plaintext(local);
        let bytes: Vec<u8> = (0..3 * UNSENT_BYTES_MAX + 5).map(|_| rand::random()).collect();
        let mut writing = Box::pin(async {
            socket.write_all(&bytes).await.unwrap();
            socket.shutdown().await.unwrap();
        });
        assert!((&mut writing).now_or_never().is_none());
        let mut received = Vec::new();
        tokio::join!(writing, peer.read_to_end(&mut received)).1.unwrap();
        assert!(received == bytes && socket.state().unsent.capacity() <= 2 * UNSENT_BYTES_MAX);
    }
}
