//! The state that the request tasks of one HTTP/3 connection share.
//!
//! That state includes the most recently finished response streams. Closing a QUIC connection discards data
//! that is not yet acknowledged (RFC 9000 §10.2), so a graceful close first waits for those streams.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bbq_http3::{FrameGuard, SendHandle, close};
use bbq_limits::FairSemaphore;
use bbq_types::{Disconnect, Owner};
use h3::error::Code;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::flow_control::FlowControl;
use super::liveness::Liveness;
use super::server::{H3Server, HEADER_BYTES_MAX};
use crate::early_cancels::{EarlyCancelLimiter, OpenCall};
use crate::observer::{OpenStreamGuard, TransportObserver};
use crate::peer::{PeerInfo, Transport};
use crate::quic::UNAUTHENTICATED_STREAMS;
use crate::slots::ConnectionSlot;

/// The estimated memory of a stream and its task, with headers of up to `SMALL_HEADER_BYTES`.
const TASK_BYTES: u64 = 4096;
const SMALL_HEADER_BYTES: u64 = 1024;

/// How many finished response streams are tracked.
const UNACKNOWLEDGED_MAX: usize = 256;

pub(super) struct ConnectionContext {
    pub(super) connection: quinn::Connection,
    pub(super) peer: PeerInfo,
    /// The request tasks.
    pub(super) calls: TaskTracker,
    pub(super) slot: Arc<ConnectionSlot>,
    pub(super) flow_control: FlowControl,
    pub(super) header_timeout: Duration,
    pub(super) early_cancels: EarlyCancelLimiter,
    /// Cancelled when the connection exceeds its rate of early cancels after it has authenticated. It then takes no
    /// further calls.
    pub(super) retired: CancellationToken,
    pub(super) unacknowledged: UnacknowledgedStreams,
    pub(super) observer: Arc<dyn TransportObserver>,
    stream_bytes: FairSemaphore<Owner>,
    /// Cancelled once `peer` says why the connection ended.
    end_recorded: CancellationToken,
}

impl ConnectionContext {
    pub(super) fn new(
        connection: quinn::Connection,
        peer: PeerInfo,
        slot: ConnectionSlot,
        server: &H3Server,
    ) -> Self {
        let slot = Arc::new(slot);
        let settings = &server.settings;
        Self {
            flow_control: FlowControl::new(&connection, Arc::clone(&slot), &server.quic, &server.env),
            connection,
            peer,
            calls: TaskTracker::new(),
            slot,
            header_timeout: Duration::from_millis(settings.header_timeout_ms),
            early_cancels: EarlyCancelLimiter::new(
                settings.early_cancels_burst,
                settings.early_cancels_per_second,
                Instant::now(),
            ),
            retired: CancellationToken::new(),
            unacknowledged: UnacknowledgedStreams::new(UNACKNOWLEDGED_MAX),
            observer: Arc::clone(&server.env.observer),
            stream_bytes: server.stream_bytes.clone(),
            end_recorded: CancellationToken::new(),
        }
    }

    /// Waits for the end of the connection and records its cause. Closes the connection of a dead client.
    pub(super) async fn record_end(&self, liveness: &Liveness) {
        let _notify_calls = self.end_recorded.drop_guard_ref();
        self.peer.record_disconnect(liveness.until_lost(&self.connection, &self.calls).await);
        if self.connection.close_reason().is_none() {
            close(&self.connection, Code::H3_NO_ERROR, b"the client's port is unreachable");
        }
    }

    /// Records that the server is about to close the connection, unless it has ended already.
    pub(super) fn record_end_by_server(&self) {
        if self.connection.close_reason().is_none() {
            self.peer.record_disconnect(Disconnect::Server);
        }
    }

    /// If the connection has ended, waits until the cause is recorded. A call must do so before it drops its
    /// response.
    pub(super) async fn wait_for_cause(&self) {
        if self.connection.close_reason().is_some() {
            // Boxed to keep the future of every call small.
            Box::pin(self.end_recorded.cancelled()).await;
        }
    }

    /// Records an early cancel, and retires or closes the connection if it has exceeded its rate.
    pub(super) fn record_cancel(&self, call: &OpenCall) {
        // The end of the connection is not the doing of each caller on it.
        if self.connection.close_reason().is_some() || self.early_cancels.record(call, Instant::now()).is_ok()
        {
            return;
        }
        if self.slot.is_authenticated() {
            self.retired.cancel();
        } else {
            self.record_end_by_server();
            close(&self.connection, Code::H3_EXCESSIVE_LOAD, b"calls are cancelled too fast");
        }
    }

    /// The guard for a new stream, which also holds that stream's share of memory. `None` if there is none left.
    pub(super) fn admit_stream(&self) -> Option<FrameGuard> {
        let guard = FrameGuard::for_request(HEADER_BYTES_MAX);
        // The first streams are free, because even an unauthenticated connection may have them.
        let owner = (self.calls.len() >= UNAUTHENTICATED_STREAMS as usize).then(|| self.slot.owner());
        let Some(owner) = owner.as_ref().and_then(|owner| owner.get()) else { return Some(guard) };
        let mut permit = self.stream_bytes.try_acquire(owner, TASK_BYTES).ok()?;
        Some(guard.with_reservation(move |length| {
            length <= SMALL_HEADER_BYTES || permit.grow(length - SMALL_HEADER_BYTES).is_ok()
        }))
    }

    pub(super) fn open_stream_guard(&self) -> OpenStreamGuard {
        OpenStreamGuard::open(&self.observer, Transport::H3)
    }
}

/// The most recently finished response streams, which the client may not have acknowledged yet.
pub(super) struct UnacknowledgedStreams {
    capacity: usize,
    streams: Mutex<VecDeque<SendHandle>>,
}

impl UnacknowledgedStreams {
    /// Tracks at most `capacity` streams. Older ones are assumed to be acknowledged, or abandoned by the
    /// client.
    pub(super) const fn new(capacity: usize) -> Self {
        Self { capacity, streams: Mutex::new(VecDeque::new()) }
    }

    pub(super) fn push(&self, stream: SendHandle) {
        let mut streams = self.streams.lock().unwrap_or_else(PoisonError::into_inner);
        if streams.len() >= self.capacity {
            streams.pop_front();
        }
        streams.push_back(stream);
    }

    /// Waits until every stream is acknowledged, stopped or lost, or until `deadline`.
    pub(super) async fn wait(&self, deadline: Instant) {
        let streams = std::mem::take(&mut *self.streams.lock().unwrap_or_else(PoisonError::into_inner));
        for stream in streams {
            if timeout_at(deadline, stream.stopped()).await.is_err() {
                return;
            }
        }
    }
}
