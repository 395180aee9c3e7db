//! Gives each gRPC call to the tower stack on the leader or a single server, and forwards it on a follower.
//!
//! While there is no leader, a call waits for the election, and fails with `NO_LEADER` if none is under way. During a
//! handover, it waits at the `gate`. Health and reflection are always answered locally.
//!
//! A node that has handed over also forwards the calls that other nodes still send it. That cannot loop, because each
//! hop leads to the leader of a later term.
//!
//! Invariant: the limits on a connection that has not authenticated end at its first call with a valid token,
//! also on a follower, and also if the token is in the request's body.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bbq_api::rejection::Rejection;
use bbq_api::status::no_leader;
use bbq_auth::identity::Identity;
use bbq_transport::body::{Guarded, guard_until_end};
use bbq_transport::{ConnectionSlot, FinishSignal, MayBeBusy, PeerInfo, Transport, origin};
use bbq_types::Owner;
use futures_util::TryFutureExt as _;
use http::request::Parts;
use http::{HeaderName, HeaderValue, Request, Response, StatusCode};
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tower::ServiceExt as _;
use tower_service::Service;

use super::disconnects::ForwardedStreams;
use super::forward::{MAY_BE_BUSY_HEADER, retry_elsewhere_response};
use super::gate::CallKind;
use super::handle::Cluster;
use super::route::{ELECTION_WAIT_MAX, FORMING_MESSAGE, Route, Stack};
use crate::middleware::admission::{AdmissionLayer, claim_connection};
use crate::middleware::deadline;
use crate::middleware::upload::UploadLayer;

/// How long a call waits for a leader, unless a majority answers. Elections on fast disks take about a second.
const LEADER_WAIT: Duration = Duration::from_secs(2);
/// How long a call waits for a leader on a node that has just lost leadership, or cannot reach its leader. Such a
/// node is probably cut off from the others, so its clients should try another node soon.
const LEADER_WAIT_IF_CUT_OFF: Duration = Duration::from_millis(300);

/// The path prefix of health and reflection.
const PUBLIC_PREFIX: &str = "/grpc.";

/// Response header with the addresses of all nodes. Clients fail over to them.
const NODES_HEADER: HeaderName = HeaderName::from_static("bbq-nodes");
/// The maximum number of addresses in [`NODES_HEADER`].
const NODES_MAX: usize = 16;

type ResponseFuture = Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>> + Send>>;

/// Routes every call that this node receives. Cheap to clone.
#[derive(Clone)]
pub struct Router {
    route: watch::Receiver<Route>,
    /// The value of [`NODES_HEADER`].
    nodes_header: watch::Receiver<Option<HeaderValue>>,
    forwarded_streams: ForwardedStreams,
    /// Limits the calls that this node forwards or holds.
    admission: AdmissionLayer,
    uploads: UploadLayer,
    public: Arc<Stack>,
    cluster: Arc<Cluster>,
}

impl Router {
    /// Creates the router of this node. It gives health and reflection to `public`.
    #[must_use]
    pub fn new(
        cluster: Arc<Cluster>,
        public: Stack,
        uploads: UploadLayer,
        admission: AdmissionLayer,
    ) -> Self {
        Self {
            route: cluster.route(),
            nodes_header: cluster.nodes_header.subscribe(),
            forwarded_streams: ForwardedStreams::default(),
            admission,
            uploads,
            public: Arc::new(public),
            cluster,
        }
    }

    /// The caller, as far as this node knows. This is not authorization: the leader checks the token again.
    async fn identify(&self, head: &Parts) -> Option<Arc<Identity>> {
        let authenticator = &self.cluster.authenticator;
        let peer = head.extensions.get::<PeerInfo>()?;
        let credentials = authenticator
            .identify_caller(&head.headers, head.extensions.get(), peer.certificate.as_ref())
            .ok()?;
        authenticator.verify(credentials, &peer.owner()).await.ok()
    }

    /// Gives a call to the local stack, if this node leads and the call need not wait. Otherwise returns it.
    #[expect(clippy::result_large_err, reason = "the request is only handed back")]
    fn try_local(&self, mut request: Request<Body>) -> Result<ResponseFuture, Request<Body>> {
        // The route cannot change while it is borrowed.
        let route = self.route.borrow();
        let Route::Local(stack) = &*route else { return Err(request) };
        let Some(pass) = self.cluster.gate.enter(&mut request) else { return Err(request) };
        let stack = stack.clone();
        drop(route);
        let is_forwarded = is_forwarded(&request);
        Ok(Box::pin(stack.oneshot(request).map_ok(move |mut response| {
            drop(pass);
            if is_forwarded && response.extensions_mut().remove::<MayBeBusy>().is_some() {
                response.headers_mut().insert(MAY_BE_BUSY_HEADER, HeaderValue::from_static("1"));
            }
            response
        })))
    }

    /// Holds a call until the handover is over, or its deadline has passed.
    async fn hold(&self, request: Request<Body>, owner: Option<Owner>) -> Result<Request<Body>, Rejection> {
        let (mut head, body) = request.into_parts();
        let memory = owner.map(|owner| self.uploads.pool().empty_permit(owner));
        let body = deadline::wait_within(&mut head.headers, self.cluster.gate.hold(body, memory)).await?;
        let mut request = Request::from_parts(head, body);
        if CallKind::of(&request) == CallKind::LongPoll {
            // Its whole wait on top of the hold could exceed its deadline.
            let now = CancellationToken::new();
            now.cancel();
            FinishSignal::add_source(request.extensions_mut(), now);
        }
        Ok(request)
    }

    /// Serves a call that must wait, or must be forwarded.
    async fn respond(mut self, request: Request<Body>) -> Result<Response<Body>, Rejection> {
        let is_forwarded = is_forwarded(&request);
        let (head, body) = request.into_parts();
        let identity = self.identify(&head).await;
        let mut request = Request::from_parts(head, body);
        // The token is valid, but a limit on connections may still refuse it.
        if let Some(identity) = &identity
            && !is_forwarded
        {
            claim_connection(&mut request, identity, self.uploads.pressure())?;
        }
        let permits = self.admission.admit_forwarded(&mut request, identity.as_deref())?;
        let owner = identity.map(|identity| identity.owner.clone());
        let mut started = Instant::now();
        loop {
            if self.cluster.gate.is_closed() {
                // Boxed to keep the future of every forwarded call small.
                request = Box::pin(self.hold(request, owner.clone())).await?;
                started = Instant::now();
            }
            let route = self.route.borrow_and_update().clone();
            let wait = match route {
                // This node has just been elected, or its handover has failed.
                Route::Local(_) => match self.try_local(request) {
                    Ok(response) => return Ok(response.await.unwrap_or_else(|never| match never {})),
                    Err(returned) => {
                        request = returned;
                        continue;
                    }
                },
                // A stream would depend on this node for as long as it lasts. The other node is about to learn of the
                // new leader, so the client's next Subscribe succeeds.
                Route::Forward(_) if is_forwarded && CallKind::of(&request) == CallKind::Subscribe => {
                    return Ok(retry_elsewhere_response(&no_leader("the leader has changed; try again")));
                }
                Route::Forward(forwarder) => {
                    let connection = match forwarder.connect(owner.clone()).await {
                        Ok(connection) => connection,
                        // Nothing was sent. The leader may have handed over and stopped just now.
                        Err(_) if self.route_changes_by(started + LEADER_WAIT_IF_CUT_OFF).await => continue,
                        Err(status) => return Ok(retry_elsewhere_response(&status)),
                    };
                    FinishSignal::add_source(request.extensions_mut(), self.cluster.draining.clone());
                    let response = forwarder.send(connection, request).await;
                    return Ok(response.map(|body| guard_until_end(body, permits)));
                }
                // Repairing and forming can take minutes, so the call does not wait for them.
                Route::Repairing(cause) => {
                    return Ok(retry_elsewhere_response(&no_leader(&self.cluster.repair_message(cause))));
                }
                Route::Forming => return Ok(retry_elsewhere_response(&no_leader(FORMING_MESSAGE))),
                // An election is probably under way.
                Route::NoLeader => LEADER_WAIT,
                Route::Deposed => LEADER_WAIT_IF_CUT_OFF,
            };
            let time_to_refuse = deadline::time_to_refuse(request.headers());
            let has_changed = timeout(time_to_refuse, self.wait_for_route(started, wait));
            // Boxed to keep the future of every forwarded call small.
            if Box::pin(deadline::wait_within(request.headers_mut(), has_changed)).await? != Ok(true) {
                return Ok(retry_elsewhere_response(&no_leader(&self.cluster.no_leader_message().await)));
            }
        }
    }

    /// Returns whether the route changes within `wait` after `started`, or later while an election is under way.
    async fn wait_for_route(&mut self, started: Instant, wait: Duration) -> bool {
        let mut check_at = started + wait;
        while !self.route_changes_by(check_at).await {
            let is_electing = self.cluster.status().await.is_ok_and(|status| status.hears_quorum);
            if !is_electing || started.elapsed() >= ELECTION_WAIT_MAX {
                return self.route.has_changed().unwrap_or(false);
            }
            check_at = Instant::now() + LEADER_WAIT_IF_CUT_OFF;
        }
        true
    }

    async fn route_changes_by(&mut self, deadline: Instant) -> bool {
        matches!(timeout_at(deadline, self.route.changed()).await, Ok(Ok(())))
    }
}

/// Authenticates the connection of `slot` if the leader accepts its call, which proves a valid token. This
/// covers KEDA, whose token is in the request's body, and a token that this follower does not know yet.
fn authenticate_on_success(response: ResponseFuture, slot: Arc<ConnectionSlot>) -> ResponseFuture {
    Box::pin(response.inspect_ok(move |response| {
        // A call that fails before its first message has its status in the headers.
        if response.status() == StatusCode::OK && !response.headers().contains_key("grpc-status") {
            slot.authenticate(&Owner::Token("unidentified".into()));
        }
    }))
}

/// The value of [`NODES_HEADER`] for these addresses; `None` if there is only one.
pub(super) fn nodes_header(addresses: &[String]) -> Option<HeaderValue> {
    let addresses = &addresses[..addresses.len().min(NODES_MAX)];
    (addresses.len() > 1).then(|| HeaderValue::from_str(&addresses.join(",")).ok()).flatten()
}

/// Whether another node forwarded the call.
fn is_forwarded(request: &Request<Body>) -> bool {
    request.extensions().get::<PeerInfo>().is_some_and(|peer| peer.transport == Transport::Node)
}

impl Service<Request<Body>> for Router {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        origin::resolve(&mut request, &self.cluster.context.config.auth.proxies);
        if request.uri().path().starts_with(PUBLIC_PREFIX) {
            return Box::pin(Stack::clone(&self.public).oneshot(request));
        }
        let slot = request.extensions().get::<Arc<ConnectionSlot>>();
        let unauthenticated = slot.filter(|slot| !slot.is_authenticated()).cloned();
        let mut registration = None;
        if is_forwarded(&request) {
            // The request is a follower's report of how a client disconnected, not a client's call.
            if self.forwarded_streams.accept_report(&request) {
                return Box::pin(std::future::ready(Ok(tonic::Status::ok("").into_http())));
            }
            registration = self.forwarded_streams.register(&mut request);
        }
        let mut response = self.try_local(request).unwrap_or_else(|request| {
            let response = self.clone().respond(request);
            Box::pin(response.or_else(|rejection| std::future::ready(Ok(rejection.response()))))
        });
        if registration.is_some() {
            response = Box::pin(Guarded::new(response, registration));
        }
        let response = match unauthenticated {
            Some(slot) => authenticate_on_success(response, slot),
            None => response,
        };
        // Fast path: a one-node cluster adds no header, so the response future needs no wrapper.
        let Some(nodes) = self.nodes_header.borrow().clone() else { return response };
        Box::pin(async move {
            let mut response = response.await?;
            response.headers_mut().insert(NODES_HEADER, nodes);
            Ok(response)
        })
    }
}
