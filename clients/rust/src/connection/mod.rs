//! [`Channel`]: the transport under the generated stubs. It holds the connection for new calls, and
//! reconnects. `dial` makes connections, and `monitor` replaces those that fall silent or fell back to
//! HTTP/2.
//!
//! Invariants:
//! - One task reconnects for all waiting callers, and paces its attempts. So a caller may try again at once
//!   after [`Error::Connect`].
//! - A request that may have reached the server is never resent here; that is the retry policy's decision.
//! - After `close`, no connection is made and every call fails.

mod credentials;
mod dial;
mod established;
mod h2;
mod h3;
mod monitor;
mod nodes;
mod socket;
pub(crate) mod target;
mod tcp_liveness;

use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};

pub(crate) use credentials::RateLimitedWarning;
use credentials::{Renewal, TokenSource};
use dial::{Dialed, Dialer, Event, Purpose};
pub use established::Protocol;
use established::{CallBody, NodeConnection};
pub(crate) use established::{CallProgress, Traffic};
use http::header::AUTHORIZATION;
use http::{Request, Response};
use monitor::Http3Backoff;
use nodes::Nodes;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;

use crate::error::SendError;
use crate::{Error, Profile};

/// A tower service that sends calls over the current connection. Clones share the connection.
#[derive(Clone)]
pub(crate) struct Channel {
    inner: Arc<ChannelInner>,
}

struct ChannelInner {
    /// The profile's URL.
    url: String,
    token: TokenSource,
    renewal: Renewal,
    nodes: Arc<Nodes>,
    state: Mutex<ConnectionState>,
    http3_backoff: Http3Backoff,
    /// Cancelled by `close`, which fails the calls in progress and all later calls.
    closed: CancellationToken,
}

/// The state of the connection for new calls. Earlier connections stay open while they have calls.
enum ConnectionState {
    Disconnected,
    /// Each waiting caller holds a clone of the receiver.
    Connecting(watch::Receiver<Option<Outcome>>),
    Connected(Arc<NodeConnection>),
}

/// How a connection attempt ended.
#[derive(Clone)]
enum Outcome {
    Connected(Arc<NodeConnection>),
    Failed { started_at: Instant, error: Error },
}

impl Channel {
    /// Validates `profile`. The channel connects on first use.
    pub(crate) fn new(profile: &Profile) -> Result<Self, Error> {
        let inner = ChannelInner {
            url: profile.url.clone(),
            nodes: Arc::new(Nodes::new(profile)?),
            token: TokenSource::new(profile)?,
            renewal: Renewal::new(profile),
            state: Mutex::new(ConnectionState::Disconnected),
            http3_backoff: Http3Backoff::default(),
            closed: CancellationToken::new(),
        };
        Ok(Self { inner: Arc::new(inner) })
    }

    /// Connects if there is no connection.
    pub(crate) async fn connect(&self) -> Result<(), Error> {
        self.connection().await.map(drop)
    }

    /// The protocol of the connection. `None` if there is no connection.
    pub(crate) fn protocol(&self) -> Option<Protocol> {
        self.inner.protocol()
    }

    /// The profile's URL.
    pub(crate) fn url(&self) -> &str {
        &self.inner.url
    }

    /// Records that the server has accepted the client's credentials.
    pub(crate) fn record_accepted(&self) {
        self.inner.renewal.record_accepted();
    }

    /// Whether `error` rejects a credential that may yet be renewed in its file. If so, it is logged.
    pub(crate) fn awaits_renewal(&self, error: &Error) -> bool {
        let awaits_renewal = self.inner.renewal.is_awaited_after(error);
        if awaits_renewal {
            self.inner.token.reload();
        }
        awaits_renewal
    }

    /// Closes the channel permanently. On HTTP/3, waits briefly for the close to reach the server.
    ///
    /// Cancel safe: the channel is closed at the first poll.
    pub(crate) async fn close(&self) {
        self.inner.closed.cancel();
        let state = std::mem::replace(&mut *self.inner.state(), ConnectionState::Disconnected);
        if let ConnectionState::Connected(connection) = state {
            connection.transport.close().await;
        }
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

    /// Returns the current connection if it is alive. Otherwise waits for a new one, or for the failure of an
    /// attempt that starts after this call.
    async fn connection(&self) -> Result<Arc<NodeConnection>, Error> {
        let (mut outcomes, waiting_since) = {
            let mut state = self.inner.state();
            // `close` cancels the token before it takes the lock, so no attempt can start after it.
            if self.inner.closed.is_cancelled() {
                return Err(Error::closed());
            }
            let mut outcomes = match &*state {
                ConnectionState::Connected(current) if current.transport.is_alive() => {
                    return Ok(Arc::clone(current));
                }
                // The task is gone only if its runtime has stopped.
                ConnectionState::Connecting(outcomes) if outcomes.has_changed().is_ok() => outcomes.clone(),
                _ => self.inner.spawn_reconnect(&mut state),
            };
            outcomes.mark_unchanged();
            (outcomes, Instant::now())
        };
        while self.until_closed(outcomes.changed()).await.ok_or_else(Error::closed)?.is_ok() {
            let outcome = outcomes.borrow_and_update().clone();
            match outcome {
                Some(Outcome::Connected(connection)) => return Ok(connection),
                Some(Outcome::Failed { started_at, error }) if started_at >= waiting_since => {
                    return Err(error);
                }
                Some(Outcome::Failed { .. }) | None => {}
            }
        }
        Err(Error::unprocessed("the tokio runtime stopped while the client was connecting"))
    }

    async fn send(&self, mut request: Request<Body>) -> Result<Response<Body>, Error> {
        let progress = request.extensions_mut().remove::<CallProgress>().unwrap_or_default();
        // A connection can start closing between `connection()` and `send()`. `send` then returns the
        // request unsent, and the loop tries it on a new connection.
        for _ in 0..3 {
            let connection = self.connection().await?;
            if let Some(authorization) = self.inner.token.header() {
                request.headers_mut().insert(AUTHORIZATION, authorization);
            }
            progress.record_sent(&connection);
            let sending = pin!(connection.transport.send(request));
            let result = tokio::select! {
                biased;
                () = connection.aborted.cancelled() => return Err(connection.abort_error()),
                result = sending => result,
            };
            request = match result {
                Ok(response) => {
                    if self.inner.nodes.process_cluster_headers(&connection.node, response.headers()) {
                        self.inner.discard(&connection);
                    }
                    return Ok(response.map(|body| Body::new(CallBody::new(body, &connection, progress))));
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

impl ChannelInner {
    fn state(&self) -> MutexGuard<'_, ConnectionState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn protocol(&self) -> Option<Protocol> {
        match &*self.state() {
            ConnectionState::Connected(current) if current.transport.is_alive() => {
                Some(current.transport.protocol())
            }
            _ => None,
        }
    }

    /// Stops using `connection` for new calls.
    fn discard(&self, connection: &Arc<NodeConnection>) {
        let mut state = self.state();
        // Another call may have replaced the connection already.
        if state.is(connection) {
            *state = ConnectionState::Disconnected;
        }
    }

    /// Makes `dialed` the connection for new calls.
    fn install(self: &Arc<Self>, state: &mut ConnectionState, dialed: Dialed) -> Arc<NodeConnection> {
        tracing::debug!(url = dialed.node.url, protocol = ?dialed.transport.protocol(), "connected");
        self.nodes.record_connected(&dialed.node);
        let connection = Arc::new(NodeConnection::new(dialed, &self.closed));
        monitor::spawn(self, &connection);
        *state = ConnectionState::Connected(Arc::clone(&connection));
        connection
    }

    /// Uses `dialed` instead of `old` for new calls, unless `old` has or is getting a successor already.
    fn replace(self: &Arc<Self>, old: &Arc<NodeConnection>, dialed: Dialed) {
        let mut state = self.state();
        let has_successor = match &*state {
            ConnectionState::Connected(current) => !state.is(old) && current.transport.is_alive(),
            ConnectionState::Connecting(_) => true,
            ConnectionState::Disconnected => false,
        };
        if !has_successor && !self.closed.is_cancelled() {
            self.install(&mut state, dialed);
        }
    }

    fn spawn_reconnect(self: &Arc<Self>, state: &mut ConnectionState) -> watch::Receiver<Option<Outcome>> {
        if let ConnectionState::Connected(lost) = state {
            // The node may be down, so try the others first.
            self.nodes.try_last(&lost.node);
        }
        let (sender, outcomes) = watch::channel(None);
        *state = ConnectionState::Connecting(outcomes.clone());
        tokio::spawn(self.closed.clone().run_until_cancelled_owned(Arc::clone(self).reconnect(sender)));
        outcomes
    }

    /// Makes attempts until one succeeds or nobody waits. Those under way go on if their callers give up.
    async fn reconnect(self: Arc<Self>, outcomes: watch::Sender<Option<Outcome>>) {
        let mut dialer = Dialer::new();
        loop {
            let event = dialer.next().await;
            let mut state = self.state();
            if self.closed.is_cancelled() {
                return;
            }
            match event {
                // One receiver is that in `state`.
                Event::Due if outcomes.receiver_count() > 1 => dialer.start(&self.nodes, Purpose::Connect),
                Event::Due if dialer.has_attempts() => {}
                Event::Due => {
                    *state = ConnectionState::Disconnected;
                    return;
                }
                Event::Failed { started_at, error } => {
                    outcomes.send_replace(Some(Outcome::Failed { started_at, error }));
                }
                Event::Connected(dialed) => {
                    outcomes.send_replace(Some(Outcome::Connected(self.install(&mut state, dialed))));
                    return;
                }
            }
        }
    }
}

impl ConnectionState {
    /// Whether new calls use `connection`.
    fn is(&self, connection: &Arc<NodeConnection>) -> bool {
        matches!(self, Self::Connected(current) if Arc::ptr_eq(current, connection))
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
