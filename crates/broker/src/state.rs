//! The replica, and what the leader derives from every change to it: accounts, statistics, the consumers' credit and
//! wake-ups.
//!
//! Features own the rest of their state. They learn of each other's commands through [`Waits`].
//!
//! Invariant: the broker changes the engine only through [`State::apply`]. The sleep of lanes is no
//! replicated state.

use bbq_engine::{Effects, Engine, Outcome, Queue};
use bbq_raft::PeerDiskSpace;
use bbq_raft::replica::Replica;
use bbq_store::{DiskSpace, Store};
use bbq_types::{
    Change, CircuitState, Command, Excess, Lane, LeaseOwnerId, Overflow, QueueId, QueueName,
    RETAINED_BYTES_MAX, Timestamp, TopicName,
};

use super::accounts::{Account, Accounts, Disk, Exceeded, Item, Pool};
use super::batch::Batch;
use super::dispatch::consumers::Consumers;
use super::error::BrokerError;
use super::jobs::watchers::Watchers;
use super::settings::BrokerSettings;
use super::stats::activity::{Activity, Statistics};
use super::stats::latency::Latencies;
use super::stats::recent::{QueueEvent, RecentEvent, RecentEvents, RecentPast};
use super::stats::removals::{RemovalLog, RemovalReason};
use super::waits::{Waits, Wake, Work};
use crate::call::{IfMissing, Precondition};
use crate::stats::queue_view::{HoldCounts, QueueView};

/// The state that the coordinator's components share.
pub(crate) struct State {
    replica: Replica,
    settings: BrokerSettings,
    waits: Waits,
    accounts: Accounts,
    statistics: Statistics,
    latencies: Latencies,
    removals: RemovalLog,
    recent: RecentEvents,
    watchers: Watchers,
    consumers: Consumers,
    /// The amounts that DROP_OLDEST queues have stored since the trimmer last looked.
    inflow: Vec<(QueueId, Excess)>,
    peer_disk_space: PeerDiskSpace,
    /// The free bytes that a majority of the voters has. `None` on a standalone server, or while unknown.
    quorum_disk_free: Option<u64>,
}

impl State {
    pub(crate) fn new(replica: Replica, settings: BrokerSettings) -> Self {
        Self {
            accounts: Accounts::new(&replica.engine, replica.store.id_usages(), &settings),
            statistics: Statistics::new(&replica.engine),
            latencies: Latencies::new(settings.queues_in_metrics),
            replica,
            settings,
            waits: Waits::default(),
            removals: RemovalLog::new(),
            recent: RecentEvents::default(),
            watchers: Watchers::default(),
            consumers: Consumers::default(),
            inflow: Vec::new(),
            peer_disk_space: PeerDiskSpace::NoAlternative,
            quorum_disk_free: None,
        }
    }

    /// Adds a command to the batch's entry, applies it, and updates all derived state.
    pub(crate) fn apply(&mut self, batch: &mut Batch, command: Command) -> Outcome {
        debug_assert!(
            command.required_version() <= self.engine().version(),
            "the cluster version does not allow {command:?}"
        );
        let mut effects = Effects::default();
        let is_ack = matches!(command, Command::Ack { .. });
        let is_page_in = matches!(command, Command::PageIn(_));
        let changes_catalog = matches!(
            command,
            Command::CreateQueue { .. }
                | Command::CreateDeadLetterQueue { .. }
                | Command::UpdateQueue { .. }
                | Command::DeleteQueue { .. }
        );
        let named = Item::named_by(&command);
        let memory_before = self.engine().memory();
        let suspects_before = self.engine().leased_suspects().count();
        let outcome = batch.apply(&mut self.replica.engine, command, &mut effects);

        let changed = effects.changed_queues.iter().copied().map(Item::Queue).chain(named);
        self.accounts.update(&self.replica.engine, changed, self.consumers.len());
        self.statistics.record_effects(&effects);
        self.latencies.record_settlements(&effects.ended_leases);
        for failures in effects.failures.chunk_by(|a, b| a.queue == b.queue && a.kind == b.kind) {
            let Some(last) = failures.last() else { continue };
            self.record_event(batch.now, last.queue, last.into(), failures.len() as u64);
        }
        for &(queue, circuit) in &effects.circuit_changes {
            self.on_circuit_changed(batch.now, queue, circuit);
        }
        for &(id, sequence) in &effects.expired_graces {
            if let Some(queue) = self.replica.engine.queue(id) {
                self.removals.record_expired_grace(batch.now, &queue.record().name, sequence);
            }
        }
        for discarded in effects.discarded.chunk_by(|a, b| a == b) {
            self.record_removal(batch.now, discarded[0], RemovalReason::Discarded, discarded.len() as u64);
        }

        for &id in &effects.changed_queues {
            self.wake_queue(id);
        }
        if changes_catalog {
            self.waits.wake(Wake::Catalog);
        }
        if self.engine().leased_suspects().count() < suspects_before {
            // The worker that held the suspect may now take one from any of its queues.
            self.waits.wake(Wake::SuspectReleased);
        }
        let memory = self.engine().memory();
        // A nack can grow the total, and yet free the memory of a lease.
        if memory.total() < memory_before.total()
            || memory.queues.leased < memory_before.queues.leased
            || memory.queues.look_ahead < memory_before.queues.look_ahead
        {
            self.waits.wake(Wake::Memory);
        }

        // A page-in changes nothing that a watcher sees, and the lookup of a woken one can cause the next.
        if !is_page_in {
            self.watchers.on_changes(&effects.changes);
        }
        let settled = effects.changes.iter().filter(|change| matches!(change, Change::Settled { .. }));
        // An ack that settles a message without ending a lease has come after the lease expired.
        let has_late_ack = is_ack && effects.ended_leases.len() < settled.count();
        self.consumers.follow_leases(&self.replica.engine, batch, &effects);
        for change in &effects.changes {
            match change {
                &Change::Settled { queue, sequence, .. } if has_late_ack => {
                    self.consumers.on_late_ack(queue, sequence);
                }
                Change::Stored { queue, messages, .. } if self.drops_oldest(*queue) => {
                    // The trimmer may have to drop older messages for these.
                    let bytes = messages.iter().map(|content| u64::from(content.size())).sum();
                    self.inflow.push((*queue, Excess { messages: messages.len() as u64, bytes }));
                }
                _ => {}
            }
        }
        self.replica.store_changes(effects.changes);
        outcome
    }

    /// See [`Engine::put_lanes_to_sleep`].
    pub(crate) fn put_lanes_to_sleep(&mut self, id: QueueId, lanes: &[(Lane, Timestamp)]) {
        self.replica.engine.put_lanes_to_sleep(id, lanes);
    }

    pub(crate) fn wake_lanes(&mut self, id: QueueId, now: Timestamp) {
        self.replica.engine.wake_lanes(id, now);
    }

    fn drops_oldest(&self, id: QueueId) -> bool {
        self.engine().queue(id).is_some_and(|queue| queue.settings().overflow == Overflow::DropOldest)
    }

    /// Makes the work runnable that a change to a queue may concern. A publish to a topic can reach thousands
    /// of queues, so those that certainly have no work are left out. A deleted queue needs cleaning up.
    pub(crate) fn wake_queue(&mut self, id: QueueId) {
        let queue = self.replica.engine.queue(id);
        let kinds = [
            (Work::Dispatch, self.consumer_count(id) > 0),
            (Work::MoveDeadLetters, queue.is_none_or(|queue| queue.dead_count() > 0)),
            (Work::Expire, queue.is_none_or(Queue::may_expire)),
            (Work::PageOut, queue.is_none_or(|queue| queue.lane_count() > 0)),
        ];
        for (work, _) in kinds.into_iter().filter(|&(_, may_have_work)| may_have_work) {
            self.waits.make_runnable(work, id);
        }
        self.waits.wake(Wake::Queue(id));
    }

    pub(crate) fn has_inflow(&self) -> bool {
        !self.inflow.is_empty()
    }

    /// Takes the amounts that DROP_OLDEST queues have stored.
    pub(crate) fn take_inflow(&mut self) -> Vec<(QueueId, Excess)> {
        std::mem::take(&mut self.inflow)
    }

    /// The connected consumers. Their credit reflects every command so far.
    pub(crate) fn consumers(&self) -> &Consumers {
        &self.consumers
    }

    pub(crate) fn consumers_mut(&mut self) -> &mut Consumers {
        &mut self.consumers
    }

    /// Borrows the consumers mutably while the replica is being read.
    pub(crate) fn replica_and_consumers(&mut self) -> (&Replica, &mut Consumers) {
        (&self.replica, &mut self.consumers)
    }

    /// Schedules a dispatch for the queue of a consumer, if that is connected.
    pub(crate) fn wake_queue_of(&mut self, consumer: LeaseOwnerId) {
        if let Some(queue) = self.consumers.queue_of(consumer) {
            self.waits.make_runnable(Work::Dispatch, queue);
        }
    }

    /// The number of Subscribe streams and pending Receive calls of a queue.
    pub(crate) fn consumer_count(&self, queue: QueueId) -> u64 {
        self.consumers.ring(queue).map_or(0, |ring| ring.len() as u64)
    }

    /// The sum of [`Self::consumer_count`] over all queues.
    pub(crate) fn consumer_total(&self) -> u64 {
        self.consumers.len() as u64
    }

    pub(crate) fn watchers(&self) -> &Watchers {
        &self.watchers
    }

    pub(crate) fn watchers_mut(&mut self) -> &mut Watchers {
        &mut self.watchers
    }

    /// Charges the namespaces for what the index of ids holds after a checkpoint.
    pub(crate) fn follow_id_usages(&mut self) {
        self.accounts.set_id_usages(&self.replica.engine, self.replica.store.id_usages());
    }

    pub(crate) fn waits(&self) -> &Waits {
        &self.waits
    }

    pub(crate) fn waits_mut(&mut self) -> &mut Waits {
        &mut self.waits
    }

    fn on_circuit_changed(&mut self, now: Timestamp, id: QueueId, circuit: CircuitState) {
        let Some(queue) = self.replica.engine.queue(id) else { return };
        self.statistics.activity_mut(id).circuit_openings += u64::from(circuit == CircuitState::Open);
        self.removals.record_circuit_change(now, &queue.record().name, circuit);
    }

    /// Counts and logs that `messages` were removed from a queue without an ack.
    pub(crate) fn record_removal(
        &mut self,
        now: Timestamp,
        id: QueueId,
        reason: RemovalReason,
        messages: u64,
    ) {
        if messages > 0
            && let Some(queue) = self.replica.engine.queue(id)
        {
            let dropped = &mut self.statistics.activity_mut(id).dropped;
            self.removals.record(now, &queue.record().name, dropped, reason, messages);
            self.record_event(now, id, QueueEvent::Removed(reason), messages);
        }
    }

    /// Remembers for `explain` that an event has happened `count` times.
    pub(crate) fn record_event(&mut self, now: Timestamp, id: QueueId, last: QueueEvent, count: u64) {
        if count > 0 {
            let acked = self.statistics.activity(id).acked;
            self.recent.record(id, RecentEvent { count, last, last_at: now, acked });
        }
    }

    pub(crate) fn recent_past(&self, id: QueueId, now: Timestamp) -> RecentPast {
        self.recent.of_queue(id, self.statistics.activity(id).acked, now)
    }

    /// Counts and logs that `messages` matched no binding of `topic`.
    pub(crate) fn record_unroutable(&mut self, now: Timestamp, topic: &TopicName, messages: u64) {
        if messages > 0 {
            self.removals.record_unroutable(now, topic, messages);
        }
    }

    /// Fails with the error of the first precondition that does not hold.
    pub(crate) fn check_preconditions(&self, preconditions: &[Precondition]) -> Result<(), BrokerError> {
        let fails = |precondition: &&Precondition| match self.engine().queue_by_name(&precondition.queue) {
            Some(queue) => queue.record().origin != precondition.origin,
            None => precondition.if_missing == IfMissing::Fail,
        };
        preconditions.iter().find(fails).map_or(Ok(()), |failed| Err(failed.error.clone()))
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

    pub(crate) fn queue_by_name(&self, name: &QueueName) -> Result<&Queue, BrokerError> {
        self.engine().queue_by_name(name).ok_or_else(|| BrokerError::NoQueue(name.clone()))
    }

    pub(crate) fn queue_id(&self, name: &QueueName) -> Result<QueueId, BrokerError> {
        self.queue_by_name(name).map(|queue| queue.record().id)
    }

    pub(crate) fn queue_view(&self, queue: &Queue) -> QueueView {
        let id = queue.record().id;
        let consumers = self.consumer_count(id);
        let activity = self.statistics.activity(id);
        QueueView {
            record: queue.record().clone(),
            depth: queue.depth(),
            footprint: queue.footprint(),
            consumers,
            activity,
            is_dead_letter_queue: self.engine().is_dead_letter_queue(queue),
            waiting_keys: queue.own_lane_count() as u64,
            holds: HoldCounts::of(queue, self.engine().record().now),
            has_damage: self.store().has_damage_in(queue.record().id),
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

    pub(crate) fn latencies(&self) -> &Latencies {
        &self.latencies
    }

    /// Borrows the histograms mutably while the engine is being read.
    pub(crate) fn engine_and_latencies(&mut self) -> (&Engine, &mut Latencies) {
        (&self.replica.engine, &mut self.latencies)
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
