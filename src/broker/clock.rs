//! The only clock. All other code is told the time.
//!
//! Always true: readings never go back. They follow the monotonic clock to within a tenth, however the wall clock jumps.
//! A small difference from the wall clock is made up slowly. A large one means that the wall clock was corrected.
//! From then on the clock keeps an offset to it, so leases and times to live are not affected.
//!
//! Time that passes while no server runs counts too. Only the wall clock can measure it.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use bbq_types::{ClockOffset, Duration, EngineRecord, Timestamp, WallTime};
use tokio::time::Instant;

/// Tells the wall clock's time, in microseconds since the Unix epoch.
pub type Wall = Box<dyn Fn() -> u64 + Send>;

/// The engine's clock.
pub struct Clock {
    wall: Wall,
    /// Microseconds since the Unix epoch: in whole milliseconds, a clock that is read often could never be corrected.
    last_us: u64,
    last_seen: Instant,
    view: ClockView,
}

/// The engine's clock as others see it: what its times mean by the wall clock, and how far away they are. Cheap to clone.
#[derive(Clone, Debug)]
pub struct ClockView(Arc<Seen>);

#[derive(Debug)]
struct Seen {
    offset_ms: AtomicI64,
    begun: Instant,
    /// The engine's time at `begun`, as if it had followed the monotonic clock since then.
    begun_us: AtomicU64,
}

/// By which part of the elapsed time a reading may differ from it, to come closer to the wall clock.
const SLEW: u64 = 10;
/// Readings closer together than this are the same: a tenth of less is nothing.
const STEP_US: u64 = 100;
/// The wall clock was corrected if it is further off than this.
const CORRECTION_US: u128 = 60_000_000;
/// 2020-01-01: a wall clock that shows less was never set.
const SET_MS: u64 = 1_577_836_800_000;

/// A clock that stands at 0.
impl Default for ClockView {
    fn default() -> Self {
        Self::new(ClockOffset::default())
    }
}

impl ClockView {
    fn new(offset: ClockOffset) -> Self {
        let (offset_ms, begun_us) = (AtomicI64::new(offset.0), AtomicU64::new(0));
        Self(Arc::new(Seen { offset_ms, begun: Instant::now(), begun_us }))
    }

    #[must_use]
    pub fn wall(&self, at: Timestamp) -> WallTime {
        self.offset().wall(at)
    }

    /// How long it is until then.
    #[must_use]
    pub fn until(&self, at: Timestamp) -> Duration {
        at.since(self.now())
    }

    /// How long ago it was.
    #[must_use]
    pub fn since(&self, at: Timestamp) -> Duration {
        self.now().since(at)
    }

    /// The time.
    #[must_use]
    pub fn now(&self) -> Timestamp {
        let now_us = self.0.begun_us.load(Ordering::Relaxed).wrapping_add(micros(self.0.begun.elapsed()));
        Timestamp(now_us / 1000)
    }

    pub(super) fn offset(&self) -> ClockOffset {
        ClockOffset(self.0.offset_ms.load(Ordering::Relaxed))
    }

    /// The engine's clock shows `now_us`.
    fn shows(&self, now_us: u64, seen: Instant) {
        let passed_us = micros(seen.duration_since(self.0.begun));
        self.0.begun_us.store(now_us.wrapping_sub(passed_us), Ordering::Relaxed);
    }

    /// The engine's time, in microseconds, when the wall clock shows `wall_us`.
    fn engine_us(&self, wall_us: u64) -> u64 {
        wall_us.saturating_add_signed(self.offset().0.saturating_mul(-1000))
    }

    /// Takes note if it was corrected, which shows in that it is far from where it was; says whether it was.
    fn notes_correction(&self, engine_us: u64, wall_us: u64) -> bool {
        let offset_us = i128::from(wall_us) - i128::from(engine_us);
        let corrected = offset_us.abs_diff(i128::from(self.offset().0) * 1000) > CORRECTION_US;
        if corrected {
            self.0.offset_ms.store(i64::try_from(offset_us / 1000).unwrap_or(0), Ordering::Relaxed);
        }
        corrected
    }
}

impl Clock {
    /// A clock that goes on after the last entry, and after what has passed since then by the wall clock.
    #[must_use]
    pub fn starting_after(last: EngineRecord, wall: Wall) -> Self {
        let view = ClockView::new(last.clock_offset);
        let (wall_us, last_us) = (wall(), last.now.0.saturating_mul(1000));
        // Between a clock that was never set and one that was lie decades, and nobody knows how much of them was downtime.
        let is_new = last.now == Timestamp::default();
        let knows_downtime = is_new || last.clock_offset.wall(last.now) >= WallTime(SET_MS);
        let now_us = if knows_downtime { view.engine_us(wall_us).max(last_us) } else { last_us };
        view.notes_correction(now_us, wall_us);
        let seen = Instant::now();
        view.shows(now_us, seen);
        Self { last_us: now_us, last_seen: seen, wall, view }
    }

    /// A clock that shows this time now, whatever the wall clock shows.
    #[must_use]
    pub fn going_on(now: Timestamp, offset: ClockOffset, wall: Wall) -> Self {
        let view = ClockView::new(offset);
        let now_us = now.0.saturating_mul(1000);
        view.notes_correction(now_us, wall());
        let seen = Instant::now();
        view.shows(now_us, seen);
        Self { last_us: now_us, last_seen: seen, wall, view }
    }

    /// This clock for others.
    #[must_use]
    pub fn view(&self) -> &ClockView {
        &self.view
    }

    /// The time. At least as late as the last reading.
    pub fn now(&mut self) -> Timestamp {
        let seen = Instant::now();
        let elapsed_us = micros(seen.duration_since(self.last_seen));
        if elapsed_us >= STEP_US {
            let (expected, wall_us) = (self.last_us.saturating_add(elapsed_us), (self.wall)());
            self.last_us = match self.view.notes_correction(expected, wall_us) {
                true => expected,
                false => slewed(self.last_us, elapsed_us, self.view.engine_us(wall_us)),
            };
            self.last_seen = seen;
            self.view.shows(self.last_us, seen);
        }
        Timestamp(self.last_us / 1000)
    }
}

impl fmt::Debug for Clock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Clock").field("last_us", &self.last_us).finish_non_exhaustive()
    }
}

fn micros(passed: std::time::Duration) -> u64 {
    u64::try_from(passed.as_micros()).unwrap_or(u64::MAX)
}

/// The reading `elapsed_us` after `last_us`, drawn towards `wall_us`.
fn slewed(last_us: u64, elapsed_us: u64, wall_us: u64) -> u64 {
    let expected = last_us.saturating_add(elapsed_us);
    let most = elapsed_us / SLEW;
    wall_us.clamp(expected - most, expected.saturating_add(most))
}

/// The wall clock as it is, for what is not the engine's: the age of tokens.
#[must_use]
pub fn wall() -> WallTime {
    WallTime(wall_us() / 1000)
}

#[expect(clippy::disallowed_methods, reason = "the one clock")]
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
        let (now, clock_offset) = (Timestamp(now_ms), ClockOffset(offset_ms));
        let last = EngineRecord { now, clock_offset, ..EngineRecord::default() };
        Clock::starting_after(last, Box::new(move || wall_ms * 1000))
    }

    /// How far a clock has gone on at its start, and what it shows.
    fn start(now_ms: u64, offset_ms: i64, wall_ms: u64) -> (u64, u64) {
        let clock = clock(now_ms, offset_ms, wall_ms);
        let now = Timestamp(clock.last_us / 1000);
        (now.0 - now_ms, clock.view().wall(now).0)
    }

    #[test]
    fn a_small_difference_is_made_up_by_a_tenth_at_most() {
        let last = 10 * HOUR_US;
        assert_eq!(slewed(last, 1000, 11 * HOUR_US), last + 1100);
        assert_eq!(slewed(last, 1000, 9 * HOUR_US), last + 900);
        assert_eq!(slewed(last, 1000, last + 1003), last + 1003);
    }

    #[test]
    fn downtime_passes() {
        assert_eq!(start(TODAY_MS, 0, TODAY_MS + 5), (5, TODAY_MS + 5));
        assert_eq!(start(TODAY_MS, 0, TODAY_MS + YEAR_MS), (YEAR_MS, TODAY_MS + YEAR_MS));
        let offset = YEAR_MS.cast_signed();
        assert_eq!(start(TODAY_MS, -offset, TODAY_MS - YEAR_MS + 5), (5, TODAY_MS - YEAR_MS + 5));
        assert_eq!(start(0, 0, TODAY_MS), (TODAY_MS, TODAY_MS), "a new directory");
    }

    #[test]
    fn a_wall_clock_that_was_set_back_or_for_the_first_time_is_no_downtime() {
        assert_eq!(start(TODAY_MS + YEAR_MS, 0, TODAY_MS), (0, TODAY_MS));
        assert_eq!(start(TODAY_MS, 0, 5), (0, 5));
        assert_eq!(start(5000, 0, TODAY_MS), (0, TODAY_MS));
    }

    #[tokio::test(start_paused = true)]
    async fn a_correction_changes_what_is_shown_and_not_the_time_that_passes() {
        let wall_us = Arc::new(std::sync::atomic::AtomicU64::new(0));
        let read = Arc::clone(&wall_us);
        let wall = Box::new(move || read.load(Ordering::Relaxed));
        let mut clock = Clock::starting_after(EngineRecord::default(), wall);
        for corrected_ms in [TODAY_MS, TODAY_MS + 3_600_000, 7, TODAY_MS] {
            let before = clock.now();
            wall_us.store(corrected_ms * 1000, Ordering::Relaxed);
            tokio::time::advance(std::time::Duration::from_secs(1)).await;
            let now = clock.now();
            assert_eq!((now.since(before).0, clock.view().wall(now).0), (1000, corrected_ms));
            tokio::time::advance(std::time::Duration::from_secs(2)).await;
            assert_eq!(clock.view().until(now.after(Duration::seconds(5))), Duration::seconds(3));
        }
    }

    /// A busy broker reads the clock far more often than every 10 ms.
    #[test]
    fn a_clock_that_is_read_often_comes_closer_to_the_wall_clock_too() {
        let (mut last, wall) = (10 * HOUR_US, 11 * HOUR_US);
        for _ in 0..1000 {
            last = slewed(last, STEP_US, wall);
        }
        assert_eq!(last, 10 * HOUR_US + 1000 * STEP_US * 11 / 10);
    }
}
