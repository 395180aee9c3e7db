//! Measures the time from cancelling a stream with ten leases until another consumer has all ten messages.
//!
//! The target is one round trip plus one fsync. For comparison it also measures a read-only call, an fsync on
//! the same file system, and a publish, which needs both. Usage: `make bench-requeue`.

#![expect(clippy::unwrap_used, reason = "a benchmark should panic on any unexpected error")]

use std::io::Write as _;
use std::time::Duration;

use bbq_client::proto::queue_service_client::QueueServiceClient;
use bbq_client::{Client, Transport, proto};
use bbq_harness::{Server, eventually, within};
use hdrhistogram::Histogram;
use tokio::time::Instant;

const QUEUE: &str = "jobs";
const HELD: u32 = 10;
/// The first rounds are not counted.
const WARM_UP: usize = 20;
const ROUNDS: usize = 500;

/// Latencies in microseconds, with three significant digits.
struct Latencies(Histogram<u64>);

impl Latencies {
    fn new() -> Self {
        Self(Histogram::new(3).unwrap())
    }

    fn add(&mut self, since: Instant) {
        self.add_duration(since.elapsed());
    }

    fn add_duration(&mut self, time: Duration) {
        self.0.record(u64::try_from(time.as_micros()).unwrap()).unwrap();
    }

    fn show(&self, what: &str) {
        let at = |quantile| self.0.value_at_quantile(quantile);
        println!("{what:<44} {:>8} {:>8} {:>8}", at(0.5), at(0.99), self.0.max());
    }
}

type Stream = tonic::Streaming<proto::SubscribeResponse>;

/// A stream without a session, so that cancelling it requeues its messages at once.
async fn subscribe(client: &Client) -> Stream {
    let request = proto::SubscribeRequest { queue: QUEUE.into(), max_in_flight: HELD, ..Default::default() };
    let mut stub = QueueServiceClient::new(client.channel());
    within("subscribing", stub.subscribe(request)).await.unwrap().into_inner()
}

async fn take(from: &mut Stream) -> Vec<proto::Delivery> {
    let mut got = Vec::new();
    while got.len() < HELD as usize {
        got.extend(within("a message", from.message()).await.unwrap().unwrap().deliveries);
    }
    got
}

async fn stats(client: &Client) -> proto::QueueStats {
    client.get_queue(QUEUE).await.unwrap().stats.unwrap()
}

async fn requeue(transport: Transport) {
    let server = Server::start().await;
    let holding = server.client_over(transport).await;
    let waiting = server.client_over(transport).await;
    waiting.create_queue(QUEUE, proto::QueueSettings::default()).await.unwrap();
    let mut trips = Latencies::new();
    let mut publishes = Latencies::new();
    let mut requeues = Latencies::new();
    for round in 0..WARM_UP + ROUNDS {
        let started = Instant::now();
        stats(&holding).await;
        let trip = started.elapsed();
        let started = Instant::now();
        let messages = (0..HELD).map(|_| bbq_client::Message::new(vec![b'x'; 256]));
        holding.publish_all(QUEUE, messages.collect()).await.unwrap();
        let publish = started.elapsed();
        let mut first = subscribe(&holding).await;
        take(&mut first).await;
        let mut second = subscribe(&waiting).await;

        let started = Instant::now();
        drop(first);
        let again = take(&mut second).await;
        if round >= WARM_UP {
            requeues.add(started);
            trips.add_duration(trip);
            publishes.add_duration(publish);
        }

        assert!(again.iter().all(|delivery| delivery.attempt == 1));
        let receipts: Vec<_> = again.iter().map(|delivery| &delivery.receipt).collect();
        assert_eq!(waiting.ack(QUEUE, &receipts).await, Ok(Vec::new()));
        drop(second);
        eventually("no consumer is left", async || (stats(&waiting).await.consumers == 0).then_some(()))
            .await;
    }
    let over = match transport {
        Transport::Http2 => "HTTP/2",
        Transport::Http3 | Transport::Auto => "HTTP/3",
    };
    trips.show(&format!("{over}: round trip of a call"));
    publishes.show(&format!("{over}: publish of ten (trip and fsync)"));
    requeues.show(&format!("{over}: cancel to all ten redelivered"));
}

/// Times small writes with fdatasync in a file of fixed size, as the journal makes them.
fn fsync() {
    let mut file = tempfile::tempfile().unwrap();
    file.set_len(64 << 20).unwrap();
    file.sync_all().unwrap();
    let mut times = Latencies::new();
    for _ in 0..ROUNDS {
        let started = Instant::now();
        file.write_all(&[b'x'; 512]).unwrap();
        file.sync_data().unwrap();
        times.add(started);
    }
    times.show("fdatasync of 512 B");
}

fn main() {
    println!("{:<44} {:>8} {:>8} {:>8}", "microseconds", "median", "99 %", "worst");
    fsync();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        for transport in [Transport::Http3, Transport::Http2] {
            requeue(transport).await;
        }
    });
}
