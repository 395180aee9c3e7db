//! Administrative requests for topics and their bindings.
//!
//! A binding routes a topic's matching messages to one queue; see `publish::route`. A topic and all of its
//! bindings count towards the account of its namespace.

use bbq_engine::{Outcome, Topic, TopicOutcome, binding_bytes_max, topic_bytes};
use bbq_types::{
    Attributes, BINDINGS_BYTES_MAX, BINDINGS_MAX, Binding, Command, QueueName, QueueOrigin, RoutingPattern,
    Timestamp, TopicCommand, TopicName, TopicRecord, TopicSettings,
};

use crate::accounts::Pool;
use crate::batch::{Batch, Outgoing, prepare_response};
use crate::call::{Page, PageRequest};
use crate::error::BrokerError;
use crate::handle::requests;
use crate::request::{Context, FeatureRequest};
use crate::state::State;

/// A snapshot of a topic.
#[derive(Clone, Debug)]
pub struct TopicView {
    pub name: TopicName,
    pub created_at: Timestamp,
    pub settings: bbq_types::TopicSettings,
    /// Oldest first, each with the origin of its queue.
    pub bindings: Vec<(NamedBinding, QueueOrigin)>,
}

/// A binding that refers to its queue by name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NamedBinding {
    pub queue: QueueName,
    /// The pattern that a message's routing key must match.
    pub pattern: RoutingPattern,
    /// Attributes that a message must have, with equal values.
    pub attributes: Attributes,
}

/// The size limit of a page of topics. The page ends once the bindings of its topics reach this many bytes.
const PAGE_BYTES_MAX: usize = 1 << 20;

/// Creates a topic, or returns the existing one.
pub(crate) fn create(
    state: &mut State,
    batch: &mut Batch,
    topic: TopicName,
) -> Result<TopicView, BrokerError> {
    if state.engine().topic(&topic).is_none() {
        state.check_disk_space()?;
        check_memory(state, &topic, topic_bytes(&topic))?;
    }
    state.apply(batch, Command::Topic(TopicCommand::Create(topic.clone())));
    let view = state.engine().topic(&topic).map(|existing| topic_view(state, &topic, existing));
    view.ok_or(BrokerError::NoTopic(topic))
}

/// Replaces the settings of a topic.
pub(crate) fn update(
    state: &mut State,
    batch: &mut Batch,
    topic: &TopicName,
    settings: TopicSettings,
) -> Result<TopicView, BrokerError> {
    let existing = state.engine().topic(topic).ok_or_else(|| BrokerError::NoTopic(topic.clone()))?;
    let view = topic_view(state, topic, existing);
    if view.settings != settings {
        let current = state.engine().version();
        let required = TopicSettings::SINCE;
        if current < required {
            return Err(BrokerError::VersionTooLow { feature: "discard_unroutable", required, current });
        }
        state.apply(batch, Command::Topic(TopicCommand::Update(topic.clone(), settings)));
    }
    Ok(TopicView { settings, ..view })
}

pub(crate) fn delete(state: &mut State, batch: &mut Batch, topic: &TopicName) -> Result<(), BrokerError> {
    let result = change_topic(state, batch, TopicCommand::Delete(topic.clone()), topic, None);
    state.removals_mut().remove_topic(topic);
    result
}

/// Adds a binding. Succeeds without a change if the topic already has it.
pub(crate) fn bind(
    state: &mut State,
    batch: &mut Batch,
    topic: &TopicName,
    binding: NamedBinding,
) -> Result<(), BrokerError> {
    resolve_binding(state, topic, &binding).and_then(|resolved| {
        state.check_disk_space()?;
        let existing = state.engine().topic(topic);
        if !existing.is_some_and(|existing| existing.has_binding(&resolved)) {
            check_memory(state, topic, binding_bytes_max(&resolved))?;
            if existing.is_some_and(|existing| existing.bytes() + resolved.bytes() > BINDINGS_BYTES_MAX) {
                return Err(BrokerError::TooManyBindings { topic: topic.clone(), limit: BINDINGS_MAX });
            }
        }
        change_topic(state, batch, TopicCommand::Bind(topic.clone(), resolved), topic, Some(binding))
    })
}

pub(crate) fn unbind(
    state: &mut State,
    batch: &mut Batch,
    topic: &TopicName,
    binding: NamedBinding,
) -> Result<(), BrokerError> {
    resolve_binding(state, topic, &binding).and_then(|resolved| {
        change_topic(state, batch, TopicCommand::Unbind(topic.clone(), resolved), topic, Some(binding))
    })
}

fn check_memory(state: &State, topic: &TopicName, bytes: u64) -> Result<(), BrokerError> {
    state.check_memory(topic.namespace(), Pool::Stored, bytes).map_err(BrokerError::TooManyTopics)
}

/// Resolves a binding's queue name to an id. If neither the topic nor the queue exists, reports the topic.
fn resolve_binding(state: &State, topic: &TopicName, binding: &NamedBinding) -> Result<Binding, BrokerError> {
    let NamedBinding { queue, pattern, attributes } = binding;
    if state.engine().topic(topic).is_none() {
        return Err(BrokerError::NoTopic(topic.clone()));
    }
    let target = state.engine().queue_by_name(queue).ok_or_else(|| BrokerError::NoQueue(queue.clone()))?;
    let queue = target.record().id;
    Ok(Binding { queue, pattern: pattern.clone(), attributes: attributes.clone() })
}

fn change_topic(
    state: &mut State,
    batch: &mut Batch,
    command: TopicCommand,
    topic: &TopicName,
    binding: Option<NamedBinding>,
) -> Result<(), BrokerError> {
    let Outcome::Topic(outcome) = state.apply(batch, Command::Topic(command)) else {
        unreachable!("a topic command must have a topic outcome")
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

pub(crate) fn list(state: &State, page_request: &PageRequest<String>) -> Page<TopicView, TopicName> {
    let mut topics = state.engine().topics_from(&page_request.from).peekable();
    let mut items = Vec::new();
    let mut bytes = 0;
    while items.len() < page_request.count
        && let Some((name, topic)) = topics.next_if(|_| bytes < PAGE_BYTES_MAX)
    {
        bytes += topic.bytes();
        items.push(topic_view(state, name, topic));
    }
    Page { items, next: topics.next().map(|(name, _)| name.clone()) }
}

fn topic_view(state: &State, name: &TopicName, topic: &Topic) -> TopicView {
    let bindings = topic.bindings().filter_map(|binding| named_binding(state, binding)).collect();
    let TopicRecord { created_at, settings } = topic.record();
    TopicView { name: name.clone(), created_at, settings, bindings }
}

fn named_binding(state: &State, binding: &Binding) -> Option<(NamedBinding, QueueOrigin)> {
    let Binding { queue, pattern, attributes } = binding;
    let record = state.engine().queue(*queue)?.record();
    let queue = record.name.clone();
    let pattern = pattern.clone();
    let attributes = attributes.clone();
    Some((NamedBinding { queue, pattern, attributes }, record.origin))
}

requests! {
    /// A request about topics.
    enum TopicRequest;

    /// Creates a topic, or returns the existing one. Safe to retry.
    CreateTopic => pub fn create_topic(topic: TopicName) -> TopicView;
    /// Replaces the settings of a topic.
    UpdateTopic => pub fn update_topic(topic: TopicName, settings: bbq_types::TopicSettings) -> TopicView;
    /// Deletes a topic and its bindings.
    DeleteTopic => pub fn delete_topic(topic: TopicName) -> ();
    /// Binds a queue to a topic. Safe to retry; fails if the topic has too many bindings.
    Bind => pub fn bind(topic: TopicName, binding: NamedBinding) -> ();
    /// Removes a binding. Fails if the topic has no identical one.
    Unbind => pub fn unbind(topic: TopicName, binding: NamedBinding) -> ();
    /// Lists topics in name order.
    ListTopics => pub fn topics(page_request: PageRequest<String>) -> Page<TopicView, TopicName>;
}

impl FeatureRequest for TopicRequest {
    fn run(self: Box<Self>, context: Context<'_>) -> Option<Outgoing> {
        let Context { state, batch, .. } = context;
        let response = match *self {
            Self::CreateTopic { topic, reply } => prepare_response(reply, create(state, batch, topic)),
            Self::UpdateTopic { topic, settings, reply } => {
                prepare_response(reply, update(state, batch, &topic, settings))
            }
            Self::DeleteTopic { topic, reply } => prepare_response(reply, delete(state, batch, &topic)),
            Self::Bind { topic, binding, reply } => {
                prepare_response(reply, bind(state, batch, &topic, binding))
            }
            Self::Unbind { topic, binding, reply } => {
                prepare_response(reply, unbind(state, batch, &topic, binding))
            }
            Self::ListTopics { page_request, reply } => {
                batch.count_listing();

                prepare_response(reply, Ok(list(state, &page_request)))
            }
        };
        Some(response)
    }
}
