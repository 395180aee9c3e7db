//! Independent publishes: selects the messages that can be stored, and refuses the others one by one.
//!
//! A call is first checked as a whole, like an atomic one. Only if that fails are its messages admitted in
//! order, each against the same limits and on top of those before it. The accepted ones then form an ordinary
//! publication.
//!
//! Invariants:
//! - No message overtakes a refused one with its ordering key, nor one for which its FIFO queue had no room.
//! - The refusals are retained with the result, so a retry gets the same ones whatever has changed since.

use std::collections::{BTreeMap, HashMap, HashSet};

use bbq_api::reason::{ApiError, Reason};
use bbq_engine::{Queue, Removals};
use bbq_types::{
    Content, Fanout, FoundIds, IdClaim, IdKey, IdKind, LimitExceeded, LimitUnit, OrderingKey, Publication,
    QueueId, Refusals, SmallList, TakenIds,
};

use super::checks::{
    self, Load, check_call_size, check_copies, check_demand, check_envelopes, demand_of, discards_unroutable,
    route_budget, route_topic,
};
use crate::accounts::Demand;
use crate::error::BrokerError;
use crate::jobs;
use crate::publish::types::{AfterRefusal, Atomicity, PublishCall, Refusal, Target, TargetRange};
use crate::state::State;

/// The queues that a message goes to, or why it goes to none.
type Route<'a> = Result<SmallList<&'a Queue>, BrokerError>;

/// Like [`checks::prepare`], but removes the messages that cannot be stored from `call`, and returns their
/// refusals. Those include `invalid`.
pub(super) fn prepare(
    state: &State,
    call: &mut PublishCall,
    invalid: Vec<Refusal>,
    after_refusal: AfterRefusal,
) -> Result<(Publication, Vec<Refusal>), BrokerError> {
    if invalid.is_empty()
        && let Ok(publication) = checks::prepare(state, call)
    {
        return Ok((publication, Vec::new()));
    }
    let routes = route_each(state, call, invalid)?;
    let mut admission = Admission { taken: jobs::taken_ids(state, &call.found), ..Admission::default() };
    let mut refused = Vec::new();
    for ((index, message), route) in (0..).zip(&call.messages).zip(routes) {
        match admission.admit(state, &call.found, index, message, route) {
            Ok(()) => {}
            // This passes by itself, so the client should repeat the whole call.
            Err(BrokerError::StoreBehind) => return Err(BrokerError::StoreBehind),
            Err(error) if after_refusal == AfterRefusal::Continue => refused.push((index, error)),
            Err(error) => {
                let later_error = match error {
                    // The client sends all of these messages again.
                    BrokerError::BatchFull => BrokerError::BatchFull,
                    _ => BrokerError::EarlierMessageRefused(index),
                };
                refused.push((index, error));
                let later_indexes = (index + 1..).take(call.messages.len() - index as usize - 1);
                refused.extend(later_indexes.map(|later| (later, later_error.clone())));
                break;
            }
        }
    }
    leave_out(call, &refused);
    let publication = checks::prepare(state, call)?;
    Ok((Publication { refusals: pack(&refused), ..publication }, refused))
}

/// The fan-outs of all messages that `call` may store, even if it cannot be stored as a whole.
pub(super) fn route_what_fits(state: &State, call: &PublishCall) -> SmallList<Fanout> {
    checks::route(state, call).unwrap_or_else(|_| {
        let Atomicity::Independent { invalid, .. } = &call.atomicity else { return SmallList::new() };
        let routes = (0..).zip(route_each(state, call, invalid.clone()).unwrap_or_default());
        let copies =
            routes.flat_map(|(from, route)| route.unwrap_or_default().into_iter().map(move |it| (from, it)));
        copies.map(|(from, queue)| Fanout { queue: queue.record().id, from, count: 1 }).collect()
    })
}

/// Routes each message of `call`. Fails if the target does not exist.
fn route_each<'a>(
    state: &'a State,
    call: &PublishCall,
    invalid: Vec<Refusal>,
) -> Result<Vec<Route<'a>>, BrokerError> {
    let mut routes: Vec<Route<'a>> = vec![Ok(SmallList::new()); call.messages.len()];
    for (index, error) in invalid {
        routes[index as usize] = Err(error);
    }
    let valid: Vec<usize> = (0..routes.len()).filter(|&index| routes[index].is_ok()).collect();
    let TargetRange { target, attributes, .. } = &call.targets[0];
    let (topic, key) = match target {
        Target::Topic(topic, key) => (topic, key),
        Target::Queue(name) => {
            // A direct publish needs no routing, but the queue may not support a message's options.
            let queue = state.queue_by_name(name)?;
            for index in valid {
                routes[index] =
                    check_envelopes(queue, &call.messages[index..=index]).map(|()| [queue].into());
            }
            return Ok(routes);
        }
    };
    state.engine().topic(topic).ok_or_else(|| BrokerError::NoTopic(topic.clone()))?;
    let attributes: Vec<_> = valid.iter().map(|&index| attributes[index].clone()).collect();
    let route_prefix = |count: usize| {
        let fanouts = route_topic(state, topic, key, &attributes[..count], &mut route_budget(state))?;
        let messages = valid[..count].iter().map(|&index| call.messages[index].clone()).collect();
        let publication = Publication { messages, fanouts: fanouts.into(), ..Publication::default() };
        check_call_size(state, &publication).map(|_| publication.fanouts)
    };
    let (fanouts, excess) = longest_prefix(valid.len(), route_prefix);
    for Fanout { queue, from, count } in fanouts {
        let Some(queue) = state.engine().queue(queue) else { continue };
        for &index in &valid[from as usize..][..count as usize] {
            if let Ok(queues) = &mut routes[index] {
                match check_copies(queue, &call.messages[index..=index]) {
                    Ok(()) => queues.push(queue),
                    Err(error) => routes[index] = Err(error),
                }
            }
        }
    }
    if !discards_unroutable(state, topic) {
        for route in routes.iter_mut().filter(|route| route.as_ref().is_ok_and(SmallList::is_empty)) {
            *route = Err(BrokerError::Unroutable { topic: topic.clone(), key: key.clone(), index: None });
        }
    }
    if let Some((first, error)) = excess {
        // The fan-out is too large for one call. The client can send the remaining messages again.
        for &index in &valid[first..] {
            routes[index] = Err(BrokerError::BatchFull);
        }
        // This message is too much for a call even alone.
        if first == 0 {
            routes[valid[0]] = Err(error);
        }
    }
    Ok(routes)
}

/// Finds by bisection how many of `count` messages one call has the budget to route. Returns their fan-outs,
/// and if that is not all of them, their number and the error for one more.
fn longest_prefix(
    count: usize,
    route_prefix: impl Fn(usize) -> Result<SmallList<Fanout>, BrokerError>,
) -> (SmallList<Fanout>, Option<(usize, BrokerError)>) {
    let mut fanouts = SmallList::new();
    let mut error = None;
    let mut fitting = 0;
    let mut failing = count + 1;
    // Usually all of them fit.
    let mut next = count;
    while next > fitting {
        match route_prefix(next) {
            Ok(routed) => {
                fitting = next;
                fanouts = routed;
            }
            Err(exceeded) => {
                failing = next;
                error = Some(exceeded);
            }
        }
        next = fitting.midpoint(failing);
    }
    (fanouts, error.map(|error| (fitting, error)))
}

/// A series of messages that must be stored in order.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Series {
    Key(OrderingKey),
    FifoQueue(QueueId),
}

/// The messages of one call that have been accepted and refused so far.
#[derive(Default)]
struct Admission {
    loads: HashMap<QueueId, Load>,
    /// The ids of earlier calls, less those in `ids`.
    taken: TakenIds,
    /// The ids of the accepted messages.
    ids: HashSet<IdKey>,
    /// The sum of the demands of `loads`.
    demand: Demand,
    /// The series that have a refused message, with the error for their later ones.
    blocked: HashMap<Series, BrokerError>,
}

impl Admission {
    /// Accepts or refuses the next message.
    fn admit(
        &mut self,
        state: &State,
        found: &FoundIds,
        index: u32,
        message: &Content,
        route: Route<'_>,
    ) -> Result<(), BrokerError> {
        let envelope = message.envelope().unwrap_or_default();
        let key = envelope.key.map(Series::Key);
        if let Err(error) = &route
            && *error != BrokerError::BatchFull
        {
            // The message itself is at fault. Later ones with its ordering key must not overtake it.
            self.block(key, &BrokerError::EarlierMessageRefused(index));
            return Err(error.clone());
        }
        // This precedes `BatchFull`, which would invite the client to overtake the refused message.
        if let Some(error) = key.and_then(|key| self.blocked.get(&key)) {
            return Err(error.clone());
        }
        let queues = route?;
        // A queue in which the message is a duplicate needs no room for it.
        let keys = |queue: &Queue| {
            let id = queue.record().id;
            let has_window = queue.settings().deduplication_window.0 > 0;
            let ids = envelope.ids().filter(move |&(kind, _)| kind == IdKind::Message || has_window);
            ids.map(move |(kind, hash)| IdKey { queue: id, kind, hash })
        };
        let keeps_original = envelope.id.is_some_and(|id| id.claim == IdClaim::Keep);
        let repeats =
            |key: IdKey| (keeps_original || key.kind == IdKind::Deduplication) && self.ids.contains(&key);
        let copies: SmallList<_> = queues
            .into_iter()
            .filter(|queue| !keys(queue).any(repeats))
            .map(|queue| (queue, queue.deduplicate(std::slice::from_ref(message), &self.taken)))
            .filter(|(_, deduplicated)| deduplicated.messages > 0)
            .map(|(queue, deduplicated)| (queue, Load::from(&deduplicated)))
            .collect();
        let may_replace =
            copies.iter().try_for_each(|(queue, _)| jobs::check_replacement(state, queue, message, found));
        if let Err(error) = may_replace.and_then(|()| self.add(state, &copies)) {
            // A limit is reached, or the replacement is not allowed. To keep the order, later messages for
            // the same key or FIFO queue are refused too.
            let fifo_queues = copies.iter().filter(|(queue, _)| queue.is_ordered() && !queue.is_by_key());
            let series = fifo_queues.map(|(queue, _)| Series::FifoQueue(queue.record().id));
            self.block(series.chain(key), &error);
            return Err(error);
        }
        // Later messages of this call with the same id repeat or replace this one.
        for key in copies.iter().flat_map(|(queue, _)| keys(queue)) {
            self.taken.remove(&key);
            self.ids.insert(key);
        }
        Ok(())
    }

    fn block(&mut self, series: impl IntoIterator<Item = Series>, error: &BrokerError) {
        for series in series {
            self.blocked.entry(series).or_insert_with(|| error.clone());
        }
    }

    /// Counts all copies of one message, or none if they exceed a limit.
    fn add(&mut self, state: &State, copies: &[(&Queue, Load)]) -> Result<(), BrokerError> {
        let Some((first, _)) = copies.first() else { return Ok(()) };
        state.check_disk_space()?;
        let no_acks = Removals::default();
        let mut demand = self.demand;
        let mut loads = SmallList::new();
        for &(queue, copy) in copies {
            let id = queue.record().id;
            if let Some(error) = self.blocked.get(&Series::FifoQueue(id)) {
                return Err(error.clone());
            }
            let before = self.loads.get(&id).copied().unwrap_or_default();
            let after = Load {
                messages: before.messages + copy.messages,
                bytes: before.bytes + copy.bytes,
                delayed_messages: before.delayed_messages + copy.delayed_messages,
            };
            let old = demand_of(queue, &no_acks, before)?;
            let new = demand_of(queue, &no_acks, after).map_err(|error| as_if_stored(error, before))?;
            demand.added = demand.added - old.added + new.added;
            demand.dropped = demand.dropped - old.dropped + new.dropped;
            loads.push((id, after));
        }
        check_demand(state, first, &demand)?;
        self.demand = demand;
        self.loads.extend(loads);
        Ok(())
    }
}

/// Makes the error of a full queue count the `accepted` messages as held, and not as incoming.
fn as_if_stored(mut error: BrokerError, accepted: Load) -> BrokerError {
    if let BrokerError::Full(_, LimitExceeded { unit, current, incoming, .. }) = &mut error {
        let amount = match unit {
            LimitUnit::Messages => accepted.messages,
            LimitUnit::Bytes => accepted.bytes,
        };
        *current += amount;
        *incoming -= amount;
    }
    error
}

/// Removes the refused messages from a call that has one target.
pub(super) fn leave_out(call: &mut PublishCall, refused: &[Refusal]) {
    fn remove<T>(items: &mut Vec<T>, refused: &[Refusal]) {
        let mut refused = refused.iter().map(|(index, _)| *index).peekable();
        let mut indexes = 0..;
        items.retain(|_| indexes.next().and_then(|index| refused.next_if_eq(&index)).is_none());
    }
    if let [target] = &mut call.targets[..] {
        remove(&mut call.messages, refused);
        remove(&mut target.attributes, refused);
        target.count = u32::try_from(call.messages.len()).unwrap_or(target.count);
    }
}

/// The form in which refusals are retained for retries.
fn pack(refused: &[Refusal]) -> Vec<Refusals> {
    let mut by_reason = BTreeMap::<_, Vec<_>>::new();
    for (index, error) in refused {
        by_reason.entry(ApiError::from(error.clone()).reason().spec().name).or_default().push(*index);
    }
    by_reason.into_iter().map(|(reason, indexes)| Refusals { reason: reason.to_owned(), indexes }).collect()
}

/// The inverse of [`pack`], but with generic texts.
pub(super) fn unpack(refusals: &[Refusals]) -> Vec<Refusal> {
    let mut refused = Vec::new();
    for Refusals { reason, indexes } in refusals {
        let reason = Reason::from_name(reason).unwrap_or(Reason::Internal);
        refused.extend(indexes.iter().map(|&index| (index, BrokerError::RefusedBefore(reason))));
    }
    refused.sort_by_key(|(index, _)| *index);
    refused
}
