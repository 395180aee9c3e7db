//! The replica, and the leader-only bookkeeping that is derived from its changes.
//!
//! Invariant: the broker changes the engine only through [`State::apply`]. That method appends the command to
//! the log entry, and reports its effects to the store and to the derived state ([`Consumers`], [`Schedule`],
//! [`Accounts`]), so none of them can become inconsistent with the engine.

use bbq_engine::{Effects, Engine, Outcome, PAGE_RECORD_BYTES, Queue};
use bbq_raft::PeerDiskSpace;
use bbq_raft::replica::Replica;
use bbq_store::{DiskSpace, Lookup, Store};
use bbq_types::{
    Change, CircuitState, Command, DeliveryStatus, QueueId, QueueName, RETAINED_BYTES_MAX, Sequence,
    SubQueueId, Timestamp, TopicName,
};

use super::accounts::{Account, Accounts, Capacity, Disk, Exceeded, Item, Pool};
use super::activity::{Activity, Statistics};
use super::batch::Batch;
use super::cron::CronIndex;
use super::dispatch::RemainingCapacity;
use super::dispatch::consumers::Consumers;
use super::error::{BrokerError, Stopped};
use super::events::{ReadKind, ReadResult};
use super::maintenance::stalled::StalledQueues;
use super::overflow::PendingDrops;
use super::paging::{self, Pins};
use super::removals::{RemovalLog, RemovalReason};
use super::schedule::Schedule;
use super::settings::BrokerSettings;
use super::types::{IfMissing, Precondition, QueueView};

/// The state that the [`Coordinator`](super::coordinator::Coordinator)'s components share.
pub(crate) struct State {
    replica: Replica,
    settings: BrokerSettings,
    consumers: Consumers,
    schedule: Schedule,
    accounts: Accounts,
    statistics: Statistics,
    removals: RemovalLog,
    pending_drops: PendingDrops,
    pins: Pins,
    stalled: StalledQueues,
    cron: CronIndex,
    peer_disk_space: PeerDiskSpace,
    /// The free bytes that a majority of the voters has. `None` on a standalone server, or while unknown.
    quorum_disk_free: Option<u64>,
}

impl State {
    pub(crate) fn new(replica: Replica, settings: BrokerSettings) -> Self {
        Self {
            accounts: Accounts::new(&replica.engine, &settings),
            statistics: Statistics::new(&replica.engine),
            replica,
            settings,
            consumers: Consumers::default(),
            schedule: Schedule::default(),
            removals: RemovalLog::new(),
            pending_drops: PendingDrops::default(),
            pins: Pins::default(),
            stalled: StalledQueues::default(),
            cron: CronIndex::default(),
            peer_disk_space: PeerDiskSpace::NoAlternative,
            quorum_disk_free: None,
        }
    }

    /// Adds a command to the batch's entry, applies it, and updates all derived state.
    pub(crate) fn apply(&mut self, batch: &mut Batch, command: Command) -> Outcome {
        let mut effects = Effects::default();
        let is_ack = matches!(command, Command::Ack { .. });
        let memory_before = self.engine().memory();
        let named = Item::named_by(&command);
        let outcome = batch.apply(&mut self.replica.engine, command, &mut effects);
        self.consumers
            .on_leases_restored(&effects.restored_leases, |queue| self.schedule.schedule_dispatch(queue));
        self.consumers
            .on_leases_ended(batch, &effects.ended_leases, |queue| self.schedule.schedule_dispatch(queue));
        let changed = effects.changed_queues.iter().copied().map(Item::Queue).chain(named);
        self.accounts.update(&self.replica.engine, changed, self.consumers.len());
        self.statistics.record_effects(&effects);
        for change in &effects.changes {
            if is_ack
                && let Change::Settled { queue, sequence, .. } = change
                && self.consumers.on_ack(*queue, *sequence)
            {
                self.schedule.schedule_dispatch(*queue);
            }
            self.schedule_work_for(change);
            self.track_limits(change);
        }
        effects.queues_with_ended_delays.iter().for_each(|&queue| self.schedule.schedule_dispatch(queue));
        effects
            .circuit_changes
            .iter()
            .for_each(|&(queue, circuit)| self.on_circuit_changed(batch.now, queue, circuit));
        let memory = self.engine().memory();
        // A nack can grow the total, and yet free the memory of a lease.
        if memory.total() < memory_before.total()
            || memory.queues.leased < memory_before.queues.leased
            || memory.queues.look_ahead < memory_before.queues.look_ahead
        {
            self.schedule.on_memory_freed();
        }
        for discarded in effects.discarded.chunk_by(|a, b| a == b) {
            self.record_removal(batch.now, discarded[0], RemovalReason::Discarded, discarded.len() as u64);
        }
        self.replica.store_changes(effects.changes);
        outcome
    }

    fn on_circuit_changed(&mut self, now: Timestamp, id: QueueId, circuit: CircuitState) {
        let Some(queue) = self.replica.engine.queue(id) else { return };
        self.statistics.activity_mut(id).circuit_openings += u64::from(circuit == CircuitState::Open);
        self.removals.record_circuit_change(now, &queue.record().name, circuit);
    }

    pub(crate) fn cron(&self) -> &CronIndex {
        &self.cron
    }

    pub(crate) fn cron_mut(&mut self) -> &mut CronIndex {
        &mut self.cron
    }

    /// Pages out those of `sequences` that no waiting call has pinned.
    pub(crate) fn page_out(&mut self, batch: &mut Batch, queue: QueueId, mut sequences: Vec<Sequence>) {
        sequences.retain(|&sequence| !self.pins.contains(queue, sequence));
        if !sequences.is_empty() {
            self.apply(batch, Command::PageOut { queue, sequences });
        }
    }

    /// Counts and logs that `messages` were removed from a queue without an ack.
    pub(crate) fn record_removal(
        &mut self,
        now: Timestamp,
        id: QueueId,
        reason: RemovalReason,
        messages: u64,
    ) {
        if let Some(queue) = self.replica.engine.queue(id).filter(|_| messages > 0) {
            let dropped = &mut self.statistics.activity_mut(id).dropped;
            self.removals.record(now, &queue.record().name, dropped, reason, messages);
        }
    }

    /// Counts and logs that `messages` matched no binding of `topic`.
    pub(crate) fn record_unroutable(
        &mut self,
        now: Timestamp,
        topic: &TopicName,
        key: &bbq_types::RoutingKey,
        messages: u64,
    ) {
        if messages > 0 {
            self.removals.record_unroutable(now, topic, key, messages);
        }
    }

    /// Schedules the trim of a queue that has grown, and the moves that wait for a queue that has shrunk.
    fn track_limits(&mut self, change: &Change) {
        match change {
            Change::Stored { queue, messages, .. } => {
                if let Some(queue) = self.replica.engine.queue(*queue) {
                    self.pending_drops.on_stored(queue, messages);
                }
            }
            Change::Tracked { delivery_state, .. } if delivery_state.status != DeliveryStatus::Deleted => {}
            Change::Tracked { queue, .. }
            | Change::Settled { queue, .. }
            | Change::Purged { queue, .. }
            | Change::Deleted { queue } => {
                for source in self.stalled.take_awaiting_room(*queue) {
                    self.schedule.schedule_dead_lettering(source);
                }
            }
            Change::PagedOut { .. } | Change::PageUpdated { .. } | Change::DeduplicationIdAdded { .. } => {}
        }
    }

    /// Schedules the work that a change makes possible.
    fn schedule_work_for(&mut self, change: &Change) {
        match change {
            Change::Tracked { delivery_state, .. }
                if delivery_state.lease().is_some()
                    || matches!(delivery_state.status, DeliveryStatus::Blocked) => {}
            Change::Tracked { queue, delivery_state, .. } if delivery_state.is_dead() => {
                self.schedule.schedule_dead_lettering(*queue);
                self.on_message_removed_or_dead(*queue);
            }
            Change::Tracked { queue, .. } => {
                self.schedule.schedule_dispatch(*queue);
                self.schedule.on_pageable_changed(*queue);
            }
            Change::PageUpdated { queue, .. } => self.schedule.schedule_dispatch(*queue),
            Change::Stored { queue, .. } => {
                // A publish to a topic can reach thousands of queues that have nothing to dispatch.
                let may_expire = || self.engine().queue(*queue).is_some_and(Queue::may_expire);
                if self.consumers.count(*queue) > 0 || may_expire() {
                    self.schedule.schedule_dispatch(*queue);
                }
            }
            Change::Settled { queue, .. } => self.on_message_removed_or_dead(*queue),
            Change::Deleted { queue } => {
                self.on_message_removed_or_dead(*queue);
                self.schedule.on_pageable_changed(*queue);
            }
            Change::Purged { .. } | Change::PagedOut { .. } | Change::DeduplicationIdAdded { .. } => {}
        }
    }

    /// Handles a message that was removed or marked dead. That may allow the next delivery in a parked or
    /// ordered queue, in one with flow control, or if it was the last lease of a single active consumer
    /// from before a restart.
    fn on_message_removed_or_dead(&mut self, queue: QueueId) {
        let was_parked = self.schedule.on_tracked_capacity_freed(queue);
        let may_have_waited = |queue: &Queue| {
            queue.is_ordered()
                || queue.settings().single_active_consumer
                || queue.settings().has_flow_control()
        };
        if was_parked || self.engine().queue(queue).is_some_and(may_have_waited) {
            self.schedule.schedule_dispatch(queue);
        }
    }

    /// Builds the derived state for the queues that exist when the broker starts.
    pub(crate) fn build_derived_state(&mut self) {
        for queue in self.replica.engine.queues() {
            let id = queue.record().id;
            if queue.dead().next().is_some() {
                self.schedule.schedule_dead_lettering(id);
            }
            if queue.may_expire() {
                self.schedule.schedule_dispatch(id);
            }
        }
    }

    /// Reschedules a queue that serves one consumer at a time, after a consumer got messages or left.
    pub(crate) fn reschedule_if_single_consumer(&mut self, id: QueueId) {
        let is_exclusive = |queue: &Queue| queue.is_fifo() || queue.settings().single_active_consumer;
        if self.engine().queue(id).is_some_and(is_exclusive) {
            self.schedule.schedule_dispatch(id);
        }
    }

    /// After a queue was created, updated or deleted, retries the dead letters that could not move.
    pub(crate) fn retry_stalled_dead_letters(&mut self) {
        self.stalled.queues().for_each(|queue| self.schedule.schedule_dead_lettering(queue));
    }

    pub(crate) fn retry_dead_letters_awaiting_memory(&mut self) {
        self.stalled.awaiting_memory().for_each(|queue| self.schedule.schedule_dead_lettering(queue));
    }

    pub(crate) fn retry_dead_letters_awaiting_disk_share(&mut self) {
        self.stalled.awaiting_disk_share().for_each(|queue| self.schedule.schedule_dead_lettering(queue));
    }

    /// Fails with the error of the first precondition that does not hold.
    pub(crate) fn check_preconditions(&self, preconditions: &[Precondition]) -> Result<(), BrokerError> {
        let fails = |precondition: &&Precondition| match self.engine().queue_by_name(&precondition.queue) {
            Some(queue) => queue.record().origin != precondition.origin,
            None => precondition.if_missing == IfMissing::Fail,
        };
        preconditions.iter().find(fails).map_or(Ok(()), |failed| Err(failed.error.clone()))
    }

    /// How many more of a queue's messages may be leased or blocked.
    pub(crate) fn remaining_capacity(&self, id: QueueId) -> RemainingCapacity {
        let Capacity { leases, look_ahead } = self.accounts.capacity(id);
        let has_room = self.accounts.remaining(id, Pool::Pages) >= PAGE_RECORD_BYTES;
        RemainingCapacity {
            tracked_messages: leases,
            blocked_messages: look_ahead,
            backlog_messages: if has_room { paging::room_in_messages(self) } else { 0 },
        }
    }

    /// Checks that `namespace` may use `bytes` more of `pool`.
    pub(crate) fn check_memory(&self, namespace: &str, pool: Pool, bytes: u64) -> Result<(), Exceeded> {
        self.accounts.check(namespace, &Account::of_memory(pool, bytes).into(), self.disk())
    }

    /// Logs how much memory retained results may take, if that has changed.
    pub(crate) fn limit_retained_results(&mut self, batch: &mut Batch) {
        let bytes = self.accounts.retained_results_limit();
        if bytes != self.engine().record().retained_bytes_max.unwrap_or(RETAINED_BYTES_MAX) {
            self.apply(batch, Command::LimitRetainedResults { bytes });
        }
    }

    /// Parks a queue that has used up its share of tracked messages.
    pub(crate) fn park_at_tracked_limit(&mut self, id: QueueId, now: Timestamp) {
        let Some(queue) = self.replica.engine.queue(id) else { return };
        if self.schedule.park_at_tracked_limit(id, now) {
            tracing::warn!(
                queue = %queue.record().name,
                messages = queue.tracked_count(),
                leased = queue.depth().leased,
                state_bytes = self.engine().memory_bytes(),
                limit = self.settings.state_bytes,
                "delivery is paused: the queue's namespace has used up its share of the memory for leased \
                 messages; settle some, or raise `memory`"
            );
        }
    }

    /// Parks a queue that has used up its share of blocked messages.
    pub(crate) fn park_at_blocked_limit(&mut self, id: QueueId, now: Timestamp) {
        let Some(queue) = self.replica.engine.queue(id) else { return };
        if self.schedule.park_at_blocked_limit(id, now) {
            tracing::warn!(
                queue = %queue.record().name,
                messages = queue.blocked_count(),
                state_bytes = self.engine().memory_bytes(),
                limit = self.settings.state_bytes,
                "busy or failing ordering keys are stalling this queue: its namespace has used up its share of \
                 the memory for blocked messages and retries; settle or delete some, or raise `memory`"
            );
        }
    }

    /// Schedules the parked queues that have capacity again.
    pub(crate) fn schedule_parked_with_capacity(&mut self) {
        let Self { schedule, accounts, .. } = self;
        schedule.schedule_parked_with_capacity(
            |id| accounts.capacity(id).leases > 0,
            |id| accounts.capacity(id).look_ahead > 0,
        );
    }

    /// Fails if this node or its cluster has too little disk space for more data.
    pub(crate) fn check_disk_space(&self) -> Result<(), BrokerError> {
        match (self.store().disk_space(), self.peer_disk_space) {
            (_, PeerDiskSpace::Exhausted) => Err(BrokerError::ClusterFull),
            // Leadership is about to move to a node with more space, so the caller should retry.
            (DiskSpace::Low { .. }, PeerDiskSpace::Available) => Err(BrokerError::StoreBehind),
            (DiskSpace::Low { free, needed }, _) => Err(BrokerError::DiskLow { free, needed }),
            // While a disk check is pending, calls that were already admitted use the reserved disk space.
            (DiskSpace::Enough | DiskSpace::Unknown, _) => Ok(()),
        }
    }

    /// The disk that the namespaces share. If only the leader's disk is small, it does not count: another
    /// node takes over when it is low.
    pub(crate) fn disk(&self) -> Disk {
        let store = self.store();
        let reserve = self.store().options().reserve_bytes;
        let quorum_headroom = self.quorum_disk_free.map(|free| free.saturating_sub(reserve));
        Disk {
            headroom: quorum_headroom.unwrap_or_else(|| store.disk_headroom_bytes()),
            stored: store.disk_used_bytes().unwrap_or(u64::MAX).saturating_add(store.memtable_bytes()),
            reserve,
        }
    }

    /// Fails if a disk read returned an error, or if a ready message is neither on disk nor in memory. In the
    /// second case, a message whose publish was confirmed has been lost, and continuing would hide the loss.
    pub(crate) fn verify_read(&self, read: &ReadResult) -> Result<(), Stopped> {
        let ReadResult { queue: id, sub_queue, first, kind, messages } = read;
        let messages = messages.as_ref().map_err(Stopped::clone)?;
        let is_found = match kind {
            ReadKind::Tracked => messages.first().is_some_and(|message| message.sequence == *first),
            ReadKind::Untracked => !messages.is_empty(),
        };
        let is_still_ready = self.replica.engine.queue(*id).is_some_and(|queue| match kind {
            ReadKind::Tracked => queue.is_ready(*sub_queue, *first),
            ReadKind::Untracked => queue.is_untracked(*sub_queue, *first),
        });
        if !is_found
            && is_still_ready
            && matches!(self.replica.store.lookup(SubQueueId::new(*id, *sub_queue), *first), Lookup::Cold)
        {
            return Err(Stopped::missing_message(*id, *first));
        }
        Ok(())
    }

    pub(crate) fn queue_by_name(&self, name: &QueueName) -> Result<&Queue, BrokerError> {
        self.engine().queue_by_name(name).ok_or_else(|| BrokerError::NoQueue(name.clone()))
    }

    pub(crate) fn queue_id(&self, name: &QueueName) -> Result<QueueId, BrokerError> {
        self.queue_by_name(name).map(|queue| queue.record().id)
    }

    pub(crate) fn queue_view(&self, queue: &Queue) -> QueueView {
        let id = queue.record().id;
        let consumers = self.consumers.count(id);
        let activity = self.statistics.activity(id);
        QueueView {
            record: queue.record().clone(),
            depth: queue.depth(),
            footprint: queue.footprint(),
            consumers,
            activity,
            is_dead_letter_queue: self.engine().is_dead_letter_queue(queue),
            waiting_keys: queue.backlog_count() as u64,
        }
    }

    pub(crate) fn set_peer_disk_space(&mut self, peer_disk_space: PeerDiskSpace, quorum_free: Option<u64>) {
        self.peer_disk_space = peer_disk_space;
        self.quorum_disk_free = quorum_free;
    }

    pub(crate) fn replica(&self) -> &Replica {
        &self.replica
    }

    pub(crate) fn engine(&self) -> &Engine {
        &self.replica.engine
    }

    pub(crate) fn store(&self) -> &Store {
        &self.replica.store
    }

    pub(crate) fn settings(&self) -> &BrokerSettings {
        &self.settings
    }

    pub(crate) fn consumers(&self) -> &Consumers {
        &self.consumers
    }

    pub(crate) fn schedule(&self) -> &Schedule {
        &self.schedule
    }

    pub(crate) fn accounts(&self) -> &Accounts {
        &self.accounts
    }

    /// Puts reloaded quotas into effect, and returns whether there were any.
    pub(crate) fn follow_quota_reload(&mut self) -> bool {
        self.accounts.follow_quota_reload()
    }

    pub(crate) fn statistics(&self) -> &Statistics {
        &self.statistics
    }

    pub(crate) fn pending_drops(&self) -> &PendingDrops {
        &self.pending_drops
    }

    pub(crate) fn pending_drops_mut(&mut self) -> &mut PendingDrops {
        &mut self.pending_drops
    }

    pub(crate) fn pins_mut(&mut self) -> &mut Pins {
        &mut self.pins
    }

    pub(crate) fn stalled(&self) -> &StalledQueues {
        &self.stalled
    }

    pub(crate) fn stalled_mut(&mut self) -> &mut StalledQueues {
        &mut self.stalled
    }

    pub(crate) fn removals(&self) -> &RemovalLog {
        &self.removals
    }

    pub(crate) fn removals_mut(&mut self) -> &mut RemovalLog {
        &mut self.removals
    }

    pub(crate) fn peer_disk_space(&self) -> PeerDiskSpace {
        self.peer_disk_space
    }

    pub(crate) fn schedule_mut(&mut self) -> &mut Schedule {
        &mut self.schedule
    }

    pub(crate) fn consumers_mut(&mut self) -> &mut Consumers {
        &mut self.consumers
    }

    /// Borrows the consumers mutably while the replica is being read.
    pub(crate) fn replica_and_consumers(&mut self) -> (&Replica, &mut Consumers) {
        (&self.replica, &mut self.consumers)
    }

    /// Borrows the statistics mutably while the engine is being read.
    pub(crate) fn engine_and_statistics(&mut self) -> (&Engine, &mut Statistics) {
        (&self.replica.engine, &mut self.statistics)
    }

    pub(crate) fn activity_mut(&mut self, queue: QueueId) -> &mut Activity {
        self.statistics.activity_mut(queue)
    }

    /// Gives mutable access to the replica, for the Raft driver and the store's own operations. Commands must
    /// go through [`apply`](Self::apply).
    pub(crate) fn replica_mut(&mut self) -> &mut Replica {
        &mut self.replica
    }

    pub(crate) fn into_replica(self) -> Replica {
        self.replica
    }
}
