//! Explains where a topic would route a message, without publishing it.

use bbq_engine::{COMPARISONS_MAX, Queue, Removals, RouteBudget, RouteError};
use bbq_types::{LimitExceeded, PackedAttributes, QueueName, QueueOrigin, RoutingKey, TopicName};

use crate::admin::topics::NamedBinding;
use crate::error::BrokerError;
use crate::state::State;

/// The most queues or bindings that an explanation names.
const NAMES_MAX: usize = 10;

/// Where a topic would route a message.
#[derive(Clone, Debug)]
pub struct RouteExplanation {
    /// The first queues that it would reach, each with the limit at which it rejects publishes now.
    pub queues: Vec<(QueueName, QueueOrigin, Option<LimitExceeded>)>,
    pub queue_count: usize,
    /// The topic's first bindings.
    pub bindings: Vec<NamedBinding>,
    /// See [`TopicSettings::discard_unroutable`](bbq_types::TopicSettings::discard_unroutable).
    pub discards_unroutable: bool,
}

pub(crate) fn explain_route(
    state: &State,
    topic: &TopicName,
    key: &RoutingKey,
    attributes: PackedAttributes,
) -> Result<RouteExplanation, BrokerError> {
    let engine = state.engine();
    let mut budget = RouteBudget { copies: u64::MAX, comparisons: COMPARISONS_MAX };
    let fanouts = engine.route(topic, key, &[attributes], &mut budget).map_err(|error| match error {
        RouteError::NoTopic => BrokerError::NoTopic(topic.clone()),
        RouteError::TooManyComparisons | RouteError::TooManyCopies => {
            BrokerError::TooManyComparisons(topic.clone())
        }
    })?;
    let queues = fanouts.iter().filter_map(|fanout| engine.queue(fanout.queue));
    let mut queues: Vec<_> =
        queues.map(|it| (it.record().name.clone(), it.record().origin, fullness(state, it))).collect();
    queues.sort_by_key(|(.., full)| full.is_none());
    queues.truncate(NAMES_MAX);
    let bindings =
        engine.topic(topic).into_iter().flat_map(bbq_engine::Topic::bindings).take(NAMES_MAX).filter_map(
            |it| {
                let queue = engine.queue(it.queue)?.record().name.clone();
                Some(NamedBinding { queue, pattern: it.pattern.clone(), attributes: it.attributes.clone() })
            },
        );
    let discards_unroutable = engine.topic(topic).is_some_and(|it| it.record().settings.discard_unroutable);
    Ok(RouteExplanation {
        queues,
        queue_count: fanouts.len(),
        bindings: bindings.collect(),
        discards_unroutable,
    })
}

/// The limit that makes a queue reject publishes now.
pub(super) fn fullness(state: &State, queue: &Queue) -> Option<LimitExceeded> {
    let bytes = state.statistics().activity(queue.record().id).rejected_bytes.max(1);
    queue.rejection(&Removals::default(), 1, bytes).filter(|exceeded| exceeded.current > 0)
}
