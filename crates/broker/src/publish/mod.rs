//! Publishing and transactions: admission from the inbox, routing to queues, limit checks, and the response.
//!
//! Invariants:
//! - A call is applied atomically as one `Command::Publish`, or not at all.
//! - A repeated call with the same idempotency key gets the original result.
//! - The response to a publish that overfills a DROP_OLDEST queue waits until the queue has been trimmed; see
//!   `maintenance::trim`. Publishers therefore cannot outrun the trimming.

use std::collections::BTreeSet;

use bbq_engine::{
    COMPARISONS_MAX, DEDUPLICATION_ID_BYTES, DELAYED_RUN_BYTES, Deduplicated, Outcome, PAGE_RECORD_BYTES,
    PriorResult, PublishError, Queue, Removals, RouteBudget, RouteError, StaleAck,
};
use bbq_store::DiskSpace;
use bbq_types::{
    Command, Content, Durability, Duration, Fanout, IdempotencyKey, LeaseRef, PAGE_ENTRIES_MAX, Priority,
    Publication, Published, QueueId, QueueName, Receipt, ReceiptFailure, SmallList, TRANSACTION_ENTRIES_MAX,
};

use super::accounts::{Account, Demand, Limit, Pool};
use super::batch::{Batch, Outgoing, prepare_response};
use super::error::BrokerError;
use super::inbox::SharedInbox;
use super::leases;
use super::maintenance::trim::Trimmer;
use super::overflow::estimate_drops;
use super::paging;
use super::state::State;
use super::types::{PartResult, PublishCall, Receipts, Routed, Target, TargetRange, TopicResult};
use crate::limits::{CallerName, MemtableUsage, Permit};

/// The number of message copies above which a publish counts as large. A large publish is deferred; see
/// [`Publisher::admit_next`].
const LARGE_PUBLISH_COPIES: u64 = 4096;

/// A large publish that waits for earlier entries to become durable.
struct LargePublish {
    caller: CallerName,
    call: PublishCall,
    /// The log index that must be durable first.
    after_index: u64,
}

/// The response to a publish that was applied, and that overfilled DROP_OLDEST queues.
struct HeldResponse {
    /// The queues that have yet to be trimmed.
    queues: Vec<QueueId>,
    response: Outgoing,
    durability: Durability,
    /// Keeps the call counted in the inbox.
    _permit: Permit<CallerName>,
}

/// Admits publishes from the inbox and applies them. Holds those that have to wait.
#[derive(Default)]
pub(crate) struct Publisher {
    /// An admitted publish that must not start yet. Other publishes wait behind it, to keep their order.
    deferred_large: Option<LargePublish>,
    /// The bytes that each caller has added to the memtable.
    memtable_usage: MemtableUsage,
    held_responses: Vec<HeldResponse>,
    /// The callers whose delayed messages have outrun the pager. They wait until it has caught up.
    awaiting_pager: BTreeSet<CallerName>,
}

impl Publisher {
    /// Whether no admitted publish is waiting.
    pub(crate) fn is_idle(&self) -> bool {
        self.held_responses.is_empty() && self.deferred_large.is_none()
    }

    pub(crate) fn has_large_publish(&self) -> bool {
        self.deferred_large.is_some()
    }

    /// Whether `caller` may publish now. Once the memtable is half full, a caller must wait for a checkpoint
    /// if its own bytes in the memtable exceed the free space.
    pub(crate) fn admits(&self, state: &State, caller: &CallerName) -> bool {
        let limit = state.store().options().memtable_publish_bytes_max;
        let free = limit.saturating_sub(state.store().memtable_bytes());
        let is_half_full = free < limit / 2;
        self.deferred_large.is_none()
            && free > 0
            && !self.awaiting_pager.contains(caller)
            && state.store().disk_space() != DiskSpace::Unknown
            && (!is_half_full || self.memtable_usage.held_by(caller) <= free)
    }

    /// Takes the next publish from the inbox that may go into `batch`.
    ///
    /// A publish to thousands of queues takes tens of milliseconds and cannot be split. It lets the other
    /// callers and destinations have one turn, and starts only once all earlier entries are durable, so that
    /// it does not delay their responses.
    pub(crate) fn admit_next(
        &mut self,
        inbox: &SharedInbox,
        state: &State,
        batch: &Batch,
    ) -> Option<(CallerName, PublishCall)> {
        let commit_index = state.replica().journal.commit_index();
        if self.deferred_large.is_some() {
            let publish = self.deferred_large.take_if(|publish| publish.after_index <= commit_index)?;
            return Some((publish.caller, publish.call));
        }
        let (caller, call) = loop {
            let (caller, call) = inbox.next_publish(|caller| self.admits(state, caller))?;
            if copies_bound(state, &call) <= LARGE_PUBLISH_COPIES {
                return Some((caller, call));
            }
            if call.has_given_way {
                break (caller, call);
            }
            inbox.put_back_publish(&caller, PublishCall { has_given_way: true, ..call });
        };
        let after_index = state.replica().last_id().index + u64::from(!batch.is_empty());
        if after_index > commit_index && is_large_publish(state, &call) {
            self.deferred_large = Some(LargePublish { caller, call, after_index });
            return None;
        }
        Some((caller, call))
    }

    pub(crate) fn on_pager_caught_up(&mut self) {
        self.awaiting_pager.clear();
    }

    pub(crate) fn on_checkpoint_started(&mut self) {
        self.memtable_usage.begin_checkpoint();
    }

    pub(crate) fn on_checkpoint_done(&mut self) {
        self.memtable_usage.end_checkpoint();
    }

    /// Applies an admitted call and responds, unless the response has to wait for a queue to be trimmed.
    pub(crate) fn submit(
        &mut self,
        state: &mut State,
        batch: &mut Batch,
        trimmer: &mut Trimmer,
        caller: &CallerName,
        call: PublishCall,
    ) {
        if let Err(error) = state.check_preconditions(&call.preconditions) {
            return send_response(batch, call, Err(error), Durability::Synced);
        }
        if call.id.is_some() {
            state.limit_retained_results(batch);
        }
        let memtable_before = state.store().memtable_bytes();
        let pageable_before = paging::pageable_bytes(state);
        let Some(mut call) = respond_if_repeated(state, batch, call) else { return };
        let (fanouts, published) = match publish(state, batch, &mut call) {
            Ok(applied) => applied,
            Err(error) => {
                if let BrokerError::Full(name, exceeded) = &error
                    && let Ok(id) = state.queue_id(name)
                {
                    state.activity_mut(id).record_rejection(*exceeded);
                }
                return send_response(batch, call, Err(error), Durability::Synced);
            }
        };
        self.memtable_usage.add(caller, state.store().memtable_bytes().saturating_sub(memtable_before));
        if paging::pageable_bytes(state) > pageable_before && paging::is_over_ceiling(state) {
            self.awaiting_pager.insert(caller.clone());
        }
        let results = part_results(state, &fanouts, published, &call.targets)
            .expect("the fan-outs were just derived from these targets");
        record_unroutable(state, batch, &call.targets, &results);
        let durability = required_durability(state, &call, &fanouts);
        let queues = fanouts.iter().map(|fanout| fanout.queue);
        let queues: Vec<_> = queues.filter(|&queue| trimmer.is_pending(state, queue)).collect();
        if queues.is_empty() {
            return send_response(batch, call, Ok(results), durability);
        }
        let response = prepare_response(call.reply, Ok(results));
        self.held_responses.push(HeldResponse { queues, response, durability, _permit: call.permit });
    }

    /// Sends the responses whose queues have been trimmed.
    pub(crate) fn release_responses(&mut self, state: &mut State, batch: &mut Batch, trimmer: &mut Trimmer) {
        let released = self.held_responses.extract_if(.., |held| {
            held.queues.retain(|&queue| trimmer.is_pending(state, queue));
            held.queues.is_empty()
        });
        released.for_each(|held| send_when_durable(batch, held.response, held.durability));
    }
}

/// Responds to a call whose idempotency key was already used, and returns any other call unchanged.
///
/// This precedes all other checks, because the queue may have been filled or deleted since the original call.
/// The response is queued behind the original's log entry, so it gives the same durability guarantee.
fn respond_if_repeated(state: &State, batch: &mut Batch, call: PublishCall) -> Option<PublishCall> {
    let Some(id) = &call.id else { return Some(call) };
    let Some(prior) = state.engine().prior_result(id, batch.now) else { return Some(call) };
    let (result, durability) = match prior {
        PriorResult::Completed(stored) => {
            let (fanouts, published) = stored.unpack();
            match part_results(state, &fanouts, published, &call.targets) {
                Some(results) => (Ok(results), required_durability(state, &call, &fanouts)),
                // The hashes are equal, but the requests are not.
                None => (Err(idempotency_error(id, &PriorResult::IdReused)), Durability::Synced),
            }
        }
        other => (Err(idempotency_error(id, &other)), Durability::Synced),
    };
    send_response(batch, call, result, durability);
    None
}

/// Reports the messages that were published to a topic and matched no binding.
fn record_unroutable(state: &mut State, batch: &Batch, targets: &[TargetRange], results: &[PartResult]) {
    for (TargetRange { target, .. }, result) in targets.iter().zip(results) {
        if let (Target::Topic(topic, key), PartResult::Topic(results)) = (target, result) {
            let unroutable = results.iter().filter(|result| result.routed.is_empty()).count();
            state.record_unroutable(batch.now, topic, key, unroutable as u64);
        }
    }
}

fn send_response(
    batch: &mut Batch,
    call: PublishCall,
    result: Result<SmallList<PartResult>, BrokerError>,
    durability: Durability,
) {
    send_when_durable(batch, prepare_response(call.reply, result), durability);
}

fn send_when_durable(batch: &mut Batch, response: Outgoing, durability: Durability) {
    match durability {
        Durability::Synced => batch.send_after_commit(response),
        Durability::Buffered => batch.send_after_write(response),
    }
}

/// Validates a call and applies it, which takes its messages.
fn publish(
    state: &mut State,
    batch: &mut Batch,
    call: &mut PublishCall,
) -> Result<(SmallList<Fanout>, SmallList<Published>), BrokerError> {
    let acks = resolve_acks(state, call)?;
    let fanouts = route(state, call)?;
    if let Some(stale) = state.engine().find_stale_ack(&acks) {
        return Err(stale_receipt_error(&call.acks, stale));
    }
    let is_transaction = matches!(call.id, Some(IdempotencyKey::Transaction(_)));
    if fanouts.is_empty() && acks.is_empty() && !is_transaction {
        return Ok((fanouts, SmallList::new()));
    }
    let messages = std::mem::take(&mut call.messages);
    let publication = Publication {
        uses_key_lanes: uses_key_lanes(state, &messages, &fanouts),
        id: call.id.clone(),
        acks,
        messages,
        fanouts: fanouts.clone(),
    };
    check_limits(state, batch, &publication)?;
    let settled: Vec<_> =
        publication.acks.iter().map(|(queue, lease_refs)| (*queue, lease_refs.len() as u64)).collect();
    match state.apply(batch, Command::Publish(publication)) {
        Outcome::Published(published) => {
            for (queue, count) in settled {
                metrics::counter!("bbq_messages_settled_total", "outcome" => "ack").increment(count);
                state.activity_mut(queue).record_acks(count);
            }
            let stored = fanouts.iter().zip(&published);
            let stored =
                stored.map(|(fanout, result)| u64::from(fanout.count) - result.duplicates.len() as u64);
            metrics::counter!("bbq_messages_published_total").increment(stored.sum());
            Ok((fanouts, published))
        }
        Outcome::PublishFailed(reason) => Err(rejection_error(state, call, reason)),
        other => unreachable!("unexpected outcome of a publish: {other:?}"),
    }
}

/// Publishes one message for a schedule, with the same checks as for a call.
pub(super) fn publish_for(
    state: &mut State,
    batch: &mut Batch,
    name: &QueueName,
    message: Content,
) -> Result<(), BrokerError> {
    let queue = state.queue_by_name(name)?;
    let mut publication = Publication::to(queue.record().id, vec![message]);
    check_envelopes(queue, &publication.messages)?;
    if let Some(exceeded) = queue.rejection(
        &Removals::default(),
        1,
        publication.messages.iter().map(|it| u64::from(it.size())).sum(),
    ) {
        return Err(BrokerError::Full(name.clone(), exceeded));
    }
    publication.uses_key_lanes = uses_key_lanes(state, &publication.messages, &publication.fanouts);
    check_limits(state, batch, &publication)?;
    match state.apply(batch, Command::Publish(publication)) {
        Outcome::Published(_) => metrics::counter!("bbq_messages_published_total").increment(1),
        other => unreachable!("unexpected outcome of a publish that was checked: {other:?}"),
    }
    Ok(())
}

/// See [`Publication::uses_key_lanes`].
fn uses_key_lanes(state: &State, messages: &[Content], fanouts: &[Fanout]) -> bool {
    messages.iter().any(|message| message.fairness_key().is_some())
        && fanouts
            .iter()
            .all(|fanout| state.accounts().remaining(fanout.queue, Pool::Pages) >= PAGE_RECORD_BYTES)
}

/// Resolves the call's targets to queues. Fails if routing exceeds the budget of one call.
fn route(state: &State, call: &PublishCall) -> Result<SmallList<Fanout>, BrokerError> {
    let mut all_fanouts = SmallList::new();
    let mut budget = RouteBudget { copies: state.settings().routed_messages, comparisons: COMPARISONS_MAX };
    for TargetRange { target, from, count, attributes } in &call.targets {
        match target {
            Target::Queue(name) => {
                let queue = state.queue_by_name(name)?;
                let fanout = Fanout { queue: queue.record().id, from: *from, count: *count };
                check_envelopes(queue, fanout.slice(&call.messages).unwrap_or_default())?;
                budget.copies = budget.copies.saturating_sub(u64::from(*count));
                all_fanouts.push(fanout);
            }
            Target::Topic(topic, key) => {
                let fanouts = state.engine().route(topic, key, attributes, &mut budget);
                let fanouts = fanouts.map_err(|error| match error {
                    RouteError::TooManyComparisons => BrokerError::TooManyComparisons(topic.clone()),
                    RouteError::NoTopic => BrokerError::NoTopic(topic.clone()),
                    RouteError::TooManyCopies => {
                        let limit = state.settings().routed_messages;
                        BrokerError::TooManyRoutedMessages { topic: topic.clone(), limit }
                    }
                })?;
                all_fanouts
                    .extend(fanouts.into_iter().map(|fanout| Fanout { from: from + fanout.from, ..fanout }));
            }
        }
    }
    Ok(all_fanouts)
}

/// Resolves the call's acks to lease references, grouped by queue.
fn resolve_acks(state: &State, call: &PublishCall) -> Result<Vec<(QueueId, Vec<LeaseRef>)>, BrokerError> {
    let resolve_queue = |(ack, (name, receipts)): (usize, &(QueueName, Vec<_>))| {
        let id = state.queue_id(name)?;
        let lease_ref = |(receipt_index, receipt): (usize, &Result<Receipt, ReceiptFailure>)| {
            leases::lease_ref(id, receipt).map_err(|reason| {
                stale_receipt_error(&call.acks, StaleAck { queue_index: ack, receipt_index, reason })
            })
        };
        Ok((id, receipts.iter().enumerate().map(lease_ref).collect::<Result<_, _>>()?))
    };
    call.acks.iter().enumerate().map(resolve_queue).collect()
}

/// Rejects a field that would have no effect in this queue, and a message that would expire before it is
/// ready.
///
/// A publish to a topic is not checked, because the publisher does not know the bound queues, and the
/// settings of one must not keep a message from the others.
pub(super) fn check_envelopes(queue: &Queue, messages: &[Content]) -> Result<(), BrokerError> {
    let name = || queue.record().name.clone();
    for envelope in messages.iter().filter_map(Content::envelope) {
        if queue.is_ordered() && envelope.priority != Priority::default() {
            return Err(BrokerError::PriorityNotSupported(name()));
        }
        if !queue.is_by_key() && envelope.key.is_some() {
            return Err(BrokerError::OrderingKeyNotSupported(name()));
        }
        if queue.is_ordered() && envelope.fairness_key.is_some() {
            return Err(BrokerError::FairnessKeyNotSupported(name()));
        }
        if queue.settings().deduplication_window == Duration::default() && envelope.deduplication.is_some() {
            return Err(BrokerError::DeduplicationDisabled(name()));
        }
        if !queue.supports_delays() && envelope.delay > Duration::default() {
            return Err(BrokerError::DelayNotSupported(name()));
        }
        let delay = envelope.delay;
        let limit = queue.settings().time_to_live;
        if limit > Duration::default() && delay >= limit {
            return Err(BrokerError::DelayTooLong { queue: name(), delay, limit });
        }
        let delay = queue.settings().delay;
        if let Some(time_to_live) = envelope.time_to_live.filter(|&time_to_live| time_to_live <= delay) {
            return Err(BrokerError::TimeToLiveTooShort { queue: name(), time_to_live, delay });
        }
    }
    Ok(())
}

/// Checks disk space, fair shares, quotas and queue limits. The call's own acks count as freed space, and for
/// quotas and the share of the disk, so do the messages that DROP_OLDEST queues are going to drop.
fn check_limits(state: &State, batch: &Batch, publication: &Publication) -> Result<(), BrokerError> {
    let bytes = publication.fanout_sizes().filter_map(|(_, bytes)| bytes).fold(0, u64::saturating_add);
    let limit = state.settings().routed_bytes;
    if bytes > limit && publication.fanouts.len() > 1 {
        return Err(BrokerError::TooManyRoutedBytes { bytes, limit });
    }
    check_sub_queues(publication, state.settings().routed_sub_queues)?;
    let queues = || publication.fanouts.iter().filter_map(|fanout| state.engine().queue(fanout.queue));
    // A call that only acks adds nothing.
    let Some(first) = queues().next() else { return check_result_size(publication, 0) };
    let namespace = first.record().name.namespace();
    let copies = publication.fanouts.iter().map(|fanout| u64::from(fanout.count)).sum();
    if publication.is_simple()
        && queues().all(|queue| queue.settings().delay.0 == 0)
        && state.check_disk_space().is_ok()
        && state
            .accounts()
            .check(namespace, &Account::of_messages(copies, bytes).into(), state.disk())
            .is_ok()
    {
        // Fast path: only the queue limits can fail, and the engine checks those itself.
        return check_result_size(publication, 0);
    }
    let per_queue = state.engine().deduplicate_all(publication, batch.now);
    let per_queue = per_queue.unwrap_or_else(|_| unreachable!("the call was just routed to existing queues"));
    check_result_size(
        publication,
        per_queue.iter().map(|(_, deduplicated)| deduplicated.duplicates.len()).sum(),
    )?;
    if per_queue.iter().any(|(_, deduplicated)| deduplicated.messages > 0) {
        state.check_disk_space()?;
    }
    let freed = state.engine().removed_by_acks(&publication.acks);
    let no_removals = Removals::default();
    let mut demand = Demand::default();
    for acked in freed.values() {
        demand.acked = demand.acked + Account::of_messages(acked.messages, acked.bytes);
    }
    for (queue, deduplicated) in per_queue.iter().filter(|(_, deduplicated)| deduplicated.messages > 0) {
        let record = queue.record();
        let acked = freed.get(&record.id).unwrap_or(&no_removals);
        if let Some(full) = queue.rejection(acked, deduplicated.messages, deduplicated.bytes) {
            return Err(BrokerError::Full(record.name.clone(), full));
        }
        let dropped = estimate_drops(queue, acked, deduplicated.messages, deduplicated.bytes);
        demand.dropped = demand.dropped + Account::of_messages(dropped.messages, dropped.bytes);
        demand.added = demand.added + cost_of(queue, deduplicated);
    }
    state.accounts().check(namespace, &demand, state.disk()).map_err(|exceeded| {
        let queue = first.record().name.clone();
        BrokerError::over_limit(exceeded, |share| match share.limit {
            Limit::Memory(Pool::Pages) => BrokerError::TooManyDelayed { queue, share },
            _ => BrokerError::TooManyDeduplicationIds { queue, share },
        })
    })
}

/// What storing some messages in `queue` adds to the account of its namespace.
fn cost_of(queue: &Queue, Deduplicated { messages, bytes, new_ids, delays, .. }: &Deduplicated) -> Account {
    // Delayed messages are resident only until the pager has collected enough of them.
    let pages = delays.len().div_ceil(PAGE_ENTRIES_MAX) as u64 * PAGE_RECORD_BYTES;
    let run = if queue.settings().delay.0 > 0 { DELAYED_RUN_BYTES } else { 0 };
    Account::of_messages(*messages, *bytes)
        + Account::of_memory(Pool::Pages, pages + run)
        + Account::of_memory(Pool::Stored, new_ids.len() as u64 * DEDUPLICATION_ID_BYTES)
}

/// Rejects a call that writes to more than `limit` sub-queues beyond one of each queue. A call is atomic, so
/// the memtable cannot slow it down halfway.
fn check_sub_queues(publication: &Publication, limit: usize) -> Result<(), BrokerError> {
    let Publication { messages, fanouts, .. } = publication;
    if fanouts.len() <= 1 || messages.len() <= 1 {
        return Ok(());
    }
    let kind_of = |content: &Content| {
        content
            .envelope()
            .map(|envelope| (envelope.priority, envelope.delay.0 > 0 || envelope.fairness_key.is_some()))
            .unwrap_or_default()
    };
    let kinds: Vec<_> = messages.iter().map(kind_of).collect();
    if kinds.iter().all(|kind| *kind == kinds[0]) {
        return Ok(());
    }
    let mut queues = BTreeSet::new();
    let mut sub_queues = BTreeSet::new();
    for fanout in fanouts {
        queues.insert(fanout.queue);
        let kinds = kinds.iter().skip(fanout.from as usize).take(fanout.count as usize);
        sub_queues.extend(kinds.map(|kind| (fanout.queue, kind)));
    }
    let count = sub_queues.len().saturating_sub(queues.len());
    if count > limit { Err(BrokerError::TooManySubQueues { count, limit }) } else { Ok(()) }
}

/// Rejects a transaction whose result is too large to be stored under its id.
fn check_result_size(publication: &Publication, duplicates: usize) -> Result<(), BrokerError> {
    let is_transaction = matches!(publication.id, Some(IdempotencyKey::Transaction(_)));
    let entries = publication.fanouts.len() + duplicates;
    let limit = TRANSACTION_ENTRIES_MAX;
    if is_transaction && entries > limit {
        Err(BrokerError::TransactionTooLarge { entries, limit })
    } else {
        Ok(())
    }
}

/// The durability that the response must wait for: the strictest among the call's queues.
fn required_durability(state: &State, call: &PublishCall, fanouts: &[Fanout]) -> Durability {
    let is_buffered = |fanout: &Fanout| {
        let queue = state.engine().queue(fanout.queue);
        queue.is_some_and(|queue| queue.settings().durability == Durability::Buffered)
    };
    let buffered = call.acks.is_empty() && fanouts.iter().all(is_buffered);
    if buffered { Durability::Buffered } else { Durability::Synced }
}

/// Builds the result of each part. A fan-out is a range of messages that goes to one queue; the fan-outs of
/// one part are adjacent in `fanouts`. Returns `None` if the fan-outs do not fit `targets`.
fn part_results(
    state: &State,
    fanouts: &[Fanout],
    published: impl IntoIterator<Item = Published>,
    targets: &[TargetRange],
) -> Option<SmallList<PartResult>> {
    let mut stored = fanouts.iter().zip(published).peekable();
    let result = |TargetRange { target, from, count, .. }: &TargetRange| {
        let mut part_fanouts =
            std::iter::from_fn(|| stored.next_if(|(fanout, _)| (*from..from + count).contains(&fanout.from)));
        match target {
            Target::Queue(_) => {
                let (fanout, published) = part_fanouts.next()?;
                (fanout.from == *from && fanout.count == *count).then_some(PartResult::Queue(published))
            }
            Target::Topic(..) => Some(PartResult::Topic(topic_results(state, part_fanouts, *from, *count))),
        }
    };
    let results = targets.iter().map(result).collect::<Option<_>>()?;
    stored.next().is_none().then_some(results)
}

/// For each of a topic part's `count` messages, lists the queues that stored or deduplicated it.
fn topic_results<'a>(
    state: &State,
    stored: impl Iterator<Item = (&'a Fanout, Published)>,
    first: u32,
    count: u32,
) -> Vec<TopicResult> {
    let to_usize = |count: u32| usize::try_from(count).unwrap_or(0);
    let mut results = vec![TopicResult { routed: Vec::new(), duplicate: true }; to_usize(count)];
    for (fanout, published) in stored {
        let Some(queue) = state.engine().queue(fanout.queue) else { continue };
        let fanout_results = results.iter_mut().skip(to_usize(fanout.from - first));
        for (result, (sequence, duplicate)) in fanout_results.zip(published.sequences(to_usize(fanout.count)))
        {
            result.routed.push(Routed {
                queue: queue.record().name.clone(),
                origin: queue.record().origin,
                sequence,
            });
            result.duplicate &= duplicate;
        }
    }
    results.iter_mut().filter(|result| result.routed.is_empty()).for_each(|result| result.duplicate = false);
    results
}

/// Converts the engine's rejection to the caller's error.
fn rejection_error(state: &State, call: &PublishCall, reason: PublishError) -> BrokerError {
    match reason {
        PublishError::Full(id, full) => match state.engine().queue(id) {
            Some(queue) => BrokerError::Full(queue.record().name.clone(), full),
            None => unreachable!("a full queue must exist"),
        },
        PublishError::Stale(stale) => stale_receipt_error(&call.acks, stale),
        PublishError::Idempotency(prior) => match &call.id {
            Some(id) => idempotency_error(id, &prior),
            None => unreachable!("only a call with an idempotency key can be a repeat"),
        },
        PublishError::NoQueue => unreachable!("the call was just routed to existing queues"),
    }
}

/// The error for a call that its idempotency key prevents from being applied, when there is no earlier result
/// to return.
fn idempotency_error(id: &IdempotencyKey, prior: &PriorResult) -> BrokerError {
    let call = match id {
        IdempotencyKey::Transaction(id) => return BrokerError::TransactionIdReused(id.name.id.clone()),
        IdempotencyKey::Producer(call) => call,
    };
    match prior {
        PriorResult::Completed(_) | PriorResult::IdReused => {
            BrokerError::SequenceReused(call.request_sequence)
        }
        PriorResult::SequenceTooOld => BrokerError::SequenceTooOld(call.request_sequence),
        PriorResult::OutcomeUnknown => BrokerError::OutcomeUnknown(call.request_sequence),
        PriorResult::TooManyProducers(producers) => {
            let owner = call.producer.owner.as_ref().into();
            BrokerError::TooManyProducers { owner, producers: *producers }
        }
    }
}

fn stale_receipt_error(
    acks: &[Receipts],
    StaleAck { queue_index: ack, receipt_index, reason }: StaleAck,
) -> BrokerError {
    match acks.get(ack) {
        Some((queue, _)) => {
            BrokerError::Stale { queue: queue.clone(), ack, receipt: receipt_index, why: reason }
        }
        None => unreachable!("a stale ack must index the call's acks"),
    }
}

/// An upper bound on the number of message copies that a call stores, which needs no routing.
fn copies_bound(state: &State, call: &PublishCall) -> u64 {
    let upper_bound = |TargetRange { target, count, .. }: &TargetRange| match target {
        Target::Queue(_) => u64::from(*count),
        Target::Topic(topic, _) => {
            let bindings = state.engine().topic(topic).map_or(0, |topic| topic.bindings().len());
            bindings as u64 * u64::from(*count)
        }
    };
    call.targets.iter().map(upper_bound).sum()
}

/// Whether a call stores more than `LARGE_PUBLISH_COPIES` message copies.
fn is_large_publish(state: &State, call: &PublishCall) -> bool {
    route(state, call).is_ok_and(|fanouts| {
        fanouts.iter().map(|fanout| u64::from(fanout.count)).sum::<u64>() > LARGE_PUBLISH_COPIES
    })
}
