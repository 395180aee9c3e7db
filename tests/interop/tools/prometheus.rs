//! The Prometheus rules and the Grafana dashboard in `deploy/`, checked with `promtool`.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use bbq_harness::pages::{block, page, tool};
use serde_json::Value;
use tokio::process::Command;

const RULES: &str = "deploy/prometheus/rules.yaml";
const DASHBOARD: &str = "deploy/grafana/dashboard.json";
/// The tests of the rules need much CPU time, and get little of it beside the clients' scenarios.
const PROMTOOL_TIMEOUT: Duration = Duration::from_secs(900);

async fn promtool(args: &[&str], directory: &Path) {
    let mut command = Command::new(tool("promtool"));
    command.args(args).current_dir(directory);
    let output = command.kill_on_drop(true).output();
    let output = tokio::time::timeout(PROMTOOL_TIMEOUT, output).await.expect("promtool hangs").unwrap();
    assert!(output.status.success(), "{output:?}");
}

fn dashboard() -> Value {
    serde_json::from_str(&page(DASHBOARD)).unwrap()
}

/// The expressions of all panels.
fn expressions(dashboard: &Value) -> Vec<&str> {
    let panels = dashboard["panels"].as_array().unwrap();
    let targets = panels.iter().flat_map(|panel| panel["targets"].as_array().unwrap());
    targets.map(|target| target["expr"].as_str().unwrap()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn each_alert_has_a_passing_promtool_test() {
    let rules = page(RULES);
    let tests = page("deploy/prometheus/rules_test.yaml");
    let alerts: Vec<_> = rules.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")).collect();
    assert!(alerts.len() > 10);
    for alert in alerts {
        assert!(tests.contains(&format!("{{alertname=\"{alert}\"}}")), "no test makes {alert} fire");
    }
    let directory = bbq_harness::root().join("deploy/prometheus");
    let copy = tempfile::tempdir().unwrap();
    std::fs::write(copy.path().join("rules.yaml"), &rules).unwrap();
    let config = block(&page("docs/operations/monitoring.md"), "prometheus");
    std::fs::write(copy.path().join("prometheus.yml"), config).unwrap();
    promtool(&["check", "config", "prometheus.yml"], copy.path()).await;
    promtool(&["test", "rules", "rules_test.yaml"], &directory).await;
}

/// `deploy/check` validates the dashboard against Grafana's schema. This checks what the schema does not.
#[tokio::test(flavor = "multi_thread")]
async fn the_dashboard_is_well_formed() {
    let dashboard = dashboard();
    for key in ["uid", "title", "schemaVersion", "time", "templating"] {
        assert!(!dashboard[key].is_null(), "{key}");
    }
    let panels = dashboard["panels"].as_array().unwrap();
    let mut ids = BTreeSet::new();
    let mut cells = BTreeSet::new();
    for panel in panels {
        let title = panel["title"].as_str().unwrap();
        assert!(ids.insert(panel["id"].as_u64().unwrap()), "{title}: duplicate id");
        assert!(["stat", "timeseries"].contains(&panel["type"].as_str().unwrap()), "{title}");
        let unit = panel["fieldConfig"]["defaults"]["unit"].as_str().unwrap();
        assert!(["short", "ops", "bytes", "s", "percentunit"].contains(&unit), "{title}: {unit}");
        let grid = |key: &str| panel["gridPos"][key].as_u64().unwrap();
        assert!(grid("w") > 0 && grid("x") + grid("w") <= 24, "{title}: it is wider than the page");
        for x in grid("x")..grid("x") + grid("w") {
            for y in grid("y")..grid("y") + grid("h") {
                assert!(cells.insert((x, y)), "{title} overlaps another panel");
            }
        }
        let targets = panel["targets"].as_array().unwrap();
        let names: BTreeSet<_> = targets.iter().map(|target| target["refId"].as_str().unwrap()).collect();
        assert!(!targets.is_empty() && names.len() == targets.len(), "{title}");
        assert!(targets.iter().all(|target| target["datasource"]["uid"] == "${datasource}"), "{title}");
    }

    // Each expression must be valid PromQL after Grafana substitutes its variables.
    let rules = expressions(&dashboard).into_iter().map(|expression| {
        let expression = expression.replace("$__rate_interval", "1m").replace("$instance", ".*");
        serde_json::json!({ "record": "a:b", "expr": expression })
    });
    let mut rules: Vec<_> = rules.collect();
    for (index, rule) in rules.iter_mut().enumerate() {
        rule["record"] = format!("panel:{index}").into();
    }
    let directory = tempfile::tempdir().unwrap();
    let file = serde_json::json!({ "groups": [{ "name": "panels", "rules": rules }] });
    std::fs::write(directory.path().join("panels.yaml"), file.to_string()).unwrap();
    promtool(&["check", "rules", "panels.yaml"], directory.path()).await;
}
