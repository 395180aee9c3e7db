//! Quotas and shares in a cluster: a later leader knows them too.

use bbq_client::proto::publish_request::Target;
use bbq_client::proto::{PublishRequest, QueueSettings};
use bbq_harness::bulk::message;
use bbq_harness::cluster::Cluster;
use bbq_harness::eventually;
use bbq_harness::raw::{Raw, channel_at};

#[tokio::test(flavor = "multi_thread")]
async fn a_later_leader_has_the_reloaded_quotas_and_the_backlogs() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("bbq.toml");
    std::fs::write(&file, "").unwrap();
    let setup = |_| Cluster::new_setup().args(&["--config", file.to_str().unwrap()]);
    let cluster =
        Cluster::start_from((0..3).map(setup).collect(), &["store.checkpoint_interval_ms=200"]).await;
    let client = cluster.client();
    client.create_queue("shop/orders", QueueSettings::default()).await.unwrap();
    client.publish("shop/orders", vec![0; 1000]).await.unwrap();

    std::fs::write(&file, "quotas.namespaces.shop.messages = 1").unwrap();
    for index in cluster.indexes() {
        cluster.until_logged(index, "quotas reloaded").await;
    }
    let next = (cluster.leader().await + 1) % 3;
    cluster.make_leader(next).await;
    let error = client.publish("shop/orders", "x").await.unwrap_err();
    assert_eq!(error.reason(), Some("QUOTA_EXCEEDED"), "{error}");
    eventually("the leader reports the backlog", async || {
        let leader = cluster.node(cluster.leader().await);
        leader.metric("bbq_namespace_disk_bytes").await.filter(|&bytes| bytes > 1000.0)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_later_leader_repeats_the_refusals_of_an_independent_publish() {
    let cluster = Cluster::start_from((0..3).map(|_| Cluster::new_setup()).collect(), &[]).await;
    let client = cluster.client();
    client.create_queue("q", QueueSettings { max_messages: 1, ..Default::default() }).await.unwrap();
    let request = PublishRequest {
        target: Some(Target::Queue("q".to_owned())),
        messages: vec![message("a"), message("b")],
        independent: true,
        producer_id: "p".to_owned(),
        request_sequence: 1,
        ..Default::default()
    };
    for _ in 0..2 {
        let leader = cluster.leader().await;
        let channel = channel_at(cluster.node(0), cluster.node(leader).address).await;
        let mut raw = Raw::over(&channel, &cluster.profile_of(leader).token.unwrap());
        let results = raw.queues.publish(request.clone()).await.unwrap().into_inner().results;
        assert_eq!(results[0].sequence, 1);
        assert_eq!(results[1].error.as_ref().unwrap().reason, "QUEUE_FULL");
        client.purge_queue("q").await.unwrap();
        cluster.make_leader((leader + 1) % 3).await;
    }
}
