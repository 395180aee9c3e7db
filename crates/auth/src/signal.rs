//! Tells the calls of an identity that they must end, because its token was revoked or has expired.

use std::sync::{Arc, OnceLock};

use bbq_api::rejection::Rejection;
use tokio_util::sync::CancellationToken;

/// A cancellation token with a reason. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct AbortSignal {
    cancelled: CancellationToken,
    reason: Arc<OnceLock<Rejection>>,
    parent_reason: Option<Arc<OnceLock<Rejection>>>,
}

impl PartialEq for AbortSignal {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.reason, &other.reason)
    }
}

impl Eq for AbortSignal {}

impl AbortSignal {
    /// A signal that is aborted with this one, and can also be aborted alone.
    pub(super) fn child(&self) -> Self {
        let parent_reason = Some(Arc::clone(&self.reason));
        Self { cancelled: self.cancelled.child_token(), reason: Arc::default(), parent_reason }
    }

    pub(super) fn is_child_of(&self, other: &Self) -> bool {
        self.parent_reason.as_ref().is_some_and(|reason| Arc::ptr_eq(reason, &other.reason))
    }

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
        self.reason.get().or_else(|| self.parent_reason.as_ref()?.get())
    }
}
