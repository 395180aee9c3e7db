//! Finds the message that has waited longest in a queue, without keeping publish times.
//!
//! A message that has not failed waits from the time at which it became ready, and the engine knows that time.
//! A retry keeps ageing from its first wait. Among retries the lowest sequence is therefore the oldest, and
//! only its body tells by how much. A message that is scheduled or snoozed has no age.

use bbq_types::{
    DeliveryState, DeliveryStatus, LaneKind, PageRecord, Position, Sequence, SubQueue, Timestamp,
};

/// Groups the waiting messages so that, within a group, the lowest position has waited longest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum AgeGroup {
    /// Ready messages whose position has the time from which they wait.
    Timed,
    /// Messages that wait from their publish, or from the end of the delay that they were published with.
    BySequence { is_ready: bool, had_delay: bool },
}

/// A message in an index by age.
pub(super) type AgeKey = (AgeGroup, Position, SubQueue);

/// A message that may have waited longest in its queue. It can be resident or paged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OldestWaiting {
    pub sequence: Sequence,
    pub sub_queue: SubQueue,
    /// Whether it is ready, rather than waiting for a retry.
    pub is_ready: bool,
    /// When it began to wait. `None` if that follows from its publish time and delay.
    pub since: Option<Timestamp>,
}

fn by_sequence(sequence: Sequence, sub_queue: SubQueue, status: &DeliveryStatus) -> AgeKey {
    let is_ready = *status == DeliveryStatus::Ready;
    let group = AgeGroup::BySequence { is_ready, had_delay: sub_queue.is_delayed() };
    (group, Position::at_front(sequence), sub_queue)
}

/// `None` for a message that has no age.
pub(super) fn key_of(sequence: Sequence, state: &DeliveryState) -> Option<AgeKey> {
    match state.status {
        DeliveryStatus::Ready if !state.is_retry() && state.ready_at > Timestamp(0) => {
            Some((AgeGroup::Timed, Position::of(sequence, state), state.sub_queue))
        }
        DeliveryStatus::Ready => Some(by_sequence(sequence, state.sub_queue, &state.status)),
        DeliveryStatus::Delayed { .. } if state.is_retry() => {
            Some(by_sequence(sequence, state.sub_queue, &state.status))
        }
        _ => None,
    }
}

/// The keys of a page's oldest ready entry, and of an older one that waits for a retry.
pub(super) fn keys_of_page(page: &PageRecord) -> impl Iterator<Item = AgeKey> {
    let PageRecord { sub_queue, is_retry, summary, .. } = *page;
    let ready = (page.ready_count() > 0 && page.lane != LaneKind::Dead).then(|| {
        if is_retry || summary.first_position.ready_at == Timestamp(0) {
            by_sequence(summary.first_ready, sub_queue, &DeliveryStatus::Ready)
        } else {
            (AgeGroup::Timed, summary.first_position, sub_queue)
        }
    });
    let delayed = DeliveryStatus::Delayed { until: summary.next_due };
    let has_older_retry = is_retry && summary.first != summary.first_ready;
    ready.into_iter().chain(has_older_retry.then(|| by_sequence(summary.first, sub_queue, &delayed)))
}
