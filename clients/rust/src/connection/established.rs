//! An established connection of either HTTP version, and what a call on it can observe: its progress, and
//! that the connection was aborted or superseded.
//!
//! Invariant: a call holds its [`NodeConnection`] until its response body is dropped. So the reference count
//! tells whether the connection has calls.

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};
use http_body::{Frame, SizeHint};
use pin_project_lite::pin_project;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tonic::Status;
use tonic::body::Body;

use super::dial::Dialed;
use super::target::Target;
use super::{h2, h3};
use crate::Error;
use crate::error::SendError;

/// The HTTP version of an established connection; see [`Client::protocol`](crate::Client::protocol).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// HTTP/3 over QUIC.
    Http3,
    /// HTTP/2 over TCP.
    Http2,
}

pub(super) enum Connection {
    Http3(Arc<h3::Connection>),
    Http2(h2::Connection),
}

/// Counters of a connection, which only grow.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Traffic {
    /// Counts signs of life from the server. Unauthenticated datagrams are none.
    pub(crate) heard: u64,
    pub(crate) bytes_sent: u64,
}

impl Connection {
    /// Whether the connection accepts new calls.
    pub(super) fn is_alive(&self) -> bool {
        match self {
            Self::Http3(connection) => connection.is_alive(),
            Self::Http2(connection) => connection.is_alive(),
        }
    }

    pub(super) fn protocol(&self) -> Protocol {
        match self {
            Self::Http3(_) => Protocol::Http3,
            Self::Http2(_) => Protocol::Http2,
        }
    }

    pub(super) fn traffic(&self) -> Traffic {
        match self {
            Self::Http3(connection) => connection.traffic(),
            Self::Http2(connection) => connection.liveness.traffic(),
        }
    }

    /// Whether the server owes a reply to something, if it has not been heard since the previous call of
    /// this method.
    pub(super) fn expects_reply(&self) -> bool {
        match self {
            Self::Http3(connection) => connection.take_has_sent(),
            Self::Http2(connection) => connection.liveness.is_ping_pending(),
        }
    }

    /// How long that reply may take before the connection is suspect.
    pub(super) fn reply_timeout(&self) -> Duration {
        match self {
            Self::Http3(connection) => connection.reply_timeout(),
            Self::Http2(connection) => connection.reply_timeout(),
        }
    }

    /// Makes one call.
    ///
    /// Cancel safe: dropping the future cancels the call on the wire.
    pub(super) async fn send(&self, request: Request<Body>) -> Result<Response<Body>, SendError> {
        match self {
            Self::Http3(connection) => connection.send(request).await,
            Self::Http2(connection) => connection.send(request).await,
        }
    }

    /// Tells an HTTP/3 server that the connection is closed. HTTP/2 does so when it is dropped.
    pub(super) async fn close(&self) {
        if let Self::Http3(connection) = self {
            connection.close().await;
        }
    }
}

/// A connection and the node that it leads to.
pub(super) struct NodeConnection {
    pub(super) transport: Connection,
    pub(super) node: Arc<Target>,
    /// Cancelled to fail the connection's calls: the client was closed, or the connection was silent.
    pub(super) aborted: CancellationToken,
    was_silent: AtomicBool,
    /// Cancelled when the connection still works, but subscriptions should move to a better one.
    pub(super) superseded: CancellationToken,
}

impl NodeConnection {
    pub(super) fn new(Dialed { transport, node }: Dialed, client_closed: &CancellationToken) -> Self {
        let aborted = client_closed.child_token();
        let superseded = CancellationToken::new();
        Self { transport, node, aborted, was_silent: AtomicBool::new(false), superseded }
    }

    /// Fails the calls of a silent connection, so that they are retried on its successor.
    pub(super) fn abort_as_silent(&self) {
        self.was_silent.store(true, Ordering::Release);
        self.aborted.cancel();
    }

    /// The error of a call that `aborted` has ended.
    pub(super) fn abort_error(&self) -> Error {
        if self.was_silent.load(Ordering::Acquire) {
            let url = &self.node.url;
            Error::unavailable(format!("the connection to {url} was lost: the server stopped responding"))
        } else {
            Error::closed_during_call()
        }
    }
}

/// A request extension in which the channel records how far the call has got. Clones share the record.
#[derive(Clone, Default)]
pub(crate) struct CallProgress(Arc<ProgressRecord>);

#[derive(Default)]
struct ProgressRecord {
    connection: Mutex<Option<Arc<NodeConnection>>>,
    frames_received: AtomicUsize,
}

impl CallProgress {
    pub(super) fn record_sent(&self, connection: &Arc<NodeConnection>) {
        *self.0.connection.lock().unwrap_or_else(PoisonError::into_inner) = Some(Arc::clone(connection));
    }

    pub(crate) fn record_frame(&self) {
        self.0.frames_received.fetch_add(1, Ordering::Relaxed);
    }

    /// Whether the request was handed to a connection.
    pub(crate) fn is_sent(&self) -> bool {
        self.connection().is_some()
    }

    /// How many pieces of the response body have been read.
    pub(crate) fn frames_received(&self) -> usize {
        self.0.frames_received.load(Ordering::Relaxed)
    }

    /// The counters of the call's connection, once it has one.
    pub(crate) fn traffic(&self) -> Option<Traffic> {
        self.connection().map(|connection| connection.transport.traffic())
    }

    /// A token that is cancelled when a stream should move from the call's connection to a better one.
    pub(crate) fn superseded(&self) -> Option<CancellationToken> {
        self.connection().map(|connection| connection.superseded.clone())
    }

    fn connection(&self) -> Option<Arc<NodeConnection>> {
        self.0.connection.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

pin_project! {
    /// A response body that records its progress, and fails once its connection is aborted. Without the
    /// latter, an HTTP/2 connection would stay open after the client's close for as long as it has calls.
    /// A silent connection is still read to its end, because at-most-once messages are not resent.
    pub(super) struct CallBody {
        // Set to `None` on abort: dropping the body resets the stream.
        body: Option<Body>,
        progress: CallProgress,
        #[pin]
        aborted: WaitForCancellationFutureOwned,
    }
}

impl CallBody {
    pub(super) fn new(body: Body, connection: &NodeConnection, progress: CallProgress) -> Self {
        Self { body: Some(body), progress, aborted: connection.aborted.clone().cancelled_owned() }
    }
}

impl http_body::Body for CallBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.project();
        let Some(body) = this.body else { return Poll::Ready(None) };
        let is_aborted = this.aborted.poll(cx).is_ready();
        let was_silent =
            || this.progress.connection().is_some_and(|it| it.was_silent.load(Ordering::Acquire));
        if (!is_aborted || was_silent())
            && let Poll::Ready(frame) = Pin::new(body).poll_frame(cx)
        {
            this.progress.record_frame();
            return Poll::Ready(frame);
        }
        if !is_aborted {
            return Poll::Pending;
        }
        *this.body = None;
        let error = this.progress.connection().map(|connection| connection.abort_error());
        Poll::Ready(Some(Err(error.unwrap_or_else(Error::closed_during_call).into_status())))
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(http_body::Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map_or_else(SizeHint::default, http_body::Body::size_hint)
    }
}
