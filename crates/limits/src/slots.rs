//! A fixed number of slots whose occupants, such as connections, can be evicted to admit new ones.
//!
//! Each slot is charged to an *owner*, which is identified by a peer address or a token name, for example. A
//! slot starts out evictable. *Pinning* it protects it from eviction by newcomers. A method that evicts an
//! occupant returns it, and the caller must close it.
//!
//! Invariants:
//! - When all slots are taken, a newcomer evicts from the owner that has the most evictable slots. That
//!   owner loses its oldest evictable slot.
//! - A sixteenth of the slots is never pinned, so that newcomers can always get in.
//! - An owner can pin its fair share of the slots. If an owner has fewer than `minimum` pinned slots, it can
//!   also take a pinned slot away from the owner with the largest number of them.

use std::collections::{BTreeMap, HashMap};
use std::hash::Hash;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bbq_types::remaining_share;

use crate::semaphore::ShareExhausted;

/// A table of slots for occupants `T` of owners `K`. Clones share the table.
#[derive(Debug)]
pub struct Slots<K, T>(Arc<Mutex<SlotTable<K, T>>>);

/// An occupied slot. Freed on drop.
#[derive(Debug)]
pub struct Slot<K: Eq + Hash, T> {
    slots: Slots<K, T>,
    id: u64,
    state: Mutex<SlotState<K>>,
}

/// Whether a slot can be evicted, and the owner that it is charged to.
#[derive(Debug)]
enum SlotState<K> {
    Evictable(K),
    Pinned(K),
}

#[derive(Debug)]
struct SlotTable<K, T> {
    limit: u64,
    /// The number of slots that each owner may pin regardless of its fair share.
    minimum: u64,
    evictable: Occupants<K, T>,
    pinned: Occupants<K, T>,
    next_id: u64,
}

/// Occupants by owner, oldest first.
#[derive(Debug)]
struct Occupants<K, T> {
    by_owner: HashMap<K, BTreeMap<u64, T>>,
    count: u64,
}

impl<K, T> Clone for Slots<K, T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<K: Eq + Hash + Clone, T> Slots<K, T> {
    /// Creates `limit` free slots, of which each owner may pin at least `minimum`.
    #[must_use]
    pub fn new(limit: u64, minimum: u64) -> Self {
        let table = SlotTable {
            limit,
            minimum,
            evictable: Occupants::default(),
            pinned: Occupants::default(),
            next_id: 0,
        };
        Self(Arc::new(Mutex::new(table)))
    }

    /// Admits `occupant` to an evictable slot. Also returns the occupant that was evicted for it, if any.
    ///
    /// # Errors
    /// If all slots are pinned.
    pub fn admit(&self, owner: &K, occupant: T) -> Result<(Slot<K, T>, Option<T>), ShareExhausted> {
        let mut table = self.lock();
        let mut victim = None;
        if table.evictable.count + table.pinned.count >= table.limit {
            victim = table.evictable.evict_oldest(owner);
            if victim.is_none() {
                return Err(ShareExhausted { held: 0, limit: table.limit });
            }
        }
        let id = table.next_id;
        table.next_id += 1;
        table.evictable.insert(owner.clone(), id, occupant);
        drop(table);
        let state = Mutex::new(SlotState::Evictable(owner.clone()));
        Ok((Slot { slots: self.clone(), id, state }, victim))
    }
}

impl<K, T> Slots<K, T> {
    fn lock(&self) -> MutexGuard<'_, SlotTable<K, T>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<K, T> Default for Occupants<K, T> {
    fn default() -> Self {
        Self { by_owner: HashMap::new(), count: 0 }
    }
}

impl<K: Eq + Hash, T> Occupants<K, T> {
    fn count_of(&self, owner: &K) -> u64 {
        self.by_owner.get(owner).map_or(0, |occupants| occupants.len() as u64)
    }

    fn insert(&mut self, owner: K, id: u64, occupant: T) {
        self.by_owner.entry(owner).or_default().insert(id, occupant);
        self.count += 1;
    }

    fn remove(&mut self, owner: &K, id: u64) -> Option<T> {
        let occupants = self.by_owner.get_mut(owner)?;
        let occupant = occupants.remove(&id)?;
        self.count -= 1;
        if occupants.is_empty() {
            self.by_owner.remove(owner);
        }
        Some(occupant)
    }

    /// The owner with the largest number of occupants. If `newcomer` is tied for first place, it is chosen,
    /// so that it evicts one of its own occupants.
    fn largest_owner(&self, newcomer: &K) -> Option<(&K, &BTreeMap<u64, T>)> {
        self.by_owner.iter().max_by_key(|(owner, occupants)| (occupants.len(), *owner == newcomer))
    }
}

impl<K: Eq + Hash + Clone, T> Occupants<K, T> {
    /// Finds the owner with the most occupants, and removes that owner's oldest occupant.
    fn evict_oldest(&mut self, newcomer: &K) -> Option<T> {
        let (owner, occupants) = self.largest_owner(newcomer)?;
        let owner = owner.clone();
        let id = *occupants.keys().next()?;
        self.remove(&owner, id)
    }
}

impl<K: Eq + Hash + Clone, T> SlotTable<K, T> {
    /// Checks that `owner` may pin another slot. Returns the occupant that was evicted for it, if any.
    fn admit_pin(&mut self, owner: &K) -> Result<Option<T>, ShareExhausted> {
        let owner_pins = self.pinned.count_of(owner);
        let pinned_max = self.limit - self.limit / 16;
        if remaining_share(pinned_max, self.pinned.count, owner_pins) > 0
            || (owner_pins < self.minimum && self.pinned.count < pinned_max)
        {
            return Ok(None);
        }
        let most_pins = self.pinned.largest_owner(owner).map_or(0, |(_, occupants)| occupants.len() as u64);
        // Evict only from an owner that has at least two more pinned slots than `owner`. Otherwise the two
        // owners would keep evicting each other.
        if owner_pins < self.minimum && owner_pins + 1 < most_pins {
            return Ok(self.pinned.evict_oldest(owner));
        }
        Err(ShareExhausted { held: owner_pins, limit: self.limit })
    }
}

impl<K: Eq + Hash + Clone, T> Slot<K, T> {
    /// Protects the slot from newcomers and charges it to `owner`. Does nothing if it is already pinned.
    /// Returns the occupant that was evicted to give `owner` its minimum, if any.
    ///
    /// # Errors
    /// If `owner` has already pinned its share.
    pub fn pin(&self, owner: &K) -> Result<Option<T>, ShareExhausted> {
        let mut state = self.lock();
        let SlotState::Evictable(previous_owner) = &*state else { return Ok(None) };
        let mut table = self.slots.lock();
        // If the occupant is not in the table, it has been evicted and is about to close.
        let Some(occupant) = table.evictable.remove(previous_owner, self.id) else { return Ok(None) };
        let admission = table.admit_pin(owner);
        if admission.is_err() {
            table.evictable.insert(previous_owner.clone(), self.id, occupant);
            return admission;
        }
        table.pinned.insert(owner.clone(), self.id, occupant);
        drop(table);
        *state = SlotState::Pinned(owner.clone());
        admission
    }

    /// How many slots of this slot's table `owner` has pinned.
    #[must_use]
    pub fn pins_of(&self, owner: &K) -> u64 {
        self.slots.lock().pinned.count_of(owner)
    }

    /// Makes the slot evictable again.
    pub fn unpin(&self) {
        let mut state = self.lock();
        if let SlotState::Pinned(owner) = &*state {
            let owner = owner.clone();
            let mut table = self.slots.lock();
            if let Some(occupant) = table.pinned.remove(&owner, self.id) {
                table.evictable.insert(owner.clone(), self.id, occupant);
            }
            *state = SlotState::Evictable(owner);
        }
    }
}

impl<K: Eq + Hash, T> Slot<K, T> {
    fn lock(&self) -> MutexGuard<'_, SlotState<K>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<K: Eq + Hash, T> Drop for Slot<K, T> {
    fn drop(&mut self) {
        let state = self.state.get_mut().unwrap_or_else(PoisonError::into_inner);
        let mut table = self.slots.0.lock().unwrap_or_else(PoisonError::into_inner);
        // An evicted occupant is no longer in the table.
        let occupant = match state {
            SlotState::Evictable(owner) => table.evictable.remove(owner, self.id),
            SlotState::Pinned(owner) => table.pinned.remove(owner, self.id),
        };
        drop(table);
        // Dropping an occupant can run arbitrary code, so do it outside the lock.
        drop(occupant);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type HeldSlots = Vec<Slot<&'static str, u32>>;

    /// Admits `occupants`, and returns their slots and the evicted occupants.
    fn fill(
        slots: &Slots<&'static str, u32>,
        owner: &'static str,
        occupants: std::ops::Range<u32>,
    ) -> (HeldSlots, Vec<u32>) {
        let admissions = occupants.map(|occupant| slots.admit(&owner, occupant).unwrap());
        let (held, victims): (Vec<_>, Vec<_>) = admissions.unzip();
        (held, victims.into_iter().flatten().collect())
    }

    /// The number of evictable and of pinned slots.
    fn slot_counts<K>(slots: &Slots<K, u32>) -> (u64, u64) {
        let table = slots.lock();
        (table.evictable.count, table.pinned.count)
    }

    #[test]
    fn a_flood_from_one_address_evicts_only_itself() {
        let slots = Slots::new(10, 0);
        let (honest, _) = fill(&slots, "honest", 0..1);
        let (flood, victims) = fill(&slots, "flood", 100..200);
        assert_eq!(
            victims,
            (100..191).collect::<Vec<_>>(),
            "the flooding address evicts its own oldest occupants"
        );
        let (newcomer, victims) = fill(&slots, "newcomer", 1..4);
        assert!(victims.len() == 3 && victims.iter().all(|&victim| victim >= 191), "{victims:?}");
        assert_eq!(slot_counts(&slots), (10, 0));
        drop((honest, flood, newcomer));
        let table = slots.lock();
        assert_eq!((table.evictable.count, table.evictable.by_owner.len()), (0, 0));
    }

    #[test]
    fn a_pinned_slot_is_not_evicted_and_is_charged_to_its_new_owner() {
        let slots = Slots::new(8, 0);
        let mut pinned = Vec::new();
        for occupant in 0..4 {
            let (slot, _) = slots.admit(&"address", occupant).unwrap();
            slot.pin(&"token").unwrap();
            slot.pin(&"other").unwrap();
            pinned.push(slot);
        }
        let (fifth, _) = slots.admit(&"address", 4).unwrap();
        assert_eq!(fifth.pin(&"token"), Err(ShareExhausted { held: 4, limit: 8 }));
        assert_eq!(fifth.pin(&"other"), Ok(None));
        let (occupants, victims) = fill(&slots, "address", 5..50);
        assert_eq!(victims.len(), 45 - 3, "pinned slots stay: {victims:?}");
        drop((pinned, fifth, occupants));
        assert_eq!(slot_counts(&slots), (0, 0));
    }

    #[test]
    fn admission_fails_only_when_all_slots_are_pinned() {
        let slots = Slots::new(1, 0);
        let (only, _) = slots.admit(&"a", 1).unwrap();
        only.pin(&"token").unwrap();
        assert_eq!(slots.admit(&"b", 2).unwrap_err(), ShareExhausted { held: 0, limit: 1 });
        only.unpin();
        let (second, victim) = slots.admit(&"b", 2).unwrap();
        assert_eq!(victim, Some(1));
        assert_eq!(only.pin(&"token"), Ok(None), "pinning an evicted slot does nothing");
        drop((only, second));
        assert_eq!(slot_counts(&slots), (0, 0));
    }

    /// Admits an occupant and tries to pin its slot. Drops the slots of evicted occupants.
    fn admit_and_pin(slots: &Slots<u32, u32>, held: &mut HashMap<u32, Slot<u32, u32>>, owner: u32) -> bool {
        let occupant = u32::try_from(slots.lock().next_id).unwrap();
        let (slot, victim) = slots.admit(&owner, occupant).unwrap();
        victim.map(|victim| held.remove(&victim));
        let result = slot.pin(&owner);
        if let Ok(victim) = result {
            victim.map(|victim| held.remove(&victim).expect("the evicted occupant had a slot"));
            held.insert(occupant, slot);
        }
        result.is_ok()
    }

    #[test]
    fn a_new_owner_can_pin_its_minimum_in_a_full_table() {
        let slots = Slots::new(64, 2);
        let mut held = HashMap::new();
        for owner in 0..20 {
            while admit_and_pin(&slots, &mut held, owner) {}
            assert!(slot_counts(&slots).1 <= 60, "some slots stay unpinned");
        }
        assert!(admit_and_pin(&slots, &mut held, 99) && admit_and_pin(&slots, &mut held, 99));
        let pins_per_owner = slots.lock().pinned.by_owner.values().map(BTreeMap::len).collect::<Vec<_>>();
        assert!(
            pins_per_owner.len() == 21 && pins_per_owner.iter().all(|&count| count >= 2),
            "{pins_per_owner:?}"
        );
    }

    #[test]
    fn owners_below_the_minimum_do_not_evict_each_other() {
        let slots = Slots::new(16, 4);
        let mut held = HashMap::new();
        for owner in (0..30).chain(0..30) {
            while admit_and_pin(&slots, &mut held, owner) {}
        }
        assert_eq!(held.len(), 15);
        let pin_owners =
            slots.lock().pinned.by_owner.keys().copied().collect::<std::collections::BTreeSet<_>>();
        assert_eq!(pin_owners.len(), 15, "one slot each");
        assert!(!admit_and_pin(&slots, &mut held, 99));
    }
}
