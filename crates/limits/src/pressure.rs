//! The process's real memory use, compared with its budget.
//!
//! The shares of the budget rest on estimates. This is the check of last resort: while the measured use is
//! close to the budget, the server refuses publishes, so that consumers can free memory. It also refuses
//! further connections and consumers to the callers that have many.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bbq_types::MemoryBudget;

/// The part of the budget for what the measurement leaves out: the program's code, and the kernel's buffers.
const UNMEASURED_BYTES: u64 = 24 << 20;
/// The divisor that gives the part of the budget left for the requests that were already admitted.
const HEADROOM_DIVISOR: u64 = 12;

/// The latest measurement of the memory in use. Clones share it.
#[derive(Clone, Debug)]
pub struct MemoryPressure {
    used: Arc<AtomicU64>,
    budget: MemoryBudget,
}

/// The memory in use is too close to the budget for further publishes. Both amounts are in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryLow {
    pub used: u64,
    pub budget: u64,
}

impl MemoryPressure {
    #[must_use]
    pub fn new(budget: MemoryBudget) -> Self {
        Self { used: Arc::default(), budget }
    }

    /// Records the size of the process's heap and stacks, in bytes.
    pub fn record(&self, anonymous_bytes: u64) {
        self.used.store(anonymous_bytes.saturating_add(UNMEASURED_BYTES), Ordering::Relaxed);
    }

    /// # Errors
    /// If publishes must be refused.
    pub fn check(&self) -> Result<(), MemoryLow> {
        let used = self.used.load(Ordering::Relaxed);
        let budget = self.budget.total();
        if used > budget - budget / HEADROOM_DIVISOR { Err(MemoryLow { used, budget }) } else { Ok(()) }
    }
}
