//! The SQS endpoint. The tests with real clients are in `tests/sqs/`.

use std::path::Path;

use tokio::process::Command;

use crate::support::{Server, bbq_path};

#[tokio::test(flavor = "multi_thread")]
async fn boto3_sends_and_receives_in_both_protocols() {
    let mut run = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/sqs/run"));
    // `make test-sqs` runs all cases in both protocols.
    run.env("SQS_TESTS", "test_messages").env("SQS_REPEATED_TESTS", "Batches");
    let output = run.arg(bbq_path()).arg("boto3").kill_on_drop(true).output().await.unwrap();
    let [stdout, stderr] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(output.status.success(), "{stdout}{stderr}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_endpoint_is_off_unless_it_has_an_address() {
    for (arguments, is_on) in [(&[][..], false), (&["--set", "sqs.listen=127.0.0.1:0"], true)] {
        let server = Server::start_with(arguments).await;
        assert_eq!(server.process.stdout.text().contains("SQS endpoint at http://127.0.0.1:"), is_on);
    }
}
