//! [`Channel`]: the transport under the generated stubs. It holds one connection at a time, and moves to the
//! next address when that one fails.
//!
//! Invariants:
//! - One task connects for all waiting callers.
//! - A request is never resent here; that is the retry policy's decision.
//! - Calls that are running on an abandoned connection may finish.
//! - After `close`, no connection is made and every call fails.

mod client_key;
mod credentials;
mod dial;
mod handshake;
mod http2;
mod http3;
mod nodes;
pub(crate) mod target;
mod trust;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use credentials::{Renewal, TokenSource};
pub use dial::Protocol;
use dial::{Connection, dial};
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::{HeaderValue, Request, Response, StatusCode};
use nodes::Nodes;
use target::Target;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;

use crate::error::Origin;
use crate::warnings::keep_subscriber;
use crate::{Error, Profile};

/// The least time between a failure to connect and the next attempt, however many callers are waiting.
const DIAL_INTERVAL: Duration = Duration::from_millis(100);
/// The response header that names the leader. It is empty if the node cannot reach one.
const LEADER_HEADER: &str = "bbq-leader";
/// The response header that lists all nodes, as comma-separated `host:port`.
const NODES_HEADER: &str = "bbq-nodes";

/// A gRPC channel over HTTP/3 for stubs that tonic has generated: those in [`proto`](crate::proto), or your
/// own. Use it wherever you would use `tonic::transport::Channel`.
///
/// ```no_run
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// use bbq_client::proto::{GetServerRequest, admin_service_client::AdminServiceClient};
/// use bbq_client::{Channel, Profile};
///
/// let mut admin = AdminServiceClient::new(Channel::new(&Profile::find(None)?)?);
/// println!("{:?}", admin.get_server(GetServerRequest {}).await?);
/// # Ok(())
/// # }
/// ```
///
/// It connects on first use and again after a failure, and adds the profile's token to each call. It falls
/// back to HTTP/2 as the profile's [`transport`](Profile::transport) allows. It has no deadlines or retries: a
/// call fails with UNAVAILABLE if no address can be reached, or if the answer is not gRPC. Clones share the
/// connection, which closes when the last clone and the last call are dropped.
#[derive(Clone)]
pub struct Channel(Arc<Shared>);

struct Shared {
    url: String,
    discovery: bool,
    token: TokenSource,
    renewal: Renewal,
    state: Mutex<State>,
    /// Cancelled by `close`.
    closed: CancellationToken,
}

struct State {
    nodes: Nodes,
    /// The connection for new calls.
    current: Option<Arc<Connection>>,
    /// The task that connects, if it is running. It sends one result.
    dialing: Option<watch::Receiver<Option<Dialed>>>,
    /// The protocol that worked last, which is tried first.
    protocol: Protocol,
    /// When and why the last attempt to connect failed, unless it succeeded.
    failure: Option<(Instant, Error)>,
    /// The last transport failure of a call, such as a proxy's refusal or a reset, and its time.
    call_failure: Option<(Instant, Error)>,
}

type Dialed = Result<Arc<Connection>, Error>;

/// An established connection of a channel. A call uses one route, so that its failure is blamed on the right
/// connection.
#[derive(Clone)]
pub(crate) struct Route {
    channel: Channel,
    connection: Arc<Connection>,
}

impl Channel {
    pub(crate) fn has_same_url(&self, other: &Self) -> bool {
        self.0.url == other.0.url
    }

    /// A channel to the server in `profile`. It does not connect yet.
    ///
    /// # Errors
    /// [`Error::Profile`] if the profile cannot be used.
    pub fn new(profile: &Profile) -> Result<Self, Error> {
        let nodes = Nodes::new(Target::all(profile)?);
        let state = State {
            nodes,
            current: None,
            dialing: None,
            protocol: Protocol::Http3,
            failure: None,
            call_failure: None,
        };
        Ok(Self(Arc::new(Shared {
            url: profile.url.clone(),
            discovery: profile.discovery,
            token: TokenSource::new(profile)?,
            renewal: Renewal::new(profile),
            state: Mutex::new(state),
            closed: CancellationToken::new(),
        })))
    }

    /// The protocol of the connection. `None` while there is no connection.
    #[must_use]
    pub fn protocol(&self) -> Option<Protocol> {
        self.state().current.as_ref().filter(|current| current.is_alive()).map(|current| current.protocol())
    }

    pub(crate) fn url(&self) -> &str {
        &self.0.url
    }

    /// Why the last attempt to connect failed, unless it succeeded.
    pub(crate) fn failure(&self) -> Option<Error> {
        self.state().failure.as_ref().map(|(_, error)| error.clone())
    }

    /// Remembers a call's transport failure for [`Channel::explain_timeout`].
    pub(crate) fn record_call_failure(&self, error: &Error) {
        self.state().call_failure = Some((Instant::now(), error.clone()));
    }

    /// Appends the likely cause to the timeout of a caller that has waited for calls in the background: why
    /// connecting fails, or else the last transport failure after `since`.
    pub(crate) fn explain_timeout(&self, timeout: Error, since: Instant) -> Error {
        let state = self.state();
        let call_failure = state.call_failure.as_ref().filter(|(failed_at, _)| *failed_at >= since);
        match state.failure.as_ref().or(call_failure) {
            Some((_, previous)) => timeout.with_previous_error(previous),
            None => timeout,
        }
    }

    /// Records that the server has accepted the client's credentials.
    pub(crate) fn record_accepted(&self) {
        self.0.renewal.record_accepted();
    }

    pub(crate) fn was_accepted(&self) -> bool {
        self.0.renewal.was_accepted()
    }

    /// Whether `error` rejects a credential that may yet be renewed in its file. If so, it is logged.
    pub(crate) fn awaits_renewal(&self, error: &Error) -> bool {
        let awaits_renewal = self.0.renewal.is_awaited_after(error);
        if awaits_renewal {
            self.0.token.reload();
        }
        awaits_renewal
    }

    /// Closes the channel permanently. On HTTP/3, waits until the close has been sent.
    ///
    /// Cancel safe: the channel is closed at the first poll.
    pub(crate) async fn close(&self) {
        self.0.closed.cancel();
        let current = self.state().current.take();
        if let Some(connection) = current {
            connection.close().await;
        }
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.0.closed.is_cancelled()
    }

    /// Awaits the future. `None` if the channel is closed first.
    pub(crate) async fn until_closed<T>(&self, future: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            // Checked first, so that a failure caused by the close is not reported as a lost connection.
            biased;
            () = self.0.closed.cancelled() => None,
            outcome = future => Some(outcome),
        }
    }

    /// The current connection if it is alive, or else a new one. Fails if one attempt on each address does.
    pub(crate) async fn route(&self) -> Result<Route, Error> {
        let mut dialing = {
            let mut state = self.state();
            if self.is_closed() {
                return Err(Error::closed());
            }
            match &state.current {
                Some(current) if current.is_alive() => {
                    return Ok(Route { channel: self.clone(), connection: Arc::clone(current) });
                }
                Some(_) => state.abandon(),
                None => {}
            }
            // The task is gone without a result only if its runtime has stopped.
            let running = state.dialing.take().filter(|dialing| dialing.has_changed().is_ok());
            state.dialing.insert(running.unwrap_or_else(|| self.spawn_dial())).clone()
        };
        let dialed = dialing.wait_for(Option::is_some).await.ok().and_then(|dialed| dialed.clone());
        match dialed {
            _ if self.is_closed() => Err(Error::closed()),
            Some(dialed) => Ok(Route { channel: self.clone(), connection: dialed? }),
            None => Err(Error::unprocessed("the tokio runtime stopped while the client was connecting")),
        }
    }

    /// Connects in a task, so that callers with short deadlines cannot keep a slow handshake from finishing.
    fn spawn_dial(&self) -> watch::Receiver<Option<Dialed>> {
        let (result, dialing) = watch::channel(None);
        let channel = self.clone();
        tokio::spawn(keep_subscriber(async move {
            let dialed =
                crate::panic::catch_future(std::pin::pin!(channel.until_closed(channel.dial()))).await;
            let failed = |panic| Some(Err(Error::internal(format!("connecting has failed: {panic}"))));
            result.send_replace(dialed.unwrap_or_else(failed));
        }));
        dialing
    }

    async fn dial(&self) -> Dialed {
        let failed_at = self.state().failure.as_ref().map(|(failed_at, _)| *failed_at);
        if let Some(failed_at) = failed_at {
            tokio::time::sleep_until(failed_at + DIAL_INTERVAL).await;
        }
        let targets = self.state().nodes.in_order();
        let protocol = self.state().protocol;
        let dialed = dial(&targets, protocol).await.map(Arc::new);
        let mut state = self.state();
        state.dialing = None;
        state.failure = dialed.as_ref().err().map(|error| (Instant::now(), error.clone()));
        if let (Ok(connection), false) = (&dialed, self.is_closed()) {
            tracing::debug!(url = connection.url(), protocol = ?connection.protocol(), "connected");
            state.nodes.start_at(connection.url());
            state.protocol = connection.protocol();
            state.current = Some(Arc::clone(connection));
        }
        dialed
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    /// Gives up the current connection, so that the next call connects to the next address.
    fn abandon(&mut self) {
        self.current = None;
        self.nodes.advance();
    }
}

impl Route {
    /// Awaits a step of a call on this route. Leaves the connection if another may do better.
    pub(crate) async fn outcome<T>(&self, step: impl Future<Output = Result<T, Status>>) -> Result<T, Error> {
        let result = self.channel.until_closed(step).await.ok_or_else(Error::closed_during_call)?;
        result.map_err(Error::from).inspect_err(|error| {
            if self.channel.0.renewal.needs_new_connection_after(error) {
                self.abandon();
            } else if error.is_transport_failure() || matches!(error.reason(), Some("NO_LEADER" | "DRAINING"))
            {
                self.move_on();
            }
        })
    }

    /// Stops using the connection for new calls.
    pub(crate) fn abandon(&self) {
        let mut state = self.channel.state();
        // Another call may have replaced the connection already.
        if state.current.as_ref().is_some_and(|current| Arc::ptr_eq(current, &self.connection)) {
            state.abandon();
        }
    }

    /// Abandons the connection if there is another address to go to.
    pub(crate) fn move_on(&self) {
        let has_others = self.channel.state().nodes.count() > 1;
        if has_others {
            self.abandon();
        }
    }

    async fn send(self, mut request: Request<Body>) -> Result<Response<Body>, Error> {
        if let Some(authorization) = self.channel.0.token.header() {
            request.headers_mut().insert(AUTHORIZATION, authorization);
        }
        let uri = request.uri().clone();
        let response = self.connection.send(request).await;
        if let Some(answer) = response.as_ref().ok().and_then(proxy_denial) {
            return Err(Error::denied_by_proxy(uri.path(), &answer));
        }
        let response = response.and_then(|response| require_grpc(response, self.connection.url()));
        let response = response.inspect_err(|_| self.move_on())?;
        if let Some(advertised) = response.headers().get(NODES_HEADER).filter(|_| self.channel.0.discovery) {
            self.channel.state().nodes.learn(advertised);
        }
        if response.headers().get(LEADER_HEADER).is_some_and(HeaderValue::is_empty) {
            self.move_on();
        }
        Ok(response)
    }
}

/// The answer with which a proxy has denied a call, if it has. Envoy sends gRPC's status, and nginx HTTP's.
fn proxy_denial(response: &Response<Body>) -> Option<String> {
    if response.status() == StatusCode::FORBIDDEN {
        return Some("HTTP status 403".to_owned());
    }
    let status = Status::from_header_map(response.headers())?;
    let answer = status.message().to_owned();
    (Error::from(status).origin() == Origin::ProxyDenial).then_some(answer)
}

/// Refuses a proxy's error page, whose body tonic would try to decode as messages.
fn require_grpc(response: Response<Body>, url: &str) -> Result<Response<Body>, Error> {
    let status = response.status();
    let content_type = response.headers().get(CONTENT_TYPE).and_then(|value| value.to_str().ok());
    let content_type = content_type.unwrap_or("none");
    let has_messages = status == StatusCode::OK && content_type.starts_with("application/grpc");
    if has_messages || response.headers().contains_key("grpc-status") {
        return Ok(response);
    }
    let message = format!("no answer from BBQ at {url}: HTTP status {status}, content type {content_type}");
    // gRPC's mapping of HTTP statuses has these four for UNAVAILABLE.
    Err(match status.as_u16() {
        429 | 502..=504 => Error::unavailable(message),
        _ => Error::misconfigured(format!("{message}; check the URL and the proxy's routes")),
    })
}

impl tower::Service<Request<Body>> for Route {
    type Response = Response<Body>;
    type Error = Status;
    type Future = BoxFuture<'static, Result<Response<Body>, Status>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        self.clone().send(request).map(|result| result.map_err(Error::into_status)).boxed()
    }
}

impl tower::Service<Request<Body>> for Channel {
    type Response = Response<Body>;
    type Error = Status;
    type Future = BoxFuture<'static, Result<Response<Body>, Status>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let channel = self.clone();
        let response = async move { channel.route().await?.send(request).await };
        response.map(|result| result.map_err(Error::into_status)).boxed()
    }
}

impl std::fmt::Debug for Channel {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Channel").field("url", &self.0.url).finish_non_exhaustive()
    }
}
