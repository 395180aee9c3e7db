//! [`State`]: what a session holds, and what its next heartbeat says. It does no I/O and reads no clock.
//!
//! Invariants:
//! - A settlement is in one heartbeat at a time, and stays pending until a heartbeat with it is answered.
//! - A message starts only while the last renewal is known to be in effect.
//! - Only the server ends a lease. Nothing is cancelled because the server is out of reach.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::proto::{self, WorkerState};
use crate::receipts::RECEIPTS_MAX;
use crate::rpc::TIMEOUT_MAX;
use crate::settlement::{Disposition, Pending, Signals};
use crate::spans::Span;
use crate::{Error, FailedReceipt, Nack, ReceiptFailure};

/// The settlements of one heartbeat. These limits keep it below 1 MiB, which is nginx's default limit.
const SETTLEMENTS_MAX: usize = 5_000;
const NACK_GROUPS_MAX: usize = 250;
const HEARTBEAT_RESULT_BYTES: usize = 128 << 10;
const HEARTBEAT_PROGRESS_BYTES: usize = 64 << 10;
/// How long a progress waits for a heartbeat that is sent anyway. This bounds the calls of a talkative handler.
const PROGRESS_DELAY: Duration = Duration::from_millis(100);
/// How long an ack waits for others, while the server allows that and settlements are at least this frequent.
const ACK_DELAY: Duration = Duration::from_millis(10);
/// The least time from any heartbeat to an extra one.
const EXTRA_INTERVAL: Duration = Duration::from_millis(2);
/// A consumer with more pending settlements is busy, and saves CPU time with full heartbeats. It sends no extra one.
const EXTRA_PENDING_MAX: usize = 32;
/// Guards against a busy loop if an answer has no `renew_after`.
const RENEW_AFTER_MIN: Duration = Duration::from_millis(100);

/// The options of a session.
#[derive(Clone)]
pub(crate) struct Options {
    /// Without `receipts` and `status`.
    pub(crate) request: proto::SubscribeRequest,
    /// Whether the leases of started messages are renewed.
    pub(crate) auto_extend: bool,
}

pub(crate) struct State {
    options: Options,
    stage: WorkerState,
    /// The error that has ended the stream or the heartbeats for good.
    error: Option<Error>,
    /// The number of the current stream's latest deliveries. `None` before its first response.
    last_response: Option<u64>,
    has_opened: bool,

    /// The messages that have not started.
    waiting: VecDeque<proto::Delivery>,
    /// The other leased messages, by receipt.
    leases: HashMap<String, Lease>,
    /// The settlements that are in no heartbeat, oldest first.
    unsent: VecDeque<Queued>,
    /// `SubscribeResponse.acks_may_wait` of the latest deliveries.
    acks_may_wait: bool,
    last_settled_at: Option<Instant>,
    /// How many of `unsent` are acks that wait for others, and until when.
    held_acks: Option<(usize, Instant)>,
    /// The settlements of each heartbeat in flight, by its number.
    sent: BTreeMap<u64, Vec<Queued>>,
    /// By receipt, the latest progress that has not been sent.
    progress: HashMap<String, Bytes>,
    /// Whether the server may have a lease of this session that is not in `waiting` or `leases`.
    has_abandoned_leases: bool,

    busy_slots: u32,
    heartbeat_number: u64,
    is_heartbeat_due: bool,
    is_renewal_due: bool,
    renew_at: Option<Instant>,
    /// When an extra heartbeat may begin. `None` unless a regular one is in flight, and none has failed lately.
    extra_at: Option<Instant>,
    /// Whether a heartbeat has failed, and no regular one has been answered since.
    has_failed: bool,
    /// When `progress` calls for a heartbeat of its own.
    progress_at: Option<Instant>,
    /// Until when the leases of the waiting messages certainly last.
    valid_until: Option<Instant>,
}

enum Lease {
    Started(Signals),
    /// A transaction acks it. That ends the lease, so a renewal may fail without anything being lost.
    InTransaction(Signals),
    /// It is in `unsent` or `sent`. It is not renewed, because an answer does not say which of the two has failed.
    Settling,
}

enum Queued {
    /// A handler's result. `Client::close` waits for the token.
    Result(Pending, TaskTrackerToken),
    /// A nack of the session's own.
    Returned(String, Nack),
}

/// A heartbeat in flight.
pub(crate) struct Beat {
    number: u64,
    is_extra: bool,
    progress: HashMap<String, Bytes>,
    renews: bool,
    stage: WorkerState,
    /// The call belongs to the trace of its first result.
    pub(crate) span: Option<Span>,
}

/// A result that has left the session. It is reported outside the lock, because that runs a logger.
pub(crate) struct Answered {
    pending: Pending,
    result: Result<(), Error>,
    _unconfirmed: TaskTrackerToken,
}

impl State {
    pub(crate) fn new(options: Options) -> Self {
        Self {
            options,
            stage: WorkerState::Working,
            error: None,
            last_response: None,
            has_opened: false,
            waiting: VecDeque::new(),
            leases: HashMap::new(),
            unsent: VecDeque::new(),
            acks_may_wait: false,
            last_settled_at: None,
            held_acks: None,
            sent: BTreeMap::new(),
            progress: HashMap::new(),
            has_abandoned_leases: false,
            busy_slots: 0,
            heartbeat_number: 0,
            is_heartbeat_due: false,
            is_renewal_due: false,
            renew_at: None,
            extra_at: None,
            has_failed: false,
            progress_at: None,
            valid_until: None,
        }
    }

    /// Whether any stream has had a response.
    pub(crate) fn has_opened(&self) -> bool {
        self.has_opened
    }

    pub(crate) fn is_leaving(&self) -> bool {
        self.stage == WorkerState::Leaving
    }

    pub(crate) fn error(&self) -> Option<&Error> {
        self.error.as_ref()
    }

    /// Records a final error. One that comes while stopping does not turn a clean stop into a failure.
    pub(crate) fn fail(&mut self, error: Error) {
        if self.stage == WorkerState::Working {
            self.error.get_or_insert(error);
        }
    }

    /// Records that the session's task has panicked. Unlike [`State::fail`], that also counts while draining.
    pub(crate) fn abort(&mut self, error: Error) {
        self.error.get_or_insert(error);
    }

    /// Starts the oldest waiting message, if it may start.
    pub(crate) fn take(&mut self, now: Instant) -> Option<(proto::Delivery, Signals)> {
        if self.valid_until.is_none_or(|until| until <= now) {
            return None;
        }
        let delivery = self.waiting.pop_front()?;
        let signals = Signals::of(&delivery);
        self.leases.insert(delivery.receipt.clone(), Lease::Started(signals.clone()));
        Some((delivery, signals))
    }

    /// Notes the progress of a started message.
    pub(crate) fn report_progress(&mut self, receipt: &str, progress: Bytes, now: Instant) {
        if self.holds(receipt) {
            self.progress.insert(receipt.to_owned(), progress);
            self.progress_at.get_or_insert(now + PROGRESS_DELAY);
        }
    }

    pub(crate) fn settle(&mut self, pending: Pending, unconfirmed: TaskTrackerToken, now: Instant) {
        let is_frequent = self.last_settled_at.replace(now).is_some_and(|last| now < last + ACK_DELAY);
        if is_frequent
            && self.acks_may_wait
            && self.stage == WorkerState::Working
            && pending.is_unawaited_ack()
        {
            self.held_acks.get_or_insert((0, now + ACK_DELAY)).0 += 1;
        }
        self.leases.insert(pending.receipt.clone(), Lease::Settling);
        self.unsent.push_back(Queued::Result(pending, unconfirmed));
    }

    /// Nacks every message that has started and is not being settled.
    pub(crate) fn nack_started(&mut self, nack: &Nack) {
        for (receipt, lease) in &mut self.leases {
            if let Lease::Started(signals) = lease {
                signals.lost.cancel();
                *lease = Lease::Settling;
                self.unsent.push_back(Queued::Returned(receipt.clone(), nack.clone()));
            }
        }
    }

    /// Forgets a started message. Its lease is left to expire.
    pub(crate) fn release(&mut self, receipt: &str) {
        if let Some(Lease::Started(_) | Lease::InTransaction(_)) = self.leases.get(receipt) {
            self.leases.remove(receipt);
            self.has_abandoned_leases = true;
        }
    }

    pub(crate) fn begin_transaction(&mut self, receipt: &str) {
        let Some(lease) = self.leases.get_mut(receipt) else { return };
        if let Lease::Started(signals) = lease {
            *lease = Lease::InTransaction(signals.clone());
        }
    }

    pub(crate) fn end_transaction<T>(&mut self, receipt: &str, result: &Result<T, Error>) {
        if result.is_ok() {
            self.leases.remove(receipt);
            return;
        }
        let Some(lease) = self.leases.get_mut(receipt) else { return };
        if let Lease::InTransaction(signals) = lease {
            *lease = Lease::Started(signals.clone());
        }
    }

    /// Whether the server counts the started message with `receipt` against this session's credit.
    pub(crate) fn holds(&self, receipt: &str) -> bool {
        self.leases.contains_key(receipt)
    }

    pub(crate) fn set_busy_slots(&mut self, busy_slots: u32) {
        self.is_heartbeat_due |= busy_slots != self.busy_slots;
        self.busy_slots = busy_slots;
    }

    /// Reports that one of the handlers counted by `set_busy_slots` has ended.
    pub(crate) fn free_busy_slot(&mut self) {
        self.set_busy_slots(self.busy_slots.saturating_sub(1));
    }

    /// Takes no more messages, and returns the waiting ones. The started ones keep their leases.
    pub(crate) fn drain(&mut self) {
        if self.stage == WorkerState::Working {
            self.stage = WorkerState::Draining;
            self.is_heartbeat_due = true;
            self.return_waiting();
        }
    }

    /// Whether the server has yet to answer a handler's result.
    pub(crate) fn has_pending_results(&self) -> bool {
        self.pending_results().next().is_some()
    }

    fn pending_results(&self) -> impl Iterator<Item = &Queued> {
        let pending = self.sent.values().flatten().chain(&self.unsent);
        pending.filter(|queued| matches!(queued, Queued::Result(..)))
    }

    /// Begins to end the session, which makes the server requeue whatever is not settled.
    pub(crate) fn leave(&mut self) {
        self.stage = WorkerState::Leaving;
        self.is_heartbeat_due = true;
        self.forget_waiting();
        for lease in self.leases.values() {
            if let Lease::Started(signals) = lease {
                signals.lost.cancel();
            }
        }
    }

    /// Whether it is worth waiting for a server that is down, to tell it about leaving.
    pub(crate) fn has_leases(&self) -> bool {
        self.has_abandoned_leases || !self.leases.is_empty()
    }

    /// Gives up all that is left. Returns the number of unconfirmed results.
    pub(crate) fn end(&mut self) -> usize {
        self.leave();
        let results = self.pending_results().count();
        // Dropping a result fails its `Settlement`.
        self.sent.clear();
        self.unsent.clear();
        results
    }

    /// The request that opens a stream. The server requeues the session's messages that it does not list.
    pub(crate) fn subscribe_request(&self) -> proto::SubscribeRequest {
        proto::SubscribeRequest {
            receipts: self.leases.keys().take(RECEIPTS_MAX).cloned().collect(),
            status: Some(self.status(self.stage)),
            ..self.options.request.clone()
        }
    }

    pub(crate) fn end_stream(&mut self) {
        self.last_response = None;
        self.forget_waiting();
    }

    pub(crate) fn receive(&mut self, response: proto::SubscribeResponse) {
        self.has_opened = true;
        // A stream's first response calls for a renewal.
        self.is_renewal_due |= self.last_response.is_none();
        self.last_response = self.last_response.max(Some(response.number));
        if !response.deliveries.is_empty() {
            self.acks_may_wait = response.acks_may_wait;
            self.held_acks.take_if(|_| !response.acks_may_wait);
        }
        self.waiting.extend(response.deliveries);
        let mut lost = reasons(response.lost);
        lost.retain(|receipt, reason| {
            let is_renewed = self.options.auto_extend || !self.leases.contains_key(receipt);
            let may_be_restored = *reason == ReceiptFailure::Expired && is_renewed;
            if may_be_restored {
                // A renewal restores the lease, unless another consumer has got the message.
                self.valid_until = None;
                self.is_renewal_due = true;
            }
            !may_be_restored
        });
        self.lose(&lost);
        match self.stage {
            WorkerState::Leaving => self.forget_waiting(),
            WorkerState::Working if !response.recall => {}
            _ => self.return_waiting(),
        }
        self.cancel(&response.cancelled);
    }

    /// When the next heartbeat is due, unless something else calls for one first.
    pub(crate) fn due_at(&self) -> Option<Instant> {
        let acks_at = self.held_acks.map(|(_, until)| until);
        self.renew_at.into_iter().chain(self.progress_at).chain(acks_at).min()
    }

    /// Whether there is a reason to send a heartbeat, other than the time.
    pub(crate) fn is_heartbeat_due(&self) -> bool {
        self.has_opened() && (self.is_heartbeat_due || self.is_renewal_due || self.has_due_settlements())
    }

    fn has_due_settlements(&self) -> bool {
        self.unsent.len() > self.held_acks.map_or(0, |(count, _)| count)
    }

    /// The next regular heartbeat, if one is due. It must be answered or failed before the next call.
    pub(crate) fn begin_heartbeat(&mut self, now: Instant) -> Option<(Beat, proto::HeartbeatRequest)> {
        self.is_renewal_due |= self.renew_at.take_if(|renew_at| *renew_at <= now).is_some();
        self.is_heartbeat_due |= self.progress_at.take_if(|progress_at| *progress_at <= now).is_some();
        self.held_acks.take_if(|(_, until)| *until <= now);
        if !self.is_heartbeat_due() {
            return None;
        }
        let (mut beat, mut request) = self.begin_settling();
        beat.progress = self.take_progress(now);
        beat.renews = std::mem::take(&mut self.is_renewal_due) && !self.is_leaving();
        request.progress.clone_from(&beat.progress);
        request.renewal = beat.renews.then(|| self.renewal());
        self.extra_at = (!self.has_failed).then_some(now + EXTRA_INTERVAL);
        Some((beat, request))
    }

    /// When settlements should go beside the regular heartbeat, instead of missing the server's next fsync. A consumer
    /// with waiting messages is not held up by that, and one with a `concurrency` of 0 must settle in order.
    pub(crate) fn extra_due_at(&self) -> Option<Instant> {
        let is_useful =
            self.has_due_settlements() && self.waiting.is_empty() && self.options.request.concurrency > 0;
        if !is_useful || self.is_leaving() {
            return None;
        }
        let pending = self.unsent.len() + self.sent.values().map(Vec::len).sum::<usize>();
        if pending <= EXTRA_PENDING_MAX { self.extra_at } else { None }
    }

    /// An extra heartbeat, if one is due. It has no renewal and no progress, whose order matters.
    pub(crate) fn begin_extra(&mut self, now: Instant) -> Option<(Beat, proto::HeartbeatRequest)> {
        if self.extra_due_at()? > now {
            return None;
        }
        self.extra_at = Some(now + EXTRA_INTERVAL);
        let (beat, request) = self.begin_settling();
        Some((Beat { is_extra: true, ..beat }, request))
    }

    /// Begins a heartbeat with the status and the oldest unsent settlements.
    fn begin_settling(&mut self) -> (Beat, proto::HeartbeatRequest) {
        let mut acks = Vec::new();
        let mut nacks: HashMap<&Nack, Vec<String>> = HashMap::new();
        let mut results = HashMap::new();
        let mut result_bytes = 0;
        let mut settlements = 0;
        let mut span = None;
        for queued in self.unsent.iter().take(SETTLEMENTS_MAX) {
            if nacks.len() == NACK_GROUPS_MAX || result_bytes >= HEARTBEAT_RESULT_BYTES {
                break;
            }
            settlements += 1;
            match queued.nack() {
                Some(nack) => nacks.entry(nack).or_default().push(queued.receipt().to_owned()),
                None => acks.push(queued.receipt().to_owned()),
            }
            let Queued::Result(pending, _) = queued else { continue };
            if matches!(pending.disposition, Disposition::Ack) && !pending.ack_result.is_empty() {
                result_bytes += pending.receipt.len() + pending.ack_result.len();
                results.insert(pending.receipt.clone(), pending.ack_result.clone());
            }
            span.get_or_insert_with(|| pending.span.clone());
        }
        let nacks = nacks.into_iter().map(|(nack, receipts)| nack.request("", receipts)).collect();
        // LEAVING would requeue the messages whose settlements are not in this heartbeat.
        let must_stay = self.is_leaving() && (settlements < self.unsent.len() || !self.sent.is_empty());
        let stage = if must_stay { WorkerState::Draining } else { self.stage };
        self.is_heartbeat_due = must_stay;
        self.held_acks = None;
        self.heartbeat_number += 1;
        let number = self.heartbeat_number;
        self.sent.insert(number, self.unsent.drain(..settlements).collect());
        let request = proto::HeartbeatRequest {
            queue: self.options.request.queue.clone(),
            session: self.options.request.session.clone(),
            number,
            status: Some(self.status(stage)),
            last_response: self.last_response.unwrap_or(0),
            acks,
            nacks,
            renewal: None,
            progress: HashMap::new(),
            results,
        };
        (Beat { number, is_extra: false, progress: HashMap::new(), renews: false, stage, span }, request)
    }

    /// Removes the progress for one heartbeat. What does not fit is due at once.
    fn take_progress(&mut self, now: Instant) -> HashMap<String, Bytes> {
        self.progress.retain(|receipt, _| matches!(self.leases.get(receipt), Some(Lease::Started(_))));
        let mut bytes = 0;
        let mut taken = HashMap::new();
        for (receipt, progress) in std::mem::take(&mut self.progress) {
            bytes += receipt.len() + progress.len();
            if bytes <= HEARTBEAT_PROGRESS_BYTES {
                taken.insert(receipt, progress);
            } else {
                self.progress.insert(receipt, progress);
            }
        }
        self.progress_at = (!self.progress.is_empty()).then_some(now);
        taken
    }

    /// Applies the answer to a heartbeat that was sent at `sent_at`.
    pub(crate) fn complete_heartbeat(
        &mut self,
        beat: &Beat,
        sent_at: Instant,
        response: proto::HeartbeatResponse,
    ) -> Vec<Answered> {
        let failures = reasons(response.failures);
        let answered = self.answer(beat, |receipt| match failures.get(receipt) {
            Some(&reason) => Err(Error::Receipt { receipt: receipt.to_owned(), reason }),
            None => Ok(()),
        });
        self.lose(&failures);
        self.cancel(&response.cancelled);
        if beat.renews {
            let duration = |duration: Option<prost_types::Duration>| {
                duration.and_then(|it| Duration::try_from(it).ok()).unwrap_or_default().min(TIMEOUT_MAX)
            };
            self.renew_at = Some(sent_at + duration(response.renew_after).max(RENEW_AFTER_MIN));
            // If another renewal has been asked for since, this one may not have covered everything.
            if !self.is_renewal_due {
                self.valid_until = Some(sent_at + duration(response.lease_duration));
            }
        }
        answered
    }

    /// Makes the next regular heartbeat repeat all that `beat` has said.
    pub(crate) fn repeat_heartbeat(&mut self, beat: &Beat) {
        self.is_heartbeat_due = true;
        self.is_renewal_due |= beat.renews;
        self.has_failed = true;
        self.extra_at = None;
        for queued in self.sent.remove(&beat.number).unwrap_or_default().into_iter().rev() {
            self.unsent.push_front(queued);
        }
        for (receipt, progress) in &beat.progress {
            self.progress.entry(receipt.clone()).or_insert_with(|| progress.clone());
        }
    }

    /// Fails the settlements of a heartbeat that the server has refused for good.
    pub(crate) fn refuse_heartbeat(&mut self, beat: &Beat, error: &Error) -> Vec<Answered> {
        self.answer(beat, |_| Err(error.clone()))
    }

    /// Ends `beat`, and removes its settlements.
    fn answer(&mut self, beat: &Beat, result_of: impl Fn(&str) -> Result<(), Error>) -> Vec<Answered> {
        if !beat.is_extra {
            self.has_failed = false;
            self.extra_at = None;
        }
        let settlements = self.sent.remove(&beat.number).unwrap_or_default();
        let mut answered = Vec::with_capacity(settlements.len());
        for queued in settlements {
            self.leases.remove(queued.receipt());
            if let Queued::Result(pending, _unconfirmed) = queued {
                answered.push(Answered { result: result_of(&pending.receipt), pending, _unconfirmed });
            }
        }
        answered
    }

    fn status(&self, stage: WorkerState) -> proto::WorkerStatus {
        proto::WorkerStatus { state: stage.into(), busy_slots: self.busy_slots }
    }

    fn renewal(&self) -> proto::Renewal {
        let is_renewed = |lease: &Lease| self.options.auto_extend && !matches!(lease, Lease::Settling);
        let started = self.leases.iter().filter(|(_, lease)| is_renewed(lease)).map(|(receipt, _)| receipt);
        let waiting = self.waiting.iter().map(|delivery| &delivery.receipt);
        proto::Renewal {
            receipts: started.chain(waiting).cloned().collect(),
            lease_duration: self.options.request.lease_duration,
        }
    }

    fn lose(&mut self, lost: &HashMap<String, ReceiptFailure>) {
        if lost.is_empty() {
            return;
        }
        for receipt in lost.keys() {
            match self.leases.get(receipt) {
                Some(Lease::Started(signals)) => signals.lost.cancel(),
                // A transaction reports its own failure.
                Some(Lease::InTransaction(_)) => {}
                Some(Lease::Settling) | None => continue,
            }
            self.leases.remove(receipt);
        }
        for receipt in self.remove_waiting(|receipt| lost.contains_key(receipt)) {
            // This refunds the attempt, unless another consumer has the message by now.
            if let Some(ReceiptFailure::Expired | ReceiptFailure::TimedOut) = lost.get(&receipt) {
                self.return_unstarted(receipt);
            }
        }
    }

    /// Asks the started messages among `receipts` to stop, and returns the waiting ones. One that is in a
    /// transaction is left alone: if that fails, the next renewal reports it again.
    fn cancel(&mut self, receipts: &[String]) {
        for receipt in receipts {
            match self.leases.get(receipt) {
                Some(Lease::Started(Signals { cancel_requested: Some(token), .. })) => token.cancel(),
                Some(_) => {}
                None => {
                    for receipt in self.remove_waiting(|waiting| waiting == receipt) {
                        self.return_unstarted(receipt);
                    }
                }
            }
        }
    }

    fn return_waiting(&mut self) {
        for receipt in self.remove_waiting(|_| true) {
            self.return_unstarted(receipt);
        }
    }

    /// The server requeues them when the next stream does not list them, or when the session ends.
    fn forget_waiting(&mut self) {
        self.has_abandoned_leases |= !self.remove_waiting(|_| true).is_empty() && self.is_leaving();
    }

    /// Removes the waiting messages whose receipts match, and returns those.
    fn remove_waiting(&mut self, matches: impl Fn(&str) -> bool) -> Vec<String> {
        let mut removed = Vec::new();
        self.waiting.retain_mut(|proto::Delivery { receipt, .. }| {
            let stays = !matches(receipt);
            if !stays {
                removed.push(std::mem::take(receipt));
            }
            stays
        });
        removed
    }

    fn return_unstarted(&mut self, receipt: String) {
        self.leases.insert(receipt.clone(), Lease::Settling);
        self.unsent.push_back(Queued::Returned(receipt, Nack::unstarted()));
    }
}

impl Answered {
    pub(crate) fn report(self, queue: &str) {
        self.pending.complete(queue, self.result);
    }
}

impl Beat {
    /// Whether its answer confirms the end of the session.
    pub(crate) fn is_last(&self) -> bool {
        self.stage == WorkerState::Leaving
    }
}

impl Queued {
    fn receipt(&self) -> &str {
        match self {
            Self::Result(Pending { receipt, .. }, _) | Self::Returned(receipt, _) => receipt,
        }
    }

    /// `None` for an ack.
    fn nack(&self) -> Option<&Nack> {
        match self {
            Self::Result(Pending { disposition: Disposition::Ack, .. }, _) => None,
            Self::Result(Pending { disposition: Disposition::Nack(nack), .. }, _)
            | Self::Returned(_, nack) => Some(nack),
        }
    }
}

fn reasons(failures: Vec<proto::ReceiptFailure>) -> HashMap<String, ReceiptFailure> {
    failures.into_iter().map(FailedReceipt::from).map(|failed| (failed.receipt, failed.reason)).collect()
}

#[cfg(test)]
mod tests {
    use proto::ReceiptFailureReason as Reason;

    use super::*;

    const LEASE: Duration = Duration::from_secs(30);

    /// A session whose stream has delivered `receipts`, and whose first renewal was answered at `now`.
    fn holding(receipts: &[&str], now: Instant) -> State {
        let request = proto::SubscribeRequest::default();
        let mut state = State::new(Options { request, auto_extend: true });
        let delivery = |receipt: &&str| proto::Delivery {
            receipt: (*receipt).into(),
            message: Some(proto::Message { id: (*receipt).into(), ..Default::default() }),
            ..Default::default()
        };
        let deliveries = receipts.iter().map(delivery).collect();
        state.receive(proto::SubscribeResponse { deliveries, ..Default::default() });
        exchange(&mut state, now, Vec::new());
        state
    }

    /// Sends the heartbeat that is due, and answers it.
    fn exchange(
        state: &mut State,
        now: Instant,
        failures: Vec<proto::ReceiptFailure>,
    ) -> proto::HeartbeatRequest {
        let (beat, request) = state.begin_heartbeat(now).unwrap();
        let lease_duration = LEASE.try_into().ok();
        let renew_after = (LEASE / 3).try_into().ok();
        let response =
            proto::HeartbeatResponse { failures, lease_duration, renew_after, cancelled: Vec::new() };
        state.complete_heartbeat(&beat, now, response);
        request
    }

    fn failure(receipt: &str, reason: Reason) -> proto::ReceiptFailure {
        proto::ReceiptFailure { receipt: receipt.into(), reason: reason.into() }
    }

    #[test]
    fn without_a_renewal_nothing_starts_and_nothing_is_cancelled() {
        let now = Instant::now();
        let mut state = holding(&["a", "b"], now);
        let (_, Signals { lost, .. }) = state.take(now).unwrap();
        let later = now + LEASE;
        let (beat, _) = state.begin_heartbeat(later).unwrap();
        state.repeat_heartbeat(&beat);
        assert!(state.take(later).is_none() && !lost.is_cancelled());
        assert_eq!(exchange(&mut state, later, Vec::new()).renewal.unwrap().receipts, ["a", "b"]);
        assert!(state.take(later).is_some());
    }

    #[test]
    fn an_expired_lease_is_lost_only_if_its_renewal_fails() {
        let now = Instant::now();
        let mut state = holding(&["a", "b"], now);
        let (_, Signals { lost, .. }) = state.take(now).unwrap();
        let expired = vec![failure("a", Reason::Expired), failure("b", Reason::Expired)];
        state.receive(proto::SubscribeResponse { lost: expired.clone(), ..Default::default() });
        assert!(state.take(now).is_none() && !lost.is_cancelled());
        exchange(&mut state, now, expired);
        assert!(state.take(now).is_none() && lost.is_cancelled());
        let nacks = exchange(&mut state, now, Vec::new()).nacks;
        assert_eq!(nacks, [Nack::unstarted().request("", vec!["b".into()])]);
    }

    #[test]
    fn a_renewal_that_a_transaction_overtakes_cancels_nothing() {
        let now = Instant::now();
        let mut state = holding(&["a"], now);
        let (_, Signals { lost, .. }) = state.take(now).unwrap();
        state.begin_transaction("a");
        exchange(&mut state, now + LEASE, vec![failure("a", Reason::Gone)]);
        assert!(!lost.is_cancelled());
    }

    #[test]
    fn a_renewal_reports_a_cancel_that_the_stream_missed() {
        let now = Instant::now();
        let mut state = holding(&["a", "b"], now);
        let (_, signals) = state.take(now).unwrap();
        let later = now + LEASE;
        let (beat, _) = state.begin_heartbeat(later).unwrap();
        let cancelled = vec!["a".to_owned(), "b".to_owned()];
        state.complete_heartbeat(&beat, later, proto::HeartbeatResponse { cancelled, ..Default::default() });
        assert!(signals.cancel_requested.unwrap().is_cancelled() && !signals.lost.is_cancelled());
        let request = exchange(&mut state, later + LEASE, Vec::new());
        assert_eq!(request.nacks, [Nack::unstarted().request("", vec!["b".into()])]);
        assert_eq!(request.renewal.unwrap().receipts, ["a"]);
    }

    #[test]
    fn only_the_latest_progress_is_sent_and_a_failed_heartbeat_keeps_it() {
        let now = Instant::now();
        let mut state = holding(&["a"], now);
        state.take(now).unwrap();
        state.report_progress("a", "1".into(), now);
        state.report_progress("a", "2".into(), now);
        assert!(state.begin_heartbeat(now).is_none());
        let due_at = state.due_at().unwrap();
        assert_eq!(due_at, now + PROGRESS_DELAY);
        let (beat, _) = state.begin_heartbeat(due_at).unwrap();
        state.repeat_heartbeat(&beat);
        assert_eq!(exchange(&mut state, due_at, Vec::new()).progress["a"], "2");
        assert!(state.begin_heartbeat(due_at + PROGRESS_DELAY).is_none());
    }

    fn deliver(state: &mut State, acks_may_wait: bool) {
        let deliveries = vec![proto::Delivery::default()];
        state.receive(proto::SubscribeResponse { deliveries, acks_may_wait, ..Default::default() });
    }

    fn settle(state: &mut State, pending: Pending, now: Instant) {
        state.settle(pending, tokio_util::task::TaskTracker::new().token(), now);
    }

    /// A session that has held back the ack of "a" since `now`.
    fn holding_an_ack(now: Instant) -> State {
        let mut state = holding(&["a", "b"], now);
        deliver(&mut state, true);
        state.last_settled_at = Some(now);
        settle(&mut state, Pending::of("a", Disposition::Ack, None), now);
        state
    }

    #[test]
    fn acks_share_a_heartbeat_while_the_server_lets_them_wait() {
        let now = Instant::now();
        let mut state = holding_an_ack(now);
        state.receive(proto::SubscribeResponse::default());
        settle(&mut state, Pending::of("b", Disposition::Ack, None), now + ACK_DELAY / 2);
        assert!(state.begin_heartbeat(now + ACK_DELAY / 2).is_none());
        assert_eq!(state.due_at(), Some(now + ACK_DELAY));
        assert_eq!(exchange(&mut state, now + ACK_DELAY, Vec::new()).acks, ["a", "b"]);
        assert!(state.begin_heartbeat(now + 2 * ACK_DELAY).is_none());
    }

    #[test]
    fn the_first_ack_after_a_pause_does_not_wait() {
        let now = Instant::now();
        let mut state = holding(&["a", "b"], now);
        deliver(&mut state, true);
        for (receipt, at) in [("a", now), ("b", now + ACK_DELAY)] {
            settle(&mut state, Pending::of(receipt, Disposition::Ack, None), at);
            assert_eq!(exchange(&mut state, at, Vec::new()).acks, [receipt]);
        }
    }

    #[test]
    fn anything_urgent_takes_the_waiting_acks_along() {
        let now = Instant::now();
        let causes: [&dyn Fn(&mut State); 4] = [
            &|state| deliver(state, false),
            &|state| settle(state, Pending::of("b", Disposition::Nack(Nack::new()), None), now),
            &|state| {
                settle(
                    state,
                    Pending::of("b", Disposition::Ack, Some(tokio::sync::oneshot::channel().0)),
                    now,
                );
            },
            &State::drain,
        ];
        for cause in causes {
            let mut state = holding_an_ack(now);
            cause(&mut state);
            assert_eq!(exchange(&mut state, now, Vec::new()).acks[0], "a");
        }
    }

    #[test]
    fn an_extra_heartbeat_keeps_its_distance_and_delays_leaving() {
        let now = Instant::now();
        let mut state = holding(&["a", "b"], now);
        state.options.request.concurrency = 1;
        let later = now + LEASE;
        let (regular, _) = state.begin_heartbeat(later).unwrap();
        state.cancel(&["a".to_owned()]);
        assert_eq!(state.extra_due_at(), None, "b is still waiting");
        state.cancel(&["b".to_owned()]);
        assert!(state.begin_extra(later).is_none());
        let (extra, _) = state.begin_extra(later + EXTRA_INTERVAL).unwrap();
        state.complete_heartbeat(&regular, later, proto::HeartbeatResponse::default());

        state.leave();
        assert_eq!(exchange(&mut state, later, Vec::new()).status.unwrap().state(), WorkerState::Draining);
        state.complete_heartbeat(&extra, later, proto::HeartbeatResponse::default());
        assert_eq!(exchange(&mut state, later, Vec::new()).status.unwrap().state(), WorkerState::Leaving);
    }

    #[test]
    fn a_busy_consumer_sends_no_extra_heartbeat() {
        let now = Instant::now();
        for count in [EXTRA_PENDING_MAX, EXTRA_PENDING_MAX + 1] {
            let receipts: Vec<_> = (0..count).map(|number| number.to_string()).collect();
            let mut state = holding(&receipts.iter().map(String::as_str).collect::<Vec<_>>(), now);
            state.options.request.concurrency = 1;
            state.cancel(&receipts[..1]);
            state.begin_heartbeat(now).unwrap();
            state.return_waiting();
            assert_eq!(state.extra_due_at().is_some(), count == EXTRA_PENDING_MAX);
        }
    }

    #[test]
    fn a_consumer_that_keeps_the_order_itself_sends_no_extra_heartbeat() {
        let now = Instant::now();
        let mut state = holding(&["a"], now);
        state.begin_heartbeat(now + LEASE).unwrap();
        state.return_waiting();
        assert_eq!((state.options.request.concurrency, state.extra_due_at()), (0, None));
    }

    #[test]
    fn only_the_heartbeat_with_the_last_settlements_leaves() {
        let now = Instant::now();
        let receipts: Vec<_> = (0..=SETTLEMENTS_MAX).map(|number| number.to_string()).collect();
        let mut state = holding(&receipts.iter().map(String::as_str).collect::<Vec<_>>(), now);
        state.drain();
        state.leave();
        for (stage, count) in [(WorkerState::Draining, SETTLEMENTS_MAX), (WorkerState::Leaving, 1)] {
            let request = exchange(&mut state, now, Vec::new());
            assert_eq!((request.status.unwrap().state(), request.nacks[0].receipts.len()), (stage, count));
        }
    }
}
