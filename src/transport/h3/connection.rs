//! One HTTP/3 connection: accepts requests, and drains.
//!
//! It never waits for a request: each has its own task.
//!
//! Always true:
//! - GOAWAY announces an id above every stream that was or will be processed, and what is at or above it is refused;
//! - the connection is closed only when its calls have ended and their answers are acknowledged, or when the bound is
//!   reached; then what is left is cut;
//! - when this task ends, every task of the connection has ended.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::Duration;

use bbq_http3::{ControlStreams, FrameReader, FrameWriter, close};
use bytes::Bytes;
use h3::error::Code;
use h3::quic::StreamId;
use http::{Request, Response};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tokio_util::task::TaskTracker;
use tonic::body::Body;
use tower_service::Service;

use super::shared::ConnectionContext;
use super::{H3Settings, HEADER_BYTES_MAX, request};
use crate::transport::BoxError;
use crate::transport::drain::Drain;
use crate::transport::observer::ConnectionCount;
use crate::transport::peer::Transport;

/// Streams that a client may still open before the first GOAWAY reaches it.
const GRACE_STREAMS: u64 = 1 << 20;

/// The grace after each GOAWAY: one round trip and the time that a peer may take to acknowledge (RFC 9000: 25 ms).
const GRACE_MIN: Duration = Duration::from_millis(25);
const GRACE_MAX: Duration = Duration::from_secs(1);

/// How long tasks may take to notice that their connection was closed under them.
const CUT_WAIT: Duration = Duration::from_secs(5);

/// Serves a connection until it ends.
pub(super) async fn serve<S>(shared: ConnectionContext, service: S, settings: &H3Settings, drain: &Drain)
where
    S: Service<Request<Body>, Response = Response<Body>> + Clone + Send + 'static,
    S::Future: Send,
    S::Error: Into<BoxError>,
{
    let _count = ConnectionCount::open(&shared.observer, Transport::H3);
    let shared = Arc::new(shared);
    let adapter = ControlStreams::new(&shared.connection, &shared.field_limit);
    // Bounded: a client that lets us open no control stream would keep us here.
    let opening = Instant::now() + Duration::from_millis(settings.handshake_timeout_ms);
    let mut builder = h3::server::builder();
    builder.max_field_section_size(HEADER_BYTES_MAX).send_grease(false);
    let built = tokio::select! {
        built = timeout_at(opening, builder.build(adapter)) => built.ok().and_then(Result::ok),
        () = shared.place.ended() => None,
    };
    let Some(h3) = built else {
        close(&shared.connection, Code::H3_NO_ERROR, b"no control stream");
        return;
    };
    let (place, ends_at) = (Arc::clone(&shared.place), shared.peer.ends_at);
    let connection = shared.connection.clone();
    let mut accepting =
        Accepting { h3, announced: None, shared, service, calls: TaskTracker::new(), next_id: 0 };
    let bound = Duration::from_millis(settings.drain_ms);
    tokio::select! {
        biased;
        () = drain.begun_or(ends_at) => accepting.drain(bound).await,
        () = place.ended() => close(&connection, Code::H3_NO_ERROR, b"another connection needs the place, or the client is no longer trusted"),
        () = accepting.accept_all() => {}
    }
    accepting.close().await;
}

struct Accepting<S> {
    h3: h3::server::Connection<ControlStreams, Bytes>,
    /// The id in the last GOAWAY.
    announced: Option<StreamId>,
    shared: Arc<ConnectionContext>,
    service: S,
    calls: TaskTracker,
    /// The id after the last request that was accepted.
    next_id: u64,
}

impl<S> Accepting<S>
where
    S: Service<Request<Body>, Response = Response<Body>> + Clone + Send + 'static,
    S::Future: Send,
    S::Error: Into<BoxError>,
{
    /// Starts a task for each request. Returns when the connection is lost, or when the client has sent GOAWAY and no call is left.
    /// Cancel safe.
    async fn accept_all(&mut self) {
        let Self { h3, announced, shared, service, calls, next_id } = self;
        let calls = &*calls;
        let requests = async move {
            while let Ok((send, recv)) = shared.connection.accept_bi().await {
                let id = u64::from(send.id());
                // From here on the streams end with a code, even if their task never runs.
                let (mut writer, mut frames) = (FrameWriter::new(send), FrameReader::new(recv));
                if announced.is_some_and(|announced| id >= announced.into_inner()) {
                    writer.reset(Code::H3_REQUEST_REJECTED);
                    frames.stop(Code::H3_REQUEST_REJECTED);
                    continue;
                }
                *next_id = id + 4;
                calls.spawn(request::run(Arc::clone(shared), service.clone(), writer, frames));
            }
        };
        let mut finished = pin!(calls.wait());
        // h3 gets no requests, so it is ready only for the client's GOAWAY or an error.
        let control = poll_fn(|cx| match ready!(h3.poll_accept_request_stream(cx)) {
            Ok(_) => {
                calls.close();
                finished.as_mut().poll(cx)
            }
            Err(_) => Poll::Ready(()),
        });
        tokio::select! {
            biased;
            () = requests => {}
            () = control => {}
        }
    }

    /// Refuses requests from this id on, and says so. `None` if the connection is lost.
    async fn go_away(&mut self, id: u64) -> Option<()> {
        self.h3.inner.shutdown(&mut self.announced, id.try_into().ok()?).await.ok()
    }

    /// Tells the client to go, takes what it had sent before it could know, and lets calls finish within `bound`.
    async fn drain(&mut self, bound: Duration) {
        let deadline = Instant::now() + bound;
        let grace = (self.shared.connection.rtt() + GRACE_MIN).min(GRACE_MAX).min(bound);
        if self.next_id > 0 {
            if self.go_away(self.next_id + 4 * GRACE_STREAMS).await.is_none() {
                return;
            }
            tokio::select! {
                () = sleep(grace) => {}
                () = self.accept_all() => return,
            }
        }
        if self.go_away(self.next_id).await.is_none() {
            return;
        }
        self.calls.close();
        let calls = self.calls.clone();
        // The close must not overtake the GOAWAY, or the client cannot know that a late request was not processed.
        let finished = async move { tokio::join!(calls.wait(), sleep(grace)) };
        tokio::select! {
            ((), ()) = finished => {}
            () = self.accept_all() => {}
            () = sleep_until(deadline) => {}
        }
    }

    /// Closes the connection after its last answer; cuts what has not ended by itself.
    async fn close(self) {
        let Self { h3, shared, calls, .. } = self;
        calls.close();
        if shared.connection.close_reason().is_none() {
            if calls.is_empty() {
                shared.unacknowledged.settle(Instant::now() + GRACE_MAX).await;
            }
            close(&shared.connection, Code::H3_NO_ERROR, b"bye");
        }
        // Every call races with its connection's end; a handler that blocks its thread is all that can be left.
        if timeout_at(Instant::now() + CUT_WAIT, calls.wait()).await.is_err() {
            tracing::warn!(calls = calls.len(), "calls outlive their connection: a handler blocks");
        }
        drop(h3);
    }
}
