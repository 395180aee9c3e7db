//! Consensus: a replica that agrees with others on what happened.
//!
//! An entry is carried out where it is appended: by the leader before the others have it, by the others before it is agreed upon. That it
//! is *committed* decides two things only: what may leave, and what a checkpoint may take. If the others agree on something else, the
//! journal is cut off, and the state is built anew.
//!
//! It has no task, no clock and no network. Whoever owns a [`RaftNode`] says when time passes, hands it what the others and the store's
//! threads say, and sends its letters. The same calls in the same order do the same.

mod config;
mod config_store;
mod driver;
mod election;
mod force_new;
mod log;
mod message;
mod node;
mod outgoing;
mod peers;
pub mod replica;
mod status;
mod steps;
mod voters;

use std::io;

use bbq_types::LogId;
pub use config::{ClusterConfig, ConfChange, Node, Role};
pub(crate) use driver::{DriverEvent, RaftDriver, Watchers};
pub use driver::{Mailbox, NodeCommand, Transport};
pub use force_new::force_new_cluster;
pub use message::{NodeReport, RaftMessage};
pub use node::RaftNode;
pub use peers::SyncState;
pub use status::{ClusterStatus, NodeStatus};
pub(crate) use voters::PeerDiskSpace;

use crate::raft::replica::RecoveryError;

/// The newest entries that this program can carry out. Raise it with each command, setting or field that older programs don't know, and write
/// that only once [`ClusterConfig::level`] has come to it: until then a node of the cluster may still run an older program.
pub const FEATURE_VERSION: u32 = 3;

/// A node that takes part in consensus.
#[derive(Clone, Debug)]
pub struct RaftOptions {
    /// This node's number, from 1.
    pub id: u64,
    /// The charter to use as long as the journal has none.
    pub initial_config: ClusterConfig,
    /// Draws how long it waits for a leader. Nodes must not have the same.
    pub seed: u64,
    /// The newest entries that its program can carry out: [`FEATURE_VERSION`].
    pub feature_version: u32,
}

/// Why a member can't go on.
#[derive(Debug, thiserror::Error)]
pub enum RaftError {
    /// Its vote could not be written, or its journal not be read.
    #[error("cannot take part in elections: {0}")]
    Disk(io::Error),
    #[error(
        "cannot read old entries of the journal: {0}. Check the disk. If the node does not start again, remove it from the cluster \
         (`bbq cluster remove`), and let it join anew with an empty data directory"
    )]
    Unreadable(io::Error),
    /// The leader knows something that this program does not.
    #[error("cannot carry out entry {id} of the leader: {error}; update this node")]
    Entry { id: LogId, error: io::Error },
    /// The cluster has agreed on entries that this program does not know.
    #[error(
        "the cluster has entries of level {agreed}, and this program knows those up to {known}; update this node"
    )]
    UnsupportedVersion {
        /// The level that all other nodes know.
        agreed: u32,
        /// The level that this program knows.
        known: u32,
    },
    /// A standalone node could not append an entry.
    #[error(transparent)]
    Append(io::Error),
    /// Its state could not be built anew.
    #[error(transparent)]
    Recovery(#[from] RecoveryError),
    #[error(
        "this node had entry {confirmed} and has only {last}: its disk lost what it said was stored. Remove the node from the cluster \
         (`bbq cluster remove`), and let it join anew with an empty data directory"
    )]
    LostEntries {
        /// The entry that this node confirmed to the leader.
        confirmed: u64,
        /// The last entry that this node has.
        last: u64,
    },
    /// The leader has another entry in a place where this node knows what was agreed upon.
    #[error(
        "the cluster had agreed on entry {agreed}, and its leader has another one there: another node lost what it had confirmed (was an old \
         copy of its data directory put back?). This node still has everything up to entry {last}. To look at the messages in it, copy its \
         directory, let the copy go on alone (`bbq cluster force-new DIR`), and start a server with it"
    )]
    ConflictingCommit {
        /// The agreed entry, as this node has it.
        agreed: LogId,
        /// The last entry that it has.
        last: u64,
    },
    #[error("consensus: {0}")]
    Library(#[from] raft::Error),
}

/// Why a change of the members, or of what they share, can't be made now.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    #[error("this node does not lead the cluster")]
    NotLeader,
    #[error("another change of the cluster's members is under way; try again in a moment")]
    Pending,
}
