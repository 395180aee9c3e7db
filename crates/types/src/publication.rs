//! Publications, and the records that make them idempotent.
//!
//! A [`Publication`] acks and stores messages in any number of queues, atomically. If it has a
//! [`ProducerRequest`], the engine retains its result in a [`Producer`]. A retry then gets the original result
//! and stores nothing.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::fanout::{Fanout, PublishResult, Refusals, SmallList};
use crate::id::QueueId;
use crate::job::TakenIds;
use crate::lease::LeaseRef;
use crate::message::{Content, split_u128};
use crate::time::{Millis, Timestamp};

/// An atomic set of acks and new messages. Queue publishes, topic publishes and transactions all use it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Publication {
    /// The idempotency key. Set if the caller may retry the publication.
    pub id: Option<ProducerRequest>,
    /// The messages to ack, by queue.
    pub acks: Vec<(QueueId, Vec<LeaseRef>)>,
    #[serde(deserialize_with = "crate::codec::contents_in_shared_buffers")]
    pub messages: Vec<Content>,
    /// The messages that each queue receives. Routing happens before the command is logged, because the
    /// engine cannot read message attributes.
    #[serde(with = "crate::codec::small_list")]
    pub fanouts: SmallList<Fanout>,
    /// Whether messages with a fairness key may join a lane for it. They are tracked from then on, so the
    /// leader turns this off while it has no memory for more pages.
    pub uses_key_lanes: bool,
    /// The messages of the request that the leader refused and left out of `messages`. They are only retained
    /// with the result.
    pub refusals: Vec<Refusals>,
    /// Those ids of `messages` that earlier messages have taken.
    pub taken_ids: TakenIds,
}

impl Publication {
    /// Publishes all `messages` to one queue.
    ///
    /// # Panics
    /// If there are 2^32 messages or more, which the request size limit rules out.
    #[must_use]
    pub fn to(queue: QueueId, messages: Vec<Content>) -> Self {
        let count = u32::try_from(messages.len()).expect("a call has fewer than 2^32 messages");
        let fanouts = [Fanout { queue, from: 0, count }].into();
        Self { messages, fanouts, ..Self::default() }
    }

    /// Each fan-out (a range of messages for one queue) with its size in bytes. The size is `None` if the
    /// range is empty or out of bounds.
    pub fn fanout_sizes(&self) -> impl Iterator<Item = (Fanout, Option<u64>)> {
        let mut previous_size = None;
        self.fanouts.iter().map(move |&fanout| {
            let range = (fanout.from, fanout.count);
            // Usually every queue gets the same range, so reuse the previous sum.
            let bytes = match previous_size {
                Some((previous_range, bytes)) if previous_range == range => bytes,
                Some(_) | None => {
                    let selected = fanout.slice(&self.messages).filter(|selected| !selected.is_empty());
                    selected.map(|selected| selected.iter().map(|content| u64::from(content.size())).sum())
                }
            };
            previous_size = Some((range, bytes));
            (fanout, bytes)
        })
    }

    /// Whether no message has an id of either kind or a delay, and there is one fan-out per queue, sorted by
    /// queue id. The engine checks the limits of such a publication without copying it.
    #[must_use]
    pub fn is_simple(&self) -> bool {
        let is_simple = |content: &Content| {
            content.envelope().is_none_or(|envelope| envelope.ids().next().is_none() && envelope.delay.0 == 0)
        };
        self.fanouts.is_sorted_by(|a, b| a.queue < b.queue) && self.messages.iter().all(is_simple)
    }

    /// The messages that each queue receives. `None` if a range is empty or out of bounds.
    #[must_use]
    pub fn messages_by_queue(&self) -> Option<BTreeMap<QueueId, Vec<Content>>> {
        let mut by_queue: BTreeMap<QueueId, Vec<Content>> = BTreeMap::new();
        for fanout in &self.fanouts {
            let selected = fanout.slice(&self.messages).filter(|selected| !selected.is_empty())?;
            by_queue.entry(fanout.queue).or_default().extend_from_slice(selected);
        }
        Some(by_queue)
    }
}

/// How long an idle producer is retained: 10 minutes, plus the one-second resolution of
/// [`Producer::last_seen`].
pub const PRODUCER_RETENTION: Millis = Millis::seconds(10 * 60 + 1);
/// The maximum number of unconfirmed requests per producer. A request is unconfirmed until the producer
/// reports that it will not retry it.
pub const UNCONFIRMED_REQUESTS_MAX: u64 = 10_000;
/// The most memory for retained results; see [`Command::LimitRetainedResults`](crate::Command). A single
/// caller's share of it is enough for 200,000 producers with one request each.
pub const RETAINED_BYTES_MAX: u64 = 192 << 20;
/// The memory charged for a producer's index entries, excluding its requests.
pub const PRODUCER_BYTES: u64 = 180;
/// The memory charged for a retained request, excluding its result.
const REQUEST_BYTES: u64 = 88;

/// A 128-bit hash of the random id that a producer chose.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ProducerId(pub [u64; 2]);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ProducerName {
    /// The name of the caller's access token, which stays the same when the token is rotated.
    #[serde(with = "crate::codec::shared")]
    pub owner: Arc<str>,
    /// Unique per `owner`.
    pub id: ProducerId,
}

/// Identifies one publish or transaction of an idempotent producer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProducerRequest {
    pub producer: ProducerName,
    /// The producer's number for this request, starting at 1. A retry reuses the sequence of the original
    /// request.
    pub request_sequence: u64,
    /// The lowest request sequence that the producer may still retry.
    pub first_unconfirmed_sequence: u64,
    /// A hash of the request, which detects a different request that reuses the sequence.
    pub request_hash: u64,
}

/// A request that was applied, retained to answer retries.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct CompletedRequest {
    pub request_sequence: u64,
    pub request_hash: u64,
    pub result: PublishResult,
}

/// The retained state of an idempotent producer.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Producer {
    /// The time of the producer's last request, with a resolution of one second.
    pub last_seen: Timestamp,
    /// The highest [`ProducerRequest::first_unconfirmed_sequence`] seen so far.
    pub first_unconfirmed_sequence: u64,
    /// The end of the evicted range: requests before this sequence may have been evicted to free memory. If
    /// such a request is not in `requests`, it is unknown whether it was applied.
    pub evicted_before: u64,
    /// The retained requests, sorted by request sequence.
    pub requests: VecDeque<CompletedRequest>,
}

impl CompletedRequest {
    /// The memory charged for retaining this request.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        REQUEST_BYTES + self.result.bytes()
    }
}

impl From<u128> for ProducerId {
    fn from(hash: u128) -> Self {
        Self(split_u128(hash))
    }
}
