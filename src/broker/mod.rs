//! The broker: one task owns the engine and the store, and turns calls into journal entries.
//!
//! It drains its inbox into a batch, lets the engine apply it, hands the entry to the journal, and keeps everything
//! that came of it until the journal says that the entry is durable. While one entry is being synced the next one
//! fills, so batches form by themselves.
//!
//! This folder waits: for calls, the journal, other nodes and the clock. [`leader`](crate::leader) decides. Begin with `task`.
//!
//! It never waits for the disk. In a cluster there are exceptions: votes, old entries for other nodes, and the replay after a cut.
//!
//! No reply leaves before its entry is durable. On a single node, the confirm of a BUFFERED queue waits for write(2) only.

mod ages;
mod clock;
#[cfg(feature = "fuzzing")]
pub(crate) mod fuzzing;
mod handle;
mod node;
mod queue_metrics;
mod reads;
mod recovery;
mod subscription;
mod task;
mod watch;

pub use ages::read_ages;
pub use bbq_engine::Depth;
pub use bbq_store::Backup;
pub use bbq_types::Credit;
pub use clock::{ClockView, Wall, wall as wall_clock};
pub use handle::Handle;
pub use node::{ExitRole, Leadership, NodeError, NodeHandle, NodeTask};
pub use queue_metrics::QueueMetrics;
pub use recovery::{start, start_by};
pub use subscription::{Handout, Subscription};
pub use task::Broker;
pub use watch::{Stats, Watch};

pub(crate) use crate::leader::attributes::value as attribute;
pub use crate::leader::calls::error::{BrokerError, Stopped};
pub use crate::leader::calls::obstacle::{Asked, Obstacle};
pub use crate::leader::calls::parcel::{ANSWER_BYTES, DELIVERY_OVERHEAD, Delivery};
pub use crate::leader::calls::publish_call::{
    Part, PartResult, Receipts, Routed, Submission, Target, TopicResult,
};
pub use crate::leader::calls::request::{
    Chosen, LeaseView, MessageState, MoveResult, NamedBinding, Page, Patch, Peeked, QueueView,
    RefusedReceipt, Relocation, RunMode, Settlement, SubscriptionEvent, Terms, TopicView, Window,
};
pub use crate::leader::core::stats::{Activity, StatsRow};
pub use crate::leader::settings::BrokerSettings;
pub(crate) use crate::leader::upkeep::dead_letters::came_from;
pub use crate::raft::replica::RecoveryError;

#[cfg(test)]
mod tests;
