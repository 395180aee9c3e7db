//! The requests for statistics: the last hour's history, and watches.

use bbq_types::{QueueId, Timestamp};

use super::history::StatsHistory;
use super::snapshots::Watch;
use crate::batch::{Outgoing, prepare_response};
use crate::error::BrokerError;
use crate::handle::{Handle, requests};
use crate::request::{Context, FeatureRequest};

requests! {
    /// A request for statistics.
    enum StatsRequest;

    /// Returns the last hour of `queues`, which must be sorted, or of all queues.
    History => pub fn history(queues: Option<Vec<QueueId>>) -> StatsHistory;
    StartWatch => fn start_watch() -> Timestamp;
}

impl FeatureRequest for StatsRequest {
    fn run(self: Box<Self>, context: Context<'_>) -> Option<Outgoing> {
        let Context { state, batch, streams, .. } = context;
        let response = match *self {
            Self::History { queues, reply } => {
                batch.count_listing();

                let (engine, statistics) = state.engine_and_statistics();
                prepare_response(reply, Ok(statistics.history(engine, batch.now, queues.as_deref())))
            }
            Self::StartWatch { reply } if streams.is_draining() => {
                prepare_response(reply, Err(BrokerError::Draining))
            }
            Self::StartWatch { reply } => prepare_response(reply, Ok(batch.now)),
        };
        Some(response)
    }
}

impl Handle {
    /// Opens a watch on the statistics of all queues.
    pub async fn watch(&self) -> Result<Watch, BrokerError> {
        Ok(self.shared().watch.opened_at(self.start_watch().await?))
    }
}
