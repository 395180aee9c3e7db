//! Damaged values are replaced with the copies of stores that have checkpointed at other times.

use std::fs;
use std::path::Path;

use super::model::Harness;
use crate::ValueRepair;
use crate::check::check;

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

/// Damages every value in a blob file, as a scrub would find it.
fn damage_all_values(repair: &ValueRepair) {
    let shared = repair.shared.upgrade().unwrap();
    let state = shared.get().unwrap();
    for file in state.blobs.list().unwrap() {
        // Garbage collection may delete a file meanwhile.
        let Ok((keys, values_bytes)) = state.blobs.read_index(file) else { continue };
        keys.iter().for_each(|key| _ = shared.damage.add_bad_key(key));
        let Ok(opened) = fs::File::options().write(true).open(state.blobs.path(file)) else { continue };
        let length = opened.metadata().unwrap().len();
        opened.set_len(length - values_bytes).and_then(|()| opened.set_len(length)).unwrap();
    }
}

/// Offers the copies of `peer`. Returns how many were taken, and how many were not.
fn repair_from(repair: &ValueRepair, peer: &Harness) -> (usize, usize) {
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let requests = repair.requests().unwrap();
    let replaced = requests.iter().filter(|request| {
        let copy = peer.store.value_repair().copy(request).unwrap();
        copy.is_some_and(|copy| runtime.block_on(repair.replace(request, copy)))
    });
    let replaced = replaced.count();
    (replaced, requests.len() - replaced)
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
        let repair = damaged.store.value_repair();
        damage_all_values(&repair);
        for peer in [&ahead, &behind] {
            let (replaced, refused) = repair_from(&repair, peer);
            totals = (totals.0 + replaced, totals.1 + refused);
        }
        repair_from(&repair, &level);
        damaged.check();
        (0..100).for_each(|_| damaged.step());
        damaged.checkpoint();
        damaged.check();
        drop(damaged);
        assert_eq!(check(directories[0].path(), |_, _| ()).unwrap().damage.items, [], "seed {seed}");
    }
    assert!(totals.0 > 10 && totals.1 > 0, "{totals:?}");
}
