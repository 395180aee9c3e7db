//! The Prometheus recorder for the `metrics` crate. [`super::operations`] serves its output.
//!
//! A histogram's buckets are chosen by the suffix of its name: `_seconds`, `_bytes` or `_messages`.

use std::time::Duration;

use bbq_api::metric_specs::{self, Kind};
pub use metrics_exporter_prometheus::PrometheusHandle;
use metrics_exporter_prometheus::{BuildError, Matcher, PrometheusBuilder};

/// The buckets for durations. They range from a response served from memory to the longest long poll.
const SECONDS_BUCKETS: [f64; 16] = [
    0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 5.0, 20.0,
    60.0,
];
/// The buckets for sizes. They range from one small message to the largest request.
const BYTES_BUCKETS: [f64; 10] = [
    256.0,
    1024.0,
    4096.0,
    16_384.0,
    65_536.0,
    262_144.0,
    1_048_576.0,
    4_194_304.0,
    16_777_216.0,
    67_108_864.0,
];
/// The buckets for message counts. They range from one message to the largest batch.
const MESSAGES_BUCKETS: [f64; 9] = [1.0, 2.0, 5.0, 10.0, 50.0, 100.0, 500.0, 1000.0, 10_000.0];

/// How often buffered samples are folded into their histograms.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

/// An error installing the recorder.
#[derive(Debug, thiserror::Error)]
#[error("cannot install the metrics recorder: {0}")]
pub struct MetricsError(#[from] BuildError);

/// Installs the global recorder. Call it first: metric handles created earlier record nothing.
pub fn install() -> Result<PrometheusHandle, MetricsError> {
    let handle = builder()?.install_recorder()?;
    for spec in metric_specs::all() {
        match spec.kind {
            Kind::Counter => metrics::describe_counter!(spec.name, spec.help),
            Kind::Gauge => metrics::describe_gauge!(spec.name, spec.help),
            Kind::Histogram => metrics::describe_histogram!(spec.name, spec.help),
        }
    }
    metrics::gauge!("bbq_build_info", "version" => env!("CARGO_PKG_VERSION")).set(1.0);
    // An alert on the increase needs a sample from before the first finding.
    metrics::counter!("bbq_damage_found_total").increment(0);
    metrics::counter!("bbq_jwt_key_fetches_failed_total").increment(0);
    // 0 means that no pass has completed since startup.
    metrics::gauge!("bbq_last_scrub_timestamp_seconds").set(0.0);
    Ok(handle)
}

fn builder() -> Result<PrometheusBuilder, BuildError> {
    PrometheusBuilder::new()
        .set_buckets_for_metric(Matcher::Suffix("_seconds".to_owned()), &SECONDS_BUCKETS)?
        .set_buckets_for_metric(Matcher::Suffix("_bytes".to_owned()), &BYTES_BUCKETS)?
        .set_buckets_for_metric(Matcher::Suffix("_messages".to_owned()), &MESSAGES_BUCKETS)
}

/// Periodically folds buffered samples into their histograms, so that memory stays bounded even if nobody
/// scrapes the metrics. Never returns. Cancel safe.
pub async fn upkeep(handle: PrometheusHandle) {
    let mut ticks = tokio::time::interval(UPKEEP_INTERVAL);
    loop {
        ticks.tick().await;
        handle.run_upkeep();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_histogram_has_the_buckets_of_its_unit() {
        let recorder = builder().unwrap().build_recorder();
        metrics::with_local_recorder(&recorder, || {
            metrics::histogram!("a_seconds").record(0.003);
            metrics::histogram!("b_bytes").record(5000.0);
            metrics::histogram!("c_messages").record(7.0);
        });
        let text = recorder.handle().render();
        for line in [
            "a_seconds_bucket{le=\"0.0025\"} 0",
            "a_seconds_bucket{le=\"0.005\"} 1",
            "b_bytes_bucket{le=\"4096\"} 0",
            "b_bytes_bucket{le=\"16384\"} 1",
            "c_messages_bucket{le=\"5\"} 0",
            "c_messages_bucket{le=\"10\"} 1",
        ] {
            assert!(text.lines().any(|found| found == line), "{line} is not in\n{text}");
        }
    }
}
