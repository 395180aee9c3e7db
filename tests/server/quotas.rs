//! A namespace stops at its quota. Its workers and its neighbours go on.

use std::time::Duration;

use bbq_client::{Error, proto};

use crate::support::raw::{Raw, refusal};
use crate::support::{Server, within};

#[track_caller]
fn is_over<T: std::fmt::Debug>(outcome: Result<T, Error>, told: &str) {
    let error = outcome.unwrap_err();
    assert!(error.reason() == Some("QUOTA_EXCEEDED") && error.to_string().contains(told), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_namespace_refuses_growth_and_nothing_else() {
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
    is_over(client.publish("shop/out", "x").await, "4 messages, its quota is 3");
    server.kill().await;
    let server = server.restart().await;
    let client = server.client().await;
    is_over(client.publish("shop/out", "x").await, "4 messages, its quota is 3");
    is_over(client.publish("mail/in", vec![0; 600]).await, "bytes, its quota is 1000");
    is_over(client.create_queue("shop/more", proto::QueueSettings::default()).await, "3 queues");

    let take = async || client.receive("shop/in", 1, Duration::from_secs(30), None).await.unwrap().remove(0);
    within("a result", take().await.ack_and_publish("shop/out", "done")).await.unwrap();
    client.publish("shop/out", "drops the oldest").await.unwrap();
    let fills_up = async |room| {
        client.publish_all("shop/in", vec!["x".into(); room]).await.unwrap();
        is_over(client.publish("shop/in", "x").await, "4 messages");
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
async fn a_token_with_all_its_streams_can_still_call() {
    let server = Server::start_with(&["--set=quotas.tokens.shop={streams=1,calls=1}"]).await;
    server.run(&["queue", "create", "q"]).await.ok();
    let secret = server.run(&["token", "create", "shop", "--grant", "consume"]).await.ok();
    let mut shop = Raw::with_token(&server, secret.trim()).await;
    let request = proto::SubscribeRequest { queue: "q".to_owned(), ..Default::default() };
    let _open = shop.queues.subscribe(request.clone()).await.unwrap();
    assert!(refusal(shop.queues.subscribe(request).await).3.contains("quota of 1 open streams"));
    shop.admin.get_server(proto::GetServerRequest {}).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_reasons_of_dead_letters_buy_no_room() {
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
    assert_eq!(refusal(Raw::connect(&server).await.queues.transact(trade).await).1, "QUOTA_EXCEEDED");
}
