//! How much load a workload makes.

use std::time::Duration;

use tokio::time::Instant;

#[derive(Clone, Copy, Debug)]
pub struct Pace {
    /// Multiplies the pauses between calls.
    pub slowdown: u64,
    /// The most messages of a call.
    pub batch: u32,
    /// Producers wait while a queue has more messages, so that a drain ends.
    pub backlog: u64,
    /// Without it, consumers take all they can.
    pub wave: Option<Wave>,
    pub deduplication_window_ms: u64,
}

/// Backlogs rise and fall. After each wave the server stores as much as before, so any growth is a leak.
#[derive(Clone, Copy, Debug)]
pub struct Wave {
    pub begun: Instant,
    pub length: Duration,
}

impl Pace {
    /// Producers repeat a publish after hours, if the wall clock jumps.
    pub const FULL: Self =
        Self { slowdown: 2, batch: 40, backlog: 200, wave: None, deduplication_window_ms: 24 * 3_600_000 };
    /// Small calls: a simulation has few steps.
    pub const SIMULATED: Self = Self { slowdown: 1, batch: 12, backlog: 150, ..Self::FULL };

    /// How many messages each queue should have now, if there are waves.
    pub(super) fn height(&self) -> Option<u64> {
        let Wave { begun, length } = self.wave?;
        let length = length.as_millis();
        let passed = begun.elapsed().as_millis() % length;
        u64::try_from(u128::from(self.backlog) * 2 * passed.min(length - passed) / length).ok()
    }
}
