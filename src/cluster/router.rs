//! The front: each call goes to where it can be answered.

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

use super::Cluster;
use super::forward::{Forwarder, elsewhere};
use crate::service::status::no_leader;
use crate::transport::{PeerInfo, Transport, origin};

/// How long a call waits for a leader. Elections take about a second.
const WAIT: Duration = Duration::from_secs(2);
/// The same on a node that led until now. Mostly it is cut off, and clients do better with another one.
const WAIT_DEPOSED: Duration = Duration::from_millis(300);

/// The response header that says where all nodes are. Clients try these addresses when they lose the one that they use.
const NODES: HeaderName = HeaderName::from_static("bbq-nodes");
/// The most addresses in it.
const NODES_MAX: usize = 16;

/// Whatever answers calls on this node.
pub type Stack = BoxCloneSyncService<Request<Body>, Response<Body>, Infallible>;

/// Where calls are answered.
#[derive(Clone)]
pub enum Route {
    /// Nowhere, as far as this node knows.
    NoLeader,
    /// Not here any more, and this node does not know who leads now.
    Deposed,
    /// By the leader.
    Forward(Arc<Forwarder>),
    /// By this node.
    Local(Stack),
}

type ResponseFuture = Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>> + Send>>;

/// Takes all calls of this node. Clones are the same front.
#[derive(Clone)]
pub struct Router {
    place: watch::Receiver<Route>,
    /// Where the nodes are, if there are several.
    nodes: watch::Receiver<Option<HeaderValue>>,
    cluster: Arc<Cluster>,
}

impl Router {
    pub(super) fn new(cluster: Arc<Cluster>) -> Self {
        Self { place: cluster.route(), nodes: cluster.nodes.subscribe(), cluster }
    }

    async fn answer(mut self, request: Request<Body>) -> Response<Body> {
        let is_of_node = is_of_node(&request);
        let begun = Instant::now();
        loop {
            let place = self.place.borrow_and_update().clone();
            let patience = if matches!(place, Route::Deposed) { WAIT_DEPOSED } else { WAIT };
            match place {
                Route::Local(stack) => {
                    return stack.oneshot(request).await.unwrap_or_else(|never| match never {});
                }
                // Passed on once already: whoever did it will hear of the new leader, too.
                Route::Forward(leader) if !is_of_node => {
                    return leader.send(&self.cluster.callers, request).await;
                }
                Route::Forward(_) | Route::NoLeader | Route::Deposed => {}
            }
            if !matches!(timeout_at(begun + patience, self.place.changed()).await, Ok(Ok(()))) {
                return elsewhere(&no_leader(&self.cluster.leaderless().await));
            }
        }
    }
}

/// The header that tells clients these addresses. `None` if there is only one.
pub(super) fn named(addresses: &[String]) -> Option<HeaderValue> {
    let addresses = &addresses[..addresses.len().min(NODES_MAX)];
    (addresses.len() > 1).then(|| HeaderValue::from_str(&addresses.join(",")).ok()).flatten()
}

/// Whether another node passes the call on.
fn is_of_node(request: &Request<Body>) -> bool {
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
        origin::resolve(&mut request, &self.cluster.home.config.auth.proxies);
        let here = match &*self.place.borrow() {
            Route::Local(stack) if !is_of_node(&request) => Some(stack.clone()),
            Route::Local(_) | Route::Forward(_) | Route::NoLeader | Route::Deposed => None,
        };
        let is_ready =
            |stack: &mut Stack| stack.poll_ready(&mut Context::from_waker(Waker::noop())).is_ready();
        let answer: ResponseFuture = match here.and_then(|mut stack| is_ready(&mut stack).then_some(stack)) {
            Some(mut stack) => stack.call(request),
            None => {
                let front = self.clone();
                Box::pin(async move { Ok(front.answer(request).await) })
            }
        };
        // A server that is alone pays no more than this.
        let Some(nodes) = self.nodes.borrow().clone() else { return answer };
        Box::pin(async move {
            let mut response = answer.await?;
            response.headers_mut().insert(NODES, nodes);
            Ok(response)
        })
    }
}
