//! The entry point to the broker task: the [`Handle`] that callers use. Each feature adds the methods for its own
//! requests, with [`requests!`].
//!
//! Invariants:
//! - A *caller* is the name of an access token. A caller's requests are handled in order, and so are its publishes
//!   to one queue or topic. Only a call that names paged messages can be overtaken, while it waits for them.
//! - A method returns only once its changes are committed. Dropping its future never undoes them.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bbq_api::buffers::WeakReservation;
use bbq_types::{Content, FoundIds, LeaseOwnerId, QueueName, RowTable, SmallList, Timestamp};
use tokio::sync::{mpsc, oneshot, watch};

use super::admin::peek::types::Waiting;
use super::call::{Precondition, Reply};
use super::clock::ClockView;
use super::dispatch::delivery::{LeaseGuard, SendPermit};
use super::dispatch::unsent::UnsentShares;
use super::error::BrokerError;
use super::events::BrokerEvent;
use super::inbox::SharedInbox;
use super::publish::types::{Atomicity, Part, PublishCall, Submission, Submitted, TargetRange};
use super::request::{FeatureRequest, Request};
use super::stats::snapshots::{QueueMetrics, Watch};
use crate::limits::{CallerName, Coalescer, FairSemaphore, Permit};

/// A handle for sending requests to the broker. Cheap to clone; the broker stops when the last one is
/// dropped.
///
/// Besides the errors that they list, all methods fail with [`BrokerError::Draining`],
/// [`BrokerError::StoppedDuringCall`], [`BrokerError::LeaderChanged`] or [`BrokerError::StoreFailed`] once the
/// broker has stopped. Those that name a queue or topic fail with [`BrokerError::NoQueue`] or
/// [`BrokerError::NoTopic`] if it does not exist.
#[derive(Clone)]
pub struct Handle {
    shared: Arc<HandleState>,
    /// The caller whose fair share the requests count towards.
    caller: CallerName,
    /// Checked with each request and publish. Almost always empty.
    preconditions: Vec<Precondition>,
    /// The memory of the call that this handle serves.
    reservation: WeakReservation,
}

/// The state that all handles to one broker share.
pub(super) struct HandleState {
    pub(super) unsent_shares: Arc<UnsentShares>,
    /// One permit per request that reads messages from disk.
    pub(super) read_permits: FairSemaphore<CallerName>,
    /// Finding the oldest message may read large bodies, so concurrent requests of a caller share the work.
    pub(super) oldest_reads: Coalescer<(CallerName, QueueName, Waiting), Option<Timestamp>>,
    pub(super) queue_metrics: QueueMetrics,
    pub(super) watch: Watch,
    pub(super) inbox: Arc<SharedInbox<Request>>,
    pub(super) events: mpsc::UnboundedSender<BrokerEvent>,
    pub(super) next_lease_owner: AtomicU64,
    /// Why the broker stopped, once it has.
    pub(super) stop_reason: Arc<OnceLock<BrokerError>>,
    pub(super) clock: ClockView,
    pub(super) tokens: watch::Receiver<RowTable>,
}

impl Drop for HandleState {
    fn drop(&mut self) {
        let _ = self.events.send(BrokerEvent::Stop);
    }
}

/// Declares an enum with the requests of a feature. Each `Variant => fn method(arguments) -> Response;` becomes a
/// variant with those arguments and a `reply` channel, and a [`Handle`] method that sends it and waits for the response.
macro_rules! requests {
    (
        $(#[$enum_doc:meta])*
        enum $name:ident;
        $(
            $(#[$doc:meta])*
            $variant:ident => $vis:vis fn $method:ident($($arg:ident: $ty:ty),*) -> $out:ty;
        )*
    ) => {
        $(#[$enum_doc])*
        // A request is always in a box, so the sizes of the variants do not matter.
        #[allow(clippy::large_enum_variant)]
        pub(crate) enum $name {
            $($variant { $($arg: $ty,)* reply: $crate::call::Reply<$out> },)*
        }

        impl $crate::request::Reject for $name {
            fn reject(self: Box<Self>, error: $crate::error::BrokerError) -> Option<$crate::batch::Outgoing> {
                match *self {
                    $(Self::$variant { reply, .. } => Some($crate::batch::prepare_response(reply, Err(error))),)*
                }
            }
        }

        impl $crate::handle::Handle {
            $($(#[$doc])* $vis async fn $method(&self, $($arg: $ty),*) -> Result<$out, $crate::error::BrokerError> {
                self.call(|reply| $name::$variant { $($arg,)* reply }).await
            })*
        }
    };
}
pub(crate) use requests;

/// How long a large response may wait for memory, and how often it asks.
const RESERVE_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(10);
const RESERVE_INTERVAL: std::time::Duration = std::time::Duration::from_millis(5);

impl Handle {
    pub(super) fn new(shared: HandleState) -> Self {
        Self {
            shared: Arc::new(shared),
            caller: CallerName::default(),
            preconditions: Vec::new(),
            reservation: WeakReservation::default(),
        }
    }

    /// Returns a handle whose requests count towards the fair share of the caller whose token name is
    /// `caller`.
    #[must_use]
    pub fn for_caller(&self, caller: &str) -> Self {
        Self {
            shared: Arc::clone(&self.shared),
            caller: caller.into(),
            preconditions: Vec::new(),
            reservation: WeakReservation::default(),
        }
    }

    /// Has the broker keep `reservation` until it has answered each request and publish through this handle. Otherwise
    /// a cancelled call would free its share of memory too early, and its repeats could pile up behind a stalled disk.
    #[must_use]
    pub fn with_reservation(self, reservation: WeakReservation) -> Self {
        Self { reservation, ..self }
    }

    /// Makes all later requests and publishes through this handle, and its later clones, fail unless
    /// `precondition` holds at the time that the broker handles them.
    pub fn require(&mut self, precondition: Precondition) {
        if self.preconditions.last() != Some(&precondition) {
            self.preconditions.push(precondition);
        }
    }

    /// The clock that the timestamps in responses refer to.
    #[must_use]
    pub fn clock(&self) -> &ClockView {
        &self.shared.clock
    }

    /// The committed access tokens.
    #[must_use]
    pub fn tokens(&self) -> &watch::Receiver<RowTable> {
        &self.shared.tokens
    }

    /// Whether calls wait in the inbox, which the broker has not taken yet.
    #[must_use]
    pub fn has_waiting_calls(&self) -> bool {
        self.shared.inbox.len() > 0
    }

    /// Enqueues a publish, and waits for its response.
    pub(crate) async fn submit_as(
        &self,
        submission: Submission,
        atomicity: Atomicity,
    ) -> Result<Submitted, BrokerError> {
        let Submission { id, acks, results, parts } = submission;
        let mut targets = SmallList::new();
        let mut messages = Vec::new();
        for Part { target, messages: part, attributes } in parts {
            let to_u32 = |count: usize| u32::try_from(count).expect("a call has fewer than 2^32 messages");
            let from = to_u32(messages.len());
            let count = to_u32(part.len());
            targets.push(TargetRange { target, from, count, attributes });
            if messages.is_empty() {
                messages = part;
            } else {
                messages.extend(part);
            }
        }
        let bytes = messages.iter().map(|content: &Content| u64::from(content.size())).sum();
        let permit = self.shared.inbox.reserve(&self.caller, bytes).await.map_err(|_| self.stop_error())?;
        let (reply, response) = oneshot::channel();
        let preconditions = self.preconditions.clone();
        let call = PublishCall {
            id,
            preconditions,
            acks,
            results,
            found: FoundIds::new(),
            targets,
            messages,
            atomicity,
            reply,
            permit,
            reservation: self.reservation.upgrade(),
            has_given_way: false,
        };
        self.shared.inbox.enqueue_publish(&self.caller, call).map_err(|_| self.stop_error())?;
        self.wait(response).await
    }

    /// The per-queue metrics, which are refreshed at the checkpoint interval.
    #[must_use]
    pub fn queue_metrics(&self) -> QueueMetrics {
        self.shared.queue_metrics.clone()
    }

    /// Closes all consumers and refuses new ones. Returns once their leases have got the grace.
    pub async fn drain(&self) {
        let (done, drained) = oneshot::channel();
        // A broker that has stopped has nothing to drain.
        if self.shared.events.send(BrokerEvent::Drain(done)).is_ok() {
            let _ = drained.await;
        }
    }

    /// Asks the broker to take a last checkpoint and exit. Does nothing if it has already stopped.
    pub fn stop(&self) {
        let _ = self.shared.events.send(BrokerEvent::Stop);
    }

    /// Waits until a response of `size` bytes fits into the memory for unsent responses. `None` if it still
    /// does not after ten seconds.
    pub async fn reserve_response(&self, size: u32) -> Option<SendPermit> {
        let shares = &self.shared.unsent_shares;
        let started = tokio::time::Instant::now();
        let counters = shares.new_counters(&self.caller, LeaseOwnerId(0));
        let since = self.clock().now();
        while !counters.try_reserve(size, self.clock().now().since(since)) {
            if started.elapsed() >= RESERVE_TIMEOUT {
                return None;
            }
            shares.evict_stalled(self.clock().now());
            tokio::time::sleep(RESERVE_INTERVAL).await;
        }
        Some(SendPermit::new(counters, size))
    }

    async fn read_permit(&self) -> Result<Permit<CallerName>, BrokerError> {
        self.shared.read_permits.acquire(&self.caller, 1).await.map_err(|_| self.stop_error())
    }

    /// Sends the request that `build` makes with a reply channel, and waits for the response.
    pub(crate) async fn call<T, R: FeatureRequest>(
        &self,
        build: impl FnOnce(Reply<T>) -> R,
    ) -> Result<T, BrokerError> {
        let (reply, response) = oneshot::channel();
        let request = build(reply);
        let _permit = if request.reads_messages() { Some(self.read_permit().await?) } else { None };
        self.send(request).await?;
        self.wait(response).await
    }

    /// Enqueues a request with this handle's preconditions.
    pub(crate) async fn send(&self, request: impl FeatureRequest) -> Result<(), BrokerError> {
        self.enqueue(Request { preconditions: self.preconditions.clone(), body: Box::new(request) }).await
    }

    /// Enqueues a request that must run even if a precondition no longer holds.
    pub(crate) async fn send_unconditionally(&self, request: impl FeatureRequest) -> Result<(), BrokerError> {
        self.enqueue(Request { preconditions: Vec::new(), body: Box::new(request) }).await
    }

    async fn enqueue(&self, request: Request) -> Result<(), BrokerError> {
        let reservation = self.reservation.upgrade();
        self.shared
            .inbox
            .enqueue_request(&self.caller, request, reservation)
            .await
            .map_err(|_| self.stop_error())
    }

    /// Runs `read`, or joins the same read of this caller. A read with preconditions is not the same.
    pub(crate) async fn share_oldest_read(
        &self,
        queue: QueueName,
        among: Waiting,
        read: impl Future<Output = Result<Option<Timestamp>, BrokerError>>,
    ) -> Result<Option<Timestamp>, BrokerError> {
        if !self.preconditions.is_empty() {
            return read.await;
        }
        self.shared.oldest_reads.run((Arc::clone(&self.caller), queue, among), read).await
    }

    pub(crate) fn shared(&self) -> &HandleState {
        &self.shared
    }

    pub(crate) async fn wait<T>(
        &self,
        response: oneshot::Receiver<Result<T, BrokerError>>,
    ) -> Result<T, BrokerError> {
        response.await.unwrap_or_else(|_| match self.stop_error() {
            BrokerError::Draining => Err(BrokerError::StoppedDuringCall),
            other => Err(other),
        })
    }

    pub(crate) fn stop_error(&self) -> BrokerError {
        self.shared.stop_reason.get().cloned().unwrap_or(BrokerError::Draining)
    }

    pub(crate) fn lease_guard(&self) -> LeaseGuard {
        let lease_owner = LeaseOwnerId(self.shared.next_lease_owner.fetch_add(1, Ordering::Relaxed));
        LeaseGuard::new(lease_owner, self.shared.events.clone())
    }
}
