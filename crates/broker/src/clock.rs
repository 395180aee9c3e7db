//! The engine's clock. All other code is given the time instead of reading it.
//!
//! Invariants: readings never decrease, and they advance within 10 % of the monotonic clock's rate whatever
//! the wall clock does. Small drift from the wall clock is slewed away. A jump of over a minute is treated as
//! a clock step and absorbed into an offset, so that it does not affect leases or TTLs. For [`STEP_DELAY`] after
//! a step, or until it is undone, the clock is unsettled, and nothing irreversible may be decided by wall time.
//!
//! Downtime counts as elapsed time. Only the wall clock can measure it.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bbq_types::{ClockOffset, EngineRecord, Millis, Timestamp, WallTime};
use tokio::time::Instant;

/// A source of wall-clock time, in microseconds since the Unix epoch.
pub type WallClock = Box<dyn Fn() -> u64 + Send + Sync>;

/// The engine's clock.
#[derive(Debug)]
pub struct Clock {
    /// The last reading. Kept in microseconds, because slewing a frequently read clock needs that precision.
    last_us: u64,
    last_read_at: Instant,
    view: ClockView,
    /// The offset with which the clock was last settled before its latest step.
    offset_before_step: ClockOffset,
}

/// A read-only view of the engine's clock, for converting its timestamps. Cheap to clone.
#[derive(Clone, Debug)]
pub struct ClockView(Arc<SharedClock>);

struct SharedClock {
    wall: WallClock,
    /// The engine time until which the clock is unsettled.
    settles_at_ms: AtomicU64,
    offset_ms: AtomicI64,
    origin: Instant,
    /// The engine time at `origin`, extrapolated back from the last reading along the monotonic clock.
    origin_us: AtomicU64,
}

/// Limits the slew rate. To approach the wall clock, a reading may be adjusted by at most the elapsed time
/// divided by this number.
const SLEW_DIVISOR: u64 = 10;
/// The smallest amount by which the clock advances. The slew of a smaller advance would round to zero.
pub(super) const RESOLUTION_US: u64 = 100;
/// The largest difference from the wall clock that is treated as drift. A larger difference is treated as a
/// clock step.
const STEP_THRESHOLD_MS: u64 = 60_000;
/// How long a clock step must last before it is trusted. What a wrong time decides cannot be undone: a
/// schedule has fired, or a message with a `deliver_at` has been delivered.
pub(super) const STEP_DELAY: Duration = Duration::from_secs(10);
/// The earliest plausible wall-clock time, 2020-01-01. A wall clock that shows an earlier date is assumed
/// never to have been set.
pub(crate) const EARLIEST_PLAUSIBLE_MS: u64 = 1_577_836_800_000;

/// A clock that starts at zero.
impl Default for ClockView {
    fn default() -> Self {
        let started = Instant::now();
        Self::new(ClockOffset::default(), Box::new(move || micros(started.elapsed())))
    }
}

impl ClockView {
    fn new(offset: ClockOffset, wall: WallClock) -> Self {
        let settles_at_ms = AtomicU64::new(0);
        let offset_ms = AtomicI64::new(offset.0);
        let origin_us = AtomicU64::new(0);
        Self(Arc::new(SharedClock { wall, settles_at_ms, offset_ms, origin: Instant::now(), origin_us }))
    }

    /// Converts an engine timestamp to wall-clock time.
    #[must_use]
    pub fn wall(&self, at: Timestamp) -> WallTime {
        self.offset().wall(at)
    }

    /// Whether the wall clock has made no recent step, including one that an idle broker has not seen yet.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        let now = self.now();
        self.stepped_offset(now.0.saturating_mul(1000), (self.0.wall)()).is_none() && now >= self.settles_at()
    }

    pub(super) fn settles_at(&self) -> Timestamp {
        Timestamp(self.0.settles_at_ms.load(Ordering::Relaxed))
    }

    /// The machine's wall clock, unless it is far from the one that the cluster agrees on. For times that are
    /// stored, and later compared with a machine's clock.
    #[must_use]
    pub fn steady_wall(&self) -> WallTime {
        let machine = wall();
        let accepted = self.wall(self.now());
        if machine.0.abs_diff(accepted.0) > STEP_THRESHOLD_MS { accepted } else { machine }
    }

    /// The time remaining until `at`; zero if it has passed.
    #[must_use]
    pub fn until(&self, at: Timestamp) -> Millis {
        at.since(self.now())
    }

    /// The time elapsed since `at`.
    #[must_use]
    pub fn since(&self, at: Timestamp) -> Millis {
        self.now().since(at)
    }

    /// The current engine time.
    #[must_use]
    pub fn now(&self) -> Timestamp {
        let now_us = self.0.origin_us.load(Ordering::Relaxed).wrapping_add(micros(self.0.origin.elapsed()));
        Timestamp(now_us / 1000)
    }

    pub(super) fn offset(&self) -> ClockOffset {
        ClockOffset(self.0.offset_ms.load(Ordering::Acquire))
    }

    /// Publishes the reading `now_us`, taken at the monotonic instant `read_at`.
    fn store_reading(&self, now_us: u64, read_at: Instant) {
        let elapsed_us = micros(read_at.duration_since(self.0.origin));
        self.0.origin_us.store(now_us.wrapping_sub(elapsed_us), Ordering::Relaxed);
    }

    /// Converts wall-clock microseconds to engine microseconds.
    fn to_engine_us(&self, wall_us: u64) -> u64 {
        wall_us.saturating_add_signed(self.offset().0.saturating_mul(-1000))
    }

    /// The new offset, if the wall clock has been stepped.
    fn stepped_offset(&self, engine_us: u64, wall_us: u64) -> Option<ClockOffset> {
        let offset_us = i128::from(wall_us) - i128::from(engine_us);
        let offset = ClockOffset(i64::try_from(offset_us / 1000).unwrap_or(0));
        is_step(self.offset(), offset).then_some(offset)
    }

    fn set_offset(&self, offset: ClockOffset) {
        self.0.offset_ms.store(offset.0, Ordering::Release);
    }
}

impl Clock {
    /// Resumes from the last applied entry, adding the downtime that the wall clock measured.
    #[must_use]
    pub fn starting_after(last: EngineRecord, wall: WallClock) -> Self {
        let wall_us = wall();
        let offset = if has_caught_up(&last, wall_us) { ClockOffset::default() } else { last.clock_offset };
        let view = ClockView::new(offset, wall);
        let last_us = last.now.0.saturating_mul(1000);
        // If the wall clock was not yet set at the last entry, the difference spans decades. Ignore it.
        let is_new = last.now == Timestamp::default();
        let knows_downtime = is_new || is_clock_set(&last);
        let now_us = if knows_downtime { view.to_engine_us(wall_us).max(last_us) } else { last_us };
        if let Some(offset) = view.stepped_offset(now_us, wall_us) {
            view.set_offset(offset);
        }
        let read_at = Instant::now();
        view.store_reading(now_us, read_at);
        Self { last_us: now_us, last_read_at: read_at, offset_before_step: view.offset(), view }
    }

    /// Starts at `now` regardless of the wall clock. A new leader uses this to continue its predecessor's
    /// time.
    #[must_use]
    pub fn starting_at(now: Timestamp, offset: ClockOffset, wall: WallClock) -> Self {
        let view = ClockView::new(offset, wall);
        let now_us = now.0.saturating_mul(1000);
        let read_at = Instant::now();
        view.store_reading(now_us, read_at);
        Self { last_us: now_us, last_read_at: read_at, offset_before_step: view.offset(), view }
    }

    #[must_use]
    pub fn view(&self) -> &ClockView {
        &self.view
    }

    /// Reads the clock. Never returns less than the previous reading.
    pub fn now(&mut self) -> Timestamp {
        let read_at = Instant::now();
        let elapsed_us = micros(read_at.duration_since(self.last_read_at));
        if elapsed_us >= RESOLUTION_US {
            let expected = self.last_us.saturating_add(elapsed_us);
            let wall_us = (self.view.0.wall)();
            if let Some(offset) = self.view.stepped_offset(expected, wall_us) {
                self.last_us = expected;
                self.absorb_step(offset);
            } else {
                self.last_us = slewed_reading(self.last_us, elapsed_us, self.view.to_engine_us(wall_us));
            }
            self.last_read_at = read_at;
            self.view.store_reading(self.last_us, read_at);
        }
        Timestamp(self.last_us / 1000)
    }

    /// Takes the new offset at once, because a restart would count a step that is not logged as downtime.
    fn absorb_step(&mut self, offset: ClockOffset) {
        let now = Timestamp(self.last_us / 1000);
        if now >= self.view.settles_at() {
            self.offset_before_step = self.view.offset();
        }
        let is_undone = !is_step(self.offset_before_step, offset);
        let was_unset = self.offset_before_step.wall(now).0 < EARLIEST_PLAUSIBLE_MS;
        let settles_at_ms = if is_undone || was_unset { 0 } else { now.0 + micros(STEP_DELAY) / 1000 };
        // Stored first, so that a thread that sees the new offset also sees that it is unsettled.
        self.view.0.settles_at_ms.store(settles_at_ms, Ordering::Relaxed);
        self.view.set_offset(offset);
    }
}

impl fmt::Debug for SharedClock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SharedClock").field("offset_ms", &self.offset_ms).finish_non_exhaustive()
    }
}

/// Whether the wall clock showed a plausible date at the last entry.
pub(crate) fn is_clock_set(record: &EngineRecord) -> bool {
    record.clock_offset.wall(record.now).0 >= EARLIEST_PLAUSIBLE_MS
}

/// Whether a wall clock that had been set back at the last entry is nearer to the engine's time than to its own old
/// reading. That is taken for a correction: counting the gap as downtime would expire messages, while missing real
/// downtime only postpones deadlines, by at most the size of the step back.
fn has_caught_up(last: &EngineRecord, wall_us: u64) -> bool {
    let set_back = last.clock_offset.wall(last.now).0;
    last.clock_offset.0 < 0
        && is_step(ClockOffset::default(), last.clock_offset)
        && wall_us / 1000 > set_back.midpoint(last.now.0)
}

fn is_step(from: ClockOffset, to: ClockOffset) -> bool {
    from.0.abs_diff(to.0) > STEP_THRESHOLD_MS
}

fn micros(elapsed: Duration) -> u64 {
    u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX)
}

/// The reading `elapsed_us` after `last_us`, slewed towards `wall_us`.
fn slewed_reading(last_us: u64, elapsed_us: u64, wall_us: u64) -> u64 {
    let expected = last_us.saturating_add(elapsed_us);
    let max_slew = elapsed_us / SLEW_DIVISOR;
    wall_us.clamp(expected - max_slew, expected.saturating_add(max_slew))
}

/// The unadjusted wall clock, for uses outside the engine such as token expiry.
#[must_use]
pub fn wall() -> WallTime {
    WallTime(wall_us() / 1000)
}

#[expect(clippy::disallowed_methods, reason = "the only place that reads the system clock")]
pub(super) fn wall_us() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_US: u64 = 3_600_000_000;

    const YEAR_MS: u64 = 365 * 24 * 3600 * 1000;
    const TODAY_MS: u64 = 56 * YEAR_MS;

    fn clock(now_ms: u64, offset_ms: i64, wall_ms: u64) -> Clock {
        let now = Timestamp(now_ms);
        let clock_offset = ClockOffset(offset_ms);
        let last = EngineRecord { now, clock_offset, ..EngineRecord::default() };
        Clock::starting_after(last, Box::new(move || wall_ms * 1000))
    }

    /// Starts a clock, and returns the downtime that it assumed and the wall-clock time that it reports.
    fn start(now_ms: u64, offset_ms: i64, wall_ms: u64) -> (u64, u64) {
        let clock = clock(now_ms, offset_ms, wall_ms);
        let now = Timestamp(clock.last_us / 1000);
        (now.0 - now_ms, clock.view().wall(now).0)
    }

    #[test]
    fn drift_is_slewed_by_at_most_ten_percent() {
        let last = 10 * HOUR_US;
        assert_eq!(slewed_reading(last, 1000, 11 * HOUR_US), last + 1100);
        assert_eq!(slewed_reading(last, 1000, 9 * HOUR_US), last + 900);
        assert_eq!(slewed_reading(last, 1000, last + 1003), last + 1003);
    }

    #[test]
    fn downtime_counts_as_elapsed_time() {
        assert_eq!(start(TODAY_MS, 0, TODAY_MS + 5), (5, TODAY_MS + 5));
        assert_eq!(start(TODAY_MS, 0, TODAY_MS + YEAR_MS), (YEAR_MS, TODAY_MS + YEAR_MS));
        let offset = YEAR_MS.cast_signed();
        assert_eq!(start(TODAY_MS, -offset, TODAY_MS - YEAR_MS + 5), (5, TODAY_MS - YEAR_MS + 5));
        assert_eq!(start(0, 0, TODAY_MS), (TODAY_MS, TODAY_MS), "a new directory");
    }

    #[test]
    fn a_wall_clock_set_back_or_set_for_the_first_time_is_not_downtime() {
        assert_eq!(start(TODAY_MS + YEAR_MS, 0, TODAY_MS), (0, TODAY_MS));
        assert_eq!(start(TODAY_MS, 0, 5), (0, 5));
        assert_eq!(start(5000, 0, TODAY_MS), (0, TODAY_MS));
    }

    #[test]
    fn the_correction_of_a_clock_that_was_behind_is_not_downtime() {
        let behind = -YEAR_MS.cast_signed();
        assert_eq!(start(TODAY_MS, behind, TODAY_MS + 5), (5, TODAY_MS + 5));
        let earlier = TODAY_MS - 7_200_000;
        assert_eq!(start(TODAY_MS, behind, earlier), (0, earlier), "the clock had been set back before");
    }

    #[tokio::test(start_paused = true)]
    async fn a_clock_step_changes_the_reported_time_but_not_the_elapsed_time() {
        let wall_us = Arc::new(std::sync::atomic::AtomicU64::new(0));
        let shared_wall_us = Arc::clone(&wall_us);
        let wall = Box::new(move || shared_wall_us.load(Ordering::Relaxed));
        let mut clock = Clock::starting_after(EngineRecord::default(), wall);
        for stepped_ms in [TODAY_MS, TODAY_MS + 3_600_000, 7, TODAY_MS] {
            let before = clock.now();
            wall_us.store(stepped_ms * 1000, Ordering::Relaxed);
            tokio::time::advance(Duration::from_secs(1)).await;
            let now = clock.now();
            assert_eq!((now.since(before).0, clock.view().wall(now).0), (1000, stepped_ms));
            tokio::time::advance(Duration::from_secs(2)).await;
            assert_eq!(clock.view().until(now.after(Millis::seconds(5))), Millis::seconds(3));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_clock_is_unsettled_until_its_step_has_lasted_or_is_undone() {
        let [ahead, behind] = [TODAY_MS + YEAR_MS, TODAY_MS - YEAR_MS];
        let set_ms = Arc::new(AtomicU64::new(ahead));
        let shared_ms = Arc::clone(&set_ms);
        let started = Instant::now();
        let wall = Box::new(move || shared_ms.load(Ordering::Relaxed) * 1000 + micros(started.elapsed()));
        let mut clock = Clock::starting_at(Timestamp(TODAY_MS), ClockOffset(0), wall);
        // Neither repeated steps nor different ones add up to a lasting step.
        for stepped_ms in [ahead, TODAY_MS, ahead, behind, 0, TODAY_MS] {
            set_ms.store(stepped_ms, Ordering::Relaxed);
            for _ in 0..3 {
                tokio::time::advance(Duration::from_secs(3)).await;
                let now = clock.now();
                assert_eq!(clock.view().wall(now).0, stepped_ms + micros(started.elapsed()) / 1000);
                assert_eq!(clock.view().is_settled(), stepped_ms == TODAY_MS);
            }
        }
        set_ms.store(ahead, Ordering::Relaxed);
        assert!(!clock.view().is_settled(), "a step counts before the broker has seen it");
        for is_settled in [false, true] {
            tokio::time::advance(STEP_DELAY).await;
            clock.now();
            assert_eq!(clock.view().is_settled(), is_settled);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_steady_wall_clock_ignores_a_machine_that_disagrees_with_the_cluster() {
        let accepted = wall().0 + YEAR_MS;
        assert_eq!(clock(accepted, 0, accepted).view().steady_wall(), WallTime(accepted));
    }

    /// A busy broker reads the clock far more often than every 10 ms.
    #[test]
    fn a_frequently_read_clock_still_converges_on_the_wall_clock() {
        let mut last = 10 * HOUR_US;
        let wall = 11 * HOUR_US;
        for _ in 0..1000 {
            last = slewed_reading(last, RESOLUTION_US, wall);
        }
        assert_eq!(last, 10 * HOUR_US + 1000 * RESOLUTION_US * 11 / 10);
    }
}
