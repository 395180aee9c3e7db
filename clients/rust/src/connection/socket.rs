//! The socket under HTTP/2: TCP with or without TLS, or a Unix socket.
//!
//! h2 flushes after each frame. This socket ignores those flushes, and buffers the frames until
//! [`Socket::poll_send`], so that they share one system call.
//!
//! Invariant: at most `UNSENT_BYTES_MAX` are buffered. Beyond that, writes wait for the peer.

use std::io;
use std::io::IoSlice;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker, ready};

use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite, BufReader, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::Instant;

use super::target::Address;

/// The size of the write buffer. It matches the largest write that rustls accepts.
const UNSENT_BYTES_MAX: usize = 64 << 10;
/// The size of the read buffer between TCP and TLS. The buffer is needed because rustls reads only a few
/// kilobytes at a time.
const READ_BUFFER_BYTES: usize = 64 << 10;

trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for T {}

/// A buffered socket that is shared by its clones. h2 reads and writes through one clone, and the task that
/// polls h2 uses another clone to send the buffered bytes.
#[derive(Clone)]
pub(crate) struct Socket(Arc<Mutex<SocketState>>);

struct SocketState {
    stream: Box<dyn ByteStream>,
    unsent: Vec<u8>,
    /// How many bytes of `unsent` have been written to the stream.
    written: usize,
    last_read_at: Instant,
    read_error: Option<String>,
}

impl Socket {
    /// Connects. The caller applies the timeout.
    pub(crate) async fn connect(address: &Address) -> io::Result<Self> {
        match address {
            Address::Tls { host, port, certificates } => {
                let name = ServerName::try_from(host.clone()).map_err(io::Error::other)?;
                let tcp = BufReader::with_capacity(READ_BUFFER_BYTES, connect_tcp(host, *port).await?);
                let tls = certificates.current().http2.connect(name, tcp).await?;
                if tls.get_ref().1.alpn_protocol().is_none() {
                    return Err(io::Error::other("the server at that address does not speak HTTP/2"));
                }
                Ok(Self::new(tls))
            }
            Address::Loopback { host, port } => connect_tcp(host, *port).await.map(Self::new),
            #[cfg(unix)]
            Address::Unix { path } => tokio::net::UnixStream::connect(path).await.map(Self::new),
            #[cfg(not(unix))]
            Address::Unix { .. } => Err(io::Error::other("this system has no Unix sockets")),
        }
    }

    fn new(stream: impl ByteStream + 'static) -> Self {
        Self(Arc::new(Mutex::new(SocketState {
            stream: Box::new(stream),
            unsent: Vec::new(),
            written: 0,
            last_read_at: Instant::now(),
            read_error: None,
        })))
    }

    /// Writes and flushes the buffered bytes.
    pub(crate) fn poll_send(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.state().poll_send(cx)
    }

    /// When the last read completed.
    pub(crate) fn last_read_at(&self) -> Instant {
        self.state().last_read_at
    }

    /// The read error of a connection that has ended, such as the TLS alert that rejects our certificate.
    pub(crate) fn take_read_error(mut self) -> Option<String> {
        // A write may have failed before the alert was read, so read once more.
        _ = Pin::new(&mut self)
            .poll_read(&mut Context::from_waker(Waker::noop()), &mut ReadBuf::new(&mut [0]));
        self.state().read_error.take()
    }

    fn state(&self) -> MutexGuard<'_, SocketState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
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
        self.unsent.clear();
        self.written = 0;
        Pin::new(&mut self.stream).poll_flush(cx)
    }
}

async fn connect_tcp(host: &str, port: u16) -> io::Result<TcpStream> {
    let stream = TcpStream::connect((host, port)).await?;
    stream.set_nodelay(true)?;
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
        match &result {
            Ok(()) => state.last_read_at = Instant::now(),
            Err(error) => _ = state.read_error.get_or_insert_with(|| error.to_string()),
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
        let mut socket = Socket::new(local);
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
        let mut socket = Socket::new(local);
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
