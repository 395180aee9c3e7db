//! The consumer that gets nothing new for a while, because a message waits that goes alone.

use bbq_types::{Duration, LeaseOwnerId, Timestamp};

/// How long it is kept free.
pub(super) const KEPT_FREE: Duration = Duration::seconds(30);
/// How long none is kept free after that, if it was in vain.
const PAUSE: Duration = Duration::seconds(270);

#[derive(Debug, Default)]
pub(super) struct KeptFree {
    /// Who, and until when.
    lease_owner: Option<(LeaseOwnerId, Timestamp)>,
    /// None is kept free before this time.
    not_before: Timestamp,
}

impl KeptFree {
    pub(super) fn lease_owner(&self) -> Option<LeaseOwnerId> {
        self.lease_owner.map(|(lease_owner, _)| lease_owner)
    }

    /// Whether one may be kept free now.
    pub(super) fn may_begin(&self, now: Timestamp) -> bool {
        self.lease_owner.is_none() && now >= self.not_before
    }

    pub(super) fn begin(&mut self, lease_owner: LeaseOwnerId, now: Timestamp) {
        self.lease_owner = Some((lease_owner, now.after(KEPT_FREE)));
    }

    /// The message that waited goes to somebody.
    pub(super) fn end(&mut self) -> Option<LeaseOwnerId> {
        self.lease_owner.take().map(|(lease_owner, _)| lease_owner)
    }

    /// Stops keeping a consumer free once its time is up, and returns that consumer.
    pub(super) fn gives_up(&mut self, now: Timestamp) -> Option<LeaseOwnerId> {
        let (lease_owner, _) = self.lease_owner.take_if(|(_, until)| *until <= now)?;
        self.not_before = now.after(PAUSE);
        Some(lease_owner)
    }
}
