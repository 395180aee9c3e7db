//! Counts per caller the published data that is in no checkpoint yet.
//! That data takes memory, so a caller may use no more than it leaves free for others.

use std::collections::HashMap;
use std::sync::Arc;

use super::CallerName;

/// Bytes by caller.
#[derive(Debug, Default)]
pub(crate) struct MemtableUsage {
    /// Published since the latest checkpoint began.
    active: HashMap<CallerName, u64>,
    /// Published before that. Forgotten when it ends.
    frozen: HashMap<CallerName, u64>,
}

impl MemtableUsage {
    pub(crate) fn add(&mut self, caller: &CallerName, bytes: u64) {
        if let Some(known) = self.active.get_mut(caller) {
            *known += bytes;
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
