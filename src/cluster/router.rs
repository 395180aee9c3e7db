//! Gives each gRPC call to the tower stack on the leader or a single server, and forwards it on a follower.
//!
//! While there is no leader, a call waits briefly for the election and then fails with `NO_LEADER`. Health
//! and reflection are always answered locally.
//!
//! Invariant: the limits on a connection that has not authenticated end at its first call with a valid token,
//! also on a follower, and also if the token is in the request's body.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bbq_api::status::no_leader;
use bbq_auth::identity::Identity;
use bbq_limits::MemoryPressure;
use bbq_transport::body::{Guarded, guard_until_end};
use bbq_transport::{ConnectionSlot, PeerInfo, Transport, origin};
use bbq_types::Owner;
use futures_util::TryFutureExt as _;
use http::request::Parts;
use http::{HeaderName, HeaderValue, Request, Response, StatusCode};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use tonic::body::Body;
use tower::ServiceExt as _;
use tower_service::Service;

use super::disconnects::ForwardedStreams;
use super::forward::retry_elsewhere_response;
use super::handle::Cluster;
use super::route::{FORMING_MESSAGE, Route, Stack};
use crate::middleware::admission::{Consumers, claim_connection};

/// How long a call waits for a leader. Elections take about a second.
const LEADER_WAIT: Duration = Duration::from_secs(2);
/// How long a call waits for a leader on a node that has just lost leadership. Such a node is probably cut
/// off from the others, so its clients should try another node soon.
const LEADER_WAIT_AFTER_STEP_DOWN: Duration = Duration::from_millis(300);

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
    /// Counts the consumers that this node forwards, each of which may fill a flow-control window here.
    forwarded_consumers: Consumers,
    pressure: MemoryPressure,
    public: Arc<Stack>,
    cluster: Arc<Cluster>,
}

impl Router {
    /// Creates the router of this node. It gives health and reflection to `public`.
    #[must_use]
    pub fn new(cluster: Arc<Cluster>, public: Stack, pressure: MemoryPressure) -> Self {
        Self {
            route: cluster.route(),
            nodes_header: cluster.nodes_header.subscribe(),
            forwarded_streams: ForwardedStreams::default(),
            forwarded_consumers: Consumers::new(pressure.clone()),
            pressure,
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

    async fn respond(mut self, request: Request<Body>) -> Response<Body> {
        let is_forwarded = is_forwarded(&request);
        let (head, body) = request.into_parts();
        let identity = if is_forwarded { None } else { self.identify(&head).await };
        let mut request = Request::from_parts(head, body);
        // The token is valid, but a limit on connections may still refuse it.
        if let Some(identity) = &identity
            && let Err(rejection) = claim_connection(&mut request, identity, &self.pressure)
        {
            return rejection.response();
        }
        let started = Instant::now();
        loop {
            let route = self.route.borrow_and_update().clone();
            let wait =
                if matches!(route, Route::Deposed) { LEADER_WAIT_AFTER_STEP_DOWN } else { LEADER_WAIT };
            match route {
                // Another node forwarded the call, the stack was not ready, or this node has just been elected.
                Route::Local(stack) => {
                    return stack.oneshot(request).await.unwrap_or_else(|never| match never {});
                }
                // A client has called this follower.
                Route::Forward(forwarder) if !is_forwarded => {
                    let owner = identity.map(|identity| identity.owner.clone());
                    let admit = |owner| self.forwarded_consumers.admit(&request, owner);
                    let permit = match owner.as_ref().map_or(Ok(None), admit) {
                        Ok(permit) => permit,
                        Err(rejection) => return rejection.response(),
                    };
                    let response = forwarder.send(owner, request).await;
                    let Some(permit) = permit else { return response };
                    return response.map(|body| guard_until_end(body, permit));
                }
                // Repairing and forming can take minutes, so the call does not wait for them.
                Route::Repairing(cause) => {
                    return retry_elsewhere_response(&no_leader(&self.cluster.repair_message(cause)));
                }
                Route::Forming => return retry_elsewhere_response(&no_leader(FORMING_MESSAGE)),
                // Another node forwarded the call here by mistake. It is about to learn of the new leader, so
                // the client's retry succeeds.
                Route::Forward(_) => {
                    return retry_elsewhere_response(&no_leader("the leader has changed; try again"));
                }
                // An election is probably under way.
                Route::NoLeader | Route::Deposed => {}
            }
            if !matches!(timeout_at(started + wait, self.route.changed()).await, Ok(Ok(()))) {
                return retry_elsewhere_response(&no_leader(&self.cluster.no_leader_message().await));
            }
        }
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
        let local_stack = match &*self.route.borrow() {
            Route::Local(stack) if !is_forwarded(&request) => Some(stack.clone()),
            Route::Local(_)
            | Route::Forward(_)
            | Route::NoLeader
            | Route::Deposed
            | Route::Forming
            | Route::Repairing(_) => None,
        };
        let is_ready =
            |stack: &mut Stack| stack.poll_ready(&mut Context::from_waker(Waker::noop())).is_ready();
        let response: ResponseFuture =
            match local_stack.and_then(|mut stack| is_ready(&mut stack).then_some(stack)) {
                // The common case: a client has called the leader.
                Some(mut stack) => stack.call(request),
                // The call must wait, must be forwarded, or came from a follower.
                None => {
                    let router = self.clone();
                    Box::pin(Guarded::new(async move { Ok(router.respond(request).await) }, registration))
                }
            };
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
