//! Turns a call into a publication: routes its messages, resolves its acks, and checks every limit.
//!
//! Invariant: nothing here changes the state, so a call that fails can be checked again with fewer messages.

use std::collections::BTreeSet;

use bbq_engine::{
    COMPARISONS_MAX, DELAYED_RUN_BYTES, Deduplicated, PAGE_RECORD_BYTES, Queue, Removals, RouteBudget,
    RouteError, StaleAck,
};
use bbq_types::{
    Content, Envelope, Excess, Fanout, FoundIds, IdKind, LeaseRef, Millis, PAGE_ENTRIES_MAX,
    PackedAttributes, Priority, Publication, QueueId, QueueName, Receipt, ReceiptFailure, RoutingKey,
    SmallList, TopicName,
};

use crate::accounts::{Account, Demand, Pool};
use crate::dispatch::types::Receipts;
use crate::error::BrokerError;
use crate::overflow::estimate_drops;
use crate::publish::types::{PublishCall, Target, TargetRange};
use crate::state::State;
use crate::{jobs, leases};

/// Checks a call as a whole. If it passes, its messages move into the publication.
pub(super) fn prepare(state: &State, call: &mut PublishCall) -> Result<Publication, BrokerError> {
    let acks = resolve_acks(state, call)?;
    let fanouts = route(state, call)?;
    if let Some(stale) = state.engine().find_stale_ack(&acks) {
        return Err(stale_receipt_error(&call.acks, stale));
    }
    if !call.found.is_empty() {
        // The acks free their message ids first. Otherwise the limits would be checked as if a new message with
        // such an id were a duplicate or a replacement, which needs no room.
        let acked = state.engine().removed_by_acks(&acks);
        call.found.retain(|key, record| {
            key.kind == IdKind::Deduplication
                || !acked.get(&key.queue).is_some_and(|it| it.sequences.contains(&record.holder.sequence))
        });
    }
    let messages = std::mem::take(&mut call.messages);
    let publication = Publication {
        uses_key_lanes: uses_key_lanes(state, &messages, &fanouts),
        id: call.id.clone(),
        acks,
        messages,
        fanouts,
        refusals: Vec::new(),
        taken_ids: jobs::taken_ids(state, &call.found),
    };
    if let Err(error) =
        check_replacements(state, &publication, &call.found).and_then(|()| check_limits(state, &publication))
    {
        call.messages = publication.messages;
        return Err(error);
    }
    Ok(publication)
}

pub(super) fn check_replacements(
    state: &State,
    publication: &Publication,
    found: &FoundIds,
) -> Result<(), BrokerError> {
    if found.is_empty() {
        return Ok(());
    }
    for fanout in &publication.fanouts {
        let Some(queue) = state.engine().queue(fanout.queue) else { continue };
        let messages = fanout.slice(&publication.messages).unwrap_or_default();
        for message in messages {
            jobs::check_replacement(state, queue, message, found)?;
        }
    }
    Ok(())
}

/// See [`Publication::uses_key_lanes`].
pub(super) fn uses_key_lanes(state: &State, messages: &[Content], fanouts: &[Fanout]) -> bool {
    messages.iter().any(|message| message.fairness_key().is_some())
        && fanouts
            .iter()
            .all(|fanout| state.accounts().remaining(fanout.queue, Pool::Pages) >= PAGE_RECORD_BYTES)
}

/// Resolves the call's targets to queues. Fails if routing exceeds the budget of one call, or if a message would not
/// be stored as it asks.
pub(crate) fn route(state: &State, call: &PublishCall) -> Result<SmallList<Fanout>, BrokerError> {
    let mut all_fanouts = SmallList::new();
    let mut budget = route_budget(state);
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
                let fanouts = route_topic(state, topic, key, attributes, &mut budget)?;
                for &fanout in &fanouts {
                    let fanout = Fanout { from: from + fanout.from, ..fanout };
                    if let Some(queue) = state.engine().queue(fanout.queue) {
                        check_copies(queue, fanout.slice(&call.messages).unwrap_or_default())?;
                    }
                    all_fanouts.push(fanout);
                }
                if !discards_unroutable(state, topic)
                    && let Some(index) = first_unrouted(&fanouts, *count)
                {
                    let index = (*count > 1).then_some(index);
                    return Err(BrokerError::Unroutable { topic: topic.clone(), key: key.clone(), index });
                }
            }
        }
    }
    // An independent publish may have no messages left.
    all_fanouts.retain(|fanout: &Fanout| fanout.count > 0);
    Ok(all_fanouts)
}

pub(crate) fn route_budget(state: &State) -> RouteBudget {
    RouteBudget { copies: state.settings().routed_messages, comparisons: COMPARISONS_MAX }
}

pub(crate) fn route_topic(
    state: &State,
    topic: &TopicName,
    key: &RoutingKey,
    attributes: &[PackedAttributes],
    budget: &mut RouteBudget,
) -> Result<Vec<Fanout>, BrokerError> {
    state.engine().route(topic, key, attributes, budget).map_err(|error| match error {
        RouteError::TooManyComparisons => BrokerError::TooManyComparisons(topic.clone()),
        RouteError::NoTopic => BrokerError::NoTopic(topic.clone()),
        RouteError::TooManyCopies => {
            let limit = state.settings().routed_messages;
            BrokerError::TooManyRoutedMessages { topic: topic.clone(), limit }
        }
    })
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

pub(super) fn discards_unroutable(state: &State, topic: &TopicName) -> bool {
    state.engine().topic(topic).is_some_and(|topic| topic.record().settings.discard_unroutable)
}

/// The first of `count` messages that no fanout covers.
fn first_unrouted(fanouts: &[Fanout], count: u32) -> Option<usize> {
    let mut is_routed = vec![false; count as usize];
    for fanout in fanouts {
        is_routed[fanout.from as usize..][..fanout.count as usize].fill(true);
    }
    is_routed.iter().position(|is_routed| !is_routed)
}

/// Rejects a field that would have no effect in this queue, and a message that would expire before it is
/// ready.
pub(crate) fn check_envelopes(queue: &Queue, messages: &[Content]) -> Result<(), BrokerError> {
    check_options(queue, messages.iter().filter_map(Content::envelope))
}

/// Like [`check_envelopes`], for the copies that a topic routes to `queue`. Their ordering key may be meant for
/// another bound queue, and a FIFO queue keeps the order of every key anyway.
pub(super) fn check_copies(queue: &Queue, messages: &[Content]) -> Result<(), BrokerError> {
    let without_key =
        |envelope| if queue.is_ordered() { Envelope { key: None, ..envelope } } else { envelope };
    check_options(queue, messages.iter().filter_map(Content::envelope).map(without_key))
}

fn check_options(queue: &Queue, envelopes: impl Iterator<Item = Envelope>) -> Result<(), BrokerError> {
    let name = || queue.record().name.clone();
    for envelope in envelopes {
        if queue.is_ordered() && envelope.priority != Priority::default() {
            return Err(BrokerError::PriorityNotSupported(name()));
        }
        if !queue.is_by_key() && envelope.key.is_some() {
            return Err(BrokerError::OrderingKeyNotSupported(name()));
        }
        if queue.is_ordered() && envelope.fairness_key.is_some() {
            return Err(BrokerError::FairnessKeyNotSupported(name()));
        }
        if queue.settings().deduplication_window == Millis::default() && envelope.deduplication.is_some() {
            return Err(BrokerError::DeduplicationDisabled(name()));
        }
        if !queue.supports_delays() && envelope.delay > Millis::default() {
            return Err(BrokerError::DelayNotSupported(name()));
        }
        let delay = envelope.delay;
        let limit = queue.settings().time_to_live;
        if limit > Millis::default() && delay >= limit {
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
pub(super) fn check_limits(state: &State, publication: &Publication) -> Result<(), BrokerError> {
    let bytes = check_call_size(state, publication)?;
    let queue_of = |fanout: &Fanout| state.engine().queue(fanout.queue);
    // A call that only acks adds nothing.
    let Some(first) = publication.fanouts.iter().find_map(queue_of) else { return Ok(()) };
    let namespace = first.record().name.namespace();
    let copies = publication.fanouts.iter().map(|fanout| u64::from(fanout.count)).sum();
    let no_removals = Removals::default();
    let fits_plainly = |(fanout, bytes): (Fanout, Option<u64>)| {
        queue_of(&fanout).is_some_and(|queue| {
            queue.settings().delay.0 == 0
                && queue.rejection(&no_removals, fanout.count.into(), bytes.unwrap_or(0)).is_none()
        })
    };
    // The fast path, which copies nothing.
    if publication.is_simple()
        && publication.fanout_sizes().all(fits_plainly)
        && state.check_disk_space().is_ok()
        && state
            .accounts()
            .check(namespace, &Account::of_messages(copies, bytes).into(), state.disk())
            .is_ok()
    {
        return Ok(());
    }
    // The call is not simple, or is near a limit. Work out what it adds after duplicates and acks.
    let per_queue = state.engine().deduplicate_all(publication);
    let per_queue = per_queue.unwrap_or_else(|_| unreachable!("the call was just routed to existing queues"));
    // A call of nothing but duplicates stores no message, so it succeeds on a full disk too.
    if per_queue.iter().any(|(_, deduplicated)| deduplicated.messages > 0) {
        state.check_disk_space()?;
    }
    let freed = state.engine().removed_by_acks(&publication.acks);
    let mut demand = Demand::default();
    for acked in freed.values() {
        demand.acked = demand.acked + Account::of_messages(acked.messages, acked.bytes);
    }
    for (queue, deduplicated) in &per_queue {
        let acked = freed.get(&queue.record().id).unwrap_or(&no_removals);
        let Demand { added, dropped, .. } = demand_of(queue, acked, Load::from(deduplicated))?;
        demand.added = demand.added + added;
        demand.dropped = demand.dropped + dropped;
    }
    check_demand(state, first, &demand)
}

/// The messages that a call stores in one queue, without duplicates and less those that they replace.
#[derive(Clone, Copy, Default)]
pub(super) struct Load {
    pub(super) messages: u64,
    pub(super) bytes: u64,
    pub(super) delayed_messages: u64,
}

impl From<&Deduplicated> for Load {
    fn from(deduplicated: &Deduplicated) -> Self {
        let Excess { messages, bytes } = deduplicated.growth();
        Self { messages, bytes, delayed_messages: deduplicated.delays.len() as u64 }
    }
}

/// The usage that storing `load` in `queue` adds to its namespace, and the usage that the queue drops for it.
/// Fails if the queue is full even after `acked` has left.
pub(super) fn demand_of(queue: &Queue, acked: &Removals, load: Load) -> Result<Demand, BrokerError> {
    let Load { messages, bytes, delayed_messages } = load;
    if messages == 0 && bytes == 0 {
        return Ok(Demand::default());
    }
    if let Some(full) = queue.rejection(acked, messages, bytes) {
        return Err(BrokerError::Full(queue.record().name.clone(), full));
    }
    // Delayed messages are resident only until the pager has collected enough of them.
    let pages = delayed_messages.div_ceil(PAGE_ENTRIES_MAX as u64) * PAGE_RECORD_BYTES;
    let run = if queue.settings().delay.0 > 0 { DELAYED_RUN_BYTES } else { 0 };
    let added = Account::of_messages(messages, bytes) + Account::of_memory(Pool::Pages, pages + run);
    let dropped = estimate_drops(queue, acked, messages, bytes);
    Ok(Demand { dropped: Account::of_messages(dropped.messages, dropped.bytes), ..added.into() })
}

/// Checks the quotas and shares of the namespace of `queue`.
pub(super) fn check_demand(state: &State, queue: &Queue, demand: &Demand) -> Result<(), BrokerError> {
    let name = &queue.record().name;
    state.accounts().check(name.namespace(), demand, state.disk()).map_err(|exceeded| {
        BrokerError::over_limit(exceeded, |share| BrokerError::TooManyDelayed { queue: name.clone(), share })
    })
}

/// Checks the limits on the work of one call, and returns the total size of its copies.
pub(super) fn check_call_size(state: &State, publication: &Publication) -> Result<u64, BrokerError> {
    let bytes = publication.fanout_sizes().filter_map(|(_, bytes)| bytes).fold(0, u64::saturating_add);
    let limit = state.settings().routed_bytes;
    if bytes > limit && publication.fanouts.len() > 1 {
        return Err(BrokerError::TooManyRoutedBytes { bytes, limit });
    }
    check_sub_queues(publication, state.settings().routed_sub_queues)?;
    Ok(bytes)
}

/// Rejects a call that writes to more than `limit` sub-queues beyond one of each queue. A call is atomic, so
/// the memtable cannot slow it down halfway.
fn check_sub_queues(publication: &Publication, limit: usize) -> Result<(), BrokerError> {
    let Publication { messages, fanouts, .. } = publication;
    if fanouts.len() <= 1 || messages.len() <= 1 {
        return Ok(());
    }
    let kind_of = |content: &Content| {
        content.envelope().map_or_default(|envelope| {
            (envelope.priority, envelope.delay.0 > 0 || envelope.fairness_key.is_some())
        })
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

pub(super) fn stale_receipt_error(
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
