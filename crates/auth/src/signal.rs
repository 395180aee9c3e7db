//! Tells the calls of an identity that they must end, because its token was revoked or has expired.

use std::sync::{Arc, OnceLock};

use bbq_api::rejection::Rejection;
use tokio_util::sync::CancellationToken;

/// A cancellation token with a reason. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct AbortSignal {
    cancelled: CancellationToken,
    reason: Arc<OnceLock<Rejection>>,
}

impl PartialEq for AbortSignal {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.reason, &other.reason)
    }
}

impl Eq for AbortSignal {}

impl AbortSignal {
    /// Aborts every call that uses this signal. The first reason wins.
    pub fn abort(&self, reason: Rejection) {
        // Store the reason before waking the calls that read it.
        let _ = self.reason.set(reason);
        self.cancelled.cancel();
    }

    /// Returns a token that is cancelled on abort.
    #[must_use]
    pub fn token(&self) -> CancellationToken {
        self.cancelled.clone()
    }

    /// Whether any call holds a clone of this signal.
    pub(super) fn is_in_use(&self) -> bool {
        Arc::strong_count(&self.reason) > 1
    }

    /// The reason for the abort, or `None` before it.
    #[must_use]
    pub fn reason(&self) -> Option<&Rejection> {
        self.reason.get()
    }
}
