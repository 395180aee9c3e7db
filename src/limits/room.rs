//! Room for what callers have sent and the broker has not taken: bounded for all, and shared between them.
//!
//! Always true: one caller has no more than it leaves free for others. Who finds no room waits, behind what it sent before and not
//! behind others; that is backpressure to its connection.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bbq_types::Shares;
use tokio::sync::oneshot;

/// The name of a caller's token.
pub(crate) type CallerName = Arc<str>;

/// All of the room.
pub(crate) struct Rooms(Mutex<RoomState>);

struct RoomState {
    shares: Shares<CallerName>,
    /// The requests that wait for room, by caller.
    waiting: VecDeque<(CallerName, VecDeque<RoomRequest>)>,
    closed: bool,
}

/// How much somebody waits for, and how to give it.
type RoomRequest = (u64, oneshot::Sender<Room>);

/// A share of the room. Free again when dropped.
pub(crate) struct Room {
    all: Arc<Rooms>,
    caller: CallerName,
    amount: u64,
}

/// There will be no room any more.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Closed;

impl RoomState {
    /// Gives a caller room if there is some for it. Whoever has nothing yet may take all that is free, or a large call might wait
    /// for ever.
    fn take(&mut self, caller: &CallerName, amount: u64) -> bool {
        let free = self.shares.limit().saturating_sub(self.shares.held());
        let first = self.shares.held_by(caller) == 0 && amount <= free;
        if first {
            self.shares.add(Arc::clone(caller), amount);
        }
        first || self.shares.take(Arc::clone(caller), amount)
    }

    /// Finds room for the next who waits, each caller in turn.
    fn let_in(&mut self) -> Option<(CallerName, u64, oneshot::Sender<Room>)> {
        for _ in 0..self.waiting.len() {
            let (caller, mut waiting) = self.waiting.pop_front()?;
            while waiting.front().is_some_and(|(_, line)| line.is_closed()) {
                waiting.pop_front();
            }
            let fits = waiting.front().is_some_and(|&(amount, _)| self.take(&caller, amount));
            let first = if fits { waiting.pop_front() } else { None };
            if !waiting.is_empty() {
                self.waiting.push_back((Arc::clone(&caller), waiting));
            }
            if let Some((amount, line)) = first {
                return Some((caller, amount, line));
            }
        }
        None
    }
}

impl Rooms {
    /// So much room.
    pub(crate) fn new(limit: u64) -> Arc<Self> {
        let shares = Shares::new(limit.max(1));
        Arc::new(Self(Mutex::new(RoomState { shares, waiting: VecDeque::new(), closed: false })))
    }

    fn lock(&self) -> MutexGuard<'_, RoomState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A share of the room, once there is some for this caller. Cancel safe.
    pub(crate) async fn take(self: &Arc<Self>, caller: &CallerName, amount: u64) -> Result<Room, Closed> {
        let line = {
            let mut state = self.lock();
            if state.closed {
                return Err(Closed);
            }
            let amount = amount.min(state.shares.limit());
            let place = state.waiting.iter().position(|(other, _)| other == caller);
            if place.is_none() && state.take(caller, amount) {
                return Ok(Room { all: Arc::clone(self), caller: Arc::clone(caller), amount });
            }
            let (tell, line) = oneshot::channel();
            match place.and_then(|place| state.waiting.get_mut(place)) {
                Some((_, waiting)) => waiting.push_back((amount, tell)),
                None => state.waiting.push_back((Arc::clone(caller), [(amount, tell)].into())),
            }
            line
        };
        line.await.map_err(|_| Closed)
    }

    /// Tells everybody who waits that there will be no room.
    pub(crate) fn close(&self) {
        let mut state = self.lock();
        state.closed = true;
        state.waiting.clear();
    }
}

impl Room {
    pub(crate) fn caller(&self) -> &CallerName {
        &self.caller
    }
}

impl Drop for Room {
    fn drop(&mut self) {
        let mut state = self.all.lock();
        state.shares.give_back(&self.caller, self.amount);
        while let Some((caller, amount, line)) = state.let_in() {
            drop(state);
            // A caller that has gone meanwhile gives it back at once.
            let _ = line.send(Room { all: Arc::clone(&self.all), caller, amount });
            state = self.all.lock();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    fn caller(name: &str) -> CallerName {
        name.into()
    }

    #[tokio::test]
    async fn a_greedy_caller_waits_for_itself_alone() {
        let rooms = Rooms::new(100);
        let (greedy, honest) = (caller("greedy"), caller("honest"));
        let mut held = Vec::new();
        while let Some(room) = rooms.take(&greedy, 10).now_or_never() {
            held.push(room.expect("it is open"));
        }
        assert_eq!(held.len(), 5);
        let first = rooms.take(&honest, 50).now_or_never().expect("there is room").expect("it is open");
        let mut next = Box::pin(rooms.take(&greedy, 10));
        assert!((&mut next).now_or_never().is_none());
        drop(first);
        held.clear();
        assert!(next.await.is_ok(), "it is let in once there is room");
        assert_eq!(rooms.lock().shares.held(), 0, "nothing is left behind");
    }

    #[tokio::test]
    async fn whoever_gave_up_waiting_takes_no_room() {
        let rooms = Rooms::new(2);
        let (a, b) = (caller("a"), caller("b"));
        let held = rooms.take(&a, 2).await.expect("it is open");
        assert!(rooms.take(&b, 1).now_or_never().is_none());
        let mut last = Box::pin(rooms.take(&a, 1));
        assert!((&mut last).now_or_never().is_none());
        drop(held);
        assert!(last.await.is_ok());
        assert_eq!(rooms.lock().shares.held(), 0);
    }

    #[tokio::test]
    async fn who_waits_is_told_that_it_is_closed() {
        let rooms = Rooms::new(1);
        let held = rooms.take(&caller("a"), 1).await.expect("it is open");
        let other = caller("b");
        let mut waits = Box::pin(rooms.take(&other, 1));
        assert!((&mut waits).now_or_never().is_none());
        rooms.close();
        assert!(waits.await.is_err() && rooms.take(&caller("a"), 1).await.is_err());
        drop(held);
    }
}
