//! The memory for the requests of every protocol, and for the responses that Connect and SQS translate.
//!
//! Callers share most of it fairly, for any purpose. Four small reserves keep essential calls working when that
//! part is full: small requests, settlements, responses, and SQS requests whose signature is not verified yet.
//!
//! Invariants:
//! - A request has one [`Reservation`] on a node, however often it is converted. With two, it could wait for itself.
//! - A request that waits for memory holds none, and its unread bytes do not block its connection.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use bbq_limits::{FairSemaphore, MemoryPressure, Permit, ReceiveWindow, UNREAD_UPLOADS_MAX};
use bbq_types::{FairShare, Owner};
use tokio::time::timeout;

use crate::rejection::{Rejection, SharedLimit};

/// The divisor that gives the size of each reserve.
const RESERVE_DIVISOR: u64 = 16;
/// The largest request that needs no reservation, unless it publishes. The limit on calls bounds their total.
const UNCOUNTED_BYTES: u64 = 1 << 10;
/// The largest request that may use the reserve for small ones.
pub const SMALL_REQUEST_BYTES: u64 = 256 << 10;
/// How many times larger than a share of its reserve a settlement may be, and still take that share.
const SETTLEMENT_OVERDRAFT: u64 = 4;
/// The memory for responses that each token name gets, whatever the others hold.
const RESPONSE_BYTES_GUARANTEED: u64 = 256 << 10;
/// Decoded, a batch of tiny items is several times its encoded size. A full batch adds at most this much.
const DECODING_BYTES_MAX: u64 = 320 << 10;
/// How long a request waits before it is refused, so that its caller learns why it is slow.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// The buffer memory of an HTTP/1.1 connection whose request waits.
const WAITING_CONNECTION_BYTES: u64 = 128 << 10;

/// The kinds of requests, by the memory that they may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RequestKind {
    /// Refused while memory is low.
    Publish,
    /// Settles or renews leases, which must work at every limit. Results can make it large.
    Settle,
    /// A small one may be how a consumer acks, and counts as a settlement. A large one counts as a publish.
    Transact,
    /// Must be read before its sender is known to be genuine, and so uses only its own reserve.
    Unverified,
    Other,
}

impl RequestKind {
    /// The kind of the call with this gRPC path.
    #[must_use]
    pub fn of(path: &str) -> Self {
        match path.strip_prefix("/bbq.v1.QueueService/") {
            Some("Publish") => Self::Publish,
            Some("Ack" | "Nack" | "Extend" | "Heartbeat") => Self::Settle,
            Some("Transact") => Self::Transact,
            Some(_) | None => Self::Other,
        }
    }
}

/// A request that needs memory.
#[derive(Clone)]
pub struct Upload {
    /// Whose share it uses.
    pub owner: Owner,
    pub kind: RequestKind,
    /// The address of the client's connection. `None` counts all such requests of `owner` as one connection.
    pub connection: Option<SocketAddr>,
    /// The connection's receive window, on HTTP/3 and HTTP/2.
    pub window: Option<Arc<ReceiveWindow>>,
    /// Receives the memory.
    pub reservation: Reservation,
}

/// The memory of one request, which is released with the last clone. A gateway passes it to the gRPC call as a request
/// extension.
#[derive(Clone, Debug, Default)]
pub struct Reservation(Arc<Mutex<Option<Permit<Owner>>>>);

/// Refers to a [`Reservation`] without holding its memory. Handlers get it as a request extension, and may keep it for
/// as long as a stream lasts.
#[derive(Clone, Debug, Default)]
pub struct WeakReservation(Weak<Mutex<Option<Permit<Owner>>>>);

impl WeakReservation {
    /// The reservation, if it still holds memory.
    #[must_use]
    pub fn upgrade(&self) -> Option<Reservation> {
        self.0.upgrade().map(Reservation).filter(|reservation| !reservation.is_empty())
    }
}

impl Reservation {
    #[must_use]
    pub fn downgrade(&self) -> WeakReservation {
        WeakReservation(Arc::downgrade(&self.0))
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.lock().is_none()
    }

    /// Releases the memory that a request of `length` bytes does not need.
    pub fn shrink_to(&self, length: u64) {
        if let Some(permit) = &mut *self.lock() {
            permit.shrink_to(request_cost(length));
        }
    }

    /// Releases the memory of all clones.
    pub fn clear(&self) {
        *self.lock() = None;
    }

    fn lock(&self) -> MutexGuard<'_, Option<Permit<Owner>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The buffers of one node. All amounts are in bytes.
#[derive(Debug)]
pub struct BufferPool {
    shared: FairSemaphore<Owner>,
    small_requests: FairSemaphore<Owner>,
    settlements: FairSemaphore<Owner>,
    responses: FairSemaphore<Owner>,
    unverified: FairSemaphore<Owner>,
    /// The most that one body takes of a reserve. It leaves room for another owner.
    reserve_share: u64,
    /// Counts all that wait for `shared`.
    waiters: FairSemaphore<()>,
    /// Counts the waiting requests of each connection.
    waiters_by_connection: FairSemaphore<u64>,
    /// Bounds the HTTP/1.1 connections whose request waits. No receive window accounts for their buffers.
    waiting_connections: FairSemaphore<(Owner, RequestKind)>,
    pressure: MemoryPressure,
}

impl BufferPool {
    /// Divides `total_bytes`. Publishes and large requests are refused while `pressure` says that memory is low.
    #[must_use]
    pub fn new(total_bytes: u64, pressure: MemoryPressure) -> Self {
        let reserve = FairShare::new(total_bytes / RESERVE_DIVISOR);
        Self {
            shared: FairSemaphore::new(FairShare::new(total_bytes - 4 * reserve.limit())),
            small_requests: FairSemaphore::new(reserve.clone()),
            settlements: FairSemaphore::new(reserve.clone()),
            responses: FairSemaphore::new(reserve.clone().with_minimum(RESPONSE_BYTES_GUARANTEED)),
            reserve_share: reserve.limit() / 2,
            unverified: FairSemaphore::new(reserve),
            waiters: FairSemaphore::new(FairShare::default()),
            waiters_by_connection: FairSemaphore::new(FairShare::default()),
            waiting_connections: FairSemaphore::new(FairShare::new(total_bytes / WAITING_CONNECTION_BYTES)),
            pressure,
        }
    }

    /// The measurement by which publishes are refused.
    #[must_use]
    pub fn pressure(&self) -> &MemoryPressure {
        &self.pressure
    }

    /// The size of the part that serves any purpose.
    #[must_use]
    pub fn shared_bytes(&self) -> u64 {
        self.shared.usage(&Owner::UnixSocket).limit
    }

    /// A permit without bytes, which can grow within `owner`'s share.
    #[must_use]
    pub fn empty_permit(&self, owner: Owner) -> Permit<Owner> {
        self.shared.empty_permit(owner)
    }

    /// Whether a request or a response waits for memory. Responses that nobody reads should then give way.
    #[must_use]
    pub fn has_waiters(&self) -> bool {
        self.waiters.usage(&()).held > 0
    }

    /// Reserves memory for a request of `length` bytes, unless it has a reservation. Returns false if it would have to
    /// wait.
    ///
    /// # Errors
    /// If memory is too low for a request of this kind and size.
    pub fn try_reserve(&self, upload: &Upload, length: u64) -> Result<bool, Rejection> {
        let Upload { owner, kind, reservation, .. } = upload;
        match kind {
            RequestKind::Settle | RequestKind::Other if length <= UNCOUNTED_BYTES => return Ok(true),
            RequestKind::Settle => {}
            RequestKind::Transact | RequestKind::Other if length <= SMALL_REQUEST_BYTES => {}
            RequestKind::Publish | RequestKind::Transact | RequestKind::Unverified | RequestKind::Other => {
                self.pressure.check().map_err(Rejection::MemoryLow)?;
            }
        }
        let mut permit = reservation.lock();
        if permit.is_none()
            && let Some((reserve, amount)) = self.reserve_for(*kind, length)
        {
            *permit = reserve.try_acquire_in_turn(owner, amount);
        }
        if permit.is_none() && *kind != RequestKind::Unverified {
            *permit = self.shared.try_acquire_in_turn(owner, request_cost(length));
        }
        Ok(permit.is_some())
    }

    /// Like [`Self::try_reserve`], but waits for up to 10 s. Cancel safe.
    ///
    /// # Errors
    /// Also [`Self::share_exceeded`], after that time, or at once if too many requests wait.
    pub async fn reserve(&self, upload: &Upload, length: u64) -> Result<(), Rejection> {
        if self.try_reserve(upload, length)? {
            return Ok(());
        }
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        let connection = match upload.connection {
            Some(address) => hasher.hash_one(address),
            None => hasher.hash_one(&upload.owner),
        };
        let waiter = self.waiters_by_connection.try_acquire_capped(&connection, UNREAD_UPLOADS_MAX);
        let waiting = self.waiters_by_connection.usage(&connection).held;
        let has_room = upload.window.as_ref().is_none_or(|window| window.has_room_for_uploads(waiting));
        if waiter.is_none() || !has_room {
            return Err(self.share_exceeded(upload));
        }
        let is_http1 = upload.connection.is_some() && upload.window.is_none();
        let key = (upload.owner.clone(), upload.kind);
        let Ok(_waiting_connection) = self.waiting_connections.try_acquire(&key, is_http1.into()) else {
            return Err(self.share_exceeded(upload));
        };
        let shared = (upload.kind != RequestKind::Unverified).then(|| request_cost(length));
        let wait = self.wait_for_either(&upload.owner, shared, self.reserve_for(upload.kind, length));
        let Ok(Some(permit)) = timeout(WAIT_MAX, wait).await else { return Err(self.share_exceeded(upload)) };
        *upload.reservation.lock() = Some(permit);
        Ok(())
    }

    /// Waits for the memory of a translated response. Cancel safe.
    ///
    /// One that is larger than a share of the reserve can take that share, so that consumers go on whatever
    /// is being uploaded. That overdraws the pool by at most three responses.
    pub async fn reserve_response(&self, owner: &Owner, bytes: u64) -> Option<Permit<Owner>> {
        self.wait_for_either(owner, Some(bytes), Some((&self.responses, bytes.min(self.reserve_share)))).await
    }

    /// The error for a request that gets no memory.
    #[must_use]
    pub fn share_exceeded(&self, Upload { owner, kind, .. }: &Upload) -> Rejection {
        let part = if *kind == RequestKind::Unverified { &self.unverified } else { &self.shared };
        Rejection::ShareExceeded {
            limit: SharedLimit::UPLOADS,
            owner: owner.clone(),
            usage: part.usage(owner),
        }
    }

    /// The reserve that a request may use, and how much it takes there.
    fn reserve_for(&self, kind: RequestKind, length: u64) -> Option<(&FairSemaphore<Owner>, u64)> {
        let cost = request_cost(length);
        match kind {
            // With a small `memory`, the largest request exceeds the reserve, and has nowhere else to go.
            RequestKind::Unverified => Some((&self.unverified, cost.min(self.reserve_share))),
            RequestKind::Settle if cost <= SETTLEMENT_OVERDRAFT * self.reserve_share => {
                Some((&self.settlements, cost.min(self.reserve_share)))
            }
            RequestKind::Publish | RequestKind::Other if length <= SMALL_REQUEST_BYTES => {
                Some((&self.small_requests, cost))
            }
            RequestKind::Transact if length <= SMALL_REQUEST_BYTES => Some((&self.settlements, cost)),
            RequestKind::Settle | RequestKind::Transact | RequestKind::Publish | RequestKind::Other => None,
        }
    }

    /// Waits for an amount of the `shared` part or one of a `reserve`, whichever comes first.
    async fn wait_for_either(
        &self,
        owner: &Owner,
        shared: Option<u64>,
        reserve: Option<(&FairSemaphore<Owner>, u64)>,
    ) -> Option<Permit<Owner>> {
        let from_shared = async {
            let amount = shared?;
            let _waiter = self.waiters.try_acquire(&(), 1);
            self.shared.acquire(owner, amount).await.ok()
        };
        let from_reserve = async {
            let (reserve, amount) = reserve?;
            reserve.acquire(owner, amount).await.ok()
        };
        tokio::select! {
            biased;
            Some(permit) = from_shared => Some(permit),
            Some(permit) = from_reserve => Some(permit),
            else => None,
        }
    }
}

fn request_cost(length: u64) -> u64 {
    length + (4 * length).min(DECODING_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use bbq_types::MemoryBudget;

    use super::*;

    const MIB: u64 = 1 << 20;

    fn pool() -> BufferPool {
        BufferPool::new(MemoryBudget::MIN.requests(), MemoryPressure::new(MemoryBudget::MIN))
    }

    fn upload(name: &str, kind: RequestKind) -> Upload {
        let owner = Owner::Token(name.into());
        Upload { owner, kind, connection: None, window: None, reservation: Reservation::default() }
    }

    /// Lets the tokens "0" to "99" take all that they can get for requests of `kind`.
    fn fill(pool: &BufferPool, kind: RequestKind) -> Vec<Upload> {
        let mut held = Vec::new();
        for name in 0..100 {
            for length in [MIB, 10_000, 1] {
                let uploads = std::iter::repeat_with(|| upload(&name.to_string(), kind));
                held.extend(uploads.take_while(|upload| pool.try_reserve(upload, length).unwrap()));
            }
        }
        held
    }

    #[tokio::test]
    async fn a_token_receives_and_settles_while_its_publishes_fill_the_pool() {
        let pool = pool();
        let held = fill(&pool, RequestKind::Publish);
        assert_eq!(pool.try_reserve(&upload("new", RequestKind::Publish), 100), Ok(false));
        assert_eq!(pool.try_reserve(&upload("0", RequestKind::Other), 100), Ok(true));
        let response = timeout(Duration::ZERO, pool.reserve_response(&held[0].owner, 8 * MIB)).await;
        assert!(response.unwrap().is_some());
        assert_eq!(pool.try_reserve(&upload("0", RequestKind::Settle), 2 * MIB), Ok(true));
        assert_eq!(pool.try_reserve(&upload("0", RequestKind::Transact), 15_000), Ok(true));
    }

    #[tokio::test]
    async fn only_a_share_of_http1_connections_may_wait() {
        let pool = pool();
        let _held = fill(&pool, RequestKind::Publish);
        let over_http1 = |name, port| Upload {
            connection: Some(SocketAddr::from(([127, 0, 0, 1], port))),
            ..upload(name, RequestKind::Publish)
        };
        let mut uploads: Vec<_> = (0..1000).map(|port| over_http1("greedy", port)).collect();
        uploads.push(over_http1("other", 1000));
        let mut waits: Vec<_> = uploads.iter().map(|upload| Box::pin(pool.reserve(upload, MIB))).collect();
        let mut is_waiting = Vec::new();
        for wait in &mut waits {
            is_waiting.push(timeout(Duration::ZERO, wait).await.is_err());
        }
        assert!(is_waiting[10] && !is_waiting[100] && is_waiting[1000]);
    }

    #[test]
    fn unverified_senders_take_nothing_from_verified_ones() {
        let pool = pool();
        let _held = fill(&pool, RequestKind::Unverified);
        assert_eq!(pool.try_reserve(&upload("0", RequestKind::Publish), 14 * MIB), Ok(true));
    }

    #[test]
    fn a_converted_request_does_not_wait_for_its_own_memory() {
        let pool = pool();
        let json = upload("a", RequestKind::Publish);
        assert_eq!(pool.try_reserve(&json, 8 * MIB), Ok(true));
        assert_eq!(pool.try_reserve(&upload("a", RequestKind::Publish), 6 * MIB), Ok(false));
        assert_eq!(pool.try_reserve(&json, 6 * MIB), Ok(true));
    }
}
