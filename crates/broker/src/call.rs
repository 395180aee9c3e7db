//! The types that the calls of all features share: replies, pages, dry runs and preconditions.
//!
//! Each feature keeps its own arguments and results. The service layer converts protobuf messages to and from all of
//! these types, and validates them on the way in.

use bbq_types::{QueueName, QueueOrigin};
use tokio::sync::oneshot;

use crate::error::BrokerError;

/// The channel on which a request's response is sent.
pub(crate) type Reply<T> = oneshot::Sender<Result<T, BrokerError>>;

/// Selects one page of a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PageRequest<K> {
    /// The first key to include.
    pub from: K,
    /// The maximum number of items to return.
    pub count: usize,
}

/// One page of a listing.
#[derive(Clone, Debug)]
pub struct Page<T, K> {
    pub items: Vec<T>,
    /// The key at which the next page starts; `None` on the last page.
    pub next: Option<K>,
}

/// Whether a change is applied or only validated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RunMode {
    Real,
    /// Changes nothing, and returns what a real run would return now.
    Dry,
}

/// A condition on who created a queue. The broker checks it in the same step in which it handles a request,
/// so the queue cannot be replaced in between.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Precondition {
    pub queue: QueueName,
    /// The origin that the queue must have.
    pub origin: QueueOrigin,
    pub if_missing: IfMissing,
    /// The result of the request if the condition does not hold.
    pub error: BrokerError,
}

/// Whether a [`Precondition`] holds for a queue that does not exist.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IfMissing {
    Pass,
    Fail,
}
