//! Connection limits and connection metrics.
//!
//! Each TCP connection needs a file descriptor, and the store needs some too. The server lowers its limit
//! on HTTP/2 connections at startup if necessary, so that clients cannot use up the store's descriptors.

use std::sync::{Arc, OnceLock};

use bbq_transport::h2::H2Settings;
use bbq_transport::{Transport, TransportObserver, descriptors};

use crate::config::Config;

/// The number of HTTP/2 connections below which the descriptor limit deserves a warning.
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

/// Raises the process's file descriptor limit, and returns HTTP/2 settings that fit within it.
///
/// # Errors
/// If the limit is too low to serve any connection.
pub(super) fn fit_to_descriptor_limit(config: &Config) -> Result<H2Settings, descriptors::FdLimitTooLow> {
    let limit = descriptors::raise_limit();
    // The SQS listener has the same limit as those for HTTP/2.
    let http2_listener_count =
        1 + usize::from(config.plaintext.listen.0.is_some()) + usize::from(config.sqs.listen.0.is_some());
    // The operations listener serves health checks and metrics.
    let operations_connections_max =
        if config.operations_listen.0.is_some() { config.operations.connections_max } else { 0 };
    let web_connections_max = if config.web.listen.0.is_some() { config.web.connections_max } else { 0 };
    let per_listener_max = descriptors::connections_per_listener(
        limit,
        operations_connections_max.saturating_add(web_connections_max),
        http2_listener_count,
    )?;
    let configured_max = config.http2.connections_max;
    if configured_max.min(CONNECTIONS_EXPECTED) > per_listener_max {
        tracing::warn!(
            "the limit on HTTP/2 connections was lowered to {per_listener_max} to fit the limit of {limit} \
             open files; raise that (ulimit -n, or LimitNOFILE= in systemd) to accept up to {configured_max}"
        );
    }
    Ok(H2Settings { connections_max: configured_max.min(per_listener_max), ..config.http2.clone() })
}

/// Exports the limits of the listeners for applications, so that an alert can come before a refusal.
pub(super) fn record_limits(config: &Config) {
    let tcp_max = config.http2.connections_max;
    let quic_max = config.http3.connections_max;
    for (transport, limit) in
        [("h3", quic_max), ("h2", tcp_max), ("h2c", tcp_max), ("h1", tcp_max), ("sqs", tcp_max)]
    {
        metrics::gauge!("bbq_connections_max", "transport" => transport).set(limit as f64);
    }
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
