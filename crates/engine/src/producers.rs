//! The engine remembers producers' calls, so that a repeated publish is stored once.
//!
//! Always true:
//! - a call is carried out only if it certainly was not before;
//! - an owner that makes too many forgets the calls of its own oldest producers, never somebody else's;
//! - one command forgets only a bounded amount;
//! - a refused call leaves no trace.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use bbq_types::{
    CompletedRequest, DirtyRecords, Duration, FairShare, PRODUCER_BYTES, PRODUCER_RETENTION,
    PRODUCERS_BYTES_MAX, Producer, ProducerId, ProducerName, ProducerRequest, PublishResult, Timestamp,
};

use super::Engine;
use super::outcome::PriorResult;

/// Calls that one more forgets to make room, at most, unless it is large.
const FORGET: usize = 64;
/// Producers whose time is over that a new one forgets.
const FORGET_PRODUCERS: usize = 2;
/// The bytes that each owner is guaranteed, however much others use.
const OWNER_LEAST: u64 = 64 << 10;
/// How exactly it is known when a producer called last. So its place in the order changes once a second, not with each call.
const TICK: Duration = Duration::seconds(1);

/// All producers that are remembered.
#[derive(Debug)]
pub(super) struct Producers {
    owners: BTreeMap<Arc<str>, Owned>,
    /// Bytes of memory, by owner.
    shares: FairShare<Arc<str>>,
    dirty: BTreeSet<ProducerName>,
}

/// Those of one owner.
#[derive(Debug, Default)]
struct Owned {
    producers: HashMap<ProducerId, Producer>,
    order: BTreeSet<ProducerRank>,
    /// How many calls all of them have.
    calls: usize,
}

/// The place of a producer among those of its owner: first those that have calls, the longest silent first.
type ProducerRank = (bool, Timestamp, ProducerId);

fn place(id: ProducerId, producer: &Producer) -> ProducerRank {
    (producer.requests.is_empty(), producer.last_seen, id)
}

impl Default for Producers {
    fn default() -> Self {
        Self::new(PRODUCERS_BYTES_MAX)
    }
}

impl Producers {
    /// None yet, and `bytes` of memory for all of them.
    pub(super) fn new(bytes: u64) -> Self {
        let shares = FairShare::new(bytes).with_minimum(OWNER_LEAST.min(bytes));
        Self { owners: BTreeMap::new(), shares, dirty: BTreeSet::new() }
    }

    /// Returns the answer to a call that must not be carried out.
    pub(super) fn recall(&self, call: &ProducerRequest) -> Option<PriorResult> {
        let ProducerRequest {
            producer: ProducerName { owner, id },
            request_sequence: number,
            request_hash: request,
            ..
        } = call;
        let owned = self.owners.get(owner)?;
        let Some(producer) = owned.producers.get(id) else {
            // It would have to make room, and there is nothing left to forget.
            let full = owned.calls <= FORGET && self.shares.remaining_for(owner) == 0;
            return full.then_some(PriorResult::TooManyProducers(owned.producers.len()));
        };
        match producer.requests.binary_search_by_key(number, |known| known.request_sequence) {
            Ok(at) if producer.requests[at].request_hash == *request => {
                Some(PriorResult::Completed(producer.requests[at].result.clone()))
            }
            Ok(_) => Some(PriorResult::IdReused),
            Err(_) if *number < producer.first_unconfirmed_sequence => Some(PriorResult::SequenceTooOld),
            Err(_) if *number < producer.evicted_before => Some(PriorResult::OutcomeUnknown),
            Err(_) => None,
        }
    }

    /// Remembers a call that was just carried out, and forgets those that its producer says are over.
    pub(super) fn remember(&mut self, call: ProducerRequest, stored: PublishResult, now: Timestamp) {
        let ProducerRequest {
            producer: name,
            request_sequence: number,
            first_unconfirmed_sequence: first_open,
            request_hash: request,
        } = call;
        let owned = self.owners.entry(Arc::clone(&name.owner)).or_default();
        let known = CompletedRequest { request_sequence: number, request_hash: request, result: stored };
        let (mut more, mut less) = (known.bytes(), 0);
        let is_new = !owned.producers.contains_key(&name.id);
        let producer = owned.producers.entry(name.id).or_insert_with(|| {
            more += PRODUCER_BYTES;
            Producer {
                last_seen: now,
                first_unconfirmed_sequence: first_open,
                evicted_before: 0,
                requests: Default::default(),
            }
        });
        let before = place(name.id, producer);
        producer.first_unconfirmed_sequence = producer.first_unconfirmed_sequence.max(first_open);
        while let Some(over) = producer
            .requests
            .pop_front_if(|first| first.request_sequence < producer.first_unconfirmed_sequence)
        {
            less += over.bytes();
            owned.calls -= 1;
        }
        insert(producer, known);
        owned.calls += 1;
        if now.since(producer.last_seen) >= TICK {
            producer.last_seen = now;
        }
        let after = place(name.id, producer);
        if is_new || before != after {
            owned.order.remove(&before);
            owned.order.insert(after);
        }
        if more > less {
            self.shares.add(Arc::clone(&name.owner), more - less);
        } else {
            self.shares.release(&name.owner, less - more);
        }
        self.make_room(&name.owner, more);
        if is_new {
            (0..FORGET_PRODUCERS).for_each(|_| _ = self.forget_due(&name.owner, now));
        }
        self.dirty.insert(name);
    }

    /// An owner forgets calls, first those of the producer that has been silent for longest, until it may have what it has, or as
    /// much has gone as came. The latest stays.
    fn make_room(&mut self, owner: &Arc<str>, came: u64) {
        let (mut count, mut freed) = (0, 0);
        while self.shares.remaining_for(owner) == 0 && (count < FORGET || freed < came) {
            let Some(owned) = self.owners.get_mut(owner).filter(|owned| owned.calls > 1) else { return };
            let Some(&oldest @ (_, _, id)) = owned.order.first() else { return };
            let Some(producer) = owned.producers.get_mut(&id) else { return };
            let Some(call) = producer.requests.pop_front() else { return };
            producer.evicted_before = producer.evicted_before.max(call.request_sequence + 1);
            if producer.requests.is_empty() {
                producer.requests.shrink_to_fit();
                owned.order.remove(&oldest);
                owned.order.insert(place(id, producer));
            }
            owned.calls -= 1;
            count += 1;
            freed += call.bytes();
            self.shares.release(owner, call.bytes());
            self.dirty.insert(ProducerName { owner: Arc::clone(owner), id });
        }
    }

    /// Forgets a producer of an owner, if there is one that has been silent for long enough.
    fn forget_due(&mut self, owner: &Arc<str>, now: Timestamp) -> bool {
        let Some(owned) = self.owners.get_mut(owner) else { return false };
        let Some(due @ (_, _, id)) = owned.due(now) else { return false };
        owned.order.remove(&due);
        if let Some(producer) = owned.producers.remove(&id) {
            owned.calls -= producer.requests.len();
            self.shares.release(owner, bytes(&producer));
        }
        if owned.producers.capacity() > 1024 && owned.producers.len() < owned.producers.capacity() / 4 {
            owned.producers.shrink_to(owned.producers.len() * 2);
        }
        if owned.producers.is_empty() {
            self.owners.remove(owner);
        }
        self.dirty.insert(ProducerName { owner: Arc::clone(owner), id });
        true
    }

    /// Whether a producer has been silent for long enough. Looks at each owner: these are names of tokens.
    pub(super) fn is_due(&self, now: Timestamp) -> bool {
        self.owners.values().any(|owned| owned.due(now).is_some())
    }

    /// Forgets up to `limit` of those that have been silent for long enough.
    pub(super) fn forget_old(&mut self, now: Timestamp, limit: usize) {
        let is_due = |(_, owned): &(&Arc<str>, &Owned)| owned.due(now).is_some();
        let owners: Vec<_> =
            self.owners.iter().filter(is_due).take(limit).map(|(owner, _)| Arc::clone(owner)).collect();
        let mut left = limit;
        for owner in owners {
            while left > 0 && self.forget_due(&owner, now) {
                left -= 1;
            }
        }
    }

    /// Takes back what was taken from an engine.
    fn restore(&mut self, kept: impl IntoIterator<Item = (ProducerName, Producer)>) {
        for (ProducerName { owner, id }, producer) in kept {
            self.shares.add(Arc::clone(&owner), bytes(&producer));
            let owned = self.owners.entry(owner).or_default();
            owned.calls += producer.requests.len();
            owned.order.insert(place(id, &producer));
            owned.producers.insert(id, producer);
        }
    }

    /// Adds what changed since the last call.
    pub(super) fn take_dirty(&mut self, into: &mut DirtyRecords) {
        for name in std::mem::take(&mut self.dirty) {
            let known = self.owners.get(&name.owner).and_then(|owned| owned.producers.get(&name.id));
            into.producers.insert(name, known.cloned());
        }
    }

    /// How much memory all of them take.
    #[cfg(test)]
    pub(super) fn bytes(&self) -> u64 {
        self.shares.held()
    }

    pub(super) fn verify(&self) {
        for (owner, Owned { producers, order, calls }) in &self.owners {
            let places: BTreeSet<_> = producers.iter().map(|(&id, producer)| place(id, producer)).collect();
            assert!(!producers.is_empty(), "an owner has producers");
            assert_eq!(*order, places, "each producer has its place");
            assert_eq!(
                *calls,
                producers.values().map(|one| one.requests.len()).sum::<usize>(),
                "calls are counted"
            );
            let held = producers.values().map(bytes).sum::<u64>();
            assert_eq!(self.shares.held_by(owner), held, "bytes are counted");
            for Producer { first_unconfirmed_sequence: first_open, requests: calls, .. } in producers.values()
            {
                let numbers = || calls.iter().map(|call| call.request_sequence);
                assert!(numbers().is_sorted_by(|a, b| a < b), "calls are in order");
                assert!(numbers().all(|number| number >= *first_open), "what is over is forgotten");
            }
        }
    }
}

impl Owned {
    /// The producer that has been silent for longest, if that is long enough.
    fn due(&self, now: Timestamp) -> Option<ProducerRank> {
        let without_calls = (true, Timestamp(0), ProducerId([0; 2]));
        let longest = [self.order.first(), self.order.range(without_calls..).next()];
        longest.into_iter().flatten().find(|(_, at, _)| at.after(PRODUCER_RETENTION) <= now).copied()
    }
}

fn bytes(producer: &Producer) -> u64 {
    PRODUCER_BYTES + producer.requests.iter().map(CompletedRequest::bytes).sum::<u64>()
}

/// Puts a call in its place. Mostly that is the last.
fn insert(Producer { requests: calls, .. }: &mut Producer, known: CompletedRequest) {
    if calls.capacity() > 64 && calls.len() < calls.capacity() / 4 {
        // Give back memory after a burst.
        calls.shrink_to(2 * calls.len());
    }
    if calls.capacity() == 0 {
        // Many producers make a single call.
        calls.reserve_exact(1);
    }
    match calls.back() {
        Some(last) if last.request_sequence > known.request_sequence => {
            let at = calls.partition_point(|other| other.request_sequence < known.request_sequence);
            calls.insert(at, known);
        }
        Some(_) | None => calls.push_back(known),
    }
}

impl Hash for Producers {
    fn hash<H: Hasher>(&self, state: &mut H) {
        for (owner, owned) in &self.owners {
            owner.hash(state);
            for (_, _, id) in &owned.order {
                (id, owned.producers.get(id)).hash(state);
            }
        }
    }
}

impl Engine {
    /// Takes producers back that were taken from an engine.
    #[must_use]
    pub fn with_producers(mut self, producers: impl IntoIterator<Item = (ProducerName, Producer)>) -> Self {
        self.producers.restore(producers);
        self
    }
}
