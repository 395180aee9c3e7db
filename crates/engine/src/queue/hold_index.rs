//! The collections behind a queue's holds; `holds` has their rules.
//!
//! Invariant: `kinds`, `rates` and `arrivals` are derived from `by_name` and `buckets`.

use std::collections::BTreeMap;

use bbq_types::{FairnessKey, Group, Hold, RateBucket};

#[derive(Debug, Default, Hash)]
pub(super) struct Holds {
    pub(super) by_name: BTreeMap<FairnessKey, Hold>,
    /// The name of each kind in `by_name`.
    pub(super) kinds: BTreeMap<String, FairnessKey>,
    /// The number of holds that have a rate.
    pub(super) rates: usize,
    /// No bucket is empty.
    pub(super) buckets: BTreeMap<u16, RateBucket>,
    /// The number of arrival times in all buckets.
    pub(super) arrivals: usize,
}

impl Holds {
    pub(super) fn set_hold(&mut self, name: FairnessKey, hold: Option<Hold>) {
        if let Some(old) = self.by_name.remove(&name) {
            self.rates -= usize::from(old.rate.is_some());
            if let Group::Kind(kind) = &old.group {
                self.kinds.remove(kind);
            }
        }
        let Some(hold) = hold else { return };
        self.rates += usize::from(hold.rate.is_some());
        if let Group::Kind(kind) = &hold.group {
            self.kinds.insert(kind.clone(), name);
        }
        self.by_name.insert(name, hold);
    }

    pub(super) fn update_bucket<T>(&mut self, number: u16, update: impl FnOnce(&mut RateBucket) -> T) -> T {
        let bucket = self.buckets.entry(number).or_default();
        self.arrivals -= bucket.entries().len();
        let result = update(bucket);
        self.arrivals += bucket.entries().len();
        if bucket.entries().is_empty() {
            self.buckets.remove(&number);
        }
        result
    }
}
