//! Replication with Raft, built on the `raft` crate (raft-rs). The store's write-ahead log, called the
//! journal, serves as the Raft log.
//!
//! [`RaftNode`] is the deterministic core, with no task, clock or network. `RaftDriver` connects it to tokio.
//! [`Replica`](replica::Replica) is the replicated state machine with its storage.
//!
//! Unlike in the Raft paper (Ongaro and Ousterhout, 2014; "§" refers to its sections), entries are applied
//! when they are appended, before they are committed. The commit index only decides which responses may be
//! sent and what a checkpoint may contain. If a new leader overwrites uncommitted entries, the node truncates
//! its journal and rebuilds its state from the last checkpoint.

mod abstention;
mod clocks;
mod config;
mod config_store;
mod driver;
mod election;
mod fetch;
mod flow;
mod log;
mod logger;
mod message;
mod node;
mod peers;
mod pending;
pub mod replica;
mod salvage;
mod stall;
mod state_writer;
mod status;
mod tokens;
mod voters;
mod worker;

use std::io;

use bbq_types::LogId;
pub use clocks::AgreedClock;
pub use config::{ClusterConfig, ConfChange, Invitation, InvitationChange, Node, Role};
pub use config_store::force_new_cluster;
pub use driver::{DriverEvent, RaftDriver, StatePublishers};
pub use driver::{Mailbox, NodeCommand, Transport};
pub use flow::ReplicationLimits;
pub use message::{NodeReport, RaftMessage, Version};
pub use node::RaftNode;
pub use peers::SyncState;
pub use salvage::{Salvage, first_failing_entry, save_state};
pub use stall::DiskHealth;
pub use status::record_absence;
pub use status::{ClusterStatus, NodeStatus};
pub use voters::PeerDiskSpace;

use crate::replica::RecoveryError;

const _: () = assert!(
    bbq_store::FORMAT == 16,
    "nodes exchange entries and snapshots in the store's format: raise the version in the nodes' ALPN names too"
);

/// The parameters of a [`RaftNode`].
#[derive(Clone, Debug)]
pub struct RaftOptions {
    /// This node's id, starting at 1.
    pub id: u64,
    /// The configuration to use if none is stored yet.
    pub initial_config: ClusterConfig,
    /// Seeds the randomized election timeout. The seed must differ between nodes.
    pub seed: u64,
}

/// An error after which the [`RaftNode`] must not be used again.
#[derive(Debug, thiserror::Error)]
pub enum RaftError {
    /// The vote or the cluster configuration could not be read or written.
    #[error("cannot access the stored vote or cluster configuration: {0}")]
    Disk(io::Error),
    /// Reading entries from the journal failed.
    #[error("cannot read old entries of the journal: {0}")]
    Unreadable(io::Error),
    /// An entry could not be applied, usually because a newer binary wrote it.
    #[error("cannot apply the leader's entry {id}: {error}; check the versions in `bbq cluster status`")]
    Entry { id: LogId, error: io::Error },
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
    /// Whether this node's files do not verify or do not agree, as opposed to a failure of the machine.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Disk(error) => error.kind() == io::ErrorKind::InvalidData,
            Self::Recovery(error) => error.is_damage(),
            Self::Unreadable(_) | Self::LostEntries { .. } | Self::StaleConfig { .. } => true,
            Self::Entry { .. } | Self::Append(_) | Self::ConflictingCommit { .. } | Self::Library(_) => false,
        }
    }
}

/// Why a [`ConfChange`] was not accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    #[error("this node is not the leader")]
    NotLeader,
    #[error("another membership change is in progress; try again in a moment")]
    Pending,
    #[error("the node was removed, or its join token was used or revoked")]
    Outdated,
}
