//! Nodes trust each other by key: removed nodes, interrupted joins, members that joined unseen, and host names.

use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use bbq::cluster::NodeIdentity;
use bbq_client::proto::QueueSettings;
use bbq_harness::cluster::Cluster;
use bbq_harness::ports::non_ephemeral_address;
use bbq_harness::{Cli, Setup, eventually, within};
use bbq_raft::Node;
use bbq_store::MirroredFile;
use bbq_transport::nodes::{Dialer, Link, NodeKey, QUERY_BYTES_MAX, Resolver, Target};
use bytes::Bytes;

/// The first frame of a connection for Raft messages.
const RAFT_HELLO: &[u8] = &[];
/// The first two frames of a request for a snapshot.
const SNAPSHOT_REQUEST: [&[u8]; 2] = [&[0x08, 1], &[]];

/// A heartbeat of term 100 with a commit index of 16,383, which no node has.
fn heartbeat(from: u64, to: u64) -> Vec<u8> {
    let [from, to] = [from, to].map(|id| u8::try_from(id).unwrap());
    vec![0x08, 8, 0x10, to, 0x18, from, 0x20, 100, 0x40, 0xff, 0x7f]
}

fn identity(directory: &Path) -> NodeIdentity {
    NodeIdentity::load(directory).unwrap().expect("the node has an identity")
}

fn target(node: &Node) -> Target<'_> {
    Target { address: &node.address, public_key: &node.public_key }
}

async fn send(dialer: &Dialer, to: &Node, frames: &[&[u8]]) -> Link {
    let mut connection = eventually("a link", async || dialer.connect_link(target(to)).await.ok()).await;
    // Only the other end's close may end the link, even on a stalled machine.
    connection.reader.set_silence_timeout(Duration::from_secs(3600));
    for frame in frames {
        connection.writer.send(Bytes::copy_from_slice(frame)).await.unwrap();
    }
    connection
}

async fn until_closed(mut connection: Link) {
    within("the connection is closed", connection.reader.until_lost()).await;
}

/// The `call` and `object` of each line in an audit log.
fn audited(file: &Path) -> Vec<String> {
    let text = std::fs::read_to_string(file).unwrap();
    let lines = text.lines().filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok());
    let describe = |line: serde_json::Value| {
        format!("{} {}", line["call"].as_str().unwrap(), line["object"].as_str().unwrap_or("-"))
    };
    lines.map(describe).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_node_loses_its_links_at_once_and_can_do_nothing_with_its_old_key() {
    let scratch = tempfile::tempdir().unwrap();
    let audit = scratch.path().join("audit.log");
    let mut cluster = Cluster::start_with(3, &[&format!("audit.file={}", audit.display())]).await;
    cluster.make_leader(0).await;
    let old_identity = identity(&cluster.data(2));
    let [leader, follower] = [0, 1].map(|index| identity(&cluster.data(index)).as_node());
    let attacker = Dialer::new(old_identity.key.clone(), Resolver::default());

    // Even a member cannot speak for another one.
    until_closed(send(&attacker, &follower, &[RAFT_HELLO, &heartbeat(leader.id, follower.id)]).await).await;
    cluster.until_logged(1, "node 3 sent a Raft message from or to another node").await;

    let link = send(&attacker, &follower, &[RAFT_HELLO]).await;
    let calls = attacker.connect_grpc(target(&leader), 1 << 20).await.unwrap();
    let mut download = send(&attacker, &leader, &SNAPSHOT_REQUEST).await;
    within("a member gets a snapshot", download.reader.receive()).await.unwrap();
    cluster.remove(2).await;
    until_closed(link).await;
    until_closed(download).await;
    eventually("the connection for calls is closed", async || calls.is_closed().then_some(())).await;

    // Without a connection, it can neither forge a heartbeat, get a snapshot, nor forward a call.
    for member in [&leader, &follower] {
        let refusal = attacker.connect_link(target(member)).await.map(drop).unwrap_err();
        assert_eq!(refusal.kind(), ErrorKind::PermissionDenied, "{refusal}");
        let refusal = attacker.connect_grpc(target(member), 1 << 20).await.map(drop).unwrap_err();
        assert_eq!(refusal.kind(), ErrorKind::PermissionDenied, "{refusal}");
    }
    cluster.until_logged(0, "refused a node: its key is not that of a member").await;
    eventually("all of it is in the audit log", async || {
        let lines = audited(&audit);
        let expected = ["JoinCluster 3", "SendSnapshot 3", "RemoveNode 3", "RefuseNode -"];
        expected.iter().all(|line| lines.iter().any(|it| it == line)).then_some(())
    })
    .await;

    // The node itself exits. With its identity from before the removal, it learns of the removal again.
    cluster.until_exited(2).await;
    assert!(identity(&cluster.data(2)).is_removed);
    old_identity.save(&cluster.data(2)).unwrap();
    cluster.launch(2);
    cluster.until_exited(2).await;
    assert!(cluster.node(2).log().contains("removed from its cluster"), "{}", cluster.node(2).log());

    cluster.client().create_queue("unharmed", QueueSettings::default()).await.unwrap();
    for index in [0, 1] {
        assert!(!cluster.node(index).log().contains("does not vote or serve"));
        cluster.kill(index).await;
    }
    // It remembers that without being told.
    let output = cluster.node(2).restart_setup().run().await;
    assert!(
        output.stderr.contains("removed from its cluster") && output.stdout.is_empty(),
        "{}",
        output.stderr
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_non_member_can_send_only_a_small_query_and_cannot_pose_as_a_member() {
    let server = Setup::new().admitting().start().await;
    let _follower = Setup::new().joining(&server).start().await;
    let membership = identity(&server.data());
    let member = &membership.as_node();
    let non_member = Dialer::new(NodeKey::generate(), Resolver::default());
    // A valid query for the members, padded with an unknown field.
    let query = async |padding: usize| {
        let mut query = vec![0x08];
        prost::encoding::encode_varint(membership.cluster, &mut query);
        prost::encoding::bytes::encode(15, &vec![0_u8; padding], &mut query);
        non_member.query(target(member), query.into(), Duration::from_secs(60)).await
    };
    let reply = query(0).await.unwrap();
    assert!(reply.len() < member.address.len(), "the reply lists no members: {reply:?}");
    query(QUERY_BYTES_MAX).await.unwrap_err();

    let expected = Node { public_key: NodeKey::generate().public_key(), ..member.clone() };
    let error = non_member.connect_link(target(&expected)).await.map(drop).unwrap_err();
    assert!(error.to_string().contains("has another key"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_crashed_before_it_stored_its_identity_joins_again() {
    let first = Setup::new().admitting().start().await;
    let joining = Setup::new().joining(&first);
    joining.clone().start().await.kill().await;

    // A node stores nothing before the leader's reply.
    let data = joining.data();
    std::fs::remove_dir_all(&data).unwrap();
    let mut node = joining.start().await;
    assert_eq!(first.client().await.cluster().await.unwrap().nodes.len(), 2);
    assert!(node.stop().await.success());

    let copies = MirroredFile::copies(&NodeIdentity::path(&data));
    for copy in &copies {
        assert_eq!(std::fs::metadata(copy).unwrap().permissions().mode() & 0o777, 0o600);
    }
    // One bad copy is only reported. Two are damage.
    for (copy, is_intact) in copies.iter().zip([true, false]) {
        std::fs::write(copy, "damaged").unwrap();
        let output = Cli::new(&["check", data.to_str().unwrap()]).run().await;
        let text = format!("{}{}", output.stdout, output.stderr);
        assert!(text.contains("identity-0") && (output.code == Some(0)) == is_intact, "{text}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_catches_up_with_a_leader_that_joined_while_it_was_away() {
    let mut cluster = Cluster::start(3).await;
    cluster.stop(2).await;
    let old_identity = identity(&cluster.data(2));
    let newcomer = cluster.join().await;
    let _ = cluster.join().await;
    cluster.until_voter(newcomer).await;
    cluster.make_leader(newcomer).await;
    cluster.client().create_queue("a", QueueSettings::default()).await.unwrap();
    cluster.restart(2).await;
    cluster.until_caught_up(2).await;
    eventually("it forwards calls", async || cluster.is_ready(2).await.then_some(())).await;
    cluster.client_of(2).get_queue("a").await.unwrap();

    // The same for a node that has also lost its data.
    cluster.stop(2).await;
    old_identity.save(&cluster.data(2)).unwrap();
    std::fs::remove_dir_all(cluster.data(2).join("journal")).unwrap();
    cluster.client().create_queue("b", QueueSettings::default()).await.unwrap();
    cluster.restart(2).await;
    cluster.until_voter(2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_name_that_does_not_resolve_is_a_warning_and_its_last_known_address_serves_after_a_restart() {
    let [first_address, second_address] = [non_ephemeral_address(), non_ephemeral_address()];
    let first_name = format!("localhost:{}", first_address.port());
    // The resolver rejects an empty label without asking a server.
    let second_name = format!("no..such:{}", second_address.port());
    let mut first = Setup::new().listen(first_address).advertise(&first_name).admitting().start().await;
    // The leader admits only a node that it can reach, so the node gets its name afterwards.
    let mut second = Setup::new().joining(&first).start().await;
    eventually("the first node's address is stored", async || {
        identity(&second.data()).resolved.get(&first_name)?.contains(&first_address).then_some(())
    })
    .await;
    assert!(second.stop().await.success());
    let renamed = second.restart_setup().listen(second_address).advertise(&second_name);
    let second = renamed.joining(&first).start().await;
    eventually("the new name is stored", async || {
        identity(&first.data()).peers().any(|peer| peer.address == second_name).then_some(())
    })
    .await;
    first.process.stderr.contains("a member has a new address").await;
    // The first node has warned about the old address, and would not warn about this node again for a minute.
    assert!(first.stop().await.success());
    let mut first = first.restart().await;
    first.process.stderr.contains(&format!("the name look-up of {second_name} failed")).await;
    first.process.stderr.contains(&format!("cannot reach a node: cannot resolve {second_name}")).await;

    assert!(first.stop().await.success());
    let mut membership = identity(&first.data());
    membership.resolved.insert(second_name, vec![second_address]);
    membership.save(&first.data()).unwrap();
    let first = first.restart().await;
    first.process.stderr.contains("using its last known addresses").await;
    second.until_following().await;
}
