//! The results of a benchmark run as text and JSON, including its resource usage.
//!
//! CPU time, memory and bytes written come from Linux, and fsyncs from the server's metrics. The server's
//! usage is known only if the benchmark spawned it.

use std::time::Duration;

use anyhow::{Context as _, Result};
use bbq_os::platform;
use hdrhistogram::Histogram;
use serde_json::{Map, Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::target::BenchServer;

/// The upper bound of the histograms: an hour, in microseconds.
const LATENCY_MAX_US: u64 = 3_600_000_000;
/// The precision of the histograms. More digits would be pointless, because results vary between runs.
const SIGNIFICANT_DIGITS: u8 = 3;

/// Returns a histogram of latencies in microseconds.
pub fn latency_histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, LATENCY_MAX_US, SIGNIFICANT_DIGITS).expect("the bounds are valid constants")
}

/// A latency as a value of such a histogram.
pub fn micros(elapsed: Duration) -> u64 {
    u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX).max(1)
}

/// The results of a run, as ordered text rows and as a JSON object.
#[derive(Default)]
pub struct Report {
    rows: Vec<(String, String)>,
    json: Map<String, Value>,
}

impl Report {
    /// Adds a result. An empty `unit` means a count.
    pub fn add(&mut self, name: &str, value: f64, unit: &str) {
        let is_count = unit.is_empty() && value.fract() == 0.0;
        let formatted =
            if is_count || value >= 100.0 { format!("{value:.0}") } else { format!("{value:.2}") };
        self.rows.push((name.replace('_', " "), format!("{formatted} {unit}")));
        let rounded = (value * 1000.0).round() / 1000.0;
        self.json.insert(name.to_owned(), json!(rounded));
    }

    pub fn add_percentiles(&mut self, prefix: &str, latencies: &Histogram<u64>) {
        for (name, quantile) in [("p50", 0.5), ("p90", 0.9), ("p99", 0.99), ("p99_9", 0.999), ("max", 1.0)] {
            let micros = latencies.value_at_quantile(quantile);
            self.rows.push((format!("{prefix}{}", name.replace('_', ".")), format!("{micros} us")));
            self.json.insert(format!("{prefix}{name}_us"), json!(micros));
        }
    }

    #[expect(clippy::cast_precision_loss, reason = "approximate statistics")]
    pub fn add_usage(&mut self, usage: Usage, messages: f64) {
        if let Some(cpu) = usage.client_cpu_s {
            self.add("client_cpu_s", cpu, "s");
        }
        if let Some((cpu, client_cpu)) = usage.server_cpu_s.zip(usage.client_cpu_s) {
            self.add("server_cpu_s", cpu, "s");
            self.add("cpu_us_per_message", (cpu + client_cpu) * 1e6 / messages, "us, both ends");
        }
        if let Some(kib) = usage.server_peak_kib {
            self.add("server_peak_mib", kib as f64 / 1024.0, "MiB");
        }
        if let Some(fsyncs) = usage.fsyncs {
            self.add("fsyncs", fsyncs, "");
        }
        if let Some(bytes) = usage.bytes_written {
            self.add("bytes_written_per_message", bytes / messages, "bytes");
        }
    }

    /// Formats one aligned line per result.
    pub fn text(&self) -> String {
        let width = self.rows.iter().map(|(name, _)| name.len()).max().unwrap_or_default();
        let lines = self.rows.iter().map(|(name, value)| format!("{name:width$}  {}", value.trim_end()));
        lines.collect::<Vec<_>>().join("\n")
    }

    pub fn json(self) -> Value {
        Value::Object(self.json)
    }
}

/// The resources used so far. `None` is unknown.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    pub client_cpu_s: Option<f64>,
    pub server_cpu_s: Option<f64>,
    pub server_peak_kib: Option<u64>,
    pub fsyncs: Option<f64>,
    pub bytes_written: Option<f64>,
}

impl Usage {
    pub async fn sample(target: &BenchServer) -> Result<Self> {
        let metrics = match target.operations_address() {
            Some(address) => Some(scrape_metrics(address).await?),
            None => None,
        };
        let server = target.pid().map_or_default(platform::process_usage);
        Ok(Self {
            client_cpu_s: platform::process_usage(std::process::id()).cpu_seconds,
            server_cpu_s: server.cpu_seconds,
            server_peak_kib: server.peak_resident_kib,
            fsyncs: metrics.as_deref().and_then(|text| parse_metric(text, "bbq_commits_total")),
            bytes_written: server.bytes_written.map(|bytes| bytes as f64),
        })
    }

    /// The usage since `earlier`. Peak memory is not a difference: it stays the overall peak.
    pub fn since(self, earlier: Self) -> Self {
        let difference = |now: Option<f64>, then: Option<f64>| Some(now? - then.unwrap_or_default());
        Self {
            client_cpu_s: difference(self.client_cpu_s, earlier.client_cpu_s),
            server_cpu_s: difference(self.server_cpu_s, earlier.server_cpu_s),
            server_peak_kib: self.server_peak_kib,
            fsyncs: difference(self.fsyncs, earlier.fsyncs),
            bytes_written: difference(self.bytes_written, earlier.bytes_written),
        }
    }
}

async fn scrape_metrics(address: &str) -> Result<String> {
    let mut stream = TcpStream::connect(address).await.context("cannot read the server's metrics")?;
    let request = format!("GET /metrics HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut text = String::new();
    stream.read_to_string(&mut text).await?;
    Ok(text)
}

fn parse_metric(text: &str, name: &str) -> Option<f64> {
    let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))?;
    line.trim().parse().ok()
}
