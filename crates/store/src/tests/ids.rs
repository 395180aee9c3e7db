//! The index of ids, fed with changes directly.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use bbq_types::{
    AckResult, Change, Command, IdChange, IdHash, IdHolder, IdKey, IdKind, IdRecord, Location,
    MessageOutcome, OUTCOME_OVERHEAD_BYTES, OutcomeKind, Priority, PurgedRange, QueueId, Sequence, Timestamp,
};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use xxhash_rust::xxh3::xxh3_128;

use super::backup;
use super::lifecycle::create;
use super::model::{Harness, options};
use super::repair::{Redundancy, damage_values, repair_from};
use super::scaled;
use crate::check::check;
use crate::directory::Directory;
use crate::env::disk::OsEnv;
use crate::state::StateDb;
use crate::{IdDetail, IdLookup, IdLookups, IdQuery, IfMissing, Replaced, open, restore};

const QUEUE: QueueId = QueueId(0);

fn key(id: u64) -> IdKey {
    IdKey { queue: QUEUE, kind: IdKind::Message, hash: xxh3_128(&id.to_be_bytes()).into() }
}

fn holder(sequence: u64) -> IdHolder {
    IdHolder { sequence: Sequence(sequence), ..IdHolder::default() }
}

const RESULT_BYTES: u64 = 5000;

/// An incompressible result.
fn result_for(id: u64) -> AckResult {
    let mut rng = StdRng::seed_from_u64(id);
    AckResult::Kept((0..RESULT_BYTES).map(|_| rng.random::<u8>()).collect())
}

fn with_queue(path: &Path) -> Harness {
    let mut harness = Harness::open(path, 0);
    harness.push(&[create()]);
    harness
}

impl Harness {
    fn change_ids(&mut self, changes: impl IntoIterator<Item = IdChange>) {
        self.store.apply(changes.into_iter().map(|change| Change::Ids { queue: QUEUE, change }));
        self.push(&[]);
    }

    /// Gives the message `id + offset` each of the `ids`.
    fn add_ids(&mut self, ids: Range<u64>, offset: u64) {
        self.change_ids(ids.map(|id| {
            let record = IdRecord::new(key(id).hash, holder(id + offset));
            IdChange::Added(IdKind::Message, Box::new(record))
        }));
    }

    fn ack_at(&mut self, at: u64, sequences: impl Iterator<Item = u64>) {
        let outcome = MessageOutcome::new(OutcomeKind::Acked, None, Timestamp(at));
        self.change_ids(sequences.map(|sequence| IdChange::Ended(Sequence(sequence), outcome.clone())));
    }

    /// Publishes each id, acks it with a result at the time `id`, and takes a checkpoint.
    fn run_jobs(&mut self, ids: Range<u64>) {
        self.add_ids(ids.clone(), 0);
        for id in ids {
            self.ack_at(id, id..=id);
            let position =
                self.model.queues.get_mut(&QUEUE).unwrap().record.next_payload.allocate(Timestamp(id));
            self.change_ids([IdChange::Result(Sequence(id), result_for(id), position)]);
        }
        self.dirty_all();
        self.checkpoint();
    }

    fn result_of(&self, id: u64) -> AckResult {
        self.record_of(&self.read_ids(id..id + 1), id).unwrap().outcome.unwrap().result
    }

    fn has_results(&self, mut ids: Range<u64>) -> bool {
        ids.all(|id| self.result_of(id) == result_for(id))
    }

    /// Takes checkpoints that remove the outcomes from before `at`.
    fn evict_before(&mut self, at: u64, checkpoints: usize) {
        self.model.queues.get_mut(&QUEUE).unwrap().record.outcomes_from = Timestamp(at).into();
        for _ in 0..checkpoints {
            self.push(&[]);
            self.dirty_all();
            self.checkpoint();
        }
    }

    fn read_ids(&self, ids: Range<u64>) -> IdLookups {
        let mut lookups = self.store.id_lookups();
        lookups.extend(self.store.reader().find_ids(ids.map(query).collect()).unwrap());
        lookups
    }

    fn record_of(&self, lookups: &IdLookups, id: u64) -> Option<IdRecord> {
        match self.store.lookup_id(lookups, query(id)) {
            IdLookup::Found(record) => Some(*record),
            IdLookup::Missing => None,
            IdLookup::Cold(_) => panic!("{id} has been read"),
        }
    }

    fn needs_read(&self, id: u64) -> bool {
        self.store.lookup_id(&self.store.id_lookups(), query(id)) == IdLookup::Cold(query(id))
    }

    fn known_ids(&self, ids: Range<u64>) -> Vec<u64> {
        let lookups = self.read_ids(ids.clone());
        ids.filter(|&id| self.record_of(&lookups, id).is_some()).collect()
    }
}

fn query(id: u64) -> IdQuery {
    IdQuery::new(key(id), IdDetail::Full)
}

#[test]
fn a_summary_holds_no_result_and_does_not_answer_a_query_for_one() {
    let directory = tempfile::tempdir().unwrap();
    let mut harness = with_queue(directory.path());
    harness.run_jobs(1..2);

    let mut lookups = harness.store.id_lookups();
    let summary = IdQuery::new(key(1), IdDetail::Summary);
    let read = harness.store.reader().find_ids(vec![summary]).unwrap();
    assert_eq!(read[0].1.clone().unwrap().outcome.unwrap().result, AckResult::None);
    lookups.extend(read);
    assert_eq!(harness.store.lookup_id(&lookups, query(1)), IdLookup::Cold(query(1)));
}

#[test]
fn a_lookup_sees_what_was_checkpointed_after_its_read() {
    let directory = tempfile::tempdir().unwrap();
    let mut harness = with_queue(directory.path());
    harness.add_ids(1..3, 0);
    harness.checkpoint();
    let lookups = harness.read_ids(1..4);
    harness.add_ids(2..4, 10);
    harness.checkpoint();
    harness.ack_at(5, [1, 13].into_iter());
    harness.checkpoint();
    let found = [1, 2, 3]
        .map(|id| harness.record_of(&lookups, id).map(|it| (it.holder.sequence.0, it.outcome.is_some())));
    assert_eq!(found, [Some((1, true)), Some((12, false)), Some((13, true))]);
}

#[test]
fn only_the_expired_outcomes_are_removed_and_they_leave_no_rows() {
    let directory = tempfile::tempdir().unwrap();
    let mut harness = with_queue(directory.path());
    for first in (1..3001).step_by(1000) {
        harness.add_ids(first..first + 1000, 0);
        harness.checkpoint();
    }
    harness.ack_at(5, (1..3001).filter(|id| id % 1000 != 0));
    // A newer message takes the id 1.
    harness.add_ids(1..2, 3000);
    harness.checkpoint();
    drop(harness);

    let mut harness = Harness::open(directory.path(), 0);
    assert_eq!(harness.known_ids(0..3002), Vec::from_iter(1..3001));
    harness.evict_before(6, 1);
    assert_eq!(harness.known_ids(0..3002), [1, 1000, 2000, 3000]);
    harness.ack_at(7, [1000, 2000, 3000, 3001].into_iter());
    harness.evict_before(8, 1);
    assert!(harness.store.id_usages().is_empty() && harness.store.shared.get().unwrap().ids.is_empty());
}

/// Ids are added, taken again and removed over many checkpoints, so that entries and tombstones meet in every level.
#[test]
fn each_id_leads_to_its_newest_message_through_merges_and_restarts() {
    const IDS: u64 = 12_000;
    let directory = tempfile::tempdir().unwrap();
    let mut harness = with_queue(directory.path());
    let mut rng = StdRng::seed_from_u64(1);
    // The sequence of each id's newest message, and the round that has published and acked it.
    let mut newest = BTreeMap::new();
    for round in 1..=24 {
        let first = rng.random_range(0..IDS - 1500);
        let ids = first..first + rng.random_range(1..1500);
        let offset = round * IDS;
        harness.add_ids(ids.clone(), offset);
        harness.ack_at(round, ids.clone().map(|id| id + offset));
        newest.extend(ids.map(|id| (id, (id + offset, round))));
        let kept_from = round.saturating_sub(9);
        harness.evict_before(kept_from, 1);
        newest.retain(|_, &mut (_, round)| round >= kept_from);
        if round % 10 == 0 {
            drop(harness);
            harness = Harness::open(directory.path(), 0);
        }
        let sample: Vec<_> = (0..scaled(60, 300)).map(|_| rng.random_range(0..IDS)).collect();
        for id in sample {
            let expected = newest.get(&id).map(|&(sequence, _)| sequence);
            let found = harness.record_of(&harness.read_ids(id..id + 1), id);
            assert_eq!(found.map(|record| record.holder.sequence.0), expected, "id {id} in round {round}");
        }
        assert!(newest.keys().all(|&id| harness.needs_read(id)), "the filter denies an id in round {round}");
    }
    harness.evict_before(25, 1);
    assert!(harness.store.shared.get().unwrap().ids.is_empty());
}

#[test]
fn few_new_ids_need_a_read_of_the_disk() {
    let directory = tempfile::tempdir().unwrap();
    let mut harness = with_queue(directory.path());
    harness.add_ids(1..10_000, 0);
    harness.checkpoint();
    drop(harness);
    let mut harness = Harness::open(directory.path(), 0);
    harness.add_ids(10_000..10_100, 0);
    harness.checkpoint();
    assert!((1..10_100).all(|id| harness.needs_read(id)));
    assert!((20_000..30_000).filter(|&id| harness.needs_read(id)).count() < 200);
}

#[test]
fn a_large_purge_and_a_deleted_queue_are_removed_in_steps() {
    let directory = tempfile::tempdir().unwrap();
    let mut harness = with_queue(directory.path());
    harness.add_ids(1..22_001, 0);
    harness.checkpoint();
    let sequences = Sequence(3)..Sequence(22_000);
    harness.change_ids([IdChange::Purged(PurgedRange {
        priority: Priority::default(),
        sequences,
        messages: 21_997,
        at: Timestamp(5),
    })]);
    harness.evict_before(6, 1);
    assert_eq!(harness.known_ids(21_998..22_001).len(), 3);
    harness.evict_before(6, 1);
    assert_eq!([harness.known_ids(0..9), harness.known_ids(20_000..22_001)].concat(), [1, 2, 22_000]);

    harness.push(&[Command::DeleteQueue { queue: QUEUE }]);
    harness.checkpoint();
    assert!(harness.store.shared.get().unwrap().ids.is_empty());
}

#[test]
fn a_missing_row_is_detected() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    let mut harness = with_queue(path);
    harness.add_ids(1..500, 0);
    harness.checkpoint();
    drop(harness);
    assert_eq!(check(path, |_, _| ()).unwrap().damage.items, []);

    let state = StateDb::open(Directory::open(Arc::new(OsEnv), path, 4 << 20).unwrap(), &options()).unwrap();
    state.ids.remove(state.ids.iter().keys().next_back().unwrap().unwrap()).unwrap();
    state.persist().unwrap();
    drop(state);
    assert!(open(path, &options()).unwrap_err().to_string().contains("ids of queue 0"));
    assert!(check(path, |_, _| ()).unwrap().damage.items[0].problem.contains("ids of queue 0"));
}

#[test]
fn results_stay_out_of_the_index_and_an_eviction_takes_the_oldest() {
    let directory = tempfile::tempdir().unwrap();
    with_queue(directory.path()).run_jobs(1..101);
    assert_eq!(check(directory.path(), |_, _| ()).unwrap().damage.items, []);
    let mut harness = Harness::open(directory.path(), 0);
    let usages = Arc::clone(harness.store.id_usages());
    let usage = usages[&key(1).into()];
    let each = RESULT_BYTES + OUTCOME_OVERHEAD_BYTES;
    assert!(usage.bytes < 10_000 && usage.outcome_bytes == 100 * each, "{usage:?}");

    let reader = harness.store.reader();
    let cutoff = |bytes| reader.eviction_cutoff(&usages, bytes).unwrap().map(|key| key.sequence.0);
    assert_eq!([1, 40 * each, 40 * each + 1].map(cutoff), [Some(2), Some(41), Some(42)]);
    let unexpired = reader.usage_since(key(1).into(), usage, Timestamp(11).into()).unwrap().unwrap();
    assert_eq!(unexpired.outcome_bytes, 90 * each);
    assert_eq!(
        reader.eviction_cutoff(&[(key(1).into(), unexpired)].into(), 1).unwrap(),
        Some(bbq_types::ExpiryKey { at: Timestamp(11), sequence: Sequence(12) })
    );
    harness.evict_before(41, 1);
    assert_eq!(cutoff(1), None, "the usages are out of date");
    assert!(harness.has_results(41..101));
    assert_eq!(harness.store.id_usages()[&key(1).into()].outcome_bytes, 60 * each);
    // The second checkpoint waits for the garbage collection that follows the first.
    harness.evict_before(101, 2);
    assert_eq!(harness.store.shared.get().unwrap().blobs.list().unwrap(), [0; 0]);
}

#[test]
fn a_backup_has_the_results_that_are_evicted_while_it_is_read() {
    let directory = tempfile::tempdir().unwrap();
    let [data, file, restored] = ["data", "backup", "restored"].map(|name| directory.path().join(name));
    let mut harness = with_queue(&data);
    harness.run_jobs(1..50);
    let begun = backup::begin(&mut harness);
    harness.run_jobs(50..60);
    harness.evict_before(55, 2);
    backup::read(begun, &file, || ());
    restore(&file, &restored, &options(), |_, _| ()).unwrap();
    assert!(Harness::open(&restored, 0).has_results(1..50));
    harness.evict_before(55, 1);
    assert_eq!(harness.known_ids(1..60), Vec::from_iter(55..60));
}

#[test]
fn damaged_results_come_from_a_peer_with_other_chunks_or_else_count_as_dropped() {
    let directories = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [mut damaged, mut peer] = directories.each_ref().map(|directory| with_queue(directory.path()));
    damaged.run_jobs(1..30);
    peer.run_jobs(1..4);
    peer.run_jobs(4..30);
    damage_values(&damaged, Redundancy::Destroyed, |_| true);
    assert_eq!(repair_from(&damaged, &[&peer], IfMissing::Wait), vec![Some(Replaced::default()); 5]);
    assert!(damaged.has_results(1..30));

    damage_values(&peer, Redundancy::Destroyed, |_| true);
    assert_eq!(peer.result_of(10), AckResult::None, "a read does not wait for the repair");
    repair_from(&peer, &[], IfMissing::MarkLost);
    assert_eq!(peer.result_of(10), AckResult::Dropped);
}

#[test]
fn a_record_lives_as_long_as_its_dead_letter_and_no_longer() {
    let directory = tempfile::tempdir().unwrap();
    let mut harness = with_queue(directory.path());
    harness.add_ids(1..4, 0);
    harness.ack_at(0, 1..4);
    for id in [1, 2] {
        // The index does not mind that the dead letters are in the same queue.
        let link = IdRecord::new(IdHash::of_origin(QUEUE, Sequence(id)), holder(10 + id));
        let location = Location { queue: QUEUE, holder: link.holder };
        harness.change_ids([
            IdChange::Added(IdKind::DeadLetter, Box::new(link)),
            IdChange::DeadLettered(Sequence(id), location),
        ]);
    }
    harness.evict_before(1, 1);
    assert_eq!(harness.known_ids(1..4), [1, 2]);
    harness.ack_at(0, 11..12);
    harness.checkpoint();
    assert_eq!(harness.known_ids(1..4), [2]);
    let sequences = Sequence(12)..Sequence(13);
    harness.change_ids([IdChange::Purged(PurgedRange {
        priority: Priority::default(),
        sequences,
        messages: 1,
        at: Timestamp(0),
    })]);
    harness.checkpoint();
    assert!(harness.store.shared.get().unwrap().ids.is_empty());
}

#[test]
fn a_reclaimed_id_outlives_the_record_of_the_newer_message() {
    let directory = tempfile::tempdir().unwrap();
    let mut harness = with_queue(directory.path());
    harness.add_ids(1..2, 0);
    harness.add_ids(1..2, 1);
    harness.checkpoint();
    harness.ack_at(5, 2..3);
    harness.change_ids([IdChange::Reclaimed { hash: key(1).hash, sequence: Sequence(1), from: Sequence(2) }]);
    harness.evict_before(6, 1);
    assert_eq!(harness.record_of(&harness.read_ids(1..2), 1).unwrap().holder, holder(1));
    harness.ack_at(7, 1..2);
    harness.evict_before(8, 1);
    assert!(harness.store.shared.get().unwrap().ids.is_empty());
}

#[test]
fn a_queue_that_no_checkpoint_has_seen_leaves_no_results_behind() {
    let directory = tempfile::tempdir().unwrap();
    let mut harness = with_queue(directory.path());
    harness.add_ids(1..2, 0);
    harness.ack_at(0, 1..2);
    harness.change_ids([IdChange::Result(Sequence(1), result_for(1), bbq_types::PayloadPosition(0))]);
    harness.push(&[Command::DeleteQueue { queue: QUEUE }]);
    harness.checkpoint();
    let state = harness.store.shared.get().unwrap();
    assert!(state.chunks.is_empty() && state.ids.is_empty());
}
