//! An unbounded queue that serves callers round-robin. Each caller's destinations are served round-robin too,
//! because applications often share a token.
//!
//! Invariant: items with the same caller and destination keep their order.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;

use crate::limits::{CallerName, Closed};

/// The items of all callers. Any number of tasks may send, and one task takes.
pub(crate) struct FairQueue<T> {
    state: Mutex<FairQueueState<T>>,
    arrived: Notify,
}

struct FairQueueState<T> {
    /// The waiting items of each caller. Callers with none have no entry.
    items: HashMap<CallerName, CallerItems<T>>,
    /// The callers in `items`, next first.
    turns: VecDeque<CallerName>,
    count: usize,
    closed: bool,
}

/// A hash of a queue or topic name. Colliding destinations merely share a turn.
type Destination = u64;

/// The waiting items of one caller. Never empty.
struct CallerItems<T> {
    by_destination: HashMap<Destination, VecDeque<T>>,
    turns: VecDeque<Destination>,
}

impl<T> CallerItems<T> {
    fn insert(&mut self, destination: Destination, add: impl FnOnce(&mut VecDeque<T>)) {
        let queue = self.by_destination.entry(destination).or_default();
        if queue.is_empty() {
            self.turns.push_back(destination);
        }
        add(queue);
    }

    fn pop(&mut self) -> Option<T> {
        let destination = self.turns.pop_front()?;
        let queue = self.by_destination.get_mut(&destination)?;
        let item = queue.pop_front();
        if queue.is_empty() {
            self.by_destination.remove(&destination);
        } else {
            self.turns.push_back(destination);
        }
        item
    }
}

impl<T> Default for FairQueue<T> {
    fn default() -> Self {
        let state = FairQueueState { items: HashMap::new(), turns: VecDeque::new(), count: 0, closed: false };
        Self { state: Mutex::new(state), arrived: Notify::new() }
    }
}

impl<T> FairQueue<T> {
    fn lock(&self) -> MutexGuard<'_, FairQueueState<T>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn send(&self, caller: &CallerName, destination: Destination, item: T) -> Result<(), Closed> {
        self.insert(caller, destination, |queue| queue.push_back(item))
    }

    /// Has `add` put one item into the queue of `destination`.
    pub(crate) fn insert(
        &self,
        caller: &CallerName,
        destination: Destination,
        add: impl FnOnce(&mut VecDeque<T>),
    ) -> Result<(), Closed> {
        let mut state = self.lock();
        if state.closed {
            return Err(Closed);
        }
        state.count += 1;
        if let Some(items) = state.items.get_mut(caller) {
            items.insert(destination, add);
        } else {
            let mut items = CallerItems { by_destination: HashMap::new(), turns: VecDeque::new() };
            items.insert(destination, add);
            state.items.insert(Arc::clone(caller), items);
            state.turns.push_back(Arc::clone(caller));
        }
        drop(state);
        self.arrived.notify_one();
        Ok(())
    }

    /// Dequeues an item from the next caller, in round-robin order, that `admit` accepts.
    pub(crate) fn next(&self, admit: impl Fn(&CallerName) -> bool) -> Option<(CallerName, T)> {
        let mut state = self.lock();
        let index = state.turns.iter().position(admit)?;
        let caller = state.turns.remove(index)?;
        let items = state.items.get_mut(&caller)?;
        let item = items.pop()?;
        if items.turns.is_empty() {
            state.items.remove(&caller);
        } else {
            state.turns.push_back(Arc::clone(&caller));
        }
        state.count -= 1;
        Some((caller, item))
    }

    pub(crate) fn has_next(&self, admit: impl Fn(&CallerName) -> bool) -> bool {
        self.lock().turns.iter().any(admit)
    }

    pub(crate) fn len(&self) -> usize {
        self.lock().count
    }

    /// Waits for an arrival; returns immediately if there was one since the last wait. Cancel safe.
    pub(crate) async fn wait_for_arrival(&self) {
        self.arrived.notified().await;
    }

    /// Rejects further items, and drops the waiting ones outside the lock.
    pub(crate) fn close(&self) {
        let mut state = self.lock();
        let items = std::mem::take(&mut state.items);
        (state.closed, state.count) = (true, 0);
        state.turns.clear();
        drop(state);
        drop(items);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn caller(name: &str) -> CallerName {
        name.into()
    }

    fn admit_all(_: &CallerName) -> bool {
        true
    }

    #[test]
    fn callers_take_turns_and_each_keeps_its_order() {
        let queue = FairQueue::default();
        for item in 0..4 {
            queue.send(&caller("greedy"), 0, item).expect("the queue is open");
        }
        queue.send(&caller("honest"), 0, 10).expect("the queue is open");
        queue.send(&caller("honest"), 0, 11).expect("the queue is open");
        let order: Vec<_> = std::iter::from_fn(|| queue.next(admit_all)).map(|(_, item)| item).collect();
        assert_eq!(order, [0, 10, 1, 11, 2, 3]);
        assert_eq!(queue.len(), 0);
    }

    #[test]
    fn destinations_of_one_caller_take_turns() {
        let queue = FairQueue::default();
        for item in 0..3 {
            queue.send(&caller("a"), 7, item).expect("the queue is open");
        }
        queue.send(&caller("a"), 8, 10).expect("the queue is open");
        queue.send(&caller("b"), 7, 20).expect("the queue is open");
        let order: Vec<_> = std::iter::from_fn(|| queue.next(admit_all)).map(|(_, item)| item).collect();
        assert_eq!(order, [0, 20, 10, 1, 2]);
    }

    #[test]
    fn a_caller_that_is_not_admitted_does_not_block_others() {
        let queue = FairQueue::default();
        queue.send(&caller("full"), 0, 1).expect("the queue is open");
        queue.send(&caller("other"), 0, 2).expect("the queue is open");
        let admit = |name: &CallerName| &**name != "full";
        assert!(queue.has_next(admit));
        assert_eq!(queue.next(admit).map(|(_, item)| item), Some(2));
        assert!(!queue.has_next(admit) && queue.next(admit).is_none());
        assert_eq!(queue.next(admit_all).map(|(_, item)| item), Some(1));
    }

    #[test]
    fn a_closed_queue_rejects_items() {
        let queue = FairQueue::default();
        queue.send(&caller("a"), 0, 1).expect("the queue is open");
        queue.close();
        assert_eq!(queue.send(&caller("a"), 0, 2), Err(Closed));
        assert_eq!((queue.next(admit_all), queue.len()), (None, 0));
    }
}
