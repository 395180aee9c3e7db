//! The inbox: all ways by which something reaches the broker. `docs/architecture.md` has their bounds.
//!
//! Callers take turns in what they publish and ask, and each has a share of the room for it.

pub(crate) mod admission;
pub(crate) mod fair_queue;

use std::sync::Arc;

use bbq_types::FairShare;
use fair_queue::FairQueue;
use tokio::sync::mpsc;

use crate::leader::calls::notice::Notice;
use crate::leader::calls::publish_call::PublishCall;
use crate::leader::calls::request::Request;
use crate::limits::{CallerName, Closed, FairSemaphore, Permit};

/// The callers' side of the inbox, with the room for their calls.
pub(crate) struct Entrance {
    /// Room in bytes.
    publish_room: FairSemaphore<CallerName>,
    /// The least that a publish takes of it, so that there can't be too many small ones.
    publish_least: u64,
    /// Room in calls.
    request_room: FairSemaphore<CallerName>,
    publishes: FairQueue<PublishCall>,
    requests: FairQueue<(Permit<CallerName>, Request)>,
}

/// The broker's side of the inbox.
pub(crate) struct Inbox {
    pub(crate) entrance: Arc<Entrance>,
    pub(crate) notices: mpsc::UnboundedReceiver<Notice>,
}

/// How often the broker lets others run before it begins an entry, as long as more comes in.
const GATHER_MAX: u32 = 4;

impl Entrance {
    /// Room for so many calls of each kind, and so many bytes of publishes.
    pub(crate) fn new(calls: usize, bytes: u32) -> Arc<Self> {
        let calls = u64::try_from(calls).unwrap_or(u64::MAX).max(1);
        Arc::new(Self {
            publish_room: FairSemaphore::new(FairShare::new(u64::from(bytes).max(1))),
            publish_least: u64::from(bytes) / calls,
            request_room: FairSemaphore::new(FairShare::new(calls.max(1))),
            publishes: FairQueue::default(),
            requests: FairQueue::default(),
        })
    }

    /// Room for so many bytes of messages, once there is some for this caller.
    pub(crate) async fn room(&self, caller: &CallerName, bytes: u64) -> Result<Permit<CallerName>, Closed> {
        self.publish_room.acquire(caller, bytes.max(self.publish_least).max(1)).await
    }

    /// Sends what brings its room along.
    pub(crate) fn publish(&self, caller: &CallerName, call: PublishCall) -> Result<(), Closed> {
        self.publishes.send(caller, call.destination(), call)
    }

    /// Sends a request once there is room for it.
    pub(crate) async fn ask(&self, caller: &CallerName, request: Request) -> Result<(), Closed> {
        let room = self.request_room.acquire(caller, 1).await?;
        // In one line: some requests follow others.
        self.requests.send(caller, 0, (room, request))
    }

    /// The next publish of a caller that `may`.
    pub(crate) fn next_publish(
        &self,
        may: impl Fn(&CallerName) -> bool,
    ) -> Option<(CallerName, PublishCall)> {
        self.publishes.next(may)
    }

    /// The next request, and who asks.
    pub(crate) fn next_request(&self) -> Option<(CallerName, Request)> {
        self.requests.next(|_| true).map(|(caller, (_, request))| (caller, request))
    }

    /// Whether there is a request, or a publish of a caller that `may`.
    pub(crate) fn has_next(&self, may: impl Fn(&CallerName) -> bool) -> bool {
        self.requests.len() > 0 || self.publishes.has_next(may)
    }

    /// Waits until something comes, or has come since the last call. Cancel safe.
    pub(crate) async fn arrived(&self) {
        tokio::select! {
            // The same order each time, so that a simulation takes the same steps.
            biased;
            () = self.publishes.arrived() => {}
            () = self.requests.arrived() => {}
        }
    }

    fn len(&self) -> usize {
        self.publishes.len() + self.requests.len()
    }
}

impl Inbox {
    /// How many calls and notices wait.
    pub(crate) fn len(&self) -> usize {
        self.entrance.len() + self.notices.len()
    }

    /// Lets the calls that have arrived with this one reach the inbox: they were sent at the same moment, and share an fsync if
    /// they share an entry. Takes no time where nothing else can run.
    pub(crate) async fn gather(&self) {
        let mut seen = None;
        for _ in 0..GATHER_MAX {
            let waiting = self.len();
            if seen == Some(waiting) {
                break;
            }
            seen = Some(waiting);
            tokio::task::yield_now().await;
        }
    }
}

/// Callers that wait learn that the broker has ended.
impl Drop for Inbox {
    fn drop(&mut self) {
        let Entrance { publish_room, request_room, publishes, requests, .. } = &*self.entrance;
        publish_room.close();
        request_room.close();
        publishes.close();
        requests.close();
    }
}
