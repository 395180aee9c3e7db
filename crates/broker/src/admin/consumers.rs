//! Lists the connected consumers, with what they hold.

use std::sync::Arc;

use bbq_types::{Consumer, Credit, LeaseOwnerId, QueueName, QueueOrigin, Sequence, Timestamp};

use crate::batch::{Outgoing, prepare_response};
use crate::error::BrokerError;
use crate::handle::requests;
use crate::request::{Context, FeatureRequest};
use crate::state::State;

/// The most held messages that a view names.
const SEQUENCES_MAX: usize = 10;

/// A consumer's place in the listing.
pub type ConsumerPosition = (QueueName, LeaseOwnerId);

/// A Subscribe stream or a waiting Receive call.
#[derive(Clone, Debug)]
pub struct ConsumerView {
    pub position: ConsumerPosition,
    /// Who created the consumer's queue.
    pub origin: QueueOrigin,
    pub identity: Arc<Consumer>,
    pub connected_at: Timestamp,
    pub is_receive: bool,
    /// The number of messages that it has asked to hold.
    pub max_in_flight: u32,
    pub held: Credit,
    /// Whether its worker gets only a few messages, because it keeps failing or has let a lease expire.
    pub is_throttled: bool,
    /// The first messages that it holds.
    pub sequences: Vec<Sequence>,
}

/// Up to `count` consumers after `after`, of one queue or of all.
pub(crate) fn list(
    state: &State,
    now: Timestamp,
    queue: Option<&QueueName>,
    after: Option<&ConsumerPosition>,
    count: usize,
) -> Result<Vec<ConsumerView>, BrokerError> {
    let engine = state.engine();
    let consumers = state.consumers();

    let mut queues = match queue {
        Some(name) => vec![state.queue_by_name(name)?.record()],
        None => consumers.queues().filter_map(|id| Some(engine.queue(id)?.record())).collect(),
    };
    // The previous page may have ended in the middle of a queue, so that queue is visited again.
    queues.retain(|record| after.is_none_or(|(name, _)| record.name >= *name));
    queues.sort_unstable_by_key(|record| &record.name);
    let views = queues.into_iter().flat_map(|record| {
        let mut ids = consumers.ids_of_queue(record.id);
        ids.retain(|id| after.is_none_or(|(name, last)| (&record.name, id) > (name, last)));
        ids.sort_unstable();
        ids.into_iter().filter_map(move |id| {
            let (identity, connected_at, is_receive) = consumers.describe(id)?;
            let (max_in_flight, held) = consumers.ring(record.id)?.load(id)?;
            let is_throttled = consumers.ring(record.id)?.is_paced(id, now);
            let leases = engine.stream_leases(record.id, id).take(SEQUENCES_MAX);
            let sequences = leases.map(|(lease_ref, _)| lease_ref.sequence).collect();
            let position = (record.name.clone(), id);
            let origin = record.origin;
            Some(ConsumerView {
                position,
                origin,
                identity,
                connected_at,
                is_receive,
                max_in_flight,
                held,
                is_throttled,
                sequences,
            })
        })
    });
    Ok(views.take(count).collect())
}

requests! {
    /// The request for the list.
    enum ConsumerListRequest;

    /// Lists up to `count` consumers of one queue or of all, by queue name.
    Consumers => pub fn consumers(
        queue: Option<QueueName>, after: Option<ConsumerPosition>, count: usize
    ) -> Vec<ConsumerView>;
}

impl FeatureRequest for ConsumerListRequest {
    fn run(self: Box<Self>, context: Context<'_>) -> Option<Outgoing> {
        let Context { state, batch, .. } = context;
        let response = match *self {
            Self::Consumers { queue, after, count, reply } => {
                batch.count_listing();
                prepare_response(reply, list(state, batch.now, queue.as_ref(), after.as_ref(), count))
            }
        };
        Some(response)
    }
}
