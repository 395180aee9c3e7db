//! Wall clocks that are set late, set back, or wrong when the server starts.

use std::sync::atomic::{AtomicU64, Ordering};

use bbq_types::{Timestamp, WallTime};

use super::*;

const HOUR_MS: u64 = 3_600_000;
/// Some day in 2026.
const TODAY_MS: u64 = 1_780_000_000_000;
/// An upper bound on the duration of a test.
const MINUTES_MS: u64 = 600_000;

/// A wall clock that the test can set, and that keeps running in between.
#[derive(Clone)]
struct TestClock(Arc<AtomicU64>, tokio::time::Instant);

impl TestClock {
    fn to(ms: u64) -> Self {
        Self(Arc::new(AtomicU64::new(ms)), tokio::time::Instant::now())
    }

    /// Returns once a running broker's next reading must see the new time. Within its resolution of 100 µs,
    /// the engine's clock repeats its last reading without looking at the wall clock.
    async fn set(&self, ms: u64) {
        self.0.store(ms, Ordering::Relaxed);
        tokio::time::sleep(std::time::Duration::from_micros(crate::clock::RESOLUTION_US)).await;
    }

    fn start(&self, path: &Path) -> Rig {
        let Self(set, started) = self.clone();
        let elapsed = move || u64::try_from(started.elapsed().as_micros()).unwrap();
        let wall = Box::new(move || set.load(Ordering::Relaxed) * 1000 + elapsed());
        let opened = Rig::store(path, &StoreOptions::default());
        let (handle, broker) = start_with_clock(wall, opened, BrokerSettings::default()).unwrap();
        Rig { handle, task: tokio::spawn(broker.run()) }
    }
}

impl Rig {
    /// Lets the broker see a clock step, and then lets the step last until the clock has settled.
    async fn accept_clock_step(&self, queue: &QueueName) {
        self.depth(queue).await;
        tokio::time::pause();
        // The delay is in engine time, which runs up to 10 % slow while the clock slews.
        tokio::time::advance(crate::clock::STEP_DELAY.mul_f64(1.2)).await;
        tokio::time::resume();
        self.depth(queue).await;
        assert!(self.handle.clock().is_settled());
    }

    async fn create_for_an_hour(&self) -> QueueName {
        self.create(QueueSettings { time_to_live: Millis(HOUR_MS), ..QueueSettings::default() }).await
    }

    /// Receives and requeues the first message, checks that its times are close to `now_ms`, and returns its
    /// body.
    async fn first(&self, queue: &QueueName, now_ms: u64) -> Option<String> {
        let taken = self.receive(queue, 1).await;
        let delivery = taken.first()?;
        let to_wall = |at: Timestamp| self.handle.clock().wall(at);
        let near = |at: WallTime| at.0.abs_diff(now_ms) < MINUTES_MS;
        let ends = to_wall(delivery.lease_expires_at.unwrap());
        assert!(near(to_wall(delivery.message.published_at)) && near(ends), "{delivery:?}");
        assert_eq!(self.settle(queue, delivery.receipt, nack(Retry::After(Millis(0)))).await, None);
        Some(summary(delivery).0)
    }
}

#[tokio::test]
async fn messages_survive_a_clock_step_while_the_server_runs() {
    let dir = DataDirectory::new();
    let clock = TestClock::to(5000);
    let rig = clock.start(dir.path());
    let queue = rig.create_for_an_hour().await;
    rig.publish(&queue, &["a"]).await;
    clock.set(TODAY_MS).await;
    assert_eq!(rig.first(&queue, TODAY_MS).await.as_deref(), Some("a"));
    rig.stop().await;

    let rig = clock.start(dir.path());
    assert_eq!(rig.first(&queue, TODAY_MS).await.as_deref(), Some("a"), "a clock step is not downtime");
    rig.stop().await;

    clock.set(TODAY_MS + 2 * HOUR_MS).await;
    let rig = clock.start(dir.path());
    assert_eq!(rig.first(&queue, TODAY_MS).await, None, "two hours of real downtime expire the message");
    rig.stop().await;
}

#[tokio::test]
async fn messages_survive_the_clock_being_set_while_the_server_is_down() {
    let dir = DataDirectory::new();
    let clock = TestClock::to(5000);
    let rig = clock.start(dir.path());
    let queue = rig.create_for_an_hour().await;
    rig.publish(&queue, &["a"]).await;
    rig.stop().await;
    clock.set(TODAY_MS).await;
    let rig = clock.start(dir.path());
    assert_eq!(rig.first(&queue, TODAY_MS).await.as_deref(), Some("a"));
    rig.stop().await;
}

#[tokio::test]
async fn messages_survive_a_start_with_a_clock_that_is_behind() {
    let dir = DataDirectory::new();
    let clock = TestClock::to(TODAY_MS);
    let rig = clock.start(dir.path());
    let queue = rig.create_for_an_hour().await;
    rig.publish(&queue, &["a"]).await;
    rig.stop().await;
    for now_ms in [TODAY_MS - 2000 * HOUR_MS, TODAY_MS] {
        clock.set(now_ms).await;
        let rig = clock.start(dir.path());
        assert_eq!(rig.first(&queue, now_ms).await.as_deref(), Some("a"));
        rig.stop().await;
    }

    clock.set(TODAY_MS + 2 * HOUR_MS).await;
    let rig = clock.start(dir.path());
    assert_eq!(rig.first(&queue, TODAY_MS).await, None, "real downtime still counts");
    rig.stop().await;
}

#[tokio::test]
async fn data_written_with_a_far_future_clock_reports_correct_times_and_still_expires() {
    let dir = DataDirectory::new();
    let clock = TestClock::to(TODAY_MS + 100_000 * HOUR_MS);
    let rig = clock.start(dir.path());
    let queue = rig.create_for_an_hour().await;
    rig.publish(&queue, &["a"]).await;
    rig.stop().await;

    clock.set(TODAY_MS).await;
    let rig = clock.start(dir.path());
    assert_eq!(rig.first(&queue, TODAY_MS).await.as_deref(), Some("a"));
    rig.stop().await;

    clock.set(TODAY_MS + 2 * HOUR_MS).await;
    let rig = clock.start(dir.path());
    assert_eq!(rig.first(&queue, TODAY_MS).await, None);
    rig.stop().await;
}

#[tokio::test]
async fn a_schedule_waits_out_a_small_step_back_and_follows_a_large_one() {
    let dir = DataDirectory::new();
    let ahead = |hours: u64| TODAY_MS + hours * HOUR_MS;
    let clock = TestClock::to(ahead(2000));
    let mut rig = clock.start(dir.path());
    let queue = rig.create(QueueSettings::default()).await;
    let name: bbq_types::ScheduleName = "hourly".parse().unwrap();
    let created = rig.handle.put_schedule(
        name.clone(),
        schedule_spec("@hourly", &queue),
        String::new(),
        None,
        RunMode::Real,
    );
    created.await.unwrap();
    for (hours, restarts, expected) in
        [(1998, false, 2000), (1998, true, 2000), (1000, false, 1000), (0, true, 0)]
    {
        if restarts {
            rig.stop().await;
            clock.set(ahead(hours)).await;
            rig = clock.start(dir.path());
        }
        clock.set(ahead(hours)).await;
        rig.accept_clock_step(&queue).await;
        let next_run = rig.handle.schedule(name.clone()).await.unwrap().next_run.unwrap().0;
        assert!((ahead(expected)..ahead(expected + 2)).contains(&next_run), "at {hours} h: {next_run}");
    }
    rig.stop().await;
}

/// A machine without a clock battery boots in 1970, or at the date of its firmware.
#[tokio::test]
async fn a_clock_that_was_behind_and_is_corrected_fires_no_schedule() {
    for (wrong_ms, restarts) in [(1000, false), (1000, true), (TODAY_MS - 20_000 * HOUR_MS, false)] {
        let dir = DataDirectory::new();
        let clock = TestClock::to(TODAY_MS);
        let mut rig = clock.start(dir.path());
        let queue = rig.create(QueueSettings::default()).await;
        let name: bbq_types::ScheduleName = "yearly".parse().unwrap();
        let spec = schedule_spec("@yearly", &queue);
        let created = rig.handle.put_schedule(name.clone(), spec, String::new(), None, RunMode::Real);
        let next_run = created.await.unwrap().next_run;
        rig.stop().await;

        clock.set(wrong_ms).await;
        rig = clock.start(dir.path());
        rig.depth(&queue).await;
        if restarts {
            rig.stop().await;
            clock.set(TODAY_MS).await;
            rig = clock.start(dir.path());
        }
        clock.set(TODAY_MS).await;
        rig.accept_clock_step(&queue).await;
        let schedule = rig.handle.schedule(name).await.unwrap();
        assert_eq!((schedule.fired, schedule.next_run), (0, next_run), "after a boot at {wrong_ms}");
        rig.stop().await;
    }
}

#[tokio::test]
async fn a_schedule_makes_up_for_an_outage_after_a_clock_that_was_ahead() {
    let dir = DataDirectory::new();
    let clock = TestClock::to(TODAY_MS + 2000 * HOUR_MS);
    let mut rig = clock.start(dir.path());
    let queue = rig.create(QueueSettings::default()).await;
    let name: bbq_types::ScheduleName = "hourly".parse().unwrap();
    let spec = schedule_spec("@hourly", &queue);
    rig.handle.put_schedule(name.clone(), spec, String::new(), None, RunMode::Real).await.unwrap();
    for (hours, fired) in [(0, 0), (5, 1)] {
        rig.stop().await;
        clock.set(TODAY_MS + hours * HOUR_MS).await;
        rig = clock.start(dir.path());
        rig.depth(&queue).await;
        assert_eq!(rig.handle.schedule(name.clone()).await.unwrap().fired, fired);
    }
    rig.stop().await;
}

#[tokio::test]
async fn a_restart_right_after_a_clock_step_expires_nothing() {
    let dir = DataDirectory::new();
    let clock = TestClock::to(TODAY_MS);
    let rig = clock.start(dir.path());
    let queue = rig.create_for_an_hour().await;
    rig.publish(&queue, &["a"]).await;
    clock.set(TODAY_MS + 5 * HOUR_MS).await;
    rig.stop().await;
    let rig = clock.start(dir.path());
    assert_eq!(rig.first(&queue, TODAY_MS + 5 * HOUR_MS).await.as_deref(), Some("a"));
    rig.stop().await;
}

#[tokio::test]
async fn a_schedule_fires_only_once_the_clock_has_settled() {
    let dir = DataDirectory::new();
    let clock = TestClock::to(TODAY_MS);
    let rig = clock.start(dir.path());
    let queue = rig.create(QueueSettings::default()).await;
    let name: bbq_types::ScheduleName = "hourly".parse().unwrap();
    let spec = schedule_spec("@hourly", &queue);
    rig.handle.put_schedule(name.clone(), spec, String::new(), None, RunMode::Real).await.unwrap();
    clock.set(TODAY_MS + 5 * HOUR_MS).await;
    let fired = rig.handle.schedule(name.clone()).await.unwrap().fired;
    assert!(fired == 0 || rig.handle.clock().is_settled());
    rig.accept_clock_step(&queue).await;
    assert_eq!(rig.handle.schedule(name).await.unwrap().fired, 1);
    rig.stop().await;
}
