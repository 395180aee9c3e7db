//! The limits and timeouts of the HTTP/2 listeners.

use bbq_limits::WindowPool;
use bbq_types::{MemoryBudget, cap};
use serde::{Deserialize, Serialize};

use crate::early_cancels::CancelRate;
use crate::{ConnectionSlots, unauthenticated};

/// Limits and timeouts of HTTP/2 connections.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct H2Settings {
    /// The maximum number of connections whose ClientHello or plaintext preface has not arrived, capped at
    /// half of the slots for all connections.
    #[serde(skip)]
    pub handshakes_max: usize,
    /// The maximum number of connections that are past that stage, but have not authenticated.
    #[serde(skip)]
    pub unauthenticated_max: usize,
    /// How long a connection may stay without an authenticated call before it is drained.
    #[serde(skip)]
    pub authentication_timeout_ms: u64,
    /// How long TLS and the HTTP/2 preface may take. Raising it lets stalled handshakes hold their slot
    /// longer.
    #[serde(skip)]
    pub handshake_timeout_ms: u64,
    /// How long a program's HTTP/1.1 connection may be idle.
    #[serde(skip)]
    pub http1_idle_ms: u64,
    /// How often an idle connection is pinged. A larger value delays the detection of a silent client.
    pub keep_alive_ms: u64,
    /// How long to wait for a ping's reply while no data moves. A worker without a session may be busy, so the
    /// worker's host only has to acknowledge TCP in this time. After the timeout, such a worker loses its messages,
    /// whereas a session keeps its messages until the leases expire. A larger value delays the detection of a lost
    /// host.
    pub keep_alive_timeout_ms: u64,
    /// The receive window of a stream. Each stream may use this much memory.
    #[serde(skip)]
    pub stream_window_bytes: u32,
    /// The size up to which traffic grows the receive window of a connection.
    #[serde(skip)]
    pub connection_window_bytes: u32,
    /// The maximum number of concurrent calls per connection. Each call costs a task and its buffers.
    #[serde(skip)]
    pub streams_max: u32,
    /// How many calls without a token a connection may cancel in a burst, each within a second of its start, before
    /// it takes no further calls. Raising the limit lets a client waste more of the server's work.
    #[serde(skip)]
    pub early_cancels_burst: u32,
    /// The rate at which `early_cancels_burst` refills.
    #[serde(skip)]
    pub early_cancels_per_second: u32,
    /// The send buffer of a stream. Each stream may use this much memory.
    #[serde(skip)]
    pub send_buffer_bytes: usize,
    /// How long calls in flight may take to finish when the server drains. A larger value delays the exit.
    #[serde(skip)]
    pub drain_ms: u64,
    /// Whether a connection carries the calls of many clients, so that no caller is charged for its stream table.
    #[serde(skip)]
    pub is_shared: bool,
}

impl Default for H2Settings {
    fn default() -> Self {
        Self {
            handshakes_max: 2048,
            unauthenticated_max: 512,
            authentication_timeout_ms: 20_000,
            handshake_timeout_ms: 10_000,
            http1_idle_ms: 620_000,
            keep_alive_ms: 3_000,
            keep_alive_timeout_ms: 7_000,
            stream_window_bytes: 1 << 20,
            connection_window_bytes: 16 << 20,
            streams_max: 1024,
            early_cancels_burst: CancelRate::DEFAULT.burst,
            early_cancels_per_second: CancelRate::DEFAULT.per_second,
            send_buffer_bytes: 1 << 20,
            drain_ms: 10_000,
            is_shared: false,
        }
    }
}

impl H2Settings {
    /// Sizes the limits on memory for `budget`.
    pub fn fit(&mut self, budget: MemoryBudget) {
        cap(&mut self.unauthenticated_max, unauthenticated::connections_max(budget));
        cap(&mut self.handshakes_max, 4 * unauthenticated::connections_max(budget));
        cap(&mut self.stream_window_bytes, WindowPool::stream_window(budget));
        cap(&mut self.send_buffer_bytes, WindowPool::stream_window(budget));
    }

    /// The settings for connections that carry the calls of many clients. One client's cancels or bursts must not
    /// end such a connection.
    #[must_use]
    pub fn for_shared_connections(self) -> Self {
        Self { early_cancels_burst: u32::MAX, early_cancels_per_second: u32::MAX, is_shared: true, ..self }
    }

    /// How many connections may be in the first stage of their handshake. They must not crowd out the others.
    pub(crate) fn first_stage_max(&self, slots: &ConnectionSlots) -> usize {
        self.handshakes_max.min(slots.capacity().div_ceil(2))
    }
}
