//! How much of the journal no checkpoint covers, and when that is enough for another one.

use bbq_types::Change;

use super::StoreOptions;
use super::codec::length;

/// Messages of this size are large, in the mean.
const LARGE_BYTES: u64 = 16 << 10;
/// So many times more journal may come together while messages are large and most are gone already. Otherwise checkpoints follow each other so
/// fast that each message is written before consumers had a chance to ack it.
const LARGE_PATIENCE: u64 = 8;
/// But no more than this part of the disk's room.
const ROOM_SHARE: u64 = 8;

#[derive(Debug, Default)]
pub(super) struct Growth {
    bytes: u64,
    messages: u64,
    /// The journal bytes that the running checkpoint will cover.
    frozen: u64,
}

impl Growth {
    pub(super) fn of(bytes: u64) -> Self {
        Self { bytes, ..Self::default() }
    }

    pub(super) fn appended(&mut self, bytes: u64) {
        self.bytes += bytes;
    }

    pub(super) fn note(&mut self, change: &Change) {
        if let Change::Stored { messages, .. } = change {
            self.messages += length(messages.len());
        }
    }

    /// Whether anything came since the latest checkpoint began.
    pub(super) fn is_new(&self) -> bool {
        self.bytes > 0
    }

    /// Whether a checkpoint should begin that has to write `alive` bytes, on a disk with `free` bytes, on which there may be `most` of the
    /// journal.
    pub(super) fn is_due(&self, options: &StoreOptions, alive: u64, (free, most): (u64, u64)) -> bool {
        let enough = options.checkpoint_journal_bytes;
        let is_large = self.bytes / self.messages.max(1) >= LARGE_BYTES;
        let patient = enough.saturating_mul(LARGE_PATIENCE).min(free / ROOM_SHARE).max(enough);
        // Somebody else may fill the disk meanwhile. The next checkpoint must find room all the same.
        let is_patient = is_large && alive < enough;
        self.bytes >= if is_patient { patient } else { enough }.min(most)
    }

    pub(super) fn freeze(&mut self) {
        *self = Self { frozen: self.bytes, ..Self::default() };
    }

    pub(super) fn thaw(&mut self) {
        self.frozen = 0;
    }

    /// Bytes of journal that are no longer needed once another checkpoint is done, or two.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes + self.frozen
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_checkpoint_waits_longer_while_messages_are_large() {
        let options = StoreOptions::default();
        let due_after = |size: u64, alive: u64, free: u64| {
            let mut growth = Growth::default();
            while !growth.is_due(&options, alive, (free, u64::MAX)) {
                growth.appended(size * 128);
                growth.messages += 128;
            }
            growth.bytes().next_multiple_of(64 << 20)
        };
        assert_eq!(due_after(1 << 10, 0, u64::MAX), 64 << 20);
        assert_eq!(due_after(64 << 10, 0, u64::MAX), 512 << 20);
        assert_eq!(due_after(64 << 10, 64 << 20, u64::MAX), 64 << 20, "nothing would be saved");
        assert_eq!(due_after(64 << 10, 0, 1 << 30), 128 << 20);
        assert_eq!(due_after(64 << 10, 0, 100 << 20), 64 << 20, "a small disk waits for nothing");
        let mut full = Growth::of(1 << 20);
        assert!(full.is_due(&options, 0, (0, 1 << 20)));
        full.freeze();
        assert!(!full.is_new());
    }
}
