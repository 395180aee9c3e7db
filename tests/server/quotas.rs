//! Quotas: a namespace cannot grow past its quota, while its consumers and other namespaces are unaffected.

use std::time::Duration;

use bbq_client::{Error, proto};

use crate::support::raw::{Raw, expect_status};
use crate::support::{Server, within};

#[track_caller]
fn assert_over_quota<T: std::fmt::Debug>(outcome: Result<T, Error>, expected: &str) {
    let error = outcome.unwrap_err();
    assert!(error.reason() == Some("QUOTA_EXCEEDED") && error.to_string().contains(expected), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_namespace_rejects_only_growth() {
    let quotas =
        ["--set=quotas.namespaces.shop={queues=2,messages=3}", "--set=quotas.namespaces.*.bytes=1000"];
    let mut server = Server::start_with(&quotas).await;
    for queue in ["shop/in", "mail/in", "plain"] {
        server.run(&["queue", "create", queue]).await.ok();
    }
    server.run(&["queue", "create", "shop/out", "--max-messages=1", "--overflow=drop-oldest"]).await.ok();
    let client = server.client().await;
    for queue in ["shop/in", "shop/in", "shop/in", "mail/in", "plain"] {
        client.publish(queue, vec![0; 600]).await.unwrap();
    }
    assert_over_quota(client.publish("shop/out", "x").await, "4 messages, its quota is 3");
    server.kill().await;
    let server = server.restart().await;
    let client = server.client().await;
    assert_over_quota(client.publish("shop/out", "x").await, "4 messages, its quota is 3");
    assert_over_quota(client.publish("mail/in", vec![0; 600]).await, "bytes, its quota is 1000");
    assert_over_quota(client.create_queue("shop/more", proto::QueueSettings::default()).await, "3 queues");

    let take = async || client.receive("shop/in", 1, Duration::from_secs(30), None).await.unwrap().remove(0);
    within("a result", take().await.ack_and_publish("shop/out", "done")).await.unwrap();
    client.publish("shop/out", "drops the oldest").await.unwrap();
    let fills_up = async |free| {
        client.publish_all("shop/in", vec!["x".into(); free]).await.unwrap();
        assert_over_quota(client.publish("shop/in", "x").await, "4 messages");
    };
    take().await.ack().await.unwrap();
    fills_up(1).await;
    client.purge_queue("shop/in").await.unwrap();
    fills_up(2).await;
    client.delete_queue("shop/out").await.unwrap();
    fills_up(1).await;
    client.create_queue("shop/more", proto::QueueSettings::default()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_at_its_stream_quota_can_still_make_unary_calls() {
    let server = Server::start_with(&["--set=quotas.tokens.shop={streams=1,calls=1}"]).await;
    server.run(&["queue", "create", "q"]).await.ok();
    let secret = server.run(&["token", "create", "shop", "--grant", "consume"]).await.ok();
    let mut shop = Raw::with_token(&server, secret.trim()).await;
    let request = proto::SubscribeRequest { queue: "q".to_owned(), ..Default::default() };
    let _open = shop.queues.subscribe(request.clone()).await.unwrap();
    assert!(expect_status(shop.queues.subscribe(request).await).3.contains("quota of 1 open streams"));
    shop.admin.get_server(proto::GetServerRequest {}).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_letter_reasons_cannot_be_traded_for_quota() {
    let server = Server::start_with(&["--set=quotas.namespaces.*.bytes=400"]).await;
    server.run(&["queue", "create", "dead"]).await.ok();
    server.run(&["queue", "create", "q", "--dead-letter-queue=dead"]).await.ok();
    let client = server.client().await;
    client.publish("q", "x").await.unwrap();
    let take = async |queue| client.receive(queue, 1, Duration::from_secs(30), None).await.unwrap().remove(0);
    take("q").await.nack_with(bbq_client::Nack::dead_letter("x".repeat(1000))).await.unwrap();
    let dead = take("dead").await;
    let receipts = vec![dead.receipt().to_owned()];
    let publish = proto::PublishRequest {
        target: Some(proto::publish_request::Target::Queue("q".to_owned())),
        messages: vec![proto::Message { body: vec![0; 1000].into(), ..Default::default() }],
        ..Default::default()
    };
    let acks = vec![proto::AckRequest { queue: "dead".to_owned(), receipts }];
    let trade = proto::TransactRequest { acks, publishes: vec![publish], ..Default::default() };
    assert_eq!(expect_status(Raw::connect(&server).await.queues.transact(trade).await).1, "QUOTA_EXCEEDED");
}
