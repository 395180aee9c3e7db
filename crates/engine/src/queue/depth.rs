//! Depths: how many messages of a queue are where.

use super::Queue;

/// How many messages are where.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Depth {
    /// The next consumer gets them.
    pub ready: u64,
    /// They wait for their time.
    pub delayed: u64,
    /// A consumer holds them.
    pub leased: u64,
    /// They wait behind others of their ordering key.
    pub blocked: u64,
    /// They wait to be moved to the dead-letter queue.
    pub dead: u64,
    /// Bytes of all of them.
    pub bytes: u64,
}

impl Depth {
    /// All messages in the queue.
    #[must_use]
    pub fn messages(self) -> u64 {
        self.ready + self.delayed + self.leased + self.blocked + self.dead
    }

    /// Both together.
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        self.each(other, u64::saturating_add)
    }

    /// Subtracts `other`, stopping at zero.
    #[must_use]
    pub fn minus(self, other: Self) -> Self {
        self.each(other, u64::saturating_sub)
    }

    fn each(self, other: Self, of: fn(u64, u64) -> u64) -> Self {
        Self {
            ready: of(self.ready, other.ready),
            delayed: of(self.delayed, other.delayed),
            leased: of(self.leased, other.leased),
            blocked: of(self.blocked, other.blocked),
            dead: of(self.dead, other.dead),
            bytes: of(self.bytes, other.bytes),
        }
    }
}

impl Queue {
    /// How many messages are where.
    #[must_use]
    pub fn depth(&self) -> Depth {
        let [tracked, returned, delayed, dead] =
            [self.tracked.len(), self.requeued.len(), self.delayed.len(), self.dead.len()].map(|n| n as u64);
        let mut leased = tracked - returned - delayed - dead;
        let (open, mut blocked) = (self.keys.head_count(), self.keys.count() - self.keys.head_count());
        if self.is_by_key() {
            blocked += leased - self.leased.len() as u64;
            leased = self.leased.len() as u64;
        }
        Depth {
            ready: self.record.sub_queues.messages() - self.tombstones.len() as u64 + returned + open,
            delayed,
            leased,
            blocked,
            dead,
            bytes: self.record.sub_queues.bytes() - self.tombstones.bytes
                + self.tracked_bytes
                + self.keys.bytes(),
        }
    }
}
