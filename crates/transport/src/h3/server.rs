//! The settings of the HTTP/3 listener, and the state that its connections share.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use bbq_limits::FairSemaphore;
use bbq_types::{MemoryBudget, Owner, cap};
use tokio_util::task::AbortOnDropHandle;

use super::liveness::Liveness;
use crate::ListenerEnv;
use crate::early_cancels::CancelRate;
use crate::quic::QuicSettings;
use crate::tls::ServerIdentity;
use crate::unauthenticated::{self, UnauthenticatedSlots};

/// The largest header section, encoded or decoded. gRPC implementations accept 8 to 16 KiB by default.
pub(super) const HEADER_BYTES_MAX: u64 = 16 * 1024;

/// Limits and timeouts of HTTP/3 connections.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct H3Settings {
    /// The maximum number of connections that have not authenticated, handshakes included.
    pub unauthenticated_max: usize,
    /// The memory for the tasks and headers of all streams beyond the first few of each connection, in bytes
    /// (shared). It bounds the streams that do not count as calls: those whose headers are unfinished, and
    /// those whose rejection is not read.
    pub stream_bytes: u64,
    /// How long a connection may stay without an authenticated call before it is drained.
    pub authentication_timeout_ms: u64,
    /// The number of pending handshakes at which new clients must validate their address with a Retry packet.
    /// Raising it saves clients a round trip under load, but lets a flood from spoofed addresses start more
    /// handshakes.
    pub half_open_max: usize,
    /// How long a handshake may take. Raising it lets stalled handshakes hold their slot longer.
    pub handshake_timeout_ms: u64,
    /// How long a request's headers may take to arrive. Raising it lets idle streams stay open longer.
    pub header_timeout_ms: u64,
    /// How many calls without a token a connection may cancel in a burst, each within a second of its start, before
    /// it takes no further calls. Raising the limit lets a client waste more of the server's work.
    pub early_cancels_burst: u32,
    /// The rate at which `early_cancels_burst` refills.
    pub early_cancels_per_second: u32,
    /// How long calls in flight may take to finish when the server drains. Raising it delays the exit.
    pub drain_ms: u64,
}

impl Default for H3Settings {
    fn default() -> Self {
        Self {
            unauthenticated_max: 512,
            stream_bytes: 256 << 20,
            authentication_timeout_ms: 20_000,
            half_open_max: 64,
            handshake_timeout_ms: 10_000,
            header_timeout_ms: 10_000,
            early_cancels_burst: CancelRate::DEFAULT.burst,
            early_cancels_per_second: CancelRate::DEFAULT.per_second,
            drain_ms: 10_000,
        }
    }
}

impl H3Settings {
    /// Sizes the limits on memory for `budget`.
    pub fn fit(&mut self, budget: MemoryBudget) {
        cap(&mut self.unauthenticated_max, unauthenticated::connections_max(budget));
        // Above the limit on calls, whose error is more helpful than a reset.
        cap(&mut self.stream_bytes, budget.connections() / 2 * 3);
        cap(&mut self.half_open_max, unauthenticated::connections_max(budget) / 4);
    }
}

pub(super) struct H3Server {
    pub(super) identity: ServerIdentity,
    pub(super) settings: H3Settings,
    pub(super) env: ListenerEnv,
    pub(super) quic: QuicSettings,
    pub(super) unauthenticated: UnauthenticatedSlots,
    pub(super) stream_bytes: FairSemaphore<Owner>,
    pub(super) half_open: AtomicUsize,
    pub(super) liveness: Arc<Liveness>,
    pub(super) _liveness_task: AbortOnDropHandle<()>,
}
