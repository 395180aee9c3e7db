//! Nodes that come and go, one scenario each: stopped, updated, removed, away for long, or without what they need.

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

use super::nodes::{Cluster, Ground};
use super::probe_queue;
use crate::support::waiting::eventually;
use crate::support::{Server, Setup};

/// Each node is stopped, updated and started again, as the docs say, and an application sees no error. `BBQ_CLUSTER_NEXT` is the binary of a
/// version with newer entries; without it, the nodes are only started again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_are_updated_one_after_the_other_while_clients_work() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start(directory.path(), Ground::Shared).await;
    let client = cluster.client().await;
    client.create_queue("q", QueueSettings::default()).await.unwrap();
    let (done, over) = (Arc::new(Mutex::new(BTreeSet::new())), CancellationToken::new());
    let seen = Arc::clone(&done);
    let worker = client.work("q", move |job: Delivery| {
        seen.lock().unwrap().insert(job.sequence());
        async { Ok::<(), std::io::Error>(()) }
    });
    let worker = tokio::spawn(worker.until(over.clone().cancelled_owned()).into_future());
    let (publisher, stopped) = (client.clone(), over.clone());
    let publisher = tokio::spawn(async move {
        let mut published = BTreeSet::new();
        while !stopped.is_cancelled() {
            published.insert(publisher.publish("q", "a job").await.expect("no error reaches an application"));
        }
        published
    });

    let next = std::env::var_os("BBQ_CLUSTER_NEXT").map(PathBuf::from);
    for place in 0..3 {
        cluster.update(place, next.clone()).await;
        cluster.server(0).run(&["cluster", "status", "--wait", "--timeout", "1m"]).await.ok();
    }
    over.cancel();
    let published = publisher.await.unwrap();
    worker.await.unwrap().unwrap();
    let waiting = client.receive("q", 1000, Duration::from_secs(1), None).await.unwrap();
    let mut done = done.lock().unwrap().clone();
    done.extend(waiting.iter().map(Delivery::sequence));
    assert!(published.is_subset(&done), "{:?}", published.difference(&done));

    if next.is_some() {
        cluster.server(2).signal(Signal::TERM);
        cluster.until_ended(2).await;
        let why = cluster.refused(2).await;
        assert!(why.contains("upgrade this node"), "{why}");
    }
}

/// A new leader goes on with the time of the last one, however wrong its own clock is.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_clock_is_a_day_off_ends_no_lease_and_no_message() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start(directory.path(), Ground::Shared).await;
    assert!(cluster.has_clocks(), "cc builds what is preloaded");
    let client = cluster.client().await;
    client.create_queue("q", QueueSettings::default()).await.unwrap();
    let hour = Duration::from_secs(3600);
    client.publish("q", bbq_client::Message::new("a").time_to_live(hour)).await.unwrap();
    client.publish("q", bbq_client::Message::new("b").time_to_live(hour)).await.unwrap();
    let held = client.receive("q", 1, Duration::from_secs(1), Some(hour / 60)).await.unwrap().remove(0);
    for seconds in [86_400, -86_400] {
        let leader = cluster.leader().await;
        let next = (leader + 1) % 3;
        cluster.jump(next, seconds);
        cluster.lead(next).await;
        let stats = client.get_queue("q").await.unwrap().stats.unwrap();
        assert_eq!((stats.leased, stats.ready), (1, 1), "{seconds} s off");
        cluster.jump(next, 0);
    }
    held.ack().await.unwrap();
    cluster.kill(0).await;
}

async fn publish(client: &Client, count: usize) {
    for _ in 0..count {
        client.publish("q", vec![b'x'; 2 << 20]).await.unwrap();
    }
}

/// Kills a follower, and publishes 40 messages: more than the others have in memory and in their journals.
async fn leave_behind(cluster: &mut Cluster, client: &Client) -> usize {
    client.create_queue("q", QueueSettings::default()).await.unwrap();
    let leader = cluster.leader().await;
    let away = (leader + 1) % 3;
    cluster.kill(away).await;
    publish(client, 40).await;
    for place in [leader, (leader + 2) % 3] {
        let journal = cluster.server(place).data().join("journal");
        eventually("what the node lacks is in no journal any more", async || {
            let files = std::fs::read_dir(&journal).unwrap().flatten();
            let segments = files.filter(|file| file.path().extension().is_some_and(|it| it == "seg"));
            (segments.count() < 3).then_some(())
        })
        .await;
    }
    away
}

/// Two of three are there, and one of them has next to nothing: its vote counts all the same, and it gets its copy before anything else can
/// be agreed upon.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_majority_goes_on_while_one_of_it_needs_a_copy() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start(directory.path(), Ground::Shared).await;
    let client = cluster.client().await;
    let away = leave_behind(&mut cluster, &client).await;
    cluster.kill(cluster.leader().await).await;
    cluster.restart(away).await;
    probe_queue(&client, "q", Instant::now()).await;
    assert!(client.get_queue("q").await.unwrap().stats.unwrap().ready > 40);
}

/// A leader reads its old journal files only when another node needs them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_finds_its_old_entries_damaged_names_the_file_and_the_others_go_on() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start(directory.path(), Ground::Shared).await;
    let (leader, away) = (1, 2);
    cluster.kill(leader).await;
    cluster.restart_with(leader, &["--set", "store.journal_keep_bytes=1073741824"]).await;
    cluster.until_it_has_all(leader).await;
    cluster.lead(leader).await;
    let client = cluster.client().await;
    client.create_queue("q", QueueSettings::default()).await.unwrap();
    cluster.kill(away).await;
    publish(&client, 40).await;
    // An election may have come between.
    cluster.lead(leader).await;

    let files = std::fs::read_dir(cluster.server(leader).data().join("journal")).unwrap().flatten();
    let has_a_message = |file: &std::fs::DirEntry| file.metadata().unwrap().len() > 2 << 20;
    let oldest = files.filter(has_a_message).map(|file| file.path()).min().unwrap();
    std::fs::File::options().write(true).open(&oldest).unwrap().write_all_at(b"y", 1 << 20).unwrap();
    cluster.restart(away).await;

    cluster.until_ended(leader).await;
    let log = cluster.server(leader).log();
    assert!(log.contains(&format!("{} is damaged", oldest.display())) && !log.contains("panicked"), "{log}");
    cluster.until_it_has_all(away).await;
    assert_eq!(client.get_queue("q").await.unwrap().stats.unwrap().ready, 40);
}

/// It would forget its vote, and entries that the others count on.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_its_journal_does_not_start() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start(directory.path(), Ground::Shared).await;
    for place in [0, 1] {
        cluster.kill(place).await;
        let journal = cluster.server(place).data().join("journal");
        let kept = journal.with_extension("kept");
        std::fs::rename(&journal, &kept).unwrap();
        let why = cluster.refused(place).await;
        assert!(why.contains(&format!("bbq cluster remove {}", place + 1)), "{why}");
        std::fs::remove_dir_all(&journal).ok();
        std::fs::rename(&kept, &journal).unwrap();
        cluster.restart(place).await;
        cluster.until_it_has_all(place).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_a_majority_says_which_nodes_are_missing() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start(directory.path(), Ground::Shared).await;
    let addresses: Vec<_> = (1..3).map(|place| cluster.server(place).address.to_string()).collect();
    for place in 1..3 {
        cluster.kill(place).await;
    }
    let client = cluster.client().await;
    eventually("the answer names them", async || {
        let why = client.cluster().await.err()?.to_string();
        addresses.iter().all(|address| why.contains(address)).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_was_away_for_long_gets_a_copy_and_a_removed_one_ends() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start(directory.path(), Ground::Shared).await;
    let client = cluster.client().await;
    let away = leave_behind(&mut cluster, &client).await;
    // Others go on while it gets its copy.
    tokio::join!(publish(&client, 5), async {
        cluster.restart(away).await;
        cluster.until_it_has_all(away).await;
    });
    assert!(
        cluster.server(away).log().contains("too far behind; downloading a snapshot"),
        "{}",
        cluster.server(away).log()
    );
    cluster.lead(away).await;
    assert_eq!(client.get_queue("q").await.unwrap().stats.unwrap().ready, 45);

    let removed = (away + 1) % 3;
    cluster.remove(removed).await;
    cluster.until_ended(removed).await;
    let log = cluster.server(removed).log();
    assert!(log.lines().last().unwrap().contains("removed from its cluster"), "{log}");
    client.publish("q", "it goes on").await.unwrap();
}

/// A node without a vote has nothing to say to the others, and would wait for ever.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_that_was_removed_while_it_was_down_ends() {
    let first = Server::start().await;
    let joins = Setup::new().args(&["--join", &first.join_token().await]);
    let mut learner = joins.start().await;
    learner.kill().await;
    first.run(&["cluster", "remove", "2"]).await.ok();
    let output = learner.again().run().await;
    assert!(output.stderr.contains("removed from its cluster"), "{}", output.stderr);
}

/// Whichever node is asked, only a token counts, whatever else a caller says.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_node_passes_on_more_than_the_caller_may() {
    let directory = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(directory.path(), Ground::Shared).await;
    let admin = cluster.client().await;
    admin.create_queue("q", QueueSettings::default()).await.unwrap();
    let grant = bbq_client::proto::Grant { permission: 1, queue_pattern: "q".to_owned() };
    let (token, secret) = admin.create_token("publisher", vec![grant], None).await.unwrap();
    for place in 0..3 {
        let url = format!("https://{}", cluster.server(place).address);
        let ask = async |token: Option<&str>| {
            let profile = bbq_client::Profile {
                url: url.clone(),
                token: token.map(str::to_owned),
                ..cluster.profile.clone()
            };
            let client = Client::connect_lazily(&profile).unwrap();
            (client.publish("q", "a").await, client.all_tokens().await)
        };
        let (published, tokens) = ask(None).await;
        assert!(matches!(published, Err(bbq_client::Error::Unauthenticated(_))), "{published:?}");
        assert!(matches!(tokens, Err(bbq_client::Error::Unauthenticated(_))), "{tokens:?}");
        let (published, tokens) = ask(Some(&secret)).await;
        published.unwrap();
        assert!(matches!(tokens, Err(bbq_client::Error::PermissionDenied(_))), "{tokens:?}");
    }
    admin.revoke_token(&token.id).await.unwrap();
    for place in 0..3 {
        let url = format!("https://{}", cluster.server(place).address);
        let profile = bbq_client::Profile { url, token: Some(secret.clone()), ..cluster.profile.clone() };
        let published = Client::connect_lazily(&profile).unwrap().publish("q", "a").await;
        assert!(matches!(published, Err(bbq_client::Error::Unauthenticated(_))), "{published:?}");
    }
}

/// Two of three nodes are gone for good. The last one goes on with everything, and others join it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_last_node_goes_on_alone() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start(directory.path(), Ground::Shared).await;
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
    cluster.until_it_has_all(1).await;
    let data = cluster.server(1).data().display().to_string();
    let refused = cluster.server(0).run(&["cluster", "force-new", &data]).await.refused();
    assert!(refused.contains("in use by process"), "{refused}");
    for place in 0..3 {
        cluster.kill(place).await;
    }
    let told = cluster.server(0).run(&["cluster", "force-new", &data]).await.ok();
    assert!(told.contains("node 2 is now the only node"), "{told}");
    cluster.restart(1).await;

    let url = format!("https://{}", cluster.server(1).address);
    let of =
        |token: Option<String>| bbq_client::Profile { url: url.clone(), token, ..cluster.profile.clone() };
    let last = Client::connect_lazily(&of(cluster.profile.token.clone())).unwrap();
    assert_eq!(last.get_queue("q").await.unwrap().stats.unwrap().ready, 50);
    Client::connect_lazily(&of(Some(secret))).unwrap().publish("q", "it goes on").await.unwrap();
    let join_token = last.invite_node().await.unwrap();
    let joined = Setup::new().args(&["--join", &join_token.join_token]).start().await;
    eventually("the new node has everything", async || {
        let status = last.cluster().await.ok()?;
        let there =
            |node: &bbq_client::proto::ClusterNode| node.reachable && node.match_index >= status.commit_index;
        (status.nodes.iter().map(|node| node.id).eq([2, 4]) && status.nodes.iter().all(there)).then_some(())
    })
    .await;
    // An old node knows another cluster.
    cluster.restart(0).await;
    assert_eq!(last.cluster().await.unwrap().nodes.len(), 2);
    drop(joined);
}

/// A supervisor starts it again, and by then the leader may be gone that could tell.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_found_out_that_it_lost_entries_does_not_start_again() {
    let leader = crate::support::Server::start().await;
    let mut node = crate::support::Setup::new().args(&["--join", &leader.join_token().await]).start().await;
    let (data, old) = (node.data(), node.data().with_extension("old"));
    node.kill().await;
    assert!(std::process::Command::new("cp").arg("-a").args([&data, &old]).status().unwrap().success());
    let (mut node, client) = (node.restart().await, leader.client().await);
    client.create_queue("new", QueueSettings::default()).await.unwrap();
    eventually("the node has everything", async || {
        let status = client.cluster().await.ok()?;
        status.nodes.iter().all(|node| node.match_index >= status.commit_index).then_some(())
    })
    .await;
    node.kill().await;
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::rename(&old, &data).unwrap();
    let why = node.again().run().await.stderr;
    assert!(why.contains("its disk lost synced data") && !why.contains("start again"), "{why}");
    drop(leader);
    let why = node.again().run().await.stderr;
    assert!(why.contains("its vote could make the cluster lose them"), "{why}");
}
