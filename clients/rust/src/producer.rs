//! The Publish and Transact calls. Each request has a producer id and a sequence number, which let the server
//! deduplicate retries, as with Kafka's idempotent producer.
//!
//! Invariant: a sequence number is never reused. Each request also carries the lowest sequence number that is
//! still unconfirmed, so that the server can forget the results of all earlier requests.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio_util::task::TaskTracker;

use crate::namespace::Named as _;
use crate::retry::random_id;
use crate::rpc::{Rpc, call};
use crate::{Error, proto};

/// The number of requests that the server remembers per producer, counted from the lowest unconfirmed
/// sequence number.
const WINDOW_MAX: u64 = 10_000;

/// The number of namespaces from which idle producers are reused.
const NAMESPACES_MAX: usize = 16;

/// The producers of a client and its clones. Each namespace has its own, because it may be in another cluster:
/// a request that is stuck there must not use up the window of the others.
#[derive(Clone, Default)]
pub(crate) struct Producers {
    by_namespace: Arc<Mutex<HashMap<String, Arc<Producer>>>>,
    /// Tracks the messages that the client has accepted and the server has not yet confirmed.
    pub(crate) unconfirmed: TaskTracker,
}

struct Producer {
    id: String,
    window: Mutex<Window>,
}

#[derive(Default)]
struct Window {
    last_sequence: u64,
    unconfirmed: BTreeSet<u64>,
}

/// A request that may still be retried. Dropping it marks the request as complete.
struct PendingRequest {
    producer: Arc<Producer>,
    sequence: u64,
    /// The lowest unconfirmed sequence number when this request began.
    first_unconfirmed: u64,
}

impl Producers {
    /// Numbers `request` and sends it. Returns one result per message.
    pub(crate) async fn publish(
        &self,
        rpc: &Rpc,
        request: &mut proto::PublishRequest,
    ) -> Result<Vec<proto::PublishResult>, Error> {
        let _unconfirmed = self.unconfirmed.token();
        let pending = self.begin_request(request.namespace());
        request.producer_id.clone_from(&pending.producer.id);
        request.request_sequence = pending.sequence;
        request.first_unconfirmed_sequence = pending.first_unconfirmed;
        let response =
            call!(rpc, queue_service, publish, *request).await.map_err(Error::with_storage_note)?;
        if response.results.len() != request.messages.len() {
            return Err(Error::internal(
                "the server's response to a publish does not have one result per message",
            ));
        }
        Ok(response.results)
    }

    /// Numbers `request`, unless the caller has, and sends it.
    pub(crate) async fn transact(
        &self,
        rpc: &Rpc,
        mut request: proto::TransactRequest,
    ) -> Result<Vec<proto::PublishResponse>, Error> {
        let _unconfirmed = self.unconfirmed.token();
        let pending = self.begin_request(request.namespace());
        if request.producer_id.is_empty() {
            request.producer_id.clone_from(&pending.producer.id);
            request.request_sequence = pending.sequence;
            request.first_unconfirmed_sequence = pending.first_unconfirmed;
        }
        Ok(call!(rpc, queue_service, transact, request).await.map_err(Error::with_storage_note)?.publishes)
    }

    fn begin_request(&self, namespace: &str) -> PendingRequest {
        let mut producers = self.by_namespace.lock().unwrap_or_else(PoisonError::into_inner);
        let producer = match producers.get(namespace) {
            Some(producer) if producer.has_room() => Arc::clone(producer),
            _ => {
                // The server remembers each id for a while, so many namespaces take over idle producers.
                let mut idle = None;
                if producers.len() >= NAMESPACES_MAX {
                    let found = producers.iter().find(|(_, producer)| Arc::strong_count(producer) == 1);
                    idle = found.map(|(namespace, _)| namespace.clone());
                }
                let producer = idle.and_then(|idle| producers.remove(&idle)).unwrap_or_else(Producer::new);
                producers.insert(namespace.to_owned(), Arc::clone(&producer));
                producer
            }
        };
        let mut window = producer.window();
        window.last_sequence += 1;
        let sequence = window.last_sequence;
        let first_unconfirmed = window.unconfirmed.first().copied().unwrap_or(sequence);
        window.unconfirmed.insert(sequence);
        drop(window);
        PendingRequest { producer, sequence, first_unconfirmed }
    }
}

impl Producer {
    fn new() -> Arc<Self> {
        Arc::new(Self { id: random_id(), window: Mutex::default() })
    }

    fn has_room(&self) -> bool {
        let window = self.window();
        window.unconfirmed.first().is_none_or(|first| window.last_sequence + 1 - first < WINDOW_MAX)
    }

    fn window(&self) -> MutexGuard<'_, Window> {
        self.window.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for PendingRequest {
    fn drop(&mut self) {
        self.producer.window().unconfirmed.remove(&self.sequence);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_namespaces_share_few_ids_but_never_that_of_a_pending_request() {
        let producers = Producers::default();
        let stuck = producers.begin_request("stuck");
        let id_in = |number: u32| producers.begin_request(&number.to_string()).producer.id.clone();
        let ids: BTreeSet<_> = (0..1000).map(id_in).collect();
        assert!(ids.len() < NAMESPACES_MAX && !ids.contains(&stuck.producer.id), "{ids:?}");
    }

    #[test]
    fn a_full_window_starts_a_new_producer() {
        let producers = Producers::default();
        let stuck = producers.begin_request("");
        for sequence in 2..=WINDOW_MAX {
            let request = producers.begin_request("");
            assert_eq!((request.sequence, request.first_unconfirmed), (sequence, 1));
        }
        let next = producers.begin_request("");
        assert_eq!((next.sequence, next.first_unconfirmed), (1, 1));
        assert_ne!(next.producer.id, stuck.producer.id);
    }
}
