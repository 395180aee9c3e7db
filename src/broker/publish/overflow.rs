//! Making room: what has to go from a queue that drops its oldest messages, so that others fit.
//!
//! The broker names what goes, with its size, in the same entry. If a size is on disk only, whatever wants room waits until it was read.

use std::collections::{BTreeMap, HashMap};

use bbq_engine::{Engine, Queue, Removals};
use bbq_types::{Command, Excess, MessageRef, Priority, QueueId, Sequence, SubQueue, SubQueueId};

use crate::broker::batch::Batch;
use crate::broker::events::{BrokerEvent, DiskRead};
use crate::broker::state::State;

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

/// Picks the messages to drop so that `messages` and `bytes` more fit after `gone` is removed.
/// The lowest priority goes first, and within it the oldest. Picks nothing if they can't be made to fit.
/// A queue that is already over its limits is trimmed first, in steps.
pub(crate) fn how_to_fit(
    core: &State,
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
    core: &State,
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
    core: &State,
    sizes: &Sizes,
    queue: &Queue,
    priority: Priority,
    making: &mut Making,
) -> Option<HowToFit> {
    let record = queue.sub_queue(priority);
    let sub_queue = SubQueueId::new(queue.record().id, SubQueue::of(priority));
    let (mut from, cold_end) = (record.cursor, core.replica.store.cold_end(sub_queue));
    while record.messages > 0 && from < cold_end {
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

pub(crate) fn drop_oldest(core: &mut State, batch: &mut Batch, queue: QueueId, candidates: Vec<MessageRef>) {
    metrics::counter!("bbq_messages_dropped_total", "reason" => "overflow")
        .increment(candidates.len() as u64);
    core.act(batch, Command::Drop { queue, candidates });
    core.to_dispatch.insert(queue);
}

/// Does what room for something has to wait for. What wants it is to be blocked.
pub(crate) fn make_later(core: &mut State, batch: &mut Batch, queue: QueueId, how: HowToFit) {
    match how {
        HowToFit::AsItIs | HowToFit::Without(_) => {}
        HowToFit::LaterWithout(candidates) => {
            drop_oldest(core, batch, queue, candidates);
            batch.notices.push(BrokerEvent::Trimmed(queue));
        }
        HowToFit::Unknown(sub_queue, from, count) => {
            batch.reads.push(DiskRead::Sizes { sub_queue, from, count })
        }
    }
}

/// The known sizes, by lane.
#[derive(Default)]
pub(crate) struct Sizes(HashMap<SubQueueId, Known>);

/// The sizes of all untracked messages of a lane from one up to, but not including, another.
struct Known {
    from: Sequence,
    until: Sequence,
    sizes: BTreeMap<Sequence, u32>,
}

impl Sizes {
    /// The first message of a lane from one on, if all from there on to it are known.
    pub(crate) fn next(&self, sub_queue: SubQueueId, from: Sequence) -> Option<(Sequence, u32)> {
        let known = self.0.get(&sub_queue).filter(|known| (known.from..known.until).contains(&from))?;
        known.sizes.range(from..).next().map(|(&sequence, &size)| (sequence, size))
    }

    /// Adds sizes of a lane from `from` on to what is known.
    pub(crate) fn learn(&mut self, sub_queue: SubQueueId, from: Sequence, sizes: Vec<(Sequence, u32)>) {
        let until = sizes.last().map_or(from, |&(last, _)| last.next());
        match self.0.get_mut(&sub_queue) {
            Some(known) if known.until == from => {
                known.until = until;
                known.sizes.extend(sizes);
            }
            Some(_) | None => {
                self.0.insert(sub_queue, Known { from, until, sizes: sizes.into_iter().collect() });
            }
        }
    }

    /// Forgets what has gone.
    pub(crate) fn tidy(&mut self, engine: &Engine) {
        self.0.retain(|sub_queue, known| {
            let Some(queue) = engine.queue(sub_queue.queue) else { return false };
            let cursor = queue.sub_queue(sub_queue.sub_queue.priority()).cursor;
            known.sizes = known.sizes.split_off(&cursor);
            !known.sizes.is_empty()
        });
    }
}
