//! Reports connections and streams as they open and close, for metrics.
//!
//! Invariant: each `*_opened` event is followed by exactly one `*_closed` event, no matter how the connection
//! or stream ends.

use std::sync::Arc;

use crate::peer::Transport;

/// Receives connection and stream events. The methods do nothing by default, and must not block.
pub trait TransportObserver: Send + Sync + 'static {
    /// A connection has finished its handshake.
    fn connection_opened(&self, transport: Transport) {
        let _ = transport;
    }

    /// A connection has closed.
    fn connection_closed(&self, transport: Transport) {
        let _ = transport;
    }

    /// A call has started.
    fn stream_opened(&self, transport: Transport) {
        let _ = transport;
    }

    /// A call has ended: its handler and its response body have been dropped.
    fn stream_closed(&self, transport: Transport) {
        let _ = transport;
    }
}

/// The observer that ignores everything.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoopObserver;

impl TransportObserver for NoopObserver {}

/// Counts a connection as open until dropped.
pub(super) struct OpenConnectionGuard(Arc<dyn TransportObserver>, Transport);

impl OpenConnectionGuard {
    pub(super) fn open(observer: &Arc<dyn TransportObserver>, transport: Transport) -> Self {
        observer.connection_opened(transport);
        Self(Arc::clone(observer), transport)
    }
}

impl Drop for OpenConnectionGuard {
    fn drop(&mut self) {
        self.0.connection_closed(self.1);
    }
}

/// Counts a stream as open until dropped.
pub(super) struct OpenStreamGuard(Arc<dyn TransportObserver>, Transport);

impl OpenStreamGuard {
    pub(super) fn open(observer: &Arc<dyn TransportObserver>, transport: Transport) -> Self {
        observer.stream_opened(transport);
        Self(Arc::clone(observer), transport)
    }
}

impl Drop for OpenStreamGuard {
    fn drop(&mut self) {
        self.0.stream_closed(self.1);
    }
}
