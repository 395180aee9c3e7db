//! A consumer's messages are requeued when it leaves, resets its stream, disconnects or is killed, over both
//! transports. It holds several messages, so no attempt counts.
//!
//! Leases last an hour here, so lease expiry never causes the requeue.

use std::any::Any;
use std::net::{SocketAddr, UdpSocket};

use bbq_client::{Client, Delivery, Subscription, Transport, proto};
use bbq_harness::raw::{self, channel_at};
use bbq_harness::wire_h3::Raw;
use bbq_harness::{Process, Server, eventually, scaled, within};
use rustix::process::Signal;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tonic::Streaming;

const QUEUE: &str = "jobs";
const HELD: u32 = 10;
const TRANSPORTS: [Transport; 2] = [Transport::Http3, Transport::Http2];

/// A server with a queue, and a client that observes it.
struct Fixture {
    server: Server,
    client: Client,
}

impl Fixture {
    async fn start(transport: Transport) -> Self {
        let server = Server::start().await;
        let client = server.client_over(transport).await;
        let lease_duration = Some(prost_types::Duration { seconds: 3600, nanos: 0 });
        let settings = proto::QueueSettings { lease_duration, ..proto::QueueSettings::default() };
        client.create_queue(QUEUE, settings).await.unwrap();
        Self { server, client }
    }

    async fn publish(&self) {
        let messages = (0..HELD).map(|n| format!("message {n}").into()).collect();
        self.client.publish_all(QUEUE, messages).await.unwrap();
    }

    async fn stats(&self) -> proto::QueueStats {
        self.client.get_queue(QUEUE).await.unwrap().stats.unwrap_or_default()
    }

    /// Waits until all messages are leased.
    async fn until_all_leased(&self) {
        eventually("everything is held", async || {
            (self.stats().await.leased == u64::from(HELD)).then_some(())
        })
        .await;
    }

    /// Subscribes a second consumer, which has to wait.
    async fn waiting(&self) -> Subscription {
        subscribe(&self.client).await
    }

    /// Asserts that `waiting` gets every message, and acks them.
    async fn assert_redelivered_to(&self, mut waiting: Subscription) {
        let got = take(&mut waiting).await;
        for ack in got.into_iter().map(Delivery::ack).collect::<Vec<_>>() {
            within("an ack", ack).await.unwrap();
        }
        drop(waiting);
        // A lingering consumer would get the next round's messages.
        let stats = eventually("no consumer is left", async || {
            let stats = self.stats().await;
            (stats.consumers == 0).then_some(stats)
        });
        let stats = stats.await;
        assert_eq!((stats.ready, stats.leased), (0, 0));
    }
}

async fn subscribe(client: &Client) -> Subscription {
    let builder = client.subscribe(QUEUE).max_in_flight(HELD).auto_extend(false);
    within("subscribing", builder.start()).await.unwrap()
}

/// Receives all messages in order, and asserts that none has used an attempt.
async fn take(from: &mut Subscription) -> Vec<Delivery> {
    let mut got = Vec::new();
    for n in 0..HELD {
        let delivery = within(&format!("message {n}"), from.next()).await.unwrap().unwrap();
        assert_eq!(delivery.body(), format!("message {n}").as_bytes());
        assert_eq!(delivery.attempt(), 1);
        got.push(delivery);
    }
    got
}

/// In each round, one consumer leases everything, a second one subscribes, and the first one leaves.
async fn rounds(transport: Transport, count: usize, mut leave: impl AsyncFnMut(&Fixture) -> Holder) {
    let fixture = Fixture::start(transport).await;
    for _ in 0..scaled(count.min(5), count) {
        fixture.publish().await;
        let holder = leave(&fixture).await;
        let waiting = fixture.waiting().await;
        let kept = holder.leave().await;
        fixture.assert_redelivered_to(waiting).await;
        drop(kept);
    }
}

/// A consumer that holds all messages, by the way it will leave.
enum Holder {
    Drops(Subscription),
    Closes(Client, Subscription),
    Cancels(Box<Http2Call>),
    Resets(Raw, quinn::SendStream, quinn::RecvStream),
    StopsReading(Raw, quinn::SendStream, quinn::RecvStream),
    ClosesQuic(Raw, quinn::SendStream, quinn::RecvStream),
    IsCut(oneshot::Sender<()>, Box<Http2Call>),
}

type Http2Call = (raw::Raw, Streaming<proto::SubscribeResponse>);

impl Holder {
    /// Leaves. The caller keeps the returned handles alive, so that dropping them is not what the server
    /// notices.
    async fn leave(self) -> Option<Box<dyn Any + Send>> {
        match self {
            Self::Drops(subscription) => drop(subscription),
            Self::Cancels(call) => return Some(Box::new(call.0)),
            Self::Closes(client, _subscription) => client.close().await,
            Self::Resets(raw, mut send, mut recv) => {
                // Cancel both directions, as clients do. The reset may fail because the request is already
                // complete.
                _ = send.reset(0x10c_u32.into());
                recv.stop(0x10c_u32.into()).unwrap();
                return Some(Box::new((raw, send, recv)));
            }
            Self::StopsReading(raw, send, mut recv) => {
                recv.stop(0_u32.into()).unwrap();
                return Some(Box::new((raw, send, recv)));
            }
            Self::ClosesQuic(raw, send, recv) => {
                raw.connection.close(0xdead_u32.into(), b"gone");
                return Some(Box::new((send, recv)));
            }
            Self::IsCut(cut, call) => {
                cut.send(()).unwrap();
                return Some(call);
            }
        }
        None
    }
}

async fn dropped(transport: Transport) {
    let mut holders = Vec::new();
    rounds(transport, 200, async |fixture| {
        if holders.is_empty() {
            holders.push(fixture.server.client_over(transport).await);
        }
        let mut subscription = subscribe(&holders[0]).await;
        take(&mut subscription).await;
        Holder::Drops(subscription)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dropped_subscription_requeues_uncounted_over_http3() {
    dropped(Transport::Http3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dropped_subscription_requeues_uncounted_over_http2() {
    dropped(Transport::Http2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_closed_client_requeues_uncounted() {
    rounds(Transport::Http3, 200, async |fixture| {
        let client = fixture.server.client_over(Transport::Http3).await;
        let mut subscription = subscribe(&client).await;
        take(&mut subscription).await;
        Holder::Closes(client, subscription)
    })
    .await;
}

fn hold_all() -> proto::SubscribeRequest {
    proto::SubscribeRequest { queue: QUEUE.to_owned(), max_in_flight: HELD, ..Default::default() }
}

/// Subscribes without a session, and reads all messages.
async fn http2_call(fixture: &Fixture, address: SocketAddr) -> Box<Http2Call> {
    let token = fixture.server.profile().token.unwrap();
    let mut raw = raw::Raw::over(&channel_at(&fixture.server, address).await, &token);
    let mut stream = within("a stream", raw.queues.subscribe(hold_all())).await.unwrap().into_inner();
    let mut received = 0;
    while received < HELD as usize {
        received += within("messages", stream.message()).await.unwrap().unwrap().deliveries.len();
    }
    Box::new((raw, stream))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cancelled_stream_requeues_over_http2() {
    rounds(Transport::Http2, 20, async |fixture| {
        Holder::Cancels(http2_call(fixture, fixture.server.address).await)
    })
    .await;
}

/// The TCP connection is reset without any HTTP/2 frame.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broken_connection_requeues_over_http2() {
    rounds(Transport::Http2, 200, async |fixture| {
        let (address, cut) = relay(fixture.server.address).await;
        Holder::IsCut(cut, http2_call(fixture, address).await)
    })
    .await;
}

/// Relays one connection to the server, and resets it when the returned sender fires.
async fn relay(to: SocketAddr) -> (SocketAddr, oneshot::Sender<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (cut, cut_rx) = oneshot::channel();
    tokio::spawn(async move {
        let (mut downstream, _) = listener.accept().await.unwrap();
        drop(listener);
        let mut upstream = TcpStream::connect(to).await.unwrap();
        for side in [&downstream, &upstream] {
            side.set_zero_linger().unwrap();
        }
        tokio::select! {
            _ = cut_rx => {}
            _ = tokio::io::copy_bidirectional(&mut downstream, &mut upstream) => {}
        }
    });
    (address, cut)
}

async fn raw(fixture: &Fixture) -> (Raw, quinn::SendStream, quinn::RecvStream) {
    let raw = Raw::connect(&fixture.server).await;
    let (send, recv) = raw.subscribe(&hold_all()).await;
    fixture.until_all_leased().await;
    (raw, send, recv)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reset_stream_with_stop_sending_requeues() {
    rounds(Transport::Http3, 20, async |fixture| {
        let (raw, send, recv) = raw(fixture).await;
        Holder::Resets(raw, send, recv)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stop_sending_alone_requeues() {
    rounds(Transport::Http3, 20, async |fixture| {
        let (raw, send, recv) = raw(fixture).await;
        Holder::StopsReading(raw, send, recv)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_closed_mid_call_requeues() {
    rounds(Transport::Http3, 20, async |fixture| {
        let (raw, send, recv) = raw(fixture).await;
        Holder::ClosesQuic(raw, send, recv)
    })
    .await;
}

/// QUIC connection migration is not a disconnect.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_consumer_that_changes_networks_keeps_everything() {
    let fixture = Fixture::start(Transport::Http3).await;
    fixture.publish().await;
    let (raw, send, recv) = raw(&fixture).await;
    raw.endpoint.rebind(UdpSocket::bind("127.0.0.1:0").unwrap()).unwrap();
    let request = proto::SubscribeRequest { queue: QUEUE.to_owned(), ..proto::SubscribeRequest::default() };
    let more = raw.subscribe(&request).await;
    let stats = eventually("the server sees the second stream", async || {
        let stats = fixture.stats().await;
        (stats.consumers == 2).then_some(stats)
    });
    let stats = stats.await;
    assert_eq!((stats.ready, stats.leased), (0, u64::from(HELD)));
    drop((send, recv, more));
}

/// Starts a consumer process and waits until it holds all messages.
async fn process(fixture: &Fixture, transport: Transport, args: &[&str]) -> Process {
    fixture.publish().await;
    let holds = HELD.to_string();
    let mut cli = fixture.server.cli(&["subscribe", QUEUE, "--max-in-flight", &holds]).args(args);
    if transport == Transport::Http2 {
        cli = cli.args(&["--http2"]);
    }
    let process = cli.spawn();
    fixture.until_all_leased().await;
    process
}

/// The first crash of a session that holds several messages counts for none of them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killing_a_consumer_requeues() {
    for transport in TRANSPORTS {
        let fixture = Fixture::start(transport).await;
        let mut consumer = process(&fixture, transport, &["--no-ack"]).await;
        consumer.stdout.lines(HELD as usize).await;
        let waiting = fixture.waiting().await;
        consumer.kill().await;
        fixture.assert_redelivered_to(waiting).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killing_a_busy_consumer_requeues() {
    for transport in TRANSPORTS {
        let fixture = Fixture::start(transport).await;
        // The command exits when its parent does.
        let work = "while [ $PPID != 1 ] && kill -0 $PPID 2>/dev/null; do sleep 0.2; done";
        let parallel = HELD.to_string();
        let consumer = process(&fixture, transport, &["--exec", work, "--parallel", &parallel]).await;
        let waiting = fixture.waiting().await;
        // Don't wait for the process: its commands may keep its output open a little longer.
        consumer.signal(Signal::KILL);
        fixture.assert_redelivered_to(waiting).await;
    }
}
