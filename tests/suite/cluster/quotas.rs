//! Quotas and shares in a cluster: a later leader knows them too.

use bbq_client::proto::QueueSettings;
use bbq_harness::cluster::Cluster;
use bbq_harness::eventually;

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
