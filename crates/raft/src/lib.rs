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

mod clocks;
mod config;
mod config_store;
mod consistency;
mod driver;
mod election;
mod entry;
mod error;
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
mod upgrade;
mod voters;
mod worker;

pub use clocks::AgreedClock;
pub use config::{ClusterConfig, ConfChange, Node, Role};
pub use config_store::force_new_cluster;
pub use consistency::{Inconsistency, StateChecksum};
pub use driver::{DriverEvent, RaftDriver, StatePublishers};
pub use driver::{Mailbox, NodeCommand, Transport};
pub use error::{ProposeError, RaftError};
pub use flow::{INFLIGHT_APPENDS_MAX, ReplicationLimits};
pub use message::{Countdown, NodeReport, RaftMessage, Version};
pub use node::{RaftNode, RaftOptions};
pub use peers::SyncState;
pub use salvage::{Salvage, first_failing_entry, save_state, verify_checkpoint};
pub use stall::DiskHealth;
pub use status::record_absence;
pub use status::{ClusterStatus, NodeStatus};
pub use upgrade::{SavedCountdown, UpgradeSettings, UpgradeStatus};
pub use voters::{HandoverReason, PeerDiskSpace};
