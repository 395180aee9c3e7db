//! Everything around Raft that a cluster needs: connections between nodes, joining, snapshots, and
//! forwarding calls to the leader. Consensus itself is in [`raft`](bbq_raft).
//!
//! Begin with `handle`, which defines [`Cluster`], and `supervisor`, which runs the local node. Clients' calls
//! enter through `router`, and other nodes through `inbound`. `forming` and `admission` are the two sides of a join.

mod addresses;
mod admin;
mod admission;
mod countdown;
mod disconnects;
mod force_new;
mod forming;
mod forward;
mod gate;
mod handle;
mod handover;
mod identity;
mod inbound;
mod members;
mod open;
mod outage;
mod peer_log;
mod peers;
mod query;
mod repair;
mod rotation;
mod route;
mod router;
mod secret;
mod snapshot;
mod supervisor;
mod trust;
mod values;

pub use admin::ClusterAdmin;
pub use force_new::{ForcedCluster, force_new_cluster};
pub use forming::{Formed, form};
pub use handle::{BuildStack, Cluster, Hooks, OnAddresses, profile_url};
pub use identity::{FIRST_NODE_ID, IDENTITY_ADVICE, NodeIdentity};
pub(crate) use open::is_damage;
pub use open::{NodeContext, StartedNode};
pub use peers::PeerConnections;
pub use repair::{Cause, Startup, start};
pub use rotation::follow_authority;
pub use route::{Route, Stack};
pub use router::Router;
