//! The commands that the pages print, run as they are printed. Only addresses are replaced: each test has its own server.

use tokio::process::Command;

use crate::support::pages::{Reader, block, blocks, page, tool};
use crate::support::{Cli, Process};

/// Pages whose commands need nothing but a server, in the order in which they stand.
const PAGES: [&str; 4] = ["queues", "operations", "security", "performance"];

#[tokio::test(flavor = "multi_thread")]
async fn the_commands_of_the_pages_work_as_printed() {
    for name in PAGES {
        let page = page(&format!("docs/{name}.md"));
        let reader = Reader::start().await;
        for (file, text) in files(&page) {
            std::fs::write(reader.directory.path().join(file), text).unwrap();
        }
        let script: String = blocks(&page, "run").iter().map(|block| block.text.as_str()).collect();
        reader.copies(&script, &[]).await.ok();
    }
}

/// Files that a page prints.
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

/// Addresses are replaced in what follows; so this is what makes the printed ones true.
#[tokio::test(flavor = "multi_thread")]
async fn a_server_without_flags_is_where_the_pages_say() {
    let directory = tempfile::tempdir().unwrap();
    let printed = Cli::new(&["serve", "--print-config"]).within(directory.path()).run().await.ok();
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
    assert_eq!(config["store"]["sled_cache_bytes"].as_integer(), Some(64 << 20));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_quick_start_ends_with_hello() {
    let reader = Reader::start().await;
    let script = block(&page("README.md"), "quick-start", "sh");
    let output = reader.copies(&script, &[]).await.ok();
    assert_eq!(output, "queue jobs is ready\n1\nhello\n");
    assert_eq!(reader.counts("jobs").await, (0, 0));
}

/// Both nodes that it starts end with the shell's jobs.
#[tokio::test(flavor = "multi_thread")]
async fn three_nodes_are_four_commands() {
    let reader = Reader::start().await;
    reader.server.run(&["queue", "create", "jobs"]).await.ok();
    let script = block(&page("README.md"), "cluster", "sh");
    let output = reader.copies(&format!("trap 'kill $(jobs -p); wait' EXIT\n{script}"), &[]).await;
    assert!(output.stderr.contains("survives the failure of 1 node"), "{output:?}");
    assert!(output.stdout.ends_with("\n1\n"), "{output:?}");
}

/// Someone else's client gets the same refusals, with the same words.
#[tokio::test(flavor = "multi_thread")]
async fn other_clients_are_refused_in_the_same_words() {
    let reader = Reader::start().await;
    let ca = reader.server.data().join("ca.pem");
    let address = format!("localhost:{}", reader.server.address.port());
    let ask = async |token: &str, method: &str, data: &str| {
        let mut command = Command::new(tool("grpcurl"));
        let bearer = format!("authorization: Bearer {token}");
        command.arg("-cacert").arg(&ca).args(["-H", &bearer, "-d", data, &address, method]);
        let mut process = Process::spawn(command);
        assert_ne!(process.ended().await.code(), Some(0));
        process.stderr.now()
    };
    let token = reader.server.profile().token.unwrap();
    let said = ask(&token, "bbq.v1.AdminService/GetQueue", r#"{"name": "nope"}"#).await;
    assert!(said.contains("NotFound") && said.contains("nope") && said.contains("QUEUE_NOT_FOUND"), "{said}");
    let said = ask("wrong", "bbq.v1.AdminService/GetQueue", r#"{"name": "nope"}"#).await;
    assert!(said.contains("Unauthenticated") && said.contains("BAD_TOKEN"), "{said}");
    let said = ask(&token, "bbq.v1.QueueService/Transact", "{}").await;
    assert!(said.contains("InvalidArgument") && said.contains("INVALID_FIELD"), "{said}");
}
