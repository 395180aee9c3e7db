//! Detects a stalled disk: one that has had writes pending for a while, and has finished none of them.
//!
//! Time is counted in ticks. A process that was paused gets one tick for the whole pause, so it does not
//! blame its disk. A disk that nothing is written to is never found stalled.

/// The journal, the vote or the configuration has stalled after this many ticks without progress.
const STALL_TICKS: u32 = 25;
/// A disk that is slow all the time gets as long as this many of its fsyncs, which one write can need in a row.
const STALL_SYNCS: u32 = 4;
/// The limit that no slow disk can raise.
const STALL_TICKS_MAX: u32 = 300;
/// The same for a checkpoint that makes publishes wait. A single step of a large checkpoint can take seconds.
const BLOCKING_CHECKPOINT_STALL_TICKS: u32 = 35;
/// The same for a checkpoint that nobody waits for.
const CHECKPOINT_STALL_TICKS: u32 = 300;
/// For how many ticks after a stall a disk counts as [`DiskHealth::Recovered`].
const RECOVERY_TICKS: u32 = 600;

/// Whether a node's disk completes writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DiskHealth {
    #[default]
    Responsive = 0,
    /// The disk works, but was stalled within the last minute.
    Recovered = 1,
    /// The disk does not complete its pending writes.
    Stalled = 2,
}

/// For each kind of write, a number that changes whenever it makes progress; `None` if none is pending.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct DiskProgress {
    pub(super) journal: Option<u64>,
    pub(super) raft_state: Option<u64>,
    pub(super) checkpoint: Option<u64>,
    /// Whether publishes wait for the checkpoint.
    pub(super) is_checkpoint_blocking: bool,
}

/// Counts the ticks for which a pending write has made no progress.
#[derive(Default)]
struct Wait {
    progress: Option<u64>,
    ticks: u32,
}

impl Wait {
    fn tick(&mut self, progress: Option<u64>) -> u32 {
        let is_stuck = progress.is_some() && progress == self.progress;
        *self = Self { progress, ticks: if is_stuck { self.ticks.saturating_add(1) } else { 0 } };
        self.ticks
    }
}

#[derive(Default)]
pub(super) struct StallDetector {
    journal: Wait,
    raft_state: Wait,
    checkpoint: Wait,
    /// The ticks since the stall was detected; 0 if there is none.
    stalled_ticks: u32,
    /// The ticks until a recovered disk counts as responsive.
    recovery_ticks: u32,
    /// The ticks that the last two fsyncs of the journal took.
    recent_syncs: [u32; 2],
}

impl StallDetector {
    pub(super) fn new() -> Self {
        record_metric(DiskHealth::Responsive);
        Self::default()
    }

    pub(super) fn record_sync(&mut self, ticks: u32) {
        self.recent_syncs = [self.recent_syncs[1], ticks];
    }

    /// The ticks that one write can take at the disk's usual speed.
    pub(super) fn write_ticks(&self) -> u32 {
        // One long fsync was a stall itself, and says nothing about the usual speed.
        let usual_sync = self.recent_syncs[0].min(self.recent_syncs[1]);
        usual_sync.saturating_mul(STALL_SYNCS).min(STALL_TICKS_MAX)
    }

    /// Updates the health, and logs when a stall begins or ends.
    pub(super) fn tick(&mut self, progress: DiskProgress) {
        let ticks_max = self.write_ticks().max(STALL_TICKS);
        let checkpoint_ticks_max = if progress.is_checkpoint_blocking {
            BLOCKING_CHECKPOINT_STALL_TICKS.max(ticks_max)
        } else {
            CHECKPOINT_STALL_TICKS
        };
        let writes = [
            ("journal", self.journal.tick(progress.journal) >= ticks_max),
            ("vote or configuration", self.raft_state.tick(progress.raft_state) >= ticks_max),
            ("checkpoint", self.checkpoint.tick(progress.checkpoint) >= checkpoint_ticks_max),
        ];
        let stalled_write = writes.into_iter().find_map(|(write, is_stalled)| is_stalled.then_some(write));
        if let Some(write) = stalled_write {
            if self.stalled_ticks == 0 {
                tracing::error!(
                    write,
                    "the disk is stalled: a write has made no progress for seconds. This server stores \
                     nothing until the write completes; check the device and the file system of data_dir"
                );
                record_metric(DiskHealth::Stalled);
            }
            (self.stalled_ticks, self.recovery_ticks) =
                (self.stalled_ticks.saturating_add(1), RECOVERY_TICKS);
        } else {
            if self.stalled_ticks > 0 {
                tracing::info!("the disk completes writes again");
                record_metric(DiskHealth::Recovered);
            }
            (self.stalled_ticks, self.recovery_ticks) = (0, self.recovery_ticks.saturating_sub(1));
        }
    }

    pub(super) fn health(&self) -> DiskHealth {
        match (self.stalled_ticks, self.recovery_ticks) {
            (0, 0) => DiskHealth::Responsive,
            (0, _) => DiskHealth::Recovered,
            _ => DiskHealth::Stalled,
        }
    }

    /// The ticks since the current stall was detected; 0 if there is none.
    pub(super) fn stalled_ticks(&self) -> u32 {
        self.stalled_ticks
    }
}

fn record_metric(health: DiskHealth) {
    metrics::gauge!("bbq_disk_stalled").set(f64::from(u8::from(health == DiskHealth::Stalled)));
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The health after `ticks` more ticks with the same progress.
    fn after(detector: &mut StallDetector, ticks: u32, progress: DiskProgress) -> DiskHealth {
        (0..ticks).for_each(|_| detector.tick(progress));
        detector.health()
    }

    fn journal(progress: u64) -> DiskProgress {
        DiskProgress { journal: Some(progress), ..DiskProgress::default() }
    }

    #[test]
    fn a_slow_or_idle_disk_is_not_stalled() {
        let mut detector = StallDetector::new();
        for durable_index in 0..10 {
            assert_eq!(after(&mut detector, STALL_TICKS, journal(durable_index)), DiskHealth::Responsive);
        }
        assert_eq!(after(&mut detector, 1000, DiskProgress::default()), DiskHealth::Responsive);
    }

    #[test]
    fn a_disk_that_is_always_slow_gets_more_time_and_one_that_was_slow_once_does_not() {
        for (syncs, ticks_max) in [([0, 20], STALL_TICKS), ([20, 20], 80), ([999, 999], STALL_TICKS_MAX)] {
            let mut detector = StallDetector::new();
            for ticks in syncs {
                detector.record_sync(ticks);
            }
            assert_eq!(after(&mut detector, ticks_max, journal(1)), DiskHealth::Responsive);
            assert_eq!(after(&mut detector, 1, journal(1)), DiskHealth::Stalled);
        }
    }

    #[test]
    fn a_stall_ends_with_the_first_progress_and_is_remembered_for_a_while() {
        let mut detector = StallDetector::new();
        assert_eq!(after(&mut detector, STALL_TICKS + 1, journal(1)), DiskHealth::Stalled);
        assert_eq!(after(&mut detector, 1, journal(2)), DiskHealth::Recovered);
        assert_eq!(after(&mut detector, RECOVERY_TICKS - 2, DiskProgress::default()), DiskHealth::Recovered);
        assert_eq!(after(&mut detector, 1, DiskProgress::default()), DiskHealth::Responsive);
    }

    #[test]
    fn a_checkpoint_gets_more_time_while_nobody_waits_for_it() {
        let mut detector = StallDetector::new();
        let checkpoint = DiskProgress { checkpoint: Some(1), ..DiskProgress::default() };
        assert_eq!(after(&mut detector, 100, checkpoint), DiskHealth::Responsive);
        let blocking = DiskProgress { is_checkpoint_blocking: true, ..checkpoint };
        assert_eq!(after(&mut detector, 1, blocking), DiskHealth::Stalled);
    }
}
