//! Producers number their publishes, so that one that is repeated is stored once.

use std::collections::VecDeque;
use std::sync::Arc;

use super::envelope::halves;
use super::{Duration, PublishResult, Timestamp};

/// How long a producer is remembered after its latest call: 10 minutes, and the second by which [`Producer::at`] may be early.
pub const PRODUCER_RETENTION: Duration = Duration::seconds(10 * 60 + 1);
/// The most calls of a producer that may be without an answer.
pub const UNCONFIRMED_REQUESTS_MAX: u64 = 10_000;
/// The most memory for all producers and their calls. A token's name may have as much of it as is left free: alone, half of it,
/// which is enough for 200,000 producers that made one call each.
pub const PRODUCERS_BYTES_MAX: u64 = 128 << 20;
/// The memory overhead of a producer and of a call: their entries in the lookup tables.
/// It excludes the producer's calls, and the copies that a call stored.
pub const PRODUCER_BYTES: u64 = 180;
const CALL_BYTES: u64 = 72;

/// A producer's random id, as a hash of 128 bits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ProducerId(pub [u64; 2]);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ProducerName {
    /// The name of its token: the token itself may be replaced.
    pub owner: Arc<str>,
    /// Its id among those of that name.
    pub id: ProducerId,
}

/// A publish, as its producer numbered it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProducerRequest {
    pub producer: ProducerName,
    /// Its number, from 1. A repeated call has the number that it had.
    pub request_sequence: u64,
    /// The producer has an answer to all calls before this one, or wants none.
    pub first_unconfirmed_sequence: u64,
    /// A hash of all that it asks for: another request under the same number is a mistake.
    pub request_hash: u64,
}

/// A call that was carried out.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct CompletedRequest {
    pub request_sequence: u64,
    /// The hash of all that it asked for.
    pub request_hash: u64,
    pub result: PublishResult,
}

/// A producer that is remembered.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Producer {
    /// When it made its latest call, or up to a second earlier.
    pub last_seen: Timestamp,
    /// Calls before this one are over: the producer said so.
    pub first_unconfirmed_sequence: u64,
    /// Of calls before this one that are not known any more nobody can say whether they were carried out.
    pub evicted_before: u64,
    /// Those that are known, in the order of their numbers.
    pub requests: VecDeque<CompletedRequest>,
}

impl CompletedRequest {
    /// How much memory it takes to remember it.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        CALL_BYTES + self.result.bytes()
    }
}

impl From<u128> for ProducerId {
    fn from(hash: u128) -> Self {
        Self(halves(hash))
    }
}
