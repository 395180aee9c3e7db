//! Reserves memory for each request in the [`BufferPool`], and aborts uploads that stall.
//!
//! A gRPC message starts with its length. That much is reserved before the rest is read, so an admitted
//! request can always finish, and one that does not fit waits in the client, held back by flow control.
//!
//! Invariants:
//! - A reservation lasts until the response starts, because a request that waits for the broker still uses
//!   memory. If the call is cancelled, the broker keeps the reservation until the request is committed.
//! - A stalled upload is aborted, because its reservation would otherwise last forever.
//! - A call without an identity reserves nothing, so unauthenticated callers cannot use up the pool. Its
//!   service accepts only small requests, and the number of such calls is limited.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bbq_api::buffers::{self, BufferPool, RequestKind, Reservation};
use bbq_api::local::PREFIX_LEN;
use bbq_api::rejection::Rejection;
use bbq_auth::identity::Identity;
pub use bbq_limits::MemoryPressure;
use bbq_limits::Permit;
use bbq_transport::body::{self, FramePoll};
use bbq_transport::{PeerInfo, Transport};
use bbq_types::Owner;
use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use http::{Request, Response};
use http_body::{Body as HttpBody, Frame};
use pin_project_lite::pin_project;
use tokio::time::{Sleep, sleep};
use tonic::body::Body;
use tower::{Layer, Service};

/// Limits the buffered request bytes across all services and connections.
#[derive(Clone, Debug)]
pub struct UploadLayer {
    pool: Arc<BufferPool>,
    limits: UploadLimits,
}

#[derive(Clone, Debug)]
pub struct Upload<S> {
    inner: S,
    layer: UploadLayer,
}

/// The limits on one request.
#[derive(Clone, Copy, Debug)]
pub struct UploadLimits {
    /// The size of the largest request, in bytes. The services refuse larger ones without reading them.
    pub request_bytes: usize,
    /// How long an upload may stall.
    pub idle: Duration,
}

#[must_use]
pub fn layer(limits: UploadLimits, pool: Arc<BufferPool>) -> UploadLayer {
    UploadLayer { pool, limits }
}

impl UploadLayer {
    /// The measurement by which publishes are refused.
    #[must_use]
    pub fn pressure(&self) -> &MemoryPressure {
        self.pool.pressure()
    }

    #[must_use]
    pub fn pool(&self) -> &Arc<BufferPool> {
        &self.pool
    }
}

impl<S> Layer<S> for UploadLayer {
    type Service = Upload<S>;

    fn layer(&self, inner: S) -> Upload<S> {
        Upload { inner, layer: self.clone() }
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

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        if request.body().is_end_stream() {
            return UploadFuture { call: self.inner.call(request), reservation: None };
        }
        let reservation = request.extensions_mut().remove::<Reservation>().unwrap_or_default();
        request.extensions_mut().insert(reservation.downgrade());
        // A follower forwards all calls of one caller over one connection, whatever their clients' addresses.
        let client = request.extensions().get::<PeerInfo>().filter(|peer| peer.transport != Transport::Node);
        let mut meter = Meter {
            pool: Arc::clone(&self.layer.pool),
            limits: self.layer.limits,
            upload: buffers::Upload {
                owner: request_owner(&request),
                kind: RequestKind::of(request.uri().path()),
                connection: client.and_then(|peer| peer.address),
                window: request.extensions().get().cloned(),
                reservation: reservation.clone(),
            },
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

type Admission = BoxFuture<'static, Result<(), Rejection>>;

/// Watches a request body: reserves memory for it, and enforces the idle timeout.
struct Meter {
    pool: Arc<BufferPool>,
    limits: UploadLimits,
    upload: buffers::Upload,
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
                let admitted = ready!(admission.poll_unpin(context));
                let frame = self.waiting.take().map(|(_, frame)| Ok(frame));
                admitted.map_err(|rejection| rejection.status())?;
                return Poll::Ready(frame);
            }
            let Poll::Ready(frame) = body::poll(request, context) else {
                let idle = self.limits.idle;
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
            if length <= self.limits.request_bytes as u64 && !self.pool.try_reserve(&self.upload, length)? {
                let pool = Arc::clone(&self.pool);
                let upload = self.upload.clone();
                admission = Some(async move { pool.reserve(&upload, length).await }.boxed());
            }
        }
        let mut surplus = data.len() as u64;
        if let Stage::Message { remaining } = &mut self.stage {
            let expected = surplus.min(*remaining);
            (*remaining, surplus) = (*remaining - expected, surplus - expected);
            if surplus > 0 {
                self.stage = Stage::Surplus(self.pool.empty_permit(self.upload.owner.clone()));
            }
        }
        if let Stage::Surplus(permit) = &mut self.stage {
            permit.grow(surplus).map_err(|_| self.pool.share_exceeded(&self.upload))?;
        }
        Ok(admission)
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::Mutex;

    use bbq_auth::identity::Permission::Publish;
    use bbq_limits::UNREAD_UPLOADS_MAX;
    use bbq_types::MemoryBudget;
    use futures_util::StreamExt as _;
    use http_body_util::{BodyExt as _, StreamBody};
    use tokio::time::Instant;
    use tonic::{Code, Status};
    use tower::{ServiceExt as _, service_fn};

    use super::super::testing::{bearer, call, read};
    use super::*;

    const MIB: usize = 1 << 20;
    const PUBLISH_PATH: &str = "/bbq.v1.QueueService/Publish";
    const TRANSACT_PATH: &str = "/bbq.v1.QueueService/Transact";
    const ACK_PATH: &str = "/bbq.v1.QueueService/Ack";

    /// A layer whose callers share 12 MiB.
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
            let limits = UploadLimits { request_bytes: 5 * MIB, idle: Duration::from_secs(30) };
            Self { layer: layer(limits, Arc::new(BufferPool::new(16 << 20, pressure.clone()))), pressure }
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
        assert!(rig.send("one", ACK_PATH, message(10_000)).is_admitted());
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
        for (call, wait) in [(publish(), Duration::ZERO), (calls.pop().unwrap(), Duration::from_secs(10))] {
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
