//! One consumer: what it may hold, what it holds, and whether it lives.

use std::sync::Arc;

use bbq_types::Credit;

use crate::leader::dispatch::Unsent;

#[derive(Debug)]
pub(super) struct Taker {
    pub(super) limit: Credit,
    pub(super) held: Credit,
    pub(super) unsent: Arc<Unsent>,
    pub(super) signs: Signs,
    /// It has a message that goes alone.
    pub(super) alone: bool,
    /// It works on several messages at once.
    pub(super) works_at_once: bool,
    pub(super) place: TakerPosition,
    pub(super) arrival: u64,
}

/// Whether a taker shows signs of life.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Signs {
    Works,
    /// A lease of it ran out just now.
    Silent,
    /// It is connected, and has settled nothing since.
    Hangs,
}

/// Where a taker waits for its next message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TakerPosition {
    Ring,
    Tight,
    /// Nowhere, until it settles something or its transport takes something.
    Out,
}

impl Taker {
    pub(super) fn has_messages_left(&self) -> bool {
        let limit = match self.signs {
            Signs::Works => self.limit.messages,
            Signs::Silent => 0,
            Signs::Hangs => self.limit.messages.min(1),
        };
        !self.alone && self.held.messages < limit
    }

    /// Whether it can take a message that goes alone.
    pub(super) fn is_idle(&self) -> bool {
        self.has_messages_left() && self.held.messages == 0 && self.unsent.is_empty()
    }

    pub(super) fn has_bytes_left(&self, size: u32) -> bool {
        self.held.messages == 0 || u64::from(size) <= self.free_bytes()
    }

    pub(super) fn free_bytes(&self) -> u64 {
        self.limit.bytes.saturating_sub(self.held.bytes)
    }

    pub(super) fn fits(&self, size: u32) -> bool {
        self.has_messages_left() && self.has_bytes_left(size) && self.unsent.fits(self.limit, size)
    }

    pub(super) fn take(&mut self, size: u32) {
        self.held.messages += 1;
        self.held.bytes += u64::from(size);
        self.unsent.add(size);
    }
}
