//! Validates a configuration. A table has the allowed range of every numeric setting, except those in `[store]`,
//! which the store checks itself.
//!
//! A test fails if a numeric setting is missing from the table.

use bbq_types::MemoryBudget;
use toml::{Table, Value};

use super::sections::{Config, InvalidSetting};
use crate::service::RequestLimits;

/// A key with its minimum and maximum, both inclusive.
type Bound = (&'static str, i64, i64);

const KIB: i64 = 1 << 10;
const MIB: i64 = 1 << 20;
const HOUR_MS: i64 = 3_600_000;
/// A unit for the upper bounds on counts. These bounds are generous, and only guard against running out of
/// memory.
const MILLION: i64 = 1_000_000;

const BOUNDS: &[Bound] = &[
    ("drain_timeout_ms", 0, 600_000),
    ("cluster.max_version", 0, u32::MAX as i64),
    ("cluster.version_delay_ms", 0, 365 * 24 * HOUR_MS),
    ("auth.token_ttl_max_ms", 0, 100 * 365 * 24 * HOUR_MS),
    ("jwt.leeway_ms", 0, HOUR_MS),
    ("jwt.lifetime_max_ms", 0, 100 * 365 * 24 * HOUR_MS),
    ("limits.message_bytes", KIB, 128 * MIB),
    ("limits.request_bytes", 64 * KIB, 256 * MIB),
    ("limits.upload_idle_ms", 100, HOUR_MS),
    ("limits.http1_idle_ms", 100, 24 * HOUR_MS),
    ("limits.handshake_timeout_ms", 100, HOUR_MS),
    ("limits.batch_items", 1, 100_000),
    ("limits.stream_keep_alive_ms", 0, HOUR_MS),
    ("limits.connection_age_ms", 0, 24 * HOUR_MS),
    // The clients' subscriptions ask for 100 messages by default.
    ("limits.in_flight_messages", 100, MILLION),
    ("broker.routed_messages", 1, 10 * MILLION),
    ("broker.session_grace_ms", 0, HOUR_MS),
    ("broker.session_reconnect_ms", 0, HOUR_MS),
    ("broker.cancel_grace_ms", 1000, HOUR_MS),
    ("broker.queues_in_metrics", 0, MILLION),
    ("quotas.outcome_bytes", 0, 1 << 60),
    ("quic.idle_timeout_ms", 100, HOUR_MS),
    ("quic.keep_alive_ms", 10, HOUR_MS),
    ("quic.probe_interval_ms", 100, HOUR_MS),
    ("http2.keep_alive_ms", 10, HOUR_MS),
    ("http2.keep_alive_timeout_ms", 10, HOUR_MS),
];

/// Returns the first setting that is out of range or conflicts with another.
fn check_bounds(config: &Config) -> Result<(), InvalidSetting> {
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
    let limits = &config.limits;
    let message_bytes = limits.message_bytes;
    let message_bytes_max = limits.request_bytes - 1024;
    if message_bytes > message_bytes_max {
        let is_lowered = limits.request_bytes as u64 == RequestLimits::request_bytes_max(config.budget);
        let reason = format!(
            "is {message_bytes}, which does not fit into a request; use at most {message_bytes_max}, or \
             raise limits.request_bytes{}",
            if is_lowered { " and memory" } else { "" }
        );
        return Err(InvalidSetting { key: "limits.message_bytes", reason });
    }
    let fits = |budget| limits.request_bytes as u64 <= RequestLimits::request_bytes_max(budget);
    if !fits(config.budget) {
        let enough_mib = (0..).step_by(32).find(|mib| fits(MemoryBudget::new(mib << 20))).unwrap_or(u64::MAX);
        let reason = format!(
            "is {}, which is too much for {} MiB of memory; use at most {}, or raise memory to \
             {enough_mib}MiB",
            limits.request_bytes,
            config.budget.total() >> 20,
            RequestLimits::request_bytes_max(config.budget),
        );
        return Err(InvalidSetting { key: "limits.request_bytes", reason });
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

impl Config {
    /// Returns the first invalid setting.
    pub fn check(&self) -> Result<(), InvalidSetting> {
        check_bounds(self)?;
        if self.data_dir.as_os_str().is_empty() {
            return Err(InvalidSetting {
                key: "data_dir",
                reason: "is empty; specify a directory, or `.` for the current directory".into(),
            });
        }
        self.cluster.check()?;
        self.tls.check()?;
        self.check_plaintext()?;
        self.quotas.check()?;
        self.jwt.check().map_err(|(key, reason)| InvalidSetting { key, reason: reason.to_owned() })?;
        self.tracing.check().map_err(|reason| InvalidSetting { key: "tracing.otlp_endpoint", reason })?;
        self.log.check().map_err(|error| {
            let text = error.to_string();
            InvalidSetting { key: "log.level", reason: text.trim_start_matches("log.level ").to_owned() }
        })
    }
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
        assert_eq!(check_bounds(&Config::default()), Ok(()));
    }

    #[test]
    fn a_number_out_of_its_bounds_is_named() {
        let mut config = Config::default();
        config.limits.batch_items = 0;
        let invalid = check_bounds(&config).unwrap_err();
        assert_eq!(
            (invalid.key, invalid.reason.as_str()),
            ("limits.batch_items", "is 0, it must be 1 to 100000")
        );
    }
}
