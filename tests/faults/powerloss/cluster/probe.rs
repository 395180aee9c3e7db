//! Measures outages as an application sees them: the time between two confirms of a steady publisher.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bbq_client::Client;
use bbq_client::proto::QueueSettings;
use bbq_harness::eventually;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

const QUEUE: &str = "probe";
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
}

impl Probe {
    /// Creates the queue and starts the publisher.
    pub async fn start(client: Client, tasks: &mut JoinSet<()>) -> Self {
        client.create_queue(QUEUE, QueueSettings::default()).await.unwrap();
        let probe = Self::default();
        tasks.spawn(probe.clone().publish(client));
        probe
    }

    async fn publish(self, client: Client) {
        let mut pause_began = Instant::now();
        loop {
            let began = Instant::now();
            let outcome = client.publish(QUEUE, "probe").await;
            {
                let state = &mut *self.0.lock().unwrap();
                match outcome {
                    Ok(_) => {
                        state.confirmed = Some(began);
                        state.observed.longest_pause =
                            state.observed.longest_pause.max(pause_began.elapsed());
                        pause_began = Instant::now() + INTERVAL;
                    }
                    Err(error) => state.observed.errors.push(error.to_string()),
                }
            }
            sleep(INTERVAL).await;
        }
    }

    /// Whether a publish that began after `time` has been confirmed.
    pub fn has_confirmed_since(&self, time: Instant) -> bool {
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
