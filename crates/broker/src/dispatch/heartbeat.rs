//! A worker's heartbeat: it settles messages, renews leases and says how much the worker can take.
//!
//! Invariants:
//! - A lease is renewed only if the worker lists it or it is in transit (see `progress`), so a forgotten message expires.
//! - Repeating a heartbeat is harmless, and so is one that a later one has overtaken.
//! - A renewal that arrives after its worker has crashed delays redelivery by one wait for a reconnect at most.

use std::sync::Arc;

use bbq_types::{
    Command, Consumer, LEASE_MIN, LeaseOwner, LeaseOwnerId, LeaseRef, LeaseTerms, Millis, QueueId, QueueName,
    Receipt, ReceiptFailure, SessionId, Timestamp,
};

use bytes::Bytes;

use super::consumers::{Consumers, RECALL_AFTER};
use super::delivery::StreamEvent;
use super::progress::ResponseNumber;
use crate::batch::Batch;
use crate::dispatch::types::{FailedReceipt, Settlement, WorkerState, WorkerStatus};
use crate::error::BrokerError;
use crate::jobs::reports::{cancelled_among, record_progress};
use crate::leases::{lease_ref, settle};
use crate::state::State;
use crate::waits::Work;

/// The most streams that one step checks for messages to recall.
const RECALL_CHECKS_MAX: usize = 256;

/// One heartbeat of a session.
#[derive(Clone, Debug)]
pub struct Heartbeat {
    pub session: SessionId,
    /// Increases with each heartbeat of the session.
    pub number: u64,
    pub status: WorkerStatus,
    pub last_response: ResponseNumber,
    /// Applied in this order. A [`Settlement::Extend`] is the renewal, which shortens no lease.
    pub settlements: Vec<(Settlement, Vec<Result<Receipt, ReceiptFailure>>)>,
    pub progress: Vec<(Receipt, Bytes)>,
}

impl Heartbeat {
    /// Whether the heartbeat acks messages, and its worker neither asks for anything else nor is leaving.
    pub(crate) fn only_acks(&self) -> bool {
        let mut settlements = self.settlements.iter().filter(|(_, receipts)| !receipts.is_empty()).peekable();
        self.status.state != WorkerState::Leaving
            && settlements.peek().is_some()
            && settlements.all(|(settlement, _)| settlement.is_ack())
    }
}

/// The answer to a [`Heartbeat`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HeartbeatResult {
    /// The indexes count through the receipts of all settlements.
    pub failures: Vec<FailedReceipt>,
    /// The length of the renewed leases, if there was a renewal.
    pub lease_duration: Option<Millis>,
    /// When the next renewal is due, if there was a renewal.
    pub renew_after: Option<Millis>,
    /// The receipts of the renewal whose messages are cancelled.
    pub cancelled: Vec<Receipt>,
}

/// Applies a heartbeat to the queue `name`.
pub(crate) fn apply(
    state: &mut State,
    batch: &mut Batch,
    name: &QueueName,
    heartbeat: &Heartbeat,
) -> Result<HeartbeatResult, BrokerError> {
    let queue = state.queue_by_name(name)?;
    let id = queue.record().id;
    let default_duration = queue.settings().default_lease();
    let timeout = Some(queue.settings().processing_timeout.0).filter(|&ms| ms > 0).unwrap_or(u64::MAX);
    // `None` while the worker is reconnecting, or after it has gone.
    let stream = state.consumers().stream_of_session(id, heartbeat.session);
    state.consumers_mut().end_stall(heartbeat.session);
    let mut result = HeartbeatResult::default();

    let mut first_index = 0;
    for (settlement, receipts) in &heartbeat.settlements {
        let failures = if let &Settlement::Extend(duration) = settlement {
            let mut duration = duration.unwrap_or(default_duration);
            if stream.is_none() {
                // The worker may have died since it sent this. A live worker sees the shorter lease, and
                // renews earlier.
                duration = duration.min(Millis(state.settings().session_reconnect_ms).max(LEASE_MIN));
            }
            // A frozen worker must be recognized before `processing_timeout` ends the leases of its unstarted jobs.
            if let Some(stream) = stream {
                let patience = duration.min(Millis(timeout / 4 * 3));
                state.consumers_mut().on_renewal(stream, batch.now.after(patience));
            }
            result.renew_after = Some(Millis((duration.0 / 3).min(timeout / 4)));
            result.lease_duration = Some(duration);
            result.cancelled = cancelled_among(state, id, receipts);
            // The worker cannot name deliveries that have not reached it yet, so they are renewed for it.
            let in_transit = stream.map(|stream| leases_in_transit(state, id, stream, heartbeat));
            renew(state, batch, id, name, receipts, in_transit.unwrap_or_default(), duration)?
        } else {
            settle(state, batch, name, receipts, settlement.clone())?
        };
        // Failures are numbered across the receipts of all settlements.
        result.failures.extend(failures.into_iter().map(|(index, failure)| (first_index + index, failure)));
        first_index += receipts.len();
    }
    record_progress(state, id, &heartbeat.progress);

    if let Some(stream) = stream {
        update_credit(batch.now, state.consumers_mut(), id, stream, heartbeat);
        state.waits_mut().make_runnable(Work::Dispatch, id);
    }
    if heartbeat.status.state == WorkerState::Leaving {
        // This is the last heartbeat of a worker that is shutting down.
        if let Some(stream) = stream {
            state.consumers_mut().finish(batch, stream);
        }
        end_session(state, batch, id, heartbeat.session);
    }
    Ok(result)
}

/// The leases of `stream` that its worker cannot know of yet.
fn leases_in_transit(
    state: &State,
    queue: QueueId,
    stream: LeaseOwnerId,
    heartbeat: &Heartbeat,
) -> Vec<LeaseRef> {
    let progress = state.consumers().progress(stream);
    let Some(since) = progress.and_then(|it| it.in_transit_since(heartbeat.last_response)) else {
        return Vec::new();
    };
    let leases = state.engine().stream_leases(queue, stream);
    leases.filter(|(_, lease)| lease.granted_at >= since).map(|(lease_ref, _)| lease_ref).collect()
}

/// Extends the leases of `receipts` and those `in_transit`, unless they last longer already.
fn renew(
    state: &mut State,
    batch: &mut Batch,
    id: QueueId,
    name: &QueueName,
    receipts: &[Result<Receipt, ReceiptFailure>],
    mut in_transit: Vec<LeaseRef>,
    duration: Millis,
) -> Result<Vec<FailedReceipt>, BrokerError> {
    let queue = state.queue_by_name(name)?;
    let deadline = batch.now.after(duration);
    let lasts_longer = |lease_ref: LeaseRef| {
        queue.delivery_state(lease_ref.sequence).is_some_and(|state| {
            let is_same_attempt = state.attempt == lease_ref.attempt && state.epoch == lease_ref.epoch;
            is_same_attempt && state.lease().is_some_and(|lease| lease.deadline >= deadline)
        })
    };
    in_transit.retain(|&lease_ref| !lasts_longer(lease_ref));
    let is_due = |(_, receipt): &(usize, Result<Receipt, _>)| !lease_ref(id, receipt).is_ok_and(lasts_longer);
    let (indexes, due): (Vec<_>, Vec<_>) = receipts.iter().copied().enumerate().filter(is_due).unzip();

    if !in_transit.is_empty() {
        state.apply(batch, Command::Extend { queue: id, lease_refs: in_transit, duration: Some(duration) });
    }
    let failures = settle(state, batch, name, &due, Settlement::Extend(Some(duration)))?;
    Ok(failures.into_iter().map(|(position, failure)| (indexes[position], failure)).collect())
}

/// Passes the worker's status on to its queue's ring, unless a later heartbeat has done so.
fn update_credit(
    now: Timestamp,
    consumers: &mut Consumers,
    queue: QueueId,
    stream: LeaseOwnerId,
    heartbeat: &Heartbeat,
) {
    let is_latest = consumers.progress_mut(stream).is_some_and(|it| it.on_heartbeat(heartbeat.number));
    if is_latest && let Some(ring) = consumers.ring_mut(queue) {
        ring.set_status(stream, heartbeat.status);
        consumers.watch_for_recall(now, queue, stream);
    }
}

/// Requeues all messages of a session without counting an attempt.
fn end_session(state: &mut State, batch: &mut Batch, queue: QueueId, session: SessionId) {
    if state.engine().has_session(queue, session) {
        // No lease is transferred, so only the session of these terms matters.
        let terms = LeaseTerms {
            lease_owner: LeaseOwner::Stream(LeaseOwnerId(0)),
            duration: Millis(0),
            is_final: false,
            consumer: Arc::new(Consumer { session: Some(session), ..Consumer::default() }),
        };
        state.apply(batch, Command::Resume { queue, terms, lease_refs: Vec::new() });
    }
}

/// Asks the workers whose messages have waited too long for a slot to give them back. Taking them back unasked
/// would race with their start.
pub(crate) fn recall_waiting(state: &mut State, batch: &mut Batch) {
    for _ in 0..RECALL_CHECKS_MAX {
        let Some(stream) = state.consumers_mut().recall_timers.pop_due(batch.now) else { break };
        let Some(queue) = state.consumers().queue_of(stream) else { continue };
        if has_overdue_messages(state, queue, stream, batch.now) {
            state.consumers().notify(batch, stream, StreamEvent::Recall);
        }
        state.consumers_mut().watch_for_recall(batch.now, queue, stream);
    }
}

fn has_overdue_messages(state: &State, id: QueueId, stream: LeaseOwnerId, now: Timestamp) -> bool {
    let Some(surplus) = state.consumers().ring(id).and_then(|ring| ring.surplus(stream)) else {
        return false;
    };
    let wait_max = Millis(RECALL_AFTER.0 + surplus.ack_delay.0);
    let leases = state.engine().stream_leases(id, stream);
    leases.filter(|(_, lease)| now.since(lease.granted_at) >= wait_max).nth(surplus.slots as usize).is_some()
}
