//! Independent publishes: one result for each message, which a retry gets again.

use bbq_client::proto::publish_request::Target;
use bbq_client::proto::{self, Binding, Ordering, PublishRequest, PublishResult, QueueSettings};
use bbq_harness::Server;
use bbq_harness::bulk::message;
use bbq_harness::raw::{Raw, expect_status};
use tonic::Code;

fn request(queue: &str, messages: Vec<proto::Message>) -> PublishRequest {
    PublishRequest {
        target: Some(Target::Queue(queue.to_owned())),
        messages,
        independent: true,
        producer_id: "p".to_owned(),
        request_sequence: 1,
        ..Default::default()
    }
}

async fn publish(server: &Server, request: &PublishRequest) -> Vec<PublishResult> {
    Raw::connect(server).await.queues.publish(request.clone()).await.unwrap().into_inner().results
}

/// The reason of each refusal, and `ok` for each stored message.
fn reasons(results: &[PublishResult]) -> Vec<&str> {
    results.iter().map(|result| result.error.as_ref().map_or("ok", |error| &error.reason)).collect()
}

fn sequences(results: &[PublishResult]) -> Vec<u64> {
    results.iter().map(|result| result.sequence).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_message_is_refused_with_the_later_ones_of_its_key() {
    let server = Server::start_with(&["--set=limits.message_bytes=1024"]).await;
    let by_key = QueueSettings { ordering: Ordering::ByKey.into(), ..Default::default() };
    server.client().await.create_queue("q", by_key).await.unwrap();
    let keyed = |key: &str, message| proto::Message { ordering_key: key.to_owned(), ..message };
    let messages = vec![
        keyed("a", message("1")),
        keyed("a", message(vec![0; 2000])),
        keyed("b", proto::Message { priority: 10, ..message("2") }),
        keyed("a", message("3")),
        keyed("b", message("4")),
        keyed("c", message("5")),
    ];
    let results = publish(&server, &request("q", messages)).await;
    let held_back = "EARLIER_MESSAGE_REFUSED";
    assert_eq!(reasons(&results), ["ok", "LIMIT_EXCEEDED", "INVALID_FIELD", held_back, held_back, "ok"]);
    assert_eq!(sequences(&results), [1, 0, 0, 0, 0, 2]);
    let error = results[1].error.as_ref().unwrap();
    assert_eq!(error.code, i32::from(Code::ResourceExhausted));
    assert!(error.message.contains("limits.message_bytes"), "{error:?}");
    assert_eq!((&*error.metadata["field"], &*error.metadata["applied"]), ("message.body", "no"));

    let mut raw = Raw::connect(&server).await;
    let missing = PublishRequest { request_sequence: 2, ..request("nowhere", vec![message(vec![0; 2000])]) };
    assert_eq!(expect_status(raw.queues.publish(missing).await).1, "QUEUE_NOT_FOUND");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retry_gets_the_same_results_whatever_the_limits_have_become() {
    let mut server =
        Server::start_with(&["--set=limits.message_bytes=2048", "--set=quotas.namespaces.shop.messages=2"])
            .await;
    server.client().await.ensure_queue("shop/q").await.unwrap();
    let request = request("shop/q", [1500, 3000, 1, 1].map(|size| message(vec![0; size])).into());
    let first = publish(&server, &request).await;
    assert_eq!(reasons(&first), ["ok", "LIMIT_EXCEEDED", "ok", "QUOTA_EXCEEDED"]);
    for limit in ["--set=limits.message_bytes=1024", "--set=limits.message_bytes=4096"] {
        server.kill().await;
        server =
            server.restart_setup().args(&[limit, "--set=quotas.namespaces.shop.messages=9"]).start().await;
        let again = publish(&server, &request).await;
        assert_eq!((reasons(&again), sequences(&again)), (reasons(&first), sequences(&first)), "{limit}");
    }
    let atomic = PublishRequest { independent: false, ..request };
    assert_eq!(expect_status(Raw::connect(&server).await.queues.publish(atomic).await).1, "SEQUENCE_REUSED");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_topic_routes_each_message_until_the_call_has_made_too_many_copies() {
    let server = Server::start_with(&["--set=broker.routed_messages=1000"]).await;
    let client = server.client().await;
    client.create_topic("t").await.unwrap();
    for (queue, max_messages) in [("all", 0), ("red", 1)] {
        client.create_queue(queue, QueueSettings { max_messages, ..Default::default() }).await.unwrap();
    }
    let red = || [("colour".to_owned(), "red".to_owned())].into();
    let binding = |queue: &str| Binding { queue: queue.to_owned(), ..Default::default() };
    client.create_binding("t", binding("all")).await.unwrap();
    client.create_binding("t", Binding { attributes: red(), ..binding("red") }).await.unwrap();

    let mut messages = vec![proto::Message { priority: 10, ..message("invalid") }];
    messages.resize(3, proto::Message { attributes: red(), ..message("red") });
    messages.resize(1001, message("plain"));
    let request = PublishRequest { target: Some(Target::Topic("t".to_owned())), ..request("", messages) };
    let results = publish(&server, &request).await;
    let expected = [&["INVALID_FIELD", "ok", "QUEUE_FULL"][..], &["ok"; 996], &["BATCH_FULL"; 2]].concat();
    assert_eq!(reasons(&results), expected);
    let copies: Vec<_> = results[..4].iter().map(|result| result.routed.len()).collect();
    assert_eq!(copies, [0, 2, 0, 1]);
    let again = publish(&server, &request).await;
    assert_eq!(reasons(&again), expected);
    assert!(again.iter().zip(&results).all(|(again, first)| again.routed == first.routed));
}
