//! The scrub of a real server, the advice for a damaged node, and backups of a cluster.

use std::time::Duration;

use bbq_client::PageRequest;
use bbq_client::proto::{MessageState, QueueSettings};
use bbq_harness::cluster::files::Extent;
use bbq_harness::cluster::ledger::Ledger;
use bbq_harness::cluster::{Cluster, LAST_SCRUB, REPAIRED_VALUES, REPAIRS, files};
use bbq_harness::{Cli, eventually};

const DAMAGE_FOUND: &str = "bbq_damage_found_total";
const SETTINGS: [&str; 3] =
    ["store.reserve_bytes=1048576", "store.segment_bytes=1048576", "store.checkpoint_interval_ms=100"];

/// Publishes, and damages a body of the node at `index`, which is left stopped.
async fn stop_with_bad_body(cluster: &mut Cluster, index: usize, extent: Extent) -> Ledger {
    let mut ledger = Ledger::new(cluster).await;
    ledger.publish(&cluster.client(), 1, 60).await;
    ledger.until_checkpointed(cluster, index).await;
    cluster.stop(index).await;
    files::damage_content(&cluster.data(index).join("bodies"), ledger.newest_body(), extent).unwrap();
    ledger
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_finds_a_bad_body_that_nobody_reads_and_is_repaired() {
    let mut cluster = Cluster::start_with(3, &SETTINGS).await;
    let ledger = stop_with_bad_body(&mut cluster, 1, Extent::BeyondParity).await;
    let checked = Cli::new(&["check", cluster.data(1).to_str().unwrap()]).run().await;
    let printed = format!("{}{}", checked.stdout, checked.stderr);
    assert!(printed.contains(".bodies") && printed.contains("from parity or from its peers"), "{printed}");
    assert!(!printed.contains("restore a backup"), "{printed}");

    cluster.restart(1).await;
    cluster.until_metric(1, DAMAGE_FOUND, |found| found > 0.0).await;
    cluster.until_metric(1, REPAIRED_VALUES, |repaired| repaired == 1.0).await;
    ledger.assert_holds_on(&cluster, 1).await;
    assert_eq!(cluster.node(1).metric(REPAIRS).await, Some(0.0));
    for index in [0, 2] {
        cluster.until_metric(index, LAST_SCRUB, |time| time > 0.0).await;
        assert_eq!(cluster.node(index).metric(DAMAGE_FOUND).await, Some(0.0));
    }
}

/// A cluster that finds damage only when it reads it.
async fn start_without_scrub() -> Cluster {
    Cluster::start_with(3, &[&SETTINGS[..], &["store.scrub_bytes_per_second=0"]].concat()).await
}

/// Publishes, and damages the newest body on each of the running nodes at `indexes`.
async fn damage_new_body(cluster: &Cluster, ledger: &mut Ledger, indexes: &[usize]) {
    ledger.publish(&cluster.client(), 1, 60).await;
    for index in cluster.indexes() {
        ledger.until_checkpointed(cluster, index).await;
    }
    for &index in indexes {
        files::damage_content(
            &cluster.data(index).join("bodies"),
            ledger.newest_body(),
            Extent::BeyondParity,
        )
        .unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn different_bad_bodies_on_all_nodes_cost_no_message_and_no_vote() {
    let cluster = start_without_scrub().await;
    let mut ledger = Ledger::new(&cluster).await;
    for indexes in [&[0][..], &[1], &[2], &[0, 1]] {
        damage_new_body(&cluster, &mut ledger, indexes).await;
    }
    cluster.make_leader(0).await;
    let received = cluster.run(&["subscribe", "ledger", "--count", "240", "--json"]).await.ok();
    assert_eq!(received.lines().count(), 240);
    assert_eq!(cluster.node(0).metric(REPAIRED_VALUES).await, Some(2.0));
    for node in cluster.nodes() {
        assert_eq!(node.metric(REPAIRS).await, Some(0.0));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_with_a_bad_body_replaces_a_follower() {
    let mut cluster = start_without_scrub().await;
    let mut ledger = Ledger::new(&cluster).await;
    damage_new_body(&cluster, &mut ledger, &[0]).await;
    cluster.make_leader(0).await;
    cluster.kill(2).await;
    files::remove(&cluster.data(2).join("state"));
    cluster.restart(2).await;
    ledger.assert_holds_on(&cluster, 2).await;
    assert_eq!(cluster.node(0).metric(REPAIRED_VALUES).await, Some(1.0));
    assert_eq!(cluster.node(0).metric(REPAIRS).await, Some(0.0));
}

/// Consumes the ledger's queue. Each message must arrive intact, or leave a dead letter that no redrive moves.
/// Returns the number of those.
async fn drain_and_count_lost(cluster: &Cluster, ledger: &Ledger) -> usize {
    let client = cluster.client();
    let mut missing = ledger.messages().clone();
    eventually("the queue is empty", async || {
        for delivery in client.receive("ledger", 100, Duration::from_millis(100), None).await.unwrap() {
            assert_eq!(missing.remove(&delivery.sequence()).unwrap(), delivery.message().body);
            delivery.ack().await.unwrap();
        }
        let stats = client.get_queue("ledger").await.unwrap().stats.unwrap();
        (stats.ready + stats.dead_letter_pending == 0).then(|| assert_eq!(stats.bytes, 0))
    })
    .await;
    if missing.is_empty() {
        return 0;
    }
    let redriven = cluster.run(&["redrive", "ledger"]).await;
    assert!(redriven.stderr.contains(&format!("{} destroyed by disk damage", missing.len())), "{redriven:?}");
    let dead_letters = client.receive("ledger.dead", 100, Duration::ZERO, None).await.unwrap();
    let sequences = dead_letters.iter().map(|dead_letter| {
        let message = dead_letter.message();
        assert!(message.body.is_empty() && message.attributes["bbq-dead-letter-reason"] == "disk_damage");
        message.attributes["bbq-dead-letter-sequence"].parse::<u64>().unwrap()
    });
    assert!(sequences.eq(missing.keys().copied()));
    let leader = cluster.node(if cluster.indexes().len() > 1 { cluster.leader().await } else { 0 });

    assert_eq!(files::matching(&leader.data().join("bodies"), "*.damaged").len(), 1);
    missing.len()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_body_is_set_aside_only_once_all_voters_have_reported_a_bad_copy() {
    let mut cluster = start_without_scrub().await;
    let mut ledger = Ledger::new(&cluster).await;
    damage_new_body(&cluster, &mut ledger, &[0, 1, 2]).await;
    cluster.make_leader(0).await;
    cluster.stop(2).await;
    let client = cluster.client();
    // The backup finds the damage, and gives up waiting for the repair.
    let backup = cluster.scratch().join("backup");
    assert!(cluster.run(&["backup", backup.to_str().unwrap()]).await.error_line().contains("backup failed"));
    cluster.until_metric(0, "bbq_damaged_values", |values| values > 0.0).await;
    assert!(cluster.run(&["explain", "ledger"]).await.ok().contains("damaged on the disk"));
    client.create_queue("other", QueueSettings::default()).await.unwrap();
    client.publish("other", "job").await.unwrap();
    assert_eq!(cluster.run(&["subscribe", "other", "--count", "1"]).await.ok().trim(), "job");

    cluster.restart(2).await;
    let lost = drain_and_count_lost(&cluster, &ledger).await;
    assert!((1..=31).contains(&lost));
    assert_eq!(cluster.node(0).metric("bbq_messages_lost_total").await, Some(lost as f64));
    for index in cluster.indexes() {
        cluster.until_metric(index, "bbq_damaged_values", |values| values == 0.0).await;
        assert_eq!(cluster.node(index).metric(REPAIRS).await, Some(0.0));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flipped_bit_or_a_bad_sector_costs_a_standalone_server_no_message_and_no_backup() {
    for extent in [Extent::Bit, Extent::Sector] {
        let mut cluster =
            Cluster::start_with(1, &[&SETTINGS[..], &["store.scrub_bytes_per_second=0"]].concat()).await;
        let ledger = stop_with_bad_body(&mut cluster, 0, extent).await;
        cluster.restart(0).await;
        cluster.run(&["backup", cluster.scratch().join("backup").to_str().unwrap()]).await.ok();
        assert_eq!(drain_and_count_lost(&cluster, &ledger).await, 0, "{extent:?}");
        assert!(cluster.node(0).metric(DAMAGE_FOUND).await >= Some(1.0));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_queue_that_waits_for_a_repair_holds_up_no_other_queue() {
    let mut cluster = start_without_scrub().await;
    let mut ledger = Ledger::new(&cluster).await;
    let client = cluster.client();
    client.create_queue("other", QueueSettings::default()).await.unwrap();
    client.publish("other", "job").await.unwrap();
    damage_new_body(&cluster, &mut ledger, &[0, 1]).await;
    cluster.make_leader(0).await;
    cluster.stop(2).await;

    // The expiry sweep runs into the damage, whose only intact copy is on the stopped node.
    cluster.run(&["queue", "update", "ledger", "--time-to-live", "1s", "--yes"]).await.ok();
    cluster.until_metric(0, "bbq_damaged_values", |values| values > 0.0).await;
    cluster.run(&["queue", "update", "other", "--time-to-live", "1s", "--dead-letter-expired"]).await.ok();
    let client = cluster.client();
    let depth = async |queue| Some(client.get_queue(queue).await.ok()?.stats?.ready);
    eventually("a dead letter", async || depth("other.dead").await.filter(|&ready| ready == 1)).await;
    assert!(depth("ledger").await > Some(0));

    cluster.restart(2).await;
    eventually("all have expired", async || depth("ledger").await.filter(|&ready| ready == 0)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standalone_server_sets_aside_what_it_cannot_correct_and_keeps_serving() {
    let mut cluster = Cluster::start_with(1, &SETTINGS).await;
    let ledger = stop_with_bad_body(&mut cluster, 0, Extent::BeyondParity).await;
    cluster.restart(0).await;
    assert!(cluster.until_logged(0, "no intact copy exists").await.contains(".bodies is damaged"));
    assert!(cluster.run(&["explain", "ledger", "60"]).await.ok().contains("destroyed message 60"));
    cluster.run(&["backup", cluster.scratch().join("backup").to_str().unwrap()]).await.ok();
    cluster.stop(0).await;
    Cli::new(&["check", cluster.data(0).to_str().unwrap()]).run().await.ok();
    cluster.restart(0).await;
    assert!((1..=31).contains(&drain_and_count_lost(&cluster, &ledger).await));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_and_a_peek_wait_for_the_repair() {
    let cluster =
        Cluster::start_with(1, &[&SETTINGS[..], &["store.scrub_bytes_per_second=0"]].concat()).await;
    let mut ledger = Ledger::new(&cluster).await;
    damage_new_body(&cluster, &mut ledger, &[0]).await;
    damage_new_body(&cluster, &mut ledger, &[0]).await;
    let backup = cluster.scratch().join("backup");
    cluster.run(&["backup", backup.to_str().unwrap()]).await.ok();
    damage_new_body(&cluster, &mut ledger, &[0]).await;
    let page = PageRequest { size: 1000, token: String::new() };
    let page = cluster.client().peek("ledger", MessageState::Unspecified, page).await.unwrap();
    assert_eq!(page.items[179].last_failure.as_ref().unwrap().error, "disk_damage");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_message_that_dies_of_another_cause_is_not_redriven() {
    let cluster = Cluster::start_with(1, &SETTINGS).await;
    let mut ledger = Ledger::new(&cluster).await;
    damage_new_body(&cluster, &mut ledger, &[0]).await;
    cluster.run(&["queue", "update", "ledger", "--time-to-live", "1s", "--dead-letter-expired"]).await.ok();
    let client = cluster.client();
    let depth = async |queue| Some(client.get_queue(queue).await.ok()?.stats?.ready);
    eventually("all have expired", async || depth("ledger.dead").await.filter(|&ready| ready == 60)).await;
    cluster.run(&["queue", "update", "ledger", "--time-to-live", "1h"]).await.ok();
    assert!(cluster.run(&["redrive", "ledger"]).await.stderr.contains("destroyed by disk damage"));
    let redriven = client.receive("ledger", 100, Duration::ZERO, None).await.unwrap();
    assert!(!redriven.is_empty() && redriven.iter().all(|delivery| !delivery.body().is_empty()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_clusters_backup_is_restored_only_on_request_and_never_over_a_member() {
    let mut cluster = Cluster::start_with(2, &SETTINGS).await;
    let file = cluster.scratch().join("backup");
    let target = cluster.scratch().join("restored");
    let file = file.to_str().unwrap();
    cluster.run(&["backup", file]).await.ok();
    let restore = Cli::new(&["restore", file, "--data-dir", target.to_str().unwrap()]);
    let error = restore.run().await.error_line();
    assert!(error.contains("needs no backup") && error.contains("--force-new-cluster"), "{error}");
    assert!(!target.exists());

    cluster.stop(1).await;
    let forced = |directory: &std::path::Path| {
        Cli::new(&["restore", file, "--force-new-cluster", "--data-dir", directory.to_str().unwrap()])
    };
    let error = forced(&cluster.data(1)).run().await.error_line();
    assert!(error.contains("restores itself from its peers"), "{error}");

    let restored = forced(&target).run().await;
    assert!(restored.stderr.contains("separate system"), "{restored:?}");
    restored.ok();
    Cli::new(&["check", target.to_str().unwrap()]).run().await.ok();
}
