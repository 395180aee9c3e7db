//! Delivery: leases ready messages to consumers, usually in the same log entry that made them ready.
//!
//! For each scheduled queue, the [`Dispatcher`] runs a *pass*: one scan that assigns ready messages to
//! consumers. It applies the resulting [`PassPlan`] as one `Command::Lease`, and adds the deliveries to
//! the batch. [`ring`] chooses each message's consumer, [`read_ahead`] fetches messages from disk,
//! [`delivery`] hands them to the transport, and [`streams`] handles consumers that connect or disconnect.
//!
//! Invariant: a pass never waits for the disk. It stops at a message that has not been read yet, and
//! where paged messages are next in line.

pub(super) mod consumers;
pub(super) mod delivery;
pub(super) mod fair;
mod keyed;
mod prefetch;
pub(super) mod read_ahead;
pub(super) mod ring;
pub(super) mod selector;
pub(super) mod streams;
pub(super) mod transit;
pub(super) mod unsent;
mod workers;

use std::collections::{BTreeSet, HashMap};

use bbq_engine::{GrantedLease, Outcome, Queue, ReadyClass};
use bbq_store::{Lookup, Pressure, Store};
use bbq_types::{
    Attempt, Command, DeliveryState, Epoch, Lane, LeaseCandidate, LeaseOwnerId, LeaseTerms, MessageRef,
    OrderingKey, Priority, QueueId, Receipt, Sequence, StoredMessage, SubQueue, SubQueueId, Timestamp,
};

use self::consumers::QueueConsumers;
use self::delivery::Delivery;
use self::fair::{KeyPass, Placement};
use self::read_ahead::{MESSAGE_BYTES, ReadAhead, ReadNeed, plan_tracked_read};
use self::selector::ConsumerSelector;
use super::batch::Batch;
use super::error::Stopped;
use super::events::{BrokerEvent, DiskRead, ReadResult};
use super::gauges;
use super::maintenance::expiry::{Expiry, expire, is_expired};
use super::paging::SLICE_MIN;
use super::state::State;

/// The maximum number of further disk reads that a timed-out Receive call waits for. After that many, the
/// call is completed even if another read is pending.
const TIMEOUT_READS_MAX: u64 = 16;
/// The maximum number of passes over one queue per entry. A pass ends early when it meets an expired message.
const PASSES_MAX: usize = 1024;

/// The messages that a pass could have assigned, had they been read from disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum ColdMessages {
    #[default]
    None,
    Ordinary,
    /// At least one of them is a suspect. Suspects leave the buffer slowly, so they are read only on demand.
    WithSuspect,
}

/// The outcome of one pass.
struct PassOutcome {
    /// See [`PassPlan::cold`].
    cold: ColdMessages,
    /// See [`PassPlan::awaits_page`].
    awaits_page: bool,
    /// Whether another pass may make further progress.
    needs_another_pass: bool,
    /// Whether the pass marked at least one message as blocked behind its ordering key.
    has_blocked: bool,
}

/// Leases ready messages to the consumers of scheduled queues.
#[derive(Default)]
pub(crate) struct Dispatcher {
    /// The queues that have timed-out Receive calls to complete.
    timed_out_receives: BTreeSet<QueueId>,
}

impl Dispatcher {
    /// Dispatches scheduled queues in round-robin order until the batch's budget is used up.
    pub(crate) fn dispatch(&mut self, state: &mut State, expiry: &mut Expiry, batch: &mut Batch) {
        if matches!(state.store().pressure(), Pressure::Leases) {
            // The memtable is too full for new leases, but timed-out Receive calls still need a response.
            for id in std::mem::take(&mut self.timed_out_receives) {
                self.complete_timed_out_receives(state, batch, id);
            }
            return;
        }
        state.schedule_parked_with_capacity();
        let (readers, queues) = state.consumers_mut().readers_and_queues();
        for id in readers.take_queues_to_wake(queues) {
            state.schedule_mut().schedule_dispatch(id);
        }
        for _ in 0..state.schedule().pending_dispatch_count() {
            if !batch.has_budget() {
                break;
            }
            let Some(id) = state.schedule_mut().pop_queue_to_dispatch() else { break };
            if state.store().may_lease(id) {
                self.dispatch_queue(state, batch, id);
            } else {
                state.schedule_mut().schedule_dispatch_after_checkpoint(id);
                self.complete_timed_out_receives(state, batch, id);
            }
            expiry.on_queue_changed(state, batch.now, id);
        }
    }

    fn dispatch_queue(&mut self, state: &mut State, batch: &mut Batch, id: QueueId) {
        let mut cold = ColdMessages::None;
        let mut has_blocked = false;
        let mut passes = 0;
        let mut awaits_page = false;
        while let Some(outcome) = run_pass(state, batch, id) {
            (cold, awaits_page) = (outcome.cold, outcome.awaits_page);
            has_blocked |= outcome.has_blocked;
            passes += 1;
            if !outcome.needs_another_pass {
                break;
            }
            if passes == PASSES_MAX || batch.bytes() >= state.settings().entry_bytes || !batch.has_budget() {
                state.schedule_mut().schedule_dispatch(id);
                break;
            }
        }
        let throttle =
            state.engine().queue(id).and_then(|queue| queue.throttle(batch.now)).filter(|_| passes > 0);
        let pause_end = state.consumers().ring(id).and_then(ring::ConsumerRing::next_deadline);
        let wake_at = throttle.map(|throttle| throttle.until).into_iter().chain(pause_end).min();
        state.schedule_mut().schedule_dispatch_at(id, wake_at);
        if passes > 0 {
            refill_read_ahead(state, batch, id, cold, has_blocked);
            if !awaits_page {
                self.complete_timed_out_receives(state, batch, id);
            }
        }
    }

    /// Sends an empty response to timed-out Receive calls, unless a pending read may still yield their
    /// messages.
    fn complete_timed_out_receives(&mut self, state: &mut State, batch: &mut Batch, id: QueueId) {
        let Some(queue_consumers) = state.consumers_mut().of_queue_mut(id) else { return };
        let is_read_pending = queue_consumers.read_ahead.is_read_pending();
        let reads = queue_consumers.read_ahead.reads_started();
        let can_complete = |&mut (_, reads_at_timeout): &mut (LeaseOwnerId, u64)| {
            !is_read_pending || reads > reads_at_timeout + TIMEOUT_READS_MAX
        };
        let completed: Vec<_> = queue_consumers.timed_out_receives.extract_if(.., can_complete).collect();
        if queue_consumers.timed_out_receives.is_empty() {
            self.timed_out_receives.remove(&id);
        } else {
            self.timed_out_receives.insert(id);
        }
        for (lease_owner, _) in completed {
            state.consumers_mut().deliver(batch, lease_owner, Vec::new());
            // A single active consumer may have been waiting to give up its role to this call.
            state.reschedule_if_single_consumer(id);
        }
    }

    /// Records that a Receive call's wait has ended. It is completed when its queue is next dispatched.
    pub(crate) fn on_receive_timeout(&mut self, state: &mut State, lease_owner: LeaseOwnerId) {
        let Some(queue) = state.consumers().consumer(lease_owner).map(|consumer| consumer.queue) else {
            return;
        };
        if let Some(queue_consumers) = state.consumers_mut().of_queue_mut(queue) {
            queue_consumers
                .timed_out_receives
                .push((lease_owner, queue_consumers.read_ahead.reads_started()));
            state.schedule_mut().schedule_dispatch(queue);
            self.timed_out_receives.insert(queue);
        }
    }
}

/// How many more of a queue's messages may be leased, and how many more may be blocked behind their ordering
/// key.
#[derive(Clone, Copy, Debug, Default)]
pub struct RemainingCapacity {
    pub tracked_messages: u64,
    pub blocked_messages: u64,
    /// How many more messages may join the backlogs of fairness keys before the pager has caught up.
    pub backlog_messages: u64,
}

/// Whether any queue is scheduled and the store accepts new leases.
pub(crate) fn has_work(state: &State) -> bool {
    (state.schedule().has_dispatch_work() || state.consumers().readers.has_queue_to_wake())
        && !matches!(state.store().pressure(), Pressure::Leases)
}

/// Plans and applies one pass. Returns `None` if the queue does not exist or has no consumers.
fn run_pass(state: &mut State, batch: &mut Batch, id: QueueId) -> Option<PassOutcome> {
    let epoch = state.engine().record().epoch;
    let now = batch.now;
    let capacity = state.remaining_capacity(id);
    let (replica, consumers) = state.replica_and_consumers();
    let queue = replica.engine.queue(id)?;
    let queue_consumers = consumers.of_queue_mut(id)?;
    queue_consumers.ring.fire_timers(now);
    if queue.settings().single_active_consumer {
        queue_consumers.ring.update_active(replica.engine.any_stream_owner(id), epoch);
    }
    let input = PassInput { store: &replica.store, queue, epoch, now, capacity };
    let mut pass = plan_pass(&input, queue_consumers);
    let hit_tracked_limit = pass.hit_tracked_limit;
    let hit_blocked_limit = pass.hit_blocked_limit;
    if pass.lacks_backlog_room {
        state.schedule_mut().schedule_dispatch_after_tick(id);
    }
    if pass.candidates.len() >= PASS_MESSAGES_MAX {
        state.schedule_mut().schedule_dispatch(id);
    }
    let has_blocked = pass.candidates.iter().any(|candidate| candidate.terms_index.is_none());
    if !pass.candidates.is_empty() {
        state.activity_mut(id).has_unsorted_keys = pass.has_unsorted_keys;
    }
    let PassPlan { cold, awaits_page, needs_another_pass, .. } = pass;
    let outcome = PassOutcome { cold, awaits_page, needs_another_pass, has_blocked };
    pass.paged_lanes.iter().for_each(|&lane| state.schedule_mut().schedule_page_in(id, lane));
    if !pass.expired.is_empty() {
        expire(state, batch, id, std::mem::take(&mut pass.expired));
    }
    if !pass.candidates.is_empty() {
        apply_leases(state, batch, id, pass);
        state.reschedule_if_single_consumer(id);
    }
    if hit_tracked_limit {
        state.park_at_tracked_limit(id, now);
    }
    if hit_blocked_limit {
        state.park_at_blocked_limit(id, now);
    }
    Some(outcome)
}

/// Applies a pass as one `Command::Lease`, and sends each consumer the leases that the engine granted.
fn apply_leases(state: &mut State, batch: &mut Batch, id: QueueId, pass: PassPlan) {
    let PassPlan { owners, candidates, messages, .. } = pass;
    let Some(queue) = state.engine().queue(id) else { return };
    let default_duration = queue.record().settings.lease_duration;
    let has_leases = !queue.at_most_once();
    let attempts_max = queue.settings().max_attempts;
    let terms: Vec<LeaseTerms> =
        owners.iter().filter_map(|&owner| state.consumers().lease_terms(owner, default_duration)).collect();
    debug_assert_eq!(terms.len(), owners.len(), "every assigned consumer must be connected");
    let timing = |terms: &LeaseTerms| {
        let deadline =
            has_leases.then(|| queue.settings().lease_deadline(batch.now, batch.now, terms.duration));
        (terms.duration, deadline)
    };
    let timings: Vec<_> = terms.iter().map(timing).collect();
    let outcome = state.apply(batch, Command::Lease { queue: id, terms, candidates: candidates.clone() });
    let mut granted = match outcome {
        Outcome::Leased(granted) => granted.into_iter().peekable(),
        _ => Vec::new().into_iter().peekable(),
    };
    let epoch = state.engine().record().epoch;
    let mut delivered = 0;
    let mut redelivered = 0;
    let mut by_owner: Vec<Vec<Delivery>> = owners.iter().map(|_| Vec::new()).collect();
    for (candidate, message) in candidates.into_iter().zip(messages) {
        let Some(index) = candidate.terms_index else { continue };
        let index = usize::try_from(index).unwrap_or(usize::MAX);
        let (Some(&owner), Some(deliveries)) = (owners.get(index), by_owner.get_mut(index)) else { continue };
        let Some(GrantedLease { attempt, sequence, counted_attempts }) =
            granted.next_if(|granted| granted.sequence == candidate.sequence)
        else {
            if let Some(queue_consumers) = state.consumers_mut().of_queue_mut(id) {
                queue_consumers.ring.unassign(owner, candidate.sequence, candidate.size);
            }
            continue;
        };
        delivered += 1;
        // A message that was only returned or snoozed has no history.
        let has_history = || state.engine().queue(id)?.delivery_state(sequence)?.history.as_ref();
        redelivered += u64::from(attempt > Attempt(1) && has_history().is_some());
        let receipt = Receipt { queue: id, sequence, attempt, epoch };
        let (lease_duration, lease_expires_at) = timings.get(index).copied().unwrap_or_default();
        deliveries.push(Delivery {
            receipt,
            attempt: counted_attempts,
            is_last_attempt: attempts_max > 0 && counted_attempts >= attempts_max,
            lease_expires_at,
            lease_duration,
            message,
        });
    }
    gauges::record_deliveries(delivered, redelivered);
    let activity = state.activity_mut(id);
    activity.delivered += delivered;
    activity.redelivered += redelivered;
    for (owner, deliveries) in owners.into_iter().zip(by_owner) {
        if !deliveries.is_empty() {
            state.consumers_mut().deliver(batch, owner, deliveries);
        }
    }
}

/// Drops stale messages from the queue's read-ahead buffer, and requests a read if the buffer is running low.
fn refill_read_ahead(
    state: &mut State,
    batch: &mut Batch,
    id: QueueId,
    cold: ColdMessages,
    has_blocked: bool,
) {
    let needs_read = cold != ColdMessages::None;
    let looks_ahead = has_blocked || state.statistics().activity(id).has_unsorted_keys;
    let queue_bytes_max = state.settings().read_ahead_bytes;
    let total_bytes_max = state.settings().read_ahead_total_bytes;
    let (replica, consumers) = state.replica_and_consumers();
    let Some(queue) = replica.engine.queue(id) else { return };
    let Some(queue_consumers) = consumers.of_queue_mut(id) else { return };
    queue_consumers.read_ahead.on_pass_finished();
    queue_consumers.read_ahead.drop_stale(queue, batch.now, queue_bytes_max);
    if queue_consumers.read_ahead.is_read_in_flight() {
        return;
    }
    let buffered = queue_consumers.read_ahead.bytes();
    // A buffer outlasts the wait for a due time only if a stream keeps it.
    let due_soon = match !needs_read && queue_consumers.stream_count > 0 {
        true => queue_consumers.read_ahead.scan_due_soon(&replica.store, queue, batch.now),
        false => Vec::new(),
    };
    let (readers, queues) = consumers.readers_and_queues();
    if !needs_read && buffered == 0 && due_soon.is_empty() {
        return readers.remove(id);
    }
    let share = readers.join(id, total_bytes_max);
    let bytes = (share / 2).min(queue_bytes_max).max(1);
    let messages_max = (share / 2 / MESSAGE_BYTES).max(1);
    let need = if needs_read { ReadNeed::Demand } else { ReadNeed::Prefetch };
    if !needs_read && buffered > bytes / 2 || !readers.admit(queues, id, need, total_bytes_max) {
        return;
    }
    let Some(queue_consumers) = consumers.of_queue_mut(id) else { return };
    // The buffer is discarded when the last consumer leaves. If there are only Receive calls, read no more
    // than they can take, unless the passes sort what is read by key.
    let messages = || {
        if queue_consumers.stream_count > 0 || looks_ahead {
            messages_max
        } else {
            queue_consumers.ring.unused_message_credit().min(messages_max)
        }
    };
    let request = queue_consumers.read_ahead.plan_next_read(&replica.store, queue, cold, bytes, messages);
    let Some(request) = request.or_else(|| plan_tracked_read(due_soon, bytes, messages)) else { return };
    queue_consumers.read_ahead.on_read_started(bytes);
    consumers.readers.on_read_started();
    batch.start_read(DiskRead::Messages { queue: id, request, event: BrokerEvent::ReadAhead });
}

/// Adds the result of a read to the queue's read-ahead buffer and schedules the queue.
pub(crate) fn on_read_ahead_finished(state: &mut State, read: ReadResult) -> Result<(), Stopped> {
    state.consumers_mut().readers.on_read_finished();
    state.verify_read(&read)?;
    let ReadResult { queue: id, sub_queue, first, kind, messages } = read;
    let messages = messages?;
    if let Some(queue_consumers) = state.consumers_mut().of_queue_mut(id) {
        queue_consumers.read_ahead.on_read_finished(sub_queue, first, kind, messages);
        state.schedule_mut().schedule_dispatch(id);
    }
    Ok(())
}

/// Buffers those of `messages` that are resident, as far as the queue's part of the read-ahead memory allows.
pub(crate) fn buffer_paged_in(state: &mut State, id: QueueId, messages: Vec<StoredMessage>) {
    let limit = state.settings().read_ahead_total_bytes;
    let (replica, consumers) = state.replica_and_consumers();
    let (readers, queues) = consumers.readers_and_queues();
    if let Some((queue, consumers)) = replica.engine.queue(id).zip(queues.get_mut(&id))
        && !messages.is_empty()
    {
        readers.join(id, limit);
        consumers.read_ahead.add_resident(queue, messages, readers.buffer_max(limit), limit);
    }
}

/// The maximum number of messages that one pass handles, which bounds the size of an entry.
const PASS_MESSAGES_MAX: usize = 2048;

/// The read-only input of one pass over a queue.
pub struct PassInput<'a, S> {
    pub store: &'a S,
    pub queue: &'a Queue,
    pub epoch: Epoch,
    pub now: Timestamp,
    /// How many more messages the pass may start to track or block.
    pub capacity: RemainingCapacity,
}

/// The plan that one pass over a queue produces.
#[derive(Default)]
pub struct PassPlan {
    /// The distinct consumers that were assigned messages.
    pub owners: Vec<LeaseOwnerId>,
    /// The index of each consumer in `owners`.
    owner_indexes: HashMap<LeaseOwnerId, u32>,
    /// The messages to lease or block, in delivery order, each with an index into `owners`.
    pub candidates: Vec<LeaseCandidate>,
    messages: Vec<StoredMessage>,
    /// Expired or deleted messages found before the first assignment.
    pub expired: Vec<MessageRef>,
    /// Whether the pass stopped early, so that another pass is needed once this plan is applied.
    pub needs_another_pass: bool,
    /// The number of tombstones (deleted messages that are still stored) skipped after the first assignment.
    skipped_tombstones: usize,
    /// Whether the pass met ready messages that must be read from disk.
    cold: ColdMessages,
    /// The lanes with paged messages that the pass has reached.
    paged_lanes: Vec<Lane>,
    /// Whether the pass stopped because paged messages are next in line.
    awaits_page: bool,
    /// How many messages this pass adds to those that cannot be paged out.
    newly_tracked: usize,
    /// Whether the pass hit the limit on tracked messages.
    hit_tracked_limit: bool,
    /// Whether the pass hit the limit on blocked messages.
    hit_blocked_limit: bool,
    /// Whether a message could not join the backlog of its fairness key for lack of memory.
    lacks_backlog_room: bool,
    /// Whether the pass met an untracked message that has a fairness key.
    has_unsorted_keys: bool,
}

impl PassPlan {
    fn len(&self) -> usize {
        self.candidates.len()
    }

    fn record_cold(&mut self, class: ReadyClass) {
        let cold =
            if class == ReadyClass::Suspect { ColdMessages::WithSuspect } else { ColdMessages::Ordinary };
        self.cold = self.cold.max(cold);
    }

    /// Returns, and records, whether the pass has used up its capacity for newly tracked messages.
    fn is_at_tracked_limit(&mut self, capacity: RemainingCapacity) -> bool {
        self.hit_tracked_limit = self.newly_tracked as u64 >= capacity.tracked_messages;
        self.hit_tracked_limit
    }

    /// Whether to go on to the next class after the walk over `class` has ended with `flow`. In an ordered
    /// queue, a memory limit stops only the new messages, because the tracked ones need no more memory.
    fn continues_after(&self, class: ReadyClass, flow: WalkControl) -> bool {
        flow != WalkControl::Stop
            || class == ReadyClass::New && (self.hit_tracked_limit || self.hit_blocked_limit)
    }

    /// Handles an expired message. The engine removes untracked messages only at the head of the queue, so
    /// if this pass has already assigned earlier messages, the expired message is left to the next pass.
    fn expire(&mut self, candidate: MessageRef) -> WalkControl {
        if !self.candidates.is_empty() || self.expired.len() >= PASS_MESSAGES_MAX {
            self.needs_another_pass = true;
            return WalkControl::Stop;
        }
        self.expired.push(candidate);
        WalkControl::Continue
    }

    /// Handles a tombstone. At the head of the queue it is removed like an expired message; elsewhere the
    /// engine skips it when it leases the next message.
    fn skip_tombstone(&mut self, candidate: MessageRef) -> WalkControl {
        if self.candidates.is_empty() {
            return self.expire(candidate);
        }
        self.skipped_tombstones += 1;
        let is_full = self.skipped_tombstones >= PASS_MESSAGES_MAX;
        self.needs_another_pass |= is_full;
        if is_full { WalkControl::Stop } else { WalkControl::Continue }
    }

    /// Assigns a message to a consumer or, given `None`, sets it aside behind its key.
    fn add(
        &mut self,
        lease_owner: Option<LeaseOwnerId>,
        sub_queue: SubQueue,
        key: Option<OrderingKey>,
        message: StoredMessage,
    ) {
        let terms_index = lease_owner.map(|lease_owner| {
            let next_index =
                u32::try_from(self.owners.len()).expect("a pass has a bounded number of consumers");
            let terms_index = *self.owner_indexes.entry(lease_owner).or_insert(next_index);
            if terms_index == next_index {
                self.owners.push(lease_owner);
            }
            terms_index
        });
        let sequence = message.sequence;
        let size = message.content.size();
        let priority = sub_queue.priority();
        let fairness_key = message.content.fairness_key();
        self.candidates.push(LeaseCandidate { sequence, size, terms_index, priority, key, fairness_key });
        self.messages.push(message);
    }
}

/// The in-memory messages that a dispatch pass can read. Scripted tests implement it without a store.
pub trait MessageSource {
    /// See [`Store::lookup`].
    fn lookup(&self, sub_queue: SubQueueId, sequence: Sequence) -> Lookup;
    /// See [`Store::cold_end`].
    fn cold_end(&self, sub_queue: SubQueueId) -> Sequence;
    /// See [`Store::hot_from`].
    fn hot_from(&self, sub_queue: SubQueueId, from: Sequence) -> impl Iterator<Item = StoredMessage>;
}

impl MessageSource for Store {
    fn lookup(&self, sub_queue: SubQueueId, sequence: Sequence) -> Lookup {
        Self::lookup(self, sub_queue, sequence)
    }

    fn cold_end(&self, sub_queue: SubQueueId) -> Sequence {
        Self::cold_end(self, sub_queue)
    }

    fn hot_from(&self, sub_queue: SubQueueId, from: Sequence) -> impl Iterator<Item = StoredMessage> {
        Self::hot_from(self, sub_queue, from)
    }
}

/// Decides which messages of a queue to expire, lease and block next, and charges the consumers' credit.
/// The caller applies the result as an `Expire` command followed by a `Lease` command.
pub fn plan_pass(
    input: &PassInput<'_, impl MessageSource>,
    queue_consumers: &mut QueueConsumers,
) -> PassPlan {
    queue_consumers.ring.follow_settings(input.queue);
    if input.queue.is_by_key() {
        return keyed::plan_pass(input, queue_consumers);
    }
    let PassInput { store, queue, epoch, now, capacity } = *input;
    let mut pass = PassPlan::default();
    let has_leases = !queue.at_most_once();
    let mut selector = ConsumerSelector::throttled(queue, epoch, now);
    let mut keys = KeyPass::new(queue, capacity);
    let barrier = queue.fifo_barrier();
    let may_expire = queue.may_expire();
    for lane @ Lane { priority, class } in queue.lanes() {
        let ring = &queue_consumers.ring;
        if queue.page_barrier(lane).is_some() {
            if !selector.has_credit(ring) && !keys.looks_ahead() {
                break;
            }
            if class == ReadyClass::Suspect && !selector.can_assign_suspect(ring, 0) {
                continue;
            }
            pass.paged_lanes.push(lane);
        }
        if class == ReadyClass::Keyed {
            if keys.assign_backlogs(input, priority, queue_consumers, &mut selector, &mut pass)
                == WalkControl::Stop
            {
                selector.stop();
            }
            continue;
        }
        let QueueConsumers { ring, read_ahead, .. } = queue_consumers;
        let flow = walk_lane(store, queue, lane, read_ahead, |item| {
            let has_credit = selector.has_credit(ring);
            if pass.candidates.len() >= PASS_MESSAGES_MAX || !has_credit && !keys.looks_ahead() {
                return WalkControl::Stop;
            }
            let (sub_queue, message) = match item {
                WalkItem::Ready(sub_queue, message) => (sub_queue, message),
                WalkItem::Cold | WalkItem::Paged
                    if class == ReadyClass::Suspect && !selector.can_assign_suspect(ring, 0) =>
                {
                    return WalkControl::SkipClass;
                }
                WalkItem::Cold => {
                    pass.record_cold(class);
                    return WalkControl::Stop;
                }
                WalkItem::Paged => {
                    pass.awaits_page = true;
                    return WalkControl::Stop;
                }
            };
            if barrier.is_some_and(|barrier| message.sequence >= barrier) {
                return WalkControl::Stop;
            }
            let size = message.content.size();
            if queue.is_deleted(priority, message.sequence) {
                return pass.skip_tombstone(MessageRef { sequence: message.sequence, size, priority });
            }
            if has_leases && pass.is_at_tracked_limit(capacity) {
                return WalkControl::Stop;
            }
            if may_expire && is_expired(queue, &message, now) {
                pass.newly_tracked += usize::from(has_leases);
                return pass.expire(MessageRef { sequence: message.sequence, size, priority });
            }
            let key = keys.key_of(&message);
            pass.has_unsorted_keys |= key.is_some() && class == ReadyClass::New;
            match key.map(|key| (key, keys.place(priority, key, || has_credit))) {
                None | Some((_, Placement::Lease)) => {}
                Some((key, Placement::Backlog)) => {
                    pass.needs_another_pass |= has_credit && keys.has_credit(key);
                    pass.add(None, sub_queue, None, message);
                    return WalkControl::Continue;
                }
                Some((_, Placement::Wait)) => {
                    pass.lacks_backlog_room = true;
                    return WalkControl::SkipClass;
                }
            }
            let lease_owner = if class != ReadyClass::New && queue.is_suspect(message.sequence) {
                selector.assign_suspect(ring, message.sequence, size)
            } else {
                selector.assign(ring, size, queue.last_failed_by(message.sequence))
            };
            let Some(lease_owner) = lease_owner else { return WalkControl::after_refusal(class) };
            pass.newly_tracked += usize::from(has_leases);
            key.into_iter().for_each(|key| keys.on_leased(key));
            pass.add(Some(lease_owner), sub_queue, None, message);
            WalkControl::Continue
        });
        if !pass.continues_after(class, flow) {
            if !keys.looks_ahead() {
                break;
            }
            selector.stop();
        }
    }
    pass
}

/// The next item of a walk over a queue's ready messages.
enum WalkItem {
    Ready(SubQueue, StoredMessage),
    /// A message that has not been read from disk yet.
    Cold,
    /// A message whose page has not been read yet.
    Paged,
}

/// The visitor's instruction to the walk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WalkControl {
    Continue,
    Stop,
    /// Skip the rest of this class and continue with the next one.
    SkipClass,
}

impl WalkControl {
    /// The instruction when no consumer can take a message. Other messages do not wait for a suspect.
    fn after_refusal(class: ReadyClass) -> Self {
        if class == ReadyClass::Suspect { Self::SkipClass } else { Self::Stop }
    }
}

/// A tracked or blocked message that is ready, with its sub-queue. `None` if it must be read from disk.
fn find_in_memory(
    store: &impl MessageSource,
    queue: &Queue,
    read_ahead: &ReadAhead,
    priority: Priority,
    sequence: Sequence,
) -> Option<(SubQueue, StoredMessage)> {
    let sub_queue = queue.delivery_state(sequence).map_or(SubQueue::of(priority), |state| state.sub_queue);
    match store.lookup(SubQueueId::new(queue.record().id, sub_queue), sequence) {
        Lookup::Hot(message) => Some((sub_queue, message)),
        Lookup::Cold => Some((sub_queue, read_ahead.get(sub_queue, sequence)?.clone())),
        Lookup::Gone => unreachable!("a ready message must be in the store"),
    }
}

/// Visits the ready messages of one lane in delivery order.
fn walk_lane(
    store: &impl MessageSource,
    queue: &Queue,
    lane: Lane,
    read_ahead: &mut ReadAhead,
    mut visit: impl FnMut(WalkItem) -> WalkControl,
) -> WalkControl {
    let Lane { priority, class } = lane;
    if class == ReadyClass::New {
        return walk_untracked(store, queue, priority, read_ahead, visit);
    }
    let page_barrier = queue.page_barrier(lane);
    // With only a few resident messages before the barrier, the page is likely to hold earlier ones.
    let resident = page_barrier.map_or(usize::MAX, |last| {
        // No pass gets further than this, even if it expires as many messages as it leases.
        let count = queue.ready_through(lane, last).take(2 * PASS_MESSAGES_MAX + 1).count();
        if count < SLICE_MIN { 0 } else { count }
    });
    let mut gap = page_barrier.map(|_| WalkItem::Paged);
    for sequence in queue.ready_of(priority, class).take(resident) {
        let Some((sub_queue, message)) = find_in_memory(store, queue, read_ahead, priority, sequence) else {
            gap = Some(WalkItem::Cold);
            break;
        };
        let flow = visit(WalkItem::Ready(sub_queue, message));
        if flow != WalkControl::Continue {
            return flow;
        }
        read_ahead.take(sub_queue, sequence);
    }
    let Some(gap) = gap else { return WalkControl::Continue };
    // This requests the read even if the messages below use up all credit, so they cannot starve the gap.
    let flow_at_gap = visit(gap);
    if class != ReadyClass::Requeued {
        return flow_at_gap;
    }
    // Due messages that are paged in keep joining this lane ahead of others. If those that have been read
    // waited for each newcomer, a read would yield almost nothing, and the backlog would only grow.
    let sub_queue = SubQueue::delayed(priority);
    let is_in_lane = |state: &DeliveryState| state.is_ready() && ReadyClass::of(state) == class;
    // The buffer also holds messages that are not due yet, so search whichever of the two is shorter.
    let is_lane_shorter = queue.ready_of(priority, class).nth(read_ahead.message_count()).is_none();
    let mut ready = queue.ready_of(priority, class);
    let mut from = Sequence(0);
    while let Some(sequence) = match is_lane_shorter {
        true => ready.next(),
        false => read_ahead.first_from(sub_queue, from).map(|message| message.sequence),
    } {
        from = sequence.next();
        if let Some(message) = read_ahead.get(sub_queue, sequence)
            && queue.delivery_state(sequence).is_some_and(is_in_lane)
        {
            let flow = visit(WalkItem::Ready(sub_queue, message.clone()));
            if flow != WalkControl::Continue {
                return flow;
            }
            read_ahead.take(sub_queue, sequence);
        }
    }
    flow_at_gap
}

/// Visits the untracked messages of one priority: first those on disk, then the newer ones in the memtable.
/// Ends at the first message that the queue's `delay` holds back.
fn walk_untracked(
    store: &impl MessageSource,
    queue: &Queue,
    priority: Priority,
    read_ahead: &mut ReadAhead,
    mut visit: impl FnMut(WalkItem) -> WalkControl,
) -> WalkControl {
    let record = queue.sub_queue(priority);
    let sub_queue = SubQueue::of(priority);
    let mut remaining = record.messages;
    let mut from = record.cursor;
    let id = SubQueueId::new(queue.record().id, sub_queue);
    let cold_end = store.cold_end(id);
    while remaining > 0 && from < cold_end {
        if queue.is_held_back(from) {
            return WalkControl::Continue;
        }
        let Some(message) = read_ahead.first_untracked_from(sub_queue, from).cloned() else {
            return visit(WalkItem::Cold);
        };
        let sequence = message.sequence;
        if queue.is_held_back(sequence) {
            return WalkControl::Continue;
        }
        let flow = visit(WalkItem::Ready(sub_queue, message));
        if flow != WalkControl::Continue {
            return flow;
        }
        read_ahead.take(sub_queue, sequence);
        from = sequence.next();
        remaining -= 1;
    }
    if remaining == 0 {
        return WalkControl::Continue;
    }
    for message in store.hot_from(id, from) {
        if queue.is_held_back(message.sequence) {
            return WalkControl::Continue;
        }
        let flow = visit(WalkItem::Ready(sub_queue, message));
        if flow != WalkControl::Continue {
            return flow;
        }
        remaining -= 1;
    }
    assert!(remaining == 0, "{remaining} messages of {id:?} are neither in memory nor in a state file");
    WalkControl::Continue
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bbq_engine::{Effects, Engine};
    use bbq_types::{Content, Credit, Duration, Envelope, Publication, QueueSettings};

    use super::ring::NewConsumer;
    use super::*;
    use crate::events::{ReadKind, ReadRequest};

    /// A store that has every message only on disk.
    struct ColdStore;

    impl MessageSource for ColdStore {
        fn lookup(&self, _: SubQueueId, _: Sequence) -> Lookup {
            Lookup::Cold
        }

        fn cold_end(&self, _: SubQueueId) -> Sequence {
            Sequence(u64::MAX)
        }

        fn hot_from(&self, _: SubQueueId, _: Sequence) -> impl Iterator<Item = StoredMessage> {
            std::iter::empty()
        }
    }

    #[test]
    fn delayed_messages_that_have_been_read_do_not_wait_for_one_that_fell_due_meanwhile() {
        let mut engine = Engine::default();
        let effects = &mut Effects::default();
        let now = Timestamp(1);
        let content = Content::new(&Envelope { delay: Duration(1), ..Envelope::default() }, b"m");
        let name = "q".parse().unwrap();
        let settings = QueueSettings::default();
        let publication = Publication::to(QueueId(0), vec![content.clone(); 3]);
        engine.apply(Timestamp(0), Command::CreateQueue { name, settings }, effects);
        engine.apply(Timestamp(0), Command::Publish(publication), effects);
        engine.apply(now, Command::FireTimers { limit: 3 }, effects);

        let mut consumers = QueueConsumers::default();
        let consumer = NewConsumer::new(Credit { messages: 10, bytes: 1000 }, 0);
        consumers.ring.join(LeaseOwnerId(1), consumer, Arc::default());
        let message = |sequence| StoredMessage { sequence, published_at: now, content: content.clone() };
        let sub_queue = SubQueue::delayed(Priority::default());
        let read = [Sequence(2), Sequence(3)];
        consumers.read_ahead.on_read_finished(
            sub_queue,
            read[0],
            ReadKind::Tracked,
            read.map(message).into(),
        );

        let capacity =
            RemainingCapacity { tracked_messages: 10, blocked_messages: 0, backlog_messages: 1 << 20 };
        let queue = engine.queue(QueueId(0)).unwrap();
        let input = PassInput { store: &ColdStore, queue, epoch: Epoch(0), now, capacity };
        let pass = plan_pass(&input, &mut consumers);
        assert_eq!(pass.candidates.iter().map(|candidate| candidate.sequence).collect::<Vec<_>>(), read);
        assert_eq!(pass.cold, ColdMessages::Ordinary, "the first message is read next");
    }

    #[test]
    fn a_paused_queue_pages_in_no_backlog() {
        let paged_lanes = |paused| {
            let mut engine = Engine::default();
            let effects = &mut Effects::default();
            let now = Timestamp(0);
            let envelope = Envelope { fairness_key: Some(1_u128.into()), ..Envelope::default() };
            let name = "q".parse().unwrap();
            let settings = QueueSettings { paused, ..QueueSettings::default() };
            let publication = Publication::to(QueueId(0), vec![Content::new(&envelope, b"m")]);
            let publication = Publication { new_backlogs_max: Some(1), ..publication };
            engine.apply(now, Command::CreateQueue { name, settings }, effects);
            engine.apply(now, Command::Publish(publication), effects);
            engine.apply(now, Command::PageOut { queue: QueueId(0), sequences: vec![Sequence(1)] }, effects);
            let capacity =
                RemainingCapacity { tracked_messages: 10, blocked_messages: 10, backlog_messages: 10 };
            let queue = engine.queue(QueueId(0)).unwrap();
            let input = PassInput { store: &ColdStore, queue, epoch: Epoch(0), now, capacity };
            plan_pass(&input, &mut QueueConsumers::default()).paged_lanes.len()
        };
        assert_eq!([false, true].map(paged_lanes), [1, 0]);
    }

    #[test]
    fn delayed_messages_are_read_once_shortly_before_they_are_due() {
        let mut engine = Engine::default();
        let effects = &mut Effects::default();
        let content = |delay| Content::new(&Envelope { delay: Duration(delay), ..Envelope::default() }, b"m");
        let name = "q".parse().unwrap();
        let settings = QueueSettings::default();
        let publication = Publication::to(QueueId(0), [5200, 9000, 5100].map(content).into());
        engine.apply(Timestamp(0), Command::CreateQueue { name, settings }, effects);
        engine.apply(Timestamp(0), Command::Publish(publication), effects);
        let queue = engine.queue(QueueId(0)).unwrap();
        let mut read_ahead = ReadAhead::default();
        let plan = |read_ahead: &mut ReadAhead, now| {
            read_ahead.drop_stale(queue, Timestamp(now), 1000);
            plan_tracked_read(read_ahead.scan_due_soon(&ColdStore, queue, Timestamp(now)), 1000, || 10)
        };

        assert_eq!(plan(&mut read_ahead, 1000), None);
        let sub_queue = SubQueue::delayed(Priority::default());
        let read = [Sequence(1), Sequence(3)];
        assert_eq!(
            plan(&mut read_ahead, 4600),
            Some(ReadRequest::Tracked { sub_queue, sequences: read.into() })
        );
        let message = |sequence| StoredMessage { sequence, published_at: Timestamp(0), content: content(1) };
        read_ahead.on_read_finished(sub_queue, read[0], ReadKind::Tracked, read.map(message).into());
        assert_eq!(plan(&mut read_ahead, 4900), None);
        assert_eq!(read_ahead.message_count(), 2);
    }
}
