//! Checks all invariants of an engine. Tests call it after every command.
//!
//! It rebuilds each index from the leases and compares it with the one that was kept up to date.

use std::collections::{BTreeMap, BTreeSet};

use bbq_types::DeliveryStatus;

use super::holders::LeaseOwners;
use super::timer::Timers;
use super::{Engine, Queue};

impl Engine {
    /// Checks every invariant; costs as much as is in flight.
    ///
    /// # Panics
    /// If one does not hold: the engine has a bug, or was restored from records that never were one state.
    pub fn verify(&self) {
        let mut timers = Timers::default();
        let mut holders = LeaseOwners::default();
        let mut sources = BTreeMap::<_, BTreeSet<_>>::new();
        for (&id, queue) in &self.queues {
            let record = queue.record();
            assert_eq!(record.id, id, "a queue knows its id");
            assert_eq!(self.names.get(&record.name), Some(&id), "a queue is found by its name");
            assert!(id < self.record.next_queue, "{id:?} would be given again");
            queue.verify();
            if let Some(dead) = &record.settings.dead_letter_queue {
                sources.entry(dead.clone()).or_default().insert(id);
            }
            assert_eq!(
                self.find_cycle(&record.name, &record.settings),
                None,
                "dead-letter queues in a circle"
            );
            for (&sequence, delivery_state) in queue.tracked() {
                assert!(
                    delivery_state.epoch <= self.record.epoch,
                    "{sequence} was leased in an epoch to come"
                );
                if let DeliveryStatus::Delayed { until } = delivery_state.status {
                    timers.insert(until, id, sequence);
                }
                let Some(lease) = delivery_state.lease() else { continue };
                assert!(lease.epoch >= delivery_state.epoch, "a lease is that of the latest attempt");
                assert!(lease.granted_at <= self.record.now, "{sequence} was leased in times to come");
                timers.insert(lease.deadline, id, sequence);
                holders.insert(lease, id, sequence);
            }
        }
        self.topics.verify(&self.queues);
        self.transactions.verify();
        self.producers.verify();
        let remembered = self.queues.values().map(|queue| queue.deduplication.len()).sum::<usize>();
        assert_eq!(self.deduplication_ids, remembered, "remembered ids are counted");
        for queue in self.queues.values() {
            let postponed =
                queue.tracked().filter(|(_, delivery_state)| delivery_state.sub_queue.is_delayed()).count();
            assert_eq!(queue.scheduled_count(), postponed, "what was published with a delay is counted");
        }
        let noted = self.queues.iter().filter_map(|(&id, queue)| Some((queue.deduplication.noted?, id)));
        assert_eq!(self.prune_schedule, noted.collect(), "a queue that remembers ids is noted");
        let postponed = self.queues.values().map(Queue::scheduled_count).sum::<usize>();
        assert_eq!(self.scheduled, postponed, "what was published with a delay is counted");
        let blocked = self.queues.values().map(Queue::blocked_count).sum::<u64>();
        assert_eq!(self.blocked, blocked, "blocked messages are counted");
        let tracked = self.queues.values().map(Queue::tracked_count).sum::<usize>();
        assert_eq!(self.tracked, tracked, "tracked messages are counted");
        assert_eq!(self.names.len(), self.queues.len(), "a name is that of a queue");
        assert_eq!(self.timers, timers, "a timer stands if and only if its message is leased or delayed");
        let is_there = |id| self.queues.contains_key(&id);
        assert_eq!(
            self.holders.all(is_there),
            holders.all(is_there),
            "a holder is known if and only if it holds something"
        );
        assert_eq!(
            self.dead_letter_sources, sources,
            "a queue is known by the dead-letter queue that it names"
        );
        assert!(self.dirty.iter().all(|id| self.queues.contains_key(id)), "only queues that live are dirty");
    }
}
