//! Publishing and transactions: admission from the inbox, routing to queues, limit checks, and the response.
//!
//! Invariants:
//! - A call is applied atomically as one `Command::Publish`, or not at all. An independent publish first
//!   leaves out the messages that it cannot store; see `independent`.
//! - A repeated call with the same idempotency key gets the original result.
//!
//! `waiting` has the places where a publish or its response can wait.

pub(crate) mod checks;
mod independent;
pub(crate) mod requests;
pub(crate) mod types;

use std::collections::BTreeSet;

use bbq_engine::{Outcome, PriorResult, PublishError};
use bbq_store::DiskSpace;
use bbq_types::{
    Command, Content, Durability, Fanout, FoundIds, IdKey, ProducerRequest, Publication, Published,
    QueueName, Sequence, SmallList,
};

pub(super) use self::checks::check_envelopes;
use self::checks::{check_limits, check_replacements, prepare, stale_receipt_error, uses_key_lanes};
use self::types::{
    Atomicity, PartResult, PublishCall, Refusal, Routed, Submitted, Target, TargetRange, TopicResult,
};
use super::batch::{Batch, prepare_response};
use super::error::BrokerError;
use super::jobs::reports::PendingResults;
use super::maintenance::trim::Trimmer;
use super::state::State;
use super::{jobs, paging};
use crate::limits::{CallerName, MemtableUsage};
use crate::waiting::held_responses::HeldResponse;

/// Decides which callers may publish, and applies their publishes.
#[derive(Default)]
pub(crate) struct Publisher {
    /// The bytes that each caller has added to the memtable.
    memtable_usage: MemtableUsage,
    /// The callers whose delayed messages have outrun the pager. They wait until it has caught up.
    awaiting_pager: BTreeSet<CallerName>,
}

impl Publisher {
    /// Whether `caller` may publish now. Once the memtable is half full, a caller must wait for a checkpoint
    /// if its own bytes in the memtable exceed the free space.
    pub(crate) fn admits(&self, state: &State, caller: &CallerName) -> bool {
        let limit = state.store().options().memtable_publish_bytes_max;
        let free = limit.saturating_sub(state.store().memtable_bytes());
        let is_half_full = free < limit / 2;
        free > 0
            && !self.awaiting_pager.contains(caller)
            && state.store().disk_space() != DiskSpace::Unknown
            && (!is_half_full || self.memtable_usage.held_by(caller) <= free)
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

    /// Applies an admitted call and responds. Returns the response instead if it must wait for a trim.
    pub(crate) fn submit(
        &mut self,
        state: &mut State,
        batch: &mut Batch,
        trimmer: &mut Trimmer,
        caller: &CallerName,
        call: PublishCall,
    ) -> Option<HeldResponse> {
        if let Err(error) = state.check_preconditions(&call.preconditions) {
            send_response(batch, call, Err(error), Durability::Synced);
            return None;
        }
        if call.id.is_some() {
            // The result of a call with an id is retained, so that a retry gets the same answer.
            state.limit_retained_results(batch);
        }
        let memtable_before = state.store().memtable_bytes();
        let pageable_before = paging::pageable_bytes(state);
        let mut call = respond_if_repeated(state, batch, call)?;
        let Applied { fanouts, published, refused } = match publish(state, batch, &mut call) {
            Ok(applied) => applied,
            Err(error) => {
                record_rejection(state, &error);
                send_response(batch, call, Err(error), Durability::Synced);
                return None;
            }
        };
        for (_, error) in &refused {
            record_rejection(state, error);
        }
        self.memtable_usage.add(caller, state.store().memtable_bytes().saturating_sub(memtable_before));
        if paging::pageable_bytes(state) > pageable_before && paging::is_over_ceiling(state) {
            // This call has added to what the pager is behind on, so the caller's next publish waits.
            self.awaiting_pager.insert(caller.clone());
        }
        let results = part_results(state, &fanouts, published, &call.targets)
            .expect("the fan-outs were just derived from these targets");
        record_unroutable(state, batch, &call.targets, &results);
        let results = Submitted { parts: results, refused };
        let durability = required_durability(state, &call, &fanouts);
        let queues = fanouts.iter().map(|fanout| fanout.queue);
        let queues: Vec<_> = queues.filter(|&queue| trimmer.is_pending(state, queue)).collect();
        if queues.is_empty() {
            send_response(batch, call, Ok(results), durability);
            return None;
        }
        // A DROP_OLDEST queue has yet to drop older messages to make room for these.
        let response = prepare_response(call.reply, Ok(results));
        Some(HeldResponse { queues, response, durability, _permit: call.permit })
    }
}

/// Responds to a call whose idempotency key was already used, and returns any other call unchanged.
///
/// This precedes all other checks, because the queue may have been filled or deleted since the original call.
/// The response is queued behind the original's log entry, so it gives the same durability guarantee.
fn respond_if_repeated(state: &State, batch: &mut Batch, mut call: PublishCall) -> Option<PublishCall> {
    let Some(id) = &call.id else { return Some(call) };
    let Some(prior) = state.engine().prior_result(id) else { return Some(call) };
    let id = &id.clone();
    let (result, durability) = match prior {
        PriorResult::Completed(stored) => {
            let (fanouts, published) = stored.unpack();
            let refused = independent::unpack(stored.refusals());
            independent::leave_out(&mut call, &refused);
            match part_results(state, &fanouts, published, &call.targets) {
                Some(parts) => {
                    (Ok(Submitted { parts, refused }), required_durability(state, &call, &fanouts))
                }
                // The hashes are equal, but the requests are not.
                None => (Err(idempotency_error(id, &PriorResult::IdReused)), Durability::Synced),
            }
        }
        other => (Err(idempotency_error(id, &other)), Durability::Synced),
    };
    send_response(batch, call, result, durability);
    None
}

/// Reports that a full queue has refused a publish.
fn record_rejection(state: &mut State, error: &BrokerError) {
    if let BrokerError::Full(name, exceeded) = error
        && let Ok(id) = state.queue_id(name)
    {
        state.activity_mut(id).record_rejection(*exceeded);
    }
}

/// Reports the messages that were published to a topic and matched no binding.
fn record_unroutable(state: &mut State, batch: &Batch, targets: &[TargetRange], results: &[PartResult]) {
    for (TargetRange { target, .. }, result) in targets.iter().zip(results) {
        if let (Target::Topic(topic, _), PartResult::Topic(results)) = (target, result) {
            let unroutable = results.iter().filter(|result| result.routed.is_empty()).count();
            state.record_unroutable(batch.now, topic, unroutable as u64);
        }
    }
}

fn send_response(
    batch: &mut Batch,
    call: PublishCall,
    result: Result<Submitted, BrokerError>,
    durability: Durability,
) {
    batch.send_when_durable(prepare_response(call.reply, result), durability);
}

/// The stored and the refused messages of a call.
struct Applied {
    fanouts: SmallList<Fanout>,
    /// The result of each fan-out.
    published: SmallList<Published>,
    refused: Vec<Refusal>,
}

/// Validates a call and applies it, which takes its messages.
fn publish(state: &mut State, batch: &mut Batch, call: &mut PublishCall) -> Result<Applied, BrokerError> {
    let (mut publication, refused) = match &mut call.atomicity {
        Atomicity::Atomic => (prepare(state, call)?, Vec::new()),
        Atomicity::Independent { invalid, after_refusal } => {
            let invalid = std::mem::take(invalid);
            let after_refusal = *after_refusal;
            independent::prepare(state, call, invalid, after_refusal)?
        }
    };
    let fanouts = publication.fanouts.clone();
    if fanouts.is_empty() {
        // With an id, even a call that stores nothing is recorded, or a late copy of it could be stored.
        if publication.acks.is_empty() && publication.id.is_none() {
            return Ok(Applied { fanouts, published: SmallList::new(), refused });
        }
        publication.messages.clear();
    }
    let settled: Vec<_> =
        publication.acks.iter().map(|(queue, lease_refs)| (*queue, lease_refs.len() as u64)).collect();
    let results = PendingResults::new(state, std::mem::take(&mut call.results));
    match state.apply(batch, Command::Publish(publication)) {
        Outcome::Published(published) => {
            results.apply(state, batch);
            for (queue, count) in settled {
                metrics::counter!("bbq_messages_settled_total", "outcome" => "ack").increment(count);
                state.activity_mut(queue).record_acks(count);
            }
            let stored = fanouts.iter().zip(&published);
            let stored =
                stored.map(|(fanout, result)| u64::from(fanout.count) - result.duplicates.len() as u64);
            metrics::counter!("bbq_messages_published_total").increment(stored.sum());
            Ok(Applied { fanouts, published, refused })
        }
        Outcome::PublishFailed(reason) => Err(rejection_error(state, call, reason)),
        other => unreachable!("unexpected outcome of a publish: {other:?}"),
    }
}

/// Publishes one message for a schedule, with the same checks as for a call. Returns whether it was stored, which it
/// is not if its id is taken.
pub(super) fn publish_for(
    state: &mut State,
    batch: &mut Batch,
    name: &QueueName,
    message: Content,
    found: &FoundIds,
) -> Result<bool, BrokerError> {
    let queue = state.queue_by_name(name)?;
    let mut publication = Publication::to(queue.record().id, vec![message]);
    check_envelopes(queue, &publication.messages)?;
    publication.uses_key_lanes = uses_key_lanes(state, &publication.messages, &publication.fanouts);
    publication.taken_ids = jobs::taken_ids(state, found);
    check_replacements(state, &publication, found)?;
    check_limits(state, &publication)?;
    match state.apply(batch, Command::Publish(publication)) {
        Outcome::Published(published) => {
            let is_stored = published.iter().all(|published| published.duplicates.is_empty());
            metrics::counter!("bbq_messages_published_total").increment(is_stored.into());
            Ok(is_stored)
        }
        other => unreachable!("unexpected outcome of a publish that was checked: {other:?}"),
    }
}

/// The ids of a call's messages, in each queue that they go to.
pub(crate) fn id_keys(state: &State, call: &PublishCall) -> Vec<IdKey> {
    let ids_of = |message: &Content| message.envelope().into_iter().flat_map(|envelope| envelope.ids());
    if call.messages.iter().flat_map(ids_of).next().is_none() {
        return Vec::new();
    }
    let fanouts = independent::route_what_fits(state, call);
    let keys_of = |fanout: &Fanout| {
        let queue = fanout.queue;
        let ids = fanout.slice(&call.messages).unwrap_or_default().iter().flat_map(ids_of);
        ids.map(move |(kind, hash)| IdKey { queue, kind, hash })
    };
    fanouts.iter().flat_map(keys_of).collect()
}

/// The durability that the response must wait for: the strictest among the call's queues.
fn required_durability(state: &State, call: &PublishCall, fanouts: &[Fanout]) -> Durability {
    let is_buffered = |fanout: &Fanout| {
        let queue = state.engine().queue(fanout.queue);
        queue.is_some_and(|queue| queue.settings().durability == Durability::Buffered)
    };
    // Without fan-outs, all that is written is the result for retries.
    let buffered = call.acks.is_empty() && !fanouts.is_empty() && fanouts.iter().all(is_buffered);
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
            Target::Queue(_) if *count == 0 => {
                Some(PartResult::Queue(Published { first: Sequence(0), duplicates: Vec::new() }))
            }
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
    for result in results.iter_mut().filter(|result| result.routed.is_empty()) {
        result.duplicate = false;
    }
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
fn idempotency_error(call: &ProducerRequest, prior: &PriorResult) -> BrokerError {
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
