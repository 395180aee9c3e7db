//! The deduplication ids that a queue remembers, in the order of their messages, which is the order of time. So the first to be forgotten is
//! always the one in front.
//!
//! Always true: an id that is known is in the order, at its latest message.

use std::collections::{HashMap, VecDeque};
use std::hash::{Hash, Hasher};

use bbq_types::{DeduplicationId, Duration, Sequence, Timestamp};

/// The ids that one queue remembers. Each takes 60 to 120 bytes, depending on how full the tables are.
#[derive(Debug, Default)]
pub(crate) struct Remembered {
    ids: HashMap<DeduplicationId, Sequence>,
    order: VecDeque<(Sequence, Timestamp, DeduplicationId)>,
    /// When the first is to be forgotten, as the engine has it.
    pub(crate) noted: Option<Timestamp>,
}

impl Remembered {
    /// The message that is forgotten next.
    pub(crate) fn first(&self) -> Option<Sequence> {
        self.order.front().map(|&(sequence, ..)| sequence)
    }

    pub(crate) fn len(&self) -> usize {
        self.order.len()
    }

    pub(crate) fn insert(&mut self, sequence: Sequence, at: Timestamp, id: DeduplicationId) {
        self.ids.insert(id, sequence);
        self.order.push_back((sequence, at, id));
    }

    /// The message of that id, if it is still to be remembered.
    pub(crate) fn find(&self, id: DeduplicationId, window: Duration, now: Timestamp) -> Option<Sequence> {
        let &sequence = self.ids.get(&id)?;
        let place = self.order.binary_search_by_key(&sequence, |&(sequence, ..)| sequence).ok()?;
        self.order.get(place).filter(|(_, at, _)| at.after(window) > now)?;
        Some(sequence)
    }

    /// When the first is to be forgotten.
    pub(crate) fn due(&self, window: Duration) -> Option<Timestamp> {
        self.order.front().map(|&(_, at, _)| at.after(window))
    }

    /// Forgets up to `limit` ids whose time is over; how many.
    pub(crate) fn forget(&mut self, window: Duration, now: Timestamp, limit: usize) -> usize {
        let mut count = 0;
        while count < limit && self.due(window).is_some_and(|at| at <= now) {
            let Some((sequence, _, id)) = self.order.pop_front() else { break };
            // It may have come again since.
            if self.ids.get(&id) == Some(&sequence) {
                self.ids.remove(&id);
            }
            count += 1;
        }
        // Give back memory after a burst.
        if self.order.capacity() > 1024 && self.order.len() < self.order.capacity() / 4 {
            self.order.shrink_to(self.order.len() * 2);
            self.ids.shrink_to(self.order.len() * 2);
        }
        count
    }

    /// # Panics
    /// If what must always be true is not.
    pub(crate) fn verify(&self, from: Sequence, next: Sequence) {
        assert!(self.ids.len() <= self.order.len(), "an id that is known is in the order");
        assert_eq!(self.noted.is_some(), !self.order.is_empty(), "the first id is noted");
        for (id, sequence) in &self.ids {
            let place = self.order.binary_search_by_key(sequence, |&(sequence, ..)| sequence);
            let known = place.is_ok_and(|place| self.order[place].2 == *id);
            assert!(known, "{sequence} is remembered by its id, but not in the order");
        }
        let within = self.order.iter().all(|(sequence, ..)| (from..next).contains(sequence));
        assert!(within, "what is remembered should have been forgotten, or never was");
        let mut pairs = self.order.iter().zip(self.order.iter().skip(1));
        assert!(pairs.all(|(a, b)| a.0 < b.0 && a.1 <= b.1), "ids are in the order of time");
    }
}

impl Hash for Remembered {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.order.hash(state);
    }
}
