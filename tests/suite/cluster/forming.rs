//! Clusters that form from `cluster.peers`, and members that lose their disks or change their addresses.

use std::net::SocketAddr;
use std::path::Path;

use bbq_client::proto::{GetClusterResponse, ListQueuesRequest, NodeRole, QueueSettings};
use bbq_client::{Client, Pem, Profile, Transport};
use bbq_harness::ports::non_ephemeral_address;
use bbq_harness::raw::Raw;
use bbq_harness::waiting::eventually;
use bbq_harness::{Cli, Server, Setup};
use bbq_os::files::{self, PRIVATE_MODE};
use bbq_types::ClusterVersion;
use tempfile::TempDir;

const ADMIN_TOKEN: &str = "bbq_0123456789ab_0123456789012345678901234567890123456789012";
const SECRET: &str = "the secret that the peers of this test share";

/// The files and settings that an operator prepares. No server is running yet.
struct Plan {
    directory: TempDir,
    addresses: Vec<SocketAddr>,
    ca: String,
}

impl Plan {
    fn new() -> Self {
        let key = rcgen::KeyPair::generate().unwrap();
        let mut parameters = rcgen::CertificateParams::default();
        parameters.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        let ca = parameters.self_signed(&key).unwrap().pem();
        let plan = Self { directory: tempfile::tempdir().unwrap(), addresses: new_addresses(), ca };
        plan.write("ca", &format!("{}{}", plan.ca, key.serialize_pem()));
        plan.write("token", ADMIN_TOKEN);
        plan.write("secret", SECRET);
        plan
    }

    fn path(&self, name: &str) -> String {
        self.directory.path().join(name).display().to_string()
    }

    fn write(&self, name: &str, text: &str) {
        files::replace(Path::new(&self.path(name)), text.as_bytes(), PRIVATE_MODE).unwrap();
    }

    fn standalone(&self, index: usize) -> Setup {
        Setup::at(Path::new(&self.path(&format!("node-{index}"))))
            .listen(self.addresses[index])
            .operations_listen(non_ephemeral_address())
            .env("BBQ_TLS__CA_FILE", &self.path("ca"))
            .env("BBQ_AUTH__ADMIN_TOKEN_FILE", &self.path("token"))
    }

    fn without_peers(&self, index: usize) -> Setup {
        self.standalone(index).env("BBQ_CLUSTER__SECRET_FILE", &self.path("secret"))
    }

    fn peer(&self, index: usize) -> Setup {
        let peers: Vec<_> = self.addresses.iter().map(SocketAddr::to_string).collect();
        self.without_peers(index).env("BBQ_CLUSTER__PEERS", &format!("[{}]", peers.join(",")))
    }

    fn launch_all(&self) -> Vec<Server> {
        (0..3).map(|index| self.peer(index).launch()).collect()
    }

    /// A client that was configured before any server had started.
    fn client(&self) -> Client {
        Client::connect_lazily(&self.profile()).unwrap()
    }

    fn profile(&self) -> Profile {
        let urls: Vec<_> = self.addresses.iter().map(|address| format!("https://{address}")).collect();
        Profile {
            ca: Some(Pem::Inline(self.ca.clone())),
            token: Some(ADMIN_TOKEN.to_owned()),
            transport: Transport::Http2,
            ..Profile::new(urls.join(","))
        }
    }

    /// Waits until a voter is up at each planned address, and the highest node id is `last_id`.
    async fn until_formed(&self, last_id: u64) -> GetClusterResponse {
        let client = self.client();
        eventually("the planned voters", async || {
            let status = client.cluster().await.ok()?;
            let voters =
                status.nodes.iter().filter(|node| node.reachable && node.role() != NodeRole::Learner);
            let planned =
                voters.filter(|node| self.addresses.iter().any(|it| it.to_string() == node.address));
            (planned.count() == self.addresses.len() && status.nodes.last()?.id == last_id).then_some(status)
        })
        .await
    }

    /// Gives the running `nodes` the current list of peers, one at a time.
    async fn restart_each(&self, nodes: &mut [Server]) {
        for (index, node) in nodes.iter_mut().enumerate() {
            node.stop().await;
            *node = self.peer(index).start().await;
            eventually("the node is ready", async || (node.get("/readyz").await.0 == 200).then_some(()))
                .await;
        }
    }

    /// Removes the member at the last address, and takes that off the list.
    async fn remove_last(&mut self) {
        let address = self.addresses.pop().unwrap().to_string();
        let client = self.client();
        eventually("the node is removed", async || {
            let status = client.cluster().await.ok()?;
            let Some(node) = status.nodes.iter().find(|node| node.address == address) else {
                return Some(());
            };
            if node.role() == NodeRole::Leader {
                client.transfer_leader(0).await.ok()?;
            }
            client.remove_node(node.id).await.ok()
        })
        .await;
    }

    async fn publish_one(&self) {
        self.client().create_queue("q", QueueSettings::default()).await.unwrap();
        self.client().publish("q", "confirmed").await.unwrap();
    }

    async fn receive_one(&self) -> bbq_client::Delivery {
        let client = self.client();
        let wait = std::time::Duration::from_secs(1);
        eventually("the message", async || client.receive("q", 1, wait, None).await.ok()?.pop()).await
    }
}

/// In the order in which the founder is chosen.
fn new_addresses() -> Vec<SocketAddr> {
    let mut addresses: Vec<_> = (0..3).map(|_| non_ephemeral_address()).collect();
    addresses.sort_by_key(SocketAddr::to_string);
    addresses
}

async fn empty(server: &mut Server) {
    server.kill().await;
    std::fs::remove_dir_all(server.data()).unwrap();
}

async fn assert_waits(server: &Server, reason: &str) {
    server.process.stderr.contains(reason).await;
    assert_eq!(server.get("/readyz").await, (503, "waiting for its peers\n".to_owned()));
}

#[tokio::test(flavor = "multi_thread")]
async fn peers_form_one_cluster_and_readmit_an_emptied_founder() {
    let plan = Plan::new();
    let mut founder = plan.peer(0).launch();
    let _second = plan.peer(1).launch();
    assert_waits(&founder, "founding one needs an answer").await;
    let _third = plan.peer(2).launch();
    plan.until_formed(3).await;
    plan.publish_one().await;

    empty(&mut founder).await;
    let founder = plan.peer(0).start().await;
    assert_eq!(plan.until_formed(4).await.nodes.len(), 3);
    assert_eq!(plan.receive_one().await.body(), "confirmed");
    founder.run(&["queue", "show", "q"]).await.ok();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_starts_at_the_lowest_offer_of_its_peers() {
    let plan = Plan::new();
    // Without a delay, the version would also rise before the last peer has joined.
    let _others = [0, 1].map(|index| plan.peer(index).env("BBQ_CLUSTER__VERSION_DELAY_MS", "1").launch());
    let _held = plan.peer(2).env("BBQ_CLUSTER__MAX_VERSION", &ClusterVersion::BASELINE.to_string()).launch();
    assert_eq!(plan.until_formed(3).await.cluster_version, ClusterVersion::BASELINE.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_is_ready_only_while_its_leader_serves() {
    let plan = Plan::new();
    plan.standalone(0).start().await.stop().await;
    let mut first = plan.without_peers(0).start().await;
    let second = plan.peer(1).start().await;
    let until_second_says = async |text: &str| {
        eventually(text, async || (second.get("/readyz").await.1 == text).then_some(())).await;
    };
    until_second_says("waiting to become a voter\n").await;

    first.stop().await;
    let first = plan.peer(0).start().await;
    first.process.stderr.contains("the cluster is forming").await;
    until_second_says("waiting for its peers\n").await;

    let _third = plan.peer(2).launch();
    until_second_says("ready\n").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_minority_with_data_admits_nobody_and_no_peer_founds_again() {
    let plan = Plan::new();
    let mut nodes = plan.launch_all();
    plan.until_formed(3).await;
    empty(&mut nodes[0]).await;
    empty(&mut nodes[1]).await;
    let emptied = [0, 1].map(|index| plan.peer(index).launch());
    for server in &emptied {
        assert_waits(server, "a majority of the cluster must admit this node").await;
    }

    // The operator gives up on the lost majority.
    nodes[2].kill().await;
    drop(emptied);
    nodes[2].run(&["cluster", "force-new", &plan.path("node-2")]).await.ok();
    let rescued = plan.peer(2).start().await;
    assert_eq!(rescued.get("/readyz").await.0, 503);
    let _others = [0, 1].map(|index| plan.peer(index).launch());
    plan.until_formed(5).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_server_grows_to_three_and_they_all_move() {
    let mut plan = Plan::new();
    let mut single = plan.standalone(2).start().await;
    plan.publish_one().await;
    single.stop().await;
    let mut nodes = plan.launch_all();
    plan.until_formed(3).await;

    for node in &mut nodes {
        node.kill().await;
    }
    plan.addresses = new_addresses();
    let mut moved = plan.launch_all();
    plan.until_formed(3).await;

    // The others' lists don't have this address.
    moved[2].kill().await;
    plan.addresses[2] = non_ephemeral_address();
    let _moved_alone = plan.peer(2).launch();
    plan.until_formed(3).await;
    assert_eq!(plan.receive_one().await.body(), "confirmed");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_copy_that_a_moved_node_leaves_behind_is_refused_and_never_starts_again() {
    let mut plan = Plan::new();
    let mut nodes = plan.launch_all();
    let id =
        plan.until_formed(3).await.nodes.iter().find(|it| it.address == nodes[2].advertised()).unwrap().id;
    nodes[2].stop().await;
    let old = plan.peer(2);
    bbq_harness::cluster::files::copy(&old.data(), Path::new(&plan.path("node-3")));
    plan.addresses.push(non_ephemeral_address());
    let _moved = plan.peer(3).launch();
    let old_address = plan.addresses.remove(2).to_string();
    plan.until_formed(3).await;
    // Whichever of the others is asked, it has restarted since it learned of the move.
    plan.restart_each(&mut nodes[..2]).await;

    let expected = format!("this node has moved to {}", plan.addresses[2]);
    for _ in 0..2 {
        let start = old.clone().run().await;
        assert!(start.code == Some(1) && start.stderr.contains(&expected), "{}", start.stderr);
    }
    for node in &nodes[..2] {
        assert!(node.metric("bbq_cluster_old_copies_total").await >= Some(1.0));
    }
    eventually("node 1 leads", async || plan.client().transfer_leader(1).await.ok()).await;
    let status = plan.until_formed(3).await;
    assert_eq!(status.nodes.iter().find(|node| node.id == id).unwrap().old_copy_address, old_address);
}

#[tokio::test(flavor = "multi_thread")]
async fn servers_that_share_one_advertised_address_found_no_second_cluster() {
    let plan = Plan::new();
    let first = plan.addresses[0].to_string();
    let others = [1, 2].map(|index| plan.peer(index).advertise(&first).launch());
    for other in &others {
        assert_waits(other, &format!("advertises {first}, but cannot reach itself")).await;
    }
    let _founder = plan.peer(0).launch();
    for other in &others {
        other.process.stderr.contains("another server answers there").await;
        assert!(!other.data().join("identity-0").exists());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_waits_with_the_address_of_another_names_its_advertise() {
    let plan = Plan::new();
    let second = plan.addresses[1].to_string();
    let servers = [1, 2].map(|index| plan.peer(index).advertise(&second).launch());
    servers[1]
        .process
        .stderr
        .contains(&format!("advertises {second}, but another server answers there"))
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replacement_with_the_address_of_a_survivor_is_not_told_that_the_majority_is_lost() {
    let plan = Plan::new();
    let mut nodes = plan.launch_all();
    plan.until_formed(3).await;
    empty(&mut nodes[2]).await;
    let survivor = plan.addresses[0].to_string();
    let replacement = plan.peer(2).advertise(&survivor).launch();
    let advice = format!("advertises {survivor}, but another server answers there");
    let log = replacement.process.stderr.contains(&advice).await;
    assert!(!log.contains("force-new"), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_server_with_the_secret_admits_two_peers_and_none_with_a_wrong_secret() {
    let plan = Plan::new();
    plan.standalone(0).start().await.stop().await;
    let mut single = plan.without_peers(0).start().await;
    plan.publish_one().await;
    plan.write("wrong", "a secret that is long enough, but not the right one");
    let wrong_secret = plan.peer(1).env("BBQ_CLUSTER__SECRET_FILE", &plan.path("wrong")).launch();
    single.process.stderr.contains("it has another secret").await;
    assert!(!single.data().join("identity-0").exists());
    drop(wrong_secret);

    let _others = [1, 2].map(|index| plan.peer(index).launch());
    plan.until_formed(3).await;
    // The warning also appears while another node leads.
    eventually("node 2 leads", async || plan.client().transfer_leader(2).await.ok()).await;
    let warning = format!("node 1 ({}): it has no cluster.peers", plan.addresses[0]);
    eventually("the status warns", async || {
        single.run(&["cluster", "status"]).await.stderr.contains(&warning).then_some(())
    })
    .await;
    single.kill().await;
    assert_eq!(plan.receive_one().await.body(), "confirmed");
    let _first = plan.peer(0).launch();
    eventually("the warning ends", async || {
        plan.until_formed(3).await.nodes.iter().all(|node| !node.peers_unset).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_emptied_first_node_refuses_to_start_until_it_has_peers() {
    let plan = Plan::new();
    plan.standalone(0).start().await.stop().await;
    let mut first = plan.without_peers(0).start().await;
    let _others = [1, 2].map(|index| plan.peer(index).launch());
    plan.until_formed(3).await;
    plan.publish_one().await;

    empty(&mut first).await;
    // A supervisor tries again.
    for _ in 0..2 {
        let error = plan.without_peers(0).run().await.error_line();
        assert!(error.contains("set cluster.peers"), "{error}");
        assert!(!first.data().exists());
    }

    let _rejoined = plan.peer(0).launch();
    plan.until_formed(4).await;
    assert_eq!(plan.receive_one().await.body(), "confirmed");
}

/// Follows "Managing nodes" in `docs/operations/cluster.md`.
#[tokio::test(flavor = "multi_thread")]
async fn three_nodes_grow_to_five_and_shrink_to_three_and_to_one() {
    let mut plan = Plan::new();
    let mut nodes = plan.launch_all();
    plan.until_formed(3).await;
    plan.publish_one().await;

    plan.addresses.extend([non_ephemeral_address(), non_ephemeral_address()]);
    plan.restart_each(&mut nodes).await;
    let _added = [3, 4].map(|index| plan.peer(index).launch());
    plan.until_formed(5).await;

    plan.remove_last().await;
    plan.remove_last().await;
    plan.restart_each(&mut nodes).await;
    plan.until_formed(3).await;

    plan.remove_last().await;
    plan.remove_last().await;
    nodes[0].stop().await;
    let _single = plan.without_peers(0).start().await;
    assert_eq!(plan.receive_one().await.body(), "confirmed");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_does_not_form_again_when_most_of_its_peers_are_not_members() {
    let mut plan = Plan::new();
    let mut nodes = plan.launch_all();
    plan.until_formed(3).await;
    plan.publish_one().await;
    plan.remove_last().await;

    plan.addresses.extend([non_ephemeral_address(), non_ephemeral_address()]);
    plan.restart_each(&mut nodes[..2]).await;
    assert_eq!(plan.receive_one().await.body(), "confirmed");
}

#[tokio::test(flavor = "multi_thread")]
async fn each_node_may_lose_its_disk_as_soon_as_the_previous_one_is_ready() {
    let plan = Plan::new();
    let mut nodes = plan.launch_all();
    plan.until_formed(3).await;
    plan.publish_one().await;
    for node in &nodes {
        eventually("the node is ready", async || (node.get("/readyz").await.0 == 200).then_some(())).await;
    }
    for (index, node) in nodes.iter_mut().enumerate() {
        empty(node).await;
        *node = plan.peer(index).start().await;
        eventually("the node is ready", async || (node.get("/readyz").await.0 == 200).then_some(())).await;
    }
    assert_eq!(plan.receive_one().await.body(), "confirmed");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_node_is_replaced_at_another_address() {
    let mut plan = Plan::new();
    let mut nodes = plan.launch_all();
    plan.until_formed(3).await;
    plan.publish_one().await;

    empty(&mut nodes[2]).await;
    plan.remove_last().await;
    plan.addresses.push(non_ephemeral_address());
    plan.restart_each(&mut nodes[..2]).await;
    let _replacement = plan.peer(2).launch();
    plan.until_formed(4).await;
    assert_eq!(plan.receive_one().await.body(), "confirmed");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_emptied_founder_does_not_serve_while_the_others_are_down() {
    let plan = Plan::new();
    let mut nodes = plan.launch_all();
    plan.until_formed(3).await;
    nodes[1].kill().await;
    nodes[2].kill().await;
    empty(&mut nodes[0]).await;
    assert_waits(&plan.peer(0).launch(), "founding one needs an answer").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_app_token_manages_queues_only_and_stays_revoked() {
    let plan = Plan::new();
    let token = ADMIN_TOKEN.replace("0123456789ab", "ba9876543210");
    plan.write("app", &token);
    let setup = || plan.standalone(0).env("BBQ_AUTH__APP_TOKEN_FILE", &plan.path("app"));
    let mut server = setup().start().await;
    let app = Client::connect_lazily(&Profile { token: Some(token), ..plan.profile() }).unwrap();
    app.create_queue("q", QueueSettings::default()).await.unwrap();
    assert!(app.backup().await.is_err());

    server.run(&["token", "revoke", "ba9876543210"]).await.ok();
    server.stop().await;
    let server = setup().start().await;
    server.process.stderr.contains("auth.app_token_file is not valid here").await;
    assert!(app.publish("q", "refused").await.is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_in_a_mesh_has_no_udp_port_and_names_no_nodes() {
    let plan = Plan::new();
    let peer = |index| plan.peer(index).env("BBQ_MESH", "true");
    let _others = [1, 2].map(|index| peer(index).launch());
    let node = peer(0).start().await;
    plan.until_formed(3).await;
    std::net::UdpSocket::bind(plan.addresses[0]).unwrap();

    let mut raw = Raw::with_token(&node, ADMIN_TOKEN).await;
    let response = raw.admin.list_queues(ListQueuesRequest::default()).await.unwrap();
    assert!(["bbq-nodes", "alt-svc"].iter().all(|&name| !response.metadata().contains_key(name)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_grown_cluster_says_that_it_keeps_its_own_token_and_ca() {
    let plan = Plan::new();
    let mut single = Setup::at(Path::new(&plan.path("node-2"))).listen(plan.addresses[2]).start().await;
    single.stop().await;
    let profile = single.data().join("client.toml");
    let token = || Profile::load(&profile).unwrap().token;
    let first_token = token();
    let status = Cli::new(&["--profile", profile.to_str().unwrap(), "cluster", "status", "--wait"]);
    // The command starts while no node accepts connections.
    let mut status = status.spawn();
    status.stderr.contains("waiting for a node that is running").await;
    let nodes = plan.launch_all();
    assert!(status.wait().await.success());
    assert_eq!(token(), first_token, "the founder has created a second admin token");
    for node in &nodes {
        node.process.stderr.contains("tls.ca_file has no effect").await;
        node.process.stderr.contains("auth.admin_token_file is not valid here").await;
    }
    let useless = nodes[0].data().join("client.toml");
    eventually("the useless profile is gone", async || (!useless.exists()).then_some(())).await;
    assert!(profile.exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_secret_admits_only_a_listed_peer_in_an_empty_place_and_can_be_rotated() {
    let plan = Plan::new();
    let mut nodes = plan.launch_all();
    plan.until_formed(3).await;
    let non_member = |name: &str, address: SocketAddr, advertised: SocketAddr| {
        let peers = format!("[{},{},{advertised}]", plan.addresses[0], plan.addresses[1]);
        Setup::at(Path::new(&plan.path(name)))
            .listen(address)
            .advertise(&advertised.to_string())
            .env("BBQ_CLUSTER__PEERS", &peers)
            .env("BBQ_CLUSTER__SECRET_FILE", &plan.path("secret"))
            .launch()
    };
    eventually("one of the first two leads", async || {
        let status = plan.client().cluster().await.ok()?;
        let founder = status.nodes.first()?;
        _ = plan.client().transfer_leader(founder.id).await;
        (founder.role() == NodeRole::Leader).then_some(())
    })
    .await;
    let address = non_ephemeral_address();
    let unlisted = non_member("unlisted", address, address);
    unlisted.process.stderr.contains("is not in the leader's cluster.peers").await;
    let impostor = non_member("impostor", non_ephemeral_address(), plan.addresses[2]);
    impostor.process.stderr.contains("another server answers at").await;
    drop((unlisted, impostor));

    empty(&mut nodes[2]).await;
    plan.write("secret", "a new secret, which replaces the one that has leaked");
    plan.write("old-secret", SECRET);
    let outdated = plan.peer(2).env("BBQ_CLUSTER__SECRET_FILE", &plan.path("old-secret")).launch();
    assert_waits(&outdated, "the same secret").await;
    plan.write("old-secret", &std::fs::read_to_string(plan.path("secret")).unwrap());
    plan.until_formed(4).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_setting_forbids_the_founding() {
    let plan = Plan::new();
    let founder = plan.peer(0).launch();
    let _others = [1, 2].map(|index| plan.peer(index).env("BBQ_CLUSTER__BOOTSTRAP", "false").launch());
    assert_waits(&founder, "cluster.bootstrap is false").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_receipt_of_another_history_acks_nothing() {
    let plan = Plan::new();
    let mut receipts: Vec<String> = Vec::new();
    for _ in 0..2 {
        let mut server = plan.standalone(0).start().await;
        plan.publish_one().await;
        let delivery = plan.receive_one().await;
        for receipt in &receipts {
            assert_eq!(server.run(&["ack", "q", receipt]).await.code, Some(1));
            server.until_counts("q", 0, 1).await;
        }
        receipts.push(delivery.receipt().to_owned());
        empty(&mut server).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn revoking_a_token_names_its_schedules() {
    let server = Server::start().await;
    let secret = server.run(&["token", "create", "leaver", "--grant", "admin"]).await.ok();
    let leaver = Client::connect_lazily(&server.profile_of(Some(secret.trim()), Transport::Http2)).unwrap();
    leaver.create_queue("q", QueueSettings::default()).await.unwrap();
    leaver.create_schedule("nightly", bbq_client::proto::ScheduleSpec::new("@daily", "q")).await.unwrap();

    assert_eq!(server.client().await.revoke_token(&secret[4..16]).await.unwrap(), ["nightly"]);
}
