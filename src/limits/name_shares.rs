//! Counts per token name how much of a limited resource queues and topics hold.
//!
//! A queue counts for one name at a time: that of the consumer that took the first message, or of the queue's creator.
//! Only the leader knows this. So after a start, a queue counts for the next name that uses it.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::hash::Hash;
use std::sync::Arc;

use bbq_types::FairShare;

use super::CallerName;

/// The amount that each `K` holds, and the name that it counts for.
#[derive(Debug)]
pub(crate) struct ResourceUsage<K> {
    /// Without a limit: the engine knows how much there is in all, also of what was there before the start.
    names: FairShare<CallerName>,
    /// Only things that hold something.
    things: HashMap<K, (CallerName, u64)>,
}

impl<K> Default for ResourceUsage<K> {
    fn default() -> Self {
        Self { names: FairShare::default(), things: HashMap::new() }
    }
}

impl<K: Eq + Hash> ResourceUsage<K> {
    /// Notes how much a thing holds now. If it held nothing, it counts for `name` from now on.
    pub(crate) fn set(&mut self, thing: K, held: u64, name: impl FnOnce() -> CallerName) {
        match self.things.entry(thing) {
            Entry::Vacant(_) if held == 0 => {}
            Entry::Vacant(entry) => {
                let name = name();
                entry.insert((Arc::clone(&name), held));
                self.names.add(name, held);
            }
            Entry::Occupied(mut entry) => {
                let (name, before) = entry.get_mut();
                if held > *before {
                    self.names.add(Arc::clone(name), held - *before);
                } else {
                    self.names.release(name, *before - held);
                }
                *before = held;
                if held == 0 {
                    entry.remove();
                }
            }
        }
    }

    /// How much all of them hold.
    pub(crate) fn held(&self) -> u64 {
        self.names.held()
    }

    /// How much the things of a name hold.
    pub(crate) fn held_by(&self, name: &CallerName) -> u64 {
        self.names.held_by(name)
    }

    /// The name that a thing counts for, if it holds something.
    pub(crate) fn caller_of(&self, thing: &K) -> Option<&CallerName> {
        self.things.get(thing).map(|(name, _)| name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thing_counts_for_one_name_until_it_holds_nothing() {
        let (mut shares, [a, b]) = (ResourceUsage::default(), ["a", "b"].map(CallerName::from));
        shares.set(1, 5, || Arc::clone(&a));
        shares.set(1, 3, || Arc::clone(&b));
        shares.set(2, 4, || Arc::clone(&a));
        assert_eq!((shares.held_by(&a), shares.held_by(&b)), (7, 0));
        shares.set(1, 0, || Arc::clone(&b));
        assert_eq!(shares.caller_of(&1), None);
        shares.set(1, 2, || Arc::clone(&b));
        assert_eq!((shares.held_by(&a), shares.held_by(&b)), (4, 2));
        shares.set(1, 0, || Arc::clone(&a));
        shares.set(2, 0, || Arc::clone(&a));
        assert_eq!((shares.held(), shares.things.len()), (0, 0), "nothing is left behind");
    }
}
