//! Membership scenarios: rolling upgrades, removal and `force-new`.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bbq_client::proto::{GetClusterResponse, QueueSettings};
use bbq_client::{Client, Delivery};
use bbq_harness::Setup;
use bbq_harness::cluster::Cluster;
use bbq_harness::waiting::eventually;
use tokio_util::sync::CancellationToken;

/// No journal is retained, so that even a short absence needs a snapshot.
const SETTINGS: [&str; 3] =
    ["store.segment_bytes=65536", "store.checkpoint_interval_ms=200", "store.journal_keep_bytes=0"];

/// Follows the documented upgrade procedure; the application must see no error. The nodes are only
/// restarted here; tests/faults/upgrade.rs has two binaries.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_upgrade_is_invisible_to_clients() {
    let mut cluster = Cluster::start_with(3, &SETTINGS).await;
    let client = cluster.client();
    client.create_queue("q", QueueSettings::default()).await.unwrap();
    let done = Arc::new(Mutex::new(BTreeSet::new()));
    let stop = CancellationToken::new();
    let seen = Arc::clone(&done);
    let worker = client.work("q", move |job: Delivery| {
        seen.lock().unwrap().insert(job.sequence());
        async { Ok::<(), std::io::Error>(()) }
    });
    let worker = tokio::spawn(worker.until(stop.clone().cancelled_owned()).into_future());
    let publisher = client.clone();
    let stopped = stop.clone();
    let publisher = tokio::spawn(async move {
        let mut published = BTreeSet::new();
        while !stopped.is_cancelled() {
            published.insert(
                publisher.publish("q", "a job").await.expect("the client hides the restarts").sequence,
            );
        }
        published
    });

    for index in 0..3 {
        cluster.stop(index).await;
        cluster.restart(index).await;
        cluster.run(&["cluster", "status", "--wait", "--timeout", "1m"]).await.ok();
    }
    stop.cancel();
    let published = publisher.await.unwrap();
    worker.await.unwrap().unwrap();
    let waiting = client.receive("q", 1000, Duration::from_secs(1), None).await.unwrap();
    let mut done = done.lock().unwrap().clone();
    done.extend(waiting.iter().map(Delivery::sequence));
    assert!(published.is_subset(&done), "{:?}", published.difference(&done));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_a_quorum_names_the_unreachable_nodes() {
    let mut cluster = Cluster::start_with(3, &SETTINGS).await;
    let addresses: Vec<_> = (1..3).map(|index| cluster.node(index).address.to_string()).collect();
    for index in 1..3 {
        cluster.kill(index).await;
    }
    let client = cluster.client();
    eventually("the error names both nodes", async || {
        let message = client.cluster().await.err()?.to_string();
        addresses.iter().all(|address| message.contains(address)).then_some(())
    })
    .await;
}

/// A learner never campaigns, so without the membership check it would wait forever.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_that_was_removed_while_down_exits() {
    let first = Setup::new().admitting().start().await;
    let setup = Setup::new().joining(&first);
    let mut learner = setup.start().await;
    learner.kill().await;
    first.run(&["cluster", "remove", "2"]).await.ok();
    let output = learner.restart_setup().run().await;
    assert!(output.stderr.contains("removed from its cluster"), "{}", output.stderr);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removing_a_dead_node_lets_the_cluster_version_rise() {
    let mut cluster =
        Cluster::start_with(3, &["cluster.max_version=1", "cluster.version_delay_ms=200"]).await;
    let peers = cluster.peers();
    cluster.configure(1, |setup| setup.peers(&peers));
    for index in 0..2 {
        cluster.stop(index).await;
        cluster.configure(index, |setup| setup.args(&["--set", "cluster.max_version=0"]));
        cluster.restart(index).await;
        cluster.until_settled().await;
    }
    // This node lists all three in `cluster.peers`.
    cluster.make_leader(1).await;
    cluster.kill(2).await;
    let is_held = |pending: &str| pending.contains("node 3 is unreachable");
    cluster.until_status("the hold", |status| is_held(&status.pending_upgrade).then_some(())).await;
    cluster.remove(2).await;
    let newest = bbq_types::ClusterVersion::NEWEST.0;
    cluster.until_status("the rise", |status| (status.cluster_version == newest).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_countdown_to_a_version_survives_new_leaders_and_only_a_whole_cluster_can_end_it() {
    let mut cluster = Cluster::start_with(3, &["cluster.max_version=1"]).await;
    let client = cluster.admin();
    for index in 0..3 {
        let error = client.finalize_upgrade().await.unwrap_err();
        assert!(error.to_string().contains("allows no higher version"), "{error}");
        cluster.stop(index).await;
        cluster.configure(index, |setup| setup.args(&["--set", "cluster.max_version=0"]));
        cluster.restart(index).await;
        cluster.until_settled().await;
    }
    let week = 7 * 24 * 3600;
    let has_run = |window: &prost_types::Duration| window.seconds < week - 3;
    let before = cluster.until_status("the countdown", |status| status.rollback_window.filter(has_run)).await;

    let leader = cluster.leader().await;
    cluster.stop(leader).await;
    let is_held = |status: &GetClusterResponse| status.pending_upgrade.contains("is unreachable");
    let after =
        cluster.until_status("the hold", |status| is_held(status).then_some(status.rollback_window)).await;
    assert!(after.unwrap().seconds <= before.seconds, "{before} became {after:?}");
    assert_eq!(client.finalize_upgrade().await.unwrap_err().reason(), Some("CLUSTER_NOT_READY"));

    cluster.restart(leader).await;
    let version = eventually("the rise", async || client.finalize_upgrade().await.ok()).await;
    assert_eq!(version, bbq_types::ClusterVersion::NEWEST.0);
    cluster.until_metric(leader, "bbq_cluster_version", |shown| shown == f64::from(version)).await;
}

/// A forwarded call has the rights of its own token, not those of the forwarding node.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forwarding_grants_no_extra_rights() {
    let cluster = Cluster::start_with(3, &SETTINGS).await;
    let admin = cluster.client();
    admin.create_queue("q", QueueSettings::default()).await.unwrap();
    let grant = bbq_client::proto::Grant { permission: 1, queue_pattern: "q".to_owned() };
    let (token, secret) = admin.create_token("publisher", vec![grant], None).await.unwrap();
    for index in 0..3 {
        let url = format!("https://{}", cluster.node(index).address);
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
        let url = format!("https://{}", cluster.node(index).address);
        let profile = bbq_client::Profile { url, token: Some(secret.clone()), ..cluster.profile.clone() };
        let published = Client::connect_lazily(&profile).unwrap().publish("q", "a").await;
        assert!(matches!(published, Err(bbq_client::Error::Unauthenticated(_))), "{published:?}");
    }
}

/// Two of three nodes are lost. The last one keeps all data, and new nodes can join it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn force_new_continues_with_the_last_node() {
    let mut cluster = Cluster::start_with(3, &SETTINGS).await;
    let client = cluster.client();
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
    let data = cluster.node(1).data().display().to_string();
    let refused = cluster.node(0).run(&["cluster", "force-new", &data]).await.error_line();
    assert!(refused.contains("in use by process"), "{refused}");
    for index in 0..3 {
        cluster.kill(index).await;
    }
    let output = cluster.node(0).run(&["cluster", "force-new", &data]).await.ok();
    assert!(output.contains("node 2 is now the only node"), "{output}");
    cluster.restart(1).await;

    let url = format!("https://{}", cluster.node(1).address);
    let with_token =
        |token: Option<String>| bbq_client::Profile { url: url.clone(), token, ..cluster.profile.clone() };
    let last = Client::connect_lazily(&with_token(cluster.profile.token.clone())).unwrap();
    assert_eq!(last.get_queue("q").await.unwrap().stats.unwrap().ready, 50);
    Client::connect_lazily(&with_token(Some(secret))).unwrap().publish("q", "still available").await.unwrap();
    let joined = Setup::new().joining(cluster.node(1)).start().await;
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
