//! The web page in Chromium, as people use it: `tests/browser/`.

use std::path::{Path, PathBuf};
use std::process::Output;
use std::time::Duration;

use tokio::process::Command;
use tokio::sync::OnceCell;

use crate::support::notices::notice;
use crate::support::{Server, is_acceptance};

/// Installing Chromium, and a run, may each take so long.
const BOUND: Duration = Duration::from_secs(600);
/// What `prepare` exits with where Chromium can't be had.
const MISSING: i32 = 77;

#[tokio::test(flavor = "multi_thread")]
async fn the_web_page_passes_its_tests_in_a_browser() {
    let endings: &[&str] =
        if is_acceptance() { &[".test.js"] } else { &["/queue.test.js", "/hostile.test.js"] };
    let is_test = |file: &PathBuf| endings.iter().any(|ending| file.to_string_lossy().ends_with(ending));
    let files = std::fs::read_dir(tests()).unwrap().map(|entry| entry.unwrap().path());
    let tests_of_files = ["--test", "--test-concurrency=2"].map(PathBuf::from);
    // `make pictures` asks for those of the documentation instead.
    let args = match std::env::var_os("BBQ_PICTURES") {
        Some(directory) => vec![tests().join("pictures.js"), directory.into()],
        None => tests_of_files.into_iter().chain(files.filter(is_test)).collect(),
    };
    run(&args).await;
    if is_acceptance() {
        run(&["--test".into(), tests().join("many.js")]).await;
    }
}

/// Runs Node.js beside an empty server with a page.
async fn run(args: &[PathBuf]) {
    if !can_run().await {
        return;
    }
    let server = Server::start_with(&["--set", "web.listen=127.0.0.1:0"]).await;
    let greeting = server.process.stdout.contains("web page at http://").await;
    let address = greeting.split("web page at ").nth(1).and_then(|after| after.split_whitespace().next());
    let mut node = Command::new("node");
    node.args(args)
        .env("BBQ_BROWSER", installed())
        .env("BBQ_PAGE", address.unwrap())
        .env("BBQ_TOKEN", server.profile().token.unwrap());
    let output = output(&mut node).await;
    assert!(output.status.success(), "{}", said(&output));
}

/// Whether there is a browser; if not, `make test` ends with why.
async fn can_run() -> bool {
    static PREPARED: OnceCell<bool> = OnceCell::const_new();
    let prepare = || async {
        let prepared = output(Command::new(tests().join("prepare")).env("BBQ_BROWSER", installed())).await;
        if prepared.status.code() == Some(MISSING) {
            let why = said(&prepared).lines().last().unwrap_or_default().to_owned();
            notice(&format!("the web page in a browser: {why}"));
            return false;
        }
        assert!(prepared.status.success(), "{}", said(&prepared));
        true
    };
    *PREPARED.get_or_init(prepare).await
}

fn tests() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/browser")
}

fn installed() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("target/browser")
}

async fn output(command: &mut Command) -> Output {
    tokio::time::timeout(BOUND, command.kill_on_drop(true).output()).await.unwrap().unwrap()
}

fn said(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr)
}
