//! Runs the tests in `tests/browser/` against the web page in Chromium.

use std::path::PathBuf;
use std::process::Output;
use std::time::Duration;

use bbq_harness::Server;
use bbq_harness::command::bbq_path;
use futures_util::{StreamExt as _, stream};
use tokio::process::Command;

use crate::namespaces::Network;

/// The timeout for installing Chromium, and for one run.
const STEP_TIMEOUT: Duration = Duration::from_secs(1500);
/// A test waits for about half of its time, so fewer files at once would leave two cores idle.
const CONCURRENT_FILES: usize = 3;

#[tokio::test]
async fn the_web_page_passes_its_tests_in_a_browser() {
    install_browser().await;
    // Chromium aborts its requests, also to loopback, whenever the host gains or loses an IP address
    // (ERR_NETWORK_CHANGED). `make cluster-test` and container runtimes cause that.
    Network::run(async |_: &Network| run_all().await).unwrap();
}

async fn run_all() {
    // The documentation's screenshots are taken instead of the tests; see `pictures.js`.
    if let Some(directory) = std::env::var_os("BBQ_PICTURES") {
        let pictures = run(&[tests().join("pictures.js"), directory.into()]).await;
        return pictures.unwrap_or_else(|printed| panic!("{printed}"));
    }
    let is_test = |file: &PathBuf| file.to_string_lossy().ends_with(".test.js");
    let files = std::fs::read_dir(tests()).unwrap().map(|entry| entry.unwrap().path());
    let mut files: Vec<_> = files.filter(is_test).collect();
    // The files `actions-…` take longest, and so start first.
    files.sort();
    // Each file gets its own server, or the queues of one would show in the lists and filters of another.
    let run_file = async |file| run(&["--test".into(), file]).await;
    let outcomes = stream::iter(files).map(run_file).buffer_unordered(CONCURRENT_FILES);
    let failures: Vec<_> = outcomes.filter_map(async |outcome| outcome.err()).collect().await;
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// Runs Node.js against an empty server with the web page enabled. The error is the output, without the passed tests.
async fn run(args: &[PathBuf]) -> Result<(), String> {
    let server = Server::start_with(&["--set", "web.listen=127.0.0.1:0"]).await;
    let banner = server.process.stdout.contains("web page at http://").await;
    let address = banner.split("web page at ").nth(1).and_then(|after| after.split_whitespace().next());
    let mut node = Command::new("node");
    node.args(args)
        .env("BBQ_BROWSER", browser_directory())
        .env("BBQ_PAGE", address.unwrap())
        .env("BBQ_BINARY", bbq_path())
        .env("BBQ_PROFILE", server.profile_path())
        .env("BBQ_TOKEN", server.profile().token.unwrap());
    let output = output(&mut node).await;
    if output.status.success() {
        return Ok(());
    }
    Err(combined_output(&output).split_inclusive('\n').filter(|line| !line.starts_with('✔')).collect())
}

async fn install_browser() {
    let prepared =
        output(Command::new(tests().join("prepare")).env("BBQ_BROWSER", browser_directory())).await;
    assert!(prepared.status.success(), "{}", combined_output(&prepared));
}

fn tests() -> PathBuf {
    bbq_harness::root().join("tests/browser")
}

fn browser_directory() -> PathBuf {
    bbq_harness::root().join("target/browser")
}

async fn output(command: &mut Command) -> Output {
    tokio::time::timeout(STEP_TIMEOUT, command.kill_on_drop(true).output()).await.unwrap().unwrap()
}

fn combined_output(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr)
}
