//! Listeners and TLS: serves any tower service as gRPC over HTTP/3 and HTTP/2. Nothing here knows about
//! queues.
//!
//! Invariants:
//! - When a client cancels a call or disconnects, the handler's future and the response body are dropped
//!   immediately, even if the call is idle. That is how the layers above learn that a stream has ended, and
//!   [`PeerInfo::disconnect`] tells them why.
//! - A truncated request body never looks complete.
//! - Every client connection runs in a task that the graceful shutdown ([`Drain`]) waits for.
//! - Every buffer, queue and wait is bounded.
//!
//! | module | contents |
//! |---|---|
//! | [`socket`] | binding UDP and TCP to one port number |
//! | `accept` | the accept loop of all TCP and Unix listeners |
//! | [`tls`] | certificates: generating, loading, reloading, verifying clients |
//! | [`quic`] | quinn's configuration |
//! | `icmp` | the UDP socket, which also reports that a client's port is closed |
//! | `tcp_liveness` | whether a TCP connection was closed or timed out |
//! | [`h3`] | gRPC over HTTP/3 |
//! | [`h2`] | gRPC over HTTP/2 |
//! | [`nodes`] | connections between the nodes of a cluster |
//! | [`gateway`] | HTTP/1.1 for the main port, the web UI and the SQS endpoint |
//! | `discard` | reading the rest of a refused request |
//! | [`http1`] | HTTP/1.1 for metrics and health checks |
//! | [`body`] | wrappers that tie a guard to the lifetime of a call |
//! | [`descriptors`] | the file descriptor budget |
//! | [`drain`] | graceful shutdown |
//! | [`peer`] | the caller's address and certificate |
//! | [`origin`] | the original caller behind a proxy or another node |
//! | `slots` | connection limits and eviction |
//! | `unauthenticated` | limits on connections that have not authenticated |
//! | [`early_cancels`] | limits on calls that are cancelled as soon as they start |
//! | [`observer`] | connection and stream counts, for metrics |

mod accept;
pub mod body;
pub mod descriptors;
mod discard;
pub mod drain;
pub mod early_cancels;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
pub mod gateway;
mod grpc;
pub mod h2;
pub mod h3;
pub mod http1;
mod icmp;
pub mod nodes;
pub mod observer;
pub mod origin;
pub mod peer;
pub mod quic;
mod slots;
pub mod socket;
mod tcp_liveness;
pub mod tls;
mod unauthenticated;

use std::sync::Arc;

pub use bbq_limits::{StreamPool, WindowPool};
pub use drain::{Drain, FinishSignal};
pub use grpc::{call_weight, is_grpc};
pub use observer::{NoopObserver, TransportObserver};
pub use peer::{PeerInfo, Transport};
pub use slots::{ConnectionSlot, ConnectionSlots, WatchGuard};
pub use socket::{BindError, BoundPair, bind_pair};
pub use tcp_liveness::MayBeBusy;
pub use tower::BoxError;

/// The state that the gRPC listeners of a server share. Clones share all of it.
#[derive(Clone)]
pub struct ListenerEnv {
    pub drain: Drain,
    pub observer: Arc<dyn TransportObserver>,
    pub slots: ConnectionSlots,
    pub windows: WindowPool,
    pub streams: StreamPool,
}

impl ListenerEnv {
    /// An environment for 8,192 connections, whose windows and stream tables grow without a shared limit.
    #[must_use]
    pub fn new(drain: Drain, observer: Arc<dyn TransportObserver>) -> Self {
        let slots = ConnectionSlots::new(8192);
        Self { drain, observer, slots, windows: WindowPool::default(), streams: StreamPool::default() }
    }
}
