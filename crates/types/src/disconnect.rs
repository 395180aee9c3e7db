//! How a stream ended: the transports observe it, and the broker decides by it what happens to the leases.
//!
//! A transport ends a call by dropping it, and a drop carries no reason. So every call has a
//! [`DisconnectCause`], which its handler reads while it is being dropped.
//!
//! Invariant: a cause other than [`Disconnect::Closed`] is recorded before the calls that it ends are
//! dropped.

use std::sync::{Arc, OnceLock};

/// How a stream ended. It decides how long its leases last. Without a session, they outlast only `Server`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disconnect {
    /// The stream was cancelled or its connection closed. The consumer is dead or is reconnecting, so the
    /// leases last for `broker.session_reconnect_ms`.
    Closed,
    /// The connection timed out. The consumer may only be busy or cut off, so the leases last until they
    /// expire.
    Silent,
    /// The server ended the stream. The leases last for `broker.session_grace_ms`, and no attempt counts.
    Server,
}

/// Records why a connection or a single call ends. The first cause wins. Clones share the record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DisconnectCause {
    own: Arc<OnceLock<Disconnect>>,
    /// For a single call: the record of its connection.
    connection: Option<Arc<OnceLock<Disconnect>>>,
}

impl DisconnectCause {
    /// A record for one call of this connection. It has the connection's cause unless it gets its own.
    #[must_use]
    pub fn for_call(&self) -> Self {
        Self { own: Arc::default(), connection: Some(Arc::clone(&self.own)) }
    }

    /// Records `disconnect`, unless there already is a cause.
    pub fn record(&self, disconnect: Disconnect) {
        _ = self.own.set(disconnect);
    }

    /// Why a call is being dropped. If nothing was recorded, the client cancelled it.
    #[must_use]
    pub fn get(&self) -> Disconnect {
        self.own.get().or_else(|| self.connection.as_ref()?.get()).copied().unwrap_or(Disconnect::Closed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_has_its_own_first_cause_or_else_that_of_its_connection() {
        let connection = DisconnectCause::default();
        let first = connection.for_call();
        let second = connection.for_call();
        first.record(Disconnect::Silent);
        first.record(Disconnect::Closed);
        assert_eq!([first.get(), second.get()], [Disconnect::Silent, Disconnect::Closed]);
        connection.record(Disconnect::Server);
        assert_eq!([first.get(), second.get()], [Disconnect::Silent, Disconnect::Server]);
    }
}
