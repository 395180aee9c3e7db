//! Generates `docs/reference/metrics.md`, and checks the table of metrics against the source.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs;

use bbq_api::metric_specs::{Kind, SECTIONS, Section, Spec, all, find};

use super::{check_or_update, server_files};

const HEADER: &str = "\
# Metrics

<!-- Generated from crates/api/src/metric_specs.rs. Do not edit. -->

The server exports these Prometheus metrics at `/metrics` on `operations_listen`. Many appear only after their
first event. [Monitoring](../operations/monitoring.md) covers scraping, alerts and the dashboard.
";
/// String literals that look like metric names: the prefix of tokens, a C library, a JWT claim, and log targets.
const NOT_METRICS: [&str; 6] = ["bbq_", "bbq_fsync", "bbq_grants", "bbq_auth", "bbq_transport", "bbq_web"];

#[test]
fn the_metrics_page_is_current() {
    let mut page = HEADER.to_owned();
    for Section { title, introduction, metrics } in SECTIONS {
        writeln!(page, "\n## {title}\n\n{introduction}\n").unwrap();
        page += "| metric | type | labels | meaning |\n|---|---|---|---|\n";
        for Spec { name, kind, labels, help } in *metrics {
            let labels: Vec<_> = labels.iter().map(|label| format!("`{label}`")).collect();
            writeln!(page, "| `{name}` | {} | {} | {help} |", kind.as_str(), labels.join(", ")).unwrap();
        }
    }
    check_or_update("docs/reference/metrics.md", &page);
}

/// The server's source, without its unit tests.
fn server_source() -> String {
    let mut source = String::new();
    for path in server_files() {
        let text = fs::read_to_string(&path).unwrap();
        source += text.split("#[cfg(test)]\nmod tests {").next().unwrap();
    }
    source
}

/// Reads the source, because no scrape has the metrics of all rare events.
#[test]
fn the_table_lists_exactly_the_metrics_in_the_source() {
    let source = server_source();
    let literals = source.split('"').filter(|text| text.starts_with("bbq_"));
    let emitted: BTreeSet<_> = literals.filter(|text| !NOT_METRICS.contains(text)).collect();
    for name in &emitted {
        assert!(find(name).is_some(), "add {name} to crates/api/src/metric_specs.rs");
    }
    for Spec { name, .. } in all() {
        assert!(emitted.contains(name), "{name} is never emitted");
    }
    assert_eq!(all().count(), emitted.len(), "a metric is listed twice");

    for kind in [Kind::Counter, Kind::Gauge, Kind::Histogram] {
        let call = format!("{}!(\"", kind.as_str());
        for arguments in source.split(call.as_str()).skip(1) {
            let (name, _) = arguments.split_once('"').unwrap();
            assert_eq!(find(name).map(|spec| spec.kind), Some(kind), "{name}");
        }
    }
}
