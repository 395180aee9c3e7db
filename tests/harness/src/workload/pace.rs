//! How much load a workload generates: call rate, batch size and backlog.

use std::time::Duration;

use tokio::time::Instant;

#[derive(Clone, Copy, Debug)]
pub struct Pace {
    /// Multiplies the pauses between calls.
    pub slowdown: u64,
    /// The maximum number of messages per call.
    pub batch: u32,
    /// Producers wait while a queue is deeper than this, which keeps the final drain short.
    pub backlog: u64,
    /// With `None`, consumers receive as fast as they can.
    pub wave: Option<Wave>,
    /// How long the server keeps deduplication ids and outcomes.
    pub retention_ms: u64,
}

/// Makes backlogs rise and fall. The server stores the same after each wave, so any growth is a leak.
#[derive(Clone, Copy, Debug)]
pub struct Wave {
    pub started: Instant,
    pub length: Duration,
}

impl Pace {
    /// The retention is long, because a wall-clock jump can delay a retry by hours.
    pub const FULL: Self =
        Self { slowdown: 2, batch: 40, backlog: 200, wave: None, retention_ms: 24 * 3_600_000 };
    /// Small batches, because a simulation has few steps.
    pub const SIMULATED: Self = Self { slowdown: 1, batch: 12, backlog: 150, ..Self::FULL };

    /// The depth that each queue should have now, if there are waves.
    pub(super) fn target_depth(&self) -> Option<u64> {
        let Wave { started, length } = self.wave?;
        let length = length.as_millis();
        let passed = started.elapsed().as_millis() % length;
        u64::try_from(u128::from(self.backlog) * 2 * passed.min(length - passed) / length).ok()
    }
}
