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

mod admin;
mod batch;
mod clock;
mod coordinator;
mod dispatch;
mod error;
mod events;
#[cfg(feature = "fuzzing")]
pub(crate) mod fuzzing;
mod gauges;
mod inbox;
mod leases;
mod maintenance;
mod node;
mod publish;
mod schedule;
mod settings;
mod state;
mod stats;
mod task;
mod types;
mod usage;

pub use admin::explain::{Asked, Obstacle};
pub use bbq_engine::Depth;
pub use bbq_store::Backup;
pub use bbq_types::Credit;
pub use clock::{ClockView, Wall, wall as wall_clock};
pub use dispatch::consumers::QueueConsumers;
pub use dispatch::delivery::{
    ANSWER_BYTES, DELIVERY_OVERHEAD, Delivery, LeaseGuard, Subscription, SubscriptionEvent, Unsent,
};
pub use dispatch::ring::{ConsumerRing, Selector};
pub use dispatch::{DispatchPass, MessageSource, PassLimits, plan_pass};
pub use error::{BrokerError, Stopped};
pub use inbox::Handle;
pub(crate) use maintenance::dead_letters::{attribute_value as attribute, dead_letter_source};
pub use node::{ExitRole, Leadership, NodeError, NodeHandle, NodeTask};
pub use settings::BrokerSettings;
pub use stats::{QueueMetrics, Stats, Watch};
pub use task::{Broker, read_ages, start, start_with_clock};
pub use types::{
    Chosen, ConsumerOptions, FailedReceipt, LeaseView, MessageState, MoveResult, NamedBinding, Page, Part,
    PartResult, Patch, PeekedMessage, QueueView, Receipts, Relocation, Routed, RunMode, Settlement,
    Submission, Target, TopicResult, TopicView, Window,
};
pub use usage::{Activity, StatsRow};

pub use crate::raft::replica::RecoveryError;

#[cfg(test)]
mod scripts;
#[cfg(test)]
mod tests;
