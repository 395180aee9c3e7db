//! Wall clocks that are set late, set back, or wrong when the server starts.

use std::sync::atomic::{AtomicU64, Ordering};

use bbq_types::{Timestamp, WallTime};

use super::*;

const HOUR_MS: u64 = 3_600_000;
/// Some day in 2026.
const TODAY_MS: u64 = 1_780_000_000_000;
/// As much as a test takes at most.
const MINUTES_MS: u64 = 600_000;

/// A wall clock that somebody sets, and that goes on from there.
#[derive(Clone)]
struct Set(Arc<AtomicU64>, tokio::time::Instant);

impl Set {
    fn to(ms: u64) -> Self {
        Self(Arc::new(AtomicU64::new(ms)), tokio::time::Instant::now())
    }

    fn set(&self, ms: u64) {
        self.0.store(ms, Ordering::Relaxed);
    }

    fn start(&self, path: &Path) -> Rig {
        let Self(set, begun) = self.clone();
        let passed = move || u64::try_from(begun.elapsed().as_micros()).unwrap();
        let wall = Box::new(move || set.load(Ordering::Relaxed) * 1000 + passed());
        let opened = Rig::store(path, &StoreOptions::default());
        let (handle, broker) = start_with_clock(wall, opened, BrokerSettings::default()).unwrap();
        Rig { handle, task: tokio::spawn(broker.run()) }
    }
}

impl Rig {
    async fn create_for_an_hour(&self) -> QueueName {
        self.create(QueueSettings { time_to_live: Duration(HOUR_MS), ..QueueSettings::default() }).await
    }

    /// The first message, whose times must be near the wall clock's. It goes back.
    async fn first(&self, queue: &QueueName, now_ms: u64) -> Option<String> {
        let taken = self.receive(queue, 1).await;
        let delivery = taken.first()?;
        let shown = |at: Timestamp| self.handle.clock().wall(at);
        let near = |at: WallTime| at.0.abs_diff(now_ms) < MINUTES_MS;
        let ends = shown(delivery.lease_expires_at.unwrap());
        assert!(near(shown(delivery.message.published_at)) && near(ends), "{delivery:?}");
        assert_eq!(self.settle(queue, delivery.receipt, nack(Retry::After(Duration(0)))).await, None);
        Some(summary(delivery).0)
    }
}

#[tokio::test]
async fn messages_outlive_that_the_clock_is_set_after_the_start() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Set::to(5000);
    let rig = clock.start(dir.path());
    let queue = rig.create_for_an_hour().await;
    rig.publish(&queue, &["a"]).await;
    clock.set(TODAY_MS);
    assert_eq!(rig.first(&queue, TODAY_MS).await.as_deref(), Some("a"));
    rig.stop().await;

    let rig = clock.start(dir.path());
    assert_eq!(rig.first(&queue, TODAY_MS).await.as_deref(), Some("a"), "a correction is no downtime");
    rig.stop().await;

    clock.set(TODAY_MS + 2 * HOUR_MS);
    let rig = clock.start(dir.path());
    assert_eq!(rig.first(&queue, TODAY_MS).await, None, "two hours without a server are");
    rig.stop().await;
}

#[tokio::test]
async fn messages_outlive_that_the_clock_is_set_while_the_server_is_down() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Set::to(5000);
    let rig = clock.start(dir.path());
    let queue = rig.create_for_an_hour().await;
    rig.publish(&queue, &["a"]).await;
    rig.stop().await;
    clock.set(TODAY_MS);
    let rig = clock.start(dir.path());
    assert_eq!(rig.first(&queue, TODAY_MS).await.as_deref(), Some("a"));
    rig.stop().await;
}

#[tokio::test]
async fn a_directory_from_a_clock_far_ahead_shows_right_times_and_lets_messages_expire() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Set::to(TODAY_MS + 100_000 * HOUR_MS);
    let rig = clock.start(dir.path());
    let queue = rig.create_for_an_hour().await;
    rig.publish(&queue, &["a"]).await;
    rig.stop().await;

    clock.set(TODAY_MS);
    let rig = clock.start(dir.path());
    assert_eq!(rig.first(&queue, TODAY_MS).await.as_deref(), Some("a"));
    rig.stop().await;

    clock.set(TODAY_MS + 2 * HOUR_MS);
    let rig = clock.start(dir.path());
    assert_eq!(rig.first(&queue, TODAY_MS).await, None);
    rig.stop().await;
}
