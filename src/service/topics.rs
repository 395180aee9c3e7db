//! Topics: made, bound, listed, and published to.

use bbq_types::{Attributes, RoutingKey, RoutingPattern, TopicName};
use prost::Message as _;
use tonic::Status;

use super::access::{Caller, Permission};
use super::check::{PAGE, PAGE_BYTES, PAGE_MAX};
use super::status::Invalid;
use super::{Services, check, proto, time};
use crate::broker::{ClockView, NamedBinding, TopicResult, TopicView, Window};

/// How many topics one look at the broker lists.
const LIST_STEP: usize = 100;

impl Services {
    pub(super) async fn make_topic(
        &self,
        caller: &Caller,
        request: &proto::CreateTopicRequest,
    ) -> Result<proto::CreateTopicResponse, Status> {
        let name = topic_name("name", &request.name)?;
        caller.may_at(&[Permission::Manage], "topic", name.as_str())?;
        let view = self.broker.create_topic(name).await?;
        Ok(proto::CreateTopicResponse { topic: Some(shown(caller, view, self.broker.clock())) })
    }

    pub(super) async fn remove_topic(
        &self,
        caller: &Caller,
        request: &proto::DeleteTopicRequest,
    ) -> Result<proto::DeleteTopicResponse, Status> {
        let name = topic_name("name", &request.name)?;
        caller.may_at(&[Permission::Manage], "topic", name.as_str())?;
        self.broker.delete_topic(name).await?;
        Ok(proto::DeleteTopicResponse {})
    }

    /// A page of those that the caller may see: no more than asked for, and than fit into an answer.
    pub(super) async fn topics(
        &self,
        caller: &Caller,
        request: proto::ListTopicsRequest,
    ) -> Result<proto::ListTopicsResponse, Status> {
        let count = check::bounded("page_size", request.page_size, PAGE, PAGE_MAX)?;
        let count = usize::try_from(count).unwrap_or(1);
        if !request.page_token.is_empty() {
            topic_name("page_token", &request.page_token)?;
        }
        let mut from = if request.page_token.is_empty() { String::new() } else { request.page_token + "\0" };
        let (mut topics, mut bytes) = (Vec::<proto::Topic>::new(), 0);
        loop {
            let page = self.broker.topics(Window { from, count: LIST_STEP }).await?;
            for view in page.items.into_iter().filter(|view| caller.sees_name(view.name.as_str())) {
                let topic = shown(caller, view, self.broker.clock());
                bytes += topic.encoded_len();
                if topics.len() == count || (bytes > PAGE_BYTES && !topics.is_empty()) {
                    let next_page_token = topics.last().map(|topic| topic.name.clone()).unwrap_or_default();
                    return Ok(proto::ListTopicsResponse { topics, next_page_token });
                }
                topics.push(topic);
            }
            match page.next {
                Some(next) => from = next.to_string(),
                None => return Ok(proto::ListTopicsResponse { topics, next_page_token: String::new() }),
            }
        }
    }
}

/// A topic and a binding of it, of a caller that may manage both the topic and the queue.
pub(super) fn binding(
    caller: &Caller,
    topic: &str,
    binding: Option<proto::Binding>,
) -> Result<(TopicName, NamedBinding), Status> {
    let topic = topic_name("topic", topic)?;
    let Some(proto::Binding { queue, pattern, attributes }) = binding else {
        return Err(Invalid::new("binding", "name the queue to bind").into());
    };
    let queue = check::queue_name("binding.queue", &queue)?;
    let pattern = pattern.parse::<RoutingPattern>();
    let pattern = pattern.map_err(|error| Invalid::new("binding.pattern", error.to_string()))?;
    let attributes = wanted(attributes)?;
    if queue.namespace() != topic.namespace() {
        let problem =
            format!("{queue} is not in the namespace of topic {topic}; a topic serves its own only");
        return Err(Invalid::new("binding.queue", problem).into());
    }
    caller.may_at(&[Permission::Manage], "topic", topic.as_str())?;
    caller.may(&[Permission::Manage], &queue)?;
    Ok((topic, NamedBinding { queue, pattern, attributes }))
}

fn wanted(attributes: std::collections::HashMap<String, String>) -> Result<Attributes, Invalid> {
    let field = "binding.attributes";
    let attributes = check::wanted_attributes(field, attributes)?;
    check::attributes(field, &attributes)?;
    Ok(attributes)
}

/// A topic's name.
pub(super) fn topic_name(field: &str, name: &str) -> Result<TopicName, Invalid> {
    name.parse().map_err(|error: bbq_types::NameError| Invalid::new(field, error.to_string()))
}

/// Parses a routing key.
pub(super) fn key(field: &str, key: &str) -> Result<RoutingKey, Invalid> {
    key.parse().map_err(|error: bbq_types::RoutingError| Invalid::new(field, error.to_string()))
}

/// Where a message went, as far as the caller may know.
pub(super) fn result(caller: &Caller, result: TopicResult) -> proto::PublishResult {
    let TopicResult { routed, duplicate } = result;
    let routed = caller.seen(routed).into_iter();
    let routed = routed.map(|(queue, sequence)| proto::RoutedMessage { queue, sequence }).collect();
    proto::PublishResult { routed, duplicate, ..Default::default() }
}

/// A topic with those of its bindings whose queues the caller may see.
fn shown(caller: &Caller, view: TopicView, clock: &ClockView) -> proto::Topic {
    let TopicView { name, created_at, bindings } = view;
    let bindings = bindings.into_iter().filter(|binding| caller.sees(&binding.queue));
    let binding = |NamedBinding { queue, pattern, attributes }| proto::Binding {
        queue: queue.to_string(),
        pattern: pattern.to_string(),
        attributes: attributes.into_iter().collect(),
    };
    proto::Topic {
        name: name.to_string(),
        bindings: bindings.map(binding).collect(),
        created_at: Some(time::timestamp(clock.wall(created_at))),
    }
}
