//! Tells the rest of the server which access tokens are committed.
//!
//! The engine applies an entry before it is committed, so it may hold a change that a new leader overwrites.
//! Authentication must not act on such a change, because a stream that a revocation has ended stays ended.
//!
//! Invariant: only committed rows are published.

use bbq_types::RowTable;
use tokio::sync::watch;

pub(crate) struct CommittedTokens {
    sender: watch::Sender<RowTable>,
    /// The engine's rows at the last call of [`Self::observe`].
    observed: RowTable,
    /// The index that must be committed before `observed` is published; `None` once it has been.
    publish_at: Option<u64>,
}

impl CommittedTokens {
    /// Starts with the rows of a checkpoint, which holds only committed changes.
    pub(super) fn new(rows: RowTable) -> Self {
        Self { sender: watch::Sender::new(rows.clone()), observed: rows, publish_at: None }
    }

    pub(super) fn sender(&self) -> &watch::Sender<RowTable> {
        &self.sender
    }

    /// Notes that the engine holds `rows` after entry `last_index`, and publishes them once that entry is
    /// committed. Costs one pointer comparison if nothing has changed.
    pub(super) fn observe(&mut self, rows: &RowTable, last_index: u64, commit_index: u64) {
        if !rows.is_clone_of(&self.observed) {
            (self.observed, self.publish_at) = (rows.clone(), Some(last_index));
        }
        if self.publish_at.take_if(|index| *index <= commit_index).is_some() {
            self.sender.send_replace(self.observed.clone());
        }
    }
}
