//! Idempotent producers: retains the results of their requests, so that a retried publish is stored once.
//!
//! A producer's *owner* is the caller that publishes through it, identified by token name. Each owner has a
//! *fair share* of the memory: it may not hold more than remains free.
//!
//! Invariants:
//! - A request is applied only if it certainly was not applied before. A rejected request is not recorded.
//! - An owner that exceeds its share evicts only its own requests, starting with those of its least
//!   recently seen producer.
//! - One command evicts or prunes a bounded number of entries.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use bbq_types::{
    CompletedRequest, DirtyRecords, FairShare, Millis, PRODUCER_BYTES, PRODUCER_RETENTION, Producer,
    ProducerId, ProducerName, ProducerRequest, PublishResult, RETAINED_BYTES_MAX, Timestamp,
};

use crate::outcome::PriorResult;

/// The usual maximum number of old requests that are evicted for one new request. Eviction continues beyond
/// this number only until it has freed as many bytes as the new request takes.
const EVICTIONS_MAX: usize = 64;
/// How many expired producers are pruned when a new one is added.
const PRUNED_PER_NEW_PRODUCER: usize = 2;
/// The bytes that each owner is guaranteed, however much others use.
const OWNER_BYTES_MIN: u64 = 64 << 10;
/// The resolution of `Producer::last_seen`. A coarse value avoids updating `eviction_order` on every request.
const LAST_SEEN_RESOLUTION: Millis = Millis::seconds(1);

/// The retained producers of all owners.
#[derive(Debug)]
pub(super) struct Producers {
    owners: BTreeMap<Arc<str>, OwnerProducers>,
    /// Bytes of memory, by owner.
    shares: FairShare<Arc<str>>,
    dirty: BTreeSet<ProducerName>,
}

/// The producers of one owner.
#[derive(Debug, Default)]
struct OwnerProducers {
    producers: HashMap<ProducerId, Producer>,
    eviction_order: BTreeSet<ProducerRank>,
    /// The total number of retained requests.
    request_count: usize,
}

/// The sort key for eviction: `(has no retained requests, last seen, id)`. Producers with retained requests
/// come first, and among them the least recently seen.
type ProducerRank = (bool, Timestamp, ProducerId);

fn eviction_rank(id: ProducerId, producer: &Producer) -> ProducerRank {
    (producer.requests.is_empty(), producer.last_seen, id)
}

impl Default for Producers {
    fn default() -> Self {
        Self::new(RETAINED_BYTES_MAX)
    }
}

impl Producers {
    /// Creates an empty table with a memory budget of `bytes`.
    pub(super) fn new(bytes: u64) -> Self {
        let shares = FairShare::new(bytes).with_minimum(OWNER_BYTES_MIN.min(bytes));
        Self { owners: BTreeMap::new(), shares, dirty: BTreeSet::new() }
    }

    /// Changes the memory budget. An owner that is now above its share evicts with its next requests.
    pub(super) fn set_limit(&mut self, bytes: u64) {
        self.shares.set_limit(bytes);
    }

    /// Returns why `request` must not be applied, or `None` if it is new.
    pub(super) fn prior_result(&self, request: &ProducerRequest) -> Option<PriorResult> {
        let ProducerRequest { producer: ProducerName { owner, id }, request_sequence, request_hash, .. } =
            request;
        let owner_producers = self.owners.get(owner)?;
        let Some(producer) = owner_producers.producers.get(id) else {
            // Refuse a new producer if its owner's share is used up and too few requests are left to evict.
            let is_full =
                owner_producers.request_count <= EVICTIONS_MAX && self.shares.remaining_for(owner) == 0;
            return is_full.then_some(PriorResult::TooManyProducers(owner_producers.producers.len()));
        };
        match producer.requests.binary_search_by_key(request_sequence, |completed| completed.request_sequence)
        {
            Ok(index) if producer.requests[index].request_hash == *request_hash => {
                Some(PriorResult::Completed(producer.requests[index].result.clone()))
            }
            Ok(_) => Some(PriorResult::IdReused),
            Err(_) if *request_sequence < producer.first_unconfirmed_sequence => {
                Some(PriorResult::SequenceTooOld)
            }
            Err(_) if *request_sequence < producer.evicted_before => Some(PriorResult::OutcomeUnknown),
            Err(_) => None,
        }
    }

    /// Records an applied request, and discards those that the producer has confirmed.
    pub(super) fn record(&mut self, request: ProducerRequest, result: PublishResult, now: Timestamp) {
        let ProducerRequest { producer: name, request_sequence, first_unconfirmed_sequence, request_hash } =
            request;
        let owner_producers = self.owners.entry(Arc::clone(&name.owner)).or_default();
        let completed = CompletedRequest { request_sequence, request_hash, result };
        let mut added_bytes = completed.bytes();
        let mut removed_bytes = 0;
        let is_new = !owner_producers.producers.contains_key(&name.id);
        let producer = owner_producers.producers.entry(name.id).or_insert_with(|| {
            added_bytes += PRODUCER_BYTES;
            Producer {
                last_seen: now,
                first_unconfirmed_sequence,
                evicted_before: 0,
                requests: Default::default(),
            }
        });
        let old_rank = eviction_rank(name.id, producer);
        producer.first_unconfirmed_sequence =
            producer.first_unconfirmed_sequence.max(first_unconfirmed_sequence);
        // The producer has received these confirms, so it will not retry their requests.
        while let Some(confirmed) = producer
            .requests
            .pop_front_if(|first| first.request_sequence < producer.first_unconfirmed_sequence)
        {
            removed_bytes += confirmed.bytes();
            owner_producers.request_count -= 1;
        }
        insert_request(producer, completed);
        owner_producers.request_count += 1;
        // A coarse `last_seen` avoids reordering `eviction_order` on every request.
        if now.since(producer.last_seen) >= LAST_SEEN_RESOLUTION {
            producer.last_seen = now;
        }
        let new_rank = eviction_rank(name.id, producer);
        if is_new || old_rank != new_rank {
            owner_producers.eviction_order.remove(&old_rank);
            owner_producers.eviction_order.insert(new_rank);
        }
        // The owner is charged the difference between the new result and the dropped ones.
        if added_bytes > removed_bytes {
            self.shares.add(Arc::clone(&name.owner), added_bytes - removed_bytes);
        } else {
            self.shares.release(&name.owner, removed_bytes - added_bytes);
        }
        self.evict(&name.owner, added_bytes);
        if is_new {
            // Prune faster than producers arrive, so that expired ones cannot accumulate.
            for _ in 0..PRUNED_PER_NEW_PRODUCER {
                self.prune_one(&name.owner, now);
            }
        }
        self.dirty.insert(name);
    }

    /// Evicts the owner's oldest requests until it is within its share. Stops early once it has evicted
    /// `EVICTIONS_MAX` requests and at least `added_bytes` bytes. Always keeps one request.
    fn evict(&mut self, owner: &Arc<str>, added_bytes: u64) {
        let mut evicted_count = 0;
        let mut freed_bytes = 0;
        while self.shares.remaining_for(owner) == 0
            && (evicted_count < EVICTIONS_MAX || freed_bytes < added_bytes)
        {
            let Some(owner_producers) = self.owners.get_mut(owner).filter(|entry| entry.request_count > 1)
            else {
                return;
            };
            let Some(&oldest @ (_, _, id)) = owner_producers.eviction_order.first() else { return };
            let Some(producer) = owner_producers.producers.get_mut(&id) else { return };
            let Some(request) = producer.requests.pop_front() else { return };
            producer.evicted_before = producer.evicted_before.max(request.request_sequence + 1);
            if producer.requests.is_empty() {
                producer.requests.shrink_to_fit();
                owner_producers.eviction_order.remove(&oldest);
                owner_producers.eviction_order.insert(eviction_rank(id, producer));
            }
            owner_producers.request_count -= 1;
            evicted_count += 1;
            freed_bytes += request.bytes();
            self.shares.release(owner, request.bytes());
            self.dirty.insert(ProducerName { owner: Arc::clone(owner), id });
        }
    }

    /// Removes one expired producer of `owner`, and returns whether there was one.
    fn prune_one(&mut self, owner: &Arc<str>, now: Timestamp) -> bool {
        let Some(owner_producers) = self.owners.get_mut(owner) else { return false };
        let Some(expired @ (_, _, id)) = owner_producers.find_expired(now) else { return false };
        owner_producers.eviction_order.remove(&expired);
        if let Some(producer) = owner_producers.producers.remove(&id) {
            owner_producers.request_count -= producer.requests.len();
            self.shares.release(owner, producer_bytes(&producer));
        }
        if owner_producers.producers.capacity() > 1024
            && owner_producers.producers.len() < owner_producers.producers.capacity() / 4
        {
            owner_producers.producers.shrink_to(owner_producers.producers.len() * 2);
        }
        if owner_producers.producers.is_empty() {
            self.owners.remove(owner);
        }
        self.dirty.insert(ProducerName { owner: Arc::clone(owner), id });
        true
    }

    /// Whether any producer has expired. Scans all owners, which are few.
    pub(super) fn has_expired(&self, now: Timestamp) -> bool {
        self.owners.values().any(|entry| entry.find_expired(now).is_some())
    }

    /// Removes up to `limit` expired producers.
    pub(super) fn prune(&mut self, now: Timestamp, limit: usize) {
        let has_expired = |(_, entry): &(&Arc<str>, &OwnerProducers)| entry.find_expired(now).is_some();
        let owners: Vec<_> =
            self.owners.iter().filter(has_expired).take(limit).map(|(owner, _)| Arc::clone(owner)).collect();
        let mut budget = limit;
        for owner in owners {
            while budget > 0 && self.prune_one(&owner, now) {
                budget -= 1;
            }
        }
    }

    /// Loads producers from a checkpoint.
    pub(super) fn restore(&mut self, producers: impl IntoIterator<Item = (ProducerName, Producer)>) {
        for (ProducerName { owner, id }, producer) in producers {
            self.shares.add(Arc::clone(&owner), producer_bytes(&producer));
            let owner_producers = self.owners.entry(owner).or_default();
            owner_producers.request_count += producer.requests.len();
            owner_producers.eviction_order.insert(eviction_rank(id, &producer));
            owner_producers.producers.insert(id, producer);
        }
    }

    pub(super) fn dirty_count(&self) -> usize {
        self.dirty.len()
    }

    /// Moves the producers that changed since the last call into `records`.
    pub(super) fn take_dirty(&mut self, records: &mut DirtyRecords) {
        for name in std::mem::take(&mut self.dirty) {
            let producer = self.owners.get(&name.owner).and_then(|entry| entry.producers.get(&name.id));
            records.producers.insert(name, producer.cloned());
        }
    }

    /// The memory charged for all producers.
    pub(super) fn bytes(&self) -> u64 {
        self.shares.held()
    }

    pub(super) fn verify(&self) {
        for (owner, OwnerProducers { producers, eviction_order, request_count }) in &self.owners {
            let ranks: BTreeSet<_> =
                producers.iter().map(|(&id, producer)| eviction_rank(id, producer)).collect();
            assert!(!producers.is_empty(), "an owner without producers is retained");
            assert_eq!(*eviction_order, ranks, "the eviction order is out of date");
            assert_eq!(
                *request_count,
                producers.values().map(|producer| producer.requests.len()).sum::<usize>(),
                "wrong request count"
            );
            let held = producers.values().map(producer_bytes).sum::<u64>();
            assert_eq!(self.shares.held_by(owner), held, "wrong memory accounting");
            for Producer { first_unconfirmed_sequence, requests, .. } in producers.values() {
                let sequences = || requests.iter().map(|request| request.request_sequence);
                assert!(sequences().is_sorted_by(|a, b| a < b), "requests are out of order");
                assert!(
                    sequences().all(|sequence| sequence >= *first_unconfirmed_sequence),
                    "a confirmed request is retained"
                );
            }
        }
    }
}

impl OwnerProducers {
    /// A producer that has been idle for [`PRODUCER_RETENTION`], if any.
    fn find_expired(&self, now: Timestamp) -> Option<ProducerRank> {
        let without_requests = (true, Timestamp(0), ProducerId([0; 2]));
        let oldest = [self.eviction_order.first(), self.eviction_order.range(without_requests..).next()];
        oldest
            .into_iter()
            .flatten()
            .find(|(_, last_seen, _)| last_seen.after(PRODUCER_RETENTION) <= now)
            .copied()
    }
}

fn producer_bytes(producer: &Producer) -> u64 {
    PRODUCER_BYTES + producer.requests.iter().map(CompletedRequest::bytes).sum::<u64>()
}

/// Inserts a request in sequence order, which is usually at the end.
fn insert_request(Producer { requests, .. }: &mut Producer, completed: CompletedRequest) {
    if requests.capacity() > 64 && requests.len() < requests.capacity() / 4 {
        // Release memory after a burst.
        requests.shrink_to(2 * requests.len());
    }
    if requests.capacity() == 0 {
        // Many producers make only one request.
        requests.reserve_exact(1);
    }
    match requests.back() {
        Some(last) if last.request_sequence > completed.request_sequence => {
            let index = requests.partition_point(|other| other.request_sequence < completed.request_sequence);
            requests.insert(index, completed);
        }
        Some(_) | None => requests.push_back(completed),
    }
}

impl Hash for Producers {
    fn hash<H: Hasher>(&self, state: &mut H) {
        for (owner, owner_producers) in &self.owners {
            owner.hash(state);
            for (_, _, id) in &owner_producers.eviction_order {
                (id, owner_producers.producers.get(id)).hash(state);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use bbq_types::{Command, Fanout, Published, QueueId, Sequence};

    use super::*;
    use crate::engine::Engine;

    fn request(
        owner: &str,
        id: u64,
        request_sequence: u64,
        first_unconfirmed_sequence: u64,
    ) -> ProducerRequest {
        let producer = ProducerName { owner: owner.into(), id: ProducerId([id, 0]) };
        ProducerRequest { producer, request_sequence, first_unconfirmed_sequence, request_hash: 0 }
    }

    fn result() -> PublishResult {
        let published = Published { first: Sequence(1), duplicates: Vec::new() };
        PublishResult::new(&[Fanout { queue: QueueId(0), from: 0, count: 1 }], &[published])
    }

    /// Checks and records a request, like `Engine::publish`.
    fn publish(producers: &mut Producers, request: ProducerRequest, now: u64) -> Option<PriorResult> {
        let prior = producers.prior_result(&request);
        if prior.is_none() {
            producers.record(request, result(), Timestamp(now));
        }
        prior
    }

    #[test]
    fn an_owner_over_its_share_evicts_only_its_own_oldest_requests() {
        let mut producers = Producers::new(2 << 20);
        assert_eq!(publish(&mut producers, request("shop", 0, 1, 1), 1), None);
        for other in ["a", "b", "c"] {
            (0..2000).for_each(|id| assert_eq!(publish(&mut producers, request(other, id, 1, 1), id), None));
            producers.verify();
        }
        assert_eq!(producers.prior_result(&request("shop", 0, 1, 1)), Some(PriorResult::Completed(result())));
        assert_eq!(producers.prior_result(&request("c", 1999, 1, 1)), Some(PriorResult::Completed(result())));
        assert_eq!(producers.prior_result(&request("c", 0, 1, 1)), Some(PriorResult::OutcomeUnknown));
        assert_eq!(producers.prior_result(&request("c", 0, 2, 2)), None, "new requests are accepted");
    }

    #[test]
    fn new_producers_are_rejected_until_old_ones_are_pruned() {
        let mut producers = Producers::new(1 << 20);
        let rejected_id =
            (0..).find(|&id| publish(&mut producers, request("a", id, 1, 1), id).is_some()).unwrap();
        assert!(matches!(
            producers.prior_result(&request("a", rejected_id, 1, 1)),
            Some(PriorResult::TooManyProducers(_))
        ));
        producers.verify();
        for id in 0..rejected_id {
            assert!(
                producers.prior_result(&request("a", id, 1, 1)).is_some(),
                "request 1 of producer {id} would be stored twice"
            );
        }
        assert_eq!(
            publish(&mut producers, request("a", 0, 2, 2), rejected_id),
            None,
            "known producers can continue"
        );
        assert_eq!(
            publish(&mut producers, request("b", 0, 1, 1), rejected_id),
            None,
            "other owners are not affected"
        );
        producers.prune(Timestamp(rejected_id + PRODUCER_RETENTION.0), 10);
        assert_eq!(publish(&mut producers, request("a", rejected_id, 1, 1), rejected_id), None);
        producers.verify();
    }

    #[test]
    fn a_single_owner_can_have_200_000_producers() {
        let mut producers = Producers::default();
        producers.record(request("a-token-with-a-name", 1, 1, 1), result(), Timestamp(1));
        assert!(
            producers.shares.limit() / 2 / producers.bytes() >= 200_000,
            "{} bytes each",
            producers.bytes()
        );
    }

    #[test]
    fn a_request_confirmed_between_two_checkpoints_is_never_written() {
        let mut producers = Producers::default();
        (1..=1000).for_each(|request_sequence| {
            _ = publish(
                &mut producers,
                request("a", 1, request_sequence, request_sequence),
                request_sequence,
            );
        });
        let mut dirty = DirtyRecords::default();
        producers.take_dirty(&mut dirty);
        let written: Vec<_> = dirty.producers.values().flatten().collect();
        assert_eq!((written.len(), written[0].requests.len()), (1, 1));
        let mut dirty = DirtyRecords::default();
        producers.take_dirty(&mut dirty);
        assert_eq!(dirty, DirtyRecords::default(), "unchanged producers are not written again");
    }

    #[test]
    fn expired_producers_are_pruned_without_further_requests() {
        let mut engine = Engine::default();
        let mut producers = Producers::default();
        (0..10).for_each(|id| _ = publish(&mut producers, request("a", id, 1, 1), 1));
        let mut dirty = DirtyRecords::default();
        producers.take_dirty(&mut dirty);
        engine = engine.with_producers(
            dirty.producers.into_iter().filter_map(|(name, producer)| Some((name, producer?))),
        );
        let expiry = Timestamp(1).after(PRODUCER_RETENTION);
        assert!(!engine.needs_pruning(Timestamp(expiry.0 - 1)) && engine.needs_pruning(expiry));
        engine.apply(expiry, Command::Prune { limit: 4 }, &mut Default::default());
        assert_eq!(engine.take_dirty().producers.len(), 4, "one command prunes a bounded number");
        engine.apply(expiry.after(Millis(1)), Command::Prune { limit: 1000 }, &mut Default::default());
        assert!(!engine.needs_pruning(expiry));
        engine.verify();
    }
}
