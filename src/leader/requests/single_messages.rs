//! Single messages that somebody chose: deleted, or brought forward.
//!
//! A deleted message that nobody ever got stays on disk until its queue has passed it, and is known one by one until then. So there is a
//! limit, which it shares with messages that are leased or delayed.

use bbq_engine::{Outcome, Queue};
use bbq_types::{Command, MessageRef, QueueName, Sequence, SubQueue};

use crate::leader::batch::Batch;
use crate::leader::calls::error::BrokerError;
use crate::leader::calls::request::Chosen;
use crate::leader::core::Core;
use crate::leader::core::allowance::room_for;

/// Since this level nodes know the commands for it.
const LEVEL: u32 = 2;

/// Whether messages may be taken out of the middle of a queue.
pub(crate) fn may_choose(core: &Core, name: &QueueName) -> Result<(), BrokerError> {
    if core.level < LEVEL {
        return Err(BrokerError::OldNode);
    }
    let queue = core.named(name)?;
    let deleted = queue.deleted_count();
    if deleted > 0 && room_for(core, queue.record().id).known == 0 {
        return Err(BrokerError::TooManyDeleted { queue: name.clone(), deleted });
    }
    Ok(())
}

/// Whether a message that somebody found is still there. The engine can't tell that of one that nobody knows by itself: it would take another one
/// for it.
pub(crate) fn is_there(queue: &Queue, sub_queue: SubQueue, sequence: Sequence) -> bool {
    queue.delivery_state(sequence).is_some()
        || queue.is_blocked(sequence)
        || queue.is_untracked(sub_queue, sequence)
}

/// Deletes those that are still there, and says how many that were.
pub(crate) fn delete_messages(
    core: &mut Core,
    batch: &mut Batch,
    name: &QueueName,
    mut candidates: Vec<Chosen>,
) -> Result<u64, BrokerError> {
    may_choose(core, name)?;
    let queue = core.named(name)?;
    candidates.sort_unstable_by_key(|pick| pick.sequence);
    candidates.dedup_by_key(|pick| pick.sequence);
    candidates.retain(|pick| is_there(queue, pick.sub_queue, pick.sequence));
    let pick =
        |Chosen { sequence, size, sub_queue }| MessageRef { sequence, size, priority: sub_queue.priority() };
    let (queue, candidates) = (queue.record().id, candidates.into_iter().map(pick).collect());
    match core.act(batch, Command::DeleteMessages { queue, candidates }) {
        Outcome::Dropped { messages } => {
            metrics::counter!("bbq_messages_deleted_total").increment(messages);
            Ok(messages)
        }
        _ => Err(BrokerError::NoQueue(name.clone())),
    }
}

/// Makes those that are delayed ready, and says how many that were.
pub(crate) fn bring_forward(
    core: &mut Core,
    batch: &mut Batch,
    name: &QueueName,
    sequences: Vec<Sequence>,
) -> Result<u64, BrokerError> {
    may_choose(core, name)?;
    let queue = core.id(name)?;
    match core.act(batch, Command::Promote { queue, sequences }) {
        Outcome::Requeued { messages } => Ok(messages),
        _ => Err(BrokerError::NoQueue(name.clone())),
    }
}
