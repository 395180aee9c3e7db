//! Topics: made, bound, listed and deleted.

use bbq_engine::{Outcome, Topic, TopicOutcome};
use bbq_types::{BINDINGS_BYTES_MAX, BINDINGS_MAX, Binding, Command, TopicCommand, TopicName};

use crate::broker::batch::{Batch, Outgoing};
use crate::broker::error::BrokerError;
use crate::broker::inbox::TopicRequest;
use crate::broker::state::State;
use crate::broker::types::{NamedBinding, Page, TopicView, Window};
use crate::broker::usage::{count_topic, may_add_to};
use crate::limits::CallerName;

/// A page of topics ends once its bindings are so many bytes.
const LISTED_BYTES: usize = 1 << 20;

pub(crate) fn on_topic_request(
    core: &mut State,
    batch: &mut Batch,
    caller: &CallerName,
    request: TopicRequest,
) -> Outgoing {
    match request {
        TopicRequest::Create { topic, reply } => {
            if core.replica.engine.topic(&topic).is_none()
                && let Err(error) = core.has_disk().and_then(|()| may_add_to(core, &topic, caller))
            {
                return Outgoing::answer(reply, Err(error));
            }
            core.act(batch, Command::Topic(TopicCommand::Create(topic.clone())));
            count_topic(core, &topic, caller);
            let view = core.replica.engine.topic(&topic).map(|found| topic_view(core, &topic, found));
            Outgoing::answer(reply, view.ok_or(BrokerError::NoTopic(topic)))
        }
        TopicRequest::Delete { topic, reply } => {
            let done = change_topic(core, batch, TopicCommand::Delete(topic.clone()), &topic, None);
            count_topic(core, &topic, caller);
            Outgoing::answer(reply, done)
        }
        TopicRequest::Bind { topic, binding, reply } => {
            let done = resolve(core, &topic, &binding).and_then(|named| {
                core.has_disk()?;
                let found = core.replica.engine.topic(&topic);
                if !found.is_some_and(|found| found.has(&named)) {
                    may_add_to(core, &topic, caller)?;
                    if found.is_some_and(|found| found.bytes() + named.bytes() > BINDINGS_BYTES_MAX) {
                        return Err(BrokerError::TooManyBindings {
                            topic: topic.clone(),
                            limit: BINDINGS_MAX,
                        });
                    }
                }
                change_topic(core, batch, TopicCommand::Bind(topic.clone(), named), &topic, Some(binding))
            });
            count_topic(core, &topic, caller);
            Outgoing::answer(reply, done)
        }
        TopicRequest::Unbind { topic, binding, reply } => {
            let done = resolve(core, &topic, &binding).and_then(|named| {
                change_topic(core, batch, TopicCommand::Unbind(topic.clone(), named), &topic, Some(binding))
            });
            count_topic(core, &topic, caller);
            Outgoing::answer(reply, done)
        }
        TopicRequest::List { window, reply } => Outgoing::answer(reply, Ok(list_topics(core, &window))),
    }
}

/// The binding by its queue's id. A topic that is missing is named before a queue that is.
fn resolve(core: &State, topic: &TopicName, binding: &NamedBinding) -> Result<Binding, BrokerError> {
    let NamedBinding { queue, pattern, attributes } = binding;
    if core.replica.engine.topic(topic).is_none() {
        return Err(BrokerError::NoTopic(topic.clone()));
    }
    let found =
        core.replica.engine.queue_by_name(queue).ok_or_else(|| BrokerError::NoQueue(queue.clone()))?;
    let queue = found.record().id;
    Ok(Binding { queue, pattern: pattern.clone(), attributes: attributes.clone() })
}

fn change_topic(
    core: &mut State,
    batch: &mut Batch,
    command: TopicCommand,
    topic: &TopicName,
    binding: Option<NamedBinding>,
) -> Result<(), BrokerError> {
    let Outcome::Topic(outcome) = core.act(batch, Command::Topic(command)) else {
        unreachable!("a command about a topic has an outcome about it")
    };
    let topic = topic.clone();
    match (outcome, binding) {
        (TopicOutcome::Done | TopicOutcome::Unchanged, _) => Ok(()),
        (TopicOutcome::NoQueue, Some(binding)) => Err(BrokerError::NoQueue(binding.queue)),
        (TopicOutcome::NoBinding, Some(binding)) => {
            let NamedBinding { queue, pattern, attributes } = binding;
            Err(BrokerError::NoBinding { topic, queue, pattern, attributes })
        }
        (TopicOutcome::Full, _) => Err(BrokerError::TooManyBindings { topic, limit: BINDINGS_MAX }),
        (TopicOutcome::NoTopic | TopicOutcome::NoQueue | TopicOutcome::NoBinding, _) => {
            Err(BrokerError::NoTopic(topic))
        }
    }
}

fn list_topics(core: &State, window: &Window<String>) -> Page<TopicView, TopicName> {
    let mut topics = core.replica.engine.topics_from(&window.from).peekable();
    let (mut items, mut bytes) = (Vec::new(), 0);
    while items.len() < window.count
        && let Some((name, topic)) = topics.next_if(|_| bytes < LISTED_BYTES)
    {
        bytes += topic.bytes();
        items.push(topic_view(core, name, topic));
    }
    Page { items, next: topics.next().map(|(name, _)| name.clone()) }
}

fn topic_view(core: &State, name: &TopicName, topic: &Topic) -> TopicView {
    let bindings = topic.bindings().filter_map(|binding| named_binding(core, binding)).collect();
    TopicView { name: name.clone(), created_at: topic.created_at(), bindings }
}

pub(crate) fn named_binding(core: &State, binding: &Binding) -> Option<NamedBinding> {
    let Binding { queue, pattern, attributes } = binding;
    let queue = core.replica.engine.queue(*queue)?.record().name.clone();
    Some(NamedBinding { queue, pattern: pattern.clone(), attributes: attributes.clone() })
}
