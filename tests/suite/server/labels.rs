//! Labels on queues: how they change, and that they last as long as their queue.

use std::collections::HashMap;

use bbq_client::{Client, proto};
use bbq_harness::{Cli, Server, Setup};

fn map(pairs: &[(&str, &str)]) -> HashMap<String, String> {
    pairs.iter().map(|&(key, value)| (key.to_owned(), value.to_owned())).collect()
}

async fn labels(server: &Server, queue: &str) -> HashMap<String, String> {
    server.client().await.get_queue(queue).await.unwrap().labels
}

async fn create(
    client: &Client,
    name: &str,
    labels: &[(&str, &str)],
) -> Result<proto::Queue, bbq_client::Error> {
    let request =
        proto::CreateQueueRequest { name: name.to_owned(), labels: map(labels), ..Default::default() };
    client.create_queue_from(request).await
}

#[tokio::test(flavor = "multi_thread")]
async fn labels_change_key_by_key_and_nothing_else_touches_them() {
    let server = Server::start().await;
    server.run(&["queue", "create", "q", "--label", "a=1", "--label", "b=2"]).await.ok();
    server.run(&["queue", "update", "q", "--label", "c=x=y", "--remove-label", "b"]).await.ok();
    server.run(&["queue", "create", "q"]).await.ok();
    server.cli(&["apply", "--prune", "-f", "-"]).stdin("[queues.q]\nmax_attempts = 3\n").run().await.ok();
    assert_eq!(labels(&server, "q").await, map(&[("a", "1"), ("c", "x=y")]));
    let shown = server.run(&["queue", "show", "q"]).await.ok();
    assert!(shown.contains(r#"c="x=y""#), "{shown}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_change_applies_neither_its_labels_nor_its_settings() {
    let server = Server::start().await;
    let client = server.client().await;
    create(&client, "q", &[("a", "1")]).await.unwrap();
    assert_eq!(create(&client, "q", &[("a", "2")]).await.unwrap_err().reason(), Some("QUEUE_EXISTS"));
    let update = |value: &str, expected: &str, validate_only| proto::UpdateQueueRequest {
        name: "q".to_owned(),
        settings: Some(proto::QueueSettings { paused: true, ..Default::default() }),
        update_mask: Some(prost_types::FieldMask { paths: vec!["paused".to_owned()] }),
        labels: map(&[("b", value)]),
        expected_labels: map(&[("a", expected)]),
        validate_only,
        ..Default::default()
    };
    let too_large = "x".repeat(32 << 10);
    for (request, reason) in
        [(update("2", "0", false), "LABEL_CHANGED"), (update(&too_large, "1", false), "INVALID_FIELD")]
    {
        assert_eq!(client.update_queue_from(request).await.unwrap_err().reason(), Some(reason));
    }
    assert_eq!(client.update_queue_from(update("2", "1", true)).await.unwrap().labels.len(), 2);
    let queue = client.get_queue("q").await.unwrap();
    assert_eq!((queue.labels, queue.settings.unwrap().paused), (map(&[("a", "1")]), false));
}

#[tokio::test(flavor = "multi_thread")]
async fn labels_survive_a_kill_a_checkpoint_and_a_backup_but_not_their_queue() {
    let mut server = Server::start().await;
    let large = "x".repeat(32_000);
    for queue in ["kept", "emptied", "recreated"] {
        create(&server.client().await, queue, &[("a", &large)]).await.unwrap();
    }
    server.kill().await;
    server = server.restart().await;
    assert!(server.stop().await.success());
    server = server.restart().await;
    server.run(&["queue", "update", "emptied", "--remove-label", "a"]).await.ok();
    server.run(&["queue", "delete", "recreated"]).await.ok();
    server.run(&["queue", "create", "recreated"]).await.ok();
    assert!(server.stop().await.success());
    Cli::new(&["check", server.data().to_str().unwrap()]).run().await.ok();
    server = server.restart().await;

    let directory = tempfile::tempdir().unwrap();
    let [file, data] = ["backup", "data"].map(|name| directory.path().join(name));
    server.run(&["backup", file.to_str().unwrap()]).await.ok();
    Cli::new(&["restore", file.to_str().unwrap(), "--data-dir", data.to_str().unwrap()]).run().await.ok();
    for server in [server, Setup::at(&data).start().await] {
        assert!(labels(&server, "kept").await == map(&[("a", &large)]));
        assert!(labels(&server, "emptied").await.is_empty() && labels(&server, "recreated").await.is_empty());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_page_of_queues_with_large_labels_stays_below_the_limit_of_grpc_clients() {
    let server = Server::start().await;
    let client = server.client().await;
    let large = "x".repeat(32_000);
    for number in 0..40 {
        create(&client, &format!("q{number}"), &[("a", &large)]).await.unwrap();
    }
    assert!(client.list_queues("", Default::default()).await.unwrap().items.len() < 40);
    assert_eq!(client.all_queues("").await.unwrap().len(), 40);
}
