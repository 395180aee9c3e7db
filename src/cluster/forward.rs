//! Forwarding: a follower proxies calls to the leader over HTTP/2, without decoding them.
//!
//! Calls are grouped by the name of their access token, and each group gets its own connection. A client that
//! stops reading and exhausts the flow control window therefore does not stall other clients.
//!
//! Invariants:
//! - A call that may have been sent is never sent again.
//! - A call is aborted only if the leader has fallen silent. One that has handed over answers or forwards it.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bbq_api::status::{leader_lost, no_leader};
use bbq_raft::Node;
use bbq_transport::{FinishSignal, MayBeBusy, body, origin};
use bbq_types::Owner;
use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use http::header::{CONNECTION, CONTENT_LENGTH, TE};
use http::uri::{Authority, PathAndQuery, Scheme};
use http::{HeaderMap, HeaderValue, Request, Response, Uri};
use http_body::{Body as HttpBody, Frame, SizeHint};
use hyper::client::conn::http2::SendRequest;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;

use super::disconnects::Reporter;
use super::gate::CallKind;
use super::peers::PeerConnections;

/// Response header with the leader's address. Empty if this node cannot reach a leader.
const LEADER_HEADER: &str = "bbq-leader";
/// Carries [`MayBeBusy`] from the leader to the node that has the client's connection.
pub(super) const MAY_BE_BUSY_HEADER: &str = "bbq-may-be-busy";

/// Forwards calls to one leader.
pub struct Forwarder {
    peers: Arc<PeerConnections>,
    leader: Node,
    pool: ConnectionPool,
    /// The receive window of a forwarded call, in bytes.
    stream_window: u32,
    /// When cancelled, all open calls fail.
    abort_signal: CancellationToken,
}

/// After a leader change, how long forwarded calls may still wait for the old leader's own response.
const ABORT_GRACE: Duration = Duration::from_millis(300);
/// An old leader that has been silent for this long at the change has not handed over. It is several heartbeats, and
/// less than the shortest election timeout.
const SILENCE_MIN: Duration = Duration::from_millis(400);

impl Forwarder {
    pub(super) fn new(peers: Arc<PeerConnections>, leader: Node, stream_window: u32) -> Self {
        Self {
            peers,
            leader,
            pool: ConnectionPool::default(),
            stream_window,
            abort_signal: CancellationToken::new(),
        }
    }

    /// Fails the calls that are still open after [`ABORT_GRACE`], if this leader was replaced because it fell silent.
    pub(super) fn on_leader_change(&self) {
        let peers = Arc::clone(&self.peers);
        let leader = self.leader.id;
        let abort_signal = self.abort_signal.clone();
        tokio::spawn(async move {
            tokio::time::sleep(ABORT_GRACE).await;
            if !peers.had_contact_within(leader, SILENCE_MIN + ABORT_GRACE) {
                abort_signal.cancel();
            }
        });
    }

    async fn get_or_connect(&self, caller: PoolKey) -> std::io::Result<SendRequest<Body>> {
        let slot = self.pool.connection_slot(caller);
        let mut connection = slot.lock().await;
        match &*connection {
            Some(sender) if !sender.is_closed() => Ok(sender.clone()),
            Some(_) | None => {
                let sender = self.peers.members.connect_grpc(&self.leader, self.stream_window).await?;
                *connection = Some(sender.clone());
                Ok(sender)
            }
        }
    }

    /// Returns the connection for the calls of `caller`, or `NO_LEADER`.
    pub(super) async fn connect(&self, caller: PoolKey) -> Result<SendRequest<Body>, tonic::Status> {
        let connected = self.abort_signal.run_until_cancelled(self.get_or_connect(caller)).await;
        connected.unwrap_or_else(|| Err(std::io::ErrorKind::ConnectionAborted.into())).map_err(|error| {
            let address = &self.leader.address;
            no_leader(&format!("cannot reach the leader at {address} ({error}); try again in a moment"))
        })
    }

    /// Returns the wait until a call is to be aborted. Meanwhile, it passes the call's [`FinishSignal`] on.
    fn until_aborted(&self, request: &Request<Body>, reporter: Option<Reporter>) -> BoxFuture<'static, ()> {
        let abort_signal = self.abort_signal.clone();
        if matches!(CallKind::of(request), CallKind::Bounded | CallKind::Untracked) {
            return abort_signal.cancelled_owned().boxed();
        }
        let finish = FinishSignal::of(request.extensions());
        let until_overdue = async move {
            finish.fired().await;
            if let Some(reporter) = reporter {
                // Boxed, so that an idle stream does not keep the memory of this future.
                Box::pin(reporter.ask_to_finish()).await;
            }
        };
        abort_signal.run_until_cancelled_owned(until_overdue).map(drop).boxed()
    }

    /// Forwards a call and returns the leader's response, or an error status.
    pub(super) async fn send(
        &self,
        mut connection: SendRequest<Body>,
        mut request: Request<Body>,
    ) -> Response<Body> {
        // h3 accepts any value of these. hyper would remove the headers that `connection` names, including those
        // that identify the caller. Bad values of the others would make the leader close the shared connection.
        request.headers_mut().remove(CONTENT_LENGTH);
        request.headers_mut().remove(CONNECTION);
        request.headers_mut().insert(TE, HeaderValue::from_static("trailers"));
        origin::set_origin_header(&mut request);
        let reporter = Reporter::attach(&mut request, &connection);
        let mut aborted = self.until_aborted(&request, reporter.clone());
        let mut uri = std::mem::take(request.uri_mut()).into_parts();
        uri.scheme = Some(Scheme::HTTPS);
        uri.authority = Some(Authority::from_static("localhost"));
        uri.path_and_query.get_or_insert_with(|| PathAndQuery::from_static("/"));
        *request.uri_mut() = Uri::from_parts(uri).unwrap_or_default();
        *request.version_mut() = http::Version::HTTP_2;
        let result = tokio::select! {
            biased;
            response = connection.send_request(request.map(without_empty_frames)) => {
                response.map_err(std::io::Error::other)
            }
            () = &mut aborted => Err(std::io::ErrorKind::ConnectionAborted.into()),
        };
        match result {
            Ok(mut response) => {
                if response.headers_mut().remove(MAY_BE_BUSY_HEADER).is_some() {
                    response.extensions_mut().insert(MayBeBusy);
                }
                if let Ok(address) = HeaderValue::from_str(&self.leader.address) {
                    response.headers_mut().insert(LEADER_HEADER, address);
                }
                // A status in the headers must end the stream, even if the leader has reset it since.
                if response.headers().contains_key("grpc-status") {
                    return response.map(|_| Body::empty());
                }
                response.map(|body| Body::new(RelayedBody { upstream: Body::new(body), reporter, aborted }))
            }
            // The connection broke or the leader changed. The call may have been processed.
            Err(error) => retry_elsewhere_response(&connection_lost_status(&self.leader.address, &error)),
        }
    }
}

/// Leaves out empty DATA frames, which the JSON translator produces while it reads. The leader would take
/// them for an attack (CVE-2019-9518), and close the connection with all of the token's calls.
fn without_empty_frames(upload: Body) -> Body {
    body::wrap(upload, |upload, context| {
        loop {
            match ready!(body::poll(upload, context)) {
                Some(Ok(frame)) if frame.data_ref().is_some_and(Bytes::is_empty) => {}
                other => return Poll::Ready(other),
            }
        }
    })
}

/// An error response that tells the client to try another node, which may be able to reach the leader.
pub(super) fn retry_elsewhere_response(status: &tonic::Status) -> Response<Body> {
    let mut response = status.clone().into_http();
    response.headers_mut().insert(LEADER_HEADER, HeaderValue::from_static(""));
    response
}

fn connection_lost_status(address: &str, error: &std::io::Error) -> tonic::Status {
    let address = if address.is_empty() { String::new() } else { format!(" at {address}") };
    leader_lost(format!(
        "lost the connection to the leader{address} ({error}); the call may have taken effect"
    ))
}

/// The leader's response body. If the connection fails, the body ends with an error status.
struct RelayedBody {
    upstream: Body,
    reporter: Option<Reporter>,
    aborted: BoxFuture<'static, ()>,
}

impl RelayedBody {
    /// Cancels the call on the leader, unless it has ended.
    fn end_upstream(&mut self) {
        let upstream = std::mem::take(&mut self.upstream);
        if let Some(reporter) = self.reporter.take() {
            reporter.end(upstream);
        }
    }
}

impl Drop for RelayedBody {
    fn drop(&mut self) {
        self.end_upstream();
    }
}

impl HttpBody for RelayedBody {
    type Data = Bytes;
    type Error = tonic::Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> body::FramePoll {
        let error = match body::poll(&mut self.upstream, context) {
            Poll::Ready(Some(Err(status))) => std::io::Error::other(status.message().to_owned()),
            Poll::Ready(frame) => return Poll::Ready(frame),
            Poll::Pending => {
                ready!(self.aborted.as_mut().poll(context));
                std::io::ErrorKind::ConnectionAborted.into()
            }
        };
        if let Some(reporter) = &self.reporter {
            reporter.record_abort();
        }
        self.end_upstream();
        let mut trailers = HeaderMap::new();
        connection_lost_status("", &error).add_header(&mut trailers)?;
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.upstream.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.upstream.size_hint()
    }
}

/// The pool's size limit. Beyond it, the least recently used connection is evicted.
const CONNECTIONS_MAX: usize = 256;

/// The pool's key. Calls without a valid access token share `None`, so that made-up tokens cannot make this
/// node open new connections to the leader.
type PoolKey = Option<Owner>;

/// A lazily opened connection.
type ConnectionSlot = Arc<tokio::sync::Mutex<Option<SendRequest<Body>>>>;

/// The connections to the leader, each with the time of its last use.
#[derive(Default)]
struct ConnectionPool(Mutex<HashMap<PoolKey, (ConnectionSlot, Instant)>>);

impl ConnectionPool {
    fn connection_slot(&self, caller: PoolKey) -> ConnectionSlot {
        let mut pool = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if !pool.contains_key(&caller)
            && pool.len() >= CONNECTIONS_MAX
            && let Some(oldest) =
                pool.iter().min_by_key(|(_, (_, last_used))| *last_used).map(|(caller, _)| caller.clone())
        {
            // The connection stays open until its calls have finished.
            pool.remove(&oldest);
        }
        let (slot, last_used) =
            pool.entry(caller).or_insert_with(|| (ConnectionSlot::default(), Instant::now()));
        *last_used = Instant::now();
        Arc::clone(slot)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_token_has_its_own_connection_and_the_pool_is_bounded() {
        let pool = ConnectionPool::default();
        let slot = |name: u32| pool.connection_slot(Some(Owner::Token(name.to_string().into())));
        assert!(Arc::ptr_eq(&slot(1), &slot(1)));
        assert!(!Arc::ptr_eq(&slot(1), &slot(2)));
        (0..1000).for_each(|name| drop(slot(name)));
        assert_eq!(pool.0.lock().unwrap().len(), CONNECTIONS_MAX);
    }
}
