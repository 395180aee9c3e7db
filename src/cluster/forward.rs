//! Forwarding: a node that does not lead passes whole calls on to the leader, whatever they are, and the answers back.
//!
//! Always true: no call is passed on twice, and none is repeated.

use std::task::{Poll, ready};
use std::time::Duration;

use futures_util::TryFutureExt as _;
use http::uri::{Authority, PathAndQuery, Scheme};
use http::{HeaderMap, HeaderValue, Request, Response, Uri};
use http_body::Frame;
use hyper::client::conn::http2::SendRequest;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;

use super::ways::{ForwardedCaller, LeaderPool, caller};
use crate::body;
use crate::middleware::authenticator::Authenticator;
use crate::service::status::{leader_lost, no_leader};
use crate::transport::nodes::Dialer;
use crate::transport::origin;

/// The response header that says where the leader is; empty if this node does not reach it.
const LEADER: &str = "bbq-leader";

/// The way to the leader.
pub struct Forwarder {
    dialer: Dialer,
    address: String,
    ways: LeaderPool,
    retired: CancellationToken,
}

/// How long calls may take to hear from a leader that it leads no more.
const FAREWELL: Duration = Duration::from_millis(300);

impl Forwarder {
    pub(super) fn new(dialer: Dialer, address: String) -> Self {
        Self { dialer, address, ways: LeaderPool::default(), retired: CancellationToken::new() }
    }

    /// Another node leads: whatever still waits for this one ends.
    pub(super) fn retire(&self) {
        let retired = self.retired.clone();
        tokio::spawn(async move {
            tokio::time::sleep(FAREWELL).await;
            retired.cancel();
        });
    }

    async fn connection(&self, caller: ForwardedCaller) -> std::io::Result<SendRequest<Body>> {
        let way = self.ways.of(caller);
        let mut connection = way.lock().await;
        match &*connection {
            Some(open) if !open.is_closed() => Ok(open.clone()),
            Some(_) | None => {
                let open = self.dialer.connect_grpc(&self.address, self.retired.clone()).await?;
                *connection = Some(open.clone());
                Ok(open)
            }
        }
    }

    /// Passes a call on.
    pub(super) async fn send(&self, callers: &Authenticator, request: Request<Body>) -> Response<Body> {
        let (head, body) = request.into_parts();
        let caller = caller(callers, &head).await;
        let mut request = Request::from_parts(head, body);
        let connected = self.retired.run_until_cancelled(self.connection(caller)).await;
        let mut connection =
            match connected.unwrap_or_else(|| Err(std::io::ErrorKind::ConnectionAborted.into())) {
                Ok(connection) => connection,
                Err(error) => {
                    let why = format!(
                        "the leader at {} can't be reached ({error}); try again in a moment",
                        self.address
                    );
                    return elsewhere(&no_leader(&why));
                }
            };
        origin::set_origin_header(&mut request);
        let mut uri = std::mem::take(request.uri_mut()).into_parts();
        uri.scheme = Some(Scheme::HTTPS);
        uri.authority = Some(Authority::from_static("localhost"));
        uri.path_and_query.get_or_insert_with(|| PathAndQuery::from_static("/"));
        *request.uri_mut() = Uri::from_parts(uri).unwrap_or_default();
        *request.version_mut() = http::Version::HTTP_2;
        let sending = connection.send_request(request).map_err(std::io::Error::other);
        let answered = self.retired.run_until_cancelled(sending).await;
        match answered.unwrap_or_else(|| Err(std::io::ErrorKind::ConnectionAborted.into())) {
            Ok(mut response) => {
                if let Ok(address) = HeaderValue::from_str(&self.address) {
                    response.headers_mut().insert(LEADER, address);
                }
                response.map(|body| relayed(Body::new(body), self.retired.clone()))
            }
            Err(error) => elsewhere(&lost(&self.address, &error)),
        }
    }
}

/// A refusal after which a client should try another node: the leader may be reached from there.
pub(super) fn elsewhere(refusal: &tonic::Status) -> Response<Body> {
    let mut response = refusal.clone().into_http();
    response.headers_mut().insert(LEADER, HeaderValue::from_static(""));
    response
}

fn lost(address: &str, error: &std::io::Error) -> tonic::Status {
    let address = if address.is_empty() { String::new() } else { format!(" at {address}") };
    leader_lost(format!(
        "the connection to the leader{address} broke ({error}); the call may have been carried out"
    ))
}

/// An answer from the leader. If it breaks off, it ends with a status that says so.
fn relayed(answer: Body, retired: CancellationToken) -> Body {
    let mut retired = Box::pin(retired.cancelled_owned());
    body::wrap(answer, move |answer, context| {
        let error = match body::poll(answer, context) {
            Poll::Ready(Some(Err(status))) => {
                *answer = Body::empty();
                std::io::Error::other(status.message().to_owned())
            }
            Poll::Ready(frame) => return Poll::Ready(frame),
            Poll::Pending => {
                ready!(retired.as_mut().poll(context));
                // Dropped now, it would tell the leader that the client wants no more. The connection ends first.
                let answer = std::mem::take(answer);
                tokio::spawn(async move {
                    tokio::time::sleep(FAREWELL).await;
                    drop(answer);
                });
                std::io::ErrorKind::ConnectionAborted.into()
            }
        };
        let mut trailers = HeaderMap::new();
        lost("", &error).add_header(&mut trailers)?;
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    })
}
