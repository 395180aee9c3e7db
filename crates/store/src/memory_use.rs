//! The memory that a checkpoint's state takes once it is loaded. A start reads it first, and so can refuse a
//! state that would get the process killed.
//!
//! ```text
//! | bytes of the state u64 | budget u64 |      the row `memory` of the tree `meta`
//! ```
//!
//! Invariant: a directory always starts with the budget that it last ran with, and with any larger one.

use bbq_types::MemoryBudget;

use crate::encoding::{Input, Malformed};
use crate::error::{OpenError, ReadError};
use crate::state::StateDb;

/// How many times its share the state may take at a start. The excess comes out of the other shares, and the
/// server refuses what would add to it until consumers have worked it off.
const SHARES_MAX: u64 = 2;

/// The size of the state in memory, and the budget of the server that held it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryUse {
    /// In bytes: the queues, tracked messages and everything else that is resident.
    pub state_bytes: u64,
    pub budget: MemoryBudget,
}

impl MemoryUse {
    pub(crate) const KEY: &[u8] = b"memory";

    /// Whether a server with `budget` can load this state.
    #[must_use]
    pub fn fits(self, budget: MemoryBudget) -> bool {
        budget >= self.budget || self.state_bytes / SHARES_MAX <= budget.state()
    }

    /// # Errors
    /// [`OpenError::Memory`] unless the state [fits](Self::fits).
    pub(crate) fn ensure_fits(self, budget: MemoryBudget) -> Result<(), OpenError> {
        let Self { state_bytes, .. } = self;
        let needed = MemoryBudget::for_state(state_bytes).min(self.budget);
        if self.fits(budget) { Ok(()) } else { Err(OpenError::Memory { state_bytes, budget, needed }) }
    }

    pub(crate) fn read(state: &StateDb) -> Result<Option<Self>, ReadError> {
        let decoded = state.meta.get(Self::KEY)?.map(|row| Self::decode(&row)).transpose();
        decoded.map_err(|malformed| ReadError::Damaged(format!("meta: {malformed}")))
    }

    pub(crate) fn encode(self) -> Vec<u8> {
        [self.state_bytes, self.budget.total()].map(u64::to_be_bytes).concat()
    }

    fn decode(row: &[u8]) -> Result<Self, Malformed> {
        let mut input = Input::new(row);
        let decoded = Self { state_bytes: input.u64()?, budget: MemoryBudget::new(input.u64()?) };
        input.finish()?;
        Ok(decoded)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_matches_golden_bytes_and_round_trips() {
        let memory_use = MemoryUse { state_bytes: 0x0102, budget: MemoryBudget::new(1 << 32) };
        assert_eq!(memory_use.encode(), [0, 0, 0, 0, 0, 0, 1, 2, 0, 0, 0, 1, 0, 0, 0, 0]);
        assert_eq!(MemoryUse::decode(&memory_use.encode()), Ok(memory_use));
    }

    #[test]
    fn the_needed_budget_and_the_previous_one_both_suffice() {
        for previous in [256 << 20, 64 << 30].map(MemoryBudget::new) {
            let memory_use = MemoryUse { state_bytes: 200 << 20, budget: previous };
            let Err(OpenError::Memory { needed, .. }) = memory_use.ensure_fits(MemoryBudget::MIN) else {
                panic!("200 MiB fit into 128 MiB");
            };
            assert!(memory_use.fits(needed) && memory_use.fits(previous));
            assert!(needed <= previous.min(MemoryBudget::new(2 << 30)));
        }
    }
}
