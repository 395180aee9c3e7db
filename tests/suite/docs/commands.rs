//! Runs the commands in the documentation verbatim, except that the address is replaced by the test server's.

use bbq_harness::Cli;
use bbq_harness::pages::{DocShell, block, blocks, marked_blocks, page};
use bbq_harness::ports::non_ephemeral_address;

/// Pages whose commands need only a server and run from top to bottom.
const PAGES: [&str; 10] = [
    "guides/connecting",
    "guides/other-languages",
    "reference/queues",
    "reference/flow-control",
    "reference/schedules",
    "reference/jobs",
    "reference/performance",
    "operations/configuration",
    "operations/monitoring",
    "operations/security",
];

#[tokio::test(flavor = "multi_thread")]
async fn the_documented_commands_work() {
    for name in PAGES {
        let page = page(format!("docs/{name}.md"));
        let shell = DocShell::start().await;
        for block in marked_blocks(&page) {
            if let Some(file) = block.marker.strip_prefix("file ") {
                std::fs::write(shell.directory.path().join(file), &block.text).unwrap();
            }
        }
        let script: String = blocks(&page, "run").iter().map(|block| block.text.as_str()).collect();
        shell.run(&script, &[]).await.ok();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_commands_for_an_incident_end_with_the_corrected_job() {
    const INCIDENT: &str = "
        bbq queue create jobs
        bbq publish jobs nobody --id mail-17 --kind mail:send
        bbq subscribe jobs --count 1 --exec 'exit 65' || true
        until bbq peek jobs.dead | grep -q mail-17; do sleep 0.1; done
    ";
    let page = page("docs/guides/incident.md");
    let script: String = blocks(&page, "run").iter().map(|block| block.text.as_str()).collect();
    let shell = DocShell::start().await;
    let output = shell.run(&format!("{INCIDENT}\n{script}\nbbq subscribe jobs --count 1"), &[]).await.ok();
    assert!(output.ends_with("{\"args\": [\"ada@example.org\"]}\n"), "{output}");
}

/// The other tests replace the address, so this one checks the documented defaults.
#[tokio::test(flavor = "multi_thread")]
async fn the_defaults_match_the_documentation() {
    let directory = tempfile::tempdir().unwrap();
    let printed = Cli::new(&["serve", "--print-config"]).current_dir(directory.path()).run().await.ok();
    let config: toml::Table = printed.parse().unwrap();
    for (key, value) in
        [("listen", "127.0.0.1:6789"), ("operations_listen", "127.0.0.1:6790"), ("data_dir", "bbq-data")]
    {
        assert_eq!(config[key].as_str(), Some(value), "{key}");
    }
    assert_eq!(config["limits"]["message_bytes"].as_integer(), Some(4000 << 10));
    assert_eq!(config["limits"]["request_bytes"].as_integer(), Some(16 << 20));
    assert_eq!(config["store"]["checkpoint_journal_bytes"].as_integer(), Some(64 << 20));
    assert_eq!(config["store"]["checkpoint_interval_ms"].as_integer(), Some(5000));
    assert_eq!(config["memory"].as_str(), Some("auto"));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_quick_start_ends_with_hello() {
    let shell = DocShell::start().await;
    let script = block(&page("README.md"), "quick-start");
    let output = shell.run(&script, &[]).await.ok();
    assert_eq!(output, "queue jobs is ready\n1\nhello\n");
    assert_eq!(shell.counts("jobs").await, (0, 0));
}

/// The trap stops the nodes that the script starts.
#[tokio::test(flavor = "multi_thread")]
async fn the_guide_starts_three_nodes_on_one_machine() {
    let mut shell = DocShell::start().await;
    shell.server.run(&["queue", "create", "jobs"]).await.ok();
    shell.server.stop().await;
    // A test's port can contain the digits of a documented one, so whole numbers are replaced, in one pass.
    let ports = [
        ("6789", shell.server.address.port()),
        ("6799", non_ephemeral_address().port()),
        ("6809", non_ephemeral_address().port()),
    ];
    let replace_port = |word: &str| match ports.iter().find(|(documented, _)| word.starts_with(documented)) {
        Some((documented, port)) => word.replace(documented, &port.to_string()),
        None => word.to_owned(),
    };
    let commands: String = block(&page("docs/operations/cluster.md"), "cluster")
        .split_inclusive([' ', ':'])
        .map(replace_port)
        .collect();
    let listeners =
        format!("BBQ_LISTEN={} BBQ_OPERATIONS_LISTEN=off BBQ_WEB__LISTEN=off", shell.server.address);
    let script = format!("export {listeners}\n{commands}\nbbq publish jobs hello");
    let output =
        shell.run(&format!("trap 'jobs -p > pids; kill $(cat pids); wait' EXIT\n{script}"), &[]).await;
    assert!(output.stderr.contains("survives the failure of 1 node"), "{output:?}");
    assert!(output.stdout.ends_with("\n1\n"), "{output:?}");
}
