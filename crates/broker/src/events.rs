//! Internal events that wake the broker task.

use bbq_types::{Disconnect, LeaseOwnerId};
use tokio::sync::oneshot;

use crate::error::Stopped;

/// An event for the broker task.
///
/// Events are sent from `Drop` and cannot be refused, so their channel is unbounded; each consumer and each
/// read has only a few outstanding. An event can overtake a request that was sent before it.
pub(crate) enum BrokerEvent {
    /// A stream ended, or a Receive call ended before its response was sent.
    Disconnected(LeaseOwnerId, Disconnect),
    /// A consumer that had reached its limit of unsent deliveries has sent some.
    Sent(LeaseOwnerId),
    /// A background read has ended, or has begun to wait for a repair. Unless it failed, its `Pending` says which.
    ReadFinished(Result<(), Stopped>),
    /// Close all consumers and refuse new ones.
    Drain(oneshot::Sender<()>),
    /// Finish pending work, take a last checkpoint, and exit.
    Stop,
}
