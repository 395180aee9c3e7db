//! Places for guests that may have to go again when others need them.
//!
//! Always true:
//! - at most `limit` places are taken;
//! - a newcomer gets in as long as there is a guest whose place was not kept. When all are taken it gets the oldest of the owner
//!   that has the most;
//! - an owner keeps no more than its share, but `least` places in any case: if that is one too many, the owner that keeps the most
//!   loses one;
//! - a sixteenth of the places is never kept, so that newcomers get in.
//!
//! It ends nobody itself: whoever lets a newcomer in, or keeps a place, tells the guest that lost its own.

use std::collections::{BTreeMap, HashMap};
use std::hash::Hash;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bbq_types::remaining_share;

use super::ShareExhausted;

/// All places. Clones are the same ones.
#[derive(Debug)]
pub struct Slots<K, G>(Arc<Mutex<PlaceTable<K, G>>>);

/// A place, free again when this is dropped.
#[derive(Debug)]
pub struct Slot<K: Eq + Hash, G> {
    places: Slots<K, G>,
    number: u64,
    hold: Mutex<Firmness<K>>,
}

/// How firmly a place is held.
#[derive(Debug)]
enum Firmness<K> {
    /// Until a newcomer needs it.
    Loose(K),
    /// For as long as the guest stays.
    Kept(K),
}

#[derive(Debug)]
struct PlaceTable<K, G> {
    limit: u64,
    /// The number of places that each owner is guaranteed, however many others use.
    least: u64,
    loose: Guests<K, G>,
    kept: Guests<K, G>,
    next: u64,
}

/// Guests by owner, the oldest first; only owners that have some.
#[derive(Debug)]
struct Guests<K, G> {
    by_owner: HashMap<K, BTreeMap<u64, G>>,
    count: u64,
}

impl<K, G> Clone for Slots<K, G> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<K: Eq + Hash + Clone, G> Slots<K, G> {
    /// So many places, all free, of which each owner may keep `least`.
    #[must_use]
    pub fn new(limit: u64, least: u64) -> Self {
        let table = PlaceTable { limit, least, loose: Guests::default(), kept: Guests::default(), next: 0 };
        Self(Arc::new(Mutex::new(table)))
    }

    /// Lets a guest in, perhaps in the place of another, which is returned and has to be told.
    ///
    /// # Errors
    /// If all places are kept.
    pub fn admit(&self, owner: &K, guest: G) -> Result<(Slot<K, G>, Option<G>), ShareExhausted> {
        let mut table = self.lock();
        let mut loser = None;
        if table.loose.count + table.kept.count >= table.limit {
            loser = table.loose.take_oldest(owner);
            if loser.is_none() {
                return Err(ShareExhausted { held: 0, limit: table.limit });
            }
        }
        let number = table.next;
        table.next += 1;
        table.loose.insert(owner.clone(), number, guest);
        drop(table);
        let hold = Mutex::new(Firmness::Loose(owner.clone()));
        Ok((Slot { places: self.clone(), number, hold }, loser))
    }
}

impl<K, G> Slots<K, G> {
    fn lock(&self) -> MutexGuard<'_, PlaceTable<K, G>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<K, G> Default for Guests<K, G> {
    fn default() -> Self {
        Self { by_owner: HashMap::new(), count: 0 }
    }
}

impl<K: Eq + Hash, G> Guests<K, G> {
    fn of(&self, owner: &K) -> u64 {
        self.by_owner.get(owner).map_or(0, |guests| guests.len() as u64)
    }

    fn insert(&mut self, owner: K, number: u64, guest: G) {
        self.by_owner.entry(owner).or_default().insert(number, guest);
        self.count += 1;
    }

    fn remove(&mut self, owner: &K, number: u64) -> Option<G> {
        let guests = self.by_owner.get_mut(owner)?;
        let guest = guests.remove(&number)?;
        self.count -= 1;
        if guests.is_empty() {
            self.by_owner.remove(owner);
        }
        Some(guest)
    }

    /// The owner with the most guests. `newcomer` wins a tie.
    fn largest(&self, newcomer: &K) -> Option<(&K, &BTreeMap<u64, G>)> {
        self.by_owner.iter().max_by_key(|(owner, guests)| (guests.len(), *owner == newcomer))
    }
}

impl<K: Eq + Hash + Clone, G> Guests<K, G> {
    /// Takes the oldest of whoever has the most.
    fn take_oldest(&mut self, newcomer: &K) -> Option<G> {
        let (owner, guests) = self.largest(newcomer)?;
        let (owner, number) = (owner.clone(), *guests.keys().next()?);
        self.remove(&owner, number)
    }
}

impl<K: Eq + Hash + Clone, G> PlaceTable<K, G> {
    /// Makes room for one more place that `owner` keeps, if it may have one. Who lost its own for that.
    fn make_room_to_keep(&mut self, owner: &K) -> Result<Option<G>, ShareExhausted> {
        let (own, most) = (self.kept.of(owner), self.limit - self.limit / 16);
        if remaining_share(most, self.kept.count, own) > 0 || (own < self.least && self.kept.count < most) {
            return Ok(None);
        }
        let largest = self.kept.largest(owner).map_or(0, |(_, guests)| guests.len() as u64);
        // Or both would take it from each other for ever.
        if own < self.least && own + 1 < largest {
            return Ok(self.kept.take_oldest(owner));
        }
        Err(ShareExhausted { held: own, limit: self.limit })
    }
}

impl<K: Eq + Hash + Clone, G> Slot<K, G> {
    /// Keeps the place for as long as the guest stays, and counts it for `owner`. Once it is kept that changes no more. Another
    /// guest may lose its place for that; it is returned and has to be told.
    ///
    /// # Errors
    /// If that owner keeps its share already.
    pub fn pin(&self, owner: &K) -> Result<Option<G>, ShareExhausted> {
        let mut hold = self.lock();
        let Firmness::Loose(guest_of) = &*hold else { return Ok(None) };
        let mut table = self.places.lock();
        // If it is not there, it has lost its place, and is about to go.
        let Some(guest) = table.loose.remove(guest_of, self.number) else { return Ok(None) };
        let room = table.make_room_to_keep(owner);
        if room.is_err() {
            table.loose.insert(guest_of.clone(), self.number, guest);
            return room;
        }
        table.kept.insert(owner.clone(), self.number, guest);
        drop(table);
        *hold = Firmness::Kept(owner.clone());
        room
    }

    /// Gives up the right to stay: the next newcomer that needs a place may have this one.
    pub fn unpin(&self) {
        let mut hold = self.lock();
        if let Firmness::Kept(owner) = &*hold {
            let owner = owner.clone();
            let mut table = self.places.lock();
            if let Some(guest) = table.kept.remove(&owner, self.number) {
                table.loose.insert(owner.clone(), self.number, guest);
            }
            *hold = Firmness::Loose(owner);
        }
    }
}

impl<K: Eq + Hash, G> Slot<K, G> {
    fn lock(&self) -> MutexGuard<'_, Firmness<K>> {
        self.hold.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<K: Eq + Hash, G> Drop for Slot<K, G> {
    fn drop(&mut self) {
        let hold = self.hold.get_mut().unwrap_or_else(PoisonError::into_inner);
        let mut table = self.places.0.lock().unwrap_or_else(PoisonError::into_inner);
        // Nobody is there if another has the place.
        let guest = match hold {
            Firmness::Loose(owner) => table.loose.remove(owner, self.number),
            Firmness::Kept(owner) => table.kept.remove(owner, self.number),
        };
        drop(table);
        // Dropping a guest may run any code, so do it outside the lock.
        drop(guest);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Held = Vec<Slot<&'static str, u32>>;

    /// Lets guests in, numbered as they come, and says who had to go.
    fn fill(
        places: &Slots<&'static str, u32>,
        owner: &'static str,
        guests: std::ops::Range<u32>,
    ) -> (Held, Vec<u32>) {
        let entered = guests.map(|guest| places.admit(&owner, guest).unwrap());
        let (held, losers): (Vec<_>, Vec<_>) = entered.unzip();
        (held, losers.into_iter().flatten().collect())
    }

    /// How many may have to go, and how many stay.
    fn taken<K>(places: &Slots<K, u32>) -> (u64, u64) {
        let table = places.lock();
        (table.loose.count, table.kept.count)
    }

    #[test]
    fn a_flood_from_one_address_replaces_itself_and_keeps_nobody_out() {
        let places = Slots::new(10, 0);
        let (honest, _) = fill(&places, "honest", 0..1);
        let (flood, losers) = fill(&places, "flood", 100..200);
        assert_eq!(losers, (100..191).collect::<Vec<_>>(), "the oldest of its own");
        let (newcomer, losers) = fill(&places, "newcomer", 1..4);
        assert!(losers.len() == 3 && losers.iter().all(|&loser| loser >= 191), "{losers:?}");
        assert_eq!(taken(&places), (10, 0));
        drop((honest, flood, newcomer));
        let table = places.lock();
        assert_eq!((table.loose.count, table.loose.by_owner.len()), (0, 0));
    }

    #[test]
    fn a_kept_place_is_for_its_guest_and_counts_for_its_new_owner() {
        let places = Slots::new(8, 0);
        let mut kept = Vec::new();
        for guest in 0..4 {
            let (place, _) = places.admit(&"address", guest).unwrap();
            place.pin(&"token").unwrap();
            place.pin(&"other").unwrap();
            kept.push(place);
        }
        let (fifth, _) = places.admit(&"address", 4).unwrap();
        assert_eq!(fifth.pin(&"token"), Err(ShareExhausted { held: 4, limit: 8 }));
        assert_eq!(fifth.pin(&"other"), Ok(None));
        let (guests, losers) = fill(&places, "address", 5..50);
        assert_eq!(losers.len(), 45 - 3, "those that are kept stay: {losers:?}");
        drop((kept, fifth, guests));
        assert_eq!(taken(&places), (0, 0));
    }

    #[test]
    fn only_when_all_are_kept_nobody_gets_in() {
        let places = Slots::new(1, 0);
        let (only, _) = places.admit(&"a", 1).unwrap();
        only.pin(&"token").unwrap();
        assert_eq!(places.admit(&"b", 2).unwrap_err(), ShareExhausted { held: 0, limit: 1 });
        only.unpin();
        let (second, loser) = places.admit(&"b", 2).unwrap();
        assert_eq!(loser, Some(1));
        assert_eq!(only.pin(&"token"), Ok(None), "it is about to go");
        drop((only, second));
        assert_eq!(taken(&places), (0, 0));
    }
    /// Lets a guest in and keeps its place, if it may; tells the guests that lose theirs by dropping them.
    fn keep(places: &Slots<u32, u32>, held: &mut HashMap<u32, Slot<u32, u32>>, owner: u32) -> bool {
        let guest = u32::try_from(places.lock().next).unwrap();
        let (place, loser) = places.admit(&owner, guest).unwrap();
        loser.map(|loser| held.remove(&loser));
        let kept = place.pin(&owner);
        if let Ok(loser) = kept {
            loser.map(|loser| held.remove(&loser).expect("it had a place"));
            held.insert(guest, place);
        }
        kept.is_ok()
    }

    #[test]
    fn a_new_owner_keeps_a_place_however_many_have_taken_their_share() {
        let (places, mut held) = (Slots::new(64, 2), HashMap::new());
        for owner in 0..20 {
            while keep(&places, &mut held, owner) {}
            assert!(taken(&places).1 <= 60, "some are left for newcomers");
        }
        assert!(keep(&places, &mut held, 99) && keep(&places, &mut held, 99));
        let all = places.lock().kept.by_owner.values().map(BTreeMap::len).collect::<Vec<_>>();
        assert!(all.len() == 21 && all.iter().all(|&count| count >= 2), "{all:?}");
    }

    #[test]
    fn owners_that_have_the_least_take_nothing_from_each_other() {
        let (places, mut held) = (Slots::new(16, 4), HashMap::new());
        for owner in (0..30).chain(0..30) {
            while keep(&places, &mut held, owner) {}
        }
        assert_eq!(held.len(), 15);
        let before = places.lock().kept.by_owner.keys().copied().collect::<std::collections::BTreeSet<_>>();
        assert_eq!(before.len(), 15, "one each, and it stays so");
        assert!(!keep(&places, &mut held, 99));
    }
}
