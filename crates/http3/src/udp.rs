//! QUIC endpoints that use packets as large as the path allows.
//!
//! Loopback and jumbo frames carry more than Ethernet's 1,500 bytes, and larger packets cost less CPU per
//! byte. quinn discovers the path MTU (RFC 9000 §14.3) and falls back to small packets when large ones are
//! lost. The `black_hole` module keeps that quick.

use std::io::{self, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;

use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncTimer, TokioRuntime, UdpPoller};
use quinn::{AsyncUdpSocket, Endpoint, EndpointConfig, MtuDiscoveryConfig, Runtime, ServerConfig};
use socket2::SockRef;

use crate::burst::{Outlet, SEND_BYTES_MAX, in_bursts};

/// The packet size that every path must carry (RFC 9000 §14), and that quinn falls back to.
pub(crate) const PACKET_BYTES_MIN: u16 = 1_200;
/// The largest QUIC packet: the UDP payload of a 9,000-byte jumbo frame over IPv6.
const PACKET_BYTES_MAX: u16 = 8_952;
/// The number of packets that each of quinn's 32 receive buffers is sized for. The default of 64 would waste
/// memory with jumbo packets, because the kernel coalesces at most 64 KiB per read (GRO).
const RECEIVE_SEGMENTS_MAX: usize = 8;

/// One of quinn's tasks, which drives an endpoint or a connection.
pub type Driver = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Path MTU discovery that probes up to jumbo frames.
pub fn mtu_discovery() -> MtuDiscoveryConfig {
    let mut mtu_discovery = MtuDiscoveryConfig::default();
    mtu_discovery.upper_bound(PACKET_BYTES_MAX);
    mtu_discovery
}

/// Creates an endpoint whose socket buffers each hold `buffer_bytes`. Must be called within a tokio runtime.
pub fn endpoint(
    socket: UdpSocket,
    buffer_bytes: usize,
    server: Option<ServerConfig>,
) -> io::Result<Endpoint> {
    set_buffer_sizes(&socket, buffer_bytes);
    endpoint_on(TokioRuntime.wrap_udp_socket(socket)?, EndpointConfig::default(), server, spawn_here)
}

pub(crate) fn spawn_here(driver: Driver) {
    tokio::spawn(driver);
}

/// Asks for send and receive buffers of `buffer_bytes` each.
pub fn set_buffer_sizes(socket: &UdpSocket, buffer_bytes: usize) {
    let socket_ref = SockRef::from(socket);
    // The kernel may grant less, which only costs throughput.
    let _ = socket_ref.set_recv_buffer_size(buffer_bytes);
    let _ = socket_ref.set_send_buffer_size(buffer_bytes);
}

/// Creates an endpoint on the caller's own socket implementation. Must be called within a tokio runtime.
pub fn endpoint_on(
    socket: Arc<dyn AsyncUdpSocket>,
    mut config: EndpointConfig,
    server: Option<ServerConfig>,
    spawn: fn(Driver),
) -> io::Result<Endpoint> {
    config.max_udp_payload_size(PACKET_BYTES_MAX).map_err(io::Error::other)?;
    let socket = Socket { outlet: Outlet::new(Arc::clone(&socket)), inner: socket };
    Endpoint::new_with_abstract_socket(config, server, Arc::new(socket), Arc::new(BurstRuntime { spawn }))
}

/// quinn's tokio runtime, with every driver task wrapped in [`in_bursts`].
#[derive(Debug)]
struct BurstRuntime {
    spawn: fn(Driver),
}

impl Runtime for BurstRuntime {
    fn spawn(&self, driver: Driver) {
        (self.spawn)(Box::pin(in_bursts(driver)));
    }

    fn new_timer(&self, at: Instant) -> Pin<Box<dyn AsyncTimer>> {
        TokioRuntime.new_timer(at)
    }

    fn wrap_udp_socket(&self, socket: UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        TokioRuntime.wrap_udp_socket(socket)
    }

    fn now(&self) -> Instant {
        TokioRuntime.now()
    }
}

/// quinn's socket, limited to `SEND_BYTES_MAX` and `RECEIVE_SEGMENTS_MAX`.
#[derive(Debug)]
struct Socket {
    inner: Arc<dyn AsyncUdpSocket>,
    outlet: Arc<Outlet>,
}

impl AsyncUdpSocket for Socket {
    /// Sends `transmit` in chunks of at most `SEND_BYTES_MAX`. If the socket would block after the first
    /// chunk, quinn resends everything. The peer drops the duplicates.
    ///
    /// A small last packet is sent by itself. Kernels and routers drop a batch as a whole if its packets
    /// exceed the MTU, and quinn rules out a black hole whenever a small packet is among the lost ones.
    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let Some(packet_bytes) = transmit.segment_size else { return self.outlet.send(transmit) };
        let last_bytes = transmit.contents.len() % packet_bytes;
        let is_last_small = (last_bytes..packet_bytes).contains(&usize::from(PACKET_BYTES_MIN));
        let (batch, small) =
            transmit.contents.split_at(transmit.contents.len() - if is_last_small { last_bytes } else { 0 });
        let chunk_bytes = SEND_BYTES_MAX / packet_bytes * packet_bytes;
        for contents in batch.chunks(chunk_bytes) {
            self.outlet.send(&Transmit { contents, ..transmit.clone() })?;
        }
        if !small.is_empty() {
            self.outlet.send(&Transmit { contents: small, segment_size: None, ..transmit.clone() })?;
        }
        Ok(())
    }

    fn max_receive_segments(&self) -> usize {
        self.inner.max_receive_segments().min(RECEIVE_SEGMENTS_MAX)
    }

    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Arc::clone(&self.inner).create_io_poller()
    }

    fn max_transmit_segments(&self) -> usize {
        self.inner.max_transmit_segments()
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        self.inner.poll_recv(cx, buffers, meta)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.inner.local_addr()
    }

    fn may_fragment(&self) -> bool {
        self.inner.may_fragment()
    }
}
