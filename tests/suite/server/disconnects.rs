//! How long a session keeps its leases depends on how its stream ended: on every transport, on the leader and
//! through a follower.
//!
//! The waits and the lease are long and far apart here, so a lease's deadline shows what the leader
//! concluded. The workers use the protocol directly and never reconnect.

use std::any::Any;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bbq_client::{Client, PageRequest, Transport, proto};
use bbq_harness::ports::non_ephemeral_address;
use bbq_harness::raw::{Raw, channel_at};
use bbq_harness::relay::Relay;
use bbq_harness::wire_h3;
use bbq_harness::{Server, Setup, eventually, within};
use bbq_types::Disconnect::{self, Closed, Silent};
use futures_util::future::join_all;
use rustix::process::Signal;
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::Endpoint;

const WAITS: [&str; 4] =
    ["--set", "broker.session_reconnect_ms=1000000", "--set", "broker.session_grace_ms=2000000"];
const LEASE_SECONDS: i64 = 3600;
/// On a busy machine, a follower can miss the leader's heartbeats. It then ends the streams that it forwards,
/// and their cases are repeated.
const ATTEMPTS: u32 = 3;

#[derive(Clone, Copy, Debug)]
enum Wire {
    /// HTTP/3, with the client's idle timeout in seconds.
    H3(u64),
    H2,
    H2c,
    Web,
}

/// HTTP/3 with the server's idle timeout.
const H3: Wire = Wire::H3(3600);

#[derive(Clone, Copy, Debug)]
enum Fault {
    /// The client cancels the call, and keeps the connection.
    Cancel,
    /// The client closes the connection.
    Close,
    /// The client's socket disappears: its kernel responds with RST or "port unreachable".
    Kill,
    /// The client's socket stays open, but nothing is read from it or written to it.
    Freeze,
    /// Like `Freeze`, while the server has more to send than the socket takes.
    Stall,
    /// The client does nothing.
    None,
}

struct Node {
    server: Server,
    plaintext: SocketAddr,
    web: SocketAddr,
}

impl Node {
    async fn start(setup: Setup, args: &[&str]) -> Self {
        let plaintext = non_ephemeral_address();
        let web = non_ephemeral_address();
        let listeners =
            ["--set", &format!("plaintext.listen={plaintext}"), "--set", &format!("web.listen={web}")];
        Self { server: setup.args(&WAITS).args(&listeners).args(args).start().await, plaintext, web }
    }

    fn leader_losses(&self) -> usize {
        self.server.log().matches("no leader is known").count()
    }
}

/// A leader, and a follower without a vote, so that leadership never moves.
struct Cluster {
    leader: Node,
    follower: Node,
    client: Client,
}

impl Cluster {
    async fn start(args: &[&str]) -> Self {
        let leader = Node::start(Setup::new().admitting(), args).await;
        let follower = Node::start(Setup::new().joining(&leader.server), args).await;
        let client = leader.server.client_over(Transport::Http2).await;
        Self { leader, follower, client }
    }

    /// Creates `queue` with one message, and returns a worker on `node` that holds it.
    async fn worker(&self, node: &Node, wire: Wire, queue: &str, session: &str) -> Worker {
        create_queue(&self.client, queue).await;
        let worker = Worker::start(&self.leader.server, node, wire, queue, session).await;
        eventually(queue, async || (stats(&self.client, queue).await.leased == 1).then_some(())).await;
        worker
    }

    /// Runs all cases at once, each on both nodes.
    async fn check(&self, cases: &[(Wire, Fault, Disconnect)]) {
        let nodes = [("leader", &self.leader), ("follower", &self.follower)];
        let runs = nodes.iter().flat_map(|node| cases.iter().map(move |case| (node, case)));
        join_all(runs.map(async |(&(role, node), &(wire, fault, expected))| {
            let name = format!("{role}-{wire:?}-{fault:?}").to_lowercase().replace(['(', ')'], "-");
            for attempt in 1..=ATTEMPTS {
                let queue = format!("{name}-{attempt}");
                let leader_losses = node.leader_losses();
                let mut worker = self.worker(node, wire, &queue, "worker").await;
                worker.suffer(fault);
                if matches!(fault, Fault::Stall) {
                    self.client.publish(&queue, vec![b'x'; 1 << 20]).await.unwrap();
                }
                let concluded = until_ended(&self.client, &queue, expected).await;
                let was_aborted = concluded == Disconnect::Server && node.leader_losses() > leader_losses;
                if !was_aborted || attempt == ATTEMPTS {
                    assert_eq!(concluded, expected, "{queue}");
                    break;
                }
            }
        }))
        .await;
    }
}

async fn create_queue(client: &Client, queue: &str) {
    let lease_duration = Some(prost_types::Duration { seconds: LEASE_SECONDS, nanos: 0 });
    client.create_queue(queue, proto::QueueSettings { lease_duration, ..Default::default() }).await.unwrap();
    client.publish(queue, "job").await.unwrap();
}

async fn stats(client: &Client, queue: &str) -> proto::QueueStats {
    client.get_queue(queue).await.unwrap().stats.unwrap()
}

/// Infers how a stream ended from the deadline of the first message's lease.
async fn conclusion(client: &Client, queue: &str) -> Disconnect {
    let leases = client.leases(queue, PageRequest::default()).await.unwrap().items;
    let lease = leases.first().unwrap_or_else(|| panic!("{queue}: the session has lost its lease"));
    match lease.expires_at.unwrap().seconds - lease.leased_at.unwrap().seconds {
        ..1500 => Closed,
        1500..2500 => Disconnect::Server,
        2500.. => Silent,
    }
}

async fn assert_ended(client: &Client, queue: &str, expected: Disconnect) {
    assert_eq!(until_ended(client, queue, expected).await, expected, "{queue}");
}

/// Waits until the stream has ended, and returns what the leader concluded.
async fn until_ended(client: &Client, queue: &str, expected: Disconnect) -> Disconnect {
    let what = format!("{queue}: the stream ends as {expected:?}");
    eventually(&what, async || {
        // Many of these loops run at once, for seconds.
        tokio::time::sleep(Duration::from_millis(200)).await;
        if stats(client, queue).await.consumers > 0 {
            return None;
        }
        // The leases may be shortened just after the consumer is gone.
        Some(conclusion(client, queue).await).filter(|&concluded| concluded != Silent || expected == Silent)
    })
    .await
}

/// Relays one TCP connection. Dropping it resets the connection.
struct TcpRelay {
    address: SocketAddr,
    freeze: Arc<Notify>,
    _task: AbortOnDropHandle<()>,
}

impl TcpRelay {
    async fn to(server: SocketAddr) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let freeze = Arc::new(Notify::new());
        let frozen = Arc::clone(&freeze);
        let task = tokio::spawn(async move {
            let (mut downstream, _) = listener.accept().await.unwrap();
            let mut upstream = TcpStream::connect(server).await.unwrap();
            upstream.set_zero_linger().unwrap();
            tokio::select! {
                () = frozen.notified() => {}
                _ = tokio::io::copy_bidirectional(&mut downstream, &mut upstream) => return,
            }
            std::future::pending::<()>().await;
        });
        Self { address, freeze, _task: AbortOnDropHandle::new(task) }
    }
}

/// A Subscribe call through a relay, which stands for the worker's socket.
#[derive(Default)]
struct Worker {
    call: Option<Box<dyn Any>>,
    quic: Option<wire_h3::Raw>,
    http2: Option<Raw>,
    udp: Option<Relay>,
    tcp: Option<TcpRelay>,
}

impl Worker {
    async fn start(leader: &Server, node: &Node, wire: Wire, queue: &str, session: &str) -> Self {
        let token = leader.profile().token.unwrap();
        let request = proto::SubscribeRequest {
            queue: queue.into(),
            session: session.into(),
            max_in_flight: 100,
            ..Default::default()
        };
        let (relay, channel) = match wire {
            Wire::H3(idle_seconds) => {
                let relay = Relay::to(node.server.address).await;
                let mut config = quinn::TransportConfig::default();
                config.max_idle_timeout(Some(Duration::from_secs(idle_seconds).try_into().unwrap()));
                config.keep_alive_interval(Some(Duration::from_secs(1)));
                let raw = wire_h3::Raw::connect_at(leader, relay.address, config).await;
                let call = Box::new(raw.subscribe(&request).await);
                return Self { call: Some(call), quic: Some(raw), udp: Some(relay), ..Self::default() };
            }
            Wire::Web => {
                let relay = TcpRelay::to(node.web).await;
                let json =
                    serde_json::json!({ "queue": queue, "session": session, "maxInFlight": 100 }).to_string();
                let length = u32::try_from(json.len()).unwrap();
                let head = format!(
                    "POST /bbq.v1.QueueService/Subscribe HTTP/1.1\r\nhost: {}\r\ncontent-length: {}\r\n\
                     content-type: application/connect+json\r\nauthorization: Bearer {token}\r\n\r\n\0",
                    node.web,
                    length + 5
                );
                let mut tcp = TcpStream::connect(relay.address).await.unwrap();
                tcp.write_all(&[head.as_bytes(), &length.to_be_bytes(), json.as_bytes()].concat())
                    .await
                    .unwrap();
                return Self { call: Some(Box::new(tcp)), tcp: Some(relay), ..Self::default() };
            }
            Wire::H2 => {
                let relay = TcpRelay::to(node.server.address).await;
                let channel = channel_at(leader, relay.address).await;
                (relay, channel)
            }
            Wire::H2c => {
                let relay = TcpRelay::to(node.plaintext).await;
                let endpoint = Endpoint::from_shared(format!("http://{}", relay.address)).unwrap();
                (relay, within("a connection", endpoint.connect()).await.unwrap())
            }
        };
        let mut raw = Raw::over(&channel, &token);
        let call = Box::new(within("a stream", raw.queues.subscribe(request)).await.unwrap());
        Self { call: Some(call), http2: Some(raw), tcp: Some(relay), ..Self::default() }
    }

    /// Resent data and pending acknowledgements would cause ICMP errors by themselves.
    async fn kill_when_idle(mut self) {
        let connection = self.quic.as_ref().unwrap().connection.clone();
        let pings = connection.stats().frame_tx.ping;
        eventually("an idle connection", async || {
            (connection.stats().frame_tx.ping >= pings + 2).then_some(())
        })
        .await;
        let acks = connection.stats().frame_rx.acks;
        eventually("the answer to a ping", async || (connection.stats().frame_rx.acks > acks).then_some(()))
            .await;
        self.suffer(Fault::Kill);
    }

    fn suffer(&mut self, fault: Fault) {
        match fault {
            Fault::Cancel => self.call = None,
            Fault::Close => {
                self.quic.iter().for_each(|raw| raw.connection.close(0x100_u32.into(), b""));
                drop((self.call.take(), self.http2.take()));
            }
            Fault::Kill => drop((self.udp.take(), self.tcp.take())),
            Fault::Freeze | Fault::Stall => {
                self.udp.iter().for_each(Relay::mute_client);
                self.tcp.iter().for_each(|relay| relay.freeze.notify_one());
            }
            Fault::None => {}
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_timeout_is_silence_and_a_cancel_or_reset_is_not() {
    let cases = [
        (H3, Fault::Cancel, Closed),
        (H3, Fault::Close, Closed),
        (H3, Fault::Freeze, Silent),
        (Wire::H3(2), Fault::Freeze, Silent),
        (Wire::H2, Fault::Cancel, Closed),
        (Wire::H2, Fault::Close, Closed),
        (Wire::H2, Fault::Kill, Closed),
        (Wire::H2, Fault::Freeze, Silent),
        (Wire::H2c, Fault::Kill, Closed),
        (Wire::H2c, Fault::Freeze, Silent),
        (Wire::Web, Fault::Close, Closed),
        (Wire::Web, Fault::Kill, Closed),
        (Wire::Web, Fault::Stall, Silent),
    ];
    Cluster::start(&[]).await.check(&cases).await;
}

/// With these timeouts, only a probe and its verified error can find the worker dead.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_http3_worker_is_noticed_without_a_timeout() {
    let timeouts = [
        "--set=quic.idle_timeout_ms=3600000",
        "--set=quic.keep_alive_ms=3600000",
        "--set=limits.stream_keep_alive_ms=600000",
    ];
    let cluster = Cluster::start(&timeouts).await;
    for (queue, node) in [("leader", &cluster.leader), ("follower", &cluster.follower)] {
        cluster.worker(node, H3, queue, "worker").await.kill_when_idle().await;
        assert_ended(&cluster.client, queue, Closed).await;
    }
}

/// A client may negotiate an idle timeout that passes before the server's first ping or probe.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_http3_worker_is_noticed_without_a_ping() {
    let cluster =
        Cluster::start(&["--set", "quic.keep_alive_ms=3600000", "--set", "quic.probe_interval_ms=3600000"])
            .await;
    cluster.worker(&cluster.follower, Wire::H3(6), "q", "worker").await.kill_when_idle().await;
    assert_ended(&cluster.client, "q", Closed).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_server_resets_the_http3_connections_of_the_killed_one() {
    let mut server = Setup::new().args(&["--set", "quic.idle_timeout_ms=3600000"]).start().await;
    let mut config = quinn::TransportConfig::default();
    config.max_idle_timeout(None).keep_alive_interval(Some(Duration::from_millis(100)));
    let raw = wire_h3::Raw::connect_at(&server, server.address, config).await;
    create_queue(&server.client_over(Transport::Http2).await, "q").await;
    let _call = raw.subscribe(&proto::SubscribeRequest { queue: "q".into(), ..Default::default() }).await;
    server.until_counts("q", 0, 1).await;
    server.kill().await;
    let _server = server.restart().await;
    assert_eq!(within("a reset", raw.connection.closed()).await, quinn::ConnectionError::Reset);
}

/// The server must also follow the client to its new port, or it would not notice the kill there.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_nat_rebinding_is_not_taken_for_a_kill() {
    let cluster = Cluster::start(&["--set", "quic.idle_timeout_ms=3600000"]).await;
    let mut rebound = cluster.worker(&cluster.leader, H3, "rebound", "worker").await;
    rebound.udp.as_ref().unwrap().rebind();
    cluster.client.publish("rebound", "next").await.unwrap();
    // By the time that a later kill is noticed, the rebinding would have been.
    cluster.worker(&cluster.leader, H3, "killed", "worker").await.suffer(Fault::Kill);
    assert_ended(&cluster.client, "killed", Closed).await;
    assert_eq!(stats(&cluster.client, "rebound").await.consumers, 1);
    rebound.suffer(Fault::Kill);
    assert_ended(&cluster.client, "rebound", Closed).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_maximum_age_of_a_connection_is_the_servers_doing() {
    let cases = [H3, Wire::H2, Wire::H2c].map(|wire| (wire, Fault::None, Disconnect::Server));
    let cluster = Cluster::start(&["--set", "limits.connection_age_ms=5000"]).await;
    let _plain = cluster.worker(&cluster.follower, Wire::H2, "plain", "").await;
    cluster.check(&cases).await;
    assert_ended(&cluster.client, "plain", Disconnect::Server).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_end_of_a_forwarding_node_is_the_servers_doing() {
    for signal in [Signal::TERM, Signal::KILL] {
        let cluster = Cluster::start(&[]).await;
        let mut workers = Vec::new();
        for (queue, wire) in [("h3", H3), ("h2", Wire::H2), ("web", Wire::Web)] {
            for session in ["worker", ""] {
                let queue = format!("{queue}{session}");
                let worker = cluster.worker(&cluster.follower, wire, &queue, session).await;
                workers.push((queue, worker));
            }
        }
        cluster.follower.server.signal(signal);
        for (queue, _) in &workers {
            assert_ended(&cluster.client, queue, Disconnect::Server).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_busy_plain_consumer_keeps_its_job_until_its_socket_is_gone() {
    let cluster = Cluster::start(&[]).await;
    let nodes = [("leader", &cluster.leader), ("follower", &cluster.follower)];
    join_all(nodes.map(async |(queue, node)| {
        let mut busy = cluster.worker(node, Wire::H2, queue, "").await;
        busy.suffer(Fault::Stall);
        // Its host then answers with a full receive buffer, which `TCP_USER_TIMEOUT` takes for silence.
        cluster.client.publish(queue, vec![b'x'; 1 << 20]).await.unwrap();
        cluster.leader.server.until_counts(queue, 0, 2).await;
        // When a session that froze later has timed out, the ping of the first worker has too.
        let other_queue = format!("{queue}-session");
        let mut frozen = cluster.worker(node, Wire::H2, &other_queue, "worker").await;
        frozen.suffer(Fault::Freeze);
        until_ended(&cluster.client, &other_queue, Silent).await;
        assert_eq!(stats(&cluster.client, queue).await.leased, 2, "{queue}");
        busy.suffer(Fault::Kill);
        cluster.leader.server.until_counts(queue, 2, 0).await;
    }))
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_session_the_consumers_own_end_requeues_and_counts() {
    let cluster = Cluster::start(&[]).await;
    let cases = [
        (H3, Fault::Cancel),
        (H3, Fault::Kill),
        (H3, Fault::Freeze),
        (Wire::H2, Fault::Cancel),
        (Wire::H2, Fault::Kill),
    ];
    let nodes = [&cluster.leader, &cluster.follower];
    let runs = nodes.into_iter().flat_map(|node| cases.map(|case| (node, case)));
    join_all(runs.enumerate().map(async |(index, (node, (wire, fault)))| {
        let queue = format!("q{index}");
        let mut worker = cluster.worker(node, wire, &queue, "").await;
        worker.suffer(fault);
        let again = cluster.client.receive(&queue, 1, bbq_harness::TIMEOUT, None).await.unwrap();
        assert_eq!(again.first().map(bbq_client::Delivery::attempt), Some(2), "{queue}: {wire:?}, {fault:?}");
    }))
    .await;
}

/// The worker is a real process. Its client negotiates an idle timeout of 1.5 s over HTTP/3, and gives up its
/// old connection when it continues.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_that_is_stopped_on_three_nodes_keeps_its_job() {
    let cluster = bbq_harness::cluster::Cluster::start(3).await;
    let first = cluster.node(0);
    let other = cluster.node(1);
    let client = first.client_over(Transport::Http2).await;
    let directory = tempfile::tempdir().unwrap();
    let runs = [("h3-first", first), ("h3-other", other), ("h2-first", first), ("h2-other", other)];
    join_all(runs.map(async |(queue, node)| {
        create_queue(&client, queue).await;
        let profile = directory.path().join(format!("{queue}.toml"));
        let done = directory.path().join(queue);
        let text = format!(
            "url = \"https://{},https://{}\"\ntoken = {:?}\nca = {:?}\ntransport = \"{}\"\n",
            node.address,
            cluster.address(2),
            first.profile().token.unwrap(),
            first.data().join("ca.pem"),
            if queue.starts_with("h3") { "http3" } else { "http2" },
        );
        std::fs::write(&profile, text).unwrap();
        let job = format!("echo begun; until [ -e {done:?} ] || ! kill -0 $PPID; do sleep 0.2; done");
        let worker = bbq_harness::Cli::new(&["subscribe", queue, "--exec", &job]).profile(&profile).spawn();
        worker.stdout.contains("begun").await;
        worker.signal(Signal::STOP);
        assert_ended(&client, queue, Silent).await;
        assert!(client.receive(queue, 1, Duration::ZERO, None).await.unwrap().is_empty(), "{queue}");
        worker.signal(Signal::CONT);
        eventually(queue, async || (stats(&client, queue).await.consumers == 1).then_some(())).await;
        std::fs::write(&done, "").unwrap();
        first.until_counts(queue, 0, 0).await;
        assert_eq!(worker.stdout.text().matches("begun").count(), 1, "{queue}");
    }))
    .await;
}
