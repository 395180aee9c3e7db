//! Publishing: idempotency checks, deduplication, size limits, and storing the messages.
//!
//! Invariants:
//! - A publication is validated completely before anything changes, so it is atomic across queues.
//! - Only applied publications are retained for retries. A rejected one is evaluated again when retried.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use bbq_types::{
    Change, Content, DeliveryState, DeliveryStatus, Excess, FairnessKey, Fanout, IdClaim, IdHolder, IdKey,
    IdKind, LeaseRef, LimitExceeded, LimitUnit, Millis, OutcomeKind, Overflow, Priority, ProducerRequest,
    Publication, PublishResult, Published, QueueId, QueueRecord, Sequence, SmallList, SubQueue, TakenIds,
    Timestamp,
};

use crate::engine::Engine;
use crate::outcome::{Effects, Outcome, PriorResult, PublishError, StaleAck};
use crate::queue::{Arrival, OpenedLanes, Queue};

type RemovalsByQueue = BTreeMap<QueueId, Removals>;

/// Whether new messages with a fairness key may join a lane for it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum KeyLanes {
    Use,
    Avoid,
}

impl Engine {
    /// Returns why a publication with this key must not be applied, or `None` if it is new.
    #[must_use]
    pub fn prior_result(&self, id: &ProducerRequest) -> Option<PriorResult> {
        self.producers.prior_result(id)
    }

    /// The first invalid receipt in `acks`. Unlike a plain ack, a publication fails if an acked message no
    /// longer exists: another consumer may have acked it and already published the same results.
    #[must_use]
    pub fn find_stale_ack(&self, acks: &[(QueueId, Vec<LeaseRef>)]) -> Option<StaleAck> {
        for (queue_index, (queue, lease_refs)) in acks.iter().enumerate() {
            for (receipt_index, &lease_ref) in lease_refs.iter().enumerate() {
                if let Err(reason) = self.check_lease_ref(*queue, lease_ref) {
                    return Some(StaleAck { queue_index, receipt_index, reason });
                }
            }
        }
        None
    }

    /// The messages that these acks remove from each queue.
    #[must_use]
    pub fn removed_by_acks(&self, acks: &[(QueueId, Vec<LeaseRef>)]) -> BTreeMap<QueueId, Removals> {
        let mut removed = RemovalsByQueue::new();
        for (id, lease_refs) in acks {
            let delivery_state_of = |lease_ref: &LeaseRef| {
                self.queues.get(id).and_then(|queue: &Queue| queue.delivery_state(lease_ref.sequence))
            };
            for lease_ref in lease_refs {
                let removals = removed.entry(*id).or_default();
                if let Some(state) = delivery_state_of(lease_ref)
                    && removals.sequences.insert(lease_ref.sequence)
                {
                    removals.messages += 1;
                    removals.bytes += u64::from(state.size);
                }
            }
        }
        removed
    }

    /// Deduplicates a publication against each of its queues. Changes nothing.
    ///
    /// # Errors If a queue does not exist, or a fan-out (the range of messages for one queue) is out of
    /// bounds.
    pub fn deduplicate_all(
        &self,
        publication: &Publication,
    ) -> Result<Vec<(&Queue, Deduplicated)>, PublishError> {
        let by_queue = publication.messages_by_queue().ok_or(PublishError::NoQueue)?;
        let deduplicate = |(id, messages): (QueueId, Vec<Content>)| {
            let queue = self.queues.get(&id).ok_or(PublishError::NoQueue)?;
            Ok((queue, queue.deduplicate(&messages, &publication.taken_ids)))
        };
        by_queue.into_iter().map(deduplicate).collect()
    }

    /// Checks that every queue exists and stays within its limits after the `removed` messages leave.
    fn check_capacity(
        &self,
        publication: &Publication,
        removed: &RemovalsByQueue,
    ) -> Result<(), PublishError> {
        let no_removals = Removals::default();
        let check_limits = |queue: &Queue, messages: u64, bytes: u64| {
            let id = queue.record().id;
            let exceeded = queue.rejection(removed.get(&id).unwrap_or(&no_removals), messages, bytes);
            exceeded.map_or(Ok(()), |exceeded| Err(PublishError::Full(id, exceeded)))
        };
        if !publication.is_simple() {
            let by_queue = self.deduplicate_all(publication)?;
            let growths = by_queue.iter().map(|(queue, deduplicated)| (queue, deduplicated.growth()));
            let mut growing = growths.filter(|&(_, growth)| growth != Excess::default());
            return growing
                .try_for_each(|(queue, growth)| check_limits(queue, growth.messages, growth.bytes));
        }
        // The fast path copies nothing, because a topic can fan out to thousands of queues.
        let result = publication.fanout_sizes().try_for_each(|(fanout, bytes)| {
            let queue = self.queues.get(&fanout.queue).ok_or(PublishError::NoQueue)?;
            check_limits(queue, fanout.count.into(), bytes.ok_or(PublishError::NoQueue)?)
        });
        // A missing queue takes precedence over a full one, whatever their order.
        let exists = |fanout: &Fanout| self.queues.contains_key(&fanout.queue);
        if result.is_err() && !publication.fanouts.iter().all(exists) {
            Err(PublishError::NoQueue)
        } else {
            result
        }
    }

    fn check_publication(&self, publication: &Publication) -> Result<(), PublishError> {
        let Publication { id, acks, .. } = publication;
        if let Some(prior) = id.as_ref().and_then(|id| self.prior_result(id)) {
            return Err(PublishError::Idempotency(prior));
        }
        if let Some(stale) = self.find_stale_ack(acks) {
            return Err(PublishError::Stale(stale));
        }
        self.check_capacity(publication, &self.removed_by_acks(acks))
    }

    /// Applies all of `publication`, or none of it.
    pub(super) fn publish(&mut self, publication: Publication, effects: &mut Effects) -> Outcome {
        if let Err(reason) = self.check_publication(&publication) {
            return Outcome::PublishFailed(reason);
        }
        let Publication { id, acks, messages, fanouts, uses_key_lanes, refusals, mut taken_ids } =
            publication;
        let key_lanes = if uses_key_lanes { KeyLanes::Use } else { KeyLanes::Avoid };
        for (queue, lease_refs) in acks {
            for LeaseRef { sequence, .. } in lease_refs {
                self.record_ack(queue, sequence, effects);
                self.settle(queue, sequence, OutcomeKind::Acked, effects);
            }
        }
        let published = self.fan_out(messages, &fanouts, &mut taken_ids, key_lanes, effects);
        if let Some(request) = id {
            let result = PublishResult::new(&fanouts, &published).with_refusals(refusals);
            self.producers.record(request, result, self.record.now);
        }
        Outcome::Published(published)
    }

    /// Stores each range of messages in its target queue.
    fn fan_out(
        &mut self,
        mut messages: Vec<Content>,
        fanouts: &[Fanout],
        taken: &mut TakenIds,
        key_lanes: KeyLanes,
        effects: &mut Effects,
    ) -> SmallList<Published> {
        let mut published = SmallList::with_capacity(fanouts.len());
        for (index, fanout) in fanouts.iter().enumerate() {
            let selected = fanout.slice(&messages).expect("the fan-out was validated");
            // Usually a single queue gets all messages, so they can be moved instead of cloned.
            let selected = match index + 1 == fanouts.len() && selected.len() == messages.len() {
                true => std::mem::take(&mut messages),
                false => selected.to_vec(),
            };
            published.extend(self.store_messages(fanout.queue, selected, taken, key_lanes, effects));
        }
        published
    }
}

/// The messages that leave a queue, by ack, before a publish is checked against its limits.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Removals {
    pub messages: u64,
    pub bytes: u64,
    pub sequences: BTreeSet<Sequence>,
}

impl Queue {
    /// Whether the queue may have expired messages or tombstones to remove. Cheap, with false positives.
    #[must_use]
    pub fn may_expire(&self) -> bool {
        let QueueRecord { settings, sub_queues, message_ttl_end, .. } = self.record();
        let may_have_own_ttl = || {
            let first_tracked = self.tracked().next().map(|(&sequence, _)| sequence);
            let first_blocked = self.blocked_from(Sequence(0)).next().map(|(sequence, ..)| sequence);
            let mut firsts = [sub_queues.min_cursor(), first_tracked, first_blocked].into_iter().flatten();
            self.page_count() > 0 || firsts.any(|first| first < *message_ttl_end)
        };
        settings.time_to_live > Millis::default()
            || self.deleted_count() > 0
            || (*message_ttl_end > Sequence(0) && may_have_own_ttl())
    }

    /// How far the queue would exceed its limits after removing `removed` and adding `messages` and `bytes`.
    #[must_use]
    pub fn excess(&self, removed: &Removals, messages: u64, bytes: u64) -> Excess {
        let limits = self.record().settings.limits();
        if limits.messages == 0 && limits.bytes == 0 {
            return Excess::default();
        }
        let (current, current_bytes) = self.depth_after(removed);
        limits.excess(current + messages, current_bytes + bytes)
    }

    /// The number and size of the messages that remain after `removed`.
    fn depth_after(&self, removed: &Removals) -> (u64, u64) {
        let depth = self.depth();
        (depth.messages().saturating_sub(removed.messages), depth.bytes.saturating_sub(removed.bytes))
    }

    /// Like [`Self::exceeded_limit`], but `None` for a `DROP_OLDEST` queue, which accepts everything. The
    /// broker drops its excess afterwards.
    #[must_use]
    pub fn rejection(&self, removed: &Removals, messages: u64, bytes: u64) -> Option<LimitExceeded> {
        if self.settings().overflow != Overflow::Reject {
            return None;
        }
        self.exceeded_limit(removed, messages, bytes)
    }

    /// The limit that the queue would exceed after removing `removed` and adding `messages` and `bytes`.
    #[must_use]
    pub fn exceeded_limit(&self, removed: &Removals, messages: u64, bytes: u64) -> Option<LimitExceeded> {
        let limits = self.record().settings.limits();
        if limits.messages == 0 && limits.bytes == 0 {
            return None;
        }
        let (current, current_bytes) = self.depth_after(removed);
        let Excess { messages: excess_messages, bytes: excess_bytes } = self.excess(removed, messages, bytes);
        if excess_messages > 0 {
            let unit = LimitUnit::Messages;
            let limit = limits.messages;
            Some(LimitExceeded { unit, current, incoming: messages, limit })
        } else if excess_bytes > 0 {
            let unit = LimitUnit::Bytes;
            let limit = limits.bytes;
            Some(LimitExceeded { unit, current: current_bytes, incoming: bytes, limit })
        } else {
            None
        }
    }
}

impl Engine {
    /// Stores messages, skipping duplicates. The caller has checked the queue's limits.
    pub(super) fn store_messages(
        &mut self,
        id: QueueId,
        mut messages: Vec<Content>,
        taken: &mut TakenIds,
        key_lanes: KeyLanes,
        effects: &mut Effects,
    ) -> Option<Published> {
        let now = self.record.now;
        let version = self.version();
        let queue = self.queues.get_mut(&id)?;
        let Deduplicated { duplicates, with_ids, mut sub_queues, delays, last_with_ttl, .. } =
            queue.deduplicate(&messages, taken);
        // Duplicates are reported to the publisher, but get no sequence.
        if !duplicates.is_empty() {
            let mut index = 0;
            messages.retain(|_| {
                index += 1;
                duplicates.binary_search_by_key(&(index - 1), |&(index, _)| index).is_err()
            });
        }
        let mut states = Vec::new();
        // Only a message with an envelope can need a delivery state from the start.
        if messages.iter().any(|content| content.envelope().is_some()) {
            let mut opened = OpenedLanes::default();
            let mut delays = delays.into_iter().peekable();
            for (index, content) in (0..).zip(&messages) {
                let Some(envelope) = content.envelope() else { continue };
                if let Some(state) = queue.inherit_place(&envelope, content.size(), taken) {
                    // The message replaces a ready one, and takes its place in the delivery order.
                    states.push((index, state));
                    continue;
                }
                let key = if key_lanes == KeyLanes::Use && queue.has_key_lanes() {
                    envelope.fairness_key
                } else {
                    None
                };
                let delay = delays.next_if(|&(other, _)| other == index).map(|(_, delay)| delay);
                let wait = delay.unwrap_or(queue.settings().delay);
                let priority = envelope.priority;
                let lane_key = key
                    .and_then(|key| queue.choose_lane(version, Arrival { priority, key, wait }, &mut opened));
                if lane_key.is_some() || delay.is_some() {
                    // The message waits for its key's turn or for its own delay, so it must be tracked.
                    states.push((index, initial_state(content, priority, lane_key, now.after(wait), now)));
                }
            }
            // Tracked messages have a sub-queue of their own. The sort is stable, so that is the one that stays.
            sub_queues.splice(0..0, states.iter().map(|(index, state)| (*index, state.sub_queue)));
            sub_queues.sort_by_key(|&(index, _)| index);
            sub_queues.dedup_by_key(|&mut (index, _)| index);
        }
        let first = queue.publish(&messages, &sub_queues, now);
        queue.update_delay_timer(&mut self.timers);
        if let Some(index) = last_with_ttl {
            queue.record_message_ttl(first.plus(u64::from(index)));
        }
        self.dirty_queues.insert(id);
        let holder_at = |index: u32| {
            let content = messages[index as usize].clone();
            let listed = sub_queues.binary_search_by_key(&index, |&(index, _)| index);
            let sub_queue = listed.map_or_default(|at| sub_queues[at].1);
            (IdHolder::new(first.plus(index.into()), &content, sub_queue, now), content)
        };
        let holders: Vec<_> = with_ids.into_iter().map(holder_at).collect();
        // Nothing is left to store if the whole batch consisted of duplicates.
        if !messages.is_empty() {
            effects.changes.push(Change::Stored {
                queue: id,
                first,
                published_at: now,
                messages,
                sub_queues,
            });
        }
        for (index, state) in states {
            self.set_delivery_state(id, first.plus(u64::from(index)), state, effects);
        }
        for (holder, content) in holders {
            self.take_ids(id, &content, holder, taken, effects);
        }
        Some(Published { first, duplicates })
    }
}

/// The state of a message that is tracked from its publish on.
pub(super) fn initial_state(
    content: &Content,
    priority: Priority,
    lane_key: Option<FairnessKey>,
    ready_at: Timestamp,
    now: Timestamp,
) -> DeliveryState {
    let status = DeliveryStatus::Delayed { until: ready_at };
    let state = DeliveryState {
        lane_key,
        ..DeliveryState::unleased(content.size(), SubQueue::delayed(priority), status)
    };
    if ready_at <= now { state.into_ready(now) } else { state }
}

/// The messages that a publish would store in one queue after duplicates are removed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Deduplicated {
    /// The number of messages to store.
    pub messages: u64,
    pub bytes: u64,
    /// For each duplicate, by ascending index: its index in the publish and the sequence of the original.
    pub duplicates: Vec<(u32, Sequence)>,
    /// The waiting messages that the stored ones replace.
    pub replaced: Excess,
    /// The index and sub-queue of each message that is not in the default sub-queue. Here and in the fields
    /// below, an index counts only the stored messages, not the duplicates.
    pub sub_queues: Vec<(u32, SubQueue)>,
    /// The index of each message that has an id of either kind.
    pub with_ids: Vec<u32>,
    /// The index and delay of each message with a delay of its own. The queue's `delay` applies if it is
    /// longer.
    pub delays: Vec<(u32, Millis)>,
    /// The index of the last message that has its own time to live.
    pub last_with_ttl: Option<u32>,
}

impl Deduplicated {
    /// By how much the queue grows. A replacement needs no room of its own.
    #[must_use]
    pub fn growth(&self) -> Excess {
        Excess {
            messages: self.messages.saturating_sub(self.replaced.messages),
            bytes: self.bytes.saturating_sub(self.replaced.bytes),
        }
    }
}

impl Queue {
    /// Finds the duplicates among `messages`, which are those whose id is taken, and assigns the others to
    /// sub-queues. Changes nothing.
    #[must_use]
    pub fn deduplicate(&self, messages: &[Content], taken: &TakenIds) -> Deduplicated {
        let has_window = self.settings().deduplication_window > Millis(0);
        let next = self.next_sequence();
        let mut result = Deduplicated {
            messages: messages.len() as u64,
            bytes: messages.iter().map(|content| u64::from(content.size())).sum(),
            ..Deduplicated::default()
        };
        let mut in_batch: HashMap<IdKey, Sequence> = HashMap::new();
        for (index, content) in (0_u32..).zip(messages) {
            // A message without an envelope has no id, delay or priority.
            let Some(envelope) = content.envelope() else { continue };
            let stored_index = index.saturating_sub(u32::try_from(result.duplicates.len()).unwrap_or(index));
            let key_of = |(kind, hash)| IdKey { queue: self.record().id, kind, hash };
            let keys =
                || envelope.ids().filter(|&(kind, _)| kind == IdKind::Message || has_window).map(key_of);
            let keeps_original = envelope.id.is_some_and(|id| id.claim == IdClaim::Keep);
            let original = keys().find_map(|key| match key.kind {
                // The publisher has not asked to keep an older message with this id.
                IdKind::Message if !keeps_original => None,
                // An earlier message of this batch has the id.
                _ if in_batch.contains_key(&key) => in_batch.get(&key).copied(),
                // A message id is taken only until its message ends.
                IdKind::Message => {
                    taken.get(&key).filter(|&&it| self.is_unfinished(it)).map(|it| it.sequence)
                }
                // A deduplication id stays taken for the whole window.
                IdKind::Deduplication | IdKind::DeadLetter => taken.get(&key).map(|holder| holder.sequence),
            });
            if let Some(original) = original {
                // A duplicate is not stored, so it does not count towards the limits.
                result.duplicates.push((index, original));
                result.messages -= 1;
                result.bytes -= u64::from(content.size());
                continue;
            }
            for key in keys() {
                let is_first = in_batch.insert(key, next.plus(u64::from(stored_index))).is_none();
                if let Some(replaced) = taken.get(&key).filter(|&&holder| is_first && self.is_waiting(holder))
                {
                    // A waiting message has the id. Replacing it frees its space, once per batch.
                    result.replaced.messages += 1;
                    result.replaced.bytes += u64::from(replaced.size);
                }
            }
            if keys().next().is_some() {
                result.with_ids.push(stored_index);
            }
            if envelope.time_to_live.is_some() {
                result.last_with_ttl = Some(stored_index);
            }
            let is_delayed = self.supports_delays() && envelope.delay > Millis::default();
            if is_delayed {
                // The message has its own delay, which cannot shorten the queue's.
                result.delays.push((stored_index, envelope.delay.max(self.settings().delay)));
            }
            let priority = envelope.priority;
            let sub_queue =
                if is_delayed { SubQueue::delayed(priority) } else { self.sub_queue_for(priority) };
            if sub_queue != SubQueue::default() {
                result.sub_queues.push((stored_index, sub_queue));
            }
        }
        result
    }

    /// Whether new messages with a fairness key join a lane for it. A lane would turn the queue's `delay` into
    /// a delay of the message, which `DROP_OLDEST` cannot drop.
    pub(super) fn has_key_lanes(&self) -> bool {
        let settings = self.settings();
        !self.is_ordered() && (settings.delay == Millis(0) || settings.overflow == Overflow::Reject)
    }
}

impl Engine {
    /// Whether [`Command::Prune`](bbq_types::Command::Prune) has anything to remove at `now`.
    #[must_use]
    pub fn needs_pruning(&self, now: Timestamp) -> bool {
        self.producers.has_expired(now) || self.has_stale_holds(now)
    }

    pub(super) fn prune(&mut self, limit: u32) -> Outcome {
        self.producers.prune(self.record.now, usize::try_from(limit).unwrap_or(usize::MAX));
        self.prune_holds();
        Outcome::Pruned
    }
}
