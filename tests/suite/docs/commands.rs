//! Runs the commands in the documentation verbatim, except that the address is replaced by the test server's.

use bbq_harness::Cli;
use bbq_harness::pages::{DocShell, block, blocks, page};

/// Pages whose commands need only a server and run from top to bottom.
const PAGES: [&str; 7] = [
    "reference/queues",
    "reference/flow-control",
    "reference/schedules",
    "reference/jobs",
    "reference/performance",
    "operations/running",
    "operations/security",
];

#[tokio::test(flavor = "multi_thread")]
async fn the_documented_commands_work() {
    for name in PAGES {
        let page = page(&format!("docs/{name}.md"));
        let shell = DocShell::start().await;
        for (file, text) in files(&page) {
            std::fs::write(shell.directory.path().join(file), text).unwrap();
        }
        let script: String = blocks(&page, "run").iter().map(|block| block.text.as_str()).collect();
        shell.run(&script, &[]).await.ok();
    }
}

/// Returns the name and content of each block marked `<!-- test:file NAME -->`.
fn files(page: &str) -> Vec<(&str, &str)> {
    page.split("<!-- test:file ")
        .skip(1)
        .map(|part| {
            let (name, rest) = part.split_once(" -->\n```").unwrap();
            let (_, rest) = rest.split_once('\n').unwrap();
            (name, rest.split_once("```").unwrap().0)
        })
        .collect()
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
    assert_eq!(config["limits"]["message_bytes"].as_integer(), Some(4 << 20));
    assert_eq!(config["limits"]["request_bytes"].as_integer(), Some(16 << 20));
    assert_eq!(config["store"]["checkpoint_journal_bytes"].as_integer(), Some(64 << 20));
    assert_eq!(config["store"]["checkpoint_interval_ms"].as_integer(), Some(5000));
    assert_eq!(config["memory"].as_str(), Some("auto"));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_quick_start_ends_with_hello() {
    let shell = DocShell::start().await;
    let script = block(&page("README.md"), "quick-start", "sh");
    let output = shell.run(&script, &[]).await.ok();
    assert_eq!(output, "queue jobs is ready\n1\nhello\n");
    assert_eq!(shell.counts("jobs").await, (0, 0));
}

/// The trap stops the two nodes that the script starts.
#[tokio::test(flavor = "multi_thread")]
async fn the_readme_starts_a_three_node_cluster() {
    let shell = DocShell::start().await;
    shell.server.run(&["queue", "create", "jobs"]).await.ok();
    let script = block(&page("README.md"), "cluster", "sh");
    let output = shell.run(&format!("trap 'kill $(jobs -p); wait' EXIT\n{script}"), &[]).await;
    assert!(output.stderr.contains("survives the failure of 1 node"), "{output:?}");
    assert!(output.stdout.ends_with("\n1\n"), "{output:?}");
}
