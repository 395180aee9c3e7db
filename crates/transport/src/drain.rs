//! Graceful shutdown: one signal for all listeners, and a tracker for their connection tasks.
//!
//! On the signal, the drain begins: each listener stops accepting, gives calls in flight `drain_ms` (from its
//! settings) to finish, and then aborts the rest. Every client connection runs in a tracked task, so
//! [`Drain::finished`] waits for all of them.

use std::future::Future;
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// The shared drain signal and the tracker of all connection tasks; clones share both.
#[derive(Clone, Debug, Default)]
pub struct Drain {
    signal: CancellationToken,
    connections: TaskTracker,
    /// The maximum age of a connection; `None` for no limit.
    age_max: Option<Duration>,
}

impl Drain {
    /// A drain that has not begun.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Also drains each connection individually when it reaches `age_max`.
    #[must_use]
    pub fn with_connection_age(self, age_max: Duration) -> Self {
        Self { age_max: Some(age_max), ..self }
    }

    /// Begins the drain. Idempotent.
    pub fn begin(&self) {
        self.signal.cancel();
        self.connections.close();
    }

    /// Whether the drain has begun.
    #[must_use]
    pub fn has_begun(&self) -> bool {
        self.signal.is_cancelled()
    }

    /// Waits until the drain begins. Cancel safe.
    pub async fn begun(&self) {
        self.signal.cancelled().await;
    }

    /// The time at which a connection that is opened now will reach its maximum age. The age has ±10 % of
    /// jitter, so that clients do not all reconnect at once.
    pub(super) fn connection_expiry(&self) -> Option<Instant> {
        self.age_max.map(|age| Instant::now() + age.mul_f64(rand::random_range(0.9..=1.1)))
    }

    /// Waits until the drain begins or `expires_at` is reached. Cancel safe.
    pub(super) async fn begun_or(&self, expires_at: Option<Instant>) {
        match expires_at {
            Some(expires_at) => tokio::select! {
                () = self.begun() => {}
                () = sleep_until(expires_at) => {}
            },
            None => self.begun().await,
        }
    }

    /// Waits until the drain has begun and every connection task has ended. Cancel safe.
    pub async fn finished(&self) {
        self.connections.wait().await;
    }

    /// How many connection tasks are running.
    #[must_use]
    pub fn connections(&self) -> usize {
        self.connections.len()
    }

    pub(super) fn spawn<F>(&self, connection: F) -> JoinHandle<()>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.connections.spawn(connection)
    }
}
