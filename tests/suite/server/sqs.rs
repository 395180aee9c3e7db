//! The SQS endpoint. The tests with real clients are in `tests/sqs/`.

use bbq_harness::Server;

#[tokio::test(flavor = "multi_thread")]
async fn the_endpoint_is_off_unless_it_has_an_address() {
    for (arguments, is_on) in [(&[][..], false), (&["--set", "sqs.listen=127.0.0.1:0"], true)] {
        let server = Server::start_with(arguments).await;
        assert_eq!(server.process.stdout.text().contains("SQS endpoint at http://127.0.0.1:"), is_on);
    }
}
