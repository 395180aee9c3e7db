//! Progress: tells the checkpoint thread how far the journal is on disk, and up to where nothing can be cut off.
//!
//! Once failed, for ever failed.

use std::sync::Arc;

use tokio::sync::watch;

use super::segment::SegmentName;

#[derive(Debug, Default)]
struct ProgressState {
    durable: u64,
    /// Up to which entry nothing will be cut off any more; `None` if that is so of all that is durable.
    committed: Option<u64>,
    /// How often it was cut off.
    cuts: u64,
    /// The last segment whose name is on disk.
    newest: SegmentName,
    /// Nothing more will come.
    ended: bool,
    failed: bool,
}

/// Shared by the journal's owner, its thread, which moves it, and the checkpoint thread, which waits for it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Progress(Arc<watch::Sender<ProgressState>>);

impl Progress {
    pub(super) fn starting_at(durable: u64, newest: SegmentName) -> Self {
        let progress = Self::default();
        progress.0.send_modify(|state| {
            state.durable = durable;
            state.newest = newest;
        });
        progress
    }

    /// A segment is on disk, and so is its name.
    pub(super) fn began(&self, newest: SegmentName) {
        self.0.send_modify(|state| state.newest = newest);
    }

    /// The last segment that is on disk by name.
    pub(crate) fn newest(&self) -> SegmentName {
        self.0.borrow().newest
    }

    /// Entries up to this one are on disk. Says nothing if the journal was cut off since the one who says so heard of it last.
    pub(super) fn reach(&self, durable: u64, cuts: u64) {
        self.0.send_modify(|state| {
            if cuts == state.cuts {
                state.durable = durable;
            }
        });
    }

    /// Entries up to this one can't be cut off any more. From the first call on, others don't count, durable or not.
    pub(super) fn commit(&self, committed: u64) {
        self.0.send_modify(|state| state.committed = state.committed.max(Some(committed)));
    }

    /// Whether others say what can't be cut off any more.
    pub(crate) fn is_shared(&self) -> bool {
        self.0.borrow().committed.is_some()
    }

    /// Records that the entries after `last` were cut off.
    pub(super) fn cut(&self, last: u64) {
        self.0.send_modify(|state| {
            state.cuts += 1;
            state.durable = state.durable.min(last);
        });
    }

    /// How often it was cut off.
    pub(crate) fn cuts(&self) -> u64 {
        self.0.borrow().cuts
    }

    pub(super) fn end(&self) {
        self.0.send_modify(|state| state.ended = true);
    }

    pub(crate) fn fail(&self) {
        self.0.send_modify(|state| state.failed = true);
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.0.borrow().failed
    }

    /// Waits until entry `index` is on disk and can't be cut off; false if that will never be, or if the journal was cut off since there
    /// had been so many cuts: then it may be another entry. Cancel safe.
    pub(crate) async fn wait(&self, index: u64, cuts: u64) -> bool {
        let mut states = self.0.subscribe();
        let is_there = |state: &ProgressState| {
            state.durable >= index && state.committed.is_none_or(|committed| committed >= index)
        };
        let is_over = |state: &ProgressState| state.cuts != cuts || state.failed || state.ended;
        let reached = states.wait_for(|state| is_there(state) || is_over(state)).await;
        reached.is_ok_and(|state| !state.failed && state.cuts == cuts && is_there(&state))
    }
}
