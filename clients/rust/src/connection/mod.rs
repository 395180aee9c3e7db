//! [`Channel`]: the transport under the generated stubs. It picks a node and an HTTP version, and reconnects.
//!
//! Invariants:
//! - At most one connection attempt runs. All callers share it, and it continues if they are cancelled.
//! - With [`Transport::Auto`], HTTP/3 is tried first on every reconnect.
//! - A request that may have reached the server is never resent here; that is the retry policy's decision.
//! - After `close`, no connection is made and every call fails.

mod credentials;
mod h2;
mod h3;
mod nodes;
mod socket;
pub(crate) mod target;

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use credentials::TokenSource;
use futures_util::future::{BoxFuture, Shared};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use http::header::AUTHORIZATION;
use http::{Request, Response};
use http_body::{Frame, SizeHint};
use nodes::Nodes;
use pin_project_lite::pin_project;
use target::{Address, Target};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tonic::Status;
use tonic::body::Body;

use crate::error::{SendError, describe_certificate_rejection, is_client_certificate_expired};
use crate::{Error, Profile, Transport};

/// How long an attempt runs alone before the fallback (HTTP/2, or the next node) starts too, as in RFC 8305.
const HEAD_START: Duration = Duration::from_millis(300);
/// How much longer HTTP/3 may take after HTTP/2 has failed.
const HTTP3_GRACE: Duration = Duration::from_secs(1);
/// The timeout of one connection attempt.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// A tower service that sends calls over the current connection. Clones share the connection.
#[derive(Clone)]
pub(crate) struct Channel {
    inner: Arc<ChannelInner>,
}

struct ChannelInner {
    /// The profile's URL.
    url: String,
    token: TokenSource,
    nodes: Nodes,
    state: Mutex<ConnectionState>,
    /// Cancelled by `close`, which fails the calls in progress and all later calls.
    closed: CancellationToken,
}

/// The state of the channel's single connection.
enum ConnectionState {
    Disconnected,
    Connecting(ConnectAttempt),
    Connected(NodeConnection),
}

/// A connection and the node that it leads to.
type NodeConnection = (Connection, Arc<Target>);

type ConnectAttempt = Shared<BoxFuture<'static, Result<NodeConnection, Error>>>;

/// The HTTP version of an established connection; see [`Client::protocol`](crate::Client::protocol).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// HTTP/3 over QUIC.
    Http3,
    /// HTTP/2 over TCP.
    Http2,
}

#[derive(Clone)]
enum Connection {
    Http3(Arc<h3::Connection>),
    Http2(Arc<h2::Connection>),
}

impl Connection {
    fn is_alive(&self) -> bool {
        match self {
            Self::Http3(connection) => connection.is_alive(),
            Self::Http2(connection) => connection.is_alive(),
        }
    }

    fn protocol(&self) -> Protocol {
        match self {
            Self::Http3(_) => Protocol::Http3,
            Self::Http2(_) => Protocol::Http2,
        }
    }

    /// Makes one call.
    ///
    /// Cancel safe: dropping the future cancels the call on the wire.
    async fn send(&self, request: Request<Body>) -> Result<Response<Body>, SendError> {
        match self {
            Self::Http3(connection) => connection.send(request).await,
            Self::Http2(connection) => connection.send(request).await,
        }
    }
}

impl Channel {
    /// Validates `profile`. The channel connects on first use.
    pub(crate) fn new(profile: &Profile) -> Result<Self, Error> {
        let nodes = Nodes::new(profile)?;
        let token = TokenSource::new(profile)?;
        let (state, closed) = (Mutex::new(ConnectionState::Disconnected), CancellationToken::new());
        let url = profile.url.clone();
        Ok(Self { inner: Arc::new(ChannelInner { url, token, nodes, state, closed }) })
    }

    /// Connects if there is no connection.
    pub(crate) async fn connect(&self) -> Result<(), Error> {
        self.connection().await.map(drop)
    }

    /// The protocol of the connection. `None` if there is no connection.
    pub(crate) fn protocol(&self) -> Option<Protocol> {
        match &*self.state() {
            ConnectionState::Connected((connection, _)) if connection.is_alive() => {
                Some(connection.protocol())
            }
            ConnectionState::Connected(_)
            | ConnectionState::Disconnected
            | ConnectionState::Connecting(_) => None,
        }
    }

    /// The profile's URL.
    pub(crate) fn url(&self) -> &str {
        &self.inner.url
    }

    /// Stops using the connection to `node` for new calls.
    fn discard_connection(&self, node: &Arc<Target>) {
        let mut state = self.state();
        // Another call may have replaced the connection already.
        if matches!(&*state, ConnectionState::Connected((_, connected)) if Arc::ptr_eq(connected, node)) {
            *state = ConnectionState::Disconnected;
        }
    }

    /// Closes the channel permanently. On HTTP/3, waits briefly for the close to reach the server.
    ///
    /// Cancel safe: the channel is closed at the first poll.
    pub(crate) async fn close(&self) {
        self.inner.closed.cancel();
        let state = std::mem::replace(&mut *self.state(), ConnectionState::Disconnected);
        if let ConnectionState::Connected((Connection::Http3(connection), _)) = state {
            connection.close().await;
        }
    }

    fn state(&self) -> MutexGuard<'_, ConnectionState> {
        self.inner.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Awaits the future. `None` if the client is closed first.
    pub(crate) async fn until_closed<T>(&self, future: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            // Checked first, so that a failure caused by the close is not reported as a lost connection.
            biased;
            () = self.inner.closed.cancelled() => None,
            outcome = future => Some(outcome),
        }
    }

    /// Returns the current connection if it is alive, and otherwise connects.
    async fn connection(&self) -> Result<NodeConnection, Error> {
        let attempt = {
            let mut state = self.state();
            // `close` cancels the token before it takes the lock, so no attempt can start after it.
            if self.inner.closed.is_cancelled() {
                return Err(Error::closed());
            }
            match &*state {
                ConnectionState::Connected(current) if current.0.is_alive() => return Ok(current.clone()),
                ConnectionState::Connecting(attempt) => attempt.clone(),
                ConnectionState::Connected(_) | ConnectionState::Disconnected => {
                    if let ConnectionState::Connected((_, lost_node)) = &*state {
                        // The node may be down, so try the others first.
                        self.inner.nodes.try_last(lost_node);
                    }
                    let attempt = spawn_attempt(Arc::clone(&self.inner));
                    *state = ConnectionState::Connecting(attempt.clone());
                    attempt
                }
            }
        };
        let Some(result) = self.until_closed(attempt.clone()).await else {
            return Err(Error::closed());
        };
        let mut state = self.state();
        if matches!(&*state, ConnectionState::Connecting(current) if current.ptr_eq(&attempt)) {
            *state = match &result {
                Ok(current) => {
                    tracing::debug!(url = current.1.url, protocol = ?current.0.protocol(), "connected");
                    ConnectionState::Connected(current.clone())
                }
                Err(_) => ConnectionState::Disconnected,
            };
        }
        result
    }

    async fn send(&self, mut request: Request<Body>) -> Result<Response<Body>, Error> {
        if let Some(authorization) = self.inner.token.header() {
            request.headers_mut().insert(AUTHORIZATION, authorization);
        }
        // A connection can start closing between `connection()` and `send()`. `send` then returns the
        // request unsent, and the loop tries it on a new connection.
        for _ in 0..3 {
            let (connection, node) = self.connection().await?;
            SentFlag::set_in(&request);
            let result = self.until_closed(std::pin::pin!(connection.send(request))).await;
            request = match result.ok_or_else(Error::closed_during_call)? {
                Ok(response) => {
                    if self.inner.nodes.process_cluster_headers(&node, response.headers()) {
                        self.discard_connection(&node);
                    }
                    return Ok(response.map(|body| Body::new(UntilClosed::new(body, &self.inner.closed))));
                }
                Err(SendError::Failed(error)) => return Err(error),
                Err(SendError::Closing(request)) => request,
            };
        }
        Err(Error::unprocessed(format!(
            "{} keeps closing new connections; it is probably shutting down",
            self.url()
        )))
    }
}

impl tower_service::Service<Request<Body>> for Channel {
    type Response = Response<Body>;
    type Error = Status;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, Status>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let channel = self.clone();
        Box::pin(async move { channel.send(request).await.map_err(Error::into_status) })
    }
}

/// Spawns a connection attempt that tries the nodes in order, staggered by `HEAD_START`.
fn spawn_attempt(inner: Arc<ChannelInner>) -> ConnectAttempt {
    let task = tokio::spawn(async move {
        let mut untried = inner.nodes.in_order().into_iter();
        let (mut attempts, mut best_error) = (FuturesUnordered::new(), None);
        loop {
            if let Some(target) = untried.next() {
                attempts.push(async move {
                    let connection = connect_to(&target).await;
                    (target, connection)
                });
            }
            tokio::select! {
                finished = attempts.next() => match finished {
                    Some((target, Ok(connection))) => {
                        inner.nodes.try_first(&target);
                        return Ok((connection, target));
                    }
                    // Report the first error, which is usually from the node last used. The exception is a
                    // certificate error, which any later error replaces. Callers do not retry certificate
                    // errors, and one misconfigured node must not make the client give up.
                    Some((_, Err(error))) => match &best_error {
                        None | Some(Error::Certificate { .. }) => best_error = Some(error),
                        Some(_) => {}
                    },
                    None => {
                        return Err(best_error.unwrap_or_else(|| Error::internal("the profile has no URL")));
                    }
                },
                // The node may be down. Start the next one in parallel.
                () = tokio::time::sleep(HEAD_START), if untried.len() > 0 => {}
            }
        }
    });
    task.map(|joined| joined.unwrap_or_else(|panic| Err(Error::internal(panic.to_string())))).boxed().shared()
}

async fn connect_to(target: &Target) -> Result<Connection, Error> {
    match (&target.address, target.transport) {
        (Address::Loopback { .. } | Address::Unix { .. }, _) | (_, Transport::Http2) => {
            connect_http2(target).await
        }
        (Address::Tls { .. }, Transport::Http3) => connect_http3(target).await,
        (Address::Tls { .. }, Transport::Auto) => race_http3_and_http2(target).await,
    }
}

async fn connect_http2(target: &Target) -> Result<Connection, Error> {
    with_timeout(target, "TCP", h2::Connection::connect(target))
        .await
        .map(|connection| Connection::Http2(Arc::new(connection)))
}

async fn connect_http3(target: &Target) -> Result<Connection, Error> {
    let Address::Tls { host, port, certificates } = &target.address else {
        return Err(Error::Profile(format!("{} does not support HTTP/3", target.url)));
    };
    with_timeout(target, "UDP", h3::Connection::connect(target, host, *port, certificates.current().http3))
        .await
        .map(|connection| Connection::Http3(Arc::new(connection)))
}

/// Races HTTP/3, with a head start, against HTTP/2. The first to connect wins.
///
/// An HTTP/2 win is not remembered, because it may be due to a busy moment or to a network that the client
/// has left.
async fn race_http3_and_http2(target: &Target) -> Result<Connection, Error> {
    let (mut http3, mut http2) = (connect_http3(target).boxed(), connect_http2(target).boxed());
    let head_start_result = tokio::select! {
        result = &mut http3 => Some(result),
        () = tokio::time::sleep(HEAD_START) => None,
    };
    let http2_error = match head_start_result {
        Some(Ok(connection)) => return Ok(connection),
        // If both fail, TCP's error is more useful: a closed port refuses TCP, but only times out on UDP.
        Some(Err(_)) => return http2.await,
        None => tokio::select! {
            result = &mut http3 => match result {
                Ok(connection) => return Ok(connection),
                Err(_) => return http2.await,
            },
            result = &mut http2 => match result {
                Ok(connection) => return Ok(connection),
                Err(error) => error,
            },
        },
    };
    let http3_result = tokio::time::timeout(HTTP3_GRACE, http3).await;
    http3_result.ok().and_then(Result::ok).ok_or(http2_error)
}

/// Applies the connect timeout to `attempt`, and adds a hint to its error.
async fn with_timeout<T>(
    target: &Target,
    protocol: &str,
    attempt: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    let result = tokio::time::timeout(CONNECT_TIMEOUT, attempt).await.unwrap_or_else(|_| {
        Err(Error::Connect {
            url: target.url.clone(),
            reason: format!("no response over {protocol} within {} s", CONNECT_TIMEOUT.as_secs()),
        })
    });
    result.map_err(|error| match error {
        Error::Connect { url, reason } => {
            let reason_with_hint =
                describe_certificate_rejection(&reason).unwrap_or_else(|| with_hint(&reason, protocol));
            if is_certificate_error(&reason) && !is_client_certificate_expired(&reason) {
                Error::Certificate { url, reason: reason_with_hint }
            } else {
                Error::Connect { url, reason: reason_with_hint }
            }
        }
        error => error,
    })
}

/// Whether `reason` describes a certificate error.
fn is_certificate_error(reason: &str) -> bool {
    let lowercase = reason.to_lowercase();
    ["certificate", "unknownissuer", "unknown issuer"].iter().any(|word| lowercase.contains(word))
}

fn with_hint(reason: &str, protocol: &str) -> String {
    let lowercase = reason.to_lowercase();
    if lowercase.contains("refused") || lowercase.contains("no such file") {
        let cause =
            if lowercase.contains("refused") { "connection refused" } else { "there is no such socket" };
        format!("{cause}; is the server running? start it with `bbq serve`")
    } else if lowercase.contains("certificate expired") {
        format!("{reason}; renew the server's certificate, or check this machine's clock")
    } else if is_certificate_error(reason) {
        format!(
            "{reason}; the profile's `ca` did not sign this server's certificate, or the certificate \
             is not valid for this host"
        )
    } else if lowercase.contains("invalidcontenttype") {
        "the server at that address does not speak TLS; is it the right port?".to_owned()
    } else if lowercase.contains("no response") && protocol == "UDP" {
        format!("{reason}; is UDP blocked? transport = \"auto\" in the profile falls back to HTTP/2")
    } else if lowercase.contains("no response") {
        format!("{reason}; is the server running there?")
    } else {
        reason.to_owned()
    }
}

/// A request extension that records whether the request was handed to a connection.
#[derive(Clone, Default)]
pub(crate) struct SentFlag(Arc<AtomicBool>);

impl SentFlag {
    pub(crate) fn set_in<B>(request: &http::Request<B>) {
        if let Some(Self(flag)) = request.extensions().get() {
            flag.store(true, Ordering::Relaxed);
        }
    }

    pub(crate) fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

pin_project! {
    /// A response body that fails once the client is closed. Without it, an HTTP/2 connection would stay
    /// open after the close for as long as it has calls.
    pub(crate) struct UntilClosed {
        // Set to `None` on close: dropping the body resets the stream.
        body: Option<Body>,
        #[pin]
        closed: WaitForCancellationFutureOwned,
    }
}

impl UntilClosed {
    pub(crate) fn new(body: Body, closed: &CancellationToken) -> Self {
        Self { body: Some(body), closed: closed.clone().cancelled_owned() }
    }
}

impl http_body::Body for UntilClosed {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.project();
        let Some(body) = this.body else { return Poll::Ready(None) };
        if this.closed.poll(cx).is_ready() {
            *this.body = None;
            return Poll::Ready(Some(Err(Error::closed_during_call().into_status())));
        }
        Pin::new(body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(http_body::Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map_or_else(SizeHint::default, http_body::Body::size_hint)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connect_errors_get_a_hint() {
        let refused = "cannot connect: Connection refused (os error 111)";
        assert_eq!(
            with_hint(refused, "TCP"),
            "connection refused; is the server running? start it with `bbq serve`"
        );
        assert!(
            with_hint("No such file or directory (os error 2)", "TCP")
                .starts_with("there is no such socket; ")
        );
        assert!(with_hint("no response over UDP within 5 s", "UDP").contains("transport = \"auto\""));
        assert!(with_hint("no response over TCP within 5 s", "TCP").contains("is the server running"));
        assert!(with_hint("invalid peer certificate: UnknownIssuer", "TCP").contains("`ca`"));
        assert_eq!(with_hint("something else", "TCP"), "something else");
    }
}
