//! The accept loop of every TCP and Unix listener: HTTP/2, other nodes, the gateways and operations.
//!
//! Invariants:
//! - A connection is served only while it holds a slot. Without a slot, it is closed.
//! - An `accept` error, such as `EMFILE`, neither ends the listener nor causes a busy loop.
//! - When the drain begins, the listener closes. The loop returns after its last connection has ended.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::sleep;
use tokio_util::task::TaskTracker;

use super::drain::Drain;
use super::slots::{ConnectionSlot, ConnectionSlots};
use super::tcp_liveness;
use super::unauthenticated::UnauthenticatedSlots;

/// The delay before `accept` is retried after a resource error.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The most waiting connections that are still accepted when the drain begins.
const BACKLOG_SERVED_MAX: usize = 128;

/// A listening socket.
pub(super) trait Listener {
    type Stream;

    /// Returns the next connection and the peer's address, which is `None` on a Unix socket. Cancel safe.
    fn next_connection(&self) -> impl Future<Output = io::Result<(Self::Stream, Option<SocketAddr>)>> + Send;
}

impl Listener for TcpListener {
    type Stream = TcpStream;

    async fn next_connection(&self) -> io::Result<(TcpStream, Option<SocketAddr>)> {
        let (tcp, address) = self.accept().await?;
        // Fails only if the peer has already disconnected, which the first read reports.
        _ = tcp_liveness::configure(&tcp);
        Ok((tcp, Some(address)))
    }
}

/// The limits on the connections of one listener.
pub(super) struct ConnectionLimits {
    /// The slots of all connections.
    pub(super) slots: ConnectionSlots,
    /// The slots that a new connection takes first, if the listener limits unauthenticated connections.
    pub(super) first_stage: Option<UnauthenticatedSlots>,
    /// The slots that a connection moves on to during its handshake, if there is a second stage.
    pub(super) second_stage: Option<Arc<UnauthenticatedSlots>>,
}

impl ConnectionLimits {
    /// Allows `connections_max` connections, whether they have authenticated or not.
    pub(super) fn new(connections_max: usize) -> Self {
        Self { slots: ConnectionSlots::new(connections_max), first_stage: None, second_stage: None }
    }

    /// Waits for a slot. Returns `None` if no connection can be evicted for this one.
    async fn acquire(&self, address: Option<SocketAddr>) -> Option<ConnectionSlot> {
        if let Some(second_stage) = &self.second_stage {
            // A crowd waits in the kernel's backlog, where it evicts nobody.
            second_stage.queue_passed().await;
        }
        match &self.first_stage {
            Some(first_stage) => self.slots.acquire_unauthenticated(address, first_stage).await,
            None => self.slots.acquire(address).await,
        }
    }
}

/// A connection that has a slot.
pub(super) struct Accepted<IO> {
    pub(super) stream: IO,
    /// `None` on a Unix socket.
    pub(super) address: Option<SocketAddr>,
    pub(super) slot: ConnectionSlot,
}

/// Runs `serve` for each connection, in a task that `drain` waits for. That task must end when its slot is
/// evicted, and soon after the drain begins.
pub(super) async fn run<L, F>(
    listener: L,
    limits: ConnectionLimits,
    drain: Drain,
    mut serve: impl FnMut(Accepted<L::Stream>) -> F,
) where
    L: Listener,
    F: Future<Output = ()> + Send + 'static,
{
    let open_listener = drain.track_listener();
    let connections = TaskTracker::new();
    loop {
        let accepted = tokio::select! {
            biased;
            () = drain.begun() => break,
            accepted = accept_within_limits(&listener, &limits) => accepted,
        };
        if let Some(accepted) = accepted {
            drain.spawn(connections.track_future(serve(accepted)));
        }
    }
    // Closing the listener resets the connections in the kernel's backlog, which their clients take for established.
    for _ in 0..BACKLOG_SERVED_MAX {
        let Some(Some(accepted)) = accept_within_limits(&listener, &limits).now_or_never() else { break };
        drain.spawn(connections.track_future(serve(accepted)));
    }
    drop(listener);
    drop(open_listener);
    connections.close();
    connections.wait().await;
}

/// Accepts a connection. Closes it and returns `None` if it gets no slot.
async fn accept_within_limits<L: Listener>(
    listener: &L,
    limits: &ConnectionLimits,
) -> Option<Accepted<L::Stream>> {
    let (stream, address) = accept_with_retry(listener).await;
    let slot = limits.acquire(address).await?;
    Some(Accepted { stream, address, slot })
}

async fn accept_with_retry<L: Listener>(listener: &L) -> (L::Stream, Option<SocketAddr>) {
    let mut has_warned = false;
    loop {
        match listener.next_connection().await {
            Ok(connection) => return connection,
            Err(error) if is_connection_error(&error) => continue,
            // Probably out of file descriptors or memory. Pending connections stay in the backlog meanwhile.
            Err(error) if !has_warned => {
                tracing::warn!(%error, "cannot accept connections; retrying every 100 ms");
                has_warned = true;
            }
            Err(_) => {}
        }
        sleep(ACCEPT_RETRY_DELAY).await;
    }
}

/// Whether the error concerns only one connection, and not the listener.
fn is_connection_error(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::ConnectionAborted | io::ErrorKind::ConnectionReset | io::ErrorKind::Interrupted
    )
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use rustix::io::Errno;
    use tokio::sync::{Mutex, mpsc};
    use tokio::time::Instant;
    use tokio_util::sync::CancellationToken;

    use super::*;

    /// A listener whose results come from a channel. The channel closes with the listener.
    struct ScriptedListener(Mutex<mpsc::UnboundedReceiver<Result<(), Errno>>>);

    impl Listener for ScriptedListener {
        type Stream = ();

        async fn next_connection(&self) -> io::Result<((), Option<SocketAddr>)> {
            self.0.lock().await.recv().await.unwrap()?;
            Ok(((), None))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn accept_backs_off_after_resource_errors() {
        let (script, results) = mpsc::unbounded_channel();
        for result in [Err(Errno::MFILE), Err(Errno::NFILE), Err(Errno::CONNABORTED), Ok(())] {
            script.send(result).unwrap();
        }
        let listener = ScriptedListener(Mutex::new(results));
        let started_at = Instant::now();
        accept_with_retry(&listener).await;
        assert!(listener.0.lock().await.is_empty());
        assert_eq!(
            started_at.elapsed(),
            2 * ACCEPT_RETRY_DELAY,
            "an aborted connection is no reason to wait"
        );
    }

    #[tokio::test]
    async fn a_drain_closes_the_listener_and_then_waits_for_its_connections() {
        let (script, results) = mpsc::unbounded_channel();
        let listener = ScriptedListener(Mutex::new(results));
        let drain = Drain::new();
        let hang_up = CancellationToken::new();
        let serve = |_| hang_up.clone().cancelled_owned();
        let mut server = pin!(run(listener, ConnectionLimits::new(2), drain.clone(), serve));
        script.send(Ok(())).unwrap();
        assert!(server.as_mut().now_or_never().is_none());
        assert_eq!(drain.connections(), 1);

        script.send(Ok(())).unwrap();
        drain.begin();
        assert!(
            drain.begun_or(None).now_or_never().is_none(),
            "no client is sent away while the listener is open"
        );
        assert!(server.as_mut().now_or_never().is_none(), "a connection is still open");
        assert!(script.is_closed());
        assert_eq!(drain.connections(), 2, "the backlog is served");
        hang_up.cancel();
        server.await;
        drain.finished().await;
    }
}
