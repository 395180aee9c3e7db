//! A queue of calls in which callers take turns, so that nobody waits behind everything that somebody else has sent. So do the
//! destinations of one caller: applications share tokens.
//!
//! It has no bound of its own: whoever sends has a share of the room first. What one caller has sent to one destination stays in its
//! order.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;

use crate::limits::{CallerName, Closed};

/// The queue.
pub(crate) struct FairQueue<T> {
    state: Mutex<FairQueueState<T>>,
    arrived: Notify,
}

struct FairQueueState<T> {
    /// The waiting items of each caller. Callers with none have no entry.
    sent: HashMap<CallerName, CallerItems<T>>,
    /// The same callers, the next first.
    turns: VecDeque<CallerName>,
    count: usize,
    closed: bool,
}

/// Where something goes, as a hash: should two be the same, they take turns as one.
pub(crate) type Destination = u64;

/// The waiting items of one caller. Never empty.
struct CallerItems<T> {
    lines: HashMap<Destination, VecDeque<T>>,
    turns: VecDeque<Destination>,
}

impl<T> CallerItems<T> {
    fn push(&mut self, to: Destination, item: T) {
        let line = self.lines.entry(to).or_default();
        if line.is_empty() {
            self.turns.push_back(to);
        }
        line.push_back(item);
    }

    fn pop(&mut self) -> Option<T> {
        let to = self.turns.pop_front()?;
        let line = self.lines.get_mut(&to)?;
        let item = line.pop_front();
        if line.is_empty() {
            self.lines.remove(&to);
        } else {
            self.turns.push_back(to);
        }
        item
    }
}

impl<T> Default for FairQueue<T> {
    fn default() -> Self {
        let state = FairQueueState { sent: HashMap::new(), turns: VecDeque::new(), count: 0, closed: false };
        Self { state: Mutex::new(state), arrived: Notify::new() }
    }
}

impl<T> FairQueue<T> {
    fn lock(&self) -> MutexGuard<'_, FairQueueState<T>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Puts something behind all that its caller has sent there.
    pub(crate) fn send(&self, caller: &CallerName, to: Destination, item: T) -> Result<(), Closed> {
        let mut state = self.lock();
        if state.closed {
            return Err(Closed);
        }
        state.count += 1;
        if let Some(sent) = state.sent.get_mut(caller) {
            sent.push(to, item);
        } else {
            let mut sent = CallerItems { lines: HashMap::new(), turns: VecDeque::new() };
            sent.push(to, item);
            state.sent.insert(Arc::clone(caller), sent);
            state.turns.push_back(Arc::clone(caller));
        }
        drop(state);
        self.arrived.notify_one();
        Ok(())
    }

    /// The next of the first caller whose turn it is and who `may`.
    pub(crate) fn next(&self, may: impl Fn(&CallerName) -> bool) -> Option<(CallerName, T)> {
        let mut state = self.lock();
        let place = state.turns.iter().position(may)?;
        let caller = state.turns.remove(place)?;
        let sent = state.sent.get_mut(&caller)?;
        let item = sent.pop()?;
        if sent.turns.is_empty() {
            state.sent.remove(&caller);
        } else {
            state.turns.push_back(Arc::clone(&caller));
        }
        state.count -= 1;
        Some((caller, item))
    }

    /// Whether `next` would find something.
    pub(crate) fn has_next(&self, may: impl Fn(&CallerName) -> bool) -> bool {
        self.lock().turns.iter().any(may)
    }

    /// How much waits.
    pub(crate) fn len(&self) -> usize {
        self.lock().count
    }

    /// Waits until something comes, or has come since the last call. Cancel safe.
    pub(crate) async fn arrived(&self) {
        self.arrived.notified().await;
    }

    /// Lets nothing more in, and drops what waits.
    pub(crate) fn close(&self) {
        let mut state = self.lock();
        let sent = std::mem::take(&mut state.sent);
        (state.closed, state.count) = (true, 0);
        state.turns.clear();
        drop(state);
        drop(sent);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn caller(name: &str) -> CallerName {
        name.into()
    }

    fn all(_: &CallerName) -> bool {
        true
    }

    #[test]
    fn callers_take_turns_and_each_keeps_its_order() {
        let queue = FairQueue::default();
        for item in 0..4 {
            queue.send(&caller("greedy"), 0, item).expect("it is open");
        }
        queue.send(&caller("honest"), 0, 10).expect("it is open");
        queue.send(&caller("honest"), 0, 11).expect("it is open");
        let order: Vec<_> = std::iter::from_fn(|| queue.next(all)).map(|(_, item)| item).collect();
        assert_eq!(order, [0, 10, 1, 11, 2, 3]);
        assert_eq!(queue.len(), 0);
    }

    #[test]
    fn destinations_of_one_caller_take_turns() {
        let queue = FairQueue::default();
        for item in 0..3 {
            queue.send(&caller("a"), 7, item).expect("it is open");
        }
        queue.send(&caller("a"), 8, 10).expect("it is open");
        queue.send(&caller("b"), 7, 20).expect("it is open");
        let order: Vec<_> = std::iter::from_fn(|| queue.next(all)).map(|(_, item)| item).collect();
        assert_eq!(order, [0, 20, 10, 1, 2]);
    }

    #[test]
    fn a_caller_that_may_not_go_holds_up_nobody() {
        let queue = FairQueue::default();
        queue.send(&caller("full"), 0, 1).expect("it is open");
        queue.send(&caller("other"), 0, 2).expect("it is open");
        let may = |name: &CallerName| &**name != "full";
        assert!(queue.has_next(may));
        assert_eq!(queue.next(may).map(|(_, item)| item), Some(2));
        assert!(!queue.has_next(may) && queue.next(may).is_none());
        assert_eq!(queue.next(all).map(|(_, item)| item), Some(1));
    }

    #[test]
    fn nothing_comes_in_once_it_is_closed() {
        let queue = FairQueue::default();
        queue.send(&caller("a"), 0, 1).expect("it is open");
        queue.close();
        assert_eq!(queue.send(&caller("a"), 0, 2), Err(Closed));
        assert_eq!((queue.next(all), queue.len()), (None, 0));
    }
}
