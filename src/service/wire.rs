//! The broker's words as protobuf messages.

use bbq_types::{LeaseOwner, Receipt, ReceiptFailure, Sequence};

use super::access::Permission;
use super::time::{duration, timestamp};
use super::tokens::{TokenGrant, TokenRecord};
use super::{proto, queue_settings};
use crate::broker::{
    ClockView, Delivery, Depth, FailedReceipt, LeaseView, MessageState, PeekedMessage, QueueView,
};

/// As long as receipts are as a rule; a few are longer.
const RECEIPT_BYTES: usize = 24;

/// A permission on some queues.
pub(super) fn grant(grant: TokenGrant) -> proto::Grant {
    let permission = match grant.permission {
        Permission::Publish => proto::Permission::Publish,
        Permission::Consume => proto::Permission::Consume,
        Permission::Manage => proto::Permission::Manage,
        Permission::Admin => proto::Permission::Admin,
    };
    proto::Grant { permission: permission.into(), queue_pattern: grant.queues }
}

pub(super) fn delivery(delivery: Delivery, clock: &ClockView) -> proto::Delivery {
    let Delivery { receipt, attempt, is_last_attempt, lease_expires_at, message } = delivery;
    proto::Delivery {
        receipt: if lease_expires_at.is_some() { text(&receipt) } else { String::new() },
        sequence: message.sequence.0,
        attempt,
        published_at: Some(timestamp(clock.wall(message.published_at))),
        lease_expires_at: lease_expires_at.map(|at| timestamp(clock.wall(at))),
        message: message.content.message(),
        lease_remaining: lease_expires_at.map(|at| duration(clock.until(at))),
        last_attempt: is_last_attempt,
    }
}

/// A receipt's text, in one allocation: one for each message that is delivered.
fn text(receipt: &Receipt) -> String {
    use std::fmt::Write as _;
    let mut text = String::with_capacity(RECEIPT_BYTES);
    // A string takes everything.
    let _ = write!(text, "{receipt}");
    text
}

fn reason(why: ReceiptFailure) -> proto::ReceiptFailureReason {
    match why {
        ReceiptFailure::Superseded => proto::ReceiptFailureReason::Superseded,
        ReceiptFailure::Expired => proto::ReceiptFailureReason::Expired,
        ReceiptFailure::Gone => proto::ReceiptFailureReason::Gone,
        ReceiptFailure::Invalid => proto::ReceiptFailureReason::Invalid,
    }
}

/// A message that a consumer no longer holds.
pub(super) fn lost((receipt, why): &(Receipt, ReceiptFailure)) -> proto::ReceiptFailure {
    proto::ReceiptFailure { receipt: text(receipt), reason: reason(*why).into() }
}

/// The failures of a settlement, with the receipts as they were sent.
pub(super) fn failures(refused: &[FailedReceipt], receipts: &[String]) -> Vec<proto::ReceiptFailure> {
    refused
        .iter()
        .map(|&(place, why)| proto::ReceiptFailure {
            receipt: receipts.get(place).cloned().unwrap_or_default(),
            reason: reason(why).into(),
        })
        .collect()
}

pub(super) fn queue(view: &QueueView, clock: &ClockView) -> proto::Queue {
    let QueueView { record, depth, consumers } = view;
    proto::Queue {
        name: record.name.to_string(),
        settings: Some(queue_settings::shown(&record.settings)),
        created_at: Some(timestamp(clock.wall(record.created_at))),
        stats: Some(proto::QueueStats {
            ready: depth.ready,
            delayed: depth.delayed,
            leased: depth.leased,
            dead: depth.dead,
            blocked: depth.blocked,
            bytes: depth.bytes,
            consumers: *consumers,
            oldest_published_at: None,
        }),
    }
}

pub(super) fn stats(depth: Depth, consumers: u64) -> proto::QueueStats {
    proto::QueueStats {
        ready: depth.ready,
        delayed: depth.delayed,
        leased: depth.leased,
        bytes: depth.bytes,
        consumers,
        oldest_published_at: None,
        dead: depth.dead,
        blocked: depth.blocked,
    }
}

pub(super) fn peeked(peeked: PeekedMessage, clock: &ClockView) -> proto::PeekedMessage {
    let PeekedMessage { message, state, delivery_state, sub_queue: _ } = peeked;
    let state = match state {
        MessageState::Ready => proto::MessageState::Ready,
        MessageState::Delayed => proto::MessageState::Delayed,
        MessageState::Leased => proto::MessageState::Leased,
        MessageState::Blocked => proto::MessageState::Blocked,
        MessageState::Dead => proto::MessageState::Dead,
    };
    proto::PeekedMessage {
        sequence: message.sequence.0,
        state: state.into(),
        attempt: delivery_state.map_or(0, |delivery_state| delivery_state.counted_attempts()),
        published_at: Some(timestamp(clock.wall(message.published_at))),
        message: message.content.message(),
    }
}

pub(super) fn lease(view: LeaseView, clock: &ClockView) -> proto::Lease {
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
    }
}

pub(super) fn token(record: TokenRecord) -> proto::Token {
    let grants = record.grants.into_iter().map(grant).collect();
    proto::Token {
        id: record.id,
        name: record.name,
        grants,
        created_at: Some(timestamp(record.created_at)),
        expires_at: record.expires_at.map(timestamp),
        certificate_name: record.certificate.map(Into::into).unwrap_or_default(),
        last_used_at: record.last_used_at.map(timestamp),
    }
}

/// The page token for the next call.
pub(super) fn token_of(next: Option<Sequence>) -> String {
    next.map(|sequence| sequence.to_string()).unwrap_or_default()
}
