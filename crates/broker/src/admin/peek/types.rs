//! The arguments and results of the requests that inspect a queue's messages and leases.

use bbq_types::{
    DelayCause, DeliveryState, DeliveryStatus, Lease, Millis, Sequence, StoredMessage, SubQueue,
};

/// A message returned by a peek.
#[derive(Clone, Debug)]
pub struct PeekedMessage {
    /// The sub-queue that stores the message.
    pub sub_queue: SubQueue,
    pub message: StoredMessage,
    pub state: MessageState,
    /// The delivery state, if the message is tracked.
    pub delivery_state: Option<DeliveryState>,
    /// The delay that applies to the message: its own or the queue's.
    pub delay: Millis,
}

/// The delivery state of a message, as shown to users.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageState {
    /// Available for delivery.
    Ready,
    /// Waiting for its own delay, the queue's `delay` or a snooze to end.
    Scheduled,
    /// Waiting for the backoff after a failed attempt to end.
    Retrying,
    /// Leased to a consumer.
    Leased,
    /// Waiting behind another message with the same ordering key or id.
    Blocked,
    /// Waiting to be moved to the dead-letter queue.
    Dead,
}

impl MessageState {
    /// The state of a tracked message.
    pub(crate) fn of(delivery_state: &DeliveryState) -> Self {
        match &delivery_state.status {
            DeliveryStatus::Ready => Self::Ready,
            DeliveryStatus::Delayed { .. } => match delivery_state.delay_cause() {
                Some(DelayCause::Retry) => Self::Retrying,
                Some(DelayCause::Scheduled) | None => Self::Scheduled,
            },
            DeliveryStatus::Leased(_) => Self::Leased,
            DeliveryStatus::Blocked | DeliveryStatus::Successor | DeliveryStatus::Deleted => Self::Blocked,
            DeliveryStatus::Dead { .. } => Self::Dead,
        }
    }
}

/// The messages among which to find the oldest. Those that are leased or dead, or whose delay from the
/// publish has not ended, never count.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Waiting {
    All,
    /// Without those that wait for a retry backoff or a snooze, which more consumers would not help.
    ForConsumer,
}

/// An active lease.
#[derive(Clone, Debug)]
pub struct LeaseView {
    pub sequence: Sequence,
    pub attempt: u32,
    pub lease: Lease,
}
