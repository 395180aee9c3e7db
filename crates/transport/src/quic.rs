//! quinn's configuration for the server's endpoint.
//!
//! 0-RTT is off, because a replayed Publish would be a duplicate. Connection migration is on, so that a
//! consumer that changes networks keeps its streams and leases.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use bbq_http3::{ClosableCubic, udp};
use bbq_limits::threads::movable;
use bbq_limits::{WindowBounds, WindowPool};
use bbq_types::{MemoryBudget, cap};
use quinn::crypto::rustls::QuicServerConfig;
use quinn::{EndpointConfig, IdleTimeout, ServerConfig, TransportConfig, VarInt};
use quinn_proto::RandomConnectionIdGenerator;
use ring::hmac;
use serde::{Deserialize, Serialize};
use tokio_util::task::AbortOnDropHandle;

use crate::h3::liveness::Liveness;
use crate::icmp::IcmpSocket;
use crate::socket::{BindError, bind_udp};
use crate::tls::ServerIdentity;

/// The maximum number of unidirectional streams that a peer may open: the control stream, two QPACK streams,
/// and some spare ones (RFC 9114 §6.2).
const UNI_STREAMS_MAX: u32 = 8;

/// The receive window of an unauthenticated connection, in bytes. In fragments of one byte with gaps between
/// them, quinn needs about 30 times as much.
const UNAUTHENTICATED_WINDOW: u32 = 8 << 10;
/// The number of concurrent calls of an unauthenticated connection. A client's further calls wait for
/// MAX_STREAMS.
pub(super) const UNAUTHENTICATED_STREAMS: u32 = 8;

/// The bytes that quinn keeps for each waiting connection attempt, beyond its first packet.
const INCOMING_BUFFER_BYTES: u64 = 4 << 10;

const CONNECTION_ID_BYTES: usize = 8;
/// The minimum time between two stateless resets. After a restart all clients need one at once, and quinn's
/// default allows only 50 a second. A reset is smaller than the packet that it answers.
const RESET_INTERVAL_MIN: Duration = Duration::from_micros(10);

/// QUIC transport parameters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct QuicSettings {
    /// A connection is considered lost after this long without a packet, or after the client's idle timeout if
    /// shorter. A stream without a session then loses its messages, whereas a session keeps its messages until the
    /// leases expire. A larger value delays the redelivery for streams without a session.
    pub idle_timeout_ms: u64,
    /// How often an idle connection is pinged; keep the interval below a third of the idle timeout. A larger value
    /// saves packets, but a lossy path is more likely to time out.
    pub keep_alive_ms: u64,
    /// How often a client with an open call, such as a worker, is sent a datagram of 9 bytes. If the client's process
    /// is dead, the host answers with an ICMP error. A larger value saves packets, but a killed worker is noticed
    /// later.
    pub probe_interval_ms: u64,
    /// The receive window of a stream. Each stream may use this much memory.
    #[serde(skip)]
    pub stream_window_bytes: u32,
    /// The size up to which traffic grows the receive window of a connection.
    #[serde(skip)]
    pub connection_window_bytes: u32,
    /// The size up to which traffic grows the send window, which holds a connection's unacknowledged bytes.
    #[serde(skip)]
    pub send_window_bytes: u32,
    /// How many concurrent calls a connection can always make. The actual limit is up to a seventh higher.
    /// Raising it costs a task and its buffers for each call.
    #[serde(skip)]
    pub streams_max: u32,
    /// Size of the socket's send and receive buffers. Raising it costs kernel memory, once; the kernel may
    /// grant less (`net.core.rmem_max`, `net.core.wmem_max`).
    #[serde(skip)]
    pub socket_buffer_bytes: u32,
    /// How many connection attempts may wait to be accepted. Further ones are ignored, and retransmitted.
    #[serde(skip)]
    pub backlog: usize,
}

impl Default for QuicSettings {
    fn default() -> Self {
        Self {
            idle_timeout_ms: 10_000,
            keep_alive_ms: 3_000,
            probe_interval_ms: 700,
            stream_window_bytes: 1 << 20,
            connection_window_bytes: 16 << 20,
            send_window_bytes: 16 << 20,
            streams_max: 1024,
            socket_buffer_bytes: 4 << 20,
            backlog: 4096,
        }
    }
}

impl QuicSettings {
    /// Lowers the limits on memory to fit `budget`.
    pub fn fit(&mut self, budget: MemoryBudget) {
        cap(&mut self.stream_window_bytes, WindowPool::stream_window(budget));
        cap(&mut self.socket_buffer_bytes, budget.connections() / 24);
        cap(&mut self.backlog, budget.connections() / (64 << 10));
    }

    /// The bounds of an authenticated connection's window that grows up to `max`.
    pub(super) fn window_bounds(&self, max: u32) -> WindowBounds {
        let base = (self.stream_window_bytes / 4).clamp(2 * UNAUTHENTICATED_WINDOW, 64 << 10);
        WindowBounds { base: base.into(), max: max.into() }
    }

    /// The parameters that a connection has until it authenticates.
    fn transport_config(&self) -> TransportConfig {
        let mut transport = TransportConfig::default();
        // QUIC interprets zero as no timeout.
        let idle_timeout_ms = VarInt::from_u64(self.idle_timeout_ms.max(1)).unwrap_or(VarInt::MAX);
        transport
            .stream_receive_window(VarInt::from_u32(self.stream_window_bytes))
            .receive_window(VarInt::from_u32(UNAUTHENTICATED_WINDOW))
            .send_window(self.window_bounds(self.send_window_bytes).base)
            .max_concurrent_bidi_streams(quinn_stream_limit(self.streams_max.min(UNAUTHENTICATED_STREAMS)))
            .max_concurrent_uni_streams(VarInt::from_u32(UNI_STREAMS_MAX))
            .max_idle_timeout(Some(IdleTimeout::from(idle_timeout_ms)))
            .keep_alive_interval(Some(Duration::from_millis(self.keep_alive_ms.max(1))))
            .datagram_receive_buffer_size(None)
            .mtu_discovery_config(Some(udp::mtu_discovery()))
            .congestion_controller_factory(Arc::new(ClosableCubic))
            // Round-robin between streams. Otherwise a large response starves the connection's other calls.
            .send_fairness(true);
        transport
    }
}

/// The stream limit to give to quinn for `calls` concurrent calls.
///
/// quinn sends MAX_STREAMS only once more than an eighth of the limit has been freed. Without headroom, a
/// client with 1,000 subscriptions and a limit of 1,024 could make 24 more calls and then block forever.
pub(super) fn quinn_stream_limit(calls: u32) -> VarInt {
    VarInt::from_u32(calls.saturating_add(calls / 7))
}

/// The secret from which the tokens of stateless resets are derived (RFC 9000 §10.3). An endpoint can reset
/// the connections of an earlier one that had the same key. Whoever has the key can do so too.
pub struct ResetKey(pub [u8; 32]);

impl ResetKey {
    #[must_use]
    pub fn random() -> Self {
        Self(rand::random())
    }

    fn endpoint_config(&self) -> EndpointConfig {
        let mut config = EndpointConfig::new(Arc::new(hmac::Key::new(hmac::HMAC_SHA256, &self.0)));
        // quinn's default generator signs its ids with a key of its own, and ignores packets with other ids.
        config.cid_generator(|| Box::new(RandomConnectionIdGenerator::new(CONNECTION_ID_BYTES)));
        config.min_reset_interval(RESET_INTERVAL_MIN);
        config
    }
}

/// The server's QUIC endpoint, to pass to [`h3::serve`](crate::h3::serve).
#[derive(Debug)]
pub struct Endpoint {
    pub(super) quinn: quinn::Endpoint,
    pub(super) settings: QuicSettings,
    pub(super) liveness: Arc<Liveness>,
    pub(super) liveness_task: AbortOnDropHandle<()>,
}

impl Endpoint {
    /// The address of the socket.
    ///
    /// # Errors
    /// If `getsockname` fails.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.quinn.local_addr()
    }
}

/// Binds `address` and creates a QUIC endpoint on it. Must be called within a tokio runtime.
///
/// # Errors
/// See [`BindError`]. If the port is in use, the error names the address.
pub fn bind(
    address: SocketAddr,
    identity: &ServerIdentity,
    settings: &QuicSettings,
) -> Result<Endpoint, BindError> {
    endpoint(bind_udp(address)?, identity, settings, &ResetKey::random())
}

/// Creates a QUIC endpoint on a bound socket. Must be called within a tokio runtime.
pub fn endpoint(
    socket: UdpSocket,
    identity: &ServerIdentity,
    settings: &QuicSettings,
    reset_key: &ResetKey,
) -> Result<Endpoint, BindError> {
    let address = socket.local_addr().unwrap_or_else(|_| SocketAddr::from(([0, 0, 0, 0], 0)));
    let bind_error = |error: io::Error| BindError::new("UDP", address, error);
    socket.set_nonblocking(true).map_err(bind_error)?;

    let tls = identity.quic_config().map_err(|error| BindError::Tls(error.to_string()))?;
    let crypto = QuicServerConfig::try_from(tls).map_err(|error| BindError::Tls(error.to_string()))?;
    let mut config = ServerConfig::with_crypto(Arc::new(crypto));
    config.transport_config(Arc::new(settings.transport_config()));
    config.migration(true);
    config.max_incoming(settings.backlog).incoming_buffer_size(INCOMING_BUFFER_BYTES);
    let buffer_bytes = usize::try_from(settings.socket_buffer_bytes).unwrap_or(usize::MAX);
    udp::set_buffer_sizes(&socket, buffer_bytes);
    let socket = Arc::new(IcmpSocket::new(socket).map_err(bind_error)?);
    let spawn = |driver| drop(tokio::spawn(movable(driver)));
    let quinn = udp::endpoint_on(socket.clone(), reset_key.endpoint_config(), Some(config), spawn)
        .map_err(bind_error)?;
    let [keep_alive, probe_interval] =
        [settings.keep_alive_ms, settings.probe_interval_ms].map(Duration::from_millis);
    let liveness = Arc::new(Liveness::new(socket, keep_alive, probe_interval));
    let liveness_task = AbortOnDropHandle::new(tokio::spawn(Arc::clone(&liveness).run()));
    Ok(Endpoint { quinn, settings: settings.clone(), liveness, liveness_task })
}
