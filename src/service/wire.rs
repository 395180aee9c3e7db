//! Converts broker types to protobuf messages.
//!
//! The broker's timestamps are on its own clock, so conversions take a `ClockView` to map them to wall time.

use bbq_api::proto;
use bbq_broker::{
    CircuitView, ClockView, DeadLetterAttributes, Depth, HoldCounts, LeaseView, MessageState, PeekedMessage,
};
use bbq_types::{
    CircuitState, DeliveryState, DeliveryStatus, EarlierError, Group, LeaseOwner, Millis, REASON_DISK_DAMAGE,
    Sequence, WallTime,
};
use prost_types::{Duration as WireDuration, Timestamp as WireTimestamp};

/// Builds a queue's statistics. `oldest_published_at` is left unset, because finding it may need a disk read.
pub(super) fn queue_stats(
    depth: Depth,
    consumers: u64,
    circuit: Option<CircuitView>,
    waiting_keys: u64,
    holds: HoldCounts,
    clock: &ClockView,
) -> proto::QueueStats {
    let circuit_state = match circuit.map(|it| it.circuit.state(it.breaker, clock.now())) {
        None => proto::CircuitState::Unspecified,
        Some(CircuitState::Closed) => proto::CircuitState::Closed,
        Some(CircuitState::Open) => proto::CircuitState::Open,
        Some(CircuitState::HalfOpen) => proto::CircuitState::HalfOpen,
        Some(CircuitState::TimedOut) => proto::CircuitState::TimedOut,
    };
    proto::QueueStats {
        circuit_state: circuit_state.into(),
        circuit_opened_at: circuit
            .and_then(|it| it.circuit.open)
            .map(|open| timestamp(clock.wall(open.opened_at))),
        waiting_keys,
        paused_groups: holds.pauses,
        throttled_groups: holds.rates,
        paused_messages: holds.paused_messages,
        ready: depth.ready,
        scheduled: depth.scheduled,
        retrying: depth.retrying,
        leased: depth.leased,
        bytes: depth.bytes,
        consumers,
        oldest_published_at: None,
        dead_letter_pending: depth.dead,
        blocked: depth.blocked,
    }
}

pub(super) fn peeked_message_to_proto(peeked: PeekedMessage, clock: &ClockView) -> proto::PeekedMessage {
    let PeekedMessage { message, state, delivery_state, .. } = peeked;
    let state = match state {
        MessageState::Ready => proto::MessageState::Ready,
        MessageState::Scheduled => proto::MessageState::Scheduled,
        MessageState::Retrying => proto::MessageState::Retrying,
        MessageState::Leased => proto::MessageState::Leased,
        MessageState::Blocked => proto::MessageState::Blocked,
        MessageState::Dead => proto::MessageState::Dead,
    };
    let last_failure =
        delivery_state.as_ref().and_then(|state| state.last_failure()).map(|failure| proto::Failure {
            error: failure.error.to_string(),
            consumer_name: failure.consumer.name.clone(),
            peer: failure.consumer.peer.clone(),
            failed_at: Some(timestamp(clock.wall(failure.at))),
            unhandled: false,
        });
    let unhandled = delivery_state.as_ref().and_then(DeliveryState::unhandled).map(|note| proto::Failure {
        error: note.reason.to_string(),
        consumer_name: note.consumer_name.clone(),
        peer: String::new(),
        failed_at: Some(timestamp(clock.wall(note.at))),
        unhandled: true,
    });
    let attempts = delivery_state.as_ref().map_or(0, DeliveryState::counted_attempts);
    // Until a dead letter is delivered again, it shows how it failed in the queue that it came from.
    let has_moved = message.content.envelope().is_some_and(|envelope| envelope.first_published_at.is_some());
    let is_undelivered = delivery_state.as_ref().is_none_or(|state| state.attempt.0 == 0);
    let encoded = message.content.message();
    let attributes = DeadLetterAttributes::of(if has_moved { &encoded } else { &[] });
    let attribute = |key: &str| attributes.get(key).map(str::to_owned);
    let earlier_attempts = is_undelivered.then(|| attribute("attempts")?.parse().ok()).flatten();
    let earlier_failure = || {
        Some(proto::Failure {
            error: attribute("error")?,
            consumer_name: attribute("consumer").unwrap_or_default(),
            peer: attribute("peer").unwrap_or_default(),
            failed_at: attribute("failed-at").and_then(|at| at.parse().ok()),
            unhandled: false,
        })
    };
    let dead_letter = attribute("queue").map(|source_queue| proto::DeadLetter {
        source_queue,
        source_sequence: attribute("sequence").and_then(|text| text.parse().ok()).unwrap_or(0),
        reason: attribute("reason").unwrap_or_default(),
        attempts: attribute("attempts").and_then(|text| text.parse().ok()).unwrap_or(0),
    });
    let ready_at = match delivery_state.as_ref().map(|state| &state.status) {
        Some(&DeliveryStatus::Delayed { until }) => Some(timestamp(clock.wall(until))),
        _ => None,
    };
    let lost = message
        .content
        .is_lost()
        .then(|| proto::Failure { error: REASON_DISK_DAMAGE.to_owned(), ..Default::default() });
    let earlier_errors = match delivery_state.as_ref().filter(|_| last_failure.is_some()) {
        Some(state) => earlier_errors(state.earlier_errors(), clock),
        None => earlier_errors_of_dead_letter(&attributes),
    };
    proto::PeekedMessage {
        earlier_errors,
        dead_letter,
        ready_at,
        last_failure: lost.or(unhandled).or(last_failure).or_else(earlier_failure),
        sequence: message.sequence.0,
        state: state.into(),
        attempts: earlier_attempts.unwrap_or(attempts),
        published_at: Some(timestamp(clock.wall(message.first_published_at()))),
        message: Some(encoded.clone()),
    }
}

pub(super) fn earlier_errors(errors: &[EarlierError], clock: &ClockView) -> Vec<proto::EarlierError> {
    let convert = |EarlierError { error, at }: &EarlierError| proto::EarlierError {
        error: error.to_string(),
        failed_at: Some(timestamp(clock.wall(*at))),
    };
    errors.iter().map(convert).collect()
}

pub(super) fn earlier_errors_of_dead_letter(
    attributes: &DeadLetterAttributes<'_>,
) -> Vec<proto::EarlierError> {
    let convert =
        |(at, error): (_, &str)| proto::EarlierError { error: error.to_owned(), failed_at: Some(at) };
    attributes.earlier_errors().map(convert).collect()
}

/// The fields `kind` and `fairness_key`, one of which is empty.
pub(super) fn group(group: Group) -> (String, String) {
    match group {
        Group::Kind(kind) => (kind, String::new()),
        Group::Key { text, .. } => (String::new(), text),
    }
}

/// Leaves `id` and `kind` empty, because they may need a disk read.
pub(super) fn lease_to_proto(view: LeaseView, clock: &ClockView) -> proto::Lease {
    let LeaseView { sequence, attempt, lease } = view;
    proto::Lease {
        sequence: sequence.0,
        attempt,
        consumer_name: lease.consumer.name.clone(),
        peer: lease.consumer.peer.clone(),
        transport: lease.consumer.transport.clone(),
        leased_at: Some(timestamp(clock.wall(lease.granted_at))),
        expires_at: Some(timestamp(clock.wall(lease.deadline))),
        via_receive: matches!(lease.lease_owner, LeaseOwner::Receive(_)),
        ..proto::Lease::default()
    }
}

/// Encodes a page token, which is empty after the last page.
pub(super) fn page_token(next: Option<Sequence>) -> String {
    next.map_or_default(|sequence| sequence.to_string())
}

pub(super) fn timestamp(at: WallTime) -> WireTimestamp {
    let seconds = i64::try_from(at.0 / 1000).unwrap_or(i64::MAX);
    WireTimestamp { seconds, nanos: subsecond_nanos(at.0) }
}

pub(super) fn duration(duration: Millis) -> WireDuration {
    let seconds = i64::try_from(duration.0 / 1000).unwrap_or(i64::MAX);
    WireDuration { seconds, nanos: subsecond_nanos(duration.0) }
}

fn subsecond_nanos(ms: u64) -> i32 {
    i32::try_from(ms % 1000 * 1_000_000).unwrap_or(0)
}
