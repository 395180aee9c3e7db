//! The certificates that clients see: members derive them from the replicated CA, which can be replaced.

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};

use bbq_client::proto::QueueSettings;
use bbq_client::{Client, Error, Message, Pem, Profile, Transport};
use bbq_harness::cluster::{Cluster, files};
use bbq_harness::{Cli, Server, Setup, eventually};

const DERIVED_FILES: [&str; 3] = ["ca.pem", "server.pem", "server.key"];

fn trusting(ca: &str, profile: Profile) -> Profile {
    Profile { ca: Some(Pem::Inline(ca.to_owned())), ..profile }
}

/// Whether a new connection accepts the server's certificate, over both transports.
async fn is_trusted(profile: Profile) -> bool {
    let mut outcomes = Vec::new();
    for transport in [Transport::Http2, Transport::Http3] {
        outcomes.push(match Client::connect(Profile { transport, ..profile.clone() }).await {
            Ok(_) => true,
            Err(Error::Certificate { .. }) => false,
            Err(error) => panic!("{transport:?}: {error}"),
        });
    }
    outcomes == [true, true]
}

/// Waits until a node's `ca.pem` holds exactly `roots`. The node writes that file last.
async fn until_roots(cluster: &Cluster, index: usize, roots: &str) {
    let read = || fs::read_to_string(cluster.data(index).join("ca.pem")).ok();
    eventually("the node has these roots", async || read().filter(|text| text == roots)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rotation_fails_no_call_and_reaches_a_node_that_was_down() {
    let mut cluster = Cluster::start(3).await;
    let admin = cluster.client();
    admin.create_queue("jobs", QueueSettings::default()).await.unwrap();
    let old = fs::read_to_string(cluster.data(0).join("ca.pem")).unwrap();
    cluster.stop(2).await;
    // The load's profile names a file, which the operator replaces between the two steps.
    let ca_file = cluster.scratch().join("ca.pem");
    fs::write(&ca_file, &old).unwrap();
    let is_done = AtomicBool::new(false);
    let published = tokio::sync::watch::Sender::new(0_usize);
    let load = async {
        while !is_done.load(Ordering::Relaxed) {
            let count = *published.borrow();
            let transport = [Transport::Http2, Transport::Http3][count / 2 % 2];
            let ca = Some(Pem::File(ca_file.clone()));
            let fresh =
                Client::connect(Profile { ca, transport, ..cluster.profile_of(count % 2) }).await.unwrap();
            for client in [&fresh, &admin] {
                client.publish("jobs", Message::new("job")).await.unwrap();
            }
            fresh.close().await;
            published.send_replace(count + 1);
        }
    };
    let until_each_kind_of_call = async || {
        let target = *published.borrow() + 5;
        published.subscribe().wait_for(|count| *count >= target).await.map(drop).unwrap();
    };
    let rotation = async {
        until_each_kind_of_call().await;
        let new = cluster.run(&["cluster", "rotate-ca"]).await.ok();
        let repeated = cluster.run(&["cluster", "rotate-ca"]).await;
        assert!(repeated.stderr.contains("continues an earlier rotation"), "{}", repeated.stderr);
        assert_eq!(repeated.ok(), new, "a repetition changes nothing");
        let status = cluster.run(&["cluster", "status"]).await;
        assert!(status.stderr.contains("a rotation of the CA is in progress"), "{status:?}");
        for index in 0..2 {
            until_roots(&cluster, index, &format!("{new}{old}")).await;
        }
        until_each_kind_of_call().await;
        fs::write(ca_file.with_extension("new"), &new).unwrap();
        fs::rename(ca_file.with_extension("new"), &ca_file).unwrap();
        until_each_kind_of_call().await;
        cluster.run(&["cluster", "rotate-ca", "--finish"]).await.ok();
        for index in 0..2 {
            until_roots(&cluster, index, &new).await;
        }
        until_each_kind_of_call().await;
        is_done.store(true, Ordering::Relaxed);
        new
    };
    let ((), new) = tokio::join!(load, rotation);
    let stats = admin.get_queue("jobs").await.unwrap().stats.unwrap();
    assert_eq!(usize::try_from(stats.ready).unwrap(), 2 * *published.borrow());

    cluster.trust_ca_of(0);
    assert!(!cluster.status().await.ca_rotation_in_progress);
    cluster.restart(2).await;
    cluster.join().await;
    for index in cluster.indexes() {
        until_roots(&cluster, index, &new).await;
        assert!(is_trusted(cluster.profile_of(index)).await);
        assert!(!is_trusted(trusting(&old, cluster.profile_of(index))).await);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standalone_server_rotates_its_ca_across_a_restart_and_audits_it() {
    let directory = tempfile::tempdir().unwrap();
    let audit = directory.path().join("audit.log");
    let mut server = Server::start_with(&["--set", &format!("audit.file={}", audit.display())]).await;
    let old = fs::read_to_string(server.data().join("ca.pem")).unwrap();
    let error = server.run(&["cluster", "rotate-ca", "--finish"]).await.error_line();
    assert!(error.contains("no rotation of the CA is in progress"), "{error}");
    let new = server.run(&["cluster", "rotate-ca"]).await.ok();
    assert!(is_trusted(trusting(&new, server.profile())).await);
    server.stop().await;

    let server = server.restart().await;
    let status = server.client().await.cluster().await.unwrap();
    assert!(status.ca_rotation_in_progress && status.nodes.is_empty());
    assert!(is_trusted(trusting(&old, server.profile())).await);
    server.run(&["cluster", "rotate-ca", "--finish"]).await.ok();
    assert!(!is_trusted(trusting(&old, server.profile())).await);
    assert!(is_trusted(trusting(&new, server.profile())).await && is_trusted(server.profile()).await);
    eventually("both steps are in the audit log", async || {
        let text = fs::read_to_string(&audit).ok()?;
        let has_line =
            |step| text.contains(&format!(r#""call":"RotateCa","object":"{step}","outcome":"OK""#));
        (has_line("begin") && has_line("finish")).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_with_damaged_small_files_starts_and_keeps_the_ca() {
    let mut cluster = Cluster::start(1).await;
    cluster.join().await;
    cluster.remove_last().await;
    let data = cluster.data(0);
    let ca = fs::read_to_string(cluster.data(0).join("ca.pem")).unwrap();
    cluster.stop(0).await;
    files::flip(&data.join("ca.pem"), 300);
    files::cut(&data.join("server.pem"), 100);
    fs::remove_file(data.join("server.key")).unwrap();
    fs::write(data.join("client.toml"), b"\xff=").unwrap();
    cluster.restart(0).await;
    assert_eq!(fs::read_to_string(data.join("ca.pem")).unwrap(), ca);
    assert!(is_trusted(cluster.profile_of(0)).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_backup_with_a_members_certificate_does_not_serve_but_force_new_does() {
    let mut cluster = Cluster::start(2).await;
    let new = cluster.run(&["cluster", "rotate-ca"]).await.ok();
    let key = || fs::read_to_string(cluster.data(0).join("ca.key"));
    eventually("the first node has deleted ca.key", async || key().err()).await;
    let backup = cluster.scratch().join("backup");
    let restored = Setup::new();
    cluster.run(&["backup", backup.to_str().unwrap()]).await.ok();
    assert!(files::find(cluster.scratch(), b"PRIVATE KEY").is_none(), "the backup holds a key");
    cluster.until_caught_up(1).await;
    cluster.stop(1).await;
    cluster.stop(0).await;

    let target = restored.data();
    let restore = Cli::new(&["restore", "--force-new-cluster", backup.to_str().unwrap()]);
    restore.args(&["--data-dir", target.to_str().unwrap()]).run().await.ok();
    for name in DERIVED_FILES {
        fs::copy(cluster.data(1).join(name), target.join(name)).unwrap();
        fs::remove_file(cluster.data(1).join(name)).unwrap();
    }
    let error = restored.run().await.error_line();
    assert!(error.contains("certificate of a cluster node") && error.contains("force-new"), "{error}");

    Cli::new(&["cluster", "force-new", cluster.data(1).to_str().unwrap()]).run().await.ok();
    cluster.restart(1).await;
    assert!(is_trusted(trusting(&new, cluster.profile_of(1))).await);
    assert!(is_trusted(cluster.profile_of(1)).await);
}
