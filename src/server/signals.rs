//! SIGTERM and SIGINT shut the server down, and SIGHUP reloads its certificates and quotas.

use tokio::signal::unix::{Signal, SignalKind, signal};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SignalAction {
    Shutdown,
    Reload,
}

/// The signals that the server listens for.
pub(super) struct Signals {
    terminate: Signal,
    interrupt: Signal,
    hangup: Signal,
}

impl Signals {
    /// Installs the signal handlers.
    pub(super) fn listen() -> std::io::Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            hangup: signal(SignalKind::hangup())?,
        })
    }

    /// Waits for a shutdown signal, ignoring SIGHUP. Cancel safe.
    pub(super) async fn shutdown(&mut self) {
        while self.next().await != SignalAction::Shutdown {}
    }

    /// Waits for SIGINT, which cuts a shutdown short. A repeated SIGTERM does not: a wrapper often forwards
    /// one that the whole process group got. Cancel safe.
    pub(super) async fn interrupt(&mut self) {
        self.interrupt.recv().await;
    }

    /// Waits for the next signal. Cancel safe.
    pub(super) async fn next(&mut self) -> SignalAction {
        tokio::select! {
            _ = self.terminate.recv() => SignalAction::Shutdown,
            _ = self.interrupt.recv() => SignalAction::Shutdown,
            _ = self.hangup.recv() => SignalAction::Reload,
        }
    }
}
