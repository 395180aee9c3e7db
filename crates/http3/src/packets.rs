//! The size of QUIC's packets: as large as the path takes.
//!
//! Loopback and jumbo frames take larger ones than Ethernet's 1,500 bytes, and bodies then need less CPU. quinn finds out what a
//! path takes, and goes back to small packets when large ones get lost.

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

/// The UDP payload of a 9,000-byte jumbo frame over IPv6.
const PACKET_MAX: u16 = 8_952;
/// The kernel refuses to send more at once, and quinn takes what was refused for sent.
const SEND_MAX: usize = 65_507;
/// The kernel hands over at most 64 KiB at once. quinn would keep room for 64 large packets, 32 times.
const PACKETS_RECEIVED_AT_ONCE: usize = 8;

pub fn discovery() -> MtuDiscoveryConfig {
    let mut discovery = MtuDiscoveryConfig::default();
    discovery.upper_bound(PACKET_MAX);
    discovery
}

/// Makes an endpoint whose socket has buffers of `buffer` bytes. Must be called within a tokio runtime.
pub fn endpoint(socket: UdpSocket, buffer: usize, server: Option<ServerConfig>) -> io::Result<Endpoint> {
    let kernel = SockRef::from(&socket);
    // The kernel caps what it grants; less is slower, not wrong.
    let _ = kernel.set_recv_buffer_size(buffer);
    let _ = kernel.set_send_buffer_size(buffer);
    let mut config = EndpointConfig::default();
    config.max_udp_payload_size(PACKET_MAX).map_err(io::Error::other)?;
    let socket = Arc::new(Socket(TokioRuntime.wrap_udp_socket(socket)?));
    Endpoint::new_with_abstract_socket(config, server, socket, Arc::new(GatheringRuntime))
}

#[derive(Debug)]
struct GatheringRuntime;

impl Runtime for GatheringRuntime {
    fn spawn(&self, task: Pin<Box<dyn Future<Output = ()> + Send>>) {
        tokio::spawn(crate::gather::gathering(task));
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

/// quinn's own socket, with our bounds.
#[derive(Debug)]
struct Socket(Arc<dyn AsyncUdpSocket>);

impl AsyncUdpSocket for Socket {
    /// When the kernel has no more room after the first part, quinn sends all of it again. The peer ignores what it has.
    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let packet = transmit.segment_size.unwrap_or(SEND_MAX);
        for contents in transmit.contents.chunks(SEND_MAX / packet * packet) {
            self.0.try_send(&Transmit { contents, ..transmit.clone() })?;
        }
        Ok(())
    }

    fn max_receive_segments(&self) -> usize {
        self.0.max_receive_segments().min(PACKETS_RECEIVED_AT_ONCE)
    }

    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Arc::clone(&self.0).create_io_poller()
    }

    fn max_transmit_segments(&self) -> usize {
        self.0.max_transmit_segments()
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        self.0.poll_recv(cx, buffers, meta)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }

    fn may_fragment(&self) -> bool {
        self.0.may_fragment()
    }
}
