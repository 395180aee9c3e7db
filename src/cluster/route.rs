//! Where this node sends calls. The supervisor sets the [`Route`]; the router and the readiness check follow it.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use http::{Request, Response};
use tonic::body::Body;
use tower::util::BoxCloneSyncService;

use super::forward::Forwarder;
use super::repair::Cause;

pub(super) const FORMING_MESSAGE: &str = "the cluster is forming, and serves once at least three nodes have \
    joined, and more than half of those in cluster.peers; start them, and see their logs. If you have reduced the \
    cluster to one node, restart that without cluster.peers";

/// The longest wait for a leader while a majority of the voters answers. An election takes about six fsyncs.
pub(super) const ELECTION_WAIT_MAX: Duration = Duration::from_secs(25);

/// The middleware and services that handle calls on the leader.
pub type Stack = BoxCloneSyncService<Request<Body>, Response<Body>, Infallible>;

/// Where this node sends calls.
#[derive(Clone)]
pub enum Route {
    /// No leader is known.
    NoLeader,
    /// This node was the leader, and does not know its successor yet.
    Deposed,
    /// This node is the leader, but too few of its listed peers have joined.
    Forming,
    /// This node has no usable data.
    Repairing(Cause),
    /// Another node is the leader.
    Forward(Arc<Forwarder>),
    /// This node is the leader.
    Local(Stack),
}
