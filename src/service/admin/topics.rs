//! The topic and binding RPCs of `AdminService`.
//!
//! Invariants: a binding stays within one namespace, and a response includes only the topics and bound queues
//! that the caller may see.

use bbq_broker::{ClockView, NamedBinding, PageRequest, TopicView};
use bbq_types::{Attributes, RoutingPattern, TopicName, TopicSettings};
use prost::Message as _;
use tonic::Status;

use crate::service::caller::{Caller, Permission};
use crate::service::status::InvalidField;
use crate::service::validate::{PAGE_BYTES_MAX, PAGE_SIZE_DEFAULT, PAGE_SIZE_MAX};
use crate::service::{Services, audit, proto, validate, wire};

/// The number of topics fetched per broker request while listing.
const LIST_BATCH_SIZE: usize = 100;

impl Services {
    pub(super) async fn add_topic(
        &self,
        caller: &Caller,
        request: &proto::CreateTopicRequest,
    ) -> Result<proto::CreateTopicResponse, Status> {
        let name = validate::topic_name("name", &request.name)?;
        caller.authorize_topic(&[Permission::Manage], &name)?;
        let view = self.broker.create_topic(name).await?;
        Ok(proto::CreateTopicResponse { topic: Some(topic_to_proto(caller, view, self.broker.clock())) })
    }

    pub(super) async fn change_topic(
        &self,
        caller: &Caller,
        request: &proto::UpdateTopicRequest,
    ) -> Result<proto::UpdateTopicResponse, Status> {
        let name = validate::topic_name("name", &request.name)?;
        caller.authorize_topic(&[Permission::Manage], &name)?;
        let Some(discard_unroutable) = request.discard_unroutable else {
            return Err(
                InvalidField::new("discard_unroutable", "is required; set it to true or false").into()
            );
        };
        caller.audit.set_request(&[format!("discard_unroutable {discard_unroutable}")]);
        let view = self.broker.update_topic(name, TopicSettings { discard_unroutable }).await?;
        Ok(proto::UpdateTopicResponse { topic: Some(topic_to_proto(caller, view, self.broker.clock())) })
    }

    pub(super) async fn remove_topic(
        &self,
        caller: &Caller,
        request: &proto::DeleteTopicRequest,
    ) -> Result<proto::DeleteTopicResponse, Status> {
        let name = validate::topic_name("name", &request.name)?;
        caller.authorize_topic(&[Permission::Manage], &name)?;
        self.broker.delete_topic(name).await?;
        Ok(proto::DeleteTopicResponse {})
    }

    /// Returns a page of the topics that the caller may see, limited by `page_size` and `PAGE_BYTES_MAX`.
    pub(super) async fn list_visible_topics(
        &self,
        caller: &Caller,
        request: proto::ListTopicsRequest,
    ) -> Result<proto::ListTopicsResponse, Status> {
        let page_size = validate::bounded("page_size", request.page_size, PAGE_SIZE_DEFAULT, PAGE_SIZE_MAX)?;
        let page_size = usize::try_from(page_size).unwrap_or(1);
        if !request.page_token.is_empty() {
            validate::topic_name("page_token", &request.page_token)?;
        }
        let mut from = if request.page_token.is_empty() { String::new() } else { request.page_token + "\0" };
        let mut topics = Vec::<proto::Topic>::new();
        let mut bytes = 0;
        loop {
            let page = self.broker.topics(PageRequest { from, count: LIST_BATCH_SIZE }).await?;
            for view in page.items.into_iter().filter(|view| caller.can_see_name(view.name.as_str())) {
                let topic = topic_to_proto(caller, view, self.broker.clock());
                bytes += topic.encoded_len();
                if topics.len() == page_size || (bytes > PAGE_BYTES_MAX && !topics.is_empty()) {
                    let next_page_token = topics.last().map_or_default(|topic| topic.name.clone());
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

impl Services {
    /// Validates a binding, and requires the MANAGE permission on both the topic and the queue.
    pub(super) fn authorize_binding(
        &mut self,
        caller: &Caller,
        topic: &str,
        binding: Option<proto::Binding>,
    ) -> Result<(TopicName, NamedBinding), Status> {
        let topic = validate::topic_name("topic", topic)?;
        caller.audit.set_object(topic.as_str());
        let Some(proto::Binding { queue, pattern, attributes }) = binding else {
            return Err(InvalidField::new("binding", "is required").into());
        };
        let queue = validate::queue_name("binding.queue", &queue)?;
        let pattern = pattern.parse::<RoutingPattern>();
        let pattern = pattern.map_err(|error| InvalidField::new("binding.pattern", error.to_string()))?;
        let shown_pattern = pattern.to_string();
        let keys = audit::attribute_keys(&attributes);
        caller.audit.set_request(&[
            format!("queue {queue}"),
            audit::labelled("pattern", &shown_pattern),
            keys,
        ]);
        let attributes = binding_attributes(attributes)?;
        if queue.namespace() != topic.namespace() {
            let problem = format!("{queue} must be in the same namespace as topic {topic}");
            return Err(InvalidField::new("binding.queue", problem).into());
        }
        caller.authorize_topic(&[Permission::Manage], &topic)?;
        self.authorize(caller, &[Permission::Manage], &queue)?;
        Ok((topic, NamedBinding { queue, pattern, attributes }))
    }
}

fn binding_attributes(
    attributes: std::collections::HashMap<String, String>,
) -> Result<Attributes, InvalidField> {
    let field = "binding.attributes";
    let attributes = validate::parse_attribute_filter(field, attributes)?;
    validate::attributes(field, &attributes)?;
    Ok(attributes)
}

/// Converts a topic, omitting bindings to queues that the caller may not see.
fn topic_to_proto(caller: &Caller, view: TopicView, clock: &ClockView) -> proto::Topic {
    let TopicView { name, created_at, settings, bindings } = view;
    let bindings =
        bindings.into_iter().filter(|(binding, origin)| caller.can_see_queue(&binding.queue, *origin));
    let bindings = bindings.map(|(binding, _)| binding);
    let binding_to_proto = |NamedBinding { queue, pattern, attributes }| proto::Binding {
        queue: queue.to_string(),
        pattern: pattern.to_string(),
        attributes: attributes.into_iter().collect(),
    };
    proto::Topic {
        name: name.to_string(),
        bindings: bindings.map(binding_to_proto).collect(),
        created_at: Some(wire::timestamp(clock.wall(created_at))),
        discard_unroutable: settings.discard_unroutable,
    }
}
