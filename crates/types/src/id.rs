//! Identifiers and counters.
//!
//! Each is a newtype, so that the compiler rejects one in place of another.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Identifies a queue. Never reused, even if a queue is recreated with the same name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct QueueId(pub u32);

/// A message's position in its queue. Assigned in publish order, from 1, without gaps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Sequence(pub u64);

/// The number of a message's latest lease: 1 for the first, 0 if it was never leased.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Attempt(pub u32);

/// A counter that increases with every restart or leader change. Either event ends all streams, so the epoch
/// tells whether a lease belongs to a current stream or to one that no longer exists.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Epoch(pub u32);

/// Identifies a `Subscribe` stream or a `Receive` call. Unique only within an epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LeaseOwnerId(pub u64);

/// Identifies a consumer across reconnects, so that it can resume its leases. A hash of the name of the
/// consumer's access token and a random id that the client chose.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SessionId(pub [u64; 2]);

/// The position of an entry in the journal, which is also the Raft log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LogId {
    /// The Raft term. Always 1 on a standalone node.
    pub term: u64,
    /// From 1, without gaps.
    pub index: u64,
}

impl LogId {
    /// The next position in the same term.
    #[must_use]
    pub fn next(self) -> Self {
        Self { term: self.term.max(1), index: self.index + 1 }
    }
}

impl Sequence {
    #[must_use]
    pub fn next(self) -> Self {
        self.plus(1)
    }

    /// The sequence `count` after this one.
    ///
    /// # Panics
    /// On overflow, which would take 500,000 years at a million messages per second.
    #[must_use]
    pub fn plus(self, count: u64) -> Self {
        Self(self.0.checked_add(count).expect("fewer than 2^64 messages"))
    }
}

impl fmt::Display for Sequence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Display for LogId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.term, self.index)
    }
}
