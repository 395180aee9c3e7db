//! Damaged values are replaced with the copies of stores that have checkpointed at other times.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use bbq_types::Content;

use super::model::Harness;
use crate::blobs::format::Pointer;
use crate::check::check;
use crate::{IfMissing, Replaced, ValueCopy, ValueRequest};

/// A store after `steps` entries, with a checkpoint after each `interval` of them and at the end.
fn store_at(path: &Path, seed: u64, steps: u64, interval: u64) -> Harness {
    let mut harness = Harness::open(path, seed);
    for step in 1..=steps {
        harness.step();
        if step % interval == 0 || step == steps {
            harness.checkpoint();
        }
    }
    harness
}

/// Whether the damage to a value also hits its redundancy.
#[derive(Clone, Copy)]
pub(super) enum Redundancy {
    Intact,
    Destroyed,
}

/// Zeroes the values of the blob files that `is_hit` selects by their position, and reports them as a scrub would.
pub(super) fn damage_values(harness: &Harness, redundancy: Redundancy, is_hit: impl Fn(usize) -> bool) {
    let shared = &harness.store.shared;
    let state = shared.get().unwrap();
    let rows =
        [&state.chunks, &state.parts, &state.pages, &state.page_bodies].into_iter().flatten().flatten();
    let values = rows.filter_map(|(key, row)| Some((Pointer::decode(&key, &row)?, key)));
    for (_, (pointer, key)) in values.enumerate().filter(|&(position, _)| is_hit(position)) {
        // Garbage collection may delete a file meanwhile.
        let Ok(file) = fs::File::options().write(true).open(state.blobs.path(pointer.file)) else { continue };
        let zero =
            |offset: u32, bytes: u16| file.write_all_at(&vec![0; bytes.into()], offset.into()).unwrap();
        if matches!(redundancy, Redundancy::Destroyed) {
            zero(pointer.redundancy_offset, pointer.redundancy_bytes);
        }
        zero(pointer.offset, pointer.bytes);
        shared.damage.add_bad_key(&key);
    }
}

/// Offers the copies of `peers`. Returns the result for each damaged value.
pub(super) fn repair_from(
    damaged: &Harness,
    peers: &[&Harness],
    if_missing: IfMissing,
) -> Vec<Option<Replaced>> {
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let repair = damaged.store.value_repair();
    let replace = |request: &ValueRequest| {
        let answers = peers.iter().map(|peer| peer.store.value_repair().answer(&request.encode()));
        let copies =
            answers.filter_map(|answer| ValueCopy::decode(&answer)).chain(repair.correct(request)).collect();
        runtime.block_on(repair.replace(request, copies, if_missing))
    };
    repair.requests().unwrap().iter().map(replace).collect()
}

#[test]
fn every_value_is_replaced_and_never_by_a_copy_that_lacks_messages() {
    let mut totals = (0, 0);
    for seed in 0..3 {
        let directories = [(); 4].map(|()| tempfile::tempdir().unwrap());
        let behind = store_at(directories[1].path(), seed, 300, 170);
        let ahead = store_at(directories[2].path(), seed, 460, 40);
        let level = store_at(directories[3].path(), seed, 400, 37);
        let mut damaged = store_at(directories[0].path(), seed, 400, 130);
        damage_values(&damaged, Redundancy::Destroyed, |_| true);
        for peer in [&ahead, &behind] {
            let results = repair_from(&damaged, &[peer], IfMissing::Wait);
            let replaced = results.iter().flatten().count();
            totals = (totals.0 + replaced, totals.1 + results.len() - replaced);
        }
        repair_from(&damaged, &[&level], IfMissing::Wait);
        damaged.check();
        (0..100).for_each(|_| damaged.step());
        damaged.checkpoint();
        damaged.check();
        drop(damaged);
        assert_eq!(check(directories[0].path(), |_, _| ()).unwrap().damage.items, [], "seed {seed}");
    }
    assert!(totals.0 > 10 && totals.1 > 0, "{totals:?}");
}

#[test]
fn messages_are_pieced_together_from_peers_that_are_damaged_themselves() {
    let directories = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let damaged = store_at(directories[0].path(), 1, 400, 130);
    let peers = [1, 2].map(|index| store_at(directories[index].path(), 1, 400, 37));
    damage_values(&damaged, Redundancy::Intact, |_| true);
    damage_values(&peers[0], Redundancy::Intact, |position| position % 2 == 0);
    damage_values(&peers[1], Redundancy::Intact, |position| position % 2 == 1);
    // The markers of a peer must not pass for messages.
    repair_from(&peers[0], &[], IfMissing::MarkLost);
    let results = repair_from(&damaged, &[&peers[0], &peers[1]], IfMissing::Wait);
    assert!(
        results.len() > 3 && results.iter().all(|result| *result == Some(Replaced::default())),
        "{results:?}"
    );
    damaged.check();
}

#[test]
fn markers_of_lost_messages_keep_the_state_consistent() {
    for seed in 0..3 {
        let directory = tempfile::tempdir().unwrap();
        let damaged = store_at(directory.path(), seed, 400, 130);
        damage_values(&damaged, Redundancy::Intact, |_| true);
        let waiting = repair_from(&damaged, &[], IfMissing::Wait).iter().filter(|it| it.is_none()).count();
        let results = repair_from(&damaged, &[], IfMissing::MarkLost);
        assert!(
            waiting > 0 && results.iter().all(|result| result.as_ref().is_some_and(|it| !it.lost.is_empty())),
            "{results:?}"
        );
        drop(damaged);
        assert_eq!(check(directory.path(), |_, _| ()).unwrap().damage.items, [], "seed {seed}");
    }
}

#[test]
fn no_damaged_region_of_a_sixth_of_a_file_is_beyond_setting_aside() {
    // The small run takes the first and the last sixth.
    for sixth in (0..6).step_by(super::scaled(5, 1)) {
        let directory = tempfile::tempdir().unwrap();
        let damaged = super::blobs::filled_with_small_messages(directory.path());
        let shared = &damaged.store.shared;
        let state = shared.get().unwrap();
        for number in state.blobs.list().unwrap() {
            let pointers = state.search_pointers_into(number).unwrap();
            let Ok(file) = fs::File::options().write(true).open(state.blobs.path(number)) else { continue };
            let length = file.metadata().unwrap().len() / 6;

            file.write_all_at(&vec![0; usize::try_from(length).unwrap()], sixth * length).unwrap();
            pointers.iter().for_each(|(key, _)| _ = shared.damage.add_bad_key(key));
        }
        let results = repair_from(&damaged, &[], IfMissing::MarkLost);
        assert!(!results.is_empty() && results.iter().all(Option::is_some), "{sixth}: {results:?}");
    }
}

#[test]
fn a_missing_file_is_replaced_once_a_peer_has_provided_its_values() {
    let directories = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let mut damaged = store_at(directories[0].path(), 1, 400, 130);
    let peer = store_at(directories[1].path(), 1, 400, 37);
    let state = damaged.store.shared.get().unwrap();
    let file = state.last_blob_file().unwrap();
    fs::remove_file(state.blobs.path(file)).unwrap();
    damaged.store.shared.damage.report(&state.blobs.read_index(file).unwrap_err());
    drop(state);
    // The first round finds the values, the second repairs them, and the third can drop the file at the latest.
    assert_eq!(repair_from(&damaged, &[&peer], IfMissing::Wait), [None]);

    (0..2).for_each(|_| _ = repair_from(&damaged, &[&peer], IfMissing::Wait));
    assert_eq!(damaged.store.value_repair().requests().unwrap(), []);
    damaged.step();
    damaged.check();
    drop(damaged);
    assert_eq!(check(directories[0].path(), |_, _| ()).unwrap().damage.items, []);
}

#[test]
fn the_chunks_of_a_small_file_are_set_aside_although_all_of_it_is_zeroed() {
    let directory = tempfile::tempdir().unwrap();
    let mut damaged = Harness::open(directory.path(), 0);
    damaged.push(&[super::lifecycle::create()]);
    let noise = |_| Content((0..1000).map(|_| rand::random::<u8>()).collect());
    super::removal::store_all(&mut damaged, (0..50).map(noise).collect());
    damage_values(&damaged, Redundancy::Destroyed, |_| true);
    // A file that is missing may come back.
    let path = directory.path().join("bodies/00000000000000000001.bodies");
    fs::rename(&path, path.with_extension("away")).unwrap();
    assert!(repair_from(&damaged, &[], IfMissing::MarkLost).iter().all(Option::is_none));
    fs::rename(path.with_extension("away"), &path).unwrap();
    let results = repair_from(&damaged, &[], IfMissing::MarkLost);
    assert_eq!(results.iter().map(|result| result.as_ref().unwrap().lost.len()).sum::<usize>(), 50);
}
