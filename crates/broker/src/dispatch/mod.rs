//! Delivery: leases ready messages to consumers, usually in the same log entry that made them ready.
//!
//! The [`Dispatcher`] runs passes over a queue until one finds nothing to do, and the queue then waits for the
//! reason of that pass. `pass` decides, `lane` finds the messages, `groups` applies
//! the limits of their kinds and keys, `ring` chooses their consumers, `read_ahead`
//! fetches bodies from disk, `delivery` hands them to the transport, `streams` handles consumers that connect
//! or disconnect, and `heartbeat` what workers report.
//!
//! Invariant: a queue with consumers is runnable, or waits for whatever ends its [`Blocked`] reason.

pub(super) mod blocked;
mod buffer;
pub(super) mod consumers;
pub(super) mod delivery;
mod groups;
pub(super) mod heartbeat;
mod lane;
mod pass;
mod prefetch;
pub(super) mod progress;
mod read_ahead;
pub(super) mod requests;
pub(super) mod ring;
mod selector;
mod slot;
pub(super) mod streams;
pub(super) mod types;
pub(super) mod unsent;
mod upcoming;
mod workers;

use std::collections::BTreeSet;

use bbq_engine::{Depth, GrantedLease, Outcome, Queue};
use bbq_raft::replica::Replica;
use bbq_store::Pressure;
use bbq_types::{
    Attempt, Command, FairnessKey, LeaseOwner, LeaseTerms, MessageRef, Millis, QueueId, REASON_DISK_DAMAGE,
    Receipt, STARTS_SINCE, Sequence, Timestamp,
};

use self::blocked::Blocked;

use self::buffer::Need;
use self::consumers::Consumers;
use self::delivery::Delivery;
use self::lane::Sources;
use self::pass::{Plan, Room, plan_pass};
use self::read_ahead::ReadAhead;
use crate::batch::Batch;
use crate::error::Stopped;
use crate::maintenance::expiry::expire;
use crate::paging::{BodyCache, Pager};
use crate::state::State;
use crate::stats::gauges;
use crate::stats::latency::{Histogram, wait_of};
use crate::stats::removals::WarningLimiter;
use crate::waits::{Wake, Work};

/// The most queues that one step dispatches. Those that have nothing to deliver use no other budget.
const QUEUES_PER_STEP_MAX: usize = 4096;
/// How long a Receive call whose wait has ended still waits for messages that are being read.
const RECEIVE_GRACE: Millis = Millis::seconds(3);

/// Leases ready messages to consumers.
#[derive(Default)]
pub(crate) struct Dispatcher {
    read_ahead: ReadAhead,
    warnings: WarningLimiter,
    /// Whether this leader is handing over, and therefore delivers nothing.
    is_suspended: bool,
}

impl Dispatcher {
    pub(crate) fn is_suspended(&self) -> bool {
        self.is_suspended
    }

    /// Stops all deliveries. Receive calls still time out.
    pub(crate) fn suspend(&mut self) {
        self.is_suspended = true;
    }

    pub(crate) fn resume(&mut self, state: &mut State) {
        self.is_suspended = false;
        let queues: BTreeSet<_> = state.consumers().queues().collect();
        for id in queues {
            state.waits_mut().make_runnable(Work::Dispatch, id);
        }
    }

    /// Whether [`Self::run`] has work.
    pub(crate) fn has_work(&self, state: &State) -> bool {
        state.waits().runnable_count(Work::Dispatch) > 0 || self.read_ahead.has_work(state)
    }

    /// Takes the bodies that the pager reads.
    pub(crate) fn body_cache(&mut self) -> &mut impl BodyCache {
        &mut self.read_ahead
    }

    pub(crate) fn on_checkpoint_tick(&mut self, state: &State) {
        self.read_ahead.on_checkpoint_tick(state);
    }

    /// Dispatches the runnable queues in turn, until the batch's budget is used up.
    ///
    /// # Errors
    /// If a message is missing from the disk.
    pub(crate) fn run(
        &mut self,
        state: &mut State,
        batch: &mut Batch,
        pager: &mut Pager,
    ) -> Result<(), Stopped> {
        self.read_ahead.finish_reads(state)?;
        for _ in 0..state.waits().runnable_count(Work::Dispatch).min(QUEUES_PER_STEP_MAX) {
            if !batch.has_budget() {
                break;
            }
            let Some(id) = state.waits_mut().next_runnable(Work::Dispatch) else { break };
            self.dispatch(state, batch, pager, id);
        }
        Ok(())
    }

    /// Delivers what one queue can deliver now, and returns why it can deliver no more.
    pub(crate) fn dispatch(
        &mut self,
        state: &mut State,
        batch: &mut Batch,
        pager: &mut Pager,
        id: QueueId,
    ) -> Blocked {
        let mut needs = BTreeSet::new();
        let mut retry_at;
        let blocked = loop {
            let (mut plan, blocked) = self.plan(state, batch, pager, id);
            if plan.has_waiting_suspect {
                // The suspect that occupies a worker may belong to another queue.
                state.waits_mut().block(Work::Dispatch, id, Wake::SuspectReleased);
            }
            needs.append(&mut plan.needs);
            retry_at = plan.retry_at;
            for &lane in &plan.paged_lanes {
                pager.supply(id, lane);
            }
            if self.waits_for_first_read(id, &needs, &plan, state.consumers()) {
                // Drop the plan, so that the Receive call also gets the messages that are about to be read.
                if let Some(ring) = state.consumers_mut().ring_mut(id) {
                    plan.unassign_all(ring);
                }
                break Blocked::Disk;
            }
            if plan.is_empty() {
                break blocked;
            }
            self.apply(state, batch, id, plan);
            if batch.bytes() >= state.settings().entry_bytes || !batch.has_budget() {
                // There may be more to deliver, but it has to wait for the next step.
                break Blocked::Budget;
            }
        };
        self.read_ahead.refill(state, batch, id, needs);
        if blocked == Blocked::Budget {
            // A plan that only puts lanes to sleep applies no command, which would make the queue runnable.
            state.waits_mut().make_runnable(Work::Dispatch, id);
        } else {
            state.waits_mut().finish(Work::Dispatch, id);
        }
        if let Some(wake) = blocked.wake() {
            state.waits_mut().block(Work::Dispatch, id, wake);
        }
        self.warn_if_out_of_memory(state, batch.now, id, blocked);

        // A Receive call that does not wait must still get the messages that are merely on their way.
        let is_delivery_near = matches!(blocked, Blocked::Disk | Blocked::Pager | Blocked::Budget);
        let grace = if is_delivery_near { RECEIVE_GRACE } else { Millis(0) };
        let consumers_before = state.consumer_count(id);
        let grace_end = state.consumers_mut().complete_timed_out_receives(batch, id, grace);
        if (1..consumers_before).contains(&state.consumer_count(id)) {
            // A call that has left may have been the single active consumer, or the last healthy worker.
            state.waits_mut().make_runnable(Work::Dispatch, id);
        }
        let throttle_end =
            if let Blocked::Throttled(throttle) = blocked { Some(throttle.until) } else { None };
        let pause_end = state.consumers().ring(id).and_then(ring::ConsumerRing::next_deadline);
        // A pause without an end needs no timer.
        let lane_wake = state.engine().queue(id).and_then(Queue::next_lane_wake);
        let hold_end = retry_at.into_iter().chain(lane_wake).min();
        let hold_end = hold_end.filter(|&at| at < Timestamp(u64::MAX) && state.consumer_count(id) > 0);
        let wake_at = [grace_end, throttle_end, pause_end, hold_end].into_iter().flatten().min();
        state.waits_mut().set_timer(Work::Dispatch, id, wake_at);
        blocked
    }

    /// Whether `plan` would complete a Receive call before anything has been read ahead for the queue. A buffer does
    /// not outlast a long job, so such a worker would never get more than what happens to be in memory.
    fn waits_for_first_read(
        &self,
        id: QueueId,
        needs: &BTreeSet<Need>,
        plan: &Plan,
        consumers: &Consumers,
    ) -> bool {
        let is_polling = |&owner| consumers.ring(id).is_some_and(|ring| ring.is_polling(owner));
        !needs.is_empty() && !self.read_ahead.has_buffer(id) && plan.owners.iter().any(is_polling)
    }

    fn warn_if_out_of_memory(&mut self, state: &State, now: Timestamp, id: QueueId, blocked: Blocked) {
        let warning = match blocked {
            Blocked::LeaseMemory => {
                "delivery is paused: the queue's namespace has used up its share of the memory for leased \
                 messages; settle some, or raise `memory`"
            }
            Blocked::LookAhead => {
                "busy or failing ordering keys are stalling this queue: its namespace has used up its share of \
                 the memory for blocked messages and retries; settle or delete some, or raise `memory`"
            }
            Blocked::RateMemory => {
                "new fairness keys wait: the queue's namespace has used up its share of the memory for the rates \
                 of keys; choose a rate with a shorter period, or raise `memory`"
            }
            _ => return,
        };
        if let Some(queue) = state.engine().queue(id)
            && self.warnings.allows(now, warning, queue.record().name.as_str())
        {
            let Depth { leased, blocked, retrying, .. } = queue.depth();
            tracing::warn!(queue = %queue.record().name, leased, blocked, retrying, "{warning}");
        }
    }

    fn plan(&self, state: &mut State, batch: &Batch, pager: &Pager, id: QueueId) -> (Plan, Blocked) {
        state.wake_lanes(id, batch.now);
        let room = Room { capacity: state.accounts().capacity(id), is_pager_behind: pager.is_behind(state) };
        let (Replica { engine, store, .. }, consumers) = state.replica_and_consumers();
        let Some((queue, ring)) = engine.queue(id).zip(consumers.ring_mut(id)) else {
            return (Plan::default(), Blocked::NoConsumer);
        };
        let epoch = engine.record().epoch;
        ring.fire_timers(batch.now);
        if self.is_suspended {
            return (Plan::default(), Blocked::NoConsumer);
        }
        if matches!(store.pressure(), Pressure::Leases) || !store.may_lease(id) {
            return (Plan::default(), Blocked::Checkpoint);
        }
        ring.follow_settings(queue);
        if queue.settings().single_active_consumer {
            ring.update_active(engine.any_stream_owner(id), epoch);
        }
        let sources = Sources { store, queue, buffer: self.read_ahead.buffer(id), now: batch.now };
        plan_pass(sources, ring, engine, room)
    }

    fn dead_letter_lost(
        &mut self,
        state: &mut State,
        batch: &mut Batch,
        id: QueueId,
        candidates: Vec<MessageRef>,
    ) {
        let outcome = state.apply(batch, Command::DeadLetterLost { queue: id, candidates });
        let (Outcome::Dropped { messages: 1.. }, Some(queue)) = (outcome, state.engine().queue(id)) else {
            return;
        };

        let queue = &queue.record().name;
        if self.warnings.allows(batch.now, REASON_DISK_DAMAGE, queue.as_str()) {
            tracing::error!(
                %queue,
                "disk damage has destroyed messages. They become dead letters without a body, with the reason \
                 {REASON_DISK_DAMAGE}; publish them again"
            );
        }
    }

    fn apply(&mut self, state: &mut State, batch: &mut Batch, id: QueueId, mut plan: Plan) {
        if !plan.expired.is_empty() {
            expire(state, batch, id, std::mem::take(&mut plan.expired));
        }
        if !plan.lost.is_empty() {
            self.dead_letter_lost(state, batch, id, std::mem::take(&mut plan.lost));
        }
        let sleeps = std::mem::take(&mut plan.sleeps);
        if !plan.candidates.is_empty() {
            // The body of a message that is set aside stays, because it is often needed again soon.
            let leased =
                plan.candidates.iter().zip(&plan.messages).filter(|(it, _)| it.terms_index.is_some());
            self.read_ahead
                .remove(id, leased.map(|(_, (sub_queue, message))| (*sub_queue, message.sequence)));
            let planned = plan.candidates.iter().filter(|it| it.terms_index.is_some()).count();
            if apply_leases(state, batch, id, plan) < planned {
                // The sleeps count every planned lease against its rates. The next pass finds the right times.
                return;
            }
        }
        state.put_lanes_to_sleep(id, &sleeps);
    }
}

/// Applies a plan as one `Command::Lease`, and sends each consumer the leases that the engine granted. Returns their
/// number.
///
/// In an at-most-once queue, a worker acks a message when it has a slot for it, and can give it back until then. If
/// the queue is ordered, it makes the lease final instead, which holds back the next message. Any other stream gets
/// a final lease. A Receive call needs no flow control, so its messages are acked at once.
fn apply_leases(state: &mut State, batch: &mut Batch, id: QueueId, plan: Plan) -> usize {
    let Plan { owners, candidates, messages, charges, .. } = plan;
    let Some(queue) = state.engine().queue(id) else { return 0 };
    let at_most_once = queue.at_most_once();
    let takes_starts = at_most_once && queue.is_ordered() && state.engine().version() >= STARTS_SINCE;
    let attempts_max = queue.settings().max_attempts;
    let terms: Vec<LeaseTerms> =
        owners.iter().filter_map(|&owner| state.consumers().lease_terms(owner, queue)).collect();
    debug_assert_eq!(terms.len(), owners.len(), "every assigned consumer must be connected");
    let timing = |terms: &LeaseTerms| {
        let keeps_lease = !at_most_once || matches!(terms.lease_owner, LeaseOwner::Stream(_));
        let deadline =
            keeps_lease.then(|| queue.settings().lease_deadline(batch.now, batch.now, terms.duration));
        (terms.duration, deadline, terms.is_final)
    };
    let timings: Vec<_> = terms.iter().map(timing).collect();
    // A lease erases the time at which its message became ready, and the lapsed lease.
    let pasts: Vec<_> = messages
        .iter()
        .map(|(sub_queue, message)| {
            (wait_of(queue, *sub_queue, message, batch.now), queue.previous_attempt(message.sequence))
        })
        .collect();
    let outcome = state.apply(batch, Command::Lease { queue: id, terms, candidates: candidates.clone() });
    let granted = if let Outcome::Leased(granted) = outcome { granted } else { Vec::new() };
    charge_rates(state, batch, id, charges, &granted);
    let granted_count = granted.len();
    let mut granted = granted.into_iter().peekable();
    let epoch = state.engine().record().epoch;
    let mut delivered = 0;
    let mut redelivered = 0;
    let mut waited = Histogram::default();
    let mut by_owner: Vec<Vec<Delivery>> = owners.iter().map(|_| Vec::new()).collect();
    for ((candidate, (_, message)), (wait, previous_attempt)) in
        candidates.into_iter().zip(messages).zip(pasts)
    {
        // A candidate without terms was only set aside, for example behind its ordering key.
        let Some(index) = candidate.terms_index else { continue };
        let index = usize::try_from(index).unwrap_or(usize::MAX);
        let (Some(&owner), Some(deliveries)) = (owners.get(index), by_owner.get_mut(index)) else { continue };
        let Some(GrantedLease { attempt, sequence, counted_attempts }) =
            granted.next_if(|granted| granted.sequence == candidate.sequence)
        else {
            // The engine did not grant this lease, so the consumer gets its credit back.
            if let Some(ring) = state.consumers_mut().ring_mut(id) {
                ring.unassign(owner, candidate.size);
            }
            continue;
        };
        delivered += 1;
        if let Some(wait) = wait {
            waited.record(wait);
        }
        // A message that was only returned or snoozed has no history.
        let has_history = || state.engine().queue(id)?.delivery_state(sequence)?.history.as_ref();
        redelivered += u64::from(attempt > Attempt(1) && has_history().is_some());
        let receipt = Receipt { queue: id, sequence, attempt, epoch };
        let (lease_duration, lease_expires_at, is_final) = timings.get(index).copied().unwrap_or_default();
        deliveries.push(Delivery {
            receipt,
            attempt: counted_attempts,
            is_last_attempt: attempts_max > 0 && counted_attempts >= attempts_max,
            previous_attempt,
            lease_expires_at,
            ack_first: at_most_once && !is_final,
            start_first: takes_starts && !is_final,
            is_final,
            ack_may_wait: false,
            lease_duration,
            message,
        });
    }
    // Only the deliveries to a Receive call on an at-most-once queue have no deadline.
    let unleased = by_owner.iter().flatten().filter(|delivery| delivery.lease_expires_at.is_none());
    let lease_refs: Vec<_> = unleased.map(|delivery| delivery.receipt.into()).collect();
    if !lease_refs.is_empty() {
        state.apply(batch, Command::Ack { queue: id, lease_refs });
    }
    gauges::record_deliveries(delivered, redelivered);
    let activity = state.activity_mut(id);
    activity.delivered += delivered;
    activity.redelivered += redelivered;
    let (_, latencies) = state.engine_and_latencies();
    if let Some(latency) = latencies.get_mut(id) {
        latency.wait.merge(&waited);
    }
    let is_relaxed = state.engine().queue(id).is_some_and(awaits_no_ack);
    for (owner, mut deliveries) in owners.into_iter().zip(by_owner) {
        if is_relaxed && state.consumers().ring(id).is_some_and(|ring| ring.is_half_free(owner)) {
            for delivery in &mut deliveries {
                // Somebody may await the outcome of a message with an id.
                delivery.ack_may_wait = delivery.message.content.envelope().is_none_or(|it| it.id.is_none());
            }
        }
        if !deliveries.is_empty() {
            state.consumers_mut().deliver(batch, owner, deliveries);
        }
    }
    granted_count
}

/// Logs those of a plan's `charges` whose messages the engine has leased.
fn charge_rates(
    state: &mut State,
    batch: &mut Batch,
    queue: QueueId,
    charges: Vec<(Sequence, FairnessKey)>,
    granted: &[GrantedLease],
) {
    if charges.is_empty() {
        return;
    }
    let granted: BTreeSet<_> = granted.iter().map(|lease| lease.sequence).collect();
    let groups =
        charges.into_iter().filter(|(sequence, _)| granted.contains(sequence)).map(|(_, group)| group);
    state.apply(batch, Command::ChargeRates { queue, groups: groups.collect() });
}

/// Whether no message, publisher or timeout of `queue` waits for an ack.
fn awaits_no_ack(queue: &Queue) -> bool {
    let settings = queue.settings();
    let has_limit = settings.max_in_flight.is_some()
        || settings.max_in_flight_per_key.is_some()
        || settings.circuit_breaker.is_some()
        || settings.processing_timeout > Millis(0)
        || settings.max_messages > 0
        || settings.max_bytes > 0;
    !has_limit && !queue.is_ordered() && !queue.at_most_once() && queue.depth().ready == 0
}
