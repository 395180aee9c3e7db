//! Peers without a token. Whatever they send or leave unread, they cost little memory and have a deadline,
//! and honest clients do not notice the limits that they are under.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bbq_client::proto::{self, QueueSettings};
use bbq_client::{Client, Message, Transport};
use bbq_harness::memory::peak_mib;
use bbq_harness::raw::{Raw, channel, channel_at};
use bbq_harness::{Server, Setup, eventually, within};
use bbq_harness::{frames, wire_h3};
use bytes::BytesMut;
use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use quinn::congestion::CubicConfig;
use quinn_proto::{DatagramEvent, Dir, StreamId};
use rustix::process::Signal;
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;
use tonic::Streaming;
use tonic::transport::Channel;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;
use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
use tonic_reflection::pb::v1::{ServerReflectionRequest, ServerReflectionResponse};

use super::h2::{self, END_HEADERS, HEADERS, frame, hpack};
use super::{attack, scale};

/// How much an attack may raise the server's peak memory, in MiB. The probe's own traffic counts too.
const GROWTH_MAX_MIB: u64 = 40;

/// How long an attacker keeps writing to a server that has stopped reading.
const WRITE_TIME: Duration = Duration::from_secs(1);

const HEALTH_CHECK: &str = "/grpc.health.v1.Health/Check";

/// Like [`attack`], but the server's memory may grow only a little, and health checks must succeed.
async fn cheap_attack<T>(name: &str, args: &[&str], attacker: impl AsyncFnOnce(&Server) -> T) {
    attack(name, args, async |server: &Server| {
        let before = peak_mib(server);
        let held = attacker(server).await;
        assert_eq!(health(channel(server).await).await, ServingStatus::Serving);
        let growth = peak_mib(server).saturating_sub(before);
        println!("{name}: the peak grew by {growth} MiB");
        assert!(growth <= GROWTH_MAX_MIB, "{name}: the server grew by {growth} MiB");
        held
    })
    .await;
}

async fn health(channel: Channel) -> ServingStatus {
    let mut client = HealthClient::new(channel);
    within("a health check", client.check(HealthCheckRequest::default())).await.unwrap().into_inner().status()
}

fn now() -> Instant {
    tokio::time::Instant::now().into_std()
}

/// A QUIC client that loses the packets it chooses. After its handshake it reads nothing and runs no timers,
/// so it never retransmits them.
struct LossyQuic {
    socket: UdpSocket,
    connection: quinn_proto::Connection,
    /// A clock that runs ahead, so that pacing never holds a packet back.
    now: Instant,
}

impl LossyQuic {
    async fn connect(server: &Server) -> Self {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        socket.connect(server.address).await.unwrap();
        let mut transport = quinn::TransportConfig::default();
        let mut cubic = CubicConfig::default();
        cubic.initial_window(64 << 20);
        transport.congestion_controller_factory(Arc::new(cubic)).send_window(64 << 20);
        let config = wire_h3::client_config(&server.profile(), transport);
        let mut endpoint = quinn_proto::Endpoint::new(Arc::default(), None, false, None);
        let (_, connection) = endpoint.connect(now(), config, server.address, "localhost").unwrap();
        let mut this = Self { socket, connection, now: now() };
        let handshake = async {
            while this.connection.is_handshaking() {
                this.now = now();
                this.connection.handle_timeout(this.now);
                this.send().await;
                let mut packet = BytesMut::with_capacity(1 << 16);
                _ = timeout(Duration::from_millis(100), this.socket.recv_buf(&mut packet)).await;
                let event = endpoint.handle(this.now, server.address, None, None, packet, &mut Vec::new());
                if let Some(DatagramEvent::ConnectionEvent(_, event)) = event {
                    this.connection.handle_event(event);
                }
            }
        };
        within("a handshake", handshake).await;
        this.send().await;
        this
    }

    fn next_packet(&mut self) -> Option<Vec<u8>> {
        let mut packet = Vec::new();
        self.now += Duration::from_millis(1);
        self.connection.poll_transmit(self.now, 1, &mut packet).map(|_| packet)
    }

    async fn send(&mut self) {
        while let Some(packet) = self.next_packet() {
            self.socket.send(&packet).await.unwrap();
        }
    }

    /// Writes `bytes` to each stream, and returns how many flow control has let through.
    fn write(&mut self, streams: &[StreamId], bytes: &[u8]) -> usize {
        streams.iter().map(|id| self.connection.send_stream(*id).write(bytes).unwrap_or(0)).sum()
    }

    /// On every stream that the server allows, loses one byte and sends `piece`, `rounds` times over. Returns
    /// the number of bytes sent.
    async fn send_with_gaps(&mut self, piece: &[u8], rounds: usize) -> usize {
        let streams: Vec<_> = std::iter::from_fn(|| self.connection.streams().open(Dir::Bi)).collect();
        let mut sent = 0;
        for _ in 0..rounds {
            self.write(&streams, &[0]);
            while self.next_packet().is_some() {}
            sent += self.write(&streams, piece);
            self.send().await;
        }
        sent
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quic_streams_with_gaps_cost_little() {
    cheap_attack("streams without their first byte", &[], async |server: &Server| {
        let large = vec![0; 1 << 20];
        let mut held = Vec::new();
        for number in 0..60 * scale() {
            let mut client = LossyQuic::connect(server).await;
            let (piece, rounds) = if number % 4 == 0 { (&large[..1], 400) } else { (&large[..], 1) };
            let sent = client.send_with_gaps(piece, rounds).await;
            assert!((1..=16 << 10).contains(&sent), "an unauthenticated peer could send {sent} bytes");
            held.push(client);
        }
        held
    })
    .await;
}

/// Asks for the largest file `count` times, and leaves the answers unread.
async fn reflect(
    channel: Channel,
    count: usize,
) -> Result<Streaming<ServerReflectionResponse>, tonic::Status> {
    let request = ServerReflectionRequest {
        host: String::new(),
        message_request: Some(MessageRequest::FileContainingSymbol("bbq.v1.AdminService".to_owned())),
    };
    let requests = stream::repeat(request).take(count).chain(stream::pending());
    let mut client = ServerReflectionClient::new(channel);
    within("a response", client.server_reflection_info(requests)).await.map(tonic::Response::into_inner)
}

/// KEDA's `ScaledObjectRef`.
#[derive(Clone, PartialEq, prost::Message)]
struct Trigger {
    #[prost(map = "string, string", tag = "3")]
    metadata: HashMap<String, String>,
}

/// KEDA's `IsActiveResponse`.
#[derive(Clone, PartialEq, prost::Message)]
struct Activity {
    #[prost(bool, tag = "1")]
    is_active: bool,
}

/// Calls `StreamIsActive` for the empty queue `jobs`, and reads the first response.
async fn watch_as_keda(channel: Channel, token: &str) -> Streaming<Activity> {
    let metadata =
        [("queue", "jobs"), ("token", token)].map(|(key, value)| (key.to_owned(), value.to_owned()));
    let request = tonic::Request::new(Trigger { metadata: metadata.into() });
    let path = "/externalscaler.ExternalScaler/StreamIsActive".parse().unwrap();
    let mut grpc = tonic::client::Grpc::new(channel);
    grpc.ready().await.unwrap();
    let call = grpc.server_streaming(request, path, tonic_prost::ProstCodec::<Trigger, Activity>::default());
    let mut responses = within("KEDA's stream", call).await.unwrap().into_inner();
    assert!(!within("the first response", responses.message()).await.unwrap().unwrap().is_active);
    responses
}

/// A leader with the queue `jobs`, and a follower that can forward to it.
async fn leader_and_follower(follower_args: &[&str]) -> (Server, Server) {
    let leader = Setup::new().admitting().start().await;
    let follower = Setup::new().joining(&leader).args(follower_args).start().await;
    leader.client().await.create_queue("jobs", QueueSettings::default()).await.unwrap();
    // The follower is ready only as a voter, which takes a third node. Without that one, it cannot replace the leader.
    let mut third = Setup::new().joining(&leader).start().await;
    eventually("the follower is ready", async || (follower.get("/readyz").await.0 == 200).then_some(()))
        .await;
    third.kill().await;
    (leader, follower)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_answers_health_and_reflection_itself() {
    let (mut leader, follower) = leader_and_follower(&[]).await;
    let address = follower.address;
    let endpoint = bbq_harness::raw::endpoint(&leader, follower.address);
    let connect = async || within("a connection", endpoint.connect()).await.unwrap();
    let unread_channel = endpoint.clone().initial_stream_window_size(1024).connect().await.unwrap();
    let mut unread = Vec::new();
    for _ in 0..24 {
        unread.push(reflect(unread_channel.clone(), 200).await);
    }
    assert_eq!(health(connect().await).await, ServingStatus::Serving);
    watch_as_keda(channel_at(&leader, address).await, &leader.profile().token.unwrap()).await;

    leader.kill().await;
    eventually("the follower knows that it cannot serve", async || {
        (health(connect().await).await == ServingStatus::NotServing).then_some(())
    })
    .await;
    let mut answers = reflect(connect().await, 1).await.unwrap();
    within("an answer", answers.message()).await.unwrap().unwrap();
}

/// On a follower, which does not authenticate the calls itself.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_idle_unauthenticated_connections_are_closed_at_the_deadline_and_their_clients_reconnect() {
    let args = ["--set", "limits.handshake_timeout_ms=3000", "--set", "drain_timeout_ms=1000"];
    let (leader, follower) = leader_and_follower(&args).await;
    let token = leader.profile().token.unwrap();
    let connect = async || channel_at(&leader, follower.address).await;
    let mut health = HealthClient::new(connect().await);
    let mut statuses = health.watch(HealthCheckRequest::default()).await.unwrap().into_inner();
    let mut keda = watch_as_keda(connect().await, &token).await;
    let request = proto::SubscribeRequest { queue: "jobs".to_owned(), ..Default::default() };
    let mut worker =
        Raw::over(&connect().await, &token).queues.subscribe(request).await.unwrap().into_inner();
    let mut late_caller = Raw::over(&connect().await, &token);

    // This connection came last, and outlasts the drain with a call that it never finishes.
    let unauthenticated =
        wire_h3::Raw::connect_at(&leader, follower.address, quinn::TransportConfig::default()).await;
    let (mut send, _recv) = unauthenticated.connection.open_bi().await.unwrap();
    send.write_all(&frames::call(HEALTH_CHECK)).await.unwrap();
    let closed = within("the deadline", unauthenticated.connection.closed()).await;
    assert!(matches!(closed, quinn::ConnectionError::ApplicationClosed(_)), "{closed}");
    eventually("the idle connection is closed", async || {
        follower.metric("bbq_connections{transport=\"h2\"}").await.filter(|connections| *connections == 3.0)
    })
    .await;

    late_caller.admin.list_queues(proto::ListQueuesRequest::default()).await.unwrap();
    leader.client().await.publish("jobs", "work").await.unwrap();
    while within("a delivery", worker.message()).await.unwrap().unwrap().deliveries.is_empty() {}
    assert!(within("KEDA's update", keda.message()).await.unwrap().unwrap().is_active);
    follower.signal(Signal::TERM);
    for expected in [ServingStatus::Serving, ServingStatus::NotServing] {
        assert_eq!(within("a status", statuses.message()).await.unwrap().unwrap().status(), expected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_may_begin_with_500_calls_or_with_12_mb() {
    let server = Server::start_with(&["--set", "memory=256MiB"]).await;
    for queue in ["jobs", "empty"] {
        server.client().await.create_queue(queue, QueueSettings::default()).await.unwrap();
    }
    // This client does not retry.
    let raw = Raw::connect(&server).await;
    let call = async |_| raw.admin.clone().get_server(proto::GetServerRequest {}).await.map(drop).unwrap();
    within("500 calls", join_all((0..500).map(call))).await;
    for transport in [Transport::Http3, Transport::Http2] {
        let client = server.client_over(transport).await;
        within("500 calls", join_all((0..500).map(async |_| client.get_queue("empty").await.unwrap()))).await;
        let client = server.client_over(transport).await;
        let messages = vec![Message::new(vec![b'x'; 4_000_000]); 3];
        within("12 MB", client.publish_all("jobs", messages)).await.unwrap();
    }
    server.until_counts("jobs", 6, 0).await;
    // Each of these needs the time of the oldest message, which is stored with its large body.
    let client = server.client().await;
    within("500 calls", join_all((0..500).map(async |_| client.get_queue("jobs").await.unwrap()))).await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn unfinished_http_3_headers_cost_little() {
        cheap_attack("unfinished headers, HTTP/3", &[], async |server: &Server| {
            let unfinished = [frames::head(frames::HEADERS, 16_000), vec![0; 15_999]].concat();
            let mut held = Vec::new();
            for _ in 0..60 * scale() {
                let raw = wire_h3::Raw::connect(server).await;
                let mut streams = Vec::new();
                while let Ok(Ok((mut send, recv))) = timeout(Duration::ZERO, raw.connection.open_bi()).await {
                    _ = within("the server reads", send.write_all(&unfinished)).await;
                    streams.push((send, recv));
                }
                held.push((raw, streams));
            }
            held
        })
        .await;
    }

    /// A byte of HPACK repeats a field, so a call of 400 bytes has 250 headers. Its body never comes.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn unfinished_http_2_calls_with_many_headers_cost_little() {
        /// `accept-encoding: gzip, deflate` in HPACK's static table.
        const INDEXED_FIELD: u8 = 0x80 | 16;
        cheap_attack("unfinished calls, HTTP/2", &[], async |server: &Server| {
            let block = [hpack(&frames::fields(HEALTH_CHECK)), vec![INDEXED_FIELD; 250]].concat();
            let calls: Vec<u8> =
                (0..300).flat_map(|n| frame(HEADERS, END_HEADERS, 2 * n + 1, &block)).collect();
            let mut held = Vec::new();
            for _ in 0..40 * scale() {
                let mut tls = h2::connect(server).await;
                _ = timeout(WRITE_TIME, tls.write_all(&calls)).await;
                held.push(tls);
            }
            // Wait until the server has worked through the calls. More of them would evict a health check.
            let mut last = None;
            eventually("the calls have settled", async || {
                tokio::time::sleep(Duration::from_millis(300)).await;
                let (_, metrics) = server.get("/metrics").await;
                let counts = metrics
                    .lines()
                    .filter(|line| line.starts_with("bbq_calls_total{") && line.contains("Health"));
                let counts = Some(counts.map(str::to_owned).collect::<std::collections::BTreeSet<_>>());
                (std::mem::replace(&mut last, counts.clone()) == counts).then_some(())
            })
            .await;
            held
        })
        .await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn unfinished_json_requests_cost_little() {
        const LENGTH: usize = 16 << 20;
        cheap_attack("unfinished JSON", &["--set", "web.listen=127.0.0.1:0"], async |server: &Server| {
            let banner = server.process.stdout.contains("web page at http://").await;
            let address =
                banner.split("web page at http://").nth(1).unwrap().split_whitespace().next().unwrap();
            let spaces = vec![b' '; LENGTH - 1];
            let upload = async |number: usize| {
                let path =
                    if number.is_multiple_of(4) { "/bbq.v1.QueueService/Publish" } else { HEALTH_CHECK };
                let head = format!(
                    "POST {path} HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\n\
                     content-length: {LENGTH}\r\n\r\n"
                );
                let mut tcp = TcpStream::connect(address).await.unwrap();
                tcp.write_all(head.as_bytes()).await.unwrap();
                let written = within("the server ends the request", tcp.write_all(&spaces)).await;
                (tcp, written)
            };
            join_all((0..60).map(upload)).await
        })
        .await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn unread_reflection_answers_cost_little() {
        cheap_attack("unread reflection streams", &[], async |server: &Server| {
            let mut held = Vec::new();
            for _ in 0..10 * scale() {
                let endpoint = bbq_harness::raw::endpoint(server, server.address);
                let channel = endpoint.initial_stream_window_size(1024).connect().await.unwrap();
                for _ in 0..30 {
                    held.push(reflect(channel.clone(), 20).await);
                }
            }
            // An evicted call ends although its client does not read.
            eventually("few calls are left", async || {
                server.metric("bbq_streams{transport=\"h2\"}").await.filter(|streams| *streams < 30.0)
            })
            .await;
            held
        })
        .await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn many_workers_of_one_token_fit() {
        for transport in [Transport::Http3, Transport::Http2] {
            attack("idle workers", &[], async |server: &Server| {
                server.client().await.create_queue("jobs", QueueSettings::default()).await.unwrap();
                let profile = server.profile_of(server.profile().token.as_deref(), transport);
                let subscribe = async |_| {
                    let client = Client::connect(profile.clone()).await.unwrap();
                    let subscription = client.subscribe("jobs").start().await.unwrap();
                    (client, subscription)
                };
                stream::iter(0..100 * scale()).map(subscribe).buffer_unordered(8).collect::<Vec<_>>().await
            })
            .await;
        }
    }
}
