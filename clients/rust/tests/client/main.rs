//! Tests of the client against fake servers that each test controls, over real loopback sockets.

#![allow(clippy::unwrap_used, missing_docs, reason = "tests")]

mod at_most_once;
mod closing;
mod coalescing;
mod deadlines;
mod errors;
mod extending;
mod fake;
mod http2;
mod http3;
mod leaving;
mod ports;
mod publisher;
mod publishing;
mod raw;
mod reconnecting;
mod relay;
mod renewing;
mod settling;
mod silence;
mod subscribing;
#[cfg(feature = "opentelemetry")]
mod tracing;
mod transports;
mod working;

use std::time::Duration;

/// The timeout of every wait. It is long enough for a busy machine, and only a failing test reaches it.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Awaits `future`, and panics on a timeout.
async fn within<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(TIMEOUT, future).await.expect("timed out")
}
