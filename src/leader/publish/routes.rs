//! Says which queues get which messages of a call, and what its receipts settle: names become ids.
//!
//! It is decided here, against the state as the batch has it; the command that follows names queues.

use bbq_engine::{COMPARISONS_MAX, Queue, RouteBudget, RouteError, StaleAck};
use bbq_types::{
    Content, Duration, Fanout, LeaseRef, Priority, QueueId, QueueName, Receipt, ReceiptFailure, SmallList,
};

use super::outcomes::stale_receipt;
use crate::leader::calls::error::BrokerError;
use crate::leader::calls::publish_call::{Address, PublishCall, Target};
use crate::leader::calls::receipts;
use crate::leader::core::Core;

/// Routes the messages to their queues. Fails if that costs more than one call may.
pub(crate) fn copies(core: &Core, call: &PublishCall) -> Result<SmallList<Fanout>, BrokerError> {
    let mut all = SmallList::new();
    let mut budget = RouteBudget { copies: core.settings.routed_messages, comparisons: COMPARISONS_MAX };
    for Address { target, from, count, attributes } in &call.addresses {
        match target {
            Target::Queue(name) => {
                let queue = core.named(name)?;
                let copies = Fanout { queue: queue.record().id, from: *from, count: *count };
                suits(queue, copies.slice(&call.messages).unwrap_or_default())?;
                budget.copies = budget.copies.saturating_sub(u64::from(*count));
                all.push(copies);
            }
            Target::Topic(topic, key) => {
                let copies = core.replica.engine.route(topic, key, attributes, &mut budget);
                let copies = copies.map_err(|error| match error {
                    RouteError::TooManyComparisons => BrokerError::Comparisons(topic.clone()),
                    RouteError::NoTopic => BrokerError::NoTopic(topic.clone()),
                    RouteError::TooManyCopies => {
                        let limit = core.settings.routed_messages;
                        BrokerError::RoutedMessages { topic: topic.clone(), limit }
                    }
                })?;
                all.extend(copies.into_iter().map(|copies| Fanout { from: from + copies.from, ..copies }));
            }
        }
    }
    Ok(all)
}

/// The claims of all receipts, by their queues' ids.
pub(crate) fn lease_refs(
    core: &Core,
    call: &PublishCall,
) -> Result<Vec<(QueueId, Vec<LeaseRef>)>, BrokerError> {
    let lease_refs = |(ack, (name, receipts)): (usize, &(QueueName, Vec<_>))| {
        let id = core.id(name)?;
        let lease_ref = |(lease_ref, receipt): (usize, &Result<Receipt, ReceiptFailure>)| {
            receipts::lease_ref(id, receipt).map_err(|why| {
                stale_receipt(&call.acks, StaleAck { queue_index: ack, ref_index: lease_ref, reason: why })
            })
        };
        Ok((id, receipts.iter().enumerate().map(lease_ref).collect::<Result<_, _>>()?))
    };
    call.acks.iter().enumerate().map(lease_refs).collect()
}

/// Refuses what a queue has no use for: priorities where there is an order, ordering keys and deduplication ids where they are
/// not looked at.
fn suits(queue: &Queue, messages: &[Content]) -> Result<(), BrokerError> {
    let name = || queue.record().name.clone();
    for envelope in messages.iter().filter_map(Content::envelope) {
        if queue.is_ordered() && envelope.priority != Priority::default() {
            return Err(BrokerError::NoPriorities(name()));
        }
        if !queue.is_by_key() && envelope.key.is_some() {
            return Err(BrokerError::NoKeys(name()));
        }
        if queue.settings().deduplication_window == Duration::default() && envelope.deduplication.is_some() {
            return Err(BrokerError::NoDeduplication(name()));
        }
    }
    Ok(())
}
