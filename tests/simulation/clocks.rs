//! Simulated clocks: tokio's monotonic clock, a wall clock that jumps, and a model of the server's clock.
//!
//! The server's clock follows the monotonic clock and tracks its offset to the wall clock, so a jump has no
//! effect while it runs. Across a restart it advances by the wall clock. Whether the last jump is taken for
//! downtime depends on whether its offset reached the disk, so the model allows a range after a restart.

use std::sync::{Arc, Mutex};

use bbq_harness::history::CLOCK_SLACK;
use tokio::time::Instant;

/// The size of a wall clock jump.
const JUMP_US: i64 = 3_600_000_000;
/// The maximum error of the server's estimate of the wall clock.
const WALL_ERROR_MAX_MS: u64 = 60_000;
/// The time within which the server must notice a jump. It wakes at least for every checkpoint interval.
const JUMP_DETECTION_US: u64 = 20_000_000;

/// The clocks' state, carried from one incarnation to the next. In microseconds.
#[derive(Clone, Copy, Debug)]
pub struct Time {
    /// True time, which never jumps.
    true_us: u64,
    /// How far the wall clock is ahead of true time.
    ahead_us: i64,
    /// An upper bound of the server's clock.
    server_us: u64,
    /// The minimum and maximum so far of the wall clock minus the server's clock.
    offset_us: (i64, i64),
}

/// A jump of the wall clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Jump {
    Ahead,
    Back,
}

/// The clocks during one incarnation. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Clocks(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    time: Time,
    /// When `time` was last updated.
    updated_at: Instant,
    /// Pending jumps and their true times, the next one last.
    jumps: Vec<(u64, Jump)>,
    /// A lower bound of the server's clock: the latest durable timestamp that it reported.
    reported_ms: u64,
    /// The number of jumps so far.
    jumped: u64,
    /// The true time by which the server must have noticed the last jump.
    detect_by_us: u64,
}

/// The clocks' state at the end of an incarnation.
#[derive(Clone, Copy, Debug)]
pub struct FinalClocks {
    pub time: Time,
    /// The latest durable timestamp that the server reported.
    pub reported_ms: u64,
    /// How often the wall clock jumped.
    pub jumped: u64,
}

impl Time {
    pub fn new() -> Self {
        let start = 1_700_000_000_000_000;
        Self { true_us: start, ahead_us: 0, server_us: start, offset_us: (0, 0) }
    }

    fn wall_us(&self) -> u64 {
        self.true_us.saturating_add_signed(self.ahead_us)
    }

    pub fn jump(&mut self, jump: Jump) {
        match jump {
            Jump::Ahead => self.ahead_us += JUMP_US,
            Jump::Back => self.ahead_us -= JUMP_US,
        }
    }

    /// Advances time without a jump.
    fn pass(&mut self, us: u64) {
        self.true_us += us;
        self.server_us += us;
        let offset = self.wall_us().cast_signed() - self.server_us.cast_signed();
        self.offset_us = (self.offset_us.0.min(offset), self.offset_us.1.max(offset));
    }

    /// The range of the server's clock after a restart, judging by the wall clock alone.
    fn restart_range_us(&self) -> (u64, u64) {
        let (min, max) = self.offset_us;
        (self.wall_us().saturating_add_signed(-max), self.wall_us().saturating_add_signed(-min))
    }
}

impl Clocks {
    /// Starts an incarnation. `jumps` are in microseconds from now; `reported_ms` is from the previous one.
    pub fn new(mut time: Time, reported_ms: u64, mut jumps: Vec<(u64, Jump)>) -> Self {
        time.server_us = time.server_us.max(time.restart_range_us().1);
        jumps.iter_mut().for_each(|(at, _)| *at += time.true_us);
        jumps.sort_unstable_by_key(|(at, _)| std::cmp::Reverse(*at));
        Self(Arc::new(Mutex::new(State {
            time,
            updated_at: Instant::now(),
            jumps,
            reported_ms,
            jumped: 0,
            detect_by_us: 0,
        })))
    }

    fn now<T>(&self, f: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.0.lock().unwrap();
        state.advance();
        f(&mut state)
    }

    /// The wall clock, in microseconds.
    pub fn wall_us(&self) -> u64 {
        self.now(|state| state.time.wall_us())
    }

    /// The expected value of the server's clock, in milliseconds.
    pub fn server_ms(&self) -> u64 {
        self.now(|state| state.time.server_us / 1000)
    }

    pub fn end(&self) -> FinalClocks {
        self.now(|state| FinalClocks {
            time: state.time,
            reported_ms: state.reported_ms,
            jumped: state.jumped,
        })
    }

    /// Records the timestamp of a durable event that the server reported.
    pub fn record_reported(&self, at_ms: u64) {
        self.now(|state| state.reported_ms = state.reported_ms.max(at_ms));
    }

    /// Checks that the server's time after a restart is in the possible range, and adopts it. The exact value
    /// depends on the last entry that survived, which the model does not know.
    pub fn check_start_time(&self, at_ms: u64) -> Result<(), String> {
        self.now(|state| {
            let min = state.reported_ms.max(state.time.restart_range_us().0 / 1000);
            let max = state.time.server_us / 1000;
            if at_ms + CLOCK_SLACK < min || at_ms > max + CLOCK_SLACK {
                return Err(format!("the server's clock starts at {at_ms}, outside {min}..={max}"));
            }
            state.time.server_us = at_ms * 1000;
            Ok(())
        })
    }

    /// Checks the server's clock and its estimate of the wall clock.
    pub fn check_time(&self, at_ms: u64, wall_ms: u64) -> Result<(), String> {
        let expected = self.server_ms();
        let wall = self.wall_us() / 1000;
        let detected = self.now(|state| state.time.true_us > state.detect_by_us);
        if detected && wall.abs_diff(wall_ms) > WALL_ERROR_MAX_MS + CLOCK_SLACK {
            return Err(format!("the server reports wall time {wall_ms}, expected {wall}"));
        }
        if at_ms.abs_diff(expected) <= CLOCK_SLACK {
            return Ok(());
        }
        Err(format!("the server's clock is at {at_ms}, expected {expected}"))
    }
}

impl State {
    fn advance(&mut self) {
        let mut remaining = u64::try_from(self.updated_at.elapsed().as_micros()).unwrap_or(u64::MAX);
        self.updated_at = Instant::now();
        while let Some((at, jump)) = self.jumps.pop_if(|(at, _)| *at <= self.time.true_us + remaining) {
            let before = at.saturating_sub(self.time.true_us);
            self.time.pass(before);
            self.time.jump(jump);
            self.jumped += 1;
            self.detect_by_us = self.time.true_us + JUMP_DETECTION_US;
            remaining -= before;
        }
        self.time.pass(remaining);
    }
}
