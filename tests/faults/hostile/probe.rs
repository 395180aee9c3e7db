//! The probe: a well-behaved client on each transport, which measures latency during an attack.
//!
//! It has its own token, queues and thread, so that it measures the server and not the busy attackers in this
//! process. Every call must succeed, and every message must be delivered exactly once.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bbq_client::proto::{Grant, Permission, QueueSettings};
use bbq_client::{Client, Message, Transport};
use bbq_harness::bulk::BackgroundRuntime;
use bbq_harness::{Server, eventually};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

/// The limit for any call of the probe.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The probe reconnects after this many rounds.
const ROUNDS_PER_CONNECTION: u64 = 20;

/// The pause between rounds, which keeps the probe's own load small.
const PAUSE: Duration = Duration::from_millis(2);

pub struct Probe {
    _runtime: BackgroundRuntime,
    stop: Arc<AtomicBool>,
    rounds: Arc<AtomicU64>,
    clients: Vec<JoinHandle<Vec<Duration>>>,
}

/// The call latencies.
pub struct Measurements {
    /// Sorted ascending.
    latencies: Vec<Duration>,
}

impl Probe {
    /// Starts to publish, receive and ack, over HTTP/3 and HTTP/2.
    pub async fn start(server: &Server) -> Self {
        let admin = server.client().await;
        let grant = |permission: Permission| Grant {
            permission: permission.into(),
            queue_pattern: "over-*".to_owned(),
        };
        let grants = [Permission::Publish, Permission::Consume].map(grant);
        let (_, token) = admin.create_token("honest", grants.into(), None).await.unwrap();
        let runtime = BackgroundRuntime::start();
        let stop = Arc::new(AtomicBool::new(false));
        let rounds = Arc::new(AtomicU64::new(0));
        let mut clients = Vec::new();
        for (queue, transport) in [("over-h3", Transport::Http3), ("over-h2", Transport::Http2)] {
            admin.create_queue(queue, QueueSettings::default()).await.unwrap();
            let profile = server.profile_of(Some(&token), transport);
            let stop = Arc::clone(&stop);
            let rounds = Arc::clone(&rounds);
            clients.push(runtime.spawn(async move {
                let mut latencies = Vec::new();
                let connect = || Client::connect(profile.clone());
                let mut client = connect().await.unwrap();
                while !stop.load(Ordering::Relaxed) {
                    let round = rounds.fetch_add(1, Ordering::Relaxed);
                    if round.is_multiple_of(ROUNDS_PER_CONNECTION) {
                        client = timed(&mut latencies, "connect", connect()).await.unwrap();
                    }
                    round_trip(&client, queue, round, &mut latencies).await;
                    sleep(PAUSE).await;
                }
                latencies
            }));
        }
        Self { _runtime: runtime, stop, rounds, clients }
    }

    /// Waits until the clients have started `count` more rounds in total.
    pub async fn rounds(&self, count: u64) {
        let until = self.rounds.load(Ordering::Relaxed) + count;
        eventually("the client is served", async || {
            assert!(!self.clients.iter().any(JoinHandle::is_finished), "a probe client failed, see above");
            (self.rounds.load(Ordering::Relaxed) >= until).then_some(())
        })
        .await;
    }

    pub async fn finish(self) -> Measurements {
        self.stop.store(true, Ordering::Relaxed);
        let mut latencies = Vec::new();
        for client in self.clients {
            latencies.extend(client.await.unwrap());
        }
        latencies.sort_unstable();
        Measurements { latencies }
    }
}
impl Measurements {
    pub fn calls(&self) -> usize {
        self.latencies.len()
    }

    pub fn p99(&self) -> f64 {
        milliseconds(self.latencies[self.latencies.len() * 99 / 100])
    }

    pub fn longest(&self) -> f64 {
        milliseconds(*self.latencies.last().unwrap())
    }
}

fn milliseconds(time: Duration) -> f64 {
    time.as_secs_f64() * 1000.0
}

/// Publishes, receives and acks one message.
async fn round_trip(client: &Client, queue: &str, number: u64, latencies: &mut Vec<Duration>) {
    let body = number.to_string();
    timed(latencies, "publish", client.publish(queue, Message::new(body.clone()))).await.unwrap();
    let received = timed(latencies, "receive", client.receive(queue, 1, CALL_TIMEOUT, None)).await.unwrap();
    let seen: Vec<_> = received.iter().map(|one| (one.attempt(), one.body().to_vec())).collect();
    assert_eq!(seen, [(1, body.into_bytes())], "each message must be delivered exactly once");
    for delivery in received {
        timed(latencies, "ack", async { delivery.ack().await }).await.unwrap();
    }
}

async fn timed<T>(latencies: &mut Vec<Duration>, what: &str, call: impl Future<Output = T>) -> T {
    let started = Instant::now();
    let Ok(outcome) = timeout(CALL_TIMEOUT, call).await else {
        panic!("{what}: not within {CALL_TIMEOUT:?}")
    };
    latencies.push(started.elapsed());
    outcome
}
