//! The overflow policies, for messages that arrive at a queue's `max_messages` or `max_bytes`.
//!
//! A REJECT queue refuses them; see `Queue::rejection`. A DROP_OLDEST queue stores them, however they arrive,
//! and `maintenance::trim` then drops as much.

use bbq_engine::{Queue, Removals};
use bbq_types::{Excess, LimitExceeded, LimitUnit};

/// The messages that one move has assigned to a queue so far.
#[derive(Debug, Default)]
pub(crate) struct Incoming {
    messages: u64,
    bytes: u64,
}

impl Incoming {
    /// Counts one more message, or returns the limit of `queue` that it would exceed.
    pub(crate) fn try_add(&mut self, queue: &Queue, size: u32) -> Result<(), LimitExceeded> {
        let Self { messages, bytes } = &*self;
        let size = u64::from(size);
        let Some(exceeded) = queue.exceeded_limit(&Removals::default(), messages + 1, bytes + size) else {
            *self = Self { messages: messages + 1, bytes: bytes + size };
            return Ok(());
        };
        let (assigned, incoming) = match exceeded.unit {
            LimitUnit::Messages => (*messages, 1),
            LimitUnit::Bytes => (*bytes, size),
        };
        Err(LimitExceeded { current: exceeded.current + assigned, incoming, ..exceeded })
    }
}

/// Estimates how many messages and bytes `queue` will drop if it gets `messages` and `bytes` after the
/// `acked` messages have left. The estimate assumes messages of average size, and never exceeds what comes
/// in.
pub(crate) fn estimate_drops(queue: &Queue, acked: &Removals, messages: u64, bytes: u64) -> Excess {
    let incoming = Excess { messages, bytes };
    let excess = queue.excess(acked, messages, bytes).at_most(incoming);
    if excess.is_zero() {
        return excess;
    }
    let depth = queue.depth();
    let average_size = ((depth.bytes + bytes) / (depth.messages() + messages).max(1)).max(1);
    let count = excess.messages.max(excess.bytes.div_ceil(average_size));
    let count = count.min((droppable_count(queue) + messages).saturating_sub(1));
    Excess { messages: count, bytes: count.saturating_mul(average_size) }.at_most(incoming)
}

/// The ready messages, and those that the queue's `delay` holds back. Without the latter, a queue with a
/// `delay` would have no limit.
pub(crate) fn droppable_count(queue: &Queue) -> u64 {
    queue.depth().ready + queue.held_back_count()
}
