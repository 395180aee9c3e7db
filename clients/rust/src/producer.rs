//! Publish calls that may be repeated: each has a number, by which the server knows it again.
//!
//! It decides numbers, and holds new calls back while too many are open. It never makes a call.
//!
//! Always true: no call has a number that another one had, and the server is told the lowest that is open.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use tokio::sync::Notify;

/// The server keeps so many calls of one producer apart.
const OPEN_MAX: u64 = 10_000;

/// Numbers the publish calls of a client and its clones.
#[derive(Clone)]
pub(crate) struct Producer {
    id: Arc<str>,
    calls: Arc<Mutex<Calls>>,
    /// Rings when the lowest open call is answered.
    moved: Arc<Notify>,
}

#[derive(Default)]
struct Calls {
    last: u64,
    open: BTreeSet<u64>,
}

/// A call that may still be repeated, until this is dropped.
pub(crate) struct OpenCall {
    producer: Producer,
    pub(crate) number: u64,
    /// The lowest number that was open when this one began.
    pub(crate) first_open: u64,
}

impl Producer {
    pub(crate) fn new() -> Self {
        Self { id: random_id().into(), calls: Arc::default(), moved: Arc::default() }
    }

    pub(crate) fn id(&self) -> &str {
        &self.id
    }

    /// Waits until another call may be open, and numbers it.
    ///
    /// Cancel safe.
    pub(crate) async fn begin(&self) -> OpenCall {
        loop {
            let moved = self.moved.notified();
            tokio::pin!(moved);
            // Before the look, so that no call that is answered after it is missed.
            moved.as_mut().enable();
            if let Some((number, first_open)) = self.calls().next() {
                return OpenCall { producer: self.clone(), number, first_open };
            }
            moved.await;
        }
    }

    fn calls(&self) -> MutexGuard<'_, Calls> {
        // Nothing in here can panic halfway.
        self.calls.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Calls {
    fn next(&mut self) -> Option<(u64, u64)> {
        let number = self.last + 1;
        let first_open = self.open.first().copied().unwrap_or(number);
        if number - first_open >= OPEN_MAX {
            return None;
        }
        self.last = number;
        self.open.insert(number);
        Some((number, first_open))
    }
}

impl Drop for OpenCall {
    fn drop(&mut self) {
        let mut calls = self.producer.calls();
        let was_first = calls.open.first() == Some(&self.number);
        calls.open.remove(&self.number);
        drop(calls);
        if was_first {
            self.producer.moved.notify_waiters();
        }
    }
}

/// 16 random bytes in hex: nobody else draws them.
pub(crate) fn random_id() -> String {
    format!("{:032x}", rand::random::<u128>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn calls_are_held_back_while_too_many_are_open() {
        let producer = Producer::new();
        let first = producer.begin().await;
        for number in 2..=OPEN_MAX {
            let call = producer.begin().await;
            assert_eq!((call.number, call.first_open), (number, 1));
        }
        let waiting = tokio::spawn({
            let producer = producer.clone();
            async move { producer.begin().await }
        });
        tokio::task::yield_now().await;
        assert!(!waiting.is_finished(), "the first one is still open");
        drop(first);
        let next = waiting.await.unwrap();
        assert_eq!((next.number, next.first_open), (OPEN_MAX + 1, OPEN_MAX + 1));
    }
}
