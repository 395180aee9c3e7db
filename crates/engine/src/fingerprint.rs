//! Fingerprints of messages and pages. A queue keeps their sum current, so that
//! [`Engine::checksum`](crate::Engine::checksum) covers its messages without walking over them.
//!
//! Invariant: like that checksum, a fingerprint is the same in all releases and on all machines.

use bbq_types::{DeliveryState, DeliveryStatus, PageRecord, Sequence};
use xxhash_rust::xxh3::xxh3_64;

/// Stands for which message this is, which attempt it has reached, and until when it is leased or delayed.
pub(crate) fn message_fingerprint(sequence: Sequence, state: &DeliveryState) -> u64 {
    let until = match &state.status {
        DeliveryStatus::Leased(lease) => lease.deadline.0,
        DeliveryStatus::Delayed { until } => until.0,
        _ => 0,
    };
    fingerprint([sequence.0, state.attempt.0.into(), state.sub_queue.priority().number().into(), until])
}

/// Stands for the first and last message of a page, and their due times.
pub(crate) fn page_fingerprint(page: &PageRecord) -> u64 {
    let summary = &page.summary;
    fingerprint([summary.first.0, summary.last.0, summary.next_due.0, summary.last_due.0])
}

fn fingerprint([a, b, c, d]: [u64; 4]) -> u64 {
    xxh3_64([a.to_le_bytes(), b.to_le_bytes(), c.to_le_bytes(), d.to_le_bytes()].as_flattened())
}
