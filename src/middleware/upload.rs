//! Limits the request bytes in memory, by fair share between callers.
//!
//! A gRPC message starts with its length. That much is reserved before the rest is read, so an admitted
//! request can always finish, and one that does not fit waits in the client, held back by flow control.
//!
//! Invariants:
//! - A reservation lasts until the response starts, because a request that waits for the broker still uses
//!   memory. A stalled upload is aborted, because its reservation would otherwise last forever.
//! - A call without an identity reserves nothing, so unauthenticated callers cannot use up the pools. Its
//!   service accepts only small requests, and the number of such calls is limited.
//! - Small requests have pools of their own, one for publishes and long polls and one for all other calls.
//!   Acks and extensions therefore do not wait behind those, not even those of the same caller.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bbq_api::rejection::{Rejection, SharedLimit};
use bbq_auth::identity::Identity;
pub use bbq_limits::MemoryPressure;
use bbq_limits::{FairSemaphore, Permit, ReceiveWindow, ShareExhausted, UNREAD_UPLOADS_MAX};
use bbq_transport::body::{self, FramePoll};
use bbq_transport::{PeerInfo, Transport};
use bbq_types::{FairShare, Owner, SmallList};
use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use http::{Request, Response};
use http_body::{Body as HttpBody, Frame};
use pin_project_lite::pin_project;
use tokio::time::{Sleep, sleep, timeout};
use tonic::body::Body;
use tower::{Layer, Service};

const PUBLISH_PATH: &str = "/bbq.v1.QueueService/Publish";
const RECEIVE_PATH: &str = "/bbq.v1.QueueService/Receive";
const SETTLE_PATHS: [&str; 4] = [
    "/bbq.v1.QueueService/Ack",
    "/bbq.v1.QueueService/Nack",
    "/bbq.v1.QueueService/Extend",
    "/bbq.v1.QueueService/Heartbeat",
];
const TRANSACT_PATH: &str = "/bbq.v1.QueueService/Transact";

/// The length of a gRPC message's prefix: a byte of flags, and the message's length.
const PREFIX_LEN: usize = 5;
/// The largest small request, in bytes. An ack of 10,000 receipts is smaller.
const SMALL_REQUEST_BYTES: u64 = 256 << 10;
/// The divisor that gives the size of each pool for small requests. The rest holds two of the largest.
const SMALL_POOL_DIVISOR: u64 = 14;
/// Decoded, a batch of tiny items is several times its encoded size. A full batch adds at most this much.
const DECODING_BYTES_MAX: u64 = 320 << 10;
/// How long a request waits before it is refused, so that its caller learns why it is slow.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// Limits the buffered request bytes across all services and connections.
#[derive(Clone, Debug)]
pub struct UploadLayer(Arc<Pools>);

#[derive(Clone, Debug)]
pub struct Upload<S> {
    inner: S,
    pools: Arc<Pools>,
}

/// The limits of an [`UploadLayer`].
#[derive(Clone, Copy, Debug)]
pub struct UploadLimits {
    /// The size of all requests in flight, in bytes.
    pub total_bytes: usize,
    /// The size of the largest request, in bytes. The services refuse larger ones without reading them.
    pub request_bytes: usize,
    /// How long an upload may stall.
    pub idle: Duration,
}

#[derive(Debug)]
struct Pools {
    small_publishes: FairSemaphore<Owner>,
    small_others: FairSemaphore<Owner>,
    /// For large requests, and for small ones whose own pool is used up.
    main: FairSemaphore<Owner>,
    /// Counts the waiting requests of each connection.
    waiters: FairSemaphore<u64>,
    pressure: MemoryPressure,
    limits: UploadLimits,
}

/// Applies `limits`, and refuses publishes while `pressure` says that memory is low.
#[must_use]
pub fn layer(limits: UploadLimits, pressure: MemoryPressure) -> UploadLayer {
    let total = limits.total_bytes as u64;
    let small = total / SMALL_POOL_DIVISOR;
    let pool = |bytes| FairSemaphore::new(FairShare::new(bytes));
    UploadLayer(Arc::new(Pools {
        small_publishes: pool(small),
        small_others: pool(small),
        main: pool(total - 2 * small),
        waiters: FairSemaphore::new(FairShare::default()),
        pressure,
        limits,
    }))
}

impl UploadLayer {
    /// The measurement by which publishes are refused.
    #[must_use]
    pub fn pressure(&self) -> &MemoryPressure {
        &self.0.pressure
    }

    /// A permit without bytes, which can grow within `owner`'s share of the memory for large requests.
    #[must_use]
    pub fn empty_permit(&self, owner: Owner) -> Permit<Owner> {
        self.0.main.empty_permit(owner)
    }

    /// The memory for the large requests of all callers, in bytes.
    #[cfg(test)]
    pub(crate) fn large_request_bytes(&self) -> u64 {
        self.0.main.usage(&Owner::UnixSocket).limit
    }
}

impl<S> Layer<S> for UploadLayer {
    type Service = Upload<S>;

    fn layer(&self, inner: S) -> Upload<S> {
        Upload { inner, pools: Arc::clone(&self.0) }
    }
}

impl<S> Service<Request<Body>> for Upload<S>
where
    S: Service<Request<Body>, Response = Response<Body>>,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = UploadFuture<S::Future>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        if request.body().is_end_stream() {
            return UploadFuture { call: self.inner.call(request), reservation: None };
        }
        let reservation = Reservation::default();
        let owner = request_owner(&request);
        let mut meter = Meter {
            pools: Arc::clone(&self.pools),
            kind: CallKind::of(request.uri().path()),
            connection: connection_key(request.extensions().get(), &owner),
            owner,
            reservation: reservation.clone(),
            window: request.extensions().get::<Arc<ReceiveWindow>>().cloned(),
            stage: match request.extensions().get::<Arc<Identity>>() {
                Some(_) => Stage::Prefix { bytes: [0; PREFIX_LEN], len: 0 },
                None => Stage::Uncounted,
            },
            waiting: None,
            idle_timer: None,
        };
        let request =
            request.map(|inner| body::wrap(inner, move |inner, context| meter.poll(inner, context)));
        UploadFuture { call: self.inner.call(request), reservation: Some(reservation) }
    }
}

pin_project! {
    /// A response future that releases the request's bytes when it completes.
    pub struct UploadFuture<F> {
        #[pin]
        call: F,
        reservation: Option<Reservation>,
    }
}

impl<F: Future> Future for UploadFuture<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        let response = ready!(this.call.poll(context));
        *this.reservation = None;
        Poll::Ready(response)
    }
}

fn request_owner(request: &Request<Body>) -> Owner {
    request.extensions().get::<Arc<Identity>>().map_or(Owner::UnixSocket, |identity| identity.owner.clone())
}

/// Identifies the connection that a request arrived on. A follower forwards all calls of one caller over one
/// connection, whatever their clients' addresses.
fn connection_key(peer: Option<&PeerInfo>, owner: &Owner) -> u64 {
    let hasher = BuildHasherDefault::<DefaultHasher>::default();
    match peer {
        Some(peer) if peer.transport != Transport::Node => hasher.hash_one(peer.address),
        Some(_) | None => hasher.hash_one(owner),
    }
}

/// The permits of one request. They are released when both its body and its response future are done.
#[derive(Clone, Debug, Default)]
struct Reservation(Arc<Mutex<SmallList<Permit<Owner>>>>);

impl Reservation {
    fn add(&self, permit: Permit<Owner>) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).push(permit);
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum CallKind {
    Publish,
    /// A transaction, which may be how a consumer acks.
    Transact,
    /// Holds its reservation while it waits for a message.
    LongPoll,
    /// Settles or renews leases, which must work at every limit. Results can make it large.
    Settle,
    Other,
}

impl CallKind {
    fn of(path: &str) -> Self {
        match path {
            PUBLISH_PATH => Self::Publish,
            TRANSACT_PATH => Self::Transact,
            RECEIVE_PATH => Self::LongPoll,
            _ if SETTLE_PATHS.contains(&path) => Self::Settle,
            _ => Self::Other,
        }
    }
}

/// How much of a request has been read.
enum Stage {
    /// The first `len` bytes of the prefix.
    Prefix { bytes: [u8; PREFIX_LEN], len: usize },
    /// The prefix, and all but `remaining` bytes of the message.
    Message { remaining: u64 },
    /// More than one message. The services drop the others, but buffer them first.
    Surplus(Permit<Owner>),
    /// Any part of a request without an identity.
    Uncounted,
}

type Admission = BoxFuture<'static, Result<Permit<Owner>, Rejection>>;

/// Watches a request body: reserves memory for it, and enforces the idle timeout.
struct Meter {
    pools: Arc<Pools>,
    kind: CallKind,
    owner: Owner,
    /// See [`connection_key`].
    connection: u64,
    /// The connection's receive window, on HTTP/3 and HTTP/2.
    window: Option<Arc<ReceiveWindow>>,
    reservation: Reservation,
    stage: Stage,
    /// The wait for memory, and the frame that is held back until it ends.
    waiting: Option<(Admission, Frame<Bytes>)>,
    /// Created lazily, because most requests arrive in one piece.
    idle_timer: Option<Pin<Box<Sleep>>>,
}

impl Meter {
    fn poll(&mut self, request: &mut Body, context: &mut Context<'_>) -> FramePoll {
        loop {
            if let Some((admission, _)) = &mut self.waiting {
                let permit = ready!(admission.poll_unpin(context));
                let frame = self.waiting.take().map(|(_, frame)| Ok(frame));
                self.reservation.add(permit.map_err(|rejection| rejection.status())?);
                return Poll::Ready(frame);
            }
            let Poll::Ready(frame) = body::poll(request, context) else {
                let idle = self.pools.limits.idle;
                ready!(self.idle_timer.get_or_insert_with(|| Box::pin(sleep(idle))).as_mut().poll(context));
                return Poll::Ready(Some(Err(Rejection::UploadStalled { idle }.status())));
            };
            self.idle_timer = None;
            let Some(frame) = frame.transpose()? else { return Poll::Ready(None) };
            let data = frame.data_ref().map_or(&[][..], |data| data);
            match self.count(data).map_err(|rejection| rejection.status())? {
                Some(admission) => self.waiting = Some((admission, frame)),
                None => return Poll::Ready(Some(Ok(frame))),
            }
        }
    }

    /// Accounts for received data. Returns the wait for memory, if the request has to wait.
    fn count(&mut self, mut data: &[u8]) -> Result<Option<Admission>, Rejection> {
        let mut admission = None;
        if let Stage::Prefix { bytes, len } = &mut self.stage {
            let (part, rest) = data.split_at(data.len().min(PREFIX_LEN - *len));
            bytes[*len..][..part.len()].copy_from_slice(part);
            *len += part.len();
            if *len < PREFIX_LEN {
                return Ok(None);
            }
            let [_flags, length @ ..] = *bytes;
            let length = u64::from(u32::from_be_bytes(length));
            self.stage = Stage::Message { remaining: length };
            data = rest;
            if length <= self.pools.limits.request_bytes as u64 {
                admission = self.reserve(length)?;
            }
        }
        let mut surplus = data.len() as u64;
        if let Stage::Message { remaining } = &mut self.stage {
            let expected = surplus.min(*remaining);
            (*remaining, surplus) = (*remaining - expected, surplus - expected);
            if surplus > 0 {
                self.stage = Stage::Surplus(self.pools.main.empty_permit(self.owner.clone()));
            }
        }
        if let Stage::Surplus(permit) = &mut self.stage {
            permit.grow(surplus).map_err(|usage| share_exceeded(&self.owner, usage))?;
        }
        Ok(admission)
    }

    /// Reserves memory for a message of `length` bytes, or returns the wait for it.
    fn reserve(&self, length: u64) -> Result<Option<Admission>, Rejection> {
        let Self { pools, owner, .. } = self;
        let is_small = length <= SMALL_REQUEST_BYTES;
        if self.kind == CallKind::Publish || !is_small && self.kind != CallKind::Settle {
            pools.pressure.check().map_err(Rejection::MemoryLow)?;
        }
        let cost = length + (4 * length).min(DECODING_BYTES_MAX);
        let small_pool = if matches!(self.kind, CallKind::Settle | CallKind::Other) {
            &pools.small_others
        } else {
            &pools.small_publishes
        };
        let small_permit = is_small.then(|| small_pool.try_acquire(owner, cost).ok()).flatten();
        if let Some(permit) = small_permit.or_else(|| pools.main.try_acquire_in_turn(owner, cost)) {
            self.reservation.add(permit);
            return Ok(None);
        }
        let pools = Arc::clone(pools);
        let owner = owner.clone();
        let has_room = self.window.as_ref().is_none_or(|window| window.has_room_for_uploads());
        let waiter = pools.waiters.try_acquire_capped(&self.connection, UNREAD_UPLOADS_MAX);
        let Some(waiter) = waiter.filter(|_| has_room) else {
            return Err(share_exceeded(&owner, pools.main.usage(&owner)));
        };
        Ok(Some(Box::pin(async move {
            let _waiter = waiter;
            let permit = timeout(WAIT_MAX, pools.main.acquire(&owner, cost)).await;
            permit.ok().and_then(Result::ok).ok_or_else(|| share_exceeded(&owner, pools.main.usage(&owner)))
        })))
    }
}

fn share_exceeded(owner: &Owner, usage: ShareExhausted) -> Rejection {
    Rejection::ShareExceeded { limit: SharedLimit::UPLOADS, owner: owner.clone(), usage }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use bbq_auth::identity::Permission::Publish;
    use bbq_types::MemoryBudget;
    use futures_util::StreamExt as _;
    use http_body_util::{BodyExt as _, StreamBody};
    use tokio::time::Instant;
    use tonic::{Code, Status};
    use tower::{ServiceExt as _, service_fn};

    use super::super::testing::{bearer, call, read};
    use super::*;

    const MIB: usize = 1 << 20;
    const ACK_PATH: &str = "/bbq.v1.QueueService/Ack";

    /// A layer whose main pool holds 12 MiB.
    struct Rig {
        layer: UploadLayer,
        pressure: MemoryPressure,
    }

    /// A call whose service reads the whole request and then never responds.
    struct Call {
        response: BoxFuture<'static, Result<Response<Body>, Infallible>>,
        was_read: Arc<Mutex<bool>>,
    }

    fn message(len: usize) -> Vec<u8> {
        [&[0][..], &u32::try_from(len).unwrap().to_be_bytes(), &vec![0; len]].concat()
    }

    impl Rig {
        fn new() -> Self {
            let pressure = MemoryPressure::new(MemoryBudget::MIN);
            let limits =
                UploadLimits { total_bytes: 14 * MIB, request_bytes: 5 * MIB, idle: Duration::from_secs(30) };
            Self { layer: layer(limits, pressure.clone()), pressure }
        }

        fn send(&self, name: &str, path: &str, bytes: Vec<u8>) -> Call {
            // The prefix arrives in two pieces.
            let mut rest = Bytes::from(bytes);
            let frames = [rest.split_to(2), rest].map(|data| Ok::<_, Status>(Frame::data(data)));
            self.send_body(name, path, Body::new(StreamBody::new(futures_util::stream::iter(frames))))
        }

        fn send_body(&self, name: &str, path: &str, body: Body) -> Call {
            let was_read = Arc::new(Mutex::new(false));
            let flag = Arc::clone(&was_read);
            let service = self.layer.layer(service_fn(move |request: Request<Body>| {
                let flag = Arc::clone(&flag);
                async move {
                    if let Err(status) = request.into_body().collect().await {
                        return Ok(status.into_http());
                    }
                    *flag.lock().unwrap() = true;
                    std::future::pending().await
                }
            }));
            let request = call(path).extension(bearer(name, Publish)).body(body).unwrap();
            Call { response: Box::pin(service.oneshot(request)), was_read }
        }
    }

    impl Call {
        fn is_admitted(&mut self) -> bool {
            assert!((&mut self.response).now_or_never().is_none(), "the call was refused");
            *self.was_read.lock().unwrap()
        }

        async fn refusal(self) -> Status {
            read(self.response.await.unwrap()).await.1.unwrap()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_over_the_callers_share_waits_while_its_acks_and_other_callers_go_on() {
        let rig = Rig::new();
        let publish = |name| rig.send(name, PUBLISH_PATH, message(5 * MIB));
        let mut first = publish("one");
        let mut second = publish("one");
        assert!(first.is_admitted() && !second.is_admitted());
        assert!(publish("other").is_admitted());
        assert!(rig.send("one", ACK_PATH, message(1000)).is_admitted());
        drop(first);
        assert!(second.is_admitted());
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_is_refused_if_too_many_wait_or_it_waits_too_long() {
        let rig = Rig::new();
        let publish = || rig.send("one", PUBLISH_PATH, message(5 * MIB));
        let mut calls: Vec<_> = (0..=UNREAD_UPLOADS_MAX).map(|_| publish()).collect();
        assert_eq!(calls.iter_mut().map(Call::is_admitted).filter(|&is_admitted| is_admitted).count(), 1);
        let start = Instant::now();
        for (call, wait) in [(publish(), Duration::ZERO), (calls.pop().unwrap(), WAIT_MAX)] {
            let status = call.refusal().await;
            assert_eq!((status.code(), start.elapsed()), (Code::ResourceExhausted, wait));
            assert!(
                status.message().contains("token one") && status.message().contains("memory"),
                "{status}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn data_after_the_first_message_counts_too() {
        let status =
            Rig::new().send("one", ACK_PATH, [message(1), message(7 * MIB)].concat()).refusal().await;
        assert_eq!(status.code(), Code::ResourceExhausted);
    }

    #[tokio::test(start_paused = true)]
    async fn low_memory_refuses_publishes_but_not_consumers() {
        let rig = Rig::new();
        rig.pressure.record(MemoryBudget::MIN.total());
        let status = rig.send("one", PUBLISH_PATH, message(10)).refusal().await;
        assert!(status.message().contains("of 128 MiB of memory"), "{status}");
        assert!(rig.send("one", ACK_PATH, message(MIB)).is_admitted());
        assert!(rig.send("one", TRANSACT_PATH, message(10)).is_admitted());
        rig.pressure.record(0);
        assert!(rig.send("one", PUBLISH_PATH, message(10)).is_admitted());
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_upload_is_aborted() {
        let frame = Ok::<_, Status>(Frame::data(Bytes::from(message(10)).slice(..8)));
        let frames = futures_util::stream::iter([frame]).chain(futures_util::stream::pending());
        let start = Instant::now();
        let status =
            Rig::new().send_body("one", ACK_PATH, Body::new(StreamBody::new(frames))).refusal().await;
        assert_eq!((status.code(), start.elapsed().as_secs()), (Code::Aborted, 30));
        assert!(status.message().contains("limits.upload_idle_ms"), "{status}");
    }
}
