//! Bounds the log entries that have been appended, and are not yet both durable and committed.
//!
//! The broker appends an entry as soon as it has work, so that a call which arrives during an fsync is in the next
//! one. Only memory limits how far it runs ahead of the disk and of the followers. A limit on the number of entries
//! would make calls miss an fsync, because a slow disk collects many small entries.
//!
//! Invariant: with nothing in flight, an entry of any size is admitted.

use std::collections::VecDeque;

/// The memory that each entry in flight holds.
pub(crate) struct InFlight {
    /// Log indexes with their bytes, oldest first.
    entries: VecDeque<(u64, usize)>,
    bytes: usize,
    bytes_max: usize,
}

impl InFlight {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self { entries: VecDeque::new(), bytes: 0, bytes_max }
    }

    /// Counts `bytes` until the entry at `index` is released. Indexes must not decrease.
    pub(crate) fn add(&mut self, index: u64, bytes: usize) {
        self.bytes += bytes;
        match self.entries.back_mut() {
            Some((last_index, last_bytes)) if *last_index == index => *last_bytes += bytes,
            Some(_) | None => self.entries.push_back((index, bytes)),
        }
    }

    /// Stops counting the entries up to `stable_index`.
    pub(crate) fn release(&mut self, stable_index: u64) {
        while let Some((_, bytes)) = self.entries.pop_front_if(|(index, _)| *index <= stable_index) {
            self.bytes -= bytes;
        }
    }

    /// Whether no further entry may be begun.
    pub(crate) fn is_full(&self) -> bool {
        self.bytes >= self.bytes_max
    }
}
