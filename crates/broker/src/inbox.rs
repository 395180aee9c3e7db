//! The bounded inbox between the callers' handles and the broker task.
//!
//! Invariant: callers are served round-robin, and no caller may occupy more of the inbox than is still free (the
//! *fair share* rule), so that one caller cannot delay the others.

use std::sync::Arc;

use bbq_api::buffers::Reservation;
use bbq_types::FairShare;
use tokio::sync::mpsc;

use super::events::BrokerEvent;
use super::fair_queue::FairQueue;
use crate::limits::{CallerName, Closed, FairSemaphore, Permit};
use crate::publish::types::PublishCall;

/// The queues of publishes and of requests `R`, with the permits that bound them. Shared with the broker task.
pub(crate) struct SharedInbox<R> {
    /// One permit per byte of waiting publishes.
    publish_permits: FairSemaphore<CallerName>,
    /// The minimum charge for a publish, which also bounds the number of small ones.
    publish_charge_min: u64,
    /// One permit per waiting request.
    request_permits: FairSemaphore<CallerName>,
    publishes: FairQueue<PublishCall>,
    requests: FairQueue<QueuedRequest<R>>,
}

/// A request in the inbox.
pub(crate) struct QueuedRequest<R> {
    pub(crate) request: R,
    /// The request counts towards its caller's share of the inbox until this is dropped.
    pub(crate) permit: Permit<CallerName>,
    /// See [`Handle::with_reservation`](crate::Handle::with_reservation).
    pub(crate) reservation: Option<Reservation>,
}

/// The broker task's end of the inbox. Dropping it closes the inbox.
pub(crate) struct Inbox<R> {
    pub(crate) calls: Arc<SharedInbox<R>>,
    pub(crate) events: mpsc::UnboundedReceiver<BrokerEvent>,
}

/// The maximum number of times that the task yields to collect more calls before it starts an entry.
const COALESCE_YIELDS_MAX: u32 = 4;

impl<R> SharedInbox<R> {
    /// Creates an inbox that holds up to `calls` requests, and up to `calls` publishes of `bytes` in total.
    pub(crate) fn new(calls: usize, bytes: u32) -> Arc<Self> {
        let calls = u64::try_from(calls).unwrap_or(u64::MAX).max(1);
        Arc::new(Self {
            publish_permits: FairSemaphore::new(FairShare::new(u64::from(bytes).max(1))),
            publish_charge_min: u64::from(bytes) / calls,
            request_permits: FairSemaphore::new(FairShare::new(calls.max(1))),
            publishes: FairQueue::default(),
            requests: FairQueue::default(),
        })
    }

    /// Waits until a publish of `bytes` fits into the caller's share of the inbox.
    pub(crate) async fn reserve(
        &self,
        caller: &CallerName,
        bytes: u64,
    ) -> Result<Permit<CallerName>, Closed> {
        self.publish_permits.acquire(caller, bytes.max(self.publish_charge_min).max(1)).await
    }

    /// Enqueues a publish, which carries its permit.
    pub(crate) fn enqueue_publish(&self, caller: &CallerName, call: PublishCall) -> Result<(), Closed> {
        self.publishes.send(caller, call.destination(), call)
    }

    /// Enqueues a request once it fits into the caller's share of the inbox.
    pub(crate) async fn enqueue_request(
        &self,
        caller: &CallerName,
        request: R,
        reservation: Option<Reservation>,
    ) -> Result<(), Closed> {
        let permit = self.request_permits.acquire(caller, 1).await?;
        // Give all requests one destination, which keeps them in order. Some depend on that order.
        self.requests.send(caller, 0, QueuedRequest { request, permit, reservation })
    }

    /// Dequeues the next publish from a caller that `admit` accepts.
    pub(crate) fn next_publish(
        &self,
        admit: impl Fn(&CallerName) -> bool,
    ) -> Option<(CallerName, PublishCall)> {
        self.publishes.next(admit)
    }

    /// Returns a publish that was just dequeued. It stays first for its destination, whose turn comes last.
    pub(crate) fn put_back_publish(&self, caller: &CallerName, call: PublishCall) {
        // A closed inbox drops the call, which tells its caller that the broker has stopped.
        let _ = self.publishes.insert(caller, call.destination(), |queue| queue.push_front(call));
    }

    pub(crate) fn next_request(&self) -> Option<QueuedRequest<R>> {
        self.requests.next(|_| true).map(|(_, request)| request)
    }

    /// Whether there is a request, or a publish from a caller that `admit` accepts.
    pub(crate) fn has_next(&self, admit: impl Fn(&CallerName) -> bool) -> bool {
        self.requests.len() > 0 || self.publishes.has_next(admit)
    }

    /// Waits for an arrival; returns immediately if there was one since the last wait. Cancel safe.
    pub(crate) async fn wait_for_arrival(&self) {
        tokio::select! {
            // A fixed polling order keeps simulations deterministic.
            biased;
            () = self.publishes.wait_for_arrival() => {}
            () = self.requests.wait_for_arrival() => {}
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.publishes.len() + self.requests.len()
    }
}

impl<R> Inbox<R> {
    /// The number of waiting calls and events.
    pub(crate) fn len(&self) -> usize {
        self.calls.len() + self.events.len()
    }

    /// Yields while more calls keep arriving, so that concurrent calls share one entry and one fsync. Adds no
    /// delay if no other task is runnable.
    pub(crate) async fn coalesce(&self) {
        let mut previous_len = None;
        for _ in 0..COALESCE_YIELDS_MAX {
            let current_len = self.len();
            if previous_len == Some(current_len) {
                break;
            }
            previous_len = Some(current_len);
            tokio::task::yield_now().await;
        }
    }
}

impl<R> Drop for Inbox<R> {
    fn drop(&mut self) {
        let SharedInbox { publish_permits, request_permits, publishes, requests, .. } = &*self.calls;
        publish_permits.close();
        request_permits.close();
        publishes.close();
        requests.close();
    }
}
