//! The results and the progress that workers report for messages with an id.
//!
//! Invariant: a report never fails its call. A report that cannot be kept is dropped.

use bbq_types::{AckResult, Command, DeliveryState, QueueId, Receipt, ReceiptFailure, Sequence};
use bytes::Bytes;

use crate::batch::Batch;
use crate::state::State;

/// The progress of all messages may take this fraction of the memory for the state.
const PROGRESS_MEMORY_DIVISOR: u64 = 32;

/// The results of the messages that a call is about to ack.
pub(crate) struct PendingResults(Vec<(Receipt, AckResult)>);

/// Whether `receipt` is that of the latest attempt of a message that may have an id.
fn is_current(state: &State, receipt: Receipt) -> bool {
    state.engine().queue(receipt.queue).is_some_and(|queue| {
        queue.may_have_id(receipt.sequence)
            && queue
                .delivery_state(receipt.sequence)
                .is_some_and(|it| it.attempt == receipt.attempt && it.epoch == receipt.epoch)
    })
}

impl PendingResults {
    /// Call this before the ack. It leaves out the results of a repeated or stale one.
    pub(crate) fn new(state: &State, mut results: Vec<(Receipt, AckResult)>) -> Self {
        results.retain(|&(receipt, _)| is_current(state, receipt));
        Self(results)
    }

    /// Call this right after the ack. Logs the results of the messages that it has removed.
    pub(crate) fn apply(mut self, state: &mut State, batch: &mut Batch) {
        self.0.retain(|&(receipt, _)| !is_current(state, receipt));
        let keeps_results = has_room_for_results(state);
        if !keeps_results {
            metrics::counter!("bbq_results_dropped_total").increment(self.0.len() as u64);
        }
        for of_queue in self.0.chunk_by(|(a, _), (b, _)| a.queue == b.queue) {
            let fit = |(receipt, result): &(Receipt, AckResult)| {
                (receipt.sequence, if keeps_results { result.clone() } else { AckResult::Dropped })
            };
            let results = of_queue.iter().map(fit).collect();
            state.apply(batch, Command::AddResults { queue: of_queue[0].0.queue, results });
        }
    }
}

/// Acks are never refused, so in the end only this keeps their results within the memory and out of the disk's reserve.
fn has_room_for_results(state: &State) -> bool {
    let store = state.store();
    state.check_disk_space().is_ok()
        && store.has_disk_space_for_results()
        && store.memtable_bytes() < 2 * store.options().memtable_lease_bytes_max
}

/// Records the progress of those messages of `queue` that are leased under their receipts.
pub(crate) fn record_progress(state: &mut State, queue: QueueId, reports: &[(Receipt, Bytes)]) {
    let bytes_max =
        usize::try_from(state.settings().state_bytes / PROGRESS_MEMORY_DIVISOR).unwrap_or(usize::MAX);
    for (receipt, progress) in reports {
        if receipt.queue == queue && is_current(state, *receipt) && is_leased(state, queue, receipt.sequence)
        {
            state.watchers_mut().set_progress(queue, receipt.sequence, progress.clone(), bytes_max);
        }
    }
}

fn is_leased(state: &State, queue: QueueId, sequence: Sequence) -> bool {
    state.engine().queue(queue).and_then(|queue| queue.delivery_state(sequence)?.lease()).is_some()
}

/// Those `receipts` of `queue` whose consumers are asked to stop.
pub(crate) fn cancelled_among(
    state: &State,
    queue: QueueId,
    receipts: &[Result<Receipt, ReceiptFailure>],
) -> Vec<Receipt> {
    let is_cancelled = |receipt: &Receipt| {
        let delivery_state =
            state.engine().queue(queue).and_then(|queue| queue.delivery_state(receipt.sequence));
        receipt.queue == queue
            && delivery_state.is_some_and(DeliveryState::is_cancelled)
            && is_current(state, *receipt)
    };
    receipts.iter().flatten().copied().filter(is_cancelled).collect()
}
