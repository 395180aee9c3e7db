//! Tokens in a cluster: all nodes have the same ones, also after a repair, and a lost one is replaced.

use bbq_client::proto::{Grant, Permission, QueueSettings};
use bbq_client::{Client, Error, Profile};
use bbq_harness::cluster::Cluster;
use bbq_harness::{Cli, eventually, within};

/// Creates a token that may use the queue `jobs`, and returns its id and secret.
async fn create_token(admin: &Client) -> (String, String) {
    let grant = Grant { permission: Permission::Manage.into(), queue_pattern: "jobs".into() };
    let (token, secret) = admin.create_token("worker", vec![grant], None).await.unwrap();
    (token.id, secret)
}

fn client_with(cluster: &Cluster, index: usize, secret: &str) -> Client {
    Client::connect_lazily(&Profile { token: Some(secret.to_owned()), ..cluster.profile_of(index) }).unwrap()
}

/// Whether a call that enters through a node is authenticated. Retries only while there is no leader.
async fn is_accepted(cluster: &Cluster, index: usize, secret: &str) -> bool {
    let client = client_with(cluster, index, secret);
    eventually("the leader answers", async || match client.get_queue("jobs").await {
        Ok(_) => Some(true),
        Err(Error::Unauthenticated(_)) => Some(false),
        Err(_) => None,
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_change_holds_on_every_node_and_after_a_repair() {
    let mut cluster = Cluster::start(3).await;
    let admin = cluster.client();
    admin.create_queue("jobs", QueueSettings::default()).await.unwrap();
    let (revoked_id, revoked) = create_token(&admin).await;
    let mut streams = Vec::new();
    for index in cluster.indexes() {
        let worker = client_with(&cluster, index, &revoked);
        let stream = within("a subscription", worker.subscribe("jobs").start()).await.unwrap();
        streams.push((worker, stream));
    }
    let consumers = async || admin.get_queue("jobs").await.ok()?.stats.filter(|stats| stats.consumers == 3);
    eventually("all streams are open", consumers).await;
    admin.revoke_token(&revoked_id).await.unwrap();
    for (_, stream) in &mut streams {
        let error = within("the end of the stream", stream.next()).await.unwrap().unwrap_err();
        assert!(matches!(error, Error::Unauthenticated(_)), "{error:?}");
    }

    // A node misses both changes, and loses its data.
    let (late_id, revoked_late) = create_token(&admin).await;
    cluster.until_caught_up(2).await;
    cluster.stop(2).await;
    cluster.make_leader(0).await;
    admin.revoke_token(&late_id).await.unwrap();
    let (_, created_late) = create_token(&admin).await;
    for name in ["journal", "state", "bodies"] {
        std::fs::remove_dir_all(cluster.data(2).join(name)).unwrap();
    }
    cluster.restart(2).await;
    for is_leading in [false, true] {
        if is_leading {
            cluster.until_voter(2).await;
            cluster.make_leader(2).await;
        }
        assert!(is_accepted(&cluster, 2, &created_late).await);
        assert!(!is_accepted(&cluster, 2, &revoked).await && !is_accepted(&cluster, 2, &revoked_late).await);
    }
    assert!(!cluster.data(2).join("client.toml").exists(), "a member created an admin token by itself");

    let recover = async |index: usize| {
        Cli::new(&["token", "recover", cluster.data(index).to_str().unwrap()]).run().await.ok();
    };
    recover(1).await;
    cluster.until_logged(1, "`bbq token recover` failed: this node is not the leader").await;
    recover(2).await;
    cluster.until_logged(2, "created an admin token").await;
    let profile = Profile::load(cluster.data(2).join("client.toml")).unwrap();
    assert_eq!(profile.url.split(',').count(), 3);
    let tokens = Client::connect_lazily(&profile).unwrap().all_tokens().await.unwrap();
    assert_eq!(tokens.iter().filter(|token| token.name == "admin").count(), 2);
}
