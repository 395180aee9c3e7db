//! Connection limits and connection metrics.
//!
//! Each TCP connection needs a file descriptor, and the store needs some too. The server lowers its limit
//! on connections at startup if necessary, so that clients cannot use up the store's descriptors.

use std::sync::{Arc, OnceLock};

use bbq_transport::{ConnectionSlots, Transport, TransportObserver, descriptors};

use crate::config::Config;

/// The number of connections below which the descriptor limit deserves a warning.
const CONNECTIONS_EXPECTED: usize = 8192;

/// Records connection and stream events as metrics.
#[derive(Default)]
struct MetricsObserver {
    /// The gauge of each [`Transport`], once it has had a call. Looking it up twice would take 2 % of a call.
    streams: [OnceLock<metrics::Gauge>; Transport::Node as usize + 1],
}

impl MetricsObserver {
    fn streams(&self, transport: Transport) -> &metrics::Gauge {
        let register = || metrics::gauge!("bbq_streams", "transport" => transport.as_str());
        self.streams[transport as usize].get_or_init(register)
    }
}

/// Raises the process's file descriptor limit, and returns the slots that HTTP/3, HTTP/2, HTTP/1.1, the
/// plaintext listener and SQS share. The slots fit both that limit and the memory budget.
///
/// # Errors
/// If the limit is too low to serve any connection.
pub(super) fn slots(config: &Config) -> Result<ConnectionSlots, descriptors::FdLimitTooLow> {
    let limit = descriptors::raise_limit();
    // The operations listener serves health checks and metrics.
    let operations_connections_max =
        if config.operations_listen.0.is_some() { config.operations.connections_max } else { 0 };
    let web_connections_max = if config.web.listen.0.is_some() { config.web.connections_max } else { 0 };
    let descriptors_max = descriptors::connections_within(
        limit,
        operations_connections_max.saturating_add(web_connections_max),
    )?;
    let memory_max = ConnectionSlots::capacity_for(config.budget);
    if memory_max.min(CONNECTIONS_EXPECTED) > descriptors_max {
        tracing::warn!(
            "the limit on connections was lowered to {descriptors_max} to fit the limit of {limit} open files; \
             raise that (ulimit -n, or LimitNOFILE= in systemd) to accept up to {memory_max}"
        );
    }
    Ok(ConnectionSlots::new(memory_max.min(descriptors_max)))
}

/// Returns an observer that records the listeners' connections and streams as gauges.
pub(super) fn observer() -> Arc<dyn TransportObserver> {
    Arc::new(MetricsObserver::default())
}

impl TransportObserver for MetricsObserver {
    fn connection_opened(&self, transport: Transport) {
        metrics::counter!("bbq_connections_total", "transport" => transport.as_str()).increment(1);
        metrics::gauge!("bbq_connections", "transport" => transport.as_str()).increment(1.0);
    }

    fn connection_closed(&self, transport: Transport) {
        metrics::gauge!("bbq_connections", "transport" => transport.as_str()).decrement(1.0);
    }

    fn stream_opened(&self, transport: Transport) {
        self.streams(transport).increment(1.0);
    }

    fn stream_closed(&self, transport: Transport) {
        self.streams(transport).decrement(1.0);
    }
}
