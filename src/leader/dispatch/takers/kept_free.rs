//! The consumer that gets nothing new for a while, because a message waits that goes alone.

use bbq_types::{Duration, HolderId, Timestamp};

/// How long it is kept free.
pub(super) const KEPT_FREE: Duration = Duration::seconds(30);
/// How long none is kept free after that, if it was in vain.
const PAUSE: Duration = Duration::seconds(270);

#[derive(Debug, Default)]
pub(super) struct KeptFree {
    /// Who, and until when.
    holder: Option<(HolderId, Timestamp)>,
    /// None is kept free before this time.
    not_before: Timestamp,
}

impl KeptFree {
    pub(super) fn holder(&self) -> Option<HolderId> {
        self.holder.map(|(holder, _)| holder)
    }

    /// Whether one may be kept free now.
    pub(super) fn may_begin(&self, now: Timestamp) -> bool {
        self.holder.is_none() && now >= self.not_before
    }

    pub(super) fn begin(&mut self, holder: HolderId, now: Timestamp) {
        self.holder = Some((holder, now.after(KEPT_FREE)));
    }

    /// The message that waited goes to somebody.
    pub(super) fn end(&mut self) -> Option<HolderId> {
        self.holder.take().map(|(holder, _)| holder)
    }

    /// Stops keeping a consumer free once its time is up, and returns that consumer.
    pub(super) fn gives_up(&mut self, now: Timestamp) -> Option<HolderId> {
        let (holder, _) = self.holder.take_if(|(_, until)| *until <= now)?;
        self.not_before = now.after(PAUSE);
        Some(holder)
    }
}
