//! The outermost service of a node: handles a call locally on the leader, and forwards it on a follower.
//!
//! While there is no leader, a call waits briefly for the election and then fails with `NO_LEADER`.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use http::{HeaderName, HeaderValue, Request, Response};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use tonic::body::Body;
use tower::ServiceExt as _;
use tower::util::BoxCloneSyncService;
use tower_service::Service;

use super::disconnects::ForwardedStreams;
use super::forward::{Forwarder, retry_elsewhere_response};
use super::{Cause, Cluster};
use crate::body::Guarded;
use crate::service::status::no_leader;
use crate::transport::{PeerInfo, Transport, origin};

/// How long a call waits for a leader. Elections take about a second.
const LEADER_WAIT: Duration = Duration::from_secs(2);
/// How long a call waits for a leader on a node that has just lost leadership. Such a node is probably cut
/// off from the others, so its clients should try another node soon.
const LEADER_WAIT_AFTER_STEP_DOWN: Duration = Duration::from_millis(300);

/// Response header with the addresses of all nodes. Clients fail over to them.
const NODES_HEADER: HeaderName = HeaderName::from_static("bbq-nodes");
/// The maximum number of addresses in [`NODES_HEADER`].
const NODES_MAX: usize = 16;

/// The middleware and services that handle calls on the leader.
pub type Stack = BoxCloneSyncService<Request<Body>, Response<Body>, Infallible>;

/// Where this node sends calls.
#[derive(Clone)]
pub enum Route {
    /// No leader is known.
    NoLeader,
    /// This node was the leader, and does not know its successor yet.
    Deposed,
    /// This node has no usable data.
    Repairing(Cause),
    /// Another node is the leader.
    Forward(Arc<Forwarder>),
    /// This node is the leader.
    Local(Stack),
}

type ResponseFuture = Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>> + Send>>;

/// Routes every call that this node receives. Cheap to clone.
#[derive(Clone)]
pub struct Router {
    route: watch::Receiver<Route>,
    /// The value of [`NODES_HEADER`].
    nodes_header: watch::Receiver<Option<HeaderValue>>,
    forwarded_streams: ForwardedStreams,
    cluster: Arc<Cluster>,
}

impl Router {
    pub(super) fn new(cluster: Arc<Cluster>) -> Self {
        Self {
            route: cluster.route(),
            nodes_header: cluster.nodes_header.subscribe(),
            forwarded_streams: ForwardedStreams::default(),
            cluster,
        }
    }

    async fn respond(mut self, request: Request<Body>) -> Response<Body> {
        let is_forwarded = is_forwarded(&request);
        let started = Instant::now();
        loop {
            let route = self.route.borrow_and_update().clone();
            let wait =
                if matches!(route, Route::Deposed) { LEADER_WAIT_AFTER_STEP_DOWN } else { LEADER_WAIT };
            match route {
                Route::Local(stack) => {
                    return stack.oneshot(request).await.unwrap_or_else(|never| match never {});
                }
                Route::Forward(forwarder) if !is_forwarded => {
                    return forwarder.send(&self.cluster.authenticator, request).await;
                }
                Route::Repairing(cause) => {
                    return retry_elsewhere_response(&no_leader(&self.cluster.repair_message(cause)));
                }
                // Another node forwarded the call here by mistake. It is about to learn of the new leader, so
                // the client's retry succeeds.
                Route::Forward(_) => {
                    return retry_elsewhere_response(&no_leader("the leader has changed; try again"));
                }
                Route::NoLeader | Route::Deposed => {}
            }
            if !matches!(timeout_at(started + wait, self.route.changed()).await, Ok(Ok(()))) {
                return retry_elsewhere_response(&no_leader(&self.cluster.no_leader_message().await));
            }
        }
    }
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
        let mut registration = None;
        if is_forwarded(&request) {
            if self.forwarded_streams.accept_report(&request) {
                return Box::pin(std::future::ready(Ok(tonic::Status::ok("").into_http())));
            }
            registration = self.forwarded_streams.register(&mut request);
        }
        let local_stack = match &*self.route.borrow() {
            Route::Local(stack) if !is_forwarded(&request) => Some(stack.clone()),
            Route::Local(_) | Route::Forward(_) | Route::NoLeader | Route::Deposed | Route::Repairing(_) => {
                None
            }
        };
        let is_ready =
            |stack: &mut Stack| stack.poll_ready(&mut Context::from_waker(Waker::noop())).is_ready();
        let response: ResponseFuture =
            match local_stack.and_then(|mut stack| is_ready(&mut stack).then_some(stack)) {
                Some(mut stack) => stack.call(request),
                None => {
                    let router = self.clone();
                    Box::pin(Guarded::new(async move { Ok(router.respond(request).await) }, registration))
                }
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
