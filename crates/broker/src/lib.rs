//! The broker: a single task that owns the engine and the store, and turns calls into log entries.
//!
//! Calls enter through a [`Handle`], and wait in the `inbox`. The `task` passes them to the `coordinator`, which decides
//! without I/O and fills a `batch` by applying commands to the `state`. The task appends the batch as one log
//! entry and fills the next one while the first is being committed, which amounts to group commit. The
//! features are in `publish`, `dispatch`, `leases`, `jobs`, `paging`, `cron`, `admin`, `maintenance` and `stats`.
//! Each feature declares its own requests and their types; see `request`. `waiting` has the calls that cannot run yet.
//! In a cluster, `node` runs a broker whenever this node is the leader.
//!
//! Invariants:
//! - No response or delivery is sent before its entry is committed. The one exception is the response to a
//!   publish to a BUFFERED queue on a standalone node, which waits only for `write(2)`.
//! - The task does not block on the disk, except in a cluster to replay the log after a truncation.
//!
//! Terms: a message is *tracked* while the engine has a delivery state for it (leased, requeued,
//! delayed or dead); *untracked* messages are only counted. A *hot* message is in the memtable, a *cold* one
//! only on disk. An *epoch* is the lifetime of one broker: it changes with every restart or election. A
//! *sub-queue* holds the messages of one queue that have the same priority, and its *cursor* is the position
//! from which all messages are untracked. A *lane* holds tracked messages in delivery order. A *caller* is a client,
//! identified by the name of its access token.
//! Its *fair share* of calls is at most as much as remains free. Stored state is shared out by namespace, in
//! `accounts`. A *step* is one iteration of the task's
//! event loop, and fills at most one log entry.

mod accounts;
mod admin;
mod batch;
mod bodies;
mod call;
mod clock;
mod coordinator;
mod cron;
mod dispatch;
mod error;
mod events;
mod fair_queue;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod handle;
mod in_flight;
mod inbox;
mod jobs;
mod leases;
mod limits;
mod maintenance;
mod node;
mod overflow;
mod paging;
mod publish;
mod reads;
mod request;
mod settings;
mod state;
mod stats;
mod status;
mod task;
mod waiting;
mod waits;

pub use accounts::{Capacity, Exceeded, Limit, LoneNamespace, Pool};
pub use admin::consumers::{ConsumerPosition, ConsumerView};
pub use admin::explain::{ExplainTarget, RouteExplanation};
pub use admin::explanation::Explanation;
pub use admin::holds::{HoldChange, HoldView, PauseChange};
pub use admin::peek::types::{LeaseView, MessageState, PeekedMessage, Waiting};
pub use admin::topics::{NamedBinding, TopicView};
pub use admin::types::{
    IfReplaced, MessageMove, MoveResult, NewQueue, Patch, SelectedMessage, TargetFull, UpdatedQueue,
};
pub use bbq_engine::{AttemptEnd, Depth};
pub use bbq_raft::replica::RecoveryError;
pub use bbq_store::{Backup, LogKey};
pub use bbq_types::Credit;
pub use bbq_types::Disconnect;
pub use call::{IfMissing, Page, PageRequest, Precondition, RunMode};
pub use clock::{ClockView, WallClock, wall as wall_clock};
pub use cron::{CronSchedule, MissedPolicy, NamedSchedule, ScheduleSpec, Timetable, TimetableError};
pub use dispatch::delivery::{
    DELIVERY_OVERHEAD, Delivery, LeaseGuard, RESPONSE_BYTES_MAX, SendPermit, Subscription, SubscriptionEvent,
};
pub use dispatch::heartbeat::{Heartbeat, HeartbeatResult};
pub use dispatch::progress::ResponseNumber;
pub use dispatch::types::{
    ConsumerOptions, FailedReceipt, Receipts, Results, Settlement, WorkerState, WorkerStatus,
};
pub use dispatch::unsent::UnsentCounters;
pub use error::{BrokerError, Stopped};
pub use handle::Handle;
pub use jobs::status::{JobState, JobStatus};
pub use jobs::watchers::{Changed, WaitFor};
pub use jobs::{Cancellation, JobRef};
pub use maintenance::attributes::{
    DeadLetterAttributes, attribute_value as attribute, dead_letter_attribute, dead_letter_source,
};
pub use maintenance::stalled::StallReason;
pub use node::{ExitRole, Leadership, NodeError, NodeHandle, NodeTask};
pub use publish::types::{AfterRefusal, Part, PartResult, Refusal, Routed, Submission, Target, TopicResult};
pub use reads::REPAIR_WAIT_MAX;
pub use settings::BrokerSettings;
pub use stats::activity::Activity;
pub use stats::history::{HISTORY_INTERVAL, HistoryPoint, StatsHistory};
pub use stats::queue_view::{CircuitView, HoldCounts, QueueView};
pub use stats::removals::{Dropped, RemovalReason};
pub use stats::snapshots::{QueueMetrics, Stats, StatsRow, Watch};
pub use task::{Broker, refresh_oldest_message_times, start, start_with_clock};

#[cfg(test)]
mod tests;
