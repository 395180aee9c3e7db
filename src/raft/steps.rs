//! By what the log and the replica differ. A leader's replica has an entry first, that of the others has it later.

use std::collections::VecDeque;

use bbq_types::LogId;
use raft::eraftpb::Entry;

use super::{RaftError, log};
use crate::raft::replica::Replica;

#[derive(Default)]
pub(super) struct ApplyQueue {
    /// Entries that the leader appended to the replica, and that the log does not have yet.
    ahead: VecDeque<LogId>,
    /// Entries that the log has, and the replica will have once its state is built anew.
    behind: VecDeque<Entry>,
}

impl ApplyQueue {
    /// The replica has an entry that the log will have next.
    pub(super) fn lead(&mut self, id: LogId) {
        self.ahead.push_back(id);
    }

    /// Whether the replica has all that the log has.
    pub(super) fn are_done(&self) -> bool {
        self.behind.is_empty()
    }

    /// Leaves out the entries that the replica has already.
    pub(super) fn missing(&mut self, entries: Vec<Entry>) -> Vec<Entry> {
        let is_own = |entry: &Entry| self.ahead.pop_front_if(|own| *own == log::id(entry)).is_some();
        entries.into_iter().skip_while(is_own).collect()
    }

    /// The log goes on with these, whatever was in their place.
    pub(super) fn replace(&mut self, entries: Vec<Entry>) {
        if let Some(first) = entries.first() {
            self.ahead.clear();
            self.behind.retain(|entry| entry.index < first.index);
        }
        self.behind.extend(entries);
    }

    /// Lets the replica have what is in the log.
    pub(super) fn follow(&mut self, replica: &mut Replica) -> Result<(), RaftError> {
        while replica.is_ready()
            && let Some(entry) = self.behind.pop_front()
        {
            let id = log::id(&entry);
            replica
                .apply_and_append(id, &log::payload(&entry))
                .map_err(|error| RaftError::Entry { id, error })?;
        }
        Ok(())
    }
}
