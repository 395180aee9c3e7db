//! A node misses 80 MiB of entries, and catches up from a snapshot or from the leader's old segments.

use std::os::unix::fs::FileExt as _;

use bbq_client::Client;
use bbq_client::proto::QueueSettings;
use bbq_harness::cluster::{Cluster, REPAIRS};
use bbq_harness::eventually;

/// No journal is retained, so that even a short absence needs a snapshot.
const SETTINGS: [&str; 3] =
    ["store.segment_bytes=65536", "store.checkpoint_interval_ms=200", "store.journal_keep_bytes=0"];

async fn publish(client: &Client, count: usize) {
    for _ in 0..count {
        client.publish("q", vec![b'x'; 2 << 20]).await.unwrap();
    }
}

/// Kills a follower and publishes more than the others cache or retain in their journals. Returns its index.
async fn leave_behind(cluster: &mut Cluster, client: &Client) -> usize {
    client.create_queue("q", QueueSettings::default()).await.unwrap();
    let leader = cluster.leader().await;
    let lagging = (leader + 1) % 3;
    cluster.kill(lagging).await;
    publish(client, 40).await;
    for index in [leader, (leader + 2) % 3] {
        let journal = cluster.node(index).data().join("journal");
        eventually("the entries that the node lacks are purged", async || {
            let files = std::fs::read_dir(&journal).unwrap().flatten();
            let segments = files.filter(|file| file.path().extension().is_some_and(|it| it == "seg"));
            (segments.count() < 3).then_some(())
        })
        .await;
    }
    lagging
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_far_behind_gets_a_snapshot_and_a_removed_node_exits() {
    let mut cluster = Cluster::start_with(3, &SETTINGS).await;
    let client = cluster.client();
    let lagging = leave_behind(&mut cluster, &client).await;
    // Publishing continues during the download.
    tokio::join!(publish(&client, 5), async {
        cluster.restart(lagging).await;
        cluster.until_caught_up(lagging).await;
    });
    cluster.node(lagging).process.stderr.contains("too far behind; downloading a snapshot").await;
    cluster.make_leader(lagging).await;
    assert_eq!(client.get_queue("q").await.unwrap().stats.unwrap().ready, 45);

    let removed = (lagging + 1) % 3;
    cluster.remove(removed).await;
    cluster.until_exited(removed).await;
    let log = cluster.node(removed).log();
    assert!(log.lines().last().unwrap().contains("removed from its cluster"), "{log}");
    client.publish("q", "still available").await.unwrap();
}

mod slow {
    use super::*;

    /// Only two nodes are up, and one is far behind. It must still vote, and must get its snapshot before
    /// anything can be committed.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_quorum_recovers_when_one_of_its_nodes_needs_a_snapshot() {
        let mut cluster = Cluster::start_with(3, &SETTINGS).await;
        let client = cluster.client();
        let lagging = leave_behind(&mut cluster, &client).await;
        cluster.kill(cluster.leader().await).await;
        cluster.restart(lagging).await;
        eventually("a publish is confirmed", async || client.publish("q", "probe").await.ok()).await;
        assert!(client.get_queue("q").await.unwrap().stats.unwrap().ready > 40);
    }

    /// A leader reads its old journal files only when another node needs them.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_leader_with_a_damaged_old_segment_names_it_and_is_repaired() {
        let mut cluster = Cluster::start_with(3, &SETTINGS).await;
        let leader = 1;
        let lagging = 2;
        cluster.kill(leader).await;
        cluster.configure(leader, |setup| setup.args(&["--set", "store.journal_keep_bytes=1073741824"]));
        cluster.restart(leader).await;
        cluster.until_caught_up(leader).await;
        cluster.make_leader(leader).await;
        let client = cluster.client();
        client.create_queue("q", QueueSettings::default()).await.unwrap();
        cluster.kill(lagging).await;
        publish(&client, 40).await;
        // An election may have happened meanwhile.
        cluster.make_leader(leader).await;

        let files = std::fs::read_dir(cluster.node(leader).data().join("journal")).unwrap().flatten();
        let has_a_message = |file: &std::fs::DirEntry| file.metadata().unwrap().len() > 2 << 20;
        let oldest = files.filter(has_a_message).map(|file| file.path()).min().unwrap();
        std::fs::File::options().write(true).open(&oldest).unwrap().write_all_at(b"y", 1 << 20).unwrap();
        cluster.restart(lagging).await;

        cluster.until_logged(leader, &format!("{} is damaged", oldest.display())).await;
        cluster.until_metric(leader, REPAIRS, |repairs| repairs == 1.0).await;
        cluster.until_voter(leader).await;
        cluster.until_caught_up(lagging).await;
        assert_eq!(client.get_queue("q").await.unwrap().stats.unwrap().ready, 40);
    }
}
