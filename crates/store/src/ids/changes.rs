//! The changes to the index since the last checkpoint started. They are a part of the memtable.

use std::collections::{BTreeMap, HashMap};
use std::ops::RangeInclusive;

use bbq_types::{IdChange, IdKey, IdKind, IdRecord, MessageOutcome, QueueId, Sequence};

use super::tables::{IdSet, LogKey};
use crate::encoding::to_u64;

/// The memory of a new id, without its text, here and in its checkpoint.
const RECORD_COST: u64 = 400;
/// The same for an outcome.
const OUTCOME_COST: u64 = 200;

#[derive(Clone, Debug, Default)]
pub(crate) struct IdChanges {
    /// The newest message of each new id.
    newest: HashMap<IdKey, Sequence>,
    /// The new ids, without their outcomes.
    pub(super) records: BTreeMap<(IdSet, Sequence), Box<IdRecord>>,
    /// Some of these messages may have no id.
    pub(super) outcomes: BTreeMap<(QueueId, Sequence), MessageOutcome>,
    /// The log entry of each purged range, with the end of the range.
    pub(super) purges: Vec<(QueueId, LogKey, Sequence)>,
    /// The memory that publishes have added, in bytes.
    pub(crate) record_bytes: u64,
    /// The memory that acks and other removals have added, in bytes.
    pub(crate) outcome_bytes: u64,
}

/// All sequences of a queue or set.
pub(super) fn all_of<T: Copy>(owner: T) -> RangeInclusive<(T, Sequence)> {
    (owner, Sequence(0))..=(owner, Sequence(u64::MAX))
}

impl IdChanges {
    pub(crate) fn apply(&mut self, queue: QueueId, change: IdChange) {
        match change {
            IdChange::Added(kind, record) => {
                let sequence = record.holder.sequence;
                self.record_bytes += RECORD_COST + to_u64(2 * record.text.len());
                self.newest.insert(IdKey { queue, kind, hash: record.hash }, sequence);
                self.records.insert((IdSet { queue, kind }, sequence), record);
            }
            IdChange::Ended(sequence, outcome) if self.may_have_id(queue, sequence) => {
                self.outcome_bytes += OUTCOME_COST + to_u64(outcome.error.as_deref().map_or(0, str::len));
                self.outcomes.insert((queue, sequence), outcome);
            }
            IdChange::Ended(..) => {}
            IdChange::Result(sequence, result) => {
                if let Some(outcome) = self.outcomes.get_mut(&(queue, sequence)) {
                    self.outcome_bytes += to_u64(result.bytes());
                    outcome.result = result;
                }
            }
            IdChange::Purged { priority, sequences, at } => {
                self.outcome_bytes += OUTCOME_COST;
                self.purges.push((queue, LogKey::of_purge(at, sequences.start, priority), sequences.end));
            }
        }
    }

    /// About how much a checkpoint writes besides the changes themselves: it replaces whole blocks, and sled copies
    /// the neighbours of a block.
    pub(crate) fn rewritten_bytes(&self) -> u64 {
        2 * (self.record_bytes + self.outcome_bytes)
    }

    /// False if the message is known to have no id, because it has no record here although an older one has.
    fn may_have_id(&self, queue: QueueId, sequence: Sequence) -> bool {
        let latest_up_to = |kind| {
            let set = IdSet { queue, kind };
            self.records
                .range((set, Sequence(0))..=(set, sequence))
                .next_back()
                .map(|(&(_, latest), _)| latest)
        };
        let latest = latest_up_to(IdKind::Message).max(latest_up_to(IdKind::Deduplication));
        latest.is_none_or(|latest| latest == sequence)
    }

    /// The newest message that has taken an id here.
    pub(super) fn find(&self, key: IdKey) -> Option<&IdRecord> {
        self.records.get(&(key.into(), *self.newest.get(&key)?)).map(Box::as_ref)
    }
}
