//! Graceful shutdown: one signal for all listeners, and a tracker for their connection tasks.
//!
//! On the signal, the drain begins: each listener stops accepting, gives calls in flight `drain_ms` (from its
//! settings) to finish, and then aborts the rest. Every client connection runs in a tracked task, so
//! [`Drain::finished`] waits for all of them.

use std::future::Future;
use std::time::Duration;

use bbq_limits::threads::movable;
use futures_util::future::select_all;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

/// How long a handshake may go on after the drain has begun.
const HANDSHAKE_GRACE: Duration = Duration::from_secs(1);

/// The shared drain signal and the tracker of all connection tasks; clones share both.
#[derive(Clone, Debug, Default)]
pub struct Drain {
    signal: CancellationToken,
    /// The TCP and Unix listeners that are open.
    listeners: TaskTracker,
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
        self.listeners.close();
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

    /// Waits until the drain gives up on handshakes. A client takes a broken handshake for a failure of the calls
    /// that wait for it, whereas GOAWAY makes it send them elsewhere.
    pub(super) async fn handshakes_overdue(&self) {
        self.begun().await;
        sleep(HANDSHAKE_GRACE).await;
    }

    /// The time at which a connection that is opened now will reach its maximum age. The age has ±10 % of
    /// jitter, so that clients do not all reconnect at once.
    pub(super) fn connection_expiry(&self) -> Option<Instant> {
        self.age_max.map(|age| Instant::now() + age.mul_f64(rand::random_range(0.9..=1.1)))
    }

    /// Counts a listener as open until the token is dropped.
    pub(super) fn track_listener(&self) -> TaskTrackerToken {
        self.listeners.token()
    }

    /// Waits until the drain has closed the listeners, or `expires_at` is reached. A client that is sent away any
    /// earlier could reconnect to this server, and be reset. Cancel safe.
    pub(super) async fn begun_or(&self, expires_at: Option<Instant>) {
        match expires_at {
            Some(expires_at) => tokio::select! {
                () = self.listeners.wait() => {}
                () = sleep_until(expires_at) => {}
            },
            None => self.listeners.wait().await,
        }
    }

    /// Waits until the drain has begun and every connection task has ended. Cancel safe.
    pub async fn finished(&self) {
        self.listeners.wait().await;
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
        self.connections.spawn(movable(connection))
    }
}

/// A request extension that asks a stream or a long poll to finish early, because a node on its way stops or hands
/// over its leadership. The default never fires.
#[derive(Clone, Debug, Default)]
pub struct FinishSignal(Vec<CancellationToken>);

impl FinishSignal {
    /// The signal of a request.
    #[must_use]
    pub fn of(extensions: &http::Extensions) -> Self {
        extensions.get::<Self>().cloned().unwrap_or_default()
    }

    /// Makes the signal of a request fire also when `source` is cancelled.
    pub fn add_source(extensions: &mut http::Extensions, source: CancellationToken) {
        extensions.get_or_insert_default::<Self>().0.push(source);
    }

    /// Waits until any of the sources is cancelled. Cancel safe.
    pub async fn fired(&self) {
        if self.0.is_empty() {
            return std::future::pending().await;
        }
        select_all(self.0.iter().map(|source| Box::pin(source.cancelled()))).await;
    }
}
