//! Publishing: whatever adds messages goes in at once, or waits until room is made for it.
//!
//! A publish to a queue that others wait for waits behind them.

mod overflow;

use std::collections::{HashMap, VecDeque};

use bbq_engine::{
    COMPARISONS_MAX, Outcome, PriorResult, PublishError, Queue, Removals, RouteBudget, RouteError, StaleAck,
};
use bbq_store::DiskSpace;
use bbq_types::{
    Command, Content, Durability, Duration, Fanout, IdempotencyKey, LeaseRef, Overflow, Priority,
    Publication, Published, QueueId, QueueName, Receipt, ReceiptFailure, SmallList, TRANSACTION_ENTRIES_MAX,
};

use self::overflow::{HowToFit, Sizes, drop_oldest, how_to_fit, make_later};
use super::batch::{Batch, Outgoing};
use super::error::{BrokerError, Stopped};
use super::events::SizesRead;
use super::inbox::InboxSender;
use super::leases;
use super::state::State;
use super::types::{Address, PartResult, PublishCall, Receipts, Routed, Target, TopicResult};
use super::usage::has_memory;
use crate::limits::{CallerName, MemtableUsage, NamespaceChange};

/// Publishes that wait for room, by the queue that has none.
#[derive(Default)]
pub(crate) struct Publisher {
    waiting: HashMap<QueueId, VecDeque<PublishCall>>,
    count: usize,
    sizes: Sizes,
}

impl Publisher {
    /// How many publishes wait.
    pub(crate) fn waiting(&self) -> usize {
        self.count
    }

    /// Carries out what adds messages, or lets it wait.
    pub(crate) fn arrive(&mut self, core: &mut State, batch: &mut Batch, call: PublishCall) {
        let Some(call) = unless_repeated(core, batch, call) else { return };
        // Behind those that came before it.
        let waits = match self.behind(core, &call) {
            Some(queue) => Some((queue, call)),
            None => attempt(core, &self.sizes, batch, call),
        };
        if let Some((queue, call)) = waits {
            self.waiting.entry(queue).or_default().push_back(call);
            self.count += 1;
        }
    }

    /// A queue that it goes to, and that others wait for.
    fn behind(&self, core: &State, call: &PublishCall) -> Option<QueueId> {
        if self.count == 0 {
            return None;
        }
        let queues = route(core, call).ok()?;
        queues.iter().map(|copies| copies.queue).find(|queue| self.waiting.contains_key(queue))
    }

    /// Takes sizes that were read, and goes on with what waited for them.
    pub(crate) fn sized(
        &mut self,
        core: &mut State,
        batch: &mut Batch,
        read: SizesRead,
    ) -> Result<(), Stopped> {
        let SizesRead { sub_queue, from, sizes } = read;
        let sizes = sizes.map_err(|error| Stopped::Store(error.into()))?;
        let queue = core.replica.engine.queue(sub_queue.queue);
        if sizes.is_empty() && queue.is_some_and(|queue| queue.is_untracked(sub_queue.sub_queue, from)) {
            return Err(Stopped::Store(
                format!("message {from} of queue {} is in no state file", sub_queue.queue.0).into(),
            ));
        }
        if queue.is_some() {
            self.sizes.learn(sub_queue, from, sizes);
        }
        self.try_waiting(core, batch, sub_queue.queue);
        self.sizes.tidy(&core.replica.engine);
        Ok(())
    }

    /// Tries what waits for room in a queue, until one has to wait on.
    pub(crate) fn try_waiting(&mut self, core: &mut State, batch: &mut Batch, id: QueueId) {
        while let Some(call) = self.waiting.get_mut(&id).and_then(VecDeque::pop_front) {
            // The first one may have waited in front of it.
            let call = unless_repeated(core, batch, call);
            match call.and_then(|call| attempt(core, &self.sizes, batch, call)) {
                Some((still, call)) if still == id => {
                    return self.waiting.entry(id).or_default().push_front(call);
                }
                // It waits for another queue now.
                Some((other, call)) => self.waiting.entry(other).or_default().push_back(call),
                None => self.count -= 1,
            }
        }
        self.waiting.remove(&id);
    }
}

/// Answers a call that was carried out before, and one of which that can't be known; gives back any other.
///
/// That is looked at before anything else: the queue, or the disk, may be full by now, or the queue gone. The answer follows the entry of the
/// first one, which was appended before, so it promises as much.
fn unless_repeated(core: &State, batch: &mut Batch, call: PublishCall) -> Option<PublishCall> {
    let Some(id) = &call.id else { return Some(call) };
    let Some(recalled) = core.replica.engine.prior_result(id, batch.now) else { return Some(call) };
    let (result, durability) = match recalled {
        PriorResult::Completed(stored) => {
            let (copies, published) = stored.unpack();
            let results = results(core, &copies, published, &call.addresses);
            (Ok(results), durability(core, &call, &copies))
        }
        refused => (Err(not_again(id, &refused)), Durability::Synced),
    };
    answer(batch, call, result, durability);
    None
}

/// Carries it out, unless it has to wait for room in a queue: then it gives it back.
fn attempt(
    core: &mut State,
    sizes: &Sizes,
    batch: &mut Batch,
    mut call: PublishCall,
) -> Option<(QueueId, PublishCall)> {
    let (result, durability) = match publish(core, sizes, batch, &mut call) {
        Ok((copies, published)) => {
            let results = results(core, &copies, published, &call.addresses);
            (Ok(results), durability(core, &call, &copies))
        }
        Err(Unready::Refused(error)) => (Err(error), Durability::Synced),
        Err(Unready::Later(queue)) => return Some((queue, call)),
    };
    answer(batch, call, result, durability);
    None
}

fn answer(
    batch: &mut Batch,
    call: PublishCall,
    result: Result<SmallList<PartResult>, BrokerError>,
    durability: Durability,
) {
    let answer = Outgoing::answer(call.reply, result);
    match durability {
        Durability::Synced => batch.outgoing.push(answer),
        Durability::Buffered => batch.early.push(answer),
    }
}

/// Everything is looked at before anything is done, so that a call that is refused leaves nothing in the journal. It takes the messages
/// only if it stores them.
fn publish(
    core: &mut State,
    sizes: &Sizes,
    batch: &mut Batch,
    call: &mut PublishCall,
) -> Result<(SmallList<Fanout>, SmallList<Published>), Unready> {
    let acks = lease_refs(core, call)?;
    let copies = route(core, call)?;
    if let Some(stale) = core.replica.engine.find_stale_ack(&acks) {
        return Err(stale_receipt(&call.acks, stale).into());
    }
    let is_transaction = matches!(call.id, Some(IdempotencyKey::Transaction(_)));
    if copies.is_empty() && acks.is_empty() && !is_transaction {
        return Ok((copies, SmallList::new()));
    }
    let messages = std::mem::take(&mut call.messages);
    let publication = Publication { id: call.id.clone(), acks, messages, fanouts: copies.clone() };
    if let Err(unready) = make_room(core, sizes, batch, call.room.owner(), &publication) {
        call.messages = publication.messages;
        return Err(unready);
    }
    let settled: Vec<_> =
        publication.acks.iter().map(|(queue, lease_refs)| (*queue, lease_refs.len() as u64)).collect();
    match core.act_for(batch, call.room.owner(), Command::Publish(publication)) {
        Outcome::Published(published) => {
            for (queue, count) in settled {
                metrics::counter!("bbq_messages_settled_total", "outcome" => "ack").increment(count);
                core.stats.of(queue).acked += count;
            }
            let stored = copies.iter().zip(&published);
            let stored = stored.map(|(copies, one)| u64::from(copies.count) - one.duplicates.len() as u64);
            metrics::counter!("bbq_messages_published_total").increment(stored.sum());
            Ok((copies, published))
        }
        Outcome::PublishFailed(why) => Err(refusal(core, call, why).into()),
        other => unreachable!("a publication has an outcome of its own: {other:?}"),
    }
}

/// Routes the messages to their queues. Fails if that costs more than one call may.
pub(crate) fn route(core: &State, call: &PublishCall) -> Result<SmallList<Fanout>, BrokerError> {
    let mut all = SmallList::new();
    let mut budget = RouteBudget { copies: core.settings.routed_messages, comparisons: COMPARISONS_MAX };
    for Address { target, from, count, attributes } in &call.addresses {
        match target {
            Target::Queue(name) => {
                let queue = core.named(name)?;
                let copies = Fanout { queue: queue.record().id, from: *from, count: *count };
                suits(queue, copies.slice(&call.messages).unwrap_or_default())?;
                budget.copies = budget.copies.saturating_sub(u64::from(*count));
                all.push(copies);
            }
            Target::Topic(topic, key) => {
                let copies = core.replica.engine.route(topic, key, attributes, &mut budget);
                let copies = copies.map_err(|error| match error {
                    RouteError::TooManyComparisons => BrokerError::Comparisons(topic.clone()),
                    RouteError::NoTopic => BrokerError::NoTopic(topic.clone()),
                    RouteError::TooManyCopies => {
                        let limit = core.settings.routed_messages;
                        BrokerError::RoutedMessages { topic: topic.clone(), limit }
                    }
                })?;
                all.extend(copies.into_iter().map(|copies| Fanout { from: from + copies.from, ..copies }));
            }
        }
    }
    Ok(all)
}

/// The claims of all receipts, by their queues' ids.
pub(crate) fn lease_refs(
    core: &State,
    call: &PublishCall,
) -> Result<Vec<(QueueId, Vec<LeaseRef>)>, BrokerError> {
    let lease_refs = |(ack, (name, receipts)): (usize, &(QueueName, Vec<_>))| {
        let id = core.id(name)?;
        let lease_ref = |(lease_ref, receipt): (usize, &Result<Receipt, ReceiptFailure>)| {
            leases::lease_ref(id, receipt).map_err(|why| {
                stale_receipt(&call.acks, StaleAck { queue_index: ack, ref_index: lease_ref, reason: why })
            })
        };
        Ok((id, receipts.iter().enumerate().map(lease_ref).collect::<Result<_, _>>()?))
    };
    call.acks.iter().enumerate().map(lease_refs).collect()
}

/// Refuses what a queue has no use for: priorities where there is an order, ordering keys and deduplication ids where they are
/// not looked at.
fn suits(queue: &Queue, messages: &[Content]) -> Result<(), BrokerError> {
    let name = || queue.record().name.clone();
    for envelope in messages.iter().filter_map(Content::envelope) {
        if queue.is_ordered() && envelope.priority != Priority::default() {
            return Err(BrokerError::NoPriorities(name()));
        }
        if !queue.is_by_key() && envelope.key.is_some() {
            return Err(BrokerError::NoKeys(name()));
        }
        if queue.settings().deduplication_window == Duration::default() && envelope.deduplication.is_some() {
            return Err(BrokerError::NoDeduplication(name()));
        }
    }
    Ok(())
}

/// Why a call is not carried out now.
pub(crate) enum Unready {
    /// There may be room in this queue, later: it is being made, or looked for.
    Later(QueueId),
    /// It can't be carried out.
    Refused(BrokerError),
}

impl From<BrokerError> for Unready {
    fn from(error: BrokerError) -> Self {
        Self::Refused(error)
    }
}

/// Looks whether every queue can take its share, once what is acked has gone from it; only if all can, makes the oldest go
/// where that is what it takes. Where a queue holds more than it may, they go in any case.
pub(crate) fn make_room(
    core: &mut State,
    sizes: &Sizes,
    batch: &mut Batch,
    caller: &CallerName,
    publication: &Publication,
) -> Result<(), Unready> {
    let bytes = publication.fanout_sizes().filter_map(|(_, bytes)| bytes).fold(0, u64::saturating_add);
    let limit = core.settings.routed_bytes;
    if bytes > limit && publication.fanouts.len() > 1 {
        return Err(BrokerError::RoutedBytes { bytes, limit }.into());
    }
    let drops = |copies: &Fanout| {
        let queue = core.replica.engine.queue(copies.queue);
        queue.is_some_and(|queue| queue.settings().overflow == Overflow::DropOldest)
    };
    let is_plain = publication.is_simple() && !publication.fanouts.iter().any(drops);
    let has_quota = publication.fanouts.iter().any(|copies| core.quotas.covers(copies.queue));
    if is_plain && !has_quota && core.has_disk().is_ok() {
        // There is nothing to make room for. The engine looks whether there is some.
        return Ok(can_be_remembered(publication, 0)?);
    }
    let shares = core.replica.engine.deduplicate_all(publication, batch.now);
    let shares =
        shares.unwrap_or_else(|_| unreachable!("queues were just chosen among those that are there"));
    can_be_remembered(publication, shares.iter().map(|(_, sifted)| sifted.duplicates.len()).sum())?;
    may_all_wait(core, publication)?;
    if shares.iter().any(|(_, sifted)| sifted.messages > 0) {
        core.has_disk()?;
    }
    has_memory(core, caller, shares.iter().map(|(queue, sifted)| (*queue, sifted)))?;
    let freed = core.replica.engine.removed_by_acks(&publication.acks);
    let (mut drops, none) = (Vec::new(), Removals::default());
    let mut change = NamespaceChange::default();
    freed.values().for_each(|gone| change.remove(gone.messages, gone.bytes));
    for (queue, sifted) in shares {
        if sifted.messages == 0 {
            continue;
        }
        change.add(queue, sifted.messages, sifted.bytes);
        let record = queue.record();
        let gone = freed.get(&record.id).unwrap_or(&none);
        let mut how = HowToFit::AsItIs;
        if record.settings.overflow == Overflow::DropOldest {
            how = how_to_fit(core, sizes, queue, gone, sifted.messages, sifted.bytes);
        }
        match how {
            HowToFit::AsItIs => {
                if let Some(full) = queue.exceeded_limit(gone, sifted.messages, sifted.bytes) {
                    return Err(BrokerError::Full(record.name.clone(), full).into());
                }
            }
            HowToFit::Without(candidates) => {
                change.remove(
                    candidates.len() as u64,
                    candidates.iter().map(|pick| u64::from(pick.size)).sum(),
                );
                drops.push((record.id, candidates));
            }
            later @ (HowToFit::LaterWithout(_) | HowToFit::Unknown(..)) => {
                let id = record.id;
                make_later(core, batch, id, later);
                return Err(Unready::Later(id));
            }
        }
    }
    core.quotas.check(&change).map_err(BrokerError::Quota)?;
    for (queue, candidates) in drops {
        drop_oldest(core, batch, queue, candidates);
    }
    Ok(())
}

/// Refuses a transaction with an id whose outcome would be too long to be kept.
fn can_be_remembered(publication: &Publication, duplicates: usize) -> Result<(), BrokerError> {
    let is_transaction = matches!(publication.id, Some(IdempotencyKey::Transaction(_)));
    let (entries, limit) = (publication.fanouts.len() + duplicates, TRANSACTION_ENTRIES_MAX);
    if is_transaction && entries > limit {
        Err(BrokerError::LargeTransaction { entries, limit })
    } else {
        Ok(())
    }
}

/// Refuses a delay where messages keep their order, and one that leaves no time.
fn may_all_wait(core: &State, publication: &Publication) -> Result<(), BrokerError> {
    for copies in &publication.fanouts {
        let own = copies.slice(&publication.messages).unwrap_or_default();
        let longest = own.iter().filter_map(Content::envelope).map(|envelope| envelope.delay).max();
        let Some(delay) = longest.filter(|delay| *delay > Duration::default()) else { continue };
        let Some(queue) = core.replica.engine.queue(copies.queue) else { continue };
        let (name, limit) = (&queue.record().name, queue.settings().time_to_live);
        if !queue.supports_delays() {
            return Err(BrokerError::NoDelays(name.clone()));
        }
        if limit > Duration::default() && delay >= limit {
            return Err(BrokerError::LateDelay { queue: name.clone(), delay, limit });
        }
    }
    Ok(())
}

/// The durability that the call's confirm promises: the strictest among its queues.
pub(crate) fn durability(core: &State, call: &PublishCall, copies: &[Fanout]) -> Durability {
    let is_buffered = |copies: &Fanout| {
        let queue = core.replica.engine.queue(copies.queue);
        queue.is_some_and(|queue| queue.settings().durability == Durability::Buffered)
    };
    let buffered = call.acks.is_empty() && copies.iter().all(is_buffered);
    if buffered { Durability::Buffered } else { Durability::Synced }
}

/// The result of each part. The copies of one part are adjacent in `copies`.
pub(crate) fn results(
    core: &State,
    copies: &[Fanout],
    published: impl IntoIterator<Item = Published>,
    addresses: &[Address],
) -> SmallList<PartResult> {
    let mut stored = copies.iter().zip(published).peekable();
    let result = |Address { target, from, count, .. }: &Address| {
        let mut own =
            std::iter::from_fn(|| stored.next_if(|(copies, _)| (*from..from + count).contains(&copies.from)));
        match target {
            Target::Queue(_) => {
                let (_, published) = own.next().expect("a queue that was named got its messages");
                PartResult::Queue(published)
            }
            Target::Topic(..) => PartResult::Topic(routed(core, own, *from, *count)),
        }
    };
    addresses.iter().map(result).collect()
}

/// For each of `count` messages the queues that took it, or had it already.
fn routed<'a>(
    core: &State,
    stored: impl Iterator<Item = (&'a Fanout, Published)>,
    first: u32,
    count: u32,
) -> Vec<TopicResult> {
    let size = |count: u32| usize::try_from(count).unwrap_or(0);
    let mut results = vec![TopicResult { routed: Vec::new(), duplicate: true }; size(count)];
    for (copies, published) in stored {
        let Some(queue) = core.replica.engine.queue(copies.queue) else { continue };
        let own = results.iter_mut().skip(size(copies.from - first));
        for (result, (sequence, duplicate)) in own.zip(published.sequences(size(copies.count))) {
            result.routed.push(Routed { queue: queue.record().name.clone(), sequence });
            result.duplicate &= duplicate;
        }
    }
    results.iter_mut().filter(|result| result.routed.is_empty()).for_each(|none| none.duplicate = false);
    results
}

/// Why nothing of it happened.
pub(crate) fn refusal(core: &State, call: &PublishCall, why: PublishError) -> BrokerError {
    match why {
        PublishError::Full(id, full) => match core.replica.engine.queue(id) {
            Some(queue) => BrokerError::Full(queue.record().name.clone(), full),
            None => unreachable!("a queue that is full is there"),
        },
        PublishError::Stale(stale) => stale_receipt(&call.acks, stale),
        PublishError::Repeated(recalled) => match &call.id {
            Some(id) => not_again(id, &recalled),
            None => unreachable!("only what has an id is remembered"),
        },
        PublishError::NoQueue => unreachable!("queues were just chosen among those that are there"),
    }
}

/// Why a call is neither carried out nor gets an earlier outcome.
pub(crate) fn not_again(id: &IdempotencyKey, recalled: &PriorResult) -> BrokerError {
    let call = match id {
        IdempotencyKey::Transaction(id) => return BrokerError::OtherTransaction(id.name.id.clone()),
        IdempotencyKey::Producer(call) => call,
    };
    match recalled {
        PriorResult::Completed(_) | PriorResult::IdReused => BrokerError::OtherCall(call.request_sequence),
        PriorResult::SequenceTooOld => BrokerError::CallOver(call.request_sequence),
        PriorResult::OutcomeUnknown => BrokerError::CallForgotten(call.request_sequence),
        PriorResult::TooManyProducers(producers) => {
            let owner = call.producer.owner.as_ref().into();
            BrokerError::TooManyProducers { owner, producers: *producers }
        }
    }
}

pub(crate) fn stale_receipt(
    acks: &[Receipts],
    StaleAck { queue_index: ack, ref_index: lease_ref, reason: why }: StaleAck,
) -> BrokerError {
    match acks.get(ack) {
        Some((queue, _)) => BrokerError::Stale { queue: queue.clone(), ack, receipt: lease_ref, why },
        None => unreachable!("a stale receipt is one of those that were sent"),
    }
}

/// A publish that stores more copies than this is large.
const SMALL_MAX: u64 = 4096;

/// A large publish that waits.
struct Large {
    caller: CallerName,
    call: PublishCall,
    /// The entry that has to be durable.
    after: u64,
}

/// Makes publishes wait before they enter the inbox.
#[derive(Default)]
pub(crate) struct Admission {
    large: Option<Large>,
    pub(crate) unsaved: MemtableUsage,
}

impl Admission {
    /// Whether no large publish waits.
    pub(crate) fn is_idle(&self) -> bool {
        self.large.is_none()
    }

    /// Whether a call waits that may come in.
    pub(crate) fn has_calls(&self, entrance: &InboxSender, core: &State, publishing: &Publisher) -> bool {
        entrance.has_next(|caller| self.large.is_none() && self.admits(core, publishing, caller))
    }

    /// The next publish that may go into this entry.
    pub(crate) fn next(
        &mut self,
        entrance: &InboxSender,
        (core, publishing): (&State, &Publisher),
        batch: &Batch,
    ) -> Option<(CallerName, PublishCall)> {
        let durable = core.replica.journal.commit_index();
        if self.large.is_some() {
            let large = self.large.take_if(|large| large.after <= durable)?;
            return Some((large.caller, large.call));
        }
        let (caller, call) = entrance.next_publish(|caller| self.admits(core, publishing, caller))?;
        let after = core.replica.last().index + u64::from(!batch.is_empty());
        if after > durable && is_large(core, &call) {
            self.large = Some(Large { caller, call, after });
            return None;
        }
        Some((caller, call))
    }

    /// Whether what a caller publishes may come in. Once the store has much to write, a caller has to wait that published more of
    /// it than is left free.
    fn admits(&self, core: &State, publishing: &Publisher, caller: &CallerName) -> bool {
        let limit = core.replica.store.options().memtable_publish_bytes_max;
        let free = limit.saturating_sub(core.replica.store.memtable_bytes());
        let much = free < limit / 2;
        publishing.waiting() < core.settings.inbox_calls
            && free > 0
            && core.replica.store.disk_space() != DiskSpace::Unknown
            && (!much || self.unsaved.held_by(caller) <= free)
    }
}

fn is_large(core: &State, call: &PublishCall) -> bool {
    let most = |Address { target, count, .. }: &Address| match target {
        Target::Queue(_) => u64::from(*count),
        Target::Topic(topic, _) => {
            let bindings = core.replica.engine.topic(topic).map_or(0, |topic| topic.bindings().len());
            bindings as u64 * u64::from(*count)
        }
    };
    // Most publishes need no look at where they go.
    call.addresses.iter().map(most).sum::<u64>() > SMALL_MAX
        && route(core, call)
            .is_ok_and(|copies| copies.iter().map(|copies| u64::from(copies.count)).sum::<u64>() > SMALL_MAX)
}
