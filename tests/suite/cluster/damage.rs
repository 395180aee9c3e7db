//! A node with damaged data gets it back from its peers, and harms nobody meanwhile.
//!
//! `every_file` covers single files. These are the cases that need a particular history.

use std::path::PathBuf;

use bbq_harness::cluster::ledger::Ledger;
use bbq_harness::cluster::{Cluster, REPAIRED_VALUES, REPAIRS, files};
use bbq_harness::eventually;

const LOST: &str = "bbq_cluster_lost_data_directories";

/// Three nodes that have confirmed messages, acks and tokens. Node 0 leads.
async fn cluster_with_data() -> (Cluster, Ledger) {
    let cluster =
        Cluster::start_with(3, &["store.reserve_bytes=1048576", "store.segment_bytes=1048576"]).await;
    let mut ledger = Ledger::new(&cluster).await;
    let client = cluster.client();
    ledger.replace_token(&client).await;
    ledger.replace_token(&client).await;
    ledger.publish(&client, 1, 60).await;
    ledger.ack(&client, 10).await;
    cluster.until_settled().await;
    cluster.make_leader(0).await;
    (cluster, ledger)
}

/// Damages the newest body in a node's blob files, and returns that file's name.
fn damage_body(cluster: &Cluster, index: usize, ledger: &Ledger) -> PathBuf {
    let bodies = cluster.data(index).join("bodies");
    let path = files::damage_content(&bodies, ledger.newest_body(), files::Extent::BeyondParity)
        .expect("a checkpoint has the body");
    path.file_name().unwrap().into()
}

/// Waits until `bbq cluster status` fails, and names the nodes at `missing` and the command that accepts the
/// risk.
async fn until_waiting_for(cluster: &Cluster, missing: &[usize]) {
    let addresses: Vec<_> = missing.iter().map(|&index| cluster.address(index).to_string()).collect();
    eventually("the status names the missing nodes", async || {
        let error = cluster.run(&["cluster", "status"]).await.error_line();
        let (_, reason) = error.split_once("quorum").unwrap_or(("", &error));
        let names_them = addresses.iter().all(|address| reason.contains(address));
        (names_them && error.contains("bbq cluster force-new")).then_some(())
    })
    .await;
}

fn assert_all_running(cluster: &mut Cluster) {
    for index in cluster.indexes() {
        assert!(cluster.is_running(index), "node index {index} has exited");
    }
}

/// An outdated configuration would make its holder propose a change that the others cannot apply.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_a_damaged_configuration_leads_and_nobody_exits() {
    let (mut cluster, mut ledger) = cluster_with_data().await;
    for (index, copies) in [(1, 0..1), (1, 1..2), (2, 0..2)] {
        cluster.make_leader(0).await;
        cluster.stop(index).await;
        let data = cluster.data(index);
        for path in &files::matching(&data.join("journal"), "config-*")[copies] {
            files::flip(path, 20);
        }
        let checked = bbq_harness::Cli::new(&["check", data.to_str().unwrap()]).run().await;
        assert!(format!("{}{}", checked.stdout, checked.stderr).contains("config-"), "{checked:?}");
        cluster.launch(index);
        ledger.assert_holds_on(&cluster, index).await;
        ledger.publish(&cluster.client(), 1, 1).await;
        cluster.until_settled().await;
        assert_all_running(&mut cluster);
    }
    assert!(!cluster.data(1).join("damaged").exists(), "one good copy is enough");
    cluster.until_metric(2, REPAIRS, |repairs| repairs == 1.0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_downgraded_node_exits_instead_of_repairing_data_that_it_cannot_read() {
    let mut cluster = Cluster::start(3).await;
    cluster.stop(2).await;
    let data = cluster.data(2);
    std::fs::write(data.join("FORMAT"), "bbq format 99\n").unwrap();
    std::fs::write(data.join("state/conf"), "of a newer version").unwrap();
    std::fs::rename(data.join("journal"), data.join("wal")).unwrap();
    let before = files::list(&data);
    let error = cluster.node(2).restart_setup().run().await.stderr;
    assert!(error.contains("format 99"), "{error}");
    assert_eq!(files::list(&data), before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_a_bad_blob_index_replaces_that_file_and_keeps_its_vote() {
    let (mut cluster, mut ledger) = cluster_with_data().await;
    ledger.until_checkpointed(&cluster, 1).await;
    cluster.stop(1).await;
    let path = cluster.data(1).join("bodies").join(damage_body(&cluster, 1, &ledger));
    files::flip(&path, 0);
    cluster.launch(1);
    eventually("the file is replaced", async || (!path.exists()).then_some(())).await;
    ledger.assert_holds_on(&cluster, 1).await;
    assert_eq!(cluster.node(1).metric(REPAIRS).await, Some(0.0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_a_cut_blob_file_sets_its_data_aside_and_does_not_advise_a_backup() {
    let (mut cluster, mut ledger) = cluster_with_data().await;
    ledger.until_checkpointed(&cluster, 1).await;
    cluster.stop(1).await;
    let name = damage_body(&cluster, 1, &ledger);
    files::cut(&cluster.data(1).join("bodies").join(&name), 10);
    cluster.launch(1);
    ledger.assert_holds_on(&cluster, 1).await;
    cluster.until_metric(1, REPAIRS, |repairs| repairs == 1.0).await;
    let log = cluster.until_logged(1, name.to_str().unwrap()).await;
    assert!(!log.to_lowercase().contains("restore a backup"), "{log}");
    let aside = files::list(&cluster.data(1).join("damaged"));
    assert!(aside.iter().any(|path| path.ends_with(&name)), "{aside:?}");
    assert_eq!(cluster.node(1).metric(LOST).await.unwrap_or(0.0), 0.0);
    assert_eq!(cluster.node_id(1).await, 2, "a repaired node keeps its id");
    assert_all_running(&mut cluster);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_node_gets_its_snapshot_although_the_leader_has_a_bad_body() {
    let (mut cluster, mut ledger) = cluster_with_data().await;
    ledger.until_checkpointed(&cluster, 0).await;
    // The restart empties the caches.
    cluster.stop(0).await;
    cluster.restart(0).await;
    cluster.prepare_to_grow().await;
    cluster.make_leader(0).await;
    damage_body(&cluster, 0, &ledger);
    let new = cluster.join().await;
    cluster.until_caught_up(new).await;
    cluster.until_metric(0, REPAIRED_VALUES, |values| values == 1.0).await;
    // Makes room for the new node among the voters.
    cluster.remove(2).await;
    ledger.assert_holds_on(&cluster, new).await;
    ledger.assert_holds_on(&cluster, 0).await;
}

/// Node 2 lags, nodes 0 and 1 confirm and crash, and node 1 loses the end of its journal. Nodes 1 and 2 are a
/// majority, but neither has all that was confirmed.
async fn a_lost_tail_loses_nothing(lose_tail: fn(&std::path::Path)) {
    let (mut cluster, mut ledger) = cluster_with_data().await;
    cluster.kill(2).await;
    ledger.publish(&cluster.client(), 10, 1).await;
    cluster.kill(0).await;
    cluster.kill(1).await;
    lose_tail(&cluster.data(1));
    cluster.restart(1).await;
    cluster.restart(2).await;
    until_waiting_for(&cluster, &[0]).await;
    cluster.restart(0).await;
    ledger.assert_holds(&cluster).await;
    ledger.assert_holds_on(&cluster, 1).await;
    assert!(files::matching(&cluster.data(0), "lost-*").is_empty());
    assert_all_running(&mut cluster);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_a_bad_last_record_elects_no_leader_that_lacks_it() {
    a_lost_tail_loses_nothing(files::flip_last_record).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_its_last_four_records_elects_no_leader_that_lacks_them() {
    a_lost_tail_loses_nothing(|data| files::cut_last_records(data, 4)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_damaged_nodes_of_three_wait_and_delete_nothing() {
    let (mut cluster, ledger) = cluster_with_data().await;
    cluster.kill(1).await;
    cluster.kill(2).await;
    cluster.kill(0).await;
    let mut segments = Vec::new();
    for index in [1, 2] {
        let (segment, records) = files::last_records(&cluster.data(index));
        files::remove(&cluster.data(index).join("state"));
        files::flip(&segment, records[0].end - 1);
        segments.push((std::fs::read(&segment).unwrap(), segment));
        cluster.launch(index);
    }
    cluster.restart(0).await;
    until_waiting_for(&cluster, &[1, 2]).await;
    assert_all_running(&mut cluster);
    for index in [1, 2] {
        assert!(!cluster.is_ready(index).await);
    }
    for (content, segment) in segments {
        assert!(std::fs::read(&segment).unwrap() == content, "{} has changed", segment.display());
    }

    cluster.kill(0).await;
    cluster.run(&["cluster", "force-new", cluster.data(0).to_str().unwrap()]).await.ok();
    cluster.restart(0).await;
    ledger.assert_holds(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_a_torn_write_elects_a_leader_while_another_is_down() {
    let (mut cluster, mut ledger) = cluster_with_data().await;
    cluster.kill(2).await;
    ledger.publish(&cluster.client(), 10, 1).await;
    cluster.kill(0).await;
    files::tear_next_record(&cluster.data(0));
    cluster.restart(0).await;
    cluster.until_logged(0, "incomplete tail").await;
    cluster.leader().await;
    ledger.publish(&cluster.client(), 1, 1).await;
    ledger.assert_holds(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_killed_while_installing_a_snapshot_elects_a_leader_while_another_is_down() {
    let (mut cluster, mut ledger) = cluster_with_data().await;
    cluster.kill(2).await;
    cluster.kill(0).await;
    // The node's own files stand in for the snapshot. The old journal is gone, and the new one not yet in place.
    let data = cluster.data(0);
    for name in ["journal", "state", "bodies"] {
        files::copy(&data.join(name), &data.join(name).with_extension("install"));
    }
    std::fs::write(data.join("install"), "").unwrap();
    files::remove(&data.join("journal"));
    cluster.restart(0).await;
    cluster.leader().await;
    ledger.publish(&cluster.client(), 1, 1).await;
    ledger.assert_holds(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_nodes_with_torn_journals_and_marks_repair_a_damaged_third() {
    let (mut cluster, mut ledger) = cluster_with_data().await;
    ledger.publish(&cluster.client(), 1, 1).await;
    cluster.until_settled().await;
    for index in [1, 2, 0] {
        cluster.kill(index).await;
    }
    files::remove(&cluster.data(1).join("state"));
    for index in [0, 2] {
        files::tear_next_record(&cluster.data(index));
        files::flip(&cluster.data(index).join("journal/mark"), 20);
        cluster.restart(index).await;
    }
    cluster.launch(1);
    ledger.assert_holds_on(&cluster, 1).await;
    assert_all_running(&mut cluster);
}

/// The stale mark hides the loss at startup, so the leader's commit index is beyond the follower's log.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_that_lost_an_acknowledged_entry_beyond_its_mark_gets_it_back() {
    let mut cluster = Cluster::start_with(3, &["store.checkpoint_interval_ms=3600000"]).await;
    let mut ledger = Ledger::new(&cluster).await;
    cluster.make_leader(0).await;
    let mark = cluster.data(1).join("journal/mark");
    let stale = std::fs::read(&mark).unwrap();
    ledger.publish(&cluster.client(), 5, 1).await;
    cluster.until_caught_up(1).await;
    cluster.kill(1).await;
    std::fs::write(&mark, stale).unwrap();
    files::flip_last_record(&cluster.data(1));
    cluster.launch(1);
    ledger.assert_holds_on(&cluster, 1).await;
    assert_all_running(&mut cluster);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn force_new_rescues_a_node_without_its_mark_and_is_advised_once_it_has_no_peers() {
    let (mut cluster, ledger) = cluster_with_data().await;
    for index in [1, 2, 0] {
        cluster.kill(index).await;
    }
    let data = cluster.data(0);
    for advice in ["restores itself from its peers", "bbq cluster force-new"] {
        files::remove(&data.join("journal/mark"));
        let checked = bbq_harness::Cli::new(&["check", data.to_str().unwrap()]).run().await;
        assert!(format!("{}{}", checked.stdout, checked.stderr).contains(advice), "{checked:?}");
        cluster.run(&["cluster", "force-new", data.to_str().unwrap()]).await.ok();
    }
    cluster.restart(0).await;
    ledger.assert_holds(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_whose_directory_is_an_older_copy_is_repaired() {
    let (mut cluster, mut ledger) = cluster_with_data().await;
    let client = cluster.client();
    let older = cluster.scratch().join("older");
    cluster.stop(1).await;
    files::copy(&cluster.data(1), &older);
    cluster.restart(1).await;
    ledger.ack(&client, 10).await;
    ledger.replace_token(&client).await;
    ledger.publish(&client, 5, 1).await;
    cluster.until_caught_up(1).await;
    cluster.stop(1).await;
    files::copy(&older, &cluster.data(1));
    cluster.launch(1);
    ledger.assert_holds_on(&cluster, 1).await;
    assert_all_running(&mut cluster);
}

/// Such a copy knows no peers, and has the certificate that the clients trust.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_of_the_first_node_from_before_the_joins_does_not_serve_alone() {
    let mut cluster = Cluster::start(1).await;
    let [standalone, only_member] = ["standalone", "only-member"].map(|name| cluster.scratch().join(name));
    cluster.stop(0).await;
    files::copy(&cluster.data(0), &standalone);
    cluster.restart(0).await;
    cluster.join().await;
    cluster.remove_last().await;
    cluster.stop(0).await;
    files::copy(&cluster.data(0), &only_member);
    cluster.restart(0).await;
    cluster.join().await;
    cluster.join().await;
    cluster.until_settled().await;
    cluster.kill(0).await;
    let peers = cluster.peers();
    cluster.configure(0, |setup| setup.peers(&peers));

    files::copy(&standalone, &cluster.data(0));
    cluster.launch(0);
    assert!(!cluster.until_exited(0).await.success());
    cluster.until_logged(0, "are in a cluster already").await;

    files::copy(&only_member, &cluster.data(0));
    cluster.restart(0).await;
    cluster.until_logged(0, "the cluster is forming, and serves once at least three nodes").await;
    assert!(!cluster.is_ready(0).await);
}

/// Repair must not be a way back in.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_node_exits_at_every_start_whether_damaged_or_not() {
    let (mut cluster, ledger) = cluster_with_data().await;
    cluster.stop(0).await;
    cluster.remove(0).await;
    for missing in [None, None, Some("journal")] {
        if let Some(name) = missing {
            files::remove(&cluster.data(0).join(name));
        }
        cluster.launch(0);
        assert!(!cluster.until_exited(0).await.success());
        let log = cluster.node(0).log();
        assert!(log.lines().last().unwrap().contains("removed from its cluster"), "{log}");
    }
    assert_eq!(cluster.status().await.nodes.len(), 2);
    ledger.assert_holds(&cluster).await;
}

/// An older copy of a whole directory verifies. If that node and a lagging one meet first, they elect a
/// leader that lacks confirmed entries, and nobody can know until the third node returns.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_node_that_has_lost_entries_keeps_them_raises_an_alert_and_rejoins() {
    let (mut cluster, mut ledger) = cluster_with_data().await;
    let older = cluster.scratch().join("older");
    for index in [2, 1, 0] {
        cluster.kill(index).await;
    }
    files::copy(&cluster.data(1), &older);
    // Neither node 2 nor the copy learns of the next term, so they could use it a second time.
    cluster.restart(0).await;
    cluster.restart(1).await;
    cluster.leader().await;
    let mut lost = ledger.clone();
    lost.publish(&cluster.client(), 10, 1).await;
    cluster.kill(1).await;
    cluster.kill(0).await;
    files::copy(&older, &cluster.data(1));
    cluster.restart(1).await;
    cluster.restart(2).await;
    cluster.leader().await;
    ledger.publish(&cluster.client(), 3, 1).await;

    cluster.launch(0);
    ledger.assert_holds_on(&cluster, 0).await;
    let kept = files::matching(&cluster.data(0), "lost-*");
    assert_eq!(kept.len(), 1, "{kept:?}");
    assert!(files::find(&kept[0], lost.newest_body()).is_some(), "the lost messages are kept");
    cluster.until_metric(0, LOST, |directories| directories == 1.0).await;
    // The alert lasts until somebody has dealt with the directory.
    cluster.stop(0).await;
    cluster.restart(0).await;
    cluster.until_metric(0, LOST, |directories| directories == 1.0).await;
    assert_all_running(&mut cluster);
}
