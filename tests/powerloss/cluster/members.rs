//! Membership scenarios with real server processes: rolling upgrades, removal, snapshot transfer, lost
//! journals and `force-new`.
//!
//! Nodes are addressed by their index, 0 to 2. A node's id is its index plus 1 until it is replaced.

use std::collections::BTreeSet;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bbq_client::proto::QueueSettings;
use bbq_client::{Client, Delivery};
use rustix::process::Signal;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::nodes::{Cluster, Isolation};
use super::probe_queue;
use crate::support::waiting::eventually;
use crate::support::{Server, Setup};

/// Follows the documented upgrade procedure; the application must see no error. `BBQ_CLUSTER_NEXT` names a
/// binary with a higher feature version. Without it, the nodes are only restarted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_upgrade_is_invisible_to_clients() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start(directory.path(), Isolation::None).await;
    let client = cluster.client().await;
    client.create_queue("q", QueueSettings::default()).await.unwrap();
    let (done, stop) = (Arc::new(Mutex::new(BTreeSet::new())), CancellationToken::new());
    let seen = Arc::clone(&done);
    let worker = client.work("q", move |job: Delivery| {
        seen.lock().unwrap().insert(job.sequence());
        async { Ok::<(), std::io::Error>(()) }
    });
    let worker = tokio::spawn(worker.until(stop.clone().cancelled_owned()).into_future());
    let (publisher, stopped) = (client.clone(), stop.clone());
    let publisher = tokio::spawn(async move {
        let mut published = BTreeSet::new();
        while !stopped.is_cancelled() {
            published.insert(publisher.publish("q", "a job").await.expect("the client hides the restarts"));
        }
        published
    });

    let next = std::env::var_os("BBQ_CLUSTER_NEXT").map(PathBuf::from);
    for index in 0..3 {
        cluster.upgrade(index, next.clone()).await;
        cluster.server(0).run(&["cluster", "status", "--wait", "--timeout", "1m"]).await.ok();
    }
    stop.cancel();
    let published = publisher.await.unwrap();
    worker.await.unwrap().unwrap();
    let waiting = client.receive("q", 1000, Duration::from_secs(1), None).await.unwrap();
    let mut done = done.lock().unwrap().clone();
    done.extend(waiting.iter().map(Delivery::sequence));
    assert!(published.is_subset(&done), "{:?}", published.difference(&done));

    if next.is_some() {
        cluster.server(2).signal(Signal::TERM);
        cluster.until_exited(2).await;
        let message = cluster.start_error(2).await;
        assert!(message.contains("upgrade this node"), "{message}");
    }
}

/// A new leader continues from the previous leader's clock, however wrong its own wall clock is.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_with_a_wrong_clock_expires_no_lease_or_message() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start(directory.path(), Isolation::None).await;
    assert!(cluster.has_clocks(), "cc must be able to build the clock shim");
    let client = cluster.client().await;
    client.create_queue("q", QueueSettings::default()).await.unwrap();
    let hour = Duration::from_secs(3600);
    client.publish("q", bbq_client::Message::new("a").time_to_live(hour)).await.unwrap();
    client.publish("q", bbq_client::Message::new("b").time_to_live(hour)).await.unwrap();
    let leased = client.receive("q", 1, Duration::from_secs(1), Some(hour / 60)).await.unwrap().remove(0);
    for seconds in [86_400, -86_400] {
        let leader = cluster.leader().await;
        let next = (leader + 1) % 3;
        cluster.set_clock_offset(next, seconds);
        cluster.make_leader(next).await;
        let stats = client.get_queue("q").await.unwrap().stats.unwrap();
        assert_eq!((stats.leased, stats.ready), (1, 1), "{seconds} s off");
        cluster.set_clock_offset(next, 0);
    }
    leased.ack().await.unwrap();
    cluster.kill(0).await;
}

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
        let journal = cluster.server(index).data().join("journal");
        eventually("the entries that the node lacks are purged", async || {
            let files = std::fs::read_dir(&journal).unwrap().flatten();
            let segments = files.filter(|file| file.path().extension().is_some_and(|it| it == "seg"));
            (segments.count() < 3).then_some(())
        })
        .await;
    }
    lagging
}

/// Only two nodes are up, and one is far behind. It must still vote, and must get its snapshot before
/// anything can be committed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quorum_recovers_when_one_of_its_nodes_needs_a_snapshot() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start(directory.path(), Isolation::None).await;
    let client = cluster.client().await;
    let lagging = leave_behind(&mut cluster, &client).await;
    cluster.kill(cluster.leader().await).await;
    cluster.restart(lagging).await;
    probe_queue(&client, "q", Instant::now()).await;
    assert!(client.get_queue("q").await.unwrap().stats.unwrap().ready > 40);
}

/// A leader reads its old journal files only when another node needs them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_with_a_damaged_old_segment_names_it_and_exits_and_the_cluster_continues() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start(directory.path(), Isolation::None).await;
    let (leader, lagging) = (1, 2);
    cluster.kill(leader).await;
    cluster.restart_with(leader, &["--set", "store.journal_keep_bytes=1073741824"]).await;
    cluster.until_caught_up(leader).await;
    cluster.make_leader(leader).await;
    let client = cluster.client().await;
    client.create_queue("q", QueueSettings::default()).await.unwrap();
    cluster.kill(lagging).await;
    publish(&client, 40).await;
    // An election may have happened meanwhile.
    cluster.make_leader(leader).await;

    let files = std::fs::read_dir(cluster.server(leader).data().join("journal")).unwrap().flatten();
    let has_a_message = |file: &std::fs::DirEntry| file.metadata().unwrap().len() > 2 << 20;
    let oldest = files.filter(has_a_message).map(|file| file.path()).min().unwrap();
    std::fs::File::options().write(true).open(&oldest).unwrap().write_all_at(b"y", 1 << 20).unwrap();
    cluster.restart(lagging).await;

    cluster.until_exited(leader).await;
    let log = cluster.server(leader).log();
    assert!(log.contains(&format!("{} is damaged", oldest.display())) && !log.contains("panicked"), "{log}");
    cluster.until_caught_up(lagging).await;
    assert_eq!(client.get_queue("q").await.unwrap().stats.unwrap().ready, 40);
}

/// It would have forgotten its vote and the entries that it acknowledged.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_its_journal_does_not_start() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start(directory.path(), Isolation::None).await;
    for index in [0, 1] {
        cluster.kill(index).await;
        let journal = cluster.server(index).data().join("journal");
        let kept = journal.with_extension("kept");
        std::fs::rename(&journal, &kept).unwrap();
        let message = cluster.start_error(index).await;
        assert!(message.contains(&format!("bbq cluster remove {}", index + 1)), "{message}");
        std::fs::remove_dir_all(&journal).ok();
        std::fs::rename(&kept, &journal).unwrap();
        cluster.restart(index).await;
        cluster.until_caught_up(index).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_a_quorum_names_the_unreachable_nodes() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start(directory.path(), Isolation::None).await;
    let addresses: Vec<_> = (1..3).map(|index| cluster.server(index).address.to_string()).collect();
    for index in 1..3 {
        cluster.kill(index).await;
    }
    let client = cluster.client().await;
    eventually("the error names both nodes", async || {
        let message = client.cluster().await.err()?.to_string();
        addresses.iter().all(|address| message.contains(address)).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_far_behind_gets_a_snapshot_and_a_removed_node_exits() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start(directory.path(), Isolation::None).await;
    let client = cluster.client().await;
    let lagging = leave_behind(&mut cluster, &client).await;
    // Publishing continues during the download.
    tokio::join!(publish(&client, 5), async {
        cluster.restart(lagging).await;
        cluster.until_caught_up(lagging).await;
    });
    cluster.server(lagging).process.stderr.contains("too far behind; downloading a snapshot").await;
    cluster.make_leader(lagging).await;
    assert_eq!(client.get_queue("q").await.unwrap().stats.unwrap().ready, 45);

    let removed = (lagging + 1) % 3;
    cluster.remove(removed).await;
    cluster.until_exited(removed).await;
    let log = cluster.server(removed).log();
    assert!(log.lines().last().unwrap().contains("removed from its cluster"), "{log}");
    client.publish("q", "still available").await.unwrap();
}

/// A learner never campaigns, so without the membership check it would wait forever.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_that_was_removed_while_down_exits() {
    let first = Server::start().await;
    let setup = Setup::new().args(&["--join", &first.join_token().await]);
    let mut learner = setup.start().await;
    learner.kill().await;
    first.run(&["cluster", "remove", "2"]).await.ok();
    let output = learner.restart_setup().run().await;
    assert!(output.stderr.contains("removed from its cluster"), "{}", output.stderr);
}

/// A forwarded call has the rights of its own token, not those of the forwarding node.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forwarding_grants_no_extra_rights() {
    let directory = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(directory.path(), Isolation::None).await;
    let admin = cluster.client().await;
    admin.create_queue("q", QueueSettings::default()).await.unwrap();
    let grant = bbq_client::proto::Grant { permission: 1, queue_pattern: "q".to_owned() };
    let (token, secret) = admin.create_token("publisher", vec![grant], None).await.unwrap();
    for index in 0..3 {
        let url = format!("https://{}", cluster.server(index).address);
        let call_with = async |token: Option<&str>| {
            let profile = bbq_client::Profile {
                url: url.clone(),
                token: token.map(str::to_owned),
                ..cluster.profile.clone()
            };
            let client = Client::connect_lazily(&profile).unwrap();
            (client.publish("q", "a").await, client.all_tokens().await)
        };
        let (published, tokens) = call_with(None).await;
        assert!(matches!(published, Err(bbq_client::Error::Unauthenticated(_))), "{published:?}");
        assert!(matches!(tokens, Err(bbq_client::Error::Unauthenticated(_))), "{tokens:?}");
        let (published, tokens) = call_with(Some(&secret)).await;
        published.unwrap();
        assert!(matches!(tokens, Err(bbq_client::Error::PermissionDenied(_))), "{tokens:?}");
    }
    admin.revoke_token(&token.id).await.unwrap();
    for index in 0..3 {
        let url = format!("https://{}", cluster.server(index).address);
        let profile = bbq_client::Profile { url, token: Some(secret.clone()), ..cluster.profile.clone() };
        let published = Client::connect_lazily(&profile).unwrap().publish("q", "a").await;
        assert!(matches!(published, Err(bbq_client::Error::Unauthenticated(_))), "{published:?}");
    }
}

/// Two of three nodes are lost. The last one keeps all data, and new nodes can join it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn force_new_continues_with_the_last_node() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start(directory.path(), Isolation::None).await;
    let client = cluster.client().await;
    client.create_queue("q", QueueSettings::default()).await.unwrap();
    for n in 0..50 {
        client.publish("q", n.to_string()).await.unwrap();
    }
    let (_, secret) = client
        .create_token(
            "late",
            vec![bbq_client::proto::Grant { permission: 1, queue_pattern: "q".to_owned() }],
            None,
        )
        .await
        .unwrap();
    cluster.until_caught_up(1).await;
    let data = cluster.server(1).data().display().to_string();
    let refused = cluster.server(0).run(&["cluster", "force-new", &data]).await.error_line();
    assert!(refused.contains("in use by process"), "{refused}");
    for index in 0..3 {
        cluster.kill(index).await;
    }
    let output = cluster.server(0).run(&["cluster", "force-new", &data]).await.ok();
    assert!(output.contains("node 2 is now the only node"), "{output}");
    cluster.restart(1).await;

    let url = format!("https://{}", cluster.server(1).address);
    let with_token =
        |token: Option<String>| bbq_client::Profile { url: url.clone(), token, ..cluster.profile.clone() };
    let last = Client::connect_lazily(&with_token(cluster.profile.token.clone())).unwrap();
    assert_eq!(last.get_queue("q").await.unwrap().stats.unwrap().ready, 50);
    Client::connect_lazily(&with_token(Some(secret))).unwrap().publish("q", "still available").await.unwrap();
    let join_token = last.invite_node().await.unwrap();
    let joined = Setup::new().args(&["--join", &join_token.join_token]).start().await;
    eventually("the new node has caught up", async || {
        let status = last.cluster().await.ok()?;
        let is_caught_up =
            |node: &bbq_client::proto::ClusterNode| node.reachable && node.match_index >= status.commit_index;
        (status.nodes.iter().map(|node| node.id).eq([2, 4]) && status.nodes.iter().all(is_caught_up))
            .then_some(())
    })
    .await;
    // An old member has the old cluster id, so it cannot interfere.
    cluster.restart(0).await;
    assert_eq!(last.cluster().await.unwrap().nodes.len(), 2);
    drop(joined);
}

/// A supervisor may restart it when the leader that could detect the loss is gone.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_detected_lost_entries_refuses_to_restart() {
    let leader = crate::support::Server::start().await;
    let mut node = crate::support::Setup::new().args(&["--join", &leader.join_token().await]).start().await;
    let (data, old) = (node.data(), node.data().with_extension("old"));
    node.kill().await;
    assert!(std::process::Command::new("cp").arg("-a").args([&data, &old]).status().unwrap().success());
    let (mut node, client) = (node.restart().await, leader.client().await);
    client.create_queue("new", QueueSettings::default()).await.unwrap();
    eventually("the node has caught up", async || {
        let status = client.cluster().await.ok()?;
        status.nodes.iter().all(|node| node.match_index >= status.commit_index).then_some(())
    })
    .await;
    node.kill().await;
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::rename(&old, &data).unwrap();
    let message = node.restart_setup().run().await.stderr;
    assert!(
        message.contains("its disk lost synced data") && !message.contains("no confirmed data is lost"),
        "{message}"
    );
    drop(leader);
    let message = node.restart_setup().run().await.stderr;
    assert!(message.contains("its vote could make the cluster lose them"), "{message}");
}
