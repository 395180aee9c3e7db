//! Bursts of a thousand calls on each of many connections, against a leader and against a follower.
//!
//! A connection keeps the memory of its largest burst. The node must stay within its budget, and serve other tokens.

use std::time::Duration;

use bbq_client::proto::{self, QueueSettings};
use bbq_harness::memory::MemoryLimit;
use bbq_harness::raw::{Raw, channel_at};
use bbq_harness::{Server, Setup, eventually, frames, wire_h3, within};
use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::join_all;
use http_body_util::{BodyExt as _, StreamBody};
use prost::Message as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio_rustls::client::TlsStream;
use tower::ServiceExt as _;

use super::h2::{DATA, END_HEADERS, HEADERS, PING, SETTINGS, connect, frame, goaway, hpack};
use super::h3_streams::{PUBLISH, publish_to};
use super::{EXCLUSIVE, scale, tenant};

const CALLS: u32 = 1000;
const END_STREAM: u8 = 1;
const NO_ERROR: u32 = 0;
/// The payload of a SETTINGS frame that sets `SETTINGS_INITIAL_WINDOW_SIZE` to 0.
const NO_WINDOW: [u8; 6] = [0, 4, 0, 0, 0, 0];

/// The memory of each node in MiB, and a number of connections whose bursts exceed that memory together.
fn size() -> (u64, usize) {
    if scale() == 1 { (128, 90) } else { (256, 400) }
}

#[derive(Clone, Copy, Debug)]
enum Role {
    Leader,
    Follower,
}

struct Target<'a> {
    leader: &'a Server,
    node: &'a Server,
    /// The secret of a token for the queue `greedy`.
    secret: String,
}

fn publish(queue: &str) -> proto::PublishRequest {
    let target = Some(proto::publish_request::Target::Queue(queue.to_owned()));
    proto::PublishRequest { target, messages: vec![proto::Message::default()], ..Default::default() }
}

/// Runs `attacker`, and then publishes with another token while the attacker's connections are still open.
async fn attack<T>(name: &str, role: Role, attacker: impl AsyncFnOnce(&Target) -> T) {
    let _exclusive = EXCLUSIVE.lock().await;
    let limits = [(); 2].map(|()| MemoryLimit::new(size().0));
    let mut nodes = vec![limits[0].apply(Setup::new()).admitting().start().await];
    if matches!(role, Role::Follower) {
        nodes.push(limits[1].apply(Setup::new()).joining(&nodes[0]).start().await);
    }
    let leader = &nodes[0];
    let node = nodes.last().unwrap();
    let (_, secret) = tenant(leader, "greedy").await;
    let (_, honest_secret) = tenant(leader, "honest").await;
    let publish_honestly = async || {
        let honest = Raw::over(&channel_at(leader, node.address).await, &honest_secret);
        let burst = (0..100).map(async |_| honest.queues.clone().publish(publish("honest")).await);
        within("an honest burst", join_all(burst)).await.into_iter().find_map(Result::err)
    };
    eventually("the node serves", async || publish_honestly().await.is_none().then_some(())).await;

    let connections = attacker(&Target { leader, node, secret }).await;
    let error = publish_honestly().await;
    assert!(error.is_none(), "{name}, {role:?}: {error:?}");
    drop(connections);
    let peaks: Vec<_> = limits.iter().zip(&mut nodes).map(|(limit, node)| limit.check(node)).collect();
    println!("{name}, {role:?}: peaks of {peaks:?} MiB");
}

/// The kind of the calls in an HTTP/2 burst.
#[derive(Clone, Copy, Debug)]
enum Call {
    Publish,
    /// A call that the token has no permission for.
    Denied,
    LongPoll,
    JsonPublish,
    /// A Connect stream that is refused, and for whose error the client grants no window.
    UnreadJsonStream,
    /// A publish whose body never comes.
    Stalled,
    /// The same with 420 empty header fields, which take 70 kB when they are decoded.
    ManyHeaders,
}

impl Call {
    /// The frames of a burst.
    fn burst(self, secret: &str) -> Vec<u8> {
        let wait = Duration::from_secs(60).try_into().ok();
        let poll = proto::ReceiveRequest { queue: "greedy".into(), wait, ..Default::default() };
        let (path, content_type, body) = match self {
            Self::Publish | Self::Stalled | Self::ManyHeaders => {
                (PUBLISH, "application/grpc", publish_to("greedy"))
            }
            Self::Denied => (PUBLISH, "application/grpc", publish_to("honest")),
            Self::LongPoll => ("/bbq.v1.QueueService/Receive", "application/grpc", wire_h3::message(&poll)),
            Self::JsonPublish => {
                (PUBLISH, "application/json", br#"{"queue":"greedy","messages":[{}]}"#.to_vec())
            }
            Self::UnreadJsonStream => {
                ("/bbq.v1.QueueService/Subscribe", "application/connect+json", b"\0\0\0\0\x02{}".to_vec())
            }
        };
        let token = format!("Bearer {secret}");
        let mut fields = frames::fields(path);
        fields.retain(|(name, _)| *name != "content-type");
        fields.extend([("content-type", content_type), ("authorization", &token)]);
        let names: Vec<_> = (0..420).map(|index| format!("x{index}")).collect();
        if matches!(self, Self::ManyHeaders) {
            fields.extend(names.iter().map(|name| (name.as_str(), "")));
        }
        let block = hpack(&fields);
        let mut bytes = Vec::new();
        if matches!(self, Self::UnreadJsonStream) {
            bytes.extend(frame(SETTINGS, 0, 0, &NO_WINDOW));
        }
        for stream in (1..2 * CALLS).step_by(2) {
            bytes.extend(frame(HEADERS, END_HEADERS, stream, &block));
            if !matches!(self, Self::Stalled | Self::ManyHeaders) {
                bytes.extend(frame(DATA, END_STREAM, stream, &body));
            }
        }
        // Its ack shows that the server has read the burst.
        bytes.extend(frame(PING, 0, 0, &[0; 8]));
        bytes
    }
}

/// Sends `burst`, and returns once the server has read all of it or has closed the connection. The returned task
/// keeps reading. It answers no PING, and so delays the end after a GOAWAY for as long as possible.
async fn send_burst(connection: TlsStream<TcpStream>, burst: &[u8]) -> JoinSet<()> {
    let (mut read, mut write) = tokio::io::split(connection);
    let until_ack = async {
        loop {
            let mut head = [0; 9];
            read.read_exact(&mut head).await?;
            let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
            read.read_exact(&mut vec![0; usize::try_from(length).unwrap()]).await?;
            if head[3] == PING && head[4] == 1 {
                return Ok::<(), std::io::Error>(());
            }
        }
    };
    _ = tokio::join!(write.write_all(burst), until_ack);
    let mut reader = JoinSet::new();
    reader.spawn(async move {
        let _write = write;
        _ = tokio::io::copy(&mut read, &mut tokio::io::sink()).await;
    });
    reader
}

async fn bursts_over_http2(call: Call, role: Role) {
    attack(&format!("bursts of {call:?} over HTTP/2"), role, async |target: &Target| {
        let burst = call.burst(&target.secret);
        let mut connections = Vec::new();
        // More at once would wait for the slots of unauthenticated connections.
        while connections.len() < size().1 {
            let wave = (0..30).map(async |_| send_burst(connect(target.node).await, &burst).await);
            connections.extend(within("a wave of bursts", join_all(wave)).await);
        }
        let reached = target.node.metric("bbq_connections_total{transport=\"h2\"}").await.unwrap();
        assert!(reached >= f64::from(u32::try_from(size().1).unwrap()), "only {reached} connections");
        connections
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bursts_of_denied_calls_do_not_lock_out_another_token() {
    bursts_over_http2(Call::Denied, Role::Leader).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_with_many_headers_stay_within_the_memory() {
    attack("calls with many headers", Role::Leader, async |target: &Target| {
        let burst = Call::ManyHeaders.burst(&target.secret);
        let mut connections = Vec::new();
        for _ in 0..4 {
            connections.push(within("a burst", send_burst(connect(target.node).await, &burst)).await);
        }
        connections
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_whose_connection_is_replaced_after_a_burst_keeps_its_stream() {
    const WORKERS: u32 = 10;
    let server = Setup::new().args(&["--set=memory=128MiB", "--set=drain_timeout_ms=1"]).start().await;
    let (mut first, secret) = tenant(&server, "greedy").await;
    // Once this call returns, the server has counted its connection.
    first.admin.get_queue(proto::GetQueueRequest { name: "greedy".into() }).await.unwrap();
    let connections = async || server.metric("bbq_connections_total{transport=\"h2\"}").await.unwrap();
    let before = connections().await;
    let mut workers = Vec::new();
    // The bursts use up the token's share, so that some of their calls are refused.
    for _ in 0..WORKERS {
        let mut worker = Raw::with_token(&server, &secret).await;
        let request = proto::SubscribeRequest { queue: "greedy".into(), ..Default::default() };
        let stream = worker.queues.subscribe(request).await.unwrap().into_inner();
        let wait = Duration::from_secs(60).try_into().ok();
        let poll = proto::ReceiveRequest { queue: "greedy".into(), wait, ..Default::default() };
        let mut burst: Vec<_> =
            (0..900).map(async |_| worker.queues.clone().receive(poll.clone()).await).map(Box::pin).collect();
        for call in &mut burst {
            _ = tokio::task::unconstrained(call).now_or_never();
        }
        // This call follows the others, so they have all been open at once when it returns.
        let request = proto::GetQueueRequest { name: "greedy".into() };
        _ = within("a burst", worker.admin.clone().get_queue(request)).await;
        // A call that is cancelled in its first second counts against a limit, and later bursts would be refused at once.
        tokio::time::sleep(Duration::from_millis(1100)).await;
        drop(burst);
        workers.push((worker, stream));
    }
    // A connection may be replaced during its burst, or later.
    eventually("a worker has reconnected", async || {
        for (worker, _) in &mut workers {
            _ = worker.admin.get_queue(proto::GetQueueRequest { name: "greedy".into() }).await;
        }
        (connections().await > before + f64::from(WORKERS)).then_some(())
    })
    .await;
    // The streams keep the share used up. Without a graceful GOAWAY, h2 would soon end this connection abruptly.
    let mut refused = connect(&server).await;
    refused.write_all(&Call::Stalled.burst(&secret)).await.unwrap();
    assert_eq!(goaway(&mut refused).await, Some(NO_ERROR));

    server.client().await.publish_all("greedy", vec![bbq_client::Message::new("m"); 10]).await.unwrap();
    for (_, stream) in &mut workers {
        eventually("a delivery", async || stream.message().await.unwrap().unwrap().deliveries.pop()).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refused_json_stream_that_is_never_read_is_reset() {
    const RST_STREAM: u8 = 3;
    let server = Server::start().await;
    let (_, secret) = tenant(&server, "greedy").await;
    let mut connection = connect(&server).await;
    connection.write_all(&Call::UnreadJsonStream.burst(&secret)).await.unwrap();
    let mut resets = 0;
    while resets < CALLS {
        let mut head = [0; 9];
        within("a frame", connection.read_exact(&mut head)).await.unwrap();
        let mut payload =
            vec![0; usize::try_from(u32::from_be_bytes([0, head[0], head[1], head[2]])).unwrap()];
        connection.read_exact(&mut payload).await.unwrap();
        resets += u32::from(head[3] == RST_STREAM);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn eight_large_connect_publishes_without_a_length_wait_for_memory() {
    let server = Setup::new().args(&["--set", "memory=256MiB"]).start().await;
    let (_, secret) = tenant(&server, "large").await;
    let channel = channel_at(&server, server.address).await;
    let message = proto::Message { body: vec![b'x'; 1_000_000].into(), ..Default::default() };
    let body =
        Bytes::from(proto::PublishRequest { messages: vec![message; 3], ..publish("large") }.encode_to_vec());
    let publishes = (0..8).map(async |_| {
        let frames =
            futures_util::stream::iter([Ok::<_, tonic::Status>(http_body::Frame::data(body.clone()))]);
        let request = http::Request::post(PUBLISH)
            .header("content-type", "application/proto")
            .header("authorization", format!("Bearer {secret}"))
            .body(tonic::body::Body::new(StreamBody::new(frames)));
        let response = channel.clone().oneshot(request.unwrap()).await.unwrap();
        assert_eq!(response.status(), 200, "{:?}", response.into_body().collect().await.unwrap().to_bytes());
    });
    within("the publishes", join_all(publishes)).await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn bursts_over_http2_stay_within_the_memory() {
        for role in [Role::Leader, Role::Follower] {
            for call in [
                Call::Publish,
                Call::Denied,
                Call::LongPoll,
                Call::JsonPublish,
                Call::UnreadJsonStream,
                Call::ManyHeaders,
            ] {
                bursts_over_http2(call, role).await;
            }
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn bursts_over_http3_stay_within_the_memory() {
        for role in [Role::Leader, Role::Follower] {
            attack("bursts over HTTP/3", role, async |target: &Target| {
                let token = format!("Bearer {}", target.secret);
                let call = [
                    frames::call_with(PUBLISH, &[("authorization", &token)]),
                    frames::data(&publish_to("greedy")),
                ]
                .concat();
                let burst = async |_| {
                    let transport = quinn::TransportConfig::default();
                    let raw = wire_h3::Raw::connect_at(target.leader, target.node.address, transport).await;
                    let calls = (0..CALLS).map(async |_| {
                        let (mut send, mut recv) = raw.connection.open_bi().await.ok()?;
                        send.write_all(&call).await.ok()?;
                        send.finish().ok()?;
                        recv.read_to_end(1 << 20).await.ok()
                    });
                    assert!(join_all(calls).await.iter().any(Option::is_some), "no call was answered");
                    raw
                };
                let mut connections = Vec::new();
                while connections.len() < 2 * size().1 {
                    connections.extend(within("a wave of bursts", join_all((0..10).map(burst))).await);
                }
                connections
            })
            .await;
        }
    }

    /// The channels are replaced in the background, so none of their calls fails.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn channels_that_burst_in_turn_are_all_served_and_a_worker_of_many_queues_can_still_ack() {
        for role in [Role::Leader, Role::Follower] {
            attack("channels that burst in turn", role, async |target: &Target| {
                let connect =
                    async || Raw::over(&channel_at(target.leader, target.node.address).await, &target.secret);
                let mut worker = connect().await;
                let admin = target.leader.client().await;
                let mut streams = Vec::new();
                for index in 0..150 {
                    let queue = format!("greedy-{index}");
                    admin.create_queue(&queue, QueueSettings::default()).await.unwrap();
                    let request = proto::SubscribeRequest { queue, ..Default::default() };
                    streams.push(worker.queues.subscribe(request).await.unwrap().into_inner());
                }

                let mut channels = Vec::new();
                for _ in 0..size().1 {
                    let channel = connect().await;
                    let burst =
                        (0..CALLS).map(async |_| channel.queues.clone().publish(publish("greedy")).await);
                    let error = within("a burst", join_all(burst)).await.into_iter().find_map(Result::err);
                    assert!(error.is_none(), "channel {}: {error:?}", channels.len());
                    channels.push(channel);
                }

                admin.publish("greedy-0", "m").await.unwrap();
                let delivery =
                    eventually("a delivery", async || streams[0].message().await.unwrap()?.deliveries.pop())
                        .await;
                let ack = proto::AckRequest {
                    queue: "greedy-0".into(),
                    receipts: vec![delivery.receipt],
                    ..Default::default()
                };
                assert_eq!(worker.queues.ack(ack).await.unwrap().into_inner().failures, []);
                channels
            })
            .await;
        }
    }
}
