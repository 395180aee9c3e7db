//! Converts the broker's errors to gRPC statuses.
//!
//! Each error is mapped to a [`Reason`], which determines its code and retry delay. This file adds the
//! metadata.

use bbq_api::reason::{ApiError, Reason};
use bbq_api::status::{InvalidField, denied, stale_receipt};
use bbq_types::LabelError;
use tonic::Status;

use crate::BrokerError;

impl From<BrokerError> for Status {
    fn from(error: BrokerError) -> Self {
        ApiError::from(error).into()
    }
}

impl From<BrokerError> for ApiError {
    fn from(error: BrokerError) -> Self {
        let message = error.to_string();
        let with_reason = |reason: Reason| reason.error(&message);
        let bad_delay = |reason| with_reason(reason).with("field", "delay").violation("delay", &message);
        let over_share = |reason| with_reason(reason).with("key", "memory");
        match error {
            BrokerError::NoQueue(queue) => with_reason(Reason::QueueNotFound).with("queue", queue),
            BrokerError::SettingsConflict(queue, _) | BrokerError::LabelConflict(queue, _) => {
                with_reason(Reason::QueueExists).with("queue", queue)
            }
            BrokerError::NotEmpty(queue, field) => {
                with_reason(Reason::QueueNotEmpty).with("queue", queue).with("field", field.name())
            }
            BrokerError::HoldNotSupported(queue) | BrokerError::HasHolds(queue) => {
                with_reason(Reason::HoldNotSupported).with("queue", queue)
            }
            BrokerError::TooManyHolds { queue, .. } => with_reason(Reason::TooManyHolds).with("queue", queue),
            BrokerError::Denied { token, any_of, queue } => {
                denied(&token, &any_of, Some(("queue", queue.as_str())))
            }
            BrokerError::Cycle(_) => with_reason(Reason::DeadLetterCycle),
            BrokerError::InUse { queue, by } => {
                with_reason(Reason::QueueInUse).with("queue", queue).with("used_by", by)
            }
            BrokerError::DiskLow { free, needed } => {
                with_reason(Reason::DiskLow).with("free_bytes", free).with("needed_bytes", needed)
            }
            BrokerError::TooManyDeleted { queue, .. } => {
                over_share(Reason::TooManyDeletedMessages).with("queue", queue)
            }
            BrokerError::DiskShare(share) => with_reason(Reason::DiskLow)
                .with("namespace", &share.namespace)
                .with("held", share.held)
                .with("limit", share.allowed),
            BrokerError::ClusterFull | BrokerError::DiskShareOfQueue(_) => with_reason(Reason::DiskLow),
            BrokerError::Quota(quota) => {
                with_reason(Reason::QuotaExceeded).with("namespace", &quota.namespace)
            }
            BrokerError::Full(queue, _)
            | BrokerError::RedriveTargetFull(queue, _)
            | BrokerError::RedriveTargetTooSmall(queue, _) => {
                with_reason(Reason::QueueFull).with("queue", queue)
            }
            BrokerError::DeduplicationDisabled(queue) => {
                with_reason(Reason::DeduplicationDisabled).with("queue", queue)
            }
            BrokerError::PriorityNotSupported(queue) => {
                with_reason(Reason::PriorityNotSupported).with("queue", queue)
            }
            BrokerError::OrderingKeyNotSupported(queue) => {
                with_reason(Reason::OrderingKeyNotSupported).with("queue", queue)
            }
            BrokerError::FairnessKeyNotSupported(queue) => {
                with_reason(Reason::FairnessKeyNotSupported).with("queue", queue)
            }
            BrokerError::NoSchedule(name) => with_reason(Reason::ScheduleNotFound).with("schedule", name),
            BrokerError::ScheduleExists(name) => with_reason(Reason::ScheduleExists).with("schedule", name),
            BrokerError::TooManySchedules(share) => {
                over_share(Reason::TooManySchedules).with("limit", share.allowed)
            }
            BrokerError::Labels(LabelError::Unexpected(_)) => with_reason(Reason::LabelChanged),
            BrokerError::Labels(_) => InvalidField::new("labels", message).into(),
            BrokerError::DelayNotSupported(queue) => {
                bad_delay(Reason::DelayNotSupported).with("queue", queue)
            }
            BrokerError::DelayTooLong { queue, .. } => bad_delay(Reason::DelayTooLong).with("queue", queue),
            BrokerError::TimeToLiveTooShort { queue, .. } => with_reason(Reason::DelayTooLong)
                .with("field", "time_to_live")
                .violation("time_to_live", &message)
                .with("queue", queue),
            BrokerError::TooManyDelayed { queue, share } => {
                over_share(Reason::TooManyDelayedMessages).with("queue", queue).with("limit", share.allowed)
            }
            BrokerError::NoMessageWithId { queue, .. } => {
                with_reason(Reason::MessageNotFound).with("queue", queue)
            }
            BrokerError::NotPublisher { queue, .. } => {
                with_reason(Reason::PermissionMissing).with("permission", "manage").with("queue", queue)
            }
            BrokerError::TooManyQueues(share) => {
                over_share(Reason::TooManyQueues).with("limit", share.allowed)
            }
            BrokerError::QueueIdsExhausted => with_reason(Reason::TooManyQueues),
            BrokerError::TooManyTopics(share) => {
                over_share(Reason::TooManyTopics).with("limit", share.allowed)
            }
            BrokerError::TooManyTokens { .. } => with_reason(Reason::TooManyTokens),
            BrokerError::NoTopic(topic) => with_reason(Reason::TopicNotFound).with("topic", topic),
            BrokerError::Unroutable { topic, .. } => with_reason(Reason::Unroutable).with("topic", topic),
            BrokerError::NoBinding { topic, queue, .. } => {
                with_reason(Reason::BindingNotFound).with("topic", topic).with("queue", queue)
            }
            BrokerError::TooManyBindings { topic, .. } => {
                with_reason(Reason::TooManyBindings).with("topic", topic)
            }
            BrokerError::QueueBound { queue, topic, pattern, .. } => with_reason(Reason::QueueBound)
                .with("queue", queue)
                .with("topic", topic)
                .with("pattern", pattern),
            BrokerError::InvalidMessage(invalid) => invalid.into(),
            BrokerError::EarlierMessageRefused(_) => with_reason(Reason::EarlierMessageRefused),
            BrokerError::BatchFull => with_reason(Reason::BatchFull),
            BrokerError::RefusedBefore(reason) => with_reason(reason),
            BrokerError::SessionTaken => with_reason(Reason::SessionTaken),
            BrokerError::ConsumerTimeout { .. } => with_reason(Reason::ConsumerTimeout),
            BrokerError::SequenceReused(_) => with_reason(Reason::SequenceReused),
            BrokerError::SequenceTooOld(_) => with_reason(Reason::SequenceTooOld),
            // This reason has the code INTERNAL, so that clients do not assume that nothing was stored.
            BrokerError::OutcomeUnknown(_) => with_reason(Reason::OutcomeUnknown),
            BrokerError::TooManyProducers { .. } => with_reason(Reason::TooManyProducers),
            BrokerError::VersionTooLow { feature, required, current } => {
                with_reason(Reason::ClusterVersionTooLow)
                    .with("feature", feature)
                    .with("required_version", required)
                    .with("cluster_version", current)
            }
            BrokerError::BackupRunning => with_reason(Reason::BackupRunning),
            BrokerError::Settings(error) => InvalidField::from(error).into(),
            BrokerError::Stale { queue, why, .. } => stale_receipt(queue.as_str(), "", why, &message),
            BrokerError::TooManyRoutedMessages { .. }
            | BrokerError::TooManyRoutedBytes { .. }
            | BrokerError::TooManySubQueues { .. }
            | BrokerError::TooManyComparisons(_) => InvalidField::over_limit("messages", message).into(),
            BrokerError::StoreBehind => with_reason(Reason::StoreBehind),
            BrokerError::Draining => with_reason(Reason::Draining),
            BrokerError::StoppedDuringCall => with_reason(Reason::Draining).maybe_applied(),
            BrokerError::LeaderChanged => with_reason(Reason::LeaderChanged),
            BrokerError::StoreFailed => with_reason(Reason::StoreFailed),
            BrokerError::BackupFailed => with_reason(Reason::BackupFailed),
            BrokerError::ReadFailed => with_reason(Reason::StoreReadFailed),
        }
    }
}
