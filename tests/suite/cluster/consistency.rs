//! The consistency check, with a follower that has applied one Ack differently.

use std::path::Path;
use std::time::Duration;

use bbq_client::proto::{Ordering, QueueSettings};
use bbq_harness::cluster::{Cluster, files};
use bbq_store::{EntryBuilder, ReplayEntry};
use bbq_types::{ClusterVersion, Command, LogId};
use bytes::Bytes;

const METRIC: &str = "bbq_cluster_inconsistent_nodes";
/// A restart replays the whole journal.
const SETTINGS: [&str; 1] = ["store.checkpoint_interval_ms=3600000"];

/// Makes the Ack in the journal of a stopped node name another attempt, so that it removes nothing.
fn alter_the_ack(data: &Path) {
    let count = files::rewrite_entries(data, |payload| {
        let mut entry = ReplayEntry::decode(LogId::default(), &Bytes::copy_from_slice(payload)).ok()?;
        let Some(Command::Ack { lease_refs, .. }) =
            entry.commands.iter_mut().find(|command| matches!(command, Command::Ack { .. }))
        else {
            return None;
        };
        lease_refs[0].attempt.0 += 1;
        let mut altered = EntryBuilder::new(entry.now);
        for command in &entry.commands {
            altered.push(command);
        }
        Some(altered.into_payload().to_vec())
    });
    assert_eq!(count, 1);
}

/// Returns once all nodes have the Ack.
async fn ack_one_message(cluster: &Cluster) {
    let client = cluster.admin();
    let settings = QueueSettings { ordering: Ordering::Fifo.into(), ..QueueSettings::default() };
    client.create_queue("q", settings).await.unwrap();
    client.publish("q", "acked").await.unwrap();
    let lease = Some(Duration::from_secs(3600));
    let mut deliveries = client.receive("q", 1, Duration::from_secs(10), lease).await.unwrap();
    deliveries.remove(0).ack().await.unwrap();
    cluster.until_compared().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_cluster_reports_a_replica_that_differs_until_the_remedy_is_followed() {
    let mut cluster = Cluster::start_with(3, &SETTINGS).await;
    ack_one_message(&cluster).await;
    assert_eq!(cluster.status().await.inconsistency, "");

    cluster.kill(2).await;
    alter_the_ack(&cluster.data(2));
    cluster.restart(2).await;
    for index in cluster.indexes() {
        cluster.node_mut(index).process.may_log_inconsistency = true;
    }
    cluster.make_leader(0).await;
    let is_reported = |cluster_says: &str| cluster_says.contains("node 3 differs from that of the majority");
    let status = cluster
        .until_status("the difference", |status| is_reported(&status.inconsistency).then(|| status.clone()))
        .await;
    assert_eq!(status.nodes.iter().map(|node| node.inconsistent).collect::<Vec<_>>(), [false, false, true]);
    cluster.until_logged(0, "start it with an empty one").await;
    cluster.until_metric(0, METRIC, |nodes| nodes == 1.0).await;
    assert!(cluster.run(&["cluster", "status"]).await.stderr.contains("the replicas are inconsistent"));

    // Nothing has repaired the node. When it leads, the remedy must not be to empty the other two.
    cluster.make_leader(2).await;
    let blames_leader =
        |cluster_says: &str| cluster_says.contains("the state of the leader, node 3, differs");
    cluster
        .until_status("the leader's difference", |status| blames_leader(&status.inconsistency).then_some(()))
        .await;
    assert_eq!(cluster.admin().get_queue("q").await.unwrap().stats.unwrap().leased, 1);
    cluster.until_metric(0, METRIC, |nodes| nodes == 0.0).await;

    cluster.make_leader(0).await;
    cluster.stop(2).await;
    cluster.replace(2).await;
    cluster.until_status("the new node", |status| (status.nodes.last()?.id == 4).then_some(())).await;
    cluster.until_compared().await;
    cluster.until_status("no difference", |status| status.inconsistency.is_empty().then_some(())).await;
    cluster.until_metric(0, METRIC, |nodes| nodes == 0.0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_cluster_version_does_not_rise_while_a_replica_differs() {
    let mut cluster = Cluster::start_with(3, &[SETTINGS[0], "cluster.max_version=1"]).await;
    ack_one_message(&cluster).await;
    for index in cluster.indexes() {
        cluster.kill(index).await;
    }
    alter_the_ack(&cluster.data(2));
    for index in cluster.indexes() {
        let settings = ["--set", "cluster.max_version=0", "--set", "cluster.version_delay_ms=0"];
        cluster.configure(index, |setup| setup.args(&settings));
        cluster.restart(index).await;
        cluster.node_mut(index).process.may_log_inconsistency = true;
    }
    let is_held = |pending: &str| pending.contains("held back, because the replicas are inconsistent");
    cluster.until_status("the hold", |status| is_held(&status.pending_upgrade).then_some(())).await;
    let error = cluster.admin().finalize_upgrade().await.unwrap_err();
    assert_eq!(error.reason(), Some("CLUSTER_NOT_READY"), "{error}");
    assert_eq!(cluster.status().await.cluster_version, ClusterVersion::BASELINE.0);
}
