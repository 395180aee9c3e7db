//! Connection limits and connection metrics.
//!
//! Each TCP connection needs a file descriptor, and so does the store. The HTTP/2 limit is lowered at startup
//! if necessary, so that clients cannot use up the store's descriptors.

use std::sync::Arc;

use crate::config::Config;
use crate::transport::h2::H2Settings;
use crate::transport::{Transport, TransportObserver, descriptors};

struct Gauges;

/// Raises the process's file descriptor limit, and returns HTTP/2 settings that fit within it.
///
/// # Errors
/// If the limit is too low to serve any connection.
pub(super) fn fit_to_descriptor_limit(config: &Config) -> Result<H2Settings, descriptors::FdLimitTooLow> {
    let limit = descriptors::raise_limit();
    let listeners = 1 + usize::from(config.plaintext.listen.0.is_some());
    let operations = if config.operations_listen.0.is_some() { config.operations.connections_max } else { 0 };
    let web = if config.web.listen.0.is_some() { config.web.connections_max } else { 0 };
    let each = descriptors::connections_per_listener(limit, operations.saturating_add(web), listeners)?;
    let wanted = config.http2.connections_max;
    if wanted > each {
        tracing::warn!(
            "http2.connections_max is {wanted}, and is lowered to {each} to fit the limit of {limit} open \
             files; raise the limit (ulimit -n, or LimitNOFILE= in systemd) to serve more"
        );
    }
    Ok(H2Settings { connections_max: wanted.min(each), ..config.http2.clone() })
}

/// Records the listeners' connections and streams as gauges.
pub(super) fn observer() -> Arc<dyn TransportObserver> {
    metrics::describe_gauge!("bbq_connections", "Open connections, by transport");
    metrics::describe_gauge!("bbq_streams", "Calls in flight, by transport");
    Arc::new(Gauges)
}

impl TransportObserver for Gauges {
    fn connection_opened(&self, transport: Transport) {
        metrics::counter!("bbq_connections_total", "transport" => transport.as_str()).increment(1);
        metrics::gauge!("bbq_connections", "transport" => transport.as_str()).increment(1.0);
    }

    fn connection_closed(&self, transport: Transport) {
        metrics::gauge!("bbq_connections", "transport" => transport.as_str()).decrement(1.0);
    }

    fn stream_opened(&self, transport: Transport) {
        metrics::gauge!("bbq_streams", "transport" => transport.as_str()).increment(1.0);
    }

    fn stream_closed(&self, transport: Transport) {
        metrics::gauge!("bbq_streams", "transport" => transport.as_str()).decrement(1.0);
    }
}
