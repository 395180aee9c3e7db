//! Messages with an id: which of them a publish keeps or replaces, cancelling, and the report of their outcomes.
//!
//! A leased message cannot be taken from its consumer. If it is cancelled or replaced, it is *withdrawn* instead: an
//! ack still counts, but any other end of the lease removes it. A newer message with its id is its *successor*.
//!
//! Invariants:
//! - Every removal of a single message that may have an id reports an outcome, in the same command.
//! - A successor is not leased while the withdrawn message is. If it is removed first, the withdrawn message gets
//!   the id back.
//! - The lease of a cancelled message does not outlast its deadline.

use bbq_types::{
    AckResult, Change, Content, DeliveryState, DeliveryStatus, Envelope, ExpiryKey, History, IdChange,
    IdHash, IdHolder, IdKey, IdKind, IdRecord, Location, MessageOutcome, Millis, OutcomeKind, Position,
    PurgedRange, QueueId, Sequence, SubQueue, TakenIds, Withdrawal,
};

use crate::engine::Engine;
use crate::outcome::{Cancelled, Effects, Outcome};
use crate::queue::Queue;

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

    /// Whether the message keeps others from its id: it is waiting, or is leased and not withdrawn.
    #[must_use]
    pub fn is_unfinished(&self, holder: IdHolder) -> bool {
        let state = self.delivery_state(holder.sequence);
        state.map_or_else(|| self.contains(holder), |state| !state.is_dead() && state.withdrawal().is_none())
    }

    /// The state with which a new message of `size` bytes takes the place of the ready one that it replaces. Otherwise
    /// a job that is replaced more often than the backlog takes would never run. `None` if it goes to the end.
    pub(super) fn inherit_place(
        &self,
        envelope: &Envelope,
        size: u32,
        taken: &TakenIds,
    ) -> Option<DeliveryState> {
        let old =
            taken.get(&IdKey { queue: self.record().id, kind: IdKind::Message, hash: envelope.id?.hash })?;
        let has_delay = envelope.delay.max(self.settings().delay) > Millis(0);
        let changes_lane =
            old.sub_queue.priority() != envelope.priority || old.fairness_key != envelope.fairness_key;
        if self.is_ordered() || has_delay || changes_lane || !self.is_ready(old.sub_queue, old.sequence) {
            return None;
        }
        let tracked = self.delivery_state(old.sequence);
        let Position { ready_at, rank, .. } = tracked
            .map_or(Position::new(old.stored_at, old.sequence), |state| Position::of(old.sequence, state));
        Some(DeliveryState {
            ready_at,
            // The new message may have another kind. If not, the dispatcher sets it aside again.
            lane_key: tracked.and_then(|state| state.lane_key).filter(|lane| !lane.is_lane_of_kind()),
            history: History { inherited_rank: Some(rank), ..History::default() }.into_shared(),
            ..DeliveryState::unleased(size, SubQueue::delayed(envelope.priority), DeliveryStatus::Ready)
        })
    }
}

impl Engine {
    /// Reports the outcome of a message that has just been removed. `state` is `None` if it was not tracked.
    pub(super) fn report_outcome(
        &mut self,
        id: QueueId,
        sequence: Sequence,
        kind: OutcomeKind,
        state: Option<&DeliveryState>,
        effects: &mut Effects,
    ) {
        let Some(queue) = self.queues.get_mut(&id).filter(|queue| queue.may_have_id(sequence)) else {
            return;
        };
        let mut outcome = MessageOutcome::new(kind, state, self.record.now);
        if outcome.error.is_some() {
            outcome.error_position = Some(queue.allocate_payload(outcome.at));
            self.dirty_queues.insert(id);
        }
        let keeps_id = outcome.kind == OutcomeKind::DeadLettered;
        effects.changes.push(Change::Ids { queue: id, change: IdChange::Ended(sequence, outcome) });
        if !keeps_id {
            self.return_id_if_successor(id, sequence, effects);
        }
    }

    /// Reports the outcomes of all untracked messages, which are about to be purged.
    pub(super) fn report_purge(&mut self, id: QueueId, effects: &mut Effects) {
        let Some(queue) = self.queues.get(&id) else { return };
        for (priority, sub_queue) in queue.record().sub_queues.non_empty() {
            let sequences = sub_queue.cursor..queue.record().ids_end;
            if !sequences.is_empty() {
                let range =
                    PurgedRange { priority, sequences, messages: sub_queue.messages, at: self.record.now };
                effects.changes.push(Change::Ids { queue: id, change: IdChange::Purged(range) });
            }
        }
        let withdrawn = self.withdrawn.by_id.range((id, 0.into())..=(id, u128::MAX.into()));
        let successors =
            withdrawn.filter_map(|(_, &sequence)| queue.delivery_state(sequence)?.withdrawal()?.successor);
        let purged: Vec<_> = successors.filter(|it| queue.is_untracked(it.sub_queue, it.sequence)).collect();
        for successor in purged {
            self.return_id_if_successor(id, successor.sequence, effects);
        }
    }

    fn return_id_if_successor(&mut self, id: QueueId, removed: Sequence, effects: &mut Effects) {
        if let Some(&hash) = self.withdrawn.successors.get(&(id, removed))
            && let Some(sequence) =
                self.withdraw(id, hash, None, effects, |withdrawal| withdrawal.successor = None)
        {
            effects.changes.push(Change::Ids {
                queue: id,
                change: IdChange::Reclaimed { hash, sequence, from: removed },
            });
        }
    }

    /// Links the record of a message that has just died in queue `id` with its dead letter, in both directions.
    pub(super) fn link_dead_letter(
        &mut self,
        id: QueueId,
        sequence: Sequence,
        dead_letter: Location,
        effects: &mut Effects,
    ) {
        let Location { queue, holder } = dead_letter;
        self.queues.entry(queue).and_modify(|queue| queue.record_id(holder.sequence));
        let link = Box::new(IdRecord::new(IdHash::of_origin(id, sequence), holder));
        effects.changes.push(Change::Ids { queue, change: IdChange::Added(IdKind::DeadLetter, link) });
        effects
            .changes
            .push(Change::Ids { queue: id, change: IdChange::DeadLettered(sequence, dead_letter) });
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
            if kind == IdKind::Deduplication && queue.settings().deduplication_window == Millis(0) {
                continue;
            }
            queue.record_id(holder.sequence);
            let is_message_id = kind == IdKind::Message;
            let mut record = IdRecord::new(hash, holder);
            if is_message_id {
                (record.text, record.kind) = content.id_and_kind();
                record.publisher = envelope.id.map_or_default(|id| id.publisher);
                record.published_at = envelope.first_published_at.unwrap_or(holder.stored_at);
            }
            effects.changes.push(Change::Ids { queue: id, change: IdChange::Added(kind, Box::new(record)) });
            let previous = taken.insert(IdKey { queue: id, kind, hash }, holder);
            if is_message_id {
                // In this order, so that the removal of an earlier successor does not return the id.
                self.withdraw(id, hash, previous, effects, |withdrawal| withdrawal.successor = Some(holder));
                self.remove_if_waiting(id, previous, OutcomeKind::Replaced, effects);
            }
        }
    }

    pub(super) fn cancel(
        &mut self,
        id: QueueId,
        hash: IdHash,
        holder: Option<IdHolder>,
        grace: Millis,
        effects: &mut Effects,
    ) -> Outcome {
        let was_waiting = self.remove_if_waiting(id, holder, OutcomeKind::Cancelled, effects);
        let deadline = self.record.now.after(grace);
        let leased = self.withdraw(id, hash, holder, effects, |withdrawal| {
            _ = withdrawal.cancel_deadline.get_or_insert(deadline);
        });
        if let Some(sequence) = leased {
            self.update_lease(id, sequence, effects, |_, lease| {
                lease.deadline = lease.deadline.min(deadline);
            });
        }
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
        let sequence =
            self.withdrawn.by_id.get(&(id, hash)).copied().or(newest.map(|holder| holder.sequence))?;
        let old = self.delivery_state(id, sequence).filter(|state| state.lease().is_some())?.clone();
        let mut withdrawal =
            old.withdrawal().unwrap_or(Withdrawal { id: hash, cancel_deadline: None, successor: None });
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

    /// Whether the message must wait for a running one with its id. Its status says so only once a consumer has
    /// asked for it.
    #[must_use]
    pub fn is_successor(&self, id: QueueId, sequence: Sequence) -> bool {
        self.withdrawn.successors.contains_key(&(id, sequence))
    }

    /// Stops holding back the successor of a message that has been removed in the state `ended`.
    pub(super) fn release_successor(&mut self, id: QueueId, ended: &DeliveryState, effects: &mut Effects) {
        let Some(successor) = ended.withdrawal().and_then(|withdrawal| withdrawal.successor) else { return };
        let held =
            self.delivery_state(id, successor.sequence).filter(|it| it.status == DeliveryStatus::Successor);
        if let Some(state) = held.cloned() {
            let state = DeliveryState { status: DeliveryStatus::Ready, ready_at: self.record.now, ..state };
            self.set_delivery_state(id, successor.sequence, state, effects);
        }
    }

    pub(super) fn add_results(
        &mut self,
        id: QueueId,
        results: Vec<(Sequence, AckResult)>,
        effects: &mut Effects,
    ) -> Outcome {
        let Some(queue) = self.queues.get_mut(&id) else { return Outcome::NoQueue };
        for (sequence, result) in results {
            let change = IdChange::Result(sequence, result, queue.allocate_payload(self.record.now));
            effects.changes.push(Change::Ids { queue: id, change });
        }
        self.dirty_queues.insert(id);
        Outcome::OutcomesChanged
    }

    pub(super) fn evict_outcomes(&mut self, id: QueueId, before: ExpiryKey) -> Outcome {
        let Some(queue) = self.queues.get_mut(&id) else { return Outcome::NoQueue };
        queue.evict_outcomes(before);
        self.dirty_queues.insert(id);
        Outcome::OutcomesChanged
    }
}
