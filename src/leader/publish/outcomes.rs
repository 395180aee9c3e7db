//! Says what became of a call that published: in the order in which it asked, and with the names that it used.

use bbq_engine::{PriorResult, PublishError, StaleAck};
use bbq_types::{Durability, Fanout, IdempotencyKey, Published, SmallList};

use crate::leader::calls::error::BrokerError;
use crate::leader::calls::publish_call::{
    Address, PartResult, PublishCall, Receipts, Routed, Target, TopicResult,
};
use crate::leader::core::Core;

/// The durability that the call's confirm promises: the strictest among its queues.
pub(crate) fn durability(core: &Core, call: &PublishCall, copies: &[Fanout]) -> Durability {
    let is_buffered = |copies: &Fanout| {
        let queue = core.replica.engine.queue(copies.queue);
        queue.is_some_and(|queue| queue.settings().durability == Durability::Buffered)
    };
    let buffered = call.acks.is_empty() && copies.iter().all(is_buffered);
    if buffered { Durability::Buffered } else { Durability::Synced }
}

/// The result of each part. The copies of one part are adjacent in `copies`.
pub(crate) fn results(
    core: &Core,
    copies: &[Fanout],
    published: impl IntoIterator<Item = Published>,
    addresses: &[Address],
) -> SmallList<PartResult> {
    let mut stored = copies.iter().zip(published).peekable();
    let result = |Address { target, from, count, .. }: &Address| {
        let mut own =
            std::iter::from_fn(|| stored.next_if(|(copies, _)| (*from..from + count).contains(&copies.from)));
        match target {
            Target::Queue(_) => {
                let (_, published) = own.next().expect("a queue that was named got its messages");
                PartResult::Queue(published)
            }
            Target::Topic(..) => PartResult::Topic(routed(core, own, *from, *count)),
        }
    };
    addresses.iter().map(result).collect()
}

/// For each of `count` messages the queues that took it, or had it already.
fn routed<'a>(
    core: &Core,
    stored: impl Iterator<Item = (&'a Fanout, Published)>,
    first: u32,
    count: u32,
) -> Vec<TopicResult> {
    let size = |count: u32| usize::try_from(count).unwrap_or(0);
    let mut results = vec![TopicResult { routed: Vec::new(), duplicate: true }; size(count)];
    for (copies, published) in stored {
        let Some(queue) = core.replica.engine.queue(copies.queue) else { continue };
        let own = results.iter_mut().skip(size(copies.from - first));
        for (result, (sequence, duplicate)) in own.zip(published.sequences(size(copies.count))) {
            result.routed.push(Routed { queue: queue.record().name.clone(), sequence });
            result.duplicate &= duplicate;
        }
    }
    results.iter_mut().filter(|result| result.routed.is_empty()).for_each(|none| none.duplicate = false);
    results
}

/// Why nothing of it happened.
pub(crate) fn refusal(core: &Core, call: &PublishCall, why: PublishError) -> BrokerError {
    match why {
        PublishError::Full(id, full) => match core.replica.engine.queue(id) {
            Some(queue) => BrokerError::Full(queue.record().name.clone(), full),
            None => unreachable!("a queue that is full is there"),
        },
        PublishError::Stale(stale) => stale_receipt(&call.acks, stale),
        PublishError::Repeated(recalled) => match &call.id {
            Some(id) => not_again(id, &recalled),
            None => unreachable!("only what has an id is remembered"),
        },
        PublishError::NoQueue => unreachable!("queues were just chosen among those that are there"),
    }
}

/// Why a call is neither carried out nor gets an earlier outcome.
pub(crate) fn not_again(id: &IdempotencyKey, recalled: &PriorResult) -> BrokerError {
    let call = match id {
        IdempotencyKey::Transaction(id) => return BrokerError::OtherTransaction(id.name.id.clone()),
        IdempotencyKey::Producer(call) => call,
    };
    match recalled {
        PriorResult::Completed(_) | PriorResult::IdReused => BrokerError::OtherCall(call.request_sequence),
        PriorResult::SequenceTooOld => BrokerError::CallOver(call.request_sequence),
        PriorResult::OutcomeUnknown => BrokerError::CallForgotten(call.request_sequence),
        PriorResult::TooManyProducers(producers) => {
            let owner = call.producer.owner.as_ref().into();
            BrokerError::TooManyProducers { owner, producers: *producers }
        }
    }
}

pub(crate) fn stale_receipt(
    acks: &[Receipts],
    StaleAck { queue_index: ack, ref_index: lease_ref, reason: why }: StaleAck,
) -> BrokerError {
    match acks.get(ack) {
        Some((queue, _)) => BrokerError::Stale { queue: queue.clone(), ack, receipt: lease_ref, why },
        None => unreachable!("a stale receipt is one of those that were sent"),
    }
}
