//! Publish, lease and ack on an engine and a store, without network or disk I/O.
//!
//! Each command takes the same path as in a server: it is encoded into an entry, the engine applies it, and
//! the memtable stores the changes. The entry is then dropped instead of written.

use std::sync::Arc;

use bbq_engine::{Effects, Engine, Outcome};
use bbq_store::{EntryBuilder, Lookup, Store, StoreOptions, open};
use bbq_types::{
    Attempt, Command, Consumer, Content, Duration, LeaseCandidate, LeaseOwner, LeaseOwnerId, LeaseRef,
    LeaseTerms, Priority, Publication, QueueId, QueueSettings, Sequence, Timestamp,
};
use bytes::Bytes;
use tempfile::TempDir;

/// An engine and a store with one queue.
pub struct Harness {
    engine: Engine,
    store: Store,
    now: Timestamp,
    queue: QueueId,
    consumer: Arc<Consumer>,
    _directory: TempDir,
}

impl Harness {
    pub fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let store = open(&directory.path().join("data"), &StoreOptions::default()).unwrap().store;
        let name = "bench".into();
        let peer = "127.0.0.1:1".into();
        let transport = "h3".into();
        let consumer = Consumer { name, peer, transport, session: None };
        let mut harness = Self {
            engine: Engine::default(),
            store,
            now: Timestamp(1_000_000),
            queue: QueueId(0),
            consumer: Arc::new(consumer),
            _directory: directory,
        };
        harness.apply(Command::StartEpoch { limit: u32::MAX, grace: Duration::default() });
        let created = harness.apply(Command::CreateQueue {
            name: "bench".parse().unwrap(),
            settings: QueueSettings::default(),
        });
        let Outcome::Created(bbq_engine::Created::New(queue)) = created else { panic!("{created:?}") };
        harness.queue = queue;
        harness
    }

    fn apply(&mut self, command: Command) -> Outcome {
        let mut entry = EntryBuilder::new(self.now);
        let mut effects = Effects::default();
        entry.push(&command);
        let outcome = self.engine.apply(self.now, command, &mut effects);
        self.store.apply(effects.changes);
        outcome
    }

    /// Publishes `count` messages and returns the first sequence.
    pub fn publish(&mut self, count: usize, body: &Bytes) -> Sequence {
        let messages = vec![Content(body.clone()); count];
        let outcome = self.apply(Command::Publish(Publication::to(self.queue, messages)));
        let Outcome::Published(published) = outcome else { panic!("{outcome:?}") };
        published[0].first
    }

    /// Leases messages that were just published. Looks each one up first, as the broker does.
    pub fn lease(&mut self, first: Sequence, count: usize) {
        let mut candidates = Vec::with_capacity(count);
        for offset in 0..count as u64 {
            let sequence = first.plus(offset);
            let Lookup::Hot(message) = self.store.lookup(self.queue, sequence) else { panic!("{sequence}") };
            let size = message.content.size();
            candidates.push(LeaseCandidate {
                sequence,
                priority: Priority::default(),
                size,
                terms_index: Some(0),
                key: None,
                fairness_key: None,
            });
        }
        let consumer = Arc::clone(&self.consumer);
        let terms = LeaseTerms {
            lease_owner: LeaseOwner::Stream(LeaseOwnerId(1)),
            duration: Duration::seconds(30),
            consumer,
            is_final: false,
        };
        self.apply(Command::Lease { queue: self.queue, terms: vec![terms], candidates });
    }

    /// Acks messages that were just leased for the first time.
    pub fn ack(&mut self, first: Sequence, count: usize) {
        let epoch = self.engine.record().epoch;
        let lease_ref = |offset| LeaseRef { sequence: first.plus(offset), attempt: Attempt(1), epoch };
        let lease_refs = (0..count as u64).map(lease_ref).collect();
        self.apply(Command::Ack { queue: self.queue, lease_refs });
        self.now = self.now.after(Duration(1));
    }

    /// Publishes, leases and acks one batch.
    pub fn round(&mut self, count: usize, body: &Bytes) {
        let first = self.publish(count, body);
        self.lease(first, count);
        self.ack(first, count);
    }
}
