//! The state of a message with an id, from its record in the index and from the engine.

use std::sync::Arc;

use bbq_engine::Queue;
use bbq_types::{
    AckResult, Consumer, DelayCause, DeliveryState, DeliveryStatus, EarlierError, Group, IdRecord,
    MessageOutcome, OutcomeKind, Pause, PublisherId, QueueName, Sequence, Timestamp,
};
use bytes::Bytes;

use crate::admin::holds::pause_of;

/// Where a message is in its life cycle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JobState {
    Scheduled {
        until: Timestamp,
    },
    Ready,
    Running {
        is_cancelled: bool,
    },
    /// `until` is `None` once the backoff has ended.
    Retrying {
        until: Option<Timestamp>,
    },
    /// `at` is `None` while a message that has died without a failed attempt waits for its move.
    Finished {
        kind: OutcomeKind,
        at: Option<Timestamp>,
    },
}

/// The status of a message with an id; see `bbq.v1.MessageStatus`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JobStatus {
    pub id: String,
    pub kind: String,
    pub publisher: PublisherId,
    /// The queue and sequence of the message, or of its dead letter. `None` if neither exists, and in a list.
    pub location: Option<(QueueName, Sequence)>,
    pub state: JobState,
    pub sequence: Sequence,
    pub published_at: Timestamp,
    pub started_at: Option<Timestamp>,
    pub attempts: u32,
    pub last_error: Option<Arc<str>>,
    /// Whether `last_error` is the reason why the message waits for another consumer.
    pub is_unhandled: bool,
    /// The consumer that holds the message.
    pub consumer: Option<Arc<Consumer>>,
    /// Empty once the message has left its queue.
    pub earlier_errors: Vec<EarlierError>,
    /// The pause that keeps a waiting message from being leased.
    pub pause: Option<(Group, Pause)>,
    pub progress: Bytes,
    pub result: AckResult,
}

impl JobStatus {
    #[must_use]
    pub fn is_finished(&self) -> bool {
        matches!(self.state, JobState::Finished { .. })
    }

    /// The status by the record alone. Without an outcome, the message counts as ready.
    pub(crate) fn of_record(
        IdRecord { text, kind, publisher, published_at, holder, outcome, .. }: IdRecord,
    ) -> Self {
        let status = Self {
            id: text,
            kind,
            publisher,
            location: None,
            state: JobState::Ready,
            sequence: holder.sequence,
            published_at,
            started_at: None,
            attempts: 0,
            last_error: None,
            is_unhandled: false,
            consumer: None,
            earlier_errors: Vec::new(),
            pause: None,
            progress: Bytes::new(),
            result: AckResult::None,
        };
        let Some(MessageOutcome { kind, at, attempts, ran_for, error, result, .. }) = outcome else {
            return status;
        };
        Self {
            state: JobState::Finished { kind, at: Some(at) },
            started_at: ran_for.map(|ran_for| Timestamp(at.0.saturating_sub(ran_for.0))),
            attempts,
            last_error: error,
            result,
            ..status
        }
    }

    /// The status of a message that is not paged, without its progress.
    pub(crate) fn new(queue: &Queue, record: IdRecord, now: Timestamp) -> Self {
        let sequence = record.holder.sequence;
        if record.outcome.is_some() {
            return Self::of_record(record);
        }
        let pause = pause_of(queue, &record.kind, record.holder.fairness_key, now);
        let Some(tracked) = queue.delivery_state(sequence) else {
            let state = queue
                .held_back_until(sequence)
                .map_or(JobState::Ready, |until| JobState::Scheduled { until });
            return Self { state, pause, ..Self::of_record(record) };
        };
        let MessageOutcome { attempts, error, ran_for, .. } =
            MessageOutcome::new(OutcomeKind::Moved, Some(tracked), now);
        Self {
            state: state_of(tracked),
            started_at: ran_for.map(|ran_for| Timestamp(now.0.saturating_sub(ran_for.0))),
            attempts,
            last_error: tracked.unhandled().map(|it| Arc::clone(&it.reason)).or(error),
            is_unhandled: tracked.unhandled().is_some(),
            consumer: tracked.lease().map(|lease| Arc::clone(&lease.consumer)),
            earlier_errors: tracked.earlier_errors().to_vec(),
            pause: pause.filter(|_| tracked.lease().is_none() && !tracked.is_dead()),
            ..Self::of_record(record)
        }
    }
}

fn state_of(tracked: &DeliveryState) -> JobState {
    match tracked.status {
        DeliveryStatus::Leased(_) => JobState::Running { is_cancelled: tracked.is_cancelled() },
        // It is about to move to the dead-letter queue.
        DeliveryStatus::Dead { .. } => JobState::Finished {
            kind: OutcomeKind::DeadLettered,
            at: tracked.last_failure().map(|failure| failure.at),
        },
        DeliveryStatus::Delayed { until } if tracked.delay_cause() == Some(DelayCause::Retry) => {
            JobState::Retrying { until: Some(until) }
        }
        DeliveryStatus::Delayed { until } => JobState::Scheduled { until },
        DeliveryStatus::Ready if tracked.is_retry() => JobState::Retrying { until: None },
        DeliveryStatus::Ready
        | DeliveryStatus::Successor
        | DeliveryStatus::Blocked
        | DeliveryStatus::Deleted => JobState::Ready,
    }
}
