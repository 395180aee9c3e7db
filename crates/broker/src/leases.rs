//! How leases end or are extended: by a consumer's ack, nack or extend request, or by timing out.
//!
//! A lease gives one consumer a message until a deadline; the consumer refers to the lease by its *receipt*.
//! Releasing the leases of a disconnected consumer is in `dispatch::streams`.
//!
//! `dispatch` grants a lease with `Command::Lease`, which `bbq_engine` applies. `bbq_raft::Replica` passes each
//! change on to the store, whose `state::leases` saves it in sled.

use std::sync::Arc;

use bbq_engine::{Outcome, Queue, SHORT_TEXT_BYTES};
use bbq_types::{
    Command, LeaseRef, QueueId, QueueName, Receipt, ReceiptFailure, Retry, STARTS_SINCE, SessionId, Timestamp,
};

use super::batch::{Batch, CHUNK_MESSAGES};
use super::error::BrokerError;
use super::jobs::reports::PendingResults;
use super::state::State;
use crate::dispatch::types::{FailedReceipt, Settlement};

/// The length of error text that fits into what a message is charged for on disk beside its content.
const LOW_DISK_TEXT_BYTES: usize = 32;

/// Acks, nacks or extends the leases that `receipts` identify. Returns the receipts that had no effect.
pub(crate) fn settle(
    state: &mut State,
    batch: &mut Batch,
    name: &QueueName,
    receipts: &[Result<Receipt, ReceiptFailure>],
    settlement: Settlement,
) -> Result<Vec<FailedReceipt>, BrokerError> {
    let queue = state.queue_by_name(name)?;
    let id = queue.record().id;
    let mut parsed = ParsedReceipts::new(id, receipts);
    let lease_refs = std::mem::take(&mut parsed.lease_refs);
    let is_ack = settlement.is_ack();
    let mut pending_results = None;
    let requested = lease_refs.len();
    let (label, command) = match settlement {
        Settlement::Ack => ("ack", Command::Ack { queue: id, lease_refs }),
        Settlement::AckWithResults(results) => {
            pending_results = Some(PendingResults::new(state, results));
            ("ack", Command::Ack { queue: id, lease_refs })
        }
        Settlement::AckAnyAttempt => {
            // The lease may have expired, and the message been delivered again. Where that is safe, the old
            // receipt acks the new attempt.
            let lease_refs =
                lease_refs.into_iter().map(|it| latest_attempt(queue, it).unwrap_or(it)).collect();
            ("ack", Command::Ack { queue: id, lease_refs })
        }
        Settlement::Nack { retry, reason } => {
            let reason = fit_reason(state, queue, reason, requested);
            (
                if retry == Retry::Unstarted { "unstarted" } else { "nack" },
                Command::Nack { queue: id, lease_refs, retry, reason },
            )
        }
        Settlement::Extend(duration) => ("extend", Command::Extend { queue: id, lease_refs, duration }),
        Settlement::Start => {
            let current = state.engine().version();
            if current < STARTS_SINCE {
                return Err(BrokerError::VersionTooLow { feature: "start", required: STARTS_SINCE, current });
            }
            ("extend", Command::Start { queue: id, lease_refs })
        }
    };
    let mut failures = Vec::new();
    // No command is logged if none of the receipts is valid for this queue.
    if requested > 0
        && let Outcome::ReceiptsApplied(rejected) = state.apply(batch, command)
    {
        let settled = (requested - rejected.len()) as u64;
        metrics::counter!("bbq_messages_settled_total", "outcome" => label).increment(settled);
        if is_ack {
            state.activity_mut(id).record_acks(settled);
        }
        failures = rejected;
    }
    if let Some(results) = pending_results {
        results.apply(state, batch);
    }
    Ok(parsed.into_failures(failures))
}

/// Whether a consumer that has just acked has no message to go on with, so that a late response delays no work. A
/// consumer without a `session` could hold any of the queue's leases.
pub(crate) fn is_consumer_idle(state: &State, name: &QueueName, session: Option<SessionId>) -> bool {
    let Ok(queue) = state.queue_by_name(name) else { return false };
    let id = queue.record().id;
    let depth = queue.depth();
    let has_leases = match session.and_then(|session| state.consumers().stream_of_session(id, session)) {
        Some(stream) => state.engine().stream_leases(id, stream).next().is_some(),
        None => depth.leased > 0,
    };
    // In an at-most-once queue, an ack is the permission to start.
    depth.ready == 0 && !has_leases && !queue.at_most_once()
}

/// The attempt that has superseded `earlier`, if an ack of `earlier` may stand for it.
fn latest_attempt(queue: &Queue, earlier: LeaseRef) -> Option<LeaseRef> {
    // In an ordered queue, the next message would start while the latest attempt still runs. In an at-most-once
    // queue, an ack is the permission to start.
    if queue.is_ordered() || queue.at_most_once() {
        return None;
    }
    let state = queue.delivery_state(earlier.sequence)?;
    // Only the epoch shows that it is the same message: a restored server assigns the sequences again that were
    // used after its backup.
    let is_same_message = earlier.epoch == state.epoch;
    (is_same_message && (1..state.attempt.0).contains(&earlier.attempt.0))
        .then_some(LeaseRef { attempt: state.attempt, ..earlier })
}

/// Shortens the reason of a nack of `messages` if the disk, the memory or the quota has no room for it. A nack
/// cannot be refused, and a lease is only charged for a short text.
fn fit_reason(state: &State, queue: &Queue, reason: Arc<str>, messages: usize) -> Arc<str> {
    if reason.len() <= LOW_DISK_TEXT_BYTES {
        return reason;
    }
    let accounts = state.accounts();
    let id = queue.record().id;
    // Any nack can make a dead letter, which has the text twice.
    let needed = |included: usize| 2 * reason.len().saturating_sub(included) as u64 * messages as u64;
    if !accounts.has_disk_for_error_texts(id, needed(LOW_DISK_TEXT_BYTES), state.disk()) {
        cut_text(&reason, "low disk", LOW_DISK_TEXT_BYTES).into()
    } else if !accounts.has_memory_for_error_texts(queue, needed(SHORT_TEXT_BYTES)) {
        cut_text(&reason, "low memory", SHORT_TEXT_BYTES).into()
    } else if accounts.quota_bytes_free(id) == 0 {
        cut_text(&reason, "quota", SHORT_TEXT_BYTES).into()
    } else {
        reason
    }
}

/// Shortens an error text to `bytes`. A text that was longer ends with `cause`.
pub(super) fn cut_text(text: &str, cause: &str, bytes: usize) -> String {
    if text.len() <= bytes {
        return text.to_owned();
    }
    let mark = format!(" [cut: {cause}]");
    format!("{}{mark}", &text[..text.floor_char_boundary(bytes.saturating_sub(mark.len()))])
}

/// When the next lease or delay ends. `None` while the store is behind, because firing timers adds writes.
pub(crate) fn next_deadline(state: &State) -> Option<Timestamp> {
    if state.store().is_checkpoint_lagging() {
        return None;
    }
    state.engine().next_deadline()
}

/// Fires one chunk of due lease and delay timers, and further chunks while no caller is waiting.
pub(crate) fn fire_timers(state: &mut State, batch: &mut Batch, has_waiters: &dyn Fn() -> bool) {
    while next_deadline(state).is_some_and(|at| at <= batch.now) {
        state.apply(batch, Command::FireTimers { limit: CHUNK_MESSAGES });
        if !batch.has_budget() || has_waiters() {
            break;
        }
    }
}

/// Converts a receipt to a lease reference, if it was parsed successfully and belongs to `queue`.
pub(crate) fn lease_ref(
    queue: QueueId,
    receipt: &Result<Receipt, ReceiptFailure>,
) -> Result<LeaseRef, ReceiptFailure> {
    match receipt {
        Ok(receipt) if receipt.queue == queue => Ok(LeaseRef::from(*receipt)),
        Ok(_) => Err(ReceiptFailure::Invalid),
        Err(failure) => Err(*failure),
    }
}

/// A request's receipts, split into lease references for the engine and receipts that already failed.
pub(crate) struct ParsedReceipts {
    pub(crate) lease_refs: Vec<LeaseRef>,
    /// The index in the request of each lease reference.
    indexes: Vec<usize>,
    failures: Vec<FailedReceipt>,
}

impl ParsedReceipts {
    pub(crate) fn new(queue: QueueId, receipts: &[Result<Receipt, ReceiptFailure>]) -> Self {
        let mut lease_refs = Vec::new();
        let mut indexes = Vec::new();
        let mut failures = Vec::new();
        for (index, receipt) in receipts.iter().enumerate() {
            match lease_ref(queue, receipt) {
                Ok(lease_ref) => {
                    lease_refs.push(lease_ref);
                    indexes.push(index);
                }
                Err(failure) => failures.push((index, failure)),
            }
        }
        Self { lease_refs, indexes, failures }
    }

    /// Merges in the engine's failures, whose positions refer to `lease_refs`. Returns all failures in
    /// request order.
    pub(crate) fn into_failures(self, rejected: Vec<(usize, ReceiptFailure)>) -> Vec<FailedReceipt> {
        let Self { indexes, mut failures, .. } = self;
        failures.extend(
            rejected
                .into_iter()
                .filter_map(|(position, failure)| indexes.get(position).map(|&index| (index, failure))),
        );
        failures.sort_by_key(|&(index, _)| index);
        failures
    }
}
