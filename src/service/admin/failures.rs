//! Describes how a message has failed, and which group of errors it belongs to.
//!
//! A group is computed from the error text alone. No index is kept, so failures cost nothing until somebody
//! looks at them.

use bbq_broker::{ClockView, PeekedMessage};
use bbq_types::{DeliveryState, DeliveryStatus, REASON_DISK_DAMAGE, REASON_TIME_TO_LIVE};
use prost::Message as _;

use crate::service::{digest, proto, wire};

const BODY_PREFIX_BYTES: usize = 256;

/// Where a message is, relative to the queue that a request names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Place {
    Queue,
    DeadLetterQueue,
}

/// Whether the message has failed or died in the queue that holds it.
pub(super) fn has_failed(peeked: &PeekedMessage) -> bool {
    peeked.delivery_state.as_ref().is_some_and(DeliveryState::has_failed)
}

/// Describes the message's last failure, leaving `queue` empty. The error is empty if it has never failed.
pub(super) fn describe(mut peeked: PeekedMessage, place: Place, clock: &ClockView) -> proto::FailedMessage {
    // A failure in the dead-letter queue itself must not hide the one that sent the message there.
    if place == Place::DeadLetterQueue || !has_failed(&peeked) {
        peeked.delivery_state = None;
    }
    let status = peeked.delivery_state.as_ref().map(|state| state.status.clone());
    let wire = wire::peeked_message_to_proto(peeked, clock);
    let reason = match status {
        Some(DeliveryStatus::Dead { reason }) => Some(reason.to_string()),
        Some(_) => None,
        None => wire.dead_letter.map(|dead_letter| dead_letter.reason),
    };
    let mut failure = wire.last_failure.unwrap_or_default();
    let dead = reason.is_some();
    if let Some(reason) = reason.filter(|reason| {
        [REASON_TIME_TO_LIVE, REASON_DISK_DAMAGE].contains(&reason.as_str()) || failure.error.is_empty()
    }) {
        failure.error = reason;
    }
    let proto::Message { body, id, kind, .. } =
        proto::Message::decode(wire.message.unwrap_or_default()).unwrap_or_default();
    proto::FailedMessage {
        queue: String::new(),
        sequence: wire.sequence,
        dead,
        attempts: wire.attempts,
        failure: Some(failure),
        retry_at: wire.ready_at,
        body_prefix: body[..body.len().min(BODY_PREFIX_BYTES)].to_vec().into(),
        id,
        kind,
        earlier_errors: wire.earlier_errors,
    }
}

pub(super) fn group_id(summary: &str) -> String {
    format!("{:016x}", digest::of_id(&[summary]) >> 64)
}
