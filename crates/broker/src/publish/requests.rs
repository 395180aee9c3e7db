//! The methods that publish, and the request that asks whether a publish has been applied.
//!
//! A publish is no [`FeatureRequest`]: it waits in an inbox of its own, until the memtable has room.

use bbq_engine::PriorResult;
use bbq_types::{Content, ProducerRequest, Published, QueueName, SmallList};

use super::types::{AfterRefusal, Atomicity, Part, PartResult, Refusal, Submission, Submitted, Target};
use crate::batch::{Outgoing, prepare_response};
use crate::error::BrokerError;
use crate::handle::{Handle, requests};
use crate::request::{Context, FeatureRequest};

requests! {
    /// A request about an earlier publish.
    enum PublishRequest;

    /// Whether a publish with this key has been applied.
    IsRepeat => pub fn is_repeat(id: ProducerRequest) -> bool;
}

impl FeatureRequest for PublishRequest {
    fn run(self: Box<Self>, context: Context<'_>) -> Option<Outgoing> {
        let Context { state, .. } = context;
        let response = match *self {
            Self::IsRepeat { id, reply } => {
                let prior = state.engine().prior_result(&id);
                prepare_response(
                    reply,
                    Ok(matches!(prior, Some(PriorResult::Completed(_) | PriorResult::OutcomeUnknown))),
                )
            }
        };
        Some(response)
    }
}

impl Handle {
    /// Publishes messages to one queue atomically. A shorthand for [`submit`](Self::submit).
    pub async fn publish(&self, queue: QueueName, messages: Vec<Content>) -> Result<Published, BrokerError> {
        let part = Part { target: Target::Queue(queue), messages, attributes: Vec::new() };
        match self.submit(Submission { parts: [part].into(), ..Submission::default() }).await?.pop() {
            Some(PartResult::Queue(published)) => Ok(published),
            other => unreachable!("unexpected result of a publish to a queue: {other:?}"),
        }
    }

    /// Acks and publishes atomically, and returns the result of each part.
    ///
    /// A submission with an id is applied at most once; a retry gets the original result. If the future is
    /// dropped, the submission is applied either completely or not at all.
    ///
    /// # Errors
    /// If a receipt is stale, a limit is exceeded, or the id was used for a different submission.
    pub async fn submit(&self, submission: Submission) -> Result<SmallList<PartResult>, BrokerError> {
        Ok(self.submit_as(submission, Atomicity::Atomic).await?.parts)
    }

    /// Stores or refuses each message as if it had been published alone, in one command. `invalid` lists the
    /// messages that are already refused, by ascending index; only their ordering keys are read.
    ///
    /// Returns the result of the accepted messages, and the refusals by ascending index. A retry with the same
    /// `id` gets the same of both.
    ///
    /// # Errors
    /// If the target does not exist, the store is behind, or the id was used for a different submission.
    pub async fn publish_independently(
        &self,
        id: Option<ProducerRequest>,
        part: Part,
        invalid: Vec<Refusal>,
        after_refusal: AfterRefusal,
    ) -> Result<(PartResult, Vec<Refusal>), BrokerError> {
        let submission = Submission { id, parts: [part].into(), ..Submission::default() };
        let Submitted { mut parts, refused } =
            self.submit_as(submission, Atomicity::Independent { invalid, after_refusal }).await?;
        Ok((parts.pop().expect("each part has a result"), refused))
    }
}
