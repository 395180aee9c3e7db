//! The engine's state, and the dispatch of commands.
//!
//! Each command is a method of [`Engine`], in the file of its feature. This file also restores the state from a
//! checkpoint, collects what the next checkpoint must write, and verifies the indexes.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{Hash, Hasher};
use std::ops::Bound;

use bbq_types::{
    Change, ClusterVersion, Command, DATES_SINCE, DeliveryState, DeliveryStatus, DirtyRecords, EngineRecord,
    Epoch, Labels, LeaseOwner, LeaseOwnerId, Millis, OutcomeKind, Producer, ProducerName, QueueId, QueueName,
    QueueRecord, RETAINED_BYTES_MAX, RowChange, RowKey, RowKind, RowTable, Sequence, SmallList, Timestamp,
};
use bytes::Bytes;

use crate::boxed_map::BoxedMap;
use crate::index::{LeaseOwners, LeasedSuspects, Timers, Withdrawn};
use crate::memory::Footprint;
use crate::opaque_rows::OpaqueRows;
use crate::outcome::{Effects, Outcome};
use crate::producers::Producers;
use crate::queue::{self, Queue};
use crate::topic::Topics;

/// How many lease owners of deleted queues each command cleans up.
const OWNERS_SWEPT_PER_COMMAND: usize = 256;

/// The memory of a large deleted queue. Dropping it is slow, so drop it on a background thread.
pub type Garbage = Box<dyn Any + Send + Sync>;

/// The replicated state: queues, leases, topics, schedules, access tokens, and the results retained for retries.
#[derive(Debug, Default)]
pub struct Engine {
    pub(crate) record: EngineRecord,
    pub(crate) queues: BoxedMap<QueueId, Queue>,
    pub(crate) ids_by_name: BTreeMap<QueueName, QueueId>,
    pub(crate) timers: Timers,
    pub(crate) lease_owners: LeaseOwners,
    pub(crate) leased_suspects: LeasedSuspects,
    /// For each dead-letter queue, which need not exist, the queues that refer to it.
    pub(crate) dead_letter_sources: BTreeMap<QueueName, BTreeSet<QueueId>>,
    pub(crate) topics: Topics,
    pub(crate) producers: Producers,
    pub(crate) opaque_rows: OpaqueRows,
    /// The queues that have holds, or the state of rates.
    pub(crate) held_queues: BTreeSet<QueueId>,
    /// The queues whose record changed since the last [`Self::take_dirty`].
    pub(crate) dirty_queues: BTreeSet<QueueId>,
    pub(crate) withdrawn: Withdrawn,
    /// See [`Self::blocked_count`].
    pub(crate) blocked_count: u64,
    /// See [`Self::tracked_count`].
    pub(crate) tracked_count: usize,
    /// The sum of the queues' footprints.
    pub(crate) footprint: Footprint,
    /// Collects [`Effects::changed_queues`]. `None` between commands.
    pub(crate) recounted: Option<SmallList<QueueId>>,
    pub(crate) garbage: Vec<Garbage>,
}

impl Engine {
    /// Rebuilds an engine from a checkpoint. `tracked` must be in sequence order within each queue.
    #[must_use]
    pub fn restore(
        record: EngineRecord,
        queues: impl IntoIterator<Item = QueueRecord>,
        tracked: impl IntoIterator<Item = (QueueId, Sequence, DeliveryState)>,
    ) -> Self {
        let mut engine = Self { record, ..Self::default() };
        for queue in queues {
            engine.ids_by_name.insert(queue.name.clone(), queue.id);
            engine.update_dead_letter_index(queue.id, None, queue.settings.dead_letter_queue.clone());
            engine.queues.insert(queue.id, Queue::new(queue));
        }
        for (id, sequence, state) in tracked {
            if engine.queues.contains_key(&id) {
                engine.add_to_indexes(id, sequence, &state);
                engine.queues.entry(id).and_modify(|queue| queue.restore(sequence, state));
            }
        }
        for queue in engine.queues.values_mut() {
            queue.update_delay_timer(&mut engine.timers);
        }
        engine.blocked_count = engine.queues.values().map(Queue::blocked_count).sum();
        engine.tracked_count = engine.queues.values().map(Queue::tracked_count).sum();
        let ids: Vec<_> = engine.ids_by_name.values().copied().collect();
        for id in ids {
            engine.recount(id);
        }
        engine.limit_retained_results(record.retained_bytes_max);
        engine
    }

    /// The persistent state that belongs to no queue.
    #[must_use]
    pub fn record(&self) -> EngineRecord {
        self.record
    }

    /// The cluster version. It is the baseline until a leader has logged one.
    #[must_use]
    pub fn version(&self) -> ClusterVersion {
        self.record.version.unwrap_or(ClusterVersion::BASELINE)
    }

    #[must_use]
    pub fn queue(&self, id: QueueId) -> Option<&Queue> {
        self.queues.get(&id)
    }

    #[must_use]
    pub fn queue_by_name(&self, name: &QueueName) -> Option<&Queue> {
        self.ids_by_name.get(name).and_then(|id| self.queues.get(id))
    }

    /// The queues whose name is `first` or sorts after it, in name order.
    pub fn queues_from(&self, first: &str) -> impl Iterator<Item = &Queue> {
        let names = self.ids_by_name.range::<str, _>((Bound::Included(first), Bound::Unbounded));
        names.filter_map(|(_, id)| self.queues.get(id))
    }

    /// The number of messages in all queues that wait behind an earlier message with the same ordering key.
    #[must_use]
    pub fn blocked_count(&self) -> u64 {
        self.blocked_count
    }

    /// The sum of [`Queue::tracked_count`] over all queues.
    #[must_use]
    pub fn tracked_count(&self) -> usize {
        self.tracked_count
    }

    #[must_use]
    pub fn queue_count(&self) -> usize {
        self.queues.len()
    }

    /// Takes the memory of the large queues that were deleted since the last call.
    pub fn take_garbage(&mut self) -> Vec<Garbage> {
        std::mem::take(&mut self.garbage)
    }

    /// All queues, in id order.
    pub fn queues(&self) -> impl Iterator<Item = &Queue> {
        self.queues.values()
    }

    /// The queue and kind of a lease owner of the current epoch. `None` if it holds no leases.
    #[must_use]
    pub fn find_lease_owner(&self, lease_owner: LeaseOwnerId) -> Option<(QueueId, LeaseOwner)> {
        self.lease_owners
            .find(self.record.epoch, lease_owner)
            .filter(|(queue, _)| self.queues.contains_key(queue))
    }

    #[must_use]
    pub fn leased_suspects(&self) -> &LeasedSuspects {
        &self.leased_suspects
    }

    /// When the earliest lease or delay ends.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Timestamp> {
        self.timers.next_deadline()
    }

    /// About how many records [`Self::take_dirty`] would return.
    #[must_use]
    pub fn dirty_count(&self) -> usize {
        self.dirty_queues.len()
            + self.topics.dirty_count()
            + self.producers.dirty_count()
            + self.opaque_rows.dirty_count()
    }

    /// Takes the records that changed since the last call.
    pub fn take_dirty(&mut self) -> DirtyRecords {
        let dirty_ids = std::mem::take(&mut self.dirty_queues);
        let queues = dirty_ids.iter().filter_map(|id| self.queues.get(id));
        let mut dirty: DirtyRecords = queues.map(|queue| queue.record().clone()).collect();
        self.topics.take_dirty(&mut dirty);
        self.producers.take_dirty(&mut dirty);
        self.take_dirty_rows(&mut dirty);
        dirty
    }

    /// Feeds all replicated state to `hasher`, for tests within one build. Running nodes use [`Self::checksum`].
    pub fn digest(&self, hasher: &mut impl Hasher) {
        self.record.hash(hasher);
        for queue in self.queues.values() {
            queue.hash(hasher);
        }
        self.topics.hash(hasher);
        self.producers.hash(hasher);
        self.opaque_rows.hash(hasher);
    }

    /// Applies `command` at time `now` and appends its side effects to `effects`.
    ///
    /// # Panics
    /// If `now` is earlier than the time of the previous command, because replay would then diverge.
    pub fn apply(&mut self, now: Timestamp, command: Command, effects: &mut Effects) -> Outcome {
        assert!(now >= self.record.now, "time went back from {:?} to {now:?}", self.record.now);
        self.record.now = now;
        self.lease_owners.sweep(OWNERS_SWEPT_PER_COMMAND);
        let first_change = effects.changes.len();
        self.recounted = Some(SmallList::new());
        let outcome = self.execute(command, effects);
        self.mark_settled_dirty(&effects.changes[first_change..]);
        self.recount_changed(effects, first_change);
        effects.changed_queues.extend(self.recounted.take().unwrap_or_default());
        effects.changed_queues.sort_unstable();
        effects.changed_queues.dedup();
        outcome
    }

    /// The removal of a message can change its queue's record, for example the cursor.
    fn mark_settled_dirty(&mut self, changes: &[Change]) {
        let settled = changes.iter().filter(|change| matches!(change, Change::Settled { .. }));
        let mut last = None;
        self.dirty_queues.extend(settled.map(Change::queue).filter(|&id| last.replace(id) != Some(id)));
    }

    fn execute(&mut self, command: Command, effects: &mut Effects) -> Outcome {
        let now = self.record.now;
        match command {
            // A restore, a restart, a change of leader, or a consumer that reconnects.
            Command::SkipEpochs(count) => self.skip_epochs(count),
            Command::StartEpoch { limit, grace } => self.start_epoch(limit, grace, effects),
            Command::ReleaseOldStreams { limit, sessions } => {
                Outcome::Requeued { messages: self.release_old_streams(limit, sessions, effects) }
            }
            Command::Resume { queue, terms, lease_refs } => self.resume(queue, &terms, &lease_refs, effects),
            // The life cycle of queues.
            Command::CreateQueue { name, settings } => self.create_queue(name, settings, now),
            Command::CreateDeadLetterQueue { queue } => self.create_dead_letter_queue(queue, now),
            Command::SetQuotaNamespace { queue, namespace } => self.set_quota_namespace(queue, namespace),
            Command::DeleteQueue { queue } => self.delete_queue(queue, effects),
            Command::PurgeQueue { queue } => self.purge(queue, effects),
            Command::PurgeUntracked { queue } => self.purge_untracked(queue, effects),
            Command::PurgeTracked { queue, from, until, limit } => {
                self.purge_tracked(queue, from..until, limit, effects)
            }
            // Messages and their outcomes are added, changed or removed.
            Command::Publish(publication) => self.publish(publication, effects),
            Command::Drop { queue, candidates } => self.drop_messages(queue, &candidates, effects),
            Command::DeleteMessages { queue, candidates } => {
                self.delete_messages(queue, &candidates, OutcomeKind::Deleted, effects)
            }
            Command::DeleteExpired { queue, candidates } => {
                self.delete_messages(queue, &candidates, OutcomeKind::Expired, effects)
            }
            Command::Cancel { queue, id, holder, grace } => self.cancel(queue, id, holder, grace, effects),
            Command::AddResults { queue, results } => self.add_results(queue, results, effects),
            Command::EvictOutcomes { queue, before } => self.evict_outcomes(queue, before),
            Command::LimitOutcomes { bytes } => {
                self.record.outcome_bytes_max = Some(bytes);
                Outcome::OutcomesChanged
            }
            Command::Promote { queue, sequences } => self.promote(queue, &sequences, effects),
            Command::DeadLetterLost { queue, candidates } => {
                self.dead_letter_lost(queue, &candidates, effects)
            }
            Command::Expire { queue, candidates } => self.expire(queue, &candidates, effects),
            // The leader's housekeeping.
            Command::Prune { limit } => self.prune(limit),
            Command::LimitRetainedResults { bytes } => {
                self.limit_retained_results(Some(bytes));
                Outcome::Pruned
            }
            Command::SetClock { offset } => {
                self.record.clock_offset = offset;
                self.record.has_stale_dates = self.version() >= DATES_SINCE;
                Outcome::ClockSet
            }
            Command::Reschedule { queue, due_times } => self.reschedule(queue, due_times, effects),
            Command::ConfirmDates => {
                self.record.has_stale_dates = false;
                Outcome::Rescheduled
            }
            Command::RaiseVersion(version) => {
                self.record.version = Some(self.version().max(version));
                Outcome::VersionRaised
            }
            // Leases begin, are renewed or end.
            Command::Lease { queue, terms, candidates } => {
                self.grant_leases(queue, &terms, &candidates, effects)
            }
            Command::ChargeRates { queue, groups } => self.charge_rates(queue, &groups),
            Command::Ack { queue, lease_refs } => self.ack(queue, &lease_refs, effects),
            Command::Nack { queue, lease_refs, retry, reason } => {
                self.nack(queue, &lease_refs, retry, &reason, effects)
            }
            Command::Extend { queue, lease_refs, duration } => {
                self.extend(queue, &lease_refs, duration, effects)
            }
            Command::Start { queue, lease_refs } => self.start(queue, &lease_refs, effects),
            Command::Release { queue, lease_owner, end, limit } => {
                self.release(queue, lease_owner, end, limit, effects)
            }
            Command::Detach { queue, lease_owner, end, wait, limit } => {
                self.detach((queue, lease_owner), end, wait, limit, effects)
            }
            Command::FireTimers { limit } => self.fire_timers(limit, effects),
            // Delivery states move between memory and disk.
            Command::PageOut { queue, sequences } => self.page_out(queue, &sequences, effects),
            Command::PageIn(command) => self.page_in(command, effects),
            // Changes of configuration, and moves between queues.
            Command::UpdateQueue { queue, settings } => self.update_queue(queue, settings, effects),
            Command::Move { queue, kind, messages } => self.move_messages(queue, kind, messages, effects),
            Command::Topic(command) => self.change_topic(command, now),
            Command::ChangeRows(changes) => self.change_rows(changes),
            Command::SetHold { queue, name, hold } => self.set_hold(queue, name, hold),
        }
    }

    fn limit_retained_results(&mut self, bytes: Option<u64>) {
        self.record.retained_bytes_max = bytes;
        self.producers.set_limit(bytes.unwrap_or(RETAINED_BYTES_MAX));
    }

    fn skip_epochs(&mut self, count: u32) -> Outcome {
        /// Above this, the remaining epochs are kept for restarts and elections.
        const SKIPPED_MAX: u32 = 1 << 30;
        let epoch = self.record.epoch.0;
        self.record.epoch = Epoch(epoch.saturating_add(count).min(SKIPPED_MAX).max(epoch));
        Outcome::EpochsSkipped
    }

    fn start_epoch(&mut self, limit: u32, grace: Millis, effects: &mut Effects) -> Outcome {
        let epoch = self.record.epoch.0.checked_add(1).expect("fewer than 2^32 epochs");
        self.record.epoch = Epoch(epoch);
        let has_grace = grace > Millis::default();
        self.record.sessions_until =
            if has_grace { self.record.now.after(grace) } else { Timestamp::default() };
        // The turn is not stored. Resetting it gives the same order after a replay as after a checkpoint.
        for queue in self.queues.values_mut() {
            queue.reset_turns();
        }
        let released = self.release_old_streams(limit, false, effects);
        Outcome::Started { epoch: self.record.epoch, released }
    }

    /// Checks every invariant by rebuilding the indexes. The cost is linear in the tracked messages.
    ///
    /// # Panics
    /// If an invariant is broken: the engine has a bug, or was restored from inconsistent records.
    pub fn verify(&self) {
        let mut timers = Timers::default();
        let mut lease_owners = LeaseOwners::default();
        let mut leased_suspects = LeasedSuspects::default();
        let mut withdrawn = Withdrawn::default();
        let mut sources = BTreeMap::<_, BTreeSet<_>>::new();
        for (&id, queue) in self.queues.iter() {
            let record = queue.record();
            assert_eq!(record.id, id, "a queue is stored under the wrong id");
            assert_eq!(
                self.ids_by_name.get(&record.name),
                Some(&id),
                "a queue is missing from the name index"
            );
            assert!(id < self.record.next_queue, "{id:?} would be assigned again");
            queue.verify();
            assert!(queue.pages().all(|page| page.id < self.record.next_page), "a page id would be reused");
            if let Some(at) = queue.next_delay_end() {
                // The queue's `delay` holds back messages, which share one timer.
                timers.insert(at, id, queue::QUEUE_DELAY_TIMER);
            }
            if let Some(dead_letter_queue) = &record.settings.dead_letter_queue {
                sources.entry(dead_letter_queue.clone()).or_default().insert(id);
            }
            assert_eq!(
                self.find_cycle(&record.name, &record.settings),
                None,
                "dead-letter queues form a cycle"
            );
            for (&sequence, state) in queue.tracked() {
                assert!(state.epoch <= self.record.epoch, "{sequence} was leased in a future epoch");
                if let DeliveryStatus::Delayed { until } = state.status {
                    timers.insert(until, id, sequence);
                }
                leased_suspects.insert(id, sequence, state);
                withdrawn.insert(id, sequence, state);
                // The remaining checks and indexes apply only to leased messages.
                let Some(lease) = state.lease() else { continue };
                assert!(lease.epoch >= state.epoch, "a lease is older than its attempt");
                assert!(lease.granted_at <= self.record.now, "{sequence} was leased in the future");
                timers.insert(lease.deadline, id, sequence);
                lease_owners.insert(lease, id, sequence);
            }
        }
        let held = self.queues.iter().filter(|(_, queue)| queue.hold_rows().next().is_some());
        assert_eq!(self.held_queues, held.map(|(&id, _)| id).collect(), "the index of holds is out of date");
        self.topics.verify(&self.queues);
        self.verify_memory();
        self.producers.verify();
        assert_eq!(self.leased_suspects, leased_suspects, "the index of suspects is out of date");
        assert_eq!(self.withdrawn, withdrawn, "the index of withdrawn messages is out of date");
        let blocked = self.queues.values().map(Queue::blocked_count).sum::<u64>();
        assert_eq!(self.blocked_count, blocked, "wrong blocked count");
        let tracked = self.queues.values().map(Queue::tracked_count).sum::<usize>();
        assert_eq!(self.tracked_count, tracked, "wrong tracked count");
        assert_eq!(self.ids_by_name.len(), self.queues.len(), "the name index has a stray entry");
        assert_eq!(self.timers, timers, "the timer index is out of date");
        let exists = |id| self.queues.contains_key(&id);
        assert_eq!(
            self.lease_owners.leases_by_owner(exists),
            lease_owners.leases_by_owner(exists),
            "the lease owner index is out of date"
        );
        assert_eq!(self.dead_letter_sources, sources, "the dead-letter index is out of date");
        assert!(
            self.dirty_queues.iter().all(|id| self.queues.contains_key(id)),
            "a deleted queue is marked dirty"
        );
    }

    /// Restores producers from a checkpoint.
    #[must_use]
    pub fn with_producers(mut self, producers: impl IntoIterator<Item = (ProducerName, Producer)>) -> Self {
        self.producers.restore(producers);
        self
    }

    /// Restores the opaque rows from a checkpoint.
    #[must_use]
    pub fn with_opaque_rows(mut self, rows: impl IntoIterator<Item = (RowKey, Bytes)>) -> Self {
        for (key, value) in rows {
            self.write_row(RowChange { key, value: Some(value) });
        }
        self
    }

    /// The rows of a kind. Empty for labels, holds and rates, which are in their [`Queue`].
    #[must_use]
    pub fn rows(&self, kind: RowKind) -> &RowTable {
        self.opaque_rows.rows(kind)
    }

    /// The memory that [`Self::rows`] takes, in bytes.
    #[must_use]
    pub fn rows_memory_bytes(&self, kind: RowKind) -> u64 {
        self.opaque_rows.memory_bytes_of(kind)
    }

    pub(super) fn change_rows(&mut self, changes: Vec<RowChange>) -> Outcome {
        for change in changes {
            self.opaque_rows.mark_dirty(change.key.clone());
            self.write_row(change);
        }
        Outcome::RowsChanged
    }

    /// Moves the rows that changed since the last call into `records`.
    pub(super) fn take_dirty_rows(&mut self, records: &mut DirtyRecords) {
        for key in self.opaque_rows.take_dirty() {
            let value = if let Some(id) = key.labelled_queue() {
                self.queues.get(&id).and_then(|queue| queue.record().labels.to_row())
            } else if let Some((id, row)) = key.hold_row() {
                self.queues.get(&id).and_then(|queue| queue.hold_row(row)).map(Bytes::from)
            } else {
                self.rows(key.kind).get(&key.name).cloned()
            };
            records.opaque_rows.insert(key, value);
        }
    }

    fn write_row(&mut self, change: RowChange) {
        if let Some(id) = change.key.labelled_queue() {
            self.set_labels(id, change.value.as_deref());
        } else if let Some((id, row)) = change.key.hold_row() {
            self.change_holds(id, |queue| {
                queue.restore_hold_row(row, change.value.as_deref());
                Vec::new()
            });
        } else {
            self.opaque_rows.apply(change);
        }
    }

    fn set_labels(&mut self, id: QueueId, row: Option<&[u8]>) {
        let Some(queue) = self.queues.get_mut(&id) else { return };
        queue.set_labels(row.and_then(Labels::from_row).unwrap_or_default());
        self.recount(id);
    }
}
