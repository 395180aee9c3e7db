//! The requests that explain why messages are not delivered, and where a topic would route a message.

use bbq_types::{PackedAttributes, QueueName, RoutingKey, Sequence, TopicName};

use super::{ExplainTarget, Explainer, RouteExplanation, example_of, explain_missing, explain_route};
use crate::admin::explanation::Explanation;
use crate::batch::{Outgoing, prepare_response};
use crate::handle::requests;
use crate::paging::Among;
use crate::request::{Context, FeatureRequest};
use crate::state::State;
use crate::waiting::names::Names;

requests! {
    /// A request for an explanation.
    enum ExplainRequest;

    /// Explains why a message or, given `None`, the whole queue is not being delivered.
    Explain => pub fn explain(queue: QueueName, message: Option<ExplainTarget>) -> Explanation;
    /// Explains a message that is not in its queue.
    ExplainMissing => pub fn explain_missing(queue: QueueName, sequence: Sequence) -> Explanation;
    /// Finds where a topic would route a message.
    ExplainRoute => pub fn explain_route(
        topic: TopicName, key: RoutingKey, attributes: PackedAttributes
    ) -> RouteExplanation;
}

impl FeatureRequest for ExplainRequest {
    fn run(self: Box<Self>, context: Context<'_>) -> Option<Outgoing> {
        let Context { state, batch, dispatcher, pager, dead_letters, .. } = context;
        let response = match *self {
            Self::Explain { queue, message, reply } => {
                let reason = state.queue_id(&queue).and_then(|id| {
                    // The dispatcher would run at the end of this step anyway.
                    let blocked = dispatcher.dispatch(state, batch, pager, id);
                    let stall_reason = dead_letters.stall_reason(state, id);
                    let queue = state.queue_by_name(&queue)?;
                    Ok(Explainer { state, queue, now: batch.now, blocked, stall_reason }.explain(message))
                });
                prepare_response(reply, reason)
            }
            Self::ExplainMissing { queue, sequence, reply } => {
                prepare_response(reply, explain_missing(state, &queue, sequence, batch.now))
            }
            Self::ExplainRoute { topic, key, attributes, reply } => {
                prepare_response(reply, explain_route(state, &topic, &key, attributes))
            }
        };
        Some(response)
    }

    fn name_messages(&self, state: &State, names: &mut Names) {
        if let Self::Explain { queue, message, .. } = self {
            let example = || example_of(state.engine().queue_by_name(queue)?);
            let sequence = message.map(|target| target.sequence).or_else(example);
            names.add(state, queue, Among::All, sequence.into_iter());
        }
    }
}
