//! How long a node waits for a leader before it wants to lead itself. Not all may wait for the same time, or each votes for itself.

use raft::{Raft, Storage};

/// A node that hears nothing of a leader for so many ticks, and up to as many more, wants to lead.
pub(super) const ELECTION_TICKS: usize = 6;

/// Draws the time. The library would take the thread's random numbers, and nothing could be done twice.
pub(super) struct ElectionTimeout(pub(super) u64);

impl ElectionTimeout {
    /// The library may have drawn a time of its own.
    pub(super) fn draw<S: Storage>(&self, raft: &mut Raft<S>) {
        let drawn =
            (self.0 ^ raft.term.wrapping_mul(0x9e37_79b9_7f4a_7c15)).wrapping_mul(0x2545_f491_4f6c_dd1d);
        let more = usize::try_from((drawn >> 33) % 6).unwrap_or_default();
        raft.set_randomized_election_timeout(ELECTION_TICKS + more);
    }

    /// The leader is gone for sure: most of the time is over.
    pub(super) fn hurry<S: Storage>(&self, raft: &mut Raft<S>) {
        let left = usize::try_from((self.0 ^ raft.term) % 4).unwrap_or_default();
        raft.election_elapsed = raft.randomized_election_timeout().saturating_sub(1 + left);
    }
}
