//! The errors of a Raft node, and which of them mean that its data needs a repair.

use std::io;

use bbq_types::{LogId, UnsupportedVersion};

use crate::replica::RecoveryError;

/// An error after which the [`RaftNode`](crate::RaftNode) must not be used again.
#[derive(Debug, thiserror::Error)]
pub enum RaftError {
    /// The vote or the cluster configuration could not be read or written.
    #[error("cannot access the stored vote or cluster configuration: {0}")]
    Disk(io::Error),
    /// Reading entries from the journal failed.
    #[error("cannot read old entries of the journal: {0}")]
    Unreadable(io::Error),
    /// An entry could not be applied.
    #[error("cannot apply the leader's entry {id}: {error}; check the versions in `bbq cluster status`")]
    Entry { id: LogId, error: io::Error },
    /// The leader's entry raises the cluster version beyond this binary's. It was neither applied nor appended.
    #[error(transparent)]
    Version(UnsupportedVersion),
    /// A standalone node could not append an entry.
    #[error(transparent)]
    Append(io::Error),
    /// The state could not be rebuilt after a truncation.
    #[error(transparent)]
    Recovery(#[from] RecoveryError),
    /// This node's log ends at index `last`, although it had acknowledged entries up to `acknowledged`.
    #[error("this node acknowledged entry {acknowledged}, but its journal ends at entry {last}")]
    LostEntries { acknowledged: u64, last: u64 },
    /// The stored configuration lacks a change that the checkpoint covers.
    #[error("the stored cluster configuration is that of entry {stored}, but entry {required} changed it")]
    StaleConfig { stored: u64, required: u64 },
    /// The leader has a different entry at an index that this node knows to be committed.
    #[error(
        "entry {committed} was committed, but the leader has a different entry at that index: another \
         node lost acknowledged entries (was its data directory restored from an old copy?). This node \
         has all entries up to {last}"
    )]
    ConflictingCommit { committed: LogId, last: u64 },
    #[error("raft: {0}")]
    Library(#[from] raft::Error),
}

impl RaftError {
    /// Classifies the error with which the replica has refused the leader's entry `id`.
    pub(super) fn from_refused_entry(id: LogId, error: io::Error) -> Self {
        match error.downcast::<UnsupportedVersion>() {
            Ok(unsupported) => Self::Version(unsupported),
            Err(error) => Self::Entry { id, error },
        }
    }

    /// Whether this node's files do not verify or do not agree, as opposed to a failure of the machine.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Disk(error) => error.kind() == io::ErrorKind::InvalidData,
            Self::Recovery(error) => error.is_damage(),
            Self::Unreadable(_) | Self::LostEntries { .. } | Self::StaleConfig { .. } => true,
            Self::Entry { .. }
            | Self::Version(_)
            | Self::Append(_)
            | Self::ConflictingCommit { .. }
            | Self::Library(_) => false,
        }
    }
}

/// Why a [`ConfChange`](crate::ConfChange) was not accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    #[error("this node is not the leader")]
    NotLeader,
    #[error("another membership change is in progress; try again in a moment")]
    Pending,
    #[error("the node was removed")]
    Outdated,
}
