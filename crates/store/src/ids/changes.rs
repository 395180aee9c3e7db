//! The changes to the index since the last checkpoint started. They are a part of the memtable.

use std::collections::{BTreeMap, HashMap};
use std::ops::RangeInclusive;

use bbq_types::{
    AckResult, IdChange, IdHolder, IdKey, IdKind, IdRecord, MessageOutcome, PurgedRange, QueueId, Sequence,
};

use super::sets::IdSet;
use crate::encoding::to_u64;

/// The memory of a new id, without its text, here and in its checkpoint.
const RECORD_COST: u64 = 500;
/// The same for an outcome.
const OUTCOME_COST: u64 = 250;

#[derive(Clone, Debug, Default)]
pub(crate) struct IdChanges {
    /// The message that each changed id refers to. A reclaimed id's record can be in an older layer.
    pub(super) holders: HashMap<IdKey, Sequence>,
    /// The new ids, without their outcomes.
    pub(super) records: BTreeMap<(IdSet, Sequence), Box<IdRecord>>,
    /// Some of these messages may have no id.
    pub(super) outcomes: BTreeMap<(QueueId, Sequence), MessageOutcome>,
    /// The new values of [`IdRecord::reclaimed_from`].
    pub(super) reclaimed: BTreeMap<(IdSet, Sequence), Sequence>,
    pub(super) purges: BTreeMap<QueueId, Vec<PurgedRange>>,
    /// The memory that publishes have added, in bytes.
    pub(crate) record_bytes: u64,
    /// The memory that acks and other removals have added, in bytes.
    pub(crate) outcome_bytes: u64,
    /// The part of `outcome_bytes` that is results and error texts.
    pub(crate) payload_bytes: u64,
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
                self.record_bytes += RECORD_COST + to_u64(2 * (record.text.len() + record.kind.len()));
                self.holders.insert(IdKey { queue, kind, hash: record.hash }, sequence);
                self.records.insert((IdSet { queue, kind }, sequence), record);
            }
            IdChange::Ended(sequence, outcome) if self.may_have_id(queue, sequence) => {
                self.outcome_bytes += OUTCOME_COST;
                self.count_payload(outcome.error.as_deref().map_or(0, str::len));
                self.outcomes.insert((queue, sequence), outcome);
            }
            IdChange::Ended(..) => {}
            IdChange::Result(sequence, result, position) => {
                if let Some(outcome) = self.outcomes.get_mut(&(queue, sequence)) {
                    let bytes = result.bytes();
                    outcome.result_position = matches!(result, AckResult::Kept(_)).then_some(position);
                    outcome.result = result;
                    self.count_payload(bytes);
                }
            }
            IdChange::DeadLettered(sequence, location) => {
                self.outcomes
                    .entry((queue, sequence))
                    .and_modify(|it| it.dead_letter = Some(Box::new(location)));
            }
            IdChange::Reclaimed { hash, sequence, from } => {
                let key = IdKey { queue, kind: IdKind::Message, hash };
                self.outcome_bytes += OUTCOME_COST;
                self.holders.insert(key, sequence);
                self.reclaimed.insert((key.into(), sequence), from);
            }
            IdChange::Purged(range) => {
                self.outcome_bytes += OUTCOME_COST;
                self.purges.entry(queue).or_default().push(range);
            }
        }
    }

    /// Keeps the payloads of a deleted queue from being written. If no checkpoint has the queue, no sweep would
    /// remove them.
    pub(crate) fn delete_queue(&mut self, queue: QueueId) {
        self.outcomes.extract_if(all_of(queue), |_, _| true).for_each(drop);
    }

    fn count_payload(&mut self, bytes: usize) {
        self.outcome_bytes += to_u64(bytes);
        self.payload_bytes += to_u64(bytes);
    }

    /// About how much a checkpoint writes besides the changes themselves: it replaces whole blocks, and sled copies
    /// the neighbours of a block.
    pub(crate) fn rewritten_bytes(&self) -> u64 {
        2 * (self.record_bytes + self.outcome_bytes - self.payload_bytes)
    }

    /// False if the message is known to have no id, because it has no record here although an older one has.
    fn may_have_id(&self, queue: QueueId, sequence: Sequence) -> bool {
        let latest_up_to = |set| {
            self.records
                .range((set, Sequence(0))..=(set, sequence))
                .next_back()
                .map(|(&(_, latest), _)| latest)
        };
        let latest = IdSet::of_queue(queue).into_iter().filter_map(latest_up_to).max();
        latest.is_none_or(|latest| latest == sequence)
    }

    /// The outcome of a message that has ended here.
    pub(super) fn outcome_of(&self, queue: QueueId, holder: IdHolder) -> Option<MessageOutcome> {
        let purged = || self.purges.get(&queue)?.iter().find_map(|range| range.outcome_of(holder));
        self.outcomes.get(&(queue, holder.sequence)).cloned().or_else(purged)
    }
}
