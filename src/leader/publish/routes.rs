//! Says which queues get which messages of a call, and what its receipts settle: names become ids.
//!
//! It is decided here, against the state as the batch has it; the command that follows names queues.

use bbq_engine::{COMPARISONS_MAX, NoRoute, Queue, RouteBudget, Stale};
use bbq_types::{
    Claim, Content, Copies, Duration, Few, Priority, QueueId, QueueName, Receipt, ReceiptFailure,
};

use super::outcomes::stale_receipt;
use crate::leader::calls::error::BrokerError;
use crate::leader::calls::publish_call::{Address, PublishCall, Target};
use crate::leader::calls::receipts;
use crate::leader::core::Core;

/// Routes the messages to their queues. Fails if that costs more than one call may.
pub(crate) fn copies(core: &Core, call: &PublishCall) -> Result<Few<Copies>, BrokerError> {
    let mut all = Few::new();
    let mut budget = RouteBudget { copies: core.settings.routed_messages, comparisons: COMPARISONS_MAX };
    for Address { target, from, count, attributes } in &call.addresses {
        match target {
            Target::Queue(name) => {
                let queue = core.named(name)?;
                let copies = Copies { queue: queue.record().id, from: *from, count: *count };
                suits(queue, copies.of(&call.messages).unwrap_or_default())?;
                budget.copies = budget.copies.saturating_sub(u64::from(*count));
                all.push(copies);
            }
            Target::Topic(topic, key) => {
                let copies = core.replica.engine.route(topic, key, attributes, &mut budget);
                let copies = copies.map_err(|error| match error {
                    NoRoute::TooMuchToCompare => BrokerError::Comparisons(topic.clone()),
                    NoRoute::NoTopic => BrokerError::NoTopic(topic.clone()),
                    NoRoute::TooMany => {
                        let limit = core.settings.routed_messages;
                        BrokerError::RoutedMessages { topic: topic.clone(), limit }
                    }
                })?;
                all.extend(copies.into_iter().map(|copies| Copies { from: from + copies.from, ..copies }));
            }
        }
    }
    Ok(all)
}

/// The claims of all receipts, by their queues' ids.
pub(crate) fn claims(core: &Core, call: &PublishCall) -> Result<Vec<(QueueId, Vec<Claim>)>, BrokerError> {
    let claims = |(ack, (name, receipts)): (usize, &(QueueName, Vec<_>))| {
        let id = core.id(name)?;
        let claim = |(claim, receipt): (usize, &Result<Receipt, ReceiptFailure>)| {
            receipts::claim(id, receipt).map_err(|why| stale_receipt(&call.acks, Stale { ack, claim, why }))
        };
        Ok((id, receipts.iter().enumerate().map(claim).collect::<Result<_, _>>()?))
    };
    call.acks.iter().enumerate().map(claims).collect()
}

/// Refuses what a queue has no use for: priorities where there is an order, ordering keys and deduplication ids where they are
/// not looked at.
fn suits(queue: &Queue, messages: &[Content]) -> Result<(), BrokerError> {
    let name = || queue.record().name.clone();
    for envelope in messages.iter().filter_map(Content::envelope) {
        if queue.is_ordered() && envelope.priority != Priority::default() {
            return Err(BrokerError::NoPriorities(name()));
        }
        if !queue.by_key() && envelope.key.is_some() {
            return Err(BrokerError::NoKeys(name()));
        }
        if queue.settings().deduplication_window == Duration::default() && envelope.deduplication.is_some() {
            return Err(BrokerError::NoDeduplication(name()));
        }
    }
    Ok(())
}
