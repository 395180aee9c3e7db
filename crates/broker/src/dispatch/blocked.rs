//! Why a queue delivers nothing more. Every dispatch ends with one of these reasons, and `explain` prints it.

use bbq_engine::Throttle;
use bbq_types::{LeaseOwnerId, Timestamp};

use crate::waits::Wake;

/// The reason why a dispatch pass ended. Where several lanes wait for different reasons, the last variant
/// among them wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Blocked {
    NoneReady,
    /// The ready messages wait for earlier ones of their ordering group.
    Order,
    /// The ready messages are suspects, and every worker with credit holds one.
    Suspects,
    /// The fairness keys of the ready messages are at `max_in_flight_per_key`.
    KeyLimit,
    /// The kinds or keys of the ready messages are paused, or wait for their rate.
    Held,
    /// The queue's namespace has no memory for the rate of a further key.
    RateMemory,
    /// A BY_KEY queue has no memory to skip further busy or failing keys.
    LookAhead,
    /// Messages must be set aside, and the pager has to make room for them.
    Pager,
    /// The next messages are being read from disk.
    Disk,
    NoConsumer,
    Paused,
    /// No consumer that may get the next message has credit for it.
    NoCredit,
    /// Only throttled workers have credit. This consumer is the next to accept more, at this time.
    WorkersThrottled(LeaseOwnerId, Timestamp),
    /// The rate limit or the circuit breaker allows no lease now.
    Throttled(Throttle),
    /// The queue is at its `max_in_flight`.
    InFlightLimit,
    /// The queue's namespace has used up its memory for leases.
    LeaseMemory,
    /// The memtable has no room for leases.
    Checkpoint,
    /// The pass or the log entry is full. The queue continues in its next turn.
    Budget,
}

impl Blocked {
    /// The event that ends the wait, apart from a change to the queue or its consumers, a finished read or a
    /// timer.
    pub(super) fn wake(self) -> Option<Wake> {
        match self {
            Self::LookAhead | Self::RateMemory | Self::LeaseMemory => Some(Wake::Memory),
            Self::Pager => Some(Wake::Pager),
            Self::Checkpoint => Some(Wake::Checkpoint),
            Self::NoneReady
            | Self::Order
            | Self::Suspects
            | Self::KeyLimit
            | Self::Held
            | Self::Disk
            | Self::NoConsumer
            | Self::Paused
            | Self::NoCredit
            | Self::WorkersThrottled(..)
            | Self::Throttled(_)
            | Self::InFlightLimit
            | Self::Budget => None,
        }
    }
}
