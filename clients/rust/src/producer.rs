//! Sequence numbers for publish requests, which let the server deduplicate retries, as with Kafka's
//! idempotent producer.
//!
//! Invariant: a sequence number is never reused. Each request also carries the lowest sequence number that is
//! still unconfirmed, so that the server can forget the results of all earlier requests.

use std::{
    collections::{BTreeSet, HashMap},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use tokio::sync::Notify;

/// The number of requests that the server remembers per producer, counted from the lowest unconfirmed
/// sequence number.
const WINDOW_MAX: u64 = 10_000;

/// The number of namespaces from which idle producers are reused.
const NAMESPACES_MAX: usize = 16;

/// The producers of a client and its clones. Each namespace has its own, because it may be in another cluster:
/// a request that is stuck there must not use up the window of the others.
#[derive(Clone, Default)]
pub(crate) struct Producers(Arc<Mutex<HashMap<String, Producer>>>);

impl Producers {
    pub(crate) fn of(&self, namespace: &str) -> Producer {
        let mut producers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(producer) = producers.get(namespace) {
            return producer.clone();
        }
        if producers.len() >= NAMESPACES_MAX {
            // The server remembers each id for a while, so the new namespace takes over an idle producer.
            let is_idle = |_: &String, producer: &mut Producer| Arc::strong_count(&producer.window) == 1;
            let idle = producers.extract_if(is_idle).next();
            if let Some((_, idle)) = idle {
                return producers.entry(namespace.to_owned()).or_insert(idle).clone();
            }
        }
        producers.entry(namespace.to_owned()).or_insert_with(Producer::new).clone()
    }
}

/// Assigns sequence numbers to publish requests.
#[derive(Clone)]
pub(crate) struct Producer {
    id: Arc<str>,
    window: Arc<Mutex<Window>>,
    /// Notified when the lowest unconfirmed request completes.
    window_advanced: Arc<Notify>,
}

#[derive(Default)]
struct Window {
    last_sequence: u64,
    unconfirmed: BTreeSet<u64>,
}

/// A request that may still be retried. Dropping it marks the request as complete.
pub(crate) struct PendingRequest {
    producer: Producer,
    pub(crate) sequence: u64,
    /// The lowest unconfirmed sequence number when this request began.
    pub(crate) first_unconfirmed: u64,
}

impl Producer {
    fn new() -> Self {
        Self { id: random_id().into(), window: Arc::default(), window_advanced: Arc::default() }
    }

    /// Assigns the next sequence number, waiting while the window of unconfirmed requests is full.
    ///
    /// Cancel safe.
    pub(crate) async fn begin_request(&self) -> PendingRequest {
        loop {
            let window_advanced = self.window_advanced.notified();
            tokio::pin!(window_advanced);
            // Register before checking, so that no notification is missed.
            window_advanced.as_mut().enable();
            if let Some((sequence, first_unconfirmed)) = self.window().try_assign_sequence() {
                return PendingRequest { producer: self.clone(), sequence, first_unconfirmed };
            }
            window_advanced.await;
        }
    }

    fn window(&self) -> MutexGuard<'_, Window> {
        self.window.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Window {
    /// Returns the new sequence number and the lowest unconfirmed one, or `None` if the window is full.
    fn try_assign_sequence(&mut self) -> Option<(u64, u64)> {
        let sequence = self.last_sequence + 1;
        let first_unconfirmed = self.unconfirmed.first().copied().unwrap_or(sequence);
        if sequence - first_unconfirmed >= WINDOW_MAX {
            return None;
        }
        self.last_sequence = sequence;
        self.unconfirmed.insert(sequence);
        Some((sequence, first_unconfirmed))
    }
}

impl PendingRequest {
    pub(crate) fn producer_id(&self) -> &str {
        &self.producer.id
    }
}

impl Drop for PendingRequest {
    fn drop(&mut self) {
        let mut window = self.producer.window();
        let was_first = window.unconfirmed.first() == Some(&self.sequence);
        window.unconfirmed.remove(&self.sequence);
        drop(window);
        if was_first {
            self.producer.window_advanced.notify_waiters();
        }
    }
}

/// A unique id: 16 random bytes in hex.
pub(crate) fn random_id() -> String {
    format!("{:032x}", rand::random::<u128>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn many_namespaces_share_few_ids_but_never_that_of_a_pending_request() {
        let producers = Producers::default();
        let stuck = producers.of("stuck").begin_request().await;
        let ids: BTreeSet<_> = (0..1000).map(|number| producers.of(&number.to_string()).id).collect();
        assert!(ids.len() < NAMESPACES_MAX && !ids.contains(&stuck.producer.id), "{ids:?}");
    }

    #[tokio::test]
    async fn a_request_waits_while_the_window_is_full() {
        let producer = Producer::new();
        let first = producer.begin_request().await;
        for sequence in 2..=WINDOW_MAX {
            let request = producer.begin_request().await;
            assert_eq!((request.sequence, request.first_unconfirmed), (sequence, 1));
        }
        let waiting = tokio::spawn({
            let producer = producer.clone();
            async move { producer.begin_request().await }
        });
        tokio::task::yield_now().await;
        assert!(!waiting.is_finished(), "the first request is still unconfirmed");
        drop(first);
        let next = waiting.await.unwrap();
        assert_eq!((next.sequence, next.first_unconfirmed), (WINDOW_MAX + 1, WINDOW_MAX + 1));
    }
}
