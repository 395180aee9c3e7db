//! Records how a TCP connection ends, before its calls are dropped.
//!
//! h2 and hyper report an error only after the calls have been cancelled, and not at all while a write is
//! stalled. So the cause is taken from the socket ([`WatchedSocket`]) and from pings that time out.
//!
//! Invariant: a ping does not time out while the connection makes progress ([`SocketProgress`]). On a slow
//! link, the ping and its reply wait behind the data.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Once};
use std::task::{Context, Poll};
use std::time::Duration;

use bbq_os::platform;
use bbq_types::Disconnect;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, sleep_until};

use super::peer::PeerInfo;

/// How many unsent bytes the kernel accepts (`TCP_NOTSENT_LOWAT`). By default it takes megabytes, and every
/// ping and small response waits behind them.
const UNSENT_BYTES_MAX: u32 = 64 << 10;
/// The most keepalive probes that Linux allows.
const PROBES_MAX: u32 = 127;
/// How often the host of a peer that answers no ping is checked.
const HOST_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Sets the options that keep small frames from waiting: no Nagle delay, and a short send queue.
pub(super) fn configure(tcp: &TcpStream) -> io::Result<()> {
    platform::limit_unsent_bytes(tcp, UNSENT_BYTES_MAX);
    tcp.set_nodelay(true)
}

/// The host of a connection's peer, whose kernel answers even while the peer does not.
#[derive(Clone, Copy, Debug)]
pub(super) enum PeerHost {
    /// The peer is on a loopback address or a Unix socket.
    Local,
    Remote {
        local: SocketAddr,
        remote: SocketAddr,
    },
}

impl PeerHost {
    /// Has the kernel probe the host whenever the connection has been idle for `interval`.
    pub(super) fn watch(tcp: &TcpStream, interval: Duration) -> io::Result<Self> {
        let remote = tcp.peer_addr()?;
        if remote.ip().to_canonical().is_loopback() {
            return Ok(Self::Local);
        }
        // The kernel counts in seconds. It must not give up before `until_lost` does.
        let interval = interval.max(Duration::from_secs(1));
        let keepalive =
            TcpKeepalive::new().with_time(interval).with_interval(interval).with_retries(PROBES_MAX);
        SockRef::from(tcp).set_tcp_keepalive(&keepalive)?;
        Ok(Self::Remote { local: tcp.local_addr()?, remote })
    }

    /// Resolves when the host has acknowledged nothing for `timeout`, or the system cannot tell.
    ///
    /// `TCP_USER_TIMEOUT` cannot do this. It also fires if the host answers, but has a full receive buffer.
    pub(super) async fn until_lost(self, timeout: Duration) {
        static WARNING: Once = Once::new();
        let Self::Remote { local, remote } = self else { return std::future::pending().await };
        loop {
            match platform::tcp_info(local, remote) {
                // A full buffer is probed only every two minutes, so silence counts only after a repeated question.
                Ok(info) if info.since_last_ack >= timeout && (info.retransmits > 0 || info.probes > 1) => {
                    return;
                }
                Ok(_) => sleep(HOST_CHECK_INTERVAL).await,
                Err(error) => {
                    return WARNING.call_once(|| {
                        tracing::warn!(
                            %error,
                            "cannot tell a busy worker from a lost one; load the kernel module tcp_diag and allow \
                             AF_NETLINK, or raise http2.keep_alive_timeout_ms above the longest job"
                        );
                    });
                }
            }
        }
    }
}

/// A response extension which says that the client may be too busy to answer pings, as a worker is whose job blocks
/// its event loop. Its HTTP/2 connection then lasts for as long as its host acknowledges TCP.
#[derive(Clone, Copy, Debug)]
pub struct MayBeBusy;

/// When the peer last sent bytes, or made room for more of ours. Clones share the time.
#[derive(Clone, Debug)]
pub(super) struct SocketProgress {
    opened_at: Instant,
    after_ms: Arc<AtomicU64>,
}

impl SocketProgress {
    fn new() -> Self {
        Self { opened_at: Instant::now(), after_ms: Arc::default() }
    }

    fn record(&self) {
        let after_ms = u64::try_from(self.opened_at.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.after_ms.store(after_ms, Ordering::Relaxed);
    }

    /// Resolves when there has been no progress for `time`, counted from now at the earliest.
    pub(super) async fn absent_for(&self, time: Duration) {
        let mut deadline = Instant::now() + time;
        while Instant::now() < deadline {
            sleep_until(deadline).await;
            deadline = self.opened_at + Duration::from_millis(self.after_ms.load(Ordering::Relaxed)) + time;
        }
    }
}

/// Records progress, and a disconnect at EOF or on an I/O error.
pub(super) struct WatchedSocket<IO> {
    io: IO,
    peer: PeerInfo,
    progress: SocketProgress,
    /// Whether the last write or flush had to wait. A write that needs no wait says nothing about the peer.
    was_blocked: bool,
}

impl<IO> WatchedSocket<IO> {
    pub(super) fn new(io: IO, peer: PeerInfo) -> Self {
        Self { io, peer, progress: SocketProgress::new(), was_blocked: false }
    }

    pub(super) fn progress(&self) -> SocketProgress {
        self.progress.clone()
    }

    fn record_write<T>(&mut self, polled: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if std::mem::replace(&mut self.was_blocked, polled.is_pending()) && polled.is_ready() {
            self.progress.record();
        }
        self.record_error(polled)
    }

    fn record_error<T>(&self, polled: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if let Poll::Ready(Err(error)) = &polled {
            self.peer.record_disconnect(match error.kind() {
                // When TCP times out, it reports the last ICMP error, if there was one, instead of ETIMEDOUT.
                io::ErrorKind::TimedOut
                | io::ErrorKind::HostUnreachable
                | io::ErrorKind::NetworkUnreachable => Disconnect::Silent,
                _ => Disconnect::Closed,
            });
        }
        polled
    }
}

impl<IO: AsyncRead + Unpin> AsyncRead for WatchedSocket<IO> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let space = buffer.remaining();
        let polled = Pin::new(&mut self.io).poll_read(cx, buffer);
        if buffer.remaining() < space {
            self.progress.record();
        } else if matches!(polled, Poll::Ready(Ok(()))) && space > 0 {
            self.peer.record_disconnect(Disconnect::Closed);
        }
        self.record_error(polled)
    }
}

impl<IO: AsyncWrite + Unpin> AsyncWrite for WatchedSocket<IO> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.io).poll_write(cx, bytes);
        self.record_write(polled)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.io).poll_write_vectored(cx, bytes);
        self.record_write(polled)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.io).poll_flush(cx);
        self.record_write(polled)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::super::peer::Transport;
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_ping_times_out_only_after_the_peer_has_stopped_reading_and_writing() {
        let timeout = Duration::from_secs(7);
        let step = Duration::from_secs(5);
        let (near, mut far) = tokio::io::duplex(1);
        let mut socket = WatchedSocket::new(near, PeerInfo::new(None, Transport::H2));
        let progress = socket.progress();
        let started_at = Instant::now();
        let server = async {
            socket.read_exact(&mut [0; 3]).await.unwrap();
            socket.write_all(&[0; 100]).await.unwrap();
        };
        let client = async {
            for round in 0..6 {
                tokio::time::sleep(step).await;
                if round < 3 { far.write_u8(0).await.unwrap() } else { _ = far.read_u8().await.unwrap() }
            }
            std::future::pending::<()>().await;
        };
        tokio::select! {
            () = progress.absent_for(timeout) => {}
            _ = async { tokio::join!(server, client) } => {}
        }
        assert_eq!(started_at.elapsed(), 6 * step + timeout);
    }

    #[test]
    fn only_a_timeout_is_silence_and_a_lost_node_is_never_the_fault_of_its_clients() {
        for (transport, kind, expected) in [
            (Transport::Web, io::ErrorKind::TimedOut, Disconnect::Silent),
            (Transport::H2, io::ErrorKind::HostUnreachable, Disconnect::Silent),
            (Transport::H2, io::ErrorKind::ConnectionReset, Disconnect::Closed),
            (Transport::Node, io::ErrorKind::TimedOut, Disconnect::Server),
            (Transport::Node, io::ErrorKind::ConnectionReset, Disconnect::Server),
        ] {
            let peer = PeerInfo::new(None, transport);
            let socket = WatchedSocket::new((), peer.clone());
            assert!(socket.record_error::<()>(Poll::Ready(Err(kind.into()))).is_ready());
            // The server's reaction to a broken connection does not change the cause.
            peer.record_disconnect(Disconnect::Server);
            assert_eq!(peer.disconnect.get(), expected, "{transport:?}, {kind}");
        }
    }
}
