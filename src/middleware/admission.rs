//! Admission control: decides whether a call may start, and which permits it holds until its response ends.
//!
//! A call with a token passes the checks of [`Admission::admit`]. Tokens with the same name count as one
//! caller. A call without a token (health, reflection, KEDA) takes a slot of a separate limit, so it cannot
//! starve the others. Excess calls are rejected at once, because queueing them would only hide the overload.
//!
//! Invariants:
//! - The decision is made before the request body is read. A rejected call holds no permit.
//! - Calls that wait never take the room of calls that finish work; see [`CallPools`].
//! - An evicted call frees its memory, even if its client has stopped reading.

use std::collections::HashMap;
use std::sync::Arc;
use std::task::{Context, Poll};

use bbq_api::rejection::{MaybeRejected, OnlyToResume, Rejection, SharedLimit};
use bbq_auth::AbortSignal;
use bbq_auth::identity::{Identity, Permission};
use bbq_limits::{FairSemaphore, MemoryPressure, Permit, ShareExhausted, Slot, Slots, TableFull};
use bbq_transport::ConnectionSlot;
use bbq_transport::body::{Guarded, ResetSignal, guard_until_end};
use bbq_transport::early_cancels::{CallerCancels, CancelRate};
use bbq_transport::{PeerInfo, Transport, call_weight};
use bbq_types::{DEFAULT_QUOTA_KEY, FairShare, Owner, Reloadable, TokenQuotas};
use futures_util::TryFutureExt as _;
use futures_util::future::{BoxFuture, Either};
use http::{Request, Response};
use tonic::body::Body;
use tower::{Layer, Service};

use super::abort::Abortable;

/// The path prefix of the calls that may use [`AdmissionSettings::admin_calls`].
const ADMIN_SERVICE_PREFIX: &str = "/bbq.v1.AdminService/";
const SUBSCRIBE_PATH: &str = "/bbq.v1.QueueService/Subscribe";
/// The calls that count as consumers.
const CONSUMER_PATHS: [&str; 2] = [SUBSCRIBE_PATH, "/bbq.v1.QueueService/Receive"];
/// The calls that end or extend leases.
const SETTLING_PATHS: [&str; 4] = [
    "/bbq.v1.QueueService/Heartbeat",
    "/bbq.v1.QueueService/Ack",
    "/bbq.v1.QueueService/Nack",
    "/bbq.v1.QueueService/Extend",
];

/// The most consumers on one connection. It carries 1,024 calls, so some are always left for their acks.
const CONSUMERS_PER_CONNECTION: u64 = 1000;

/// The number of consumers that each caller may have however low memory is.
const CONSUMERS_GUARANTEED: u64 = 16;
/// The number of connections that a caller may have however low memory is.
const CONNECTIONS_GUARANTEED: u64 = 8;

/// A caller's early cancels of one method.
const EARLY_CANCELS: SharedLimit = SharedLimit {
    resource: "calls of this method that were cancelled within a second",
    setting: "a fixed limit",
    advice: "retry in a few seconds, use longer deadlines, and set `wait` to end a poll",
    ..SharedLimit::CALLS
};

/// An RPC path and its permissions, any one of which suffices. An empty list allows every caller.
pub type RequiredPermissions = (&'static str, &'static [Permission]);

/// The rules and limits of an [`AdmissionLayer`]. A stream counts as a call until it ends.
#[derive(Clone, Debug)]
pub struct AdmissionSettings {
    /// The permissions of each RPC. A path that is not listed needs none.
    pub permissions: &'static [RequiredPermissions],
    /// The long-lived calls. They count against a token's quota of streams instead of its quota of calls.
    pub streaming_paths: &'static [&'static str],
    /// The `[quotas.tokens]` settings.
    pub quotas: Reloadable<TokenQuotas>,
    /// The limit on concurrent calls with a token. It is divided into pools by the kind of call. A caller may
    /// hold at most as many of a pool as remain free, so a lone caller gets half. This is its *fair share*.
    pub calls: usize,
    /// The number of concurrent calls that each caller may have in each pool, even beyond `calls`.
    pub calls_guaranteed: u64,
    /// Extra calls for admins on `AdminService`, so that an overload cannot lock out the operator.
    pub admin_calls: usize,
    /// The limit on concurrent calls without a token.
    pub unauthenticated_calls: usize,
    /// While this says that memory is low, a caller gets only a few connections and consumers.
    pub pressure: MemoryPressure,
}

/// Admits or rejects calls. Clones, and the services made from them, share the limits.
#[derive(Clone, Debug)]
pub struct AdmissionLayer(Arc<Admission>);

/// The service that [`AdmissionLayer`] makes.
#[derive(Clone, Debug)]
pub struct WithAdmission<S> {
    inner: S,
    admission: Arc<Admission>,
}

/// Must be inside the authentication layer. Without one, every call counts as unauthenticated.
#[must_use]
pub fn layer(settings: AdmissionSettings) -> AdmissionLayer {
    AdmissionLayer(Arc::new(Admission {
        permissions: settings.permissions.iter().copied().collect(),
        streaming_paths: settings.streaming_paths,
        quotas: settings.quotas,
        quota_calls: FairSemaphore::new(FairShare::default()),
        quota_streams: FairSemaphore::new(FairShare::default()),
        quota_settling: FairSemaphore::new(FairShare::default()),
        cancels: CallerCancels::new(CancelRate::DEFAULT),
        calls: CallPools::new(settings.calls as u64, settings.calls_guaranteed),
        admin_calls: FairSemaphore::new(FairShare::new(settings.admin_calls as u64)),
        consumers: Consumers::new(settings.pressure.clone()),
        unauthenticated_calls: Slots::new(settings.unauthenticated_calls as u64, 0),
        pressure: settings.pressure,
    }))
}

impl AdmissionLayer {
    /// Admits a call that this node forwards, or holds until there is a leader. Such a call takes memory here, so it
    /// counts against the same shares as on the leader. Permissions and quotas are left to the leader.
    ///
    /// # Errors
    /// If the caller holds its share of such calls. All callers without an `identity` have one share.
    pub fn admit_forwarded(
        &self,
        request: &mut Request<Body>,
        identity: Option<&Identity>,
    ) -> Result<Permits, Rejection> {
        let owner =
            identity.map_or_else(|| Owner::Token("unidentified".into()), |identity| identity.owner.clone());
        let permits = self.0.admit_call(request, &owner, identity);
        // The leader decides that anew, from its own counts.
        request.extensions_mut().remove::<OnlyToResume>();
        permits
    }
}

impl<S> Layer<S> for AdmissionLayer {
    type Service = WithAdmission<S>;

    fn layer(&self, inner: S) -> WithAdmission<S> {
        WithAdmission { inner, admission: Arc::clone(&self.0) }
    }
}

impl<S> Service<Request<Body>> for WithAdmission<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Future: Send + 'static>,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = Either<
        MaybeRejected<Guarded<S::Future, Permits>>,
        BoxFuture<'static, Result<Response<Body>, S::Error>>,
    >;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let admitted = match request.extensions().get::<Arc<Identity>>().cloned() {
            Some(identity) => self.admission.admit(&mut request, &identity).map(|permits| {
                Either::Left(MaybeRejected::forwarded(Guarded::new(self.inner.call(request), Some(permits))))
            }),
            None => self
                .admission
                .admit_unauthenticated(&request)
                .map(|slot| Either::Right(slot.hold_during(self.inner.call(request)))),
        };
        admitted.unwrap_or_else(|rejection| Either::Left(MaybeRejected::rejected(rejection)))
    }
}

/// The calls in flight across all services and connections, and the rules for new ones.
#[derive(Debug)]
struct Admission {
    permissions: HashMap<&'static str, &'static [Permission]>,
    streaming_paths: &'static [&'static str],
    quotas: Reloadable<TokenQuotas>,
    quota_calls: FairSemaphore<Owner>,
    quota_streams: FairSemaphore<Owner>,
    quota_settling: FairSemaphore<Owner>,
    cancels: CallerCancels,
    calls: CallPools,
    admin_calls: FairSemaphore<Owner>,
    consumers: Consumers,
    unauthenticated_calls: Slots<Owner, EvictableCall>,
    pressure: MemoryPressure,
}

/// The calls with a token, by how long they can wait. A call may overflow into the pool of those that wait
/// longer, but never the other way. So idle consumers cannot crowd out publishes, and neither they nor
/// publishes that wait for the disk can crowd out acks.
#[derive(Debug)]
struct CallPools {
    /// Ack, Nack, Extend and Heartbeat.
    settling: FairSemaphore<Owner>,
    /// The other unary calls.
    unary: FairSemaphore<Owner>,
    /// Streams and long polls.
    streams: FairSemaphore<Owner>,
    /// Subscriptions that resume leases, and that a limit on consumers would refuse.
    resuming: FairSemaphore<Owner>,
}

impl CallPools {
    fn new(total: u64, guaranteed: u64) -> Self {
        let pool = |calls| FairSemaphore::new(FairShare::new(calls).with_minimum(guaranteed));
        let sixteenth = total / 16;
        Self {
            settling: pool(sixteenth),
            unary: pool(2 * sixteenth),
            streams: pool(total - 4 * sixteenth),
            resuming: pool(sixteenth),
        }
    }

    fn acquire_unary(&self, owner: &Owner, weight: u64) -> Result<Permit<Owner>, ShareExhausted> {
        self.unary.try_acquire(owner, weight).or_else(|unary| {
            self.streams.try_acquire(owner, weight).map_err(|streams| ShareExhausted {
                held: unary.held + streams.held,
                limit: unary.limit + streams.limit,
            })
        })
    }

    fn acquire_settling(&self, owner: &Owner, weight: u64) -> Result<Permit<Owner>, ShareExhausted> {
        self.settling.try_acquire(owner, weight).or_else(|_| self.acquire_unary(owner, weight))
    }
}

/// How many calls of each kind a caller gets who has no other calls, and the server to itself.
#[cfg(test)]
pub(crate) struct LoneCalls {
    pub(crate) streams: u64,
    pub(crate) unary: u64,
    pub(crate) settling: u64,
}

#[cfg(test)]
impl LoneCalls {
    /// Takes calls from pools of `total` calls until one is refused.
    pub(crate) fn measure(total: usize) -> Self {
        let count = |acquire: fn(&CallPools, &Owner, u64) -> Result<Permit<Owner>, ShareExhausted>| {
            let pools = CallPools::new(total as u64, 0);
            let permits: Vec<_> =
                std::iter::from_fn(|| acquire(&pools, &Owner::UnixSocket, 1).ok()).collect();
            permits.len() as u64
        };
        Self {
            streams: count(|pools, owner, weight| pools.streams.try_acquire(owner, weight)),
            unary: count(CallPools::acquire_unary),
            settling: count(CallPools::acquire_settling),
        }
    }
}

/// The permits that a call with a token holds until its response ends.
pub struct Permits {
    _quota: Option<Permit<Owner>>,
    _call: Permit<Owner>,
    _consumer: Option<ConsumerPermits>,
}

impl Admission {
    /// Admits a call with a token. The first check that fails determines the error.
    fn admit(&self, request: &mut Request<Body>, identity: &Identity) -> Result<Permits, Rejection> {
        claim_connection(request, identity, &self.pressure)?;
        let path = request.uri().path();
        self.check_permission(path, identity)?;
        let quota = self.acquire_quota(path, identity)?;
        Ok(Permits { _quota: quota, ..self.admit_call(request, &identity.owner, Some(identity))? })
    }

    /// Takes the permits for the call's memory.
    fn admit_call(
        &self,
        request: &mut Request<Body>,
        owner: &Owner,
        identity: Option<&Identity>,
    ) -> Result<Permits, Rejection> {
        let path = request.uri().path();
        let within_cancel_rate = identity.map_or(Ok(()), |identity| self.charge_cancels(request, identity));
        if let Some(TableFull { owner, usage, .. }) = request.extensions().get()
            && !SETTLING_PATHS.contains(&path)
        {
            return Err(Rejection::ShareExceeded {
                limit: SharedLimit::STREAM_TABLES,
                owner: owner.clone(),
                usage: *usage,
            });
        }
        let weight = call_weight(request.headers());
        let admitted = within_cancel_rate
            .and_then(|()| self.acquire_call(path, weight, owner, identity))
            .and_then(|call| Ok((call, self.consumers.admit(request, owner)?)));
        let (call, consumer) = match admitted {
            Ok(permits) => permits,
            // Only the body tells whether a subscription resumes leases, so the service has the last word.
            Err(rejection) if path == SUBSCRIBE_PATH => {
                let Ok(call) = self.calls.resuming.try_acquire(owner, weight) else {
                    return Err(rejection);
                };
                let consumer = self.consumers.admit_to_connection(request, owner)?;
                request.extensions_mut().insert(OnlyToResume(rejection));
                (call, Some(consumer))
            }
            Err(rejection) => return Err(rejection),
        };
        Ok(Permits { _quota: None, _call: call, _consumer: consumer })
    }

    /// Makes the caller, and not its connection, pay if it cancels the call at once. Fails if it has done that too
    /// often with this method, unless the call settles leases.
    fn charge_cancels(&self, request: &Request<Body>, identity: &Identity) -> Result<(), Rejection> {
        let path = request.uri().path();
        let method = self.permissions.get_key_value(path).map_or("", |(method, _)| *method);
        let charged = self.cancels.charge_to(request.extensions(), &identity.owner, method);
        if charged.is_ok() || SETTLING_PATHS.contains(&path) {
            return Ok(());
        }
        let limit = CancelRate::DEFAULT.burst.into();
        let usage = ShareExhausted { held: limit, limit };
        Err(Rejection::ShareExceeded { limit: EARLY_CANCELS, owner: identity.owner.clone(), usage })
    }

    /// Requires the permission on at least one queue, so that other callers cannot make the server buffer a
    /// large request. The service checks again once it knows the queue or topic.
    fn check_permission(&self, path: &str, identity: &Identity) -> Result<(), Rejection> {
        let any_of = self.permissions.get(path).copied().unwrap_or_default();
        if any_of.is_empty() || any_of.iter().any(|&permission| identity.allows_on_any_queue(permission)) {
            return Ok(());
        }
        Err(Rejection::NoPermission { name: identity.name.clone(), any_of })
    }

    /// Enforces `[quotas.tokens]`, from which admins are exempt. Returns `None` if the call is not counted.
    ///
    /// Streams, settling calls and other unary calls are counted separately, so that a worker can always ack. A
    /// quota that is lowered ends no call or stream; it only refuses new ones.
    fn acquire_quota(&self, path: &str, identity: &Identity) -> Result<Option<Permit<Owner>>, Rejection> {
        if identity.is_admin() {
            return Ok(None);
        }
        let quotas = self.quotas.get();
        let quota = quotas.get(&identity.name).or_else(|| quotas.get(DEFAULT_QUOTA_KEY));
        let quota = quota.copied().unwrap_or_default();
        let (resource, semaphore, limit) = if self.streaming_paths.contains(&path) {
            // Streams are counted even without a quota, because they may outlast a reload that sets one.
            ("streams", &self.quota_streams, quota.streams.unwrap_or(u64::MAX))
        } else if let Some(limit) = quota.calls {
            let is_settling = SETTLING_PATHS.contains(&path);
            ("calls", if is_settling { &self.quota_settling } else { &self.quota_calls }, limit)
        } else {
            return Ok(None);
        };
        match semaphore.try_acquire_capped(&identity.owner, limit) {
            Some(permit) => Ok(Some(permit)),
            None => Err(Rejection::OverQuota { name: identity.name.clone(), resource, limit }),
        }
    }

    /// Sheds load: takes `weight` permits from the caller's fair share of calls, or else from the admins' reserve.
    fn acquire_call(
        &self,
        path: &str,
        weight: u64,
        owner: &Owner,
        identity: Option<&Identity>,
    ) -> Result<Permit<Owner>, Rejection> {
        let (limit, acquired) = if self.streaming_paths.contains(&path) {
            (SharedLimit::STREAMS, self.calls.streams.try_acquire(owner, weight))
        } else if SETTLING_PATHS.contains(&path) {
            (SharedLimit::CALLS, self.calls.acquire_settling(owner, weight))
        } else {
            (SharedLimit::CALLS, self.calls.acquire_unary(owner, weight))
        };
        let usage = match acquired {
            Ok(permit) => return Ok(permit),
            Err(usage) => usage,
        };
        if path.starts_with(ADMIN_SERVICE_PREFIX)
            && identity.is_some_and(Identity::is_admin)
            && let Ok(permit) = self.admin_calls.try_acquire(owner, weight)
        {
            return Ok(permit);
        }
        Err(Rejection::ShareExceeded { limit, owner: owner.clone(), usage })
    }

    /// Admits a call without a token. At the limit, it evicts the oldest call of the IP address with the most
    /// calls, so a flood cannot block a health check.
    fn admit_unauthenticated(&self, request: &Request<Body>) -> Result<EvictableSlot, Rejection> {
        let owner = request.extensions().get::<PeerInfo>().map_or(Owner::UnixSocket, PeerInfo::owner);
        let signal = AbortSignal::default();
        let call = EvictableCall { owner: owner.clone(), signal: signal.clone() };
        let (slot, evicted) = self.unauthenticated_calls.admit(&owner, call).map_err(|usage| {
            Rejection::ShareExceeded { limit: SharedLimit::UNAUTHENTICATED_CALLS, owner, usage }
        })?;
        if let Some(EvictableCall { owner, signal }) = evicted {
            signal.abort(Rejection::Evicted { owner });
        }
        Ok(EvictableSlot { slot, signal })
    }
}

/// The entry of a call without a token, through which a newer call evicts it.
#[derive(Debug)]
struct EvictableCall {
    owner: Owner,
    signal: AbortSignal,
}

/// The slot that a call without a token holds until its response ends.
struct EvictableSlot {
    slot: Slot<Owner, EvictableCall>,
    /// Fires if the call is evicted.
    signal: AbortSignal,
}

impl EvictableSlot {
    /// Runs `call`, and aborts it on eviction. Up to half of the slots go to streams whose response has
    /// begun, which are then exempt from eviction.
    fn hold_during<E>(
        self,
        call: impl Future<Output = Result<Response<Body>, E>> + Send + 'static,
    ) -> BoxFuture<'static, Result<Response<Body>, E>> {
        let Self { slot, signal } = self;
        let reset_signal = ResetSignal(signal.token());
        Box::pin(Abortable::new(call, Some(signal)).map_ok(move |mut response| {
            // One owner for all, whose fair share is half of the slots.
            _ = slot.pin(&Owner::Token("streams".into()));
            response.extensions_mut().insert(reset_signal);
            response.map(|body| guard_until_end(body, slot))
        }))
    }
}

/// Counts the request's connection against `identity`'s fair share of connections. The connection then cannot
/// be evicted while the caller's token is valid. A follower calls this too, before it forwards a call.
///
/// # Errors
/// If the caller already holds its share, or if memory is low and it has several connections. Never for an
/// admin, who must be able to connect and revoke a token that holds too many.
pub fn claim_connection(
    request: &mut Request<Body>,
    identity: &Identity,
    pressure: &MemoryPressure,
) -> Result<(), Rejection> {
    // The extension is present only until the connection is pinned.
    let Some(slot) = request.extensions_mut().remove::<Arc<ConnectionSlot>>() else { return Ok(()) };
    let pinned = pin_connection(&slot, identity, pressure);
    if identity.is_admin() { Ok(()) } else { pinned }
}

fn pin_connection(
    slot: &ConnectionSlot,
    identity: &Identity,
    pressure: &MemoryPressure,
) -> Result<(), Rejection> {
    let owner = &identity.owner;
    if let Err(low) = pressure.check()
        && slot.other_pins_of(owner) >= CONNECTIONS_GUARANTEED
    {
        return Err(Rejection::NoMemoryForMore { resource: "connections", owner: owner.clone(), low });
    }
    if identity.is_admin() {
        // An admin is served even beyond its share, so the limits on unauthenticated connections must end in
        // any case.
        slot.authenticate(owner);
    }
    slot.pin(owner, identity.abort_signal.token()).map_err(|usage| Rejection::ShareExceeded {
        limit: SharedLimit::CONNECTIONS,
        owner: owner.clone(),
        usage,
    })
}

/// Keeps consumers from filling their connection, and from multiplying while memory is low, because a
/// consumer's call lasts. Acks and all other calls pass, so that the existing consumers can finish their work.
#[derive(Debug)]
struct Consumers {
    by_owner: FairSemaphore<Owner>,
    /// By the client's address and port.
    by_connection: FairSemaphore<Arc<str>>,
    pressure: MemoryPressure,
}

/// The permits that a consumer holds until its response ends.
#[derive(Debug)]
struct ConsumerPermits {
    _owner: Option<Permit<Owner>>,
    _connection: Option<Permit<Arc<str>>>,
}

impl Consumers {
    fn new(pressure: MemoryPressure) -> Self {
        Self {
            by_owner: FairSemaphore::new(FairShare::default()),
            by_connection: FairSemaphore::new(FairShare::default()),
            pressure,
        }
    }

    /// Admits a call of `owner`. Returns `None` if it is not a consumer.
    ///
    /// Fails if its connection has too many consumers, or if memory is low and `owner` has enough of them.
    fn admit(&self, request: &Request<Body>, owner: &Owner) -> Result<Option<ConsumerPermits>, Rejection> {
        if !CONSUMER_PATHS.contains(&request.uri().path()) {
            return Ok(None);
        }
        let permit = match self.pressure.check() {
            Ok(()) => self.by_owner.try_acquire_capped(owner, u64::MAX),
            Err(low) => {
                Some(self.by_owner.try_acquire_capped(owner, CONSUMERS_GUARANTEED).ok_or_else(|| {
                    Rejection::NoMemoryForMore { resource: "consumers", owner: owner.clone(), low }
                })?)
            }
        };
        Ok(Some(ConsumerPermits { _owner: permit, ..self.admit_to_connection(request, owner)? }))
    }

    fn admit_to_connection(
        &self,
        request: &Request<Body>,
        owner: &Owner,
    ) -> Result<ConsumerPermits, Rejection> {
        // With the other transports, one address stands for many clients.
        let peer = request
            .extensions()
            .get::<PeerInfo>()
            .filter(|peer| matches!(peer.transport, Transport::H3 | Transport::H2));
        let acquire = |peer: &PeerInfo| {
            let address = peer.address_text().into();
            self.by_connection.try_acquire_capped(&address, CONSUMERS_PER_CONNECTION).ok_or_else(|| {
                let usage =
                    ShareExhausted { held: CONSUMERS_PER_CONNECTION, limit: CONSUMERS_PER_CONNECTION };
                Rejection::ShareExceeded {
                    limit: SharedLimit::CONSUMERS_PER_CONNECTION,
                    owner: owner.clone(),
                    usage,
                }
            })
        };
        Ok(ConsumerPermits { _owner: None, _connection: peer.map(acquire).transpose()? })
    }
}

#[cfg(test)]
mod tests {
    use bbq_auth::identity::Permission::{Admin, Consume, Manage, Publish};
    use bbq_transport::ConnectionSlots;
    use bbq_types::{MemoryBudget, TokenQuota};
    use tonic::{Code, Status};
    use tower::ServiceExt as _;

    use super::super::testing::{bearer, call, endless, generous_admission, ok, peer_at, read, responding};
    use super::*;

    fn request(path: &str, name: &str, permission: Permission) -> Request<Body> {
        call(path).extension(bearer(name, permission)).body(Body::empty()).unwrap()
    }

    fn request_without_token(host: u8) -> Request<Body> {
        let peer = peer_at(&format!("192.0.2.{host}:1"));
        call("/open/Watch").extension(peer).body(Body::empty()).unwrap()
    }

    /// Starts a stream, which holds its permits until the response is dropped.
    async fn start(layer: &AdmissionLayer, request: Request<Body>) -> Result<Response<Body>, Status> {
        let response = layer.layer(responding(|_| endless())).oneshot(request).await.unwrap();
        Status::from_header_map(response.headers()).map_or(Ok(response), Err)
    }

    fn with_call_limit(calls: usize) -> AdmissionLayer {
        layer(AdmissionSettings { calls, ..generous_admission() })
    }

    /// Whether a further call without a token would evict one.
    fn is_full(layer: &AdmissionLayer) -> bool {
        let call = EvictableCall { owner: Owner::UnixSocket, signal: AbortSignal::default() };
        layer.0.unauthenticated_calls.admit(&Owner::UnixSocket, call).unwrap().1.is_some()
    }

    #[tokio::test]
    async fn only_an_admin_may_exceed_its_share_of_connections() {
        let layer = layer(generous_admission());
        let slots = ConnectionSlots::new(16);
        let connect = async || Arc::new(slots.acquire(None).await.unwrap());
        let start_on = async |connection: &Arc<ConnectionSlot>, mut request: Request<Body>| {
            request.extensions_mut().insert(Arc::clone(connection));
            start(&layer, request).await
        };
        let mut share = Vec::new();
        for _ in 0..8 {
            let connection = connect().await;
            start_on(&connection, request("/a/B", "a", Publish)).await.unwrap();
            share.push(connection);
        }
        let excess = connect().await;
        let status = start_on(&excess, request("/a/B", "a", Publish)).await.unwrap_err();
        assert!(status.message().contains("its share of connections"), "{status}");
        start_on(&excess, request_without_token(1)).await.expect("unauthenticated calls are not charged");
        start_on(&excess, request("/a/B", "a", Admin)).await.unwrap();
        assert!(excess.is_authenticated());
    }

    #[tokio::test]
    async fn a_caller_without_the_permission_on_any_queue_is_rejected() {
        let permissions: &[RequiredPermissions] =
            &[("/a/Publish", &[Publish]), ("/a/Either", &[Publish, Consume]), ("/a/Any", &[])];
        let layer = layer(AdmissionSettings { permissions, ..generous_admission() });
        for (path, held, served) in [
            ("/a/Publish", Publish, true),
            ("/a/Publish", Manage, true),
            ("/a/Publish", Admin, true),
            ("/a/Publish", Consume, false),
            ("/a/Either", Consume, true),
            ("/a/Any", Consume, true),
            ("/a/Unknown", Consume, true),
        ] {
            let result = start(&layer, request(path, "shop", held)).await;
            assert_eq!(result.is_ok(), served, "{path} with {held:?}");
            if let Err(status) = result {
                assert_eq!(status.code(), Code::PermissionDenied);
                assert!(status.message().contains("token shop lacks the permission publish"), "{status}");
            }
        }
    }

    #[tokio::test]
    async fn each_name_has_its_own_quota_of_calls_and_of_streams() {
        let quotas = [("shop", Some(3), None), (DEFAULT_QUOTA_KEY, Some(2), Some(1))];
        let quotas = quotas.map(|(name, calls, streams)| (name.to_owned(), TokenQuota { calls, streams }));
        let layer = layer(AdmissionSettings {
            quotas: Reloadable::new(quotas.into()),
            streaming_paths: &["/a/Stream"],
            ..generous_admission()
        });
        // The second round checks that the first released its permits.
        for _ in 0..2 {
            let mut open_calls = Vec::new();
            for (name, permission, expected) in [
                ("shop", Consume, [3, 5]),
                ("a", Consume, [2, 1]),
                ("b", Consume, [2, 1]),
                ("c", Admin, [5, 5]),
            ] {
                for (path, expected) in ["/a/Call", "/a/Stream"].into_iter().zip(expected) {
                    for number in 1..=5 {
                        let result = start(&layer, request(path, name, permission)).await;
                        assert_eq!(result.is_ok(), number <= expected, "{name} {path}");
                        open_calls.push(result);
                    }
                }
            }
        }
    }

    #[tokio::test]
    async fn a_stream_counts_until_it_ends() {
        let layer = with_call_limit(1);
        let send = || start(&layer, request("/a/B", "one", Publish));
        let stream = send().await.unwrap();
        assert_eq!(send().await.unwrap_err().code(), Code::ResourceExhausted);
        drop(stream);
        send().await.unwrap();
    }

    #[tokio::test]
    async fn a_finished_call_releases_its_permit() {
        let service = with_call_limit(1).layer(responding(|_| ok()));
        for _ in 0..3 {
            let response = service.clone().oneshot(request("/a/B", "one", Publish)).await.unwrap();
            let (bytes, status) = read(response).await;
            assert_eq!((&bytes[..], status.unwrap().code()), (&b"hello"[..], Code::Ok));
        }
    }

    #[tokio::test]
    async fn a_cancelled_call_releases_its_permit() {
        let layer = with_call_limit(1);
        let pending = layer.layer(responding(|_| endless())).call(request("/a/B", "one", Publish));
        start(&layer, request("/a/B", "one", Publish)).await.unwrap_err();
        drop(pending);
        start(&layer, request("/a/B", "one", Publish)).await.unwrap();
    }

    #[tokio::test]
    async fn each_caller_is_limited_to_its_fair_share() {
        let layer = with_call_limit(10);
        let mut held = Vec::new();
        let mut calls = async |name| loop {
            match start(&layer, request("/a/B", name, Publish)).await {
                Ok(response) => held.push(response),
                Err(status) => break status.message().to_owned(),
            }
        };
        let greedy = calls("greedy").await;
        assert!(
            greedy.contains("token greedy has reached") && greedy.contains("holds 5 of 10 (memory)"),
            "{greedy}"
        );
        assert!(calls("second").await.contains("holds 3 of"));
        assert!(calls("third").await.contains("holds 1 of"));
    }

    /// Starts calls of `name` to `path` until one is refused.
    async fn fill(layer: &AdmissionLayer, path: &str, name: &str) -> Vec<Response<Body>> {
        let mut held = Vec::new();
        while let Ok(response) = start(layer, request(path, name, Manage)).await {
            held.push(response);
        }
        held
    }

    #[tokio::test]
    async fn a_call_with_large_headers_counts_as_several() {
        let many_fields = (0..420).map(|index| (format!("x{index}"), String::new())).collect();
        let one_long_field = vec![("x".to_owned(), "a".repeat(15_000))];
        let mut admitted = Vec::new();
        for fields in [Vec::new(), one_long_field, many_fields] {
            let layer = with_call_limit(560);
            let mut streams = Vec::new();
            loop {
                let mut request = request("/bbq.v1.QueueService/Publish", "shop", Publish);
                for (name, value) in &fields {
                    let name = http::HeaderName::try_from(name).unwrap();
                    request.headers_mut().insert(name, value.parse().unwrap());
                }
                let Ok(stream) = start(&layer, request).await else { break };
                streams.push(stream);
            }
            admitted.push(streams.len());
        }
        assert_eq!(admitted, [245, 122, 35]);
    }

    #[tokio::test]
    async fn calls_that_wait_leave_room_for_those_that_finish_work() {
        let layer = layer(AdmissionSettings { streaming_paths: &CONSUMER_PATHS, ..generous_admission() });
        let [subscribe, receive] = CONSUMER_PATHS;
        let mut held = Vec::new();
        // Later callers shrink the first one's share of each pool below what it holds.
        for path in [receive, subscribe, "/bbq.v1.QueueService/Publish"] {
            for name in ["first", "second", "third"] {
                let calls = fill(&layer, path, name).await;
                assert!(!calls.is_empty(), "{name} {path}");
                held.push(calls);
            }
        }
        for path in SETTLING_PATHS {
            assert_eq!(fill(&layer, path, "first").await.len(), 31, "{path}");
        }
    }

    #[tokio::test]
    async fn a_subscription_beyond_the_share_is_admitted_only_to_resume() {
        let layer = layer(AdmissionSettings { streaming_paths: &CONSUMER_PATHS, ..generous_admission() });
        let is_restricted = || {
            let mut request = request(SUBSCRIBE_PATH, "one", Consume);
            let _permits = layer.0.admit(&mut request, &bearer("one", Consume)).unwrap();
            request.extensions().get::<OnlyToResume>().is_some()
        };
        assert!(!is_restricted());
        let _idle = fill(&layer, CONSUMER_PATHS[1], "one").await;
        assert!(is_restricted());
    }

    #[tokio::test]
    async fn consumers_leave_room_on_their_connection() {
        let layer = with_call_limit(100_000);
        let send = |path: &str, address: &str| {
            let mut request = request(path, "one", Consume);
            request.extensions_mut().insert(peer_at(address));
            start(&layer, request)
        };
        let mut held = Vec::new();
        for _ in 0..CONSUMERS_PER_CONNECTION {
            held.push(send(SUBSCRIBE_PATH, "192.0.2.1:1").await.unwrap());
        }
        let refused = send(SUBSCRIBE_PATH, "192.0.2.1:1").await.unwrap_err();
        assert!(refused.message().contains("open another connection"), "{refused}");
        send(SETTLING_PATHS[0], "192.0.2.1:1").await.unwrap();
        send(SUBSCRIBE_PATH, "192.0.2.1:2").await.unwrap();
    }

    #[tokio::test]
    async fn the_reserve_admits_only_admins_on_admin_paths() {
        let layer = layer(AdmissionSettings { calls: 1, admin_calls: 2, ..generous_admission() });
        let _only_permit = start(&layer, request("/a/B", "admin", Admin)).await.unwrap();
        let revoke = "/bbq.v1.AdminService/RevokeToken";
        let mut reserve = Vec::new();
        for (path, permission, served) in
            [("/a/B", Admin, false), (revoke, Publish, false), (revoke, Admin, true), (revoke, Admin, false)]
        {
            let result = start(&layer, request(path, "admin", permission)).await;
            assert_eq!(result.is_ok(), served, "{path} {permission:?}");
            reserve.push(result);
        }
    }

    #[tokio::test]
    async fn low_memory_refuses_only_further_consumers_of_a_caller_that_has_many() {
        let layer = layer(generous_admission());
        let send = async |path: &str, name: &str| start(&layer, request(path, name, Consume)).await;
        let [subscribe, receive] = CONSUMER_PATHS;
        let mut held = Vec::new();
        for _ in 0..=CONSUMERS_GUARANTEED {
            held.push(send(subscribe, "many").await.unwrap());
        }
        layer.0.pressure.record(MemoryBudget::MIN.total());
        assert!(send(receive, "many").await.unwrap_err().message().contains("`memory`"));
        send("/bbq.v1.QueueService/Ack", "many").await.unwrap();
        send(subscribe, "other").await.unwrap();
        held.truncate(held.len() - 2);
        send(subscribe, "many").await.unwrap();
    }

    #[tokio::test]
    async fn a_call_without_a_token_evicts_the_oldest_unprotected_call_of_the_busiest_address() {
        let layer = layer(AdmissionSettings { unauthenticated_calls: 4, ..generous_admission() });
        let watch = async |host| start(&layer, request_without_token(host)).await.unwrap();
        let _honest = watch(1).await;
        let mut flood = Vec::new();
        for _ in 0..4 {
            flood.push(watch(2).await);
        }
        let evicted = flood.remove(1);
        assert!(evicted.extensions().get::<ResetSignal>().unwrap().0.is_cancelled());
        let (_, status) = read(evicted).await;
        let status = status.unwrap();
        assert_eq!(status.code(), Code::ResourceExhausted);
        assert!(status.message().contains("192.0.2.2") && status.message().contains("memory"), "{status}");
        let _newcomer = watch(3).await;
        drop(flood);
        assert!(!is_full(&layer));
    }

    #[tokio::test]
    async fn calls_with_and_without_a_token_have_separate_limits() {
        let layer = layer(AdmissionSettings { calls: 1, unauthenticated_calls: 2, ..generous_admission() });
        let _only_permit = start(&layer, request("/a/B", "one", Publish)).await.unwrap();
        let _first = start(&layer, request_without_token(1)).await.unwrap();
        assert!(!is_full(&layer));
        let _second = start(&layer, request_without_token(1)).await.unwrap();
        assert!(is_full(&layer));
    }
}
