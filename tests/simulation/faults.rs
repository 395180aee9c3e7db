//! Decides from the seed which disk errors and wall clock jumps an incarnation gets.
//!
//! It has its own random number generator, so changing the faults does not change the rest of a seed's run.

use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use super::clocks::Jump;
use super::disk::{ErrorKind, ErrorPlan, Op, SimDisk};

/// The operations that can fail.
const ALL: [Op; 10] = [
    Op::Create,
    Op::Remove,
    Op::SyncDirectory,
    Op::Write,
    Op::SyncData,
    Op::SyncAll,
    Op::Resize,
    Op::Change,
    Op::Flush,
    Op::Persist,
];
/// A jump happens within 2^`JUMP_BITS` microseconds of the incarnation's start.
const JUMP_BITS: u32 = 22;

pub struct FaultPlan(SmallRng);

impl FaultPlan {
    pub fn of(seed: u64) -> Self {
        Self(SmallRng::seed_from_u64(!seed))
    }

    /// May plan an I/O error, for operations of type `of` if given. Returns whether it did. Errors on a
    /// backup's temporary file are planned independently.
    pub fn inject_error(&mut self, disk: &SimDisk, of: Option<Op>) -> bool {
        if self.0.random_ratio(1, 2) {
            let after = self.up_to(5) - 1;
            disk.inject_backup_error(after, self.error_kind());
        }
        // A planted bug that hides errors shows only after one, so its runs always get one.
        if of.is_none() && !self.0.random_ratio(1, 3) {
            return false;
        }
        let (of, at) = match (of, self.0.random_range(0..4)) {
            (Some(of), _) => (Some(of), self.up_to(6)),
            // These mostly hit during recovery.
            (None, 0) => (None, self.0.random_range(1..12)),
            (None, 1) => (None, self.up_to(10)),
            (None, _) => (Some(ALL[self.0.random_range(0..ALL.len())]), self.up_to(6)),
        };
        disk.inject_error(ErrorPlan {
            of,
            at,
            persistent: self.0.random_ratio(1, 3),
            error_kind: self.error_kind(),
        });
        true
    }

    /// A roughly log-uniform number from 1 to 2^(`bits` - 1).
    fn up_to(&mut self, bits: u32) -> u64 {
        let max = 1 << self.0.random_range(0..bits);
        self.0.random_range(1..=max)
    }

    fn error_kind(&mut self) -> ErrorKind {
        if self.0.random() { ErrorKind::Full } else { ErrorKind::Io }
    }

    /// Whether an incarnation has a light load, so that time passes between clock jumps.
    pub fn is_light(&mut self) -> bool {
        self.0.random_ratio(1, 6)
    }

    /// The clock jump before an incarnation, if any.
    pub fn jump_before(&mut self) -> Option<Jump> {
        self.0.random_ratio(1, 4).then(|| self.jump())
    }

    /// The clock jumps during an incarnation, in microseconds from its start.
    pub fn jumps_within(&mut self) -> Vec<(u64, Jump)> {
        let count = self.0.random_range(0..3);
        (0..count).map(|_| (self.up_to(JUMP_BITS).max(self.up_to(JUMP_BITS)), self.jump())).collect()
    }

    fn jump(&mut self) -> Jump {
        if self.0.random() { Jump::Ahead } else { Jump::Back }
    }

    /// Whether a disk error is followed only by the process exiting, without a power cut.
    pub fn exits_without_power_cut(&mut self) -> bool {
        self.0.random()
    }
}
