//! Tests of the client against fake servers that each test controls, over real loopback sockets.
//! The tests against the real server are in `tests/suite` (`client.rs`, `declaring.rs`) and `tests/interop/clients`.

#![allow(clippy::unwrap_used, missing_docs, reason = "tests")]

mod batching;
mod closing;
mod deadlines;
mod errors;
mod fake;
mod http3;
mod kinds;
#[cfg(feature = "opentelemetry")]
mod metrics;
mod modules;
mod polling;
mod ports;
mod publisher;
mod publishing;
mod raw;
mod records;
mod renewing;
mod routing;
mod sessions;
#[cfg(feature = "opentelemetry")]
mod tracing;
mod transports;
mod workers;

use std::time::Duration;

/// The timeout of every wait. It is long enough for a busy machine, and only a failing test reaches it.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Awaits `future`, and panics on a timeout.
async fn within<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(TIMEOUT, future).await.expect("timed out")
}
