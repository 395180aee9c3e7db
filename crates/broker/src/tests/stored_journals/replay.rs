//! Applies entries as a follower does, and keeps a checksum of everything that the engine hands to the store.
//!
//! Values enter the checksum in their stored encoding, which no release changes; `Hash` and `Debug` promise no such
//! thing. A record enters it only when its bytes change, so the engine is free to mark more records dirty.
//! `Engine::verify` is not called, because an old command may break an invariant that was added later.

use std::collections::BTreeMap;
use std::io;

use bbq_engine::{Effects, Engine};
use bbq_store::ReplayEntry;
use bbq_types::{Change, DirtyRecords, IdChange, LogId, StateList};
use bytes::Bytes;
use serde::Serialize;
use xxhash_rust::xxh3::xxh3_64_with_seed;

pub(super) fn decode(payload: &[u8]) -> io::Result<ReplayEntry> {
    ReplayEntry::decode(LogId::default(), &Bytes::copy_from_slice(payload))
}

fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(value).unwrap()
}

#[derive(Default)]
pub(super) struct Replay {
    engine: Engine,
    /// The encoded records, by their encoded key.
    records: BTreeMap<Vec<u8>, Vec<u8>>,
    checksum: u64,
}

impl Replay {
    /// Returns the checksum of the state after the entry.
    pub(super) fn apply(&mut self, entry: ReplayEntry) -> u32 {
        for command in entry.commands {
            let mut effects = Effects::default();
            self.engine.apply(entry.now, command, &mut effects);
            effects.changes.iter().for_each(|change| self.add_change(change));
        }
        self.add_dirty_records();
        // Unlike the other memory estimates, this one decides what later commands do: which results they evict.
        let retained_bytes = self.engine.memory().retained_results;
        let record = self.engine.record();
        self.add(&(record, retained_bytes));
        u32::try_from(self.checksum >> 32).unwrap()
    }

    fn add(&mut self, value: &impl Serialize) {
        self.add_bytes(&encode(value));
    }

    fn add_bytes(&mut self, bytes: &[u8]) {
        self.checksum = xxh3_64_with_seed(bytes, self.checksum);
    }

    fn add_change(&mut self, change: &Change) {
        match change {
            Change::Stored { queue, first, published_at, messages, sub_queues } => {
                self.add(&("stored", queue, first, published_at, messages, sub_queues));
            }
            Change::Tracked { queue, sequence, delivery_state } => {
                self.add(&("tracked", queue, StateList::from_iter([(*sequence, delivery_state)])));
            }
            Change::Settled { queue, sub_queue, sequence } => {
                self.add(&("settled", queue, sub_queue, sequence));
            }
            Change::Purged { queue, sub_queue, from, until } => {
                self.add(&("purged", queue, sub_queue, from, until));
            }
            Change::PagedOut { queue, page, entries } => {
                let states = StateList::from_iter(entries.iter().map(|entry| (entry.sequence, &entry.state)));
                self.add(&("paged out", queue, page.id, page, states));
            }
            Change::PageUpdated { queue, page } => self.add(&("page updated", queue, page.id, page)),
            Change::Ids { queue, change } => {
                self.add(&("ids", queue));
                self.add_id_change(change);
            }
            Change::Deleted { queue } => self.add(&("deleted", queue)),
        }
    }

    fn add_id_change(&mut self, change: &IdChange) {
        match change {
            IdChange::Added(kind, record) => self.add(&("added", kind, record)),
            IdChange::Ended(sequence, outcome) => self.add(&("ended", sequence, outcome)),
            IdChange::Result(sequence, result, position) => self.add(&("result", sequence, result, position)),
            IdChange::DeadLettered(sequence, location) => self.add(&("dead-lettered", sequence, location)),
            IdChange::Reclaimed { hash, sequence, from } => self.add(&("reclaimed", hash, sequence, from)),
            IdChange::Purged(range) => self.add(&("purged", range)),
        }
    }

    fn add_dirty_records(&mut self) {
        let DirtyRecords { queues, topics, bindings, producers, opaque_rows } = self.engine.take_dirty();
        for (id, record) in queues {
            self.add_record(&("queue", id), Some(record));
        }
        for (name, record) in topics {
            self.add_record(&("topic", &name), record.map(|it| it.created_at));
            let settings =
                record.map(|it| it.settings).filter(|it| *it != bbq_types::TopicSettings::default());
            self.add_record(&("topic settings", name), settings);
        }
        for (key, binding) in bindings {
            self.add_record(&("binding", key), binding);
        }
        for (name, producer) in producers {
            self.add_record(&("producer", name), producer);
        }
        for (key, value) in opaque_rows {
            self.add_record(&("row", key), value.as_deref());
        }
    }

    /// `None` removes the record.
    fn add_record(&mut self, key: &impl Serialize, value: Option<impl Serialize>) {
        let key = encode(key);
        let value = value.map(|value| encode(&value));
        if self.records.get(&key) == value.as_ref() {
            return;
        }
        self.add_bytes(&key);
        self.add_bytes(value.as_deref().unwrap_or_default());
        match value {
            Some(value) => self.records.insert(key, value),
            None => self.records.remove(&key),
        };
    }
}
