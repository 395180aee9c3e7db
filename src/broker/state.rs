//! The core: all parts of the leader share it. Commands reach the engine only through it.
//!
//! A command goes into the entry, the engine carries it out, and whoever that concerns is noted: consumers whose credit comes back, queues to
//! dispatch, messages that died, callers that have more or less than before, what the store must keep.

use std::collections::BTreeMap;

use bbq_engine::{Effects, EndedLease, LeaseEnd, Outcome, Queue};
use bbq_store::{DiskSpace, Lookup};
use bbq_types::{
    Change, Command, DeliveryStatus, LeaseOwnerId, QueueId, QueueName, ReceiptFailure, Sequence, SubQueueId,
};

use super::batch::{Batch, Outgoing};
use super::dispatch::consumers::{Consumers, DeliveryChannel, UnsentBatches};
use super::dispatch::delivery::StreamEvent;
use super::error::{BrokerError, Stopped};
use super::events::{ReadKind, ReadResult};
use super::schedule::{RoundRobin, StoppedQueues, ToDispatch};
use super::settings::BrokerSettings;
use super::types::QueueView;
use super::usage::{Activities, StatsRow, Totals};
use crate::limits::{CallerName, CallerUsage, NamespaceUsage};
use crate::raft::replica::Replica;
use crate::raft::{FEATURE_VERSION, PeerDiskSpace};

pub(crate) struct State {
    pub(crate) replica: Replica,
    pub(crate) settings: BrokerSettings,
    pub(crate) consumers: Consumers,
    pub(crate) parcels: UnsentBatches,
    pub(crate) to_dispatch: ToDispatch,
    pub(crate) no_room: StoppedQueues,
    /// Queues with dead letters to move.
    pub(crate) dead: RoundRobin,
    pub(crate) shares: CallerUsage,
    pub(crate) quotas: NamespaceUsage,
    pub(crate) census: Totals,
    pub(crate) stats: Activities,
    pub(crate) others: PeerDiskSpace,
    /// The newest entries that all nodes of the cluster can carry out.
    pub(crate) level: u32,
}

impl State {
    pub(crate) fn new(replica: Replica, settings: BrokerSettings) -> Self {
        Self {
            replica,
            quotas: NamespaceUsage::new(settings.quotas.clone()),
            settings,
            consumers: Consumers::default(),
            parcels: UnsentBatches::default(),
            to_dispatch: ToDispatch::default(),
            no_room: StoppedQueues::default(),
            dead: RoundRobin::default(),
            shares: CallerUsage::default(),
            census: Totals::default(),
            stats: Activities::default(),
            others: PeerDiskSpace::NoAlternative,
            level: FEATURE_VERSION,
        }
    }

    /// Carries out a command as part of the batch.
    pub(crate) fn act(&mut self, batch: &mut Batch, command: Command) -> Outcome {
        self.act_for(batch, &CallerName::default(), command)
    }

    /// The same for a command that publishes: what it stores with a delay or an id counts for `publisher`.
    pub(crate) fn act_for(&mut self, batch: &mut Batch, publisher: &CallerName, command: Command) -> Outcome {
        let mut effects = Effects::default();
        let is_ack = matches!(command, Command::Ack { .. });
        let blocked = self.replica.engine.blocked_count();
        let outcome = batch.act(&mut self.replica.engine, command, &mut effects);
        self.credit(batch, &effects.ended_leases);
        let (mut counted, mut in_quota) = (None, None);
        for change in &effects.changes {
            self.census.note(change.queue());
            if in_quota.replace(change.queue()) != Some(change.queue()) {
                self.quotas.refresh(&self.replica.engine, change.queue());
            }
            if !matches!(change, Change::Stored { .. }) && counted != Some(change.queue()) {
                counted = Some(change.queue());
                self.count_queue(change.queue());
            }
            self.shares.record_change(change, publisher);
            match change {
                Change::Tracked { delivery_state, .. }
                    if delivery_state.lease().is_some()
                        || matches!(delivery_state.status, DeliveryStatus::Blocked) => {}
                Change::Tracked { queue, delivery_state, .. } if delivery_state.is_dead() => {
                    self.dead.insert(*queue);
                    self.is_settled(*queue);
                }
                Change::Stored { queue, messages, .. } => {
                    self.stats.of(*queue).published += messages.len() as u64;
                    // A publish to a topic may go to thousands of queues that nobody consumes from.
                    let expires = || self.replica.engine.queue(*queue).is_some_and(Queue::may_expire);
                    if self.consumers.of_queue(*queue).is_some() || expires() {
                        self.to_dispatch.insert(*queue);
                    }
                }
                Change::Tracked { queue, .. } => {
                    self.to_dispatch.insert(*queue);
                }
                Change::Settled { queue, sequence, .. } => {
                    if is_ack {
                        self.is_acked(*queue, *sequence);
                    }
                    self.is_settled(*queue);
                }
                Change::Deleted { queue } => self.is_settled(*queue),
                Change::Purged { .. } | Change::DeduplicationIdAdded { .. } => {}
            }
        }
        for queue in effects.pruned_queues {
            self.shares.record_pruning(&self.replica.engine, queue);
        }
        if self.replica.engine.blocked_count() < blocked {
            self.no_room.to_block.look_again();
        }
        if effects.dropped > 0 {
            metrics::counter!("bbq_messages_dropped_total").increment(effects.dropped);
        }
        self.replica.store_changes(effects.changes);
        outcome
    }

    /// Leases ended: their consumers may get others. Those that still work on the messages are told.
    fn credit(&mut self, batch: &mut Batch, ended: &[EndedLease]) {
        let mut lost: BTreeMap<LeaseOwnerId, Vec<_>> = BTreeMap::new();
        for &EndedLease { receipt, lease_owner, end, size } in ended {
            let Some(group) = self.consumers.of_queue_mut(receipt.queue) else { continue };
            match end {
                LeaseEnd::Settled => {
                    if group.dispatch.settled(lease_owner, size)
                        && let Some(consumer) = self.consumers.consumer_mut(lease_owner)
                    {
                        consumer.unsettled.settled_one();
                    }
                }
                LeaseEnd::Expired => {
                    group.dispatch.ran_out(lease_owner, (receipt.sequence, size), batch.now);
                    if let Some(consumer) = self.consumers.consumer_mut(lease_owner) {
                        consumer.unsettled.lease_ran_out();
                    }
                }
                LeaseEnd::Unstarted | LeaseEnd::Revoked | LeaseEnd::Released | LeaseEnd::Deleted => {
                    group.dispatch.freed(lease_owner, size);
                }
            }
            self.to_dispatch.insert(receipt.queue);
            let why = match end {
                LeaseEnd::Expired => ReceiptFailure::Expired,
                LeaseEnd::Revoked => ReceiptFailure::Superseded,
                LeaseEnd::Deleted => ReceiptFailure::Gone,
                LeaseEnd::Settled | LeaseEnd::Unstarted | LeaseEnd::Released => continue,
            };
            lost.entry(lease_owner).or_default().push((receipt, why));
        }
        for (lease_owner, receipts) in lost {
            if let Some(DeliveryChannel::Stream(line)) =
                self.consumers.consumer(lease_owner).map(|consumer| &consumer.line)
            {
                batch.outgoing.push(Outgoing::ToStream(line.clone(), StreamEvent::Lost(receipts)));
            }
        }
    }

    /// A message is acked. If its lease was over, its consumer is slow, not dead, and may get more.
    fn is_acked(&mut self, queue: QueueId, sequence: Sequence) {
        let lease_owner = self.consumers.of_queue_mut(queue).and_then(|group| group.dispatch.acked(sequence));
        let Some(lease_owner) = lease_owner else { return };
        if let Some(consumer) = self.consumers.consumer_mut(lease_owner) {
            consumer.unsettled.settled_one();
        }
        self.to_dispatch.insert(queue);
    }

    /// Something of a queue is done: where there is an order, or it holds its share, that makes room for the next.
    fn is_settled(&mut self, queue: QueueId) {
        self.no_room.to_track.look_again();
        if self.no_room.to_track.take(queue)
            || self.replica.engine.queue(queue).is_some_and(Queue::is_ordered)
        {
            self.to_dispatch.insert(queue);
        }
    }

    /// Notes what a queue has that counts for the caller that consumes from it.
    fn count_queue(&mut self, id: QueueId) {
        let queue = self.replica.engine.queue(id);
        let (known, blocked) =
            queue.map_or((0, 0), |queue| (crate::limits::tracked_unscheduled(queue), queue.blocked_count()));
        let caller = || self.consumers.of_queue(id).map(|group| group.caller.clone()).unwrap_or_default();
        self.shares.tracked.set(id, known, caller);
        self.shares.blocked.set(id, blocked, caller);
    }

    /// Where consumers wait for each other, one that has got something or left may have made room for the next.
    pub(crate) fn took_turns(&mut self, id: QueueId) {
        let turns = |queue: &Queue| queue.is_fifo() || queue.settings().single_active_consumer;
        if self.replica.engine.queue(id).is_some_and(turns) {
            self.to_dispatch.insert(id);
        }
    }

    /// A consumer that got nothing more, because too much of it was unsent, has sent something.
    pub(crate) fn is_taken(&mut self, lease_owner: LeaseOwnerId) {
        if let Some(queue) = self.consumers.consumer(lease_owner).map(|consumer| consumer.queue)
            && let Some(group) = self.consumers.of_queue_mut(queue)
        {
            group.dispatch.again(lease_owner);
            self.to_dispatch.insert(queue);
        }
    }

    /// Stops if what was to be read is not there, or could not be read.
    pub(crate) fn check_found(&self, loaded: &ReadResult) -> Result<(), Stopped> {
        let ReadResult { queue: id, sub_queue, first, kind, messages } = loaded;
        let messages = messages.as_ref().map_err(|error| Stopped::Store(error.clone().into()))?;
        let found = match kind {
            ReadKind::Returned => messages.first().is_some_and(|message| message.sequence == *first),
            ReadKind::Untracked => !messages.is_empty(),
        };
        let ready = self.replica.engine.queue(*id).is_some_and(|queue| match kind {
            ReadKind::Returned => queue.is_ready(*sub_queue, *first),
            ReadKind::Untracked => queue.is_untracked(*sub_queue, *first),
        });
        if !found
            && ready
            && matches!(self.replica.store.lookup(SubQueueId::new(*id, *sub_queue), *first), Lookup::Cold)
        {
            return Err(Stopped::Store(
                format!("message {first} of queue {} is in no state file", id.0).into(),
            ));
        }
        Ok(())
    }

    pub(crate) fn named(&self, name: &QueueName) -> Result<&Queue, BrokerError> {
        self.replica.engine.queue_by_name(name).ok_or_else(|| BrokerError::NoQueue(name.clone()))
    }

    pub(crate) fn id(&self, name: &QueueName) -> Result<QueueId, BrokerError> {
        self.named(name).map(|queue| queue.record().id)
    }

    pub(crate) fn view(&self, queue: &Queue) -> QueueView {
        let id = queue.record().id;
        let consumers = self.consumers.of_queue(id).map_or(0, |group| group.dispatch.len() as u64);
        QueueView { record: queue.record().clone(), depth: queue.depth(), consumers }
    }

    pub(crate) fn stats_of(&self, queue: &Queue) -> StatsRow {
        self.stats.row(queue, &self.replica.store, &self.consumers)
    }

    /// Refuses what takes more room on a disk that has none to give.
    pub(crate) fn has_disk(&self) -> Result<(), BrokerError> {
        match self.replica.store.disk_space() {
            _ if self.others == PeerDiskSpace::Exhausted => Err(BrokerError::ClusterFull),
            // It takes over in a moment.
            DiskSpace::Low { .. } if self.others == PeerDiskSpace::Available => Err(BrokerError::Behind),
            DiskSpace::Low { free, needed } => Err(BrokerError::DiskLow { free, needed }),
            // Calls that waited for the next disk check use the reserve.
            DiskSpace::Enough | DiskSpace::Unknown => Ok(()),
        }
    }

    /// The server ends a consumer's stream or call, and says why. What it held has not gone back yet.
    pub(crate) fn end_consumer(&mut self, batch: &mut Batch, lease_owner: LeaseOwnerId, why: BrokerError) {
        self.parcels.end(lease_owner);
        match self.consumers.leave(lease_owner).map(|consumer| consumer.line) {
            Some(DeliveryChannel::Stream(line)) => {
                batch.outgoing.push(Outgoing::ToStream(line, StreamEvent::End(why)));
            }
            Some(DeliveryChannel::Receive { reply }) => {
                batch.outgoing.push(Outgoing::answer(reply, Err(why)));
            }
            None => {}
        }
    }

    /// Dead letters that wait for this queue, or in it, may go now.
    pub(crate) fn dead_letters_may_go(&mut self, name: &QueueName) {
        let waiting = self.replica.engine.dead_letter_sources(name).map(|queue| queue.record().id);
        let own = self.replica.engine.queue_by_name(name).map(|queue| queue.record().id);
        self.dead.extend(waiting.chain(own));
    }
}
