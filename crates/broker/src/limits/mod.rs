//! The resources that are shared out by caller: calls in the inbox, reads, and the memtable. Stored state is
//! shared out by namespace; see `accounts`.

mod coalesce;

use std::collections::HashMap;
use std::sync::Arc;

pub(crate) use bbq_limits::{Closed, FairSemaphore, Permit};
pub(crate) use coalesce::Coalescer;

/// The name of a caller's token. Tokens with the same name share their limits.
pub(crate) type CallerName = Arc<str>;

/// The bytes that each caller has published and that are still in the memtable.
#[derive(Debug, Default)]
pub(crate) struct MemtableUsage {
    /// The bytes published since the latest checkpoint began.
    active: HashMap<CallerName, u64>,
    /// The bytes published before the running checkpoint began. Cleared when that checkpoint ends.
    frozen: HashMap<CallerName, u64>,
}

impl MemtableUsage {
    pub(crate) fn add(&mut self, caller: &CallerName, bytes: u64) {
        if let Some(total) = self.active.get_mut(caller) {
            *total += bytes;
        } else if bytes > 0 {
            self.active.insert(Arc::clone(caller), bytes);
        }
    }

    pub(crate) fn held_by(&self, caller: &CallerName) -> u64 {
        [&self.active, &self.frozen].into_iter().filter_map(|bytes| bytes.get(caller)).sum()
    }

    pub(crate) fn begin_checkpoint(&mut self) {
        self.frozen = std::mem::take(&mut self.active);
    }

    pub(crate) fn end_checkpoint(&mut self) {
        self.frozen.clear();
    }
}
