//! How far the journal is durable and committed, shared between the store's threads.
//!
//! Invariant: a wait ends when a thread fails or panics, when the journal closes, and when a truncation may have
//! replaced the awaited entry.

use std::sync::Arc;

use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::watch;

use super::segment::SegmentName;
use crate::event::StoreEvent;

#[derive(Debug, Default)]
struct ProgressState {
    durable: u64,
    /// The Raft commit index. `None` on a standalone node, where every durable entry is committed.
    committed: Option<u64>,
    truncations_requested: u64,
    /// The newest segment whose directory entry is durable.
    newest: SegmentName,
    /// Whether the `Journal` has been dropped.
    closed: bool,
    /// Whether the journal thread or the checkpoint thread has failed. This flag is never reset.
    failed: bool,
}

/// The journal's progress. The `Journal` handle and the journal thread update it, and the checkpoint thread
/// waits on it.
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

    /// Records that a new segment and its directory entry are durable.
    pub(super) fn set_newest_segment(&self, newest: SegmentName) {
        self.0.send_modify(|state| state.newest = newest);
    }

    pub(super) fn durable_index(&self) -> u64 {
        self.0.borrow().durable
    }

    pub(crate) fn newest_segment(&self) -> SegmentName {
        self.0.borrow().newest
    }

    /// Sets the durable index, unless a truncation that the writer has not yet processed makes it stale.
    pub(super) fn set_durable(&self, durable: u64, truncations_completed: u64) {
        self.0.send_modify(|state| {
            if truncations_completed == state.truncations_requested {
                state.durable = durable;
            }
        });
    }

    pub(super) fn commit(&self, committed: u64) {
        self.0.send_modify(|state| state.committed = state.committed.max(Some(committed)));
    }

    /// The commit index. Zero while it may refer to entries that replace those of a pending truncation.
    pub(super) fn committed(&self, truncations_completed: u64) -> u64 {
        let state = self.0.borrow();
        if truncations_completed == state.truncations_requested { state.committed.unwrap_or(0) } else { 0 }
    }

    /// Whether a commit index has ever been set, which means that the journal is a Raft log.
    pub(crate) fn is_replicated(&self) -> bool {
        self.0.borrow().committed.is_some()
    }

    /// Records that the entries after `last` are being removed.
    pub(super) fn truncate(&self, last: u64) {
        self.0.send_modify(|state| {
            state.truncations_requested += 1;
            state.durable = state.durable.min(last);
        });
    }

    pub(crate) fn truncations_requested(&self) -> u64 {
        self.0.borrow().truncations_requested
    }

    pub(super) fn close(&self) {
        self.0.send_modify(|state| state.closed = true);
    }

    pub(crate) fn fail(&self) {
        self.0.send_modify(|state| state.failed = true);
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.0.borrow().failed
    }

    /// Waits until entry `index` is durable and committed. Returns false if the journal fails or closes.
    /// Also returns false if the number of requested truncations differs from `expected_truncations`,
    /// because `index` may then refer to a different entry. Cancel safe.
    pub(crate) async fn wait(&self, index: u64, expected_truncations: u64) -> bool {
        let mut states = self.0.subscribe();
        let is_reached = |state: &ProgressState| {
            state.durable >= index && state.committed.is_none_or(|committed| committed >= index)
        };
        let is_cancelled = |state: &ProgressState| {
            state.truncations_requested != expected_truncations || state.failed || state.closed
        };
        let reached = states.wait_for(|state| is_reached(state) || is_cancelled(state)).await;
        reached.is_ok_and(|state| {
            !state.failed && state.truncations_requested == expected_truncations && is_reached(&state)
        })
    }
}

/// Reports a panic of a background thread as a failure, so that nothing waits for the thread forever.
pub(crate) struct PanicGuard {
    pub(crate) progress: Progress,
    pub(crate) events: UnboundedSender<StoreEvent>,
}

impl Drop for PanicGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.progress.fail();
            let name = std::thread::current().name().unwrap_or("store").to_owned();
            _ = self
                .events
                .send(StoreEvent::Failed { error: format!("thread {name} panicked; see standard error") });
        }
    }
}
