//! Making room: what has to go from a queue that drops its oldest messages, so that others fit.
//!
//! The broker names what goes, with its size, in the same entry. If a size is on disk only, whatever wants room waits until it was read.

use bbq_engine::{Queue, Removals};
use bbq_types::{
    Command, Content, Duration, Excess, Fanout, IdempotencyKey, MessageRef, Overflow, Priority, Publication,
    QueueId, Sequence, SubQueue, SubQueueId, TRANSACTION_ENTRIES_MAX,
};

use crate::leader::batch::Batch;
use crate::leader::calls::error::BrokerError;
use crate::leader::calls::notice::Notice;
use crate::leader::calls::read::DiskRead;
use crate::leader::core::Core;
use crate::leader::core::allowance::has_memory;
use crate::leader::prefetch::sizes::Sizes;
use crate::limits::CallerName;
use crate::limits::NamespaceChange;

/// The most messages that go in one step because their queue holds more than it may.
const TRIM_MAX: usize = 4096;
/// The least and the most sizes that one read fetches. As many may be kept for a queue, 12 bytes each.
const SIZES_MIN: usize = 512;
const SIZES_MAX: usize = 65_536;

/// How something comes to fit into a queue.
pub(crate) enum HowToFit {
    /// It fits, or never will.
    AsItIs,
    /// These have to go first.
    Without(Vec<MessageRef>),
    /// These have to go, whatever comes in: the queue holds more than it may. There may be more of them.
    LaterWithout(Vec<MessageRef>),
    /// The sizes of this lane from here on are on disk, and about so many are needed.
    Unknown(SubQueueId, Sequence, usize),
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

/// Room in the making.
struct Making {
    candidates: Vec<MessageRef>,
    /// The amount that is still over the limits.
    excess: Excess,
    /// Picks that are enough for now.
    most: usize,
}

impl Making {
    /// Takes one more message; whether it is the last that is needed, or that may go at once.
    fn is_enough_with(&mut self, sequence: Sequence, size: u32, priority: Priority) -> bool {
        self.candidates.push(MessageRef { sequence, size, priority });
        self.excess = self.excess.without_message(size);
        self.excess.is_zero() || self.candidates.len() >= self.most
    }
}

/// Looks whether every queue can take its share, once what is acked has gone from it; only if all can, makes the oldest go
/// where that is what it takes. Where a queue holds more than it may, they go in any case.
pub(crate) fn make_room(
    core: &mut Core,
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
fn may_all_wait(core: &Core, publication: &Publication) -> Result<(), BrokerError> {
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

/// Picks the messages to drop so that `messages` and `bytes` more fit after `gone` is removed.
/// The lowest priority goes first, and within it the oldest. Picks nothing if they can't be made to fit.
/// A queue that is already over its limits is trimmed first, in steps.
pub(crate) fn how_to_fit(
    core: &Core,
    sizes: &Sizes,
    queue: &Queue,
    gone: &Removals,
    messages: u64,
    bytes: u64,
) -> HowToFit {
    let (over, excess) = (queue.excess(gone, 0, 0), queue.excess(gone, messages, bytes));
    if excess.is_zero() || !queue.record().settings.limits().excess(messages, bytes).is_zero() {
        return HowToFit::AsItIs;
    }
    // Small messages that make room for a large one may be very many. They go in steps, if there surely are enough of them.
    let sub_queues = &queue.record().sub_queues;
    let (messages, bytes) = (queue.deleted_count() as u64, queue.deleted_bytes());
    let surely =
        sub_queues.messages() - messages >= excess.messages && sub_queues.bytes() - bytes >= excess.bytes;
    let (excess, most) = match over.is_zero() {
        true => (excess, if surely { TRIM_MAX } else { usize::MAX }),
        false => (over, TRIM_MAX),
    };
    match candidates(core, sizes, queue, gone, Making { candidates: Vec::new(), excess, most }) {
        Ok(made) if over.is_zero() && made.excess.is_zero() => HowToFit::Without(made.candidates),
        Ok(made) => HowToFit::LaterWithout(made.candidates),
        Err(how) => how,
    }
}

/// Picks the messages to drop. An `Err` says how to go on if their sizes are unknown, or if they are not enough.
fn candidates(
    core: &Core,
    sizes: &Sizes,
    queue: &Queue,
    gone: &Removals,
    making: Making,
) -> Result<Making, HowToFit> {
    let mut making = making;
    for priority in queue.ready_priorities().rev() {
        let size = |sequence| queue.delivery_state(sequence).map_or(0, |delivery_state| delivery_state.size);
        let stays = |sequence: &Sequence| !gone.sequences.contains(sequence);
        let returned = queue.requeued_of(priority).filter(stays);
        let returned = returned.map(|sequence| (sequence, size(sequence)));
        for (sequence, size) in returned.chain(queue.blocked_heads()) {
            if making.is_enough_with(sequence, size, priority) {
                return Ok(making);
            }
        }
        match untracked(core, sizes, queue, priority, &mut making) {
            Some(HowToFit::Unknown(sub_queue, from, count)) => {
                return Err(HowToFit::Unknown(sub_queue, from, count));
            }
            Some(_) => return Ok(making),
            None => {}
        }
    }
    Err(HowToFit::AsItIs)
}

/// The same for what is untracked of one priority; `None` if that is not enough.
fn untracked(
    core: &Core,
    sizes: &Sizes,
    queue: &Queue,
    priority: Priority,
    making: &mut Making,
) -> Option<HowToFit> {
    let record = queue.sub_queue(priority);
    let sub_queue = SubQueueId::new(queue.record().id, SubQueue::of(priority));
    let (mut from, cold_until) = (record.cursor, core.replica.store.cold_until(sub_queue));
    while record.messages > 0 && from < cold_until {
        let Some((sequence, size)) = sizes.next(sub_queue, from) else {
            let messages = usize::try_from(making.excess.messages).unwrap_or(SIZES_MAX);
            return Some(HowToFit::Unknown(sub_queue, from, messages.clamp(SIZES_MIN, SIZES_MAX)));
        };
        if !queue.is_deleted(priority, sequence) && making.is_enough_with(sequence, size, priority) {
            return Some(HowToFit::Without(Vec::new()));
        }
        from = sequence.next();
    }
    if record.messages > 0 {
        let hot = core.replica.store.hot_from(sub_queue, from);
        for message in hot.filter(|message| !queue.is_deleted(priority, message.sequence)) {
            if making.is_enough_with(message.sequence, message.content.size(), priority) {
                return Some(HowToFit::Without(Vec::new()));
            }
        }
    }
    None
}

pub(crate) fn drop_oldest(core: &mut Core, batch: &mut Batch, queue: QueueId, candidates: Vec<MessageRef>) {
    metrics::counter!("bbq_messages_dropped_total", "reason" => "overflow")
        .increment(candidates.len() as u64);
    core.act(batch, Command::Drop { queue, candidates });
    core.to_dispatch.insert(queue);
}

/// Does what room for something has to wait for. What wants it is to be blocked.
pub(crate) fn make_later(core: &mut Core, batch: &mut Batch, queue: QueueId, how: HowToFit) {
    match how {
        HowToFit::AsItIs | HowToFit::Without(_) => {}
        HowToFit::LaterWithout(candidates) => {
            drop_oldest(core, batch, queue, candidates);
            batch.notices.push(Notice::Trimmed(queue));
        }
        HowToFit::Unknown(sub_queue, from, count) => {
            batch.reads.push(DiskRead::Sizes { sub_queue, from, count })
        }
    }
}
