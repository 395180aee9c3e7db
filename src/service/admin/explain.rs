//! `ExplainDelivery`: says why a message is not being delivered, or where a topic would route one.
//!
//! The broker words the explanation of a queue or message. This file reads the message for it, reports disk
//! damage, and hides the queues of a route that the caller may not see.

use std::collections::HashMap;

use bbq_broker::{ExplainTarget, Explanation, NamedBinding, RouteExplanation};
use bbq_types::{Group, PackedAttributes, QueueName, Sequence};
use tonic::Status;

use crate::service::caller::{Caller, Permission};
use crate::service::{Services, proto, validate};

impl Services {
    /// Explains one message or, if `sequence` is 0, the whole queue.
    pub(super) async fn explain(
        &self,
        queue: QueueName,
        sequence: u64,
    ) -> Result<proto::ExplainDeliveryResponse, Status> {
        let view = self.broker.show(queue.clone()).await?;
        let mut target = None;
        let mut is_lost = false;
        if sequence > 0 {
            // The broker does not hold the keys or the time to live of a message that waits on disk.
            let mut found =
                self.broker.find(queue.clone(), vec![Sequence(sequence)], validate::PAGE_BYTES_MAX).await?;
            let Some(peeked) = found.items.pop() else {
                return Ok(response(self.broker.explain_missing(queue, Sequence(sequence)).await?));
            };
            let envelope = peeked.message.content.envelope().unwrap_or_default();
            let key = envelope.key;
            is_lost = peeked.message.content.is_lost();
            let expires_at =
                view.record.settings.expires_at(peeked.message.published_at, envelope.time_to_live);
            let kind = Group::Kind(peeked.message.content.kind());
            let holds = self.broker.holds(queue.clone()).await?;
            target = Some(ExplainTarget {
                kind_group: holds.iter().find(|view| view.hold.group == kind).map(|view| view.name),
                sequence: Sequence(sequence),
                priority: peeked.sub_queue.priority(),
                key,
                fairness_key: peeked.message.content.fairness_key(),
                expires_at,
            });
        }
        let mut explained = self.broker.explain(queue.clone(), target).await?;
        if view.has_damage {
            // A repair is pending, which the dispatcher sees only as a slow read.
            explained.text =
                format!("Messages of {queue} are damaged on the disk, and the queue waits for their repair.");
            explained.advice = "In a cluster, start or remove the nodes that are down. If none is and this \
                                lasts, purge the queue or restore a backup."
                .to_owned();
        } else if is_lost {
            // The repair has found no intact copy.
            explained.text = format!(
                "Disk damage has destroyed message {sequence}. When its turn comes, it becomes a dead \
                 letter without a body."
            );
            explained.advice = "Publish it again.".to_owned();
        } else if target.is_some() {
            // Only the explanation of a single message has more than one line.
            explained.text.push_str(&explained.trace);
        }
        Ok(response(explained))
    }

    /// Explains where a topic would route a message.
    pub(super) async fn explain_route(
        &self,
        caller: &Caller,
        topic: &str,
        routing_key: &str,
        attributes: HashMap<String, String>,
    ) -> Result<proto::ExplainDeliveryResponse, Status> {
        let topic = validate::topic_name("topic", topic)?;
        caller.authorize_topic(&[Permission::Read], &topic)?;
        let key = validate::routing_key("routing_key", routing_key)?;
        let attributes = PackedAttributes::from(&validate::parse_attribute_filter("attributes", attributes)?);
        let RouteExplanation { queues, queue_count, bindings, discards_unroutable } =
            self.broker.explain_route(topic.clone(), key, attributes).await?;
        let subject = format!("A message with the routing key {routing_key:?}");
        let name = |(queue, origin, _): &(QueueName, _, _)| {
            if caller.can_see_queue(queue, *origin) {
                queue.to_string()
            } else {
                "a queue that you may not see".to_owned()
            }
        };
        let (reason, explanation, advice) = match queues.first() {
            // No binding matches.
            None => {
                let describe = |NamedBinding { queue, pattern, attributes }: &NamedBinding| {
                    let attributes =
                        if attributes.is_empty() { String::new() } else { format!(" with {attributes:?}") };
                    format!("{:?}{attributes} to {queue}", pattern.to_string())
                };
                let visible: Vec<_> =
                    bindings.iter().filter(|it| caller.can_see(&it.queue)).map(describe).collect();
                let listed = if visible.is_empty() {
                    String::new()
                } else {
                    format!(" Its bindings include {}.", visible.join(", "))
                };
                let fate = if discards_unroutable { "dropped" } else { "refused" };
                (
                    proto::BlockedReason::Unroutable,
                    format!("{subject} matches no binding of topic {topic}, and is {fate}.{listed}"),
                    "Correct the routing key, or bind a queue: in a pattern, `*` matches one word and `#` any number.".to_owned(),
                )
            }
            // One full queue rejects the whole publish. Full queues are listed first.
            Some(full @ (.., Some(_))) => (
                proto::BlockedReason::Full,
                format!("{subject} is rejected, because it is routed to {}, which is full.", name(full)),
                "Consume or purge that queue, or raise its limit.".to_owned(),
            ),
            // Every matching queue has room.
            Some(_) => {
                let names = queues.iter().map(name).collect::<Vec<_>>().join(", ");
                let more = if queue_count > queues.len() { ", and others" } else { "" };
                (proto::BlockedReason::None, format!("{subject} goes to {names}{more}."), String::new())
            }
        };
        Ok(response(Explanation::new(reason, explanation, advice)))
    }
}

fn response(Explanation { reason, text, advice, .. }: Explanation) -> proto::ExplainDeliveryResponse {
    proto::ExplainDeliveryResponse { blocked_reason: reason.into(), explanation: text, advice }
}
