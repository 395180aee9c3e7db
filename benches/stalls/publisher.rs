//! The probe client, which publishes sequentially to its own queue and records each latency.
//!
//! It runs on its own thread, so that the load generators in this process don't delay it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use bbq_client::{Client, Message, Profile, Transport, proto};
use bbq_harness::Server;
use tokio::time::Instant;

const QUEUE: &str = "probe";

pub struct Publisher {
    publishes: Arc<Mutex<Vec<Publish>>>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Clone, Copy)]
struct Publish {
    started: Instant,
    took: Duration,
}

/// The probe's latencies during one scenario.
pub struct Measurements {
    pub publishes: usize,
    pub median: Duration,
    pub slowest: Duration,
    pub description: String,
}

impl Publisher {
    pub fn start(server: &Server) -> Self {
        // HTTP/2 avoids the UDP retransmissions that a busy machine causes.
        let profile = Profile { transport: Transport::Http2, ..server.profile() };
        let publishes = Arc::new(Mutex::new(Vec::new()));
        let stop = Arc::new(AtomicBool::new(false));
        let measured = Arc::clone(&publishes);
        let stopped = Arc::clone(&stop);
        let thread = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(publish(&profile, &measured, &stopped));
        });
        Self { publishes, stop, thread: Some(thread) }
    }

    /// Measures until `operation` has finished, plus one more publish. `operation` returns its description.
    pub async fn during(&self, operation: impl Future<Output = String>) -> Measurements {
        let started = Instant::now();
        let description = operation.await;
        let ended = Instant::now();
        let mut took = loop {
            tokio::time::sleep(Duration::from_millis(5)).await;
            assert!(!self.thread.as_ref().is_some_and(JoinHandle::is_finished), "a publish failed");
            let publishes = self.publishes.lock().unwrap();
            if publishes.last().is_some_and(|last| last.started >= ended) {
                let within = publishes.iter().filter(|publish| publish.started + publish.took >= started);
                break within.map(|publish| publish.took).collect::<Vec<_>>();
            }
        };
        took.sort_unstable();
        Measurements {
            publishes: took.len(),
            median: took[took.len() / 2],
            slowest: took[took.len() - 1],
            description,
        }
    }
}

impl Drop for Publisher {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            // `during` reports a failure of the thread.
            let _ = thread.join();
        }
    }
}

async fn publish(profile: &Profile, publishes: &Mutex<Vec<Publish>>, stop: &AtomicBool) {
    let client = Client::connect(profile.clone()).await.unwrap();
    client.create_queue(QUEUE, proto::QueueSettings::default()).await.unwrap();
    while !stop.load(Ordering::Relaxed) {
        let started = Instant::now();
        client.publish(QUEUE, Message::new("hello")).await.unwrap();
        publishes.lock().unwrap().push(Publish { started, took: started.elapsed() });
    }
}
