//! `bbq publish --lines` meets the failures of the publisher scenarios, and leaves no gap in a FIFO queue.

use std::process::Stdio;

use bbq_client::{PageRequest, proto};
use bbq_harness::{Server, bbq_path};
use tokio::io::AsyncWriteExt as _;

use super::script_command;

async fn server_with_fifo_queue(flags: &[&str]) -> Server {
    let server = Server::start().await;
    server.run(&[&["queue", "create", "q", "--ordering", "fifo"], flags].concat()).await.ok();
    server
}

async fn stored_bodies(server: &Server) -> Vec<String> {
    let page = PageRequest { size: 100, ..Default::default() };
    let page = server.client().await.peek("q", proto::MessageState::Unspecified, page).await.unwrap();
    let messages = page.items.into_iter().map(|peeked| peeked.message.unwrap());
    messages.map(|message| String::from_utf8_lossy(&message.body).into_owned()).collect()
}

async fn failed_import(server: &Server, lines: &str) -> String {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("lines");
    std::fs::write(&file, lines).unwrap();
    server.run(&["publish", "q", "--lines", file.to_str().unwrap()]).await.error_line()
}

#[tokio::test(flavor = "multi_thread")]
async fn no_line_is_stored_after_a_refused_line() {
    let server = server_with_fifo_queue(&[]).await;
    let error = failed_import(&server, &format!("open\n{}\nwithdraw\n", "x".repeat(5_000_000))).await;
    assert!(error.contains("message 2: ") && error.contains(": 1 stored, "), "{error}");
    assert_eq!(stored_bodies(&server).await, ["open"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_into_a_full_queue_says_where_to_resume() {
    let server = server_with_fifo_queue(&["--max-messages", "50"]).await;
    let numbers: Vec<_> = (0..30_000).map(|number| number.to_string()).collect();
    let error = failed_import(&server, &numbers.join("\n")).await;
    assert!(error.contains(": 50 stored, ") && error.contains(" 0 unknown"), "{error}");
    assert_eq!(stored_bodies(&server).await, numbers[..50]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_outage_beyond_the_deadline_ends_the_import() {
    let mut server = server_with_fifo_queue(&[]).await;
    let mut command = script_command(&bbq_path());
    command.args(["publish", "q", "--lines", "-"]).env("BBQ_PROFILE", server.profile_path());
    let mut import = command.stdin(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    let mut input = import.stdin.take().unwrap();
    input.write_all(b"0\n1\n").await.unwrap();
    server.until_counts("q", 2, 0).await;
    // Unlike a kill, this lets the confirmations of the first two lines arrive.
    assert!(server.stop().await.success());
    input.write_all(b"2\n3\n").await.unwrap();
    drop(input);

    let output = import.wait_with_output().await.unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && error.contains(": 2 stored, "), "{error}");
    assert!(!error.contains("nothing was stored"), "{error}");
    assert_eq!(stored_bodies(&server.restart().await).await, ["0", "1"]);
}
