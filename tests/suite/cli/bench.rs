//! `bbq bench` touches only its own messages.

use bbq_harness::{Server, eventually};

#[tokio::test(flavor = "multi_thread")]
async fn a_queue_that_the_benchmark_has_not_created_is_refused_even_if_it_is_empty() {
    let server = Server::start().await;
    server.run(&["queue", "create", "mails"]).await.ok();
    let bench = async || server.run(&["bench", "--queue", "mails", "--messages", "10"]).await.error_line();
    assert!(bench().await.contains("give --queue a new name"));
    server.run(&["publish", "mails", "reminder", "--delay", "1h"]).await.ok();
    assert!(!bench().await.contains("purge"));
    let left = server.run(&["peek", "mails", "--json"]).await.json();
    assert!(left.len() == 1 && left[0]["sequence"] == 1, "{left:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_benchmark_uses_its_queue_again_only_if_no_message_waits_there() {
    let server = Server::start().await;
    for _ in 0..2 {
        server.run(&["bench", "--messages", "10"]).await.ok();
    }
    server.run(&["publish", "bench", "reminder", "--delay", "1h"]).await.ok();
    let error = server.run(&["bench", "--messages", "10"]).await.error_line();
    assert!(error.contains("queue bench holds 1 message"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_that_arrives_during_the_benchmark_ends_it_and_stays() {
    let server = Server::start().await;
    let mut bench = server.cli(&["bench", "--messages", "100000", "--rate", "100", "--size", "8"]).spawn();
    let client = server.client().await;
    eventually("the consumers", async || {
        (client.get_queue("bench").await.ok()?.stats?.consumers == 4).then_some(())
    })
    .await;
    // The body is as long as the benchmark's own.
    server.run(&["publish", "bench", "real job"]).await.ok();
    assert_eq!(bench.wait().await.code(), Some(1));
    bench.stderr.contains("another program publishes to queue bench").await;
    let left = server.run(&["peek", "bench", "--search", "real job", "--json"]).await.json();
    assert!(left.len() == 1 && left[0]["state"] == "ready" && left[0]["attempts"] == 0, "{left:?}");
}
