//! The server's UDP socket, which also reports ICMP "port unreachable" errors where the platform can.
//!
//! A killed QUIC client sends nothing, so its kernel's ICMP error is the only sign that it is dead and not
//! just silent. This module only reports the errors, to the connections that ask. They are not authenticated,
//! but an error quotes the datagram that caused it, and a forger off the path cannot know a [`Probe`].
//!
//! Invariants, which quinn's own socket would break once `IP_RECVERR` is on:
//! - The error queue is always being read, because it takes its space from the receive buffer.
//! - An error about one peer does not cost another peer a packet, although it fails the next send or receive.
//! - A full send buffer causes no busy loop, although tokio reports the socket as writable for ever after its
//!   first error.

use std::collections::HashMap;
use std::io::{self, IoSliceMut};
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bbq_os::platform;
use quinn::udp::{RecvMeta, Transmit, UdpSocketState};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::sync::watch;
use tokio::time::{Sleep, sleep};

/// How often a failed send is repeated. Each pending error fails only one attempt.
const SEND_RETRIES: usize = 3;
/// How long a connection waits when the send buffer is full.
const SEND_PAUSE: Duration = Duration::from_millis(1);
/// The maximum number of queued errors that [`PortWatch::take_unreachable`] reads itself.
const ERRORS_READ_MAX: usize = 1024;

/// An address in the form that compares equal whether or not it is IPv4-mapped.
type PeerKey = (IpAddr, u16);

fn peer_key(address: SocketAddr) -> PeerKey {
    (address.ip().to_canonical(), address.port())
}

/// The payload of a probe: a zero, which starts no QUIC packet, and eight random bytes. It is too short to
/// provoke a stateless reset.
type ProbeToken = [u8; 9];

/// A datagram that provokes an error if a port is closed. An open port discards it.
#[derive(Debug)]
pub(super) struct Probe {
    destination: SocketAddr,
    src_ip: Option<IpAddr>,
    token: ProbeToken,
}

impl Probe {
    pub(super) fn destination(&self) -> SocketAddr {
        self.destination
    }
}

/// A "port unreachable" error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum IcmpError {
    /// It comes from the peer's own address and quotes a probe, so its sender has seen that probe.
    Verified,
    /// It answers another packet, quotes too little, comes from a firewall on the path, or is forged.
    Unverified,
}

#[derive(Debug)]
struct WatchedPeer {
    token: ProbeToken,
    /// Changes with every error, and counts the verified ones.
    verified_errors: watch::Sender<u64>,
}

impl WatchedPeer {
    fn new() -> Self {
        let mut token: ProbeToken = rand::random();
        token[0] = 0;
        Self { token, verified_errors: watch::Sender::new(0) }
    }
}

#[derive(Debug)]
pub(super) struct IcmpSocket {
    io: UdpSocket,
    state: UdpSocketState,
    /// Set when a send would block, until a connection has paused for it.
    is_full: AtomicBool,
    /// The watched peers. Errors about other addresses are discarded, so a flood costs no memory.
    watched: Mutex<HashMap<PeerKey, WatchedPeer>>,
}

impl IcmpSocket {
    /// Must be called within a tokio runtime, and the caller must run [`Self::read_errors`].
    pub(super) fn new(socket: std::net::UdpSocket) -> io::Result<Self> {
        if let Err(error) = platform::enable_icmp_errors(&socket) {
            tracing::warn!(
                %error,
                "cannot receive ICMP errors; the messages of a killed HTTP/3 worker will wait for their leases"
            );
        }
        Ok(Self {
            state: UdpSocketState::new((&socket).into())?,
            io: UdpSocket::from_std(socket)?,
            is_full: AtomicBool::new(false),
            watched: Mutex::default(),
        })
    }

    /// Reads the error queue until it is dropped, or until the queue cannot be read.
    pub(super) async fn read_errors(self: Arc<Self>) {
        while self.io.async_io(Interest::ERROR, || self.read_error()).await.is_ok() {}
    }

    /// Reads one error, and notifies its peer's watchers if it is "port unreachable". Other errors, such as
    /// "host unreachable", say nothing about the peer's process.
    fn read_error(&self) -> io::Result<()> {
        // Locked first, so that an error is always either queued or visible to its watchers.
        let watched = self.lock_watched();
        let mut quoted = ProbeToken::default();
        let Some(error) = platform::read_icmp_error(&self.io, &mut quoted)? else { return Ok(()) };
        let key = peer_key(error.destination);
        if let Some(peer) = watched.get(&key) {
            let is_verified = quoted == peer.token && error.reporter == Some(key.0);
            peer.verified_errors.send_modify(|count| *count += u64::from(is_verified));
        }
        Ok(())
    }

    /// Starts to watch for errors about packets that were sent to `address`.
    pub(super) fn watch(self: &Arc<Self>, address: SocketAddr) -> PortWatch {
        let mut watched = self.lock_watched();
        let peer = watched.entry(peer_key(address)).or_insert_with(WatchedPeer::new);
        let token = peer.token;
        let errors = peer.verified_errors.subscribe();
        let verified_seen = *errors.borrow();
        PortWatch { socket: Arc::clone(self), address, token, errors, verified_seen }
    }

    pub(super) fn send_probe(&self, probe: &Probe) {
        let &Probe { destination, src_ip, ref token } = probe;
        _ = self.try_send(&Transmit { destination, ecn: None, contents: token, segment_size: None, src_ip });
    }

    fn lock_watched(&self) -> MutexGuard<'_, HashMap<PeerKey, WatchedPeer>> {
        self.watched.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Reports the "port unreachable" errors about one address.
pub(super) struct PortWatch {
    socket: Arc<IcmpSocket>,
    address: SocketAddr,
    token: ProbeToken,
    errors: watch::Receiver<u64>,
    verified_seen: u64,
}

impl PortWatch {
    /// Waits for the next error. Of several that have arrived, it reports the most credible. Cancel safe.
    pub(super) async fn unreachable(&mut self) -> IcmpError {
        // The sender lives as long as it has a receiver.
        _ = self.errors.changed().await;
        let verified = *self.errors.borrow_and_update();
        if std::mem::replace(&mut self.verified_seen, verified) < verified {
            IcmpError::Verified
        } else {
            IcmpError::Unverified
        }
    }

    /// Whether an error has arrived since the last one that was reported, even if it is still queued.
    pub(super) fn take_unreachable(&mut self) -> bool {
        _ = (0..ERRORS_READ_MAX).try_for_each(|_| self.socket.read_error());
        self.errors.borrow_and_update().has_changed()
    }

    /// The probe whose errors count as verified. `src_ip` is the server's address that the client uses.
    pub(super) fn probe(&self, src_ip: Option<IpAddr>) -> Probe {
        Probe { destination: self.address, src_ip, token: self.token }
    }
}

impl Drop for PortWatch {
    fn drop(&mut self) {
        let mut watched = self.socket.lock_watched();
        let key = peer_key(self.address);
        // Unsubscribe under the lock. Otherwise the last two watchers could each leave the entry to the
        // other.
        self.errors = watch::channel(0).1;
        if watched.get(&key).is_some_and(|peer| peer.verified_errors.is_closed()) {
            watched.remove(&key);
        }
    }
}

impl AsyncUdpSocket for IcmpSocket {
    /// Fails only with `WouldBlock`. A packet that cannot be sent counts as lost, and QUIC resends its data.
    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        for _ in 0..SEND_RETRIES {
            match self.state.try_send((&self.io).into(), transmit) {
                Ok(()) => return Ok(()),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(_) => {}
            }
        }
        // Unlike `try_send`, this logs other errors and then ignores them.
        let sent = self.state.send((&self.io).into(), transmit);
        sent.inspect_err(|_| self.is_full.store(true, Ordering::Relaxed))
    }

    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(SendPoller { socket: self, pause: None })
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        loop {
            ready!(self.io.poll_recv_ready(cx))?;
            let receive = || self.state.recv((&self.io).into(), buffers, meta);
            // An error is either `WouldBlock` or about an earlier send. It would stop quinn's endpoint.
            if let Ok(count) = self.io.try_io(Interest::READABLE, receive) {
                return Poll::Ready(Ok(count));
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.io.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.state.max_gso_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.state.gro_segments()
    }

    fn may_fragment(&self) -> bool {
        self.state.may_fragment()
    }
}

/// Makes a connection pause after a send that would block.
#[derive(Debug)]
struct SendPoller {
    socket: Arc<IcmpSocket>,
    pause: Option<Pin<Box<Sleep>>>,
}

impl UdpPoller for SendPoller {
    fn poll_writable(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.pause.is_none() && self.socket.is_full.load(Ordering::Relaxed) {
            self.socket.is_full.store(false, Ordering::Relaxed);
            self.pause = Some(Box::pin(sleep(SEND_PAUSE)));
        }
        if let Some(pause) = &mut self.pause {
            ready!(pause.as_mut().poll(cx));
            self.pause = None;
        }
        Poll::Ready(Ok(()))
    }
}

// Only Linux reports the errors.
#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use std::future::poll_fn;

    use tokio::time::timeout;

    use super::super::socket::bind_udp;
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(60);

    fn server(address: &str) -> Option<Arc<IcmpSocket>> {
        Some(Arc::new(IcmpSocket::new(bind_udp(address.parse().unwrap()).ok()?).unwrap()))
    }

    /// A port that stays reserved, but refuses the server's packets because it is connected elsewhere.
    fn closed_port(ip: &str) -> Option<std::net::UdpSocket> {
        let socket = std::net::UdpSocket::bind((ip, 0)).ok()?;
        socket.connect((ip, 9)).ok()?;
        Some(socket)
    }

    #[tokio::test]
    async fn a_closed_port_is_reported_to_its_watchers_only() {
        for (listen, ip) in [("127.0.0.1:0", "127.0.0.1"), ("[::]:0", "::1"), ("[::]:0", "::ffff:127.0.0.1")]
        {
            let (Some(socket), Some(closed)) = (server(listen), closed_port(ip)) else {
                assert!(ip.contains(':'), "only IPv6 may be unavailable");
                continue;
            };
            let reader = tokio::spawn(Arc::clone(&socket).read_errors());
            let open = std::net::UdpSocket::bind((ip, 0)).unwrap();
            let mut watches = [&open, &closed, &closed].map(|peer| socket.watch(peer.local_addr().unwrap()));
            socket.send_probe(&watches[0].probe(None));
            socket.send_probe(&watches[1].probe(None));
            assert_eq!(timeout(TIMEOUT, watches[2].unreachable()).await.expect(ip), IcmpError::Verified);
            assert_eq!(watches.each_mut().map(PortWatch::take_unreachable), [false, true, false], "{ip}");
            drop(watches);
            assert!(socket.lock_watched().is_empty());
            reader.abort();
        }
    }

    #[tokio::test]
    async fn an_error_that_quotes_no_probe_is_unverified() {
        let socket = server("127.0.0.1:0").unwrap();
        let closed = closed_port("127.0.0.1").unwrap();
        let reader = tokio::spawn(Arc::clone(&socket).read_errors());
        let mut watch = socket.watch(closed.local_addr().unwrap());
        socket.send_probe(&Probe { token: ProbeToken::default(), ..watch.probe(None) });
        assert_eq!(timeout(TIMEOUT, watch.unreachable()).await.unwrap(), IcmpError::Unverified);
        socket.send_probe(&watch.probe(None));
        assert_eq!(timeout(TIMEOUT, watch.unreachable()).await.unwrap(), IcmpError::Verified);
        reader.abort();
    }

    #[tokio::test]
    async fn a_pending_error_costs_other_peers_no_packet() {
        let socket = server("127.0.0.1:0").unwrap();
        let closed = closed_port("127.0.0.1").unwrap();
        let live = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let dead_peer = socket.watch(closed.local_addr().unwrap());
        let live_peer = socket.watch(live.local_addr().unwrap());
        let mut buffer = [0; 16];
        socket.send_probe(&dead_peer.probe(None));
        socket.send_probe(&live_peer.probe(None));
        assert_eq!(timeout(TIMEOUT, live.recv(&mut buffer)).await.unwrap().unwrap(), 9);

        socket.send_probe(&dead_peer.probe(None));
        live.send_to(b"hello", socket.local_addr().unwrap()).await.unwrap();
        let mut meta = [RecvMeta::default()];
        let received = poll_fn(|cx| socket.poll_recv(cx, &mut [IoSliceMut::new(&mut buffer)], &mut meta));
        assert_eq!(timeout(TIMEOUT, received).await.unwrap().unwrap(), 1);
        assert_eq!(&buffer[..meta[0].len], b"hello");
    }

    #[tokio::test(start_paused = true)]
    async fn a_full_send_buffer_pauses_the_connection() {
        let socket = server("127.0.0.1:0").unwrap();
        let mut poller = Arc::clone(&socket).create_io_poller();
        let started_at = tokio::time::Instant::now();
        socket.is_full.store(true, Ordering::Relaxed);
        for _ in 0..2 {
            poll_fn(|cx| poller.as_mut().poll_writable(cx)).await.unwrap();
            assert_eq!(started_at.elapsed(), SEND_PAUSE);
        }
    }
}
