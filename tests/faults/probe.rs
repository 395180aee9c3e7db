//! Measures outages: the time between two confirms of steady publishers. One client of the whole cluster sees what an
//! application sees, including the time that it takes to leave a silent node. A client of each node sees the cluster.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bbq_client::Client;
use bbq_client::proto::QueueSettings;
use bbq_harness::eventually;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

const QUEUE: &str = "probe";
/// The time between two publishes of a single client. Several clients publish less often, to add little load.
const INTERVAL: Duration = Duration::from_millis(20);

/// The publisher's observations.
#[derive(Debug, Default)]
pub struct Observed {
    pub longest_pause: Duration,
    /// The errors that the client's retries did not hide.
    pub errors: Vec<String>,
}

#[derive(Clone, Default)]
pub struct Probe(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    observed: Observed,
    /// When the latest confirmed publish began.
    confirmed: Option<Instant>,
    /// When the latest confirm arrived.
    pause_began: Option<Instant>,
}

impl Probe {
    /// Creates the queue that all probes use.
    pub async fn create_queue(client: &Client) {
        client.create_queue(QUEUE, QueueSettings::default()).await.unwrap();
    }

    /// Starts a publisher for each of `clients`.
    pub fn start(clients: Vec<Client>, tasks: &mut JoinSet<()>) -> Self {
        let probe = Self::default();
        let interval = INTERVAL * u32::try_from(clients.len().pow(2)).unwrap();
        for client in clients {
            tasks.spawn(probe.clone().publish(client, interval));
        }
        probe
    }

    async fn publish(self, client: Client, interval: Duration) {
        loop {
            let began = Instant::now();
            let outcome = client.publish(QUEUE, "probe").await;
            {
                let state = &mut *self.0.lock().unwrap();
                match outcome {
                    Ok(_) => {
                        state.confirmed = state.confirmed.max(Some(began));
                        let pause =
                            state.pause_began.replace(Instant::now() + INTERVAL).map(|at| at.elapsed());
                        state.observed.longest_pause =
                            state.observed.longest_pause.max(pause.unwrap_or_default());
                    }
                    Err(error) => state.observed.errors.push(error.to_string()),
                }
            }
            sleep(interval).await;
        }
    }

    /// Whether a publish that began after `time` has been confirmed.
    fn has_confirmed_since(&self, time: Instant) -> bool {
        self.0.lock().unwrap().confirmed > Some(time)
    }

    /// Waits until a publish that begins from now on is confirmed.
    pub async fn until_confirmed(&self) {
        let now = Instant::now();
        eventually("a publish is confirmed", async || self.has_confirmed_since(now).then_some(())).await;
    }

    /// Returns what was seen since the last call.
    pub fn take(&self) -> Observed {
        std::mem::take(&mut self.0.lock().unwrap().observed)
    }
}
