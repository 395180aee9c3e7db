//! Ids. Each is a newtype, so that none can stand in for another.

use std::fmt;

/// A queue, for ever: never reused, not even by a queue of the same name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct QueueId(pub u32);

/// A message's number in its queue: from 1, without gaps, in the order of publishing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Sequence(pub u64);

/// The number of a message's lease: 1 for the first, 0 if it was never leased.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Attempt(pub u32);

/// How many times the engine has been started on this data. It tells the leases of streams that died with an
/// earlier process from those of this one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Epoch(pub u32);

/// A Subscribe stream or a Receive call. Unique within an epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LeaseOwnerId(pub u64);

/// A consumer that may come back: a hash of its token's name and of the id that it drew. Its messages wait for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SessionId(pub [u64; 2]);

/// A place in the journal. A single node stays in term 1; a cluster counts its elections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LogId {
    /// The election that made the entry.
    pub term: u64,
    /// The entry's number, from 1, without gaps.
    pub index: u64,
}

impl LogId {
    /// The place behind it, in the same term.
    #[must_use]
    pub fn next(self) -> Self {
        Self { term: self.term.max(1), index: self.index + 1 }
    }
}

impl Sequence {
    /// The number after this one.
    #[must_use]
    pub fn next(self) -> Self {
        self.plus(1)
    }

    /// The number `count` after this one.
    ///
    /// # Panics
    /// At 2^64 messages in one queue: 500,000 years at a million a second.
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
