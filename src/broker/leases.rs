//! Leases: consumers settle and extend them, or they run out.

use std::collections::BTreeMap;

use bbq_engine::Outcome;
use bbq_types::{
    Command, CountedAttempts, LeaseOwnerId, LeaseRef, QueueId, QueueName, Receipt, ReceiptFailure, Retry,
    Timestamp,
};

use super::batch::{Batch, Outgoing, PART};
use super::dispatch::consumers::DeliveryChannel;
use super::dispatch::delivery::StreamEvent;
use super::error::BrokerError;
use super::state::State;
use super::types::{FailedReceipt, Settlement};

/// Settles or extends what receipts name; which of them did nothing.
pub(crate) fn settle(
    core: &mut State,
    batch: &mut Batch,
    name: &QueueName,
    receipts: &[Result<Receipt, ReceiptFailure>],
    what: Settlement,
) -> Result<Vec<FailedReceipt>, BrokerError> {
    let queue = core.named(name)?;
    let (id, standard) = (queue.record().id, queue.record().settings.lease_duration);
    let mut sorted = Sorted::new(id, receipts);
    let lease_refs = std::mem::take(&mut sorted.lease_refs);
    let acked = what == Settlement::Ack;
    let asked = lease_refs.len();
    let (name, command) = match what {
        Settlement::Ack => ("ack", Command::Ack { queue: id, lease_refs }),
        Settlement::Nack { retry, reason } => {
            ("nack", Command::Nack { queue: id, lease_refs, retry, reason })
        }
        Settlement::Extend(duration) => {
            ("extend", Command::Extend { queue: id, lease_refs, duration: duration.unwrap_or(standard) })
        }
    };
    let mut failures = Vec::new();
    if asked > 0
        && let Outcome::ReceiptsApplied(refused) = core.act(batch, command)
    {
        let settled = (asked - refused.len()) as u64;
        metrics::counter!("bbq_messages_settled_total", "outcome" => name).increment(settled);
        if acked {
            core.stats.of(id).acked += settled;
        }
        failures = refused;
    }
    Ok(sorted.refused(failures))
}

/// When the next lease or delay ends. Once the store has much to write, that waits, too.
pub(crate) fn next_deadline(core: &State) -> Option<Timestamp> {
    core.replica.engine.next_deadline().filter(|_| !core.replica.store.is_checkpoint_lagging())
}

/// Ends leases and delays whose time has come: a part of them, and more while nobody waits.
pub(crate) fn end_due(core: &mut State, batch: &mut Batch, is_awaited: &dyn Fn() -> bool) {
    while next_deadline(core).is_some_and(|at| at <= batch.now) {
        give_back_unbegun(core, batch);
        core.act(batch, Command::FireTimers { limit: PART });
        if !batch.has_room() || is_awaited() {
            break;
        }
    }
}

/// Messages whose leases are over, and that their consumers had not begun to work on: their attempts don't count.
fn give_back_unbegun(core: &mut State, batch: &mut Batch) {
    let mut due: BTreeMap<(QueueId, LeaseOwnerId), Vec<LeaseRef>> = BTreeMap::new();
    for (id, sequence) in core.replica.engine.due_timers(batch.now).take(PART as usize) {
        // Where there is an order, what goes back takes along what was leased after it.
        let Some(queue) = core.replica.engine.queue(id).filter(|queue| !queue.is_ordered()) else {
            continue;
        };
        let Some(delivery_state) = queue.delivery_state(sequence) else { continue };
        let Some(lease) = delivery_state.lease() else { continue };
        let lease_owner = lease.lease_owner.id();
        if core.consumers.consumer(lease_owner).is_some_and(|consumer| consumer.unsettled.is_known()) {
            let lease_ref = LeaseRef { sequence, attempt: delivery_state.attempt, epoch: lease.epoch };
            due.entry((id, lease_owner)).or_default().push(lease_ref);
        }
    }
    for ((queue, lease_owner), mut lease_refs) in due {
        let Some(consumer) = core.consumers.consumer(lease_owner) else { continue };
        let CountedAttempts::Only(begun) =
            consumer.unsettled.charged(&core.replica.engine, queue, lease_owner)
        else {
            continue;
        };
        lease_refs.retain(|lease_ref| begun.binary_search(&lease_ref.sequence).is_err());
        if lease_refs.is_empty() {
            continue;
        }
        let lost = lease_refs.iter().map(|&LeaseRef { sequence, attempt, epoch }| {
            (Receipt { queue, sequence, attempt, epoch }, ReceiptFailure::Expired)
        });
        if let DeliveryChannel::Stream(line) = &consumer.line {
            batch.outgoing.push(Outgoing::ToStream(line.clone(), StreamEvent::Lost(lost.collect())));
        }
        let (retry, reason) = (Retry::Unstarted, "".into());
        core.act(batch, Command::Nack { queue, lease_refs, retry, reason });
    }
}

/// The claim that a receipt makes on a message of this queue, if it may count.
pub(crate) fn lease_ref(
    queue: QueueId,
    receipt: &Result<Receipt, ReceiptFailure>,
) -> Result<LeaseRef, ReceiptFailure> {
    match receipt {
        Ok(receipt) if receipt.queue == queue => Ok(LeaseRef::from(*receipt)),
        Ok(_) => Err(ReceiptFailure::Invalid),
        Err(why) => Err(*why),
    }
}

/// The receipts of a call.
pub(crate) struct Sorted {
    pub(crate) lease_refs: Vec<LeaseRef>,
    /// The place of each claim in the call.
    places: Vec<usize>,
    refused: Vec<FailedReceipt>,
}

impl Sorted {
    /// Sorts receipts that are to name messages of this queue.
    pub(crate) fn new(queue: QueueId, receipts: &[Result<Receipt, ReceiptFailure>]) -> Self {
        let (mut lease_refs, mut places, mut refused) = (Vec::new(), Vec::new(), Vec::new());
        for (place, receipt) in receipts.iter().enumerate() {
            match lease_ref(queue, receipt) {
                Ok(lease_ref) => {
                    lease_refs.push(lease_ref);
                    places.push(place);
                }
                Err(why) => refused.push((place, why)),
            }
        }
        Self { lease_refs, places, refused }
    }

    /// All refusals, in the order of the call, once the engine has refused some of the claims too.
    pub(crate) fn refused(self, lease_refs: Vec<(usize, ReceiptFailure)>) -> Vec<FailedReceipt> {
        let Self { places, mut refused, .. } = self;
        refused
            .extend(lease_refs.into_iter().filter_map(|(at, why)| places.get(at).map(|&place| (place, why))));
        refused.sort_by_key(|&(place, _)| place);
        refused
    }
}
