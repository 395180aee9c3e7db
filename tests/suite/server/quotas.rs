//! Quotas: a namespace cannot grow past its quota, while its consumers and other namespaces are unaffected.

use std::path::Path;
use std::time::Duration;

use bbq_client::{Client, Error, Transport, proto};
use bbq_harness::bulk::{fill, message};
use bbq_harness::raw::{Raw, expect_status};
use bbq_harness::{Server, within};
use rustix::process::Signal;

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
async fn a_token_whose_idle_subscriptions_fill_its_share_can_still_publish_and_settle() {
    /// Fewer than the limit of a connection, so that only the token's share refuses a subscription.
    const PER_CONNECTION: usize = 500;
    let server = Server::start_with(&["--set=memory=128MiB"]).await;
    server.run(&["queue", "create", "idle"]).await.ok();
    server.run(&["queue", "create", "busy"]).await.ok();
    let secret = server.run(&["token", "create", "shop", "--grant=consume", "--grant=publish"]).await.ok();

    let subscribe = proto::SubscribeRequest { queue: "idle".to_owned(), ..Default::default() };
    let mut subscriptions = Vec::new();
    let mut shop = Raw::with_token(&server, secret.trim()).await;
    let refused = loop {
        match shop.queues.subscribe(subscribe.clone()).await {
            Ok(subscription) => subscriptions.push(subscription),
            refused @ Err(_) => break refused,
        }
        assert!(subscriptions.len() < 10_000, "no subscription is refused");
        if subscriptions.len().is_multiple_of(PER_CONNECTION) {
            shop = Raw::with_token(&server, secret.trim()).await;
        }
    };
    let (_, reason, _, text) = expect_status(refused);
    assert_eq!(reason, "TOO_MANY_CALLS", "{text}");
    assert!(text.contains("token shop has reached its share"), "{text}");

    fill(&shop, "busy", 2, || message("job")).await;
    // A Receive can wait like a subscription, so another token name has to lease the messages.
    let mut admin = Raw::connect(&server).await;
    let queue = "busy".to_owned();
    let receive = proto::ReceiveRequest { queue: queue.clone(), max_messages: 2, ..Default::default() };
    let deliveries = admin.queues.receive(receive).await.unwrap().into_inner().deliveries;
    let receipts: Vec<_> = deliveries.into_iter().map(|delivery| delivery.receipt).collect();
    assert_eq!(receipts.len(), 2);

    let extend =
        proto::ExtendRequest { queue: queue.clone(), receipts: receipts.clone(), ..Default::default() };
    assert_eq!(shop.queues.extend(extend).await.unwrap().into_inner().failures, []);
    let ack =
        proto::AckRequest { queue: queue.clone(), receipts: receipts[..1].to_vec(), ..Default::default() };
    assert_eq!(shop.queues.ack(ack).await.unwrap().into_inner().failures, []);
    let nack = proto::NackRequest { queue, receipts: receipts[1..].to_vec(), ..Default::default() };
    assert_eq!(shop.queues.nack(nack).await.unwrap().into_inner().failures, []);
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
    let acks = vec![proto::AckRequest { queue: "dead".to_owned(), receipts, ..Default::default() }];
    let trade = proto::TransactRequest { acks, publishes: vec![publish], ..Default::default() };
    assert_eq!(expect_status(Raw::connect(&server).await.queues.transact(trade).await).1, "QUOTA_EXCEEDED");
}

async fn client_with_grants(server: &Server, name: &str, grants: &[&str]) -> Client {
    let grants = grants.iter().flat_map(|grant| ["--grant", grant]);
    let secret =
        server.run(&["token", "create", name].into_iter().chain(grants).collect::<Vec<_>>()).await.ok();
    Client::connect_lazily(&server.profile_of(Some(secret.trim()), Transport::Http2)).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn namespaces_that_a_caller_invents_share_one_quota() {
    let quotas = ["--set=quotas.namespaces.*.messages=2", "--set=quotas.namespaces.shop9.messages=1"];
    let mut server = Server::start_with(&quotas).await;
    let shop = client_with_grants(&server, "shop", &["manage:shop*"]).await;
    let twin = client_with_grants(&server, "twin", &["manage:shop*", "manage:shop3/*"]).await;
    let all = client_with_grants(&server, "all", &["manage"]).await;
    let admin = server.client().await;
    let creators = [
        (&shop, ["shop/q", "shop1/q"]),
        (&twin, ["shop2/q", "shop3/q"]),
        (&all, ["a/q", "b/q"]),
        (&admin, ["shop1/other", "shop4/q"]),
        (&shop, ["shop4/other", "shop9/q"]),
    ];
    for (client, queues) in creators {
        for queue in queues {
            client.create_queue(queue, proto::QueueSettings::default()).await.unwrap();
        }
    }
    for queue in ["shop1/q", "shop2/q", "a/q", "b/q"] {
        admin.publish(queue, "x").await.unwrap();
    }
    server.kill().await;
    let server = server.restart().await;
    let admin = server.client().await;
    for queue in ["shop/q", "shop1/q", "shop1/other", "shop2/q"] {
        assert_over_quota(admin.publish(queue, "x").await, "namespace \"shop\" ");
        assert_over_quota(admin.publish(queue, "x").await, "would have 3 messages");
    }
    assert_over_quota(admin.publish("b/q", "x").await, "of which \"b\" is a part");
    // A grant, an admin and an entry have named these.
    for queue in ["shop3/q", "shop4/other", "shop9/q"] {
        admin.publish(queue, "x").await.unwrap();
    }
}

/// Replaces the configuration as Kubernetes does: `bbq.toml` is a link, whose target changes.
fn swap_config(directory: &Path, text: &str) {
    let version = directory.join(format!("{:x}.toml", rand::random::<u64>()));
    let link = directory.join("link");
    std::fs::write(&version, text).unwrap();
    std::os::unix::fs::symlink(&version, &link).unwrap();
    std::fs::rename(link, directory.join("bbq.toml")).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn quotas_follow_the_configuration_file_unless_it_is_invalid_or_gone() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("bbq.toml");
    let audit = directory.path().join("audit.log");
    swap_config(directory.path(), "");
    let audit_file = format!("--set=audit.file={}", audit.display());
    let mut server = Server::start_with(&["--config", file.to_str().unwrap(), &audit_file]).await;
    let client = server.client().await;
    client.create_queue("shop/q", proto::QueueSettings::default()).await.unwrap();
    client.create_queue("idle", proto::QueueSettings::default()).await.unwrap();
    client.publish_all("shop/q", vec!["x".into(); 5]).await.unwrap();
    let secret = server.run(&["token", "create", "worker", "--grant", "consume"]).await.ok();
    let mut worker = Raw::with_token(&server, secret.trim()).await;
    let subscribe = proto::SubscribeRequest { queue: "idle".to_owned(), ..Default::default() };
    let open = worker.queues.subscribe(subscribe.clone()).await.unwrap();

    let lowered =
        "drain_timeout_ms = 9000\n[quotas]\nnamespaces.shop.messages = 1\ntokens.worker.streams = 1";
    swap_config(directory.path(), lowered);
    assert!(server.process.stderr.contains("need a restart").await.contains("quotas reloaded"));
    assert_over_quota(client.publish("shop/q", "x").await, "6 messages, its quota is 1");
    assert!(expect_status(worker.queues.subscribe(subscribe).await).3.contains("quota of 1 open streams"));
    assert_eq!(client.get_queue("idle").await.unwrap().stats.unwrap().consumers, 1, "the stream stays open");
    let taken = client.receive("shop/q", 1, Duration::from_secs(30), None).await.unwrap().remove(0);
    within("a result", taken.ack_and_publish("shop/q", "done")).await.unwrap();

    swap_config(directory.path(), "quotas.namespaces.shop.mesages = 100");
    server.signal(Signal::HUP);
    server.process.stderr.contains("did you mean").await;
    server.process.stderr.contains("configuration not reloaded").await;
    std::fs::remove_file(&file).unwrap();
    server.signal(Signal::HUP);
    server.process.stderr.contains("the configuration file is gone").await;
    assert_eq!(server.metric("bbq_config_last_reload_successful").await, Some(0.0));
    assert_over_quota(client.publish("shop/q", "x").await, "6 messages, its quota is 1");

    swap_config(directory.path(), "quotas.namespaces.shop.messages = 6");
    server.signal(Signal::HUP);
    server.process.stderr.until("a second reload", |log| log.matches("quotas reloaded").count() == 2).await;
    client.publish("shop/q", "x").await.unwrap();
    assert_over_quota(client.publish("shop/q", "x").await, "7 messages, its quota is 6");
    drop((open, worker, client));
    server.stop().await;
    let lines = std::fs::read_to_string(audit).unwrap();
    let lines = lines.lines().map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap());
    let changes: Vec<_> = lines.filter(|line| line["call"] == "ReloadQuotas").collect();
    assert_eq!(changes.len(), 4, "{changes:?}");
    assert_eq!(changes[2]["object"], "quotas.namespaces.shop");
    assert_eq!(changes[2]["detail"], "{ messages = 1 } -> { messages = 6 }");
}
