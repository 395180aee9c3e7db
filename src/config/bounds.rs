//! The allowed range of every numeric setting, except those in `[store]`, which the store checks itself.
//!
//! A test fails if a numeric setting is missing from the table.

use toml::{Table, Value};

use super::{Config, InvalidSetting};

/// A key with its minimum and maximum, both inclusive.
type Bound = (&'static str, i64, i64);

const KIB: i64 = 1 << 10;
const MIB: i64 = 1 << 20;
const GIB: i64 = 1 << 30;
const HOUR_MS: i64 = 3_600_000;
/// A unit for the upper bounds on counts. These bounds are generous, and only guard against running out of
/// memory.
const MILLION: i64 = 1_000_000;
/// The largest QUIC or HTTP/2 window.
const WINDOW_MAX: i64 = (2 << 30) - 1;

const BOUNDS: &[Bound] = &[
    ("drain_timeout_ms", 0, 600_000),
    ("auth.token_ttl_max_ms", 0, 100 * 365 * 24 * HOUR_MS),
    ("jwt.leeway_ms", 0, HOUR_MS),
    ("limits.message_bytes", KIB, 128 * MIB),
    ("limits.request_bytes", 64 * KIB, 256 * MIB),
    ("limits.upload_bytes", MIB, 1024 * GIB),
    ("limits.upload_idle_ms", 100, HOUR_MS),
    ("limits.batch_items", 1, MILLION),
    ("limits.stream_heartbeat_ms", 0, HOUR_MS),
    ("limits.connection_age_ms", 0, 24 * HOUR_MS),
    ("limits.in_flight_messages", 1, MILLION),
    ("limits.in_flight_bytes", MIB, 1024 * GIB),
    ("limits.calls", 1, MILLION),
    ("limits.unauthenticated_calls", 1, MILLION),
    ("limits.admin_calls", 0, MILLION),
    ("broker.inbox_calls", 1, MILLION),
    ("broker.inbox_bytes", MIB, 4 * GIB - 1),
    ("broker.entry_bytes", KIB, 64 * MIB),
    ("broker.entries_in_flight", 1, 1000),
    ("broker.routed_messages", 1, 10 * MILLION),
    ("broker.routed_bytes", KIB, 1024 * GIB),
    ("broker.read_ahead_bytes", KIB, GIB),
    ("broker.read_ahead_total_bytes", KIB, 1024 * GIB),
    ("broker.queues_max", 1, 10 * MILLION),
    ("broker.bindings_max", 0, 10 * MILLION),
    ("broker.deduplication_ids_max", 0, 100 * MILLION),
    ("broker.delayed_messages_max", 0, 100 * MILLION),
    ("broker.blocked_messages_max", 0, 100 * MILLION),
    ("broker.tracked_messages_max", 1, 100 * MILLION),
    ("broker.unsent_bytes_max", MIB, 1024 * GIB),
    ("broker.session_grace_ms", 0, HOUR_MS),
    ("broker.session_reconnect_ms", 0, HOUR_MS),
    ("broker.queues_in_metrics", 0, MILLION),
    ("tracing.buffer_spans", 1, MILLION),
    ("quic.idle_timeout_ms", 100, HOUR_MS),
    ("quic.keep_alive_ms", 10, HOUR_MS),
    ("quic.probe_interval_ms", 100, HOUR_MS),
    ("quic.stream_window_bytes", 16 * KIB, WINDOW_MAX),
    ("quic.connection_window_bytes", 16 * KIB, WINDOW_MAX),
    ("quic.send_window_bytes", 16 * KIB, WINDOW_MAX),
    ("quic.streams_max", 1, MILLION),
    ("quic.socket_buffer_bytes", 64 * KIB, GIB),
    ("http3.connections_max", 1, MILLION),
    ("http3.half_open_max", 0, MILLION),
    ("http3.handshake_timeout_ms", 100, HOUR_MS),
    ("http3.header_timeout_ms", 100, HOUR_MS),
    ("http3.early_cancels_burst", 1, 1000 * MILLION),
    ("http3.early_cancels_per_second", 1, 1000 * MILLION),
    ("http3.drain_ms", 0, 600_000),
    ("http2.connections_max", 1, MILLION),
    ("http2.handshakes_max", 1, MILLION),
    ("http2.handshake_timeout_ms", 100, HOUR_MS),
    ("http2.keep_alive_ms", 10, HOUR_MS),
    ("http2.keep_alive_timeout_ms", 10, HOUR_MS),
    ("http2.stream_window_bytes", 16 * KIB, WINDOW_MAX),
    ("http2.connection_window_bytes", 64 * KIB, WINDOW_MAX),
    ("http2.streams_max", 1, MILLION),
    ("http2.early_cancels_burst", 1, 1000 * MILLION),
    ("http2.early_cancels_per_second", 1, 1000 * MILLION),
    ("http2.send_buffer_bytes", 16 * KIB, GIB),
    ("http2.drain_ms", 0, 600_000),
    ("web.connections_max", 1, MILLION),
    ("operations.connections_max", 1, MILLION),
    ("operations.header_timeout_ms", 100, HOUR_MS),
    ("operations.connection_timeout_ms", 100, HOUR_MS),
];

/// Returns the first setting that is out of range or conflicts with another.
pub(super) fn check(config: &Config) -> Result<(), InvalidSetting> {
    let values = to_table(config)?;
    for &(key, min, max) in BOUNDS {
        match integer_at(&values, key) {
            Some(value) if (min..=max).contains(&value) => {}
            Some(value) => {
                return Err(InvalidSetting { key, reason: format!("is {value}, it must be {min} to {max}") });
            }
            None => return Err(InvalidSetting { key, reason: "is not a number".to_owned() }),
        }
    }
    // Leave 1 KiB for the other fields of the request.
    let (message_bytes, message_bytes_max) =
        (config.limits.message_bytes, config.limits.request_bytes - 1024);
    if message_bytes > message_bytes_max {
        let reason = format!(
            "is {message_bytes}, which does not fit into a request; use at most {message_bytes_max}, or \
             raise limits.request_bytes"
        );
        return Err(InvalidSetting { key: "limits.message_bytes", reason });
    }
    // One caller may use at most half of `upload_bytes`, and the largest request must fit into that half.
    let (upload_bytes, upload_bytes_min) =
        (config.limits.upload_bytes, config.limits.request_bytes.saturating_mul(2));
    if upload_bytes < upload_bytes_min {
        let reason = format!(
            "is {upload_bytes}, but a caller may use only half of it, which cannot hold the largest request; \
             use at least {upload_bytes_min}, or lower limits.request_bytes"
        );
        return Err(InvalidSetting { key: "limits.upload_bytes", reason });
    }
    Ok(())
}

/// Converts the configuration to a table. Fails for a number above `i64::MAX`, which TOML cannot represent.
fn to_table(config: &Config) -> Result<Table, InvalidSetting> {
    Table::try_from(config)
        .map_err(|error| InvalidSetting { key: "a number", reason: format!("is too large: {error}") })
}

fn integer_at(values: &Table, key: &str) -> Option<i64> {
    let mut parts = key.split('.');
    let first = values.get(parts.next()?)?;
    parts.try_fold(first, |value, part| value.get(part)).and_then(Value::as_integer)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn collect_integer_keys(prefix: &str, values: &Table, integer_keys: &mut Vec<String>) {
        for (key, value) in values {
            match value {
                Value::Integer(_) => integer_keys.push(format!("{prefix}{key}")),
                Value::Table(inner) => collect_integer_keys(&format!("{prefix}{key}."), inner, integer_keys),
                _ => {}
            }
        }
    }

    #[test]
    fn every_number_has_bounds() {
        let mut integer_keys = Vec::new();
        collect_integer_keys("", &to_table(&Config::default()).unwrap(), &mut integer_keys);
        integer_keys.retain(|key| !key.starts_with("store."));
        let mut bounded_keys: Vec<_> = BOUNDS.iter().map(|(key, ..)| (*key).to_owned()).collect();
        integer_keys.sort();
        bounded_keys.sort();
        assert_eq!(integer_keys, bounded_keys);
        assert_eq!(check(&Config::default()), Ok(()));
    }

    #[test]
    fn a_number_out_of_its_bounds_is_named() {
        let mut config = Config::default();
        config.broker.entries_in_flight = 0;
        let invalid = check(&config).unwrap_err();
        assert_eq!(
            (invalid.key, invalid.reason.as_str()),
            ("broker.entries_in_flight", "is 0, it must be 1 to 1000")
        );
    }
}
