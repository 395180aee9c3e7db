//! Messages with an id: which of them a publish keeps or replaces, cancelling, and the report of their outcomes.
//!
//! A leased message cannot be taken from its consumer. If it is cancelled or replaced, it is *withdrawn* instead: an
//! ack still counts, but any other end of the lease removes it. A newer message with its id is its *successor*.
//!
//! Invariants:
//! - Every removal of a single message that may have an id reports an outcome, in the same command.
//! - A successor is not leased while the withdrawn message is.

use std::collections::{BTreeMap, BTreeSet};

use bbq_types::{
    AckResult, Change, Content, DeliveryState, DeliveryStatus, Duration, History, IdChange, IdHash, IdHolder,
    IdKey, IdKind, IdRecord, MessageOutcome, OutcomeKind, QueueId, Sequence, TakenIds, Timestamp, Withdrawal,
};

use super::outcome::{Cancelled, Effects, Outcome};
use super::{Engine, Queue};

/// How long a successor is set aside when its turn comes too early. The end of the withdrawn message makes it ready
/// at once, unless it has been paged out meanwhile.
const SUCCESSOR_PAUSE: Duration = Duration::seconds(5);

/// The index of the withdrawn messages, derived from their delivery states.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Withdrawn {
    by_id: BTreeMap<(QueueId, IdHash), Sequence>,
    successors: BTreeSet<(QueueId, Sequence)>,
}

impl Withdrawn {
    pub(super) fn insert(&mut self, queue: QueueId, sequence: Sequence, state: &DeliveryState) {
        if let Some(Withdrawal { id, successor, .. }) = state.withdrawal() {
            self.by_id.insert((queue, id), sequence);
            self.successors.extend(successor.map(|successor| (queue, successor)));
        }
    }

    pub(super) fn remove(&mut self, queue: QueueId, state: &DeliveryState) {
        if let Some(Withdrawal { id, successor, .. }) = state.withdrawal() {
            self.by_id.remove(&(queue, id));
            successor.inspect(|&successor| _ = self.successors.remove(&(queue, successor)));
        }
    }

    pub(super) fn remove_queue(&mut self, deleted: QueueId) {
        self.by_id.retain(|&(queue, _), _| queue != deleted);
        self.successors.retain(|&(queue, _)| queue != deleted);
    }

    /// Replaces the first lease of a successor, which is not granted, with a pause. `None` for any other message.
    pub(super) fn pause_if_successor(
        &self,
        queue: QueueId,
        sequence: Sequence,
        leased: &DeliveryState,
        now: Timestamp,
    ) -> Option<DeliveryState> {
        self.successors.contains(&(queue, sequence)).then(|| {
            let status = DeliveryStatus::Delayed { until: now.after(SUCCESSOR_PAUSE) };
            DeliveryState {
                key: leased.key,
                history: History { awaits_predecessor: true, ..History::default() }.into_shared(),
                ..DeliveryState::unleased(leased.size, leased.sub_queue, status)
            }
        })
    }
}

impl Queue {
    /// Whether the message may have an id of either kind. Has false positives.
    #[must_use]
    pub fn may_have_id(&self, sequence: Sequence) -> bool {
        sequence < self.record().ids_end
    }

    /// Whether the queue has the message, in any state. A paged message counts as gone.
    #[must_use]
    pub fn contains(&self, IdHolder { sequence, sub_queue, .. }: IdHolder) -> bool {
        self.delivery_state(sequence).is_some()
            || self.is_blocked(sequence)
            || self.is_untracked(sub_queue, sequence)
    }

    /// Whether the message is yet to be leased, for the first time or again.
    #[must_use]
    pub fn is_waiting(&self, holder: IdHolder) -> bool {
        let state = self.delivery_state(holder.sequence);
        state.map_or_else(|| self.contains(holder), |state| state.lease().is_none() && !state.is_dead())
    }

    /// Whether the message keeps others from its id: it is waiting, or is leased and not cancelled.
    #[must_use]
    pub fn is_unfinished(&self, holder: IdHolder) -> bool {
        let state = self.delivery_state(holder.sequence);
        state.map_or_else(|| self.contains(holder), |state| !state.is_dead() && !state.is_cancelled())
    }
}

impl Engine {
    /// The leased message with the id `hash` that has been cancelled or replaced.
    #[must_use]
    pub fn withdrawn_message(&self, id: QueueId, hash: IdHash) -> Option<Sequence> {
        self.withdrawn.by_id.get(&(id, hash)).copied()
    }

    /// Reports the outcome of a message that has just been removed. `state` is `None` if it was not tracked.
    pub(super) fn report_outcome(
        &self,
        id: QueueId,
        sequence: Sequence,
        kind: OutcomeKind,
        state: Option<&DeliveryState>,
        effects: &mut Effects,
    ) {
        if self.queues.get(&id).is_some_and(|queue| queue.may_have_id(sequence)) {
            let outcome = MessageOutcome::new(kind, state, self.record.now);
            effects.changes.push(Change::Ids { queue: id, change: IdChange::Ended(sequence, outcome) });
        }
    }

    /// Gives a message that has just been stored its ids, in the index and in `taken`. It replaces an unfinished
    /// message with the same message id.
    pub(super) fn take_ids(
        &mut self,
        id: QueueId,
        content: &Content,
        holder: IdHolder,
        taken: &mut TakenIds,
        effects: &mut Effects,
    ) {
        let envelope = content.envelope().unwrap_or_default();
        for (kind, hash) in envelope.ids() {
            let Some(queue) = self.queues.get_mut(&id) else { return };
            // The id is ignored if it has come through a topic to a queue without a window.
            if kind == IdKind::Deduplication && queue.settings().deduplication_window == Duration(0) {
                continue;
            }
            queue.record_id(holder.sequence);
            let is_message_id = kind == IdKind::Message;
            let record = IdRecord {
                hash,
                text: if is_message_id { content.id_text() } else { String::new() },
                publisher: envelope.id.map(|id| id.publisher).unwrap_or_default(),
                published_at: envelope.first_published_at.unwrap_or(self.record.now),
                holder,
                outcome: None,
            };
            effects.changes.push(Change::Ids { queue: id, change: IdChange::Added(kind, Box::new(record)) });
            let previous = taken.insert(IdKey { queue: id, kind, hash }, holder);
            if is_message_id {
                self.remove_if_waiting(id, previous, OutcomeKind::Replaced, effects);
                let successor = Some(holder.sequence);
                self.withdraw(id, hash, previous, effects, |withdrawal| withdrawal.successor = successor);
            }
        }
    }

    pub(super) fn cancel(
        &mut self,
        id: QueueId,
        hash: IdHash,
        holder: Option<IdHolder>,
        effects: &mut Effects,
    ) -> Outcome {
        let was_waiting = self.remove_if_waiting(id, holder, OutcomeKind::Cancelled, effects);
        let leased = self.withdraw(id, hash, holder, effects, |withdrawal| withdrawal.is_cancelled = true);
        Outcome::Cancelled(Cancelled { was_waiting, leased })
    }

    fn remove_if_waiting(
        &mut self,
        id: QueueId,
        holder: Option<IdHolder>,
        kind: OutcomeKind,
        effects: &mut Effects,
    ) -> bool {
        let is_waiting =
            |&holder: &IdHolder| self.queues.get(&id).is_some_and(|queue| queue.is_waiting(holder));
        let Some(holder) = holder.filter(is_waiting) else { return false };
        self.dirty_queues.insert(id);
        self.delete_message(id, holder.into(), kind, effects)
    }

    /// Withdraws the leased message with the id `hash`, if there is one, and returns it. That is either the `newest`
    /// message with the id, or one that has been withdrawn before.
    fn withdraw(
        &mut self,
        id: QueueId,
        hash: IdHash,
        newest: Option<IdHolder>,
        effects: &mut Effects,
        update: impl FnOnce(&mut Withdrawal),
    ) -> Option<Sequence> {
        let sequence = self.withdrawn_message(id, hash).or(newest.map(|holder| holder.sequence))?;
        let old = self.delivery_state(id, sequence).filter(|state| state.lease().is_some())?.clone();
        let mut withdrawal =
            old.withdrawal().unwrap_or(Withdrawal { id: hash, is_cancelled: false, successor: None });
        update(&mut withdrawal);
        let history = History {
            withdrawal: Some(Box::new(withdrawal)),
            ..old.history.as_deref().cloned().unwrap_or_default()
        };
        self.remove_from_indexes(id, sequence, &old);
        self.set_delivery_state(
            id,
            sequence,
            DeliveryState { history: history.into_shared(), ..old },
            effects,
        );
        Some(sequence)
    }

    /// Ends the pause of the successor of a message that has been removed in the state `ended`.
    pub(super) fn release_successor(&mut self, id: QueueId, ended: &DeliveryState, effects: &mut Effects) {
        let Some(successor) = ended.withdrawal().and_then(|withdrawal| withdrawal.successor) else { return };
        let is_paused = |state: &DeliveryState| state.awaits_predecessor() && state.delay_cause().is_some();
        if self.delivery_state(id, successor).is_some_and(is_paused) {
            self.fire_timer(id, successor, effects);
        }
    }

    pub(super) fn add_results(
        id: QueueId,
        results: Vec<(Sequence, AckResult)>,
        effects: &mut Effects,
    ) -> Outcome {
        let changes = results.into_iter().map(|(sequence, result)| IdChange::Result(sequence, result));
        effects.changes.extend(changes.map(|change| Change::Ids { queue: id, change }));
        Outcome::OutcomesChanged
    }

    pub(super) fn evict_outcomes(&mut self, id: QueueId, before: Timestamp) -> Outcome {
        let Some(queue) = self.queues.get_mut(&id) else { return Outcome::NoQueue };
        queue.evict_outcomes(before);
        self.dirty_queues.insert(id);
        Outcome::OutcomesChanged
    }
}
