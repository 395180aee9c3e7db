//! Finds out how a QUIC connection ends: whether the client closed it, is dead, or is only silent.
//!
//! A client is dead if its port is unreachable. ICMP errors can be forged, and also follow a NAT rebinding,
//! so one counts only if the client has sent nothing since, and has missed a ping or timed out.
//!
//! Invariant: an ICMP error has no effect on a client that answers pings.

use std::sync::Arc;
use std::time::Duration;

use quinn::{Connection, ConnectionError};
use tokio::time::{Instant, sleep_until, timeout};

use crate::disconnect::Disconnect;
use crate::transport::icmp::{IcmpSocket, PortWatch};

/// How often the connection's packet counter and address are sampled.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// How long the reply to a ping may take, in addition to [`ROUND_TRIPS`].
const PING_MARGIN: Duration = Duration::from_millis(500);
/// How many round trips a reply or an ICMP error may take.
const ROUND_TRIPS: u32 = 3;

/// How many probes are sent after a timeout. One may be lost.
const PROBES: usize = 2;
/// The bounds of the wait after each probe. The connection's calls are dropped only afterwards.
const PROBE_WAIT_MIN: Duration = Duration::from_millis(100);
const PROBE_WAIT_MAX: Duration = Duration::from_millis(500);

/// Watches the clients of one endpoint.
#[derive(Debug)]
pub(in crate::transport) struct Liveness {
    pub(in crate::transport) socket: Arc<IcmpSocket>,
    /// How long a connection is idle before quinn pings the client.
    pub(in crate::transport) keep_alive: Duration,
}

impl Liveness {
    /// Waits until the connection has ended or its client is dead. In the latter case the caller must close
    /// it.
    pub(super) async fn until_lost(&self, connection: &Connection) -> Disconnect {
        let mut path = Path::new(connection, &self.socket);
        let mut closed = std::pin::pin!(connection.closed());
        loop {
            let ping_timeout = self.keep_alive + PING_MARGIN + ROUND_TRIPS * connection.rtt();
            let dead_at = path.is_unreachable.then(|| path.heard_at + ping_timeout);
            if dead_at.is_some_and(|dead_at| dead_at <= Instant::now()) {
                return Disconnect::Closed;
            }
            let is_unreachable = tokio::select! {
                error = &mut closed => return match error {
                    ConnectionError::TimedOut => path.classify_timeout().await,
                    _ => Disconnect::Closed,
                },
                () = path.port.unreachable() => true,
                () = sleep_until(dead_at.unwrap_or_else(|| Instant::now() + SAMPLE_INTERVAL)) => false,
            };
            path.sample(is_unreachable);
        }
    }
}

/// The liveness of the client's current address.
struct Path<'a> {
    connection: &'a Connection,
    socket: &'a Arc<IcmpSocket>,
    port: PortWatch,
    /// The number of datagrams received by the last sample.
    received: u64,
    /// The time of the last sample that found a new datagram.
    heard_at: Instant,
    /// Whether the port has been reported unreachable since then.
    is_unreachable: bool,
}

impl<'a> Path<'a> {
    fn new(connection: &'a Connection, socket: &'a Arc<IcmpSocket>) -> Self {
        Self {
            connection,
            socket,
            port: socket.watch(connection.remote_address()),
            received: connection.stats().udp_rx.datagrams,
            heard_at: Instant::now(),
            is_unreachable: false,
        }
    }

    /// `is_unreachable` says whether an ICMP error has just arrived.
    fn sample(&mut self, is_unreachable: bool) {
        if self.connection.remote_address() != self.port.address() {
            *self = Self::new(self.connection, self.socket);
            return;
        }
        let received = self.connection.stats().udp_rx.datagrams;
        if received != self.received {
            (self.received, self.heard_at, self.is_unreachable) = (received, Instant::now(), false);
        }
        self.is_unreachable |= is_unreachable;
    }

    /// Probes the port of a client that timed out. The client may have negotiated an idle timeout shorter
    /// than `keep_alive`, and then the server has sent nothing that could have caused an ICMP error.
    async fn classify_timeout(&mut self) -> Disconnect {
        self.sample(false);
        if self.is_unreachable {
            return Disconnect::Closed;
        }
        let wait = (ROUND_TRIPS * self.connection.rtt()).clamp(PROBE_WAIT_MIN, PROBE_WAIT_MAX);
        for _ in 0..PROBES {
            self.port.probe(self.connection.local_ip());
            if timeout(wait, self.port.unreachable()).await.is_ok() || self.port.take_unreachable() {
                return Disconnect::Closed;
            }
        }
        Disconnect::Silent
    }
}
